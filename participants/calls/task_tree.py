"""Records which task of a call created which, and which of them have failed.

asyncio only knows whether an exception was retrieved, which does not mean that it was handled: `gather`, `shield` and a
callback that logs the exception all retrieve it.
"""

import asyncio
from collections.abc import Iterable, Iterator
from inspect import CO_COROUTINE
from types import TracebackType
from typing import Any, NamedTuple
from weakref import ref

AnyTask = asyncio.Task[Any]


def has_unretrieved_error(task: AnyTask) -> bool:
    """Whether `task` has failed, and no code has asked it for its result or exception."""
    return getattr(task, "_log_traceback", False)  # asyncio has no public way to ask


class Failure(NamedTuple):
    """A task that has ended with an exception.

    traceback: the exception's traceback when the task ended.
    creator: the task that created `task`, if that one was still running.
    """

    task: AnyTask
    error: BaseException
    traceback: TracebackType | None
    creator: AnyTask | None

    @property
    def was_awaited(self) -> bool:
        """Whether the exception has been raised again in a coroutine, which adds that coroutine to the traceback."""
        latest = self.error.__traceback__
        if latest is None:  # whoever caught the exception has cleared it
            return True
        return latest is not self.traceback and bool(latest.tb_frame.f_code.co_flags & CO_COROUTINE)


class TaskTree:
    """The tasks that one call has created, directly or through other tasks."""

    __slots__ = ("_creators", "_is_forgotten", "failures")

    def __init__(self) -> None:
        self._creators: dict[ref[AnyTask], AnyTask] = {}
        """The keys are weak, so that a task's result is not kept alive."""
        self._is_forgotten = False
        self.failures: list[Failure] = []

    def add(self, task: AnyTask) -> None:
        """Adds a task that has just been created."""
        if creator := asyncio.current_task(task.get_loop()):
            self._creators[ref(task)] = creator
        if task.done():  # an eager task
            self._ended(task)
        else:
            task.add_done_callback(self._ended)

    def _ended(self, task: AnyTask) -> None:
        # `task.exception()` would mark the exception as retrieved.
        if not self._is_forgotten and (error := getattr(task, "_exception", None)) is not None:
            creator = self._creators.get(ref(task))
            creator = None if creator is None or creator.done() else creator
            self.failures.append(Failure(task, error, error.__traceback__, creator))

    def ancestors(self, tasks: Iterable[AnyTask]) -> Iterator[AnyTask]:
        """The creators of `tasks`, their creators, and so on."""
        for task in tasks:
            ancestor = task
            while creator := self._creators.get(ref(ancestor)):
                yield (ancestor := creator)

    def forget(self) -> None:
        """Releases all tasks and exceptions, and ignores later failures."""
        self._is_forgotten = True
        self._creators.clear()
        self.failures.clear()
