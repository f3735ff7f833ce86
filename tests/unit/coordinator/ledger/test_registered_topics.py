"""Topics in participant registrations: they are only ever added, and are refused where they cannot be stored."""

import asyncio
from typing import Any

import pytest

from outlast.cluster.local.service import register
from outlast.cluster.replication.log import Leadership
from outlast.cluster.replication.memory_log import MemoryLog
from outlast.coordinator.client import Client, SyncClient
from outlast.coordinator.client.errors import InvalidRequest
from outlast.coordinator.config import Limits
from outlast.coordinator.errors import NotBeforeUpgrade, NotLeader
from outlast.coordinator.ledger.commands import encode_command
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.verdicts import Applied, Verdict
from outlast.coordinator.levels import NEWEST, TOPICS, level_of
from outlast.coordinator.protocol.entries import Header, Raised, Registered, TookOver, Unregistered
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.reading.json_text import Malformed
from tests.support.logs import Replicas
from tests.support.nodes import RunningNode, configs, running
from tests.support.waiting import eventually

URL = "http://127.0.0.1:9"
WHERE = "/v1/participants/stock"
HELD = TOPICS - 1


def registered(*topics: str, url: str = "http://stock") -> Registered:
    return Registered(name="stock", url=url, topics=topics)


def do(ledger: Ledger, *entries: Any) -> list[Applied]:
    return ledger.apply(encode_command(Header(epoch=1, at=5), list(entries)))


def at_level(ledger: Ledger, level: int) -> Ledger:
    do(ledger, TookOver(node="n1"), Raised(level=level))
    return ledger


# ------------------------------------------------------------------------------------------------ the ledger


class Replaces(Ledger):
    """Known bad: the last registration says all, also that of older software."""

    def _register(self, entry: Registered) -> Applied:
        if (before := self.participants.get(entry.name)) is not None:
            self.participants[entry.name] = replace(before, topics=())
        return super()._register(entry)


def keeps_topics(ledger: Ledger) -> bool:
    at_level(ledger, NEWEST)
    held = []
    for entry in (registered("paid", "billing.eu"), registered(url="http://moved"), registered("sent", "paid")):
        do(ledger, entry)
        held.append(ledger.participants["stock"].topics)
    assert ledger.participants["stock"].url == "http://stock", "all else is as the last one says"
    return held == [("billing.eu", "paid"), ("billing.eu", "paid"), ("billing.eu", "paid", "sent")]


def test_a_registration_adds_topics_and_removes_none() -> None:
    assert keeps_topics(Ledger("m"))


def test_the_test_catches_a_ledger_that_replaces_topics() -> None:
    assert not keeps_topics(Replaces("m"))


def test_unregistering_a_participant_drops_its_topics() -> None:
    ledger = at_level(Ledger("m"), NEWEST)
    do(ledger, registered("paid"), Unregistered(name="stock"), registered())
    assert ledger.participants["stock"].topics == ()


def test_topics_wait_for_their_level() -> None:
    assert (level_of(registered("paid")), level_of(registered())) == (TOPICS, 1)
    ledger = at_level(Ledger("m"), HELD)
    early, plain, _raised, timely = do(ledger, registered("paid"), registered(), Raised(level=TOPICS), registered("a"))
    assert early.verdict is Verdict.TOO_EARLY
    assert plain.verdict is timely.verdict is Verdict.APPLIED
    assert ledger.participants["stock"].topics == ("a",)


@pytest.mark.parametrize(
    ("level", "topics"), [(HELD, ("paid",)), (TOPICS, ("Paid",)), (TOPICS, ("b", "a")), (TOPICS, ("a", "a"))]
)
def test_a_backup_with_invalid_topics_is_refused(level: int, topics: tuple[str, ...]) -> None:
    ledger = at_level(Ledger("m"), TOPICS)
    do(ledger, registered("a", "b"))
    Ledger("m").feed(next(iter(ledger.snapshot()())), foreign=True)
    ledger.participants["stock"] = replace(ledger.participants["stock"], topics=topics)
    ledger.level = level
    with pytest.raises(Malformed, match="participant stock has invalid topics"):
        Ledger("m").feed(next(iter(ledger.snapshot()())), foreign=True)


# ------------------------------------------------------------------------------------------------ requests


