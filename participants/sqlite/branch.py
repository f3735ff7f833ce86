"""`SqliteBranch`, through which an operation reads and writes its SQLite database."""

import logging
import re
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, overload

import apsw

from outlast.coordinator.protocol.causes import LOCKED

from ..calls.rollbacks import RollbackGuard
from ..calls.running import call_of, used_too_late
from ..calls.sql_text import require_sql_text
from ..calls.tracking import tracked
from ..calls.write_recording import note_statement
from ..events.event import Data, Delay, Key, published
from ..manager import BranchId
from ..operations import Refuse
from .cursors import BranchCursor
from .latest_write import LatestWrite
from .locks import LockConflict, Locks, Mode, RowLock, WantedLocks
from .mutex import BranchMutex
from .numpy_values import adapt_numpy_values
from .outbox import PUBLISH
from .savepoints import Savepoints
from .schema import GUARD_MESSAGE, Table, Value, as_stored, quoted
from .sql_text import code_of
from .watchdog import Watchdog

if TYPE_CHECKING:
    from sqlalchemy.orm import Session


_log = logging.getLogger(__name__)

_SETS_SEQUENCE: Final = re.compile(
    r"\b(?:UPDATE(?:\s+OR\s+\w+)?|INTO|DELETE\s+FROM)\W+(?:main\W+)?sqlite_sequence\b", re.IGNORECASE
)

_NOTHING: Final = re.compile(r"(?>[\s;]+|--[^\n]*|/\*.*?(?:\*/|\Z))*+", re.DOTALL)
"""Matches SQL that contains no statement, such as comments, of which the last may be unterminated.

The groups are atomic, because backtracking would double the time with each comment.
"""

OPERATION_FLAGS: Final = apsw.SQLITE_PREPARE_PERSISTENT
"""Compiled statements are cached by text and flags. Only statements of operations use this flag, so an operation never
gets a statement that was compiled, and authorized, for the manager itself."""

_PROBE_EVERY_S: Final = 0.001

_Statement = tuple[str, Sequence[Value] | Mapping[str, Value]]


class Blocked(Refuse):
    """A branch was blocked by a lock on a row of `table`.

    `holder` is the record id of the branch that holds the lock. It is None if a guard trigger stopped `statement`,
    because triggers do not report the holder.
    """

    def __init__(self, table: str, *, holder: int | None = None, statement: _Statement = ("", ())) -> None:
        super().__init__(f"{LOCKED}: {table}", retryable=True)
        self.table, self.holder, self.statement = table, holder, statement


@lru_cache(maxsize=256)  # once for each statement
def _warn_of_skipped_row(table: str, sql: str) -> None:
    _log.warning(
        "an operation caught the error for a locked row of %s, and continued with another row: %s. If it is meant to "
        "skip duplicates, write ON CONFLICT DO NOTHING instead, because the locked row may never be committed",
        table,
        sql,
    )


