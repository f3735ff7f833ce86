"""Detects a ROLLBACK that the server has rejected, if the resulting error was then ignored.

The server rejects ROLLBACK in an XA transaction. A stored procedure's CONTINUE HANDLER swallows that error like any
other, so the work that the procedure meant to undo would be committed. The session's statement counter is the only
trace, because it also counts failed statements. ROLLBACK TO SAVEPOINT and XA ROLLBACK have their own counters.
"""

import re
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

IGNORED_ROLLBACK: Final = (
    "the branch tried to run ROLLBACK, possibly in a stored procedure, and ignored the server's error. Use SIGNAL to "
    "report a failure, or ROLLBACK TO SAVEPOINT to undo part of the work"
)

_SAVEPOINT: Final = re.compile(
    r"(?:\s|/\*.*?\*/|(?:--|#)[^\n]*\n)*+(?:(?P<sets>SAVEPOINT)|ROLLBACK\s+(?:WORK\s+)?TO(?:\s+SAVEPOINT\b)?)\s*"
    r"""(?P<name>`[^`]+`|"[^"]+"|[\w$]+)""",
    re.IGNORECASE | re.DOTALL,
)
_MAY_ROLL_BACK: Final = re.compile(r"\b(?:CALL|EXECUTE|ROLLBACK)\b", re.IGNORECASE)
_SEARCHED_CHARACTERS: Final = 1000
"""A bulk INSERT can have megabytes, and the keywords are near the start of a statement."""


class RollbackCounter:
    """Counts the ROLLBACK statements of one session. rows: runs a query in that session.

    An application that handles a procedure's failure with `session.rollback()` returns to a savepoint, which does undo
    the procedure's work. The ROLLBACK statements since that savepoint then no longer count.
    """

    def __init__(self, rows: Callable[[str], Awaitable[Sequence[tuple[Any, ...]]]]) -> None:
        self._rows = rows
        self._total: int | None = None
        """The server's counter when it was last read. None until `start`."""
        self._may_have_changed = False
        self._ignored = 0
        self._ignored_at_savepoint: dict[str, int] = {}

    async def start(self) -> None:
        """Starts counting."""
        self._total = await self._read()

    async def before_call(self) -> None:
        """Starts counting at the first CALL, for a branch in which no other statement can attempt a ROLLBACK."""
        if self._total is None:
            await self.start()
        self._may_have_changed = True

    def before(self, sql: str) -> Coroutine[Any, Any, None] | None:
        """Call this before each statement. If it returns a coroutine, run that before the statement too."""
        if (found := _SAVEPOINT.match(sql)) is not None:
            name = found["name"].strip('`"').lower()
            return self._set_savepoint(name) if found["sets"] else self._roll_back_to(name)
        if _MAY_ROLL_BACK.search(sql, 0, _SEARCHED_CHARACTERS):
            self._may_have_changed = True
        return None

    async def has_ignored_rollback(self) -> bool:
        """Whether a ROLLBACK since `start` has had no effect."""
        await self._update()
        return self._ignored > 0

    async def _set_savepoint(self, name: str) -> None:
        if self._may_have_changed:  # ORMs set many savepoints, and the query takes about half a millisecond
            await self._update()
        self._ignored_at_savepoint[name] = self._ignored

    async def _roll_back_to(self, name: str) -> None:
        await self._update()
        self._ignored = self._ignored_at_savepoint.get(name, 0)  # a procedure may have set the savepoint

    async def _update(self) -> None:
        if self._total is not None:
            total = await self._read()
            self._ignored += total - self._total
            self._total, self._may_have_changed = total, False

    async def _read(self) -> int:
        return sum(int(count) for _, count in await self._rows("SHOW SESSION STATUS LIKE 'Com_rollback'"))
