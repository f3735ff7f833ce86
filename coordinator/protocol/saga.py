"""Sagas (Garcia-Molina & Salem 1987): each step commits at once, and a refusal compensates the steps in reverse order.

    undecided --all steps and the pivot are done--> commit --the retry steps are done--> ended
        |
        +--a refusal, a deadline, a request--> abort --every step that may be done is compensated--> ended

Each branch has a kind (`StepKind`) and a list of predecessors. A branch is sent to its participant once all its
predecessors are done *in applied state*. Any leader can therefore tell from the state which steps may have been sent.
Only those need compensation, and participants that the saga never reached get no message.

A pivot cannot be compensated. All plain steps precede it, so the saga commits as soon as the pivot is done. If the saga
should abort while the pivot may be done, the leader must not guess. It logs `Closing` and sends `Halt`, which the
participant answers with the pivot's final state. That answer determines the decision.

A step may have only started, and be waiting for someone to complete it. If the step is refused at that point, its
partial work is compensated, even if it is a pivot.

Retry steps run after the decision, as do waits that follow the pivot or a retry step.

    vote of a branch   before the decision          after a commit     after an abort
    none               not done, perhaps sent       as before          not done; owed an `Undo` if it may have been sent
    done               done                         done               done, and owed an `Undo` unless it is a pivot
    refused            -                            -                  will never be done
    undone             -                            -                  compensated, or will never be done

The `Undo` of a step that is recorded as done carries the flag `acknowledged`. A participant that has lost its record of
the step then answers with a contradiction. That compensation, and those of earlier steps, remain owed until an operator
resolves the branch or the record reappears.

A branch that an operator has resolved by hand counts as finished, whatever its state was.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from .causes import COMPENSATION_FAILED, MAY_HAVE_RUN
from .effects import Effect, Send, SetDeadline, TellClient
from .entries import (
    Acknowledged,
    Begun,
    BranchVote,
    Closing,
    ContradictionSeen,
    Decided,
    Header,
    Progressed,
    Resolved,
    TransactionEntry,
)
from .messages import Do, Done, Halt, Refused, Undo
from .record import replace
from .transaction import (
    Branch,
    Decision,
    StepKind,
    Tally,
    Transaction,
    VoteKind,
    all_before,
    all_shared,
    shared,
)

_COMMIT, _ABORT = Decision.COMMIT, Decision.ABORT
_DONE, _REFUSED, _UNDONE = VoteKind.DONE, VoteKind.REFUSED, VoteKind.UNDONE
_NOTHING: Final = b"null"
_TIMEOUT: Final = "timeout: "
"""How the reason of a saga that has timed out begins."""

_DEFECT: Final = "(operation_failed)"
"""If a timeout's reason contains this, the step's last reported failure was an unhandled exception in its operation."""
_STEP, _PIVOT, _RETRY, _WAIT = StepKind.STEP, StepKind.PIVOT, StepKind.RETRY, StepKind.WAIT


class Saga:
    """The saga protocol. It is stateless, so one instance serves every transaction."""

    name: Final = "saga"

    # ------------------------------------------------------------------------------------------------ decide

    def decide(self, txn: Transaction, tally: Tally, *, expired: bool) -> TransactionEntry | None:
        """Return the entry that the leader should propose, or None."""
        if txn.ended_at is not None:
            return None
        if txn.decision is _ABORT:
            acked = [branch for branch in _to_undo(txn) if branch.name in tally.acked]
            undone = [BranchVote(branch=branch.name, vote=_UNDONE) for branch in acked]
            return _progress(txn, undone) or _contradiction(txn, tally)
        news = _news(txn, tally)
        due = _due(txn) if expired else ()
        news += [BranchVote(branch=branch.name, vote=_DONE) for branch in due if branch.kind is _WAIT]
        if txn.decision is _COMMIT:
            return _progress(txn, news)
        done = {vote.branch for vote in news}
        if all(_is_done(branch) or branch.name in done for branch in deciding(txn)):
            return Decided(gid=txn.gid, decision=_COMMIT, votes=tuple(news))
        if expired or tally.votes or tally.abort_reason is not None or txn.closing is not None or _has_fault(tally):
            return self._undoing(txn, tally, due, expired=expired) or _progress(txn, news)
        return _progress(txn, news)

    def _undoing(
        self, txn: Transaction, tally: Tally, due: Sequence[Branch], *, expired: bool
    ) -> Decided | Closing | None:
        """Return the abort if there is a reason for one, or `Closing` if the pivot must be asked first."""
        running = _running(txn)
        pivot = next((branch for branch in txn.branches if branch.kind is _PIVOT), None)
        refusals = [vote for vote in tally.votes.values() if type(vote) is Refused and vote.branch in running]
        late = [each for each in due if each.kind is not _WAIT and type(tally.steps.get(each.name)) is not Done]
        fault = next((each for name in running if type(each := tally.steps.get(name)) is Done and each.fault), None)
        retryable = True
        if txn.closing is not None:
            if not refusals and (pivot is None or pivot.resolved is None):
                return None  # the pivot's participant is already being asked
            reason, retryable = txn.closing, is_timing_out(txn)
            if retryable and refusals and (refusals[0].started or refusals[0].reason.startswith(f"{MAY_HAVE_RUN}: ")):
                # A person has refused after the deadline, or the pivot may have had an effect. Reporting a timeout
                # would make the submitter run the pivot again.
                reason, retryable = f"{refusals[0].branch} refused: {refusals[0].reason}", False
        elif refusals:
            reason = f"{refusals[0].branch} refused: {refusals[0].reason}"
            retryable = all(refusal.retryable for refusal in refusals)
        elif fault is not None:
            reason, retryable = f"{fault.branch}: {fault.fault}", False
        elif tally.abort_reason is not None:
            reason = tally.abort_reason
        elif late:
            reason = _timeout(tally, late, "took too long")
        elif expired and not due:
            left = [branch for branch in txn.branches if branch.name in running]
            reason = _timeout(tally, left, f"not done within {txn.timeout_ms / 1000:.10g} s")
        else:
            return None
        if tally.abort_reason is not None:
            retryable = False  # the submitter's automatic retry would undo the cancellation
        if txn.retry_errors and _DEFECT in reason:
            retryable = False  # the step was already retried many times, and a new saga would only repeat that
        if reason.startswith(_TIMEOUT) and f"({COMPENSATION_FAILED}: " in reason:
            retryable = False  # the step has refused for good, and only its compensation has held up that answer
        refused = {refusal.branch for refusal in refusals}
        if pivot is not None and pivot.name in running and pivot.name not in refused:
            return Closing(gid=txn.gid, reason=reason)
        # Only refusals are recorded: recording a step as done would make its successors look as if they had been sent.
        # A step that had started is treated like one whose state is unknown, and is compensated.
        votes = tuple(
            [
                BranchVote(
                    branch=vote.branch,
                    vote=_REFUSED,
                    reason=vote.reason,
                    retryable=vote.retryable,
                    started=vote.started,
                )
                for vote in refusals
                if not vote.started or (pivot is not None and vote.branch == pivot.name)
            ]
        )
        return Decided(gid=txn.gid, decision=_ABORT, reason=reason, retryable=retryable, votes=votes)

    # ------------------------------------------------------------------------------------------------ evolve

    def evolve(self, txn: Transaction | None, entry: TransactionEntry, header: Header) -> Transaction | None:
        """Return the transaction after the committed `entry`."""
        if txn is None:
            return _begin(entry, header) if isinstance(entry, Begun) else None
        if isinstance(entry, Acknowledged):
            return replace(txn, acknowledged_at=header.at) if txn.kept else txn
        if txn.ended_at is not None:
            return txn
        match entry:
            case Progressed():
                return _moved(txn, entry.votes, header)
            case Decided() if txn.decision is None:
                return _committed(txn, entry, header) if entry.decision is _COMMIT else _aborted(txn, entry, header)
            case Closing() if txn.decision is None and txn.closing is None:
                running = _running(txn)
                asked = any(branch.kind is _PIVOT and branch.name in running for branch in txn.branches)
                return replace(txn, closing=entry.reason) if asked else txn
            case Closing() if is_timing_out(txn) and not entry.reason.startswith(_TIMEOUT):
                return replace(txn, closing=entry.reason)
            case ContradictionSeen() if entry.of_step and txn.decision is _ABORT:
                is_owed = any(branch.name == entry.branch for branch in _to_undo(txn))
                return txn.with_branch(entry.branch, contradiction=entry.state) if is_owed else txn
            case Resolved():
                return _resolved(txn, entry, header)
            case _:
                return txn

    # ------------------------------------------------------------------------------------------------ owed

    def owed(self, txn: Transaction) -> Sequence[Effect]:
        """Return the outstanding effects of this state."""
        if txn.ended_at is not None:
            return [TellClient()]
        if txn.decision is _ABORT:
            return [TellClient(), *[_undo(txn, branch) for branch in _to_undo(txn)]]
        if txn.closing is not None and txn.decision is None:
            pivot = next(branch for branch in txn.branches if branch.kind is _PIVOT)
            if _is_over(pivot):
                return []
            return [Send(participant=pivot.participant, message=Halt(gid=txn.gid, branch=pivot.name), expires_at=None)]
        effects: list[Effect] = [] if txn.decision is None else [TellClient()]
        expires_at = txn.expires_at if txn.decision is None and txn.has_deadline else None
        at = next_date(txn)
        if at is not None:
            effects.append(SetDeadline(at=at))
        count = sum(branch.kind is not _WAIT for branch in deciding(txn))
        for branch in _begun(txn):
            if branch.kind is not _WAIT and not _is_over(branch):
                message = Do(
                    gid=txn.gid,
                    branch=branch.name,
                    payload=branch.payload or b"null",
                    kind=str(branch.kind),
                    after=_steps_before(txn, branch),
                    deciding=count,
                    retry_errors=txn.retry_errors,
                )
                expires = expires_at if branch.due_at is None else min(branch.due_at, txn.expires_at)
                effects.append(Send(participant=branch.participant, message=message, expires_at=expires))
        return effects


# ---------------------------------------------------------------------------------------------- queries on the state


def deciding(txn: Transaction) -> Sequence[Branch]:
    """The branches that must be done for the commit: all except retry steps and waits that follow the decision."""
    if all(branch.kind is _STEP or branch.kind is _PIVOT for branch in txn.branches):
        return txn.branches
    late = {branch.name for branch in txn.branches if branch.kind is _RETRY}
    waits = [branch for branch in txn.branches if branch.kind is _WAIT]
    late_or_pivot = late | {branch.name for branch in txn.branches if branch.kind is _PIVOT}
    while found := {branch.name for branch in waits if not late_or_pivot.isdisjoint(branch.after)} - late:
        late |= found
        late_or_pivot |= found
    return [branch for branch in txn.branches if branch.name not in late]


def is_timing_out(txn: Transaction) -> bool:
    """Whether the saga has timed out, and will be aborted as retryable unless its pivot is done."""
    return txn.closing is not None and txn.closing.startswith(_TIMEOUT)


def next_date(txn: Transaction) -> int | None:
    """The next due time: the end of a wait, a step's deadline, or the saga's deadline while it is undecided."""
    dates = [branch.due_at for branch in txn.branches if branch.due_at is not None and not _is_over(branch)]
    if txn.decision is None and txn.has_deadline:
        dates.append(txn.expires_at)
    return min(dates, default=None)


def _steps_before(txn: Transaction, branch: Branch) -> tuple[str, ...]:
    """The branch's direct predecessors. Participants know nothing of waits, so a wait is replaced by its own."""
    waits = {other.name: other.after for other in txn.branches if other.kind is _WAIT}
    if waits.keys().isdisjoint(branch.after):
        return branch.after
    found: dict[str, None] = {}
    ahead = list(branch.after)
    while ahead:
        name = ahead.pop(0)
        if name in waits:
            ahead += waits[name]
            waits[name] = ()  # another path may lead here too, and a restore counts every name as a completed step
        else:
            found[name] = None
    return tuple(found)


