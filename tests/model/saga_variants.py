"""Known-bad saga rules, each with one plausible mistake. The explorer must catch every one.

As in `variants.py`, each variant replaces one production rule, in the smallest world that exposes the mistake.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from dataclasses import replace as replaced

from outlast.coordinator.protocol.effects import Effect, Send
from outlast.coordinator.protocol.entries import (
    BranchVote,
    Closing,
    Decided,
    Header,
    Progressed,
    TransactionEntry,
)
from outlast.coordinator.protocol.messages import Halt, Stamp, StepRequest, Undo
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.saga import Saga
from outlast.coordinator.protocol.transaction import (
    Branch,
    Decision,
    StepKind,
    Tally,
    Transaction,
    VoteKind,
)
from outlast.participants.rules import step as step_rules
from outlast.participants.rules.branch import Horizon
from outlast.participants.rules.step import Reaction, Sagas, StepRecord, StepState
from tests.model.sagas import SagaRules, SagaScope

STEP, PIVOT, RETRY, WAIT = StepKind

# ------------------------------------------------------------------------------------------------ protocols


class GuessesThePivot(Saga):
    """At the deadline the saga is undone, although the pivot's participant has only not answered."""

    def decide(self, txn: Transaction, tally: Tally, *, expired: bool) -> TransactionEntry | None:
        proposed = super().decide(txn, tally, expired=expired)
        return Decided(gid=txn.gid, decision=Decision.ABORT) if isinstance(proposed, Closing) else proposed

    def evolve(self, txn: Transaction | None, entry: TransactionEntry, header: Header) -> Transaction | None:
        if isinstance(entry, Decided) and entry.decision is Decision.ABORT and txn is not None:
            pivots = [branch.name for branch in txn.branches if branch.kind is PIVOT]
            refused = tuple(BranchVote(branch=name, vote=VoteKind.REFUSED) for name in pivots)
            entry = replace(entry, votes=(*entry.votes, *refused))
        return super().evolve(txn, entry, header)


class UndoesAllAtOnce(Saga):
    """All steps are undone at the same time, whatever came after them."""

    def owed(self, txn: Transaction) -> Sequence[Effect]:
        effects = list(super().owed(txn))
        if txn.decision is Decision.ABORT:
            effects = [replaced_effect for replaced_effect in effects if not isinstance(replaced_effect, Send)]
            later: Transaction | None = txn
            while later is not None and (undos := [each for each in super().owed(later) if isinstance(each, Send)]):
                effects += undos
                votes = tuple(BranchVote(branch=undo.message.branch, vote=VoteKind.UNDONE) for undo in undos)
                later = self.evolve(later, Progressed(gid=txn.gid, votes=votes), Header(epoch=1, at=1))
        return effects


class RecordsWhatItHasHeard(Saga):
    """An abort records the steps that are done, too. So what comes after them looks as if it had been sent."""

    def decide(self, txn: Transaction, tally: Tally, *, expired: bool) -> TransactionEntry | None:
        proposed = super().decide(txn, tally, expired=expired)
        if isinstance(proposed, Decided) and proposed.decision is Decision.ABORT:
            heard = tuple(BranchVote(branch=name, vote=VoteKind.DONE) for name in tally.steps)
            return replace(proposed, votes=(*proposed.votes, *heard))
        return proposed

    def evolve(self, txn: Transaction | None, entry: TransactionEntry, header: Header) -> Transaction | None:
        if isinstance(entry, Decided) and entry.decision is Decision.ABORT:
            txn = super().evolve(txn, Progressed(gid=entry.gid, votes=entry.votes), header)
        return super().evolve(txn, entry, header)


class TakesAnyRefusal(Saga):
    """Who refuses a step has left nothing, even if it is not its participant, which has started."""

    def decide(self, txn: Transaction, tally: Tally, *, expired: bool) -> TransactionEntry | None:
        votes = {name: replace(vote, started=False) for name, vote in tally.votes.items()}  # type: ignore[type-var]
        return super().decide(txn, replace(tally, votes=votes), expired=expired)


