"""Lets several callers wait for the answer to one message, and one caller for many answers."""

import asyncio
from collections.abc import Callable, Collection, Generator
from math import inf
from typing import Any

from msgspec import Struct, field

from outlast.coordinator.protocol.causes import Cause
from outlast.coordinator.protocol.messages import Answer

from ..manager import BranchId, Envelope


class Outcome(Struct, eq=False):
    """A message in progress, and its answer once `told` is set. An answer of None means that the outcome is unknown.

    expires: the coordinator's deadline, on the loop's clock.
    cause: why the outcome is unknown, if the manager said so.
    exception_class: what the manager raised instead of answering. The message is omitted, because it may hold secrets,
        and a node can quote this response in the stored reason for an abort.
    then: callbacks that run when the answer is set.
    """

    key: BranchId
    envelope: Envelope
    expires: float = inf
    answer: Answer | None = None
    told: bool = False
    cause: Cause | None = None
    exception_class: str | None = None
    then: list[Callable[[], None]] = field(default_factory=list)

    def tell(self, answer: Answer | None) -> None:
        """Sets the answer, and wakes the waiters. Only the first call has an effect."""
        if not self.told:
            self.answer, self.told = answer, True
            for call in self.then:
                call()

    def __await__(self) -> Generator[Any, None, Answer | None]:
        if not self.told:
            yield from wait_for([self]).__await__()
        return self.answer


async def wait_for(outcomes: Collection[Outcome], within_s: float | None = None, *, every: bool = False) -> None:
    """Waits for the first of these answers, or for `every` one, or until the timeout. None may be answered yet."""
    loop = asyncio.get_running_loop()
    over = loop.create_future()
    left = len(outcomes) if every else 1

    def told() -> None:
        nonlocal left
        left -= 1
        if left == 0:
            end()

    def end() -> None:
        if not over.done():
            over.set_result(None)

    for outcome in outcomes:
        outcome.then.append(told)
    timer = None if within_s is None else loop.call_later(within_s, end)
    try:
        await over
    finally:
        if timer is not None:
            timer.cancel()
        for outcome in outcomes:
            if not outcome.told:
                outcome.then.remove(told)
