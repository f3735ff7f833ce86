"""Whatever a function starts on its branch completes there, or the function fails with a reason that says why."""

import asyncio
import gc
import inspect
import threading
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from functools import partial
from types import SimpleNamespace

import pytest
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from outlast import Operations, Refuse, testing
from outlast.participants.calls import joining, missing_await, running, uncollected
from outlast.participants.postgres import SyncPostgresBranch
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import PAY, ROLES, registered, run_as
from tests.support.world import eventually

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench"]


@pytest.fixture(params=["postgres", "mariadb"])
def bench(request, monkeypatch):
    monkeypatch.setattr(running, "_alarmed_s", {})
    return request.getfixturevalue(f"{request.param}_bench")


async def pay_later(branch):
    await asyncio.sleep(0.01)
    await branch.execute(PAY)


def plain_def(branch):
    branch.execute(PAY)


def plain_def_with_an_async_helper(branch):
    pay_later(branch)


def plain_def_with_a_hidden_async_helper(branch):
    globals()["pay_later"](branch)


def plain_session_not_entered(branch):
    branch.session().execute(text(PAY))


def plain_generator(branch):
    yield branch.execute(PAY)


async def forgotten_await(branch):
    await branch.execute(PAY)
    branch.execute(PAY)


async def forgotten_await_of_a_partial(branch):
    partial(branch.execute, PAY)()


async def forgotten_await_of_a_helper(branch):
    pay_later(branch)


async def forgotten_await_in_a_session(branch):
    async with branch.session() as session:
        session.execute(text(PAY))


async def session_used_without_entering(branch):
    await branch.session().execute(text(PAY))


async def session_not_entered(branch):
    branch.session()


async def gather_with_swallowed_errors(branch):
    await asyncio.gather(branch.execute(PAY), branch.execute(PAY), return_exceptions=True)


async def async_generator(branch):
    yield await branch.execute(PAY)


async def leaves_a_task_that_refuses(branch):
    async def pay_and_refuse():
        await branch.execute(PAY)
        raise Refuse("poor")

    asyncio.create_task(pay_and_refuse())  # noqa: RUF006


def plain_def_with_a_session(branch):
    with branch.session() as session:
        session.execute(text(PAY))


def returns_an_awaitable(branch):
    return branch.execute(PAY)


async def returns_a_coroutine(branch):
    return branch.execute(PAY)


async def leaves_a_task(branch):
    asyncio.create_task(pay_later(branch))  # noqa: RUF006


async def leaves_a_statement_in_a_task(branch):
    asyncio.create_task(branch.execute(PAY))  # noqa: RUF006


async def leaves_a_task_that_holds_the_branch_indirectly(branch):
    async def save(repository):
        await asyncio.sleep(0.01)
        await repository.branch.execute(PAY)

    asyncio.create_task(save(SimpleNamespace(branch=branch)))  # noqa: RUF006


@pytest.mark.parametrize(
    ("function", "code"),
    [
        (plain_def_with_an_async_helper, "not_awaited"),
        (plain_def_with_a_hidden_async_helper, "not_awaited"),
        (plain_session_not_entered, "not_entered"),
        (plain_generator, "is_generator"),
        (forgotten_await, "not_awaited"),
        (forgotten_await_of_a_partial, "not_awaited"),
        (forgotten_await_of_a_helper, "not_awaited"),
        (forgotten_await_in_a_session, "not_awaited"),
        (session_not_entered, "not_entered"),
        (session_used_without_entering, "not_entered"),
        (gather_with_swallowed_errors, "concurrent_statements"),
        (async_generator, "is_generator"),
        (leaves_a_task_that_refuses, "poor"),
    ],
)
async def test_work_that_did_not_run_is_never_committed(bench, function, code):
    for role in ROLES:
        reason = await run_as(bench, role, function)
        assert (role, str(reason).partition(":")[0]) == (role, code)
        assert await bench.balance("ann") == 100


@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (forgotten_await, "add the missing await"),
        (forgotten_await_of_a_partial, "add the missing await"),
        (forgotten_await_of_a_helper, "add the missing await"),
        (forgotten_await_in_a_session, "add the missing await"),
        (plain_def_with_an_async_helper, "await it in an `async def`"),
        (plain_def_with_a_hidden_async_helper, "use branch.run(helper, ...)"),
    ],
)
async def test_only_the_log_names_the_line_that_lacks_an_await(bench, caplog, function, advice):
    lines, first = inspect.getsourcelines(function)
    for role in ROLES:
        caplog.clear()
        reason = await run_as(bench, role, function)
        assert f"so it did not run: {advice}" in reason, role
        assert f" (at {__file__}:{first + len(lines) - 1})" in caplog.text, role
        assert ".py" not in reason, role


async def checks_a_helper_without_await(branch):
    if pay_later(branch):
        raise Refuse("paid")


async def assigns_a_helper_without_await(branch):
    _paid = pay_later(branch)


async def calls_a_plain_helper(branch):
    plain_def(branch)


