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
from datetime import MAXYEAR, MINYEAR, UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from numbers import Real
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from ..calls.write_recognition import code_of
from .fractions import is_fraction, is_in_division, reject_integer_division, report_truncation
from .psycopg_values import as_psycopg_stores, may_send_infinity, with_finite_dates

_log = logging.getLogger(__name__)

_NEVER_CHANGED: Final = frozenset({str, bytes, bool, type(None)})
"""Common types that are ruled out first, because a check against an abstract class is slow."""
_REAL_HOLDS_UP_TO: Final = 10**6
"""PostgreSQL keeps six digits when it converts a `real` to `numeric`."""
_INTEGERS: Final = ("int2", "int4", "int8")
_QUERY_SHOWN: Final = 200
_PLAIN_WRITE: Final = re.compile(r"\s*(?:insert|update|delete)\b", re.IGNORECASE)
_FIXED_OFFSET: Final = re.compile(
    r"(?:<[^>]*>|[A-Z]*)(?P<sign>[+-]?)(?P<hours>[01]?\d)(?::(?P<minutes>[0-5]\d))?", re.IGNORECASE
)
"""A POSIX time zone, in which positive offsets are west of Greenwich. `TIME ZONE -8` shows as `<-08>+08`."""


@dataclass(frozen=True, slots=True)
class _Conversion:
    """asyncpg's conversion to one PostgreSQL type.

    changes: whether the conversion changes a value, given the name of the session's time zone.
    warning: what to log about the change, if anything.
    intended_by: matches the type of a cast around the parameter that turns the warning off.
    """

    changes: Callable[[Any, str], bool]
    warning: str = ""
    intended_by: str = ""


class ParameterChecks:
    """Checks the parameters of the statements in one transaction."""

    __slots__ = ("_current_types",)

    def __init__(self) -> None:
        self._current_types: dict[str, dict[int, str]] = {}
        """By statement, so that a loop of writes asks only once. Its table locks keep migrations out."""

    async def check(
        self,
        connection: Any,
        query: str,
        rows: Sequence[Any],
        *,
        expected: dict[int, str] | None = None,
        strict: bool = False,
    ) -> bool:
        """Raises `ValueError` or logs a warning if asyncpg would change a value in one of the rows of parameters.

        Returns True if the statement is outdated. The connection's cached statements have then been dropped.
        expected: the `parameter_types` of the statement that will run, unless that is the connection's cached one.
        strict: raise for every truncated fraction, and not only for factors. Also raise if 4.0 would divide as 4.
        """
        if self._current_types and not _PLAIN_WRITE.match(query):
            self._current_types.clear()  # the statement may alter a table, or change the search path
        values = _values_at_risk(rows)
        if not values:
            return False
        zone = connection.get_settings().TimeZone
        if expected is None:
            expected = parameter_types(await connection._prepare(query, use_cache=True))  # noqa: SLF001
        changed = _changed(expected, values, zone)
        divided = _divided_as_integers(query, expected, values) if strict else []
        if not changed and not divided:
            return False
        # Truncating a fraction does the most damage, so that decision never rests on an earlier answer.
        if query not in self._current_types or divided or not changed.keys().isdisjoint(_INTEGERS):
            # asyncpg never closes a named statement while its cache holds another one with the same text, so a SQL
            # comment makes the text differ. An unnamed statement would replace the application's own unnamed statement.
            self._current_types[query] = parameter_types(await connection.prepare(f"{query}\n-- outlast"))
        current = self._current_types[query]
        if current != expected:
            await connection.reload_schema_state()
            changed = _changed(current, values, zone)
        for kind, numbers in changed.items():
            _report(query, kind, numbers, values, strict=strict)
        if strict and (divided := _divided_as_integers(query, current, values)):
            reject_integer_division(divided[0])
        return current != expected

    async def as_psycopg_sends(self, connection: Any, query: str, rows: Sequence[Any]) -> tuple[str, Sequence[Any]]:
        """Returns the query and the rows to send instead. Raises `ValueError` if asyncpg would truncate a fraction."""

        async def converted() -> tuple[str, Sequence[Any]]:
            types = parameter_types(await connection._prepare(query, use_cache=True))  # noqa: SLF001
            zone = session_zone(connection)
            to_send = [as_psycopg_stores(row, types, zone) for row in rows]
            return with_finite_dates(query, types) if may_send_infinity(to_send) else query, to_send

        query_to_send, to_send = await converted()
        is_outdated = await self.check(connection, query, to_send, strict=True)
        return await converted() if is_outdated else (query_to_send, to_send)


def session_zone(connection: Any) -> tzinfo | None:
    """The time zone of the connection's session, or None if Python does not know it."""
    return _zone_named(connection.get_settings().TimeZone)


def parameter_types(prepared: Any) -> dict[int, str]:
    """The type names of a statement's parameters, by number.

    Call this right after preparing the statement. asyncpg raises once it has dropped a type from its cache.
    """
    return {number: kind.name for number, kind in enumerate(prepared.get_parameters(), 1)}


