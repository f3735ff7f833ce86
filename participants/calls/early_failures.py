"""Raises an alarm for a task that fails before its first statement, if no code retrieves the exception.

No statement has shown that such a task works in the branch, so the exception is the only evidence: it is a `Refuse`, or
it has ended code that calls the branch. That is too little to refuse the branch, because the task may have been
optional, as a prefetch is.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from inspect import getattr_static
from traceback import walk_tb
from types import FrameType, MemberDescriptorType
from weakref import ref

from .left_tasks import IDENTIFIERS
from .outcomes import Refuse, ungrouped
from .running import OPERATION_IS_OVER, RunningCall
from .task_tree import AnyTask, error_of, has_unretrieved_error, name_of
from .unwinding import with_causes
from .variable_loads import loads_in


def watch_for_failure(call: RunningCall, task: AnyTask, *, has_branch: bool) -> None:
    """Has `call` note the failure of `task`, which its function has just created.

    has_branch: whether the task may hold the branch. A traceback alone would mislead, because an exception that several
        tasks have awaited carries the frames of all of them.
    """
    current = asyncio.current_task(task.get_loop())
    creator = None if current is None or current is call.task else ref(current)
    task.add_done_callback(partial(_ended, call, creator, has_branch))


def _ended(call: RunningCall, creator: ref[AnyTask] | None, has_branch: bool, task: AnyTask) -> None:
    error = error_of(task)
    if error is None or not (has_branch or isinstance(ungrouped(error), Refuse)):
        return
    parent = None if creator is None else creator()
    if parent is not None and not parent.done():  # it may still await the task
        parent.add_done_callback(lambda _: _ended(call, None, has_branch, task))
    elif not call.over:
        call.failed_tasks.append(task)
    elif call.reports_failed_tasks:
        task.get_loop().call_soon(_report, call, task)  # after the code that is awaiting the task has resumed


def report_early_failures(call: RunningCall) -> None:
    """Raises the alarm for `call`, which has succeeded. Tasks that fail from now on are reported when they end."""
    call.reports_failed_tasks = True
    while call.failed_tasks:
        _report(call, call.failed_tasks.pop())


def _report(call: RunningCall, task: AnyTask) -> None:
    error = error_of(task)
    if error is None or not call.reports_failed_tasks or not has_unretrieved_error(task):
        return
    if not _has_lost_work(error, (call.branch, *call.lent)):
        return
    call.reports_failed_tasks = False  # once per branch, because thousands of tasks can fail for one reason
    call.alarm(
        f"never awaited its task {name_of(task)}(), which failed with {type(ungrouped(error)).__name__}. The branch was"
        " not refused, so any writes that the task should have made are missing: await the task. If its work is"
        " optional, call its cancel() method, even if it has already ended",
        is_loss=True,
        fails_rehearsal=False,  # such a rehearsal passes in version 0.2.0
    )


def _has_lost_work(error: BaseException, wanted: Sequence[object]) -> bool:
    if isinstance(ungrouped(error), Refuse):
        return True
    errors = list(with_causes(error))
    if any(type(each) is RuntimeError and str(each).startswith(OPERATION_IS_OVER) for each in errors):
        return False  # that mistake has an alarm of its own
    return any(_calls_branch(frame, wanted) for each in errors for frame, _ in walk_tb(each.__traceback__))


def _calls_branch(frame: FrameType, wanted: Sequence[object]) -> bool:
    """Whether the code of `frame` uses a method of one of `wanted`, as in `branch.execute` or `self.branch.execute`."""
    variables = frame.f_locals
    for load in loads_in(frame.f_code):
        value = variables.get(load.variable)
        for name in load.attributes:
            if name not in IDENTIFIERS and any(value is each for each in wanted):
                return True
            value = _stored_attribute(value, name)
    return False


def _stored_attribute(owner: object, name: str) -> object:
    """Reads an attribute without running the application's code, such as a property. None if there is none."""
    found = getattr_static(owner, name, None)
    if type(found) is not MemberDescriptorType:
        return found
    try:
        return found.__get__(owner)
    except AttributeError, TypeError:  # the slot is empty, or `owner` is the class that defines it
        return None