def declared_synchronous(branch: SyncPostgresBranch):
    pay_later(branch)


@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (checks_a_helper_without_await, "add the missing await"),
        (assigns_a_helper_without_await, "add the missing await"),
        (declared_synchronous, "use branch.run(helper, ...), which passes the branch for you"),
        (calls_a_plain_helper, "the call is in a plain function that has an async branch"),
    ],
)
async def test_the_advice_for_a_missing_await_fits_the_function(postgres_bench, function, advice):
    operations = Operations()
    operations.operation("work")(function)
    await postgres_bench.restart(operations)
    assert f"did not run: {advice}" in (await postgres_bench.prepare(postgres_bench.gid(), op="work")).reason


async def test_the_log_names_a_condition_that_lacks_an_await(postgres_bench, caplog):
    assert (await run_as(postgres_bench, "operation", checks_a_helper_without_await)).startswith("not_awaited")
    assert f" (at {__file__}:{checks_a_helper_without_await.__code__.co_firstlineno + 1})" in caplog.text


async def fail_with(branch, error):
    await branch.execute(PAY)
    raise error


def fail_at_once(error):
    raise error


async def runs_steps(branch, error):
    for step in [fail_with(branch, error), pay_later(branch)]:
        await step


async def runs_steps_in_savepoints(branch, error):
    for step in [fail_with(branch, error), pay_later(branch)]:
        async with branch.transaction():
            await step


async def runs_steps_with_cleanup(branch, error):
    for step in [fail_with(branch, error), pay_later(branch)]:
        try:
            await step
        finally:
            await asyncio.sleep(0)


async def passes_on_the_error_of_a_step(branch, error):
    for step in [fail_with(branch, error), pay_later(branch)]:
        try:
            await step
        except Exception:
            await asyncio.sleep(0)
            raise


async def runs_steps_beside_a_failing_task(branch, error):
    started = asyncio.Event()

    async def wait_forever():
        started.set()
        await asyncio.Event().wait()

    async def run_steps():
        for step in [wait_forever(), pay_later(branch)]:
            await step

    async with asyncio.TaskGroup() as group:
        group.create_task(run_steps())
        await started.wait()
        group.create_task(fail_with(branch, error))


async def validates_between_steps(branch, error):
    for step in [pay_later(branch), pay_later(branch)]:
        await step
        fail_at_once(error)


async def translates_the_error_of_a_step(branch, error):
    try:
        for step in [fail_with(branch, KeyError("ann")), pay_later(branch)]:
            await step
    except KeyError:
        raise error from None


async def fails_in_a_later_argument(branch, error):
    await asyncio.wait_for(pay_later(branch), timeout=fail_at_once(error))


@pytest.mark.parametrize(
    "function",
    [
        runs_steps,
        runs_steps_in_savepoints,
        runs_steps_with_cleanup,
        passes_on_the_error_of_a_step,
        runs_steps_beside_a_failing_task,
        validates_between_steps,
        translates_the_error_of_a_step,
        fails_in_a_later_argument,
    ],
)
async def test_an_exception_that_skips_later_steps_keeps_its_reason(postgres_bench, caplog, function):
    async def answer_to(work):
        await postgres_bench.restart(registered("operation", work))
        return await postgres_bench.prepare(postgres_bench.gid(), op="work")

    for make_error in (lambda: Refuse("busy", retryable=True), lambda: TypeError("the row is None")):
        expected = await answer_to(lambda branch, make_error=make_error: fail_with(branch, make_error()))
        answer = await answer_to(lambda branch, make_error=make_error: function(branch, make_error()))
        assert (answer.reason, answer.retryable) == (expected.reason, expected.retryable)
    assert "not_awaited" not in caplog.text
    assert await postgres_bench.balance("ann") == 100


async def swallows_the_error_of_a_step(branch):
    with suppress(KeyError):
        await runs_steps(branch, KeyError("ann"))


async def leaves_its_steps_early(branch):
    for step in [pay_later(branch), pay_later(branch)]:
        await step
        break


async def refuses_because_of_unawaited_checks(branch):
    if any(pay_later(branch) for _ in range(2)):
        raise Refuse("paid")


async def refuses_after_a_comparison(branch):
    if pay_later(branch) != 0:
        raise Refuse("paid")


async def calculates_with_a_coroutine(branch):
    return pay_later(branch) + 1


async def calculates_with_a_coroutine_in_a_task(branch):
    async with asyncio.TaskGroup() as group:
        group.create_task(calculates_with_a_coroutine(branch))


async def compares_and_refuses_in_one_line(branch):
    fail_at_once(Refuse(f"paid: {pay_later(branch) != 0}"))


@pytest.mark.parametrize(
    "function",
    [
        swallows_the_error_of_a_step,
        leaves_its_steps_early,
        refuses_because_of_unawaited_checks,
        refuses_after_a_comparison,
        calculates_with_a_coroutine,
        calculates_with_a_coroutine_in_a_task,
        compares_and_refuses_in_one_line,
    ],
)
async def test_a_dropped_helper_that_no_exception_explains_is_refused(postgres_bench, function):
    for role in ROLES:
        assert str(await run_as(postgres_bench, role, function)).startswith("not_awaited"), role
        assert await postgres_bench.balance("ann") == 100


