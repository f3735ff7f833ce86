"""Checks a request against its transaction's state, and builds the errors for requests that must be refused.

A request is either already fulfilled (which makes retries idempotent), still to be carried out, or refused. Each
refusal states the current state, that nothing was done, and what the caller can do.
"""

from ..errors import Conflict, Gone, NotFound, NotKnownYet, Unprocessable
from ..ledger.compressed_results import result_of
from ..protocol.messages import Done, Started
from ..protocol.registry import owed_branches
from ..protocol.transaction import Branch, Decision, StepKind, Tally, Transaction, VoteKind
from ..reading.json_text import json_value
from ..reading.names import fault_of
from ..reading.references import Misread, Oversized, filled, references


def is_enlisted(txn: Transaction, name: str, participant: str) -> bool:
    """Whether the branch is enlisted. Raises `Conflict` if it can no longer be."""
    enlisted = {branch.name: branch.participant for branch in txn.branches}
    holder = name if name in txn.named else enlisted.get(name, participant)
    if holder != participant:
        raise Conflict(
            f"branch {name} of {txn.gid} belongs to {holder}; {participant} was not enlisted. "
            "Give it a different name in `branch`",
            code="branch_taken",
        )
    if name in enlisted:
        return True
    if not txn.active:
        raise Conflict(
            f"{txn.gid} is {txn.state}, and accepts no more branches; {name} was not enlisted", code="not_active"
        )
    return False


def is_resolved(txn: Transaction, name: str, outcome: Decision, tally: Tally) -> bool:
    """Whether the branch is resolved in this way already. Raises `NotFound`, and `Conflict` if it cannot be."""
    branch = _branch(txn, name)
    if branch.resolved is outcome:
        return True
    nothing = "; nothing was done"
    if branch.resolved is not None:
        raise Conflict(
            f"branch {name} of {txn.gid} has already been resolved: {branch.resolved}{nothing}", code="already_resolved"
        )
    is_asked = txn.closing is not None and branch.kind is StepKind.PIVOT
    if txn.decision is None and not is_asked:
        if type(tally.steps.get(name)) is Started:
            raise Conflict(
                f"the step {name} of {txn.gid} is waiting for an answer: approve or refuse it with `outlast tx "
                f"complete`, instead of resolving it{nothing}",
                code="not_decided",
            )
        raise Conflict(
            f"{txn.gid} is {txn.state}: a branch can be resolved only after the decision, so abort the transaction "
            f"first (outlast tx abort {txn.gid}){nothing}",
            code="not_decided",
        )
    if (queued := _queued_work(txn, branch)) is not None:
        ahead = " and ".join(f"the step {each}" for each in sorted(owed_branches(txn))) or "a delay"
        raise Conflict(
            f"branch {name} of {txn.gid} cannot be resolved yet, because the saga is waiting for {ahead}{nothing}. "
            f"Outlast will still run {queued}. If you have done that work manually, stop {branch.participant} now, "
            f"and keep it stopped until you have resolved {name}",
            code="nothing_owed",
        )
    why = _not_owed(txn, branch, tally)
    if why is not None:
        caution = ""
        if branch.kind is not None:
            caution = ". If you have done this step's work manually, check whether the participant has done it too"
        raise Conflict(f"branch {name} of {txn.gid} needs no resolution: {why}{nothing}{caution}", code="nothing_owed")
    return False


def require_no_batch_given_up(txn: Transaction, name: str, outcome: Decision) -> None:
    """Raise `Conflict` if this resolution would discard all events of a batch, when the operator may mean only one."""
    handler = _branch(txn, name)
    is_batch = bool(txn.covers) and (txn.key or "").startswith("events/")
    if is_batch and handler.kind is StepKind.PIVOT and outcome is Decision.COMMIT:
        raise Conflict(
            f"{txn.gid} is a batch of {len(txn.covers)} events, and resolving {name} as committed would give up all of "
            f"them; nothing was done. Start {handler.participant}: the batch is then completed or split. To give up "
            f"the whole batch, run `outlast tx give-up {txn.gid}`. Do not resolve the batch as aborted instead: if "
            f"{handler.participant} has already handled it, every event takes effect twice",
            code="is_batch",
        )


