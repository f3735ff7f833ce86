"""Handles requests to a node: authenticates the client, finds the route, and turns errors into responses.

Both the fast path and aiohttp call this module. Authentication and routing depend only on a request's head (its request
line and headers), so a `Call` is built from the head alone and reused for all requests with the same head. A reload
of the credentials drops these cached calls.
"""

import asyncio
import logging
from functools import partial
from typing import Final

from aiohttp import web
from multidict import MultiMapping

from ..config import NodeConfig
from ..errors import BadRequest, OutlastError, Packed
from ..serving.answers import as_response
from ..serving.compression import UnsupportedEncoding, content_encoding
from ..serving.large_work import LargeWork
from ..serving.request_heads import Head
from ..serving.tls import certified_name
from ..telemetry.tracing import TRACEPARENT, TRACESTATE, continued, note
from .api import Api
from .audit import described, is_audited
from .authentication import ANONYMOUS, authenticate, link_holder
from .body import decompressed_body, whole_body
from .exchange import HttpResponse, Request, Stream, problem, refusal
from .ignored_input import IgnoredInput, InputWarnings
from .page import PATHS
from .permissions import require_route
from .routes.addresses import is_signed_link, repaired_link
from .routing import Routing
from .security import check_host, check_origin

_log = logging.getLogger(__name__)

_OPEN_PATHS: Final = ("/healthz", "/readyz")
"""Paths that need no token."""

NODES_HEADER: Final = "Outlast-Nodes"
"""Lists the URLs of the nodes in this node's configuration, so that a client can fail over to nodes it was not given.

A forwarded response also carries this node's list, not the leader's. The client looks in the list for the URL that it
used, and the nodes' configurations differ during a membership change.
"""

_PREFLIGHT_HEADERS: Final = {
    "Access-Control-Allow-Methods": "GET, POST",
    "Access-Control-Allow-Headers": "Authorization, Content-Type",
    "Access-Control-Max-Age": "600",
}
"""The response headers for a CORS preflight request from another node's web UI."""


class Application:
    """A node's API, as used by both the fast path and aiohttp."""

    def __init__(self, api: Api, config: NodeConfig) -> None:
        self.config, self.cluster_origins, self.addresses = config, api.cluster_origins, api.addresses
        self.credentials, self.audit = api.credentials, api.audit
        self.nodes = {NODES_HEADER: ", ".join(peer.url for peer in config.nodes)}
        self.large_work = LargeWork()
        self.warnings = InputWarnings()
        self.routing = Routing([*api.routes(), *api.streams()])

    def call(self, head: Head) -> Call | None:
        """The handler for requests with this head, or None if the route streams and therefore needs aiohttp."""
        call = Call(self, head)
        return None if call.streams else call

    def on_aiohttp(self) -> web.Application:
        """The API as an aiohttp application."""

        async def answer(request: web.Request) -> web.StreamResponse:
            certified = certified_name(request.transport)
            call = Call(self, Head(request.method, request.rel_url, request.headers, request.secure, certified))
            if call.streams:
                return await call.stream(request)
            return as_response(await call.answer(request.headers, request, request.transport))

        made = web.Application(client_max_size=self.config.limits.max_body_bytes)
        made.router.add_route("*", "/{path:.*}", answer)
        return made


