"""The base of the objects that Django takes for a driver's connection and cursor, and that run SQL on a branch."""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, ClassVar, Final, NamedTuple, Self

_COMMENTS: Final = r"(?:\s|/\*(?!!|M!)(?:[^*]|\*(?!/))*+\*/)*+"
SAVEPOINT: Final = re.compile(rf"{_COMMENTS}((?:RELEASE |ROLLBACK TO )?SAVEPOINT) [\"`](s\d+_x\d+)[\"`]{_COMMENTS}")
"""The statements that Django sends for a nested `atomic` block. Tracing libraries add comments to them."""


class Result(NamedTuple):
    """The outcome of a statement, in the terms of the DB-API."""

    rows: Sequence[tuple[Any, ...]] = ()
    description: Sequence[Sequence[Any]] | None = None
    rowcount: int = -1
    lastrowid: int | None = None


class Driver(ABC):
    """Stands in for the connection of Django's `DatabaseWrapper`, which is `wrapper`, during one call."""

    native_error: ClassVar[type[Exception]]
    """The base class of the errors that the resource manager maps to refusals. They cause those that Django sees."""

    def __init__(self, wrapper: Any, pending: list[Any]) -> None:
        self.wrapper = wrapper
        self.pending = pending
        """What the call has queued for its commit. Rolling back to a savepoint removes the items added since."""
        self.is_setting_up = True
        """Whether statements come from `set_up` or a receiver of `connection_created`, and may change settings."""

    @abstractmethod
    def set_up(self) -> None:
        """Adapts `wrapper`, and applies the settings that Django applies to a new connection."""

    @abstractmethod
    def run(self, sql: Any, parameters: Any) -> Result:
        """Runs a statement, and raises the errors of Django's own driver. `parameters` is None if there are none."""

    def count_queued(self) -> int:
        """Returns a number that grows with each event and commit hook."""
        return len(self.pending)

    def finish(self, *, has_hooks: bool) -> None:  # noqa: B027
        """Called when the function has returned. A branch with commit hooks must not vote read-only."""

    def cursor(self, *_arguments: Any, **_options: Any) -> Cursor:
        """Returns a new cursor."""
        return Cursor(self)

    def close(self) -> None:  # noqa: B027
        """Does nothing, because the participant owns the connection."""


class Cursor:
    """A DB-API cursor. It holds the whole result of its last statement."""

    arraysize = 1

    def __init__(self, connection: Driver) -> None:
        self.connection = connection
        self._rows: Iterator[tuple[Any, ...]]
        self._show(Result())

    def execute(self, sql: Any, parameters: Any = None) -> Any:
        """Runs a statement."""
        self._show(Result())
        self._show(self.connection.run(sql, parameters))
        return self

    def executemany(self, sql: Any, rows: Iterable[Any]) -> Any:
        """Runs a statement once for each of `rows`."""
        self._show(Result())
        self.rowcount = sum(self.connection.run(sql, row).rowcount for row in rows)
        return self

    def fetchone(self) -> tuple[Any, ...] | None:
        """Returns the next row, or None."""
        return next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> Sequence[tuple[Any, ...]]:
        """Returns the next `size` rows."""
        return list(islice(self._rows, size or self.arraysize))

    def fetchall(self) -> Sequence[tuple[Any, ...]]:
        """Returns the remaining rows."""
        return list(self._rows)

    def close(self) -> None:
        """Discards the remaining rows."""
        self._rows = iter(())

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return self._rows

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _show(self, result: Result) -> None:
        self._rows = iter(result.rows)
        self.description, self.rowcount, self.lastrowid = result.description, result.rowcount, result.lastrowid
