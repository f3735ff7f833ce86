"""Lets aiohttp serve the connections that the fast path declines: chunked bodies, large bodies and invalid requests.

A parse error, such as a line that is not HTTP, never reaches the application. This module answers it in the same format
as the server's other errors. It is not logged as an error, because any client could flood the log that way.
"""

import asyncio
import logging
from collections.abc import Mapping

from aiohttp import StreamReader, web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import HttpProcessingError, InvalidURLError, LineTooLong

from .answers import as_response
from .client_connections import Clients
from .half_close import is_half_close

_log = logging.getLogger(__name__)


class FallbackConnection(web.RequestHandler):
    """A client connection that the fast path has accepted and then handed over to aiohttp.

    first_request_s: the time left to send the head of the first request, or None if the client has already sent one.
    """

    __slots__ = (
        "_clients",
        "_first_request_timer",
        "_half_closed",
        "_latest_body",
        "_latest_headers",
        "_received_at_s",
        "_response_count",
    )

    def __init__(self, server: web.Server, clients: Clients, first_request_s: float | None) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(
            server,
            loop=loop,
            access_log=None,  # type: ignore[arg-type]
            keepalive_timeout=clients.idle_s,
            auto_decompress=False,
        )
        self._clients = clients
        self._first_request_timer = (
            None if first_request_s is None else loop.call_later(first_request_s, self._check_first_request)
        )
        self._latest_headers: Mapping[str, str] = {}
        self._latest_body: StreamReader | None = None
        self._received_at_s = 0.0
        self._response_count = 0
        self._half_closed = False

    def data_received(self, data: bytes) -> None:
        """Parse the data, and note what `eof_received` needs to know about the latest request."""
        super().data_received(data)
        if data:  # aiohttp itself passes no data to continue parsing its buffer
            self._received_at_s = self._loop.time()
        if self._messages:
            message, self._latest_body = self._messages[-1]
            if isinstance(message, RawRequestMessage):
                self._latest_headers = message.headers

    def eof_received(self) -> bool:  # type: ignore[override]  # aiohttp always returns None, which closes
        """Keep the connection open if the client has only half-closed it, and responses are outstanding."""
        if self._half_closed:
            return True  # a transport reports the end of input again whenever reading resumes
        silent_s = self._loop.time() - self._received_at_s
        if self.transport is None or not is_half_close(self.transport, self._latest_headers, silent_s):
            return False
        return self.finish_after_half_close()

    def finish_after_half_close(self) -> bool:
        """Close the connection after the outstanding responses. Return False if there is nothing to wait for."""
        is_complete = self._latest_body is not None and self._latest_body.is_eof()
        self._half_closed = is_complete and self._response_count < self._request_count
        return self._half_closed

    def connection_lost(self, exc: BaseException | None) -> None:
        """Make room for another client."""
        if self._first_request_timer is not None:
            self._first_request_timer.cancel()
        self._clients.leave()
        super().connection_lost(exc)

    def _check_first_request(self) -> None:
        # After the first request aiohttp closes idle connections, also those with half a head.
        if self._request_count == 0 and self.transport is not None:
            _log.debug("%s sent no request in time", self.peername)
            self.transport.abort()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to an unparsable request. aiohttp's default would log a traceback and respond in plain text."""
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        if request.writer.output_size > 0:
            raise ConnectionError("another response is already being sent")
        # The log never quotes what was sent: it is long, and the client can put anything into it.
        _log.debug("%s sent invalid HTTP: %s", request.remote, type(exc).__name__)
        response = as_response(self._clients.malformed(*_status_and_detail(exc)))
        response.force_close()
        return response

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send the answer. An error that aiohttp raised outside of the application gets the form of all others."""
        if isinstance(resp, web.HTTPException):
            detail = "the only valid expectation is Expect: 100-continue" if resp.status == 417 else resp.reason
            resp = as_response(self._clients.malformed(resp.status, detail))
            resp.force_close()
        # aiohttp may drop requests that are pipelined behind an upgrade offer. Closing makes the client resend them.
        if self._clients.leaving or "Upgrade" in request.headers:
            resp.force_close()
        try:
            return await super().finish_response(request, resp, start_time)
        finally:
            self._response_count += 1
            if self._half_closed and self._response_count == self._request_count:
                self.close()
            # A shutdown that has waited long enough cancels this future, and aiohttp would still set its result.
            if self._handler_waiter is not None and self._handler_waiter.done():
                self._handler_waiter = None


def _status_and_detail(error: HttpProcessingError) -> tuple[int, str]:
    """The status and message for a parse error. The parser's message is cut before it quotes the input."""
    if isinstance(error, LineTooLong):
        return 431, "the request line or a header is too long"
    if isinstance(error, InvalidURLError):
        return 400, "this is not an HTTP request: its target is not a URL"
    lines = str(error.message).strip().splitlines()
    said = lines[0].strip().rstrip(":")[:200] if lines else ""
    if said.startswith("Too many headers"):
        return 431, "there are too many headers"
    if said.startswith("Missing expected LF after header value"):
        return 400, "a header's value contains a carriage return, perhaps from a file with Windows line endings"
    return 400, f"this is not an HTTP request: {said or type(error).__name__}"
