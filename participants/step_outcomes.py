"""Decides how an operation's saga step ends if the operation has effects outside its database.

Such a step is recorded as begun before it runs, so that an interrupted attempt is not mistaken for one that never ran.
If the step is then refused, its compensation runs. Only a pivot may lack a compensation.
"""

import logging
from traceback import walk_tb

from outlast.coordinator.protocol.messages import StepRequest

from .adapters.doubtful_outcomes import lost_response
from .manager import BranchId
from .operations import Operations, Refuse, refused
from .rules.step import Reaction, StepRecord, StepState, finish

_log = logging.getLogger(__name__)


def has_outside_effects(operations: Operations, kind: str, payload: bytes) -> bool:
    """Whether a step must be recorded as begun before it runs."""
    return operations.undoes_refused(payload) or _is_irreversible_pivot(operations, kind, payload)


def finish_refused(
    operations: Operations, stored: StepRecord, message: StepRequest, refusal: Refuse, *, is_retry: bool
) -> Reaction:
    """Like `finish` for a refusal, and decides whether it needs compensation. is_retry: the step has run before."""
    outcome = refused(BranchId(message.gid, message.branch), refusal)
    if stored.state is not StepState.BEGUN:
        return finish(stored, message, outcome)
    if not _is_irreversible_pivot(operations, stored.kind, stored.payload or b"null"):
        # This includes a step whose operation is missing from this version of the program.
        return finish(stored, message, outcome, undo_refused=True)
    may_have_run = is_retry or not _is_deliberate(refusal)
    reaction = finish(stored, message, outcome, may_have_run=may_have_run)
    if reaction.record.state is StepState.REFUSED and may_have_run:
        _log.error(
            "ALARM: saga %s is aborting because its pivot %s did not succeed (%s). The pivot has no compensation, so "
            "check whether any of its attempts had an effect outside the database",
            message.gid,
            message.branch,
            refusal.reason,
        )
    return reaction


def _is_deliberate(refusal: Refuse) -> bool:
    """Whether the operation has raised `refusal` itself, and not in place of a timeout or a similar error."""
    frames = [frame for frame, _ in walk_tb(refusal.__traceback__)]
    is_own = bool(frames) and not frames[-1].f_globals.get("__name__", "").startswith("outlast.")
    return is_own and lost_response(refusal) is None


def _is_irreversible_pivot(operations: Operations, kind: str, payload: bytes) -> bool:
    return kind == "pivot" and operations.is_irreversible(payload)
