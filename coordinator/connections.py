"""A minimal HTTP/1.1 client with keep-alive connections, for the leader's messages and the Python client's requests.

A general-purpose client spends more CPU time on such a small request than the server spends on answering it, and each
transaction needs several. This client can only send a body of known length and read a response of bounded length, over
TCP or TLS; httptools does the parsing. It does not support redirects, compression or cookies.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

import httptools

from outlast.cluster.replication.network.dialing import ServerAddress

from .reading.addresses import is_loopback, why_unanswered

NO_ANSWER: Final = "no answer within"
"""Begins the error message of a request that has timed out. The doctor matches on it."""

_MAX_HEADERS_BYTES: Final = 16 << 10
IDLE_S: Final = 30.0
"""An idle connection is closed after this time: most servers close theirs after a minute or more."""

AGE_S: Final = 30.0
"""A connection of this age is not reused, because its host name may resolve to another address by now."""

_TICK_S: Final = 0.001
"""Timers may end this much early."""

_MOST_KNOWN: Final = 32
"""How many response heads a connection caches. They differ in content length, and perhaps in the `Date` header."""

_LONG_HEAD: Final = 1 << 10
"""Response heads of this length or more are not cached."""

_REPORTED: Final = frozenset({b"retry-after", b"outlast-leader", b"outlast-nodes"})
"""The response headers that `Connections.request` returns."""


class PostFailed(Exception):
    """There was no valid HTTP answer: whether the request was carried out is unknown. The text says why."""


class NotAnswered(PostFailed):
    """The connection was established, but no response arrived in time."""


class NotConnected(PostFailed):
    """There was no connection, so nothing was sent."""


class Disconnected(PostFailed):
    """The connection ended before the response did."""


class Connections:
    """A pool of connections by origin. It opens one per concurrent request, and reuses idle ones.

    tls: the context for https; None uses the system's trusted CAs. A bearer token is sent to hosts other than loopback
        only over TLS.
    server: what error messages call the other side.
    """

    def __init__(
        self,
        *,
        timeout_s: float,
        connect_timeout_s: float,
        headers: dict[str, str],
        tls: ssl.SSLContext | None = None,
        server: str = "participant",
    ) -> None:
        self._timeout_s = timeout_s
        self._new_connection = partial(_Connection, server)
        self._requesting: set[_Connection] = set()
        self._tls = tls
        self._connect_timeout_s = connect_timeout_s
        self._headers = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self._origins: dict[str, _Origin] = {}

    async def post(
        self,
        url: str,
        path: str,
        content_type: str,
        body: bytes,
        *,
        most: int,
        token: str | None = None,
        traceparent: str | None = None,
        tracestate: str | None = None,
    ) -> tuple[int, str, bytes]:
        """Send `body` to `url` + `path`; return the answer's status, content type and body, of at most `most` bytes.

        token: sent as a bearer token.
        traceparent, tracestate: the headers of these names.
        Raises `PostFailed`.
        """
        origin = self._origins.get(url)
        if origin is None:
            origin = self._origins[url] = self._origin(url)
        if token is not None and not origin.is_private:
            raise NotConnected(
                "no connection: a token can be sent to a non-loopback address only over TLS; register an https URL"
            )
        request = origin.request(path, content_type, token, body, traceparent, tracestate)
        failure: type[PostFailed] = NotConnected
        while True:
            connection = origin.take_idle()
            kept = connection is not None
            if connection is None:
                connection = await self._connect(origin, failure, self._connect_timeout_s)
            try:
                answer = await connection.ask(request, self._timeout_s, most)
            except _ClosedEarly as error:
                if kept:
                    # The server closed it while it was idle; a new connection shows what is wrong.
                    failure = PostFailed
                    continue
                raise Disconnected(str(error)) from error
            except asyncio.CancelledError:
                connection.close()
                raise
            self._give_back(url, origin, connection)
            return answer

    async def request(
        self, url: str, method: str, path: str, headers: Mapping[str, str], body: bytes, *, most: int, timeout_s: float
    ) -> tuple[int, Mapping[bytes, str], bytes]:
        """Send any request, and return the response's status, its `_REPORTED` headers and its body.

        Unlike `post`, this never repeats the request, so the caller knows how many attempts may have taken effect.
        Raises `PostFailed`; a failure to connect is its cause.
        """
        origin = self._origins.get(url)
        if origin is None:
            origin = self._origins[url] = self._origin(url)
        connection = origin.take_idle()
        if connection is None:
            now_s = asyncio.get_running_loop().time
            until_s = now_s() + timeout_s
            connection = await self._connect(origin, NotConnected, min(self._connect_timeout_s, timeout_s))
            timeout_s = until_s - now_s()
        self._requesting.add(connection)
        try:
            status, _, answer = await connection.ask(origin.any_request(method, path, headers, body), timeout_s, most)
        except _ClosedEarly as error:
            raise Disconnected(str(error)) from error
        except BaseException:
            connection.close()
            raise
        finally:
            self._requesting.discard(connection)
        self._give_back(url, origin, connection)
        return status, connection.reported, answer

    def _give_back(self, url: str, origin: _Origin, connection: _Connection) -> None:
        if connection.reusable:
            if self._origins.get(url) is origin:
                origin.give_back(connection)
            else:
                connection.close()

    def _origin(self, url: str) -> _Origin:
        parts = urlsplit(url)
        if parts.scheme != "https":
            return _Origin(url, None, self._headers)
        if self._tls is None:
            # Created on first use, because loading the system's CAs is slow.
            self._tls = ssl.create_default_context()
        return _Origin(url, self._tls, self._headers)

    async def _connect(self, origin: _Origin, failure: type[PostFailed], within_s: float) -> _Connection:
        try:
            async with asyncio.timeout(within_s):
                _, connection = await origin.place.connect(self._new_connection, tls=origin.tls)
        except TimeoutError as error:
            raise failure(f"no connection within {within_s:.3g} s") from error
        except (OSError, ValueError) as error:  # ValueError: an invalid host name
            raise failure(f"no connection: {why_unanswered(error)}") from error
        return connection

    def leave(self, url: str) -> None:
        """Close the idle connections to `url`, which is no longer used. Busy ones close when their request ends."""
        origin = self._origins.pop(url, None)
        if origin is not None:
            origin.close()

    def close(self) -> None:
        """Close the connections. A `request` in progress fails; a `post` keeps its connection until it ends."""
        for connection in self._requesting:
            connection.close()
        for origin in self._origins.values():
            origin.close()
        self._origins.clear()


class _Origin:
    """The server at one URL, and its idle connections, with the most recently used one last."""

    def __init__(self, url: str, tls: ssl.SSLContext | None, headers: str) -> None:
        parts = urlsplit(url)
        self.place = ServerAddress(parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80))
        self.tls = tls
        self.is_private = tls is not None or is_loopback(parts.hostname or "")
        self._path = parts.path.rstrip("/")
        self._headers = f"Host: {parts.netloc}\r\nAccept-Encoding: identity\r\n{headers}"
        self._heads: dict[tuple[str, str, str | None], bytes] = {}
        self._idle: deque[_Connection] = deque()

    def request(
        self,
        path: str,
        content_type: str,
        token: str | None,
        body: bytes,
        traceparent: str | None,
        tracestate: str | None,
    ) -> bytes:
        """A POST of `body`. Only the length and the trace differ between the heads of requests to one path."""
        head = self._heads.get((path, content_type, token))
        if head is None:
            headers = self._headers if token is None else f"{self._headers}Authorization: Bearer {token}\r\n"
            text = f"POST {self._path}{path} HTTP/1.1\r\n{headers}Content-Type: {content_type}\r\nContent-Length: "
            head = self._heads[path, content_type, token] = text.encode("ascii")
        trace = b"" if traceparent is None else b"traceparent: %b\r\n" % traceparent.encode("ascii")
        if tracestate is not None:
            trace += b"tracestate: %b\r\n" % tracestate.encode("ascii")
        return b"%b%d\r\n%b\r\n%b" % (head, len(body), trace, body)

    def any_request(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> bytes:
        """A request with any method and headers. Raises ValueError if a header contains a line break."""
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        if lines.count("\n") != len(headers) or lines.count("\r") != len(headers):
            raise ValueError("a header must not contain a line break")
        if method != "GET":
            lines += f"Content-Length: {len(body)}\r\n"
        return f"{method} {self._path}{path} HTTP/1.1\r\n{self._headers}{lines}\r\n".encode() + body

    def take_idle(self) -> _Connection | None:
        now_s = asyncio.get_running_loop().time()
        while self._idle and self._idle[0].used_s < now_s - IDLE_S:
            self._idle.popleft().close()
        while self._idle:
            connection = self._idle.pop()
            if connection.reusable:
                return connection
        return None

    def give_back(self, connection: _Connection) -> None:
        if self.place.is_name and connection.used_s - connection.made_s > AGE_S:
            connection.close()
        else:
            self._idle.append(connection)

    def close(self) -> None:
        for connection in self._idle:
            connection.close()
        self._idle.clear()


class _ClosedEarly(Exception):
    """The connection ended before the first byte of an answer."""


class _Connection(asyncio.Protocol):
    """A connection that carries one request at a time. The names of the `on_...` methods are httptools'.

    used_s: when its last request was sent.
    reported: the `_REPORTED` headers of its last response.
    """

    def __init__(self, server: str = "participant") -> None:
        self._server = server
        self.reported: dict[bytes, str] = {}
        self.reusable = True
        self._loop = asyncio.get_running_loop()
        self.made_s = self.used_s = self._loop.time()
        self._transport: asyncio.WriteTransport | None = None
        self._answer: asyncio.Future[tuple[int, str, bytes]] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._parser: Any = httptools.HttpResponseParser(self)
        self._parts: list[bytes] = []
        self._size, self._headed = 0, False
        self._known: dict[bytes, tuple[int, int, str, dict[bytes, str]]] = {}
        """Maps the heads of earlier responses to their total length, status, content type and reported headers."""

    def ask(self, request: bytes, timeout_s: float, most: int) -> asyncio.Future[tuple[int, str, bytes]]:
        """Send `request`, and return a future for the response, which may fail with `PostFailed` or `_ClosedEarly`."""
        answer = self._answer = self._loop.create_future()
        self._most, self._size, self._headed = most, 0, False
        self.used_s, self._timeout_s = self._loop.time(), timeout_s
        if self._transport is None or self._transport.is_closing():
            self._fail(_ClosedEarly("the connection was closed"))
            return answer
        if self._timer is not None and self._timer.when() > self.used_s + timeout_s + _TICK_S:
            self._timer.cancel()  # it was set for a request with a longer timeout
            self._timer = None
        if self._timer is None:
            self._timer = self._loop.call_later(timeout_s, self._check_time)
        self._transport.write(request)
        return answer

    def close(self) -> None:
        """Close the connection at once, also during a request."""
        self.reusable = False
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None:
            self._transport.abort()

    def _fail(self, error: Exception) -> None:
        self.close()
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(error)

    def _check_time(self) -> None:
        """Time out a request that takes too long. One timer serves all requests that are sent before it fires."""
        self._timer = None
        if self._answer is None:
            return
        left_s = self.used_s + self._timeout_s - self._loop.time()
        if left_s < _TICK_S:
            self._fail(NotAnswered(f"{NO_ANSWER} {self._timeout_s:g} s"))
        else:
            self._timer = self._loop.call_later(left_s, self._check_time)

    # -------------------------------------------------------------------------------------------- asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # a stream transport can be written to

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is None and self._headed and not self._framed and self._answer is not None:
            self._give_answer()  # an answer without a length ends with the connection
        text = f"the connection broke: {exc or f'closed by the {self._server}'}"
        self._fail(Disconnected(text) if self._size else _ClosedEarly(text))

    def data_received(self, data: bytes) -> None:
        answer = self._answer
        if answer is None or answer.done():
            self.close()  # bytes without a request
            return
        self._size += len(data)
        if self._size > self._most + _MAX_HEADERS_BYTES:
            self._fail(PostFailed(f"the response exceeds {self._most} bytes"))
            return
        is_first = self._size == len(data)
        if is_first:
            # Most answers differ from earlier ones only in their bodies, if at all.
            body_at = data.find(b"\r\n\r\n") + 4
            known = self._known.get(data[:body_at])
            if known is not None and known[0] == len(data):
                self._answer, self.reported = None, known[3]
                answer.set_result((known[1], known[2], data[body_at:]))
                return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self._fail(PostFailed(f"the response is not HTTP: {error!r:.200}"))
            return
        if is_first and self._answer is None and self.reusable:
            status, content_type, body = answer.result()
            if body_at < _LONG_HEAD and body == data[body_at:]:
                if len(self._known) >= _MOST_KNOWN:
                    self._known.clear()
                self._known[data[:body_at]] = len(data), status, content_type, self.reported

    # -------------------------------------------------------------------------------------------- httptools

    def on_header(self, name: bytes, value: bytes) -> None:
        """Note the content type, whether the answer's length is given, and why the answer cannot be used.

        The parser knows all other headers. Those behind the body are ignored.
        """
        if self._headed:
            return
        name = name.lower()
        if name == b"content-type":
            self._content_type = value.partition(b";")[0].strip().lower().decode("latin-1")
        elif name in (b"content-length", b"transfer-encoding"):
            self._framed = True
        elif name == b"content-encoding":
            self._packed = value.strip().lower().decode("latin-1")
        elif name == b"location":
            self._location = value.decode("latin-1")
        elif name in _REPORTED:
            self.reported[name] = value.decode("latin-1").strip()

    def on_message_begin(self) -> None:
        """Begin an answer. Another one may only follow an interim answer."""
        self._content_type, self._parts, self._headed, self._framed = "", [], False, False
        self._packed = self._location = ""
        if self._answer is None or self._answer.done():
            self.close()
        self.reported = {}

    def on_body(self, body: bytes) -> None:
        """Add a piece of the body."""
        self._parts.append(body)

    def on_headers_complete(self) -> None:
        """Read from the headers whether the server will take another request."""
        self._keep = self._parser.should_keep_alive()
        self._headed = self._parser.get_status_code() >= 200

    def on_message_complete(self) -> None:
        """Return the answer, unless it is an interim one: then the real one follows."""
        if self._parser.get_status_code() >= 200:
            self._give_answer()
            if not self._keep:
                self.close()

    def _give_answer(self) -> None:
        answer = self._answer
        if answer is None or answer.done():
            return
        status = self._parser.get_status_code()
        if 300 <= status < 400 and self._location:
            self._fail(PostFailed(f"status {status}: it redirects to {self._location!r:.200}"))
        elif self._packed not in ("", "identity"):
            self._fail(PostFailed(f"status {status}, with the unsupported Content-Encoding {self._packed!r:.40}"))
        else:
            self._answer = None
            answer.set_result((status, self._content_type, b"".join(self._parts)))
