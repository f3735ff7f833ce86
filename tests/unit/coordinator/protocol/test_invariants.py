"""Each invariant is violated once, to show that its check can fail."""

import pytest

from outlast.coordinator.protocol.effects import Send, SetDeadline, TellClient
from outlast.coordinator.protocol.invariants import check, check_delta, check_owed
from outlast.coordinator.protocol.messages import Abort, Commit, Do, Halt, Prepare, Undo
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.transaction import Branch, Decision, StepKind, Transaction, VoteKind

UNDECIDED = Transaction(
    gid="m-1-1",
    protocol="2pc",
    epoch=1,
    branches=(Branch(name="a", participant="a", payload=b"1"), Branch(name="b", participant="b", payload=b"1")),
    timeout_ms=1,
    started_at=1,
)
COMMITTED = replace(
    UNDECIDED,
    branches=(
        Branch(name="a", participant="a", vote=VoteKind.PREPARED),
        Branch(name="b", participant="b", vote=VoteKind.READ_ONLY),
    ),
    decision=Decision.COMMIT,
    decided_at=2,
)
ENDED = replace(COMMITTED, ended_at=3)
ACTIVE = replace(UNDECIDED, active=True)
THIRD = Branch(name="c", participant="c", payload=b"1")
PREPARE = Send(participant="a", message=Prepare(gid="m-1-1", branch="a", payload=b"1"), expires_at=2)
COMMIT = Send(participant="a", message=Commit(gid="m-1-1", branch="a"), expires_at=None)
ABORT = Send(participant="a", message=Abort(gid="m-1-1", branch="a"), expires_at=None)


def with_branch(txn, **changes):
    return replace(txn, branches=(replace(txn.branches[0], **changes), *txn.branches[1:]))


@pytest.mark.parametrize("txn", [UNDECIDED, COMMITTED, ENDED, ACTIVE])
def test_sound_states_have_no_violations(txn):
    assert check(txn) == []
    assert check_delta(txn, txn) == []
    assert check_delta(None, txn) == []


@pytest.mark.parametrize(
    ("txn", "complaint"),
    [
        (with_branch(UNDECIDED, name="b"), "two branches have the same name"),
        (replace(UNDECIDED, decided_at=1), "only one of decision and decided_at"),
        (replace(COMMITTED, decided_at=None), "only one of decision and decided_at"),
        (replace(UNDECIDED, ended_at=1), "ended without a decision"),
        (with_branch(COMMITTED, vote=None), "committed although a voted None"),
        (with_branch(COMMITTED, vote=VoteKind.REFUSED), "committed although a voted refused"),
        (with_branch(UNDECIDED, vote=VoteKind.PREPARED), "a has a recorded vote before the decision"),
        (with_branch(UNDECIDED, contradiction="aborted"), "a has a recorded vote before the decision"),
        (with_branch(COMMITTED, payload=b"1"), "the payload of a is still stored after the decision"),
        (with_branch(UNDECIDED, payload=None), "the payload of a was discarded before the decision"),
        (replace(COMMITTED, active=True), "active after the decision"),
    ],
)
def test_every_unsound_state_is_noticed(txn, complaint):
    assert any(complaint in violation for violation in check(txn))


@pytest.mark.parametrize(
    ("before", "after", "complaint"),
    [
        (UNDECIDED, None, "was removed"),
        *((UNDECIDED, replace(UNDECIDED, **{name: value}), f"{name} changed") for name, value in {
            "gid": "m-1-2", "protocol": "x", "epoch": 2, "started_at": 2, "timeout_ms": 2, "key": "k", "body_hash": b"h"
        }.items()),
        (UNDECIDED, replace(UNDECIDED, branches=UNDECIDED.branches[:1]), "the branches changed"),
        (UNDECIDED, replace(UNDECIDED, branches=(*UNDECIDED.branches, THIRD)), "the branches changed"),
        (ACTIVE, replace(ACTIVE, branches=ACTIVE.branches[1:]), "the branches changed"),
        (ACTIVE, with_branch(ACTIVE, participant="b"), "the branches changed"),
        (ACTIVE, replace(UNDECIDED, branches=(*ACTIVE.branches, THIRD)), "added a branch that was not named"),
        (UNDECIDED, ACTIVE, "active again"),
        (ACTIVE, COMMITTED, "committed without having been sealed"),
        (COMMITTED, replace(COMMITTED, decision=Decision.ABORT), "decision changed after the decision"),
        (COMMITTED, replace(COMMITTED, reason="x"), "reason changed after the decision"),
        (COMMITTED, replace(COMMITTED, decided_at=9), "decided_at changed after the decision"),
        (COMMITTED, with_branch(COMMITTED, vote=VoteKind.READ_ONLY), "the recorded vote of a changed"),
        (ENDED, with_branch(ENDED, contradiction="aborted"), "the transaction changed after it had ended"),
        (ENDED, COMMITTED, "the transaction changed after it had ended"),
    ],
)  # fmt: skip
def test_every_unsound_step_is_noticed(before, after, complaint):
    assert any(complaint in violation for violation in check_delta(before, after))


