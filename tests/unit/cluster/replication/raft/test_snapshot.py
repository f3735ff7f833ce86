"""Snapshots on disk: they are read back unchanged, damage is detected, and recovery picks the right one."""

import errno
import random
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest

from outlast.cluster.lab.virtual.disk import SimulatedDisk
from outlast.cluster.replication.log import CannotStart, NeedsNewer
from outlast.cluster.replication.raft.raft_journal import RaftJournal
from outlast.cluster.replication.raft.snapshot import Snapshot, SnapshotBroken, Snapshots, SnapshotsLost, recover
from outlast.cluster.replication.storage.disk import RealDisk
from outlast.cluster.replication.storage.segments import SyncFailed
from outlast.cluster.replication.voters.voter_status import Incarnation
from tests.simulation.pumps import instant_journal

PIECES = [b"one", b"two" * 1000, b"\0", b"three"]


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


@pytest.fixture
def snapshots(disk: SimulatedDisk) -> Snapshots:
    return Snapshots(disk)


def name(index: int) -> str:
    return f"{index:016x}.snapshot"


def read(snapshots: Snapshots, index: int) -> list[bytes]:
    return list(snapshots.read(index)[1])


def test_a_snapshot_is_read_back_unchanged(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    written = snapshots.write(7, 2, PIECES, {})
    assert written == Snapshot(index=7, term=2, size=len(disk.content(name(7))), joined={})
    assert snapshots.read(7)[0] == written
    assert read(snapshots, 7) == PIECES
    assert snapshots.indices() == [7]


def test_an_empty_state_can_be_stored(snapshots: Snapshots) -> None:
    snapshots.write(7, 2, [], {})
    assert read(snapshots, 7) == []


@pytest.mark.parametrize("power", [False, True])
def test_a_snapshot_is_durable_once_it_is_written(snapshots: Snapshots, disk: SimulatedDisk, power: bool) -> None:
    snapshots.write(7, 2, PIECES, {})
    if power:
        disk.lose_power()
    else:
        disk.kill()
    assert read(Snapshots(disk), 7) == PIECES


def test_the_previous_snapshot_is_kept_and_older_ones_are_deleted(snapshots: Snapshots) -> None:
    for index in (3, 5, 9):
        snapshots.write(index, 1, PIECES, {})
    assert snapshots.indices() == [9, 5]


def test_every_flipped_bit_is_noticed(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    snapshots.write(7, 2, [b"one", b"two"], {})
    for offset in range(len(disk.content(name(7)))):
        disk.flip(name(7), offset, 1 << offset % 8)
        with pytest.raises(SnapshotBroken):
            read(snapshots, 7)
        disk.flip(name(7), offset, 1 << offset % 8)
    assert read(snapshots, 7) == [b"one", b"two"]


def test_every_truncation_is_noticed(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    snapshots.write(7, 2, [b"one", b"two"], {})
    content = disk.content(name(7))
    older = content.index(b"two") + 3 + 8
    for size in set(range(len(content))) - {older}:
        disk.put(name(7), content[:size])
        with pytest.raises(SnapshotBroken):
            read(snapshots, 7)


def test_a_snapshot_stores_incarnations_unless_an_older_version_wrote_it(
    snapshots: Snapshots, disk: SimulatedDisk
) -> None:
    joined = {"n1": Incarnation(3, b"n" * 16), "n3": Incarnation(5, b"o" * 16)}
    assert snapshots.write(7, 2, PIECES, joined).joined == joined
    assert snapshots.read(7)[0].joined == joined
    content = disk.content(name(7))
    snapshots.write(7, 2, PIECES, {})
    shorter = disk.content(name(7))
    common = next(at for at, (one, other) in enumerate(zip(content, shorter, strict=False)) if one != other)
    disk.put(name(7), content[:common])
    assert snapshots.read(7)[0].joined is None
    assert read(snapshots, 7) == PIECES


def test_a_snapshot_under_the_wrong_name_is_noticed(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    snapshots.write(7, 2, PIECES, {})
    disk.put(name(8), disk.content(name(7)))
    with pytest.raises(SnapshotBroken, match="of entry 7"):
        read(snapshots, 8)


def test_a_crash_at_any_moment_leaves_the_previous_snapshot_or_both() -> None:
    crashed = 0
    for call in range(1, 60):
        disk = SimulatedDisk(random.Random(call))
        snapshots = Snapshots(disk)
        snapshots.write(3, 1, PIECES, {})
        disk.crash_at = disk.calls + call
        try:
            snapshots.write(7, 2, PIECES, {})
        except OSError:
            crashed += 1
        except SyncFailed:
            crashed += 1
        disk.lose_power()
        after = Snapshots(disk)
        assert after.indices() in ([3], [7, 3])
        for index in after.indices():
            assert read(after, index) == PIECES
    assert crashed > 5


def test_a_full_disk_leaves_no_partial_snapshot(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    snapshots.write(3, 1, [b"x"], {})
    disk.room = (disk.sectors_used() + 2) * 512
    with pytest.raises(OSError) as raised:
        snapshots.write(7, 2, PIECES, {})
    assert raised.value.errno == errno.ENOSPC
    assert disk.names() == [name(3)]


@pytest.mark.slow
def test_pieces_of_any_size_are_taken(snapshots: Snapshots) -> None:
    large = [bytes(65 << 20), b"and another"]
    snapshots.write(7, 2, large, {})
    assert read(snapshots, 7) == large


def test_a_state_that_cannot_be_written_leaves_nothing_behind(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    def pieces() -> Iterator[bytes]:
        yield b"one"
        raise ValueError("a defect")

    for wrong in (pieces(), [b"one", b""]):
        with pytest.raises(ValueError, match=r"a defect|an empty piece"):
            snapshots.write(7, 2, wrong, {})
    assert disk.names() == []


def test_a_failed_sync_is_not_mistaken_for_a_full_disk(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    disk.fail_at = {disk.calls + call: errno.EIO for call in range(2, 20)}
    with pytest.raises((SyncFailed, OSError)):
        snapshots.write(7, 2, PIECES, {})


# What to start with.


def restored(into: list[bytes]) -> Callable[[Iterable[bytes]], Callable[[], object]]:
    def restore(pieces: Iterable[bytes]) -> Callable[[], object]:
        found = list(pieces)
        return lambda: into.extend(found)

    return restore


def log_of(disk: SimulatedDisk, last: int, term: int = 1) -> RaftJournal:
    journal = instant_journal(disk)
    journal.add(b"\1", 1, 0)
    for index in range(2, last + 1):
        journal.add(b"\0x", index, term)
    journal.close()
    return instant_journal(disk)


def test_recovery_uses_the_newest_readable_snapshot(
    snapshots: Snapshots, disk: SimulatedDisk, caplog: pytest.LogCaptureFixture
) -> None:
    journal, into = log_of(disk, 12), []
    snapshots.write(5, 1, [b"five"], {})
    snapshots.write(9, 1, [b"nine"], {})
    found = recover(snapshots, journal, restored(into))
    assert found is not None
    found[1]()
    assert (found[0].index, into) == (9, [b"nine"])
    assert journal.last_index == 12
    disk.flip(name(9), 40, 1)
    into.clear()
    found = recover(snapshots, journal, restored(into))
    assert found is not None
    found[1]()
    assert (found[0].index, into) == (5, [b"five"])
    assert "is damaged" in caplog.text
    assert snapshots.indices() == [5]


def test_a_snapshot_of_a_newer_version_is_kept_and_no_older_one_is_tried(
    snapshots: Snapshots, disk: SimulatedDisk
) -> None:
    journal = log_of(disk, 12)
    snapshots.write(5, 1, [b"five"], {})
    snapshots.write(9, 1, [b"nine"], {})

    def newer(pieces: Iterable[bytes]) -> Callable[[], object]:
        raise NeedsNewer(f"install what reads {b''.join(pieces)!r}")

    with pytest.raises(NeedsNewer, match=r"0000000000000009\.snapshot: install what reads b'nine'"):
        recover(snapshots, journal, newer)
    assert snapshots.indices() == [9, 5], "for who can read them"


@pytest.mark.parametrize(
    ("fault", "refusal"),
    [
        (CannotStart("the cluster has another name"), CannotStart),
        (PermissionError(errno.EACCES, "Permission denied"), PermissionError),
        (OSError(errno.EIO, "Input/output error"), SnapshotsLost),
        (MemoryError(), SnapshotsLost),
    ],
    ids=["configuration", "permissions", "disk", "memory"],
)
def test_a_node_starts_once_the_cause_of_a_refused_start_is_removed(
    snapshots: Snapshots, disk: SimulatedDisk, fault: Exception, refusal: type[Exception]
) -> None:
    journal = log_of(disk, 12)
    snapshots.write(5, 1, [b"five"], {})
    snapshots.write(9, 1, [b"nine"], {})
    journal.move_base(5)

    def failing(_pieces: Iterable[bytes]) -> Callable[[], object]:
        raise fault

    with pytest.raises(refusal) as raised:
        recover(snapshots, journal, failing)
    assert raised.type is refusal
    assert snapshots.indices() == [9, 5]
    assert recover(snapshots, journal, restored([])) is not None


def test_a_log_that_ends_before_the_snapshot_begins_anew_with_it(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    journal = log_of(disk, 4)
    snapshots.write(9, 3, [b"nine"], {})
    assert recover(snapshots, journal, restored([])) is not None
    assert (journal.first_index, journal.last_index, journal.term_at(9)) == (9, 9, 3)


def test_a_log_that_conflicts_with_the_snapshot_is_reset_to_it(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    journal = log_of(disk, 12, term=1)
    snapshots.write(9, 3, [b"nine"], {})
    assert recover(snapshots, journal, restored([])) is not None
    assert (journal.first_index, journal.last_index, journal.term_at(9)) == (9, 9, 3)


def test_a_complete_log_needs_no_snapshot(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    journal = log_of(disk, 4)
    snapshots.write(3, 1, [b"three"], {})
    disk.flip(name(3), 40, 1)
    assert recover(snapshots, journal, restored([])) is None


def test_a_compacted_log_without_a_snapshot_is_refused_with_advice(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    journal = log_of(disk, 12)
    journal.move_base(6)
    with pytest.raises(SnapshotsLost, match=r"begins with entry 6, and no snapshot .* members rejoin"):
        recover(snapshots, journal, restored([]))
    snapshots.write(3, 1, [b"three"], {})
    with pytest.raises(SnapshotsLost, match="the log begins after entry 3"):
        recover(snapshots, journal, restored([]))


def test_a_refused_start_names_the_snapshot_that_was_set_aside(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    journal = log_of(disk, 12)
    for index in (3, 6):
        snapshots.write(index, 1, [b"state"], {})
        snapshots.set_aside(index)
    journal.move_base(6)
    with pytest.raises(SnapshotsLost, match=f"{name(6)} was found to be damaged") as raised:
        recover(snapshots, journal, restored([]))
    assert name(3) not in str(raised.value)


def test_a_snapshot_that_is_deleted_while_it_is_verified_counts_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshots = Snapshots(RealDisk(tmp_path))
    snapshots.write(6, 1, PIECES, {})
    opened = snapshots.read(6)
    monkeypatch.setattr(snapshots, "read", lambda index: snapshots.drop(index) or opened)
    with pytest.raises(SnapshotBroken, match=f"{name(6)} was deleted"):
        snapshots.open_newest(6)


def test_a_snapshot_without_a_log_is_refused(snapshots: Snapshots, disk: SimulatedDisk) -> None:
    snapshots.write(3, 1, [b"three"], {})
    with pytest.raises(SnapshotsLost, match="no log"):
        recover(snapshots, instant_journal(disk), restored([]))
