"""Lets a node that starts with an empty disk found a new cluster, or join an existing one.

`voters/voter_status.py` states the rules and proves that they are safe. This module performs the I/O for them. It
exchanges voter statuses at the start of each connection, appends a log entry for each node that joins, and makes the
status file durable before anything relies on its content.
"""

import asyncio
import logging
import math
import secrets
from dataclasses import replace
from typing import Protocol

from ..clock import Clock
from ..log import REJOIN
from ..network.messages import NONCE_BYTES, Message
from ..settings import RaftSettings
from ..storage.disk import NO_ROOM
from ..voters.status_file import Marker, VoterStatusRefused, store
from ..voters.voter_set import ROW
from ..voters.voter_status import (
    FIXED,
    Incarnation,
    VoterStatus,
    at_start,
    how_to_rejoin,
    joined_in,
    listed,
    unlisted,
)
from .raft_journal import RaftJournal

_log = logging.getLogger(__name__)


class JoiningCallbacks(Protocol):
    """The operations that `Membership`, below, needs from its node."""

    def reachable(self) -> frozenset[str]:
        """Ids of the other nodes that this one is connected to."""
        ...

    def say(self, peer: str, message: Message) -> None:
        """Send this message to `peer`; it may be lost."""
        ...

    def abstain(self) -> None:
        """Do not vote in this term."""
        ...

    def append_joined(self, node: str, nonce: bytes) -> None:
        """As leader: append an entry that records that `node` has joined with this nonce."""
        ...

    def joined_cluster(self, *, founded: bool) -> None:
        """This node has joined. `founded` means that the cluster is new, so there is no leader to wait for."""
        ...

    def failed(self, error: BaseException) -> None:
        """Stop the node because of `error`."""
        ...


def read_marker(journal: RaftJournal, node: str, *, members: frozenset[str], has_history: bool, rejoin: bool) -> Marker:
    """Load the voter status of `node` at startup. Raises `VoterStatusRefused`, OSError or `SyncFailed`.

    members: the ids of all configured nodes.
    has_history: whether the node has a term, an entry other than the first, or a snapshot.
    rejoin: whether the operator has declared the node's disk lost.
    """

    def witnessed() -> Incarnation:
        """Derive the incarnation of an older version's directory from its commit index and last `Joined` entry."""
        last = joined_in(journal[:]).get(node)
        return Incarnation(journal.getRaftCommitIndex(), b"" if last is None else last.nonce)

    marker = at_start(
        journal.disk,
        node,
        members=members,
        has_log=journal.has_log,
        has_history=has_history,
        rejoin=rejoin,
        nonce=secrets.token_bytes(NONCE_BYTES),
        witnessed=witnessed,
    )
    if not marker.voter:
        _log.warning(
            "%s: %s contains no complete Raft log, so this node does not vote yet. In a new cluster, it votes once all "
            "nodes are connected. In an existing cluster, it must first be added or rejoined",
            node,
            journal.disk.where(),
        )
    return marker


