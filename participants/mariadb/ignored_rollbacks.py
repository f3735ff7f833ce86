"""Detects a ROLLBACK that the server has rejected, if the resulting error was then ignored.

The server rejects ROLLBACK in an XA transaction. A stored procedure's CONTINUE HANDLER swallows that error like any
other, so the work that the procedure meant to undo would be committed. The session's statement counter is the only
trace, because it also counts failed statements. ROLLBACK TO SAVEPOINT and XA ROLLBACK have their own counters.
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

IGNORED_ROLLBACK: Final = (
    "the branch tried to run ROLLBACK, possibly in a stored procedure, and ignored the server's error. Use SIGNAL to "
    "report a failure, or ROLLBACK TO SAVEPOINT to undo part of the work"
)

_STATEMENT: Final = re.compile(
    r"(?:\s|/\*.*?\*/|(?:--|#)[^\n]*\n)*+"
    r"(?:CALL\b|SAVEPOINT\s+`?(?P<set>[\w$]+)|ROLLBACK\s+(?:WORK\s+)?TO\s+(?:SAVEPOINT\s+)?`?(?P<restored>[\w$]+))",
    re.IGNORECASE | re.DOTALL,
)


class RollbackCounter:
    """Counts the ROLLBACK statements of one session. rows: runs a query in that session.

    An application that handles a procedure's failure with `session.rollback()` returns to a savepoint, which does undo
    the procedure's work. So each CALL that is undone in this way accounts for one ROLLBACK.
    """

    def __init__(self, rows: Callable[[str], Awaitable[Sequence[tuple[Any, ...]]]]) -> None:
        self._rows = rows
        self._at_start: int | None = None
        self._calls = self._undone_calls = 0
        self._calls_at_savepoint: dict[str, int] = {}

    def note(self, sql: str) -> None:
        """Follows the branch's procedure calls and savepoints."""
        if (found := _STATEMENT.match(sql)) is None:
            return
        if found["set"]:
            self._calls_at_savepoint[found["set"].lower()] = self._calls
        elif found["restored"]:
            undone = max(0, self._calls - self._calls_at_savepoint.get(found["restored"].lower(), self._calls))
            self._calls -= undone
            self._undone_calls += undone
        else:
            self._calls += 1

    async def start(self) -> None:
        """Starts counting. Later calls have no effect."""
        if self._at_start is None:
            self._at_start = await self._count()

    async def has_ignored_rollback(self) -> bool:
        """Whether a ROLLBACK since `start` has had no effect. False if counting has not started."""
        return self._at_start is not None and await self._count() > self._at_start + self._undone_calls

    async def _count(self) -> int:
        return sum(int(count) for _, count in await self._rows("SHOW SESSION STATUS LIKE 'Com_rollback'"))
