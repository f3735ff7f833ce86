"""Records who submitted each of a plain function's jobs to a thread pool, and when.

A job works for a block if the code in that block has submitted it. The block's rollback must not undo the writes of any
other job. `rollbacks` makes the same distinction for tasks, which inherit their blocks through the context.
"""

import threading
from collections.abc import Callable
from concurrent.futures import InterpreterPoolExecutor, ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from .patching import Method, wrap_method
from .running import RunningCall, current_call, is_function_thread
from .write_history import Job, entered_blocks


class _Worker(threading.local):
    """Not a context variable, because a job may switch to a copy of another context, as with `asyncio.to_thread`."""

    call: RunningCall | None = None
    job: Job | None = None


_worker: Final = _Worker()

served_job: Final[ContextVar[Job | None]] = ContextVar("outlast_served_job", default=None)
"""In the task of a bridge: the `current_job` of the thread whose request is running."""


def current_job(call: RunningCall) -> Job | None:
    """The job of `call` that the running code belongs to. The function's own thread counts as the root job."""
    if is_function_thread(call):
        return call.history.root_job
    return _worker.job if _worker.call is call else served_job.get()


@cache
def watch_pool_jobs() -> None:
    """From now on, `current_job` works in the jobs of every `ThreadPoolExecutor`."""
    wrap_method(ThreadPoolExecutor, "submit", _recording_jobs)


def _recording_jobs(submit: Method) -> Method:
    @wraps(submit)
    def recorded(pool: ThreadPoolExecutor, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        call = current_call.get() or _worker.call
        parent = None if call is None or call.over else current_job(call)
        # A closure cannot be sent to another interpreter.
        if call is None or parent is None or isinstance(pool, InterpreterPoolExecutor):
            return submit(pool, function, *arguments, **options)
        job = Job(parent, call.history.position, entered_blocks.get() or parent.blocks)

        def run() -> Any:
            _worker.call, _worker.job = call, job
            try:
                return function(*arguments, **options)
            finally:
                _worker.call = _worker.job = None
                job.is_done = True

        return submit(pool, run)

    return recorded
