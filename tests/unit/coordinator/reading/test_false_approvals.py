"""Which results of a saga step look like a refusal."""

import pytest

from outlast.coordinator.reading.false_approvals import looks_like_refusal


@pytest.mark.parametrize(
    "result",
    [
        False,
        "No",
        "rejected",
        {"approved": False},
        {"approved": 0, "id": 7},
        {"ok": False},
        {"is_approved": False},
        {"refused": "too late"},
        {"status": "DECLINED", "by": "finance"},
    ],
)
def test_a_negative_answer_looks_like_a_refusal(result):
    assert looks_like_refusal(result)


@pytest.mark.parametrize(
    "result",
    [
        None,
        True,
        0,
        "not rejected",
        [False],
        {"approved": True, "refused": None},
        {"refused": ""},
        {"rejected": False},
        {"accepted": 0, "rejected": 2},
        {"express": False, 1: "no"},
    ],
)
def test_an_ordinary_result_does_not_look_like_a_refusal(result):
    assert not looks_like_refusal(result)
