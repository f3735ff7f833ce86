"""Ordinary Python values in calls and sagas are sent as their author means them, or are reported."""

import asyncio
import enum
import threading
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

from outlast import Branch, Interface, Saga, SyncClient
from outlast.coordinator.reading.json_text import json_of
from outlast.coordinator.reading.references import filled

Currency = enum.Enum("Currency", {"EUR": "eur"}, type=str)


class Row(NamedTuple):
    order_id: int


class Order(msgspec.Struct, rename="camel", omit_defaults=True):
    order_id: int
    discount: int = 0


Rows = pydantic.RootModel[list[Row]]


def operation(takes=Any, returns=Any):
    def run(value: takes) -> returns: ...

    return Interface("shop").declare(run)


@pytest.mark.parametrize(
    ("hint", "result", "select"),
    [
        (dict[Currency, int], {Currency.EUR: 7}, lambda result: result[Currency.EUR]),
        (tuple[Row, ...], (Row(7),), lambda result: result[0].order_id),
        (tuple[str, Order], ("a", Order(7)), lambda result: result[1].order_id),
        (Sequence[Order], [Order(7)], lambda result: result[0].order_id),
        (Mapping[int, Row], {0: Row(7)}, lambda result: result[0].order_id),
        (type(None) | list[Row], [Row(7)], lambda result: result[0].order_id),
        (Rows, Rows([Row(7)]), lambda result: result.root[0].order_id),
    ],
)
def test_a_placeholder_selects_the_same_value_as_python(hint, result, select):
    placeholder = select(Saga().step(operation(returns=hint)(None)).result)
    assert filled(json_of(placeholder), lambda _: json_of(result), 100) == json_of(select(result))


def test_a_field_that_may_be_omitted_cannot_be_selected():
    with pytest.raises(TypeError, match="omit_defaults"):
        _ = Saga().step(operation(returns=Order)(None)).result.discount


@pytest.mark.parametrize("hint", [Any, dict, dict[str, Any]])
def test_a_typed_call_copies_its_arguments(hint):
    letter = {"to": ["ann"]}
    call = operation(takes=hint)(letter)
    letter["to"][0] = "bob"
    assert call.payload["value"] == {"to": ["ann"]}


@pytest.mark.parametrize("mapping", [dict, frozendict])
@pytest.mark.parametrize(("second", "warns"), [("bob", True), ("ann", False)])
def test_a_dict_that_changes_between_steps_is_reported(caplog, second, warns, mapping):
    plan, letter = Saga(), {}
    for name in ("ann", second):
        letter["to"] = name
        plan.step("mail", mapping(op="send", letter=letter))
    assert ("mail and mail-2 share a dict or list" in caplog.text) == warns


def test_a_set_of_predecessors_is_sent_in_a_fixed_order():
    plan = Saga()
    plan.step("mail", after={plan.step(name) for name in "hgfedcba"})
    assert plan.to_json()[-1]["after"] == list("abcdefgh")


def test_an_exhausted_iterator_of_predecessors_is_reported(caplog):
    plan = Saga()
    approvals = filter(None, [plan.step("approval"), None])
    plan.step("ship", after=approvals)
    assert not caplog.text
    plan.step("pay", after=approvals)
    assert "pay will wait for no other step" in caplog.text


def test_a_branch_in_place_of_a_step_is_explained():
    with pytest.raises(TypeError, match="pass its participant and payload"):
        Saga().step(Branch("mail", 7))


async def test_a_sync_client_runs_a_generator_in_the_calling_thread(node, scripted):
    def submit():
        request = threading.local()
        request.tenant = "ann"
        with SyncClient([node.url]) as client:
            client.submit(Branch(name, getattr(request, "tenant", "default")) for name in ["shop"])

    await node.register("shop", scripted.url)
    await asyncio.to_thread(submit)
    assert scripted.heard[0].body["payload"] == "ann"
