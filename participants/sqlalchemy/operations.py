"""Implements `branch.session()`: a SQLAlchemy session in an operation's transaction, which the participant controls.

`AsyncpgConnection` and `AsyncmyConnection` stand in for the drivers' connections, and turn SQLAlchemy's commits and
rollbacks into savepoint operations (see `session_block`). Branches share engines, because every new engine first
queries the server. Each MariaDB database needs its own, because an engine remembers the database's name.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, Final, Self, cast

from sqlalchemy import event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.pool import NullPool
from sqlalchemy.util import greenlet_spawn

from ..calls.caught_errors import WatchedStatement
from ..calls.rollbacks import RollbackGuard
from ..calls.write_recognition import Effect, effect_of, effect_with_result
from ..operations import Refuse
from ..postgres.parameters import parameter_types, session_zone
from ..postgres.psycopg_values import PsycopgResults, as_psycopg_stores, may_send_infinity, with_finite_dates
from .branch_session import BranchSession
from .factories import make_async_session, needs_final_commit
from .json_values import CodecDecoder, ColumnDecoder, decoding_json
from .mysql_dialects import DIALECTS, dialect_name, keep_limit
from .session_block import NESTED, Savepoints, SessionBlock

_ISOLATION_LEVELS: Final = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
"""From the weakest to the strongest."""

_INSERT: Final = re.compile(r"\s*INSERT\b", re.IGNORECASE)

type _Decoder = ColumnDecoder | CodecDecoder | PsycopgResults

_lent: ContextVar[Any] = ContextVar("outlast_lent")
"""The object that the engine receives when it opens a connection."""


async def _lend() -> Any:
    return _lent.get()


@cache
def _engine(url: str, _database: Hashable, *, imitates_psycopg: bool) -> AsyncEngine:
    engine = create_async_engine(url, async_creator=_lend, poolclass=NullPool, pool_reset_on_return=None)
    # The drivers have server-side cursors only in transactions that they have begun themselves.
    engine.dialect.supports_server_side_cursors = False
    if imitates_psycopg:
        from .like_psycopg import adapt_dialect  # needs asyncpg, which MariaDB does not

        adapt_dialect(engine.dialect)
    # The participant has begun the transaction already, so a session can only check its isolation level.
    vars(engine.dialect).update(set_isolation_level=_require_isolation, reset_isolation_level=_ignore)
    if engine.dialect.name in DIALECTS:
        event.listen(engine.sync_engine, "before_execute", keep_limit, retval=True)
    return engine


def _require_isolation(adapted: Any, wanted: str) -> None:
    """Accepts a session's `isolation_level` option if the branch is isolated at least as strongly."""
    if wanted == "AUTOCOMMIT":
        raise ValueError("branch.session() cannot use AUTOCOMMIT: its work commits or aborts with the branch")
    connection = adapted.driver_connection
    actual = connection.block.wait(connection.isolation_level())
    if _ISOLATION_LEVELS.index(actual) < _ISOLATION_LEVELS.index(wanted):
        advice = connection.isolation_advice.format(level=wanted)
        raise ValueError(f"branch.session() cannot raise the isolation level from {actual} to {wanted}: {advice}")


def connect(connection: AsyncpgConnection | AsyncmyConnection) -> AsyncConnection:
    """SQLAlchemy's connection on top of a branch's. Start it in the same task."""
    _lent.set(connection)
    imitates_psycopg = isinstance(connection, AsyncpgConnection) and connection.imitates_psycopg
    return _engine(connection.url, connection.database, imitates_psycopg=imitates_psycopg).connect()


@asynccontextmanager
async def session_on(connection: AsyncpgConnection | AsyncmyConnection, factory: Any) -> AsyncIterator[AsyncSession]:
    """A session on a branch's connection. It is flushed at the end of the block."""
    block = connection.block
    async with connect(connection) as bind:
        session = await greenlet_spawn(make_async_session, factory, bind, block)
        await block.begin()
        try:
            yield session
            block.leave()
            session.sync_session.expire_on_commit = False  # the objects stay readable after the block
            if needs_final_commit(session.sync_session):
                await session.commit()
            else:
                await block.commit()
        except BaseException as error:
            block.leave()
            connection.failed(error)
            await greenlet_spawn(cast("BranchSession", session.sync_session).abandon)
            await block.undo()
            raise
        finally:
            await session.close()


async def _nothing(*_arguments: Any, **_options: Any) -> None: ...


def _ignore(*_arguments: Any) -> None:
    """Replaces a method whose work the participant does itself, or that is not needed."""


