"""One connection between two nodes: authenticates the peer, then splits the byte stream into frames.

Nothing is parsed as a message until the peer has proved that it knows the cluster's secret. The handshake has four
frames:

    dialer   -> acceptor   hello      (magic, version, cluster, from, to, nonce)
    acceptor -> dialer     challenge  (nonce)
    dialer   -> acceptor   proof      HMAC-SHA256 over all of the above, and over "dialer"
    acceptor -> dialer     proof      the same over "acceptor"

The dialer authenticates first, so an unauthenticated caller learns nothing that depends on the secret. Each proof
covers the role and both node ids, so it cannot be reflected or reused for another node. Unauthenticated connections are
limited in frame size (`handshake_bytes_max`), in duration and in number (`strangers_max`). A frame's length is checked
before its body is read.

**With TLS**, both ends must present a certificate. The TLS handshake verifies its issuer, and the node that it names is
read before the first frame. The peer must then prove its knowledge of the secret as that same node.

**Versioning.** `_VERSION`, which is sent in the hello, covers this handshake and the frame format. Nodes of different
versions cannot communicate at all, so a change takes two releases: the first accepts both versions and sends the old
one, and the second sends the new one. New message types need no new version (see `messages.py`).
"""

import asyncio
import hashlib
import hmac
import logging
import reprlib
import secrets
import socket
import ssl
import struct
from collections.abc import Callable
from typing import Any, Protocol, cast

import msgpack

from ..settings import TransportSettings
from .log_limiter import LogLimiter
from .messages import BadFrame, unpack

# A Python that was built with old Linux headers, such as conda-forge's, lacks this name although the kernel has it.
_TCP_USER_TIMEOUT: int = getattr(socket, "TCP_USER_TIMEOUT", 18)

_log = logging.getLogger(__name__)

_LENGTH = struct.Struct(">I")
_MAGIC = "outlast raft"
_VERSION = 1
_NONCE_BYTES = 32
_UNREAD = 4
"""This many messages of the largest size may be buffered for a peer, even if that exceeds the usual limit."""


class LinkCallbacks(Protocol):
    """The transport that a link belongs to."""

    node: str
    cluster: str
    secret: bytes
    settings: TransportSettings
    peers: frozenset[str]
    limiter: LogLimiter

    def vouched(self, transport: asyncio.Transport) -> frozenset[str]:
        """The peers that the other end may be, according to its certificate; without TLS, all."""
        ...

    def admit(self, link: Link, *, accepted: bool) -> bool:
        """Register a connection that is starting its handshake. Returns False if too many are unauthenticated."""
        ...

    def joined(self, link: Link) -> None:
        """The other end has proved that it is `link.peer`."""
        ...

    def left(self, link: Link) -> None:
        """A connection has ended."""
        ...

    def received(self, link: Link, body: bytes | bytearray) -> None:
        """Handle a frame from an authenticated peer. Raises `BadFrame`."""
        ...


