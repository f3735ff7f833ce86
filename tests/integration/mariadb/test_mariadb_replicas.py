"""With semi-synchronous replication, a promoted replica has everything that the participant has answered."""

import asyncio
import contextlib
import uuid

import pytest

from outlast.cluster.doctor.findings import Report, Status
from outlast.cluster.doctor.mariadb import judge, look
from outlast.cluster.doctor.prepared import GidStatus, TransactionStatus
from outlast.cluster.local.ports import free_ports
from outlast.coordinator.protocol.messages import Abort, Acked, Done, Gid, Pending, Prepared, Refused, Stamp
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.mariadb import MariaDbSettings
from outlast.participants.mariadb.flavor import flavor_of
from outlast.participants.mariadb.names import read_name, xid_in
from tests.support.mariadb import KINDS, new_server
from tests.support.mariadb_bench import ACCOUNTS, MariaDbBench, documented_user, insist
from tests.support.prepared_contract import acked
from tests.support.step_contract import another, do, undo
from tests.support.world import eventually

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

IMPATIENT = {"lock_within_s": 1.0, "statement_within_s": 1.5, "work_within_s": 3.0}
"""Short limits, so that waits for a paused replica end soon. A busy machine can exceed them too, so every call that
must succeed is retried."""

SEMI_SYNC = {
    "mariadb": {"binlog_format": "ROW", "log_slave_updates": "ON", "rpl_semi_sync_slave_enabled": "ON"},
    "mysql": {
        "plugin_load": "semisync_source.so;semisync_replica.so",
        "rpl_semi_sync_replica_enabled": "ON",
        "gtid_mode": "ON",
        "enforce_gtid_consistency": "ON",
    },
}
FOLLOW = {
    "mariadb": "CHANGE MASTER TO master_host = '127.0.0.1', master_port = {}, master_user = 'copy',"
    " master_password = 'copy', master_use_gtid = slave_pos",
    "mysql": "CHANGE REPLICATION SOURCE TO source_host = '127.0.0.1', source_port = {}, source_user = 'copy',"
    " source_heartbeat_period = 0.5,"  # an idle source notices a stopped replica only when a heartbeat fails
    " source_password = 'copy', get_source_public_key = 1, source_auto_position = 1",
}


class Pair:
    """A server and its replica, on loopback."""

    def __init__(self, kind):
        self.kind, self.variables = kind, flavor_of(kind).semi_sync_source
        ports = free_ports(2)
        self.source, self.replica = (
            new_server(
                kind,
                server_id=number,
                port=port,
                bind_address="127.0.0.1",
                skip_networking="OFF",
                log_bin="bin",
                sync_binlog=1,
                **SEMI_SYNC[kind],
            )
            for number, port in enumerate(ports, 1)
        )

    async def start(self):
        await asyncio.gather(self.source.start(), self.replica.start())
        await self.source.single(
            "CREATE USER copy@'%' IDENTIFIED BY 'copy'; GRANT REPLICATION SLAVE ON *.* TO copy@'%'"
        )
        await self.replica.single(f"{FOLLOW[self.kind].format(self.source.settings['port'])}; START REPLICA")
        await self.source.single(
            f"SET GLOBAL {self.variables}_timeout = 600000; SET GLOBAL {self.variables}_enabled = ON"
        )
        await eventually(self.is_followed, "the replica follows")

    async def is_followed(self):
        return "\t1" in await self.source.single(f"SHOW STATUS LIKE '{self.variables}_clients'")

    async def waiting(self):
        """How many connections of the source wait for the replica."""
        # In MySQL only the first one says so. The others wait behind it, and so do retries of the same XA COMMIT.
        state = "state LIKE 'Waiting for semi-sync ACK%'" if self.kind == "mariadb" else "info REGEXP '^(XA |COMMIT)'"
        where = f"FROM information_schema.processlist WHERE {state}"
        return int(await self.source.single(f"SELECT count(*) {where}"))

    async def promote(self):
        """The source is gone, and the replica takes its place once it has carried out what it has received."""

        async def has_done_all():
            if self.kind == "mysql":
                find = "SELECT received_transaction_set FROM performance_schema.replication_connection_status"
                return await self.replica.single(f"SELECT GTID_SUBSET(({find}), @@gtid_executed)") == "1\n"
            return "has read all relay log" in await self.replica.single("SHOW PROCESSLIST")

        await eventually(has_done_all, "the replica has done all that it has received")
        await self.replica.single("STOP REPLICA; RESET REPLICA ALL")

    async def stop(self):
        for server in (self.replica, self.source):
            await server.kill()
            server.remove()


