"""The file operations that a journal needs in its directory, behind an interface that tests can replace.

Real disks fail rarely, but they do fill up, fail syncs, and lose unsynced writes in any order. Through `Disk`, a test
can inject each of these failures at every call. This module contains no logic: each method is one system call, or a
pair that only makes sense together.

**What callers may rely on.** A write survives a crash only if `File.sync` has returned since. Until then, each sector
(512 bytes) may hold its old content or any later content, independently of its neighbours. A killed process may leave a
write incomplete, but not within a sector. File names are durable only once `sync_names` has returned. A rename is
atomic. After a failed sync, pages may have been dropped and marked clean, so a later successful sync proves nothing.
"""

import contextlib
import errno
import fcntl
import os
from pathlib import Path
from typing import Protocol

from ..log import CannotStart
from .term import sync_folder

NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT})
"""The error numbers of writes that can succeed once disk space is available."""

_LOCK = "lock"


class FolderLocked(CannotStart):
    """The directory is locked by another process, or by another object in this process."""


def sync_data(handle: int) -> None:
    """Return once what was written is durable. Raises OSError, also when the file has been deleted.

    A deleted file accepts all writes, and their data is lost once it is closed.
    """
    os.fdatasync(handle)
    if os.fstat(handle).st_nlink == 0:
        raise FileNotFoundError(errno.ENOENT, "the file was deleted while this node wrote to it")


class File(Protocol):
    """An open file. Offsets and sizes are bytes."""

    def size(self) -> int:
        """Where the file ends."""
        ...

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the file."""
        ...

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data`. Raises OSError, in which case any part of it may have been written."""
        ...

    def sync(self) -> None:
        """Return once the content and the size are durable. Raises OSError: then it is unknown what is durable."""
        ...

    def close(self) -> None:
        """Close the file without syncing it."""
        ...


class Disk(Protocol):
    """The files of one directory, by name. All methods block, and raise OSError."""

    def where(self, name: str = "") -> str:
        """The path of this file (or of the directory), for messages."""
        ...

    def lock(self) -> None:
        """Lock the directory until `unlock` is called or the process exits. Raises `FolderLocked`."""
        ...

    def unlock(self) -> None:
        """Release the lock on the directory."""
        ...

    def names(self) -> list[str]:
        """All files, sorted."""
        ...

    def create(self, name: str) -> File:
        """A new and empty file; a file of that name is replaced."""
        ...

    def open(self, name: str) -> File:
        """An existing file, to read and write."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically, replacing any file called `new`."""
        ...

    def unlink(self, name: str) -> None:
        """Delete a file. Its space is freed once no process has it open."""
        ...

    def sync_names(self) -> None:
        """Make created, renamed and removed names durable."""
        ...

    def free_bytes(self) -> int:
        """The free space that the disk reports. This is only a hint, because it ignores quotas."""
        ...


class RealFile:
    """A file of the operating system."""

    def __init__(self, handle: int) -> None:
        self._handle = handle

    def size(self) -> int:
        """Where the file ends."""
        return os.fstat(self._handle).st_size

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the file."""
        parts = []
        while size > 0:
            part = os.pread(self._handle, size, offset)
            if not part:
                break
            parts.append(part)
            offset += len(part)
            size -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data`, continuing after short writes."""
        written = os.pwrite(self._handle, data, offset)
        if written == len(data):
            return
        rest = memoryview(data)
        while written < len(rest):
            step = os.pwrite(self._handle, rest[written:], offset + written)
            if step == 0:
                raise OSError(errno.EIO, "the write stored 0 bytes without reporting an error")
            written += step

    def sync(self) -> None:
        """Sync the content, and the metadata that is needed to read it."""
        sync_data(self._handle)

    def close(self) -> None:
        """Close the descriptor."""
        os.close(self._handle)


def create_folder(folder: Path, mode: int = 0o777) -> None:
    """Create a directory and its missing parents, so that they survive a power failure."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    folder.mkdir(parents=True, exist_ok=True, mode=mode)
    for path in missing:
        sync_folder(path.parent)


class RealDisk:
    """A directory in the real file system, which is created if it does not exist."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock: int | None = None
        create_folder(folder)

    def where(self, name: str = "") -> str:
        """The path."""
        return str(self._folder / name) if name else str(self._folder)

    def lock(self) -> None:
        """Lock a file in the directory. The kernel releases the lock however the process exits."""
        assert self._lock is None
        handle = os.open(self._folder / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, handle)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise FolderLocked(f"{self._folder} is in use by another process") from error
            undo.pop_all()
        self._lock = handle

    def unlock(self) -> None:
        """Release the lock. The file stays, because removing it would let two processes lock two files of one name."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def names(self) -> list[str]:
        """All files except the lock."""
        return sorted(name for name in os.listdir(self._folder) if name != _LOCK)

    def create(self, name: str) -> File:
        """Create a file that only its owner may read."""
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        return RealFile(os.open(self._folder / name, flags, 0o600))

    def open(self, name: str) -> File:
        """An existing file, to read and write."""
        return RealFile(os.open(self._folder / name, os.O_RDWR | os.O_CLOEXEC))

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically."""
        (self._folder / old).replace(self._folder / new)

    def unlink(self, name: str) -> None:
        """Remove the name."""
        (self._folder / name).unlink()

    def sync_names(self) -> None:
        """Sync the directory."""
        sync_folder(self._folder)

    def free_bytes(self) -> int:
        """The space that is available to unprivileged users."""
        stats = os.statvfs(self._folder)
        return stats.f_bavail * stats.f_frsize
