"""Calls the methods of an adapter, and searches for the work of calls that were interrupted."""

import logging
import time
from collections.abc import Awaitable, Callable
from copy import deepcopy
from functools import partial
from typing import Any, Final

from ..calls.started import mentions_started
from ..calls.thread_pool import ThreadPool
from ..manager import BranchId
from ..operations import Refuse
from .alarms import AdapterAlarms
from .doubtful_outcomes import suggests_bad_payload
from .method_parameters import MethodParameters
from .plain_methods import MethodCaller

_log = logging.getLogger(__name__)

CLEAN_UP_WITHIN_S: Final = 3600.0
"""How long the cleanup of a failed `prepare` may keep failing before it is tried without the payload."""


class _Interruptions:
    """The times at which calls were interrupted. An external service may go on working for `for_s` after that."""

    def __init__(self, for_s: float) -> None:
        self._for_s = for_s
        self._at: dict[BranchId, float] = {}
        self._opened = time.monotonic()

    def note_startup(self) -> None:
        """Records that a previous process may have made calls until now."""
        self._opened = time.monotonic()

    def note(self, key: BranchId) -> None:
        """Records that a call was interrupted now, and drops the entries that have expired."""
        now = time.monotonic()
        self._at.pop(key, None)
        self._at[key] = now
        while now - self._at[oldest := next(iter(self._at))] > self._for_s:
            del self._at[oldest]

    def left_s(self, key: BranchId) -> float:
        """Returns how much longer an external service may still be working on the branch."""
        return max(self._opened, self._at.get(key, 0.0)) + self._for_s - time.monotonic()


class AdapterMethods:
    """The methods of one adapter. has: tells whether it implements a method. For the limits, see `PerBranchManager`."""

    def __init__(
        self,
        adapter: object,
        has: Callable[[str], bool],
        *,
        work_within_s: float,
        settled_after_s: float,
        thread_limit: int,
    ) -> None:
        self.class_name = type(adapter).__name__
        self.has = has
        self.work_within_s = work_within_s
        self.interruptions = _Interruptions(settled_after_s)
        threads = ThreadPool(f"outlast-{self.class_name}", thread_limit)
        self.call = partial(MethodCaller(threads, work_within_s, self.interruptions.note).call, adapter)
        self.parameters = {
            name: MethodParameters(getattr(adapter, name), takes_both=name == "undo")
            for name in ("commit", "abort", "undo")
        }
        self.alarms = AdapterAlarms(self.class_name)
        starts = {name for name in ("do", "find_done") if mentions_started(getattr(adapter, name))}
        self.search_skips_approval = has("find_done") and starts == {"do"}
        """`do` appears to leave steps open, but `find_done` appears to complete every step that it finds."""
        self._cleanup_failing_since_s: dict[BranchId, float] = {}
        self._partly_reversed: dict[BranchId, Any] = {}
        """What `find_done` had found for each `undo` or `abort` that has not succeeded yet."""

    def report_mistakes(self) -> None:
        """Logs the mistakes that can be seen without calling a method."""
        for name, parameters in self.parameters.items():
            if self.has(name):
                parameters.report_mistakes(f"{self.class_name}.{name}")
        if self.search_skips_approval:
            _log.warning(
                "%s.do uses Started, but find_done does not appear to. If find_done finds a step that is still waiting "
                "for an answer, it must return Started(), because any other result completes the step. If it already "
                "does, add Started to its return annotation",
                self.class_name,
            )

    async def end(self, name: str, key: BranchId, payload: Any, done: Any) -> None:
        """Calls `commit`, `abort` or `undo` with the arguments that the subclass declares."""
        returned = await self.call(name, key, *self.parameters[name].arguments(payload, done))
        self.alarms.check_ignored(name, key, returned)

    async def watch(self, key: BranchId, work: Awaitable[Any]) -> Any:
        """Awaits `work`, and records the time if it is interrupted or fails with anything but `Refuse`.

        This applies to storing a call's outcome too: if that fails, the result is lost, as after an interruption.
        """
        try:
            return await work
        except BaseException as error:
            if not isinstance(error, Refuse):
                self.interruptions.note(key)
            raise

    async def find(self, key: BranchId, payload: Any) -> Any:
        """Calls `find_done`, which can miss work that is still in progress."""
        return await self.call("find_done", key, deepcopy(payload))  # the next method must get it unchanged

    async def find_settled(self, key: BranchId, payload: Any) -> Any:
        """Looks up the work of an interrupted call. Raises `Refuse` if there is none yet, but it may still appear."""
        left_s = self.interruptions.left_s(key)  # first, because a slow search reports an earlier state
        done = await self.find(key, payload)
        if not proves_work(done) and left_s > 0:
            raise unsettled(left_s)
        return done

    async def reverse(self, name: str, key: BranchId, payload: Any, unsent: Any, interrupted: bool = True) -> None:
        """Calls `undo` or `abort` for the possible effects of a call that has no stored result.

        unsent: a result that is not JSON, if the call has only just returned it.
        """
        if not self.has("find_done"):
            if unsent is None and name == "undo" and self.parameters[name].reads_done:
                _log.warning(
                    "the result of step %s of %s is unknown, so `undo` receives done=None and must search for the "
                    "work itself. To avoid this, implement `find_done`",
                    key.branch,
                    key.gid,
                )
            await self.end(name, key, payload, unsent)
            return
        if payload is not None and key in self._partly_reversed:
            # The failed attempt may have hidden the work from the search, as by cancelling a booking before its refund.
            found = await self.find(key, payload)
            done = found if proves_work(found) else self._partly_reversed[key]
        else:
            done = await (self.find_settled if interrupted else self.find)(key, payload)
        if done is not None:
            if name == "undo":  # `abort` must expect to be called when there is no work
                self.alarms.check_found(key, done)
            self._partly_reversed[key] = done
            await self.end(name, key, payload, done)
        self._partly_reversed.pop(key, None)

    async def clean_up(self, key: BranchId, payload: Any) -> None:
        """Reverses a failed or interrupted `prepare`, once its transaction has aborted.

        An invalid payload that made `prepare` fail may make the cleanup fail forever. Adapters for version 0.2.0 rely
        on a call without the payload to end such a branch, so that is the last resort.
        """
        try:
            await self.reverse("abort", key, payload, None)
        except Exception as error:
            failing_s = time.monotonic() - self._cleanup_failing_since_s.setdefault(key, time.monotonic())
            if payload is None or (failing_s < CLEAN_UP_WITHIN_S and not suggests_bad_payload(error)):
                raise
            await self.reverse("abort", key, None, None)
            self.alarms.cleaned_up_without_payload(key, error)
        self._cleanup_failing_since_s.pop(key, None)


def proves_work(found: Any) -> bool:
    """Whether a result of `find_done` shows that the work is done. A search may return False or [] if it is not."""
    return not (found is None or found is False or (isinstance(found, list | tuple) and not found))


def unsettled(left_s: float) -> Refuse:
    """The refusal that postpones a conclusion while an interrupted call may still take effect."""
    return Refuse(
        f"unsettled: find_done found nothing, but the interrupted call may still take effect for {left_s:.0f} s",
        retryable=True,
    )
