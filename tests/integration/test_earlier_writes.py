"""An async session's rollback keeps what its block wrote before the session's first statement, as in version 0.2.0."""

import asyncio
import itertools
from contextlib import asynccontextmanager, suppress

import asyncpg
import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from tests.support.accounts import Account
from tests.support.any_bench import alarms, bench, mariadb_bench, on, postgres_bench
from tests.support.roles import PAY, registered, run_as

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bench", "mariadb_bench", "postgres_bench"]

KEPT = "may have kept work that it meant to undo"
LOST = "also undid the writes that preceded the session's first statement"


async def committed(bench, function):
    """Runs `function`, which must commit. Returns the numbers of payments and events in the database."""
    assert await run_as(bench, "operation", function) is None
    return 100 - await bench.balance("ann"), len(await bench.sql("SELECT data FROM outlast_outbox"))


async def run_steps(branch, session, steps):
    for step in steps:
        match step:
            case "direct":
                await branch.execute(PAY)
            case "fetch":
                await branch.fetch("SELECT * FROM account")
            case "lock":
                await branch.fetch("SELECT * FROM account FOR UPDATE")
            case "publish":
                branch.publish("paid", "ann", {})
            case "helper":
                async with branch.session() as inner:
                    await inner.execute(text(PAY))
            case "write":
                await session.execute(text(PAY))
            case "read":
                await session.execute(text("SELECT * FROM account"))
            case "duplicate":
                session.add(Account(name="bob", balance=1))
                with pytest.raises(IntegrityError):
                    await session.flush()
                await session.rollback()
            case _:
                await getattr(session, step)()


def operation_of(steps, *factory):
    async def work(branch):
        async with branch.session(*factory) as session:
            await run_steps(branch, session, steps.split())

    return work


@on("postgres", "mariadb")
@pytest.mark.parametrize(
    ("steps", "result", "is_reported"),
    [
        ("direct rollback", (1, 0), True),
        ("direct read rollback", (1, 0), True),
        ("direct publish rollback rollback", (1, 1), True),
        ("direct read publish rollback", (1, 0), True),
        ("write commit direct rollback", (2, 0), True),
        ("direct commit rollback", (1, 0), False),
        ("direct read close", (1, 0), False),
        ("helper read rollback", (1, 0), False),
        ("lock read rollback", (0, 0), True),
        ("lock publish rollback", (0, 1), True),
        ("helper publish rollback", (1, 1), True),
        ("publish rollback", (0, 0), False),
        ("fetch publish read rollback", (0, 0), False),
    ],
)
async def test_a_rollback_keeps_earlier_writes(bench, caplog, steps, result, is_reported):
    assert await committed(bench, operation_of(steps)) == result
    assert [KEPT in each for each in alarms(caplog)] == [True] * is_reported


@on("postgres")
@pytest.mark.parametrize(
    ("steps", "payments", "is_reported"),
    [
        ("direct duplicate", 1, True),
        ("direct write direct rollback", 1, True),
        ("direct write close", 1, False),
        ("direct begin write rollback", 1, False),
        ("begin direct rollback", 0, False),
        ("read direct rollback", 0, False),
    ],
)
async def test_a_rollback_undoes_the_sessions_transaction(bench, caplog, steps, payments, is_reported):
    assert await committed(bench, operation_of(steps)) == (payments, 0)
    assert (KEPT in caplog.text) is is_reported


@on("postgres")
async def test_a_session_from_a_sessionmaker_undoes_earlier_writes(bench, caplog):
    assert await committed(bench, operation_of("direct publish duplicate", async_sessionmaker())) == (0, 0)
    assert not alarms(caplog)


@on("postgres")
@pytest.mark.parametrize("in_savepoint", [False, True])
async def test_an_exception_undoes_the_kept_writes_and_cancels_the_alarm(bench, caplog, in_savepoint):
    async def work(branch):
        with suppress(LookupError):
            async with branch.transaction() if in_savepoint else branch.session() as session:
                if in_savepoint:
                    await operation_of("direct duplicate")(branch)
                else:
                    await run_steps(branch, session, ["direct", "duplicate"])
                raise LookupError

    assert await committed(bench, work) == (0, 0)
    assert not alarms(caplog)


@on("postgres")
async def test_a_rollback_keeps_statements_that_outlast_does_not_recognize_as_writes(bench):
    async def work(branch):
        pay = await branch.prepare(PAY)
        async with branch.session() as session:
            await pay.fetch()
            await run_steps(branch, session, ["duplicate"])
            await branch.execute("SET LOCAL shop.tenant TO 'tea'")
            await run_steps(branch, session, ["write", "rollback"])
            assert await branch.fetchval("SHOW shop.tenant") == "tea"

    assert await committed(bench, work) == (1, 0)


@on("postgres")
async def test_a_nested_sessions_final_flush_is_kept_without_an_alarm(bench, caplog):
    async def work(branch):
        async with branch.session() as session:
            async with branch.session() as inner:
                (await inner.get_one(Account, "ann")).balance -= 1
            await session.rollback()

    assert await committed(bench, work) == (1, 0)
    assert not alarms(caplog)


