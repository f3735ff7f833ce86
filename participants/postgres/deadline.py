"""Makes PostgreSQL enforce the deadline of an application's transaction. Pure: no driver, no I/O.

A frozen application cannot roll back, so the server must end its transaction. The session's own timeouts stay in force
where they are shorter. They are read before BEGIN, because a query inside the transaction would take its snapshot:
`SET TRANSACTION` would fail afterwards, and REPEATABLE READ would miss what was committed before a `LOCK TABLE`.
"""

import math
from collections.abc import Sequence
from typing import Final

_PER_STATEMENT: Final = ("statement_timeout", "idle_in_transaction_session_timeout")
TIMEOUTS: Final = ("transaction_timeout", *_PER_STATEMENT)

_UNITS_MS: Final = {"": 1, "ms": 1, "s": 1000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}

_LONGEST_MS: Final = 2**31 - 1
"""The largest value that PostgreSQL accepts for a timeout."""

TIMEOUTS_QUERY: Final = "SELECT " + ", ".join(  # noqa: S608  # constants
    f"(extract(epoch FROM current_setting('{name}', true)::interval) * 1000)::bigint" for name in TIMEOUTS
)
"""The session's timeouts in milliseconds. 0 is no limit; the first is NULL before PostgreSQL 17."""

ANY_TIMEOUT_QUERY: Final = "SELECT WHERE " + " OR ".join(f"current_setting('{name}', true) <> '0'" for name in TIMEOUTS)
"""Returns one row if the session has any of these timeouts, and no row otherwise."""


def no_timeouts(server_major: int) -> Sequence[int | None]:
    """The row of `TIMEOUTS_QUERY` for a session without timeouts."""
    return (0 if server_major >= 17 else None, 0, 0)


def milliseconds_of(shown: str) -> int:
    """Converts a timeout as SHOW prints it, such as `5min`."""
    unit = shown.lstrip("0123456789")
    return int(shown.removesuffix(unit)) * _UNITS_MS[unit]


def limit_statements(timeouts_ms: Sequence[int | None], within_s: float) -> list[str]:
    """Statements that limit the open transaction to `within_s`. timeouts_ms: the row of `TIMEOUTS_QUERY`."""
    transaction_ms, *others_ms = timeouts_ms
    limit_ms = min(max(1, math.ceil(within_s * 1000)), _LONGEST_MS - 1)
    statements = []
    if transaction_ms is not None:
        # Any error, even inside a savepoint, stops the transaction's timer. The other timeouts must then take over,
        # and PostgreSQL ignores them unless they are shorter.
        if 0 < transaction_ms <= limit_ms:
            limit_ms = max(1, transaction_ms - 1)
        else:
            # A timer that is already running keeps its old length unless it is turned off first.
            statements += ["SET LOCAL transaction_timeout TO 0", f"SET LOCAL transaction_timeout TO {limit_ms + 1}"]
    for name, current_ms in zip(_PER_STATEMENT, others_ms, strict=True):
        if not current_ms or current_ms > limit_ms:
            statements.append(f"SET LOCAL {name} TO {limit_ms}")
    return statements
