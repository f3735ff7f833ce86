"""Operations under decorators and partials receive the arguments that a direct call would give them."""

import json
from base64 import b64encode
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial, wraps
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from pydantic import AfterValidator, Base64Str, BaseModel, Field, validate_call

from outlast.participants.calls.running import recorded_alarms
from outlast.participants.operations import After, Operations, Refuse

Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Line(TypedDict):
    price: Cents


class Price(BaseModel):
    cents: Cents


@pytest.fixture
def operations():
    return Operations("shop")


def payload(**arguments):
    return json.dumps({"op": "pay", **arguments}).encode()


def step(operations, **arguments):
    return operations.call_step(payload(**arguments), undoable=True).run(object())


def undo(operations, **arguments):
    return operations.call_after(After.UNDO, payload(**arguments), None).run(object())


def injecting(**supplied):
    def decorate(function):
        @wraps(function)
        def wrapper(*arguments, **options):
            return function(*arguments, **(supplied | options))

        return wrapper

    return decorate


@pytest.mark.parametrize(
    ("hint", "sent"),
    [
        (Cents, 2),
        (Cents | None, 2),
        (list[Cents], [1, 2]),
        (list[Line], [{"price": 2}]),
        (Price, {"cents": 2}),
        (Base64Str, b64encode(b"tea").decode()),
        (Annotated[Decimal, AfterValidator(lambda euros: euros * 100)], "0.10000000000000000001"),
        (Annotated[str, AfterValidator(str.lower)], "TEA"),
        (datetime, "2026-12-31T12:00:00Z"),
    ],
)
def test_validate_call_converts_an_argument_once(operations, hint, sent):
    @operations.operation
    @injecting()
    @validate_call
    def pay(_branch, amount: hint):
        return amount

    @pay.undo
    @validate_call
    def refund(_branch, done, amount: hint):
        return amount

    direct = pay(None, sent)
    assert direct != sent
    assert step(operations, amount=sent) == undo(operations, amount=sent) == direct


def test_strict_validate_call_receives_a_decimal(operations):
    @operations.operation
    @validate_call(config={"strict": True})
    def pay(_branch, amount: Annotated[Decimal, AfterValidator(lambda euros: euros * 100)]):
        return amount

    assert operations.call(payload(amount="1.5")).run(object()) == 150


def test_validate_call_keeps_defaults_and_refusal_reasons(operations):
    @operations.operation
    @validate_call
    def pay(_branch, amount: Cents = Field(500, gt=0)):  # noqa: B008
        return amount

    @pay.undo
    def refund(_branch, done, amount: int):
        return amount

    assert (step(operations), undo(operations)) == (500, 500)
    assert (step(operations, amount=2), undo(operations, amount=2)) == (200, 200)
    with pytest.raises(Refuse, match="bad_arguments: argument amount of pay is invalid"):
        step(operations, amount=-1)


@pytest.mark.parametrize("default", [lambda: 5, lambda: Field(5), lambda: Field(5, validate_default=True)])
def test_validate_call_applies_a_default_that_both_functions_declare(operations, default):
    @operations.operation
    @validate_call
    def pay(_branch, amount: Cents = default()):  # noqa: B008
        return amount

    @pay.undo
    @validate_call
    def refund(_branch, done, amount: Cents = default()):  # noqa: B008
        return amount

    assert step(operations) == undo(operations) == pay(None)


@pytest.mark.parametrize(("default", "hint"), [(5, Cents), (Field(5, validate_default=True), int)])
def test_a_default_that_only_one_function_would_convert_must_be_passed(operations, default, hint):
    @operations.operation
    @validate_call
    def pay(_branch, amount: Cents = default):
        return amount

    @pay.undo
    @validate_call
    def refund(_branch, done, amount: hint):
        return amount

    with pytest.raises(Refuse, match="pay needs amount, because validate_call"):
        step(operations)
    assert step(operations, amount=5) == undo(operations, amount=5) == 500


@pytest.mark.parametrize("factory", [list[str], lambda: ["standard"], lambda: Decimal(0), str])
def test_a_constant_default_factory_needs_no_argument(operations, factory):
    field = Field(default_factory=factory)

    @operations.operation
    @injecting()
    def pay(_branch, tags: object = field):
        return tags

    @pay.undo
    @injecting()
    def refund(_branch, done, tags: object = field):
        return tags

    assert step(operations) == undo(operations) == factory()


def test_a_decorator_supplies_the_same_argument_to_an_operation_and_its_compensation(operations):
    @operations.operation
    @injecting(rate=3)
    def pay(_branch, rate: int = 1, days: int = 7):
        return rate, days

    @pay.undo
    @injecting(rate=3)
    def refund(_branch, done, rate: int = 1, days: int = 0):
        return rate, days

    assert step(operations) == undo(operations) == (3, 7)
    assert step(operations, rate=2) == undo(operations, rate=2) == (2, 7)


