"""Logs alarms about the doubtful results and refusals of a `PerBranchManager`, without changing any outcome."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from ..calls.error_results import check_error_result
from ..calls.returned_futures import RETURNED_FUTURE, is_unconfirmed_future
from ..calls.running import OutsideWrites, RunningCall
from ..calls.started import NOT_RETURNED
from ..manager import BranchId
from .doubtful_outcomes import contains_bytes, http_status, looks_like_no_match

_log = logging.getLogger(__name__)

VERIFY_WITHIN_S: Final = 2.0
"""How long a refusal may be delayed by the search that verifies it."""

_VERIFY_PAUSE_S: Final = 60.0
"""How long refusals go unverified after a search has timed out, to spare a struggling service."""

_REPEATED: Final = (404, 409, 410)
"""The statuses with which services commonly answer a repeated commit, abort or compensation."""


class AdapterAlarms:
    """The alarms about the methods of the class named `adapter`."""

    def __init__(self, adapter: str) -> None:
        self._adapter = adapter
        self._is_verifying = False
        self._paused_until_s = 0.0

    def check_found(self, key: BranchId, found: Any) -> None:
        """Checks a value from `find_done` that is about to be used as a step's result."""
        if looks_like_no_match(found):
            self._alarm(
                "find_done",
                key,
                f"returned {found!r:.40}, which Outlast took as the result of completed work. Check the data. Return "
                "None if nothing was found, and a value that is not empty otherwise",
            )

    def completed_by_search(self, key: BranchId) -> None:
        """Reports that a result from `find_done` has completed a step that `do` might have left open."""
        self._alarm(
            "find_done",
            key,
            "returned a result, which completes the step, although `do` can return Started(). Check that the step did "
            "not need an approval. Return Started() from `find_done` if the step is still waiting for an answer. "
            "If it already does, add Started to its return annotation",
        )

    def started_not_returned(self, key: BranchId) -> None:
        """Reports a `do` that has created a `Started`, but has returned None."""
        self._alarm("do", key, NOT_RETURNED)

    def assumed_started(self, method: str, key: BranchId) -> None:
        """Reports a return value that only resembles `Started()`, and that Outlast has taken for it."""
        self._alarm(
            method,
            key,
            "returned Started without parentheses, or inside another value. The step waits for an answer, and any "
            "other returned data is discarded. Write `return Started()`",
            is_loss=False,
        )

    def cleaned_up_without_payload(self, key: BranchId, error: Exception) -> None:
        """Reports that the cleanup of a `prepare` has raised `error`, and has then succeeded with payload=None."""
        _log.warning("the cleanup of branch %s of %s failed with its payload", key.branch, key.gid, exc_info=error)
        self._alarm(
            "prepare",
            key,
            f"failed, and its cleanup raised {type(error).__name__}, so Outlast repeated the cleanup with "
            "payload=None. Check that nothing is still reserved. `abort` and `find_done` must accept an invalid "
            "payload. For a temporary failure, raise Refuse(..., retryable=True)",
        )

    def check_result(self, method: str, key: BranchId, result: Any) -> None:
        """Checks the result of a step or prepare request that counts as successful."""
        check_error_result(f"{self._adapter}.{method}", key, result)

    def check_stored(self, method: str, key: BranchId, result: Any) -> None:
        """Checks a result that is stored as JSON, and that a later method may read as `done`."""
        if contains_bytes(result):
            self._alarm(
                method,
                key,
                "returned bytes, but the parameter `done` will receive them as base64 text. Return a string instead "
                "(with Redis, set decode_responses=True)",
                is_loss=False,
            )

    def check_unstorable(self, method: str, key: BranchId, result: Any) -> None:
        """Checks the result of a step that counts as done, although that result is not JSON."""
        if method == "find_done":  # for example, a cursor without rows
            self._alarm(
                method,
                key,
                f"returned an object of type {type(result).__name__}, which Outlast took to mean that the step is "
                "done. Check the data. Return a JSON value, or None if nothing was found",
            )
        else:
            self._check_success(method, key, result)

    def check_ignored(self, method: str, key: BranchId, returned: Any) -> None:
        """Checks the return value of `commit`, `abort` or `undo`, which has no effect."""
        if returned is not None and http_status(returned) not in _REPEATED:
            self._check_success(method, key, returned)
            check_error_result(f"{self._adapter}.{method}", key, returned, is_ignored=True)

    def refused_after(self, method: str, key: BranchId, error: BaseException) -> None:
        """Reports a refusal that Outlast accepts, although `error` has left the outcome unknown."""
        self._alarm(
            method,
            key,
            f"raised Refuse after {type(error).__name__}, but the service may have done the work, and Outlast may "
            "never reverse it. Check the data. Let such errors propagate, or write `raise Refuse(...) from None` if "
            "nothing can have changed",
        )

    def refused_after_interruption(self, key: BranchId) -> None:
        """Reports a pivot's refusal that Outlast accepts, although an interrupted call may have done the work."""
        self._alarm(
            "do",
            key,
            "refused a pivot, so the saga aborts, but an earlier call was interrupted and may have done the work. "
            "Check the data. Implement `find_done`, so that Outlast can look for that work",
        )

    def search_refused(self, key: BranchId) -> None:
        """Reports a refusal from `find_done` that Outlast accepts, although the search itself may have failed."""
        self._alarm(
            "find_done",
            key,
            "raised Refuse, which Outlast took to mean that the interrupted call had no effect. Check the data. Return "
            "None if nothing was found, and raise a different exception if the search fails",
        )

    async def verify_refusal(self, key: BranchId, search: Callable[[], Awaitable[Any]]) -> None:
        """Checks that a `do` that has refused has left no work behind. Only one such search runs at a time.

        The work is not compensated: a search by order number, for example, could have found another saga's work.
        """
        if self._is_verifying or time.monotonic() < self._paused_until_s:
            return
        self._is_verifying = True
        try:
            async with asyncio.timeout(VERIFY_WITHIN_S):
                found = await search()
        except Exception as error:  # noqa: BLE001  # an invalid payload or an outage fails the search too
            _log.info("the refusal of step %s of %s was not verified: %s", key.branch, key.gid, type(error).__name__)
            if isinstance(error, TimeoutError):
                self._paused_until_s = time.monotonic() + _VERIFY_PAUSE_S
                _log.warning(
                    "%s.find_done timed out, so refusals go unchecked for %g s", self._adapter, _VERIFY_PAUSE_S
                )
            return
        finally:
            self._is_verifying = False
        if found is not None and not looks_like_no_match(found):
            self._alarm(
                "do",
                key,
                "raised Refuse, but `find_done` then reported the work as done. Outlast may repeat that work, or never "
                "reverse it. Check the data. Raise Refuse only if nothing has changed, and make sure that `find_done` "
                "finds only this step's work",
            )

    def _check_success(self, method: str, key: BranchId, returned: Any) -> None:
        if is_unconfirmed_future(returned):
            self._alarm(method, key, RETURNED_FUTURE)
            return
        if isinstance(returned, Exception):
            what = f"the exception {type(returned).__name__}"
        elif (status := http_status(returned)) is not None and status >= 400:
            what = f"a response with status {status}"
        else:
            return
        self._alarm(
            method,
            key,
            f"returned {what}, but any return value counts as success. Check the data. To report a failure, raise an "
            "exception",
        )

    def _alarm(self, method: str, key: BranchId, what: str, *, is_loss: bool = True) -> None:
        RunningCall(f"{self._adapter}.{method}", key, OutsideWrites.DECLARED).log_alarm(what, is_loss=is_loss)
