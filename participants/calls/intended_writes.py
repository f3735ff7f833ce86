"""`outside_branch`, with which a function declares that it writes through another connection on purpose."""

from contextvars import ContextVar
from typing import Final, NoReturn

outside_blocks: Final = ContextVar("outlast_outside_blocks", default=0)
"""The number of `outside_branch` blocks that the running code is in."""


class _Block:
    """What `outside_branch` returns. It has no state, so several tasks can share one."""

    def __enter__(self) -> None:
        outside_blocks.set(outside_blocks.get() + 1)

    def __exit__(self, *_error: object) -> None:
        outside_blocks.set(max(0, outside_blocks.get() - 1))  # another task may be closing an abandoned generator

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *_error: object) -> None:
        self.__exit__()

    def __call__(self, _function: object) -> NoReturn:
        # A wrapper would hide the function's code from the checks of background tasks, and would exempt too much.
        raise TypeError("outside_branch() is not a decorator: put only the intended writes in `with outside_branch():`")


def outside_branch() -> _Block:
    """Declares that the writes through other connections in this `with` or `async with` block are intended.

    The participant neither refuses nor reports those writes. They survive an abort, and run again if the function is
    retried, so they must be idempotent. This opens no connection: statements on `branch` stay in the branch. The
    declaration also covers the tasks and threads that the block starts, for as long as they run.
    """
    return _Block()
