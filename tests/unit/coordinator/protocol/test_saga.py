"""The saga protocol: one test per rule, then random runs that exercise all rules."""

import pytest

from outlast.coordinator.protocol.effects import Send, SetDeadline, TellClient
from outlast.coordinator.protocol.entries import (
    Acknowledged,
    Begun,
    BranchPlan,
    BranchVote,
    Closing,
    ContradictionSeen,
    Decided,
    Ended,
    Enlisted,
    Header,
    Opened,
    Progressed,
    Resolved,
    Sealed,
)
from outlast.coordinator.protocol.invariants import check, check_delta, check_owed
from outlast.coordinator.protocol.messages import Acked, Do, Done, Refused, Started, Undo
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.saga import Saga, deciding, next_date
from outlast.coordinator.protocol.transaction import NOTHING_HEARD, Decision, State, StepKind, VoteKind
from tests.model.lives import live
from tests.model.saga_variants import SAGA_VARIANTS

GID = "m-1-1"
P = Saga()
STEP, PIVOT, RETRY, WAIT = StepKind
DONE, REFUSED, UNDONE = VoteKind.DONE, VoteKind.REFUSED, VoteKind.UNDONE
COMMIT, ABORT = Decision

CHAIN = {"a": (STEP, ()), "b": (STEP, ("a",))}
DIAMOND = {"a": (STEP, ()), "b": (STEP, ("a",)), "c": (STEP, ("a",)), "d": (STEP, ("b", "c"))}
WITH_PIVOT = {"a": (STEP, ()), "p": (PIVOT, ("a",)), "r": (RETRY, ("p",)), "s": (RETRY, ("r",))}


def header(at=100):
    return Header(epoch=1, at=at)


def begun(plan, *, timeout_ms=1000, for_ms=None, **fields):
    """A saga at its start. `plan`: name -> kind and the branches before it; `for_ms`: name -> how long."""
    for_ms = for_ms or {}
    plans = tuple(
        BranchPlan(
            name=name,
            participant="" if kind is WAIT else f"p-{name}",
            payload=b'{"of":"%s"}' % name.encode(),
            kind=kind,
            after=after,
            for_ms=for_ms.get(name),
        )
        for name, (kind, after) in plan.items()
    )
    entry = Begun(gid=GID, protocol="saga", branches=plans, timeout_ms=timeout_ms, key="k", body_hash=b"h", **fields)
    txn = P.evolve(None, entry, header())
    assert txn is not None
    assert check(txn) == []
    return txn


def done(*names, **more):
    return [Done(gid=GID, branch=name, **more) for name in names]


def refused(name, reason="sold out", *, retryable=False):
    return Refused(gid=GID, branch=name, reason=reason, retryable=retryable)


def undone(*names):
    return [Acked(gid=GID, branch=name) for name in names]


def heard(*answers):
    tally = NOTHING_HEARD
    for answer in answers:
        tally = tally.heard(answer)
    return tally


def applied(txn, entry, at=100):
    """The saga after an entry that changes it."""
    after = P.evolve(txn, entry, header(at))
    assert after is not txn
    assert check(after) == []
    assert check_delta(txn, after) == []
    assert check_owed(after, P.owed(after)) == []
    return after


def went_on(txn, *answers, expired=False, cancelled=None, at=100):
    """The saga after what a leader proposes that has heard these answers."""
    tally = heard(*answers)
    proposed = P.decide(txn, tally if cancelled is None else tally.asked_to_abort(cancelled), expired=expired)
    assert proposed is not None
    return applied(txn, proposed, at)


def sent(txn):
    """What is owed to participants, as `do a`, `undo b`."""
    return {
        f"{type(effect.message).__name__.lower()} {effect.message.branch}"
        for effect in P.owed(txn)
        if isinstance(effect, Send)
    }


def date_of(txn):
    return next((effect.at for effect in P.owed(txn) if isinstance(effect, SetDeadline)), None)


def votes(txn):
    return {branch.name: branch.vote for branch in txn.branches if branch.vote is not None}


# ------------------------------------------------------------------------------------------------ going forward


def test_a_saga_begins_undecided_and_owes_its_first_steps_and_its_deadline():
    txn = begun(CHAIN)
    assert (txn.state, txn.epoch, txn.started_at, txn.key, txn.body_hash) == (State.PREPARING, 1, 100, "k", b"h")
    assert sent(txn) == {"do a"}
    assert date_of(txn) == 1100
    assert TellClient() not in P.owed(txn)


