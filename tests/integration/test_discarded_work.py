"""The rollback of a block never silently undoes work that the function expects to keep."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing, suppress
from contextvars import Context, copy_context

import asyncpg
import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from outlast import Refuse
from outlast.participants.calls import dropped_generators, running
from outlast.participants.postgres.savepoints import Savepoints
from tests.support.accounts import Account
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import PAY, ROLES, run_as
from tests.support.sqlite_bench import bench as sqlite_bench
from tests.support.waiting import eventually

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench", "sqlite_bench"]

WITHIN_S = 10
DUPLICATE = "INSERT INTO account (name, balance) VALUES ('ann', 1)"


@pytest.fixture
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


def on(*databases):
    return pytest.mark.parametrize("bench", databases, indirect=True)


async def outcome(bench, function, role="operation"):
    """The refusal's code, or None, and how many payments were committed."""
    reason = await run_as(bench, role, function)
    return reason and reason.partition(":")[0], 100 - await bench.balance("ann")


@pytest.fixture
def alarms(caplog, monkeypatch):
    """Returns the alarms that have been logged so far."""
    monkeypatch.setattr(running, "_alarmed_s", {})
    return lambda: [each for each in caplog.messages if each.startswith("ALARM")]


# ------------------------------------------------------------------------------------------------- tasks and threads


async def pay(branch):
    await branch.execute(PAY)


async def pay_on_the_connection(branch):
    await branch.connection.execute(PAY)


async def pay_by_keyword(branch):
    await branch.execute(query=PAY)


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


async def lock_in_a_session(branch):
    async with branch.session() as session:
        await session.get(Account, "ann", with_for_update=True)


async def call_a_function(branch):
    await branch.fetchval("SELECT lower('A')")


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
        pay_by_keyword,
    ],
)
async def test_a_rollback_that_undoes_the_work_of_another_task_is_refused(bench, block, work):
    assert await outcome(bench, lambda branch: overlap(getattr(branch, block)(), work(branch))) == ("work_discarded", 0)


@on("postgres")
@pytest.mark.parametrize("work", [lock, lock_in_a_session, call_a_function])
async def test_a_rollback_that_may_have_undone_no_write_only_raises_an_alarm(bench, alarms, work):
    async def function(branch):
        await overlap(branch.transaction(), work(branch))
        await pay(branch)

    with running.recorded_alarms() as rehearsal_failures:
        assert await outcome(bench, function) == (None, 1)
    [alarm] = alarms()
    assert "may have lost work, because it rolled back a branch.transaction() block" in alarm
    assert not rehearsal_failures


@on("postgres")
async def test_a_lost_lock_does_not_hide_a_lost_write(bench, alarms):
    async def lock_and_pay(branch):
        for work in (lock, pay, lock):
            await work(branch)

    assert await outcome(bench, lambda b: overlap(b.transaction(), lock_and_pay(b))) == ("work_discarded", 0)
    assert not alarms()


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
async def test_tasks_may_overlap_if_nothing_is_lost(bench, alarms, work, error, expected):
    async def function(branch):
        await pay(branch)
        await overlap(branch.transaction(), work(branch), error)

    assert await outcome(bench, function) == expected
    assert not alarms()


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
        async with aclosing(async_generator_in(branch.transaction())) as generator:
            await anext(generator)
            payment = asyncio.create_task(pay(branch))
            await written.wait()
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
        async with branch.session(AsyncSession) as session:
            await session.execute(text(PAY))
            await asyncio.create_task(session.commit())
            await pay(branch)
            await session.rollback()

    assert await outcome(bench, function) == (None, 1)


class PoolWithContext(ThreadPoolExecutor):
    """Gives each job a copy of the caller's context, as `asyncio.to_thread` does."""

    def submit(self, function, /, *arguments):
        return super().submit(copy_context().run, function, *arguments)


