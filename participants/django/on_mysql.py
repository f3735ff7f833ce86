"""Lends Django a MariaDB or MySQL branch, whichever of mysqlclient and PyMySQL it uses for its own connections.

As always on these servers, a failed statement refuses the branch. The exception is a statement in an `atomic` block:
if the rollback to the block's savepoint succeeds, the transaction is known to be intact, and the work may continue.
"""

import re
from collections.abc import Mapping, Sequence
from datetime import timedelta
from enum import Enum
from typing import Any, Final

import asyncmy.errors
from asyncmy.constants import FIELD_TYPE
from django.db.backends.base.operations import BaseDatabaseOperations
from django.db.backends.utils import typecast_time

from ..calls.caught_errors import WatchedStatement
from ..calls.running import used_too_late
from ..mariadb.branch import MariaDbBranch
from ..mariadb.errors import kind_of_contention
from .async_bridge import Bridge
from .driver import SAVEPOINT, Cursor, Driver, Result

_SET: Final = re.compile(r"\s*SET\b", re.IGNORECASE)

_IN_MYSQLCLIENT: Final = {
    **dict.fromkeys((1166, 1263, 1366, 1367), "OperationalError"),
    **dict.fromkeys((1169, 1364), "IntegrityError"),
}
"""The error codes for which mysqlclient raises another class than asyncmy and PyMySQL."""

_server_data: Final[dict[tuple[str, str, str], Any]] = {}
"""The result of Django's query for each server's version and settings, which it would repeat in every call."""


class MySqlDriver(Driver):
    """Stands in for a connection of mysqlclient."""

    native_error = asyncmy.errors.MySQLError

    def __init__(self, wrapper: Any, branch: MariaDbBranch, bridge: Bridge) -> None:
        super().__init__(wrapper, branch.events)
        self._branch, self._bridge = branch, bridge
        self._savepoints: dict[str, int] = {}
        """The length of `pending` at each savepoint."""

    def set_up(self) -> None:
        """Applies the option `init_command`. The isolation level is always READ COMMITTED, Django's default."""
        wrapper, settings = self.wrapper, self.wrapper.settings_dict
        wrapper.isolation_level = "read committed"
        wrapper.ops.last_executed_query = BaseDatabaseOperations(wrapper).last_executed_query
        if command := settings["OPTIONS"].get("init_command"):
            self._bridge(_configure, command)
        server = wrapper.alias, str(settings["HOST"]), str(settings["PORT"])
        if server not in _server_data:
            _server_data[server] = wrapper.mysql_server_data
        wrapper.mysql_server_data = _server_data[server]

    def finish(self, *, has_hooks: bool) -> None:
        """Makes a branch with hooks prepare."""
        self._branch.only_reads = self._branch.only_reads and not has_hooks

    def ping(self, *_arguments: Any) -> None:
        """Backs Django's `is_usable`."""
        self.run("SELECT 1", None)

    def cursor(self, *_arguments: Any, **_options: Any) -> Cursor:
        """Returns a new cursor."""
        return _Cursor(self)

    def run(self, sql: Any, parameters: Any) -> Result:
        """Runs a statement under the rules of the branch."""
        text = sql.decode() if isinstance(sql, bytes) else str(sql)
        if parameters is not None and not parameters:
            text %= ()  # the branch leaves %% as it is if there are no parameters
        elif parameters:
            text = text.replace("_binary %s", "%s")  # asyncmy writes this prefix itself
        try:
            if (found := SAVEPOINT.fullmatch(text)) is not None:
                self._savepoint(found[1], found[2])
                return Result(rowcount=0)
            if self.is_setting_up and _SET.match(text):
                self._bridge(_configure, text, _plain(parameters or ()))
                return Result(rowcount=0)
            result: Result = self._bridge(_run, text, _plain(parameters or ()))
        except asyncmy.errors.MySQLError as error:
            raise translated(error, self.wrapper.Database) from error
        return result

    def _savepoint(self, command: str, name: str) -> None:
        self._bridge(_savepoint, command, name)
        if command == "SAVEPOINT":
            self._savepoints[name] = len(self.pending)
        elif command.startswith("ROLLBACK"):
            del self.pending[self._savepoints[name] :]


