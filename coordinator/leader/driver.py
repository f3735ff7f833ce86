"""The leader's main loop, which drives transactions: applied entry -> owed -> perform -> tally -> decide -> propose.

Every node runs one driver. It receives every applied entry (`applied`), on leaders and followers alike, and wakes the
requests that wait for the entry. It does more only while its node is the leader and *past its barrier*, which means
that the node has applied everything that earlier leaders committed (`leadership.py`):

    takes over --> adopts every unfinished transaction
    steps down --> drops all soft state, and stops sending

`_adopt` is the only entry point, both for a new transaction and for one that a failed leader left behind. It performs
the effects that `owed` returns; answers are then recorded in the tally, and the result of `decide` is proposed. There
is no separate recovery path.

The driver itself decides nothing. A proposal may be lost, effects come only from applied state, and the rules for both
are in `coordinator.protocol`. Proposals are batched by `group_commit.py`. Requests from clients, participants and
operators arrive through `requests.py`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.log import ReplicatedLog

from ..config import Limits, NodeConfig
from ..ledger.compressed_results import LARGE
from ..ledger.ledger import Ledger
from ..ledger.verdicts import Applied, Verdict
from ..protocol.entries import (
    Acknowledged,
    Begun,
    ContradictionSeen,
    CopyInstalled,
    Decided,
    Ended,
    Enlisted,
    Entry,
    Opened,
    Progressed,
    Raised,
    Reconciled,
    Registered,
    Resolved,
    Sealed,
    TookOver,
    Unregistered,
)
from ..protocol.messages import (
    Acked,
    Answer,
    Contradicted,
    Done,
    Gid,
    Prepared,
    ReadOnly,
    Stamp,
    Started,
)
from ..protocol.record import replace
from ..protocol.registry import PROTOCOLS, SAGA
from ..protocol.transaction import NOTHING_HEARD, Tally, Transaction
from .adoption import Adoption
from .after_restore import AfterRestore
from .cluster_level import ClusterLevel
from .counts import Counts
from .delivery.delivery import Delivery
from .delivery.queues import Key, ParticipantStatus, Stuck
from .floor import Floor
from .group_commit import GroupCommit, QueuedEntry
from .housekeeping import Housekeeper
from .leader_time import LeaderTime
from .leader_watch import LeaderWatch
from .leadership import OwnLeadership
from .metrics import Metrics
from .open_sagas import OpenSagas
from .performer import Performer
from .proposer import Proposer, seal_of
from .running import Running, RunningTransactions, before_halt, heard_bytes, unknown
from .sagas import Sagas
from .sequences import Sequences
from .stamps import Stamps
from .timers import Timers
from .waiters import Waiters
from .waiting import Waiting, saga_waits_for, waiting_for

_log = logging.getLogger(__name__)

_APPLIED: Final = Verdict.APPLIED  # see `coordinator.ledger.ledger`
_WITH_RESULT: Final = (Prepared, ReadOnly, Done)
"""Answers that may carry a result."""

_OF_STEPS: Final = frozenset({Done, Started})
"""Answers that only steps of sagas give."""

_MOST_FREQUENT: Final = frozenset({Begun, Decided, Ended, Progressed})
"""Entries that only change a transaction."""

_CHANGE_NOTHING_OWED: Final = frozenset({Enlisted, Ended, ContradictionSeen, Acknowledged})
"""Entries that never change what a transaction owes. After any other entry, `owed` is called again."""


class Driver:
    """Drives all transactions while its node is the leader. Use it only on the event loop's thread."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        ledger: Ledger,
        log: ReplicatedLog,
        clock: Clock,
        metrics: Metrics,
        delivery: Callable[
            [Callable[[], Stamp], Callable[[list[Answer]], None], Callable[[], Awaitable[None]]], Delivery
        ],
    ) -> None:
        self._config = config
        self._limits: Limits = config.limits
        self._ledger = ledger
        self._log = log
        self._clock = clock
        self._metrics = metrics
        metrics.in_flight.set_function(lambda: len(self._running) - self.sagas)
        metrics.sagas.set_function(lambda: self.sagas)
        metrics.retained_bytes.set_function(lambda: self.retained_bytes)
        metrics.retained_ratio.set_function(self.retained_ratio)
        self._time = LeaderTime(clock)
        self.group_commit = GroupCommit(
            log=log,
            clock=clock,
            now_ms=self._time.now_ms,
            max_command_bytes=self._limits.max_command_bytes,
            on_command=metrics.command_entries.observe,
            on_unanswered=self._unanswered,
        )
        self._floor = Floor(ledger)
        self.stamps = Stamps(config, ledger, self._floor)
        self.delivery = delivery(self.stamps.current, self.heard, self.group_commit.room)
        self.after_restore = AfterRestore(config, ledger)
        self.waiters = Waiters(ledger)
        self._timers = Timers()

        self._running = RunningTransactions()
        self._sagas = Sagas(ledger=ledger, clock=clock, config=config, delivery=self.delivery)
        self.performer = Performer(
            ledger=ledger,
            clock=clock,
            time=self._time,
            delivery=self.delivery,
            sagas=self._sagas,
            after_restore=self.after_restore,
            on_due=self.expired,
            when_room=self.group_commit.when_room,
        )
        self.sequences = Sequences()
        self._open_sagas = OpenSagas(
            ledger=ledger, clock=clock, delivery=self.delivery, epoch=lambda: self.leadership.epoch
        )
        self._adoption = Adoption(
            ledger=ledger,
            clock=clock,
            timers=self._timers,
            floor=self._floor,
            open_sagas=self._open_sagas,
            running=self._running,
            adopt=self._adopt,
        )

        self._proposer = Proposer(
            ledger=ledger,
            group_commit=self.group_commit,
            waiters=self.waiters,
            timers=self._timers,
            sequences=self.sequences,
            running=self._running,
            consider=self._consider,
        )
        self.level = ClusterLevel(
            config=config, ledger=ledger, log=log, timers=self._timers, propose=self.group_commit.propose
        )
        self.leadership = OwnLeadership(
            config=config,
            ledger=ledger,
            log=log,
            metrics=metrics,
            group_commit=self.group_commit,
            level=self.level,
            timers=self._timers,
            waiters=self.waiters,
            on_take_over=self._take_over,
            on_step_down=self._step_down,
        )
        self.has_started = False
        """Whether the log has been opened and accepted."""
        self._next_round: asyncio.TimerHandle | None = None
        self._leader_watch = LeaderWatch(log, clock)
        self._housekeeper = Housekeeper(
            config=config,
            ledger=ledger,
            log=log,
            clock=clock,
            time=self._time,
            metrics=metrics,
            propose=self.group_commit.propose,
            propose_some_time=self.group_commit.propose_some_time,
            leads=lambda: self.leading,
            may_forget=lambda: self.leadership.begins_more,
        )

    # -------------------------------------------------------------------------------------------- status

    @property
    def leading(self) -> bool:
        """Whether this node is the leader and past its barrier, so that it has applied all earlier commands."""
        return self.leadership.epoch is not None

    @property
    def in_flight(self) -> int:
        """The number of unfinished transactions that this leader drives, or that this follower knows of."""
        return len(self._running) if self.leading else len(self._ledger.unfinished)

    @property
    def undecided(self) -> int:
        """The number of undecided transactions that this leader drives, excluding sagas."""
        return self._running.undecided

    @property
    def sagas(self) -> int:
        """The number of unfinished sagas that this leader drives."""
        return self._running.sagas

    @property
    def retained_bytes(self) -> int:
        """Bytes of all transactions in the ledger; on a follower, only of those that have ended."""
        return self._ledger.size + self._running.bulk

    @property
    def keys_dropped_at(self) -> int | None:
        """When this node last expired idempotency keys early, in milliseconds since 1970."""
        return self._housekeeper.keys_dropped_at

    def retained_ratio(self) -> float:
        """The fraction of the ledger's capacity that is in use. At 1, new transactions are rejected."""
        limits = self._config.limits
        return max(self.retained_bytes / limits.max_retained_bytes, len(self._ledger) / limits.max_retained)

    @property
    def now_ms(self) -> int:
        """On the leader, the current log time. Transactions age by this time, not by any wall clock."""
        return self._time.now_ms()

    def left_s(self, txn: Transaction) -> float:
        """On a leader, the seconds until the deadline of an undecided transaction."""
        return self._time.left_ms(self._ledger.time, txn) / 1000

    def participant_statuses(self) -> dict[str, ParticipantStatus]:
        """The condition of each participant, as shown by the messages to it."""
        return self.delivery.channels.status()

    def tally(self, gid: str) -> Tally:
        """The answers that this leader has received about a transaction; none on a follower."""
        running = self._running.get(gid)
        return NOTHING_HEARD if running is None else running.tally

    def is_proposing(self, gid: str) -> bool:
        """Whether an entry for this transaction has been proposed but not yet applied."""
        running = self._running.get(gid)
        return running is not None and running.proposed is not None

    def waiting_for(self, txn: Transaction) -> tuple[Waiting, ...] | None:
        """What an unfinished transaction waits for; None if it has ended, and on a follower, which cannot know."""
        if not self.leading or txn.ended_at is not None:
            return None
        tally = self.tally(txn.gid)
        if txn.protocol == SAGA:
            return saga_waits_for(
                txn, tally, self.delivery.channels.status_of, lambda branch: self._sagas.delay_of(txn, tally, branch)
            )
        channels = self.delivery.channels
        return waiting_for(
            txn, tally, channels.status_of, lambda branch: channels.trouble_of(branch.participant, txn.gid, branch.name)
        )

    def stuck(self) -> Iterator[Mapping[Key, Stuck]]:
        """The saga steps that need an operator; none on a follower. See `Sagas.stuck`."""
        return self._sagas.stuck()

    async def counts(self) -> Counts | None:
        """Count what this leader drives, in bounded pieces, for the metrics; None on a follower."""
        if not self.leading:
            return None
        counts = Counts(participants=self.participant_statuses())
        for steps in self.stuck():
            counts.add_stuck(steps.values())
            await asyncio.sleep(0)
        await counts.count(self._running.values(), self._ledger)
        return counts if self.leading else None

    # -------------------------------------------------------------------------------------------- for requests

    def drive(self, txn: Transaction) -> None:
        """Adopt the transaction of a request right away, if this new leader has not reached it yet."""
        if txn.ended_at is None and txn.gid not in self._running:
            self._adopt(txn)
        self.delivery.traces.go_on(txn)

    def ask_to_abort(self, gid: str, reason: str) -> None:
        """Note that an abort of an undecided transaction was requested."""
        running = self._running.get(gid)
        if running is not None:
            running.tally = running.tally.asked_to_abort(reason)
            self._consider(running)

    @contextmanager
    def completing(self, gid: str) -> Iterator[None]:
        """Postpone the saga's decision while a request logs the completion of a step.

        The protocol cannot see that entry yet. At the step's deadline, it would abort the saga right after the entry.
        """
        running = self._running.get(gid)
        if running is not None:
            running.completing += 1
        try:
            yield
        finally:
            if running is not None:
                running.completing -= 1
                self._go_on(gid, self._consider)

    def ask_for_votes(self, gid: str, branches: tuple[str, ...]) -> bool:
        """Request the votes of an active transaction now, and log its seal together with the decision.

        This saves a log round. It is safe, because the ledger refuses a commit that no seal precedes. Returns False,
        and does nothing, if the seal must be logged first.
        """
        running = self._running.get(gid)
        if running is None or running.proposed is not None or running.sealed is not None:
            return False
        if not running.txn.can_seal(branches) or self.after_restore.holds(running.txn):
            return False
        running.sealed = running.txn.sealed(branches)
        self.performer.perform(running, first=False)
        self._consider(running)
        return True

    def unlogged_seal(self, gid: str) -> Sealed | None:
        """The seal that `ask_for_votes` has deferred, until it is applied."""
        running = self._running.get(gid)
        return None if running is None or running.sealed is None else seal_of(running.sealed)

    def is_ending(self, gid: str) -> bool:
        """Whether every participant has carried out the decision, and only `Ended` remains to be logged."""
        running = self._running.get(gid)
        return running is not None and isinstance(running.proposed, Ended)

    def hurry_end(self, gid: str) -> None:
        """Log the transaction's pending `Ended` without the usual delay, because a request waits for it."""
        if self.is_ending(gid):
            self.group_commit.hurry()

    def wake_participants(self, gid: str) -> None:
        """Retry the transaction's participants now: one of them has asked for the outcome, so it is alive."""
        running = self._running.get(gid)
        if running is not None:
            for branch in running.txn.branches:
                self.delivery.wake(branch.participant)

    def release(self, gid: str) -> None:
        """Let a transaction that was held back after a restore proceed. It has no deadline, which it may have met."""
        running = self._running.get(gid)
        if running is None or not self.after_restore.holds(running.txn):
            return
        self.after_restore.release(gid)
        self.performer.perform(running, first=False)
        self._consider(running)

    # -------------------------------------------------------------------------------------------- start and stop

    async def start(self) -> None:
        """Start the log, and join the cluster."""
        self._ledger.on_applied = self.applied
        self._ledger.on_restored = self.restored
        await self._log.start(self._ledger, self.leadership.changed)
        self.has_started = True
        self._housekeeper.note_restore()  # the snapshot may come from a restore
        self._housekeep()

    async def stop(self) -> None:
        """Send nothing more, and stop the log."""
        self.leadership.stop()
        if self._next_round is not None:
            self._next_round.cancel()
        self.waiters.close()
        await self.delivery.close()
        await self._log.stop()

    # -------------------------------------------------------------------------------------------- leadership

    def _take_over(self, epoch: int) -> None:
        """Start leading. All earlier commands are applied, so adopt the unfinished transactions."""
        self._time.take_over(self._ledger.time)
        self.sequences.take_over(epoch)
        self.stamps.take_over(epoch)
        count = self._adoption.begin()
        _log.info("node %s became the leader in epoch %d; open transactions: %d", self._config.node, epoch, count)
        self._housekeeper.tell_time()
        self.level.watch()

    def _step_down(self) -> None:
        """Forget all soft state. The next leader sends the decisions."""
        self.delivery.clear()
        self.performer.clear()
        self._running.clear()
        self.after_restore.clear()
        self._housekeeper.step_down()
        self.sequences.step_down()
        self._floor.clear()
        self.stamps.take_over(0)
        self._open_sagas.clear()

    # -------------------------------------------------------------------------------------------- applied entries

    def applied(self, results: list[Applied]) -> None:
        """Take note of applied entries. This is called on every node, in log order."""
        left = iter(results)
        while True:
            try:
                self._take_note(left)
            except Exception as error:  # noqa: BLE001 - any error would otherwise crash each leader in turn
                _log.critical("unhandled exception while processing an applied entry", exc_info=error)
            else:
                return

    def _take_note(self, results: Iterator[Applied]) -> None:
        for result in results:
            entry, txn = result.entry, result.txn
            if type(entry) is Begun or type(entry) is Opened:
                gid = self._ledger.own_gid(entry.gid)
                if gid is not None:
                    self.sequences.applied(gid, has_begun=result.verdict is _APPLIED)
            if result.verdict is not _APPLIED:
                self._look_again(result)
                continue
            if type(entry) in _MOST_FREQUENT and txn is not None:
                self._advanced(txn, entry)
                continue
            match entry:
                case TookOver():
                    self.leadership.applied(entry)
                case CopyInstalled():
                    self._installed()
                case Reconciled() if txn is None:
                    self._dropped(entry.gid)
                case Reconciled() if txn is not None and txn.protocol == SAGA:
                    self._caught_up(txn)
                case Registered():
                    if self.leadership.epoch is not None and entry.name in self._ledger.participants:
                        self.delivery.moved(self._ledger.participants[entry.name])
                case Raised():
                    _log.info("applied the log entry that raises the log format to level %d", self._ledger.level)
                    self._housekeeper.tell_time()
                case Resolved() if txn is not None:
                    _log.warning(
                        "an operator resolved branch %s of %s manually: %s; the decision is %s",
                        entry.branch,
                        entry.gid,
                        entry.outcome,
                        txn.decision,
                    )
                    self._advanced(txn, entry)
                case Unregistered():
                    self._open_sagas.forget(entry.name)
                    self.delivery.forget(entry.name)
                case _:
                    if txn is not None:
                        self._advanced(txn, entry)

    def restored(self) -> None:
        """Wake waiting requests: a snapshot has replaced the ledger's state, and may hold what they wait for."""
        self.leadership.step_down()  # a leader is never behind; if it were, its soft state would be outdated
        self._housekeeper.note_restore()
        self.waiters.restored()

    def _installed(self) -> None:
        """Take over again after a backup has been installed, because the epoch base has changed."""
        self.leadership.step_down()
        self._housekeeper.note_restore()
        self.after_restore.clear()
        self.leadership.claim_anew()

    def _dropped(self, gid: str) -> None:
        """Forget a transaction that has left the ledger because its outcome is lost."""
        running = self._running.get(gid)
        if running is not None:
            self._leave(running)
            # It may have been released, and sent to its participants.
            self.after_restore.drop(gid)
            self.performer.drop(running)
        self.waiters.dropped(gid)

    def _caught_up(self, txn: Transaction) -> None:
        """Start driving a saga that has been reconciled after a restore. It was held back until now."""
        if self.leadership.epoch is not None:
            self.after_restore.release(txn.gid)
            running = self._running.get(txn.gid)
            if running is not None:
                self._leave(running)  # unless it is adopted again
        self._advanced(txn)

    def _advanced(self, txn: Transaction, entry: Entry | None = None) -> None:
        """Continue with a transaction that `entry` has changed. `entry` is None for a reconciled saga."""
        if txn.decision is not None:
            self.waiters.advanced(txn)
        if self.leadership.epoch is None:
            return
        running, is_saga = self._running.get(txn.gid), txn.protocol == SAGA
        if running is None:
            if txn.ended_at is None:
                if is_saga:
                    self._open_sagas.opened(self._number(txn), txn.branches)
                else:
                    self._floor.began(self._number(txn))
                self._adopt(txn, first=type(entry) is Begun)
            return
        if running.sealed is None or type(entry) is not Sealed:
            running.proposed = None  # otherwise the decision, if it was proposed, follows its seal in the log
        before, running.txn, running.sealed = running.txn, txn, None
        if before.decision is None and txn.decision is not None:
            self._decided(running)
        if is_saga:
            if before.closing is None and txn.closing is not None:
                running.tally = before_halt(running.tally)
            running.tally = unknown(running.tally, txn)
            self._running.weigh(running, heard_bytes(running.tally))
        if type(entry) not in _CHANGE_NOTHING_OWED:
            # After a restore, a participant may know of steps that no leader of the restored cluster has sent.
            first = is_saga and (txn.epoch == self.leadership.epoch or not self._ledger.epoch_base)
            self.performer.perform(running, first=first)
        if txn.ended_at is None:
            self._consider(running)
        else:
            self._leave(running)

    def _decided(self, running: Running) -> None:
        txn = running.txn
        self._metrics.decided(txn)
        if txn.protocol == SAGA:
            return
        self._running.undecided -= 1
        self.delivery.decided([branch.participant for branch in txn.branches], lost=txn.retryable)
        if running.bulk >= LARGE:
            # The transaction holds the votes now, so large results need not be kept in the tally as well.
            running.tally = replace(running.tally, votes={})
        self._running.weigh(running)

    def _leave(self, running: Running) -> None:
        """Stop driving a transaction that has ended or left the ledger."""
        self._running.leave(running)
        self.delivery.traces.pop(running.txn.gid, None)
        self.stamps.renew()
        if running.txn.protocol == SAGA:
            self._open_sagas.ended(self._number(running.txn), running.txn.branches)

    def _number(self, txn: Transaction) -> int:
        number = Gid.number_in(self._config.cluster, txn.gid)
        assert number is not None, "an applied transaction has a gid of this cluster"
        return number

    def _look_again(self, result: Applied) -> None:
        """Reconsider a transaction if this leader's proposal for it was applied without effect."""
        gid = getattr(result.entry, "gid", None)
        running = None if gid is None else self._running.get(gid)
        if running is not None and running.proposed == result.entry:
            running.proposed = None
            self._consider(running)

    def _adopt(self, txn: Transaction, *, first: bool = False) -> None:
        """Start driving this transaction. first: it has just begun, so no other leader has driven it."""
        running = self._running.enter(txn)
        if txn.decision is None:
            self._metrics.begun += 1
        if self.after_restore.holds(txn):
            return
        self.performer.perform(running, first=first)
        self._consider(running)

    # -------------------------------------------------------------------------------------------- soft state

    def heard(self, answers: list[Answer]) -> None:
        """Record answers from participants, or answers that a request gives on a participant's behalf."""
        for answer in answers:
            self._go_on(answer.gid, self._hear, answer)

    def _hear(self, running: Running, answer: Answer) -> None:
        if type(answer) in _OF_STEPS:
            answer = self._sagas.checked(running, answer)
            self.waiters.heard(answer.gid)
        if type(answer) is not Acked and isinstance(answer, _WITH_RESULT) and answer.result is not None:
            running.bulk += len(answer.result)
            self._running.bulk += len(answer.result)
        tally = running.tally.heard(answer)
        # A repeated contradiction counts too: the cluster's level may have been too low to log the first.
        if tally is not running.tally or type(answer) is Contradicted:
            running.tally = tally
            self._consider(running)

    def expired(self, gids: list[str]) -> None:
        """Continue with these transactions, whose due times have passed."""
        for gid in gids:
            self._go_on(gid, self._expire)

    def _go_on(self, gid: str, step: Callable[..., None], *arguments: Answer) -> None:
        """Call `step` for the transaction if it is still running, and log any exception."""
        running = self._running.get(gid)
        if running is not None:
            try:
                step(running, *arguments)
            except Exception as error:  # noqa: BLE001 - one failure must not block the other transactions
                _log.critical("unhandled exception while driving %s; the transaction is stalled", gid, exc_info=error)

    def _expire(self, running: Running) -> None:
        running.expired = True
        if running.txn.decision is None and not running.txn.active:
            running.tally = replace(running.tally, silences=self.delivery.channels.silences(running.txn, running.tally))
        self._consider(running)

    def _consider(self, running: Running) -> None:
        """Propose what `decide` returns, unless a proposal is under way."""
        if running.proposed is not None or running.completing:
            return
        txn = running.sealed or running.txn
        entry = PROTOCOLS[txn.protocol].decide(txn, running.tally, expired=running.expired)
        if entry is not None:
            self._proposer.propose(running, entry)

    def _unanswered(self, left: list[QueuedEntry], definite: bool) -> None:
        self._proposer.unanswered(left, definite)

    def _housekeep(self) -> None:
        pause_s = self._config.timing.housekeeping_s
        try:
            pause_s = self._housekeeper.round()
            self.sequences.sweep()
            self._open_sagas.tell()
            self._leader_watch.check()
        except Exception as error:  # noqa: BLE001 - housekeeping must continue, or the ledger would fill up
            _log.critical("unhandled exception in housekeeping; it will be retried", exc_info=error)
        self._next_round = asyncio.get_running_loop().call_later(pause_s, self._housekeep)
