"""Commands must not report a failure for a request that may have taken effect."""

import json

import pytest

from outlast.cluster.http_client import ApiResponse, Caller, NotConnected, Unverified
from tests.support.participants import hang, saying


@pytest.mark.parametrize("status", [500, 502, 504])
async def test_a_proxy_error_leaves_the_outcome_of_a_submission_unknown(tx, scripted, status):
    scripted.rule = saying(b"<html>", status)
    got, said = await tx("submit", "--branch", "pay=1", url=scripted.url)
    assert (got, "retry with --key cli-" in said) == (3, True)
    assert (await tx("list", url=scripted.url))[0] == 1, "a listing has no outcome"


async def test_a_proxy_error_leaves_an_abort_unanswered_and_does_not_stop_the_others(tx, scripted):
    scripted.rule = saying(b"<html>", 502)
    gids = [f"test-1-{number}" for number in range(20)]
    status, said = await tx("abort", *gids, "--json", url=scripted.url)
    assert (status, json.loads(said)["unanswered"]) == (3, gids)
    assert len(scripted.heard) == len(gids)


@pytest.mark.parametrize("failure", [NotConnected("down"), Unverified("expired"), ApiResponse(401, {})], ids=repr)
async def test_a_polling_error_names_the_transaction_that_has_started(tx, node, scripted, monkeypatch, failure):
    scripted.rule = hang
    await node.register("pay", scripted.url)
    anywhere = Caller.anywhere

    async def failing_polls(caller, method, path, **options):
        if method == "POST":
            return await anywhere(caller, method, path, **options)
        if isinstance(failure, Exception):
            raise failure
        return failure

    monkeypatch.setattr(Caller, "anywhere", failing_polls)
    status, said = await tx("submit", "--protocol", "saga", "--branch", "pay=1", "--key", "order")
    (txn,) = (await node.call("GET", "/v1/transactions")).json["transactions"]
    assert status == 3
    assert f"`outlast tx show {txn['gid']}`, or retry with --key order" in said
