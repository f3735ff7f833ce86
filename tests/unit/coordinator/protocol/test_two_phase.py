"""Two-phase commit, a test per rule."""

import pytest

from outlast.coordinator.protocol.effects import Send, SetDeadline, TellClient
from outlast.coordinator.protocol.entries import (
    Begun,
    BranchPlan,
    BranchVote,
    ContradictionSeen,
    Decided,
    Ended,
    Header,
)
from outlast.coordinator.protocol.invariants import check, check_delta
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Contradicted,
    Pending,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    StaleEpoch,
)
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.transaction import NOTHING_HEARD, Branch, Decision, State, VoteKind
from outlast.coordinator.protocol.two_phase import TwoPhaseCommit

GID = "m-1-1"
P = TwoPhaseCommit()
HEADER = Header(epoch=1, at=100)
LATER = Header(epoch=2, at=200)

PREPARED_A, PREPARED_B = Prepared(gid=GID, branch="a", result=b"1"), Prepared(gid=GID, branch="b")
READ_ONLY_A, READ_ONLY_B = ReadOnly(gid=GID, branch="a"), ReadOnly(gid=GID, branch="b")
REFUSED_A = Refused(gid=GID, branch="a", reason="sold out")
REFUSED_B = Refused(gid=GID, branch="b", reason="busy", retryable=True)


def begun(*names):
    plans = tuple(BranchPlan(name=name, participant=f"p-{name}", payload=b'{"n":1}') for name in names or ("a", "b"))
    entry = Begun(gid=GID, protocol="2pc", branches=plans, timeout_ms=50, key="k", body_hash=b"h")
    txn = P.evolve(None, entry, HEADER)
    assert txn is not None
    return txn


def heard(*answers):
    tally = NOTHING_HEARD
    for answer in answers:
        tally = tally.heard(answer)
    return tally


def decided(txn, *answers, expired=False, header=HEADER):
    proposed = P.decide(txn, heard(*answers), expired=expired)
    assert isinstance(proposed, Decided)
    after = P.evolve(txn, proposed, header)
    assert after is not None
    assert check(after) == []
    assert check_delta(txn, after) == []
    return after


def sends(txn):
    return {
        (effect.participant, type(effect.message), effect.message.branch)
        for effect in P.owed(txn)
        if isinstance(effect, Send)
    }


# ------------------------------------------------------------------------------------------------ begin


def test_begun_makes_an_undecided_transaction_that_takes_its_dates_from_the_header():
    txn = begun()
    assert (txn.gid, txn.epoch, txn.started_at, txn.expires_at) == (GID, 1, 100, 150)
    assert (txn.key, txn.body_hash) == ("k", b"h")
    assert txn.state is State.PREPARING
    assert check(txn) == []


def test_a_second_begun_changes_nothing():
    txn = begun()
    again = Begun(gid=GID, protocol="2pc", branches=(), timeout_ms=1)
    assert P.evolve(txn, again, LATER) is txn


def test_an_undecided_transaction_owes_a_deadline_and_every_prepare_and_no_reply():
    txn = begun()
    assert sends(txn) == {("p-a", Prepare, "a"), ("p-b", Prepare, "b")}
    assert SetDeadline(at=150) in P.owed(txn)
    assert TellClient() not in P.owed(txn)
    assert {effect.expires_at for effect in P.owed(txn) if isinstance(effect, Send)} == {150}
    prepares = [effect.message for effect in P.owed(txn) if isinstance(effect, Send)]
    assert all(isinstance(prepare, Prepare) and prepare.payload == b'{"n":1}' for prepare in prepares)


# ------------------------------------------------------------------------------------------------ decide


def test_votes_that_are_missing_are_waited_for():
    assert P.decide(begun(), NOTHING_HEARD, expired=False) is None
    assert P.decide(begun(), heard(PREPARED_A), expired=False) is None


@pytest.mark.parametrize("votes", [(PREPARED_A, PREPARED_B), (READ_ONLY_A, PREPARED_B), (READ_ONLY_A, READ_ONLY_B)])
def test_a_commit_is_wanted_when_all_voted_and_none_refused(votes):
    proposed = P.decide(begun(), heard(*votes), expired=False)
    assert isinstance(proposed, Decided)
    assert proposed.decision is Decision.COMMIT
    assert [vote.branch for vote in proposed.votes] == ["a", "b"]


def test_a_repeated_vote_counts_once():
    assert P.decide(begun(), heard(PREPARED_A, PREPARED_A), expired=False) is None


def test_the_first_vote_of_a_branch_stays():
    tally = heard(REFUSED_A)
    assert tally.heard(PREPARED_A) is tally


@pytest.mark.parametrize("answer", [Pending(gid=GID, branch="a"), StaleEpoch(gid=GID, branch="a", epoch=9)])
def test_answers_that_are_not_votes_decide_nothing(answer):
    assert NOTHING_HEARD.heard(answer) is NOTHING_HEARD


