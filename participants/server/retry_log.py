"""Logs failed work that will be retried. No client receives these failures as a refusal."""

import logging
from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

from outlast.coordinator.protocol.causes import LOCKED, OPERATION_FAILED, has_ended_transaction, is_compensation_failure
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


class _RateLimit:
    """Admits each failure once per interval, up to a limit for all failures together."""

    def __init__(self) -> None:
        self._logged: set[tuple[object, ...]] = set()
        self._reset_at_s = -inf

    def admit(self, failure: tuple[object, ...], now_s: float) -> bool:
        """Whether to log `failure` now."""
        if now_s >= self._reset_at_s:
            self._logged.clear()
            self._reset_at_s = now_s + _INTERVAL_S
        if failure in self._logged or len(self._logged) >= _LINES_PER_INTERVAL:
            return False
        self._logged.add(failure)
        return True

    @property
    def note(self) -> str:
        """Ends the line that has just been admitted. Empty unless it is the last of its interval."""
        is_last = len(self._logged) == _LINES_PER_INTERVAL
        return f" (further failures are not logged for up to {_INTERVAL_S:g} s)" if is_last else ""


class RetryLog:
    """Logs the failures that a resource manager reports in its answers."""

    def __init__(self) -> None:
        self._limit = _RateLimit()

    def report(self, message: Request, answer: Pending, now_s: float) -> None:
        """Logs the reason in `answer`, if it reports a failure and the rate limit allows."""
        work = _WORK.get(Undo if is_compensation_failure(answer.reason) else type(message))
        if work is None or answer.reason is None or answer.reason.partition(":")[0] in _NOT_LOGGED:
            return
        failed = (work, message.branch, message.gid)
        if self._limit.admit(failed, now_s):
            meaning, note = _MEANINGS.get(answer.reason, ""), self._limit.note
            outcome = "failed" if has_ended_transaction(answer.reason) else "failed and will be retried"
            _log.warning("%s %r of %s %s: %r%s%s", *failed, outcome, answer.reason, meaning, note)


class ExceptionLog:
    """Logs the exceptions that a resource manager raises instead of answering, as from an adapter's `commit`."""

    def __init__(self) -> None:
        self._limit = _RateLimit()

    def report(self, batch: Sequence[Request], error: Exception, now_s: float) -> None:
        """Logs `error` with its traceback, if the rate limit allows."""
        first = batch[0]
        request = f"the {type(first).__name__.lower()} request for branch {first.branch} of {first.gid}"
        if len(batch) > 1:
            request = f"a batch of {len(batch)} requests, starting with {request},"
        if self._limit.admit((request, type(error)), now_s):
            note = self._limit.note
            _log.error("%s has an unknown outcome%s: the resource manager failed", request, note, exc_info=error)
