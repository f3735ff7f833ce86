"""Reports a fraction that is passed where PostgreSQL expects an integer.

In `cents * $1`, PostgreSQL infers that the parameter is an integer, and asyncpg silently truncates 0.85 to 0. Nobody
wants that of a factor, so it is an error. Elsewhere, a program may rely on the truncation, for example to store
`time.time()` in a bigint column, so it only causes a warning.
"""

import logging
import re
from collections.abc import Iterable
from decimal import Decimal
from functools import lru_cache
from numbers import Real
from typing import Any, Final

from ..calls.write_recognition import code_of

_log = logging.getLogger(__name__)

_ADVICE: Final = "round the value, or write CAST(... AS numeric) around the parameter"

_OPERAND: Final = re.compile(r"(?:\$\d++|\{[\d,]*\})(?!\s*::)")
"""A parameter, or a group that `_factors` has replaced with its parameters' numbers. A cast shows an intention."""
_INNERMOST: Final = re.compile(r"(\w*)\(([^()]*)\)")
_PASS_THROUGH: Final = frozenset({"", "abs", "coalesce", "greatest", "least", "nullif"})
"""The functions whose result is about the same as an argument."""
_CONDITION: Final = re.compile(r"[<>=]|\bSELECT\b", re.IGNORECASE)
_FACTOR: Final = re.compile(rf"(?<=[*/])\s*(?:{_OPERAND.pattern})|(?:{_OPERAND.pattern})(?=\s*\*)")
_NUMBER: Final = re.compile(r"\d+")


def report_truncation(query: str, number: int, *, strict: bool) -> None:
    """Raises `ValueError` if the parameter is a factor or `strict` is set, and otherwise logs a warning."""
    if strict or number in _factors(query):
        raise ValueError(
            f"parameter ${number} is a fraction, but PostgreSQL expects an integer there, so the driver "
            f"would truncate it: {_ADVICE}"
        )
    _warn_once(query, number)


def is_fraction(value: Any) -> bool:
    """Whether the value is a finite number that is not whole."""
    if isinstance(value, Decimal):
        return value.is_finite() and value != value.to_integral_value()
    number: Any = value
    return isinstance(value, Real) and bool(number % 1 > 0)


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