def _values_at_risk(rows: Sequence[Any]) -> dict[int, list[Any]]:
    """The values that some conversion could change, by parameter number."""
    found = defaultdict(list)
    for row in rows:
        for number, value in enumerate(row if isinstance(row, list | tuple) else _items(row), 1):
            kind = type(value)
            if kind in _NEVER_CHANGED or (kind is int and abs(value) < _REAL_HOLDS_UP_TO):
                continue
            if isinstance(value, int | float | Decimal | date | time | Real):
                found[number].append(value)
    return found


def _items(row: Any) -> list[Any]:
    """Reads a row such as a record or a NumPy array by index, as asyncpg does. The driver rejects a malformed row."""
    if isinstance(row, Mapping) or not (hasattr(row, "__len__") and hasattr(row, "__getitem__")):
        return []
    return [row[index] for index in range(len(row))]


def _changed(types: dict[int, str], values: dict[int, list[Any]], zone: str) -> dict[str, list[int]]:
    """For each type, the numbers of the parameters that have a value which the type would change."""
    found = defaultdict(list)
    for number, kind in types.items():
        conversion = _CONVERSIONS.get(kind)
        if conversion is not None and any(conversion.changes(value, zone) for value in values.get(number, ())):
            found[kind].append(number)
    return found


def _divided_as_integers(query: str, types: dict[int, str], values: dict[int, list[Any]]) -> list[int]:
    """The numbers of the integer parameters that are part of a division, and have a float or a Decimal as a value."""
    return [
        number
        for number, found in values.items()
        if types.get(number) in _INTEGERS
        and any(isinstance(value, float | Decimal) for value in found)
        and is_in_division(query, number)
    ]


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
    if moment.tzinfo is not None or (known_zone := _zone_named(zone)) is None:
        return False
    moment = datetime.combine(moment.date(), moment.time())  # a subclass may not support `astimezone`
    return moment.astimezone().utcoffset() != known_zone.utcoffset(moment)


@lru_cache(maxsize=64)
def _zone_named(name: str) -> tzinfo | None:
    """None if Python does not know the zone."""
    if name in ("UTC", "Etc/UTC", "GMT"):
        return UTC  # a minimal system has no time zone database
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError:
        if (fixed := _FIXED_OFFSET.fullmatch(name)) is None:
            return None
        offset = timedelta(hours=int(fixed["hours"]), minutes=int(fixed["minutes"] or 0))
        return timezone(offset if fixed["sign"] == "-" else -offset)


_CONVERSIONS: Final = {
    **dict.fromkeys(_INTEGERS, _Conversion(lambda value, _zone: is_fraction(value))),
    # These three types are expected to change such values, which only matters if the type is outdated.
    "float4": _Conversion(lambda _value, _zone: True),
    "float8": _Conversion(lambda value, _zone: not isinstance(value, float)),
    "time": _Conversion(lambda value, _zone: getattr(value, "tzinfo", None) is not None),
    "numeric": _Conversion(
        _is_inexact_float,
        "is a float, but PostgreSQL expects numeric there. The driver sends the float's exact binary value, such as "
        "19.98999... for 19.99. A column with a scale rounds that value, but a comparison does not. Pass a Decimal "
        "instead",
        intended_by=r"(?:numeric|decimal)\s*\(",
    ),
    "date": _Conversion(
        _is_more_than_a_date,
        "is a datetime, but PostgreSQL expects a date there, so the driver drops the time of day and any time zone. "
        "If you want that, pass a date instead. To keep the time, write CAST(... AS timestamp) around the parameter, "
        "or CAST(... AS timestamptz) if the value has a time zone",
        intended_by=r"date\b",
    ),
    "timestamptz": _Conversion(
        _depends_on_the_zone,
        "has no time zone, but PostgreSQL expects timestamptz there. The driver assumes this process's time zone, "
        "which differs from the database session's. Pass a datetime with a time zone",
    ),
}


def _report(query: str, kind: str, numbers: list[int], values: dict[int, list[Any]], *, strict: bool) -> None:
    if kind in _INTEGERS:
        for number in numbers:
            report_truncation(query, number, values[number], strict=strict)
    elif (conversion := _CONVERSIONS[kind]).warning:
        unintended = set(numbers) - _cast_parameters(query, conversion.intended_by)
        if unintended:
            # A bulk INSERT has a different text for each number of rows, but always begins in the same way.
            _warn_once(query[:_QUERY_SHOWN], min(unintended), conversion.warning)


@lru_cache(maxsize=64)
def _cast_parameters(query: str, to: str) -> set[int]:
    """The numbers of the parameters that are cast to a type which the pattern `to` matches."""
    if not to:
        return set()
    return set(map(int, re.findall(rf"\$(\d+)(?:\)?\s*::|\s+AS\s)\s*{to}", code_of(query), re.IGNORECASE)))


@lru_cache(maxsize=1024)
def _warn_once(query: str, number: int, warning: str) -> None:
    _log.warning("in %r, parameter $%d %s", query, number, warning)
