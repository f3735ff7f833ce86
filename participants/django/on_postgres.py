"""Lends Django a PostgreSQL branch. psycopg converts the values, and the branch's asyncpg connection runs the SQL."""

import re
from collections.abc import Mapping, Sequence
from datetime import datetime, tzinfo
from functools import cache
from typing import Any, Final, NamedTuple, Self
from zoneinfo import ZoneInfo

import asyncpg
import psycopg
from django.conf import settings
from django.db.backends.postgresql.psycopg_any import get_adapters_template
from psycopg.adapt import AdaptersMap, Transformer
from psycopg.pq import DiagnosticField, Format, TransactionStatus
from psycopg.sql import Composable, Identifier, Literal
from psycopg.types.datetime import TimestamptzLoader

from ..postgres.branch import PostgresBranch
from ..postgres.savepoints import mentions_savepoints
from .async_bridge import Bridge
from .driver import Cursor, Driver, Result
from .postgres_statements import split
from .postgres_text import TextResult, fetch_text, may_return_rows

_PLACEHOLDER: Final = re.compile(r"%(?:\(([^)]+)\))?(.?)", re.DOTALL)

_DIAGNOSTICS: Final = {
    DiagnosticField.SEVERITY: "severity",
    DiagnosticField.SQLSTATE: "sqlstate",
    DiagnosticField.MESSAGE_PRIMARY: "message",
    DiagnosticField.MESSAGE_DETAIL: "detail",
    DiagnosticField.MESSAGE_HINT: "hint",
    DiagnosticField.CONTEXT: "context",
    DiagnosticField.SCHEMA_NAME: "schema_name",
    DiagnosticField.TABLE_NAME: "table_name",
    DiagnosticField.COLUMN_NAME: "column_name",
    DiagnosticField.DATATYPE_NAME: "data_type_name",
    DiagnosticField.CONSTRAINT_NAME: "constraint_name",
}
"""The attribute of asyncpg's errors for each field of psycopg's `diag`."""

_UTC: Final = frozenset({"UTC", "Etc/UTC"})


class _Info(NamedTuple):
    """The fields of psycopg's `ConnectionInfo` that Django packages read."""

    transaction_status: TransactionStatus
    server_version: int
    backend_pid: int


class PostgresDriver(Driver):
    """Stands in for a psycopg connection. It is also an adaptation context, in which types can be registered."""

    native_error = asyncpg.PostgresError
    connection = None
    """An adaptation context may have a connection of psycopg."""

    def __init__(self, wrapper: Any, branch: PostgresBranch, bridge: Bridge) -> None:
        super().__init__(wrapper, branch.events)
        self._branch, self._bridge = branch, bridge
        self._zone = str(wrapper.timezone_name or "")
        self.adapters = AdaptersMap(_adapters(settings.USE_TZ, wrapper.timezone, self._zone))
        self._last_sql: str | None = None
        self._has_failed = False
        """The last statement failed, so the transaction accepts only a rollback."""

    @property
    def info(self) -> _Info:
        """The state of the connection."""
        status = TransactionStatus.INERROR if self._has_failed else TransactionStatus.INTRANS
        return _Info(status, self.wrapper.pg_version, self._branch.driver_connection().get_server_pid())

    def set_up(self) -> None:
        """Applies the options `isolation_level` and `assume_role`. The time zone is set with the first statement."""
        wrapper, options = self.wrapper, self.wrapper.settings_dict["OPTIONS"]
        version = self._branch.driver_connection().get_server_version()
        wrapper.pg_version = version.major * 10_000 + version.micro
        wrapper.create_cursor = lambda _name=None: _Cursor(self)
        wrapper.ops.compose_sql = self.render
        wrapper.ops.last_executed_query = lambda *_arguments: self._last_sql
        wrapper.isolation_level = psycopg.IsolationLevel(options.get("isolation_level", 2))
        if "isolation_level" in options:
            self.run(f"SET TRANSACTION ISOLATION LEVEL {wrapper.isolation_level.name.replace('_', ' ')}", None)
        if options.get("assume_role"):
            self.run("SET LOCAL ROLE %s", [options["assume_role"]])

    def finish(self, *, has_hooks: bool) -> None:
        """Makes a branch with hooks prepare."""
        self._branch.wrote = self._branch.wrote or has_hooks

    def run(self, sql: Any, parameters: Any) -> Result:
        """Runs a script, and returns the result of its first statement."""
        return self.run_all(sql, parameters)[0]

    def run_all(self, sql: Any, parameters: Any) -> list[Result]:
        """Runs a script, and returns a result for each statement."""
        self._last_sql = script = self.render(sql, parameters)
        return [self._run_one(statement) for statement in split(script)]

    def _run_one(self, statement: str) -> Result:
        """Runs a statement, and loads its rows as psycopg does."""
        try:
            result: TextResult = self._bridge(_run, statement, self._zone)
        except asyncpg.PostgresError as error:
            self._has_failed = True
            raise _translated(error) from error
        self._has_failed = False
        count = result.tag.rpartition(" ")[2]
        rowcount = int(count) if count.isdigit() else len(result.rows) if result.columns else -1
        transformer = Transformer(self.adapters)
        loaders = [transformer.get_loader(column.type_code, Format.TEXT) for column in result.columns]
        rows = [
            tuple(None if value is None else loader.load(value) for loader, value in zip(loaders, row, strict=True))
            for row in result.rows
        ]
        return Result(rows, result.columns or None, rowcount)

    def render(self, sql: Any, parameters: Any) -> str:
        """Returns the statement with its parameters as literals, as Django sends it by default."""
        transformer = Transformer(self.adapters)
        if isinstance(sql, Composable):
            sql = sql.as_bytes(transformer)
        text = sql.decode() if isinstance(sql, bytes) else str(sql)
        if parameters is None:
            return text
        named = isinstance(parameters, Mapping)
        if not named and (isinstance(parameters, str | bytes) or not isinstance(parameters, Sequence)):
            raise TypeError(f"query parameters must be a sequence or a mapping, not {type(parameters).__name__}")
        used = 0

        def fill(found: re.Match[str]) -> str:
            nonlocal used
            if found[0] == "%%":
                return "%"
            if found[2] not in ("s", "b", "t"):
                raise psycopg.ProgrammingError(f"{found[0]!r} is not a placeholder: write %s, or %% for a percent sign")
            if named != (found[1] is not None):
                raise TypeError("use %s with a sequence of parameters, and %(name)s with a mapping")
            try:
                value = parameters[found[1] if named else used]
            except LookupError:
                raise psycopg.ProgrammingError(f"no parameter was given for the placeholder {found[0]}") from None
            used += 1
            return Literal(value).as_bytes(transformer).decode()

        text = _PLACEHOLDER.sub(fill, text)
        if not named and used != len(parameters):
            raise psycopg.ProgrammingError(f"the query has {used} placeholders, but {len(parameters)} parameters")
        return text


