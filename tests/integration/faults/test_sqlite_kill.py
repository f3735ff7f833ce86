"""An SQLite participant is killed under load, and every answer that it gave remains true."""

import asyncio
import os
import random
import signal
import sys
from collections import Counter
from dataclasses import dataclass, field

import aiohttp
import apsw
import pytest

from outlast.coordinator.protocol.messages import (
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
from outlast.coordinator.reading.json_text import Malformed
from outlast.coordinator.wire import answer_from_wire, call_of, request_to_wire
from outlast.participants.shop import inventory

pytestmark = pytest.mark.processes

SKUS, STOCK, CLIENTS, KILLS = 400, 1000, 32, 3
ENOUGH_VOTES = 300
"""Acknowledged prepares between two kills."""
DEADLINE_S = 60.0


@dataclass
class Told:
    """What the participant has said, over all its lives."""

    prepared: dict[str, str] = field(default_factory=dict)  # gid -> SKU, neither acked nor perhaps committed
    perhaps: dict[str, str] = field(default_factory=dict)  # a commit was sent, and not answered
    committed: dict[str, str] = field(default_factory=dict)
    refused: Counter = field(default_factory=Counter)
    steps: dict[str, bool | None] = field(default_factory=dict)  # gid -> whether it is done; None: perhaps
    votes: int = 0


class Participant:
    """The inventory as a process of its own."""

    def __init__(self, folder):
        self.folder = folder

    async def start(self):
        self.process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "outlast.participants.shop", "inventory", "--data", str(self.folder)),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        async with asyncio.timeout(DEADLINE_S):
            line = (await self.process.stdout.readline()).decode()
        if not line.startswith("listening on http://127.0.0.1:"):
            raise AssertionError(line + (await self.process.stderr.read()).decode())
        self.url = line.removeprefix("listening on ").strip()

    async def end(self, number):
        os.kill(self.process.pid, number)
        async with asyncio.timeout(DEADLINE_S):
            _, errors = await self.process.communicate()
        return self.process.returncode, errors.decode()


class Load:
    """Clients that reserve pieces, and commit about half of what they reserved. steps: how much they do in sagas."""

    def __init__(self, participant, told, rng, steps=0.0):
        self.participant, self.told, self.rng, self.steps = participant, told, rng, steps
        self.last = 0
        self.enough = asyncio.Event()

    async def send(self, session, message):
        """The answer, as a coordinator gets it: what is pending is asked again."""
        while isinstance(answer := await self.ask(session, message), Pending):
            pass
        return answer

    async def ask(self, session, message):
        body = request_to_wire(message, Stamp(epoch=1))
        async with session.post(f"{self.participant.url}/{call_of(message)}", json=body) as response:
            return answer_from_wire(message, response.status, await response.json())

    def reserve(self, sku):
        self.last += 1
        payload = f'{{"op":"reserve","sku":"{sku}","quantity":1}}'.encode()
        return Prepare(gid=f"shop-1-{self.last}", branch="inventory", payload=payload)

    async def step(self, session):
        """A step of a saga, undone in half of the cases. False: it was killed meanwhile."""
        prepare = self.reserve(f"sku-{self.rng.randrange(SKUS)}")
        step = Do(gid=prepare.gid, branch=prepare.branch, payload=prepare.payload)
        self.told.steps[step.gid] = None
        try:
            while isinstance(done := await self.ask(session, step), Pending):
                if done.reason is not None:
                    # A branch may hold the lock until the end. If all clients waited for that, nobody would vote.
                    assert done.reason.startswith("locked: stock: ")
                    return True
            assert isinstance(done, Done)
            self.told.steps[step.gid] = True
            if self.rng.random() < 0.5:
                self.told.steps[step.gid] = None
                if isinstance(await self.ask(session, Undo(gid=step.gid, branch="inventory")), Acked):
                    self.told.steps[step.gid] = False
        except aiohttp.ClientError, OSError, Malformed:
            return False
        return True

    async def undo(self, session, gid):
        assert isinstance(await self.send(session, Undo(gid=gid, branch="inventory")), Acked)
        self.told.steps[gid] = False

    async def client(self, session):
        told = self.told
        while True:
            if self.rng.random() < self.steps and not await self.step(session):
                return
            sku = f"sku-{self.rng.randrange(SKUS)}"
            request = self.reserve(sku)
            try:
                vote = await self.send(session, request)
            except aiohttp.ClientError, OSError, Malformed:
                return  # it was killed: what it did not say does not count
            if isinstance(vote, Refused):
                told.refused[vote.reason] += 1
                continue
            assert isinstance(vote, Prepared)
            told.prepared[vote.gid] = sku
            told.votes += 1
            if told.votes % ENOUGH_VOTES == 0:
                self.enough.set()
            if self.rng.random() < 0.7:
                told.perhaps[vote.gid] = told.prepared.pop(vote.gid)
                try:
                    answer = await self.send(session, Commit(gid=vote.gid, branch="inventory"))
                except aiohttp.ClientError, OSError, Malformed:
                    return
                assert isinstance(answer, Acked)
                told.committed[vote.gid] = told.perhaps.pop(vote.gid)

    async def until_killed(self):
        self.enough.clear()
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            clients = [asyncio.ensure_future(self.client(session)) for _ in range(CLIENTS)]
            async with asyncio.timeout(DEADLINE_S):
                await self.enough.wait()
                code, _ = await self.participant.end(signal.SIGKILL)
                await asyncio.gather(*clients)
        assert code == -signal.SIGKILL


