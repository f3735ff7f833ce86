"""Plausible ways to register a function either work, or fail with a message that names the mistake."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import update_wrapper, wraps
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import pytest

from outlast import EventKey, Operations, Refuse
from outlast.participants.operations import After
from outlast.participants.sqlite import SqliteManager

if TYPE_CHECKING:
    from outlast.participants.sqlite import SqliteBranch

BRANCH = object()


def deliver(handler, **data):
    operations = Operations()
    operations.on("placed")(handler)
    payload = json.dumps({"op": "placed", "key": "k", "data": data}).encode()
    return operations.call_step(payload, undoable=False).run(BRANCH)


def expects_a_field(order_id: int | None):
    return order_id


def expects_the_key(order: EventKey):
    return [order for _ in range(1)]


def expects(annotation):
    def handler(order_id: annotation):
        return order_id

    return handler


class OrderStruct(msgspec.Struct):
    number: int


@dataclass
class Order:
    number: int


@pytest.mark.parametrize(
    "handler", [expects_a_field, expects_the_key, *map(expects, [list[int], Sequence[int], Literal[7], OrderStruct])]
)
def test_a_handler_without_a_branch_parameter_does_not_consume_the_event(handler):
    with pytest.raises(Refuse, match=r"bad_arguments: the handler of 'placed' .* Add a `branch` parameter before it"):
        deliver(handler, order_id=7)


def test_an_unannotated_first_parameter_that_matches_a_field_only_causes_a_warning(caplog):
    assert deliver(lambda tx: tx, tx="a hash") is BRANCH
    assert "the first parameter, tx, seems to expect data from the event" in caplog.text


@pytest.mark.parametrize("handler", [expects(Order), expects(Any), lambda event: event])
def test_a_first_parameter_that_could_also_be_a_branch_causes_a_warning(handler, caplog):
    assert deliver(handler, order_id=7) is BRANCH
    assert "the handler of 'placed' may lack its `branch` parameter" in caplog.text


def test_a_decorator_may_replace_the_branch_with_a_value():
    @wraps(expects_a_field)
    def wrapper(_branch):
        return expects_a_field(8)

    assert deliver(wrapper, order_id=7) == 8


def test_handlers_that_work_are_not_reported(caplog):
    def ignores_it(order_id: int):
        return "handled"

    def on_a_custom_branch(context: Order):
        return context

    assert deliver(on_a_custom_branch, order_id=7) is BRANCH
    assert deliver(ignores_it, order_id=7) == "handled"
    assert deliver(lambda branch: branch, branch="of a bank") is BRANCH
    assert deliver(lambda tx: tx, order_id=7) is BRANCH
    assert caplog.text == ""


@dataclass
class Charge:
    rate: Decimal

    def __call__(self, _branch, amount: Decimal):
        return amount * self.rate


class AsyncCharge:
    async def __call__(self, _branch, amount: Decimal):
        return amount * 2


class Forwarding:
    def __init__(self, function):
        self.function = function

    def __getattr__(self, name):
        return getattr(self.function, name)

    def __call__(self, *arguments, **options):
        return self.function(*arguments, **options)


def double(_branch, amount: Decimal):
    return amount * 2


def decorated(function):
    @wraps(function)
    def wrapper(*arguments, **options):
        return function(*arguments, **options)

    return wrapper


@pytest.mark.parametrize(
    "handler",
    [
        Charge(Decimal(2)),
        AsyncCharge(),
        decorated(Charge(Decimal(2))),
        update_wrapper(Forwarding(AsyncCharge()), AsyncCharge()),
        Forwarding(double),
    ],
)
async def test_a_callable_object_is_an_operation(handler):
    operations = Operations()
    operations.operation("charge")(handler)
    assert await operations.call(b'{"op": "charge", "amount": "1.10"}').run_async(BRANCH, 60) == Decimal("2.20")


def test_a_callable_object_needs_a_name():
    with pytest.raises(TypeError, match="an instance of Charge has no name, so give the operation one"):
        Operations().operation(Charge(Decimal(2)))


@dataclass
class Refund:
    label: str

    def __call__(self, _branch: "SqliteBranch", done):
        return [self.label, done]


def test_a_callable_object_without_fields_may_import_its_annotations_for_type_checking_only():
    operations = Operations()
    operations.operation("charge")(lambda _branch: None)
    operations.undo("charge")(Refund("refund"))
    assert operations.call_after(After.UNDO, b'{"op": "charge"}', b"7").run(BRANCH) == ["refund", 7]


def test_a_callable_object_with_fields_is_told_which_annotation_is_undefined():
    @dataclass
    class Pay:
        label: str

        def __call__(self, _branch: "SqliteBranch", cents: int):
            return cents

    with pytest.raises(NameError, match="name 'SqliteBranch' is not defined"):
        Operations().operation("pay")(Pay("pay"))


def test_a_compensation_without_a_branch_parameter_is_told_to_add_one():
    operations = Operations()
    operations.operation("charge")(lambda _branch: None)
    with pytest.raises(TypeError, match="Add a `branch` parameter before it"):
        operations.undo("charge")(lambda done: done)


def test_undo_may_be_written_with_parentheses():
    operations = Operations()

    @operations.operation
    def charge(_branch):
        pass

    @charge.undo()
    def refund(_branch, done):
        return done

    assert operations.call_after(After.UNDO, b'{"op": "charge"}', b"7").run(BRANCH) == 7


def test_a_compensation_under_a_decorator_without_wraps_is_told_to_use_it():
    operations = Operations()
    operations.operation("charge")(lambda _branch: None)
    with pytest.raises(TypeError, match=r"add functools\.wraps"):
        operations.undo("charge")(lambda *_arguments, **_options: None)


def test_an_object_with_an_async_call_method_counts_as_an_async_function():
    class Charge:
        async def __call__(self, _branch):
            return None

    class Reserve:
        def __call__(self, _branch):
            return None

    operations = Operations()
    operations.operation("charge")(Charge())
    operations.operation("reserve")(Reserve())
    assert operations.async_functions == ("charge",)


async def test_sqlite_names_async_functions_when_it_opens(tmp_path, caplog):
    operations = Operations()
    operations.operation("charge")(lambda _branch: None)

    @operations.undo("charge")
    async def refund(_branch, done):
        return done

    manager = SqliteManager(tmp_path / "shop.db", operations)
    await manager.open()
    await manager.close()
    assert "these will fail with is_async: the compensation of charge. " in caplog.text


@pytest.mark.parametrize("kind", ["undo", "confirm", "cancel"])
def test_a_decorator_without_the_name_of_its_operation_is_reported(caplog, kind):
    operations = Operations()
    decorator = getattr(operations, kind)

    @operations.operation
    def pay(branch): ...

    @decorator
    def refund(branch, done): ...

    assert f"@operations.{kind} needs the name of an operation, but was given the function refund" in caplog.text
    with pytest.raises(ValueError, match="needs the name of an operation, but was given the function pay"):
        decorator(pay)(lambda _branch, _done: None)
