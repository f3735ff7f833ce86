"""MariaDB and MySQL as resource managers, on real servers."""

import asyncio
import contextlib
import re
from urllib.parse import quote

import asyncmy
import pytest

from outlast.coordinator.protocol.messages import Contradicted, Gid, Prepared, ReadOnly, Refused
from outlast.participants.manager import Unavailable
from outlast.participants.mariadb import MariaDbManager, MariaDbSettings
from outlast.participants.mariadb.dial import connect as dial
from outlast.participants.mariadb.dsn import Address
from outlast.participants.mariadb.names import marker_statement, read_name, xid_in, xid_of
from outlast.participants.mariadb.owners import Owners
from outlast.participants.prepared import Misconfigured, PreparedSettings
from tests import ROOT
from tests.support.certificates import Pki
from tests.support.mariadb import KINDS, connect, innodb_shows, new_server, only_on
from tests.support.mariadb_bench import (
    ACCOUNTS,
    MariaDbBench,
    breaking_bench,
    emptied,
    held,
    insist,
    operations,
    stocked,
)
from tests.support.prepared_contract import PreparedContract, acked, prepared
from tests.support.socket_before import SocketBefore
from tests.support.world import eventually

RESET_CONNECTION = 0x1F

pytest_plugins = ["tests.support.mariadb_fixtures"]


PATIENT = {"lock_within_s": 20.0, "statement_within_s": 25.0, "work_within_s": 30.0, "prune_every_s": 30.0}
"""For those that wait until the test lets them go on."""


@pytest.fixture
async def bench(each_server, each_database):
    bench = await stocked(each_server, each_database)
    yield bench
    await emptied(bench)


class TestMariaDb(PreparedContract):
    @pytest.fixture(autouse=True)
    def no_periodic_queries(self, monkeypatch):
        """Some of these tests count queries."""
        monkeypatch.setattr("outlast.participants.mariadb.replicas.LOOK_EVERY_S", 3600)


# ------------------------------------------------------------------------------------------- how it votes


async def test_any_error_of_a_statement_is_a_vote_no_even_if_it_is_caught(bench):
    for calmly in (False, True):
        gid = bench.gid()
        answer = await bench.prepare(gid, op="add", account="bob", calmly=calmly)
        assert answer == Refused(gid=gid, branch="b", reason="constraint: duplicate key (PRIMARY)")
    assert await bench.sql("XA RECOVER") == []
    assert await bench.balance("ann") == 100
    assert await bench.prepare(bench.gid(), op="add", account="dan") is not None


async def test_a_lock_that_another_branch_holds_is_a_retryable_refusal(each_server, each_database):
    bench = await stocked(each_server, each_database, lock_within_s=1.0)
    holder, late = bench.gid(), bench.gid()
    assert isinstance(await bench.prepare(holder), Prepared)
    refused = await bench.prepare(late)
    assert (refused.reason.partition(":")[0], refused.retryable) == ("locked", True)
    assert await bench.commit(holder) == acked(holder)
    assert isinstance(await bench.prepare(bench.gid()), Prepared)
    await emptied(bench)


async def test_a_deadlock_is_a_retryable_refusal_of_one_of_the_two(bench):
    gids = [bench.gid(), bench.gid()]
    held.clear()
    answers = await asyncio.gather(
        bench.prepare(gids[0], op="hold", account="ann", other="bob"),
        bench.prepare(gids[1], op="hold", account="bob", other="ann"),
        return_exceptions=True,
    )
    refused = [each for each in answers if isinstance(each, Refused)]
    assert [each.retryable for each in refused] == [True]
    assert refused[0].reason.partition(":")[0] in ("deadlock", "locked")
    assert sum(isinstance(each, Prepared) for each in answers) == 1


@pytest.mark.parametrize(
    "statement",
    [
        *("COMMIT", "XA END 'x'", "/* hidden */ BEGIN", "SET autocommit = 1", "CREATE TABLE u(i int)", "LOCK TABLES u"),
        *("UPDATE account SET balance = 0; COMMIT", "/*!50000 COMMIT */", ""),
    ],
)
@only_on("mariadb")
async def test_an_operation_may_only_read_and_change_rows(bench, statement):
    answer = await bench.prepare(
        bench.gid(), op="sql", statements=["UPDATE account SET balance = 1 WHERE name = 'cy'", statement]
    )
    assert isinstance(answer, Refused)
    assert not answer.retryable
    assert await bench.sql("XA RECOVER") == []
    assert await bench.balance("cy") == 100


