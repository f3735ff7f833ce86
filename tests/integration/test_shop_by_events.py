"""Checkouts by events, beside those by other protocols, on every kind of database."""

import asyncio
import itertools
import random
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import apsw
import pytest

from outlast.coordinator.client import Client
from outlast.participants.shop import SERVICES, Report, audit
from outlast.participants.shop.audit import order_ids, read
from outlast.participants.shop.checkout import checkout
from tests.support.shop_on_server import ServerShop
from tests.support.shop_world import BROKE, SOLD_OUT
from tests.support.world import PATIENCE_S, eventually

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]
pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(240)]

_numbers = itertools.count(1)


class EventShop(ServerShop):
    """Its services listen to each other's events."""

    def __init__(self, folder: Path, dsns: dict[str, str]) -> None:
        super().__init__(folder, dsns, seed=30)
        self.topics = {name: service.operations.topics for name, service in SERVICES.items()}

    async def buy(self, client: Client, order: str, *, protocol: str = "events", **wanted: Any) -> bool:
        """Whether the transaction has committed; by events, that the order is placed."""
        late = {"late_after_s": wanted.pop("late_after_s")} if "late_after_s" in wanted else {}
        goods = {"account": "account-1", "sku": "sku-1", "quantity": 1, "amount_cents": 100} | wanted
        branches = checkout(protocol, order_id=order, **goods)
        branches[0]["payload"] |= late
        sent_as = "saga" if protocol in ("saga", "events") else "2pc"
        txn = await client.submit(branches, protocol=sent_as, timeout_s=PATIENCE_S, wait="ended", tries=1000)
        assert txn.ended, txn
        return txn.committed

    async def all_over(self) -> Report:
        """What the databases say once no order is under way."""

        async def over() -> Report | None:
            report = await asyncio.to_thread(audit, self.books)
            return None if report.in_doubt or report.unfinished or report.held else report

        return await eventually(over, "all orders are over")

    def rows(self, service: str, table: str) -> int:
        """How many a table has."""
        return read(self.books, service, **{table: f"SELECT count(*) FROM {table}"})[1][table][0][0]


@pytest.fixture(params=["files", "postgres", "mariadb"])
def server(request):
    """Where all three databases are; None: in files."""
    return None if request.param == "files" else request.getfixturevalue(request.param)


@pytest.fixture
async def shop(server, tmp_path):
    dsns = {}
    if server is not None:
        number = next(_numbers)
        dsns = {name: await server.create_database(f"by_events_{number}_{name}") for name in SERVICES}
    async with EventShop(tmp_path, dsns) as shop:
        yield shop


@pytest.mark.parametrize(
    "server",
    [pytest.param("files", marks=pytest.mark.long), pytest.param("postgres", marks=pytest.mark.long), "mariadb"],
    indirect=True,
)
async def test_each_order_is_sent_or_undone_while_services_and_the_leader_are_killed(shop):
    rng = random.Random(30)
    sent, others = set(), set()

    async def customer(client, number):
        for turn in range(8):
            order, protocol = f"order-{number}-{turn}", rng.choice(("events", "events", "events", "2pc", "saga", "tcc"))
            wanted = {"sku": f"sku-{rng.randrange(6)}", "account": f"account-{rng.randrange(6)}"}
            what = turn % 4
            if what == 1:
                wanted["sku"] = SOLD_OUT
            if what == 2:
                wanted["account"] = BROKE
            committed = await shop.buy(client, order, protocol=protocol, quantity=rng.randint(1, 3), **wanted)
            assert committed == (protocol == "events" or what in (0, 3))
            (sent if what in (0, 3) else others).add(order)

    async def kills():
        for service in SERVICES:
            leader = await shop.cluster.wait_for_leader()
            await shop.kill(service)
            await shop.cluster.kill(leader.node)
            await shop.start(service)
            await shop.cluster.start_node(leader.node)
            await shop.new_leader(leader)

    async with Client(shop.cluster.urls, patience_s=PATIENCE_S) as client:
        await asyncio.gather(kills(), *(customer(client, number) for number in range(6)))
    report = await shop.all_over()
    assert report.ok, report.discrepancies
    assert order_ids(shop.books).keys() == sent
    assert (report.orders, report.reservations, report.charges) == (24, 24, 24)
    assert shop.rows("orders", "parcel") == shop.rows("orders", "letter") == 24


@asynccontextmanager
async def given_up_before_it_is_charged(shop):
    """Of three orders, two take too long: `order.given_up` is at payments before their goods are reserved, or known."""
    hold = shop.proxies["payments"].hold(lambda message: message.branch == "stock.reserved")
    unreserved = shop.proxies["inventory"].hold(
        lambda message: message.branch == "order.placed" and message.body["payload"]["key"] == "unreserved"
    )
    async with Client(shop.cluster.urls, patience_s=PATIENCE_S) as client:
        assert await shop.buy(client, "patient")
        assert await shop.buy(client, "late", late_after_s=0.1)
        assert await shop.buy(client, "unreserved", late_after_s=0.1)
        await eventually(
            lambda: {message.body["payload"]["key"] for message in hold.held} == {"patient", "late"},
            "both are reserved",
        )

    def known() -> bool:
        return shop.rows("payments", "answered_order") == 2 and shop.rows("inventory", "reservation") == 1

    await eventually(lambda: asyncio.to_thread(known), "all know that it was given up")
    report = await asyncio.to_thread(audit, shop.books)
    assert (report.ok, report.unfinished, report.held, report.orders) == (True, 1, 1, 0), report
    yield
    hold.release()
    unreserved.release()


@pytest.mark.parametrize(
    "server",
    [pytest.param("files", marks=pytest.mark.long), "postgres", pytest.param("mariadb", marks=pytest.mark.long)],
    indirect=True,
)
async def test_an_overdue_order_is_undone_even_by_a_service_that_has_not_done_its_part(shop):
    async with given_up_before_it_is_charged(shop):
        pass
    report = await shop.all_over()
    assert report.ok, report.discrepancies
    assert (report.orders, report.sold, report.charged_cents) == (1, 1, 100)


@pytest.mark.parametrize("server", ["files"], indirect=True)
async def test_payments_that_forget_what_was_given_up_are_caught(shop):
    async with given_up_before_it_is_charged(shop):
        connection = apsw.Connection(str(shop.books / "payments.db"))
        connection.execute("DELETE FROM answered_order")
        connection.close()
    report = await shop.all_over()
    assert report.charged_cents == 300
    assert any("no reservation" in each for each in report.discrepancies), report
