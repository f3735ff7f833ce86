"""A `locked` refusal on MariaDB or MySQL names the lock's holder, as far as the participant can identify it."""

import asyncio
import re

import pytest

from outlast.coordinator.protocol.messages import Prepared
from outlast.participants.prepared import lock_watch
from tests.support.mariadb import new_server
from tests.support.mariadb_bench import ACCOUNTS, MariaDbBench, emptied, stocked
from tests.support.prepared_contract import observed_lock_wait
from tests.support.world import eventually

pytest_plugins = ["tests.support.mariadb_fixtures"]


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """A busy machine changes nothing."""
    monkeypatch.setattr(lock_watch, "_GUESS_WITHIN_S", 10.0)


@pytest.fixture
async def bench(each_server, each_database):
    bench = await stocked(each_server, each_database)
    yield bench
    await emptied(bench)


async def refused(bench, account="ann", *, can_observe=True):
    def attempt():
        return bench.prepare(bench.gid(), op="pay", account=account, amount=1)

    answer = await (observed_lock_wait(attempt) if can_observe else attempt())
    return re.sub(r"[0-9.]+ s ago", "N s ago", answer.reason)


async def test_the_oldest_ownerless_branch_is_named_as_the_likely_holder(bench):
    first, second = bench.gid(), bench.gid()
    await bench.enlist(first, "b", "bob", 1)
    held = f"locked: account: held by transaction {first} (branch b), prepared, started N s ago"
    assert await refused(bench, "bob") == held
    await bench.manager.in_doubt()
    await bench.enlist(second, "b", "cy", 1)
    assert await refused(bench, "cy") == f"locked: account: may be held by transaction {first} (branch b), prepared"
    assert await refused(bench, "bob") == f"locked: account: may be held by transaction {first} (branch b), prepared"
    assert isinstance(await bench.prepare(bench.gid()), Prepared)


async def test_a_running_branch_is_named_as_the_holder(bench):
    await bench.change(statement_within_s=45.0, work_within_s=50.0, prune_every_s=50.0)
    statements = ["UPDATE account SET balance = 1 WHERE name = 'ann'", "SELECT SLEEP(40)"]
    begun = asyncio.create_task(bench.prepare(gid := bench.gid(), op="sql", statements=statements))

    async def sleeps():
        return await bench.sql("SELECT id FROM information_schema.processlist WHERE info LIKE 'SELECT SLEEP%'")

    ((sleeper,),) = await eventually(sleeps, "it has changed its row")
    named = f"locked: account: held by transaction {gid} (branch b), still running, started N s ago"
    assert await refused(bench) == named
    await bench.sql(f"KILL QUERY {sleeper}")
    await begun


async def test_a_user_without_the_process_privilege_still_names_prepared_branches(each_server, each_database):
    bench = MariaDbBench(each_server, each_database, lock_within_s=1.0)
    bench.other = await bench.connect()
    user = f"shop_{each_database}"
    await bench.sql(
        *ACCOUNTS, f"CREATE USER {user}@localhost", f"GRANT {bench.flavor.global_privileges} ON *.* TO {user}@localhost"
    )
    if each_server.kind == "mysql":
        await bench.sql(f"GRANT SELECT ON performance_schema.* TO {user}@localhost")
    await bench.sql(f"GRANT ALL ON {each_database}.* TO {user}@localhost")
    bench.user = user
    await bench.start()
    async with bench.stranger_pays("bob") as who:
        assert re.match(f"locked: account: held by a connection that is not {who}"[:-20], await refused(bench, "bob"))
        await bench.sql(f"REVOKE PROCESS ON *.* FROM {user}@localhost")
        for (number,) in await bench.sql(f"SELECT id FROM information_schema.processlist WHERE user = '{user}'"):
            await bench.sql(f"KILL {number}")
        assert await refused(bench, "bob", can_observe=False) == "locked"
        holder = bench.gid()
        await bench.prepare(holder)
        guess = await refused(bench, can_observe=False)
        assert guess == f"locked: may be held by transaction {holder} (branch b), prepared N s ago"
        (likely,) = (each for each in bench.manager.blockers() if each.holder.branch)
        assert (likely.holder.branch.gid, likely.holder.sure) == (holder, False)
    await bench.commit(holder)
    await bench.stop()
    await bench.other.close()


async def test_the_table_is_named_also_where_names_stand_in_double_quotes():
    server = new_server(sql_mode="ANSI_QUOTES")
    try:
        await server.start()
        await server.create_database("test")
        bench = await stocked(server, "test", lock_within_s=1.0)
        await bench.prepare(gid := bench.gid())
        assert await refused(bench) == f"locked: account: held by transaction {gid} (branch b), prepared N s ago"
        await emptied(bench)
    finally:
        await server.kill()
        server.remove()
