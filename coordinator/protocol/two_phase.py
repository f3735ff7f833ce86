"""Two-phase commit with presumed abort (Gray 1978; Mohan, Lindsay & Obermarck 1986).

    undecided --all voted, none refused--> commit --acks of all prepared branches--> ended
        |
        +--a refusal, the deadline, a request--> abort --acks of all that may be prepared--> ended

A transaction whose work an application does on its own connections (XA style) starts as *active*. Each branch is
enlisted before the application works on it, and no participant is asked to vote. Once sealed, the transaction proceeds
like any other: each participant is asked to vote, and checks in its database whether its branch is prepared.

    active --enlisted, once per branch--> active --sealed, with the names of all branches--> undecided
        |
        +--the deadline, a request--> abort --acks of all that are enlisted--> ended

An application can also *name* participants when it begins, instead of enlisting each (`Transaction.named`).

The messages of phase two depend on the vote that the *decision* recorded:

| vote in the decision | commit | abort |
|---|---|---|
| prepared | Commit | Abort |
| none | impossible | Abort, because the prepare may still arrive |
| read-only | nothing: the branch holds no locks | nothing |
| refused | impossible | nothing: the branch has rolled back |

The `Abort` of a TCC reservation carries the flag `acknowledged`. A participant that has lost its record cannot cancel
the reservation, and answers with a contradiction.

A branch that an operator has resolved by hand gets no message either. The decision is unaffected: the other branches
still follow it, and a participant in doubt still receives it. Only a branch that is owed the decision can be resolved,
so nothing can be resolved before the decision; an undecided transaction can be aborted instead.
"""

from collections.abc import Sequence
from typing import Final

from .effects import Effect, Send, SetDeadline, TellClient
from .entries import (
    Acknowledged,
    Begun,
    BranchVote,
    ContradictionSeen,
    Decided,
    Ended,
    Enlisted,
    Header,
    Opened,
    Resolved,
    Sealed,
    TransactionEntry,
)
from .messages import (
    ENLISTED_PAYLOAD,
    Abort,
    Commit,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    Vote,
)
from .record import replace
from .transaction import Branch, Decision, Tally, Transaction, VoteKind

# Enum members are looked up once, because each lookup costs as much as creating a small record.
_COMMIT: Final = Decision.COMMIT
_REFUSED: Final = VoteKind.REFUSED
_PREPARED, _READ_ONLY = VoteKind.PREPARED, VoteKind.READ_ONLY
_NOT_OWED: Final = (_READ_ONLY, _REFUSED)


