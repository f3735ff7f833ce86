"""One simulated run: machines, network and disks in virtual time, the clients, and the fault.

All counting happens here, below the protocols: messages when they enter the network, and forced writes when the disk
syncs. A run is fully determined by its seed.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from ..virtual.cluster import VirtualCluster
from ..virtual.disk import SimulatedDisk
from ..virtual.machines import NOBODY
from .bank import TABLES, Bank
from .faults import FAULTS, LASTS_S, SLOW_S, Fault, Moment
from .store import Store
from .transfers import BANKS, Transfer

DELAY_S: Final = (0.0003, 0.0007)
"""The range of one-way message delays, typical of zones within one region."""
SYNC_S: Final = (0.0005, 0.0015)
"""The range of durations of a forced write."""
NODES: Final = ("n1", "n2", "n3")
"""The coordinators' machines. A protocol with one coordinator uses the first."""
CLIENT: Final = "client"


class DiagramRow(NamedTuple):
    """One row of a sequence diagram: a message, an action of one process, or an event that affects all of them."""

    at_s: float
    what: str
    who: str | None = None
    to: str | None = None
    arrives: bool = True


class Run(Protocol):
    """The interface through which the simulation runs a protocol."""

    async def open(self) -> None:
        """Starts the processes that must be running before the first transfer."""
        ...

    def begin(self, transfer: Transfer) -> None:
        """Starts a client's transfer. The outcome is reported through `Simulation.answer`."""
        ...

    def coordinator(self) -> str:
        """The machine that currently coordinates."""
        ...

    def called(self, machine: str) -> str:
        """The display name of the process on this machine."""
        ...

    def back(self, machine: str) -> None:
        """Restarts this machine's dead process from its disk."""
        ...


class CountedDisk(SimulatedDisk):
    """Counts forced writes."""

    sync_s = SYNC_S
    forced = 0

    def call(
        self, what: str, name: str, effect: Callable[[], None], partly: Callable[[int], None] | None = None
    ) -> None:
        """Carry out one call of the disk, and count forced writes."""
        self.history.clear()
        self.forced += what == "sync"
        super().call(what, name, effect, partly)


