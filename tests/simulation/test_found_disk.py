"""A lost disk is found and started after its node has rejoined without it, and nothing acknowledged is lost."""

import asyncio
from collections.abc import Mapping

import pytest

from outlast.cluster.replication.raft.raft_log import RaftLog
from outlast.cluster.replication.voters.voter_status import Incarnation, VoterStatus
from tests.simulation.acknowledgements import acknowledged
from tests.simulation.replicas import Cluster

REFUSED = "an outdated directory of"


class ForgivingStanding(VoterStatus):
    """Known bad: whoever says that it is a voter counts, as with older software."""

    def has_ended(self, latest: Incarnation | None) -> bool:
        return False

    def judge(self, unapplied: Mapping[str, Incarnation]) -> bool:
        return True


class ForgivingRaftLog(RaftLog):
    _voter_status_type = ForgivingStanding


class ShortSightedStanding(VoterStatus):
    """Known bad: only what is applied is looked at, and a node may hold more."""

    def judge(self, unapplied: Mapping[str, Incarnation]) -> bool:
        return super().judge({})


class ShortSightedRaftLog(RaftLog):
    _voter_status_type = ShortSightedStanding


async def rejoins(cluster: Cluster, node: str) -> None:
    """Its disk is lost, and it joins with another."""
    cluster.lose_disk(node)
    await acknowledged(cluster, 1)
    await cluster.start(node, rejoin=True)
    async with asyncio.timeout(20.0):
        while node in cluster.logs[node].joining():
            cluster.propose()
            await asyncio.sleep(0.01)


