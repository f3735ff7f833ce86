"""A model around the production rules of sagas: one saga, its participants, and an adversary.

It is explored like `world.py`, by the same explorer and with the same faults. Messages are lost, duplicated, delayed
and reordered; leaders are deposed without knowing it; and a deadline or an abort request can come at any moment.

A state consists of the saga as the log has evolved it, and each participant's record. It has no epochs: any entry that
a leader could have proposed in an earlier state can still enter the log, and any message that was owed in one can still
arrive. The model therefore allows more than fencing would, and needs no leader's soft state.

The answers that a leader may have received follow from the participant's record, because a participant repeats its
answer on every retry. No clock is needed either: the next due time may arrive at any moment.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import pairwise, product
from typing import NamedTuple

from outlast.coordinator.protocol.base import CommitProtocol
from outlast.coordinator.protocol.effects import Send
from outlast.coordinator.protocol.entries import (
    Begun,
    BranchPlan,
    BranchVote,
    Closing,
    Decided,
    Header,
    Progressed,
    Resolved,
    TransactionEntry,
)
from outlast.coordinator.protocol.invariants import check, check_delta, check_owed
from outlast.coordinator.protocol.messages import (
    Acked,
    Answer,
    Contradicted,
    Do,
    Done,
    Pending,
    Refused,
    Stamp,
    Started,
    StepRequest,
    Undo,
)
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.saga import Saga, deciding
from outlast.coordinator.protocol.transaction import (
    NOTHING_HEARD,
    Decision,
    StepKind,
    Tally,
    Transaction,
    VoteKind,
)
from outlast.participants.rules import step as step_rules
from outlast.participants.rules.branch import Horizon
from outlast.participants.rules.step import Reaction, Sagas, StepRecord, StepState, StepWork

GID = "m-1-1"
STEP, PIVOT, RETRY, WAIT = StepKind
_HEADER = Header(epoch=1, at=1)
_ENDED = Sagas(floor=2**62)
"""What a participant knows that was told that all sagas have ended."""


class Effect(Enum):
    """What has really happened at a participant, whatever its record says."""

    NONE = auto()
    DONE = auto()
    UNDONE = auto()
    DECLINED = auto()
    """Somebody was to complete the step, and has refused."""
    TWICE = auto()
    """It was done although it had been done before."""
    FROM_NOTHING = auto()
    """It was undone although it had never been done."""


class Declined:
    """Somebody refuses the step, which its participant has started."""


class Part(NamedTuple):
    """A participant's side of one step.

    said: the kinds of answers that it, or somebody who was to complete it, has given. told: it knows that the saga has
    ended. lost: its record of the step was destroyed.
    """

    state: StepState = StepState.UNKNOWN
    effect: Effect = Effect.NONE
    said: frozenset[type] = frozenset()
    told: bool = False
    lost: bool = False


Plan = Mapping[str, tuple[StepKind, tuple[str, ...]]]
"""By the name of each branch, its kind and those before it."""


@dataclass(frozen=True)
class SagaScope:
    """What saga there is, and what may happen to it."""

    plan: Plan
    outside: bool = False
    """Whether steps change something outside the participants' databases, so that a crash may come in between."""
    completed: bool = False
    """Whether steps may be completed by somebody later."""
    forgetting: bool = False
    """Whether participants forget steps of the saga when it has ended."""
    losing: bool = False
    """Whether participants lose the record of a step that is logged as done, after its last `Do` has arrived."""
    operator: bool = False
    """Whether an operator ends branches by hand."""
    limited: tuple[str, ...] = ()
    """The steps that may only take so long."""


@dataclass(frozen=True)
class SagaRules:
    """Whatever decides anything. The defaults are production; a variant replaces one."""

    protocol: CommitProtocol = field(default_factory=Saga)
    receive: Callable[[StepRecord, Horizon, Sagas, StepRequest, Stamp], Reaction] = step_rules.receive
    finish: Callable[..., Reaction] = step_rules.finish
    prunes_early: bool = False
    """Whether a participant forgets a step before it knows that the saga has ended."""
    sends_early: bool = False
    """Whether a leader sends what follows a step as soon as it hears that this is done."""


