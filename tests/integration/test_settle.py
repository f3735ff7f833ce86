"""`outlast.testing.settle` waits for the events and sagas of a `local_cluster`, and explains why it gives up."""

import sqlite3
from contextlib import closing

import pytest

from outlast import Operations, Saga, Started, SyncClient
from outlast.participants.sqlite import SqliteManager
from outlast.testing import local_cluster, settle

SCHEMA = "CREATE TABLE seen(n INTEGER PRIMARY KEY NOT NULL);"
HOPS = 12


def player(name, other):
    """A service that records each event for it, and answers with an event for `other`."""
    operations = Operations(name)

    @operations.on(f"to.{name}")
    def hit(branch, n: int):
        if n < 0:
            raise ValueError("out of bounds")
        branch.execute("INSERT INTO seen VALUES (?)", (n,))
        if n > 1:
            branch.publish(f"to.{other}", "ball", {"n": n - 1})

    @operations.operation
    def serve(branch, topic: str, n: int, after_s: float = 0.0):
        branch.publish(topic, "ball", {"n": n}, after_s=after_s)

    @operations.operation
    def ask(branch):
        return Started()

    @ask.undo
    def withdraw(branch, done):
        pass

    return operations


@pytest.fixture
def client(tmp_path):
    managers = {
        name: SqliteManager(tmp_path / f"{name}.db", player(name, other), first_schema=SCHEMA)
        for name, other in (("ping", "pong"), ("pong", "ping"))
    }
    with local_cluster(**managers) as url, SyncClient([url]) as client:
        yield client


def seen(folder):
    found = []
    for name in ("ping", "pong"):
        with closing(sqlite3.connect(folder / f"{name}.db")) as connection:
            found += [n for (n,) in connection.execute("SELECT n FROM seen")]
    return sorted(found)


def serve(client, topic, n, **more):
    payload = {"op": "serve", "topic": topic, "n": n, **more}
    client.submit([{"participant": "ping", "payload": payload}], wait="none")


def test_settle_waits_for_events_that_handlers_publish(client, tmp_path):
    serve(client, "to.pong", HOPS)
    settle()
    assert seen(tmp_path) == list(range(1, HOPS + 1))
    assert [txn.gid for txn in client.list() if not txn.ended] == []


def test_settle_stops_at_a_step_that_awaits_a_person(client, tmp_path):
    saga = Saga()
    saga.wait(86_400)
    saga.step("ping", {"op": "ask"}, name="approval")
    saga.wait(86_400)
    saga.retry("ping", {"op": "serve", "topic": "to.pong", "n": 2})
    gid = client.submit(saga, wait="none").gid
    settle()
    assert [txn.gid for txn in client.list(state="started")] == [gid]
    client.complete(gid, "approval")
    settle()
    assert seen(tmp_path) == [1, 2]


def test_settle_ignores_delayed_events_and_events_without_a_subscriber(client, tmp_path):
    serve(client, "to.pong", 1, after_s=3600)
    serve(client, "to.nobody", 1)
    settle()
    assert seen(tmp_path) == []


def test_settle_names_the_exception_of_a_failing_handler(client):
    serve(client, "to.pong", -1)
    for _ in range(300):  # until the handler has run once
        with pytest.raises(AssertionError, match="has not settled") as raised:
            settle(within_s=0.1)
        if "ValueError" in str(raised.value):
            break
    assert "waiting for the step to.pong at pong (ValueError: out of bounds)" in str(raised.value)
    assert "ping has undelivered events: 1 for the subscriber pong" in str(raised.value)


def test_settle_needs_to_know_which_cluster():
    with pytest.raises(RuntimeError, match="no local_cluster is running"):
        settle()
    with local_cluster() as first, local_cluster():
        with pytest.raises(RuntimeError, match="2 clusters are running"):
            settle()
        settle(first)
    with pytest.raises(RuntimeError, match=f"no local_cluster is running at {first}"):
        settle(first)
