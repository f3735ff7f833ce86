"""Decides how an operation's saga step ends if the operation has effects outside its database.

Such a step is recorded as begun before it runs, so that an interrupted attempt is not mistaken for one that never ran.
If the step is then refused, its compensation runs. Only a pivot may lack a compensation.
"""

import logging

from outlast.coordinator.protocol.causes import MAY_HAVE_RUN, OPERATION_FAILED
from outlast.coordinator.protocol.messages import Done, Halt, Refused, Started, StepRequest
from outlast.coordinator.protocol.record import replace

from .operations import Operations
from .rules.step import Reaction, StepRecord, StepState, finish

_log = logging.getLogger(__name__)


def has_outside_effects(operations: Operations, kind: str, payload: bytes) -> bool:
    """Whether a step must be recorded as begun before it runs."""
    return operations.undoes_refused(payload) or _is_irreversible_pivot(operations, kind, payload)


def finish_operation(
    operations: Operations,
    stored: StepRecord,
    message: StepRequest,
    outcome: Done | Started | Refused,
    *,
    is_retry: bool,
) -> Reaction:
    """Like `finish`, and decides whether a refusal needs compensation. is_retry: an earlier attempt had begun."""
    if not isinstance(outcome, Refused) or stored.state is not StepState.BEGUN:
        return finish(stored, message, outcome)
    if not _is_irreversible_pivot(operations, stored.kind, stored.payload or b"null"):
        # This includes a step whose operation is missing from this version of the program.
        return finish(stored, message, outcome, undo_refused=True)
    if isinstance(message, Halt):
        # The saga has timed out, and would be reported as retryable. A new saga could ship a second parcel.
        reaction = finish(stored, message, replace(outcome, reason=f"{MAY_HAVE_RUN}: {outcome.reason}"))
    else:
        reaction = finish(stored, message, outcome)
    if reaction.record.state is StepState.REFUSED and (is_retry or outcome.reason == OPERATION_FAILED):
        _log.error(
            "ALARM: saga %s is aborting because its pivot %s did not succeed (%s). The pivot has no compensation, so "
            "check whether any of its attempts had an effect outside the database",
            message.gid,
            message.branch,
            outcome.reason,
        )
    return reaction


def _is_irreversible_pivot(operations: Operations, kind: str, payload: bytes) -> bool:
    return kind == "pivot" and operations.is_irreversible(payload)
