"""Keeps one TCP connection to each other node, and sends and receives messages over it.

**Each pair of nodes shares one connection**, which the node with the larger id dials. Both directions therefore fail
together, and "connected" means the same at both ends. While there is no connection, the other node *probes*: it
connects and closes immediately. The host of a dead process refuses connections at once, which is the fastest evidence
that a node has died (`Handlers.refused`), whereas a slow node still accepts them. If a node's name has several
addresses, the node is considered dead only if all refuse, because it may be running behind an address that does not
answer.

`link.py` authenticates the peer, and `messages.py` defines the messages. The shared secret only authenticates the peer;
it neither encrypts nor signs later messages. Use TLS (`ssl_server`, `ssl_client`) if others can write to the network
between the nodes.

Raft resends lost messages, so nothing is buffered for a disconnected peer, and a peer that stops reading is
disconnected.
"""

import asyncio
import logging
import random
import socket
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from ..settings import TransportSettings
from .dialing import ServerAddress
from .link import Link
from .log_limiter import LogLimiter
from .messages import BadMessage, Message, decode, encode
from .own_address import listening_at
from .tls_listener import TlsListener

_log = logging.getLogger(__name__)

_REFUSALS = 10
"""A warning is logged after a peer has closed this many consecutive connections during the handshake."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Handlers:
    """The callbacks of a transport's owner; all are called on the event loop."""

    message: Callable[[str, int, Message], None]
    """Called with the sender's id, the sender's term and a validated message."""

    connected: Callable[[str], None]
    disconnected: Callable[[str], None]

    refused: Callable[[str], None]
    """Called when a disconnected peer's host refuses connections, which means that the peer's process is not running.
    """


class Transport(Protocol):
    """Carries messages between the nodes of one cluster. Messages may be lost, but stay in order on each connection."""

    @property
    def frame_bytes_max(self) -> int:
        """The size limit of an encoded message."""
        ...

    async def start(self, handlers: Handlers) -> None:
        """Listen, and keep connections to all peers. Raises OSError if it cannot listen."""
        ...

    def send(self, peer: str, term: int, message: Message) -> bool:
        """Queue a message, stamped with this node's `term`. Returns False if it was not sent."""
        ...

    def connected(self) -> frozenset[str]:
        """Ids of the currently connected peers."""
        ...

    async def stop(self) -> None:
        """Close everything. No handler is called after this returns."""
        ...


