"""The Python client's sagas: how they are planned, submitted, followed for days, completed and cancelled."""

import asyncio
import copy
import json
import pickle
from dataclasses import make_dataclass
from datetime import timedelta
from decimal import Decimal

import pytest

from outlast import Operations, Saga
from outlast.coordinator.client import Client, Conflict, Unavailable
from outlast.coordinator.client.sender import NodeResponse
from outlast.coordinator.reading.json_text import json_of, json_value
from tests.support.participants import Heard, http
from tests.support.pauses import timeless
from tests.support.scripted_nodes import GID, each, problem, scripted_nodes, transaction
from tests.unit.coordinator.client.virtual_nodes import timed, virtually

DAY_S = 86_400


def sent(plan):
    """The branches as a node reads them."""
    return json_value(json_of(plan.to_json()))


def test_a_delay_can_be_a_timedelta():
    plan = Saga()
    plan.wait(timedelta(days=1, milliseconds=500))
    assert sent(plan)[0]["for_s"] == DAY_S + 0.5


def test_a_plan_is_sent_as_documented():
    plan = Saga()
    stock = plan.step("inventory", {"op": "reserve", "sku": "tea", "quantity": 1})
    money = plan.step("payments", {"op": "charge", "amount": Decimal("4.50")}, after=(), timeout_s=60)
    parcel = plan.pivot("shipping", {"reservation": stock["reservation"], "all": [money]}, after=(stock, money))
    plan.wait(7200)
    plan.retry("mail", {"op": "send"}, name="letter", after=[parcel, "wait"])
    assert sent(plan) == [
        {
            "branch": "inventory",
            "kind": "step",
            "participant": "inventory",
            "payload": {"op": "reserve", "sku": "tea", "quantity": 1},
        },
        {
            "branch": "payments",
            "kind": "step",
            "after": [],
            "participant": "payments",
            "payload": {"op": "charge", "amount": "4.50"},
            "timeout_s": 60,
        },
        {
            "branch": "shipping",
            "kind": "pivot",
            "after": ["inventory", "payments"],
            "participant": "shipping",
            "payload": {
                "reservation": {"$result": "inventory", "at": "/reservation"},
                "all": [{"$result": "payments"}],
            },
        },
        {"branch": "wait", "kind": "wait", "for_s": 7200},
        {
            "branch": "letter",
            "kind": "retry",
            "after": ["shipping", "wait"],
            "participant": "mail",
            "payload": {"op": "send"},
        },
    ]


def test_steps_at_one_participant_get_names_of_their_own():
    plan = Saga()
    names = [plan.step("stock").name, plan.step("stock").name, plan.step("x", name="Stock-3").name]
    names += [plan.step("stock").name, plan.wait(1).name, plan.wait(1, after="stock").name]
    assert names == ["stock", "stock-2", "Stock-3", "stock-4", "wait", "wait-2"]


def test_any_part_of_a_result_can_be_referenced():
    stock = Saga().step("stock")
    assert json_value(json_of(stock["lines"][0]["a/b"]["c~d"])) == {"$result": "stock", "at": "/lines/0/a~1b/c~0d"}
    assert repr(stock["lines"][0]) == "<what stock returned at /lines/0>"
    for odd in (-1, 1.5, None, True):
        with pytest.raises(TypeError, match="a part of a result"):
            stock[odd]


@pytest.mark.parametrize(
    "use",
    [
        *(str, "{}".format, "%s".__mod__, lambda result: f"Your parcel {result:>9}", lambda result: "a" + result),
        *(list, len, int, float, round, range, lambda result: "a" in result, {}.get),
        *(lambda result: result == "tea", lambda result: result >= 3, lambda result: result in ("a", "b")),
        *(lambda result: result != None, lambda result: 2 * result, lambda result: 1 - result),  # noqa: E711
        lambda result: json.dumps({"a": result}, default=str),
    ],
)
def test_using_a_result_placeholder_as_a_value_raises(use):
    with pytest.raises(TypeError, match="step stock at /sku has no value until the saga runs"):
        use(Saga().step("stock")["sku"])


@pytest.mark.parametrize("as_text", [repr, lambda each: f"receipts {[each]}", lambda each: str({"id": each["id"]})])
def test_a_placeholder_that_was_formatted_into_a_string_is_reported(as_text, caplog):
    @Operations("mail").operation
    def send(branch, lines: list[str]) -> None: ...

    plan = Saga()
    stock = plan.step("Stock.eu-1")
    text = as_text(stock)
    with pytest.raises(TypeError, match=r"step mail cannot receive the result of step Stock\.eu-1"):
        plan.retry(send.call(lines=[text]))

    assert plan.retry(send.call(lines=[stock["id"]])).name == "mail"
    Saga().retry(send.call(lines=[text]))  # another saga may quote the text, for example in an error report
    assert caplog.text == ""

    for lines in ([text], {text}, make_dataclass("Letter", ["body"])(text)):
        plan.retry("mail", {"lines": lines})
    assert caplog.text.count("was formatted into a string") == 3


def test_a_step_can_be_compared_hashed_copied_and_used_as_a_boolean():
    plan = Saga()
    stock, money = plan.step("stock"), plan.step("payments")
    assert [step for step in (stock, None, money) if step] == [stock, money]
    assert stock != money and stock != None  # noqa: E711, PT018
    assert {stock, money, stock} == {money, stock}
    for result in (copy.deepcopy(stock), pickle.loads(pickle.dumps(stock["a"]))):
        assert repr(result).startswith("<what stock returned")
    with pytest.raises(TypeError, match="has no value until"):
        str(stock)
    with pytest.raises(TypeError, match="has no value until"):
        bool(stock["a"])


