"""Pure rules that derive the state of a saga from its participants' records, after a restore.

A participant keeps a record of each step until the saga has ended. A step is sent only when all its predecessors are
done, a retry step only after the decision to commit, and a compensation only after the decision to abort. So the
records reveal the decision:

    the pivot is done, or a retry step has begun   commit: the decision was made after the backup
    a step is compensated or refused               abort: that was the decision, or a commit is no longer possible
    all deciding steps are done                    commit: a client may already have been told so
    a participant knows that the saga has ended    commit if a step remains done; otherwise the outcome is unknown,
                                                   and the saga leaves the ledger (410)
    none of these                                  if the backup has the saga: it continues, without a deadline
                                                   if not: abort, because its other steps are unknown

All participants are asked first, because the order of compensations depends on all their records. Reconciliation waits
for a participant that does not answer or cannot tell, until the operator excludes it.
"""

from collections.abc import Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from ..protocol.entries import BranchPlan, BranchVote, Reconciled
from ..protocol.registry import deciding_steps
from ..protocol.transaction import Branch, Decision, StepKind, Transaction, VoteKind, all_before
from ..reading.names import DELIVERED
from .reconcile import EXCLUDED, Judgement, ParticipantRecords, RecordedStep, Wait, with_caveat

_STEP, _PIVOT, _RETRY, _WAIT = StepKind.STEP, StepKind.PIVOT, StepKind.RETRY, StepKind.WAIT
_DONE, _REFUSED, _UNDONE = VoteKind.DONE, VoteKind.REFUSED, VoteKind.UNDONE

_BEGUN: Final = ("done", "started", "begun")
_NEVER: Final = ("undone", "refused", "refusing")
"""The states of the steps of an aborted saga. `refusing` means that some work is left to compensate."""
_TO_UNDO: Final = (*_BEGUN, "refusing")


# ---------------------------------------------------------------------------------------------- sagas in the backup


def decide_saga(
    txn: Transaction, told: Mapping[str, ParticipantRecords | None], without: AbstractSet[str]
) -> Judgement:
    """Judge a saga that is unfinished in the backup. told: the answers of all its participants."""
    branches = {branch.name: branch for branch in txn.branches if branch.kind is not _WAIT}
    answers = {branch.participant: told.get(branch.participant) for branch in branches.values()}
    if waiting := _unheard(answers, without):
        return Wait(names=waiting)
    steps = {
        step.name: step
        for name, answer in answers.items()
        for step in (() if answer is None else answer.steps)
        if step.name in branches and branches[step.name].participant == name
    }
    ended = any(answer is not None and answer.saga_ended for answer in answers.values())
    decision, reason = (txn.decision, None) if txn.decision is not None else _decision(txn, steps, ended=ended)
    if decision is None and ended:
        return Reconciled(gid=txn.gid, reason="it ended after the backup was taken, and its outcome is unknown")
    hazard = decision is None and any(
        answers[branch.participant] is None and branch.vote is not _DONE for branch in branches.values()
    )
    excluded = [name for name, answer in answers.items() if not _reports_steps(answer)]
    if hazard:
        decision, reason = Decision.ABORT, f"the restore could not check all of its steps, because {EXCLUDED}"
    elif decision is None and any(answers[name] is not None for name in excluded):
        # A participant that is running answers repeated steps from its records, but it may have deleted them.
        hazard = True
    elif txn.decision is None and decision is not Decision.ABORT:
        hazard = _may_have_been_cancelled(txn, steps, excluded)
    if decision is not Decision.ABORT and not ended:  # after an abort, the compensation reports a missing record
        silent = [*excluded, *(name for name, answer in answers.items() if answer is not None and answer.lacks_undo)]
        hazard = hazard or _has_lost_step(txn, steps, silent)
    elif decision is Decision.COMMIT:
        hazard = hazard or _has_skipped_step(txn, steps, answers)
    votes = _votes(txn, steps, decision, ended=ended)
    if decision is None or txn.decision is not None:
        return Reconciled(gid=txn.gid, votes=votes, goes_on=True, hazard=hazard)
    return Reconciled(gid=txn.gid, decision=decision, reason=reason, votes=votes, hazard=hazard)


def _may_have_been_cancelled(txn: Transaction, steps: Mapping[str, RecordedStep], excluded: Collection[str]) -> bool:
    """Whether an excluded participant may have compensated a step that the backup shows as done.

    Compensations run in reverse order, so a step still stands if one of its successors does.
    """
    standing = _before(txn.branches, [name for name, step in steps.items() if step.state in _BEGUN])
    return any(
        branch.participant in excluded and branch.kind is _STEP and branch.name not in standing
        for branch in txn.branches
    )


