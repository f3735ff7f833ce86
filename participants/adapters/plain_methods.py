"""Calls the methods of a custom resource manager, and runs the plain ones in threads.

A coroutine is cancelled at its time limit, but a thread runs on. No other method is called for its branch until it
returns, because a compensation could otherwise overtake the work that it compensates.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from ..calls.outcomes import Refuse
from ..calls.placement import Placement, placement_of
from ..calls.running import OutsideWrites, RunningCall
from ..calls.thread_pool import ThreadPool
from ..calls.threaded import NEEDS_THE_LOOP, ThreadedCall
from ..calls.unraised_refusals import NOT_RAISED, UnraisedRefusals
from ..manager import BranchId
from .missing_awaits import require_awaits


class MethodCaller:
    """Calls the methods of one manager.

    within_s: the time limit in a thread. ended_late: is told of a branch whose thread returns after that limit.
    """

    def __init__(self, threads: ThreadPool, within_s: float, ended_late: Callable[[BranchId], None]) -> None:
        self._threads, self._within_s, self._ended_late = threads, within_s, ended_late
        self._placements: dict[str, Placement | None] = {}
        self._stuck: set[BranchId] = set()

    async def call(self, owner: object, name: str, key: BranchId, *arguments: Any) -> Any:
        """Calls a method with `key` and `arguments`. Raises a retryable `Refuse` if it cannot be called now."""
        if key in self._stuck:
            raise Refuse("busy: an earlier call for this branch has timed out, but is still running", retryable=True)
        method = getattr(owner, name)
        if name not in self._placements:
            self._placements[name] = placement_of(method, self._threads)
        call = RunningCall(f"{type(owner).__name__}.{name}", key, OutsideWrites.DECLARED)
        with (
            require_awaits(call, owner, method, (key, *arguments)),
            UnraisedRefusals(lambda: call.alarm(NOT_RAISED, is_loss=True)),
        ):
            value = NEEDS_THE_LOOP
            if (placement := self._placements[name]) is not None and not placement.on_loop:
                value = await self._in_thread(ThreadedCall(call, placement), key, lambda: method(key, *arguments))
            if value is NEEDS_THE_LOOP:
                value = method(key, *arguments)
            if inspect.isawaitable(value):
                value = await value
            while isinstance(value, Coroutine):  # an `async def` that ends with `return self.client.post(...)`
                value = await value
        return value

    async def _in_thread(self, threaded: ThreadedCall, key: BranchId, function: Callable[[], Any]) -> Any:
        loop = asyncio.get_running_loop()

        def ended(_job: Future[Any]) -> None:
            with suppress(RuntimeError):  # the loop has been closed
                loop.call_soon_threadsafe(self._release, key)

        try:
            async with asyncio.timeout(self._within_s):
                return await threaded.run(function)
        finally:
            if threaded.job is not None and not threaded.job.done():
                self._stuck.add(key)
                threaded.job.add_done_callback(ended)

    def _release(self, key: BranchId) -> None:
        self._ended_late(key)
        self._stuck.discard(key)