async def test_a_saga_is_submitted_with_its_protocol():
    async with scripted_nodes(each(http(200, transaction()))) as nodes, nodes.client() as client:
        plan = Saga()
        plan.step("stock")
        assert (await client.submit(plan, key="order-1700", timeout_s=DAY_S)).committed
        (heard,) = nodes.heard()
        assert heard.headers["idempotency-key"] == "order-1700"
        assert (heard.body["protocol"], heard.body["timeout_s"]) == ("saga", DAY_S)
        assert heard.body["branches"] == sent(plan)
        with pytest.raises(ValueError, match="protocol 'saga'"):
            await client.submit(plan, protocol="2pc")


async def test_polls_get_longer_during_a_long_wait():
    """Each node answers 202 when the time is over for which it was asked to wait."""
    passed_s = 0.0

    def later(heard: Heard) -> bytes:
        nonlocal passed_s
        passed_s += int(heard.headers["outlast-wait-ms"]) / 1000
        return http(200, transaction()) if passed_s > 3 * 3600 else http(202, transaction(None))

    async with scripted_nodes(later) as nodes, nodes.client() as client:
        client._calls.now = lambda: passed_s
        plan = Saga()
        plan.step("stock")
        assert (await client.submit(plan, timeout_s=DAY_S)).committed
        waits_s = [int(heard.headers["outlast-wait-ms"]) / 1000 for heard in nodes.heard()]
    assert waits_s[0] == 4, "a node that hangs is noticed soon"
    assert waits_s == sorted(waits_s)
    assert waits_s[-1] == 29
    assert len(waits_s) < 3 * 3600 / 25


async def test_a_saga_that_cannot_begin_is_given_up_long_before_its_deadline():
    async with scripted_nodes(each(problem(503, "no_leader"))) as nodes, nodes.client() as client:
        pauses = timeless(client)
        with pytest.raises(Unavailable):
            await client.submit([{"participant": "stock"}], protocol="saga", timeout_s=DAY_S, patience_s=20)
        assert sum(pauses) <= 20


async def test_a_step_is_completed_or_refused():
    async with scripted_nodes(each(http(200, transaction()))) as nodes, nodes.client() as client:
        assert (await client.complete(GID, "parcel", {"tracking": "T-17"})).committed
        await client.complete(GID, "parcel")
        await client.complete(GID, "odd/name", refused="no courier goes there")
        assert [(heard.path.removeprefix("/v1/transactions/"), heard.body) for heard in nodes.heard()] == [
            (f"{GID}/branches/parcel/complete", {"result": {"tracking": "T-17"}}),
            (f"{GID}/branches/parcel/complete", {}),
            (f"{GID}/branches/odd%2Fname/complete", {"refused": "no courier goes there"}),
        ]
        with pytest.raises(ValueError, match="or refused"):
            await client.complete(GID, "parcel", 1, refused="no")
    async with scripted_nodes(each(problem(409, "not_open"))) as nodes, nodes.client() as client:
        with pytest.raises(Conflict) as caught:
            await client.complete(GID, "parcel")
        assert caught.value.code == "not_open"


async def test_saga_fields_are_parsed_from_the_response():
    step = {"branch": "w", "participant": "", "state": "running", "reason": None, "kind": "wait", "after": ["a", "b"]}
    step["waits_until"] = "2026-02-01T12:00:00.000Z"
    answer = transaction(
        None, protocol="saga", branches=[step], expires_at="2026-02-02T12:00:00.000Z", closing="cancelled"
    )
    async with scripted_nodes(each(http(202, answer))) as nodes, nodes.client() as client:
        txn = await client.abort(GID)
    assert (txn.decision, txn.closing, txn.protocol) == (None, "cancelled", "saga")
    branch = txn.branch("w")
    assert (branch.kind, branch.after, branch.state, branch.participant) == ("wait", ("a", "b"), "running", "")
    assert (txn.expires_at - branch.waits_until).days == 1


@pytest.mark.parametrize(
    ("decided_after_s", "decision", "expected"),
    [(590, "commit", ("commit", 590)), (601, "abort", ("abort", 601)), (DAY_S, "abort", (None, 610))],
)
def test_the_client_waits_for_the_timeout_that_the_node_chose_plus_its_patience(decided_after_s, decision, expected):
    ten_minutes_after_the_start = "2026-01-31T12:10:00.000Z"

    async def main():
        loop = asyncio.get_running_loop()
        decided_at_s = loop.time() + decided_after_s

        async def long_poll(_url, _method, _path, _data, _headers, timeout_s):
            left_s = decided_at_s - loop.time()
            await asyncio.sleep(min(left_s, timeout_s))
            undecided = transaction(None, expires_at=ten_minutes_after_the_start)
            body = transaction(decision) if left_s <= timeout_s else undecided
            return NodeResponse(status=200, body=body, retry_after_s=None, leader=None)

        plan = Saga()
        plan.wait(590)
        plan.step("stock")
        async with Client(["http://127.0.0.1:1"], patience_s=10) as client:
            client._sender.send = long_poll
            txn, took_s = await timed(client.submit(plan))
        assert (txn.decision, round(took_s)) == expected

    virtually(main())
