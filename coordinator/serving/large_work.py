"""Keeps large requests from blocking the event loop: they take turns, and the largest are parsed in a thread.

Parsing 64 KiB of JSON takes a few milliseconds, and a megabyte takes up to half a second. If hundreds of requests
arrived together, the event loop would parse them all before doing anything else. A leader that sends nothing for 0.25 s
is deposed, its clients retry, and the next leader gets the same load.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

BYTES_AT_ONCE: Final = 128 << 10
"""How many bytes are worked on before other work gets its turn."""

LARGE: Final = 4 << 10
"""Smaller pieces of work never wait."""

HUGE: Final = 32 << 10
"""Larger pieces of work are done on a thread."""


_thread: Final = ThreadPoolExecutor(1, "huge")
"""A single thread, because each busy thread holds the GIL against the event loop for milliseconds at a time."""


async def aside[T](size: int, work: Callable[[], T]) -> T:
    """Run `work`, in a thread if its input of `size` bytes is huge. `work` must not change shared state."""
    return work() if size <= HUGE else await asyncio.get_running_loop().run_in_executor(_thread, work)


class LargeWork:
    """Admits large work in arrival order. The caller must do the work immediately after `wait` returns."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._left = BYTES_AT_ONCE

    async def wait(self, size: int) -> None:
        """Return when work on `size` bytes may begin; this is at once, unless much other work is waiting."""
        if size < LARGE:
            return
        async with self._lock:
            if size > self._left:
                await asyncio.sleep(0)
                self._left = BYTES_AT_ONCE
            self._left -= size
