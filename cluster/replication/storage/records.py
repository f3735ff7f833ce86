"""Defines the journal's on-disk format, and distinguishes a write that a crash interrupted from later damage.

    segment   <sequence, 16 hex digits>.segment
    +---------------------------+----------+----------+----  ----+-----------------+
    | header, 512 B             | record   | record   |  ...     | zeros           |
    +---------------------------+----------+----------+----  ----+-----------------+

    header    magic 8 | format 4 | its own size 4 | journal id 16 | sequence 8 | next record's number 8
              | base 8 | last 8 | term 8 | commit 8 | has a vote 1 | length of the vote 1 | vote 255
              | synced size of the file 8 | has a successor 1 | zeros | CRC 4
    record    magic 3 | kind 1 | length 4 | behind 4 | number 8 | body CRC 4 | head CRC 4 | body (length) | end 1

    kind      body
    entry     index 8 | term 8 | command           follows the last entry; any index if the log is empty
    truncate  index 8                              deletes this entry and all later ones
    base      index 8                              earlier entries are no longer part of the log
    vote      term 8 | has a vote 1 | vote         the node's term, and its vote in that term
    reset     count 4 | count x (index 8 | term 8 | length 4 | command)
                                                   atomically replaces the whole log with these entries
    mark      commit 8                             a lower bound for the commit index; see also below

Integers are unsigned and little-endian. All checksums are CRC-32, seeded with the journal's id and the segment's
sequence number, so a record verifies only in its own file. Records are numbered consecutively across the whole journal,
so a lost or repeated record is detected. Each header repeats the base, last index, term and vote from all earlier
segments. Any number of old segments can therefore be deleted, and no record ever has to be moved.

**Torn or damaged?** Records are written over zeros in batches, and each batch is synced before the next is written. A
crash therefore leaves at most the last batch unsynced, and each of its sectors holds either the complete new data or
zeros. (A write that was interrupted within a sector leaves zeros from there to the end.) The first record that fails
verification is treated as a torn write, and truncated, only if both of these conditions hold:

1. No later record proves that it was synced. Each record stores how far *behind* it the last synced record was at the
   time of writing. If that covers the bad record, the bad record was acknowledged and damaged later. When the journal
   becomes idle, a *mark* provides the same evidence for the last batch.
2. Zeros explain the failure: one of the record's sectors is all zeros, or the file is all zeros from some point within
   the record. Flipped bits do not look like that. The head has its own checksum, so that the length can be trusted, and
   the end byte is nonzero, so that a missing end is detected.

Anything else is damage, and a damaged journal is refused. It may lack entries that this node has acknowledged, and a
node that votes without them can leave committed entries without a majority.

One case cannot be distinguished from a torn write: the last batch was synced, no mark follows it on disk, and the
damage looks like a sector of zeros (or is masked by a command that contains such a sector).

**Cut short or missing?** A power failure can leave a file that ends within the last batch, because the batch and the
file's extension are synced together. An interrupted copy looks the same, but may lack any number of synced batches. The
header therefore records a size that the file had after a sync, and whether the next segment exists. Each fact is
written only once it is durable, and stays true, because no version shrinks a segment or deletes the newest one. The
header may lag behind, which only weakens the check. Older versions write zeros in both fields, and ignore them.
"""

import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from .log_entries import Entry, JournalState

FORMAT: Final = 1
HEADER_BYTES: Final = 512
SECTOR_BYTES: Final = 512
VOTE_BYTES_MAX: Final = 255
"""The longest node id that can be voted for, in UTF-8."""

_SEGMENT_MAGIC: Final = b"OUTLASTJ"
_HEADER: Final = struct.Struct("<8sII16sQQQQQQBB255sQ?")
_MAGIC: Final = b"\xf5RE"
_HEAD: Final = struct.Struct("<3sBIIQI")
_CRC: Final = struct.Struct("<I")
_HEAD_BYTES: Final = _HEAD.size + _CRC.size
_END: Final = b"\x7e"
_ENTRY: Final = struct.Struct("<QQ")
_INDEX: Final = struct.Struct("<Q")
_VOTE: Final = struct.Struct("<QB")
_COUNT: Final = struct.Struct("<I")
_RESET_ENTRY: Final = struct.Struct("<QQI")
_BEHIND_MAX: Final = 2**32 - 1

RECORD_OVERHEAD_BYTES: Final = _HEAD_BYTES + len(_END)

assert _HEADER.size + _CRC.size <= HEADER_BYTES


class RecordKind(IntEnum):
    """The type of a record."""

    ENTRY = 1
    TRUNCATE = 2
    BASE = 3
    VOTE = 4
    RESET = 5
    MARK = 6


Record = tuple[RecordKind, bytes, bytes]
"""A record's kind, and its body in two parts, so that a command need not be copied to prefix it with its index."""


class BadRecord(Exception):
    """The bytes are not a valid record."""


