"""Runs an event handler once for each event of a batch, on one branch and therefore in one transaction."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from .call import Call
from .outcomes import Refuse
from .started import Started


class BatchCall(NamedTuple):
    """Like a `Call`. Each event's call is checked separately, and the first one that fails ends the batch."""

    calls: Sequence[Call]

    def run(self, branch: object) -> None:
        """Runs the calls on a synchronous branch, and raises the first exception."""
        for call in self.calls:
            _require_finished(call, call.run(branch))

    async def run_async(self, branch: object, within_s: float) -> None:
        """Runs the calls on an async branch. The time limit applies to all calls together."""
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + within_s
        for call in self.calls:
            if now_s() >= deadline_s:
                raise TimeoutError
            _require_finished(call, await call.run_async(branch, deadline_s - now_s()))


def _require_finished(call: Call, value: object) -> None:
    if isinstance(value, Refuse):  # `return` instead of `raise` must not count as a handled event
        raise value
    if isinstance(value, Started):
        raise Refuse(f"not_allowed: {call.name} returned Started() in a batch: register it without batch=True")
