"""With semi-synchronous replication, delays each answer until a replica has the changes that the answer reports.

A semi-synchronous commit returns once a replica has received it, but that is not enough for a participant's answers. XA
PREPARE does not wait for a replica. And a commit that was abandoned while it waited is visible anyway, so a retry would
find it. Therefore one extra transaction is committed before answering, shared by all pending answers. When that commit
returns, a replica has received everything that precedes it in the binary log.

In MySQL, a commit or prepare that waits for a replica is not visible yet, so its retry waits too, and never gets as far
as the extra transaction. Therefore any statement that times out also starts one.

If no replica answers within `rpl_semi_sync_master_timeout`, the server continues without one, and so does the
participant. Until then the participant starts no new work, because each message would leave another connection waiting.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from ..manager import Unavailable
from ..prepared.batcher import Batcher
from ..prepared.connection_queue import Rank
from .connections import Connections
from .flavor import MARIADB, MYSQL
from .replication_status import (
    FALLEN_BACK,
    FALLEN_BACK_REMEDY,
    WRITABLE_REPLICA,
    WRITABLE_REPLICA_REMEDY,
    ReplicationStatus,
    replication_status,
)
from .session import Session

_log = logging.getLogger(__name__)

_NO_REPLICA: Final = (
    "no replica has acknowledged the changes, and this server's commits wait for one (semi-synchronous replication)"
)

_PATIENCE_S: Final = 60.0
"""How long the extra transaction waits before its connection is considered lost."""

_NOTHING: Final = (
    "INSERT INTO outlast_branches(cluster, number, branch, state) VALUES ('', {}, '', 'aborted')",
    "DELETE FROM outlast_branches WHERE cluster = '' AND number = {} AND branch = ''",
)
"""Changes that cancel each other out, but are still written to the binary log."""

_WAITERS: Final = 100_000
"""The batch size: large enough that one transaction serves all pending answers."""


class Replicas:
    """The replicas of one server. An answer waits for them for `within_s` seconds; then the outcome is unknown."""

    def __init__(self, connections: Connections, within_s: float) -> None:
        self._connections, self._within_s = connections, within_s
        self._rounds: Batcher[None, None] = Batcher(self._commit, at_most=_WAITERS)
        self.are_waited_for = False
        self._status = ReplicationStatus()
        self._committing: Session | None = None
        """The connection of the extra transaction in progress."""
        self._overdue = False
        self._probe: asyncio.Task[None] | None = None
        """Waits for an extra transaction after a statement has timed out."""

    def close(self) -> None:
        """Stops waiting for replicas."""
        self.are_waited_for = False
        if self._probe is not None:
            self._probe.cancel()
        if self._committing is not None:
            self._committing.close()

    async def look(self, session: Session) -> None:
        """Finds out whether commits wait for replicas, and logs any new risk. Raises the driver's errors."""
        # MySQL also has an older plugin, whose variables have MariaDB's names.
        names = tuple(f"{each.semi_sync_source}_enabled".upper() for each in (MARIADB, MYSQL))
        find = f"SELECT variable_value FROM {session.flavor.system}.global_variables WHERE variable_name IN %s"  # noqa: S608
        self.are_waited_for = any(str(value) == "ON" for (value,) in await session.rows(find, (names,)))
        before, now = self._status, await replication_status(session, is_semi_sync=self.are_waited_for)
        self._status = now
        if now.is_writable_replica and not before.is_writable_replica:
            # Branches are not refused, because the server may replicate only other databases.
            level, prefix = (logging.WARNING, "") if now.replicas else (logging.ERROR, "ALARM: ")
            _log.log(level, "%s%s: %s", prefix, WRITABLE_REPLICA, WRITABLE_REPLICA_REMEDY)
        if now.has_fallen_back and not before.has_fallen_back:
            _log.warning("%s: %s", FALLEN_BACK, FALLEN_BACK_REMEDY)

    def suspect(self) -> None:
        """Makes `require` fail until a replica has answered, because a statement has timed out."""
        if self.are_waited_for and self._probe is None:
            self._probe = asyncio.create_task(self._find_out())

    async def _find_out(self) -> None:
        try:
            with suppress(Unavailable):  # the next message finds out again
                await self._rounds.add(None)
        finally:
            self._probe = None

    def require(self) -> None:
        """Raises `Unavailable` while a commit has waited for a replica for too long."""
        if self._probe is not None or (self._committing is not None and self._overdue):
            raise Unavailable(_NO_REPLICA)

    async def reach(self) -> None:
        """Waits until a replica has received all changes made before this call. Raises `Unavailable`."""
        if not self.are_waited_for:
            return
        try:
            async with asyncio.timeout(self._within_s):
                await self._rounds.add(None)
        except TimeoutError:
            self._overdue = True
            raise Unavailable(_NO_REPLICA) from None

    async def _commit(self, _waiting: Sequence[None]) -> None:
        """Commits the extra transaction, and waits for a replica as long as the server does."""
        self._overdue = False
        async with self._connections.borrow("cannot confirm that the changes were replicated", Rank.COMMIT) as session:
            self._committing = session
            # The row is private to this connection, and uses a name that no cluster can have.
            insert, delete = (statement.format(session.id) for statement in _NOTHING)
            try:
                await session.script("START TRANSACTION", insert, delete, "COMMIT", within_s=_PATIENCE_S)
            except TimeoutError:
                await self._connections.kill(session.id, self._within_s, on=session.server)
                raise
            finally:
                self._committing = None
