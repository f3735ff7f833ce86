"""The OpenAPI documents describe exactly the routes that are served, and responses match them."""

import copy
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import aiohttp
import pytest
from openapi_spec_validator import validate
from openapi_spec_validator.validation.exceptions import OpenAPIValidationError

from outlast.coordinator.config import Limits
from outlast.coordinator.errors import OutlastError
from outlast.coordinator.http.exchange import KEY_HEADER, problem
from outlast.coordinator.http.parsing.requests import idempotency_key, resolution
from outlast.coordinator.http.routes.transactions import WAIT_HEADER
from outlast.coordinator.reading.json_text import Malformed
from outlast.coordinator.reading.names import valid_participant
from outlast.coordinator.wire import BRANCH_HEADER, IN_DOUBT_HEADER, request_from_wire
from outlast.participants.server.problems import UNAVAILABLE
from outlast.participants.server.routes import METHODS
from tests.support.schemas import Described
from tests.unit.coordinator.http.specification import DOCS, NODE

PARTICIPANT = Described(DOCS / "openapi-participant.json")


def check(document: Described, method: str, path: str, reply: Any) -> None:
    """An answer is one that the document knows."""
    status, content_type, value = reply
    schema = document.schema_of(method, path, status, content_type)
    if schema is None:
        assert value is None
        return
    assert document.complaints(value, schema) == [], (method, path)


async def test_every_route_of_a_node_is_described(node):
    """A route that is missing belongs into `paths` of docs/openapi.json, with its answers."""
    api = node.node.api
    assert {(route.method, route.path) for route in (*api.routes(), *api.streams())} == NODE.routes()


def test_every_route_of_a_participant_is_described():
    assert {(method, path) for path, method in METHODS.items()} == PARTICIPANT.routes()


def headers(document: Described) -> dict[tuple[str, str, str], dict[str, Any]]:
    """Schemas of the headers that can be sent, by method, path and name."""
    return {
        (method.upper(), path, each["name"]): each["schema"]
        for path, methods in document.document["paths"].items()
        for method, operation in methods.items()
        for each in operation.get("parameters", ())
        if each["in"] == "header"
    }


def taken(attempt: Callable[[], object]) -> bool:
    try:
        attempt()
    except OutlastError, Malformed:
        return False
    return True


def test_the_limits_described_are_those_of_the_code():
    keys = [schema for (*_, name), schema in headers(NODE).items() if name == KEY_HEADER]
    assert len(keys) == 2
    schemas, messages = (each.document["components"]["schemas"] for each in (NODE, PARTICIPANT))
    note = schemas["Resolution"]["properties"]["note"]
    name = schemas["Submission"]["properties"]["branches"]["items"]["properties"]["participant"]
    message = {"gid": "shop-1-1", "epoch": 1}
    limits: list[tuple[dict[str, Any], Callable[[str], bool]]] = [
        *((key, lambda text: taken(lambda: idempotency_key(text, Limits()))) for key in keys),
        (note, lambda text: taken(lambda: resolution({"branch": "b", "outcome": "commit", "note": text}))),
        (name, valid_participant),
        *(
            (messages[kind]["properties"]["branch"], partial(_is_branch, call, message))
            for kind, call in (
                ("Prepare", "prepare"),
                ("Decision", "abort"),
                ("Do", "do"),
                ("Undo", "undo"),
                ("Halt", "halt"),
            )
        ),
    ]
    for schema, takes in limits:
        lengths = range(600)
        described = [length for length in lengths if not NODE.complaints("a" * length, schema)]
        assert described == [length for length in lengths if takes("a" * length)], schema


def _is_branch(call: str, message: dict[str, Any], text: str) -> bool:
    return taken(lambda: request_from_wire(call, {**message, "branch": text}))


