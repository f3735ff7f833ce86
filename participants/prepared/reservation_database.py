"""Stores TCC reservations in PostgreSQL or MariaDB. The `reservations` module explains the two rows that each one has.

Making and confirming a reservation takes these round trips, besides the operations' own statements:

    the transaction begins                                                          one round trip
    INSERT INTO outlast_branches ...; INSERT INTO outlast_reservations ...; COMMIT  one round trip, one sync
    the transaction begins; UPDATE outlast_branches ...                             one round trip
    SELECT ... FROM outlast_reservations                                            one round trip
    DELETE FROM outlast_reservations ...; UPDATE outlast_branches ...; COMMIT       one round trip, one sync
"""

import math
from collections.abc import Sequence
from typing import Any, Final

from outlast.coordinator.protocol.messages import Gid, Prepare, Prepared, Vote
from outlast.coordinator.reading.json_text import in_ascii
from outlast.coordinator.wire import RESERVATION_GONE

from ..manager import BranchId, InDoubt
from ..operations import After, Operations, Refuse, refused
from ..rules.branch import CUT_SHORT, BranchRecord, State
from .branch_rows import ENDING, NOTHING, RESERVED, KeyTaken, still
from .connection import Connection, Connections, Dialect, storable
from .connection_queue import Rank
from .local_transactions import Transactions
from .settings import PreparedSettings

_ENDS: Final = {State.COMMITTED: After.CONFIRM, State.ABORTED: After.CANCEL}
"""The function that ends a reservation, by the final state of its branch."""

_BY_HAND: Final = "compare the data, and resolve it manually (`outlast help TROUBLESHOOTING`)"