class Link(asyncio.Protocol):
    """One connection: first the handshake, then frames.

    `dialed` is the peer's id, or None for an accepted connection.
    """

    def __init__(self, owner: LinkCallbacks, dialed: str | None) -> None:
        self.peer: str | None = dialed
        self.accepted = dialed is None
        self.established = False
        self.ended = asyncio.Event()
        self._owner = owner
        self._settings = owner.settings
        self._transport: asyncio.Transport | None = None
        self._dropped = False
        self._silent = True
        self._rest = bytearray()
        self._largest = 0
        """The size of the largest message that was sent."""
        self._vouched: frozenset[str] = frozenset()
        self._nonces: tuple[bytes, bytes] = (b"", b"")  # the dialer's, the acceptor's
        self._expected: Callable[[Any], None] = self._hello if self.accepted else self._challenge
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the handshake."""
        # uvloop's transports do not inherit from asyncio's.
        self._transport = made = cast("asyncio.Transport", transport)
        if not self._owner.admit(self, accepted=self.accepted):
            self.drop("too many handshakes are in progress")
            return
        self._vouched = self._owner.vouched(made)
        if not self._vouched or (self.peer is not None and self.peer not in self._vouched):
            self.drop(f"its certificate does not belong to {self.peer or 'any node in the loaded [[nodes]] list'}")
            return
        _set_options(made.get_extra_info("socket"), self._settings.unanswered_timeout_s)
        self._deadline = asyncio.get_running_loop().call_later(
            self._settings.handshake_timeout_s, self.drop, "its handshake took too long"
        )
        if not self.accepted:
            nonce = secrets.token_bytes(_NONCE_BYTES)
            self._nonces = (nonce, b"")
            self._say((_MAGIC, _VERSION, self._owner.cluster, self._owner.node, self.peer, nonce))

    def data_received(self, data: bytes) -> None:
        """Handle the whole frames, and keep the rest for later."""
        self._silent = False
        unread: bytes | bytearray = data
        if self._rest:
            self._rest += data
            unread = self._rest
        try:
            position = self._take_frames(unread)
        except BadFrame as error:
            self.drop(str(error))
            return
        if position or unread is not self._rest:
            self._rest = bytearray(unread[position:])

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the owner that the connection has ended."""
        refused = isinstance(exc, ssl.SSLError)
        if not self.established and not self._dropped and (refused or not self._silent):
            # A probe sends nothing at all, and is not worth a log line.
            why = f": {exc}" if refused else ""
            self._complain(
                "hung up", f"{self._name()} closed the connection during the handshake{why}; its log may say more"
            )
        self._dropped = True
        self._rest = bytearray()
        if self._deadline is not None:
            self._deadline.cancel()
        self.ended.set()
        self._owner.left(self)

    def send(self, body: bytes) -> bool:
        """Queue one frame.

        Returns False if the connection is closed, or is closed now because the peer is not reading.
        """
        if self._dropped or self._transport is None:
            return False
        self._largest = max(self._largest, len(body))
        most = max(self._settings.send_buffer_bytes_max, _UNREAD * self._largest)
        if self._transport.get_write_buffer_size() + len(body) > most:
            self.drop("the peer is not reading its messages")
            return False
        self._transport.write(_LENGTH.pack(len(body)) + body)
        return True

    def drop(self, why: str | None) -> None:
        """Close immediately, discarding unsent data. Logs `why` if it is given."""
        if self._dropped:
            return
        self._dropped = True
        if why is not None and self.established:
            _log.warning("%s: closed the connection with %s: %s", self._owner.node, self._name(), why)
        elif why is not None:
            self._complain(why, f"closed the connection with {self._name()}: {why}")
        if self._transport is not None:
            self._transport.abort()

    def give_up(self) -> None:
        """Clean up a cancelled dial. uvloop may have connected it, and then closes it without `connection_lost`."""
        if self._transport is not None and not self.ended.is_set():
            self.drop(None)
            self.connection_lost(None)

    def _take_frames(self, data: bytes | bytearray) -> int:
        """Handle all whole frames; return where the rest begins."""
        position = 0
        while len(data) - position >= _LENGTH.size and not self._dropped:
            (length,) = _LENGTH.unpack_from(data, position)
            limit = self._settings.frame_bytes_max if self.established else self._settings.handshake_bytes_max
            if length > limit:
                raise BadFrame(f"a frame of {length} bytes exceeds the limit of {limit}")
            end = position + _LENGTH.size + length
            if end > len(data):
                break
            body = data[position + _LENGTH.size : end]
            position = end
            if self.established:
                self._owner.received(self, body)
            else:
                self._expected(unpack(bytes(body)))
        return position

    # The handshake. Each step checks one frame of the other end.

    def _hello(self, frame: Any) -> None:
        if type(frame) is not tuple or len(frame) != 6 or frame[0] != _MAGIC:
            raise BadFrame("it did not send a valid Outlast handshake")
        _magic, version, cluster, dialer, acceptor, nonce = frame
        if version != _VERSION:
            raise BadFrame(
                f"it speaks version {_shown(version)} of the protocol, but this node speaks version {_VERSION}"
            )
        if cluster != self._owner.cluster:
            raise BadFrame(f"it belongs to cluster {_shown(cluster)}, but this node belongs to {self._owner.cluster!r}")
        if acceptor != self._owner.node:
            raise BadFrame(f"it expects node {_shown(acceptor)} here")
        if type(dialer) is str and dialer not in {*self._owner.peers, self._owner.node}:
            raise BadFrame(
                f"{_shown(dialer)} is not among the nodes in this node's configuration (see `outlast help OPERATIONS`)"
            )
        if type(dialer) is not str or dialer <= self._owner.node:
            raise BadFrame(f"node {_shown(dialer)} must not connect to this node")
        if dialer not in self._vouched:
            raise BadFrame(f"it claims to be {dialer}, but its certificate names another node")
        if type(nonce) is not bytes or len(nonce) != _NONCE_BYTES:
            raise BadFrame("it sent an invalid nonce in the handshake")
        self.peer = dialer
        self._nonces = (nonce, secrets.token_bytes(_NONCE_BYTES))
        self._expected = self._proof
        self._say((self._nonces[1],))

    def _challenge(self, frame: Any) -> None:
        if type(frame) is not tuple or len(frame) != 1 or type(frame[0]) is not bytes or len(frame[0]) != _NONCE_BYTES:
            raise BadFrame("it sent an invalid challenge in the handshake")
        self._nonces = (self._nonces[0], frame[0])
        self._expected = self._proof
        self._say((self._prove("dialer"),))

    def _proof(self, frame: Any) -> None:
        """The other end's proof; the acceptor answers with its own."""
        if type(frame) is not tuple or len(frame) != 1 or type(frame[0]) is not bytes:
            raise BadFrame("it sent a malformed authentication proof in the handshake")
        if not hmac.compare_digest(frame[0], self._prove("dialer" if self.accepted else "acceptor")):
            raise BadFrame("authentication failed, because the two nodes have different secrets")
        if self.accepted:
            self._say((self._prove("acceptor"),))
        assert self._deadline is not None
        self._deadline.cancel()
        self.established = True
        self._owner.joined(self)

    def _prove(self, role: str) -> bytes:
        ends = (self._owner.node, self.peer)
        acceptor, dialer = ends if self.accepted else ends[::-1]
        proved = (role, _MAGIC, _VERSION, self._owner.cluster, dialer, acceptor, *self._nonces)
        return hmac.digest(self._owner.secret, msgpack.packb(proved), hashlib.sha256)

    def _say(self, frame: tuple[object, ...]) -> None:
        self.send(msgpack.packb(frame))

    def _complain(self, kind: str, line: str) -> None:
        """Log a rate-limited warning about an unauthenticated peer."""
        where = self._transport.get_extra_info("peername") if self._transport is not None else None
        self._owner.limiter.warn(f"{where[0] if where else where}", kind, f"{self._owner.node}: {line}")

    def _name(self) -> str:
        where = self._transport.get_extra_info("peername") if self._transport is not None else None
        return f"{self.peer or 'an unknown caller'}{f' at {where}' if where else ''}"


def _shown(value: object) -> str:
    """Format an untrusted value for a log line. Plain `repr` would recurse into nesting of any depth."""
    return reprlib.repr(value)[:80]


def _set_options(sock: socket.socket | None, unanswered_timeout_s: float) -> None:
    """Disable Nagle's algorithm, and enable keepalives and timeouts that detect a vanished peer."""
    if sock is None:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, max(1, int(unanswered_timeout_s / 2)))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, max(1, int(unanswered_timeout_s / 2)))
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, int(unanswered_timeout_s * 1000))
