"""Runs each batch of coordinator messages as one transaction in an open SQLite database.

Decisions are handled first, because they release locks that prepares in the same batch may need, and because their
changes can be applied together. Otherwise the order does not matter, since a batch never has two messages about one
branch. Saga steps and compensations run in the same transaction.

The in-memory state (horizons, and the number of prepared branches) is updated only after a commit. After any error
other than a busy database, the manager discards the whole `Store`.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

import apsw

from outlast.coordinator.protocol.messages import (
    Abort,
    Answer,
    Commit,
    Contradicted,
    Do,
    Gid,
    Pending,
    Prepare,
    Refused,
    Stamp,
    Vote,
)

from ..blockers import Blockers
from ..manager import BranchId, Envelope
from ..operations import After, Operations, Refuse, refused
from ..records.branch_tables import Records, StoredBranch
from ..records.vfs import connect
from ..rules.branch import (
    CUT_SHORT,
    BranchRecord,
    Horizon,
    State,
    Transition,
    Work,
    finish,
    observe,
    receive,
)
from ..rules.step import Sagas
from ..step_outcomes import has_outside_effects
from . import outbox
from .branch import Blocked
from .holders import Holders
from .locks import Locks
from .replay import inserts_into, replay, replaying, with_deletes_first
from .schema import (
    OWN_PREFIX,
    quoted,
    read_tables,
    require_fit,
)
from .scripts import IN_ANY_ORDER, run_first, run_script
from .step_runner import StepRunner
from .work import Effects, SqliteSettings, TransactionLost, Worker

_log = logging.getLogger(__name__)


_UNHEARD: Final = BranchRecord()

_TAKE_AWAY_WITHIN_S: Final = 5.0


@dataclass(slots=True, kw_only=True)
class _Batch:
    """One transaction's pending changes to the in-memory state.

    begun: reservations that were recorded in the preceding transaction, and are made in this one.
    tried, ended: the branches to add to `Store._alone`, and to remove from it.
    """

    horizons: dict[str, Horizon] = field(default_factory=dict)
    pruned_below: dict[str, int] = field(default_factory=dict)
    prepared: int
    begun: set[BranchId] = field(default_factory=set)
    tried: list[BranchId] = field(default_factory=list)
    ended: list[BranchId] = field(default_factory=list)


class _Turn(NamedTuple):
    """A received message, with its branch's stored record and the transition that the message causes."""

    key: BranchId
    gid: Gid
    epoch: int
    record: StoredBranch | None
    step: Transition


def _ends_reservation(turn: _Turn) -> bool:
    return turn.step.work is not Work.NOTHING and turn.record is not None and turn.record.branch.reserved