async def test_a_query_whose_function_writes_is_no_read_only_branch(bench):
    await bench.sql(
        "CREATE FUNCTION f() RETURNS int DETERMINISTIC MODIFIES SQL DATA"
        " BEGIN UPDATE account SET balance = 7 WHERE name = 'cy'; RETURN 1; END"
    )
    writes, reads, locks, same = (bench.gid() for _ in range(4))
    assert isinstance(await bench.prepare(writes, op="sql", statements=["SELECT f()"]), Prepared)
    assert isinstance(await bench.prepare(reads, op="sql", statements=["SELECT COUNT(*) FROM account"]), ReadOnly)
    query = "SELECT * FROM account WHERE name = 'ann' FOR UPDATE"
    assert isinstance(await bench.prepare(locks, op="sql", statements=[query]), Prepared), "it keeps its lock"
    change = "UPDATE account SET balance = balance WHERE name = 'bob'"
    assert isinstance(await bench.prepare(same, op="sql", statements=[change]), Prepared)
    await bench.commit(writes)
    assert await bench.balance("cy") == 7


async def test_work_that_takes_too_long_is_refused_and_its_connection_ended(each_server, each_database):
    bench = await stocked(
        each_server, each_database, work_within_s=1.2, statement_within_s=1.1, lock_within_s=1.0, prune_every_s=1.2
    )
    for statement in ("SELECT SLEEP(30) FROM account", "UPDATE account SET balance = 1 + SLEEP(30)"):
        answer = await insist(bench.prepare, bench.gid(), op="sql", statements=[statement])
        assert isinstance(answer, Refused)
        assert (answer.reason, answer.retryable) == ("too_slow", True)

    async def gone():
        return not await bench.sql("SELECT 1 FROM information_schema.processlist WHERE state = 'User sleep'")

    await eventually(gone, "nobody sleeps")
    bench.settings = MariaDbSettings()  # the cleanup does not need the short limits
    await emptied(bench)


# ------------------------------------------------------------------------------------------- whose a branch is


async def test_the_server_is_killed_between_prepare_and_decision(bench):
    kept, dropped = bench.gid(), bench.gid()
    await bench.prepare(kept)
    await bench.prepare(dropped, op="pay", account="bob", amount=1)
    await bench.server_restarts()
    # A background check that failed during the outage briefly delays new connections.
    assert await insist(bench.commit, kept) == acked(kept)
    assert await bench.abort(dropped) == acked(dropped)
    assert (await bench.balance("ann"), await bench.balance("bob")) == (90, 100)
    # Its other connections are gone as well, and nobody notices.
    assert isinstance(await bench.prepare(bench.gid()), Prepared)


async def test_the_oldest_connections_are_closed_beyond_the_pinned_limit(each_server, each_database):
    bench = await stocked(each_server, each_database, pinned_connections=3, work_connections=4, finish_connections=2)
    await bench.sql("CREATE TABLE slot(id int PRIMARY KEY) ENGINE=InnoDB")
    gids = [bench.gid() for _ in range(24)]
    for number, gid in enumerate(gids):
        answer = await bench.prepare(gid, op="sql", statements=[f"INSERT INTO slot VALUES ({number})"])
        assert isinstance(answer, Prepared)
    used = await bench.sql(f"SELECT COUNT(*) FROM information_schema.processlist WHERE db = '{bench.database}'")
    assert used[0][0] <= 3 + 4 + 2 + 2 + 1, "one is the test's own"
    decide = [bench.commit if number % 3 else bench.abort for number in range(24)]
    answers = await asyncio.gather(*(each(gid) for each, gid in zip(decide, gids, strict=True)))
    assert list(answers) == [acked(gid) for gid in gids]
    assert len(await bench.sql("SELECT * FROM slot")) == 16
    await emptied(bench)


