"""Batches of events, with real nodes and relays in virtual time."""

import asyncio
import json
import logging
from collections.abc import Callable
from typing import Any

import pytest

from outlast.cluster.http_client import ApiResponse, Caller
from outlast.coordinator.client import Client
from outlast.coordinator.protocol.messages import Answer, Do, Done, Pending, Refused
from outlast.participants.events.batches import BATCH_LIMIT, BatchSize, batch_payload
from outlast.participants.events.outbox import Waiting
from outlast.participants.manager import Envelope
from tests.support.virtual_events import MemoryOutbox, Orders, Stock, World, disturbed, play
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


class BatchStock(Stock):
    """A subscriber that accepts batches. As a database would, it never changes a final answer."""

    operations = ("placed", "outlast.batch:placed")

    def __init__(self) -> None:
        super().__init__()
        self.answers: dict[str, Answer] = {}
        self.batches: list[int] = []
        """The size of each batch that was handled."""
        self.bad: set[int] = set()
        self.locked: set[int] = set()

    async def _answered(self, envelope: Envelope) -> Answer:
        message = envelope.message
        about = {"gid": message.gid, "branch": message.branch}
        if message.gid in self.answers:
            return self.answers[message.gid]
        if not isinstance(message, Do):
            return self.answers.setdefault(message.gid, Refused(**about, reason="halted"))
        payload = json.loads(message.payload)
        numbers = [event["data"]["number"] for event in payload.get("events", [payload])]
        fails = self.refuses() or not self.bad.isdisjoint(numbers)
        if not self.locked.isdisjoint(numbers) or (fails and message.kind == "retry"):
            return Pending(**about, reason="not_yet")
        if fails:
            return self.answers.setdefault(message.gid, Refused(**about, reason="bad"))
        self.told |= {f"{message.gid}/{number}": number for number in numbers}
        self.batches += [len(numbers)] if "events" in payload else []
        return self.answers.setdefault(message.gid, Done(**about))


async def subscribed(world: World) -> BatchStock:
    world.stock = stock = BatchStock()
    await world.services("one")
    await world.register("one", "stock", "placed", operations=stock.operations)
    return stock


def publish(world: World, keys: str) -> None:
    for key in keys:
        world.orders.outbox.publish(key=key)


def test_waiting_events_with_different_keys_share_a_batch_and_a_lone_event_does_not_wait() -> None:
    async def main(world: World) -> None:
        stock = await subscribed(world)
        publish(world, "abcaba")
        await world.delivered(*range(1, 7))
        assert ([*stock.told.values()], stock.batches) == ([*range(1, 7)], [3, 2])

    play(main)


@pytest.mark.parametrize("trouble", ["bad", "locked"])
def test_an_event_that_fails_in_a_batch_blocks_only_its_own_key(trouble: str) -> None:
    async def main(world: World) -> None:
        stock = await subscribed(world)
        getattr(stock, trouble).add(2)
        publish(world, "abcabc")
        await asyncio.sleep(20)
        assert sorted(stock.told.values()) == [1, 3, 4, 6]
        await asyncio.sleep(60)  # the relay sends the stuck event again
        getattr(stock, trouble).clear()
        await asyncio.sleep(60)
        await world.delivered(*range(1, 7))
        assert [*stock.told.values()][-2:] == [2, 5]

    play(main)


async def restarts_during_a_batch(world: World) -> None:
    """The subscriber handles a batch while the publisher is down, which then finds one more event to group it with."""
    stock = await subscribed(world)
    stock.locked = {1}
    publish(world, "abc")
    await eventually(lambda: world.running["one"].ledger.unfinished)  # type: ignore[union-attr]
    await world.stop("orders")
    stock.locked = set()
    await eventually(lambda: stock.told)
    publish(world, "d")
    world.net.cut("one", "orders")  # the second step cannot delete the rows first
    await world.serve("orders.too", world.orders, name="orders", coordinators=(world.url("one"),))
    await asyncio.sleep(10)
    world.net.heal()
    await world.serve("orders", world.orders, name="orders", coordinators=(world.url("one"),))
    await world.delivered(1, 2, 3, 4)


