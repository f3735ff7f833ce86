"""Events on real processes: a delayed or failing event does not hold up unrelated events."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest
import pytest_asyncio

from outlast.cluster.cli import main
from tests.support.event_processes import IN_FULL, SOURCE, Databases, EventProcesses, telling
from tests.support.world import PATIENCE_S, eventually

pytest_plugins = ["tests.support.event_databases"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(600), pytest.mark.asyncio(loop_scope="module")]

PREPARED_S: Final = 60.0 if IN_FULL else 2.0
OTHERS: Final = 1_000 if IN_FULL else 100


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(databases: Databases, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[EventProcesses]:
    """Each test has keys of its own."""
    folder: Path = tmp_path_factory.mktemp("events")
    async with EventProcesses(folder, databases, idle="idle", stuck_after_s=1.0) as running:
        yield running


async def publish_others(world: EventProcesses) -> None:
    """Publishes events with other keys, and returns when all have arrived."""
    before = await world.count()
    for n in range(OTHERS):
        await world.publish(f"other-{n}", [0])
    await world.arrived(before + OTHERS)


async def test_a_branch_that_stays_prepared_holds_up_no_events_of_others(world: EventProcesses) -> None:
    began_s = time.monotonic()
    await world.kill("idle")
    branches = [{"participant": SOURCE, "payload": telling("late", 0)}, {"participant": "idle", "payload": {}}]
    submitted = world.client.submit(branches, protocol="2pc", timeout_s=2 * PREPARED_S + PATIENCE_S)
    late = asyncio.create_task(submitted)

    async def prepared() -> bool:
        answer = await world.caller.once("GET", f"{world.services[SOURCE].url}/branches", within_s=PATIENCE_S)
        return bool(answer.body["branches"])

    await eventually(prepared, "the branch is prepared")
    await publish_others(world)
    await eventually(lambda: time.monotonic() > began_s + PREPARED_S, "it was prepared for long")
    assert await prepared()
    await world.start("idle")
    assert (await late).committed

    async def committed() -> bool:
        return not await prepared()

    await eventually(committed, "the branch is committed")
    await world.publish("late", [1])

    async def both() -> Any:
        found = await world.effects(about="late")
        return found if len(found) == 2 else None

    first, second = await eventually(both, "both events of its key have arrived")
    assert (first.n, second.n) == (0, 1), "in their order"


async def test_an_event_that_always_fails_holds_up_its_key_until_it_is_given_up(
    world: EventProcesses, capsys: pytest.CaptureFixture[str]
) -> None:
    async def outlast(*words: str) -> Any:
        capsys.readouterr()
        await asyncio.to_thread(main, [*words, "--url", world.cluster.urls[0], "--json"])
        return json.loads(capsys.readouterr().out)

    async def of(about: str) -> list[int]:
        return [each.n for each in await world.effects(about=about)]

    await world.publish("fails", [0], fails="always")
    await world.publish("fails", [1, 2])
    await world.publish("fine", range(5))
    await eventually(lambda: of("fine"), "other keys go on")

    async def stuck() -> Any:
        return (await outlast("tx", "list", "--state", "stuck"))["transactions"]

    (txn,) = await eventually(stuck, "it is shown as stuck")
    (finding,) = [each for each in (await outlast("doctor"))["findings"] if each["code"] == "step_stuck"]
    assert txn["gid"] in finding["where"]
    assert "placed" in finding["what"]
    assert await of("fails") == []
    resolve = ["tx", "resolve", txn["gid"], "--branch", "placed", "--commit", "--note", "nobody wants it"]
    assert await asyncio.to_thread(main, [*resolve, "--url", world.cluster.urls[0]]) == 0
    assert "Outlast will not deliver this event to " in capsys.readouterr().out
    await eventually(lambda: of("fails"), "the next one goes on")

    async def all_there() -> bool:
        return await of("fails") == [1, 2] and await of("fine") == [*range(5)] and await world.left() == (0, 0)

    await eventually(all_there, "the others have arrived")
    assert await stuck() == []


async def test_a_delayed_event_arrives_soon_after_its_time_and_not_before(world: EventProcesses) -> None:
    after_s = 2.0
    await world.ask("later", 2, after_s=3600.0)
    await world.ask("later", 0)
    asked_s = time.time()
    await world.ask("later", 1, after_s=after_s)

    async def both() -> Any:
        found = await world.effects(about="later")
        return found if len(found) == 2 else None

    first, second = await eventually(both, "the two that are due have arrived")
    assert (first.n, second.n) == (0, 1), "an event that is not due blocks no other"
    assert second.at_s >= asked_s + after_s
