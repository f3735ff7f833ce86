"""The shop: its operations refuse what they should, and its audit finds what is wrong."""

import json

import pytest

from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Do,
    Done,
    Prepared,
    Refused,
    Undo,
)
from outlast.participants.manager import Envelope
from outlast.participants.shop import audit, inventory, orders, payments
from outlast.participants.shop.__main__ import main
from outlast.participants.shop.audit import order_ids
from outlast.participants.shop.checkout import checkout
from tests.support.shop import STAMP, Shop

DOUBLED = """
CREATE TABLE two AS SELECT * FROM purchase;
INSERT INTO two SELECT * FROM two;
DROP TABLE purchase;
ALTER TABLE two RENAME TO purchase;
"""


@pytest.fixture
async def shop(tmp_path):
    it = Shop(tmp_path)
    await it.start()
    yield it
    await it.stop()


async def test_an_order_can_be_a_saga_that_is_undone(shop):
    steps = {
        "inventory": {"op": "reserve", "sku": "tea", "quantity": 2},
        "payments": {"op": "charge", "account": "ann", "amount_cents": 250},
        "orders": {"op": "place", "account": "ann", "sku": "tea", "quantity": 2, "amount_cents": 250},
    }

    async def send(message):
        (answer,) = await shop.managers[message.branch].handle([Envelope(message, STAMP)])
        return answer

    for gid in ("shop-1-1", "shop-1-2"):
        for name, payload in steps.items():
            assert isinstance(await send(Do(gid=gid, branch=name, payload=json.dumps(payload).encode())), Done)
    report = audit(shop.folder)
    assert (report.ok, report.orders, report.sold, report.charged_cents) == (True, 2, 4, 500)
    for name in reversed(steps):
        assert isinstance(await send(Undo(gid="shop-1-1", branch=name)), Acked)
    report = audit(shop.folder)
    assert (report.ok, report.orders, report.sold, report.charged_cents) == (True, 1, 2, 250)
    assert (report.stock_available, report.balance_cents) == (13, 1050)


async def test_an_order_moves_goods_and_money_together(shop):
    votes = await shop.order("shop-1-1", order_id="A-17")
    assert [json.loads(vote.result) for vote in votes] == [
        {"available": 8},
        {"balance_cents": 750},
        {"order_id": "A-17"},
    ]
    await shop.order("shop-1-2", sku="cup", quantity=5, account="bob", amount_cents=300)
    report = audit(shop.folder)
    assert report.ok, report.discrepancies
    assert (report.orders, report.reservations, report.charges) == (2, 2, 2)
    assert (report.stock_initial, report.stock_available, report.sold) == (15, 8, 7)
    assert (report.balance_initial_cents, report.balance_cents, report.charged_cents) == (1300, 750, 550)
    assert report.in_doubt == 0
    assert order_ids(shop.folder) == {"A-17": "shop-1-1", "shop-1-2": "shop-1-2"}


@pytest.mark.parametrize(
    ("service", "payload", "reason"),
    [
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": 11}, "out_of_stock"),
        ("inventory", {"op": "reserve", "sku": "gold", "quantity": 1}, "unknown_sku"),
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": 0}, "bad_arguments: quantity must be positive"),
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": -1}, "bad_arguments: quantity must be positive"),
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": 2**60}, "bad_arguments: quantity must be positive"),
        ("inventory", {"op": "reserve", "sku": "tea", "quantity": 1, "order_id": ""}, "bad_arguments: order_id"),
        (
            "inventory",
            {"op": "reserve", "sku": "tea", "quantity": True},
            "bad_arguments: argument quantity of reserve must be an",
        ),
        ("payments", {"op": "charge", "account": "bob", "amount_cents": 301}, "insufficient_funds"),
        ("payments", {"op": "charge", "account": "eve", "amount_cents": 1}, "unknown_account"),
        (
            "payments",
            {"op": "charge", "account": "bob", "amount_cents": 1.5},
            "bad_arguments: argument amount_cents of charge",
        ),
        ("orders", {"op": "place", "account": "bob", "sku": "tea", "quantity": 1}, "bad_arguments: place needs amount"),
        ("orders", {"op": "refund"}, "unknown_operation: refund"),
    ],
)
async def test_an_impossible_operation_is_refused_as_not_retryable(shop, service, payload, reason):
    refused = await shop.prepare(service, "shop-1-1", **payload)
    assert isinstance(refused, Refused)
    assert refused.reason.startswith(reason)
    assert not refused.retryable
    assert audit(shop.folder).in_doubt == 0