@contextlib.asynccontextmanager
async def pair_with_bench(kind, **settings):
    pair = Pair(kind)
    bench = None
    try:
        await pair.start()
        await pair.source.create_database("test")
        bench = MariaDbBench(pair.source, "test", **settings)
        bench.other = await bench.connect()
        await bench.sql(*ACCOUNTS)
        bench.user = await documented_user(bench)
        await bench.start()
        yield pair, bench
    finally:
        if bench is not None:
            await bench.stop()
            bench.other.raw.close()
        await pair.stop()


async def vote(bench, gid=None, **payload):
    """Returns a vote. Like a client, retries with a new transaction if the machine was too slow for `gid`."""
    gid = gid or bench.gid()

    async def in_time():
        nonlocal gid
        answer = await insist(bench.prepare, gid, **payload)
        if isinstance(answer, Refused) and answer.reason in ("too_slow", "busy", "connection_lost"):
            gid = bench.gid()
            return None
        return answer

    return await eventually(in_time, "a branch finishes its work in time")


async def prepared(bench, gid=None, **payload):
    """Prepares a branch, and returns its gid."""
    answer = await vote(bench, gid, **payload)
    assert isinstance(answer, Prepared)
    return answer.gid


async def step_result(ask, bench, gid):
    """Runs a step or its compensation, and retries while it is pending."""

    async def ended():
        answer = await insist(ask, bench, gid)
        return None if isinstance(answer, Pending) else answer

    return await eventually(ended, "the step is no longer pending")


async def all_that_was_answered_is_there_after_a_promotion(kind):
    async with pair_with_bench(kind, **IMPATIENT) as (pair, bench):
        cut_short = await prepared(bench, op="pay", account="bob", amount=1)
        done = await prepared(bench, op="pay", account="cy", amount=1)
        assert await insist(bench.commit, done) == acked(done)
        late, step = bench.gid(), bench.gid()

        async def is_committed_on_the_source():
            return await bench.balance("bob") == 99

        async def blames_the_replica():
            with pytest.raises(Unavailable) as raised:
                await bench.commit(cut_short)
            return "no replica" in str(raised.value)

        async def none_waits():
            return await pair.waiting() == 0

        pair.replica.pause()
        try:
            told = await asyncio.gather(
                bench.commit(cut_short),
                bench.prepare(late, op="pay", account="cy", amount=1),
                bench.abort(bench.gid()),
                do(bench, step),
                return_exceptions=True,
            )
            assert [type(answer) for answer in told] == [Unavailable] * len(told)
            if kind == "mariadb":  # MySQL shows a commit only after the replica has answered
                await eventually(is_committed_on_the_source, "the source has committed, although no answer says so")
            await eventually(blames_the_replica, "the participant notices that the replica is missing")
            # From now on a retry is answered at once, and leaves no further connection waiting.
            waiting = await pair.waiting()
            for _ in range(20):
                with pytest.raises(Unavailable, match="no replica"):
                    await bench.commit(cut_short)
            assert 1 <= await pair.waiting() <= waiting
            assert (await look("db", bench.dsn)).unreplicated[0] >= 1, "the doctor sees it"
        finally:
            pair.replica.resume()
        # The participant resumes when the replica does.
        assert await insist(bench.commit, cut_short) == acked(cut_short)
        late = await prepared(bench, late, op="pay", account="cy", amount=1)
        assert isinstance(await step_result(do, bench, step), Done)
        assert isinstance(await step_result(undo, bench, step), Acked)
        await eventually(none_waits, "no connection waits for the replica")
        pair.replica.pause()
        asked = asyncio.create_task(prepared(bench))
        await eventually(pair.waiting, "the vote waits for the replica, too")
        assert not asked.done()
        pair.replica.resume()
        voted = await asked
        await pair.source.kill()
        await pair.promote()
        await bench.stop()
        bench.other.raw.close()
        bench.server, bench.socket = pair.replica, pair.replica.socket
        bench.settings = MariaDbSettings()  # no replica is left to wait for
        bench.other = await bench.connect()
        await bench.start()
        for gid in (voted, cut_short, done, late):
            assert await insist(bench.commit, gid) == acked(gid)
        assert [await bench.balance(name) for name in ("ann", "bob", "cy")] == [90, 99, 98]
        assert await bench.manager.in_doubt() == []