def _due(txn: Transaction) -> Sequence[Branch]:
    """The branches that are due at `next_date`. Empty if that time is the deadline of the whole saga."""
    at = next_date(txn)
    return [
        branch for branch in txn.branches if branch.due_at is not None and branch.due_at == at and not _is_over(branch)
    ]


def _is_over(branch: Branch) -> bool:
    return branch.vote is not None or branch.resolved is not None


def _is_done(branch: Branch) -> bool:
    return branch.vote is _DONE or (branch.vote is None and branch.resolved is _COMMIT)


def _begun(txn: Transaction) -> Sequence[Branch]:
    """The branches whose predecessors are all done, so that a leader may have sent them or started their wait."""
    is_committed = txn.decision is _COMMIT
    # After a commit, a branch that an operator has resolved no longer blocks its successors either.
    left = {
        branch.name
        for branch in txn.branches
        if branch.vote is not _DONE and not (is_committed and branch.resolved is not None)
    }
    return [
        branch
        for branch in txn.branches
        if left.isdisjoint(branch.after) and (is_committed or branch.kind is not _RETRY)
    ]


def _running(txn: Transaction) -> Collection[str]:
    """The names of the branches that are, or may be, in progress."""
    return {branch.name for branch in _begun(txn) if not _is_over(branch)}


