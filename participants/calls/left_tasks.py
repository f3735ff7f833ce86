"""Decides whether a task that a function has left running will use the function's branch.

A call must wait for a task that writes, and must not wait for one that only needs `branch.gid`, for example to send a
notification. The task has not done either yet, so its bytecode is the only evidence. Anything that is not recognized
counts as `POSSIBLE`.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from inspect import getcoroutinelocals
from types import CodeType, CoroutineType
from typing import Any, Final

from .new_tasks import coroutines_given_to
from .references import holds, is_task_of, leads_to
from .running import RunningCall
from .variable_loads import is_assigned_next, loads_in

type _Coroutine = CoroutineType[Any, Any, Any]

IDENTIFIERS: Final = frozenset({"gid", "branch", "idempotency_key"})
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
    """Examines the coroutine of `task`, those that it is awaiting, and those that it was given as arguments."""
    wanted = (call.branch, *call.lent)
    coroutines = {each for awaited in _await_chain(task) for each in (awaited, *coroutines_given_to(awaited))}
    use = Use.NONE
    for coroutine in coroutines:
        if not holds(coroutine, wanted):
            continue
        variables = getcoroutinelocals(coroutine)
        # A wrapper holds the branch through the coroutine that it wraps, which is examined separately.
        own = {
            name: each for name, each in variables.items() if type(each) is not CoroutineType or each not in coroutines
        }
        is_wrapper = len(own) < len(variables)
        use = max(use, max(_uses(coroutine.cr_code, own, wanted), default=Use.NONE if is_wrapper else Use.POSSIBLE))
    return use


def _uses(code: CodeType, variables: Mapping[str, object], wanted: Sequence[object]) -> Iterator[Use]:
    """How `code` uses each of its variables that leads to one of `wanted`."""
    for name, value in variables.items():
        if any(value is each for each in wanted):
            yield _use_of_variable(code, name)
        elif leads_to([value], wanted):
            yield Use.POSSIBLE


def is_free_worker(task: asyncio.Task[Any], call: RunningCall) -> bool:
    """Whether `task` serves other calls too, and has no work left for this one.

    Such a task never ends, so the call must not wait for it. A function may start one the first time it needs it.
    """
    if task.done() or task is call.busy:
        return False
    if not is_task_of(call, task):
        return True
    chain = list(_await_chain(task))
    return bool(chain) and _waits_for_job(chain[-1]) and not any(_keeps_branch(each, call) for each in chain)


def is_queue_worker(task: asyncio.Task[Any]) -> bool:
    """Whether `task` is waiting for a job on an `asyncio.Queue`, or has such a queue in a variable."""
    chain = list(_await_chain(task))
    return bool(chain) and (
        _waits_for_job(chain[-1])
        or any(issubclass(type(each), asyncio.Queue) for each in getcoroutinelocals(chain[0]).values())
    )


def _await_chain(task: asyncio.Task[Any]) -> Iterator[_Coroutine]:
    """The coroutine of `task`, the coroutine that this one is awaiting, and so on."""
    coroutine: Any = task.get_coro()
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        yield coroutine
        # `wait_for` may be waiting for a task, which is not part of the chain of coroutines.
        inner = getcoroutinelocals(coroutine).get("fut") if coroutine.cr_code.co_name == "wait_for" else None
        coroutine = inner.get_coro() if isinstance(inner, asyncio.Task) else coroutine.cr_await


def _waits_for_job(coroutine: _Coroutine) -> bool:
    """Whether `coroutine` is waiting on an empty `asyncio.Queue`."""
    return coroutine.cr_code is asyncio.Queue.get.__code__ and bool(getcoroutinelocals(coroutine)["self"].empty())


def _keeps_branch(coroutine: _Coroutine, call: RunningCall) -> bool:
    """Whether `coroutine` can still reach the branch, as a worker does while it collects a batch.

    The variables of a finished job do not count, because the next job overwrites them.
    """
    frame = coroutine.cr_frame
    return frame is not None and any(
        value is not coroutine.cr_await
        and leads_to([value], (call.branch, *call.lent))
        and not is_assigned_next(frame.f_code, frame.f_lasti, name)
        for name, value in frame.f_locals.items()
    )


@lru_cache(maxsize=_CACHED_VARIABLES)
def _use_of_variable(code: CodeType, name: str) -> Use:
    use = Use.NONE
    for load in loads_in(code):
        if load.variable != name:
            continue
        if not load.attributes:
            use = Use.POSSIBLE
        elif load.attributes[0] not in IDENTIFIERS:
            return Use.CERTAIN
    return use
