"""Appends to a single node's log file, and trims the commands that a snapshot has made unnecessary.

Trimming never changes the file in place. The commands to keep are copied to a draft, which is synced and then renamed
over the file. A crash therefore leaves either the old or the new file, and both hold all commands that the snapshots
need. Most of the copying happens while appends continue. Only the last few commands and the rename delay them.
"""

import contextlib
import errno
import os
from dataclasses import dataclass
from typing import Final

from .solo_file import trimmed_header
from .storage.disk import Disk, File, sync_data
from .storage.segments import SyncFailed
from .voters.status_file import LOG_OF_ONE

RESERVE_BYTES: Final = 16 * 1024 * 1024
"""Compaction leaves this much of the disk free, because a single node exits if it cannot append to its log."""

_DRAFT: Final = "commands.partial"
"""`Snapshots` deletes files with this suffix at startup."""
_COPY_BYTES: Final = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """A point in the log, between two commands."""

    index: int
    """How many commands precede it, counted from the node's first start."""
    offset: int
    """Its offset in the file as it was opened. Trimming does not change it."""


@dataclass(slots=True, kw_only=True)
class Draft:
    """A file that will replace the log."""

    file: File
    shift: int
    """A position's offset, minus its offset in this file."""
    copied: int
    """The offset of the position up to which the commands have been copied."""


class SoloWriter:
    """Owns `handle`, the open log file, which ends at `end`. All methods block.

    Call `append` and `finish_trim` on one thread. `begin_trim` may run on another thread, for one draft at a time.
    """

    def __init__(self, disk: Disk, handle: int, end: Position) -> None:
        self._disk = disk
        self._handle = handle
        self._shift = 0
        """A position's offset, minus its offset in the current file."""
        self._failure: SyncFailed | None = None
        self.end = end
        """The position after the last durable command."""

    def append(self, records: list[bytes]) -> None:
        """Write all records, and sync them once. Raises OSError or `SyncFailed`."""
        if self._failure is not None:
            raise self._failure
        content = b"".join(records)
        write_all(self._handle, content)
        sync_data(self._handle)
        self.end = Position(index=self.end.index + len(records), offset=self.end.offset + len(content))

    def begin_trim(self, start: Position) -> Draft:
        """Copy the commands after `start` to a draft. Raises OSError, and then leaves no draft."""
        header = trimmed_header(start.index)
        draft = Draft(file=self._disk.create(_DRAFT), shift=start.offset - len(header), copied=start.offset)
        with contextlib.ExitStack() as undo:
            undo.callback(self._discard, draft)
            draft.file.write(0, header)
            self._copy(draft)
            undo.pop_all()
        return draft

    def finish_trim(self, draft: Draft) -> None:
        """Copy the remaining commands, and replace the log with the draft.

        Raises OSError if the log is unchanged and still usable, and `SyncFailed` otherwise.
        """
        with contextlib.ExitStack() as undo:
            undo.callback(self._discard, draft)
            self._copy(draft)
            handle = os.open(self._disk.where(_DRAFT), os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
            undo.pop_all()
        old, self._handle, self._shift = self._handle, handle, draft.shift
        try:
            with contextlib.closing(draft.file):
                self._disk.rename(_DRAFT, LOG_OF_ONE)
                self._disk.sync_names()
        except OSError as error:
            # It is unknown which of the two files would survive a power failure, so neither may take another command.
            self._failure = SyncFailed(f"a rename failed in {self._disk.where()}: {error}")
            raise self._failure from error
        finally:
            os.close(old)

    def close(self) -> None:
        """Close the file."""
        os.close(self._handle)

    def _copy(self, draft: Draft) -> None:
        """Copy all durable commands that the draft lacks, and sync it."""
        end = self.end.offset
        while draft.copied < end:
            part = os.pread(self._handle, min(end - draft.copied, _COPY_BYTES), draft.copied - self._shift)
            if not part:
                raise OSError(errno.EIO, f"{self._disk.where(LOG_OF_ONE)} was truncated while this node wrote to it")
            check_room(self._disk, len(part))
            draft.file.write(draft.copied - draft.shift, part)
            draft.copied += len(part)
        draft.file.sync()

    def _discard(self, draft: Draft) -> None:
        draft.file.close()
        self._disk.unlink(_DRAFT)


def check_room(disk: Disk, size: int) -> None:
    """Raise OSError if writing `size` bytes would leave less than `RESERVE_BYTES` free."""
    if disk.free_bytes() - size < RESERVE_BYTES:
        raise OSError(errno.ENOSPC, f"the disk of {disk.where()} is almost full")


def write_all(handle: int, data: bytes) -> None:
    """Write all of `data`, continuing after short writes."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(handle, rest) :]
