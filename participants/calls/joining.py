"""Waits for the tasks that a function has left working on its branch, and raises their unhandled exceptions."""

import asyncio
from typing import Any, Final
from weakref import ref

from .left_tasks import Use, is_free_worker, use_of_branch
from .outcomes import Started
from .references import close_cancelled, tasks_of
from .running import RunningCall

_POSSIBLE_USE_WITHIN_S: Final = 1.0
"""How long a call waits for tasks that may never use its branch, but at most half of the time that it has left."""

_WORKER_POLL_S: Final = 0.005
"""How often a call checks whether a task that it is waiting for has turned out to be a shared worker."""


async def wait_for_tasks(call: RunningCall, value: object, deadline_s: float) -> None:
    """Waits for the tasks that the function, which has just returned `value`, has left working on its branch."""
    now_s = asyncio.get_running_loop().time
    give_up_s = now_s() + _patience_s(deadline_s)
    ended_earlier = {task for task in (*call.tasks, *call.creators.values()) if task.done()}
    while call.mistake is None:
        close_cancelled(call)
        tasks = [task for task in tasks_of(call) if not is_free_worker(task, call)]
        for task in tasks:
            call.elsewhere.pop(task.get_coro(), None)  # a thread has returned the coroutine, and now a task runs it
        uses = {task: _expected_use(task, call, value) for task in tasks}
        call.tasks.update(task for task, use in uses.items() if use is Use.CERTAIN)
        if joined := await _join(call):
            for task in joined:
                await _raise_unhandled(call, task, ended_earlier, deadline_s)
            continue
        possible = [task for task, use in uses.items() if use is Use.POSSIBLE]
        if not possible or now_s() >= give_up_s:
            return
        await asyncio.wait(possible, timeout=give_up_s - now_s())


def _patience_s(deadline_s: float) -> float:
    return min(_POSSIBLE_USE_WITHIN_S, (deadline_s - asyncio.get_running_loop().time()) / 2)


def _expected_use(task: asyncio.Task[Any], call: RunningCall, value: object) -> Use:
    if task.get_coro() in call.unstarted.values():
        return Use.CERTAIN
    return Use.NONE if isinstance(value, Started) else use_of_branch(task, call)


async def _join(call: RunningCall) -> set[asyncio.Task[Any]]:
    """Waits until the other tasks in `call.tasks` have ended or are free workers. Removes and returns them."""
    call.tasks.discard(asyncio.current_task())
    tasks = set(call.tasks)
    try:
        while working := [task for task in tasks if not task.done() and not is_free_worker(task, call)]:
            await asyncio.wait(working, timeout=_WORKER_POLL_S)
    except asyncio.CancelledError:
        names = sorted(getattr(task.get_coro(), "__qualname__", "?") for task in working if not task.done())
        call.fail(
            "not_awaited",
            f"left a task that uses its branch and did not end in time ({', '.join(names)}): await the task, or give"
            " it branch.gid and branch.branch instead of the branch",
        )
        raise
    call.tasks -= tasks
    return tasks


async def _raise_unhandled(
    call: RunningCall, task: asyncio.Task[Any], ended_earlier: set[asyncio.Task[Any]], deadline_s: float
) -> None:
    """Raises the exception of `task`, unless the function or the task's creator has handled it.

    That an exception was retrieved does not mean that it was handled: `gather`, `shield`, `wait_for` and a callback
    that logs it all retrieve it. So the exception is followed from each task to the one that created it.

    ended_earlier: the tasks that had ended when the function returned.
    """
    # `task.exception()` would mark the exception as retrieved, and asyncio has no public way to ask whether it is.
    while task.done() and (task.cancelled() or getattr(task, "_exception", None) is not None):
        creator = call.creators.get(ref(task))
        if creator is asyncio.current_task():
            creator = None
        is_orphan = task not in ended_earlier and (creator is None or creator in ended_earlier)
        if not task.cancelled() and (is_orphan or getattr(task, "_log_traceback", False)):
            task.result()
        if creator is None:
            return
        if not creator.done():
            await asyncio.wait([creator], timeout=_patience_s(deadline_s))
        task = creator
