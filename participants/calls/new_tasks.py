"""Follows the tasks that an application creates, for the coroutines that they take as arguments or return.

Python reports a dropped coroutine without its history. That is misleading in two cases:

    create_task(wait_for(debit(branch), 5)).cancel()    drops `debit`, although no `await` is missing
    a task that ends with `return debit(branch)`        lacks an `await`, but drops `debit` only after the commit
"""

import asyncio
import gc
from collections.abc import Callable, Coroutine, Sequence
from functools import cache, partial, wraps
from inspect import CORO_CREATED, getcoroutinestate
from types import CellType, CoroutineType, FunctionType
from typing import Any

from .patching import Method, wrap_method

AnyCoroutine = Coroutine[Any, Any, Any]


def is_unstarted(coroutine: AnyCoroutine) -> bool:
    """Whether `coroutine` has neither begun nor been closed."""
    return getcoroutinestate(coroutine) == CORO_CREATED


def on_new_task(handle: Callable[[asyncio.Task[Any]], None]) -> None:
    """From now on, calls `handle` with each task that the running loop, or another of its class, creates.

    A task factory could do the same, but a loop has only one, and libraries such as anyio depend on which it is.
    """
    kind: type = type(asyncio.get_running_loop())
    _watch_loops(kind, handle)


@cache
def _watch_loops(kind: type, handle: Callable[[asyncio.Task[Any]], None]) -> None:
    def wrap(create_task: Method) -> Method:
        @wraps(create_task)
        def watched(loop: asyncio.AbstractEventLoop, /, *arguments: Any, **options: Any) -> Any:
            task = create_task(loop, *arguments, **options)
            handle(task)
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
        self._arguments: dict[asyncio.Task[Any], Sequence[AnyCoroutine]] = {}
        """The coroutines given to each running or cancelled task. They are kept so that they are not dropped."""

    def follow(self, task: asyncio.Task[Any], record_result: Callable[[AnyCoroutine], None]) -> Sequence[AnyCoroutine]:
        """Follows a new task, and returns the unstarted coroutines that it was given.

        If the task returns a coroutine, calls `record_result` before those who await it resume.
        """
        if task.done():  # an eager task
            self._ended(record_result, task)
            return ()
        if arguments := coroutines_given_to(task.get_coro()):
            self._arguments[task] = arguments
        task.add_done_callback(partial(self._ended, record_result))
        return arguments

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


def coroutines_of(task: asyncio.Task[Any]) -> list[object]:
    """The coroutine of `task`, and the unstarted ones that it was given."""
    return [task.get_coro(), *coroutines_given_to(task.get_coro())]


def coroutines_given_to(coroutine: object) -> list[CoroutineType[Any, Any, Any]]:
    """The unstarted coroutines among the arguments of `coroutine`, and among their arguments in turn.

    Variables of enclosing functions count too. That is how a task factory such as Sentry's wraps a coroutine.
    """
    if type(coroutine) is not CoroutineType:
        return []
    found, pending = {coroutine: None}, [coroutine]
    while pending:
        for argument in gc.get_referents(pending.pop()):
            for each in _items(argument):
                if type(each) is CoroutineType and is_unstarted(each) and each not in found:
                    found[each] = None
                    pending.append(each)
    return list(found)[1:]


def _items(argument: Any) -> Sequence[object]:
    """The content of a cell, or the items of a list or tuple of coroutines. Other lists are data, and may be long."""
    if type(argument) is CellType:
        return gc.get_referents(argument)
    if type(argument) in (list, tuple) and argument and type(argument[0]) is CoroutineType:
        return list(argument)
    return (argument,)
