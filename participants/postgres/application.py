"""An application's own asyncpg connection or pool as a branch of its transaction.

    async with client.transaction() as tx:
        async with tx.enlist("orders", pool) as connection: ...

These statements run on the application's connection:

    BEGIN; <timeouts for the deadline>; <its own work>
    <check that it is still that transaction>; <the marker>; PREPARE TRANSACTION '<the branch's name>'

The marker (see `names`) is the last change, so an abort of the branch does not wait for the application's locks. After
an abort the marker's insert fails, and the work is rolled back with it.

The participant's user must be the role that prepares the branch, or a member of that role (see `decisions`).
Use `Postgres(pool, schema="app")` if Outlast's tables are not in `public`.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal
from weakref import WeakSet

import asyncpg
from asyncpg.transaction import TransactionState

from ..enlisted import Enlisted
from .deadline import ANY_TIMEOUT_QUERY, TIMEOUTS, TIMEOUTS_QUERY, limit_statements, milliseconds_of, no_timeouts
from .errors import ENDED_IN_BLOCK, READ_ONLY_BRANCH, explain_failed_prepare
from .names import marker_statement, transaction_name
from .pool import LOST

_log = logging.getLogger(__name__)

Isolation = Literal["read_committed", "repeatable_read", "serializable"]

_TIMEOUTS_VALID_S: Final = 1.0

_CANCEL_WITHIN_S: Final = 1.0
"""How long a cancelled prepare waits for its cancel request to reach the server."""

_ENDED: Final = "the transaction was ended within its block"

_BEGIN: Final = (
    "BEGIN; SET outlast.branch TO ended; COMMIT; BEGIN{level}; SET LOCAL outlast.branch TO open;"
    " SET LOCAL transaction_deferrable FROM CURRENT"
)
"""Begins a transaction whose end can be noticed, even if the application begins another one.

COMMIT and ROLLBACK, with or without AND CHAIN, restore the variable's session value. Unlike a query, SET takes no
snapshot, so the application can still run `SET TRANSACTION`.

An empty variable is ambiguous. Either the application has run `RESET ALL` in this transaction, or a pooler has given it
a new transaction in a session that was reset. `transaction_deferrable` tells the two apart: `RESET ALL` skips that
setting, so its source is `session` until the transaction ends. Its value does not change. Reading the source is slow,
so only the ambiguous case does it.
"""

_ADOPTED: Final = "outlast_adopted"
"""A savepoint that marks a transaction that was already open, for which `_BEGIN` comes too late."""

_REQUIRE_SAME_TRANSACTION: Final = (
    "SELECT (CASE WHEN CASE current_setting('outlast.branch', true) WHEN 'open' THEN true WHEN '' THEN"  # noqa: S608
    " (SELECT source = 'session' FROM pg_show_all_settings() WHERE name = 'transaction_deferrable')"
    f" END THEN NULL ELSE '{_ENDED}' END)::int"
)
"""Fails, quoting `_ENDED`, unless the transaction is still the one that `_BEGIN` began."""

_pool_timeouts: Final[dict[int, tuple[float, Any, Sequence[int | None]]]] = {}
"""By the id of a pool: until when its timeouts are valid, the pool, which keeps its id in use, and the timeouts."""

_with_timeouts: Final[WeakSet[Any]] = WeakSet()
"""The connections on which a timeout has been found."""


class Postgres:
    """Wraps an asyncpg pool or connection for `tx.enlist`.

    schema: the schema that holds the participant's tables.
    isolation: the transaction's isolation level. None means the database's default.
    """

    def __init__(self, source: Any, *, schema: str = "public", isolation: Isolation | None = None) -> None:
        self._source = source
        self._schema = schema
        self._isolation = isolation
        self._adopts = False

    def adopt_open_transaction(self) -> None:
        """For adapters: makes the branch continue the connection's transaction, which has the right isolation level.

        The adapter must call the branch's `mark_adopted` before the application uses the connection.
        """
        self._adopts = True

    async def outlast_begin(self, gid: str, branch: str) -> PostgresWork:
        """Opens the branch's transaction. Raises ValueError for a name or a connection that cannot be used."""
        return await self._begin(gid, branch, None)

    async def begin_within(self, gid: str, branch: str, left_s: Callable[[], float], *also: str) -> PostgresWork:
        """Does `outlast_begin` and `end_within`, and runs the statements in `also`, all in one round trip.

        left_s: returns the time limit. It is called once there is a connection, which can take a while.
        """
        return await self._begin(gid, branch, left_s, *also)

    async def _begin(self, gid: str, branch: str, left_s: Callable[[], float] | None, *also: str) -> PostgresWork:
        marker = marker_statement(gid, branch, schema=self._schema)
        pool = self._source if isinstance(self._source, asyncpg.Pool) else None
        if pool is None and self._source.is_closed():
            raise ValueError("the connection is closed; enlist an open connection, or a pool")
        if pool is None and self._source.is_in_transaction() and not self._adopts:
            raise ValueError("the connection is already in a transaction; enlist an idle connection, or a pool")
        connection = self._source if pool is None else await pool.acquire()
        transaction = connection.transaction(isolation=self._isolation)
        try:
            timeouts_ms = await (_show_timeouts_ms(connection) if self._adopts else _timeouts_ms(connection, pool))
            level = f" ISOLATION LEVEL {self._isolation.replace('_', ' ')}" if self._isolation else ""
            limits = [] if left_s is None else limit_statements(timeouts_ms, left_s())
            begin = [] if self._adopts else [_BEGIN.format(level=level)]
            if statements := [*begin, *limits, *also]:
                await connection.execute("; ".join(statements))
            # `transaction.start()` can only send BEGIN by itself. This is the state that it would leave behind.
            _unwrapped(connection)._top_xact = transaction  # noqa: SLF001
            transaction._state = TransactionState.STARTED  # noqa: SLF001
        except BaseException:
            _terminate(connection)
            if pool is not None:
                await pool.release(connection)
            raise
        statement = f"{marker}; PREPARE TRANSACTION '{transaction_name(gid, branch)}'"
        return PostgresWork(connection, transaction, pool, statement, timeouts_ms if left_s is None else None)


