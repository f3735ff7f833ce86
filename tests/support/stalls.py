"""Detects periods in which no process could run, as happens on a shared machine.

The guarantees about leaders and response times assume that processes can run: a stalled leader is silent, and is
correctly deposed. A test of such a guarantee therefore checks how long its machine stalled. Measuring CPU time instead
does not help, because the operating system may not know that its host has paused a CPU.
"""

import os
import threading
import time
from collections.abc import Awaitable, Callable
from types import TracebackType

BEARABLE_S = 0.1
"""A leader sends a heartbeat every 0.05 s, and followers wait 0.25 s for one."""

_LOOK_S = 0.01
_NOTHING_S = 0.02
"""Shorter delays are normal scheduling jitter."""


class Stalls:
    """Measures stalls while its context is open. It has a thread for each CPU, because a single CPU can stall."""

    def __init__(self) -> None:
        self.longest_s = 0.0
        self.total_s = 0.0
        """The highest total stall time of any CPU."""
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._watch, args=(each,)) for each in os.sched_getaffinity(0)]

    def __enter__(self) -> Stalls:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _watch(self, processor: int) -> None:
        os.sched_setaffinity(0, {processor})  # of this thread
        total_s, looked_s = 0.0, time.monotonic()
        while not self._over.is_set():
            time.sleep(_LOOK_S)
            now_s = time.monotonic()
            late_s, looked_s = now_s - looked_s - _LOOK_S, now_s
            if late_s > _NOTHING_S:
                total_s += late_s
                self.longest_s, self.total_s = max(self.longest_s, late_s), max(self.total_s, total_s)


async def despite_stalls(attempt: Callable[[], Awaitable[None]], *, times: int = 5) -> None:
    """Run `attempt`, and retry it if an assertion failed while the machine was stalled for too long."""
    while True:
        times -= 1
        with Stalls() as stalls:
            try:
                return await attempt()
            except AssertionError as error:
                failed = error
        print(f"the machine stood still for {stalls.longest_s:.3f} s; {failed}")
        if stalls.longest_s < BEARABLE_S or times == 0:
            raise failed
