"""The rollback of a block never silently undoes work that the function expects to keep."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing, suppress
from contextvars import Context

import pytest
from sqlalchemy import text

from outlast import Refuse
from outlast.participants.postgres.savepoints import Savepoints
from tests.support.accounts import Account
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import PAY, ROLES, run_as
from tests.support.sqlite_bench import SqliteBench

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench"]

WITHIN_S = 10


@pytest.fixture
async def sqlite_bench(tmp_path):
    bench = SqliteBench(tmp_path)
    await bench.start()
    yield bench
    await bench.stop()


@pytest.fixture
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


def on(*databases):
    return pytest.mark.parametrize("bench", databases, indirect=True)


async def outcome(bench, function, role="operation"):
    """The refusal's code, or None, and how many payments were committed."""
    reason = await run_as(bench, role, function)
    return reason and reason.partition(":")[0], 100 - await bench.balance("ann")


# ------------------------------------------------------------------------------------------------- tasks and threads


async def pay(branch):
    await branch.execute(PAY)


async def pay_on_the_connection(branch):
    await branch.connection.execute(PAY)


async def copy_rows(branch):
    await branch.connection.copy_records_to_table("account", records=[("zoe", 1)], columns=["name", "balance"])


async def pay_in_a_savepoint(branch):
    async with branch.transaction():
        await branch.execute(PAY)


async def pay_in_a_session(branch):
    async with branch.session() as session:
        await session.execute(text(PAY))


async def publish(branch):
    branch.publish("paid", "ann", {})


async def lock(branch):
    await branch.fetch("SELECT * FROM account FOR UPDATE")


async def read(branch):
    await branch.fetch("SELECT * FROM account")


async def update_nothing(branch):
    await branch.execute(f"{PAY} AND false")


async def pay_and_update_nothing(branch):
    await branch.execute(f"{PAY}; {PAY} AND false")


async def pay_and_take_it_back(branch):
    with suppress(LookupError):
        async with branch.transaction():
            await branch.execute(PAY)
            raise LookupError


async def overlap(block, work, error=LookupError):
    """Awaits `work` while another task is in `block`, which then fails with `error`, if any."""
    entered, worked = asyncio.Event(), asyncio.Event()

    async def optional():
        with suppress(LookupError):
            async with block:
                entered.set()
                await worked.wait()
                if error is not None:
                    raise error

    async def required():
        await entered.wait()
        await work
        worked.set()

    await asyncio.gather(optional(), required())


@on("postgres")
@pytest.mark.parametrize("block", ["transaction", "session"])
@pytest.mark.parametrize(
    "work",
    [
        pay,
        pay_on_the_connection,
        copy_rows,
        pay_in_a_savepoint,
        pay_in_a_session,
        pay_and_update_nothing,
        publish,
        lock,
    ],
)
async def test_a_rollback_that_undoes_the_work_of_another_task_is_refused(bench, block, work):
    assert await outcome(bench, lambda branch: overlap(getattr(branch, block)(), work(branch))) == ("work_discarded", 0)


@on("postgres")
async def test_discarded_work_fails_every_role(bench):
    async def function(branch):
        await overlap(branch.transaction(), pay(branch))

    for role in ROLES:
        assert await outcome(bench, function, role) == ("work_discarded", 0), role


@on("postgres")
async def test_a_statement_that_a_session_has_cached_counts_as_work(bench):
    async def function(branch):
        async with branch.session() as session:
            await session.execute(text(PAY))
            await overlap(branch.transaction(), session.execute(text(PAY)))

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres")
@pytest.mark.parametrize(
    ("work", "error", "expected"),
    [
        (read, LookupError, (None, 1)),
        (update_nothing, LookupError, (None, 1)),
        (pay_and_take_it_back, LookupError, (None, 1)),
        (pay, None, (None, 2)),
        (pay, Refuse("poor"), ("poor", 0)),
    ],
)
async def test_tasks_may_overlap_if_nothing_is_lost(bench, work, error, expected):
    async def function(branch):
        await pay(branch)
        await overlap(branch.transaction(), work(branch), error)

    assert await outcome(bench, function) == expected