def test_a_do_message_describes_the_structure_of_the_saga():
    txn = went_on(begun(WITH_PIVOT), *done("a"))
    (send,) = [effect for effect in P.owed(txn) if isinstance(effect, Send)]
    message = Do(gid=GID, branch="p", payload=b'{"of":"p"}', kind="pivot", after=("a",), deciding=2)
    assert send == Send(participant="p-p", message=message, expires_at=1100)


def test_a_wait_that_is_reached_twice_is_not_named_as_a_predecessor():
    plan = {"a": (STEP, ()), "v": (WAIT, ("a",)), "w": (WAIT, ("v",)), "b": (STEP, ("v", "w"))}
    txn = went_on(begun(plan, for_ms={"v": 5, "w": 5}), *done("a"))
    txn = went_on(went_on(txn, expired=True, at=105), expired=True, at=110)
    (send,) = [effect for effect in P.owed(txn) if isinstance(effect, Send)]
    assert (send.message.after, send.message.deciding) == (("a",), 2)


def test_a_step_is_sent_when_all_before_it_are_done_in_applied_state():
    txn = begun(DIAMOND)
    assert sent(txn) == {"do a"}
    txn = went_on(txn, *done("a"))
    assert sent(txn) == {"do b", "do c"}
    txn = went_on(txn, *done("b"))
    assert sent(txn) == {"do c"}
    assert sent(went_on(txn, *done("c"))) == {"do d"}


def test_one_progressed_entry_carries_all_received_answers():
    txn = went_on(begun(DIAMOND), *done("a"))
    proposed = P.decide(txn, heard(*done("b", "c", result=b"7")), expired=False)
    assert proposed == Progressed(
        gid=GID, votes=tuple(BranchVote(branch=name, vote=DONE, result=b"7") for name in ("b", "c"))
    )


def test_a_step_that_has_started_is_waited_for():
    txn = begun(CHAIN)
    tally = heard(Started(gid=GID, branch="a"))
    assert P.decide(txn, tally, expired=False) is None
    assert P.decide(txn, tally.heard(*done("a")), expired=False) is not None


def test_a_saga_commits_when_all_steps_are_done_and_ends_at_once_if_none_follow():
    txn = went_on(went_on(begun(CHAIN), *done("a", result=b"1")), *done("b", result=b"2"))
    assert (txn.decision, txn.state, txn.ended_at) == (COMMIT, State.COMMITTED, 100)
    assert [(branch.vote, branch.result, branch.payload) for branch in txn.branches] == [
        (DONE, b"1", None),
        (DONE, b"2", None),
    ]
    assert P.owed(txn) == [TellClient()]


def test_the_pivot_decides_and_retry_steps_follow_in_their_order():
    txn = went_on(went_on(begun(WITH_PIVOT), *done("a")), *done("p"))
    assert (txn.decision, txn.state) == (COMMIT, State.COMMITTING)
    assert sent(txn) == {"do r"}
    assert date_of(txn) is None, "a retry step has no deadline"
    assert {effect.expires_at for effect in P.owed(txn) if isinstance(effect, Send)} == {None}
    txn = went_on(txn, *done("r"))
    assert sent(txn) == {"do s"}
    assert went_on(txn, *done("s"), at=300).ended_at == 300


def test_a_saga_of_retry_steps_alone_is_committed_before_anything_is_sent():
    txn = begun({"r": (RETRY, ()), "s": (RETRY, ())})
    assert sent(txn) == set()
    txn = went_on(txn)
    assert (txn.state, sent(txn)) == (State.COMMITTING, {"do r", "do s"})


def test_after_the_decision_a_refusal_a_request_and_the_deadline_change_nothing():
    txn = went_on(went_on(begun(WITH_PIVOT), *done("a")), *done("p"))
    assert P.decide(txn, heard(refused("r")).asked_to_abort("late"), expired=True) is None
    assert P.evolve(txn, Decided(gid=GID, decision=ABORT), header()) is txn


