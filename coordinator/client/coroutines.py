"""Lets synchronous code share the coroutines of asynchronous code, where they have nothing to wait for."""

from collections.abc import Coroutine
from typing import Any


def run_now[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends, and so needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        value: T = stop.value
        return value
    coroutine.close()
    raise RuntimeError(f"{coroutine!r} needs an event loop")
