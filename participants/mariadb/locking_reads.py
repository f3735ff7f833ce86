"""Recognizes locking reads, and warns where they protect less in an enlisted branch than in a local transaction.

These are only warnings, because released versions accept such branches, and the pattern can be harmless.
"""

import logging
import re
from functools import cache
from typing import Final

from .flavor import MARIADB, Flavor

_log = logging.getLogger(__name__)

FOR_UPDATE: Final = re.compile(r"\bFOR\s+UPDATE\b", re.IGNORECASE)
_SHARED: Final = re.compile(r"\b(?:LOCK\s+IN\s+SHARE\s+MODE|FOR\s+SHARE)\b", re.IGNORECASE)
_QUOTED: Final = re.compile(r"'(?:[^'\\]|\\.|'')*'|\"(?:[^\"\\]|\\.|\"\")*\"|`[^`]*`", re.DOTALL)
_COMMENT: Final = re.compile(r"/\*.*?(?:\*/|\Z)|--\s[^\n]*", re.DOTALL)
"""Also matches an unclosed comment. Otherwise, a string with many `/*` in it would take quadratic time."""
_FROM: Final = re.compile(r"\bFROM\b\s*(\S*)", re.IGNORECASE)
_START: Final = re.compile(
    r"(?:[\s(]|/\*.*?\*/|--[^\n]*\n)*+(SELECT|WITH|SAVEPOINT|UPDATE)\b", re.IGNORECASE | re.DOTALL
)

_SHARED_LOCK_WARNING: Final = (
    "an enlisted branch has taken a shared lock (LOCK IN SHARE MODE). MariaDB releases shared locks when the branch is "
    "prepared, so another transaction can change those rows before the branch commits. Use FOR UPDATE instead"
)
_OLD_SNAPSHOT_WARNING: Final = (
    "this query may return outdated rows, although the enlisted branch has just taken a lock. Under REPEATABLE READ, "
    "the branch keeps the snapshot of its first query, even after session.commit() or session.rollback(). Pass "
    'isolation="read_committed" to enlist(), or add FOR UPDATE to this query'
)


def shared_lock_in(sql: str) -> str | None:
    """The clause with which `sql` takes shared locks, if any."""
    found = _SHARED.search(sql) and _SHARED.search(_QUOTED.sub(" ", sql))
    return " ".join(found[0].upper().split()) if found else None


class LockingReadWatch:
    """Examines the statements of one enlisted branch.

    An ORM's transactions become savepoints in a branch. A program that begins a transaction, takes a lock and then
    reads would normally get a new snapshot, but here it gets the snapshot of any earlier query.
    """

    def __init__(self, flavor: Flavor, *, keeps_snapshot: bool) -> None:
        self._releases_shared_locks = flavor is MARIADB
        self._keeps_snapshot = keeps_snapshot
        self._has_snapshot = self._expects_new_snapshot = self._has_locked = False
        self._updated: set[str] = set()

    def note(self, sql: str) -> None:
        """Call this before the driver sends a statement."""
        if (start := _START.match(sql)) is None:
            return
        if start[1].upper() == "SAVEPOINT":
            self._expects_new_snapshot, self._has_locked = self._has_snapshot, False
        elif start[1].upper() == "UPDATE":
            self._updated.update(sql[start.end() :].split(maxsplit=1)[:1])
        elif shared_lock_in(_COMMENT.sub(" ", sql)):
            self._has_locked = True
            if self._releases_shared_locks:
                _warn(_SHARED_LOCK_WARNING)
        elif FOR_UPDATE.search(sql):
            self._has_locked = True
        elif source := _FROM.search(sql):
            if self._expects_new_snapshot and self._has_locked:
                if source[1] in self._updated:
                    return  # this usually reloads the updated row, and sees the branch's own change
                _warn(_OLD_SNAPSHOT_WARNING)
            self._has_snapshot, self._expects_new_snapshot = self._keeps_snapshot, False


@cache
def _warn(message: str) -> None:
    _log.warning("%s. This warning is logged only once", message, stack_info=True)
