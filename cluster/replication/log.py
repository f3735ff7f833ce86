"""The interface of a replicated log, and what it promises to its owner.

Entries are opaque bytes. An implementation applies them to a `StateMachine`, on every node, in one order, and reports
the leader to its owner. It promises three things:

1. `apply` is called with the same commands in the same order on every node, for live traffic and for replay alike.
2. A proposal's future ends in exactly one of three ways: the value that `apply` returned here (it is committed),
   `NotProposed` (it is not in the log and never will be), `ProposalUnknown` (it may or may not be, or come to be).
3. `on_leadership` is called at every change. Two nodes may believe that they lead at the same time, never in the same
   term; an owner that must be sure proposes an entry and waits for it.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

MAX_COMMAND_BYTES = 4 * 1024 * 1024
"""The largest command that an implementation takes unless its settings say otherwise: larger ones are `NotProposed`."""

REJOIN: Final = "start the node again, and let it in by `outlast members rejoin` (`outlast help OPERATIONS`)"
"""What to do once a node's folder was moved away, for people."""

OnFatal = Callable[[BaseException], None]
"""Called once, on the event loop, with the reason why a log cannot go on: the node should end, and be started again."""


class CannotStart(Exception):
    """What is on disk must not, or cannot, be used. Says which file it is, and what can be done."""


class NeedsNewer(CannotStart):
    """What is committed was written by newer software, and means something that this one does not know.

    Nothing was changed, and nothing is wrong with what is on disk: newer software goes on from there.
    """


class NotProposed(Exception):
    """Definite: the command did not enter the log, and never will."""


class ProposalUnknown(Exception):
    """Indefinite: the command may be in the log, may enter it later, or may be lost."""


class ChangeRefused(Exception):
    """Who counts was not changed. The text says what to do first, and `code` names the cause for programs."""

    def __init__(self, why: str, *, code: str) -> None:
        super().__init__(why)
        self.code = code


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A node, as this one knows it."""

    counts: bool
    """Whether the log names it among those of which a majority elects and commits. Else it only reads."""
    behind: int | None = None
    """How many committed entries it lacks. Only a leader knows it, and only of nodes that it is connected to."""
    trouble: str | None = None
    """For people, if it has come back empty, and does nothing until it is told to rejoin."""
    unreached: frozenset[str] = frozenset()
    """The nodes that count and to which it has no connection, if it has said so."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Leadership:
    """The leader, as this node knows it. `term` is this node's current term, whether it has a leader or not."""

    term: int
    leader: str | None
    is_leader: bool


class StateMachine(Protocol):
    """What is replicated. No method may call back into the log, nor raise on any bytes that a proposal can hold.

    But for `NeedsNewer`, of `apply` and `restore`: nothing has changed then, the node stops before it takes what it
    does not understand for something else, and other replicas may well understand it.
    """

    def apply(self, command: bytes) -> object:
        """Apply one committed command, and return the result for its proposer."""
        ...

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Freeze the state now, cheaply; the returned function encodes it, piece by piece, on another thread.

        Pieces are neither empty nor large: each is made in one go, and the event loop may have to wait for it.
        """
        ...

    def restore(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        """Make a state of what an earlier `snapshot` encoded, perhaps on another thread, and change nothing yet.

        The returned function puts it in place, on the event loop, and returns what it replaces: letting go of that may
        take time. May raise anything if the pieces are not what `snapshot` made.
        """
        ...


class ReplicatedLog(Protocol):
    """One node's end of the log. All methods belong to the event loop's thread."""

    @property
    def node(self) -> str:
        """This node's id."""
        ...

    async def start(self, machine: StateMachine, on_leadership: Callable[[Leadership], None]) -> None:
        """Open what is on disk, listen, and begin; `on_leadership` runs on the event loop and must not block."""
        ...

    def propose(self, command: bytes) -> asyncio.Future[object]:
        """Ask for `command` to be committed. The future has its own deadline (see the implementation's settings)."""
        ...

    def leadership(self) -> Leadership:
        """Who leads, as this node knows it now."""
        ...

    def reachable(self) -> frozenset[str]:
        """Ids of the other nodes that this one is connected to."""
        ...

    def understands(self) -> Mapping[str, int | None]:
        """By node that counts or is connected, and for this one: the level that it has said it understands.

        What that means is the owner's business. None: there is no connection to it now, or it has not said it yet. A
        node that is connected and never says it understands 1.
        """
        ...

    def ahead_s(self) -> Mapping[str, float]:
        """By other node, as far as it is known: by how many seconds its calendar is ahead of this node's, at least."""
        ...

    def joining(self) -> frozenset[str]:
        """Ids of the nodes that came without a log and do not count yet, as far as this one knows; its own as well."""
        ...

    def members(self) -> Mapping[str, Member]:
        """By id: all nodes that this one lists, itself included, and all that count."""
        ...

    def name_members(self) -> None:
        """If this node leads, and the log does not say yet who counts, let it. All nodes must understand that."""
        ...

    async def let_count(self, node: str, *, counts: bool) -> None:
        """Let `node` count, or only read. It is committed with the next proposal. All nodes must understand it.

        Raises `ChangeRefused`; `NotProposed` unless this node leads. Asked to remove itself, it hands over first.
        """
        ...

    def rejoin(self) -> None:
        """If this node has come back empty and waits: its disk is lost, and it is to join again."""
        ...

    @property
    def trouble(self) -> str | None:
        """What keeps this node from taking part, such as a full disk, for people; None: nothing does."""
        ...

    async def transfer(self) -> bool:
        """Hand leadership over, if this node leads: True once another node leads, False if it could not be done."""
        ...

    async def stop(self) -> None:
        """Stop taking part, and release sockets and files. Futures still open end in `ProposalUnknown`."""
        ...
