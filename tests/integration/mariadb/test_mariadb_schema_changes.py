"""Schema changes under a participant on MariaDB or MySQL."""

import asyncio
from unittest.mock import Mock

import asyncmy
import pytest

from outlast.coordinator.protocol.messages import Prepared, Refused
from outlast.participants.mariadb import copies, decisions
from tests.support.mariadb import innodb_shows, only_on
from tests.support.mariadb_bench import documented_user, emptied, insist, stocked
from tests.support.prepared_contract import acked
from tests.support.step_contract import do
from tests.support.world import eventually

pytest_plugins = ["tests.support.mariadb_fixtures"]


@pytest.fixture
async def bench(each_server, each_database):
    bench = await stocked(each_server, each_database, tables_every_s=3600.0)
    yield bench
    await emptied(bench)


async def prepare_and_stop(bench):
    """Leaves a prepared branch without a connection, and returns its gid."""
    gid = bench.gid()
    assert isinstance(await bench.prepare(gid, op="pay", account="bob", amount=1), Prepared)
    await bench.stop()

    async def owner_is_gone():
        others = "db = DATABASE() AND id <> CONNECTION_ID()"
        return not await bench.sql(f"SELECT 1 FROM information_schema.processlist WHERE {others}")

    await eventually(owner_is_gone, "the participant's connections are closed")
    return gid


async def start_and_commit_during(bench, gid, *statements):
    """Starts the participant and commits the branch, while the last of the statements waits for the branch."""
    migration = await bench.connect()

    async def migration_waits():
        if bench.server.kind == "mariadb":  # the branch has lost its metadata lock, but not InnoDB's table lock
            return await innodb_shows(bench.other, f"trx_mysql_thread_id = {migration.id} AND trx_state = 'LOCK WAIT'")
        waits = f"id = {migration.id} AND state = 'Waiting for table metadata lock'"
        return await bench.sql(f"SELECT 1 FROM information_schema.processlist WHERE {waits}")

    altering = asyncio.create_task(migration.run("SET innodb_lock_wait_timeout = 3600", *statements))
    await eventually(migration_waits, "the migration waits for the branch")
    await bench.start()
    assert await insist(bench.commit, gid) == acked(gid)
    await altering
    await migration.close()


async def test_a_participant_starts_and_commits_while_a_migration_waits_for_its_branch(bench, caplog):
    await start_and_commit_during(bench, await prepare_and_stop(bench), "ALTER TABLE account ADD note text")
    assert await bench.sql("SELECT balance, note FROM account WHERE name = 'bob'") == [(99, None)]
    assert "ALARM" not in caplog.text


@pytest.mark.parametrize(
    "swap", ["RENAME /* swap */ TABLE account TO old", "ALTER TABLE account RENAME TO old", "DROP TABLE account"]
)
async def test_a_commit_into_a_table_that_is_being_replaced_raises_an_alarm(bench, caplog, swap):
    bench.user = await documented_user(bench)
    gid = await prepare_and_stop(bench)
    copy = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED", "INSERT INTO copy SELECT * FROM account"
    await start_and_commit_during(bench, gid, "CREATE TABLE copy LIKE account", *copy, swap)
    await bench.sql("RENAME TABLE copy TO account")
    assert await bench.balance("bob") == 100
    assert f"ALARM: branch b of {gid} has committed, but its changes may be lost" in caplog.text


@only_on("mariadb")
@pytest.mark.parametrize("missed", [False, True])
async def test_a_trigger_raises_an_alarm_only_if_it_is_newer_than_the_branch(bench, caplog, missed):
    bench.user = await documented_user(bench)
    trigger = "CREATE OR REPLACE TRIGGER mirror AFTER UPDATE ON account FOR EACH ROW DO 0"
    await bench.sql(trigger)
    gid = await prepare_and_stop(bench)
    if missed:
        await bench.sql("DO SLEEP(0.02)", trigger)  # MariaDB records a trigger's time in hundredths of a second
    await bench.start()
    assert await insist(bench.commit, gid) == acked(gid)
    assert ("trigger mirror on table account was created after" in caplog.text) == missed


async def test_a_branch_that_gh_ost_may_copy_wrongly_raises_an_alarm(bench, caplog):
    bench.user = await documented_user(bench)
    await bench.sql("CREATE TABLE _account_ghc(id int PRIMARY KEY)", "CREATE TABLE highc(id int PRIMARY KEY)")
    for finish, alarm in [(bench.abort, "was rolled back, but gh-ost"), (bench.commit, "has committed, but")]:
        gid = await prepare_and_stop(bench)
        await bench.start()
        assert await insist(finish, gid) == acked(gid)
        assert f"ALARM: branch b of {gid} {alarm}" in caplog.text

    async def alarm_after(finish):
        caplog.clear()
        assert isinstance(await bench.prepare(gid := bench.gid(), op="pay", account="bob", amount=1), Prepared)
        assert await finish(gid) == acked(gid)
        return "ALARM" in caplog.text

    assert await alarm_after(bench.abort)
    assert not await alarm_after(bench.commit)  # an ordinary commit pays for no check
    await bench.sql("DROP TABLE _account_ghc")
    assert not await alarm_after(bench.abort)
    await bench.sql("DROP TABLE highc")


