"""Tests rolling upgrades under load: no stalls, no data loss, and new features only once all nodes support them.

By default the "older" version is the current code limited to log level 1, which it neither announces nor writes beyond.
If OUTLAST_OLDER names another checkout (`make test-upgrade OLDER=COMMIT`), that version is used instead.
"""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from outlast.cluster.http_client import ApiResponse
from outlast.cluster.local.cluster import LocalCluster
from outlast.coordinator.levels import NEWEST
from outlast.participants.shop.checkout import checkout
from tests import ROOT
from tests.integration.operating.retries import until_done
from tests.support.older import software
from tests.support.shop_world import APART, ShopWorld
from tests.support.world import PATIENCE_S, UNHURRIED, Told, eventually

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

OLDER = """
import sys
from outlast.coordinator import levels
levels.NEWEST = 1
from outlast.coordinator.__main__ import main
sys.exit(main(["--config", sys.argv[1]]))
"""
"""A node that knows levels, and understands no more than the first."""

NOT_YET = (503, "not_before_upgrade")
HELD = "[compatibility]\nhighest_level = 1\n"


OLDER_CHECKOUT = os.environ.get("OUTLAST_OLDER", "")


class SagaWorld(ShopWorld):
    """It can try sagas at single nodes."""

    async def saga(self, url: str) -> ApiResponse:
        """What the node at `url` answers to a checkout as a saga."""
        order = f"order-{next(self._orders):06d}"
        branches = checkout("saga", order_id=order, account=APART, sku=APART, quantity=1, amount_cents=1)
        body = {"protocol": "saga", "branches": branches}
        answer = await self.post(f"{url}/v1/transactions", body, key=order, within_s=PATIENCE_S)
        if answer.status == 200:
            gid, decision = answer.body["gid"], answer.body["decision"]
            self.requests.append(Told(key=order, branches=branches, timeout_s=10, gid=gid, decision=decision))
        return answer