@only_on("mariadb")
async def test_an_application_that_stays_connected_is_cut_off(bench):
    kept, dropped = bench.gid(), bench.gid()
    connections = [await bench.enlisted(kept, "b", "ann", 10), await bench.enlisted(dropped, "b", "bob", 10)]
    assert await bench.prepare(kept, op="outlast.enlisted") == prepared(kept, None)
    assert await bench.prepare(dropped, op="outlast.enlisted") == prepared(dropped, None)
    assert await bench.commit(kept) == acked(kept)
    assert await bench.abort(dropped) == acked(dropped)
    assert (await bench.balance("ann"), await bench.balance("bob")) == (90, 100)
    for connection in connections:
        assert await connection.error("SELECT 1") in (2006, 2013, 1927)
        connection.raw.close()


async def test_an_application_that_leaves_out_the_marker_gets_one(bench):
    gid = bench.gid()
    connection = await bench.connect()
    xid = xid_of(gid, "b", database=bench.database, connection=connection.id).sql
    change = "UPDATE account SET balance = 1 WHERE name = 'ann'"
    await connection.run(f"XA START {xid}", change, f"XA END {xid}", f"XA PREPARE {xid}")
    await connection.close()
    assert await bench.prepare(gid, op="outlast.enlisted") == prepared(gid, None)
    assert await bench.commit(gid) == acked(gid)
    assert await bench.rows() == {(gid, "b"): "committed"}


async def reset(connection):
    """What a pool does to a connection that comes back."""
    await connection.raw._execute_command(RESET_CONNECTION, b"")
    await connection.raw._read_ok_packet()


@pytest.mark.parametrize("decision", ["commit", "abort"])
async def test_a_branch_whose_connection_was_reset_is_finished_all_the_same(bench, decision):
    gid = bench.gid()
    connection = await bench.enlisted(gid, "b", "ann", 10)
    await bench.prepare(gid, op="outlast.enlisted")
    await reset(connection)
    assert await (bench.commit if decision == "commit" else bench.abort)(gid) == acked(gid)
    assert await bench.balance("ann") == (90 if decision == "commit" else 100)
    connection.raw.close()


@only_on("mariadb")
@pytest.mark.parametrize("decision", ["commit", "abort"])
async def test_a_decision_that_the_server_acknowledges_but_does_not_apply_is_not_acknowledged(
    each_server, each_database, monkeypatch, decision
):
    """Known bad: an adapter that does not wait until the owner has let go. The marker catches it."""

    async def nobody(_):
        return frozenset()

    bench = await stocked(each_server, each_database, lock_within_s=1.0)
    gid = bench.gid()
    connection = await bench.enlisted(gid, "b", "ann", 10)
    await bench.prepare(gid, op="outlast.enlisted")
    await reset(connection)
    decide = bench.commit if decision == "commit" else bench.abort
    with monkeypatch.context() as patch:
        patch.setattr(Owners, "now", nobody)
        with pytest.raises(Unavailable, match="restart MariaDB" if decision == "commit" else "could not be ended"):
            await decide(gid)
    assert await bench.balance("ann") == 100
    connection.raw.close()
    await bench.server_restarts()
    assert await insist(decide, gid) == acked(gid)
    assert await bench.balance("ann") == (90 if decision == "commit" else 100)
    await emptied(bench)


@pytest.mark.parametrize("has_id", [True, False], ids=["current table", "table of version 0.2.0"])
async def test_the_identity_changes_if_all_tables_are_dropped_but_not_if_they_are_rebuilt(bench, has_id):
    if not has_id:
        await bench.sql("ALTER TABLE outlast_branches COMMENT ''")
        await bench.restart()
    identity = bench.manager.database_identity
    await bench.sql("OPTIMIZE TABLE outlast_branches")
    await bench.restart()
    assert bench.manager.database_identity == identity
    for (table,) in await bench.sql("SHOW TABLES"):
        if table.startswith("outlast_"):
            await bench.sql(f"DROP TABLE {table}")
    await bench.restart()
    assert bench.manager.database_identity != identity


