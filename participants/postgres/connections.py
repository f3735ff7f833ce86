"""The two connection pools of one PostgreSQL database: one for the work of branches, one for decisions and records.

With synchronous standbys, a commit waits until a standby has it. A timeout or an operator may cancel that wait, and the
server then reports success after a warning. A participant that relied on this would acknowledge a commit that a
promoted standby does not have. So that warning closes the connection, and a result on a closed connection is not
trusted.

Records are read and written at READ COMMITTED, whatever isolation level the database uses for the work. At
SERIALIZABLE, a lookup would fail for as long as certain branches are prepared, and without a lookup those branches
could not be ended.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from types import MappingProxyType
from typing import Any, Final

import asyncpg

from ..manager import Unavailable, unreachable
from ..prepared.attempts import Attempts
from ..prepared.connection import Locked
from ..prepared.connection_queue import Rank
from ..prepared.database import Misconfigured
from ..prepared.settings import PreparedSettings
from .checks import (
    PLAIN_SESSION,
    StandbyCheck,
    check,
    check_connection,
    create_tables,
    has_standbys,
    identity_of,
    require_one_primary,
    with_table_oid,
)
from .connection import PostgresConnection
from .dial import POOLER, Dialer
from .dsn import address_of
from .errors import HELD, LOCK_TIMEOUT, is_loss, is_shared_session, said, unavailable, was_cut_short
from .names import identifier
from .pool import LOST, Pool
from .split_brain import SplitBrainWatch

_log = logging.getLogger(__name__)

_GRACE_S: Final = 1.0
"""How long after the server's statement timeout the client closes the connection."""

_FOR_RECORDS: Final = {"default_transaction_isolation": "read committed"}

_TABLES_LOCKED: Final = (
    "a connection could not be set up, because another session, such as pg_restore or a migration, has locked "
    "Outlast's tables. If that session is waiting for a prepared branch (see `outlast doctor --postgres`), cancel it, "
    "so that the participant can finish the branch. The error was"
)

END_WITHIN_MS: Final = 1000
"""How long the server waits for a terminated backend to exit."""


