"""A DB-API connection on an SQLite branch, for libraries that are written for the `sqlite3` module.

It has no transaction control of its own, because the participant ends the transaction. Errors are those of `sqlite3`,
with apsw's as their `__cause__`. Each statement's rows are read at once.
"""

import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakKeyDictionary

import apsw

from .for_update import KEY_PREFIX, lock_rows

if TYPE_CHECKING:
    from .branch import SqliteBranch

Parameters = Sequence[Any] | Mapping[str, Any]

_ERRORS: Final[dict[type[Exception], type[sqlite3.Error]]] = {
    apsw.ConstraintError: sqlite3.IntegrityError,
    apsw.MismatchError: sqlite3.IntegrityError,
    apsw.BindingsError: sqlite3.ProgrammingError,
    apsw.TooBigError: sqlite3.DataError,
    apsw.AuthError: sqlite3.DatabaseError,
    apsw.CorruptError: sqlite3.DatabaseError,
}
"""Any other error of apsw is an `OperationalError`."""

_STORED_AS_THEY_ARE: Final = frozenset({int, float, str, bytes, bool, type(None)})

_functions: Final[WeakKeyDictionary[apsw.Connection, set[tuple[str, int]]]] = WeakKeyDictionary()
"""The functions that each connection has already. Defining one again would discard all compiled statements."""


class Connection:
    """The part of `sqlite3.Connection` that works inside a branch."""

    def __init__(self, branch: "SqliteBranch") -> None:
        self.branch = branch

    def cursor(self) -> Cursor:
        """Returns a new cursor."""
        return Cursor(self)

    def execute(self, sql: str, parameters: Parameters = ()) -> Cursor:
        """Runs a statement on a new cursor."""
        return self.cursor().execute(sql, parameters)

    def create_function(
        self, name: str, count: int, function: Callable[..., Any], *, deterministic: bool = False
    ) -> None:
        """Defines an SQL function for this and all later branches. The first definition of a name stays."""
        with self.branch.mutex, _translated_errors():
            db = self.branch.live_connection()
            if (name.lower(), count) not in (defined := _functions.setdefault(db, set())):
                try:
                    db.create_scalar_function(name, function, count, deterministic=deterministic)
                except apsw.BusyError:  # this would count as a locked database, and be retried
                    raise sqlite3.OperationalError(
                        f"SQLite cannot replace its function {name}() while a query has unread rows: open the session "
                        "before you run other SQL on the branch, or give the function a new name"
                    ) from None
                defined.add((name.lower(), count))

    def close(self) -> None:
        """Does nothing: the connection belongs to the participant."""


class Cursor:
    """Behaves like `sqlite3.Cursor`. declared_types: for each column of the result, its type in the schema, or None."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.description: tuple[tuple[Any, ...], ...] | None = None
        self.declared_types: tuple[str | None, ...] = ()
        self.rowcount, self.arraysize = -1, 1
        self.lastrowid: int | None = None
        self._rows: deque[tuple[Any, ...]] = deque()
        self._writes = False

    def execute(self, sql: str, parameters: Parameters = ()) -> Self:
        """Runs a statement. Placeholders are ? or :name."""
        branch = self.connection.branch
        self.description, self.declared_types, self.rowcount, self._writes = None, (), -1, False
        self._rows.clear()
        with branch.mutex, _translated_errors():  # the next statement of any thread replaces the count and the row ID
            self._rows.extend(branch.execute_traced(sql, _adapted(parameters), self._describe))
            db = branch.live_connection()
            self.rowcount, self.lastrowid = db.changes() if self._writes else -1, db.last_insert_rowid()
            self._lock_marked_rows()
        return self

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Self:
        """Runs a statement for each of `rows`."""
        self.rowcount = sum(self.execute(sql, row).rowcount for row in rows)
        return self

    def fetchone(self) -> tuple[Any, ...] | None:
        """Returns the next row, or None."""
        return self._rows.popleft() if self._rows else None

    def fetchmany(self, size: int | None = None) -> list[tuple[Any, ...]]:
        """Returns up to `size` rows."""
        return [self._rows.popleft() for _ in range(min(self.arraysize if size is None else size, len(self._rows)))]

    def fetchall(self) -> list[tuple[Any, ...]]:
        """Returns the remaining rows."""
        return self.fetchmany(len(self._rows))

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return iter(self.fetchone, None)

    def close(self) -> None:
        """Discards the remaining rows."""
        self._rows.clear()

    def _lock_marked_rows(self) -> None:
        """Takes the locks that an ORM has requested through extra columns, and hides those columns."""
        if self.description and self.description[-1][0].startswith(KEY_PREFIX):
            width = lock_rows(self.connection.branch, [column[0] for column in self.description], self._rows)
            self.description, self.declared_types = self.description[:width], self.declared_types[:width]
            self._rows = deque(row[:width] for row in self._rows)

    def _describe(self, cursor: apsw.Cursor, _sql: str, _parameters: object) -> bool:
        """Called before a statement runs. Afterwards, apsw cannot describe a result that has no rows."""
        columns = cursor.get_description()
        self.description = tuple((name, *[None] * 6) for name, _ in columns) or None
        self.declared_types = tuple(declared for _, declared in columns)
        self._writes = not cursor.is_readonly
        return True


def _adapted(parameters: Parameters) -> Any:
    """Applies the adapters that are registered with `sqlite3`, for example for dates and decimals."""
    if isinstance(parameters, Mapping):
        return dict(zip(parameters, _adapted(list(parameters.values())), strict=True))
    return [
        value if type(value) in _STORED_AS_THEY_ARE else sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
        for value in parameters
    ]


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except apsw.Error as error:
        raise _ERRORS.get(type(error), sqlite3.OperationalError)(str(error)) from error