def test_adding_a_branch_is_valid_while_the_transaction_is_active():
    assert check_delta(ACTIVE, replace(ACTIVE, branches=(*ACTIVE.branches, THIRD))) == []
    assert check_delta(ACTIVE, UNDECIDED) == []


@pytest.mark.parametrize(
    ("txn", "effects"),
    [(UNDECIDED, [PREPARE]), (ACTIVE, []), (COMMITTED, [TellClient(), COMMIT]), (ENDED, [TellClient()])],
)
def test_valid_effects_have_no_violations(txn, effects):
    assert check_owed(txn, effects) == []


@pytest.mark.parametrize(
    ("txn", "effect", "complaint"),
    [
        (UNDECIDED, TellClient(), "a reply is owed before the decision"),
        (COMMITTED, PREPARE, "a prepare is owed after the decision"),
        (ACTIVE, PREPARE, "a prepare is owed while the application is still active"),
        (ACTIVE, ABORT, "a commit or abort is owed before the decision"),
        (UNDECIDED, COMMIT, "a commit or abort is owed before the decision"),
        (
            UNDECIDED,
            replace(PREPARE, expires_at=None),
            "a prepare is owed with a deadline other than the transaction's",
        ),
    ],
)
def test_every_invalid_effect_is_noticed(txn, effect, complaint):
    assert check_owed(txn, [effect]) == [complaint]


# ------------------------------------------------------------------------------------------------ sagas

STEP, PIVOT, RETRY, WAIT = StepKind
DONE, REFUSED, UNDONE = VoteKind.DONE, VoteKind.REFUSED, VoteKind.UNDONE


def saga(*votes, **fields):
    """a, then b, then the pivot p, then r; with these votes."""
    plan = {"a": (STEP, ()), "b": (STEP, ("a",)), "p": (PIVOT, ("b",)), "r": (RETRY, ("p",))}
    branches = tuple(
        Branch(name=name, participant=name, payload=b"1", vote=vote, kind=kind, after=after)
        for (name, (kind, after)), vote in zip(plan.items(), [*votes, *[None] * (4 - len(votes))], strict=True)
    )
    if fields.get("decision") is not None:
        fields.setdefault("decided_at", 2)
    return Transaction(gid="m-1-1", protocol="saga", epoch=1, branches=branches, timeout_ms=10, started_at=1, **fields)


def changed(txn, name, **changes):
    return replace(txn, branches=tuple(replace(b, **changes) if b.name == name else b for b in txn.branches))


def gone(txn):
    return replace(txn, branches=tuple(replace(branch, payload=None) for branch in txn.branches))


RUNNING = saga(DONE)
CLOSING = saga(DONE, DONE, closing="why")
GOING_ON = saga(DONE, DONE, DONE, decision=Decision.COMMIT)
UNDOING = saga(DONE, DONE, REFUSED, decision=Decision.ABORT)
HALF_UNDONE = changed(saga(DONE, UNDONE, REFUSED, decision=Decision.ABORT), "b", payload=None)
ALL_DONE = gone(saga(DONE, DONE, DONE, DONE, decision=Decision.COMMIT, ended_at=3))
ALL_UNDONE = gone(saga(UNDONE, UNDONE, REFUSED, decision=Decision.ABORT, ended_at=3))


@pytest.mark.parametrize("txn", [RUNNING, CLOSING, GOING_ON, UNDOING, HALF_UNDONE, ALL_DONE, ALL_UNDONE])
def test_sound_sagas_have_no_violations(txn):
    assert check(txn) == []
    assert check_delta(txn, txn) == []


@pytest.mark.parametrize(
    ("txn", "complaint"),
    [
        (replace(RUNNING, active=True), "a saga is active"),
        (replace(GOING_ON, closing="why"), "the saga is still halting its pivot after the decision"),
        (saga(VoteKind.PREPARED), "a voted prepared in a saga"),
        (saga(REFUSED), "a is refused, but the saga is not aborted"),
        (changed(GOING_ON, "a", vote=UNDONE), "a is undone, but the saga is not aborted"),
        (saga(DONE, DONE, DONE, decision=Decision.ABORT), "aborted although the pivot p is done"),
        (changed(RUNNING, "b", resolved=Decision.ABORT, resolved_at=1), "b was resolved before the decision"),
        (saga(None, DONE), "b is done, but the earlier step a is not"),
        (saga(UNDONE, DONE, decision=Decision.ABORT), "b is done, but the earlier step a is not"),
        (saga(UNDONE, UNDONE, DONE, decision=Decision.ABORT), "p is done, but the earlier step a is not"),
        (saga(DONE, DONE, decision=Decision.COMMIT), "committed although p is not done"),
        (replace(GOING_ON, ended_at=3), "ended although r is not done"),
        (replace(HALF_UNDONE, ended_at=3), "ended although a is not compensated"),
        (changed(ALL_DONE, "a", payload=b"1"), "the payload of a is still stored after the transaction ended"),
        (changed(RUNNING, "a", payload=None), "the payload of a was discarded while it was still needed"),
        (changed(GOING_ON, "r", payload=None), "the payload of r was discarded while it was still needed"),
        (changed(UNDOING, "a", payload=None), "the payload of a was discarded while it was still needed"),
    ],
)
def test_every_unsound_saga_is_noticed(txn, complaint):
    assert complaint in check(txn)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (saga(), RUNNING),
        (GOING_ON, changed(GOING_ON, "r", vote=DONE)),
        (UNDOING, HALF_UNDONE),
        (saga(DONE, decision=Decision.ABORT), changed(saga(DONE, decision=Decision.ABORT), "b", vote=UNDONE)),
    ],
)
def test_sound_steps_of_a_saga_have_no_violations(before, after):
    assert check_delta(before, after) == []


