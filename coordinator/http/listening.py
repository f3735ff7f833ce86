"""Creates the HTTP server for a node's API, in plain text or with TLS and a limit on concurrent handshakes."""

import ssl
from http import HTTPStatus
from typing import Final

from ..config import NodeConfig
from ..serving.client_connections import Clients
from ..serving.http_server import HANDSHAKES_MAX, HttpServer
from .api import Api
from .application import Application
from .exchange import HttpResponse, problem

_BACKLOG: Final = 1024


def server(api: Api, config: NodeConfig, context: ssl.SSLContext | None) -> HttpServer:
    """Create a node's HTTP server without starting it."""
    application = Application(api, config)
    return HttpServer(
        application.on_aiohttp(),
        application.call,
        _clients(config),
        context=context,
        stop_within_s=config.timing.stop_grace_s,
        # A client that disconnects usually retries. Without cancellation, a slow node would do the work twice.
        cancels=True,
        backlog=_BACKLOG,
        handshakes_max=HANDSHAKES_MAX,
    )


def _clients(config: NodeConfig) -> Clients:
    full = f"{config.limits.max_connections} clients are connected (max_connections)"
    detail = f"{full}; nothing was done. Try another node, or retry later"
    return Clients(
        most=config.limits.max_connections,
        full=full,
        refusal=problem(503, "Too many connections", detail, code="too_many_connections", retry_after_s=1.0),
        first_request_s=config.timing.first_request_s,
        idle_s=config.timing.idle_s,
        malformed=_malformed,
    )


def _malformed(status: int, detail: str) -> HttpResponse:
    return problem(status, HTTPStatus(status).phrase, detail, code="malformed")