class SqliteBranch:
    """The first argument of an operation: identifies the branch (`gid`, `branch`), and runs SQL on committed data."""

    __slots__ = (
        "_cursors",
        "_db",
        "_finished",
        "_is_shared",
        "_latest_write",
        "_locks",
        "_over",
        "_savepoints",
        "_several",
        "_tables",
        "_thread",
        "_wanted",
        "_watchdog",
        "blocked",
        "branch",
        "executed",
        "gid",
        "has_set_sequence",
        "missed_locks",
        "mutex",
        "published",
        "statement",
    )

    def __init__(
        self,
        key: BranchId,
        db: apsw.Connection,
        tables: Mapping[str, Table],
        locks: Locks,
        wanted: WantedLocks,
        watchdog: Watchdog | None = None,
    ) -> None:
        self.gid, self.branch = key
        self._db, self._tables, self._locks, self._wanted = db, tables, locks, wanted
        self._cursors: list[BranchCursor] = []
        self._several: list[apsw.Cursor] = []
        """The cursors that may have been given several statements."""
        self._finished = 0
        """How many of the cursors `_finish_writes` has examined."""
        self._over = False
        self.mutex = BranchMutex(id(self))
        """Makes threads take turns, because APSW rejects a call while another thread is using the connection."""
        self._thread = threading.get_ident()
        self._is_shared = False
        """Whether another thread has used the branch, so that reading a row also needs `mutex`."""
        self._latest_write: LatestWrite | None = None
        self.missed_locks: set[str] = set()
        """The tables in which the latest call of `lock_shared` or `lock_for_update` met a conflict."""
        self.published = 0
        """How many events the operation has published, including those that were rolled back."""
        self._watchdog = watchdog
        self._savepoints: Savepoints | None = None
        self.statement: _Statement = ("", ())
        """The most recent statement."""
        self.executed: list[str] = []
        """The statements that have run without an error."""
        self.blocked: Blocked | None = None
        """The refusal for a statement that met a locked row and has not succeeded since."""
        self.has_set_sequence = False
        """Whether a statement has changed SQLite's AUTOINCREMENT counters directly, which no changeset records."""

    @property
    def idempotency_key(self) -> str:
        """A key that is the same for every retry of this branch. Pass it to external services that accept one."""
        return BranchId(self.gid, self.branch).idempotency_key

    def execute(self, sql: str, parameters: Sequence[Value] | Mapping[str, Value] = ()) -> Any:
        """Runs SQL, and returns an iterator over its rows (tuples), which is valid until the operation returns.

        If `sql` has several statements, those after a statement that returns rows run only once all of those rows have
        been read. An operation that leaves any statement unexecuted is refused.
        """
        return self.execute_traced(sql, parameters, None)

    def execute_traced(
        self, sql: str, parameters: Sequence[Value] | Mapping[str, Value], trace: "apsw.ExecTracer | None"
    ) -> Any:
        """Like `execute`, for adapters. `trace` is called before each statement runs."""
        require_sql_text(sql)
        with self.mutex:
            return self._execute_on_new_cursor(sql, parameters, trace)

    def _execute_on_new_cursor(
        self, sql: str, parameters: Sequence[Value] | Mapping[str, Value], trace: "apsw.ExecTracer | None"
    ) -> BranchCursor:
        cursor = BranchCursor(self.live_connection())
        cursor.branch = self
        cursor.exec_trace = trace
        self._cursors.append(cursor)
        if ";" in sql.rstrip("; \n"):
            self._several.append(cursor)
            cursor.watch_rows()
        elif self._is_shared:
            cursor.watch_rows()
        parameters = adapt_numpy_values(self, parameters)
        self.note_start(sql, is_direct=trace is None)
        self.statement = sql, parameters
        try:
            apsw.Cursor.execute(cursor, sql, parameters, prepare_flags=OPERATION_FLAGS)
        except apsw.ConstraintError as error:
            self.note_failure(error)
            raise
        self.note_success(sql)
        return cursor

    def note_start(self, sql: str, *, is_direct: bool) -> None:
        """For cursors: records that `sql` is about to run. is_direct: it does not come from an ORM."""
        if self._latest_write is not None:
            self._latest_write.note_statement(sql)
        if self._savepoints is not None:
            note_statement(self, sql, is_event=sql is PUBLISH, is_direct=is_direct)

    def note_failure(self, error: apsw.ConstraintError) -> None:
        """For cursors: remembers that `statement` met a locked row, in case the operation catches the error."""
        if self.blocked is None and (table := locked_table(error)) is not None:
            self.blocked = Blocked(table, statement=self.statement)

    def note_success(self, sql: str) -> None:
        """For cursors: records that `sql` has run without an error."""
        self.executed.append(sql)
        if "sqlite_sequence" in sql.lower() and _SETS_SEQUENCE.search(code_of(sql)) and self._db.changes():
            self.has_set_sequence = True
        if self.blocked is not None and self.blocked.statement[0] == sql:
            # An operation may try another row instead, such as the next free seat. That looks the same as a loop that
            # skips duplicates, which loses the locked row, so it is allowed but reported.
            _warn_of_skipped_row(self.blocked.table, sql)
            self.blocked = None

    def one(self, sql: str, parameters: Sequence[Value] = ()) -> tuple[Any, ...] | None:
        """Runs SQL, and returns the first row, or None if there is none."""
        with self.mutex:
            for row in self.execute(sql, parameters):
                return tuple(row)
        return None

    def publish(self, topic: str, key: Key, data: Data, *, after_s: Delay = 0.0) -> None:
        """Publishes an event through the transactional outbox. The event exists if and only if this database
        transaction commits.

        key: the subject of the event, such as an order number or a UUID, which is published as text. Events with the
            same key are delivered in the order of their transactions.
        data: the arguments for the handlers that subscribe to `topic`.
        after_s: the minimum delay before delivery, in seconds or as a `timedelta`. A negative delay counts as zero.
        """
        with self.mutex:
            self.execute(PUBLISH, published(topic, key, data, after_s))
            self.published += 1

    def transaction(self) -> AbstractContextManager[None]:
        """Sets a savepoint. If the block raises, its statements and events are rolled back; the branch continues."""
        return tracked(self, "branch.transaction", self._transaction())

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        guard = RollbackGuard(self, "branch.transaction")
        with self.mutex:
            name, position = self.savepoints.create(), guard.note_savepoint()
        try:
            yield
        except BaseException:
            with self.mutex:
                guard.note_rollback(position)
                self.savepoints.roll_back(name)
            raise
        finally:
            guard.leave()
        with self.mutex:
            self.savepoints.release(name)

    @overload
    def session(self) -> "AbstractContextManager[Session]": ...
    @overload
    def session[S: Session](self, factory: Callable[..., S]) -> AbstractContextManager[S]: ...
    def session(self, factory: Any = None) -> AbstractContextManager[Any]:
        """Opens a SQLAlchemy session in this transaction. The block ends with a flush, or a rollback if it raises.

        factory: your `sessionmaker`. The session gets its class, options and event listeners, but not its engine.
            A `scoped_session`, such as Flask's `db.session`, also refers to this session inside the block.
        """
        from ..sqlalchemy.on_sqlite import session_on_sqlite
        from .dbapi import Connection

        return tracked(self, "branch.session", session_on_sqlite(self, Connection(self), factory))

    @property
    def savepoints(self) -> Savepoints:
        """For adapters whose savepoints are not blocks."""
        with self.mutex:
            if self._savepoints is None:
                self._savepoints = Savepoints(self._finish_writes)
            return self._savepoints

    def _finish_writes(self) -> apsw.Connection:
        """Returns the connection, ready for a savepoint, which SQLite rejects while a RETURNING has unread rows.

        Closing the cursor loses nothing but those rows: a statement makes all its changes before it returns the first.
        On a shared branch, the rows are kept, because another thread may be about to read them.
        """
        db = self.live_connection()
        for cursor in self._cursors[self._finished :]:
            with suppress(apsw.CursorClosedError, apsw.ExecutionCompleteError):
                if cursor.is_readonly or cursor in self._several:  # `require_all_run` checks those
                    continue
                if self._is_shared:
                    cursor.finish()
                else:
                    cursor.close()
        self._finished = len(self._cursors)
        return db

    def live_connection(self) -> apsw.Connection:
        """The connection, for adapters, which must hold `mutex` while they use it.

        Raises if the operation is over, or if its transaction has been rolled back.
        """
        self._require_running()
        if not self._is_shared and threading.get_ident() != self._thread:
            self._share()
        if not self._db.in_transaction:  # a further statement would run in a transaction of its own
            raise self._lost()
        return self._db

    def _require_running(self) -> None:
        if self._over:
            raise used_too_late(self)
        if self._watchdog is not None and self._watchdog.has_fired:
            raise RuntimeError("the operation is over: it has exceeded work_within_s, and was refused as too_slow")

    def _share(self) -> None:
        """Makes all cursors take `mutex` from now on, and waits for a read that began without it."""
        self._is_shared = True
        if (call := call_of(self)) is not None:
            self._latest_write = LatestWrite(call, self.executed)
        for cursor in self._cursors:
            cursor.watch_rows()
        while _is_busy(self._db):
            time.sleep(_PROBE_EVERY_S)
            self._require_running()

    @staticmethod
    def _lost() -> BaseException:
        """The error that is being handled, such as the one that has ended the transaction, or else a refusal."""
        return sys.exception() or Refuse(
            "failed_transaction: the operation continued after an error in its transaction"
        )

    def lock_shared(self, table: str, *key: Value) -> None:
        """Prevents the row with primary key `key` from being changed, inserted or deleted until this transaction is
        decided.

        Use it for rows on which the operation bases a decision, but which it does not change. The branch then votes
        prepared even if it changes nothing. A saga step commits immediately, so it only checks for a conflicting lock.
        Raises a retryable `Refuse` if another prepared branch has changed the row.
        """
        with self.mutex:
            self._lock_key(table, key, Mode.SHARE)

    def lock_for_update(self, table: str, *key: Value) -> None:
        """Like `lock_shared`, but only one branch at a time can hold the lock, as with `SELECT ... FOR UPDATE`."""
        with self.mutex:
            self._lock_key(table, key, Mode.UPDATE)

    def key_columns(self, table: str) -> Sequence[str]:
        """For adapters: the columns of a table's primary key, or none if its rows cannot be locked."""
        known = self._tables.get(table.lower())
        return () if known is None else known.keys[0].column_names

    def lock_read_rows(self, table: str, keys: Iterable[Sequence[Value]], mode: Mode) -> None:
        """For adapters: locks rows by their keys as stored. A conflict refuses the branch, even if it is caught."""
        primary = self._tables[table.lower()].keys[0]
        try:
            for text in map(primary.text, keys):
                if text is not None:  # None is the missing side of an outer join
                    self._request(RowLock(primary.table, primary.name, text), mode)
        except Blocked as blocked:
            self.blocked = blocked
            raise

    def _lock_key(self, table: str, key: Sequence[Value], mode: Mode) -> None:
        known = self._tables.get(table.lower())
        if known is None:
            raise ValueError(f"there is no table {table} whose rows can be locked")
        primary = known.keys[0]
        if len(key) != len(primary.columns):
            raise ValueError(f"the primary key of {known.name} has {len(primary.columns)} columns")
        where = " AND ".join(f"{quoted(name)} = ?" for name in primary.column_names)
        columns = ", ".join(map(quoted, primary.column_names))
        # Lock the key as it is stored, because '1' and 1 may identify the same row.
        stored = self.one(f"SELECT {columns} FROM main.{quoted(known.name)} WHERE {where}", key)  # noqa: S608  # quoted
        text = primary.text(stored if stored is not None else as_stored(self.live_connection(), primary, key))
        if text is None:
            raise ValueError(f"the primary key of {known.name} cannot be NULL")
        self.missed_locks.add(known.name)
        self._request(RowLock(known.name, primary.name, text), mode)
        self.missed_locks.remove(known.name)

    def _request(self, lock: RowLock, mode: Mode) -> None:
        try:
            self._locks.refuse_held(lock, mode)
        except LockConflict as error:
            raise Blocked(error.table, holder=error.holder) from error
        self._wanted.modes[lock] = max(mode, self._wanted.modes.get(lock, mode))

    def require_all_run(self) -> None:
        """Raises `Refuse` if some statements were not executed, so that partial work is not mistaken for success."""
        for cursor in self._several:
            try:
                # Called before each statement from here on.
                cursor.exec_trace = lambda _cursor, sql, _bindings: _NOTHING.fullmatch(sql) is not None
                for _ in cursor:
                    pass
            except apsw.CursorClosedError:
                pass  # the operation closed it, and got an error if statements were left
            except apsw.ExecTraceAbort:
                raise Refuse(
                    "not_allowed: some statements did not run: the script stopped at a statement whose rows were not "
                    "all read. Call branch.execute for each statement"
                ) from None
        for cursor in self._cursors:
            try:
                cursor.close()
            except apsw.IncompleteExecutionError:
                # The operation has used the cursor that `execute` returned for more work, which stopped at a row.
                raise Refuse(
                    "not_allowed: some statements did not run: a cursor's executemany or execute stops at each row that"
                    " it returns; read all rows, or call branch.execute for each statement"
                ) from None

    def forbid_sql(self) -> None:
        """Rejects further statements, and waits for one that a thread of the operation is still running."""
        with self.mutex.lock:
            self._over = True

    def end(self) -> None:
        """Closes all cursors, after `forbid_sql`. An open cursor would prevent checkpoints."""
        for cursor in self._cursors:
            cursor.close(True)
        # The cursors refer to this branch, and a reference cycle would keep both until the next garbage collection.
        self._cursors, self._several, self._latest_write = [], [], None


def _is_busy(db: apsw.Connection) -> bool:
    """Whether another thread is inside a call of SQLite."""
    try:
        db.changes()
    except apsw.ThreadingViolationError:
        return True
    return False


def locked_table(error: BaseException | None) -> str | None:
    """The table in which a guard has stopped a statement, if `error` was raised because of that."""
    while error is not None:
        if isinstance(error, apsw.ConstraintError):
            _, found, table = str(error).partition(GUARD_MESSAGE)
            if found:
                return table
        error = error.__context__
    return None
