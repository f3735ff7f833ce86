"""Group commit: combines concurrent writes into one sync, as databases and Outlast's participants do."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

_MOST: Final = 64
"""The maximum number of items in one batch."""


class Together[Item, Result]:
    """Batches the items that arrive while `perform` is running. `perform` returns one result per item, in order."""

    def __init__(self, perform: Callable[[Sequence[Item]], Awaitable[Sequence[Result]]]) -> None:
        self._perform = perform
        self._waiting: list[tuple[Item, asyncio.Future[Result]]] = []
        self._turn = asyncio.Lock()

    async def __call__(self, item: Item) -> Result:
        """Adds `item` to the next batch, and returns its result."""
        result: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiting.append((item, result))
        # Turns are in the order of arrival. So whoever has none yet is the first that waits.
        async with self._turn:
            if not result.done():
                batch, self._waiting = self._waiting[:_MOST], self._waiting[_MOST:]
                found = await self._perform([each for each, _ in batch])
                for (_, waiting), one in zip(batch, found, strict=True):
                    waiting.set_result(one)
        return result.result()