async def keeps_an_exception(branch, *, awaits):
    payment = pay_later(branch)
    if awaits:
        await payment
    try:
        fail_at_once(KeyError("ann"))
    except KeyError as error:
        _last_error = error


async def handles_a_task_group(branch, *, awaits):
    async def fail():
        raise KeyError("ann")

    payment = pay_later(branch)
    if awaits:
        await payment
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
    except* KeyError as errors:
        _last_errors = errors


@pytest.fixture
def unchecked_functions(monkeypatch):
    """Makes every function new to `uncollected`, and keeps automatic collections from finding the mistake first."""
    monkeypatch.setattr(running, "_alarmed_s", {})
    monkeypatch.setattr(uncollected, "_collections", Counter())
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("unchecked_functions")
@pytest.mark.parametrize("function", [keeps_an_exception, handles_a_task_group])
@pytest.mark.parametrize("awaits", [True, False])
async def test_a_missing_await_behind_a_handled_exception_raises_an_alarm(postgres_bench, caplog, function, awaits):
    assert await run_as(postgres_bench, "operation", partial(function, awaits=awaits)) is None
    alarms = [each for each in caplog.messages if "ALARM" in each]
    assert ["never awaited its call of pay_later()" in each for each in alarms] == ([] if awaits else [True])


@pytest.mark.usefixtures("unchecked_functions")
async def test_only_a_sample_of_the_calls_causes_a_collection(postgres_bench, monkeypatch):
    monkeypatch.setattr(uncollected, "_FIRST_CALLS", 2)
    monkeypatch.setattr(uncollected, "_PAUSE_S", 3600.0)
    collections = []
    monkeypatch.setattr(uncollected, "gc", SimpleNamespace(collect=collections.append))
    assert await run_as(postgres_bench, "operation", pay_later) is None
    assert collections == []
    for _ in range(4):
        assert await run_as(postgres_bench, "operation", partial(keeps_an_exception, awaits=True)) is None
    assert collections == [1, 1]


async def refuses_without_awaiting_its_query(branch):
    if branch.fetch("SELECT 1 FROM account WHERE name = 'nobody'"):
        raise Refuse("duplicate")


async def refuses_after_awaiting_its_query(branch):
    if await branch.fetch("SELECT 1 FROM account WHERE name = 'ann'"):
        raise Refuse("duplicate")


async def test_a_refusal_after_a_query_that_never_ran_causes_one_warning(bench, caplog):
    missing_await._warn_of_refusal.cache_clear()
    assert await run_as(bench, "operation", refuses_after_awaiting_its_query) == "duplicate"
    assert "never awaited" not in caplog.text
    for _ in range(2):
        assert await run_as(bench, "operation", refuses_without_awaiting_its_query) == "duplicate"
    line = refuses_without_awaiting_its_query.__code__.co_firstlineno + 1
    assert caplog.text.count(f"never awaited its call of branch.fetch() (at {__file__}:{line})") == 1


@pytest.mark.parametrize(
    "function",
    [
        plain_def,
        plain_def_with_a_session,
        returns_an_awaitable,
        returns_a_coroutine,
        leaves_a_task,
        leaves_a_statement_in_a_task,
        leaves_a_task_that_holds_the_branch_indirectly,
    ],
)
async def test_work_that_can_complete_does_so_inside_the_branch(bench, function):
    for paid, role in enumerate(ROLES, 1):
        assert await run_as(bench, role, function) is None, role
        assert await bench.balance("ann") == 100 - paid


async def pay_and_refuse(branch):
    await branch.execute(PAY)
    await asyncio.sleep(0.01)
    raise Refuse("poor")


async def refuse_before_paying(branch):
    if branch.gid:
        raise Refuse("poor")
    await branch.execute(PAY)


async def passes_the_branch_on(branch):
    await pay_and_refuse(branch)


async def in_a_task_group(function, branch):
    async with asyncio.TaskGroup() as group:
        group.create_task(function(branch))


def with_a_callback(function, branch):
    asyncio.create_task(function(branch)).add_done_callback(asyncio.Task.exception)


async def leaves_a_gather(function, branch):
    asyncio.gather(function(branch))


def tracing_factory(loop, coroutine, **options):
    """Wraps each coroutine, like Sentry's task factory."""

    async def span():
        return await coroutine

    return asyncio.Task(span(), loop=loop, **options)


def traced(function, branch):
    async def through_a_closure():
        await function(branch)

    loop = asyncio.get_running_loop()
    loop.set_task_factory(tracing_factory)
    task = asyncio.create_task(asyncio.wait_for(through_a_closure(), 60))
    loop.set_task_factory(None)
    return task


