"""The encoding of a ledger's state, used for snapshots and for the files that `outlast backup` writes.

    head     [version, level, cluster, epoch, leader, floor, participants, count of transactions]
    more     optional {name: value} sections: the state of a restore; the log time;
             {"outlines": [[bucket, packed outlines], ...]}, in as many pieces as needed;
             {"past": ...}, one piece for each chunk of the history
    rows     [[number, packed bytes or the record of an unfinished transaction], ...], in as many pieces as needed;
             a piece exceeds `PIECE_BYTES` only if it is a single row

Whatever later versions add, the first piece starts with the format version and (from version 2 on) the level, so this
version can always recognize a newer snapshot. Keys are not stored separately: each transaction holds its own.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from json import detect_encoding
from typing import Any, Final

import msgpack
from msgspec import Raw

from outlast.cluster.replication.log import NeedsNewer

from ..config import valid_url
from ..levels import OLDEST, OPERATION_LISTS, TOPICS, level_of_name
from ..protocol.messages import Gid
from ..protocol.registry import PROTOCOLS, SAGA
from ..protocol.transaction import Branch, StepKind, Transaction, sparing
from ..reading.json_text import MAX_NESTING, Malformed, json_value, nested_too_deeply
from ..reading.names import fault_of, valid_participant
from ..wire import to_msgpack
from .backup_file import PIECE_BYTES
from .compressed_results import repaired, result_of
from .packed import held_covers_of, is_row, key_and_kept, protocol_and_results, row_of
from .record_codec import Newer, RecordCodec
from .rows import Keys, Rows, rows_of
from .verdicts import Participant, all_operations, all_topics

STATE_VERSION: Final = 2
"""The version of snapshots. A cluster of level 1 writes version 1, without levels, for older software to read."""
_STATE_VERSION_OF_LEVEL_1: Final = 1
_NUMBERS: Final = 1 << 64
"""All numbers of gids are below this."""
RECORDS: Final = RecordCodec(Transaction, Branch, Participant)

# ------------------------------------------------------------------------------------------------ writing


def head_piece(level: int, rest: list[Any], participants: dict[str, Participant], count: int) -> list[Any]:
    """The values of the first piece; rest: cluster, epoch, leader, floor."""
    return [
        *([_STATE_VERSION_OF_LEVEL_1] if level == OLDEST else [STATE_VERSION, level]),
        *rest,
        [RECORDS.to_plain(participant) for participant in participants.values()],
        count,
    ]


def row_pieces(chunks: list[Any], unfinished: dict[int, Transaction], most: int = PIECE_BYTES) -> Iterator[bytes]:
    """Encode what `Rows.freeze` returned, and empty `chunks`. most: bytes of rows in a piece, unless it is one row."""
    chunks.reverse()
    while chunks:
        # The chunks are released one after the other: freeing a million rows at once takes time.
        place, chunk = chunks.pop()
        held: list[Any] = []
        size = 0
        for number, packed in rows_of(place, chunk):
            row = packed if packed is not None else Raw(to_msgpack(RECORDS.to_plain(unfinished[number])))
            if held and size + len(row) > most:
                yield to_msgpack(held)
                held, size = [], 0
            held.append([number, row])
            size += len(row)
        yield to_msgpack(held)


# ------------------------------------------------------------------------------------------------ reading


class OtherCluster(Malformed):
    """The state belongs to a cluster with another name."""

    def __init__(self, cluster: str) -> None:
        super().__init__("the data belongs to another cluster")
        self.cluster = cluster


def read_head(piece: bytes, understands: int) -> tuple[int, list[Any]]:
    """Return the level and the rest of the first piece. Raises `Malformed`, `NeedsNewer`, or a decoding error."""
    version, *head = msgpack.unpackb(piece)
    if version == _STATE_VERSION_OF_LEVEL_1:
        return OLDEST, head
    if type(version) is not int or version < 1 or not head or type(head[0]) is not int:
        raise Malformed("the snapshot has no valid format version")
    level: int = head[0]
    if level > understands:
        raise NeedsNewer(works_at(level, understands))
    if version > STATE_VERSION:
        raise Newer(f"format version {version}")
    if level <= OLDEST:
        raise Malformed("the snapshot's level does not match its format version")
    return level, head[1:]


def participants_of(plain: Any) -> dict[str, Participant]:
    """The participants in the first piece, by name. Raises `Malformed`, or a decoding error."""
    participants = [RECORDS.from_plain(item) for item in plain]
    if not all(isinstance(participant, Participant) for participant in participants):
        raise Malformed("invalid record among the participants")
    return {participant.name: participant for participant in participants}


def refuse_strange_participants(participants: Iterable[Participant], level: int) -> None:
    """Raise `Malformed` unless every participant could have been registered at this level."""
    for participant in participants:
        if (fault := fault_of(participant.name)) is not None:
            raise Malformed(f"a participant cannot be called {fault}")
        if level_of_name(participant.name) > level:
            raise Malformed(f"the participant name {participant.name!r} is not allowed at level {level}")
        if not valid_url(participant.url):
            raise Malformed(f"participant {participant.name} has the invalid URL {participant.url!r:.100}")
        topics = participant.topics
        if topics and (level < TOPICS or topics != all_topics(None, topics) or not all(map(valid_participant, topics))):
            raise Malformed(f"participant {participant.name} has invalid topics: {topics!r:.100}")
        operations = participant.operations
        if operations and (level < OPERATION_LISTS or operations != all_operations(None, operations)):
            raise Malformed(f"participant {participant.name} has invalid operations: {operations!r:.100}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """Validates untrusted rows from a backup. participants: the registered names; last: the highest valid number."""

    cluster: str
    level: int
    last: int
    participants: Collection[str]

    def refuse_strange_row(self, number: int, packed: bytes, row: Any) -> None:
        """Raise `Malformed`, or a decoding error, unless `pack` can have written this row."""
        self._refuse_strange_number(number)
        if not is_row(packed, row):
            raise Malformed("invalid row for an ended transaction")
        protocol, results = protocol_and_results(row)
        _refuse_strange_parts(protocol, results)

    def refuse_strange_transaction(self, number: int, txn: Transaction) -> None:
        """Raise `Malformed` unless a ledger can have stored this unfinished transaction."""
        gid = self._refuse_strange_number(number)
        if txn.ended_at is not None:
            raise Malformed("an ended transaction is stored as unfinished")
        texts = (text for branch in txn.branches for text in (branch.payload, result_of(branch)))
        _refuse_strange_parts(txn.protocol, [text for text in texts if text is not None])
        named = {branch.participant for branch in txn.branches if branch.kind is not StepKind.WAIT}
        if not named.issubset(self.participants):
            raise Malformed(f"a branch of {gid} refers to a participant that is not registered")
        names = [branch.name for branch in txn.branches]
        if not all(valid_participant(name) and level_of_name(name) <= self.level for name in names):
            raise Malformed(f"a branch of {gid} has an invalid name")  # no participant would take it
        if (txn.gid, txn.epoch) != (str(gid), gid.epoch):
            raise Malformed(f"transaction {txn.gid!r:.100} is stored under the number of {gid}")

    def _refuse_strange_number(self, number: int) -> Gid:
        gid = Gid.of_number(self.cluster, number)
        if number > self.last or Gid.parse(str(gid)) is None:
            raise Malformed("a row number does not correspond to a valid gid")
        return gid


def restore_rows(
    rows: Any,
    table: Rows,
    unfinished: dict[int, Transaction],
    keys: Keys,
    kept: set[int],
    bounds: Bounds | None = None,
) -> None:
    """Add the rows of one piece to the four collections. Raises `Malformed`, or a decoding error.

    bounds: given for a backup, to accept only rows that a ledger would have written.
    """
    last = table.highest
    for number, row in rows:
        if type(number) is not int or not last < number < _NUMBERS:
            raise Malformed("a row number is invalid or out of order")
        last = number
        if isinstance(row, bytes):
            fields = row_of(row)
            if bounds is not None:
                bounds.refuse_strange_row(number, row, fields)
            table[number] = row
            key, is_kept = key_and_kept(fields)
            covers = held_covers_of(row)
        else:
            txn = RECORDS.from_plain(row)
            if not isinstance(txn, Transaction):
                raise Malformed("invalid record among the transactions")
            if bounds is not None:
                bounds.refuse_strange_transaction(number, txn)
            table[number], unfinished[number] = None, sparing(txn) if txn.protocol == SAGA else txn
            key, is_kept = txn.key, txn.kept
            covers = txn.held_covers
        if is_kept:
            kept.add(number)
        for each in covers if key is None else (key, *covers):
            if type(each) is not str:
                raise Malformed("an idempotency key is not a string")
            keys[each] = number


def _refuse_strange_parts(protocol: str, texts: Iterable[bytes]) -> None:
    """Check the protocol and JSON texts of a transaction from a backup, ended or not. Raises `Malformed`."""
    if protocol not in PROTOCOLS:
        raise Newer(f"a transaction of the unknown protocol {protocol!r:.40}")
    for text in texts:
        _refuse_strange_json(text)


def _refuse_strange_json(text: bytes) -> None:
    """Check JSON against a fixed depth limit, because the available stack differs between replicas and over time."""
    if detect_encoding(text) != "utf-8":
        raise Malformed("JSON that is not encoded in UTF-8")  # which could hide brackets
    if nested_too_deeply(text):
        raise Malformed(f"JSON that is nested more than {MAX_NESTING} levels deep")
    json_value(repaired(text))


def renamed(stored: str, configured: str) -> str:
    """The error message of a node whose data was written under another cluster name."""
    return (
        f"this node's data belongs to the cluster {stored!r:.40}, but its configuration says {configured!r}. A cluster "
        "cannot be renamed. Correct the setting `cluster`, or start a new cluster on empty data directories"
    )


def works_at(level: int, understands: int) -> str:
    """The error message of a node that stops because it does not support the cluster's level."""
    return needs_newer(f"this cluster is at level {level}", understands)


def needs_newer(what: str, understands: int) -> str:
    """The error message of a node that needs an upgrade: what it found, and what to do."""
    return (
        f"{what}, but this version supports only up to level {understands}: install the version that the other nodes "
        "run (`outlast help OPERATIONS`); nothing was changed"
    )
