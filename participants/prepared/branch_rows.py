"""Decodes the rows of `outlast_branches`, and combines them with the list of prepared branches, on any database."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from outlast.coordinator.protocol.messages import Gid

from ..manager import BranchId, KnownBranch
from ..rules.branch import CUT_SHORT, BranchRecord, State, reported_state

RESERVED: Final = "outlast.reserved"
"""The reason in a branch's row, while its reservation is neither confirmed nor cancelled."""

ENDING: Final = "outlast.ending"
"""The reason in a branch's row while its confirm or cancel function is running."""

NOTHING: Final = "null"
"""The result in the row of a reservation whose operation has returned nothing."""

ENDED: Final = "(state <> 'aborted' OR result IS NULL)"
"""An SQL condition on a row of `outlast_branches`: it does not belong to an open reservation."""

_FAILED: Final = "state = 'aborted' AND result IS NULL AND reason IS NULL AND retryable"


class Listing[Held](NamedTuple):
    """The result of one lookup: the prepared branches, read first, and the rows of the requested branches."""

    held: Mapping[BranchId, Held]
    rows: Mapping[BranchId, BranchRecord]


def still(known: BranchRecord) -> str:
    """Returns an SQL condition: the row still belongs to the reservation `known`, which has not been ended since."""
    return f"NOT {ENDED} AND reason = '{RESERVED}'" if known.reason is None else _FAILED


class KeyTaken(Exception):
    """A marker or a read-only row could not be inserted, because its branch already has a row."""


def branch_in(row: Iterable[Any]) -> tuple[BranchId, BranchRecord]:
    """Decodes a row of cluster, number, branch, state, result, reason and retryable into the branch's id and record."""
    cluster, number, branch, state, result, reason, retryable = row
    raw = None if result is None else str(result).encode()
    if state == State.ABORTED.value and retryable and (reason is None or raw is not None):
        record = CUT_SHORT
    elif state == State.ABORTED.value and raw is not None:
        record = BranchRecord(state=State.PREPARED, result=None if raw == NOTHING.encode() else raw, reserved=True)
    else:
        record = BranchRecord(state=State(state), result=raw, reason=reason, retryable=bool(retryable))
    return BranchId(str(Gid.of_number(str(cluster), int(number))), str(branch)), record


def numbers_of(asked: Iterable[Iterable[Gid]]) -> Mapping[str, Collection[int]]:
    """The numbers of these transactions, by cluster."""
    numbers: dict[str, set[int]] = {}
    for gid in chain.from_iterable(asked):
        numbers.setdefault(gid.cluster, set()).add(gid.number)
    return numbers


def known_of(
    gids: Sequence[Gid], prepared: Iterable[BranchId], rows: Mapping[BranchId, BranchRecord]
) -> Sequence[KnownBranch]:
    """Returns the branches of these transactions, sorted. A row overrides the earlier list of prepared branches."""
    wanted = {str(gid) for gid in gids}
    states = dict.fromkeys(prepared, State.PREPARED) | {key: reported_state(row) for key, row in rows.items()}
    return [
        KnownBranch(gid=key.gid, branch=key.branch, state=state.value)
        for key, state in sorted(states.items(), key=lambda each: each[0])
        if key.gid in wanted
    ]


def highest_of(rows: Iterable[Iterable[Any]], prepared: Iterable[str]) -> Mapping[str, int]:
    """Returns the highest gid number of each cluster, among `rows` of (cluster, number) and the `prepared` gids."""
    highest = {str(cluster): int(number) for cluster, number in rows}
    for text in prepared:
        gid = Gid.parse(text)
        assert gid is not None, "only names with a gid in them count as prepared branches"
        highest[gid.cluster] = max(gid.number, highest.get(gid.cluster, 0))
    return highest
