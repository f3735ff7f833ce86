"""Runs the demo: load, crashes and measurements, first with three nodes and then with a setup to compare against.

Two-phase commit is compared with a single coordinator, and the other protocols are compared with two-phase commit.
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from outlast.coordinator.client import Client
from outlast.participants.shop import SERVICES, inventory, orders, payments
from outlast.participants.shop.audit import audit

from ...local.cluster import Leader, LocalCluster
from ...local.service import Service
from ..history import SAGA, SHOP, History
from ..observer import Observer
from ..processes import Processes
from ..timings import Timings
from .by_events import Orders
from .checkouts import ROUND, balances_cents, branches_of, stock
from .databases import Databases, Server
from .moments import CATCH_S, PREPARED, RUNNING, UNDOING, UNHEARD, Crash, Moment, strike
from .shoppers import ERRORS, Shoppers
from .verdict import NAMES, Evidence, Verdict, judge_demo
from .view import NodeLine, Picture, View

OUTAGE_S: Final = 10.0
"""How long the single coordinator stays down, representing the time that an operator or supervisor needs to notice."""

PARTS: Final = ("three", "one", "two_phase")
"""The directories of the parts: three nodes with the chosen protocol, one coordinator, and three nodes with 2PC."""

_MOMENTS: Final = {
    "2pc": (PREPARED, PREPARED),
    "tcc": (PREPARED, PREPARED),
    "saga": (RUNNING, UNDOING),
    "events": (UNHEARD, UNHEARD),
}
"""The moments of the first and second leader kills, by protocol."""

_WARM_UP_S: Final = 2.0
_DRAW_S: Final = 0.2
_SETTLE_S: Final = 30.0
_LOOK_S: Final = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The demo's options.

    protocol: 2pc, saga, tcc or events.
    services: the services to kill, once each.
    seconds: the duration of the load with three nodes.
    customers: the minimum number of customers to serve, even if that takes longer.
    per_s: new customers per second.
    outage_s: how long the single coordinator stays down.
    """

    protocol: str = "2pc"
    services: Sequence[str] = ()
    seconds: float = 14.0
    customers: int = 0
    per_s: float = 30.0
    contrast: bool = True
    outage_s: float = OUTAGE_S
    seed: int | None = None


async def run(folder: Path, databases: Databases, options: Options, view: View) -> tuple[Verdict, Verdict | None]:
    """Runs both parts and returns a verdict on each. The second is None without `options.contrast`.

    Raises `ProcessTrouble` if a process fails or a crash cannot be staged.
    """
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1 << 32)
    view.event(f"seed {seed}")
    if databases.servers:
        view.event(f"starting {' and '.join(databases.names)}")
    async with databases:
        # Verify while the servers are still up, because their data is the evidence.
        three = await replicated(folder / "three", options, view, seed=seed, databases=databases)
        verdict = judge_demo(three, folder / "three" / "shop")
        if not options.contrast:
            return verdict, None
        if options.protocol != "2pc":
            view.event("for comparison, the same customers with two-phase commit")
            by_2pc = replace(options, protocol="2pc", customers=three.begun)
            other = await replicated(folder / "two_phase", by_2pc, view, seed=seed, databases=databases)
            return verdict, judge_demo(other, folder / "two_phase" / "shop")
        view.event("for comparison, the same crash with one coordinator that has a durable log but no replication")
        one = await alone(folder / "one", options, view, seed=seed, databases=databases)
        return verdict, judge_demo(one, folder / "one" / "shop")


async def replicated(
    folder: Path, options: Options, view: View, *, seed: int, databases: Databases | None = None
) -> Evidence:
    """Three nodes; the leader is killed at 1/4 and at 5/8 of the time, and restarted in between.

    Database servers, if the shop is on any, and `options.services` are killed in between, too.
    """
    title = f"three nodes, {NAMES[options.protocol]}"
    async with _part(folder, options, view, nodes=3, seed=seed, title=title, databases=databases) as part:
        crashes: list[Crash] = []
        outages: list[Crash] = []
        for share, moment in zip((0.25, 0.625), _MOMENTS[options.protocol], strict=True):
            await part.until(share * options.seconds)
            crashes.append(await part.crash(moment))
            leader = await part.new_leader(crashes[-1])
            view.event(f"{leader.node} is the new leader after {crashes[-1].back_after_s or 0:.2f} s")
            await part.finished(crashes[-1])
            # Two nodes serve the customers for a while before the third comes back.
            await part.until((share + 0.15) * options.seconds)
            view.event(f"restarting {crashes[-1].who} with its existing data")
            await part.site.start(crashes[-1].who)
            if not outages:
                servers = () if databases is None else databases.servers.values()
                others = [*servers, *(part.site.services[name] for name in options.services)]
                outages += [await part.outage(other, moment) for other in others]
        await part.until(options.seconds)
        return await part.end(crashes, outages, customers=options.customers)


