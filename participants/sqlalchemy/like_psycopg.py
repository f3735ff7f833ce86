"""Makes a synchronous session on asyncpg give the same results as a session on psycopg.

Such a session's code was probably written for psycopg. Values are converted in `postgres.psycopg_values`.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import asyncpg
from sqlalchemy import Dialect, Float, Numeric
from sqlalchemy.dialects.postgresql.asyncpg import PGCompiler_asyncpg

_FAIL_TRANSACTION: Final = "SELECT 'executemany has failed after some of its rows'::integer"


class _Compiler(PGCompiler_asyncpg):
    def render_bind_cast(self, type_: Any, dbapi_type: Any, sqltext: str) -> Any:
        """Omits the column's scale, which would round the factor in `price * Decimal("1.075")` to 1.08."""
        if isinstance(dbapi_type, Numeric) and not isinstance(dbapi_type, Float):
            dbapi_type = Numeric()
        return super().render_bind_cast(type_, dbapi_type, sqltext)  # type: ignore[no-untyped-call]


def adapt_dialect(dialect: Dialect) -> None:
    """Changes the dialect of an engine that only synchronous sessions use."""
    dialect.statement_compiler = _Compiler
    # With this flag, a flush raises `StaleDataError` if one of several rows that it updates has disappeared.
    dialect.supports_sane_multi_rowcount = True


async def execute_counting_rows(branch: Any, query: str, rows: Sequence[Sequence[Any]]) -> int:
    """Like `executemany`, but returns the number of affected rows. asyncpg counts them only for a single statement."""
    total = 0
    for index, row in enumerate(rows):
        try:
            tag = await branch.execute(query, *row)
        except asyncpg.DataError, asyncpg.InterfaceError:
            if index:
                # If the driver has rejected a value, the server has seen no error. A caller that catches the exception
                # could then commit the earlier rows without the rest.
                with suppress(asyncpg.PostgresError):
                    await branch.driver_connection().execute(_FAIL_TRANSACTION)
            raise
        count = tag.rpartition(" ")[2]
        total += int(count) if count.isdigit() else 0  # a tag such as CALL has no count
    return total
