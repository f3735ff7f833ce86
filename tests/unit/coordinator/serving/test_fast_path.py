"""The fast path and the aiohttp fallback give the same responses, in order.

Responses from aiohttp can be recognized by their `Server` header.
"""

import asyncio
import gzip
import json
import logging
import re
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
import uvloop
from aiohttp import web
from multidict import CIMultiDict

from outlast.coordinator.config import Limits
from outlast.coordinator.protocol.messages import USER_AGENT
from outlast.coordinator.serving import half_close
from outlast.coordinator.serving.answers import HttpResponse
from outlast.coordinator.serving.client_connections import Clients
from outlast.coordinator.serving.http_server import HttpServer
from outlast.participants.null import NullManager
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from tests.support.certificates import Pki
from tests.support.nodes import QUICK, configs, running
from tests.support.participants import ScriptedParticipant, hang, honest, on
from tests.support.waiting import eventually

TOKEN: Final = "a-token-of-enough-length"
TWICE: Final = "X-Odd: 1\r\nX-Odd: 2\r\n"
"""Headers that are allowed, and not plain."""


class Reply(NamedTuple):
    """An answer. headers: by their names in small letters."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def is_aiohttp(self) -> bool:
        return "server" in self.headers


class Line:
    """A connection, on which bytes are written as they are given."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def answer(self) -> Reply:
        async with asyncio.timeout(20):
            first, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
            headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
            body = await self.reader.readexactly(int(headers["content-length"]))
        return Reply(int(first.split()[1]), headers, body)

    async def ask(self, raw: bytes) -> Reply:
        self.writer.write(raw)
        return await self.answer()

    async def ended(self) -> bool:
        """Whether nothing more comes."""
        async with asyncio.timeout(20):
            return await self.reader.read() == b""


@asynccontextmanager
async def connected(port: int, tls: ssl.SSLContext | None = None) -> AsyncIterator[Line]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
    try:
        yield Line(reader, writer)
    finally:
        writer.close()


def request(first: str, headers: str = "", body: bytes = b"", *, host: str = "127.0.0.1") -> bytes:
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    return f"{first} HTTP/1.1\r\nHost: {host}\r\n{headers}{length}\r\n".encode() + body


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


@asynccontextmanager
async def node(**how: Any) -> AsyncIterator[int]:
    """The port of a node."""
    async with running(configs(**how)[0]) as ran:
        yield port_of(ran.url)


@asynccontextmanager
async def participant(**settings: Any) -> AsyncIterator[int]:
    """The port of a participant."""
    served = await start(NullManager(), settings=ServerSettings(**settings))
    try:
        yield served.port
    finally:
        await served.stop()


SITE: Final = "Accept-Language: en\r\n"
JSON: Final = "Content-Type: application/json\r\n"
SMALL: Final = Limits(max_body_bytes=1000, max_payload_bytes=1000)
PACKED: Final = gzip.compress(b"{}")
CASES: Final[list[tuple[str, Callable[[], Any], bytes, int, str]]] = [
    ("node, no token", lambda: node(token=TOKEN), request("GET /v1/cluster"), 401, "unauthorized"),
    (
        "node, wrong token",
        lambda: node(token=TOKEN),
        request("POST /v1/transactions", "Authorization: Bearer x\r\n", b"{"),
        401,
        "forbidden",
    ),
    ("node, host", node, request("GET /v1/cluster", SITE, host="evil.example"), 403, "strange_host"),
    ("node, origin", node, request("GET /v1/cluster", "Origin: http://evil.example\r\n"), 403, "forbidden"),
    ("node, size", lambda: node(limits=SMALL), request("POST /v1/transactions", "", b" " * 1001), 413, "too_large"),
    (
        "node, packed",
        node,
        request("POST /v1/transactions", "Content-Encoding: gzip\r\n", PACKED[:-1]),
        400,
        "malformed",
    ),
    (
        "node, packed, no token",
        lambda: node(token=TOKEN),
        request("POST /v1/transactions", "Content-Encoding: gzip\r\n", PACKED[:-1]),
        401,
        "unauthorized",
    ),
    ("node, path", node, request("GET /v1/nothing"), 404, "not_found"),
    ("node, method", node, request("PUT /v1/backup", "", b"{}"), 405, "method_not_allowed"),
    ("node, body", node, request("POST /v1/transactions", "", b"{"), 400, "malformed"),
    (
        "participant, no token",
        lambda: participant(caller_token=TOKEN),
        request("POST /abort", JSON, b"{}"),
        401,
        "unauthenticated",
    ),
    ("participant, host", participant, request("GET /branches", SITE, host="evil.example"), 403, "forbidden"),
    (
        "participant, size",
        lambda: participant(body_limit_bytes=100),
        request("POST /abort", JSON, b" " * 101),
        413,
        "too_large",
    ),
    (
        "participant, packed",
        participant,
        request("POST /abort", f"{JSON}Content-Encoding: gzip\r\n", PACKED[:-1]),
        400,
        "malformed",
    ),
    ("participant, type", participant, request("POST /abort", "", b"{}"), 415, "unsupported_media_type"),
    ("participant, path", participant, request("GET /nothing"), 404, "not_found"),
    ("participant, method", participant, request("GET /abort"), 405, "method_not_allowed"),
]


