"""The shop on PostgreSQL, with real processes: the leader, the participants and the server are killed under load."""

import asyncpg
import pytest

from outlast.coordinator.protocol.messages import Refused
from outlast.participants.shop import SERVICES, audit
from tests.support.postgres_shop import emptied
from tests.support.shop_on_server import (
    ServerShop,
    Till,
    check_reservations,
    check_saga,
    check_same_moment,
    check_till,
)

pytest_plugins = ["tests.support.postgres"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


@pytest.fixture
async def shop_dsns(postgres):
    return await emptied(postgres)


# ------------------------------------------------------------------------------------------------ the operations


@pytest.fixture
async def till(tmp_path, shop_dsns):
    async with Till(tmp_path, shop_dsns) as till:
        yield till


async def test_an_order_moves_goods_and_money_together(till):
    await check_till(till)


async def test_an_order_can_be_a_saga(till):
    await check_saga(till)


async def test_a_concurrent_duplicate_order_is_refused_as_locked_until_the_first_is_final(till, shop_dsns):
    connection = await asyncpg.connect(shop_dsns["orders"])
    waits = "SELECT 1 FROM pg_locks WHERE NOT granted"
    await check_same_moment(till, connection.execute, lambda: connection.fetchval(waits))
    await connection.close()


async def test_reservations_work_on_a_database_with_the_tables_of_an_older_version(tmp_path, shop_dsns):
    till = Till(tmp_path, shop_dsns)
    connection = await asyncpg.connect(shop_dsns["payments"])
    await connection.execute("DROP TABLE held_charge")
    await connection.close()
    assert audit(tmp_path).ok
    async with till:
        await check_reservations(till)


@pytest.mark.parametrize("check", [check_till, check_saga, check_reservations])
async def test_all_services_may_share_one_database(tmp_path, shop_dsns, check):
    async with Till(tmp_path, dict.fromkeys(SERVICES, shop_dsns["orders"])) as till:
        await check(till)


@pytest.mark.parametrize(
    ("service", "payload", "reason"),
    [
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": 11}, "out_of_stock"),
        ("inventory", {"op": "reserve", "sku": "gold", "quantity": 1}, "unknown_sku"),
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": 0}, "bad_arguments"),
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": 1, "order_id": "a\0b"}, "bad_arguments"),
        ("payments", {"op": "charge", "account": "ann", "amount_cents": 1001}, "insufficient_funds"),
        ("payments", {"op": "charge", "account": "eve", "amount_cents": 1}, "unknown_account"),
        ("orders", {"op": "place", "account": "ann", "sku": "tea", "quantity": 1}, "bad_arguments"),
    ],
)
async def test_an_impossible_order_is_refused_permanently(till, service, payload, reason):
    refused = await till.prepare(service, "shop-1-1", **payload)
    assert isinstance(refused, Refused)
    assert refused.reason.startswith(reason)
    assert not refused.retryable


@pytest.mark.parametrize(
    ("service", "tampering", "complaint"),
    [
        ("orders", "DELETE FROM purchase", "no order"),
        ("inventory", "UPDATE stock SET available = available - 1", "do not add up to the initial"),
        ("payments", "UPDATE charge SET amount_cents = 1", "1 charged"),
        (
            "orders",
            "INSERT INTO held_purchase SELECT gid FROM purchase",
            "the order is still held although its transaction has",
        ),
    ],
)
async def test_an_audit_detects_tampering(till, shop_dsns, service, tampering, complaint):
    await till.order("shop-1-1")
    connection = await asyncpg.connect(shop_dsns[service])
    await connection.execute(tampering)
    await connection.close()
    assert any(complaint in each for each in audit(till.folder).discrepancies)


# ------------------------------------------------------------------------------------------------ kills under load


@pytest.mark.long
async def test_no_order_is_lost_or_torn_when_the_server_is_killed(tmp_path, postgres, shop_dsns):
    async with ServerShop(tmp_path, shop_dsns, seed=12) as world:
        # What participants say of a database that is away.
        world.expected_lines += ["a batch of requests has an unknown outcome", r"cannot be listed"]
        async with world.load(clients=4):
            await world.told(30)
            await postgres.kill()
            await postgres.start()
            await world.told(30)
        await world.verify()
