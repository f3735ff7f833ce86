"""Asks the operator to confirm an action that cannot be taken back."""

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


def objection(found: str, question: str) -> str | None:
    """Ask for confirmation. Returns None if it is given, and otherwise the end of the error message."""
    if not sys.stdin.isatty():
        return f", because there is no terminal to ask for confirmation: pass --yes. {found}"
    with _interruptible():
        print(f"{found}\n{question} [y/N] ", end="", file=sys.stderr, flush=True)
        return None if sys.stdin.readline().strip().lower() in ("y", "yes") else ""


@contextmanager
def _interruptible() -> Iterator[None]:
    """Let Ctrl-C interrupt blocking code. asyncio's handler would only cancel the task at its next `await`."""
    with ExitStack() as cleanup:
        if threading.current_thread() is threading.main_thread():
            cleanup.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        yield
