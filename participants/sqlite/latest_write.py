"""Notices a thread that asks SQLite about its latest write, although another thread has written since.

`last_insert_rowid()` and `changes()` describe the connection, which all threads of an operation share. The function
itself may mean the write of a thread that it has waited for, which works in every release, so it only gets an alarm.
"""

import re
import threading
from collections.abc import Iterable
from typing import Final

from ..calls.pool_jobs import current_job
from ..calls.running import RunningCall, is_function_thread
from ..calls.write_recognition import is_write
from .sql_text import code_of

_ABOUT_LATEST_WRITE: Final = re.compile(r"\b(last_insert_rowid|changes)\s*\(\s*\)", re.IGNORECASE)
_INSERTS: Final = re.compile(r"\b(?:INSERT|REPLACE\s+INTO)\b", re.IGNORECASE)

_OVERTAKEN: Final = (
    "called {}() after another thread had written, so the result describes that thread's write: use a RETURNING"
    " clause, or run both statements in one thread under a lock"
)


class LatestWrite:
    """Follows the writes on a branch that threads share. executed: the function's statements so far."""

    def __init__(self, call: RunningCall, executed: Iterable[str]) -> None:
        self._call = call
        self._latest: dict[str, object] = {}
        """For each SQL function, the job or thread whose write it describes."""
        self._writers: set[tuple[str, object]] = set()
        for sql in set(executed):
            self._note_write(sql, call.history.root_job)

    def note_statement(self, sql: str) -> None:
        """Call this before `sql` runs. Raises `Refuse` if a thread would get another thread's value."""
        worker = current_job(self._call) or threading.current_thread()
        for statement in code_of(sql).split(";"):
            for name in map(str.lower, _ABOUT_LATEST_WRITE.findall(statement)):
                if (name, worker) in self._writers and self._latest[name] is not worker:
                    self._report(name)
            self._note_write(statement, worker)

    def _note_write(self, sql: str, worker: object) -> None:
        if is_write(sql):
            for name in ("changes", "last_insert_rowid") if _INSERTS.search(code_of(sql)) else ("changes",):
                self._latest[name] = worker
                self._writers.add((name, worker))

    def _report(self, name: str) -> None:
        if not is_function_thread(self._call):
            raise self._call.fail("concurrent_statements", _OVERTAKEN.format(name))
        self._call.log_alarm(_OVERTAKEN.format(name), is_loss=True)
