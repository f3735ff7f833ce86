"""Plans the faults of a chaos run from a seed, and injects them.

Each requested kind of fault occurs once, in random order, followed by randomly chosen kinds. A few faults may overlap,
so that there is sometimes no majority, but no target has two faults at once. A target is a name or a role (`leader`,
`follower`); a role is resolved when the fault begins.
"""

import asyncio
import math
import random
import shutil
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ...local.process import ProcessTrouble
from ...replication.network.clock_differences import ASK_EVERY_S
from ...replication.storage.disk import RealDisk
from ...replication.voters.status_file import load
from ..history import History
from ..processes import CLIENTS
from .set_clock import has_seen, set_clock
from .site import APPLICATION, LEDGER, ON_SERVER, SERVER, Site, well

KINDS: Final = ("kill", "lose", "pause", "cut", "slow", "disk", "clock")

MAX_AT_ONCE: Final = 3
FIRST_S: Final = 2.0
"""How long there is load before the first fault."""

_LASTS_S: Final = {
    "kill": (0.3, 5.0),
    "lose": (0.3, 3.0),
    "pause": (0.3, 6.0),
    "cut": (0.5, 7.0),
    "slow": (2.0, 8.0),
    "disk": (2.0, 6.0),
    "clock": (2.0, 8.0),
}
_STALL_S: Final = (0.3, 10.0)
"""The range of durations for which participants and databases are killed or paused, so that their work piles up."""

_GAP_S: Final = (0.5, 4.0)
_DELAYS_S: Final = (0.02, 0.3)
STEPS_S: Final = (30.0, 6 * 3600.0)
"""The range of clock shifts. It exceeds `RETENTION_S`, because a shift must not make transactions expire."""

_START_TRIES: Final = 20
_AGAIN_S: Final = 1.0
_FREE_S: Final = 60.0
"""How long a fault waits for a target that is not impaired."""

_LEADER_S: Final = 1.0
_REJOIN_S: Final = 120.0
_SERVER_S: Final = 60.0
_RECOVERY_S: Final = 8.0
"""Recovery normally takes milliseconds here.

But PostgreSQL 18 has been seen to hang forever after its startup process ran out of disk space, even once space was
available again.
"""

_URGES: Final = 0.5
_LOOK_S: Final = 0.05
_SEEN_S: Final = 3 * ASK_EVERY_S
"""A leader reads its wall clock for every transaction.

A former leader reads it only when other nodes ask for the time, and those nodes may be impaired.
"""

_ON_SERVER: Final = [SERVER, ON_SERVER, LEDGER]
"""The targets that are impaired when the database server is."""