def _has_lost_step(txn: Transaction, steps: Mapping[str, RecordedStep], silent: Collection[str]) -> bool:
    """Whether a participant has no record of a step that it has done, as if its database came from an older backup.

    silent: the participants that do not report their records.
    """
    passed = _before(txn.branches, [name for name, step in steps.items() if step.state in _BEGUN])
    return any(
        branch.kind in (_STEP, _PIVOT)
        and (branch.vote is _DONE or branch.name in passed)
        and branch.resolved is None
        and branch.participant not in silent
        and branch.name not in steps
        for branch in txn.branches
    )


def _has_skipped_step(
    txn: Transaction, steps: Mapping[str, RecordedStep], answers: Mapping[str, ParticipantRecords | None]
) -> bool:
    """Whether a committed saga has ended without one of its retry steps, as after the restore of an older backup.

    A participant drops a record only after it has learned that the saga has ended. Until then, a missing record proves
    that the step never ran there. The step is not sent now, because an operator may have performed it manually.
    """
    if any(branch.name == DELIVERED for branch in txn.branches):
        return False  # that step leaves no record, and the publisher sends an undelivered event again
    passed = _before(txn.branches, steps)
    return any(
        branch.kind is _RETRY
        and branch.vote is not _DONE
        and branch.resolved is None
        and branch.name not in steps
        and branch.name not in passed
        and _has_all_records(answers[branch.participant])
        for branch in txn.branches
    )


def _has_all_records(answer: ParticipantRecords | None) -> bool:
    """Whether the participant's answer lists every step of the saga that it has ever run."""
    if answer is None or not _reports_steps(answer):
        return False
    return answer.tells_ended and not answer.saga_ended and not answer.lacks_undo


def _unheard(answers: Mapping[str, ParticipantRecords | None], without: AbstractSet[str]) -> tuple[str, ...]:
    return tuple(name for name, answer in answers.items() if name not in without and not _reports_steps(answer))


def _reports_steps(answer: ParticipantRecords | None) -> bool:
    return answer is not None and bool(answer.tells_steps or answer.steps)


def _decision(
    txn: Transaction, steps: Mapping[str, RecordedStep], *, ended: bool
) -> tuple[Decision | None, str | None]:
    """The decision that was made after the backup, or that follows from the steps that are done, and its reason."""
    states = {branch.name: steps[branch.name].state for branch in txn.branches if branch.name in steps}
    if any(branch.kind is _PIVOT and states.get(branch.name) == "done" for branch in txn.branches):
        return Decision.COMMIT, "its pivot is done"
    if any(branch.kind is _RETRY and states.get(branch.name) in _BEGUN for branch in txn.branches):
        return Decision.COMMIT, "a participant has recorded a step that runs only after the commit"
    for name, state in states.items():
        if state in _NEVER:
            what = "cancelled or compensated" if state == "undone" else "refused"
            return Decision.ABORT, f"the restore found that the step {name} had been {what}"
    if ended and "done" in states.values():
        return Decision.COMMIT, "it has ended, and its steps were not compensated"
    passed = _before(txn.branches, states)
    if all(_was_done(branch, states, passed) for branch in deciding_steps(txn)):
        return Decision.COMMIT, "all steps needed for the commit are done"
    return None, None


def _was_done(branch: Branch, states: Mapping[str, str], passed: Collection[str]) -> bool:
    return branch.vote is _DONE or states.get(branch.name) == "done" or branch.name in passed


def _votes(
    txn: Transaction, steps: Mapping[str, RecordedStep], decision: Decision | None, *, ended: bool
) -> tuple[BranchVote, ...]:
    """Everything that is known about the saga's branches, as votes."""
    states = {name: step.state for name, step in steps.items()}
    passed = _before(txn.branches, states)
    # Successors of a compensated step are finished too. If an operator resolved one by hand, leave it alone.
    over = _behind(txn.branches, [name for name, state in states.items() if state == "undone"])
    commits, aborts = decision is Decision.COMMIT, decision is Decision.ABORT
    decides = {branch.name for branch in deciding_steps(txn)} if commits else set()
    votes = []
    for branch in txn.branches:
        name, state = branch.name, states.get(branch.name)
        if aborts and (state == "refused" or (ended and branch.kind is _PIVOT)):
            votes.append(BranchVote(branch=name, vote=_REFUSED))
        elif aborts and (state == "undone" or name in over or (ended and branch.kind is _STEP)):
            votes.append(BranchVote(branch=name, vote=_UNDONE))
        elif name in decides or (commits and ended) or state == "done" or name in passed:
            votes.append(BranchVote(branch=name, vote=_DONE))
    return tuple(votes)


