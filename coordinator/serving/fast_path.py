"""The fast path, which serves ordinary HTTP requests at a fraction of aiohttp's cost.

Every connection starts here. At the first request that is unusual (see `request_heads`), large or slow to arrive, the
connection and its unprocessed bytes are handed to aiohttp for good, so all edge cases are handled in one place.

Requests on one connection are answered in order. While a request is in progress, or the client is not reading its
responses, only a little further input is buffered, so such a client delays only itself.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final, Protocol, cast

from multidict import MultiMapping

from .aiohttp_fallback import FallbackConnection
from .answers import HttpResponse, as_bytes
from .client_connections import Clients
from .half_close import is_half_close
from .request_heads import LONGEST, Heads, ParsedHead
from .tls import certified_name

_log = logging.getLogger(__name__)

LARGEST: Final = 256 << 10
"""The largest request that the fast path buffers, in bytes."""

WHOLE_WITHIN_S: Final = 0.5
"""A request that takes longer than this to arrive is handed to aiohttp."""

_HELD: Final = 64 << 10
"""Reading pauses when more than this many bytes are buffered behind the current request."""

_REFUSAL_WITHIN_S: Final = 1.0
"""How long a rejected client has to read the response. The connection is then aborted, because a TLS close can hang."""


class Call(Protocol):
    """The handler for all requests with the same head."""

    async def answer(self, headers: MultiMapping[str], body: bytes, transport: asyncio.Transport) -> HttpResponse:
        """Handle one request from the client on `transport`."""
        ...


class Connection(asyncio.Protocol):
    """One client connection on the fast path.

    others: creates the protocol that takes the connection over. Its argument is the time left for the head of the first
        request, or None if that has already arrived.
    own: the server's connections that have not been handed over.
    cancels: whether a request's handler is cancelled when the client disconnects.
    """

    def __init__(
        self,
        heads: Heads[Call],
        clients: Clients,
        others: Callable[[float | None], FallbackConnection],
        own: set[Connection],
        *,
        cancels: bool,
    ) -> None:
        self._heads, self._clients, self._others, self._own, self._cancels = heads, clients, others, own, cancels
        self._loop = asyncio.get_running_loop()
        self._received = b""
        """Received bytes that are not part of a request in progress."""
        self._task: asyncio.Task[None] | None = None
        """The task that handles the current request."""
        self._began = self._blocked = self._paused = False
        """Whether a request head has arrived; whether the client reads too slowly; whether reading is paused."""
        self._timer: asyncio.TimerHandle | None = None
        """The timeout for the first request or for idleness. Set once the connection is admitted."""
        self._collecting: asyncio.TimerHandle | None = None
        """The hand-over timer, set while a request is incomplete."""
        self._unread = 0
        """The size of the write buffer at the last idle check."""
        self._headers: Mapping[str, str] = {}
        """The headers of the latest request."""
        self._received_at_s = 0.0
        self._half_closed = False
        """Whether the client has finished sending, and is waiting for its remaining responses."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit the connection, or reject it if the server is full."""
        self._transport = transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass of it
        now_s = self._loop.time()
        if not self._clients.enter(now_s):
            transport.write(as_bytes(self._clients.refusal, last=True))
            transport.close()
            self._loop.call_later(_REFUSAL_WITHIN_S, transport.abort)
            return
        self._own.add(self)
        self._certified = certified_name(transport)
        self._known = self._heads.known(certified=self._certified)
        self._deadline_s = now_s + self._clients.first_request_s
        self._timer = self._loop.call_at(self._deadline_s, self._look)

    def connection_lost(self, _exc: Exception | None) -> None:
        """Make room for another client."""
        if self._timer is None:
            return
        self._clients.leave()
        self._stop_timers()
        if self._task is None:
            self._own.discard(self)
        else:
            self._task.add_done_callback(lambda _: self._own.discard(self))
            if self._cancels:
                self._task.cancel()

    def _stop_timers(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._collected()

    async def end(self, within_s: float) -> None:
        """Close the connection. The current request gets `within_s` to finish, and as long again once cancelled."""
        for _ in range(2):
            if self._task is not None and not (await asyncio.wait([self._task], timeout=within_s))[0]:
                self._task.cancel()
        self._transport.close()

    # -------------------------------------------------------------------------------------------- requests

    def data_received(self, data: bytes) -> None:
        """Start the next request, or buffer the data until the current one is done."""
        self._received = self._received + data if self._received else data
        self._received_at_s = self._loop.time()
        if self._task is None and not self._blocked:
            self._next()
        elif len(self._received) > _HELD and not self._paused:
            self._paused = True
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        """Keep the connection open if the client has only half-closed it, and responses are outstanding."""
        if self._task is None and not self._received:
            return False
        self._half_closed = is_half_close(self._transport, self._headers, self._loop.time() - self._received_at_s)
        if self._half_closed and self._task is None and not self._blocked:
            self._next()
        return self._half_closed

    def _next(self) -> None:
        """Start the next request if it has arrived completely."""
        if self._transport.is_closing():
            return
        if self._paused:
            self._paused = False
            self._transport.resume_reading()
        received = self._received
        end = received.find(b"\r\n\r\n") + 4
        if end < 4:
            if len(received) > LONGEST:
                self._hand_over()
            elif received:
                self._collect()
            return
        head = received[:end]
        known = self._known.get(head) or self._heads.read(head, certified=self._certified)
        if known is None or end + known.length > LARGEST:
            self._hand_over()
            return
        self._began = True
        if len(received) < end + known.length:
            self._collect()
        else:
            self._collected()
            self._received, self._headers = received[end + known.length :], known.headers
            self._task = self._loop.create_task(self._answer(known, received[end : end + known.length]))

    def _collect(self) -> None:
        if self._half_closed:
            self._hand_over()  # nothing more will arrive, and aiohttp decides whether the rest deserves a response
        elif self._collecting is None:
            self._collecting = self._loop.call_later(WHOLE_WITHIN_S, self._hand_over)

    def _collected(self) -> None:
        if self._collecting is not None:
            self._collecting.cancel()
            self._collecting = None

    async def _answer(self, known: ParsedHead[Call], body: bytes) -> None:
        transport = self._transport
        try:
            answer = await known.call.answer(known.headers, body, transport)
            last = known.last or self._clients.leaving or (self._half_closed and not self._received)
            answered = as_bytes(answer, last=last, to_head=known.to_head)
        except asyncio.CancelledError:
            transport.close()  # the client must not keep waiting for a response
            raise
        except Exception:  # noqa: BLE001  # a client must not receive a stack trace
            _log.exception("a request failed")
            last, answered = True, as_bytes(HttpResponse(500), last=True)
        finally:
            self._task = None
        if transport.is_closing():
            return
        transport.write(answered)
        if last:
            transport.close()
            return
        self._deadline_s = self._loop.time() + self._clients.idle_s
        if self._timer is not None and self._timer.when() > self._deadline_s:  # still the first-request timer
            self._timer.cancel()
            self._timer = self._loop.call_at(self._deadline_s, self._look)
        if self._received and not self._blocked:
            self._next()

    def _hand_over(self) -> None:
        """Hand the connection over to aiohttp."""
        self._stop_timers()
        self._own.discard(self)
        left_s = None if self._began else max(0.0, self._deadline_s - self._loop.time())
        other = self._others(left_s)
        self._transport.set_protocol(other)
        other.connection_made(self._transport)
        other.data_received(self._received)
        if self._half_closed and not other.finish_after_half_close():
            self._transport.close()

    # -------------------------------------------------------------------------------------------- clients that wait

    def pause_writing(self) -> None:
        """Stop starting requests, because the client is not reading its responses."""
        self._blocked = True

    def resume_writing(self) -> None:
        """Continue with the next request."""
        self._blocked = False
        if self._task is None:
            self._next()

    def _look(self) -> None:
        """Close the connection if it is idle. A client that is still reading a long response is not idle."""
        now_s, unread = self._loop.time(), self._transport.get_write_buffer_size()
        if self._task is not None or unread != self._unread:
            self._deadline_s, self._unread = now_s + self._clients.idle_s, unread
        if now_s < self._deadline_s:
            self._timer = self._loop.call_at(self._deadline_s, self._look)
        elif self._began and not unread:
            self._transport.close()
        else:
            _log.debug(
                "%s did not send a request, or read its response, in time", self._transport.get_extra_info("peername")
            )
            self._transport.abort()
