"""The HTTP client of the `outlast` command and the demo: calls one node, or each node in turn until one responds.

Applications use `coordinator.client` instead. Unlike that client, this one also calls participants, streams backups,
and returns error responses instead of raising them, because the command prints them.
"""

import asyncio
import random
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import aiohttp

from outlast.coordinator.client.calls import may_have_been_done, rules_out_earlier_tries
from outlast.coordinator.client.retries import backoff_s, jittered_s
from outlast.coordinator.client.sender import retry_after_s
from outlast.coordinator.client.tls import context_of
from outlast.coordinator.config import ConfigError
from outlast.coordinator.protocol.causes import one_line
from outlast.coordinator.reading.addresses import (
    BAD_EXTENSIONS,
    CERTIFICATE_EXPIRED,
    NAME_KEPT_S,
    STRICT_CHECKS,
    is_loopback,
    speaks_no_tls,
    why_unanswered,
)
from outlast.coordinator.reading.json_text import MAX_NESTING, json_bytes, json_value, nested_too_deeply
from outlast.coordinator.serving.tls import presented_chain

MAX_ANSWER_BYTES: Final = 16 << 20
"""The largest response that is read. A page of a thousand transactions is much smaller."""

_PART_BYTES: Final = 64 << 10
_LONGEST_PAUSE_S: Final = 1.0
_LEAST_TRY_S: Final = 0.1
"""No retry starts with less time left than this: its timeout would only replace a more informative earlier result."""

_PROBE_S: Final = 1.0
"""How long to wait for a TLS handshake that only tests whether the server speaks TLS."""

_EARLIER_TRY: Final = "an earlier attempt has an unknown result and may have taken effect"
_MAY_BE_DONE: Final = "the outcome is unknown, and the request may have taken effect"

_RNG: Final = random.Random()  # noqa: S311  # jitter, not cryptography


class Unreachable(Exception):
    """No response was received. It is unknown whether the request arrived."""


class Unverified(Unreachable):
    """The server could not prove its identity. No request was sent, and retrying will not help."""


class BadCertificate(Unverified):
    """The server's certificate was rejected. Another node may have a valid one."""


class OtherScheme(Unverified):
    """The URL uses http for a TLS server, or https for a plain one. The server did not process the request."""


class NotConnected(Unreachable):
    """No connection was made, so no request was sent."""


class ApiResponse(NamedTuple):
    """The response to a request. `body` is the parsed JSON, or else text. For a redirect, it is a problem document."""

    status: int
    body: Any
    retry_after_s: float | None = None

    @property
    def code(self) -> str | None:
        """The code of a problem document."""
        code = self.body.get("code") if isinstance(self.body, dict) else None
        return code if isinstance(code, str) else None

    @property
    def trouble(self) -> str:
        """The message of a problem document, in one line."""
        if isinstance(self.body, dict):
            if message := self.body.get("detail") or self.body.get("title"):
                return str(message)
            # A participant that asks for a retry sends only a reason.
            if why := ": ".join(str(self.body[name]) for name in ("reason", "exception") if self.body.get(name)):
                return f"status {self.status} ({one_line(why)})"
        return f"status {self.status}"


