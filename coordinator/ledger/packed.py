"""Packs ended transactions into bytes, which take a third of the memory and cost the garbage collector nothing.

    [ended_at, started_at, decided_at, flags, timeout_ms, protocol, reason, key, body_hash, branches,
     acknowledged_at, covers]

The gid and epoch follow from the row's number in the table, and unset fields after `branches` are omitted. The end
time comes first, so a scan for expired rows reads only a few bytes of each. Only integers precede the flags, so the
state of thousands of rows can be checked without unpacking them. Snapshots store rows unchanged.
"""

from operator import attrgetter
from typing import Any, Final

import msgpack
import msgspec
from msgspec.structs import astuple

from ..protocol.messages import Gid
from ..protocol.transaction import Branch, Decision, StepKind, Transaction, VoteKind
from ..wire import to_msgpack
from .compressed_results import expanded

COMMIT, RETRYABLE, _KEPT, _INCOMPLETE, _HAZARD = 1, 2, 4, 8, 16
_INTEGER_BYTES: Final = bytes(
    {0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9}.get(first, 1) for first in range(256)
)
"""Length of a packed integer, by its first byte. Small ones, and nil, are that byte alone."""
_LONG: Final = 0xCF
"""The first byte of a packed 8-byte integer, such as a timestamp."""
_FLAGS: Final = 3
_PROTOCOL: Final = 5
_KEY: Final = 7
_HASH_BYTES: Final = 16
_NIL: Final = b"\xc0"
_BRANCHES: Final = 9
_COVERS: Final = 11
"""Positions of fields in a row."""
_RESULT: Final = 5
_COMPRESSED: Final = 10
"""Positions of fields in a branch."""
_COMMITTED: Final = Decision.COMMIT
_RESOLVED: Final = (None, _COMMITTED, Decision.ABORT)
_VOTES: Final = (None, VoteKind.PREPARED, VoteKind.READ_ONLY, VoteKind.REFUSED, VoteKind.DONE, VoteKind.UNDONE)
_KINDS: Final = (None, *StepKind)
_PREPARED: Final = VoteKind.PREPARED
_more: Final = attrgetter(
    *("reason", "retryable", "result", "contradiction", "resolved", "resolved_at", "note", "compressed"),
    *("kind", "after"),
)
_NO_MORE: Final = (None, False, None, None, None, None, None, None, None, ())
"""The defaults of the branch fields after vote and participant, which are omitted from the row."""

_ROW_HEADS: Final = (b"\x9a", b"\x9b", b"\x9c")
"""The first byte of a row: a list of 10, 11 or 12."""
_INT, _TEXT, _BYTES = (int,), (str, type(None)), (bytes, type(None))
_MAYBE_INT: Final = (int, type(None))
_ROW_TYPES: Final = (_INT, _INT, _MAYBE_INT, _INT, _INT, (str,), _TEXT, _TEXT, _BYTES, (list,), _MAYBE_INT, (list,))
_BRANCH_TYPES: Final = (
    (str,), _MAYBE_INT, _TEXT, _TEXT, (bool, type(None)), _BYTES, _TEXT, _MAYBE_INT, _MAYBE_INT, _TEXT, _BYTES,
    _MAYBE_INT, (list, type(None)),
)  # fmt: skip
_Head: Final = msgspec.defstruct("_Head", [f"field_{at}" for at in range(_BRANCHES)], array_like=True)
"""The fields before the branches."""
_decode_head: Final = msgspec.msgpack.Decoder(_Head).decode


def row_of(packed: bytes) -> Any:
    """The fields of a row, unchecked. Corrupt bytes raise the decoder's errors."""
    return msgpack.unpackb(packed)


def head_of(packed: bytes) -> tuple[Any, ...]:
    """Like `row_of`, but only the fields before the branches, which takes half the time."""
    return astuple(_decode_head(packed))


