"""Shared helpers for testing the shop on any database server."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Do, Done, Prepare, Prepared, Stamp, Undo
from outlast.participants.manager import Envelope
from outlast.participants.shop import SERVICES, audit, inventory, orders, payments
from outlast.participants.shop.checkout import checkout
from outlast.participants.shop.places import put_on_server
from tests.support.shop_world import APART, ShopWorld, decision_of
from tests.support.world import eventually


class ServerShop(ShopWorld):
    """The shop, with all three databases on one server. dsns: by service."""

    def __init__(self, folder: Path, dsns: Mapping[str, str], *, seed: int) -> None:
        super().__init__(folder, seed=seed)
        self.dsns = dsns

    async def prepare(self, stack: AsyncExitStack) -> None:
        for name, dsn in self.dsns.items():
            put_on_server(self.books, name, dsn)
        await super().prepare(stack)


class Till:
    """The three managers on one folder, without a network between. Use it as an async context manager."""

    def __init__(self, folder: Path, dsns: Mapping[str, str]) -> None:
        self.folder = folder
        for name, dsn in dsns.items():
            put_on_server(folder, name, dsn)
        inventory.seed(folder, {"tea": 10})
        payments.seed(folder, {"ann": 1000})
        orders.seed(folder)
        self.managers = {name: service.manager(folder) for name, service in SERVICES.items()}

    async def __aenter__(self) -> Till:
        for manager in self.managers.values():
            await manager.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        for manager in self.managers.values():
            await manager.close()

    async def send(self, name: str, message: Any) -> Any:
        (answer,) = await self.managers[name].handle([Envelope(message, Stamp(epoch=1))])
        return answer

    async def prepare(self, name: str, gid: str, **payload: Any) -> Any:
        return await self.send(name, Prepare(gid=gid, branch=name, payload=json.dumps(payload).encode()))

    async def undo(self, steps: Sequence[Mapping[str, Any]], gid: str) -> None:
        """Undoes steps of a saga, the last one first."""
        for each in reversed(steps):
            undo = Undo(gid=gid, branch=each["branch"])
            assert await self.send(each["participant"], undo) == Acked(gid=gid, branch=each["branch"])

    async def order(
        self, gid: str, decision: Any = Commit, *, quantity: int = 2, amount_cents: int = 250, **ids: str
    ) -> list[Any]:
        """The votes on one order; all that were asked are told the decision, if there is one."""
        goods = {"sku": "tea", "quantity": quantity}
        money = {"account": "ann", "amount_cents": amount_cents}
        votes = [
            await self.prepare("inventory", gid, op="reserve", **goods, **ids),
            await self.prepare("payments", gid, op="charge", **money, **ids),
            await self.prepare("orders", gid, op="place", **goods, **money, **ids),
        ]
        if decision is not None:
            for name in SERVICES:
                assert await self.send(name, decision(gid=gid, branch=name)) == Acked(gid=gid, branch=name)
        return votes


async def check_till(till: Till) -> None:
    """An order moves goods and money together, or nothing; what is there stays as it is."""
    votes = await till.order("shop-1-1", order_id="A-17")
    assert [json.loads(vote.result) for vote in votes if isinstance(vote, Prepared)] == [
        {"available": 8},
        {"balance_cents": 750},
        {"order_id": "A-17"},
    ]
    report = audit(till.folder)
    assert (report.ok, report.orders, report.sold, report.charged_cents, report.in_doubt) == (True, 1, 2, 250, 0)
    # It is filled once.
    inventory.seed(till.folder, {"tea": 99, "cup": 1})
    payments.seed(till.folder, {"ann": 1})
    orders.seed(till.folder)
    assert audit(till.folder).stock_initial == 11
    votes = await till.order("shop-1-2", Abort, order_id="A-17")
    assert [vote.reason for vote in votes] == ["duplicate_order"] * 3
    await till.order("shop-1-3", None)
    report = audit(till.folder)
    assert (report.ok, report.in_doubt, report.orders) == (True, 3, 1)
    for name in SERVICES:
        await till.send(name, Abort(gid="shop-1-3", branch=name))


async def check_saga(till: Till) -> None:
    """A checkout as a saga: it is undone without a trace, and done with all that belongs to it."""
    payments.seed(till.folder, {"tom": 0})
    branches = checkout(
        "saga", order_id="A-17", account="ann", sku="tea", quantity=2, amount_cents=250, seller="tom", exclusive=True
    )
    for gid, steps in (("shop-1-1", branches[:3]), ("shop-1-2", branches)):
        for each in steps:
            payload = json.dumps(each["payload"]).encode()
            step = Do(gid=gid, branch=each["branch"], payload=payload, kind=each["kind"], deciding=4)
            assert isinstance(await till.send(each["participant"], step), Done)
            # Only the last step of all finishes it.
            assert (audit(till.folder).ok, audit(till.folder).unfinished) == (True, int(each["branch"] != "letter"))
        if steps is not branches:
            await till.undo(steps, gid)
        assert (audit(till.folder).unfinished, audit(till.folder).held) == (0, 0)
    report = audit(till.folder)
    assert (report.ok, report.orders, report.sold, report.charged_cents, report.paid_cents) == (True, 1, 2, 250, 250)
    assert report.balance_cents == 1000
    # Tom has spent the money when he is to give it back.
    spent = await till.prepare("payments", "shop-1-3", op="charge", account="tom", amount_cents=200)
    assert json.loads(spent.result) == {"balance_cents": 50}
    await till.send("payments", Commit(gid="shop-1-3", branch="payments"))
    await till.undo([each for each in branches if each["branch"] == "seller"], "shop-1-2")
    report = audit(till.folder)
    assert (report.balance_cents, report.paid_cents, report.debt_cents) == (750, 0, 200)
    assert not any("account" in each for each in report.discrepancies), "the sums are right"


async def check_reservations(till: Till) -> None:
    """A checkout whose parts are held until the decision. Nothing is locked meanwhile."""
    branches = checkout("tcc", order_id="A-17", account="ann", sku="tea", quantity=2, amount_cents=250)
    for gid, decision in (("shop-1-1", Abort), ("shop-1-2", Commit)):
        for each in branches:
            prepare = Prepare(gid=gid, branch=each["branch"], payload=json.dumps(each["payload"]).encode())
            assert isinstance(await till.send(each["participant"], prepare), Prepared)
        report = audit(till.folder)
        assert (report.ok, report.held, report.in_doubt, report.orders) == (True, 3, 4, 0), report
        assert (report.stock_available, report.balance_cents) == (8, 750)
        same = await till.prepare("payments", f"{gid}0", op="charge", account="ann", amount_cents=1, order_id="A-17")
        assert (same.retryable, same.reason) == (True, f"locked: the order is held by transaction {gid}")
        await till.order(f"{gid}1", Abort)
        for each in branches:
            message = decision(gid=gid, branch=each["branch"])
            assert await till.send(each["participant"], message) == Acked(gid=gid, branch=each["branch"])
        report = audit(till.folder)
        assert (report.ok, report.held, report.in_doubt) == (True, 0, 0), report
        done = 2 * (decision is Commit), 250 * (decision is Commit)
        assert (report.sold, report.charged_cents) == done
        assert (report.stock_available, report.balance_cents) == (10 - done[0], 1000 - done[1])


async def check_same_moment(
    till: Till, run: Callable[[str], Awaitable[Any]], waits: Callable[[], Awaitable[Any]]
) -> None:
    """Two place the same order at once, and the first may yet be given up. run: SQL in the database of the orders."""
    await run("BEGIN")
    await run("INSERT INTO purchase VALUES ('A-17', 'shop-1-1', 'ann', 'tea', 1, 1)")
    await run("INSERT INTO held_purchase VALUES ('shop-1-1')")
    goods = {"account": "ann", "sku": "tea", "quantity": 1, "amount_cents": 1}
    second = asyncio.create_task(till.prepare("orders", "shop-1-2", op="place", order_id="A-17", **goods))
    await eventually(waits, "the second waits for the first")
    await run("COMMIT")
    refused = await second
    # On a busy machine it may have given up waiting.
    assert (refused.retryable, refused.reason.partition(":")[0]) == (True, "locked")
    await run("DELETE FROM held_purchase")
    refused = await till.prepare("orders", "shop-1-3", op="place", order_id="A-17", **goods)
    assert (refused.retryable, refused.reason) == (False, "duplicate_order")


async def check_kills(world: ServerShop, listed: Callable[[str], Awaitable[bool]]) -> None:
    """Leader and participants are killed under load. listed: whether the server shows branches of a gid as prepared."""
    async with world.load(clients=4):
        await world.told(30)
        # A branch is prepared, its decision is taken and held back, and everybody who knows of it dies.
        order, branches = world.checkout(APART, APART)
        hold = world.proxies["payments"].hold(decision_of(world, order))
        told = await world.ask(order, branches)
        await hold.wait()
        assert told.decision == "commit"
        assert told.gid is not None
        gid = told.gid
        assert gid in await world.prepared("payments")
        assert await listed(gid)
        await world.kill("payments")
        leader = await world.cluster.wait_for_leader()
        await world.cluster.kill(leader.node)
        hold.drop()
        await world.new_leader(leader)
        await world.start("payments")

        async def resolved() -> bool:
            return gid not in await world.prepared("payments")

        await eventually(resolved, "the branch in doubt is resolved")
        await world.kill("inventory")
        await world.start("inventory")
        await world.cluster.start_node(leader.node)
        await world.told(30)
    await world.verify()
