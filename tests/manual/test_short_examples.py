"""Runs the examples that no page's walkthrough includes: each database's operations, Flask's, and the client's."""

import json
import re
import textwrap
from decimal import Decimal
from types import SimpleNamespace

import pytest

from outlast import Operations, Refuse
from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Do, Stamp, Undo
from outlast.participants.manager import Envelope
from outlast.participants.sqlite import SqliteBranch
from tests import ROOT
from tests.support.application_contract import client, gate, served
from tests.support.flask_project import flask_project
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bank import bank
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.sqlite_bench import bench as sqlite_bench

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bank", "client", "gate", "mariadb_bench", "postgres_bench", "served", "sqlite_bench"]


def example(page, words):
    blocks = re.findall(
        r"^```(?:python|text)\n(.*?)^```$", (ROOT / "docs" / page).read_text(), re.MULTILINE | re.DOTALL
    )
    (code,) = [each for each in blocks if words in each]
    return code


def run(code, **given):
    names = {"__name__": __name__, **given}
    exec(code, names)
    return names


@pytest.fixture
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


@pytest.mark.parametrize(
    ("bench", "page"), [("postgres", "POSTGRESQL.md"), ("mariadb", "MARIADB.md")], indirect=["bench"]
)
async def test_the_operations_of_each_database_reserve_and_release(bench, page):
    (table,) = re.findall(r"`(stock\(sku [^`]+)`", (ROOT / "docs" / page).read_text())
    await bench.sql(f"CREATE TABLE {table}")
    await bench.sql("INSERT INTO stock VALUES ('tea', 5)")
    await bench.restart(run(example(page, "def reserve"))["operations"])

    async def send(message):
        return (await bench.manager.handle([Envelope(message, Stamp(epoch=1))]))[0]

    gid, payload = bench.gid(), b'{"op":"reserve","sku":"tea","quantity":3}'
    assert json.loads((await send(Do(gid=gid, branch="b", payload=payload))).result) == {"available": 2}
    assert (await send(Do(gid=bench.gid(), branch="b", payload=payload))).reason == "out_of_stock"
    negative = b'{"op":"reserve","sku":"tea","quantity":-3}'
    assert (await send(Do(gid=bench.gid(), branch="b", payload=negative))).reason == "invalid_quantity"
    assert isinstance(await send(Undo(gid=gid, branch="b")), Acked)
    assert (await bench.sql("SELECT available FROM stock"))[0][0] == 5


@pytest.fixture
async def shop(sqlite_bench):
    await sqlite_bench.sql(
        "CREATE TABLE stock(sku TEXT PRIMARY KEY NOT NULL, available INTEGER NOT NULL);"
        "CREATE TABLE accounts(name TEXT PRIMARY KEY NOT NULL, cents INTEGER NOT NULL);"
        "INSERT INTO stock VALUES ('tea', 0); INSERT INTO accounts VALUES ('ann', 0)"
    )
    return sqlite_bench


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        ({"op": "take_back", "sku": "tea", "quantity": -1}, "invalid_quantity"),
        ({"op": "take_back", "sku": "tee", "quantity": 1}, "unknown_sku"),
        ({"op": "refund", "name": "ann", "cents": -1}, "invalid_amount"),
        ({"op": "refund", "name": "anne", "cents": 1}, "unknown_account"),
    ],
)
async def test_the_quickstart_refuses_negative_amounts_and_unknown_rows(shop, payload, reason):
    operations = Operations()
    code = example("QUICKSTART.md", "def take_back")
    run(code, stock=operations, accounts=operations, SqliteBranch=SqliteBranch, Refuse=Refuse)
    await shop.restart(operations)
    assert (await shop.prepare(shop.gid(), **payload)).reason == reason


