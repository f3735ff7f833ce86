"""Plain functions run in threads with a synchronous branch, unless they are async code in disguise."""

import asyncio
import contextvars
import re
import runpy
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps

import pytest
from sqlalchemy import text

from outlast import Operations, testing
from outlast.coordinator.protocol.messages import Done, Prepare, Prepared, ReadOnly
from outlast.coordinator.telemetry.tracing import trace_headers
from outlast.participants.manager import Envelope, Stamp
from outlast.participants.postgres import SyncPostgresBranch
from tests import ROOT
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.mariadb_bench import mysql_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import PAY, registered, run_as
from tests.support.step_contract import do
from tests.support.world import eventually

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "mysql_bench", "postgres_bench"]

PATIENCE_S = 60
DEADLINE_MS = 1500
"""Ample for a function to reach the place where it blocks."""


@pytest.fixture(params=["postgres", "mariadb"])
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


@pytest.fixture
def gate():
    """Blocks functions like a slow SDK, until the test opens it or ends."""
    gate = threading.Event()
    yield gate
    gate.set()


async def prepare(bench, op, **stamp):
    message = Prepare(gid=bench.gid(), branch="b", payload=b'{"op": "%s"}' % op.encode())
    envelope = Envelope(message, Stamp(epoch=1, **stamp))
    with envelope.traced():  # as the server does
        (vote,) = await bench.manager.handle([envelope])
    return vote


async def test_a_blocking_call_stalls_no_other_operation(bench, gate):
    operations, blocked = Operations(), []

    @operations.operation
    def slow(branch):
        branch.execute(PAY)
        blocked.append(True)
        assert gate.wait(PATIENCE_S)

    @operations.operation
    def plain(branch):
        return branch.fetch("SELECT 1")[0][0]

    @operations.operation
    async def coroutine(branch):
        return (await branch.fetch("SELECT 2"))[0][0]

    await bench.change(work_within_s=PATIENCE_S)
    await bench.restart(operations)
    step = asyncio.create_task(do(bench, bench.gid(), kind="retry", op="slow"))
    await eventually(lambda: blocked, "the function blocks")
    assert [(await prepare(bench, op)).result for op in ("plain", "coroutine")] == [b"1", b"2"]
    assert not step.done()
    gate.set()
    assert isinstance(await step, Done)
    assert await bench.balance("ann") == 99


async def test_threads_that_outlive_their_deadline_cannot_write_and_fill_the_pool(bench, gate, caplog):
    operations, errors = Operations(thread_limit=2), []

    def late(*uses):
        assert gate.wait(PATIENCE_S)
        for use in uses:
            with pytest.raises(RuntimeError, match="the operation is over") as caught:
                use()
            errors.append(caught.value)

    @operations.operation
    def direct(branch):
        branch.execute("UPDATE account SET balance = 0 WHERE name = 'bob'")
        late(partial(branch.execute, PAY), partial(branch.publish, "paid", "ann", {}))

    @operations.operation
    def in_a_session(branch):
        try:
            with branch.session() as session:
                session.execute(text(PAY))
                late(partial(session.execute, text(PAY)))
        except RuntimeError as error:
            errors.append(error)

    @operations.operation
    def warm_up(branch):
        """The first session loads modules and queries the server, which must not count against the deadline."""
        with branch.session() as session:
            session.execute(text("SELECT 1"))

    operations.operation("quick")(lambda _branch: None)
    await bench.restart(operations)
    assert isinstance(await do(bench, bench.gid(), kind="retry", op="warm_up"), Done)
    assert await run_quickly_once(bench)
    votes = await asyncio.gather(*(prepare(bench, op, deadline_ms=DEADLINE_MS) for op in ("direct", "in_a_session")))
    assert [(vote.reason, vote.retryable) for vote in votes] == [("too_slow", True)] * 2
    assert "gate.wait(PATIENCE_S)" in caplog.text, "the log shows where the thread is stuck"

    refusal = await prepare(bench, "quick")
    assert refusal.retryable
    assert refusal.reason.startswith("busy: all 2 threads (thread_limit) are in use, 2 of them")

    await bench.restart(operations)  # does not wait for the threads
    gate.set()
    await eventually(lambda: len(errors) == 4, "both functions have tried to go on")
    await eventually(partial(run_quickly_once, bench), "the threads are free again")
    assert (await bench.balance("ann"), await bench.balance("bob")) == (100, 100)
    assert not await bench.sql("SELECT topic FROM outlast_outbox")
    assert "ALARM" not in caplog.text


