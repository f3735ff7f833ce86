"""Runs users' operations on SQLite.

Each operation runs inside a savepoint. For a two-phase commit branch, a session records the changes and the savepoint
is always rolled back. For a saga step or a compensation, the savepoint is kept unless the operation fails. Guard
triggers keep both away from rows that prepared branches have locked.

SQLite's authorizer restricts an operation while its statements are compiled. The operation may read everything, and may
write only to tables whose rows can be locked and replayed.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

import apsw

from outlast.coordinator.protocol.causes import TOO_SLOW
from outlast.coordinator.protocol.messages import Done, Prepare, Prepared, ReadOnly, Refused, Started, Vote

from ..calls.commit_hooks import Collector, after_commit, after_decision
from ..manager import BranchId
from ..operations import After, Operations, Refuse, outcome_of, refusal_of, result_of
from ..settings import DatabaseSettingsError
from ..timeouts import report_slow_sql
from .branch import OPERATION_FLAGS, Blocked, SqliteBranch, locked_table
from .generated_ids import counters_after, report_unstable_rowids, reserve_numbers
from .locks import LockConflict, Locks, WantedLocks
from .replay import STORAGE_ERRORS, lost_change, replay, replaying, with_deletes_first
from .savepoints import PREFIX
from .schema import OWN_PREFIX, Table
from .triggers import TriggerWatch
from .watchdog import Watchdog

_log = logging.getLogger(__name__)


_PROGRESS_STEPS: Final = 4000
"""How many steps of SQLite's virtual machine pass between deadline checks; they take well below a millisecond."""

_NOT_SQL_S: Final = 0.1
"""A longer pause between two deadline checks is taken for a blocking call, which does not count as time for SQL."""

_AGAIN_WITHIN_S: Final = 0.1
"""The time limit for a statement that is run again only to identify the lock that blocked it."""

_READS: Final = frozenset((apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_FUNCTION, apsw.SQLITE_RECURSIVE))
_WRITES: Final = frozenset((apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE))