def test_the_request_headers_of_nodes_are_described():
    assert {name for *_, name in headers(NODE)} == {KEY_HEADER, WAIT_HEADER, IN_DOUBT_HEADER, BRANCH_HEADER}
    waits = {(method, path) for method, path, name in headers(NODE) if name == WAIT_HEADER}
    assert waits == {
        ("POST", "/v1/transactions"),
        ("GET", "/v1/transactions/{gid}"),
        ("POST", "/v1/transactions/{gid}/commit"),
        ("POST", "/v1/transactions/{gid}/abort"),
    }, "those that wait for something of the transaction's"


def test_retry_after_is_sent_as_described():
    participant = UNAVAILABLE.reply()
    node = problem(503, "", "", code="unknown", retry_after_s=0.2)
    for document, response in ((NODE, node), (PARTICIPANT, participant)):
        ((name, described),) = document.document["components"]["responses"]["Problem"]["headers"].items()
        assert document.complaints(int(response.headers[name]), described["schema"]) == []


def with_nulls(document: Described, value: Any, schema: dict[str, Any]) -> Any:
    """The same request, written by a library that writes null for every field that is not set."""
    schema = document.resolved(schema)
    if isinstance(value, list):
        return [with_nulls(document, each, schema.get("items", {})) for each in value]
    if not isinstance(value, dict):
        return value
    known = schema.get("properties", {})
    return dict.fromkeys(known.keys() - set(schema.get("required", ()))) | {
        name: with_nulls(document, each, known.get(name, {})) for name, each in value.items()
    }


def asked(document: Described, method: str, path: str, body: Any, status: int) -> Any:
    """The request's body with nulls, as the document allows it."""
    described = document.document["paths"][path][method.lower()].get("requestBody", {"content": {}})
    schema = described["content"].get("application/json", {"schema": {}})["schema"]
    full = with_nulls(document, body, schema)
    assert status in (400, 422) or path == "/batch" or document.complaints(full, schema) == []
    return full


