"""A rejection is definite only if no earlier attempt can have taken effect, in both clients and on the command line."""

import asyncio
from types import SimpleNamespace

import pytest

from outlast.cluster import http_client
from outlast.cluster.http_client import ApiResponse, Caller, Unreachable
from outlast.coordinator.client import (
    Branch,
    Conflict,
    Forgotten,
    InvalidRequest,
    KeyReused,
    NotAllowed,
    NotFound,
    OutcomeUnknown,
    SyncClient,
)
from tests.support.scripted_nodes import GID, each, problem, scripted_nodes

UNKNOWN, NOT_DONE = problem(503, "unknown"), problem(503, "no_leader")
REFUSALS = [
    (401, "forbidden", NotAllowed),
    (403, "forbidden", NotAllowed),
    (404, "not_found", NotFound),
    (410, "forgotten", Forgotten),
    (413, "too_large", InvalidRequest),
    (422, "unknown_participant", InvalidRequest),
]
CONCLUSIVE = [(409, "not_active", Conflict), (422, "idempotency_key_reused", KeyReused)]


@pytest.mark.parametrize(("status", "code"), [refusal[:2] for refusal in REFUSALS])
async def test_refusal_after_an_unknown_try_is_an_unknown_outcome(status, code):
    async with scripted_nodes(each(UNKNOWN), each(problem(status, code))) as nodes:
        async with nodes.client() as client:
            with pytest.raises(OutcomeUnknown, match="may have taken effect") as raised:
                await client.submit([Branch("stock")], key="order-1")
        assert (raised.value.key, raised.value.status, raised.value.code) == ("order-1", status, code)
        async with nodes.client() as client:
            with pytest.raises(OutcomeUnknown) as raised:
                await client.commit(GID, ["stock"])
        assert raised.value.gid == GID
        async with Caller([server.url for server in nodes.servers]) as caller:
            with pytest.raises(Unreachable, match="may have taken effect"):
                await caller.anywhere("POST", "/v1/transactions", body={}, within_s=60)


@pytest.mark.parametrize(
    ("first", "status", "code", "error"),
    [*((NOT_DONE, *refusal) for refusal in REFUSALS), *((UNKNOWN, *refusal) for refusal in CONCLUSIVE)],
    ids=lambda value: "first" if isinstance(value, bytes) else None,
)
async def test_refusal_stays_definite_when_nothing_was_done(first, status, code, error):
    async with scripted_nodes(each(first), each(problem(status, code))) as nodes:
        async with nodes.client() as client:
            with pytest.raises(error):
                await client.submit([Branch("stock")])
        async with Caller([server.url for server in nodes.servers]) as caller:
            assert (await caller.anywhere("POST", "/v1/transactions", body={}, within_s=60)).status == status


async def test_refused_read_stays_definite():
    async with scripted_nodes(each(UNKNOWN), each(problem(401, "forbidden"))) as nodes:
        async with nodes.client() as client:
            with pytest.raises(NotAllowed):
                await client.get(GID)
        async with Caller([server.url for server in nodes.servers]) as caller:
            assert (await caller.anywhere("GET", "/v1/cluster", within_s=60)).status == 401


async def test_sync_client_reports_an_unknown_outcome_too():
    def submit(urls):
        with SyncClient(urls) as client:
            client.submit([Branch("stock")])

    async with scripted_nodes(each(UNKNOWN), each(problem(401, "forbidden"))) as nodes:
        with pytest.raises(OutcomeUnknown):
            await asyncio.to_thread(submit, [server.url for server in nodes.servers])


async def test_overload_after_an_unknown_try_is_unknown_to_the_command():
    overloaded = problem(429, "too_many_in_flight", retry_after_s=600)
    async with (
        scripted_nodes(each(UNKNOWN), each(overloaded)) as nodes,
        Caller([server.url for server in nodes.servers]) as caller,
    ):
        with pytest.raises(Unreachable, match="may have taken effect"):
            await caller.anywhere("POST", "/v1/transactions", body={}, within_s=60)


@pytest.mark.parametrize("code", ["not_known_yet", "no_leader"])
async def test_command_starts_no_attempt_that_is_too_short_for_a_waiting_node(monkeypatch, code):
    now_s = 0

    async def respond_after_four_seconds(*_arguments, within_s, **_options):
        nonlocal now_s
        now_s += min(4, within_s)
        if within_s < 4:
            raise Unreachable("timed out")
        return ApiResponse(503, {"code": code})

    monkeypatch.setattr(http_client, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(Caller, "once", respond_after_four_seconds)
    async with scripted_nodes(each(NOT_DONE)) as nodes, Caller([nodes.servers[0].url]) as caller:
        answer = await caller.anywhere("POST", "/v1/transactions", body={}, within_s=10, try_s=10)
    assert (answer.code, now_s) == (code, 8)


async def test_command_tries_another_node_after_a_slow_rejection(monkeypatch):
    now_s = 0

    async def first_node_is_partitioned(_caller, _method, url, **_options):
        nonlocal now_s
        if url.startswith("http://n1"):
            now_s += 4
            return ApiResponse(503, {"code": "no_leader"})
        return ApiResponse(200, {})

    monkeypatch.setattr(http_client, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(Caller, "once", first_node_is_partitioned)
    async with Caller(["http://n1", "http://n2"]) as caller:
        answer = await caller.anywhere("POST", "/v1/transactions", body={}, within_s=5)
    assert answer.status == 200


async def test_an_unknown_outcome_does_not_also_say_that_nothing_was_done():
    refusal = problem(403, "forbidden", detail="the token lacks a role; nothing was done")
    async with scripted_nodes(each(UNKNOWN), each(refusal)) as nodes, nodes.client() as client:
        with pytest.raises(OutcomeUnknown, match="the token lacks a role; the request's outcome is unknown"):
            await client.submit([Branch("stock")], key="order-1")
