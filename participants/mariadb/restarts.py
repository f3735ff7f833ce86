"""After a server restart, delays new work until all branches prepared before the restart are decided.

A restarted server recovers the prepared branches and locks the rows that they changed. Their other locks are lost:
those on rows that they only read (FOR UPDATE), and named locks. The same applies to a promoted replica. A new branch
could therefore base a conflicting decision on the same rows, and both branches would commit.

The row of `outlast_horizons` with the cluster '' records the last server process in which no older branch remained. So
a participant that starts later need not work out which branches are older than the server.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from ..blockers import branch_that_holds
from ..manager import BranchId, Holder
from .flavor import MARIADB, Flavor
from .names import named, xid_in

if TYPE_CHECKING:
    from .session import Session  # needs asyncmy, which synchronous applications do not have

Rows = Callable[[str], Awaitable[Sequence[tuple[Any, ...]]]]

_PROCESS: Final = (
    "SELECT CONCAT_WS(' ', @@hostname, @@port, @@socket, (SELECT UNIX_TIMESTAMP() - variable_value"
    " FROM {}.global_status WHERE variable_name = 'UPTIME')),"
    " (SELECT epoch FROM outlast_horizons WHERE cluster = '')"
)
"""Queries the identity of the current server process, and the identity that was last recorded."""
_NOTE: Final = (
    "INSERT INTO outlast_horizons(cluster, epoch, floor) VALUES ('', %(process)s, 0)"
    " ON DUPLICATE KEY UPDATE epoch = %(process)s"
)
_EVERY_S: Final = 0.1


class Older:
    """The prepared branches of one database that are older than the server process."""

    def __init__(self, database: str, flavor: Flavor) -> None:
        self._database, self.flavor = database, flavor
        self.process = 0
        self.is_noted = False
        self.left: frozenset[BranchId] = frozenset()
        """The older branches that are still undecided."""

    async def look(self, rows: Rows) -> None:
        """Updates `left`, running queries through `rows`. Raises the driver's errors."""
        ((text, noted),) = await rows(_PROCESS.format(self.flavor.system))
        process = int.from_bytes(hashlib.sha256(str(text).encode()).digest()[:7])
        self.is_noted = process == noted
        if self.is_noted:
            self.left = frozenset()
        else:
            found = (named(xid_in(row), database=self._database) for row in await rows(self.flavor.recover))
            listed = frozenset(each.key for each in found if each is not None)
            # A branch that appears only later was prepared in this process, perhaps by software that does not wait.
            self.left = listed & self.left if process == self.process else listed
        self.process = process

    @property
    def holder(self) -> Holder:
        """One of the undecided branches, described as the holder of a lock."""
        state = f"prepared before {self.flavor.name} was restarted or replaced"
        return branch_that_holds(min(self.left), None, state=state)


class Restarts:
    """Makes a participant's new work wait for the older branches, for at most `within_s` seconds."""

    def __init__(self, database: str, within_s: float) -> None:
        self._older, self._within_s = Older(database, MARIADB), within_s
        self._settled: set[str] = set()
        """The server processes (`Session.server`) in which no older branch remains."""
        self._looked, self._look_at_s = "", 0.0
        self._looking = asyncio.Lock()

    async def holder(self, session: "Session") -> Holder | None:
        """Returns None once no older branch remains, or one of them after `within_s`. Raises the driver's errors."""
        if session.server in self._settled:
            return None
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._within_s
        while not await self.is_decided(session):
            if loop.time() > until_s:
                return self._older.holder
            await asyncio.sleep(_EVERY_S)
        return None

    async def is_decided(self, session: "Session") -> bool:
        """Returns whether no older branch remains. Callers share a periodic query. Raises the driver's errors."""
        async with self._looking:
            now_s = asyncio.get_running_loop().time()
            if session.server not in self._settled and (session.server != self._looked or now_s >= self._look_at_s):
                self._older.flavor = session.flavor
                await self._older.look(session.rows)
                self._looked, self._look_at_s = session.server, now_s + _EVERY_S
                if not self._older.left:
                    self._settled.add(session.server)
                    if not self._older.is_noted:
                        await session.run(_NOTE, {"process": self._older.process})
            return session.server in self._settled
