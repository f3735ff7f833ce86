"""`Replica`, the Raft node: pysyncobj supplies elections, terms and log conflict handling, and Outlast the rest.

This is the only module that imports pysyncobj. It depends on the internals of one exact version, and a test fails if
they change. `RaftLog` (`raft_log.py`) drives the replica. These parts of pysyncobj are replaced:

| part of pysyncobj | replacement |
|---|---|
| thread and poller | the event loop, which runs a *turn* on a timer and whenever there is work |
| tick | used only to campaign; `Replica.turn` does all other periodic work |
| transport (pickle) | `Transport`, through `_Adapter` |
| journal creation | a property, so that pysyncobj's constructor finds our journal |
| receiving entries | `Replica` appends entries that extend the log; all others pass through `MessageGuard` |
| sending entries | `Followers` sends all new entries whenever none are in flight to a follower |
| sets of voting and read-only nodes | properties, because the log defines the voters (`voters/voter_set.py`) |
| advancing the commit index | `Replica` commits everything that a majority holds in one step |
| log lookup by position | `Log`, by index |
| commands (a queue of pickled calls) | opaque bytes, appended at once and applied by the state machine |
| snapshots | `snapshot.py`, `compaction.py` and `snapshot_transfer.py` |

**A turn** does the work that is due, in the same order as pysyncobj's tick. A leader commits what a majority holds,
steps down if no majority has answered recently, applies entries, sends heartbeats, and sends new entries. Any other
node applies entries in batches, or campaigns through pysyncobj's tick if its election deadline has passed and it is
eligible. Messages and proposals are handled as they arrive.
"""

import logging
import math
import operator
from collections.abc import Callable, Iterator
from typing import Any, Final

from pysyncobj import syncobj as stock
from pysyncobj.config import SERIALIZER_STATE, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport as StockTransport

from ..log import ProposalUnknown
from ..network.messages import NONCE_BYTES, Message
from ..network.transport import Transport
from ..settings import RaftSettings
from ..storage.log_entries import Entry
from ..voters.voter_set import COUNTS, ROW, counts_command
from ..voters.voter_status import JOINED, Incarnation, VoterStatus, joined_command, joined_in
from .followers import Followers, Tables
from .guard import MessageGuard
from .holdback import ACKNOWLEDGEMENT, HoldBack
from .prevote import PreVote
from .raft_journal import RaftJournal
from .snapshot import NOTHING_COMMAND
from .snapshot_transfer import CatchUp

_log = logging.getLogger(__name__)

_LEADER: Final = stock._RAFT_STATE.LEADER

_REGULAR: Final = 0
_REGULAR_PREFIX: Final = bytes([_REGULAR])
_NO_OP: Final = 1
# `JOINED` and `COUNTS` are numbered after pysyncobj's entry types, of which only the two above are used.


def commands_in(journal: RaftJournal) -> Iterator[bytes]:
    """The state machine's commands in the journal, committed or not."""
    return (command[1:] for command, _index, _term in journal[:] if command[0] == _REGULAR)


_FROM_LEADERS: Final = frozenset({"append_entries", "snapshot_piece"})
_FROM_VOTERS: Final = frozenset({"next_node_idx", "response_vote", "pre_vote_answer", "snapshot_got", "progress"})
_POLLS: Final = frozenset({"pre_vote", "pre_vote_answer"})

Answered = Callable[[object, Exception | None], None]
"""Receives the result of a proposal, or a `ProposalUnknown`. It must not raise."""


def _ignored(owner: object, made: object) -> None:
    """A property setter that discards the value that pysyncobj's constructor assigns."""
    del owner, made


class RaftPeer(Node):  # type: ignore[misc] # pysyncobj has no types
    """A node of the cluster.

    Its hash is its rank among the sorted ids, so that sets of nodes iterate deterministically.
    """

    __slots__ = ("id",)

    def __init__(self, node: str, rank: int) -> None:
        super().__init__(node, rank=rank)
        object.__setattr__(self, "id", node)  # read often, and a slow property in pysyncobj

    __eq__ = Node.__eq__

    def __hash__(self) -> int:
        rank: int = self.rank
        return rank


class _Adapter(StockTransport):  # type: ignore[misc] # pysyncobj has no types
    """Lets pysyncobj send through our transport. Incoming messages go to `Replica.receive` instead."""

    def __init__(self, held: HoldBack) -> None:
        super().__init__(None, None, ())
        self._held = held

    def send(self, node: Node, message: Message) -> bool:
        return self._held.send(node.id, message)


