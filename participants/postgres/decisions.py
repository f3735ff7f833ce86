"""Commits and rolls back prepared branches in PostgreSQL.

Any connection can finish a branch, but only as a superuser or as the branch's owner, which is the role that was current
at the prepare. If an application has run SET ROLE, the participant assumes the same role to finish the branch.
"""

import asyncio
from typing import Final

import asyncpg

from outlast.coordinator.protocol.messages import Gid

from ..manager import Unavailable
from ..prepared.connection_queue import Rank
from .connections import Connections
from .errors import BUSY_OR_OFF, NO_PRIVILEGE, NO_SUCH_NAME, said
from .names import transaction_name

CAN_FINISH: Final = (
    "pg_has_role(session_user, owner,"
    " CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET' ELSE 'MEMBER' END)"
)
"""The condition on a row of `pg_prepared_xacts` that this session is its owner, or can become it with SET ROLE."""

_OTHER_OWNER: Final = f"SELECT owner FROM pg_prepared_xacts WHERE gid = %s AND owner <> current_user AND {CAN_FINISH}"  # noqa: S608

_BUSY_TRIES: Final = 6
_BUSY_PAUSE_S: Final = 0.01
"""The pause before the second attempt. It doubles after each one."""


class Decisions:
    """Carries out what the coordinator has decided."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._expects_other_owners = False
        """Whether to look up each branch's owner first. A failed attempt would add an error to the server's log."""

    async def commit(self, gid: Gid, branch: str) -> bool:
        """COMMIT PREPARED. False: there is none of this name."""
        return await self._finish("COMMIT PREPARED", gid, branch, Rank.COMMIT)

    async def roll_back(self, gid: Gid, branch: str) -> bool:
        """ROLLBACK PREPARED. False: there is none of this name."""
        return await self._finish("ROLLBACK PREPARED", gid, branch, Rank.ROLL_BACK)

    async def _finish(self, verb: str, gid: Gid, branch: str, rank: Rank) -> bool:
        name = transaction_name(str(gid), branch)
        pause_s = _BUSY_PAUSE_S
        for _ in range(_BUSY_TRIES):
            try:
                tag = await self._run_as_owner(verb, name, rank)
                if tag != verb:
                    raise Unavailable(f"{verb} {name} returned the unexpected command tag {tag}")
                return True
            except asyncpg.PostgresError as error:
                if error.sqlstate == NO_SUCH_NAME:
                    return False
                if error.sqlstate != BUSY_OR_OFF:
                    # The transaction belongs to another user or database, or the error is unexpected.
                    raise Unavailable(f"ALARM: {verb} {name}: {said(error)}; it stays prepared") from error
            # Another connection is finishing it at this moment.
            await asyncio.sleep(pause_s)
            pause_s *= 2
        raise Unavailable(f"{verb} {name}: another session is finishing this transaction, and has not completed yet")

    async def _run_as_owner(self, verb: str, name: str, rank: Rank) -> str:
        statement = f"{verb} '{name}'"
        if not self._expects_other_owners:
            try:
                return await self._connections.execute(statement, rank)
            except asyncpg.PostgresError as error:
                if error.sqlstate != NO_PRIVILEGE:
                    raise
            self._expects_other_owners = True
        async with self._connections.borrow("cannot find the owner of a branch", rank) as connection:
            owners = await connection.rows(_OTHER_OWNER, (name,))
        return await self._connections.execute(statement, rank, owners[0][0] if owners else None)
