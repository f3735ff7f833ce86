"""Paxos Commit: Gray and Lamport, "Consensus on Transaction Commit" (2006).

Each participant's vote is decided by its own instance of Paxos. All instances share their acceptors, which are the
nodes here, and their leader, which is one of the nodes. The transaction commits when *prepared* is chosen in every
instance, and aborts when *aborted* is chosen in any. So everything that a majority of the nodes knows survives, and no
participant has to wait for a dead leader.

    a participant                 Vote             phase 2a of ballot 0, in which no other process may propose
    a node, as acceptor           Phase1b, 2b      promises a ballot; accepts votes durably before it answers
    a node, as leader of ballot 0 Prepare          asks the other participants, and counts their votes' acceptances
    a node, as a later leader     Phase1a, 2a      learns which values may have been chosen, and proposes them

Without failures, only F+1 of the 2F+1 nodes participate, and each accepts all votes in one write. The other nodes are
needed when one of these is silent. A node then starts its own ballot, higher than any it knows, and learns from a
majority what has been accepted. For an instance with no value yet, the paper proposes *aborted*. This leader first asks
the participant again and proposes its answer, because a change of leader is no reason to abort. That is equally safe,
because a participant that has answered *prepared* cannot abort on its own. If no answer arrives in time, the leader
proposes *aborted*.

Safety does not depend on timeouts, which only make a node start a higher ballot.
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

NODES: Final = ("n1", "n2", "n3")
"""The nodes, which act as acceptors and leaders. Two of the three are a quorum."""

type Votes = tuple[bool | None, ...]
"""One value per Paxos instance, in participant order: True for prepared, False for aborted, or None for no value."""


@dataclass(frozen=True, slots=True)
class Phase1a(Message):
    """A leader starts a ballot."""

    ballot: int

    def __str__(self) -> str:
        return f"1a of ballot {self.ballot}"


@dataclass(frozen=True, slots=True)
class _WithVotes(Message):
    """A message that carries a value for every instance."""

    ballot: int
    votes: Votes

    def __str__(self) -> str:
        told = ", ".join("nothing" if vote is None else "prepared" if vote else "aborted" for vote in self.votes)
        return f"{type(self).__name__.removeprefix('Phase')} of ballot {self.ballot} ({told})"


@dataclass(frozen=True, slots=True)
class Phase1b(_WithVotes):
    """An acceptor promises to accept nothing below `ballot`, and reports that it accepted `votes` in `accepted`."""

    accepted: int


@dataclass(frozen=True, slots=True)
class Phase2a(_WithVotes):
    """The leader of `ballot` proposes `votes`."""


@dataclass(frozen=True, slots=True)
class Phase2b(_WithVotes):
    """An acceptor has accepted `votes`."""


@dataclass(frozen=True, slots=True)
class Promise(Record):
    """Records an acceptor's promise to accept nothing below this ballot."""

    ballot: int


@dataclass(frozen=True, slots=True)
class Accepted(Record):
    """Records the votes that an acceptor last accepted, and their ballot."""

    ballot: int
    votes: Votes


def processes(participants: Sequence[Name], nodes: Sequence[Name] = NODES) -> Processes:
    """Creates the participants and the nodes. The first node is the initial leader."""
    names, places = tuple(participants), tuple(nodes)
    first = Node(places[0], places, names, votes=(None,) * len(names), ballot=0)
    others = {name: replace(first, name=name, ballot=None) for name in places[1:]}
    return {name: Participant(places) for name in names} | {places[0]: first} | others


def majority(nodes: Sequence[Name]) -> int:
    """The number of acceptors needed to choose a value. Only this many participate when nothing fails."""
    return len(nodes) // 2 + 1


