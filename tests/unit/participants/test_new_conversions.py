"""A function that is registered as in version 0.2.0 causes a warning if it now receives other types than JSON's."""

from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, TypedDict
from uuid import UUID

import pytest

from outlast import Operations


@dataclass
class Receipt:
    cents: int


class Role(Enum):
    ADMIN = "admin"


class Tree(TypedDict):
    name: str
    children: list[Tree]


class Price(TypedDict):
    amount: Decimal


class Growing[T](TypedDict):
    inner: Growing[list[T]] | None


type Numbers = int | list[Numbers]

CONVERTED = [
    list[UUID],
    list[Role] | None,
    list[bytes],
    dict[int, int],
    dict[str, list[Decimal]],
    list[Price],
    dict[Literal[1], int],
]
CONVERTED_RESULTS = [Receipt, Decimal, UUID | None, *CONVERTED]
UNCHANGED = [
    int,
    Any,
    list,
    list[str],
    dict[str, list[int | None]],
    list[Tree],
    list[Literal["a"]],
    list[Numbers],
    list[Mapping[str, int]],
    pytest.param(list[Growing[int]], marks=pytest.mark.slow),
]


def operation_with(hint):
    def work(branch, value: hint): ...

    return work


@pytest.mark.parametrize("register", ["operation", "on"])
@pytest.mark.parametrize("hint", CONVERTED, ids=str)
def test_converted_items_cause_a_warning(caplog, register, hint):
    getattr(Operations(), register)("work")(operation_with(hint))
    (warning,) = caplog.messages
    assert warning.startswith("work now receives value with the annotated types")


@pytest.mark.parametrize("hint", [*UNCHANGED, Decimal], ids=str)
def test_values_that_arrive_as_before_cause_no_warning(caplog, hint):
    Operations().operation("work")(operation_with(hint))
    assert "now receives" not in caplog.text


@pytest.mark.parametrize("hint", [*CONVERTED_RESULTS, *UNCHANGED], ids=str)
def test_a_converted_result_causes_a_warning_for_the_compensation(caplog, hint):
    operations = Operations()
    operations.operation("work")(operation_with(int))

    @operations.undo("work")
    def compensate(branch, done: hint): ...

    assert ("the compensation of work now receives done with" in caplog.text) is (hint in CONVERTED_RESULTS)


def test_code_that_needs_a_later_version_causes_no_warning(caplog):
    def with_a_class(branch, receipt: Receipt, users: list[UUID]): ...

    def compensate(branch, done: Receipt): ...

    Operations("stock").operation("work")(operation_with(list[UUID]))
    Operations().operation(operation_with(list[UUID])).undo(compensate)
    Operations().operation("work")(with_a_class)
    assert not caplog.messages
