"""Records when a plain function submitted each job to a thread pool.

A job that was submitted before a block began does not work for that block, so the block's rollback must not undo the
job's writes. `rollbacks` makes the same distinction for tasks, which inherit their blocks through the context.
"""

import threading
from collections.abc import Callable
from concurrent.futures import InterpreterPoolExecutor, ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final, NamedTuple

from .patching import Method, wrap_method
from .running import RunningCall, current_call, is_function_thread


class _Origin(NamedTuple):
    call: RunningCall
    position: int


class _Worker(threading.local):
    """Not a context variable, because a job may switch to a copy of another context, as with `asyncio.to_thread`."""

    origin: _Origin | None = None


_worker: Final = _Worker()

served_job: Final[ContextVar[int | None]] = ContextVar("outlast_served_job", default=None)
"""In the task of a bridge: what `submitted_at` has returned in the thread whose request is running."""


def submitted_at(call: RunningCall) -> int | None:
    """The position in the call's write history at which the running job was submitted, or None outside a job."""
    origin = _worker.origin
    if origin is None or origin.call is not call or is_function_thread(call):
        return served_job.get()
    return origin.position


@cache
def watch_pool_jobs() -> None:
    """From now on, `submitted_at` works in the jobs of every `ThreadPoolExecutor`."""
    wrap_method(ThreadPoolExecutor, "submit", _recording_origin)


def _recording_origin(submit: Method) -> Method:
    @wraps(submit)
    def recorded(pool: ThreadPoolExecutor, job: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        origin = _current_origin()
        # A closure cannot be sent to another interpreter.
        if origin is None or isinstance(pool, InterpreterPoolExecutor):
            return submit(pool, job, *arguments, **options)

        def run() -> Any:
            _worker.origin = origin
            try:
                return job(*arguments, **options)
            finally:
                _worker.origin = None

        return submit(pool, run)

    return recorded


def _current_origin() -> _Origin | None:
    """The origin of a job that is submitted now. A job passes its own origin on to the jobs that it submits."""
    call = current_call.get()
    if call is not None and call.in_thread and is_function_thread(call):
        return _Origin(call, call.history.position)
    return _worker.origin
