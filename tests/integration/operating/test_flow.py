"""Traces an order's events through real services, with one subscriber down and one topic without any.

`outbox_contract` tests what each database reports.
"""

import asyncio
import json
from pathlib import Path

import pytest

from outlast.cluster.cli import main
from tests.support.event_processes import Databases, EventProcesses
from tests.support.world import eventually

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(180)]


async def test_an_order_that_hangs_is_found_by_its_number(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def run(*words: str) -> tuple[int, str]:
        status = await asyncio.to_thread(main, list(words))
        return status, capsys.readouterr().out

    async with EventProcesses(tmp_path, Databases("sqlite", tmp_path, None)) as world:

        async def says(text: str) -> None:
            async def told() -> bool:
                return text in (await run("flow", "17/00", "--data", str(world.cluster.data)))[1]

            await eventually(told, f"the flow says {text}")

        await world.publish("17/00", [0])
        await says("done after")
        assert await world.kill("stock")
        await world.publish("17/00", [1, 2])
        await world.publish("17/00", [0], topic="lost")
        await world.ask("17/00", 3, after_s=900.0)

        await says("no connection")
        for url in world.cluster.urls:  # whichever leads
            status, out = await run("flow", "17/00", "--url", url)
            assert status == 0
            lines = {line.split()[1]: line for line in reversed(out.splitlines())}
            assert out.count("placed") == 4
            assert out.count("orders > stock") == 4
            assert "done after" in lines["placed"]
            assert "pending for" in out
            assert "waiting for an earlier event" in out
            assert "due at" in out
            assert "the topic has no subscribers" in lines["lost"]
        assert (await run("flow", "17", "--url", url))[0] == 3, "a service that is down may have events, too"

        async def reported() -> bool:
            report = json.loads((await run("doctor", "--json", "--prepared-limit", "0.1", "--url", url))[1])
            found = {(each["code"], each["where"]): each["what"] for each in report["findings"]}
            return "its events on lost have no subscriber" in found.get(("events_unsent", "participant orders"), "")

        await eventually(reported, "the doctor says that nobody listens")
        await world.start("stock")
        await world.arrived(3)
        assert (await run("flow", "17", "--url", url))[0] == 1
