"""Parses request heads (the request line and headers) for the fast path, and caches them, since clients repeat them.

Only plain requests are accepted: HTTP/1.1, one `Host`, a body of known length, and no special features. These rules are
stricter than HTTP's, so that no proxy or parser can interpret such a request differently. Any other request is left to
aiohttp.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from multidict import CIMultiDict, CIMultiDictProxy, MultiMapping
from yarl import URL

LONGEST: Final = 8000
"""The longest head that the fast path parses, in bytes. Longer ones are left to aiohttp."""

_MOST_LINES: Final = 100
_REMEMBERED: Final = 1024
"""The capacity of the cache. A full cache is cleared, and frequent heads soon return."""

_SHORT: Final = 2000
"""The longest head that is cached, in bytes."""

_PLAIN: Final = re.compile(
    rb"(GET|HEAD|POST|PUT|DELETE|PATCH|OPTIONS) (/[!\"$-~]*+) HTTP/1\.1\r\n"
    rb"((?:[!#$%&'*+.^_`|~0-9A-Za-z-]++:[\t -~]*+\r\n)++)\r\n"
)
_ONCE: Final = ("Idempotency-Key", "traceparent", "tracestate")
_APART: Final = re.compile(rb"\r\n(Content-Length|Idempotency-Key|[Tt]race(?:parent|state)): ([!-~]++)(?=\r\n)")
"""Headers that vary per request. Heads that differ only in these share one parse result and handler."""

_SPECIAL: Final = ("Transfer-Encoding", "Expect", "Upgrade")
_H2C_OFFER: Final = "upgrade, http2-settings"
"""The `Connection` header with which Java's HTTP client and `curl --http2` offer HTTP/2. The offer is ignored."""

_LENGTH: Final = re.compile(r"[0-9]{1,12}")


class Head(NamedTuple):
    """A request's method, URL and headers, with the properties of its connection.

    secure: whether the connection uses TLS.
    certified: the name in the client's certificate, which is from a trusted CA. Empty if it presented none.
    """

    method: str
    url: URL
    headers: MultiMapping[str]
    secure: bool
    certified: str


class ParsedHead[T](NamedTuple):
    """A parsed request head, and the handler that was created for it.

    length: the length of the body.
    last: whether the client asked to close the connection after the response.
    to_head: whether the method is HEAD.
    """

    call: T
    headers: MultiMapping[str]
    length: int
    last: bool
    to_head: bool


class _Cache[T](dict[bytes, ParsedHead[T]]):
    """Parsed heads by their bytes. Unlike a plain dict, it can be referenced weakly."""


class Heads[T]:
    """The parser and cache of request heads for one server.

    call: creates the handler for a head, or returns None if aiohttp must handle the request. The head may lack the
        headers that vary per request: the content length, the idempotency key and the trace context.
    """

    def __init__(self, call: Callable[[Head], T | None], *, secure: bool) -> None:
        self._call, self._secure = call, secure
        self._uncertified: _Cache[T] = _Cache()
        self._known = WeakValueDictionary({"": self._uncertified})
        """A cache for each certificate's name, since equal heads may come from different callers. It lasts as long as
        a connection uses it.
        """

    def known(self, *, certified: str) -> dict[bytes, ParsedHead[T]]:
        """The cached heads of the clients whose certificate has this name; see `Head`."""
        cache = self._known.get(certified)
        if cache is None:
            cache = self._known[certified] = _Cache()
        return cache

    def forget(self) -> None:
        """Empty all caches. They are emptied in place, because open connections hold them."""
        for cache in self._known.values():
            cache.clear()

    def read(self, raw: bytes, *, certified: str) -> ParsedHead[T] | None:
        """Parse a head that is not in the cache. Return None if aiohttp must handle the request."""
        apart = _APART.findall(raw)
        common = _APART.sub(b"", raw) if apart else raw
        known = self.known(certified=certified).get(common) or self._read(common, certified=certified)
        if known is None or not apart:
            return known
        headers = CIMultiDict(known.headers)
        for name, value in apart:
            if name.decode() in headers:
                return None
            headers[name.decode()] = value.decode()
        length = _length(headers)
        if length is None:
            return None
        known = known._replace(headers=CIMultiDictProxy(headers), length=length)
        if not any(name in headers for name in _ONCE):
            self._remember(raw, known, certified=certified)
        return known

    def _read(self, raw: bytes, *, certified: str) -> ParsedHead[T] | None:
        plain = _PLAIN.fullmatch(raw) if len(raw) <= LONGEST else None
        if plain is None:
            return None
        method, target, lines = plain[1].decode(), plain[2].decode(), plain[3].decode().split("\r\n")
        headers: CIMultiDict[str] = CIMultiDict()
        for line in lines[:-1]:
            name, _, value = line.partition(":")
            if name in headers:
                return None
            headers[name] = value.strip(" \t")
        connection, length = headers.get("Connection", "keep-alive").lower(), _length(headers)
        if connection == _H2C_OFFER and headers.get("Upgrade") == "h2c":
            connection = "keep-alive"
            del headers["Upgrade"]
        if (
            len(headers) > _MOST_LINES
            or "Host" not in headers
            or connection not in ("keep-alive", "close")
            or length is None
            or any(name in headers for name in _SPECIAL)
        ):
            return None
        path, _, query = target.partition("?")
        head = Head(
            method,
            URL.build(path=path, query_string=query, encoded=True),
            CIMultiDictProxy(headers),
            self._secure,
            certified,
        )
        call = self._call(head)
        if call is None:
            return None
        known = ParsedHead(call, head.headers, length, connection == "close", method == "HEAD")
        self._remember(raw, known, certified=certified)
        return known

    def _remember(self, raw: bytes, known: ParsedHead[T], *, certified: str) -> None:
        remembered = self.known(certified=certified)
        if len(remembered) >= _REMEMBERED:
            remembered.clear()
        if len(raw) <= _SHORT:
            remembered[raw] = known


def _length(headers: MultiMapping[str]) -> int | None:
    """The length of the body, or None if `Content-Length` is not a plain decimal number."""
    text = headers.get("Content-Length", "0")
    return int(text) if _LENGTH.fullmatch(text) else None
