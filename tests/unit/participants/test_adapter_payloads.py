"""An adapter's `commit`, `abort` and `find_done` receive the payload after leader changes, failures and crashes."""

import asyncio
import json
import sqlite3
from contextlib import closing, suppress
from unittest.mock import Mock

import aiohttp
import pytest

from outlast import Refuse
from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Prepare, Prepared, Stamp
from outlast.participants.adapters.methods import CLEAN_UP_WITHIN_S
from outlast.participants.calls import running
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.per_branch import Held, PerBranchManager
from tests.support import adapters

clock, opened = adapters.clock, adapters.opened
PAYLOAD = {"seat": "A1"}


class Seats(PerBranchManager):
    """faults: the exceptions that the next calls raise. ended: the arguments of each commit or abort that succeeded."""

    def __init__(self, records):
        super().__init__(records)
        self.faults, self.ended = [], []

    async def prepare(self, branch, payload):
        self.respond()
        return Held(result="hold")

    async def commit(self, branch, payload, done):
        self.respond()
        self.ended.append((payload, done))

    abort = commit

    def respond(self):
        if self.faults:
            raise self.faults.pop(0)

    async def send(self, kind, epoch=2, floor=None):
        fields = {"payload": b'{"seat":"A1"}'} if kind is Prepare else {}
        message = kind(gid="shop-1-9", branch="b", **fields)
        (answer,) = await self.handle([Envelope(message, Stamp(epoch=epoch, floor=floor))])
        return answer


class SearchingSeats(Seats):
    is_held = True

    async def find_done(self, branch, payload):
        return "found" if self.is_held and payload and payload.pop("seat") == "A1" else None


@pytest.mark.parametrize("decision", [Commit, Abort])
@pytest.mark.parametrize("stamp", [{}, {"epoch": 3}, {"floor": "shop-1-5"}, {"epoch": 1, "floor": "shop-1-5"}], ids=str)
async def test_a_repeated_prepare_keeps_the_payload(opened, decision, stamp):
    async with opened(Seats) as adapter:
        assert isinstance(await adapter.send(Prepare), Prepared)
        await adapter.send(Prepare, **stamp)
    async with opened(Seats) as adapter:
        assert isinstance(await adapter.send(decision, epoch=3), Acked)
    assert adapter.ended == [(PAYLOAD, "hold")]


@pytest.mark.parametrize(("kind", "done"), [(Seats, None), (SearchingSeats, "found")])
async def test_the_payload_survives_a_crash_in_prepare(opened, tmp_path, kind, done):
    async with opened(kind) as adapter:
        adapter.faults = [asyncio.CancelledError()]
        with suppress(asyncio.CancelledError, Unavailable):
            await adapter.send(Prepare)
    async with opened(kind) as adapter:
        assert isinstance(await adapter.send(Abort), Acked)
    assert adapter.ended == [(PAYLOAD, done)]
    with closing(sqlite3.connect(tmp_path / "records.db")) as file:
        assert file.execute("SELECT payload FROM outlast_attempt UNION SELECT redo FROM outlast_branch").fetchall() == [
            (None,)
        ]


async def test_late_work_is_found_with_the_payload(opened):
    async with opened(SearchingSeats) as adapter:
        adapter.is_held, adapter.faults = False, [TimeoutError()]
        assert (await adapter.send(Prepare)).reason.endswith("prepare failed: too_slow")
        assert (await adapter.send(Abort, epoch=3)).reason.startswith("unsettled: ")
        adapter.is_held = True
        assert isinstance(await adapter.send(Abort, epoch=3), Acked)
    assert adapter.ended == [(PAYLOAD, "found")]


@pytest.mark.parametrize(
    ("error", "payload"),
    [
        (ConnectionResetError(), PAYLOAD),
        (TimeoutError(), PAYLOAD),
        (RuntimeError("read-only replica"), PAYLOAD),
        (json.JSONDecodeError("no JSON", "<html>", 0), PAYLOAD),
        (Refuse("busy", retryable=True), PAYLOAD),
        (aiohttp.ClientResponseError(Mock(), (), status=503), PAYLOAD),
        (KeyError("row"), None),
        (Refuse("bad_payload"), None),
    ],
    ids=lambda value: type(value).__name__,
)
async def test_a_failing_cleanup_keeps_the_payload_unless_it_seems_invalid(opened, caplog, monkeypatch, error, payload):
    monkeypatch.setattr(running, "_alarmed_s", {})
    async with opened(Seats) as adapter:
        adapter.faults = [error] * 3
        for kind in (Prepare, Abort):
            with suppress(type(error), Unavailable):
                await adapter.send(kind)
        assert isinstance(await adapter.send(Abort), Acked)
    assert adapter.ended == [(payload, None)]
    assert ("repeated the cleanup with payload=None" in caplog.text) == (payload is None)


async def test_a_file_whose_attempts_have_no_payload_is_migrated(opened, tmp_path):
    async with opened(Seats):
        pass
    with closing(sqlite3.connect(tmp_path / "records.db")) as file:
        file.execute("ALTER TABLE outlast_attempt DROP COLUMN payload")
    async with opened(Seats) as adapter:
        assert isinstance(await adapter.send(Prepare), Prepared)


async def test_a_cleanup_that_always_fails_with_the_payload_ends_eventually(opened, clock):
    async with opened(Seats) as adapter:
        adapter.faults = [Refuse("broken", retryable=True)] * 4
        for kind in (Prepare, Abort):
            assert (await adapter.send(kind)).reason == "broken"
        clock.now_s += CLEAN_UP_WITHIN_S
        assert isinstance(await adapter.send(Abort), Acked)
    assert adapter.ended == [(None, None)]
