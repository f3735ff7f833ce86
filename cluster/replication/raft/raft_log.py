"""Implements `ReplicatedLog` with Raft: drives one `Replica`, and connects it to the journal and the network.

Every event (a message, a timer, a report from the disk) enters here, and is passed to the part that handles it.
Messages are handled as they arrive. All other work happens in a *turn*, which runs at every tick, and between ticks
when there is work, coalesced with `call_soon`. The most frequent messages cause no turn on a follower, which applies
entries in batches. A turn runs no foreign code except `StateMachine.apply`: proposers get their results through
futures, and `on_leadership` is called through `call_soon`.

**After a stall** of the event loop or the machine, the peers' messages are waiting in the sockets. Checking the
election deadline before reading them would depose a healthy leader, so a late turn lets the event loop read first.

**A node that loses leadership** completes its pending proposals at the end of the same turn. By then, all entries known
to be committed have been applied, and commands that never entered the log have been refused. The outcome of the rest is
unknown.

**A node that starts without a log** is excluded from elections and majorities until it has joined (`joining.py`,
`voters/voter_status.py`). The log itself defines the voters (`reconfiguration.py`, `voters/voter_set.py`).
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from functools import partial

from ..clock import Clock, SystemClock
from ..log import CannotStart, ChangeRefused, CheckLog, Leadership, Member, NotProposed, OnFatal, StateMachine
from ..network.clock_differences import ClockDifferences
from ..network.messages import Message
from ..network.peer_levels import PeerLevels
from ..network.transport import Handlers, Transport
from ..settings import RaftSettings
from ..storage.journal import JournalHandlers
from ..voters.status_file import Marker
from ..voters.voter_status import VoterStatus, joined_in, unlisted
from .compaction import Compaction
from .disk_stall import DiskStall
from .guard import MessageGuard
from .holdback import ACKNOWLEDGEMENT
from .joining import Membership, read_marker
from .leader_transfer import Succession
from .proposals import Proposals
from .raft_journal import JournalFactory, RaftJournal
from .reconfiguration import Reconfiguration
from .replica import RaftPeer, Replica, commands_in
from .snapshot import Snapshot, Snapshots, recover
from .snapshot_transfer import CatchUp

_log = logging.getLogger(__name__)

_ABOUT_NODES = frozenset({"understands", "members", "reaches", "standing", "what_time", "time_is"})
"""The types of messages that describe a node rather than the log."""

_READS_BEFORE_A_LATE_TURN = 2
"""Iterations of the event loop. The first may run before the sockets are polled; the second cannot."""


class RaftLog:
    """One node of a log that is replicated with Raft.

    `peers` are the ids of the other nodes, and `transport` connects to exactly these. `journal` opens this node's
    journal (`raft_journal.file_journal(folder)`). `rejoin` declares that this node was a member and has lost its disk.
    Without it, a former member that starts without its log waits until it is told to rejoin.

    After a fatal error (`apply` raises, a sync fails, or logs have diverged), the node disconnects permanently, its
    pending proposals fail with `ProposalUnknown`, and `on_fatal` receives the cause. The process should then exit. A
    full disk is not fatal: the node neither leads nor counts towards a majority until space is available.
    """

    _replica_type = Replica
    _snapshots_type = Snapshots
    _compaction_type = Compaction
    _voter_status_type = VoterStatus
    _reconfiguration_type = Reconfiguration

    def __init__(
        self,
        *,
        node: str,
        peers: Iterable[str],
        transport: Transport,
        journal: JournalFactory,
        settings: RaftSettings | None = None,
        clock: Clock | None = None,
        guard: MessageGuard | None = None,
        on_fatal: OnFatal | None = None,
        understands: int = 1,
        rejoin: bool = False,
        check_log: CheckLog = lambda _commands: None,
    ) -> None:
        self._node = node
        self._settings = settings or RaftSettings()
        ids = sorted({*peers, node})
        everyone = {id_: RaftPeer(id_, rank) for rank, id_ in enumerate(ids)}
        self._self = everyone.pop(node)
        self._peers = everyone
        self._transport = transport
        self._open_journal = journal
        self._clock = clock or SystemClock()
        self._guard = guard or MessageGuard()
        self._on_fatal = on_fatal
        self._understands = understands
        self._peer_levels = PeerLevels(self._clock)
        self._clock_differences = ClockDifferences(self._clock, self.say)
        self._rejoin = rejoin
        self._check_log = check_log
        self._voter_status = self._voter_status_type(node, everyone, Marker(node=node, voter=False))
        """Until the status is read from disk, this node is treated as not having joined."""
        self._membership: Membership | None = None
        self._replica: Replica | None = None
        self._journal: RaftJournal | None = None
        self._machine: StateMachine | None = None
        self._catch_up: CatchUp | None = None
        self._compaction: Compaction | None = None
        self._succession: Succession | None = None
        self._reconfiguration: Reconfiguration | None = None
        self._on_leadership: Callable[[Leadership], None] | None = None
        self._told: Leadership | None = None
        self._proposals = Proposals(self._clock, self._settings.proposal_timeout_s)
        self._orphaned = False
        self._ended: str | None = "not started"
        self._leaving: asyncio.Task[None] | None = None
        self._disk_stall = DiskStall(self._settings.disk_stall_s)
        self._stall_transfer: asyncio.Task[bool] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._woken = False
        self._turned_s = 0.0
        self._reads_owed: int | None = None
        """How many iterations of the event loop a late turn still waits for. None if the turn was not late."""
        assert transport.frame_bytes_max >= self._settings.message_bytes_max

    @property
    def node(self) -> str:
        """This node's id."""
        return self._node

    async def start(self, machine: StateMachine, on_leadership: Callable[[Leadership], None]) -> None:
        """Open the journal, and start listening. Raises OSError or `CannotStart`."""
        assert self._replica is None, "a log starts once"
        self._on_leadership = on_leadership
        self._machine = machine
        journal, snapshots, found = await asyncio.get_running_loop().run_in_executor(None, self._read_disk)
        newest: Snapshot | None = None
        if found is not None:
            newest, put = found
            put()
        self._membership = Membership(
            node=self._node,
            voter_status=self._voter_status,
            journal=journal,
            owner=self,
            settings=self._settings,
            clock=self._clock,
        )
        self._replica = self._replica_type(
            node=self._self,
            peers=list(self._peers.values()),
            transport=self._transport,
            journal=journal,
            guard=self._guard,
            apply=machine.apply,
            settings=self._settings,
            voter_status=self._voter_status,
            joined=self._membership.joined,
        )
        self._replica.catch_up = self._catch_up = CatchUp(
            snapshots=snapshots,
            owner=self,
            send=self._replica.held.send,
            clock=self._clock,
            piece_bytes=self._settings.snapshot_piece_bytes,
            repeat_s=self._settings.leader_fallback_s,
        )
        self._compaction = self._compaction_type(
            node=self._node,
            replica=self._replica,
            machine=machine,
            snapshots=snapshots,
            joined=self._voter_status.joined,
            newest=newest,
            failed=self.failed,
            settings=self._settings,
            clock=self._clock,
        )
        self._succession = Succession(
            node=self._node,
            peers=self._peers,
            replica=self._replica,
            proposals=self._proposals,
            owner=self,
            settings=self._settings,
        )
        self._reconfiguration = self._reconfiguration_type(
            node=self._node,
            peers=self._peers,
            replica=self._replica,
            voter_status=self._voter_status,
            settings=self._settings,
            clock=self._clock,
        )
        if newest is not None:
            self._replica.start_at(newest.index)
            # Older versions store no incarnations in a snapshot, but the log may still hold the earlier entries.
            before = journal.log.entries.span(journal.first_index, newest.index + 1)
            self._voter_status.joined.update(joined_in(before) if newest.joined is None else newest.joined)
        handlers = Handlers(
            message=self._received,
            connected=self._connected,
            disconnected=self._disconnected,
            refused=self._refused,
        )
        self._ended = None
        journal.begin(
            JournalHandlers(durable=self._durable, full=self._disk_full, room=self._disk_has_room, fatal=self._fail)
        )
        try:
            await self._transport.start(handlers)
        except OSError:
            await self.stop()
            raise
        self._turned_s = self._clock.monotonic_s()
        self._membership.found()  # a single node has no other to ask
        self._tell()
        self._on_timer()

    def _read_disk(self) -> tuple[RaftJournal, Snapshots, tuple[Snapshot, Callable[[], object]] | None]:
        """On a worker thread: read the journal, the voter status and the newest snapshot."""
        assert self._machine is not None
        self._journal = journal = self._open_journal()
        try:
            snapshots = self._snapshots_type(journal.disk)
            has_history = journal.has_history or bool(snapshots.indices())
            # Check the voter status before anything else in the directory is used.
            rows = frozenset({self._node, *self._peers})
            marker = read_marker(journal, self._node, members=rows, has_history=has_history, rejoin=self._rejoin)
            found = recover(snapshots, journal, self._machine.restore)
            if found is None:
                self._check_log(commands_in(journal))
            voter_set = journal.load_voter_set(marker.members, None if found is None else found[0].joined)
            if marker.voter and not voter_set.nodes <= rows:
                raise unlisted(journal.disk, self._node, voter_set.nodes, rows)
            self._voter_status = self._voter_status_type(self._node, self._peers, marker, voter_set)
            return journal, snapshots, found
        except BaseException:
            journal.close()
            raise

    def propose(self, command: bytes) -> asyncio.Future[object]:
        """Propose that `command` be committed. The future completes within `proposal_timeout_s`."""
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        replica = self._replica
        refusal = self._refusal(command)
        if refusal is not None or replica is None:
            future.set_exception(NotProposed(refusal))
            return future
        self._proposals.begin(future)
        try:
            replica.propose(command, partial(self._proposals.answer, future))
        except Exception as error:  # noqa: BLE001 - any failure here must stop the node
            self._fail(error)
        return future

    def leadership(self) -> Leadership:
        """This node's current view of who is the leader."""
        replica = self._replica
        if replica is None:
            return Leadership(term=0, leader=None, is_leader=False)
        if self._ended is not None:
            return Leadership(term=replica.term, leader=None, is_leader=False)
        return Leadership(term=replica.term, leader=replica.leader(), is_leader=replica.leads())

    def reachable(self) -> frozenset[str]:
        """Ids of the other nodes that this one is connected to."""
        return frozenset() if self._ended is not None else self._transport.connected()

    def understands(self) -> dict[str, int | None]:
        """The level that each node has announced as supported; see `ReplicatedLog`."""
        reachable = self.reachable()
        voter_set = self._peers.keys() if self._replica is None else self._replica.voter_set.nodes
        said = {peer: self._peer_levels.level(peer) if peer in reachable else None for peer in voter_set | reachable}
        return dict(sorted((said | {self._node: self._understands}).items()))

    def ahead_s(self) -> dict[str, float]:
        """How far the other nodes' wall clocks are ahead of this node's; see `ReplicatedLog`."""
        return self._clock_differences.ahead_s()

    def joining(self) -> frozenset[str]:
        """Ids of the nodes that started without a log and have not joined yet. May include this node."""
        if self._replica is None or self._ended is not None:
            return frozenset()
        joiners = frozenset(peer for peer, _nonce in self._voter_status.joiners())
        return joiners if self._voter_status.is_voter else joiners | {self._node}

    def members(self) -> dict[str, Member]:
        """All configured nodes and all voters. Until the disk has been read, every node is reported as a voter."""
        if self._reconfiguration is None:
            return dict.fromkeys(sorted({self._node, *self._peers}), Member(counts=True))
        return self._reconfiguration.members()

    def name_members(self) -> None:
        """As leader, record the founders as the voters, unless the log already lists the voters."""
        if self._replica is not None and not self._replica.voter_set.since and self._refusal(b"") is None:
            self._append_voter_set(self._replica.voter_set.nodes)

    async def let_count(self, node: str, *, counts: bool) -> None:
        """Promote `node` to a voter, or demote it to a learner; see `ReplicatedLog`."""
        self.name_members()
        wanted = self._wanted(node, counts=counts)
        assert self._replica is not None
        if wanted != self._replica.voter_set.nodes:
            probe = await self._probe_disks(wanted)
            wanted = self._wanted(node, counts=counts, probe=probe)
        if self._node not in wanted:
            if await self.transfer():
                raise NotProposed(f"{node} has transferred leadership")
            raise ChangeRefused(f"{node} is the leader, and no other node has taken over yet", code="not_caught_up")
        if wanted != self._replica.voter_set.nodes:
            self._append_voter_set(wanted)

    def _wanted(self, node: str, *, counts: bool, probe: int = 0) -> frozenset[str]:
        """The voters after the change, if this node may make it now. Raises `NotProposed`, `ChangeRefused`."""
        refusal = self._refusal(b"")
        if refusal is not None or self._reconfiguration is None:
            raise NotProposed(refusal)
        return self._reconfiguration.wanted(node, counts=counts, probe=probe)

    async def _probe_disks(self, wanted: frozenset[str]) -> int:
        """Append a probe, and return its index once a majority of `wanted` has synced it, or after a timeout.

        Raises `NotProposed` if this node loses leadership, because another entry may then replace the probe.
        """
        replica, reconfiguration, leadership = self._replica, self._reconfiguration, self.leadership()
        assert replica is not None
        assert reconfiguration is not None
        assert self._succession is not None
        try:
            probe = replica.append_no_op()
        except Exception as error:
            self._fail(error)
            raise NotProposed(f"{self._node} is not running: {self._ended}") from error
        self.wake()
        with contextlib.suppress(TimeoutError):  # the caller's refusal names the nodes that lack the probe
            async with asyncio.timeout(self._settings.proposal_timeout_s):
                await self._succession.until(
                    lambda: self.leadership() != leadership or reconfiguration.has_majority(wanted, probe)
                )
        if self.leadership() != leadership:
            raise NotProposed(f"{self._node} has lost leadership")
        return probe

    def _append_voter_set(self, nodes: frozenset[str]) -> None:
        assert self._replica is not None
        try:
            self._replica.append_voter_set(nodes)
        except Exception as error:  # noqa: BLE001 - any failure here must stop the node
            self._fail(error)
        self.wake()

    def rejoin(self) -> None:
        """Confirm that this node's disk is lost, so that it joins again. Has no effect unless the node is waiting."""
        if self._membership is not None:
            self._membership.rejoin()

    async def transfer(self, *, among: frozenset[str] | None = None) -> bool:
        """Transfer leadership to another node; see `ReplicatedLog`."""
        return self._succession is not None and await self._succession.transfer(among)

    async def stop(self) -> None:
        """Leave the cluster, and close sockets and files. Pending proposals fail with `ProposalUnknown`."""
        if self._ended == "stopped":
            return
        self._end("stopped")
        if self._leaving is not None:
            await self._leaving
        await self._transport.stop()
        if self._catch_up is not None:
            await self._catch_up.stop()
        under_way = [] if self._compaction is None else [self._compaction.task]
        under_way += [] if self._membership is None else [self._membership.task]
        tasks = [task for task in (*under_way, self._stall_transfer) if task is not None]
        if tasks:
            await asyncio.wait(tasks)
        if self._replica is not None:
            self._replica.destroy()
        if self._journal is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._journal.close)

    @property
    def trouble(self) -> str | None:
        """Why this node cannot participate, as text for operators; None if it can."""
        if self._journal is None or self._membership is None:
            return None
        # Commands stop waiting for a joining node that reports trouble, and a slow disk may still catch up.
        stall = None if self._node in self.joining() else self._disk_stall.trouble
        return self._journal.full or self._membership.trouble or stall

    def _refusal(self, command: bytes) -> str | None:
        """Why this command cannot be proposed now; None if it can."""
        if self._ended is not None or self._replica is None:
            return f"{self._node} is not running: {self._ended}"
        if not self._replica.leads():
            return f"{self._node} is not the leader"
        if self._succession is not None and self._succession.hands_over:
            return f"{self._node} is transferring leadership"
        if len(command) > self._settings.max_command_bytes:
            return f"the command has {len(command)} bytes; the limit is {self._settings.max_command_bytes}"
        if self._journal is not None and self._journal.unsynced_bytes >= self._settings.unsynced_bytes_max:
            return "the disk cannot keep up with the writes"
        if len(self._proposals) >= self._settings.proposals_max:
            return f"{self._settings.proposals_max} proposals are already pending"
        return None

    # Snapshots.

    def decode(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        """Decode a snapshot on any thread, and return a function that installs the decoded state."""
        assert self._machine is not None
        return self._machine.restore(pieces)

    def install(self, snapshot: Snapshot, put: Callable[[], object]) -> object:
        """Replace this node's state by the snapshot's, unless that is older. Returns the former state."""
        replica = self._replica
        if self._ended is not None or replica is None or snapshot.index <= replica.applied_index:
            return None
        replaced = put()
        self._voter_status.joined.update(snapshot.joined or {})
        replica.jump_to(snapshot.index, snapshot.term)
        replica.voter_set.restore(snapshot.joined)
        replica.applied_bytes = 0
        if self._compaction is not None:
            self._compaction.installed(snapshot)
        _log.info("%s: caught up to entry %d from a snapshot", self._node, snapshot.index)
        if self._membership is not None:
            self._membership.tell_connections()
            self._membership.ends_if_over(self._voter_status.joined.get(self._node))
        return replaced

    def caught_up(self, peer: str, index: int) -> None:
        """Resume replication to a follower that has installed a snapshot that ends at `index`."""
        if self._ended is None and self._replica is not None:
            self._replica.followers.caught_up(self._peers[peer], index)
            self.wake()

    def first_index(self) -> int:
        """The index at which this node's log begins."""
        assert self._journal is not None
        return self._journal.first_index

    def snapshot_lost(self) -> None:
        """Write a new snapshot, because the newest one is damaged or missing."""
        assert self._compaction is not None
        self._compaction.lost()

    def failed(self, error: BaseException) -> None:
        """Stop the node, because it cannot go on."""
        self._fail(error)

    # Callbacks for `joining.py`.

    def say(self, peer: str, message: Message) -> None:
        """Send this message to `peer`; it may be lost."""
        assert self._replica is not None
        self._transport.send(peer, self._replica.term, message)

    def abstain(self) -> None:
        """Do not vote in this term."""
        assert self._replica is not None
        self._replica.abstain()

    def append_joined(self, node: str, nonce: bytes) -> None:
        """As leader: append an entry that records that `node` has joined with this nonce."""
        assert self._replica is not None
        self._replica.append_joined(node, nonce)

    def joined_cluster(self, *, founded: bool) -> None:
        """This node has joined. `founded` means that the cluster is new, so there is no leader to wait for."""
        if founded:
            assert self._succession is not None
            self._succession.campaign_in_turn(self._peers)
        self.wake()

    # Callbacks of the journal.

    def _durable(self, _position: int) -> None:
        if self._ended is None and self._replica is not None:
            assert self._membership is not None
            self._replica.held.release()
            self._membership.keep()
            self._wake_for_work()

    def _disk_full(self, why: str) -> None:
        if self._ended is not None or self._replica is None:
            return
        _log.error("%s cannot participate until disk space is available: %s", self._node, why)
        self._replica.idle(idle=True)
        self._tell()
        self.wake()

    def _disk_has_room(self) -> None:
        if self._ended is None and self._replica is not None:
            _log.warning("%s is participating again", self._node)
            self._replica.idle(idle=False)
            self.wake()

    # Callbacks of the transport.

    def _received(self, peer: str, term: int, message: Message) -> None:
        if self._ended is not None or self._replica is None:
            return
        kind = message["type"]
        if kind in _ABOUT_NODES:
            self._heard(peer, message)
            return
        if self._voter_status.waits:
            return
        try:
            self._replica.receive(self._peers[peer], term, message)
        except Exception as error:  # noqa: BLE001 - any failure here must stop the node
            self._fail(error)
            return
        if kind == ACKNOWLEDGEMENT:
            self._wake_for_work()
            return
        self._tell()
        if kind == "append_entries":
            self._wake_for_work()
        else:
            self.wake()

    def _heard(self, peer: str, message: Message) -> None:
        """Handle a message in which a peer describes itself."""
        assert self._replica is not None
        assert self._membership is not None
        match message["type"]:
            case "understands":
                self._peer_levels.heard(peer, message["level"])
                self._clock_differences.understands(peer, message["level"])
            case "members" | "reaches":
                self._membership.introduced(peer, message)
            case "standing":
                self._membership.heard(peer, message)
                self._replica.judge()
            case _:
                self._clock_differences.heard(peer, message)

    def _connected(self, peer: str) -> None:
        assert self._replica is not None
        assert self._membership is not None
        self._peer_levels.connected(peer)
        self._membership.greet(peer)
        self._membership.tell_connections()
        self._replica.connect(self._peers[peer])
        self.say(peer, {"type": "understands", "level": self._understands})
        self.wake()

    def _disconnected(self, peer: str) -> None:
        assert self._replica is not None
        assert self._membership is not None
        self._replica.disconnect(self._peers[peer])
        self._peer_levels.forget(peer)
        self._clock_differences.forget(peer)
        self._voter_status.forget(peer)
        self._membership.tell_connections()
        self.wake()

    def _refused(self, peer: str) -> None:
        if self._ended is None and self._succession is not None:
            self._succession.refused(peer)

    # Turns.

    def wake(self) -> None:
        """Schedule a turn, unless one is already scheduled."""
        if not self._woken:
            self._woken = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _wake_for_work(self) -> None:
        """Schedule a turn only if there is work. After frequent events, this check is cheaper than an idle turn."""
        assert self._replica is not None
        assert self._succession is not None
        if self._orphaned or self._succession.watchers or self._replica.has_work():
            self.wake()

    def _on_timer(self) -> None:
        replica, membership, compaction = self._replica, self._membership, self._compaction
        if self._ended is not None or replica is None:
            return
        assert membership is not None
        assert compaction is not None
        self._timer = asyncio.get_running_loop().call_later(self._settings.tick_s, self._on_timer)
        now_s = self._clock.monotonic_s()
        self._proposals.expire(now_s)
        self._clock_differences.ask_if_due(now_s)
        if replica.leads():
            try:
                membership.admit(now_s)
            except Exception as error:  # noqa: BLE001 - any failure here must stop the node
                self._fail(error)
                return
            replica.followers.tell_commits(now_s)
        else:
            membership.ask_again(now_s)
        membership.keep()
        compaction.take_if_due(now_s)
        self._check_disk(replica, now_s)
        self.wake()

    def _check_disk(self, replica: Replica, now_s: float) -> None:
        journal = self._journal
        assert journal is not None
        if not self._disk_stall.is_due(journal, now_s) or journal.full is not None:
            return
        _log.warning("%s: %s", self._node, self._disk_stall.trouble)
        # An entry that has committed without this disk shows that the other nodes form a working majority.
        is_dispensable = replica.leads() and replica.commit_index > journal.durable_index
        if is_dispensable and (self._stall_transfer is None or self._stall_transfer.done()):
            self._stall_transfer = asyncio.get_running_loop().create_task(self.transfer())

    def _turn(self) -> None:
        self._woken = False
        replica, succession = self._replica, self._succession
        if self._ended is not None or replica is None or succession is None:
            return
        now_s = self._clock.monotonic_s()
        # Wait only once per late turn. If every iteration of the event loop is slow, the node must still make progress.
        if self._reads_owed is None and now_s - self._turned_s > self._settings.stall_s:
            self._reads_owed = _READS_BEFORE_A_LATE_TURN
        self._turned_s = now_s
        if self._reads_owed:
            self._reads_owed -= 1
            self.wake()
            return
        self._reads_owed = None
        try:
            replica.turn()
        except Exception as error:  # noqa: BLE001 - any failure here must stop the node
            self._fail(error)
            return
        self._tell()
        if self._orphaned:
            self._orphaned = False
            self._proposals.abandon("this node is no longer the leader")
        if succession.dead_leader is not None:
            succession.replace(succession.dead_leader)
        if replica.is_behind():
            self.wake()
        if succession.watchers:
            succession.look()

    def _tell(self) -> None:
        """Report a change of leadership, and note its loss."""
        told, replica = self._told, self._replica
        if (
            told is not None
            and replica is not None
            and self._ended is None
            and told.term == replica.term
            and told.is_leader == replica.leads()
            and told.leader == replica.leader()
        ):
            return  # nearly always
        now = self.leadership()
        if now == told:
            return
        if self._told is not None and self._told.is_leader:
            self._orphaned = True
        self._told = now
        if self._on_leadership is not None:
            asyncio.get_running_loop().call_soon(self._on_leadership, now)

    # Stopping.

    def _end(self, why: str) -> None:
        """Do nothing and send nothing from here on."""
        self._ended = why
        if self._timer is not None:
            self._timer.cancel()
        for part in (self._membership, self._compaction):
            if part is not None:
                part.end()
        self._tell()
        self._proposals.abandon(f"the node has stopped: {why}")
        if self._succession is not None:
            self._succession.end()

    def _fail(self, error: BaseException) -> None:
        """Leave the cluster permanently, and report the cause."""
        if self._ended is not None:
            return
        loop = asyncio.get_running_loop()
        if isinstance(error, CannotStart):
            _log.critical("%s: this node must stop: %s", self._node, error)  # the message already gives the remedy
        else:
            _log.critical("%s: this node must stop", self._node, exc_info=error)
        self._end(f"failed: {error!r}")
        self._leaving = loop.create_task(self._transport.stop())
        if self._on_fatal is not None:
            loop.call_soon(self._on_fatal, error)
