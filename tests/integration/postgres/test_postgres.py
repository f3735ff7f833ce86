"""PostgreSQL as a resource manager, on a real server."""

import asyncio
import contextlib
import json
import re
import subprocess
import sys
import uuid
from pathlib import Path
from urllib.parse import quote

import asyncpg
import pytest

from outlast.cluster.doctor import postgres as doctor
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Contradicted,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    Stamp,
)
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.postgres import Misconfigured, PostgresBranch, PostgresManager, PreparedSettings
from outlast.participants.postgres.database import PostgresDatabase
from outlast.participants.postgres.names import NAME_LIMIT_BYTES, marker_statement, transaction_name
from outlast.participants.rules.branch import BranchRecord, State
from tests import ROOT
from tests.support.database_folders import new_postgres
from tests.support.pooler import Pooler
from tests.support.postgres_bench import (
    SETTINGS,
    UPDATE,
    PostgresBench,
    bench,
    bench_on,
    breaking_before,
    operations,
)
from tests.support.prepared_contract import PreparedContract, acked, only_one_decides, prepared
from tests.support.step_contract import another
from tests.support.world import eventually

__all__ = ["bench"]  # fixtures

pytest_plugins = ["tests.support.postgres"]

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


def prepared_name(gid, branch="b"):
    return transaction_name(gid, branch)


def prepare_as(gid, branch="b"):
    return f"PREPARE TRANSACTION '{prepared_name(gid, branch)}'"


PATIENT = {"lock_within_s": 20.0, "statement_within_s": 25.0, "work_within_s": 30.0, "prune_every_s": 30.0}
"""For those that wait until the test lets them go on."""


@pytest.fixture
async def brisk(dsn):
    """One with little patience."""
    limits = {"lock_within_s": 0.2, "statement_within_s": 5.0, "work_within_s": 6.0, "prune_every_s": 6.0}
    async with bench_on(dsn, **limits) as bench:
        yield bench


class TestPostgres(PreparedContract):
    pass


# ------------------------------------------------------------------------------------------------ an operation's errors


@pytest.mark.parametrize(
    ("payload", "reason", "retryable"),
    [
        ({"op": "swallow"}, "failed_transaction", False),
        ({"op": "sql", "statements": [UPDATE, "CREATE TEMP TABLE x(a int)"]}, "not_supported", False),
        ({"op": "sql", "statements": [UPDATE, "LISTEN x"]}, "not_supported", False),
        ({"op": "sql", "statements": [UPDATE, "DECLARE c CURSOR WITH HOLD FOR SELECT 1"]}, "not_supported", False),
        ({"op": "sql", "statements": ["INSERT INTO entry VALUES (1, 'nobody')"]}, "constraint: entry_account", False),
        ({"op": "sql", "statements": ["INSERT INTO account VALUES ('ann', 1)"]}, "constraint: account_pkey", False),
        ({"op": "sql", "statements": ["SELECT pg_sleep(60)"]}, "too_slow", True),
        ({"op": "sql", "statements": ["SELECT 1 / 0"]}, "operation_failed", False),
        ({"op": "sql", "statements": [UPDATE, "DEALLOCATE ALL"]}, "not_allowed", False),
        ({"op": "sql", "statements": [UPDATE, "SET TRANSACTION READ ONLY", UPDATE]}, "operation_failed", False),
        ({"op": "sql", "statements": ["INSERT INTO account VALUES ('di', '1e9')"]}, "constraint: a value", False),
        ({"op": "sql", "statements": ["INSERT INTO account VALUES ('di', 3000000000)"]}, "constraint: a value", False),
        ({"op": "add", "name": "di", "balance": 3_000_000_000}, "constraint: a value is out of range", False),
        ({"op": "add", "name": "\ud800", "balance": 1}, "constraint: a value does not fit its column", False),
        ({"op": "add", "name": "a\0b", "balance": 1}, "constraint: a value does not fit its column", False),
        ({"op": "add", "name": "di", "balance": "1"}, "operation_failed", False),
        ({"op": "stall"}, "too_slow", True),
        ({"op": "defect", "how": "exit"}, "operation_failed", False),
        ({"op": "defect", "how": "raise"}, "operation_failed", False),
        ({"op": "defect", "how": "large"}, "result_too_large", False),
        ({"op": "sql", "statements": ["SELECT pg_terminate_backend(pg_backend_pid())"]}, "connection_lost", True),
    ],
)
async def test_a_faulty_operation_is_refused_and_leaves_no_changes(brisk, payload, reason, retryable):
    gid = brisk.gid()
    answer = await brisk.prepare(gid, **payload)
    assert isinstance(answer, Refused)
    assert answer.reason.startswith(reason)
    assert answer.retryable is retryable
    assert await brisk.manager.in_doubt() == []
    assert await brisk.balance("ann") == 100
    assert await brisk.rows() == {(gid, "b"): "aborted"}
    # Nor does it leave anything behind for the next one.
    assert await brisk.prepare(other := brisk.gid()) == prepared(other)
    assert await brisk.commit(other) == acked(other)


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK", "COMMIT; BEGIN", "PREPARE TRANSACTION 'stray'"])
async def test_an_operation_that_ends_its_transaction_is_detected(bench, caplog, end):
    answer = await bench.prepare(gid := bench.gid(), op="sql", statements=[UPDATE, end])
    assert isinstance(answer, Refused)
    assert answer.reason.startswith("transaction_ended")
    assert "ALARM" in caplog.text
    assert await bench.manager.in_doubt() == []
    assert await bench.abort(gid) == acked(gid)


