"""The cursors that `SqliteBranch.execute` returns. They are APSW's, but report to their branch and hold its mutex."""

from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NoReturn

import apsw

if TYPE_CHECKING:
    from .branch import SqliteBranch


class BranchCursor(apsw.Cursor):
    """Reports to the branch the further statements that an operation runs on the cursor itself."""

    branch: "SqliteBranch"

    @property
    def rowcount(self) -> NoReturn:
        """Explains that only `sqlite3` has this attribute."""
        raise _only_in_sqlite3("rowcount", "changes")

    @property
    def lastrowid(self) -> NoReturn:
        """Explains that only `sqlite3` has this attribute."""
        raise _only_in_sqlite3("lastrowid", "last_insert_rowid")

    def watch_rows(self) -> None:
        """Makes this a `_RowWatchingCursor`. That is not the default, because it reads rows several times slower."""
        self.__class__ = _RowWatchingCursor

    def finish(self) -> None:
        """Runs the statement to its end, and keeps its rows for the thread that is about to read them."""
        rows = deque(self)
        self.__class__ = _FinishedCursor
        vars(self)["_rows"] = rows

    def execute(self, statements: str, bindings: Any = None, **options: Any) -> apsw.Cursor:
        """Runs further SQL on this cursor."""
        if ";" in statements.rstrip("; \n"):
            self.watch_rows()
        with self.branch.mutex:
            self.branch.statement = statements, bindings
            return self._run(super().execute, statements, bindings, options)

    def executemany(self, statements: str, sequenceofbindings: Any, **options: Any) -> apsw.Cursor:
        """Runs the SQL once for each set of parameters."""
        is_lazy = not isinstance(sequenceofbindings, list | tuple)
        rows = self.branch.mutex.watched(sequenceofbindings) if is_lazy else sequenceofbindings
        self.watch_rows()
        with self.branch.mutex:
            self.branch.statement = statements, ()
            return self._run(super().executemany, statements, rows, options)

    def _run(self, run: Callable[..., object], sql: str, bindings: Any, options: Mapping[str, Any]) -> apsw.Cursor:
        self.branch.live_connection()
        self.branch.note_start(sql, is_direct=True)
        try:
            run(sql, bindings, **options)
        except apsw.ConstraintError as error:
            self.branch.note_failure(error)
            raise
        self.branch.note_success(sql)
        return self


class _RowWatchingCursor(BranchCursor):
    """For a shared branch, or for several statements: reading past one statement's last row runs the next one."""

    def __next__(self) -> Any:
        mutex = self.branch.mutex
        if not mutex.lock.acquire(False):  # `with mutex` would be slower, and this runs for every row
            mutex.wait()
        try:
            return apsw.Cursor.__next__(self)
        except apsw.ConstraintError as error:
            self.branch.note_failure(error)
            raise
        finally:
            mutex.lock.release()

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchall(self) -> list[Any]:
        return list(self)

    def get_description(self) -> Any:
        with self.branch.mutex:
            return super().get_description()

    getdescription = get_description

    @property
    def description(self) -> Any:  # type: ignore[override]  # APSW's stubs wrongly declare it writable
        with self.branch.mutex:
            return super().description

    def close(self, force: bool = False) -> None:
        with self.branch.mutex:
            super().close(force)

    @property
    def get(self) -> Any:
        try:
            with self.branch.mutex:
                return super().get
        except apsw.ConstraintError as error:
            self.branch.note_failure(error)
            raise


class _FinishedCursor(_RowWatchingCursor):
    """Returns the rows that `finish` has read."""

    _rows: deque[tuple[Any, ...]]

    def __next__(self) -> Any:
        if not self._rows:
            raise StopIteration
        return self._rows.popleft()

    @property
    def get(self) -> Any:
        values = [row[0] if len(row) == 1 else row for row in self]
        return values if len(values) > 1 else next(iter(values), None)

    def _run(self, run: Callable[..., object], sql: str, bindings: Any, options: Mapping[str, Any]) -> apsw.Cursor:
        self.watch_rows()
        return self._run(run, sql, bindings, options)


def _only_in_sqlite3(attribute: str, function: str) -> AttributeError:
    return AttributeError(
        f"a SQLite branch uses APSW, whose cursors have no {attribute}: add RETURNING to the statement, or call "
        f'branch.one("SELECT {function}()")[0] directly after it'
    )
