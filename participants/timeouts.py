"""Logs why work has failed with the reason `too_slow`.

That reason stands for several time limits, and also for a `TimeoutError` from the application's own code. Programs
compare it, so only the log can say which of them applies.
"""

import asyncio
import logging
import time
from typing import Final

from outlast.coordinator.protocol.causes import TOO_SLOW

from .failed_operations import forget, remember
from .manager import BranchId
from .tracebacks import log_exception, name_of_work

_log = logging.getLogger(__name__)

CLOCK_RESOLUTION_S: Final = 0.002
"""By how much a timer of the event loop may be early."""

_OVERRUN_S: Final = 0.5
"""By how much a call must outlast its limit before the event loop is reported as blocked."""


class UntilDeadline(float):
    """A time limit that is shorter than `work_within_s`, because the coordinator's deadline comes first."""

    __slots__ = ()


def limit_of(work_within_s: float, left_s: float) -> float:
    """Returns the time limit for work that starts now, with `left_s` until the coordinator's deadline."""
    return UntilDeadline(left_s) if left_s < work_within_s else work_within_s


class WorkLimit:
    """The time limit of one call, which starts when this object is created."""

    def __init__(self, within_s: float) -> None:
        self._within_s = within_s
        self._now_s = asyncio.get_running_loop().time
        self.deadline_s = self._now_s() + within_s
        self._began_s = time.monotonic()  # uvloop's own clock does not advance while the loop is blocked

    @property
    def _name(self) -> str:
        return "the remaining timeout_s" if isinstance(self._within_s, UntilDeadline) else "work_within_s"

    def report(self, key: BranchId, error: TimeoutError) -> None:
        """Logs whether this limit or the application's code has caused `error`, which must just have been raised."""
        if self._now_s() >= self.deadline_s - CLOCK_RESOLUTION_S:
            forget(key)  # an earlier attempt may have raised its own TimeoutError
            _log.warning(
                "%s was interrupted because it exceeded %s (%.3g s)", name_of_work(key), self._name, self._within_s
            )
        else:
            remember(key, error, TOO_SLOW)
            log_exception(_log, "%s raised TimeoutError before its time limit", key, error)

    def report_overrun(self, key: BranchId, function: str) -> None:
        """Warns if the call of `function`, which has just ended, has outlasted this limit."""
        took_s = time.monotonic() - self._began_s
        if took_s > self._within_s + _OVERRUN_S:
            _log.warning(
                "%s in %s ran for %.3g s, although %s allowed only %.3g s. The event loop was probably blocked, which "
                "stalls the whole participant. Look for a blocking call, such as time.sleep or requests.get, in this "
                "or another `async def`. Await an async equivalent instead, or make the function a plain `def`",
                function,
                name_of_work(key),
                took_s,
                self._name,
                self._within_s,
            )


def report_slow_statement(key: BranchId, message: str) -> None:
    """Logs a statement that the database server has cancelled with `message`."""
    _log.warning("a statement in %s exceeded statement_within_s or was cancelled: %s", name_of_work(key), message)


def report_slow_sql(key: BranchId, within_s: float) -> None:
    """Logs an operation on SQLite whose statements have taken too long."""
    _log.warning("the SQL of %s exceeded operation_within_s (%g s)", name_of_work(key), within_s)
