"""Invariants of every transaction state, and of every transition from one state to the next.

The tests and the model checker evaluate these after every transition; each violation is reported as a sentence. Gray &
Lamport's consistency condition ("no two RMs disagree") follows from `check_delta`, provided that participants carry out
the decisions. Some invariants hold for all protocols, others for only one.

An effect, such as a message, is *owed* if the state requires the leader to perform it.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from .effects import Effect, Send, SetDeadline, TellClient
from .messages import Abort, Commit, Do, Halt, Prepare, Undo
from .record import replace
from .registry import SAGA, deciding_steps
from .transaction import Branch, Decision, StepKind, Transaction, VoteKind

_DONE, _REFUSED, _UNDONE = VoteKind.DONE, VoteKind.REFUSED, VoteKind.UNDONE

_COURSE: Final[Mapping[Decision | None, Collection[tuple[VoteKind | None, VoteKind]]]] = {
    None: {(None, _DONE), (None, _REFUSED)},
    Decision.COMMIT: {(None, _DONE)},
    Decision.ABORT: {(None, _UNDONE), (_DONE, _UNDONE), (None, _REFUSED)},
}
"""The vote changes that are allowed for a saga's branch, keyed by the decision before the transition."""


def check(txn: Transaction) -> list[str]:
    """Return the violations within one state."""
    return [*_state_violations(txn), *(_saga_violations(txn) if _is_saga(txn) else _vote_violations(txn))]


def check_delta(before: Transaction | None, after: Transaction | None) -> list[str]:
    """Return the violations in the transition that one entry caused."""
    return list(_step_violations(before, after))


def check_owed(txn: Transaction, effects: Iterable[Effect]) -> list[str]:
    """Return the violations in the effects that a state owes."""
    return list(_owed_to_saga(txn, list(effects)) if _is_saga(txn) else _owed_violations(txn, effects))


def _is_saga(txn: Transaction) -> bool:
    return txn.protocol == SAGA


# ------------------------------------------------------------------------------------------------ all protocols


def _state_violations(txn: Transaction) -> Iterator[str]:
    names = [branch.name for branch in txn.branches]
    if len(set(names)) != len(names):
        yield "two branches have the same name"
    if (txn.decision is None) != (txn.decided_at is None):
        yield "only one of decision and decided_at is set"
    if txn.ended_at is not None and txn.decision is None:
        yield "ended without a decision"
    if txn.active and txn.decision is not None:
        yield "active after the decision"
    if not txn.active and (txn.named or txn.opener is not None):
        yield "named participants or an opener remain after the application has finished"
    if not set(names).isdisjoint(txn.named):
        yield "a branch is both named and enlisted"
    marked = txn.incomplete or txn.hazard or any(branch.resolved for branch in txn.branches)
    if txn.acknowledged_at is not None and not marked:
        yield "acknowledged although nothing needed an operator"
    for branch in txn.branches:
        if (branch.resolved is None) != (branch.resolved_at is None):
            yield f"{branch.name} has only one of resolved and resolved_at"


def _step_violations(before: Transaction | None, after: Transaction | None) -> Iterator[str]:
    if before is None:
        return
    if after is None:
        yield "a transaction was removed by one of its own log entries"
        return
    for name in ("gid", "protocol", "epoch", "started_at", "timeout_ms", "key", "body_hash"):
        if getattr(before, name) != getattr(after, name):
            yield f"{name} changed"
    yield from _branch_violations(before, after)
    if after.active and not before.active:
        yield "became active again"
    if before.active and after.decision is Decision.COMMIT:
        yield "committed without having been sealed"
    if before.decision is not None:
        for name in ("decision", "reason", "decided_at"):
            if getattr(before, name) != getattr(after, name):
                yield f"{name} changed after the decision"
    for old, new in zip(before.branches, after.branches, strict=False):
        if old.vote != new.vote and not _may_become(before, old.vote, new.vote):
            yield f"the recorded vote of {old.name} changed"
        if old.resolved is not None and (old.resolved, old.resolved_at) != (new.resolved, new.resolved_at):
            yield f"the resolution of {old.name} changed"
        aborts = before.decision is None and after.decision is Decision.ABORT
        if aborts and old.kind is StepKind.PIVOT and old.resolved is Decision.COMMIT:
            yield f"aborted although the pivot {old.name} was resolved as done"
        if old.resolved is None and new.resolved is not None and after.acknowledged_at is not None:
            yield f"{old.name} was resolved and acknowledged in one step"
    if before.ended_at is not None and replace(before, acknowledged_at=after.acknowledged_at) != after:
        yield "the transaction changed after it had ended"
    if after.ended_at is not None and before.acknowledged_at not in (None, after.acknowledged_at):
        yield "the operator's acknowledgement changed after the transaction had ended"


