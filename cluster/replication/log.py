"""The interface of a replicated log, and the guarantees that it gives to its owner (the code that uses the log).

Commands are opaque bytes. An implementation applies them to a `StateMachine` on every node, and reports the current
leader to its owner. It guarantees three things:

1. `apply` is called with the same commands in the same order on every node, both for live traffic and during replay.
2. A proposal's future has exactly one of three outcomes: the value that `apply` returned on this node (the command is
   committed), `NotProposed` (the command is not in the log and never will be), or `ProposalUnknown` (the command may be
   committed, now or later).
3. `on_leadership` is called at every change of leadership. Two nodes may both believe that they are the leader, but
   never in the same term. To confirm its leadership, an owner proposes a command and waits for the result.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

MAX_COMMAND_BYTES = 4 * 1024 * 1024
"""The default size limit of a command. A larger command fails with `NotProposed`."""

REJOIN: Final = "start the node again, and run `outlast members rejoin` for it (see `outlast help OPERATIONS`)"
"""The end of error messages that tell the operator to move a node's directory away."""

OnFatal = Callable[[BaseException], None]
"""Called once, on the event loop, when a log has failed permanently. The node should exit and be restarted."""

CheckLog = Callable[[Iterable[bytes]], None]
"""Called on any thread with all stored commands, committed or not, when a log starts without a snapshot.

Raises `CannotStart` if the commands contradict the node's configuration, as `StateMachine.restore` does for a snapshot.
"""


class CannotStart(Exception):
    """The data on disk is unsafe or impossible to use. The message names the file and the remedy."""


class NeedsNewer(CannotStart):
    """A committed command or a snapshot was written by a newer version, and this version cannot interpret it.

    Nothing was changed, and the data on disk is intact: a newer version can continue from it.
    """


class NotProposed(Exception):
    """A definite failure: the command did not enter the log, and never will."""


class ProposalUnknown(Exception):
    """An indefinite failure: the command may be in the log, may enter it later, or may be lost."""


class ChangeRefused(Exception):
    """A change of the voters was refused. The message says what to do first; `code` names the cause for programs."""

    def __init__(self, why: str, *, code: str) -> None:
        super().__init__(why)
        self.code = code


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """The local node's view of one node of the cluster."""

    counts: bool
    """Whether the log lists the node as a voter. Otherwise the node is a learner."""
    behind: int | None = None
    """How many committed entries the node lacks. Known only on the leader, and only for connected nodes."""
    trouble: str | None = None
    """An explanation for operators, if the node restarted with an empty disk and is waiting to be told to rejoin."""
    unreached: frozenset[str] = frozenset()
    """The voters to which the node has no connection, if it has reported its connections."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Leadership:
    """This node's view of who is the leader. `term` is this node's current term, even if no leader is known."""

    term: int
    leader: str | None
    is_leader: bool


class StateMachine(Protocol):
    """The replicated state. No method may call back into the log, or raise for any bytes that a proposal can contain.

    The one exception is `NeedsNewer`, which `apply` and `restore` may raise, leaving the state unchanged. The node then
    stops instead of misinterpreting data that other replicas may well understand. For the same reason, `restore` raises
    `CannotStart` for an intact snapshot that contradicts the node's configuration.
    """

    def apply(self, command: bytes) -> object:
        """Apply one committed command, and return the result for its proposer."""
        ...

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Freeze the state cheaply, and return a function that encodes it in pieces on another thread.

        Pieces must not be empty. They must also be small, because the event loop may have to wait while one is encoded.
        """
        ...

    def restore(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        """Decode a snapshot, possibly on another thread, without changing the current state yet.

        The returned function installs the decoded state on the event loop. It returns the replaced state, because
        freeing that state may be slow. `restore` may raise any exception if `snapshot` did not produce the pieces.
        """
        ...


class ReplicatedLog(Protocol):
    """One node's interface to the log. Call all methods on the event loop's thread."""

    @property
    def node(self) -> str:
        """This node's id."""
        ...

    async def start(self, machine: StateMachine, on_leadership: Callable[[Leadership], None]) -> None:
        """Load the log from disk and start listening. `on_leadership` runs on the event loop and must not block."""
        ...

    def propose(self, command: bytes) -> asyncio.Future[object]:
        """Propose that `command` be committed. The future has its own deadline (see the implementation's settings)."""
        ...

    def leadership(self) -> Leadership:
        """This node's current view of who is the leader."""
        ...

    def reachable(self) -> frozenset[str]:
        """Ids of the other nodes that this one is connected to."""
        ...

    def understands(self) -> Mapping[str, int | None]:
        """The level that each node has announced as supported, for all voters, all connected nodes and this node.

        The owner defines what a level means. The value is None if the node is disconnected or has not announced its
        level yet. A connected node that never announces a level is assumed to support level 1.
        """
        ...

    def ahead_s(self) -> Mapping[str, float]:
        """For each peer that was measured: how far its wall clock is certainly ahead of ours, or behind if negative."""
        ...

    def joining(self) -> frozenset[str]:
        """Ids of the nodes known to have started without a log and not to have joined yet. May include this node."""
        ...

    def members(self) -> Mapping[str, Member]:
        """All configured nodes, including this one, and all voters, by id."""
        ...

    def name_members(self) -> None:
        """As leader, record the voters in the log if that was never done. All nodes must support that entry."""
        ...

    async def let_count(self, node: str, *, counts: bool) -> None:
        """Promote `node` to a voter (`counts=True`), or demote it to a learner. All nodes must support that entry.

        The change is committed together with the next proposal. Raises `ChangeRefused`, or `NotProposed` if this node
        is not the leader. A leader that is asked to demote itself transfers leadership first. Before any change, the
        leader waits up to the proposal timeout for a majority of the new voters to complete a test write.
        """
        ...

    def rejoin(self) -> None:
        """Confirm that this node's disk is lost, so that it joins again. Has no effect unless the node is waiting."""
        ...

    @property
    def trouble(self) -> str | None:
        """Why this node cannot participate (a full disk, for example), as text for operators; None if it can."""
        ...

    async def transfer(self, *, among: frozenset[str] | None = None) -> bool:
        """Transfer leadership away from this node. Returns True once another node leads, and False on failure.

        among: the nodes that may be chosen as the successor. By default, any voter may.
        """
        ...

    async def stop(self) -> None:
        """Leave the cluster, and close sockets and files. Pending proposals fail with `ProposalUnknown`."""
        ...