class ReservationDatabase:
    """The reservations in one database. Writes are durable. Methods raise `Unavailable` if their outcome is unknown."""

    def __init__(
        self,
        connections: Connections,
        transactions: Transactions,
        dialect: Dialect,
        operations: Operations,
        settings: PreparedSettings,
    ) -> None:
        self._connections, self._transactions, self._dialect = connections, transactions, dialect
        self._operations, self._settings = operations, settings
        self._branches, self._reservations = (
            f"{dialect.schema}outlast_branches",
            f"{dialect.schema}outlast_reservations",
        )

    async def prepare_table(self) -> str | None:
        """Creates the table if it is missing. Returns None, or why that is impossible and how to fix it."""
        return await self._connections.why_not_ready("outlast_reservations")

    async def has_table(self) -> bool:
        """Whether the table exists, even if this user lacks privileges on it."""
        return await self._connections.has_table("outlast_reservations")

    async def make(self, message: Prepare, gid: Gid, expires_s: float) -> Vote | None:
        """Runs an operation that makes a reservation, and stores the reservation. See `PreparedDatabase.work`."""
        key, row = BranchId(message.gid, message.branch), self._dialect.row_of(gid, message.branch)
        literal = self._dialect.literal
        begun = self._operations.undoes_refused(message.payload, After.CANCEL)
        take = f"UPDATE {self._branches} SET at = {self._dialect.now} WHERE {row} AND {still(CUT_SHORT)}"  # noqa: S608

        async def make(target: Any, _connection: Connection, within_s: float) -> tuple[Vote, Sequence[str]]:
            most = self._settings.result_limit_bytes
            result = await self._operations.result(target, message.payload, within_s=within_s, most=most)
            vote = Prepared(gid=key.gid, branch=key.branch, result=result, reserved=True)
            returned = None if result is None else result.decode()
            if not begun:
                return vote, self._rows(gid, message, returned)
            shown = f"result = {literal(returned or NOTHING)}, reason = '{RESERVED}', retryable = false"
            return vote, (
                f"UPDATE {self._branches} SET {shown} WHERE {row}",  # noqa: S608  # no user input
                f"UPDATE {self._reservations} SET result = {literal(returned)} WHERE {row}",  # noqa: S608
            )

        try:
            if begun:
                # The operation may leave external effects, so record it first. See `CUT_SHORT`.
                mark = f"UPDATE {self._branches} SET result = NULL, reason = NULL, retryable = true WHERE {row}"  # noqa: S608
                await self._transactions.store(key, expires_s, *self._rows(gid, message, None), mark)
            return await self._transactions.run(key, expires_s, take if begun else "", make)
        except Refuse as error:
            return refused(key, error)
        except KeyTaken:
            return None

    def _rows(self, gid: Gid, message: Prepare, result: str | None) -> Sequence[str]:
        """Returns the statements that insert both rows of a reservation."""
        literal = self._dialect.literal
        names = f"{literal(gid.cluster)}, {gid.number}, {literal(message.branch)}"
        values = f"{names}, {literal(in_ascii(message.payload).decode())}, {literal(result)}"
        return (
            *self._dialect.marker(gid, message.branch, result or NOTHING, State.ABORTED.value, RESERVED),
            f"INSERT INTO {self._reservations}(cluster, number, branch, payload, result) VALUES ({values})",  # noqa: S608
        )

    async def end(self, gid: Gid, branch: str, known: BranchRecord, after: BranchRecord) -> bool:
        """Confirms or cancels, as `after` is committed or aborted. Returns False if the reservation `known` is gone.

        Raises `Refuse` if this attempt failed and was rolled back, or if only an operator can end the reservation.
        """
        key, row = BranchId(str(gid), branch), self._dialect.row_of(gid, branch)

        async def end(target: Any, connection: Connection, within_s: float) -> tuple[bool, Sequence[str]]:
            find = (
                f"SELECT payload, result FROM {self._reservations} WHERE cluster = %s AND number = %s AND branch = %s"  # noqa: S608
            )
            kept = await connection.rows(find, (gid.cluster, gid.number, branch))
            if not kept:
                raise Refuse(f"{RESERVATION_GONE}: {_BY_HAND}")
            payload, result = (None if each is None else str(each).encode() for each in kept[0])
            await self._operations.followed(_ENDS[after.state], target, payload or b"", result, within_s=within_s)
            shown = f"nullif(result, '{NOTHING}')" if after.state is State.COMMITTED else "NULL"
            reason = self._dialect.literal(storable(after.reason))
            sets = f"state = '{after.state.value}', result = {shown}, reason = {reason}, retryable = {after.retryable}"
            return True, (
                f"DELETE FROM {self._reservations} WHERE {row}",  # noqa: S608  # no user input
                f"UPDATE {self._branches} SET {sets} WHERE {row}",  # noqa: S608
            )

        take = (
            f"UPDATE {self._branches} SET reason = '{ENDING}', result = coalesce(result, '{NOTHING}')"  # noqa: S608
            f" WHERE {row} AND {still(known)}"
        )
        try:
            return await self._transactions.run(key, math.inf, take, end, ends=True)
        except KeyTaken:
            ending = (
                f"SELECT 1 FROM {self._branches} WHERE cluster = %s AND number = %s AND branch = %s AND reason = %s"  # noqa: S608
            )
            async with self._connections.borrow("cannot look up a reservation", Rank.LOOK) as connection:
                broken_off = await connection.rows(ending, (gid.cluster, gid.number, branch, ENDING))
        if broken_off:
            raise Refuse(
                "transaction_ended: the confirm or cancel ended the transaction in its database, so its effects "
                f"are unknown: {_BY_HAND}"
            )
        return False

    async def listed(self) -> Sequence[InDoubt]:
        """All reservations that are neither confirmed nor cancelled, oldest first."""
        find = (
            f"SELECT cluster, number, branch, {self._dialect.seconds.format('reserved_at')}, b.state"  # noqa: S608
            f" FROM {self._reservations} LEFT JOIN {self._branches} AS b USING (cluster, number, branch)"
            " ORDER BY reserved_at"
        )
        # FOR UPDATE keeps a reservation from ending meanwhile, which would leave the new row behind forever.
        insert = (
            f"INSERT INTO {self._branches}(cluster, number, branch, state, result, reason)"  # noqa: S608
            f" SELECT cluster, number, branch, 'aborted', coalesce(result, '{NOTHING}'), '{RESERVED}'"
            f" FROM {self._reservations} FOR UPDATE {self._dialect.or_keep.format('state')}"
        )
        async with self._connections.borrow("cannot list reservations", Rank.LISTING) as connection:
            rows = await connection.rows(find)
            if any(state is None for *_, state in rows):
                await connection.script(insert)
        return [
            InDoubt(
                gid=str(Gid.of_number(str(name), int(number))), branch=str(branch), prepared_at=float(at), reserved=True
            )
            for name, number, branch, at, _ in rows
        ]
