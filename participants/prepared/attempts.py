"""Limits the attempts to connect to a database that is down: one at a time, with a pause in between.

During an outage, messages are retried constantly, and each of them would try to connect. So after a failed attempt,
only one attempt runs at a time, and no earlier than `REST_S` after the last. All other callers get the error of the
last attempt immediately.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from ..manager import Unavailable

REST_S: Final = 0.1
"""The pause after a failed attempt."""


class Attempts[Connection]:
    """Opens connections with `connect`, which raises `Unavailable`. Used from one event loop."""

    def __init__(self, connect: Callable[[], Awaitable[Connection]]) -> None:
        self._connect = connect
        self._trouble: Unavailable | None = None
        """The error of the last finished attempt; None if it succeeded."""
        self._again_at = 0.0
        self._trying = False

    async def connect(self) -> Connection:
        """Returns a new connection. Raises `Unavailable`, and any other exception of `connect`."""
        if self._trouble is None:
            return await self._attempt()
        if self._trying or asyncio.get_running_loop().time() < self._again_at:
            raise Unavailable(str(self._trouble), cause=self._trouble.cause)
        self._trying = True
        try:
            return await self._attempt()
        finally:
            self._trying = False

    async def _attempt(self) -> Connection:
        try:
            connection = await self._connect()
        except Unavailable as error:
            self._trouble, self._again_at = error, asyncio.get_running_loop().time() + REST_S
            raise
        self._trouble = None
        return connection