@on("postgres", "sqlite")
@pytest.mark.parametrize("block", ["transaction", "session"])
@pytest.mark.parametrize("payer", ["function", "job", "job with a block"])
@pytest.mark.parametrize("pool_class", [ThreadPoolExecutor, PoolWithContext])
async def test_a_rollback_that_undoes_the_work_of_another_thread_is_refused(bench, block, payer, pool_class):
    entered, paid = threading.Event(), threading.Event()

    def optional(branch):
        with suppress(LookupError), getattr(branch, block)():
            entered.set()
            assert paid.wait(WITHIN_S)
            raise LookupError

    def pay_in_a_block(branch):
        with getattr(branch, block)():
            branch.execute(PAY)

    def function(branch):
        with pool_class() as pool:
            job = pool.submit(optional, branch)
            assert entered.wait(WITHIN_S)
            if payer == "function":
                branch.execute(PAY)
            elif payer == "job":
                pool.submit(branch.execute, PAY).result()
            else:
                pool.submit(pay_in_a_block, branch).result()
            paid.set()
            job.result()

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres", "sqlite")
@pytest.mark.parametrize("block", ["transaction", "session"])
@pytest.mark.parametrize("pool_class", [ThreadPoolExecutor, PoolWithContext])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_rollback_that_undoes_the_work_of_an_earlier_job_is_refused(bench, block, pool_class, is_nested):
    entered = threading.Event()

    def function(branch):
        def pay():
            assert entered.wait(WITHIN_S)
            return pool.submit(branch.execute, PAY).result() if is_nested else branch.execute(PAY)

        with pool_class(2) as pool:
            job = pool.submit(pay)
            with suppress(LookupError), getattr(branch, block)():
                entered.set()
                job.result()
                raise LookupError

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres", "sqlite")
@pytest.mark.parametrize("block", ["transaction", "session"])
@pytest.mark.parametrize("pool_class", [ThreadPoolExecutor, PoolWithContext])
async def test_a_job_may_roll_back_the_jobs_that_it_submits_in_its_block(bench, block, pool_class):
    def function(branch):
        def optional():
            with suppress(LookupError), getattr(branch, block)():
                pool.submit(branch.execute, PAY).result()
                raise LookupError

        with pool_class(2) as pool:
            pool.submit(optional).result()

    assert await outcome(bench, function) == (None, 0)


@on("postgres", "sqlite")
async def test_a_block_may_move_from_one_job_to_the_next(bench):
    def function(branch):
        block = branch.transaction()
        for step in ([block.__enter__], [branch.execute, PAY], [block.__exit__, LookupError, LookupError(), None]):
            with PoolWithContext(1) as pool:
                pool.submit(*step).result()

    assert await outcome(bench, function) == (None, 0)


@on("postgres", "sqlite")
async def test_a_job_with_its_own_event_loop_cannot_undo_the_work_of_another_job(bench):
    entered, paid = threading.Event(), threading.Event()

    async def optional(branch):
        with suppress(LookupError), branch.transaction():
            entered.set()
            assert paid.wait(WITHIN_S)
            raise LookupError

    def function(branch):
        with PoolWithContext() as pool:
            pool.submit(lambda: asyncio.run(optional(branch)))
            assert entered.wait(WITHIN_S)
            pool.submit(branch.execute, PAY).result()
            paid.set()

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres", "sqlite")
async def test_an_outer_block_may_roll_back_the_job_that_an_inner_block_has_undone(bench):
    entered = threading.Event()

    def function(branch):
        def pay():
            assert entered.wait(WITHIN_S)
            branch.execute(PAY)

        with suppress(LookupError), branch.transaction(), ThreadPoolExecutor() as pool:
            job = pool.submit(pay)
            with branch.transaction():
                entered.set()
                job.result()
                raise LookupError

    assert await outcome(bench, function) == (None, 0)


@on("postgres", "sqlite")
@pytest.mark.parametrize("block", ["transaction", "session"])
@pytest.mark.parametrize("pool_class", [ThreadPoolExecutor, PoolWithContext])
async def test_a_thread_may_roll_back_its_own_work_and_that_of_its_jobs(bench, block, pool_class):
    def optional(branch, run):
        with suppress(LookupError), getattr(branch, block)():
            run(branch.execute, PAY)
            raise LookupError

    def function(branch):
        branch.execute(PAY)
        with pool_class() as pool:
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


