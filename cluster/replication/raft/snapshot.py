"""Stores snapshots on disk. A snapshot holds the state as of one log entry, so that earlier entries can be deleted.

    <index, 16 hex digits>.snapshot
    magic 8 | format 4 | index 8 | term 8 | CRC 4        header: the last included entry, and its term
    length 4 | CRC 4 | piece                             one frame for each piece of the state
    0 4      | CRC 4                                     end marker
    joined | its length 4 | its CRC 4 | magic 8          trailer: the entry and nonce of each node's latest join

Each CRC-32 starts from the previous one, which detects a missing, repeated or foreign piece as well as a flipped bit.
Integers are unsigned and little-endian.

The trailer preserves what `voters/voter_status.py` and `voters/voter_set.py` need from the deleted entries. Older
versions neither write nor read it, and forward it unchanged.

A snapshot is written under a temporary name, synced and renamed, and then the directory is synced. Nothing may rely on
it before that. The previous snapshot and the log after it are kept, so that they can replace a newest snapshot that
turns out to be damaged. The node refuses to start only if no snapshot is readable and the log does not reach back to
the first entry. Its peers then still have the missing data.
"""

import logging
import re
import struct
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

import msgpack

from ..log import REJOIN, CannotStart, NeedsNewer
from ..storage.disk import Disk, File
from ..storage.log_entries import Entry
from ..storage.segments import SyncFailed
from ..voters.voter_status import Incarnation
from .raft_journal import RaftJournal

_log = logging.getLogger(__name__)

_MAGIC: Final = b"outlsnap"
_FORMAT: Final = 1
_HEADER: Final = struct.Struct("<8sIQQ")
_CRC: Final = struct.Struct("<I")
_FRAME: Final = struct.Struct("<II")
_TAIL: Final = struct.Struct("<II8s")
_TAIL_MAGIC: Final = b"outljoin"
_SUFFIX: Final = ".snapshot"
_UNFINISHED: Final = ".partial"
_INCOMING: Final = "incoming" + _UNFINISHED
_BROKEN: Final = ".broken"
_NAME: Final = re.compile(r"([0-9a-f]{16})\.snapshot")
_KEPT: Final = 2
"""How many snapshots are kept: the newest, and one to fall back on."""

NOTHING_COMMAND: Final = b"\1"
"""The no-op command that represents the last entry of a received snapshot in the log."""

Restore = Callable[[Iterable[bytes]], Callable[[], object]]
"""`StateMachine.restore`."""


class SnapshotBroken(Exception):
    """The file is damaged or missing; the message names it."""


class SnapshotsLost(CannotStart):
    """No snapshot is readable, and the log alone does not reach back to the first entry."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A durable snapshot."""

    index: int
    """The index of the last entry that the snapshot includes."""
    term: int
    size: int
    """In bytes."""
    joined: Mapping[str, Incarnation] | None = None
    """The latest incarnation of each node. None if an older version wrote the snapshot."""


