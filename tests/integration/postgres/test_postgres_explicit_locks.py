"""Advisory locks and table locks last equally long, whichever method of the branch takes them."""

import io

import pytest
from sqlalchemy import text

from outlast.coordinator.protocol.messages import Acked, Prepared, ReadOnly
from outlast.participants.postgres import PostgresBranch, advisory_locks, work
from tests.support.postgres_bench import bench, operations
from tests.support.world import eventually

__all__ = ["bench"]  # fixtures

pytest_plugins = ["tests.support.postgres"]

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

HELD = (
    "SELECT count(*) FROM pg_locks WHERE (locktype = 'advisory' AND objid = 7 OR mode = 'ShareLock')"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
)
METHODS = ["branch", "session", "execute", "fetchval", "executemany", "prepare", "cursor", "copy_from_query"]


@operations.operation
async def run_through(branch: PostgresBranch, method: str, query: str) -> None:
    match method:
        case "branch":
            await branch.execute(query)
        case "session":
            async with branch.session() as session:
                await session.execute(text(query))
        case "executemany":
            await branch.connection.executemany(command=query, args=[()])
        case "prepare":
            await (await branch.connection.prepare(query)).fetch()
        case "cursor":
            await (await branch.connection.cursor(query)).fetch(1)
        case "copy_from_query":
            await branch.connection.copy_from_query(query, output=io.BytesIO())
        case _:
            await getattr(branch.connection, method)(query)


@pytest.mark.parametrize(
    ("method", "query"),
    [
        *((method, "SELECT pg_advisory_xact_lock(7)") for method in METHODS),
        ("branch", "SELECT pg_try_advisory_xact_lock(7)"),
        ("execute", "LOCK account IN SHARE MODE"),
        ("branch", "/* route=audit */ LOCK TABLE account IN SHARE MODE"),
        ("branch", 'LOCK"account" IN SHARE MODE'),
        ("branch", "DO $$ BEGIN LOCK account IN SHARE MODE; END $$"),
        ("branch", "DO $$ BEGIN IF true THEN LOCK account IN SHARE MODE; END IF; END $$"),
    ],
)
async def test_a_transaction_lock_is_held_until_the_decision(bench, method, query):
    assert isinstance(await bench.prepare(gid := bench.gid(), op="run_through", method=method, query=query), Prepared)
    assert await bench.other.fetchval(HELD) == 1
    assert isinstance(await bench.commit(gid), Acked)
    assert await bench.other.fetchval(HELD) == 0


@pytest.mark.parametrize("method", METHODS)
async def test_a_session_lock_does_not_stay_on_the_pooled_connection(bench, method, caplog):
    advisory_locks._warn.cache_clear()
    vote = await bench.prepare(bench.gid(), op="run_through", method=method, query="SELECT pg_advisory_lock(7)")
    assert isinstance(vote, ReadOnly)
    assert "Use pg_advisory_xact_lock instead" in caplog.text

    async def is_released():
        return await bench.other.fetchval(HELD) == 0

    await eventually(is_released, "the lock is released")


async def test_a_read_that_only_mentions_locks_stays_read_only(bench):
    query = "SELECT 'lock table' AS lock, /* state */ locked FROM (SELECT true AS locked) AS door"
    assert isinstance(await bench.prepare(bench.gid(), op="run_through", method="fetchval", query=query), ReadOnly)


@pytest.mark.parametrize(
    ("query", "has_alarm"), [("NOTIFY jobs", True), ("SELECT pg_notify('jobs', '')", True), ("SELECT 1 notify ", False)]
)
async def test_a_notification_that_is_discarded_raises_an_alarm(bench, caplog, query, has_alarm):
    work._raise_notify_alarm.cache_clear()
    assert isinstance(await bench.prepare(bench.gid(), op="run_through", method="branch", query=query), ReadOnly)
    assert ("has run NOTIFY" in caplog.text) == has_alarm
