"""Runs the operations of saga steps and reservations in ordinary PostgreSQL transactions, which are not prepared."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import asyncpg

from ..manager import BranchId
from ..operations import Refuse
from ..prepared.branch_rows import KeyTaken
from ..prepared.connection import Dialect
from ..prepared.connection_queue import Rank
from ..prepared.local_transactions import Transactions, Work
from .branch import PostgresBranch
from .connection import PostgresConnection, numbered
from .connections import Connections
from .errors import unavailable
from .pool import LOST
from .runner import END_OF_OPERATION, Runner, named

_TIDY_SESSION: Final = "CLOSE ALL; UNLISTEN *; DISCARD TEMP; RESET ALL"
"""Clears an operation's session state before a commit. A prepared transaction could not have contained such state."""


class PostgresTransactions(Transactions):
    """Runs operations with `runner`, and commits them. This works without `max_prepared_transactions`."""

    def __init__(self, connections: Connections, dialect: Dialect, runner: Runner) -> None:
        super().__init__(connections, dialect)
        self._runner = runner
        self._names: dict[str, str] = {}
        """The name under which connections prepare each statement of `again`."""
        self._prepared: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """How many of those statements each connection has prepared."""

    def again(self, statement: str, values: Sequence[str | int | None]) -> str:
        """Uses a prepared statement, because planning it takes longer than running it."""
        name = self._names.setdefault(statement, f"outlast_{len(self._names)}")
        return f"EXECUTE {name}({', '.join(map(self._dialect.literal, values))})"

    async def _prepare(self, connection: Any) -> None:
        """Prepares the statements that a connection lacks."""
        if (known := self._prepared.get(connection, 0)) == len(self._names):
            return
        lacking = list(self._names.items())[known:]
        try:
            await connection.execute("; ".join(f"PREPARE {name} AS {numbered(sql)}" for sql, name in lacking))
        except (*LOST, asyncpg.PostgresError) as error:
            connection.terminate()
            raise unavailable("a connection could not be set up for steps", error) from error
        self._prepared[connection] = known + len(lacking)

    async def _run[T](self, key: BranchId, expires_s: float, take: str, work: Work[T], rank: Rank) -> T:
        return await self._runner.run(key, expires_s, partial(self._commit, key, take, work), rank=rank)

    async def _commit[T](self, key: BranchId, take: str, work: Work[T], connection: Any, within_s: float) -> T:
        await self._prepare(connection)
        result, changes = await self._operate(key, take, work, connection, within_s)
        last = "; ".join((END_OF_OPERATION, *changes, _TIDY_SESSION, named(key), "COMMIT"))
        await self._runner.end(connection, key, last, "COMMIT", what="changed")
        return result

    async def store(self, key: BranchId, expires_s: float, *changes: str) -> None:
        """Changes our own tables in one round trip."""

        async def store(connection: Any, _within_s: float) -> None:
            await self._runner.end(connection, key, "; ".join(("BEGIN", *changes, "COMMIT")), "COMMIT", what="changed")

        await self._runner.run(key, expires_s, store)

    async def _operate[T](
        self, key: BranchId, take: str, work: Work[T], connection: Any, within_s: float
    ) -> tuple[T, Sequence[str]]:
        """Locks a row with the statement `take`, and runs `work`. Raises `KeyTaken` if `take` finds no row.

        An operation may begin with SET TRANSACTION, which must be the first statement of a transaction. The transaction
        is then restarted, with `take` after that statement.
        """
        taken = False

        async def begin_again(first: str) -> None:
            nonlocal taken
            try:
                tag = await connection.execute(f"ROLLBACK; {self._runner.begin(key, within_s, first)}; {take}")
            except asyncpg.ReadOnlySQLTransactionError as error:
                raise Refuse(
                    "not_allowed: Outlast stores a record in this transaction, so it cannot be READ ONLY"
                ) from error
            if taken := tag.endswith(" 0"):
                raise KeyTaken

        branch = PostgresBranch(key.gid, key.branch, connection, begin_again)

        async def operation() -> tuple[T, Sequence[str]]:
            done = await work(branch, PostgresConnection(connection), within_s)
            if taken:
                raise KeyTaken  # the operation has caught it
            return done

        return await self._runner.operate(connection, branch, f"{self._runner.begin(key, within_s)}; {take}", operation)
