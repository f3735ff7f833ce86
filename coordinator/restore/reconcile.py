"""Pure rules that derive the outcome of an uncertain transaction from its participants' records, after a restore.

A participant commits only after a decision to commit. It aborts on its own only before it has voted. And it drops the
record of a branch only below the floor, once the transaction has ended. It follows that:

    a participant has committed     commit: the decision was made after the backup
    a participant has aborted       abort: that was the decision, or a commit is no longer possible
    a participant has no record,
        not below its floor         abort: it has not voted, so no commit can have been decided
        below its floor             the transaction has ended with an unknown outcome: it leaves the ledger (410)
    all hold it prepared            if the backup has the transaction: commit, by the rules of two-phase commit
                                    if not: abort, because its other participants are unknown
    a participant does not answer   wait, unless another answer settles it or the operator excludes the participant
    a participant cannot tell       if the backup has the transaction: send the prepare, which is answered as before
                                    if not: wait, because the participant may have committed
        and no branch is prepared   the outcome is unknown, and the transaction leaves the ledger (410)

In the two "if not" cases, a commit that a client was told of may become an abort or stay open, because its decision was
lost. `docs/BACKUP.md` explains this to operators. Sagas have their own rules (`reconcile_sagas.py`).
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

from ..protocol.entries import BranchPlan, BranchVote, Enlisted, Reconciled
from ..protocol.record import replace
from ..protocol.transaction import Decision, StepKind, Transaction, VoteKind

EXCLUDED: Final = "participants were excluded"
"""Part of the reason for each abort that an excluded participant might have contradicted. Operators search for it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedStep:
    """What a participant has on record of a step of a saga. kind, after, deciding: as in `Do`."""

    name: str
    state: str
    kind: StepKind = StepKind.STEP
    after: tuple[str, ...] = ()
    deciding: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class ParticipantRecords:
    """One participant's records of one transaction.

    branches: the name and state of each branch on record.
    can_tell: whether the participant lists all its records, and not only prepared branches.
    may_omit_prepared: the participant has truncated its list, or is still working on a branch.
    ended: whether the transaction is below the participant's floor, so that a record may have been dropped.
    steps, tells_steps, saga_ended: the equivalents of those three fields for a saga.
    tells_ended: the participant reports which sagas have ended. Otherwise it may have dropped any record of a step.
    lacks_undo: the participant cannot compensate, so its steps need no records. It may still have done a pivot.
    """

    branches: tuple[tuple[str, str], ...] = ()
    can_tell: bool = True
    may_omit_prepared: bool = False
    ended: bool = False
    steps: tuple[RecordedStep, ...] = ()
    tells_steps: bool = True
    saga_ended: bool = False
    tells_ended: bool = True
    lacks_undo: bool = False

    def state(self, branch: str) -> str | None:
        """The state of that branch; None when there is no record."""
        return next((state for name, state in self.branches if name == branch), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """The transaction can be released to the normal protocol."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Wait:
    """Nothing can be decided yet, because of these participants."""

    names: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """Branches that an application enlisted after the backup. They are logged first, so that they get the abort too."""

    branches: tuple[Enlisted, ...]


Judgement = Reconciled | Release | Wait | Found


def decide_unknown(
    gid: str,
    told: Mapping[str, ParticipantRecords | None],
    without: AbstractSet[str],
    listed: AbstractSet[str] = frozenset(),
    *,
    is_fenced: bool = False,
) -> Judgement:
    """Judge a transaction of the lost range that is not in the ledger, but that a participant holds prepared.

    told: the answers of all registered participants; None for a participant that has not answered.
    listed: the branches that participants list as in doubt. One whose work has failed is recorded as aborted, but stays
        on that list until an abort has cleaned up after it.
    is_fenced: the restore itself has raised the floors, at a time when no branch was prepared.
    """
    found = [
        (participant, branch, state)
        for participant, records in told.items()
        for branch, state in (() if records is None else records.branches)
    ]
    states = {state for _participant, _branch, state in found}
    if "committed" in states:
        return _found(gid, Decision.COMMIT, "a participant has committed it", found, ("committed", "prepared"))
    if "aborted" in states:
        owed = [(name, branch, state) for name, branch, state in found if state == "prepared" or branch in listed]
        return _found(gid, Decision.ABORT, "a participant has aborted it", owed, ("prepared", "aborted"))
    if waiting := _unheard(told, without):
        return Wait(names=waiting)
    reason = "its decision was lost, and no participant reported a commit"
    abort = _found(gid, Decision.ABORT, reason, found, ("prepared",))
    return with_caveat(abort if is_fenced else _with_floor_caveat(abort, told), without)


def _with_floor_caveat(abort: Judgement, told: Mapping[str, ParticipantRecords | None]) -> Judgement:
    """Mark the abort of a prepared branch as a hazard if a participant may have dropped the record of a commit.

    The transaction's own cluster keeps the floor below it until every branch has committed. But nodes that started
    without their data know nothing of the transaction, and raise the floor regardless.
    """
    may_be_dropped = any(each is not None and each.ended for each in told.values())
    if isinstance(abort, Reconciled) and may_be_dropped:
        reason = "its decision was lost, and a participant may have deleted its record of a commit"
        return replace(abort, reason=reason, hazard=True)
    return abort


def with_caveat(judgement: Judgement, without: AbstractSet[str]) -> Judgement:
    """Mark an abort as a hazard if a participant was excluded, even one that has been unregistered since."""
    if isinstance(judgement, Reconciled) and judgement.decision is Decision.ABORT and without:
        return replace(judgement, reason=f"{judgement.reason}, but {EXCLUDED}", hazard=True)
    return judgement


def _unheard(told: Mapping[str, ParticipantRecords | None], without: AbstractSet[str]) -> tuple[str, ...]:
    """The participants whose records are still needed.

    A participant that lists only prepared branches is always included, because it may have committed another branch of
    this transaction.
    """
    return tuple(name for name, each in told.items() if name not in without and (each is None or not each.can_tell))


def _found(
    gid: str, decision: Decision, reason: str, found: list[tuple[str, str, str]], states: tuple[str, ...]
) -> Judgement:
    # One server may be registered under two names, and report a branch under both: one of them gets the decision.
    told: dict[str, str] = {}
    for participant, branch, state in sorted(found, key=lambda each: each[2] != "prepared"):
        if state in states:
            told.setdefault(branch, participant)
    concerned = [(participant, branch) for branch, participant in told.items()]
    if not concerned:
        return Wait(names=())  # no participant holds it prepared any more
    return Reconciled(
        gid=gid,
        decision=decision,
        reason=reason,
        branches=tuple(BranchPlan(name=branch, participant=name, payload=b"") for name, branch in concerned),
        votes=tuple(BranchVote(branch=branch, vote=VoteKind.PREPARED) for _name, branch in concerned),
    )


def decide_active(
    txn: Transaction, told: Mapping[str, ParticipantRecords | None], without: AbstractSet[str]
) -> Judgement:
    """Judge a transaction that is active in the backup. Its application may have continued, even up to the commit.

    If a participant has committed it, the transaction leaves the ledger and is then treated as unknown: participants
    that hold it prepared are told to commit.

    The transaction also leaves the ledger if it has ended, perhaps with a commit whose records were dropped. That is
    the case if no participant holds it prepared and it is below a floor, since no floor rose above it while it was
    active. However, a commit needs a vote from every participant in the backup, so one that provably never voted means
    abort.

    told: the answers of all registered participants.
    """
    states = {state for each in told.values() for _branch, state in (() if each is None else each.branches)}
    if "committed" in states:
        return Reconciled(gid=txn.gid, reason="a participant has committed it, with branches that the backup lacks")
    if "aborted" in states:
        return _aborted(txn, "a participant has aborted it")
    if waiting := _unheard(told, without):
        return Wait(names=waiting)
    known = {branch.name for branch in txn.branches}
    lacking = {
        branch: participant
        for participant, each in told.items()
        for branch, state in (() if each is None else each.branches)
        if state == "prepared" and branch not in known
    }
    if lacking:
        return Found(
            branches=tuple(
                Enlisted(gid=txn.gid, branch=branch, participant=participant) for branch, participant in lacking.items()
            )
        )
    ended = any(each is not None and each.ended for each in told.values())
    if ended and "prepared" not in states and not any(_never_voted(txn, name, told) for name in _named(txn)):
        return Reconciled(gid=txn.gid, reason="it ended after the backup was taken, and its outcome is unknown")
    abort = _aborted(txn, "its commit had not been requested when the backup was taken")
    return with_caveat(_with_floor_caveat(abort, told) if "prepared" in states else abort, without)


def _named(txn: Transaction) -> set[str]:
    return {branch.participant for branch in txn.branches}


def _never_voted(txn: Transaction, name: str, told: Mapping[str, ParticipantRecords | None]) -> bool:
    """Whether a participant of the transaction has no record of its branch, although it cannot have dropped one."""
    each = told.get(name)
    mine = [branch.name for branch in txn.branches if branch.participant == name]
    return each is not None and each.can_tell and not each.ended and any(each.state(one) is None for one in mine)


def decide_copied(
    txn: Transaction, told: Mapping[str, ParticipantRecords | None], without: AbstractSet[str]
) -> Judgement:
    """Judge a transaction that is undecided in the backup. told: the answers of all its participants."""
    states = {}
    waiting: list[str] = []
    mute = excluded = unprepared = ended = False
    for branch in txn.branches:
        records = told.get(branch.participant)
        state = None if records is None else records.state(branch.name)
        states[branch.name] = state
        if state is not None:
            continue
        if records is None:
            if branch.participant in without:
                excluded = True
            else:
                waiting.append(branch.participant)
        elif not records.can_tell:
            mute = True
        elif records.ended:
            ended = True
        else:
            unprepared = True
    if "committed" in states.values():
        return Reconciled(
            gid=txn.gid, decision=Decision.COMMIT, reason="a participant has committed it", votes=_votes(states)
        )
    if "aborted" in states.values():
        return _aborted(txn, "a participant has aborted it")
    if waiting:
        return Wait(names=tuple(dict.fromkeys(waiting)))
    if unprepared:
        return _aborted(txn, "some branches were not prepared when the cluster was restored")
    if ended:
        return Reconciled(gid=txn.gid, reason="it ended after the backup was taken, and its outcome is unknown")
    if excluded:
        return replace(_aborted(txn, f"not known to be prepared everywhere, because {EXCLUDED}"), hazard=True)
    may_be_prepared = "prepared" in states.values() or any(each and each.may_omit_prepared for each in told.values())
    if mute and not may_be_prepared:
        # A participant that has dropped its record of a commit would refuse a repeated prepare, as after an abort.
        return Reconciled(gid=txn.gid, reason="no branch is prepared, and a participant cannot report the outcome")
    if mute:
        return Release()
    return Reconciled(gid=txn.gid, decision=Decision.COMMIT, votes=_votes(states))


def _aborted(txn: Transaction, reason: str) -> Reconciled:
    return Reconciled(gid=txn.gid, decision=Decision.ABORT, reason=reason)


def _votes(states: Mapping[str, str | None]) -> tuple[BranchVote, ...]:
    """The votes for a commit, which implies that every branch voted for it, even if its record does not show that."""
    return tuple(
        BranchVote(branch=name, vote=VoteKind.READ_ONLY if state == "read_only" else VoteKind.PREPARED)
        for name, state in states.items()
    )