class Snapshots:
    """The snapshots in the directory of `disk`. All methods block, and may be called from any thread."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._naming = threading.Lock()
        for name in disk.names():
            if name.endswith(_UNFINISHED):
                disk.unlink(name)

    def indices(self) -> list[int]:
        """The last index of each snapshot, newest first."""
        found = [_NAME.fullmatch(name) for name in self._disk.names()]
        return sorted((int(match[1], 16) for match in found if match is not None), reverse=True)

    def indices_set_aside(self) -> list[int]:
        """The last index of each snapshot that was set aside as damaged."""
        found = [_NAME.fullmatch(name.removesuffix(_BROKEN)) for name in self._disk.names() if name.endswith(_BROKEN)]
        return sorted(int(match[1], 16) for match in found if match is not None)

    def write(self, index: int, term: int, pieces: Iterable[bytes], joined: Mapping[str, Incarnation]) -> Snapshot:
        """Write a snapshot durably.

        Raises OSError (for example on a full disk), `SyncFailed`, or any exception from `pieces`. No snapshot is stored
        in that case.
        """
        name = f"{index:016x}{_UNFINISHED}"
        file = self._disk.create(name)
        try:
            size = 0
            for part in chain(_encoded(index, term, pieces), [_tail(joined)]):
                file.write(size, part)
                size += len(part)
            self._sync(file)
        except SyncFailed:
            raise  # the content of the disk is unknown, and the process ends
        except BaseException:
            file.close()
            self._disk.unlink(name)
            raise
        file.close()
        self._name(name, index)
        return Snapshot(index=index, term=term, size=size, joined=joined)

    def read(self, index: int) -> tuple[Snapshot, Iterator[bytes]]:
        """Return a snapshot and its pieces, which are verified as they are read. Raises `SnapshotBroken` or OSError."""
        name = _name(index)
        file = self._disk.open(name)
        try:
            snapshot = self._header(file, name)
        except BaseException:
            file.close()
            raise
        if snapshot.index != index:
            file.close()
            raise SnapshotBroken(
                f"{self._disk.where(name)} is a snapshot of entry {snapshot.index}, which does not match its name"
            )
        return snapshot, self._pieces(file, name)

    def open_newest(self, first_index: int) -> tuple[Snapshot, File]:
        """Verify the newest snapshot, and open its file for sending; the caller closes it.

        The snapshot must end at `first_index` or later, so that a follower can continue with the log. Raises OSError,
        or `SnapshotBroken` if there is no such snapshot or it is damaged. A damaged file is set aside.
        """
        with self._naming:  # otherwise, a new snapshot could take the name of the damaged one before it is set aside
            indices = self.indices()
            if not indices or indices[0] < first_index:
                raise SnapshotBroken(f"a snapshot of entry {first_index} or later is missing from {self._disk.where()}")
            try:
                snapshot, pieces = self.read(indices[0])
                for _piece in pieces:
                    pass
                return snapshot, self._disk.open(_name(snapshot.index))
            except FileNotFoundError as error:
                raise SnapshotBroken(f"{self.where(indices[0])} was deleted") from error
            except SnapshotBroken as error:
                self.set_aside(indices[0])
                raise SnapshotBroken(f"{error}. That file was renamed to *{_BROKEN}. Check the disk") from error

    def verify(self, index: int, file: File) -> None:
        """Verify an open snapshot again. Raises `SnapshotBroken` or OSError."""
        self._verified(file, _name(index))

    def where(self, index: int) -> str:
        """The snapshot's path, for messages."""
        return self._disk.where(_name(index))

    def set_aside(self, index: int) -> None:
        """Rename a damaged snapshot, so that it is not read again."""
        self._disk.rename(_name(index), _name(index) + _BROKEN)
        self._disk.sync_names()

    def drop(self, index: int) -> None:
        """Delete a received snapshot that is of no use."""
        self._disk.unlink(_name(index))

    # Receiving a snapshot.

    def begin_incoming(self) -> File:
        """Create the file for a snapshot that is being received; there is one at a time."""
        return self._disk.create(_INCOMING)

    def finish_incoming(self, file: File) -> Snapshot:
        """Verify a received snapshot, and keep it. Raises `SnapshotBroken`, OSError, `SyncFailed`."""
        snapshot = self._verified(file, _INCOMING)
        self._sync(file)
        self._name(_INCOMING, snapshot.index)
        return snapshot

    # File handling.

    def _name(self, name: str, index: int) -> None:
        with self._naming:
            try:
                self._disk.rename(name, _name(index))
                self._disk.sync_names()
            except OSError as error:
                raise SyncFailed(f"a rename failed in {self._disk.where()}: {error}") from error
            for old in self.indices()[_KEPT:]:
                self._disk.unlink(_name(old))

    def _sync(self, file: File) -> None:
        try:
            file.sync()
        except OSError as error:
            raise SyncFailed(f"a sync failed in {self._disk.where()}: {error}") from error

    def _verified(self, file: File, name: str) -> Snapshot:
        snapshot = self._header(file, name)
        for _piece in self._pieces(file, name, close=False):
            pass
        return snapshot

    def _header(self, file: File, name: str) -> Snapshot:
        content = file.read(0, _HEADER.size + _CRC.size)
        if len(content) < _HEADER.size + _CRC.size:
            raise SnapshotBroken(f"{self._disk.where(name)} has no header")
        magic, kind, index, term = _HEADER.unpack_from(content)
        (check,) = _CRC.unpack_from(content, _HEADER.size)
        if magic != _MAGIC or check != zlib.crc32(content[: _HEADER.size]):
            raise SnapshotBroken(f"the header of {self._disk.where(name)} is damaged")
        if kind != _FORMAT:
            raise SnapshotBroken(f"{self._disk.where(name)} has format {kind}; this version reads {_FORMAT}")
        return Snapshot(index=index, term=term, size=file.size(), joined=self._joined(file, name)[0])

    def _joined(self, file: File, name: str) -> tuple[dict[str, Incarnation] | None, int]:
        """Return the content of the trailer (None if there is none), and the offset at which the trailer begins."""
        size = file.size()
        length, check, magic = _TAIL.unpack(file.read(size - _TAIL.size, _TAIL.size))
        if magic != _TAIL_MAGIC:
            return None, size
        at = size - _TAIL.size - length
        content = file.read(max(at, 0), length)
        if at < 0 or zlib.crc32(content) != check:
            raise SnapshotBroken(f"the end of {self._disk.where(name)} is damaged")
        try:
            return {node: Incarnation(since, nonce) for node, since, nonce in msgpack.unpackb(content)}, at
        except (ValueError, TypeError) as error:
            raise SnapshotBroken(f"the end of {self._disk.where(name)} cannot be decoded") from error

    def _pieces(self, file: File, name: str, *, close: bool = True) -> Iterator[bytes]:
        try:
            at = _HEADER.size + _CRC.size
            check = zlib.crc32(file.read(0, _HEADER.size))
            size = file.size()
            while True:
                frame = file.read(at, _FRAME.size)
                if len(frame) < _FRAME.size:
                    raise SnapshotBroken(f"{self._disk.where(name)} is truncated at byte {at}")
                length, expected = _FRAME.unpack(frame)
                if length > size - at:
                    raise SnapshotBroken(f"{self._disk.where(name)} is damaged at byte {at}")
                piece = file.read(at + _FRAME.size, length)
                check = zlib.crc32(piece, zlib.crc32(frame[:4], check))
                if check != expected:
                    raise SnapshotBroken(f"{self._disk.where(name)} is damaged at byte {at}")
                if not length:
                    if at + _FRAME.size != self._joined(file, name)[1]:
                        raise SnapshotBroken(f"{self._disk.where(name)} has unexpected data after its end at byte {at}")
                    return
                yield piece
                at += _FRAME.size + length
        finally:
            if close:
                file.close()


