"""Notices a thread that asks SQLite about its latest write, although another thread has written since.

`last_insert_rowid()` and `changes()` describe the connection, which all threads of an operation share.
"""

import re
import threading
from typing import Final

from ..calls.running import call_of
from ..calls.write_recognition import is_write
from .sql_text import code_of

_ABOUT_LATEST_WRITE: Final = re.compile(r"\b(last_insert_rowid|changes)\s*\(\s*\)", re.IGNORECASE)


class LatestWrite:
    """Follows the writes on a branch that threads share. writer: the thread that has written before, if any."""

    def __init__(self, writer: int | None) -> None:
        self._latest = writer
        self._writers = {writer}

    def note_statement(self, branch: object, sql: str) -> None:
        """Call this before a statement runs. Raises `Refuse` if the statement would get another thread's value."""
        thread = threading.get_ident()
        is_overtaken = thread != self._latest and thread in self._writers
        if is_overtaken and (found := _ABOUT_LATEST_WRITE.search(code_of(sql))) and (call := call_of(branch)):
            raise call.fail(
                "concurrent_statements",
                f"called {found[1]}() after another thread had written: use a RETURNING clause, or hold a lock around"
                " both statements",
            )
        if is_write(sql):
            self._latest = thread
            self._writers.add(thread)