BACKGROUND = {
    "gather": lambda function, branch: asyncio.gather(function(branch)),
    "shield": lambda function, branch: asyncio.shield(function(branch)),
    "wait_for": lambda function, branch: asyncio.create_task(asyncio.wait_for(function(branch), 60)),
    "task group": lambda function, branch: asyncio.create_task(in_a_task_group(function, branch)),
    "callback": with_a_callback,
    "nested gather": lambda function, branch: asyncio.create_task(leaves_a_gather(function, branch)),
    "traced": traced,
    "constructor": lambda function, branch: asyncio.Task(function(branch)),
}


@pytest.mark.parametrize("start", BACKGROUND)
@pytest.mark.parametrize("function", [pay_and_refuse, passes_the_branch_on])
@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_leftover_task_that_fails_is_refused_however_it_was_started(bench, start, function, has_begun):
    began, returned = asyncio.Event(), asyncio.Event()

    async def pay_first(branch):
        await branch.execute(PAY)
        began.set()
        await returned.wait()
        await function(branch)

    async def work(branch):
        BACKGROUND[start](pay_first if has_begun else function, branch)
        if has_begun:
            await began.wait()
        returned.set()

    assert await run_as(bench, "operation", work) == "poor"
    assert await bench.balance("ann") == 100


@pytest.mark.parametrize("start", ["gather", "shield", "wait_for", "callback"])
async def test_a_leftover_task_may_refuse_before_its_first_statement(bench, start):
    async def work(branch):
        BACKGROUND[start](refuse_before_paying, branch)

    assert await run_as(bench, "operation", work) == "poor"


@pytest.mark.parametrize(
    ("errors", "code"),
    [
        ([Refuse("poor")], "poor"),
        ([Refuse("poor"), Refuse("closed")], "poor"),
        ([Refuse("poor"), KeyError()], "operation_failed"),
    ],
)
async def test_a_refusal_in_a_task_group_keeps_its_reason(bench, errors, code):
    async def fail(error):
        raise error

    async def work(branch):
        await branch.execute(PAY)
        async with asyncio.TaskGroup() as group:
            for error in errors:
                group.create_task(fail(error))

    assert (await run_as(bench, "operation", work)).partition(":")[0] == code
    assert await bench.balance("ann") == 100


@pytest.mark.parametrize(("function", "reason", "balance"), [(pay_later, None, 99), (pay_and_refuse, "poor", 100)])
async def test_the_tasks_of_a_plain_functions_helper_are_awaited_too(bench, function, reason, balance):
    async def helper(branch):
        asyncio.create_task(function(branch))  # noqa: RUF006

    def work(branch):
        branch.run(helper)

    assert (await run_as(bench, "operation", work), await bench.balance("ann")) == (reason, balance)


@pytest.mark.parametrize(("is_handled", "reason", "balance"), [(True, None, 99), (False, "poor", 100)])
async def test_a_task_group_may_fail_in_the_helper_of_a_plain_function(bench, is_handled, reason, balance):
    async def helper(branch):
        try:
            await in_a_task_group(refuse_before_paying, branch)
        except ExceptionGroup:
            if not is_handled:
                raise

    def work(branch):
        branch.run(helper)
        branch.execute(PAY)

    assert (await run_as(bench, "operation", work), await bench.balance("ann")) == (reason, balance)


async def test_other_code_cannot_handle_the_failure_of_a_leftover_task(bench):
    async def ignore(task):
        with suppress(Refuse):
            await task

    async def work(branch):
        task = asyncio.create_task(pay_and_refuse(branch))
        Context().run(asyncio.create_task, ignore(task))

    assert await run_as(bench, "operation", work) == "poor"
    assert await bench.balance("ann") == 100


@pytest.mark.parametrize(("by_itself", "code", "balance"), [(True, None, 99), (False, "not_awaited", 100)])
async def test_only_the_operation_may_cancel_its_task_halfway(bench, by_itself, code, balance):
    paid = asyncio.Event()

    async def pay_and_hang(branch):
        await branch.execute(PAY)
        paid.set()
        await asyncio.Event().wait()

    async def work(branch):
        task = asyncio.create_task(pay_and_hang(branch))
        await paid.wait()
        if by_itself:
            task.cancel()
        else:
            asyncio.get_running_loop().call_soon(task.cancel, context=Context())

    reason = await run_as(bench, "operation", work)
    assert (reason and reason.partition(":")[0], await bench.balance("ann")) == (code, balance)


async def test_the_log_names_every_branch_that_may_have_lost_work(bench, caplog):
    gids = []

    async def look_up(branch):
        await branch.fetch("SELECT 1")
        raise ConnectionError

    async def work(branch):
        gids.append(branch.gid)
        with_a_callback(look_up, branch)

    for _ in range(2):
        assert await run_as(bench, "operation", work) is None
    lines = [line for line in caplog.messages if "are missing" in line or "may be affected too" in line]
    assert [("ALARM" in line, gid in line) for gid, line in zip(gids, lines, strict=True)] == [
        (True, True),
        (False, True),
    ]