async def test_the_same_branch_of_another_database_is_left_alone(bench, each_server):
    await each_server.create_database(f"{bench.database}_b")
    other = await stocked(each_server, f"{bench.database}_b")
    gid = bench.gid()
    await bench.prepare(gid)
    await other.prepare(gid)
    assert len(await bench.sql("XA RECOVER")) == 2
    await bench.restart()
    assert [each.gid for each in await bench.manager.in_doubt()] == [gid]
    assert await bench.abort(gid) == acked(gid)
    await other.restart()
    assert [each.gid for each in await other.manager.in_doubt()] == [gid]
    assert await other.commit(gid) == acked(gid)
    assert (await bench.balance("ann"), await other.balance("ann")) == (100, 90)
    await emptied(other)


async def test_branches_of_strangers_are_left_alone(bench):
    stranger = await bench.connect()
    ids = [stranger.id]
    names = ("'shop-1-1'", "'shop-1-1_abcdefg_5','b'", "X'ff00','b'", f"'shop-1-1_{'x' * 40}','b'")
    for name in names:
        await stranger.run(f"XA START {name}", "INSERT INTO account VALUES (UUID_SHORT(), 1)", f"XA END {name}")
        await stranger.run(f"XA PREPARE {name}")
        await stranger.close()
        stranger = await bench.connect()
        ids.append(stranger.id)
    assert await bench.restart() == []
    assert len(await bench.sql(bench.flavor.recover)) == len(names)
    await stranger.close()
    owned = f"trx_mysql_thread_id IN ({', '.join(map(str, ids))})"

    async def nobody_s():
        return not await innodb_shows(bench.other, owned)

    await eventually(nobody_s, "the strangers have let go")
    for name in names:
        await bench.sql(f"XA ROLLBACK {name}")


# ------------------------------------------------------------------------------------------- late prepares


async def test_a_prepare_that_outlived_its_participant_is_ended_before_its_abort_is_acknowledged(bench):
    """It waits for a backup to end. Its client is frozen or cut off; of one that is dead the server hears by itself."""
    await bench.abort(bench.gid())  # so that the leader is known already
    gid = bench.gid()
    abandoned, backup = await bench.connect(), await bench.connect()
    xid = xid_of(gid, "b", database=bench.database, connection=abandoned.id).sql
    await abandoned.run(
        f"XA START {xid}",
        "UPDATE account SET balance = 1 WHERE name = 'ann'",
        marker_statement(gid, "b", database=bench.database, connection=abandoned.id),
        f"XA END {xid}",
    )
    await backup.run("FLUSH TABLES WITH READ LOCK")
    task = asyncio.create_task(abandoned.run(f"XA PREPARE {xid}"))

    async def waits():
        return await bench.sql("SELECT 1 FROM information_schema.processlist WHERE info LIKE 'XA PREPARE%'")

    await eventually(waits, "it waits")
    await bench.manager.database.fence(Gid.parse(gid), "B")
    assert await waits(), "who works on a branch of another name is left alone"
    abort = asyncio.create_task(bench.abort(gid))

    async def ended():
        return not await waits()

    await eventually(ended, "it is ended, although the tombstone has to wait for the backup", within_s=20.0)
    with pytest.raises(asyncmy.errors.MySQLError):
        await task
    abandoned.raw.close()
    await backup.run("UNLOCK TABLES")
    assert await abort == acked(gid)
    await backup.close()
    assert await bench.sql("XA RECOVER") == []
    assert await bench.balance("ann") == 100
    assert (await bench.rows())[gid, "b"] == "aborted"


async def test_a_branch_prepared_without_its_marker_after_an_abort_is_rolled_back(bench):
    gid = bench.gid()
    assert await bench.abort(gid) == acked(gid)
    late = await bench.connect()
    xid = xid_of(gid, "b", database=bench.database, connection=late.id).sql
    change = "UPDATE account SET balance = 1 WHERE name = 'ann'"
    await late.run(f"XA START {xid}", change, f"XA END {xid}", f"XA PREPARE {xid}")
    await late.close()
    await bench.restart()
    assert await bench.commit(gid) == Contradicted(gid=gid, branch="b", state="aborted")
    assert await bench.sql("XA RECOVER") == []
    assert await bench.balance("ann") == 100