async def get_session(branch, closed):
    try:
        async with branch.session() as session:
            yield session
    finally:
        closed.set()


async def closes_its_async_session(branch):
    async with branch.session() as session:
        try:
            yield session
        finally:
            await session.close()


async def forward(generator):
    async for each in generator:
        yield each


async def add(session):
    session.add(Account(name="zoe", balance=1))


async def write(session):
    await session.execute(text(PAY))


async def breaks(sessions, use):
    async for session in sessions():
        await use(session)
        break


async def returns(sessions, use):
    async for session in sessions():
        await use(session)
        return


async def breaks_out_of_a_wrapper(sessions, use):
    await breaks(lambda: forward(sessions()), use)


async def closes_a_wrapper(sessions, use):
    async with aclosing(forward(sessions())) as generator:
        await use(await anext(generator))


async def raises(sessions, use):
    with suppress(LookupError):
        async for session in sessions():
            await use(session)
            raise LookupError


async def calls_a_helper_that_raises(sessions, use):
    async def helper(session):
        await use(session)
        raise LookupError

    with suppress(LookupError):
        async for session in forward(sessions()):
            await helper(session)


async def raises_and_closes(sessions, use):
    generator = sessions()
    try:
        await use(await anext(generator))
        raise LookupError
    except LookupError:
        await generator.aclose()


def using_a_generator(loop, use):
    """An operation that pays once, and then runs `loop` over a generator that is closed before its end."""

    async def function(branch):
        closed = asyncio.Event()
        await pay(branch)
        await loop(lambda: get_session(branch, closed), use)
        await closed.wait()

    return function


@on("postgres", "mariadb")
@pytest.mark.parametrize("loop", [breaks, returns, breaks_out_of_a_wrapper, closes_a_wrapper])
@pytest.mark.parametrize("use", [add, write])
async def test_leaving_an_async_generator_must_not_lose_work(bench, loop, use):
    assert await outcome(bench, using_a_generator(loop, use)) == ("work_discarded", 0)


@pytest.mark.parametrize(
    ("bench", "use"),
    [("postgres", add), ("postgres", write), ("mariadb", add)],  # MariaDB cannot roll back a write on its own
    indirect=["bench"],
)
@pytest.mark.parametrize("loop", [raises, calls_a_helper_that_raises, raises_and_closes])
async def test_an_exception_may_roll_back_an_async_generator_as_in_earlier_releases(bench, alarms, loop, use):
    assert await outcome(bench, using_a_generator(loop, use)) == (None, 1)
    [alarm] = alarms()
    assert "may have lost work, because it closed a generator" in alarm


async def look(session):
    await session.get(Account, "ann")


async def add_and_commit(session):
    await add(session)
    await session.commit()


async def keeps_it_in_a_variable(sessions, use):
    generator = sessions()
    await use(await anext(generator))


async def nothing(_branch):
    pass


@on("postgres", "mariadb")
@pytest.mark.parametrize(("then", "later"), [(nothing, 0), (pay, 1), (pay_in_a_session, 1)])
@pytest.mark.parametrize(
    ("loop", "use", "payments"),
    [
        (returns, look, 1),
        (returns, write, 2),
        (breaks, write, 2),
        (breaks_out_of_a_wrapper, write, 2),
        (keeps_it_in_a_variable, look, 1),
        (keeps_it_in_a_variable, add_and_commit, 1),
    ],
)
async def test_a_function_may_go_on_before_its_generator_is_closed(bench, alarms, loop, use, payments, then, later):
    async def function(branch):
        await pay(branch)
        await loop(lambda: async_generator_in(branch.session()), use)
        await then(branch)

    assert await outcome(bench, function) == (None, payments + later)
    assert ["its code after the yield did not run" in each for each in alarms()] == [True] * (use is write)


