"""PostgreSQL enforces the deadline of an application's branch, whatever timeouts the session has."""

import asyncio
from contextlib import suppress
from pathlib import Path

import asyncpg
import pytest

from outlast.participants.postgres.application import Postgres
from tests.support.postgres_bank import bank
from tests.support.socket_before import SocketBefore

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


class SlowToClose(SocketBefore):
    """When the server first ends a session, passes on its last message, and leaves the client's socket open."""

    def __init__(self, server):
        super().__init__(server)
        self.server_closed = asyncio.Event()

    async def _serve(self, reader, writer, up_reader, up_writer):
        async def forward(source, target):
            with suppress(ConnectionError):
                while data := await source.read(65536):
                    target.write(data)
                    await target.drain()

        async def answer():
            await forward(up_reader, writer)
            if self.server_closed.is_set():
                writer.close()
            self.server_closed.set()

        await asyncio.gather(forward(reader, up_writer), answer())


async def test_a_branch_closes_while_the_server_is_ending_its_session(bank):
    folder = Path(bank.dsn.partition("host=")[2].partition("&")[0])
    async with (
        SlowToClose(folder / ".s.PGSQL.5432") as proxy,
        asyncpg.create_pool(bank.dsn, host=str(proxy.path.parent), min_size=0, max_size=1) as pool,
    ):
        work = await in_one_step(pool, 60)
        await bank.take(work.connection, "ann", 10)
        await bank.other.execute("SELECT pg_terminate_backend($1)", work.connection.get_server_pid())
        await asyncio.wait_for(proxy.server_closed.wait(), 60)
        await bank.over()  # meanwhile, the client reads the server's last message
        assert work.is_connected
        await work.close()
        assert await pool.fetchval("SELECT balance FROM account WHERE name = 'ann'", timeout=60) == 100


@both_ways
async def test_shorter_timeouts_stay_and_none_outlives_the_branch(bank, begin):
    connection = await asyncpg.connect(bank.dsn, server_settings={"statement_timeout": "20s"})
    work = await begin(connection, 60)
    await connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")  # no snapshot was taken
    assert await timeouts(connection) == supported(connection, ["60001ms", "20s", "1min"])
    await work.close()
    assert await timeouts(connection) == supported(connection, ["0", "20s", "0"])
    await connection.close()
