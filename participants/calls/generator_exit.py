"""Tells whether the running code is the cleanup of a generator whose caller has stopped iterating, and why it stopped.

A generator never learns why it is closed: `break` and an exception in its caller both raise `GeneratorExit` in it. The
difference matters, because a caller that raises wants its work rolled back, and a caller that breaks does not.
"""

import inspect
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, closing
from contextvars import ContextVar, copy_context
from dis import opmap
from enum import Enum, auto
from types import FrameType
from typing import Any, Final, cast

from .dropped_generators import Cause, Drop, abandoned_frames, current_drop
from .running import OutsideWrites, RunningCall, current_call

_CLOSING_CODE: Final = (closing.__exit__.__code__, aclosing.__aexit__.__code__)

_DROPS_ITERATOR: Final = frozenset({opmap["POP_TOP"], opmap["POP_ITER"]})
"""The instructions with which `break` and `return` discard a loop's iterator. An exception runs neither of them."""

_ENDED_CALL: Final = RunningCall("an operation", None, OutsideWrites.ALARMED)
"""Stands in for the call of a generator that has outlived it. That call has failed, so a late statement is no loss."""
_ENDED_CALL.over = _ENDED_CALL.failed = True


class Cleanup(Enum):
    """Whether the running code is a generator's cleanup, whose rollbacks and exceptions the caller may not expect."""

    NONE = auto()
    EXITING = auto()
    """The code is handling `GeneratorExit`."""
    FAILING = auto()
    """The code is handling an exception that the cleanup has raised, or has just done so."""


cleanup_in_thread: Final = ContextVar("outlast_cleanup_in_thread", default=Cleanup.NONE)
"""While the event loop does work for a thread, the result of `running_cleanup` in that thread."""


def running_cleanup() -> Cleanup:
    """The state of the running code. It is `NONE` if an exception in the caller is known to have closed a generator."""
    error = sys.exception()
    if isinstance(error, GeneratorExit):
        return Cleanup.EXITING if _cause() in (None, GeneratorExit) else Cleanup.NONE
    if (drop := current_drop.get()) is not None:
        return Cleanup.FAILING if drop.cause in (None, GeneratorExit) else Cleanup.NONE
    # `closing` and `aclosing` pass the cleanup's exception on to the caller.
    if _follows_generator_exit(error) and _cause() is GeneratorExit:
        return Cleanup.FAILING
    return cleanup_in_thread.get()


def is_left_on_purpose() -> bool:
    """Whether the caller of the closing generator has stopped iterating without an exception.

    A plain generator's caller is assumed to have done so. That assumption is not made for an async generator, because
    programs for version 0.2.0 may rely on an exception to roll back its block.
    """
    call = current_call.get()
    return cleanup_in_thread.get() is not Cleanup.NONE or call is None or call.task is None or _cause() is None


def watch_dropped_generators() -> None:
    """Makes the running event loop record how each async generator was dropped."""
    finalizer = sys.get_asyncgen_hooks().finalizer
    if finalizer is not None and not isinstance(finalizer, _RecordingFinalizer):
        sys.set_asyncgen_hooks(finalizer=_RecordingFinalizer(finalizer))


class _RecordingFinalizer:
    """Wraps the event loop's finalizer, which closes a dropped generator later, in a copy of the current context."""

    def __init__(self, finalizer: Callable[[AsyncGenerator[Any, Any]], None]) -> None:
        self._finalizer = finalizer

    def __call__(self, generator: AsyncGenerator[Any, Any]) -> None:
        context, call = copy_context(), current_call.get()
        if call is not None and not call.over and (position := call.generators.position_of(generator)) is not None:
            drop = current_drop.get()
            # The cleanup of a wrapper drops the older generator that it wraps, for the same reason.
            if drop is None or position > drop.position:
                cause = None if _is_leaving_loop(inspect.currentframe()) else _cause_of_closing()
                drop = Drop(cause, call.history.mark())
            call.generators.closing.append((generator, drop))
            context.run(current_drop.set, drop)
        elif (frame := id(getattr(generator, "ag_frame", None))) in abandoned_frames:
            # The garbage collector has interrupted whichever call is running, which must not be blamed.
            abandoned_frames.discard(frame)
            context.run(current_call.set, _ENDED_CALL)
        context.run(self._finalizer, generator)


def _is_leaving_loop(finalizer: FrameType | None) -> bool:
    """Whether a `break` or `return` has dropped the generator for which the frame `finalizer` runs."""
    caller = finalizer and finalizer.f_back
    return caller is not None and caller.f_code.co_code[caller.f_lasti] in _DROPS_ITERATOR


def _follows_generator_exit(error: BaseException | None) -> bool:
    """Whether `error` was raised while `GeneratorExit` was being handled."""
    seen = set()
    while error is not None and id(error) not in seen and not isinstance(error, GeneratorExit):
        seen.add(id(error))
        error = error.__context__
    return isinstance(error, GeneratorExit)


def _cause() -> Cause:
    """Why the generator whose cleanup is running is being closed."""
    cause, drop = _cause_of_closing(), current_drop.get()
    return drop.cause if cause is GeneratorExit and drop is not None else cause


def _cause_of_closing() -> Cause:
    """What the running `closing` or `aclosing` knows, if there is one. It has the caller's exception."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code in _CLOSING_CODE and (kind := frame.f_locals["exc_info"][0]) is not GeneratorExit:
            return cast("Cause", kind)
        frame = frame.f_back
    return GeneratorExit