class _Cursor(Cursor):
    connection: PostgresDriver
    _later_results: Sequence[Result] = ()

    def execute(self, sql: Any, parameters: Any = None) -> Self:
        self._show(Result())
        first, *later = self.connection.run_all(sql, parameters)
        self._show(first, later)
        return self

    def nextset(self) -> bool | None:
        if not self._later_results:
            return None
        self._show(self._later_results[0], self._later_results[1:])
        return True

    def _show(self, result: Result, later: Sequence[Result] = ()) -> None:
        super()._show(result)
        self._later_results = later

    def mogrify(self, sql: Any, parameters: Any = None) -> str:
        return self.connection.render(sql, parameters)

    def callproc(self, name: str | Identifier, arguments: Sequence[Any] | None = None) -> Sequence[Any] | None:
        function = self.mogrify(name if isinstance(name, Identifier) else Identifier(name)).replace("%", "%%")
        self.execute(f"SELECT * FROM {function}({', '.join('%s' for _ in arguments or ())})", arguments or ())  # noqa: S608
        return arguments

    def copy(self, *_arguments: Any, **_options: Any) -> None:
        raise psycopg.NotSupportedError("cursor.copy() is not available in an operation: use bulk_create()")


async def _run(branch: PostgresBranch, sql: str, zone: str) -> TextResult:
    # A rollback to a savepoint may revert the time zone, so it is checked before each statement. The server reports
    # every change, which makes the check free.
    is_query = may_return_rows(sql)
    connection = branch.driver_connection()
    current = connection.get_settings().TimeZone
    if zone and current != zone and not {current, zone} <= _UTC and (is_query or not _controls_transaction(sql)):
        await connection.execute(f"SET LOCAL TIME ZONE {Literal(zone).as_string()}")
    if is_query:
        with branch.watch(sql, ()):
            return await fetch_text(branch.driver_connection(sql), sql)
    return TextResult(await branch.execute(sql))


def _controls_transaction(sql: str) -> bool:
    """Whether a statement may have to run in a failed transaction."""
    return mentions_savepoints(sql.lstrip()[: len("SAVEPOINT ")])


@cache
def _adapters(use_tz: bool, result_zone: tzinfo | None, session_zone: str) -> AdaptersMap:
    """Django's adapters, for use without a connection, from which they would learn the session's time zone."""

    class Loader(TimestamptzLoader):
        def load(self, data: Any) -> datetime:
            zone = result_zone or (ZoneInfo(session_zone) if session_zone else None)
            return super().load(data).astimezone(zone).replace(tzinfo=result_zone)

    adapters = AdaptersMap(get_adapters_template(use_tz, result_zone))
    adapters.register_loader("timestamptz", Loader)
    return adapters


def _translated(error: Any) -> psycopg.Error:
    """The error that psycopg raises for the same message of the server."""
    fields = {int(field): getattr(error, name, None) for field, name in _DIAGNOSTICS.items()}
    info: dict[int, bytes | None] = {field: str(text).encode() for field, text in fields.items() if text is not None}
    for code in (str(error.sqlstate), f"{error.sqlstate!s:.2}000"):
        try:
            return psycopg.errors.lookup(code)(str(error), info=info)
        except KeyError:
            continue
    return psycopg.DatabaseError(str(error), info=info)