class HurriesRetrySteps(Saga):
    """A step that cannot be undone is sent before the decision, because it will be needed anyway."""

    def owed(self, txn: Transaction) -> Sequence[Effect]:
        if txn.decision is not None:
            return super().owed(txn)
        hurried = [replace(branch, kind=STEP) if branch.kind is RETRY else branch for branch in txn.branches]
        return super().owed(replace(txn, branches=tuple(hurried)))


class TakesHandForDone(Saga):
    """A step counts as done whose undo an operator has ended: what comes after it looks as if it had been sent."""

    def owed(self, txn: Transaction) -> Sequence[Effect]:
        def taken(branch: Branch) -> Branch:
            by_hand = branch.vote is None and branch.resolved is Decision.COMMIT
            return replace(branch, vote=VoteKind.DONE) if by_hand else branch

        return super().owed(replace(txn, branches=tuple(map(taken, txn.branches))))


class WaitsForTheHandless(Saga):
    """What comes after a retry step waits for its participant, although an operator has ended it."""

    def owed(self, txn: Transaction) -> Sequence[Effect]:
        ended = {branch.name for branch in txn.branches if branch.resolved is not None and branch.vote is None}
        waits = {branch.name for branch in txn.branches if not ended.isdisjoint(branch.after)}
        return [each for each in super().owed(txn) if not isinstance(each, Send) or each.message.branch not in waits]


class ChangesItsMind(Saga):
    """A refusal that comes after the commit undoes the saga."""

    def evolve(self, txn: Transaction | None, entry: TransactionEntry, header: Header) -> Transaction | None:
        if isinstance(entry, Decided) and txn is not None and txn.decision is Decision.COMMIT:
            return super().evolve(replace(txn, decision=None, decided_at=None, ended_at=None), entry, header)
        return super().evolve(txn, entry, header)


# ------------------------------------------------------------------------------------------------ participants


def leaves_no_trace_of(kind: type[StepRequest]) -> Callable[..., Reaction]:
    """An undo of a step that was never done, or a question about it, changes nothing; so its record says nothing."""

    def receive(record: StepRecord, horizon: Horizon, sagas: Sagas, message: StepRequest, stamp: object) -> Reaction:
        reaction = step_rules.receive(record, horizon, sagas, message, stamp)  # type: ignore[arg-type]
        if isinstance(message, kind) and record.state is StepState.UNKNOWN:
            return replaced(reaction, record=StepRecord())
        return reaction

    return receive


def _drops_what_it_undoes(
    record: StepRecord, horizon: Horizon, sagas: Sagas, message: StepRequest, stamp: object
) -> Reaction:
    """The record of a step goes with its effect."""
    reaction = step_rules.receive(record, horizon, sagas, message, stamp)  # type: ignore[arg-type]
    return replaced(reaction, record=StepRecord()) if reaction.work is step_rules.StepWork.UNDO else reaction


def _drops_refusals(stored: StepRecord, message: StepRequest, outcome: object) -> Reaction:
    """A step that was refused has changed nothing; so nothing is written."""
    reaction = step_rules.finish(stored, message, outcome)  # type: ignore[arg-type]
    return replaced(reaction, record=StepRecord()) if reaction.record.state is StepState.REFUSED else reaction


# ------------------------------------------------------------------------------------------------ where they show

_CHAIN = {"a": (STEP, ()), "b": (STEP, ("a",))}
_PIVOT = {"a": (STEP, ()), "p": (PIVOT, ("a",))}
_FORK = {"a": (STEP, ()), "b": (STEP, ()), "c": (STEP, ("a",))}
_FORWARD = {"p": (PIVOT, ()), "r": (RETRY, ("p",)), "s": (RETRY, ("r",))}


