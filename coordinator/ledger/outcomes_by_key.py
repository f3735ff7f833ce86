"""Retains outcomes by idempotency key for much longer than whole transactions, in a fifth of the memory.

When a transaction with a client's key expires, an *outline* of it remains: just enough to recognize a retry of the
request and to report its outcome. Outlines are fixed-size records, concatenated in byte strings that are bucketed by
the key's digest, so a snapshot only needs a copy of the dict. A second index maps gid numbers to buckets, for lookups
by gid and for expiring the oldest outlines first.

If a restore cannot find out how a transaction ended, its key gets an outline without an outcome. Only `lost_holder`
returns such an outline, whose sole purpose is to keep a retry from running the transaction again.
"""

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Any, Final

from ..protocol.messages import Gid
from ..protocol.registry import DEFAULT_PROTOCOL, SAGA
from ..protocol.transaction import LAST_MS, Decision, Transaction
from ..reading.json_text import Malformed
from ..wire import to_msgpack
from .backup_file import PIECE_BYTES
from .packed import COMMIT, RETRYABLE, outline_of
from .rows import digest_of

OUTLINE_BYTES: Final = 52
"""The memory used per outline."""

_OUTLINE: Final = Struct("<10s7sBQQI")
"""The rest of the key's digest, a prefix of the request's hash, flags, gid number, start time and duration."""
_REST_BYTES: Final = 10
_NUMBER_AT: Final = 18
_LONGEST_MS: Final = (1 << 32) - 1
_SAGA: Final = 4
_NO_OUTCOME: Final = 8
_FLAGS: Final = COMMIT | RETRYABLE | _SAGA | _NO_OUTCOME
_HASH: Final = Struct("7s")

_BITS: Final = 10
_MASK: Final = (1 << _BITS) - 1
_PLACE: Final = Struct("<H2s")
"""An index entry: the low bits of a gid number, and its bucket."""

_NO_MORE_KNOWN: Final = "only the outcome is retained: the branches, results and reasons have expired"


def is_request(txn: Transaction, body_hash: bytes | None) -> bool:
    """Whether `body_hash` matches the request that began the transaction. An outline stores only a prefix."""
    return txn.body_hash == (_HASH.pack(body_hash or b"") if txn.is_outline else body_hash)


def is_covered(txn: Transaction, key: str) -> bool:
    """Whether `txn`, which holds this key, holds it as a covered key. Such a key's outline has no request hash."""
    return is_request(txn, None) if txn.is_outline else key in txn.covers


