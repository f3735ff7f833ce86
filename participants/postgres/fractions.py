"""Reports a fraction that is passed where PostgreSQL expects an integer.

In `cents * $1`, PostgreSQL infers that the parameter is an integer, and asyncpg silently truncates 0.85 to 0. Nobody
wants that of a factor, so it is an error. Elsewhere, a program may rely on the truncation, for example to store
`time.time()` in a bigint column, so it only causes a warning. The exception is a float such as `19.99 * 100`, which
falls just short of a whole number: it loses a cent, so it raises an alarm too.
"""

import logging
import math
import re
from collections.abc import Iterable
from decimal import Decimal
from functools import lru_cache
from numbers import Real
from typing import Any, Final

from ..calls.running import current_call
from ..calls.write_recognition import code_of

_log = logging.getLogger(__name__)

_ADVICE: Final = "round the value, or write CAST(... AS numeric) around the parameter"

_ROUNDING_ERROR_ULPS: Final = 4
_LARGEST_AMOUNT: Final = 1e9
"""Larger floats may be Unix timestamps, which are so coarse that some are nearly whole by chance."""

_OPERAND: Final = re.compile(r"(?:\$\d++|\{[\d,]*\})(?!\s*::)")
"""A parameter, or a group that `_factors` has replaced with its parameters' numbers. A cast shows an intention."""
_INNERMOST: Final = re.compile(r"(\w*)\(([^()]*)\)")
_PASS_THROUGH: Final = frozenset({"", "abs", "coalesce", "greatest", "least", "nullif"})
"""The functions whose result is about the same as an argument."""
_CONDITION: Final = re.compile(r"[<>=]|\bSELECT\b", re.IGNORECASE)
_FACTOR: Final = re.compile(rf"(?<=[*/])\s*(?:{_OPERAND.pattern})|(?:{_OPERAND.pattern})(?=\s*\*)")
_NUMBER: Final = re.compile(r"\d+")


def report_truncation(query: str, number: int, values: Iterable[Any], *, strict: bool) -> None:
    """Raises `ValueError` if the parameter is a factor or `strict` is set, and otherwise logs the truncation."""
    if strict or number in _factors(query):
        raise ValueError(
            f"parameter ${number} is a fraction, but PostgreSQL expects an integer there, so the driver "
            f"would truncate it: {_ADVICE}"
        )
    _warn_once(query, number)
    if (call := current_call.get()) is not None and any(map(_is_nearly_whole, values)):
        call.alarm(
            f"passed a float such as 1998.9999999999998 (19.99 * 100) as the integer parameter ${number} of "
            f"{query!r:.100}. The driver truncated it, so the value is off by one. Use round(), or a Decimal",
            is_loss=True,
            fails_rehearsal=False,
        )


def is_in_division(query: str, number: int) -> bool:
    """Whether the statement divides, and the parameter is a dividend, a divisor or a factor."""
    code = code_of(query)
    return "/" in code and (number in _factors(query) or re.search(rf"\${number}\s*/", code) is not None)


def reject_integer_division(number: int) -> None:
    """Raises `ValueError` for a value such as 4.0, which would make `10 / $1` yield 2 instead of 2.5."""
    raise ValueError(
        f"parameter ${number} is a float or a Decimal, but PostgreSQL expects an integer there, so a division could "
        "drop its remainder: write CAST(... AS numeric) around the parameter, or pass an int for integer division"
    )


def _is_nearly_whole(value: Any) -> bool:
    """Whether a rounding error has left a float just short of the integer that it was meant to be."""
    if not isinstance(value, float) or not abs(value) < _LARGEST_AMOUNT:
        return False
    return int(value) != round(value) and abs(value - round(value)) <= _ROUNDING_ERROR_ULPS * math.ulp(value)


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
