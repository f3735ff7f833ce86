"""Stores branch records in a separate SQLite file, for resource managers whose data is stored elsewhere.

All waiting requests share one transaction, and therefore one sync (group commit). Requests that arrive in the meantime
form the next batch. The module also has the file lock that limits a database to one resource manager.
"""

import asyncio
import fcntl
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import apsw

from outlast.coordinator.protocol.causes import Cause

from ..manager import Unavailable
from .branch_tables import Records
from .errors import unavailable
from .vfs import connect

_locks: Final[set[int]] = set()
"""The descriptors that hold this process's locks."""


class AlreadyOpen(Exception):
    """Another resource manager has this file open."""


def lock_exclusively(path: Path) -> int:
    """Locks `path` through a `.lock` file, and returns the descriptor for `unlock`. Raises `AlreadyOpen` or OSError."""
    descriptor = os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    _locks.add(descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        unlock(descriptor)
        raise AlreadyOpen(
            f"{path} is in use by another resource manager, probably in a participant that is still running. Stop that "
            "participant first. If the workers of a web application must share the file, pass `socket` to "
            "MountedParticipant"
        ) from None
    return descriptor


def unlock(descriptor: int) -> None:
    """Releases a lock that `lock_exclusively` has taken."""
    _locks.discard(descriptor)
    os.close(descriptor)


def _leave_to_parent() -> None:
    """Closes inherited descriptors after a fork, so that a child that outlives its parent does not hold the lock."""
    for descriptor in _locks:
        os.close(descriptor)
    _locks.clear()


os.register_at_fork(after_in_child=_leave_to_parent)


class DatabaseLocation:
    """Detects that an open database file was deleted or replaced. Writes to such a file succeed, but are lost."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: tuple[int, int] | None = None

    def note(self) -> None:
        """Remembers which file is at the path. Call this right after opening the database."""
        self._file = _file_at(self._path)

    def require(self) -> None:
        """Raises `Unavailable` if the file was deleted, or another one has taken its place."""
        if _file_at(self._path) != self._file:
            raise Unavailable(
                f"ALARM: {self._path} was deleted or replaced while it was open, so the participant refuses all "
                f"requests. The data remains in /proc/{os.getpid()}/fd until this process exits: copy the "
                "database and its -wal file from there back into place, then restart the participant",
                cause=Cause.DATABASE_UNREACHABLE,
            )


def _file_at(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return found.st_dev, found.st_ino


class RecordFile:
    """The records in the file at `path`. Use it from one event loop; all file access runs on a dedicated thread."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = Path(path).resolve()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix=f"records-{self._path.name}")
        self._waiting: list[tuple[Callable[[Records], Any], asyncio.Future[Any]]] = []
        self._flush: asyncio.Task[None] | None = None
        self._db: apsw.Connection | None = None
        self._records: Records | None = None
        self._lock_file: int | None = None
        self._place = DatabaseLocation(self._path)

    async def open(self) -> None:
        """Opens the file. Raises `AlreadyOpen`, or `apsw.Error` if the file is not a database."""
        await asyncio.get_running_loop().run_in_executor(self._thread, self._open)

    def _open(self) -> None:
        self._lock_file = lock_exclusively(self._path)
        self._connect()
        self._place.note()

    def _connect(self) -> Records:
        self._db = connect(self._path)
        self._db.pragma("journal_mode", "wal")
        self._db.pragma("synchronous", "full")
        self._records = Records(self._db)
        with self._db:
            self._records.create()
        return self._records

    async def transact[T](self, function: Callable[[Records], T]) -> T:
        """Runs `function` in a transaction, and returns its result once the transaction is durable.

        The function runs on a thread, and must not block. Raises `Unavailable` if the outcome is unknown.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._waiting.append((function, future))
        if self._flush is None:
            self._flush = loop.create_task(self._flush_all())
        return await future

    async def _flush_all(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            together, self._waiting = self._waiting, []
            results: list[Any] = [None] * len(together)
            failed: Exception | None = None
            try:
                results = await loop.run_in_executor(self._thread, self._run, [each for each, _ in together])
            except Exception as error:  # noqa: BLE001  # every waiter must receive the error
                failed = error
            for (_, future), result in zip(together, results, strict=True):
                if future.done():
                    continue
                if failed is not None:
                    unknown = unavailable(f"{self._path}: {type(failed).__name__}: {failed}", failed)
                    unknown.__cause__ = failed
                    future.set_exception(unknown)
                else:
                    future.set_result(result)
        self._flush = None

    def _run(self, functions: list[Callable[[Records], Any]]) -> list[Any]:
        self._place.require()
        try:
            records = self._records or self._connect()
            assert self._db is not None
            with self._db:
                results = [function(records) for function in functions]
        except BaseException:
            self._disconnect()
            raise
        self._place.require()
        return results

    def _disconnect(self) -> None:
        db, self._db, self._records = self._db, None, None
        if db is not None:
            db.close(True)

    async def close(self) -> None:
        """Waits for pending transactions, and closes the file."""
        if self._flush is not None:
            await self._flush
        await asyncio.get_running_loop().run_in_executor(self._thread, self._disconnect)
        self._thread.shutdown()
        if self._lock_file is not None:
            unlock(self._lock_file)
            self._lock_file = None