@on("postgres")
@pytest.mark.parametrize(
    ("loop", "get_session", "use"),
    [
        (returns, lambda branch: async_generator_in(branch.session()), add),
        (raises, lambda branch: async_generator_in(branch.session()), write),
        (returns, closes_its_async_session, write),
    ],
    ids=["unflushed", "exception", "explicit close"],
)
async def test_going_on_does_not_keep_work_that_may_be_incomplete_or_unwanted(bench, loop, get_session, use):
    assert await outcome(bench, lambda branch: loop(lambda: get_session(branch), use)) == ("work_discarded", 0)


@on("postgres")
@pytest.mark.parametrize(("writes_first", "expected"), [(False, (None, 1)), (True, ("work_discarded", 0))])
async def test_a_function_may_leave_a_generator_after_a_failed_statement(bench, writes_first, expected):
    async def function(branch):
        async for _ in async_generator_in(branch.transaction()):
            if writes_first:
                await pay(branch)
            with suppress(asyncpg.UniqueViolationError):
                await branch.execute(DUPLICATE)
            break
        await pay(branch)

    assert await outcome(bench, function) == expected


async def load(branch):
    await returns(lambda: async_generator_in(branch.session()), look)


@on("postgres")
async def test_the_cleanups_of_nested_loops_take_turns(bench):
    async def function(branch):
        async for session in async_generator_in(branch.session()):
            await write(session)
            await load(branch)
            return

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
async def test_a_session_waits_for_the_cleanup_of_a_generator(bench, alarms):
    async def function(branch):
        async with branch.session() as session:
            for _ in range(2):  # the second round uses SQLAlchemy's cached statements
                await load(branch)
                await session.execute(text("SELECT 1"))
                await load(branch)
                await write(session)
                await load(branch)
                await session.commit()

    assert await outcome(bench, function) == (None, 2)
    assert not alarms()


@on("postgres")
async def test_a_statement_does_not_wait_forever_for_a_cleanup_that_waits_for_it(bench, monkeypatch):
    monkeypatch.setattr(dropped_generators, "_STATEMENT_WAIT_S", 0.01)
    has_read = asyncio.Event()

    async def get_session(branch):
        async with branch.session() as session:
            try:
                yield session
            finally:
                await has_read.wait()

    async def function(branch):
        await pay(branch)
        await returns(lambda: get_session(branch), look)
        await read(branch)
        has_read.set()

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
@pytest.mark.parametrize(("use", "expected"), [(write, "work_discarded"), (add, "work_discarded"), (look, None)])
async def test_a_failing_cleanup_must_not_lose_work(bench, use, expected):
    async def get_session(branch):
        async with branch.session() as session:
            try:
                yield session
            finally:
                raise LookupError

    assert await outcome(bench, lambda branch: breaks(lambda: get_session(branch), use)) == (expected, 0)


@on("postgres", "sqlite")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
async def test_a_failing_cleanup_of_a_plain_generator_must_not_lose_work(bench):
    def get_session(branch):
        with branch.session() as session:
            try:
                yield session
            finally:
                session.commit()

    def function(branch):
        for session in get_session(branch):
            session.add(Account(name="ann", balance=1))
            break
        branch.execute(PAY)

    assert await outcome(bench, function) == ("work_discarded", 0)


@on("postgres")
@pytest.mark.parametrize("in_a_generator", [False, True])
async def test_a_cleanup_may_roll_back_a_block_of_its_own(bench, in_a_generator):
    async def cleans_up(branch):
        try:
            async with branch.transaction():
                yield
        finally:
            if in_a_generator:
                await raises(lambda: async_generator_in(branch.session()), write)
            else:
                await pay_and_take_it_back(branch)

    async def function(branch):
        await pay(branch)
        async for _ in cleans_up(branch):
            return

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
async def test_the_generator_of_a_failed_call_does_not_fail_the_call_that_collects_it(bench, alarms):
    kept, closed = [], asyncio.Event()

    async def refuses(branch):
        kept.append(get_session(branch, closed))
        await anext(kept[0])
        raise Refuse("poor")

    async def function(branch):
        if not kept:
            await refuses(branch)
        kept.clear()  # like a garbage collection of the first call's traceback
        await closed.wait()
        await pay(branch)

    assert await outcome(bench, function) == ("poor", 0)
    assert await outcome(bench, function) == (None, 1)
    assert not alarms()


