"""Thousands of troubled transactions must not stall the leader's event loop.

A leader that is silent for 0.25 s is deposed, and the next leader would have just as much to do.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import aiohttp
import msgpack
import pytest

from outlast.coordinator.config import Limits
from outlast.coordinator.connections import Connections
from outlast.coordinator.http.routes import scrapes
from outlast.coordinator.leader import adoption, deadlines, group_commit
from outlast.coordinator.leader.delivery.requests import ParticipantRequests
from outlast.coordinator.ledger.commands import encode_command
from outlast.coordinator.protocol.entries import Begun, BranchPlan, Entry, Header, Registered
from outlast.coordinator.protocol.messages import Abort, Gid
from outlast.coordinator.protocol.transaction import Decision
from outlast.coordinator.serving import large_work
from outlast.coordinator.wire import JSON_TYPE, MSGPACK_TYPE
from outlast.participants.server import Participant
from tests.support.nodes import DETECTS_BACKLOG, QUICK, RunningNode, configs, running
from tests.support.standstill import watched
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(900)  # counting calls makes everything several times slower

IN_FLIGHT = 20_000
PARTICIPANTS = 1_000
MOST_CALLS = 500_000
"""Function calls in one callback of the event loop. A slow machine makes this many well within an election timeout."""
COMMITTED = {"status": 200, "state": "committed"}


async def silence(*_: object) -> list[object]:
    """In the place of every request to a participant: no connection is made, and no answer comes."""
    return await asyncio.get_running_loop().create_future()


@asynccontextmanager
async def many_in_flight(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningNode]:
    """A leader of many undecided transactions; none of its participants answers."""
    monkeypatch.setattr(ParticipantRequests, "ask", silence)
    limits = Limits(max_owed_per_participant=2 * IN_FLIGHT, max_in_flight=2 * IN_FLIGHT)
    async with running(configs(limits=limits, timing=DETECTS_BACKLOG)[0]) as node:

        async def log(entries: list[Entry]) -> None:
            header = Header(epoch=1, at=int(time.time() * 1000))
            await node.node.log.propose(encode_command(header, entries))

        await log(
            [Registered(name=f"p{number}", url="http://silent.invalid", batch=True) for number in range(PARTICIPANTS)]
        )
        for first in range(0, IN_FLIGHT, 500):
            await log([begun(number) for number in range(first, first + 500)])
        yield node


@pytest.fixture
async def strained(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningNode]:
    """The same, for a whole test."""
    async with many_in_flight(monkeypatch) as node:
        yield node


def begun(number: int) -> Begun:
    names = (f"p{number % PARTICIPANTS}", f"p{(number + 1) % PARTICIPANTS}")
    return Begun(
        gid=str(Gid("test", 1, number)),
        protocol="2pc",
        branches=tuple(BranchPlan(name=name, participant=name, payload=b"{}") for name in names),
        timeout_ms=300_000,
        key=None,
        body_hash=None,
    )


def expire_all(node: RunningNode) -> None:
    """As after a pause of the node."""
    due = node.node.driver.performer.deadlines
    for gid in list(due._current):
        due.set(gid, due._clock.monotonic_s() - 1)


async def all_decided(node: RunningNode) -> None:
    unfinished = node.node.ledger.unfinished
    await eventually(
        lambda: all(txn.decision is Decision.ABORT for txn in unfinished.values()), within_s=300, pause_s=0.1
    )


async def take_over(node: RunningNode) -> None:
    """Lose leadership, and win it again."""
    led = node.node.driver
    led.leadership.step_down()
    led.leadership._claimed = None
    led.leadership._claim(1)
    await eventually(lambda: led.in_flight == IN_FLIGHT and led.leading, within_s=300, pause_s=0.1)


async def pauses_of(node: RunningNode) -> tuple[int, int]:
    """The most calls in one callback while a new leader takes over, and while all its transactions expire."""
    with watched() as first:
        await take_over(node)
    with watched() as second:
        expire_all(node)
        await all_decided(node)
    return first.most_calls, second.most_calls


@pytest.mark.slow
async def test_thousands_of_transactions_are_adopted_and_decided_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    async with many_in_flight(monkeypatch) as node:
        careful = await pauses_of(node)
    with monkeypatch.context() as patch:
        patch.setattr(adoption, "ADOPTED_AT_ONCE", IN_FLIGHT)
        patch.setattr(deadlines, "AT_ONCE", IN_FLIGHT)
        patch.setattr(group_commit, "MAX_ENTRIES", IN_FLIGHT)
        async with many_in_flight(monkeypatch) as node:
            careless = await pauses_of(node)
    assert max(careful) < MOST_CALLS
    assert all(2 * little < much for little, much in zip(careful, careless, strict=True)), (careful, careless)


@pytest.mark.slow
async def test_a_transaction_that_the_new_leader_has_not_adopted_yet_can_be_aborted(
    strained: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(adoption, "ADOPTED_AT_ONCE", 1)
    led = strained.node.driver
    last = begun(IN_FLIGHT - 1)
    led.leadership.step_down()
    led.leadership._claimed = None
    led.leadership._claim(1)
    await eventually(lambda: led.leading, pause_s=0)
    assert last.gid not in led._running
    assert (await strained.node.requests.abort(last.gid, "asked for", 10.0)).decision is Decision.ABORT
    for plan in last.branches:
        # The leader before it may have asked them to prepare.
        queued = led.delivery.channels[plan.participant].messages[last.gid, plan.name]
        assert isinstance(queued.message, Abort)


async def ask(node: RunningNode, method: str, path: str, body: bytes | None) -> None:
    with watched() as pauses:
        reply = await node.call(method, path, raw=body)
    assert reply.status < 500, (method, path, reply.raw)
    assert pauses.most_calls < MOST_CALLS, (method, path, pauses)


SLOW_TO_READ = '["\\ud800"' + ',{"a":1}' * 7_500 + "]"
"""JSON that only the slowest reader understands; nearly as long as a payload may be."""


@pytest.mark.slow
async def test_no_request_holds_up_a_node(strained: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    first = str(Gid("test", 1, 1000))
    parts = {"gid": first, "branch": "p0", "name": "p0", "node": "n1", "file": "main.js", "key": "1700"}
    most = strained.node.config.limits.max_body_bytes // len(SLOW_TO_READ)
    plain = f'{{"a":[{",".join([SLOW_TO_READ] * most)}]}}'.encode()
    plans = [f'{{"participant":"p{number}","payload":{SLOW_TO_READ}}}' for number in range(most - 1)]
    whole = f'{{"branches":[{",".join(plans)}],"wait":"none"}}'.encode()
    requests: list[tuple[str, str, bytes | None]] = [
        (route.method, route.path.format_map(parts), plain if route.method in ("POST", "PUT") else None)
        for route in strained.node.api.routes()
    ]
    lists = ("limit=1000", "state=committed&limit=1000", f"limit=1000&after={first}", "heuristic=true", "state=stuck")
    requests += [("GET", f"/v1/transactions?{query}", None) for query in lists]
    requests.append(("POST", "/v1/transactions", whole))
    for each in requests:
        await ask(strained, *each)
    monkeypatch.setattr(large_work, "HUGE", 1 << 40)
    with pytest.raises(AssertionError, match="/v1/transactions"):
        await ask(strained, "POST", "/v1/transactions", whole)


@pytest.mark.slow
async def test_no_batch_holds_up_a_participant(null: Participant, monkeypatch: pytest.MonkeyPatch) -> None:
    item = f'{{"call":"prepare","gid":"test-1-%d","branch":"b","epoch":1,"payload":{SLOW_TO_READ}}}'
    batch = f"[{','.join(item % number for number in range(16))}]".encode()

    async def most_calls() -> int:
        headers = {"Content-Type": JSON_TYPE}
        with watched() as pauses:
            async with (
                aiohttp.ClientSession() as session,
                session.post(f"{null.url}/batch", data=batch, headers=headers) as response,
            ):
                assert {each["status"] for each in await response.json()} == {200}
        return pauses.most_calls

    assert await most_calls() < MOST_CALLS
    monkeypatch.setattr(large_work, "HUGE", 1 << 40)
    assert await most_calls() > MOST_CALLS


@pytest.mark.slow
async def test_concurrent_scrapes_cost_no_more_than_one(strained: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrapes, "CACHED_S_PER_TRANSACTION", 1.0)  # also while this machine stands still
    calls, counts = [0], strained.node.driver.counts

    async def counted() -> object:
        calls[0] += 1
        return await counts()

    monkeypatch.setattr(strained.node.driver, "counts", counted)
    replies = await asyncio.gather(*(strained.call("GET", "/metrics") for _ in range(10)))
    assert {reply.status for reply in replies} == {200}
    assert b'outlast_branches_in_doubt{participant="p7"} 40.0' in replies[-1].raw
    assert calls == [1], "it took long to make, and is shown for a while"


RESULT = [{"sku": f"item-{number}", "left": number * 7} for number in range(1_500)]
"""Nearly as large as a result may be."""


async def pause_of_results(monkeypatch: pytest.MonkeyPatch) -> int:
    """The most calls in one callback while a participant answers a full batch of prepares, each with such a result."""
    asked, gate = [0], asyncio.Event()

    async def answers(_self: Connections, _url: str, _path: str, _type: str, body: bytes, **_options: object) -> object:
        assert most > 0
        is_prepare, messages = b"prepare" in body, len(msgpack.unpackb(body))
        asked[0] += is_prepare * messages
        await gate.wait()
        answer = {"status": 200, "vote": "prepared", "result": RESULT} if is_prepare else COMMITTED
        return 200, MSGPACK_TYPE, b"\xdc" + messages.to_bytes(2, "big") + msgpack.packb(answer) * messages

    monkeypatch.setattr(Connections, "post", answers)
    patient = replace(QUICK, participant_timeout_s=300.0)
    async with running(configs(timing=patient)[0]) as node:
        await node.register("stock", "http://silent.invalid", batch=True)
        most = node.node.config.limits.max_batch
        waiting = [asyncio.create_task(node.submit("stock", wait="ended", timeout_s=300)) for _ in range(most)]
        await eventually(lambda: node.node.driver.in_flight == most)
        with watched() as pauses:
            gate.set()
            replies = await asyncio.gather(*waiting)
    assert {reply.json["branches"][0]["result"] == RESULT for reply in replies} == {True}
    return pauses.most_calls


@pytest.mark.slow
async def test_large_results_are_taken_in_piece_by_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    careful = await pause_of_results(monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(large_work, "BYTES_AT_ONCE", 1 << 40)
        careless = await pause_of_results(monkeypatch)
    assert careful < MOST_CALLS
    assert 2 * careful < careless, (careful, careless)