@dataclass(frozen=True, slots=True)
class Participant:
    """Sends its vote to the acceptors, and applies the decision."""

    nodes: tuple[Name, ...]
    branch: BranchPhase = BranchPhase.NOTHING
    is_preparing: bool = False
    asker: Name | None = None
    """The leader that has asked for the vote."""

    def step(self, event: Event) -> tuple[Participant, Effects]:
        """Returns the state after `event`, and the effects to perform."""
        match event:
            case Begin() if self.branch in (BranchPhase.COMMITTED, BranchPhase.ABORTED):
                return self, [TellClient(self.branch is BranchPhase.COMMITTED)]
            case Begin() if not self.is_preparing and self.branch is BranchPhase.NOTHING:
                return replace(self, is_preparing=True), [PrepareBranch()]
            case Received(sender, Prepare()):
                if self.branch is not BranchPhase.NOTHING:
                    return self, [Send(sender, Vote(self.branch is not BranchPhase.ABORTED))]
                return replace(self, is_preparing=True, asker=sender), [] if self.is_preparing else [PrepareBranch()]
            case Prepared(yes):
                return self._prepared(yes=yes)
            case Received(_, Decision(commit)):
                if self.branch is BranchPhase.PREPARED:
                    ended = replace(self, branch=BranchPhase.COMMITTED if commit else BranchPhase.ABORTED)
                    return ended, [CommitBranch() if commit else AbortBranch()]
                if self.branch is BranchPhase.NOTHING:  # not voted, so the decision can only be an abort
                    return replace(self, branch=BranchPhase.ABORTED), []
            case TimedOut() if self.branch is BranchPhase.PREPARED:
                return self, self._ask()
            case Restarted(_, branch):
                # Whoever has not voted yes may abort alone.
                back = replace(self, branch=BranchPhase.ABORTED if branch is BranchPhase.NOTHING else branch)
                return back, self._ask() if branch is BranchPhase.PREPARED else []
        return self, []

    def _prepared(self, *, yes: bool) -> tuple[Participant, Effects]:
        voted = replace(self, is_preparing=False, asker=None)
        if self.branch is BranchPhase.ABORTED:  # the abort came first
            return voted, [AbortBranch()] if yes else []
        voters = self.nodes[: majority(self.nodes)]
        if self.asker is not None and self.asker not in voters:
            voters = (*voters, self.asker)
        patience = [SetTimer(rounds=3)] if yes else []
        branch = BranchPhase.PREPARED if yes else BranchPhase.ABORTED
        return replace(voted, branch=branch), [*tell(voters, Vote(yes)), *patience]

    def _ask(self) -> Effects:
        """Resends the vote to all nodes. A node that knows the decision replies; the others see that it is missing."""
        return [*tell(self.nodes, Vote(yes=True)), SetTimer(rounds=3)]


