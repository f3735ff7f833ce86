"""Adapters for an imaginary payment service, and fixtures that open them with a fake clock."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from outlast import Refuse
from outlast.coordinator.protocol.messages import (
    Do,
    Prepare,
    Stamp,
)
from outlast.participants.adapters import methods
from outlast.participants.manager import Envelope
from outlast.participants.per_branch import Held, PerBranchManager

SETTLED_S = 61


class Blind(PerBranchManager):
    """An adapter without `find_done`, and its service, which replays the response for a key that it knows.

    charge: the state of the only charge. faults: the exceptions that the next calls raise.
    """

    def __init__(self, records):
        super().__init__(records)
        self.charge, self.faults = None, []

    async def do(self, branch, payload):
        if not (self.faults and isinstance(self.faults[0], Refuse)):
            self.charge = self.charge or "open"
        self.respond()
        return "ch1"

    async def undo(self, branch, payload, done):
        self.charge = self.charge and "reversed"
        self.respond()

    async def prepare(self, branch, payload):
        return Held(result=await self.do(branch, payload))

    async def commit(self, branch): ...

    async def abort(self, branch):
        await self.undo(branch, None, None)

    def respond(self):
        if self.faults:
            raise self.faults.pop(0)

    async def send(self, message, **fields):
        if message in (Do, Prepare):
            fields["payload"] = b'{"cents":450}'
        (answer,) = await self.handle([Envelope(message(gid="shop-1-1", branch="b", **fields), Stamp(epoch=1))])
        return answer


class Searching(Blind):
    """Its search finds a charge only once that is `indexed`."""

    indexed, nothing = False, None

    async def find_done(self, branch, payload):
        return "ch1" if self.charge and self.indexed else self.nothing


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(methods, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


@pytest.fixture
def opened(tmp_path, clock):
    """Opens an adapter, and lets the time pass in which a previous process's calls may still take effect."""

    @asynccontextmanager
    async def opened(kind):
        adapter = kind(tmp_path / "records.db")
        try:
            await adapter.open()
            clock.now_s += SETTLED_S
            yield adapter
        finally:
            await adapter.close()

    return opened
