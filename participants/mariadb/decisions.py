"""Commits and rolls back prepared branches.

A branch is finished on the connection that prepared it, its owner, if that connection is still kept
(`kept_connections`). Any other branch is finished on an arbitrary connection, but only after the owner has let go of
it. In MariaDB, `owners` must prove that the owner is gone. In MySQL, the owner's XA PREPARE must have returned. The
branch's XA name contains the owner's connection id.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import nullcontext
from typing import Final, NamedTuple

import asyncmy.errors

from outlast.coordinator.protocol.messages import Gid

from ..manager import BranchId, Unavailable
from ..prepared.connection_queue import Rank
from .checks import Fitness
from .connections import Connections
from .copies import GhOstWatch, watching_for_copies
from .errors import (
    LOCK_TIMEOUT,
    LOST,
    NO_SUCH_XID,
    ROLLED_BACK,
    STATEMENT_TIMEOUT,
    WRONG_STATE,
    code_of,
    is_loss,
    said,
)
from .kept_connections import KeptConnection, KeptConnections
from .names import Xid
from .owners import Owners, has_unprepared_transaction
from .session import Session

GRACE_S: Final = 1.0
"""How long an application that has prepared a branch may take to disconnect by itself."""

_GONE_WITHIN_S: Final = 5.0
_LATE_S: Final = 1.0
"""A commit is late if the branch has been known for this long. Only late commits pay for `watching_for_copies`."""
_POLL_S: Final = 0.005
_RANKS: Final = {"XA COMMIT": Rank.COMMIT, "XA ROLLBACK": Rank.ROLL_BACK}


class Held(NamedTuple):
    """A prepared branch that XA RECOVER lists."""

    xid: Xid
    owner: int
    format_id: int = 1
    """MySQL finds a branch only under the format id that it was prepared with."""
    not_ours: str | None = None
    """Always None, because the participant's user may finish any branch."""