@pytest.mark.parametrize("words", ["def place(branch: SqliteBranch", "batch=True"])
@pytest.mark.parametrize("sku", ["tea", "tee"], ids=["sold out", "unknown"])
async def test_an_event_handler_fails_if_it_cannot_take_the_item_from_stock(shop, words, sku, caplog):
    pack = run(example("EVENTS.md", words), stock=Operations("stock"), SqliteBranch=SqliteBranch)["pack"]
    operations = Operations()
    operations.operation(pack)
    await shop.restart(operations)
    assert (await shop.prepare(shop.gid(), op="pack", sku=sku)).reason == "operation_failed"
    assert f"LookupError: no {sku} in stock" in caplog.text


async def test_a_refund_is_not_acknowledged_until_its_account_exists(shop):
    operations = Operations()

    @operations.operation
    def charge(branch, name: str, cents: int) -> None:
        pass

    run(example("MIGRATION.md", "def undo_charge"), charge=charge, SqliteBranch=SqliteBranch)
    await shop.restart(operations)

    async def send(message):
        return (await shop.manager.handle([Envelope(message, Stamp(epoch=1))]))[0]

    gid = shop.gid()
    await send(Do(gid=gid, branch="b", payload=b'{"op":"charge","name":"bob","cents":5}'))
    assert not isinstance(await send(Undo(gid=gid, branch="b")), Acked)
    await shop.sql("INSERT INTO accounts VALUES ('bob', 0)")
    assert isinstance(await send(Undo(gid=gid, branch="b")), Acked)
    assert await shop.sql("SELECT cents FROM accounts WHERE name = 'bob'") == [(5,)]


@pytest.mark.parametrize(("decision", "state"), [(Commit, "cancelled"), (Abort, "placed")])
async def test_the_flask_operation_follows_the_decision(postgres_bench, decision, state):
    bench, operations = postgres_bench, Operations()
    await bench.sql("CREATE TABLE orders (id int PRIMARY KEY, state text)")
    await bench.sql("INSERT INTO orders VALUES (7, 'placed')")
    with flask_project("sqlite://") as project:
        db = project.db

        class Order(db.Model):
            __tablename__ = "orders"
            id = db.Column(db.Integer, primary_key=True)
            state = db.Column(db.Text)

        run(example("SQLALCHEMY.md", "Order.query"), operations=operations, app=project.app, db=db, Order=Order)
        await bench.restart(operations)
        vote = await bench.prepare(bench.gid(), op="cancel", order_id=7)
        await bench.manager.handle([Envelope(decision(gid=vote.gid, branch=vote.branch), Stamp(epoch=1))])
    assert (await bench.sql("SELECT state FROM orders"))[0][0] == state


async def test_a_declared_operation_can_be_implemented_and_called(sqlite_bench):
    declared, operations = run(example("CLIENT.md", "@billing.declare")), Operations("billing")
    invoice = declared["Invoice"]

    @operations.implement(declared["send_invoice"])
    def send_invoice(branch, account: str, amount: Decimal) -> invoice:
        return invoice(number=int(amount * 100))

    await sqlite_bench.restart(operations)
    vote = await sqlite_bench.prepare(sqlite_bench.gid(), **declared["call"].payload)
    assert json.loads(vote.result) == {"number": 450}


async def test_the_retry_loop_repeats_a_transaction_that_has_timed_out(bank, client):
    loop = example("CLIENT.md", "client.may_retry").replace("...", "await work(tx, tries)")
    pay = run(f"async def pay(client, work):\n{textwrap.indent(loop, '    ')}    return tries")["pay"]
    timeouts_s = [1, 60]

    def transaction():
        return client.transaction(timeout_s=timeouts_s.pop(0), wait="ended")

    async def work(tx, tries):
        if tries == 1:
            await client.get(tx.gid, wait="ended")
        async with tx.enlist("bank", pool) as connection:
            await connection.execute("UPDATE account SET balance = balance - 10 WHERE name = 'ann'")

    async with bank.pool() as pool:
        assert await pay(SimpleNamespace(transaction=transaction, may_retry=client.may_retry), work) == 2
    assert await bank.balance("ann") == 90