@pytest.mark.parametrize("kind", KINDS)
async def test_all_that_was_answered_is_there_after_a_promotion(caplog, kind):
    await all_that_was_answered_is_there_after_a_promotion(kind)
    assert "ALARM" not in caplog.text


@pytest.mark.tools
async def test_checker_catches_a_participant_that_does_not_wait_for_the_replica(monkeypatch):
    async def at_once(_, _generation):
        pass

    monkeypatch.setattr("outlast.participants.mariadb.replicas.Replicas.reach", at_once)
    with pytest.raises(AssertionError):
        await all_that_was_answered_is_there_after_a_promotion("mariadb")


@pytest.mark.parametrize("guarded", [True, False])
async def test_retries_leave_no_further_connections_waiting_for_a_mysql_replica(monkeypatch, guarded):
    if not guarded:
        monkeypatch.setattr("outlast.participants.mariadb.replicas.Replicas.suspect", lambda _: None)
    async with pair_with_bench("mysql", **IMPATIENT) as (pair, bench):
        gid = await prepared(bench)

        async def commits_that_wait():
            find = "SELECT count(*) FROM information_schema.processlist WHERE info LIKE 'XA COMMIT%'"
            return int(await pair.source.single(find))

        async def retry_leaves_another():
            with pytest.raises(Unavailable):
                await bench.commit(gid)
            return await commits_that_wait() > 1

        pair.replica.pause()
        try:
            if guarded:
                assert [await retry_leaves_another() for _ in range(4)] == [False] * 4
                with pytest.raises(Unavailable, match="no replica"):
                    await bench.commit(gid)
            else:
                await eventually(retry_leaves_another, "a retry waits as well")
        finally:
            pair.replica.resume()
        assert await insist(bench.commit, gid) == acked(gid)


async def the_participant_leaves_a_replaced_server(caplog, kind):
    """After a failover the address leads to the new server, but the old one still answers on the open connections."""
    async with pair_with_bench(kind) as (pair, bench):
        address = pair.source.folder / "address"
        address.symlink_to(pair.source.socket)
        bench.socket = address
        await bench.restart()
        before = await prepared(bench)
        dropped = await prepared(bench, op="pay", account="bob", amount=1)
        after = bench.gid()
        await pair.source.single("SET GLOBAL read_only = ON")
        await pair.promote()
        address.unlink()
        address.symlink_to(pair.replica.socket)
        other = MariaDbBench(pair.replica, "test", lock_within_s=1.0)
        await other.start()
        late = await insist(other.prepare, bench.gid(), op="pay", account="cy", amount=1)
        assert late.reason.startswith(f"locked: held by transaction {before}"), "a replica has no locks of reads"
        await other.enlist(after, "b", "cy", 1)
        await other.stop()
        for gid in (after, before):
            assert await insist(bench.commit, gid) == acked(gid)
        assert isinstance(await insist(bench.abort, dropped), Acked)
        other.other = await other.connect()
        assert [await other.balance(name) for name in ("ann", "bob", "cy")] == [90, 100, 99]
        await other.other.close()
        assert "ALARM" not in caplog.text


