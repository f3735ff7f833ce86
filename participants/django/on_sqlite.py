"""Lends Django an SQLite branch, with the SQL functions and the conversions that Django adds to `sqlite3`."""

import sqlite3
from collections.abc import Mapping
from typing import Any, Final
from weakref import WeakSet

import apsw
from django.db.backends.base.operations import BaseDatabaseOperations
from django.db.backends.sqlite3._functions import register as register_functions
from django.db.backends.sqlite3.base import FORMAT_QMARK_REGEX

from ..sqlite import dbapi
from ..sqlite.branch import SqliteBranch
from ..sqlite.manager import SqliteManager
from ..sqlite.schema import GUARD_MESSAGE
from ..sqlite.store import Store
from .driver import SAVEPOINT, Driver, Result
from .sqlite_locks import enable_select_for_update

_has_functions: Final[WeakSet[apsw.Connection]] = WeakSet()


class DjangoSqliteManager(SqliteManager):
    """Defines Django's SQL functions from the start. A check constraint may need them when a branch is committed."""

    def _new_store(self, *, is_reopening: bool = False) -> Store:
        store = super()._new_store(is_reopening=is_reopening)
        store.use(_define_functions)
        return store


class SqliteDriver(Driver):
    """Stands in for a connection of `sqlite3`."""

    native_error = apsw.Error

    def __init__(self, wrapper: Any, branch: SqliteBranch) -> None:
        super().__init__(wrapper, branch.savepoints.pending)
        self._branch, self._connection = branch, dbapi.Connection(branch)
        self._savepoints: dict[str, str] = {}
        """The branch's name for each of Django's savepoints."""
        self._failure: BaseException | None = None

    def set_up(self) -> None:
        """Defines the SQL functions. The option `init_command` is ignored: the participant chooses its own pragmas."""
        with self._branch.mutex:
            _define_functions(self._branch.live_connection())
        enable_select_for_update(self.wrapper)
        self.wrapper.ops.last_executed_query = BaseDatabaseOperations(self.wrapper).last_executed_query

    def count_queued(self) -> int:
        """Adds the events, which SQLite writes at once instead of queuing them."""
        return super().count_queued() + self._branch.published

    def finish(self, *, has_hooks: bool) -> None:  # noqa: ARG002  # the worker sees the hooks itself
        """Raises an error that the function must not have handled."""
        if self._failure is not None:
            raise self._failure

    def getlimit(self, category: int) -> int:
        """Returns one of SQLite's limits."""
        with self._branch.mutex:
            return self._branch.live_connection().limit(category)

    def run(self, sql: Any, parameters: Any) -> Result:
        """Runs a statement, and converts its columns by their declared types."""
        with self._branch.mutex:
            return self._run(sql, parameters)

    def _run(self, sql: Any, parameters: Any) -> Result:
        if (found := SAVEPOINT.fullmatch(sql)) is not None:
            self._savepoint(found[1], found[2])
            return Result()
        if self.is_setting_up and sql.lstrip().upper().startswith("PRAGMA"):
            return Result()
        if isinstance(parameters, Mapping):
            sql %= {name: f":{name}" for name in parameters}
        elif parameters is not None:
            sql = FORMAT_QMARK_REGEX.sub("?", sql).replace("%%", "%")
        try:
            cursor = self._connection.execute(sql, parameters or ())
        except sqlite3.Error as error:
            if GUARD_MESSAGE in str(error):
                # SQLite reports a locked row as a violated constraint, which code would take for a duplicate key.
                self._failure = self._failure or error.__cause__
                raise sqlite3.OperationalError(str(error)) from error.__cause__
            if not isinstance(error.__cause__, apsw.ConstraintError | apsw.SQLError | apsw.MismatchError):
                self._failure = self._failure or error.__cause__  # such as a full disk, or the time limit
            raise
        types = [(declared or "").partition("(")[0].partition(" ")[0].upper() for declared in cursor.declared_types]
        rows = [tuple(map(_converted, row, types, strict=True)) for row in cursor]
        return Result(rows, cursor.description, cursor.rowcount, cursor.lastrowid)

    def _savepoint(self, command: str, name: str) -> None:
        savepoints = self._branch.savepoints
        if command == "RELEASE SAVEPOINT":
            savepoints.release(self._savepoints.pop(name))
            return
        if command != "SAVEPOINT":
            savepoints.roll_back(self._savepoints[name])  # which also releases it, whereas Django expects it to remain
        self._savepoints[name] = savepoints.create()


def _converted(value: object, declared_type: str) -> object:
    """Applies the converter that Django has registered with `sqlite3`, which takes the value as bytes."""
    convert = sqlite3.converters.get(declared_type)
    if convert is None or value is None:
        return value
    return convert(value if isinstance(value, bytes) else str(value).encode())


def _define_functions(db: apsw.Connection) -> None:
    if db not in _has_functions:
        register_functions(_Functions(db))
        _has_functions.add(db)


class _Functions:
    """The methods of a `sqlite3` connection with which Django defines its functions."""

    def __init__(self, db: apsw.Connection) -> None:
        self._db, self.execute = db, db.execute

    def create_function(self, name: str, count: int, function: Any, *, deterministic: bool = False) -> None:
        self._db.create_scalar_function(name, function, count, deterministic=deterministic)

    def create_aggregate(self, name: str, count: int, kind: Any) -> None:
        self._db.create_aggregate_function(
            name, lambda: (_Aggregate(kind), _Aggregate.step, _Aggregate.finalize), count
        )


class _Aggregate:
    """Runs one of Django's aggregates as `sqlite3` does: over no rows, the result is NULL, and `kind` is not asked."""

    def __init__(self, kind: Any) -> None:
        self._aggregate, self._has_rows = kind(), False

    def step(self, *values: Any) -> None:
        self._has_rows = True
        self._aggregate.step(*values)

    def finalize(self) -> Any:
        return self._aggregate.finalize() if self._has_rows else None
