"""The voters change amid other faults, and nothing acknowledged is lost. Each reconfiguration rule is necessary.

`python -m tests.simulation --members` does the same with whole nodes, transactions and all kinds of faults.
"""

import asyncio
import contextlib
import errno
from collections.abc import Iterable
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from outlast.cluster.replication.log import ChangeRefused, NotProposed
from outlast.cluster.replication.raft.raft_log import RaftLog
from outlast.cluster.replication.raft.reconfiguration import Reconfiguration
from outlast.cluster.replication.raft.replica import Replica
from outlast.cluster.replication.voters.voter_set import VoterSet
from tests.simulation.acknowledgements import acknowledged
from tests.simulation.bursts import burst
from tests.simulation.replicas import NODES, Cluster

FIVE = (*NODES, "n4", "n5")
LOST = ("acknowledged", "LogDiverged", "another history", "has the leaders")


class Hasty(Reconfiguration):
    """Known bad: a change does not wait for the last one."""

    def _is_settled(self) -> bool:
        return self._replica.term_at(self._replica.commit_index) == self._replica.term


class Termless(Reconfiguration):
    """Known bad: a change does not wait for an entry of the leader's own term."""

    def _is_settled(self) -> bool:
        return self._voter_set.since <= self._replica.commit_index


class HastyLog(RaftLog):
    _reconfiguration_type = Hasty


class TermlessLog(RaftLog):
    _reconfiguration_type = Termless


class ByFileLog(RaftLog):
    """Known bad: a new node counts as soon as a file lists it."""

    def _read_disk(self) -> Any:
        journal, *rest = super()._read_disk()
        journal.voter_set.nodes = frozenset({self._node, *self._peers})
        return journal, *rest


class AnyVoteReplica(Replica):
    """Known bad: a candidate asks readers, too, and takes their votes."""

    def __init__(self, **named: Any) -> None:
        super().__init__(**named)
        self._prevote.voter_set = VoterSet(frozenset(FIVE))

    _SyncObj__otherNodes = property(lambda self: set(self._peers), lambda *_: None)

    def counts(self, node: Any) -> bool:
        return node is not self.selfNode or super().counts(node)


class AnyVoteLog(RaftLog):
    _replica_type = AnyVoteReplica


class GenerousReplica(Replica):
    """Known bad: readers are sent what is not committed."""

    def last_for(self, peer: Any) -> int:
        return self.last_index


class GenerousLog(RaftLog):
    _replica_type = GenerousReplica


def counting(cluster: Cluster, node: str) -> set[str]:
    return {each for each, member in cluster.logs[node].members().items() if member.counts}


def have_joined(cluster: Cluster) -> bool:
    return not any(node in log.joining() for node, log in cluster.logs.items())


async def leader_of(cluster: Cluster) -> str:
    await cluster.until(cluster.leader)
    leader = cluster.leader()
    assert leader is not None
    return leader


async def ask(cluster: Cluster, leader: str, node: str, *, counts: bool) -> str | None:
    """Why the leader has not begun that change."""

    async def asked() -> str | None:
        try:
            await cluster.logs[leader].let_count(node, counts=counts)
        except (ChangeRefused, NotProposed) as error:
            return str(error)
        return None

    task = cluster.on(leader, asked())
    await asyncio.wait([task], timeout=5.0)
    return task.result() if task.done() and not task.cancelled() else "it has died"


async def ask_without_probe(cluster: Cluster, leader: str, node: str, *, counts: bool) -> str | None:
    """Like `ask`, as if the network had failed only after the test write."""
    with patch.object(cluster.logs[leader], "_probe_disks", AsyncMock(return_value=0)):
        return await ask(cluster, leader, node, counts=counts)


async def change(cluster: Cluster, node: str, *, counts: bool) -> None:
    """Ask until it is committed."""
    async with asyncio.timeout(20.0):
        while await ask(cluster, await leader_of(cluster), node, counts=counts):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.01)
    await acknowledged(cluster, 3)


async def found(cluster: Cluster) -> None:
    """Three nodes begin a cluster, and its log says that they count."""
    cluster.rows = dict.fromkeys(NODES, NODES)
    for node in NODES:
        await cluster.start(node)
    await cluster.until(lambda: cluster.leader() and have_joined(cluster))
    await change(cluster, "n1", counts=True)


