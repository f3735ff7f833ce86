"""A majority keeps committing although a disk is very slow, or hangs."""

import asyncio

import pytest

from outlast.cluster.lab.virtual.writer_loop import VirtualWriterLoop
from tests.simulation.acknowledgements import acknowledged
from tests.simulation.replicas import NODES, Cluster


async def leader_of(cluster):
    await cluster.until(cluster.leader)
    return cluster.leader()


async def found(cluster):
    for node in NODES:
        await cluster.start(node)
    await leader_of(cluster)
    await acknowledged(cluster, 1)
    await asyncio.sleep(1)  # in virtual time; every disk becomes idle


@pytest.mark.parametrize("slow", [[0], [1], [0, 1]])
def test_a_leader_is_elected_although_a_sync_takes_longer_than_the_election_timeout(monkeypatch, slow):
    cluster, wake = Cluster(0), VirtualWriterLoop.wake

    def start_over(writer):
        """Make each record wait for a whole sync. Normally, it could join a round that is about to end."""
        writer._rests = True
        wake(writer)

    async def main():
        await found(cluster)
        leader = await leader_of(cluster)
        survivors = [node for node in NODES if node != leader]
        term = cluster.journals[leader].term
        monkeypatch.setattr(VirtualWriterLoop, "wake", start_over)
        for number in slow:
            cluster.disks[survivors[number]].sync_s = (0.6, 0.6)
        cluster.kill(leader, power=False)
        assert cluster.journals[await leader_of(cluster)].term == term + 1
        await acknowledged(cluster, 1)

    cluster.perform(main())
    assert cluster.violations() == []


def test_a_leader_whose_disk_hangs_hands_over(caplog):
    cluster = Cluster(0)

    async def main():
        await found(cluster)
        leader = await leader_of(cluster)
        await asyncio.sleep(30)
        assert cluster.leader() == leader, "an idle disk is not stalled"
        cluster.disks[leader].sync_s = (1e5, 1e5)
        await acknowledged(cluster, 1)
        await asyncio.sleep(11)
        assert await leader_of(cluster) != leader
        await acknowledged(cluster, 1)

    cluster.perform(main())
    assert cluster.violations() == []
    assert "the disk has not completed a write for at least 10 s" in caplog.text


def test_a_follower_reports_its_hung_disk_until_a_write_completes():
    cluster = Cluster(0)

    async def main():
        await found(cluster)
        leader = await leader_of(cluster)
        follower = next(node for node in cluster.nodes if node != leader)
        disk, log = cluster.disks[follower], cluster.logs[follower]
        usual, disk.sync_s = disk.sync_s, (30, 30)
        await acknowledged(cluster, 5)
        assert log.trouble is None
        await asyncio.sleep(25)
        assert log.trouble == "the disk has not completed a write for at least 10 s"
        disk.sync_s = usual
        await asyncio.sleep(10)
        assert log.trouble is None

    cluster.perform(main())
