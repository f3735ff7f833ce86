"""A real node carries whatever an application could insert into the outbox, or reports why it cannot."""

import contextlib

import apsw
import pytest

from outlast import Operations
from outlast.participants.sqlite import SqliteManager
from tests.support.event_data import AWKWARD_VALUES, UNDELIVERABLE_VALUES
from tests.support.relay_world import world
from tests.support.waiting import eventually


@pytest.fixture
async def shop(tmp_path):
    async with world(tmp_path) as made:
        await made.source.start(SqliteManager(tmp_path / "orders.db", Operations()))
        yield made


def insert(folder, key, number, value):
    with contextlib.closing(apsw.Connection(str(folder / "orders.db"))) as application:
        application.set_busy_timeout(10_000)
        data = f'{{"about":"{key}","number":{number},"value":{value}}}'
        application.execute("INSERT INTO outlast_outbox(topic, key, data) VALUES ('placed', ?, ?)", (key, data))


async def test_awkward_events_arrive_in_order(shop, tmp_path):
    for number, value in enumerate(AWKWARD_VALUES.values()):
        insert(tmp_path, "7", number, value)
    await shop.arrives(*(("7", number) for number in range(len(AWKWARD_VALUES))))


@pytest.mark.parametrize("reason", UNDELIVERABLE_VALUES)
async def test_an_undeliverable_event_raises_an_alarm_and_delays_no_other_key(shop, tmp_path, caplog, reason):
    insert(tmp_path, "7", 0, UNDELIVERABLE_VALUES[reason])
    insert(tmp_path, "7", 1, "null")
    insert(tmp_path, "8", 0, "null")
    await shop.arrives(("8", 0))

    async def flow_names_the_reason():
        events = (await shop.node.call("GET", "/v1/flows/7")).json["events"]
        return any(reason in (event["why"] or "") for event in events)

    await eventually(flow_names_the_reason, "the flow shows why the event fails")
    assert any("ALARM" in line and reason in line for line in caplog.messages)
    assert shop.listener.told == [("8", 0)]


async def test_the_flow_of_a_key_with_braces_is_found(shop, tmp_path):
    insert(tmp_path, "{7}", 0, "null")
    await shop.arrives(("{7}", 0))
    flow = (await shop.node.call("GET", "/v1/flows/%7B7%7D")).json
    assert (flow["key"], len(flow["events"])) == ("{7}", 1)