class AsyncpgConnection:
    """Stands in for the connection of a `PostgresBranch`, and for that connection's transaction object."""

    url, database = "postgresql+asyncpg://", None
    isolation_advice = 'make `branch.execute("SET TRANSACTION ISOLATION LEVEL {level}")` the first statement'
    # Codecs would also change what `branch.fetch` returns, so `json_values` decodes JSON instead.
    set_type_codec = close = staticmethod(_nothing)
    terminate = failed = staticmethod(_ignore)
    imitates_psycopg = False
    """Set for a synchronous session, whose code was probably written for psycopg.

    Unlike asyncpg, psycopg never truncates a fraction, stores the float 2.675 as the number 2.675, and counts the rows
    that `executemany` changes.
    """

    def __init__(
        self, branch: Any, connection: Any, savepoints: Savepoints, isolation_level: Callable[[], Awaitable[str]]
    ) -> None:
        self._branch, self._connection, self.isolation_level = branch, connection, isolation_level
        self.block = SessionBlock(branch, savepoints)
        self.commit, self.rollback = self.block.commit, self.block.rollback
        self.is_closed = connection.is_closed

    @property
    def database_name(self) -> str:
        """The name of the participant's database."""
        return str(self._connection._params.database)  # noqa: SLF001  # the public way needs a round trip

    def __getattr__(self, name: str) -> Any:
        return getattr(self._branch.connection, name)

    def transaction(self, **_options: Any) -> Self:
        """Ignores the options, because the branch determines the isolation level."""
        return self

    async def start(self) -> None:
        """Starts the session's transaction."""
        await self.block.begin_implicitly()
        self.block.settled = False

    async def executemany(self, query: str, rows: Sequence[Sequence[Any]]) -> int | None:
        """Runs one statement for each of `rows`. Returns the number of affected rows, if they were counted."""
        self.block.guard.enter()
        if self.imitates_psycopg:
            with self._branch.watch(query, (rows,)):
                connection = self._branch.driver_connection()
                query, rows = await self._branch.parameters.as_psycopg_sends(connection, query, rows)
            if not _INSERT.match(query):  # counting is slow, and the ORM does not need the count of an INSERT
                from .like_psycopg import execute_counting_rows

                return await execute_counting_rows(self._branch, query, rows)
        await self._branch.executemany(query, rows)
        return None

    async def prepare(self, query: str, *, name: str | None = None) -> _NestedStatement | _GuardedStatement:
        """Prepares a statement on the branch. SQLAlchemy sends every statement through this method."""
        if (nested := NESTED.fullmatch(query)) is not None:
            return _NestedStatement(self.block, nested[1], nested[2])
        self.block.guard.enter()
        zone = partial(session_zone, self._connection)

        async def prepare(sql: str, name: str | None) -> _Decoder:
            prepared = await decoding_json(self._connection, partial(self._branch.prepare, sql, name=name))
            return PsycopgResults(prepared, zone) if self.imitates_psycopg else prepared

        first = await prepare(query, name)
        expected = parameter_types(first)

        def converted(arguments: Sequence[Any]) -> Sequence[Any]:
            return as_psycopg_stores(arguments, expected, zone()) if self.imitates_psycopg else arguments

        async def checked(prepared: _Decoder, arguments: Sequence[Any]) -> tuple[_Decoder, Sequence[Any]]:
            nonlocal expected
            connection, to_send = self._branch.driver_connection(query), converted(arguments)
            is_outdated = await self._branch.parameters.check(
                connection, query, [to_send], expected=expected, strict=self.imitates_psycopg
            )
            if is_outdated:
                prepared = await prepare(query, name)
                expected = parameter_types(prepared)
                to_send = converted(arguments)
            if self.imitates_psycopg and may_send_infinity([to_send]) and prepared.get_query() == query:
                prepared = await prepare(with_finite_dates(query, expected), None)
            return prepared, to_send

        return _GuardedStatement(first, self.block.guard, effect_of(query), checked, partial(self._branch.watch, query))


class _GuardedStatement:
    """Reports each run of a statement to the guard. SQLAlchemy caches it, so the branch only sees the first.

    checked: checks the arguments, and returns the statement to run and the arguments to send.
    watch: returns a context manager for a run with the given arguments.
    """

    def __init__(
        self,
        prepared: _Decoder,
        guard: RollbackGuard,
        effect: Effect,
        checked: Callable[[_Decoder, Sequence[Any]], Awaitable[tuple[_Decoder, Sequence[Any]]]],
        watch: Callable[[object], WatchedStatement],
    ) -> None:
        self._prepared, self._guard, self._effect, self._checked = prepared, guard, effect, checked
        self._watch = watch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._prepared, name)

    async def fetch(self, *arguments: Any) -> Any:
        await self._guard.wait_to_use_branch()
        with self._watch(arguments):
            self._prepared, to_send = await self._checked(self._prepared, arguments)
            if self._effect is Effect.NONE:
                return await self._prepared.fetch(*to_send)
            return await self._guard.run_write(self._effect, self._prepared.fetch(*to_send), self._effect_given)

    def _effect_given(self, _rows: object) -> Effect | None:
        return effect_with_result(self._prepared.get_query(), self._prepared.get_statusmsg())