@pytest.mark.parametrize(
    ("plan", "names"),
    [
        (CHAIN, "ab"),
        (WITH_PIVOT, "ap"),
        ({"a": (STEP, ()), "w": (WAIT, ("a",))}, "aw"),
        ({"a": (STEP, ()), "p": (PIVOT, ("a",)), "w": (WAIT, ("p",)), "x": (WAIT, ("w",))}, "ap"),
        ({"a": (STEP, ()), "r": (RETRY, ("a",)), "w": (WAIT, ("r",))}, "a"),
    ],
)
def test_the_decision_depends_on_all_steps_that_precede_it(plan, names):
    assert [branch.name for branch in deciding(begun(plan))] == list(names)


# ------------------------------------------------------------------------------------------------ refusals


def test_a_refusal_compensates_the_done_steps_in_reverse_order():
    txn = went_on(went_on(begun(DIAMOND), *done("a")), *done("b", "c", result=b"7"))
    txn = went_on(txn, refused("d"))
    assert (txn.decision, txn.reason, txn.retryable) == (ABORT, "d refused: sold out", False)
    assert sent(txn) == {"undo b", "undo c"}
    undos = [effect for effect in P.owed(txn) if isinstance(effect, Send)]
    message = Undo(gid=GID, branch="b", payload=b'{"of":"b"}', result=b"7", acknowledged=True)
    assert undos[0] == Send(participant="p-b", message=message, expires_at=None)
    txn = went_on(txn, *undone("c"))
    assert sent(txn) == {"undo b"}, "a comes before b, which is not undone yet"
    txn = went_on(txn, *undone("b"))
    assert sent(txn) == {"undo a"}
    txn = went_on(txn, *undone("a"), at=300)
    assert (txn.state, txn.ended_at, votes(txn)) == (
        State.ABORTED,
        300,
        {"a": UNDONE, "b": UNDONE, "c": UNDONE, "d": REFUSED},
    )


def test_a_step_that_may_have_been_sent_is_undone_and_one_behind_it_is_left_alone():
    txn = went_on(begun(DIAMOND), *done("a"))
    txn = went_on(txn, refused("c"), *done("b"))
    assert votes(txn) == {"a": DONE, "c": REFUSED}, "what b has answered must not make d look as if it had been sent"
    assert sent(txn) == {"undo b"}


def test_a_refused_first_step_ends_the_saga_with_nothing_to_compensate():
    txn = went_on(begun(CHAIN), refused("a"))
    assert (txn.state, txn.ended_at) == (State.ABORTED, 100)
    assert sent(txn) == set()


def test_all_refusals_are_recorded_and_the_abort_is_retryable_if_all_of_them_are():
    txn = went_on(begun(DIAMOND), *done("a"))
    after = went_on(txn, refused("b", "busy", retryable=True), refused("c"))
    assert (after.reason, after.retryable) == ("b refused: busy", False)
    assert votes(after) == {"a": DONE, "b": REFUSED, "c": REFUSED}
    assert [branch.reason for branch in after.branches] == [None, "busy", "sold out", None]
    after = went_on(txn, refused("b", "busy", retryable=True), refused("c", "busy", retryable=True))
    assert after.retryable


def test_a_step_whose_result_cannot_be_kept_is_undone():
    txn = went_on(begun(CHAIN), *done("a", fault="result_too_large"))
    assert (txn.decision, txn.reason, txn.retryable) == (ABORT, "a: result_too_large", False)
    assert sent(txn) == {"undo a"}


def test_a_pivot_whose_result_cannot_be_kept_is_done_all_the_same():
    txn = went_on(went_on(begun(WITH_PIVOT), *done("a")), *done("p", fault="result_too_large"))
    assert txn.decision is COMMIT
    assert txn.branches[1].reason == "result_too_large"


# ------------------------------------------------------------------------------------------------ cancelling


def test_an_abort_request_compensates_the_saga_unless_all_steps_are_done():
    txn = went_on(begun(CHAIN), *done("a"))
    after = went_on(txn, cancelled="changed my mind")
    assert (after.decision, after.reason, after.retryable) == (ABORT, "changed my mind", False)
    assert sent(after) == {"undo b"}
    assert went_on(txn, *done("b"), cancelled="changed my mind").decision is COMMIT