def _takes_undos_as(*, acknowledged: bool) -> SagaRules:
    """A participant that does not go by what an undo says about its step."""

    def receive(record: StepRecord, horizon: Horizon, sagas: Sagas, message: StepRequest, stamp: Stamp) -> Reaction:
        read = replace(message, acknowledged=acknowledged) if isinstance(message, Undo) else message
        return step_rules.receive(record, horizon, sagas, read, stamp)

    return SagaRules(receive=receive)


@dataclass(frozen=True)
class SagaVariant:
    """A fault, the world in which it shows, and words that must be in the complaint."""

    rules: SagaRules
    scope: SagaScope
    complaint: str


SAGA_VARIANTS: Mapping[str, SagaVariant] = {
    "a step is sent before the one before it is logged": SagaVariant(
        SagaRules(sends_early=True), SagaScope(_CHAIN), "a is undone before b"
    ),
    "a silent pivot counts as not done": SagaVariant(
        SagaRules(protocol=GuessesThePivot()), SagaScope(_PIVOT), "p, which cannot be undone, is done"
    ),
    "all is undone at once": SagaVariant(
        SagaRules(protocol=UndoesAllAtOnce()), SagaScope(_CHAIN), "a is undone before b"
    ),
    "an empty undo leaves no tombstone": SagaVariant(
        SagaRules(receive=leaves_no_trace_of(Undo)), SagaScope(_CHAIN), "the saga is undone, and a remains"
    ),
    "a pivot that is asked leaves no tombstone": SagaVariant(
        SagaRules(receive=leaves_no_trace_of(Halt)), SagaScope(_PIVOT), "p, which cannot be undone, is done"
    ),
    "an abort records what it has heard": SagaVariant(
        SagaRules(protocol=RecordsWhatItHasHeard()), SagaScope(_FORK), "is to undo what it was never asked to do"
    ),
    "a refusal by a person counts as one by the participant": SagaVariant(
        SagaRules(protocol=TakesAnyRefusal()), SagaScope(_CHAIN, completed=True), "what a had started remains"
    ),
    "retry steps are sent early": SagaVariant(
        SagaRules(protocol=HurriesRetrySteps()),
        SagaScope({"r": (RETRY, ()), "a": (STEP, ())}),
        "r is a retry step, but is scheduled to run before the decision",
    ),
    "a refusal after the commit": SagaVariant(
        SagaRules(protocol=ChangesItsMind()), SagaScope(_CHAIN), "decision changed after the decision"
    ),
    "a record goes with its effect": SagaVariant(
        SagaRules(receive=_drops_what_it_undoes), SagaScope(_CHAIN), "a is done twice"
    ),
    "a lost record counts as an empty compensation": SagaVariant(
        _takes_undos_as(acknowledged=False), SagaScope(_CHAIN, losing=True), "the saga is undone, and a remains"
    ),
    "an empty compensation counts as a lost record": SagaVariant(
        _takes_undos_as(acknowledged=True), SagaScope(_CHAIN), "a raises a false alarm"
    ),
    "a refusal is not recorded": SagaVariant(
        SagaRules(finish=_drops_refusals), SagaScope(_CHAIN), "the saga is undone, and a remains"
    ),
    "tombstones are pruned while the saga is open": SagaVariant(
        SagaRules(prunes_early=True), SagaScope(_CHAIN, forgetting=True), "the saga is undone, and a remains"
    ),
    "an undo that was ended by hand counts as done": SagaVariant(
        SagaRules(protocol=TakesHandForDone()),
        SagaScope({**_FORK, "d": (STEP, ("b", "c"))}, operator=True),
        "is to undo what it was never asked to do",
    ),
    "a retry step that was ended by hand is waited for": SagaVariant(
        SagaRules(protocol=WaitsForTheHandless()), SagaScope(_FORWARD, operator=True), "nothing is owed"
    ),
}
