"""A refusal names the holder of a lock in PostgreSQL, for kinds of locks other than those on changed rows."""

import asyncio
import re
import uuid

import asyncpg
import pytest

from outlast.coordinator.protocol.messages import Prepared
from outlast.participants.postgres import holders
from outlast.participants.prepared import lock_watch
from tests.support.postgres_bench import UPDATE, PostgresBench, bench_on
from tests.support.prepared_contract import observed_lock_wait

pytest_plugins = ["tests.support.postgres"]

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

INSERT = "INSERT INTO account VALUES ('dee', 1)"


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """A busy machine changes nothing."""
    monkeypatch.setattr(lock_watch, "_GUESS_WITHIN_S", 10.0)


@pytest.fixture
async def bench(dsn):
    async with bench_on(
        dsn, lock_within_s=2.0, statement_within_s=10.0, work_within_s=12.0, prune_every_s=15.0
    ) as bench:
        yield bench


async def refused(bench, statement, *, can_observe=True):
    def attempt():
        return bench.prepare(bench.gid(), op="sql", statements=[statement])

    answer = await (observed_lock_wait(attempt) if can_observe else attempt())
    return re.sub(r"[0-9.]+ s ago", "N s ago", answer.reason)


async def test_a_refusal_names_the_branch_that_inserted_the_same_key(bench):
    holder = bench.gid()
    assert isinstance(await bench.prepare(holder, op="sql", statements=[INSERT]), Prepared)
    assert await refused(bench, INSERT) == f"locked: held by transaction {holder} (branch b), prepared N s ago"


async def test_a_refusal_names_the_session_queued_first_for_a_table_lock(bench):
    """An ALTER TABLE waits for one prepared branch, and everybody else for the ALTER TABLE."""
    holder = bench.gid()
    await bench.prepare(holder, op="pay", account="bob", amount=1)
    other = await asyncpg.connect(bench.dsn)
    altering = asyncio.create_task(other.execute("ALTER TABLE account ADD COLUMN more int"))
    await bench.until_waiting_for_locks(1)
    who = f"a connection that is not Outlast's (pid {other.get_server_pid()}, user outlast)"
    assert await refused(bench, UPDATE) == f"locked: account: held by {who}, whose transaction began N s ago"
    await bench.commit(holder)
    await altering
    await other.close()


async def test_a_refusal_names_the_holder_of_a_row_and_not_those_queued_for_it(bench):
    """The second session in the queue has the oldest transaction, and waits only for the first one."""
    holder = bench.gid()
    await bench.prepare(holder)
    first, second = await asyncpg.connect(bench.dsn), await asyncpg.connect(bench.dsn)
    await second.execute("BEGIN")
    queued = []
    for session in (first, second):
        # Either session can get the row first, so each must release it without waiting for the test.
        queued.append(asyncio.create_task(session.execute(f"{UPDATE}; COMMIT")))
        await bench.until_waiting_for_locks(len(queued))
    text = await refused(bench, UPDATE)
    await bench.commit(holder)
    await queued[0]
    await queued[1]
    await first.close()
    await second.close()
    assert text == f"locked: account: held by transaction {holder} (branch b), prepared N s ago"


class WithoutWaitsOf:
    """A connection that sees the locks as they are when a backend has stopped waiting, but has not yet rolled back."""

    def __init__(self, connection, pid):
        self.connection, self.pid = connection, pid

    async def rows(self, statement, arguments):
        return [row for row in await self.connection.fetch(statement, *arguments) if row["pid"] != self.pid]


async def test_a_waiter_that_has_just_timed_out_is_not_taken_for_the_holder(bench):
    holder = bench.gid()
    await bench.prepare(holder)
    sessions, queued = [await asyncpg.connect(bench.dsn), await asyncpg.connect(bench.dsn)], []
    for session in sessions:
        queued.append(asyncio.create_task(session.execute(UPDATE)))
        await bench.until_waiting_for_locks(len(queued))
    first, second = (session.get_server_pid() for session in sessions)
    before = await holders.waits(WithoutWaitsOf(bench.other, None), [second], lambda _: None)
    during = await holders.waits(WithoutWaitsOf(bench.other, first), [second], lambda _: None)
    await bench.commit(holder)
    for session, task in zip(sessions, queued, strict=True):
        await task
        await session.close()
    assert before[second].holder.branch == (holder, "b")
    assert during == {}


async def test_a_refusal_names_the_prepared_branch_that_locked_the_table(bench):
    holder, name = bench.gid(), f"foreign {uuid.uuid4().hex}"
    await bench.prepare(holder, op="sql", statements=["LOCK TABLE entry IN EXCLUSIVE MODE", UPDATE])
    insert = "INSERT INTO entry VALUES (1, 'cy')"
    assert await refused(bench, insert) == f"locked: entry: held by transaction {holder} (branch b), prepared N s ago"
    await bench.commit(holder)
    await bench.other.execute(f"BEGIN; {UPDATE}; PREPARE TRANSACTION '{name}'")
    named = f"locked: account: held by '{name}', which is not Outlast's, prepared N s ago"
    assert await refused(bench, UPDATE) == named
    await bench.other.execute(f"ROLLBACK PREPARED '{name}'")


async def test_a_nowait_refusal_names_the_most_likely_holder(bench):
    select = "SELECT * FROM account WHERE name = 'ann' FOR UPDATE NOWAIT"
    async with bench.stranger_pays("ann"):
        assert await refused(bench, select, can_observe=False) == "locked"
        holder = bench.gid()
        await bench.prepare(holder, op="pay", account="bob", amount=1)
        likely = f"transaction {holder} (branch b), prepared N s ago"
        assert await refused(bench, select, can_observe=False) == f"locked: may be held by {likely}"
        assert [each.holder.sure for each in bench.manager.blockers()] == [False, False]


async def test_an_unprivileged_participant_sees_the_holder_but_not_its_age(postgres, dsn):
    plain = f"user_{uuid.uuid4().hex[:8]}"
    async with bench_on(dsn) as owner:
        await owner.other.execute(
            f"CREATE USER {plain}; GRANT USAGE ON SCHEMA public TO {plain}; GRANT ALL ON account TO {plain};"
            f" GRANT ALL ON outlast_branches, outlast_horizons TO {plain}"
        )
        bench = PostgresBench(postgres.dsn("test", user=plain), lock_within_s=1.0)
        await bench.start()
        async with owner.stranger_pays("bob"):
            update = UPDATE.replace("ann", "bob")
            assert re.fullmatch(
                r"locked: account: held by a connection that is not Outlast's \(pid \d+, user outlast\)",
                await refused(bench, update),
            )
        holder = bench.gid()
        await bench.prepare(holder)
        named = f"locked: account: held by transaction {holder} (branch b), prepared N s ago"
        assert await refused(bench, UPDATE) == named
        await bench.commit(holder)
        await bench.stop()


async def test_a_refusal_names_a_holder_that_is_still_running(bench):
    await bench.change(statement_within_s=200.0, work_within_s=210.0, prune_every_s=210.0)  # outlasts the retries
    begun = asyncio.create_task(bench.prepare(bench.gid(), op="sql", statements=[UPDATE, "SELECT pg_sleep(200)"]))
    await bench.until_active("pg_sleep")
    text = await refused(bench, UPDATE)
    assert re.fullmatch(
        r"locked: account: held by transaction shop-1-\d+ \(branch b\), still running, started N s ago", text
    )
    await bench.other.execute(
        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query LIKE '%pg_sleep%' AND pid <> pg_backend_pid()"
    )
    await begun
