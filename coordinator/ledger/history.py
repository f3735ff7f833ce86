"""The history: expired transactions that operators can still look up. It is replicated, and bounded in size and age.

No protocol reads the history. An expired outcome stays expired, and its idempotency key is free again, whatever the
history holds.

Rows stay packed as in the table (`packed.py`), minus the fields that only protocols need. The latest rows are collected
and then compressed together into an immutable chunk. Chunks are ordered by when their rows left the table, so their gid
numbers overlap: a transaction that begins early may end late. Each chunk stores its numbers uncompressed, so a lookup
decompresses only the chunks that it needs.

The contents depend on the log alone. Rows are measured before compression, because zlib versions compress differently,
and timestamps come from `Forgotten` entries.
"""

import zlib
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from math import inf
from typing import Any, Final, NamedTuple

from ..reading.json_text import Malformed
from ..wire import to_msgpack
from .backup_file import PIECE_BYTES
from .compressed_results import expanded
from .packed import row_of

_ROWS: Final = 1_000
"""Rows per chunk. A chunk is closed earlier if it reaches `PIECE_BYTES`, or a day after its first row arrived."""

_DAY_MS: Final = 86_400_000

TURN: Final = b""
"""A placeholder row which tells the caller that this is a good moment to yield to other work."""

_EFFORT: Final = 4
"""The level of zlib. Higher ones take longer, and save little."""


class Chunk(NamedTuple):
    """Compressed rows, in the order of their numbers.

    since: when the first row arrived.
    size: the total size of the rows before compression.
    first: the lowest number.
    above: each row's number as an offset from `first`, in the smallest integer type that fits.
    """

    since: int
    size: int
    first: int
    above: array[int]
    packed: bytes

    @classmethod
    def of(cls, since: int, numbers: list[int], rows: list[bytes], packed: bytes | None = None) -> Chunk:
        """Build a chunk of these rows. Pass `packed` if their compressed form is already at hand."""
        span = numbers[-1] - numbers[0]
        above = array(
            "H" if span < 1 << 16 else "I" if span < 1 << 32 else "Q", [each - numbers[0] for each in numbers]
        )
        packed = zlib.compress(to_msgpack(rows), _EFFORT) if packed is None else packed
        return cls(since, sum(map(len, rows)), numbers[0], above, packed)

    def highest(self, below: float) -> int:
        """The highest number below this, -1 if there is none."""
        at = bisect_left(self.above, below - self.first)
        return self.first + self.above[at - 1] if at else -1

    def rows(self) -> Iterator[tuple[int, bytes]]:
        """Numbers and rows, ascending."""
        return zip([self.first + each for each in self.above], row_of(expanded(self.packed)), strict=True)


class ExpiredHistory:
    """The history of a ledger."""

    def __init__(self) -> None:
        self.size = 0
        """Bytes of all rows, before they are compressed."""
        self._chunks: list[Chunk] = []
        self._latest: list[tuple[int, bytes]] = []
        """Rows that are in no chunk yet."""
        self._latest_size = 0
        self._since = 0
        """When the first row of `_latest` arrived."""

    def __len__(self) -> int:
        return len(self._latest) + sum(len(chunk.above) for chunk in self._chunks)

    def add(self, number: int, row: bytes, at: int) -> None:
        """Keep a row that is leaving the table. `at` is the log time."""
        is_full = len(self._latest) >= _ROWS or self._latest_size >= PIECE_BYTES
        if self._latest and (is_full or at - self._since >= _DAY_MS):
            rows = sorted(self._latest)
            self._chunks.append(
                Chunk.of(self._since, [number for number, _row in rows], [row for _number, row in rows])
            )
            self._latest, self._latest_size = [], 0
        if not self._latest:
            self._since = at
        self._latest.append((number, row))
        self._latest_size += len(row)
        self.size += len(row)

    def exceeds(self, most: int, since: int) -> bool:
        """Whether the history holds more than `most` bytes of rows, or any row that arrived before `since`."""
        if not self._chunks and not self._latest:
            return False
        return self.size > most or (self._chunks[0].since if self._chunks else self._since) < since

    def trim(self, most: int, since: int) -> None:
        """Drop the oldest rows until `exceeds` is false."""
        while self.exceeds(most, since):
            if self._chunks:
                self.size -= self._chunks.pop(0).size
            else:
                self._latest, self._latest_size, self.size = [], 0, 0

    # -------------------------------------------------------------------------------------------- reading

    def descending(self, below: float = inf, since: float = -inf) -> Iterator[tuple[int, bytes]]:
        """Yield the numbers below `below` and their rows, highest first. Entries may be applied during the iteration.

        Decompressing a chunk takes a millisecond, so `TURN` is yielded first, with a number above all that follow.
        since: skip chunks whose transactions had all ended by this time.
        """
        held = sorted(item for item in self._latest if item[0] < below)
        # A transaction ends before it leaves the table, and a chunk is closed when the next one begins.
        ends = [*(chunk.since for chunk in self._chunks[1:]), self._since]
        chunks = sorted(
            (highest, at)
            for at, (chunk, end) in enumerate(zip(self._chunks, ends, strict=False))
            if end >= since and (highest := chunk.highest(below)) >= 0
        )
        frozen = self._chunks.copy()
        while held or chunks:
            if chunks and (not held or chunks[-1][0] >= held[-1][0]):
                highest, at = chunks.pop()
                yield highest + 1, TURN
                held = sorted([*held, *(item for item in frozen[at].rows() if item[0] <= highest)])
            else:
                yield held.pop()

    def get(self, number: int) -> bytes | None:
        """The row of this number."""
        found = next((item for item in self.descending(number + 1) if item[1] != TURN), None)
        return found[1] if found is not None and found[0] == number else None

    # -------------------------------------------------------------------------------------------- snapshots

    def freeze(self) -> Iterator[bytes]:
        """Capture the current state, to be encoded later on any thread: one piece per chunk, then the latest rows."""
        return _pieces(self._chunks.copy(), self._since, sorted(self._latest))

    def feed(self, plain: Any) -> None:
        """Decode one snapshot piece. Raises `Malformed`, or a built-in error for a value of the wrong shape."""
        since, first, above, packed = plain
        rows = packed if type(packed) is list else row_of(expanded(packed))
        numbers = [first + each for each in above]
        if type(since) is not int or not all(type(each) is int and 0 <= each < 1 << 64 for each in numbers):
            raise Malformed("invalid number in the history")
        if not rows or len(rows) != len(numbers) or numbers != sorted(numbers):
            raise Malformed("the numbers in the history are out of order, or do not match its rows")
        if not all(type(row) is bytes for row in rows):
            raise Malformed("invalid row for an ended transaction")
        size = sum(map(len, rows))
        self.size += size
        if type(packed) is list:
            self._latest, self._latest_size, self._since = list(zip(numbers, rows, strict=True)), size, since
        else:
            self._chunks.append(Chunk.of(since, numbers, rows, packed))

    def copy(self) -> ExpiredHistory:
        """An independent copy."""
        copy = ExpiredHistory()
        copy._chunks, copy._latest, copy._since = self._chunks.copy(), self._latest.copy(), self._since
        copy.size, copy._latest_size = self.size, self._latest_size
        return copy


def _pieces(chunks: list[Chunk], since: int, latest: list[tuple[int, bytes]]) -> Iterator[bytes]:
    for chunk in chunks:
        yield to_msgpack({"past": [chunk.since, chunk.first, chunk.above.tolist(), chunk.packed]})
    if latest:
        yield to_msgpack({"past": [since, 0, *map(list, zip(*latest, strict=True))]})
