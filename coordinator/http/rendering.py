"""Converts the ledger's records to the JSON that clients receive. Enum members are strings, and need no conversion."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final

from msgspec import Raw

from ..leader.sagas import asked_for
from ..leader.waiting import Waiting
from ..ledger.compressed_results import result_of
from ..ledger.generated_keys import given
from ..ledger.verdicts import Participant
from ..protocol.causes import may_have_exception
from ..protocol.effects import Send
from ..protocol.messages import Done, Prepared, ReadOnly, Refused, Request, Started, Undo
from ..protocol.registry import PROTOCOLS, SAGA
from ..protocol.transaction import LAST_MS, Branch, Decision, Heuristic, StepKind, Tally, Transaction, VoteKind
from ..reading.names import batch_operation
from ..reading.references import Misread

_COMMIT: Final = Decision.COMMIT
_REFUSED: Final = VoteKind.REFUSED
_FINAL_VOTES: Final = (VoteKind.READ_ONLY, _REFUSED)
"""Votes that are a branch's final state."""

ALL: Final = "all"

_MOST_FILLED: Final = 64 << 10
"""A payload that would exceed this size with its result references filled in is shown with the references instead."""


def transaction(
    txn: Transaction,
    tally: Tally,
    waiting: tuple[Waiting, ...] | None = None,
    *,
    results: bool = True,
    payloads: str | None = None,
    exceptions: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Render a transaction. `tally` adds the answers that only the leader has, and `waiting` what is outstanding.

    results: include the results that participants returned with their votes.
    payloads: include the retained payloads of `ALL` branches, or only of those in this state.
    exceptions: the exceptions that participants have reported, by branch.
    """
    is_saga = txn.protocol == SAGA
    rendered: dict[str, Any] = {
        "gid": txn.gid,
        "protocol": txn.protocol,
        "state": txn.state,
        "decision": txn.decision,
        "reason": txn.reason,
        "retryable": txn.retryable,
        "epoch": txn.epoch,
        "branches": (
            _steps(txn, tally, results=results)
            if is_saga
            else [_branch(txn, branch, tally, results=results) for branch in txn.branches]
        ),
        "started_at": date(txn.started_at),
        "decided_at": date(txn.decided_at),
        "ended_at": date(txn.ended_at),
    }
    if (key := given(txn.key)) is not None:
        rendered["key"] = key
    if txn.covers:
        rendered["covers"] = list(txn.covers)
    if payloads is not None:
        for branch, shown in zip(txn.branches, rendered["branches"], strict=True):
            if branch.payload not in (None, b"null") and payloads in (ALL, shown["state"]):
                shown["payload"] = Raw(branch.payload)
                if shown["state"] in ("running", "started"):
                    with suppress(Misread):
                        shown["payload"] = Raw(asked_for(txn, branch.payload, _MOST_FILLED))
    if txn.decision is None:
        if txn.has_deadline:
            rendered["expires_at"] = date(txn.expires_at)
        if txn.closing is not None:
            rendered["closing"] = txn.closing
    if waiting is not None:
        rendered["waiting_for"] = [_waiting(each, is_saga=is_saga) for each in waiting]
    if exceptions:
        failing = [row for row in rendered.get("waiting_for", ()) if may_have_exception(row["trouble"])]
        for row in (*rendered["branches"], *failing):
            if row["branch"] in exceptions:
                row["exception"] = exceptions[row["branch"]]
    if (heuristic := txn.heuristic) is not None:
        # A resolved pivot cannot be contrary to a decision that is about to follow from it.
        is_premature = heuristic is Heuristic.MIXED and txn.decision is None
        rendered["heuristic"] = Heuristic.RESOLVED if is_premature else heuristic
        rendered["acknowledged_at"] = date(txn.acknowledged_at)
    return rendered


def _waiting(each: Waiting, *, is_saga: bool) -> dict[str, Any]:
    delay = each.delay
    of_saga = {"until": date(each.until), "since": date(delay.since), "tries": delay.tries, "stuck": delay.stuck}
    return {
        "for": each.awaited,
        "branch": each.branch,
        "participant": each.participant,
        "trouble": each.trouble,
        "down_since": date(each.down_since),
        **(of_saga if is_saga else {}),
    }


def _branch(
    txn: Transaction, branch: Branch, tally: Tally, *, results: bool, state: str | None = None
) -> dict[str, Any]:
    """Render a branch. `state` is given for a saga step."""
    vote = tally.votes.get(branch.name)
    reason, result, retryable = branch.reason, result_of(branch) if results else None, branch.retryable
    match vote:
        case Prepared() | ReadOnly() if results:
            result = vote.result
        case Refused():
            reason, retryable = vote.reason, vote.retryable
    if results and type(done := tally.steps.get(branch.name)) is Done:
        result = done.result
    rendered: dict[str, Any] = {
        "branch": branch.name,
        "participant": branch.participant,
        "state": state or branch_state(txn, branch, tally),
        "reason": reason,
    }
    if branch.vote is _REFUSED or type(vote) is Refused:
        rendered["retryable"] = retryable
    if result is not None:
        rendered["result"] = Raw(result)  # it is JSON already, and parsing a large one takes as long as all the rest
    claimed = branch.contradiction or tally.contradictions.get(branch.name)
    if claimed is not None:
        rendered["heuristic"] = claimed
        rendered["reason"] = f"the participant reports the branch as {claimed}, which contradicts the decision"
        if txn.ended_at is not None:
            rendered["reason"] = f"earlier, the participant reported the branch as {claimed}, contrary to the decision"
        elif claimed == "unknown":
            rendered["reason"] += ": it has no record of work that it acknowledged"
    if branch.resolved is not None:
        rendered["resolved"] = {
            "outcome": branch.resolved,
            "at": date(branch.resolved_at),
            "note": branch.note,
        }
    return rendered


def branch_state(txn: Transaction, branch: Branch, tally: Tally) -> str:
    """The state of a branch, in one word."""
    if txn.active:
        return "active"
    if txn.decision is None:
        match tally.votes.get(branch.name):
            case Prepared():
                return "prepared"
            case ReadOnly():
                return "read_only"
            case Refused():
                return "refused"
            case _:
                return "preparing"
    if branch.vote in _FINAL_VOTES:
        return branch.vote
    if branch.resolved is not None:
        return "committed" if branch.resolved is _COMMIT else "aborted"
    finished = txn.ended_at is not None or branch.name in tally.acked
    if txn.decision is _COMMIT:
        return "committed" if finished else "committing"
    return "aborted" if finished else "aborting"


def _steps(txn: Transaction, tally: Tally, *, results: bool) -> list[dict[str, Any]]:
    """The branches of a saga."""
    owed = (
        {effect.message.branch: effect.message for effect in PROTOCOLS[txn.protocol].owed(txn) if type(effect) is Send}
        if txn.ended_at is None
        else {}
    )
    steps = []
    for branch in txn.branches:
        state = step_state(txn, branch, tally, owed.get(branch.name))
        rendered = _branch(txn, branch, tally, results=results, state=state)
        rendered["kind"], rendered["after"] = branch.kind, branch.after
        if branch.kind is StepKind.WAIT and state == "running":
            rendered["waits_until"] = date(branch.due_at)
        steps.append(rendered)
    return steps


def step_state(txn: Transaction, branch: Branch, tally: Tally, owed: Request | None) -> str:
    """The state of a saga's branch, in one word. `owed`: the message that its participant has to answer."""
    if branch.resolved is not None:
        return "done" if branch.resolved is _COMMIT else "undone"
    if type(owed) is Undo:
        return "undone" if branch.name in tally.acked else "undoing"
    if branch.vote is not None:
        return branch.vote
    if txn.decision is Decision.ABORT:
        return "skipped"
    if type(tally.votes.get(branch.name)) is Refused:
        return "refused"
    match tally.steps.get(branch.name):
        case Done():
            return "done"
        case Started():
            return "started"
    is_waiting_for_date = branch.kind is StepKind.WAIT and branch.due_at is not None
    return "running" if owed is not None or is_waiting_for_date else "waiting"


def participant(record: Participant) -> dict[str, Any]:
    """A participant's registration."""
    rendered = {"name": record.name, "url": record.url, "batch": record.batch, "topics": list(record.topics)}
    batched = [topic for topic in record.topics if batch_operation(topic) in record.operations]
    return rendered | {"batched_topics": batched} if batched else rendered


@lru_cache(maxsize=256)
def date(at_ms: int | None) -> str | None:
    """Format Unix milliseconds as RFC 3339. Cached, because all entries of one log command share a timestamp."""
    if at_ms is None:
        return None
    at_s, ms = divmod(min(max(at_ms, 0), LAST_MS), 1000)
    return f"{datetime.fromtimestamp(at_s, UTC).replace(tzinfo=None).isoformat()}.{ms:03d}Z"
