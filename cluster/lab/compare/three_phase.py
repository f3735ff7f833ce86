"""Three-phase commit: Skeen (1981), with the termination rules of Bernstein, Hadzilacos and Goodman (1987, ch. 7).

    coordinator: collects votes --all yes--> collects acks of PreCommit --all, or the time is over--> committed
                     '----a no, or the time is over--> aborted
    participant: initial --yes--> uncertain --PreCommit--> pre-committed --Decision--> committed
                    '------no--> aborted <--Decision--'

The middle phase guarantees that no participant is uncertain while another has committed. So if the coordinator dies,
the survivors can end the transaction without it. They elect one of themselves, which asks for everyone's phase and
applies the first matching rule (`rule`).

The protocol rests on one assumption: **a timeout proves a crash**. The coordinator considers a participant that does
not acknowledge to be dead, and commits; the survivors consider a process that does not answer to be dead. If the cause
was a network partition, both sides proceed, and can reach different outcomes.

The election works by timeouts: each participant waits longer than its predecessor in the list, so the first live one
acts first, and its request resets the others' timers. The timeouts make this hold however the messages of a round are
delayed: the votes and PreCommits of two participants are less than two rounds apart, and each waits three rounds longer
than its predecessor.

A participant that was down may have missed a decision and the phases before it. It does not join elections, but keeps
asking for the decision. If all participants were down and none knows a decision, none has committed, because a commit
is forced before it is announced; so they abort. Bernstein et al. wait only for the process that failed last. This
implementation does not record which one that was, so all must be back.
"""

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from .automaton import (
    AbortBranch,
    Begin,
    BranchPhase,
    CommitBranch,
    Decision,
    Effect,
    Effects,
    Event,
    Force,
    Message,
    Name,
    Prepare,
    PrepareBranch,
    Prepared,
    Processes,
    Received,
    Record,
    Restarted,
    Send,
    SetTimer,
    TellClient,
    TimedOut,
    Vote,
    tell,
)

COORDINATOR: Final = "coordinator"


class Phase(Enum):
    """A process's phase in the protocol."""

    INITIAL = "initial"
    """A participant has not voted, or the coordinator is still collecting votes."""
    UNCERTAIN = "uncertain"
    """A participant has voted yes, and knows nothing of the other votes."""
    PRE_COMMITTED = "pre-committed"
    """The process knows that all have voted yes. In this phase the coordinator collects acknowledgements."""
    RECOVERING = "recovering"
    """The process has restarted, and does not know the decision."""
    COMMITTED = "committed"
    ABORTED = "aborted"


DECIDED: Final = {Phase.COMMITTED: True, Phase.ABORTED: False}


@dataclass(frozen=True, slots=True)
class PreCommit(Message):
    """Announces that all participants have voted yes."""


@dataclass(frozen=True, slots=True)
class Ack(Message):
    """Acknowledges `PreCommit`: the participant is pre-committed."""


@dataclass(frozen=True, slots=True)
class AskPhase(Message):
    """The elected participant asks every live process for its phase."""

    def __str__(self) -> str:
        return "which phase?"


@dataclass(frozen=True, slots=True)
class AskDecision(Message):
    """A restarted process asks for the decision that it may have missed."""

    def __str__(self) -> str:
        return "which decision?"


@dataclass(frozen=True, slots=True)
class Told(Message):
    """The reply to `AskPhase` or `AskDecision`, with the sender's phase."""

    phase: Phase

    def __str__(self) -> str:
        return self.phase.value


@dataclass(frozen=True, slots=True)
class Committed(Record):
    """Records that the coordinator, or the participant elected in its place, has decided to commit."""


def processes(participants: Sequence[Name]) -> Processes:
    """Creates the participants and their coordinator."""
    names = tuple(participants)
    return {name: Participant(name, names) for name in names} | {COORDINATOR: Coordinator(names)}


def rule(phases: AbstractSet[Phase]) -> Phase:
    """Applies termination rules 1 to 4: given the phases of the live processes, returns their next phase."""
    if Phase.ABORTED in phases:
        return Phase.ABORTED
    if Phase.COMMITTED in phases:
        return Phase.COMMITTED
    if Phase.PRE_COMMITTED not in phases:  # all are uncertain, so nobody can have committed
        return Phase.ABORTED
    return Phase.PRE_COMMITTED