@pytest.mark.parametrize("kind", KINDS)
async def test_the_participant_leaves_a_server_that_has_been_replaced(caplog, kind):
    await the_participant_leaves_a_replaced_server(caplog, kind)


@pytest.mark.tools
async def test_checker_catches_a_participant_that_trusts_the_replaced_server(caplog, monkeypatch):
    async def at_once(*_):
        pass

    monkeypatch.setattr("outlast.participants.mariadb.session.Session.settled", at_once)
    with pytest.raises(AssertionError, match="may have been ended manually"):
        await the_participant_leaves_a_replaced_server(caplog, "mariadb")


@pytest.mark.parametrize("kind", KINDS)
async def test_a_privileged_participant_does_no_work_on_the_old_primary_and_kills_nobody_on_the_new(kind):
    async with pair_with_bench(kind) as (pair, bench):
        address = pair.source.folder / "address"
        address.symlink_to(pair.source.socket)
        bench.socket, bench.user = address, "root"
        await bench.restart()
        assert await insist(bench.commit, gid := await prepared(bench)) == acked(gid)
        connections = bench.manager.database.connections
        old = await connections.connect()
        await pair.source.single("DO BENCHMARK(1 << 24, UUID_SHORT())")
        await (await connections.connect()).quit()
        assert not old.closed, "an application's use of UUID_SHORT() is no failover"
        await pair.source.single(f"SET GLOBAL {pair.variables}_enabled = OFF; SET GLOBAL read_only = ON")
        report = Report()
        judge(await look("db", pair.source.dsn("test")), report, cluster=None, known={}, limit_s=60)
        assert "votes_not_replicated" in [each.code for each in report.findings]
        with pytest.raises(Unavailable, match="read-only") as raised:
            await bench.prepare(bench.gid())
        assert raised.value.cause == "database_unreachable"

        await pair.promote()
        address.unlink()
        address.symlink_to(pair.replica.socket)
        assert isinstance(await insist(do, bench, bench.gid()), Done)
        assert old.closed
        assert await bench.balance("ann") == 90, "the old primary has only the first payment"

        stranger = await connections.connect()
        old.id = stranger.id
        await connections.end(old)
        assert await stranger.rows("SELECT 1") == ((1,),)
        await stranger.quit()


async def test_a_connection_that_has_inherited_the_id_of_a_branch_is_not_killed():
    async with pair_with_bench("mariadb") as (pair, bench):
        await pair.source.single(f"SET GLOBAL {pair.variables}_enabled = OFF")
        bench.user = "root"
        for _ in range(40):  # raise the IDs, so that the restarted server has yet to hand out the branch's
            await (await bench.connect()).close()
        await bench.restart()
        gid = await prepared(bench)
        owner = read_name(xid_in((await bench.other.run("XA RECOVER"))[0])).owner
        await bench.stop()
        await pair.source.kill()
        await pair.source.start()
        bench.other = await bench.connect()
        while (await bench.other.run("SELECT CONNECTION_ID()"))[0][0] < owner:
            await bench.other.close()
            bench.other = await bench.connect()
        assert (await bench.other.run("SELECT CONNECTION_ID()"))[0][0] == owner
        await bench.sql("START TRANSACTION", "INSERT INTO account VALUES ('zed', 1)")
        await bench.start()
        assert await insist(bench.commit, gid) == acked(gid)
        await bench.sql("COMMIT")
        assert (await bench.balance("zed"), await bench.balance("ann")) == (1, 90)


