"""Participants that are killed between an effect, its record and the answer: each step is done and undone once."""

import asyncio
import os
import signal
import sys

import aiohttp
import apsw
import pytest

from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Do,
    Done,
    Pending,
    Prepare,
    Prepared,
    Refused,
    Stamp,
    Undo,
)
from outlast.coordinator.wire import answer_from_wire, call_of, request_to_wire
from tests.support.step_databases import balance_of
from tests.support.step_process import KINDS, POINTS, RESERVING

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures", "tests.support.step_fixtures"]
pytestmark = pytest.mark.processes

DEADLINE_S = 60.0
PAYLOAD = b'{"op":"charge","amount":7}'


class Participant:
    """A process that is started again whenever it has died."""

    def __init__(self, kind, folder, points):
        self.words = (sys.executable, "-m", "tests.support.step_process", kind, str(folder), *points)
        self.kind, self.folder, self.lives = kind, folder, 0

    async def start(self):
        self.lives += 1
        self.process = await asyncio.create_subprocess_exec(*self.words, stdout=asyncio.subprocess.PIPE)
        async with asyncio.timeout(DEADLINE_S):
            line = (await self.process.stdout.readline()).decode()
        self.url = line.removeprefix("listening on ").strip()

    async def stop(self):
        if self.process.returncode is None:
            os.kill(self.process.pid, signal.SIGKILL)
        await self.process.wait()

    async def ask(self, message):
        """The answer, as a coordinator gets it: it asks until there is one."""
        body = request_to_wire(message, Stamp(epoch=1))
        async with asyncio.timeout(DEADLINE_S):
            while True:
                try:
                    async with (
                        aiohttp.ClientSession() as session,
                        session.post(f"{self.url}/{call_of(message)}", json=body) as response,
                    ):
                        answer = answer_from_wire(message, response.status, await response.json())
                except aiohttp.ClientError, OSError:
                    assert await self.process.wait() == -signal.SIGKILL
                    await self.start()
                    continue
                if not isinstance(answer, Pending):
                    return answer

    async def taken(self):
        """What is charged in all."""
        if self.kind in ("postgres", "mariadb"):
            return 100 - await balance_of(self.kind, self.folder)
        if self.kind != "sqlite":
            return sum(int(file.read_text()) for file in (self.folder / "sales").iterdir())
        connection = apsw.Connection(str(self.folder / "shop.db"))
        balance = connection.execute("SELECT balance FROM account").get
        connection.close()
        return 100 - balance


@pytest.mark.parametrize("kind", KINDS)
async def test_a_step_is_done_and_undone_once_wherever_its_participant_dies(folder, kind):
    participant = Participant(kind, folder, POINTS)
    await participant.start()
    try:
        for number in (1, 2):
            step = Do(gid=f"shop-1-{number}", branch="b", payload=PAYLOAD)
            done = await participant.ask(step)
            assert done == Done(gid=step.gid, branch="b", result=b'{"amount":7}')
            assert await participant.taken() == 7 * number
            assert await participant.ask(step) == done
        assert await participant.taken() == 14
        for _ in range(2):
            assert isinstance(await participant.ask(Undo(gid="shop-1-1", branch="b")), Acked)
            assert await participant.taken() == 7
        assert isinstance(await participant.ask(Do(gid="shop-1-1", branch="b", payload=PAYLOAD)), Refused)
        assert await participant.taken() == 7
        assert participant.lives == 1 + len(POINTS), "it died at every point"
    finally:
        await participant.stop()


@pytest.mark.parametrize("kind", KINDS)
async def test_a_step_that_perhaps_is_done_is_undone_after_the_crash(folder, kind):
    participant = Participant(kind, folder, ("do: effect",))
    await participant.start()
    step = Do(gid="shop-1-1", branch="b", payload=PAYLOAD)
    try:
        async with aiohttp.ClientSession() as session:
            with pytest.raises((aiohttp.ClientError, OSError)):
                await session.post(f"{participant.url}/do", json=request_to_wire(step, Stamp(epoch=1)))
        assert isinstance(await participant.ask(Undo(gid="shop-1-1", branch="b")), Acked)
        assert await participant.taken() == 0
        assert (await participant.ask(step)).reason == "undone"
        assert await participant.taken() == 0
    finally:
        await participant.stop()


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mariadb"])
async def test_a_reservation_is_made_and_ended_once_wherever_its_participant_dies(folder, kind):
    participant = Participant(kind, folder, RESERVING)
    await participant.start()
    try:
        for number, end, taken in ((1, Commit, 8), (2, Abort, 8)):
            hold = Prepare(gid=f"shop-1-{number}", branch="b", payload=b'{"op":"hold","amount":7}')
            held = await participant.ask(hold)
            assert held == Prepared(gid=hold.gid, branch="b", result=b'{"amount":7}', reserved=True)
            assert await participant.taken() == 7 + 8 * (number - 1)
            assert await participant.ask(hold) == held
            for _ in range(2):
                assert isinstance(await participant.ask(end(gid=hold.gid, branch="b")), Acked)
                assert await participant.taken() == taken
        assert participant.lives == 1 + len(RESERVING), "it died at every point"
    finally:
        await participant.stop()


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mariadb"])
async def test_external_effects_of_a_try_are_cancelled_after_the_crash(folder, kind):
    participant = Participant(kind, folder, ("try: elsewhere", "cancel: elsewhere"))
    await participant.start()
    try:
        for number, wanted in ((1, Refused), (2, Prepared)):
            tried = Prepare(gid=f"shop-1-{number}", branch="b", payload=b'{"op":"authorize"}')
            vote = await participant.ask(tried)
            assert isinstance(vote, wanted)
            assert (folder / "authorized").exists() == isinstance(vote, Prepared)
            assert await participant.ask(tried) == vote
        assert participant.lives == 3, "it died at both points"
    finally:
        await participant.stop()


async def test_a_step_that_is_done_twice_is_noticed(tmp_path):
    participant = Participant("careless", tmp_path, ("do: effect",))
    await participant.start()
    try:
        assert isinstance(await participant.ask(Do(gid="shop-1-1", branch="b", payload=PAYLOAD)), Done)
        assert await participant.taken() == 14
    finally:
        await participant.stop()
