"""The participant's side of sagas, as a pure state machine for one step: no I/O and no clock.

A step takes effect immediately, and may be compensated later. A step without a record is `UNKNOWN`.

    UNKNOWN --do: the work completes--> DONE --undo--> UNDONE
       |        |--the work starts, and is completed externally--> STARTED --undo--> UNDONE
       |        '--the work is permanently refused--> REFUSED
       |--undo--> UNDONE: there is nothing to compensate, and a delayed `Do` is refused
       '--halt--> REFUSED

If the work changes the database that holds the record, both are written in one transaction, so the record exists if and
only if the step is done. Work with external effects, such as a call to another service, needs two more states. `BEGUN`
is stored before the work starts. After a crash it means that the step may be done: a `Do` retries the work with the
same idempotency key, and an `Undo` compensates it. `REFUSING` is a refusal whose effects still need compensation.

Messages about one step are handled sequentially. For each message, a manager calls:

    horizon = observe(horizon, message.gid, stamp)              # from `rules.branch`; one horizon per cluster
    reaction = receive(record, horizon, sagas, message, stamp)  # `record` is StepRecord() if there is none

It then acts on `reaction.work`:

- `StepWork.NOTHING`: store `reaction.record` if it has changed, then send `reaction.answer`.
- `StepWork.RUN`: if the work may have effects outside the record's transaction, store `reaction.record` first. Run the
  work with the payload of `reaction.record`, then continue with `finish(stored, message, outcome)`, where `stored` is
  the record that is stored at that point.
- `StepWork.UNDO`: run the compensation with the values from `to_undo`, store `reaction.record`, and send
  `reaction.answer`. If the compensation fails, roll it back and answer with `not_undone`. The coordinator retries the
  message.

If `finish` returns an answer of None, store the record, then call `receive` with the same message again.

These durability rules apply:

- Before `Done` or `Started` is sent, the effects and the record must be committed in one transaction. With external
  effects, the order is the `BEGUN` record, the effects, and the final record.
- Before `Refused` is sent, the `REFUSED` record must be durable. The coordinator sends nothing more to a step that has
  refused, so the effects of a delayed duplicate `Do` would never be compensated.
- Before an `Undo` is acknowledged, the compensation and the `UNDONE` record must be committed in one transaction. An
  external compensation may run again if a crash comes before its record.
- `Pending` needs nothing durable. A transient refusal leaves no record.
- A record may be pruned only after, or together with, storing the list of open sagas that allows it. If the record were
  gone and the list lost, a delayed `Do` would run.

An `Undo` marked `acknowledged` refers to a step that this participant has reported as done or started. If there is no
record and the saga has not ended, the record was lost, and the answer is `Contradicted`. Nothing is stored, so every
retry gets the same answer, and the compensation runs if the record is restored.

A `Do` from an epoch below the highest one is answered `StaleEpoch`. `Undo` and `Halt` are valid from any leader.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from types import MappingProxyType
from typing import Final, NamedTuple

from outlast.coordinator.protocol.causes import LOCKED, MAY_HAVE_RUN, OPERATION_FAILED, compensation_failed
from outlast.coordinator.protocol.messages import (
    Acked,
    Answer,
    Contradicted,
    Do,
    Done,
    Gid,
    Halt,
    Pending,
    Refused,
    StaleEpoch,
    Stamp,
    Started,
    StepRequest,
    Undo,
)
from outlast.coordinator.protocol.record import replace

from .branch import FORGOTTEN_REASON, Horizon, Kept

UNDONE_REASON: Final = "undone"
"""The reason for refusing a step after its compensation."""

HALTED_REASON: Final = "halted"
"""The reason for refusing a pivot that was not done when the coordinator's `Halt` arrived."""

_UNCERTAIN: Final = "[outlast.uncertain] "
"""Begins the stored reason of a refused pivot that may have had an effect."""


