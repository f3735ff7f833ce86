"""Stores and looks up saga steps in PostgreSQL or MariaDB, for `step_manager`.

A step is an ordinary database transaction that contains its row in `outlast_step` and the operation's changes. The row
is written first, so another transaction that runs or compensates the same step waits until this one has ended. A
successful step takes these round trips, besides the operation's own statements:

    the transaction begins; INSERT INTO outlast_step ...      one round trip
    UPDATE outlast_step ...; COMMIT                           one round trip, one sync
"""

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import asdict

from outlast.coordinator.protocol.causes import LOCKED
from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.reading.json_text import in_ascii

from ..manager import BranchId, KnownStep
from ..operations import Refuse
from ..records.step_tables import ScanPosition
from ..rules.step import Sagas, StepRecord, StepState
from .branch_rows import KeyTaken, numbers_of
from .connection import Changed, Connection, Connections, Dialect, Locked, storable
from .connection_queue import Rank
from .local_transactions import ENDED_BY_OPERATION, Transactions

DOING: Final = "doing"
"""The row's state while the operation runs. Other sessions see it only if the operation commits by itself."""

UNDOING: Final = "undoing"
"""Like `DOING`, while the compensation runs."""

_COLUMNS: Final = ("state", "kind", "after", "deciding", "payload", "result", "reason")
"""The columns of a row, besides its key and its timestamps."""

_ENDED_BY_UNDO: Final = (
    "transaction_ended: the compensation ended the transaction in its database, so its effects are unknown: "
    "compare the data, and resolve this branch manually"
)


class SeenStep(NamedTuple):
    """The result of looking up a step.

    ended: its saga is known to have ended.
    broken: the reason why the step can no longer be processed, if any.
    """

    record: StepRecord
    ended: bool = False
    broken: str | None = None


StepWork = Callable[[Any, float], Awaitable[StepRecord]]
"""Runs an operation or a compensation on a branch, with a time limit in seconds. Returns the record to store."""


