"""Batches of events between real services: what handlers see, and what operators see."""

import asyncio
import json
from contextlib import closing
from dataclasses import replace

import apsw
import pytest
from sqlalchemy import text

from outlast import Branch, EventKey, Operations, Refuse, SyncClient, testing
from outlast.cluster.cli import main
from outlast.cluster.local import in_process
from outlast.coordinator.client import InvalidRequest, KeyReused
from outlast.coordinator.protocol.messages import Do, Done, Refused
from outlast.participants.events import relay
from outlast.participants.manager import Unavailable
from outlast.participants.sqlite import SqliteManager
from tests import ROOT
from tests.support.postgres_bench import bench_on
from tests.support.schemas import Described
from tests.support.step_contract import do
from tests.support.waiting import wait_until

pytest_plugins = ["tests.support.postgres"]

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(240)]

orders, stock = Operations(), Operations()


@orders.operation
def place(branch, keys: str, bad: str = "", outside: str = "") -> None:
    for key in keys:
        branch.publish("placed", key, {"bad": key == bad, "outside": key == outside})


@stock.on("placed", batch=True)
def pack(branch, key: EventKey, bad: bool, outside: bool) -> None:
    mark = branch.idempotency_key if outside else branch.gid
    branch.execute("INSERT INTO packed(key, mark) VALUES (?, ?)", (key, mark))
    if bad:
        raise Refuse("closed")


class Shop:
    def __init__(self, client, driver, manager, path, capsys):
        self.client, self.driver, self.manager, self._path, self._capsys = client, driver, manager, path, capsys

    def place(self, keys, **more):
        assert self.client.submit([Branch("orders", {"op": "place", "keys": keys, **more})], wait="ended").committed

    def packed(self, keys):
        """Waits for exactly these effects, and returns the mark of each."""

        def rows():
            with closing(apsw.Connection(str(self._path))) as db:
                db.set_busy_timeout(60_000)
                return db.execute("SELECT key, mark FROM packed ORDER BY key").fetchall()

        wait_until(lambda: len(rows()) >= len(keys), "the events are handled")
        assert [key for key, _ in rows()] == [*keys]
        return [mark for _, mark in rows()]

    def run(self, *words, status=0):
        found = main(list(words))
        said = self._capsys.readouterr()
        assert status in (None, found), said
        return said.out + said.err

    def json(self, *words):
        return json.JSONDecoder().raw_decode(self.run(*words, "--json", status=None))[0]

    def stuck(self):
        wait_until(lambda: self.json("tx", "list", "--state", "stuck")["transactions"], "a saga is stuck")
        (txn,) = self.json("tx", "list", "--state", "stuck")["transactions"]
        return txn


@pytest.fixture
def shop(tmp_path, monkeypatch, capsys):
    drivers = []

    class Driver(in_process._WithoutPauses):
        async def start(self):
            drivers.append(self)
            await super().start()

    monkeypatch.setattr(in_process._Node, "_driver_type", Driver)
    monkeypatch.setattr(in_process, "_QUICK", replace(in_process._QUICK, stuck_after_s=0.01))
    monkeypatch.setattr(relay, "BATCH_WITHIN_S", 120.0)  # a slow machine must not split a batch
    schema = "CREATE TABLE packed(n INTEGER PRIMARY KEY, key, mark)"
    subscriber = SqliteManager(tmp_path / "stock.db", stock, first_schema=schema)
    publisher = SqliteManager(tmp_path / "orders.db", orders)
    with testing.local_cluster(orders=publisher, stock=subscriber) as url, SyncClient([url]) as client:
        monkeypatch.setenv("OUTLAST_URL", url)
        yield Shop(client, drivers[0], subscriber, tmp_path / "stock.db", capsys)


def test_the_events_of_a_batch_share_a_transaction_and_are_found_by_their_keys(shop):
    shop.place("abc")
    (gid,) = set(shop.packed("abc"))
    assert shop.client.get(gid, wait="ended").ended
    (event,) = shop.json("flow", "b")["events"]
    assert (event["topic"], event["listener"], event["state"], event["gid"]) == ("placed", "stock", "done", gid)
    (txn,) = shop.json("tx", "list", "--text", "event/b/")["transactions"]
    api = Described(ROOT / "docs" / "openapi.json")
    assert api.complaints(txn, api.document["components"]["schemas"]["Transaction"]) == []

    step = {"participant": "stock", "kind": "retry", "payload": {"op": "placed"}}
    assert shop.client.submit([step], protocol="saga", key=txn["covers"][1]).gid == gid, "as an older relay sends it"
    with pytest.raises(KeyReused, match=gid):
        shop.client.submit([step], protocol="saga", covers=["free", txn["covers"][1]])
    for wrong in ({"protocol": "saga", "covers": [""]}, {"protocol": "saga", "key": "k", "covers": ["k"]}):
        with pytest.raises(InvalidRequest, match="covers must"):
            shop.client.submit([step], **wrong)
    with pytest.raises(InvalidRequest, match="only valid in a saga"):
        shop.client.submit([Branch("stock", {})], covers=["k"])


