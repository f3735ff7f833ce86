"""A task that fails before its first statement raises an alarm if work is missing, and never refuses the branch."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps

import pytest

from outlast import Refuse
from outlast.participants.calls import running
from tests.support.postgres_bench import bench
from tests.support.roles import PAY, run_as

pytest_plugins = ["tests.support.postgres"]

__all__ = ["bench"]

_ignored = []


def ignored_task(coroutine):
    """Starts a task whose exception `alarms_of` retrieves at the end, or asyncio would log it during a later test."""
    _ignored.append(asyncio.create_task(coroutine))
    return _ignored[-1]


@pytest.fixture
def alarms_of(bench, caplog, monkeypatch):
    """Runs an operation that pays once, checks that it has committed, and returns its alarms."""
    monkeypatch.setattr(running, "ALARM_EVERY_S", 0.0)

    async def run(work):
        caplog.clear()
        before = await bench.balance("ann")
        assert await run_as(bench, "operation", work) is None
        assert await bench.balance("ann") == before - 1
        return [message for message in caplog.messages if message.startswith("ALARM")]

    yield run
    while _ignored:
        _ignored.pop().exception()


def timed(function):
    @wraps(function)
    async def wrapper(*arguments):
        return await function(*arguments)

    return wrapper


def giving_up(function):
    async def wrapper(*arguments):
        try:
            return await function(*arguments)
        except KeyError as error:
            raise RuntimeError("gave up") from error

    return wrapper


async def refuse(branch):
    raise Refuse("poor")


async def crash(branch):
    await branch.execute(PAY, {}["amount"])


async def hang(branch):
    await asyncio.Event().wait()
    await branch.execute(PAY)


async def time_out(branch):
    async with asyncio.timeout(0):
        await hang(branch)


async def crash_in_a_group(branch):
    async with asyncio.TaskGroup() as group:
        group.create_task(timed(crash)(branch))


@dataclass(slots=True)
class Repository:
    branch: object

    async def pay(self):
        await self.branch.execute(PAY, {}["amount"])

    async def notify(self):
        raise ConnectionError(self.branch.gid)


async def notify(branch):
    raise ConnectionError(branch.gid)


async def fails_first(task):
    await asyncio.wait([task])


async def fails_at_the_last_moment(_task):
    await asyncio.sleep(0)


async def fails_after_the_return(_task):
    pass


def leaving(function, moment):
    async def work(branch):
        await branch.execute(PAY)
        await moment(ignored_task(function(branch)))

    return work


at_any_moment = pytest.mark.parametrize("moment", [fails_first, fails_at_the_last_moment, fails_after_the_return])


@at_any_moment
async def test_missing_work_raises_an_alarm(alarms_of, moment):
    for function, error in [
        (timed(refuse), "Refuse"),
        (lambda _: refuse(None), "Refuse"),
        (timed(crash), "KeyError"),
        (giving_up(crash), "RuntimeError"),
        (lambda branch: Repository(branch).pay(), "KeyError"),
    ]:
        (alarm,) = await alarms_of(leaving(function, moment))
        assert f"which failed with {error}." in alarm
    assert "never awaited its task Repository.pay()" in alarm


@pytest.mark.parametrize("function", [crash, time_out, crash_in_a_group])
async def test_a_task_that_fails_while_the_operation_runs_raises_an_alarm(alarms_of, function):
    assert len(await alarms_of(leaving(function, fails_first))) == 1


async def test_a_branch_is_reported_once(alarms_of):
    async def work(branch):
        await asyncio.wait([ignored_task(crash(branch)) for _ in range(3)])
        await branch.execute(PAY)

    assert len(await alarms_of(work)) == 1


@at_any_moment
async def test_a_failed_notification_raises_no_alarm(alarms_of, moment):
    for function in (notify, timed(notify), lambda branch: Repository(branch).notify()):
        assert await alarms_of(leaving(function, moment)) == []


@pytest.mark.parametrize("function", [refuse, crash])
async def test_a_failure_that_is_handled_or_discarded_raises_no_alarm(alarms_of, function):
    async def await_it_later(branch):
        task = asyncio.create_task(function(branch))
        await asyncio.wait([task])
        await asyncio.sleep(0.01)
        with suppress(Refuse, KeyError):
            await task

    async def work(branch):
        await await_it_later(branch)
        await asyncio.gather(function(branch), return_exceptions=True)
        await asyncio.wait([prefetch := asyncio.create_task(function(branch))])
        prefetch.cancel()
        await branch.execute(PAY)
        asyncio.create_task(await_it_later(branch))  # noqa: RUF006

    assert await alarms_of(work) == []


async def test_other_code_may_handle_a_failure_after_the_operation(alarms_of, caplog):
    go_on, tasks = asyncio.Event(), []

    async def look_up():
        await go_on.wait()
        raise Refuse("unknown")

    async def work(branch):
        tasks.append(asyncio.create_task(look_up()))
        await branch.execute(PAY)

    assert await alarms_of(work) == []
    go_on.set()
    with pytest.raises(Refuse):
        await tasks[0]
    await asyncio.sleep(0)
    assert "ALARM" not in caplog.text


async def test_a_task_is_not_blamed_for_the_operations_own_exception(alarms_of):
    async def report(error):
        raise error

    async def work(branch):
        try:
            await crash(branch)
        except KeyError as error:
            await asyncio.wait([ignored_task(report(error))])
        await branch.execute(PAY)

    assert await alarms_of(work) == []