class StepDatabase:
    """The saga steps in one database. Writes are durable. Methods raise `Unavailable` if their outcome is unknown.

    They raise `KeyTaken`, having changed nothing, if the step's row is no longer in the state of `stored`. For UNKNOWN,
    that means that a row exists or the saga has ended. The caller must then look the step up.
    """

    def __init__(self, connections: Connections, transactions: Transactions, dialect: Dialect) -> None:
        self._connections, self._transactions, self._dialect = connections, transactions, dialect
        self._steps, self._sagas = f"{dialect.schema}outlast_step", f"{dialect.schema}outlast_sagas"
        self._ended = (
            f"EXISTS(SELECT 1 FROM {self._sagas} AS k WHERE k.cluster = %s AND k.floor > %s"  # noqa: S608  # no user input
            f" AND NOT {dialect.is_open.format('%s')})"
        )
        """An SQL condition that a saga has ended. Its parameters are the cluster, and the saga's number twice."""

    async def prepare_tables(self) -> str | None:
        """Creates the tables if they are missing. Returns None, or why that is impossible and how to fix it."""
        return await self._connections.why_not_ready("outlast_step", "outlast_sagas")

    async def has_tables(self) -> bool:
        """Whether the tables exist, even if this user lacks privileges on them. If so, steps may have been done."""
        return await self._connections.has_table("outlast_step")

    # --------------------------------------------------------------------------------------------- one step

    async def look(self, gid: Gid, branch: str) -> SeenStep:
        """Returns the step's current, durable state."""
        statement = (
            f"SELECT {self._dialect.settled}, saga.ended, {', '.join(_COLUMNS)}"  # noqa: S608
            f" FROM (SELECT {self._ended} AS ended) AS saga"
            f" LEFT JOIN {self._steps} ON cluster = %s AND number = %s AND branch = %s"
        )
        values = (gid.cluster, gid.number, gid.number, gid.cluster, gid.number, branch)
        async with self._connections.borrow("cannot look up a step", Rank.LOOK) as connection:
            ((settled, ended, *row),) = await connection.rows(statement, values)
            await connection.settled(settled)
        return _seen(ended, row)

    async def work(
        self, gid: Gid, branch: str, stored: StepRecord, work: StepWork, expires_s: float, *, meanwhile: str
    ) -> StepRecord:
        """Runs `work`, and stores the record that it returns, in one transaction.

        `meanwhile` is the row's state during the work, `DOING` or `UNDOING`. Raises `Refuse` if the work failed and was
        rolled back, and `Expired` if `expires_s` passes before the work starts.
        """

        async def works(target: Any, _connection: Connection, within_s: float) -> tuple[StepRecord, Sequence[str]]:
            record = await work(target, within_s)
            return record, [self._change(gid, branch, meanwhile, _changed(stored, record))]

        if stored.state is StepState.UNKNOWN:
            take = self._transactions.again(*self._insertion(gid, branch, {"state": meanwhile}))
        else:
            take = self._change(gid, branch, stored.state.value, {"state": meanwhile})
        key = BranchId(str(gid), branch)
        return await self._transactions.run(key, expires_s, take, works, ends=meanwhile == UNDOING)

    async def keep(self, gid: Gid, branch: str, stored: StepRecord, record: StepRecord) -> None:
        """Stores a record. Waits for a transaction that is running the step, and raises `Refuse` on a lock timeout."""
        statement = self._change(gid, branch, stored.state.value, _changed(stored, record))
        try:
            async with self._connections.borrow("cannot store a step's record", Rank.TOMBSTONE) as connection:
                changed = await connection.script(statement)
        except Changed as error:
            raise KeyTaken from error
        except Locked as error:
            reason = f"{LOCKED}: outlast_step: another connection is still working on the step"
            raise Refuse(reason, retryable=True) from error
        if not changed:
            raise KeyTaken

    def _change(self, gid: Gid, branch: str, state: str, values: Mapping[str, str | int | None]) -> str:
        """Returns a statement that updates the step's row if it is in `state`, or inserts the row for UNKNOWN."""
        if state == StepState.UNKNOWN.value:
            return self._dialect.filled(*self._insertion(gid, branch, values))
        sets = ", ".join(f"{name} = {self._dialect.literal(value)}" for name, value in values.items())
        return (
            f"UPDATE {self._steps} SET {sets}, changed_at = {self._dialect.now}"  # noqa: S608  # no user input
            f" WHERE {self._dialect.row_of(gid, branch)} AND state = '{state}'"
        )

    def _insertion(
        self, gid: Gid, branch: str, values: Mapping[str, str | int | None]
    ) -> tuple[str, Sequence[str | int | None]]:
        """Returns SQL and parameters that insert the step's row, unless it exists or its saga has ended."""
        key = (gid.cluster, gid.number, branch)
        statement = (
            f"INSERT INTO {self._steps}(cluster, number, branch, {', '.join(values)})"  # no user input
            f" SELECT {', '.join(['%s'] * (len(key) + len(values)))} WHERE NOT {self._ended}"
            f" {self._dialect.or_keep.format('cluster')}"
        )
        return statement, (*key, *values.values(), gid.cluster, gid.number, gid.number)

    # --------------------------------------------------------------------------------------------- after a restore

    async def known(self, gids: Sequence[Gid]) -> Sequence[KnownStep]:
        """Every step of these sagas that has a row."""
        found: list[KnownStep] = []
        find = (
            f"SELECT cluster, number, branch, {', '.join(_COLUMNS)} FROM {self._steps}"  # noqa: S608  # no user input
            " WHERE cluster = %s AND number IN %s ORDER BY number, branch"
        )
        async with self._connections.borrow("cannot look up steps", Rank.LISTING) as connection:
            for cluster, numbers in numbers_of([gids]).items():
                found += map(_known, await connection.rows(find, (cluster, tuple(numbers))))
            await connection.settled()
        return found

    async def left(self, cluster: str, since: int, before: int, at_most: int) -> Sequence[int]:
        """Returns the lowest saga numbers in [`since`, `before`) with a step that is neither undone nor refused."""
        find = (
            f"SELECT DISTINCT number FROM {self._steps} WHERE cluster = %s AND number >= %s AND number < %s"  # noqa: S608
            " AND state NOT IN ('undone', 'refused') ORDER BY number LIMIT %s"
        )
        async with self._connections.borrow("cannot list sagas", Rank.LISTING) as connection:
            return [int(number) for (number,) in await connection.rows(find, (cluster, since, before, at_most))]

    # --------------------------------------------------------------------------------------------- ended sagas

    async def sagas(self) -> Mapping[str, Sagas]:
        """Returns the stored list of open sagas for each cluster."""
        find = f"SELECT cluster, floor, {self._dialect.open_as_text} FROM {self._sagas}"  # noqa: S608  # no user input
        async with self._connections.borrow("cannot read which sagas have ended", Rank.LISTING) as connection:
            return {str(cluster): _sagas_in(floor, numbers) for cluster, floor, numbers in await connection.rows(find)}

    async def save_sagas(self, cluster: str, told: Sagas) -> Sagas:
        """Merges `told` into the stored list of open sagas, and returns the result."""
        name, nobody = self._dialect.literal(cluster), self._open_in(Sagas())
        insert = (
            f"INSERT INTO {self._sagas}(cluster, floor, open) VALUES ({name}, 0, {nobody})"  # noqa: S608
            f" {self._dialect.or_keep.format('cluster')}"
        )
        find = f"SELECT floor, {self._dialect.open_as_text} FROM {self._sagas} WHERE cluster = %s FOR UPDATE"  # noqa: S608
        async with self._connections.borrow("cannot store which sagas have ended", Rank.LISTING) as connection:
            try:
                await connection.script(insert)
                await connection.script("START TRANSACTION")
                (stored,) = await connection.rows(find, (cluster,))
                sagas = _sagas_in(*stored).merged(told)
                sets = f"floor = {sagas.floor}, open = {self._open_in(sagas)}"
                await connection.script(f"UPDATE {self._sagas} SET {sets} WHERE cluster = {name}", "COMMIT")  # noqa: S608
            except BaseException:
                connection.close()  # rolls back the open transaction
                raise
        return sagas

    def _open_in(self, sagas: Sagas) -> str:
        return self._dialect.open_of_text.format(self._dialect.literal(",".join(map(str, sorted(sagas.open)))))

    async def prune(self, cluster: str, sagas: Sagas, after: ScanPosition, at_most: int) -> ScanPosition | None:
        """Scans up to `at_most` rows from the position `after`, and deletes those of ended sagas.

        Returns the position at which to continue, or None at the end. The deletion need not be durable.
        """
        find = (
            f"SELECT number, branch FROM {self._steps} WHERE cluster = %s AND number >= %s AND number < %s"  # noqa: S608
            " AND (number > %s OR branch > %s) ORDER BY number, branch LIMIT %s"
        )
        async with self._connections.borrow("cannot prune the steps of ended sagas", Rank.LISTING) as connection:
            rows = await connection.rows(find, (cluster, after.number, sagas.floor, *after, at_most))
            found = [ScanPosition(int(number), str(branch)) for number, branch in rows]
            await connection.delete(self._steps, cluster, [each for each in found if sagas.has_ended(each.number)])
        return found[-1] if len(found) == at_most else None


