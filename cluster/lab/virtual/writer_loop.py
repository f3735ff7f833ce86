"""Runs a journal's writer loop in virtual time, in place of the writer thread."""

import asyncio
from collections.abc import Callable


class VirtualWriterLoop:
    """Runs the writer's rounds in virtual time. A round begins on request, and takes effect `delay_s()` later.

    Writes that arrive meanwhile join the round, whereas on a real disk they would wait for the next one. A node that
    dies stops this loop first.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, delay_s: Callable[[], float]) -> None:
        self._loop = loop
        self._delay_s = delay_s
        self._round: Callable[[], float | None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._rests = False
        """Whether the timer is for an idle round, which `wake` has not requested."""

    def start(self, round_: Callable[[], float | None]) -> None:
        self._round = round_
        self.wake()

    def wake(self) -> None:
        if self._rests and self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._timer is None and self._round is not None:
            self._rests = False
            self._timer = self._loop.call_later(self._delay_s(), self._go)

    def post(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback)

    def stop(self) -> None:
        self._round = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _go(self) -> None:
        self._timer = None
        if self._round is None:
            return
        delay_s = self._round()
        if delay_s is not None and self._timer is None:
            self._rests = delay_s > 0
            self._timer = self._loop.call_later(delay_s or self._delay_s(), self._go)
