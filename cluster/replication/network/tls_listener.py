"""Accepts TLS connections, with a limit on concurrent handshakes and a deadline for each.

With asyncio's own TLS support, a server sees a connection only after its handshake. A client that connects and sends
nothing, or half a message, stays invisible for a minute, and can open any number of such connections. This listener
counts connections from the moment it accepts them.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Final

from .log_limiter import LogLimiter

_log = logging.getLogger(__name__)

_BREATH_S: Final = 0.2
"""How long to pause when accepting fails, for example because no file descriptor is free."""


class TlsListener:
    """Accepts connections, performs their TLS handshakes, and creates a protocol instance for each.

    protocol: the protocol factory. A protocol sees its connection only after the handshake has verified the peer as
        `context` requires.
    handshakes_max: the limit on concurrent handshakes; further connections are closed immediately.
    handshake_timeout_s: the deadline for each handshake.
    """

    def __init__(
        self,
        protocol: Callable[[], asyncio.BaseProtocol],
        context: ssl.SSLContext,
        *,
        handshakes_max: int,
        handshake_timeout_s: float,
    ) -> None:
        assert handshakes_max >= 1
        assert handshake_timeout_s > 0
        self._protocol = protocol
        self._context = context
        self._handshakes_max = handshakes_max
        self._handshake_timeout_s = handshake_timeout_s
        self._limiter = LogLimiter(_log)
        self._sockets: list[socket.socket] = []
        self._handshakes: set[asyncio.Task[None]] = set()
        self._unclaimed: set[socket.socket] = set()
        """Sockets that are accepted, and not handed to the event loop yet."""

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets."""
        return tuple(self._sockets)

    async def start(self, host: str, port: int, *, backlog: int = 128) -> None:
        """Listen. Raises OSError."""
        # asyncio binds the sockets, so that an empty host or a machine without IPv6 is handled as it is without TLS.
        bound = await asyncio.get_running_loop().create_server(asyncio.Protocol, host, port, start_serving=False)
        try:
            for each in bound.sockets:
                listener = each.dup()
                self._sockets.append(listener)
                listener.setblocking(False)
                listener.listen(backlog)
        except OSError:
            await self.close()
            raise
        finally:
            bound.close()
        for listener in self._sockets:
            self._listen(listener)

    async def close(self) -> None:
        """Stop listening, and cancel handshakes. Connections whose handshake is over belong to their protocols."""
        loop = asyncio.get_running_loop()
        for listener in self._sockets:
            loop.remove_reader(listener)
            listener.close()
        self._sockets = []
        handshakes = list(self._handshakes)
        for task in handshakes:
            task.cancel()
        await asyncio.gather(*handshakes, return_exceptions=True)
        for connection in self._unclaimed:
            connection.close()
        self._unclaimed.clear()

    def _listen(self, listener: socket.socket) -> None:
        if listener in self._sockets:  # not closed meanwhile
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        """Accept a connection that waits at `listener`.

        This avoids `loop.sock_accept`, which leaks the connection if its task is cancelled just as one arrives.
        """
        loop = asyncio.get_running_loop()
        try:
            connection, _ = listener.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return  # the client has gone
        except OSError as error:
            _log.error("cannot accept connections: %s", error)
            loop.remove_reader(listener)
            loop.call_later(_BREATH_S, self._listen, listener)
            return
        if len(self._handshakes) >= self._handshakes_max:
            line = f"{len(self._handshakes)} TLS handshakes are in progress; closed another connection"
            self._limiter.warn("", "too many", line)
            connection.close()
            return
        connection.setblocking(False)
        self._unclaimed.add(connection)
        task = loop.create_task(self._shake(connection))
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

    async def _shake(self, connection: socket.socket) -> None:
        who = _address(connection)
        self._unclaimed.discard(connection)
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._protocol, connection, ssl=self._context, ssl_handshake_timeout=self._handshake_timeout_s
            )
        except ssl.SSLError as error:
            detail = f" ({error.verify_message})" if isinstance(error, ssl.SSLCertVerificationError) else ""
            self._complain(who, f"{error.reason or error}{detail}")
        except (ConnectionResetError, BrokenPipeError) as error:
            # A client that only checks whether the port is open is not logged.
            _log.debug("%s closed the connection during the TLS handshake: %s", who, error)
        except OSError as error:
            self._complain(who, f"{error}" or "its handshake took too long")

    def _complain(self, who: str, why: str) -> None:
        self._limiter.warn(who.partition(",")[0], why, f"TLS handshake with {who} failed: {why}")


def _address(connection: socket.socket) -> str:
    try:
        return f"{connection.getpeername()}"
    except OSError:
        return "a caller that has disconnected"
