"""Lists a manager's prepared branches, one listing at a time, shared by all callers that wait for one.

The cost of a listing grows with the number of prepared branches, and listings are in most demand when the manager is
busiest: when batches fail, and when old branches have no known outcome. So callers that arrive during a listing share
the next one, and a pause between listings leaves the manager time for other work.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf
from typing import Final

from ..manager import BranchId, InDoubt

_REST: Final = 9
"""The pause after a listing, as a multiple of its duration, so that a tenth of the time goes into listings."""

_REST_LIMIT_S: Final = 1.0
"""The longest such pause. A listing may have been slow only because of a stall that is now over."""

Listed = Mapping[BranchId, InDoubt]
"""The prepared branches of one moment, oldest first."""


class Listings:
    """Shares the calls of `held`, which lists the prepared branches, oldest first. Used from one event loop."""

    def __init__(self, held: Callable[[], Awaitable[Sequence[InDoubt]]]) -> None:
        self._held = held
        self._loop = asyncio.get_running_loop()
        self._last: asyncio.Task[Listed] | None = None
        self._next: asyncio.Task[Listed] | None = None
        """The listing that is scheduled and has not started."""
        self._rests_until = 0.0
        self._began = inf

    async def get(self) -> Listed:
        """Returns the prepared branches as of a moment after this call. Raises the manager's exceptions."""
        # Shielded: others wait for the same listing.
        return await asyncio.shield(self._scheduled())

    async def get_unless_stalled(self, limit_s: float) -> Listed | None:
        """Like `get`, but returns None once a listing has been running for `limit_s`.

        That listing may have begun before this call. The pause between listings does not count, because it says
        nothing about the manager.
        """
        listing = self._scheduled()
        while not listing.done():
            now = self._loop.time()
            is_running = self._began <= now
            starts_at = self._began if is_running else max(now, self._rests_until)
            if now >= starts_at + limit_s:
                return None
            await asyncio.wait([listing], timeout=starts_at + limit_s - now)
        return listing.result()

    def _scheduled(self) -> asyncio.Task[Listed]:
        if self._next is None:
            self._next = self._loop.create_task(self._list(self._last))
            self._next.add_done_callback(_look_at)
        return self._next

    async def _list(self, before: asyncio.Task[Listed] | None) -> Listed:
        if before is not None:
            await asyncio.wait([before])
        await asyncio.sleep(self._rests_until - self._loop.time())
        self._last, self._next = self._next, None
        began = self._began = self._loop.time()
        try:
            return {BranchId(each.gid, each.branch): each for each in await self._held()}
        finally:
            now, self._began = self._loop.time(), inf
            self._rests_until = now + min(_REST * (now - began), _REST_LIMIT_S)

    async def stop(self) -> None:
        """Cancels the running and the scheduled listing."""
        tasks = {task for task in (self._last, self._next) if task is not None}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


def _look_at(task: asyncio.Task[Listed]) -> None:
    """Retrieves an error, so that asyncio does not log it: the callers report it, if any are left."""
    if not task.cancelled():
        task.exception()