def _before(branches: Iterable[Branch | RecordedStep], reached: Iterable[str]) -> set[str]:
    """All predecessors of the `reached` branches, which must have been done before those were sent."""
    return all_before({branch.name: branch.after for branch in branches}, reached)


def _behind(branches: Collection[Branch | RecordedStep], names: Iterable[str]) -> set[str]:
    """All direct and indirect successors of these branches."""
    found: set[str] = set()
    ahead = list(names)
    while ahead:
        name = ahead.pop()
        later = {branch.name for branch in branches if name in branch.after} - found
        found |= later
        ahead += later
    return found


# ------------------------------------------------------------------------------------------ sagas that the backup lacks


def decide_unseen_saga(gid: str, told: Mapping[str, ParticipantRecords | None], without: AbstractSet[str]) -> Judgement:
    """Judge a saga of the lost range that is not in the ledger. Returns `Wait` without names if it needs no action.

    told: the answers of all registered participants.
    """
    if waiting := _unheard(told, without):
        return Wait(names=waiting)
    if any(answer is not None and answer.saga_ended for answer in told.values()):
        return Wait(names=())
    found: dict[str, tuple[str, RecordedStep]] = {}
    for participant, answer in told.items():
        for step in () if answer is None else answer.steps:
            # One server may be registered under two names, and report a step under both.
            found.setdefault(step.name, (participant, step))
    steps = [step for _participant, step in found.values()]
    decision, reason = _decision_unseen(steps)
    left = {step.name: step for step in steps if step.state in _TO_UNDO}
    if decision is Decision.ABORT:
        for name in _behind(steps, [step.name for step in steps if step.state == "undone"]):
            left.pop(name, None)
    if not left:
        return Wait(names=())
    rebuilt = Reconciled(
        gid=gid,
        decision=decision,
        reason=reason,
        branches=tuple(
            BranchPlan(
                name=step.name,
                participant=found[step.name][0],
                payload=b"null",
                kind=step.kind,
                after=tuple(name for name in step.after if name in left),
            )
            for step in left.values()
        ),
        votes=tuple(BranchVote(branch=name, vote=_DONE) for name in left if name in _done(steps)),
        hazard=decision is Decision.ABORT and _may_have_been_approved(steps),
    )
    return with_caveat(rebuilt, without)


def _may_have_been_approved(steps: Collection[RecordedStep]) -> bool:
    """Whether only approvals were missing for the commit. Participants cannot tell whether those were given.

    A saga with a waiting pivot is not at risk, because it is not compensated until the pivot is refused.
    """
    if any(step.state in _NEVER or step.kind is _PIVOT for step in steps):
        return False
    waiting = {step.name for step in steps if step.state == "started"}
    return len(_done(steps) | waiting) >= max(step.deciding for step in steps)


def _done(steps: Collection[RecordedStep]) -> set[str]:
    """The names of the steps that are done.

    Predecessors of a step that has begun are done too, even without such a record: someone completed them, or they ran
    at an excluded participant. A missing record breaks the chain of predecessors, so the kinds are used as well: every
    plain step precedes the pivot, and both precede any retry step.
    """
    begun = [step for step in steps if step.state in _BEGUN]
    reached = {step.kind for step in begun}
    passed = (_STEP, _PIVOT) if _RETRY in reached else (_STEP,) if _PIVOT in reached else ()
    done = {step.name for step in begun if step.state == "done" or step.kind in passed}
    return done | _before(steps, [step.name for step in steps if step.state in _TO_UNDO])


def _decision_unseen(steps: Collection[RecordedStep]) -> tuple[Decision, str]:
    if any(step.kind is _PIVOT and step.state == "done" for step in steps):
        return Decision.COMMIT, "its pivot is done"
    if any(step.kind is _RETRY and step.state in _BEGUN for step in steps):
        return Decision.COMMIT, "a participant has recorded a step that runs only after the commit"
    is_whole = len(_done(steps)) >= max((step.deciding for step in steps), default=1)
    if is_whole and not any(step.state in _NEVER for step in steps):
        return Decision.COMMIT, "all steps needed for the commit are done"
    return Decision.ABORT, "the backup has no decision for it, and the participants' records do not show a commit"
