"""A model of a commit protocol from `outlast.cluster.lab.compare`: one transaction, and an adversary.

It is explored like `world.py`, by the same explorer. There are two kinds of network:

- *Asynchronous*: a message that was sent may arrive at any later time, repeatedly, or never. So a partition needs
  no step of its own. A timer may expire at any time, whether or not it is set. A crash and the restart are one step,
  because being down is no different from receiving nothing.
- *Synchronous*, which 3PC assumes: a message is neither lost nor repeated, and arrives before any timer expires, in any
  order. Only a process that is down, or on the other side of a partition, receives nothing.

A crash can precede each write and, on the synchronous network, each message, so that only some messages are sent.
A commit or an abort of a branch may be lost in a crash, because it is not synced.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, groupby, pairwise
from typing import NamedTuple

from outlast.cluster.lab.compare.automaton import (
    AbortBranch,
    Begin,
    BranchPhase,
    CommitBranch,
    Effect,
    Event,
    Force,
    Message,
    PrepareBranch,
    Prepared,
    Processes,
    Received,
    Record,
    Restarted,
    Role,
    Send,
    SetTimer,
    TellClient,
    TimedOut,
)
from outlast.cluster.lab.compare.descriptions import done, happened, listed
from outlast.cluster.lab.compare.paxos_commit import Node

_COMMITTED, _ABORTED, _TOLD_COMMITTED, _TOLD_ABORTED = 1, 2, 4, 8
"""What has ever happened at a process: to its branch, and what its client heard from it."""


@dataclass(frozen=True)
class CommitScope:
    """Who takes part, and what may happen to them."""

    processes: Processes
    synchronous: bool = False
    deaths: int = 0
    """How many crashes there are after which nobody may rely on it that the process comes back."""
    restarts: int = 0
    """How often one comes back: after a death, where the network is synchronous; else at once, after another crash."""
    mortal: Sequence[str] | None = None
    """Who may crash; None for everybody."""
    partition: bool = False
    ballots: int | None = None
    """The highest ballot of Paxos Commit. Its walks end only where there is one, and cannot tell then who is stuck."""
    clients: bool = True
    """Whether it matters what the client was told."""
    slow: bool = False
    """Whether other things may happen while a branch is being prepared."""


class Process(NamedTuple):
    """One process, with its disk.

    timer: how many rounds are left. working: its branch is being prepared. voted: it has been prepared once.
    ever: what has ever happened here, in bits.
    """

    role: Role
    up: bool = True
    timer: int | None = None
    working: bool = False
    log: tuple[Record, ...] = ()
    branch: BranchPhase = BranchPhase.NOTHING
    voted: bool = False
    crashed: bool = False
    ever: int = 0


class Outcome(NamedTuple):
    """What may come of an event: the process after it, the messages that it has sent, and the words for it."""

    process: int
    sent: int = 0
    line: str | None = None
    """None when somebody only takes note of something."""
    crashed: bool = False
    refused: bool = False


class State(NamedTuple):
    """processes: their numbers. wire: a bit for each message. side: who is cut off from the others, as bits."""

    processes: tuple[int, ...]
    wire: int
    side: int
    restarts: int
    deaths: int


type Move = tuple[str | None, State, bool]
"""The words for a step, where it leads to, and whether it helps."""


class CommitWorld:
    """All states of one scope, made as they are asked for."""

    def __init__(self, scope: CommitScope) -> None:
        self.scope = scope
        self.names = list(scope.processes)
        self.logs: list[Process] = []
        self._numbers: dict[Process, int] = {}
        self._packets: list[tuple[int, int, Message]] = []
        self._packet_numbers: dict[tuple[int, int, Message], int] = {}
        self._inbox = [0] * len(self.names)
        self._outcomes: dict[tuple[int, int, Event | int], list[Outcome]] = {}
        self._idle: defaultdict[int, int] = defaultdict(int)
        """By process: the messages that change nothing there."""
        self._begins = [Process(role) for role in scope.processes.values()]
        self._votes = sum(1 for role in self._begins if type(role.role) is type(self._begins[0].role))
        mortal = self.names if scope.mortal is None else scope.mortal
        self._mortal = [position for position, name in enumerate(self.names) if name in mortal]

    def __enter__(self) -> CommitWorld:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    # -------------------------------------------------------------------------------------------- states

    def initial(self) -> State:
        """Nobody has begun."""
        processes = tuple(self._number(process) for process in self._begins)
        return State(processes, 0, 0, self.scope.restarts, self.scope.deaths)

    def successors(self, state: State) -> Iterator[tuple[State, bool]]:
        """Every state that one step leads to, and whether the step is a helpful one."""
        for _, after, helpful in self._moves(state):
            yield after, helpful

    def settled(self, state: State) -> bool:
        """Nobody who is alive holds locks.

        Who has been down may have to wait where everybody else has been down too, until all are back.
        """
        processes = [self.logs[number] for number in state.processes]
        if not any(process.up and (process.working or process.branch is BranchPhase.PREPARED) for process in processes):
            return True
        if not self.scope.synchronous:
            return self.scope.ballots is not None
        return all(process.crashed for process in processes) and not all(process.up for process in processes)

    def outline(self, state: State) -> object:
        """The state itself: nothing in it is beside the point."""
        return state

    def tell(self, path: list[State]) -> list[str]:
        """A path as a conversation, without the steps in which somebody only takes note of something."""
        lines = []
        for known, wanted in pairwise(path):
            line = next(line for line, after, _ in self._moves(known) if after == wanted)
            lines += [] if line is None else [line]
        return [*lines, *(f"!! {violation}" for violation in self.violations(path[-1]))]

    def violations(self, state: State) -> list[str]:
        """What is wrong with this state, in words; empty when all is well."""
        ever = 0
        for number in state.processes:
            ever |= self.logs[number].ever
        if not ever & (_COMMITTED | _TOLD_COMMITTED):
            return []
        named = {name: self.logs[number] for name, number in zip(self.names, state.processes, strict=True)}
        committed = [name for name, process in named.items() if process.ever & _COMMITTED]
        aborted = [name for name, process in named.items() if process.ever & _ABORTED]
        found = []
        if committed and aborted:
            found.append(f"{listed(committed)} committed, and {listed(aborted)} aborted")
        if aborted and ever & _TOLD_COMMITTED and self.scope.clients:
            found.append(f"the client was told that it is committed, and {listed(aborted)} aborted")
        if committed and ever & _TOLD_ABORTED and self.scope.clients:
            found.append(f"the client was told that it is aborted, and {listed(committed)} committed")
        silent = [name for name in self.names[: self._votes] if not named[name].voted]
        if silent:
            found.append(f"it is committed, and {listed(silent)} never voted yes")
        return found

    def _number(self, process: Process) -> int:
        number = self._numbers.setdefault(process, len(self.logs))
        if number == len(self.logs):
            self.logs.append(process)
        return number

    # -------------------------------------------------------------------------------------------- steps

    def _moves(self, state: State) -> Iterator[Move]:
        processes = [self.logs[number] for number in state.processes]
        if processes[0] is self._begins[0]:
            yield from self._happens(state, 0, Begin())
        for position, process in enumerate(processes):
            if process.working:
                yield from self._happens(state, position, Prepared(yes=True))
                yield from self._happens(state, position, Prepared(yes=False), helpful=False)
            arriving = state.wire & self._inbox[position] & ~self._idle[state.processes[position]] if process.up else 0
            while arriving:
                packet = arriving & -arriving
                arriving ^= packet
                there = state._replace(wire=state.wire ^ packet) if self.scope.synchronous else state
                yield from self._happens(there, position, packet.bit_length() - 1)
        yield from self._time_passes(state, processes)
        if state.deaths or state.restarts:
            yield from self._crashes(state, processes)
        if self.scope.partition and not state.side:
            yield from self._parts(state)

    def _time_passes(self, state: State, processes: list[Process]) -> Iterator[Move]:
        running = [process.timer for process in processes if process.timer is not None]
        if self.scope.synchronous and running:
            if state.wire or any(process.working for process in processes):
                return
            passed = min(running)
            processes = [
                process if process.timer is None else process._replace(timer=process.timer - passed)
                for process in processes
            ]
            state = state._replace(processes=tuple(self._number(process) for process in processes))
        for position, process in enumerate(processes):
            if process.timer == 0 if self.scope.synchronous else process.up:
                yield from self._happens(state, position, TimedOut())

    def _crashes(self, state: State, processes: list[Process]) -> Iterator[Move]:
        for position in self._mortal:
            if processes[position].up:
                dead = self._number(self._dead(position, processes[position]))
                yield from self._dies(state, position, Outcome(dead, line=f"{self.names[position]} crashes"))
            elif self.scope.synchronous and state.restarts:
                yield from self._comes_back(state, position, "")

    def _parts(self, state: State) -> Iterator[Move]:
        everybody = range(len(self.names))
        for size in range(1, len(self.names)):
            for side in combinations(everybody, size):
                if 0 in side:
                    here = listed(self.names[position] for position in side)
                    there = listed(self.names[position] for position in everybody if position not in side)
                    cut = state._replace(side=sum(1 << position for position in side))
                    yield (
                        f"the network partitions: {here} | {there}",
                        cut._replace(wire=self._arriving(cut, state.wire)),
                        False,
                    )

    def _happens(self, state: State, position: int, event: Event | int, *, helpful: bool = True) -> Iterator[Move]:
        """One step of a process. A message is given by its number, which is faster to look up."""
        number = state.processes[position]
        outcomes = self._outcomes.get((number, position, event))
        if outcomes is None:
            outcomes = self._outcomes[number, position, event] = self._what_comes_of(number, position, event)
            if isinstance(event, int) and not self.scope.synchronous and all(o[:2] == (number, 0) for o in outcomes):
                self._idle[number] |= 1 << event
        for outcome in outcomes:
            if outcome.crashed:
                yield from self._dies(state, position, outcome)
            elif outcome.process != number or self.scope.synchronous or outcome.sent & ~state.wire:
                yield outcome.line, self._after(state, position, outcome), helpful and not outcome.refused

    def _what_comes_of(self, number: int, position: int, event: Event | int) -> list[Outcome]:
        if isinstance(event, int):
            sender, _, message = self._packets[event]
            event = Received(self.names[sender], message)
        told = f"{self.names[position]} {happened(event)}"
        performed = self._performed(position, self.logs[number], (event,), (), 0, (told,))
        return [outcome for outcome in performed if self._is_allowed(outcome)]

    def _is_allowed(self, outcome: Outcome) -> bool:
        if outcome.crashed:
            return self.scope.deaths > 0 or self.scope.restarts > 0
        role = self.logs[outcome.process].role
        return self.scope.ballots is None or not isinstance(role, Node) or role.promised <= self.scope.ballots

    def _dies(self, state: State, position: int, outcome: Outcome) -> Iterator[Move]:
        if position not in self._mortal:
            return
        after = self._after(state, position, outcome)
        if self.scope.synchronous:
            after = after._replace(wire=after.wire & ~self._inbox[position])
        if state.deaths:
            yield outcome.line, after._replace(deaths=state.deaths - 1), False
        if state.restarts and not self.scope.synchronous:
            yield from self._comes_back(after, position, f"{outcome.line}; ")

    def _comes_back(self, state: State, position: int, before: str) -> Iterator[Move]:
        """With the last commit or abort of its branch, or without it."""
        dead = self.logs[state.processes[position]]
        ended = dead.branch in (BranchPhase.COMMITTED, BranchPhase.ABORTED)
        for branch in (dead.branch, BranchPhase.PREPARED) if ended else (dead.branch,):
            back = self._number(dead._replace(up=True, branch=branch))
            there = self._after(state, position, Outcome(back))._replace(restarts=state.restarts - 1)
            for line, after, _ in self._happens(there, position, Restarted(dead.log, branch)):
                yield f"{before}{line or f'{self.names[position]} is back'}", after, False

    def _after(self, state: State, position: int, outcome: Outcome) -> State:
        processes = (*state.processes[:position], outcome.process, *state.processes[position + 1 :])
        if self.scope.synchronous:
            after = state._replace(processes=processes)
            return after._replace(wire=state.wire | self._arriving(after, outcome.sent))
        return State(processes, state.wire | outcome.sent, state.side, state.restarts, state.deaths)

    def _arriving(self, state: State, packets: int) -> int:
        """Those of `packets` whose receivers can be reached, where the network is synchronous."""
        arriving = 0
        while packets:
            packet = packets & -packets
            packets ^= packet
            sender, to, _ = self._packets[packet.bit_length() - 1]
            is_cut = (state.side >> sender ^ state.side >> to) & 1
            arriving |= packet if self.logs[state.processes[to]].up and not is_cut else 0
        return arriving

    # -------------------------------------------------------------------------------------------- one process

    def _dead(self, position: int, process: Process) -> Process:
        return process._replace(role=self._begins[position].role, up=False, timer=None, working=False, crashed=True)

    def _crashed(self, position: int, process: Process, sent: int, told: tuple[str | Effect, ...]) -> Outcome:
        dead = self._number(self._dead(position, process))
        return Outcome(dead, sent, f"{_sentence(told)}, and crashes", crashed=True)

    def _performed(
        self,
        position: int,
        process: Process,
        events: tuple[Event, ...],
        effects: tuple[Effect, ...],
        sent: int,
        told: tuple[str | Effect, ...],
    ) -> Iterator[Outcome]:
        """Everything that may come of `events`, which happen one after the other, after `effects`."""
        while events or effects:
            if not effects:
                event, events = events[0], events[1:]
                match event:
                    case Prepared(yes=True):
                        process = process._replace(branch=BranchPhase.PREPARED, voted=True, working=False)
                        yield self._crashed(position, process, sent, told)
                    case Prepared(yes=False):
                        process = process._replace(working=False, ever=process.ever | _ABORTED)
                    case TimedOut():
                        process = process._replace(timer=None)
                role, more = process.role.step(event)
                process, effects = process._replace(role=role), tuple(more)
                continue
            effect, effects = effects[0], effects[1:]
            if len(told) > 1 and isinstance(effect, (Force, Send) if self.scope.synchronous else Force):
                yield self._crashed(position, process, sent, told)
            if not isinstance(effect, SetTimer):
                told = (*told, effect)
            match effect:
                case Send(to, message) if to == self.names[position]:
                    events = (*events, Received(to, message))
                case Send(to, message):
                    sent |= self._packet(position, self.names.index(to), message)
                case Force() if not (self.scope.synchronous or self.scope.restarts):
                    pass  # nobody will read it
                case Force(record):
                    others = [known for known in process.log if type(known) is not type(record)]
                    process = process._replace(log=(*others, record))
                case SetTimer(rounds) if self.scope.synchronous:
                    process = process._replace(timer=rounds)
                case PrepareBranch() if self.scope.slow:
                    process = process._replace(working=True)
                case PrepareBranch():
                    no = self._performed(
                        position, process, (Prepared(yes=False), *events), effects, sent, (*told, "refuses")
                    )
                    yield from (outcome._replace(refused=True) for outcome in no)
                    events = (Prepared(yes=True), *events)
                case CommitBranch():
                    process = process._replace(branch=BranchPhase.COMMITTED, ever=process.ever | _COMMITTED)
                case AbortBranch():
                    process = process._replace(branch=BranchPhase.ABORTED, ever=process.ever | _ABORTED)
                case TellClient(committed):
                    heard = _TOLD_COMMITTED if committed else _TOLD_ABORTED
                    process = process._replace(ever=process.ever | heard)
        yield Outcome(self._number(process), sent, _sentence(told) if len(told) > 1 else None)

    def _packet(self, sender: int, to: int, message: Message) -> int:
        """The bit of a message on the wire."""
        packet = (sender, to, message)
        number = self._packet_numbers.setdefault(packet, len(self._packets))
        if number == len(self._packets):
            self._packets.append(packet)
            self._inbox[to] |= 1 << number
        return 1 << number


def _sentence(told: Sequence[str | Effect]) -> str:
    parts: list[str] = []
    for is_words, group in groupby(told, key=lambda each: isinstance(each, str)):
        some = list(group)
        parts += some if is_words else done(some)
    return ", ".join(parts)
