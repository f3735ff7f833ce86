"""The voter status: how it is stored, when a cluster is founded, and what an empty node may not do until it joins."""

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from outlast.cluster.lab.virtual.disk import SimulatedDisk
from outlast.cluster.replication.log import CannotStart
from outlast.cluster.replication.raft.raft_journal import RaftJournal
from outlast.cluster.replication.raft.snapshot import Snapshots
from outlast.cluster.replication.storage.disk import File, RealDisk
from outlast.cluster.replication.storage.segments import SyncFailed
from outlast.cluster.replication.voters.status_file import Marker, VoterStatusRefused, counts, load, store
from outlast.cluster.replication.voters.voter_status import Incarnation, VoterStatus, at_start
from tests.simulation.pumps import instant_journal
from tests.support.recorder import Recorder
from tests.unit.cluster.replication.alone import Alone, ByHand, alone

NONCE, OTHER = b"n" * 16, b"o" * 16
THREE, FIVE = frozenset({"n1", "n2", "n3"}), frozenset({"n1", "n2", "n3", "n4", "n5"})
EMPTY = Marker(node="n1", voter=False, nonce=NONCE, members=THREE)
VOTER = Marker(node="n1", voter=True, known=frozenset({"n2"}), members=THREE)


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


# The marker.


@pytest.mark.parametrize("marker", [EMPTY, VOTER, replace(EMPTY, rejoin=True)])
def test_a_stored_status_survives_a_power_failure(disk: SimulatedDisk, marker: Marker) -> None:
    store(disk, marker)
    disk.lose_power()
    assert load(disk) == marker


def test_a_status_change_is_atomic() -> None:
    found = set()
    for seed in range(200):
        disk = SimulatedDisk(random.Random(seed))
        store(disk, EMPTY)
        disk.crash_at = disk.calls + 1 + seed % 5
        try:
            store(disk, VOTER)
        except OSError, SyncFailed:
            disk.lose_power()
        marker = load(disk)
        assert marker in (EMPTY, VOTER)
        found.add(marker)
    assert found == {EMPTY, VOTER}


@pytest.mark.parametrize("offset", range(0, 100, 7))
def test_damage_is_refused(disk: SimulatedDisk, offset: int) -> None:
    store(disk, VOTER)
    disk.flip("standing", offset, 0x01)
    with pytest.raises(VoterStatusRefused, match=r"/simulated/standing is .*"):
        load(disk)


