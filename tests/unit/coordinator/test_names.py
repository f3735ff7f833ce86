"""Participant and branch names: common styles are accepted, and invalid names are rejected with the reason."""

import asyncio
import re
from dataclasses import replace
from typing import Any
from urllib.parse import quote

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.cluster.certificates import Authority, CertificateKind, CertificateTrouble, Wanted
from outlast.cluster.replication.memory_log import MemoryLog
from outlast.coordinator.client import Branch, Client
from outlast.coordinator.levels import NEWEST, OLDEST, WIDE_NAMES, level_of_name
from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.reading.names import MAX_NAME, fault_of, valid_name, valid_participant
from outlast.participants.mariadb import names as mariadb_names
from outlast.participants.postgres import names as postgres_names
from outlast.participants.records.branch_tables import Records
from outlast.participants.rules.branch import BranchRecord as Resource
from outlast.participants.rules.branch import State
from outlast.participants.server import Participant
from tests.support.nodes import RunningNode, configs, running
from tests.support.participants import ScriptedParticipant, http
from tests.support.waiting import eventually

GOOD = ["inventory", "a", "n1", "a-b", "order_service", "orderService", "billing.eu", "a__b", "a..b-_9", "x" * MAX_NAME]
BAD = {
    "Inventory": "it begins with a capital letter",
    "inventory ": "it ends with a space",
    " inventory": "it begins with a space",
    "my stock": "it contains a space",
    "1st": "it begins with a digit",
    "_stock": "it begins with '_'",
    "stock-": "it ends with '-'",
    "billing.": "it ends with '.'",
    "lager-süd": "it contains 'ü'",
    "größe": "it contains 'ö'",
    "stock/eu": "it contains '/'",
    "stock\n": "it ends with a line break",
    "a\tb": "it contains a tab",
    "": "it is empty",
}
LONG = "x" * (MAX_NAME + 1)


@pytest.mark.parametrize("name", GOOD)
def test_common_name_styles_are_valid(name: str) -> None:
    assert fault_of(name) is None
    assert valid_participant(name)


@pytest.mark.parametrize("name", BAD)
def test_an_invalid_name_is_quoted_with_the_reason(name: str) -> None:
    assert str(fault_of(name)).startswith(f"{name!r}: {BAD[name]}; a name must begin with a lowercase letter")


def test_a_name_that_is_too_long_is_quoted_in_part() -> None:
    assert str(fault_of(LONG)).startswith(f"{'x' * MAX_NAME!r}...: it has 65 characters, but the maximum is 64; ")
    assert len(str(fault_of("x" * 10**6))) < 300


@pytest.mark.parametrize("name", ["a", "shop", "n1", "a-b", "a1-2b", "x" * MAX_NAME])
def test_valid_node_and_cluster_names(name: str) -> None:
    assert valid_name(name)
    assert level_of_name(name) == OLDEST


@pytest.mark.parametrize("name", ["", "1a", "-a", "a-", "A", "a_b", "a b", "aB", "a.b", "é", "a\n", LONG])
def test_invalid_node_and_cluster_names(name: str) -> None:
    assert not valid_name(name)


@given(st.text(alphabet="abzABZ019-_. ü/\n", max_size=MAX_NAME + 2))
def test_a_name_needs_no_quoting_anywhere(name: str) -> None:
    if fault_of(name) is not None:
        assert not valid_participant(name)
        assert not valid_name(name)
        return
    gid, database = Gid("shop", 1, 1), "shop"
    assert quote(name, safe="") == name, "in a URL"
    assert re.fullmatch(r"[\w.-]+", name, re.ASCII), "in a shell, in SQL, in metrics"
    called = postgres_names.transaction_name(str(gid), name)
    assert called.endswith(f":{name}")
    assert postgres_names.branch_of(called) == (str(gid), name)
    assert postgres_names.unfit(gid, name) is mariadb_names.unfit(gid, name) is None
    xid = mariadb_names.xid_of(str(gid), name, database=database, connection=5)
    assert xid.sql.endswith(f",'{name}'")
    assert mariadb_names.named(xid, database=database) == ((str(gid), name), 5)


# ------------------------------------------------------------------------------------------------ where names are taken


@pytest.fixture
async def shop(node: RunningNode, null: Participant) -> RunningNode:
    """A node with a participant of each kind of name."""
    for name in ("inventory", "order_service", "orderService", "billing.eu"):
        await node.register(name, null.url, batch=True)
    return node


def refused(reply: Any, status: int, code: str, *says: str) -> None:
    assert (reply.status, reply.code) == (status, code), reply.raw
    for words in says:
        assert words in reply.json["detail"], reply.raw


