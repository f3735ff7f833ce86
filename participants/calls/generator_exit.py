"""Tells whether the running code is the cleanup of a generator whose caller has stopped iterating, and why it stopped.

A generator never learns why it is closed: `break` and an exception in its caller both raise `GeneratorExit` in it. The
difference matters, because a caller that raises wants its work rolled back, and a caller that breaks does not.
"""

import inspect
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, closing
from contextvars import ContextVar
from dis import opmap
from types import FrameType
from typing import Any, Final, cast

from .dropped_generators import Drop, current_drop
from .running import current_call

_CLOSING_CODE: Final = (closing.__exit__.__code__, aclosing.__aexit__.__code__)

_DROPS_ITERATOR: Final = frozenset(opmap[name] for name in ("POP_TOP", "POP_ITER") if name in opmap)
"""The instructions with which `break` and `return` discard a loop's iterator. An exception runs neither of them."""

sent_by_closing_generator: Final = ContextVar("outlast_sent_by_closing_generator", default=False)
"""Set while the event loop does work for a thread in which `is_closing_generator` was true."""


def is_closing_generator() -> bool:
    """Whether a generator is being closed, unless the cause is known to be an exception in its caller."""
    error = sys.exception()
    if error is None and current_drop.get() is not None:
        return True  # after a failed `await`, Python hides the exceptions that the awaiting frames are handling
    if not isinstance(error, GeneratorExit):
        return sent_by_closing_generator.get()
    return _cause_of_closing() in (None, GeneratorExit)


def is_left_on_purpose() -> bool:
    """Whether the caller of the closing generator has stopped iterating without an exception.

    A plain generator's caller is assumed to have done so. That assumption is not made for an async generator, because
    programs for version 0.2.0 may rely on an exception to roll back its block.
    """
    call, drop = current_call.get(), current_drop.get()
    if sent_by_closing_generator.get() or call is None or call.task is None:
        return True
    return _cause_of_closing() is None or (drop is not None and drop.has_left_loop)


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
        call = current_call.get()
        if call is None or not call.generators.has_entered_block(generator):
            self._finalizer(generator)
            return
        has_left_loop = _is_leaving_loop(inspect.currentframe()) or _cause_of_closing() is None
        # A generator that is dropped by the cleanup of another one is closed for the same reason.
        drop = current_drop.get() or Drop(has_left_loop, call.history.mark())
        call.generators.closing.append((generator, drop))
        token = current_drop.set(drop)
        try:
            self._finalizer(generator)
        finally:
            current_drop.reset(token)


def _is_leaving_loop(finalizer: FrameType | None) -> bool:
    """Whether a `break` or `return` has dropped the generator for which the frame `finalizer` runs."""
    caller = finalizer and finalizer.f_back
    return caller is not None and caller.f_code.co_code[caller.f_lasti] in _DROPS_ITERATOR


def _cause_of_closing() -> type[BaseException] | None:
    """The caller's exception, which only `closing` and `aclosing` know. None: it has none. `GeneratorExit`: unknown."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code in _CLOSING_CODE and (kind := frame.f_locals["exc_info"][0]) is not GeneratorExit:
            return cast("type[BaseException] | None", kind)
        frame = frame.f_back
    return GeneratorExit