def require_whole(txn: Transaction) -> None:
    """Raise `Gone` if only the transaction's outcome is retained."""
    if txn.is_outline:
        raise Gone(
            f"{txn.gid} is {txn.state}; its branches are no longer retained, because its retention period has ended"
        )


def _branch(txn: Transaction, name: str) -> Branch:
    """Raises `NotFound`, `Gone`."""
    require_whole(txn)
    for branch in txn.branches:
        if branch.name == name:
            return branch
    names = ", ".join(branch.name for branch in txn.branches) or "none"
    raise NotFound(f"{txn.gid} has no branch {name[:100]!r}; its branches are: {names}")


def is_completed(txn: Transaction, name: str, result: bytes | None) -> bool:
    """Whether this step of a saga is done, with this result. Raises `NotFound`, and `Conflict` if it cannot be."""
    branch = _branch(txn, name)
    # Only a result shows that a step was done before it was undone.
    was_done = branch.vote is VoteKind.DONE or (branch.vote is VoteKind.UNDONE and result is not None)
    if was_done and result_of(branch) == result:
        return True
    _refuse_to_complete(txn, branch)
    return False


def is_refused(txn: Transaction, name: str) -> bool:
    """Whether this step of a saga will never be done. Raises `NotFound`, and `Conflict` if it cannot be refused."""
    branch = _branch(txn, name)
    is_step = branch.kind not in (None, StepKind.WAIT)
    if is_step and txn.decision is Decision.ABORT and branch.vote is not VoteKind.DONE:
        return True
    if branch.kind is StepKind.RETRY:
        raise Conflict(
            f"{name} of {txn.gid} is a retry step, which must succeed and cannot be refused; nothing was done",
            code="not_refusable",
        )
    _refuse_to_complete(txn, branch)
    return False


def why_not_enough(
    txn: Transaction, tally: Tally, name: str, result: bytes | None, most: int, *, late: bool = False
) -> str | None:
    """Why a later step could not be sent if `name` returned `result`: a missing reference, or an oversized payload.

    Returns None if the result is sufficient.

    most: the maximum size of a payload, in bytes.
    late: check only the steps that run after the decision.
    """
    for branch in txn.branches:
        if branch.payload is not None and branch.vote is None and (branch.kind is StepKind.RETRY or not late):
            try:
                uses_result = filled(branch.payload, lambda _: result, most, only={name}) is not branch.payload
            except Misread as error:
                return f"{branch.name} cannot be sent with this result: {error}"
            if uses_result and txn.decision is None and branch.kind is StepKind.RETRY:
                known = _known_results(txn, tally, branch.payload) | {name: result}
                try:
                    filled(branch.payload, known.get, most, only=known)
                except Misread as error:
                    if isinstance(error, Oversized):  # a value that another result lacks is not this step's fault
                        return f"{branch.name} cannot be sent with this result and the earlier ones: {error}"
    return None


def _known_results(txn: Transaction, tally: Tally, payload: bytes) -> dict[str, bytes | None]:
    """The results that a payload refers to and that have arrived, whether or not they are logged yet."""
    used = {reference.step for reference in references(json_value(payload))}
    heard = {name: answer.result for name in used if type(answer := tally.steps.get(name)) is Done}
    logged = [branch for branch in txn.branches if branch.name in used and branch.vote is VoteKind.DONE]
    return heard | {branch.name: result_of(branch) for branch in logged}