def _to_undo(txn: Transaction) -> Sequence[Branch]:
    """The steps of an aborted saga to compensate now, because all their successors are already compensated."""
    left = [
        branch
        for branch in _begun(txn)
        if branch.kind in (_STEP, _PIVOT) and branch.vote in (None, _DONE) and branch.resolved is None
    ]
    if len(left) < 2:
        return left
    before = all_before({branch.name: branch.after for branch in txn.branches}, [branch.name for branch in left])
    return [branch for branch in left if branch.name not in before]


def _undo(txn: Transaction, branch: Branch) -> Send:
    message = Undo(
        gid=txn.gid,
        branch=branch.name,
        payload=branch.payload or b"null",
        result=branch.result,
        kind=str(branch.kind),
        acknowledged=branch.vote is _DONE or branch.contradiction is not None,
    )
    return Send(participant=branch.participant, message=message, expires_at=None)


# ---------------------------------------------------------------------------------------------- proposals


def _news(txn: Transaction, tally: Tally) -> list[BranchVote]:
    """The steps that the tally reports as done, but that the state does not record yet."""
    if not tally.steps:
        return []
    news = []
    for branch in _begun(txn):
        answer = tally.steps.get(branch.name)
        if type(answer) is Done and not _is_over(branch):
            if answer.fault is not None and branch.kind is _STEP:
                continue  # the fault aborts the saga
            news.append(BranchVote(branch=branch.name, vote=_DONE, reason=answer.fault, result=answer.result))
    return news


