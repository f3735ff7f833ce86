"""Lets the application's listeners on the classes `Engine` and `Pool` run in a `branch.session()` on SQLite.

They are written for a new connection of `sqlite3`, and usually set pragmas or begin a transaction. The participant has
already done both, and an operation may do neither, so those statements are skipped.
"""

import logging
import re
from collections.abc import Callable
from functools import cache
from typing import Any, Final

_log = logging.getLogger(__name__)

BEGIN: Final = re.compile(r"\s*BEGIN(?:\s+(?:DEFERRED|IMMEDIATE|EXCLUSIVE))?(?:\s+TRANSACTION)?[\s;]*", re.IGNORECASE)

_PRAGMA: Final = re.compile(r"\s*PRAGMA\s+(?:main\.)?(\w+)\s*(?:[=(][^;]*)?[\s;]*", re.IGNORECASE)
_HARMLESS_PRAGMAS: Final = frozenset(
    (
        "busy_timeout",
        "cache_size",
        "foreign_keys",
        "journal_mode",
        "journal_size_limit",
        "mmap_size",
        "optimize",
        "recursive_triggers",
        "synchronous",
        "temp_store",
        "wal_autocheckpoint",
    )
)
"""The participant chooses these itself, or they only affect performance."""

_ANSWERS: Final = {"foreign_keys": "SELECT 1", "journal_mode": "SELECT 'wal'"}
"""Listeners check these settings."""


def execute_setup(execute: Callable[..., Any], sql: str, parameters: Any = ()) -> Any:
    """Skips a listener's PRAGMA, such as `foreign_keys=ON`, because an operation cannot change settings."""
    if (pragma := _PRAGMA.fullmatch(sql)) is None:
        return execute(sql, parameters)
    name = pragma[1].lower()
    if name not in _HARMLESS_PRAGMAS:
        _warn_of_skipped_pragma(sql.strip())
    return execute(_ANSWERS.get(name, ""))


@cache
def _warn_of_skipped_pragma(sql: str) -> None:
    _log.warning("branch.session() has skipped a connect listener's %r: the participant's settings are fixed", sql)