class Decisions:
    """Carries out the coordinator's decisions. `held` lists the branches that are currently prepared.

    require_replicas: raises `Unavailable` while commits wait for a replica that does not answer.
    inherited: the branches that were already prepared when the participant started. Their commits are always late.
    """

    def __init__(
        self,
        connections: Connections,
        kept: KeptConnections,
        owners: Owners,
        held: Callable[[Rank], Awaitable[Mapping[BranchId, Held]]],
        require_replicas: Callable[[], None],
        *,
        fitness: Fitness,
        inherited: Container[BranchId],
    ) -> None:
        self._require_replicas, self._fitness, self._inherited = require_replicas, fitness, inherited
        self._connections, self._kept, self._owners, self._held = connections, kept, owners, held
        self._gh_ost = GhOstWatch()

    async def commit(self, gid: Gid, branch: str) -> bool:
        """Runs XA COMMIT. Returns False if no such branch is prepared."""
        return await self._finish("XA COMMIT", gid, branch)

    async def roll_back(self, gid: Gid, branch: str) -> bool:
        """Runs XA ROLLBACK. Returns False if no such branch is prepared."""
        return await self._finish("XA ROLLBACK", gid, branch)

    async def _finish(self, verb: str, gid: Gid, branch: str) -> bool:
        key = BranchId(str(gid), branch)
        kept = self._kept.take(key)
        if kept is not None and await self._finish_kept(verb, key, kept):
            self._kept.ended(key)
            return True
        self._require_replicas()  # the attempt above may have timed out for that reason, and so would another one
        # The branch was prepared by an application or a process that has died, or its connection was lost or closed.
        held = (await self._held(_RANKS[verb])).get(key)
        if held is None:
            return False
        await self._finish_orphan(verb, gid, branch, held)
        self._kept.ended(key)
        return True

    async def _finish_kept(self, verb: str, key: BranchId, kept: KeptConnection) -> bool:
        """Finishes the branch on its own connection. Returns False if the branch's state is unknown."""
        if kept.session.closed:
            kept.session.close()
            return False
        try:
            await kept.session.script(*kept.session.flavor.before_decision, f"{verb} {kept.xid.sql}")
            if verb == "XA ROLLBACK":
                await self._fitness.check_rollback(kept.session, key)
                await self._gh_ost.check(kept.session, key)
        except (asyncmy.errors.MySQLError, *LOST) as error:
            if is_loss(error):
                return False
            if code_of(error) in (NO_SUCH_XID, ROLLED_BACK, WRONG_STATE):
                # The branch is not in the expected state, so the caller must look it up in the database.
                kept.session.close()
                return False
            # For example, a backup blocks all commits: the branch stays prepared, and keeps its connection.
            self._kept.give_back(key, kept)
            raise Unavailable(f"{verb} {kept.xid.sql}: {said(error)}; the branch stays prepared") from error
        except BaseException:
            kept.session.close()
            raise
        kept.session.holds = None
        await kept.session.tidy()
        self._connections.workers.give(kept.session)
        return True

    async def _finish_orphan(self, verb: str, gid: Gid, branch: str, held: Held) -> None:
        key = BranchId(str(gid), branch)
        late = key in self._inherited or time.time() - self._kept.seen_at(key) > _LATE_S
        if self._connections.flavor.detaches:
            await self._detached(held, _RANKS[verb])
        else:
            await self._owner_gone(held, _RANKS[verb])
        what = f"{verb} {held.xid.sql}" + ("" if held.format_id == 1 else f",{held.format_id}")
        async with (
            self._connections.borrow(what, _RANKS[verb]) as session,
            watching_for_copies(session, gid, branch) if late and verb == "XA COMMIT" else nullcontext(),
        ):
            await session.script(*session.flavor.before_decision, what)
            if verb == "XA COMMIT":
                await self._show_marker(session, gid, branch, what)
            else:
                await self._gh_ost.check(session, key)

    async def _show_marker(self, session: Session, gid: Gid, branch: str, what: str) -> None:
        """Verifies through the marker that the branch was committed.

        Inserts the marker if the application omitted it.
        """
        try:
            await session.run(
                "INSERT INTO outlast_branches(cluster, number, branch, state) VALUES (%s, %s, %s, 'committed')"
                " ON DUPLICATE KEY UPDATE state = state",
                (gid.cluster, gid.number, branch),
            )
        except asyncmy.errors.MySQLError as error:
            if code_of(error) not in (LOCK_TIMEOUT, STATEMENT_TIMEOUT):
                raise
            name = session.flavor.name
            raise Unavailable(
                f"ALARM: {name} acknowledged {what}, but the branch has lost its XA name and still holds its locks; "
                f"restart {name}, which will then list the branch as prepared again so that it can be committed"
            ) from error

    async def _detached(self, held: Held, rank: Rank) -> None:
        """Waits until the owner's XA PREPARE has returned, because MySQL lists a branch before it detaches it."""
        find = "SELECT 1 FROM information_schema.processlist WHERE id = %s AND info LIKE 'XA PREPARE %%'"
        until_s = time.monotonic() + GRACE_S
        async with self._connections.borrow("could not identify the owner of a branch", rank) as session:
            while await session.rows(find + session.flavor.quietly, (held.owner,)):
                if time.monotonic() > until_s:
                    raise Unavailable(f"{held.xid.sql} is still being prepared by connection {held.owner}")
                await asyncio.sleep(_POLL_S)

    async def _owner_gone(self, held: Held, rank: Rank) -> None:
        """Waits until InnoDB shows that the connection that prepared the branch has released it."""
        began_s = time.monotonic()
        told = False
        while held.owner in await self._owners.now():
            if self._connections.is_another(held.owner, held.xid) or await self._is_stranger(held.owner, rank):
                return
            waited_s = time.monotonic() - began_s
            if waited_s > _GONE_WITHIN_S:
                raise Unavailable(f"{held.xid.sql} still belongs to connection {held.owner}, which has not closed")
            if not told and await self._may_end(held.owner, rank, patient=waited_s < GRACE_S):
                await self._connections.kill(held.owner)
                told = True

    async def _is_stranger(self, owner: int, rank: Rank) -> bool:
        """Whether the owner's ID belongs to somebody else by now, as it can after a restart or a failover."""
        async with self._connections.borrow("could not identify the owner of a branch", rank) as session:
            return await has_unprepared_transaction(session, owner)

    async def _may_end(self, owner: int, rank: Rank, *, patient: bool) -> bool:
        """Returns whether `owner` may be killed: it is a participant's, or an application is overdue to close it."""
        async with self._connections.borrow("could not identify the owner of a branch", rank) as session:
            rows = await session.rows(
                "SELECT user = SUBSTRING_INDEX(USER(), '@', 1), command = 'Sleep' AND db <=> DATABASE()"
                " FROM information_schema.processlist WHERE id = %s",
                (owner,),
            )
        return any(ours or (idle and not patient) for ours, idle in rows)
