"""Reads, appends to and deletes the journal's files. All methods block; `journal.py` calls them on a thread.

These rules make the files safe against crashes:

- **Records are written once, over zeros.** A segment is first extended with zeros (which is also when a full disk is
  detected), and records then overwrite the zeros. Syncing into preallocated space takes about half the time. No record
  overwrites another, so synced data is never at risk. Extra space is preallocated only if the disk has plenty.
- **Each batch is synced before the next is written**, so only the last batch can be torn (`records.py` distinguishes
  that from damage). At startup, torn data is overwritten with zeros, and the last batch is rewritten unchanged: if the
  previous process exited after a failed sync, the kernel may hold pages that look written but are not.
- **A segment gets its final name only once its header is durable**, and the header is written only once all earlier
  records are durable. A broken header or a gap between segments is therefore always damage, never a crash.
- **A header is updated only with facts that are already durable**: the file's size, and that the next segment exists.
  The header is a single sector, so a crash leaves either the old or the new one. Both are true, so the update needs no
  sync. A newest segment that contradicts its header was cut short, or has lost its successor.
- **Whole segments are deleted, oldest first**, and each deletion is made durable before the next, so that no gap can
  appear. A segment is deleted once all its entries have been released, and the base record that excludes them is
  durable.
- **A write that fails on a full disk is retried with the same bytes at the same offset**, possibly followed by more.
"""

import contextlib
import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NoReturn

from ..log import REJOIN, CannotStart
from . import records
from .disk import NO_ROOM, Disk, File
from .log_entries import JournalState, Log, OutOfTurn
from .records import (
    HEADER_BYTES,
    SECTOR_BYTES,
    BadHeader,
    BadRecord,
    OtherFormat,
    Record,
    RecordKind,
    SegmentHeader,
)

_log = logging.getLogger(__name__)

_SUFFIX: Final = ".segment"
_UNFINISHED: Final = ".new"
_NAME: Final = re.compile(r"([0-9a-f]{16})\.segment")
_BLOCK_BYTES: Final = 4096
_ZEROS: Final = bytes(1024 * 1024)
_PLENTY: Final = 8
"""Space is preallocated only if the disk has this many times the preallocated amount free."""


class JournalRefused(CannotStart):
    """The journal's files cannot be used. The message names the file and the remedy."""


class JournalCorrupt(JournalRefused):
    """Files are damaged or missing, so entries that this node has acknowledged may be lost."""

    def __init__(self, disk: Disk, name: str, offset: int, why: str) -> None:
        super().__init__(
            f"{disk.where(name)} is damaged at byte {offset}: {why}. Entries that this node has acknowledged may "
            f"be lost, so it must not vote with the remaining log. Move {disk.where()} away, {REJOIN}"
        )
        self.name = name
        self.offset = offset
        """In bytes."""


class DiskFull(Exception):
    """The disk has no space for this batch, and none of it counts as written. The call can be retried."""


class SyncFailed(Exception):
    """The content of the disk is now unknown. The process must exit, and read the disk again when it restarts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentSettings:
    """How the log is cut into files."""

    segment_bytes: int = 64 * 1024 * 1024
    """A segment takes no further batch once it holds this many bytes."""
    preallocate_bytes: int = 4 * 1024 * 1024
    """How much space is preallocated, if the disk has plenty."""
    accepts_lost_end: bool = False
    """Whether to open a journal whose newest segment is missing or cut short. This is safe only for a recovery."""

    def __post_init__(self) -> None:
        assert HEADER_BYTES < self.segment_bytes < 2**31
        assert 0 <= self.preallocate_bytes <= self.segment_bytes


@dataclass(slots=True, kw_only=True)
class _Segment:
    name: str
    header: SegmentHeader
    top: int = 0
    """No entry of the log above this index is in this segment."""


def _update_header(segment: _Segment, file: File, header: SegmentHeader) -> None:
    """Overwrite a segment's header without a sync. On a full disk the old header stays. Raises OSError."""
    try:
        file.write(0, records.encode_header(header))
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
        _log.debug("%s: no disk space to update the header: %s", segment.name, error)
    else:
        segment.header = header


