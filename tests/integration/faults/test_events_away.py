"""Events whose publisher or subscriber is down for a long time, and several servers on one publisher's database."""

import asyncio
import random
import time
from collections import Counter
from pathlib import Path
from typing import Final

import pytest

from tests import ROOT
from tests.bench.old_age import age, memory
from tests.support.event_processes import EVENTS, IN_FULL, SOURCE, Databases, EventProcesses
from tests.support.world import PATIENCE_S, eventually

pytest_plugins = ["tests.support.event_databases"]
pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(3600 if IN_FULL else 240)]

WAITING: Final = 10 * EVENTS
"""Events that wait for a listener that is down."""
PACE: Final = 300
"""Events by which the pace of the others is measured."""
MORE_BYTES: Final = 8 << 20
"""So much more memory may the source have used by then, for what it does besides."""


@pytest.mark.parametrize(
    "databases",
    ["sqlite", pytest.param("postgres", marks=pytest.mark.long), pytest.param("mariadb", marks=pytest.mark.long)],
    indirect=True,
    scope="module",
)
async def test_a_source_that_comes_back_late_delivers_nothing_twice(
    databases: Databases, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It dies when its event was handled, and is not yet out of its table. The nodes' calendars are fast."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    world = EventProcesses(tmp_path, databases, idle="idle", housekeeping_s=0.5)
    age(world.cluster, 500)
    async with world:
        client = world.client
        await world.kill("stock")
        await world.publish("away", [0])

        async def begun() -> bool:
            return bool([txn async for txn in client.list()])

        await eventually(begun, "the event is under way")
        await world.kill(SOURCE)
        await world.start("stock")
        await world.arrived(1)
        assert await world.left() == (0, 1)
        passing = [{"participant": "idle", "payload": {}}]
        first = await client.submit(passing, key="passing", wait="ended")

        async def forgotten() -> bool:
            return (await client.submit(passing, key="passing")).gid != first.gid

        await eventually(forgotten, "the key of what has ended meanwhile is forgotten", within_s=2 * PATIENCE_S)
        await world.start(SOURCE)
        await world.verify({"away": 1})


@pytest.mark.parametrize(
    "databases",
    [pytest.param("sqlite", marks=pytest.mark.long), "postgres", pytest.param("mariadb", marks=pytest.mark.long)],
    indirect=True,
    scope="module",
)
async def test_a_subscriber_that_is_down_holds_up_no_others(databases: Databases, tmp_path: Path) -> None:
    """Its events wait in their table, and not in the source's memory."""
    async with EventProcesses(tmp_path, databases, listeners=("stock", "mail")) as world:
        source = world.services[SOURCE]
        published: Counter[str] = Counter()

        async def pace(events: int) -> tuple[float, float]:
            """How long it takes until so many events have arrived at the other listener; and processor time of it."""
            began_s, worked_s, before = time.monotonic(), source.processor_s, await world.count("mail")
            for _ in range(events):
                about = f"k{published.total() % 50}"
                await world.publish(about, [published[about]])
                published[about] += 1
            await world.arrived(before + events, "mail")
            return time.monotonic() - began_s, source.processor_s - worked_s

        await pace(PACE // 3)  # it has begun to work
        usual_s, usual_work_s = await pace(PACE)
        await world.arrived(published.total())
        await world.kill("stock")
        assert source.pid is not None
        used = memory(source.pid)
        for number in range(WAITING // 100):
            about = f"w{number % 50}"
            await world.publish(about, range(published[about], published[about] + 100), topic="counted")
            published[about] += 100

        async def all_wait() -> bool:
            return await world.left() >= (0, WAITING)

        await eventually(all_wait, "the source has moved them all", within_s=60 + WAITING / 100)
        took_s, work_s = await pace(PACE)
        more = memory(source.pid) - used
        print(f"{world.kind}: {PACE} events in {usual_s:.1f} s, then in {took_s:.1f} s while {WAITING} wait;", end=" ")
        print(f"processor {usual_work_s:.2f} s, {work_s:.2f} s; memory {used >> 20} MB and {more / 2**20:.1f} MB more")
        assert more < MORE_BYTES
        assert work_s < 2 * usual_work_s + 0.5
        began_s = time.monotonic()
        await world.start("stock")
        await world.verify(published, within_s=PATIENCE_S + WAITING / 20)
        print(f"all there {time.monotonic() - began_s:.1f} s after it came back", end=" ")


@pytest.mark.parametrize("registered", [SOURCE, "more-orders"])
@pytest.mark.parametrize("databases", ["postgres", "mariadb"], indirect=True, scope="module")
async def test_two_servers_of_one_database_deliver_each_event_once(
    databases: Databases, registered: str, tmp_path: Path
) -> None:
    """An SQLite database has one server. registered: under one name, as behind a load balancer, or each by itself."""
    rng = random.Random(29)
    keys = [f"k{number}" for number in range(20)]
    published = dict.fromkeys(keys, 0)
    async with EventProcesses(tmp_path, databases, servers={"second": registered}) as world:

        async def write(mine: list[str]) -> None:
            database = world.databases[SOURCE].another()
            while sum(published.values()) < EVENTS:
                about = rng.choice(mine)
                n = published[about]
                published[about] += 1
                if rng.random() < 0.5:
                    await world.publish(about, [n], to=database)
                else:
                    await world.ask(about, n, protocol="2pc", server=rng.choice((SOURCE, registered)))
            await database.close()

        await asyncio.gather(*[write(keys[number::5]) for number in range(5)])
        await world.verify(published)
