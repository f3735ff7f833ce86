"""Warns if a session on PostgreSQL relies on `session.commit()` to end its transaction-local settings.

In a branch, that commit only releases a savepoint. The settings stay in effect, and deferred triggers run later, with
whichever settings came last. This is harmless if all of the session's transactions use the same settings.
"""

import logging
import re
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Final

from sqlalchemy import Connection

from ..postgres.advisory_locks import report_session_lock
from .connection_events import listen_on

_log = logging.getLogger(__name__)

_SELECTS_TENANT: Final = re.compile(
    r"""\bset\s+local\s+"?(?:role\b|schema\b|search_path\b|session\s+authorization\b|(?!hnsw|ivfflat|pg_)\w+\.)"""
    r"|\bset_config\s*\((?!\s*'(?!role'|search_path')\w+')(?![^;]*,\s*false\s*\))"
)
"""Matches a local change of the role, the schema or a custom variable, but not one of a timeout, for example."""
_QUOTED: Final = re.compile(r"'[^']*'|\"[^\"]*\"")
_USES_TABLES: Final = re.compile(r"\b(?:insert|update|merge|call|from|table)\b")
_SEARCHED_CHARACTERS: Final = 1000


def watch_local_settings(connection: Connection, commits: Callable[[], int]) -> None:
    """Watches the statements on a session's connection. commits: returns how often the session has committed."""
    if connection.dialect.name == "postgresql":
        listen_on(connection, "after_cursor_execute", _Watch(commits).note)


class _Watch:
    """Compares the settings of the session's current transaction with those of its earlier ones."""

    def __init__(self, commits: Callable[[], int]) -> None:
        self._commits, self._seen_commits = commits, 0
        self._earlier: set[str] = set()
        self._current: set[str] = set()

    def note(self, _connection: Connection, _cursor: object, sql: str, parameters: Any, *_: object) -> None:
        if self._seen_commits != self._commits():
            self._seen_commits = self._commits()
            self._earlier |= self._current
            self._current = set()
        text = sql[:_SEARCHED_CHARACTERS].lower()
        report_session_lock(text)
        if ("local" in text or "set_config" in text) and _SELECTS_TENANT.search(text):
            values = list(parameters.values() if isinstance(parameters, Mapping) else parameters or ())
            if not any(value is False for value in values):  # `is_local` can be a parameter too
                self._current.add(repr(("".join(text.split()), _QUOTED.findall(sql), values)))
        elif not self._earlier <= self._current and _USES_TABLES.search(text):
            _warn()


@cache
def _warn() -> None:
    _log.warning(
        "a session has changed, or has not repeated, a SET LOCAL after session.commit(). In a branch, that call "
        "neither resets SET LOCAL nor runs deferred triggers, so statements and triggers can run for the wrong tenant, "
        "role or schema. Use a separate branch for each tenant. This warning is logged only once",
        stack_info=True,
    )
