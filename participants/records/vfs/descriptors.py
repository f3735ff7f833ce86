"""Takes OFD locks, and closes files without releasing the POSIX locks that others in this process have on them.

Closing any descriptor of a file releases all POSIX locks of the process on it, such as those of an application's
`sqlite3` connection. So a file is closed only while nobody has a lock on it. Until then its descriptors are kept idle,
and the next connection to that file reuses them, which bounds their number.
"""

import errno
import fcntl
import os
import struct
import threading
from typing import Final, Self

FileId = tuple[int, int]
"""Device and inode."""

_FLOCK: Final = struct.Struct("hhqqi0q")
"""Linux's `struct flock`: type, whence, start, length and process id."""

# A Python that was built with old Linux headers, such as conda-forge's, lacks these names although the kernel has them.
_F_OFD_GETLK: Final[int] = getattr(fcntl, "F_OFD_GETLK", 36)
_F_OFD_SETLK: Final[int] = getattr(fcntl, "F_OFD_SETLK", 37)

_TO_THE_END: Final = 0


def file_id(file: str | int) -> FileId | None:
    """Identifies the file at a path or behind a descriptor; None if there is none."""
    try:
        found = os.stat(file)
    except FileNotFoundError:
        return None
    return found.st_dev, found.st_ino


class OpenFile:
    """A file that is open for locking. Raises `OSError`.

    A child process inherits OFD locks with the descriptor, and would hold them after its parent was killed. So a child
    closes the descriptor at once, and the descriptor is used for nothing but locks.
    """

    def __init__(self, path: str, *, create_mode: int | None = None) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | (0 if create_mode is None else os.O_CREAT)
        with _mutex:
            self._descriptor = os.open(path, flags, create_mode or 0)
            _open.add(self)
        self.id = file_id(self._descriptor)
        self.inherited = False
        """Whether this process is a child of the one that opened the file."""

    @classmethod
    def reuse(cls, path: str) -> Self | None:
        """Returns an idle instance for the file that is now at `path`, if there is one."""
        wanted = file_id(path)
        with _mutex:
            for idle in tuple(_idle):
                if isinstance(idle, cls) and idle.id == wanted and idle in _idle:
                    _idle.remove(idle)
                    return idle
        return None

    def lock(self, kind: int, start: int, length: int = 1) -> bool:
        """Sets bytes to `F_RDLCK`, `F_WRLCK` or `F_UNLCK` without waiting; false if another lock is in the way."""
        try:
            fcntl.fcntl(self._descriptor, _F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
        except OSError as error:
            if error.errno in (errno.EAGAIN, errno.EACCES):
                return False
            raise
        return True

    def lock_of_others(self, byte: int) -> int:
        """The kind of lock that somebody else has on a byte, or `F_UNLCK`."""
        asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, 1, 0)
        return int(_FLOCK.unpack(fcntl.fcntl(self._descriptor, _F_OFD_GETLK, asked))[0])

    def release(self) -> None:
        """Releases its locks, and closes the file as soon as that is safe."""
        self.lock(fcntl.F_UNLCK, 0, _TO_THE_END)
        with _mutex:
            _idle.append(self)
            for idle in tuple(_idle):
                # The lock proves that there is no other, and keeps new ones out until the last descriptor is closed.
                if idle in _idle and idle.lock(fcntl.F_WRLCK, 0, _TO_THE_END):
                    _idle.remove(idle)
                    idle.close()

    def close(self) -> None:
        """Closes the file now, regardless of other locks on it. A subclass first closes its other descriptors."""
        with _mutex:
            _open.discard(self)
            os.close(self._descriptor)

    def _leave_to_parent(self) -> None:
        os.close(self._descriptor)
        self._descriptor, self.inherited = -1, True


_mutex: Final = threading.RLock()
"""Reentrant, because the garbage collector may close a connection at any moment."""

_open: Final[set[OpenFile]] = set()
_idle: Final[list[OpenFile]] = []


def _after_fork_in_child() -> None:
    for file in _open:
        file._leave_to_parent()  # noqa: SLF001  # of this module
    _open.clear()
    _idle.clear()
    _mutex.release()


os.register_at_fork(before=_mutex.acquire, after_in_parent=_mutex.release, after_in_child=_after_fork_in_child)
