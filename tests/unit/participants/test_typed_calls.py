"""Typed calls: building branches and steps from operations, and reading their results."""

import inspect
import re
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import msgspec
import pytest

from outlast import Branch, Interface, Operations, Refuse, Saga, Started, SyncClient, TransactionAborted, testing
from outlast.coordinator.reading.json_text import json_of, json_value
from outlast.participants.operations import After
from outlast.participants.sqlite import SqliteManager
from tests import ROOT


class Item(msgspec.Struct, rename="camel"):
    unit_price: Decimal


@dataclass
class Order:
    day: date
    items: list[Item]

    @property
    def total(self):
        return sum(item.unit_price for item in self.items)


ORDER = Order(date(2026, 1, 31), [Item(Decimal("12345678901234567.89"))])
shop = Operations("shop")
billing = Interface("shop")


@shop.operation
def place(_branch, day: date, price: Decimal = Decimal(1)) -> Order:
    if price < 0:
        raise Refuse("negative_price")
    return Order(day, [Item(price)])


@place.undo
def withdraw(_branch, done: Order):
    return done.total


@shop.operation(undo_refused=True)
def ask(_branch) -> Order | Started:
    return Started()


@ask.undo
def forget(_branch, done):
    pass


@billing.declare("invoice.v2")
def invoice(order: Order, price: Decimal) -> str:
    raise NotImplementedError


@shop.implement(invoice)
def write_invoice(_branch, order: Order, price: Decimal, note: str = "") -> str:
    return f"{order.day.year} {price}{note}"


@pytest.fixture
def client(tmp_path):
    with testing.local_cluster(shop=SqliteManager(tmp_path / "shop.db", shop)) as url, SyncClient([url]) as client:
        yield client


def test_a_call_is_a_branch_with_the_usual_payload():
    call = place.call(ORDER.day)
    payload = {"op": "place", "day": "2026-01-31"}
    assert json_value(json_of(call.to_json())) == {"participant": "shop", "payload": payload}
    moved = {"participant": "other", "branch": "first", "payload": payload}
    assert json_value(json_of(call.at("other").named("first").to_json())) == moved
    assert json_value(json_of(Branch("other", call, name="first").to_json())) == moved
    with pytest.raises(TypeError, match="place: got an unexpected keyword argument 'prize'"):
        place.call(ORDER.day, prize=1)


def test_a_call_needs_a_participant():
    call = Operations().operation("look")(lambda _branch: None).call()
    for use in (call.to_json, lambda: Saga().step(call)):
        with pytest.raises(ValueError, match="the call of look has no participant"):
            use()


def test_results_have_the_declared_type(client):
    call = place.call(day=ORDER.day, price=ORDER.total)
    assert client.submit([call]).result(call) == ORDER
    refused = place.call(day=ORDER.day, price=Decimal(-1))
    with pytest.raises(TransactionAborted, match="negative_price"):
        client.submit([refused]).result(refused)


def test_a_result_and_its_fields_can_be_arguments_of_later_steps(client):
    plan = Saga()
    order = plan.step(place.call(day=ORDER.day, price=ORDER.total))
    text = plan.retry(invoice(order=order.result, price=order.result.items[0].unit_price))
    txn = client.submit(plan, wait="ended")
    assert (txn.result(order), txn.result(text)) == (ORDER, "2026 12345678901234567.89")
    with pytest.raises(TypeError, match=r"write \.branch\('shop'\)\.result"):
        txn.result("shop")
    with pytest.raises(LookupError, match="has several steps at shop"):
        txn.result(invoice(order=ORDER, price=ORDER.total))


def test_a_started_step_has_a_result_once_it_is_completed(client):
    plan = Saga()
    order = plan.step(ask.call())
    txn = client.submit(plan, wait="none")
    with pytest.raises(LookupError, match="has no result yet"):
        txn.result(order)
    client.complete(txn.gid, order.name, ORDER)
    assert client.get(txn.gid, wait="ended").result(order) == ORDER


def test_a_placeholder_has_only_the_fields_of_its_type():
    order = Saga().step(place.call(day=ORDER.day)).result
    for use in (lambda: order.total, lambda: order.day.year, lambda: order.items[0].price):
        with pytest.raises(AttributeError, match="has no field"):
            use()
    with pytest.raises(TypeError, match="has no value until the saga runs"):
        order.items[0].unit_price * 2


def test_a_decorated_function_is_still_the_function():
    async def look(_branch):
        pass

    assert Operations("a").operation(look) is look
    again = Operations("b").operation("peek")(look)
    assert inspect.iscoroutinefunction(again)
    assert [(each.call().participant, each.call().payload) for each in (look, again)] == [
        ("a", {"op": "look"}),
        ("b", {"op": "peek"}),
    ]
    assert place(None, ORDER.day, ORDER.total) == ORDER


def test_methods_can_be_registered():
    class Service:
        def look(self, _branch):
            return "looked"

    operations = Operations()
    operations.operation(Service().look)
    assert operations.run(None, b'{"op":"look"}') == "looked"


def test_an_operation_registers_the_functions_that_follow_it():
    assert shop.run_after(After.UNDO, None, json_of(place.call(ORDER.day)), json_of(ORDER)) == ORDER.total
    operations = Operations()
    hold = operations.operation("hold")(lambda _branch: None)
    hold.confirm(lambda _branch, done: done or "confirmed")
    hold.cancel(lambda _branch, done: done or "cancelled")
    answers = [operations.run_after(what, None, json_of(hold.call()), None) for what in (After.CONFIRM, After.CANCEL)]
    assert answers == ["confirmed", "cancelled"]


def test_an_implementation_must_match_its_declaration():
    def no_branch(order: Order, price: Decimal) -> str: ...
    def one_more(_branch, order: Order, price: Decimal, note: str) -> str: ...
    def other_type(_branch, order: Order, price: float) -> str: ...
    def other_result(_branch, order: Order, price: Decimal) -> int: ...

    for function, why in [
        (no_branch, "it has no parameter 'order'"),
        (one_more, "callers may omit 'note'"),
        (other_type, "'price' is declared as"),
        (other_result, "'return' is declared as"),
    ]:
        with pytest.raises(TypeError, match=why):
            Operations().implement(invoice)(function)


@pytest.mark.slow
def test_a_caller_imports_no_participant_code():
    program = "import sys; from outlast import Interface, Saga, SyncClient; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout
    assert "outlast.coordinator.client.interface" in modules
    assert not re.findall(r"outlast\.participants|apsw|asyncpg|asyncmy|(?<!\.)pydantic", modules)


@pytest.mark.slow
def test_mypy_reports_every_wrong_call_and_nothing_else():
    path = ROOT / "tests/support/typed_calls.py"
    command = [sys.executable, "-m", "mypy", str(path)]
    output = subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True).stdout
    marked = {number for number, line in enumerate(path.read_text().splitlines(), 1) if line.endswith("# wrong")}
    assert len(marked) > 10
    assert {int(number) for number in re.findall(r"calls\.py:(\d+): error", output)} == marked, output


def test_a_step_needs_a_call_rather_than_the_operation():
    for operation in (place, Interface("shop").declare("ping")(lambda: None)):
        with pytest.raises(TypeError, match="not the operation itself"):
            Saga().step(operation)
