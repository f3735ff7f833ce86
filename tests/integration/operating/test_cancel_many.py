"""Cancels many open sagas with one command while the leader is killed.

Each selected saga must be compensated exactly once, and no other. With `OUTLAST_LONG` there are 10,000 sagas.
"""

import asyncio
import json
import os
import sys
import threading
from pathlib import Path
from typing import Any, Final

import apsw
import pytest

from outlast import Client, Operations, Saga
from outlast.cluster.local.cluster import LocalCluster
from outlast.participants.server import start
from outlast.participants.sqlite import SqliteBranch, SqliteManager
from tests.support.world import PATIENCE_S, UNHURRIED, eventually

pytestmark = pytest.mark.tools

MANY: Final = 10_000 if os.environ.get("OUTLAST_LONG") else 1_000
AT_ONCE: Final = 50

SCHEMA: Final = "CREATE TABLE IF NOT EXISTS sales(step TEXT PRIMARY KEY NOT NULL, undone INTEGER NOT NULL DEFAULT 0);"
operations = Operations()
leader_killed = threading.Event()


@operations.operation("sell")
def sell(branch: SqliteBranch) -> None:
    branch.execute("INSERT INTO sales(step) VALUES (?)", (branch.idempotency_key,))


@operations.undo("sell")
def take_back(branch: SqliteBranch, done: None) -> None:
    # The last tenth waits, so that the compensations cannot finish before the test has killed the leader.
    if not leader_killed.is_set() and branch.execute("SELECT sum(undone) FROM sales").get >= MANY * 0.9:
        leader_killed.wait(PATIENCE_S)
    branch.execute("UPDATE sales SET undone = undone + 1 WHERE step = ?", (branch.idempotency_key,))


async def begin(client: Client, keys: list[str]) -> list[str]:
    """Begin a saga for each key, which sells something and then waits for a day; their gids."""
    plan = Saga()
    plan.step("shop", {"op": "sell"})
    plan.wait(86_400)
    plan.step("shop", {"op": "sell"}, name="next-day")
    gids, left = list[str](), iter(keys)

    async def work() -> None:
        for key in left:
            gids.append((await client.submit(plan, key=key, timeout_s=2 * 86_400, wait="none")).gid)

    await asyncio.gather(*[work() for _ in range(AT_ONCE)])
    return gids


async def outlast(*words: str) -> tuple[int | None, Any]:
    """Exit status and answer of a command."""
    command = (sys.executable, "-m", "outlast.cluster.cli", *words, "--json")
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    out, _ = await process.communicate()
    return process.returncode, json.loads(out)


@pytest.mark.processes
@pytest.mark.timeout(200 + MANY // 10)
async def test_each_saga_is_compensated_once_although_the_leader_dies(tmp_path: Path) -> None:
    shop = await start(SqliteManager(tmp_path / "shop.db", operations, schema=SCHEMA))
    database = apsw.Connection(str(tmp_path / "shop.db"), flags=apsw.SQLITE_OPEN_READONLY)

    def sales(undone: int) -> int:
        return int(database.execute("SELECT count(*) FROM sales WHERE undone = ?", (undone,)).get)

    async with LocalCluster(tmp_path / "c", settings=UNHURRIED) as cluster, Client(cluster.urls) as client:
        await cluster.wait_for_leader()
        await client.register("shop", shop.url, batch=True)
        (other,) = await begin(client, ["bob/1"])
        gids = await begin(client, [f"ann/{number}" for number in range(MANY)])
        await eventually(lambda: sales(undone=0) == MANY + 1, "everything is sold")

        words = ("tx", "abort", "--all", "--yes", "--text", "ann/", "--data", str(tmp_path / "c"))
        cancelling = asyncio.create_task(outlast(*words))
        await eventually(lambda: sales(undone=1) > 200, "some are cancelled")
        await cluster.kill_leader()
        assert sales(undone=1) < MANY, "it died in the midst of them"
        leader_killed.set()
        status, told = await cancelling
        assert (status, {end: len(found) for end, found in told.items() if found}) == (0, {"cancelled": MANY})
        assert sorted(told["cancelled"]) == sorted(gids)

        await eventually(lambda: sales(undone=1) == MANY, "everything is undone")
        assert sales(undone=0) == 1
        assert (await client.get(other)).decision is None
    await shop.stop()