class StepState(Enum):
    """The state of a step. The values are stored, and appear in answers."""

    __hash__ = object.__hash__  # as in `State`

    UNKNOWN = "unknown"
    BEGUN = "begun"
    REFUSING = "refusing"
    STARTED = "started"
    DONE = "done"
    UNDONE = "undone"
    REFUSED = "refused"


class StepWork(Enum):
    """The action that a manager must perform for a reaction before it sends the answer."""

    NOTHING = auto()
    RUN = auto()
    """Do the step's work; then `finish`."""
    UNDO = auto()
    """Compensate the step's work, or the effects that a refusal has left."""


class StepRecord(Kept, frozen=True, kw_only=True):
    """The complete state of one step.

    kind, after, deciding: as in `Do`. The coordinator may ask for them after a restore.
    payload, result: JSON text, kept for as long as the step can be compensated.
    reason: in REFUSING and REFUSED, the reason for the refusal. In DONE, why the result was lost, if it was.
    """

    state: StepState = StepState.UNKNOWN
    kind: str = "step"
    after: tuple[str, ...] = ()
    deciding: int = 1
    payload: bytes | None = None
    result: bytes | None = None
    reason: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Sagas:
    """The open sagas of one cluster: every saga with a number below `floor` has ended, except those in `open`."""

    floor: int = 0
    open: frozenset[int] = frozenset()

    def ended(self, gid: str) -> bool:
        """Whether the saga is known to have ended."""
        parsed = Gid.parse(gid)
        return parsed is not None and self.has_ended(parsed.number)

    def has_ended(self, number: int) -> bool:
        """Like `ended`, for a gid's number."""
        return number < self.floor and number not in self.open

    def merged(self, told: Sagas) -> Sagas:
        """Merges two lists, in either order. A saga that has ended according to one of them has ended for good."""
        earlier, later = (self, told) if self.floor <= told.floor else (told, self)
        still = frozenset(number for number in later.open if number >= earlier.floor or number in earlier.open)
        return Sagas(floor=later.floor, open=still)


class Reaction(Kept, frozen=True, kw_only=True):
    """The effect of a message. `record` is the next record. The module's docstring gives the order of the actions."""

    record: StepRecord
    work: StepWork = StepWork.NOTHING
    answer: Answer | None = None


class StepReply(Enum):
    """The kinds of answer in the table below."""

    LATER = auto()
    DONE = auto()
    """`Done`, with the same result as before."""
    STARTED = auto()
    REFUSAL = auto()
    ACK = auto()


class StepRule(NamedTuple):
    """The right-hand side of a row in a transition table: the next state, the action, and the answer."""

    to: StepState
    work: StepWork
    reply: StepReply


_UNKNOWN, _BEGUN, _REFUSING = StepState.UNKNOWN, StepState.BEGUN, StepState.REFUSING
_STARTED, _DONE, _UNDONE, _REFUSED = StepState.STARTED, StepState.DONE, StepState.UNDONE, StepState.REFUSED
_NOTHING, _RUN, _UNDO = StepWork.NOTHING, StepWork.RUN, StepWork.UNDO

