"""The resource manager's side of two-phase commit, as a pure state machine for one branch: no I/O and no clock.

A branch without a record is `UNKNOWN`. A prepare starts its work (`WORKING`). The work ends in a vote, which is
recorded as `PREPARED`, `READ_ONLY`, or `ABORTED` for a refusal. A prepared branch waits for the decision, however long
that takes. Before its vote, a branch may abort unilaterally (`walk_away`). `COMMITTED`, `ABORTED` and `READ_ONLY`
records are kept only to answer retries. The first is called a done row, and the other two are called tombstones.

    UNKNOWN --prepare--> WORKING --vote--> PREPARED --commit--> COMMITTED
       |                    |                  '------abort---> ABORTED
       |                    |--vote--> READ_ONLY
       |                    |--refusal--> ABORTED
       |                    '--abort or walk_away--> FENCED --the work ends, whatever its vote--> ABORTED
       '--abort or walk_away--> ABORTED

For each message that arrives, a manager calls:

    horizon = observe(horizon, message.gid, stamp)            # one horizon per cluster
    transition = receive(branch, horizon, message, stamp)     # `branch` is BranchRecord() if there is no record

Then, in this order, the manager does `transition.work`, makes `transition.branch` and `horizon` durable, and sends
`transition.answer`. `Work.RUN` starts the branch's work. When that work has ended, `finish(branch, vote)` returns the
next transition, whose answer is the vote. An answer of None (`Work.JOIN`, `Work.FENCE`) means that the manager must
wait for the running work, and then call `receive` with the same message again.

These durability rules apply:

- Before a `Prepared` vote is sent, the branch's effects and the `PREPARED` record must be able to survive a crash.
- Before a commit is acknowledged, the effects must be visible and the `COMMITTED` record durable.
- Before an abort is acknowledged, the `ABORTED` record must be durable, and no work that could still prepare may be
  running.
- Before a `Refused` vote is sent, the `ABORTED` record must be durable. The coordinator sends nothing more to a branch
  that has refused, so if a delayed duplicate of the prepare ran, its locks would never be released.
- A `ReadOnly` vote needs nothing durable. Its record only avoids running the work again.
- A record may be pruned only together with storing the horizon whose floor allows it. If the record were gone and the
  floor lost, a delayed prepare would run.

`WORKING` and `FENCED` are never durable, because running work does not survive a crash (`crashed`).

An abort marked `acknowledged` refers to a reservation for which this participant has voted yes. If there is no record
above the floor, the record was lost and the reservation cannot be cancelled. The answer is then `Contradicted`, as it
is for a commit without a record.

The horizon summarizes all messages from one cluster: the highest epoch, and the floor, which is the gid number below
which every transaction has ended. Epochs fence only prepares. A commit or an abort is valid from any leader.
"""

from collections.abc import Callable, Mapping
from dataclasses import Field, fields, make_dataclass
from enum import Enum, auto
from types import MappingProxyType
from typing import Any, ClassVar, Final, NamedTuple

from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Answer,
    Commit,
    Contradicted,
    Gid,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    Request,
    StaleEpoch,
    Stamp,
    Vote,
)
from outlast.coordinator.protocol.record import Record, replace

ABORTED_REASON: Final = "aborted"
"""The reason for refusing a prepare after an abort, if no more specific reason is known."""

FORGOTTEN_REASON: Final = "ended"
"""The reason for refusing a prepare below the floor: its transaction has ended."""


class Kept(Record, frozen=True, kw_only=True):
    """Base class of the records that participants keep. Custom managers may treat them as dataclasses."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    def __init_subclass__(cls) -> None:
        cls.__dataclass_fields__ = {each.name: each for each in fields(make_dataclass("_", cls.__annotations__))}


class State(Enum):
    """The state of a branch. The values are stored, and appear in answers."""

    __hash__ = object.__hash__  # Enum's own hash is slow, and every message looks up a rule

    UNKNOWN = "unknown"
    WORKING = "working"
    FENCED = "fenced"
    PREPARED = "prepared"
    COMMITTED = "committed"
    ABORTED = "aborted"
    READ_ONLY = "read_only"


class Work(Enum):
    """The action that a manager must perform for a transition before it sends the answer."""

    NOTHING = auto()
    RUN = auto()
    """Run the branch's work; then `finish`."""
    JOIN = auto()
    """The work is already running: wait for it to end, then receive this message again."""
    FENCE = auto()
    """The running work must not prepare: stop it if possible, wait for it to end, then receive this message again."""
    APPLY = auto()
    """Make the prepared effects visible, and release their locks."""
    UNDO = auto()
    """Discard the prepared effects, and release their locks."""