async def test_an_order_id_is_used_once(shop):
    await shop.order("shop-1-1", order_id="A-17")
    votes = await shop.order("shop-1-2", order_id="A-17")
    assert [vote.reason for vote in votes] == ["duplicate_order"] * 3
    assert audit(shop.folder).orders == 1


async def test_concurrent_orders_for_one_sku_are_refused_as_retryable(shop):
    await shop.order("shop-1-1", until="prepare")
    votes = await shop.order("shop-1-2", until="prepare")
    assert [type(vote) for vote in votes] == [Refused, Refused, Prepared]
    for vote, table in zip(votes[:2], ("stock", "account"), strict=True):
        assert vote.reason.startswith(f"locked: {table}: held by transaction shop-1-1 ")
        assert vote.retryable


async def test_orders_in_doubt_are_unfinished_not_wrong(shop):
    await shop.order("shop-1-1", until="prepare")
    report = audit(shop.folder)
    assert (report.ok, report.in_doubt, report.orders) == (True, 3, 0)
    await shop.decide(Commit, "orders", "shop-1-1")
    await shop.decide(Commit, "inventory", "shop-1-1")
    report = audit(shop.folder)
    assert (report.ok, report.in_doubt, report.orders, report.charges) == (True, 1, 1, 0)
    await shop.stop()
    await shop.start()
    await shop.decide(Commit, "payments", "shop-1-1")
    report = audit(shop.folder)
    assert (report.ok, report.in_doubt, report.charges) == (True, 0, 1)


@pytest.mark.parametrize(
    ("database", "tampering", "complaint"),
    [
        (inventory.DATABASE, "DELETE FROM reservation", "no reservation"),
        (payments.DATABASE, "DELETE FROM charge", "no charge"),
        (orders.DATABASE, "DELETE FROM purchase", "no order"),
        (inventory.DATABASE, "UPDATE stock SET available = available + 1 WHERE sku = 'tea'", "SKU tea: 9 left and 2"),
        (inventory.DATABASE, "UPDATE stock SET available = -2, initial = 0 WHERE sku = 'tea'", "below zero"),
        (payments.DATABASE, "UPDATE account SET balance_cents = 1000 WHERE account = 'ann'", "account ann: 1000 left"),
        (payments.DATABASE, "DELETE FROM account WHERE account = 'ann'", "there is no such account"),
        (orders.DATABASE, "UPDATE purchase SET quantity = 3", "3 tea ordered, 2 tea reserved"),
        (orders.DATABASE, "UPDATE purchase SET amount_cents = 1", "1 due from ann, 250 charged to ann"),
        (inventory.DATABASE, "UPDATE reservation SET sku = 'cup'", "2 tea ordered, 2 cup reserved"),
        (inventory.DATABASE, "UPDATE reservation SET order_id = 'A-18'", "was reserved as A-18"),
        (payments.DATABASE, "INSERT INTO charge VALUES ('X', 'shop-1-9', 'ann', 1)", "shop-1-9: no reservation"),
        (
            orders.DATABASE,
            DOUBLED,
            "more than one order",
        ),
    ],
)
async def test_an_audit_finds_what_was_tampered_with(tmp_path, database, tampering, complaint):
    shop = Shop(tmp_path)
    await shop.start()
    await shop.order("shop-1-1", order_id="A-17")
    await shop.stop()
    assert audit(tmp_path).ok
    shop.sql(database, tampering)
    report = audit(tmp_path)
    assert not report.ok
    assert any(complaint in sentence for sentence in report.discrepancies), report.discrepancies
    assert main(["audit", "--data", str(tmp_path)]) == 1


def test_an_audit_of_no_shop_says_so(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"inventory\.db is missing"):
        audit(tmp_path)


def test_the_command_line_fills_a_shop_once(tmp_path, capsys):
    for _ in range(2):
        assert main(["seed", "--data", str(tmp_path), "--skus", "3", "--stock", "7", "--accounts", "2"]) == 0
    assert main(["audit", "--data", str(tmp_path)]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["stock_initial"], report["balance_initial_cents"], report["ok"]) == (21, 2_000_000, True)


