"""Notices a fraction that is passed where PostgreSQL expects an integer.

In `cents * $1`, PostgreSQL infers that the parameter is an integer, and asyncpg silently truncates 0.85 to 0. Nobody
wants that of a factor, so it is an error. Elsewhere, a program may rely on the truncation, for example to store
`time.time()` in a bigint column, so it only causes a warning.
"""

import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from numbers import Real
from typing import Any, Final

from ..calls.write_recognition import code_of

_log = logging.getLogger(__name__)

_INTEGERS: Final = frozenset({"int2", "int4", "int8"})
_NEVER_FRACTIONS: Final = frozenset({int, str, bytes, bool, type(None)})
"""Common types that are ruled out first, because a check against an abstract class is slow."""
_ADVICE: Final = "round the value, or write CAST(... AS numeric) around the parameter"

_OPERAND: Final = re.compile(r"(?:\$\d++|\{[\d,]*\})(?!\s*::)")
"""A parameter, or a group that `_factors` has replaced with its parameters' numbers. A cast shows an intention."""
_INNERMOST: Final = re.compile(r"(\w*)\(([^()]*)\)")
_PASS_THROUGH: Final = frozenset({"", "abs", "coalesce", "greatest", "least", "nullif"})
"""The functions whose result is about the same as an argument."""
_CONDITION: Final = re.compile(r"[<>=]|\bSELECT\b", re.IGNORECASE)
_FACTOR: Final = re.compile(rf"(?<=[*/])\s*(?:{_OPERAND.pattern})|(?:{_OPERAND.pattern})(?=\s*\*)")
_NUMBER: Final = re.compile(r"\d+")


async def check_fractions(connection: Any, query: str, rows: Sequence[Any], *, strict: bool = False) -> bool:
    """Raises `ValueError` or logs a warning if asyncpg would truncate a value in one of the rows of parameters.

    Returns True if the connection's cached statements were outdated, and have been dropped.
    strict: raise for every truncated parameter, and not only for factors.
    """
    # Malformed rows are left for the driver to reject.
    numbers = {
        number
        for row in rows
        for number, value in enumerate(row if isinstance(row, list | tuple) else _values(row), 1)
        if type(value) not in _NEVER_FRACTIONS and _is_fraction(value)
    }
    if not numbers:
        return False
    cached = _integers(await connection._prepare(query, use_cache=True), numbers)  # noqa: SLF001
    if not cached:
        return False
    # A migration may have changed the column's type, and the cached statement keeps the old one.
    current = _integers(await connection.prepare(query), numbers)
    if current != cached:
        await connection.reload_schema_state()
    for number in sorted(current):
        if strict or number in _factors(query):
            raise ValueError(
                f"parameter ${number} is a fraction, but PostgreSQL expects an integer there, so the driver "
                f"would truncate it: {_ADVICE}"
            )
        _warn_once(query, number)
    return current != cached


def _values(row: Any) -> list[Any]:
    """Reads a row such as a record or a NumPy array by index, as asyncpg does. A malformed row has no values."""
    if isinstance(row, Mapping) or not (hasattr(row, "__len__") and hasattr(row, "__getitem__")):
        return []
    return [row[index] for index in range(len(row))]


def _is_fraction(value: Any) -> bool:
    if isinstance(value, Decimal):
        return value.is_finite() and value != value.to_integral_value()
    number: Any = value
    return isinstance(value, Real) and bool(number % 1 > 0)


def _integers(prepared: Any, numbers: set[int]) -> set[int]:
    return {number for number, kind in enumerate(prepared.get_parameters(), 1) if kind.name in _INTEGERS} & numbers


@lru_cache(maxsize=1024)
def _factors(query: str) -> set[int]:
    """The numbers of the parameters that are factors or divisors, alone or as in `(1 - coalesce($2, 0))`."""
    found: set[int] = set()

    def reduced(group: re.Match[str]) -> str:
        function, code = group.groups()
        found.update(_numbers(_FACTOR.findall(code)))
        is_opaque = function.lower() not in _PASS_THROUGH or _CONDITION.search(code)
        inside = () if is_opaque else _numbers(_OPERAND.findall(code))
        return f"{{{','.join(map(str, inside))}}}"

    code, count = f"({code_of(query)})", 1
    while count:
        code, count = _INNERMOST.subn(reduced, code)
    return found


def _numbers(operands: Iterable[str]) -> list[int]:
    return [int(number) for operand in operands for number in _NUMBER.findall(operand)]


@lru_cache(maxsize=1024)
def _warn_once(query: str, number: int) -> None:
    _log.warning("the driver truncates parameter $%d to an integer in %.200r: %s", number, query, _ADVICE)
