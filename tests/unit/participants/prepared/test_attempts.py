"""While a database is down, connection attempts run one at a time, with pauses in between."""

import asyncio

import pytest

from outlast.cluster.lab.virtual.cluster import VirtualCluster
from outlast.participants.manager import Unavailable
from outlast.participants.prepared.attempts import REST_S, Attempts
from tests.support.waiting import eventually


class Database:
    """Counts who knocks. While `away` nobody gets in; while `slow` is set, nobody hears anything before it is."""

    def __init__(self) -> None:
        self.away = True
        self.slow: asyncio.Event | None = None
        self.knocks = 0

    async def connect(self) -> int:
        self.knocks += 1
        if self.slow is not None:
            await self.slow.wait()
        if self.away:
            raise Unavailable(f"attempt {self.knocks} found nobody")
        return self.knocks


async def knock(attempts: Attempts[int]) -> str | int:
    try:
        return await attempts.connect()
    except Unavailable as error:
        return str(error)


def test_attempts_are_rate_limited_while_the_database_is_down() -> None:
    async def main() -> None:
        database = Database()
        attempts = Attempts(database.connect)
        for number in (1, 2, 3):
            assert await knock(attempts) == f"attempt {number} found nobody"
            await asyncio.sleep(0.9 * REST_S)
            assert await knock(attempts) == f"attempt {number} found nobody"
            assert database.knocks == number
            await asyncio.sleep(0.2 * REST_S)

    VirtualCluster(1).perform(main())


async def trying_slowly(database: Database, attempts: Attempts[int]) -> asyncio.Task[str | int]:
    """The attempt after one that has failed, under way, and nobody hears anything of it yet."""
    await knock(attempts)
    attempts._again_at = 0.0
    database.slow = asyncio.Event()
    trying = asyncio.create_task(knock(attempts))
    await eventually(lambda: database.knocks == 2)
    return trying


async def test_during_an_attempt_other_callers_get_the_last_error() -> None:
    database = Database()
    attempts = Attempts(database.connect)
    trying = await trying_slowly(database, attempts)
    assert [await knock(attempts) for _ in range(20)] == ["attempt 1 found nobody"] * 20
    assert database.knocks == 2
    database.away = False
    assert database.slow is not None
    database.slow.set()
    assert await trying == 2
    assert await asyncio.gather(*(knock(attempts) for _ in range(5))) == [3, 4, 5, 6, 7], "it is back, for all"


async def test_a_cancelled_attempt_lets_others_try() -> None:
    database = Database()
    attempts = Attempts(database.connect)
    trying = await trying_slowly(database, attempts)
    trying.cancel()
    with pytest.raises(asyncio.CancelledError):
        await trying
    database.away, database.slow = False, None
    assert await knock(attempts) == 3


async def test_attempts_run_concurrently_while_the_database_is_up() -> None:
    database = Database()
    database.away, database.slow = False, asyncio.Event()
    attempts = Attempts(database.connect)
    knocking = [asyncio.ensure_future(knock(attempts)) for _ in range(3)]
    await eventually(lambda: database.knocks == 3)
    database.slow.set()
    assert await asyncio.gather(*knocking) == [3, 3, 3]