def is_row(packed: bytes, row: Any) -> bool:
    """Whether `pack` can have written these bytes. `row` is the result of `row_of(packed)`."""
    return (
        packed[:1] in _ROW_HEADS
        and all(type(value) in types for value, types in zip(row, _ROW_TYPES, strict=False))
        and 0 <= row[_FLAGS] <= COMMIT | RETRYABLE | _KEPT | _INCOMPLETE | _HAZARD
        and all(type(branch) is list and _is_branch(branch) for branch in row[_BRANCHES])
        and all(type(key) is str for key in covers_in(row))
    )


def _is_branch(branch: list[Any]) -> bool:
    """Whether `_pack_branch` can have written this."""
    return (
        0 < len(branch) <= len(_BRANCH_TYPES)
        and all(type(value) in types for value, types in zip(branch, _BRANCH_TYPES, strict=False))
        and (len(branch) < 2 or (branch[1] or 0) in range(len(_VOTES)))
        and (len(branch) < 8 or (branch[7] or 0) in range(len(_RESOLVED)))
        and (len(branch) < 12 or (branch[11] or 0) in range(len(_KINDS)))
        and (len(branch) < 13 or all(type(name) is str for name in branch[12]))
    )


def pack(txn: Transaction) -> bytes:
    """A transaction that has ended, as a row."""
    flags = (COMMIT if txn.decision is _COMMITTED else 0) | (RETRYABLE if txn.retryable else 0)
    if txn.incomplete:
        flags |= _INCOMPLETE
    if txn.hazard:
        flags |= _HAZARD
    row: list[Any] = [
        txn.ended_at,
        txn.started_at,
        txn.decided_at,
        flags | _KEPT if txn.kept else flags,
        txn.timeout_ms,
        txn.protocol,
        txn.reason,
        txn.key,
        txn.body_hash,
        [_pack_branch(branch) for branch in txn.branches],
    ]
    if txn.covers:
        row += (txn.acknowledged_at, txn.covers)
    elif txn.acknowledged_at is not None:
        row.append(txn.acknowledged_at)
    return to_msgpack(row)


def _pack_branch(branch: Branch) -> list[Any]:
    participant = None if branch.participant == branch.name else branch.participant
    if branch.vote is _PREPARED and _more(branch) == _NO_MORE:  # nearly always
        return [branch.name, 1] if participant is None else [branch.name, 1, participant]
    row = [
        branch.name,
        _VOTES.index(branch.vote),
        participant,
        branch.reason,
        branch.retryable,
        branch.result,
        branch.contradiction,
        _RESOLVED.index(branch.resolved) or None,
        branch.resolved_at,
        branch.note,
        branch.compressed,
        _KINDS.index(branch.kind) or None,
        list(branch.after) or None,
    ]
    while row[-1] is None or row[-1] is False:
        row.pop()
    return row


def unpack(cluster: str, number: int, packed: bytes) -> Transaction:
    """The inverse of `pack`. `number` is the number of the transaction's gid."""
    row = msgpack.unpackb(packed)
    ended_at, started_at, decided_at, flags, timeout_ms, protocol, reason, key, body_hash, branches = row[:10]
    gid = Gid.of_number(cluster, number)
    return Transaction(
        gid=str(gid),
        protocol=protocol,
        epoch=gid.epoch,
        branches=tuple(_unpack_branch(branch) for branch in branches),
        timeout_ms=timeout_ms,
        started_at=started_at,
        key=key,
        body_hash=body_hash,
        decision=Decision.COMMIT if flags & COMMIT else Decision.ABORT,
        reason=reason,
        retryable=bool(flags & RETRYABLE),
        decided_at=decided_at,
        ended_at=ended_at,
        acknowledged_at=row[10] if len(row) > 10 else None,
        incomplete=bool(flags & _INCOMPLETE),
        covers=covers_in(row),
        hazard=bool(flags & _HAZARD),
    )


