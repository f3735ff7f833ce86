"""Whether a task will use a branch, as read from the bytecode of the running Python version."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest

from outlast.participants.calls.left_tasks import Use, is_free_worker, use_of_branch
from outlast.participants.calls.running import OutsideWrites, RunningCall, current_call
from tests.support.waiting import turns


async def unrelated(go, other):
    await go.wait()
    await other.execute("UPDATE")


async def reads_identifiers(go, branch):
    await go.wait()
    return go, branch.gid, branch.branch, branch.idempotency_key


async def passes_it_first(go, branch):
    await go.wait()
    return divmod(branch, go.is_set)


async def passes_it_last(go, branch):
    await go.wait()
    return divmod(go, branch)


async def renames_it(go, branch):
    await go.wait()
    other = branch
    await other.execute("UPDATE")


async def closes_over_it(go, branch):
    await go.wait()
    return lambda: branch.execute("UPDATE")


async def publishes(go, branch):
    await go.wait()
    branch.publish("paid", branch.gid, {})


def in_a_closure(go, branch):
    async def write():
        await go.wait()
        await branch.execute("UPDATE")

    return write()


@pytest.mark.parametrize("started", [False, True])
@pytest.mark.parametrize(
    ("function", "use"),
    [
        (lambda go, branch: unrelated(go, branch.gid), Use.NONE),
        (reads_identifiers, Use.NONE),
        (lambda go, branch: asyncio.wait_for(reads_identifiers(go, branch), 60), Use.NONE),
        (lambda go, branch: unrelated(go, SimpleNamespace(branch=branch)), Use.POSSIBLE),
        (passes_it_first, Use.POSSIBLE),
        (passes_it_last, Use.POSSIBLE),
        (renames_it, Use.POSSIBLE),
        (closes_over_it, Use.POSSIBLE),
        (publishes, Use.CERTAIN),
        (in_a_closure, Use.CERTAIN),
        (lambda go, branch: asyncio.wait_for(publishes(go, branch), 60), Use.CERTAIN),
    ],
)
async def test_use_of_branch_classifies_a_leftover_task(function, use, started):
    branch = SimpleNamespace(gid="shop-1-1")
    task = asyncio.create_task(function(asyncio.Event(), branch))
    if started:
        await asyncio.sleep(0)
    try:
        assert use_of_branch(task, RunningCall("work", branch, OutsideWrites.REFUSED)) is use
    finally:
        await asyncio.sleep(0)  # a task that is cancelled before it starts drops its arguments with a warning
        task.cancel()
        await asyncio.wait([task])


async def overwrites_the_job(jobs):
    while True:
        job = await jobs.get()
        if job is None:
            return
        branch, amount = job
        branch.run(amount)


async def reports_errors_to_the_job(jobs):
    while True:
        try:
            job = await jobs.get()
            job[0].run(1)
        except OSError:
            job[0].run(0)


async def has_an_idle_timeout(jobs):
    while True:
        with suppress(TimeoutError):
            branch, amount = await asyncio.wait_for(jobs.get(), 60)
            branch.run(amount)


async def overwrites_the_branch_conditionally(jobs):
    while True:
        job = await jobs.get()
        if job[0] is not None:
            branch = job[0]
        branch.run(job[1])


async def has_a_timeout_block(jobs):
    while True:
        try:
            async with asyncio.timeout(60):
                branch, amount = await jobs.get()
        except TimeoutError:
            continue
        branch.run(amount)


async def has_the_branch_on_its_stack(jobs):
    branch, _ = await jobs.get()
    branch.run(0)
    branch.run(await jobs.get())


@pytest.mark.parametrize(
    ("serve", "is_free"),
    [
        (overwrites_the_job, True),
        (reports_errors_to_the_job, True),
        (has_an_idle_timeout, True),
        (has_a_timeout_block, True),
        (overwrites_the_branch_conditionally, False),
        (has_the_branch_on_its_stack, False),
    ],
)
async def test_an_idle_worker_is_free_unless_it_can_still_read_the_branch(serve, is_free):
    jobs, ran = asyncio.Queue(), asyncio.Event()
    branch = SimpleNamespace(run=lambda _amount: ran.set())
    call = RunningCall("work", branch, OutsideWrites.REFUSED)
    token = current_call.set(call)
    task = asyncio.create_task(serve(jobs))
    current_call.reset(token)
    jobs.put_nowait((branch, 1))
    try:
        await ran.wait()
        await turns(5)
        assert is_free_worker(task, call) is is_free
    finally:
        task.cancel()
        await asyncio.wait([task])
