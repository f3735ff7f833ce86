"""Notices a fraction that is passed where PostgreSQL expects an integer.

In `cents * $1`, PostgreSQL infers that the parameter is an integer, and asyncpg silently truncates 0.85 to 0. Nobody
wants that of a factor, so it is an error. Elsewhere, a program may rely on the truncation, for example to store
`time.time()` in a bigint column, so it only causes a warning.
"""

import logging
import re
from collections.abc import Iterable
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

_log = logging.getLogger(__name__)

_INTEGERS: Final = frozenset({"int2", "int4", "int8"})
_ADVICE: Final = "round the value, or write CAST(... AS numeric) around the parameter"

_PARAMETER: Final = r"\$(\d+)(?:\s*::\s*\w+)?"
_TERM: Final = rf"(?:{_PARAMETER}|\(\s*(?:\d+\s*[-+]\s*)?{_PARAMETER}(?:\s*[-+]\s*\d+)?\s*\))"
_FACTOR: Final = re.compile(rf"(?<=[*/])\s*{_TERM}|{_TERM}(?=\s*(?:\*(?!/)|/(?!\*)))")
"""A parameter next to * or /, either alone or as in `(1 - $2)`."""
_COMMENT: Final = re.compile(r"/\*.*?\*/", re.DOTALL)


def has_fraction(rows: Iterable[Any]) -> bool:
    """Whether any row of parameters has a fraction. Malformed rows are left for the driver to reject."""
    return any(_is_fraction(value) for row in rows if isinstance(row, list | tuple) for value in row)


def check_fractions(prepared: Any, rows: Iterable[Any], *, strict: bool = False) -> None:
    """Raises `ValueError` or logs a warning if the prepared statement would truncate a value in one of the rows.

    strict: raise for every parameter, and not only for factors.
    """
    for index in {index for row in rows for index, value in enumerate(row) if _is_fraction(value)}:
        types = prepared.get_parameters()
        if index >= len(types) or types[index].name not in _INTEGERS:
            continue
        if strict or index + 1 in _factors(prepared.get_query()):
            raise ValueError(
                f"parameter ${index + 1} is a fraction, but PostgreSQL expects an integer there, so the driver "
                f"would truncate it: {_ADVICE}"
            )
        _warn_once(prepared.get_query(), index + 1)


def _is_fraction(value: object) -> bool:
    if isinstance(value, Decimal):
        return value.is_finite() and value != value.to_integral_value()
    return isinstance(value, float) and value % 1 > 0


def _factors(query: str) -> set[int]:
    return {int(number) for match in _FACTOR.findall(_COMMENT.sub(" ", query)) for number in match if number}


@lru_cache(maxsize=1024)
def _warn_once(query: str, number: int) -> None:
    _log.warning("the driver truncates parameter $%d to an integer in %.200r: %s", number, query, _ADVICE)
