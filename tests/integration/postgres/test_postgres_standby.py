"""PostgreSQL with a standby: every answer survives a promotion, and connections follow the primary."""

import asyncio
import contextlib
import os
import signal
from functools import partial
from pathlib import Path
from urllib.parse import quote

import asyncpg
import pytest

from outlast.cluster.doctor.findings import Report, Status
from outlast.cluster.doctor.postgres import judge, look
from outlast.coordinator.protocol.messages import Acked, Done, Prepared, ReadOnly
from outlast.participants.manager import Unavailable
from outlast.participants.operations import Operations
from outlast.participants.postgres import Misconfigured, PostgresManager, split_brain
from outlast.participants.postgres.application import Postgres
from outlast.participants.postgres.checks import identity_of
from outlast.participants.postgres.dial import Dialer
from outlast.participants.postgres.dsn import address_of
from outlast.participants.postgres.names import transaction_name
from tests.support.database_folders import new_postgres
from tests.support.postgres_bench import UPDATE, bench_on
from tests.support.prepared_contract import acked
from tests.support.step_contract import do, undo
from tests.support.world import eventually

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

IMPATIENT = {"lock_within_s": 1.0, "statement_within_s": 1.5, "work_within_s": 3.0}
"""Short limits, so that waits for a paused standby end soon. Statements that must succeed have the same limits."""


@contextlib.contextmanager
def away(server):
    """It stands still meanwhile."""
    server.pause()
    try:
        yield
    finally:
        server.resume()


class Pair:
    """A primary and its standby, which commits wait for."""

    def __init__(self) -> None:
        self.primary = new_postgres()
        self.standby = new_postgres(primary=self.primary)

    async def start(self):
        await self.primary.start()
        await self.primary.create_database("test")
        await self.standby.start()
        await self.primary.single("ALTER SYSTEM SET synchronous_standby_names = '*'")
        await self.primary.single("SELECT pg_reload_conf()")
        await self.until_followed()

    async def until_followed(self):
        connection = await asyncpg.connect(self.primary.dsn())

        async def followed():
            return await connection.fetchval("SELECT count(*) = 1 FROM pg_stat_replication WHERE sync_state = 'sync'")

        await eventually(followed, "the standby follows")
        await connection.close()

    async def stop(self):
        for server in (self.standby, self.primary):
            await server.kill()
            server.remove()

    @property
    def both(self):
        """A DSN that names the standby first."""
        hosts = ",".join(quote(str(server.folder), safe="/") for server in (self.standby, self.primary))
        return f"postgresql://outlast@/test?host={hosts}"


@pytest.fixture(scope="module")
def following():
    pair = Pair()
    asyncio.run(pair.start())
    yield pair
    asyncio.run(pair.stop())


@pytest.fixture
async def pair(following):
    """The two, with an empty database."""
    connection = await asyncpg.connect(following.primary.dsn("test"))
    await connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    await connection.close()
    return following


async def insist(ask, *arguments, **payload):
    """The answer, as a coordinator gets it: what is unknown is asked again."""

    async def answered():
        with contextlib.suppress(Unavailable):
            return await ask(*arguments, **payload)

    return await eventually(answered, f"an answer to {arguments}")


async def until_committed_on_the_primary(bench, account, balance):
    """PostgreSQL warns of a cancelled wait for a standby before it makes the commit visible to other sessions."""

    async def is_visible():
        return await bench.balance(account) == balance

    await eventually(is_visible, "the primary has committed the work, although nobody was told")