class Caller:
    """Connections to a set of interchangeable nodes. Use it as an async context manager.

    token: the bearer token sent to all of the nodes.
    ca: the file of the CA that issued their certificates; None uses the system's trust store.
    counts_connections: keep `connections` up to date, which slows down every request a little.
    """

    def __init__(
        self,
        urls: Sequence[str] = (),
        *,
        token: str | None = None,
        ca: Path | None = None,
        counts_connections: bool = False,
    ) -> None:
        self.connections = 0
        """How many connections have been opened."""
        self._counts_connections = counts_connections
        self.urls = tuple(url.rstrip("/") for url in urls)
        self.last_responder = ""
        """The URL of the node that gave `anywhere` its most recent final response."""
        self._token = token
        self._tls: ssl.SSLContext | bool = True if ca is None else trusting(ca)
        self._session: aiohttp.ClientSession | None = None
        self.distrusted: dict[str, BadCertificate] = {}
        """The origins whose certificates were rejected, with the errors."""
        self._heard = set[str]()
        """The origins that have responded, whose scheme is therefore correct."""

    async def __aenter__(self) -> Caller:
        headers = {} if self._token is None else {"Authorization": f"Bearer {self._token}"}
        connector = aiohttp.TCPConnector(limit=0, ssl=self._tls, ttl_dns_cache=NAME_KEPT_S)
        trace = aiohttp.TraceConfig()
        trace.on_connection_create_end.append(self._count_connection)
        traces = [trace] if self._counts_connections else None
        self._session = aiohttp.ClientSession(headers=headers, connector=connector, trace_configs=traces)
        return self

    async def _count_connection(self, *_: object) -> None:
        self.connections += 1

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._session is not None:
            await self._session.close()

    def can_skip(self, error: Unreachable) -> bool:
        """Whether `error` is about one node's certificate, and another node may still have a valid one."""
        return isinstance(error, BadCertificate) and any(_origin(url) not in self.distrusted for url in self.urls)

    async def once(
        self,
        method: str,
        url: str,
        *,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        within_s: float,
    ) -> ApiResponse:
        """Send one request to one URL. Raises `Unreachable` if there is no response within `within_s`.

        If the request certainly did not arrive, the error is `NotConnected` or `Unverified`.
        """
        session = self._session_for(url)
        data = None if body is None else json_bytes(body)
        wanted = {"Content-Type": "application/json", **(headers or {})} if data is not None else headers
        try:
            async with session.request(
                method,
                url,
                data=data,
                headers=wanted,
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(total=within_s),
            ) as response:
                answer = await _answer(url, response)
                self._heard.add(_origin(url))
                return answer
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise await self._unreachable(url, error, f"did not respond within {within_s:.3g} s") from error

    def _session_for(self, url: str) -> aiohttp.ClientSession:
        """The session for `url`. Raises `Unverified` if the token must not be sent there."""
        assert self._session is not None, "used outside of its context"
        parts = urlsplit(url)
        if self._token is not None and parts.scheme == "http" and not is_loopback(parts.hostname or ""):
            raise Unverified(f"{url}: a token is sent to non-loopback addresses only over TLS; use an https URL")
        return self._session

    async def download(self, url: str, take: Callable[[bytes], object], *, stall_s: float) -> ApiResponse | None:
        """GET a body of any length, and pass each chunk to `take`. Returns None, or the response if it was not 200.

        Raises `Unreachable` if the body is truncated or no data arrives for `stall_s`. Exceptions from `take`
        propagate.
        """
        session = self._session_for(url)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=stall_s, sock_read=stall_s)
        try:
            async with session.get(url, allow_redirects=False, timeout=timeout) as response:
                if response.status != 200:
                    return await _answer(url, response)
                async for part in response.content.iter_chunked(_PART_BYTES):
                    take(part)
                return None
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise await self._unreachable(url, error, f"sent nothing for {stall_s:g} s") from error

    async def upload(self, url: str, parts: Iterable[bytes], *, size: int, stall_s: float) -> ApiResponse:
        """POST a body of `size` bytes in chunks. Raises `Unreachable`."""
        session = self._session_for(url)

        async def body() -> AsyncIterator[bytes]:
            for part in parts:
                yield part

        timeout = aiohttp.ClientTimeout(total=None, sock_connect=stall_s, sock_read=stall_s)
        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size)}
        try:
            async with session.post(
                url, data=body(), headers=headers, allow_redirects=False, timeout=timeout
            ) as response:
                return await _answer(url, response)
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise await self._unreachable(url, error, f"sent nothing for {stall_s:g} s") from error

    async def _unreachable(self, url: str, error: Exception, silence: str) -> Unreachable:
        origin = _origin(url)
        if speaks_no_tls(error):
            return OtherScheme(f"{origin} speaks http, not https: use http{origin.removeprefix('https')}")
        connected = not isinstance(error, aiohttp.ClientConnectorError | TimeoutError)
        if connected and origin.startswith("http:") and origin not in self._heard and await _speaks_tls(url):
            return OtherScheme(f"{origin} speaks https, not http: use https{origin.removeprefix('http')}")
        failure = _unreachable(url, error, silence)
        if isinstance(failure, BadCertificate):
            self.distrusted[origin] = failure
        return failure

    async def anywhere(
        self,
        method: str,
        path: str,
        *,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        within_s: float,
        try_s: float = 5.0,
    ) -> ApiResponse:
        """Send the same request to one node after another until one responds with a status other than 429 or 503.

        Use this only for idempotent requests. When time runs out, the last response is returned, or the last node's
        error is raised. That error is `NotConnected` only if no attempt connected, because a node that was reached
        earlier may have executed the request.

        The backoff grows to one second, so that many callers cannot keep a node from starting. A 429 applies to the
        whole cluster: no node is called before its `Retry-After`, and none at all if that is past the deadline. A
        rejection that follows an attempt with an unknown result raises `Unreachable`, because the earlier attempt may
        have taken effect. A node with an invalid certificate is skipped, unless it is the last one.

        within_s: the total timeout.
        try_s: the timeout of one attempt.
        """
        deadline_s = time.monotonic() + within_s
        last: ApiResponse | Unreachable = Unreachable("no node is configured")
        tries = refusals = 0
        perhaps_heard = perhaps_done = False
        changes = method not in ("GET", "HEAD")
        rejection = skipped = ""
        urls = list(self.urls)
        least_s = _LEAST_TRY_S
        rejected_after_s: dict[str, float] = {}
        while urls:
            left_s = deadline_s - time.monotonic()
            if left_s <= (least_s if tries or refusals else 0.0):
                break
            url = urls[tries % len(urls)]
            if changes and not perhaps_done and left_s <= rejected_after_s.get(url, 0.0):
                # This attempt would probably time out, which would turn a rejection into an unknown outcome.
                urls.remove(url)
                continue
            try:
                last = await self.once(method, url + path, body=body, headers=headers, within_s=min(try_s, left_s))
            except Unverified as error:
                if isinstance(error, BadCertificate) and len(urls) > 1:
                    last, skipped = error, f"; {error}"
                    urls.remove(url)
                    continue
                if perhaps_done:
                    raise Unreachable(f"{_EARLIER_TRY}; then: {error}") from error
                raise
            except Unreachable as error:
                last = error
                perhaps_heard |= not isinstance(error, NotConnected)
                perhaps_done |= changes and not isinstance(error, NotConnected)
            else:
                perhaps_heard = True
                if last.status not in (429, 503):
                    self.last_responder = url
                    return _conclusive(last, perhaps_done=perhaps_done)
                perhaps_done |= changes and may_have_been_done(last.status, last.code)
                rejection = last.trouble
                rejected_after_s[url] = _LEAST_TRY_S + left_s - (deadline_s - time.monotonic())
                if last.code == "not_known_yet":
                    # Nodes wait before they send this. A shorter attempt would make a healthy node look unresponsive.
                    least_s = rejected_after_s[url]
                if last.status == 429:
                    refusals += 1
                    pause_s = jittered_s(_RNG, last.retry_after_s or 0.0, refusals)
                    if time.monotonic() + pause_s >= deadline_s:
                        break
                    await asyncio.sleep(pause_s)
                    continue
            # Try the next node immediately, and back off only after a whole round without a response.
            tries += 1
            rounds, turn = divmod(tries, len(urls))
            if turn == 0:
                pause_s = min(_LONGEST_PAUSE_S, backoff_s(_RNG, rounds))
                await asyncio.sleep(max(0.0, min(pause_s, deadline_s - time.monotonic())))
        if isinstance(last, ApiResponse):
            return _conclusive(last, perhaps_done=perhaps_done)
        if skipped and not isinstance(last, BadCertificate):
            last = type(last)(f"{last}{skipped}")  # a wrong CA must not hide behind a node that is down
        if perhaps_done and rejection:
            # The rejection may say that it had no effect, which covers only that attempt.
            raise Unreachable(f'{_MAY_BE_DONE}: {last}; another attempt got the response "{rejection}"') from last
        if perhaps_heard:
            said = f"; a node had responded earlier: {rejection}" if rejection else ""
            raise Unreachable(f"{last}{said}") from last
        raise last


