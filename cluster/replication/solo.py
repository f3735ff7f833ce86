"""Implements the log on one disk, without replication: for a single-node cluster, and as a baseline for Raft.

Commands are appended to one file, each with its length and checksum, and are applied only once they are durable. One
sync covers all pending commands (group commit). Syncs run on a separate thread, so that a stalled disk does not block
the event loop.

A single-node configuration refuses the directory of a multi-node cluster, and vice versa (`raft/raft_journal.py`). In
either case the node would otherwise start with an empty state.

After a crash, the file may end in a record that was never synced, and therefore never acknowledged. That record is
truncated with a warning. A file with any other damage is refused (`solo_file.py` tells the two apart). A failed write
or sync stops the node, because the content of the disk is then unknown.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .log import MAX_COMMAND_BYTES, CannotStart, Leadership, OnFatal, StateMachine
from .memory_log import MemoryLog, Waiting, abandon
from .solo_file import HEADER, framed, is_torn, parse
from .storage.disk import RealDisk, sync_data
from .storage.term import TermFile, sync_folder
from .voters.status_file import LOG_OF_ONE, is_of_several
from .voters.voter_status import FIXED

_log = logging.getLogger(__name__)

TERM_FILE = "term.json"
_REPLAYED_PER_TURN = 1000


class NotAlone(CannotStart):
    """The directory belongs to a node of a multi-node cluster. Nothing was changed."""


class SoloLogBroken(CannotStart):
    """The file is damaged, missing, or not an Outlast command log. The message names the file."""


class SoloLog(MemoryLog):
    """A `MemoryLog` that makes commands durable in `folder` before it applies them.

    `start` replays all commands. Every start increments the term.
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
    ) -> None:
        super().__init__(
            node,
            max_command_bytes=max_command_bytes,
            proposals_max=proposals_max,
            on_fatal=on_fatal,
            understands=understands,
        )
        self._folder = folder
        self._handle: int | None = None
        self._directory: RealDisk | None = None
        self._disk: ThreadPoolExecutor | None = None
        self._syncing: asyncio.Future[None] | None = None

    async def start(self, machine: StateMachine, on_leadership: Callable[[Leadership], None]) -> None:
        """Replay the file, begin a new term, and lead.

        Raises OSError, `FolderLocked`, `NotAlone`, `SoloLogBroken`, `TermFileBroken`.
        """
        loop = asyncio.get_running_loop()
        self._disk = ThreadPoolExecutor(max_workers=1, thread_name_prefix=f"{self._node}-disk")
        commands = await loop.run_in_executor(self._disk, self._open)
        for number, command in enumerate(commands, start=1):
            machine.apply(command)
            if number % _REPLAYED_PER_TURN == 0:
                await asyncio.sleep(0)
        await super().start(machine, on_leadership)

    async def stop(self) -> None:
        """Wait for the running sync, and close the file. Pending proposals fail with `ProposalUnknown`."""
        waiting, self._waiting = self._waiting, []
        abandon(waiting, "the node was stopped")
        if self._syncing is not None:
            await asyncio.wait([self._syncing])
            # A separate callback reports the sync; let it apply the commands before the end is reported.
            await asyncio.sleep(0)
        await super().stop()
        if self._disk is not None:
            self._disk.shutdown()
            self._disk = None
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None
        if self._directory is not None:
            self._directory.unlock()
            self._directory = None

    def _work(self) -> None:
        self._woken = False
        if self._syncing is not None or not self._waiting or self._disk is None:
            return  # pending commands are written with the next sync
        batch, self._waiting = self._waiting, []
        frames = b"".join(framed(command) for command, _future in batch)
        self._syncing = asyncio.get_running_loop().run_in_executor(self._disk, self._write, frames)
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
        self._work()

    def _open(self) -> list[bytes]:
        """On the disk thread: read all commands, truncate a torn tail, and store the new term."""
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
            commands, end = checked(path, content, last_term)
            handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            undo.callback(os.close, handle)
            if end < len(content):
                _log.warning("%s: truncated a torn tail of %d bytes at offset %d", path, len(content) - end, end)
                os.ftruncate(handle, end)
            if end == 0:
                _write_all(handle, HEADER)
            os.fsync(handle)
            sync_folder(self._folder)
            self._term = last_term + 1
            terms.store(self._term, self._node)
            undo.pop_all()
        self._handle, self._directory = handle, directory
        return commands

    def _write(self, frames: bytes) -> None:
        """On the disk thread: write all frames, and sync them once."""
        assert self._handle is not None
        _write_all(self._handle, frames)
        sync_data(self._handle)


def checked(path: Path, content: bytes, last_term: int) -> tuple[list[bytes], int]:
    """Return the file's commands, and the offset at which a torn tail would begin. Raises `SoloLogBroken`."""
    if not HEADER.startswith(content[: len(HEADER)]):
        raise SoloLogBroken(f"{path} is not an Outlast command log")
    commands, end = parse(content)
    # The first start makes the header durable, then the term, and then commands. No crash can reverse that order.
    if end == 0 and last_term > 0:
        raise SoloLogBroken(
            f"{path} is missing or empty, although this node has run before. Nothing was changed. Put the file back, "
            "or follow `outlast help BACKUP` to restore a backup"
        )
    if commands and last_term == 0:
        raise SoloLogBroken(
            f"{path.with_name(TERM_FILE)} is missing, although {path} has entries. Nothing was changed. Put the file "
            "back, or run `outlast recover` (`outlast help BACKUP`)"
        )
    if end > 0 and not is_torn(content, end):
        raise SoloLogBroken(
            f"{path} is damaged at byte {end} of {len(content)}. The entries from there on may include decisions, and "
            "a single node has no other copy of them. Nothing was changed. Run `outlast recover`, which keeps the "
            "earlier entries and asks the participants about the rest (`outlast help BACKUP`)"
        )
    return commands, end


def _write_all(handle: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(handle, rest) :]
