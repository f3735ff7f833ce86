"""Runs a plain function in a thread of the pool, with a synchronous branch and a copy of the caller's context.

`placement` cannot see every use of asyncio. If a function fails for lack of a running loop before it has run any
statement, it is called again on the loop, and stays there. If it awaits the result of a statement that has already run,
its branch is refused as retryable, and later calls run on the loop.
"""

import asyncio
import logging
import sys
import traceback
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any, Final

from .bridge import Bridge
from .outcomes import Refuse
from .placement import Placement
from .running import RunningCall, branch_name
from .thread_pool import ThreadPool

_log = logging.getLogger(__name__)

_NO_LOOP: Final = ("no running event loop", "no current event loop")
"""What asyncio's `RuntimeError` says in a thread without a loop."""

_NOT_AWAITABLE: Final = ("an awaitable is required", "can't be used in 'await' expression", "can't be awaited")
"""What a `TypeError` says if code awaits a plain value."""

_FRAMES_SHOWN: Final = 20

_MOVED: Final = "%s needs the event loop, and will run on it: define it with `async def`"

NEEDS_THE_LOOP: Final = object()
"""Returned instead of a result: the function must be called on the loop."""


class ThreadedCall:
    """One call of a plain function. Create it on the event loop."""

    def __init__(self, call: RunningCall, placement: Placement) -> None:
        self._call, self._placement = call, placement
        self.bridge = Bridge(call)
        self.job: Future[Any] | None = None

    @property
    def never_began(self) -> bool:
        """Whether the call was cancelled while it waited for a thread."""
        return self.job is not None and self.job.cancelled()

    async def run(self, function: Callable[[], Any]) -> Any:
        """Returns the result of `function`, or `NEEDS_THE_LOOP`. If this is cancelled, the thread is abandoned.

        Raises what the function raises, and a retryable `Refuse` if no thread can be expected to become free.
        """
        threads = self._placement.threads
        if threads.stuck >= threads.limit:
            raise no_thread(threads)
        self._call.in_thread = True
        job = self.job = threads.submit(copy_context().run, self._in_thread, function)
        try:
            await self.bridge.serve(job)
        except asyncio.CancelledError:
            threads.abandon(job)
            if job.running():
                report_stuck(f"{self._call.name} in {branch_name(self._call.branch)}", self._call.thread)
            raise
        if (value := job.result()) is NEEDS_THE_LOOP:
            self._placement.on_loop, self._call.in_thread, self._call.restarts = True, False, False
            _log.warning(_MOVED, self._call.name)
        return value

    def _in_thread(self, function: Callable[[], Any]) -> Any:
        self._call.begin_in_thread()
        try:
            return function()
        except RuntimeError as error:
            if self._placement.is_declared or not any(text in str(error) for text in _NO_LOOP):
                raise
            if self.bridge.is_used:
                error.add_note("A plain function runs in a thread. To use asyncio, define it with `async def`.")
                raise
            # The frames may hold a coroutine that was meant for the loop. Dropping it is not the function's mistake.
            self._call.restarts = True
            traceback.clear_frames(error.__traceback__)
            return NEEDS_THE_LOOP


async def awaited_after_thread(awaitable: Awaitable[Any], name: str, placement: Placement) -> Any:
    """Awaits what the function `name` has returned from its thread, such as `with_timeout(branch.execute(...))`."""
    try:
        return await awaitable
    except TypeError as error:
        if not any(text in str(error) for text in _NOT_AWAITABLE):
            raise
        placement.on_loop = True
        _log.warning(_MOVED, name)
        raise Refuse(f"needs_event_loop: {name} ran in a thread; define it with `async def`", retryable=True) from error


def report_stuck(what: str, thread: int | None) -> None:
    """Logs where a thread is whose function has exceeded its time limit."""
    frame = sys._current_frames().get(thread or 0)  # noqa: SLF001  # documented
    if frame is not None:
        _log.warning(
            "%s was abandoned, but keeps its thread until it returns. It can no longer use its branch. Give its "
            "blocking calls a timeout. Its current stack:\n%s",
            what,
            "".join(traceback.format_stack(frame, _FRAMES_SHOWN)).rstrip(),
        )


def no_thread(threads: ThreadPool) -> Refuse:
    """The refusal of a function that has not begun."""
    return Refuse(
        f"busy: all {threads.limit} threads (thread_limit) are in use, {threads.stuck} of them by functions that have "
        "exceeded their time limit",
        retryable=True,
    )
