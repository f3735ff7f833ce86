"""The interface for running an operation in an ordinary, unprepared transaction, as saga steps and reservations do."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from ..calls.commit_hooks import Collector, after_commit
from ..manager import BranchId
from ..operations import Refuse
from .connection import Connection, Connections, Dialect
from .connection_queue import Rank

ENDED_BY_OPERATION: Final = "transaction_ended: the operation ended the transaction in its database"

type Work[T] = Callable[[Any, Connection, float], Awaitable[tuple[T, Sequence[str]]]]
"""Runs an operation on a branch with a time limit in seconds. Returns a result, and the statements on Outlast's own
tables with which the transaction ends.
"""


class WritesCommitted(Refuse):
    """The operation went on writing after its transaction had ended, and returned as if it had succeeded.

    The database may have committed those writes, so the operation must not run again.
    """

    def __init__(self) -> None:
        super().__init__(ENDED_BY_OPERATION)


class Transactions(ABC):
    """The local transactions of one database.

    Methods raise `Refuse` if the work was rolled back, and `Unavailable` if the outcome is unknown. They raise
    `KeyTaken`, having changed nothing, if a row is not in the expected state.
    """

    def __init__(self, connections: Connections, dialect: Dialect) -> None:
        self._records, self._dialect = connections, dialect

    def again(self, statement: str, values: Sequence[str | int | None]) -> str:
        """Builds a frequently used statement for `run`, with these values in place of each %s."""
        return self._dialect.filled(statement, values)

    async def run[T](self, key: BranchId, expires_s: float, take: str, work: Work[T], *, ends: bool = False) -> T:
        """Locks a row with the statement `take`, and runs `work`. Returns its result once the transaction is durable.

        take: a statement that changes the row, or changes nothing if the row is not as expected. May be empty.
        expires_s: the coordinator's deadline on the loop's clock. Raises `Expired` if it passes before the work starts.
        ends: the work is a confirm, cancel or compensation. It has priority over new work, which would otherwise keep
            taking resources while none are released. If it has ended its own transaction, it may be partly done, and
            must not run again.
        """
        try:
            with Collector() as hooks:
                result = await self._run(key, expires_s, take, work, Rank.COMMIT if ends else Rank.LOOK)
        except Refuse as error:
            if ends and error.reason == ENDED_BY_OPERATION:
                # After a COMMIT the row is already marked. After a ROLLBACK it must be marked again.
                async with self._records.borrow("cannot mark a branch as interrupted", Rank.COMMIT) as connection:
                    await connection.script(take)
            raise
        after_commit(hooks.due)
        return result

    @abstractmethod
    async def _run[T](self, key: BranchId, expires_s: float, take: str, work: Work[T], rank: Rank) -> T: ...

    @abstractmethod
    async def store(self, key: BranchId, expires_s: float, *changes: str) -> None:
        """Changes Outlast's own tables for a branch whose operation has not started."""
