"""Keeps a restore from committing a saga because of a step whose result the lost cluster had rejected.

A leader aborts a saga with `no_result` if a step's result lacks a value that a retry step needs. The participant's
record still says `done` until the step is compensated. Such a step is treated as only begun, so the new leader sends it
again, receives the recorded result, and rejects it in the usual way.
"""

import sys
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace

from ..leader.refusals import why_not_enough
from ..protocol.entries import Reconciled
from ..protocol.transaction import NOTHING_HEARD, StepKind, Transaction, VoteKind
from .questions import ListedBranch
from .reconcile import ParticipantRecords
from .reconcile_sagas import decide_saga


def without_unusable_results(
    txn: Transaction,
    answers: Mapping[str, ParticipantRecords | None],
    results: Mapping[str, ListedBranch],
    without: AbstractSet[str],
) -> Mapping[str, ParticipantRecords | None] | None:
    """The answers, with such steps marked as begun. Returns None if no step has to be sent again.

    results: the records of the steps that have returned a result since the backup.
    """
    done = {step.name for records in answers.values() if records for step in records.steps if step.state == "done"}
    new = done & {branch.name for branch in txn.branches if branch.kind is StepKind.STEP and branch.vote is None}
    unusable = {name for name in new if _lacks_value(txn, name, results.get(name))}
    if not unusable or txn.decision is not None:
        return None
    changed = {name: records and _as_begun(records, unusable) for name, records in answers.items()}
    judgement = decide_saga(txn, changed, without)
    if not isinstance(judgement, Reconciled) or not judgement.goes_on:
        return None
    # A later step may prove that the lost cluster did accept the result.
    was_accepted = any(vote.branch in unusable and vote.vote is VoteKind.DONE for vote in judgement.votes)
    return None if was_accepted else changed


def _lacks_value(txn: Transaction, name: str, record: ListedBranch | None) -> bool:
    result = None if record is None else record.result
    # Sizes are not checked, because the lost cluster may have had higher limits.
    return why_not_enough(txn, NOTHING_HEARD, name, result, sys.maxsize, late=True) is not None


def _as_begun(records: ParticipantRecords, names: AbstractSet[str]) -> ParticipantRecords:
    steps = tuple(replace(step, state="begun") if step.name in names else step for step in records.steps)
    return replace(records, steps=steps)