class OutcomesByKey:
    """The outlines of expired transactions, indexed by idempotency key and by gid number."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._buckets: dict[bytes, bytes] = {}
        self._places: dict[int, bytearray] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, number: int, row: Any, covered: str | None = None) -> None:
        """Add the outline of a transaction that has a key. `row` holds its fields, as `packed.row_of` returns them.

        covered: add it under this covered key instead. A transaction has one outline for each of its keys.
        """
        key, body_hash, flags, protocol, started_at, ended_at = outline_of(row)
        if covered is not None:
            key, body_hash = covered, b""
        self._add(number, key, body_hash, flags | (_SAGA if protocol == SAGA else 0), started_at, ended_at)

    def add_lost(self, number: int, key: str, at: int) -> None:
        """Keep the key of a transaction whose outcome was found to be unknown at the time `at`."""
        self._add(number, key, b"", _NO_OUTCOME, at, at)

    def _add(self, number: int, key: str, body_hash: bytes, flags: int, started_at: int, ended_at: int) -> None:
        place, rest = digest_of(key)
        started_at = min(max(started_at, 0), LAST_MS)
        took_ms = min(max(ended_at - started_at, 0), _LONGEST_MS)
        outline = _OUTLINE.pack(rest[:_REST_BYTES], body_hash, flags, number, started_at, took_ms)
        self._buckets[place] = self._buckets.get(place, b"") + outline
        self._note(number, place)

    def _note(self, number: int, place: bytes) -> None:
        self._places.setdefault(number >> _BITS, bytearray()).extend(_PLACE.pack(number & _MASK, place))
        self._count += 1

    def holder(self, key: str) -> Transaction | None:
        """The transaction that this key names."""
        bucket, at = self._locate(key)
        return None if at < 0 else self._read(bucket, at)

    def lost_holder(self, key: str) -> Gid | None:
        """The transaction that this key names, if its outcome is unknown."""
        bucket, at = self._locate(key)
        if at < 0:
            return None
        _rest, _hash, flags, number, _started_at, _took_ms = _OUTLINE.unpack_from(bucket, at)
        return Gid.of_number(self._cluster, number) if flags & _NO_OUTCOME else None

    def _locate(self, key: str) -> tuple[bytes, int]:
        place, rest = digest_of(key)
        bucket = self._buckets.get(place, b"")
        return bucket, _find(bucket, rest[:_REST_BYTES], 0, _OUTLINE.size)

    def get(self, number: int) -> Transaction | None:
        """The transaction of this number."""
        places = self._places.get(number >> _BITS)
        at = -1 if places is None else _find(places, (number & _MASK).to_bytes(2, "little"), 0, _PLACE.size)
        if places is None or at < 0:
            return None
        bucket = self._buckets[bytes(places[at + 2 : at + _PLACE.size])]
        return self._read(bucket, _find_number(bucket, number))

    def _read(self, bucket: bytes, at: int) -> Transaction | None:
        _rest, body_hash, flags, number, started_at, took_ms = _OUTLINE.unpack_from(bucket, at)
        if flags & _NO_OUTCOME:
            return None
        gid = Gid.of_number(self._cluster, number)
        return Transaction(
            gid=str(gid),
            protocol=SAGA if flags & _SAGA else DEFAULT_PROTOCOL,
            epoch=gid.epoch,
            branches=(),
            timeout_ms=0,
            started_at=started_at,
            body_hash=body_hash,
            decision=Decision.COMMIT if flags & COMMIT else Decision.ABORT,
            reason=_NO_MORE_KNOWN,
            retryable=bool(flags & RETRYABLE),
            ended_at=started_at + took_ms,
        )

    # -------------------------------------------------------------------------------------------- forgetting

    def ascending(self) -> Iterator[tuple[int, int]]:
        """Numbers, and when each began, the oldest first."""
        for chunk in sorted(self._places):
            for low, place in sorted(_PLACE.iter_unpack(self._places[chunk])):
                number, bucket = chunk << _BITS | low, self._buckets[place]
                yield number, _OUTLINE.unpack_from(bucket, _find_number(bucket, number))[4]

    def forget(self, last: int) -> None:
        """Forget all that are numbered at most `last`."""
        for chunk in sorted(self._places):
            if chunk << _BITS > last:
                return
            left = bytearray()
            for low, place in _PLACE.iter_unpack(self._places.pop(chunk)):
                if chunk << _BITS | low > last:
                    left += _PLACE.pack(low, place)
                else:
                    self._remove(chunk << _BITS | low, place)
            if left:
                self._places[chunk] = left

    def _remove(self, number: int, place: bytes) -> None:
        bucket = self._buckets.pop(place)
        at = _find_number(bucket, number)
        if len(bucket) > _OUTLINE.size:
            self._buckets[place] = bucket[:at] + bucket[at + _OUTLINE.size :]
        self._count -= 1

    # -------------------------------------------------------------------------------------------- snapshots

    def freeze(self) -> dict[bytes, bytes]:
        """Capture the current state, which `pieces_of` can encode on any thread."""
        return self._buckets.copy()

    def feed(self, plain: Any, last: int) -> None:
        """Decode one snapshot piece, in which no number may exceed `last`.

        Raises `Malformed`, or a built-in error for a value of the wrong shape.
        """
        for place, outlines in plain:
            if type(place) is not bytes or len(place) != 2:
                raise Malformed("invalid bucket of idempotency keys")
            if type(outlines) is not bytes or len(outlines) % _OUTLINE.size:
                raise Malformed("invalid list of retained outcomes")
            for _rest, _hash, flags, number, started_at, _took_ms in _OUTLINE.iter_unpack(outlines):
                if number > last or flags > _FLAGS or started_at > LAST_MS:
                    raise Malformed("invalid retained outcome")
                self._note(number, place)
            self._buckets[place] = self._buckets.get(place, b"") + outlines

    def copy(self) -> OutcomesByKey:
        """An independent copy."""
        copy = OutcomesByKey(self._cluster)
        copy._buckets, copy._count = self._buckets.copy(), self._count
        copy._places = {chunk: places.copy() for chunk, places in self._places.items()}
        return copy


def pieces_of(buckets: dict[bytes, bytes]) -> Iterator[bytes]:
    """Encode what `OutcomesByKey.freeze` returned."""
    held: list[tuple[bytes, bytes]] = []
    size = 0
    for place, part in _parts(buckets):
        held.append((place, part))
        size += len(part)
        if size >= PIECE_BYTES // 2:
            yield to_msgpack({"outlines": held})
            held, size = [], 0
    if held:
        yield to_msgpack({"outlines": held})


def _parts(buckets: dict[bytes, bytes]) -> Iterable[tuple[bytes, bytes]]:
    most = PIECE_BYTES // 2 // _OUTLINE.size * _OUTLINE.size
    for place in sorted(buckets):
        bucket = buckets[place]
        for at in range(0, len(bucket), most):
            yield place, bucket[at : at + most]


def _find(packed: bytes | bytearray, part: bytes, offset: int, size: int) -> int:
    """The position of the `size`-byte item that has `part` at `offset`, or -1 if there is none."""
    at = packed.find(part)
    while at >= 0 and at % size != offset:
        at = packed.find(part, at + 1)
    return at - offset if at >= 0 else -1


def _find_number(bucket: bytes, number: int) -> int:
    return _find(bucket, number.to_bytes(8, "little"), _NUMBER_AT, _OUTLINE.size)