def _conclusive(answer: ApiResponse, *, perhaps_done: bool) -> ApiResponse:
    """Return `answer`, or raise `Unreachable` if it rejects a request that an earlier attempt may have executed.

    A 503 is returned even then, but its message gains a warning, because the node knows only of its own attempt.
    """
    refuses = answer.status >= 400 and answer.status != 503
    if perhaps_done and refuses and not rules_out_earlier_tries(answer.status, answer.code):
        raise Unreachable(f"{_EARLIER_TRY}; then a node responded: {answer.trouble}")
    is_definite_503 = answer.status == 503 and not may_have_been_done(answer.status, answer.code)
    if perhaps_done and is_definite_503 and isinstance(answer.body, dict):
        detail = f'{_EARLIER_TRY}; the last attempt got the response "{answer.trouble}"'
        return answer._replace(body=answer.body | {"detail": detail})
    return answer


def _origin(url: str) -> str:
    return "/".join(url.split("/", 3)[:3])


async def _speaks_tls(url: str) -> bool:
    """Whether a TLS handshake succeeds at `url`. No request is sent, so the server need not be verified."""
    parts = urlsplit(url)
    try:
        await presented_chain(parts.hostname or "", parts.port or 80, within_s=_PROBE_S, verify=None)
    except OSError:
        return False
    return True