async def alone(
    folder: Path, options: Options, view: View, *, seed: int, databases: Databases | None = None
) -> Evidence:
    """One coordinator; killed once in the same way, and started again after the outage."""
    title = "one coordinator, no replication"
    async with _part(folder, options, view, nodes=1, seed=seed, title=title, databases=databases) as part:
        await part.until(_WARM_UP_S)
        crash = await part.crash()
        view.event(f"no other node can take over; the coordinator will be restarted in {options.outage_s:g} s")
        await part.sleep_until(crash.killed_s + options.outage_s)
        view.event(f"restarting {crash.who} with its existing data")
        await part.site.start(crash.who)
        await part.new_leader(crash)
        view.event(f"the coordinator is back {crash.back_after_s or 0:.2f} s after the kill")
        await part.finished(crash)
        return await part.end([crash])


class _Part:
    """One part of the demo: a cluster under load."""

    def __init__(
        self,
        site: Processes,
        shop: Path,
        client: Client,
        view: View,
        options: Options,
        *,
        seed: int,
        title: str,
        seconds: float,
    ) -> None:
        self.site = site
        self._shop = shop
        self._epoch = -1
        """The epoch of the leader that was killed last."""
        self._client = client
        self._history = _history(site.cluster, options, seed)
        self._timings = timings = (
            Orders(site.proxies)
            if options.protocol == "events"
            else Timings(site.proxies, branches_of(options.protocol), saga=options.protocol == "saga")
        )
        by_events = timings if isinstance(timings, Orders) else None
        self._shoppers = Shoppers(
            client, self._history, protocol=options.protocol, seed=seed, per_s=options.per_s, by_events=by_events
        )
        self._view = view
        self._protocol = options.protocol
        self._catch_s = max(CATCH_S, 1.5 * ROUND / options.per_s)
        self._title = title
        self._seconds = seconds
        self._began_s = time.monotonic()
        self._shopping = asyncio.create_task(self._shoppers.run())
        self._drawing = asyncio.create_task(self._draw())

    async def until(self, at_s: float) -> None:
        """Sleeps until `at_s` seconds after the load began."""
        await self.sleep_until(self._began_s + at_s)

    async def sleep_until(self, at_s: float) -> None:
        """Sleeps until `at_s` on the monotonic clock."""
        await asyncio.sleep(max(0.0, at_s - time.monotonic()))

    async def crash(self, moment: Moment = PREPARED) -> Crash:
        """Kills the leader at the worst moment."""
        leader = await self.site.cluster.wait_for_leader()
        self._epoch = leader.epoch
        crash = await self._strike(leader.node, lambda: self.site.kill(leader.node), moment, leads=True)
        for gid in crash.decided:
            # The commit had been sent, so the decision must be in the log.
            self._history.note("read", client="proxy", node=leader.node, gid=gid, outcome="committed")
        return crash

    async def outage(self, server: Server | Service, moment: Moment) -> Crash:
        """Kills a server at the worst moment, restarts it, and waits for the blocked transactions."""
        outage = await self._strike(server.name, server.kill, moment, leads=False)
        await server.start()
        outage.is_back()
        self._view.event(
            f"{outage.who} was restarted with its existing data, and is back after {outage.back_after_s:.2f} s"
        )
        await self.finished(outage)
        return outage

    async def _strike(self, who: str, kill: Callable[[], Awaitable[object]], moment: Moment, *, leads: bool) -> Crash:
        proxies = self.site.proxies.values()
        crash = await strike(who, kill, moment, proxies, self._timings, within_s=self._catch_s)
        what = f"{who}, the leader" if leads else who
        self._view.event(f"kill -9 {what}: {len(crash.blocked)} transactions {moment}")
        return crash

    async def new_leader(self, crash: Crash) -> Leader:
        """Waits for a leader after the one that was killed. Raises `ProcessTrouble` when there is none."""
        cluster = self.site.cluster
        besides = crash.who if len(cluster.nodes) > 1 else None
        crash.leader = await cluster.wait_for_leader(besides=besides, newer_than=self._epoch)
        crash.is_back()
        return crash.leader

    async def finished(self, crash: Crash) -> None:
        """Waits until the blocked transactions are finished."""
        await crash.finished(self._timings)
        if crash.finished_after_s is not None:
            self._view.event(
                f"all {len(crash.blocked)} blocked transactions finished {crash.finished_after_s:.2f} s after the kill"
            )

    async def end(self, crashes: list[Crash], outages: Sequence[Crash] = (), *, customers: int = 0) -> Evidence:
        """Stops the load after at least `customers` customers, waits for all transactions, and returns the evidence."""
        self._shoppers.last = customers
        await self._shopping
        seconds = time.monotonic() - self._began_s
        deadline_s = time.monotonic() + _SETTLE_S
        # The verdict reports what is not settled by then.
        while self._timings.under_way()[0] or await asyncio.to_thread(self._unsettled):
            if time.monotonic() > deadline_s:
                break
            await asyncio.sleep(_LOOK_S)
        self._drawing.cancel()
        self._view.show(await self._picture())
        self._history.note("rest")
        await Observer(self.site, self._history).final(self._history.nodes)
        return Evidence(
            protocol=self._protocol,
            nodes=len(self.site.cluster.nodes),
            seconds=seconds,
            begun=self._shoppers.begun,
            turned_away=self._shoppers.turned_away,
            retries=replace(self._client.retries),
            history=self._history,
            crashes=tuple(crashes),
            spans=self._timings.spans(),
            placed_s=tuple(sorted(self._shoppers.placed_s)),
            outages=tuple(outages),
        )

    def _unsettled(self) -> int:
        report = audit(self._shop)
        return report.in_doubt + report.unfinished + report.held

    async def close(self) -> None:
        """Stops the background tasks."""
        for task in (self._shopping, self._drawing):
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    # -------------------------------------------------------------------------------------------- drawing

    async def _draw(self) -> None:
        while True:
            self._view.show(await self._picture())
            await asyncio.sleep(_DRAW_S)

    async def _picture(self) -> Picture:
        cluster, outcomes = self.site.cluster, self._shoppers.outcomes
        leader = await cluster.leader()
        nodes = []
        for node in cluster.nodes:
            pid = cluster.process(node).pid
            state = "killed" if pid is None else "leader" if leader and leader.node == node else "follower"
            if pid is not None and len(cluster.nodes) == 1 and leader is None:
                state = "starting"
            nodes.append(NodeLine(name=node, state=state, detail="" if pid is None else f"pid {pid}"))
        under_way, longest_s = self._timings.under_way()
        return Picture(
            title=self._title,
            share=min(1.0, (time.monotonic() - self._began_s) / self._seconds),
            nodes=nodes,
            committed=outcomes["committed"],
            refused=outcomes["aborted"],
            errors=sum(outcomes[error] for error in ERRORS),
            waiting=self._shoppers.waiting,
            put_off=self._client.retries.put_off,
            under_way=under_way,
            longest_s=longest_s,
            half="partly done" if self._protocol in ("saga", "events") else "prepared",
        )