async def list_five(cluster: Cluster, restarted: Iterable[str] = NODES) -> None:
    """These nodes get files with five rows, and two more nodes start."""
    for node in restarted:
        del cluster.rows[node]
        cluster.kill(node, power=False)
        await cluster.start(node)
    for node in FIVE[3:]:
        await cluster.start(node)


async def grown(cluster: Cluster, *added: str) -> None:
    await found(cluster)
    await list_five(cluster)
    await cluster.until(lambda: have_joined(cluster))
    for node in added:
        await change(cluster, node, counts=True)
    await acknowledged(cluster, 3)
    await asyncio.sleep(0.2)


def part(cluster: Cluster, *some: str) -> None:
    """These hear nothing of the rest."""
    for one in some:
        for other in FIVE:
            if other not in some:
                cluster.cut(one, other)


async def work_everywhere(cluster: Cluster, for_s: float) -> None:
    """Whoever believes that it leads is given commands."""
    for _ in range(int(for_s / 0.05)):
        for node, log in cluster.logs.items():
            if log.leadership().is_leader:
                cluster.propose_to(node)
        await asyncio.sleep(0.05)


async def verdict(cluster: Cluster) -> list[str]:
    before = cluster.violations()
    for node in set(cluster.rows) & set(cluster.logs):
        cluster.kill(node, power=False)
    cluster.rows = {}
    settled = await cluster.settle()
    return [*before, *cluster.violations(), *([] if settled else ["the cluster does not come to rest"])]


# At random.


async def operator(cluster: Cluster, lists: set[frozenset[str]], asks: Any) -> None:
    """Asks whoever believes that it leads for any change, again and again."""
    rng = cluster.rng
    while True:
        await asyncio.sleep(rng.choice((0.01, 0.1, 0.4)) * rng.random())
        for leader in sorted(cluster.logs):
            if leader in cluster.logs and cluster.logs[leader].leadership().is_leader:
                node = rng.choice(FIVE)
                lists.add(frozenset(counting(cluster, leader)))
                await asks(cluster, leader, node, counts=node not in counting(cluster, leader))


async def lose_disk(cluster: Cluster, lost: str) -> list[str]:
    """It comes back empty, and is told to rejoin."""
    cluster.lose_disk(lost)
    await burst(cluster, 30, 0.02)
    await cluster.start(lost)
    for _ in range(400):
        if lost not in cluster.logs[lost].joining():
            return []
        cluster.propose()
        await asyncio.sleep(0.05)
        await cluster.on(lost, told(cluster.logs[lost]))
    return [f"{lost} does not join"]


async def told(log: RaftLog) -> None:
    log.rejoin()


async def troubled(cluster: Cluster, lists: set[frozenset[str]]) -> list[str]:
    rng, wrong = cluster.rng, list[str]()
    await found(cluster)
    cluster.net.repeat, cluster.net.overtake = rng.choice(((0.0, 0.0), (0.1, 0.2)))
    # The probe stops most changes during a fault, but safety must not depend on it.
    operators = [cluster.loop.create_task(operator(cluster, lists, asks)) for asks in (ask, ask_without_probe)]
    await list_five(cluster)
    for _ in range(4):
        await burst(cluster, 60, 0.01)
        trouble, leader = rng.choice(("leader", "leader", "some", "power", "cut", "part", "disk")), cluster.leader()
        if trouble == "leader" and leader is not None:
            cluster.kill(leader)
        elif trouble == "some":
            for node in rng.sample(FIVE, rng.randint(1, 2)):
                cluster.kill(node)
        elif trouble == "power":
            for node in FIVE:
                cluster.kill(node, power=True)
        elif trouble == "cut" and leader is not None:
            part(cluster, leader, rng.choice(FIVE))
        elif trouble == "part":
            part(cluster, *rng.sample(FIVE, 2))
        elif trouble == "disk":
            wrong += await lose_disk(cluster, rng.choice(FIVE))
        await work_everywhere(cluster, rng.uniform(0.1, 1.5))
        cluster.heal()
        for node in FIVE:
            if node not in cluster.logs:
                await cluster.start(node)
    for task in operators:
        task.cancel()
    return wrong + await verdict(cluster)


def lived_through(seed: int, lists: set[frozenset[str]], log_type: type[RaftLog] = RaftLog) -> list[str]:
    cluster = Cluster(seed, log_type=log_type, nodes=FIVE, snapshot_piece_bytes=20_000)
    return cluster.perform(troubled(cluster, lists))