@dataclass(frozen=True, slots=True)
class Coordinator:
    """Collects the votes, and then the acknowledgements."""

    participants: tuple[Name, ...]
    phase: Phase = Phase.INITIAL
    heard: frozenset[Name] = frozenset()
    """The participants that have replied in this phase: with a yes vote, an ack, or that they are recovering too."""

    def step(self, event: Event) -> tuple[Coordinator, Effects]:
        """Returns the state after `event`, and the effects to perform."""
        match event, self.phase:
            case Received(sender, Vote(yes)), Phase.INITIAL:
                return self._voted(sender) if yes else self.decide(commit=False)
            case Received(sender, Ack()), Phase.PRE_COMMITTED:
                heard = replace(self, heard=self.heard | {sender})
                return heard.decide(commit=True) if heard.has_all else (heard, [])
            case TimedOut(), Phase.INITIAL:
                return self.decide(commit=False)
            case TimedOut(), Phase.PRE_COMMITTED:  # whoever has not acknowledged is taken for dead
                return self.decide(commit=True)
            case Restarted(log), _:
                if Committed() in log:  # whoever does not know it asks
                    return replace(self, phase=Phase.COMMITTED), [TellClient(committed=True)]
                back = replace(self, phase=Phase.RECOVERING)
                return back, _ask_decision(self.participants)
            case TimedOut(), Phase.RECOVERING:
                return self, _ask_decision(self.participants)
            case Received(sender, Told(Phase.RECOVERING)), Phase.RECOVERING:
                heard = replace(self, heard=self.heard | {sender})
                return heard.decide(commit=False) if heard.has_all else (heard, [])
            case Received(_, Told(phase)), Phase.RECOVERING if phase in DECIDED:
                return replace(self, phase=phase), [TellClient(DECIDED[phase])]
            case Received(_, Decision(commit)), Phase.RECOVERING:
                return replace(self, phase=Phase.COMMITTED if commit else Phase.ABORTED), [TellClient(commit)]
            case Received(_, AskDecision()), Phase.INITIAL if not self.heard:
                return self.decide(commit=False)  # it never began here
            case Received(sender, AskPhase() | AskDecision()), Phase.RECOVERING | Phase.COMMITTED | Phase.ABORTED:
                return self, [Send(sender, Told(self.phase))]
        return self, []

    @property
    def has_all(self) -> bool:
        """Whether every participant has replied in this phase."""
        return len(self.heard) == len(self.participants)

    def _voted(self, sender: Name) -> tuple[Coordinator, Effects]:
        voted = replace(self, heard=self.heard | {sender})
        if voted.has_all:
            asked = replace(voted, phase=Phase.PRE_COMMITTED, heard=frozenset())
            return asked, [*tell(self.participants, PreCommit()), SetTimer(rounds=1)]
        if self.heard:
            return voted, []
        # The first vote comes from where the client works, and begins the transaction here.
        others = [name for name in self.participants if name != sender]
        return voted, [*tell(others, Prepare()), SetTimer(rounds=1)]

    def decide(self, *, commit: bool) -> tuple[Coordinator, Effects]:
        """Decides the transaction, and announces the decision."""
        decided = replace(self, phase=Phase.COMMITTED if commit else Phase.ABORTED)
        return decided, _decision(self.participants, commit=commit)


class Duty(Enum):
    """The replies that an elected participant is waiting for."""

    NONE = "nothing: it is not elected"
    PHASES = "phases"
    ACKS = "acks"


