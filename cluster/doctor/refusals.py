"""Reports recent refusals that will recur until someone changes a participant's code or its database's settings."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from .findings import Finding, Severity, seconds_of
from .sagas import SAGA

LATELY_S: Final = 3_600.0
"""How long a refusal continues to be reported."""

SAGA_REMEDIES: Final = {
    "not_undoable": "add a compensation, or make the step a pivot or a retry step. For an operation named reserve, "
    "decorate the compensation with @reserve.undo. In a PerBranchManager, add an `undo` method",
    "no_steps": "implement /do and /undo in the participant (`outlast help PARTICIPANT_API`), or use two-phase commit "
    "with it",
}
TWO_PHASE_REMEDIES: Final = {
    "prepared_transactions_are_off": "run ALTER SYSTEM SET max_prepared_transactions = 200 on the participant's "
    "database, and restart PostgreSQL",
    "only_sagas": "use this participant only in sagas",
}


def judge_refused(aborted: Iterable[Mapping[str, Any]], now: float) -> Iterable[Finding]:
    """The findings about recently aborted transactions: one for each participant and reason."""
    found: dict[tuple[str, str], dict[str, float]] = {}
    for txn in aborted:
        at = seconds_of(txn["decided_at"])
        if at is None or now - at > LATELY_S:
            continue
        remedies = SAGA_REMEDIES if txn.get("protocol") == SAGA else TWO_PHASE_REMEDIES
        for row in txn["branches"]:
            reason = row.get("reason") or ""
            if reason.partition(":")[0] in remedies and row["state"] == "refused":
                found.setdefault((row["participant"], reason), {})[txn["gid"]] = at
    for (participant, reason), decided_at in found.items():
        yield _finding(participant, reason, decided_at)


def _finding(participant: str, reason: str, decided_at: Mapping[str, float]) -> Finding:
    """decided_at: when each refused transaction was aborted, by gid."""
    code, count = reason.partition(":")[0], len(decided_at)
    if code in SAGA_REMEDIES:
        outcome = f"{count} sagas were compensated" if count > 1 else "a saga was compensated"
        why, remedy = f"does not support its step: {reason.partition(': ')[2]}", SAGA_REMEDIES[code]
    else:
        outcome = f"{count} transactions were aborted" if count > 1 else "a transaction was aborted"
        why, remedy = "could not participate in a two-phase commit", TWO_PHASE_REMEDIES[code]
    newest = max(decided_at, key=lambda gid: decided_at[gid])
    return Finding(
        severity=Severity.WARNING,
        code=code,
        where=f"participant {participant}",
        what=f"{outcome} within the last hour, because the participant {why}",
        todo=f"{remedy}; see outlast tx show {newest}. This finding clears an hour after the last refusal",
        since=min(decided_at.values()),
        about=(participant, newest),
    )
