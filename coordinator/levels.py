"""Log levels: the format versions that make rolling upgrades possible.

A *level* is a number that stands for a set of log entry types and stored fields. Software that understands a level also
understands all lower levels. The cluster's level is part of its replicated state. It starts at 1 and only rises, and
nothing of a higher level is written until every node understands it. A cluster can therefore be upgraded node by node
without downtime, and every node can be rolled back until the level rises.

    level 1   everything that existed before levels were introduced
    level 2   `Raised`, and all entry types added with it
    level 3   `COMPRESSED_RESULTS`, `ANY_ORDER`, `Dated`
    level 4   `WIDE_NAMES`
    level 5   sagas: the protocol, `Progressed`, `Closing`
    level 6   `LASTING_KEYS`, `STARTED_PIVOTS`
    level 7   `TOPICS`
    level 8   `RETRIED_ERRORS`, `HISTORY`
    level 9   `MEMBERS`
    level 10  `MISSING_RECORDS`, `ALL_CLIENT_KEYS`, `OPERATION_LISTS`, `NAMED_PARTICIPANTS`, `COVERED_KEYS`,
              `REBASED_WAITS`, `SINGLE_NODE_SNAPSHOTS`, `KEYS_WITHOUT_OUTCOME`, `HAZARDS`, `LOST_RESULTS`,
              `DROPPED_SAGAS`, `LATE_CANCELLATIONS`

Each node announces its level at the start of every peer connection. Software that predates levels announces nothing,
and is treated as level 1. When the leader is connected to every voter and all of them understand a level above the
cluster's, the leader proposes `Raised`, with its `TookOver` entry or later. Once `Raised` is applied, the leader allows
the new entry types. The ledger rejects any that appear earlier, identically on every node.

To add an entry type, a field or a protocol, assign it a level here (tests enforce this). Use the newest level if that
has not been released yet, and a new level otherwise. Call `ClusterLevel.require` before proposing the entry. A new
field goes at the end of its record, with a default that means the same as the field's absence did. The default is
omitted from the encoding, so older software can still read the record. The meaning and type of an existing field never
change.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final, get_args, get_origin

from msgspec.structs import fields

from .protocol.entries import (
    Acknowledged,
    Beginning,
    Begun,
    BranchPlan,
    BranchVote,
    Closing,
    ContradictionSeen,
    CopyInstalled,
    CopyPiece,
    Dated,
    Decided,
    Ended,
    Enlisted,
    Entry,
    Forgotten,
    LostRangeNoted,
    Opened,
    Progressed,
    Raised,
    Reconciled,
    Registered,
    Resolved,
    Sealed,
    TookOver,
    Unregistered,
)
from .protocol.record import Record
from .reading.names import valid_name, valid_participant

OLDEST: Final = 1
NEWEST: Final = 10
"""The highest level that this software understands."""

COMPRESSED_RESULTS: Final = 3
"""From this level on, large results from participants are stored compressed."""

ANY_ORDER: Final = 3
"""From this level on, the stored hash of a request does not depend on the order of the fields in its payloads."""

WIDE_NAMES: Final = 4
"""From this level on, participant and branch names can contain capitals, underscores and dots (`reading/names.py`)."""

SAGAS: Final = 5
"""From this level on, sagas are available."""

LASTING_KEYS: Final = 6
"""From this level on, idempotency keys are retained longer than their transactions."""

STARTED_PIVOTS: Final = 6
"""From this level on, a pivot that is refused after it has started is compensated."""

TOPICS: Final = 7
"""From this level on, a participant's registration includes the topics that it subscribes to."""

RETRIED_ERRORS: Final = 8
"""From this level on, a saga can ask for steps to be retried after errors other than explicit refusals."""

HISTORY: Final = 8
"""From this level on, ended transactions move to a searchable history when they leave the transaction table."""

MEMBERS: Final = 9
"""From this level on, the log records the set of voters, which can change (`replication/voters/voter_set.py`)."""

MISSING_RECORDS: Final = 10
"""From this level on, the log records contradictions in sagas, and the reserved branches of aborted transactions."""

ALL_CLIENT_KEYS: Final = 10
"""From this level on, a client's key of the form `node-UUID` is retained normally (`ledger/generated_keys.py`)."""

OPERATION_LISTS: Final = 10
"""From this level on, a participant's registration includes the names of its operations."""

NAMED_PARTICIPANTS: Final = 10
"""From this level on, an application can name its participants when it begins a transaction."""

COVERED_KEYS: Final = 10
"""From this level on, a saga can hold the idempotency keys of others, as a batch of events does."""

REBASED_WAITS: Final = 10
"""From this level on, a saga's wait keeps its wall-clock due time across a restore (`ledger/found_sagas.py`)."""

KEYS_WITHOUT_OUTCOME: Final = 10
"""From this level on, an idempotency key stays taken if a restore cannot find the outcome of its transaction."""