@on("postgres")
async def test_an_enclosing_block_ends_after_the_block_of_a_dropped_generator(bench):
    async def function(branch):
        async with branch.transaction():
            async for _ in async_generator_in(branch.transaction()):
                await pay(branch)
                break

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
async def test_a_function_does_not_wait_for_a_generator_without_a_block(bench):
    may_close, closed = asyncio.Event(), asyncio.Event()

    async def stream():
        try:
            yield
        finally:
            await may_close.wait()
            closed.set()

    async def function(branch):
        async with branch.transaction():
            async for _ in stream():
                break
            await pay(branch)

    assert await outcome(bench, function) == (None, 1)
    may_close.set()
    await closed.wait()


@on("postgres")
async def test_an_exception_passes_through_a_wrapper_that_only_iterates(bench, alarms):
    async def function(branch):
        with suppress(LookupError):
            async with aclosing(forward(async_generator_in(branch.session()))) as generator:
                await write(await anext(generator))
                raise LookupError
        await pay(branch)

    assert await outcome(bench, function) == (None, 1)
    assert not alarms()


@on("postgres")
@pytest.mark.parametrize(("raises", "expected"), [(False, ("work_discarded", 0)), (True, (None, 0))])
async def test_the_cause_of_closing_passes_through_nested_generators(bench, alarms, raises, expected):
    async def wrapper(branch):
        async with aclosing(async_generator_in(branch.transaction())) as generator:
            yield await anext(generator)

    async def function(branch):
        with suppress(LookupError):
            async with aclosing(wrapper(branch)) as generator:
                await anext(generator)
                await pay(branch)
                if raises:
                    raise LookupError

    assert await outcome(bench, function) == expected
    assert not alarms()


@on("postgres")
@pytest.mark.parametrize(
    "run",
    [
        lambda branch, _session: branch.fetch(f"{PAY} AND false RETURNING name"),
        lambda branch, _session: branch.fetchval(f"{DUPLICATE} ON CONFLICT DO NOTHING RETURNING name"),
        lambda branch, _session: branch.execute(DUPLICATE),
        lambda _branch, session: session.execute(text(f"{PAY} AND false")),
        lambda _branch, session: session.execute(text(DUPLICATE)),
    ],
    ids=["no rows", "no value", "error", "no rows in the session", "error in the session"],
)
async def test_a_write_that_has_changed_nothing_is_no_loss(bench, run):
    async def function(branch):
        await pay(branch)
        async with aclosing(async_generator_in(branch.session())) as generator:
            with suppress(asyncpg.UniqueViolationError, IntegrityError):
                await run(branch, await anext(generator))

    assert await outcome(bench, function) == (None, 1)


@on("postgres")
@pytest.mark.parametrize(("use", "expected"), [(read, (None, 1)), (pay, ("work_discarded", 0))])
async def test_writes_after_an_async_generator_was_dropped_must_not_be_lost(bench, use, expected):
    may_close, closed = asyncio.Event(), asyncio.Event()

    async def closes_slowly(branch):
        try:
            async with branch.transaction():
                try:
                    await use(branch)
                    yield
                finally:
                    await may_close.wait()
        finally:
            closed.set()

    async def function(branch):
        await anext(closes_slowly(branch))
        await pay_on_the_connection(branch)  # unlike the branch's own methods, this does not wait for the cleanup
        may_close.set()
        await closed.wait()

    assert await outcome(bench, function) == expected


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


@on("postgres", "mariadb")
@pytest.mark.parametrize(("is_closed", "reason"), [(False, "work_discarded"), (True, "not_entered")])
async def test_an_object_added_after_its_generator_was_dropped_must_not_be_lost(bench, is_closed, reason):
    async def get_session(branch):
        async with branch.session() as session:
            yield session

    async def function(branch):
        session = await anext(get_session(branch))
        if is_closed:
            await eventually(lambda: session.bind.closed)
        session.add(Account(name="zoe", balance=1))

    assert await outcome(bench, function) == (reason, 0)
