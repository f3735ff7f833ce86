"""The manual's Redis and MongoDB recipes, against real servers."""

import asyncio
import importlib
import re
import shutil
from contextlib import asynccontextmanager, contextmanager
from decimal import Decimal

import pymongo
import pytest
import redis

from outlast.cluster.conformance.model import SAGAS
from outlast.cluster.conformance.player import Player
from outlast.cluster.conformance.rules import Rule
from outlast.cluster.conformance.target import Target
from outlast.cluster.http_client import Caller
from outlast.cluster.local.ports import HOST
from outlast.coordinator.protocol.messages import Do, Done, Halt, Pending, Refused, Stamp
from outlast.participants.manager import BranchId, Envelope
from outlast.participants.operations import Refuse
from outlast.participants.server import start
from tests import ROOT
from tests.support.store_servers import RedisServer, Server
from tests.support.waiting import eventually, wait_until

from .serving import unchecked_rules

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

PAGE = (ROOT / "docs/REDIS_MONGODB.md").read_text()
ONE = {"sku": "tea", "quantity": 1}
PAYLOAD = '{"sku": "tea", "quantity": 1}'


def recipe(name):
    return importlib.import_module(f"outlast.docs.examples.redis_mongodb.{name}_stock").Stock


class Redis(RedisServer):
    name = "redis"
    settings = dict(re.findall(r"^\| `([a-z-]+)` \| `(\w+)` \|", PAGE.partition("## MongoDB")[0], re.MULTILINE))

    def fill(self, available):
        self.client.set("stock:{tea}", available)

    def available(self):
        return int(self.client.get("stock:{tea}"))


class MongoDb(Server):
    name = "mongodb"

    @property
    def url(self):
        # Not a direct connection: one that is opened while the server starts would never support sessions.
        return f"mongodb://{HOST}:{self.port}/?serverSelectionTimeoutMS=120000"

    def command(self):
        if shutil.which("mongod") is None:
            pytest.skip("mongod is not installed: micromamba install --channel conda-forge mongodb")
        return [
            *("mongod", "--dbpath", ".", "--bind_ip", HOST, "--port", str(self.port), "--nounixsocket"),
            *("--replSet", "test", "--wiredTigerCacheSizeGB", "0.25"),
            *("--setParameter", "transactionLifetimeLimitSeconds=5"),
        ]

    @contextmanager
    def connect(self):
        with pymongo.MongoClient(self.url, w="majority", directConnection=True) as client:
            members = [{"_id": 0, "host": f"{HOST}:{self.port}"}]
            client.admin.command("replSetInitiate", {"_id": "test", "members": members})
            wait_until(lambda: client.admin.command("hello")["isWritablePrimary"], "there is a primary", within_s=120)
            yield client

    def fill(self, available):
        self.client.shop.stock.replace_one({"_id": "tea"}, {"available": available}, upsert=True)

    def available(self):
        return self.client.shop.stock.find_one({"_id": "tea"})["available"]


@pytest.fixture(scope="module", params=[Redis, MongoDb], ids=lambda kind: kind.name)
def store(request, tmp_path_factory):
    with request.param(tmp_path_factory.mktemp(request.param.name)).running() as server:
        yield server


@pytest.fixture
def new_manager(store, tmp_path):
    store.fill(1000)
    return lambda: recipe(store.name)(str(tmp_path / "stock.db"), store.url)


@asynccontextmanager
async def opened(manager):
    try:
        await manager.open()
        yield manager
    finally:
        await manager.close()


async def test_the_recipe_passes_the_check(store, new_manager):
    async def look():
        return Decimal(store.available())

    refused = '{"sku": "tea", "quantity": 5000}'
    unchecked = await unchecked_rules(new_manager, look=look, payload=PAYLOAD, refused=refused, gaps_s=(0,))
    assert not unchecked & {rule for rule in Rule if rule.section == "Rules for sagas"}