class _Cursor(Cursor):
    """Like the cursors of Django's drivers, it returns row counts, and tuples of rows."""

    def execute(self, sql: Any, parameters: Any = None) -> Any:
        return super().execute(sql, parameters).rowcount

    def executemany(self, sql: Any, rows: Any) -> Any:
        return super().executemany(sql, rows).rowcount

    def fetchmany(self, size: int | None = None) -> Sequence[tuple[Any, ...]]:
        return tuple(super().fetchmany(size))

    def fetchall(self) -> Sequence[tuple[Any, ...]]:
        return tuple(super().fetchall())

    def callproc(self, name: str, arguments: Sequence[Any] = ()) -> Sequence[Any]:
        self.execute(f"CALL {name}({', '.join('%s' for _ in arguments)})", arguments)
        return arguments


def translated(error: Exception, driver: Any) -> Exception:
    """Returns the error that the module `driver` raises for the same message of the server."""
    name = type(error).__name__
    if driver.__name__ == "MySQLdb" and error.args:
        name = _IN_MYSQLCLIENT.get(error.args[0], name)
    kind: type[Exception] = getattr(driver, name, driver.Error)
    return kind(*error.args)


async def _run(branch: MariaDbBranch, sql: str, parameters: Any) -> Result:
    _require_no_failure(branch)
    with WatchedStatement(branch, sql, parameters, kind_of_contention):
        rows = await branch.fetch(sql, parameters)
    done = _session(branch).outcome
    times = {at for at, column in enumerate(done.description or ()) if column[1] == FIELD_TYPE.TIME}
    if times:
        rows = [tuple(_time(value) if at in times else value for at, value in enumerate(row)) for row in rows]
    return Result(rows, done.description, done.rowcount, done.lastrowid)


async def _savepoint(branch: MariaDbBranch, command: str, name: str) -> None:
    session = _session(branch)
    if not command.startswith("ROLLBACK"):
        _require_no_failure(branch)
    try:
        sql = f"{command} {name}"
        if branch.rollbacks is None:
            await session.run(sql)
        else:
            await branch.rollbacks.run(sql, lambda: session.run(sql))
    except BaseException as error:
        branch.failure = branch.failure or error  # after a deadlock, the savepoint is gone with the transaction
        raise
    branch.failure = None


async def _configure(branch: MariaDbBranch, sql: str, parameters: Any = ()) -> None:
    """Changes settings of the session, which is reset before the next branch uses it."""
    branch.leaves = True
    await _session(branch).run(sql, parameters)


def _require_no_failure(branch: MariaDbBranch) -> None:
    """Raises the error of an earlier statement again, so that Django sees a database error, as on PostgreSQL."""
    if branch.failure is not None:
        raise asyncmy.errors.InternalError(
            0, "an earlier statement of this branch failed: to continue after an error, use an atomic() block"
        ) from branch.failure


def _session(branch: MariaDbBranch) -> Any:
    session = branch._runs  # noqa: SLF001  # operations themselves must not set savepoints
    if session is None:
        raise used_too_late(branch)
    return session


def _time(value: object) -> object:
    return typecast_time(str(value)) if isinstance(value, timedelta) else value


def _plain(value: Any) -> Any:
    """Replaces instances of subclasses, such as `SafeString` and `TextChoices`: asyncmy converts by the exact type."""
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return tuple(map(_plain, value))
    if isinstance(value, Enum) and isinstance(value, int | str):
        return value.value
    if isinstance(value, str):
        return str.__str__(value)
    return bytes(value) if isinstance(value, memoryview | bytearray) else value
