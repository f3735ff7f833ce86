"""Reports coroutines that are dropped without being awaited.

The interpreter reports such a coroutine by calling a function in the `warnings` module, which this module intercepts.
The warning itself is not reliable enough: filters may hide it, and by default it appears only once for each line.
"""

import asyncio
import dis
import gc
import sys
import threading
import warnings
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, lru_cache, partial, wraps
from inspect import currentframe
from itertools import pairwise
from types import CodeType, CoroutineType, FrameType
from typing import Any, Final

from outlast.coordinator.client.ignored_results import ignored_results

from .call_site import CallSite
from .patching import Method, wrap_method

UNSENT_CALL: Final = (
    "an operation's .call(), which only builds a request, so that operation did not run. To run it in this branch, "
    "call its function directly, with the branch as the first argument"
)

_TESTS: Final = ("POP_JUMP", "JUMP_IF", "TO_BOOL", "UNARY_NOT")
"""The prefixes of the instructions that test a value. Their full names depend on the version of Python."""


class _Latest:
    """Stores the attributes `start` and `stop` in one slot, so that it holds whichever was set last."""

    __slots__ = ("details",)
    details: object


for _phase in ("start", "stop"):
    setattr(_Latest, _phase, vars(_Latest)["details"])

_latest: Final = _Latest()
"""The details that the garbage collector has last reported, in any thread."""


def _thread_local() -> Any:
    """Avoids gevent's replacement, which fails in the collections at exit."""
    monkey = sys.modules.get("gevent.monkey")
    return threading.local() if monkey is None else monkey.get_original("threading", "local")()


_in_thread: Final = _thread_local()
"""The details of this thread's last collection, as the attributes `start` and `stop`."""

_handlers: Final[list[Callable[[Coroutine[Any, Any, Any]], bool]]] = []


@cache
def on_dropped_coroutine(handle: Callable[[Coroutine[Any, Any, Any]], bool]) -> None:
    """From now on, calls `handle` with each dropped coroutine. If it returns False, Python warns as usual."""
    _handlers.append(handle)
    _intercept_warning()
    _watch_collector()


@cache
def _intercept_warning() -> None:
    warn = vars(warnings)["_warn_unawaited_coroutine"]
    is_pythons_own = getattr(warn, "__module__", None) in ("warnings", "_py_warnings")

    def notice(coroutine: CoroutineType[Any, Any, Any]) -> None:
        for handle in reversed(_handlers):
            if handle(coroutine):
                return
        if is_pythons_own and coroutine.cr_origin is None:
            # Python's function would attribute the warning to this line, instead of the application's.
            text = f"coroutine '{coroutine.__qualname__}' was never awaited"
            warnings.warn(text, RuntimeWarning, stacklevel=2, source=coroutine)
        else:
            warn(coroutine)

    vars(warnings)["_warn_unawaited_coroutine"] = notice


@cache
def _watch_collector() -> None:
    # Only built-in functions will do. Signal handlers run inside Python functions, and the collector would swallow
    # their exceptions, such as KeyboardInterrupt or a task queue's time limit.
    gc.callbacks.extend([partial(setattr, _latest), partial(setattr, _in_thread)])


def is_collected() -> bool:
    """Whether the garbage collector is dropping the coroutine, which may then be old and belong to another request."""
    return hasattr(_in_thread, "start") and _in_thread.start is _latest.details


def site_of_ignored_result() -> CallSite | None:
    """The line that is dropping the coroutine, if its call stands alone as a statement, such as `send(message)`.

    That is certainly a mistake. Correct code drops coroutines in other ways, for example when a timeout interrupts
    `rate_limited(send(message))` before `send` has started.
    """
    frame = dropping_frame()
    return CallSite(frame) if frame is not None and frame.f_lasti in ignored_results(frame.f_code) else None


def site_of_tested_result() -> CallSite | None:
    """The line that is dropping the coroutine, if it uses the call as a condition, as in `if is_blocked(branch):`."""
    frame = dropping_frame()
    return CallSite(frame) if frame is not None and frame.f_lasti in _tested_results(frame.f_code) else None


def dropping_frame() -> FrameType | None:
    """The frame that was running when the coroutine was dropped."""
    frame = currentframe()
    while frame is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return frame


@lru_cache(maxsize=256)
def _tested_results(code: CodeType) -> frozenset[int]:
    """The offsets of the instructions that test the result of a call for truth, or for being None."""
    pairs = pairwise(each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG")
    return frozenset(
        each.offset for last, each in pairs if each.opname.startswith(_TESTS) and last.opname.startswith("CALL")
    )


def of_unknown_origin(coroutine: Coroutine[Any, Any, Any]) -> str:
    """Describes a collected coroutine whose only link to the current branch is a connection that others have used."""
    return (
        f"a call of {getattr(coroutine, '__qualname__', coroutine)}() without await, which did not run. It may belong"
        " to an earlier user of the same connection, so the transaction was not aborted: find the call and await it"
    )


@cache
def on_returned_coroutine[T](owner: ContextVar[T], handle: Callable[[T, Coroutine[Any, Any, Any]], None]) -> None:
    """From now on, calls `handle` with each coroutine that a pool's job returns, as in `to_thread(debit, branch)`.

    The pool and the event loop keep such a result for a while, so it is dropped too late to prevent a commit.

    owner: its value at the time of `submit` is passed to `handle`. Jobs without an owner are ignored.
    """

    def ended(value: T, job: Future[Any]) -> None:
        if not job.cancelled() and job.exception() is None and type(job.result()) is CoroutineType:
            handle(value, job.result())

    def wrap(submit: Method) -> Method:
        @wraps(submit)
        def watched(pool: ThreadPoolExecutor, job: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
            future = submit(pool, job, *arguments, **options)
            if value := owner.get():
                future.add_done_callback(partial(ended, value))
            return future

        return watched

    wrap_method(ThreadPoolExecutor, "submit", wrap)


def is_off_loop() -> bool:
    """Whether this thread has no running event loop, so that nothing in it can have awaited a coroutine.

    A loop also drops the coroutines of correct programs, such as the argument of a `wait_for` whose task was created
    elsewhere and is cancelled before it starts.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return True
    return False