def _has_fault(tally: Tally) -> bool:
    """Whether a step is done with a result that the coordinator cannot use."""
    return any(type(answer) is Done and answer.fault is not None for answer in tally.steps.values())


def _progress(txn: Transaction, votes: Sequence[BranchVote]) -> Progressed | None:
    return Progressed(gid=txn.gid, votes=tuple(votes)) if votes else None


def _contradiction(txn: Transaction, tally: Tally) -> ContradictionSeen | None:
    """The first contradicted compensation that is in the tally but not yet in the state."""
    for branch in _to_undo(txn) if tally.contradictions else ():
        claimed = tally.contradictions.get(branch.name)
        if claimed is not None and claimed != branch.contradiction:
            return ContradictionSeen(gid=txn.gid, branch=branch.name, state=claimed, of_step=True)
    return None


def _timeout(tally: Tally, branches: Sequence[Branch], what: str) -> str:
    why = tally.silences or {}
    names = ", ".join(f"{each.name} ({why[each.name]})" if each.name in why else each.name for each in branches)
    return f"{_TIMEOUT}{what}: {names}"


# ---------------------------------------------------------------------------------------------- applying entries


def _begin(entry: Begun, header: Header) -> Transaction:
    txn = Transaction(
        gid=entry.gid,
        protocol=shared(entry.protocol),
        epoch=header.epoch,
        branches=tuple(
            [
                Branch(
                    name=shared(plan.name),
                    participant=shared(plan.participant),
                    payload=_NOTHING if plan.kind is _WAIT else plan.payload,
                    kind=plan.kind or _STEP,
                    after=all_shared(plan.after),
                    for_ms=None if plan.kind is _RETRY else plan.for_ms,
                )
                for plan in entry.branches
            ]
        ),
        timeout_ms=entry.timeout_ms,
        started_at=header.at,
        key=entry.key,
        body_hash=entry.body_hash,
        retry_errors=entry.retry_errors,
        covers=entry.covers,
    )
    return _dated(txn, header)


def _moved(txn: Transaction, votes: Sequence[BranchVote], header: Header) -> Transaction:
    """Apply those votes that are possible in the saga's current state."""
    undoing = txn.decision is _ABORT
    possible = {branch.name for branch in _to_undo(txn)} if undoing else _running(txn)
    wanted = _UNDONE if undoing else _DONE
    news = {vote.branch: vote for vote in votes if vote.branch in possible and vote.vote is wanted}
    return _settled(_dated(_with_votes(txn, news), header), header) if news else txn


