"""A socket proxy in front of a server, which breaks a connection when it sees given bytes."""

import asyncio
import contextlib
from pathlib import Path

from tests.support.socket_before import SocketBefore


class Breaking(SocketBefore):
    """Breaks a connection where `at` says."""

    def __init__(self, server: Path) -> None:
        super().__init__(server)
        self._words, self._reaches, self.broke = None, False, False

    def at(self, words: bytes, *, reaches: bool) -> None:
        """The next message with `words` breaks its connection, before or after the server has done what it says."""
        self._words, self._reaches, self.broke = words, reaches, False

    async def _serve(self, reader, writer, up_reader, up_writer):
        back = asyncio.create_task(self._pipe(up_reader, writer))
        self._tasks.add(back)
        try:
            while data := await reader.read(65536):
                if self._words is not None and self._words in data:
                    self._words, self.broke = None, True
                    if self._reaches:
                        # No answer comes back, but the server has heard it.
                        back.cancel()
                        await asyncio.wait([back])
                        up_writer.write(data)
                        await up_writer.drain()
                        await up_reader.read(1)
                    break
                up_writer.write(data)
                await up_writer.drain()
        except ConnectionError, asyncio.CancelledError:
            pass  # one end is gone, and so is the other; or the test is over
        finally:
            back.cancel()

    async def _pipe(self, reader, writer):
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()
