"""Forwarding by a follower: where a request goes, with which headers, and what the client sees if the leader fails."""

import asyncio
import dataclasses
import gc
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from outlast.coordinator.errors import NotLeader
from outlast.coordinator.http import forwarder, relay
from outlast.coordinator.leader.requests import NewTransaction
from outlast.coordinator.protocol.transaction import Transaction
from outlast.participants.server import Participant
from tests.support.logs import Replicas
from tests.support.names import silent
from tests.support.nodes import Reply, RunningNode, configs, running
from tests.support.participants import ScriptedParticipant, hang, on
from tests.support.waiting import eventually, turns

NODES = ("n1", "n2", "n3")
TOKEN = "a-token-of-enough-length"
BODY = {"branches": [{"participant": "stock"}], "timeout_s": 60}
PATIENCE_S = 0.3


@pytest.fixture(autouse=True)
def little_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody leads for longer than a test would like to wait."""
    assert relay.LEADER_PATIENCE_S + 0.5 <= 3.0, "503 within 3 s"
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", PATIENCE_S)
    monkeypatch.setattr("outlast.coordinator.http.relay.PASSED_ON_PATIENCE_S", 0.05)


REFUSED = b'{"retry_after_s": 6.5}'


def refusal(status: int, code: bytes) -> bytes:
    """What a leader answers that does not begin."""
    head = b"HTTP/1.1 %d No\r\nOutlast-Code: %s\r\nRetry-After: 7\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
    return head % (status, code, len(REFUSED)) + REFUSED


class Leader:
    """Listens where the leader should; takes every request, and does with it what a test says."""

    def __init__(self) -> None:
        self.asked = asyncio.Event()
        self.times_asked = 0
        self.left = asyncio.Event()
        """Whoever asked has hung up."""
        self.answer: bytes | None = None
        """None: nothing, ever."""
        self.hang_up = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await reader.readuntil(b"\r\n\r\n")
            self.times_asked += 1
            self.asked.set()
            if self.answer is not None:
                writer.write(self.answer)
                await writer.drain()
            hung_up = asyncio.create_task(self.hang_up.wait())
            while not hung_up.done():
                reading = asyncio.create_task(reader.read(1 << 16))
                await asyncio.wait({hung_up, reading}, return_when=asyncio.FIRST_COMPLETED)
                if reading.done() and not reading.result():
                    self.left.set()
                    await hung_up
                reading.cancel()
        finally:
            writer.close()


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(nodes=("n1", "n2"))


@pytest.fixture
def leader() -> Leader:
    return Leader()


@pytest.fixture
async def follower(replicas: Replicas, leader: Leader) -> AsyncIterator[RunningNode]:
    """n1, which believes that n2 leads; in n2's place listens `leader`."""
    one, two, _ = configs(("n1", "n2", "n3"))
    port = int(two.me.api.rpartition(":")[2])
    server = await asyncio.start_server(leader.serve, "127.0.0.1", port)
    async with running(one, replicas.logs["n1"], ready=False) as node:
        replicas.lead("n2")
        yield node
        leader.hang_up.set()
        server.close()
        await server.wait_closed()


async def test_a_leader_is_found_behind_an_address_that_is_silent(
    replicas: Replicas, leader: Leader, names: dict[str, list[str]]
) -> None:
    one, two, three = configs(("n1", "n2", "n3"))
    port = int(two.me.api.rpartition(":")[2])
    names["localhost"] = ["127.0.0.2", "127.0.0.1"]
    peers = (one.me, dataclasses.replace(two.me, api=f"localhost:{port}"), three.me)
    leader.answer = refusal(429, b"too_many_in_flight")
    server = await asyncio.start_server(leader.serve, "127.0.0.1", port)
    with silent("127.0.0.2", port):
        async with running(dataclasses.replace(one, nodes=peers), replicas.logs["n1"], ready=False) as node:
            replicas.lead("n2")
            assert (await node.call("POST", "/v1/transactions", BODY)).raw == REFUSED
            leader.hang_up.set()
    server.close()
    await server.wait_closed()