class History:
    """All states of the saga up to today's, and what has followed from them, in whatever order they came."""

    def __init__(
        self, number: int, past: frozenset[Transaction], txn: Transaction, violations: tuple[str, ...]
    ) -> None:
        self.number = number
        self.past = past
        self.txn = txn
        self.violations = violations
        self.sent: tuple[StepRequest, ...] = ()
        self.owed: frozenset[StepRequest] = frozenset()


StateId = tuple[int, ...]
"""The history's number, then each participant's."""


class SagaWorld:
    """All states of one scope under one set of rules, made as they are asked for."""

    def __init__(self, scope: SagaScope, rules: SagaRules | None = None) -> None:
        self.scope = scope
        self.rules = rules if rules is not None else SagaRules()
        self.names = [name for name, (kind, _) in scope.plan.items() if kind is not WAIT]
        self.after = {name: before(scope.plan, name) for name in self.names}
        self.logs: list[History] = []
        self._numbers: dict[tuple[frozenset[Transaction], Transaction], int] = {}
        self.parts: list[Part] = []
        self._part_numbers: dict[Part, int] = {}
        self._proposed: dict[object, tuple[tuple[TransactionEntry, str, bool], ...]] = {}

    def __enter__(self) -> SagaWorld:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    # -------------------------------------------------------------------------------------------- states

    def initial(self) -> StateId:
        """The saga has begun, and nobody has heard of it."""
        plans = tuple(
            BranchPlan(
                name=name,
                participant="" if kind is WAIT else name,
                payload=b"1",
                kind=kind,
                after=after,
                for_ms=1 if kind is WAIT or name in self.scope.limited else None,
            )
            for name, (kind, after) in self.scope.plan.items()
        )
        begun = Begun(gid=GID, protocol="saga", branches=plans, timeout_ms=5)
        txn = self.rules.protocol.evolve(None, begun, _HEADER)
        assert txn is not None
        silent = self._part(Part())
        return (self._history(frozenset(), txn, ()).number, *[silent] * len(self.names))

    def successors(self, state: StateId) -> Iterator[tuple[StateId, bool]]:
        """Every state that one step leads to, and whether the step is a helpful one."""
        for _, after, helpful in self._moves(state):
            yield after, helpful

    def settled(self, state: StateId) -> bool:
        """The saga has ended."""
        return self.logs[state[0]].txn.ended_at is not None

    def outline(self, state: StateId) -> object:
        """The state itself: nothing in it is beside the point."""
        return state

    def tell(self, path: list[StateId]) -> list[str]:
        """A path as a conversation."""
        lines = []
        for known, wanted in pairwise(path):
            lines.append(next(line for line, after, _ in self._moves(known) if after == wanted))
        return [*lines, *(f"!! {violation}" for violation in dict.fromkeys(self.violations(path[-1])))]

    def _part(self, part: Part) -> int:
        number = self._part_numbers.setdefault(part, len(self.parts))
        if number == len(self.parts):
            self.parts.append(part)
        return number

    def _history(self, past: frozenset[Transaction], txn: Transaction, violations: tuple[str, ...]) -> History:
        past |= {txn}
        number = self._numbers.setdefault((past, txn), len(self.logs))
        if number < len(self.logs):
            return self.logs[number]
        owed = self.rules.protocol.owed(txn)
        history = History(number, past, txn, (*violations, *check(txn), *check_owed(txn, owed)))
        sent = {message: None for each in past for message in self._messages(each)}
        history.sent, history.owed = tuple(sent), frozenset(self._messages(txn))
        asked = {message.branch for message in sent if isinstance(message, Do)}
        for message in sent:
            if isinstance(message, Undo) and message.branch not in asked and not self.rules.sends_early:
                history.violations += (f"{message.branch} is to undo what it was never asked to do",)
        self.logs.append(history)
        return history

    def _messages(self, txn: Transaction) -> Iterator[StepRequest]:
        for effect in self.rules.protocol.owed(txn):
            if isinstance(effect, Send):
                assert isinstance(effect.message, StepRequest)
                yield effect.message

    # -------------------------------------------------------------------------------------------- steps

    def _moves(self, state: StateId) -> Iterator[tuple[str, StateId, bool]]:
        history, parts = self.logs[state[0]], [self.parts[number] for number in state[1:]]
        for entry, line, helpful in self._proposals(history, tuple(parts)):
            after = self.rules.protocol.evolve(history.txn, entry, _HEADER)
            if after is not None and after is not history.txn:
                found = tuple(check_delta(history.txn, after))
                yield line, (self._history(history.past, after, found).number, *state[1:]), helpful
        for message in self._under_way(history, parts):
            position = self.names.index(message.branch)
            for told, part in self._delivered(parts[position], message):
                line = f"{message.branch} receives {type(message).__name__.lower()}, {told}"
                yield line, self._with(state, position, part), message in history.owed
        for position, (name, part) in enumerate(zip(self.names, parts, strict=True)):
            for told, after_it, helpful in self._alone(history, self.scope.plan[name][0], part):
                yield f"{name} {told}", self._with(state, position, after_it), helpful
            is_logged = any(each.name == name and each.vote is VoteKind.DONE for each in history.txn.branches)
            if self.scope.losing and is_logged and part.state is StepState.DONE:
                lost = part._replace(state=StepState.UNKNOWN, lost=True)
                yield f"{name} loses its record", self._with(state, position, lost), False

    def _with(self, state: StateId, position: int, part: Part) -> StateId:
        return (*state[: position + 1], self._part(part), *state[position + 2 :])

    def _under_way(self, history: History, parts: list[Part]) -> Iterator[StepRequest]:
        yield from history.sent
        if self.rules.sends_early and history.txn.ended_at is None:
            known = {name for name, part in zip(self.names, parts, strict=True) if Done in part.said}
            for txn in history.past:
                if txn.decision is None:
                    branches = tuple(
                        replace(branch, vote=VoteKind.DONE) if branch.name in known else branch
                        for branch in txn.branches
                    )
                    yield from self._messages(replace(txn, branches=branches))

    def _delivered(self, part: Part, message: StepRequest) -> Iterator[tuple[str, Part]]:
        """What may come of a message. The record says what is done, and `effect` what really happens."""
        if part.lost and isinstance(message, Do):
            return
        record = StepRecord(state=part.state, kind=str(self.scope.plan[message.branch][0]))
        sagas = _ENDED if part.told else Sagas()
        reaction = self.rules.receive(record, Horizon(), sagas, message, Stamp(epoch=1))
        if reaction.work is StepWork.NOTHING:
            yield _answered(part, reaction, part.effect)
        elif reaction.work is StepWork.UNDO:
            yield _answered(part, reaction, self._undone(part))
        else:
            yield from self._worked(part, reaction.record, message)

    def _worked(self, part: Part, record: StepRecord, message: StepRequest) -> Iterator[tuple[str, Part]]:
        if part.effect in (Effect.NONE, Effect.DECLINED):
            done = Effect.DONE
        else:
            done = part.effect if self.scope.outside and part.effect is Effect.DONE else Effect.TWICE
        stored = record if self.scope.outside else StepRecord(state=part.state)
        if self.scope.outside:
            yield "and crashes before its work", part._replace(state=StepState.BEGUN)
            yield "and crashes after its work", part._replace(state=StepState.BEGUN, effect=done)
        outcomes: list[Answer] = [Done(gid=GID, branch=message.branch)]
        if part.effect is not Effect.DONE:  # a service that has done it says so to whoever repeats the key
            outcomes.append(Refused(gid=GID, branch=message.branch, reason="-"))
            if self.scope.completed and isinstance(message, Do):
                outcomes.append(Started(gid=GID, branch=message.branch))
        for outcome in outcomes:
            reaction = self.rules.finish(stored, message, outcome)
            if not isinstance(reaction.answer, Pending):
                yield _answered(part, reaction, done if isinstance(outcome, Done) else part.effect)

    def _undone(self, part: Part) -> Effect:
        if part.effect is Effect.DONE:
            return Effect.UNDONE
        if part.state in (StepState.BEGUN, StepState.STARTED) and part.effect in (Effect.NONE, Effect.DECLINED):
            return Effect.NONE  # nobody can know whether there is something to undo
        return Effect.FROM_NOTHING

    def _alone(self, history: History, kind: StepKind, part: Part) -> Iterator[tuple[str, Part, bool]]:
        if part.state is StepState.STARTED and part.effect is Effect.NONE:
            yield "is completed", part._replace(effect=Effect.DONE), True
            if kind is not RETRY:
                yield "is declined", part._replace(effect=Effect.DECLINED, said=part.said | {Declined}), True
        if self.scope.forgetting:
            if history.txn.ended_at is not None:
                yield "is told that the saga has ended", part._replace(told=True), False
            if part.told or (self.rules.prunes_early and part.state in (StepState.UNDONE, StepState.REFUSED)):
                yield "forgets its step", part._replace(state=StepState.UNKNOWN), False

    # -------------------------------------------------------------------------------------------- proposals

    def _proposals(self, history: History, parts: tuple[Part, ...]) -> Iterator[tuple[TransactionEntry, str, bool]]:
        """Every entry that may come next, what its leader knows, and whether it is today's and in nobody's favour."""
        answers = tuple(part.said for part in parts)
        yield from self._proposed_over(history.txn, answers, today=True)
        for txn in history.past - {history.txn}:
            yield from self._proposed_over(txn, answers, today=False)
        for name, part in zip(self.names, parts, strict=True):
            if part.state is StepState.STARTED and part.effect is Effect.DONE:
                completed = Progressed(gid=GID, votes=(BranchVote(branch=name, vote=VoteKind.DONE),))
                yield completed, f"somebody says that {name} is done; it is logged at once", True
        for branch in history.txn.branches:
            if branch.contradiction is not None:
                entry = Resolved(gid=GID, branch=branch.name, outcome=Decision.ABORT)
                yield entry, f"an operator sees the alarm, and resolves {branch.name}", True
        if self.scope.operator:
            for name, outcome in product(self.scope.plan, Decision):
                entry = Resolved(gid=GID, branch=name, outcome=outcome)
                yield entry, f"an operator resolves {name}: {outcome}", False

    def _proposed_over(
        self, txn: Transaction, answers: tuple[frozenset[type], ...], *, today: bool
    ) -> tuple[tuple[TransactionEntry, str, bool], ...]:
        known = self._proposed.get((txn, answers, today))
        if known is None:
            found: dict[TransactionEntry, tuple[str, bool]] = {}
            for tally, expired in product(self._tallies(txn, answers), (False, True)):
                proposed = self.rules.protocol.decide(txn, tally, expired=expired)
                if proposed is None:
                    continue
                proposed = _without_reasons(proposed)
                if proposed not in found or not found[proposed][1]:
                    helpful = today and tally.abort_reason is None
                    found[proposed] = (_told(tally, proposed, expired=expired), helpful)
            known = tuple((proposed, line, helpful) for proposed, (line, helpful) in found.items())
            self._proposed[txn, answers, today] = known
        return known

    def _tallies(self, txn: Transaction, answers: tuple[frozenset[type], ...]) -> Iterator[Tally]:
        """Every tally that can be made of these answers, without what the saga knows already."""
        possible: list[list[Answer | None]] = []
        for name, kinds in zip(self.names, answers, strict=True):
            vote = next(branch.vote for branch in txn.branches if branch.name == name)
            heard: list[Answer | None] = [None]
            refusal = Refused(gid=GID, branch=name, reason="-")
            if txn.decision is Decision.ABORT:
                heard += [Acked(gid=GID, branch=name)] if Acked in kinds and vote is not VoteKind.UNDONE else []
                heard += [Contradicted(gid=GID, branch=name, state="unknown")] if Contradicted in kinds else []
            elif vote is None:
                heard += [Done(gid=GID, branch=name)] if Done in kinds else []
                heard += [refusal] if Refused in kinds else []
                heard += [replace(refusal, started=True)] if Declined in kinds else []
            possible.append(heard)
        for said in product(*possible):
            tally = NOTHING_HEARD
            for answer in said:
                tally = tally if answer is None else tally.heard(answer)
            yield tally
            if txn.decision is None:
                yield tally.asked_to_abort("cancelled")

    # -------------------------------------------------------------------------------------------- what must hold

    def violations(self, state: StateId) -> list[str]:
        """What is wrong with this state, in words; empty when all is well."""
        history = self.logs[state[0]]
        txn, found = history.txn, list(history.violations)
        if txn.ended_at is None:
            answers = tuple(self.parts[number].said for number in state[1:])
            for proposed, _, _ in self._proposed_over(txn, answers, today=True):
                if self.rules.protocol.evolve(txn, proposed, _HEADER) is txn:
                    found.append(f"a leader proposes for ever what changes nothing: {proposed}")
        for name, number in zip(self.names, state[1:], strict=True):
            if Contradicted in self.parts[number].said and not self.parts[number].lost:
                found.append(f"{name} raises a false alarm")
        by_hand = {branch.name for branch in txn.branches if branch.resolved is not None}
        effects = {name: self.parts[number].effect for name, number in zip(self.names, state[1:], strict=True)}
        decides = {branch.name for branch in deciding(txn)}
        for name, effect in effects.items():
            if effect is Effect.TWICE:
                found.append(f"{name} is done twice")
            if effect is Effect.FROM_NOTHING:
                found.append(f"{name} undoes what was never done")
            if by_hand:
                continue  # what an operator says may be wrong
            over = txn.ended_at is not None
            if txn.decision is Decision.COMMIT and effect is not Effect.DONE and (over or name in decides):
                found.append(f"the saga is committed, and {name} is not done")
            if txn.decision is Decision.ABORT and effect is Effect.DONE:
                if self.scope.plan[name][0] is not STEP:
                    found.append(f"the saga is to be undone, and {name}, which cannot be undone, is done")
                elif over:
                    found.append(f"the saga is undone, and {name} remains")
            if txn.decision is Decision.ABORT and over and effect is Effect.DECLINED:
                found.append(f"the saga is undone, and what {name} had started remains")
            if effect is Effect.DONE:
                early = [other for other in self.after[name] if effects.get(other) is Effect.UNDONE]
                found += [f"{other} is undone before {name}, which came after it" for other in early]
        return found


