"""Records the async generators that a function has dropped while they held a block of its branch.

    async for session in get_session(branch):
        return await session.get(Account, 1)

The event loop closes such a generator later, in a task of its own. That cleanup needs the branch's connection, so the
call waits for it before it uses the connection again, and before it ends.
"""

import asyncio
import inspect
from collections.abc import AsyncGenerator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

_POLL_S: Final = 0.001
"""How often a call checks on a cleanup. The event loop does not reveal the task that runs it."""


@dataclass(slots=True)
class Drop:
    """How the caller of a generator has stopped iterating.

    has_left_loop: with `break` or `return`. Otherwise, the cause may have been an exception.
    position: the position in the write history at that moment.
    is_awaited: the caller has returned or gone on to use the branch, and is waiting for the cleanup.
    """

    has_left_loop: bool
    position: int
    is_awaited: bool = False


current_drop: Final[ContextVar[Drop | None]] = ContextVar("outlast_drop", default=None)
"""Set in the task that closes a dropped generator."""


class DroppedGenerators:
    """The async generators of one call that have entered a block."""

    __slots__ = ("_frames", "closing")

    def __init__(self) -> None:
        self._frames: set[int] = set()
        """By `id`, because a reference would keep a frame's variables alive, including other generators."""
        self.closing: list[tuple[Any, Drop]] = []
        """The generators that have been dropped, and whose cleanup may not have ended."""

    def note_block(self) -> None:
        """Records the generators in which the running code has just set a savepoint."""
        frame = inspect.currentframe()
        while frame is not None:
            if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
                self._frames.add(id(frame))
            frame = frame.f_back

    def has_entered_block(self, generator: AsyncGenerator[Any, Any]) -> bool:
        """Whether `generator`, or code that it has called, has entered a block."""
        return id(getattr(generator, "ag_frame", None)) in self._frames

    async def wait(self) -> None:
        """Waits until the dropped generators are closed, unless the running code is their cleanup."""
        if not self.closing or current_drop.get() is not None:
            return
        for _, drop in self.closing:
            drop.is_awaited = True
        while any(generator.ag_frame is not None for generator, _ in self.closing):  # noqa: ASYNC110  # see `_POLL_S`
            await asyncio.sleep(_POLL_S)
        self.closing.clear()
