"""Work that a busy connection has rejected is never silently missing, and tasks that take turns are not refused."""

import asyncio
import select
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from uuid import uuid4

import asyncpg
import pytest
from sqlalchemy import text

from outlast import Refuse
from tests.support.accounts import Account
from tests.support.any_bench import alarms, bench, mariadb_bench, on, postgres_bench, sqlite_bench
from tests.support.roles import PAY, ROLES, registered, run_as
from tests.support.waiting import eventually

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bench", "mariadb_bench", "postgres_bench", "sqlite_bench"]

WITHIN_S = 10
READ = "SELECT * FROM account"
REFUSED = "concurrent_statements", 0


async def outcome(bench, function, role="operation"):
    """The refusal's code, or None, and how many payments were committed."""
    reason = await run_as(bench, role, function)
    return reason and reason.partition(":")[0], 100 - await bench.balance("ann")


async def pay_in_a_session(branch):
    async with branch.session() as session:
        await session.execute(text(PAY))


async def pay_in_a_savepoint(branch):
    async with branch.transaction():
        await branch.execute(PAY)


async def pay_on_the_connection(branch):
    await branch.connection.execute(PAY)


async def pay_with_a_parameter(branch):
    await branch.connection.execute(f"{PAY} AND $1", True)


async def pay_for_a_shared_worker(branch):
    async def job():
        await branch.execute(PAY)

    await asyncio.create_task(job(), context=Context())


WAYS_TO_PAY = [
    pay_in_a_session,
    pay_in_a_savepoint,
    pay_on_the_connection,
    pay_with_a_parameter,
    pay_for_a_shared_worker,
]


async def while_busy(branch, work):
    """Awaits `work` while a query is running, and ignores its exception."""
    await asyncio.gather(branch.connection.execute("SELECT pg_sleep(0.05)"), work, return_exceptions=True)


async def retried(function, *arguments):
    async with asyncio.timeout(WITHIN_S):
        while True:
            with suppress(asyncpg.InterfaceError):
                return await function(*arguments)
            await asyncio.sleep(0.1)


# ----------------------------------------------------------------------------------------------------------- mistakes


@on("postgres")
@pytest.mark.parametrize("return_exceptions", [True, False])
@pytest.mark.parametrize("pay", WAYS_TO_PAY)
async def test_gathered_helpers_are_refused(bench, pay, return_exceptions):
    assert await outcome(bench, pay) == (None, 1)  # the first session of a process also queries the server's settings

    async def function(branch):
        await asyncio.gather(*(pay(branch) for _ in range(3)), return_exceptions=return_exceptions)

    await bench.restart(registered("operation", function))
    vote = await bench.prepare(bench.gid(), op="work")
    assert (vote.reason.partition(":")[0], vote.retryable) == ("concurrent_statements", False)
    assert await bench.balance("ann") == 99


@on("postgres", "mariadb")
async def test_gathered_sessions_fail_every_role(bench):
    async def function(branch):
        await asyncio.gather(*(pay_in_a_session(branch) for _ in range(3)), return_exceptions=True)

    for role in ROLES:
        assert await outcome(bench, function, role) == REFUSED, role


@on("postgres")
async def test_sessions_in_a_task_group_are_refused(bench):
    async def function(branch):
        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                group.create_task(pay_in_a_session(branch))

    assert await outcome(bench, function) == REFUSED


@on("postgres")
async def test_a_plain_function_cannot_gather_sessions_through_a_helper(bench):
    async def helper(branch):
        await asyncio.gather(pay_in_a_session(branch), pay_in_a_session(branch), return_exceptions=True)

    def function(branch):
        branch.run(helper)

    assert await outcome(bench, function) == REFUSED


@on("postgres")
@pytest.mark.parametrize("step", ["execute", "flush", "commit", "rollback", "begin_nested"])
async def test_a_session_that_meets_a_running_statement_is_refused(bench, step):
    async def function(branch):
        with suppress(Exception):
            async with branch.session() as session:
                await session.execute(text(PAY))
                if step == "flush":
                    session.add(Account(name="zoe", balance=1))
                arguments = [text(PAY)] if step == "execute" else []
                await while_busy(branch, getattr(session, step)(*arguments))

    assert await outcome(bench, function) == REFUSED


