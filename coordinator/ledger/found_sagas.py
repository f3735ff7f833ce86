"""Pure functions that bring a saga up to date after a restore, from its participants' records.

The findings arrive in one `Reconciled` entry, as votes on the saga's branches: done, undone or refused. They are
applied by the normal saga rules, as if a leader had logged them one by one. The result is therefore a state that the
saga could really have reached, and any step that the votes do not mention is still owed.

From then on the saga has no deadline: the deadline may have passed since the backup was taken, while clients saw the
saga make progress. Waits keep their due times, but no wait lasts longer from now than its original duration.
"""

from collections.abc import Sequence
from typing import Final

from ..protocol.entries import Begun, BranchPlan, BranchVote, Closing, Decided, Header, Progressed, Reconciled
from ..protocol.record import replace
from ..protocol.registry import PROTOCOLS, SAGA
from ..protocol.transaction import LAST_MS, Branch, Decision, StepKind, Transaction
from .log_time import LogTime

_evolve: Final = PROTOCOLS[SAGA].evolve


def is_saga(entry: Reconciled) -> bool:
    """Whether an entry about an unknown transaction describes a saga."""
    return any(plan.kind is not None for plan in entry.branches)


def found_saga(entry: Reconciled, epoch: int, at: int) -> Transaction | None:
    """Build a saga that the ledger does not know, as if it had begun just now; None if the entry yields no saga."""
    header = Header(epoch=epoch, at=at)
    begun = Begun(gid=entry.gid, protocol=SAGA, branches=entry.branches, timeout_ms=0)
    txn = _evolve(None, begun, header)
    return None if txn is None else caught_up(replace(txn, incomplete=True), entry, header)


def caught_up(txn: Transaction, entry: Reconciled, header: Header) -> Transaction:
    """Return the unfinished saga with the entry's findings applied."""
    txn = _moved(_without_deadline(txn, header.at), entry.votes, header)
    if txn.decision is None and entry.decision is not None:
        reason = entry.reason or "found out after a restore"
        txn = _decided(txn, Decided(gid=txn.gid, decision=entry.decision, reason=reason, votes=entry.votes), header)
        if txn.decision is None and txn.closing is None and entry.decision is Decision.ABORT:
            # The pivot may be done, so its participant must be asked first. An earlier reason stays, as on older nodes.
            txn = _evolve(txn, Closing(gid=txn.gid, reason=reason), header) or txn
    return txn


def with_new_payloads(txn: Transaction, plans: Sequence[BranchPlan]) -> Transaction:
    """Replace the payloads that referred to lost results (see `coordinator.restore.lost_results`)."""
    payloads = {plan.name: plan.payload for plan in plans}
    branches = [
        replace(branch, payload=payloads[branch.name]) if branch.name in payloads and branch.payload else branch
        for branch in txn.branches
    ]
    return replace(txn, branches=tuple(branches))


def with_rebased_waits(txn: Transaction, time: LogTime) -> Transaction:
    """Move the waits that began before the restore to the new log time, so that they keep their wall-clock due times.

    The old log time lagged behind the wall clock by the length of all earlier outages, and the new one does not. A
    moved wait counts as begun at the restore, so the next leader does not move it again.
    """
    began, lag = time.began, time.lag_made_up
    if began is None or not lag:
        return txn
    return replace(txn, branches=tuple([_rebased(branch, began, lag) for branch in txn.branches]))


def _rebased(branch: Branch, began: int, lag: int) -> Branch:
    if branch.kind is not StepKind.WAIT or branch.vote is not None or branch.due_at is None or branch.for_ms is None:
        return branch
    left_ms = min(branch.due_at + lag - began, branch.for_ms)
    if branch.due_at - branch.for_ms >= began or left_ms <= 0:
        return branch
    return replace(branch, due_at=began + left_ms, for_ms=left_ms)


def _decided(txn: Transaction, decided: Decided, header: Header) -> Transaction:
    return _moved(_evolve(txn, decided, header) or txn, decided.votes, header)


def _moved(txn: Transaction, votes: Sequence[BranchVote], header: Header) -> Transaction:
    """Apply the votes repeatedly until nothing changes, because a vote counts only after those of its predecessors."""
    progressed = Progressed(gid=txn.gid, votes=tuple(votes))
    while (after := _evolve(txn, progressed, header)) is not None and after is not txn:
        txn = after
    return txn


def _without_deadline(txn: Transaction, at: int) -> Transaction:
    branches = tuple([_dated_anew(branch, at) for branch in txn.branches])
    timeout_ms = LAST_MS - txn.started_at if txn.decision is None else txn.timeout_ms
    return replace(txn, branches=branches, timeout_ms=timeout_ms)


def _dated_anew(branch: Branch, at: int) -> Branch:
    if branch.for_ms is None:
        return branch
    if branch.kind is not StepKind.WAIT:
        return replace(branch, for_ms=None, due_at=None)
    return branch if branch.due_at is None else replace(branch, due_at=min(branch.due_at, at + branch.for_ms))
