"""The file format of backups: `GET /v1/backup` streams such a file, and `POST /v1/restore` accepts one.

    magic 8 | format 4
    kind 1 | length 4 | payload | CRC 4        as many frames as there are

The first frame is the header (`H`), a msgpack map. It is followed by the pieces (`P`) of `Ledger.snapshot`, split so
that each fits into one log command. The last frame is the trailer (`T`), a map with the number of pieces and their
digest. Integers are unsigned and little-endian. Each frame's CRC-32 covers its kind, length and payload, so corruption
can be located; a truncated file is recognized by its missing trailer.

The digest is a hash chain: each link is the SHA-256 of the previous link and the piece. Replicas receive the pieces one
by one, and need to keep only the last link, even in a snapshot taken midway.
"""

import hashlib
import reprlib
import struct
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from ..protocol.messages import Gid
from ..protocol.transaction import LAST_MS
from ..reading.json_text import Malformed
from ..reading.names import valid_name

MAGIC: Final = b"outlcopy"
FORMAT: Final = 1
PIECE_BYTES: Final = 256 << 10
"""Pieces are cut to about this size; a single transaction that is larger stays whole."""

NO_DIGEST: Final = b""
"""The digest before the first piece."""

_HEAD: Final = struct.Struct("<8sI")
_FRAME: Final = struct.Struct("<cI")
_CRC: Final = struct.Struct("<I")
_HEADER, _PIECE, _TRAILER = b"H", b"P", b"T"
_FRAME_BYTES_MAX: Final = 64 << 20


class CopyBroken(Malformed):
    """The file is not a backup, or is corrupt or incomplete. The message says what is wrong, and where."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyHeader:
    """Metadata about a backup and the cluster that it was taken from.

    level: the cluster's log level.
    epoch: the latest epoch that had begun.
    generation: the cluster's generation; see `NodeConfig`.
    made_at: milliseconds since 1970.
    transactions, undecided: the number of transactions in the table, including ended ones, and of undecided ones.
    newest: the highest gid, or None if there are no transactions.
    certain: False for a backup of one node's data directory, which holds only entries known to be committed.
    """

    cluster: str
    level: int
    epoch: int
    generation: int
    made_at: int
    transactions: int
    undecided: int
    newest: str | None
    certain: bool = True

    def to_plain(self) -> dict[str, Any]:
        """The header as the file and the API show it."""
        return {name: getattr(self, name) for name in self.__slots__}

    @classmethod
    def of(cls, plain: object) -> CopyHeader:
        """The inverse of `to_plain`. Raises `CopyBroken`. Fields added by later versions are ignored."""
        if not isinstance(plain, dict):
            raise CopyBroken("the backup header is not a map")
        values: dict[str, Any] = {}
        for name, kinds in _HEADER_TYPES.items():
            value = plain.get(name)
            # The highest timestamp also serves as a generous bound for counts and epochs.
            if type(value) not in kinds or (type(value) is int and not 0 <= value <= LAST_MS):
                raise CopyBroken(f"the backup header has an invalid {name}: {reprlib.repr(value):.60}")
            values[name] = value
        if not valid_name(values["cluster"]) or (values["newest"] is not None and Gid.parse(values["newest"]) is None):
            raise CopyBroken("the backup header has an invalid cluster name or transaction ID")
        return cls(**values)


_HEADER_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "cluster": (str,),
    "level": (int,),
    "epoch": (int,),
    "generation": (int,),
    "made_at": (int,),
    "transactions": (int,),
    "undecided": (int,),
    "newest": (str, type(None)),
    "certain": (bool,),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyTrailer:
    """The last frame of a backup: the number of pieces, and the last link of their hash chain."""

    pieces: int
    digest: bytes


def chained(digest: bytes, piece: bytes) -> bytes:
    """The next link of the chain."""
    return hashlib.sha256(digest + piece).digest()


def cut(pieces: Iterable[bytes], most: int = PIECE_BYTES) -> Iterator[bytes]:
    """The pieces of a snapshot, with lists of rows split until each is small, or is one row."""
    for number, piece in enumerate(pieces):
        rows = msgpack.unpackb(piece) if number and len(piece) > most else None
        if not isinstance(rows, list):
            yield piece
            continue
        held: list[bytes] = []
        size = 0
        for row in rows:
            packed = msgpack.packb(row)
            if held and size + len(packed) > most:
                yield _list_of(held)
                held, size = [], 0
            held.append(packed)
            size += len(packed)
        yield _list_of(held)


def _list_of(items: list[bytes]) -> bytes:
    packer = msgpack.Packer()
    head: bytes = packer.pack_array_header(len(items))
    return head + b"".join(items)


# ------------------------------------------------------------------------------------------------ writing


def written(header: CopyHeader, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of the file, part by part. The caller must have split `pieces` with `cut`."""
    yield _HEAD.pack(MAGIC, FORMAT) + _framed(_HEADER, msgpack.packb(header.to_plain()))
    digest, count = NO_DIGEST, 0
    for piece in pieces:
        digest = chained(digest, piece)
        count += 1
        yield _framed(_PIECE, piece)
    yield _framed(_TRAILER, msgpack.packb({"pieces": count, "digest": digest}))


