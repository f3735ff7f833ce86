"""Schema changes under a participant on MariaDB or MySQL."""

import asyncio

import pytest

from outlast.coordinator.protocol.messages import Prepared, Refused
from tests.support.mariadb import innodb_shows, only_on
from tests.support.mariadb_bench import emptied, insist, stocked
from tests.support.prepared_contract import acked
from tests.support.step_contract import do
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


@pytest.mark.parametrize("ending", ["aborted", "refused", "refused_step"])
async def test_a_rollback_that_leaves_changes_raises_an_alarm_and_stops_new_branches(bench, caplog, ending):
    await bench.sql("ALTER TABLE account ENGINE = MyISAM")
    gid, pay = bench.gid(), "UPDATE account SET balance = balance - 1 WHERE name = 'ann'"
    failing = [pay, "INSERT INTO account VALUES ('bob', 0)"]
    if ending == "aborted":
        assert isinstance(await bench.prepare(gid, op="sql", statements=[pay]), Prepared)
        assert await bench.abort(gid) == acked(gid)
    elif ending == "refused":
        assert isinstance(await bench.prepare(gid, op="sql", statements=failing), Refused)
    else:
        assert isinstance(await do(bench, gid, op="sql", statements=failing), Refused)
    retry = await bench.prepare(bench.gid(), op="sql", statements=[pay])
    assert isinstance(retry, Refused)
    assert retry.reason.startswith("unfit_tables")
    assert caplog.text.count("was rolled back, but") == 1
    assert f"ALARM: branch b of {gid} was rolled back, but" in caplog.text
    assert await bench.balance("ann") == 99
    await bench.sql("ALTER TABLE account ENGINE = InnoDB")


@only_on("mariadb")
async def test_rolling_back_a_temporary_table_raises_no_alarm(bench, caplog):
    await bench.sql(
        "CREATE PROCEDURE scratch() BEGIN CREATE TEMPORARY TABLE t(i int) ENGINE=MEMORY; INSERT INTO t VALUES (1); END"
    )
    assert isinstance(await bench.prepare(gid := bench.gid(), op="sql", statements=["CALL scratch()"]), Prepared)
    assert await bench.abort(gid) == acked(gid)
    assert "ALARM" not in caplog.text


@pytest.mark.parametrize("end", ["", "DROP TEMPORARY TABLE t;"], ids=["kept", "dropped"])
async def test_a_refused_step_that_used_a_temporary_table_raises_no_alarm(bench, caplog, end):
    await bench.sql(
        "CREATE PROCEDURE scratch() BEGIN"
        f" CREATE TEMPORARY TABLE t(i int) ENGINE=MEMORY; INSERT INTO t VALUES (1); {end} END"
    )
    failing = ["CALL scratch()", "INSERT INTO account VALUES ('bob', 0)"]
    refused = await do(bench, bench.gid(), op="sql", statements=failing)
    assert isinstance(refused, Refused)
    assert refused.reason.startswith("constraint")
    assert "ALARM" not in caplog.text
