"""Implements the log on one disk, without replication: for a single-node cluster, and as a baseline for Raft.

Commands are appended to one file, each with its length and checksum, and are applied only once they are durable. One
sync covers all pending commands (group commit). Syncs run on a separate thread, so that a stalled disk does not block
the event loop. Snapshots keep the file short (`solo_compaction.py`).

A single-node configuration refuses the directory of a multi-node cluster, and vice versa (`raft/raft_journal.py`). In
either case the node would otherwise start with an empty state.

After a crash, the file may end in a record that was never synced, and therefore never acknowledged. That record is
truncated with a warning. A damaged record that the snapshot makes unnecessary is skipped. A file with any other damage
is refused (`solo_file.py` tells these cases apart).

A failed write or sync stops the node, because the content of the disk is then unknown. The kernel may keep the pages
that it could not write, and mark them clean. The next process would read them, and append acknowledged commands after a
hole that only a reboot reveals. Every start therefore rewrites the commands that no snapshot holds.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .log import MAX_COMMAND_BYTES, CannotStart, CheckLog, Leadership, OnFatal, StateMachine
from .memory_log import MemoryLog, Waiting, abandon
from .raft.snapshot import Restore, Search, Snapshots, newest_readable
from .settings import RaftSettings
from .solo_compaction import Checkpoint, SoloCompaction
from .solo_file import HEADER, TRIMMED_HEADER, Parsed, framed, is_torn, parse
from .solo_writer import Position, SoloWriter, write_all
from .storage.disk import RealDisk
from .storage.term import TermFile, sync_folder
from .voters.status_file import LOG_OF_ONE, is_of_several
from .voters.voter_status import FIXED

_log = logging.getLogger(__name__)

TERM_FILE = "term.json"
_REPLAYED_PER_TURN = 1000
_RECOVER = (
    "Nothing was changed. Run `outlast recover`, which keeps the earlier entries and asks the participants about the "
    "rest (`outlast help BACKUP`)"
)
_PUT_BACK = "Nothing was changed. Put the file back, or follow `outlast help BACKUP` to restore a backup"
_PUT_BACK_OR_RECOVER = "Nothing was changed. Put the file back, or run `outlast recover` (`outlast help BACKUP`)"


class NotAlone(CannotStart):
    """The directory belongs to a node of a multi-node cluster. Nothing was changed."""


class SoloLogBroken(CannotStart):
    """The log or its snapshots are damaged or missing. The message names the file."""


class SoloLog(MemoryLog):
    """A `MemoryLog` that makes commands durable in `folder` before it applies them.

    `start` loads the newest snapshot, and replays the commands after it. Every start increments the term.
    `compaction` holds the thresholds for snapshots. Without it, the log takes none, and its file keeps growing.
    `may_compact` returns false while the state omits commands that the log must keep.
    """

    def __init__(
        self,
        folder: Path,
        node: str = "n1",
        *,
        max_command_bytes: int = MAX_COMMAND_BYTES,
        proposals_max: int = 100_000,
        on_fatal: OnFatal | None = None,
        understands: int = 1,
        compaction: RaftSettings | None = None,
        may_compact: Callable[[], bool] = lambda: True,
        check_log: CheckLog = lambda _commands: None,
    ) -> None:
        super().__init__(
            node,
            max_command_bytes=max_command_bytes,
            proposals_max=proposals_max,
            on_fatal=on_fatal,
            understands=understands,
        )
        self._folder = folder
        self._settings = compaction
        self._may_compact = may_compact
        self._check_log = check_log
        self._compaction: SoloCompaction | None = None
        self._writer: SoloWriter | None = None
        self._directory: RealDisk | None = None
        self._disk: ThreadPoolExecutor | None = None
        self._syncing: asyncio.Future[None] | None = None

    async def start(self, machine: StateMachine, on_leadership: Callable[[Leadership], None]) -> None:
        """Restore the state, begin a new term, and lead. Raises OSError or `CannotStart`."""
        loop = asyncio.get_running_loop()
        self._disk = ThreadPoolExecutor(max_workers=1, thread_name_prefix=f"{self._node}-disk")
        search, commands = await loop.run_in_executor(self._disk, self._open, machine)
        if search.found is not None:
            _snapshot, put = search.found
            put()
        for number, command in enumerate(commands, start=1):
            machine.apply(command)
            if number % _REPLAYED_PER_TURN == 0:
                await asyncio.sleep(0)
        await super().start(machine, on_leadership)

    async def stop(self) -> None:
        """Wait for a running sync or compaction, and close the file. Pending proposals fail with `ProposalUnknown`."""
        compaction, self._compaction = self._compaction, None
        waiting, self._waiting = self._waiting, []
        abandon(waiting, "the node was stopped")
        if self._syncing is not None:
            await asyncio.wait([self._syncing])
            # A separate callback reports the sync; let it apply the commands before the end is reported.
            await asyncio.sleep(0)
        await super().stop()
        if compaction is not None and compaction.task is not None:
            await asyncio.wait([compaction.task])
        if self._disk is not None:
            self._disk.shutdown()
            self._disk = None
        if self._writer is not None:
            self._writer.close()
            self._writer = None
        if self._directory is not None:
            self._directory.unlock()
            self._directory = None

    def _work(self) -> None:
        self._woken = False
        if self._syncing is not None or not self._waiting or self._writer is None:
            return  # pending commands are written with the next sync
        batch, self._waiting = self._waiting, []
        records = [framed(command) for command, _future in batch]
        self._syncing = asyncio.get_running_loop().run_in_executor(self._disk, self._writer.append, records)
        self._syncing.add_done_callback(lambda done: self._synced(done, batch))

    def _synced(self, done: asyncio.Future[None], batch: Waiting) -> None:
        self._syncing = None
        error = done.exception()
        if error is not None:
            _log.critical("%s: writing the log failed; this node must stop", self._node, exc_info=error)
            abandon(batch, "the disk failed")
            self._fail(error)
            return
        self._apply(batch)
        if self._leading and self._compaction is not None and self._may_compact():
            self._compaction.start_if_due()  # all written commands are applied, and no write is running
        self._work()

    def _open(self, machine: StateMachine) -> tuple[Search, list[bytes]]:
        """On the disk thread: return the newest snapshot and the commands after it, and store the new term."""
        if is_of_several(self._folder):
            raise NotAlone(
                f"{self._folder} belongs to a cluster of several members, but {self._node}'s configuration lists "
                f"no other node. {FIXED} Restore the previous list of nodes. Nothing was changed"
            )
        path, terms = self._folder / LOG_OF_ONE, TermFile(self._folder / TERM_FILE)
        directory = RealDisk(self._folder)
        directory.lock()
        with contextlib.ExitStack() as undo:
            undo.callback(directory.unlock)
            last_term = terms.load()[0]
            content = path.read_bytes() if path.exists() else b""
            snapshots = Snapshots(directory)
            search, parsed = read_stored(path, content, snapshots, machine.restore)
            check_intact(path, content, parsed, last_term=last_term, covered=search.index)
            if search.found is None:
                self._check_log(parsed.after(0))
            for offset in parsed.skipped:
                _log.error(
                    "%s: skipped a damaged entry at byte %d. Nothing is lost, because the snapshot includes that "
                    "entry. Check the disk, and take a backup",
                    path,
                    offset,
                )
            for index in search.unreadable:
                snapshots.set_aside(index)
            end = parsed.end
            handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            undo.callback(os.close, handle)
            if end < len(content):
                _log.warning("%s: truncated a torn tail of %d bytes at offset %d", path, len(content) - end, end)
                os.ftruncate(handle, end)
            if end == 0:
                write_all(handle, HEADER)
            newest = _checkpoint(search, parsed)
            # A snapshot is taken only of synced commands. The file does not record how many later ones were synced.
            synced = 0 if newest is None else newest.position.offset
            with contextlib.closing(directory.open(LOG_OF_ONE)) as file:  # `handle` can only append
                file.write(synced, content[synced:end])
            os.fsync(handle)
            sync_folder(self._folder)
            self._term = last_term + 1
            terms.store(self._term, self._node)
            undo.pop_all()
        self._directory = directory
        self._writer = SoloWriter(directory, handle, Position(index=parsed.last, offset=max(end, len(HEADER))))
        if self._settings is not None:
            assert self._disk is not None
            self._compaction = SoloCompaction(
                node=self._node,
                term=self._term,
                machine=machine,
                disk=directory,
                snapshots=snapshots,
                writer=self._writer,
                appender=self._disk,
                newest=newest,
                settings=self._settings,
                failed=self._fail,
            )
        return search, parsed.after(search.index)


def check_intact(path: Path, content: bytes, parsed: Parsed, *, last_term: int, covered: int) -> None:
    """Raise `SoloLogBroken` unless the log lacks at most a torn tail. The snapshot holds `covered` commands."""
    end = parsed.end
    if not (HEADER.startswith(content[: len(HEADER)]) or (content.startswith(TRIMMED_HEADER) and end > 0)):
        raise SoloLogBroken(f"{path} is not an Outlast command log, or its header is damaged. {_RECOVER}")
    # The first start makes the header durable, then the term, and then commands. No crash can reverse that order.
    if end == 0 and last_term > 0:
        remedy = _PUT_BACK_OR_RECOVER if covered else _PUT_BACK
        raise SoloLogBroken(f"{path} is missing or empty, although this node has run before. {remedy}")
    if parsed.last > 0 and last_term == 0:
        raise SoloLogBroken(
            f"{path.with_name(TERM_FILE)} is missing, although {path} has entries. {_PUT_BACK_OR_RECOVER}"
        )
    if end > 0 and not is_torn(content, end):
        raise SoloLogBroken(
            f"{path} is damaged at byte {end} of {len(content)}. The entries from there on may include decisions, and "
            f"a single node has no other copy of them. {_RECOVER}"
        )
    if covered > parsed.last:
        raise SoloLogBroken(
            f"{path} ends at entry {parsed.last}, but a snapshot shows that it had at least {covered} entries. "
            f"{_RECOVER}"
        )


def read_stored(path: Path, content: bytes, snapshots: Snapshots, restore: Restore) -> tuple[Search, Parsed]:
    """Parse the log, and decode the newest readable snapshot that leaves no gap before it.

    Raises `CannotStart` or OSError.
    """
    parsed = parse(content)
    search = newest_readable(snapshots, parsed.base, restore)
    if search.found is None and parsed.base > 0:
        raise SoloLogBroken(
            f"{path} begins after entry {parsed.base}, and no snapshot of the earlier entries can be read "
            f"({search.why_none}). {_PUT_BACK}"
        )
    if search.index > parsed.last:
        parsed = parse(content, covered=search.index)
    return search, parsed


def _checkpoint(search: Search, parsed: Parsed) -> Checkpoint | None:
    if search.found is None:
        return None
    snapshot, _put = search.found
    position = Position(index=snapshot.index, offset=parsed.offset_after(snapshot.index))
    return Checkpoint(position=position, size=snapshot.size)