class Membership:
    """Makes this node join the cluster, and helps other nodes join. Use only on the event loop's thread."""

    def __init__(
        self,
        *,
        node: str,
        voter_status: VoterStatus,
        journal: RaftJournal,
        owner: JoiningCallbacks,
        settings: RaftSettings,
        clock: Clock,
    ) -> None:
        self._node = node
        self._voter_status = voter_status
        self._journal = journal
        self._owner = owner
        self._settings = settings
        self._clock = clock
        self._voter_from: int | None = None
        """The node has joined once the journal is durable up to this position. None if it is not admitted yet."""
        self._since = 0
        """The index of the entry by which this node joined."""
        self._next_keep_s = 0.0
        self._next_word_s = 0.0
        self._joined_said_s: dict[tuple[str, bytes], float] = {}
        """When this node, as leader, last appended a `Joined` entry, by node and nonce."""
        self._rejoins = False
        """Whether the operator told this node to rejoin while it was waiting."""
        self._over = False
        self.task: asyncio.Task[None] | None = None
        """The task that is writing the status file, if any."""

    # Messages.

    def greet(self, peer: str) -> None:
        """Send the introduction and the voter status, on a new connection or after the status has changed."""
        self._owner.say(peer, self._voter_status.introduce(peer, self._owner.reachable()))
        self.say(peer)

    def tell_connections(self) -> None:
        """Report this node's connections to all peers. A leader needs them before it promotes a learner."""
        if self._journal.voter_set.since:
            reachable = self._owner.reachable()
            for peer in sorted(reachable):
                self._owner.say(peer, self._voter_status.introduce(peer, reachable))

    def introduced(self, peer: str, message: Message) -> None:
        """Handle a peer's introduction: its list of nodes, and the incarnations of the peer and of this node."""
        self.ends_if_over(self._voter_status.hear_introduction(peer, message))

    def ends_if_over(self, latest: Incarnation | None) -> bool:
        """Stop this node and return True if its `latest` incarnation joined with a different disk."""
        if latest is None or not self._voter_status.has_ended(latest):
            return False
        self._owner.failed(
            VoterStatusRefused(
                f"{self._journal.disk.where()} is an outdated directory of {self._node}: the node has since "
                f"rejoined without it (entry {latest.since}), so it lacks the node's later votes and entries. "
                f"Restore the newer directory. If that is lost, move this one away, {REJOIN}"
            )
        )
        return True

    def say(self, peer: str) -> None:
        """Send this node's voter status to `peer`."""
        self._owner.say(peer, self._voter_status.say(peer, history=self._journal.has_history))

    def heard(self, peer: str, message: Message) -> None:
        """Handle a peer's voter status."""
        voter_status = self._voter_status
        theirs = voter_status.others_listed(peer)
        # An empty node that lists more nodes than the founders can join once the log records the voters.
        if theirs is not None and message["voter"] and (voter_status.is_voter or not theirs < voter_status.members):
            # The peer's list is final. If this node has also voted under its own list, neither node may continue.
            remedy = (
                "Both nodes stop, because their histories may have diverged. Continue from one with `outlast recover`"
                if voter_status.is_voter
                else "Correct this node's list of nodes"
            )
            self._owner.failed(
                VoterStatusRefused(
                    f"{peer} belongs to a cluster whose members are {listed(theirs)}, but {self._node}'s "
                    f"configuration lists {listed(voter_status.members)}. {FIXED} {remedy}"
                )
            )
            return
        if theirs is not None and not voter_status.has_heard(peer):
            _log.warning(
                "%s: %s lists the nodes %s, but this node lists %s. In a new cluster, all configurations must "
                "list the same nodes. A running cluster accepts more nodes once all of its members are upgraded "
                "(see `outlast help OPERATIONS`)",
                self._node,
                peer,
                listed(theirs),
                listed(voter_status.members),
            )
        waited = voter_status.waits
        if voter_status.hear(peer, message):
            self.say(peer)
        if voter_status.waits and not waited:
            _log.error("%s", self.trouble)
        self.found()
        self.keep()

    @property
    def trouble(self) -> str | None:
        """Why this node cannot join, as text for operators; None if nothing prevents it."""
        voter_status = self._voter_status
        if voter_status.waits and not self._rejoins:
            lost = f"{self._node} was a member of this cluster, but its log is not in {self._journal.disk.where()}"
            return f"{lost}. {how_to_rejoin(self._node)}"
        for peer in () if voter_status.is_voter else sorted(self._owner.reachable()):
            if (theirs := voter_status.others_listed(peer)) and not voter_status.is_joining(peer):
                return (
                    f"{self._node} cannot join, because its configuration lists more nodes than {listed(theirs)}. "
                    "Remove the other [[nodes]] entries, or finish upgrading the cluster (see `outlast help "
                    "OPERATIONS`)"
                )
        return None

    def _say_to_all(self) -> None:
        for peer in sorted(self._owner.reachable()):
            self.say(peer)

    # Founding and joining.

    def found(self) -> None:
        """Become a voter of a new cluster, if all conditions for founding it are met."""
        reachable, history = self._owner.reachable(), self._journal.has_history
        if self._voter_from is None and self._voter_status.may_found(reachable, history=history):
            self._voter_from = self._journal.position
            self.keep()

    def rejoin(self) -> None:
        """Confirm that this node's disk is lost, so that it joins again. Has no effect unless the node is waiting."""
        self._rejoins |= self._voter_status.waits
        self.keep()

    def joined(self, node: str, incarnation: Incarnation) -> None:
        """Handle a committed entry that records that `node` has joined, or (if `node` is `ROW`) lists the voters."""
        self._voter_status.joined[node] = incarnation
        if node == ROW:
            _log.info(
                "%s: from entry %d on, the voters are %s", self._node, incarnation.since, incarnation.nonce.decode()
            )
            self.tell_connections()
        if node == self._node and self.ends_if_over(incarnation):
            return
        if self._voter_from is None and self._voter_status.admits(node, incarnation.nonce):
            self._owner.abstain()
            self._voter_status.assume_known(self._journal.voter_set.nodes)
            self._since = incarnation.since
            self._voter_from = self._journal.position
        elif node == self._node and self._voter_status.is_voter:
            # The leader does not know yet that this node has joined.
            self._say_to_all()

    def admit(self, now_s: float) -> None:
        """As leader: append a `Joined` entry for each empty node, and repeat it until the node has joined.

        The entry is appended only if it can be committed. Otherwise it would stay in the log and leave open whether the
        node has joined. If the node's old disk were then found and another disk lost, the remaining nodes would not
        accept each other's votes.
        """
        admissible = self._voter_status.admissible()
        if not admissible or self._journal.full is not None or not self._has_majority():
            return
        said, self._joined_said_s = self._joined_said_s, {}
        for peer, nonce in admissible:
            said_s = said.get((peer, nonce), -math.inf)
            if now_s - said_s >= self._settings.leader_fallback_s:
                said_s = now_s
                self._owner.append_joined(peer, nonce)
            self._joined_said_s[peer, nonce] = said_s

    def _has_majority(self) -> bool:
        """Whether a majority of the voters is connected, not counting nodes that are joining."""
        voters = {peer for peer in self._owner.reachable() if not self._voter_status.is_joining(peer)}
        return self._journal.voter_set.is_majority(voters | {self._node})

    def ask_again(self, now_s: float) -> None:
        """Resend this node's voter status periodically, until it has joined and has a history.

        The current leader may not know that this node is empty, and the last message may have been lost or overtaken.
        In a new cluster there is no leader to repair that, and the other nodes may need the message to become voters.
        """
        is_settled = self._voter_status.is_voter and self._journal.has_history
        if not is_settled and now_s >= self._next_word_s:
            self._next_word_s = now_s + self._settings.leader_fallback_s
            self._say_to_all()

    # The status file.

    def keep(self) -> None:
        """Store the voter status if it has changed. The new status takes effect once it is durable."""
        marker = self._voter_status.marker
        if marker.voter and marker.known == self._voter_status.known:
            return  # nearly always
        if self._over or self.task is not None or self._clock.monotonic_s() < self._next_keep_s:
            return
        voter = marker.voter or (self._voter_from is not None and self._voter_from <= self._journal.durable_position)
        wanted = replace(marker, known=frozenset(self._voter_status.known), rejoin=marker.rejoin or self._rejoins)
        if voter:
            wanted = replace(wanted, voter=True, since=marker.since if marker.voter else self._since, rejoin=False)
        if wanted == marker:
            return
        self.task = asyncio.get_running_loop().create_task(self._keep(wanted))
        self.task.add_done_callback(self._kept)

    async def _keep(self, wanted: Marker) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(None, store, self._journal.disk, wanted)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            _log.error("%s: no disk space to store this node's voter status: %s", self._node, error)
            self._next_keep_s = self._clock.monotonic_s() + self._settings.snapshot_retry_s
            return
        is_new = wanted.voter and not self._voter_status.is_voter
        self._voter_status.marker = wanted
        if is_new and not self._over:
            voter_set = self._journal.voter_set.nodes
            counts = self._node in voter_set
            if counts and not voter_set <= wanted.members:
                # The node's configuration is outdated. The cluster must not rely on a voter that cannot reach every
                # possible leader.
                raise unlisted(self._journal.disk, self._node, voter_set, wanted.members)
            what = "is now a voter" if counts else f"is a learner; to promote it, run: outlast members add {self._node}"
            _log.log(logging.INFO if counts else logging.WARNING, "%s: this node %s", self._node, what)
            for peer in sorted(self._owner.reachable()):
                self.greet(peer)
            self._owner.joined_cluster(founded=not self._journal.has_history)

    def _kept(self, task: asyncio.Task[None]) -> None:
        self.task = None
        error = task.exception()
        if error is not None:
            self._owner.failed(error)

    def end(self) -> None:
        """Stop storing and sending. A write that has already started is completed."""
        self._over = True