def _may_become(before: Transaction, old: VoteKind | None, new: VoteKind | None) -> bool:
    return (old, new) in _COURSE[before.decision] if _is_saga(before) else before.decision is None


def _branch_violations(before: Transaction, after: Transaction) -> Iterator[str]:
    old = [(branch.name, branch.participant, branch.kind, branch.after) for branch in before.branches]
    new = [(branch.name, branch.participant, branch.kind, branch.after) for branch in after.branches]
    if new[: len(old)] != old or (len(new) > len(old) and not before.active):
        yield "the branches changed"
    elif not after.active and any(branch.name not in before.named for branch in after.branches[len(old) :]):
        yield "the seal or the decision added a branch that was not named"
    if not set(after.named) <= set(before.named):
        yield "a participant was named after the transaction had begun"
    is_sealed = not after.active and after.decision is None
    if not is_sealed and not set(before.named) <= {*after.named, *(branch.name for branch in after.branches)}:
        yield "a named participant was dropped without a seal"


# ------------------------------------------------------------------------------------------------ two-phase commit


def _vote_violations(txn: Transaction) -> Iterator[str]:
    if txn.decision is Decision.COMMIT:
        for branch in txn.branches:
            if branch.vote not in (VoteKind.PREPARED, VoteKind.READ_ONLY):
                yield f"committed although {branch.name} voted {branch.vote}"
    for branch in txn.branches:
        if txn.decision is None and (branch.vote is not None or branch.contradiction is not None):
            yield f"{branch.name} has a recorded vote before the decision"
        if branch.resolved is not None and txn.decision is None:
            yield f"{branch.name} was resolved before the decision"
        if branch.resolved is not None and branch.vote in (VoteKind.READ_ONLY, VoteKind.REFUSED):
            yield f"{branch.name} was resolved although it did not need the decision"
        if txn.decision is not None and branch.payload is not None:
            yield f"the payload of {branch.name} is still stored after the decision"
        if txn.decision is None and branch.payload is None:
            yield f"the payload of {branch.name} was discarded before the decision"


def _owed_violations(txn: Transaction, effects: Iterable[Effect]) -> Iterator[str]:
    for effect in effects:
        match effect:
            case TellClient() if txn.decision is None:
                yield "a reply is owed before the decision"
            case Send(message=Prepare()) if txn.decision is not None:
                yield "a prepare is owed after the decision"
            case Send(message=Prepare()) if txn.active:
                yield "a prepare is owed while the application is still active"
            case Send(message=message) if txn.decision is None and not isinstance(message, Prepare):
                yield "a commit or abort is owed before the decision"
            case Send(message=Prepare(), expires_at=expires_at) if expires_at != txn.expires_at:
                yield "a prepare is owed with a deadline other than the transaction's"
            case _:
                pass


# ------------------------------------------------------------------------------------------------ sagas