class _NoSnapshots:
    """Disables pysyncobj's serializer. `Compaction` takes snapshots instead, and `CatchUp` transfers them."""

    def checkSerializing(self) -> tuple[int, None]:
        return SERIALIZER_STATE.NOT_SERIALIZING, None

    def serialize(self, data: object, id_: object) -> None:
        raise NotImplementedError("pysyncobj's own snapshots are never taken")

    def deserialize(self) -> object:
        raise NotImplementedError("pysyncobj's own snapshots are never loaded")

    def getTransmissionData(self, transmission: object) -> None:
        del transmission

    def setTransmissionData(self, data: object) -> bool:
        del data
        _log.error("refused a piece of a snapshot")
        return False

    def cancelTransmisstion(self, transmission: object) -> None:
        pass


class _NoPoller:
    """Disables pysyncobj's poller, because the event loop polls the sockets."""

    def poll(self, timeout: float) -> None:
        pass


class Replica(stock.SyncObj):  # type: ignore[misc] # pysyncobj has no types
    """pysyncobj's node, with a guard on incoming messages and our own replication and applying.

    Implements `LogView`.
    """

    _hold_back_type = HoldBack
    _followers_type = Followers

    def __init__(
        self,
        *,
        node: RaftPeer,
        peers: list[RaftPeer],
        transport: Transport,
        journal: RaftJournal,
        guard: MessageGuard,
        apply: Callable[[bytes], object],
        settings: RaftSettings,
        voter_status: VoterStatus,
        joined: Callable[[str, Incarnation], None],
    ) -> None:
        self._journal = journal
        self._log = journal.log
        self.voter_set = journal.voter_set
        self._wire = transport
        self._voter_status = voter_status
        self._joined = joined
        self._guard = guard
        self._apply = apply
        self._settings = settings
        self._peers = peers
        self._applies_at_s = -math.inf
        """The earliest time at which this node applies entries again while it follows a leader."""
        self._idle = False
        self._heard_s = -math.inf
        """When the last message from a leader arrived."""
        self._patient_until_s: float | None = None
        """A node with a backlog does not campaign before this time; None: there was no reason to wait yet."""
        self._prevote = PreVote(node=node.id, voter_set=self.voter_set, poll_s=settings.poll_s)
        self.applied_bytes = 0
        """Bytes of commands that were applied since the owner set it to 0."""
        self._proposed: dict[int, tuple[int, Answered]] = {}
        """The term and callback of each pending proposal, by index."""
        self._by_majority = 0
        """The last entry that this leader has found durable on a majority."""
        self.held = self._hold_back_type(journal=journal, term=lambda: self.term, send=self._say)
        minimum_s = settings.election_min_s + node.rank * settings.election_step_s
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=settings.heartbeat_s,
            raftMinTimeout=minimum_s,
            raftMaxTimeout=minimum_s + settings.election_spread_s,
            connectionTimeout=minimum_s + settings.election_spread_s,  # unused, but pysyncobj validates it
            leaderFallbackTimeout=settings.leader_fallback_s,
            dynamicMembershipChange=False,
            # With batching, pysyncobj needs no pipe, and sends nothing after it applies entries.
            appendEntriesUseBatch=True,
            # pysyncobj splits larger commands into pieces, which lose their last byte and which our wire format lacks.
            appendEntriesBatchSizeBytes=settings.max_command_bytes * 4,
            logCompactionMinEntries=2**62,
            logCompactionMinTime=2**62,
            useFork=False,
        )
        super().__init__(node, peers, conf=conf, nodeClass=RaftPeer, transport=_Adapter(self.held))
        self._SyncObj__serializer = _NoSnapshots()
        self._poller = _NoPoller()
        self.followers = self._followers_type(
            leader=self,
            peers=peers,
            tables=Tables(
                next_index=self._SyncObj__raftNextIndex,
                match_index=self._SyncObj__raftMatchIndex,
                answered_s=self._SyncObj__lastResponseTime,
            ),
            log=self._log,
            held=self.held,
            voter_status=voter_status,
            settings=settings,
        )

    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftMatchIndex: dict[Any, int]
    _SyncObj__raftNextIndex: dict[Any, int]
    _SyncObj__lastResponseTime: dict[Any, float]
    _SyncObj__raftLeader: Any
    _SyncObj__transferInProgress: bool
    _SyncObj__raftLastApplied: int
    _SyncObj__raftCommitIndex: int
    catch_up: CatchUp
    """Must be set by the owner before the replica is used."""

    # pysyncobj's constructor assigns a new journal here. The assignment is ignored, so it continues with ours.
    _SyncObj__raftLog = property(operator.attrgetter("_journal"), _ignored)

    def _counted(self) -> set[RaftPeer]:
        """The other voters. A voter that is missing from this node's configuration is included, but never connects."""
        listed = {peer.id: peer for peer in self._peers}
        return {listed.get(id_) or RaftPeer(id_, -1) for id_ in sorted(self.voter_set.nodes - {self.selfNode.id})}

    def _learners(self) -> set[RaftPeer]:
        return {peer for peer in self._peers if peer.id not in self.voter_set.nodes}

    # pysyncobj requests votes from the first set, and needs a majority of it. Its tables cover both sets.
    _SyncObj__otherNodes = property(_counted, _ignored)
    _SyncObj__readonlyNodes = property(_learners, _ignored)

    # pysyncobj reads its journal through these methods.

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self._log.last

    def _SyncObj__getEntries(self, fromIDx: int, count: int | None = None) -> list[Entry]:
        end = self._log.last + 1
        if count is not None:
            end = min(end, fromIDx + count)
        return self._log.entries.span(fromIDx, end) if fromIDx >= self._log.base else []

    # The `LogView` for the guard.

    @property
    def term(self) -> int:
        """This node's current term."""
        term: int = self._SyncObj__raftCurrentTerm
        return term

    @property
    def commit_index(self) -> int:
        """The index of the last entry that this node knows to be committed."""
        index: int = self._SyncObj__raftCommitIndex
        return index

    @property
    def applied_index(self) -> int:
        """The index of the last entry that this node has applied."""
        index: int = self._SyncObj__raftLastApplied
        return index

    @property
    def last_index(self) -> int:
        """The index of the last entry in this node's log."""
        return self._log.entries.last

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`, or None if the log has no such entry."""
        return self._log.term_at(index)

    # Voters.

    def counts(self, node: RaftPeer) -> bool:
        """Whether the log lists `node` as a voter."""
        return node.id in self.voter_set.nodes

    def voters(self) -> list[RaftPeer]:
        """The other voters, except those that are still joining."""
        return [peer for peer in self._peers if self.counts(peer) and not self._voter_status.is_joining(peer.id)]

    def last_for(self, peer: RaftPeer) -> int:
        """The index of the last entry that may be sent to `peer`. A learner receives only committed entries."""
        return self._log.last if peer.id in self.voter_set.nodes else self.commit_index

    def _may_lead(self) -> bool:
        return self._voter_status.is_voter and self.counts(self.selfNode)

    def _of_majority(self, own: Any, others: dict[Any, Any]) -> Any:
        """The value that a majority of voters, including the leader, has reached. `others` must cover all voters."""
        nodes = self.voter_set.nodes
        ranked = sorted([own, *[value for peer, value in others.items() if peer.id in nodes]])
        return ranked[(len(ranked) - 1) // 2]

    # Leadership.

    def leads(self) -> bool:
        """Whether this node leads, as far as it knows."""
        leads: bool = self._SyncObj__raftState == _LEADER
        return leads

    def leader(self) -> str | None:
        """The leader, if that is this node or one that it is connected to."""
        leader = self._SyncObj__raftLeader
        # Without any connection pysyncobj does not campaign, and would keep the last leader for ever.
        if leader is None or not (leader is self._SyncObj__selfNode or self.is_connected(leader)):
            return None
        id_: str = leader.id
        return id_

    def follows(self, peer: RaftPeer) -> bool:
        """Whether `peer` is the last leader that this node knows of, connected or not."""
        follows: bool = self._getLeader() == peer
        return follows

    def has_backlog(self) -> bool:
        """Whether this node has so many entries to apply that another node should lead."""
        return self.last_index - self.applied_index > self._settings.backlog_entries_max

    def is_behind(self) -> bool:
        """Whether this node has entries to apply in its next turn.

        A follower applies entries in batches, unless its leader is gone, because the follower may have to lead next.
        """
        return self.commit_index > self.applied_index and (
            self.leads() or stock.monotonicTime() >= self._applies_at_s or self.leader() is None
        )

    def has_work(self) -> bool:
        """Whether this node should take a turn now, instead of at the next tick.

        A leader should if it can commit, apply or send anything. A follower can wait, because its applying delays only
        the clients that read from it, and never the leader.
        """
        committed = self.commit_index
        return self.leads() and (
            committed > self.applied_index or self._held_by_majority() > committed or bool(self.followers.behind())
        )

    def hand_over(self, peer: RaftPeer) -> None:
        """As leader: ask this follower, which holds all of the log, to lead."""
        self.transferLeadership(peer)

    # Incoming messages.

    def receive(self, sender: RaftPeer, sender_term: int, message: Message) -> None:
        """Handle one message, subject to the guard. Any exception must stop the node."""
        kind = message["type"]
        if kind in _FROM_LEADERS:
            if message["term"] >= self.term:
                self._heard_s = stock.monotonicTime()
                self._patient_until_s = None
                self._prevote.cancel()
            elif not self._may_lead():
                # This node never polls, so the leader would not otherwise learn of the later term, and this node would
                # never receive entries again.
                self.held.send(sender.id, {"type": "pre_vote_answer", "term": message["term"], "granted": False})
        elif (
            (kind in _FROM_VOTERS and self._voter_status.is_over(sender.id))
            or (kind == "request_vote" and not self._voter_status.is_voter)
            or (kind == "timeout_now" and not self._may_lead())
        ):
            return
        if kind == ACKNOWLEDGEMENT:
            if self.leads() and self._guard.counts_acknowledgement(message, sender_term, self):
                self.followers.acknowledged(sender, message, stock.monotonicTime())
        elif kind == "append_entries":
            if self._goes_on(sender, message):
                self._extend(sender, message)
                return
            verdict = self._guard.append(message, self)
            self._SyncObj__onMessageReceived(sender, verdict.message)
            if verdict.confirmed_index is not None:
                self._SyncObj__sendNextNodeIdx(sender, nextNodeIdx=verdict.confirmed_index + 1, success=True)
            elif verdict.wanted_index is not None:
                self._SyncObj__sendNextNodeIdx(sender, nextNodeIdx=verdict.wanted_index, reset=True)
        elif kind in _POLLS:
            self._polled(sender, sender_term, message)
        elif kind == "snapshot_piece":
            if message["term"] >= self.term:
                # pysyncobj only needs to learn that the sender is the leader.
                heartbeat = {"type": "append_entries", "term": message["term"], "commit_index": self.commit_index}
                self._SyncObj__onMessageReceived(sender, heartbeat)
                self._catch_up_with(sender, message)
        elif kind == "snapshot_got":
            if self.leads() and sender_term == self.term:
                if not self._voter_status.is_joining(sender.id):
                    self._SyncObj__lastResponseTime[sender] = stock.monotonicTime()
                self.catch_up.got(sender.id, self.term, message)
        elif kind == "progress":
            if self.leads() and self._guard.counts_acknowledgement(message, sender_term, self):
                self.followers.progressed(sender, message)
        elif kind != "response_vote" or (self.counts(sender) and self._guard.counts_vote(message, sender.id)):
            self._SyncObj__onMessageReceived(sender, message)

    def _goes_on(self, sender: RaftPeer, message: Message) -> bool:
        """Whether an `append_entries` comes from the current leader, and starts exactly where this node's log ends.

        Nearly all such messages do, and they need neither the guard nor pysyncobj.
        """
        last = self._log.last
        return (
            sender is self._SyncObj__raftLeader
            and message["term"] == self.term
            and message.get("prevLogIdx") == last
            and message["prevLogTerm"] == self._log.term_at(last)
            and not self._SyncObj__transferInProgress
        )

    def _extend(self, leader: RaftPeer, message: Message) -> None:
        """Append the entries of a message that extends the log, and acknowledge them."""
        self._SyncObj__raftElectionDeadline = self._heard_s + self._SyncObj__generateRaftTimeout()
        for command, index, term in message["entries"]:
            self._journal.add(command, index, term)
        last = self._log.last
        self._SyncObj__sendNextNodeIdx(leader, nextNodeIdx=last + 1, success=True)
        committed = min(message["commit_index"], last)
        if committed > self.commit_index:
            self._SyncObj__raftCommitIndex = committed
            self._journal.setRaftCommitIndex(committed)

    def judge(self) -> bool:
        """Determine which peers run on outdated disks (`voter_status.py`).

        Returns whether this node's disk is current.
        """
        before = self._voter_status.over
        fit = self._voter_status.judge(joined_in(self._log.entries.span(self.applied_index + 1, self._log.last + 1)))
        for peer in sorted(self._voter_status.over - before):
            _log.warning(
                "%s: ignoring the votes of %s: the log shows that it is using an outdated directory from before "
                "it rejoined. Restore the newer directory, or start the missing nodes (see `outlast help "
                "OPERATIONS`)",
                self.selfNode.id,
                peer,
            )
        return fit

    # Polls before campaigns; see `prevote.py`.

    def _polled(self, sender: RaftPeer, sender_term: int, message: Message) -> None:
        """Handle a pre-vote request or answer."""
        if sender_term > self.term:
            # The sender would not follow a node with an older term. Adopt its actual term, not the proposed one.
            self._SyncObj__setCurrentTerm(sender_term, None)
            self._step_down()
        if message["type"] == "pre_vote_answer":
            self._prevote.note(sender.id, message["term"], granted=message["granted"])
        elif self.leads():
            self.followers.append_to(sender, stock.monotonicTime())  # a leader answers with a heartbeat
        else:
            answer = {"type": "pre_vote_answer", "term": message["term"], "granted": self._would_vote(message)}
            self.held.send(sender.id, answer)

    def _would_vote(self, message: Message) -> bool:
        last = self.term_at(self.last_index) or 0, self.last_index
        return (
            self._voter_status.is_voter
            and not self._idle
            and message["term"] > self.term
            and (message["last_log_term"], message["last_log_index"]) >= last
            and not self._has_leader()
            and not self._is_syncing_term()
        )

    def _is_syncing_term(self) -> bool:
        """Whether the term or vote is waiting for the disk.

        Another election would discard that vote. If syncs took longer than the election timeout, none would ever end.
        """
        return self._journal.term_position > self._journal.durable_position

    def _has_leader(self) -> bool:
        leader = self._SyncObj__raftLeader
        return (
            leader is not None
            and leader in self._peers
            and self.is_connected(leader)
            and stock.monotonicTime() - self._heard_s < self._settings.election_min_s
        )

    def _may_campaign(self) -> bool:
        """Whether it is time to campaign, and a majority would vote for this node. Starts a pre-vote if needed."""
        if not self._peers or self._SyncObj__transferInProgress:
            return True
        now_s = stock.monotonicTime()
        if self._is_syncing_term():
            self._SyncObj__raftElectionDeadline = now_s + self._SyncObj__generateRaftTimeout()
        if self._SyncObj__raftElectionDeadline >= now_s:
            return False
        if self.has_backlog():
            # This node could not serve as leader until the backlog is applied; another node may be ready sooner.
            if self._patient_until_s is None:
                self._patient_until_s = now_s + self._settings.backlog_wait_s
            if now_s < self._patient_until_s:
                return False
        connected = {peer.id for peer in self._peers if self.is_connected(peer)}
        term = self.term + 1
        if self._prevote.is_won(term, now_s, connected):
            self._prevote.cancel()
            return True
        if self._prevote.is_due(term, now_s):
            if self._prevote.term == term:
                # The leader was asked, too, and has not answered.
                self._SyncObj__raftLeader = None
            self._prevote.begin(term, now_s)
            last = self.last_index
            request = {"type": "pre_vote", "term": term, "last_log_index": last, "last_log_term": self.term_at(last)}
            for peer in self._peers:
                if peer.id in connected:
                    self.held.send(peer.id, request)
        return False

    # Catching up.

    def _catch_up_with(self, sender: RaftPeer, message: Message) -> None:
        if message["index"] > self.commit_index:
            self.catch_up.piece(sender.id, message)
            return
        done = {"type": "snapshot_got", "index": message["index"], "offset": message["size"], "done": True}
        self.held.send(sender.id, done)

    def connect(self, peer: RaftPeer) -> None:
        """Handle a new connection to `peer`."""
        self._SyncObj__onNodeConnected(peer)
        self.followers.connected(peer)
        self._SyncObj__newAppendEntriesTime = -math.inf

    def disconnect(self, peer: RaftPeer) -> None:
        """Handle the loss of the connection to `peer`."""
        self._SyncObj__onNodeDisconnected(peer)
        self.followers.disconnected(peer)
        self.held.forget(peer.id)
        self.catch_up.forget(peer.id)

    def is_connected(self, peer: RaftPeer) -> bool:
        """Whether there is a connection to `peer`."""
        connected: bool = self.isNodeConnected(peer)
        return connected

    def campaign_within(self, delay_s: float) -> None:
        """The leader is known to be dead: do not wait for the election timeout."""
        soon_s = stock.monotonicTime() + delay_s
        self._SyncObj__raftElectionDeadline = min(self._SyncObj__raftElectionDeadline, soon_s)

    def idle(self, *, idle: bool) -> None:
        """Enter or leave the idle state.

        An idle node does not campaign, and transfers leadership if it is the leader.
        """
        self._idle = idle
        if not idle or not self.leads():
            return
        voters = self.voters()
        best = max(voters, key=lambda peer: (self.is_connected(peer), self.followers.match_index(peer)), default=None)
        if best is not None:
            self.held.send(best.id, {"type": "timeout_now", "term": self.term})
        self._step_down()

    # Snapshots.

    def start_at(self, index: int) -> None:
        """At startup: record that the state was restored from a snapshot that ends at `index`."""
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = max(self.commit_index, index)

    def jump_to(self, index: int, term: int) -> None:
        """Record that the leader's snapshot, which ends at `index`, has replaced this node's older state."""
        if self.term_at(index) != term:
            self._journal.reset([(NOTHING_COMMAND, index, term)])
            self._journal.release(index)
            # Any votes that this node has collected came from the voters of its previous log.
            self._SyncObj__setState(stock._RAFT_STATE.FOLLOWER)
        self.start_at(index)
        self._journal.setRaftCommitIndex(self.commit_index)
        for passed in [waited for waited in self._proposed if waited <= index]:
            _term, answered = self._proposed.pop(passed)
            answered(None, ProposalUnknown("a snapshot replaced the entry, so its outcome is unknown"))

    def compact(self, index: int) -> None:
        """Trim the log to begin at `index`, up to which a retained snapshot holds the state."""
        if self._journal.first_index < index <= self._journal.last_index:
            self._journal.move_base(index)
        if index <= self._journal.first_index:
            self._journal.release(index)

    # Outgoing messages.

    def _say(self, peer: str, term: int, message: Message) -> bool:
        """Send a message. A node that has not joined yet sends `progress` instead of an acknowledgement."""
        if message["type"] == ACKNOWLEDGEMENT and message["success"] and not self._voter_status.is_voter:
            message = {"type": "progress", "next_node_idx": message["next_node_idx"]}
        return self._wire.send(peer, term, message)

    def _SyncObj__sendAppendEntries(self) -> None:
        self._SyncObj__newAppendEntriesTime = self.followers.send_heartbeats(stock.monotonicTime())

    def _SyncObj__onBecomeLeader(self) -> None:
        self.followers.begin()
        self.catch_up.lead_no_more()
        super()._SyncObj__onBecomeLeader()

    # Proposing, committing and applying.

    def turn(self) -> None:
        """Do all work that is due."""
        if self.leads():
            self._lead()
            return
        self.catch_up.lead_no_more()
        if self._idle or not self._may_lead():
            now_s = stock.monotonicTime()
            self._SyncObj__raftElectionDeadline = now_s + self._settings.election_min_s
            if now_s - self._heard_s > self._settings.leader_fallback_s:
                self._step_down()  # other nodes find out by their polls that the leader is gone
        if self._may_campaign() and self.judge():
            self.doTick()
            return
        # Avoid pysyncobj's tick here. It reads the clock again a moment later, and could then campaign without a
        # pre-vote.
        if self.is_behind():
            self._SyncObj__applyLogEntries()
            if self.applied_index == self.commit_index:
                self._applies_at_s = stock.monotonicTime() + self._settings.apply_every_s

    def _lead(self) -> None:
        # pysyncobj's tick would examine every uncommitted entry each time, which takes a second for a new leader with a
        # million entries.
        self._commit()
        if not self._hears_majority():
            self._step_down()
        self._SyncObj__applyLogEntries()
        if self.leads() and stock.monotonicTime() > self._SyncObj__newAppendEntriesTime:
            self._SyncObj__sendAppendEntries()
        if self.leads():
            self.followers.send_new(stock.monotonicTime())

    def _hears_majority(self) -> bool:
        """Whether a majority has answered recently, so that no other node can have been elected without them."""
        now_s: float = stock.monotonicTime()
        heard_s: float = self._of_majority(now_s, self._SyncObj__lastResponseTime)
        return heard_s > now_s - self._settings.leader_fallback_s

    def _step_down(self) -> None:
        """Become a follower without a leader."""
        self._SyncObj__setState(stock._RAFT_STATE.FOLLOWER)
        self._SyncObj__raftLeader = None

    def propose(self, command: bytes, answered: Answered) -> None:
        """As leader: append `command` to the log, and send it."""
        assert self.leads()
        index = self.last_index + 1
        self._journal.add(_REGULAR_PREFIX + command, index, self.term)
        self._proposed[index] = self.term, answered
        self.followers.send_new(stock.monotonicTime())

    def append_joined(self, node: str, nonce: bytes) -> None:
        """As leader: append an entry that records that `node` has joined with this nonce."""
        assert self.leads()
        self._journal.add(joined_command(node, nonce), self.last_index + 1, self.term)

    def append_voter_set(self, nodes: frozenset[str]) -> None:
        """As leader: append an entry that makes exactly these nodes the voters."""
        assert self.leads()
        self._journal.add(counts_command(nodes), self.last_index + 1, self.term)

    def append_no_op(self) -> int:
        """As leader: append an entry that changes nothing, and return its index."""
        assert self.leads()
        self._journal.add(NOTHING_COMMAND, self.last_index + 1, self.term)
        return self.last_index

    def stored_by(self, index: int) -> set[str]:
        """As leader: the nodes, including this one, that are known to have synced the entry at `index`."""
        others = {peer.id for peer in self._peers if self.followers.match_index(peer) >= index}
        return others | {self.selfNode.id} if self._own_match_index() >= index else others

    def abstain(self) -> None:
        """Do not vote in this term."""
        self._SyncObj__setCurrentTerm(self.term, self.selfNode.id)

    def _commit(self) -> None:
        """Commit the entries that a majority holds, provided that the last of them is from the current term."""
        committed, by_majority = self.commit_index, self._held_by_majority()
        if by_majority > committed and self.term_at(by_majority) == self.term:
            self._SyncObj__raftCommitIndex = committed = by_majority
            self._journal.setRaftCommitIndex(committed)
        self._by_majority = committed

    def _held_by_majority(self) -> int:
        committed = self.commit_index
        if committed == self._log.last:
            return committed  # the whole log is committed
        index: int = self._of_majority(self._own_match_index(), self._SyncObj__raftMatchIndex)
        return index

    def _own_match_index(self) -> int:
        """The last entry that this leader may count as held by itself."""
        return self._journal.durable_index

    def _SyncObj__applyLogEntries(self) -> bool:
        if self.leads() and not self._peers:
            # In a single-node cluster, pysyncobj would commit an entry before it is synced.
            self._SyncObj__raftCommitIndex = min(self.commit_index, self._by_majority)
        # In slices: replaying a long log in one go would silence this node for longer than its followers wait.
        applied, size = self.applied_index, 0
        until = min(self.commit_index, applied + self._settings.apply_entries_max)
        if until <= applied:
            return False
        for command, index, term in self._log.entries.span(applied + 1, until + 1):
            result = self._SyncObj__doApplyCommand(command)
            self._SyncObj__raftLastApplied = index
            waiting = self._proposed.pop(index, None)
            if waiting is not None:
                proposed_term, answered = waiting
                if proposed_term == term:
                    answered(result, None)
                else:
                    answered(None, ProposalUnknown("another leader's entry has replaced it"))
            size += len(command)
            if size >= self._settings.apply_bytes_max:
                break
        return False

    def _SyncObj__doApplyCommand(self, command: bytes) -> object:
        # pysyncobj's version would unpickle its other entry types: membership and code version changes.
        kind = command[0]
        self.applied_bytes += len(command)
        if kind == _REGULAR:
            return self._apply(command[1:])
        if kind == JOINED:
            incarnation = Incarnation(self.applied_index + 1, command[1 : 1 + NONCE_BYTES])
            self._joined(command[1 + NONCE_BYTES :].decode(), incarnation)
        elif kind == COUNTS:
            self._joined(ROW, Incarnation(self.applied_index + 1, command[1:]))
        elif kind != _NO_OP:
            _log.error("ignored a command of unknown type %d in the log", kind)
        return None
