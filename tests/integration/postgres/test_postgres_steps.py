"""Steps of sagas on a real PostgreSQL."""

import asyncio
import uuid

import asyncpg
import pytest

from outlast.coordinator.protocol.messages import Pending, Prepared, Refused
from outlast.participants.manager import Unavailable
from outlast.participants.postgres.dialect import dialect
from outlast.participants.postgres.local_transactions import PostgresTransactions
from outlast.participants.prepared.branch_rows import KeyTaken
from outlast.participants.prepared.database import Misconfigured
from outlast.participants.prepared.step_database import StepDatabase
from outlast.participants.rules.step import StepState
from tests.support.database_folders import new_postgres
from tests.support.migration_contract import MigrationContract
from tests.support.postgres_bench import (
    UPDATE,
    PostgresBench,
    bench_on,
    breaking_before,
)
from tests.support.prepared_contract import acked
from tests.support.step_contract import (
    ServedStepContract,
    another,
    branches_and_steps_add_up,
    do,
    done,
    known_after_a_broken_commit,
    undo,
)
from tests.support.world import eventually

pytest_plugins = ["tests.support.postgres"]

PAY_ONE = "UPDATE account SET balance = balance - 1"

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


@pytest.fixture
async def bench(dsn):
    async with bench_on(dsn, lock_within_s=1.0) as bench:
        yield bench


class TestPostgresSteps(ServedStepContract):
    pass


# ------------------------------------------------------------------------------------------------ what operations do


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
async def test_an_operation_may_set_its_isolation_level(bench, isolation):
    gid = bench.gid()
    first = f"SET TRANSACTION ISOLATION LEVEL {isolation}"
    assert await do(bench, gid, op="sql", statements=[first, UPDATE]) == done(gid, None)
    assert await do(bench, gid, op="sql", statements=[first, UPDATE]) == done(gid, None)
    by_name = f"SET LOCAL transaction_isolation = '{isolation.lower()}'"
    for other in (f"{first} -- no phantoms", f"{first}; -- no phantoms", by_name):
        assert await do(bench, gid := bench.gid(), op="sql", statements=[other, UPDATE]) == done(gid, None)
    assert await bench.balance("ann") == 0
    if isolation != "READ COMMITTED":
        answer = await do(bench, bench.gid(), op="sql", statements=[UPDATE, first])
        assert isinstance(answer, Refused), "it comes too late, as in any transaction"
    answer = await do(bench, bench.gid(), op="sql", statements=[f"{first}, READ ONLY", "SELECT 1"])
    assert answer.reason.startswith("not_allowed: Outlast stores a record in this transaction")


async def test_an_operation_that_sets_its_isolation_level_is_still_idempotent(bench):
    statements = ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "UPDATE account SET balance = balance - 1"]
    async with another(bench) as other:
        for number in range(1, 11):
            gid = bench.gid()

            async def answered(on, gid=gid):
                answer = await do(bench, gid, on=on, op="sql", statements=statements)
                return await answered(on) if isinstance(answer, Pending) else answer

            answers = await asyncio.gather(answered(None), answered(other), answered(other))
            assert answers == [done(gid, None)] * 3
            assert await bench.balance("ann") == 100 - number


async def test_compensations_waiting_for_steps_running_elsewhere_do_not_block_commits(bench):
    async def at_least(count, what):
        return await bench.other.fetchval(f"SELECT count(*) >= {count} FROM pg_stat_activity WHERE {what}")

    await bench.change(lock_within_s=40.0, statement_within_s=45.0, work_within_s=50.0, prune_every_s=50.0)
    async with another(bench) as other:
        prepared = bench.gid()
        assert isinstance(await bench.prepare(prepared), Prepared)
        gids = [bench.gid() for _ in range(30)]
        await bench.sql("SELECT pg_advisory_lock(7)")  # the steps run until the test releases it
        wait = ["SELECT pg_advisory_xact_lock_shared(7)"]
        doing = [asyncio.create_task(do(bench, gid, on=other, op="sql", statements=wait)) for gid in gids]
        await eventually(lambda: at_least(len(gids), "wait_event = 'advisory'"), "all steps are at work")
        undoing = [asyncio.create_task(undo(bench, gid)) for gid in gids]
        half = bench.settings.finish_connections // 2
        await eventually(lambda: at_least(len(gids) + half, "wait_event_type = 'Lock'"), "undos wait for them")
        assert await bench.commit(prepared) == acked(prepared)
        assert not any(task.done() for task in undoing)
        await bench.sql("SELECT pg_advisory_unlock(7)")
        await asyncio.gather(*doing, *undoing)


