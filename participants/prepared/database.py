"""The base class of a database with prepared transactions: branch lookups, tombstones and horizons."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from outlast.coordinator.protocol.messages import Gid, Prepare, Vote

from ..manager import Blocker, BranchId, InDoubt, KnownBranch, Unavailable
from ..operations import Operations
from ..rules.branch import BranchRecord, Horizon, State
from .batcher import Batcher
from .branch_rows import ENDED, Listing, branch_in, highest_of, known_of, numbers_of
from .connection import Connection, Connections, Dialect, Locked, storable
from .connection_queue import Rank
from .local_transactions import Transactions
from .lock_watch import LockWatch
from .outbox import Barrier, SqlOutbox
from .reservation_database import ReservationDatabase
from .settings import PreparedSettings
from .step_database import StepDatabase

_log = logging.getLogger(__name__)

NUMBER_LIMIT: Final = 2**63
"""Gid numbers must be below this limit to fit into a signed 64-bit column."""

ROW: Final = "cluster, number, branch, state, result, reason, retryable"
"""The columns of `outlast_branches` that `branch_in` decodes."""


class Misconfigured(Exception):
    """The database cannot be used as it is configured. The message names the setting or statement that fixes it."""


Unfit = Misconfigured
"""The name of `Misconfigured` in releases up to 0.2.0."""


class Tombstone(NamedTuple):
    """The row of an aborted branch. `record` holds the reason."""

    gid: Gid
    branch: str
    record: BranchRecord

    @property
    def key(self) -> BranchId:
        """The id of the aborted branch."""
        return BranchId(str(self.gid), self.branch)


class Works(Protocol):
    """Runs the operations of branches, and prepares them."""

    async def run(self, message: Prepare, gid: Gid, expires_s: float) -> Vote | None:
        """Runs the operation and prepares its branch, as `PreparedDatabase.work` specifies."""
        ...


class Decides(Protocol):
    """Commits and rolls back prepared branches."""

    async def commit(self, gid: Gid, branch: str) -> bool:
        """Commits a prepared branch. Returns False if there is none with this name."""
        ...

    async def roll_back(self, gid: Gid, branch: str) -> bool:
        """Rolls back a prepared branch. Returns False if there is none with this name."""
        ...


class Listed(Protocol):
    """A prepared branch as the database lists it."""

    @property
    def not_ours(self) -> str | None:
        """The reason why this participant cannot finish the branch, or None if it can."""
        ...


class PreparedDatabase(ABC):
    """One database, with its tables of branches and horizons. Subclasses supply the parts, and list prepared branches.

    Every method raises `Unavailable` if its outcome is unknown, which is never a vote. If the server has synchronous
    standbys, "durable" means that the data survives the loss of the primary's machine.
    """

    connections: Connections
    _work: Works
    _decisions: Decides
    _watch: LockWatch

    shows_what_may_be_lost: bool = False
    """Whether `horizons` may read data that is not durable yet. Set by `open`."""

    identity: str | None = None
    """A description that tells this database from others, and survives a failover. Set by `open`."""

    _settles_lists: bool = False
    """Whether a listing of prepared branches must wait for `Connection.settled` even if no rows were read."""

    def __init__(
        self,
        dialect: Dialect,
        operations: Operations,
        settings: PreparedSettings,
        connections: Connections,
        transactions: Transactions,
    ) -> None:
        self._dialect, self.operations = dialect, operations
        self._branches, self._horizons = f"{dialect.schema}outlast_branches", f"{dialect.schema}outlast_horizons"
        self.steps = StepDatabase(connections, transactions, dialect)
        self.reservations = ReservationDatabase(connections, transactions, dialect, operations, settings)
        self.outbox = SqlOutbox(connections, dialect, self.durability_barrier)
        self._looks = {rank: Batcher(partial(self._look, rank)) for rank in Rank}
        """Concurrent lookups of the same rank share one query."""

    @abstractmethod
    async def open(self) -> None:
        """Connects, checks the server's settings, and creates missing tables. Raises `Misconfigured`."""

    @abstractmethod
    async def close(self) -> None:
        """Closes all connections, also after `open` has failed."""

    async def refresh_identity(self) -> None:  # noqa: B027  # only some databases can change it while they are open
        """Updates `identity`. Raises `Unavailable`."""

    def require_standbys(self) -> None:  # noqa: B027  # most need nothing of it
        """Raises `Unavailable` if nothing would become durable now. For databases with a `durability_barrier`."""

    def durability_barrier(self) -> Barrier:
        """Returns a function that waits until everything that was read or written since this call is durable.

        Call this method before the work, so that the barrier can detect a failover.
        """
        return _already_durable

    @abstractmethod
    def unfit(self, gid: Gid, branch: str) -> str | None:
        """Returns why a branch with this name can never be prepared here, or None. The result must be deterministic."""

    @abstractmethod
    async def fence(self, gid: Gid, branch: str) -> None:
        """Terminates every connection that may still work on the branch, and that `work` has not stopped."""

    async def is_at_work(self, _gid: Gid, _branch: str) -> bool:
        """Whether a connection still works on the branch after `work` has ended here. False if that is unknowable."""
        return False

    @abstractmethod
    async def prepared(self) -> Sequence[InDoubt]:
        """Returns all prepared branches that are known to be this participant's, oldest first."""

    # --------------------------------------------------------------------------------------------- one branch

    async def work(self, message: Prepare, gid: Gid, expires_s: float) -> Vote | None:
        """Runs the operation. The branch ends up prepared with its marker, recorded as read-only, or rolled back.

        Returns None if the branch already has a row, which the caller must look up. `Refused` leaves no row yet: the
        caller must call `store_tombstones` next. `expires_s` is the coordinator's deadline on the loop's clock. Raises
        `Expired` if the deadline passes before the work starts.
        """
        return await self._work.run(message, gid, expires_s)

    def call_off(self, branch: BranchId) -> None:
        """If `work` still waits for a connection, it raises `Expired` instead of beginning."""
        self.connections.workers.call_off(branch)

    def blockers(self) -> Sequence[Blocker]:
        """Returns the current and recent holders of contended locks, without querying the database."""
        return self._watch.blockers()

    async def commit(self, gid: Gid, branch: str) -> bool:
        """Commits a prepared branch. False: there is none of this name any more."""
        return await self._decisions.commit(gid, branch)

    async def roll_back(self, gid: Gid, branch: str) -> bool:
        """Rolls a prepared branch back. False: there is none of this name any more."""
        return await self._decisions.roll_back(gid, branch)

    # --------------------------------------------------------------------------------------------- tombstones

    async def store_tombstones(
        self, tombstones: Sequence[Tombstone], *, patient: bool
    ) -> Mapping[BranchId, BranchRecord] | None:
        """Stores tombstones durably in one statement. A tombstone replaces a read-only row, but no other row.

        Returns the resulting rows of these branches. Returns None, having stored nothing, if an open transaction holds
        one of the keys. With `patient`, the statement first waits for that transaction, up to the lock timeout.
        """
        insert, values = self._dialect.tombstones(
            [
                (gid.cluster, gid.number, branch, storable(record.reason), record.retryable)
                for gid, branch, record in tombstones
            ],
            patient,
        )
        # Only an existing read-only row becomes a tombstone. `state` comes last, because MariaDB assigns columns in
        # order.
        sets = ", ".join(
            f"{name} = CASE outlast_branches.state WHEN 'read_only' THEN {new} ELSE outlast_branches.{name} END"
            for name, new in (
                ("result", "NULL"),
                ("reason", self._dialect.given("reason")),
                ("retryable", self._dialect.given("retryable")),
                ("state", "'aborted'"),
            )
        )
        statement = f"{insert} {self._dialect.or_update('cluster, number, branch')} {sets}"
        try:
            async with self.connections.borrow("cannot store a tombstone", Rank.TOMBSTONE) as connection:
                return dict(map(branch_in, await self._upsert(connection, statement, values, tombstones, patient)))
        except Locked:
            return None

    async def _upsert(
        self, connection: Any, statement: str, values: Sequence[Any], _tombstones: Sequence[Tombstone], _patient: bool
    ) -> Sequence[Sequence[Any]]:
        """Runs the statement that stores tombstones, and returns their rows."""
        rows: Sequence[Sequence[Any]] = await connection.rows(f"{statement} RETURNING {ROW}", values)
        return rows

    # --------------------------------------------------------------------------------------------- lookups

    async def look(self, gid: Gid, branch: str, rank: Rank) -> BranchRecord:
        """Returns the branch's current, durable state. Reads the prepared transactions first, and then the row.

        The marker of a prepared branch is not visible yet, so the result may be missing. A branch that is prepared
        although it has a tombstone has omitted its marker. It has no valid vote, so it is rolled back.
        """
        key = BranchId(str(gid), branch)
        held, rows = await self._looks[rank].add((gid,))
        its, row = held.get(key), rows.get(key)
        if row is not None:
            if its is not None and its.not_ours is None and row.state is not State.COMMITTED:
                text = "rolling back branch %s of %s: it was prepared without its marker row when it was already %s"
                _log.warning(text, branch, gid, row.state.value)
                await self.roll_back(gid, branch)
            return row
        if its is None:
            return BranchRecord()
        if its.not_ours is not None:
            raise Unavailable(f"ALARM: branch {branch} of {gid} {its.not_ours}")
        return BranchRecord(state=State.PREPARED)

    async def _look(self, rank: Rank, asked: Sequence[Sequence[Gid]]) -> Listing[Any]:
        numbers = numbers_of(asked)
        find = f"SELECT {ROW} FROM {self._branches} WHERE cluster = %s AND number IN %s"  # noqa: S608  # no user input
        rows: dict[BranchId, BranchRecord] = {}
        async with self.connections.borrow("cannot look up branches", rank) as connection:
            held = await self._list(connection)
            for cluster, wanted in numbers.items():
                rows.update(map(branch_in, await connection.rows(find, (cluster, tuple(wanted)))))
            if numbers or self._settles_lists:
                await connection.settled()
        return Listing(held, rows)

    @abstractmethod
    async def _list(self, connection: Connection) -> Mapping[BranchId, Listed]:
        """Returns all prepared transactions that have Outlast's names."""

    async def _ours(self, rank: Rank = Rank.LISTING) -> Mapping[BranchId, Any]:
        held = (await self._looks[rank].add(())).held
        return {key: its for key, its in held.items() if its.not_ours is None}

    async def known(self, gids: Sequence[Gid]) -> Sequence[KnownBranch]:
        """Returns every branch of these transactions that is prepared or has a row, reading in the order of `look`."""
        held, rows = await self._looks[Rank.LISTING].add(gids)
        return known_of(gids, (key for key, its in held.items() if its.not_ours is None), rows)

    # --------------------------------------------------------------------------------------------- horizons

    async def horizons(self) -> Mapping[str, Horizon]:
        """Returns the last saved horizon of each cluster."""
        find = f"SELECT cluster, epoch, floor FROM {self._horizons}"  # noqa: S608  # no user input
        async with self.connections.borrow("cannot read the horizons", Rank.COMMIT) as connection:
            rows = await connection.rows(find)
        # The row without a name belongs to `mariadb.restarts`, and must not be saved back as a horizon.
        return {str(name): Horizon(epoch=int(epoch), floor=int(floor)) for name, epoch, floor in rows if name}

    async def highest(self) -> Mapping[str, int]:
        """Returns the highest gid number of each cluster, among rows and prepared branches."""
        # One index lookup per cluster. GROUP BY would scan the table, which is huge while the floor is held.
        select = f"SELECT cluster, number FROM {self._branches}"  # noqa: S608  # no user input
        last = "ORDER BY cluster DESC, number DESC LIMIT 1"
        rows = []
        async with self.connections.borrow("cannot read the branch records", Rank.LISTING) as connection:
            found = await connection.rows(f"{select} {last}")
            while found:
                rows.append(found[0])
                found = await connection.rows(f"{select} WHERE cluster < %s {last}", (str(found[0][0]),))
        return highest_of(rows, (key.gid for key in await self._ours()))

    async def save(self, horizons: Mapping[str, Horizon]) -> None:
        """Stores horizons durably. Stored values never decrease."""
        sets = ", ".join(
            f"{name} = greatest(outlast_horizons.{name}, {self._dialect.given(name)})" for name in ("epoch", "floor")
        )
        for cluster, horizon in sorted(horizons.items()):
            values = f"{self._dialect.literal(cluster)}, {horizon.epoch}, {min(horizon.floor, NUMBER_LIMIT - 1)}"
            await self._save(
                f"INSERT INTO {self._horizons}(cluster, epoch, floor) VALUES ({values})"  # noqa: S608  # no user input
                f" {self._dialect.or_update('cluster')} {sets}"
            )

    async def _save(self, statement: str) -> None:
        async with self.connections.borrow("cannot save the horizon", Rank.COMMIT) as connection:
            await connection.script(statement)

    async def prune(self, cluster: str, above: int, below: int, at_most: int) -> int:
        """Deletes rows with `above <= number < below`, oldest first, and returns their number.

        The deletion is not synced. The horizon was synced before, so a crash can bring rows back but never lower the
        floor.
        """
        find = (
            f"SELECT number, branch FROM {self._branches} WHERE cluster = %s AND number >= %s AND number < %s"  # noqa: S608
            f" AND {ENDED} ORDER BY number LIMIT %s"
        )
        async with self.connections.borrow("cannot prune records", Rank.LISTING) as connection:
            rows = await connection.rows(find, (cluster, above, min(below, NUMBER_LIMIT - 1), at_most))
            await connection.delete(self._branches, cluster, [(int(number), str(branch)) for number, branch in rows])
        return len(rows)


async def _already_durable() -> None:
    """The barrier of a database whose statements wait for its standbys."""
