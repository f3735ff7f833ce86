"""Simulates network faults without privileges, through small TCP proxies that can be cut or slowed down.

Other processes reach a target through its `Link`'s address. A cut link carries nothing, and neither end gets an error:
connections stay open, new ones appear to succeed, and no data arrives. Data sent in the meantime arrives when the link
is healed, unless an end has given up by then, just as TCP behaves under packet loss. Each direction can be cut
separately. A slow link delays data but keeps its order.

If several callers must use the same address, a `SharedLink` listens there and has a separate link for each caller.

Unlike on a real network, a connection to a dead process is accepted and then closed instead of refused, because the
link accepts it before contacting the target.
"""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Self

from ..local.ports import HOST

_PART_BYTES: Final = 64 << 10
_PARTS: Final = 64
"""How many chunks are buffered per connection and direction. Beyond this, the sender's own buffers fill up."""

MAX_CONNECTIONS: Final = 1_000
"""The limit on concurrent connections through one link. Further connections are closed."""


@dataclass(slots=True, eq=False)
class _Way:
    """The state of one direction of a link, shared by all its connections."""

    open: asyncio.Event
    delay_s: float = 0.0


class _Listener(ABC):
    """Accepts connections on a port of loopback for as long as it is entered."""

    _server: asyncio.Server | None = None

    @property
    def port(self) -> int:
        """The listening port."""
        assert self._server is not None, "it has not been started"
        number: int = self._server.sockets[0].getsockname()[1]
        return number

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self.accept, HOST, 0)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._server is not None
        self._server.close()
        await self.close()

    @abstractmethod
    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handles a new connection."""

    @abstractmethod
    async def close(self) -> None:
        """Breaks all connections through it."""


class Link(_Listener):
    """A link from `source` to `target`, which listens on the loopback port `port`. Use it as an async context manager.

    `source` and `target` are names for messages. The link's own port is `self.port`.
    """

    def __init__(self, source: str, target: str, port: int) -> None:
        self.source, self.target = source, target
        self.carried = 0
        """The bytes carried in both directions."""
        self._target_port = port
        self._there = _Way(asyncio.Event())
        self._back = _Way(asyncio.Event())
        self._faults: dict[object, tuple[bool, bool, float]] = {}
        self._apply()
        self._connections: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Breaks all connections through it."""
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    # -------------------------------------------------------------------------------------------- faults

    def cut(self, fault: object, *, there: bool = True, back: bool = True) -> None:
        """Carries nothing in these directions until `fault` is healed. Several faults may overlap."""
        self._faults[fault] = (there, back, 0.0)
        self._apply()

    def slow(self, fault: object, each_way_s: float) -> None:
        """Delays all further data by `each_way_s`, until `fault` is healed."""
        self._faults[fault] = (False, False, each_way_s)
        self._apply()

    def suffers(self, *, there: bool, back: bool, delay_s: float) -> bool:
        """Tells whether the link is cut in at least these directions, and slowed down by at least `delay_s`."""
        cut = (not there or not self._there.open.is_set()) and (not back or not self._back.open.is_set())
        return cut and self._there.delay_s >= delay_s <= self._back.delay_s

    def heal(self, fault: object) -> None:
        """Ends the effects of `fault`; data that was held back arrives."""
        self._faults.pop(fault, None)
        self._apply()

    def heal_all(self) -> None:
        """Ends all faults."""
        self._faults.clear()
        self._apply()

    def _apply(self) -> None:
        faults = self._faults.values()
        for way, cut in ((self._there, any(each[0] for each in faults)), (self._back, any(each[1] for each in faults))):
            way.delay_s = max((each[2] for each in faults), default=0.0)
            if cut:
                way.open.clear()
            else:
                way.open.set()

    # -------------------------------------------------------------------------------------------- carrying

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Carries this connection to the target, until it ends."""
        if len(self._connections) >= MAX_CONNECTIONS:
            writer.transport.abort()
            return
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        try:
            await self._carry(reader, writer)
        except asyncio.CancelledError:
            # The link is shutting down. Handled here, because asyncio's server would report it as an error.
            writer.transport.abort()
        finally:
            self._connections.discard(task)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._there.open.wait()
        try:
            far_reader, far_writer = await asyncio.open_connection(HOST, self._target_port)
        except OSError:
            writer.transport.abort()  # the closest a link can come to refusing the connection
            return
        try:
            ways = [
                asyncio.create_task(self._one_way(reader, far_writer, self._there)),
                asyncio.create_task(self._one_way(far_reader, writer, self._back)),
            ]
            try:
                await asyncio.wait(ways)
            finally:
                for way in ways:
                    way.cancel()
                await asyncio.gather(*ways, return_exceptions=True)
        finally:
            for each in (writer, far_writer):
                each.transport.abort()

    async def _one_way(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way: _Way) -> None:
        """Carries data until the sender ends or a side breaks; an end is passed on, a break breaks both."""
        waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_PARTS)
        loop = asyncio.get_running_loop()

        async def read() -> None:
            while True:
                part = await reader.read(_PART_BYTES)
                await waiting.put((loop.time() + way.delay_s, part))
                if not part:
                    return

        reading = asyncio.create_task(read())
        try:
            while True:
                part = await self._next(waiting, reading)
                if part is None:
                    break
                due_s, data = part
                await asyncio.sleep(max(0.0, due_s - loop.time()))
                await way.open.wait()
                if not data:
                    if writer.can_write_eof():
                        writer.write_eof()
                    return
                self.carried += len(data)
                writer.write(data)
                await writer.drain()
        except OSError:
            pass  # broken on the far side: both ends see it, below
        finally:
            reading.cancel()
            with contextlib.suppress(OSError, asyncio.CancelledError):
                await reading
        # A break on one side breaks the other. A cut link reports nothing, so this waits until it is healed.
        await way.open.wait()
        writer.transport.abort()

    @staticmethod
    async def _next(
        waiting: asyncio.Queue[tuple[float, bytes]], reading: asyncio.Task[None]
    ) -> tuple[float, bytes] | None:
        """Returns the next part; None when the reader has broken and nothing is left."""
        while waiting.empty():
            if reading.done() and reading.exception() is not None:
                return None
            getting = asyncio.ensure_future(waiting.get())
            try:
                await asyncio.wait({getting, *({reading} if not reading.done() else ())}, return_when="FIRST_COMPLETED")
                if getting.done():
                    return getting.result()
            finally:
                getting.cancel()
        return waiting.get_nowait()


class SharedLink(_Listener):
    """Listens on one port for several callers, each of which has its own link in `links`.

    Use it as an async context manager; it does not enter the links.

    who: returns the caller's name, given the connection's source and destination ports. If it returns None, the
        connection is closed.
    """

    def __init__(self, links: Mapping[str, Link], who: Callable[[int, int], str | None]) -> None:
        self._links = links
        self._who = who

    async def close(self) -> None:
        """Breaks all connections through it."""
        for link in self._links.values():
            await link.close()

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Hands the connection to its caller's link."""
        # In a thread, because with thousands of connections on the machine the lookup would stall all links.
        name = await asyncio.to_thread(self._who, writer.get_extra_info("peername")[1], self.port)
        if name is None:
            writer.transport.abort()  # the caller has died meanwhile
        else:
            await self._links[name].accept(reader, writer)
