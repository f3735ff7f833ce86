"""Whatever a function starts on its branch completes there, or the function fails with a reason that says why."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from outlast import Refuse, testing
from outlast.participants.calls import call, running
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
    monkeypatch.setattr(call, "_POSSIBLE_USE_WITHIN_S", 0.01)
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