@asynccontextmanager
async def _part(
    folder: Path,
    options: Options,
    view: View,
    *,
    nodes: int,
    seed: int,
    title: str,
    databases: Databases | None,
) -> AsyncIterator[_Part]:
    view.event(f"starting {nodes} node{'s' * (nodes > 1)} and the shop: inventory, payments, orders")
    shop = folder / "shop"
    if databases is not None:
        await databases.place(shop, prefix=folder.name)
    await asyncio.to_thread(_fill, shop)
    programs = {name: ("outlast.participants.shop", name, "--data", shop) for name in SERVICES}
    topics = {name: service.operations.topics for name, service in SERVICES.items()}
    site = Processes(LocalCluster(folder / "cluster", nodes=nodes), programs, topics=topics, proxies=True)
    seconds = options.seconds if nodes > 1 else _WARM_UP_S + options.outage_s + 1.0
    async with site, Client(site.cluster.urls) as client:
        part = _Part(site, shop, client, view, options, seed=seed, title=title, seconds=seconds)
        try:
            yield part
        finally:
            await part.close()


def _fill(shop: Path) -> None:
    inventory.seed(shop, stock())
    payments.seed(shop, balances_cents())
    orders.seed(shop)


def _history(cluster: LocalCluster, options: Options, seed: int) -> History:
    history = History()
    history.note(
        "run",
        seed=seed,
        seconds=options.seconds,
        # For an event-driven order, the nodes know only that it was placed.
        nodes=[] if options.protocol == "events" else list(cluster.nodes),
        participants=list(SERVICES),
        books={SAGA if options.protocol == "saga" else SHOP: list(SERVICES)},
        bound_s=_SETTLE_S,
        retention_s=cluster.configs[0].limits.retention_s,
    )
    return history