class BadHeader(BadRecord):
    """This is not the start of a segment."""


class OtherFormat(Exception):
    """The segment has a format that this version does not support."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentHeader:
    """The first bytes of a segment."""

    journal_id: bytes
    """16 random bytes that all segments of one journal share."""
    sequence: int
    first_number: int
    """The number of its first record."""
    state: JournalState
    """The journal's state at the end of the previous segment."""
    synced_bytes: int = 0
    """No crash can leave the file shorter than this."""
    has_successor: bool = False
    """Whether the next segment is known to have been created durably."""


def seed(journal_id: bytes, sequence: int) -> int:
    """The initial value for the checksums of a segment's records."""
    return zlib.crc32(journal_id + sequence.to_bytes(8, "little"))


def encode_header(header: SegmentHeader) -> bytes:
    """Encode a segment header, which takes `HEADER_BYTES` bytes."""
    state = header.state
    vote = (state.vote or "").encode()
    content = _HEADER.pack(
        _SEGMENT_MAGIC,
        FORMAT,
        HEADER_BYTES,
        header.journal_id,
        header.sequence,
        header.first_number,
        state.base,
        state.last,
        state.term,
        state.commit,
        state.vote is not None,
        len(vote),
        vote,
        header.synced_bytes,
        header.has_successor,
    ).ljust(HEADER_BYTES - _CRC.size, b"\0")
    return content + _CRC.pack(zlib.crc32(content))


def decode_header(content: bytes) -> SegmentHeader:
    """Read the start of a segment. Raises `BadHeader`, `OtherFormat`."""
    if len(content) < HEADER_BYTES:
        raise BadHeader(f"the header needs {HEADER_BYTES} bytes, but the file has only {len(content)}")
    magic, format_, size, journal_id, sequence, number, *stored, synced_bytes, has_successor = _HEADER.unpack_from(
        content
    )
    base, last, term, commit, voted, length, vote = stored
    if magic != _SEGMENT_MAGIC:
        raise BadHeader("the file is not a journal segment")
    if format_ != FORMAT or size != HEADER_BYTES:
        raise OtherFormat(f"format {format_}; this version of Outlast reads format {FORMAT}")
    (check,) = _CRC.unpack_from(content, HEADER_BYTES - _CRC.size)
    if check != zlib.crc32(memoryview(content)[: HEADER_BYTES - _CRC.size]):
        raise BadHeader("the header's checksum is wrong")
    try:
        name = vote[:length].decode()
    except UnicodeDecodeError as error:
        raise BadHeader("the vote is not valid UTF-8") from error
    state = JournalState(base=base, last=last, term=term, vote=name if voted else None, commit=commit)
    return SegmentHeader(
        journal_id=journal_id,
        sequence=sequence,
        first_number=number,
        state=state,
        synced_bytes=synced_bytes,
        has_successor=has_successor,
    )


def entry(command: bytes, index: int, term: int) -> Record:
    """The record that appends an entry."""
    return RecordKind.ENTRY, _ENTRY.pack(index, term), command


def truncate(index: int) -> Record:
    """The record that deletes entry `index` and all later entries."""
    return RecordKind.TRUNCATE, _INDEX.pack(index), b""


def base(index: int) -> Record:
    """The record that makes the log start at entry `index`."""
    return RecordKind.BASE, _INDEX.pack(index), b""


def vote(term: int, voted_for: str | None) -> Record:
    """The record that sets the node's term and vote."""
    name = (voted_for or "").encode()
    assert len(name) <= VOTE_BYTES_MAX
    return RecordKind.VOTE, _VOTE.pack(term, voted_for is not None), name


def reset(entries: Sequence[Entry]) -> Record:
    """The record that replaces the whole log with these entries."""
    parts = [_COUNT.pack(len(entries))]
    for command, index, term in entries:
        parts += (_RESET_ENTRY.pack(index, term, len(command)), command)
    return RecordKind.RESET, b"".join(parts), b""


def mark(commit: int) -> Record:
    """The record that stores the commit index. Like any record, it also proves that earlier batches were synced."""
    return RecordKind.MARK, _INDEX.pack(commit), b""


def size(record: Record) -> int:
    """The bytes that a record takes on disk."""
    return RECORD_OVERHEAD_BYTES + len(record[1]) + len(record[2])


def encode(records: Sequence[Record], number: int, synced: int, seed_: int) -> bytes:
    """Encode a batch of records, numbered from `number`. `synced` is the number of the last synced record."""
    parts: list[bytes] = []
    crc32, pack_head, pack_crc = zlib.crc32, _HEAD.pack, _CRC.pack
    for kind, prefix, rest in records:
        check = crc32(rest, crc32(prefix, seed_))
        behind = min(number - synced, _BEHIND_MAX)
        head = pack_head(_MAGIC, kind, len(prefix) + len(rest), behind, number, check)
        parts += (head, pack_crc(crc32(head, seed_)), prefix, rest, _END)
        number += 1
    return b"".join(parts)