@pytest.mark.parametrize(("served", "raw", "status", "code"), [case[1:] for case in CASES], ids=[c[0] for c in CASES])
async def test_both_paths_give_the_same_error_response(
    served: Callable[[], Any], raw: bytes, status: int, code: str
) -> None:
    async with served() as port, connected(port) as line, connected(port) as other:
        plain = await line.ask(raw)
        odd = await other.ask(raw.replace(b"\r\n", b"\r\n" + TWICE.encode(), 1))
        assert (plain.status, json.loads(plain.body)["code"]) == (status, code)
        assert (plain.is_aiohttp, odd.is_aiohttp) == (False, True)
        assert (odd.status, odd.body) == (plain.status, plain.body)
        hop = ("server", "date", "connection")
        assert [{k: v for k, v in each.headers.items() if k not in hop} for each in (plain, odd)] == [
            {k: v for k, v in plain.headers.items() if k not in hop}
        ] * 2
        assert (await line.ask(request("GET /healthz"))).status == 200, "and the connection is as good as before"


async def test_both_paths_send_cors_headers() -> None:
    first, second, _ = configs(("n1", "n2", "n3"))
    async with running(first) as ran, connected(port_of(ran.url)) as line:
        origin = f"Origin: {second.me.url}\r\n"
        for headers in (origin, origin + TWICE):
            for first_line in ("GET /healthz", "GET /v1/nothing", "POST /v1/transactions", "POST /v1/restore"):
                reply = await line.ask(request(first_line, headers, b"{"))
                assert reply.headers["access-control-allow-origin"] == second.me.url, first_line
            line.writer.write(request("OPTIONS /v1/cluster", headers))
            head = await line.reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 204 ")
            assert b"Access-Control-Allow-Methods: GET, POST\r\n" in head


async def test_heads_that_differ_in_a_key_or_a_length_are_kept_apart() -> None:
    async with running() as ran, connected(port_of(ran.url)) as line:
        for more in ("", "Idempotency-Key: again\r\n"):
            for key, status in (("a", 200), ("b", 200), ("a", 200), ("b", 200), ("", 400)):
                headers = f"Idempotency-Key: {key}\r\n{more}"
                reply = await line.ask(request("POST /v1/transactions/begin", headers, b'{"timeout_s":%d}' % 60))
                assert reply.status == (400 if more else status)
        gids = [
            each["gid"] for each in json.loads((await line.ask(request("GET /v1/transactions"))).body)["transactions"]
        ]
        assert len(gids) == 2


async def test_both_paths_recognize_a_client_certificate(tmp_path: Path) -> None:
    pki = Pki(tmp_path)
    pair = pki.participant("stock")
    settings = {"certificate": pair.certificate, "key": pair.key, "client_ca": pki.ca, "caller_token": TOKEN}
    async with participant(**settings) as port:
        for caller, status in ((pki.node("n1"), 200), (pki.client("node"), 401), (None, 401)):
            async with connected(port, pki.dialer(caller)) as line:
                raw = request("GET /branches")
                line.writer.write(raw[:9])
                replies = [
                    await line.ask(raw[9:]),
                    await line.ask(raw),
                    await line.ask(request("GET /branches", TWICE)),
                ]
                assert [reply.status for reply in replies] == [status] * 3
                assert [reply.is_aiohttp for reply in replies] == [False, False, True]
                assert (await line.ask(raw * 2)).status == status


