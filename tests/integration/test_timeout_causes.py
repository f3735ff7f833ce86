"""The log says which time limit has caused a `too_slow`, and names the transaction."""

import asyncio
import threading

import pytest

from outlast import Branch, Client, Operations, Saga
from outlast.participants.mariadb import MariaDbManager, MariaDbSettings
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.postgres import PostgresManager, PreparedSettings
from outlast.participants.server import start
from outlast.participants.sqlite import SqliteManager, SqliteSettings
from tests.support.event_databases import databases
from tests.support.waiting import eventually

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]
pytestmark = pytest.mark.slow

__all__ = ["databases"]

MANAGERS = {"postgres": PostgresManager, "mariadb": MariaDbManager}
SETTINGS = {"postgres": PreparedSettings, "mariadb": MariaDbSettings}
ENDLESS_SQL = {
    "sqlite": "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n",
    "postgres": "SELECT pg_sleep(60)",
    "mariadb": "SELECT SLEEP(60)",
}


@pytest.fixture
async def database(databases):
    made = await databases.new("seats")
    yield made
    await made.close()


@pytest.fixture
async def serve(node):
    """Serves a manager as the participant `seats`, and returns a client."""
    servers = []

    async def served(manager):
        servers.append(await start(manager))
        await node.register("seats", servers[-1].url, batch=True)
        return client

    async with Client([node.url]) as client:
        yield served
    for server in servers:
        await server.stop()


async def refused_as_too_slow(client):
    txn = await client.submit([Branch("seats", {"op": "work"})], wait="ended", timeout_s=60)
    assert txn.branches[0].reason == "too_slow"
    return txn


async def test_a_slow_statement_is_logged_with_its_limit(serve, databases, database, caplog):
    operations, place = Operations(), databases.words(database)[1]

    @operations.operation("work")
    def work(branch) -> None:
        branch.execute(ENDLESS_SQL[database.kind])

    if database.kind == "sqlite":
        manager = SqliteManager(place, operations, settings=SqliteSettings(operation_within_s=0.2))
        expected = "the SQL of branch seats of {} exceeded operation_within_s (0.2 s)"
    else:
        settings = SETTINGS[database.kind](statement_within_s=3, work_within_s=30)
        manager = MANAGERS[database.kind](place, operations, settings=settings)
        expected = "a statement in branch seats of {} exceeded statement_within_s or was cancelled: "
    txn = await refused_as_too_slow(await serve(manager))
    assert expected.format(txn.gid) in caplog.text
    assert "work_within_s" not in caplog.text


@pytest.mark.parametrize("databases", ["postgres", "mariadb"], indirect=True)
async def test_a_blocked_operation_is_logged_with_its_limit(serve, databases, database, caplog):
    operations, released = Operations(), threading.Event()

    @operations.operation("work")
    def work(branch) -> None:
        released.wait(60)

    client = await serve(MANAGERS[database.kind](databases.words(database)[1], operations))
    try:
        txn = await refused_as_too_slow(client)
    finally:
        released.set()
    assert f"branch seats of {txn.gid} was interrupted after 5 s, because it exceeded work_within_s" in caplog.text
    assert f"in branch seats of {txn.gid} was abandoned" in caplog.text


class Cards(PerBranchManager):
    """Raises its own `TimeoutError` until `hangs` is set."""

    hangs = False

    async def fail(self):
        if self.hangs:
            await asyncio.Event().wait()
        raise TimeoutError("the bank did not respond")

    async def prepare(self, branch, payload):
        await self.fail()

    async def commit(self, branch): ...

    async def abort(self, branch): ...

    async def do(self, branch, payload):
        await self.fail()

    async def undo(self, branch, payload, done):
        await self.fail()


@pytest.mark.parametrize("hangs", [False, True])
async def test_an_adapters_own_timeout_in_prepare_differs_from_the_limit(serve, tmp_path, caplog, hangs):
    cards = Cards(tmp_path / "cards.db", work_within_s=0.5 if hangs else 30)
    cards.hangs = hangs
    txn = await refused_as_too_slow(await serve(cards))
    assert txn.branches[0].exception == (None if hangs else "TimeoutError")
    assert ("TimeoutError: the bank did not respond" in caplog.text) is not hangs
    assert (f"{txn.gid} was interrupted after 0.5 s" in caplog.text) is hangs


@pytest.mark.parametrize("work", ["branch", "the compensation of step"])
async def test_an_adapters_own_timeout_is_named_until_a_retry_reaches_the_limit(node, serve, tmp_path, caplog, work):
    async def waits_with(exception):
        async def look():
            waiting = (await node.show(saga.gid))["waiting_for"]
            return [each for each in waiting if (each["trouble"], each.get("exception")) == ("too_slow", exception)]

        await eventually(look, f"too_slow with the exception {exception}", pause_s=0.02)

    async def logged(text):
        async def look():
            return f"{work} pay of {saga.gid} {text}" in caplog.text

        await eventually(look, text, pause_s=0.02)

    cards, plan = Cards(tmp_path / "cards.db", work_within_s=2), Saga()
    plan.step("seats", {}, name="pay")
    client = await serve(cards)
    saga = await client.submit(plan, wait="none", timeout_s=600)
    if work != "branch":
        await waits_with("TimeoutError")
        await client.abort(saga.gid)
    await logged("raised TimeoutError, although work_within_s was not exceeded")
    await waits_with("TimeoutError")
    cards.hangs = True
    await logged("was interrupted after 2 s")
    await waits_with(None)