def test_nothing_acknowledged_is_lost_while_the_voters_change() -> None:
    lists: set[frozenset[str]] = set()
    for seed in range(8):
        assert not lived_through(seed, lists), f"seed {seed}"
    assert len(lists) > 10
    assert {len(each) for each in lists} == {3, 4, 5}


# At the worst moments.


async def two_changes_at_once(cluster: Cluster) -> None:
    """A leader and one follower are cut off, and the leader removes two of the others."""
    await grown(cluster, "n4", "n5")
    leader = await leader_of(cluster)
    with_it, *others = (node for node in FIVE if node != leader)
    part(cluster, leader, with_it)
    for node in others[:2]:
        await ask_without_probe(cluster, leader, node, counts=False)
    await work_everywhere(cluster, 2.0)


async def a_change_of_an_earlier_leader(cluster: Cluster) -> None:
    """Of four, one leader adds n5 and tells only n5; the next one removes the first, and tells only one other."""
    await grown(cluster, "n4")
    first = await leader_of(cluster)
    part(cluster, first, "n5")
    assert not await ask_without_probe(cluster, first, "n5", counts=True)
    await cluster.until(lambda: cluster.leader() not in (first, None))
    second = await leader_of(cluster)
    with_it, left = (node for node in FIVE[:4] if node not in (first, second))
    cluster.cut(left, second)
    cluster.cut(left, with_it)
    for _ in range(20):
        await ask_without_probe(cluster, second, first, counts=False)
        await work_everywhere(cluster, 0.05)
    for node in (first, "n5"):
        cluster.mend(left, node)
    await work_everywhere(cluster, 2.0)


async def new_nodes_beside_one_edited_file(cluster: Cluster) -> None:
    """Only n1 lists five. It lets the two new nodes join, and is cut off with them."""
    await found(cluster)
    await list_five(cluster, ["n1"])
    while (leader := await leader_of(cluster)) != "n1":
        await cluster.on(leader, cluster.logs[leader].transfer())
    await work_everywhere(cluster, 1.0)
    part(cluster, "n1", "n4", "n5")
    await work_everywhere(cluster, 3.0)


async def readers_beside_one_that_counts(cluster: Cluster) -> None:
    """A follower and both readers are cut off from the two others."""
    await grown(cluster)
    leader = await leader_of(cluster)
    part(cluster, next(node for node in NODES if node != leader), "n4", "n5")
    await work_everywhere(cluster, 3.0)


def outcome(scenario: Any, log_type: type[RaftLog], seed: int) -> list[str]:
    cluster = Cluster(seed, log_type=log_type, nodes=FIVE, snapshot_log_entries=100_000)

    async def main() -> list[str]:
        await scenario(cluster)
        return await verdict(cluster)

    return cluster.perform(main())


@pytest.mark.parametrize(
    ("scenario", "known_bad"),
    [
        (two_changes_at_once, HastyLog),
        (a_change_of_an_earlier_leader, TermlessLog),
        (new_nodes_beside_one_edited_file, ByFileLog),
        (readers_beside_one_that_counts, AnyVoteLog),
    ],
)
def test_each_membership_rule_prevents_a_loss_that_occurs_without_it(scenario: Any, known_bad: type[RaftLog]) -> None:
    for seed in range(40):
        assert not outcome(scenario, RaftLog, seed), f"seed {seed}"
        if any(kind in wrong for wrong in outcome(scenario, known_bad, seed) for kind in LOST):
            return
    pytest.fail("nothing was lost without the rule: this test proves nothing")


@pytest.mark.parametrize(("log_type", "elects"), [(RaftLog, True), (GenerousLog, False)])
def test_a_node_that_was_about_to_be_removed_still_helps_to_elect(log_type: type[RaftLog], elects: bool) -> None:
    """The leader of four reaches only the node that it removes, and dies."""
    cluster = Cluster(1, log_type=log_type, nodes=FIVE)

    async def main() -> bool:
        await grown(cluster, "n4")
        leader = await leader_of(cluster)
        removed = next(node for node in FIVE[:4] if node != leader)
        part(cluster, leader, removed)
        assert not await ask_without_probe(cluster, leader, removed, counts=False)
        await asyncio.sleep(0.1)
        cluster.kill(leader)
        cluster.heal()
        with contextlib.suppress(TimeoutError):
            await cluster.until(cluster.leader)
        return cluster.leader() is not None

    assert cluster.perform(main()) == elects


