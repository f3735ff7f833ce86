"""Checkouts by 2PC, by sagas and by TCC at once, on the same tables, while processes die."""

import random
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from outlast.cluster.lab.demo.databases import Databases
from outlast.cluster.lab.servers.server import server_folder
from outlast.participants.shop.audit import audit
from outlast.participants.shop.checkout import checkout
from tests.support.shop_world import BROKE, SOLD_OUT, ShopWorld

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(240)]


class MixedWorld(ShopWorld):
    """Each checkout has a protocol at random. Few goods, so that they meet each other's locks."""

    def next_request(self, rng: random.Random) -> tuple[str, Sequence[Mapping[str, Any]]]:
        order = f"order-{next(self._orders):06d}"
        return order, checkout(
            rng.choice(("2pc", "saga", "tcc")),
            order_id=order,
            account=BROKE if rng.random() < 0.2 else f"account-{rng.randrange(8)}",
            sku=SOLD_OUT if rng.random() < 0.1 else f"sku-{rng.randrange(8)}",
            quantity=rng.randint(1, 3),
            amount_cents=rng.randint(1, 500),
        )


async def check(world: MixedWorld) -> None:
    async with world.load(clients=6):
        await world.told(40)
        for name in ("payments", "inventory", "orders"):
            leader = await world.cluster.wait_for_leader()
            await world.kill(name)
            await world.cluster.kill(leader.node)
            await world.new_leader(leader)
            await world.start(name)
            await world.cluster.start_node(leader.node)
            await world.told(40)
    await world.verify()
    firsts = [(told.branches[0], told.decision) for told in world.requests]
    ended = {(branch.get("kind"), branch["payload"]["op"], decision) for branch, decision in firsts}
    protocols = ((None, "reserve"), ("step", "reserve"), (None, "hold"))
    assert ended == {(*each, decision) for each in protocols for decision in ("commit", "abort")}
    assert audit(world.books).stock_available < audit(world.books).stock_initial


@pytest.mark.long
async def test_all_protocols_share_the_tables_of_files(tmp_path: Path) -> None:
    async with MixedWorld(tmp_path, seed=31) as world:
        await check(world)


async def test_all_protocols_share_the_tables_of_three_kinds_of_databases(tmp_path: Path) -> None:
    """The stock is in a file, the payments are on PostgreSQL, and the orders on MariaDB."""
    folder = server_folder("outlast-sagas-")
    folder.chmod(0o711)
    try:
        async with Databases(folder, "mixed") as databases:
            await databases.place(tmp_path / "books", prefix="both")
            async with MixedWorld(tmp_path, seed=32) as world:
                await check(world)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
