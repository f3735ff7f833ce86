"""Compaction of a single node's log: what it keeps, and what a crash, damage or a failing disk leaves."""

import asyncio
import errno
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from outlast.cluster.replication.log import NotProposed, ProposalUnknown
from outlast.cluster.replication.offline import has_log, read_committed
from outlast.cluster.replication.settings import RaftSettings
from outlast.cluster.replication.solo import SoloLog, SoloLogBroken
from outlast.cluster.replication.solo_file import HEADER, framed, parse, trimmed_header
from outlast.cluster.replication.solo_writer import RESERVE_BYTES, Position, SoloWriter
from outlast.cluster.replication.storage.disk import RealDisk, RealFile
from outlast.cluster.replication.storage.segments import SyncFailed
from tests.support.recorder import Recorder

EVERY_THIRD = RaftSettings(snapshot_log_entries=3, snapshot_retry_s=1e-9)
COMMANDS = [b"command %d" % number for number in range(1, 20)]


@asynccontextmanager
async def running(
    folder: Path,
    machine: Recorder | None = None,
    *,
    settings: RaftSettings = EVERY_THIRD,
    fatal: list[BaseException] | None = None,
) -> AsyncIterator[SoloLog]:
    log = SoloLog(folder, compaction=settings, on_fatal=None if fatal is None else fatal.append)
    try:
        await log.start(machine or Recorder(), lambda _now: None)
        yield log
    finally:
        await log.stop()


async def commit(log: SoloLog, commands: list[bytes]) -> None:
    """Commit the commands one at a time, and wait for each compaction that they cause."""
    for command in commands:
        await log.propose(command)
        if log._compaction.task is not None:
            await log._compaction.task


async def state_of(folder: Path) -> list[bytes]:
    machine = Recorder()
    async with running(folder, machine):
        return machine.commands