STEP_TRANSITIONS: Final[Mapping[tuple[StepState, type[StepRequest]], StepRule]] = MappingProxyType(
    {
        (_UNKNOWN, Do): StepRule(_BEGUN, _RUN, StepReply.LATER),
        # The step may already be done. The idempotency key prevents a second effect.
        (_BEGUN, Do): StepRule(_BEGUN, _RUN, StepReply.LATER),
        (_REFUSING, Do): StepRule(_REFUSED, _UNDO, StepReply.REFUSAL),
        (_STARTED, Do): StepRule(_STARTED, _NOTHING, StepReply.STARTED),
        (_DONE, Do): StepRule(_DONE, _NOTHING, StepReply.DONE),
        (_UNDONE, Do): StepRule(_UNDONE, _NOTHING, StepReply.REFUSAL),
        (_REFUSED, Do): StepRule(_REFUSED, _NOTHING, StepReply.REFUSAL),
        (_UNKNOWN, Undo): StepRule(_UNDONE, _NOTHING, StepReply.ACK),
        (_BEGUN, Undo): StepRule(_UNDONE, _UNDO, StepReply.ACK),
        (_REFUSING, Undo): StepRule(_UNDONE, _UNDO, StepReply.ACK),
        (_STARTED, Undo): StepRule(_UNDONE, _UNDO, StepReply.ACK),
        (_DONE, Undo): StepRule(_UNDONE, _UNDO, StepReply.ACK),
        (_UNDONE, Undo): StepRule(_UNDONE, _NOTHING, StepReply.ACK),
        (_REFUSED, Undo): StepRule(_REFUSED, _NOTHING, StepReply.ACK),
        (_UNKNOWN, Halt): StepRule(_REFUSED, _NOTHING, StepReply.REFUSAL),
        # Only the work itself can find out whether it is done. A pivot cannot be compensated, so it is retried.
        (_BEGUN, Halt): StepRule(_BEGUN, _RUN, StepReply.LATER),
        (_REFUSING, Halt): StepRule(_REFUSED, _UNDO, StepReply.REFUSAL),
        # The outcome is up to the external party that completes the step.
        (_STARTED, Halt): StepRule(_STARTED, _NOTHING, StepReply.STARTED),
        (_DONE, Halt): StepRule(_DONE, _NOTHING, StepReply.DONE),
        (_UNDONE, Halt): StepRule(_UNDONE, _NOTHING, StepReply.REFUSAL),
        (_REFUSED, Halt): StepRule(_REFUSED, _NOTHING, StepReply.REFUSAL),
    }
)
"""The rule for every state and message. It applies if a record exists, or if the saga has not ended."""

STEP_OF_ENDED_SAGA: Final[Mapping[type[StepRequest], StepRule]] = MappingProxyType(
    {
        Do: StepRule(_UNKNOWN, _NOTHING, StepReply.REFUSAL),
        Undo: StepRule(_UNKNOWN, _NOTHING, StepReply.ACK),
        Halt: StepRule(_UNKNOWN, _NOTHING, StepReply.REFUSAL),
    }
)
"""The rules for a step of an ended saga that has no record. No new record is written.

They also keep a `BEGUN` step of an ended saga from being retried, because an operator has resolved that saga manually.
"""


# ------------------------------------------------------------------------------------------------ the functions


def receive(record: StepRecord, horizon: Horizon, sagas: Sagas, message: StepRequest, stamp: Stamp) -> Reaction:
    """Returns the reaction to `message`, in any state. `horizon` must already have observed `stamp`."""
    gid, branch = message.gid, message.branch
    if type(message) is Do and stamp.epoch < horizon.epoch:
        return Reaction(record=record, answer=StaleEpoch(gid=gid, branch=branch, epoch=horizon.epoch))
    if (record.state is _UNKNOWN or (record.state is _BEGUN and type(message) is not Undo)) and sagas.ended(gid):
        rule = STEP_OF_ENDED_SAGA[type(message)]
        return Reaction(record=record, answer=_answer(rule.reply, replace(record, reason=FORGOTTEN_REASON), message))
    if record.state is _UNKNOWN and type(message) is Undo and message.acknowledged:
        return Reaction(record=record, answer=Contradicted(gid=gid, branch=branch, state=_UNKNOWN.value))
    rule = STEP_TRANSITIONS[record.state, type(message)]
    if rule.to is record.state:
        after = record
    elif rule.to is _BEGUN:
        after = _begun(record, message)
    else:
        reason = (record.reason or HALTED_REASON) if rule.to is _REFUSED else UNDONE_REASON
        after = _ended(record, rule.to, reason)
    return Reaction(record=after, work=rule.work, answer=_answer(rule.reply, after, message))


