"""Combines the requests that arrive while another one runs, so that they share one statement and one fsync.

There is no timer: under light load, each request runs alone. The more requests wait, the less each one costs.

A request is answered by work that starts *after* it, never by work that was already running. This is essential for
lookups: an earlier lookup may have missed a branch that was prepared a moment later.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence


class Batcher[Item, Result]:
    """Calls `perform` with the queued items, one call at a time. All callers in a batch get its result or error."""

    def __init__(self, perform: Callable[[Sequence[Item]], Awaitable[Result]], *, at_most: int = 256) -> None:
        self._perform = perform
        self._at_most = at_most
        self._waiting: deque[tuple[Item, asyncio.Future[Result]]] = deque()
        self._task: asyncio.Task[None] | None = None

    async def add(self, item: Item) -> Result:
        """Queues `item`, and returns the result of the later call that includes it. Raises the errors of `perform`."""
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[Result] = loop.create_future()
        self._waiting.append((item, outcome))
        if self._task is None:
            # The task starts after all other ready tasks have run, and so have had a chance to add their items.
            self._task = loop.create_task(self._run())
        return await outcome

    async def _run(self) -> None:
        try:
            while self._waiting:
                batch = [self._waiting.popleft() for _ in range(min(len(self._waiting), self._at_most))]
                await self._call([(item, outcome) for item, outcome in batch if not outcome.done()])
        finally:
            self._task = None

    async def _call(self, batch: Sequence[tuple[Item, asyncio.Future[Result]]]) -> None:
        if not batch:
            return
        try:
            result = await self._perform([item for item, _ in batch])
        except Exception as error:  # noqa: BLE001  # it is raised by all who wait
            for _, outcome in batch:
                if not outcome.done():
                    outcome.set_exception(error)
        else:
            for _, outcome in batch:
                if not outcome.done():
                    outcome.set_result(result)
        finally:
            for _, outcome in batch:
                outcome.cancel()  # nothing is left to cancel, unless the loop is ending