async def test_a_leftover_task_that_times_out_halfway_is_refused(bench):
    async def pay_and_hang(branch, limit):
        await branch.execute(PAY)
        limit.reschedule(0)
        await asyncio.Event().wait()

    async def supervise(branch):
        async with asyncio.timeout(None) as limit:
            await asyncio.create_task(pay_and_hang(branch, limit))

    async def work(branch):
        asyncio.create_task(supervise(branch))  # noqa: RUF006

    assert await run_as(bench, "operation", work) is not None
    assert await bench.balance("ann") == 100


async def test_a_leftover_task_that_fails_after_its_subtask_has_written_is_refused(bench):
    async def delegate(payment):
        await asyncio.gather(payment)
        raise Refuse("poor")

    async def work(branch):
        asyncio.create_task(delegate(pay_later(branch)))  # noqa: RUF006

    assert await run_as(bench, "operation", work) == "poor"
    assert await bench.balance("ann") == 100


async def test_a_leftover_task_that_has_only_read_raises_an_alarm_if_it_fails(bench, caplog):
    async def look_up(branch):
        await branch.fetch("SELECT 1")
        raise ConnectionError

    async def work(branch):
        await branch.execute(PAY)
        with_a_callback(look_up, branch)

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99
    assert "left a task that failed with ConnectionError before it wrote anything" in caplog.text


@pytest.mark.parametrize("ending", ["result", "exception"])
async def test_a_task_is_released_as_soon_as_the_operation_drops_it(bench, ending):
    class Resource: ...

    resources = weakref.WeakSet()

    async def use_a_resource():
        resource = Resource()
        resources.add(resource)
        await asyncio.create_task(asyncio.sleep(0))
        if ending == "exception":
            raise ConnectionError
        return resource

    async def work(branch):
        with suppress(ConnectionError):
            await asyncio.create_task(use_a_resource())
        await branch.execute(PAY)
        if resources:
            raise Refuse("retained")

    assert await run_as(bench, "operation", work) is None


async def test_the_callback_of_a_leftover_task_may_start_more_work(bench, monkeypatch):
    monkeypatch.setattr(joining, "_WORKER_POLL_S", 0)  # so that the task is seen to end before its callback runs

    async def work(branch):
        asyncio.create_task(pay_later(branch)).add_done_callback(lambda _: asyncio.create_task(pay_later(branch)))

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 98


@pytest.mark.parametrize("through_gather", [False, True])
async def test_a_leftover_task_may_handle_the_failure_of_another(bench, through_gather):
    async def ignore_refusal(payment):
        with suppress(Refuse):
            await payment

    async def work(branch):
        start = asyncio.gather if through_gather else asyncio.create_task
        asyncio.create_task(ignore_refusal(start(pay_and_refuse(branch))))  # noqa: RUF006

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize("handler", ["operation", "awaited task", "leftover task"])
async def test_the_failure_of_a_task_may_be_handled(bench, handler, monkeypatch):
    monkeypatch.setattr(joining, "_WORKER_POLL_S", 0)  # so that a task is seen to fail before its creator resumes

    async def pay_with_a_fallback(branch):
        try:
            await asyncio.create_task(pay_and_refuse(branch))
        except Refuse:
            await pay_later(branch)

    async def work(branch):
        payment = pay_with_a_fallback(branch)
        if handler == "leftover task":
            asyncio.create_task(payment)  # noqa: RUF006
        else:
            await (payment if handler == "operation" else asyncio.create_task(payment))

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 98


def in_executor(function, *arguments):
    return asyncio.get_running_loop().run_in_executor(None, function, *arguments)


async def statement_in_an_executor(branch):
    await in_executor(plain_def, branch)


async def statement_returned_by_an_executor(branch):
    await in_executor(returns_an_awaitable, branch)


async def helper_as_the_target_of_a_thread(branch):
    thread = threading.Thread(target=pay_later, args=[branch])
    thread.start()
    await in_executor(thread.join)


async def helper_given_to_to_thread(branch):
    await asyncio.to_thread(pay_later, branch)


async def helper_whose_job_outlives_the_function(branch):
    with ThreadPoolExecutor() as pool:
        job = pool.submit(pay_later, branch)
    asyncio.get_running_loop().call_later(60, job.done)


async def session_in_an_executor(branch):
    def pay():
        session.execute(text(PAY))

    async with branch.session() as session:
        await in_executor(pay)


async def block_in_an_executor(branch):
    await in_executor(branch.session)


@pytest.mark.parametrize(
    ("function", "mistake"),
    [
        (statement_in_an_executor, "not_awaited: work called branch.execute() in another thread"),
        (statement_returned_by_an_executor, "not_awaited: work called branch.execute() in another thread"),
        (helper_as_the_target_of_a_thread, "not_awaited: work called pay_later() in another thread"),
        (helper_given_to_to_thread, "not_awaited: work called pay_later() in another thread"),
        (helper_whose_job_outlives_the_function, "not_awaited: work called pay_later() in another thread"),
        (session_in_an_executor, "not_awaited: work called AsyncSession.execute() in another thread"),
        (block_in_an_executor, "not_entered: work called branch.session()"),
    ],
)
async def test_work_that_another_thread_did_not_run_is_refused(bench, function, mistake):
    assert str(await run_as(bench, "operation", function)).startswith(mistake)


