"""PostgreSQL's implementation of `PreparedDatabase`: connects the parts, and terminates abandoned connections.

`work` runs operations and prepares their branches. `decisions` commits them and rolls them back.

A commit becomes visible before a synchronous standby has it if its wait is cancelled (see `connections`), or if the
server crashes during the wait. So every lookup is followed by a commit of its own. Once a standby has that commit, it
has everything that the lookup has seen.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from outlast.coordinator.protocol.messages import Gid

from ..manager import BranchId, InDoubt
from ..operations import Operations
from ..prepared.batcher import Batcher
from ..prepared.connection import Connection
from ..prepared.connection_queue import Rank
from ..prepared.database import PreparedDatabase
from ..prepared.lock_watch import LockWatch, Wait
from ..prepared.settings import PreparedSettings
from .connections import END_WITHIN_MS, Connections
from .decisions import CAN_FINISH, Decisions
from .dialect import dialect
from .holders import waits
from .local_transactions import PostgresTransactions
from .names import PREFIX, branch_of, session_name, unfit
from .runner import Runner
from .work import Work, statements

_log = logging.getLogger(__name__)

_AT_WORK: Final = (
    "FROM pg_stat_activity"
    " WHERE datname = current_database() AND application_name = ANY(%s) AND pid <> pg_backend_pid()"
)


class _Listed(NamedTuple):
    """A prepared transaction with one of Outlast's names. `at` is the Unix timestamp of its prepare."""

    at: float
    not_ours: str | None


class PostgresDatabase(PreparedDatabase):
    """One PostgreSQL database, with Outlast's tables in `schema`."""

    def __init__(
        self, dsn: str, operations: Operations, *, schema: str, settings: PreparedSettings, accept_unsafe: bool
    ) -> None:
        self.connections: Connections = Connections(
            dsn, schema, settings, statements=statements(schema), accept_unsafe=accept_unsafe
        )
        self._watch = LockWatch(self._who_holds, self.prepared, settings.lock_within_s)
        words = dialect(schema)
        runner = Runner(settings, self.connections, self._watch, words)
        self._work = Work(operations, settings, runner)
        self._decisions = Decisions(self.connections)
        self._fenced = Batcher(self._any_at_work)
        transactions = PostgresTransactions(self.connections, words, runner)
        super().__init__(words, operations, settings, self.connections, transactions)

    async def open(self) -> None:
        """Connects, checks the server's settings, and creates missing tables. Raises `Misconfigured`, `Unavailable`."""
        self.shows_what_may_be_lost = await self.connections.open()
        self.identity = self.connections.identity

    async def refresh_identity(self) -> None:
        """Notices if a dump was restored while the participant was running."""
        await self.connections.refresh_identity()
        self.identity = self.connections.identity

    async def close(self) -> None:
        """Closes all connections."""
        await self._watch.close()
        await self.connections.close()

    def unfit(self, gid: Gid, branch: str) -> str | None:
        """Why no branch of this name can be prepared here."""
        return unfit(gid, branch)

    async def _who_holds(self, backends: Sequence[int]) -> Mapping[int, Wait]:
        async with self.connections.borrow("cannot find the holders of locks", Rank.LISTING) as connection:
            return await waits(connection, backends, self._watch.on)

    async def _list(self, connection: Connection) -> Mapping[BranchId, _Listed]:
        rows = await connection.rows(
            f"SELECT gid, {CAN_FINISH}, owner, extract(epoch FROM prepared)::float8"  # noqa: S608
            " FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, %s) ORDER BY prepared",
            (PREFIX,),
        )
        found = {}
        for name, ours, owner, at in rows:
            if (key := branch_of(name)) is not None:
                why = None if ours else f"was prepared by user {owner}: GRANT that role to the participant's user"
                found[key] = _Listed(at, why)
        return found

    async def prepared(self) -> Sequence[InDoubt]:
        """The prepared branches of this database that this user can finish, oldest first."""
        ours = (await self._ours()).items()
        return [InDoubt(gid=key.gid, branch=key.branch, prepared_at=its.at) for key, its in ours]

    async def fence(self, gid: Gid, branch: str) -> None:
        """Terminates the connections whose application_name is the branch's name."""
        name = session_name(str(gid), branch)
        if not await self._fenced.add(name):
            return
        async with self.connections.borrow("cannot fence a branch", Rank.LOOK) as connection:
            statement = f"SELECT pid, pg_terminate_backend(pid, %s) {_AT_WORK}"
            for pid, gone in await connection.rows(statement, (END_WITHIN_MS, [name])):
                _log.warning(
                    "backend %d was still working on branch %s of %s, whose request was abandoned: %s",
                    pid,
                    branch,
                    gid,
                    "it was terminated" if gone else "it was asked to terminate, but has not exited yet",
                )

    async def is_at_work(self, gid: Gid, branch: str) -> bool:
        """Whether a connection has the branch's name. Queries are batched, so another branch can cause a false True."""
        return await self._fenced.add(session_name(str(gid), branch))

    async def _any_at_work(self, names: Sequence[str]) -> bool:
        """Whether any connection has one of these names. That is rare, so one query serves many branches."""
        async with self.connections.borrow("cannot fence branches", Rank.LOOK) as connection:
            return bool((await connection.rows(f"SELECT count(*) {_AT_WORK}", (names,)))[0][0])