async def insisted(decide, gid):
    """The answer, as a coordinator gets it: what is unknown is asked again."""

    async def answered():
        # An interrupted statement may still be running, and then makes a retry fail too.
        with contextlib.suppress(Unavailable):
            return await decide(gid)

    return await eventually(answered, f"an answer about {gid}")


@pytest.mark.parametrize("reaches", [True, False])
async def test_a_broken_connection_leaves_the_outcome_unknown_until_it_is_looked_up(
    each_server, each_database, reaches
):
    async with breaking_bench(each_server, each_database) as (breaking, bench):
        gid = bench.gid()
        breaking.at(b"XA PREPARE", reaches=reaches)
        with pytest.raises(Unavailable, match="the connection was lost while the branch was being prepared"):
            await bench.prepare(gid)
        assert breaking.broke
        # Whichever it was: repeated, the vote is the truth, and the work is done once.
        assert isinstance(await bench.prepare(gid), Prepared)
        breaking.at(b"XA COMMIT", reaches=reaches)
        assert await insisted(bench.commit, gid) == acked(gid)
        assert breaking.broke
        assert await bench.balance("ann") == 90
        assert await bench.rows() == {(gid, "b"): "committed"}
        other = bench.gid()
        assert isinstance(await bench.prepare(other), Prepared)
        breaking.at(b"XA ROLLBACK", reaches=reaches)
        assert await insisted(bench.abort, other) == acked(other)
        assert breaking.broke
        assert await bench.balance("ann") == 90


async def test_the_marker_of_a_late_branch_meets_the_tombstone(bench):
    gid = bench.gid()
    late = await bench.connect()
    xid = xid_of(gid, "b", database=bench.database, connection=late.id).sql
    await late.run(f"XA START {xid}", "UPDATE account SET balance = 1 WHERE name = 'ann'")
    assert await bench.abort(gid) == acked(gid)
    assert await late.error(marker_statement(gid, "b", database=bench.database, connection=late.id)) == 1062
    await late.close()


async def test_below_the_floor_there_is_no_marker(bench):
    old, new = bench.gid(), bench.gid()
    await bench.prepare(new, floor=new)
    await bench.manager.tidy()
    late = await bench.connect()
    xid = xid_of(old, "b", database=bench.database, connection=late.id).sql
    await late.run(f"XA START {xid}")
    assert await late.error(marker_statement(old, "b", database=bench.database, connection=late.id)) in (1048, 4025)
    await late.close()


async def test_the_manual_s_queries_show_what_they_should(each_server, each_database):
    bench = await stocked(each_server, each_database, **PATIENT)
    text = (ROOT / "docs" / "MARIADB.md").read_text()
    watched = text.partition("## Monitoring")[2].partition("\n## ")[0]
    (block,) = re.findall(rf"^```sql\n-- {each_server.name}\n(.*?)^```$", watched, re.MULTILINE | re.DOTALL)
    listed, transactions, waiting = [each for each in block.split(";\n") if each.strip()]
    gid, orphan = bench.gid(), bench.gid()
    await bench.enlist(orphan, "b", "bob", 1)
    await bench.prepare(gid)
    late = asyncio.create_task(bench.prepare(bench.gid()))

    async def waits():
        await asyncio.sleep(0.12)
        return await bench.sql(waiting)

    assert (await eventually(waits, "the late one waits"))[0][1] in await owners(bench)
    assert {row[3].lstrip("'").split("_")[0] for row in await bench.sql(listed)} == {gid, orphan}
    assert 0 in {row[0] for row in await bench.sql(transactions)}, "the application has closed its connection"
    await bench.commit(gid)
    await late
    await emptied(bench)


async def owners(bench):
    """The connections that have prepared something."""
    return [read_name(xid_in(row)).owner for row in await bench.sql(bench.flavor.recover)]


