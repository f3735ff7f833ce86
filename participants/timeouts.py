"""Logs why work has failed with the reason `too_slow`.

That reason stands for several time limits, and also for a `TimeoutError` from the application's own code. Programs
compare it, so only the log can say which of them applies.
"""

import asyncio
import logging
from typing import Final

from outlast.coordinator.protocol.causes import TOO_SLOW

from .failed_operations import forget, remember
from .manager import BranchId
from .tracebacks import log_exception, name_of_work

_log = logging.getLogger(__name__)

CLOCK_RESOLUTION_S: Final = 0.002
"""By how much a timer of the event loop may be early."""


class WorkLimit:
    """The time limit of one call, which starts when this object is created.

    within_s: `work_within_s`, or the time until the coordinator's deadline if that is shorter.
    """

    def __init__(self, within_s: float) -> None:
        self._within_s = within_s
        self._now_s = asyncio.get_running_loop().time
        self.deadline_s = self._now_s() + within_s

    def report(self, key: BranchId, error: TimeoutError) -> None:
        """Logs whether this limit or the application's code has caused `error`, which must just have been raised."""
        if self._now_s() >= self.deadline_s - CLOCK_RESOLUTION_S:
            forget(key)  # an earlier attempt may have raised its own TimeoutError
            _log.warning(
                "%s was interrupted after %.3g s, because it exceeded work_within_s or its transaction's timeout",
                name_of_work(key),
                self._within_s,
            )
        else:
            remember(key, error, TOO_SLOW)
            log_exception(_log, "%s raised TimeoutError, although work_within_s was not exceeded", key, error)


def report_slow_statement(key: BranchId, message: str) -> None:
    """Logs a statement that the database server has cancelled with `message`."""
    _log.warning("a statement in %s exceeded statement_within_s or was cancelled: %s", name_of_work(key), message)


def report_slow_sql(key: BranchId, within_s: float) -> None:
    """Logs an operation on SQLite whose statements have taken too long."""
    _log.warning("the SQL of %s exceeded operation_within_s (%g s)", name_of_work(key), within_s)