def test_one_refusal_is_enough_for_an_abort():
    proposed = P.decide(begun(), heard(REFUSED_A), expired=False)
    assert isinstance(proposed, Decided)
    assert (proposed.decision, proposed.reason, proposed.retryable) == (Decision.ABORT, "a refused: sold out", False)
    assert proposed.votes == (BranchVote(branch="a", vote=VoteKind.REFUSED, reason="sold out"),)


def test_an_abort_is_retryable_when_all_refusals_are():
    proposed = P.decide(begun(), heard(REFUSED_B), expired=False)
    assert isinstance(proposed, Decided)
    assert proposed.retryable
    proposed = P.decide(begun(), heard(REFUSED_B, REFUSED_A), expired=False)
    assert isinstance(proposed, Decided)
    assert not proposed.retryable


def test_the_deadline_aborts_and_names_the_branches_that_did_not_vote():
    proposed = P.decide(begun(), heard(PREPARED_A), expired=True)
    assert isinstance(proposed, Decided)
    assert (proposed.decision, proposed.reason, proposed.retryable) == (Decision.ABORT, "timeout: no vote from b", True)
    assert proposed.votes == (BranchVote(branch="a", vote=VoteKind.PREPARED, result=b"1"),)


def test_a_request_to_abort_is_followed_unless_all_have_voted_already():
    tally = heard(PREPARED_A).asked_to_abort("changed my mind")
    proposed = P.decide(begun(), tally, expired=False)
    assert isinstance(proposed, Decided)
    assert (proposed.decision, proposed.reason, proposed.retryable) == (Decision.ABORT, "changed my mind", False)
    proposed = P.decide(begun(), tally.heard(PREPARED_B), expired=True)
    assert isinstance(proposed, Decided)
    assert proposed.decision is Decision.COMMIT


def test_a_cancelled_transaction_is_not_retryable_even_if_it_also_lost_a_lock():
    tally = heard(Refused(gid=GID, branch="a", reason="locked", retryable=True))
    assert P.decide(begun(), tally, expired=False).retryable
    assert not P.decide(begun(), tally.asked_to_abort("changed my mind"), expired=False).retryable


def test_the_first_request_to_abort_stays():
    tally = NOTHING_HEARD.asked_to_abort("one")
    assert tally.asked_to_abort("two") is tally


# ------------------------------------------------------------------------------------------------ the decision


def test_the_first_decision_is_the_decision():
    txn = decided(begun(), PREPARED_A, PREPARED_B)
    abort = Decided(gid=GID, decision=Decision.ABORT, reason="late")
    assert P.evolve(txn, abort, LATER) is txn
    txn = decided(begun(), expired=True)
    commit = P.decide(begun(), heard(PREPARED_A, PREPARED_B), expired=False)
    assert isinstance(commit, Decided)
    assert P.evolve(txn, commit, LATER) is txn


@pytest.mark.parametrize(
    "votes",
    [
        (),
        (BranchVote(branch="a", vote=VoteKind.PREPARED),),
        (BranchVote(branch="a", vote=VoteKind.PREPARED), BranchVote(branch="b", vote=VoteKind.REFUSED)),
        (BranchVote(branch="a", vote=VoteKind.PREPARED), BranchVote(branch="c", vote=VoteKind.PREPARED)),
        (
            BranchVote(branch="a", vote=VoteKind.PREPARED),
            BranchVote(branch="b", vote=VoteKind.PREPARED),
            BranchVote(branch="b", vote=VoteKind.REFUSED),
        ),
    ],
)
def test_a_commit_that_does_not_rest_on_every_vote_changes_nothing(votes):
    txn = begun()
    assert P.evolve(txn, Decided(gid=GID, decision=Decision.COMMIT, votes=votes), HEADER) is txn


@pytest.mark.parametrize(
    "entry",
    [
        Decided(gid=GID, decision=Decision.COMMIT),
        Decided(gid=GID, decision=Decision.ABORT),
        ContradictionSeen(gid=GID, branch="a", state="aborted"),
        Ended(gid=GID),
    ],
)
def test_entries_about_an_unknown_transaction_are_ignored(entry):
    assert P.evolve(None, entry, HEADER) is None


def test_a_decision_changes_only_its_own_fields():
    first = begun()
    other = {int: 7, str: "x", bytes: b"x", bool: True, type(None): 7, tuple: ("x",)}
    decided_upon = {
        "branches",
        "decision",
        "reason",
        "retryable",
        "decided_at",
        "ended_at",
        "active",
        "named",
        "opener",
    }
    kept = set(first.__struct_fields__) - decided_upon
    before = replace(first, **{name: other[type(getattr(first, name))] for name in kept})
    after = P.evolve(before, Decided(gid=GID, decision=Decision.ABORT), LATER)
    assert after is not None
    assert after.decision is Decision.ABORT
    assert {name: getattr(after, name) for name in kept} == {name: getattr(before, name) for name in kept}


