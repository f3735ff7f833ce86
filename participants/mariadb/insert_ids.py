"""Tracks the AUTO_INCREMENT values that a branch's statements generate.

`last_id` keeps its value until another one is generated, like SQL's LAST_INSERT_ID(), so that an operation can use a
parent's ID for many child rows. The drivers' `lastrowid` is 0 after an ignored insert, and the usual get-or-create code
depends on that. With a stale ID, that code would write to somebody else's row.
"""

import logging
import re
from typing import Final

from ..manager import BranchId

_log = logging.getLogger(__name__)

_TARGET: Final = re.compile(
    r"(?:INSERT|REPLACE)\s+(?:(?:LOW_PRIORITY|HIGH_PRIORITY|DELAYED|IGNORE|INTO)\s+)*((?:`[^`]+`|[\w$.])+)",
    re.IGNORECASE,
)


class InsertIds:
    """The IDs of one branch.

    lastrowid: what the driver reported for the latest INSERT or REPLACE.
    """

    __slots__ = ("_generating", "_key", "_last", "_unchanged", "lastrowid")

    def __init__(self, key: BranchId) -> None:
        self._key = key
        self._last = self.lastrowid = 0
        self._generating: set[str] = set()
        """The statements that have generated IDs. They are parsed only after an ignored insert."""
        self._unchanged: str | None = None
        """The table of the latest INSERT, if it inserted nothing and `_last` may be mistaken for its ID."""

    def note(self, sql: str, *, inserts: bool, changed: int, generated: int) -> None:
        """Records the outcome of a statement."""
        if inserts:
            self.lastrowid, self._unchanged = generated, None
        if generated:
            self._last = generated
            if inserts:
                self._generating.add(sql)
        elif inserts and not changed and self._last:
            table = _table_of(sql)
            if table in map(_table_of, self._generating):
                self._last = 0  # the table has IDs of its own, so the old value cannot be meant as a parent's
            else:
                self._unchanged = table

    @property
    def last(self) -> int:
        """The most recently generated ID. Logs a warning if the operation may take it for another row's."""
        if self._unchanged is not None:
            _log.warning(
                "branch %s of %s read last_id after an INSERT into %s that inserted no row, and got the ID from an "
                "earlier INSERT. To find out whether a row was inserted, use branch.lastrowid, which is 0 in this case",
                self._key.branch,
                self._key.gid,
                self._unchanged,
            )
            self._unchanged = None
        return self._last

    @last.setter
    def last(self, value: int) -> None:
        self._last, self._unchanged = value, None


def _table_of(sql: str) -> str:
    found = _TARGET.search(sql)
    return "a table" if found is None else found[1].replace("`", "")