@asynccontextmanager
async def own_savepoint(branch):
    await branch.execute("SAVEPOINT own")
    yield
    await branch.execute("RELEASE own")


@on("postgres")
@pytest.mark.parametrize("savepoint", [lambda branch: branch.transaction(), own_savepoint], ids=["block", "SQL"])
@pytest.mark.parametrize(
    ("before", "inside", "after", "payments", "alarm"),
    [
        ("", "direct write", "duplicate", 0, LOST),
        ("", "direct write", "close", 0, "may have lost work"),
        ("", "direct duplicate", "", 1, KEPT),
        ("direct write", "direct", "rollback", 1, KEPT),
    ],
)
async def test_a_rollback_never_keeps_half_of_a_finished_savepoint(
    bench, caplog, savepoint, before, inside, after, payments, alarm
):
    async def work(branch):
        async with branch.session() as session:
            await run_steps(branch, session, before.split())
            async with savepoint(branch):
                await run_steps(branch, session, inside.split())
            await run_steps(branch, session, after.split())

    assert await committed(bench, work) == (payments, 0)
    assert alarm in caplog.text


@on("postgres")
@pytest.mark.parametrize("factory", [(), (async_sessionmaker(),)], ids=["default", "sessionmaker"])
@pytest.mark.parametrize(
    ("steps", "events", "is_reported"),
    [
        ("duplicate publish duplicate publish", 1, True),
        ("duplicate publish commit duplicate publish", 2, False),
        ("duplicate write publish rollback", 0, False),
    ],
)
async def test_losing_the_event_about_an_earlier_rollback_is_reported(
    bench, caplog, factory, steps, events, is_reported
):
    assert await committed(bench, operation_of(steps, *factory)) == (0, events)
    assert ["rolled back the session again" in each for each in alarms(caplog)] == [True] * is_reported


@on("postgres")
async def test_a_kept_helper_does_not_hide_the_loss_of_an_event(bench, caplog):
    assert await committed(bench, operation_of("helper duplicate read publish duplicate")) == (1, 0)
    assert "rolled back the session again" in caplog.text


@on("postgres")
async def test_writes_that_a_failed_block_has_already_undone_cause_no_alarm(bench, caplog):
    async def work(branch):
        async with branch.session() as session:
            with suppress(LookupError):
                async with branch.transaction():
                    await run_steps(branch, session, ["direct", "write"])
                    raise LookupError
            await run_steps(branch, session, ["rollback", "write"])

    assert await committed(bench, work) == (1, 0)
    assert not alarms(caplog)


@on("postgres")
async def test_a_rollback_recovers_from_a_failed_direct_statement(bench, caplog):
    async def work(branch):
        async with branch.session() as session:
            await branch.execute(PAY)
            with suppress(asyncpg.DivisionByZeroError):
                await branch.execute("SELECT 1 / 0")
            await session.rollback()
        branch.publish("failed", "ann", {})

    assert await committed(bench, work) == (0, 1)
    assert LOST in caplog.text


@on("postgres")
async def test_a_rollback_of_the_sessions_connection_undoes_that_connections_writes(bench):
    async def work(branch):
        async with branch.session() as session:
            for _ in range(2):
                await session.bind.execute(text(PAY))
                await session.bind.rollback()

    assert await committed(bench, work) == (0, 0)


@on("postgres")
async def test_another_tasks_earlier_write_is_kept_without_an_alarm(bench, caplog):
    opened, paid = asyncio.Event(), asyncio.Event()

    async def add_bonus(branch):
        async with branch.session() as session:
            opened.set()
            await paid.wait()
            await run_steps(branch, session, ["duplicate"])

    async def charge(branch):
        await opened.wait()
        await branch.execute(PAY)
        paid.set()

    async def work(branch):
        await asyncio.gather(add_bonus(branch), charge(branch))

    assert await committed(bench, work) == (1, 0)
    assert not alarms(caplog)


@on("postgres")
async def test_every_short_program_has_the_same_result_as_with_plain_sqlalchemy(bench):
    programs = list(itertools.product(["direct", "write", "duplicate", "commit", "rollback"], repeat=3))
    balance = "SELECT balance FROM account WHERE name = 'ann'"
    expected, actual = {}, {}

    engine = create_async_engine("postgresql+asyncpg://", async_creator=lambda: asyncpg.connect(bench.dsn))
    async with engine.connect() as connection:
        driver = (await connection.get_raw_connection()).driver_connection
        for steps in programs:
            before = await connection.scalar(text(balance))
            async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
                await run_steps(driver, session, steps)
                await session.commit()
            expected[steps] = before - await driver.fetchval(balance)
            await connection.rollback()
    await engine.dispose()

    async def work(branch):
        await operation_of(" ".join(steps))(branch)
        actual[steps] = 100 - await branch.fetchval(balance)

    await bench.restart(registered("operation", work))
    for steps in programs:  # noqa: B007  # `work` reads it
        await bench.prepare(gid := bench.gid(), op="work")
        await bench.abort(gid)
    assert actual == expected