async def asked_when_nobody_leads_any_more(
    follower: RunningNode, replicas: Replicas, leader: Leader, method: str, path: str, body: object = None
) -> Reply:
    asking = asyncio.create_task(follower.call(method, path, body))
    await leader.asked.wait()
    replicas.lead(None)
    return await asking


async def test_a_leader_that_hangs_after_receiving_gives_an_unknown_outcome(
    follower: RunningNode, replicas: Replicas, leader: Leader
) -> None:
    # The transaction itself may take a minute, which this test does not.
    reply = await asked_when_nobody_leads_any_more(follower, replicas, leader, "POST", "/v1/transactions", BODY)
    assert (reply.status, reply.code) == (503, "unknown")
    assert "no Idempotency-Key, so look for it" in reply.json["detail"]


async def test_an_idempotent_request_is_reported_as_safe_to_retry(
    follower: RunningNode, replicas: Replicas, leader: Leader
) -> None:
    path = "/v1/transactions/shop-1-1/abort"
    reply = await asked_when_nobody_leads_any_more(follower, replicas, leader, "POST", path, {})
    assert (reply.status, reply.code) == (503, "unknown")
    assert reply.json["detail"].endswith("It is safe to retry")


async def test_a_leader_that_dies_after_receiving_gives_an_unknown_outcome(
    follower: RunningNode, replicas: Replicas, leader: Leader
) -> None:
    leader.hang_up.set()
    reply = await asked_when_nobody_leads_any_more(follower, replicas, leader, "POST", "/v1/transactions", BODY)
    assert (reply.status, reply.code) == (503, "unknown")