class Store:
    """An open database that handles batches of messages. Use it from one thread.

    Raises `SchemaUnfit` if a table cannot be changed safely, and `apsw.Error`.
    """

    def __init__(
        self,
        path: Path,
        operations: Operations,
        schema: str,
        settings: SqliteSettings,
        *,
        first_schema: str = "",
        blockers: Blockers,
        now: Callable[[], float] = time.time,
        vfs: str | None = None,
        is_reopening: bool = False,
    ) -> None:
        self._path, self._operations, self._settings = path, operations, settings
        self._blockers, self._now = blockers, now
        self.work_s = 0.0
        """How long a message that may run an operation has recently taken."""
        self._db = connect(path, vfs=vfs)
        try:
            self._configure()
            self.records, self._locks = Records(self._db), Locks(self._db)
            self._worker = Worker(self._db, operations, self._locks, settings)
            self.watchdog = self._worker.watchdog
            self._holders = Holders(self._db, self.records, self._locks, self._worker, blockers, now)
            self._db.pragma("foreign_keys", IN_ANY_ORDER.search(first_schema) is None)
            with self._db:
                self.records.create()
                self._locks.create()
                self._db.execute(outbox.SCHEMA)
                run_first(self._db, first_schema)
                run_script(self._db, schema)
                self.identity = self.records.identity()
                self._read_schema()
                if not is_reopening:  # a table that was added in the meantime must not stop a running participant
                    require_fit(self._worker.unfit, settings.left_alone)
            self._db.pragma("foreign_keys", True)
            self._steps = StepRunner(self.records.steps, self._operations, self._worker, now)
            self._schema_version: int | None = self._db.pragma("schema_version")
            self._horizons = self.records.horizons()
            self._prepared = self.records.prepared()
            self._alone = {BranchId(each.gid, each.branch) for each in self.records.in_doubt()}
            """Prepared branches whose changes must be applied separately.

            These are the branches that had a trial before their vote, those found at startup, for which that is
            unknown, and those that were prepared before the schema changed.
            """
        except BaseException:
            self.close()
            raise
        self._pruned_below: dict[str, int] = {}

    def _configure(self) -> None:
        self._db.set_busy_timeout(int(self._settings.busy_within_s * 1000))
        if self._db.pragma("journal_mode", "wal") != "wal":
            raise apsw.CantOpenError(f"cannot enable WAL mode for {self._path}")
        # Every commit is synced; that is what makes a vote durable.
        self._db.pragma("synchronous", "full")
        # So that REPLACE fires the guard of the row that it removes.
        self._db.pragma("recursive_triggers", True)

    def close(self) -> None:
        """Closes the connection, whatever its state."""
        try:
            self._db.close(True)
        except apsw.Error:
            # Closing runs a checkpoint, which fails if the disk does. The log is then kept for the next connection.
            _log.warning("closing %s failed", self._path, exc_info=True)

    def take_away(self) -> None:
        """Closes the connection of a thread that the watchdog has given up, which rolls back its transaction."""
        give_up_s = time.monotonic() + _TAKE_AWAY_WITHIN_S
        while time.monotonic() < give_up_s:
            try:
                self._db.close(True)
                return
            except apsw.ThreadingViolationError:  # the thread is inside a statement, which is being interrupted
                time.sleep(0.01)
        _log.error("%s stays locked by an operation that is stuck inside a statement", self._path)

    def _read_schema(self) -> None:
        """Reads the tables, and creates or updates their guard triggers."""
        tables, unfit = read_tables(self._db)
        wanted = {name: sql for table in tables.values() for name, sql in table.guards().items()}
        rows = self._db.execute(
            "SELECT name, sql, tbl_name FROM sqlite_schema WHERE type = 'trigger' AND name GLOB ?",
            (f"{OWN_PREFIX}guard_*",),
        ).fetchall()
        there = {str(name): str(sql) for name, sql, _ in rows}
        # By table, not by trigger name: a rebuild may rename the old table, which takes its triggers with it.
        guarded = {str(table).lower() for _, _, table in rows}
        for table in tables.values():
            if table.name.lower() not in guarded and self._locks.oldest_holder(table.name)[0] is not None:
                _log.error(
                    "ALARM: table %s was rebuilt while prepared branches had locked some of its rows. The rebuild "
                    "dropped the triggers that protect those rows, so check whether the migration has changed them, or "
                    "has computed other values from them",
                    table.name,
                )
        for name, sql in there.items():
            if wanted.get(name) != sql:
                self._db.execute(f"DROP TRIGGER {quoted(name)}")
        for name, sql in wanted.items():
            if there.get(name) != sql:
                self._db.execute(sql)
        self._worker.tables, self._worker.unfit = tables, unfit
        self._worker.triggers.note_schema(tables)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        # Take the write lock at once. Otherwise another connection could change what this transaction has read.
        self._db.execute("BEGIN IMMEDIATE")
        try:
            yield
            self._db.execute("COMMIT")
        except BaseException:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")
            raise

    # --------------------------------------------------------------------------------------------- one batch

    def run(self, messages: Sequence[Envelope], refused: dict[BranchId, Refuse]) -> Sequence[Answer]:
        """Handles `messages` in one transaction. The branches in `refused` are refused without running.

        Raises `apsw.Error`, or `TransactionLost` for a branch that must be in `refused` on the next attempt.
        """
        begun = self._begin(messages) if self._operations.may_leave_traces else set()
        self._prepared += len(begun)
        batch = _Batch(prepared=self._prepared, begun=begun)
        with self._transaction():
            version = self._db.pragma("schema_version")
            if version != self._schema_version:
                self._schema_version = None
                self._read_schema()
                self._alone.update(BranchId(each.gid, each.branch) for each in self.records.in_doubt())
                version = self._db.pragma("schema_version")
            answers = self._answers(batch, messages, refused)
            self._prune(batch, 2 * len(messages) + self._settings.pruned_per_batch)
            for cluster, horizon in batch.horizons.items():
                if horizon != self._horizons.get(cluster):
                    self.records.save_horizon(cluster, horizon)
        self._schema_version = version
        self._prepared = batch.prepared
        self._alone.update(batch.tried)
        self._alone.difference_update(batch.ended)
        for key in batch.ended:
            self._blockers.released(key)
        self._horizons.update(batch.horizons)
        self._pruned_below.update(batch.pruned_below)
        return answers

    def _begin(self, messages: Sequence[Envelope]) -> set[BranchId]:
        """Durably records work with external side effects before it runs. Returns the reservations among that work."""
        undoes = self._operations.undoes_refused
        steps = [
            each
            for each in messages
            if isinstance(do := each.message, Do) and has_outside_effects(self._operations, do.kind, do.payload)
        ]
        tries = [
            (each, each.message.payload.lstrip())
            for each in messages
            if isinstance(each.message, Prepare) and undoes(each.message.payload, After.CANCEL)
        ]
        begun: set[BranchId] = set()
        if steps or tries:
            batch = _Batch(prepared=self._prepared)
            with self._transaction():
                self._steps.begin(steps, self._horizons)
                for each, payload in tries:
                    turn = self._receive(batch, each)
                    if turn.step.work is Work.RUN and self._prepared + len(begun) < self._settings.prepared_limit:
                        self.records.insert(
                            turn.gid, turn.key.branch, CUT_SHORT, epoch=turn.epoch, at=self._now(), redo=payload
                        )
                        begun.add(turn.key)
        return begun

    def use[T](self, function: Callable[[apsw.Connection], T]) -> T:
        """Calls `function` with the connection, and returns its result. The function manages its own transactions."""
        return function(self._db)

    def open_sagas(self, cluster: str, epoch: int, told: Sagas) -> None:
        """Records which sagas have ended. Raises `apsw.Error`."""
        sagas = self._steps.ended.of(cluster).merged(told)
        horizon = self._horizons.get(cluster, Horizon())
        horizon = replace(horizon, epoch=max(horizon.epoch, epoch))
        with self._transaction():
            self.records.steps.save_sagas(cluster, sagas)
            self.records.save_horizon(cluster, horizon)
        self._horizons[cluster] = horizon
        self._steps.ended.learned(cluster, sagas)

    def _answers(
        self, batch: _Batch, messages: Sequence[Envelope], refused: dict[BranchId, Refuse]
    ) -> Sequence[Answer]:
        answers: dict[BranchId, Answer] = {}
        decided = [self._receive(batch, each) for each in messages if isinstance(each.message, Commit | Abort)]
        # A reservation is ended by an operation, which runs with the others.
        decided = [turn for turn in decided if not _ends_reservation(turn)]
        contradicted = self._apply([turn for turn in decided if turn.step.work is Work.APPLY], refused)
        for turn in decided:
            if turn.key in contradicted:
                gid, branch = turn.key
                answers[turn.key] = Contradicted(gid=gid, branch=branch, state=State.PREPARED.value)
            else:
                answers[turn.key] = self._keep(batch, turn, turn.step)
        blocked: list[tuple[Envelope, Blocked]] = []
        at_work = [each for each in messages if each.id not in answers]
        began_s = time.monotonic()
        for each in at_work:
            try:
                work = self._at_work if each.stamp.traceparent is None else self._traced
                answers[each.id] = work(batch, each, refused.get(each.id))
            except Blocked as error:
                blocked.append((each, error))
        if at_work:
            # Decay gradually, so that one slow batch among many fast ones is not forgotten at once.
            self.work_s = max((time.monotonic() - began_s) / len(at_work), self.work_s / 2)
        why = self._holders.explain([(each.id, error) for each, error in blocked])
        for (each, _), refusal in zip(blocked, why, strict=True):
            answers[each.id] = self._at_work(batch, each, refusal)
        return [answers[each.id] for each in messages]

    def _traced(self, batch: _Batch, envelope: Envelope, refusal: Refuse | None) -> Answer:
        with envelope.traced():
            return self._at_work(batch, envelope, refusal)

    def _at_work(self, batch: _Batch, envelope: Envelope, refusal: Refuse | None) -> Answer:
        """Answers a message that may run an operation. If `refusal` is given, the operation does not run.

        Raises `Blocked` on a lock conflict, or `TransactionLost`.
        """
        message = envelope.message
        if isinstance(message, Commit | Abort):
            return self._end_reservation(batch, envelope, refusal)
        if not isinstance(message, Prepare):
            return self._steps.answer(envelope, self._observe(batch, message.gid, envelope.stamp)[1], refusal)
        turn = self._receive(batch, envelope)
        record = turn.record
        if record is not None and record.branch.reason == CUT_SHORT.reason and (refusal or turn.key in batch.begun):
            return self._reserve(batch, envelope, record, refusal)
        if _ends_reservation(turn):
            return self._end_reservation(batch, envelope, refusal)
        step, effects = turn.step, None
        if step.work is Work.RUN:
            vote, effects = self._work(batch, message, refusal)
            step = finish(step.branch, vote)
        return self._keep(batch, turn, step, effects)

    def _reserve(self, batch: _Batch, envelope: Envelope, record: StoredBranch, refusal: Refuse | None) -> Answer:
        """Makes a reservation that was recorded as begun, and cancels it if that fails. See `_at_work`."""
        assert isinstance(envelope.message, Prepare), "nothing else reserves"
        vote = refused(envelope.id, refusal) if refusal is not None else self._worker.work(envelope.message)[0]
        if isinstance(vote, Refused):
            after = replace(record.branch, reason=vote.reason, retryable=vote.retryable)
            self.records.update(record.id, after, record.redo)
            return self._end_reservation(batch, envelope, refusal)
        self.records.update(record.id, finish(BranchRecord(state=State.WORKING), vote).branch, record.redo)
        return vote

    def _end_reservation(self, batch: _Batch, envelope: Envelope, refusal: Refuse | None) -> Answer:
        """Confirms or cancels a reservation. A failure is retried when the message is resent. See `_at_work`."""
        turn = self._receive(batch, envelope)
        assert turn.record is not None, "it is a reservation"
        assert turn.record.redo is not None, "it has a payload"
        what = After.CONFIRM if turn.step.work is Work.APPLY else After.CANCEL
        if refusal is None:
            try:
                self._worker.follow(what, turn.key, turn.record.redo, turn.record.branch.result)
            except Blocked:
                raise
            except Refuse as error:
                refusal = error
        if refusal is not None:
            return Pending(gid=turn.key.gid, branch=turn.key.branch, reason=refusal.reason)
        return self._keep(batch, turn, turn.step)

    def _observe(self, batch: _Batch, text: str, stamp: Stamp) -> tuple[Gid, Horizon]:
        gid = Gid.parse(text)
        assert gid is not None, "the server validates every gid"
        seen = batch.horizons.get(gid.cluster) or self._horizons.get(gid.cluster) or Horizon()
        horizon = batch.horizons[gid.cluster] = observe(seen, text, stamp)
        return gid, horizon

    def _receive(self, batch: _Batch, envelope: Envelope) -> _Turn:
        message, stamp = envelope
        gid, horizon = self._observe(batch, message.gid, stamp)
        record = self.records.load(gid, message.branch)
        before = record.branch if record is not None else _UNHEARD
        step = receive(before, horizon, message, stamp)
        return _Turn(key=envelope.id, gid=gid, epoch=stamp.epoch, record=record, step=step)

    def _keep(self, batch: _Batch, turn: _Turn, step: Transition, effects: Effects | None = None) -> Answer:
        """Stores the new state of a branch, and returns the answer."""
        record, after = turn.record, step.branch
        if record is None:
            if after.state is not State.UNKNOWN:
                at, redo = (None, None) if effects is None else (self._now(), effects.redo)
                holder = self.records.insert(turn.gid, turn.key.branch, after, epoch=turn.epoch, at=at, redo=redo)
                if effects is not None:
                    batch.prepared += 1
                    if effects.alone:
                        batch.tried.append(turn.key)
                    self._locks.take(effects.locks, holder, self._worker.tables)
        elif after != record.branch:
            if record.branch.state is State.PREPARED:
                batch.prepared -= 1
                batch.ended.append(turn.key)
                self._locks.release(record.id)
            self.records.update(record.id, after)
        assert step.answer is not None, "no branch is left working inside a transaction"
        return step.answer

    def _work(self, batch: _Batch, message: Prepare, refusal: Refuse | None) -> tuple[Vote, Effects | None]:
        if refusal is None and batch.prepared >= self._settings.prepared_limit:
            refusal = Refuse("too_many_prepared", retryable=True)
        if refusal is None:
            return self._worker.work(message)
        return refused(BranchId(message.gid, message.branch), refusal), None

    def _apply(self, turns: Sequence[_Turn], refused: Mapping[BranchId, Refuse]) -> set[BranchId]:
        """Applies the changes of committed branches. Logs an alarm for each branch that fails, and returns those.

        Changesets are usually applied together, because compiling the statements is most of the cost. A changeset is
        applied separately if its order may matter. If the combined attempt fails, all are applied separately to find
        the culprit. Raises `TransactionLost`.
        """
        records = {turn.key: turn.record for turn in turns if turn.record is not None}
        redos = {key: record.redo for key, record in records.items() if record.redo}
        if not redos:
            return set()
        failed: dict[BranchId, str] = {}
        with replaying(self._db):
            together = [redo for key, redo in redos.items() if key not in self._alone]
            done = bool(together) and replay(self._db, together) is None
            if not self._db.in_transaction:
                # The culprit is unknown. The manager reopens the database, and then applies each changeset separately.
                raise apsw.AbortError("applying a changeset rolled back the whole transaction")
            for key, redo in redos.items():
                if done and key not in self._alone:
                    continue
                why = refused[key].reason if key in refused else self._replay_alone(key, records[key].id, redo)
                if why is not None:
                    failed[key] = why
        for key, why in failed.items():
            _log.error(
                "ALARM: branch %s of %s must be committed, but its changes no longer apply to the database: %s; "
                'it stays prepared. See "A SQLite branch cannot commit" in `outlast help TROUBLESHOOTING`',
                key.branch,
                key.gid,
                why,
            )
        return set(failed)

    def _moved_columns(self, key: BranchId, holder: int, redo: bytes) -> str | None:
        """Describes the migration that would send a branch's values to the wrong columns, if there has been one."""
        for table, before in self._locks.prepared_columns(holder).items():
            columns = [str(name) for (name,) in self._db.execute("SELECT name FROM pragma_table_info(?)", (table,))]
            replaced = [was for was, name in zip(before, columns, strict=False) if was != name]
            if len(columns) < len(before) or not set(replaced).isdisjoint(columns):
                return f"table {table} was altered or dropped; restore its columns in this order: {', '.join(before)}"
            if replaced:
                # A renamed column cannot be told from one that was dropped and then followed by a new one.
                _log.error(
                    "ALARM: table %s has lost the columns %s since branch %s of %s was prepared. The commit assumes "
                    "that they were renamed. If they were dropped, check the columns that have taken their positions",
                    table,
                    ", ".join(replaced),
                    key.branch,
                    key.gid,
                )
            elif (added := columns[len(before) :]) and inserts_into(redo, table):
                _log.warning(
                    "table %s has gained the columns %s since branch %s of %s was prepared. If the migration filled "
                    "them in, it has missed the rows that this branch inserts, which get the columns' defaults",
                    table,
                    ", ".join(added),
                    key.branch,
                    key.gid,
                )
        return None

    def _replay_alone(self, key: BranchId, holder: int, redo: bytes) -> str | None:
        if (why := self._moved_columns(key, holder, redo)) is not None:
            return why
        why = replay(self._db, [redo])
        if why is not None and self._db.in_transaction:
            # Older versions stored such changes uncorrected.
            other = with_deletes_first(self._db, self._worker.tables, redo)
            if other != redo:
                why = replay(self._db, [other])
        if not self._db.in_transaction:
            raise TransactionLost(key, Refuse(why or "the transaction was lost"))
        return why

    def _prune(self, batch: _Batch, at_most: int) -> None:
        self._steps.ended.prune(self.records.steps, at_most)
        for cluster, horizon in batch.horizons.items():
            if horizon.floor <= self._pruned_below.get(cluster, 0):
                continue
            pruned = self.records.prune(cluster, horizon.floor, at_most)
            # Fewer than the limit means that nothing is left to prune until the floor rises.
            if pruned < at_most:
                batch.pruned_below[cluster] = horizon.floor
