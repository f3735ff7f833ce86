"""Notices parameters whose values asyncpg would silently change.

asyncpg converts each value to the type that PostgreSQL inferred when the statement was prepared. The connection caches
that statement, so the type can be outdated after a migration. Before a value is changed, the statement is therefore
prepared again. If the current type changes the value too, the change is reported.
"""

import logging
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import MAXYEAR, MINYEAR, UTC, date, datetime, time, tzinfo
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from numbers import Real
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from ..calls.write_recognition import code_of
from .fractions import is_fraction, report_truncation

_log = logging.getLogger(__name__)

_NEVER_CHANGED: Final = frozenset({str, bytes, bool, type(None)})
"""Common types that are ruled out first, because a check against an abstract class is slow."""
_REAL_HOLDS_UP_TO: Final = 10**6
"""PostgreSQL keeps six digits when it converts a `real` to `numeric`."""
_DOUBLE_DIGITS: Final = 15
"""The digits that PostgreSQL keeps when it converts a `double precision` to `numeric`."""
_INTEGERS: Final = ("int2", "int4", "int8")


@dataclass(frozen=True, slots=True)
class _Conversion:
    """asyncpg's conversion to one PostgreSQL type.

    changes: whether the conversion changes a value, given the name of the session's time zone.
    warning: what to log about the change, if anything.
    cast_shows_intent: a cast around the parameter turns the warning off.
    """

    changes: Callable[[Any, str], bool]
    warning: str = ""
    cast_shows_intent: bool = True


async def check_parameters(connection: Any, query: str, rows: Sequence[Any], *, strict: bool = False) -> bool:
    """Raises `ValueError` or logs a warning if asyncpg would change a value in one of the rows of parameters.

    Returns True if the connection's cached statements were outdated, and have been dropped.
    strict: raise for every truncated fraction, and not only for factors.
    """
    values = _values_at_risk(rows)
    if not values:
        return False
    zone = connection.get_settings().TimeZone
    cached = _types(await connection._prepare(query, use_cache=True))  # noqa: SLF001
    if not _changed(cached, values, zone):
        return False
    current = _types(await connection.prepare(query))
    if current != cached:
        await connection.reload_schema_state()
    for number in _changed(current, values, zone):
        if current[number] in _INTEGERS:
            report_truncation(query, number, strict=strict)
        else:
            _warn_once(query, number, current[number])
    return current != cached


def _values_at_risk(rows: Sequence[Any]) -> dict[int, list[Any]]:
    """The values that some conversion could change, by parameter number."""
    found = defaultdict(list)
    for row in rows:
        for number, value in enumerate(row if isinstance(row, list | tuple) else _items(row), 1):
            kind = type(value)
            if kind in _NEVER_CHANGED or (kind is int and abs(value) < _REAL_HOLDS_UP_TO):
                continue
            if isinstance(value, int | float | Decimal | date | Real):
                found[number].append(value)
    return found


def _items(row: Any) -> list[Any]:
    """Reads a row such as a record or a NumPy array by index, as asyncpg does. The driver rejects a malformed row."""
    if isinstance(row, Mapping) or not (hasattr(row, "__len__") and hasattr(row, "__getitem__")):
        return []
    return [row[index] for index in range(len(row))]


def _types(prepared: Any) -> dict[int, str]:
    return {number: kind.name for number, kind in enumerate(prepared.get_parameters(), 1)}


def _changed(types: dict[int, str], values: dict[int, list[Any]], zone: str) -> list[int]:
    """The numbers of the parameters that have a value which their type would change."""
    return [
        number
        for number, kind in types.items()
        if number in values
        and kind in _CONVERSIONS
        and any(_CONVERSIONS[kind].changes(value, zone) for value in values[number])
    ]


def _exceeds_a_double(value: Any, _zone: str) -> bool:
    return isinstance(value, int | Decimal) and len(Decimal(value).as_tuple().digits) > _DOUBLE_DIGITS


def _is_inexact_float(value: Any, _zone: str) -> bool:
    # Not Decimal(value), which raises if the application traps decimal.FloatOperation.
    return isinstance(value, float) and is_fraction(value) and Fraction(value) != Fraction(repr(float(value)))


def _is_more_than_a_date(value: Any, _zone: str) -> bool:
    return isinstance(value, datetime) and any(
        (value.tzinfo, value.hour, value.minute, value.second, value.microsecond)
    )


def _depends_on_the_zone(value: Any, zone: str) -> bool:
    """Whether a value without a time zone is a different instant for this process than for the database session."""
    # The first and last years stand for infinity, and pandas' NaT has no year.
    if not isinstance(value, date) or not MINYEAR < value.year < MAXYEAR:
        return False
    moment = value if isinstance(value, datetime) else datetime.combine(value, time())
    if moment.tzinfo is not None or (session_zone := _zone_named(zone)) is None:
        return False
    moment = datetime.combine(moment.date(), moment.time())  # a subclass may not support `astimezone`
    return moment.astimezone().utcoffset() != session_zone.utcoffset(moment)


@lru_cache(maxsize=64)
def _zone_named(name: str) -> tzinfo | None:
    """None if Python does not know the zone, as with PostgreSQL's numeric offsets."""
    if name in ("UTC", "Etc/UTC", "GMT"):
        return UTC  # a minimal system has no time zone database
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError):
        return None


_CONVERSIONS: Final = {
    **dict.fromkeys(_INTEGERS, _Conversion(lambda value, _zone: is_fraction(value))),
    # A floating-point column is expected to round, so these two only matter if the type is outdated.
    "float4": _Conversion(lambda _value, _zone: True),
    "float8": _Conversion(_exceeds_a_double),
    "numeric": _Conversion(
        _is_inexact_float,
        "is a float, but PostgreSQL expects numeric there. The driver sends the float's exact binary value, so 19.99 "
        "becomes 19.98999..., and does not equal a stored 19.99. Pass a Decimal instead",
    ),
    "date": _Conversion(
        _is_more_than_a_date,
        "is a datetime, but PostgreSQL expects a date there, so the driver drops the time of day and any time zone. "
        "If you want that, pass a date instead. To keep the time, write CAST(... AS timestamp) around the parameter, "
        "or CAST(... AS timestamptz) if the value has a time zone",
    ),
    "timestamptz": _Conversion(
        _depends_on_the_zone,
        "has no time zone, but PostgreSQL expects timestamptz there. The driver assumes this process's time zone, "
        "which differs from the database session's. Pass a datetime with a time zone",
        cast_shows_intent=False,
    ),
}


@lru_cache(maxsize=1024)
def _warn_once(query: str, number: int, kind: str) -> None:
    conversion = _CONVERSIONS[kind]
    is_cast = re.search(rf"\${number}\s*::|\bCAST\s*\(\s*\${number}\s+AS\b", code_of(query), re.IGNORECASE)
    if conversion.warning and not (is_cast and conversion.cast_shows_intent):
        _log.warning("in %.200r, parameter $%d %s", query, number, conversion.warning)