async def test_topics_are_registered_and_shown(node: RunningNode) -> None:
    async with Client([node.url]) as client:
        assert (await client.register("stock", URL, topics=["sent", "paid", "sent"])).topics == ("paid", "sent")
        assert (await client.register("stock", URL)).topics == ("paid", "sent")
        assert (await client.register("stock", URL, topics=("billing.eu",))).topics == ("billing.eu", "paid", "sent")
        (listed,) = await client.participants()
        assert listed.topics == ("billing.eu", "paid", "sent")
        with pytest.raises(InvalidRequest, match="topics must be a list of names"):
            await client.register("stock", URL, topics="paid")
        await client.unregister("stock")
        assert (await client.register("stock", URL)).topics == ()
    assert (await node.call("PUT", WHERE, {"url": URL, "topics": None})).json["topics"] == []
    assert (await node.call("GET", WHERE)).json["topics"] == []


async def test_a_local_cluster_s_service_is_registered_with_topics(node: RunningNode) -> None:
    await register([node.url], "stock", URL, batch=True, topics=("paid",))
    await register([node.url], "stock", URL, batch=True)
    assert node.node.ledger.participants["stock"].topics == ("paid",)


async def test_a_view_without_an_event_loop_registers_topics(node: RunningNode) -> None:
    def call() -> tuple[str, ...]:
        with SyncClient([node.url]) as client:
            return client.register("stock", URL, topics=["paid"]).topics

    assert await asyncio.to_thread(call) == ("paid",)


@pytest.mark.parametrize(
    ("topics", "code", "says"),
    [
        ("paid", "invalid", "topics must be a list of names"),
        ({"paid": True}, "invalid", "topics must be a list of names"),
        (["paid", 7], "invalid", "topics must be a list of names"),
        (["paid", None], "invalid", "topics must be a list of names"),
        (["paid", "order placed"], "invalid_name", "a topic cannot be called 'order placed': it contains a space"),
        (["paid", ""], "invalid_name", "a topic cannot be called '': it is empty"),
        (["a" * 65], "invalid_name", "it has 65 characters"),
    ],
)
async def test_topics_are_checked(node: RunningNode, topics: Any, code: str, says: str) -> None:
    reply = await node.call("PUT", WHERE, {"url": URL, "topics": topics})
    assert (reply.status, reply.code) == (422, code)
    assert says in reply.json["detail"]
    assert node.node.ledger.participants == {}


async def test_the_topic_limit_includes_existing_topics() -> None:
    async with running(configs(limits=Limits(max_topics=3))[0]) as node:
        for topics, status in ((["a", "b", "c", "d"], 422), (["a", "b"], 200), (["c", "d"], 422), (["b", "c"], 200)):
            reply = await node.call("PUT", WHERE, {"url": URL, "topics": topics})
            assert reply.status == status, topics
            assert status == 200 or reply.code == "too_many_topics"
        assert node.node.ledger.participants["stock"].topics == ("a", "b", "c")


async def test_a_participant_above_a_lowered_topic_limit_can_still_move() -> None:
    log = MemoryLog("n1", understands=NEWEST)
    async with running(configs(limits=Limits(max_topics=1))[0], log) as node:
        await eventually(lambda: node.node.ledger.level == NEWEST)
        await log.propose(encode_command(Header(epoch=node.node.ledger.epoch, at=5), [registered("a", "b")]))
        assert (await node.call("PUT", WHERE, {"url": URL, "topics": ["a", "b"]})).status == 200
        assert (await node.call("PUT", WHERE, {"url": URL, "topics": ["c"]})).code == "too_many_topics"


async def test_a_request_with_topics_waits_until_every_node_understands_them() -> None:
    log = MemoryLog("n1", understands=HELD)
    async with running(log=log) as node:
        reply = await node.call("PUT", WHERE, {"url": URL, "topics": ["paid"]})
        assert (reply.status, reply.code) == (503, "not_before_upgrade")
        assert f"topic subscriptions need level {TOPICS}, and this cluster is at" in reply.json["detail"]
        assert (await node.call("PUT", WHERE, {"url": URL, "topics": []})).status == 200, "all else goes on"


async def test_topics_are_not_passed_on_to_an_older_leader() -> None:
    """That one would call the field unknown."""
    replicas = Replicas(("n1", "n2", "n3"), understand={"n2": HELD})
    async with running(configs(("n1", "n2", "n3"))[0], replicas.logs["n1"], ready=False) as node:
        replicas.logs["n1"].tell(Leadership(term=1, leader="n2", is_leader=False))
        requests = node.node.requests
        with pytest.raises(NotBeforeUpgrade, match=f"n2 announces level {HELD}"):
            await requests.register("stock", URL, batch=True, topics=("paid",))
        with pytest.raises(NotLeader):
            await requests.register("stock", URL, batch=True)
        replicas.understand["n2"] = TOPICS
        with pytest.raises(NotLeader):
            await requests.register("stock", URL, batch=True, topics=("paid",))