class HeldWorld(SagaWorld):
    """Its nodes begin at level 1, and stay there until `let_go`. Snapshots are taken all the time."""

    def __init__(self, folder: Path, *, seed: int) -> None:
        super().__init__(folder, seed=seed)
        settings = UNHURRIED | {"compatibility": {"highest_level": 1}, "limits": {"compact_log_bytes": 50_000}}
        self.cluster = LocalCluster(folder / "c", settings=settings)

    async def let_go(self, node: str) -> None:
        """Stop `node`, and start it as newer software, in the same folder."""
        assert await self.cluster.stop_node(node, grace_s=PATIENCE_S), "it had to be killed"
        path = self.cluster.data / node / "node.toml"
        text = path.read_text()
        assert text.count(HELD) == 1
        path.write_text(text.replace(HELD, ""))
        await self.told(20)
        await self.cluster.start_node(node)
        await self.ready(node)

    async def level(self) -> tuple[int, dict[str, int | None]]:
        """What the leader's cluster works at, and what it has heard of each node."""
        status = await self.cluster.status((await self.cluster.wait_for_leader()).node)
        if status is None:
            return 0, {}
        return status["level"], {row["id"]: row["understands"] for row in status["nodes"]}

    async def run(self, *arguments: object) -> tuple[int | None, str]:
        """Run Python until it ends: its status, and what it said."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-P", *map(str, arguments), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        try:
            async with asyncio.timeout(PATIENCE_S):
                said, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        return process.returncode, said.decode()

    async def new(self) -> tuple[int, str]:
        """Ask each node for what needs levels 2, 4, 5 and 7; status and code, on which all agree."""
        answers = [await self.post(f"{url}/v1/transactions/begin", {"timeout_s": 5}) for url in self.cluster.urls]
        answers += [await self.saga(url) for url in self.cluster.urls]
        where = {"url": self.services["inventory"].url}
        answers += [
            await self.caller.once("PUT", f"{url}/v1/participants/{name}", body=body, within_s=PATIENCE_S)
            for url in self.cluster.urls
            for name, body in (("teaPot", where), ("kettle", {**where, "topics": ["paid"]}))
        ]
        (found,) = {(answer.status, answer.body.get("code", "")) for answer in answers}
        if found == NOT_YET:
            assert all("announces level 1" in answer.body["detail"] for answer in answers), answers
        return found

    async def at_level(self, level: int, understood: dict[str, int]) -> None:
        """Return once the cluster works at this level, and its leader knows this of the nodes."""

        async def looks_so() -> bool:
            return await self.level() == (level, understood)

        await eventually(looks_so, f"level {level} with {understood}")


async def test_a_cluster_is_upgraded_node_by_node_under_load(tmp_path: Path) -> None:
    async with HeldWorld(tmp_path, seed=21) as world:
        first, second, last = world.cluster.nodes
        async with world.load(sdk=True):
            await world.told(30)
            assert await world.new() == NOT_YET
            early = await world.caller.once("PUT", f"{world.cluster.urls[0]}/v1/members/n1", within_s=PATIENCE_S)
            assert (early.status, early.body["code"]) == NOT_YET
            for upgraded in ([first], [first, second]):
                await world.let_go(upgraded[-1])
                await world.at_level(1, {node: NEWEST if node in upgraded else 1 for node in world.cluster.nodes})
                assert await world.new() == NOT_YET
                await world.told(30)
            await world.let_go(last)
            await world.at_level(NEWEST, dict.fromkeys(world.cluster.nodes, NEWEST))
            assert await world.new() == (200, "")
            await world.told(30)
            # It is in the log, and in snapshots: who comes back knows it before he hears of a leader.
            await world.kill_at_once(world.cluster.nodes)
            for node in world.cluster.nodes:
                await world.cluster.start_node(node)
            await world.at_level(NEWEST, dict.fromkeys(world.cluster.nodes, NEWEST))
            await world.told(30)
        await world.verify()


async def test_software_that_is_too_old_stops_and_harms_nothing(tmp_path: Path) -> None:
    async with HeldWorld(tmp_path, seed=22) as world:
        first, *others = world.cluster.nodes
        async with world.load(sdk=True):
            await world.let_go(first)

            async def shown() -> bool:
                words = ("status", "--wait", 30, "--data", world.cluster.data)
                status, said = await world.run("-m", "outlast.cluster.cli", *words)
                assert status == 0, said
                return f"runs at log level 1; {first} supports {NEWEST}" in said

            await eventually(shown, "people see that nodes differ")
            for node in others:
                await world.let_go(node)
            await world.at_level(NEWEST, dict.fromkeys(world.cluster.nodes, NEWEST))
            log = world.cluster.data / first / "data" / "log"
            assert await world.cluster.stop_node(first, grace_s=PATIENCE_S), "it had to be killed"
            kept = sorted(log.glob("*.snapshot"))
            status, said = await world.run("-c", OLDER, world.cluster.data / first / "node.toml")
            assert status == 1, said
            assert f"this cluster is at level {NEWEST}, but this version supports only up to level 1: install" in said
            assert "Traceback" not in said
            assert sorted(log.glob("*.snapshot*")) == kept
            await world.told(20)
            await world.cluster.start_node(first)
            await world.ready(first)
        await world.verify()


@pytest.mark.older
@pytest.mark.timeout(600)
async def test_a_cluster_of_older_software_is_upgraded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """There and back and there again, the last old node being caught up by a snapshot of the new ones meanwhile."""
    here, older = (software(Path(folder), tmp_path) for folder in (ROOT, OLDER_CHECKOUT))
    world = SagaWorld(tmp_path, seed=23)
    world.cluster = LocalCluster(tmp_path / "c", settings={"limits": {"compact_log_bytes": 50_000}})

    async def restart(node: str, path: str, *, away: int = 20) -> None:
        assert await world.cluster.stop_node(node, grace_s=PATIENCE_S), "it had to be killed"
        await world.told(away, within_s=max(PATIENCE_S, away / 5))
        monkeypatch.setenv("PYTHONPATH", path)
        await world.cluster.start_node(node)
        await world.ready(node)
        await world.told(50)

    async def sagas() -> list[tuple[int, str]]:
        """What each node answers to one: status, and code or reason."""
        answers = [await world.saga(url) for url in world.cluster.urls]
        return [(each.status, each.body.get("code") or each.body["reason"] or "") for each in answers]

    async def levels() -> set[int | None]:
        return {(await world.cluster.status(node) or {}).get("level") for node in world.cluster.nodes}

    monkeypatch.setenv("PYTHONPATH", older)
    async with world:
        async with world.load():
            await world.told(50)
            first, second, last = world.cluster.nodes
            begun = await levels()
            had_sagas = {status for status, _ in await sagas()} == {200}
            await restart(first, here)
            assert had_sagas or (await sagas())[0] == NOT_YET
            await restart(second, here)
            assert had_sagas or (await sagas())[:2] == [NOT_YET] * 2
            await restart(last, older, away=2000)
            assert "caught up to entry" in world.cluster.process(last).program.log.read_text(), "by a snapshot"
            await restart(first, older)
            await restart(first, here)
            assert (NEWEST in await levels()) == (NEWEST in begun), "it rises after the last one"
            await restart(last, here)

            async def raised() -> bool:
                return await levels() == {NEWEST}

            await eventually(raised, f"all nodes work at level {NEWEST}")
            await world.told(100)
            # Participants are upgraded like nodes. Until then they do no steps.
            for branch, service in zip(("stock", "money", "parcel"), world.services.values(), strict=True):
                for status, reason in [] if had_sagas else await sagas():
                    assert (status, reason.rpartition(": ")[0]) == (200, f"{branch} refused: no_steps"), reason
                await service.stop()
                await service.start()
            assert await sagas() == [(200, "")] * 3
            await world.told(100)
            for words in (("add", "n4", "n5"), ("remove", first, second)):
                await until_done(world.cluster, *words)
                world.cluster.refresh()
                await world.told(100)
            for node in (first, second, last):
                await world.cluster.kill(node)
            await world.told(100)
        await world.verify()