def test_a_bad_event_leaves_its_batch_and_is_given_up_alone(shop):
    shop.place("abc", bad="b")
    assert len(set(shop.packed("ac"))) == 2
    shop.place("b")
    stuck = shop.stuck()
    wait_until(
        lambda: [event["gid"] for event in shop.json("flow", "b")["events"]] == [stuck["gid"], None],
        "the flow shows the stuck event and the one behind it",
    )
    wait_until(
        lambda: any(
            (each["code"], each["where"]) == ("step_stuck", f"transaction {stuck['gid']}")
            for each in shop.json("doctor")["findings"]
        ),
        "the doctor reports the event",
    )
    assert shop.run("tx", "give-up", "--key", "b", "--yes").startswith("1 given up")
    shop.packed("abc")


def test_a_handler_never_gets_an_idempotency_key_that_other_events_share(shop, caplog):
    shop.place("abc", outside="b")
    assert len({mark.partition("/")[0] for mark in shop.packed("abc")}) == 3
    assert "used branch.idempotency_key in a batch" in caplog.text


def test_an_instance_that_does_not_know_batches_gets_the_events_one_by_one(shop, monkeypatch):
    monkeypatch.setattr(stock, "_batched", {})
    shop.place("abc")
    assert len(set(shop.packed("abc"))) == 3


def stuck_batch(shop, monkeypatch):
    async def handle(batch):
        # The batch's deadline passes only now that it has been sent. An unsent batch would be split instead.
        shop.driver.expired([message.gid for message, _ in batch if type(message) is Do])
        raise Unavailable("the database is down")

    monkeypatch.setattr(relay, "_ASK_AGAIN_S", 600.0)
    monkeypatch.setattr(shop.manager, "handle", handle)
    shop.place("abc")
    return shop.stuck()["gid"]


def test_a_batch_that_is_split_during_the_prompt_is_not_reported_as_handled(shop, monkeypatch):
    def confirm_late(*_):
        monkeypatch.setattr(shop.manager, "handle", working)
        assert shop.client.get(gid, wait="ended", patience_s=120).aborted

    working = shop.manager.handle
    gid = stuck_batch(shop, monkeypatch)
    monkeypatch.setattr("outlast.cluster.commands.tx.give_up.objection", confirm_late)
    output = shop.run("tx", "give-up", "--topic", "placed", "--force", status=1)
    assert "3 split into single events" in output
    assert "take a new backup" not in output


def test_a_batch_whose_subscriber_does_not_answer_is_given_up_as_a_whole(shop, monkeypatch):
    gid = stuck_batch(shop, monkeypatch)
    assert [event["gid"] for event in shop.json("flow", "b")["events"]] == [gid]
    assert f"is in the batch {gid}" in shop.run("tx", "give-up", "--key", "b", "--yes", status=1)
    assert ", in a batch of 3" in shop.run("flow", "b")
    refusal = shop.run("tx", "resolve", gid, "--branch", "placed", "--commit", status=1)
    assert f"{gid} is a batch of 3 events" in refusal
    assert f"outlast tx give-up {gid}" in refusal
    assert shop.stuck()["decision"] is None
    (todo,) = [each["todo"] for each in shop.json("doctor")["findings"] if each["code"] == "step_stuck"]
    assert f"give up all 3 events of the batch: outlast tx give-up {gid}" in todo
    assert "tx resolve" not in todo
    give_up = ("tx", "give-up", "--participant", "stock", "--topic", "placed", "--yes")
    assert "keeping 3 events" in shop.run(*give_up, status=1)
    output = shop.run("tx", "give-up", gid, "--yes")
    assert output.startswith("3 given up")
    assert "take a new backup" in output
    assert "placed done (set by an operator)" in shop.run("tx", "list")
    assert shop.client.get(gid, wait="ended").committed
    assert [event["state"] for event in shop.json("flow", "b")["events"]] == ["resolved"]


# ------------------------------------------------------------------------------------------------ kinds of handlers

bank = Operations()
PAY = "UPDATE account SET balance = balance + 1 WHERE name = "


def _passed_on(branch, key: str) -> None:
    branch.publish("paid", key, {})
    if key == "nobody":
        raise Refuse("no_account")


@bank.on("coroutine", batch=True)
async def _coroutine(branch, key: EventKey) -> None:
    await asyncio.gather(branch.execute(f"{PAY}$1", key))
    _passed_on(branch, key)


@bank.on("plain", batch=True)
def _plain(branch, key: EventKey) -> None:
    branch.execute(f"{PAY}$1", key)
    _passed_on(branch, key)


@bank.on("returning", batch=True)
def _returning(branch, key: EventKey):
    try:
        return _plain(branch, key)
    except Refuse as refusal:
        return refusal


@bank.on("session", batch=True)
async def _session(branch, key: EventKey) -> None:
    async with branch.session() as session:
        await session.execute(text(f"{PAY}:key"), {"key": key})
    _passed_on(branch, key)


@pytest.mark.parametrize("topic", bank.topics)
async def test_a_batch_commits_the_changes_and_events_of_all_its_calls_or_of_none(dsn, topic):
    async with bench_on(dsn) as bench:
        await bench.restart(bank)
        for keys, answer in ((["ann", "bob"], Done), (["ann", "nobody", "bob"], Refused)):
            events = [{"key": key, "data": {}} for key in keys]
            said = await do(bench, bench.gid(), kind="pivot", op=f"outlast.batch:{topic}", events=events)
            assert isinstance(said, answer), said
            assert [await bench.balance(name) for name in ("ann", "bob")] == [101, 101]
            assert [row["key"] for row in await bench.sql("SELECT key FROM outlast_outbox ORDER BY n")] == [
                "ann",
                "bob",
            ]