async def test_a_thread_cannot_drop_a_statement_on_the_connection(postgres_bench):
    async def work(branch):
        await in_executor(lambda: plain_def(branch.connection))

    assert str(await run_as(postgres_bench, "operation", work)).startswith("not_awaited: ")


async def test_a_thread_may_run_statements_on_the_loop_or_hand_them_back(bench):
    async def work(branch):
        loop = asyncio.get_running_loop()
        await in_executor(lambda: asyncio.run_coroutine_threadsafe(branch.execute(PAY), loop).result())
        await (await in_executor(returns_an_awaitable, branch))
        await (await asyncio.to_thread(pay_later, branch))

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 97


@pytest.mark.filterwarnings("ignore:coroutine 'pay_later' was never awaited")
async def test_a_helper_may_be_cancelled_before_it_starts(bench):
    async def work(branch):
        asyncio.create_task(asyncio.wait_for(pay_later(branch), 60)).cancel()
        await branch.execute(PAY)

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize("payment", [pay_later, returns_an_awaitable])
async def test_the_last_statement_may_cancel_a_task_that_has_not_started(bench, payment):
    async def work(branch):
        await branch.execute(PAY)
        asyncio.create_task(asyncio.wait_for(asyncio.wait_for(payment(branch), 60), 60)).cancel()

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize("payment", [pay_later, returns_an_awaitable])
@pytest.mark.parametrize("then", ["keep", "await", "collect"])
async def test_a_cancelled_task_may_be_kept_awaited_or_collected(bench, payment, then):
    async def work(branch):
        task = asyncio.create_task(asyncio.wait_for(payment(branch), 60))
        task.cancel()
        if then == "await":
            with suppress(asyncio.CancelledError):
                await task
        await branch.execute(PAY)
        if then == "collect":
            cycle = [task]
            cycle.append(cycle)
            del task, cycle
            await asyncio.to_thread(gc.collect)

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize("has_timeout", [False, True])
async def test_a_task_may_be_cancelled_under_a_factory_that_wraps_coroutines(bench, has_timeout):
    async def work(branch):
        loop = asyncio.get_running_loop()
        loop.set_task_factory(tracing_factory)
        asyncio.create_task(asyncio.wait_for(pay_later(branch), 60) if has_timeout else pay_later(branch)).cancel()
        loop.set_task_factory(None)
        await branch.execute(PAY)

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99


async def test_the_argument_of_a_cancelled_task_may_still_be_awaited(bench):
    async def delayed(payment):
        await asyncio.Event().wait()
        await payment

    async def work(branch):
        payment = pay_later(branch)
        task = asyncio.create_task(delayed(payment))
        await branch.execute(PAY)
        task.cancel()
        await asyncio.wait([task])
        await payment

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 98


@pytest.mark.parametrize("mistake", ["returns", "ignores"])
async def test_a_missing_await_in_a_task_is_refused(bench, mistake):
    async def returns(branch):
        return pay_later(branch)

    async def ignores(_payment): ...

    async def work(branch):
        await asyncio.create_task(returns(branch) if mistake == "returns" else ignores(pay_later(branch)))

    assert str(await run_as(bench, "operation", work)).startswith("not_awaited: ")


@pytest.mark.filterwarnings("ignore:coroutine 'Connection.execute' was never awaited")
async def test_a_missing_await_of_an_earlier_operation_only_raises_an_alarm(postgres_bench, caplog, monkeypatch):
    monkeypatch.setattr(running, "_alarmed_s", {})

    async def work(branch):
        await branch.connection.execute(PAY)
        cycle = [branch._connection.execute(PAY)]  # as an earlier user of the pooled connection would leave it
        cycle.append(cycle)
        del cycle
        gc.collect()

    assert await run_as(postgres_bench, "operation", work) is None
    assert "may have made a call of Connection.execute() without await" in caplog.text


async def test_a_collected_helper_that_holds_the_branch_is_refused(bench):
    async def work(branch):
        cycle = [pay_later(branch)]
        cycle.append(cycle)
        del cycle
        gc.collect()

    assert str(await run_as(bench, "operation", work)).startswith("not_awaited: ")


async def test_a_coroutine_that_a_thread_returns_may_become_a_background_task(bench):
    committed, tasks = asyncio.Event(), []

    async def notify(branch):
        await committed.wait()
        return branch.gid

    async def work(branch):
        tasks.append(asyncio.create_task(await asyncio.to_thread(notify, branch)))
        tasks.append(asyncio.create_task(await asyncio.to_thread(pay_later, branch)))

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99
    committed.set()
    await asyncio.gather(*tasks)