@dataclass(frozen=True, slots=True)
class Node:
    """An acceptor that may also lead. A leader updates its own acceptor state directly, without messages."""

    name: Name
    nodes: tuple[Name, ...]
    participants: tuple[Name, ...]
    votes: Votes
    """The votes that this node has received from the participants."""
    decision: bool | None = None
    is_waiting: bool = False
    """Whether the node takes over when its timer expires."""

    promised: int = 0
    """As an acceptor: the lowest ballot in which it may still accept a proposal."""
    accepted: Accepted | None = None

    ballot: int | None = None
    """As a leader: its ballot."""
    promises: frozenset[tuple[Name, Votes, int]] = frozenset()
    """Each acceptor that has promised, with the votes that it last accepted and their ballot."""
    proposal: Votes | None = None
    """The votes to propose. While some are missing, the leader asks those participants instead of proposing."""
    accepts: frozenset[tuple[Name, Votes]] = frozenset()
    """The votes that each acceptor has accepted in this ballot."""

    def step(self, event: Event) -> tuple[Node, Effects]:
        """Returns the state after `event`, and the effects to perform."""
        match event:
            case Received(sender, message) if self.decision is not None:
                is_asking = isinstance(message, Vote | Phase1a)
                return self, [Send(sender, Decision(self.decision))] if is_asking else []
            case Received(sender, Vote(yes)):
                return self._heard(sender, yes=yes)
            case Received(sender, Phase1a(ballot)) if ballot > self.promised:
                return self._promise(sender, ballot)
            case Received(sender, Phase1b(ballot, votes, accepted)) if ballot == self.ballot and self.proposal is None:
                return replace(self, promises=self.promises | {(sender, votes, accepted)}).find()
            case Received(sender, Phase2a(ballot, votes)) if ballot >= self.promised:
                return self._accept(sender, Accepted(ballot, votes))
            case Received(sender, Phase2b(ballot, votes)) if ballot == self.ballot:
                return self.count(sender, votes)
            case Received(_, Decision(commit)):
                return self.learn(commit=commit)
            case TimedOut() if self.is_waiting:
                return self.take_over()
            case Restarted(log):
                return self._restarted(log)
        return self, []

    # ------------------------------------------------------------------------------------------------ votes

    def _heard(self, sender: Name, *, yes: bool) -> tuple[Node, Effects]:
        """Handles a participant's vote, whether it is sent in ballot 0, in reply to this leader, or as a retry."""
        place = self.participants.index(sender)
        is_first = not any(vote is not None for vote in self.votes)
        # Whoever takes part in ballot 0 hears each vote once. Whoever hears it again, or does not take part, is asked.
        takes_part = self.ballot == 0 or self.name in self.nodes[1 : majority(self.nodes)]
        is_asked = self.votes[place] is not None or not takes_part
        node = replace(self, votes=_with(self.votes, place, yes))
        effects: list[Effect] = []
        if is_first and yes and self.ballot == 0:
            effects += tell([name for name in self.participants if name != sender], Prepare())
        if not self.is_waiting and (is_asked or self.ballot == 0):
            node = replace(node, is_waiting=True)
            effects.append(SetTimer(rounds=2 if self.ballot == 0 else 1 + self.nodes.index(self.name)))
        if node.proposal is not None and node.proposal[place] is None:
            node, more = replace(node, proposal=_with(node.proposal, place, yes)).propose()
        else:
            node, more = node.accept_votes()
        return node, [*effects, *more]

    def accept_votes(self) -> tuple[Node, Effects]:
        """Accepts the participants' votes in ballot 0, in one write, once all have arrived or one is a refusal."""
        is_enough = None not in self.votes or False in self.votes
        accepted = Accepted(0, self.votes)
        if self.promised > 0 or not is_enough or self.accepted == accepted:
            return self, []
        node = replace(self, accepted=accepted)
        if self.ballot == 0:
            node, effects = node.count(self.name, self.votes)
            return node, [Force(accepted), *effects]
        return node, [Force(accepted), Send(self.nodes[0], Phase2b(0, self.votes))]

    # ------------------------------------------------------------------------------------------------ acceptor

    def _promise(self, sender: Name, ballot: int) -> tuple[Node, Effects]:
        node = replace(self, promised=ballot).follow()
        return node, [Force(Promise(ballot)), Send(sender, Phase1b(ballot, *self.has_accepted))]

    @property
    def has_accepted(self) -> tuple[Votes, int]:
        """The votes that this node last accepted, and their ballot."""
        if self.accepted is None:
            return (None,) * len(self.participants), 0
        return self.accepted.votes, self.accepted.ballot

    def _accept(self, sender: Name, accepted: Accepted) -> tuple[Node, Effects]:
        answer = Send(sender, Phase2b(accepted.ballot, accepted.votes))
        if accepted == self.accepted:
            return self, [answer]
        return replace(self, promised=accepted.ballot, accepted=accepted).follow(), [Force(accepted), answer]

    def follow(self) -> Node:
        """Stops leading and waiting. If the other leader dies, the participants resend their votes."""
        return replace(self, ballot=None, promises=frozenset(), proposal=None, accepts=frozenset(), is_waiting=False)

    # ------------------------------------------------------------------------------------------------ leader

    def take_over(self) -> tuple[Node, Effects]:
        """Starts a new ballot or, if this leader is waiting for votes, proposes *aborted* for the missing ones."""
        if self.ballot is not None and self.proposal is not None and None in self.proposal:
            return replace(self, proposal=tuple(vote or False for vote in self.proposal)).propose()
        # Each node has its own ballots: n1 has 3, 6, 9..., n2 has 1, 4, 7...
        place, count = self.nodes.index(self.name), len(self.nodes)
        ballot = self.promised + 1 + (place - self.promised - 1) % count
        own = frozenset({(self.name, *self.has_accepted)})
        leader = replace(
            self, promised=ballot, ballot=ballot, promises=own, proposal=None, accepts=frozenset(), is_waiting=True
        )
        # Its own promise is durable first. After a crash it would use the same ballot twice.
        return leader, [Force(Promise(ballot)), *tell(self._others, Phase1a(ballot)), SetTimer(rounds=2)]

    @property
    def _others(self) -> list[Name]:
        return [name for name in self.nodes if name != self.name]

    def find(self) -> tuple[Node, Effects]:
        """Once a majority has promised, adopts the values that may have been chosen, and requests the missing votes."""
        if len(self.promises) < majority(self.nodes):
            return self, []
        found: Votes = self.votes
        for _, votes, _ in sorted(self.promises, key=lambda promise: promise[2]):
            found = tuple(new if new is not None else old for new, old in zip(votes, found, strict=True))
        leader = replace(self, proposal=found)
        if None not in found:
            return leader.propose()
        silent = [name for name, vote in zip(self.participants, found, strict=True) if vote is None]
        return leader, [*tell(silent, Prepare()), SetTimer(rounds=2)]

    def propose(self) -> tuple[Node, Effects]:
        """Sends the proposal once it is complete. Each ballot has only one proposal."""
        if self.ballot is None or self.proposal is None or None in self.proposal:
            return self, []
        accepted = Accepted(self.ballot, self.proposal)
        leader, effects = replace(self, accepted=accepted, is_waiting=True).count(self.name, self.proposal)
        proposed = tell(self._others, Phase2a(self.ballot, self.proposal))
        return leader, [Force(accepted), *proposed, *effects, SetTimer(rounds=2)]

    def count(self, sender: Name, votes: Votes) -> tuple[Node, Effects]:
        """Records that an acceptor has accepted `votes` in this ballot, and decides if that settles the outcome."""
        leader = replace(self, accepts=self.accepts | {(sender, votes)})
        chosen = [leader.chosen(place) for place in range(len(self.participants))]
        if False in chosen:
            return leader.learn(commit=False)
        return (leader, []) if None in chosen else leader.learn(commit=True)

    def chosen(self, place: int) -> bool | None:
        """The value that a majority has accepted in this ballot for one instance."""
        for value in (True, False):
            if len({name for name, votes in self.accepts if votes[place] is value}) >= majority(self.nodes):
                return value
        return None

    def learn(self, *, commit: bool) -> tuple[Node, Effects]:
        """Adopts the decision, and announces it if this node leads.

        The decision needs no record, because a majority has stored the votes that determine it.
        """
        silent = (None,) * len(self.participants)
        node = type(self)(self.name, self.nodes, self.participants, votes=silent, decision=commit)
        if self.ballot is None:
            return node, []
        return node, [TellClient(commit), *tell(self.participants, Decision(commit))]

    # ------------------------------------------------------------------------------------------------ after a crash

    def _restarted(self, log: tuple[Record, ...]) -> tuple[Node, Effects]:
        """Recovers the acceptor's state, and waits for participants in doubt to ask.

        A leader cannot know how far its ballot had progressed, so it needs a new one to lead again.
        """
        node = replace(self, ballot=None)
        for record in log:
            match record:
                case Promise(ballot):
                    node = replace(node, promised=max(node.promised, ballot))
                case Accepted(ballot):
                    node = replace(node, promised=max(node.promised, ballot), accepted=record)
        return node, []


def _with(votes: Votes, place: int, vote: bool) -> Votes:
    return (*votes[:place], vote, *votes[place + 1 :])
