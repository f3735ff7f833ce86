"""Stores a node's log entries, term and vote durably, without blocking the event loop.

    the event loop                              the writer (a thread: see `writer_loop.py`)
    append, truncate, set_vote ...  -- queue -->  take all, write, one sync, drop old segments
    position  n                                      |
    durable_position  k <= n        <-- report ------+

Each method changes the log in memory and queues a record; none waits for the disk. The writer takes all queued records,
writes them together and syncs once (group commit). Under light load a batch is a single record, and nothing waits for a
timer. `segments.py` manages the files, and `records.py` defines their format.

**The owner's obligations.** A message that reflects a change (a vote, a vote for itself, an acknowledgement) may leave
the node only once the change is durable. The owner notes `position` when it creates the message, and sends it when
`durable_position` has reached that value; `after` does this. A leader may send entries that it has not synced, but
counts itself towards a majority only up to `durable_index`.

**Disk failures.**

| the disk | the journal | the owner |
|---|---|---|
| is full | sets `full`, keeps the queue and retries; nothing becomes durable | steps down, and reports it |
| has space again | writes the queue, and continues | serves again |
| fails a write or a sync | sets `failure` and stops writing; its methods raise `JournalFailed` | exits |
| falls behind | `unsynced_bytes` grows | refuses new work until the disk catches up |
| falls far behind | raises `JournalOverrun` at `unsynced_bytes_max`, leaving the log unchanged | exits, or waits |

A failed sync is never retried. The kernel may have dropped the pages and marked them clean, in which case the next sync
would succeed without writing them.

**Snapshots.** `move_base` advances the start of the log once a snapshot holds the earlier state. The segments stay
until `release` reports that no retained snapshot needs their entries. `reset` replaces the log with the entries that
represent a snapshot. It writes a single record, so that a crash cannot leave the replacement half done.
"""

import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import overload

from . import records
from .disk import Disk
from .log_entries import Entry, Log
from .records import Record
from .segments import DiskFull, Segments, SegmentSettings, SyncFailed
from .writer_loop import WriterLoop

_log = logging.getLogger(__name__)


class JournalOverrun(Exception):
    """More than `unsynced_bytes_max` would wait for the disk. Nothing was changed."""


class JournalFailed(Exception):
    """The disk has failed, and its content is unknown. The process must exit."""


