"""`outlast participant null --only-events` empties a subscriber's queue, and pretends to do nothing else."""

import asyncio
import contextlib
import json
import sys

import apsw
import pytest

from outlast import Client, Operations, Saga
from outlast.coordinator.protocol.messages import Abort, Commit, Do, Done, Halt, Pending, Prepare, Stamp, Undo
from outlast.participants.manager import Envelope
from outlast.participants.null import EventSink
from outlast.participants.sqlite import SqliteManager
from tests.support.relay_world import world
from tests.support.waiting import eventually

GID = "shop-1-1"


def step(payload, branch="placed", kind="retry"):
    return Do(gid=GID, branch=branch, kind=kind, payload=json.dumps(payload).encode())


@pytest.mark.parametrize(
    ("message", "answer"),
    [
        (step({"op": "placed", "key": "7", "data": {}}), Done),
        (step({"op": "placed", "key": "7", "data": None, "data_error": "too large"}), Done),
        (step({"op": "outlast.batch:placed", "events": []}, kind="pivot"), Done),
        (step({"op": "outlast.delivered", "id": "1", "listener": "mail"}, branch="outlast.delivered"), Done),
        (step({"op": "store", "key": "7", "data": {}}, branch="mail"), Pending),
        (step({"op": "placed", "key": "7", "data": {}}, kind="step"), Pending),
        (step({"op": "placed", "events": []}, kind="pivot"), Pending),
        (step(None), Pending),
        (Prepare(gid=GID, branch="b", payload=b"null"), Pending),
        *((kind(gid=GID, branch="b"), Pending) for kind in (Commit, Abort, Undo, Halt)),
    ],
)
async def test_only_events_are_accepted(message, answer):
    (found,) = await EventSink().handle([Envelope(message, Stamp(epoch=1, floor=None))])
    assert type(found) is answer


@pytest.mark.processes
async def test_events_are_discarded_while_operations_wait(tmp_path):
    async with world(tmp_path) as shop, Client([shop.node.url]) as client:
        await shop.source.start(SqliteManager(tmp_path / "orders.db", Operations()))
        shop.listener.refuses.add(("7", 0))
        with contextlib.closing(apsw.Connection(str(tmp_path / "orders.db"))) as application:
            application.set_busy_timeout(10_000)
            application.executemany(
                "INSERT INTO outlast_outbox(topic, key, data) VALUES ('placed', '7', ?)",
                [(json.dumps({"about": "7", "number": number}),) for number in range(3)],
            )
        await eventually(lambda: shop.listener.asked, "the first event fails")

        command = ("participant", "null", "--only-events", "--name", "stock", "--register", shop.node.url)
        sink = await asyncio.create_subprocess_exec(sys.executable, "-m", "outlast.cluster.cli", *command)
        try:
            await eventually(lambda: ({}, {}) in shop.source.censuses[-1:], "the queue is empty", within_s=90)
            plan = Saga()
            plan.step("stock", {"op": "reserve"})
            gid = (await client.submit(plan, wait="none")).gid

            async def says_why():
                return "--only-events" in json.dumps((await shop.node.call("GET", f"/v1/transactions/{gid}")).json)

            await eventually(says_why, "the saga shows what it waits for")
            assert not (await client.get(gid)).committed
            assert shop.listener.told == []
        finally:
            sink.terminate()
            await sink.wait()
