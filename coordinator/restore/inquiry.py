"""Runs the reconciliation after a restore: asks participants about uncertain transactions until all are settled.

The inquiry runs on every node, but acts only on the leader, while a lost range is open
(`coordinator.ledger.lost_range`). Each round asks every registered participant which branches of the range it holds
prepared, and then asks about each transaction that is not decided here. The conclusions (`reconcile.py`) are logged
before any of them is sent, and the driver carries them out as usual.

The range is closed after two consecutive rounds in which all participants answered and nothing in the range was
prepared or undecided. It takes two because a prepare may have been in flight during the first. Between them, all
participants are told that the range is over.

The range stays open while a participant has seen a higher epoch than this cluster's. That participant refuses all new
work, and may hold prepared branches above the range, which only another restore can reconcile.

Everything that is not logged is soft state, so a new leader starts with a fresh round.
"""

import asyncio
import contextlib
import logging
import ssl
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Final

from ..config import NodeConfig
from ..errors import OutlastError
from ..leader.driver import Driver
from ..leader.requests import Requests
from ..ledger.ledger import Ledger
from ..ledger.lost_range import LostRange
from ..ledger.verdicts import Participant, Verdict
from ..levels import HAZARDS
from ..protocol.entries import Enlisted, LostRangeNoted, Reconciled
from ..protocol.messages import Gid
from ..protocol.record import replace
from ..protocol.registry import SAGA
from ..protocol.transaction import Decision, Transaction
from .questions import NoAnswer, ParticipantQueries
from .reconcile import (
    EXCLUDED,
    Found,
    Judgement,
    ParticipantRecords,
    Release,
    Wait,
    decide_active,
    decide_copied,
    decide_unknown,
)
from .saga_inquiry import SagaInquiry

_log = logging.getLogger(__name__)


_GIDS_AT_ONCE: Final = 50
"""Transactions per query. Outlast's own participants accept up to 100."""
_PER_ROUND: Final = 1_000
"""The most transactions that one round examines."""
_QUESTIONS_PER_ROUND: Final = 50_000
"""The limit on transactions times participants in one round, since each participant may be asked about each."""
_QUIET_ROUNDS: Final = 2
_PATIENT_ROUNDS: Final = 10
"""How many rounds to wait for the backup's decisions to be carried out, before the range is closed regardless."""
_LOOK_S: Final = 0.5
"""How often a node checks whether there is anything to reconcile."""
_PAUSE_S: Final = 0.2
_PAUSE_MAX_S: Final = 2.0


@dataclass(slots=True)
class _View:
    """A participant's answer in the last round.

    exhaustive: whether `prepared` is complete.
    prepared: its prepared branches in the lost range, by gid.
    newer_epoch: the highest epoch that it has seen, if that is higher than this node's.
    """

    answered: bool = False
    exhaustive: bool = False
    can_tell: bool | None = None
    trouble: str | None = None
    newer_epoch: int | None = None
    prepared: dict[str, list[str]] = field(default_factory=dict)