@dataclass(frozen=True, slots=True)
class Participant:
    """Votes, applies the decision, and replaces the coordinator if it is elected."""

    name: Name
    participants: tuple[Name, ...]
    phase: Phase = Phase.INITIAL
    is_preparing: bool = False
    duty: Duty = Duty.NONE
    phases: frozenset[tuple[Name, Phase]] = frozenset()
    """The phases that other processes have reported since this participant was elected or restarted."""

    def step(self, event: Event) -> tuple[Participant, Effects]:
        """Returns the state after `event`, and the effects to perform."""
        match event:
            case Begin() | Received(_, Prepare()):
                return self._asked(event)
            case Prepared(yes):
                return self._prepared(yes=yes)
            case Received(sender, PreCommit()):
                if self.phase in (Phase.UNCERTAIN, Phase.PRE_COMMITTED):
                    follower = replace(self, phase=Phase.PRE_COMMITTED, duty=Duty.NONE)
                    return follower, [Send(sender, Ack()), self._patience()]
            case Received(_, Decision(commit)):
                return self.end(commit=commit)
            case Received(sender, AskPhase()):
                asked = self._unvoted_aborts()
                is_waiting = asked.phase in (Phase.UNCERTAIN, Phase.PRE_COMMITTED)
                patience = [self._patience()] if is_waiting else []
                return replace(asked, duty=Duty.NONE), [Send(sender, Told(asked.phase)), *patience]
            case Received(sender, AskDecision()):
                asked = self._unvoted_aborts()
                return asked, [Send(sender, Told(asked.phase))]
            case Received(sender, Told(phase)):
                return self._told(sender, phase)
            case Received(sender, Ack()) if self.duty is Duty.ACKS:
                left = replace(self, phases=frozenset(told for told in self.phases if told[0] != sender))
                return (left, []) if left.phases else left.decide(commit=True)
            case TimedOut():
                return self._timed_out()
            case Restarted(log, branch):
                return self._restarted(log, branch)
        return self, []

    # ------------------------------------------------------------------------------------------------ voting

    def _asked(self, event: Event) -> tuple[Participant, Effects]:
        if self.phase is Phase.INITIAL and not self.is_preparing:
            return replace(self, is_preparing=True), [PrepareBranch()]
        if isinstance(event, Begin):
            return self, [TellClient(DECIDED[self.phase])] if self.phase in DECIDED else []
        return self, [Send(COORDINATOR, Vote(yes=False))] if self.phase is Phase.ABORTED else []

    def _prepared(self, *, yes: bool) -> tuple[Participant, Effects]:
        voted = replace(self, is_preparing=False)
        if self.phase is Phase.ABORTED:  # the abort came first
            return voted, [AbortBranch()] if yes else []
        if yes:
            return replace(voted, phase=Phase.UNCERTAIN), [Send(COORDINATOR, Vote(yes=True)), self._patience()]
        return replace(voted, phase=Phase.ABORTED), [Send(COORDINATOR, Vote(yes=False))]

    def _unvoted_aborts(self) -> Participant:
        """Aborts if this participant has not voted. It must do so before it reports its phase, which others rely on."""
        return replace(self, phase=Phase.ABORTED) if self.phase is Phase.INITIAL else self

    def end(self, *, commit: bool) -> tuple[Participant, Effects]:
        """Applies the decision."""
        ended = replace(self, phase=Phase.COMMITTED if commit else Phase.ABORTED, duty=Duty.NONE, phases=frozenset())
        if self.phase in DECIDED:
            return self, []
        if self.phase is Phase.INITIAL:  # not voted, so the decision can only be an abort
            return self._unvoted_aborts(), []
        return ended, [CommitBranch() if commit else AbortBranch()]

    # ------------------------------------------------------------------------------------------------ termination

    @property
    def _others(self) -> list[Name]:
        return [*(name for name in self.participants if name != self.name), COORDINATOR]

    def _patience(self) -> Effect:
        """Sets the timeout after which the coordinator and all earlier participants in the list are presumed dead."""
        return SetTimer(rounds=3 * (1 + self.participants.index(self.name)))

    def _timed_out(self) -> tuple[Participant, Effects]:
        if self.phase is Phase.RECOVERING:
            return self, _ask_decision(self._others)
        if self.phase not in (Phase.UNCERTAIN, Phase.PRE_COMMITTED):
            return self, []
        match self.duty:
            case Duty.NONE:
                elected = replace(self, duty=Duty.PHASES, phases=frozenset())
                return elected, [*tell(self._others, AskPhase()), SetTimer(rounds=1)]
            case Duty.PHASES:
                return self._terminate()
            case Duty.ACKS:  # whoever has not acknowledged is taken for dead
                return self.decide(commit=True)

    def _terminate(self) -> tuple[Participant, Effects]:
        """Applies the termination rules, once all live processes have reported their phases."""
        alive = {phase for _, phase in self.phases if phase is not Phase.RECOVERING}
        aim = rule(alive | {self.phase})
        if aim in DECIDED:
            return self.decide(commit=DECIDED[aim])
        uncertain = frozenset(told for told in self.phases if told[1] is Phase.UNCERTAIN)
        leader = replace(self, phase=Phase.PRE_COMMITTED, duty=Duty.ACKS, phases=uncertain)
        if not uncertain:
            return leader.decide(commit=True)
        return leader, [*tell(sorted(name for name, _ in uncertain), PreCommit()), SetTimer(rounds=1)]

    def decide(self, *, commit: bool) -> tuple[Participant, Effects]:
        """Decides the transaction in the coordinator's place, and announces the decision."""
        ended, effects = self.end(commit=commit)
        return ended, _decision(self._others, effects, commit=commit)

    # ------------------------------------------------------------------------------------------------ after a crash

    def _restarted(self, log: tuple[Record, ...], branch: BranchPhase) -> tuple[Participant, Effects]:
        if branch is BranchPhase.PREPARED:
            back = replace(self, phase=Phase.RECOVERING)
            return back.end(commit=True) if Committed() in log else (back, _ask_decision(self._others))
        return replace(self, phase=Phase.COMMITTED if branch is BranchPhase.COMMITTED else Phase.ABORTED), []

    def _told(self, sender: Name, phase: Phase) -> tuple[Participant, Effects]:
        told = replace(self, phases=self.phases | {(sender, phase)})
        if self.duty is Duty.PHASES:
            return told, []
        if self.phase is not Phase.RECOVERING:
            return self, []
        if phase in DECIDED:
            return self.end(commit=DECIDED[phase])
        down = {name for name, their in told.phases if their is Phase.RECOVERING}
        return told.end(commit=False) if len(down) == len(self._others) else (told, [])


def _decision(others: Sequence[Name], own: Effects = (), *, commit: bool) -> Effects:
    """Returns the effects of a decision. A commit is forced before any process applies it.

    An abort needs no record, because a process that loses it aborts again.
    """
    forced = [Force(Committed())] if commit else []
    return [*forced, *own, TellClient(commit), *tell(others, Decision(commit))]


def _ask_decision(others: Sequence[Name]) -> Effects:
    return [*tell(others, AskDecision()), SetTimer(rounds=3)]
