"""One connection to a MariaDB or MySQL database, with statement timeouts and a reset between operations.

Procedures, functions and triggers may change a session's settings, or leave temporary tables, variables and named locks
behind. The server reports most such changes with the statement's result, so only a session that may have changed is
reset before the next operation uses it. The module `user_variables` handles variables that go unreported.
"""

import asyncio
import logging
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

import asyncmy.errors

from ..calls.write_recognition import is_write
from ..manager import unreachable
from ..prepared.database import Misconfigured
from .branch import Parameters
from .dsn import Address
from .errors import is_loss, said, says_read_only
from .flavor import NOT_DETACHING, READ_ONLY, SERVER, Flavor
from .names import Xid, quoted, text
from .parameters import with_parameters
from .row_counts import Outcome
from .time_limit import TimeLimit
from .user_variables import UserVariables

_log = logging.getLogger(__name__)

ONLY_READS: Final = "this {} server is read-only: point the DSN at the primary, or wait for the failover"

_RESET: Final = 0x1F
"""COM_RESET_CONNECTION."""
_IN_TRANSACTION: Final = 0x1
"""SERVER_STATUS_IN_TRANS."""
_CHANGED: Final = 0x4000
"""SERVER_SESSION_STATE_CHANGED: in the status that comes with a result, because `session_track_state_change` is on."""

_AFFECTS_DATA: Final = re.compile(r"time_zone|sql_mode|(?<![@\w'])@[\w`]|\bCALL\b", re.IGNORECASE)
"""Matches an `init_connect` that operations may depend on, unlike the usual `SET NAMES` or audit INSERT."""

_DELETES_AT_ONCE: Final = 100

GRACE_S: Final = 1.0
"""How long to wait beyond the server's statement timeout before abandoning a connection."""


