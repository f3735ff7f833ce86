"""Runs the manual's RabbitMQ examples while the broker is killed, and checks that each event is handled once."""

import asyncio
import json
import re
import signal
import sys
from collections import Counter
from contextlib import AsyncExitStack, closing
from decimal import Decimal

import aio_pika
import apsw
import pytest

from outlast import Client, Operations
from outlast.cluster.local.ports import free_ports
from outlast.coordinator.protocol.messages import Do, Done, Pending, Stamp
from outlast.participants.manager import Envelope
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteManager
from tests import ROOT
from tests.support.nodes import running
from tests.support.rabbitmq import RabbitMq
from tests.support.waiting import eventually

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(400)]

PAGE = (ROOT / "docs" / "BROKERS.md").read_text()
FILES = dict(re.findall(r"^`(\w+\.py)`:\n\n```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL))
(TOPIC,) = set(re.findall(r"order\.\w+", PAGE))

EVENTS, KEYS = 100, 20
PATIENCE_S = 120.0


@pytest.fixture(scope="module")
def shared_broker(tmp_path_factory):
    broker = RabbitMq(tmp_path_factory.mktemp("rabbitmq"))
    try:
        broker.start()
        yield broker
    finally:
        broker.kill()


@pytest.fixture
async def rabbitmq(shared_broker):
    """The broker, without the queues and messages of earlier tests."""
    async with await aio_pika.connect(shared_broker.url) as connection:
        channel = await connection.channel()
        for service in ("stock", "mail", "seen"):
            await channel.queue_delete(f"{service}.{TOPIC}")
            await channel.queue_delete(f"{service}.{TOPIC}.dead")
    return shared_broker


def written(name, broker, port=0, node=""):
    """A file of the page, for this broker, port and node."""
    code = FILES[name].replace("amqp://guest:guest@localhost/", broker.url).replace("7201", str(port))
    return re.sub(r"^NODES = .*$", f'NODES = ["{node}"]', code, flags=re.MULTILINE)


async def queue_of(channel, service, topic=TOPIC):
    """The queue that the page's consumer declares for this service and topic."""
    name = f"{service}.{topic}"
    arguments = {
        "x-queue-type": "quorum",
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": f"{name}.dead",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
        "x-delivery-limit": 1_000_000,
    }
    queue = await channel.declare_queue(name, durable=True, arguments=arguments)
    await queue.bind("amq.topic", topic)
    return queue


async def messages(queue):
    """Takes all out of the queue."""
    found = []
    while (message := await queue.get(no_ack=True, fail=False)) is not None:
        found.append(message)
    return found


async def test_an_event_waits_for_a_queue_and_has_the_same_id_when_it_comes_twice(rabbitmq, tmp_path):
    """The second participant has lost its records, so it does again what the first one has done."""
    module = {"__name__": "to_rabbitmq"}
    exec(compile(written("to_rabbitmq.py", rabbitmq), "to_rabbitmq.py", "exec"), module)
    payload = b'{"op": "%s", "key": "1700", "data": {"order": "1700"}}' % TOPIC.encode()
    event = Envelope(Do(gid="shop-1-1", branch=TOPIC, kind="retry", payload=payload), Stamp(epoch=1))
    async with await aio_pika.connect(rabbitmq.url) as connection:
        channel = await connection.channel()
        queue = None
        for name in ("first", "second"):
            manager = module["ToRabbitMQ"](tmp_path / f"{name}.db")
            await manager.open()
            if queue is None:
                assert isinstance((await manager.handle([event]))[0], Pending)
                queue = await channel.declare_queue(exclusive=True)
                await queue.bind("amq.topic", TOPIC)
            assert isinstance((await manager.handle([event]))[0], Done)
            await manager.close()
        found = await messages(queue)
    assert [each.message_id for each in found] == [f"shop-1-1/{TOPIC}"] * 2
    assert {each.body for each in found} == {b'{"order":"1700"}'}
    assert {each.delivery_mode for each in found} == {aio_pika.DeliveryMode.PERSISTENT}


class World:
    """A node, a service that publishes, one that hears of it only by RabbitMQ, and the page's two between them."""

    def __init__(self, folder, broker):
        self.folder, self.broker, self.programs = folder, broker, {}
        self.port = free_ports(1)[0]

    async def __aenter__(self):
        async with AsyncExitStack() as stack:
            self.node = await stack.enter_async_context(running())
            stock = Operations()
            stock.on(TOPIC)(pack)
            stock.on("cancelled")(unpack)
            packed = "CREATE TABLE packed(gid TEXT PRIMARY KEY NOT NULL, number, amount)"
            services = (("orders", Operations(), ""), ("stock", stock, packed), ("mail", stock, packed))
            for name, operations, schema in services:
                manager = SqliteManager(self.folder / f"{name}.db", operations, first_schema=schema)
                settings = ServerSettings(name=name, coordinators=(self.node.url,))
                server = await start(manager, settings=settings)
                stack.push_async_callback(server.stop)
                await self.node.register(name, server.url, batch=True)
            async with Client([self.node.url]) as client:
                await client.register("rabbitmq", f"http://127.0.0.1:{self.port}", batch=True, topics=[TOPIC])
            stack.push_async_callback(self.kill)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *error):
        await self._stack.aclose()

    async def start(self):
        for name in FILES:
            (self.folder / name).write_text(written(name, self.broker, self.port, self.node.url))
            self.programs[name] = await asyncio.create_subprocess_exec(sys.executable, name, cwd=self.folder)

    async def consume_for(self, service, topic=TOPIC):
        """Starts a copy of the page's consumer for this service."""
        code = written("from_rabbitmq.py", self.broker, node=self.node.url)
        code = code.replace('SERVICE = "stock"', f'SERVICE = "{service}"').replace(TOPIC, topic)
        self.programs[service, topic] = await asyncio.create_subprocess_exec(
            sys.executable, "-c", code, cwd=self.folder
        )

    async def kill(self):
        for program in self.programs.values():
            program.kill()
            await program.wait()

    def publish(self, numbers, amount=0):
        rows = [(TOPIC, f"k{n % KEYS}", f'{{"order": {n}, "amount": {amount}}}') for n in numbers]
        with apsw.Connection(str(self.folder / "orders.db")) as db:
            db.set_busy_timeout(10_000)
            db.executemany("INSERT INTO outlast_outbox(topic, key, data) VALUES (?, ?, ?)", rows)

    def packed(self, service="stock"):
        """How often each order has had its effect."""
        db = apsw.Connection(str(self.folder / f"{service}.db"))
        return Counter(number for (number,) in db.execute("SELECT number FROM packed"))

    def begun(self):
        """How many events the page's first service has begun to pass on."""
        return apsw.Connection(str(self.folder / "to_rabbitmq.db")).execute("SELECT max(id) FROM outlast_step").get

    async def arrive(self, count):
        await eventually(lambda: len(self.packed()) >= count, f"{count} events", within_s=PATIENCE_S, pause_s=0.05)


def pack(branch, order: int, amount: Decimal = Decimal(0)):
    branch.execute("INSERT INTO packed VALUES (?, ?, ?)", (branch.gid, order, str(amount)))


def unpack(branch, order: int):
    pack(branch, -order)


async def repeat(channel):
    """All messages so far come again, as if no confirmation had arrived."""
    seen = await messages(await queue_of(channel, "seen"))
    for each in seen:
        again = aio_pika.Message(each.body, message_id=each.message_id)
        await channel.default_exchange.publish(again, f"stock.{TOPIC}")
    return seen


async def test_no_event_is_lost_or_done_twice_while_the_broker_and_both_services_are_killed(rabbitmq, tmp_path):
    """Each is killed while it has events that are not done."""
    async with World(tmp_path, rabbitmq) as world:
        async with await aio_pika.connect(rabbitmq.url) as connection:
            for name in ("stock", "seen"):
                await queue_of(await connection.channel(), name)
        await world.start()
        world.publish(range(EVENTS))
        await world.arrive(EVENTS)
        begun = world.begun()
        rabbitmq.pause()
        world.publish(range(EVENTS, 2 * EVENTS))
        await eventually(lambda: world.begun() >= begun + KEYS, "messages are on their way")
        await asyncio.to_thread(rabbitmq.kill)
        await asyncio.to_thread(rabbitmq.start)
        await world.arrive(2 * EVENTS)
        async with await aio_pika.connect(rabbitmq.url) as connection:
            channel = await connection.channel()
            seen = await repeat(channel)
            world.programs["from_rabbitmq.py"].send_signal(signal.SIGSTOP)
            world.publish(range(2 * EVENTS, 3 * EVENTS))

            async def has_more():
                return (await queue_of(channel, "seen")).declaration_result.message_count >= KEYS

            await eventually(has_more, "messages have come", pause_s=0.05)
            await world.kill()
            await world.start()
            await world.arrive(3 * EVENTS)
            seen += await messages(await queue_of(channel, "seen"))
        assert world.packed() == Counter(range(3 * EVENTS))
    ids = {(each.message_id, each.body) for each in seen}
    assert len(ids) == len({body for _, body in ids}) == 3 * EVENTS


async def test_without_the_id_of_its_message_an_event_is_done_twice(rabbitmq, tmp_path, monkeypatch):
    """The known-bad variant of the page's example."""
    name, key = "from_rabbitmq.py", "key=idempotency_key(message), "
    assert key in FILES[name]
    monkeypatch.setitem(FILES, name, FILES[name].replace(key, ""))
    async with World(tmp_path, rabbitmq) as world, await aio_pika.connect(rabbitmq.url) as connection:
        for queue in ("stock", "seen"):
            await queue_of(await connection.channel(), queue)
        await world.start()
        world.publish(range(KEYS))
        await world.arrive(KEYS)
        await repeat(await connection.channel())
        twice = Counter(dict.fromkeys(range(KEYS), 2))
        await eventually(lambda: world.packed() == twice, "each is done twice", within_s=PATIENCE_S, pause_s=0.05)


@pytest.fixture
async def channel(rabbitmq):
    """A channel on which the queues of both services are bound and empty."""
    async with await aio_pika.connect(rabbitmq.url) as connection:
        channel = await connection.channel()
        for service in ("stock", "mail"):
            await queue_of(channel, service)
        yield channel


async def send(channel, body, message_id, topic=TOPIC):
    exchange = await channel.get_exchange("amq.topic")
    await exchange.publish(aio_pika.Message(body, message_id=message_id), topic)


async def test_two_services_each_handle_the_same_message(rabbitmq, channel, tmp_path):
    async with World(tmp_path, rabbitmq) as world:
        for number, message_id in enumerate(("order-1700", "Größe " + "7" * 240)):
            await send(channel, b'{"order": %d}' % number, message_id)
        for service in ("stock", "mail"):
            await world.consume_for(service)
        once = Counter(range(2))
        await eventually(lambda: world.packed() == world.packed("mail") == once, "both have them", within_s=PATIENCE_S)


async def test_consumers_of_two_topics_do_not_take_each_others_messages(rabbitmq, channel, tmp_path):
    async with World(tmp_path, rabbitmq) as world:
        await queue_of(channel, "stock", "cancelled")
        await send(channel, b'{"order": 1}', "first")
        await send(channel, b'{"order": 2}', "second", "cancelled")
        for count, topic in enumerate(("cancelled", TOPIC), 1):
            await world.consume_for("stock", topic)
            await world.arrive(count)
        assert world.packed() == Counter([1, -2])


async def test_messages_that_cannot_be_submitted_go_to_the_dead_letter_queue(rabbitmq, channel, tmp_path):
    async with World(tmp_path, rabbitmq) as world:
        await send(channel, b'{"order": 1}', "first")
        await world.consume_for("stock")
        await world.arrive(1)
        bad = {b'{"order": 2}': "first", b"not JSON": "second", b"[3]": "third"}
        for body, message_id in bad.items():
            await send(channel, body, message_id)
        dead_letters, found = await channel.get_queue(f"stock.{TOPIC}.dead"), []

        async def all_are_dead_letters():
            found.extend(each.body for each in await messages(dead_letters))
            return set(found) == set(bad)

        await eventually(all_are_dead_letters, "the bad messages are set aside", within_s=PATIENCE_S, pause_s=0.05)
        assert world.packed() == Counter([1])


def test_a_message_without_an_id_gets_no_idempotency_key():
    """Other client libraries send such messages, but aio-pika always makes up an ID."""
    module = {}
    exec(compile(FILES["from_rabbitmq.py"].replace("asyncio.run(main())", ""), "from_rabbitmq.py", "exec"), module)
    with pytest.raises(ValueError, match="no message_id"):
        module["idempotency_key"](aio_pika.Message(b"{}"))


@pytest.mark.parametrize(("field", "sent"), [("data_text", [b'{"order": 1e400}']), ("data_error", [])])
async def test_an_event_with_unusual_data_is_never_forwarded_as_null(rabbitmq, channel, tmp_path, field, sent):
    module = {"__name__": "to_rabbitmq"}
    exec(compile(written("to_rabbitmq.py", rabbitmq), "to_rabbitmq.py", "exec"), module)
    payload = json.dumps({"op": TOPIC, "key": "1700", "data": None, field: '{"order": 1e400}'}).encode()
    event = Envelope(Do(gid="shop-1-1", branch=TOPIC, kind="retry", payload=payload), Stamp(epoch=1))
    manager = module["ToRabbitMQ"](tmp_path / "to_rabbitmq.db")
    await manager.open()
    (answer,) = await manager.handle([event])
    await manager.close()
    assert isinstance(answer, Done) == bool(sent)
    assert [each.body for each in await messages(await queue_of(channel, "mail"))] == sent


async def test_an_amount_keeps_all_its_digits_on_the_way_through_rabbitmq(rabbitmq, channel, tmp_path):
    amount = "1.000000000000000001"
    async with World(tmp_path, rabbitmq) as world:
        seen = await queue_of(channel, "seen")
        await world.start()
        world.publish([1], amount)
        await world.arrive(1)
        (message,) = await messages(seen)
        assert amount.encode() in message.body
        with closing(apsw.Connection(str(tmp_path / "stock.db"))) as db:
            assert db.execute("SELECT amount FROM packed").get == amount