def test_a_failed_sync_is_not_mistaken_for_a_full_disk(disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    def failing(name: str) -> File:
        file = create(name)
        disk.fail_at[disk.calls + 2] = 28
        return file

    create = disk.create
    monkeypatch.setattr(disk, "create", failing)
    with pytest.raises(SyncFailed):
        store(disk, VOTER)


# At start.


def begin(
    disk: SimulatedDisk,
    *,
    members: frozenset[str] = THREE,
    has_log: bool = False,
    has_history: bool = False,
    rejoin: bool = False,
    nonce: bytes = NONCE,
    witnessed: Incarnation = Incarnation(9, b""),  # noqa: B008 - it is a tuple
) -> Marker:
    return at_start(
        disk,
        "n1",
        members=members,
        has_log=has_log,
        has_history=has_history,
        rejoin=rejoin,
        nonce=nonce,
        witnessed=lambda: witnessed,
    )


def test_a_new_directory_is_empty_and_keeps_its_nonce(disk: SimulatedDisk) -> None:
    assert begin(disk) == EMPTY
    disk.lose_power()
    assert begin(disk, has_log=True, has_history=True, nonce=OTHER) == EMPTY


def test_a_directory_of_an_older_version_gets_an_incarnation_and_members(disk: SimulatedDisk) -> None:
    store(disk, Marker(node="n1", voter=True, since=None))
    assert begin(disk, has_log=True, has_history=True).voter
    assert load(disk) == Marker(node="n1", voter=True, since=9, members=THREE)


def test_a_directory_without_a_history_counts_as_empty(disk: SimulatedDisk) -> None:
    assert begin(disk, has_log=True) == EMPTY


def test_a_waiting_node_may_be_restarted_with_rejoin(disk: SimulatedDisk) -> None:
    begin(disk)
    assert begin(disk, has_log=True, rejoin=True) == replace(EMPTY, rejoin=True)
    assert begin(disk, has_log=True) == replace(EMPTY, rejoin=True)
    assert begin(disk, has_log=True, rejoin=True) == replace(EMPTY, rejoin=True)


@pytest.mark.parametrize(
    ("marker", "has_log", "has_history", "rejoin", "says"),
    [
        (None, True, True, False, "/simulated/standing is missing"),
        (None, False, True, False, "/simulated/standing is missing"),
        (None, True, True, True, "is not empty. Start the node without --rejoin"),
        (VOTER, True, True, True, "is not empty. Start the node without --rejoin"),
        (VOTER, True, False, True, "is not empty. Start the node without --rejoin"),
        (EMPTY, True, True, True, "already begun to rejoin"),
        (VOTER, False, False, False, "its log is missing"),
        (VOTER, False, False, True, "its log is missing"),
        (replace(VOTER, node="n2"), True, True, False, "belongs to n2, but this node is n1"),
        (replace(VOTER, node="n2"), True, True, True, "belongs to n2, but this node is n1"),
    ],
)
def test_unsafe_starts_are_refused(
    disk: SimulatedDisk, marker: Marker | None, has_log: bool, has_history: bool, rejoin: bool, says: str
) -> None:
    if marker is not None:
        store(disk, marker)
    with pytest.raises(CannotStart, match=says) as refused:
        begin(disk, has_log=has_log, has_history=has_history, rejoin=rejoin)
    assert "Nothing was changed" in str(refused.value)
    assert load(disk) == marker


# Who the nodes are.


@pytest.mark.parametrize("members", [FIVE, frozenset({"n1", "n2"}), frozenset({"n1", "n2", "n4"})])
def test_a_voter_remembers_the_founders_whatever_its_file_lists(disk: SimulatedDisk, members: frozenset[str]) -> None:
    store(disk, VOTER)
    assert begin(disk, members=members, has_log=True, has_history=True) == VOTER
    assert load(disk) == VOTER


def test_an_empty_node_that_changes_its_list_gets_a_new_nonce(disk: SimulatedDisk) -> None:
    store(disk, EMPTY)
    found = begin(disk, members=FIVE, has_log=True, has_history=True, nonce=OTHER)
    assert found == replace(EMPTY, members=FIVE, nonce=OTHER)


def test_a_node_that_has_promised_nothing_may_correct_its_list(disk: SimulatedDisk) -> None:
    assert begin(disk, members=FIVE) == replace(EMPTY, members=FIVE)
    assert begin(disk, has_log=True) == EMPTY
    assert load(disk) == EMPTY


@pytest.mark.parametrize(
    ("known", "members", "starts"),
    [
        ({"n2", "n3"}, THREE, True),
        ({"n2", "n3"}, FIVE, False),
        ({"n2", "n3"}, {"n1", "n2", "n4"}, False),
        ({"n2", "n3", "n4", "n5"}, FIVE, True),
        ({"n2", "n3", "n4", "n5"}, THREE, False),
        # It has rejoined while one was away, or was killed as the cluster began.
        ({"n2"}, THREE, True),
        ({"n2"}, FIVE, False),
        ({"n2", "n3", "n4"}, FIVE, True),
        ({"n2", "n3", "n4"}, THREE, False),
        (set(), THREE, True),
    ],
)
def test_the_known_nodes_of_an_older_version_determine_the_founders(
    disk: SimulatedDisk, known: set[str], members: set[str], starts: bool
) -> None:
    older = Marker(node="n1", voter=True, known=frozenset(known))
    store(disk, older)
    if starts:
        assert begin(disk, members=frozenset(members), has_log=True, has_history=True).members == members
        return
    with pytest.raises(VoterStatusRefused, match="Nothing was changed"):
        begin(disk, members=frozenset(members), has_log=True, has_history=True)
    assert load(disk) == older


def introduce(
    standing: VoterStatus, peer: str, *, members: frozenset[str] = THREE, since: int = 0, nonce: bytes = OTHER
) -> None:
    said = {"type": "members", "ids": tuple(members), "since": since, "nonce": nonce}
    standing.hear_introduction(peer, said | {"your_since": 0, "your_nonce": b""})


def test_a_node_with_a_different_list_neither_founds_nor_joins() -> None:
    standing = VoterStatus("n1", BOTH, EMPTY)
    for peer in BOTH:
        introduce(standing, peer)
        standing.hear(peer, heard())
    assert standing.may_found(BOTH, history=False)
    assert not standing.admissible(), "they may be waiting"
    for peer in BOTH:
        standing.takes_log(peer)
    assert standing.admissible() == standing.joiners()
    introduce(standing, "n2", members=FIVE)
    assert not standing.may_found(BOTH, history=False)
    assert [peer for peer, _nonce in standing.admissible()] == ["n3"]
    standing.forget("n2")
    assert standing.others_listed("n2") is None


def test_a_node_ends_when_it_hears_that_its_cluster_has_other_members() -> None:
    async def scenario(node: Alone) -> None:
        assert [said["ids"] for said in node.transport.said("members")] == [("n1", "n2", "n3")] * 2
        there = {"since": 0, "nonce": OTHER, "your_since": 0, "your_nonce": b""}
        node.hear("n2", 0, type="members", ids=tuple(sorted(FIVE)), **there)
        node.transport.stand("n2", voter=False, nonce=OTHER)
        await asyncio.sleep(0.01)
        assert not node.transport.stopped  # n2 is as new as this one, and its file may be corrected
        node.transport.stand("n2", voter=True)
        await asyncio.sleep(0.01)
        assert node.transport.stopped

    (error,) = joining(scenario).fatal
    assert "n2 belongs to a cluster whose members are n1, n2, n3, n4, n5" in str(error)


def test_the_voter_status_can_be_read_from_a_stopped_nodes_directory(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    assert not counts(folder)
    assert not folder.exists()
    disk = RealDisk(folder)
    assert not counts(folder)
    (folder / "0000000000000001.segment").touch()
    assert counts(folder)
    store(disk, EMPTY)
    assert not counts(folder)
    store(disk, VOTER)
    assert counts(folder)
    (folder / "standing").write_text("nonsense")
    assert counts(folder)


# Founding.


def heard(voter: bool = False, history: bool = False, echo: bytes = NONCE, knows: bool = False) -> dict[str, Any]:
    nonce = b"" if voter else OTHER
    return {"type": "standing", "voter": voter, "nonce": nonce, "history": history, "echo": echo, "knows": knows}


BOTH = frozenset({"n2", "n3"})


@pytest.mark.parametrize(
    ("other", "marker", "connected", "history", "founds"),
    [
        (heard(), EMPTY, BOTH, False, True),
        (heard(voter=True), EMPTY, BOTH, False, True),
        (heard(history=True), EMPTY, BOTH, False, False),
        (heard(voter=True, history=True), EMPTY, BOTH, False, False),
        (heard(echo=OTHER), EMPTY, BOTH, False, False),
        (heard(echo=b""), EMPTY, BOTH, False, False),
        (heard(), EMPTY, frozenset({"n2"}), False, False),
        (heard(), EMPTY, BOTH, True, False),
        (heard(), replace(EMPTY, rejoin=True), BOTH, False, False),
        (heard(), VOTER, BOTH, False, False),
        (None, EMPTY, BOTH, False, False),
    ],
)
def test_a_cluster_is_founded_only_if_all_nodes_are_new(
    other: dict[str, Any] | None, marker: Marker, connected: frozenset[str], history: bool, founds: bool
) -> None:
    standing = VoterStatus("n1", BOTH, marker)
    standing.hear("n2", heard())
    if other is not None:
        standing.hear("n3", other)
    assert standing.may_found(connected, history=history) == founds


def test_an_empty_node_is_answered_once() -> None:
    standing = VoterStatus("n1", BOTH, VOTER)
    standing.say("n2", history=True)
    assert standing.hear("n2", heard())
    assert standing.say("n2", history=True)["echo"] == OTHER
    assert not standing.hear("n2", heard())
    assert not standing.hear("n3", heard(voter=True))
    standing.forget("n2")
    assert standing.say("n2", history=True)["echo"] == b""


def test_a_rejoining_node_reports_a_history() -> None:
    assert not VoterStatus("n1", BOTH, EMPTY).say("n2", history=False)["history"]
    assert VoterStatus("n1", BOTH, replace(EMPTY, rejoin=True)).say("n2", history=False)["history"]


# What an empty node does, and does not, among others that have a leader.


async def _joins(node: Alone) -> bytes:
    """n2 leads term 3; its log has three entries."""
    node.transport.stand_by = False
    nonce: bytes = node.transport.said("standing")[0]["nonce"]
    for peer in ("n2", "n3"):
        node.transport.stand(peer, history=True, echo=nonce)
    await asyncio.sleep(0.01)
    node.heartbeat(3, entries=((b"\1", 2, 1), (b"\0x", 3, 3)), commit_index=3)
    await asyncio.sleep(0.01)
    return nonce


def joining(scenario: Any, journal: RaftJournal | None = None) -> Alone:
    class Quiet(ByHand):
        def __init__(self) -> None:
            super().__init__()
            self.stand_by = False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.unit.cluster.replication.alone.ByHand", Quiet)
        return alone(scenario, journal=journal)


def test_an_empty_node_neither_votes_nor_campaigns_nor_acknowledges() -> None:
    async def scenario(node: Alone) -> None:
        await _joins(node)
        assert node.machine.commands == [b"x"]
        assert node.log.joining() == {"n1"}
        node.hear("n3", 4, type="request_vote", term=4, last_log_index=9, last_log_term=3)
        node.hear("n2", 3, type="timeout_now", term=3)
        await asyncio.sleep(3.0)
        node.hear("n3", 3, type="pre_vote", term=4, last_log_index=9, last_log_term=3)
        node.hear("n2", 3, type="timeout_now", term=3)
        await asyncio.sleep(1.0)
        assert {message["type"] for _peer, message in node.transport.sent} == {
            "members",
            "standing",
            "progress",
            "pre_vote_answer",
            "understands",
        }
        assert node.transport.said("progress") == [{"type": "progress", "next_node_idx": 4}]
        assert [message["granted"] for message in node.transport.said("pre_vote_answer")] == [False]

    joining(scenario)


def test_an_empty_node_joins_when_it_applies_the_entry_with_its_own_nonce() -> None:
    async def scenario(node: Alone) -> None:
        nonce = await _joins(node)
        other = b"\4" + OTHER + b"n1", 4, 3
        of_another = b"\4" + nonce + b"n3", 5, 3
        own = b"\4" + nonce + b"n1", 6, 3
        node.heartbeat(3, prevLogIdx=3, prevLogTerm=3, entries=(other, of_another, own), commit_index=5)
        await asyncio.sleep(0.05)
        assert node.log.joining() == {"n1"}
        assert not node.transport.said("next_node_idx")
        node.heartbeat(3, prevLogIdx=6, prevLogTerm=3, commit_index=6)
        await asyncio.sleep(0.1)
        assert not node.log.joining()
        assert node.transport.said("standing")[-1]["voter"]
        node.heartbeat(3, prevLogIdx=6, prevLogTerm=3, commit_index=6)
        await asyncio.sleep(0.1)
        assert node.transport.said("next_node_idx")[-1]["success"]
        # In this term it may have voted before. In another it votes, and campaigns.
        node.hear("n3", 3, type="request_vote", term=3, last_log_index=9, last_log_term=3)
        await asyncio.sleep(0.01)
        assert not node.transport.said("response_vote")
        node.hear("n3", 4, type="request_vote", term=4, last_log_index=9, last_log_term=3)
        await asyncio.sleep(0.01)
        assert node.transport.said("response_vote")
        while not node.transport.said("request_vote"):  # noqa: ASYNC110 - virtual time costs nothing
            await asyncio.sleep(0.01)

    disk = SimulatedDisk(random.Random(1))
    joining(scenario, instant_journal(disk))
    marker = load(disk)
    assert marker is not None
    assert marker.voter


def test_a_joining_node_survives_a_crash_between_a_snapshot_and_the_following_log() -> None:
    async def scenario(node: Alone) -> None:
        assert node.machine.commands == [b"x", b"y"]
        assert node.log.joining() == {"n1"}

    disk = SimulatedDisk(random.Random(1))
    store(disk, EMPTY)
    instant_journal(disk).close()
    given = Recorder()
    given.commands = [b"x", b"y"]
    Snapshots(disk).write(7, 3, given.snapshot()(), {})
    joining(scenario, instant_journal(disk))


def test_a_former_member_without_its_log_accepts_no_entries_until_it_is_told_to_rejoin() -> None:
    async def scenario(node: Alone) -> None:
        node.log.rejoin()  # too early: in a new cluster, it would keep the nodes from ever founding it
        node.transport.stand("n2", history=True, knows=True)
        await _joins(node)
        assert "n1 was a member of this cluster, but its log is not in /simulated" in node.log.trouble
        assert "outlast members rejoin n1" in node.log.trouble
        assert not node.machine.commands
        assert not any(said["history"] for said in node.transport.said("standing"))
        node.log.rejoin()
        await asyncio.sleep(0.1)
        await _joins(node)
        assert node.log.trouble is None
        assert node.machine.commands == [b"x"]

    disk = SimulatedDisk(random.Random(1))
    assert not joining(scenario, instant_journal(disk)).fatal
    assert load(disk).rejoin


def test_a_voter_keeps_the_entry_by_which_it_joined_when_it_meets_another_peer(disk: SimulatedDisk) -> None:
    """Else one that is behind, and knows an earlier time only, would take its folder for an old one."""
    joined = replace(VOTER, since=57, nonce=NONCE)
    store(disk, joined)
    journal = instant_journal(disk)
    journal.add(b"\1", 1, 0)
    journal.add(b"\1", 2, 0)

    async def scenario(node: Alone) -> None:
        node.transport.stand("n3", history=True)
        await asyncio.sleep(0.1)

    alone(scenario, journal=journal)
    assert load(disk) == replace(joined, known=frozenset({"n2", "n3"}))


def test_a_leader_lets_an_empty_node_join_for_as_long_as_it_is_empty() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.transport.stand("n3", voter=False, nonce=OTHER, history=True)
        await asyncio.sleep(2.5)
        node.acknowledge(3)
        await asyncio.sleep(0.01)
        assert node.log.joining() == {"n3"}

        def appended() -> set[int]:
            return {
                index
                for message in node.transport.said("append_entries")
                for command, index, _term in message["entries"]
                if command == b"\4" + OTHER + b"n3"
            }

        assert len(appended()) >= 1
        node.transport.stand("n3", voter=True, history=True)
        await asyncio.sleep(0.01)
        before = len(appended())
        node.acknowledge(4)
        await asyncio.sleep(0.5)
        assert not node.log.joining()
        assert len(appended()) <= before + 1

    alone(scenario)


def test_an_empty_node_does_not_count_towards_a_majority() -> None:
    async def scenario(node: Alone) -> None:
        await node.lead()
        node.transport.stand("n3", voter=False, nonce=OTHER, history=False)
        for _ in range(30):
            await asyncio.sleep(0.05)
            node.hear("n3", 1, type="next_node_idx", next_node_idx=2, reset=False, success=False)
        assert not node.log.leadership().is_leader

    alone(scenario)
