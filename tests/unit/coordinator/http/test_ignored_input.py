"""A node says so when it ignores part of a request, and names the cause of the mistakes that shell scripts make."""

import asyncio
from contextlib import closing

import pytest
from yarl import URL

BODY = {"branches": [{"participant": "stock"}]}
WARNING = "Outlast-Warning"


@pytest.fixture
async def shop(node, null):
    await node.register("stock", null.url)
    return node


@pytest.mark.parametrize(
    ("query", "headers", "named"),
    [
        ("?key=secret", {}, "the query parameter 'key'"),
        ("?idempotency_key=secret", {}, "the query parameter 'idempotency_key'"),
        ("", {"X-Idempotency-Key": "secret"}, "the header 'X-Idempotency-Key'"),
        ("", {"Idempotence-Key": "secret"}, "the header 'Idempotence-Key'"),
    ],
)
async def test_a_misplaced_idempotency_key_gets_a_warning(shop, caplog, query, headers, named):
    reply = await shop.call("POST", f"/v1/transactions{query}", BODY, headers=headers)
    assert reply.json["decision"] == "commit"
    assert "key" not in reply.json
    assert reply.headers[WARNING].startswith(f"{named} was ignored, so a retry would run the transaction again")
    assert f"POST /v1/transactions: {reply.headers[WARNING]}" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize("name", ["Idempotency-Key", "idempotency-key"])
async def test_another_header_does_no_harm_next_to_the_real_key(shop, caplog, name):
    reply = await shop.call("POST", "/v1/transactions", BODY, headers={name: "a", "X-Idempotency-Key": "b"})
    assert reply.json["key"] == "a"
    assert WARNING not in reply.headers
    assert "ignored" not in caplog.text


async def test_every_response_names_an_ignored_query_string_but_it_is_logged_once(shop, caplog):
    for _ in range(2):
        reply = await shop.call("POST", "/v1/transactions?wait=ended&%0D%C3%BC=1", BODY)
        assert reply.headers[WARNING].startswith(r"the query string ('wait', '\r\xfc') was ignored")
    assert caplog.text.count("was ignored") == 1
    assert WARNING not in (await shop.call("GET", "/v1/transactions?limit=1")).headers


@pytest.mark.parametrize(
    ("method", "path", "says"),
    [
        ("POST", "/v1/transactions", "the body is empty"),
        ("GET", "/v1/transactions?key=%EF%BB%BFa", r"but contains '\ufeff'"),
        ("GET", "/v1/transactions?since=2026-01-31T07:00:00+01:00", "write + as %2B"),
    ],
)
async def test_an_error_names_its_cause(shop, method, path, says):
    assert says in (await shop.call(method, path)).json["detail"]


async def test_a_carriage_return_in_a_header_is_named(shop):
    url = URL(shop.url)
    reader, writer = await asyncio.open_connection(url.host, url.port)
    with closing(writer):
        writer.write(
            f"POST /v1/transactions HTTP/1.1\r\nHost: {url.authority}\r\nIdempotency-Key: a\r\r\n\r\n".encode()
        )
        assert b"contains a carriage return" in await reader.read()


async def test_a_submission_with_get_gets_a_warning(shop):
    reply = await shop.call("GET", "/v1/transactions", BODY)
    assert reply.json["transactions"] == []
    assert "Use POST to submit a transaction" in reply.headers[WARNING]
    assert WARNING not in (await shop.call("GET", "/v1/transactions")).headers
