"""Waits for the tasks that a function has left working on its branch, and raises their unhandled exceptions."""

import asyncio
from typing import Final

from .left_tasks import Use, is_free_worker, is_queue_worker, use_of_branch
from .new_tasks import coroutines_of
from .outcomes import Refuse
from .references import close_cancelled, tasks_of
from .running import RunningCall
from .started import Started
from .sync_branch import SyncBranch
from .task_tree import AnyTask, Failure, has_unretrieved_error, name_of

_POSSIBLE_USE_WITHIN_S: Final = 1.0
"""How long a call waits for tasks that may never use its branch, but at most half of the time that it has left."""

_WORKER_POLL_S: Final = 0.005
"""How often a call checks whether a task that it is waiting for has turned out to be a shared worker."""

_SETTLE_TURNS: Final = 5
"""How many iterations of the event loop it may take for the end of a task to reach the code that awaits the task."""


async def wait_for_tasks(call: RunningCall, value: object, deadline_s: float) -> None:
    """Waits for the tasks that the function, which has just returned `value`, has left working on its branch."""
    ended_earlier = ended_tasks(call)
    to_finish = tasks_to_finish(call)
    users = await _wait(call, value, deadline_s, ended_earlier)
    if call.mistake is not None:
        return
    raise_failures(call, ended_earlier)
    for task in filter(has_unretrieved_error, users):  # the tree lacks tasks that were made with `asyncio.Task(...)`
        task.result()
    require_not_cancelled(call, users & to_finish)


def ended_tasks(call: RunningCall) -> set[AnyTask]:
    """The tasks of `call` that have worked in its branch, and have ended by now."""
    return {task for task in call.tasks if task.done()} | {each.task for each in call.tree.failures}


def tasks_to_finish(call: RunningCall) -> set[AnyTask]:
    """The tasks that the function of `call`, which has just returned, expects to run to their end.

    A worker only ends by being cancelled. A task that another task has created is that one's to cancel.
    """
    tasks = call.tree.created_by(call.task)
    return {task for task in tasks if not (task.cancelling() or is_queue_worker(task))}


def require_not_cancelled(call: RunningCall, tasks: set[AnyTask]) -> None:
    """Fails `call` if one of `tasks`, which have worked in its branch, was cancelled halfway through its writes."""
    for task in tasks:
        if task.cancelled() and (call.tree.has_written(task) or _may_have_unseen_writes(call)):
            call.fail(
                "not_awaited",
                f"left a task that was cancelled halfway through its work on the branch ({name_of(task)}):"
                " await the task",
            )


def raise_failures(call: RunningCall, ended_earlier: set[AnyTask]) -> None:
    """Raises the exception of a task whose failure nothing has handled. ended_earlier: before the function did."""
    for failure in call.tree.failures:
        if has_unretrieved_error(failure.task):
            failure.task.result()
        if not _is_orphaned(failure, ended_earlier):
            continue
        if failure.has_written or _may_have_unseen_writes(call) or isinstance(failure.error, Refuse):
            failure.task.result()
        call.alarm(
            f"left a task that failed with {type(failure.error).__name__} before it wrote anything. The branch was not"
            " refused, so any writes that the task should have made are missing: await the task",
            is_loss=True,
        )


def _may_have_unseen_writes(call: RunningCall) -> bool:
    """Whether the function has used a session or the driver's connection, whose statements belong to no known task."""
    return any(not isinstance(each, SyncBranch) for each in call.lent)


async def _wait(call: RunningCall, value: object, deadline_s: float, ended_earlier: set[AnyTask]) -> set[AnyTask]:
    """Waits until no task is expected to use the branch any more. Returns the tasks that have used it."""
    now_s = asyncio.get_running_loop().time
    give_up_s = _give_up_s(deadline_s)
    users: set[AnyTask] = set()
    while call.mistake is None:
        close_cancelled(call)
        tasks = [task for task in tasks_of(call) if not is_free_worker(task, call)]
        for task in tasks:
            for coroutine in coroutines_of(task):
                call.elsewhere.pop(coroutine, None)  # a thread has returned the coroutine, and now a task runs it
        uses = {task: _expected_use(task, call, value) for task in tasks}
        call.tasks.update(task for task, use in uses.items() if use is Use.CERTAIN)
        if joined := set(call.tasks):
            users |= joined
            for task in joined:
                call.tree.record_use(task)
            if await _join(call, joined):
                give_up_s = _give_up_s(deadline_s)
            call.tasks -= joined
            await settle()
            continue
        # The creator of a failed task may still handle the exception or pass it on, as a task group does.
        failed = {each.task for each in call.tree.failures} - ended_earlier
        deciding = {ancestor for task in failed for ancestor in call.tree.running_ancestors(task)}
        possible = [task for task, use in uses.items() if use is Use.POSSIBLE or task in deciding]
        if not possible or now_s() >= give_up_s:
            break
        await asyncio.wait(possible, timeout=give_up_s - now_s())
        await settle()
    return users


def _give_up_s(deadline_s: float) -> float:
    now_s = asyncio.get_running_loop().time()
    return now_s + min(_POSSIBLE_USE_WITHIN_S, (deadline_s - now_s) / 2)


def _expected_use(task: AnyTask, call: RunningCall, value: object) -> Use:
    if any(coroutine in call.unstarted.values() for coroutine in coroutines_of(task)):
        return Use.CERTAIN
    return Use.NONE if isinstance(value, Started) else use_of_branch(task, call)


async def _join(call: RunningCall, tasks: set[AnyTask]) -> bool:
    """Waits until `tasks` have ended or are free workers. Returns whether there was anything to wait for."""
    has_waited = False
    try:
        while working := [task for task in tasks if not task.done() and not is_free_worker(task, call)]:
            has_waited = True
            await asyncio.wait(working, timeout=_WORKER_POLL_S)
    except asyncio.CancelledError:
        names = sorted(name_of(task) for task in working if not task.done())
        call.fail(
            "not_awaited",
            f"left a task that uses its branch and did not end in time ({', '.join(names)}): await the task, or give"
            " it branch.gid and branch.branch instead of the branch",
        )
        raise
    return has_waited


async def settle() -> None:
    """Lets the callbacks of tasks that have just ended run. They may handle an exception, or start more work."""
    for _ in range(_SETTLE_TURNS):
        await asyncio.sleep(0)


def _is_orphaned(failure: Failure, ended_earlier: set[AnyTask]) -> bool:
    """Whether no code can have reacted to a failure. ended_earlier: the tasks that ended before the function did."""
    # Code that was still running may have inspected the exception, as after `gather(return_exceptions=True)`.
    if failure.task in ended_earlier:
        return False
    if failure.creator is None:
        return not failure.was_awaited
    # If nothing of this call was left to await the task, another operation has done so, and cannot answer for this one.
    return failure.creator() is asyncio.current_task() and (failure.was_alone or not failure.was_awaited)
