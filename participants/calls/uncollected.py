"""Finds a missing `await` that a handled exception hides.

After `row = save(branch)`, Python normally reports the coroutine when the function returns. But an exception that the
function has handled keeps its variables alive. The task's own cancellation, as by a timeout or a task group, does so
until the next iteration of the event loop. An exception in a reference cycle does so until the next garbage collection,
which may be hours away. So a call whose branch is still referenced is watched for one more iteration, which ends with a
collection.

A collection can take milliseconds, so only a sample of the calls gets one. The result is an alarm, because the branch
may have voted by then, and because a refusal would hit a program at random.
"""

import asyncio
import gc
import time
from collections import Counter
from collections.abc import Coroutine
from typing import Any, Final

from .dropped import on_dropped_coroutine
from .references import holds_apart_from
from .running import RunningCall

_FIRST_CALLS: Final = 10
"""How many calls of each function get a collection without a pause, so that an application's tests find the mistake."""

_PAUSE_S: Final = 10.0
"""The interval between later collections for the same function."""

_collections: Final[Counter[str]] = Counter()
_due_s: Final[dict[str, float]] = {}

_watched: Final[set[RunningCall]] = set()
"""The event loops of several threads may change it, so iterate over a copy."""


def watch_leftovers(call: RunningCall) -> None:
    """Raises an alarm if `call`, which has just succeeded, turns out to have left a coroutine that holds its branch."""
    on_dropped_coroutine(_notice)
    _watched.add(call)
    asyncio.get_running_loop().call_soon(_finish, call)


def _finish(call: RunningCall) -> None:
    try:
        now_s = time.monotonic()
        if _collections[call.name] < _FIRST_CALLS or now_s >= _due_s[call.name]:
            _due_s[call.name] = now_s + _PAUSE_S
            _collections[call.name] += 1
            gc.collect(1)  # only the young objects, because a full collection would stall the event loop
    finally:
        _watched.discard(call)


def _notice(coroutine: Coroutine[Any, Any, Any]) -> bool:
    for call in _watched.copy():
        if holds_apart_from(coroutine, (call.branch, *call.lent), call.pooled):
            what = (
                f"never awaited its call of {getattr(coroutine, '__qualname__', coroutine)}(), so that call did not"
                " run. If its work is needed, add the missing await, and check the data of other transactions too. If a"
                " timeout or an exception has skipped the call on purpose, call the coroutine's close() method"
            )
            call.alarm(what, fails_rehearsal=False)
            return True
    return False