def _framed(kind: bytes, payload: bytes) -> bytes:
    head = _FRAME.pack(kind, len(payload))
    return head + payload + _CRC.pack(zlib.crc32(payload, zlib.crc32(head)))


# ------------------------------------------------------------------------------------------------ reading


class CopyReader:
    """Reads a backup incrementally: `feed` returns the complete pieces, and `end` checks that none is missing.

    most: the maximum size of a frame, in bytes.
    """

    def __init__(self, most: int = _FRAME_BYTES_MAX) -> None:
        self.header: CopyHeader | None = None
        self.trailer: CopyTrailer | None = None
        self.pieces = 0
        self.size = 0
        """Bytes taken so far."""
        self._most = most
        self._rest = bytearray()
        self._begun = False
        self._digest = NO_DIGEST

    def feed(self, data: bytes) -> list[bytes]:
        """The pieces that are complete now, each verified. Raises `CopyBroken`."""
        self.size += len(data)
        self._rest += data
        found: list[bytes] = []
        if not self._begun:
            if len(self._rest) < _HEAD.size:
                return found
            magic, kind = _HEAD.unpack_from(self._rest)
            if magic != MAGIC:
                raise CopyBroken("the file is not an Outlast backup")
            if kind != FORMAT:
                raise CopyBroken(f"the backup has format {kind}, but this version reads only format {FORMAT}")
            del self._rest[: _HEAD.size]
            self._begun = True
        at = 0
        while len(self._rest) - at >= _FRAME.size:
            kind, length = _FRAME.unpack_from(self._rest, at)
            if kind not in (_HEADER, _PIECE, _TRAILER) or length > self._most:
                raise CopyBroken(f"damaged at byte {self._offset(at)}: no valid frame starts there")
            end = at + _FRAME.size + length + _CRC.size
            if len(self._rest) < end:
                break
            (check,) = _CRC.unpack_from(self._rest, end - _CRC.size)
            if check != zlib.crc32(memoryview(self._rest)[at : end - _CRC.size]):
                raise CopyBroken(f"damaged between bytes {self._offset(at)} and {self._offset(end)}")
            payload = bytes(memoryview(self._rest)[at + _FRAME.size : end - _CRC.size])
            if self._take(kind, payload, self._offset(at)):
                found.append(payload)
            at = end
        del self._rest[:at]
        if self.trailer is not None and self._rest:
            raise CopyBroken(f"unexpected data after the end of the backup, at byte {self._offset(0)}")
        return found

    def _offset(self, at: int) -> int:
        return self.size - len(self._rest) + at

    def _take(self, kind: bytes, payload: bytes, offset: int) -> bool:
        """Read one frame; True if it is a piece."""
        if self.trailer is not None:
            raise CopyBroken(f"unexpected data after the end of the backup, at byte {offset}")
        if (kind == _HEADER) != (self.header is None):
            raise CopyBroken(f"missing or duplicate header at byte {offset}")
        if kind == _PIECE:
            self.pieces += 1
            self._digest = chained(self._digest, payload)
            return True
        try:
            plain = msgpack.unpackb(payload)
        except (ValueError, msgpack.exceptions.UnpackException) as error:
            raise CopyBroken(f"not msgpack at byte {offset}: {error}") from error
        if kind == _HEADER:
            self.header = CopyHeader.of(plain)
            return False
        if not isinstance(plain, dict) or plain.get("pieces") != self.pieces or plain.get("digest") != self._digest:
            raise CopyBroken(f"the trailer does not match the {self.pieces} pieces that were read")
        self.trailer = CopyTrailer(pieces=self.pieces, digest=self._digest)
        return False

    def end(self) -> tuple[CopyHeader, CopyTrailer]:
        """Finish after the last part. Raises `CopyBroken` if the backup is incomplete."""
        if self.header is None or self.trailer is None:
            raise CopyBroken(f"the backup is truncated after {self.size} bytes")
        return self.header, self.trailer