CALLS: list[tuple[str, str, str, Any, int]] = [
    ("PUT", "/v1/participants/{name}", "/v1/participants/spare", {"url": "http://127.0.0.1:1"}, 200),
    ("GET", "/v1/participants/{name}", "/v1/participants/spare", None, 200),
    ("GET", "/v1/participants/{name}", "/v1/participants/none", None, 404),
    ("GET", "/v1/participants", "/v1/participants", None, 200),
    ("DELETE", "/v1/participants/{name}", "/v1/participants/spare", None, 204),
    (
        "POST", "/v1/transactions", "/v1/transactions",
        {"protocol": "saga", "branches": [{"kind": "wait", "for_s": 60}, {"participant": "null"}], "wait": "none"}, 200,
    ),
    (
        "POST", "/v1/transactions/{gid}/branches/{branch}/address", "/v1/transactions/{gid}/branches/null/address",
        {"valid_s": 60}, 200,
    ),
    (
        "GET", "/v1/transactions/{gid}/branches/{branch}/address", "/v1/transactions/{gid}/branches/null/address",
        None, 200,
    ),
    ("POST", "/v1/transactions", "/v1/transactions", {"branches": [{"participant": "null"}], "wait": "ended"}, 200),
    ("POST", "/v1/transactions", "/v1/transactions", {"branches": [{"participant": "null"}], "wait": "none"}, 200),
    ("POST", "/v1/transactions", "/v1/transactions", {"branches": []}, 422),
    (
        "POST", "/v1/transactions", "/v1/transactions",
        {"protocol": "saga", "branches": [{"participant": "null"}, {"kind": "wait", "for_s": 0.001}]}, 200,
    ),
    ("GET", "/v1/transactions", "/v1/transactions?limit=2", None, 200),
    ("GET", "/v1/transactions/{gid}", "/v1/transactions/{gid}?wait=ended", None, 200),
    ("GET", "/v1/transactions/{gid}/timings", "/v1/transactions/{gid}/timings", None, 200),
    ("GET", "/v1/outcomes/{gid}", "/v1/outcomes/{gid}", None, 200),
    ("POST", "/v1/transactions/begin", "/v1/transactions/begin", {"timeout_s": 30}, 200),
    ("POST", "/v1/transactions/{gid}/branches", "/v1/transactions/{gid}/branches", {"participant": "null"}, 200),
    ("GET", "/v1/transactions/{gid}", "/v1/transactions/{gid}", None, 200),
    ("POST", "/v1/transactions/{gid}/commit", "/v1/transactions/{gid}/commit", {"branches": ["null"]}, 200),
    ("POST", "/v1/transactions/{gid}/abort", "/v1/transactions/{gid}/abort", None, 200),
    (
        "POST", "/v1/transactions/{gid}/resolve", "/v1/transactions/{gid}/resolve",
        {"branch": "null", "outcome": "abort"}, 409,
    ),
    (
        "POST", "/v1/transactions/{gid}/branches/{branch}/complete", "/v1/transactions/{gid}/branches/null/complete",
        {"result": 1}, 409,
    ),
    ("POST", "/v1/transactions/{gid}/acknowledge", "/v1/transactions/{gid}/acknowledge", None, 409),
    ("GET", "/v1/flows/{key}", "/v1/flows/1700", None, 200),
    ("GET", "/v1/cluster", "/v1/cluster", None, 200),
    ("GET", "/v1/members", "/v1/members", None, 200),
    ("PUT", "/v1/members/{node}", "/v1/members/n1", None, 200),
    ("PUT", "/v1/members/{node}", "/v1/members/n2", None, 404),
    ("DELETE", "/v1/members/{node}", "/v1/members/n1", None, 409),
    ("POST", "/v1/members/{node}/rejoin", "/v1/members/n1/rejoin", None, 200),
    ("GET", "/v1/backup", "/v1/backup", None, 200),
    ("POST", "/v1/restore", "/v1/restore", {"no": "copy"}, 409),
    ("GET", "/v1/reconciliation", "/v1/reconciliation", None, 200),
    ("PUT", "/v1/reconciliation", "/v1/reconciliation", {"without": "null"}, 409),
    ("GET", "/v1/transactions", "/v1/transactions?key=none", None, 200),
    ("GET", "/v1/credentials", "/v1/credentials", None, 200),
    ("GET", "/v1/probes", "/v1/probes", None, 200),
    ("GET", "/v1/overview", "/v1/overview", None, 200),
    ("POST", "/v1/nodes/{node}/kill", "/v1/nodes/n1/kill", None, 403),
    ("GET", "/", "/", None, 200),
    ("GET", "/page/{file}", "/page/page.css", None, 200),
    ("GET", "/page/{file}", "/page/icon.svg", None, 200),
    ("GET", "/healthz", "/healthz", None, 200),
    ("GET", "/readyz", "/readyz", None, 200),
    ("GET", "/metrics", "/metrics", None, 200),
]  # fmt: skip
"""Method, path as it is described, path, body, status. {gid} is the last transaction's."""


async def test_a_node_answers_as_described(node, null):
    await node.register("null", null.url, batch=True)
    gid = ""
    for method, path, target, body, status in CALLS:
        full = body and asked(NODE, method, path, body, status)
        reply = await node.call(method, target.replace("{gid}", gid), full)
        assert reply.status == status, (method, target, reply.raw[:300])
        text = None if "json" in reply.headers.get("Content-Type", "") else reply.raw.decode(errors="replace")
        value = reply.json if reply.raw and text is None else text
        if reply.status != 204:
            check(NODE, method, path, (reply.status, reply.headers["Content-Type"], value))
        if isinstance(value, dict) and "gid" in value:
            gid = value["gid"]
    tried = {(method, path) for method, path, *_ in CALLS}
    assert tried == NODE.routes(), "each of them was tried"


