"""Notices a thread that asks SQLite about its latest write, although another thread has written since.

`last_insert_rowid()` and `changes()` describe the connection, which all threads of an operation share. The function
itself may mean the write of a thread that it has waited for, which works in every release, so it only gets an alarm.
"""

import re
import threading
from typing import Final

from ..calls.pool_jobs import current_job
from ..calls.running import RunningCall, is_function_thread
from ..calls.write_recognition import is_write
from .sql_text import code_of

_ABOUT_LATEST_WRITE: Final = re.compile(r"\b(last_insert_rowid|changes)\s*\(\s*\)", re.IGNORECASE)

_OVERTAKEN: Final = (
    "called {}() after another thread had written, so the result describes that thread's write: use a RETURNING"
    " clause, or run both statements in one thread under a lock"
)


class LatestWrite:
    """Follows the writes on a branch that threads share. has_written: whether the function has written so far."""

    def __init__(self, call: RunningCall, *, has_written: bool) -> None:
        self._call = call
        self._latest: object = call.history.root_job
        self._writers: set[object] = {self._latest} if has_written else set()

    def note_statement(self, sql: str) -> None:
        """Call this before a statement runs. Raises `Refuse` if a thread would get another thread's value."""
        worker = current_job(self._call) or threading.current_thread()
        is_overtaken = worker is not self._latest and worker in self._writers
        if is_overtaken and (found := _ABOUT_LATEST_WRITE.search(code_of(sql))):
            if not is_function_thread(self._call):
                raise self._call.fail("concurrent_statements", _OVERTAKEN.format(found[1]))
            self._call.log_alarm(_OVERTAKEN.format(found[1]), is_loss=True)
        if is_write(sql):
            self._latest = worker
            self._writers.add(worker)
