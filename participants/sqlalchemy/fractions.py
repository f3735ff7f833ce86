"""Rejects a fraction as an integer parameter, for sessions that were probably written against psycopg.

psycopg sends a number with its own type, so `cents * :rate` multiplies by 0.85. With asyncpg, PostgreSQL infers that
the parameter is an integer, and asyncpg silently truncates it to 0.
"""

from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Any, Final

_INTEGERS: Final = frozenset({"int2", "int4", "int8"})


def is_fraction(value: object) -> bool:
    """Whether converting `value` to an integer would change it."""
    if isinstance(value, Decimal):
        return value != value.to_integral_value()
    return isinstance(value, float) and not value.is_integer()


def require_no_truncation(prepared: Any, rows: Iterable[Sequence[Any]]) -> None:
    """Raises `ValueError` if one of the rows has a fraction for an integer parameter of the prepared statement."""
    for row in rows:
        for index, value in enumerate(row):
            if is_fraction(value) and prepared.get_parameters()[index].name in _INTEGERS:
                raise ValueError(
                    f"parameter ${index + 1} is a fraction, but PostgreSQL expects an integer there, so the driver "
                    "would truncate it: round the value, or write CAST(:name AS numeric) in the SQL"
                )