def files_of(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def snapshots_of(folder: Path) -> list[int]:
    return sorted(int(path.stem, 16) for path in folder.glob("*.snapshot"))


def damage(path: Path, at: int) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


@pytest.fixture
async def compacted(tmp_path: Path) -> Path:
    """A directory with ten commands: snapshots at 6 and 9, and a log that holds the last four."""
    async with running(tmp_path) as log:
        await commit(log, COMMANDS[:10])
    return tmp_path


async def test_the_log_begins_at_the_previous_snapshot_across_restarts(compacted: Path) -> None:
    assert snapshots_of(compacted) == [6, 9]
    assert parse((compacted / "commands.log").read_bytes()).commands == COMMANDS[6:10]
    async with running(compacted) as log:
        await commit(log, COMMANDS[10:16])
    assert snapshots_of(compacted) == [12, 15]
    assert parse((compacted / "commands.log").read_bytes()).commands == COMMANDS[12:16]
    assert await state_of(compacted) == COMMANDS[:16]
    machine = Recorder()
    offline = read_committed(compacted, machine)
    assert (offline.committed, offline.damaged, machine.commands) == (16, False, COMMANDS[:16])


async def test_the_size_threshold_grows_with_the_snapshot(tmp_path: Path) -> None:
    async with running(tmp_path, settings=RaftSettings(snapshot_log_bytes=500)) as log:
        await commit(log, [b"x" * 400, b"x" * 2000, b"x" * 2000])
        assert snapshots_of(tmp_path) == [2]
        await commit(log, [b"x" * 600])
        assert snapshots_of(tmp_path) == [2, 4]


def test_commands_appended_during_and_after_a_trim_are_kept(tmp_path: Path) -> None:
    path = tmp_path / "commands.log"
    path.write_bytes(HEADER)
    writer = SoloWriter(
        RealDisk(tmp_path), os.open(path, os.O_RDWR | os.O_APPEND), Position(index=0, offset=len(HEADER))
    )
    try:
        for first in (0, 4):
            writer.append([framed(COMMANDS[first])])
            start = writer.end
            writer.append([framed(COMMANDS[first + 1])])
            draft = writer.begin_trim(start)
            writer.append([framed(COMMANDS[first + 2])])
            writer.finish_trim(draft)
            writer.append([framed(COMMANDS[first + 3])])
            assert path.read_bytes() == trimmed_header(first + 1) + b"".join(
                map(framed, COMMANDS[first + 1 : first + 4])
            )
    finally:
        writer.close()


async def test_a_crash_at_any_step_of_a_compaction_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, steps = tmp_path / "node", list[str]()

    def crash_before(owner: type, name: str) -> None:
        real = getattr(owner, name)

        def step(*arguments: object) -> object:
            shutil.copytree(folder, tmp_path / str(len(steps)))
            steps.append(name)
            return real(*arguments)

        monkeypatch.setattr(owner, name, step)

    async with running(folder) as log:
        await commit(log, COMMANDS[:8])
        crash_before(RealFile, "sync")
        for name in ("create", "rename", "sync_names", "unlink"):
            crash_before(RealDisk, name)
        await commit(log, COMMANDS[8:9])
        monkeypatch.undo()
    # A power failure is safe too, provided that each file is synced before its rename, and the directory after it.
    assert steps == [
        *("create", "sync", "rename", "sync_names", "unlink"),
        *("create", "sync", "sync", "rename", "sync_names"),
    ]
    for number in range(len(steps)):
        assert await state_of(tmp_path / str(number)) == COMMANDS[:9]
        assert not list((tmp_path / str(number)).glob("*.partial"))


async def test_a_damaged_snapshot_is_replaced_by_the_previous_one(compacted: Path) -> None:
    damage(compacted / f"{9:016x}.snapshot", 40)
    async with running(compacted) as log:
        await commit(log, COMMANDS[10:11])
    assert snapshots_of(compacted) == [6, 11]
    assert await state_of(compacted) == COMMANDS[:11]


async def test_a_trimmed_log_without_a_readable_snapshot_is_refused(compacted: Path) -> None:
    for index in (6, 9):
        damage(compacted / f"{index:016x}.snapshot", 40)
    before = files_of(compacted)
    with pytest.raises(SoloLogBroken, match="begins after entry 6, and no snapshot"):
        await state_of(compacted)
    with pytest.raises(SoloLogBroken, match="begins after entry 6, and no snapshot"):
        read_committed(compacted, Recorder())
    assert files_of(compacted) == before


async def test_a_damaged_header_is_refused_but_the_snapshot_can_be_recovered(compacted: Path) -> None:
    for at in range(len(trimmed_header(6))):
        damage(compacted / "commands.log", at)
        with pytest.raises(SoloLogBroken, match="its header is damaged"):
            await state_of(compacted)
        machine = Recorder()
        assert read_committed(compacted, machine).damaged
        assert machine.commands == COMMANDS[:9]
        damage(compacted / "commands.log", at)


async def test_a_log_that_ends_before_its_snapshot_is_refused_but_can_be_recovered(compacted: Path) -> None:
    os.truncate(compacted / "commands.log", len(trimmed_header(6) + framed(COMMANDS[6])) + 3)
    before = files_of(compacted)
    with pytest.raises(SoloLogBroken, match="ends at entry 7, but a snapshot shows that it had at least 9"):
        await state_of(compacted)
    assert files_of(compacted) == before
    machine = Recorder()
    assert read_committed(compacted, machine).damaged
    assert machine.commands == COMMANDS[:9]


async def test_the_snapshot_of_a_deleted_log_can_be_recovered(compacted: Path) -> None:
    (compacted / "commands.log").unlink()
    before = files_of(compacted)
    with pytest.raises(SoloLogBroken, match="Put the file back, or run `outlast recover`"):
        await state_of(compacted)
    machine = Recorder()
    assert has_log(compacted)
    assert read_committed(compacted, machine).damaged
    assert machine.commands == COMMANDS[:9]
    assert files_of(compacted) == before


async def test_a_damaged_entry_that_the_snapshot_includes_loses_nothing(
    compacted: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path, first = compacted / "commands.log", len(trimmed_header(6))
    for at in range(first, first + sum(len(framed(command)) for command in COMMANDS[6:9])):
        damage(path, at)
        machine = Recorder()
        assert not read_committed(compacted, machine).damaged
        assert machine.commands == COMMANDS[:10]
        damage(path, at)
    damage(path, first)
    async with running(compacted) as log:
        await commit(log, COMMANDS[10:12])
    assert f"skipped a damaged entry at byte {first}" in caplog.text
    assert parse(path.read_bytes()).commands == COMMANDS[9:12]
    assert await state_of(compacted) == COMMANDS[:12]


def test_a_length_that_points_to_a_later_record_does_not_shift_the_indices() -> None:
    records = [framed(command) for command in COMMANDS[:4]]
    records[0] = bytes([len(COMMANDS[0]) + len(records[1])]) + records[0][1:]
    assert parse(HEADER + b"".join(records), covered=2).after(2) == COMMANDS[2:4]


@pytest.mark.parametrize("entries", [(7, 8), (10,)], ids=["two adjacent entries", "an entry after the snapshot"])
async def test_damage_that_cannot_be_skipped_is_refused(compacted: Path, entries: tuple[int, ...]) -> None:
    path = compacted / "commands.log"
    for index in entries:
        damage(path, path.read_bytes().index(COMMANDS[index - 1]))
    with pytest.raises(SoloLogBroken, match="is damaged at byte"):
        await state_of(compacted)
    machine = Recorder()
    assert read_committed(compacted, machine).damaged
    assert machine.commands == COMMANDS[:9]


@pytest.mark.parametrize("after", ["nothing", "the snapshot"])
async def test_compaction_waits_while_the_disk_is_almost_full(
    compacted: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, after: str
) -> None:
    def free_bytes(_disk: RealDisk) -> int:
        is_full = after == "nothing" or 12 in snapshots_of(compacted)
        return RESERVE_BYTES if is_full else 2 * RESERVE_BYTES

    async with running(compacted) as log:
        monkeypatch.setattr(RealDisk, "free_bytes", free_bytes)
        await commit(log, COMMANDS[10:12])
        assert "is almost full" in caplog.text
        assert not [name for name in files_of(compacted) if name.endswith(".partial")]
        assert parse((compacted / "commands.log").read_bytes()).base == 6
        monkeypatch.undo()
        await commit(log, COMMANDS[12:16])
    assert parse((compacted / "commands.log").read_bytes()).base > 6
    assert await state_of(compacted) == COMMANDS[:16]


async def test_a_state_that_cannot_be_encoded_does_not_stop_the_node(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def unencodable() -> Iterator[bytes]:
        yield b"the first piece"
        raise ValueError("a bug in the encoder")

    machine = Recorder()
    machine.snapshot = lambda: unencodable
    async with running(tmp_path, machine) as log:
        await commit(log, COMMANDS[:7])
    assert "cannot compact the log, which keeps growing: a bug in the encoder" in caplog.text
    assert await state_of(tmp_path) == COMMANDS[:7]


async def test_nothing_is_appended_after_the_new_logs_name_could_not_be_synced(
    compacted: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sync_names(_disk: RealDisk) -> None:
        if parse((compacted / "commands.log").read_bytes()).base == 9:
            raise OSError(errno.EIO, "Input/output error")

    fatal: list[BaseException] = []
    async with running(compacted, fatal=fatal) as log:
        monkeypatch.setattr(RealDisk, "sync_names", sync_names)
        await commit(log, COMMANDS[10:12])
        await asyncio.sleep(0)
        assert [type(error) for error in fatal] == [SyncFailed]
        with pytest.raises(NotProposed):
            await log.propose(b"late")
        with pytest.raises(SyncFailed):
            log._writer.append([framed(b"already queued for the disk")])
    assert await state_of(compacted) == COMMANDS[:12]


async def test_a_stop_waits_for_a_running_compaction(compacted: Path) -> None:
    async with running(compacted) as log:
        await asyncio.gather(*map(log.propose, COMMANDS[10:12]))
    assert parse((compacted / "commands.log").read_bytes()).base == 9


class PageCache:
    """Imitates Linux, which keeps the pages of a failed sync readable, but never writes them unless they change."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = path
        self.unwritten: set[int] = set()
        self._monkeypatch = monkeypatch

    async def fail_to_sync(self, log: SoloLog, command: bytes) -> None:
        def fail(_handle: int) -> None:
            raise OSError(errno.EIO, "input/output error")

        start = self.path.stat().st_size
        with self._monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", fail)
            with pytest.raises(ProposalUnknown):
                await log.propose(command)
        self.unwritten = set(range(start, self.path.stat().st_size))
        assert self.unwritten
        pwrite = os.pwrite

        def write_again(handle: int, data: bytes, offset: int) -> int:
            if os.path.samestat(os.fstat(handle), self.path.stat()):
                self.unwritten -= set(range(offset, offset + len(data)))
            return pwrite(handle, data, offset)

        self._monkeypatch.setattr(os, "pwrite", write_again)

    def reboot(self) -> None:
        content = self.path.read_bytes()
        self.path.write_bytes(bytes(0 if offset in self.unwritten else byte for offset, byte in enumerate(content)))


@pytest.mark.parametrize("earlier", [0, 3, 10], ids=["no snapshot", "right after a snapshot", "a trimmed file"])
async def test_a_restart_after_a_failed_sync_needs_no_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, earlier: int
) -> None:
    cache = PageCache(tmp_path / "commands.log", monkeypatch)
    async with running(tmp_path) as log:
        await commit(log, COMMANDS[:earlier])
        await cache.fail_to_sync(log, b"unsynced")
    async with running(tmp_path, settings=RaftSettings()) as log:
        await log.propose(b"acknowledged")
    cache.reboot()
    assert await state_of(tmp_path) == [*COMMANDS[:earlier], b"unsynced", b"acknowledged"]