class Connections:
    """The pools: `workers` for the work of branches, and `finishers` for everything that must never wait for a branch.

    statements: the SQL that creates the prepared statements on each new connection.
    """

    def __init__(
        self, dsn: str, schema: str, settings: PreparedSettings, *, statements: str, accept_unsafe: bool
    ) -> None:
        self._dsn, self._schema, self._settings = dsn, schema, settings
        self._statements, self._accept_unsafe = statements, accept_unsafe
        self._session: dict[str, str] = {}
        """The settings of every session."""
        self.identity: str | None = None
        for_work, for_records = Attempts(self._connect), Attempts(partial(self._connect, _FOR_RECORDS))
        self.workers = Pool(settings.work_connections, for_work.connect)
        self.finishers = Pool(settings.finish_connections, for_records.connect, given_up=self._end_later)
        self._ending: set[asyncio.Task[None]] = set()
        self._watching: asyncio.Task[None] | None = None

    async def open(self) -> bool:
        """Connects, checks the server's settings, and creates missing tables. Raises `Misconfigured` or `Unavailable`.

        Returns whether the server has synchronous standbys.
        """
        await self._stop_watching()
        address = address_of(self._dsn)
        self._dialer = Dialer(address, self._settings.connect_within_s)
        self._standbys = StandbyCheck(has_several_hosts=self._dialer.has_several_hosts)
        if address.unbound:
            _log.warning(
                "the driver does not support channel_binding: use sslmode=verify-full to authenticate the server"
            )
        if self._dialer.has_several_hosts:
            require_one_primary(await self._dialer.survey())
        connection = await self._dialer.dial(PLAIN_SESSION)
        try:
            async with asyncio.timeout(2 * self.timeout_s):
                self._session = await check(connection, self._settings, accept_unsafe=self._accept_unsafe)
                await create_tables(
                    PostgresConnection(connection), self._schema, "outlast_branches", "outlast_horizons"
                )
                self.identity = await identity_of(connection, self._schema)
                is_synchronous = await has_standbys(connection)
        except TimeoutError as error:
            text = "the startup checks timed out; if there are synchronous standbys, make sure that one is connected"
            raise Unavailable(text) from error
        except (*LOST, asyncpg.PostgresError) as error:
            if is_shared_session(error):
                raise Misconfigured(POOLER) from error
            raise unavailable("the startup checks failed", error) from error
        finally:
            connection.terminate()
        # Preparing the statements verifies that the tables have the expected columns.
        (await self._set_up({})).terminate()
        if self._dialer.has_several_hosts:
            self._watching = asyncio.create_task(SplitBrainWatch(self._dialer).run())
        return is_synchronous

    async def close(self) -> None:
        """Closes all connections."""
        for task in self._ending:
            task.cancel()
        await self._stop_watching()
        await self.workers.close()
        await self.finishers.close()

    async def _stop_watching(self) -> None:
        watching, self._watching = self._watching, None
        if watching is not None:
            watching.cancel()
            await asyncio.wait([watching])

    async def _connect(self, settings: Mapping[str, str] = MappingProxyType({})) -> Any:
        try:
            return await self._set_up(settings)
        except Misconfigured as error:
            # The server passed the checks at startup, and may recover.
            raise unreachable(str(error)) from error

    async def _set_up(self, settings: Mapping[str, str]) -> Any:
        """Opens and checks a connection with these additional settings. Raises `Misconfigured` or `Unavailable`."""
        connection = await self._dialer.dial({**self._session, **settings})
        server = self._dialer.server  # read at once, because another task may connect to a different one
        try:
            connection.add_log_listener(_believe_no_more)  # fails if the server has already closed the connection
            async with asyncio.timeout(self.timeout_s):
                await check_connection(connection, self._session, accept_unsafe=self._accept_unsafe)
                await self._standbys.run(connection, server)
                await connection.execute(self._statements)
        except (asyncpg.PostgresError, *LOST) as error:
            connection.terminate()
            is_locked = getattr(error, "sqlstate", None) == LOCK_TIMEOUT
            raise unavailable(_TABLES_LOCKED if is_locked else "a connection could not be set up", error) from error
        except BaseException:
            connection.terminate()
            raise
        return connection

    @property
    def timeout_s(self) -> float:
        """How long a statement may take before its connection is closed."""
        return self._settings.statement_within_s + _GRACE_S

    @asynccontextmanager
    async def borrow(self, what: str, rank: Rank) -> AsyncIterator[PostgresConnection]:
        """Lends a connection for a few short statements. `what` begins the error message if one of them fails.

        There is no timeout for getting the connection. Giving up would waste finished work, and the wait is short,
        because a connection that is held for too long is closed.
        """
        connection = await self.finishers.acquire(None, 2 * self.timeout_s, rank)
        try:
            yield PostgresConnection(connection)
        except LOST as error:
            self.finishers.drop(connection)
            raise unavailable("the connection was lost", error) from error
        except asyncpg.PostgresError as error:
            if is_loss(error):
                self.finishers.drop(connection)
                raise unavailable("PostgreSQL ended the connection", error) from error
            self.finishers.release(connection)
            if error.sqlstate in HELD:
                raise Locked(f"{what}: {said(error)}") from error
            raise unavailable(what, error) from error
        except BaseException:
            self.finishers.drop(connection)
            raise
        self.finishers.release(connection)
        expect_open(connection)

    async def why_not_ready(self, *tables: str) -> str | None:
        """Creates these tables if they are missing. Returns None, or why they cannot be used and how to fix that."""
        async with self.borrow(f"cannot check the tables {' and '.join(tables)}", Rank.LISTING) as connection:
            try:
                await create_tables(connection, self._schema, *tables)
            except Misconfigured as error:
                return str(error)
        return None

    async def refresh_identity(self) -> None:
        """Updates `identity` if a restore or a migration has recreated Outlast's tables. Raises `Unavailable`."""
        name = f"{identifier(self._schema)}.outlast_branches"
        async with self.borrow("cannot identify the database", Rank.LISTING) as connection:
            ((table,),) = await connection.rows("SELECT to_regclass(%s)::oid", (name,))
        if self.identity is not None and table is not None:
            self.identity = with_table_oid(self.identity, table)

    async def has_table(self, name: str) -> bool:
        """Whether a table exists, even if this user lacks privileges on it."""
        find = "SELECT to_regclass(%s) IS NOT NULL"
        async with self.borrow(f"cannot check whether {name} exists", Rank.LISTING) as connection:
            return bool((await connection.rows(find, (f"{identifier(self._schema)}.{name}",)))[0][0])

    async def execute(self, statement: str, rank: Rank, role: str | None = None) -> str:
        """Runs one statement, and returns its command tag. A faster equivalent of `borrow`, used by every branch.

        role: the role that runs the statement, instead of the participant's own.
        """
        connection = await self.finishers.acquire(None, 2 * self.timeout_s, rank)
        try:
            tag = str(await (connection.execute(statement) if role is None else _run_as(role, connection, statement)))
        except LOST as error:
            connection.terminate()
            raise unavailable("the connection was lost", error) from error
        except asyncpg.PostgresError as error:
            if is_loss(error):
                connection.terminate()
                raise unavailable("PostgreSQL ended the connection", error) from error
            raise
        except BaseException:
            connection.terminate()  # the statement is still running
            raise
        finally:
            self.finishers.release(connection)
        expect_open(connection)
        return tag

    async def end(self, pid: int) -> None:
        """Ends a backend whose result nobody needs, so that it does not hold locks until it notices."""
        try:
            async with self.borrow("cannot terminate a backend", Rank.ROLL_BACK) as connection:
                await connection.rows("SELECT pg_terminate_backend(%s, %s)", (pid, END_WITHIN_MS))
        except Unavailable as error:
            _log.info("backend %d could not be terminated: %s", pid, error)

    def _end_later(self, pid: int) -> None:
        """Terminates a backend whose commit waits for a standby. It would never notice that its client is gone."""
        task = asyncio.get_running_loop().create_task(self.end(pid))
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)


async def _run_as(role: str, connection: Any, statement: str) -> Any:
    """Sends the statements separately, because `COMMIT PREPARED` must be alone in its query."""
    try:
        await connection.execute(f"SET ROLE {identifier(role)}")
        tag = await connection.execute(statement)
        await connection.execute("RESET ROLE")
    except asyncpg.PostgresError:
        connection.terminate()  # so that nobody borrows it with that role
        raise
    return tag


def _believe_no_more(connection: Any, message: Any) -> None:
    """Closes the connection if a commit did not wait for a standby, before its caller sees the answer."""
    if was_cut_short(message):
        _log.warning(
            "a synchronous standby may not have a commit yet, so its outcome is reported as unknown: %s", message
        )
        connection.terminate()


def expect_open(connection: Any) -> None:
    """Raises `Unavailable` if the last answer cannot be trusted."""
    if connection.is_closed():
        raise Unavailable("a synchronous standby may not have received the commit")
