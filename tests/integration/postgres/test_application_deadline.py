"""PostgreSQL enforces the deadline of an application's branch, whatever timeouts the session has."""

from contextlib import suppress

import asyncpg
import pytest

from outlast.participants.postgres.application import Postgres
from tests.support.postgres_bank import bank

pytest_plugins = ["tests.support.postgres"]

__all__ = ["bank"]

TIMEOUTS = ("transaction_timeout", "statement_timeout", "idle_in_transaction_session_timeout")


def supported(connection, values):
    """Takes one value for each of `TIMEOUTS`, and drops the first before PostgreSQL 17, which introduced it."""
    return values if connection.get_server_version().major >= 17 else values[1:]


async def timeouts(connection):
    return [await connection.fetchval(f"SHOW {name}") for name in supported(connection, TIMEOUTS)]


async def in_two_steps(connection, within_s):
    work = await Postgres(connection).outlast_begin("test-1-1", "bank")
    await work.end_within(within_s)
    return work


async def in_one_step(connection, within_s):
    return await Postgres(connection).begin_within("test-1-1", "bank", lambda: within_s)


both_ways = pytest.mark.parametrize("begin", [in_two_steps, in_one_step])


@both_ways
async def test_a_timeout_that_is_set_between_two_branches_stays(bank, begin):
    connection = await asyncpg.connect(bank.dsn)
    for own, expected in (("0", "1min"), ("20s", "20s"), ("0", "1min")):
        await connection.execute(f"SET statement_timeout TO '{own}'")
        work = await begin(connection, 60)
        assert await timeouts(connection) == supported(connection, ["60001ms", expected, "1min"])
        await work.close()
    await connection.close()


@pytest.mark.parametrize("own_timeout", ["0", "1h"])
@pytest.mark.parametrize("after_an_error", [False, True])
async def test_an_idle_branch_loses_its_locks(bank, own_timeout, after_an_error):
    settings = dict.fromkeys(supported(bank.other, TIMEOUTS), own_timeout)
    connection = await asyncpg.connect(bank.dsn, server_settings=settings)
    work = await Postgres(connection).outlast_begin("test-1-1", "bank")
    await bank.take(connection, "ann", 10)
    await work.end_within(2)
    if after_an_error:
        with suppress(asyncpg.DivisionByZeroError):
            async with connection.transaction():
                await connection.execute("SELECT 1 / 0")
    await bank.over()
    await work.close()
    assert connection.is_closed()


@both_ways
async def test_shorter_timeouts_stay_and_none_outlives_the_branch(bank, begin):
    connection = await asyncpg.connect(bank.dsn, server_settings={"statement_timeout": "20s"})
    work = await begin(connection, 60)
    await connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")  # no snapshot was taken
    assert await timeouts(connection) == supported(connection, ["60001ms", "20s", "1min"])
    await work.close()
    assert await timeouts(connection) == supported(connection, ["0", "20s", "0"])
    await connection.close()