def test_a_change_that_would_stop_the_cluster_is_refused() -> None:
    cluster = Cluster(2, nodes=FIVE)

    async def refusal(node: str, *, counts: bool) -> str:
        await acknowledged(cluster, 3)
        await asyncio.sleep(1.5)
        leader = await leader_of(cluster)
        before = counting(cluster, leader)
        why = await ask(cluster, leader, node, counts=counts)
        assert counting(cluster, leader) == before
        return why or ""

    async def main() -> None:
        await found(cluster)
        assert "fewer than 3" in await refusal("n3", counts=False)
        leader = await leader_of(cluster)
        late, other = (node for node in NODES if node != leader)
        await list_five(cluster, [leader, other])
        while (now := await leader_of(cluster)) == late:
            await cluster.on(now, cluster.logs[now].transfer())
        assert f"n4 has no connection to {late}" in await refusal("n4", counts=True)
        cluster.kill(late)
        assert f"has no connection to {late}: start {late}" in await refusal("n4", counts=True)
        del cluster.rows[late]
        await cluster.start(late)
        await change(cluster, "n4", counts=True)
        await change(cluster, "n5", counts=True)

        leader = await leader_of(cluster)
        dead, silent, well, _ = (node for node in FIVE if node != leader)
        cluster.kill(dead)
        cluster.machines[silent].pause()
        assert f"{silent} is not responding" in await refusal(well, counts=False)
        cluster.machines[silent].go_on()
        cluster.lose_disk(silent)
        await cluster.start(silent)
        assert f"outlast members rejoin {silent}" in await refusal(well, counts=False)
        await change(cluster, dead, counts=False)
        await change(cluster, silent, counts=False)

    cluster.perform(main())


def fill_disk(cluster: Cluster, node: str) -> None:
    """Make every write fail, even one into preallocated space, as on a copy-on-write file system."""
    cluster.disks[node].room = 0
    file = cluster.journals[node]._segments._file
    file.write = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))


def stall_disk(cluster: Cluster, node: str) -> None:
    cluster.disks[node].sync_s = (1e5, 1e5)


@pytest.mark.parametrize("is_idle", [True, False])
@pytest.mark.parametrize("break_disk", [fill_disk, stall_disk])
def test_a_removal_is_refused_if_the_remaining_majority_cannot_write(break_disk: Any, is_idle: bool) -> None:
    cluster = Cluster(2, nodes=FIVE, snapshot_log_entries=100_000)

    async def main() -> None:
        await grown(cluster, "n4", "n5")
        leader = await leader_of(cluster)
        dead, broken, well, _ = (node for node in FIVE if node != leader)
        cluster.kill(dead)
        break_disk(cluster, broken)
        if not is_idle:
            await acknowledged(cluster, 3)
        await asyncio.sleep(15)
        assert (cluster.logs[broken].trouble is None) is is_idle
        assert f"{broken} has not completed a test write" in (await ask(cluster, leader, well, counts=False) or "")
        assert counting(cluster, leader) == set(FIVE)
        await acknowledged(cluster, 3)
        assert await ask(cluster, leader, broken, counts=False) is None
        await acknowledged(cluster, 3)
        assert counting(cluster, leader) == set(FIVE) - {broken}

    cluster.perform(main())


def test_a_leader_does_not_count_on_its_own_stalled_disk() -> None:
    cluster = Cluster(2, nodes=FIVE, snapshot_log_entries=100_000)

    async def main() -> None:
        await grown(cluster, "n4", "n5")
        leader = await leader_of(cluster)
        dead, well, *_ = (node for node in FIVE if node != leader)
        cluster.kill(dead)
        stall_disk(cluster, leader)
        assert f"{leader} has not completed a test write" in (await ask(cluster, leader, well, counts=False) or "")
        await change(cluster, leader, counts=False)

    cluster.perform(main())


def test_a_node_with_a_full_disk_can_be_removed_although_nothing_can_commit() -> None:
    cluster = Cluster(2, nodes=FIVE, snapshot_log_entries=100_000)

    async def main() -> None:
        await grown(cluster, "n4")
        leader = await leader_of(cluster)
        dead, full, _ = (node for node in FIVE[:4] if node != leader)
        cluster.kill(dead)
        fill_disk(cluster, full)
        assert await ask(cluster, leader, full, counts=False) is None
        await acknowledged(cluster, 3)

    cluster.perform(main())