class Segments:
    """The files of one journal. The constructor replays them all into `log`, which the journal then takes over."""

    def __init__(self, disk: Disk, settings: SegmentSettings, journal_id: bytes) -> None:
        """Read, and repair a torn end. `journal_id` is given to a new journal. Raises `JournalRefused`, OSError."""
        assert len(journal_id) == 16
        self._disk = disk
        self._settings = settings
        self._journal_id = journal_id
        self._segments: list[_Segment] = []
        self._number = 0
        """The number of the last record written."""
        self._synced = 0
        """The number of the last record synced."""
        self._owed: list[Record] = []
        """A mark whose write failed on a full disk. It must be rewritten at the same offset before any other record."""
        self._state = JournalState()
        """The state as of the last synced record."""
        self._end = 0
        self._allocated = 0
        """The active segment holds zeros from `_end` to here."""
        self._seed = 0
        self._file: File
        self.is_new = False
        """Whether there was no journal."""
        self.log = Log(self._state)
        """The result of replaying the records on disk."""
        names = self._tidied()
        if names:
            self._read(names)
        else:
            self.is_new = True
            self._begin(1)

    @property
    def state(self) -> JournalState:
        """The state as of the last synced record."""
        return self._state

    @property
    def count(self) -> int:
        """How many files there are."""
        return len(self._segments)

    def append(self, batch: Sequence[Record], state: JournalState, *, resets: bool = False) -> None:
        """Write and sync a batch. `state` is the state after it, and `resets` says whether it contains a reset.

        Raises `DiskFull`, `SyncFailed`, OSError; after the last two nothing more may be written.
        """
        if self._owed:
            batch = [*self._owed, *batch]
        try:
            if self._end >= self._settings.segment_bytes and not self._owed:
                self._begin(self._segments[-1].header.sequence + 1)
            content = records.encode(batch, self._number + 1, self._synced, self._seed)
            self._allocate(self._end + len(content))
            self._file.write(self._end, content)
        except OSError as error:
            if error.errno in NO_ROOM:
                raise DiskFull(f"no disk space in {self._disk.where()}: {error}") from error
            raise
        self._sync(self._file)
        self._owed = []
        self._end += len(content)
        self._number += len(batch)
        self._synced = self._number
        self._state = state
        if resets:
            for segment in self._segments:
                segment.top = 0
        active = self._segments[-1]
        active.top = max(active.top, state.last)
        if active.header.synced_bytes < self._allocated:
            _update_header(active, self._file, replace(active.header, synced_bytes=self._allocated))

    def mark(self, commit: int, *, again: bool = False) -> None:
        """Write a mark, which proves that all earlier records are synced and stores the commit index.

        The mark itself is not synced. Only one is written after each batch, unless `again` is set. Raises OSError, as
        `append` does.
        """
        if self._owed or (self._synced < self._number and not again):
            return
        batch = [records.mark(commit)]
        content = records.encode(batch, self._number + 1, self._synced, self._seed)
        if self._end + len(content) > self._allocated:
            return
        try:
            self._file.write(self._end, content)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            self._owed = batch
            return
        self._end += len(content)
        self._number += 1

    def drop_before(self, index: int) -> None:
        """Remove the segments that hold nothing from `index` on. Raises OSError, `SyncFailed`."""
        index = min(index, self._state.base)
        while len(self._segments) > 1 and self._segments[0].top < index:
            self._disk.unlink(self._segments[0].name)
            self._sync_names()
            del self._segments[0]

    def close(self, commit: int) -> None:
        """Write a durable mark, and close the file. Call this only if the last `append` succeeded."""
        self.mark(commit, again=True)
        self._sync(self._file)
        self._file.close()

    def abandon(self) -> None:
        """Close the file without writing anything."""
        self._file.close()

    # Writing.

    def _begin(self, sequence: int) -> None:
        """Start the next segment. Raises OSError, `SyncFailed`."""
        if self._synced < self._number:
            self._sync(self._file)  # the header vouches for all before it, a mark included
            self._synced = self._number
        header = SegmentHeader(
            journal_id=self._journal_id,
            sequence=sequence,
            first_number=self._number + 1,
            state=self._state,
            synced_bytes=_BLOCK_BYTES,
        )
        segment = _Segment(name=f"{sequence:016x}{_SUFFIX}", header=header)
        unfinished = f"{sequence:016x}{_UNFINISHED}"
        file = self._disk.create(unfinished)
        try:
            file.write(0, records.encode_header(header).ljust(_BLOCK_BYTES, b"\0"))
            self._sync(file)
            self._disk.rename(unfinished, segment.name)
        except OSError:
            file.close()
            self._disk.unlink(unfinished)
            raise
        self._sync_names()
        if self._segments:
            self._file.close()
        self._file = file
        self._segments.append(segment)
        self._seed = records.seed(self._journal_id, sequence)
        self._end = HEADER_BYTES
        self._allocated = _BLOCK_BYTES
        self._record_successor()

    def _record_successor(self) -> None:
        """Record in the previous segment that the newest one exists. Its name must be durable. Raises OSError."""
        if len(self._segments) < 2 or self._segments[-2].header.has_successor:
            return
        previous = self._segments[-2]
        with contextlib.closing(self._disk.open(previous.name)) as file:
            _update_header(previous, file, replace(previous.header, has_successor=True))

    def _allocate(self, end: int) -> None:
        """Extend the file with zeros at least up to `end`. Raises OSError."""
        if end <= self._allocated:
            return
        self._fill(-(-end // _BLOCK_BYTES) * _BLOCK_BYTES)
        more = min(self._allocated + self._settings.preallocate_bytes, self._settings.segment_bytes)
        if more <= self._allocated or self._disk.free_bytes() < _PLENTY * self._settings.preallocate_bytes:
            return
        try:
            self._fill(more)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            _log.debug("%s: no disk space to preallocate: %s", self._disk.where(), error)

    def _fill(self, end: int) -> None:
        while self._allocated < end:
            step = min(end - self._allocated, len(_ZEROS))
            self._file.write(self._allocated, _ZEROS if step == len(_ZEROS) else bytes(step))
            self._allocated += step

    def _sync(self, file: File) -> None:
        """Sync a file. A failure raises `SyncFailed`, so that it is not mistaken for a write that can be retried."""
        try:
            file.sync()
        except OSError as error:
            raise SyncFailed(f"a sync failed in {self._disk.where()}: {error}") from error

    def _sync_names(self) -> None:
        """Sync the directory. Raises `SyncFailed`."""
        try:
            self._disk.sync_names()
        except OSError as error:
            raise SyncFailed(f"a sync failed in {self._disk.where()}: {error}") from error

    # Reading.

    def _tidied(self) -> list[str]:
        """The segments' names in order; segments that never got their name are removed."""
        segments = []
        for name in self._disk.names():
            if name.endswith(_UNFINISHED):
                _log.info("removed %s, which was never finished", self._disk.where(name))
                self._disk.unlink(name)
            elif name.endswith(_SUFFIX):
                if _NAME.fullmatch(name) is None:
                    raise JournalCorrupt(self._disk, name, 0, "its name is not a valid segment name")
                segments.append(name)
        return segments

    def _read(self, names: list[str]) -> None:
        before: tuple[str, int] | None = None
        """The segment before this one, and where its records end."""
        for name in names:
            with contextlib.ExitStack() as opened:
                file = self._disk.open(name)
                opened.callback(file.close)
                content = file.read(0, file.size())
                end, batch_start = self._read_segment(name, content, before)
                before = name, end
                if name == names[-1]:
                    if not self._settings.accepts_lost_end:
                        self._check_newest(len(content))
                    self._check_reach(names[0])
                    self._repair(name, file, content, end, batch_start)
                    self._record_successor()  # an older version or a crash may have omitted this
                    # Space beyond the recorded size may be left from a failed sync, so it is allocated again.
                    trusted = max(self._segments[-1].header.synced_bytes, end)
                    self._file, self._end, self._allocated = file, end, trusted
                    opened.pop_all()
        self._synced = self._number
        self._state = self.log.state()

    def _check_newest(self, size: int) -> None:
        """The last segment, whose file has `size` bytes, must be complete and must be the newest that ever existed."""
        name, header = self._segments[-1].name, self._segments[-1].header
        if header.has_successor:
            self._corrupt(name, size, f"the next segment, {header.sequence + 1}, is missing")
        # Older versions record no size, but they too sync the first block before they name a segment.
        synced_bytes = max(header.synced_bytes, _BLOCK_BYTES)
        if size < synced_bytes:
            self._corrupt(name, size, f"the file was truncated; it had at least {synced_bytes} bytes")

    def _check_reach(self, first_name: str) -> None:
        """The log must not begin before the first segment does."""
        log = self.log
        if log.base <= log.last and log.base < log.entries.first:
            missing = f"{log.base} to {log.entries.first - 1}"
            self._corrupt(first_name, 0, f"entries {missing} were in earlier segments, which are missing")

    def _read_segment(self, name: str, content: bytes, before: tuple[str, int] | None) -> tuple[int, int]:
        """Replay one segment: where its records end, and where the last batch in it starts."""
        header = self._header(name, content, before)
        self._seed = records.seed(header.journal_id, header.sequence)
        segment = _Segment(name=name, header=header)
        self._segments.append(segment)
        at = batch_start = HEADER_BYTES
        while True:
            try:
                record = records.decode(content, at, self._seed)
            except BadRecord:
                return at, batch_start
            if record.number != self._number + 1:
                self._corrupt(name, at, f"found record {record.number} where record {self._number + 1} was expected")
            if record.synced == self._number:
                batch_start = at
            try:
                self._replay(content, record, segment)
            except (OutOfTurn, BadRecord) as error:
                raise JournalCorrupt(self._disk, name, at, f"record {record.number} is invalid: {error}") from error
            except OtherFormat as error:
                raise JournalRefused(f"{self._disk.where(name)}, byte {at}: {error}") from error
            self._number = record.number
            at = record.after

    def _header(self, name: str, content: bytes, before: tuple[str, int] | None) -> SegmentHeader:
        """The segment's header, if it follows what has been read."""
        try:
            header = records.decode_header(content)
        except BadHeader as error:
            raise JournalCorrupt(self._disk, name, 0, str(error)) from error
        except OtherFormat as error:
            raise JournalRefused(f"{self._disk.where(name)}: {error}") from error
        if f"{header.sequence:016x}{_SUFFIX}" != name:
            self._corrupt(name, 0, f"it is segment {header.sequence}, which does not match its name")
        if before is None:
            self._journal_id = header.journal_id
            self._number = header.first_number - 1
            self.log = Log(header.state)
            return header
        if header.journal_id != self._journal_id:
            self._corrupt(name, 0, "it belongs to another journal")
        expected = self._segments[-1].header.sequence + 1
        if header.sequence != expected:
            self._corrupt(name, 0, f"an earlier segment, {expected}, is missing")
        if header.first_number != self._number + 1:
            self._corrupt(
                *before,
                f"record {self._number + 1} is invalid, but records up to {header.first_number - 1} are "
                "expected in this segment",
            )
        if header.state._replace(commit=0) != self.log.state()._replace(commit=0):
            self._corrupt(name, 0, "its header does not match the preceding segments")
        return header

    def _replay(self, content: bytes, record: records.Decoded, segment: _Segment) -> None:
        log = self.log
        match record.kind:
            case RecordKind.ENTRY:
                command, index, term = records.entry_of(content, record)
                log.append(command, index, term)
                if index > segment.top:
                    segment.top = index
            case RecordKind.TRUNCATE:
                log.truncate(records.index_of(content, record))
            case RecordKind.BASE:
                log.move_base(records.index_of(content, record))
            case RecordKind.VOTE:
                log.set_vote(*records.vote_of(content, record))
            case RecordKind.RESET:
                log.reset(records.entries_of(content, record))
                for other in self._segments:
                    other.top = 0
                segment.top = log.last
            case RecordKind.MARK:
                log.commit = records.index_of(content, record)
            case unknown:
                raise OtherFormat(f"a record of unknown kind {unknown}: a later version of Outlast wrote it")

    def _repair(self, name: str, file: File, content: bytes, end: int, batch_start: int) -> None:
        """Check the end of the last segment, zero any torn data, and make the valid records durable."""
        data_end = records.end_of_data(content)
        if data_end > end:
            proof = records.witness(content, end, self._number + 1, self._seed)
            if proof is not None:
                self._corrupt(
                    name,
                    end,
                    f"record {self._number + 1} is invalid, but the record at byte {proof} shows that it was synced",
                )
            if not records.is_torn(content, end, self._seed):
                self._corrupt(name, end, f"record {self._number + 1} is invalid, and does not look like a torn write")
            _log.warning(
                "%s: truncated %d bytes at offset %d, which a crash left half written",
                self._disk.where(name),
                data_end - end,
                end,
            )
            # Zero the first sector last, in a single write, so that the data still looks torn after another crash.
            first_sector_end = min(-(-end // SECTOR_BYTES) * SECTOR_BYTES, data_end)
            if first_sector_end < data_end:
                file.write(first_sector_end, bytes(data_end - first_sector_end))
            if end < first_sector_end:
                file.write(end, bytes(first_sector_end - end))
        if batch_start < end:
            file.write(batch_start, content[batch_start:end])
        self._sync(file)
        self._sync_names()

    def _corrupt(self, name: str, offset: int, why: str) -> NoReturn:
        raise JournalCorrupt(self._disk, name, offset, why)
