"""Tells whether the running code is the cleanup of a generator whose caller has stopped iterating, and why it stopped.

A generator never learns why it is closed: `break` and an exception in its caller both raise `GeneratorExit` in it. The
difference matters, because a caller that raises wants its work rolled back, and a caller that breaks does not.
"""

import inspect
import math
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, closing
from contextvars import ContextVar
from dis import opmap
from types import FrameType
from typing import Any, Final

from .running import current_call

_CLOSING_CODE: Final = (closing.__exit__.__code__, aclosing.__aexit__.__code__)

_DROPS_ITERATOR: Final = frozenset(opmap[name] for name in ("POP_TOP", "POP_ITER") if name in opmap)
"""The instructions with which `break` and `return` discard a loop's iterator. An exception runs neither of them."""

sent_by_closing_generator: Final = ContextVar("outlast_sent_by_closing_generator", default=False)
"""Set while the event loop does work for a thread in which `is_closing_generator` was true."""

_wanted_from: Final[ContextVar[float]] = ContextVar("outlast_wanted_from", default=math.inf)
"""The result of `wanted_from`, in the task with which the event loop closes a dropped async generator."""


def is_closing_generator() -> bool:
    """Whether a generator is being closed, unless the cause is known to be an exception in its caller."""
    if not isinstance(sys.exception(), GeneratorExit):
        return sent_by_closing_generator.get()
    return _closing_frame() is None or _is_closed_without_error()


def wanted_from() -> float:
    """The position in the write history from which the caller of the closing generator certainly wants its writes.

    A plain generator's caller is assumed to want all of them. That assumption is not made for an async generator,
    because programs for version 0.2.0 may rely on an exception to roll back its block.
    """
    call = current_call.get()
    is_plain = sent_by_closing_generator.get() or call is None or call.task is None
    return 0 if is_plain or _is_closed_without_error() else _wanted_from.get()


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
        if call is None or not call.history.position:
            self._finalizer(generator)
            return
        has_left_loop = _is_leaving_loop(inspect.currentframe()) or _is_closed_without_error()
        # Even after an exception, the caller wants the writes that it makes from now on.
        token = _wanted_from.set(min(0 if has_left_loop else call.history.mark(), _wanted_from.get()))
        try:
            self._finalizer(generator)
        finally:
            _wanted_from.reset(token)


def _is_leaving_loop(finalizer: FrameType | None) -> bool:
    """Whether a `break` or `return` has dropped the generator for which the frame `finalizer` runs."""
    caller = finalizer and finalizer.f_back
    return caller is not None and caller.f_code.co_code[caller.f_lasti] in _DROPS_ITERATOR


def _is_closed_without_error() -> bool:
    """Whether `closing` or `aclosing` is closing a generator, and its block has raised no exception."""
    frame = _closing_frame()
    return frame is not None and frame.f_locals["exc_info"][0] in (None, GeneratorExit)


def _closing_frame() -> FrameType | None:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code not in _CLOSING_CODE:
        frame = frame.f_back
    return frame
