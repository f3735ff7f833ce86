"""Forwards a request to another node and returns its response, either buffered or streamed."""

import asyncio
import ssl
from typing import Final

import aiohttp
from aiohttp import web
from multidict import CIMultiDict, MultiMapping
from yarl import URL

from ..callers import Caller
from ..config import NodeConfig
from ..errors import NoLeader, OutcomeUnknown
from ..protocol.messages import USER_AGENT
from ..reading.addresses import NAME_KEPT_S
from ..telemetry.tracing import trace_headers
from ..wire import CLUSTER_HEADER
from .exchange import HttpResponse, Request

PASSED_ON: Final = "Outlast-Passed-On"
"""Marks a request that another node has forwarded, so that it is not forwarded again."""

LEADER: Final = "Outlast-Leader"
"""Carries the leader's URL in a forwarded response, so that the client can contact the leader directly next time."""

_NOT_THERE_CODES: Final = ("no_leader", "shutting_down")
"""The error codes with which a node reports that it has not started on a request."""

_CONNECT_S: Final = 0.5
"""The timeout for connecting to a node. After half of it, a second address is tried in parallel."""

_PIPED_BYTES: Final = 64 << 10
_RELAYED_HEADERS: Final = ("Content-Type", "Retry-After", "Outlast-Code", CLUSTER_HEADER)


class TryNext(Exception):
    """A node gave no usable response. `perhaps_done` is true if the request may have taken effect anyway."""

    def __init__(self, *, perhaps_done: bool) -> None:
        super().__init__()
        self.perhaps_done = perhaps_done
        self.led_s = 0.0
        """How long that node was the leader during the request, as far as this node knew."""

    @property
    def certificate_error(self) -> Exception | None:
        """Why the node's certificate was rejected, if that was the failure."""
        cause = self.__cause__
        return cause.certificate_error if isinstance(cause, aiohttp.ClientConnectorCertificateError) else None


class Forwarder:
    """A node's connections to the APIs of the other nodes."""

    def __init__(self, config: NodeConfig, tls: ssl.SSLContext | None) -> None:
        self._config = config
        self._tls = tls
        self._session: aiohttp.ClientSession | None = None
        self.closed = False

    async def close(self) -> None:
        """Close the connections. Requests that come later raise `TryNext`."""
        self.closed = True
        if self._session is not None:
            await self._session.close()

    async def exchange(self, request: Request, node: str, extra: dict[str, str], within_s: float) -> HttpResponse:
        """The answer of `node`. Raises `TryNext`."""
        session, url = self._connected(), self._config.peer(node).url
        headers = self._headers(request.headers, request.caller, extra)
        try:
            async with session.request(
                # The response to HEAD must state the length of the body that GET would return.
                "GET" if request.method == "HEAD" else request.method,
                URL(url + request.path, encoded=True),
                data=request.body or None,
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=within_s, sock_connect=_CONNECT_S),
                allow_redirects=False,
            ) as response:
                body = await response.read()
                if _has_not_begun(response):
                    raise TryNext(perhaps_done=False)
                return HttpResponse(response.status, _kept(response, url), body)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise TryNext(perhaps_done=False) from error
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise TryNext(perhaps_done=True) from error

    async def pipe(
        self, request: web.Request, caller: Caller, node: str, *, upload: bool, stall_s: float
    ) -> web.StreamResponse:
        """Forward a request to `node` and stream its response. For `upload` and `stall_s`, see `Relay.stream`.

        Raises `TryNext` if that node has not started on the request. If the connection breaks before a response, the
        request is not retried: an upload raises `OutcomeUnknown`, and a download raises `NoLeader`.
        """
        session, url = self._connected(), self._config.peer(node).url
        headers = self._headers(request.headers, caller, {})
        if upload and request.content_length is not None:
            headers["Content-Length"] = str(request.content_length)
        if upload and "Content-Encoding" in request.headers:
            headers["Content-Encoding"] = request.headers["Content-Encoding"]  # the leader decompresses it
        answer: web.StreamResponse | None = None
        try:
            async with session.request(
                request.method,
                URL(url + request.rel_url.raw_path_qs, encoded=True),
                data=request.content if upload else None,
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S, sock_read=stall_s),
                allow_redirects=False,
            ) as response:
                if not upload and _has_not_begun(response):
                    raise TryNext(perhaps_done=False)
                answer = web.StreamResponse(status=response.status, headers=_kept(response, url))
                await answer.prepare(request)
                async for part in response.content.iter_chunked(_PIPED_BYTES):
                    async with asyncio.timeout(stall_s):
                        await answer.write(part)
                await answer.write_eof()
                return answer
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise TryNext(perhaps_done=False) from error
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            if answer is not None:
                break_off(request)
                return answer
            if upload:
                raise OutcomeUnknown(
                    "the connection to the leader broke before it responded; the request may have taken effect"
                ) from error
            raise NoLeader("the connection to the leader broke; retry the request") from error

    def _connected(self) -> aiohttp.ClientSession:
        """The session for requests to other nodes. Raises `TryNext` when this node stops."""
        if self.closed:
            raise TryNext(perhaps_done=False)
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0, ssl=self._tls or True, ttl_dns_cache=NAME_KEPT_S),
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=False,
            )
        return self._session

    def _headers(self, given: MultiMapping[str], caller: Caller, extra: dict[str, str]) -> CIMultiDict[str]:
        headers = CIMultiDict(extra)
        headers[PASSED_ON] = self._config.node
        headers["User-Agent"] = USER_AGENT
        headers.update(trace_headers())
        for name in ("Authorization", "Content-Type"):
            if name in given:
                headers[name] = given[name]
        headers.update(caller.credentials)
        return headers


def _has_not_begun(response: aiohttp.ClientResponse) -> bool:
    return response.status == 503 and response.headers.get("Outlast-Code") in _NOT_THERE_CODES


def _kept(response: aiohttp.ClientResponse, url: str) -> dict[str, str]:
    """The headers to relay from the response of the node at `url`."""
    kept = {name: response.headers[name] for name in _RELAYED_HEADERS if name in response.headers}
    kept[LEADER] = url
    return kept


def break_off(request: web.Request) -> None:
    """Abort the connection mid-response, so that the client cannot mistake a partial body for a complete one."""
    if request.transport is not None:
        request.transport.abort()