class Call:
    """The handler for all requests with the same head. It holds either their route or a ready-made rejection."""

    def __init__(self, application: Application, head: Head) -> None:
        self._application, self._head = application, head
        self._shown = application.cluster_origins.headers_for(head)
        """Headers added to every response: the CORS headers and the list of nodes."""
        self._refused: HttpResponse | None = None
        self._caller = ANONYMOUS
        self._what = "a request for an unknown route"
        """The request as the audit log describes it."""
        if self._shown and head.method == "OPTIONS":
            self._refused = HttpResponse(204, _PREFLIGHT_HEADERS)
            return
        if (redirect := repaired_link(head, application.config.public_url)) is not None:
            self._refused = redirect
            return
        found = application.routing.find(head.method, head.url)
        self._is_signed_link = not isinstance(found, HttpResponse) and is_signed_link(found[0], head.url.query)
        if not isinstance(found, HttpResponse):
            self._what = described(head.method, *found)
        try:
            self._check()
            if not isinstance(found, HttpResponse):
                require_route(self._caller, found[0])
        except OutlastError as error:
            self._refused = refusal(error)
            return
        if isinstance(found, HttpResponse):
            self._refused = found
        else:
            self._route, self._parts = found
            self._is_audited = is_audited(self._route, self._caller)
            self._ignored = None if self._is_signed_link else IgnoredInput(head) or None

    def _check(self) -> None:
        """Authenticate the request. Raises `OutlastError`."""
        head, config, path = self._head, self._application.config, self._head.url.path
        if path not in _OPEN_PATHS:
            if config.token is None:
                check_host(head, config.me.url)
            # The web UI's files contain no data. A signed link is verified on every request, because it expires.
            is_file = path == "/" or path.startswith(PATHS)
            if not is_file:
                check_origin(head, self._application.cluster_origins)
            if self._is_signed_link:
                self._caller = link_holder(self._application.credentials)
            elif not is_file:
                self._caller = authenticate(head, self._application.credentials)
                self._shown = {**self._shown, **self._application.nodes}
        try:
            self._encoding = content_encoding(head.headers)
        except UnsupportedEncoding as error:
            raise Packed(str(error)) from error

    @property
    def streams(self) -> bool:
        """Whether the request or response body is too large to keep in memory."""
        return self._refused is None and isinstance(self._route, Stream)

    async def answer(
        self,
        headers: MultiMapping[str],
        body: bytes | web.Request,
        transport: asyncio.BaseTransport | None = None,
        *,
        traced: bool = False,
    ) -> HttpResponse:
        """Handle one request. `traced` is true if the request's trace span has already been started."""
        answer = self._refused
        if answer is None:
            if TRACEPARENT in headers and not traced:
                return await self._traced(headers, body, transport)
            assert not isinstance(self._route, Stream), "it streams"
            method, url, route = self._head.method, self._head.url, self._route.answer
            is_logged = False
            try:
                if self._is_signed_link:
                    await self._application.addresses.check(self._parts, url.query)
                    route = partial(self._application.addresses.answer, route)
                if method in ("POST", "PUT"):
                    body = await whole_body(body, self._application.config.limits)
                    if self._encoding is not None:
                        body = await decompressed_body(body, self._encoding, self._application.config.limits)
                    # The route parses the body right away, so a large body waits for its turn here.
                    await self._application.large_work.wait(len(body))
                else:
                    body = b""
                if is_logged := self._is_audited:
                    self._application.audit.requested(self._caller, self._what, self._head, transport)
                request = Request(method, url.raw_path_qs, self._parts, url.query, headers, self._caller, body)
                answer = await route(request)
                if self._ignored is not None and answer.status < 300 and (warning := self._ignored.warning(headers)):
                    answer = self._application.warnings.report(
                        warning, answer, caller=self._caller.name, route=f"{method} {self._route.path}"
                    )
            except Exception as error:  # noqa: BLE001  # a client must not receive a stack trace
                answer = self._failed(error)
            finally:
                if is_logged:
                    self._application.audit.answered(self._caller, self._what, answer.status if answer else None)
        if answer.status in (401, 403):
            code = answer.headers.get("Outlast-Code", "forbidden")
            self._application.audit.refused(self._caller, self._what, code, transport)
        return HttpResponse(answer.status, {**answer.headers, **self._shown}, answer.body) if self._shown else answer

    async def _traced(
        self, headers: MultiMapping[str], body: bytes | web.Request, transport: asyncio.BaseTransport | None
    ) -> HttpResponse:
        head, route = self._head, self._route.path
        about = {"http.request.method": head.method, "http.route": route, "url.path": head.url.path}
        about["url.scheme"] = "https" if head.secure else "http"
        state = ",".join(headers.getall(TRACESTATE, ()))
        with continued(headers[TRACEPARENT], f"{head.method} {route}", about, state=state):
            answered = await self.answer(headers, body, transport, traced=True)
            note("http.response.status_code", answered.status, failed=answered.status >= 500)
            return answered

    async def stream(self, request: web.Request) -> web.StreamResponse:
        """The answer of a route that streams."""
        assert isinstance(self._route, Stream), "see `streams`"
        audit, answered = self._application.audit, None
        audit.requested(self._caller, self._what, self._head, request.transport)
        try:
            answered = await self._route.answer(request, self._caller)
        except Exception as error:  # noqa: BLE001  # as above
            answered = as_response(self._failed(error))
        finally:
            audit.answered(self._caller, self._what, None if answered is None else answered.status)
        if not answered.prepared:
            answered.headers.update(self._shown)
        return answered

    def _failed(self, error: Exception) -> HttpResponse:
        """Convert an exception into a response. An unexpected exception is logged with its traceback and gives 500."""
        if isinstance(error, web.RequestPayloadError):
            error = BadRequest(f"the body could not be read: {error}")
        if isinstance(error, OutlastError):
            return refusal(error)
        _log.error("%s %s failed", self._head.method, self._head.url.path[:200], exc_info=error)
        detail = "unhandled exception in the node; see its log for details. The request may have taken effect"
        return problem(500, "Internal error", detail, code="internal")
