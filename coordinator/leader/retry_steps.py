"""Rejects a saga whose retry step names an operation that its participant does not have.

Such a saga would commit and then retry the step forever. Every other kind of branch is refused by the participant
itself, which aborts the transaction.

The list of a participant's operations may be too long, but must never be too short, because a saga that could finish
would be rejected. So a registration adds to the list (`ledger.verdicts.all_operations`), and whenever the cluster
cannot store a complete list, it stores none and checks nothing.
"""

import logging
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import Final

from ..errors import Unprocessable
from ..ledger.verdicts import Participant, all_operations
from ..protocol.entries import BranchPlan
from ..protocol.transaction import StepKind
from ..reading.json_text import json_value
from ..reading.names import DELIVERED

_log = logging.getLogger(__name__)

LONGEST_NAME: Final = 255
"""The maximum number of characters in the name of a listed operation."""


def storable(name: str, before: Participant | None, operations: tuple[str, ...], most: int) -> tuple[str, ...]:
    """The operations to log with a registration: all or none. A list is never a reason to refuse a participant."""
    if len(all_operations(before, operations)) > most:
        why = f"it has more than {most} operations, including those of earlier versions (max_operations)"
    elif not all(len(each) <= LONGEST_NAME and each.isprintable() for each in operations):
        why = f"the name of an operation is not printable, or has more than {LONGEST_NAME} characters"
    else:
        return operations
    _log.warning("retry steps at participant %s are not checked for unknown operations: %s", name, why)
    return ()


def require_known(steps: Sequence[BranchPlan], participants: Mapping[str, Participant]) -> None:
    """Raise `Unprocessable` if a retry step names an operation that is not in its participant's list."""
    # An event is already committed, so the saga that delivers it is never rejected.
    if steps and steps[-1].name == DELIVERED:
        return
    for step in steps:
        participant = participants.get(step.participant) if step.kind is StepKind.RETRY else None
        if participant is None or not participant.operations:
            continue
        match json_value(step.payload):
            case {"op": str(name)} if name not in participant.operations and name not in participant.topics:
                raise _unknown_operation(step, name[:LONGEST_NAME], participant)


def _unknown_operation(step: BranchPlan, name: str, participant: Participant) -> Unprocessable:
    similar = get_close_matches(name, participant.operations, n=1)
    return Unprocessable(
        f"retry step {step.name!r} could never finish, because {participant.name} has no operation {name!r}; no "
        f"transaction was started. {f'Did you mean {similar[0]!r}? ' if similar else ''}If the operation is new, "
        f"deploy and register {participant.name} first",
        code="unknown_operation",
    )