def test_a_pivot_that_may_be_done_is_asked_before_anything_is_undone():
    txn = went_on(went_on(begun(WITH_PIVOT), *done("a")), cancelled="changed my mind")
    assert (txn.decision, txn.closing) == (None, "changed my mind")
    assert sent(txn) == {"halt p"}
    assert date_of(txn) is None
    assert P.decide(txn, NOTHING_HEARD.asked_to_abort("again"), expired=True) is None
    committed = went_on(txn, *done("p"))
    assert (committed.decision, committed.closing) == (COMMIT, None)
    aborted = went_on(txn, refused("p", "never done"))
    assert (aborted.decision, aborted.closing, aborted.reason) == (ABORT, None, "changed my mind")
    assert sent(aborted) == {"undo a"}


def test_a_halted_pivot_leaves_the_saga_retryable_only_after_a_timeout():
    txn = went_on(begun(WITH_PIVOT), *done("a"))
    assert went_on(went_on(txn, expired=True), refused("p")).retryable
    assert not went_on(went_on(txn, cancelled="changed my mind"), refused("p")).retryable
    assert not went_on(went_on(txn, expired=True), refused("p"), cancelled="changed my mind").retryable


def test_a_pivot_that_is_completed_while_it_is_asked_commits():
    txn = went_on(went_on(begun(WITH_PIVOT), *done("a")), Started(gid=GID, branch="p"), cancelled="changed my mind")
    txn = applied(txn, Progressed(gid=GID, votes=(BranchVote(branch="p", vote=DONE, result=b"1"),)))
    assert sent(txn) == set()
    assert went_on(txn).decision is COMMIT


def test_a_pivot_that_was_never_reached_is_not_asked():
    txn = went_on(begun(WITH_PIVOT), cancelled="changed my mind")
    assert txn.decision is ABORT
    assert sent(txn) == {"undo a"}


def test_a_refused_pivot_needs_no_halt():
    txn = went_on(went_on(begun(WITH_PIVOT), *done("a")), refused("p"), cancelled="changed my mind")
    assert (txn.decision, txn.reason) == (ABORT, "p refused: sold out")


# ------------------------------------------------------------------------------------------------ dates


def test_the_deadline_aborts_the_saga_and_the_reason_names_the_unfinished_steps():
    txn = went_on(begun(DIAMOND), *done("a"))
    txn = went_on(txn, *done("b"), expired=True)
    assert (txn.decision, txn.reason, txn.retryable) == (ABORT, "timeout: not done within 1 s: b, c", True)
    assert sent(txn) == {"undo b", "undo c"}


@pytest.mark.parametrize(("retry_errors", "trouble", "retryable"), [
    (True, "operation_failed", False), (True, "locked: tea", True), (False, "operation_failed", True),
    (False, "compensation_failed: the step was refused (no), but was not compensated (busy)", False),
])  # fmt: skip
def test_a_timeout_after_repeated_exceptions_is_not_retryable(retry_errors, trouble, retryable):
    silent = replace(NOTHING_HEARD, silences={"a": trouble})
    for plan in (CHAIN, {"a": (PIVOT, ())}):
        txn = begun(plan, retry_errors=retry_errors)
        assert {effect.message.retry_errors for effect in P.owed(txn) if isinstance(effect, Send)} == {retry_errors}
        txn = applied(txn, P.decide(txn, silent, expired=True))
        if txn.closing:
            txn = went_on(txn, refused("a", "halted"))
        assert (txn.reason, txn.retryable) == (f"timeout: not done within 1 s: a ({trouble})", retryable)


def test_a_wait_begins_when_it_is_reached_and_its_date_is_the_next_one():
    txn = begun({"a": (STEP, ()), "w": (WAIT, ("a",)), "b": (STEP, ("w",))}, for_ms={"w": 40})
    assert (date_of(txn), next_date(txn)) == (1100, 1100)
    txn = went_on(txn, *done("a"), at=200)
    assert (date_of(txn), sent(txn)) == (240, set())
    txn = went_on(txn, expired=True, at=240)
    assert (date_of(txn), sent(txn)) == (1100, {"do b"})


def test_a_saga_without_steps_to_undo_does_not_end_before_its_decision():
    txn = went_on(begun({"w": (WAIT, ()), "p": (PIVOT, ("w",))}, for_ms={"w": 40}), expired=True, at=140)
    assert (txn.state, sent(txn)) == (State.PREPARING, {"do p"})


