"""Marks the results of saga steps that a restore cannot recover.

Only the cluster stores the result of an approval, and an excluded participant reports no results. A restore may still
infer that such a step is done, but a later step must not run with null in place of the result.
"""

from collections.abc import Iterable
from typing import Final

from ..protocol.entries import BranchPlan, Reconciled
from ..protocol.record import replace
from ..protocol.transaction import Branch, Transaction, VoteKind
from ..reading.json_text import json_value
from ..reading.references import may_refer, references
from .reconcile import ParticipantRecords

_REASON: Final = "result_lost: the restored backup is older than this result"


def with_lost_results(txn: Transaction, entry: Reconciled, answers: Iterable[ParticipantRecords | None]) -> Reconciled:
    """Add to the findings about a saga in the backup which of the results that it needs are lost."""
    records = [answer for answer in answers if answer is not None]
    if any(answer.saga_ended for answer in records):
        return entry  # nothing will be sent any more
    states = {step.name: step.state for answer in records for step in answer.steps}
    needs = {branch.name: _results_used_by(branch) for branch in txn.branches}
    inferred = {vote.branch for vote in entry.votes if vote.vote is VoteKind.DONE and states.get(vote.branch) != "done"}
    unfinished = {branch.name for branch in txn.branches if branch.vote is None and branch.resolved is None}
    lost = inferred & unfinished & set().union(*needs.values())
    return replace(
        entry,
        votes=tuple(replace(vote, reason=_REASON) if vote.branch in lost else vote for vote in entry.votes),
        # A step that is waiting for an answer can do without its payload: the participant responds from its record.
        branches=tuple(
            BranchPlan(name=branch.name, participant=branch.participant, payload=b"null", kind=branch.kind)
            for branch in txn.branches
            if states.get(branch.name) == "started" and needs[branch.name] & lost
        ),
    )


def _results_used_by(branch: Branch) -> set[str]:
    if branch.payload is None or not may_refer(branch.payload):
        return set()
    return {reference.step for reference in references(json_value(branch.payload))}