async def test_an_application_that_stops_after_its_marker_does_not_keep_a_new_leader_waiting(
    each_server, each_database
):
    """It is REPEATABLE READ, the servers' default, so its marker locks the horizon that it read."""
    bench = await stocked(each_server, each_database, lock_within_s=1.0)
    await bench.prepare(first := bench.gid(), op="pay", account="cy", amount=1)
    stopped = await bench.connect()
    gid = bench.gid()
    xid = xid_of(gid, "b", database=bench.database, connection=stopped.id).sql
    await stopped.run(f"XA START {xid}", "UPDATE account SET balance = 1 WHERE name = 'ann'")
    await stopped.run(marker_statement(gid, "b", database=bench.database, connection=stopped.id))
    assert await bench.commit(first, epoch=2) == acked(first)
    assert await bench.abort(gid, epoch=2) == acked(gid)
    assert await bench.balance("ann") == 100
    stopped.raw.close()
    await emptied(bench)


# ------------------------------------------------------------------------------------------- what is unfit


async def complaint(bench):
    with pytest.raises(Misconfigured) as caught:
        await bench.start()
    await bench.stop()
    return str(caught.value)


@pytest.mark.parametrize("kind", KINDS)
async def test_unsafe_settings_are_reported_with_their_remedy(kind, caplog):
    server = new_server(kind, innodb_flush_log_at_trx_commit=2, log_bin="bin", sync_binlog=0, max_connections=90)
    try:
        await server.start()
        await server.create_database("d")
        bench = MariaDbBench(server, "d")
        bench.other = await bench.connect()
        text = await complaint(bench)
        assert "SET GLOBAL innodb_flush_log_at_trx_commit = 1" in text
        assert "SET GLOBAL sync_binlog = 1" in text
        await bench.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 1", "SET GLOBAL sync_binlog = 1")
        assert "SET GLOBAL max_connections" in await complaint(bench)
        await bench.sql("SET GLOBAL max_connections = 300", "SET GLOBAL binlog_format = STATEMENT")
        assert "SET GLOBAL binlog_format = ROW" in await complaint(bench)
        await bench.sql("SET GLOBAL binlog_format = MIXED", "SET GLOBAL read_only = 1")
        assert f"this {server.name} server is read-only" in await complaint(bench)
        await bench.sql("SET GLOBAL read_only = 0")
        await bench.sql("CREATE USER shop@localhost", "GRANT SELECT, INSERT, UPDATE, DELETE ON d.* TO shop@localhost")
        bench.user = "shop"
        privileges = ("PROCESS", "XA_RECOVER_ADMIN") if kind == "mysql" else ("PROCESS",)
        for privilege in privileges:
            assert f"GRANT {', '.join(privileges)} ON *.* TO 'shop'@'localhost'" in await complaint(bench)
            await bench.sql(f"GRANT {privilege} ON *.* TO shop@localhost")
        assert "CREATE TABLE IF NOT EXISTS outlast_branches" in await complaint(bench)
        bench.user = "root"
        await bench.start()
        await bench.stop()
        bench.user = "shop"
        await bench.sql(*ACCOUNTS)
        await bench.start()
        # With the binary log on, too, and as a user with no more than that.
        gid = bench.gid()
        await bench.prepare(gid)
        bench.settings = MariaDbSettings(tables_every_s=0.01)
        await bench.restart()
        # Once a crash could lose a vote, new branches are refused, but prepared ones can still commit.
        caplog.set_level("INFO")
        await bench.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 2")
        refused = await noticed(bench, "unfit_server")
        assert await bench.commit(gid) == acked(gid)
        await bench.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 1")
        assert isinstance(await bench.prepare(again := bench.gid(), op="pay", account="bob", amount=1), Prepared)
        assert caplog.text.count("passes its checks again") == 1
        assert await bench.abort(again) == acked(again)
        assert (await bench.rows())[refused, "b"] == "aborted"
        await bench.sql("SET GLOBAL sync_binlog = 0")
        await noticed(bench, "unfit_server")
        await bench.stop()
        await bench.other.close()
    finally:
        await server.kill()
        server.remove()


async def noticed(bench, what):
    """The gid of the first transaction that is refused for it; those before are aborted."""

    async def refused():
        answer = await bench.prepare(gid := bench.gid(), op="pay", account="bob", amount=1)
        if isinstance(answer, Refused):
            assert answer.reason.startswith(what)
            return gid
        assert isinstance(answer, Prepared)
        assert await bench.abort(gid) == acked(gid)
        return None

    return await eventually(refused, what)