async def test_an_operation_may_refuse_because_of_an_error(bench, caplog):
    answer = await bench.prepare(gid := bench.gid(), op="give up")
    assert answer == Refused(gid=gid, branch="b", reason="taken")
    assert "ALARM" not in caplog.text


async def test_a_schema_change_causes_one_retryable_refusal(dsn):
    async with bench_on(dsn, work_connections=1) as bench:
        assert isinstance(await bench.prepare(bench.gid(), op="look", account="ann"), ReadOnly)
        await bench.other.execute("ALTER TABLE account ALTER balance TYPE bigint")
        answer = await bench.prepare(gid := bench.gid(), op="look", account="ann")
        assert answer == Refused(gid=gid, branch="b", reason="schema_changed", retryable=True)
        assert isinstance(await bench.prepare(bench.gid(), op="look", account="ann"), ReadOnly)


async def test_an_operation_can_use_its_own_savepoints(bench):
    gid = bench.gid()
    assert await bench.prepare(gid, op="savepoint") == prepared(gid, b"3")
    assert await bench.commit(gid) == acked(gid)
    assert (await bench.balance("ann"), await bench.balance("bob")) == (98, 99)


async def test_settings_of_one_operation_do_not_reach_the_next(dsn):
    async with bench_on(dsn, work_connections=1) as bench:
        gid = bench.gid()
        statements = ["SET search_path TO nowhere", "SET standard_conforming_strings TO off", UPDATE]
        assert isinstance(await bench.prepare(gid, op="sql", statements=statements[:2]), ReadOnly)
        gid = bench.gid()
        assert isinstance(await bench.prepare(gid), Prepared)
        assert await bench.commit(gid) == acked(gid)


@pytest.mark.parametrize("last", ["SELECT 1", UPDATE, "UPDATE account SET balance = -1 / 0"])
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "SERIALIZABLE"])
async def test_no_setting_outlives_its_branch(dsn, last, isolation):
    """Whether it is prepared, only reads, or is refused."""
    async with bench_on(dsn, work_connections=1) as bench:
        before = await bench.prepare(bench.gid(), op="settings")
        begin = f"SET TRANSACTION ISOLATION LEVEL {isolation}"
        changes = [f"SET {name} = '{value}'" for name, value in SETTINGS.items() if name != "search_path"]
        vote = await bench.prepare(
            bench.gid(), op="sql", statements=[begin, last, *changes, "SET search_path = nowhere"]
        )
        assert type(vote) is {"SELECT 1": ReadOnly, UPDATE: Prepared}.get(last, Refused)
        after = await bench.prepare(bench.gid(), op="settings")
        assert [value or None for value in json.loads(after.result)] == json.loads(before.result)


async def test_a_deferred_trigger_sees_the_settings_of_its_operation(bench):
    await bench.other.execute(
        "CREATE TABLE heard(tenant text);"
        "CREATE FUNCTION hear() RETURNS trigger LANGUAGE plpgsql AS"
        " $$BEGIN INSERT INTO heard VALUES (current_setting('shop.tenant')); RETURN NULL; END$$;"
        "CREATE CONSTRAINT TRIGGER late AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION hear()"
    )
    gid = bench.gid()
    assert await bench.prepare(gid, op="sql", statements=["SET shop.tenant = '7'", UPDATE]) == prepared(gid, None)
    assert await bench.commit(gid) == acked(gid)
    assert await bench.other.fetchval("SELECT tenant FROM heard") == "7"


async def test_a_transaction_that_may_only_read_votes_read_only(bench):
    for isolation in ("READ COMMITTED", "SERIALIZABLE"):
        begin = f"SET TRANSACTION ISOLATION LEVEL {isolation}, READ ONLY, DEFERRABLE"
        vote = await bench.prepare(bench.gid(), op="sql", statements=[begin, "SELECT * FROM account"])
        assert isinstance(vote, ReadOnly)


async def test_a_lock_timeout_is_a_retryable_refusal(brisk):
    holder, other = brisk.gid(), brisk.gid()
    await brisk.prepare(holder)
    refused = await brisk.prepare(other)
    assert (refused.reason.partition(":")[0], refused.retryable) == ("locked", True)
    assert await brisk.commit(holder) == acked(holder)
    assert isinstance(await brisk.prepare(brisk.gid()), Prepared)