async def test_repeated_and_delayed_calls_have_no_second_effect(store, new_manager):
    """`PerBranchManager` repeats a call whose outcome is unknown, which the check cannot bring about."""
    repeated = BranchId("direct-1-1", "stock")
    async with opened(new_manager()) as manager:
        assert [await manager.do(repeated, ONE) for _ in range(2)] == [{"available": 999}] * 2
        assert store.available() == 999
        for _ in range(2):
            await manager.undo(repeated, ONE, None)
            with pytest.raises(Refuse, match="undone"):
                await manager.do(repeated, ONE)
    assert store.available() == 1000


async def test_a_compensation_fails_if_the_step_record_is_missing(store, new_manager):
    branch = BranchId("direct-1-2", "stock")
    async with opened(new_manager()) as manager:
        for _ in range(2):
            with pytest.raises((LookupError, redis.ResponseError), match="the step record is missing"):
                await manager.undo(branch, ONE, {"available": 999})
            assert await manager.find_done(branch, ONE) is None  # which leaves a record with only the counter


async def test_a_step_is_found_after_the_validation_has_become_stricter(store, new_manager, monkeypatch):
    branch = BranchId("direct-1-8", "stock")
    async with opened(new_manager()) as manager:
        await manager.do(branch, ONE)
        monkeypatch.setattr(f"{type(manager).__module__}.is_valid", lambda _payload: False)
        assert await manager.find_done(branch, ONE) == {"available": 999}


@pytest.mark.parametrize("store", [MongoDb], indirect=True, ids=["mongodb"])
async def test_mongodb_finds_a_step_without_a_result_and_needs_the_product_to_compensate_it(store, new_manager):
    branch = BranchId("direct-1-9", "stock")
    store.client.shop.steps.insert_one({"_id": branch.idempotency_key, "state": "done", "result": None})
    async with opened(new_manager()) as manager:
        assert await manager.find_done(branch, ONE) is True
        with pytest.raises(LookupError, match="the product is missing"):
            await manager.undo(branch, ONE | {"sku": "discontinued"}, True)
        assert await manager.find_done(branch, ONE) is True


async def test_an_invalid_payload_is_refused_and_needs_no_compensation(store, new_manager):
    branch, too_many = BranchId("direct-1-3", "stock"), {"redis": 2**53, "mongodb": 2**63}[store.name]
    quantities = [ONE | {"quantity": quantity} for quantity in (-1, 0, "1", 1.0, True, too_many)]
    async with opened(new_manager()) as manager:
        for payload in (None, {"sku": "tea"}, ONE | {"sku": "\ud83d"}, *quantities):
            with pytest.raises(Refuse, match="bad_payload"):
                await manager.do(branch, payload)
            assert await manager.find_done(branch, payload) is None
    assert store.available() == 1000


async def test_a_large_stock_is_not_rounded(store, new_manager):
    branch, left = BranchId("direct-1-4", "stock"), {"available": 2**60 + 1}
    store.fill(2**60 + 2)
    async with opened(new_manager()) as manager:
        assert [await call(branch, ONE) for call in (manager.do, manager.do, manager.find_done)] == [left] * 3


@pytest.mark.parametrize(("took_effect", "answer"), [(False, Refused), (True, Done)])
async def test_an_interrupted_pivot_is_looked_up_and_not_run_again(store, new_manager, took_effect, answer):
    branch = {"gid": f"halted-1-{1 + took_effect}", "branch": "stock"}

    async def send(message):
        (response,) = await manager.handle([Envelope(message, Stamp(epoch=1))])
        return response

    async def interrupted(*arguments):
        del manager.do
        if took_effect:
            await manager.do(*arguments)
        raise ConnectionError("the store is down")

    async with opened(new_manager()) as manager:
        manager.do = interrupted
        assert isinstance(await send(Do(**branch, payload=PAYLOAD.encode(), kind="pivot")), Pending)
        assert isinstance(await send(Halt(**branch)), answer)
    assert store.available() == 1000 - took_effect