class Decoded(NamedTuple):
    """A record that passed verification. This is a named tuple for speed: startup reads millions of them."""

    kind: int
    """A value of `RecordKind`, or of a later version's."""
    number: int
    synced: int
    """The number of the last record that was synced when this one was written; 0 if that was too far back to store."""
    start: int
    """The offset of the body in the segment."""
    stop: int
    """The offset just past the body."""

    @property
    def after(self) -> int:
        """Where the next record starts."""
        return self.stop + len(_END)


def decode(content: bytes, at: int, seed_: int) -> Decoded:
    """The record at this offset. Raises `BadRecord`."""
    head_end = at + _HEAD.size
    if head_end + _CRC.size > len(content):
        raise BadRecord("no record fits there")
    magic, kind, length, behind, number, body_check = _HEAD.unpack_from(content, at)
    if magic != _MAGIC:
        raise BadRecord("no record starts there")
    view = memoryview(content)
    if zlib.crc32(view[at:head_end], seed_) != _CRC.unpack_from(content, head_end)[0]:
        raise BadRecord("the checksum of a record's head is wrong")
    start = head_end + _CRC.size
    stop = start + length
    if stop >= len(content):
        raise BadRecord("a record is longer than its file")
    if zlib.crc32(view[start:stop], seed_) != body_check or content[stop] != _END[0]:
        raise BadRecord("a record's checksum is wrong")
    return Decoded(kind, number, max(0, number - behind), start, stop)


def entry_of(content: bytes, record: Decoded) -> Entry:
    """Decode an entry record. Like the decoders below, raises `BadRecord` if the body is malformed."""
    at = record.start + _ENTRY.size
    if at > record.stop:
        raise BadRecord("the entry record is too short")
    index, term = _ENTRY.unpack_from(content, record.start)
    return content[at : record.stop], index, term


def index_of(content: bytes, record: Decoded) -> int:
    """Decode a truncate, base or mark record."""
    if record.stop - record.start != _INDEX.size:
        raise BadRecord("the index has the wrong length")
    index: int = _INDEX.unpack_from(content, record.start)[0]
    return index


def vote_of(content: bytes, record: Decoded) -> tuple[int, str | None]:
    """Decode a vote record into the term and the vote."""
    at = record.start + _VOTE.size
    if at > record.stop:
        raise BadRecord("the vote record is too short")
    term, voted = _VOTE.unpack_from(content, record.start)
    try:
        name = content[at : record.stop].decode()
    except UnicodeDecodeError as error:
        raise BadRecord("the vote is not valid UTF-8") from error
    return term, name if voted else None


def entries_of(content: bytes, record: Decoded) -> list[Entry]:
    """The entries of a reset."""
    body = content[record.start : record.stop]
    entries = []
    try:
        (count,) = _COUNT.unpack_from(body)
        at = _COUNT.size
        for _ in range(count):
            index, term, length = _RESET_ENTRY.unpack_from(body, at)
            at += _RESET_ENTRY.size
            entries.append((body[at : at + length], index, term))
            at += length
    except struct.error as error:
        raise BadRecord("the reset record is too short") from error
    if at != len(body):
        raise BadRecord("the reset record has the wrong length")
    return entries


def end_of_data(content: bytes) -> int:
    """The offset at which the file's trailing zeros begin."""
    return len(content.rstrip(b"\0"))


def witness(content: bytes, at: int, number: int, seed_: int) -> int | None:
    """The offset of a record after `at` which proves that the one with `number`, expected there, was synced."""
    found = content.find(_MAGIC, at + 1)
    while found >= 0:
        try:
            record = decode(content, found, seed_)
        except BadRecord:
            pass  # a chance match, or part of the torn or damaged data
        else:
            if record.number > number and record.synced >= number:
                return found
        found = content.find(_MAGIC, found + 1)
    return None


def is_torn(content: bytes, at: int, seed_: int) -> bool:
    """Whether zeroed sectors or trailing zeros explain why no record verifies at this offset."""
    data_end = end_of_data(content)
    start = at + _HEAD_BYTES
    head = content[at : at + _HEAD.size]
    if len(content) < start or zlib.crc32(head, seed_) != _CRC.unpack_from(content, start - _CRC.size)[0]:
        stop = start
    else:
        # The head is complete, so the missing data comes after it.
        at, stop = start, start + _HEAD.unpack(head)[2] + len(_END)
    if data_end < stop:
        return True
    while at < stop:
        sector_end = (at // SECTOR_BYTES + 1) * SECTOR_BYTES
        # The sector that the head ends in was written with it.
        whole = at != start or at % SECTOR_BYTES == 0
        if whole and not content[at : min(sector_end, len(content))].strip(b"\0"):
            return True
        at = sector_end
    return False
