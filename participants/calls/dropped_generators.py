"""Records the async generators that a function has dropped while they held a block of its branch.

    async for session in get_session(branch):
        return await session.get(Account, 1)

The event loop closes such a generator later, in a task of its own. That cleanup needs the branch's connection, so the
call waits for it before it uses the connection again, and before it ends.
"""

import asyncio
import inspect
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

_POLL_S: Final = 0.001
"""How often a call checks on a cleanup. The event loop does not reveal the task that runs it."""

_STATEMENT_WAIT_S: Final = 1.0
"""How long a statement waits for a cleanup, which may itself be waiting for that statement."""

type Cause = type[BaseException] | None
"""Why a caller has stopped iterating: its exception, None for `break` or `return`, or `GeneratorExit` if unknown."""


@dataclass(slots=True)
class Drop:
    """How the caller of a generator has stopped iterating.

    position: the position in the write history at that moment.
    is_awaited: the caller has returned or gone on to use the branch, and is waiting for the cleanup.
    """

    cause: Cause
    position: int
    is_awaited: bool = False


current_drop: Final[ContextVar[Drop | None]] = ContextVar("outlast_drop", default=None)
"""Set in the task that closes a dropped generator."""

abandoned_frames: Final[set[int]] = set()
"""The frames, by `id`, of generators that may still hold a block although their call has ended."""


class DroppedGenerators:
    """The async generators of one call that have entered a block."""

    __slots__ = ("_has_timed_out", "_lock", "_positions", "closing")

    def __init__(self) -> None:
        self._positions: dict[int, int] = {}
        """Each generator's latest savepoint, by the `id` of its frame: a reference would keep its variables alive."""
        self.closing: list[tuple[Any, Drop]] = []
        """The generators that have been dropped, and whose cleanup may not have ended."""
        self._has_timed_out = False
        self._lock: asyncio.Lock | None = None

    @property
    def lock(self) -> asyncio.Lock:
        """Held by a cleanup while it ends a savepoint. Leaving nested loops starts several cleanups at once."""
        self._lock = self._lock or asyncio.Lock()
        return self._lock

    def note_savepoint(self, position: int) -> None:
        """Records the generators in which the running code has just set a savepoint."""
        frame = inspect.currentframe()
        while frame is not None:
            if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
                self._positions[id(frame)] = position
            frame = frame.f_back

    def position_of(self, generator: Any) -> int | None:
        """The position of the latest savepoint that `generator`, or code that it has called, has set."""
        return self._positions.get(id(generator.ag_frame))

    def abandon(self) -> None:
        """Call this if the call ends while a block is open."""
        abandoned_frames.update(self._positions)

    async def wait_to_use_branch(self) -> None:
        """Like `wait`, but not for long, and not if the running code is a cleanup."""
        if self.closing and not self._has_timed_out and current_drop.get() is None:
            try:
                async with asyncio.timeout(_STATEMENT_WAIT_S):
                    await self.wait()
            except TimeoutError:
                self._has_timed_out = True

    async def wait(self) -> None:
        """Waits until the dropped generators are closed."""
        for _, drop in self.closing:
            drop.is_awaited = True
        while any(generator.ag_frame is not None for generator, _ in self.closing):  # noqa: ASYNC110  # see `_POLL_S`
            await asyncio.sleep(_POLL_S)
        self.closing.clear()