async def test_a_deadlock_and_a_serialization_failure_are_retryable(dsn):
    overtaken, crossing = (f"{name}-{uuid.uuid4().hex}" for name in ("overtaken", "crossing"))
    both = asyncio.Barrier(2)

    @operations.operation(overtaken)
    async def overtake(branch: PostgresBranch) -> None:
        await branch.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        await branch.execute("SELECT * FROM account")
        await bench.other.execute("UPDATE account SET balance = balance - 1 WHERE name = 'ann'")
        await branch.execute(UPDATE)

    @operations.operation(crossing)
    async def cross(branch: PostgresBranch, first: str, second: str) -> None:
        await branch.execute("UPDATE account SET balance = 1 WHERE name = $1", first)
        await both.wait()
        await branch.execute("UPDATE account SET balance = 1 WHERE name = $1", second)

    async with bench_on(dsn, **PATIENT) as bench:
        gid = bench.gid()
        wanted = Refused(gid=gid, branch="b", reason="serialization_failure", retryable=True)
        assert await bench.prepare(gid, op=overtaken) == wanted
        answers = await asyncio.gather(
            bench.prepare(bench.gid(), op=crossing, first="ann", second="bob"),
            bench.prepare(bench.gid(), op=crossing, first="bob", second="ann"),
        )
        refused = [each for each in answers if isinstance(each, Refused)]
        assert [(each.reason, each.retryable) for each in refused] == [("deadlock", True)]


async def test_branches_waiting_for_a_lock_do_not_block_the_commit_that_releases_it(dsn):
    async with bench_on(dsn, work_connections=2, finish_connections=1, acquire_within_s=0.5, **PATIENT) as bench:
        holder = bench.gid()
        await bench.prepare(holder)
        waiting = [asyncio.create_task(bench.prepare(bench.gid())) for _ in range(2)]
        await bench.until_waiting_for_locks(2)
        busy = await bench.prepare(late := bench.gid())
        assert busy == Refused(gid=late, branch="b", reason="busy", retryable=True)
        assert await bench.commit(holder) == acked(holder)
        for answering in asyncio.as_completed(waiting):
            answer = await answering
            assert isinstance(answer, Prepared)
            assert await bench.commit(answer.gid) == acked(answer.gid)


# ------------------------------------------------------------------------------------------------ who else is there


async def test_foreign_prepared_transactions_are_not_touched(bench, postgres):
    elsewhere = await postgres.create_database(f"elsewhere_{uuid.uuid4().hex[:8]}")
    other = await asyncpg.connect(elsewhere)
    gid = bench.gid()
    await other.execute(f"CREATE TABLE x(a int); BEGIN; INSERT INTO x VALUES (1); {prepare_as(gid)}")
    await bench.other.execute("BEGIN; UPDATE account SET balance = 7 WHERE name = 'cy'; PREPARE TRANSACTION 'theirs'")
    odd = "outlast:shop-1-01:b"
    await bench.other.execute(f"BEGIN; UPDATE account SET balance = 7 WHERE name = 'bob'; PREPARE TRANSACTION '{odd}'")
    assert await bench.manager.in_doubt() == []
    # The name is taken, in a database that is none of ours: never assume that it is our branch.
    assert await bench.prepare(gid) == Refused(gid=gid, branch="b", reason="name_in_use")
    assert await bench.abort(gid) == acked(gid)
    assert await bench.restart() == []
    left = await other.fetch(
        "SELECT gid FROM pg_prepared_xacts WHERE gid = ANY($1)", [prepared_name(gid), "theirs", odd]
    )
    assert {row["gid"] for row in left} == {prepared_name(gid), "theirs", odd}
    await other.execute(f"ROLLBACK PREPARED '{prepared_name(gid)}'")
    await other.close()