async def test_a_shop_may_be_restocked_while_it_is_open(shop):
    await shop.order("shop-1-1", until="prepare")
    inventory.seed(shop.folder, {"pot": 3, "tea": 99})
    assert audit(shop.folder).stock_initial == 18


# ------------------------------------------------------------------------------------------------ sagas

TEA = {"account": "ann", "sku": "tea", "quantity": 2, "amount_cents": 250}


async def test_a_saga_may_be_unfinished_and_is_not_wrong(shop):
    branches = checkout("saga", order_id="A-1", **TEA)
    for number, each in enumerate(branches[:-1], start=1):
        answers = await shop.take(branches, f"shop-1-{number}", until=each["branch"])
        assert {type(answer) for answer in answers} == {Done}
        report = audit(shop.folder)
        assert (report.ok, report.unfinished, report.in_doubt) == (True, 1, 0), report
        if each["branch"] == "parcel":
            break
        await shop.undo(branches[:number], f"shop-1-{number}")
        report = audit(shop.folder)
        assert (report.ok, report.unfinished, report.reservations, report.charges) == (True, 0, 0, 0)
        assert (report.stock_available, report.balance_cents) == (15, 1300)
    await shop.take(branches, "shop-1-3")
    report = audit(shop.folder)
    assert (report.ok, report.unfinished, report.orders, report.sold) == (True, 0, 1, 2)


@pytest.mark.parametrize(
    ("database", "tampering", "complaint"),
    [
        (inventory.DATABASE, "DELETE FROM reservation", "no reservation"),
        (payments.DATABASE, "DELETE FROM charge", "no charge"),
        (orders.DATABASE, "DELETE FROM letter", None),  # perhaps it is still to be written
        (orders.DATABASE, "DELETE FROM parcel", "the parcel is for order None"),
        (orders.DATABASE, "UPDATE letter SET order_id = 'B'", "the letter is for B"),
        (orders.DATABASE, "UPDATE purchase SET order_id = 'B'", "a parcel for order A-1, but no such order"),
    ],
)
async def test_an_audit_finds_what_a_committed_saga_lacks(shop, database, tampering, complaint):
    await shop.take(checkout("saga", order_id="A-1", **TEA), "shop-1-1")
    assert (audit(shop.folder).ok, audit(shop.folder).unfinished) == (True, 0)
    await shop.stop()
    shop.sql(database, tampering)
    report = audit(shop.folder)
    assert (report.ok, report.unfinished) == (complaint is None, complaint is None)
    assert complaint is None or any(complaint in sentence for sentence in report.discrepancies), report
    await shop.start()


async def test_a_step_that_was_never_undone_is_never_finished(shop):
    """What an aborted saga has left shows, however long ago it ended."""
    branches = checkout("saga", order_id="A-1", **TEA)
    await shop.take(branches, "shop-1-1", until="money")
    await shop.undo(branches[1:2], "shop-1-1")
    assert audit(shop.folder).unfinished == 1


async def test_a_shop_that_was_closed_by_older_software_goes_on(tmp_path):
    shop = Shop(tmp_path)
    shop.sql(inventory.DATABASE, "DROP TABLE held_reservation")
    shop.sql(payments.DATABASE, "DROP TABLE held_charge; DROP TABLE payout; DROP TABLE debt")
    shop.sql(orders.DATABASE, "DROP TABLE held_purchase; DROP TABLE parcel; DROP TABLE letter")
    assert audit(tmp_path).ok
    await shop.start()
    await shop.order("shop-1-1", order_id="A-1")
    branches = checkout("tcc", order_id="A-2", **TEA, seller="bob")
    await shop.vote(branches, "shop-1-2")
    await shop.end(Commit, branches, "shop-1-2")
    await shop.stop()
    assert (audit(tmp_path).ok, audit(tmp_path).orders) == (True, 2)


# ------------------------------------------------------------------------------------------------ reservations (TCC)