@on("postgres")
@pytest.mark.parametrize("context", [None, Context()], ids=["subtask", "shared worker"])
@pytest.mark.parametrize("work", [pay, pay_in_a_session])
async def test_a_block_may_roll_back_work_that_it_has_delegated(bench, work, context):
    async def function(branch):
        await pay(branch)
        with suppress(LookupError):
            async with branch.transaction():
                await asyncio.create_task(work(branch), context=context)
                raise LookupError

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
async def test_a_block_may_roll_back_the_work_of_an_older_queue_worker(bench):
    async def worker(branch, queue):
        while True:
            await branch.execute(await queue.get())
            queue.task_done()

    async def function(branch):
        queue = asyncio.Queue()
        task = asyncio.create_task(worker(branch, queue))
        await pay(branch)
        with suppress(LookupError):
            async with branch.transaction():
                queue.put_nowait(PAY)
                await queue.join()
                raise LookupError
        asyncio.get_running_loop().call_soon(task.cancel)

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
@pytest.mark.parametrize(("rolls_back", "expected"), [(True, (None, 1)), (False, ("work_discarded", 0))])
async def test_an_enclosing_block_may_roll_back_the_discarded_work_too(bench, rolls_back, expected):
    async def function(branch):
        with suppress(LookupError):
            async with branch.transaction():
                await overlap(branch.transaction(), pay(branch))
                if rolls_back:
                    raise LookupError
        with suppress(LookupError):
            async with branch.transaction():  # a later rollback does not make up for the loss
                raise LookupError
        await pay(branch)

    assert await outcome(bench, function) == expected


@on("postgres")
async def test_a_write_counts_before_its_task_has_seen_the_result(bench, monkeypatch):
    written, rolled_back = asyncio.Event(), asyncio.Event()
    run = Savepoints.run

    async def run_and_stall(*arguments):
        result = await run(*arguments)
        written.set()
        await rolled_back.wait()
        return result

    async def function(branch):
        monkeypatch.setattr(Savepoints, "run", run_and_stall)
        generator = async_generator_in(branch.transaction())
        await anext(generator)
        payment = asyncio.create_task(pay(branch))
        await written.wait()
        await generator.aclose()
        rolled_back.set()
        await payment

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres")
async def test_a_block_may_continue_in_another_task(bench):
    async def steps(branch):
        with suppress(LookupError):
            async with branch.transaction():
                yield
                await pay(branch)
                raise LookupError

    async def function(branch):
        await pay(branch)
        generator = steps(branch)
        for _ in range(2):
            await asyncio.ensure_future(anext(generator, None))

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
async def test_a_session_may_be_committed_in_a_subtask_and_then_rolled_back(bench):
    async def function(branch):
        async with branch.session() as session:
            await session.execute(text(PAY))
            await asyncio.create_task(session.commit())
            await pay(branch)
            await session.rollback()

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
@pytest.mark.parametrize("block", ["transaction", "session"])
async def test_a_rollback_that_undoes_the_work_of_another_thread_is_refused(bench, block):
    entered, paid = threading.Event(), threading.Event()

    def optional(branch):
        with suppress(LookupError), getattr(branch, block)():
            entered.set()
            assert paid.wait(WITHIN_S)
            raise LookupError

    def function(branch):
        with ThreadPoolExecutor() as pool:
            job = pool.submit(optional, branch)
            assert entered.wait(WITHIN_S)
            branch.execute(PAY)
            paid.set()
            job.result()

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres")
@pytest.mark.parametrize("block", ["transaction", "session"])
async def test_a_thread_may_roll_back_its_own_work_and_that_of_its_jobs(bench, block):
    def optional(branch, run):
        with suppress(LookupError), getattr(branch, block)():
            run(branch.execute, PAY)
            raise LookupError

    def function(branch):
        branch.execute(PAY)
        with ThreadPoolExecutor() as pool:
            pool.submit(optional, branch, lambda method, sql: method(sql)).result()
            optional(branch, lambda method, sql: pool.submit(method, sql).result())

    assert await outcome(bench, function) == (None, 1)


# ------------------------------------------------------------------------------------------------- generators


async def async_generator_in(block):
    async with block as lent:
        yield lent


