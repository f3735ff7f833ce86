"""Two-phase commit with one unreplicated coordinator, and presumed abort.

The protocol of Gray (1978), in the form of Mohan, Lindsay and Obermarck (1986):

    participant: nothing --asked--> preparing --yes--> prepared --decision--> committed, aborted
                                        '------no--> aborted
    coordinator: undecided --all have voted yes--> committed
                     '-------a no, or a vote is missing--> aborted

*Presumed abort*: the coordinator forces a single record, the commit, before it announces the decision. It writes
nothing for an abort. After a crash, a transaction without that record is aborted.

A participant that has voted yes has given up its right to abort. It holds its locks and keeps asking for the decision,
by repeating its vote. So a crash of the coordinator blocks it for as long as the coordinator is down, which is the
problem that the other protocols address.

As in the published message counts, acknowledgements of the decision are omitted. They only let the coordinator discard
its record.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from .automaton import (
    AbortBranch,
    Begin,
    BranchPhase,
    CommitBranch,
    Decision,
    Effects,
    Event,
    Force,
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


@dataclass(frozen=True, slots=True)
class Committed(Record):
    """Records the decision to commit. The transaction commits at the moment when this record is durable."""


def processes(participants: Sequence[Name]) -> Processes:
    """Creates the participants and their coordinator."""
    return {name: Participant() for name in participants} | {COORDINATOR: Coordinator(tuple(participants))}


@dataclass(frozen=True, slots=True)
class Coordinator:
    """Collects the votes and decides."""

    participants: tuple[Name, ...]
    yes: frozenset[Name] = frozenset()
    """The participants that have voted yes."""
    decision: bool | None = None

    def step(self, event: Event) -> tuple[Coordinator, Effects]:
        """Returns the state after `event`, and the effects to perform."""
        match event:
            case Received(sender, Vote(yes)):
                if self.decision is not None:
                    return self, [Send(sender, Decision(self.decision))] if yes else []
                return self._voted(sender) if yes else self._abort()
            case TimedOut() if self.decision is None:
                return self._abort()
            case Restarted(log):  # whoever is in doubt asks
                decision = Committed() in log
                return replace(self, decision=decision), [TellClient(decision)]
        return self, []

    def _voted(self, sender: Name) -> tuple[Coordinator, Effects]:
        voted = replace(self, yes=self.yes | {sender})
        if len(voted.yes) == len(self.participants):
            return replace(voted, decision=True), [Force(Committed()), *self._told(commit=True)]
        if self.yes:
            return voted, []
        # The first vote comes from where the client works, and begins the transaction here.
        others = [name for name in self.participants if name != sender]
        return voted, [*tell(others, Prepare()), SetTimer(rounds=1)]

    def _abort(self) -> tuple[Coordinator, Effects]:
        return replace(self, decision=False), self._told(commit=False)

    def _told(self, *, commit: bool) -> Effects:
        return [TellClient(commit), *tell(self.participants, Decision(commit))]


@dataclass(frozen=True, slots=True)
class Participant:
    """Votes, and applies the decision."""

    branch: BranchPhase = BranchPhase.NOTHING
    is_preparing: bool = False

    def step(self, event: Event) -> tuple[Participant, Effects]:
        """Returns the state after `event`, and the effects to perform."""
        match event:
            case Begin() if self.branch in (BranchPhase.COMMITTED, BranchPhase.ABORTED):
                return self, [TellClient(self.branch is BranchPhase.COMMITTED)]
            case Begin() | Received(_, Prepare()):
                if self.branch is BranchPhase.NOTHING and not self.is_preparing:
                    return replace(self, is_preparing=True), [PrepareBranch()]
                if self.branch is BranchPhase.ABORTED:
                    return self, [Send(COORDINATOR, Vote(yes=False))]
                return self, self.ask()
            case Prepared(yes):
                if self.branch is BranchPhase.ABORTED:  # the abort came first
                    return replace(self, is_preparing=False), [AbortBranch()] if yes else []
                voted = replace(self, branch=BranchPhase.PREPARED if yes else BranchPhase.ABORTED, is_preparing=False)
                return voted, voted.ask() if yes else [Send(COORDINATOR, Vote(yes=False))]
            case Received(_, Decision(commit)):
                if self.branch is BranchPhase.PREPARED:
                    ended = replace(self, branch=BranchPhase.COMMITTED if commit else BranchPhase.ABORTED)
                    return ended, [CommitBranch() if commit else AbortBranch()]
                if self.branch is BranchPhase.NOTHING:  # not voted, so the decision can only be an abort
                    return replace(self, branch=BranchPhase.ABORTED), []
            case TimedOut():
                return self, self.ask()
            case Restarted(_, branch):
                # Whoever has not voted yes may abort alone.
                back = replace(self, branch=BranchPhase.ABORTED if branch is BranchPhase.NOTHING else branch)
                return back, back.ask()
        return self, []

    def ask(self) -> Effects:
        """Sends the yes vote. Repeating the vote asks for the decision."""
        return [Send(COORDINATOR, Vote(yes=True)), SetTimer(rounds=2)] if self.branch is BranchPhase.PREPARED else []
