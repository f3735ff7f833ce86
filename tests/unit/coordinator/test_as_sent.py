"""Payloads and results arrive unchanged, and a retried request is recognized as the same request."""

from decimal import Decimal
from typing import Any

import pytest

from outlast.cluster.replication.memory_log import MemoryLog
from outlast.coordinator.client import Branch, Client
from outlast.coordinator.levels import ANY_ORDER
from outlast.coordinator.protocol.transaction import Transaction
from outlast.coordinator.reading.json_text import ExactFloat, json_utf8, json_value
from outlast.coordinator.wire import batch_to_bytes
from outlast.participants.server import Participant
from tests.support.logs import Replicas
from tests.support.nodes import RunningNode, configs, running
from tests.support.participants import Heard, ScriptedParticipant, honest, http
from tests.support.waiting import eventually

PAYLOAD = '{"amount":12345678901234567.89,"rates":[0.12345678901234567890,19.9],"to":"Grüße \U0001f375"}'


def echo(heard: Heard) -> bytes:
    """Votes yes, and returns what it was asked to do."""
    if "payload" not in heard.body:
        return honest(heard)
    answers = [{"status": 200, "vote": "prepared", "result": item["payload"]} for item in heard.items]
    if heard.call != "batch":
        return http(200, json_utf8(answers[0]))
    content_type, raw = batch_to_bytes(answers)
    return http(200, raw, headers={"Content-Type": content_type})


@pytest.mark.parametrize("batch", [False, True])
@pytest.mark.parametrize("payload", [PAYLOAD, '{"amount":19.9,"to":"Grüße"}'])
async def test_payloads_and_results_arrive_as_they_were_sent(
    node: RunningNode, scripted: ScriptedParticipant, payload: str, batch: bool
) -> None:
    scripted.rule = echo
    await node.register("echo", scripted.url, batch=batch)
    raw = f'{{"branches":[{{"participant":"echo","payload":{payload}}}],"wait":"ended"}}'.encode()
    reply = await node.call("POST", "/v1/transactions", raw=raw)
    heard = next(item["payload"] for each in scripted.heard for item in each.items if "payload" in item)
    assert json_utf8(heard).decode() == payload
    for shown in (reply, await node.call("GET", f"/v1/transactions/{reply.json['gid']}")):
        assert json_utf8(json_value(shown.raw)["branches"][0]["result"]).decode() == payload


async def test_forwarding_preserves_every_digit(scripted: ScriptedParticipant) -> None:
    scripted.rule = echo
    names = ("n1", "n2", "n3")
    replicas, (first, second, _third) = Replicas(names), configs(names)
    async with (
        running(first, replicas.logs["n1"], ready=False) as leader,
        running(second, replicas.logs["n2"], ready=False) as follower,
    ):
        replicas.lead("n1")
        await eventually(lambda: leader.node.driver.leading)
        await follower.register("echo", scripted.url)
        async with Client([follower.url]) as client:
            txn = await client.submit([Branch("echo", json_value(PAYLOAD))])
            shown = await client.get(txn.gid)
    for result in (txn.branch("echo").result, shown.branch("echo").result):
        assert json_utf8(result).decode() == PAYLOAD
        assert isinstance(result["amount"], ExactFloat)
        assert Decimal(str(result["amount"])) == Decimal("12345678901234567.89")


