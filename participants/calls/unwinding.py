"""Tells whether an exception has caused a coroutine to be dropped.

In `for step in [check(branch), save(branch)]: await step`, an exception from `check` drops `save`, although no `await`
is missing. Python hides the exception while it reports the coroutine, so the line is recorded, and is later compared
with the exception's traceback.
"""

import dis
from collections.abc import Iterator
from traceback import walk_tb
from types import FrameType
from typing import Final

_RERAISE: Final = dis.opmap["RERAISE"]


class Drop:
    """The line at which `frame` is dropping a coroutine. name: the coroutine's function, for messages."""

    __slots__ = ("_code", "_line", "_reraises", "name")

    def __init__(self, name: str, frame: FrameType) -> None:
        self.name, self._code, self._line = name, frame.f_code, frame.f_lineno
        # After a `finally` or an `except` that did not match, the frame is at a line that no traceback names.
        self._reraises = frame.f_code.co_code[frame.f_lasti] == _RERAISE

    def is_caused_by(self, error: BaseException) -> bool:
        """Whether the coroutine was dropped because `error`, or an exception behind it, was leaving the frame."""
        if isinstance(error, TypeError | AttributeError):  # the function probably took the coroutine for its result
            return False
        lines = (step for each in with_causes(error) for step in walk_tb(each.__traceback__))
        return any(frame.f_code is self._code and (self._reraises or line == self._line) for frame, line in lines)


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