async def test_tables_that_do_not_roll_back_are_unfit(each_server, each_database):
    bench = MariaDbBench(each_server, each_database, tables_every_s=0.01)
    bench.other = await bench.connect()
    await bench.sql(*ACCOUNTS, "CREATE TABLE log(i int) ENGINE=MyISAM")
    assert "ALTER TABLE `log` ENGINE = InnoDB" in await complaint(bench)
    bench.left_alone = ("log",)
    await bench.start()
    assert isinstance(await bench.prepare(bench.gid()), Prepared)
    # And one that is made later is found by and by.
    await bench.sql("CREATE TABLE late(i int) ENGINE=MEMORY")
    await noticed(bench, "unfit_tables")
    await bench.sql("ALTER TABLE late ENGINE = InnoDB")
    assert isinstance(await bench.prepare(bench.gid(), op="pay", account="bob", amount=1), Prepared)
    await emptied(bench)


async def test_a_participant_that_runs_no_operations_notices_an_unfit_table(each_server, each_database, caplog):
    bench = await stocked(each_server, each_database, tables_every_s=0.01)
    await bench.sql("CREATE TABLE late(i int PRIMARY KEY) ENGINE=MyISAM")

    async def is_reported():
        await bench.manager.in_doubt()
        return "ALTER TABLE `late` ENGINE = InnoDB" in caplog.text

    await eventually(is_reported, "the participant logs an alarm")
    assert "application-managed transactions are unsafe" in caplog.text
    await bench.sql("DROP TABLE late")
    if each_server.kind == "mariadb":
        await bench.sql("CREATE TABLE history(i int PRIMARY KEY) ENGINE=Aria WITH SYSTEM VERSIONING")
        await bench.restart()
        assert "remain if a transaction aborts: history." in caplog.text
    await emptied(bench)


@pytest.mark.parametrize(
    "dsn",
    [
        *("oracle://localhost/d", "mariadb://localhost", "mariadb://localhost/a/b", "mariadb://localhost:x/d"),
        *("mariadb://root:a/b@localhost/d", "nonsense"),
    ],
)
def test_an_invalid_dsn_is_rejected(dsn):
    with pytest.raises(Misconfigured, match="mariadb://user"):
        MariaDbManager(dsn, operations)


def test_a_postgresql_dsn_is_recognized():
    with pytest.raises(Misconfigured, match="the DSN is for PostgreSQL"):
        MariaDbManager("postgresql://localhost/d", operations)


@pytest.mark.parametrize(
    ("limits", "code"),
    [
        ({**PATIENT, "lock_within_s": 1.0}, 1205),
        ({"lock_within_s": 0.1, "statement_within_s": 0.5}, 1969),
    ],
    ids=["lock timeout", "statement timeout"],
)
async def test_a_timeout_in_the_startup_checks_is_not_a_misconfiguration(bench, limits, code):
    if code == 1969 and bench.server.kind == "mysql":
        code = 3024
    manager = MariaDbManager(bench.dsn, operations, settings=MariaDbSettings(**limits))
    await bench.sql("LOCK TABLES outlast_horizons WRITE")
    try:
        with pytest.raises(Unavailable, match=rf"the startup checks did not finish: .* \({code}\)"):
            await manager.open()
    finally:
        await bench.sql("UNLOCK TABLES")
        await manager.close()


async def test_denied_access_is_a_misconfiguration_and_a_down_server_is_unavailable(each_server, each_database):
    socket = f"?socket={each_server.socket}"
    # MySQL rejects an unknown user with one of several errors, which it picks at random for each name.
    unknown = [f"mariadb://nobody{number}:wrong@localhost/d{socket}" for number in range(30)]
    for dsn in (*unknown, each_server.dsn("no_such_database")):
        manager = MariaDbManager(dsn, operations)
        with pytest.raises(Misconfigured, match=f"{each_server.name} denied access") as caught:
            await manager.open()
        assert "wrong" not in str(caught.value)
        await manager.close()
    manager = MariaDbManager(f"{each_server.kind}://root@localhost/d?socket={each_server.folder}/none", operations)
    with pytest.raises(Unavailable, match=f"{each_server.name} cannot be reached"):
        await manager.open()
    await manager.close()


