"""A standalone HTTP server for a resource manager, called by coordinators and operators.

    POST /prepare, /commit, /abort   one message, as JSON
    POST /do, /undo, /halt           one message about a saga step
    POST /batch                      a list of messages, as JSON or msgpack; the response uses the same format
    POST /open_sagas                 the sagas that have not ended, so that the steps of all others can be pruned
    GET  /branches                   the prepared branches, from the server's cache if the manager is too slow
    GET  /branches?before=GID        the prepared branches of older transactions, never from the cache
    GET  /branches?gid=...           the records of these transactions, in any state
    GET  /events?key=...             the undelivered events with this key
    GET  /healthz                    liveness, the work in progress, and the holders of contended locks
    GET  /metrics                    Prometheus metrics

`routes` connects the parts that do not depend on the HTTP server: `message_routes` and `views` implement the routes,
`intake` turns messages into batches for the resource manager, and `resolver` queries the outcome of in-doubt branches.
Errors are problem+json (RFC 9457) with a `code`:

    400, 415, 417, 431 malformed (also for input that is not HTTP)
    401 unauthenticated    403 forbidden          404 not_found      405 method_not_allowed
    408 slow_body          413 too_large          415 unsupported_media_type
    501 no_steps (the manager does not support sagas)
    503 unavailable (the outcome of the message is unknown: retry), too_many_connections (nothing was read)

There are three entry points:

    start(manager, host=..., port=..., settings=...) -> Participant     inside an event loop; `await participant.stop()`
    serve(manager, ...)                                                 inside an event loop, until SIGTERM or SIGINT
    run(manager, ...)                                                   a whole process: uvloop, and `serve`

`serve` and `run` print `listening on http://127.0.0.1:PORT` once the server is ready. A shutdown finishes the running
batches, answers queued messages with "unknown", and closes the manager.
"""

import asyncio
import logging
import random
import signal
import ssl
from functools import partial

import uvloop
from aiohttp import web
from multidict import MultiMapping

from outlast.coordinator.reading.addresses import joined
from outlast.coordinator.serving.answers import HttpResponse
from outlast.coordinator.serving.client_connections import Clients
from outlast.coordinator.serving.http_server import HANDSHAKES_MAX, HttpServer
from outlast.coordinator.serving.request_heads import Head
from outlast.coordinator.telemetry.log_filter import report_errors
from outlast.coordinator.telemetry.logs import timestamp_fallback_log
from outlast.coordinator.telemetry.printing import say
from outlast.coordinator.telemetry.process_metrics import CertificateExpiry

from ..manager import ResourceManager
from ..settings import ServerSettings, SettingsError, settings_or_default
from .access import place_to_listen
from .exchange import HttpRequest, RequestHandler, content_type_in
from .on_aiohttp import routes
from .problems import Problem
from .reload_signal import ReloadSignal
from .routes import ServedManager
from .tls import authority_expiry, coordinator_context, expiry, is_node, reload, server_context

_log = logging.getLogger(__name__)


