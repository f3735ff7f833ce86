"""The log of one node on one disk: what a crash leaves, and what a failing disk does."""

import asyncio
import os
from pathlib import Path

import pytest

from outlast.cluster.replication import solo
from outlast.cluster.replication.log import Leadership, NotProposed, ProposalUnknown
from outlast.cluster.replication.offline import read_committed
from outlast.cluster.replication.raft.raft_journal import file_journal
from outlast.cluster.replication.solo import NotAlone, SoloLog, SoloLogBroken
from outlast.cluster.replication.solo_file import HEADER, framed
from outlast.cluster.replication.storage.disk import FolderLocked
from outlast.cluster.replication.storage.segments import JournalRefused
from outlast.cluster.replication.storage.term import TermFile, TermFileBroken
from tests.support.recorder import Recorder


async def lived(folder: Path, *commands: bytes) -> list[bytes]:
    """Start, propose, stop; what had been replayed at the start."""
    log, machine, told = SoloLog(folder), Recorder(), list[Leadership]()
    await log.start(machine, told.append)
    replayed = list(machine.commands)
    await asyncio.gather(*[log.propose(command) for command in commands])
    await log.stop()
    return replayed


async def test_a_single_node_directory_is_refused_in_a_larger_cluster(tmp_path: Path) -> None:
    await lived(tmp_path, b"one")
    there = sorted(os.listdir(tmp_path))
    with pytest.raises(JournalRefused, match="belongs to a cluster whose only member is this node"):
        file_journal(tmp_path)()
    assert sorted(os.listdir(tmp_path)) == there
    assert await lived(tmp_path) == [b"one"]


async def test_a_multi_node_directory_is_refused_in_a_single_node_cluster(tmp_path: Path) -> None:
    journal = file_journal(tmp_path)()
    journal.close()
    there = sorted(os.listdir(tmp_path))
    with pytest.raises(NotAlone, match="of several members, but n1's configuration lists no other"):
        await lived(tmp_path, b"one")
    assert sorted(os.listdir(tmp_path)) == there


async def test_the_term_rises_with_every_start(tmp_path: Path) -> None:
    terms = []
    for _ in range(3):
        log = SoloLog(tmp_path)
        await log.start(Recorder(), lambda now: terms.append(now.term) if now.is_leader else None)
        await asyncio.sleep(0)
        await log.stop()
    assert terms == [1, 2, 3]


