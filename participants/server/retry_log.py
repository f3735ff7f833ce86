"""Logs failed work that will be retried. No client receives these failures as a refusal."""

import logging
from collections.abc import Mapping
from math import inf
from typing import Final

from outlast.coordinator.protocol.causes import LOCKED, OPERATION_FAILED, is_compensation_failure
from outlast.coordinator.protocol.messages import Abort, Commit, Do, Pending, Request, Undo

_log = logging.getLogger(__name__)

_INTERVAL_S: Final = 60.0
_LINES_PER_INTERVAL: Final = 20

_WORK: Final[Mapping[type[Request], str]] = {
    Commit: "the confirmation of branch",
    Abort: "the cancellation of branch",
    Do: "the operation or event handler in step",
    Undo: "the compensation of step",
}

_NOT_LOGGED: Final = (LOCKED, OPERATION_FAILED)
"""Lock contention is routine, and an unhandled exception has already been logged with its traceback."""

_MEANINGS: Final[Mapping[str, str]] = {
    "schema_changed": " (a schema change has invalidated a cached statement, which will be prepared again)",
}


class RetryLog:
    """Logs each failing piece of work once per interval, up to a limit for the whole participant."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str, str]] = set()
        self._reset_at_s = -inf

    def report(self, message: Request, answer: Pending, now_s: float) -> None:
        """Logs the reason in `answer`, if it reports a failure and the rate limit allows."""
        work = _WORK.get(Undo if is_compensation_failure(answer.reason) else type(message))
        if work is None or answer.reason is None or answer.reason.partition(":")[0] in _NOT_LOGGED:
            return
        if now_s >= self._reset_at_s:
            self._logged.clear()
            self._reset_at_s = now_s + _INTERVAL_S
        failed = (work, message.branch, message.gid)
        if failed in self._logged or len(self._logged) >= _LINES_PER_INTERVAL:
            return
        self._logged.add(failed)
        is_last = len(self._logged) == _LINES_PER_INTERVAL
        note = f" (further failures are not logged for up to {_INTERVAL_S:g} s)" if is_last else ""
        meaning = _MEANINGS.get(answer.reason, "")
        _log.warning("%s %r of %s failed and will be retried: %r%s%s", *failed, answer.reason, meaning, note)
