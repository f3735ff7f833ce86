"""Application-managed transactions that name their participants when they begin: two calls and two log rounds."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from outlast import Client
from outlast.coordinator.client import InvalidRequest, OutcomeUnknown
from outlast.coordinator.config import Compatibility
from outlast.coordinator.leader import requests
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.levels import NAMED_PARTICIPANTS
from outlast.coordinator.protocol.entries import Decided, Opened, Sealed
from tests.support.logs import Replicas
from tests.support.nodes import RunningNode, configs, expire, running
from tests.support.participants import ScriptedParticipant, hang, honest, on, refusing
from tests.support.waiting import eventually

BOTH = ["stock", "money"]


class Database:
    """A source of branches that does no work."""

    connection = None

    async def outlast_begin(self, gid, branch):
        return self

    async def prepare(self):
        pass

    async def close(self):
        pass


@pytest.fixture
async def shop(node, null, scripted):
    await node.register("stock", null.url)
    await node.register("money", scripted.url)
    return node


@pytest.fixture
def patient(monkeypatch):
    """The seal waits for the decision, however slow the machine is."""
    monkeypatch.setattr(requests, "SEALED_WITHIN_S", 60.0)


async def begin(node, key=None, **body):
    headers = {} if key is None else {"Idempotency-Key": key}
    reply = await node.call("POST", "/v1/transactions/begin", {"participants": BOTH, **body}, headers=headers)
    assert reply.status == 200, reply.raw
    return reply.json


async def commit(node, gid, *names, **body):
    return await node.call("POST", f"/v1/transactions/{gid}/commit", {"branches": list(names), **body})


async def run_block(client, *used, participants=BOTH):
    async with client.transaction(participants=participants) as tx:
        for name in used:
            async with tx.enlist(name, Database()):
                pass
    return tx.result


@pytest.mark.usefixtures("patient")
async def test_a_transaction_takes_two_calls_and_two_log_rounds(shop, monkeypatch):
    commands, paths = [], []
    applied = shop.node.ledger.on_applied

    def record(results):
        commands.append([type(each.entry) for each in results if hasattr(each.entry, "gid")])
        applied(results)

    monkeypatch.setattr(shop.node.ledger, "on_applied", record)
    async with Client([shop.url]) as client:
        send = client._sender.send
        monkeypatch.setattr(client._sender, "send", lambda *asked: paths.append(asked[2]) or send(*asked))
        txn = await run_block(client, *BOTH)
    assert txn.committed
    assert [branch.name for branch in txn.branches] == BOTH
    assert paths == ["/v1/transactions/begin", f"/v1/transactions/{txn.gid}/commit"]
    assert [kinds for kinds in commands if kinds][:2] == [[Opened], [Sealed, Decided]]


async def test_waiting_for_the_end_takes_no_further_log_round(shop, scripted, monkeypatch):
    monkeypatch.setattr(shop.node.driver.group_commit, "propose_some_time", lambda *_: None)
    gid = (await begin(shop))["gid"]
    reply = await commit(shop, gid, *BOTH, wait="ended")
    assert (reply.status, reply.json["state"]) == (200, "committed")
    assert scripted.calls() == ["prepare", "commit"]
    assert shop.node.ledger.get(gid).ended_at is None


async def test_the_end_is_not_reported_before_every_participant_has_committed(shop, scripted):
    scripted.rule = on("commit", hang)
    gid = (await begin(shop))["gid"]
    body = {"branches": BOTH, "wait": "ended"}
    reply = await shop.call("POST", f"/v1/transactions/{gid}/commit", body, headers={"Outlast-Wait-Ms": "100"})
    assert (reply.status, reply.json["ended_at"]) == (202, None)


@pytest.mark.parametrize("used", [["stock"], []])
async def test_an_unused_participant_gets_no_message(shop, scripted, used):
    scripted.rule = hang
    async with Client([shop.url]) as client:
        txn = await run_block(client, *used)
        txn = await client.get(txn.gid, wait="ended")
    assert (txn.state, [branch.name for branch in txn.branches]) == ("committed", used)
    assert scripted.calls() == []


async def test_a_block_can_enlist_participants_that_it_did_not_name(shop, scripted):
    async with Client([shop.url]) as client:
        txn = await run_block(client, *BOTH, participants=["stock"])
    assert txn.committed
    assert {branch.name for branch in txn.branches} == set(BOTH)
    assert scripted.calls()[0] == "prepare"


async def test_an_overloaded_participant_is_left_out_instead_of_rejecting_the_transaction(shop, monkeypatch):
    monkeypatch.setattr(shop.node.driver.delivery, "keeps_up", lambda name: name != "money")
    txn = await begin(shop)
    assert txn["named"] == ["stock"]
    assert (await commit(shop, txn["gid"], *BOTH)).code == "branches_differ"
    assert (await commit(shop, txn["gid"], "stock")).json["decision"] == "commit"


async def test_a_named_branch_that_is_not_prepared_aborts_the_transaction(shop, scripted):
    scripted.rule = refusing("not_enlisted")
    reply = await commit(shop, (await begin(shop))["gid"], *BOTH, wait="ended")
    assert (reply.json["state"], reply.json["reason"]) == ("aborted", "money refused: not_enlisted")


async def test_an_abort_reaches_every_named_participant(shop, scripted):
    gid = (await begin(shop))["gid"]
    assert (await shop.call("DELETE", "/v1/participants/money")).code == "conflict"
    expire(shop, gid)
    await eventually(lambda: not shop.node.ledger.unfinished)
    assert scripted.calls(gid) == ["abort"]


@pytest.mark.parametrize("wait", ["none", "decided"])
async def test_the_seal_is_logged_before_any_answer_without_a_decision(shop, scripted, wait):
    scripted.rule = on("prepare", hang)
    gid = (await begin(shop))["gid"]
    body = {"branches": BOTH, "wait": wait}
    reply = await shop.call("POST", f"/v1/transactions/{gid}/commit", body, headers={"Outlast-Wait-Ms": "1"})
    assert reply.json["state"] == "preparing"
    assert not shop.node.ledger.get(gid).active


@pytest.mark.usefixtures("patient")
async def test_the_seal_is_logged_when_the_application_disconnects(shop, scripted):
    scripted.rule = on("prepare", hang)
    gid = (await begin(shop, timeout_s=100))["gid"]
    waiting = asyncio.create_task(shop.node.requests.seal(gid, tuple(BOTH), waits=True))
    await eventually(scripted.calls)
    waiting.cancel()
    await eventually(lambda: not shop.node.ledger.get(gid).active)
    assert shop.node.ledger.get(gid).decision is None


@pytest.mark.parametrize("error", [InvalidRequest, OutcomeUnknown])
async def test_the_client_enlists_at_nodes_that_do_not_know_the_fields(shop, monkeypatch, error):
    async with Client([shop.url]) as client:
        call = client._calls.call

        async def older_call(*arguments, **options):
            if "participants" in (options.get("body") or {}):
                raise error("the body has an unknown field", code="unknown_field")
            return await call(*arguments, **options)

        monkeypatch.setattr(client._calls, "call", older_call)
        assert (await run_block(client, "money")).committed


@pytest.mark.usefixtures("patient")
async def test_no_branch_is_enlisted_once_votes_were_requested(shop, scripted):
    scripted.rule = on("prepare", hang)
    gid = (await begin(shop, timeout_s=100))["gid"]
    waiting = asyncio.create_task(commit(shop, gid, "money"))
    await eventually(scripted.calls)
    assert shop.node.ledger.get(gid).active
    assert (await shop.call("POST", f"/v1/transactions/{gid}/branches", {"participant": "stock"})).code == "not_active"
    scripted.rule = honest
    scripted.cut()
    assert (await waiting).json["decision"] == "commit"


async def test_the_name_of_a_named_participant_is_reserved_for_its_branch(shop):
    gid = (await begin(shop))["gid"]
    reply = await shop.call("POST", f"/v1/transactions/{gid}/branches", {"participant": "stock", "branch": "money"})
    assert reply.code == "branch_taken"


async def test_a_retry_of_the_same_request_may_still_leave_a_participant_unused(shop):
    first, again = [await begin(shop, "k", opener="one") for _ in range(2)]
    assert first == again
    assert (await commit(shop, first["gid"], "stock")).json["decision"] == "commit"


@pytest.mark.parametrize("other", [{"opener": "two"}, {}, {"participants": []}])
async def test_two_applications_with_one_key_cannot_leave_out_each_others_branches(shop, other):
    gid = (await begin(shop, "k", opener="one"))["gid"]
    second = await begin(shop, "k", **other)
    assert (second["gid"], [branch["branch"] for branch in second["branches"]]) == (gid, BOTH)
    assert "named" not in second
    assert (await commit(shop, gid, "stock")).code == "branches_differ"


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({"participants": "stock"}, "invalid"),
        ({"participants": [1]}, "invalid"),
        ({"participants": ["a b"]}, "invalid"),
        ({"participants": ["nobody"]}, "unknown_participant"),
        ({"participants": [f"p{n}" for n in range(33)]}, "too_many_branches"),
        ({"participants": BOTH, "opener": "x" * 65}, "invalid"),
    ],
)
async def test_bad_names_begin_nothing(shop, body, code):
    reply = await shop.call("POST", "/v1/transactions/begin", body)
    assert (reply.status, reply.code) == (422, code)
    assert len(shop.node.ledger) == 0


async def test_the_client_rejects_a_string_and_reports_a_misspelled_name(shop):
    async with Client([shop.url]) as client:
        with pytest.raises(TypeError, match=r"such as \['stock'\]"):
            client.transaction(participants="stock")
        with pytest.raises(InvalidRequest, match="stok"):
            await run_block(client, participants=["stok"])


async def test_a_cluster_of_an_older_level_lets_the_application_enlist(null):
    config = replace(configs()[0], compatibility=Compatibility(highest_level=NAMED_PARTICIPANTS - 1))
    async with running(config) as node, Client([node.url]) as client:
        for name in BOTH:
            await node.register(name, null.url)
        assert "named" not in await begin(node)
        assert (await run_block(client, "money")).committed


async def test_named_participants_survive_a_snapshot(shop):
    gid = (await begin(shop, opener="one"))["gid"]
    copy = Ledger(shop.node.ledger.cluster)
    copy.restore(shop.node.ledger.snapshot()())()
    assert (copy.get(gid).named, copy.get(gid).opener) == (tuple(BOTH), "one")


@pytest.fixture
async def three() -> AsyncIterator[tuple[Replicas, list[RunningNode]]]:
    names = ("n1", "n2", "n3")
    replicas = Replicas(names)
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(running(config, replicas.logs[config.node], ready=False))
            for config in configs(names)
        ]
        replicas.lead("n1")
        await eventually(lambda: nodes[0].node.driver.leading)
        yield replicas, nodes


async def test_the_commit_succeeds_if_the_leader_changes_during_the_votes(three, null, scripted: ScriptedParticipant):
    replicas, nodes = three
    scripted.rule = on("prepare", hang)
    await nodes[0].register("stock", null.url)
    await nodes[0].register("money", scripted.url)
    gid = (await begin(nodes[1], timeout_s=60))["gid"]
    waiting = asyncio.create_task(commit(nodes[1], gid, *BOTH))
    await eventually(lambda: scripted.calls(gid))
    replicas.lead("n3")
    await eventually(lambda: nodes[2].node.driver.leading)
    scripted.rule = honest
    scripted.cut()
    reply = await waiting
    assert (reply.status, reply.json["decision"]) == (200, "commit")


@pytest.mark.parametrize(
    ("query", "count"), [("participant=stock", 1), ("text=stock", 1), ("key=k", 1), ("key=k&heuristic=true", 0)]
)
async def test_listings_filter_a_transaction_that_has_only_named_its_participants(shop, query, count):
    await begin(shop, "k")
    assert len((await shop.call("GET", f"/v1/transactions?{query}")).json["transactions"]) == count