def generator_in(block):
    with block as lent:
        yield lent


@on("postgres")
@pytest.mark.parametrize("block", ["transaction", "session"])
@pytest.mark.parametrize(
    ("work", "expected"), [(pay, ("work_discarded", 0)), (publish, ("work_discarded", 0)), (read, (None, 1))]
)
async def test_closing_an_async_generator_must_not_lose_work(bench, block, work, expected):
    async def function(branch):
        await pay(branch)
        async with aclosing(async_generator_in(getattr(branch, block)())) as generator:
            async for _ in generator:
                await work(branch)
                break

    assert await outcome(bench, function) == expected


@on("postgres", "mariadb")
async def test_an_async_generator_that_is_left_to_the_event_loop_must_not_lose_work(bench):
    closed = asyncio.Event()

    async def get_session(branch):
        try:
            async with branch.session() as session:
                yield session
        finally:
            closed.set()

    async def function(branch):
        async for session in get_session(branch):
            session.add(Account(name="zoe", balance=1))
            break
        await closed.wait()

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres", "mariadb", "sqlite")
@pytest.mark.parametrize(
    ("use", "expected"),
    [
        (lambda session: session.execute(text(PAY)), ("work_discarded", 0)),
        (lambda session: session.add(Account(name="zoe", balance=1)), ("work_discarded", 0)),
        (lambda session: (session.execute(text(PAY)), session.commit()), (None, 2)),
        (lambda session: session.get(Account, "ann"), (None, 1)),
    ],
    ids=["write", "add", "commit", "read"],
)
async def test_leaving_a_generator_of_sessions_must_not_lose_work(bench, use, expected):
    def function(branch):
        branch.execute(PAY)
        for session in generator_in(branch.session()):
            use(session)
            break

    assert await outcome(bench, function) == expected


@on("postgres", "sqlite")
@pytest.mark.parametrize(("leaves_early", "expected"), [(True, ("work_discarded", 0)), (False, (None, 1))])
async def test_a_generator_keeps_the_work_in_its_savepoint_only_if_it_ends(bench, leaves_early, expected):
    def function(branch):
        for _ in generator_in(branch.transaction()):
            branch.execute(PAY)
            if leaves_early:
                break

    assert await outcome(bench, function) == expected


def closes_its_session(branch):
    with branch.session() as session:
        try:
            yield session
        finally:
            session.close()


def begins_a_transaction(branch):
    with branch.session() as session, session.begin():
        yield session


async def closes_its_async_session(branch):
    async with branch.session() as session:
        try:
            yield session
        finally:
            await session.close()


async def begins_an_async_transaction(branch):
    async with branch.session() as session, session.begin():
        yield session


@on("postgres", "sqlite")
@pytest.mark.parametrize("get_session", [closes_its_session, begins_a_transaction])
@pytest.mark.parametrize("flushes", [False, True])
async def test_the_cleanup_of_a_generator_must_not_lose_work(bench, get_session, flushes):
    def function(branch):
        for session in get_session(branch):
            session.add(Account(name="zoe", balance=1))
            if flushes:
                session.flush()
            break

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres")
@pytest.mark.parametrize("get_session", [closes_its_async_session, begins_an_async_transaction])
@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize(("raises", "expected"), [(False, ("work_discarded", 0)), (True, (None, 1))])
async def test_only_an_exception_may_discard_the_work_in_an_async_generator(
    bench, get_session, flushes, raises, expected
):
    async def function(branch):
        await pay(branch)
        with suppress(LookupError):
            async with aclosing(get_session(branch)) as generator:
                session = await anext(generator)
                session.add(Account(name="zoe", balance=1))
                if flushes:
                    await session.flush()
                if raises:
                    raise LookupError

    assert await outcome(bench, function) == expected


@on("postgres", "sqlite")
async def test_an_exception_may_close_a_generator_and_roll_back_its_work(bench):
    def function(branch):
        branch.execute(PAY)
        with suppress(LookupError), closing(generator_in(branch.session())) as generator:
            next(generator).execute(text(PAY))
            raise LookupError

    assert await outcome(bench, function) == (None, 1)
