"""Sends one request to one node. A failure is reported together with whether the request may have taken effect."""

import asyncio
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from ..connections import Connections, Disconnected, NotAnswered, NotConnected, PostFailed
from ..protocol.messages import USER_AGENT
from ..reading.addresses import why_unanswered
from ..reading.json_text import json_value
from ..telemetry.tracing import trace_headers
from .tls import ClientCertificate, context_of

MAX_ANSWER_BYTES: Final = 64 << 20
"""The largest response accepted. A page of a thousand transactions is smaller, so no node sends this much."""

ANSWER_MARGIN_S: Final = 1.0
"""A node is asked to respond this long before the attempt times out, so a timeout means that the node is hung."""

_CONNECT_TIMEOUT_S: Final = 1.0

_WRONG_URL: Final = (
    "; check that the URL has the node's HTTP port, not its Raft port, and uses https if the node has TLS"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeResponse:
    """A node's response.

    leader: the URL of the node that the request was forwarded to.
    nodes: the comma-separated URLs of all nodes that the responding node knows.
    """

    status: int
    body: Any
    retry_after_s: float | None
    leader: str | None
    nodes: str = ""

    @property
    def code(self) -> str | None:
        """The error code, if the body is a problem document."""
        code = self.body.get("code") if isinstance(self.body, dict) else None
        return code if isinstance(code, str) else None

    @property
    def detail(self) -> str:
        """A human-readable description of the error."""
        if isinstance(self.body, dict):
            for name in ("detail", "title"):
                if isinstance(self.body.get(name), str):
                    return str(self.body[name])
        return f"status {self.status}"


class Failed(Exception):
    """One attempt failed, and the request can be retried. The message says what happened.

    done: the request may have taken effect.
    gone: the node is unreachable or closed the connection, as when its process dies.
    distrusted: the node's certificate failed verification.
    """

    def __init__(
        self,
        trouble: str,
        *,
        done: bool,
        gone: bool = False,
        distrusted: bool = False,
        answer: NodeResponse | None = None,
    ) -> None:
        super().__init__(trouble)
        self.done = done
        self.gone = gone
        self.distrusted = distrusted
        self.answer = answer

    @property
    def busy(self) -> bool:
        """Whether the cluster is overloaded, so that the request may succeed later."""
        return self.answer is not None and self.answer.status == 429

    @property
    def retry_after_s(self) -> float:
        """How long the node asked the client to wait."""
        return 0.0 if self.answer is None else self.answer.retry_after_s or 0.0


class Sender:
    """A client's HTTP connections and credentials. See `Client` for the arguments."""

    def __init__(
        self,
        *,
        token: str | None,
        ca: str | os.PathLike[str] | None,
        certificate: str | os.PathLike[str] | None,
        key: str | os.PathLike[str] | None,
    ) -> None:
        self._headers = {"User-Agent": USER_AGENT}
        if token is not None:
            if not token or not token.isascii() or not token.isprintable() or " " in token:
                raise ValueError("a token must be printable ASCII without spaces or line breaks; strip() a file's text")
            self._headers["Authorization"] = f"Bearer {token}"
        if (certificate is None) != (key is None):
            raise ValueError("certificate and key must be given together")
        self._tls = None if ca is None and certificate is None else context_of(ca, certificate, key)
        self._certificate = None if certificate is None else ClientCertificate(certificate)
        self._connections: Connections | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the connections belong to, once a request has been sent."""
        self._process = os.getpid()
        """The process that the connections belong to."""
        self._heard = False
        """Whether any node has ever answered."""

    def open(self) -> None:
        """Get ready to connect."""
        if self._connections is not None:
            raise RuntimeError("this client is already open")
        self._loop = None
        self._connections = Connections(
            timeout_s=inf, connect_timeout_s=_CONNECT_TIMEOUT_S, headers=self._headers, tls=self._tls, server="node"
        )

    async def close(self) -> None:
        """Close the connections. Requests in progress fail."""
        connections, self._connections = self._connections, None
        if connections is not None:
            connections.close()
            # The event loop closes a socket in its next turn, or with TLS in the one after that.
            for _ in range(2):
                await asyncio.sleep(0)

    async def send(
        self,
        url: str,
        method: str,
        path: str,
        data: bytes | None,
        headers: Mapping[str, str] | None,
        timeout_s: float,
    ) -> NodeResponse:
        """The answer of the node at `url`. Raises `Failed`."""
        if self._connections is None:
            if self._loop is not None:
                raise RuntimeError(
                    "this client is closed. A call that was in progress when it closed may have taken effect: finish "
                    "all calls before you close the client or leave its block"
                )
            raise RuntimeError("use the client as a context manager: async with Client([...]) as client")
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if self._loop is not loop:
            # A connection of the other loop would still send the request, and fail only when it waits for the response.
            raise RuntimeError(
                "this client belongs to another event loop, so nothing was sent: create a Client in each event loop, "
                "or use SyncClient"
            )
        if self._process != os.getpid():
            # A forked child has inherited the event loop. On a shared socket, it would read other processes' responses.
            self._process = os.getpid()
            self._connections.close()
        wanted = {**trace_headers(), **(headers or {})}
        wanted["Outlast-Wait-Ms"] = str(int(max(timeout_s / 2, timeout_s - ANSWER_MARGIN_S) * 1000))
        if data is not None:
            wanted["Content-Type"] = "application/json"
        try:
            status, reported, raw = await self._connections.request(
                url, method, path, wanted, data or b"", most=MAX_ANSWER_BYTES, timeout_s=timeout_s
            )
        except PostFailed as error:
            raise self._failure(url, error, timeout_s) from error
        self._heard = True
        body = _json(raw)
        return NodeResponse(
            status=status,
            body=body,
            retry_after_s=retry_after_s(body, reported.get(b"retry-after", "")),
            leader=reported.get(b"outlast-leader"),
            nodes=reported.get(b"outlast-nodes", ""),
        )

    def _failure(self, url: str, error: PostFailed, timeout_s: float) -> Failed:
        cause = error.__cause__
        if isinstance(error, NotConnected):
            if cause is None or isinstance(cause, TimeoutError):
                return Failed(f"{url}: {error}", done=False)
            distrusted = isinstance(cause, ssl.SSLCertVerificationError)
            hint = self._certificate_hint() if isinstance(cause, ssl.SSLError | ConnectionResetError) else ""
            why = why_unanswered(cause) + ("" if distrusted else hint)
            return Failed(f"{url}: {why}", done=False, gone=True, distrusted=distrusted)
        if isinstance(error, NotAnswered):
            return Failed(f"{url} did not respond within {timeout_s:.3g} s", done=True)
        is_known = self._heard or url.startswith("https")
        perhaps = "" if is_known else _WRONG_URL
        hint = self._certificate_hint() if url.startswith("https") else ""
        return Failed(f"{url}: {error}{perhaps}{hint}", done=True, gone=isinstance(error, Disconnected))

    def _certificate_hint(self) -> str:
        return "" if self._certificate is None else self._certificate.hint(was_accepted=self._heard)


def _json(raw: bytes) -> Any:
    """The JSON value, or None; whether that is an error depends on the status."""
    try:
        return json_value(raw)
    except ValueError:
        return None


def retry_after_s(body: Any, header: str) -> float | None:
    """The requested retry delay: the exact value from the body, or else the whole seconds from the header."""
    exact = body.get("retry_after_s") if isinstance(body, dict) else None
    if isinstance(exact, int | float) and not isinstance(exact, bool) and 0 <= exact < 1e6:
        return float(exact)
    return float(header) if header.isascii() and header.isdigit() and len(header) < 7 else None
