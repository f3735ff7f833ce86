"""The HTTP server: opens the port, combines the fast path with aiohttp, and shuts down gracefully."""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from aiohttp import web

from outlast.cluster.replication.network.tls_listener import TlsListener

from .aiohttp_fallback import FallbackConnection
from .client_connections import Clients
from .fast_path import Call, Connection
from .request_heads import Head, Heads

HANDSHAKE_TIMEOUT_S: Final = 5.0
HANDSHAKES_MAX: Final = 256

_LAST_REQUESTS_S: Final = 0.1
"""How long a stopping server still accepts requests on existing connections."""


class HttpServer:
    """Serves ordinary requests on the fast path, and all others with aiohttp.

    application: the aiohttp application.
    call: creates the handler for a request head, or returns None if only `application` can handle the request.
    context: the TLS context, if any.
    stop_within_s: how long a stopping server waits for requests in progress.
    cancels: whether a request's handler is cancelled when the client disconnects.
    handshakes_max: the limit on concurrent TLS handshakes; excess connections are closed. A connection counts as a
        client only after its handshake, which may never end.
    """

    def __init__(
        self,
        application: web.Application,
        call: Callable[[Head], Call | None],
        clients: Clients,
        *,
        context: ssl.SSLContext | None,
        stop_within_s: float,
        cancels: bool = False,
        backlog: int = 128,
        handshakes_max: int = HANDSHAKES_MAX,
    ) -> None:
        self._clients, self._context, self._cancels, self._backlog = clients, context, cancels, backlog
        self._heads = Heads(call, secure=context is not None)
        self._own: set[Connection] = set()
        # aiohttp waits twice: first for complete requests, then for all, including those whose body never arrives.
        self._stop_within_s = stop_within_s / 2
        self._runner = web.AppRunner(
            application, access_log=None, shutdown_timeout=self._stop_within_s, handler_cancellation=cancels
        )
        self._listener: asyncio.Server | None = None
        self._tls_listener: TlsListener | None = None
        self._handshakes_max = handshakes_max

    async def start(self, host: str, port: int) -> None:
        """Listen. Call `stop` even if this fails. Raises OSError."""
        await self._runner.setup()
        await self._listen(host, port)

    def forget_handlers(self) -> None:
        """Drop the cached handlers, so that the next request on every connection is authenticated again."""
        self._heads.forget()

    async def _listen(self, host: str, port: int) -> None:
        if self._context is None:
            loop = asyncio.get_running_loop()
            self._listener = await loop.create_server(self._connection, host, port, backlog=self._backlog)
            return
        # asyncio's own TLS server neither limits handshakes nor logs why one failed.
        self._tls_listener = TlsListener(
            self._connection,
            self._context,
            handshakes_max=self._handshakes_max,
            handshake_timeout_s=HANDSHAKE_TIMEOUT_S,
        )
        await self._tls_listener.start(host, port, backlog=self._backlog)

    async def _close(self) -> None:
        """Stop listening."""
        if self._listener is not None:
            self._listener.close()
        if self._tls_listener is not None:
            await asyncio.shield(self._tls_listener.close())

    @property
    def port(self) -> int:
        """The port that the server listens on."""
        listener = self._listener or self._tls_listener
        assert listener is not None, "it listens"
        return int(listener.sockets[0].getsockname()[1])

    def _connection(self) -> Connection:
        return Connection(self._heads, self._clients, self._other, self._own, cancels=self._cancels)

    def _other(self, first_request_s: float | None) -> FallbackConnection:
        assert self._runner.server is not None, "it is set up before anybody can connect"
        return FallbackConnection(self._runner.server, self._clients, first_request_s)

    async def stop(self) -> None:
        """Stop listening, finish the requests in progress, and close all connections."""
        await self._close()
        # Wait briefly for requests that are already on their way, which would otherwise be lost.
        self._clients.leaving = True
        if self._clients.count:
            await asyncio.sleep(_LAST_REQUESTS_S)
        ends = [connection.end(self._stop_within_s) for connection in self._own]
        await asyncio.gather(self._runner.cleanup(), *ends)
