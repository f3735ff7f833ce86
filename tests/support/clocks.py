"""A clock that tests advance manually."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest


class FakeClock:
    """Real monotonic time, so that timers work, plus what a test adds; the wall is the test's own."""

    def __init__(self, wall_ms: int = 1_700_000_000_000) -> None:
        self.ahead_s = 0.0
        self._wall_ms = wall_ms

    def monotonic_s(self) -> float:
        return time.monotonic() + self.ahead_s

    def wall_ms(self) -> int:
        return self._wall_ms

    def pass_s(self, seconds: float) -> None:
        """Let `seconds` pass on both."""
        self.ahead_s += seconds
        self._wall_ms += int(seconds * 1000)


class TickingClock(FakeClock):
    """Its wall clock advances too. With a frozen one, the deadline that a node reports moves earlier all the time."""

    def __init__(self, wall_ms: int) -> None:
        super().__init__(wall_ms)
        self._began_s = time.monotonic()

    def wall_ms(self) -> int:
        return super().wall_ms() + int((time.monotonic() - self._began_s) * 1000)


@asynccontextmanager
async def time_by_turns(turn_s: float = 0.001) -> AsyncIterator[Callable[[], float]]:
    """Makes the event loop's clock advance by `turn_s` per turn, however long a turn takes. Yields the time passed."""
    loop = asyncio.get_running_loop()
    began_s = now_s = loop.time()

    async def tick() -> None:
        nonlocal now_s
        while True:
            await asyncio.sleep(0)
            now_s += turn_s

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: now_s)
        ticking = asyncio.create_task(tick())
        try:
            yield lambda: now_s - began_s
        finally:
            ticking.cancel()
