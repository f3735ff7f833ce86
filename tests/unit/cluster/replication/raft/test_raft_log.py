"""`RaftLog` under virtual time, for timings that a real cluster cannot produce on demand."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from outlast.cluster.lab.virtual.cluster import VirtualCluster
from outlast.cluster.lab.virtual.disk import SimulatedDisk
from outlast.cluster.lab.virtual.transport import Transports
from outlast.cluster.replication.log import Leadership, NotProposed, ProposalUnknown
from outlast.cluster.replication.network.messages import Message
from outlast.cluster.replication.raft import compaction, raft_log
from outlast.cluster.replication.raft import replica as raft
from outlast.cluster.replication.raft.guard import LogDiverged
from outlast.cluster.replication.raft.raft_journal import RaftJournal
from outlast.cluster.replication.raft.raft_log import RaftLog
from outlast.cluster.replication.raft.snapshot import Snapshots
from outlast.cluster.replication.settings import RaftSettings
from outlast.cluster.replication.storage.journal import JournalSettings
from outlast.cluster.replication.storage.segments import SegmentSettings
from outlast.cluster.replication.voters.status_file import Marker, store
from tests.simulation.pumps import ManualPump, instant_journal
from tests.simulation.replicas import NODES, Cluster
from tests.support.recorder import Recorder
from tests.support.waiting import eventually
from tests.unit.cluster.replication.alone import Alone, ByHand, alone


def voters_journal() -> RaftJournal:
    """An empty journal in the directory of the voter n1. The caller adds the entries."""
    journal = instant_journal()
    store(journal.disk, Marker(node="n1", voter=True))
    return journal


def of_a_voter() -> RaftJournal:
    """A voter's journal with two entries."""
    journal = voters_journal()
    journal.add(b"\1", 1, 0)
    journal.add(b"\1", 2, 0)
    return journal


# Elections.


async def _stall(node: Alone) -> None:
    node.heartbeat()
    await asyncio.sleep(0.1)
    node.heartbeat()
    # The loop stands still for a second, with a heartbeat in the socket: the next poll will read it.
    node.log.wake()
    node.loop.now_s += 1.0
    node.loop.call_soon(node.loop.call_soon, node.heartbeat)
    await asyncio.sleep(0.1)


def test_after_a_stall_messages_are_read_before_the_election_deadline_is_checked() -> None:
    node = alone(_stall)
    assert not node.transport.said("pre_vote")
    assert node.told[-2].leader == "n2"


@pytest.mark.parametrize("reads", [0, 1])
def test_a_stalled_node_that_does_not_read_its_messages_first_starts_a_pre_vote(
    monkeypatch: pytest.MonkeyPatch, reads: int
) -> None:
    monkeypatch.setattr(raft_log, "_READS_BEFORE_A_LATE_TURN", reads)
    assert alone(_stall).transport.said("pre_vote")


@pytest.mark.parametrize("away_s", [0.5, 3.0])
@pytest.mark.parametrize("seed", range(5))
def test_a_returning_node_does_not_depose_the_leader(seed: int, away_s: float) -> None:
    cluster = Cluster(seed)

    async def main() -> None:
        for node in NODES:
            await cluster.start(node)
        await cluster.until(lambda: cluster.leader() is not None)
        await asyncio.sleep(0.5)
        leader = cluster.leader()
        assert leader is not None
        term = cluster.logs[leader].leadership().term
        for away in NODES:
            if away != leader:
                for other in NODES:
                    if other != away:
                        cluster.cut(away, other)
                await asyncio.sleep(away_s)
                cluster.heal()
                await asyncio.sleep(1.0)
        assert {(log.leadership().term, log.leadership().leader) for log in cluster.logs.values()} == {(term, leader)}

    cluster.perform(main())


async def _polls(node: Alone) -> None:
    node.transport.would_vote = False
    node.heartbeat()
    while not node.transport.said("pre_vote"):  # noqa: ASYNC110 - virtual time costs nothing
        await asyncio.sleep(0.01)


def test_a_node_campaigns_only_if_a_majority_would_vote_for_it() -> None:
    async def scenario(node: Alone) -> None:
        await _polls(node)
        await asyncio.sleep(2.0)
        assert node.log.leadership().term == 1
        assert not node.transport.said("request_vote")
        node.hear("n3", 1, type="pre_vote_answer", term=2, granted=False)
        await asyncio.sleep(0.01)
        assert not node.transport.said("request_vote")
        node.hear("n3", 1, type="pre_vote_answer", term=2, granted=True)
        node.hear("n2", 1, type="pre_vote_answer", term=2, granted=True)
        await asyncio.sleep(0.01)
        assert [message["term"] for message in node.transport.said("request_vote")] == [2, 2]

    alone(scenario)


