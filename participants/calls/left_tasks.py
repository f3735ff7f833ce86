"""Decides whether a task that a function has left running will use the function's branch.

A call must wait for a task that writes, and must not wait for one that only needs `branch.gid`, for example to send a
notification. The task has not done either yet, so its bytecode is the only evidence. Anything that is not recognized
counts as `POSSIBLE`.
"""

import asyncio
from enum import IntEnum
from functools import lru_cache
from types import CodeType, CoroutineType
from typing import Any, Final

from .references import holds, is_task_of, leads_to
from .running import RunningCall
from .variable_loads import is_assigned_next, loads_in

_IDENTIFIERS: Final = frozenset({"gid", "branch", "idempotency_key"})
"""The attributes of a branch that stay valid after its operation has ended."""

_CACHED_VARIABLES: Final = 1024


class Use(IntEnum):
    """Whether a task will run statements on a branch or publish events on it."""

    NONE = 0
    """The task does not hold the branch, or only reads its identifiers."""
    POSSIBLE = 1
    """The task passes the branch on, or holds it through another object."""
    CERTAIN = 2
    """The task's code calls a method of the branch, of its connection, or of one of its sessions."""


def use_of_branch(task: asyncio.Task[Any], call: RunningCall) -> Use:
    """Examines the coroutine of `task` and those that it is awaiting."""
    wanted = (call.branch, *call.lent)
    use = Use.NONE
    coroutine: Any = task.get_coro()
    while isinstance(coroutine, CoroutineType):
        if coroutine.cr_frame is not None and holds(coroutine, wanted):
            uses = [
                _use_of_variable(coroutine.cr_code, name) if any(value is each for each in wanted) else Use.POSSIBLE
                for name, value in coroutine.cr_frame.f_locals.items()
                if leads_to([value], wanted)
            ]
            use = max(use, max(uses, default=Use.POSSIBLE))
        coroutine = coroutine.cr_await
    return use


def is_free_worker(task: asyncio.Task[Any], call: RunningCall) -> bool:
    """Whether `task` serves other calls too, and has no work left for this one.

    Such a task never ends, so the call must not wait for it. A function may start one the first time it needs it.
    """
    if task.done() or task is call.busy or task in call.helpers:
        return False
    return not is_task_of(call, task) or (_waits_for_job(task) and not _keeps_branch(task, call))


def _keeps_branch(task: asyncio.Task[Any], call: RunningCall) -> bool:
    """Whether `task` can still reach the branch, as a worker does while it collects a batch.

    The variables of a finished job do not count, because the next job overwrites them.
    """
    coroutine: Any = task.get_coro()
    while isinstance(coroutine, CoroutineType) and (frame := coroutine.cr_frame) is not None:
        for name, value in frame.f_locals.items():
            if leads_to([value], (call.branch, *call.lent)) and not is_assigned_next(frame.f_code, frame.f_lasti, name):
                return True
        coroutine = coroutine.cr_await
    return False


def _waits_for_job(task: asyncio.Task[Any]) -> bool:
    """Whether `task` is waiting on an empty `asyncio.Queue`."""
    coroutine: Any = task.get_coro()
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        if coroutine.cr_code is asyncio.Queue.get.__code__:
            return bool(coroutine.cr_frame.f_locals["self"].empty())
        # In Python 3.11, `wait_for` runs its argument in a separate task.
        if coroutine.cr_code.co_name == "wait_for" and isinstance(
            inner := coroutine.cr_frame.f_locals.get("fut"), asyncio.Task
        ):
            return _waits_for_job(inner)
        coroutine = coroutine.cr_await
    return False


@lru_cache(maxsize=_CACHED_VARIABLES)
def _use_of_variable(code: CodeType, name: str) -> Use:
    use = Use.NONE
    for load in loads_in(code):
        if load.variable != name:
            continue
        if not load.attributes:
            use = Use.POSSIBLE
        elif load.attributes[0] not in _IDENTIFIERS:
            return Use.CERTAIN
    return use
