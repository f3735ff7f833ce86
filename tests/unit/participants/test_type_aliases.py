"""Aliases, defaults of type parameters and TypedDict's options convert values as the spelled-out types do."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Annotated, NotRequired, ReadOnly, TypedDict

import msgspec
import pytest
from pydantic import BaseModel, Field, PositiveInt

from outlast import Operations, Refuse
from outlast.coordinator.reading.json_text import json_of

if TYPE_CHECKING:
    from fractions import Fraction

PRICE = Decimal("19.90")

type Many[T] = list[T]
type Maybe[T] = T | None
type Positive[T] = Annotated[T, Field(gt=0)]
type Prices[T = Decimal] = list[T]
type Json = dict[str, Json] | list[Json] | str | int | float | bool | None
type PriceTree = dict[str, PriceTree] | Decimal
type Row[T, *Rest] = tuple[T, *Rest]
type Hook = Callable[[Fraction], str]
type Sale = SaleModel


class SaleModel(BaseModel):
    quantity: PositiveInt


@dataclass
class Receipt[Amount = Decimal]:
    amount: Amount


@dataclass
class SignedReceipt(Receipt):
    signer: str


@dataclass
class Order:
    quantities: Many[PositiveInt]
    notes: Json = None


@dataclass
class Folder:
    receipt: Receipt


@dataclass
class Section:
    prices: PriceTree


class Catalog(BaseModel):
    section: Section


@dataclass
class Line:
    counts: Many[int]


class Batch(msgspec.Struct):
    lines: list[Line]


class Quote(TypedDict):
    price: ReadOnly[Decimal]
    discount: NotRequired[ReadOnly[Decimal]]


class Closed(TypedDict, closed=True):
    count: int


class Fees(TypedDict, extra_items=Decimal):
    count: int


class MoreFees(Fees):
    pass


class Extras[T](TypedDict, extra_items=T):
    count: int


class ListedExtras[T = Decimal](Extras[list[T]]):
    pass


def echo_service(hint):
    operations = Operations("shop")

    @operations.operation
    def echo(_branch, value: hint) -> hint:
        return value

    return operations, echo.call


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Many[timedelta], [timedelta(hours=26)]),
        (Many[Many[Decimal]], [[PRICE]]),
        (Maybe[Decimal], None),
        (Prices, [PRICE]),
        (Prices[int], [1]),
        (Json, {"a": [1, 2.5, None]}),
        (Many[Json], [{"a": []}]),
        (Sale, SaleModel(quantity=1)),
        (Receipt, Receipt(PRICE)),
        (Receipt[int], Receipt(1)),
        (SignedReceipt, SignedReceipt(PRICE, "ann")),
        (list[Folder], [Folder(Receipt(PRICE))]),
        (Order, Order([1], {"a": [True]})),
        (Row[int, str, Decimal], (1, "a", PRICE)),
        (Catalog, Catalog(section=Section({"tea": PRICE}))),
        (Batch, Batch([Line([1])])),
        (Quote, {"price": PRICE}),
        (Closed, {"count": 1}),
        (Fees, {"count": 1, "tip": PRICE}),
        (MoreFees, {"count": 1, "tip": PRICE}),
        (Extras[Decimal], {"count": 1, "tip": PRICE}),
        (Extras, {"count": 1, "tip": "any"}),
        (ListedExtras, {"count": 1, "tips": [PRICE]}),
        (ListedExtras[timedelta], {"count": 1, "delays": [timedelta(hours=26)]}),
    ],
)
def test_a_value_arrives_with_its_type(hint, value, caplog):
    operations, call = echo_service(hint)
    assert repr(operations.run(None, json_of(call(value)))) == repr(value)
    assert not caplog.records


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Many[PositiveInt], [-5]),
        (Maybe[PositiveInt], -5),
        (Positive[int], -5),
        (Sale, {"quantity": -5}),
        (Order, {"quantities": [-5]}),
        (Prices, ["x"]),
        (Receipt, {"amount": "x"}),
        (Quote, {"discount": "1"}),
        (Closed, {"count": 1, "typo": 2}),
        (Fees, {"count": 1, "tip": "x"}),
        (Extras[Decimal], {"count": 1, "tip": "x"}),
    ],
)
def test_an_invalid_value_is_refused(hint, value):
    operations, _ = echo_service(hint)
    with pytest.raises(Refuse, match="bad_arguments: argument value"):
        operations.run(None, json_of({"op": "echo", "value": value}))


def test_a_recursive_alias_that_needs_a_conversion_is_rejected():
    with pytest.raises(TypeError, match="a recursive type alias may contain only JSON's own types"):
        echo_service(PriceTree)


def test_a_class_with_an_alias_may_have_a_field_that_only_msgspec_supports():
    @dataclass
    class Patch:
        counts: Many[int]
        note: str | msgspec.UnsetType = msgspec.UNSET

    operations, _ = echo_service(Patch)
    assert operations.run(None, b'{"op": "echo", "value": {"counts": [1]}}') == Patch([1])


def test_a_dependency_may_have_any_alias():
    def price(_branch, sku: str, *, prices: PriceTree, hook: Hook):
        return hook(prices[sku])

    operations = Operations()
    operations.operation("price")(partial(price, prices={"tea": PRICE}, hook=str))
    assert operations.run(None, b'{"op": "price", "sku": "tea"}') == "19.90"
