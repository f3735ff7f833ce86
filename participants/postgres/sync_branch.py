"""`SyncPostgresBranch`, the branch that a plain function receives in its thread."""

import inspect
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, overload

from ..calls.bridge import Bridge
from ..calls.sync_branch import SyncBranch

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from .branch import PostgresBranch


def collected(rows: Iterable[Any]) -> Sequence[Any]:
    """Returns rows of parameters in a form that can be read twice. A generator may reuse one list for all rows."""
    return rows if isinstance(rows, list | tuple) else [tuple(row) if isinstance(row, list) else row for row in rows]


class SyncPostgresBranch(SyncBranch["PostgresBranch"]):
    """The methods of `PostgresBranch`, without `await`. Placeholders are $1, $2 and so on."""

    @property
    def connection(self) -> Any:
        """The asyncpg connection with blocking methods, such as `copy_records_to_table`. See `PostgresBranch`."""
        if self._bridge.on_loop:
            return self.async_branch.connection
        return _on_loop(self._bridge, lambda: self.async_branch.connection, self.before_sql)

    def execute(self, query: str, *arguments: Any) -> str:
        """Runs SQL, and returns the last command tag, such as `UPDATE 1`. Several statements can take no arguments."""
        if isinstance(query, str) and self.async_branch.must_come_first(query) and not self._bridge.on_loop:
            return self._bridge.run(partial(self.async_branch.execute, query, *arguments))  # skips `before_sql`
        return self._statement(self.async_branch.execute, query, *arguments)

    def executemany(self, query: str, rows: Sequence[Sequence[Any]]) -> None:
        """Runs one statement for each of `rows`."""
        # A generator may block, or use the branch itself, so it must run in this thread.
        return self._statement(self.async_branch.executemany, query, collected(rows))

    def fetch(self, query: str, *arguments: Any) -> list[Any]:
        """Runs a query, and returns all rows."""
        return self._statement(self.async_branch.fetch, query, *arguments)

    def fetchrow(self, query: str, *arguments: Any) -> Any:
        """Runs a query, and returns the first row, or None."""
        return self._statement(self.async_branch.fetchrow, query, *arguments)

    def fetchval(self, query: str, *arguments: Any) -> Any:
        """Runs a query, and returns the first column of the first row, or None."""
        return self._statement(self.async_branch.fetchval, query, *arguments)

    def prepare(self, query: str, *, name: str | None = None) -> Any:
        """Returns a prepared statement with blocking methods, which the connection caches for later branches."""
        if self._bridge.on_loop:
            return self.async_branch.prepare(query, name=name)
        return _on_loop(self._bridge, lambda: self.async_branch.prepare(query, name=name), self.before_sql)

    def transaction(self) -> AbstractContextManager[None]:
        """Sets a savepoint. If the block raises, its statements and events are rolled back; the branch continues."""
        return self._block("transaction", lambda: _Savepoint(self))

    @overload
    def session(self) -> "AbstractContextManager[Session]": ...
    @overload
    def session[S: Session](self, factory: Callable[..., S]) -> AbstractContextManager[S]: ...
    def session(self, factory: Any = None) -> AbstractContextManager[Any]:
        """Opens a SQLAlchemy session in this transaction. The block ends with a flush, or a rollback if it raises.

        factory: your `sessionmaker`. The session gets its class, options and event listeners, but not its engine.
            A `scoped_session`, such as Flask's `db.session`, also refers to this session inside the block.
        """
        from ..sqlalchemy.sync_sessions import session_through

        return self._block(
            "session", lambda: session_through(self._bridge, self.async_branch.session_connection(), factory)
        )


class _Savepoint(AbstractContextManager[None]):
    def __init__(self, branch: SyncPostgresBranch) -> None:
        self._branch = branch

    def __enter__(self) -> None:
        self._block = self._branch.run_directly(self._entered)

    def __exit__(self, *error: object) -> None:
        self._branch.run_directly(lambda _: self._block.__aexit__(*error))

    @staticmethod
    async def _entered(branch: "PostgresBranch") -> Any:
        block = branch.transaction()
        await block.__aenter__()
        return block


def _on_loop(bridge: Bridge, get: Callable[[], Any], before_sql: Callable[[], None]) -> Any:
    """Calls `get` on the event loop, and awaits the result if it is a coroutine. Wraps the driver's objects."""

    async def awaited() -> Any:
        value = get()
        return await value if inspect.iscoroutine(value) else value

    before_sql()
    value = bridge.run(awaited)
    return _Blocking(bridge, value, before_sql) if hasattr(value, "fetch") else value


class _Blocking:
    """asyncpg's connection or one of its prepared statements, with methods that block."""

    def __init__(self, bridge: Bridge, target: Any, before_sql: Callable[[], None]) -> None:
        self._bridge, self._target, self._before_sql = bridge, target, before_sql

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if not callable(found) or self._bridge.on_loop:
            return found
        return lambda *arguments, **options: _on_loop(
            self._bridge, lambda: found(*arguments, **options), self._before_sql
        )