async def run_quickly_once(bench):
    return isinstance(await prepare(bench, "quick"), ReadOnly)


async def test_a_function_that_waits_too_long_for_a_thread_never_runs(postgres_bench, gate):
    operations, ran = Operations(thread_limit=1), []
    operations.operation("slow")(lambda branch: ran.append(branch.gid) or gate.wait(PATIENCE_S))
    await postgres_bench.change(work_within_s=PATIENCE_S)
    await postgres_bench.restart(operations)
    first = asyncio.create_task(prepare(postgres_bench, "slow"))
    await eventually(lambda: ran, "the first call has the thread")
    assert (await prepare(postgres_bench, "slow", deadline_ms=DEADLINE_MS)).reason.startswith("busy: all 1 threads")
    gate.set()
    votes = [await first, await prepare(postgres_bench, "slow")]
    assert ran == [vote.gid for vote in votes]


async def test_a_statement_in_flight_ends_at_the_deadline(postgres_bench):
    operations, errors = Operations(), []

    @operations.operation
    def work(branch):
        try:
            with branch.transaction():
                branch.execute(f"{PAY}; SELECT pg_sleep(60)")
        except RuntimeError as error:
            errors.append(str(error))

    await postgres_bench.restart(operations)
    assert (await prepare(postgres_bench, "work", deadline_ms=DEADLINE_MS)).reason == "too_slow"
    assert (await eventually(lambda: errors, "the thread is released"))[0].startswith("the operation is over")
    assert await postgres_bench.balance("ann") == 100


async def test_context_variables_and_the_trace_reach_the_thread(postgres_bench):
    tenant, operations = contextvars.ContextVar("tenant"), Operations()
    trace = "0af7651916cd43dd8448eb211c80319c"

    @operations.operation
    def work(_branch):
        found = [tenant.get(), trace in trace_headers()["traceparent"], threading.current_thread().daemon]
        tenant.set("changed in the thread")
        return found

    await postgres_bench.restart(operations)
    for name in ("first", "second"):
        tenant.set(name)
        vote = await prepare(postgres_bench, "work", traceparent=f"00-{trace}-b7ad6b7169203331-01")
        assert vote.result == b'["%s",true,true]' % name.encode()


async def pay(branch):
    await branch.execute(PAY)


async def logged(statement):
    return await statement


@wraps(pay)
def decorated(*arguments):
    asyncio.get_running_loop()
    return pay(*arguments)


class Service:
    async def pay(self, branch):
        async with branch.session() as session:
            await session.execute(text(PAY))


HIDDEN = {"service": Service(), "start": asyncio.create_task, "pay": pay}
"""Bytecode does not reveal what a function takes from here."""


def returns_a_hidden_coroutine(branch):
    return HIDDEN["service"].pay(branch)


def starts_a_hidden_task(branch):
    branch.publish("paid", "ann", {})
    return HIDDEN["start"](HIDDEN["pay"](branch))


def uses_other_threads(branch):
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(branch.fetch, ["SELECT 1"] * 8))
        threads.submit(branch.execute, PAY).result()


def runs_a_loop_of_its_own(branch):
    asyncio.run(asyncio.sleep(0))
    branch.execute(PAY)


def reuses_an_async_helper(branch):
    branch.run(pay)


def uses_a_session(branch):
    with branch.session() as session:
        session.execute(text(PAY))