def _sagas_in(floor: object, numbers: object) -> Sagas:
    return Sagas(floor=int(str(floor)), open=frozenset(int(each) for each in str(numbers).split(",") if each))


def _seen(ended: object, row: Sequence[Any]) -> SeenStep:
    """Decodes the result of a lookup. `row` has the values of `_COLUMNS`, all None if the step has no row."""
    state, kind, after, deciding, payload, result, reason = row
    if state is None:
        return SeenStep(StepRecord(), bool(ended))
    if state == UNDOING:
        return SeenStep(StepRecord(), bool(ended), _ENDED_BY_UNDO)
    if state == DOING:
        state, reason = StepState.REFUSED, ENDED_BY_OPERATION
    record = StepRecord(
        state=StepState(state),
        kind=kind,
        after=tuple(json.loads(after)),
        deciding=int(deciding),
        payload=None if payload is None else str(payload).encode(),
        result=None if result is None else str(result).encode(),
        reason=reason,
    )
    return SeenStep(record, bool(ended))


def _known(row: Sequence[Any]) -> KnownStep:
    """Decodes a row of cluster, number, branch, and the values of `_COLUMNS`."""
    cluster, number, branch, *columns = row
    seen = _seen(ended=False, row=columns)
    # An interrupted compensation may have left effects, which an operator must check.
    record = seen.record if seen.broken is None else StepRecord(state=StepState.REFUSING)
    return KnownStep(str(Gid.of_number(str(cluster), int(number))), str(branch), record)


def _changed(stored: StepRecord, record: StepRecord) -> Mapping[str, str | int | None]:
    """Returns the columns in which `record` differs from `stored`. Column defaults match `StepRecord()`."""
    old = asdict(stored)
    changed = {name: _in_row(value) for name, value in asdict(record).items() if value != old[name]}
    return changed | {"state": record.state.value}


def _in_row(value: StepState | tuple[str, ...] | bytes | str | int | None) -> str | int | None:
    """Converts a field to the value of its column, using only text that every database can store."""
    match value:
        case bytes():
            return in_ascii(value).decode()
        case str():
            return storable(value)
        case tuple():
            return json.dumps(value)
        case StepState():
            return value.value
    return value
