"""`PreparedDatabase` for MariaDB and MySQL: assembles this package's parts, and fences abandoned connections.

`work` runs operations and prepares their branches; `decisions` commits or rolls back the branches.

Each branch inserts a marker row into `outlast_branches`. A branch is committed exactly when its marker is visible.
"""

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import asyncmy.errors

from outlast.coordinator.protocol.messages import Gid

from ..manager import BranchId, InDoubt, Unavailable
from ..operations import Operations
from ..prepared.batcher import Batcher
from ..prepared.connection import Connection, Locked
from ..prepared.connection_queue import Rank
from ..prepared.database import ROW, PreparedDatabase, Tombstone
from ..prepared.lock_watch import LockWatch, Wait
from ..prepared.outbox import Barrier
from .checks import Fitness, identity_of
from .connections import Connections
from .decisions import GRACE_S, Decisions, Held
from .dial import lock_within_s
from .dialect import dialect
from .dsn import Address
from .holders import PreparedBranch, look, waits
from .kept_connections import KeptConnections
from .local_transactions import MariaDbTransactions
from .names import named, pattern, unfit, xid_in
from .owners import Owners
from .replicas import Replicas
from .restarts import Restarts
from .runner import Runner
from .settings import MariaDbSettings
from .work import Work

_log = logging.getLogger(__name__)

_LIKE: Final = "CAST(info AS BINARY) LIKE %s ESCAPE '!'"
"""A case-sensitive match; the server's own tables are case-insensitive by default."""
_POLL_S: Final = 0.02