async def test_an_event_is_withheld_until_a_replica_has_it():
    async with pair_with_bench("mariadb", **IMPATIENT) as (pair, bench):
        outbox = bench.manager.outbox
        insert = (
            "INSERT INTO test.outlast_delivery(listener, n, id, topic, `key`, data, at)"
            " VALUES ('mail', 1, 'e', 't', 'k', '{}', NOW())"
        )
        pair.replica.pause()
        try:
            commit = asyncio.create_task(pair.source.single(insert))
            await eventually(lambda: insist(outbox.left, "mail", ["e"]), "the primary shows the unreplicated event")
            with pytest.raises(Unavailable):
                await outbox.waiting("mail", 0, (), 10)
            with pytest.raises(Unavailable):
                await outbox.next_of("mail", ["k"])
        finally:
            pair.replica.resume()
        await commit
        assert [event.id for event in await insist(outbox.waiting, "mail", 0, (), 10)] == ["e"]


@pytest.mark.parametrize("kind", KINDS)
async def test_unsafe_replication_is_reported(kind, caplog):
    async def findings(server):
        report = Report()
        judge(await look("db", server.dsn("test")), report, cluster=None, known={}, limit_s=60)
        assert report.seen
        return {each.code for each in report.findings} & {
            "writable_replica",
            "votes_not_replicated",
            "statement_binlog",
        }

    async with pair_with_bench(kind) as (pair, bench):
        assert await findings(pair.source) == set()
        assert "the database server" not in caplog.text
        await pair.source.create_database("last")
        await eventually(lambda: pair.replica.single("SHOW DATABASES LIKE 'last'"), "the replica has caught up")
        assert await findings(pair.replica) == {"writable_replica"}
        await bench.stop()
        bench.server, bench.socket = pair.replica, pair.replica.socket
        await bench.start()
        assert "ALARM: the database server is a replica" in caplog.text
        await bench.stop()
        await pair.replica.single("SET GLOBAL read_only = ON")
        assert await findings(pair.replica) == set()
        await pair.replica.single("STOP REPLICA; SET GLOBAL read_only = OFF; SET GLOBAL binlog_format = STATEMENT")
        assert await findings(pair.replica) == {"statement_binlog"}

        await pair.source.single(f"SET GLOBAL {pair.variables}_timeout = 1; DROP DATABASE `last`")
        assert await findings(pair.source) == {"votes_not_replicated"}
        bench.server, bench.socket = pair.source, pair.source.socket
        await bench.start()
        assert "has fallen back to asynchronous replication" in caplog.text


@pytest.mark.parametrize("kind", KINDS)
async def test_an_idle_participant_notices_that_semi_synchronous_replication_was_enabled(kind):
    async with pair_with_bench(kind) as (pair, bench):
        await pair.source.single(f"SET GLOBAL {pair.variables}_enabled = OFF")
        await bench.restart()

        async def a_lookup_writes_to_the_binary_log():
            before = await pair.source.single("SHOW BINARY LOGS")
            await insist(bench.manager.known, ["shop-1-1"])
            return await pair.source.single("SHOW BINARY LOGS") != before

        assert not await a_lookup_writes_to_the_binary_log()
        await pair.source.single(f"SET GLOBAL {pair.variables}_timeout = 1; SET GLOBAL {pair.variables}_enabled = ON")
        await eventually(a_lookup_writes_to_the_binary_log, "the participant waits for replicas")


@pytest.mark.parametrize("kind", KINDS)
async def test_a_promoted_replica_cannot_confirm_work_on_the_old_primary(kind):
    async with pair_with_bench(kind) as (pair, bench):
        address = pair.source.folder / "address"
        address.symlink_to(pair.source.socket)
        bench.socket = address
        await bench.restart()
        until_durable = bench.manager.database.durability_barrier()
        await pair.source.kill()
        await pair.promote()
        address.unlink()
        address.symlink_to(pair.replica.socket)
        assert isinstance(await step_result(do, bench, bench.gid()), Done)
        with pytest.raises(Unavailable, match="restarted or replaced"):
            await until_durable()