class TwoPhaseCommit:
    """The two-phase commit protocol. It is stateless, so one instance serves every transaction."""

    name: Final = "2pc"

    # ------------------------------------------------------------------------------------------------ decide

    def decide(self, txn: Transaction, tally: Tally, *, expired: bool) -> TransactionEntry | None:
        """Return the entry that the leader should propose, or None."""
        if txn.ended_at is not None:
            return None
        if txn.active:
            return self._given_up(txn, tally, expired=expired)
        if txn.decision is None:
            return self._decision(txn, tally, expired=expired)
        if tally.contradictions:
            for branch in txn.branches:
                claimed = tally.contradictions.get(branch.name)
                if claimed is not None and claimed != branch.contradiction and is_owed(branch):
                    return ContradictionSeen(gid=txn.gid, branch=branch.name, state=claimed)
        for branch in txn.branches:
            if branch.name not in tally.acked and is_owed(branch):
                return None
        return Ended(gid=txn.gid)

    def _decision(self, txn: Transaction, tally: Tally, *, expired: bool) -> Decided | None:
        votes = tally.votes
        for vote in votes.values():
            if type(vote) is Refused:
                return self._refused(txn, tally, vote)
        for branch in txn.branches:
            if branch.name not in votes:
                break
        else:
            return Decided(gid=txn.gid, decision=_COMMIT, votes=_recorded(txn, tally))
        if tally.abort_reason is not None:
            # Not retryable, because the submitter's automatic retry would undo the cancellation.
            return self._abort(txn, tally, tally.abort_reason, retryable=False)
        if expired:
            why = tally.silences or {}
            missing = [branch.name for branch in txn.branches if branch.name not in votes]
            named = ", ".join(f"{name} ({why[name]})" if name in why else name for name in missing)
            return self._abort(txn, tally, f"timeout: no vote from {named}", retryable=True)
        return None

    def _refused(self, txn: Transaction, tally: Tally, first: Refused) -> Decided:
        """Abort because of a refusal. A new transaction may succeed only if every refusal is retryable."""
        retryable = all(vote.retryable for vote in tally.votes.values() if type(vote) is Refused)
        reason = f"{first.branch} refused: {first.reason}"
        return self._abort(txn, tally, reason, retryable=retryable and tally.abort_reason is None)

    def _given_up(self, txn: Transaction, tally: Tally, *, expired: bool) -> Decided | None:
        """Abort an active transaction on request or at its deadline: only its application can ask for the commit."""
        if tally.abort_reason is not None:
            # Retryable, because this is how the application itself reports a timeout or a failure to prepare.
            return self._abort(txn, tally, tally.abort_reason, retryable=True)
        if expired:
            reason = "timeout: the application did not ask for the commit in time"
            return self._abort(txn, tally, reason, retryable=True)
        return None

    def _abort(self, txn: Transaction, tally: Tally, reason: str, *, retryable: bool) -> Decided:
        votes = tuple([_with_reservation(vote, tally.votes[vote.branch]) for vote in _recorded(txn, tally)])
        return Decided(gid=txn.gid, decision=Decision.ABORT, reason=reason, retryable=retryable, votes=votes)

    # ------------------------------------------------------------------------------------------------ evolve

    def evolve(self, txn: Transaction | None, entry: TransactionEntry, header: Header) -> Transaction | None:
        """Return the transaction after the committed `entry`."""
        if txn is None:
            return _begin(entry, header) if isinstance(entry, (Begun, Opened)) else None
        if txn.decision is None:
            match entry:
                case Decided():
                    return _decided(txn, entry, header)
                case Enlisted() if txn.active:
                    return _enlisted(txn, entry)
                case Sealed() if txn.can_seal(entry.branches):
                    return txn.sealed(entry.branches)
        elif txn.ended_at is None:
            match entry:
                case Ended():
                    return replace(txn if txn.decision is _COMMIT else _without_reservations(txn), ended_at=header.at)
                case ContradictionSeen():
                    return txn.with_branch(entry.branch, contradiction=entry.state)
                case Resolved() if any(branch.name == entry.branch and is_owed(branch) for branch in txn.branches):
                    after = txn.with_branch(
                        entry.branch, resolved=entry.outcome, resolved_at=header.at, note=entry.note
                    )
                    return replace(after, acknowledged_at=None)
        if type(entry) is Acknowledged and txn.kept:
            return replace(txn, acknowledged_at=header.at)
        return txn

    # ------------------------------------------------------------------------------------------------ owed

    def owed(self, txn: Transaction) -> Sequence[Effect]:
        """Return the outstanding effects of this state."""
        effects: list[Effect]
        if txn.decision is None:
            expires_at = txn.expires_at
            effects = [SetDeadline(at=expires_at)]
            if not txn.active:
                for branch in txn.branches:
                    message = Prepare(gid=txn.gid, branch=branch.name, payload=branch.payload or b"null")
                    effects.append(Send(participant=branch.participant, message=message, expires_at=expires_at))
            return effects
        effects = [TellClient()]
        if txn.ended_at is None:
            for branch in txn.branches:
                if is_owed(branch):
                    told = (
                        Commit(gid=txn.gid, branch=branch.name)
                        if txn.decision is _COMMIT
                        else Abort(gid=txn.gid, branch=branch.name, acknowledged=branch.reserved)
                    )
                    effects.append(Send(participant=branch.participant, message=told, expires_at=None))
        return effects


def is_owed(branch: Branch) -> bool:
    """Whether the branch has to receive the decision, once there is one."""
    return branch.vote not in _NOT_OWED and branch.resolved is None


