"""Reports coroutines that are dropped without being awaited.

The interpreter reports such a coroutine by calling a function in the `warnings` module, which this module intercepts.
The warning itself is not reliable enough: filters may hide it, and by default it appears only once for each line.
"""

import asyncio
import warnings
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, partial, wraps
from types import CoroutineType
from typing import Any, TypeVar

_T = TypeVar("_T")


@cache
def on_dropped_coroutine(handle: Callable[[Coroutine[Any, Any, Any]], bool]) -> None:
    """From now on, calls `handle` with each dropped coroutine. If it returns False, Python warns as usual."""
    warn = vars(warnings)["_warn_unawaited_coroutine"]

    def notice(coroutine: Coroutine[Any, Any, Any]) -> None:
        if not handle(coroutine):
            warn(coroutine)

    vars(warnings)["_warn_unawaited_coroutine"] = notice


@cache
def on_returned_coroutine(owner: ContextVar[_T], handle: Callable[[_T, Coroutine[Any, Any, Any]], None]) -> None:
    """From now on, calls `handle` with each coroutine that a pool's job returns, as in `to_thread(debit, branch)`.

    The pool and the event loop keep such a result for a while, so it is dropped too late to prevent a commit.

    owner: its value at the time of `submit` is passed to `handle`. Jobs without an owner are ignored.
    """
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    def ended(value: _T, job: Future[Any]) -> None:
        if not job.cancelled() and job.exception() is None and type(job.result()) is CoroutineType:
            handle(value, job.result())

    @wraps(submit)
    def watched(pool: ThreadPoolExecutor, job: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        future = submit(pool, job, *arguments, **options)
        if value := owner.get():
            future.add_done_callback(partial(ended, value))
        return future

    ThreadPoolExecutor.submit = watched  # type: ignore[assignment,method-assign]


def is_off_loop() -> bool:
    """Whether this thread has no running event loop, so that nothing in it can have awaited a coroutine.

    A loop also drops the coroutines of correct programs, such as the argument of a `wait_for` whose task is cancelled
    before it starts.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return True
    return False