async def test_an_epoch_that_a_failover_has_lost_is_saved_again():
    async with pair_with_bench("mariadb") as (pair, bench):

        async def stored_epoch():
            (horizon,) = (await insist(bench.manager.database.horizons)).values()
            return horizon.epoch

        await insist(bench.commit, await prepared(bench))
        await pair.source.single("SET sql_log_bin = 0; UPDATE test.outlast_horizons SET epoch = 7")
        bench.socket = address = pair.source.folder / "address"
        address.symlink_to(pair.source.socket)
        await bench.restart()
        await pair.source.kill()
        await pair.promote()
        address.unlink()
        address.symlink_to(pair.replica.socket)
        assert await stored_epoch() == 1
        await insist(bench.manager.handle, [Envelope(Abort(gid=bench.gid(), branch="b"), Stamp(epoch=7))])
        assert await stored_epoch() == 7


async def test_no_lookup_is_answered_while_the_replica_is_stalled():
    async with pair_with_bench("mariadb", **IMPATIENT) as (pair, bench):
        first, last = bench.gid(), bench.gid()
        pair.replica.pause()
        answers = await asyncio.gather(
            bench.manager.known([first]),
            bench.manager.known_steps([first]),
            bench.manager.sagas_left(Gid.parse(first), Gid.parse(last), 10),
            return_exceptions=True,
        )
        pair.replica.resume()
        assert [type(answer) for answer in answers] == [Unavailable] * 3


async def test_a_barrier_fails_after_shutdown():
    async with pair_with_bench("mariadb") as (_, bench):
        until_durable = bench.manager.database.durability_barrier()
        await bench.stop()
        with pytest.raises(Unavailable, match="shutting down"):
            await until_durable()


async def test_the_settings_of_a_new_primary_apply_to_the_first_answer(monkeypatch):
    monkeypatch.setattr("outlast.participants.mariadb.replicas.LOOK_EVERY_S", 3600)
    async with pair_with_bench("mariadb", **IMPATIENT) as (pair, bench):
        await pair.source.single(f"SET GLOBAL {pair.variables}_enabled = OFF")
        bench.socket = address = pair.source.folder / "address"
        address.symlink_to(pair.source.socket)
        await bench.restart()
        await pair.source.kill()
        await pair.promote()
        await pair.replica.single(f"SET GLOBAL {pair.variables}_timeout = 600000, {pair.variables}_enabled = ON")
        address.unlink()
        address.symlink_to(pair.replica.socket)

        async def blames_the_missing_replica():
            with pytest.raises(Unavailable) as raised:
                await bench.manager.known([bench.gid()])
            return "no replica" in str(raised.value)

        await eventually(blames_the_missing_replica, "the participant waits for a replica of the new primary")


async def test_a_compensation_ignores_an_attempt_that_a_failover_has_lost(monkeypatch):
    async with pair_with_bench("mariadb") as (_, bench):
        gid = bench.gid()

        async def lose_the_step():
            await bench.sql("DELETE FROM outlast_step", "UPDATE account SET balance = 100")
            raise Unavailable("the primary was replaced")

        assert isinstance(await step_result(do, bench, bench.gid()), Done)  # saves the epoch, behind its own barrier
        with monkeypatch.context() as patch:
            patch.setattr(bench.manager.database, "durability_barrier", lambda: lose_the_step)
            with pytest.raises(Unavailable, match="replaced"):
                await do(bench, gid)
        async with another(bench) as other:
            # The different amount shows which of the two attempts is compensated.
            assert isinstance(await do(bench, gid, on=other, op="pay", account="ann", amount=3), Done)
        assert isinstance(await step_result(undo, bench, gid), Acked)
        assert await bench.balance("ann") == 100


@pytest.mark.parametrize("kind", KINDS)
async def test_a_participant_warns_if_semi_synchronous_replication_is_turned_off(kind, caplog):
    async with pair_with_bench(kind) as (pair, _):
        assert "no longer enabled" not in caplog.text
        await pair.source.single(f"SET GLOBAL {pair.variables}_enabled = OFF")
        await eventually(lambda: "no longer enabled" in caplog.text, "the participant logs the change")


