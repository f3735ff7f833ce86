"""Acknowledged transactions survive process and disk faults while the log is compacted under load."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.process import ProcessTrouble
from outlast.cluster.replication.solo_file import parse
from tests.support.compacting_world import CompactingWorld
from tests.support.shop_world import ShopWorld
from tests.support.stalls import despite_stalls
from tests.support.world import PATIENCE_S, UNHURRIED, eventually

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(240)]


async def test_nodes_are_killed_while_they_compact(tmp_path: Path) -> None:
    async with CompactingWorld(tmp_path, seed=31) as world:
        async with world.load():
            await world.told(100)
            for node in (*world.cluster.nodes, *world.cluster.nodes):
                await world.compacts(node)
                await world.cluster.kill(node)
                await world.told(20)
                await world.cluster.start_node(node)
                await world.ready(node)
        for node in world.cluster.nodes:
            # One that was killed between naming a new one and removing the oldest keeps that until the next.
            assert 2 <= len(world.snapshots(node)) <= 3
        await world.verify()


async def test_all_nodes_are_killed_at_once_while_they_compact(tmp_path: Path) -> None:
    async with CompactingWorld(tmp_path, seed=32) as world:
        async with world.load():
            await world.told(100)
            for _ in range(3):
                await world.compacts("n2")
                await world.kill_at_once(world.cluster.nodes)
                for node in world.cluster.nodes:
                    await world.cluster.start_node(node)
                await world.told(50)
        await world.verify()


async def test_a_single_node_is_killed_while_it_compacts(tmp_path: Path) -> None:
    async with CompactingWorld(tmp_path, seed=37, nodes=1) as world:
        log = world.data("n1") / "commands.log"
        async with world.load():
            await eventually(lambda: parse(log.read_bytes()).base > 0, "n1 has trimmed its log")
            await world.compacts("n1")
            await world.cluster.kill("n1")
            await world.cluster.start_node("n1")
            await world.told(20)
        await world.verify()


async def test_a_node_that_was_away_is_caught_up_by_a_snapshot(tmp_path: Path) -> None:
    async with CompactingWorld(tmp_path, seed=33) as world:
        async with world.load():
            leader = await world.cluster.wait_for_leader()
            away = next(node for node in world.cluster.nodes if node != leader.node)
            await world.told(20)
            await world.cluster.kill(away)
            for _ in range(4):
                await world.compacts(leader.node)
            await world.cluster.start_node(away)
            await world.ready(away)
            await world.told(20)
        log = world.cluster.process(away).program.log.read_text()
        assert "from a snapshot" in log
        await world.verify()


class CrampedWorld(ShopWorld):
    """The disks of some nodes are small. The first, if it is one of them, is most likely to lead."""

    def __init__(self, folder: Path, *, seed: int, cramped: Sequence[str], size: str) -> None:
        super().__init__(folder, seed=seed)
        self.cramped = cramped
        self.size = size
        self.expected_lines += ["no disk space", "cannot participate until disk space is available"]

    async def prepare(self, stack: AsyncExitStack) -> None:
        await super().prepare(stack)
        stack.callback(self.unmount)
        for node in self.cramped:
            self.disk_of(node).mkdir(parents=True, exist_ok=True)
            self.mount(node, f"size={self.size}")

    def disk_of(self, node: str) -> Path:
        return self.cluster._laid_out()[node].data

    def mount(self, node: str, options: str) -> None:
        command = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(self.disk_of(node))]
        done = subprocess.run(command, capture_output=True, check=False)
        if done.returncode != 0:
            pytest.skip("no file system can be mounted here; test_raft_log.py fills a simulated disk")

    def unmount(self) -> None:
        for node in self.cramped:
            subprocess.run(["umount", "--lazy", str(self.disk_of(node))], check=False)

    def says(self, node: str, text: str) -> bool:
        return text in self.cluster.process(node).program.log.read_text()

    def is_full(self, node: str) -> bool:
        return self.says(node, "cannot participate until disk space is available")


@pytest.mark.parametrize("size", ["64k", *(["300k"] if os.environ.get("OUTLAST_LONG") else [])])
async def test_a_full_disk_stops_no_other_node_and_its_node_recovers(tmp_path: Path, size: str) -> None:
    async with CrampedWorld(tmp_path, seed=34, cramped=["n1"], size=size) as world:
        async with world.load():
            await eventually(lambda: world.is_full("n1"), "its disk is full")
            await world.told(100)
            leader = await world.cluster.wait_for_leader()
            assert leader.node != "n1"
            async with world.cluster.caller() as caller:
                url = world.cluster._laid_out()["n1"].me.url

                async def is_unready() -> bool:
                    return (await caller.once("GET", f"{url}/readyz", within_s=30)).status == 503

                await eventually(is_unready, "a rolling restart would wait for it")
            world.mount("n1", "remount,size=64m")
            await eventually(lambda: world.says("n1", "is participating again"), "it takes part again")
            await world.told(20)
            others = [node for node in world.cluster.nodes if node not in ("n1", leader.node)]
            # Now it counts: with one of the others gone, it is half of the majority.
            await asyncio.gather(*(world.cluster.kill(node) for node in others))
            await world.told(50)
            await world.cluster.start_node(others[0])
        await world.verify()


async def test_when_all_disks_are_full_nothing_is_lost(tmp_path: Path) -> None:
    nodes = ("n1", "n2", "n3")
    async with CrampedWorld(tmp_path, seed=37, cramped=nodes, size="64k") as world:
        async with world.load():
            await eventually(lambda: sum(map(world.is_full, nodes)) >= 2, "nobody can lead any more")
            await world.kill_at_once(nodes)
            for node in nodes:
                world.mount(node, "remount,size=64m")
                await world.cluster.start_node(node)
            await world.told(50)
        await world.verify()


async def test_a_single_node_on_a_full_disk_names_the_directory_and_the_remedy(tmp_path: Path) -> None:
    world = CrampedWorld(tmp_path, seed=38, cramped=["n1"], size="64k")
    world.cluster = LocalCluster(tmp_path / "c", nodes=1, settings=UNHURRIED)
    world.expected_lines += ["this node must stop", "Traceback", "No space left on device"]
    async with world:
        process = world.cluster.process("n1")
        remedy = f"No space left on device; free some space on the disk that holds {world.disk_of('n1')}, and then"
        async with world.load():
            await eventually(lambda: not process.alive, "n1 exits")
            log = process.program.log.read_text()
            with pytest.raises(ProcessTrouble) as refusal:
                await world.cluster.start_node("n1")
            world.mount("n1", "remount,size=64m")
            await world.cluster.start_node("n1")
            await world.told(20)
        assert "Unclosed" not in log
        assert f"n1 is exiting: [Errno 28] {remedy}" in log
        assert f"n1 cannot start: [Errno 28] {remedy}" in str(refusal.value)
        await world.verify()


async def test_a_follower_that_pauses_deposes_nobody(tmp_path: Path) -> None:
    async with ShopWorld(tmp_path, seed=35) as world:

        async def nobody_is_deposed() -> None:
            leader = await world.cluster.wait_for_leader()
            for node in world.cluster.nodes:
                if node != leader.node:
                    for pause_s in (0.5, 2.0):
                        assert world.cluster.pause(node)
                        await asyncio.sleep(pause_s)
                        assert world.cluster.resume(node)
                        await world.told(20)
            assert (await world.cluster.wait_for_leader()).epoch == leader.epoch

        async with world.load():
            await despite_stalls(nobody_is_deposed)
        await world.verify()


async def test_a_node_whose_folder_is_deleted_ends_and_the_others_go_on(tmp_path: Path) -> None:
    """Its log would go on taking everything, and be found by nobody."""
    async with CompactingWorld(tmp_path, seed=34) as world:
        world.expected_lines += ["the journal has failed", "this node must stop", "n[123] is exiting", "Traceback"]
        async with world.load():
            await world.told(20)
            struck = (await world.cluster.wait_for_leader()).node
            shutil.rmtree(world.data(struck))
            process = world.cluster.process(struck)
            await eventually(lambda: not process.alive, f"{struck} ends")
            assert "the file was deleted while this node wrote to it" in process.program.log.read_text()
            await world.told(20)
            await world.cluster.start_node(struck, rejoin=True)
            await world.ready(struck)
        await world.verify()


async def test_a_damaged_log_is_refused_in_one_clear_line(tmp_path: Path) -> None:
    async with CompactingWorld(tmp_path, seed=36) as world:
        world.expected_lines += ["is damaged at byte"]
        async with world.load():
            await world.told(20)
        leader = await world.cluster.wait_for_leader()
        node = next(node for node in world.cluster.nodes if node != leader.node)
        await world.settled()
        await world.cluster.kill(node)
        segment = min(world.data(node).glob("*.segment"))
        content = bytearray(segment.read_bytes())
        content[600] ^= 0xFF
        segment.write_bytes(content)
        # Its API listens before its log is read, so whoever starts it may or may not be told.
        with contextlib.suppress(ProcessTrouble):
            await world.cluster.start_node(node)
        process = world.cluster.process(node)
        await process.gone(within_s=PATIENCE_S)
        last = process.program.log.read_text().splitlines()[-1]
        assert re.search(
            rf"CRITICAL outlast.coordinator: node {node} cannot start: .*\.segment is damaged .* members rejoin", last
        )
        await world.cluster.kill(node)
        await world.verify(nodes=world.cluster.running)