def _certificate_advice(verify_code: int | None) -> str:
    if verify_code == CERTIFICATE_EXPIRED:
        return (
            "replace the expired certificate, and send the server SIGHUP. If the server's certificates are valid, "
            "check for an expired CA in the file that you gave with --ca or --participant-ca (`outlast help SECURITY`)"
        )
    if verify_code in BAD_EXTENSIONS:
        return f'{STRICT_CHECKS}. See "Requirements for certificates" in `outlast help SECURITY`'
    return (
        "specify the CA to trust: --ca for nodes, or --participant-ca if this command calls a participant. If an "
        "intermediate CA issued the certificate, append that CA's certificate to the server's certificate file"
    )


def _unreachable(url: str, error: Exception, silence: str) -> Unreachable:
    match error:
        case TimeoutError():
            return Unreachable(f"{url} {silence}")
        case aiohttp.ClientConnectorCertificateError():
            why = error.certificate_error
            advice = _certificate_advice(getattr(why, "verify_code", None))
            return BadCertificate(f"the certificate of {url} could not be verified ({why}); {advice}")
        case aiohttp.ClientConnectorError():
            return NotConnected(f"{url} cannot be reached: {why_unanswered(error)}")
        case _:
            return Unreachable(f"{url} cannot be reached: {why_unanswered(error)}")


def trusting(ca: Path) -> ssl.SSLContext:
    """A TLS context that trusts only the CA in the file `ca`. Raises `ConfigError`."""
    try:
        return context_of(ca, None, None)
    except OSError as error:  # includes SSLError
        raise ConfigError(f"{ca} does not contain a CA certificate: {error.strerror or error}") from error


async def _answer(url: str, response: aiohttp.ClientResponse) -> ApiResponse:
    """Read a whole response. Raises `Unreachable` if it is too long."""
    text = bytearray()
    async for part in response.content.iter_any():
        text += part
        if len(text) > MAX_ANSWER_BYTES:
            response.close()
            raise Unreachable(f"the response from {url} is larger than {MAX_ANSWER_BYTES} bytes")
    body = _parsed(bytes(text))
    if 300 <= response.status < 400 and (target := response.headers.get("Location")):
        # A redirect comes from a proxy, whose own body would not tell the user what to change.
        body = {"detail": f"status {response.status}: the server redirects to {target!r:.200}; correct the URL"}
    return ApiResponse(response.status, body, retry_after_s(body, response.headers.get("Retry-After", "")))


def _parsed(text: bytes) -> Any:
    try:
        # Nodes never send JSON that is nested more deeply, and it could not be printed.
        return text.decode(errors="replace") if nested_too_deeply(text, 2 * MAX_NESTING) else json_value(text)
    except ValueError:
        return text.decode(errors="replace")