@pytest.mark.parametrize(("status", "code"), [(401, b"forbidden"), (503, b"too_many_connections")])
async def test_a_refused_retry_does_not_hide_that_the_first_try_may_have_been_done(
    follower: RunningNode, leader: Leader, status: int, code: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", 60.0)
    asking = asyncio.create_task(follower.call("POST", "/v1/transactions", BODY))
    await leader.asked.wait()
    leader.answer = refusal(status, code)
    leader.hang_up.set()
    reply = await asking
    assert (reply.status, reply.code) == (503, "unknown")
    assert f"refused the retry with status {status}" in reply.json["detail"]


async def test_a_leader_that_is_shutting_down_gives_a_definite_error(
    follower: RunningNode, replicas: Replicas, leader: Leader
) -> None:
    leader.answer = refusal(503, b"shutting_down")
    reply = await asked_when_nobody_leads_any_more(follower, replicas, leader, "POST", "/v1/transactions", BODY)
    assert (reply.status, reply.code) == (503, "no_leader")


@pytest.mark.parametrize(("status", "code"), [(503, b"too_many_connections"), (429, b"too_many_in_flight")])
async def test_an_overloaded_leader_is_not_retried(
    follower: RunningNode, leader: Leader, status: int, code: bytes
) -> None:
    leader.answer = refusal(status, code)
    reply = await follower.call("POST", "/v1/transactions", BODY)
    assert (reply.status, reply.headers["Outlast-Code"], reply.headers["Retry-After"]) == (status, code.decode(), "7")
    assert reply.raw == REFUSED, "as the leader said it"
    assert leader.times_asked == 1


@pytest.mark.slow
async def test_retries_at_an_unready_leader_back_off(
    follower: RunningNode, leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", 1.0)
    leader.answer = refusal(503, b"shutting_down")
    reply = await follower.call("POST", "/v1/transactions", BODY)
    assert (reply.status, reply.code) == (503, "no_leader")
    assert 2 <= leader.times_asked <= 5, "after 0.1, 0.2, 0.4 s, and at the end"


@pytest.mark.slow
async def test_waiting_requests_do_not_poll_without_a_leader(
    follower: RunningNode, replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", 0.9)
    replicas.lead(None)
    await turns()
    submit, tries = follower.node.requests.submit, [0]

    async def counted(new: object) -> object:
        tries[0] += 1
        return await submit(new)

    monkeypatch.setattr(follower.node.requests, "submit", counted)
    replies = await asyncio.gather(*(follower.call("POST", "/v1/transactions", BODY) for _ in range(20)))
    assert {reply.code for reply in replies} == {"no_leader"}
    assert tries[0] <= 2 * len(replies), "at the beginning, and at the end"


async def test_a_client_disconnect_cancels_the_forwarded_request(follower: RunningNode, leader: Leader) -> None:
    asking = asyncio.create_task(follower.call("POST", "/v1/transactions", BODY))
    await leader.asked.wait()
    assert not leader.left.is_set()
    asking.cancel()
    await asyncio.wait_for(leader.left.wait(), 15)


async def test_an_unreachable_leader_gives_a_definite_error(follower: RunningNode, replicas: Replicas) -> None:
    replicas.lead("n3")  # where nobody listens
    reply = await follower.call("POST", "/v1/transactions", BODY)
    assert (reply.status, reply.code) == (503, "no_leader")


async def test_a_failed_read_gives_a_definite_error(follower: RunningNode, replicas: Replicas, leader: Leader) -> None:
    reply = await asked_when_nobody_leads_any_more(follower, replicas, leader, "GET", "/v1/transactions/test-1-0")
    assert (reply.status, reply.code) == (503, "no_leader")


@pytest.mark.slow
async def test_a_silent_leader_is_waited_for_while_it_leads(
    follower: RunningNode, replicas: Replicas, leader: Leader
) -> None:
    asking = asyncio.create_task(follower.call("POST", "/v1/transactions", BODY))
    await leader.asked.wait()
    done, _ = await asyncio.wait({asking}, timeout=PATIENCE_S * 2)
    assert not done
    replicas.lead("n1")
    reply = await asking
    assert (reply.status, reply.code) == (422, "unknown_participant"), "n1 leads, and has answered by itself"


async def test_abandoning_a_request_at_its_timeout_leaves_no_unretrieved_exception(
    follower: RunningNode, replicas: Replicas, leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def exchange(*_: object) -> None:
        leader.asked.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise forwarder.TryNext(perhaps_done=True) from None  # as when aiohttp's own timeout was due just then

    reported: list[dict[str, object]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    monkeypatch.setattr(forwarder.Forwarder, "exchange", exchange)
    reply = await asked_when_nobody_leads_any_more(follower, replicas, leader, "POST", "/v1/transactions", BODY)
    assert (reply.status, reply.code) == (503, "unknown")
    gc.collect()
    assert reported == []


# ------------------------------------------------------------------------------------------------ real nodes


async def test_the_no_leader_error_names_the_missing_nodes(follower: RunningNode, replicas: Replicas) -> None:
    replicas.lead(None)
    reply = await follower.call("POST", "/v1/transactions", BODY)
    assert "no leader, or this node cannot reach it; n1 is not connected to n2, n3. This" in reply.json["detail"]
    replicas.logs["n1"].joiners = frozenset({"n1"})
    reply = await follower.call("POST", "/v1/transactions", BODY)
    assert "n2, n3. A new cluster starts only when all its nodes are running" in reply.json["detail"]


@asynccontextmanager
async def cluster(*, token: str | None = None) -> AsyncIterator[tuple[Replicas, list[RunningNode]]]:
    """Three nodes on one log; n1 leads."""
    replicas = Replicas(NODES)
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(running(config, replicas.logs[config.node], ready=False))
            for config in configs(NODES, token=token)
        ]
        replicas.lead("n1")
        await eventually(lambda: nodes[0].node.driver.leading)
        yield replicas, nodes


@pytest.mark.parametrize("path", ["/v1/backup", "/v1/participants", "/v1/transactions/test-1-99"])
async def test_head_has_the_status_and_length_of_get_and_no_body(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", 100.0)
    async with cluster() as (_, (leader, follower, _)):
        for node in (leader, follower):
            got = await node.call("GET", path)
            reader, writer = await asyncio.open_connection("127.0.0.1", int(node.url.rpartition(":")[2]))
            writer.write(f"HEAD {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n".encode())
            head, _, body = (await asyncio.wait_for(reader.read(), 20)).partition(b"\r\n\r\n")
            writer.close()
            status_line, *lines = head.decode().split("\r\n")
            headers = dict(line.split(": ", 1) for line in lines)
            assert (int(status_line.split()[1]), body) == (got.status, b"")
            for name in ("Content-Type", "Content-Length"):
                assert headers.get(name) == got.headers.get(name)


async def test_every_node_answers_every_call(null: Participant) -> None:
    async with cluster() as (_, (leader, follower, third)):
        await follower.register("stock", null.url)
        reply = await follower.submit("stock", key="k", wait="ended")
        assert (reply.status, reply.json["state"]) == (200, "committed")
        assert reply.headers["Outlast-Leader"] == leader.url
        assert reply.headers.getall("Outlast-Nodes") == [f"{leader.url}, {follower.url}, {third.url}"]
        gid = reply.json["gid"]
        await eventually(lambda: all(node.node.ledger.get(gid) is not None for node in (follower, third)))
        for path in (
            f"/v1/transactions/{gid}",
            "/v1/transactions?limit=5&state=committed",
            "/v1/participants",
            "/v1/participants/stock",
            f"/v1/outcomes/{gid}",
        ):
            answers = [await node.call("GET", path) for node in (leader, follower, third)]
            assert [answer.status for answer in answers] == [200] * 3, path
            assert answers[0].json == answers[1].json == answers[2].json, path
        assert (await third.call("POST", f"/v1/transactions/{gid}/abort")).json["decision"] == "commit"
        again = await third.submit("stock", key="k", wait="ended")
        assert again.json["gid"] == gid, "the key came through"
        assert (await third.call("DELETE", "/v1/participants/stock")).status == 204
        reply = await third.call("GET", "/v1/participants/stock")
        assert (reply.status, reply.code) == (404, "not_found")


async def test_decided_transactions_need_no_leader(null: Participant) -> None:
    async with cluster() as (replicas, (leader, follower, _)):
        await leader.register("stock", null.url)
        gid = (await leader.submit("stock", wait="ended")).json["gid"]
        replicas.lead(None)
        assert (await follower.call("GET", f"/v1/transactions/{gid}")).json["state"] == "committed"
        assert (await follower.call("GET", f"/v1/outcomes/{gid}")).json == {"outcome": "committed"}


async def test_an_outcome_waits_for_a_follower_that_is_a_little_behind(null: Participant) -> None:
    async with cluster() as (replicas, (leader, follower, _)):
        await leader.register("stock", null.url)
        log = replicas.logs["n2"]
        replicas.hold = True
        begun = asyncio.create_task(leader.submit("stock"))
        await eventually(lambda: replicas.waiting)
        replicas.commit()
        await eventually(lambda: follower.node.ledger.unfinished)
        log.deaf, replicas.hold = True, False
        replicas.commit()
        gid = (await begun).json["gid"]
        asked = asyncio.create_task(follower.call("GET", f"/v1/outcomes/{gid}"))
        await eventually(lambda: follower.node.driver.waiters._decided)
        log.deaf = False
        log.catch_up()
        assert (await asked).json == {"outcome": "committed"}


async def test_every_node_says_what_a_transaction_waits_for(scripted: ScriptedParticipant) -> None:
    """Whoever looks into trouble asks any node."""
    scripted.rule = on("commit", hang)
    async with cluster() as (replicas, nodes):
        await nodes[0].register("slow", scripted.url)
        gid = (await nodes[0].submit("slow")).json["gid"]
        for node in nodes:
            (waits,) = (await node.show(gid))["waiting_for"]
            assert (waits["for"], waits["participant"]) == ("ack", "slow")
        replicas.lead(None)
        assert (await nodes[1].show(gid))["decision"] == "commit", "what is certain needs no leader"
        scripted.cut()


async def test_the_leaders_errors_come_through_as_they_are() -> None:
    async with cluster() as (_, (_, follower, _)):
        reply = await follower.submit("ghost")
        assert (reply.status, reply.code) == (422, "unknown_participant")
        assert reply.headers["Outlast-Code"] == "unknown_participant"
        reply = await follower.call("GET", "/v1/transactions/test-1-99")
        assert (reply.status, reply.code) == (404, "not_found")
        reply = await follower.call("GET", "/v1/transactions?after=%74est-1-5&state=lost")
        assert (reply.status, reply.code) == (422, "invalid")


async def test_the_token_is_passed_on_and_checked_at_every_node(null: Participant) -> None:
    async with cluster(token=TOKEN) as (_, (_, follower, _)):
        await follower.register("stock", null.url)
        assert (await follower.submit("stock")).json["decision"] == "commit"
        follower.headers = {}
        reply = await follower.submit("stock")
        assert (reply.status, reply.code) == (401, "unauthorized")


@pytest.mark.slow
async def test_a_request_is_forwarded_at_most_once() -> None:
    async with cluster() as (replicas, nodes):
        # Each takes the next one for the leader, and nobody leads.
        replicas.lead(None)
        for log, leader in zip(replicas.logs.values(), ("n2", "n3", "n1"), strict=True):
            log.tell(type(log.view)(term=9, leader=leader, is_leader=False))
        for node in nodes:
            reply = await node.call("GET", "/v1/participants")
            assert (reply.status, reply.code) == (503, "no_leader")
            assert reply.headers["Retry-After"] == "1"


async def commits_and_dies(replicas: Replicas, successor: str) -> None:
    """What n1 proposes is held until now: it is committed, and n1 dies before it can say so."""
    await eventually(lambda: replicas.waiting)
    replicas.logs["n1"].deaf = True
    replicas.hold = False
    replicas.commit_unheard()
    replicas.lead(successor)


async def test_when_the_leader_dies_the_next_one_is_asked(null: Participant) -> None:
    async with cluster() as (replicas, (leader, follower, third)):
        await leader.register("stock", null.url)
        replicas.hold = True
        asking = asyncio.create_task(follower.submit("stock", key="k"))
        await commits_and_dies(replicas, successor="n3")
        reply = await asking
        assert (reply.status, reply.json["decision"]) == (200, "commit")
        assert reply.headers["Outlast-Leader"] == third.url
        assert len(third.node.ledger) == 1


@pytest.mark.parametrize(
    ("path", "body", "decision"), [("/v1/transactions", BODY, "commit"), ("/v1/transactions/begin", {}, None)]
)
async def test_a_generated_key_finds_the_dead_leaders_transaction(
    path: str, body: object, decision: str | None, null: Participant
) -> None:
    async with cluster() as (replicas, (leader, follower, _)):
        await leader.register("stock", null.url)
        replicas.hold = True
        asking = asyncio.create_task(follower.call("POST", path, body))
        await commits_and_dies(replicas, successor="n2")
        reply = await asking
        assert (reply.status, reply.json["decision"]) == (200, decision)
        assert "Outlast-Leader" not in reply.headers, "it is the leader itself by now"
        assert reply.json["gid"].startswith("test-1-")
        assert len(follower.node.ledger) == 1


async def test_when_this_node_becomes_the_leader_it_does_the_work_itself(null: Participant) -> None:
    async with cluster() as (replicas, (leader, follower, _)):
        await leader.register("stock", null.url)
        replicas.hold = True
        asking = asyncio.create_task(follower.submit("stock"))
        await eventually(lambda: replicas.waiting)
        replicas.hold = False
        replicas.lead("n2")
        replicas.lose()
        reply = await asking
        assert (reply.status, reply.json["decision"]) == (200, "commit")
        assert "Outlast-Leader" not in reply.headers
        assert reply.json["gid"].startswith("test-2-")


async def test_a_request_without_a_leader_waits_for_one(null: Participant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", 100.0)
    async with cluster() as (replicas, (leader, follower, _)):
        await leader.register("stock", null.url)
        replicas.lead(None)
        asking = [asyncio.create_task(node.submit("stock")) for node in (leader, follower)]
        await turns(50)
        assert not any(task.done() for task in asking)
        replicas.lead("n3")
        assert {reply.json["decision"] for reply in await asyncio.gather(*asking)} == {"commit"}


async def test_the_wait_is_passed_on(null: Participant) -> None:
    async with cluster() as (_, (leader, follower, _)):
        await leader.register("gone", "http://127.0.0.1:9")
        reply = await follower.call(
            "POST", "/v1/transactions", {"branches": [{"participant": "gone"}]}, headers={"Outlast-Wait-Ms": "5"}
        )
        assert reply.status == 202
        gid = reply.json["gid"]
        reply = await follower.call("GET", f"/v1/transactions/{gid}?wait=ended", headers={"Outlast-Wait-Ms": "5"})
        assert (reply.status, reply.json["decision"]) == (202, None)
        reply = await follower.call("POST", f"/v1/transactions/{gid}/abort")
        assert (reply.status, reply.json["decision"]) == (200, "abort")


async def test_a_whole_url_in_the_request_line_is_passed_on_as_a_path() -> None:
    async with cluster() as (_, (_, follower, _)):
        reader, writer = await asyncio.open_connection("127.0.0.1", int(follower.url.rpartition(":")[2]))
        writer.write(b"GET http://elsewhere.invalid/v1/participants HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        answer = await reader.read()
        writer.close()
        assert answer.startswith(b"HTTP/1.1 200 ")
        assert json.loads(answer.partition(b"\r\n\r\n")[2]) == {"participants": []}


async def test_waiting_requests_leave_nothing_behind(
    replicas: Replicas, follower: RunningNode, leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", 100.0)
    asking = [asyncio.create_task(follower.call("POST", "/v1/transactions", BODY)) for _ in range(20)]
    driver = follower.node.driver
    await eventually(lambda: len(driver.waiters._leadership) == 20)
    replicas.lead("n1")
    for reply in await asyncio.gather(*asking):
        assert reply.code == "unknown_participant"
    assert not driver.waiters._leadership


async def test_a_leader_whose_log_takes_nothing_for_a_moment_tries_again_soon(
    null: Participant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.http.relay.LEADER_PATIENCE_S", 0.9)
    async with running() as node:
        await node.register("stock", null.url)
        submit, tries = node.node.requests.submit, [0]

        async def refused_twice(new: NewTransaction) -> Transaction:
            tries[0] += 1
            if tries[0] < 3:
                raise NotLeader("the log did not take it; nothing was done")
            return await submit(new)

        monkeypatch.setattr(node.node.requests, "submit", refused_twice)
        assert (await node.submit("stock")).status == 200, "nobody would bring news of a leader"


async def test_a_disconnect_before_logging_starts_no_transaction(null: Participant) -> None:
    async with cluster() as (replicas, (leader, follower, _)):
        await leader.register("stock", null.url)
        replicas.hold = True
        first = asyncio.create_task(leader.submit("stock", key="first"))
        await eventually(lambda: replicas.waiting)
        others = [asyncio.create_task(node.submit("stock", key="gone")) for node in (leader, follower)]
        last = asyncio.create_task(follower.submit("stock", key="last"))
        group_commit = leader.node.driver.group_commit
        await eventually(lambda: len(group_commit) == 3)
        for gone in others:
            gone.cancel()
        await eventually(lambda: sum(wanted.future.cancelled() for wanted in group_commit._beginning) == 2)
        replicas.hold = False
        replicas.commit()
        assert [(await asking).json["decision"] for asking in (first, last)] == ["commit", "commit"]
        assert leader.node.ledger.holder("gone") is None
        assert len(leader.node.ledger) == 2
