"""A lightweight pool of connections to one PostgreSQL database.

asyncpg's own pool resets a connection whenever it is released, which costs a round trip for each branch. Here the reset
is sent along with the branch's other statements. Also, a timer for each statement costs as much as sending the
statement. Here one timer checks all borrowed connections, and closes those that are overdue.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import asyncpg

from ..manager import BranchId, Unavailable
from ..prepared.connection_queue import ConnectionQueue, Rank

_log = logging.getLogger(__name__)

LOST: Final = (
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    asyncpg.PostgresConnectionError,
    OSError,
    TimeoutError,
)
"""The connection is gone, or no longer to be trusted.

asyncpg raises `InternalClientError` if the server has announced the end of a session, and has yet to close the socket.
"""


_LOOK_S: Final = 0.5
"""The interval between two checks for overdue connections."""


class Pool:
    """At most `size` connections, opened by `connect` on demand. A broken connection is replaced.

    given_up: called with the backend pid of each connection that was closed as overdue. The backend may still be
        running.
    """

    def __init__(
        self, size: int, connect: Callable[[], Awaitable[Any]], *, given_up: Callable[[int], None] = lambda _: None
    ) -> None:
        self._connect = connect
        self._given_up = given_up
        self._free: list[Any] = []
        self.queue = ConnectionQueue(size)
        self._lent: dict[Any, float] = {}
        """The deadline of each borrowed connection, on the loop's clock."""
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    async def acquire(
        self, within_s: float | None, hold_s: float, rank: Rank = Rank.COMMIT, branch: BranchId | None = None
    ) -> Any:
        """Borrows an idle connection, which is closed if it has not been released after `hold_s`.

        Waits in the queue for up to `within_s`. Raises `Unavailable`, and the exceptions of `ConnectionQueue.enter`.
        """
        await self.queue.enter(rank, within_s, branch)
        try:
            connection = None
            while self._free and connection is None:
                found = self._free.pop()
                connection = None if found.is_closed() else found
            if self._closed:
                raise Unavailable("the connection pool is closed")
            if connection is None:
                connection = await self._connect()
        except BaseException:
            self.queue.leave()
            raise
        loop = asyncio.get_running_loop()
        self._lent[connection] = loop.time() + hold_s
        if self._timer is None:
            self._timer = loop.call_later(_LOOK_S, self._look)
        return connection

    def _look(self) -> None:
        now = asyncio.get_running_loop().time()
        for connection, until in list(self._lent.items()):
            if until < now and not connection.is_closed():
                _log.warning(
                    "closed a database connection that did not respond in time. PostgreSQL may be unreachable, "
                    "overloaded, or waiting for a synchronous standby"
                )
                pid = connection.get_server_pid()
                connection.terminate()
                self._given_up(pid)
        self._timer = asyncio.get_running_loop().call_later(_LOOK_S, self._look) if self._lent else None

    def call_off(self, branch: BranchId) -> None:
        """Cancels a branch's wait for a connection."""
        self.queue.call_off(branch)

    def release(self, connection: Any) -> None:
        """Returns a connection to the pool. If it is closed or inside a transaction, it is dropped instead."""
        if connection.is_closed() or connection.is_in_transaction() or self._closed:
            self.drop(connection)
            return
        del self._lent[connection]
        self._free.append(connection)
        self.queue.leave()

    def drop(self, connection: Any) -> None:
        """Closes a borrowed connection. The server eventually ends the work that is running on it."""
        connection.terminate()
        del self._lent[connection]
        self.queue.leave()

    async def close(self) -> None:
        """Closes all connections, including the borrowed ones."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        free, self._free = self._free, []
        for connection in free:
            try:
                await connection.close(timeout=1.0)
            except (*LOST, asyncpg.PostgresError) as error:
                _log.debug("a connection was already lost when it was closed: %s", error)
        for connection in self._lent:
            connection.terminate()
