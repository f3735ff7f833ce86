"""How a saga is shown, at each point of its life."""

import json
from functools import partial

import pytest

from outlast.coordinator.http import rendering
from outlast.coordinator.ledger.log_time import LogTime
from outlast.coordinator.protocol.entries import Begun, BranchPlan, BranchVote, Closing, Decided, Header, Progressed
from outlast.coordinator.protocol.entries import Resolved as ResolvedByHand
from outlast.coordinator.protocol.messages import Acked, Done, Refused, Started
from outlast.coordinator.protocol.saga import Saga
from outlast.coordinator.protocol.transaction import NOTHING_HEARD, Decision, StepKind, VoteKind
from outlast.coordinator.reading.json_text import json_answer
from tests.unit.coordinator.http.specification import NODE

GID = "shop-1-1"
DAY_MS = 86_400_000
COMMIT, ABORT = Decision.COMMIT, Decision.ABORT


def plan(name, kind=StepKind.STEP, after="", for_ms=None):
    participant = "" if kind is StepKind.WAIT else name
    return BranchPlan(
        name=name, participant=participant, payload=b"1", kind=kind, after=tuple(after.split()), for_ms=for_ms
    )


PLANS = (
    plan("a"),
    plan("b", after="a"),
    plan("c", after="a"),
    plan("p", StepKind.PIVOT, "b c"),
    plan("w", StepKind.WAIT, "p", for_ms=5000),
    plan("r", StepKind.RETRY, "w"),
)


def done(*names, vote=VoteKind.DONE, **fields):
    return Progressed(gid=GID, votes=tuple(BranchVote(branch=name, vote=vote, **fields) for name in names))


undone = partial(done, vote=VoteKind.UNDONE)


def after(*entries):
    begun = Begun(gid=GID, protocol="saga", branches=PLANS, timeout_ms=DAY_MS)
    txn = None
    for at, entry in enumerate((begun, *entries)):
        txn = Saga().evolve(txn, entry, Header(epoch=1, at=at * 1000))
    return txn


def shown(txn, *answers, **options):
    tally = NOTHING_HEARD
    for answer in answers:
        tally = tally.heard(answer)
    value = json.loads(json_answer(rendering.transaction(txn, tally, **options)))
    assert NODE.complaints(value, {"$ref": "#/components/schemas/Transaction"}) == []
    return value


def states(txn, *answers):
    return " ".join(branch["state"] for branch in shown(txn, *answers)["branches"])


ABORTED = Decided(gid=GID, decision=ABORT, reason="b refused", votes=(BranchVote(branch="b", vote=VoteKind.REFUSED),))
COMMITTED = Decided(gid=GID, decision=COMMIT, votes=(BranchVote(branch="p", vote=VoteKind.DONE),))


@pytest.mark.parametrize(
    ("entries", "answers", "expected"),
    [
        ([], [], "running waiting waiting waiting waiting waiting"),
        ([], [Done(gid=GID, branch="a")], "done waiting waiting waiting waiting waiting"),
        ([done("a")], [Started(gid=GID, branch="b")], "done started running waiting waiting waiting"),
        ([done("a")], [Refused(gid=GID, branch="c", reason="no")], "done running refused waiting waiting waiting"),
        ([done("a"), done("b"), ABORTED], [], "done undoing undoing skipped skipped skipped"),
        ([done("a"), ABORTED], [], "done refused undoing skipped skipped skipped"),
        ([done("a"), ABORTED], [Acked(gid=GID, branch="c")], "done refused undone skipped skipped skipped"),
        ([done("a"), ABORTED, undone("c")], [], "undoing refused undone skipped skipped skipped"),
        ([done("a"), ABORTED, undone("c"), undone("a")], [], "undone refused undone skipped skipped skipped"),
        ([done("a"), done("b", "c"), Closing(gid=GID, reason="late")], [], "done done done running waiting waiting"),
        ([done("a"), done("b", "c"), COMMITTED], [], "done done done done running waiting"),
        ([done("a"), done("b", "c"), COMMITTED, done("w")], [], "done done done done done running"),
        ([done("a"), done("b", "c"), COMMITTED, done("w"), done("r")], [], "done done done done done done"),
    ],
)
def test_each_step_is_shown_with_its_state(entries, answers, expected):
    assert states(after(*entries), *answers) == expected


@pytest.mark.parametrize(("outcome", "state"), [(COMMIT, "done"), (ABORT, "undone")])
def test_a_manual_resolution_sets_the_steps_state(outcome, state):
    txn = after(done("a"), ABORTED, undone("c"), ResolvedByHand(gid=GID, branch="a", outcome=outcome, note="by phone"))
    assert shown(txn)["branches"][0]["state"] == state
    assert shown(txn)["branches"][0]["resolved"]["note"] == "by phone"


def test_a_saga_shows_its_order_its_results_and_its_deadline():
    value = shown(after(done("a", result=b'{"id":7}')), Done(gid=GID, branch="b", result=b"[1.50]"))
    assert value["expires_at"] == "1970-01-02T00:00:00.000Z"
    assert value["branches"][0] == {
        "branch": "a",
        "participant": "a",
        "state": "done",
        "reason": None,
        "result": {"id": 7},
        "kind": "step",
        "after": [],
    }
    assert (value["branches"][1]["result"], value["branches"][3]["after"]) == ([1.5], ["b", "c"])
    assert all("result" not in each for each in shown(after(done("a", result=b"1")), results=False)["branches"])
    assert "expires_at" not in shown(after(done("a"), done("b", "c"), COMMITTED))


def test_a_saga_that_asks_its_pivot_says_why():
    txn = after(done("a"), done("b", "c"), Closing(gid=GID, reason="requested by a client"))
    assert shown(txn)["closing"] == "requested by a client"
    assert "closing" not in shown(after())


def test_a_wait_shows_its_end_in_wall_clock_time():
    txn = after(done("a"), done("b", "c"), COMMITTED)
    assert shown(txn)["branches"][4]["waits_until"] == "1970-01-01T00:00:08.000Z"
    assert shown(txn)["branches"][4]["participant"] == ""
    an_hour_ahead = LogTime.of([3000, 0, [[0, 0], [0, 3_600_000]]])
    assert shown(an_hour_ahead.shown(txn))["branches"][4]["waits_until"] == "1970-01-01T01:00:08.000Z"


@pytest.mark.parametrize("outcome", Decision)
def test_a_resolved_pivot_is_not_shown_as_contrary_to_the_decision_that_it_is_about_to_cause(outcome):
    closing = Closing(gid=GID, reason="cancelled")
    resolved = ResolvedByHand(gid=GID, branch="p", outcome=outcome, note=None)
    value = shown(after(done("a"), done("b", "c"), closing, resolved))
    assert (value["decision"], value["heuristic"]) == (None, "resolved")