async def test_a_participant_answers_as_described(null):
    message = {"gid": "shop-1-1", "branch": "b", "epoch": 1}
    calls: list[tuple[str, str, Any, int]] = [
        ("POST", "/prepare", {**message, "payload": {}, "deadline_ms": 1000}, 200),
        ("GET", "/branches", None, 200),
        ("POST", "/commit", message, 200),
        ("POST", "/abort", {**message, "gid": "no"}, 400),
        ("POST", "/abort", {**message, "gid": "shop-1-2"}, 200),
        ("POST", "/do", {**message, "gid": "shop-1-3", "payload": {}, "kind": "pivot", "after": ["a"]}, 200),
        ("POST", "/halt", {**message, "gid": "shop-1-3"}, 200),
        ("POST", "/halt", {**message, "gid": "shop-1-4"}, 200),
        ("POST", "/undo", {**message, "gid": "shop-1-5", "result": None}, 200),
        ("POST", "/open_sagas", {"cluster": "shop", "epoch": 1, "floor": 7, "open": [3]}, 200),
        ("POST", "/batch", [{**message, "call": "commit"}, 7], 200),
        ("GET", "/branches?gid=shop-1-1", None, 200),
        ("GET", "/branches?before=shop-1-9", None, 200),
        ("GET", "/events?key=1700", None, 404),
        ("GET", "/healthz", None, 200),
        ("GET", "/metrics", None, 200),
    ]
    async with aiohttp.ClientSession() as session:
        for method, target, body, status in calls:
            full = body and asked(PARTICIPANT, method, target.partition("?")[0], body, status)
            async with session.request(method, null.url + target, json=full) as response:
                assert response.status == status, await response.text()
                content_type = response.headers["Content-Type"]
                value = await response.json(content_type=None) if "json" in content_type else await response.text()
            check(PARTICIPANT, method, target.partition("?")[0], (status, content_type, value))
    assert {(method, target.partition("?")[0]) for method, target, *_ in calls} == PARTICIPANT.routes()


def test_checker_catches_an_undescribed_response():
    schema = NODE.schema_of("GET", "/v1/outcomes/{gid}", 200, "application/json")
    assert schema is not None
    assert NODE.complaints({"outcome": "committed"}, schema) == []
    for wrong in ({}, {"outcome": "perhaps"}, {"outcome": None}, {"outcome": "aborted", "more": 1}, [], None):
        assert NODE.complaints(wrong, schema) != []
    assert NODE.complaints("2026-13-31T12:00:00Z", {"type": "string", "format": "date-time"}) != []


def clumsy(document: Any) -> Iterator[str]:
    """What is valid, and what generators of clients make nothing useful of."""
    for name, schema in document["components"]["schemas"].items():
        for field, value in schema.get("properties", {}).items():
            if field == name.lower() and ("enum" in value or value.get("type") in ("array", "object")):
                yield f"{name} has a field of its own name, which Python's generated types then hide"
            if None in value.get("enum", ()):
                yield f"{name}.{field}: null stands among the texts; write anyOf"
            if value.get("type") == "object" and not value.keys() & {"properties", "additionalProperties"}:
                yield f"{name}.{field} is an object without any field"


@pytest.mark.slow
@pytest.mark.parametrize("document", [NODE.document, PARTICIPANT.document], ids=["node", "participant"])
def test_client_generators_accept_the_documents(document):
    validate(document)
    assert list(clumsy(document)) == []
    broken = copy.deepcopy(document)
    path = next(path for path in broken["paths"] if "{" in path) if document is NODE.document else "/prepare"
    broken["paths"][path + "/{unknown}"] = broken["paths"].pop(path)
    with pytest.raises(OpenAPIValidationError, match="unknown"):
        validate(broken)
    broken = {
        "components": {"schemas": {"Vote": {"properties": {"vote": {"enum": ["a", None]}, "x": {"type": "object"}}}}}
    }
    assert len(list(clumsy(broken))) == 3