async def test_the_decision_confirms_or_releases_held_goods_and_money(shop):
    branches = checkout("tcc", order_id="A-1", **TEA)
    assert {type(vote) for vote in await shop.vote(branches, "shop-1-1")} == {Prepared}
    report = audit(shop.folder)
    assert (report.ok, report.held, report.in_doubt, report.orders) == (True, 3, 4, 0), report
    assert (report.stock_available, report.balance_cents) == (13, 1050)
    assert order_ids(shop.folder) == {}
    await shop.stop()
    await shop.start()
    await shop.end(Abort, branches, "shop-1-1")
    report = audit(shop.folder)
    assert (report.ok, report.held, report.in_doubt, report.reservations, report.charges) == (True, 0, 0, 0, 0)
    assert (report.stock_available, report.balance_cents) == (15, 1300)
    await shop.vote(branches, "shop-1-2")
    for each in branches:
        await shop.end(Commit, [each], "shop-1-2")
        assert audit(shop.folder).ok
    report = audit(shop.folder)
    assert (report.held, report.in_doubt, report.orders, report.sold, report.charged_cents) == (0, 0, 1, 2, 250)
    assert order_ids(shop.folder) == {"A-1": "shop-1-2"}


async def test_an_order_is_drafted_without_a_parcel(shop):
    draft = [{"branch": "order", "participant": "orders", "payload": {"op": "draft", **TEA}}]
    for decision, orders_left in ((Abort, {}), (Commit, {"shop-1-2": "shop-1-2"})):
        gid = f"shop-1-{1 + bool(orders_left)}"
        assert isinstance((await shop.vote(draft, gid))[0], Prepared)
        await shop.end(decision, draft, gid)
        assert order_ids(shop.folder) == orders_left


@pytest.mark.parametrize(("held", "second"), [("hold", "reserve"), ("authorize", "charge"), ("pack", "ship")])
async def test_a_transaction_cannot_both_reserve_and_take_the_same_resource(shop, held, second):
    """Else its confirm could fail, and a confirm cannot refuse."""
    branches = [each for each in checkout("tcc", order_id="A-1", **TEA) if each["payload"]["op"] == held]
    again = [{**each, "branch": "again", "payload": {**each["payload"], "op": second}} for each in branches]
    assert [type(vote) for vote in await shop.vote([*branches, *again], "shop-1-1")] == [Prepared, Refused]
    await shop.end(Abort, [*branches, *again], "shop-1-1")
    report = audit(shop.folder)
    assert (report.ok, report.held, report.stock_available, report.balance_cents) == (True, 0, 15, 1300)


async def test_held_goods_and_money_are_not_locked(shop):
    await shop.vote(checkout("tcc", order_id="A-1", **TEA), "shop-1-1")
    votes = await shop.order("shop-1-2")
    assert {type(vote) for vote in votes} == {Prepared}


@pytest.mark.parametrize(
    ("database", "tampering", "complaint"),
    [
        (
            inventory.DATABASE,
            "INSERT INTO held_reservation VALUES ('shop-1-1')",
            "the reservation is still held although its transaction has",
        ),
        (
            payments.DATABASE,
            "INSERT INTO held_charge VALUES ('shop-1-1')",
            "the charge is still held although its transaction has ended",
        ),
        (
            orders.DATABASE,
            "INSERT INTO held_purchase VALUES ('shop-1-9')",
            "the order is gone but still marked",
        ),
        (payments.DATABASE, "INSERT INTO payout VALUES ('shop-1-1', 'bob', 251)", "251 paid to bob, 250 charged"),
        (payments.DATABASE, "INSERT INTO debt VALUES ('shop-1-9', 'bob', 1)", "account bob: 300 left and -1 moved"),
    ],
)
async def test_an_audit_finds_what_is_held_for_ever_or_given_away(shop, database, tampering, complaint):
    branches = checkout("tcc", order_id="A-1", **TEA)
    await shop.vote(branches, "shop-1-1")
    await shop.end(Commit, branches, "shop-1-1")
    assert audit(shop.folder).ok
    shop.sql(database, tampering)
    assert any(complaint in sentence for sentence in audit(shop.folder).discrepancies)


async def test_an_audit_finds_what_was_confirmed_only_in_part(shop):
    branches = checkout("tcc", order_id="A-1", **TEA)
    await shop.vote(branches, "shop-1-1")
    for each in branches:
        assert audit(shop.folder).ok
        await shop.end(Abort if each["branch"] == "money" else Commit, [each], "shop-1-1")
    assert audit(shop.folder).discrepancies == ("shop-1-1: no charge",)


def test_a_checkout_rejects_an_unknown_protocol():
    with pytest.raises(ValueError, match="or events, not '3pc'"):
        checkout("3pc", order_id="A-1", **TEA)
