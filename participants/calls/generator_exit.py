"""Tells whether the running code is the cleanup of a generator whose caller has stopped iterating."""

import inspect
import sys
from contextlib import aclosing, closing
from contextvars import ContextVar
from typing import Final

_CLOSING_CODE: Final = (closing.__exit__.__code__, aclosing.__aexit__.__code__)

sent_by_closing_generator: Final = ContextVar("outlast_sent_by_closing_generator", default=False)
"""Set while the event loop does work for a thread in which `is_closing_generator` was true."""


def is_closing_generator() -> bool:
    """Whether a generator is being closed, unless the cause is known to be an exception in its caller."""
    if not isinstance(sys.exception(), GeneratorExit):
        return sent_by_closing_generator.get()
    # A generator never learns why it is closed. Only `closing` and `aclosing` have the caller's exception.
    frame = inspect.currentframe()
    while frame is not None and frame.f_code not in _CLOSING_CODE:
        frame = frame.f_back
    return frame is None or frame.f_locals["exc_info"][0] in (None, GeneratorExit)