def test_a_wait_may_follow_the_decision():
    txn = begun({"p": (PIVOT, ()), "w": (WAIT, ("p",)), "r": (RETRY, ("w",))}, for_ms={"w": 5000})
    txn = went_on(txn, *done("p"), at=200)
    assert (txn.state, date_of(txn), sent(txn)) == (State.COMMITTING, 5200, set())
    assert sent(went_on(txn, expired=True, at=5200)) == {"do r"}


def test_a_step_that_takes_too_long_undoes_the_saga():
    txn = begun(CHAIN, for_ms={"a": 30, "b": 40})
    assert {effect.expires_at for effect in P.owed(txn) if isinstance(effect, Send)} == {130}
    assert date_of(txn) == 130
    txn = went_on(txn, *done("a"), at=120)
    assert date_of(txn) == 160
    after = went_on(txn, Started(gid=GID, branch="b"), expired=True, at=160)
    assert (after.decision, after.reason) == (ABORT, "timeout: took too long: b")


def test_a_step_is_in_time_if_its_answer_is_there_when_its_date_comes():
    txn = went_on(begun(CHAIN, for_ms={"a": 30}), *done("a"), expired=True, at=130)
    assert (txn.decision, votes(txn)) == (None, {"a": DONE})


def test_a_pivot_that_takes_too_long_is_asked():
    txn = went_on(begun({"p": (PIVOT, ())}, for_ms={"p": 30}), expired=True, at=130)
    assert (txn.closing, sent(txn)) == ("timeout: took too long: p", {"halt p"})


def test_a_late_refusal_by_a_person_is_not_reported_as_a_timeout():
    txn = went_on(begun({"p": (PIVOT, ())}, for_ms={"p": 30}), expired=True, at=130)
    by_person = went_on(txn, Refused(gid=GID, branch="p", reason="too expensive", started=True))
    assert (by_person.decision, by_person.reason, by_person.retryable) == (ABORT, "p refused: too expensive", False)
    halted = went_on(txn, refused("p", "never done"))
    assert (halted.decision, halted.reason, halted.retryable) == (ABORT, "timeout: took too long: p", True)


def test_a_retry_step_has_no_limit_that_could_hide_the_end_of_a_wait():
    plan = {"p": (PIVOT, ()), "r": (RETRY, ("p",)), "w": (WAIT, ("p",))}
    txn = went_on(begun(plan, for_ms={"r": 1, "w": 40}), *done("p"), at=200)
    assert (sent(txn), date_of(txn)) == ({"do r"}, 240)
    assert votes(went_on(txn, expired=True, at=240)) == {"p": DONE, "w": DONE}


# ------------------------------------------------------------------------------------------------ by hand


def resolved(branch, outcome):
    return Resolved(gid=GID, branch=branch, outcome=outcome, note="by hand")


def test_an_undo_that_is_ended_by_hand_lets_the_next_one_go_on():
    txn = went_on(went_on(begun(CHAIN), *done("a")), refused("b"))
    for outcome in Decision:
        after = applied(txn, resolved("a", outcome), at=300)
        assert (after.ended_at, after.kept, votes(after)) == (300, True, {"a": DONE, "b": REFUSED})
    assert P.evolve(txn, resolved("b", ABORT), header()) is txn, "nothing is owed to it"


def test_resolving_the_only_owed_compensation_ends_the_saga():
    txn = went_on(begun(DIAMOND), cancelled="changed my mind")
    after = applied(txn, resolved("a", COMMIT))
    assert sent(after) == set()
    assert after.ended_at is not None


@pytest.mark.parametrize("outcome", Decision)
def test_a_retry_step_that_is_ended_by_hand_lets_the_next_one_go_on(outcome):
    txn = went_on(went_on(begun(WITH_PIVOT), *done("a")), *done("p"))
    txn = applied(txn, resolved("r", outcome))
    assert sent(txn) == {"do s"}
    assert went_on(txn, *done("s")).ended_at is not None


@pytest.mark.parametrize("outcome", Decision)
def test_an_operator_can_resolve_a_halted_pivot(outcome):
    txn = went_on(begun(WITH_PIVOT), *done("a"))
    assert P.evolve(txn, resolved("p", outcome), header()) is txn, "it is not asked yet"
    txn = applied(went_on(txn, cancelled="changed my mind"), resolved("p", outcome))
    assert sent(txn) == set()
    after = went_on(txn, *done("p"))
    assert after.decision is outcome
    assert sent(after) == ({"do r"} if outcome is COMMIT else {"undo a"})


