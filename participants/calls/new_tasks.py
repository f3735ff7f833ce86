"""Follows the tasks that an application creates, for the coroutines that they take as arguments or return.

Python reports a dropped coroutine without its history. That is misleading in two cases:

    create_task(wait_for(debit(branch), 5)).cancel()    drops `debit`, although no `await` is missing
    a task that ends with `return debit(branch)`        lacks an `await`, but drops `debit` only after the commit
"""

import asyncio
import gc
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import cache, partial, wraps
from inspect import CORO_CREATED, getcoroutinestate
from types import CoroutineType, FunctionType
from typing import Any

from .patching import Method, wrap_method

AnyCoroutine = Coroutine[Any, Any, Any]
TaskHandler = Callable[[asyncio.Task[Any], object], None]


def is_unstarted(coroutine: AnyCoroutine) -> bool:
    """Whether `coroutine` has neither begun nor been closed."""
    return getcoroutinestate(coroutine) == CORO_CREATED


def on_new_task(handle: TaskHandler) -> None:
    """From now on, calls `handle` with each task that the running loop, or another of its class, creates.

    `handle` also gets the coroutine that the application passed. The task may run a wrapper that a factory has added.

    A task factory could do the same, but a loop has only one, and libraries such as anyio depend on which it is.
    """
    kind: type = type(asyncio.get_running_loop())
    _watch_loops(kind, handle)


@cache
def _watch_loops(kind: type, handle: TaskHandler) -> None:
    def wrap(create_task: Method) -> Method:
        @wraps(create_task)
        def watched(loop: asyncio.AbstractEventLoop, /, coro: object, *arguments: Any, **options: Any) -> Any:
            task = create_task(loop, coro, *arguments, **options)
            handle(task, coro)
            return task

        return watched

    owner = next(each for each in kind.__mro__ if "create_task" in vars(each))
    # A wrapper in a subclass hides later patches of the base class. But a compiled one, as in uvloop, is immutable.
    if owner is not kind and isinstance(vars(owner)["create_task"], FunctionType):
        _watch_loops(owner, handle)
    else:
        wrap_method(kind, "create_task", wrap)


class FollowedTasks:
    """The tasks of one call or transaction."""

    __slots__ = ("_arguments",)

    def __init__(self) -> None:
        self._arguments: dict[asyncio.Task[Any], list[AnyCoroutine]] = {}
        """The coroutines given to each running or cancelled task. They are kept so that they are not dropped."""

    def follow(self, task: asyncio.Task[Any], coroutine: object, record_result: Callable[[AnyCoroutine], None]) -> None:
        """Follows a task that has just been created for `coroutine`.

        If the task returns a coroutine, calls `record_result` with it before the code that awaits the task resumes.
        """
        if task.done():  # an eager task
            self._ended(record_result, task)
            return
        arguments: list[AnyCoroutine] = list(coroutines_given_to(coroutine))
        if type(coroutine) is CoroutineType and coroutine is not task.get_coro():
            arguments.append(coroutine)
        if arguments:
            self._arguments[task] = arguments
        task.add_done_callback(partial(self._ended, record_result))

    def _ended(self, record_result: Callable[[AnyCoroutine], None], task: asyncio.Task[Any]) -> None:
        if not (task.cancelled() and any(map(is_unstarted, self._arguments.get(task, ())))):
            self._arguments.pop(task, None)
        # `task.result()` would mark an exception as handled.
        result = getattr(task, "_result", None)
        if type(result) is CoroutineType:
            record_result(result)

    def close_cancelled(self, is_ours: Callable[[AnyCoroutine], bool]) -> None:
        """Closes the coroutines that never started because their task was cancelled.

        is_ours: whether a coroutine works in the branch. Tasks without one are left alone.
        """
        for task, arguments in self._arguments.copy().items():
            if task.cancelled() or (task.cancelling() and is_unstarted(task.get_coro())):  # type: ignore[arg-type]
                unstarted = list(filter(is_unstarted, arguments))
                for coroutine in unstarted if any(map(is_ours, unstarted)) else ():
                    coroutine.close()

    def forget(self) -> None:
        """Releases all tasks and coroutines."""
        self._arguments.clear()


def coroutines_given_to(coroutine: object) -> Iterator["CoroutineType[Any, Any, Any]"]:
    """The unstarted coroutines among the arguments of `coroutine`, and among their arguments in turn."""
    if type(coroutine) is not CoroutineType:
        return
    for argument in gc.get_referents(coroutine):
        for each in _items(argument):
            if type(each) is CoroutineType and is_unstarted(each):
                yield each
                yield from coroutines_given_to(each)


def _items(argument: Any) -> Sequence[object]:
    """The items of a list or tuple of coroutines, such as `*coroutines`. Other lists are data, and may be long."""
    if type(argument) in (list, tuple) and argument and type(argument[0]) is CoroutineType:
        return list(argument)
    return (argument,)
