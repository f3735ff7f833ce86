"""Finds the application's own coroutines and tasks that hold a branch.

After `debit(branch, 5)` without `await`, or `create_task(debit(branch, 5))`, the branch has seen no statement yet. The
only evidence of the missing work is a coroutine with the branch among its variables. Tasks that do not hold the
branch are ignored. A dropped coroutine that does not hold it, such as `producer.send(...)`, is only reported.
"""

import asyncio
import gc
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from types import CellType, FunctionType, ModuleType
from typing import Any, Final

from .dropped import is_collected, is_off_loop, of_unknown_origin, on_dropped_coroutine, on_returned_coroutine
from .missing_await import note_dropped, note_other_coroutine, unfinished_elsewhere
from .running import RunningCall, calls_by_branch, current_call

_DEPTH: Final = 2
"""How many objects may lie between a coroutine's variable and the branch, as in `self.repository.branch`."""

_WIDTH: Final = 256
"""Collections with more items are data, and are not searched."""

_DONE_BY_BLOCK: Final = frozenset({"AsyncSession.commit", "AsyncSession.flush", "AsyncSession.close"})
"""A `branch.session()` block ends with all of these, so a missing `await` loses nothing unless it is rolled back."""

_SHARED: Final = (type, ModuleType, asyncio.AbstractEventLoop, asyncio.Future, RunningCall)
"""These lead to all of the process, and say nothing about one coroutine."""


def watch_dropped_coroutines() -> None:
    """From now on, a coroutine that holds the branch and is dropped without being awaited fails the running call."""
    on_dropped_coroutine(_notice)
    on_returned_coroutine(current_call, _record_result)


def follow_task(call: RunningCall, task: asyncio.Task[Any]) -> bool:
    """Follows a task that the function of `call` has just created, and returns whether it may hold the branch."""
    call.tree.add(task)
    given = call.followed.follow(task, partial(_record_result, call))
    # An eager task that has already ended has no variables left to search.
    return task.done() or any(holds(each, (call.branch, *call.lent)) for each in (task.get_coro(), *given))


def close_cancelled(call: RunningCall) -> None:
    """Closes the work that `call` has cancelled before it started, which would look like a missing `await`."""
    call.followed.close_cancelled(lambda coroutine: coroutine in call.unstarted.values() or _concerns(call, coroutine))


def _notice(coroutine: Coroutine[Any, Any, Any]) -> bool:
    call = current_call.get()
    if call is not None and call.restarts:
        return True
    report: Callable[[RunningCall, Coroutine[Any, Any, Any]], None]
    if call is not None and _concerns(call, coroutine):
        report = note_dropped
    else:
        if call is not None and not call.over and not is_collected():
            note_other_coroutine(call, getattr(coroutine, "__qualname__", "a coroutine"))
        if not is_off_loop():
            return False
        call = next((each for each in calls_by_branch.copy().values() if _concerns(each, coroutine)), None)
        report = unfinished_elsewhere
    if call is None or _deferred(call, coroutine):
        return False
    if is_collected() and not holds_apart_from(coroutine, (call.branch, *call.lent), call.pooled):
        call.alarm(f"may have made {of_unknown_origin(coroutine)}")
        return False
    report(call, coroutine)
    return True


def _concerns(call: RunningCall, coroutine: Coroutine[Any, Any, Any]) -> bool:
    return not call.over and holds(coroutine, (call.branch, *call.lent))


def _record_result(call: RunningCall | None, coroutine: Coroutine[Any, Any, Any]) -> None:
    if call is not None and _concerns(call, coroutine):
        call.elsewhere[coroutine] = coroutine


def _deferred(call: RunningCall, coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Whether the end of a session's block does the work of the dropped `coroutine` anyway."""
    name = getattr(coroutine, "__qualname__", None)
    if name not in _DONE_BY_BLOCK:
        return False
    if name == "AsyncSession.commit":
        variables = {id(each) for each in gc.get_referents(coroutine)}
        for session in call.lent:
            if id(session) in variables:
                session.sync_session.block.commit_skipped = True
    return True


def tasks_of(call: RunningCall) -> Iterator[asyncio.Task[Any]]:
    """The unfinished tasks that the function of `call` has created, directly or through other tasks."""
    own = asyncio.current_task()
    return (task for task in asyncio.all_tasks() if task is not own and is_task_of(call, task))


def is_task_of(call: RunningCall, task: asyncio.Task[Any]) -> bool:
    """Whether the function of `call` has created `task`, directly or through other tasks."""
    return task.get_context().get(current_call) is call


def holds(coroutine: object, wanted: Sequence[object]) -> bool:
    """Whether the variables of `coroutine` lead to one of `wanted`."""
    # Reading `f_locals` instead would keep the variables alive for longer.
    return leads_to(gc.get_referents(coroutine), wanted)


def holds_apart_from(coroutine: object, wanted: Sequence[object], pooled: object) -> bool:
    """Like `holds`, but ignores the connection `pooled`, and everything that it refers to."""
    return leads_to(gc.get_referents(coroutine), [each for each in wanted if each is not pooled], barrier=pooled)


def leads_to(level: Sequence[object], wanted: Sequence[object], barrier: object = None) -> bool:
    """Whether one of `wanted` is among these objects, or at most `_DEPTH` references away from them.

    barrier: an object whose references are not followed.
    """
    identities = {id(each) for each in wanted}
    for _ in range(_DEPTH):
        if not identities.isdisjoint(map(id, level)):
            return True
        level = [inner for each in level if each is not barrier for inner in referents_of(each)]
    return not identities.isdisjoint(map(id, level))


def referents_of(holder: object) -> Sequence[object]:
    """The objects that `holder` refers to. Empty for an object that leads to the whole process."""
    # By type, because `isinstance` would evaluate a lazy proxy, such as Django's `request.user`.
    kind: Any = type(holder)
    if issubclass(kind, _SHARED):
        return ()
    if type(holder) is FunctionType:
        return gc.get_referents(*holder.__closure__ or ())
    if kind in (list, tuple, dict, set) and kind.__len__(holder) > _WIDTH:
        return ()
    inside = gc.get_referents(holder)
    if kind is CellType or kind is dict or len(inside) > _WIDTH:
        return inside[:_WIDTH]
    # An object's attributes may be in a dictionary of their own.
    return inside + [value for each in inside if type(each) is dict and len(each) <= _WIDTH for value in each.values()]