async def test_each_style_of_plain_function_does_its_work_once(bench):
    styles = [
        decorated,
        partial(pay),
        lambda branch: pay(branch),  # noqa: PLW0108
        lambda branch: branch.execute(PAY),
        lambda branch: logged(branch.execute(PAY)),
        lambda branch: asyncio.wait_for(branch.execute(PAY), PATIENCE_S),
        lambda branch: asyncio.ensure_future(branch.execute(PAY)),
        lambda branch: asyncio.gather(pay(branch)),
        returns_a_hidden_coroutine,
        starts_a_hidden_task,
        uses_other_threads,
        runs_a_loop_of_its_own,
        reuses_an_async_helper,
    ]
    operations = Operations()
    for number, style in enumerate(styles):
        operations.operation(f"style{number}")(style if not isinstance(style, partial) else wraps(pay)(style))
    await bench.restart(operations)
    for number, style in enumerate(styles):
        answer = await do(bench, bench.gid(), kind="retry", op=f"style{number}")
        assert (type(answer), await bench.balance("ann")) == (Done, 99 - number), (style, answer)
    assert len(await bench.sql("SELECT topic FROM outlast_outbox")) == 1


async def test_plain_functions_work_on_mysql(mysql_bench):
    for paid, function in enumerate([lambda branch: branch.execute(PAY), uses_a_session], 1):
        assert await run_as(mysql_bench, "operation", function) is None
        assert await mysql_bench.balance("ann") == 100 - paid


class Repository:
    def __init__(self, branch):
        self.branch = branch

    def pay(self):
        return asyncio.wait_for(self.branch.execute(PAY), PATIENCE_S)


async def test_a_function_that_awaits_a_statement_through_a_helper_works_when_it_is_retried(bench):
    await bench.restart(registered("operation", lambda branch: Repository(branch).pay()))
    refusal = await bench.prepare(bench.gid(), op="work")
    assert refusal.reason.startswith("needs_event_loop: ")
    assert refusal.retryable
    gid = bench.gid()
    assert isinstance(await bench.prepare(gid, op="work"), Prepared)
    await bench.commit(gid)
    assert await bench.balance("ann") == 99


async def test_a_missing_loop_after_a_statement_fails_with_advice(postgres_bench, caplog):
    def work(branch):
        branch.execute(PAY)
        getattr(asyncio, "get_running_loop")()  # noqa: B009

    assert await run_as(postgres_bench, "operation", work) == "operation_failed"
    assert "To use asyncio, define it with `async def`" in caplog.text
    assert await postgres_bench.balance("ann") == 100


async def test_the_connection_has_blocking_methods(postgres_bench):
    operations = Operations()

    @operations.operation
    def work(branch: SyncPostgresBranch) -> list[str]:
        branch.connection.copy_records_to_table("account", records=[("dee", 1), ("eve", 2)])
        branch.executemany("DELETE FROM account WHERE name = $1", ((branch.fetchval("SELECT 'bob'"),) for _ in "a"))
        return [row["name"] for row in branch.connection.prepare("SELECT name FROM account ORDER BY name").fetch()]

    await postgres_bench.restart(operations)
    vote = await prepare(postgres_bench, "work")
    assert (type(vote), getattr(vote, "result", vote)) == (Prepared, b'["ann","cy","dee","eve"]')


async def test_a_rehearsal_finds_what_a_plain_compensation_leaves(bench):
    with pytest.raises(AssertionError, match="account"):
        await asyncio.to_thread(testing.rehearse, bench.dsn, registered("step", uses_a_session), {"op": "work"})
    assert await bench.balance("ann") == 100


async def test_the_example_in_the_manual(postgres_bench, tmp_path):
    page = (ROOT / "docs" / "PARTICIPANTS.md").read_text()
    (code,) = [block for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "@billing" in block]
    (tmp_path / "billing.py").write_text(code)
    await postgres_bench.other.execute(
        "ALTER TABLE account RENAME balance TO cents; DROP TABLE entry; CREATE TABLE entry(name text, cents int)"
    )
    await postgres_bench.restart(runpy.run_path(str(tmp_path / "billing.py"))["billing"])
    charge = partial(do, postgres_bench, kind="retry", op="charge", cents=30)
    assert (await charge(postgres_bench.gid(), name="nobody")).reason == "unknown_account"
    assert isinstance(await charge(postgres_bench.gid(), name="ann"), Done)
    rows = await postgres_bench.sql("SELECT name, account.cents, entry.cents FROM account JOIN entry USING (name)")
    assert [tuple(row) for row in rows] == [("ann", 70, 30)]