class BranchRecord(Kept, frozen=True, kw_only=True):
    """The complete state of one branch.

    result: the result sent with the vote, as JSON text. Used in PREPARED, COMMITTED and READ_ONLY.
    reason, retryable: the details of the refusal. Used in ABORTED and FENCED. A PREPARED reservation with a reason has
        failed, and may have left external effects: see `CUT_SHORT`.
    reserved: the effects are a TCC reservation, and already visible. `Work.APPLY` confirms the reservation and
        `Work.UNDO` cancels it. Used in WORKING and PREPARED.
    """

    state: State = State.UNKNOWN
    result: bytes | None = None
    reason: str | None = None
    retryable: bool = False
    reserved: bool = False


class Horizon(Kept, frozen=True, kw_only=True):
    """The highest epoch and floor seen in the messages of one cluster. Neither ever decreases."""

    epoch: int = 0
    floor: int = 0
    """A gid's `number`. Every transaction below it that involves this participant has ended."""


class Transition(Kept, frozen=True, kw_only=True):
    """The effect of a message. `branch` is the next record. The module's docstring gives the order of the actions."""

    branch: BranchRecord
    work: Work = Work.NOTHING
    answer: Answer | None = None


class Rule(NamedTuple):
    """The right-hand side of a row in a transition table: the next state, the action, and the answer."""

    to: State
    work: Work
    answer: Callable[[BranchRecord, Request], Answer | None]


def _later(branch: BranchRecord, message: Request) -> None:
    """Gives no answer yet, because the branch's work is running."""


def _vote(branch: BranchRecord, message: Request) -> Answer:
    return Prepared(gid=message.gid, branch=message.branch, result=branch.result, reserved=branch.reserved)


def _read_only(branch: BranchRecord, message: Request) -> Answer:
    return ReadOnly(gid=message.gid, branch=message.branch, result=branch.result)


def _refusal(branch: BranchRecord, message: Request) -> Answer:
    reason = branch.reason or ABORTED_REASON
    return Refused(gid=message.gid, branch=message.branch, reason=reason, retryable=branch.retryable)


def _ack(branch: BranchRecord, message: Request) -> Answer:  # noqa: ARG001
    return Acked(gid=message.gid, branch=message.branch)


def _contradiction(branch: BranchRecord, message: Request) -> Answer:
    # A fenced branch can only end aborted. "fenced" is an internal state, not one of the protocol.
    state = ABORTED if branch.state is FENCED else branch.state
    return Contradicted(gid=message.gid, branch=message.branch, state=state.value)


UNKNOWN, WORKING, FENCED, PREPARED = State.UNKNOWN, State.WORKING, State.FENCED, State.PREPARED
COMMITTED, ABORTED, READ_ONLY = State.COMMITTED, State.ABORTED, State.READ_ONLY

