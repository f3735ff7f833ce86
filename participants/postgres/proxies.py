"""Proxies for the asyncpg objects that a branch hands out, so that it sees their savepoints and locks."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from asyncpg.connection import _ConnectionProxy

from ..calls.write_recording import note_statement, note_write
from .savepoints import Savepoints, mentions_savepoints

_RUN_SQL: Final = frozenset({"copy_from_query", "execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval"})
_COPY_IN: Final = frozenset({"copy_records_to_table", "copy_to_table"})
_CHANGE_CODECS: Final = frozenset({"set_builtin_type_codec", "set_type_codec"})


class ConnectionProxy(_ConnectionProxy):  # type: ignore[misc]  # asyncpg has no type annotations
    """Behaves like `asyncpg.Connection`. The base class, which asyncpg's pool uses too, makes `isinstance` agree."""

    __slots__ = ("__weakref__", "_branch", "_savepoints", "_target")

    def __init__(self, branch: Any, connection: Any, savepoints: Savepoints) -> None:
        self._branch, self._target, self._savepoints = branch, connection, savepoints

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if name in _CHANGE_CODECS:
            self._branch.leaves = True  # later operations on this connection would encode their values differently
        if name in _COPY_IN:
            return partial(self._copy_in, found)
        if name not in _RUN_SQL:
            return found
        return partial(self._run, found)

    async def prepare(self, query: str, **options: Any) -> Any:
        """Prepare a statement as asyncpg does, and track the savepoints that running it sets or rolls back."""
        self._branch.note_side_effects(query)
        return watched(await self._target.prepare(query, **options), self._savepoints)

    def cursor(self, query: str, *arguments: Any, **options: Any) -> Any:
        """Returns asyncpg's cursor factory for `query`."""
        self._branch.note_side_effects(query)
        return self._target.cursor(query, *arguments, **options)

    def transaction(self, *, isolation: str | None = None, readonly: bool = False, deferrable: bool = False) -> Any:
        """Returns a block that sets a savepoint, as asyncpg does inside a transaction."""
        if isolation is not None or readonly or deferrable:
            raise ValueError("a savepoint has no options: begin the operation with SET TRANSACTION instead")
        return self._branch.transaction()

    def _run(self, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        query = arguments[0] if arguments else options.get("query", options.get("command", ""))
        self._branch.note_side_effects(query)
        # The coroutine may run later in a task of its own, which has the same blocks around it.
        note_statement(self._branch, query)
        return _run_named(self._savepoints, query, method, *arguments, **options)

    def _copy_in(self, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        note_write(self._branch)
        table = arguments[0] if arguments else options.get("table_name")
        # The driver sends different requests once it has cached the table's columns, so they cannot identify a retry.
        return _run_named(self._savepoints, f"COPY {table} FROM STDIN", method, *arguments, **options)


class _StatementProxy:
    """Behaves like asyncpg's `PreparedStatement`."""

    __slots__ = ("_savepoints", "_target")

    def __init__(self, statement: Any, savepoints: Savepoints) -> None:
        self._target, self._savepoints = statement, savepoints

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        return partial(_run_named, self._savepoints, self._target.get_query(), found) if name in _RUN_SQL else found


def _run_named(
    savepoints: Savepoints, query: str, method: Callable[..., Any], /, *arguments: Any, **options: Any
) -> Any:
    """Like `Savepoints.run`, but a report of a missing `await` names the method that the application has called."""
    coroutine: Any = savepoints.run(query, method, *arguments, **options)
    coroutine.__qualname__ = getattr(method, "__qualname__", coroutine.__qualname__)
    return coroutine


def watched(statement: Any, savepoints: Savepoints) -> Any:
    """A prepared statement, behind a proxy if it may concern savepoints."""
    return _StatementProxy(statement, savepoints) if mentions_savepoints(statement.get_query()) else statement