def _unwrapped(connection: Any) -> Any:
    """The connection behind a pool's proxy, or `connection` itself if it is not from a pool."""
    return getattr(connection, "_con", connection)


def _terminate(connection: Any) -> None:
    """Closes the connection. A pool's proxy would raise once its connection is lost, and hide the original error."""
    if (driver := _unwrapped(connection)) is not None and not driver.is_closed():
        driver.terminate()


async def _terminate_after_cancel(connection: Any) -> None:
    """Waits for asyncpg to send its cancel request, and then closes the connection.

    A backend that waits for a synchronous standby ignores its timeouts, and does not notice that its client is gone.
    """
    try:
        if (driver := _unwrapped(connection)) is not None and (requests := driver._cancellations):  # noqa: SLF001
            await asyncio.wait(requests, timeout=_CANCEL_WITHIN_S)
    finally:
        _terminate(connection)


async def _timeouts_ms(connection: Any, pool: Any) -> Sequence[int | None]:
    """The session's timeouts.

    A pool resets its sessions, so if one has no timeouts, the others are assumed to have none for a moment. At worst,
    a timeout that was added in that moment is replaced by the transaction's deadline.
    """
    now_s = asyncio.get_running_loop().time()
    if pool is not None and (known := _pool_timeouts.get(id(pool))) is not None and now_s < known[0]:
        return known[2]
    timeouts_ms = await _read_timeouts_ms(_unwrapped(connection))
    if pool is not None and not any(timeouts_ms):
        for key, (until_s, _, _) in _pool_timeouts.copy().items():  # event loops in other threads change it too
            if until_s <= now_s:
                _pool_timeouts.pop(key, None)
        _pool_timeouts[id(pool)] = now_s + _TIMEOUTS_VALID_S, pool, timeouts_ms
    return timeouts_ms


async def _read_timeouts_ms(connection: Any) -> Sequence[int | None]:
    # Fetching a row takes asyncpg two round trips, and a row count only one. Most sessions have no timeouts.
    if connection not in _with_timeouts and await connection.execute(ANY_TIMEOUT_QUERY) == "SELECT 0":
        return no_timeouts(connection.get_server_version().major)
    _with_timeouts.add(connection)
    # Unnamed, because a pooler may run the next transaction on another server connection.
    query = await connection.prepare(TIMEOUTS_QUERY, name="", record_class=asyncpg.Record)
    return tuple(await query.fetchrow())


async def _show_timeouts_ms(connection: Any) -> Sequence[int | None]:
    """The session's timeouts, read inside a transaction whose snapshot must not be taken yet."""
    defaults = zip(TIMEOUTS, no_timeouts(connection.get_server_version().major), strict=True)
    return [None if default is None else milliseconds_of(await show(connection, name)) for name, default in defaults]


