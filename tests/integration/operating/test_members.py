"""Tests that only `outlast members` changes the membership, even under faults, and edited files or old disks do not."""

import asyncio
import contextlib
import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from outlast.cluster.http_client import Caller
from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.layout import add_rows
from outlast.cluster.local.process import ProcessTrouble
from tests.integration.operating.commands import outlast
from tests.integration.operating.retries import until_done
from tests.released.data import Left, left, look_at_all
from tests.support.shop_world import ShopWorld
from tests.support.world import PATIENCE_S, UNHURRIED, eventually

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(480)]

NODES = "[[nodes]]"

__all__ = ["left"]


def lists(cluster: LocalCluster, node: str, count: int) -> None:
    """Let this node's file list only so many nodes."""
    path = cluster.data / node / "node.toml"
    head, *rows = path.read_text().split(NODES)
    path.write_text(NODES.join([head, *rows[:count]]))


async def refuses(cluster: LocalCluster, node: str, count: int, why: str) -> None:
    """This node does not start with so many in its file, and does with the file that it had."""
    path = cluster.data / node / "node.toml"
    before = path.read_text()
    lists(cluster, node, count)
    process = cluster.process(node)
    process.spawn()
    await process.gone(within_s=PATIENCE_S)
    assert re.search(why, process.program.log.read_text())
    path.write_text(before)


async def members(cluster: LocalCluster) -> set[str]:
    """Who counts, as `outlast status` says."""
    shown = await outlast("status", "--json", "--wait", 30, "--data", cluster.data)
    return {row["id"] for row in json.loads(shown.stdout)["nodes"] if row["counts"]}


async def kills(world: ShopWorld, killed: list[str]) -> None:
    """kill -9 of any node, the leader most of all, at any moment; and it is started again."""
    cluster = world.cluster
    while True:
        await world.told(world.rng.randrange(1, 40))
        leader = await cluster.wait_for_leader(within_s=PATIENCE_S)
        node = world.rng.choice((leader.node, world.rng.choice(cluster.nodes)))
        kill = asyncio.create_task(cluster.kill(node))
        try:
            killed += [node] * await asyncio.shield(kill)
        finally:
            await kill  # even if this task is cancelled, or the test would take a dying node for a running one
        with contextlib.suppress(ProcessTrouble):  # the command has been faster
            await cluster.start_node(node, accepted=False)


async def test_a_cluster_grows_to_five_and_shrinks_to_three_while_nodes_are_killed(tmp_path: Path) -> None:
    world = ShopWorld(tmp_path, seed=44)
    cluster = world.cluster = LocalCluster(
        tmp_path / "c", settings={**UNHURRIED, "limits": {"compact_log_bytes": 50_000}}
    )
    killed: list[str] = []
    async with world:
        async with world.load(clients=4, sdk=True):
            await world.told(20)
            # The first try is interrupted as soon as it restarts a node.
            words = ("-m", "outlast.cluster.cli", "members", "add", "n4", "n5", "--data", cluster.data)
            first = await asyncio.create_subprocess_exec(sys.executable, "-P", *words, stdout=asyncio.subprocess.PIPE)
            async with asyncio.timeout(PATIENCE_S):
                await first.stdout.readuntil(b"restarting")
                first.kill()
                await first.wait()
            killing = asyncio.create_task(kills(world, killed))
            try:
                await until_done(cluster, "add", "n4", "n5")
                await eventually(lambda: len(killed) > 1, "some were killed")
                assert await members(cluster) == {"n1", "n2", "n3", "n4", "n5"}
                await asyncio.gather(until_done(cluster, "remove", "n1", "n2"), until_done(cluster, "remove", "n2,n1"))
            finally:
                killing.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await killing
            await cluster.start_rest()
            assert await members(cluster) == {"n3", "n4", "n5"}

            # Two of the three that count are enough, and each of them has everything.
            await world.kill_at_once(["n1", "n2", "n3"])
            await world.told(20)
            await cluster.start_rest()
        await world.verify()