def finish(
    stored: StepRecord,
    message: StepRequest,
    outcome: Done | Started | Refused | Pending,
    *,
    undo_refused: bool = False,
    may_have_run: bool = False,
) -> Reaction:
    """Returns the reaction to work that has ended with `outcome`.

    stored: the record as it is currently stored.
    outcome: `Pending` means that the outcome is unknown, and the work runs again when the message is retried.
    undo_refused: a refusal leaves effects that must be compensated.
    may_have_run: a refusal may leave effects that nothing compensates. The record says so, because a later `Halt` must
        report that: otherwise the saga would end as a retryable timeout, and the client would run the pivot again.
    """
    if isinstance(outcome, Refused) and isinstance(message, Do) and _may_pass(message, outcome):
        outcome = Pending(gid=outcome.gid, branch=outcome.branch, reason=outcome.reason)
    begun = _begun(stored, message)
    match outcome:
        case Done():
            done = replace(begun, state=_DONE, result=outcome.result, reason=outcome.fault)
            return Reaction(record=done, answer=outcome)
        case Started():
            return Reaction(record=replace(begun, state=_STARTED), answer=outcome)
        case Refused() if undo_refused:
            return Reaction(record=replace(begun, state=_REFUSING, reason=outcome.reason))
        case Refused():
            after = _ended(begun, _REFUSED, _UNCERTAIN + outcome.reason if may_have_run else outcome.reason)
            return Reaction(record=after, answer=_answer(StepReply.REFUSAL, after, message))
        case Pending():
            return Reaction(record=stored, answer=outcome)


def _may_pass(message: Do, refusal: Refused) -> bool:
    """Whether the refusal is transient: the step will be retried, so nothing is recorded."""
    is_defect = refusal.reason == OPERATION_FAILED
    return refusal.retryable or message.kind == "retry" or (message.retry_errors and is_defect)


def to_undo(record: StepRecord, message: StepRequest) -> tuple[bytes, bytes | None]:
    """Returns the payload and the result of a step to compensate, as JSON text. The result is None if unknown.

    Only the coordinator knows the result of a step that was completed externally, so the `Undo` carries that result.
    """
    result = message.result if record.state is _STARTED and isinstance(message, Undo) else record.result
    return record.payload or b"null", result


def not_undone(record: StepRecord, message: StepRequest, reason: str) -> Pending:
    """Returns the answer to `message` after the step's compensation has failed with `reason`."""
    # Unless the coordinator asked for the compensation, it would take the failure for that of the operation.
    # A lock conflict is routine, and keeps its usual form.
    if not isinstance(message, Undo) and reason.partition(":")[0] != LOCKED:
        reason = compensation_failed(record.reason or HALTED_REASON, reason)
    return Pending(gid=message.gid, branch=message.branch, reason=reason)


def _begun(record: StepRecord, message: StepRequest) -> StepRecord:
    if not isinstance(message, Do):
        return replace(record, state=_BEGUN)
    return StepRecord(
        state=_BEGUN, kind=message.kind, after=message.after, deciding=message.deciding, payload=message.payload
    )


def _ended(record: StepRecord, state: StepState, reason: str) -> StepRecord:
    """Returns a final record, without the payload and the result, which only a compensation needs."""
    return replace(record, state=state, payload=None, result=None, reason=reason)


def _answer(reply: StepReply, record: StepRecord, message: StepRequest) -> Answer | None:
    gid, branch = message.gid, message.branch
    match reply:
        case StepReply.LATER:
            return None
        case StepReply.DONE:
            return Done(gid=gid, branch=branch, result=record.result, fault=record.reason)
        case StepReply.STARTED:
            return Started(gid=gid, branch=branch)
        case StepReply.REFUSAL:
            stored = record.reason or UNDONE_REASON
            reason = stored.removeprefix(_UNCERTAIN)
            # A refused `Do` is never retryable, and programs compare its reason with the one that the pivot has raised.
            if reason != stored and type(message) is Halt:
                return Refused(gid=gid, branch=branch, reason=f"{MAY_HAVE_RUN}: {reason}")
            return Refused(gid=gid, branch=branch, reason=reason)
        case StepReply.ACK:
            return Acked(gid=gid, branch=branch)
