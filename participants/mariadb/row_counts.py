"""Derives the row counts that Django and SQLAlchemy expect, which include rows that already had the new values.

Both libraries connect with the flag CLIENT_FOUND_ROWS, and would otherwise take an unchanged row for a missing one. The
participant's connections count changed rows, so the difference is read from the server's message, in any language.
"""

import re
from typing import Any, Final

_COMMENTS: Final = r"(?:\s|/\*.*?\*/|(?:--|#)[^\n]*)*+"
_UPDATE: Final = re.compile(rf"{_COMMENTS}(?:UPDATE|WITH)\b", re.IGNORECASE | re.DOTALL)
"""A statement that begins with WITH gets a message from the server only if it is an UPDATE."""
_UPSERT: Final = re.compile(
    rf"{_COMMENTS}INSERT\s++(?!IGNORE\b).*\bON\s+DUPLICATE\s+KEY\s+UPDATE\b", re.IGNORECASE | re.DOTALL
)
_MATCHED: Final = re.compile(rb"\D*(\d+)")
"""The server's message about an UPDATE begins with the matched rows."""
_RECORDS_AND_CHANGED: Final = re.compile(rb"\D*(\d+)\D+(\d+)")
"""The server's message about an upsert of several rows: the rows that it was given, and those that it changed."""


class Outcome:
    """The first result of the statement that `cursor` has just run, in the terms of the DB-API."""

    __slots__ = ("_changed", "_cursor", "_sql", "description", "lastrowid")

    def __init__(self, sql: str, cursor: Any) -> None:
        self._sql, self._cursor = sql, cursor
        # Copied, because the cursor moves on to a procedure's later results.
        self.description, self.lastrowid, self._changed = cursor.description, cursor.lastrowid, int(cursor.rowcount)

    @property
    def rowcount(self) -> int:
        """Computed on demand, so that only ORMs depend on the driver's private attribute."""
        if _UPDATE.match(self._sql) and (matched := _MATCHED.match(self._message())):
            return int(matched[1])
        if _UPSERT.match(self._sql):
            # A changed row counts twice, and an inserted or unchanged row once. A single row has no message.
            counts = _RECORDS_AND_CHANGED.match(self._message())
            return int(counts[1]) + int(counts[2]) if counts else max(self._changed, 1)
        return self._changed

    def _message(self) -> bytes:
        return self._cursor._result.message or b""  # noqa: SLF001  # the driver has no accessor
