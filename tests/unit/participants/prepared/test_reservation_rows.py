"""How the rows of reservations are read: by databases with prepared transactions, and in files."""

import json

import apsw
import pytest

from outlast.coordinator.protocol.messages import Gid
from outlast.participants.manager import BranchId
from outlast.participants.prepared.branch_rows import ENDING, NOTHING, RESERVED, branch_in, known_of
from outlast.participants.records.branch_tables import Records
from outlast.participants.rules.branch import CUT_SHORT, BranchRecord, State

GID = Gid("shop", 1, 7)
KEY = BranchId("shop-1-7", "b")


@pytest.mark.parametrize(
    ("row", "branch"),
    [
        (
            ("aborted", '{"left":1}', RESERVED, False),
            BranchRecord(state=State.PREPARED, result=b'{"left":1}', reserved=True),
        ),
        (("aborted", NOTHING, RESERVED, 0), BranchRecord(state=State.PREPARED, reserved=True)),
        (("aborted", NOTHING, ENDING, 0), BranchRecord(state=State.PREPARED, reserved=True)),
        (("aborted", None, None, True), CUT_SHORT),
        (("aborted", NOTHING, ENDING, 1), CUT_SHORT),
        # Whatever an operation gives as its reason.
        (("aborted", None, RESERVED, True), BranchRecord(state=State.ABORTED, reason=RESERVED, retryable=True)),
        (("aborted", None, None, False), BranchRecord(state=State.ABORTED)),
        (("committed", "null", None, False), BranchRecord(state=State.COMMITTED, result=b"null")),
        (("read_only", "1", None, False), BranchRecord(state=State.READ_ONLY, result=b"1")),
    ],
)
def test_a_row_with_a_result_is_not_a_tombstone(row, branch):
    key, found = branch_in(("shop", GID.number, "b", *row))
    assert (key, found) == (KEY, branch)
    (known,) = known_of([GID], [], {key: found})
    assert known.state == ("aborted" if branch == CUT_SHORT else branch.state.value)  # it has not voted yes


def test_file_records_distinguish_reservations_from_prepared_changes():
    records = Records(apsw.Connection(":memory:"))
    records.create()
    payload, changes = json.dumps({"op": "hold"}).encode(), b"T\x01\x00{"
    for number, redo in enumerate((payload, changes, None), start=1):
        branch = BranchRecord(state=State.PREPARED, result=b"1")
        records.insert(Gid("shop", 1, number), "b", branch, epoch=1, at=float(number), redo=redo)
    assert [each.reserved for each in records.in_doubt()] == [True, False, False]
    kept = [records.load(Gid("shop", 1, number), "b") for number in (1, 2, 3)]
    assert [each.branch.reserved for each in kept] == [True, False, False]
    assert kept[0].redo == payload
    records.update(kept[0].id, BranchRecord(state=State.COMMITTED, result=b"1"))
    ended = records.load(Gid("shop", 1, 1), "b")
    assert (ended.branch, ended.redo) == (BranchRecord(state=State.COMMITTED, result=b"1"), None)