@pytest.mark.parametrize(
    "tail",
    [b"\x07", bytes(7), bytes(300), b"\xff" * 300, framed(b"x" * 900)[:461] + bytes(447)],
    ids=lambda tail: tail[:4].hex() + f"-{len(tail)}",
)
async def test_a_torn_tail_is_truncated_with_a_warning(
    tmp_path: Path, tail: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    await lived(tmp_path, b"one", b"", b"three")
    path = tmp_path / "commands.log"
    whole = path.read_bytes()
    path.write_bytes(whole + tail)
    assert await lived(tmp_path, b"four") == [b"one", b"", b"three"]
    assert f"a torn tail of {len(tail)} bytes" in caplog.text
    caplog.clear()
    assert await lived(tmp_path) == [b"one", b"", b"three", b"four"]
    assert not caplog.text


async def test_commands_before_a_truncation_at_any_byte_survive(tmp_path: Path) -> None:
    commands = [b"a", b"bb", b"", b"dddd"]
    await lived(tmp_path, *commands)
    path = tmp_path / "commands.log"
    whole = path.read_bytes()
    for length in range(len(HEADER), len(whole)):
        path.write_bytes(whole[:length])
        kept = await lived(tmp_path)
        assert kept == commands[: len(kept)]
        assert len(kept) < len(commands)


async def test_a_crash_while_the_header_is_written_leaves_a_new_node(tmp_path: Path) -> None:
    (tmp_path / "commands.log").write_bytes(HEADER[:5])
    assert await lived(tmp_path, b"one") == []
    assert await lived(tmp_path) == [b"one"]


@pytest.mark.slow
async def test_every_flipped_bit_is_refused_and_nothing_is_truncated(tmp_path: Path) -> None:
    await lived(tmp_path, b"one", b"", b"ends in zeros\0\0")
    path = tmp_path / "commands.log"
    whole = path.read_bytes()
    for bit in range(8 * len(whole)):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        path.write_bytes(damaged)
        with pytest.raises(SoloLogBroken, match=r"commands\.log"):
            await lived(tmp_path)
        assert path.read_bytes() == damaged


@pytest.mark.parametrize("filler", [b"\x00", b"\xff"])
async def test_a_lost_sector_is_refused_but_earlier_commands_can_be_recovered(tmp_path: Path, filler: bytes) -> None:
    commands = [b"command %03d" % number for number in range(100)]
    await lived(tmp_path, *commands)
    path = tmp_path / "commands.log"
    whole = path.read_bytes()
    path.write_bytes(whole[:512] + filler * 512 + whole[1024:])
    with pytest.raises(SoloLogBroken, match=r"damaged at byte 494 of 1919\..*outlast recover"):
        await lived(tmp_path)
    machine = Recorder()
    assert read_committed(tmp_path, machine).damaged
    assert machine.commands == commands[:25]


async def test_a_log_without_its_term_is_refused_but_can_be_recovered(tmp_path: Path) -> None:
    await lived(tmp_path, b"one")
    assert not read_committed(tmp_path, Recorder()).damaged
    (tmp_path / "term.json").unlink()
    with pytest.raises(SoloLogBroken, match=r"term\.json is missing"):
        await lived(tmp_path)
    machine = Recorder()
    assert read_committed(tmp_path, machine).damaged
    assert machine.commands == [b"one"]


async def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    log = SoloLog(tmp_path)
    await log.start(Recorder(), lambda _now: None)
    try:
        with pytest.raises(FolderLocked):
            await lived(tmp_path, b"from a second process")
        with pytest.raises(FolderLocked):
            read_committed(tmp_path, Recorder())
    finally:
        await log.stop()
    assert await lived(tmp_path) == []


async def test_a_zeroed_sector_that_begins_with_a_record_is_refused(tmp_path: Path) -> None:
    (tmp_path / "commands.log").write_bytes(HEADER + bytes(512) + framed(b"later"))
    with pytest.raises(SoloLogBroken, match="is damaged at byte 19 "):
        await lived(tmp_path)


@pytest.mark.parametrize("lose", [Path.unlink, lambda path: path.write_bytes(b"")], ids=["deleted", "emptied"])
async def test_a_lost_log_is_not_taken_for_a_new_node(tmp_path: Path, lose) -> None:
    await lived(tmp_path, b"one")
    lose(tmp_path / "commands.log")
    there = {name: (tmp_path / name).read_bytes() for name in os.listdir(tmp_path)}
    with pytest.raises(SoloLogBroken, match="missing or empty, although this node has run before"):
        await lived(tmp_path)
    assert {name: (tmp_path / name).read_bytes() for name in os.listdir(tmp_path)} == there


async def test_a_foreign_file_is_not_changed(tmp_path: Path) -> None:
    path = tmp_path / "commands.log"
    path.write_bytes(b"minutes of the last meeting")
    with pytest.raises(SoloLogBroken, match=r"commands\.log"):
        await lived(tmp_path)
    assert path.read_bytes() == b"minutes of the last meeting"


async def test_nothing_is_applied_or_answered_before_it_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, machine = SoloLog(tmp_path), Recorder()
    await log.start(machine, lambda _now: None)
    applied_at_sync: list[int] = []

    def sync(handle: int) -> None:
        applied_at_sync.append(len(machine.commands))

    monkeypatch.setattr(solo.os, "fdatasync", sync)
    first = log.propose(b"0")
    await asyncio.sleep(0)
    others = [log.propose(b"%d" % number) for number in range(1, 100)]
    assert not first.done()
    assert await first == 1
    assert await asyncio.gather(*others) == list(range(2, 101))
    assert applied_at_sync == [0, 1], "one sync for the first, one for all that waited"
    await log.stop()


async def test_a_failing_disk_stops_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fatal: list[BaseException] = []
    log, machine, told = SoloLog(tmp_path, on_fatal=fatal.append), Recorder(), list[Leadership]()
    await log.start(machine, told.append)

    def fail(handle: int) -> None:
        raise OSError(5, "input/output error")

    monkeypatch.setattr(solo.os, "fdatasync", fail)
    first = log.propose(b"first")
    await asyncio.sleep(0)
    second = log.propose(b"second")
    for future in (first, second):
        with pytest.raises(ProposalUnknown):
            await future
    await asyncio.sleep(0)
    assert [type(error) for error in fatal] == [OSError]
    assert not machine.commands
    assert not told[-1].is_leader
    with pytest.raises(NotProposed):
        await log.propose(b"third")
    await log.stop()


async def test_pending_proposals_are_unknown_after_a_stop(tmp_path: Path) -> None:
    log = SoloLog(tmp_path)
    await log.start(Recorder(), lambda _now: None)
    first = log.propose(b"first")
    await asyncio.sleep(0)
    second = log.propose(b"second")
    await log.stop()
    assert await first == 1
    with pytest.raises(ProposalUnknown):
        await second
    await log.stop()


# The file of the term.


def test_term_and_vote_are_kept(tmp_path: Path) -> None:
    path = tmp_path / "term.json"
    assert TermFile(path).load() == (0, None)
    for term, vote in ((1, None), (7, "n2"), (8, "ü")):
        TermFile(path).store(term, vote)
        assert TermFile(path).load() == (term, vote)
    assert [each.name for each in tmp_path.iterdir()] == ["term.json"]


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"\x00" * 60,
        b"[]",
        b'{"format": 1, "term": 3}',
        b'{"format": 1, "term": 3, "vote": null, "check": 0}',
    ],
)
def test_a_damaged_term_is_not_taken_for_none(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "term.json"
    path.write_bytes(content)
    with pytest.raises(TermFileBroken, match=r"term\.json"):
        TermFile(path).load()


def test_a_flipped_digit_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "term.json"
    TermFile(path).store(31, "n2")
    path.write_bytes(path.read_bytes().replace(b"31", b"30"))
    with pytest.raises(TermFileBroken):
        TermFile(path).load()


def test_a_half_written_new_file_changes_nothing(tmp_path: Path) -> None:
    path = tmp_path / "term.json"
    TermFile(path).store(3, "n2")
    (tmp_path / "term.json.new").write_bytes(b"{")
    assert TermFile(path).load() == (3, "n2")
    TermFile(path).store(4, None)
    assert TermFile(path).load() == (4, None)