def found_again(seed: int, log_type: type[RaftLog] = RaftLog, nodes: int = 3) -> tuple[bool, list[str]]:
    """Whether the old disk was refused, and what was wrong."""

    names = tuple(f"n{number + 1}" for number in range(nodes))
    cluster = Cluster(seed, log_type=log_type, nodes=names, snapshot_piece_bytes=20_000)
    rng = cluster.rng

    async def main() -> tuple[bool, list[str]]:
        for node in names:
            await cluster.start(node)
        await cluster.until(cluster.leader)
        await acknowledged(cluster, rng.randrange(1, 30))
        lost, *others = rng.sample(names, nodes)
        old = cluster.disks[lost]
        away = others[: nodes // 2]
        late = rng.random() < 0.5
        if late:
            # Those who will decide hold the entry by which it joins, and do not hear in time that it is committed.
            links = [frozenset({one, other}) for one in away for other in (lost, *others[nodes // 2 :])]
            cluster.net.slow_s = dict.fromkeys(links, 0.05)
        if not late and rng.random() < 0.5:
            # Those who will decide know of it by a snapshot at the most.
            await rejoins(cluster, lost)
            await rejoins(cluster, away[0])
        else:
            await rejoins(cluster, lost)
        if not late:
            await acknowledged(cluster, rng.randrange(100))
        for one in away:
            for other in (lost, *others[nodes // 2 :]):
                cluster.cut(one, other)
        cluster.net.slow_s.clear()
        await acknowledged(cluster, 20)
        # Whoever holds what was acknowledged goes, but for the node whose old disk is found.
        for node in (lost, *others[nodes // 2 :]):
            cluster.kill(node)
        new, cluster.disks[lost] = cluster.disks[lost], old
        await cluster.start(lost)
        cluster.heal()
        await asyncio.sleep(5.0)
        found = [one for one in cluster.violations() if REFUSED not in one]
        refused = any(REFUSED in line for line in cluster.fatal)
        if late:
            # Nobody can tell the node for sure, but it counts for nothing.
            refused = refused or cluster.leader() is None
        if not found:
            # With the right disk all is well.
            cluster.kill(lost)
            cluster.disks[lost] = new
            cluster.fatal.clear()
            if not await cluster.settle():
                found.append("the cluster does not come to rest")
            found += cluster.violations()
        return refused, found

    return cluster.perform(main())


@pytest.mark.parametrize("seed", range(20))
def test_an_old_disk_does_not_count(seed: int) -> None:
    refused, found = found_again(seed)
    assert not found, f"seed {seed}: {found}"
    assert refused


@pytest.mark.parametrize("seed", range(6))
def test_an_old_disk_does_not_count_in_a_cluster_of_five(seed: int) -> None:
    _refused, found = found_again(seed, nodes=5)
    assert not found, f"seed {seed}: {found}"


@pytest.mark.tools
@pytest.mark.parametrize("log_type", [ForgivingRaftLog, ShortSightedRaftLog])
def test_checker_catches_nodes_that_count_an_old_disk(log_type: type[RaftLog]) -> None:
    seeds = range(200)
    for seed in seeds:
        _refused, found = found_again(seed, log_type)
        if any("acknowledged" in one or "LogDiverged" in one for one in found):
            return
    pytest.fail(f"nothing found with the seeds {seeds}: these tests prove nothing")


@pytest.mark.parametrize("seed", range(4))
def test_a_disk_that_was_merely_unmounted_is_not_outdated(seed: int) -> None:
    """The node is started again and again, and waits, until somebody mounts it."""

    cluster = Cluster(seed)

    async def main() -> tuple[list[str], list[str]]:
        for node in cluster.nodes:
            await cluster.start(node)
        await cluster.until(cluster.leader)
        await acknowledged(cluster, 10)
        node = cluster.rng.choice(cluster.nodes)
        cluster.kill(node, power=False)
        mounted, cluster.disks[node] = cluster.disks[node], cluster.new_disk(node)
        refused = []
        for _ in range(20):
            await acknowledged(cluster, 1)
            await cluster.start(node)
            await acknowledged(cluster, 30)
            await cluster.until(lambda: cluster.logs[node].trouble)
            refused.append(cluster.logs[node].trouble)
            assert not cluster.journals[node].has_history
            cluster.kill(node, power=False)
        cluster.disks[node] = mounted
        found = [] if await cluster.settle() else ["the cluster does not come to rest"]
        found += cluster.violations()
        return refused, found

    refused, found = cluster.perform(main())
    assert all("was a member of this cluster" in line for line in refused), refused
    assert not found


@pytest.mark.parametrize("seed", range(4))
def test_a_node_told_to_rejoin_by_mistake_may_still_be_needed(seed: int) -> None:
    """Its disk was only not mounted, and then another one is lost: two are left that hold everything."""

    cluster = Cluster(seed)

    async def main() -> list[str]:
        for node in cluster.nodes:
            await cluster.start(node)
        await cluster.until(cluster.leader)
        await acknowledged(cluster, 5)
        await cluster.until(lambda: all(len(log.reachable()) == 2 for log in cluster.logs.values()))
        await asyncio.sleep(0.5)
        leader = cluster.leader()
        lost, node = [node for node in cluster.nodes if node != leader]
        cluster.kill(node, power=False)
        mounted, cluster.disks[node] = cluster.disks[node], cluster.new_disk(node)
        await acknowledged(cluster, 3)
        cluster.kill(lost, power=False)
        await cluster.start(node, rejoin=True)
        await asyncio.sleep(2.0)
        cluster.kill(node, power=False)
        cluster.disks[node] = mounted
        await cluster.start(node)
        await acknowledged(cluster, 3)
        return cluster.violations()

    assert not cluster.perform(main())


@pytest.mark.parametrize("seed", range(4))
def test_a_node_waits_for_its_disk_even_if_it_meets_only_a_node_that_joined_in_its_absence(seed):
    cluster = Cluster(seed, nodes=("n1", "n2", "n3", "n4", "n5"))
    absent, rejoined, *others = cluster.nodes

    async def main():
        for node in cluster.nodes:
            await cluster.start(node)
        await cluster.until(cluster.leader)
        await acknowledged(cluster, 10)
        cluster.kill(absent, power=False)
        await rejoins(cluster, rejoined)
        for node in (rejoined, *others):
            cluster.kill(node, power=False)
        cluster.disks[absent] = cluster.new_disk(absent)
        await cluster.start(rejoined)
        await cluster.start(absent)
        await cluster.until(lambda: cluster.logs[absent].trouble)
        return cluster.logs[absent].trouble

    assert "was a member of this cluster" in cluster.perform(main())
