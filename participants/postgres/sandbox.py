"""A PostgreSQL transaction that is never committed, with temporary triggers that record the changes of operations.

Nothing that an operation does can persist. A COMMIT fails because of a cursor whose failing query the server runs at
that moment. After a ROLLBACK the session is read-only, and its connection is closed. The triggers disappear with the
transaction. Until then they lock all tables against other writers.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

import asyncpg

from ..manager import BranchId
from ..operations import After, Operations
from ..prepared.database import Misconfigured
from ..sandbox import LIMITS, Changes, Sandbox
from .branch import PostgresBranch
from .checks import PLAIN_SESSION
from .dial import Dialer
from .dsn import address_of
from .errors import refusal
from .pool import LOST
from .runner import END_OF_OPERATION

_READ_ONLY: Final = "SET default_transaction_read_only = on"
_BEGIN: Final = (
    "BEGIN READ WRITE; DECLARE outlast_guard CURSOR WITH HOLD FOR"
    " SELECT ('a transaction of a test is never committed ' || random())::int"
)
"""The cursor's query casts text that is not a number. The server evaluates it, and fails, only at a COMMIT."""

_NOTE: Final = """
CREATE TEMP TABLE outlast_noted(tbl text, came int, row text) ON COMMIT DROP;
CREATE FUNCTION pg_temp.outlast_note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
AS $$ BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        EXECUTE format('INSERT INTO pg_temp.outlast_noted SELECT %1$L, -1, row_to_json(gone) FROM %1$s AS gone',
            TG_RELID::regclass);
    ELSIF TG_OP <> 'INSERT' THEN
        INSERT INTO pg_temp.outlast_noted VALUES (TG_RELID::regclass, -1, row_to_json(OLD));
    END IF;
    IF TG_OP IN ('INSERT', 'UPDATE') THEN
        INSERT INTO pg_temp.outlast_noted VALUES (TG_RELID::regclass, 1, row_to_json(NEW));
    END IF;
    RETURN NULL;
END $$;
DO $$ DECLARE t regclass; BEGIN
    FOR t IN SELECT oid FROM pg_class WHERE relkind = 'r' AND relpersistence <> 't' AND oid >= 16384
        AND NOT starts_with(relname, 'outlast_') AND has_table_privilege(oid, 'INSERT, UPDATE, DELETE, TRUNCATE')
    LOOP EXECUTE format('
        CREATE TRIGGER outlast_note AFTER INSERT OR UPDATE OR DELETE ON %1$s
            FOR EACH ROW EXECUTE FUNCTION pg_temp.outlast_note();
        CREATE TRIGGER outlast_note_all BEFORE TRUNCATE ON %1$s EXECUTE FUNCTION pg_temp.outlast_note()', t);
    END LOOP;
END $$;
"""
"""Creates the triggers. System tables have OIDs below 16384."""


class PostgresSandbox(Sandbox):
    """A sandbox on one connection. `begin` opens it, and raises `Misconfigured` and `Unavailable`."""

    # Check deferred constraints, as a commit would.
    _last = f"{END_OF_OPERATION}; SET CONSTRAINTS ALL DEFERRED; RELEASE SAVEPOINT outlast_step"
    _refusal = staticmethod(refusal)
    _connection: Any = None

    def __init__(self, dsn: str, operations: Operations) -> None:
        super().__init__(operations)
        self._dialer = Dialer(address_of(dsn), LIMITS.connect_within_s)

    async def begin(self) -> None:
        """Rolls back to the initial savepoint if it still exists, and otherwise reconnects."""
        if self._connection is not None:
            with suppress(asyncpg.PostgresError, *LOST):
                await self._script("ROLLBACK TO SAVEPOINT outlast_begun")
                return
            await self.aclose()
        self._connection = it = await self._dialer.dial({**PLAIN_SESSION, "lock_timeout": f"{LIMITS.lock_within_s}s"})
        self._script = it.execute
        await it.execute(_READ_ONLY)
        await it.execute(_BEGIN)
        it.add_query_logger(lambda _: it.is_in_transaction() or it.terminate())
        try:
            await it.execute(f"{_NOTE if self.noting else ''} SAVEPOINT outlast_begun")
        except asyncpg.PostgresError as error:
            why = (
                "changes are tracked with triggers, so connect as the owner of the tables, and keep other sessions "
                "from writing meanwhile"
            )
            raise Misconfigured(f"{error}: {why}") from error

    async def run(
        self, key: BranchId, payload: bytes, after: After | None = None, result: bytes | None = None
    ) -> bytes | None:
        """Like `Sandbox.run`, but first ends the previous operation's settings, as its commit would have done."""
        if not self.keeps_settings:
            await self._script(f"RESET ALL; {_READ_ONLY}")
        return await super().run(key, payload, after, result)

    def _branch(self, key: BranchId) -> PostgresBranch:
        async def begin_again(_: str) -> None:
            """Ignores the isolation level, which makes no difference without concurrent work."""

        return PostgresBranch(*key, self._connection, begin_again)

    async def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Returns the rows of a query, with $1, $2, ... as placeholders."""
        return [tuple(row) for row in await self._connection.fetch(sql, *parameters)]

    async def changes(self) -> Changes:
        """Returns the changes that the triggers have recorded."""
        found: Changes = defaultdict(Counter)
        noted = "SELECT tbl, row, sum(came)::int FROM pg_temp.outlast_noted GROUP BY tbl, row"
        for table, text, count in await self.rows(noted):
            row = json.loads(text, parse_float=Decimal)  # by which 1.0 and 1.00 are equal
            shown = ((name, repr(its) if isinstance(its, list | dict) else its) for name, its in row.items())
            found[table][tuple(shown)] += count
        return found

    async def aclose(self) -> None:
        """Rolls back, and waits until that is complete."""
        if self._connection is not None:
            with suppress(asyncpg.PostgresError, *LOST):
                await self._connection.close(timeout=LIMITS.connect_within_s)