@on("postgres")
@pytest.mark.parametrize("use", ["statement", "many", "cursor", "copy", "branch"])
async def test_an_object_of_the_driver_that_meets_a_running_statement_is_refused(bench, use):
    async def function(branch):
        await branch.execute(PAY)
        statement, cursor = await branch.prepare(PAY), await branch.connection.cursor(READ)
        uses = {
            "statement": statement.fetch,
            "many": lambda: statement.executemany([()]),
            "cursor": cursor.fetchrow,
            "copy": lambda: branch.connection.copy_records_to_table("account", records=[("zoe", 1)]),
            "branch": lambda: branch.execute(PAY),
        }
        await while_busy(branch, uses[use]())

    assert await outcome(bench, function) == REFUSED


@on("postgres")
async def test_the_same_block_for_another_item_is_no_retry(bench):
    async def add(branch, name):
        async with branch.session() as session:
            session.add(Account(name=name, balance=1))

    async def function(branch):
        await add(branch, "xia")
        await while_busy(branch, add(branch, "yan"))
        await add(branch, "zoe")

    assert await outcome(bench, function) == REFUSED


@on("postgres")
async def test_the_next_block_of_another_task_is_no_retry(bench):
    async def worker(branch):
        for _ in range(3):
            await pay_in_a_session(branch)

    async def function(branch):
        await pay_in_a_session(branch)
        await asyncio.gather(worker(branch), worker(branch), return_exceptions=True)

    assert await outcome(bench, function) == REFUSED


@on("postgres")
async def test_a_retry_that_overwrites_the_update_of_another_task_is_refused(bench):
    loaded, turn = asyncio.Barrier(2), asyncio.Lock()

    async def withdraw(branch, amount):
        async with branch.session() as session:
            account = await session.get(Account, "ann", with_for_update=True)
            await loaded.wait()
            await turn.acquire()
            account.balance -= amount
        turn.release()

    async def function(branch):
        await pay_in_a_session(branch)
        await asyncio.gather(retried(withdraw, branch, 1), retried(withdraw, branch, 10))

    assert await outcome(bench, function) == REFUSED


@on("postgres")
@pytest.mark.parametrize("use", ["connection", "statement"])
async def test_a_task_that_outlives_a_refusal_cannot_write(bench, use):
    refused, tasks = asyncio.Event(), []

    async def pay_later(pay):
        await refused.wait()
        await pay()

    async def function(branch):
        connection, statement = branch.connection, await branch.prepare(PAY)
        pay = statement.fetch if use == "statement" else lambda: connection.execute(PAY)
        tasks.append(asyncio.create_task(pay_later(pay)))
        raise Refuse("poor")

    assert await outcome(bench, function) == ("poor", 0)
    refused.set()
    with pytest.raises(asyncpg.InterfaceError, match="closed"):
        await tasks[0]
    assert await bench.balance("ann") == 100


# --------------------------------------------------------------------------------------------------- correct programs


@on("postgres")
@pytest.mark.parametrize("pay", WAYS_TO_PAY)
async def test_tasks_may_take_turns(bench, caplog, pay):
    async def function(branch):
        lock = asyncio.Lock()

        async def in_turn():
            async with lock:
                await pay(branch)

        await asyncio.gather(in_turn(), in_turn(), in_turn())

    assert await outcome(bench, function) == (None, 3)
    assert not alarms(caplog)


@on("postgres")
async def test_one_session_queues_the_statements_of_several_tasks(bench, caplog):
    async def function(branch):
        async with branch.session() as session:
            await session.execute(text(PAY))
            await asyncio.gather(session.execute(text(PAY)), session.execute(text(PAY)))

    assert await outcome(bench, function) == (None, 3)
    assert not alarms(caplog)


@on("postgres", "sqlite")
async def test_threads_may_use_sessions(bench, caplog):
    def pay(branch):
        with branch.session() as session:
            session.execute(text(PAY))

    def function(branch):
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(pay, [branch] * 9))

    assert await outcome(bench, function) == (None, 9)
    assert not alarms(caplog)


@on("postgres")
@pytest.mark.parametrize("pay", [*WAYS_TO_PAY, "prepared"])
async def test_rejected_work_that_is_retried_only_raises_an_alarm(bench, caplog, pay):
    async def function(branch):
        await pay_in_a_session(branch)
        statement = await branch.prepare(PAY)
        work = (lambda _: statement.fetch()) if pay == "prepared" else pay
        await asyncio.gather(work(branch), work(branch), return_exceptions=True)
        await work(branch)

    assert await outcome(bench, function) == (None, 3)
    [alarm] = alarms(caplog)
    assert "may have lost work, because it used its branch while another statement was running" in alarm