def test_a_manual_resolution_can_be_acknowledged():
    txn = went_on(went_on(begun(CHAIN), *done("a")), refused("b"))
    txn = applied(txn, resolved("a", ABORT))
    assert not applied(txn, Acknowledged(gid=GID), at=400).kept
    assert P.evolve(begun(CHAIN), Acknowledged(gid=GID), header()) == begun(CHAIN)


# ------------------------------------------------------------------------------------------------ entries out of turn


def test_an_impossible_or_repeated_progressed_entry_changes_nothing():
    txn = begun(CHAIN)
    for name, vote in (("b", DONE), ("a", UNDONE), ("a", REFUSED), ("x", DONE)):
        entry = Progressed(gid=GID, votes=(BranchVote(branch=name, vote=vote),))
        assert P.evolve(txn, entry, header()) is txn
    once = applied(txn, Progressed(gid=GID, votes=(BranchVote(branch="a", vote=DONE),)))
    assert P.evolve(once, Progressed(gid=GID, votes=(BranchVote(branch="a", vote=DONE),)), header()) is once


def test_a_commit_without_all_deciding_steps_changes_nothing():
    txn = begun(CHAIN)
    for names in ((), ("a",), ("a", "b")):
        entry = Decided(gid=GID, decision=COMMIT, votes=tuple(BranchVote(branch=name, vote=DONE) for name in names))
        assert P.evolve(txn, entry, header()) is txn, "b cannot have been sent"


def test_an_abort_changes_nothing_while_the_pivot_may_be_done():
    txn = went_on(begun(WITH_PIVOT), *done("a"))
    assert P.evolve(txn, Decided(gid=GID, decision=ABORT, reason="late"), header()) is txn


def test_closing_changes_nothing_unless_the_pivot_may_be_done():
    for plan in (CHAIN, WITH_PIVOT):
        txn = begun(plan)
        assert P.evolve(txn, Closing(gid=GID, reason="-"), header()) is txn


def test_entries_of_other_protocols_change_nothing():
    others = [
        Opened(gid=GID, protocol="saga", timeout_ms=1),
        Enlisted(gid=GID, branch="x", participant="x"),
        Sealed(gid=GID, branches=("a", "b")),
        ContradictionSeen(gid=GID, branch="a", state="aborted"),
        Ended(gid=GID),
    ]
    txn = begun(CHAIN)
    assert all(P.evolve(txn, entry, header()) is txn for entry in others)
    assert all(P.evolve(None, entry, header()) is None for entry in others)


def test_nothing_happens_after_the_end():
    txn = went_on(begun(CHAIN), refused("a"))
    assert P.decide(txn, heard(*done("a"), *undone("a")), expired=True) is None
    for entry in (
        Decided(gid=GID, decision=COMMIT),
        Progressed(gid=GID, votes=(BranchVote(branch="a", vote=DONE),)),
        Closing(gid=GID, reason="-"),
        resolved("a", COMMIT),
    ):
        assert P.evolve(txn, entry, header()) is txn


def test_a_plan_that_nobody_could_carry_out_ends_at_its_deadline():
    for plan in (
        {"a": (STEP, ("b",)), "b": (STEP, ("a",))},
        {"a": (STEP, ("nobody",)), "b": (STEP, ("a",))},
    ):
        txn = went_on(begun(plan), expired=True)
        assert txn.decision is ABORT
        assert sent(replace(txn, ended_at=None)) <= {"undo a"}


# ------------------------------------------------------------------------------------------------ random lives


@pytest.mark.slow
def test_random_runs_end_correctly():
    lives = [live(seed) for seed in range(1000)]
    assert {seed: life.verdict() for seed, life in enumerate(lives) if life.verdict()} == {}
    for decision in Decision:
        ended = [life for life in lives if life.txn.decision is decision]
        assert len(ended) > 200
        assert any(life.by_hand for life in ended)


@pytest.mark.parametrize(
    "name",
    [
        "a step is sent before the one before it is logged",
        "a silent pivot counts as not done",
        "all is undone at once",
        "an empty undo leaves no tombstone",
    ],
)
def test_random_runs_catch_known_bad_rules(name):
    assert any(live(seed, SAGA_VARIANTS[name].rules).verdict() for seed in range(500))