@pytest.mark.parametrize("password", ["café", "5€", "a b@/:%"])
async def test_a_password_may_hold_any_character(each_server, each_database, password):
    other = await connect(each_server, each_database)
    await other.run(f"CREATE USER anybody@localhost IDENTIFIED BY '{password}'")
    await other.run("GRANT ALL ON *.* TO anybody@localhost")
    dsn = f"mariadb://anybody:{quote(password, safe='')}@localhost/{each_database}?socket={each_server.socket}"
    manager = MariaDbManager(dsn, operations)
    await manager.open()
    await manager.close()
    await other.run("DROP USER anybody@localhost")
    await other.close()


class Proxy(SocketBefore):
    """Tells clients a number of its own for their connection, and not the server's."""

    async def _serve(self, reader, writer, up_reader, up_writer):
        size = int.from_bytes((head := await up_reader.readexactly(4))[:3], "little")
        greeting = bytearray(await up_reader.readexactly(size))
        number = greeting.index(0) + 1  # behind the server's version
        greeting[number : number + 4] = (777_777).to_bytes(4, "little")
        writer.write(head + greeting)
        await asyncio.gather(*(pipe(*ends) for ends in ((up_reader, writer), (reader, up_writer))))


async def pipe(reader, writer):
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(65536):
            writer.write(data)
    writer.close()


async def test_a_multiplexing_proxy_is_reported(each_server, each_database):
    async with Proxy(each_server.socket) as proxy:
        manager = MariaDbManager(f"mariadb://root@localhost/{each_database}?socket={proxy.path}", operations)
        with pytest.raises(Misconfigured, match="goes through a proxy"):
            await manager.open()
        await manager.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_a_connection_uses_the_tls_mode_of_its_dsn(tmp_path, kind):
    server, pki, other = new_server(kind), Pki(tmp_path / "ours"), Pki(tmp_path / "theirs")
    shown = pki.participant("stock", "elsewhere")
    for option, file in (("ssl-cert", shown.certificate), ("ssl-key", shown.key)):
        server.settings[option] = str(server.folder / file.name)
        (server.folder / file.name).write_bytes(file.read_bytes())
    try:
        await server.start()
        for more, encrypted in (
            ("", False),
            ("&ssl-mode=REQUIRED", True),
            (f"&ssl_ca={pki.ca}&ssl_mode=VERIFY_CA", True),
            (f"&ssl_ca={other.ca}&ssl_mode=VERIFY_CA", None),
            (f"&ssl-ca={pki.ca}", None),
        ):
            address = Address.parse(server.dsn("mysql") + more)
            if encrypted is None:
                with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
                    await dial(address, PreparedSettings(), first=True)
                continue
            session = await dial(address, PreparedSettings(), first=True)
            _, _, ((_, cipher),) = await session.run("SHOW STATUS LIKE 'Ssl_cipher'")
            assert bool(cipher) is encrypted
            session.close()
    finally:
        await server.kill()
        server.remove()


async def test_a_server_without_tls_is_reported():
    server = new_server(ssl=0)
    try:
        await server.start()
        with pytest.raises(Misconfigured, match="does not support TLS"):
            await dial(Address.parse(server.dsn("mysql") + "&ssl-mode=REQUIRED"), PreparedSettings(), first=True)
    finally:
        await server.kill()
        server.remove()


async def test_tables_that_stop_replicas_are_named_where_there_is_a_binary_log(caplog):
    server = new_server(log_bin="bin", sync_binlog=1)
    try:
        await server.start()
        await server.create_database("d")
        bench = MariaDbBench(server, "d")
        bench.other = await bench.connect()
        await bench.sql(*ACCOUNTS, "CREATE TABLE log(at int)", "CREATE TABLE old(at int)")
        await bench.sql("CREATE TABLE found(at int NOT NULL UNIQUE)")
        bench.left_alone = ("old",)
        await bench.start()
        await bench.stop()
        assert "because these tables have no primary key: log; add one to each" in caplog.text
        await bench.other.close()
    finally:
        await server.kill()
        server.remove()