async def test_a_shared_worker_may_run_a_statement_and_outlive_the_operation(bench):
    branches = asyncio.Queue()

    async def serve():
        while True:
            await (await branches.get()).execute(PAY)
            branches.task_done()

    async def work(branch):
        branches.put_nowait(branch)
        await branches.join()

    worker = asyncio.create_task(serve(), context=Context())
    assert await run_as(bench, "operation", work) is None
    assert worker.cancel()
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize("job", ["branch", "statement"])
@pytest.mark.parametrize("idle_timeout_s", [None, 60])
async def test_an_operation_may_start_a_shared_worker(bench, job, idle_timeout_s):
    jobs, workers = asyncio.Queue(), []

    async def serve():
        while True:
            taken = await asyncio.wait_for(jobs.get(), idle_timeout_s)
            await (taken.execute(PAY) if job == "branch" else taken)
            jobs.task_done()

    async def work(branch):
        jobs.put_nowait(branch if job == "branch" else branch.execute(PAY))
        if not workers:
            workers.append(asyncio.create_task(serve()))
        await jobs.join()

    assert [await run_as(bench, "operation", work) for _ in range(2)] == [None, None]
    assert workers[0].cancel()
    assert await bench.balance("ann") == 98


async def test_an_operation_waits_until_its_worker_has_finished_the_job(bench):
    branches, began, workers = asyncio.Queue(), asyncio.Event(), []

    async def serve():
        while True:
            branch = await branches.get()
            await branch.execute(PAY)
            began.set()
            await pay_later(branch)

    async def work(branch):
        workers.append(asyncio.create_task(serve()))
        branches.put_nowait(branch)
        await began.wait()

    assert await run_as(bench, "operation", work) is None
    assert workers[0].cancel()
    assert await bench.balance("ann") == 98


async def test_an_operation_waits_for_a_worker_that_is_collecting_a_batch(bench):
    branches, workers = asyncio.Queue(), []

    async def serve():
        while True:
            batch = [await branches.get()]
            branches.task_done()
            with suppress(TimeoutError):
                batch.append(await asyncio.wait_for(branches.get(), 0.05))
            for branch in batch:
                await branch.execute(PAY)

    async def work(branch):
        workers.append(asyncio.create_task(serve()))
        branches.put_nowait(branch)
        await branches.join()

    assert await run_as(bench, "operation", work) is None
    assert workers[0].cancel()
    assert await bench.balance("ann") == 99


async def test_a_task_that_was_given_the_branch_is_awaited_even_while_it_waits_on_a_queue(bench):
    async def pay_twice(branch, signals, began):
        await branch.execute(PAY)
        began.set()
        await signals.get()
        await branch.execute(PAY)

    async def work(branch):
        signals, began = asyncio.Queue(), asyncio.Event()
        asyncio.create_task(pay_twice(branch, signals, began))  # noqa: RUF006
        await began.wait()
        asyncio.get_running_loop().call_later(0.05, signals.put_nowait, None)

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 98


async def test_a_thread_that_creates_a_statement_too_late_raises_an_alarm(bench, caplog):
    branches = []

    async def work(branch):
        branches.append(branch)

    assert await run_as(bench, "operation", work) is None
    with pytest.raises(RuntimeError, match="the operation is over"):
        await in_executor(plain_def, branches[0])
    assert "left work behind that used the branch too late" in caplog.text


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    name: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


@pytest.mark.parametrize("change", ["insert", "update", "delete"])
async def test_a_change_given_to_a_session_after_its_block_is_refused(postgres_bench, change):
    def work(branch):
        with branch.session() as session:
            ann = session.get(Account, "ann")
        if change == "delete":
            session.delete(ann)
        elif change == "update":
            ann.balance -= 1
            session.add(ann)
        else:
            session.add(Account(name="dan", balance=0))

    assert str(await run_as(postgres_bench, "operation", work)).startswith("not_entered: ")


async def test_a_plain_function_may_publish(bench):
    for published, role in enumerate(ROLES, 1):
        assert await run_as(bench, role, lambda branch: branch.publish("paid", "ann", {})) is None, role
        assert len(await bench.sql("SELECT topic FROM outlast_outbox")) == published


@pytest.mark.parametrize("role", ["step", "compensation", "confirm", "cancel"])
async def test_a_rehearsal_reports_a_forgotten_await(bench, role):
    with pytest.raises((Refuse, AssertionError), match="not_awaited"):
        await asyncio.to_thread(testing.rehearse, bench.dsn, registered(role, forgotten_await), {"op": "work"})


@pytest.mark.parametrize("method", ["commit", "flush", "close"])
async def test_a_forgotten_await_is_only_a_warning_if_the_block_does_the_same(bench, method):
    async def work(branch):
        async with branch.session() as session:
            await session.execute(text(PAY))
            getattr(session, method)()

    with pytest.warns(RuntimeWarning, match=f"AsyncSession.{method}' was never awaited"):
        assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize(("commits_again", "code", "balance"), [(False, "not_awaited", 100), (True, "None", 99)])
