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
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from ..manager import Unavailable, unreachable
from ..prepared.batcher import Batcher
from ..prepared.connection_queue import Rank
from .connections import Connections
from .flavor import MARIADB, MYSQL
from .replication_status import (
    FALLEN_BACK,
    FALLEN_BACK_REMEDY,
    SKIPS_WAIT,
    SKIPS_WAIT_REMEDY,
    WRITABLE_REPLICA,
    WRITABLE_REPLICA_REMEDY,
    ReplicationStatus,
    SemiSync,
    replication_status,
    semi_sync_state,
)
from .session import Session

_log = logging.getLogger(__name__)

_NO_REPLICA: Final = (
    "no replica has acknowledged the changes, and this server's commits wait for one (semi-synchronous replication)"
)

LOOK_EVERY_S: Final = 1.0
STATUS_EVERY_S: Final = 30.0
"""The status is read less often than the settings, because that lists all of the server's connections."""

_FAILURES_TO_REPORT: Final = 30
"""How many checks must fail in a row to be logged. Failing requests already report a short outage."""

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
        self._looks: Batcher[None, None] = Batcher(self._look_again, at_most=_WAITERS)
        self._is_closed = False
        self.are_waited_for = False
        self._were_ever_waited_for = self._has_binary_log = False
        self._semi_sync = SemiSync()
        self._status, self._status_due_s = ReplicationStatus(), 0.0
        self._generation = 0
        """The value of `Connections.generation` when the status was last read."""
        self._watcher: asyncio.Task[None] | None = None
        self._committing: Session | None = None
        """The connection of the extra transaction in progress."""
        self._overdue = False
        self._probe: asyncio.Task[None] | None = None
        """Waits for an extra transaction after a statement has timed out."""

    def watch(self) -> None:
        """Repeats `look` in the background, because semi-synchronous replication can be enabled at any time."""
        self._watcher = asyncio.create_task(self._watch())

    async def close(self) -> None:
        """Stops waiting for replicas."""
        self._is_closed = True
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.wait([self._watcher])
        if self._probe is not None:
            self._probe.cancel()
        if self._committing is not None:
            self._committing.close()

    async def _watch(self) -> None:
        failures = 0
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            # A server without a binary log has no replicas, and must be restarted to get one.
            if not self._has_binary_log and self._generation == self._connections.generation:
                continue
            try:
                await self._looks.add(None)  # in another task, because the driver can swallow a cancellation
                failures = 0
            except Exception as error:  # noqa: BLE001  # a failure must not end the protection
                failures += 1
                if failures == _FAILURES_TO_REPORT:
                    _log.warning("%s", error, exc_info=not isinstance(error, Unavailable))

    async def _look_again(self, _waiting: Sequence[None]) -> None:
        async with self._connections.borrow("cannot check the replication settings", Rank.LISTING) as session:
            await self.look(session)

    async def look(self, session: Session) -> None:
        """Finds out whether commits wait for replicas, and logs any new risk. Raises the driver's errors."""
        generation = self._connections.generation
        # MySQL also has an older plugin, whose variables have MariaDB's names.
        names = [f"{each.semi_sync_source}_enabled" for each in (MARIADB, MYSQL)]
        rows = await session.rows("SHOW GLOBAL VARIABLES WHERE Variable_name IN %s", (("log_bin", *names),))
        enabled = {str(name) for name, value in rows if str(value) == "ON"}
        if self.are_waited_for and enabled.isdisjoint(names):
            _log.warning(
                "semi-synchronous replication is no longer enabled, so a failover can lose prepared and committed "
                "branches. If the server has restarted, set the variables in its option file too"
            )
        self._has_binary_log, self.are_waited_for = "log_bin" in enabled, not enabled.isdisjoint(names)
        self._were_ever_waited_for |= self.are_waited_for
        # A fallback is reported at once, because an operator may be about to fail over.
        semi_sync = await semi_sync_state(session) if self.are_waited_for else SemiSync()
        if generation != self._generation or semi_sync != self._semi_sync or time.monotonic() >= self._status_due_s:
            await self._report_risks(session)
            self._semi_sync = semi_sync
            self._generation, self._status_due_s = generation, time.monotonic() + STATUS_EVERY_S

    async def _report_risks(self, session: Session) -> None:
        before, now = self._status, await replication_status(session, is_semi_sync=self.are_waited_for)
        self._status = now
        if now.is_writable_replica and not before.is_writable_replica:
            # Branches are not refused, because the server may replicate only other databases.
            level, prefix = (logging.WARNING, "") if now.replicas else (logging.ERROR, "ALARM: ")
            _log.log(level, "%s%s: %s", prefix, WRITABLE_REPLICA, WRITABLE_REPLICA_REMEDY)
        if now.skips_wait and not before.skips_wait:
            _log.warning("%s: %s", SKIPS_WAIT.format(now.skips_wait), SKIPS_WAIT_REMEDY.format(now.skips_wait))
        if now.has_fallen_back and not before.has_fallen_back:
            _log.warning("%s: %s", FALLEN_BACK, FALLEN_BACK_REMEDY)

    def suspect(self) -> None:
        """Makes `require` fail until a replica has answered, because a statement has timed out."""
        if self.are_waited_for and self._probe is None and not self._is_closed:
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
            raise unreachable(_NO_REPLICA)

    async def reach(self, generation: int) -> None:
        """Waits until a replica has received all changes made before this call. Raises `Unavailable`.

        generation: the value of `Connections.generation` before the changes were made or read.
        """
        if self._generation != self._connections.generation:
            await self._looks.add(None)  # the new server may have other settings
        if self.are_waited_for:
            if self._is_closed:
                raise Unavailable("the participant is shutting down")
            try:
                async with asyncio.timeout(self._within_s):
                    await self._rounds.add(None)
            except TimeoutError:
                self._overdue = True
                raise unreachable(_NO_REPLICA) from None
        # A commit on a promoted replica says nothing about changes that were made on the old primary.
        if self._were_ever_waited_for and generation != self._connections.generation:
            raise Unavailable("the database server was restarted or replaced before a replica confirmed the changes")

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
