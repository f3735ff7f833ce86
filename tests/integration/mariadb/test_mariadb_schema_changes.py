"""Schema changes under a participant on MariaDB or MySQL."""

import asyncio

import pytest

from outlast.coordinator.protocol.messages import Prepared
from tests.support.mariadb import innodb_shows
from tests.support.mariadb_bench import emptied, insist, stocked
from tests.support.prepared_contract import acked
from tests.support.world import eventually

pytest_plugins = ["tests.support.mariadb_fixtures"]


@pytest.fixture
async def bench(each_server, each_database):
    bench = await stocked(each_server, each_database, tables_every_s=3600.0)
    yield bench
    await emptied(bench)


async def test_a_participant_starts_and_commits_while_a_migration_waits_for_its_branch(bench):
    assert isinstance(await bench.prepare(gid := bench.gid(), op="pay", account="bob", amount=1), Prepared)
    await bench.stop()
    migration = await bench.connect()

    async def owner_is_gone():
        others = f"db = DATABASE() AND id NOT IN (CONNECTION_ID(), {migration.id})"
        return not await bench.sql(f"SELECT 1 FROM information_schema.processlist WHERE {others}")

    async def migration_waits():
        if bench.server.kind == "mariadb":  # the branch has lost its metadata lock, but not InnoDB's table lock
            return await innodb_shows(bench.other, f"trx_mysql_thread_id = {migration.id} AND trx_state = 'LOCK WAIT'")
        waits = f"id = {migration.id} AND state = 'Waiting for table metadata lock'"
        return await bench.sql(f"SELECT 1 FROM information_schema.processlist WHERE {waits}")

    await eventually(owner_is_gone, "the participant's connections are closed")
    altering = asyncio.create_task(
        migration.run("SET innodb_lock_wait_timeout = 3600", "ALTER TABLE account ADD note text")
    )
    await eventually(migration_waits, "the migration waits for the branch")
    await bench.start()
    assert await insist(bench.commit, gid) == acked(gid)
    await altering
    await migration.close()
    assert await bench.sql("SELECT balance, note FROM account WHERE name = 'bob'") == [(99, None)]
