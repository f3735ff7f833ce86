"""The ledger's table and key index: compact, ordered containers that can be frozen instantly for a snapshot.

A dict of a million ended transactions costs 100 bytes of overhead per row, and copying it takes 0.1 s, during which the
leader sends no heartbeats. Transaction numbers are consecutive, so `Rows` uses them as positions in chunks, and a row
costs one list slot. Freezing only marks the chunks; a frozen chunk is copied before it is changed (copy on write). A
chunk with only a few rows left, such as sagas that stay open for days, is turned into a dict.

`Keys` finds a transaction by its idempotency key. It stores a 128-bit digest of the key next to the number, in buckets
of plain bytes. That takes about 40 bytes per key, whatever its length, and costs the garbage collector nothing.
"""

import hashlib
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, cast

_BITS: Final = 10
_MASK: Final = (1 << _BITS) - 1
_FEW: Final = 16
"""A long chunk becomes a dict when it has at most this many rows."""


class _Absent:
    """Marks a position without a row."""

    __slots__ = ()


_ABSENT: Final = _Absent()

Row = bytes | None
_List = list[Row | _Absent]
Chunk = _List | dict[int, Row]
"""The rows by position; a dict is in their order, too."""


class Rows:
    """A map from numbers to rows, in the order of the numbers.

    A new number is nearly always above all others; one that is not may cost as much as there are chunks.
    """

    def __init__(self) -> None:
        self._chunks: dict[int, Chunk] = {}
        self._live: dict[int, int] = {}
        """How many rows each chunk has."""
        self._ended: dict[int, int] = {}
        """For each chunk, a bit mask of the positions whose rows are not None."""
        self._frozen: set[int] = set()
        """Chunks that a snapshot may still read."""
        self._count = 0
        self.size = 0
        """Bytes of all rows."""

    def __len__(self) -> int:
        return self._count

    def __contains__(self, number: int) -> bool:
        return not isinstance(self._place(number), _Absent)

    def _place(self, number: int) -> Row | _Absent:
        chunk = self._chunks.get(number >> _BITS)
        at = number & _MASK
        if isinstance(chunk, dict):
            return chunk.get(at, _ABSENT)
        return _ABSENT if chunk is None or at >= len(chunk) else chunk[at]

    def get(self, number: int) -> Row:
        """The row; None also where there is no row."""
        row = self._place(number)
        return None if isinstance(row, _Absent) else row

    def __getitem__(self, number: int) -> Row:
        row = self._place(number)
        if isinstance(row, _Absent):
            raise KeyError(number)
        return row

    def __setitem__(self, number: int, row: Row) -> None:
        place, at = number >> _BITS, number & _MASK
        chunk = self._chunks.get(place)
        if chunk is None or place in self._frozen:
            chunk = self._own(place)
        if row is not None:
            self.size += len(row)
            self._ended[place] |= 1 << at
        else:
            self._ended[place] &= ~(1 << at)
        if isinstance(chunk, dict):
            if at in chunk:
                self.size -= len(chunk[at] or b"")
                chunk[at] = row
                return
            chunk = self._chunks[place] = _listed(chunk)
        if at >= len(chunk):
            chunk.extend([_ABSENT] * (at - len(chunk)))
            chunk.append(row)
        else:
            before, chunk[at] = chunk[at], row
            if not isinstance(before, _Absent):
                if before is not None:
                    self.size -= len(before)
                return
        self._live[place] += 1
        self._count += 1

    def __delitem__(self, number: int) -> None:
        self.pop(number)

    def pop(self, number: int) -> Row:
        """Take the row out."""
        row = self[number]
        if row is not None:
            self.size -= len(row)
        place = number >> _BITS
        self._count -= 1
        self._live[place] -= 1
        if not self._live[place]:
            del self._chunks[place], self._live[place], self._ended[place]
            self._frozen.discard(place)
            return row
        self._ended[place] &= ~(1 << (number & _MASK))
        chunk = self._own(place)
        if isinstance(chunk, dict):
            del chunk[number & _MASK]
            if self._live[place] == _FEW // 4:
                self._chunks[place] = dict(chunk.items())  # a dict does not shrink by itself
            return row
        chunk[number & _MASK] = _ABSENT
        while isinstance(chunk[-1], _Absent):
            chunk.pop()
        self._shrink_if_sparse(place)
        return row

    def _shrink_if_sparse(self, place: int) -> None:
        chunk = self._chunks[place]
        if self._live[place] <= _FEW < len(chunk) // 4 and isinstance(chunk, list):
            self._chunks[place] = {at: left for at, left in enumerate(chunk) if not isinstance(left, _Absent)}

    def _own(self, place: int) -> Chunk:
        """The chunk, ready to be changed."""
        chunk = self._chunks.get(place)
        if chunk is None:
            last = next(reversed(self._chunks), -1)
            if 0 <= last < place:
                self._shrink_if_sparse(last)  # the rows of a snapshot arrive with gaps
            self._live[place] = self._ended[place] = 0
            chunk = self._chunks[place] = []
            if place < last:
                self._chunks = dict(sorted(self._chunks.items()))
        elif place in self._frozen:
            self._frozen.discard(place)
            chunk = self._chunks[place] = chunk.copy()
        return chunk

    def __iter__(self) -> Iterator[int]:
        return (number for number, _row in self.items())

    def items(self) -> Iterator[tuple[int, Row]]:
        """Numbers and rows, ascending."""
        for place, chunk in self._chunks.items():
            yield from rows_of(place, chunk)

    def ended(self) -> Iterator[tuple[int, bytes]]:
        """Like `items`, without the rows that are None. Those cost no time, although there may be 100,000."""
        for place, chunk in self._chunks.items():
            left = self._ended[place]
            while left:
                lowest = left & -left
                left ^= lowest
                at = lowest.bit_length() - 1
                yield (place << _BITS) + at, cast("bytes", chunk[at])

    def __reversed__(self) -> Iterator[int]:
        return self.descending()

    def descending(self, below: int | None = None) -> Iterator[int]:
        """Numbers below `below`, the highest first; no row above it is read."""
        for place, chunk in reversed(self._chunks.items()):
            first = place << _BITS
            if below is not None and first >= below:
                continue
            if isinstance(chunk, dict):
                yield from (first + at for at in reversed(chunk) if below is None or first + at < below)
                continue
            end = len(chunk) if below is None else min(len(chunk), below - first)
            for at in range(end - 1, -1, -1):
                if not isinstance(chunk[at], _Absent):
                    yield first + at

    @property
    def highest(self) -> int:
        """The last number, -1 if there is none."""
        place = next(reversed(self._chunks), None)
        if place is None:
            return -1
        chunk = self._chunks[place]
        # No list ends with an absent row.
        return (place << _BITS) + (next(reversed(chunk)) if isinstance(chunk, dict) else len(chunk) - 1)

    def freeze(self) -> list[tuple[int, Chunk]]:
        """The chunks as they are now; they will not change. `rows_of` reads them."""
        self._frozen = set(self._chunks)
        return list(self._chunks.items())

    def copy(self) -> Rows:
        """An independent map."""
        self._frozen = set(self._chunks)
        copy = Rows()
        copy._chunks, copy._live, copy._ended = dict(self._chunks), dict(self._live), dict(self._ended)
        copy._frozen, copy._count, copy.size = set(self._chunks), self._count, self.size
        return copy