async def test_a_rollback_after_a_forgotten_commit_must_not_lose_work(postgres_bench, commits_again, code, balance):
    async def work(branch):
        with suppress(LookupError):
            async with branch.session() as session:
                await session.execute(text(PAY))
                session.commit()
                if commits_again:
                    await session.commit()
                raise LookupError

    with pytest.warns(RuntimeWarning, match="never awaited"):
        assert str(await run_as(postgres_bench, "operation", work)).partition(":")[0] == code
    assert await postgres_bench.balance("ann") == balance


async def test_a_refusal_after_a_forgotten_commit_keeps_its_reason(bench):
    async def work(branch):
        async with branch.session() as session:
            await session.execute(text(PAY))
            session.commit()
            raise Refuse("poor")

    with pytest.warns(RuntimeWarning, match="never awaited"):
        assert await run_as(bench, "operation", work) == "poor"


async def reads_identifiers(branch, go):
    await go.wait()
    return branch.gid


async def passes_the_branch_on(branch, go):
    await go.wait()
    return await reads_identifiers(branch, go)


async def pays_through_a_helper(branch, go):
    await go.wait()
    await pay_later(branch)


async def pays(branch, go):
    await go.wait()
    await branch.execute(PAY)


async def left_running(bench, background):
    """Runs an operation that pays and leaves a task, which stays blocked until the operation has its answer."""
    go, tasks = asyncio.Event(), []

    async def work(branch):
        await branch.execute(PAY)
        tasks.append(asyncio.create_task(background(branch, go)))

    reason = await run_as(bench, "operation", work)
    go.set()
    await eventually(tasks[0].done, "the task ends")
    return reason, tasks[0]


@pytest.mark.parametrize("background", [reads_identifiers, passes_the_branch_on])
async def test_a_task_that_only_needs_the_identifiers_may_outlive_the_operation(bench, background, caplog):
    reason, task = await left_running(bench, background)
    assert (reason, task.result()) == (None, "shop-1-1")
    assert await bench.balance("ann") == 99
    assert "ALARM" not in caplog.text


async def test_a_task_that_unexpectedly_writes_too_late_raises_an_alarm(bench, caplog, monkeypatch):
    monkeypatch.setattr(joining, "_POSSIBLE_USE_WITHIN_S", 0.01)
    reason, task = await left_running(bench, pays_through_a_helper)
    assert reason is None
    assert "the operation is over" in str(task.exception())
    assert "ALARM: in branch b of shop-1-1, work left work behind that used the branch too late" in caplog.text
    assert await bench.balance("ann") == 99


async def test_a_task_that_will_write_and_does_not_end_fails_the_operation(bench):
    reason, task = await left_running(bench, pays)
    assert reason.startswith("not_awaited: work left a task")
    assert "the operation is over" in str(task.exception())
    assert await bench.balance("ann") == 100


async def send_to_broker():
    return asyncio.get_running_loop().create_future()


async def forgets_to_await_a_message(branch):
    await branch.execute(PAY)
    send_to_broker()


def cannot_await_a_message(branch):
    branch.execute(PAY)
    globals()["send_to_broker"]()


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("work", [forgets_to_await_a_message, cannot_await_a_message])
async def test_a_missing_await_outside_the_branch_raises_an_alarm(postgres_bench, role, work):
    with running.recorded_alarms() as alarms, pytest.warns(RuntimeWarning, match="never awaited") as warned:
        assert await run_as(postgres_bench, role, work) is None
    line = work.__code__.co_firstlineno + 2
    assert ["called send_to_broker() without await" in each for each in alarms] == [True]
    assert f"(at {__file__}:{line})" in alarms[0]
    assert (__file__, line) in [(each.filename, each.lineno) for each in warned]
    assert await postgres_bench.balance("ann") == 99


@pytest.mark.filterwarnings("ignore:coroutine 'send_to_broker' was never awaited")
async def test_a_closed_or_cancelled_coroutine_raises_no_alarm(postgres_bench):
    async def rate_limited(coroutine):
        async with asyncio.Semaphore(0):
            await coroutine

    async def work(branch):
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await rate_limited(send_to_broker())
        send_to_broker().close()
        asyncio.create_task(asyncio.wait_for(send_to_broker(), 60)).cancel()
        await branch.execute(PAY)

    with running.recorded_alarms() as alarms:
        assert await run_as(postgres_bench, "operation", work) is None
        gc.collect()
    assert alarms == []


async def test_an_unfinished_future_fails_a_handler_and_is_reported_in_a_compensation(postgres_bench):
    async def work(branch):
        return await send_to_broker()

    assert "await the future" in await run_as(postgres_bench, "event handler", work)
    with running.recorded_alarms() as alarms:
        assert await run_as(postgres_bench, "compensation", work) is None
    assert ["returned a future without waiting" in each for each in alarms] == [True]


async def test_a_coroutine_that_is_assigned_but_never_awaited_causes_a_warning(postgres_bench, caplog):
    async def notify(): ...

    async def work(branch):
        _receipt = notify()

    with pytest.warns(RuntimeWarning, match="never awaited"):
        assert await run_as(postgres_bench, "event handler", work) is None
    assert "notify() was never awaited while work was running" in caplog.text