class Inquiry:
    """Reconciles the transactions of a restored backup while this node is the leader. Runs on the loop's thread."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        driver: Driver,
        requests: Requests,
        ledger: Ledger,
        tls: ssl.SSLContext | None,
        token_for: Callable[[str], str | None] = lambda _name: None,
    ) -> None:
        self._config = config
        self._driver = driver
        self._requests = requests
        self._ledger = ledger
        self.questions = ParticipantQueries(config, ledger, tls, token_for)
        self._sagas = SagaInquiry(self.questions, ledger, driver, config.limits)
        self._task: asyncio.Task[None] | None = None
        self._views: dict[str, _View] = {}
        self._settled: Counter[str] = Counter()
        self._waits: dict[str, tuple[str, ...]] = {}
        self._quiet = 0
        self._patience = _PATIENT_ROUNDS
        self._fenced: int | None = None
        """The end of the lost range, once all participants have been told that it is over."""
        self.rounds = 0
        """How often participants were asked."""
        self._alarmed: set[str] = set()
        self._unlisted: set[str] = set()
        """The participants that may hide sagas. They are still reported after the range is closed."""

    def start(self) -> None:
        """Start checking in the background whether there is anything to reconcile."""
        self._task = asyncio.get_running_loop().create_task(self._run())
        self._task.add_done_callback(_report)

    async def stop(self) -> None:
        """Stop asking."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self.questions.close()

    # -------------------------------------------------------------------------------------------- status

    def status(self) -> dict[str, Any]:
        """The progress of the reconciliation, for the API. It is complete only on the leader."""
        doubts = {"unlisted_sagas": sorted(self._unlisted), "heuristic": len(self._ledger.heuristic())}
        return self._progress() | {name: value for name, value in doubts.items() if value}

    def _progress(self) -> dict[str, Any]:
        lost = self._ledger.lost
        if lost is None:
            waits = self._driver.after_restore.awaits_copy
            return {"open": False, "awaits_copy": waits, "fresh": self._ledger.is_fresh, "settled": self._counts()}
        open_ones = [*self._undecided(lost), *self._sagas.held(lost)]
        return {
            "open": True,
            "awaits_copy": False,
            "fresh": False,
            "range": [str(Gid.of_number(self._ledger.cluster, number)) for number in (lost.low, lost.high)],
            "without": list(lost.without),
            "undecided": len(open_ones),
            "prepared": len({gid for view in self._views.values() for gid in view.prepared}),
            "settled": self._counts(),
            "waiting_for": sorted({name for names in self._waits.values() for name in names} | self._awaited(lost)),
            "participants": {
                name: {
                    "answered": view.answered,
                    "can_tell": view.can_tell,
                    "prepared": len(view.prepared),
                    "trouble": view.trouble,
                }
                for name, view in self._views.items()
            },
        }

    def _counts(self) -> dict[str, int]:
        return {name: self._settled[name] for name in ("committed", "aborted", "forgotten")}

    def _awaited(self, lost: LostRange) -> set[str]:
        return {name for name, view in self._views.items() if not view.answered or view.newer_epoch} - set(lost.without)

    # -------------------------------------------------------------------------------------------- rounds

    async def _run(self) -> None:
        pause_s = _PAUSE_S
        while True:
            lost = self._ledger.lost
            if lost is None or not self._driver.leading:
                self._quiet, self._fenced, self._views, self._waits = 0, None, {}, {}
                self._patience = _PATIENT_ROUNDS
                self._sagas.clear()
                await asyncio.sleep(_LOOK_S)
                continue
            try:
                progress = await self._round(lost)
            except OutlastError as error:
                # Leadership was lost, or the log does not answer: the next leader begins again.
                _log.info("cannot reconcile yet: %s", error)
                progress = False
            except Exception as error:  # noqa: BLE001  # giving up would leave the lost range open forever
                _log.critical("unhandled exception during reconciliation; it will be retried", exc_info=error)
                progress, pause_s, self._quiet = False, _PAUSE_MAX_S, 0
            pause_s = _PAUSE_S if progress or self._quiet else min(2 * pause_s, _PAUSE_MAX_S)
            await asyncio.sleep(pause_s)

    async def _round(self, lost: LostRange) -> bool:
        """Ask the participants, draw conclusions and log them. Returns True if the round made progress."""
        asked = dict(self._ledger.participants)
        views = await asyncio.gather(*(self._look(participant, lost) for participant in asked.values()))
        self._views = dict(zip(asked, views, strict=True))
        if not self._open(lost):
            return False
        self._report_unlisted_sagas()
        held = self._undecided(lost)
        unknown = sorted(
            {gid for view in views for gid in view.prepared if self._ledger.get(gid) is None},
            key=lambda gid: Gid.parse(gid) or Gid("", 0, 0),
        )
        without = frozenset(lost.without)
        held, unknown, sagas, unseen = (
            looked_at(each, self.rounds, len(asked))
            for each in (held, unknown, list(self._sagas.held(lost)), self._sagas.unseen(asked, without))
        )
        self.rounds += 1
        told = await self._collect_records(asked, [*held, *sagas], [*unknown, *unseen])
        await self._report_newer_epochs()
        if not self._open(lost):
            return False
        self._waits = {}
        judged: list[tuple[str, Judgement]] = []
        for txn in held:
            judge = decide_active if txn.active else decide_copied
            judged.append((txn.gid, judge(txn, {name: told.get((name, txn.gid)) for name in asked}, without)))
        for gid in unknown:
            listed = {branch for view in views for branch in view.prepared.get(gid, ())}
            records = {name: told.get((name, gid)) for name in asked}
            judged.append((gid, decide_unknown(gid, records, without, listed, is_fenced=self._fenced == lost.high)))
        judged += await self._sagas.judged(asked, sagas, unseen, told, without)
        progress = await self._carry_out(judged)
        progress |= any(await asyncio.gather(*map(self._send_missed_decisions, asked.values(), views, strict=True)))
        known = not self._undecided(lost) and self._sagas.over(asked, lost)
        quiet = known and all(
            name in without or (view.exhaustive and not view.prepared and not view.newer_epoch)
            for name, view in self._views.items()
        )
        self._quiet = self._quiet + 1 if quiet else 0
        if self._quiet >= _QUIET_ROUNDS and self._fenced != lost.high and not lost.without:
            if self._patience and self._unfinished(lost):
                self._patience -= 1  # usually decisions are carried out meanwhile
            elif await self._fence(asked, lost):
                # One more round sees everything from before the fence, and nothing can come after it.
                self._fenced, self._quiet = lost.high, _QUIET_ROUNDS - 1
        elif self._quiet >= _QUIET_ROUNDS and self._open(lost):
            applied = await self._requests.log(LostRangeNoted(closed=True), 50)
            if applied.verdict is Verdict.APPLIED:
                _log.warning(
                    "reconciliation after the restore has ended: %(committed)d committed, %(aborted)d aborted, "
                    "%(forgotten)d with an unknown outcome",
                    self._counts(),
                )
                if marked := self._ledger.heuristic():
                    _log.warning(
                        "transactions whose data must be checked: %d. List them with `outlast tx list --heuristic`",
                        len(marked),
                    )
                if lost.without:
                    _log.warning(
                        "the restore excluded %s, so some transactions may be half done. Check your data as described "
                        'under "Exclude a participant" in `outlast help BACKUP`',
                        ", ".join(lost.without),
                    )
        return progress

    def _report_unlisted_sagas(self) -> None:
        for name in sorted(self._sagas.unlisted() - self._unlisted):
            self._unlisted.add(name)
            _log.error(
                "ALARM: participant %s cannot list its sagas, so the restore may leave sagas half done if they began "
                'after the backup. Copy its records now, and audit them: see "Custom participants" in '
                "`outlast help BACKUP`",
                name,
            )

    def _undecided(self, lost: LostRange) -> list[Transaction]:
        """The transactions that remain to be reconciled, excluding sagas."""
        return [txn for number, txn in self._ledger.unfinished.items() if lost.holds_undecided(number, txn)]

    def _unfinished(self, lost: LostRange) -> list[tuple[int, Transaction]]:
        """Transactions from before the restore, by number, without sagas: these may take days."""
        older = takewhile(lambda each: each[0] <= lost.high, self._ledger.unfinished.items())
        return [(number, txn) for number, txn in older if txn.protocol != SAGA]

    def _open(self, lost: LostRange) -> bool:
        return self._driver.leading and self._ledger.lost is not None and self._ledger.lost.high == lost.high

    async def _carry_out(self, judged: list[tuple[str, Judgement]]) -> bool:
        entries: list[Reconciled | Enlisted] = []
        released = False
        for gid, judgement in judged:
            match judgement:
                case Wait():
                    if judgement.names:
                        self._waits[gid] = judgement.names
                case Release():
                    self._driver.release(gid)
                    released = True
                case Found():
                    entries += judgement.branches
                case Reconciled():
                    entries.append(judgement if self._ledger.level >= HAZARDS else replace(judgement, hazard=False))
        results = await asyncio.gather(
            *(self._requests.log(entry, _size_of(entry)) for entry in entries),
            return_exceptions=True,
        )
        errors = [result for result in results if isinstance(result, BaseException)]
        for entry, result in zip(entries, results, strict=True):
            if isinstance(result, BaseException) or result.verdict is not Verdict.APPLIED:
                continue
            if isinstance(entry, Enlisted):
                _log.info(
                    "%s has a branch at %s that was enlisted after the backup was taken", entry.gid, entry.participant
                )
                continue
            if entry.goes_on and entry.hazard:
                _log.warning(
                    "%s continues, but a participant may have lost, compensated or never run one of its steps",
                    entry.gid,
                )
                continue
            if entry.goes_on:
                _log.info("%s continues: its participants have reported their records", entry.gid)
                continue
            if result.txn is not None and result.txn.decision is None and result.txn.closing is not None:
                _log.warning("%s will be compensated unless its pivot completes: %s", entry.gid, entry.reason)
                continue
            what = {Decision.COMMIT: "committed", Decision.ABORT: "aborted", None: "forgotten"}[entry.decision]
            self._settled[what] += 1
            is_doubtful = entry.decision is None or entry.hazard or EXCLUDED in (entry.reason or "")
            level = logging.WARNING if is_doubtful else logging.INFO
            _log.log(level, "%s is %s: %s", entry.gid, what, entry.reason or "all of its branches are prepared")
        if errors:
            raise errors[0]
        return bool(entries) or released

    # -------------------------------------------------------------------------------------------- queries

    async def _look(self, participant: Participant, lost: LostRange) -> _View:
        """Ask a participant which branches of the range it holds prepared, and which epoch it has seen."""
        bound = Gid.of_number(self._ledger.cluster, lost.high + 1)
        try:
            body = await self._sagas.look(participant, lost, f"/branches?before={bound}")
            rows = self.questions.rows(body)
        except NoAnswer as error:
            return _View(trouble=str(error))
        view = _View(answered=True)
        for row in rows:
            parsed = self._ledger.own_gid(row.gid)
            if parsed is not None and parsed.number in lost:
                view.prepared.setdefault(row.gid, []).append(row.branch)
        total = body.get("total", len(rows))
        # A branch that is still at work may be prepared a moment later.
        view.exhaustive = total == len(rows) and body.get("working", 0) == 0
        with contextlib.suppress(NoAnswer):  # custom participants need not support this query
            epoch = await self.questions.epoch(participant)
            if epoch is not None and epoch > self._ledger.epoch:
                view.newer_epoch = epoch
                view.trouble = (
                    f"it has seen epoch {epoch}, but this cluster is at epoch {self._ledger.epoch}; restore "
                    f'again with --above-epoch {epoch} ("Repeated restores" in `outlast help BACKUP`)'
                )
        return view

    async def _send_missed_decisions(self, participant: Participant, view: _View) -> bool:
        """Send the logged decisions for prepared branches that the ledger lacks. Returns True if any was acknowledged.

        A transaction that is not in the backup is decided as soon as one participant reports its outcome. The log entry
        omits the branches of participants that were down at that time, so the driver sends them nothing.
        """
        missed = [
            (txn.decision, gid, branch)
            for gid, branches in view.prepared.items()
            if (txn := self._ledger.get(gid)) is not None and txn.decision is not None and txn.protocol != SAGA
            for branch in set(branches) - {known.name for known in txn.branches}
        ]

        async def send(decision: Decision, gid: str, branch: str) -> bool:
            path = "/commit" if decision is Decision.COMMIT else "/abort"
            message = {"gid": gid, "branch": branch, "epoch": self._ledger.epoch}
            try:
                await self.questions.tell(participant, path, message)
            except NoAnswer as error:
                view.trouble = view.trouble or str(error)
                return False
            return True

        return any(await asyncio.gather(*(send(*each) for each in looked_at(missed, self.rounds, len(self._views)))))

    async def _fence(self, asked: dict[str, Participant], lost: LostRange) -> bool:
        """Tell all participants that the lost range is over. Returns True once every one has acknowledged that.

        An application may have begun a transaction in the range, and prepare one of its branches only now. Its outcome
        could not be determined later, so every participant must refuse the prepare. Participants do so for gids below
        the floor, which is therefore raised up to the oldest unfinished transaction (see `leader.floor`).

        The message is an abort of a gid that was never issued. The participant acknowledges it and stores the epoch and
        the floor. It also stores a tombstone, if an older transaction keeps the floor from rising above that gid.

        If an operator has excluded any participant, no participant gets the message: should the excluded one come back,
        it needs the records that the others would drop.
        """
        # The range ends with the base of the new epochs, and no leader has that epoch itself.
        nothing = str(Gid(self._ledger.cluster, Gid.of_number(self._ledger.cluster, lost.high).epoch, 0))
        oldest = min((number for number, _ in self._unfinished(lost)), default=lost.high + 1)
        floor = Gid.of_number(self._ledger.cluster, oldest)
        body = {"gid": nothing, "branch": "none", "epoch": self._ledger.epoch, "floor": str(floor)}

        async def tell(participant: Participant) -> bool:
            try:
                await self.questions.tell(participant, "/abort", body)
            except NoAnswer as error:
                self._views[participant.name].trouble = str(error)
                return False
            return True

        return all(await asyncio.gather(*(tell(participant) for participant in asked.values())))

    async def _collect_records(
        self, asked: dict[str, Participant], held: Sequence[Transaction], unknown: Sequence[str]
    ) -> dict[tuple[str, str], ParticipantRecords]:
        """The answers by participant and gid; none where a participant did not answer."""
        questions: dict[str, list[str]] = {name: list(unknown) for name in asked}
        for txn in held:
            for name in asked if txn.active else {branch.participant for branch in txn.branches}:
                if name in questions:
                    questions[name].append(txn.gid)
        told: dict[tuple[str, str], ParticipantRecords] = {}

        async def ask(name: str, gids: list[str]) -> None:
            if not self._views[name].answered:
                return  # it has stopped answering since
            try:
                answers = await self.questions.known(asked[name], gids)
            except NoAnswer as error:
                self._views[name].answered, self._views[name].trouble = False, str(error)
                return
            for gid, records in answers.items():
                told[name, gid] = records
                self._views[name].can_tell = records.can_tell

        # A participant that did not answer the first question gets no more of them.
        await asyncio.gather(
            *(
                ask(name, gids[at : at + _GIDS_AT_ONCE])
                for name, gids in questions.items()
                if self._views[name].answered
                for at in range(0, len(gids), _GIDS_AT_ONCE)
            )
        )
        return told

    async def _report_newer_epochs(self) -> None:
        """Log an alarm for each participant that knows an epoch beyond this cluster's. Raises `OutlastError`."""
        ahead = {
            name: view.newer_epoch
            for name, view in self._views.items()
            if view.newer_epoch and name not in self._alarmed
        }
        if not ahead:
            return
        # The epoch may be that of this node's own successor: a deposed leader gets no notice.
        await self._driver.leadership.barrier()
        for name, epoch in ahead.items():
            if epoch > self._ledger.epoch:
                self._alarmed.add(name)
                _log.error(
                    "ALARM: %s has seen epoch %d of this cluster, which is at epoch %d: either the lost "
                    "cluster is still running, or it had reached a higher epoch than assumed. %s refuses to prepare; "
                    "restore again with --above-epoch %d",
                    name,
                    epoch,
                    self._ledger.epoch,
                    name,
                    epoch,
                )


def looked_at[T](all_of_them: list[T], round_: int, participants: int) -> list[T]:
    """The items for this round. They rotate, because the first ones may wait for a participant that is down."""
    most = min(_PER_ROUND, max(_GIDS_AT_ONCE, _QUESTIONS_PER_ROUND // max(1, participants)))
    first = round_ * most % max(1, len(all_of_them))
    return (all_of_them[first:] + all_of_them[:first])[:most]


def _size_of(entry: Reconciled | Enlisted) -> int:
    if isinstance(entry, Enlisted):
        return 300
    votes = sum(len(vote.branch) + len(vote.result or vote.compressed or b"") + 20 for vote in entry.votes)
    return 300 + votes + sum(len(plan.name) + len(plan.participant) for plan in entry.branches)


def _report(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.critical("unhandled exception; reconciliation has stopped", exc_info=error)
