"""`PostgresBranch`, the object through which an operation runs SQL and publishes events in its branch's transaction."""

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Final, overload

from ..calls.caught_errors import WatchedStatement
from ..calls.rollbacks import RollbackGuard
from ..calls.running import used_too_late
from ..calls.sql_text import require_sql_text
from ..calls.tracking import block, lend, statement
from ..calls.write_recognition import may_write
from ..events.event import Publishes
from ..manager import BranchId
from .advisory_locks import report_session_lock
from .errors import kind_of_contention
from .overlaps import watch_overlaps
from .parameters import ParameterChecks
from .savepoints import SavepointBlock, Savepoints
from .sync_branch import SyncPostgresBranch, collected

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession

    from ..calls.bridge import Bridge
    from ..sqlalchemy.operations import AsyncpgConnection


_CHANGES: Final = re.compile(r"\s*(?:insert|update|delete|merge)\b", re.IGNORECASE)
_COMES_FIRST: Final = re.compile(
    r"\s*set\s+(?:(?:local\s+|session\s+)?transaction_(?:isolation|read_only|deferrable)|transaction)\b", re.IGNORECASE
)
_ISOLATION_LEVEL: Final = re.compile(r"read\s+(?:un)?committed|repeatable\s+read|serializable", re.IGNORECASE)
_LOCK_TABLE: Final = re.compile(r'(?:^|;|\*/|\b(?:begin|then|else|loop)\s)\s*lock[\s"]', re.MULTILINE)
_NOTIFY: Final = re.compile(r'^\s*notify[\s"]|;\s*notify[\s"]|\bpg_notify\s*\(')
_CHANGED: Final = re.compile(r"(?:INSERT \d+|UPDATE|DELETE|MERGE|COPY) [1-9]")