@pytest.mark.parametrize("step_s", [1e-4, 1e-3])
def test_time_that_passes_within_a_turn_is_no_reason_to_campaign(
    step_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(node: Alone) -> None:
        await _polls(node)
        passed_s = itertools.count(1)
        now_s = asyncio.get_running_loop().time
        chooser = random.Random(1)
        with monkeypatch.context() as patched:
            # pysyncobj reads the clock after us, and it has gone on.
            patched.setattr(raft.stock, "monotonicTime", lambda: now_s() + next(passed_s) * step_s)
            for _ in range(2000):
                node.log.wake()
                await asyncio.sleep(chooser.random() * 0.005)
        assert len(node.transport.said("pre_vote")) > 50
        assert not node.transport.said("request_vote")
        assert node.log.leadership().term == 1

    alone(scenario)


def test_a_leader_that_answers_late_is_not_deposed() -> None:
    async def scenario(node: Alone) -> None:
        await _polls(node)
        node.hear("n3", 1, type="pre_vote_answer", term=2, granted=True)
        await asyncio.sleep(0.01)
        node.heartbeat()
        await asyncio.sleep(0.1)
        assert not node.transport.said("request_vote")

    alone(scenario)


def test_an_isolated_node_reports_no_leader() -> None:
    async def scenario(node: Alone) -> None:
        node.heartbeat()
        assert node.log.leadership().leader == "n2"
        await _polls(node)
        await asyncio.sleep(0.1)
        assert node.told[-1] == node.log.leadership() == Leadership(term=1, leader=None, is_leader=False)
        node.heartbeat()
        assert node.log.leadership().leader == "n2"

    alone(scenario)


def test_a_follower_campaigns_when_its_leader_is_silent_and_a_pre_vote_is_granted() -> None:
    async def scenario(node: Alone) -> None:
        await _polls(node)
        node.hear("n3", 1, type="pre_vote_answer", term=2, granted=True)
        await asyncio.sleep(0.05)
        assert node.transport.said("request_vote")

    alone(scenario)


@pytest.mark.parametrize(
    ("changed", "would"),
    [
        ({}, True),
        ({"term": 1}, False),  # it has been in that term already
        ({"last_log_index": 1}, False),
        ({"last_log_index": 9, "last_log_term": 0}, False),
    ],
)
@pytest.mark.parametrize("has_leader", [False, True])
def test_a_node_with_a_live_leader_grants_no_pre_vote(changed: dict[str, int], would: bool, has_leader: bool) -> None:
    async def scenario(node: Alone) -> None:
        node.heartbeat(entries=((b"\0x", 2, 1),))
        if not has_leader:
            await _polls(node)
            node.transport.sent.clear()
        question = {"term": 2, "last_log_index": 2, "last_log_term": 1} | changed
        node.hear("n3", 1, type="pre_vote", **question)
        answers = [message["granted"] for message in node.transport.said("pre_vote_answer")]
        assert answers == [would and not has_leader]
        assert node.log.leadership().term == 1, "a question begins no term"

    alone(scenario)


def test_a_leader_answers_a_poll_with_a_heartbeat() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.transport.sent.clear()
        node.hear("n3", 1, type="pre_vote", term=2, last_log_index=9, last_log_term=1)
        assert [(peer, message["type"]) for peer, message in node.transport.sent] == [("n3", "append_entries")]
        assert node.log.leadership().is_leader

    alone(scenario)


def test_a_node_with_an_older_term_learns_the_newer_one() -> None:
    async def scenario(node: Alone) -> None:
        await _polls(node)
        node.hear("n3", 7, type="pre_vote_answer", term=2, granted=False)
        assert node.log.leadership() == Leadership(term=7, leader=None, is_leader=False)

    alone(scenario)


def _failover_s(seed: int, monkeypatch: pytest.MonkeyPatch | None) -> float:
    """How long a cluster whose leader dies has none; without the news of the death if there is a monkeypatch."""

    cluster = Cluster(seed)

    async def main() -> float:
        for node in NODES:
            await cluster.start(node)
        await cluster.until(lambda: cluster.leader() is not None)
        await asyncio.sleep(cluster.rng.uniform(0.5, 1.0))
        leader = cluster.leader()
        assert leader is not None
        cluster.kill(leader, power=False)
        died_s = cluster.loop.time()
        await cluster.until(lambda: cluster.leader() is not None)
        return cluster.loop.time() - died_s

    with contextlib.ExitStack() as stack:
        if monkeypatch is not None:
            stack.enter_context(monkeypatch.context()).setattr(Transports, "_refuse", lambda *_: None)
        return cluster.perform(main())


@pytest.mark.slow
def test_a_dead_leaders_successor_does_not_wait_for_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = RaftSettings()
    told = [_failover_s(seed, None) for seed in range(20)]
    untold = [_failover_s(seed, monkeypatch) for seed in range(20)]
    assert max(told) < settings.election_min_s - settings.heartbeat_s
    assert min(untold) > settings.election_min_s - 2 * settings.heartbeat_s
    assert max(untold) < 1.0


@pytest.mark.parametrize(("entries", "campaigns"), [(50, True), (5000, False)])
def test_a_node_with_a_backlog_lets_others_campaign_first(entries: int, campaigns: bool) -> None:
    journal = voters_journal()
    journal.add(b"\1", 1, 0)
    for index in range(2, entries + 2):
        journal.add(b"\0x", index, 1)

    async def scenario(node: Alone) -> None:
        node.heartbeat()
        assert node.transport.handlers is not None
        node.transport.handlers.refused("n2")
        await asyncio.sleep(0.1)
        assert bool(node.transport.said("request_vote")) == campaigns
        await asyncio.sleep(0.5)
        assert bool(node.transport.said("request_vote")) == campaigns
        # Later it does, or there might be no leader at all.
        await asyncio.sleep(1.0)

    assert alone(scenario, journal=journal).transport.said("request_vote")


def test_entries_that_wait_for_the_next_tick_are_not_a_backlog() -> None:
    """At a high rate more is committed between two ticks than a backlog has."""
    journal = voters_journal()
    journal.add(b"\1", 1, 0)
    for index in range(2, 502):
        journal.add(b"\0x", index, 1)

    async def scenario(node: Alone) -> None:
        node.heartbeat(prevLogIdx=501, prevLogTerm=1, commit_index=501)
        assert node.transport.handlers is not None
        node.transport.handlers.refused("n2")
        assert len(node.machine.commands) == 0
        # Virtual time, and less of it than an election timeout.
        await eventually(lambda: node.transport.said("request_vote"), within_s=0.1)
        assert len(node.machine.commands) == 500

    alone(scenario, journal=journal, apply_entries_max=100)


def test_a_node_that_hears_from_a_new_leader_does_not_campaign() -> None:
    async def scenario(node: Alone) -> None:
        node.heartbeat()
        assert node.transport.handlers is not None
        node.transport.handlers.refused("n2")
        node.heartbeat(term=2, peer="n3")
        await asyncio.sleep(0.1)

    assert not alone(scenario).transport.said("request_vote")


def test_the_death_of_a_follower_elects_nobody() -> None:
    async def scenario(node: Alone) -> None:
        node.heartbeat()
        assert node.transport.handlers is not None
        node.transport.handlers.refused("n3")
        await asyncio.sleep(0.1)

    assert not alone(scenario).transport.said("request_vote")


def test_a_duplicated_vote_elects_nobody() -> None:
    """Three of five nodes must agree. (Three nodes cannot show it: there one vote of another is enough.)"""

    cluster = VirtualCluster(1)

    async def main() -> None:
        transport = ByHand()
        clock = cluster.add("n1", "127.0.1.1")
        log = RaftLog(node="n1", peers=["n2", "n3", "n4", "n5"], transport=transport, journal=of_a_voter, clock=clock)
        await log.start(Recorder(), lambda _now: None)
        while not transport.said("request_vote"):  # noqa: ASYNC110 - virtual time costs nothing
            await asyncio.sleep(0.01)
        assert transport.handlers is not None
        for _ in range(3):
            transport.handlers.message("n2", 1, {"type": "response_vote", "term": 1})
        assert not log.leadership().is_leader
        transport.handlers.message("n3", 1, {"type": "response_vote", "term": 1})
        assert log.leadership().is_leader
        await log.stop()

    cluster.perform(main())


# Proposals.


def test_a_deposed_leader_completes_its_proposals_at_once() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        known, unknown = node.log.propose(b"known"), node.log.propose(b"unknown")
        await asyncio.sleep(0.05)
        began_s = node.loop.time()
        # n3 leads: it has the first of the two, and has committed it.
        entries = ((b"\0known", 3, 1), (b"\1", 4, 2))
        node.heartbeat(2, "n3", prevLogIdx=2, prevLogTerm=1, entries=entries, commit_index=3)
        with pytest.raises(NotProposed):
            await node.log.propose(b"too late")
        assert await known == 1
        with pytest.raises(ProposalUnknown):
            await unknown
        assert node.loop.time() == began_s
        assert node.machine.commands == [b"known"]
        assert node.told[-1] == Leadership(term=2, leader="n3", is_leader=False)

    alone(scenario)


def test_a_proposal_has_its_own_deadline() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        future = node.log.propose(b"x")
        began_s = node.loop.time()
        while not future.done():
            node.acknowledge(3)  # alive, and never holds it
            await asyncio.sleep(0.05)
        assert isinstance(future.exception(), ProposalUnknown)
        assert 2.5 <= node.loop.time() - began_s < 2.6
        assert node.log.leadership().is_leader
        node.acknowledge(4)
        await asyncio.sleep(0.05)
        assert node.machine.commands == [b"x"]

    alone(scenario)


def test_a_leader_that_hears_from_nobody_steps_down() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        future = node.log.propose(b"x")
        began_s = node.loop.time()
        with pytest.raises(ProposalUnknown, match="no longer the leader"):
            await future
        assert 0.9 < node.loop.time() - began_s < 1.2

    node = alone(scenario)
    assert [now.is_leader for now in node.told].count(True) == 1


def test_the_queue_is_bounded() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        futures = [node.log.propose(b"x") for _ in range(4)]
        await asyncio.sleep(0)
        assert [future.done() for future in futures] == [False, False, False, True]
        assert isinstance(futures[3].exception(), NotProposed)
        node.acknowledge(6)
        assert await asyncio.gather(*futures[:3]) == [1, 2, 3]

    alone(scenario, proposals_max=3)


def test_a_single_message_is_in_flight_and_the_next_carries_all_new_entries() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.transport.sent.clear()
        futures = []
        for number in range(10):
            futures.append(node.log.propose(b"%d" % number))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        to_two = [message["entries"] for peer, message in node.transport.sent if peer == "n2"]
        assert [len(entries) for entries in to_two] == [1]
        node.acknowledge(4)
        await asyncio.sleep(0)
        to_two = [message["entries"] for peer, message in node.transport.sent if peer == "n2"]
        assert [len(entries) for entries in to_two] == [1, 9]
        node.acknowledge(13)
        assert await asyncio.gather(*futures) == list(range(1, 11))

    alone(scenario)


def test_heartbeats_go_only_to_followers_that_get_no_other_message() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.acknowledge(3, "n3")
        node.transport.sent.clear()
        for index in range(3, 23):
            node.log.propose(b"x").cancel()
            await asyncio.sleep(0.02)
            node.acknowledge(index + 1)  # and n3 is silent
        empty = [peer for peer, message in node.transport.sent if not message["entries"]]
        assert len([peer for peer, _message in node.transport.sent if peer == "n2"]) == 20
        assert empty.count("n2") == 0
        assert 6 <= empty.count("n3") <= 8, "within 0.4 s"
        node.transport.sent.clear()
        await asyncio.sleep(0.2)
        told = [peer for peer, _message in node.transport.sent]
        assert told.count("n2") >= 3, "and now there is nothing else"

    alone(scenario)


def test_a_reconnected_follower_gets_a_message_at_once() -> None:
    """What was under way on its last connection may be lost, and nobody knows until it answers again."""

    async def scenario(node: Alone) -> None:
        await node.lead()
        node.log.propose(b"x").cancel()
        await asyncio.sleep(0)
        assert node.transport.handlers is not None
        node.transport.handlers.disconnected("n2")
        node.transport.handlers.connected("n2")
        node.transport.sent.clear()
        await asyncio.sleep(0.001)
        (to_two,) = [message for peer, message in node.transport.sent if peer == "n2" and "prevLogIdx" in message]
        assert to_two["prevLogIdx"] == 3

    alone(scenario)


def test_unacknowledged_entries_are_resent() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.transport.sent.clear()
        node.log.propose(b"x").cancel()
        for _ in range(40):
            node.acknowledge(3)
            await asyncio.sleep(0.05)
        with_it = [message for peer, message in node.transport.sent if peer == "n2" and message["entries"]]
        assert len(with_it) == 2
        assert with_it[0]["entries"] == with_it[1]["entries"]

    alone(scenario)


def test_a_stale_rejection_does_not_move_the_next_index_forward() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.acknowledge(3, "n3")
        for number in range(10):
            node.log.propose(b"%d" % number).cancel()
        await asyncio.sleep(0.01)
        node.acknowledge(13, "n3")
        denial = {"type": "next_node_idx", "reset": True, "success": False}
        node.transport.sent.clear()
        node.hear("n3", 1, next_node_idx=5, **denial)
        await asyncio.sleep(0.01)
        node.hear("n3", 1, next_node_idx=11, **denial)  # of a message sent before
        await asyncio.sleep(0.1)
        firsts = [message["prevLogIdx"] for peer, message in node.transport.sent if peer == "n3"]
        assert set(firsts) == {4}

    alone(scenario)


def test_a_long_log_is_replayed_in_slices_and_heartbeats_are_answered_meanwhile() -> None:
    journal = voters_journal()
    journal.add(b"\1", 1, 0)
    for index in range(2, 5002):
        journal.add(b"\0x", index, 1)

    async def scenario(node: Alone) -> None:
        node.heartbeat(prevLogIdx=5001, prevLogTerm=1, commit_index=5001)
        await eventually(lambda: node.machine.commands)
        counts = [len(node.machine.commands)]
        assert counts[0] < 1000
        while len(node.machine.commands) < 5000:
            await asyncio.sleep(0)
            counts.append(len(node.machine.commands))
        assert max(later - earlier for earlier, later in itertools.pairwise(counts)) == 100
        assert node.loop.time() < 0.25

    alone(scenario, journal=journal, apply_entries_max=100)


def test_a_follower_applies_in_batches_but_at_once_when_its_leader_is_gone() -> None:
    journal = voters_journal()
    journal.add(b"\1", 1, 0)
    for index in range(2, 52):
        journal.add(b"\0x", index, 1)

    async def scenario(node: Alone) -> None:
        applied = []
        for index in range(2, 32):
            node.heartbeat(prevLogIdx=51, prevLogTerm=1, commit_index=index)
            await asyncio.sleep(0.01)
            applied.append(len(node.machine.commands))
        assert applied[1] >= 1, "the first of them waits for the next tick, and for no others"
        assert len(set(applied)) <= 7, "in 0.3 s"
        assert applied[-1] >= 24
        node.heartbeat(prevLogIdx=51, prevLogTerm=1, commit_index=50)
        await asyncio.sleep(0.06)
        assert len(node.machine.commands) == 49
        node.heartbeat(prevLogIdx=51, prevLogTerm=1, commit_index=51)
        node.transport.peers = frozenset({"n3"})
        assert node.transport.handlers is not None
        node.transport.handlers.disconnected("n2")
        await asyncio.sleep(0)
        assert len(node.machine.commands) == 50

    alone(scenario, journal=journal)


def test_large_commands_make_small_slices() -> None:
    """A command holds many things to do; a node that is busy with a thousand of them votes for nobody meanwhile."""
    journal = voters_journal()
    journal.add(b"\1", 1, 0)
    for index in range(2, 62):
        journal.add(b"\0" + bytes(999), index, 1)

    async def scenario(node: Alone) -> None:
        node.heartbeat(prevLogIdx=61, prevLogTerm=1, commit_index=61)
        await eventually(lambda: node.machine.commands)
        counts = [len(node.machine.commands)]
        assert counts[0] < 10
        while len(node.machine.commands) < 60:
            await asyncio.sleep(0)
            counts.append(len(node.machine.commands))
        # The third brings it to 3000 bytes.
        assert max(later - earlier for earlier, later in itertools.pairwise(counts)) == 3

    alone(scenario, journal=journal, apply_bytes_max=2500)


# The end.


def test_a_sync_that_fails_stops_the_node() -> None:
    disk = SimulatedDisk(random.Random(1))

    async def scenario(node: Alone) -> None:
        await node.lead()
        disk.fail_at = dict.fromkeys(range(disk.calls + 1, disk.calls + 10), 5)
        with pytest.raises(ProposalUnknown):
            await node.log.propose(b"x")
        await asyncio.sleep(0.01)
        assert [type(error) for error in node.fatal] == [OSError]
        assert node.transport.stopped
        assert node.told[-1] == Leadership(term=1, leader=None, is_leader=False)
        before = len(node.transport.sent)
        await asyncio.sleep(2.0)
        assert len(node.transport.sent) == before

    alone(scenario, journal=instant_journal(disk))


class Disks:
    """n1's disk, whose writer is the test."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self.pump = ManualPump()
        settings = JournalSettings(segments=SegmentSettings(preallocate_bytes=0))
        self.journal = RaftJournal(self.disk, lambda: self.pump, settings)


def test_a_vote_is_asked_for_and_given_once_it_is_durable() -> None:
    disks = Disks()

    async def scenario(node: Alone) -> None:
        disks.pump.settle()
        await asyncio.sleep(0.001)
        assert not node.log.joining()
        node.hear("n2", 1, type="request_vote", term=1, last_log_index=1, last_log_term=0)
        await asyncio.sleep(0.01)
        assert not node.transport.said("response_vote")
        disks.pump.settle()
        assert node.transport.said("response_vote") == [{"type": "response_vote", "term": 1}]
        while node.log.leadership().term < 2:  # noqa: ASYNC110 - virtual time costs nothing
            await asyncio.sleep(0.01)
        assert not node.transport.said("request_vote")
        disks.pump.settle()
        assert [message["term"] for message in node.transport.said("request_vote")] == [2, 2]

    alone(scenario, journal=disks.journal)


async def _lead_by_hand(node: Alone, disks: Disks) -> None:
    while not node.transport.said("request_vote"):
        await asyncio.sleep(0.01)
        disks.pump.settle()
    node.hear("n2", 1, type="response_vote", term=1)
    assert node.log.leadership().is_leader


def test_a_leader_counts_itself_when_its_own_copy_is_durable() -> None:
    disks = Disks()

    async def scenario(node: Alone) -> None:
        await _lead_by_hand(node, disks)
        future = node.log.propose(b"x")
        await asyncio.sleep(0.01)
        node.acknowledge(4)
        await asyncio.sleep(0.01)
        assert not future.done()
        disks.pump.settle()
        assert await future == 1

    alone(scenario, journal=disks.journal)


def test_two_followers_are_a_majority_without_the_leader() -> None:
    disks = Disks()

    async def scenario(node: Alone) -> None:
        await _lead_by_hand(node, disks)
        future = node.log.propose(b"x")
        await asyncio.sleep(0.01)
        node.acknowledge(4)
        node.acknowledge(4, "n3")
        assert await future == 1

    alone(scenario, journal=disks.journal)


def test_a_follower_acknowledges_entries_once_they_are_durable() -> None:
    disks = Disks()

    async def scenario(node: Alone) -> None:
        node.heartbeat()
        disks.pump.settle()
        node.transport.sent.clear()
        node.heartbeat(entries=((b"\0x", 2, 1),))
        await asyncio.sleep(0.01)
        assert not node.transport.said("next_node_idx"), "it will be there before the leader speaks again, as a rule"
        node.heartbeat(prevLogIdx=2, prevLogTerm=1)
        assert [message["success"] for message in node.transport.said("next_node_idx")] == [False]
        disks.pump.settle()
        assert [message["success"] for message in node.transport.said("next_node_idx")] == [False, True]

    alone(scenario, journal=disks.journal)


def test_proposals_are_refused_while_the_disk_cannot_keep_up() -> None:
    disks = Disks()

    async def scenario(node: Alone) -> None:
        await _lead_by_hand(node, disks)
        futures = [node.log.propose(bytes(100)) for _ in range(20)]
        await asyncio.sleep(0.01)
        with pytest.raises(NotProposed, match="cannot keep up"):
            await node.log.propose(b"one more")
        disks.pump.settle()
        assert node.log.propose(b"again").cancel()
        assert [future.exception() for future in futures if future.done()]

    alone(scenario, journal=disks.journal, unsynced_bytes_max=1000)


def test_a_leader_whose_disk_is_full_lets_another_lead_until_there_is_room() -> None:
    disks = Disks()

    async def scenario(node: Alone) -> None:
        await _lead_by_hand(node, disks)
        disks.pump.settle()
        disks.disk.room = 0
        opened = node.log.propose(bytes(9000))
        await asyncio.sleep(0.01)
        disks.pump.settle()
        assert node.log.trouble is not None
        assert not node.log.leadership().is_leader
        assert node.transport.said("timeout_now")
        with pytest.raises(ProposalUnknown):
            await opened
        node.transport.sent.clear()
        await asyncio.sleep(3.0)
        assert not node.transport.said("request_vote")
        assert node.log.leadership().term == 1, "it does not campaign"
        node.heartbeat(2, "n3")
        assert not [message for message in node.transport.said("next_node_idx") if message["success"]]
        disks.disk.room = None
        disks.pump.settle()
        assert node.log.trouble is None
        assert [message["success"] for message in node.transport.said("next_node_idx")] == [True]
        while not node.transport.said("request_vote"):
            await asyncio.sleep(0.01)
            disks.pump.settle()
        assert not node.fatal

    alone(scenario, journal=disks.journal)


def test_a_transfer_fails_if_no_other_node_is_connected() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.log.propose(b"open").cancel()
        handover = asyncio.get_running_loop().create_task(node.log.transfer())
        await asyncio.sleep(0)
        began_s = node.loop.time()
        node.transport.peers = frozenset()
        assert not await handover
        assert node.loop.time() - began_s < 0.1
        assert not await node.log.transfer()

    alone(scenario)


def test_logs_that_have_diverged_stop_the_node() -> None:
    async def scenario(node: Alone) -> None:
        entries = ((b"\0x", 2, 1), (b"\0y", 3, 1))
        node.heartbeat(1, entries=entries, commit_index=3)
        await asyncio.sleep(0.01)
        assert node.machine.commands == [b"x", b"y"]
        node.heartbeat(2, "n3", prevLogIdx=2, prevLogTerm=1, entries=((b"\0z", 3, 2),))
        await asyncio.sleep(0.01)
        assert [type(error) for error in node.fatal] == [LogDiverged]
        assert node.journal[-1] == (b"\0y", 3, 1)

    alone(scenario)


def test_a_leadership_transfer_has_a_timeout() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        opened = node.log.propose(b"x")
        began_s = node.loop.time()
        handover = asyncio.get_running_loop().create_task(node.log.transfer())
        await asyncio.sleep(0)
        with pytest.raises(NotProposed, match="is transferring leadership"):
            await node.log.propose(b"y")
        while not handover.done():
            node.acknowledge(3)  # the target never holds all
            await asyncio.sleep(0.05)
        assert not handover.result()
        assert 1.99 < node.loop.time() - began_s < 2.1
        node.acknowledge(4)
        assert await opened == 1
        assert not node.transport.said("timeout_now")

    alone(scenario)


def test_the_leader_continues_if_its_successor_does_not_take_over() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        handover = asyncio.get_running_loop().create_task(node.log.transfer())
        while not handover.done():
            node.acknowledge(3)
            await asyncio.sleep(0.05)
        assert not handover.result()
        assert node.transport.said("timeout_now")
        node.log.propose(b"x").cancel()
        assert node.log.leadership().is_leader

    alone(scenario)


@pytest.mark.parametrize(
    "changed",
    [
        {"heartbeat_s": 0.1},
        {"election_spread_s": 0.2},
        {"death_step_s": 0.2},
        {"leader_fallback_s": 0.2},
        {"proposal_timeout_s": 0.5},
        {"tick_s": 0.06},
        {"stall_s": 0.005},
        {"apply_every_s": 0.3},
        {"max_command_bytes": 0},
    ],
)
def test_inconsistent_settings_are_refused(changed: dict[str, Any]) -> None:
    with pytest.raises(AssertionError):
        replace(RaftSettings(), **changed)


def test_a_transport_must_carry_the_largest_message() -> None:
    transport = ByHand()
    transport.frame_bytes_max = RaftSettings().message_bytes_max - 1
    with pytest.raises(AssertionError):
        RaftLog(node="n1", peers=["n2"], transport=transport, journal=instant_journal)


# Snapshots, while a follower is slow.


async def _log_on(node: Alone, count: int) -> None:
    """So many entries are committed by n1 and n2, and snapshots taken meanwhile."""
    for _ in range(count):
        future = node.log.propose(b"x")
        await asyncio.sleep(0.02)
        node.acknowledge(node.journal.last_index + 1)
        await future
        await asyncio.sleep(0.02)


async def _send_snapshot(node: Alone) -> Message:
    """n3 comes back after long, and is sent a snapshot."""
    await node.lead()
    await _log_on(node, 30)
    assert node.journal.first_index > 2, "the log has been compacted"
    node.hear("n3", 1, type="next_node_idx", next_node_idx=2, reset=True, success=False)
    await eventually(lambda: node.transport.said("snapshot_piece"))
    return node.transport.said("snapshot_piece")[0]


def test_a_follower_that_takes_long_for_a_snapshot_goes_on_with_the_log() -> None:
    async def scenario(node: Alone) -> None:
        piece = await _send_snapshot(node)
        await _log_on(node, 25)  # two more snapshots at least
        node.transport.sent.clear()
        node.hear("n3", 1, type="snapshot_got", index=piece["index"], offset=piece["size"], done=True)
        await asyncio.sleep(0.02)
        told = [message for peer, message in node.transport.sent if peer == "n3" and message.get("entries")]
        assert told[0]["prevLogIdx"] == piece["index"]
        assert len(told[0]["entries"]) >= 25
        assert not node.transport.said("snapshot_piece"), "it is sent the next one, and so on"
        node.acknowledge(node.journal.last_index + 1, "n3")
        await _log_on(node, 25)
        assert node.journal.first_index > piece["index"] + 25, "what nobody needs any more goes"

    alone(scenario, snapshot_log_entries=10)


def test_a_slow_follower_gets_another_snapshot_if_no_log_is_kept_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(compaction, "KEPT_FOR_OTHERS", 0)

    async def scenario(node: Alone) -> None:
        first = await _send_snapshot(node)
        await _log_on(node, 25)
        node.transport.sent.clear()
        node.hear("n3", 1, type="snapshot_got", index=first["index"], offset=first["size"], done=True)
        await eventually(lambda: node.transport.said("snapshot_piece"))
        assert node.transport.said("snapshot_piece")[0]["index"] > first["index"]

    alone(scenario, snapshot_log_entries=10)


def test_the_log_is_bounded_even_if_a_follower_never_finishes_its_snapshot() -> None:
    async def scenario(node: Alone) -> None:
        piece = await _send_snapshot(node)
        await _log_on(node, 100)
        assert node.journal.first_index > piece["index"]

    alone(scenario, snapshot_log_entries=10)


@pytest.mark.parametrize("offset", [10, 45, -1], ids=["header", "body", "trailer"])
def test_a_leader_replaces_its_damaged_snapshot_instead_of_sending_it(
    offset: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        assert node.transport.handlers is not None
        node.transport.handlers.disconnected("n3")
        await _log_on(node, 30)
        disk, first_index = node.journal.disk, node.journal.first_index
        previous, newest = (name for name in disk.names() if name.endswith(".snapshot"))
        disk.flip(newest, offset % len(disk.content(newest)), 1)
        node.transport.handlers.connected("n3")
        node.hear("n3", 1, type="next_node_idx", next_node_idx=2, reset=True, success=False)
        for _ in range(15):
            node.acknowledge(node.journal.last_index + 1)
            await asyncio.sleep(0.1)
        assert not node.fatal
        assert disk.where(newest) in caplog.text
        piece = node.transport.said("snapshot_piece")[0]
        assert piece["index"] == node.journal.last_index
        assert {previous, f"{newest}.broken"} <= set(disk.names())
        assert node.journal.first_index == first_index, "the previous snapshot remains usable"

    alone(scenario, snapshot_log_entries=10)


def test_a_leader_writes_a_new_snapshot_if_the_remaining_one_ends_before_its_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        assert node.transport.handlers is not None
        node.transport.handlers.disconnected("n3")
        await _log_on(node, 30)
        disk, first_index = node.journal.disk, node.journal.first_index
        for name in [name for name in disk.names() if name.endswith(".snapshot")]:
            disk.unlink(name)
        Snapshots(disk).write(first_index - 1, 1, [b"from before the node received a snapshot"], {})
        node.transport.handlers.connected("n3")
        node.hear("n3", 1, type="next_node_idx", next_node_idx=2, reset=True, success=False)
        for _ in range(15):
            node.acknowledge(node.journal.last_index + 1)
            await asyncio.sleep(0.1)
        assert not node.fatal
        assert node.transport.said("snapshot_piece")[0]["index"] == node.journal.last_index
        assert f"a snapshot of entry {first_index} or later is missing from {disk.where()}" in caplog.text

    alone(scenario, snapshot_log_entries=10)


def test_a_state_that_cannot_be_encoded_stops_no_node(caplog: pytest.LogCaptureFixture) -> None:
    """It is the same on all of them: all would end, and at every start again."""

    async def scenario(node: Alone) -> None:
        snapshot, tries = node.machine.snapshot, []

        def fails_at_first() -> Callable[[], Iterator[bytes]]:
            tries.append(node.loop.time())
            assert len(tries) > 2
            return snapshot()

        node.machine.snapshot = fails_at_first  # type: ignore[method-assign]
        await node.lead()
        await _log_on(node, 30)
        assert len(tries) == 1, "it is not tried again and again"
        await _log_on(node, 300)  # which takes 12 s
        assert not node.fatal
        assert node.journal.first_index > 30, "the log is compacted in the end"

    alone(scenario, snapshot_log_entries=10)
    assert "cannot write a snapshot" in caplog.text
