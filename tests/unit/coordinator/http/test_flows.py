"""`/v1/flows`: all events with one key, whether still in the outbox, in delivery or delivered."""

import sqlite3
import time

import aiohttp
import pytest

from outlast.coordinator.http.routes import flows
from outlast.participants.null import NullManager
from outlast.participants.operations import Operations
from outlast.participants.server import start
from outlast.participants.sqlite import SqliteManager
from tests import ROOT
from tests.support.participants import ScriptedParticipant, hang, saying
from tests.support.relay_world import Listener, Source, serve
from tests.support.schemas import Described
from tests.support.waiting import eventually

DOCS = ROOT / "docs"
NODE, PARTICIPANT = Described(DOCS / "openapi.json"), Described(DOCS / "openapi-participant.json")
KEY = "a/7 %"
IN_URL = "a%2F7%20%25"


async def flow(node, key=IN_URL):
    """The answer about a key, which is as it is described."""
    reply = await node.call("GET", f"/v1/flows/{key}")
    assert reply.status == 200, reply.raw
    assert NODE.complaints(reply.json, NODE.document["components"]["schemas"]["Flow"]) == []
    return reply.json


def states(found):
    return [(each["topic"], each["listener"], each["state"]) for each in found["events"]]


def publish(path, *events, after_s=0.0):
    """An application does, in one transaction; of each event: topic, key and number."""
    rows = [(topic, key, f'{{"about": "{key}", "number": {n}}}', time.time() + after_s) for topic, key, n in events]
    with sqlite3.connect(path) as application:
        application.executemany("INSERT INTO outlast_outbox(topic, key, data, due) VALUES (?, ?, ?, ?)", rows)
    application.close()


@pytest.fixture
async def orders(tmp_path, node):
    """The database of a service that publishes."""
    source = Source(node)
    await source.start(SqliteManager(tmp_path / "orders.db", Operations()))
    yield tmp_path / "orders.db"
    await source.stop()


@pytest.mark.slow
async def test_a_flow_says_where_each_event_is_and_why(node, orders, tmp_path):
    listener = Listener(tmp_path / "stock.db")
    listener.refuses = {(KEY, 0)}
    stock = await serve(node, "stock", listener.manager)
    publish(orders, ("placed", KEY, 0), ("placed", KEY, 1), ("lost", KEY, 2), ("placed", "a", 3), ("placed", "a/7", 4))
    publish(orders, ("placed", KEY, 5), after_s=900.0)
    await eventually(lambda: len(listener.told) == 2, "events of other keys arrive")

    async def refused():
        found = await flow(node)
        return found if any(each["why"] == "not_yet" for each in found["events"]) else None

    found = await eventually(refused, "the first event is refused")
    assert states(found) == [
        ("lost", None, "unheard"),
        ("placed", "stock", "sent"),
        ("placed", "stock", "behind"),
        ("placed", "stock", "due"),
    ]
    assert {each["publisher"] for each in found["events"]} == {"orders"}
    (sent,) = [each for each in found["events"] if each["state"] == "sent"]
    assert sent["why"] == "not_yet"
    assert (await node.show(sent["gid"]))["branches"][0]["branch"] == "placed"
    assert (found["more"], found["unanswered"]) == (False, [])

    listener.refuses = set()

    async def arrived():
        found = await flow(node)
        return found if [each["done_at"] is None for each in found["events"]].count(False) == 2 else None

    found = await eventually(arrived, "both are done")
    assert [each for each in states(found) if each[0] == "placed"] == [
        ("placed", "stock", "done"), ("placed", "stock", "done"), ("placed", "stock", "due")
    ]  # fmt: skip
    assert states(await flow(node, "a%2F7")) == [("placed", "stock", "done")]
    assert states(await flow(node, "a%2F")) == states(await flow(node, "7")) == []
    await stock.stop()


@pytest.mark.slow
async def test_a_manually_resolved_event_is_marked(node, orders, tmp_path):
    listener = Listener(tmp_path / "stock.db")
    listener.refuses = {("7", 0)}
    stock = await serve(node, "stock", listener.manager)
    publish(orders, ("placed", "7", 0), ("placed", "7", 1))
    await eventually(lambda: listener.asked, "the event is refused")
    (sent,) = [each for each in (await flow(node, "7"))["events"] if each["state"] == "sent"]
    body = {"branch": "placed", "outcome": "commit"}
    assert (await node.call("POST", f"/v1/transactions/{sent['gid']}/resolve", body)).status == 200
    await eventually(lambda: listener.told == [("7", 1)], "the next one arrives")

    async def over():
        return states(await flow(node, "7")) == [("placed", "stock", "resolved"), ("placed", "stock", "done")]

    await eventually(over, "both are over")
    await stock.stop()