@pytest.mark.parametrize("store", [Redis], indirect=True, ids=["redis"])
async def test_redis_rejects_a_script_that_arrives_after_find_done(store, new_manager):
    branch = BranchId("direct-1-5", "stock")

    async def delayed(*arguments):
        del manager.redis.eval
        assert await manager.find_done(branch, ONE) is None
        return await manager.redis.eval(*arguments)

    async with opened(new_manager()) as manager:
        manager.redis.eval = delayed
        with pytest.raises(redis.ResponseError, match="a later attempt has begun"):
            await manager.do(branch, ONE)
        assert store.available() == 1000
        assert await manager.do(branch, ONE) == {"available": 999}


@pytest.mark.parametrize("store", [MongoDb], indirect=True, ids=["mongodb"])
async def test_mongodb_find_done_waits_for_an_open_transaction(store, new_manager):
    branch, admin = BranchId("direct-1-6", "stock"), store.client.admin
    waiting = {"ns": "shop.steps", "command.findAndModify": "steps", "writeConflicts": {"$gt": 0}}
    done = {"_id": branch.idempotency_key, "state": "done", "result": {"available": 999}}
    admin.command("setParameter", transactionLifetimeLimitSeconds=300)  # so that a slow machine cannot abort it
    try:
        async with opened(new_manager()) as manager:
            await manager.find_done(BranchId("direct-1-6", "other"), ONE)  # creates the collection
            async with manager.client.start_session() as session, await session.start_transaction():
                await manager.steps.insert_one(done, session=session)
                found = asyncio.ensure_future(manager.find_done(branch, ONE))
                await eventually(
                    lambda: found.done() or admin.command("currentOp", **waiting)["inprog"], "find_done has begun"
                )
            assert await found == {"available": 999}
    finally:
        admin.command("setParameter", transactionLifetimeLimitSeconds=5)


async def test_a_step_can_run_after_find_done_has_found_nothing(store, new_manager):
    branch = BranchId("direct-1-7", "stock")
    async with opened(new_manager()) as manager:
        assert await manager.find_done(branch, ONE) is None
        assert await manager.do(branch, ONE) == await manager.find_done(branch, ONE) == {"available": 999}
        await manager.undo(branch, ONE, None)
        assert await manager.find_done(branch, ONE) is None
    assert store.available() == 1000


async def test_exactly_the_acknowledged_steps_survive_a_crash_of_the_store(store, new_manager):
    done, halfway = [], asyncio.Event()

    async def run_sagas():
        for number in range(10):
            branch = player.branch()
            await player.expect(Rule.DURABILITY, "done", "do", branch)
            done.append(branch)
            if len(done) == 15:
                store.kill()  # the other tasks have calls in flight
                halfway.set()
            if number % 5 == 4:
                await player.roll_back(Rule.DURABILITY, SAGAS, branch)

    participant = await start(new_manager())
    try:
        async with Caller() as caller, asyncio.TaskGroup() as tasks:
            player = Player(Target(url=participant.url, payload=PAYLOAD, timeout_s=200), caller)
            for _ in range(4):
                tasks.create_task(run_sagas())
            await halfway.wait()
            await asyncio.to_thread(store.start)
    finally:
        await participant.stop()
    assert (len(done), store.available()) == (40, 1000 - 40 + 8)


async def test_default_redis_loses_writes_in_a_crash_and_the_recipe_refuses_it(tmp_path, tmp_path_factory):
    server = Redis(tmp_path_factory.mktemp("redis"))
    server.settings = {}
    with server.running():
        server.fill(1000)
        server.kill()
        server.start()
        assert server.client.get("stock:{tea}") is None
        with pytest.raises(RuntimeError, match="without `appendonly yes`"):
            await start(recipe("redis")(str(tmp_path / "stock.db"), server.url))