async def test_a_request_may_be_cut_anywhere() -> None:
    raw = request("POST /abort", JSON, b'{"gid":"shop-1-1","branch":"b","epoch":1}')
    async with participant() as port, connected(port) as line:
        whole = await line.ask(raw)
        assert whole.status == 200
        for at in range(1, len(raw)):
            line.writer.write(raw[:at])
            await asyncio.sleep(0)
            assert (await line.ask(raw[at:])).body == whole.body
        for byte in raw:
            line.writer.write(bytes([byte]))
            await asyncio.sleep(0)
        assert (await line.answer()).body == whole.body


async def test_pipelined_requests_are_answered_in_order() -> None:
    async with participant() as port, connected(port) as line:
        numbers = range(1, 200)
        bodies = [b'{"gid":"shop-1-%d","branch":"b","epoch":1}' % number for number in numbers]
        odd = [TWICE if number == 150 else "" for number in numbers]
        line.writer.write(
            b"".join([request("POST /prepare", JSON + more, body) for more, body in zip(odd, bodies, strict=True)])
        )
        replies = [await line.answer() for _ in numbers]
        assert [reply.status for reply in replies] == [200] * len(numbers)
        assert [reply.is_aiohttp for reply in replies] == [number >= 150 for number in numbers]
        listed = json.loads((await line.ask(request("GET /branches"))).body)
        assert listed["total"] == len(numbers)


HIDDEN: Final = request("POST /prepare", JSON, b'{"gid":"shop-1-1","branch":"b","epoch":1}')