def test_a_compensation_with_other_decorators_gets_the_default_of_its_operation(operations):
    @operations.operation
    def pay(_branch, rate: int = 1):
        return rate

    @pay.undo
    @injecting(rate=3)
    def refund(_branch, done, rate: int = 1):
        return rate

    assert step(operations) == undo(operations) == 1


@pytest.mark.parametrize("factory", [lambda: str(uuid4()), lambda: datetime.now(UTC).date().isoformat()])
def test_a_generated_default_that_the_compensation_needs_must_be_passed(operations, factory):
    @operations.operation
    def pay(_branch, loan: str = Field(default_factory=factory), tags: list[str] = Field(default_factory=list)):  # noqa: B008
        return loan, tags

    @pay.undo
    def refund(_branch, done, loan: str, tags: list[str]):
        return loan, tags

    with pytest.raises(Refuse, match="bad_arguments: pay needs loan, because its default_factory"):
        step(operations)
    assert step(operations, loan="a") == undo(operations, loan="a") == ("a", [])
    assert operations.call(payload()).run(object())[0]  # a two-phase commit runs no compensation


def test_a_generated_default_of_a_reservation_must_be_passed_only_if_it_is_needed_later(operations):
    @operations.operation
    def pay(_branch, loan: str = Field(default_factory=lambda: str(uuid4()))):
        return loan

    pay.confirm(lambda _branch, done: None)  # noqa: ARG005
    assert operations.call_step(payload(), undoable=None).run(object())

    @pay.cancel
    def release(_branch, done, loan: str):
        pass

    with pytest.raises(Refuse, match="its cancel function a different value"):
        operations.call(payload())


def test_a_partial_binds_dependencies_that_no_payload_can_override(operations):
    def pay(rate, _branch, amount: int, *, ledger: object):
        return rate * amount, ledger

    def refund(_branch, done, amount: int, ledger):
        return -amount, ledger

    operations.operation("pay")(partial(injecting()(partial(pay, ledger="ours")), 3))
    operations.undo("pay")(partial(refund, ledger="ours"))
    assert (step(operations, amount=2), undo(operations, amount=2)) == ((6, "ours"), (-2, "ours"))
    with pytest.raises(Refuse, match="pay takes no ledger"):
        step(operations, amount=2, ledger="theirs")
    operations.operation(partial(refund, ledger="ours", done=None))
    assert operations.names == ("pay", "refund")


@contextmanager
def in_a_block(_branch, done):
    yield


@asynccontextmanager
async def in_an_async_block(_branch, done):
    yield


@pytest.mark.parametrize("compensation", [in_a_block, in_an_async_block])
async def test_a_compensation_that_only_makes_a_context_manager_fails(operations, compensation):
    operations.operation("pay")(lambda _branch: None).undo(compensation)
    with pytest.raises(Refuse, match="is_generator: the compensation of pay returned a context manager"):
        undo(operations)
    with pytest.raises(Refuse, match="is_generator"):
        await operations.followed(After.UNDO, object(), payload(), None, within_s=60)


@pytest.mark.parametrize(
    ("returned", "said"),
    [(Refuse("no"), ["a Refuse instead"]), (map(print, "a"), ["a map object"]), (iter([]), []), (None, [])],
)
def test_a_compensation_that_returns_its_work_raises_an_alarm(operations, returned, said):
    operations.operation("pay")(lambda _branch: None).undo(lambda _branch, done: returned)  # noqa: ARG005
    with recorded_alarms() as alarms:
        undo(operations)
    assert all(f"returned {part}" in alarm for part, alarm in zip(said, alarms, strict=True))


at_module_level = Operations()


@injecting()
@at_module_level.operation
def decorated_above(_branch):
    pass


@at_module_level.operation("pay")
@at_module_level.operation
@injecting()
def decorated_below(_branch):
    pass


def test_a_decorator_above_the_registration_is_reported_once(caplog):
    at_module_level.call(payload())
    at_module_level.call(payload())
    (warning,) = caplog.messages
    assert "decorated_above has a decorator above the one that registers it" in warning


class Stock:
    def method(self, branch: Operations, sku: str):
        pass


def with_dependency(_branch, stock: Stock):
    pass


def with_unknown_name(_branch: "Missing"):  # noqa: F821
    pass


@pytest.mark.parametrize(
    ("function", "error", "advice"),
    [
        (Stock.method, TypeError, "register it on an instance"),
        (with_dependency, TypeError, "bind it with functools.partial"),
        (lambda *_arguments, **_options: None, TypeError, "add functools.wraps"),
        (lambda _branch, *_arguments: None, TypeError, "add functools.wraps"),
        (with_unknown_name, NameError, "annotations of with_unknown_name: .*'Missing'.*TYPE_CHECKING"),
    ],
)
def test_a_failed_registration_names_the_remedy(operations, function, error, advice):
    with pytest.raises(error, match=advice):
        operations.operation(function)