async def test_every_route_quotes_an_invalid_name_with_the_reason(shop: RunningNode) -> None:
    says = "'Inventory': it begins with a capital letter; a name must begin with a lowercase letter"
    spaced = "'inventory ': it ends with a space"
    gid = (await shop.call("POST", "/v1/transactions/begin", {})).json["gid"]
    transactions, one = "/v1/transactions", f"/v1/transactions/{gid}"
    for name, words in (("Inventory", says), ("inventory ", spaced)):
        path = f"/v1/participants/{quote(name)}"
        refused(await shop.call("PUT", path, {"url": "http://a"}), 422, "invalid_name", f"cannot be called {words}")
        for method in ("GET", "DELETE"):
            refused(await shop.call(method, path), 404, "not_found", f"no participant is called {words}")
        for field, branch in (
            ("participant", {"participant": name}),
            ("branch", {"participant": "inventory", "branch": name}),
        ):
            reply = await shop.call("POST", transactions, {"branches": [{"participant": "inventory"}, branch]})
            refused(reply, 422, "invalid", f"branches[1].{field} cannot be {words}")
            refused(await shop.call("POST", f"{one}/branches", branch), 422, "invalid", f"{field} cannot be {words}")
        refused(await shop.call("POST", f"{one}/commit", {"branches": [name]}), 422, "no_branches", words)
        by_hand = {"branch": name, "outcome": "abort"}
        refused(await shop.call("POST", f"{one}/resolve", by_hand), 422, "invalid", f"branch cannot be {words}")
    assert len(shop.node.ledger) == 1


async def test_an_unregistered_participant_is_named_in_the_error(shop: RunningNode) -> None:
    says = (
        "participant 'inventroy' is not registered, so the request was rejected. "
        "Register it with PUT /v1/participants/inventroy"
    )
    refused(await shop.submit("inventroy"), 422, "unknown_participant", says)
    refused(await shop.call("GET", "/v1/participants/inventroy"), 404, "not_found", "no participant 'inventroy' is")


async def test_a_transaction_commits_with_wide_names(shop: RunningNode) -> None:
    names = ["inventory", "order_service", "orderService", "billing.eu"]
    async with Client([shop.url]) as client:
        txn = await client.submit([*map(Branch, names), Branch("billing.eu", name="eu.1")], wait="ended")
        assert txn.committed
        assert [branch.name for branch in txn.branches] == [*names, "eu.1"]
        assert await client.outcome(txn.gid) == "commit"
        assert {each.name for each in await client.participants()} == set(names)
    for name in names:
        assert (await shop.call("GET", f"/v1/participants/{name}")).json["name"] == name
        assert f'participant="{name}"'.encode() in (await shop.call("GET", "/metrics")).raw
    assert (await shop.call("DELETE", "/v1/participants/billing.eu")).status == 204


# ------------------------------------------------------------------------------------------------ capital letters


async def test_participant_names_must_differ_in_more_than_case(node: RunningNode) -> None:
    where = {"url": "http://127.0.0.1:1"}
    await node.register("orderService", where["url"])
    reply = await node.call("PUT", "/v1/participants/orderservice", where)
    refused(reply, 422, "invalid_name", "'orderservice'", "'orderService' is registered", "only in case")
    await node.register("orderService", "http://127.0.0.1:2")  # it has moved
    assert (await node.call("DELETE", "/v1/participants/orderService")).status == 204
    await node.register("orderservice", where["url"])
    both = [node.call("PUT", f"/v1/participants/{name}", where) for name in ("billingEu", "billingEU", "billingeu")]
    assert sorted([reply.status for reply in await asyncio.gather(*both)]) == [200, 422, 422], "the log decides"


async def test_branch_names_must_differ_in_more_than_case(shop: RunningNode) -> None:
    branches = [{"participant": "inventory", "branch": name} for name in ("teaPot", "teapot")]
    reply = await shop.call("POST", "/v1/transactions", {"branches": branches})
    refused(reply, 422, "duplicate_branch", "'teaPot' and 'teapot', which differ only in case")
    gid = (await shop.call("POST", "/v1/transactions/begin", {})).json["gid"]
    first, second = [await shop.call("POST", f"/v1/transactions/{gid}/branches", branch) for branch in branches]
    assert first.status == 200
    refused(second, 409, "branch_taken", "a branch 'teaPot'", "only in case; teapot was not enlisted")
    assert (await shop.call("POST", f"/v1/transactions/{gid}/branches", branches[0])).status == 200, "again is the same"


def test_stored_records_are_case_sensitive() -> None:
    records, gid = Records(apsw.Connection(":memory:")), Gid("shop", 1, 1)
    records.create()
    for name, state in (("teaPot", State.PREPARED), ("teapot", State.ABORTED)):
        records.insert(gid, name, Resource(state=state), epoch=1, at=1.0)
    found = [records.load(gid, name) for name in ("teaPot", "teapot", "TEAPOT")]
    assert [each and each.branch.state for each in found] == [State.PREPARED, State.ABORTED, None]


# ------------------------------------------------------------------------------------------------ levels

HELD = WIDE_NAMES - 1


