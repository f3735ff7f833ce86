"""Tracks the AUTO_INCREMENT values that a branch's statements generate.

`last_id` keeps its value until another one is generated, like SQL's LAST_INSERT_ID(), and programs rely on that to use
a parent's ID for many child rows. The drivers' `lastrowid` is 0 after an ignored insert, and the usual get-or-create
code depends on that. With `last_id`, that code writes to somebody else's row. The statements alone cannot tell the two
kinds of program apart, so the suspicious pattern is only logged.
"""

import logging
import re
from functools import lru_cache
from itertools import dropwhile
from typing import Final, NamedTuple

from ..calls.bridge import served_thread
from ..calls.pool_jobs import served_job
from ..calls.write_history import Job

_log = logging.getLogger(__name__)

_TARGET: Final = re.compile(
    r"(?:INSERT|REPLACE)\s+(?:(?:LOW_PRIORITY|HIGH_PRIORITY|DELAYED|IGNORE|INTO)\s+)*((?:`[^`]+`|[\w$.])+)",
    re.IGNORECASE,
)
_SKIPS_DUPLICATES: Final = re.compile(r"\bIGNORE\b|\bON\s+DUPLICATE\s+KEY\b", re.IGNORECASE)


class ThreadIds(NamedTuple):
    """What `last_id` and `lastrowid` would be if a thread had the connection to itself. job: made the insert."""

    last_id: int = 0
    lastrowid: int = 0
    job: Job | None = None


class InsertIds:
    """The IDs of one branch.

    lastrowid: what the driver reported for the latest INSERT or REPLACE.
    """

    __slots__ = ("_by_thread", "_generating", "_last", "_skipped", "lastrowid")

    def __init__(self) -> None:
        self._last = self.lastrowid = 0
        self._by_thread: dict[int | None, ThreadIds] = {}
        """In the order of each thread's latest insert."""
        self._generating: set[str] = set()
        """The statements that have generated IDs. They are parsed only after a skipped duplicate."""
        self._skipped: str | None = None
        """The latest INSERT, if it skipped a duplicate, so that `_last` may be mistaken for that row's ID."""

    def note(self, sql: str, *, inserts: bool, changed: int, generated: int) -> None:
        """Records the outcome of a statement."""
        if generated or inserts:
            earlier = self._by_thread.pop(thread := served_thread.get(), ThreadIds(self._last))
            lastrowid = generated if inserts else earlier.lastrowid
            self._by_thread[thread] = ThreadIds(generated or earlier.last_id, lastrowid, served_job.get())
        self._last = generated or self._last
        if not inserts:
            return
        self.lastrowid = generated
        if generated:
            self._generating.add(sql)
        is_stale = self._last and not generated and not changed and _SKIPS_DUPLICATES.search(sql)
        self._skipped = sql if is_stale else None

    def since_own_insert(self, thread: int | None) -> list[ThreadIds]:
        """The IDs of `thread`, followed by those of the threads that have inserted later. Empty if it has none."""
        entries = dropwhile(lambda entry: entry[0] != thread, self._by_thread.copy().items())
        return [ids for _, ids in entries]

    @property
    def last(self) -> int:
        """The most recently generated ID. Reading it is logged if the operation may take it for another row's."""
        if self._skipped is not None:
            table, self._skipped = _table_of(self._skipped), None
            _report(table, has_own_ids=table in map(_table_of, self._generating))
        return self._last

    @last.setter
    def last(self, value: int) -> None:
        self._last, self._skipped = value, None


@lru_cache(maxsize=1000)
def _report(table: str, *, has_own_ids: bool) -> None:
    """Logs once for each table. Without IDs of its own, the table probably holds children of the earlier row."""
    _log.log(
        logging.ERROR if has_own_ids else logging.WARNING,
        "%san operation read branch.last_id after an INSERT into %s had skipped a duplicate, and got the ID from an "
        "earlier INSERT. If it expected 0 or the duplicate's ID, it may have changed the wrong row: use "
        "branch.lastrowid, which is 0 in this case. If it wanted the earlier ID, save that ID in a variable first",
        "ALARM: " if has_own_ids else "",
        table,
    )


def _table_of(sql: str) -> str:
    found = _TARGET.search(sql)
    return "a table" if found is None else found[1].replace("`", "")