@pytest.mark.parametrize(
    "headers",
    [
        f"Content-Length: {len(HIDDEN)}\r\n",
        f"Content-Length: {len(HIDDEN)}\r\nContent-Length: 0\r\n",
        f"Content-Length: 0\r\nContent-Length: {len(HIDDEN)}\r\n",
        f"Content-Length: {len(HIDDEN)}\r\nTransfer-Encoding: chunked\r\n",
        f"Content-Length : {len(HIDDEN)}\r\n",
        f"X: a\nContent-Length: {len(HIDDEN)}\r\n",
        f"X: a\r\n Content-Length: 0\r\nContent-Length: {len(HIDDEN)}\r\n",
        f"Content-Length: +{len(HIDDEN)}\r\n",
        f"Content-Length: {len(HIDDEN)}, {len(HIDDEN)}\r\n",
    ],
)
async def test_requests_cannot_be_smuggled_in_a_body(headers: str) -> None:
    async with participant() as port:
        async with connected(port) as line:
            line.writer.write(f"GET /healthz HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode() + HIDDEN)
            await line.answer()
            line.writer.write(request("GET /healthz", "Connection: close\r\n"))
            assert b"prepared" not in (await line.reader.read()).replace(b'"prepared":0', b"")
        async with connected(port) as line:
            assert json.loads((await line.ask(request("GET /branches"))).body)["total"] == 0


def socket_buffer_limit() -> int:
    """The most bytes that the kernel buffers in one direction of a TCP connection. It differs between machines."""
    return sum(int(Path("/proc/sys/net/ipv4", name).read_text().split()[-1]) for name in ("tcp_rmem", "tcp_wmem"))


@pytest.mark.slow
async def test_a_client_that_never_reads_blocks_only_itself() -> None:
    raw = request("GET /page/main.js")
    async with node() as port:
        with socket.create_connection(("127.0.0.1", port)) as deaf:
            deaf.setblocking(False)
            sent = 0

            async def full() -> bool:
                nonlocal sent
                try:
                    for _ in range(100):
                        sent += deaf.send(raw * 100)
                except BlockingIOError:
                    return True
                return False

            await eventually(full)
            async with connected(port) as line:
                assert (await line.ask(raw)).status == 200
            assert sent < socket_buffer_limit() + (8 << 20), "the server must stop reading"


async def test_a_late_reader_gets_all_responses() -> None:
    count = 300
    async with node() as port, connected(port) as line, connected(port) as other:
        line.writer.write(request("GET /page/main.js") * count)
        one = await other.ask(request("GET /page/main.js"))
        assert {(await line.answer()).body for _ in range(count)} == {one.body}


async def test_a_head_request_has_the_length_and_no_body() -> None:
    async with node() as port, connected(port) as line:
        for headers in ("", TWICE):
            whole = await line.ask(request("GET /page/main.js"))
            line.writer.write(request("HEAD /page/main.js", headers))
            head = await line.reader.readuntil(b"\r\n\r\n")
            assert b"Content-Length: %d\r\n" % len(whole.body) in head


async def test_an_unhandled_exception_gives_500_and_closes_the_connection(caplog: pytest.LogCaptureFixture) -> None:
    class Defect:
        async def answer(self, headers: Any, body: bytes, transport: Any) -> HttpResponse:
            return HttpResponse(int(body), {"X": "one\r\nY: two"})

    rules = Clients(
        most=9,
        full="",
        refusal=HttpResponse(),
        first_request_s=9,
        idle_s=9,
        malformed=lambda status, _: HttpResponse(status),
    )
    server = HttpServer(web.Application(), lambda _: Defect(), rules, context=None, stop_within_s=1)
    await server.start("127.0.0.1", 0)
    for body in (b"200", b"x"):
        async with connected(server.port) as line:
            assert (await line.ask(request("POST /", "", body))).status == 500
            assert await line.ended()
    await server.stop()
    assert [record.message for record in caplog.records] == ["a request failed"] * 2


async def test_a_cancelled_handler_closes_the_connection() -> None:
    class Cancelled:
        async def answer(self, headers: Any, body: bytes, transport: Any) -> HttpResponse:
            raise asyncio.CancelledError

    rules = Clients(
        most=9,
        full="",
        refusal=HttpResponse(),
        first_request_s=99,
        idle_s=99,
        malformed=lambda status, _: HttpResponse(status),
    )
    server = HttpServer(web.Application(), lambda _: Cancelled(), rules, context=None, stop_within_s=1)
    await server.start("127.0.0.1", 0)
    async with connected(server.port) as line:
        line.writer.write(request("GET /"))
        assert await line.ended()
    await server.stop()


async def test_the_last_answer_ends_the_connection() -> None:
    async with node() as port, connected(port) as line:
        reply = await line.ask(request("GET /healthz", "Connection: close\r\n") + request("GET /healthz"))
        assert reply.headers["connection"] == "close"
        assert await line.ended()


async def test_requests_in_progress_are_answered_before_shutdown(scripted: ScriptedParticipant) -> None:
    scripted.rule = on("prepare", hang)
    async with running() as ran:
        await ran.register("slow", scripted.url)
        async with connected(port_of(ran.url)) as line, connected(port_of(ran.url)) as idle:
            body = json.dumps({"branches": [{"participant": "slow"}]}).encode()
            line.writer.write(request("POST /v1/transactions", "", body))
            assert (await idle.ask(request("GET /healthz"))).status == 200
            await eventually(lambda: scripted.heard)
            stopping = asyncio.create_task(ran.node.stop())
            assert await idle.ended()
            scripted.rule = honest
            scripted.cut()
            reply = await line.answer()
            assert reply.headers["connection"] == "close"
            assert reply.status in (200, 503)
            assert await line.ended()
            await stopping


@pytest.mark.parametrize("path", ["", TWICE], ids=["fast path", "aiohttp"])
@pytest.mark.parametrize(
    ("user_agent", "half_close_within_s"), [(USER_AGENT, 60), ("curl", -1)], ids=["Outlast's client", "after a timeout"]
)
async def test_a_disconnect_cancels_the_request(
    scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch, path: str, user_agent: str, half_close_within_s: int
) -> None:
    monkeypatch.setattr(half_close, "HALF_CLOSE_WITHIN_S", half_close_within_s)
    scripted.rule = on("prepare", hang)
    async with running(configs(timing=replace(QUICK, participant_timeout_s=60))[0]) as ran:
        await ran.register("slow", scripted.url)
        body = json.dumps({"branches": [{"participant": "slow"}], "timeout_s": 60}).encode()
        async with connected(port_of(ran.url)) as line:
            line.writer.write(request("POST /v1/transactions", f"{path}User-Agent: {user_agent}\r\n", body))
            await eventually(lambda: ran.node.driver.waiters._decided and scripted.heard)
        await eventually(lambda: not ran.node.driver.waiters._decided)
        assert CIMultiDict(scripted.heard[0].headers)["User-Agent"] == USER_AGENT, "participants rely on it too"


ABORT: Final = request("POST /abort", JSON, b'{"gid":"shop-1-1","branch":"b","epoch":1}')
UNUSUAL_ABORT: Final = ABORT.replace(b"\r\n", b"\r\n" + TWICE.encode(), 1)


async def statuses_until_closed(line: Line) -> list[int]:
    async with asyncio.timeout(20):
        return [int(status) for status in re.findall(rb"HTTP/1\.[01] (\d{3}) ", await line.reader.read())]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize(
    ("raw", "statuses"),
    [
        pytest.param(ABORT, [200], id="plain"),
        pytest.param(UNUSUAL_ABORT, [200], id="unusual"),
        pytest.param(ABORT.replace(b"HTTP/1.1", b"HTTP/1.0"), [200], id="HTTP/1.0"),
        pytest.param(ABORT * 3, [200] * 3, id="pipelined"),
        pytest.param(ABORT * 5 + UNUSUAL_ABORT * 50, [200] * 55, id="handed over after the half-close"),
        pytest.param(ABORT + ABORT[:-1], [200], id="truncated second request"),
        pytest.param(b"GET / HTTP/1.1\nHost: x\n\n", [400], id="bare line feeds"),
        pytest.param(ABORT[:20], [], id="truncated head"),
        pytest.param(b"", [], id="nothing"),
    ],
)
def test_a_half_closed_client_gets_its_responses_and_then_the_connection_closes(
    run: Callable[[Coroutine[Any, Any, list[int]]], list[int]],
    raw: bytes,
    statuses: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(half_close, "HALF_CLOSE_WITHIN_S", 60)

    async def exchange() -> list[int]:
        async with participant(first_request_within_s=60) as port, connected(port) as line:
            line.writer.write(raw)
            line.writer.write_eof()
            return await statuses_until_closed(line)

    assert run(exchange()) == statuses


H2C: Final = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"


@pytest.mark.parametrize(
    ("offer", "statuses"),
    [(H2C, [200, 404, 200]), (H2C + TWICE, [200]), ("Connection: Upgrade\r\nUpgrade: websocket\r\n", [200])],
    ids=["h2c", "h2c on aiohttp", "websocket"],
)
async def test_no_response_is_skipped_after_an_upgrade_offer(offer: str, statuses: list[int]) -> None:
    async with participant() as port, connected(port) as line:
        line.writer.write(
            ABORT.replace(b"\r\n", b"\r\n" + offer.encode(), 1)
            + request("GET /nothing")
            + request("GET /healthz", "Connection: close\r\n")
        )
        assert await statuses_until_closed(line) == statuses


@asynccontextmanager
async def limited(
    kind: str, *, most: int = 99, first_request_s: float = 20.0, idle_s: float = 20.0
) -> AsyncIterator[int]:
    """The port of a node, or of a participant, with these limits."""
    served = (
        node(limits=Limits(max_connections=most), timing=replace(QUICK, first_request_s=first_request_s, idle_s=idle_s))
        if kind == "node"
        else participant(connections_limit=most, first_request_within_s=first_request_s, idle_within_s=idle_s)
    )
    async with served as port:
        yield port


both: Final = pytest.mark.parametrize("kind", ["node", "participant"])
POST: Final = b"POST /prepare HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"


@both
@pytest.mark.parametrize(
    ("raw", "status"),
    [
        (b"\x00\xff\r\n\r\n", 400),
        (b"GET\r\n\r\n", 400),
        (b"GET / HTTP/9.9\r\n\r\n", 400),
        (b"GET http://[::1 HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\n\r\n", 400),
        (b"\x16\x03\x01\x00\xa5\x01\x00\x00\xa1\r\n\r\n", 400),
        (POST + b"Content-Length: -1\r\n\r\n", 400),
        (POST + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (POST + b"Transfer-Encoding: rot13\r\n\r\n", 400),
        (POST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (POST + b"Expect: tea\r\nContent-Length: 2\r\n\r\n{}", 417),
        (POST + b"X: " + b"a" * 20_000 + b"\r\n\r\n", 431),
        (b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n", 431),
        (POST + b"".join(b"X%d: y\r\n" % i for i in range(300)) + b"\r\n", 431),
    ],
    ids=lambda raw: repr(raw[-25:]) if isinstance(raw, bytes) else None,
)
async def test_http_parse_errors_are_problem_responses_and_not_logged(
    caplog: pytest.LogCaptureFixture, kind: str, raw: bytes, status: int
) -> None:
    caplog.set_level(logging.INFO)
    async with limited(kind) as port, connected(port) as line:
        caplog.clear()
        reply = await line.ask(raw.replace(b"/prepare", b"/v1/transactions") if kind == "node" else raw)
        assert await line.ended(), "what follows is unknown"
        assert caplog.records == [], "anybody can send this, as often as they like"
    assert reply.headers["content-type"] == "application/problem+json"
    problem = json.loads(reply.body)
    assert (reply.status, problem["status"], problem["code"]) == (status, status, "malformed")
    assert problem["detail"].isprintable()
    assert 0 < len(problem["detail"]) < 300


@both
async def test_connections_are_limited_and_existing_clients_are_served(
    caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    async with limited(kind, most=2) as port, connected(port) as line:
        async with connected(port) as idler:
            assert (await line.ask(request("GET /healthz"))).status == 200
            for _ in range(3):
                async with connected(port) as refused:
                    reply = await refused.answer()
                    assert await refused.ended()
                assert (reply.status, reply.headers["retry-after"]) == (503, "1")
                assert json.loads(reply.body)["code"] == "too_many_connections"
            assert [record.levelname for record in caplog.records if "rejecting new" in record.message] == ["WARNING"]
            assert (await line.ask(request("GET /healthz"))).status == 200
            idler.writer.close()

        async def has_room() -> bool:
            async with connected(port) as another:
                with suppress(ConnectionError):
                    return (await another.ask(request("GET /healthz"))).status == 200
                return False

        await eventually(has_room)


@both
@pytest.mark.parametrize("half", [b"", b"GET /healthz HT", b"GET /healthz HTTP/1.1\r\nHost: x\r\n"])
async def test_a_client_without_a_first_request_is_disconnected(kind: str, half: bytes) -> None:
    async with limited(kind, first_request_s=0.05) as port, connected(port) as line:
        line.writer.write(half)
        with suppress(ConnectionResetError):  # the time ran out before the server had read these bytes
            assert await line.ended()


@both
@pytest.mark.parametrize("half", [b"", b"GET /healthz HTTP/1.1\r\nHost: x\r\n"])
async def test_an_idle_client_is_disconnected(kind: str, half: bytes) -> None:
    async with limited(kind, idle_s=0.3) as port, connected(port) as line:
        assert (await line.ask(request("GET /healthz"))).status == 200
        line.writer.write(half)
        assert await line.ended()


@pytest.mark.parametrize(
    "test",
    [
        test_a_request_may_be_cut_anywhere,
        test_pipelined_requests_are_answered_in_order,
        test_a_client_that_never_reads_blocks_only_itself,
        test_a_late_reader_gets_all_responses,
        test_the_last_answer_ends_the_connection,
    ],
)
def test_real_nodes_run_on_uvloop(test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    uvloop.run(test())


def test_real_nodes_run_on_uvloop_with_tls_too(tmp_path: Path) -> None:
    uvloop.run(test_both_paths_recognize_a_client_certificate(tmp_path))