@pytest.mark.parametrize("kind", KINDS)
async def test_a_fallback_is_logged_without_waiting_for_the_periodic_status_check(kind, caplog, monkeypatch):
    monkeypatch.setattr("outlast.participants.mariadb.replicas.STATUS_EVERY_S", 3600)
    async with pair_with_bench(kind) as (pair, _):
        assert "has fallen back" not in caplog.text
        await pair.replica.single("STOP REPLICA")
        await pair.source.single(f"SET GLOBAL {pair.variables}_timeout = 1; CREATE DATABASE unreplicated")
        await eventually(lambda: "has fallen back" in caplog.text, "the participant logs the fallback")


async def diagnosis(server, user="root"):
    report = Report()
    dsn = server.dsn("test").replace("root@", f"{user}@")
    judge(await look("db", dsn), report, cluster=None, known={}, limit_s=3600)
    assert not report.unseen
    return report


async def until_diagnosed(server, status, codes, user="root"):
    """Returns the findings, once they have these codes and give this exit status."""

    async def matching():
        report = await diagnosis(server, user)
        return report if (report.status, [each.code for each in report.sorted()]) == (status, codes) else None

    return (await eventually(matching, f"the doctor reports {status.name} with {codes}")).sorted()


async def until_applied(pair):
    await pair.source.create_database(name := f"marker_{uuid.uuid4().hex}")
    await eventually(lambda: pair.replica.single(f"SHOW DATABASES LIKE '{name}'"), "the replica has caught up")


@pytest.mark.parametrize("kind", KINDS)
async def test_the_doctor_reports_a_replica_that_has_stopped_at_an_unknown_xid(kind):
    async with pair_with_bench(kind) as (pair, bench):
        gid = await prepared(bench)
        await until_applied(pair)
        await pair.replica.single("SET GLOBAL read_only = ON")
        await until_diagnosed(pair.replica, Status.WELL, [])
        (hidden,) = await until_diagnosed(pair.replica, Status.WELL, ["replicas_hidden"], bench.user)
        report, known = Report(), {gid: TransactionStatus(kind=GidStatus.FORGOTTEN)}
        judge(await look("db", pair.replica.dsn("test")), report, cluster="shop", known=known, limit_s=60)
        assert "on the primary only" in report.findings[0].todo
        await pair.replica.single("STOP REPLICA")
        report, unprivileged = Report(), pair.replica.dsn("test").replace("root@", f"{bench.user}@")
        judge(await look("db", unprivileged), report, cluster="shop", known=known, limit_s=60)
        assert "on the primary only" in report.findings[0].todo
        await pair.replica.single("START REPLICA")
        assert await insist(bench.commit, gid) == acked(gid)
        await bench.stop()

        # The replica receives the commit of a branch that it has already committed, as after a crash of the primary.
        await pair.source.single("XA START 'x'; INSERT INTO test.account VALUES ('zed', 1); XA END 'x'; XA PREPARE 'x'")
        await until_applied(pair)
        await pair.replica.single("STOP REPLICA; SET sql_log_bin = 0; XA COMMIT 'x'; START REPLICA")
        await pair.source.single("XA COMMIT 'x'")
        (failed,) = await until_diagnosed(pair.replica, Status.CRITICAL, ["replica_stopped"])
        assert f"127.0.0.1:{pair.source.settings['port']}" in failed.what
        assert "error 1397" in failed.what
        assert "XA COMMIT" not in failed.what, "a statement may contain a password"
        (unseen,) = await until_diagnosed(pair.source, Status.WELL, ["replicas_hidden"], bench.user)
        assert f"--{kind} FILE" in unseen.todo

        if kind == "mariadb":  # its list of threads is enough
            await until_diagnosed(pair.replica, Status.WARNING, ["replica_stopped"], bench.user)
        grant = hidden.todo.partition(" to the doctor")[0]
        await pair.replica.single(f"SET sql_log_bin = 0; {grant} TO {bench.user}@'%'")
        await until_diagnosed(pair.replica, Status.CRITICAL, ["replica_stopped"], bench.user)


