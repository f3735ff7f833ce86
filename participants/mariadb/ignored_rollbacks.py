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

_SAVEPOINT: Final = re.compile(
    r"(?:\s|/\*.*?\*/|(?:--|#)[^\n]*\n)*+(?:(?P<sets>SAVEPOINT)|ROLLBACK\s+(?:WORK\s+)?TO(?:\s+SAVEPOINT\b)?)\s*"
    r"""(?P<name>`[^`]+`|"[^"]+"|[\w$]+)""",
    re.IGNORECASE | re.DOTALL,
)
_KEYWORD: Final = re.compile(r"\b(?:CALL|EXECUTE|ROLLBACK|SAVEPOINT)\b", re.IGNORECASE)
_SEARCHED_CHARACTERS: Final = 4000


def may_affect_rollbacks(sql: str) -> bool:
    """Whether a statement must go through `RollbackCounter.run`. Searching a bulk INSERT would take too long."""
    if len(sql) > _SEARCHED_CHARACTERS:
        return True
    return _KEYWORD.search(sql) is not None and not (sql.startswith("RELEASE ") and ";" not in sql)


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

    async def run[T](self, sql: str, send: Callable[[], Awaitable[T]]) -> T:
        """Runs the statement `sql` by calling `send`, and keeps track of savepoints."""
        found = _SAVEPOINT.match(sql)
        if found is None:
            self._may_have_changed = True
            return await send()
        if self._may_have_changed:  # ORMs set many savepoints, and the query takes about half a millisecond
            await self._update()
        result = await send()
        name = found["name"].strip('`"').lower()
        if found["sets"]:
            self._ignored_at_savepoint[name] = self._ignored
        else:  # the name is unknown if a procedure has set the savepoint
            self._ignored = self._ignored_at_savepoint.get(name, self._ignored)
        self._may_have_changed = ";" in sql  # further statements may follow in the same text
        return result

    async def has_ignored_rollback(self) -> bool:
        """Whether a ROLLBACK since `start` has had no effect."""
        await self._update()
        return self._ignored > 0

    async def _update(self) -> None:
        if self._total is not None:
            total = await self._read()
            self._ignored += total - self._total
            self._total, self._may_have_changed = total, False

    async def _read(self) -> int:
        return sum(int(count) for _, count in await self._rows("SHOW SESSION STATUS LIKE 'Com_rollback'"))
