"""Routes all messages between actors, and injects the fault at the right moment.

Each actor has a single connection, to the hub. So a link is cut exactly between two messages rather than at an
approximate time, and the run is reproducible although its processes are real.
"""

import asyncio
import json
import random
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from ....local.ports import HOST
from ....local.process import ProcessTrouble
from ..faults import FAULTS, Fault, Moment
from ..transfers import ALONE, BANKS, Transfer
from .frames import line

LASTS_S: Final = 5.0
"""How long a fault lasts before the dead process restarts or the network heals."""
ANSWER_S: Final = 60.0
"""The time allowed for a client's response when nothing fails, even on a busy machine."""
SLOW_S: Final = 4.0
"""The delay that a slow link adds to each message. As in the simulation, it exceeds every participant's timeout."""


@dataclass(slots=True)
class Seen:
    """The actors' reports about one transfer. Times are on the monotonic clock."""

    transfer: Transfer
    began_s: float
    held: dict[str, float] = field(default_factory=dict)
    """When each bank prepared its branch."""
    ended: dict[str, tuple[float, bool]] = field(default_factory=dict)
    """When each bank ended its branch, and whether it committed."""
    answer: tuple[float, bool] | None = None
    answered: asyncio.Event = field(default_factory=asyncio.Event)


class Hub:
    """Carries the messages between all processes of one run.

    names: all processes. Clients call the first one, and the first one without a database is the coordinator.
    kill: kills the named process immediately.
    """

    def __init__(self, names: Sequence[str], fault: Fault, kill: Callable[[str], None]) -> None:
        self.names = names
        self.fault = fault
        self.victim: int | None = None
        self.struck_s: float | None = None
        self.struck = asyncio.Event()
        self.dead: str | None = None
        self.transfers: dict[int, Seen] = {}
        self.open: set[int] = set()
        """Transfers that have not ended everywhere."""
        self.unlucky = BANKS[-1]
        self._kill = kill
        self._cuts: set[frozenset[str]] = set()
        self._slow: str | None = None
        """The process whose messages are delayed."""
        self._writers: dict[str, asyncio.StreamWriter] = {}
        self._changed = asyncio.Condition()
        self._lost: str | None = None
        """The process that exited unexpectedly, if any."""
        self._hearing: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None

    async def __aenter__(self) -> Hub:
        self._server = await asyncio.start_server(self._accept, HOST, 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()
        for writer in self._writers.values():
            writer.close()
        await asyncio.gather(*self._hearing, return_exceptions=True)

    @property
    def port(self) -> int:
        """The port on which the hub listens."""
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def until(self, holds: Callable[[], bool], within_s: float) -> bool:
        """Waits until `holds` is true, or returns False on timeout. Raises `ProcessTrouble` if a process exits."""
        try:
            async with asyncio.timeout(within_s), self._changed:
                await self._changed.wait_for(lambda: holds() or self._lost is not None)
        except TimeoutError:
            return False
        if self._lost is not None:
            raise ProcessTrouble(f"the process of {self._lost} has exited")
        return True

    def connected(self, names: Collection[str]) -> bool:
        """Whether all of these processes are connected."""
        return set(names) <= set(self._writers)

    # What actors say.

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._hearing.add(task)
        first = await reader.readline()
        if not first:
            writer.close()
            return
        name = json.loads(first)["name"]
        self._writers[name] = writer
        await self._notify()
        try:
            while said := await reader.readline():
                self._heard(name, json.loads(said))
                await self._notify()
        except ConnectionResetError:
            pass  # it was killed
        finally:
            writer.close()
            if self._writers.get(name) is writer:
                del self._writers[name]
                if name != self.dead:
                    self._lost = name
                    await self._notify()

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    def _heard(self, name: str, frame: dict[str, Any]) -> None:
        seen, now_s = self.transfers[frame["number"]], time.monotonic()
        if name == self.dead:
            return  # it had said so before it died, and nobody hears it any more
        if frame.get("held"):
            seen.held.setdefault(name, now_s)
        elif "held" in frame:
            seen.ended.setdefault(name, (now_s, False))  # it has refused
        elif "ended" in frame:
            seen.ended.setdefault(name, (now_s, frame["ended"]))
        elif "answer" in frame:
            if not self._reached(Moment.ALL_VOTED, frame["number"], name) and seen.answer is None:
                seen.answer = (now_s, frame["answer"])
                seen.answered.set()
        elif "to" in frame:
            self._carry(name, frame)
        if seen.answer is not None and seen.ended.keys() >= seen.held.keys():
            self.open.discard(seen.transfer.number)
        else:
            self.open.add(seen.transfer.number)

    def _carry(self, sender: str, frame: dict[str, Any]) -> None:
        number, to = frame["number"], frame["to"]
        if sender not in BANKS and to in BANKS and self._reached(Moment.ALL_VOTED, number, sender):
            return
        if frozenset({sender, to}) in self._cuts:
            return
        if to in BANKS and self._reached(Moment.FIRST_TOLD, number, to):
            return
        deliver = partial(self._deliver, to, number, event="received", sender=sender, message=frame["message"])
        if self._slow in (sender, to):
            asyncio.get_running_loop().call_later(SLOW_S, deliver)
        else:
            deliver()

    def _deliver(self, to: str, number: int, **event: Any) -> None:
        writer = self._writers.get(to)
        if writer is None:
            return
        transfer = self.transfers[number].transfer
        parts = [(part.bank, part.account, part.amount) for part in transfer.parts if to in (part.bank, ALONE)]
        writer.write(line(number=number, parts=parts, **event))

    def begin(self, transfer: Transfer) -> Seen:
        """Starts a transfer at the first bank, where the client works and requests the commit."""
        seen = self.transfers[transfer.number] = Seen(transfer, time.monotonic())
        self.open.add(transfer.number)
        self._deliver(self.names[0], transfer.number, event="begin")
        return seen

    async def submit(self, transfer: Transfer) -> bool:
        """Starts a transfer, waits for the outcome, and returns whether it committed. Raises `TimeoutError`."""
        seen = self.begin(transfer)
        async with asyncio.timeout(ANSWER_S):
            await seen.answered.wait()
        assert seen.answer is not None
        return seen.answer[1]

    def back(self, name: str) -> None:
        """Delivers the restart event for every transfer to a dead process that has reconnected."""
        self.dead = None
        for number in self.transfers:
            self._deliver(name, number, event="restarted")

    # The fault.

    def _reached(self, moment: Moment, number: int, name: str) -> bool:
        """Injects the fault if it is due at this moment of the transfer. Returns whether it killed process `name`."""
        if number != self.victim or self.struck_s is not None or FAULTS[self.fault].moment is not moment:
            return False
        if len(self.transfers[number].held) < len(BANKS) or (self.fault is Fault.PARTICIPANT and name != self.unlucky):
            return False
        self.struck_s = time.monotonic()
        self.struck.set()
        if self.fault is Fault.PARTITION:
            rng = random.Random(f"sides {number}")
            near = {next(each for each in self.names if each not in BANKS), name}
            near |= {each for each in self.names if each not in (*near, *BANKS) and rng.random() < 0.5}
            self._cuts = {frozenset({one, far}) for one in near for far in self.names if far not in near}
            return False
        if self.fault is Fault.SLOW:
            self._slow = self.unlucky
            return False
        self.dead = name
        self._kill(name)
        return True

    def heal(self) -> None:
        """Ends any partition or delay."""
        self._cuts.clear()
        self._slow = None