TRANSITIONS: Final[Mapping[tuple[State, type[Request]], Rule]] = MappingProxyType(
    {
        (UNKNOWN, Prepare): Rule(WORKING, Work.RUN, _later),
        (WORKING, Prepare): Rule(WORKING, Work.JOIN, _later),
        (FENCED, Prepare): Rule(FENCED, Work.FENCE, _later),
        (PREPARED, Prepare): Rule(PREPARED, Work.NOTHING, _vote),
        # The branch did vote yes. A refusal would let a coordinator that has lost the vote abort the other branches.
        (COMMITTED, Prepare): Rule(COMMITTED, Work.NOTHING, _vote),
        (ABORTED, Prepare): Rule(ABORTED, Work.NOTHING, _refusal),
        (READ_ONLY, Prepare): Rule(READ_ONLY, Work.NOTHING, _read_only),
        (UNKNOWN, Commit): Rule(UNKNOWN, Work.NOTHING, _contradiction),
        (WORKING, Commit): Rule(WORKING, Work.NOTHING, _contradiction),
        (FENCED, Commit): Rule(FENCED, Work.NOTHING, _contradiction),
        (PREPARED, Commit): Rule(COMMITTED, Work.APPLY, _ack),
        (COMMITTED, Commit): Rule(COMMITTED, Work.NOTHING, _ack),
        (ABORTED, Commit): Rule(ABORTED, Work.NOTHING, _contradiction),
        # No commit is expected here, but there is nothing to make visible, so acknowledging it is correct.
        (READ_ONLY, Commit): Rule(READ_ONLY, Work.NOTHING, _ack),
        (UNKNOWN, Abort): Rule(ABORTED, Work.NOTHING, _ack),
        (WORKING, Abort): Rule(FENCED, Work.FENCE, _later),
        (FENCED, Abort): Rule(FENCED, Work.FENCE, _later),
        (PREPARED, Abort): Rule(ABORTED, Work.UNDO, _ack),
        (COMMITTED, Abort): Rule(COMMITTED, Work.NOTHING, _contradiction),
        (ABORTED, Abort): Rule(ABORTED, Work.NOTHING, _ack),
        # A leader that never saw the vote aborts this branch too; from now on its prepare is refused.
        (READ_ONLY, Abort): Rule(ABORTED, Work.NOTHING, _ack),
    }
)
"""The rule for every state and message. It applies if a record exists, or if the gid is not below the floor."""

BELOW_FLOOR: Final[Mapping[type[Request], Rule]] = MappingProxyType(
    {
        Prepare: Rule(UNKNOWN, Work.NOTHING, _refusal),
        # The transaction has ended, so this branch has acknowledged its decision, and the record was pruned.
        Commit: Rule(UNKNOWN, Work.NOTHING, _ack),
        Abort: Rule(UNKNOWN, Work.NOTHING, _ack),
    }
)
"""The rules for a branch without a record below the floor, where no new record is ever written."""

MISSING_RESERVATION: Final = Rule(UNKNOWN, Work.NOTHING, _contradiction)
"""The answer to an acknowledged abort without a record. No tombstone is stored: it would acknowledge the retry."""

CUT_SHORT: Final = BranchRecord(state=PREPARED, reason="cut_short", retryable=True, reserved=True)
"""The record stored before the work of a reservation that may leave external effects.

A `Prepared` vote clears the reason. If the work fails or its outcome is unknown, the rules in `FAILED` apply.
"""

FAILED: Final[Mapping[type[Request], Rule]] = MappingProxyType(
    {
        # The work is not retried: an external service may replay its earlier success even after a cancellation.
        Prepare: Rule(ABORTED, Work.UNDO, _refusal),
        Commit: Rule(PREPARED, Work.NOTHING, _contradiction),
        Abort: Rule(ABORTED, Work.UNDO, _ack),
    }
)
"""The rules for a reservation whose record has a reason. It has never voted, and is cancelled before it refuses."""


# ------------------------------------------------------------------------------------------------ the functions


def observe(horizon: Horizon, gid: str, stamp: Stamp) -> Horizon:
    """Returns the horizon updated with a message about `gid`. A floor from another cluster is ignored."""
    told = None if stamp.floor is None else Gid.number_in(gid.rsplit("-", 2)[0], stamp.floor)
    if stamp.epoch <= horizon.epoch and (told is None or told <= horizon.floor):
        return horizon
    return Horizon(epoch=max(horizon.epoch, stamp.epoch), floor=max(horizon.floor, told or 0))


def below_floor(gid: str, horizon: Horizon) -> bool:
    """Whether the transaction is known to have ended. `horizon` must belong to the gid's own cluster."""
    parsed = Gid.parse(gid)
    return parsed is not None and parsed.number < horizon.floor


