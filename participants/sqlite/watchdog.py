"""Takes the database away from an operation that does not return.

Operations run on the database's own thread, inside the transaction of their batch, so a blocking call that never ends
would hold the write lock forever and prevent a shutdown. After `work_within_s`, the manager leaves that thread behind,
closes its connection, and runs the batch again on a new one, with the operation refused as `too_slow`. If the old
thread ever continues, its branch rejects all SQL, and `Abandoned` keeps it from committing.
"""

import threading
import time
from collections.abc import Callable

from ..calls.threaded import report_stuck
from ..manager import BranchId


class Abandoned(BaseException):
    """Unwinds the thread of an operation that has returned too late. Nothing may handle it."""


class Watchdog:
    """Watches the operations of one connection, which run one after the other."""

    def __init__(self, within_s: float) -> None:
        self._within_s = within_s
        self._lock = threading.Lock()
        self._running: tuple[BranchId, float, int] | None = None
        self.has_fired = False

    def begin(self, key: BranchId) -> None:
        """Called on the database's thread before an operation."""
        self._running = key, time.monotonic() + self._within_s, threading.get_ident()

    def end(self) -> None:
        """Called on the database's thread after an operation. Raises `Abandoned` if it is too late."""
        with self._lock:
            self._running = None
            if self.has_fired:
                raise Abandoned

    def look(self, take_over: Callable[[BranchId], None]) -> None:
        """Calls `take_over` if the running operation is overdue. The operation cannot end in the meantime."""
        with self._lock:
            if self._running is None or self.has_fired:
                return
            key, until_s, thread = self._running
            if time.monotonic() >= until_s:
                self.has_fired = True
                report_stuck(f"the operation of branch {key.branch} of {key.gid}", thread)
                take_over(key)