Undo = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One planned fault.

    target: a name, or the role `leader` or `follower`, which is resolved at `due_s`.
    other: the other end of a link. `all` means the other nodes and all services if `target` is a node, and otherwise
        all nodes.
    amount: a slow link's delay in each direction, or a clock's shift, in seconds.
    one_way: whether only the data that `target` sends is lost.
    """

    number: int
    kind: str
    target: str
    due_s: float
    for_s: float
    other: str | None = None
    amount: float = 0.0
    one_way: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Targets:
    """The possible targets besides the nodes.

    participants: the services.
    servers: the database servers, which can be killed and paused.
    stores: the databases' disks.
    applications: the processes that run application-managed transactions.
    clients: the collective name of all clients of the nodes.
    """

    participants: Sequence[str]
    servers: Sequence[str] = ()
    stores: Sequence[str] = ()
    applications: Sequence[str] = ()
    clients: str = "clients"


def make_plan(seed: int, *, seconds: float, kinds: Sequence[str], targets: Targets) -> list[Fault]:
    """Chooses all faults of `seconds` of load, in order of time."""
    rng = random.Random(f"plan {seed}")
    faults: list[Fault] = []
    due_s = FIRST_S
    waiting = list(kinds)
    rng.shuffle(waiting)
    while kinds:
        kind = waiting.pop() if waiting else rng.choice(kinds)
        going = sorted(each.due_s + each.for_s for each in faults if each.due_s + each.for_s > due_s)
        if len(going) >= MAX_AT_ONCE:
            due_s = max(due_s, going[-MAX_AT_ONCE])
        fault = _fault(rng, len(faults) + 1, kind, due_s, seconds / 6, targets)
        if due_s + fault.for_s > seconds:
            break
        faults.append(fault)
        due_s += min(rng.uniform(*_GAP_S), (seconds - FIRST_S) / (2 * len(kinds)))  # all kinds, in short runs too
    return faults


def _fault(rng: random.Random, number: int, kind: str, due_s: float, most_s: float, targets: Targets) -> Fault:
    participant = rng.choice(targets.participants)
    target = rng.choices(["leader", "follower", participant], weights=[5, 3, 3])[0]
    other: str | None = None
    amount, one_way = 0.0, False
    match kind:
        case "kill" | "pause" if targets.servers and rng.random() < 0.15:
            target = rng.choice(targets.servers)
        case "kill" | "pause" if targets.applications and rng.random() < 0.15:
            target = rng.choice(targets.applications)
        case "cut" | "slow":
            target, other = _link(rng, target, participant, targets)
            if kind == "slow":
                amount = rng.uniform(*_DELAYS_S)
            else:
                one_way = rng.random() < 0.3
        case "lose":
            target = rng.choice(["leader", "follower"])
        case "disk":
            target = rng.choice(["leader", "leader", "follower", *targets.stores])
        case "clock":
            # A follower rarely reads its wall clock. The shift is log-uniform, to get both small and large ones.
            target = "leader"
            amount = rng.choice([-1, 1]) * math.exp(rng.uniform(*map(math.log, STEPS_S)))
    stalls = kind in ("kill", "pause") and target in (*targets.participants, *targets.servers)
    for_s = min(rng.uniform(*(_STALL_S if stalls else _LASTS_S[kind])), most_s)
    return Fault(
        number=number, kind=kind, target=target, other=other, due_s=due_s, for_s=for_s, amount=amount, one_way=one_way
    )


def _link(rng: random.Random, target: str, participant: str, targets: Targets) -> tuple[str, str]:
    """Chooses both ends: nodes, a node and a service, clients and a node; or one of them and all that it talks to."""
    what = rng.random()
    if what < 0.15:
        return targets.clients, rng.choice(["leader", "leader", "follower", "all"])
    if target in targets.participants:
        return target, rng.choice(["leader", "follower", "all"])
    if what < 0.35:
        return target, participant
    return target, rng.choice(["follower", "follower", "all"])


class FaultInjector:
    """Injects the planned faults at `site`, and calls `tell` with a description of each.

    `busy` holds the currently impaired targets. `lost` is the node that has lost its disk and is not yet a voter again.
    Only one of three nodes may be lost at a time, because entries that only two nodes held could be gone for good.
    """

    def __init__(
        self, site: Site, history: History, plan: Sequence[Fault], seed: int, tell: Callable[[str], None]
    ) -> None:
        self.plan = plan
        self._tell = tell
        self._site = site
        self._history = history
        self._rng = random.Random(f"targets {seed}")
        self.busy: set[str] = set()
        self.lost: str | None = None
        self._choosing = asyncio.Lock()

    async def run(self, began_s: float) -> None:
        """Injects the plan, timed from `began_s`. Every fault is ended before returning, even on cancellation."""
        for fault in self.plan:
            self._history.note(
                "planned", fault=fault.number, kind=fault.kind, target=fault.target, due=fault.due_s, for_s=fault.for_s
            )
        async with asyncio.TaskGroup() as group:
            for fault in self.plan:
                await asyncio.sleep(max(0.0, began_s + fault.due_s - self._history.now_s))
                group.create_task(self.carry_out(fault))

    async def carry_out(self, fault: Fault) -> None:
        """Begins a fault as soon as there is a target that is not impaired, and ends it."""
        until_s = self._history.now_s + _FREE_S
        while (target := await self.choose(fault)) is None:
            if fault.kind == "lose" and self.lost is not None:
                # The rejoining node has its own, longer deadline, which ends the run if it expires.
                until_s = self._history.now_s + _FREE_S
            if self._history.now_s > until_s:
                self.note(fault, fault.target, fired=False, detail="all possible targets were already impaired")
                return
            await asyncio.sleep(0.1)
        undo: Undo | None = None
        try:
            undo = await self.begin(fault, target)
            await asyncio.sleep(fault.for_s)
        finally:
            if undo is not None:
                # The fault must end even if the run is cancelled.
                await asyncio.shield(undo())
            self.busy.discard(target)
            self._history.note("ended", fault=fault.number, kind=fault.kind, target=target)

    def note(
        self,
        fault: Fault,
        target: str,
        *,
        fired: bool,
        detail: str,
        parts: Sequence[str] = (),
        links: Sequence[tuple[str, str]] = (),
    ) -> None:
        """Records that a fault has begun, with the impaired targets (`parts`) and the disconnected pairs (`links`)."""
        self._tell(f"{fault.kind} {target}: {detail}")
        self._history.note(
            "began",
            fault=fault.number,
            kind=fault.kind,
            target=target,
            parts=[*parts],
            links=[[*link] for link in links],
            fired=fired,
            detail=detail,
        )

    async def choose(self, fault: Fault) -> str | None:
        """Finds the target of the fault, which no other fault can choose from now on."""
        async with self._choosing:
            target = await self._target(fault)
            if target is not None:
                self.busy.add(target)
                if fault.kind == "lose":
                    self.lost = target
            return target

    async def _target(self, fault: Fault) -> str | None:
        """Resolves the fault's target, substituting another of the same kind if it is already impaired."""
        nodes = self._site.cluster.nodes
        if fault.kind == "lose" and self.lost is not None:
            return None
        if fault.target in (*self._site.servers, *self._site.disks, APPLICATION, CLIENTS):
            absent = fault.target == APPLICATION and not self._site.process(APPLICATION).alive
            return None if absent or fault.target in self.busy else fault.target
        if fault.target in self._site.services:
            return next(iter(well([fault.target, *self._site.services], self.busy)), None)
        leader = await self._leader()
        free = well(nodes, self.busy)
        if fault.target == "leader" and leader in free:
            return leader
        if fault.kind == "clock":
            return None  # followers rarely read their clocks, so wait for a healthy leader
        others = [node for node in free if node != leader] or free
        return self._rng.choice(others) if others else None

    async def _leader(self) -> str | None:
        try:
            async with asyncio.timeout(_LEADER_S):
                found = await self._site.cluster.leader()
        except TimeoutError:
            return None
        return None if found is None else found.node

    async def begin(self, fault: Fault, target: str) -> Undo:
        """Injects the fault, records it, and returns a function that ends it."""
        match fault.kind:
            case "kill":
                return await self._kill(fault, target)
            case "lose":
                return await self._lose(fault, target)
            case "pause":
                return self._pause(fault, target)
            case "cut" | "slow":
                return await self._links(fault, target)
            case "disk":
                return await self._disk(fault, target)
            case _:
                return self._clock(fault, target)

    # -------------------------------------------------------------------------------------------- processes

    async def _kill(self, fault: Fault, target: str) -> Undo:
        server = self._site.servers.get(target)
        who = str(self._site.process(target).pid) if server is None else "the server and its children"
        if target == APPLICATION:
            # Not waited for: `Restarts` starts it again, and there would be another process by then.
            identity = self._site.process(target).identity
            ran = identity is not None and identity.signal(signal.SIGKILL)
        else:
            ran = await self._site.kill(target)
        self.note(
            fault, target, parts=[target] if server is None else _ON_SERVER, fired=ran, detail=f"kill -9 of {who}"
        )
        return (lambda: self.start(target)) if server is None else server.start

    async def _lose(self, fault: Fault, target: str) -> Undo:
        """Kills the node and deletes its disk; it starts empty, and the others send it their state."""
        cluster = self._site.cluster
        pid = cluster.process(target).pid
        ran = await cluster.kill(target)
        folder = next(config.data for config in cluster.configs if config.node == target)
        gone = await asyncio.to_thread(_empty, folder)
        detail = f"kill -9 of {pid}, and its data directory with {gone} files was deleted"
        self.note(fault, target, parts=[target], fired=ran and gone > 0, detail=detail)

        async def rejoin() -> None:
            began_s = self._history.now_s
            await self.start(target, rejoin=True)
            while (status := await cluster.status(target)) is None or not _is_voter(status):
                if self._history.now_s > began_s + _REJOIN_S:
                    raise ProcessTrouble(f"{target} is still not a voter {_REJOIN_S:g} s after it lost its disk")
                await asyncio.sleep(_LOOK_S)
            self.lost = None
            after_s = round(self._history.now_s - began_s, 2)
            self._history.note("rejoined", fault=fault.number, node=target, after_s=after_s)
            self._tell(f"{target} is a voter again, {after_s:.1f} s after it restarted empty")

        return rejoin

    async def start(self, target: str, *, rejoin: bool = False) -> None:
        """Restarts the target, with its data or empty. Raises `ProcessTrouble` if it does not start."""
        if target == APPLICATION:
            return  # `Restarts` starts it again
        for tries in range(1, _START_TRIES + 1):
            try:
                if target in self._site.services:
                    await self._site.services[target].start()
                else:
                    await self._site.cluster.start_node(target, rejoin=rejoin and not self._has_voter_status(target))
            except ProcessTrouble as error:
                # A database server that is down, too, keeps its service from starting.
                if tries == _START_TRIES or self._site.process(target).alive:
                    raise
                self._history.note("note", text=f"{target} did not start: {error}")
                await asyncio.sleep(_AGAIN_S)
            else:
                return

    def _has_voter_status(self, node: str) -> bool:
        """Returns whether the node has begun to rejoin. Its directory then records that, and it starts normally."""
        folder = next(config.data for config in self._site.cluster.configs if config.node == node) / "log"
        return folder.exists() and load(RealDisk(folder)) is not None

    def _pause(self, fault: Fault, target: str) -> Undo:
        server = self._site.servers.get(target)
        paused = server or self._site.process(target)
        parts, who = ([target], paused.pid) if server is None else (_ON_SERVER, "the server and its children")
        self.note(fault, target, parts=parts, fired=paused.pause(), detail=f"SIGSTOP of {who}")

        async def resume() -> None:
            paused.resume()

        return resume

    # -------------------------------------------------------------------------------------------- links

    async def _links(self, fault: Fault, target: str) -> Undo:
        site = self._site
        far = await self._far(fault, target)
        links = [each for other in far for each in site.between(target, other)]
        fired = bool(links)
        for link, forth in links:
            cut = fault.kind == "cut"
            there, back = cut and (forth or not fault.one_way), cut and (not forth or not fault.one_way)
            if cut:
                link.cut(fault, there=there, back=back)
            else:
                link.slow(fault, fault.amount)
            fired = fired and link.suffers(there=there, back=back, delay_s=fault.amount)
        names = ", ".join(far)
        what = f"{fault.amount * 1000:.0f} ms each way" if fault.kind == "slow" else "all traffic is blocked"
        detail = f"{target} {'->' if fault.one_way else '-'} {names}: {what}"
        parted = [(target, other) for other in far] if fault.kind == "cut" else []
        self.note(fault, target, links=parted, fired=fired, detail=detail)

        async def heal() -> None:
            for link, _ in links:
                link.heal(fault)

        return heal

    async def _far(self, fault: Fault, target: str) -> list[str]:
        """Finds the names at the other ends of the links that the fault affects."""
        site = self._site
        others = [node for node in site.cluster.nodes if node != target]
        if fault.other == "all":
            return [*others, *site.services] if target in site.cluster.nodes else others
        if fault.other in site.services:
            return [fault.other]
        leader = await self._leader()
        if fault.other == "leader" and leader in others:
            return [leader]
        if target in site.cluster.nodes:
            return [self._rng.choice(others)]
        return [self._rng.choice([node for node in others if node != leader])]

    # -------------------------------------------------------------------------------------------- disks and clocks

    async def _disk(self, fault: Fault, target: str) -> Undo:
        disk = self._site.disks[target]
        # A database server can run for minutes on its preallocated log. So half of the time, force it to start a new
        # log file. Connect first, because it accepts no connections while its disk is full.
        urges = target == SERVER and self._rng.random() < _URGES
        connection = await self._connect() if urges else None
        free = disk.fill()
        detail = f"filled the last {free >> 10} KiB" + (", and forced a new WAL file" if urges else "")
        self.note(fault, target, parts=self._site.relies_on(target), fired=disk.free_bytes == 0, detail=detail)
        if connection is not None:
            await self._needs_room(fault, connection)

        async def clear() -> None:
            disk.clear()
            if target == SERVER:
                await self.restart_server()

        return clear

    async def _connect(self) -> Any:
        import asyncpg  # available, because there is a server

        return await asyncpg.connect(self._site.dsns[0], timeout=_SERVER_S, command_timeout=_SERVER_S)

    async def _needs_room(self, fault: Fault, connection: Any) -> None:
        import asyncpg

        try:
            await connection.execute("SELECT pg_switch_wal()")
            await connection.execute("SELECT pg_current_xact_id()")
        except (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError) as error:
            self._history.note("note", text=f"fault {fault.number}: PostgreSQL says {error}")
        finally:
            connection.terminate()

    async def restart_server(self) -> None:
        """Makes sure that PostgreSQL runs. Without space for its log, it exits or hangs in recovery."""
        server = self._site.servers[SERVER]
        until_s = self._history.now_s + _RECOVERY_S
        killed = False
        while True:
            try:
                if server.pid is None:
                    await server.stop()
                    await server.start()
                    self._tell(f"{SERVER} had exited, and was restarted")
                await server.single("SELECT 1")
            except ProcessTrouble:
                # It may be about to end, or to recover.
                now_s = self._history.now_s
                if now_s > until_s and killed:
                    raise
                if now_s > until_s:
                    killed, until_s = True, now_s + _SERVER_S
                    self._tell(f"{SERVER} did not recover within {_RECOVERY_S:g} s; killing it")
                    await server.kill()
                await asyncio.sleep(_LOOK_S)
            else:
                return

    def _clock(self, fault: Fault, target: str) -> Undo:
        file = self._site.clock_files[target]
        ahead_ms = int(fault.amount * 1000)
        set_clock(file, ahead_ms)
        self.note(fault, target, fired=True, detail=f"its wall clock was set {_shift(fault.amount)}")

        async def back() -> None:
            until_s = self._history.now_s + _SEEN_S
            while not has_seen(file, ahead_ms) and self._history.now_s < until_s:  # noqa: ASYNC110  # a file
                await asyncio.sleep(0.05)
            self._history.note("calendar", fault=fault.number, seen=has_seen(file, ahead_ms))
            set_clock(file, 0)

        return back


def _is_voter(status: Mapping[str, Any]) -> bool:
    """Returns whether a node's status shows that it is a ready voter."""
    return status.get("role") in ("leader", "follower") and bool(status.get("ready"))


def _empty(folder: Path) -> int:
    """Removes all that is in `folder`, which itself may be a disk; returns how many files that were."""
    files = sum(1 for each in folder.rglob("*") if each.is_file())
    for each in folder.iterdir():
        if each.is_dir():
            shutil.rmtree(each)
        else:
            each.unlink()
    return files


def _shift(seconds: float) -> str:
    """Describes a clock shift, such as "1 h 5 min back"."""
    minutes, rest = divmod(round(abs(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    words = [f"{count} {unit}" for count, unit in ((hours, "h"), (minutes, "min"), (rest, "s")) if count]
    return f"{' '.join(words) or '0 s'} {'back' if seconds < 0 else 'forwards'}"