class PostgresBranch(Publishes):
    """asyncpg's query methods, inside the branch's transaction. The object is valid until the operation returns.

    gid, branch: the transaction's id and the branch's name.
    begin_again: restarts the transaction with a given first statement, such as SET TRANSACTION. It is needed if Outlast
        has already run a statement in the transaction.
    """

    __slots__ = (
        "_begin_again",
        "_connection",
        "_first_statement",
        "_left_transaction",
        "_over",
        "_overlaps",
        "_proxy",
        "_savepoints",
        "_unused",
        "_wrote_after_leaving",
        "branch",
        "gid",
        "is_still_in_use",
        "leaves",
        "locks",
        "notifies",
        "parameters",
        "wrote",
        "wrote_outside",
    )

    def __init__(
        self, gid: str, branch: str, connection: Any, begin_again: Callable[[str], Awaitable[None]] | None = None
    ) -> None:
        super().__init__()
        self.gid, self.branch, self._connection = gid, branch, connection
        self.wrote = False
        """The branch is known to have changed data. If this is false, the database is asked."""
        self.wrote_outside = False
        """The operation has ended its transaction, and may have committed a write since then."""
        self.leaves = False
        """The branch may leave advisory locks, prepared statements or codecs, which outlive the transaction."""
        self.is_still_in_use = False
        """The operation has failed, and left tasks running that can reach the connection without the branch."""
        self.locks = False
        """The branch may hold an advisory lock or a table lock, neither of which gives it a transaction id."""
        self.notifies = False
        """The branch may have queued a notification, which gives it no transaction id either."""
        self.parameters = ParameterChecks()
        """For adapters."""
        self._begin_again = begin_again
        self._unused = True
        """The operation has run no statement yet, except for the savepoints of its sessions."""
        self._first_statement = ""
        """The SET TRANSACTION with which the operation began, if any."""
        self._left_transaction = False
        """The operation has ended the branch's transaction. It may have begun another one since."""
        self._wrote_after_leaving = False
        self._over = False
        self._proxy: Any = None
        self._overlaps = watch_overlaps(connection, self)
        self._savepoints = Savepoints(self._live_connection, self.events, self._overlaps)

    @property
    def idempotency_key(self) -> str:
        """An idempotency key for external services, which is the same for every retry of the branch's work."""
        return BranchId(self.gid, self.branch).idempotency_key

    @property
    def needed_transaction(self) -> bool:
        """Whether a block or session could not begin or commit, because the transaction had already ended."""
        return self._savepoints.needed_transaction

    @property
    def connection(self) -> Any:
        """A proxy for the asyncpg connection, for the methods that the branch lacks.

        An operation must not begin, end or prepare a transaction on it, nor close it.
        """
        self._unused = False
        lend(self, self._connection, is_pooled=True)
        if self._proxy is None:
            from .proxies import ConnectionProxy  # this module can be imported without the driver

            self._proxy = ConnectionProxy(self, self._connection, self._savepoints)
        lend(self, self._proxy)
        return self._proxy

    @statement
    async def execute(self, query: str, *arguments: Any) -> str:
        """Runs SQL, and returns the last command tag, such as `UPDATE 1`. Several statements can take no arguments."""
        require_sql_text(query)
        if self.must_come_first(query):
            return await self._execute_first(query, *arguments)
        tag = str(await self._run("execute", query, arguments, [arguments]))
        self.wrote = self.wrote or _CHANGED.match(tag) is not None
        return tag

    @statement
    async def executemany(self, query: str, rows: Sequence[Sequence[Any]]) -> None:
        """Runs one statement for each of `rows`."""
        require_sql_text(query)
        rows = collected(rows)
        await self._run("executemany", query, (rows,), rows)

    @statement
    async def fetch(self, query: str, *arguments: Any) -> list[Any]:
        """Runs a query, and returns all rows."""
        require_sql_text(query)
        rows: list[Any] = await self._run("fetch", query, arguments, [arguments])
        self._returned(query, bool(rows))
        return rows

    @statement
    async def fetchrow(self, query: str, *arguments: Any) -> Any:
        """Runs a query, and returns the first row, or None."""
        require_sql_text(query)
        row = await self._run("fetchrow", query, arguments, [arguments])
        self._returned(query, row is not None)
        return row

    @statement
    async def fetchval(self, query: str, *arguments: Any) -> Any:
        """Runs a query, and returns the first column of the first row, or None."""
        row = await self.fetchrow(query, *arguments)
        return None if row is None else row[0]

    @block
    def transaction(self) -> AbstractAsyncContextManager[None]:
        """Sets a savepoint. If the block raises, its statements and events are rolled back; the branch continues."""
        self._unused = False
        return SavepointBlock(self._savepoints, RollbackGuard(self, "branch.transaction"))

    @statement
    async def prepare(self, query: str, *, name: str | None = None) -> Any:
        """Returns a prepared statement, which the connection caches for later branches."""
        from .proxies import watched

        require_sql_text(query)
        lend(self, self._connection, is_pooled=True)
        with self.watch(query, None):
            prepared = await self._usable(query)._prepare(query, name=name, use_cache=True)  # noqa: SLF001
        return watched(prepared, self._savepoints)

    @overload
    def session(self) -> "AbstractAsyncContextManager[AsyncSession]": ...
    @overload
    def session[S: AsyncSession](self, factory: Callable[..., S]) -> AbstractAsyncContextManager[S]: ...
    @block
    def session(self, factory: Any = None) -> AbstractAsyncContextManager[Any]:
        """Opens a SQLAlchemy session in this transaction. The block ends with a flush, or a rollback if it raises.

        factory: your `async_sessionmaker`. The session gets its class, options and event listeners, but not its engine.
        """
        from ..sqlalchemy.operations import session_on

        return session_on(self.session_connection(), factory)

    def session_connection(self) -> "AsyncpgConnection":
        """Returns what one SQLAlchemy session uses in place of the driver's connection."""
        from ..sqlalchemy.operations import AsyncpgConnection

        return AsyncpgConnection(self, self._connection, self._savepoints, self._isolation_level)

    def synchronous(self, bridge: "Bridge") -> SyncPostgresBranch:
        """Returns the branch for a plain function."""
        return SyncPostgresBranch(self, BranchId(self.gid, self.branch), bridge)

    def driver_connection(self, query: str | None = None) -> Any:
        """For adapters: asyncpg's own connection, on which `query` is about to run. It must not concern savepoints."""
        return self._live_connection() if query is None else self._usable(query)

    def watch(self, query: str, arguments: object) -> WatchedStatement:
        """For adapters: a context manager to put around a statement, which notices if a lock timeout is ignored."""
        return WatchedStatement(self, query, arguments, kind_of_contention)

    def must_come_first(self, query: str) -> bool:
        """For adapters: whether no statement has run yet, and none may precede `query`, as with SET TRANSACTION."""
        return self._unused and _COMES_FIRST.match(query) is not None

    def note_side_effects(self, query: str) -> None:
        """For adapters: records whether `query` may take explicit locks, or have effects that outlive the branch."""
        self._check_transaction()
        if self._left_transaction and may_write(query):
            self._wrote_after_leaving = True
        text = query.lower()
        if "advisory_lock" in text or "prepare " in text or "deallocate" in text:
            self.leaves = True
            report_session_lock(text)
        if "notify" in text and _NOTIFY.search(text):
            self.notifies = True
        if "lock" in text and ("advisory_xact_lock" in text or _LOCK_TABLE.search(text)):
            self.locks = True

    def end(self) -> None:
        """Invalidates the branch after its operation has returned."""
        self._over = self.ended = True
        self._overlaps.branch_id = 0
        self._check_transaction()

    def _check_transaction(self) -> None:
        """Between statements: notices that no transaction is open, in which case earlier writes may be committed."""
        if not self._connection.is_closed() and not self._connection.is_in_transaction():
            self._left_transaction = True
            self.wrote_outside = self._wrote_after_leaving

    async def _run(self, method: str, query: str, arguments: tuple[Any, ...], rows: Sequence[Any]) -> Any:
        """Calls a method of the driver. rows: the same `arguments`, as rows of parameters."""
        with self.watch(query, arguments):
            await self.parameters.check(self._live_connection(), query, rows)
            return await self._savepoints.run(query, getattr(self._usable(query), method), query, *arguments)

    async def _execute_first(self, query: str, *arguments: Any) -> str:
        """Runs a statement that must be the first in its transaction, and outside any savepoint."""
        connection = self._usable(query)
        self._first_statement = query
        async with self._savepoints.lifted():
            if self._begin_again is None:
                return str(await connection.execute(query, *arguments))
            await self._begin_again(query)
            return "SET"

    async def _isolation_level(self) -> str:
        """Returns the level in upper case. The operation's choice comes first, because a sandbox does not apply it."""
        chosen = _ISOLATION_LEVEL.search(self._first_statement)
        level = chosen[0] if chosen else await self._live_connection().fetchval("SHOW transaction_isolation")
        return " ".join(level.upper().split())

    def _returned(self, query: str, anything: bool) -> None:
        # A row that an INSERT, UPDATE or DELETE returns is a row that it wrote.
        self.wrote = self.wrote or (anything and _CHANGES.match(query) is not None)

    def _live_connection(self) -> Any:
        if self._over:
            raise used_too_late(self)
        return self._connection

    def _usable(self, query: str) -> Any:
        connection = self._live_connection()
        self._unused = False
        self.note_side_effects(query)
        return connection