async def rows_reappear(world: World) -> None:
    """The publisher's database is restored to a time before the events were moved, and has one more event."""
    await subscribed(world)
    publish(world, "abc")
    backup = dict(world.orders.outbox.outbox)
    await world.delivered(1, 2, 3)
    await asyncio.sleep(1)
    world.orders.outbox.outbox |= backup
    publish(world, "d")
    await world.delivered(1, 2, 3, 4)


@pytest.mark.parametrize("scenario", [restarts_during_a_batch, rows_reappear])
def test_an_event_of_an_earlier_batch_is_not_delivered_again(scenario: Callable[[World], Any]) -> None:
    play(scenario)


class CoversNothing(Client):
    """Known bad: a batch has only its own idempotency key."""

    async def submit(self, *arguments: Any, **options: Any) -> Any:
        return await super().submit(*arguments, **options | {"covers": ()})


@pytest.mark.parametrize("scenario", [restarts_during_a_batch, rows_reappear])
def test_batches_that_do_not_cover_their_events_are_caught(
    scenario: Callable[[World], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.participants.events.relay.Client", CoversNothing)
    with pytest.raises(AssertionError, match="each once"):
        play(scenario)


def test_a_batch_from_before_a_restart_is_sent_again_after_it_is_split() -> None:
    async def main(world: World) -> None:
        stock = await subscribed(world)
        stock.locked = {2}
        publish(world, "abc")
        await eventually(lambda: world.running["one"].ledger.unfinished)  # type: ignore[union-attr]
        await world.stop("orders")
        publish(world, "d")
        await world.serve("orders", world.orders, name="orders", coordinators=(world.url("one"),))
        await asyncio.sleep(30)
        assert sorted(stock.told.values()) == [1, 3, 4]

    play(main)


async def stuck_batch(world: World, *, handled: bool) -> tuple[BatchStock, str]:
    """Stops the subscriber during a batch of three events. Returns the subscriber and the batch's gid."""
    stock = await subscribed(world)

    def cut_off() -> bool:
        world.net.cut("stock", "one")
        return False

    stock.refuses = cut_off  # called when the batch arrives, so its answer is lost
    stock.locked = set() if handled else {1}
    publish(world, "abc")
    await asyncio.sleep(2)
    await world.stop("stock")
    await asyncio.sleep(10)
    world.net.heal()
    await asyncio.sleep(10)
    stock.locked, stock.refuses = set(), lambda: False
    assert len(stock.told) == (3 if handled else 0)
    (batch,) = world.running["one"].ledger.unfinished.values()  # type: ignore[union-attr]
    return stock, batch.gid


async def resolve(world: World, gid: str, outcome: str, **more: object) -> ApiResponse:
    async def call() -> ApiResponse:
        url, body = f"{world.url('one')}/v1/transactions/{gid}/resolve", {"branch": "placed", "outcome": outcome}
        async with Caller() as caller:
            return await caller.once("POST", url, body=body | more, within_s=10)

    return await world.on("operator", call())


@pytest.mark.parametrize("handled", [False, True])
def test_a_stuck_batch_cannot_be_resolved_as_committed_and_ends_when_its_subscriber_returns(handled: bool) -> None:
    async def main(world: World) -> None:
        stock, gid = await stuck_batch(world, handled=handled)
        refusal = await resolve(world, gid, "commit")
        assert (refusal.status, refusal.code) == (409, "is_batch")
        assert (await resolve(world, gid, "commit", whole_batch="false")).status == 422
        await world.serve("stock", stock)
        await world.delivered(1, 2, 3)

    play(main)


@pytest.mark.parametrize(("handled", "effects"), [(False, 1), (True, 2)])
def test_resolving_a_batch_as_aborted_splits_it_and_repeats_what_was_handled(handled: bool, effects: int) -> None:
    """The repetition is the reason why the manual and the refusal advise against it."""

    async def main(world: World) -> None:
        stock, gid = await stuck_batch(world, handled=handled)
        assert (await resolve(world, gid, "abort")).status == 200
        await asyncio.sleep(10)
        assert len(world.running["one"].ledger.unfinished) == 3  # type: ignore[union-attr]
        await world.serve("stock", stock)
        await world.delivered(*[1, 2, 3] * effects)

    play(main)


def test_a_publisher_that_restarts_during_a_stuck_batch_notices_the_split(caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: World) -> None:
        stock, _ = await stuck_batch(world, handled=False)
        await world.stop("orders")
        await world.serve("orders", world.orders, name="orders", coordinators=(world.url("one"),))
        await asyncio.sleep(2)
        await world.serve("stock", stock)
        await eventually(lambda: len(stock.told) == 3, "the events are sent again", within_s=30)
        await world.delivered(1, 2, 3)

    caplog.set_level(logging.INFO, "outlast.participants.events.relay")
    play(main)
    assert "another participant" not in caplog.text


@pytest.mark.parametrize("seed", range(2))
def test_each_event_arrives_once_and_in_order_although_two_servers_form_different_batches(seed: int) -> None:
    stock = BatchStock()
    disturbed(seed, MemoryOutbox(), stock)
    assert stock.batches
    assert any(isinstance(answer, Refused) for answer in stock.answers.values()), "some were split"


def events(count: int, data: str = "{}") -> list[Waiting]:
    return [Waiting(n, f"id-{n}", "placed", f"{n:03}", data, first=True) for n in range(count)]


def test_batches_shrink_while_they_fail_and_then_pause() -> None:
    size, sizes = BatchSize(), []
    while (first := len(next(size.groups(events(100), 0.0)))) > 1:
        sizes.append(first)
        size.failed(first, 0.0)
    assert sizes == [BATCH_LIMIT, 32, 16, 8, 4, 2]
    size.succeeded()
    assert len(next(size.groups(events(100), 60.0))) == 4


def test_large_events_make_small_batches() -> None:
    groups = list(BatchSize().groups(events(5, json.dumps({"text": "x" * 15_000})), 0.0))
    assert [len(group) for group in groups] == [2, 2, 1]
    assert batch_payload(groups[0]) is not None


@pytest.mark.parametrize("data", ["{", '{"a": 1e400}', '{"\\u0024result": "x"}'])
def test_unusual_data_does_not_travel_in_a_batch(data: str) -> None:
    assert batch_payload([*events(2), *events(1, data)]) is None


@pytest.mark.parametrize("stock", [Stock, BatchStock])
@pytest.mark.parametrize("is_copy", [True, False], ids=["copy of the database", "same database"])
def test_an_unregistered_instance_raises_an_alarm_only_if_its_database_is_a_copy(stock, is_copy, caplog):
    async def main(world: World) -> None:
        world.stock, other = stock(), Orders()
        if not is_copy:
            other.outbox = world.orders.outbox
        await world.services("one")
        await world.register("one", "stock", "placed", operations=world.stock.operations)
        await world.serve("orders.too", other, name="orders", coordinators=(world.url("one"),))
        for key in "abc":
            other.outbox.publish(key=key)
        await asyncio.sleep(90)
        assert sorted(world.stock.told.values()) == [1, 2, 3]
        assert caplog.text.count("registered as orders probably uses another database") == is_copy

    play(main)


def test_rows_that_reappear_after_a_crash_do_not_make_a_second_instance_look_like_a_copy(caplog):
    async def main(world: World) -> None:
        other = Orders()
        outbox = other.outbox = world.orders.outbox
        await world.services("one", name=None)  # it only records the deliveries, so the other instance submits all
        await world.register("one", "stock", "placed")
        await world.serve("orders.too", other, name="orders", coordinators=(world.url("one"),))
        world.stock.refuses = lambda: True
        outbox.publish()
        await asyncio.sleep(2)
        (row,) = outbox.delivery.items()
        world.stock.refuses = lambda: False
        await world.delivered(1)
        outbox.publish()
        await world.delivered(1, 2)
        outbox.delivery.update([row])
        await world.delivered(1, 2)
        assert "another database" not in caplog.text

    play(main)