def receive(branch: BranchRecord, horizon: Horizon, message: Request, stamp: Stamp) -> Transition:
    """Returns the transition for `message`, in any state. `horizon` must already have observed `stamp`."""
    if type(message) is Prepare and stamp.epoch < horizon.epoch:
        return Transition(branch=branch, answer=StaleEpoch(gid=message.gid, branch=message.branch, epoch=horizon.epoch))
    if branch.state is UNKNOWN and below_floor(message.gid, horizon):
        return _follow(BELOW_FLOOR[type(message)], replace(branch, reason=FORGOTTEN_REASON), message)
    if type(message) is Abort and message.acknowledged and branch.state is UNKNOWN:
        return _follow(MISSING_RESERVATION, branch, message)
    if branch.state is PREPARED and branch.reason is not None:
        return _follow(FAILED[type(message)], branch, message)
    return _follow(TRANSITIONS[branch.state, type(message)], branch, message)


def may_prepare(branch: BranchRecord, gid: str, horizon: Horizon) -> bool:
    """Whether an application may prepare a branch on its own connection, without a prepare message.

    If the branch has a record or is below the floor, it has been fenced or has ended, and the application is too late.
    The database must enforce this inside the preparing transaction, by inserting the record as a row.
    """
    return branch.state is UNKNOWN and not below_floor(gid, horizon)


def _follow(rule: Rule, branch: BranchRecord, message: Request) -> Transition:
    state = rule.to
    if state is branch.state:
        after = branch if state is not UNKNOWN else BranchRecord()
    elif state is COMMITTED:
        after = BranchRecord(state=state, result=branch.result)
    elif rule.answer is _refusal:
        after = BranchRecord(state=state, reason=branch.reason, retryable=branch.retryable)
    else:
        after = BranchRecord(state=state)
    return Transition(branch=after, work=rule.work, answer=rule.answer(branch, message))


def finish(branch: BranchRecord, vote: Vote) -> Transition:
    """Returns the transition for work that has ended with `vote`. An unexpected vote changes nothing.

    A fenced branch is aborted whatever its vote. The transition has `Work.UNDO` if there are effects to discard.
    """
    if branch.state is FENCED:
        return Transition(
            branch=replace(branch, state=ABORTED, reserved=False),
            work=Work.UNDO if isinstance(vote, Prepared) else Work.NOTHING,
            answer=_refusal(branch, Prepare(gid=vote.gid, branch=vote.branch, payload=b"")),
        )
    if branch.state is not WORKING:
        return Transition(branch=branch)
    if isinstance(vote, Prepared):
        after = BranchRecord(state=PREPARED, result=vote.result, reserved=branch.reserved)
    elif isinstance(vote, ReadOnly):
        after = BranchRecord(state=READ_ONLY, result=vote.result)
    else:
        after = BranchRecord(state=ABORTED, reason=vote.reason, retryable=vote.retryable)
    return Transition(branch=after, answer=vote)


def walk_away(branch: BranchRecord, reason: str, *, retryable: bool = False) -> Transition:
    """Aborts the branch unilaterally, which a participant may do until it votes. After the vote, nothing changes.

    Running work is fenced first, as for an abort. `finish` then leaves a tombstone with this reason.
    """
    match branch.state:
        case State.UNKNOWN:
            return Transition(branch=BranchRecord(state=ABORTED, reason=reason, retryable=retryable))
        case State.WORKING:
            return Transition(branch=BranchRecord(state=FENCED, reason=reason, retryable=retryable), work=Work.FENCE)
        case _:
            return Transition(branch=branch)


def crashed(branch: BranchRecord) -> BranchRecord:
    """Returns the record as a restarted participant finds it: running work has vanished, and durable records remain."""
    return BranchRecord() if branch.state in (WORKING, FENCED) else branch


def reported_state(branch: BranchRecord) -> State:
    """Returns the state to report to a restored cluster, which takes `PREPARED` for a yes vote.

    A `PREPARED` record with a reason has not voted yes, so the lost cluster cannot have committed its transaction.
    """
    return ABORTED if branch.state is PREPARED and branch.reason is not None else branch.state


def prunable(branch: BranchRecord, gid: str, horizon: Horizon) -> bool:
    """Whether the record may be pruned: only below the floor, never by age, and never while prepared or running."""
    return branch.state in (COMMITTED, ABORTED, READ_ONLY) and below_floor(gid, horizon)
