"""The relay of events beside real nodes and services, in virtual time; its tables are in memory."""

import asyncio
import re
import time
from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Any

import pytest

from outlast.coordinator.client import Client
from outlast.coordinator.config import Limits, NodeConfig
from outlast.participants.events.conflicts import BLOCKED_S
from outlast.participants.events.outbox import Waiting
from outlast.participants.events.relay import DELIVERED, LONGEST_SCAN_PAUSE_S, UNHEARD_S
from tests.support.virtual_events import MemoryOutbox, Orders, Row, World, disturbed, play
from tests.support.waiting import eventually

MINUTE_S = 59.0
RETENTION_S = 30.0
"""Replaces the week for which events wait for a subscriber."""


def said(caplog: pytest.LogCaptureFixture, text: str) -> int:
    """How often."""
    return sum(text in record.getMessage() for record in caplog.records)


def test_an_event_without_a_subscriber_waits_for_the_first_one(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        world.orders.outbox.publish()
        world.orders.outbox.publish("paid")
        await asyncio.sleep(MINUTE_S)
        assert said(caplog, "no service subscribes to paid, placed: these events are kept for at least 7 days") == 1
        await world.register("one", "stock", "placed")
        await eventually(lambda: world.stock.told)
        assert [row.topic for row in world.orders.outbox.outbox.values()] == ["paid"]
        await world.register("one", "stock", "paid")
        await world.delivered(1, 2)
        assert len(caplog.records) == 1

    play(main)


def test_waiting_for_the_cluster_does_not_postpone_the_next_full_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """During a restore, the relay waits for the new nodes, which do not know any subscriber yet."""
    delays_s = [10.0]

    class SlowAtFirst(Client):
        async def participants(self, **options: Any) -> Any:
            if delays_s:
                await asyncio.sleep(delays_s.pop())
            return await super().participants(**options)

    monkeypatch.setattr("outlast.participants.events.relay.Client", SlowAtFirst)

    async def main(world: World) -> None:
        await world.services("one")
        world.orders.outbox.publish()
        await asyncio.sleep(15)
        await world.register("one", "stock", "placed")
        await asyncio.sleep(5)
        assert world.stock.told

    play(main)


@pytest.mark.parametrize("has_published", [False, True])
def test_one_stalled_query_does_not_delay_later_events(has_published: bool) -> None:
    """On SQLite, the relay's queries wait for the running operation."""

    async def main(world: World) -> None:
        outbox = world.orders.outbox
        await world.services("one")
        await world.register("one", "stock", "placed")
        if has_published:
            await world.delivered(outbox.publish())
        for queries_before in range(4):  # so that each kind of query is stalled once
            durations_s = [10.0] + [0.0] * queries_before
            outbox.takes_s = lambda left=durations_s: left.pop() if left else 0.0
            await asyncio.sleep(13)
            assert not durations_s
            number = outbox.publish()
            await asyncio.sleep(1.5)
            assert number in world.stock.told.values()

    play(main)


def test_events_flow_again_soon_after_a_period_of_slow_queries() -> None:
    async def main(world: World) -> None:
        outbox = world.orders.outbox
        await world.services("one")
        await world.register("one", "stock", "placed")
        await world.delivered(outbox.publish())
        for busy_s in (60, 63, 66, 69):
            outbox.takes_s = lambda: 3.0
            await asyncio.sleep(busy_s)
            outbox.takes_s = lambda: 0.0
            await asyncio.sleep(3)
            number = outbox.publish()
            await asyncio.sleep(2)
            assert number in world.stock.told.values()

    play(main)


@pytest.mark.parametrize(("duration_s", "interval_s"), [(0.25, 5.25), (10.0, 10.0 + LONGEST_SCAN_PAUSE_S)])
def test_full_scans_that_are_always_slow_are_spaced_out(duration_s: float, interval_s: float) -> None:
    async def main(world: World) -> None:
        times_s = []

        def takes_s() -> float:
            times_s.append(asyncio.get_running_loop().time())
            return duration_s

        world.orders.outbox.takes_s = takes_s
        await world.services("one")
        await asyncio.sleep(150)
        assert interval_s <= times_s[-1] - times_s[-2] < interval_s + 1

    play(main)


def test_events_wait_for_a_listener_that_was_unregistered(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        for _ in range(10):
            world.orders.outbox.publish()
        world.orders.outbox.moved = lambda: world.unregister("one", "stock")
        await asyncio.sleep(MINUTE_S)
        assert world.stock.told == {}
        assert len(world.orders.outbox.delivery) == 10
        assert said(caplog, "participant 'stock' is not registered") == 1
        await world.register("one", "stock")
        await world.delivered(*range(1, 11))

    play(main)


def test_a_listener_that_is_registered_under_two_names_gets_each_event_once() -> None:
    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        await world.register("one", "stock", "placed", "paid", name="renamed")
        for topic in ("placed", "paid"):
            world.orders.outbox.publish(topic)
        await world.delivered(1, 2)
        await world.unregister("one", "stock")
        world.orders.outbox.publish()
        await world.delivered(1, 2, 3)

    play(main)


def test_a_topic_that_only_the_new_name_of_a_subscriber_has_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        await world.register("one", "stock", "placed", name="depot")
        world.orders.outbox.publish()
        await world.delivered(1)
        assert not caplog.records

        await world.register("one", "stock", "paid", name="depot")
        world.orders.outbox.publish()
        await world.delivered(1, 2)
        (warning,) = caplog.messages
        assert "can reach depot out of order" in warning
        assert re.search(r"outlast participants register stock http://\S+ --batch --topic paid$", warning)

        await world.register("one", "stock", "paid")
        world.stock.refuses = iter([True, False, False]).__next__
        for topic in ("placed", "paid"):
            world.orders.outbox.publish(topic, key="7")
        await eventually(lambda: len(world.stock.told) == 4, within_s=120)
        assert [*world.stock.told.values()] == [1, 2, 3, 4]
        assert said(caplog, "out of order") == 1

    play(main)


def test_an_event_with_the_id_of_a_delivered_one_raises_an_alarm(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        outbox = world.orders.outbox
        await world.services("one")
        await world.register("one", "stock", "placed", "paid")
        number = outbox.publish("placed", key="7")
        await world.delivered(number)
        outbox.outbox[number] = Row("paid", "7", time.time())  # the number determines the id
        await eventually(lambda: said(caplog, "the event reuses an id"), within_s=2 * BLOCKED_S, pause_s=1)
        assert "belongs to one-" in caplog.text
        outbox.delivery[next(outbox.numbers), "stock"] = outbox.delivery.pop((number, "stock"))
        await world.delivered(1, 2)

    play(main)


def test_a_renamed_publisher_says_how_to_finish_its_deliveries(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        refusals: list[None] = []
        world.stock.refuses = lambda: refusals.append(None) or True
        for _ in range(2):
            world.orders.outbox.publish(key="7")
        await eventually(lambda: refusals, "the first delivery has begun")
        await world.stop("orders")
        await world.register("one", "orders.too", name="sales")
        await world.serve("orders.too", world.orders, name="sales", coordinators=(world.url("one"),))
        world.stock.refuses = lambda: False
        await eventually(lambda: said(caplog, "this service's former name"), within_s=2 * BLOCKED_S, pause_s=1)
        await world.register("one", "orders.too", name="orders")
        await world.delivered(1, 2)

    play(main)


def test_a_new_listener_gets_the_events_of_a_key_in_order() -> None:
    """Somebody else listens to the topic of the second one already."""

    async def main(world: World) -> None:
        outbox = world.orders.outbox
        await world.services("one")
        await world.register("one", "orders", "placed")
        outbox.publish()
        await world.delivered()
        await world.register("one", "stock", "paid", "placed")
        for topic in ("paid", "placed"):
            outbox.publish(topic, key="7")
        await world.delivered(2, 3)
        assert [*world.stock.told.values()] == [2, 3]

    play(main)


@pytest.mark.slow
def test_busy_keys_do_not_starve_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.participants.events.relay.UNDER_WAY_LIMIT", 2)

    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        numbers = [world.orders.outbox.publish(key=key) for key in "abc" + "ab" * 200]
        await eventually(lambda: numbers[2] in world.stock.told.values(), within_s=120)
        assert len(world.stock.told) < len(numbers) / 2

    play(main)


def test_an_event_above_the_nodes_size_limit_raises_an_alarm(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(
        "tests.support.virtual_events.NodeConfig", partial(NodeConfig, limits=Limits(max_payload_bytes=8))
    )

    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        world.orders.outbox.publish()
        await asyncio.sleep(10)
        assert (
            said(caplog, "ALARM: events for stock that exceed a size limit") == said(caplog, "max_payload_bytes") == 1
        )

    play(main)


def test_an_invalid_delivery_report_does_not_block_other_events() -> None:
    """No database can be asked for half a surrogate pair, and one statement deletes many events."""

    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")

        async def ask(**named: str) -> None:
            payload = {"op": DELIVERED, "id": "id-7", "listener": "stock", **named}
            step = {"participant": "orders", "branch": DELIVERED, "kind": "retry", "payload": payload}
            async with Client([world.url("one")]) as client:
                assert (await client.submit([step], protocol="saga", wait="ended")).ended

        await world.on("operator", ask(id="\ud800"))
        await world.on("operator", ask(listener="\0"))
        world.orders.outbox.publish()
        await world.delivered(1)

    play(main)


def test_an_unexpected_outbox_error_is_logged_and_answered(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        outbox = world.orders.outbox
        delete, failures = outbox.delivered, iter([RuntimeError("a defect")])

        async def delivered(done: Sequence[tuple[str, str]]) -> None:
            for failure in failures:
                raise failure
            await delete(done)

        outbox.delivered = delivered  # type: ignore[method-assign]
        await world.services("one")
        await world.register("one", "stock", "placed")
        outbox.publish()
        await world.delivered(1)
        assert said(caplog, "unhandled exception: an event that was delivered is still in its table") == 1

    play(main)


@pytest.fixture
def short_retention(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.participants.events.relay.UNHEARD_S", RETENTION_S)


def add_old_events(outbox: MemoryOutbox) -> None:
    """Adds one event that is older than a week to each table."""
    outbox.publish(ago_s=UNHEARD_S + 1)
    outbox.delivery[next(outbox.numbers), "stock"] = Row("placed", "7", time.time() - UNHEARD_S - 1)


@pytest.mark.usefixtures("short_retention")
def test_old_events_are_deleted_after_a_long_time_without_a_subscriber(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        outbox = world.orders.outbox
        add_old_events(outbox)
        await asyncio.sleep(RETENTION_S - 5)
        assert (len(outbox.outbox), len(outbox.delivery)) == (1, 1), "their age alone is no reason"
        recent = outbox.publish(ago_s=-UNHEARD_S)  # stays recent however slowly this test runs
        await asyncio.sleep(10)
        assert (list(outbox.outbox), outbox.delivery) == ([recent], {})
        assert said(caplog, "ALARM: deleted 1 events on topic placed, which have had no subscriber") == 1
        assert said(caplog, "ALARM: deleted 1 events for stock, which have had no subscriber") == 1

    play(main)


def test_events_queued_for_an_unregistered_subscriber_cause_one_alarm(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        outbox = world.orders.outbox
        outbox.delivery[next(outbox.numbers), "stock"] = Row("placed", "7", time.time())
        await asyncio.sleep(MINUTE_S)
        assert said(caplog, "ALARM: 1 events are queued for stock, which is not registered") == 1
        await world.register("one", "stock", "placed")
        await world.delivered(1)
        assert len(caplog.records) == 1

    play(main)


@pytest.mark.usefixtures("short_retention")
def test_events_are_kept_while_the_cluster_does_not_know_their_publisher() -> None:
    async def main(world: World) -> None:
        await world.node("two")
        await world.services("two")
        add_old_events(world.orders.outbox)
        await asyncio.sleep(2 * RETENTION_S)
        await world.register("two", "orders")
        await asyncio.sleep(RETENTION_S - 5)
        await world.register("two", "stock", "placed")
        await world.delivered(1, 2)

    play(main)


@pytest.mark.usefixtures("short_retention")
def test_events_stay_in_the_outbox_while_the_cluster_waits_for_its_backup(caplog: pytest.LogCaptureFixture) -> None:
    """Some services register before the restore. The backup may have further subscribers of the same topics."""

    async def main(world: World) -> None:
        await world.node("two", generation=2)
        await world.register("two", "orders")
        await world.register("two", "stock", "placed")
        await world.services("two")
        outbox = world.orders.outbox
        for topic in ("placed", "paid"):
            outbox.publish(topic, ago_s=UNHEARD_S + 1)
            await asyncio.sleep(2 * MINUTE_S)
            assert ([row.topic for row in outbox.outbox.values()], outbox.delivery) == ([topic], {})
            outbox.outbox.clear()
        assert said(caplog, "is waiting for its backup")

    play(main)


@pytest.mark.usefixtures("short_retention")
def test_the_time_without_a_subscriber_starts_again_after_the_tables_were_empty() -> None:
    async def main(world: World) -> None:
        await world.services("one")
        outbox = world.orders.outbox
        for _ in range(2):
            add_old_events(outbox)
            await asyncio.sleep(RETENTION_S - 5)
            assert (len(outbox.outbox), len(outbox.delivery)) == (1, 1)
            outbox.outbox.clear()
            outbox.delivery.clear()
            await asyncio.sleep(2)

    play(main)


def test_a_service_without_a_name_reports_how_to_set_it(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one", name=None)
        await world.register("one", "stock", "placed")
        await asyncio.sleep(MINUTE_S)
        assert caplog.records == [], "it publishes nothing"
        world.orders.outbox.publish()
        await asyncio.sleep(MINUTE_S)
        (record,) = caplog.records
        assert "events are delayed: this service needs a name and coordinator URLs: pass --name" in record.getMessage()
        assert world.orders.outbox.outbox

    play(main)


def test_events_use_the_cluster_of_the_first_coordinator(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.node("two")
        for cluster in ("one", "two"):
            await world.register(cluster, "stock", "placed")
        await world.register("two", "orders")
        await world.stop("one")
        await world.services("one", "two")
        world.orders.outbox.publish()
        await asyncio.sleep(MINUTE_S)
        assert world.stock.told == {}
        assert said(caplog, f"events are delayed: cannot reach any node in the cluster of {world.url('one')}") == 1
        await world.node("one")
        for service in ("orders", "stock"):
            await world.register("one", service, "placed")
        await world.delivered(1)
        assert {gid.partition("-")[0] for gid in world.stock.told} == {"one"}

    play(main)


def test_events_wait_for_a_node_that_does_not_answer(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        world.orders.outbox.publish()
        await world.delivered(1)
        for sender, receiver in (("one", "orders"), ("orders", "one")):
            world.net.cut(sender, receiver)
        world.orders.outbox.publish()
        await asyncio.sleep(MINUTE_S)
        assert world.orders.outbox.outbox
        assert said(caplog, "events are delayed: ") == 1
        world.net.heal()
        await world.delivered(1, 2)

    play(main)


@pytest.mark.slow
def test_without_a_leader_events_wait_and_warnings_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        world.logs["one"].lead(None)
        for _ in range(100):
            world.orders.outbox.publish()
        await asyncio.sleep(10 * MINUTE_S)
        assert len(world.orders.outbox.outbox) == 100
        assert 1 < sum(record.name.startswith("outlast.participants") for record in caplog.records) <= 10
        world.logs["one"].lead("one")
        await world.delivered(*range(1, 101))

    play(main)


def test_a_row_that_reappears_after_delivery_is_deleted_and_not_delivered_again() -> None:
    async def main(world: World) -> None:
        await world.services("one")
        await world.register("one", "stock", "placed")
        world.orders.outbox.publish()
        await eventually(lambda: world.orders.outbox.delivery)
        came_back = dict(world.orders.outbox.delivery)
        await world.delivered(1)
        await asyncio.sleep(MINUTE_S)
        world.orders.outbox.delivery |= came_back
        await world.delivered(1)

    play(main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_each_event_arrives_once_and_in_order_despite_stalls(seed: int) -> None:
    disturbed(seed, MemoryOutbox())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_two_servers_keep_the_order_of_a_key_whose_events_commit_late(seed: int) -> None:
    """An event got its number long before its commit, and the next one of its key follows at once."""

    async def main(world: World) -> None:
        rng = world.stream("run")
        outbox, keys = world.orders.outbox, "abcde"
        too = Orders()
        too.outbox = outbox
        await world.services("one")
        await world.serve("orders.too", too, name="orders", coordinators=(world.url("one"),))
        await world.register("one", "stock", "placed")
        published: dict[str, list[int]] = {key: [] for key in keys}

        async def publish(key: str) -> None:
            for _ in range(30):
                late = next(outbox.numbers)
                await asyncio.sleep(rng.uniform(0.0, 0.3))
                outbox.outbox[late] = Row("placed", key, time.time())
                await asyncio.sleep(rng.uniform(0.0, 0.02))
                published[key] += [late, outbox.publish(key=key)]

        await asyncio.gather(*map(publish, keys))
        await world.delivered(*chain.from_iterable(published.values()))
        for numbers in published.values():
            assert [n for n in world.stock.told.values() if n in numbers] == numbers, "in order"

    play(main, seed)


class Impatient(MemoryOutbox):
    """Known bad: no event waits for another one."""

    async def waiting(self, *how: Any) -> Sequence[Waiting]:
        return [each._replace(key=each.id, first=True) for each in await super().waiting(*how)]


@pytest.mark.slow
def test_events_that_overtake_each_other_are_noticed() -> None:
    with pytest.raises(AssertionError, match="in order"):
        disturbed(1, Impatient())