class Session:
    """One connection. Methods raise the driver's errors, and close the connection if it may be out of sync.

    setup: the statement that configured the session, to be run again after a reset.
    """

    def __init__(self, connection: Any, address: Address, flavor: Flavor, setup: str, timeout_s: float) -> None:
        self.address, self.flavor = address, flavor
        self._connection, self._setup = connection, setup
        self._timeout_s = timeout_s
        self._use_own_database = f"USE {quoted(address.database)}"
        self.variables = UserVariables(self.last_rows, flavor)
        self._init_connect: str | None = None
        self.id = int(connection.thread_id())
        self.server = ""
        """The identity of the server process; see `SERVER`."""
        self.holds: Xid | None = None
        """The branch that was begun on this connection and is not known to have ended."""
        self.failed_at = 0
        """The index of the statement that failed in the last `script`."""
        self.outcome: Any = None
        """The `Outcome` of the last `run`."""
        self.changed = False
        """Whether the session may hold state that the next operation must not see."""
        self.wrote_outside = False
        """Whether `run` has started a write outside a transaction since the last `begin`."""
        self.on_timeout: Callable[[], None] | None = None
        """Called when a statement is abandoned because the server has not answered in time."""

    @property
    def host(self) -> tuple[str, int]:
        """Like `server`, but unchanged by restarts and by use of UUID_SHORT(), whose top byte is the server ID."""
        place, _, number = self.server.rpartition(" ")
        return place, int(number) >> 32

    @property
    def closed(self) -> bool:
        """Whether the connection is known to be unusable, also if the server closed it. Makes no round trip."""
        return not self._connection.connected or bool(self._connection._stream_broken)  # noqa: SLF001  # as its own pool

    async def run(self, sql: str, parameters: Parameters = ()) -> tuple[int, int, Sequence[tuple[Any, ...]] | None]:
        """Runs one statement. Returns the changed row count, the last insert id, and the rows or None."""
        if not self._connection.server_status & _IN_TRANSACTION and is_write(sql):
            self.wrote_outside = True
        try:
            with TimeLimit(self._timeout_s):
                cursor = self._connection.cursor()
                changed = await cursor.execute(self._rendered(sql, parameters))
                rows = await cursor.fetchall() if cursor.description is not None else None
                last_id = cursor.lastrowid
                self.outcome = Outcome(sql, cursor)
                if await cursor.nextset():
                    # A procedure has results of its own, and at the end a status.
                    while await cursor.nextset():
                        pass
            self.changed = self.changed or bool(self._connection.server_status & _CHANGED)
        except BaseException as error:
            self.changed = True  # an error comes without a status
            self._failed(error)
            raise
        return changed, int(last_id or 0), rows

    async def script(self, *statements: str, within_s: float | None = None) -> int:
        """Runs Outlast's own statements in one round trip, and returns how many rows the last one changed.

        Execution stops at the first error, and `failed_at` identifies the statement. `within_s` overrides the
        connection's timeout.
        """
        _, changed = await self._run_all(statements, self._timeout_s if within_s is None else within_s)
        return changed

    async def begin(self, *statements: str) -> int:
        """Like `script`, for the statements that begin new work. Raises `Unavailable` if the server is read-only.

        The server would reject the work's writes itself, unless the user has a privilege such as CONNECTION_ADMIN.
        """
        self.wrote_outside = False
        check = f"SELECT {READ_ONLY}, {await self.variables.any_set()}"
        ((read_only, has_variables),), changed = await self._run_all((check, *statements), self._timeout_s)
        await self.settled(read_only)
        if has_variables:
            await self.variables.clear()
        self.changed = self.changed or self.variables.are_hidden
        return changed

    async def _run_all(self, statements: Sequence[str], within_s: float) -> tuple[Sequence[tuple[Any, ...]], int]:
        """Returns the rows of the first statement, and how many rows the last one changed."""
        self.failed_at = 0
        try:
            with TimeLimit(within_s):
                cursor = self._connection.cursor()
                await cursor.execute("; ".join(statements))
                rows = await cursor.fetchall() if cursor.description is not None else ()
                self.failed_at = 1
                while await cursor.nextset():
                    self.failed_at += 1
                return rows, int(cursor.rowcount)
        except BaseException as error:
            self._failed(error)
            raise

    async def last_rows(self, *statements: str, parameters: Parameters = ()) -> Sequence[tuple[Any, ...]]:
        """Runs Outlast's own statements in one round trip, and returns the rows of the last query among them."""
        try:
            with TimeLimit(self._timeout_s):
                cursor = self._connection.cursor()
                await cursor.execute(self._rendered("; ".join(statements), parameters))
                rows: Sequence[tuple[Any, ...]] = ()
                while True:
                    if cursor.description is not None:
                        rows = await cursor.fetchall()
                    if not await cursor.nextset():
                        return rows
        except BaseException as error:
            self._failed(error)
            raise

    def _rendered(self, sql: str, parameters: Parameters) -> str:
        return with_parameters(self._connection, sql, parameters) if parameters else sql

    def _failed(self, error: BaseException) -> None:
        if not isinstance(error, asyncmy.errors.MySQLError) or is_loss(error) or says_read_only(error):
            self.close()
        if isinstance(error, TimeoutError) and self.on_timeout is not None:
            self.on_timeout()

    async def rows(self, sql: str, parameters: Parameters = ()) -> Sequence[tuple[Any, ...]]:
        """The rows of a query."""
        return (await self.run(sql, parameters))[2] or ()

    async def shown(self, sql: str) -> list[dict[str, Any]]:
        """The rows of a SHOW statement by column name, because its columns depend on the server's version.

        Text is decoded leniently: MariaDB quotes failed statements byte for byte, and the driver would raise an error.
        """
        await self.run("SET character_set_results = binary")
        try:
            rows = await self.rows(sql)
            names = [column[0] for column in self.outcome.description]
        finally:
            if not self.closed:
                await self.run("SET character_set_results = utf8mb4")
        return [
            {
                name: value.decode(errors="replace") if isinstance(value, bytes) else value
                for name, value in zip(names, row, strict=True)
            }
            for row in rows
        ]

    async def require_direct(self) -> None:
        """Raises `Misconfigured` if other connections could not finish the branches that this one prepares.

        That is so if MySQL does not detach them, or if a proxy multiplexes connections, which would make the ids in XA
        names wrong.
        """
        # A proxy may answer the bare function itself.
        find = f"SELECT CONNECTION_ID(), {READ_ONLY}, {SERVER}, {self.flavor.detaching}"
        ((number, read_only, server, detaching),) = await self.rows(find)
        self.server = str(server)
        if int(number) != self.id:
            self.close()
            raise Misconfigured(
                "the connection goes through a proxy that multiplexes connections (such as MaxScale or ProxySQL): "
                f"point the DSN directly at {self.flavor.name}"
            )
        if not detaching:
            self.close()
            raise Misconfigured(NOT_DETACHING)
        await self.settled(read_only)

    async def settled(self, seen: object = None) -> None:
        """Raises `Unavailable` if the server is read-only, because it may then lack changes that its successor has.

        seen: the value of `READ_ONLY`, if it was read together with or after the data that must be reliable.
        """
        if seen is None:
            ((seen,),) = await self.rows(f"SELECT {READ_ONLY}")
        if str(seen) not in ("0", "OFF"):
            self.close()
            raise unreachable(ONLY_READS.format(self.flavor.name))

    async def delete(self, table: str, cluster: str, keys: Sequence[tuple[int, str]]) -> None:
        """Deletes rows, each by its whole key: a DELETE over a range would wait for the first row beyond it as well."""
        deletes = [
            f"DELETE FROM {table} WHERE cluster = {text(cluster)} AND number = {number} AND branch = {text(branch)}"  # noqa: S608
            for number, branch in keys
        ]
        try:
            for start in range(0, len(deletes), _DELETES_AT_ONCE):
                await self.script("START TRANSACTION", *deletes[start : start + _DELETES_AT_ONCE], "COMMIT")
        except asyncmy.errors.MySQLError:
            self.close()  # which rolls back the open transaction
            raise

    async def select_own_database(self) -> None:
        """Returns to the participant's database. On MariaDB, a procedure can leave it with EXECUTE IMMEDIATE 'USE'."""
        await self.script(self._use_own_database)

    async def tidy(self) -> None:
        """Resets or closes the session if it may have changed.

        The session must not hold a prepared branch. A reset would detach the branch from its name, so that a later XA
        COMMIT would be acknowledged but commit nothing.
        """
        if not self.changed or self.closed:
            return
        try:
            if self._init_connect is None:
                self._init_connect = str((await self.last_rows("SELECT @@GLOBAL.init_connect"))[0][0])
            if _AFFECTS_DATA.search(self._init_connect):
                await self.quit()  # the server does not repeat `init_connect` after a reset
                return
            async with asyncio.timeout(self._timeout_s):
                await self._connection._execute_command(_RESET, b"")  # noqa: SLF001  # the driver has no method for it
                await self._connection._read_ok_packet()  # noqa: SLF001
            await self.script(self._setup, self._use_own_database)  # a reset keeps the current database
            self.changed = False
        except (OSError, EOFError, TimeoutError, asyncmy.errors.MySQLError) as error:
            _log.info("closed a connection that could not be reset: %s", said(error))
            self.close()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Drops the connection. A branch that it prepared remains, and has no owner once the server notices."""
        self._connection.close()

    async def quit(self) -> None:
        """Closes the connection gracefully, by notifying the server."""
        try:
            async with asyncio.timeout(GRACE_S):
                await self._connection.ensure_closed()
        except (OSError, TimeoutError, asyncmy.errors.MySQLError) as error:
            _log.debug("a connection was already lost when it was closed: %s", said(error))
            self.close()