@on("postgres")
@pytest.mark.parametrize("use", ["copy", "prepare", "new argument"])
@pytest.mark.parametrize("is_cached", [False, True])
async def test_other_kinds_of_retry_only_raise_an_alarm(bench, caplog, use, is_cached):
    async def add(connection, name):
        if use == "copy":
            await connection.copy_records_to_table("account", records=[(name, 1)], columns=["name", "balance"])
        elif use == "prepare":
            await (await connection.prepare("INSERT INTO account(name, balance) VALUES ($1, 1)")).fetch(name)
        else:
            await connection.execute(
                "INSERT INTO account(name, balance) VALUES ($1, length($2) / 36)", name, str(uuid4())
            )

    async def function(branch):
        if is_cached:
            await add(branch.connection, "xia")
        await asyncio.gather(add(branch.connection, "yan"), add(branch.connection, "zoe"), return_exceptions=True)
        await add(branch.connection, "zoe")

    assert await outcome(bench, function) == (None, 0)
    assert await bench.balance("zoe") == 1
    assert len(alarms(caplog)) == 1


@on("postgres")
async def test_a_rejected_query_only_raises_an_alarm(bench, caplog):
    async def function(branch):
        await while_busy(branch, branch.connection.fetch(READ))
        await branch.execute(PAY)

    assert await outcome(bench, function) == (None, 1)
    [alarm] = alarms(caplog)
    assert "may have lost work" in alarm


@on("postgres")
async def test_a_refusal_keeps_the_connection_if_no_task_can_reach_it(bench):
    connections, tasks = [], []

    async def function(branch):
        connections.append(branch.driver_connection())
        await pay_in_a_session(branch)
        tasks.append(asyncio.create_task(asyncio.Event().wait()))
        raise Refuse("sold_out")

    assert await outcome(bench, function) == ("sold_out", 0)
    tasks[0].cancel()
    assert not connections[0].is_closed()


@on("postgres")
async def test_a_task_may_retry_its_block_several_times(bench):
    async def pay_at_the_third_attempt(branch):
        for _ in range(2):
            query = asyncio.create_task(branch.connection.execute("SELECT pg_sleep(0.05)"))
            await asyncio.sleep(0)
            with pytest.raises(asyncpg.InterfaceError):
                await pay_in_a_session(branch)
            await query
        await pay_in_a_session(branch)

    async def function(branch):
        await pay_in_a_session(branch)
        await asyncio.create_task(pay_at_the_third_attempt(branch))

    assert await outcome(bench, function) == (None, 2)


@on("postgres")
async def test_the_cleanup_of_a_dropped_generator_may_meet_a_query(bench):
    async def sessions(branch):
        async with branch.session() as session:
            yield session

    async def function(branch):
        await branch.execute(PAY)
        async for _ in sessions(branch):
            break
        await branch.connection.execute(READ)

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
async def test_an_overlap_on_another_connection_is_not_the_branchs(bench, dsn):
    async def function(branch):
        own = await asyncpg.connect(dsn)
        try:
            await asyncio.gather(own.execute(READ), own.execute(READ), return_exceptions=True)
        finally:
            await own.close()
        await branch.execute(PAY)

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
async def test_blocks_that_the_deadline_ends_together_are_too_slow(bench):
    async def wait_in_a_block(branch, lock):
        await lock.acquire()
        async with branch.transaction():
            lock.release()
            await asyncio.Event().wait()

    async def function(branch):
        lock = asyncio.Lock()
        await asyncio.gather(wait_in_a_block(branch, lock), wait_in_a_block(branch, lock))

    await bench.change(work_within_s=0.5, statement_within_s=0.4, lock_within_s=0.3)
    await bench.restart(registered("operation", function))
    vote = await bench.prepare(bench.gid(), op="work")
    assert (vote.reason.partition(":")[0], vote.retryable) == ("too_slow", True)


@on("postgres")
@pytest.mark.parametrize("block", ["transaction", "session"])
@pytest.mark.parametrize("has_noticed", [False, True])
async def test_a_block_whose_session_the_server_ends_at_the_deadline_is_too_slow(bench, block, has_noticed):
    async def function(branch):
        connection = branch.driver_connection()
        async with getattr(branch, block)():
            try:
                await asyncio.Event().wait()
            finally:
                # The server's idle timeout is as long as the deadline, so it wins if the participant is a little late.
                select.select([connection._transport.get_extra_info("socket")], [], [], WITHIN_S)
                if has_noticed:
                    await eventually(connection.is_closed)

    await bench.change(work_within_s=0.5, statement_within_s=0.4, lock_within_s=0.3)
    await bench.restart(registered("operation", function))
    vote = await bench.prepare(bench.gid(), op="work")
    assert (vote.reason.partition(":")[0], vote.retryable) == ("too_slow", True)
