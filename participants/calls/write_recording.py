"""Adds the statements and events of a call to its write history, from its first savepoint on."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from .generator_exit import Cleanup, running_cleanup
from .pool_jobs import current_job
from .running import RunningCall, call_of, current_call
from .task_tree import AnyTask
from .write_history import Blocks, Writes, entered_blocks, innermost_session
from .write_recognition import Effect, effect_of, effect_with_result


async def run_noted(
    call: RunningCall, method: Callable[..., Awaitable[Any]], arguments: tuple[Any, ...], options: dict[str, Any]
) -> Any:
    """Runs a method of the branch that takes SQL, and records the statement unless it is known to change nothing."""
    sql = arguments[0] if arguments else options.get("query", options.get("sql"))
    if not call.history.position or (effect := effect_of(sql)) is Effect.NONE:
        return await method(call.branch, *arguments, **options)
    if method.__name__ == "prepare":  # the statement may run later, where Outlast does not see it
        effect = Effect.POSSIBLE_WRITE
    statement = method(call.branch, *arguments, **options)
    return await run_write(call, effect, statement, partial(effect_with_result, sql), is_direct=True)


async def run_write[T](
    call: RunningCall,
    effect: Effect,
    statement: Awaitable[T],
    effect_given: Callable[[T], Effect | None],
    *,
    is_direct: bool = False,
) -> T:
    """Awaits and records a statement. effect_given: returns the actual effect, if the result shows a smaller one.

    is_direct: the application has run it on the branch itself, and not through a session.
    """
    history = call.history
    history.settle()
    history.running = _current_writes(call, is_certain=effect is Effect.WRITE, is_direct=is_direct)
    try:
        result = await statement
    except Exception:
        if running_cleanup() is Cleanup.NONE:  # otherwise, the error may never reach the function
            history.running = None
        raise
    else:
        if history.running is not None and (actual := effect_given(result)) is not None:
            history.running = None if actual is Effect.NONE else history.running._replace(is_certain=False)
        return result
    finally:
        history.settle()


def note_statement(branch: object, sql: object, *, is_event: bool = False, is_direct: bool = True) -> None:
    """Records that the running code is about to run `sql` on `branch`."""
    call = call_of(branch)
    if call is not None and call.history.position and (effect := effect_of(sql)) is not Effect.NONE:
        note_write(branch, is_certain=effect is Effect.WRITE, is_event=is_event, is_direct=is_direct)


def note_write(branch: object, *, is_certain: bool = True, is_event: bool = False, is_direct: bool = True) -> None:
    """Records that the running code changes rows or publishes an event on `branch`, or may do so."""
    call = call_of(branch)
    if call is not None and call.history.position:
        call.history.add(_current_writes(call, is_certain=is_certain, is_event=is_event, is_direct=is_direct))


def _current_writes(call: RunningCall, *, is_certain: bool, is_direct: bool, is_event: bool = False) -> Writes:
    position, blocks, job = call.history.position, running_blocks(call), current_job(call)
    session = innermost_session((() if job is None else job.blocks) + entered_blocks.get()) if is_direct else None
    is_idle = session is not None and session.is_between_transactions()
    return Writes(
        position, blocks, is_certain, is_event=is_event, session=session, is_between_transactions=is_idle, job=job
    )


def running_blocks(call: RunningCall) -> Blocks | None:
    """The blocks that the running code works for, or None if it may work for any."""
    if call.history.has_own_loop and call is current_call.get():
        return entered_blocks.get()  # `sync_to_async` gives each job the context of its task
    if call.on_sqlite and not call.history.has_own_loop:
        return entered_blocks.get()  # each thread runs its own statements
    task = task_of(call)
    if task is None:  # a thread or a shared worker may be acting for any block
        return None
    return entered_blocks.get() + tuple(each for each in call.history.delegating if task in each.workers)


def task_of(call: RunningCall) -> AnyTask | None:
    """The running task, if it belongs to `call`."""
    if call.task is None or call is not current_call.get():
        return None
    try:
        return asyncio.current_task()
    except RuntimeError:  # a thread has a copy of the context
        return None