def rows_of(place: int, chunk: Chunk) -> Iterator[tuple[int, Row]]:
    """Numbers and rows of a chunk, ascending."""
    first = place << _BITS
    if isinstance(chunk, dict):
        yield from ((first + at, row) for at, row in chunk.items())
        return
    for at, row in enumerate(chunk):
        if not isinstance(row, _Absent):
            yield first + at, row


def _listed(few: dict[int, Row]) -> _List:
    chunk: _List = [_ABSENT] * (next(reversed(few)) + 1)
    for at, row in few.items():
        chunk[at] = row
    return chunk


_DIGEST_BYTES: Final = 16
_BUCKET_BYTES: Final = 2
_NUMBER_BYTES: Final = 14
_SLOT_BYTES: Final = _DIGEST_BYTES - _BUCKET_BYTES + _NUMBER_BYTES


class Keys:
    """Numbers of transactions by idempotency key."""

    def __init__(self) -> None:
        self._buckets: dict[bytes, bytes] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: str) -> bool:
        return self.get(key) is not None

    def get(self, key: str) -> int | None:
        """The number, None if the key is not known."""
        place, rest = digest_of(key)
        bucket = self._buckets.get(place, b"")
        at = _find(bucket, rest)
        return None if at < 0 else int.from_bytes(bucket[at + len(rest) : at + _SLOT_BYTES], "little")

    def __setitem__(self, key: str, number: int) -> None:
        place, rest = digest_of(key)
        bucket = self._buckets.get(place, b"")
        at = _find(bucket, rest)
        slot = rest + number.to_bytes(_NUMBER_BYTES, "little")
        if at < 0:
            self._buckets[place] = bucket + slot
            self._count += 1
        else:
            self._buckets[place] = bucket[:at] + slot + bucket[at + _SLOT_BYTES :]

    def __delitem__(self, key: str) -> None:
        number = self.get(key)
        if number is None or not self.discard(key, number):
            raise KeyError(key)

    def discard(self, key: str, number: int) -> bool:
        """Forget the key if it names this number; return whether it did."""
        place, rest = digest_of(key)
        bucket = self._buckets.get(place, b"")
        at = _find(bucket, rest + number.to_bytes(_NUMBER_BYTES, "little"))
        if at < 0:
            return False
        self._count -= 1
        left = bucket[:at] + bucket[at + _SLOT_BYTES :]
        if left:
            self._buckets[place] = left
        else:
            del self._buckets[place]
        return True

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Keys):
            return NotImplemented
        return self._as_sets() == other._as_sets()

    __hash__ = None  # type: ignore[assignment]  # it changes

    def _as_sets(self) -> dict[bytes, set[bytes]]:
        return {
            place: {bucket[at : at + _SLOT_BYTES] for at in range(0, len(bucket), _SLOT_BYTES)}
            for place, bucket in self._buckets.items()
        }

    def copy(self) -> Keys:
        """An independent index."""
        copy = Keys()
        copy._buckets, copy._count = dict(self._buckets), self._count
        return copy


@lru_cache(maxsize=1024)
def digest_of(key: str) -> tuple[bytes, bytes]:
    """The bucket of an idempotency key, and the rest of its digest. Cached: each key is looked up, then stored."""
    digest = hashlib.blake2b(key.encode("utf-8", "surrogatepass"), digest_size=_DIGEST_BYTES).digest()
    return digest[:_BUCKET_BYTES], digest[_BUCKET_BYTES:]


def _find(bucket: bytes, rest: bytes) -> int:
    """Where the slot of a digest begins, -1 if there is none."""
    at = bucket.find(rest)
    while at >= 0 and at % _SLOT_BYTES:
        at = bucket.find(rest, at + 1)
    return at