def _with_votes(txn: Transaction, votes: Mapping[str, BranchVote]) -> Transaction:
    branches = []
    for branch in txn.branches:
        vote = votes.get(branch.name)
        if vote is None:
            branches.append(branch)
        elif vote.vote is _UNDONE and branch.kind is _PIVOT:
            branches.append(replace(branch, vote=_REFUSED))  # the pivot has left no effects
        elif vote.vote is _UNDONE:
            branches.append(replace(branch, vote=_UNDONE, payload=None))
        else:
            branches.append(
                replace(
                    branch,
                    vote=None if vote.started else vote.vote,
                    reason=vote.reason,
                    retryable=vote.retryable,
                    result=vote.result,
                    compressed=vote.compressed,
                )
            )
    return replace(txn, branches=tuple(branches))


def _committed(txn: Transaction, entry: Decided, header: Header) -> Transaction:
    """Commit the saga if all deciding steps are done; otherwise return it unchanged."""
    running = _running(txn)
    news = {vote.branch: vote for vote in entry.votes if vote.branch in running and vote.vote is _DONE}
    if not all(_is_done(branch) or branch.name in news for branch in deciding(txn)):
        return txn
    after = _with_votes(txn, news)
    # Nothing will be compensated, so the payloads of finished steps are no longer needed.
    branches = tuple([replace(branch, payload=None) if _is_over(branch) else branch for branch in after.branches])
    after = replace(after, branches=branches, decision=_COMMIT, decided_at=header.at, closing=None)
    return _settled(_dated(after, header), header)


def _aborted(txn: Transaction, entry: Decided, header: Header) -> Transaction:
    """Abort the saga, or return it unchanged if its pivot may be done."""
    running = _running(txn)
    news = {vote.branch: vote for vote in entry.votes if vote.branch in running and vote.vote is _REFUSED}
    for branch in txn.branches:
        if branch.kind is _PIVOT and branch.name not in news and (_is_done(branch) or branch.name in running):
            return txn
    after = replace(
        _with_votes(txn, news),
        decision=_ABORT,
        reason=entry.reason,
        retryable=entry.retryable,
        decided_at=header.at,
        closing=None,
    )
    return _settled(after, header)


def _resolved(txn: Transaction, entry: Resolved, header: Header) -> Transaction:
    """Apply an operator's resolution of a compensation, a retry step, or a pivot that has not answered `Halt`."""
    if txn.decision is None:
        asked = [branch for branch in txn.branches if branch.kind is _PIVOT and txn.closing is not None]
        may_end = {branch.name for branch in asked if branch.resolved is None}
    elif txn.decision is _COMMIT:
        may_end = set(_running(txn))
    else:
        may_end = {branch.name for branch in _to_undo(txn)}
    if entry.branch not in may_end:
        return txn
    after = txn.with_branch(entry.branch, resolved=entry.outcome, resolved_at=header.at, note=entry.note)
    return _settled(_dated(replace(after, acknowledged_at=None), header), header)


def _dated(txn: Transaction, header: Header) -> Transaction:
    """Set `due_at` on each branch that has just begun and has a duration or timeout."""
    if all(branch.for_ms is None or branch.due_at is not None for branch in txn.branches):
        return txn
    running = _running(txn)
    return replace(
        txn,
        branches=tuple(
            replace(branch, due_at=header.at + branch.for_ms)
            if branch.for_ms is not None
            and branch.due_at is None
            and branch.kind is not _RETRY  # a retry step never times out
            and branch.name in running
            else branch
            for branch in txn.branches
        ),
    )


def _settled(txn: Transaction, header: Header) -> Transaction:
    """End the saga if nothing is left to do, and drop the payloads, which are then no longer needed."""
    if txn.decision is None:
        return txn
    if txn.decision is _COMMIT:
        over = all(_is_over(branch) for branch in txn.branches)
    else:
        over = not _to_undo(txn)
    if not over:
        return txn
    branches = tuple([replace(branch, payload=None, for_ms=None, due_at=None) for branch in txn.branches])
    return replace(txn, branches=branches, ended_at=header.at)