def _name(index: int) -> str:
    return f"{index:016x}{_SUFFIX}"


def _encoded(index: int, term: int, pieces: Iterable[bytes]) -> Iterator[bytes]:
    header = _HEADER.pack(_MAGIC, _FORMAT, index, term)
    check = zlib.crc32(header)
    yield header + _CRC.pack(check)
    for piece in pieces:
        if not piece:
            raise ValueError("an empty piece, which would be read as the end")
        check = zlib.crc32(piece, zlib.crc32(_CRC.pack(len(piece)), check))
        yield _FRAME.pack(len(piece), check) + piece
    yield _FRAME.pack(0, zlib.crc32(_CRC.pack(0), check))


def _tail(joined: Mapping[str, Incarnation]) -> bytes:
    content: bytes = msgpack.packb([(node, *incarnation) for node, incarnation in sorted(joined.items())])
    return content + _TAIL.pack(len(content), zlib.crc32(content), _TAIL_MAGIC)


@dataclass(slots=True, kw_only=True)
class Search:
    """The result of `newest_readable`."""

    found: tuple[Snapshot, Callable[[], object]] | None = None
    """The snapshot, and the function that installs its state."""
    unreadable: list[int] = field(default_factory=list)
    """The indices of newer snapshots that could not be read."""
    problems: list[str] = field(default_factory=list)

    @property
    def index(self) -> int:
        """The index of the last entry that the snapshot includes; 0 if none was found."""
        return 0 if self.found is None else self.found[0].index

    @property
    def why_none(self) -> str:
        """Why no snapshot was found, for messages."""
        return "; ".join(self.problems) or "there is none"


def newest_readable(snapshots: Snapshots, first_index: int, restore: Restore) -> Search:
    """Decode the newest readable snapshot that ends at `first_index` or later. Changes no file.

    Raises `CannotStart` or OSError if the fault lies with the software, the configuration or the file's permissions.
    """
    search = Search()
    for index in snapshots.indices_set_aside():
        if index >= first_index:
            search.problems.append(f"{snapshots.where(index)} was found to be damaged, and renamed to *{_BROKEN}")
    for index in snapshots.indices():
        if index < first_index:
            search.problems.append(f"{snapshots.where(index)} is too old, because the log begins after entry {index}")
            continue
        try:
            snapshot, pieces = snapshots.read(index)
            search.found = snapshot, restore(pieces)
        except NeedsNewer as error:
            raise NeedsNewer(f"{snapshots.where(index)}: {error}") from error
        except CannotStart, PermissionError:
            raise  # the snapshot is intact
        except Exception as error:  # noqa: BLE001 - whatever the cause, an older snapshot may still be usable
            _log.error("a snapshot cannot be used: %s", error)
            search.problems.append(str(error))
            search.unreadable.append(index)
        else:
            break
    return search


def recover(
    snapshots: Snapshots, journal: RaftJournal, restore: Restore
) -> tuple[Snapshot, Callable[[], object]] | None:
    """At startup: return the newest readable snapshot, and the result of calling `restore` on its pieces.

    Returns None if the node starts from an empty state. Otherwise the journal holds the snapshot's last entry
    afterwards. Raises `CannotStart` or OSError.
    """
    search = newest_readable(snapshots, journal.first_index, restore)
    if search.found is None and journal.first_index > 1:
        raise SnapshotsLost(
            f"the log in {journal.disk.where()} begins with entry {journal.first_index}, and no snapshot of the "
            f"earlier entries can be read ({search.why_none}): {_WAY_BACK}"
        )
    if search.found is not None and journal.is_new:
        raise SnapshotsLost(f"there is a snapshot in {journal.disk.where()} but no log: {_WAY_BACK}")
    # A refused start must leave the snapshots in place, because the cause of a failed read may be temporary.
    for index in search.unreadable:
        snapshots.set_aside(index)
    if search.found is not None:
        snapshot, _put = search.found
        if journal.term_at(snapshot.index) != snapshot.term:
            # The log ends earlier, or conflicts. The snapshot wins, because it holds only committed entries.
            last: Entry = (NOTHING_COMMAND, snapshot.index, snapshot.term)
            journal.reset([last])
    return search.found


_WAY_BACK: Final = f"entries that this node has acknowledged may be lost. Move the directory away, {REJOIN}"