async def test_session_state_of_a_step_does_not_reach_the_next_step(dsn):
    """Not even what no prepared transaction may have."""
    statements = [
        "CREATE TEMP TABLE account(name text, balance int)",
        "LISTEN news",
        "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
        "SET search_path TO nowhere, public",
        "SET default_transaction_read_only TO on",
        "SET synchronous_commit TO off",
        "SET LOCAL application_name TO 'outlast:shop-9-9:b'",
    ]
    stays = ["PREPARE mine AS SELECT 1", "SELECT pg_advisory_lock(7)"]
    async with bench_on(dsn, work_connections=1) as bench:
        for _ in range(2):
            gid = bench.gid()
            assert await do(bench, gid, op="sql", statements=[*statements[:-1], *stays]) == done(gid, None)
            for last in ("SELECT 1", f"INSERT INTO account VALUES ('{gid}', 0)", "SELECT 1 / 0"):
                await bench.prepare(bench.gid(), op="sql", statements=[*stays, last])
                assert await bench.sql("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'") == [], last
        gid = bench.gid()
        assert await do(bench, gid) == done(gid)
        assert await bench.balance("ann") == 90


async def test_a_connection_that_lacks_our_statements_is_replaced(dsn):
    secretly = "DO $$ BEGIN EXECUTE 'DEALL' || 'OCATE ALL'; END $$"
    async with bench_on(dsn, work_connections=1) as bench:
        for _ in range(2):
            assert await do(bench, gid := bench.gid(), op="sql", statements=[secretly]) == done(gid, None)
            gid = bench.gid()
            assert await do(bench, gid, op="sql", statements=["SELECT 1"]) == Pending(
                gid=gid, branch="b", reason="connection_lost"
            )
            assert await do(bench, gid, op="sql", statements=["SELECT 1"]) == done(gid, None)


async def test_a_compensation_sees_changes_made_by_another_participant(bench):
    async with another(bench) as other:
        assert await do(bench, gid := bench.gid()) == done(gid)
        for on in (other, None, None):
            assert await undo(bench, gid, on=on) == acked(gid)
        assert await bench.balance("ann") == 100


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK", "COMMIT; BEGIN"])
async def test_an_operation_that_ends_its_transaction_is_detected_and_not_retried(bench, caplog, end):
    gid, pay = bench.gid(), "UPDATE account SET balance = balance - 1"
    for _ in range(2):
        answer = await do(bench, gid, op="sql", statements=[pay, end])
        assert isinstance(answer, Refused)
        assert answer.reason.startswith("transaction_ended")
    assert "ALARM" in caplog.text
    assert await bench.balance("ann") == (99 if "COMMIT" in end else 100)


@pytest.mark.parametrize("op", ["sql", "session_sql", "sync_session_sql"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([PAY_ONE, "ROLLBACK"], []),
        (["ROLLBACK"], ["SAVEPOINT later"]),
        (["ROLLBACK"], []),
        (["COMMIT"], []),
        (["ROLLBACK", "BEGIN"], ["COMMIT"]),
        (["ROLLBACK"], ["BEGIN"]),
    ],
)
async def test_a_retry_step_that_ends_its_transaction_does_not_repeat_its_writes(bench, op, before, after):
    gid, statements = bench.gid(), [*before, PAY_ONE, *after]
    async with another(bench) as other:
        for on in (None, None, other):
            answer = await do(bench, gid, kind="retry", on=on, op=op, statements=statements)
            assert answer.reason.startswith("transaction_ended")
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize("op", ["sql", "session_sql", "sync_session_sql"])
@pytest.mark.parametrize("afterwards", [[], ["SELECT 1"], ["BEGIN", UPDATE], [UPDATE, "SELECT 1 / 0"]])
async def test_a_retry_step_that_rolls_back_is_retried_if_it_commits_nothing_or_raises(bench, op, afterwards):
    gid = bench.gid()
    answer = await do(bench, gid, kind="retry", op=op, statements=[UPDATE, "ROLLBACK", *afterwards])
    assert isinstance(answer, Pending)
    assert await do(bench, gid, kind="retry", op="sql", statements=["SELECT 1"]) == done(gid, None)