class StillFull(Exception):
    """The disk has no space for the queued records."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalSettings:
    """Limits of a `DurableJournal`."""

    segments: SegmentSettings = field(default_factory=SegmentSettings)
    unsynced_bytes_max: int = 256 * 1024 * 1024
    """A record is refused if it would raise the unsynced bytes above this."""
    retry_min_s: float = 0.05
    """The first delay before a write is retried on a full disk. The delay doubles with each retry."""
    retry_max_s: float = 1.0
    """The longest delay between retries."""
    mark_after_s: float = 0.02
    """After this much idle time, a mark records that everything so far is synced. The next batch does so too."""

    def __post_init__(self) -> None:
        assert self.segments.segment_bytes + self.unsynced_bytes_max < 2**31, "a segment is read in one piece"
        assert 0 < self.retry_min_s <= self.retry_max_s
        assert self.mark_after_s > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalHandlers:
    """The callbacks of a journal's owner, called on the owner's thread. They must not raise."""

    durable: Callable[[int], None]
    """Called with the new `durable_position`."""
    full: Callable[[str], None]
    """Called with an explanation when the disk becomes full."""
    room: Callable[[], None]
    """Called when the disk has space again."""
    fatal: Callable[[BaseException], None]
    """Called with the error because of which the process must exit. No callback follows it."""


class DurableJournal:
    """A log that is kept both in memory and on `disk`. Only the constructor, `sync_now` and `close` block.

    Call all methods on one thread, the owner's. As a sequence, the journal holds the (command, index, term) of each
    entry from `first_index` to `last_index`.
    """

    _segments_type = Segments

    def __init__(
        self, disk: Disk, settings: JournalSettings | None = None, *, new_id: Callable[[], bytes] | None = None
    ) -> None:
        """Read the journal from disk. `new_id` supplies the 16-byte id of a new journal.

        Raises `JournalRefused`, `FolderLocked`, `SyncFailed`, OSError.
        """
        self.disk = disk
        self._settings = settings or JournalSettings()
        self._where = disk.where()
        disk.lock()
        try:
            self._segments = self._segments_type(
                disk, self._settings.segments, new_id() if new_id is not None else os.urandom(16)
            )
        except BaseException:
            disk.unlock()
            raise
        self._log: Log = self._segments.log
        self._writer_loop: WriterLoop | None = None
        self._handlers: JournalHandlers | None = None

        self._writing = threading.Lock()
        """Held while the disk is used."""
        self._batch: list[Record] = []
        """The records that are being written, or are waiting for disk space. Guarded by `_writing`."""
        self._batch_resets = False

        self._lock = threading.Lock()
        """Guards all attributes below, and is held only briefly. Numbers may be read without it."""
        self._queue: list[Record] = []
        self._queue_resets = False
        self._position = 0
        self._durable_position = 0
        self._batch_index = self._log.last
        """Once the batch is durable, so are the entries of the log up to here."""
        self._durable_index = self._log.last
        self._unsynced_bytes = 0
        self._released = 0
        self._garbage: deque[list[bytes]] = deque()
        """Commands that are no longer needed; the writer frees them, because 100,000s of them take time."""
        self._retries = 0
        """How often the current batch has failed because the disk was full."""
        self._full: str | None = None
        self._failure: BaseException | None = None
        self._closed = False
        self._told: tuple[int, str | None, BaseException | None] = (0, None, None)
        self._telling = False
        self._held: deque[tuple[int, Callable[[], None]]] = deque()

    def start(self, writer_loop: WriterLoop, handlers: JournalHandlers) -> None:
        """Start writing in the background, on `writer_loop`."""
        assert self._writer_loop is None
        self._writer_loop = writer_loop
        self._handlers = handlers
        writer_loop.start(self._round)

    # Current state.

    @property
    def is_new(self) -> bool:
        """Whether there was no journal before this one was opened."""
        return self._segments.is_new

    @property
    def position(self) -> int:
        """How many changes have been made since it was opened."""
        return self._position

    @property
    def durable_position(self) -> int:
        """How many of these changes are durable."""
        return self._durable_position

    @property
    def durable_index(self) -> int:
        """The index up to which all entries are durable. 0 while a `reset` is not durable yet."""
        return self._durable_index

    @property
    def log(self) -> Log:
        """The log in memory, for reading only. It remains the same object while the journal is open."""
        return self._log

    @property
    def first_index(self) -> int:
        """The log's first entry; meaningless if there is none."""
        return self._log.base

    @property
    def last_index(self) -> int:
        """The log's last entry; meaningless if there is none."""
        return self._log.last

    @property
    def oldest_index(self) -> int:
        """The first entry that is still on disk."""
        return self._log.entries.first

    @property
    def term(self) -> int:
        """The node's term, durable or not; 0 if there never was one."""
        return self._log.term

    @property
    def vote(self) -> str | None:
        """The node that this node voted for in its current term."""
        return self._log.vote

    @property
    def commit_index(self) -> int:
        """The index up to which entries are known to be committed. After a restart it may lag behind, or be 0."""
        return min(self._log.commit, self._log.last)

    @property
    def unsynced_bytes(self) -> int:
        """How many bytes wait for the disk."""
        return self._unsynced_bytes

    @property
    def full(self) -> str | None:
        """An explanation while the disk is full and nothing can become durable; otherwise None."""
        return self._full

    @property
    def failure(self) -> BaseException | None:
        """The error that has stopped the journal permanently, if any."""
        return self._failure

    @property
    def segment_count(self) -> int:
        """How many files there are."""
        return self._segments.count

    def __len__(self) -> int:
        return self._log.last - self._log.base + 1

    @overload
    def __getitem__(self, item: int) -> Entry: ...

    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...

    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        log = self._log
        if isinstance(item, slice):
            start, stop, step = item.indices(len(self))
            assert step == 1
            return log.entries.span(log.base + start, log.base + stop)
        index = log.base + item if item >= 0 else log.last + 1 + item
        if not log.base <= index <= log.last:
            raise IndexError(item)
        return log.entries.command(index), index, log.entries.term(index)

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`, None where the log has none."""
        return self._log.term_at(index)

    # Changes. Each method may raise `JournalOverrun` or `JournalFailed`, and then changes nothing.

    def append(self, command: bytes, index: int, term: int) -> None:
        """Append an entry. Raises `OutOfTurn` if `index` is not the next index."""
        record = records.entry(command, index, term)
        with self._lock:
            size = self._admit(record)
            self._log.append(command, index, term)
            self._enqueue(record, size)
        self._wake()

    def truncate(self, index: int) -> None:
        """Delete entry `index` and all later entries. Raises `OutOfTurn` if there is no such entry."""
        record = records.truncate(index)
        with self._lock:
            size = self._admit(record)
            self._log.truncate(index)
            self._enqueue(record, size)
            self._durable_index = min(self._durable_index, index - 1)
            self._batch_index = min(self._batch_index, index - 1)
        self._wake()

    def reset(self, entries: Sequence[Entry]) -> None:
        """Atomically replace the whole log with these entries. Raises `OutOfTurn` if they have a gap."""
        record = records.reset(entries)
        with self._lock:
            size = self._admit(record)
            self._log.reset(entries)
            self._enqueue(record, size)
            self._queue_resets = True
            self._durable_index = self._batch_index = 0
        self._wake()

    def set_vote(self, term: int, vote: str | None) -> None:
        """Begin a term, or vote in it. Raises `OutOfTurn`: the term goes back."""
        record = records.vote(term, vote)
        with self._lock:
            size = self._admit(record)
            self._log.set_vote(term, vote)
            self._enqueue(record, size)
        self._wake()

    def move_base(self, index: int) -> None:
        """Advance the start of the log to the existing entry `index`. Earlier entries stay on disk until `release`."""
        assert self._log.base <= index
        if index == self._log.base:
            return
        record = records.base(index)
        with self._lock:
            size = self._admit(record)
            self._log.move_base(index)
            self._enqueue(record, size)
            self._garbage.extend(self._log.forget())
        self._wake()

    def release(self, index: int) -> None:
        """Allow files with only entries before `index` to be deleted, once the new base is durable."""
        assert index <= self._log.base
        with self._lock:
            self._released = max(self._released, index)
        self._wake()

    def note_commit(self, index: int) -> None:
        """Record the commit index. This causes no I/O; the index is written with a later record."""
        self._log.commit = index

    # Waiting for the disk.

    def after(self, position: int, callback: Callable[[], None]) -> None:
        """Call `callback` once `durable_position` has reached `position`, which may be now. Callbacks run in order.

        Positions must not decrease from one call to the next. An exception in a deferred callback is fatal.
        """
        if not self._held and position <= self._durable_position:
            callback()
            return
        assert not self._held or self._held[-1][0] <= position
        self._held.append((position, callback))

    def sync_now(self) -> None:
        """Block until all that was changed is durable. Raises `StillFull`, `JournalFailed`."""
        with self._writing:
            for _ in ("what waits", "the mark"):
                self._write()
            if self._failure is not None:
                raise JournalFailed(f"the journal in {self._where} has failed") from self._failure
            if self._full is not None:
                raise StillFull(self._full)

    def close(self) -> None:
        """Sync as much as possible, and unlock the directory.

        No handler is called afterwards. Raises `JournalFailed`.
        """
        if self._closed:
            return
        self._closed = True
        if self._writer_loop is not None:
            self._writer_loop.stop()
        self._held.clear()
        with self._writing:
            try:
                self._write()
                if self._full is not None:
                    _log.warning(
                        "%s: closed the journal with %d bytes unwritten, because the disk is full",
                        self._where,
                        self._unsynced_bytes,
                    )
                if self._failure is None and self._full is None:
                    self._leave()
                else:
                    self._segments.abandon()
            finally:
                self.disk.unlock()
        if self._failure is not None:
            raise JournalFailed(f"the journal in {self._where} has failed") from self._failure

    def _leave(self) -> None:
        try:
            self._segments.close(self._committed())
        except (SyncFailed, OSError) as error:
            self._failure = error

    # On the owner's thread.

    def _admit(self, record: Record) -> int:
        """Check that `record` can be queued, and return its size. Raises `JournalFailed` or `JournalOverrun`."""
        if self._failure is not None:
            raise JournalFailed(f"the journal in {self._where} has failed") from self._failure
        assert not self._closed
        size = records.size(record)
        if self._unsynced_bytes + size > self._settings.unsynced_bytes_max:
            raise JournalOverrun(f"{self._unsynced_bytes} bytes are waiting to be written in {self._where}")
        return size

    def _enqueue(self, record: Record, size: int) -> None:
        self._queue.append(record)
        self._unsynced_bytes += size
        self._position += 1

    def _wake(self) -> None:
        # While the disk is full, only the retry timer wakes the writer.
        if self._writer_loop is not None and self._full is None:
            self._writer_loop.wake()

    def _tell(self) -> None:
        """Report what has changed since the last time."""
        with self._lock:
            self._telling = False
            now = (self._durable_position, self._full, self._failure)
            before, self._told = self._told, now
        if self._closed or self._handlers is None:
            return
        handlers = self._handlers
        if now[0] != before[0]:
            try:
                while self._held and self._held[0][0] <= now[0]:
                    self._held.popleft()[1]()
            except Exception as error:  # noqa: BLE001 - a delayed message is lost, which is fatal
                _log.critical("%s: a callback that waited for the disk has failed", self._where, exc_info=error)
                with self._lock:
                    self._failure = self._failure or error
                    self._told = (*now[:2], self._failure)
                handlers.fatal(error)
                return
            handlers.durable(now[0])
        if now[1] is not None and before[1] is None:
            handlers.full(now[1])
        if now[1] is None and before[1] is not None:
            handlers.room()
        if now[2] is not None and before[2] is None:
            handlers.fatal(now[2])

    # On the writer's thread.

    def _round(self) -> float | None:
        with self._writing:
            return self._write()

    def _write(self) -> float | None:
        """Write and sync all queued records once. Requires `_writing`, and never raises."""
        if self._failure is not None:
            return None
        try:
            return self._write_and_sync()
        except BaseException as error:  # noqa: BLE001 - after any error, the content of the disk is unknown
            _log.critical("%s: the journal has failed; this process must exit", self._where, exc_info=error)
            with self._lock:
                self._failure = error
            self._report()
            return None

    def _write_and_sync(self) -> float | None:
        with self._lock:
            taken, self._queue = self._queue, []
            resets, self._queue_resets = self._queue_resets, False
            state = self._log.state()
            position = self._position
            self._batch_index = self._log.last
            size = self._unsynced_bytes
        if taken and state.commit > self._segments.state.commit:
            # A busy journal is never idle, and `outlast recover` reads only up to the stored commit index. The mark
            # comes last, so that a torn write cannot keep it without the entries that it covers.
            taken.append(records.mark(state.commit))
        # The batch is usually empty, which saves copying a list of thousands of records.
        self._batch = self._batch + taken if self._batch else taken
        self._batch_resets = self._batch_resets or resets
        if self._batch:
            try:
                self._segments.append(self._batch, state, resets=self._batch_resets)
            except DiskFull as error:
                self._found_no_room(error)
                self._drop()  # deleting old segments may free some space
                return self._delay_s()
            self._batch, self._batch_resets = [], False
            self._retries = 0
            with self._lock:
                self._durable_position = position
                self._durable_index = self._batch_index
                self._unsynced_bytes -= size
                was_full, self._full = self._full is not None, None
            if was_full:
                _log.warning("%s: the disk has free space again", self._where)
            self._report()
            self._drop()
            return 0.0 if self._queue else self._settings.mark_after_s
        self._drop()
        self._segments.mark(self._committed())
        return None

    def _found_no_room(self, error: DiskFull) -> None:
        self._retries += 1
        if self._full is not None:
            return
        _log.error("%s; the journal keeps the records, and will retry", error)
        with self._lock:
            self._full = str(error)
        self._report()

    def _delay_s(self) -> float:
        """The delay before the next retry, with exponential backoff."""
        delay_s = self._settings.retry_min_s
        for _ in range(self._retries - 1):
            if delay_s >= self._settings.retry_max_s:
                break
            delay_s *= 2
        return min(delay_s, self._settings.retry_max_s)

    def _drop(self) -> None:
        self._segments.drop_before(self._released)
        while self._garbage:
            self._garbage.popleft()

    def _committed(self) -> int:
        with self._lock:
            return min(self._log.commit, self._durable_index)

    def _report(self) -> None:
        """Have `_tell` called on the owner's thread, unless it is about to be."""
        if self._writer_loop is None or self._handlers is None:
            return
        with self._lock:
            if self._telling:
                return
            self._telling = True
        self._writer_loop.post(self._tell)