HAZARDS: Final = 10
"""From this level on, a transaction that a restore settles without a participant's records is kept for an operator."""

LOST_RESULTS: Final = 10
"""From this level on, a restore marks the results of saga steps that it cannot recover, instead of using null."""

DROPPED_SAGAS: Final = 10
"""From this level on, a saga whose outcome a restore cannot find is never presumed aborted."""

LATE_CANCELLATIONS: Final = 10
"""From this level on, a second `Closing` records that someone has cancelled a saga that had already timed out."""

SINGLE_NODE_SNAPSHOTS: Final = 10
"""A single node compacts its log only if it may use this level, because older versions cannot read a trimmed log."""

ENTRY_LEVELS: Final[Mapping[type, int]] = {
    TookOver: 1,
    Begun: 1,
    BranchPlan: 1,
    Decided: 1,
    BranchVote: 1,
    ContradictionSeen: 1,
    Ended: 1,
    Registered: 1,
    Unregistered: 1,
    Forgotten: 1,
    Raised: 2,
    Opened: 2,
    Enlisted: 2,
    Sealed: 2,
    CopyPiece: 2,
    CopyInstalled: 2,
    Reconciled: 2,
    LostRangeNoted: 2,
    Resolved: 2,
    Acknowledged: 2,
    Dated: 3,
    Progressed: SAGAS,
    Closing: SAGAS,
}
"""The level of each kind of entry, or of a part of one."""

FIELD_LEVELS: Final[Mapping[tuple[type, str], int]] = {
    (BranchVote, "compressed"): COMPRESSED_RESULTS,
    (BranchVote, "started"): STARTED_PIVOTS,
    (BranchPlan, "kind"): SAGAS,
    (BranchPlan, "after"): SAGAS,
    (BranchPlan, "for_ms"): SAGAS,
    (Reconciled, "goes_on"): SAGAS,
    (Forgotten, "keys"): LASTING_KEYS,
    (Registered, "topics"): TOPICS,
    (Begun, "retry_errors"): RETRIED_ERRORS,
    (Forgotten, "history"): HISTORY,
    (Forgotten, "since"): HISTORY,
    (BranchVote, "reserved"): MISSING_RECORDS,
    (ContradictionSeen, "of_step"): MISSING_RECORDS,
    (Registered, "operations"): OPERATION_LISTS,
    (Opened, "named"): NAMED_PARTICIPANTS,
    (Opened, "opener"): NAMED_PARTICIPANTS,
    (Begun, "covers"): COVERED_KEYS,
    (Reconciled, "hazard"): HAZARDS,
}
"""Fields that were added to an existing entry or part. Any value other than the default requires the given level."""

NAMING_FIELDS: Final = frozenset(
    {
        (Registered, "name"),
        (BranchPlan, "name"),
        (BranchPlan, "participant"),
        (Enlisted, "branch"),
        (Enlisted, "participant"),
    }
)
"""Fields that introduce a new name into the state. Other name fields refer to a known name or have no effect."""

PROTOCOL_LEVELS: Final[Mapping[str, int]] = {"2pc": 1, "saga": SAGAS}
"""The level of each commit protocol, by name."""


def level_of_name(name: str) -> int:
    """The level that a cluster must work at before a participant or branch may have this name."""
    return OLDEST if valid_name(name) or not valid_participant(name) else WIDE_NAMES


def level_of(entry: Entry) -> int:
    """The level that a cluster must have reached before `entry` may be written to its log."""
    level = ENTRY_LEVELS[type(entry)]
    if isinstance(entry, Beginning):
        level = max(level, PROTOCOL_LEVELS.get(entry.protocol, level))
    return max(level, _level_of_fields(entry))


def _level_of_fields(record: Record) -> int:
    later, names, parts = _looked_at(type(record))
    level = max([since for name, default, since in later if getattr(record, name) != default], default=OLDEST)
    for name in names:
        level = max(level, level_of_name(getattr(record, name)))
    for name in parts:
        level = max([level, *map(_level_of_fields, getattr(record, name))])
    return level


@cache
def _looked_at(kind: type[Record]) -> tuple[Sequence[tuple[str, Any, int]], Sequence[str], Sequence[str]]:
    """The fields of a record type that can raise an entry's level.

    Returns three lists: the name, default and level of each field that was added later; the fields that introduce a
    name; and the fields whose parts have such fields. The result is cached, because every entry is checked and most
    types have no such fields.
    """
    later, names, parts = [], [], []
    for field in fields(kind):
        if (kind, field.name) in FIELD_LEVELS:
            later.append((field.name, field.default, FIELD_LEVELS[kind, field.name]))
        if (kind, field.name) in NAMING_FIELDS:
            names.append(field.name)
        part = get_args(field.type)[0] if get_origin(field.type) is tuple else None
        if isinstance(part, type) and issubclass(part, Record) and any(_looked_at(part)):
            parts.append(field.name)
    return later, names, parts