def _saga_violations(txn: Transaction) -> Iterator[str]:
    if txn.active:
        yield "a saga is active"
    if txn.closing is not None and txn.decision is not None:
        yield "the saga is still halting its pivot after the decision"
    branches = {branch.name: branch for branch in txn.branches}
    for branch in txn.branches:
        name, is_pivot = branch.name, branch.kind is StepKind.PIVOT
        if branch.vote in (VoteKind.PREPARED, VoteKind.READ_ONLY):
            yield f"{name} voted {branch.vote} in a saga"
        if branch.vote in (_REFUSED, _UNDONE) and txn.decision is not Decision.ABORT:
            yield f"{name} is {branch.vote}, but the saga is not aborted"
        if is_pivot and txn.decision is Decision.ABORT and branch.vote is _DONE:
            yield f"aborted although the pivot {name} is done"
        if branch.resolved is not None and txn.decision is None and not (is_pivot and txn.closing is not None):
            yield f"{name} was resolved before the decision"
        if _has_effect(branch):
            for other in _before(branches, branch):
                if not _has_effect(other) and other.vote is not _DONE and other.resolved is None:
                    yield f"{name} is done, but the earlier step {other.name} is not"
        if txn.decision is Decision.COMMIT and branch.vote is None and branch.resolved is None:
            if txn.ended_at is not None:
                yield f"ended although {name} is not done"
            elif branch.kind is StepKind.STEP or is_pivot:
                yield f"committed although {name} is not done"
        if txn.ended_at is not None and txn.decision is Decision.ABORT and _has_effect(branch):
            yield f"ended although {name} is not compensated"
        if txn.ended_at is not None and branch.payload is not None:
            yield f"the payload of {name} is still stored after the transaction ended"
        over = branch.vote is _UNDONE or (txn.decision is Decision.COMMIT and _is_over(branch))
        if txn.ended_at is None and branch.payload is None and not over:
            yield f"the payload of {name} was discarded while it was still needed"


def _owed_to_saga(txn: Transaction, effects: Collection[Effect]) -> Iterator[str]:
    branches = {branch.name: branch for branch in txn.branches}
    for effect in effects:
        if isinstance(effect, TellClient) and txn.decision is None:
            yield "a reply is owed before the decision"
        if not isinstance(effect, Send):
            continue
        message, name = effect.message, effect.message.branch
        branch = branches[name]
        match message:
            case Prepare() | Commit() | Abort():
                yield f"{name} is a saga step, but is owed a two-phase commit message"
                continue
            case Halt() if txn.closing is None or branch.kind is not StepKind.PIVOT:
                yield f"{name} is owed a halt, but is not the pivot of a saga that is trying to abort"
            case Undo() if txn.decision is not Decision.ABORT or branch.kind not in (StepKind.STEP, StepKind.PIVOT):
                yield f"{name} has a pending compensation, but must not be compensated"
            case Do() if txn.decision is Decision.ABORT or (txn.decision is None and txn.closing is not None):
                yield f"{name} is scheduled to run although the saga is aborting"
            case Do() if branch.kind is StepKind.RETRY and txn.decision is None:
                yield f"{name} is a retry step, but is scheduled to run before the decision"
            case _:
                pass
        if _is_over(branch) and not isinstance(message, Undo):
            yield f"{name} is owed a message although it has finished"
        if any(not _is_over(other) or other.vote is _REFUSED for other in _before(branches, branch)):
            yield f"{name} is owed a message although an earlier step is unfinished or was refused"
        if isinstance(message, Undo):
            for other in txn.branches:
                if _has_effect(other) and branch in _before(branches, other):
                    yield f"{name} would be compensated before the later step {other.name}"
        limited = isinstance(message, Do) and txn.decision is None and txn.has_deadline
        if limited and (effect.expires_at is None or effect.expires_at > txn.expires_at):
            yield f"{name} is owed a message that expires after the saga's deadline"
        if not limited and effect.expires_at is not None:
            yield f"{name} is owed a message that expires, but must be retried indefinitely"
    # The last approval is logged before the commit, which the leader then proposes without waiting for anything.
    can_commit = txn.decision is None and all(branch.vote is _DONE for branch in deciding_steps(txn))
    if (
        txn.ended_at is None
        and txn.closing is None
        and not can_commit
        and not any(isinstance(each, Send | SetDeadline) for each in effects)
    ):
        yield "the saga has not ended, but nothing is owed"


def _is_over(branch: Branch) -> bool:
    return branch.vote is not None or branch.resolved is not None


def _has_effect(branch: Branch) -> bool:
    """Whether the step is recorded as done, and has been neither compensated nor resolved by an operator."""
    return branch.vote is _DONE and branch.resolved is None and branch.kind is not StepKind.WAIT


def _before(branches: dict[str, Branch], branch: Branch) -> list[Branch]:
    """All direct and indirect predecessors of the branch."""
    found: dict[str, Branch] = {}
    ahead = list(branch.after)
    while ahead:
        name = ahead.pop()
        if name in branches and name not in found:
            found[name] = branches[name]
            ahead += branches[name].after
    return list(found.values())