async def test_rollbacks_share_a_check_for_gh_ost_until_it_is_found(bench, caplog, monkeypatch):
    clock, looking = Mock(), Mock(wraps=copies._signs_of_gh_ost)
    monkeypatch.setattr(copies, "time", clock)
    monkeypatch.setattr(copies, "_signs_of_gh_ost", looking)

    async def roll_back_three(now_s):
        clock.monotonic.return_value = now_s
        gids = {account: bench.gid() for account in ("ann", "bob", "cy")}
        for account, gid in gids.items():
            assert isinstance(await bench.prepare(gid, op="pay", account=account, amount=1), Prepared)
        assert await asyncio.gather(*map(bench.abort, gids.values())) == list(map(acked, gids.values()))

    await roll_back_three(1.0)
    assert looking.call_count == 1
    await bench.sql("CREATE TABLE _account_ghc(id int PRIMARY KEY)")
    await roll_back_three(2.0)
    assert "was rolled back, but gh-ost" in caplog.text
    caplog.clear()
    await roll_back_three(2.0)
    assert caplog.text.count("was rolled back, but gh-ost") == 3


@only_on("mariadb")
async def test_binary_data_in_another_statement_does_not_prevent_a_late_commit(bench):
    gid = await prepare_and_stop(bench)
    await bench.start()
    other = await bench.connect()
    waiting = asyncio.create_task(other.raw.query(b"UPDATE account SET balance = LENGTH(_binary'\xed\xa0\x80')"))
    running = f"SELECT 1 FROM information_schema.processlist WHERE id = {other.id} AND info IS NOT NULL"
    await eventually(lambda: bench.sql(running), "the statement waits for the branch")
    assert await insist(bench.commit, gid) == acked(gid)
    await waiting
    await other.close()


async def test_a_late_commit_succeeds_if_the_server_rejects_the_check_for_copies(bench, caplog, monkeypatch):
    monkeypatch.setattr(copies, "_STATEMENTS", "SELECT 1 FROM information_schema.removed_in_this_version WHERE 1")
    gid = await prepare_and_stop(bench)
    await bench.start()
    assert await insist(bench.commit, gid) == acked(gid)
    assert await bench.balance("bob") == 99
    assert "without checking whether a table is being replaced" in caplog.text


async def test_only_a_late_commit_of_an_application_branch_looks_for_copies(bench, monkeypatch):
    watching = Mock(wraps=decisions.watching_for_copies)
    monkeypatch.setattr(decisions, "watching_for_copies", watching)
    for late_s, looks in [(3600, False), (0, True)]:
        monkeypatch.setattr(decisions, "_LATE_S", late_s)
        await bench.enlist(gid := bench.gid(), "b", "bob", 1)
        await bench.manager.in_doubt()
        assert await insist(bench.commit, gid) == acked(gid)
        assert watching.called == looks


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


async def test_decisions_and_the_rollback_alarm_need_no_private_attribute_of_a_cursor(bench, caplog, monkeypatch):
    class PublicCursor:
        def __init__(self, cursor):
            self.cursor = cursor

        def __getattr__(self, name):
            if name.startswith("_"):
                raise AttributeError(name)
            return getattr(self.cursor, name)

    class Connection(asyncmy.Connection):
        def cursor(self):
            return PublicCursor(super().cursor())

    monkeypatch.setattr(asyncmy, "Connection", Connection)
    await bench.restart()
    assert isinstance(await bench.prepare(gid := bench.gid()), Prepared)
    assert await bench.commit(gid) == acked(gid)
    await bench.sql("ALTER TABLE account ENGINE = MyISAM")
    assert isinstance(await bench.prepare(gid := bench.gid()), Prepared)
    assert await bench.abort(gid) == acked(gid)
    await bench.sql("ALTER TABLE account ENGINE = InnoDB")
    assert f"ALARM: branch b of {gid} was rolled back, but" in caplog.text
    # MariaDB retains a warning until a statement uses a table.
    caplog.clear()
    for _ in range(2):
        assert isinstance(await bench.prepare(bench.gid(), op="pay", account="ann", amount=1000), Refused)
    assert isinstance(await bench.prepare(bench.gid(), op="add", account="bob"), Refused)
    assert "ALARM" not in caplog.text
    assert [each for each in caplog.records if each.name.startswith("asyncmy")] == []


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
