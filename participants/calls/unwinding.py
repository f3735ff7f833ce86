"""Tells whether an exception has caused a coroutine to be dropped.

In `for step in [check(branch), save(branch)]: await step`, an exception from `check` drops `save`, although no `await`
is missing. Python hides the exception while it reports the coroutine, so the running instruction is recorded, and is
later compared with the exception's traceback. The line would not be enough: in `require(count(branch) == 1)`, the
comparison drops the coroutine, and the exception is a result of that mistake.
"""

import asyncio
import dis
from collections.abc import Iterator
from types import FrameType
from typing import Final

from .dropped import is_off_loop

_RAISING: Final = frozenset({"RAISE_VARARGS", "RERAISE", "CLEANUP_THROW"})
"""Instructions that always raise. If they pass on an earlier exception, its traceback does not name them."""


class Drop:
    """The instruction at which `frame` is dropping a coroutine. name: the coroutine's function, for messages."""

    __slots__ = ("_code", "_is_unwinding", "_offset", "name")

    def __init__(self, name: str, frame: FrameType) -> None:
        self.name, self._code, self._offset = name, frame.f_code, frame.f_lasti
        self._is_unwinding = dis.opname[frame.f_code.co_code[frame.f_lasti]] in _RAISING or _is_cancelled()

    def is_caused_by(self, error: BaseException) -> bool:
        """Whether an exception has dropped the coroutine. error: the exception that has ended the call."""
        return self._is_unwinding or any(map(self._was_raised_here, with_causes(error)))

    def _was_raised_here(self, error: BaseException) -> bool:
        step = error.__traceback__
        while step is not None:
            if step.tb_frame.f_code is self._code and step.tb_lasti == self._offset:
                # In `count(branch) + 1`, the instruction itself fails, because it takes the coroutine for its result.
                return step.tb_next is not None or not isinstance(error, TypeError | AttributeError)
            step = step.tb_next
        return False


def _is_cancelled() -> bool:
    """Whether the running task is being cancelled. A task group does not pass that exception on to the call."""
    task = None if is_off_loop() else asyncio.current_task()
    return task is not None and task.cancelling() > 0


def with_causes(error: BaseException) -> Iterator[BaseException]:
    """`error` and the exceptions behind it. A retry decorator, a timeout and a task group each raise their own."""
    pending, seen = [error], set()
    while pending:
        if id(current := pending.pop()) in seen:
            continue
        seen.add(id(current))
        yield current
        pending += [each for each in (current.__cause__, current.__context__) if each is not None]
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