class MariaDbDatabase(PreparedDatabase):
    """Runs branches in the database that `address` names, which also holds Outlast's tables."""

    _settles_lists = True  # `decisions` relies on these lists to find the branches to finish

    def __init__(
        self,
        address: Address,
        operations: Operations,
        *,
        settings: MariaDbSettings,
        left_alone: frozenset[str],
        accept_unsafe: bool,
    ) -> None:
        self._address, self._settings = address, settings
        self._kept = KeptConnections(settings.pinned_connections)
        self.connections: Connections = Connections(
            address,
            settings,
            left_alone=left_alone,
            accept_unsafe=accept_unsafe,
            spare=self._kept.spare,
            on_timeout=self._timed_out,
        )
        self._replicas = Replicas(self.connections, settings.statement_within_s)
        self._fitness = Fitness(left_alone, accept_unsafe=accept_unsafe, every_s=settings.tables_every_s)
        self._watch = LockWatch(self._who_holds, self.prepared, lock_within_s(settings))
        self._restarts = Restarts(address.database, lock_within_s(settings))
        words = dialect(address.database, lambda: self.connections.flavor)
        runner = Runner(
            settings,
            self.connections,
            self._watch,
            kept=self._kept,
            fitness=self._fitness,
            restarts=self._restarts,
            dialect=words,
        )
        self._work = Work(address.database, operations, settings, runner)
        self._owners = Owners(self.connections.connect)
        self._inherited: set[BranchId] = set()
        self._decisions = Decisions(
            self.connections,
            self._kept,
            self._owners,
            self._ours,
            self._replicas.require,
            fitness=self._fitness,
            inherited=self._inherited,
        )
        self._fenced = Batcher(self._at_work)
        transactions = MariaDbTransactions(self.connections, words, runner, settings)
        super().__init__(words, operations, settings, self.connections, transactions)

    async def open(self) -> None:
        """Connects, checks the server, and creates missing tables. Raises `Misconfigured` or `Unavailable`."""
        await self.connections.open()
        async with self.connections.borrow("could not inspect the database", Rank.LISTING) as session:
            self.identity = await identity_of(session, self._address.database)
            self._inherited.update(await self._list(session))
            await self._replicas.look(session)
            self.shows_what_may_be_lost = self._replicas.are_waited_for
            if not self._replicas.are_waited_for:  # otherwise the write in `is_decided` might wait for a replica
                await self._restarts.is_decided(session)
        self._fitness.checked()
        self._replicas.watch()

    async def close(self) -> None:
        """Closes all connections. Prepared branches remain, and are found again at the next start."""
        await self._watch.close()
        await self._replicas.close()
        await self._kept.close()
        await self.connections.close()

    def require_standbys(self) -> None:
        """With semi-synchronous replication, raises `Unavailable` while no replica acknowledges commits."""
        self._replicas.require()

    def durability_barrier(self) -> Barrier:
        """With semi-synchronous replication, the barrier waits until a replica has received all earlier changes."""
        return partial(self._replicas.reach, self.connections.generation)

    def _timed_out(self) -> None:
        self._replicas.suspect()

    def unfit(self, gid: Gid, branch: str) -> str | None:
        """Returns the reason why a branch with this name cannot be prepared here, or None if it can."""
        return unfit(gid, branch)

    async def _who_holds(self, connections: Sequence[int]) -> Mapping[int, Wait]:
        async with self.connections.borrow("could not identify the lock holders", Rank.LISTING) as session:
            listing = await look(session)
        if listing is None:
            return {}
        listed = [
            PreparedBranch(key, its.owner, self._kept.prepared_at(key), self._kept.seen_at(key))
            for key, its in (await self._ours()).items()
        ]
        return waits(listing, connections, listed, self._watch.on)

    async def fence(self, gid: Gid, branch: str) -> None:
        """Kills any connection that is running a statement which could still prepare the branch."""
        wanted = pattern(str(gid), branch, database=self._address.database)
        deadline_s = time.monotonic() + GRACE_S
        told: set[int] = set()
        while await self._fenced.add(wanted):
            found = await self._at_work([wanted])
            for number in found - told:
                _log.warning(
                    "killing connection %d, which is still working on branch %s of %s although its request was "
                    "abandoned",
                    number,
                    branch,
                    gid,
                )
                await self.connections.kill(number)
            told |= found
            if not found or time.monotonic() > deadline_s:
                return
            await asyncio.sleep(_POLL_S)

    async def _at_work(self, patterns: Sequence[str]) -> frozenset[int]:
        """Returns the connections whose statement matches any pattern. Matches are rare, so callers share one query."""
        find = (
            "SELECT id FROM information_schema.processlist WHERE id <> CONNECTION_ID()"  # noqa: S608  # no values in it
            " AND (info LIKE 'INSERT /*%%' OR info LIKE 'SET STATEMENT %%'"
            " OR info LIKE 'XA PREPARE %%' OR info LIKE 'XA END %%')"
            f" AND ({' OR '.join([_LIKE] * len(patterns))})"
        )
        async with self.connections.borrow("could not fence branches", Rank.LOOK) as session:
            return frozenset(int(row[0]) for row in await session.rows(find + session.flavor.quietly, patterns))

    async def _upsert(
        self, connection: Any, statement: str, values: Sequence[Any], tombstones: Sequence[Tombstone], patient: bool
    ) -> Sequence[Sequence[Any]]:
        if connection.flavor.has_returning:
            return await super()._upsert(connection, statement, values, tombstones, patient)
        keys = [value for each in tombstones for value in (each.gid.cluster, each.gid.number, each.branch)]
        which = " OR ".join(["(cluster = %s AND number = %s AND branch = %s)"] * len(tombstones))
        find = f"SELECT {ROW} FROM outlast_branches FORCE INDEX (PRIMARY) WHERE {which}"  # noqa: S608  # no values in it
        # An INSERT waits at least a second for a key, but a SELECT can give up at once.
        lock = f"{find} FOR UPDATE{'' if patient else ' NOWAIT'}"
        try:
            rows: Sequence[Sequence[Any]] = await connection.last_rows(
                "START TRANSACTION", lock, statement, find, "COMMIT", parameters=(*keys, *values, *keys)
            )
        except asyncmy.errors.MySQLError:
            if not connection.closed:
                await connection.script("ROLLBACK")
            raise
        return rows

    async def _list(self, connection: Connection) -> Mapping[BranchId, Held]:
        """Lists this database's branches. XA RECOVER also returns those of other databases and other programs."""
        found = {}
        for row in await connection.rows(self.connections.flavor.recover):
            xid = xid_in(row)
            if (its := named(xid, database=self._address.database)) is not None:
                found[its.key] = Held(xid, its.owner, int(row[0]))
        return found

    async def prepared(self) -> Sequence[InDoubt]:
        """The prepared branches of this database, oldest first."""
        if self._fitness.is_due:
            # A participant that serves only application-managed transactions runs no work, but lists its branches.
            async with self.connections.borrow("could not check the server", Rank.LISTING) as session:
                await self._fitness.look(session)
        since = self._kept.since(await self._ours())
        found = [InDoubt(gid=key.gid, branch=key.branch, prepared_at=at) for key, at in since.items()]
        return sorted(found, key=lambda each: (each.prepared_at, each.gid, each.branch))

    async def _save(self, statement: str) -> None:
        try:
            await super()._save(statement)
        except Locked:
            await self._save_by_force(statement)

    async def _save_by_force(self, statement: str) -> None:
        """Saves a horizon by killing the application connections that keep its row locked.

        Under REPEATABLE READ, a marker locks the horizon that it reads until its branch is prepared. An application
        that stalls in between must not block a new leader's messages. The application has not voted, so killing its
        connection is safe. In MySQL the lock outlasts the prepare; then this raises `Locked`.
        """
        async with self.connections.borrow("could not save the horizon", Rank.COMMIT) as session:
            saving = asyncio.create_task(session.script(statement))
            try:
                for holder in await self._owners.blocking(session.id):
                    _log.warning(
                        "killing connection %d, which keeps a horizon locked; its branch is not prepared", holder
                    )
                    await self.connections.kill(holder, self._settings.acquire_within_s)
            except Unavailable as error:
                _log.warning("a horizon is locked, and its holder could not be stopped: %s", error)
            finally:
                await asyncio.wait([saving])
            await saving
