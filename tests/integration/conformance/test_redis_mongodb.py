"""The manual's Redis and MongoDB recipes, against real servers."""

import asyncio
import re
import shutil
from contextlib import asynccontextmanager, contextmanager
from decimal import Decimal

import pymongo
import pytest

from outlast.cluster.conformance.model import SAGAS
from outlast.cluster.conformance.player import Player
from outlast.cluster.conformance.rules import Rule
from outlast.cluster.conformance.target import Target
from outlast.cluster.http_client import Caller
from outlast.cluster.local.ports import HOST
from outlast.participants.manager import BranchId
from outlast.participants.operations import Refuse
from outlast.participants.server import start
from tests import ROOT
from tests.support.store_servers import RedisServer, Server
from tests.support.waiting import wait_until

from .serving import unchecked_rules

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

PAGE = (ROOT / "docs/REDIS_MONGODB.md").read_text()
ONE = {"sku": "tea", "quantity": 1}
PAYLOAD = '{"sku": "tea", "quantity": 1}'


def recipe(name):
    (code,) = re.findall(rf"^`{name}_stock\.py`:\n\n```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    module = {"__name__": name}
    exec(compile(code, f"{name}_stock.py", "exec"), module)
    return module["Stock"]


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
    repeated, delayed = BranchId("direct-1-1", "stock"), BranchId("direct-1-2", "stock")
    async with opened(new_manager()) as manager:
        assert [await manager.do(repeated, ONE) for _ in range(2)] == [{"available": 999}] * 2
        assert store.available() == 999
        for branch in (repeated, repeated, delayed):
            await manager.undo(branch, ONE, None)
            with pytest.raises(Refuse, match="undone"):
                await manager.do(branch, ONE)
        for payload in (None, {"sku": "tea"}, {"sku": "tea", "quantity": -1}, {"sku": "tea", "quantity": "1"}):
            with pytest.raises(Refuse, match="bad_payload"):
                await manager.do(BranchId("direct-1-3", "stock"), payload)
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
        with pytest.raises(RuntimeError, match="set `appendonly yes`"):
            await start(recipe("redis")(str(tmp_path / "stock.db"), server.url))
