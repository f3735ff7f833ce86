"""A MariaDB transaction that is never committed, in which tests can run operations and inspect their changes.

It is an XA transaction, so the server rejects COMMIT and schema changes, even in procedures. Triggers cannot track the
changes, because MariaDB cannot roll back their creation. Instead, checksums identify the changed tables, and their rows
are compared with the rows that another connection sees. A table in another database is compared only if an operation's
own statement writes to it, because other tests may be using the rest of the server.
"""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import asyncmy.errors

from ..manager import BranchId
from ..operations import After, Operations
from ..prepared.database import Misconfigured
from ..sandbox import LIMITS, Changes, Row, Sandbox
from .branch import MariaDbBranch, Parameters
from .checks import unfit_tables
from .dial import connect
from .dsn import Address
from .errors import ACCESS_DENIED, LOST, code_of, refusal
from .ignored_rollbacks import RollbackCounter
from .names import quoted
from .session import Session
from .work import Xa

_PATIENT: Final = replace(LIMITS, statement_within_s=3600.0, work_within_s=3601.0, prune_every_s=3601.0)
"""Generous limits, for comparing large tables. Operations keep their usual time limit."""

_COLUMN_DENIED: Final = 1143

_TABLES: Final = (
    "SELECT CONCAT('`', REPLACE(table_name, '`', '``'), '`') FROM information_schema.tables"
    " WHERE table_schema = DATABASE() AND engine = 'InnoDB' AND table_type <> 'SEQUENCE'"
    " AND table_name NOT LIKE 'outlast!_%' ESCAPE '!' ORDER BY table_name"
)
_QUALIFIED_TARGET: Final = re.compile(
    r"(?:\s|/\*.*?\*/|(?:--|#)[^\n]*\n)*+(?:INSERT|REPLACE|UPDATE|DELETE)\s+"
    r"(?:(?:LOW_PRIORITY|HIGH_PRIORITY|DELAYED|QUICK|IGNORE|INTO|FROM)\s+)*"
    r"(`[^`]+`|[\w$]+)\.(`[^`]+`|[\w$]+)",
    re.IGNORECASE | re.DOTALL,
)
_IS_COMPARABLE: Final = (
    "SELECT 1 FROM information_schema.tables WHERE table_schema = %s AND table_name = %s AND engine = 'InnoDB'"
    " AND table_schema <> DATABASE()"
)


class MariaDbSandbox(Sandbox):
    """A sandbox on one connection. `begin` connects, and raises `Misconfigured` or `Unavailable`.

    left_alone: tables that no operation changes, and that may use another engine than InnoDB.
    """

    _refusal = staticmethod(refusal)
    _session: Any = None

    def __init__(self, dsn: str, operations: Operations, left_alone: Collection[str]) -> None:
        super().__init__(operations)
        self._address, self._left_alone = Address.parse(dsn), frozenset(left_alone)
        self._transaction = Xa(BranchId("trial-1-1", "tried"), self._address.database)
        self._committed: dict[str, Sequence[tuple[Any, ...]]] = {}
        """The committed rows for each query. They can be cached, because nothing else changes the data."""
        self._targets: set[tuple[str, str]] = set()
        """The database and table of each write that has named both."""

    async def begin(self) -> None:
        """Begins the transaction on a new connection."""
        await self.aclose()
        session = self._session = await connect(self._address, _PATIENT, first=True)
        self._script = session.script
        if (why := await unfit_tables(session, self._left_alone)) is not None:
            raise Misconfigured(why)
        await self._transaction.begin(session)

    async def run(
        self, key: BranchId, payload: bytes, after: After | None = None, result: bytes | None = None
    ) -> bytes | None:
        """Like `Sandbox.run`, but as in a participant, no operation inherits variables or the current database."""
        if not self.keeps_settings:
            await self._session.variables.clear()
        try:
            return await super().run(key, payload, after, result)
        finally:
            if not self._session.closed:
                await self._session.select_own_database()

    def _branch(self, key: BranchId) -> MariaDbBranch:
        runs = _Recorded(self._session, self._targets)
        return MariaDbBranch(*key, runs, RollbackCounter(self._session.last_rows))

    async def _finish(self, branch: MariaDbBranch) -> None:
        await branch.require_no_rollback()
        await super()._finish(branch)

    async def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Runs a query in the transaction and returns its rows. Parameter placeholders are %s."""
        return list(await self._session.rows(sql, parameters))

    async def changes(self) -> Changes:
        """Returns the uncommitted changes, reading only the tables whose checksums differ."""
        tables = ", ".join(name for (name,) in await self.rows(_TABLES))
        changed = {name for name, _ in await self._changed(f"CHECKSUM TABLE {tables}")} if tables else ()
        found: Changes = {}
        for name in changed:
            table = name.removeprefix(f"{self._address.database}.")
            found[table] = await self._changed_rows(quoted(table))
        for database, table in self._targets:
            if not await self.rows(_IS_COMPARABLE, (database, table)):
                continue
            try:
                found[f"{database}.{table}"] = await self._changed_rows(f"{quoted(database)}.{quoted(table)}")
            except asyncmy.errors.MySQLError as error:
                if code_of(error) not in (*ACCESS_DENIED, _COLUMN_DENIED):  # an audit table may allow only INSERT
                    raise
            self.foreign_tables.add(f"{database}.{table}")
        return found

    async def _changed_rows(self, table: str) -> Counter[Row]:
        rows = await self._changed(f"SELECT * FROM {table}")  # noqa: S608  # quoted
        names = [column for column, *_ in self._session.outcome.description]
        return Counter({tuple(zip(names, row, strict=True)): count for row, count in rows.items()})

    async def _changed(self, query: str) -> dict[tuple[Any, ...], int]:
        """Returns, for each row that differs, its count in this transaction minus its committed count."""
        if query not in self._committed:
            other = await connect(self._address, _PATIENT)
            try:
                self._committed[query] = await other.rows(query)
            finally:
                await other.quit()
        rows = Counter(await self.rows(query))
        rows.subtract(self._committed[query])
        return {row: count for row, count in rows.items() if count}

    async def aclose(self) -> None:
        """Rolls back the transaction, waits for the rollback, and disconnects."""
        if self._session is not None:
            with suppress(asyncmy.errors.MySQLError, *LOST):
                await self._transaction.roll_back(self._session)
            await self._session.quit()


class _Recorded:
    """Runs an operation's statements, and adds the qualified names of the tables that they write to `targets`."""

    def __init__(self, session: Session, targets: set[tuple[str, str]]) -> None:
        self._session, self.address, self.flavor = session, session.address, session.flavor
        self._targets = targets

    async def run(self, sql: str, parameters: Parameters = ()) -> tuple[int, int, Sequence[tuple[Any, ...]] | None]:
        result = await self._session.run(sql, parameters)
        self.outcome = self._session.outcome
        if found := _QUALIFIED_TARGET.match(sql):
            self._targets.add((found[1].strip("`"), found[2].strip("`")))
        return result
