"""Validation of saga plans: which are accepted, and how the others are refused before anything starts."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.coordinator.config import Limits
from outlast.coordinator.errors import TooLarge, Unprocessable
from outlast.coordinator.http.parsing.requests import application_transaction, new_transaction
from outlast.coordinator.protocol.effects import Send, SetDeadline
from outlast.coordinator.protocol.entries import Begun, BranchPlan, Header
from outlast.coordinator.protocol.messages import Acked, Done, Refused, Undo
from outlast.coordinator.protocol.registry import PROTOCOLS
from outlast.coordinator.protocol.transaction import NOTHING_HEARD, Decision, StepKind

CHECKOUT = [
    {"branch": "stock", "participant": "inventory", "payload": {"op": "reserve", "sku": "tea"}},
    {"branch": "money", "participant": "payments", "payload": {"op": "charge"}, "after": [], "timeout_s": 60},
    {
        "branch": "parcel",
        "participant": "shipping",
        "kind": "pivot",
        "after": ["stock", "money"],
        "payload": {"op": "ship", "reservation": {"$result": "stock", "at": "/reservation"}},
    },
    {"kind": "wait", "for_s": 7200},
    {"participant": "mail", "kind": "retry", "payload": {"op": "send"}},
]


def asked(branches, timeout_s=100, **limits):
    body = {"protocol": "saga", "branches": branches, "timeout_s": timeout_s}
    return new_transaction(body, Limits(**limits))[0]


def step(name, kind="step", after=None, **fields):
    where = {} if kind == "wait" else {"participant": "anybody"}
    order = {} if after is None else {"after": after.split()}
    return {"branch": name, "kind": kind, **where, **order, **fields}


def refusal(branches, **fields):
    with pytest.raises((Unprocessable, TooLarge)) as caught:
        asked(branches, **fields)
    return caught.value.code, caught.value.detail


def test_a_checkout_is_read_as_it_was_meant():
    new = asked(CHECKOUT).new
    plan = {"participant": "anybody", "payload": b"null"}
    assert new.protocol == "saga"
    assert [(each.name, each.kind, each.after, each.for_ms) for each in new.branches] == [
        ("stock", "step", (), None),
        ("money", "step", (), 60_000),
        ("parcel", "pivot", ("stock", "money"), None),
        ("wait", "wait", ("parcel",), 7_200_000),
        ("mail", "retry", ("wait",), None),
    ]
    assert new.branches[3].participant == ""
    assert asked([step("a")]).new.branches == (BranchPlan(name="a", kind=StepKind.STEP, **plan),)


@pytest.mark.parametrize(
    "branches",
    [
        [step("a"), step("b"), step("c")],
        [step("d", after="b c"), step("b", after="a"), step("c", after="a"), step("a", after="")],
        [step("p", "pivot"), step("w", "wait", for_s=1), step("r", "retry")],
        [step("r", "retry", ""), step("s", after=""), step("p", "pivot")],
        [step("w", "wait", for_s=99), step("s"), step("x", "wait", for_s=0.5)],
        [step("s"), step("p", "pivot"), step("r", "retry", ""), step("w", "wait", for_s=1e6), step("q", "retry")],
        [step("w", "wait", for_s=50), step("v", "wait", "", for_s=60)],
        [step("s"), step("t", payload=[{"$result": "s"}])],
        [step("s"), step("t"), step("u", payload={"$result": "s", "at": "/0"})],
    ],
)
def test_valid_plans_are_accepted(branches):
    assert len(asked(branches).new.branches) == len(branches)


@pytest.mark.parametrize(
    ("branches", "code", "says"),
    [
        ([step("a", after="a")], "cycle", "a after a"),
        ([step("x", after=""), step("a", after="c"), step("b"), step("c")], "cycle", "a after c after b after a"),
        ([step("a", after="A")], "unknown_step", "branches[0].after refers to the unknown step 'A' (known steps: a)"),
        (
            [step("a"), step("b", payload=[{"$result": "c"}])],
            "unknown_step",
            "branches[1].payload refers to the unknown step 'c'",
        ),
        ([step("a"), step("b", after="", payload={"$result": "a"})], "result_not_before", "add that step to `after`"),
        ([step("a", payload={"$result": "a"})], "result_not_before", "result of a"),
        ([step("a"), step("b", payload={"$result": "a", "at": "x"})], "invalid_result", "JSON pointer"),
        ([step("a"), step("b", payload={"$result": "a", "or": 1})], "invalid_result", "'or'"),
        ([step("w", "wait", for_s=1), step("b", payload={"$result": "w"})], "invalid_result", "a wait has no result"),
        ([step("p", "pivot"), step("q", "pivot")], "second_pivot", "p and q"),
        ([step("p", "pivot"), step("q", "pivot", "")], "second_pivot", "p and q"),
        ([step("p", "pivot"), step("s")], "step_too_late", "can be refused, but it comes after the pivot step p"),
        ([step("r", "retry"), step("s")], "step_too_late", "after the retry step r"),
        ([step("r", "retry"), step("w", "wait", for_s=1), step("s")], "step_too_late", "after the retry step r"),
        ([step("r", "retry"), step("p", "pivot")], "step_too_late", "p is a pivot"),
        ([step("p", "pivot"), step("s", after="")], "beside_pivot", "s comes neither before the pivot p"),
        ([step("p", "pivot"), step("w", "wait", "", for_s=1)], "beside_pivot", "w comes neither"),
        ([step("w", "wait")], "no_duration", "branches[0] is a wait, so it needs for_s"),
        ([step("a", "hope")], "invalid_kind", "step, pivot, retry, wait"),
        ([step("a", ["step"])], "invalid_kind", "step, pivot, retry, wait"),
        ([step("a", for_s=5)], "misplaced_field", "branches[0].for_s is not valid for a step"),
        ([step("r", "retry", timeout_s=5)], "misplaced_field", "timeout_s is not valid for a retry"),
        ([step("w", "wait", for_s=5, participant="p")], "misplaced_field", "participant is not valid for a wait"),
        ([step("w", "wait", for_s=5, payload=1)], "misplaced_field", "payload is not valid for a wait"),
        ([step("a", undo="b")], "unknown_field", "no field 'undo'"),
        ([{"branch": "a"}], "invalid", "branches[0].participant"),
        ([step("a") | {"after": "b"}], "invalid", "a list of branch names"),
        ([step("a") | {"after": [1]}], "invalid", "a list of branch names"),
        ([step("a", timeout_s=0)], "invalid_timeout", "branches[0].timeout_s"),
        ([step("w", "wait", for_s=1e9)], "invalid_timeout", "at most 2592000 (max_saga_timeout_s)"),
        ([step("w", "wait", for_s=60), step("v", "wait", for_s=40)], "invalid_timeout", "take 100 s"),
        ([{"kind": "wait", "for_s": 1}, {"kind": "wait", "for_s": 1}], "duplicate_branch", "'wait'"),
        ([step("a"), step("a")], "duplicate_branch", "'a'"),
    ],
)
def test_invalid_plans_are_refused(branches, code, says):
    given, detail = refusal(branches)
    assert (given, says in detail) == (code, True), detail


def test_a_saga_may_take_days_and_no_longer():
    assert asked([step("a")], timeout_s=30 * 86_400).new.timeout_ms == 30 * 86_400_000
    assert refusal([step("a")], timeout_s=31 * 86_400)[0] == "invalid_timeout"
    with pytest.raises(Unprocessable, match="max_timeout_s"):
        new_transaction({"branches": [{"participant": "a"}], "timeout_s": 301}, Limits())


@pytest.mark.parametrize(
    ("branches", "needed_s"),
    [
        ([step("a")], 0),
        (CHECKOUT, 60),
        ([step("a", timeout_s=5), step("b", timeout_s=3, after=""), step("w", "wait", for_s=9, after="b")], 12),
        ([step("w", "wait", for_s=86_400), step("p", "pivot", timeout_s=5), step("v", "wait", for_s=7)], 86_405),
        ([step("a", timeout_s=30 * 86_400)], 30 * 86_400 - 10),
    ],
)
def test_a_saga_that_names_no_timeout_gets_the_time_that_its_plan_needs(branches, needed_s):
    """The hash is that of older software, which may be asked next: it gives the default, whatever the plan says."""
    body = {"protocol": "saga", "branches": branches}
    new, _ = new_transaction(body, Limits())
    assert new.new.timeout_ms == 1000 * (10 + needed_s)
    given = {**body, "branches": [step("a", timeout_s=3)]}
    assert (
        new_transaction(given, Limits())[0].hashed()
        == new_transaction({**given, "timeout_s": 10}, Limits())[0].hashed()
    )
    with pytest.raises(Unprocessable, match="the saga's timeout is 2592000 s"):
        new_transaction({**body, "branches": [step(name, "wait", for_s=1_296_000) for name in "ab"]}, Limits())


def test_retry_errors_is_accepted_only_for_sagas():
    body = {"protocol": "saga", "branches": [step("a")], "retry_errors": True}
    patient, plain = (new_transaction(each, Limits())[0] for each in (body, {**body, "retry_errors": False}))
    assert (patient.new.retry_errors, plain.new.retry_errors) == (True, False)
    assert patient.hashed() != plain.hashed() == asked([step("a")], timeout_s=10).hashed()
    for wrong, code in (({"retry_errors": 1}, "invalid"), ({"protocol": "2pc"}, "misplaced_field")):
        with pytest.raises(Unprocessable, match="retry_errors") as caught:
            new_transaction({**body, "branches": [{"participant": "a"}], **wrong}, Limits())
        assert caught.value.code == code


def test_the_payloads_of_a_saga_are_bounded_together():
    large = [step(name, payload="x" * 998) for name in "abc"]
    limits = {"max_payload_bytes": 1000, "max_step_result_bytes": 1000}
    assert asked(large, max_saga_bytes=3000, **limits)
    code, detail = refusal(large, max_saga_bytes=2999, **limits)
    assert (code, "max_saga_bytes" in detail) == ("too_large", True)


@pytest.mark.parametrize("field", ["kind", "after", "for_s", "timeout_s"])
def test_fields_of_sagas_are_refused_in_two_phase_commits(field):
    with pytest.raises(Unprocessable, match="only valid in a saga") as caught:
        new_transaction({"branches": [{"participant": "a", field: []}]}, Limits())
    assert caught.value.code == "misplaced_field"


def test_a_reference_in_a_two_phase_commit_is_a_plain_value():
    asked_for, _ = new_transaction({"branches": [{"participant": "a", "payload": {"$result": 5}}]}, Limits())
    assert asked_for.new.branches[0].payload == b'{"$result":5}'


def test_an_application_transaction_cannot_be_a_saga():
    with pytest.raises(Unprocessable, match="must be 2pc") as caught:
        application_transaction({"protocol": "saga"}, Limits())
    assert caught.value.code == "unknown_protocol"


def test_a_key_names_one_plan():
    """The same key with another order, kind or duration is another request."""
    one = [step("a"), step("b"), step("w", "wait", for_s=1)]
    others = [
        [step("a"), step("b", after=""), step("w", "wait", for_s=1)],
        [step("a"), step("b", "pivot"), step("w", "wait", for_s=1)],
        [step("a"), step("b"), step("w", "wait", for_s=2)],
    ]
    hashes = {asked(branches).hashed() for branches in [one, *others]}
    assert len(hashes) == 4
    explicit = [step("a", after=""), step("b", after="a"), step("w", "wait", "b", for_s=1.0)]
    assert asked(explicit).hashed() == asked(one).hashed()
    assert asked(one).older_hash is None


# ------------------------------------------------------------------------------------------------ any plan


@st.composite
def plans(draw):
    """Up to five steps of any kind, in any order, possible or not."""
    names = "abcde"[: draw(st.integers(1, 5))]
    branches = []
    for name in names:
        kind = draw(st.sampled_from(["step", "step", "pivot", "retry", "wait"]))
        after = draw(st.none() | st.lists(st.sampled_from(names), max_size=2).map(" ".join))
        branches.append(step(name, kind, after, **({"for_s": 1} if kind == "wait" else {})))
    return branches


def lived(new, refused=None):
    """The saga after its life with participants that answer at once. `refused`: the step that one of them refuses."""
    saga, header = PROTOCOLS["saga"], Header(epoch=1, at=0)
    begun = Begun(gid="c-1-1", protocol="saga", branches=new.branches, timeout_ms=new.timeout_ms)
    txn, asked = saga.evolve(None, begun, header), []
    while txn.ended_at is None:
        tally, has_date = NOTHING_HEARD, False
        for effect in saga.owed(txn):
            if isinstance(effect, Send):
                message = effect.message
                asked.append(message.branch)
                answer = {"gid": "c-1-1", "branch": message.branch}
                if type(message) is Undo:
                    tally = tally.heard(Acked(**answer))
                elif message.branch == refused:
                    tally = tally.heard(Refused(**answer, reason="no"))
                else:
                    tally = tally.heard(Done(**answer))
            has_date |= isinstance(effect, SetDeadline)
        entry = saga.decide(txn, tally, expired=False) or saga.decide(txn, tally, expired=has_date)
        assert entry is not None, f"{txn.state}, and nothing happens any more: {new.branches}"
        after = saga.evolve(txn, entry, header)
        assert after != txn, "the same again, for ever"
        txn = after
    return txn, asked


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(plans(), st.sampled_from("abcde"))
def test_every_accepted_plan_ends_and_is_compensated_on_refusal(branches, refused):
    """What is refused here would wait for ever, or could not be undone any more."""
    try:
        new = asked(branches).new
    except Unprocessable:
        return
    txn, sent = lived(new)
    assert txn.decision is Decision.COMMIT
    assert sorted(sent) == [branch["branch"] for branch in branches if branch["kind"] != "wait"], "each of them once"
    kind = {branch["branch"]: branch["kind"] for branch in branches}.get(refused)
    if kind in ("step", "pivot"):
        txn, _ = lived(new, refused)
        assert txn.decision is Decision.ABORT
        assert all(branch.kind != "pivot" or branch.vote != "done" for branch in txn.branches)