class SocketTransport:
    """`Transport` over TCP.

    `addresses` holds the host and port of every node, including this one, which listens there. `secret` must be shared
    only by the nodes of one cluster. To use TLS, pass all of `ssl_server`, `ssl_client` and `identify`. Both contexts
    must require a certificate, and `identify` returns the node ids that a DER-encoded certificate names.
    """

    def __init__(
        self,
        *,
        node: str,
        addresses: Mapping[str, tuple[str, int]],
        cluster: str,
        secret: bytes,
        settings: TransportSettings | None = None,
        ssl_server: ssl.SSLContext | None = None,
        ssl_client: ssl.SSLContext | None = None,
        identify: Callable[[bytes], frozenset[str]] | None = None,
        rng: random.Random | None = None,
    ) -> None:
        assert node in addresses
        assert len(secret) >= 16, "the secret must have at least 16 bytes"
        assert (ssl_server is None) == (ssl_client is None) == (identify is None)
        assert ssl_server is None or ssl_server.verify_mode is ssl.CERT_REQUIRED
        assert ssl_client is None or ssl_client.verify_mode is ssl.CERT_REQUIRED
        self.node = node
        self.cluster = cluster
        self.secret = secret
        self.settings = settings or TransportSettings()
        self.peers = frozenset(addresses) - {node}
        self.limiter = LogLimiter(_log)
        self._address = addresses[node]
        self._places = {peer: ServerAddress(*addresses[peer], remembers=True) for peer in self.peers}
        self._ssl_server = ssl_server
        self._ssl_client = ssl_client
        self._identify = identify
        self._rng = rng or random.Random()  # noqa: S311 - only jitter for retries
        self._handlers: Handlers | None = None
        self._server: asyncio.Server | None = None
        self._listener: TlsListener | None = None
        self._pursuits: list[asyncio.Task[None]] = []
        self._links: dict[str, Link] = {}
        self._missing: dict[str, asyncio.Event] = {}
        self._strangers: set[Link] = set()

    @property
    def frame_bytes_max(self) -> int:
        """The size limit of an encoded message."""
        return self.settings.frame_bytes_max

    async def start(self, handlers: Handlers) -> None:
        """Listen, and keep connections to all peers. Raises OSError if it cannot listen."""
        loop = asyncio.get_running_loop()
        host, port = self._address
        self._handlers = handlers
        with listening_at(host, port):
            if self._ssl_server is None:
                self._server = await loop.create_server(lambda: Link(self, None), host, port)
            else:
                self._listener = TlsListener(
                    lambda: Link(self, None),
                    self._ssl_server,
                    handshakes_max=self.settings.strangers_max,
                    handshake_timeout_s=self.settings.handshake_timeout_s,
                )
                await self._listener.start(host, port)
        for peer in sorted(self.peers):
            self._missing[peer] = asyncio.Event()
            self._missing[peer].set()
            self._pursuits.append(loop.create_task(self._pursue(peer)))

    def send(self, peer: str, term: int, message: Message) -> bool:
        """Queue a message, stamped with this node's `term`. Returns False if it was not sent."""
        link = self._links.get(peer)
        if link is None:
            return False
        try:
            body = encode(term, message)
        except BadMessage as error:
            _log.error("%s: not sent to %s: %s", self.node, peer, error)
            return False
        return link.send(body)

    def connected(self) -> frozenset[str]:
        """Ids of the currently connected peers."""
        return frozenset(self._links)

    async def stop(self) -> None:
        """Close everything. No handler is called after this returns."""
        self._handlers = None
        server, self._server = self._server, None
        if server is not None:
            # The listening socket first: a peer that loses its connection to us and dials again is refused.
            server.close()
        listener, self._listener = self._listener, None
        if listener is not None:
            await listener.close()
        for pursuit in self._pursuits:
            pursuit.cancel()
        await asyncio.gather(*self._pursuits, return_exceptions=True)
        self._pursuits = []
        links = [*self._links.values(), *self._strangers]
        for link in links:
            link.drop(None)
        for link in links:
            await link.ended.wait()
        if server is not None:
            await server.wait_closed()

    async def _pursue(self, peer: str) -> None:
        """Dial this peer, or probe it, for as long as there is no connection to it."""
        loop = asyncio.get_running_loop()
        place, dials = self._places[peer], self.node > peer
        # The first retries come soon: a dying process may still accept while its sockets are closed one by one.
        pause_s = first_pause_s = self.settings.retry_s / 16
        said = ""
        refusals = 0
        while True:
            if not self._missing[peer].is_set():
                await self._missing[peer].wait()
                pause_s = first_pause_s
            try:
                async with asyncio.timeout(self.settings.connect_timeout_s):
                    if dials:
                        link = await self._dial(peer)
                    else:
                        probe, _ = await place.connect(asyncio.Protocol)
                        probe.abort()
            except ConnectionRefusedError:
                if self._handlers is not None and peer not in self._links:
                    self._handlers.refused(peer)
            except ssl.SSLError as error:
                # A server answers, but it is not our peer. That will not fix itself, so log it once.
                if said != (said := f"{error.reason}"):
                    _log.warning("%s: TLS handshake with %s failed: %s", self.node, peer, error)
            except socket.gaierror as error:
                # This is normal while all nodes start, but it is also the only sign of a misspelled name.
                if said != (said := f"{error.strerror}"):
                    _log.warning("%s: cannot resolve the host of %s, %s: %s", self.node, peer, place.host, error)
            except (OSError, TimeoutError) as error:
                _log.debug("%s: cannot reach %s: %r", self.node, peer, error)
            else:
                if dials:
                    began_s = loop.time()
                    await link.ended.wait()
                    refusals = 0 if link.established else refusals + 1
                    if refusals == _REFUSALS:
                        _log.warning(
                            "%s: %s refuses connections from this node: it may belong to another cluster, have another "
                            "secret or generation, list other nodes, or reject this node's certificate; its log shows "
                            "why. If there is a proxy in front of it, the node may just be down",
                            self.node,
                            peer,
                        )
                    if link.established and loop.time() - began_s > self.settings.retry_s:
                        pause_s = first_pause_s
                        continue  # the connection was healthy, so check at once whether the peer is alive
            await asyncio.sleep(pause_s * self._rng.uniform(0.5, 1.0))
            pause_s = min(pause_s * 2, self.settings.retry_s)

    async def _dial(self, peer: str) -> Link:
        link = Link(self, peer)
        try:
            await self._places[peer].connect(lambda: link, tls=self._ssl_client, called=peer)
        except BaseException:
            # This includes cancellation by `stop` or by the timeout.
            link.give_up()
            raise
        return link

    # Callbacks of the links.

    def vouched(self, transport: asyncio.Transport) -> frozenset[str]:
        """The peers that the other end may be, according to its certificate; without TLS, all."""
        if self._identify is None:
            return self.peers
        der = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        return self.peers & self._identify(der) if der else frozenset()

    def admit(self, link: Link, *, accepted: bool) -> bool:
        """Register a connection that is starting its handshake. Returns False if too many are unauthenticated."""
        if accepted and sum(1 for other in self._strangers if other.accepted) >= self.settings.strangers_max:
            return False
        self._strangers.add(link)
        return True

    def joined(self, link: Link) -> None:
        """Adopt an authenticated connection. It replaces any older one, which the peer has abandoned."""
        assert link.peer is not None
        self._strangers.discard(link)
        if self._handlers is None:
            link.drop(None)
            return
        older = self._links.pop(link.peer, None)
        if older is not None:
            older.drop("the peer has connected again")
            self._handlers.disconnected(link.peer)
        self._links[link.peer] = link
        self._missing[link.peer].clear()
        _log.info("%s: connected to %s", self.node, link.peer)
        self._handlers.connected(link.peer)

    def left(self, link: Link) -> None:
        """A connection has ended."""
        self._strangers.discard(link)
        if link.peer is None or self._links.get(link.peer) is not link:
            return
        del self._links[link.peer]
        self._missing[link.peer].set()
        _log.info("%s: lost the connection to %s", self.node, link.peer)
        if self._handlers is not None:
            self._handlers.disconnected(link.peer)

    def received(self, link: Link, body: bytes | bytearray) -> None:
        """Handle a frame from an authenticated peer. Raises `BadFrame`."""
        assert link.peer is not None
        try:
            term, message = decode(body)
        except BadMessage as error:
            _log.warning("%s: dropped a message from %s: %s", self.node, link.peer, error)
            return
        if self._handlers is not None:
            self._handlers.message(link.peer, term, message)
