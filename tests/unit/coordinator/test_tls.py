"""TLS on each kind of connection: which peers are accepted or rejected, and handshake limits. All on loopback."""

import asyncio
import contextlib
import functools
import gc
import logging
import re
import resource
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgpack
import pytest
from aiohttp import web

from outlast.cluster.http_client import Caller, Unverified
from outlast.cluster.replication.network.messages import Message
from outlast.cluster.replication.network.tls_listener import TlsListener
from outlast.cluster.replication.network.transport import Handlers, SocketTransport
from outlast.cluster.replication.settings import TransportSettings
from outlast.coordinator.client import Client, NotAllowed, Unavailable, calls
from outlast.coordinator.config import ConfigError, NodeConfig, ParticipantFiles
from outlast.coordinator.connections import Connections, PostFailed
from outlast.coordinator.protocol.messages import Abort, Acked
from outlast.coordinator.tls import Tls, identifier
from outlast.participants.manager import Envelope, InDoubt
from outlast.participants.null import NullManager
from outlast.participants.server import Participant, start
from outlast.participants.server.resolver import Resolver
from outlast.participants.server.tls import coordinator_context
from outlast.participants.settings import ServerSettings, SettingsError
from tests.support.certificates import TOKEN, Pair, Pki, acceptor, gullible, long_ago
from tests.support.nodes import running
from tests.support.pauses import timeless
from tests.support.waiting import eventually, turns

CLUSTER = "test"
SECRET = b"known to all nodes, and to nobody else"
APPEND: Message = {
    "type": "append_entries",
    "term": 3,
    "commit_index": 1,
    "prevLogIdx": 1,
    "prevLogTerm": 0,
    "entries": ((b"\0one", 2, 3),),
}


@pytest.fixture
def pki(tmp_path: Path) -> Pki:
    return Pki(tmp_path / "pki", CLUSTER)


@pytest.fixture
def stranger(tmp_path: Path) -> Pki:
    """Another authority, of a cluster with the same name."""
    return Pki(tmp_path / "stranger", CLUSTER)


async def until_closed(reader: asyncio.StreamReader) -> bytes:
    """What still comes until the other end closes, however it does that."""
    async with asyncio.timeout(20):
        try:
            return await reader.read()
        except ConnectionError, ssl.SSLError:
            return b""


async def close(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        await writer.wait_closed()


# ------------------------------------------------------------------------------------------------ between nodes


class Node:
    """A transport, and what it was told."""

    def __init__(self, transport: SocketTransport) -> None:
        self.transport = transport
        self.heard: list[tuple[str, int, Message]] = []
        self.told: list[tuple[str, str]] = []

    async def start(self) -> None:
        await self.transport.start(
            Handlers(
                message=lambda peer, term, message: self.heard.append((peer, term, message)),
                connected=lambda peer: self.told.append(("connected", peer)),
                disconnected=lambda peer: self.told.append(("disconnected", peer)),
                refused=lambda _: None,
            )
        )


class Wire:
    """Addresses of n1, n2 and n3, and whoever is started on them. The larger id dials."""

    def __init__(self, pki: Pki, addresses: dict[str, tuple[str, int]]) -> None:
        self.pki = pki
        self.addresses = addresses
        self.nodes: dict[str, Node] = {}
        self.settings = TransportSettings(handshake_timeout_s=60, connect_timeout_s=60)

    def transport(self, node: str, pair: Pair | None = None, *, trusts: Pki | None = None) -> SocketTransport:
        """What `node` would listen and dial with if it had `pair`, whatever a node would say to such a file."""
        pair = pair or self.pki.node(node)
        trusts = trusts or self.pki
        server, client = acceptor(pair), trusts.dialer(pair, names=False)
        server.load_verify_locations(trusts.ca)
        server.verify_mode = ssl.CERT_REQUIRED
        return self._plain(node, ssl_server=server, ssl_client=client, identify=identifier(CLUSTER))

    def _plain(self, node: str, **tls: Any) -> SocketTransport:
        return SocketTransport(
            node=node, addresses=self.addresses, cluster=CLUSTER, secret=SECRET, settings=self.settings, **tls
        )

    async def start(self, node: str, pair: Pair | None = None, *, trusts: Pki | None = None) -> Node:
        return await self._start(node, self.transport(node, pair, trusts=trusts))

    async def start_plain(self, node: str) -> Node:
        return await self._start(node, self._plain(node))

    async def _start(self, node: str, transport: SocketTransport) -> Node:
        self.nodes[node] = Node(transport)
        await self.nodes[node].start()
        return self.nodes[node]

    async def stop(self, node: str) -> None:
        await self.nodes.pop(node).transport.stop()

    async def serves(self) -> None:
        """The attack is over, and has changed nothing: a real peer gets in and is heard."""
        one = self.nodes["n1"]
        assert not one.told
        assert not one.heard
        two = await self.start("n2")
        await eventually(lambda: two.transport.connected() and one.transport.connected())
        assert two.transport.send("n1", 3, APPEND)
        await eventually(lambda: one.heard)
        assert one.heard == [("n2", 3, APPEND)]


@pytest.fixture
async def wire(pki: Pki) -> AsyncIterator[Wire]:
    with contextlib.ExitStack() as stack:
        addresses = {}
        for node in ("n1", "n2", "n3"):
            holder = stack.enter_context(socket.socket())
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("127.0.0.1", 0))
            addresses[node] = holder.getsockname()
        wire = Wire(pki, addresses)
        yield wire
        for node in list(wire.nodes):
            await wire.stop(node)
        # What was accepted in this very moment is closed by tasks that would not begin any more with the loop gone.
        if accepting := [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]:
            await asyncio.wait(accepting, timeout=5)