async def test_a_retry_step_that_rolls_back_and_raises_in_a_session_is_retried(bench):
    gid = bench.gid()
    answer = await do(bench, gid, kind="retry", op="sync_session_sql", statements=["ROLLBACK", UPDATE, "raise"])
    assert isinstance(answer, Pending)
    assert await do(bench, gid, kind="retry", op="sql", statements=["SELECT 1"]) == done(gid, None)


@pytest.mark.parametrize(
    "ends",
    [
        ["CALL pay_back()", "COMMIT"],
        ["ROLLBACK", "CALL pay_back()"],
        ["ROLLBACK", "CALL pay_back()", "SELECT 1 / 0"],
    ],
)
async def test_an_undo_that_ends_its_transaction_is_not_repeated_for_ever(bench, ends):
    gid = bench.gid()
    statements = ["UPDATE account SET balance = balance - 1"]
    assert await do(bench, gid, op="sql", statements=statements) == done(gid, None)
    await bench.sql(
        "CREATE OR REPLACE PROCEDURE pay_back() LANGUAGE plpgsql AS"
        " $$BEGIN UPDATE account SET balance = balance + 1; END$$"
    )
    other = bench.gid()
    assert await do(bench, other, op="twice", statements=ends) == done(other, None)
    for _ in range(3):
        answer = await undo(bench, other)
        assert isinstance(answer, Pending)
        assert answer.reason.startswith("transaction_ended")
    assert await bench.balance("ann") == 100, "one was paid, and one was paid back"


# ------------------------------------------------------------------------------------------------ servers and rights


async def test_steps_need_no_prepared_transactions(caplog):
    server = new_postgres(settings={"max_prepared_transactions": "0"})
    try:
        await server.start()
        async with bench_on(server.dsn()) as bench:
            assert "max_prepared_transactions is 0" in caplog.text
            gid = bench.gid()
            assert await do(bench, gid) == done(gid)
            assert await undo(bench, gid) == acked(gid)
            answer = await bench.prepare(bench.gid())
            assert answer.reason.startswith("prepared_transactions_are_off")
    finally:
        await server.kill()
        server.remove()


async def test_one_error_names_every_table_that_needs_a_grant(dsn, postgres):
    plain = f"user_{uuid.uuid4().hex[:8]}"
    async with bench_on(dsn) as owner:
        await owner.sql(f"CREATE USER {plain}")
        await owner.sql(f"GRANT USAGE ON SCHEMA public TO {plain}")
        await owner.sql(f"GRANT ALL ON account TO {plain}")
        bench = PostgresBench(postgres.dsn("test", user=plain))
        bench.other = owner.other
        with pytest.raises(Misconfigured, match="lacks privileges") as caught:
            await bench.start()
        await owner.sql(str(caught.value).partition("lacks privileges: ")[2])
        await bench.start()
        gid = bench.gid()
        assert await do(bench, gid) == done(gid, b'{"left":90}')
        await bench.stop()