def _refuse_to_complete(txn: Transaction, branch: Branch) -> None:
    """Raises `Conflict` unless the branch is a step of a saga that may be under way."""
    if branch.kind in (None, StepKind.WAIT):
        why = "it is not a saga step" if branch.kind is None else "it is a delay, which ends automatically"
    elif branch.resolved is not None:
        why = "an operator has resolved it"
    elif branch.vote is not None:
        why = (
            "it has already been completed" if branch.vote is VoteKind.DONE else f"the saga has aborted ({txn.reason})"
        )
    elif txn.decision is Decision.ABORT:
        why = f"{txn.gid} is {txn.state}, and its steps must be compensated"
    elif branch.name not in owed_branches(txn):
        why = "it has not begun"
    else:
        return
    raise Conflict(f"branch {branch.name} of {txn.gid} cannot be completed: {why}; nothing was done", code="not_open")


def _queued_work(txn: Transaction, branch: Branch) -> str | None:
    """What a decided saga will run for this step once other steps are out of the way, if anything."""
    if txn.ended_at is not None or branch.name in owed_branches(txn):
        return None
    if txn.decision is Decision.ABORT and branch.kind is StepKind.STEP and branch.vote is VoteKind.DONE:
        return f"the compensation of the step {branch.name}"
    if txn.decision is Decision.COMMIT and branch.kind is StepKind.RETRY and branch.vote is None:
        return f"the step {branch.name}"
    return None


def _not_owed(txn: Transaction, branch: Branch, tally: Tally) -> str | None:
    """Why the branch is owed no message, and so cannot be resolved; None if it is owed one."""
    if txn.ended_at is not None:
        return f"the transaction is {txn.state} at every participant"
    if branch.name not in owed_branches(txn):
        if branch.kind is not None and branch.vote is not VoteKind.REFUSED:
            return "the saga has no message outstanding for this step"
        return f"its vote was {branch.vote}"
    if branch.name in tally.acked:
        return f"{branch.participant} has acknowledged the {txn.decision}"
    return None


def other_branches(txn: Transaction) -> Conflict:
    """The error for a request whose branches differ from the transaction's."""
    names = ", ".join(branch.name for branch in txn.branches) or "none"
    if txn.named:
        names += f", and optionally {', '.join(txn.named)}"
    done = "nothing was done: enlist the missing branches, or abort" if txn.active else f"it is {txn.state}"
    return Conflict(f"the branches of {txn.gid} are: {names}; {done}", code="branches_differ")


def being_found_out(gid: str) -> NotKnownYet:
    """The error for a transaction in the lost range; see `coordinator.ledger.lost_range`."""
    return NotKnownYet(
        f"{gid} may have begun or changed after the backup that this cluster was restored from; its outcome is being "
        "reconciled with the participants. For the progress, run `outlast restore --status` or GET /v1/reconciliation"
    )


def no_such_participant(name: str) -> NotFound:
    """The participant is not registered, or its name is invalid."""
    fault = fault_of(name)
    return NotFound(f"no participant {name!r} is registered" if fault is None else f"no participant is called {fault}")


def too_alike(name: str, other: str) -> Unprocessable:
    """A participant's name is too similar to another one's."""
    return Unprocessable(
        f"a participant cannot be called {name!r}: {other!r} is registered, and differs only in case; nothing was done",
        code="invalid_name",
    )


def too_many_topics(name: str, count: int, most: int) -> Unprocessable:
    """The error for a participant that would subscribe to too many topics."""
    return Unprocessable(
        f"{name} would subscribe to {count} topics, including its existing ones, but the limit is {most} "
        "(max_topics); nothing was done",
        code="too_many_topics",
    )


def branch_too_alike(gid: str, name: str, other: str) -> Conflict:
    """A branch's name is too similar to another one's."""
    return Conflict(
        f"{gid} has a branch {other!r}, which differs from {name!r} only in case; {name} was not enlisted. Give it "
        "a different name in `branch`",
        code="branch_taken",
    )


def unknown_participant(name: str) -> Unprocessable:
    """The participant is not registered."""
    return Unprocessable(
        f"participant {name!r} is not registered, so the request was rejected. "
        f"Register it with PUT /v1/participants/{name}, or with `outlast participants register`. "
        "If it handles events, include its topics",
        code="unknown_participant",
    )