async def test_nodes_exchange_messages_over_tls(wire: Wire) -> None:
    nodes = [await wire.start(node) for node in ("n1", "n2", "n3")]
    await eventually(lambda: all(len(node.transport.connected()) == 2 for node in nodes))
    large = APPEND | {"entries": ((bytes(4 << 20), 2, 3),)}
    for sender, receiver in (("n3", "n1"), ("n1", "n3")):
        for message in (APPEND, large, APPEND):
            assert wire.nodes[sender].transport.send(receiver, 3, message)
        heard = wire.nodes[receiver].heard
        await eventually(lambda heard=heard: len(heard) == 3)
        assert heard == [(sender, 3, APPEND), (sender, 3, large), (sender, 3, APPEND)]
    await wire.stop("n1")
    await eventually(lambda: ("disconnected", "n1") in nodes[2].told)
    await wire.start("n1")
    await eventually(lambda: nodes[2].transport.connected() == {"n1", "n2"})


async def test_peer_traffic_is_encrypted(wire: Wire) -> None:
    """A tap on the connection of two nodes sees nothing of what they say, not even who they are in the end."""
    seen = bytearray()
    host, port = wire.addresses["n1"]

    async def tap(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, on = await asyncio.open_connection(host, port)

        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.suppress(ConnectionError):
                while data := await source.read(65536):
                    seen.extend(data)
                    sink.write(data)
            await close(sink)

        await asyncio.gather(copy(reader, on), copy(there, writer))

    server = await asyncio.start_server(tap, "127.0.0.1", 0)
    one = await wire.start("n1")
    wire.addresses = wire.addresses | {"n1": server.sockets[0].getsockname()}
    two = await wire.start("n2")
    await eventually(two.transport.connected)
    secret = APPEND | {"entries": ((b"\0a payload nobody else should see", 2, 3),)}
    assert two.transport.send("n1", 3, secret)
    await eventually(lambda: one.heard == [("n2", 3, secret)])
    assert len(seen) > 1000
    assert b"payload nobody" not in seen
    assert b"outlast raft" not in seen
    await wire.stop("n2")
    await wire.stop("n1")
    server.close()
    await server.wait_closed()


def hello(dialer: str) -> bytes:
    body = msgpack.packb(["outlast raft", 1, CLUSTER, dialer, "n1", bytes(32)])
    return len(body).to_bytes(4, "big") + body


class Authorities(NamedTuple):
    pki: Pki
    stranger: Pki


DIALERS: dict[str, Callable[[Authorities], Pair | None]] = {
    "no certificate": lambda _: None,
    "a certificate of another authority": lambda at: at.stranger.node("n2"),
    "an expired certificate": lambda at: at.pki.node("n2", now=long_ago(), days=10),
    "a client's certificate, of one called n2": lambda at: at.pki.client("n2"),
    "a participant's certificate, of one called n2": lambda at: at.pki.participant("n2", "n2"),
    "a node's certificate, of one that there is not": lambda at: at.pki.node("n9"),
    "the acceptor's own certificate": lambda at: at.pki.node("n1"),
    "a certificate of another node": lambda at: at.pki.node("n3"),
}


@pytest.mark.parametrize("attack", DIALERS)
async def test_a_peer_without_its_own_certificate_is_rejected(
    wire: Wire, stranger: Pki, attack: str, caplog: pytest.LogCaptureFixture
) -> None:
    await wire.start("n1")
    context = gullible(DIALERS[attack](Authorities(wire.pki, stranger)))
    caplog.clear()
    reader, writer = await asyncio.open_connection(*wire.addresses["n1"], ssl=context)
    writer.write(hello("n2"))
    assert await until_closed(reader) == b"", "not even a challenge"
    await close(writer)
    await eventually(lambda: [record for record in caplog.records if record.levelno == logging.WARNING])
    await wire.serves()


async def test_a_node_of_another_cluster_with_the_same_ca_is_rejected(
    wire: Wire, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Somebody has put both authorities into one file: the name in the certificate still tells the clusters apart."""
    other = Pki(tmp_path / "other", "other")
    wire.pki.ca = tmp_path / "both.pem"
    wire.pki.ca.write_bytes(wire.pki.authority.file.read_bytes() + other.ca.read_bytes())
    await wire.start("n1")
    reader, writer = await asyncio.open_connection(*wire.addresses["n1"], ssl=gullible(other.node("n2")))
    writer.write(hello("n2"))
    assert await until_closed(reader) == b""
    assert "certificate does not belong to" in caplog.text
    await close(writer)
    await wire.serves()


@pytest.mark.parametrize("said", [hello("n2"), b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff", bytes(64)])
async def test_plain_text_on_a_tls_port(wire: Wire, said: bytes, caplog: pytest.LogCaptureFixture) -> None:
    await wire.start("n1")
    reader, writer = await asyncio.open_connection(*wire.addresses["n1"])
    writer.write(said)
    left = await until_closed(reader)
    assert len(left) < 64, "an alert at most"
    assert "TLS handshake with" in caplog.text
    await close(writer)
    await wire.serves()


async def test_tls_on_a_plain_port(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    one = await wire.start_plain("n1")
    two = await wire.start("n2")
    await eventually(lambda: "closed the connection with an unknown caller" in caplog.text)
    assert not one.told
    assert not two.told


async def test_a_plain_node_does_not_get_into_a_tls_cluster(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    one = await wire.start("n1")
    two = await wire.start_plain("n2")
    await eventually(lambda: "TLS handshake with" in caplog.text)
    assert not one.told
    assert not two.told


ACCEPTORS: dict[str, Callable[[Authorities], Pair]] = {
    "a certificate of another authority": lambda at: at.stranger.node("n1"),
    "an expired certificate": lambda at: at.pki.node("n1", now=long_ago(), days=10),
    "a certificate of another node": lambda at: at.pki.node("n3"),
    "a participant's certificate, of one called n1": lambda at: at.pki.participant("n1", "n1"),
    "a client's certificate, of one called n1": lambda at: at.pki.client("n1"),
}


@pytest.mark.parametrize("attack", ACCEPTORS)
async def test_nothing_is_sent_to_an_impostor_at_a_peers_address(
    wire: Wire, stranger: Pki, attack: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The man in the middle: he knows no secret, and now he does not even hear a hello."""
    heard = bytearray()

    async def impostor(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.extend(await until_closed(reader))
        await close(writer)

    pair = ACCEPTORS[attack](Authorities(wire.pki, stranger))
    server = await asyncio.start_server(impostor, *wire.addresses["n1"], ssl=acceptor(pair))
    two = await wire.start("n2")
    await eventually(lambda: "TLS handshake with n1" in caplog.text or "does not belong to n1" in caplog.text)
    await wire.stop("n2")
    server.close()
    await server.wait_closed()
    assert not two.told
    assert not heard


async def test_a_rejected_certificate_is_logged_once(
    wire: Wire, stranger: Pki, caplog: pytest.LogCaptureFixture
) -> None:
    """A node that was given another authority: who dials it says why in its log, and does not repeat itself."""
    caplog.set_level(logging.DEBUG, logger="outlast.cluster.replication.network.tls_listener")
    await wire.start("n1", stranger.node("n1"), trusts=stranger)
    await wire.start("n2")
    await eventually(lambda: caplog.text.count("closed the connection during the TLS handshake") >= 3)
    assert caplog.text.count("n2: TLS handshake with n1 failed") == 1


async def test_unfinished_handshakes_are_limited(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    wire.settings = replace(wire.settings, strangers_max=3)
    await wire.start("n1")
    silent = [await asyncio.open_connection(*wire.addresses["n1"]) for _ in range(3)]
    reader, writer = await asyncio.open_connection(*wire.addresses["n1"])
    assert await until_closed(reader) == b""
    assert "closed another connection" in caplog.text
    for _reader, each in [*silent, (reader, writer)]:
        await close(each)
    await wire.serves()


async def test_unfinished_handshakes_time_out(wire: Wire) -> None:
    wire.settings = TransportSettings(handshake_timeout_s=0.5)
    await wire.start("n1")
    silent = [await asyncio.open_connection(*wire.addresses["n1"]) for _ in range(3)]
    silent[1][1].write(b"\x16\x03\x01\x02\x00\x01")  # and no more
    for reader, writer in silent:
        assert await until_closed(reader) == b""
        await close(writer)
    await wire.serves()


async def test_an_immediate_disconnect_is_not_logged(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    await wire.start("n1")
    _reader, writer = await asyncio.open_connection(*wire.addresses["n1"])
    writer.transport.abort()
    await close(writer)
    await wire.serves()
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_a_node_stops_in_the_middle_of_a_handshake(wire: Wire) -> None:
    await wire.start("n1")
    reader, writer = await asyncio.open_connection(*wire.addresses["n1"])
    writer.write(b"\x16\x03\x01")
    door = wire.nodes["n1"].transport._listener
    assert door is not None
    await eventually(lambda: door._handshakes)
    await wire.stop("n1")
    assert await until_closed(reader) == b""
    await close(writer)


async def test_the_peer_who_proves_the_secret_must_be_the_one_in_the_certificate(
    wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    """n3 has its own certificate, and the secret; it is still not n2."""
    await wire.start("n1")
    thief = wire.transport("n2", wire.pki.node("n3"))
    node = Node(thief)
    await node.start()
    try:
        await eventually(lambda: "its certificate names another node" in caplog.text)
        assert not node.told
    finally:
        await thief.stop()
    await wire.serves()


# ------------------------------------------------------------------------------------------------ the door


async def test_a_tls_listener_reports_a_port_in_use(pki: Pki) -> None:
    context = acceptor(pki.node("n1"))
    first = TlsListener(asyncio.Protocol, context, handshakes_max=1, handshake_timeout_s=1)
    await first.start("127.0.0.1", 0)
    port = first.sockets[0].getsockname()[1]
    second = TlsListener(asyncio.Protocol, context, handshakes_max=1, handshake_timeout_s=1)
    with pytest.raises(OSError, match="in use"):
        await second.start("127.0.0.1", port)
    assert second.sockets == ()
    await first.close()
    await second.start("127.0.0.1", port)
    await second.close()


@pytest.mark.slow
@pytest.mark.parametrize("after", range(7))
async def test_closing_a_tls_listener_closes_pending_handshakes(pki: Pki, after: int) -> None:
    """Whoever comes so many turns before the end is closed by us, not by the garbage collector."""
    door = TlsListener(asyncio.Protocol, acceptor(pki.node("n1")), handshakes_max=1, handshake_timeout_s=1)
    await door.start("127.0.0.1", 0)
    await turns()
    with socket.create_connection(door.sockets[0].getsockname()) as caller:
        await turns(after)
        await door.close()
        await turns()
        gc.collect()
        caller.settimeout(20)
        with contextlib.suppress(ConnectionError):
            assert caller.recv(1) == b""


async def test_a_tls_listener_recovers_after_running_out_of_descriptors(
    pki: Pki, caplog: pytest.LogCaptureFixture
) -> None:
    met: list[asyncio.BaseTransport] = []

    class Guest(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            met.append(transport)

    door = TlsListener(Guest, acceptor(pki.node("n1")), handshakes_max=1, handshake_timeout_s=20)
    await door.start("127.0.0.1", 0)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as caller:
        caller.setblocking(False)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
        try:
            await asyncio.get_running_loop().sock_connect(caller, door.sockets[0].getsockname())
            await eventually(lambda: "cannot accept connections" in caplog.text)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        _reader, writer = await asyncio.open_connection(sock=caller, ssl=pki.dialer(), server_hostname="127.0.0.1")
        await eventually(lambda: met)
        await close(writer)
    await door.close()


# ------------------------------------------------------------------------------------------------ the API


@contextlib.asynccontextmanager
async def https(context: ssl.SSLContext, token: str | None = None) -> AsyncIterator[aiohttp.ClientSession]:
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context), headers=headers) as session:
        yield session


async def status(session: aiohttp.ClientSession, url: str) -> int:
    async with session.get(url, timeout=aiohttp.ClientTimeout(total=20)) as response:
        await response.read()
        return response.status


async def test_tokens_over_https(pki: Pki) -> None:
    (config,) = pki.cluster()
    config = replace(config, older_tokens=("an-older-token-of-16",))
    async with running(config) as node:
        for token, expected in (
            (None, 401),
            ("another-token-of-16-characters", 401),
            (TOKEN[:-1], 401),
            (TOKEN + "x", 401),
            (TOKEN, 200),
            ("an-older-token-of-16", 200),
        ):
            async with https(pki.dialer(), token) as session:
                assert await status(session, f"{node.url}/v1/cluster") == expected, token
        async with https(pki.dialer()) as session:
            assert await status(session, f"{node.url}/healthz") == 200


async def test_a_client_certificate_counts_as_the_token(pki: Pki, stranger: Pki) -> None:
    (config,) = pki.cluster()
    assert config.tls is not None
    config = replace(config, tls=replace(config.tls, client_ca=pki.ca))
    async with running(config) as node:
        url = f"{node.url}/v1/cluster"
        async with https(pki.dialer(pki.client("ann"))) as session:
            assert await status(session, url) == 200
        async with https(pki.dialer()) as session:
            assert await status(session, url) == 401
        for pair in (stranger.client("ann"), pki.client("old", now=long_ago(), days=10), pki.participant("stock")):
            async with https(pki.dialer(pair), TOKEN) as session:
                with pytest.raises((aiohttp.ClientError, OSError)):
                    await status(session, url)
        async with https(pki.dialer(), TOKEN) as session:
            assert await status(session, url) == 200


async def test_a_client_certificate_is_ignored_without_client_ca(pki: Pki) -> None:
    (config,) = pki.cluster()
    async with running(config) as node, https(pki.dialer(pki.client("ann"))) as session:
        assert await status(session, f"{node.url}/v1/cluster") == 401


async def test_plain_http_on_the_https_port(pki: Pki) -> None:
    (config,) = pki.cluster()
    async with running(config) as node, aiohttp.ClientSession() as session:
        with pytest.raises((aiohttp.ClientError, OSError)):
            await status(session, node.url.replace("https", "http") + "/healthz")
        async with https(pki.dialer()) as good:
            assert await status(good, f"{node.url}/healthz") == 200


async def test_https_on_the_http_port(pki: Pki) -> None:
    async with running() as node, https(pki.dialer()) as session:
        with pytest.raises((aiohttp.ClientError, OSError)):
            await status(session, node.url.replace("http", "https") + "/healthz")


async def test_the_client_rejects_untrusted_certificates(
    pki: Pki, stranger: Pki, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The man in the middle shows a certificate of his own making, or one for another host: no token is told him."""
    # The last try, of which the client tells, has time for a handshake on a busy machine.
    monkeypatch.setattr(calls, "_LEAST_TRY_S", 5.0)
    heard: list[str] = []

    async def answer(request: web.Request) -> web.Response:
        heard.append(request.headers.get("Authorization", ""))
        return web.json_response({})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    expired = pki.node("n1", now=long_ago(), days=10)
    for pair in (stranger.node("n1"), pki.node("n1", "10.0.0.1"), expired, pki.client("n1")):
        site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=acceptor(pair))
        await site.start()
        urls = [f"https://127.0.0.1:{runner.addresses[0][1]}"]
        async with Client(urls, token=TOKEN, ca=pki.ca) as client:
            timeless(client)
            with pytest.raises(Unavailable, match="certificate"):
                await client.cluster()
        await site.stop()
    await runner.cleanup()
    assert heard == []


@pytest.mark.parametrize("what", ["an issuer", "a date"])
async def test_a_certificate_error_is_reported_briefly(pki: Pki, what: str) -> None:
    pair = pki.node("n1", now=long_ago(), days=10) if what == "a date" else pki.node("n1")
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=acceptor(pair))
    url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server, Client([url], ca=pki.ca if what == "a date" else None) as client:
        timeless(client)
        with pytest.raises(Unavailable) as caught:
            await client.cluster()
    why = "certificate has expired"
    if what == "a date":
        why += "; check the dates in the server's certificate chain, and in the CA file that verifies it"
    if what == "an issuer":
        why = (
            "unable to get local issuer certificate; specify the file of the CA that issued it, "
            "and check that the server sends any intermediate CA"
        )
    assert str(caught.value) == f"GET /v1/cluster: {url}: its certificate was rejected: {why}; nothing was done"


@pytest.mark.parametrize("is_expired", [True, False])
async def test_a_rejected_client_certificate_is_named(pki, stranger, caplog, is_expired):
    (config,) = pki.cluster()
    config = replace(config, tls=replace(config.tls, client_ca=pki.ca))
    pair = pki.client("old", now=long_ago(), days=10) if is_expired else stranger.client("ann")
    async with (
        running(config) as node,
        Client([node.url], ca=pki.ca, certificate=pair.certificate, key=pair.key, patience_s=0.2) as client,
    ):
        assert (f"{pair.certificate} expired on" in caplog.text) == is_expired

        async def error():
            with pytest.raises(Unavailable) as caught:
                await client.cluster()
            return str(caught.value)

        async with asyncio.timeout(30):
            while f"client certificate {pair.certificate}" not in (text := await error()):
                assert "within" in text or "timed out" in text  # a slow machine may not finish the handshake in time
        assert ("expired on" in text) == is_expired
        why = "certificate has expired" if is_expired else "certificate"
        await eventually(lambda: re.search(rf"CERTIFICATE_VERIFY_FAILED \(.*{why}", caplog.text))


async def test_the_client_verifies_a_node_and_may_show_a_certificate(pki: Pki) -> None:
    (config,) = pki.cluster()
    assert config.tls is not None
    config = replace(config, tls=replace(config.tls, client_ca=pki.ca))
    ann = pki.client("ann")
    async with running(config) as node:
        async with Client([node.url], token=TOKEN, ca=pki.ca) as client:
            assert (await client.cluster()).leader == "n1"
        async with Client([node.url], ca=pki.ca, certificate=ann.certificate, key=ann.key) as client:
            assert (await client.cluster()).leader == "n1"
        async with Client([node.url], ca=pki.ca) as client:
            with pytest.raises(NotAllowed):
                await client.cluster()
        async with Client(
            [node.url], token=TOKEN, patience_s=0.2
        ) as client:  # the system knows nothing of our authority
            with pytest.raises(Unavailable):
                await client.cluster()
    with pytest.raises(ValueError, match="must be given together"):
        Client([node.url], certificate=ann.certificate)


async def test_slow_clients_have_a_deadline(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.coordinator.serving.http_server.HANDSHAKE_TIMEOUT_S", 0.3)
    monkeypatch.setattr("outlast.coordinator.http.listening.HANDSHAKES_MAX", 2)
    (config,) = pki.cluster()
    host, port = config.me.api.split(":")
    async with running(config) as node:
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(4)]
        for reader, writer in silent:
            assert await until_closed(reader) == b""
            await close(writer)
        node.node._server._tls_listener._handshake_timeout_s = 20  # type: ignore[attr-defined]
        async with https(pki.dialer()) as session:
            assert await status(session, f"{node.url}/healthz") == 200


async def test_connections_are_bounded_behind_tls_too(pki: Pki) -> None:
    (config,) = pki.cluster()
    config = replace(config, limits=replace(config.limits, max_connections=1))
    host, port = config.me.api.split(":")
    async with running(config):
        _, idler = await asyncio.open_connection(host, int(port), ssl=pki.dialer())
        reader, writer = await asyncio.open_connection(host, int(port), ssl=pki.dialer())
        assert b'"code":"too_many_connections"' in await until_closed(reader)
        await close(writer)
        await close(idler)


async def test_old_tls_versions_are_refused(pki: Pki) -> None:
    (config,) = pki.cluster()
    async with running(config) as node:
        for version, works in ((ssl.TLSVersion.TLSv1_2, True), (ssl.TLSVersion.TLSv1_3, True)):
            context = pki.dialer()
            context.minimum_version = context.maximum_version = version
            async with https(context) as session:
                assert (await status(session, f"{node.url}/healthz") == 200) is works
    tls = Tls.load(config)
    for each in (tls.raft_server, tls.raft_client, tls.api_server, tls.api_client):
        assert each is not None
        assert each.minimum_version == ssl.TLSVersion.TLSv1_2


# ------------------------------------------------------------------------------------------------ new certificates


async def shown(config: NodeConfig, trusts: ssl.SSLContext) -> int:
    """The serial number of what the API shows."""
    host, port = config.me.api.split(":")
    _reader, writer = await asyncio.open_connection(host, int(port), ssl=trusts)
    serial = writer.get_extra_info("peercert")["serialNumber"]
    await close(writer)
    return int(serial, 16)


async def test_certificates_are_reloaded(pki: Pki) -> None:
    (config,) = pki.cluster()
    tls = Tls.load(config)
    async with running(config) as node:
        node.node._tls.reload()
        before = await shown(config, pki.dialer())
        pki.node("n1")  # in place of the old one
        assert await shown(config, pki.dialer()) == before
        node.node._tls.reload()
        after = await shown(config, pki.dialer())
        assert after != before
        assert config.tls is not None
        config.tls.key.chmod(0o644)
        with pytest.raises(ConfigError, match="chmod o="):
            node.node._tls.reload()
        assert await shown(config, pki.dialer()) == after
    assert tls.config is config


# ------------------------------------------------------------------------------------------------ participants


@contextlib.asynccontextmanager
async def serving(**settings: Any) -> AsyncIterator[Participant]:
    participant = await start(NullManager(), settings=ServerSettings(**settings))
    try:
        yield participant
    finally:
        await participant.stop()


@contextlib.contextmanager
def connections(tls: ssl.SSLContext | None, token: str | None = None) -> Any:
    made = Connections(timeout_s=20, connect_timeout_s=20, headers={}, tls=tls)
    yield functools.partial(made.post, token=token)
    made.close()


ABORT = b'{"gid":"test-1-1","branch":"b","epoch":1}'


async def aborted(post: Any, url: str) -> int:
    code, _, _ = await post(url, "/abort", "application/json", ABORT, most=1000)
    return code


async def test_a_participant_serves_https(pki: Pki, stranger: Pki) -> None:
    pair = pki.participant("stock")
    async with serving(
        certificate=pair.certificate, key=pair.key, caller_token=TOKEN, older_caller_tokens=("older-token",)
    ) as participant:
        assert participant.url.startswith("https://127.0.0.1:")
        for token, expected in ((None, 401), ("wrong", 401), (TOKEN, 200), ("older-token", 200)):
            with connections(pki.dialer(), token) as made:
                assert await aborted(made, participant.url) == expected
        for context in (stranger.dialer(), None):
            with connections(context, TOKEN) as made, pytest.raises(PostFailed, match="certificate"):
                await aborted(made, participant.url)
        with connections(pki.dialer(), TOKEN) as made, pytest.raises(PostFailed):
            await aborted(made, participant.url.replace("https", "http"))


async def test_a_coordinator_may_show_a_certificate_instead(pki: Pki, stranger: Pki) -> None:
    pair, nodes = pki.participant("stock"), pki.node("nodes")
    settings = {"certificate": pair.certificate, "key": pair.key, "client_ca": pki.ca, "caller_token": TOKEN}
    (config,) = pki.cluster()
    files = ParticipantFiles(ca=pki.ca, certificate=nodes.certificate, key=nodes.key)
    tls = Tls.load(replace(config, participants=files))
    async with serving(**settings) as participant:
        with connections(tls.participants) as made:
            assert await aborted(made, participant.url) == 200
        with connections(pki.dialer()) as made:
            assert await aborted(made, participant.url) == 401
        with connections(pki.dialer(stranger.client("nodes")), TOKEN) as made, pytest.raises(PostFailed):
            await aborted(made, participant.url)


async def test_a_node_does_not_send_its_token_in_plain_text(scripted: Any, names: dict[str, list[str]]) -> None:
    names["stock.test"] = ["127.0.0.1"]
    url = scripted.url.replace("127.0.0.1", "stock.test")
    with connections(None, TOKEN) as made, pytest.raises(PostFailed, match="only over TLS"):
        await aborted(made, url)
    assert not scripted.heard
    with connections(None) as made:
        assert await aborted(made, url) == 200


async def test_a_client_does_not_send_its_token_in_plain_text() -> None:
    for url in ("http://192.0.2.1:80", "http://n1.invalid"):
        with pytest.raises(ValueError, match="requires TLS except on loopback"):
            Client([url], token=TOKEN)
        async with Caller([url], token=TOKEN) as caller:
            with pytest.raises(Unverified, match="only over TLS"):
                await caller.anywhere("GET", "/v1/cluster", within_s=20)
    with pytest.raises(ValueError, match="requires TLS except on loopback"):
        Client(["HTTP://n1.invalid"], token=TOKEN)  # made, and never used
    Client(["http://127.0.0.1:1", "http://localhost:1", "https://n1.invalid"], token=TOKEN)
    Client(["http://192.0.2.1:80"])


@pytest.mark.parametrize("host", ["0.0.0.0", "192.0.2.1", "stock.invalid"])
async def test_a_participant_beyond_loopback_needs_tls_and_a_token(pki: Pki, host: str) -> None:
    pair = pki.participant("stock")
    files = {"certificate": pair.certificate, "key": pair.key}
    for settings, says in (({"caller_token": TOKEN}, "outlast certs"), (files, "a caller_token")):
        with pytest.raises(SettingsError, match=says):
            await start(NullManager(), host=host, settings=ServerSettings(**settings))


async def test_a_participant_with_tls_names_a_port_that_is_in_use(pki: Pki) -> None:
    pair = pki.participant("stock")
    settings = ServerSettings(certificate=pair.certificate, key=pair.key)
    async with serving() as first:
        with pytest.raises(OSError, match=f"{first.port}.*address already in use"):
            await start(NullManager(), port=first.port, settings=settings)


async def test_a_participants_certificate_is_reloaded(pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    pair = pki.participant("stock")
    async with serving(certificate=pair.certificate, key=pair.key) as participant:

        async def serial() -> str:
            _reader, writer = await asyncio.open_connection("127.0.0.1", participant.port, ssl=pki.dialer())
            found: str = writer.get_extra_info("peercert")["serialNumber"]
            await close(writer)
            return found

        before = await serial()
        pki.participant("stock")
        participant.reload()
        after = await serial()
        assert after != before
        pair.certificate.write_text("nonsense")
        participant.reload()
        assert "keeping the current certificate" in caplog.text
        assert await serial() == after
    async with serving() as plain:
        plain.reload()


async def test_a_silent_caller_of_a_participant_has_a_deadline(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.coordinator.serving.http_server.HANDSHAKE_TIMEOUT_S", 0.2)
    pair = pki.participant("stock")
    async with serving(certificate=pair.certificate, key=pair.key) as participant:
        reader, writer = await asyncio.open_connection("127.0.0.1", participant.port)
        assert await until_closed(reader) == b""
        await close(writer)


# ------------------------------------------------------------------------------------------------ participants in doubt


@contextlib.asynccontextmanager
async def oracle(context: ssl.SSLContext) -> AsyncIterator[tuple[str, list[str | None]]]:
    """Says that everything was aborted, and keeps what it was shown."""
    heard: list[str | None] = []

    async def outcome(request: web.Request) -> web.Response:
        heard.append(request.headers.get("Authorization"))
        return web.json_response({"outcome": "aborted"})

    app = web.Application()
    app.router.add_get("/v1/outcomes/{gid}", outcome)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
    yield f"https://127.0.0.1:{runner.addresses[0][1]}", heard
    await runner.cleanup()


Finish = Callable[[Envelope], Awaitable[Acked]]


async def test_a_participant_in_doubt_trusts_only_verified_coordinators(
    pki: Pki, stranger: Pki, caplog: pytest.LogCaptureFixture
) -> None:
    finished: list[Envelope] = []

    async def finish(envelope: Envelope) -> Acked:
        finished.append(envelope)
        resolver.hear(envelope, Acked(gid=envelope.message.gid, branch=envelope.message.branch, state="aborted"))
        return Acked(gid=envelope.message.gid, branch=envelope.message.branch, state="aborted")

    found = [InDoubt(gid="test-1-1", branch="b", prepared_at=0.0)]

    async def held() -> list[InDoubt]:
        return found

    async with (
        oracle(acceptor(stranger.node("n1"))) as (false, lied),
        oracle(acceptor(pki.node("n1"))) as (true, heard),
    ):
        settings = ServerSettings(
            coordinators=(false,), coordinator_token=TOKEN, coordinator_ca=pki.ca, ask_backoff_s=0.01
        )
        resolver = Resolver(settings, finish, held=held)
        resolver.start(found, tls=coordinator_context(settings))
        await eventually(lambda: "is not responding" in caplog.text)
        await resolver.stop()
        assert not finished
        assert not lied
        settings = replace(settings, coordinators=(false, true))
        resolver = Resolver(settings, finish, held=held)
        resolver.start(found, tls=coordinator_context(settings))
        await eventually(lambda: finished)
        await resolver.stop()
        assert not lied
        assert heard == [f"Bearer {TOKEN}"]
        assert isinstance(finished[0].message, Abort)


async def test_a_served_participant_verifies_nodes_with_its_ca(pki: Pki, stranger: Pki) -> None:
    class Doubtful(NullManager):
        async def open(self) -> list[InDoubt]:
            return [InDoubt(gid="test-1-1", branch="b", prepared_at=0.0)]

    async with (
        oracle(acceptor(stranger.node("n1"))) as (false, lied),
        oracle(acceptor(pki.node("n1"))) as (true, heard),
    ):
        settings = ServerSettings(
            coordinators=(false, true), coordinator_token=TOKEN, coordinator_ca=pki.ca, ask_backoff_s=0.01
        )
        participant = await start(Doubtful(), settings=settings)
        await eventually(lambda: heard)
        await participant.stop()
        assert not lied
        assert set(heard) == {f"Bearer {TOKEN}"}