async def test_an_event_waits_for_an_unregistered_subscriber(node, orders):
    with sqlite3.connect(orders) as relay:
        row = ("gone", "1", "placed", "7", "{}", time.time())
        relay.execute("INSERT INTO outlast_delivery(listener, id, topic, key, data, at) VALUES (?, ?, ?, ?, ?, ?)", row)
    relay.close()
    (waits,) = (await flow(node, "7"))["events"]
    assert (waits["listener"], waits["state"], waits["why"]) == ("gone", "unheard", "gone is not registered")


@pytest.mark.slow
async def test_old_events_that_are_done_are_left_out(node, orders, tmp_path, monkeypatch):
    monkeypatch.setattr(flows, "ENDED_LIMIT", 2)
    listener = Listener(tmp_path / "stock.db")
    stock = await serve(node, "stock", listener.manager)
    publish(orders, *[("placed", "7", number) for number in range(3)])

    async def all_done():
        found = await flow(node, "7")
        return found if found["more"] else None

    found = await eventually(all_done, "three are done")
    assert len(found["events"]) == 2
    await stock.stop()


@pytest.mark.slow
async def test_unresponsive_participants_are_listed_but_not_those_without_events(node, scripted):
    null = await start(NullManager())
    await node.register("null", null.url)
    await node.register("slow", scripted.url)
    scripted.rule = hang
    async with ScriptedParticipant(rule=saying({"events": [{"topic": "placed"}]})) as strange:
        await node.register("strange", strange.url)
        found = await flow(node)
    assert found["events"] == []
    assert {each["participant"]: each["trouble"] for each in found["unanswered"]} == {
        "slow": "no answer within 1 s",
        "strange": "GET /events returned an unexpected response",
    }
    await null.stop()


async def test_a_participant_that_cannot_report_its_events_is_listed_with_the_cause(node, scripted):
    await node.register("stock", scripted.url)
    for body, trouble in (
        (
            {"code": "unavailable", "cause": "database_unreachable"},
            "its database cannot be reached or does not accept writes",
        ),
        ({"code": "unavailable"}, "GET /events returned status 503"),
    ):
        scripted.rule = saying(body, 503)
        assert (await flow(node))["unanswered"] == [{"participant": "stock", "trouble": trouble}]


@pytest.mark.parametrize(("published", "listed", "incomplete"), [(99, 99, []), (150, 100, ["orders"])])
async def test_a_backlog_that_exceeds_the_listing_is_reported(orders, node, published, listed, incomplete):
    publish(orders, *(("lost", KEY, number) for number in range(published)))
    found = await flow(node)
    assert (len(found["events"]), [each["participant"] for each in found["unanswered"]]) == (listed, incomplete)


async def test_a_participant_lists_events_as_described(orders, node):
    publish(orders, ("lost", KEY, 0))
    (registered,) = (await node.call("GET", "/v1/participants")).json["participants"]
    async with aiohttp.ClientSession() as session:

        async def ask(path, status=200):
            async with session.get(registered["url"] + path) as response:
                assert response.status == status
                return await response.json(content_type=None)

        found = await ask("/events?key=a%2F7+%25")
        assert [(each["topic"], each["listener"]) for each in found["events"]] == [("lost", None)]
        schemas = PARTICIPANT.document["components"]["schemas"]
        assert PARTICIPANT.complaints(found, schemas["EventList"]) == []
        assert await ask("/events?key=%00") == await ask(f"/events?key={'7' * 129}") == {"events": []}
        assert (await ask("/events", 400))["code"] == "malformed"

        async def unheard():
            health = await ask("/healthz")
            assert PARTICIPANT.complaints(health, schemas["Health"]) == []
            return [(each["topic"], each["heard"], each["trouble"]) for each in health["unsent"]] == [
                ("lost", False, None)
            ]

        await eventually(unheard, "its health names the topic")
