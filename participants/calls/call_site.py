"""Records where the application has made a call, so that a later message can name the line."""

from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from types import FrameType


class CallSite:
    """The line that a frame is running. It does not refer to the frame, which would keep its variables alive.

    Instances are compared by identity, so two calls from one line have distinct sites.
    """

    __slots__ = ("_code", "_line")

    def __init__(self, frame: FrameType) -> None:
        self._code, self._line = frame.f_code, frame.f_lineno

    @property
    def can_await(self) -> bool:
        """Whether the line is in an `async def`."""
        return bool(self._code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR))

    def __str__(self) -> str:
        return f"{self._code.co_filename}:{self._line}"
