"""Follows each task that a function creates, from its creation to its end."""

from functools import partial

from .left_tasks import Use, use_in_traceback
from .new_tasks import on_new_task
from .outcomes import Refuse
from .references import record_result
from .running import RunningCall, current_call
from .task_tree import AnyTask, error_of


def watch_new_tasks() -> None:
    """From now on, each call follows the tasks that its function creates."""
    on_new_task(_follow)


def _follow(task: AnyTask) -> None:
    call = current_call.get()
    if call is None or call.over:
        return
    # This comes first, because the tree forgets a failed task unless it knows by then that the task matters.
    if task.done():  # an eager task
        _examine_failure(call, task)
    else:
        task.add_done_callback(partial(_examine_failure, call))
    call.tree.add(task)
    call.followed.follow(task, partial(record_result, call))


def _examine_failure(call: RunningCall, task: AnyTask) -> None:
    """Notices a task that has failed on its way to the branch, before any statement could give it away."""
    error = error_of(task)
    if error is None or call.over:
        return
    use = use_in_traceback(error, call)
    if use is Use.CERTAIN:
        call.tree.record_use(task)
    elif use is Use.POSSIBLE and isinstance(error, Refuse):
        call.tree.record_possible_use(task)
