"""An annotation needs no quotes if its name is imported only for type checkers. It then acts like a quoted one."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypedDict

import pytest

from outlast import Operations
from outlast.coordinator.reading.json_text import json_of
from outlast.participants.adapters.method_parameters import MethodParameters

if TYPE_CHECKING:
    from decimal import Decimal

    from outlast.participants import BranchId
    from outlast.participants.sqlite import SqliteBranch


@dataclass
class Line:
    sku: str
    price: Decimal | None = None


class LineDict(TypedDict):
    sku: str
    price: Decimal | None


def test_an_operation_is_told_where_to_import_the_name():
    def pay(_branch: SqliteBranch, cents: int):
        return cents

    with pytest.raises(NameError, match=r"annotations of .*pay: name 'SqliteBranch' .* outside `if TYPE_CHECKING:`"):
        Operations().operation(pay)


@pytest.mark.parametrize("kind", [Line, LineDict])
def test_items_with_an_undefined_field_type_arrive_as_json(kind):
    operations = Operations("shop")

    @operations.operation
    def echo(_branch, lines: list[kind]):
        return lines

    payload = json_of(echo.call([kind(sku="tea", price=None)]))
    assert operations.run(None, payload) == [{"sku": "tea", "price": None}]


@pytest.mark.parametrize("takes_both", [False, True])
def test_an_adapter_method_may_use_such_names(takes_both):
    def undo(branch: BranchId, done: Decimal, payload):
        return branch, done, payload

    assert MethodParameters(undo, takes_both=takes_both).names == ("done", "payload")