def test_slow_disks_and_a_single_full_disk_do_not_prevent_a_removal() -> None:
    cluster = Cluster(2, nodes=FIVE, snapshot_log_entries=100_000)

    async def main() -> None:
        await grown(cluster, "n4", "n5")
        leader = await leader_of(cluster)
        full, slow, well, _ = (node for node in FIVE if node != leader)
        fill_disk(cluster, full)
        cluster.disks[slow].sync_s = (0.8, 0.8)
        assert await ask(cluster, leader, well, counts=False) is None
        await acknowledged(cluster, 3)

    cluster.perform(main())


def test_a_node_that_returns_with_an_outdated_configuration_is_refused() -> None:
    cluster = Cluster(5, nodes=FIVE)

    async def main() -> None:
        await grown(cluster, "n4", "n5")
        leader = await leader_of(cluster)
        lost = next(node for node in NODES if node != leader)
        assert leader in NODES
        cluster.lose_disk(lost)
        cluster.rows[lost] = NODES
        await cluster.start(lost, rejoin=True)
        await cluster.until(lambda: cluster.fatal)
        assert f"members are n1, n2, n3, n4, n5, but {lost}'s configuration lists n1, n2, n3." in cluster.fatal.pop()
        assert not await verdict(cluster)

    cluster.perform(main())


def test_a_node_that_waits_for_its_disk_is_not_logged_as_joined() -> None:
    """It is removed meanwhile, and the leader has never met it. Its disk must still be good when it is mounted."""
    cluster = Cluster(6, nodes=FIVE)

    async def main() -> list[str]:
        await grown(cluster, "n4")
        cluster.kill("n4", power=False)
        mounted, cluster.disks["n4"] = cluster.disks["n4"], cluster.new_disk("n4")
        await cluster.start("n4")
        await cluster.until(lambda: cluster.logs["n4"].trouble)
        await change(cluster, "n4", counts=False)
        leader = await leader_of(cluster)
        assert "outlast members rejoin n4" in await ask(cluster, leader, "n4", counts=True)
        cluster.logs[leader]._voter_status.known.discard("n4")
        await work_everywhere(cluster, 3.0)
        cluster.kill("n4")
        cluster.disks["n4"] = mounted
        return await verdict(cluster)

    assert not cluster.perform(main())


def test_extra_configured_nodes_keep_an_empty_node_out_until_the_log_lists_the_voters() -> None:
    cluster = Cluster(7, nodes=FIVE)

    async def main() -> None:
        cluster.rows = dict.fromkeys(NODES, NODES)
        for node in NODES:
            await cluster.start(node)
        await cluster.until(lambda: cluster.leader() and have_joined(cluster))
        await list_five(cluster, ["n1", "n2"])
        del cluster.rows["n3"]
        cluster.lose_disk("n3")
        await cluster.start("n3", rejoin=True)
        await work_everywhere(cluster, 3.0)
        for node in ("n3", "n4", "n5"):
            assert "its configuration lists more nodes than n1, n2, n3" in cluster.logs[node].trouble
        await change(cluster, "n1", counts=True)
        await cluster.until(lambda: have_joined(cluster))
        assert counting(cluster, "n5") == set(NODES)
        assert not await verdict(cluster)

    cluster.perform(main())


def test_a_learner_that_has_seen_a_later_term_is_not_left_out() -> None:
    cluster = Cluster(3, nodes=FIVE)

    async def main() -> list[str]:
        await grown(cluster)
        term = cluster.logs["n4"].leadership().term

        async def polled() -> None:
            question = {"type": "pre_vote", "term": term + 6, "last_log_index": 1, "last_log_term": 0}
            cluster.logs["n4"]._received("n5", term + 5, question)

        await cluster.on("n4", polled())
        return await verdict(cluster)

    assert not cluster.perform(main())


def test_a_learner_notices_that_no_node_leads() -> None:
    cluster = Cluster(4, nodes=FIVE)

    async def main() -> None:
        await grown(cluster)
        leader = await leader_of(cluster)
        assert cluster.logs["n4"].leadership().leader == leader
        for node in set(NODES) - {leader}:
            cluster.kill(node)
        await cluster.until(lambda: all(log.leadership().leader is None for log in cluster.logs.values()))

    cluster.perform(main())