class Simulation(VirtualCluster):
    """Runs one protocol on simulated machines.

    victim: the number of the transfer that the fault hits.
    lasts_s: the duration of the fault.
    even: whether message delays and forced writes take a constant time instead of a random one.
    delay_s: the message delay if `even` is set.
    """

    def __init__(
        self,
        seed: int,
        fault: Fault,
        victim: int,
        *,
        lasts_s: float = LASTS_S,
        even: bool = False,
        delay_s: float = sum(DELAY_S) / 2,
    ) -> None:
        super().__init__(seed)
        self.lasts_s = lasts_s
        self.fault = fault
        self.victim = victim
        self.net.delay_s = DELAY_S if not even else (delay_s, delay_s)
        self.net.sent = self._sent
        self.messages = 0
        """The number of messages sent over the network, excluding those to clients."""
        self.disks: dict[str, CountedDisk] = {}
        for number, name in enumerate((*NODES, *BANKS, CLIENT), start=1):
            self.add(name, f"127.0.1.{number}")
            self.disks[name] = disk = CountedDisk(self.stream(f"disk {name}"), where=f"/{name}")
            if even:
                disk.sync_s = (sum(SYNC_S) / 2,) * 2
        self.banks = {
            name: Bank(name, Store(self.loop, self.disks[name], TABLES), lambda: self.loop.now_s) for name in BANKS
        }
        self.asked_s: dict[int, float] = {}
        self.answered: dict[int, tuple[float, bool]] = {}
        """For each transfer, when its client received the outcome, and whether it committed."""
        self.struck_s: float | None = None
        """When the fault began."""
        self.healed_s: float | None = None
        """When the fault ended."""
        self.lines: list[tuple[float, int | None, str]] = []
        """The trace. Each line has a time, a transfer number (None if it concerns all transfers) and a text."""
        self.steps: list[DiagramRow] = []
        """The diagram rows of the transfer that the fault hits."""
        self.unlucky = self.stream("unlucky").choice(BANKS[1:])
        """The bank that dies or becomes slow. It is never the first bank, where the clients work."""
        self._written: dict[tuple[str, str, int], float] = {}
        self.on_open: Callable[[], None] = lambda: None
        self.on_begin: Callable[[], None] = lambda: None
        self._running: Run

    def say(self, number: int | None, text: str) -> None:
        """Adds a line to the trace."""
        if number in (None, self.victim):
            self.lines.append((self.loop.now_s, number, text))
        if number is None:
            self.steps.append(DiagramRow(self.loop.now_s, text.removeprefix("*** ")))

    def show(self, number: int, what: str, who: str, to: str | None = None, *, arrives: bool = True) -> None:
        """Adds a row to the diagram."""
        if number == self.victim:
            self.steps.append(DiagramRow(self.loop.now_s, what, who, to, arrives))

    def _sent(self, _sender: str, receiver: str, connection: int, what: object) -> None:
        if receiver == CLIENT:
            return
        if isinstance(what, bytes):
            # The head and the body of one message are written one after the other, while no time passes.
            key = (_sender, receiver, connection)
            if self._written.get(key) == self.loop.now_s:
                return
            self._written[key] = self.loop.now_s
        self.messages += 1

    @property
    def forced(self) -> int:
        """The number of forced writes on all disks."""
        return sum(disk.forced for disk in self.disks.values())

    # Clients.

    async def run(self, running: Run, transfers: Sequence[Transfer], *, at_least_s: float) -> None:
        """Runs the transfers and the fault until every transfer has ended, or a time limit expires."""
        self._running = running
        self.begin(CLIENT)
        await running.open()
        self.on_open()
        began_s = self.loop.now_s
        for transfer in transfers:
            self.loop.call_at(began_s + transfer.at_s, self._begin, transfer)
        await asyncio.sleep(max(at_least_s, transfers[-1].at_s + 0.1))
        end_s = self.loop.now_s + 2 * self.lasts_s
        while not self._is_over() and self.loop.now_s < end_s:  # noqa: ASYNC110 - virtual time costs nothing
            await asyncio.sleep(0.1)

    def _begin(self, transfer: Transfer) -> None:
        self.asked_s[transfer.number] = self.loop.now_s
        self.on_begin()
        self.say(transfer.number, f"the client requests the transfer: {transfer}")
        self.show(transfer.number, f"the client requests the transfer: {transfer}", CLIENT)
        self._running.begin(transfer)

    def _is_over(self) -> bool:
        if (self.fault is not Fault.NONE and self.healed_s is None) or len(self.answered) < len(self.asked_s):
            return False
        return not any(bank.store.tables["holds"] for bank in self.banks.values()) and not self.halves()

    def halves(self) -> list[int]:
        """Returns the transfers that only some of the banks have committed."""
        banks = self.banks.values()
        return [number for number in self.asked_s if len({bank.outcome(number) is True for bank in banks}) > 1]

    def answer(self, number: int, *, committed: bool) -> None:
        """Records that a client has received its outcome. Duplicates are ignored."""
        if number not in self.answered:
            self.answered[number] = (self.loop.now_s, committed)
            heard = f"the client receives: {'committed' if committed else 'aborted'}"
            self.say(number, heard)
            self.show(number, heard, CLIENT)

    # The fault.

    def reached(self, moment: Moment, number: int, machine: str) -> bool:
        """Injects the fault if it is due at this moment of the transfer. Returns whether it killed `machine`."""
        if number != self.victim or self.struck_s is not None or FAULTS[self.fault].moment is not moment:
            return False
        if self.fault is Fault.PARTICIPANT and machine != self.unlucky:
            return False
        self.struck_s = self.loop.now_s
        match self.fault:
            case Fault.COORDINATOR | Fault.PARTICIPANT:
                self._kill(machine)
                return True
            case Fault.PARTITION:
                self._part(machine)
            case Fault.SLOW:
                self._slow()
        return False

    def _heals(self, how: Callable[[], None]) -> None:
        def heal() -> None:
            how()
            self.healed_s = self.loop.now_s

        self.later(self.loop.now_s + self.lasts_s, heal)

    def _kill(self, name: str) -> None:
        life = self.machines[name].life
        assert life is not None
        life.dies()
        self.say(None, f"*** {self._running.called(name)} loses power")

        def end() -> None:
            self.end(name, power=True)
            if name in self.banks:
                self.banks[name].crash()
            else:
                self.disks[name].lose_power()

        def back() -> None:
            self.say(None, f"*** {self._running.called(name)} is back")
            self._running.back(name)

        self.loop.call_soon(end, context=NOBODY)
        self._heals(back)

    def _part(self, told: str) -> None:
        """Partitions the coordinator and bank `told` from the other banks. Other nodes get a random side."""
        coordinator = self._running.coordinator()
        rng = self.stream("sides")
        near = [coordinator, told, *([CLIENT] if told == BANKS[0] else [])]
        near += [node for node in NODES if node != coordinator and rng.random() < 0.5]
        near = [name for name in self.machines if name in near and self.machines[name].lives]
        far = [name for name in self.machines if name not in near and self.machines[name].lives]
        pairs = [(one, other) for one in near for other in far]
        self.say(None, f"*** the network partitions: {self._listed(near)} | {self._listed(far)}")
        for one, other in pairs:
            self.net.cut(one, other)
            self.net.cut(other, one)

        def mended() -> None:
            self.say(None, "*** the partition heals")
            for one, other in pairs:
                self.net.mend(one, other)
                self.net.mend(other, one)

        self._heals(mended)

    def _listed(self, machines: Sequence[str]) -> str:
        return ", ".join(self._running.called(name) for name in machines)

    def _slow(self) -> None:
        bank = self.unlucky
        self.say(None, f"*** messages from and to {bank} take {SLOW_S:g} s longer")
        links = [frozenset({bank, name}) for name in self.machines if name != bank]
        self.net.slow_s.update(dict.fromkeys(links, SLOW_S))

        def mended() -> None:
            self.say(None, f"*** {bank} is back to normal speed")
            self.net.slow_s.clear()

        self._heals(mended)

    def later(self, at_s: float, what: Callable[[], None]) -> None:
        """Schedules `what` at this simulation time, independently of any machine's life."""
        NOBODY.copy().run(self.loop.call_at, at_s, what)