@pytest.mark.parametrize("kind", KINDS)
async def test_the_doctor_reports_a_stopped_or_disconnected_replica_until_it_resumes_or_is_promoted(kind):
    async with pair_with_bench(kind) as (pair, bench):
        await bench.stop()
        await until_applied(pair)
        await pair.replica.single("SET GLOBAL read_only = ON")
        for thread in ("SQL_THREAD", "IO_THREAD", ""):
            await pair.replica.single(f"STOP REPLICA {thread}")
            (stopped,) = await until_diagnosed(pair.replica, Status.WARNING, ["replica_stopped"])
            assert "is stopped" in stopped.what
            await pair.replica.single("START REPLICA")
            await until_diagnosed(pair.replica, Status.WELL, [])
        await pair.source.kill()
        (disconnected,) = await until_diagnosed(pair.replica, Status.WARNING, ["replica_stopped"])
        assert "is not connected" in disconnected.what
        await pair.promote()
        await pair.replica.single("SET GLOBAL read_only = OFF")
        for user in ("root", bench.user):
            await until_diagnosed(pair.replica, Status.WELL, [], user)


@pytest.mark.parametrize("kind", KINDS)
async def test_the_doctor_reports_a_replica_that_does_not_log_what_it_applies(kind, monkeypatch):
    monkeypatch.setitem(SEMI_SYNC[kind], "log_slave_updates", "OFF")
    async with pair_with_bench(kind) as (pair, bench):
        await bench.stop()
        await until_applied(pair)
        await pair.replica.single("SET GLOBAL read_only = ON")
        await until_diagnosed(pair.replica, Status.WELL, ["replica_without_binlog"])
        await until_diagnosed(pair.source, Status.WELL, ["replicas_hidden"])


@pytest.mark.parametrize("kind", KINDS)
async def test_a_primary_that_does_not_wait_without_a_replica_is_reported(kind, caplog, monkeypatch):
    monkeypatch.setattr("outlast.participants.mariadb.replicas.STATUS_EVERY_S", 3600)
    async with pair_with_bench(kind) as (pair, bench):
        variable = f"{pair.variables}_wait_no_{'slave' if kind == 'mariadb' else 'replica'}"
        await until_diagnosed(pair.source, Status.WELL, ["replicas_hidden"])
        assert variable not in caplog.text

        await pair.source.single(f"SET GLOBAL {variable} = OFF")
        found, _ = await until_diagnosed(pair.source, Status.WARNING, ["votes_not_replicated", "replicas_hidden"])
        assert f"SET GLOBAL {variable} = ON" in found.todo
        await eventually(lambda: f"{variable} is OFF" in caplog.text, "the running participant warns")
        await bench.restart()
        assert caplog.text.count(f"{variable} is OFF") == 2, "it also warns at startup"
        assert "has fallen back" not in caplog.text

        await pair.replica.single("STOP REPLICA")
        await eventually(lambda: "has fallen back" in caplog.text, "the participant logs the fallback")
        assert any("has fallen back" in each.what for each in (await diagnosis(pair.source)).findings)
        assert caplog.text.count(f"{variable} is OFF") == 2

        await pair.source.single(f"SET GLOBAL {pair.variables}_enabled = OFF")
        assert not any(variable in each.what for each in (await diagnosis(pair.source)).findings)


async def test_the_doctor_reports_a_replica_whose_error_quotes_binary_data():
    async with pair_with_bench("mariadb") as (pair, bench):
        await bench.sql(
            "SET sql_log_bin = 0",
            "CREATE TABLE unreplicated(a blob)",
            "SET sql_log_bin = 1, binlog_format = STATEMENT, tx_isolation = 'REPEATABLE-READ'",
            b"INSERT INTO unreplicated VALUES (_binary'\xff')",
        )
        (failed,) = await until_diagnosed(pair.replica, Status.CRITICAL, ["replica_stopped"])
        assert "error 1146" in failed.what