def test_a_decided_branch_keeps_only_its_identity_and_recorded_vote():
    # Nothing but a strange copy can bring such branches; they end as on every replica there ever was.
    strange = Branch(
        name="a", participant="x", payload=b"1", vote=VoteKind.REFUSED, reason="r", retryable=True, result=b"2",
        contradiction="committed", resolved=Decision.COMMIT, resolved_at=3, note="n",
    )  # fmt: skip
    before = replace(begun(), branches=(strange, replace(strange, name="b")))
    votes = (BranchVote(branch="a", vote=VoteKind.PREPARED),)
    after = P.evolve(before, Decided(gid=GID, decision=Decision.ABORT, votes=votes), LATER)
    assert after is not None
    assert after.branches == (
        Branch(name="a", participant="x", vote=VoteKind.PREPARED),
        Branch(name="b", participant="x"),
    )


def test_payloads_leave_with_the_decision_and_results_stay():
    txn = decided(begun(), PREPARED_A, PREPARED_B)
    assert [branch.payload for branch in txn.branches] == [None, None]
    assert txn.branches[0].result == b"1"
    assert (txn.decided_at, txn.ended_at) == (100, None)


# ------------------------------------------------------------------------------------------------ debts


@pytest.mark.parametrize(
    ("answers", "expired", "debts"),
    [
        ((PREPARED_A, PREPARED_B), False, {("p-a", Commit, "a"), ("p-b", Commit, "b")}),
        ((READ_ONLY_A, PREPARED_B), False, {("p-b", Commit, "b")}),
        ((PREPARED_A, REFUSED_B), False, {("p-a", Abort, "a")}),
        ((REFUSED_B,), False, {("p-a", Abort, "a")}),
        ((READ_ONLY_A, REFUSED_B), False, set()),
        ((PREPARED_A,), True, {("p-a", Abort, "a"), ("p-b", Abort, "b")}),
        ((READ_ONLY_A,), True, {("p-b", Abort, "b")}),
        ((), True, {("p-a", Abort, "a"), ("p-b", Abort, "b")}),
    ],
)
def test_phase_two_is_owed_by_the_recorded_vote(answers, expired, debts):
    txn = decided(begun(), *answers, expired=expired)
    assert sends(txn) == debts
    assert TellClient() in P.owed(txn)
    assert (txn.ended_at is not None) == (not debts), "who owes nothing has ended"


# ------------------------------------------------------------------------------------------------ the end


def test_a_transaction_ends_when_all_owed_branches_have_acknowledged():
    txn = decided(begun(), PREPARED_A, READ_ONLY_B)
    assert P.decide(txn, heard(PREPARED_A), expired=True) is None
    proposed = P.decide(txn, heard(Acked(gid=GID, branch="a")), expired=False)
    assert proposed == Ended(gid=GID)
    ended = P.evolve(txn, Ended(gid=GID), LATER)
    assert ended is not None
    assert (ended.ended_at, ended.state) == (200, State.COMMITTED)
    assert P.owed(ended) == [TellClient()]
    assert P.decide(ended, heard(Acked(gid=GID, branch="a")), expired=True) is None


def test_an_acknowledgement_of_another_branch_does_not_help():
    txn = decided(begun(), PREPARED_A, PREPARED_B)
    assert P.decide(txn, heard(Acked(gid=GID, branch="a"), Acked(gid=GID, branch="a")), expired=True) is None


def test_nothing_ends_before_its_decision_and_nothing_happens_after_the_end():
    txn = begun()
    assert P.evolve(txn, Ended(gid=GID), LATER) is txn
    ended = P.evolve(decided(txn, expired=True), Ended(gid=GID), LATER)
    assert ended is not None
    for entry in (
        Ended(gid=GID),
        Decided(gid=GID, decision=Decision.ABORT),
        ContradictionSeen(gid=GID, branch="a", state="committed"),
    ):
        assert P.evolve(ended, entry, LATER) is ended


def test_a_contradiction_is_kept_and_never_counts_as_an_acknowledgement():
    txn = decided(begun(), PREPARED_A, PREPARED_B)
    tally = heard(Acked(gid=GID, branch="a"), Contradicted(gid=GID, branch="b", state="aborted"))
    proposed = P.decide(txn, tally, expired=False)
    assert proposed == ContradictionSeen(gid=GID, branch="b", state="aborted")
    after = P.evolve(txn, proposed, LATER)
    assert after is not None
    assert after.branches[1].contradiction == "aborted"
    assert check_delta(txn, after) == []
    assert P.decide(after, tally, expired=False) is None, "said once, and still not ended"
    assert ("p-b", Commit, "b") in sends(after)
    assert P.decide(after, tally.heard(Acked(gid=GID, branch="b")), expired=False) == Ended(gid=GID)


def test_a_contradiction_that_says_nothing_new_changes_nothing():
    txn = begun()
    seen = ContradictionSeen(gid=GID, branch="a", state="aborted")
    assert P.evolve(txn, seen, LATER) is txn
    committed = decided(txn, PREPARED_A, PREPARED_B)
    assert P.evolve(committed, replace(seen, branch="nobody"), LATER) is committed
    once = P.evolve(committed, seen, LATER)
    assert P.evolve(once, seen, LATER) is once


def test_a_single_branch_takes_the_same_path():
    txn = decided(begun("a"), PREPARED_A)
    assert sends(txn) == {("p-a", Commit, "a")}
    assert txn.ended_at is None