async def test_invalid_member_commands_change_nothing(tmp_path: Path) -> None:
    async def refused(why: str, *words: object) -> None:
        done = await outlast("members", *words, "--wait", 1)
        assert (done.returncode, done.stderr.count("\n")) == (1, 1), done
        assert re.search(why, done.stderr), done

    async with LocalCluster(tmp_path / "c", settings=UNHURRIED) as cluster:
        here, afar = ("--data", cluster.data), ("--url", cluster.url("n1"))
        await asyncio.gather(
            refused("at least 3 voters are required, but this removal would leave 2", "remove", "n3", *here),
            refused(r"node 'n4' is unknown.* needs a \[\[nodes\]\] entry in every node's file", "add", "n4", *afar),
            refused("'N4' is not a valid name for a local node: use n and a number", "add", "N4", *here),
        )
        # Rows make no members. One node has not read them yet, and so the new one must not count.
        add_rows(cluster.data, ["n4"])
        cluster.read_nodes()
        await cluster.start_node("n4", accepted=False)
        for node in ("n2", "n1"):
            await cluster.stop_node(node)
            await cluster.start_node(node)
        if (leader := await cluster.wait_for_leader()).node == "n3":
            cluster.pause("n3")
            await cluster.wait_for_leader(besides="n3", newer_than=leader.epoch)
            cluster.resume("n3")

        async def is_shown() -> bool:
            shown = (await outlast("status", "--url", cluster.url("n4"))).stdout
            return bool(
                re.search(r"n4 .* learner; does not vote until.*; 0 entries behind.*\n  3 of 4 nodes are voters", shown)
            )

        await eventually(is_shown, "n4 only reads")
        await refused("n4 has no connection to n3: each node's configuration needs", "add", "n4", *afar)
        assert cluster.process("n3").program.log.read_text().count("'n4' is not among the nodes in this node's") == 1
        assert await members(cluster) == {"n1", "n2", "n3"}

        # The node that leads can go. Its machine is lost afterwards, and so is that of a member.
        await until_done(cluster, "add", "n4")
        leader = await cluster.wait_for_leader()
        await until_done(cluster, "remove", leader.node)
        lost = next(node for node in cluster.nodes if node != leader.node)
        assert await members(cluster) == set(cluster.nodes) - {leader.node}
        for node in (leader.node, lost):
            await cluster.kill(node)
            shutil.rmtree(cluster.data / node / "data")
        await refused(f"no connection to {lost}: .* start it with an empty data directory", "rejoin", lost, *here)
        with pytest.raises(ProcessTrouble, match=f"outlast members rejoin {lost}"):
            await cluster.start_node(lost)
        shown = (await outlast("status", *here)).stdout
        assert f"3 of 4 nodes are voters; {lost} is unavailable, so no other voter may fail" in shown
        for _ in range(2):
            await until_done(cluster, "rejoin", lost)
        await refused(
            f"{leader.node} has restarted with an empty disk.* members rejoin {leader.node}", "add", leader.node, *here
        )
        await until_done(cluster, "rejoin", leader.node)
        await until_done(cluster, "add", leader.node)
        assert await members(cluster) == set(cluster.nodes)


async def test_a_cluster_that_the_first_release_has_written_grows(left: Left) -> None:
    await asyncio.to_thread(left.start)
    await asyncio.to_thread(left.outlast, "members", "add", "n4", "n5", "--data", left.data)
    await asyncio.to_thread(left.outlast, "members", "remove", "n1", "n2", "--data", left.data)
    cluster = LocalCluster.open(left.data)
    for node in ("n1", "n2", "n3"):
        await cluster.kill(node)
    async with Caller(cluster.urls[3:]) as caller:
        await look_at_all(left, caller, set(left.transactions))


async def test_editing_the_configuration_cannot_shrink_a_cluster(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c", nodes=5) as cluster:
        for node in ("n1", "n2"):
            await cluster.stop_node(node)
            await refuses(
                cluster, node, 3, "members are n1, n2, n3, n4, n5, but n[12]'s configuration lists n1, n2, n3"
            )
        await refuses(cluster, "n1", 1, "of several members, but n1's configuration lists no other node")
        for node in ("n1", "n2"):
            await cluster.start_node(node)
        await cluster.wait_for_leader()


async def test_an_old_disk_does_not_roll_back_the_cluster(tmp_path: Path) -> None:
    async with ShopWorld(tmp_path, seed=43) as world:
        world.expected_lines += ["is an outdated directory of", "n[123] is exiting"]
        cluster = world.cluster
        leader = await cluster.wait_for_leader()
        replaced, third = (node for node in cluster.nodes if node != leader.node)
        folder = cluster._laid_out()[replaced].data
        old, new = folder.with_name("old"), folder.with_name("new")
        async with world.load():
            await world.told(20)
            await cluster.kill(replaced)
            folder.rename(old)
            await cluster.start_node(replaced, rejoin=True)
            await world.ready(replaced)
            await world.told(20)
            # Not killed: then it might not know yet that the other has rejoined for good, and would only wait.
            assert await cluster.stop_node(third, grace_s=PATIENCE_S)
            await world.told(30)  # which only the leader and the node that has rejoined know of
            await world.kill_at_once([leader.node, replaced])
            folder.rename(new)
            await asyncio.to_thread(shutil.copytree, old, folder)

            await cluster.start_node(third)
            cluster.process(replaced).spawn()
            await cluster.process(replaced).gone(within_s=PATIENCE_S)
            assert "is an outdated directory of" in cluster.process(replaced).program.log.read_text()
            assert await cluster.leader() is None

            await asyncio.to_thread(shutil.rmtree, folder)
            new.rename(folder)
            await cluster.kill(replaced)
            await cluster.start_node(replaced)
            await cluster.start_node(leader.node)
            for node in cluster.nodes:
                await world.ready(node)
            await world.told(20)
        await world.verify()