async def test_payload_size_is_measured_in_utf_8_bytes(node: RunningNode, null: Participant) -> None:
    await node.register("stock", null.url, batch=True)
    most = node.node.config.limits.max_payload_bytes
    for text, status in (("ü" * (most // 2 - 1), 200), ("\U0001f375" * (most // 4), 413)):
        raw = f'{{"branches":[{{"participant":"stock","payload":"{text}"}}]}}'.encode()
        reply = await node.call("POST", "/v1/transactions", raw=raw)
        assert reply.status == status
    assert f"is {most + 2} bytes, but the limit is {most}" in reply.json["detail"]


# ------------------------------------------------------------------------------------------------ requests again

RELEASED = {
    "bb634475506172926e269987c21dcbc5": b"""
        {"branches":[{"participant":"stock","payload":{"sku":"tea","quantity":1}}]}""",
    "98bf126306513cbaa49dfcc2f3e01a39": b"""
        {"branches":[{"participant":"stock","branch":"a","payload":
        {"price":19.90,"rate":1e2,"tiny":1e-7,"large":1e16,"whole":123456789012345678901234567890}}],"timeout_s":5}""",
    "d05dd5ab7f7db3e6f401a7c469b5c222": rb"""
        {"branches":[{"participant":"stock","payload":{"amount":1234567890123.123456789}},
        {"participant":"money","payload":"Gr\u00fc\u00dfe \ud83c\udf75 \ud800"}],"wait":"ended"}""",
    "0da23a2e910f1ee1acbaa91e9ecb23a1": b"""
        {"branches":[{"participant":"stock"}]}""",
}
"""Requests, by the hash that version 0.1.0 stores of each."""


@pytest.fixture
async def old_shop(null: Participant) -> Any:
    """A node whose cluster works at the level of released software."""
    log = MemoryLog("n1", understands=ANY_ORDER - 1)
    async with running(log=log) as node:
        await node.register("stock", null.url)
        await node.register("money", null.url)
        yield node, log


def held(node: RunningNode, key: str) -> Transaction:
    txn = node.node.ledger.holder(key)
    assert txn is not None
    return txn


async def submit(node: RunningNode, raw: bytes, key: str) -> Any:
    return await node.call("POST", "/v1/transactions", raw=raw, headers={"Idempotency-Key": key})


async def test_a_retry_across_the_upgrade_finds_its_transaction(old_shop: tuple[RunningNode, MemoryLog]) -> None:
    """Released nodes compare with what a new leader stores, and a new one with what they have stored."""
    node, log = old_shop
    before = {}
    for stored, raw in RELEASED.items():
        before[stored] = (await submit(node, raw, stored)).json["gid"]
        holder = held(node, stored)
        assert holder.body_hash is not None
        assert holder.body_hash.hex() == stored
    log._understands = ANY_ORDER
    await eventually(lambda: node.node.ledger.level == ANY_ORDER)
    for stored, raw in RELEASED.items():
        again = await submit(node, raw, stored)
        assert (again.status, again.json["gid"]) == (200, before[stored])
        other = await submit(node, b'{"branches":[{"participant":"money"}]}', stored)
        assert (other.status, other.code) == (422, "idempotency_key_reused")


async def test_the_same_object_in_another_order_is_the_same_request(node: RunningNode, null: Participant) -> None:
    await node.register("stock", null.url)
    first, again, text, other = (
        b'{"branches":[{"participant":"stock","payload":%s}]}' % payload
        for payload in (
            b'{"sku":"tea","price":{"amount":19.90,"of":"\xc3\xbc"}}',
            b'{"price": {"of": "\\u00fc", "amount": 19.9}, "sku": "tea"}',
            b'"{\\"sku\\":\\"tea\\",\\"price\\":{\\"amount\\":19.9,\\"of\\":\\"\\\\u00fc\\"}}"',
            b'{"sku":"tea","price":{"amount":19.91,"of":"\xc3\xbc"}}',
        )
    )
    gid = (await submit(node, first, "k")).json["gid"]
    assert (await submit(node, again, "k")).json["gid"] == gid
    for each in (text, other):
        assert (await submit(node, each, "k")).code == "idempotency_key_reused"


# ------------------------------------------------------------------------------------------------ given twice


@pytest.mark.parametrize(
    ("path", "body", "named"),
    [
        ("/v1/transactions", b'{"branches":[{"participant":"p"}],"branches":[{"participant":"q"}]}', "'branches'"),
        ("/v1/transactions", b'{"branches":[{"participant":"p","payload":{"cents":1,"cents":100}}]}', "'cents'"),
        ("/v1/transactions/begin", b'{"timeout_s":1,"timeout_s":100}', "'timeout_s'"),
        ("/v1/transactions/test-1-1/resolve", b'{"branch":"a","outcome":"abort","outcome":"commit"}', "'outcome'"),
    ],
)
async def test_a_field_that_is_given_twice_is_refused(node: RunningNode, path: str, body: bytes, named: str) -> None:
    reply = await node.call("POST", path, raw=body)
    assert (reply.status, reply.code) == (400, "malformed")
    assert f"the field {named} is given twice" in reply.json["detail"]


async def test_a_duplicate_key_header_or_query_parameter_is_refused(node: RunningNode) -> None:
    headers: Any = [("Idempotency-Key", "a"), ("Idempotency-Key", "b")]
    async with node.session.post(f"{node.url}/v1/transactions/begin", data=b"{}", headers=headers) as response:
        assert response.status == 400
        assert "Idempotency-Key is given twice" in await response.text()
    for path in ("/v1/transactions?limit=1&limit=2", "/v1/transactions/test-1-1?wait=none&wait=ended"):
        reply = await node.call("GET", path)
        assert (reply.status, reply.code) == (400, "malformed")
