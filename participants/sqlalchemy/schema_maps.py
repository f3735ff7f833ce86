"""Warns if a session writes with a `schema_translate_map` that it set before its last commit.

An ordinary session gets a new connection after each commit, which ends the connection's options. A session in a branch
keeps its connection. Resetting the map would silently move the writes of programs that rely on it, so this only warns.
"""

import logging
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Final

from sqlalchemy import Connection

from .connection_events import listen_on

_log = logging.getLogger(__name__)

_OPTION: Final = "schema_translate_map"


def watch_schema_map(connection: Connection, commits: Callable[[], int]) -> None:
    """Watches the options of a session's connection. commits: returns how often the session has committed."""
    watch = _Watch(connection.get_execution_options().get(_OPTION), commits)
    listen_on(connection, "set_connection_execution_options", watch.note_options)


class _Watch:
    """Remembers in which of the session's transactions the connection's map was set."""

    def __init__(self, engine_map: object, commits: Callable[[], int]) -> None:
        self._engine_map, self._commits = engine_map, commits
        self._map: object = None
        self._commits_when_set: int | None = None

    def note_options(self, connection: Connection, options: Mapping[str, Any]) -> None:
        if _OPTION not in options:
            return
        if self._commits_when_set is None:
            listen_on(connection, "after_cursor_execute", self._note_statement)
        self._map, self._commits_when_set = options[_OPTION] or None, self._commits()

    def _note_statement(
        self, _connection: Connection, _cursor: object, _sql: str, _parameters: object, context: Any, _many: bool
    ) -> None:
        if self._commits_when_set == self._commits() or _entries(self._map) == _entries(self._engine_map):
            return
        is_write = context is not None and (context.isinsert or context.isupdate or context.isdelete)
        if is_write and (context.execution_options.get(_OPTION) or None) is self._map:
            _warn()


def _entries(schemas: Any) -> dict[object, object]:
    """The entries of a map, without the alias for the default schema that SQLAlchemy adds when it uses the map."""
    return {name: schema for name, schema in (schemas or {}).items() if name != "_none"}


@cache
def _warn() -> None:
    _log.warning(
        "a session has written with a schema_translate_map that it set on its connection before session.commit(). In "
        "a branch, that call does not reset the map, so the write may have gone to the wrong schema. Set the map again "
        "after each commit, or set it on the engine. This warning is logged only once",
        stack_info=True,
    )