_READING_PRAGMAS: Final = frozenset(
    (
        "data_version",
        "foreign_key_list",
        "index_info",
        "index_list",
        "index_xinfo",
        "table_info",
        "table_list",
        "table_xinfo",
    )
)
"""Pragmas that the session extension runs while it records changes, and that FTS5 runs for a search."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SqliteSettings:
    """The limits of a `SqliteManager`.

    batch_limit: the largest number of messages in one transaction.
    batch_within_s: the target duration of the operations in one transaction. Batches shrink while operations are slow,
        because a decision that could release locks has to wait for the running batch.
    busy_within_s: how long a batch waits for another connection's write lock before it fails with an unknown outcome.
    operation_within_s: the time limit for the SQL of one operation. A slower one is refused as `too_slow` (retryable).
    work_within_s: the time limit for a whole operation, including its blocking calls (see `watchdog`). It is never
        shorter than `operation_within_s`.
    redo_limit_bytes, result_limit_bytes: a branch whose changes or result are larger is refused.
    prepared_limit: how many branches may be prepared at once. Further prepares are refused as `too_many_prepared`
        (retryable).
    pruned_per_batch: how many old records one transaction deletes, in addition to two per message. The limit applies
        separately to saga records and to each cluster's two-phase commits.
    left_alone: tables that no operation changes, and that therefore need not meet the schema requirements.
    """

    batch_limit: int = 256
    batch_within_s: float = 0.25
    busy_within_s: float = 1.0
    operation_within_s: float = 1.0
    work_within_s: float = 30.0
    redo_limit_bytes: int = 16 * 1024 * 1024
    result_limit_bytes: int = 32 * 1024
    prepared_limit: int = 100_000
    pruned_per_batch: int = 64
    left_alone: frozenset[str] = field(default_factory=frozenset)

    def __post_init__(self) -> None:
        for name in self.__slots__:
            value = getattr(self, name)
            if isinstance(value, (int, float)) and not value > 0:
                raise DatabaseSettingsError(f"{name} must be positive, not {value}")
        if self.batch_limit > self.prepared_limit:
            raise DatabaseSettingsError(
                f"batch_limit ({self.batch_limit}) must not exceed prepared_limit ({self.prepared_limit})"
            )


class Effects(NamedTuple):
    """The data that a prepared branch stores: its changes, and the locks that keep them applicable.

    For a reservation, `redo` holds the payload that is needed to confirm or cancel it.
    """

    redo: bytes
    locks: WantedLocks

    @property
    def alone(self) -> bool:
        """Whether the redo had a trial. If so, it must be applied in the same way: separately from others."""
        return self.locks.meet


class TransactionLost(Exception):
    """An operation rolled back the whole transaction. Its branch must be refused, and the rest of the batch rerun."""

    def __init__(self, key: BranchId, refusal: Refuse) -> None:
        super().__init__(str(refusal))
        self.key, self.refusal = key, refusal


class Worker:
    """Runs operations on one open connection, inside whatever transaction is open. `tables` may be replaced."""

    def __init__(self, db: apsw.Connection, operations: Operations, locks: Locks, settings: SqliteSettings) -> None:
        self._db, self._operations, self._locks, self._settings = db, operations, locks, settings
        self.tables: Mapping[str, Table] = {}
        self.unfit: Mapping[str, str] = {}
        self.triggers = TriggerWatch(db, locks)
        self._working = False
        self._ends = self._checked = 0.0
        self.watchdog = Watchdog(max(settings.work_within_s, settings.operation_within_s))
        self._denied: str | None = None
        db.authorizer = self._authorize
        db.set_progress_handler(self._is_too_slow, _PROGRESS_STEPS)
        # After an error has rolled back the transaction, SQLite would commit each further statement of an operation.
        db.set_commit_hook(lambda: self._working, id=self)

    def work(self, message: Prepare) -> tuple[Vote, Effects | None]:
        """Runs a branch's operation, rolls it back, and returns the vote and, for a prepared branch, the effects.

        Raises `Blocked` on a lock conflict, `TransactionLost`, or `apsw.Error` if the storage fails.
        """
        try:
            if self._operations.reserves(message.payload):
                return self._reserved(message)
            with Collector() as hooks:
                result, changes, wanted = self._run(BranchId(message.gid, message.branch), message.payload)
            if not changes and not wanted.modes and not hooks.due:  # hooks need to learn the decision
                return ReadOnly(gid=message.gid, branch=message.branch, result=result), None
            self._lock(changes, wanted)
            if wanted.meet:
                changes = self._tried(BranchId(message.gid, message.branch), changes)
        except Blocked:
            raise
        except Refuse as refusal:
            reason, retryable = refusal.reason, refusal.retryable
            return Refused(gid=message.gid, branch=message.branch, reason=reason, retryable=retryable), None
        self.triggers.note_prepared(wanted)
        after_decision(BranchId(message.gid, message.branch), hooks.due)
        return Prepared(gid=message.gid, branch=message.branch, result=result), Effects(changes, wanted)

    def _reserved(self, message: Prepare) -> tuple[Vote, Effects]:
        """Makes a reservation, and returns the vote. Its changes are kept, and it holds no locks."""
        with self._step(BranchId(message.gid, message.branch)) as branch:
            result = self._result(branch, message.payload)
        effects = Effects(message.payload.lstrip(), WantedLocks())
        return Prepared(gid=message.gid, branch=message.branch, result=result, reserved=True), effects

    def _run(self, key: BranchId, payload: bytes) -> tuple[bytes | None, bytes, WantedLocks]:
        """Result, changeset, and the locks that were asked for; the savepoint is rolled back whatever happens."""
        wanted = WantedLocks()
        branch = SqliteBranch(key, self._db, self.tables, self._locks, wanted, self.watchdog)
        self._db.execute("SAVEPOINT outlast_work")
        session = apsw.Session(self._db, "main")
        try:
            session.attach()
            result = self._result(branch, payload)
            if branch.has_set_sequence:
                raise Refuse(
                    "not_allowed: a two-phase commit cannot record changes to sqlite_sequence; use a saga step, or "
                    "insert a row with the ID that you want"
                )
            changes = session.changeset()
            counters = counters_after(self._db, branch.executed)
        finally:
            session.close()
            if self._db.in_transaction:
                self._db.execute("ROLLBACK TO outlast_work; RELEASE outlast_work")
        reserve_numbers(self._db, counters, changes)
        report_unstable_rowids(branch.executed, self.tables)
        return result, changes, wanted

    def _result(self, branch: SqliteBranch, payload: bytes) -> bytes | None:
        """Runs an operation, and returns its result as JSON. Raises the same exceptions as `_called`."""
        most = self._settings.result_limit_bytes
        return self._called(branch, lambda: result_of(self._operations.call(payload).run(branch), most))

    def do(self, key: BranchId, payload: bytes, *, undoable: bool | None, refusable: bool = True) -> Done | Started:
        """Runs a saga step. See `Operations.call_step`.

        Raises `Refuse` (`Blocked` on a lock conflict), in which case all changes are rolled back, and the same other
        exceptions as `work`.
        """

        def work() -> Done | Started:
            value = self._operations.call_step(payload, undoable=undoable, refusable=refusable).run(branch)
            return outcome_of(key, value, self._settings.result_limit_bytes)

        with self._step(key) as branch:
            return self._called(branch, work)

    def follow(self, what: After, key: BranchId, payload: bytes, result: bytes | None) -> None:
        """Runs the compensation, confirmation or cancellation of an operation that returned `result`.

        Raises like `do`.
        """

        def work() -> None:
            self._operations.call_after(what, payload, result).run(branch, what.noun)

        with self._step(key) as branch:
            self._called(branch, work)

    @contextmanager
    def _step(self, key: BranchId) -> Iterator[SqliteBranch]:
        """Yields a branch whose changes are kept unless an exception is raised."""
        self._db.execute("SAVEPOINT outlast_step")
        end = "ROLLBACK TO outlast_step; RELEASE outlast_step"
        try:
            with Collector() as hooks:
                yield SqliteBranch(key, self._db, self.tables, self._locks, WantedLocks(), self.watchdog)
            after_commit(hooks.due)
            end = "RELEASE outlast_step"
        finally:
            if self._db.in_transaction:
                self._db.execute(end)

    def _called[T](self, branch: SqliteBranch, function: Callable[[], T]) -> T:
        """Calls `function`, which runs an operation on `branch`, and returns its result.

        Raises `Refuse`, `TransactionLost`, and storage errors.
        """
        value: T | None = None
        refusal: Refuse | None = None
        self._denied = None
        self._limit_sql(self._settings.operation_within_s)
        try:
            self.watchdog.begin(BranchId(branch.gid, branch.branch))
            try:
                value = function()
            finally:
                branch.forbid_sql()
                self.watchdog.end()
            branch.require_all_run()
            # A guard's error looks like a duplicate key. Ignoring it would rely on a row that may never be committed.
            refusal = branch.blocked
        except apsw.BusyError as error:
            # The error comes from another database, because this transaction already holds the write lock here.
            _log.warning(
                "the operation of branch %s of %s found another database locked: %s", branch.branch, branch.gid, error
            )
            refusal = Refuse("busy", retryable=True)
        except STORAGE_ERRORS:
            raise
        except (Exception, SystemExit) as error:  # noqa: BLE001  # a failing operation must fail only its own branch
            refusal = self._refusal(error, branch)
        finally:
            self._working = False
            branch.end()
        if not self._db.in_transaction:
            # An interrupt, or a conflict clause that rolls back, took the whole transaction with it.
            if refusal is None:
                _log.error(
                    "branch %s of %s failed: its function caught an error that had rolled back the whole transaction, "
                    "as INSERT OR ROLLBACK does. Let such an error propagate",
                    branch.branch,
                    branch.gid,
                )
            raise TransactionLost(BranchId(branch.gid, branch.branch), refusal or Refuse("operation_failed"))
        if refusal is None and self._db.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0]:
            refusal = Refuse("constraint: a foreign key has no parent")
        if refusal is not None:
            raise refusal
        if branch.missed_locks:
            # Not a refusal, because an operation may report a locked row in its result on purpose.
            _log.warning(
                "branch %s of %s caught the conflict for a lock on %s, and counts as successful. Any work that it "
                "skipped because of the conflict is lost: to have it retried, let the exception propagate",
                branch.branch,
                branch.gid,
                ", ".join(sorted(branch.missed_locks)),
            )
        return cast("T", value)

    def _limit_sql(self, within_s: float) -> None:
        """From now on, statements are those of an operation, and are interrupted after `within_s`."""
        self._working, self._checked = True, time.monotonic()
        self._ends = self._checked + within_s

    def _refusal(self, error: Exception | SystemExit, branch: SqliteBranch) -> Refuse:
        if self._denied is not None:
            # The operation tried something that is not allowed; its own handling of the error does not matter.
            return Refuse(f"not_allowed: {self._denied}")
        if branch.blocked is not None:
            # The operation may have mistaken the guard's error for a duplicate key, which is not retryable.
            return branch.blocked
        if (table := locked_table(error)) is not None:  # a cursor has run the statement after `execute` returned
            return Blocked(table, statement=branch.statement)
        match error:
            case Refuse():
                return error
            case apsw.InterruptError():
                report_slow_sql(BranchId(branch.gid, branch.branch), self._settings.operation_within_s)
                return Refuse(TOO_SLOW, retryable=True)
            case apsw.ConstraintError():
                return Refuse(f"constraint: {error}")
        return refusal_of(error, BranchId(branch.gid, branch.branch))

    def _lock(self, changes: bytes, wanted: WantedLocks) -> None:
        """Adds what `changes` need to `wanted`. Raises `Refuse` when another branch holds one of the locks."""
        if len(changes) > self._settings.redo_limit_bytes:
            raise Refuse(f"changes_too_large: {len(changes)} bytes, but the limit is {self._settings.redo_limit_bytes}")
        try:
            wanted.add_changes(self._db, self.tables, changes)
        except UnicodeDecodeError as error:
            raise Refuse(f"constraint: a text in a changed row is not UTF-8: {error.object[:40]!r}") from error
        try:
            for lock, mode in wanted.modes.items():
                self._locks.refuse_held(lock, mode)
        except LockConflict as error:
            raise Blocked(error.table, holder=error.holder) from error

    def holder_met(self, key: BranchId, blocked: Blocked) -> int | None:
        """The record id of the lock holder that made a guard stop branch `key`; None if it is unknown.

        Triggers must be off. Raises `TransactionLost`.
        """
        sql, parameters = blocked.statement
        self._db.execute("SAVEPOINT outlast_again")
        session, cursor = apsw.Session(self._db, "main"), self._db.cursor()
        changes = b""
        try:
            session.attach()
            self._limit_sql(_AGAIN_WITHIN_S)
            for _ in cursor.execute(sql, parameters, prepare_flags=OPERATION_FLAGS):
                pass
            self._working = False
            changes = session.changeset()
        except STORAGE_ERRORS:
            raise
        except apsw.Error as error:
            # For example, the statement needs a row that the branch had inserted, and that was rolled back.
            _log.debug("cannot identify the holder of the lock that blocked a branch: %s", error)
        finally:
            self._working = False
            cursor.close(True)
            session.close()
            if self._db.in_transaction:
                self._db.execute("ROLLBACK TO outlast_again; RELEASE outlast_again")
        if not self._db.in_transaction:
            raise TransactionLost(key, blocked)
        wanted = WantedLocks()
        try:
            wanted.add_changes(self._db, self.tables, changes)
            for lock, mode in wanted.modes.items():
                if lock.table == blocked.table:
                    self._locks.refuse_held(lock, mode)
        except LockConflict as error:
            return error.holder
        except UnicodeDecodeError:
            return None  # had the row been free, the branch would have been refused for this
        return None

    def _tried(self, key: BranchId, changes: bytes) -> bytes:
        """Replays `changes` as a trial, and returns the redo, which stays applicable while its rows are locked.

        Raises `Refuse` if the trial fails, because the branch could then never commit.
        """
        redo = with_deletes_first(self._db, self.tables, changes)
        self._db.execute("SAVEPOINT outlast_trial")
        with replaying(self._db):
            why = replay(self._db, [redo]) or lost_change(self._db, self.tables, redo)
        refusal = None if why is None else Refuse(f"not_allowed: SQLite could not replay these changes: {why}")
        if not self._db.in_transaction:
            raise TransactionLost(key, refusal or Refuse("operation_failed"))
        self._db.execute("ROLLBACK TO outlast_trial; RELEASE outlast_trial")
        if refusal is not None:
            raise refusal
        return redo

    # --------------------------------------------------------------------------------------------- SQLite calls these

    def _authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, trigger: str | None
    ) -> int:
        if not self._working or action in _READS:
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_PRAGMA and first in _READING_PRAGMAS:
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_SAVEPOINT and str(second).startswith(PREFIX):
            return apsw.SQLITE_OK
        if action in _WRITES and first is not None:
            why = self._why_not(first, database)
            if why is None:
                return apsw.SQLITE_OK
            if trigger is not None:
                why += f" (trigger {trigger} writes to it)"
        else:
            name = str(apsw.mapping_authorizer_function[action]).removeprefix("SQLITE_").lower().replace("_", " ")
            why = f"{name}: an operation may only read and change rows"
            if action == apsw.SQLITE_PRAGMA:
                why += f", but it ran PRAGMA {first}"
            elif action == apsw.SQLITE_TRANSACTION:
                why += f", but it ran {first}"
        self._denied = self._denied or why
        return apsw.SQLITE_DENY

    def _why_not(self, table: str, database: str | None) -> str | None:
        """Why an operation may not write to `table`; None if it may."""
        if database == "main" and (table.lower() in self.tables or table == "sqlite_sequence"):
            return None
        if database != "main" or table.startswith(OWN_PREFIX):
            return f"table {table} may not be changed by operations"
        if table.startswith("sqlite_"):
            return "an operation cannot change the schema"
        return f"table {table} {self.unfit.get(table.lower(), 'may not be changed by operations')}"

    def _is_too_slow(self) -> bool:
        if not self._working:
            return False
        before, self._checked = self._checked, time.monotonic()
        if self._checked - before > _NOT_SQL_S:
            self._ends += self._checked - before
        return self._checked > self._ends or self.watchdog.has_fired