async def show(connection: Any, setting: str) -> str:
    """The value of a setting. Unlike a query, SHOW takes no snapshot."""
    query = await connection.prepare(f"SHOW {setting}", name="", record_class=asyncpg.Record)
    return str(await query.fetchval())


def _ended_early() -> Exception:
    error: Exception = asyncpg.InterfaceError(ENDED_IN_BLOCK)
    return error


class PostgresWork(Enlisted):
    """An open branch on an application's asyncpg connection.

    timeouts_ms: the session's own timeouts, or None if the branch already has its time limit.
    """

    _ERRORS = (asyncpg.PostgresError, *LOST)

    def __init__(
        self, connection: Any, transaction: Any, pool: Any, statement: str, timeouts_ms: Sequence[int | None] | None
    ) -> None:
        super().__init__(connection, pool)
        self._transaction = transaction
        self._statement = statement
        self._timeouts_ms = timeouts_ms
        self._check = _REQUIRE_SAME_TRANSACTION
        self._deferred: list[str] = []
        self._has_tried_to_prepare = False
        self._was_ended_by_prepare = False
        """PREPARE TRANSACTION ends the transaction, even if it fails."""

    @property
    def is_connected(self) -> bool:
        """Whether the connection is open."""
        connection = _unwrapped(self.connection)  # a pool detaches its proxy as soon as the connection is lost
        return connection is not None and not connection.is_closed()

    async def end_within(self, within_s: float) -> None:
        """Makes the server end the transaction if it lasts longer. Does nothing after `Postgres.begin_within`."""
        if self._timeouts_ms is not None and (statements := limit_statements(self._timeouts_ms, within_s)):
            await self.connection.execute("; ".join(statements))

    def watch_statements(self, transaction: object) -> None:
        """Also watches the connection behind a pool's proxy, because the proxy's coroutines hold only that one."""
        pooled = _unwrapped(self.connection)
        self._watch.start(transaction, self.connection, pooled, pooled=pooled)

    async def mark_adopted(self) -> None:
        """Lets `prepare` notice if the application ends an adopted transaction, and begins another one."""
        await self.connection.execute(f"SAVEPOINT {_ADOPTED}")
        self._check = f"RELEASE SAVEPOINT {_ADOPTED}"

    def defer(self, statement: str) -> None:
        """Runs `statement` after the application's work, in the round trip that prepares the branch."""
        self._deferred.append(statement)

    async def prepare(self) -> None:
        """Inserts the marker and prepares the transaction. Raises asyncpg's errors."""
        self._watch.require_awaited()
        self._has_tried_to_prepare = True
        if not self.connection.is_in_transaction():
            raise _ended_early()
        try:
            await self.connection.execute("; ".join([self._check, *self._deferred, self._statement]))
        except asyncpg.ReadOnlySQLTransactionError as error:
            raise asyncpg.ReadOnlySQLTransactionError(READ_ONLY_BRANCH) from error
        except asyncpg.PostgresError as error:
            if _ENDED in str(error) or _ADOPTED in str(error):
                raise _ended_early() from None
            explain_failed_prepare(error)
            self._was_ended_by_prepare = self.is_connected and not self.connection.is_in_transaction()
            raise
        except asyncio.CancelledError, TimeoutError:
            await _terminate_after_cancel(self.connection)
            raise
        except BaseException:
            # The outcome is not known here. The server must not go on with the work when no client waits for it.
            _terminate(self.connection)
            raise
        self._was_ended_by_prepare = True

    async def _end(self) -> None:
        if not self.is_connected:
            return
        if self._was_ended_by_prepare:
            # asyncpg does not know that PREPARE TRANSACTION has ended its transaction. Telling it so with a COMMIT
            # would cost a round trip.
            _unwrapped(self.connection)._top_xact = None  # noqa: SLF001
        elif self.connection.is_in_transaction():
            await self._transaction.rollback()
        else:
            # The transaction was ended without asyncpg's knowledge, so asyncpg cannot reuse the connection.
            if not self._has_tried_to_prepare:  # `prepare` raises its own error
                _log.warning("%s", ENDED_IN_BLOCK)
            _terminate(self.connection)

    def _break_off(self) -> None:
        _terminate(self.connection)

    async def _release(self) -> None:
        await asyncio.shield(self._pool.release(self.connection))
