"""The log says which time limit has caused a `too_slow`, and names the transaction."""

import asyncio
import re
import subprocess
import sys
import threading
import time

import asyncpg
import pytest

from outlast import Branch, Client, Operations, Saga
from outlast.coordinator.protocol.causes import Cause
from outlast.participants.mariadb import MariaDbManager, MariaDbSettings
from outlast.participants.per_branch import Held, PerBranchManager
from outlast.participants.postgres import PostgresManager, PreparedSettings
from outlast.participants.postgres.errors import unavailable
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

    async def served(manager, batch=True):
        servers.append(await start(manager))
        await node.register("seats", servers[-1].url, batch=batch)
        return client

    async with Client([node.url]) as client:
        yield served
    for server in servers:
        await server.stop()


async def logged(caplog, text):
    async def look():
        return text in caplog.text

    await eventually(look, text, pause_s=0.02)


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
    assert f"branch seats of {txn.gid} was interrupted because it exceeded work_within_s (5 s)" in caplog.text
    assert f"in branch seats of {txn.gid} was abandoned" in caplog.text


@pytest.mark.parametrize("databases", ["postgres", "mariadb"], indirect=True)
async def test_the_coordinators_deadline_is_not_blamed_on_work_within_s(serve, databases, database, caplog):
    operations = Operations()

    @operations.operation("work")
    async def work(branch) -> None:
        await asyncio.Event().wait()

    client = await serve(MANAGERS[database.kind](databases.words(database)[1], operations))

    async def is_interrupted():  # on a busy machine, a transaction can expire before its operation starts
        await client.submit([Branch("seats", {"op": "work"})], wait="ended", timeout_s=1)
        return "because it exceeded the remaining timeout_s" in caplog.text

    await eventually(is_interrupted, "an interrupted operation", pause_s=0.02)
    assert "work_within_s" not in caplog.text


@pytest.mark.parametrize("databases", ["postgres", "mariadb"], indirect=True)
async def test_a_coroutine_that_blocks_the_event_loop_is_named(serve, databases, database, caplog):
    operations = Operations()

    @operations.operation("work")
    async def work(branch) -> None:
        time.sleep(5.7)  # noqa: ASYNC251  # the mistake under test

    client = await serve(MANAGERS[database.kind](databases.words(database)[1], operations))
    txn = await client.submit([Branch("seats", {"op": "work"})], wait="ended", timeout_s=60)
    assert f"work in branch seats of {txn.gid} ran for " in caplog.text
    assert "although work_within_s allowed only 5 s. The event loop was probably blocked" in caplog.text


def test_a_transaction_that_idles_too_long_is_not_a_database_outage():
    lost = asyncpg.ConnectionDoesNotExistError("connection was closed in the middle of operation")
    assert unavailable("the connection was lost", lost).cause is Cause.DATABASE_UNREACHABLE
    lost.__cause__ = asyncpg.IdleInTransactionSessionTimeoutError("terminating connection")
    assert unavailable("the connection was lost", lost).cause is None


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
    assert (f"{txn.gid} was interrupted because it exceeded work_within_s" in caplog.text) is hangs


@pytest.mark.parametrize("work", ["branch", "the compensation of step"])
async def test_an_adapters_own_timeout_is_named_until_a_retry_reaches_the_limit(node, serve, tmp_path, caplog, work):
    async def waits_with(exception):
        async def look():
            waiting = (await node.show(saga.gid))["waiting_for"]
            return [each for each in waiting if (each["trouble"], each.get("exception")) == ("too_slow", exception)]

        await eventually(look, f"too_slow with the exception {exception}", pause_s=0.02)

    cards, plan = Cards(tmp_path / "cards.db", work_within_s=2), Saga()
    plan.step("seats", {}, name="pay")
    client = await serve(cards)
    saga = await client.submit(plan, wait="none", timeout_s=600)
    if work != "branch":
        await waits_with("TimeoutError")
        await client.abort(saga.gid)
    await logged(caplog, f"{work} pay of {saga.gid} raised TimeoutError before its time limit")
    await waits_with("TimeoutError")
    cards.hangs = True
    await logged(caplog, f"{work} pay of {saga.gid} was interrupted because it exceeded work_within_s (2 s)")
    await waits_with(None)


@pytest.mark.parametrize("batch", [False, True])
async def test_a_timeout_in_an_adapters_commit_is_named_and_logged_once(node, serve, tmp_path, caplog, batch):
    attempts, repaired = [], asyncio.Event()

    class Flaky(Cards):
        async def prepare(self, branch, payload):
            return Held()

        async def commit(self, branch):
            attempts.append(branch)
            if not repaired.is_set():
                await self.fail()

    async def is_named():
        return len(attempts) >= 3 and "the participant raised TimeoutError" in str(await node.show(txn.gid))

    client = await serve(Flaky(tmp_path / "cards.db"), batch)
    txn = await client.submit([Branch("seats", {})], timeout_s=60)
    await eventually(is_named, "the exception's class after three attempts", pause_s=0.02)
    repaired.set()
    assert (await client.get(txn.gid, wait="ended")).state == "committed"
    assert caplog.text.count(f"the commit request for branch seats of {txn.gid} has an unknown outcome") == 1
    assert caplog.text.count("TimeoutError: the bank did not respond") == 1


@pytest.mark.parametrize(
    ("set_up", "line"), [("", r"\d{4}-.* WARNING shop: late"), ("logging.basicConfig(format='%(msg)s')", "late")]
)
def test_run_adds_timestamps_unless_the_program_configures_logging(set_up, line):
    program = f"""
import logging
from outlast.participants.null import NullManager
from outlast.participants.server import run

class Manager(NullManager):
    async def open(self):
        {set_up}
        logging.getLogger("shop").warning("late")
        raise SystemExit

run(Manager())
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert re.fullmatch(line, ended.stderr.splitlines()[0])