def before(plan: Plan, name: str) -> set[str]:
    """All that comes before a branch, directly or not."""
    found = set(plan[name][1])
    return found.union(*(before(plan, other) for other in found))


def _without_reasons(entry: TransactionEntry) -> TransactionEntry:
    """No rule reads them, and each would make states of its own."""
    if isinstance(entry, Closing):
        return replace(entry, reason="-")
    if isinstance(entry, Decided):
        votes = tuple(replace(vote, reason=None) for vote in entry.votes)
        return replace(entry, reason=None, retryable=False, votes=votes)
    return entry


def _answered(part: Part, reaction: Reaction, effect: Effect) -> tuple[str, Part]:
    state, answer = reaction.record.state, type(reaction.answer)
    after = part._replace(state=state, effect=effect, said=part.said | {answer})
    return f"answers {answer.__name__.lower()} and is {state.value}", after


def _told(tally: Tally, proposed: TransactionEntry, *, expired: bool) -> str:
    heard = [f"{name} is done" for name in tally.steps]
    heard += [f"{name} has refused" for name in tally.votes] + [f"{name} is undone" for name in sorted(tally.acked)]
    heard += ["somebody cancels"] if tally.abort_reason else []
    heard += ["the next date has come"] if expired else []
    what = f"{type(proposed).__name__.lower()} {getattr(proposed, 'decision', '')}".strip()
    return f"a leader knows: {', '.join(heard) or 'nothing'}; it logs {what}"