def _unpack_branch(row: list[Any]) -> Branch:
    row = row + [None] * (len(_BRANCH_TYPES) - len(row))
    name, vote, participant, reason, retryable, result, contradiction, resolved, resolved_at, note = row[:10]
    compressed, kind, after = row[10:]
    return Branch(
        name=name,
        participant=participant if participant is not None else name,
        vote=_VOTES[vote or 0],
        reason=reason,
        retryable=bool(retryable),
        result=result,
        contradiction=contradiction,
        resolved=_RESOLVED[resolved or 0],
        resolved_at=resolved_at,
        note=note,
        compressed=compressed,
        kind=_KINDS[kind or 0],
        after=tuple(after or ()),
    )


def is_committed(packed: bytes) -> bool:
    """Whether it was committed; reads only the flags."""
    at = 1  # after the length of the row
    for _date in ("ended_at", "started_at", "decided_at"):
        at += _INTEGER_BYTES[packed[at]]
    return bool(packed[at] & COMMIT)


def ended_at_of(packed: bytes) -> int:
    """When it ended; reads only the first bytes."""
    if packed[1] == _LONG:  # nearly always
        return int.from_bytes(packed[2:10])
    unpacker = msgpack.Unpacker()
    unpacker.feed(packed[:16])
    unpacker.read_array_header()
    ended_at: int = unpacker.unpack()
    return ended_at


def started_at_of(packed: bytes) -> int:
    """When it began; reads only the first bytes."""
    if packed[1] == packed[10] == _LONG:
        return int.from_bytes(packed[11:19])
    unpacker = msgpack.Unpacker()
    unpacker.feed(packed[:24])
    unpacker.read_array_header()
    unpacker.skip()
    started_at: int = unpacker.unpack()
    return started_at


def dates_of(packed: bytes) -> tuple[int, int | None, bool]:
    """When it began and was decided, and whether it was committed; reads only the first bytes."""
    unpacker = msgpack.Unpacker()
    unpacker.feed(packed[:38])
    unpacker.read_array_header()
    unpacker.skip()
    started_at, decided_at, flags = unpacker.unpack(), unpacker.unpack(), unpacker.unpack()
    return started_at, decided_at, bool(flags & COMMIT)


def key_and_kept(row: Any) -> tuple[Any, bool]:
    """The idempotency key, whose type is not checked, and whether the transaction is kept for an operator."""
    return row[_KEY], bool(row[_FLAGS] & _KEPT)


def covers_in(row: Any) -> tuple[Any, ...]:
    """The covered keys in a whole row, whose type is not checked."""
    return tuple(row[_COVERS]) if len(row) > _COVERS else ()


def held_covers_of(packed: bytes) -> tuple[Any, ...]:
    """`Transaction.held_covers`. A row without covered keys is recognized by its first byte."""
    return covers_in(row_of(packed)) if packed.startswith(_ROW_HEADS[-1]) and is_committed(packed) else ()


def outline_of(row: Any) -> tuple[str, bytes, int, str, int, int]:
    """The fields that an outline retains: key, request hash, flags, protocol, start and end."""
    ended_at, started_at, _decided_at, flags, _timeout_ms, protocol, _reason, key, body_hash = row[:_BRANCHES]
    return key, body_hash or b"", flags & (COMMIT | RETRYABLE), protocol, started_at, ended_at


def without(packed: bytes, value: str | bytes | None) -> bytes:
    """Replace this text or hash in the row with nil. Short values stay, because they could match a timestamp."""
    return packed if value is None or len(value) < _HASH_BYTES else packed.replace(to_msgpack(value), _NIL, 1)


def protocol_and_results(row: Any) -> tuple[str, list[bytes]]:
    """The protocol, and the results of the branches, of a row that passed `is_row`. Raises `Malformed`."""
    branches = row[_BRANCHES]
    plain = [branch[_RESULT] for branch in branches if len(branch) > _RESULT and branch[_RESULT] is not None]
    packed = [branch[_COMPRESSED] for branch in branches if len(branch) > _COMPRESSED]
    return row[_PROTOCOL], plain + [expanded(result) for result in packed if result is not None]