class _NestedStatement:
    """One of SQLAlchemy's savepoint statements, which the block carries out."""

    def __init__(self, block: SessionBlock, command: str, name: str) -> None:
        self._block, self._command, self._name = block, command, name

    def get_attributes(self) -> tuple[()]:
        return ()

    def get_statusmsg(self) -> str:
        return self._command

    async def fetch(self) -> tuple[()]:
        await self._block.run_nested(self._command, self._name)
        return ()


class _RolledBack(Refuse):
    """A session has rolled back a write, which a MariaDB branch cannot undo."""


class _MariaDbSavepoints:
    """Emulated savepoints for MariaDB: a rollback discards events, and fails the branch if rows were written."""

    forget = staticmethod(_ignore)
    release = undo_queries = staticmethod(_nothing)

    def __init__(self, branch: Any) -> None:
        self._branch = branch

    async def create(self) -> tuple[int, int]:
        return self._branch.writes, len(self._branch.events)

    async def create_implicit(self, _start: object, /, *, has_writes: bool) -> tuple[int, int] | None:
        return await self.create() if has_writes else None

    async def roll_back(self, savepoint: tuple[int, int]) -> None:
        writes, event_count = savepoint
        del self._branch.events[event_count:]
        if self._branch.writes > writes and self._branch.failure is None:
            self._branch.failure = _RolledBack(
                f"not_allowed: a session was rolled back after a write, and a {self._branch.flavor.name} branch cannot "
                "continue after that"
            )


class AsyncmyConnection:
    """Stands in for the connection of a `MariaDbBranch`. Rolling back a write refuses the branch, as any error does."""

    isolation_advice = "lock the rows that the operation depends on with SELECT ... FOR UPDATE instead"
    ensure_closed, close = staticmethod(_nothing), staticmethod(_ignore)

    def __init__(self, branch: Any, runs: Any) -> None:
        self.branch, self.runs = branch, runs
        self.database = None if runs is None else runs.address
        self.database_name = None if runs is None else runs.address.database
        self.url = f"{dialect_name(branch.flavor, self.database)}+asyncmy://"
        self.cursor = partial(_Cursor, self)
        self.block = SessionBlock(branch, _MariaDbSavepoints(branch))
        self.commit, self.rollback = self.block.commit, self.block.rollback

    async def isolation_level(self) -> str:
        """Returns the level that the participant sets. Operations cannot change it."""
        return "READ COMMITTED"

    def character_set_name(self) -> str:
        """Returns the character set that the participant sets."""
        return "utf8mb4"

    def failed(self, error: BaseException) -> None:
        """Records the error, so that the branch is refused. A closed generator only matters if it loses writes."""
        if isinstance(self.branch.failure, _RolledBack) and isinstance(error, SQLAlchemyError):
            self.branch.failure = error  # SQLAlchemy rolls back by itself when a flush fails
        elif not isinstance(error, GeneratorExit):
            self.branch.failure = self.branch.failure or error


class _Cursor:
    close = staticmethod(_nothing)
    description: Any = None
    _rows: Sequence[Any] = ()
    rowcount, lastrowid, arraysize = -1, 0, 1

    def __init__(self, connection: AsyncmyConnection) -> None:
        self._connection = connection

    async def __aenter__(self) -> Self:
        return self

    async def execute(self, sql: str, parameters: Any = ()) -> int:
        if sql.startswith("SET NAMES"):
            return 0
        await self._connection.block.begin_implicitly()
        if (nested := NESTED.fullmatch(sql)) is not None:
            await self._connection.block.run_nested(nested[1], nested[2])
            return 0
        # Without parameters, the branch does not unescape %%.
        self._rows = await self._connection.branch.fetch(sql if parameters else sql % (), parameters or ())
        done = self._connection.runs.outcome
        self.description, self.rowcount, self.lastrowid = done.description, done.rowcount, done.lastrowid
        return int(self.rowcount)

    async def executemany(self, sql: str, rows: Sequence[Any]) -> int:
        self.rowcount = sum([await self.execute(sql, row) for row in rows])
        return self.rowcount

    async def fetchall(self) -> Any:
        return self._rows