async def in_doubt(participant):
    async with aiohttp.ClientSession() as session, session.get(participant.url + "/branches") as response:
        return {each["gid"] for each in (await response.json())["branches"]}


@pytest.mark.parametrize(
    "steps", [pytest.param(0.0, marks=pytest.mark.long), 0.5], ids=["branches", "branches and steps"]
)
async def test_votes_steps_and_acknowledgements_survive_kill_9(tmp_path, steps):
    inventory.seed(tmp_path, {f"sku-{i}": STOCK for i in range(SKUS)})
    participant, told = Participant(tmp_path), Told()
    load = Load(participant, told, random.Random(20), steps)
    for _ in range(KILLS):
        await participant.start()
        await load.until_killed()
        await participant.start()
        found = await in_doubt(participant)
        assert told.prepared.keys() <= found, "a vote was lost"
        assert not told.committed.keys() & found, "an ack was lost"
        async with aiohttp.ClientSession() as session:
            for gid, sku in list(told.prepared.items())[:20]:
                answer = await load.send(session, load.reserve(sku))
                assert answer.reason.startswith(f"locked: stock: held by transaction {gid} "), answer
            # The delivery never gives up: whoever is prepared hears its decision in the end.
            for gid in found:
                assert isinstance(await load.send(session, Commit(gid=gid, branch="inventory")), Acked)
            for gid in [gid for gid, done in told.steps.items() if done is None]:
                await load.undo(session, gid)
        known = told.prepared | told.perhaps
        told.committed |= known
        told.prepared.clear()
        told.perhaps.clear()
        assert await in_doubt(participant) == set()
        code, errors = await participant.end(signal.SIGTERM)
        assert code == 0, errors
        assert "ALARM" not in errors
        check_the_books(tmp_path, told)
    assert told.votes >= KILLS * ENOUGH_VOTES
    assert bool(steps) == ({True, False} <= set(told.steps.values()))
    assert all(reason.startswith("locked: stock: ") for reason in told.refused)


def check_the_books(folder, told):
    """What is committed is there once, and nothing was lost or made. A vote that was never heard may be there too."""
    connection = apsw.Connection(str(folder / inventory.DATABASE))
    rows = connection.execute("SELECT gid, sku, quantity FROM reservation").fetchall()
    stock = dict(connection.execute("SELECT sku, initial - available FROM stock").fetchall())
    assert connection.pragma("integrity_check") == "ok"
    assert connection.execute("SELECT count(*) FROM outlast_lock").get == 0
    connection.close()
    reserved = {gid: sku for gid, sku, _ in rows}
    assert told.committed.items() <= reserved.items(), "a commit was lost"
    assert {gid: gid in reserved for gid in told.steps} == told.steps, "a step was lost, or its undo"
    sold = Counter(sku for _, sku, _ in rows)
    assert {sku: gone for sku, gone in stock.items() if gone} == sold


async def test_a_second_process_is_told_who_has_the_database(tmp_path):
    participant = Participant(tmp_path)
    await participant.start()
    second = Participant(tmp_path)
    with pytest.raises(AssertionError, match=r"error: .*inventory\.db is in use by another resource manager") as told:
        await second.start()
    assert "Traceback" not in str(told.value)
    assert await second.process.wait() == 1
    code, errors = await participant.end(signal.SIGINT)
    assert code == 0, errors
