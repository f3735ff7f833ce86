"""A handler receives the same value under a Pydantic alias as Pydantic itself would pass."""

from typing import Annotated

import pytest
from pydantic import AliasChoices, AliasPath, Field, create_model, validate_call

from outlast import Operations, Refuse
from outlast.coordinator.reading.json_text import json_plain

BY_NAME = {"validate_by_name": True, "validate_by_alias": False}
CONFIGS = [{}, {"populate_by_name": True}, {"validate_by_name": True}, BY_NAME]


def by_default(branch, quantity: int = Field(1, alias="qty")):
    return quantity


def by_choices(branch, quantity: Annotated[int, Field(validation_alias=AliasChoices("quantity", "qty"))] = 1):
    return quantity


def by_annotation(branch, quantity: Annotated[int, Field(alias="qty")] = 1):
    return quantity


def delivered(handler, data):
    operations = Operations()
    operations.on("placed")(handler)
    return operations.run(None, json_plain({"op": "placed", "key": "7", "data": data}))


@pytest.mark.parametrize("function", [by_default, by_annotation, by_choices])
@pytest.mark.parametrize("config", [None, *CONFIGS])
def test_a_handler_finds_a_field_under_its_alias(function, config):
    plain = validate_call(function)
    handler = function if config is None else validate_call(function, config=config)
    assert delivered(handler, {"qty": 5, "other": 0}) == plain(None, qty=5) == 5
    assert delivered(handler, {}) == plain(None) == 1
    with pytest.raises(Refuse, match="bad_arguments"):
        delivered(handler, {"qty": "many"})


def test_a_field_with_the_name_of_the_parameter_still_counts():
    assert delivered(by_default, {"quantity": 3}) == 3


@pytest.mark.parametrize("lines", [[{"qty": 5}], [{}], [], None, "text", {"0": {"qty": 5}}])
def test_an_alias_can_be_a_path(lines):
    field = Field(1, validation_alias=AliasPath("lines", 0, "qty"))

    def handler(branch, quantity: int = field):
        return quantity

    assert delivered(handler, {"lines": lines}) == create_model("Plain", quantity=(int, field))(lines=lines).quantity


def test_an_alias_can_be_the_name_of_a_parameter():
    def handler(
        branch,
        number: int = Field(alias="order"),
        event: int = Field(alias="number"),
        customer: Annotated[int, Field(validation_alias=AliasPath("customer", "id"))] = 0,
    ):
        return number, event, customer

    data = {"number": 1, "order": 2, "customer": {"id": 4}}
    assert delivered(handler, data) == validate_call(handler)(None, **data) == (2, 1, 4)
    assert delivered(validate_call(handler, config=BY_NAME), data) == (2, 1, 4)


@pytest.mark.parametrize("config", CONFIGS)
def test_validate_call_does_not_resolve_aliases_a_second_time(config):
    def refund(branch, payer: str = Field(alias="payee"), payee: str = Field(alias="payer")):
        return payer, payee

    data = {"payer": "customer", "payee": "shop"}
    expected = validate_call(refund)(None, **data)
    assert delivered(validate_call(refund, config=config), data) == expected == ("shop", "customer")


def test_validate_call_fails_instead_of_using_the_default_if_it_accepts_only_a_path():
    @validate_call
    def handler(branch, quantity: Annotated[int, Field(validation_alias=AliasPath("line", "qty"))] = 1):
        return quantity

    with pytest.raises(ValueError, match="Unexpected keyword argument"):
        delivered(handler, {"line": {"qty": 5}})


def test_the_error_for_a_missing_field_names_its_alias():
    def handler(branch, quantity: int = Field(alias="qty")):
        return quantity

    with pytest.raises(Refuse, match=r"needs quantity \(alias: qty\), but"):
        delivered(handler, {})


@pytest.mark.filterwarnings(r"ignore:The '\w*alias' attribute")
def test_an_alias_inside_an_optional_annotation_counts():
    def handler(branch, quantity: Annotated[int, Field(alias="qty")] | None = None):
        return quantity

    assert delivered(handler, {"qty": 5}) == delivered(validate_call(handler), {"qty": 5}) == 5


@pytest.mark.parametrize("config", CONFIGS)
@pytest.mark.parametrize("data", [{"total": 5, "qty": 2}, {"total": 5}, {}])
def test_two_parameters_can_receive_one_field_under_validate_call(config, data):
    def handler(branch, total: int = 0, due: int = Field(1, alias="total"), quantity: int = Field(1, alias="qty")):
        return total, due, quantity

    assert delivered(validate_call(handler, config=config), data) == validate_call(handler)(None, **data)
