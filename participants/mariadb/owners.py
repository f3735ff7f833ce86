"""Finds the connections that have an open InnoDB transaction, to prove that a prepared branch has no owner.

In MariaDB a prepared branch belongs to its connection until that closes; other connections get error 1397 (unknown
XID). When the connection closes, the server first offers the branch to all connections, and only a moment later
detaches it from its owner. A commit in between reports success *but commits nothing*: the branch loses its name, keeps
its locks, and reappears as prepared after a server restart. Resetting the connection (COM_RESET_CONNECTION) has the
same effect. So a branch that another connection prepared is finished only when InnoDB itself no longer lists that
connection.

InnoDB's list is a cache, refreshed only after a tenth of a second without any read. So a read is trusted only if it
shows a transaction that was begun for this purpose on a new connection. Participants on one server would keep the cache
stale for each other, so a named lock lets only one of them read at a time.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import asyncmy.errors

from ..manager import Unavailable
from ..prepared.batcher import Batcher
from .errors import LOST, unavailable
from .session import Session

_PAUSE_S: Final = 0.12
_LOOKS: Final = 20
_BLOCKING_LOOKS: Final = 5
_WAITERS: Final = 100_000
"""The batch size: large enough that one read serves all waiting callers."""
LOCK_NAME: Final = "outlast_owners"
_LOCK: Final = f"SELECT GET_LOCK('{LOCK_NAME}', 3)"
_UNPREPARED: Final = re.compile(
    r"^---TRANSACTION \S+, ACTIVE \d+ sec.*\n(?:(?!---|\.\.\.|\w+ thread id ).*\n){0,3}\w+ thread id (\d+),",
    re.MULTILINE,
)
"""Extracts connection IDs from the monitor's output. A prepared transaction is `ACTIVE (PREPARED)` there."""


async def has_unprepared_transaction(session: Session, number: int) -> bool:
    """Whether InnoDB's monitor shows a transaction on connection `number` that is open, but not prepared.

    Such a connection owns no prepared branch. False proves nothing, because the monitor may omit transactions.
    """
    ((_, _, monitor),) = await session.rows("SHOW ENGINE INNODB STATUS")
    return any(int(found) == number for found in _UNPREPARED.findall(str(monitor)))


class Owners:
    """Reads InnoDB's transaction list. Concurrent callers share one read."""

    def __init__(self, dial: Callable[[], Awaitable[Session]]) -> None:
        self._dial = dial
        self._looks: Batcher[None, frozenset[int]] = Batcher(self._look, at_most=_WAITERS)

    async def now(self) -> frozenset[int]:
        """Returns the connections with an open transaction at some moment after this call. Raises `Unavailable`."""
        return await self._looks.add(None)

    async def blocking(self, waiter: int) -> frozenset[int]:
        """Returns the connections that block connection `waiter`, once it is waiting. Raises `Unavailable`."""
        session = await self._dial()
        find = (
            f"SELECT b.trx_mysql_thread_id FROM ({session.flavor.lock_waits}) AS w"  # noqa: S608  # no values in it
            " JOIN information_schema.innodb_trx AS r ON r.trx_id = w.waiting"
            " JOIN information_schema.innodb_trx AS b ON b.trx_id = w.blocking WHERE r.trx_mysql_thread_id = %s"
        )
        try:
            await session.run(_LOCK)
            for _ in range(_BLOCKING_LOOKS):
                await asyncio.sleep(_PAUSE_S)
                found = frozenset(int(row[0] or 0) for row in await session.rows(find, (waiter,))) - {0}
                if found:
                    return found
        except (asyncmy.errors.MySQLError, *LOST) as error:
            raise unavailable("could not identify the holder of a lock", error) from error
        finally:
            await session.quit()
        return frozenset()

    async def _look(self, _waiting: Sequence[None]) -> frozenset[int]:
        session = await self._dial()
        try:
            # A participant that does not get the lock in time reads anyway. Closing the connection releases the lock.
            await session.run(_LOCK)
            await session.script("START TRANSACTION", "SELECT 1 FROM outlast_horizons LIMIT 1")
            for _ in range(_LOOKS):
                rows = await session.rows("SELECT trx_mysql_thread_id FROM information_schema.innodb_trx")
                seen = frozenset(int(row[0] or 0) for row in rows)
                if session.id in seen:
                    return seen - {0, session.id}
                await asyncio.sleep(_PAUSE_S)
        except (asyncmy.errors.MySQLError, *LOST) as error:
            raise unavailable("could not identify the owners of branches", error) from error
        finally:
            await session.quit()
        raise Unavailable(
            "information_schema.INNODB_TRX is never refreshed, because another client reads it constantly: query it "
            "less than ten times per second"
        )