async def nothing_is_answered_that_no_standby_has(pair, caplog):
    async with bench_on(pair.primary.dsn("test"), through=pair.both, **IMPATIENT) as bench:
        kept, dropped, enlisted, unheard, late, careless, done, read = (bench.gid() for _ in range(8))
        await bench.prepare(kept)
        await bench.prepare(dropped, op="pay", account="bob", amount=1)
        await bench.other.execute("INSERT INTO account VALUES ('di', 100), ('ed', 100), ('flo', 100)")
        for gid, account in ((enlisted, "cy"), (done, "flo")):
            await bench.enlist(gid, "b", account, 1)
        with away(pair.standby):
            # Somebody has committed a branch by hand, and did not wait for the standby.
            await bench.other.execute("SET statement_timeout TO '500ms'")
            await bench.other.execute(f"COMMIT PREPARED '{transaction_name(done, 'b')}'")
            await bench.other.execute("RESET statement_timeout")
            assert await bench.balance("flo") == 99
            lax = ["SET synchronous_commit TO off", "SET client_min_messages TO error", UPDATE.replace("ann", "ed")]
            asked = [
                (bench.commit, kept, {}),
                (bench.abort, dropped, {}),
                (bench.prepare, enlisted, {"op": "outlast.enlisted"}),
                (bench.abort, unheard, {}),
                (bench.prepare, late, {"op": "pay", "account": "di", "amount": 1}),
                (bench.prepare, careless, {"op": "sql", "statements": lax}),
                (bench.commit, done, {}),
                (bench.prepare, read, {"op": "look", "account": "flo"}),
            ]
            answers = await asyncio.gather(
                *(ask(gid, **payload) for ask, gid, payload in asked),
                bench.manager.known([done]),
                return_exceptions=True,
            )
            assert [type(answer) for answer in answers] == [Unavailable] * len(answers)

            async def nobody_waits():
                waiting = "SELECT count(*) = 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                return await bench.other.fetchval(waiting)

            await eventually(nobody_waits, "what was given up keeps no connection of the server")
        answers = [await insist(ask, gid, **payload) for ask, gid, payload in asked]
        assert [type(answer) for answer in answers] == [
            Acked,
            Acked,
            Prepared,
            Acked,
            Prepared,
            Prepared,
            Acked,
            ReadOnly,
        ]
        assert [each.state for each in (await bench.manager.known([done])).branches] == ["committed"]
        assert "ALARM" not in caplog.text


async def test_no_answer_is_sent_before_a_standby_has_the_data(pair, caplog):
    await nothing_is_answered_that_no_standby_has(pair, caplog)


@pytest.mark.tools
@pytest.mark.parametrize(
    ("what", "instead"),
    [("connections.was_cut_short", lambda _: False), ("connection.SETTLED", "''")],
    ids=["believes every answer", "believes what it sees"],
)
async def test_checker_catches_a_manager_that_does_not_wait_for_the_standby(pair, caplog, monkeypatch, what, instead):
    monkeypatch.setattr(f"outlast.participants.postgres.{what}", instead)
    with pytest.raises(AssertionError):
        await nothing_is_answered_that_no_standby_has(pair, caplog)


async def no_step_is_done_that_no_standby_has(pair):
    async with bench_on(pair.primary.dsn("test"), through=pair.both, **IMPATIENT) as bench:
        before, new, careless = (bench.gid() for _ in range(3))
        assert isinstance(await do(bench, before), Done)
        lax = ["SET synchronous_commit TO off", "SET client_min_messages TO error", UPDATE.replace("ann", "di")]
        await bench.other.execute("INSERT INTO account VALUES ('di', 100)")
        asked = [
            partial(undo, bench, before),
            partial(do, bench, new, op="pay", account="bob", amount=1),
            partial(do, bench, careless, op="sql", statements=lax),
        ]
        with away(pair.standby):
            for _ in range(2):  # the second time it is there, for all who look
                asking = asyncio.gather(*(ask() for ask in asked), return_exceptions=True)
                while not asking.done():
                    # Somebody cuts their waiting short, and then they are answered as if a standby had it.
                    await bench.other.fetch(
                        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                    )
                answers = await asking
                assert [type(answer) for answer in answers] == [Unavailable] * len(answers)
                await until_committed_on_the_primary(bench, "bob", 99)
        assert [type(await insist(ask)) for ask in asked] == [Acked, Done, Done]
        assert [await bench.balance(name) for name in ("ann", "bob", "di")] == [100, 99, 0]


async def test_no_step_is_reported_done_before_a_standby_has_it(pair):
    await no_step_is_done_that_no_standby_has(pair)


@pytest.mark.tools
@pytest.mark.parametrize(
    ("what", "instead"),
    [("connections.was_cut_short", lambda _: False), ("dialect.SETTLED", "''")],
    ids=["believes every answer", "believes what it sees"],
)
async def test_checker_catches_steps_that_do_not_wait_for_the_standby(pair, monkeypatch, what, instead):
    monkeypatch.setattr(f"outlast.participants.postgres.{what}", instead)
    with pytest.raises(AssertionError):
        await no_step_is_done_that_no_standby_has(pair)


async def test_a_standby_shares_the_identity_of_its_database_but_another_database_does_not(pair):
    async def identity_at(dsn):
        connection = await asyncpg.connect(dsn)
        try:
            return await identity_of(connection, "public")
        finally:
            await connection.close()

    async with bench_on(pair.primary.dsn("test")) as bench:
        identity = bench.manager.database_identity

    async def standby_agrees():
        return await identity_at(pair.standby.dsn("test")) == identity

    await eventually(standby_agrees, "the standby has replayed the creation of the tables")
    assert " on system " in identity
    assert await identity_at(pair.primary.dsn()) != identity


