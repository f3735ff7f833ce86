"""An operation that commits without part of its work, through no error that it can see, raises an alarm."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import asyncpg
import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from outlast import Operations
from tests.support.accounts import Account
from tests.support.any_bench import alarms, bench, mariadb_bench, on, postgres_bench, sqlite_bench
from tests.support.roles import PAY, run_as

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bench", "mariadb_bench", "postgres_bench", "sqlite_bench"]


# ------------------------------------------------------------------------------------------------- caught lock timeouts

LOCK_ANN = "SELECT 1 FROM account WHERE name = 'ann' FOR UPDATE"


async def catches_in_a_savepoint(branch):
    with suppress(Exception):
        async with branch.transaction():
            await branch.execute(PAY)


async def catches_in_an_async_session(branch):
    with suppress(Exception):
        async with branch.session() as session:
            (await session.get(Account, "ann")).balance -= 1


def catches_in_a_session(branch):
    with suppress(Exception), branch.session() as session:
        session.get(Account, "ann", with_for_update=True).balance -= 1


async def continues_with_another_row(branch):
    for name in ("ann", "bob"):
        with suppress(Exception):
            async with branch.transaction():
                await branch.execute("UPDATE account SET balance = balance - 1 WHERE name = $1", name)


def uses_nowait(branch):
    with suppress(DBAPIError), branch.session() as session:
        session.get(Account, "ann", with_for_update={"nowait": True}).balance -= 1


def sets_its_own_timeout(branch):
    with suppress(DBAPIError), branch.session() as session:
        session.execute(text("SET LOCAL lock_timeout = 10"))
        session.execute(text(PAY))


async def sets_its_own_timeout_in_the_same_script(branch):
    with suppress(asyncpg.LockNotAvailableError):
        async with branch.transaction():
            await branch.execute(f"SET LOCAL lock_timeout = 10; {PAY}")


async def sets_another_timeout(branch):
    await branch.execute("SET LOCAL statement_timeout = '30s'")
    await catches_in_a_savepoint(branch)


async def only_mentions_timeouts(branch):
    await branch.execute("SELECT 1 AS lock_timeout")
    with suppress(Exception):
        async with branch.transaction():
            await branch.execute(f"{PAY} AND name <> 'nowait'")


async def catches_another_error(branch):
    with suppress(asyncpg.UniqueViolationError):
        async with branch.transaction():
            await branch.execute("INSERT INTO account VALUES ('bob', 1)")


@on("postgres")
@pytest.mark.parametrize(
    ("function", "lock", "is_reported"),
    [
        (catches_in_a_savepoint, LOCK_ANN, True),
        (catches_in_an_async_session, LOCK_ANN, True),
        (catches_in_an_async_session, "LOCK account", True),
        (catches_in_a_session, LOCK_ANN, True),
        (continues_with_another_row, LOCK_ANN, True),
        (sets_another_timeout, LOCK_ANN, True),
        (only_mentions_timeouts, LOCK_ANN, True),
        (uses_nowait, LOCK_ANN, False),
        (sets_its_own_timeout, LOCK_ANN, False),
        (sets_its_own_timeout_in_the_same_script, LOCK_ANN, False),
        (catches_another_error, LOCK_ANN, False),
    ],
)
async def test_a_caught_lock_timeout_is_reported_unless_it_was_expected(bench, caplog, function, lock, is_reported):
    await bench.change(lock_within_s=0.05)
    async with bench.other.transaction():
        await bench.other.execute(lock)
        assert await run_as(bench, "operation", function) is None
    assert await bench.balance("ann") == 100
    assert ["lock timeout" in alarm for alarm in alarms(caplog)] == ([True] if is_reported else [])


@on("postgres")
async def test_a_statement_that_succeeds_on_a_retry_is_not_reported(bench, caplog):
    async def retries(branch):
        await catches_in_an_async_session(branch)
        await bench.other.execute("ROLLBACK")
        await catches_in_an_async_session(branch)

    await bench.change(lock_within_s=0.05)
    await bench.other.execute(f"BEGIN; {LOCK_ANN}")
    assert await run_as(bench, "operation", retries) is None
    assert (await bench.balance("ann"), alarms(caplog)) == (99, [])


# ------------------------------------------------------------------------------------------------- nested sessions


def charge_fee(branch, name="ann", fee=1):
    with branch.session() as session:
        session.get(Account, name, with_for_update=True).balance -= fee


def uses_the_old_balance(branch, _session, ann):
    charge_fee(branch)
    ann.balance -= 10


def charges_two_fees(branch, _session, ann):
    charge_fee(branch)
    charge_fee(branch)
    ann.balance -= 10


def refunds_each_fee(branch, _session, ann):
    for fee in (1, -1, 1, -1):
        charge_fee(branch, fee=fee)
    ann.balance -= 10


def changes_before_the_helper(branch, _session, ann):
    ann.balance -= 10
    charge_fee(branch)


def refreshes(branch, session, ann):
    charge_fee(branch)
    session.refresh(ann)
    ann.balance -= 10


def updates_in_sql(branch, _session, ann):
    charge_fee(branch)
    ann.balance = Account.balance - 10


def changes_twice(branch, session, ann):
    charge_fee(branch, "bob")
    ann.balance -= 5
    session.flush()
    ann.balance -= 5


def helps_another_account(branch, _session, ann):
    charge_fee(branch, "bob")
    ann.balance -= 10


@on("sqlite", "postgres", "mariadb")
@pytest.mark.parametrize(
    ("habit", "balance", "is_reported"),
    [
        (uses_the_old_balance, 90, True),
        (changes_before_the_helper, 90, True),
        (charges_two_fees, 90, True),
        (refunds_each_fee, 90, False),
        (refreshes, 89, False),
        (updates_in_sql, 89, False),
        (changes_twice, 90, False),
        (helps_another_account, 90, False),
    ],
)
async def test_overwriting_the_update_of_a_nested_session_is_reported(bench, caplog, habit, balance, is_reported):
    def work(branch):
        with branch.session() as session:
            habit(branch, session, session.get(Account, "ann", with_for_update=True))

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == balance
    assert ["overwrote Account.balance" in alarm for alarm in alarms(caplog)] == ([True] if is_reported else [])


@on("postgres")
async def test_an_async_session_that_overwrites_a_nested_update_is_reported(bench, caplog):
    async def work(branch):
        async with branch.session() as session:
            ann = await session.get(Account, "ann")
            async with branch.session() as nested:
                (await nested.get(Account, "ann")).balance -= 1
            ann.balance -= 10

    assert await run_as(bench, "operation", work) is None
    assert ["overwrote Account.balance" in alarm for alarm in alarms(caplog)] == [True]


@on("sqlite", "postgres", "mariadb")
async def test_sessions_in_threads_that_overwrite_each_other_are_refused(bench):
    loaded = threading.Barrier(2, timeout=10)

    def charge(branch):
        with branch.session() as session:
            ann = session.get(Account, "ann", with_for_update=True)
            loaded.wait()
            ann.balance -= 1

    def work(branch):
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(charge, [branch] * 2))

    reason = await run_as(bench, "operation", work)
    assert reason.startswith("work_discarded: work overwrote Account.balance, which a session in another thread")
    assert await bench.balance("ann") == 100


@on("sqlite", "postgres", "mariadb")
async def test_sessions_in_threads_may_update_one_row_under_a_lock(bench, caplog):
    lock = threading.Lock()

    def charge(branch, fee):
        with lock:
            charge_fee(branch, fee=fee)

    def work(branch):
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(charge, [branch] * 6, [1, -1, 1, 2, -2, 2]))

    assert await run_as(bench, "operation", work) is None
    assert (await bench.balance("ann"), alarms(caplog)) == (97, [])


@on("sqlite", "postgres")
async def test_the_function_may_reset_and_change_a_number_that_a_finished_job_has_changed(bench):
    def work(branch):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(charge_fee, branch).result()
        branch.execute("UPDATE account SET balance = 100")
        charge_fee(branch)

    assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == 99


@on("sqlite", "postgres")
async def test_a_nested_update_that_was_rolled_back_is_not_reported(bench, caplog):
    def work(branch):
        with branch.session() as session:
            ann = session.get(Account, "ann")
            with suppress(KeyError), branch.transaction():
                charge_fee(branch)
                raise KeyError
            ann.balance -= 10

    assert await run_as(bench, "operation", work) is None
    assert (await bench.balance("ann"), alarms(caplog)) == (90, [])


# ------------------------------------------------------------------------------------------------- typed calls

helpers = Operations("helpers")


@helpers.operation
def pay(branch, times: int = 1) -> None:
    for _ in range(times):
        branch.execute(PAY)


def drops_the_call(_branch):
    pay.call(times=1)


def drops_a_call_with_unpacked_arguments(_branch):
    pay.call(**dict.fromkeys(["times"], 1))


def returns_the_call(_branch):
    return pay.call()


def keeps_the_call(_branch):
    plan = [pay.call(times=1)]
    plan.append(pay.call())
    plan.extend(map(pay.call, [1, 2]))


@on("sqlite")
@pytest.mark.parametrize(
    ("function", "is_reported"),
    [
        (drops_the_call, True),
        (drops_a_call_with_unpacked_arguments, True),
        (returns_the_call, True),
        (keeps_the_call, False),
    ],
)
async def test_a_typed_call_that_an_operation_drops_is_reported(bench, caplog, function, is_reported):
    assert await run_as(bench, "operation", function) is None
    assert ["that operation did not run" in alarm for alarm in alarms(caplog)] == ([True] if is_reported else [])