async def test_wide_names_are_refused_until_every_node_understands_them(null: Participant) -> None:
    log = MemoryLog("n1", understands=HELD)
    async with running(log=log) as node:
        await node.register("stock", null.url)
        gid = (await node.call("POST", "/v1/transactions/begin", {})).json["gid"]
        wide = {"participant": "stock", "branch": "teaPot"}
        wanted = [
            ("PUT", "/v1/participants/order_service", {"url": null.url}, "order_service"),
            ("POST", "/v1/transactions", {"branches": [wide]}, "teaPot"),
            ("POST", f"/v1/transactions/{gid}/branches", wide, "teaPot"),
        ]
        for method, path, body, name in wanted:
            says = f"names like {name!r} need level {WIDE_NAMES}, and this cluster is at level {HELD}: n1 announces"
            refused(await node.call(method, path, body), 503, "not_before_upgrade", says)
        assert (await node.submit("stock")).json["decision"] == "commit", "all else goes on"
        assert (len(node.node.ledger), set(node.node.ledger.participants)) == (2, {"stock"})
        log._understands = NEWEST
        await eventually(lambda: node.node.ledger.level == NEWEST)
        for method, path, body, _name in wanted:
            assert (await node.call(method, path, body)).status == 200


async def test_a_backup_with_wide_names_needs_a_cluster_at_that_level(shop: RunningNode) -> None:
    gid = (await shop.submit("billing.eu", wait="ended")).json["gid"]
    copy = (await shop.call("GET", "/v1/backup")).raw
    log = MemoryLog("n1", understands=HELD)
    async with running(replace(configs()[0], generation=2), log) as anew:
        await eventually(lambda: anew.node.ledger.level == HELD)
        says = f"backups of level {NEWEST} need level {NEWEST}, and this cluster is at level {HELD}: n1 announces"
        refused(await anew.call("POST", "/v1/restore", raw=copy), 503, "not_before_upgrade", says, "nothing was done")
        assert anew.node.ledger.is_fresh
        log._understands = NEWEST
        await eventually(lambda: anew.node.ledger.level == NEWEST)
        reply = await anew.call("POST", "/v1/restore", raw=copy)
        assert reply.status == 200, reply.raw
        assert (await anew.show(gid))["branches"][0]["participant"] == "billing.eu"


@pytest.mark.slow
async def test_reconciling_a_branch_with_a_wide_name_waits_for_the_level(scripted: ScriptedParticipant) -> None:
    """The copy is older than the branch, and so may the level be that the cluster was restored to."""
    held = {"gid": "test-1-9", "branch": "teaPot", "state": "prepared", "prepared_at": 0}
    scripted.rule = lambda heard: http(
        200, {"state": "aborted"} if heard.call == "abort" else {"branches": [held], "total": 1, "known": True}
    )
    async with running(log=MemoryLog("n1", understands=HELD)) as node:
        await node.register("stock", scripted.url)
        copy = (await node.call("GET", "/v1/backup")).raw
    log = MemoryLog("n1", understands=HELD)
    async with running(replace(configs()[0], generation=2), log) as anew:
        await eventually(lambda: anew.node.ledger.level == HELD)
        assert (await anew.call("POST", "/v1/restore", raw=copy)).status == 200

        async def trouble() -> str:
            status = (await anew.call("GET", "/v1/reconciliation")).json
            return str(status.get("participants", {}).get("stock", {}).get("trouble"))

        async def told() -> bool:
            return f"'teaPot' of test-1-9, and such names need level {WIDE_NAMES}" in await trouble()

        await eventually(told)
        log._understands = NEWEST
        await eventually(lambda: any(heard.call == "abort" for heard in scripted.heard))


# ------------------------------------------------------------------------------------------------ certificates


def test_certificates_of_participants(tmp_path: Any) -> None:
    authority = Authority.make(tmp_path / "tls", "shop")
    wanted = [
        Wanted(kind=CertificateKind.PARTICIPANT, name=name, hosts=("stock.example.com",))
        for name in ("order_service", "billing.eu", "billing.us")
    ]
    files = [file.name for file in authority.issue(wanted)]
    assert files == ["participant-order_service.pem", "participant-billing.eu.pem", "participant-billing.us.pem"]
    with pytest.raises(CertificateTrouble, match="a participant cannot be called 'Inventory': it begins with a cap"):
        Wanted(kind=CertificateKind.PARTICIPANT, name="Inventory", hosts=("h",))
    for kind in (CertificateKind.NODE, CertificateKind.CLIENT):
        with pytest.raises(CertificateTrouble, match="'order_service' is not a valid name"):
            Wanted(kind=kind, name="order_service", hosts=("h",))
    alike = [Wanted(kind=CertificateKind.PARTICIPANT, name=name, hosts=("h",)) for name in ("teaPot", "teapot")]
    with pytest.raises(CertificateTrouble, match="must be unique, ignoring case"):
        authority.issue(alike)