async def test_without_the_right_to_create_tables_steps_wait_and_2pc_still_works(dsn, postgres):
    plain = f"user_{uuid.uuid4().hex[:8]}"
    async with bench_on(dsn) as owner:
        await owner.sql(f"CREATE USER {plain}")
        await owner.sql("DROP TABLE outlast_step, outlast_sagas")
        await owner.sql(f"GRANT USAGE ON SCHEMA public TO {plain}")
        await owner.sql(f"GRANT ALL ON account, outlast_branches, outlast_horizons TO {plain}")
        bench = PostgresBench(postgres.dsn("test", user=plain))
        bench.other = owner.other
        await bench.start()
        gid = bench.gid()
        assert isinstance(await bench.prepare(gid), Prepared)
        assert await bench.commit(gid) == acked(gid)
        gid = bench.gid()
        answer = await do(bench, gid)
        assert isinstance(answer, Pending)
        assert answer.reason.startswith("no_tables: ")
        assert f'GRANT USAGE, CREATE ON SCHEMA "public" TO {plain}' in answer.reason
        assert tuple(await bench.manager.known_steps([gid])) == ((), ())
        await owner.sql(f'GRANT USAGE, CREATE ON SCHEMA "public" TO {plain}')
        assert await do(bench, gid) == done(gid, b'{"left":80}')
        await owner.sql("ALTER TABLE outlast_step OWNER TO CURRENT_USER")
        await bench.restart()
        with pytest.raises(Unavailable, match="GRANT"):  # "none was done" would be wrong
            await bench.manager.known_steps([gid])
        await bench.stop()


@pytest.mark.parametrize("reaches", [True, False])
async def test_a_connection_lost_during_the_commit_leaves_the_outcome_unknown_until_a_lookup(dsn, reaches):
    async with breaking_before(dsn) as (breaking, through), bench_on(dsn, through=through) as bench:
        await known_after_a_broken_commit(bench, breaking, reaches=reaches)


async def test_branches_and_steps_on_the_same_rows_outlive_kill_9_of_the_server(bench, postgres):
    async def restarts():
        await postgres.kill()
        await postgres.start()
        bench.other = await asyncpg.connect(bench.dsn)

    await branches_and_steps_add_up(bench, restarts)


# ------------------------------------------------------------------------------------------------ known-bad variants


class TakesNoRow(PostgresTransactions):
    """Its row is another transaction's."""

    async def run(self, key, expires_s, take, work, *, ends=False):
        return await super().run(key, expires_s, "SELECT 1", work, ends=ends)


class StoresLater(StepDatabase):
    async def work(self, gid, branch, stored, work, expires_s, *, meanwhile):
        record = await super().work(gid, branch, stored, work, expires_s, meanwhile=meanwhile)
        await self.keep(gid, branch, stored, record)
        return record


class LeavesNoTombstone(StepDatabase):
    async def keep(self, gid, branch, stored, record):
        if record.state is not StepState.UNDONE:
            await super().keep(gid, branch, stored, record)


def does_not_ask_who_has_ended(schema):
    return dialect(schema)._replace(is_open="{}::bigint IS NOT NULL")


class BelievesInUndoing(PostgresTransactions):
    """Takes a step's row without a look at its state."""

    async def run(self, key, expires_s, take, work, *, ends=False):
        return await super().run(key, expires_s, take.partition(" AND state = ")[0], work, ends=ends)


STEPS, TRANSACTIONS = "prepared.database.StepDatabase", "postgres.database.PostgresTransactions"


@pytest.mark.parametrize(
    ("bad", "caught_by"),
    [
        (
            {STEPS: StoresLater, TRANSACTIONS: TakesNoRow},
            ServedStepContract.test_two_participants_of_one_database_do_and_undo_it_once,
        ),
        ({STEPS: LeavesNoTombstone}, ServedStepContract.test_an_undo_that_comes_first_keeps_the_step_from_being_done),
        (
            {"postgres.database.dialect": does_not_ask_who_has_ended},
            ServedStepContract.test_steps_of_ended_sagas_are_forgotten_and_never_done_again,
        ),
        (
            {TRANSACTIONS: BelievesInUndoing},
            ServedStepContract.test_two_participants_of_one_database_do_and_undo_it_once,
        ),
    ],
)
async def test_the_contract_catches_a_broken_manager(dsn, monkeypatch, bad, caught_by):
    for name, part in bad.items():
        monkeypatch.setattr(f"outlast.participants.{name}", part)
    async with bench_on(dsn) as bench:
        with pytest.raises((AssertionError, KeyTaken)):
            await caught_by(ServedStepContract(), bench)


class TestPostgresMigrations(MigrationContract):
    @pytest.fixture
    def url(self, bench):
        return bench.dsn.replace("postgresql:", "postgresql+asyncpg:")
