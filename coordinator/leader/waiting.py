"""Pure functions that list what an unfinished transaction is waiting for, branch by branch.

Only the leader can compute this, because votes and acknowledgements are soft state.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from ..protocol.effects import Send
from ..protocol.messages import Done, ReadOnly, Refused, Undo
from ..protocol.registry import PROTOCOLS, owed_branches
from ..protocol.transaction import Branch, Decision, StepKind, Tally, Transaction
from .delivery.queues import ParticipantStatus


class Awaited(StrEnum):
    """The kinds of things that a transaction can wait for.

    The last four apply to sagas. STEP is a step to be done, or the answer whether the pivot is done. UNDO is a
    compensation. COMPLETION is a started step that someone must complete. DATE is the end of a wait.
    """

    VOTE = "vote"
    ACK = "ack"
    OPERATOR = "operator"
    APPLICATION = "application"
    STEP = "step"
    UNDO = "undo"
    COMPLETION = "completion"
    DATE = "date"


@dataclass(frozen=True, slots=True, kw_only=True)
class Delay:
    """Why a saga step has not been done or compensated yet.

    trouble: the participant's last answer, or why it is unreachable.
    since: when the message was first sent, in milliseconds since 1970. A new leader does not know that time, and uses
        the time of the decision, or of its takeover if the saga is undecided.
    tries: how many attempts by this leader the participant has answered without success.
    stuck: the step or compensation must succeed, but has been failing for `stuck_after_s`, so it needs an operator.
    """

    trouble: str | None = None
    since: int | None = None
    tries: int = 0
    stuck: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Waiting:
    """One thing that a transaction is waiting for. There is no branch when it waits for the application.

    trouble: why the last request to the participant failed, or the state that contradicts the decision.
    down_since: when the participant stopped answering, in milliseconds since 1970; None while it answers.
    until: when a wait ends or a step times out, in milliseconds since 1970.
    delay: the details for a saga step.
    """

    awaited: Awaited
    branch: str | None = None
    participant: str | None = None
    trouble: str | None = None
    down_since: int | None = None
    until: int | None = None
    delay: Delay = Delay()


def waiting_for(
    txn: Transaction,
    tally: Tally,
    status_of: Callable[[str], ParticipantStatus | None],
    trouble_of: Callable[[Branch], str | None],
) -> tuple[Waiting, ...]:
    """What the transaction is waiting for; empty if it waits only for the log.

    status_of: returns a participant's status.
    trouble_of: returns why a branch has not carried out the decision, such as a failing TCC confirm.
    """
    if txn.ended_at is not None:
        return ()
    if txn.active:
        return (Waiting(awaited=Awaited.APPLICATION),)
    found = []
    owed = owed_branches(txn)
    for branch in txn.branches:
        if txn.decision is None:
            if branch.name in tally.votes:
                continue
            awaited, trouble = Awaited.VOTE, None
        else:
            if branch.name not in owed or branch.name in tally.acked:
                continue
            trouble = branch.contradiction or tally.contradictions.get(branch.name)
            awaited = Awaited.ACK if trouble is None else Awaited.OPERATOR
            trouble = trouble or trouble_of(branch)
        status = status_of(branch.participant)
        found.append(
            Waiting(
                awaited=awaited,
                branch=branch.name,
                participant=branch.participant,
                trouble=trouble if trouble is not None or status is None else status.trouble,
                down_since=None if status is None else status.down_since,
            )
        )
    return tuple(found)


def saga_waits_for(
    txn: Transaction,
    tally: Tally,
    status_of: Callable[[str], ParticipantStatus | None],
    delay_of: Callable[[Branch], Delay],
) -> tuple[Waiting, ...]:
    """Like `waiting_for`, for a saga. delay_of: returns why a branch has not answered."""
    found = []
    answered = tally.votes.keys() | {name for name, step in tally.steps.items() if type(step) is Done}
    owed = {effect.message.branch: effect for effect in PROTOCOLS[txn.protocol].owed(txn) if isinstance(effect, Send)}
    for branch in txn.branches:
        if branch.kind is StepKind.WAIT:
            if branch.vote is None and branch.due_at is not None and txn.decision is not Decision.ABORT:
                found.append(Waiting(awaited=Awaited.DATE, branch=branch.name, until=branch.due_at))
        elif branch.name in owed:
            awaited = Awaited.UNDO if type(owed[branch.name].message) is Undo else Awaited.STEP
            if branch.name in (tally.acked if awaited is Awaited.UNDO else answered):
                continue
            if awaited is Awaited.STEP and branch.name in tally.steps:
                awaited = Awaited.COMPLETION
            status = status_of(branch.participant)
            delay = delay_of(branch)
            claimed = branch.contradiction or tally.contradictions.get(branch.name)
            found.append(
                Waiting(
                    awaited=awaited if claimed is None else Awaited.OPERATOR,
                    branch=branch.name,
                    participant=branch.participant,
                    trouble=claimed or delay.trouble,
                    down_since=None if status is None else status.down_since,
                    until=owed[branch.name].expires_at,
                    delay=delay,
                )
            )
    return tuple(found)


def in_doubt(txn: Transaction, tally: Tally) -> tuple[str, ...]:
    """Participants, once per branch, that hold a prepared branch, or may, and have not acknowledged the decision."""
    if txn.ended_at is not None or txn.active:
        return ()
    if txn.decision is None:
        return tuple(
            branch.participant
            for branch in txn.branches
            if not isinstance(tally.votes.get(branch.name), ReadOnly | Refused)
        )
    owed = owed_branches(txn)
    return tuple(
        branch.participant for branch in txn.branches if branch.name in owed and branch.name not in tally.acked
    )
