"""One simulated run of a cluster with its participants and clients: faults are injected, healed, and checked for harm.

These parts are real: pysyncobj behind `RaftLog`; the journal and snapshots; `Node` with its ledger, driver, delivery,
connections, API and relay; and both sides' HTTP servers, the intake, the resolver and the participants' rules. These
are simulated: the event loop and its clocks, TCP, the transport between nodes, disks, and the banks' storage.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from outlast.cluster.lab.virtual.cluster import API_PORT, PARTICIPANT_PORT, VirtualCluster
from outlast.cluster.lab.virtual.libraries import libraries_live_in
from outlast.cluster.lab.virtual.machines import NOBODY, Life
from outlast.cluster.replication.log import CannotStart
from outlast.cluster.replication.raft.guard import MessageGuard
from outlast.cluster.replication.raft.raft_journal import RaftJournal
from outlast.cluster.replication.raft.raft_log import RaftLog
from outlast.cluster.replication.settings import RaftSettings
from outlast.cluster.replication.storage.journal import JournalSettings
from outlast.cluster.replication.storage.segments import SegmentSettings
from outlast.cluster.replication.voters.voter_set import COUNTS
from outlast.coordinator.config import Compatibility, NodeConfig, Timing
from outlast.coordinator.leader import open_sagas
from outlast.coordinator.ledger.verdicts import Verdict
from outlast.coordinator.levels import NEWEST, OLDEST
from outlast.coordinator.node import Node
from outlast.coordinator.protocol.entries import Begun, Opened
from outlast.coordinator.protocol.registry import PROTOCOLS, SAGA
from outlast.coordinator.protocol.saga import Saga
from outlast.coordinator.restore.reused_name import NameCheck
from outlast.participants.server import Participant
from outlast.participants.settings import ServerSettings
from tests.simulation.applications import Application
from tests.simulation.bank import OPENING_BALANCE, Bank, Behaviour, Heard, Store
from tests.simulation.checkers import CHECKERS, Checker
from tests.simulation.clients import ACCOUNTS, Client
from tests.simulation.customers import Customers
from tests.simulation.database import DATABASE_PORT, Session
from tests.simulation.faults import APPLICATIONS, BANKS, CLIENTS, DATABASES, NODES, SAGAS, SPARES, Miss, Plan, Strain
from tests.simulation.http import NoAnswer, call
from tests.simulation.injection import Injector
from tests.simulation.logs import Log, follows_from_faults
from tests.simulation.operators import edit_files, operate
from tests.simulation.pumps import SlowPump
from tests.simulation.recovery import Recovery
from tests.simulation.sagas import Completions, SagaClient
from tests.simulation.servers import AT_ONCE, Server
from tests.simulation.slow_database import STATEMENTS, SlowManager
from tests.simulation.watched import NodeDisk, watched_journal, watched_log, watched_node

CLUSTER: Final = "sim"
START_WITHIN_S: Final = 15.0
_JOURNAL: Final = JournalSettings(
    segments=SegmentSettings(segment_bytes=6 * 1024, preallocate_bytes=0),
    unsynced_bytes_max=2**24,
)
REST_WITHIN_S: Final = 40.0
"""After all is healed: whatever was begun has ended, everywhere, and every client has had its way once more."""
_RESTART_WITHIN_S: Final = 8.0


@dataclass(frozen=True, kw_only=True)
class Classes:
    """What a world is made of; known-bad variants put others in their places."""

    log: type[RaftLog] = RaftLog
    guard: type[MessageGuard] = MessageGuard
    journal: type[RaftJournal] = RaftJournal
    node: type[Node] = Node
    bank: type[Bank] = Bank
    manager: type[SlowManager] = SlowManager
    injector: type[Injector] = Injector
    recovery: type[Recovery] = Recovery
    saga: type[Saga] = Saga
    checks_name: bool = False
    """Whether leaders check for a reused cluster name. Off for recorded seeds, whose runs the queries would change."""


@dataclass(kw_only=True)
class Report:
    """The result of a run."""

    seed: int
    complaints: list[str]
    virtual_s: float
    transactions: int
    committed: int
    leaders: int
    counts: dict[str, int]
    trace: list[str] = field(default_factory=list)


class World(VirtualCluster):
    """A cluster, its participants and its clients, and what happens to them."""

    def __init__(self, seed: int, plan: Plan, classes: Classes, *, tracing: bool) -> None:
        super().__init__(seed)
        self.plan = plan
        self.names = (*NODES, *SPARES) if plan.changes else NODES
        self.classes = classes
        self.tracing = tracing
        self.trace: list[str] = []
        self.rng = self.stream("world")
        if tracing:
            self.net.note = lambda who, what: self.note(who, what, fine=True)
        self.nodes: dict[str, Node] = {}
        self.disks: dict[str, NodeDisk] = {}
        self.stores: dict[str, Store] = {}
        self.behaviours: dict[str, Behaviour] = {}
        self.servers: dict[str, Server] = {}
        """Databases of a strained world, by their machines."""
        self.banks: dict[str, Participant] = {}
        self.clients: dict[str, Client | Customers] = {}
        self.checkers: list[Checker] = [make() for make in CHECKERS]
        self._heard: dict[str, list[Callable[..., None]]] = {}
        self.defects: list[str] = []
        self.closing = False
        self._completions = Completions(self)
        self.injector = classes.injector(self)
        self.generation = 1
        self.is_down = False
        """There is no cluster, or not yet another one."""
        self.recovering = False
        """What was lost is not found out yet."""
        self.understands = {name: OLDEST if name in plan.old else NEWEST for name in self.names}
        """What the software of each node understands, when it runs next at the latest."""
        self._begun: set[str] = set()
        self._lists: set[int] = set()
        rng = self.stream("settings")
        for index, name in enumerate(self.names, start=1):
            self.add(name, f"127.0.1.{index}")
            self.disks[name] = NodeDisk(self, name, self.stream(f"disk {name}"))
        self._waits = {}
        accounts = ACCOUNTS if plan.strain is None else plan.strain.accounts
        for index, name in enumerate(BANKS, start=1):
            self.add(name, f"127.0.2.{index}")
            self.stores[name] = Store(self.stream(f"store {name}"), accounts)
            self.behaviours[name] = Behaviour()
            self._waits[name] = rng.random() < 0.4
        for index, name in enumerate((*CLIENTS, "admin"), start=1):
            self.add(name, f"127.0.3.{index}")
        self._batch = {name: rng.random() < 0.6 for name in BANKS}
        self.money = OPENING_BALANCE * len(accounts) * len(BANKS)
        self.journal_settings = _JOURNAL
        self.timing = Timing()
        self.peers = self.peers_of(NODES)
        self._raft = RaftSettings(
            snapshot_log_entries=rng.choice((8, 40, 100_000)), snapshot_piece_bytes=rng.choice((300, 5_000, 100_000))
        )
        self._bank_settings = ServerSettings(
            coordinators=tuple(peer.url for peer in self.peers), in_doubt_after_s=rng.choice((0.3, 1.0, 2.0))
        )
        self._log_type = watched_log(self, classes.log)
        if plan.strain is not None:
            self._add_servers(plan.strain)

    def _add_servers(self, strain: Strain) -> None:
        for index, (bank, name) in enumerate(DATABASES.items(), start=1):
            machine = self.add(name, f"127.0.4.{index}")
            self.servers[name] = Server(
                bank,
                machine,
                self.stores[bank],
                self.stream(name),
                lambda server: self.hear("bank_changed", server),
                statement_s=strain.load * AT_ONCE / (strain.rate * STATEMENTS),
            )

    # What is said of it.

    def note(self, who: str, what: str, *, fine: bool = False) -> None:
        """A line of the trace."""
        if self.tracing:
            self.trace.append(f"{self.loop.now_s:9.4f} {'  ' if fine else ''}{who:<5} {what}")

    def hear(self, what: str, *about: Any) -> None:
        """Tell the checkers that listen."""
        listeners = self._heard.get(what)
        if listeners is None:
            deaf = getattr(Checker, what)
            listeners = [getattr(each, what) for each in self.checkers if getattr(type(each), what) is not deaf]
            self._heard[what] = listeners
        now_s = self.loop.now_s
        for checker in self.checkers:
            checker.now_s = now_s
        if what == "injected":
            fault, _, missed = about
            self.net.count(f"fault: {fault.kind}" if missed is None else f"missed, {missed.value}: {fault.kind}")
        elif what == "restored":
            self.net.count("states from a snapshot")
        for listener in listeners:
            listener(*about)
        if what == "applied_index" and about[3][0] == COUNTS and about[1] not in self._lists:
            self._lists.add(about[1])
            self.net.count(f"lists of {about[3].count(b',') + 1} members")
        if what == "applied" and isinstance(about[1].entry, Begun | Opened) and about[1].verdict is Verdict.APPLIED:
            self._begun.add(about[1].entry.gid)

    def defect(self, what: str) -> None:
        """What no fault explains."""
        if len(self.defects) < 5:
            self.defects.append(f"defect: {what} (at {self.loop.now_s:.3f})")
        self.note("world", f"DEFECT {what}")

    # Lives.

    def start(self, name: str) -> None:
        """A process starts on this machine."""
        if name in self.servers:
            self.servers[name].start()
            return
        life = self.begin(name)
        self.note(name, f"starts, life {self.machines[name].lives}")
        self.on(name, self._run_node(name, life) if name in self.names else self._run_bank(name))

    def end(self, name: str, *, power: bool) -> None:
        """It dies."""
        if self.machines[name].life is None:
            return
        self.note(name, "has no power" if power else "is killed")
        super().end(name, power=power)
        if name in self.names:
            disk = self.disks[name]
            if power:
                disk.lose_power()
            else:
                disk.kill()
            disk.crash_at = None
            disk.fail_at.clear()
            self.nodes.pop(name, None)
        elif name in BANKS:
            self.stores[name].crash()
            self.banks.pop(name, None)
            if self.servers:
                for server in self.servers.values():
                    server.forget_dead()
        elif name in self.servers:
            self.servers[name].end()

    def dies_now(self, node: str, *, power: bool, down_s: float, doing: str) -> None:
        """In the middle of a call of its disk."""
        life = self.machines[node].life
        self.note(node, f"dies in a {doing} of its disk")
        if life is None:
            return
        life.dies()

        def end() -> None:
            if self.machines[node].life is life:
                self.end(node, power=power)
                self.injector.starts_later(node, down_s)

        self.net.count(f"died in a {doing}")
        self.loop._ready.appendleft(asyncio.Handle(end, (), self.loop, NOBODY))

    async def _run_node(self, name: str, life: Life) -> None:
        machine, disk = self.machines[name], self.disks[name]
        rng = self.stream(f"{name} {machine.lives}")
        config = NodeConfig(
            cluster=CLUSTER,
            node=name,
            data=Path("/nowhere"),
            nodes=self.peers,
            secret="s" * 16,
            timing=self.timing,
            generation=self.generation,
            compatibility=Compatibility(highest_level=self.understands[name]),
        )

        def fatal(error: BaseException) -> None:
            self.note(name, f"must stop: {error!r}")
            if not follows_from_faults(error):
                self.defect(f"{name} stops: {error!r}")
            self._exits(name, life)

        log = self.raft_log(
            name,
            [peer.id for peer in config.nodes],
            disk,
            lambda: SlowPump(self.loop, disk),
            self.journal_settings,
            log_type=self._log_type,
            journal_type=watched_journal(self, name, self.classes.journal),
            settings=self._raft,
            guard=self.classes.guard(),
            rejoin=disk.was_lost and not disk._names and not self.plan.changes,
            understands=config.compatibility.announced,
            on_fatal=fatal,
        )
        node = watched_node(self, name, self.classes.node)(config, log, machine, rng=rng)
        node.ledger.understands = config.compatibility.announced
        self.nodes[name] = node
        try:
            await node.start()
        except CannotStart as error:
            self.defect(f"{name} cannot start: {error}")
            self._exits(name, life)
        except OSError as error:
            self.note(name, f"cannot start: {error}")
            self._exits(name, life)

    def _exits(self, name: str, life: Life) -> None:
        """Its process ends by itself, and whoever watches over it starts it again."""
        life.dies()

        def gone() -> None:
            if self.machines[name].life is life:
                self.end(name, power=False)
                self.injector.starts_later(name, self.rng.uniform(0.2, 1.0))

        self.loop.call_soon(gone, context=NOBODY)

    async def _run_bank(self, name: str) -> None:
        machine = self.machines[name]
        rng = self.stream(f"{name} {machine.lives}")
        heard = Heard(
            decided=lambda gid, outcome, who: self.hear("saw", gid, outcome, f"{who} was told"),
            changed=lambda bank: self.hear("bank_changed", bank),
            counted=self.net.count,
            started=self._completions.expect,
        )
        if self.plan.strain is not None and name in DATABASES:
            manager = self.classes.manager(self.servers[DATABASES[name]], self.plan.strain.pinned, heard)
            self.banks[name] = participant = Participant(manager, self._bank_settings, rng=rng)
            await participant.start(machine.address, PARTICIPANT_PORT)
            return
        bank = self.classes.bank(
            name, self.stores[name], machine, rng, self.behaviours[name], heard, waits=self._waits[name]
        )
        participant = Participant(bank, self._bank_settings, rng=rng)
        self.banks[name] = participant
        await participant.start(machine.address, PARTICIPANT_PORT)
        await self.loop.create_server(lambda: Session(bank), machine.address, DATABASE_PORT)

    def _run_client(self, name: str) -> None:
        self.begin(name, self.clients[name].live())

    # What may befall it, beside deaths.

    def leader(self) -> str | None:
        """Who leads the highest term, of those that live."""
        leading = []
        for name, node in sorted(self.nodes.items()):
            leadership = node.log.leadership()
            if leadership.is_leader and not self.machines[name].paused:
                leading.append((leadership.term, name))
        return max(leading)[1] if leading else None

    def transfer(self, name: str) -> bool:
        """Leadership is to be handed over; False: this node does not lead."""
        node = self.nodes.get(name)
        if self.machines[name].life is None or node is None:
            return False
        leads = self.leader() == name

        async def hand_over() -> None:
            self.note(name, f"leadership handed over: {await node.log.transfer()}")

        self.on(name, hand_over())
        return leads

    def restart(self, name: str, down_s: float) -> Miss | None:
        """A graceful stop, and a start later; or why there is nothing to be stopped."""
        life, node = self.machines[name].life, self.nodes.get(name)
        if life is None or node is None:
            return Miss.NOT_STARTED
        if life.stops:
            return Miss.STOPS  # a second SIGTERM changes nothing
        life.stops = True

        async def stop() -> None:
            await node.stop()
            self.note(name, "has stopped")
            self._exits(name, life)

        def too_slow() -> None:
            if self.machines[name].life is life:
                self.note(name, "does not stop, and is killed")
                self.end(name, power=False)
                self.injector.starts_later(name, down_s)

        self.note(name, "is asked to stop")
        self.on(name, stop())
        self.loop.call_later(_RESTART_WITHIN_S, too_slow)
        return None

    def upgrade(self, name: str, down_s: float, *, gracefully: bool) -> None:
        """It gets the newest software, with its next start, which is soon."""
        self.understands[name] = NEWEST
        if gracefully:
            self.restart(name, down_s)
        elif self.machines[name].life is not None:
            self.end(name, power=False)
            self.injector.starts_later(name, down_s)

    def replica(self, name: str) -> Any:
        """The node's, as it lives now; None: there is none (yet)."""
        node = self.nodes.get(name)
        log: Any = None if node is None else node.log
        return None if log is None else log._replica

    def snapshot(self, name: str) -> bool:
        """As if much had been applied since the last one; False: nothing can have been."""
        replica = self.replica(name)
        if replica is not None:
            replica.applied_bytes = 2**40
        return replica is not None

    def vanish(self, name: str, for_s: float) -> bool:
        """A client is gone in the middle of whatever it does; later it begins something else. False: it was gone."""
        if self.machines[name].life is None:
            return False
        super().end(name, power=False)
        self.loop.call_later(for_s, self._run_client, name)
        return True

    def dies_by_itself(self, client: str, for_s: float) -> None:
        """As `vanish`, from within its life."""
        self.loop.call_soon(self.vanish, client, for_s, context=NOBODY)

    # Its course.

    async def run(self) -> None:
        """Start, be hurt, be healed, come to rest."""
        self.hear("starts", self)
        for name in (*self.servers, *NODES, *BANKS):
            self.start(name)
        self.begin("admin")
        registered = self.on("admin", self.register())
        await asyncio.wait([registered], timeout=START_WITHIN_S)
        if not registered.done():
            self.defect("the cluster does not start")
            return
        registered.result()
        for name in CLIENTS if self.plan.strain is None else CLIENTS[:1]:
            self.clients[name] = self._kind_of(name)(self, name, self.stream(name))
            self._run_client(name)
        self.injector.schedule(self.loop.now_s)
        if self.plan.changes:
            self._editing = self.loop.create_task(edit_files(self))
            for who in ("one operator", "another"):
                self.on("admin", operate(self, who))
        if self.plan.disaster is not None:
            self.loop.create_task(self.classes.recovery(self, self.plan.disaster, self.loop.now_s).run())
        await self._until(self.loop.now_s + self.plan.heal_s)
        self._heal()
        await self._rest()

    def _kind_of(self, client: str) -> type[Client | Customers]:
        if self.plan.strain is not None:
            return Customers
        if client in APPLICATIONS:
            return Application
        return SagaClient if self.plan.sagas and client == SAGAS else Client

    async def register(self) -> None:
        """Every bank is a participant."""
        for bank in BANKS:
            body = {"url": f"http://{self.machines[bank].address}:{PARTICIPANT_PORT}", "batch": self._batch[bank]}
            while True:
                with contextlib.suppress(NoAnswer):
                    status, _ = await call(
                        self.machines["n1"].address,
                        API_PORT,
                        "PUT",
                        f"/v1/participants/{bank}",
                        body=body,
                        within_s=4.0,
                    )
                    if status == 200:
                        break
                await asyncio.sleep(0.1)

    async def _until(self, when_s: float) -> None:
        while self.loop.now_s < when_s:
            await asyncio.sleep(min(0.25, when_s - self.loop.now_s) + 1e-6)
            self.hear("look", self)

    def _heal(self) -> None:
        self.note("world", "HEAL")
        left_out = self.plan.left_out
        if left_out:
            self.end(left_out, power=True)
        for name in self.plan.old:
            if name != self.plan.stays_old and self.understands[name] < NEWEST:
                self.upgrade(name, 0.1, gracefully=False)
        self.injector.heal()
        self.net.heal()
        for name in (*self.servers, *self.names, *BANKS):
            machine = self.machines[name]
            if name in self.disks:
                disk = self.disks[name]
                disk.room = None
                disk.fail_at.clear()
                if disk.crash_at is not None:
                    disk.crash_at = None
            elif name in self.stores:
                self.stores[name].fail_next = 0
            if machine.paused:
                machine.go_on()
            if machine.life is None and name != left_out:
                self.start(name)
        if left_out:
            self.end(left_out, power=True)
        self.closing = True

    async def _rest(self) -> None:
        """Whatever was begun comes to its end."""
        end_s = self.loop.now_s + REST_WITHIN_S
        while True:
            await asyncio.sleep(0.1)
            self.hear("look", self)
            why = self._unrest()
            if why is None:
                break
            if self.loop.now_s > end_s:
                self.defects.append(f"progress: {REST_WITHIN_S:.0f} s after all was healed: {why}")
                break
        self.note("world", "at rest" if why is None else f"no rest: {why}")
        self.hear("at_rest", self)

    def _unrest(self) -> str | None:
        """What there is still to do."""
        if self.loop.now_s > 0 and any(not client.done for client in self.clients.values()):
            return f"{[name for name, client in self.clients.items() if not client.done]} were not served"
        if self.recovering:
            return "what was lost is not found out"
        up = [name for name in self.names if name != self.plan.left_out]
        if any(name not in self.nodes for name in up):
            return "a node is down"
        for name in up:
            unfinished = self.nodes[name].ledger.unfinished
            if unfinished:
                return f"{len(unfinished)} transactions have not ended on {name}"
        replicas = [self.replica(name) for name in up]
        if None in replicas:
            return "a node has not started yet"
        applied = {replica.applied_index for replica in replicas}
        if len(applied) > 1:
            return f"nodes have applied up to {sorted(applied)}"
        for name, store in self.stores.items():
            if store.disk["since"] or store._writing:
                return f"{name} has branches in doubt"
        return None

    def is_calm(self, bank: str) -> bool:
        """Whether a majority of the nodes is well, and this bank, and they hear each other."""
        net = self.net
        if self.recovering:
            return False
        if net.lose or net.overtake or net.delay_s[1] > 0.01:
            return False
        server = self.servers.get(DATABASES.get(bank, ""))
        if server is not None and not server.is_well:
            return False
        store, behaviour = self.stores[bank], self.behaviours[bank]
        if store.sync_s[1] > 0.01 or store.fail_next or behaviour != Behaviour():
            return False
        well = [name for name in (*self.names, bank) if self.machines[name].life and not self.machines[name].paused]
        if bank not in well or len(well) < (len(self.names) + 1 if self.plan.changes else 3):
            return False
        if any(not net.passes(one, other) for one in well for other in well if one != other):
            return False
        return not any(
            disk.room is not None or disk.sync_s[1] > 0.01 for name, disk in self.disks.items() if name in well
        )