def _enlisted(txn: Transaction, entry: Enlisted) -> Transaction:
    is_taken = entry.branch in txn.named and entry.participant != entry.branch
    if is_taken or any(branch.name == entry.branch for branch in txn.branches):
        return txn
    branch = Branch(name=entry.branch, participant=entry.participant, payload=ENLISTED_PAYLOAD)
    named = tuple([name for name in txn.named if name != entry.branch])
    return replace(txn, branches=(*txn.branches, branch), named=named)


def _begin(entry: Begun | Opened, header: Header) -> Transaction:
    plans = entry.branches if type(entry) is Begun else ()
    return Transaction(
        gid=entry.gid,
        protocol=entry.protocol,
        epoch=header.epoch,
        branches=tuple([Branch(name=plan.name, participant=plan.participant, payload=plan.payload) for plan in plans]),
        timeout_ms=entry.timeout_ms,
        started_at=header.at,
        key=entry.key,
        body_hash=entry.body_hash,
        active=type(entry) is Opened,
        named=entry.named if type(entry) is Opened else (),
        opener=entry.opener if type(entry) is Opened else None,
    )


def _decided(txn: Transaction, entry: Decided, header: Header) -> Transaction:
    is_commit = entry.decision is _COMMIT
    if is_commit and txn.active:
        return txn
    if txn.active:
        txn = txn.sealed(txn.named)  # the application may have worked at any participant that it named
    votes = {vote.branch: vote for vote in entry.votes}
    branches: list[Branch] = []
    is_over = True
    for before in txn.branches:
        vote = votes.get(before.name)
        # A commit needs a vote from every branch, and no refusal. An abort is presumed, so it needs no votes.
        if is_commit and (vote is None or vote.vote is _REFUSED):
            return txn
        branch = _with_vote(before, vote, is_abort=not is_commit)
        branches.append(branch)
        if branch.vote not in _NOT_OWED:
            is_over = False
    return replace(
        txn,
        branches=tuple(branches),
        decision=entry.decision,
        reason=entry.reason,
        retryable=entry.retryable,
        decided_at=header.at,
        ended_at=header.at if is_over else None,
        active=False,
    )


def _with_vote(branch: Branch, vote: BranchVote | None, *, is_abort: bool) -> Branch:
    """The branch with the vote that the decision recorded, and without its payload."""
    if vote is None:
        return Branch(name=branch.name, participant=branch.participant)
    return Branch(
        name=branch.name,
        participant=branch.participant,
        vote=vote.vote,
        reason=vote.reason,
        retryable=vote.retryable,
        result=vote.result,
        compressed=vote.compressed,
        reserved=is_abort and vote.reserved and vote.vote is _PREPARED,
    )


def _with_reservation(recorded: BranchVote, vote: Vote) -> BranchVote:
    """Record the `reserved` flag. Only an abort needs it: a commit without a record is always a contradiction."""
    return replace(recorded, reserved=True) if type(vote) is Prepared and vote.reserved else recorded


def _without_reservations(txn: Transaction) -> Transaction:
    """Clear the `reserved` flags, because the packed form of an ended transaction has no field for them."""
    if not any(branch.reserved for branch in txn.branches):
        return txn
    return replace(txn, branches=tuple([replace(branch, reserved=False) for branch in txn.branches]))


def _recorded(txn: Transaction, tally: Tally) -> tuple[BranchVote, ...]:
    """The votes as the log stores them, in the order of the branches."""
    return tuple([_record(vote) for branch in txn.branches if (vote := tally.votes.get(branch.name)) is not None])


def _record(vote: Vote) -> BranchVote:
    match vote:
        case Prepared():
            return BranchVote(branch=vote.branch, vote=_PREPARED, result=vote.result)
        case ReadOnly():
            return BranchVote(branch=vote.branch, vote=_READ_ONLY, result=vote.result)
        case Refused():
            return BranchVote(branch=vote.branch, vote=_REFUSED, reason=vote.reason, retryable=vote.retryable)
