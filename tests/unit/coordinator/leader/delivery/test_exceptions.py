"""The leader remembers a branch's exception for as long as it explains something, and within a limit."""

import pytest

from outlast.coordinator.leader.delivery import exceptions
from outlast.coordinator.leader.delivery.exceptions import ReportedExceptions
from outlast.coordinator.protocol.messages import Acked, Do, Done, Pending, Undo

KEY = {"gid": "shop-1-1", "branch": "b"}
DO, UNDO = Do(**KEY, payload=b"{}"), Undo(**KEY)
FAILED = Pending(**KEY, reason="operation_failed")


@pytest.mark.parametrize(
    ("message", "answer", "is_kept"),
    [
        (DO, Pending(**KEY), True),
        (UNDO, Acked(**KEY), True),
        (DO, FAILED, True),
        (DO, Done(**KEY), False),
        (DO, Pending(**KEY, reason="connection_lost"), False),
        (DO, Pending(**KEY, reason="locked"), False),
    ],
)
def test_an_exception_is_kept_until_the_same_call_has_another_result(message, answer, is_kept):
    reported = ReportedExceptions()
    reported.heard(DO, FAILED, {"exception": "KeyError"})
    reported.heard(message, answer, {})
    assert reported.of("shop-1-1") == ({"b": "KeyError"} if is_kept else {})


@pytest.mark.parametrize(
    ("sent", "shown"),
    [(None, None), ({"type": "KeyError"}, None), ("", None), ("a\nb\x1b\ud800", "a b"), ("x" * 999, "x" * 300)],
    ids=["none", "object", "empty", "unprintable", "long"],
)
def test_only_short_printable_text_is_kept(sent, shown):
    reported = ReportedExceptions()
    reported.heard(DO, FAILED, {"exception": sent})
    assert reported.of("shop-1-1").get("b") == shown


def test_the_transaction_that_failed_longest_ago_is_dropped(monkeypatch):
    monkeypatch.setattr(exceptions, "TRANSACTIONS_LIMIT", 2)
    reported = ReportedExceptions()
    for number in (1, 2, 1, 3):
        reported.heard(Undo(gid=f"shop-1-{number}", branch="b"), FAILED, {"exception": "KeyError"})
    assert [bool(reported.of(f"shop-1-{number}")) for number in (1, 2, 3)] == [True, False, True]