DONE_BY_HAND = changed(CLOSING, "p", resolved=Decision.COMMIT, resolved_at=1)


@pytest.mark.parametrize(
    ("before", "after", "complaint"),
    [
        (RUNNING, saga(), "the recorded vote of a changed"),
        (RUNNING, saga(UNDONE), "the recorded vote of a changed"),
        (GOING_ON, changed(GOING_ON, "a", vote=UNDONE), "the recorded vote of a changed"),
        (HALF_UNDONE, UNDOING, "the recorded vote of b changed"),
        (RUNNING, changed(RUNNING, "b", after=()), "the branches changed"),
        (RUNNING, changed(RUNNING, "b", kind=WAIT), "the branches changed"),
        (
            DONE_BY_HAND,
            replace(DONE_BY_HAND, decision=Decision.ABORT, decided_at=2),
            "aborted although the pivot p was resolved as done",
        ),
    ],
)
def test_every_unsound_step_of_a_saga_is_noticed(before, after, complaint):
    assert check_delta(before, after) == [complaint]


def owed(kind, name, expires_at=None):
    payload = {} if kind in (Halt, Commit, Abort) else {"payload": b"1"}
    return Send(participant=name, message=kind(gid="m-1-1", branch=name, **payload), expires_at=expires_at)


@pytest.mark.parametrize(
    ("txn", "effects"),
    [
        (RUNNING, [SetDeadline(at=11), owed(Do, "b", 11)]),
        (CLOSING, [owed(Halt, "p")]),
        (GOING_ON, [TellClient(), owed(Do, "r")]),
        (UNDOING, [TellClient(), owed(Undo, "b")]),
        (HALF_UNDONE, [TellClient(), owed(Undo, "a")]),
        (ALL_UNDONE, [TellClient()]),
    ],
)
def test_valid_effects_of_a_saga_have_no_violations(txn, effects):
    assert check_owed(txn, effects) == []


@pytest.mark.parametrize(
    ("txn", "effect", "complaint"),
    [
        (CLOSING, TellClient(), "a reply is owed before the decision"),
        (RUNNING, owed(Prepare, "b"), "b is a saga step, but is owed a two-phase commit message"),
        (GOING_ON, owed(Commit, "r"), "r is a saga step, but is owed a two-phase commit message"),
        (UNDOING, owed(Abort, "b"), "b is a saga step, but is owed a two-phase commit message"),
        (saga(DONE, DONE), owed(Halt, "p"), "p is owed a halt, but is not the pivot of a saga that is trying to abort"),
        (GOING_ON, owed(Undo, "b"), "b has a pending compensation, but must not be compensated"),
        (
            saga(DONE, DONE, decision=Decision.ABORT),
            owed(Do, "p"),
            "p is scheduled to run although the saga is aborting",
        ),
        (CLOSING, owed(Do, "p", 11), "p is scheduled to run although the saga is aborting"),
        (saga(DONE, DONE), owed(Do, "r", 11), "r is a retry step, but is scheduled to run before the decision"),
        (RUNNING, owed(Do, "a", 11), "a is owed a message although it has finished"),
        (RUNNING, owed(Do, "p", 11), "p is owed a message although an earlier step is unfinished or was refused"),
        (
            saga(DONE, decision=Decision.ABORT),
            owed(Undo, "r"),
            "r has a pending compensation, but must not be compensated",
        ),
        (UNDOING, owed(Undo, "a"), "a would be compensated before the later step b"),
        (RUNNING, owed(Do, "b"), "b is owed a message that expires after the saga's deadline"),
        (RUNNING, owed(Do, "b", 12), "b is owed a message that expires after the saga's deadline"),
        (UNDOING, owed(Undo, "b", 11), "b is owed a message that expires, but must be retried indefinitely"),
        (UNDOING, TellClient(), "the saga has not ended, but nothing is owed"),
    ],
)
def test_every_invalid_effect_of_a_saga_is_noticed(txn, effect, complaint):
    assert complaint in check_owed(txn, [effect])