async def test_the_longest_names_can_be_prepared_and_a_commit_goes_alone(bench):
    gid = bench.gid()
    for plain in ("b", "é'\\;"):  # what cannot stand there as it is takes three characters for a byte
        start = len(transaction_name(gid, ""))
        branch = plain * ((NAME_LIMIT_BYTES - start) // (len(transaction_name(gid, plain)) - start))
        name = transaction_name(gid, branch)
        pay = json.dumps({"op": "pay", "account": "ann", "amount": 1}).encode()
        assert isinstance(await bench.send(Prepare(gid=gid, branch=branch, payload=pay)), Prepared)
        assert name in await bench.held()
        async with bench.other.transaction():
            with pytest.raises(asyncpg.ActiveSQLTransactionError):
                await bench.other.execute(f"COMMIT PREPARED '{name}'")
        assert await bench.send(Commit(gid=gid, branch=branch)) == Acked(gid=gid, branch=branch)
    assert await bench.balance("ann") == 98


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("begins", ["before", "after"])
async def test_no_marker_can_be_inserted_after_its_tombstone_is_pruned(bench, monkeypatch, isolation, begins):
    """Whatever the application's transaction still sees, which began before the abort or after it."""
    gid = bench.gid()
    for moment in ("before", "after"):
        if moment == begins:
            late = await asyncpg.connect(bench.dsn)
            await late.execute(f"BEGIN ISOLATION LEVEL {isolation}; UPDATE account SET balance = 1 WHERE name = 'cy'")
        if moment == "before":
            assert await bench.abort(gid) == acked(gid)
    floor = bench.gid()
    await bench.prepare(floor, floor=floor, op="look", account="ann")
    await bench.manager.tidy()
    await bench.manager.tidy()
    assert set(await bench.rows()) == {(floor, "b")}
    # The rounds were short.
    for name in ("_FRESH", "_YOUNG") if begins == "before" else ("_FRESH",):
        monkeypatch.setattr(f"outlast.participants.postgres.names.{name}", "0 seconds")
    with pytest.raises(asyncpg.NotNullViolationError):
        await late.execute(f"{marker_statement(gid, 'b')}; {prepare_as(gid)}")
    await late.close()
    assert await bench.held() == set()


@pytest.mark.parametrize("how", ["SET LOCAL ROLE", "SET ROLE"])
async def test_the_participant_can_finish_a_branch_whose_operation_changed_its_role(dsn, postgres, how):
    plain, role = (f"user_{uuid.uuid4().hex[:8]}" for _ in range(2))
    async with bench_on(dsn) as owner:
        await owner.other.execute(
            f"CREATE USER {plain}; CREATE ROLE {role}; GRANT {role} TO {plain};"
            f" GRANT USAGE ON SCHEMA public TO {plain}, {role}; GRANT ALL ON account TO {role};"
            f" GRANT ALL ON outlast_branches, outlast_horizons TO {plain}"
        )
        bench = PostgresBench(postgres.dsn("test", user=plain))
        bench.other = owner.other
        await bench.start()
        gid, aborted, read = bench.gid(), bench.gid(), bench.gid()
        for each, change in ((gid, UPDATE), (aborted, UPDATE.replace("ann", "bob"))):
            vote = await bench.prepare(each, op="sql", statements=[f"{how} {role}", change])
            assert vote == prepared(each, None)
        vote = await bench.prepare(read, op="sql", statements=[f"{how} {role}", "SELECT * FROM account"])
        assert isinstance(vote, ReadOnly)
        # A restart finds them: they are listed as this user's own.
        assert {each.gid for each in await bench.restart()} == {gid, aborted}
        assert await bench.commit(gid) == acked(gid)
        assert await bench.abort(aborted) == acked(aborted)
        assert (await bench.balance("ann"), await bench.balance("bob")) == (0, 100)
        await bench.stop()


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
async def test_a_read_only_branch_sends_its_notifications_only_under_serializable(bench, isolation):
    """Under SERIALIZABLE it has to be committed for its reads to be true; that is told in the manual."""
    heard = []
    await bench.other.add_listener("news", lambda *told: heard.append(told[-1]))
    begin = f"SET TRANSACTION ISOLATION LEVEL {isolation}"
    vote = await bench.prepare(gid := bench.gid(), op="sql", statements=[begin, "NOTIFY news, 'escaped'"])
    assert isinstance(vote, ReadOnly)
    assert await bench.rows() == {(gid, "b"): "read_only"}
    # The server tells in the order of commits, so this one is heard of last.
    await bench.other.execute("NOTIFY news, 'end'")
    await eventually(lambda: "end" in heard, "the last is heard")
    assert heard == (["escaped", "end"] if isolation == "SERIALIZABLE" else ["end"])


async def test_a_branch_ended_manually_is_acknowledged_or_raises_an_alarm(bench, caplog):
    rolled_back, committed = bench.gid(), bench.gid()
    await bench.prepare(rolled_back)
    await bench.other.execute(f"ROLLBACK PREPARED '{prepared_name(rolled_back)}'")
    await bench.prepare(committed, op="pay", account="bob", amount=1)
    await bench.other.execute(f"COMMIT PREPARED '{prepared_name(committed)}'")
    assert await bench.commit(committed) == acked(committed)
    assert "ALARM" not in caplog.text
    assert await bench.commit(rolled_back) == Contradicted(gid=rolled_back, branch="b", state="unknown")
    assert "may have been ended manually" in caplog.text


async def test_two_concurrent_finishes_of_a_branch_both_succeed(bench):
    """Also two participants on one database."""
    other = PostgresBench(bench.dsn)
    await other.start()
    for number in range(40):
        gid = bench.gid()
        await bench.prepare(gid, op="pay", account="ann", amount=1)
        if number % 2:
            answers = await asyncio.gather(bench.commit(gid), other.commit(gid))
        else:
            answers = await asyncio.gather(bench.abort(gid), other.abort(gid))
        assert answers == [acked(gid)] * 2
    assert await bench.balance("ann") == 80
    await other.stop()


async def test_participants_that_hear_of_a_new_leader_at_once_save_its_epoch(dsn):
    """Whatever isolation the database gives to its transactions."""
    through = f"{dsn}{'&' if '?' in dsn else '?'}default_transaction_isolation=serializable"
    async with bench_on(dsn, through=through) as bench, another(bench) as other:
        for epoch in range(2, 22):
            abort = Envelope(Abort(gid=bench.gid(), branch="b"), Stamp(epoch=epoch))
            answers = await asyncio.gather(bench.manager.handle([abort]), other.handle([abort]))
            assert answers == [[acked(abort.message.gid)]] * 2


async def test_a_prepared_branch_does_not_block_changes_to_other_rows(dsn):
    """By SERIALIZABLE, too, where a read of one row may count as one of its neighbours."""
    through = f"{dsn}{'&' if '?' in dsn else '?'}default_transaction_isolation=serializable"
    async with bench_on(dsn, through=through) as bench:
        await bench.sql("INSERT INTO account SELECT 'name ' || i, 100 FROM generate_series(1, 9999) AS i")
        await bench.sql("ANALYZE account")
        accounts = ("ann", "name 1", "name 3000", "name 5000", "name 7000")
        votes = [await bench.prepare(bench.gid(), op="pay", account=name, amount=1) for name in accounts]
        assert [getattr(vote, "reason", None) for vote in votes] == [None] * 5
        await bench.restart()
        for vote in votes:
            assert await bench.commit(vote.gid) == acked(vote.gid)


# ------------------------------------------------------------------------------------------------ abandoned work, kills


async def test_prepared_branches_and_their_locks_survive_kill_9_of_the_server(bench, postgres):
    kept, dropped = bench.gid(), bench.gid()
    await bench.prepare(kept)
    await bench.prepare(dropped, op="pay", account="bob", amount=1)
    await postgres.kill()
    with pytest.raises(Unavailable):
        await bench.commit(kept)
    with pytest.raises(Unavailable):
        await bench.prepare(bench.gid())
    with pytest.raises(Unavailable):
        await bench.manager.in_doubt()
    await postgres.start()
    assert [each.gid for each in await bench.manager.in_doubt()] == [kept, dropped]
    assert await bench.commit(kept) == acked(kept)
    assert await bench.abort(dropped) == acked(dropped)
    bench.other = await asyncpg.connect(bench.dsn)
    assert (await bench.balance("ann"), await bench.balance("bob")) == (90, 100)


@pytest.mark.parametrize(
    "read",
    [
        "SELECT * FROM account WHERE name = 'ann' FOR UPDATE",
        "SELECT * FROM account WHERE name = 'ann' FOR NO KEY UPDATE",
        "SELECT pg_advisory_xact_lock(7)",
    ],
)
async def test_locks_of_a_prepared_branch_survive_a_server_kill(bench, postgres, read):
    async def restarts():
        await postgres.kill()
        await postgres.start()
        await bench.restart()
        bench.other = await asyncpg.connect(bench.dsn)

    await only_one_decides(bench, restarts, read)


async def test_a_branch_that_only_takes_a_lock_holds_it_until_the_decision(bench):
    held = "SELECT count(*) FROM pg_locks WHERE pid IS NULL AND (locktype = 'advisory' OR mode = 'ShareLock')"
    for lock in ("SELECT pg_advisory_xact_lock(7)", "SELECT 1;\nLock Table account IN SHARE MODE"):
        assert isinstance(await bench.prepare(gid := bench.gid(), op="sql", statements=[lock]), Prepared)
        assert await bench.other.fetchval(held) == 1
        assert await bench.commit(gid) == acked(gid)
        assert await bench.other.fetchval(held) == 0
    cannot_write = ["SET TRANSACTION READ ONLY", "SELECT pg_advisory_xact_lock(7)"]
    assert isinstance(await bench.prepare(bench.gid(), op="sql", statements=cannot_write), ReadOnly)


async def test_a_write_to_a_foreign_table_is_not_mistaken_for_a_read(bench):
    """It assigns no transaction id. A read-only vote would roll the write back, or commit it before the decision."""
    where = "SELECT current_setting('unix_socket_directories'), current_database(), current_user"
    host, database, user = await bench.other.fetchrow(where)
    await bench.other.execute(
        "CREATE EXTENSION postgres_fdw;"
        f"CREATE SERVER itself FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{host}', dbname '{database}');"
        f"CREATE USER MAPPING FOR CURRENT_USER SERVER itself OPTIONS (user '{user}');"
        "CREATE FOREIGN TABLE remote(name text, balance int) SERVER itself OPTIONS (table_name 'account')"
    )
    try:
        for level in ("READ COMMITTED", "SERIALIZABLE"):
            begin = f"SET TRANSACTION ISOLATION LEVEL {level}"
            vote = await bench.prepare(bench.gid(), op="sql", statements=[begin, "SELECT * FROM remote"])
            assert isinstance(vote, ReadOnly)
            write = "UPDATE remote SET balance = 0; SELECT 1"  # as in a session, the command tag is not seen
            vote = await bench.prepare(bench.gid(), op="sql", statements=[begin, write])
            assert isinstance(vote, Refused)
            assert vote.reason.startswith("not_supported: cannot PREPARE")
            assert await bench.balance("ann") == 100
    finally:
        await bench.other.execute("DROP EXTENSION postgres_fdw CASCADE")


async def test_no_abort_is_acked_while_abandoned_work_may_still_prepare(brisk):
    """A holder has the key, abandoned work waits for it: whoever comes first, the aborted branch is not prepared."""
    gid = brisk.gid()
    holder, abandoned = await asyncpg.connect(brisk.dsn), await asyncpg.connect(brisk.dsn)
    await holder.execute(f"BEGIN; {marker_statement(gid, 'b')}; SET LOCAL application_name TO 'somebody'")
    await abandoned.execute("BEGIN; UPDATE account SET balance = 1 WHERE name = 'ann'")
    late = asyncio.create_task(abandoned.execute(f"{marker_statement(gid, 'b')}; {prepare_as(gid)}"))
    await brisk.until_waiting_for_locks(1)
    with pytest.raises(Unavailable, match="held by a transaction"):
        await brisk.abort(gid)
    # It is named, so it was ended; the holder is somebody else's, so it was not.
    with pytest.raises((asyncpg.PostgresError, asyncpg.InterfaceError, OSError)):
        await late
    assert not holder.is_closed()
    await holder.execute("ROLLBACK")
    assert await brisk.abort(gid) == acked(gid)
    assert await brisk.manager.in_doubt() == []
    with pytest.raises(asyncpg.UniqueViolationError):
        await brisk.enlist(gid, "b", "ann", 1)
    await holder.close()


async def test_abandoned_work_that_did_prepare_is_rolled_back_by_the_abort(bench):
    gid = bench.gid()
    assert isinstance(await bench.prepare(gid, epoch=1), Prepared)
    await bench.restart()
    await bench.enlist(other := bench.gid(), "b", "bob", 1)
    assert await bench.abort(gid) == acked(gid)
    assert await bench.abort(other) == acked(other)
    assert await bench.manager.in_doubt() == []


async def test_a_branch_prepared_without_its_marker_after_an_abort_is_rolled_back(bench):
    gid = bench.gid()
    assert await bench.abort(gid) == acked(gid)
    await bench.other.execute(f"BEGIN; UPDATE account SET balance = 7 WHERE name = 'ann'; {prepare_as(gid)}")
    assert [each.gid for each in await bench.manager.in_doubt()] == [gid]
    assert await bench.commit(gid) == Contradicted(gid=gid, branch="b", state="aborted")
    assert await bench.held() == set()
    assert await bench.abort(gid) == acked(gid)


@pytest.mark.parametrize("reaches", [True, False])
async def test_a_connection_lost_during_the_prepare_leaves_the_outcome_unknown_until_a_lookup(dsn, tmp_path, reaches):
    async with breaking_before(dsn) as (breaking, through), bench_on(dsn, through=through) as bench:
        gid = bench.gid()
        breaking.at(b"PREPARE TRANSACTION", reaches=reaches)
        with pytest.raises(Unavailable, match="the connection was lost while the branch was being prepared"):
            await bench.prepare(gid)
        assert breaking.broke
        assert (await bench.held() == {prepared_name(gid)}) is reaches
        # Whichever it was: repeated, the vote is the truth, and the work is done once.
        assert isinstance(await bench.prepare(gid), Prepared)
        breaking.at(b"COMMIT PREPARED", reaches=reaches)
        with pytest.raises(Unavailable):
            await bench.commit(gid)
        assert await bench.commit(gid) == acked(gid)
        assert await bench.balance("ann") == 90


def take_the_row(dsn):
    """Returns when ann's row is free, and blocks everything here until then."""
    code = "import asyncio, asyncpg, sys\nasync def main():\n    c = await asyncpg.connect(sys.argv[1])\n"
    code += "    await c.execute('UPDATE account SET balance = 7 WHERE name = $1', 'ann')\nasyncio.run(main())"
    subprocess.run([sys.executable, "-c", code, dsn], timeout=60, check=True)


async def test_a_stalled_participant_holds_no_locks_for_long(brisk):
    """Its backend ends by itself, while the whole event loop waits for that."""
    name = f"freeze-{uuid.uuid4().hex}"

    @operations.operation(name)
    async def freeze(branch: PostgresBranch) -> None:
        await branch.execute("UPDATE account SET balance = 0 WHERE name = 'ann'")
        take_the_row(brisk.dsn)

    gid = brisk.gid()
    with contextlib.suppress(Unavailable):  # it is told that its connection is gone sooner or later
        assert isinstance(await brisk.prepare(gid, op=name), Refused)
    assert await brisk.balance("ann") == 7
    assert await brisk.abort(gid) == acked(gid)
    assert await brisk.held() == set()


async def test_the_queries_in_the_manual_return_the_documented_results(dsn):
    text = (ROOT / "docs" / "POSTGRESQL.md").read_text()
    watched = text.partition("## Monitoring")[2].partition("\n## ")[0]
    blocks = re.findall(r"^```sql\n(.*?)^```$", watched, re.MULTILINE | re.DOTALL)
    doubts, waiting, locks = [each for block in blocks for each in block.split(";\n") if each.strip()]
    async with bench_on(dsn, **PATIENT) as bench:
        gid = bench.gid()
        await bench.prepare(gid)
        late = asyncio.create_task(bench.prepare(bench.gid()))
        await bench.until_waiting_for_locks(1)
        assert [row["gid"] for row in await bench.sql(doubts)] == [prepared_name(gid)]
        assert "UPDATE account" in (await bench.sql(waiting))[0]["query"]
        assert (prepared_name(gid), "account") in {(row["gid"], row["relation"]) for row in await bench.sql(locks)}
        await bench.commit(gid)
        await late


async def test_a_prepared_branch_blocks_dropping_the_database_and_creating_logical_slots():
    server = new_postgres(settings={"wal_level": "logical"})
    try:
        await server.start()
        dsn = await server.create_database("leaving")
        owner = await asyncpg.connect(server.dsn())
        async with bench_on(dsn) as bench:
            gid = bench.gid()
            await bench.prepare(gid)
        assert await owner.fetchval("SELECT count(*) FROM pg_prepared_xacts") == 0, "the bench leaves nothing"
        bench = PostgresBench(dsn)
        await bench.enlist(gid, "b", "ann", 1)
        with pytest.raises(asyncpg.ObjectInUseError) as denied:
            await owner.execute("DROP DATABASE leaving")
        assert "prepared transaction" in denied.value.detail
        slot = "SELECT pg_create_logical_replication_slot('slot', 'pgoutput')"
        await owner.execute("SET statement_timeout = '300ms'")
        with pytest.raises(asyncpg.QueryCanceledError):
            await owner.execute(slot)
        finisher = await asyncpg.connect(dsn)
        await finisher.execute(f"ROLLBACK PREPARED '{prepared_name(gid)}'")
        await finisher.close()
        await owner.execute("SET statement_timeout = 0")
        await owner.execute(slot)
        await owner.execute("DROP DATABASE leaving")
        await owner.close()
    finally:
        await server.stop()
        server.remove()


# ------------------------------------------------------------------------------------------------ the start


OTHER_SERVER = """
CREATE SCHEMA other; CREATE USER other; GRANT USAGE ON SCHEMA other TO other;
CREATE FUNCTION other.version() RETURNS text LANGUAGE sql AS $$ SELECT 'CockroachDB CCL v24.1.0 (x86_64)' $$;
ALTER USER other SET search_path = other, pg_catalog, public
"""
"""One that names itself so to its user."""


async def test_a_misconfigured_server_is_rejected_with_the_setting_to_change():
    server = new_postgres(settings={"max_prepared_transactions": "1", "fsync": "off"})
    try:
        await server.start()
        with pytest.raises(Misconfigured, match="fsync"):
            await PostgresManager(server.dsn(), operations).open()
        async with bench_on(server.dsn(), accept_unsafe=True) as bench:
            gid, more = bench.gid(), bench.gid()
            await bench.prepare(gid)
            refused = await bench.prepare(more, op="pay", account="bob", amount=1)
            assert refused == Refused(gid=more, branch="b", reason="too_many_prepared", retryable=True)
            assert await bench.commit(gid) == acked(gid)
        connection = await asyncpg.connect(server.dsn())
        await connection.execute("CREATE USER poor; DROP TABLE outlast_branches; DROP TABLE outlast_horizons")
        await connection.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC")  # the default since PostgreSQL 15
        await connection.close()
        poor = PostgresManager(server.dsn(user="poor"), operations, accept_unsafe=True)
        with pytest.raises(Misconfigured, match="GRANT USAGE, CREATE ON SCHEMA"):
            await poor.open()
        await poor.close()
        await server.single(OTHER_SERVER)
        other = PostgresManager(server.dsn(user="other"), operations)
        with pytest.raises(Misconfigured, match=r"this is CockroachDB CCL v24\.1\.0, but PostgreSQL is required"):
            await other.open()
        await other.close()
        assert "CockroachDB" in (await doctor.look("db", server.dsn(user="other"))).trouble
        server.settings |= {"fsync": "on", "synchronous_commit": "off"}
        await server.kill()
        await server.start()
        async with bench_on(server.dsn()) as bench:
            refused = await bench.prepare(bench.gid(), op="setting")
            assert refused.reason == "synchronous_commit is on"
    finally:
        await server.kill()
        server.remove()


async def test_too_few_max_connections_are_rejected_with_the_setting_to_change(dsn):
    manager = PostgresManager(dsn, operations, settings=PreparedSettings(work_connections=190))
    with pytest.raises(Misconfigured, match=r"may open 206 connections: .* run ALTER SYSTEM SET max_connections = 412"):
        await manager.open()
    await manager.close()


@pytest.mark.parametrize("how", ["refuses", "ignores", "number"])
async def test_a_connection_pooler_is_detected(dsn, how):
    folder = dsn.partition("host=")[2].partition("&")[0]
    async with Pooler(Path(folder) / ".s.PGSQL.5432", how) as pooler:
        manager = PostgresManager(dsn.replace(folder, quote(str(pooler.path.parent), safe="/")), operations)
        with pytest.raises(Misconfigured, match="pooler"):
            await manager.open()
        await manager.close()


async def test_a_participant_that_cannot_start_says_that_its_tables_are_locked(dsn):
    manager = PostgresManager(dsn, operations)
    await manager.open()
    await manager.close()
    restore = await asyncpg.connect(dsn)
    try:
        await restore.execute("BEGIN; LOCK TABLE outlast_branches")
        with pytest.raises(Unavailable, match="such as pg_restore or a migration, has locked Outlast's tables"):
            await manager.open()
    finally:
        await restore.close()
        await manager.close()


async def test_a_table_that_has_lost_its_primary_key_raises_an_alarm(dsn, caplog):
    async def start():
        manager = PostgresManager(dsn, operations)
        await manager.open()
        await manager.close()

    await start()
    assert "has no primary key" not in caplog.text
    restore = await asyncpg.connect(dsn)
    keys = "SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint WHERE conname ~ '^outlast_.*_pkey' ORDER BY 1"
    try:
        before = await restore.fetch(keys)
        for name, _ in before:
            await restore.execute(f"ALTER TABLE {name.removesuffix('_pkey')} DROP CONSTRAINT {name}")
        await start()
        assert "ALARM: the table outlast_step has no primary key" in caplog.text
        for repair in {line.partition(", or run: ")[2] for line in caplog.messages if "no primary key" in line}:
            await restore.execute(repair)
        assert await restore.fetch(keys) == before
    finally:
        await restore.close()


async def test_connection_errors_do_not_reveal_the_password(dsn):
    for wrong, error in (
        ("mysql://ann:secret@db/shop", Misconfigured),
        ("postgresql://ann:secret@127.0.0.1:1/shop", Unavailable),
        (dsn.replace("/test?", "/no_such?"), Misconfigured),
        (dsn.replace("outlast@", "ann:secret@") + "&shop=1", Misconfigured),
    ):
        manager = PostgresManager(wrong, operations)
        with pytest.raises(error) as caught:
            await manager.open()
        assert "secret" not in str(caught.value)
        await manager.close()


async def test_a_missing_driver_is_reported_with_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    for name in [each for each in sys.modules if each.startswith("outlast.participants.postgres.")]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(Misconfigured, match="pip install asyncpg"):
        PostgresManager("postgresql://db/shop", operations)


# ------------------------------------------------------------------------------------------------ known-bad variants


PLACE = "tests.support.postgres_bench.PostgresManager"


class WithoutTombstones(PostgresDatabase):
    async def store_tombstones(self, tombstones, *, patient):
        return {each.key: each.record for each in tombstones}


class WithoutMarkers(PostgresDatabase):
    async def look(self, gid, branch, rank):
        found = await super().look(gid, branch, rank)
        return BranchRecord() if found.state is State.COMMITTED else found


class BelievesUnknown(PostgresDatabase):
    """ "No such prepared transaction" taken for "it is done"."""

    async def commit(self, gid, branch):
        await super().commit(gid, branch)
        return True


class PrunesTooSoon(PostgresManager):
    async def tidy(self):
        await super().tidy()
        await super().tidy()


@pytest.mark.parametrize(
    ("bad", "caught_by"),
    [
        (WithoutTombstones, PreparedContract.test_an_abort_before_the_prepare_leaves_a_tombstone),
        (WithoutMarkers, PreparedContract.test_every_message_may_come_twice_and_after_a_restart),
        (
            BelievesUnknown,
            lambda _, bench: test_a_branch_ended_manually_is_acknowledged_or_raises_an_alarm(bench, Silent()),
        ),
        (PrunesTooSoon, PreparedContract.test_below_the_floor_records_are_forgotten_and_nothing_new_begins),
    ],
)
async def test_the_contract_catches_a_broken_manager(dsn, monkeypatch, bad, caught_by):
    where = "outlast.participants.postgres.database.PostgresDatabase" if issubclass(bad, PostgresDatabase) else PLACE
    monkeypatch.setattr(where, bad)
    with pytest.raises(AssertionError):
        async with bench_on(dsn) as bench:
            await caught_by(PreparedContract(), bench)


class Silent:
    text = ""
