"""Enlists an application's asyncmy pool or connection as a branch of the application's transaction.

    async with client.transaction() as tx:
        async with tx.enlist("stock", pool) as connection:
            async with connection.cursor() as cursor: ...

`enlisting` has the statements. On MariaDB the connection is closed once its branch is prepared. A pool replaces it, and
a connection that was enlisted without a pool is unusable afterwards. On MySQL the connection stays open.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import asyncmy
import asyncmy.errors

from ..enlisted import Enlisted
from .enlisting import IN_TRANSACTION, XaBranch
from .visible_cursors import use_plain_cursors, use_visible_cursors

_log = logging.getLogger(__name__)


class MariaDb:
    """An asyncmy pool or connection that can be enlisted. The branch belongs to the connection's current database.

    isolation: "read_committed" or "repeatable_read". None means the connection's own level.
    """

    def __init__(self, source: Any, *, isolation: str | None = None) -> None:
        self._source = source
        self._isolation = isolation

    async def outlast_begin(self, gid: str, branch: str) -> MariaDbWork:
        """Opens the branch's transaction. Raises ValueError for a name or a connection that cannot be used."""
        pool = self._source if isinstance(self._source, asyncmy.Pool) else None
        if pool is None and self._source.get_transaction_status():
            raise ValueError(IN_TRANSACTION)
        connection = self._source if pool is None else await pool.acquire()
        try:
            xa = XaBranch(_AsyncLink(connection), gid, branch, self._isolation)
            await xa.begin()
        except BaseException:
            if pool is not None:
                connection.close()
                pool.release(connection)
            raise
        return MariaDbWork(connection, pool, xa)


class MariaDbWork(Enlisted):
    """An open branch on the application's connection."""

    _ERRORS = (asyncmy.errors.MySQLError, EOFError)
    _TOLD = logging.INFO  # a statement that has failed may have ended the branch

    def __init__(self, connection: Any, pool: Any, xa: XaBranch) -> None:
        super().__init__(connection, pool)
        self._xa = xa
        # Cached prepared statements would bypass the connection's guard. The setting has no public accessor.
        self._cache_size, connection._stmt_cache_size = connection._stmt_cache_size, 0  # noqa: SLF001

    @property
    def is_connected(self) -> bool:
        """Whether the connection is open."""
        return bool(self.connection.connected)

    @property
    def is_detached(self) -> bool:
        """Whether the branch is prepared, and the connection is free for other work."""
        return self._xa.is_prepared and not self._xa.holds_connection

    async def end_within(self, within_s: float) -> None:
        """Limits each statement and each pause, because the server has no timeout for a whole transaction."""
        await self._xa.end_within(within_s)

    def watch_statements(self, transaction: object) -> None:
        """Watches the connection and the cursors that it creates."""
        use_visible_cursors(self.connection)
        self._watch.start(transaction, self.connection, pooled=self.connection)

    async def prepare(self) -> None:
        """Inserts the marker and prepares the branch. On MariaDB it then disconnects. Raises asyncmy's errors."""
        self._watch.require_awaited()
        try:
            await self._xa.prepare()
            if self._xa.holds_connection:
                await self.connection.ensure_closed()
        except asyncmy.errors.MySQLError:
            raise  # the server reports that the branch was not prepared, so `close` rolls back
        except BaseException:
            # The outcome is unknown. If the branch is not prepared, the server rolls it back when the connection
            # closes.
            self.connection.close()
            raise

    async def _end(self) -> None:
        use_plain_cursors(self.connection)
        self.connection._stmt_cache_size = self._cache_size  # noqa: SLF001
        await self._xa.end()

    def _break_off(self) -> None:
        self.connection.close()

    async def _release(self) -> None:
        self._pool.release(self.connection)


class _AsyncLink:
    """The `Link` for asyncmy."""

    errors = asyncmy.errors

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    @property
    def is_open(self) -> bool:
        return bool(self.connection.connected)

    async def rows(self, statement: str) -> Sequence[Any]:
        async with self.connection.cursor() as cursor:
            await cursor.execute(statement)
            return await cursor.fetchall() if cursor.description else ()

    async def call(self, function: Callable[[], Any]) -> Any:
        return await function()

    def as_driver_call(self, work: Coroutine[Any, Any, Any]) -> Any:
        return work

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def found_irreversible(self, message: str) -> None:
        # Released versions commit such a branch, so programs may depend on that.
        _log.warning("%s", message)