@contextlib.contextmanager
def _ruled_by(saga: Saga) -> Iterator[None]:
    """These are the rules of sagas; and participants are told soon which of them have ended."""
    with (
        patch.dict(PROTOCOLS, {SAGA: saga}),
        patch.object(open_sagas, "LEAST_ENDED", 2),
        patch.object(open_sagas, "LATEST_S", 1.0),
    ):
        yield


async def _unchecked(_self: NameCheck, _participants: object) -> tuple[int, list[str]]:
    """Accept every participant without a query, and report no epoch."""
    return 0, []


def simulate(seed: int, plan: Plan, classes: Classes | None = None, *, tracing: bool = False) -> Report:
    """One run."""
    classes = classes or Classes()
    world = World(seed, plan, classes, tracing=tracing)
    loop = world.loop
    unchecked = patch.multiple(NameCheck, require_unused=_unchecked, highest_epoch=_unchecked)
    name_check = contextlib.nullcontext() if classes.checks_name else unchecked
    with libraries_live_in(loop, seed), _ruled_by(classes.saga()), name_check, Log(world):
        try:
            loop.run_until_complete(world.run())
        except Exception as error:  # whatever ends a run is what it found
            logging.getLogger(__name__).debug("the run ended", exc_info=error)
            world.defects.append(f"defect: the run ended: {error!r}")
        virtual_s = loop.now_s
        loop.judge_all()
        complaints = [*world.defects, *[f"defect: {error}" for error in loop.errors[:5]]]
        complaints += [one for checker in world.checkers for one in checker.complaints]
        loop.finish()
    outcomes = next(checker.first for checker in world.checkers if checker.name == "outcomes")  # type: ignore[attr-defined]
    elections = next(checker.leaders for checker in world.checkers if checker.name == "election safety")  # type: ignore[attr-defined]
    counts = dict(world.net.counts)
    counts["torn writes"] = sum(disk.torn for disk in world.disks.values())
    counts["unsynced batches of banks lost"] = sum(store.lost for store in world.stores.values())
    counts["failed syncs of banks"] = sum(store.failed for store in world.stores.values())
    return Report(
        seed=seed,
        complaints=complaints,
        virtual_s=virtual_s,
        transactions=len(world._begun),
        committed=sum(outcome == "committed" for outcome, _ in outcomes.values()),
        leaders=len(elections),
        counts=counts,
        trace=world.trace,
    )