async def test_the_identity_changes_if_all_tables_are_dropped_but_not_if_they_are_rewritten(pair):
    async with bench_on(pair.primary.dsn("test")) as bench:
        identity = bench.manager.database_identity
        await bench.sql("VACUUM FULL outlast_branches")
        await bench.restart()
        assert bench.manager.database_identity == identity
        for (table,) in await bench.sql("SELECT tablename FROM pg_tables WHERE tablename ~ '^outlast_'"):
            await bench.sql(f"DROP TABLE {table}")
        await bench.restart()
        assert bench.manager.database_identity != identity


async def test_the_identity_changes_if_a_dump_is_restored_under_a_running_participant(pair):
    async with bench_on(pair.primary.dsn("test")) as bench:
        identity = bench.manager.database_identity
        await bench.manager.tidy()
        assert bench.manager.database_identity == identity
        await bench.sql("CREATE TABLE restored (LIKE outlast_branches INCLUDING ALL)")
        await bench.sql("DROP TABLE outlast_branches")
        await bench.sql("ALTER TABLE restored RENAME TO outlast_branches")
        await bench.manager.tidy()
        changed = bench.manager.database_identity
        assert changed != identity
        await bench.restart()
        assert bench.manager.database_identity == changed


async def test_an_epoch_read_at_startup_is_saved_again(pair):
    """What a crash has left of the last time may not have reached the standby."""
    async with bench_on(pair.primary.dsn("test"), through=pair.both, **IMPATIENT) as bench:
        await bench.prepare(gid := bench.gid(), epoch=5)
        with away(pair.standby):
            assert [each.gid for each in await bench.restart()] == [gid]
            with pytest.raises(Unavailable):
                await bench.prepare(bench.gid(), epoch=4)
        assert (await insist(bench.prepare, bench.gid(), epoch=4)).epoch == 5
        assert await insist(bench.commit, gid) == acked(gid)


async def test_the_doctor_reports_commits_that_wait_for_the_standby(pair):
    writer = await asyncpg.connect(pair.primary.dsn("test"))
    with away(pair.standby):
        writing = asyncio.create_task(writer.execute("CREATE TABLE late(a int)"))

        async def waits():
            # It finds the primary among several hosts, although the standby comes first and stands still.
            facts = await look("db", pair.both)
            assert facts.trouble is None
            return facts.unreplicated[0]

        assert await eventually(waits, "the commit is seen") == 1
        assert not writing.done()
    await writing
    await writer.close()


async def test_the_doctor_names_the_grant_that_it_needs_to_see_waiting_commits(pair):
    await pair.primary.single("CREATE USER plain; CREATE USER monitor IN ROLE pg_read_all_stats")

    async def examine(user):
        report = Report()
        judge(await look("db", pair.primary.dsn(user=user)), report, cluster=None, known={}, limit_s=60)
        return report

    assert not (await examine("monitor")).findings
    report = await examine("plain")
    assert (report.status, [each.code for each in report.findings]) == (Status.WELL, ["sessions_hidden"])
    assert "GRANT pg_read_all_stats" in report.findings[0].todo


async def doctor_codes(dsn):
    report = Report()
    judge(await look("db", dsn), report, cluster=None, known={}, limit_s=60)
    assert not report.unseen
    return [each.code for each in report.findings]


async def until_doctor_reports(codes, dsn):
    async def is_reported():
        return await doctor_codes(dsn) == codes

    await eventually(is_reported, f"the doctor reports {codes}")


async def test_the_doctor_reports_a_missing_standby_before_any_commit_waits_for_it(pair):
    await pair.primary.single("CREATE USER unprivileged")
    await pair.standby.kill()
    try:
        for user in ("outlast", "unprivileged"):
            await until_doctor_reports(["standby_away"], pair.primary.dsn(user=user))
    finally:
        await pair.standby.start()
        await pair.until_followed()
    assert await doctor_codes(pair.primary.dsn()) == []