class Participant(ServedManager):
    """A running server for a resource manager, as returned by `start`. `url` is its address. `rng` supplies jitter."""

    def __init__(self, manager: ResourceManager, settings: ServerSettings, *, rng: random.Random | None = None) -> None:
        super().__init__(manager, settings, rng=rng)
        self._server: HttpServer | None = None
        self._tls: ssl.SSLContext | None = None
        self._expiry: dict[str, float] = {}
        self._metrics.registry.register(CertificateExpiry(self._expiry))
        self.url = ""
        self.port = 0

    async def start(self, host: str, port: int) -> None:
        """Recovers, listens, and starts to resolve in-doubt branches. Call `stop` even if this fails."""
        host = place_to_listen(host, self._settings)
        self._tls = server_context(self._settings)
        self._expiry.update(expiry(self._settings))
        trusted = coordinator_context(self._settings)
        # Only a restart loads this file again, so `reload` must not update its date.
        self._expiry.update(authority_expiry(self._settings.coordinator_ca, "coordinator_ca"))
        found = await self.open()
        app = web.Application(client_max_size=self._settings.body_limit_bytes)
        app.add_routes(routes(lambda: self, self._settings))
        self._server = HttpServer(
            app,
            partial(_FastPathHandler, self),
            self._clients(),
            context=self._tls,
            stop_within_s=self._settings.stop_within_s,
            # After a restart, all callers may reconnect at once.
            handshakes_max=max(HANDSHAKES_MAX, self._settings.connections_limit),
        )
        await self._server.start(host, port)
        self.port = self._server.port
        self.url = f"http{'' if self._tls is None else 's'}://{joined(host, self.port)}"
        self.begin(found, tls=trusted)

    def _clients(self) -> Clients:
        settings = self._settings
        full = f"{settings.connections_limit} callers are connected (connections_limit)"
        return Clients(
            most=settings.connections_limit,
            full=full,
            refusal=Problem(
                503, "too_many_connections", f"{full}; the request had no effect, and can be retried"
            ).reply(),
            first_request_s=settings.first_request_within_s,
            idle_s=settings.idle_within_s,
            malformed=_malformed,
        )

    def reload(self) -> None:
        """Reloads the certificate files. If one is invalid, the error is logged and the old ones stay in use."""
        if self._tls is None:
            _log.info("there are no certificates to reload; changing a token requires a restart")
            return
        try:
            reload(self._tls, self._settings)
            self._expiry.update(expiry(self._settings))
        except SettingsError as error:
            _log.error("reload failed, keeping the current certificate: %s", error)
        else:
            _log.info(
                "the certificate and key were reloaded; changing a token, changing the nodes' CA or removing a client "
                "CA requires a restart"
            )

    async def stop(self) -> None:
        """Finishes the running batches, answers the remaining requests, and closes the manager."""
        await self.finish()
        if self._server is not None:
            await self._server.stop()
        await self.close()


class _FastPathHandler:
    """Handles the requests that share a method, URL and content type, which are parsed only once."""

    def __init__(self, service: RequestHandler, head: Head) -> None:
        self._service, self._method, self._path, self._query = service, head.method, head.url.path, head.url.query
        self._content_type, self._is_verified = content_type_in(head.headers), bool(head.certified)

    async def answer(self, headers: MultiMapping[str], body: bytes, transport: asyncio.Transport) -> HttpResponse:
        """Returns the response to one request."""
        request = HttpRequest(
            self._method,
            self._path,
            self._query,
            headers,
            self._content_type,
            body,
            transport.is_closing,
            is_verified=self._is_verified and is_node(transport),
        )
        return await self._service.answer(request)


def _malformed(status: int, detail: str) -> HttpResponse:
    return Problem(status, "malformed", detail).reply()


# ------------------------------------------------------------------------------------------------ entry points


async def start(
    manager: ResourceManager, *, host: str = "127.0.0.1", port: int = 0, settings: ServerSettings | None = None
) -> Participant:
    """Starts serving `manager`, and returns the server. Call its `stop` to end it. Port 0 picks a free port.

    Raises `SettingsError` for a host beyond loopback without TLS and a token, or for unusable certificate files;
    `OSError` if the port is in use; and the exceptions of the manager's `open`. The manager is closed in all these
    cases.
    """
    participant = Participant(manager, settings_or_default(settings, ServerSettings))
    try:
        await participant.start(host, port)
    except BaseException:
        await participant.stop()
        raise
    return participant


async def serve(
    manager: ResourceManager, *, host: str = "127.0.0.1", port: int = 0, settings: ServerSettings | None = None
) -> None:
    """Serves `manager` until SIGTERM or SIGINT, and prints its URL to standard output. Raises the same as `start`."""
    settings = settings_or_default(settings, ServerSettings)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    report_errors(loop)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    reload_signal = ReloadSignal(has_tls=settings.certificate is not None)
    participant = await start(manager, host=host, port=port, settings=settings)
    reload_signal.connect(participant.reload)
    try:
        say(f"listening on {participant.url}")
        await stop.wait()
    finally:
        await participant.stop()


def run(
    manager: ResourceManager, *, host: str = "127.0.0.1", port: int = 0, settings: ServerSettings | None = None
) -> None:
    """Runs `serve` in a new uvloop event loop, as the main function of a process."""
    timestamp_fallback_log()
    uvloop.run(serve(manager, host=host, port=port, settings=settings))
