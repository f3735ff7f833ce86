"""Records which task of a call created which, and the failures of those that work in the branch.

asyncio only knows whether an exception was retrieved, which does not mean that it was handled: `gather`, `shield` and a
callback that logs the exception all retrieve it.

Other tasks are referenced only weakly. A task keeps its result and its traceback's variables alive, and those may hold
a connection that the application is waiting for, or a coroutine whose missing `await` has yet to be noticed.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from types import TracebackType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

AnyTask = asyncio.Task[Any]


def has_unretrieved_error(task: AnyTask) -> bool:
    """Whether `task` has failed, and no code has asked it for its result or exception."""
    return getattr(task, "_log_traceback", False)  # asyncio has no public way to ask


def error_of(task: AnyTask) -> BaseException | None:
    """The exception of `task`, if it has failed. Unlike `task.exception()`, this does not mark it as retrieved."""
    return getattr(task, "_exception", None)


def name_of(task: AnyTask) -> str:
    """The name of the function that `task` runs, for messages."""
    if task.get_coro() is None and (error := error_of(task)) is not None and error.__traceback__ is not None:
        return error.__traceback__.tb_frame.f_code.co_qualname  # an eager task that fails at once drops its coroutine
    return getattr(task.get_coro(), "__qualname__", "?")


@dataclass(slots=True, eq=False)
class _Node:
    task: ref[AnyTask]
    creator: _Node | None = None
    running_children: set[_Node] = field(default_factory=set)
    uses_branch: bool = False
    """The task, or one that it has created, works in the branch."""
    has_written: bool = False

    def lineage(self) -> Iterator[_Node]:
        node: _Node | None = self
        while node is not None:
            yield node
            node = node.creator


class Failure(NamedTuple):
    """A task that has worked in the branch, and has ended with an exception.

    traceback: the exception's traceback when the task ended.
    creator: the task that created `task`, if that one was still running.
    has_written: the task, or one that it has created, has run a statement that is not a plain query.
    was_alone: no other task of the call was running, except for `creator`.
    """

    task: AnyTask
    error: BaseException
    traceback: TracebackType | None
    creator: ref[AnyTask] | None
    has_written: bool
    was_alone: bool

    @property
    def was_awaited(self) -> bool:
        """Whether the exception has been raised again in a coroutine, which adds that coroutine to the traceback."""
        latest = self.error.__traceback__
        if latest is None:  # whoever caught the exception has cleared it
            return True
        return latest is not self.traceback and bool(
            latest.tb_frame.f_code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR)
        )


class TaskTree:
    """The tasks that one call has created, directly or through other tasks."""

    __slots__ = ("_nodes", "failures", "has_tasks")

    def __init__(self) -> None:
        self._nodes: WeakKeyDictionary[AnyTask, _Node] = WeakKeyDictionary()
        self.failures: list[Failure] = []
        self.has_tasks = False

    def add(self, task: AnyTask) -> None:
        """Adds a task that has just been created."""
        self.has_tasks = True
        node = self._node(task)
        if creator := asyncio.current_task(task.get_loop()):
            node.creator = self._node(creator)
            node.creator.running_children.add(node)
        if node.uses_branch:  # an eager task has already begun
            self.record_use(task, writes=node.has_written)
        if task.done():
            self._ended(task)
        else:
            task.add_done_callback(self._ended)

    def record_use(self, task: AnyTask, *, writes: bool = False) -> None:
        """Records that `task` works in the branch. So do its ancestors, which have delegated that work."""
        for node in self._node(task).lineage():
            node.uses_branch = True
            node.has_written |= writes

    def created_by(self, creator: AnyTask | None) -> list[AnyTask]:
        """The tasks that `creator` has created directly, and that are still running."""
        children = () if creator is None else self._node(creator).running_children
        return [task for node in children if (task := node.task()) is not None and not task.done()]

    def has_written(self, task: AnyTask) -> bool:
        """Whether `task`, or one that it has created, has run a statement that is not a plain query."""
        return self._node(task).has_written

    def running_ancestors(self, task: AnyTask) -> Iterator[AnyTask]:
        """The creator of `task`, which has ended, that task's creator, and so on, if they are still running."""
        for node in self._node(task).lineage():
            if (ancestor := node.task()) is not None and not ancestor.done():
                yield ancestor

    def forget(self) -> None:
        """Releases all tasks and exceptions, and ignores later failures."""
        self._nodes.clear()
        self.failures.clear()

    def _node(self, task: AnyTask) -> _Node:
        if (node := self._nodes.get(task)) is None:
            node = self._nodes[task] = _Node(ref(task))
        return node

    def _ended(self, task: AnyTask) -> None:
        if (node := self._nodes.get(task)) is None:
            return
        if node.creator is not None:
            node.creator.running_children.discard(node)
        if (error := error_of(task)) is None:
            return
        origins = [each for each in self.failures if each.error is error]  # `task` has awaited them
        if node.uses_branch or origins:
            creator = node.creator.task() if node.creator else None
            self.failures.append(
                Failure(
                    task,
                    error,
                    error.__traceback__,
                    creator=None if creator is None or creator.done() else ref(creator),
                    has_written=node.has_written or any(each.has_written for each in origins),
                    was_alone=all(each.done() or each is creator for each in self._nodes),
                )
            )