async def test_the_doctor_compares_the_connected_standbys_with_the_required_ones():
    pair = Pair()
    try:
        await pair.start()
        for too_many, enough in (("another", "*"), ("ANY 2 (*)", "any 1 (*)"), ("2 (a, *)", "FIRST 1 (a, *)")):
            for names, codes in ((too_many, ["standby_away"]), (enough, [])):
                await pair.primary.single(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
                await pair.primary.single("SELECT pg_reload_conf()")
                await until_doctor_reports(codes, pair.primary.dsn())
    finally:
        await pair.stop()


async def test_connections_go_to_the_primary_only(pair, caplog):
    async with bench_on(pair.primary.dsn("test"), through=pair.both) as bench:
        gid = bench.gid()
        await bench.prepare(gid)
        await pair.primary.kill()
        for _ in range(3):
            with pytest.raises(Unavailable):
                await bench.commit(gid)
        await pair.primary.start()
        assert await insist(bench.commit, gid) == acked(gid)
        assert isinstance(await insist(bench.prepare, bench.gid()), Prepared)
        bench.other = await asyncpg.connect(bench.dsn)
        assert "ALARM" not in caplog.text
    await pair.until_followed()


async def test_the_manager_reconnects_when_a_read_only_server_accepts_writes_again(pair, caplog):
    async def told(value):
        """As hosting services do when a disk is nearly full."""
        await pair.primary.single(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
        await pair.primary.single("SELECT pg_reload_conf()")

        async def knows():
            return await bench.other.fetchval("SHOW default_transaction_read_only") == value

        await eventually(knows, f"default_transaction_read_only is {value}")

    async with bench_on(pair.primary.dsn("test")) as bench:
        await bench.prepare(gid := bench.gid())
        await told("on")
        for why in ("25006", "is read-only"):
            with pytest.raises(Unavailable, match=why):
                await bench.prepare(bench.gid(), op="pay", account="bob", amount=1)
        await told("off")
        assert isinstance(await insist(bench.prepare, bench.gid(), op="pay", account="bob", amount=1), Prepared)
        assert await insist(bench.commit, gid) == acked(gid)
        assert "ALARM" not in caplog.text


async def test_all_acknowledged_work_survives_a_promotion(caplog):
    pair = Pair()
    try:
        await pair.start()
        async with bench_on(pair.primary.dsn("test"), through=pair.both, **IMPATIENT) as bench:
            voted, cut_short, done = (bench.gid() for _ in range(3))
            for gid, account in ((voted, "ann"), (cut_short, "bob"), (done, "cy")):
                assert isinstance(await bench.prepare(gid, op="pay", account=account, amount=1), Prepared)
            assert await bench.commit(done) == acked(done)
            with away(pair.standby):
                with pytest.raises(Unavailable):
                    await bench.commit(cut_short)
                await until_committed_on_the_primary(bench, "bob", 99)
                await pair.primary.kill()
            await pair.standby.single("ALTER SYSTEM SET synchronous_standby_names = ''")
            await pair.standby.single("SELECT pg_promote()")
            bench.other = await asyncpg.connect(pair.standby.dsn("test"))
            for gid in (voted, cut_short, done):
                assert await insist(bench.commit, gid) == acked(gid)
            assert [await bench.balance(name) for name in ("ann", "bob", "cy")] == [99, 99, 99]
            assert "ALARM" not in caplog.text
            assert await bench.manager.in_doubt() == []
    finally:
        await pair.stop()


async def test_a_former_primary_that_comes_back_is_not_used(caplog):
    pair = Pair()
    try:
        await pair.start()
        await pair.primary.single("ALTER SYSTEM SET synchronous_standby_names = ''")
        await pair.primary.single("SELECT pg_reload_conf()")
        old, new = (quote(str(server.folder), safe="/") for server in (pair.primary, pair.standby))
        old_first = f"postgresql://outlast@/test?host={old},{new}"
        async with bench_on(pair.primary.dsn("test"), through=old_first) as bench:

            async def is_replicated():
                return await bench.other.fetchval("SELECT replay_lsn >= pg_current_wal_lsn() FROM pg_stat_replication")

            await eventually(is_replicated, "the standby has the tables")
            await pair.primary.kill()
            await pair.standby.single("SELECT pg_promote()")
            bench.other = await asyncpg.connect(pair.standby.dsn("test"))
            await bench.restart()
            assert "did not respond; if a standby there has been promoted" in caplog.text
            assert "the DSN names several hosts, but synchronous_standby_names is empty" in caplog.text

            await pair.primary.start()
            with pytest.raises(Misconfigured, match=r"\(timeline [12]\) and .* have diverged"):
                await PostgresManager(old_first, Operations()).open()
            report = Report()
            judge(await look("db", old_first), report, cluster=None, known={}, limit_s=60)
            assert {"several_primaries", "votes_not_replicated"} <= {each.code for each in report.findings}
            assert all(str(pair.primary.folder) in each.where for each in report.findings), "the inspected host"

            await pair.standby.kill()
            for _ in range(3):
                with pytest.raises(Unavailable):
                    await bench.prepare(bench.gid(), op="pay", account="bob", amount=1)
            assert caplog.text.count("is not used, because it is a former primary") == 1
            await pair.standby.start()
            bench.other = await asyncpg.connect(pair.standby.dsn("test"))
            assert isinstance(
                await insist(bench.prepare, gid := bench.gid(), op="pay", account="bob", amount=1), Prepared
            )
            assert await insist(bench.commit, gid) == acked(gid)
            assert await bench.balance("bob") == 99
    finally:
        await pair.stop()


async def test_a_participant_pauses_while_two_servers_accept_writes(caplog, monkeypatch):
    monkeypatch.setattr(split_brain, "CHECK_EVERY_S", 0.05)
    monkeypatch.setattr("outlast.participants.postgres.dial.SURVEY_S", 60)
    monkeypatch.setattr("outlast.participants.postgres.dial.STAGGER_S", 60)

    async def until_paused(times):
        async def has_paused():
            return caplog.text.count("this participant has paused") == times

        await eventually(has_paused, "the participant pauses")

    pair = Pair()
    try:
        await pair.start()
        async with bench_on(pair.primary.dsn("test"), through=pair.both) as bench:
            for gid, account in ((first := bench.gid(), "ann"), (second := bench.gid(), "bob")):
                assert isinstance(await bench.prepare(gid, op="pay", account=account, amount=1), Prepared)
            await pair.primary.single("ALTER SYSTEM SET synchronous_standby_names = ''")
            await pair.primary.single("SELECT pg_reload_conf()")
            await pair.standby.single("SELECT pg_promote()")
            await until_paused(1)
            with pytest.raises(Unavailable, match="is still running"):
                await bench.commit(first)
            assert await bench.balance("ann") == 100

            await pair.standby.kill()  # as after a drill
            assert await insist(bench.commit, first) == acked(first)
            assert await bench.balance("ann") == 99

            await pair.standby.start()
            await until_paused(2)
            await pair.primary.kill()  # as after a failover
            bench.other = await asyncpg.connect(pair.standby.dsn("test"))
            assert await insist(bench.commit, second) == acked(second)
            assert await bench.balance("bob") == 99

            async def has_reported_the_return():
                return "continues to use the one with the higher timeline" in caplog.text

            await pair.primary.start()
            await eventually(has_reported_the_return, "the old primary is noticed")
            assert await insist(bench.commit, first) == acked(first)
    finally:
        await pair.stop()


@pytest.mark.parametrize("is_copy", [True, False], ids=["same_timeline", "unrelated"])
async def test_a_second_writable_server_without_a_promotion_is_reported(is_copy, caplog, monkeypatch):
    monkeypatch.setattr(split_brain, "CHECK_EVERY_S", 0.05)
    monkeypatch.setattr("outlast.participants.postgres.dial.SURVEY_S", 60)
    first = new_postgres()
    second = new_postgres(primary=first if is_copy else None)
    try:
        await first.start()
        await first.create_database("test")
        await second.start()
        if is_copy:
            await second.kill()
            next(second.folder.rglob("standby.signal")).unlink()
            await second.start()
        else:
            await second.create_database("test")
        one, other = (quote(str(server.folder), safe="/") for server in (first, second))
        assert "several_primaries" not in await doctor_codes(f"postgresql://outlast@/test?host={one},{one}/.")
        both = f"postgresql://outlast@/test?host={one},{other}"
        assert "several_primaries" in await doctor_codes(both)

        async def is_reported():
            return "are different servers, and each accepts writes" in caplog.text

        manager = PostgresManager(both, Operations())
        await manager.open()
        try:
            await eventually(is_reported, "the participant logs an alarm")
        finally:
            await manager.close()
    finally:
        for server in (second, first):
            await server.kill()
            server.remove()


async def test_a_participant_leaves_an_old_primary_that_is_in_a_smart_shutdown(monkeypatch):
    monkeypatch.setattr(split_brain, "CHECK_EVERY_S", 0.05)
    monkeypatch.setattr("outlast.participants.postgres.dial.SURVEY_S", 60)
    pair = Pair()
    try:
        await pair.start()
        async with bench_on(pair.primary.dsn("test"), through=pair.both) as bench:
            assert isinstance(await bench.prepare(gid := bench.gid(), op="pay", account="ann", amount=1), Prepared)
            pid_file = Path(await bench.other.fetchval("SHOW data_directory"), "postmaster.pid")
            await bench.other.close()
            os.kill(int((await asyncio.to_thread(pid_file.read_text)).split()[0]), signal.SIGTERM)
            await pair.standby.single("SELECT pg_promote()")
            bench.other = await asyncpg.connect(pair.standby.dsn("test"))
            await eventually(lambda: not pid_file.exists(), "the old primary loses its last connection and stops")
            assert await insist(bench.commit, gid) == acked(gid)
            assert await bench.balance("ann") == 99
    finally:
        await pair.stop()


async def test_a_primary_without_free_connections_is_not_abandoned_for_a_promoted_standby(monkeypatch):
    monkeypatch.setattr("outlast.participants.postgres.dial.SURVEY_S", 60)
    pair = Pair()
    try:
        await pair.start()
        await pair.primary.single("CREATE ROLE limited LOGIN CONNECTION LIMIT 1")
        dialer = Dialer(address_of(pair.both.replace("outlast@", "limited@")), 60)
        connection = await dialer.dial({})
        await pair.standby.single("SELECT pg_promote()")
        with pytest.raises(Unavailable, match="is still running"):
            await dialer.dial({})
        assert not connection.is_closed()
        await pair.primary.kill()
        await (await insist(dialer.dial, {})).close()
        assert connection.is_closed()
    finally:
        await pair.stop()


async def test_the_doctor_says_that_it_has_inspected_a_standby(pair):
    for dsn, codes in ((pair.standby.dsn("test"), ["read_only"]), (pair.both, [])):
        report = Report()
        judge(await look("db", dsn), report, cluster=None, known={}, limit_s=60)
        assert [each.code for each in report.findings if each.code in ("read_only", "votes_not_replicated")] == codes


async def test_a_pooled_connection_that_is_lost_as_a_branch_begins_raises_the_drivers_error(pair):
    async with asyncpg.create_pool(pair.primary.dsn("test"), min_size=1, max_size=1) as pool:
        with pytest.raises((asyncpg.ConnectionDoesNotExistError, asyncpg.AdminShutdownError)):
            await Postgres(pool).begin_within("c-1-1", "b", lambda: 60, "SELECT pg_terminate_backend(pg_backend_pid())")
        assert await pool.fetchval("SELECT 1") == 1


@pytest.mark.parametrize(
    ("hosts", "before", "after", "warnings"),
    [
        ("several", "*", "", [0, 1]),
        ("several", "", "", [1, 2]),
        ("several", "*", "*", [0, 0]),
        ("one", "*", "", [0, 1]),
        ("one", "", "", [0, 0]),
    ],
)
async def test_a_participant_warns_once_if_a_promoted_server_has_no_synchronous_standbys(
    caplog, hosts, before, after, warnings
):
    warning = "synchronous_standby_names is empty"
    pair = Pair()
    try:
        await pair.start()
        for server, names in ((pair.primary, before), (pair.standby, after)):
            await server.single(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
            await server.single("SELECT pg_reload_conf()")
        address = pair.primary.folder / "address"  # like a host name that is moved to the new primary
        address.symlink_to(pair.primary.folder)
        dsn = pair.both if hosts == "several" else f"postgresql://outlast@/test?host={quote(str(address), safe='/')}"
        async with bench_on(pair.primary.dsn("test"), through=dsn) as bench:

            async def is_replicated():
                return await bench.other.fetchval("SELECT replay_lsn >= pg_current_wal_lsn() FROM pg_stat_replication")

            await eventually(is_replicated, "the standby has the tables")
            at_startup = caplog.text.count(warning)
            await pair.primary.kill()
            await pair.standby.single("SELECT pg_promote()")
            address.unlink()
            address.symlink_to(pair.standby.folder)
            bench.other = await asyncpg.connect(pair.standby.dsn("test"))
            workers = bench.manager.database.connections.workers
            for connection in await asyncio.gather(*(insist(workers.acquire, None, 60) for _ in range(4))):
                workers.release(connection)
            assert "switched to the promoted server" in caplog.text
            assert [at_startup, caplog.text.count(warning)] == warnings
            assert (f"{warning} on {pair.standby.folder}" in caplog.text) == (hosts == "several" and not after)
    finally:
        await pair.stop()
