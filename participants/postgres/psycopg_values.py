"""Converts parameters and results so that asyncpg stores and returns the same values as psycopg.

Only synchronous SQLAlchemy sessions use these conversions. The connection's codecs cannot do the job, because they
would also change the results of `branch.fetch`.
"""

import re
from array import array
from collections.abc import Callable, Mapping, Sequence
from datetime import MAXYEAR, MINYEAR, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from functools import partial
from typing import Any, Final

from ..calls.write_recognition import NOT_CODE

_NUMERICS: Final = ("numeric", "numeric[]")

_FIRST_AND_LAST: Final[Mapping[str, tuple[str, str]]] = {
    "date": ("0001-01-01", "9999-12-31"),
    "timestamp": ("0001-01-01 00:00", "9999-12-31 23:59:59.999999"),
    "timestamptz": ("0001-01-01 00:00+00", "9999-12-31 23:59:59.999999+00"),
}
"""For each type, Python's lowest and highest value. asyncpg sends these as -infinity and infinity."""

_PARAMETER: Final = re.compile(rf"{NOT_CODE.pattern}|(?<![\w$])\$(?P<number>\d+)", NOT_CODE.flags)
"""A parameter, or any text in which a dollar sign does not begin a parameter."""

_REAL_DIGITS: Final = range(6, 10)
"""A `real` preserves every number of six digits, and nine digits identify any `real`."""


def as_psycopg_stores(row: Any, types: Mapping[int, str], zone: tzinfo | None) -> Any:
    """Converts a row of parameters. `zone` is the session's time zone, if Python knows it."""
    if not isinstance(row, list | tuple):
        return row
    return [_parameter(value, types.get(number), zone) for number, value in enumerate(row, 1)]


def _parameter(value: Any, kind: str | None, zone: tzinfo | None) -> Any:
    if kind in _NUMERICS:
        return _each(_decimal, value)
    if kind == "date":
        return _in_zone(value, zone)  # asyncpg would take the day in the value's own time zone
    if kind == "timestamptz":
        return _with_zone(value, zone)  # asyncpg would assume the time zone of this process
    return value


def _in_zone(value: Any, zone: tzinfo | None) -> Any:
    """Converts a `datetime` that has a time zone to `zone`."""
    if zone is None or not isinstance(value, datetime) or value.tzinfo is None:
        return value
    try:
        return value.astimezone(zone)
    except OverflowError:  # Python has no year 10000
        return value


def _with_zone(value: Any, zone: tzinfo | None) -> Any:
    """Interprets a `date` or a naive `datetime` in `zone`."""
    if zone is None or not isinstance(value, date) or getattr(value, "tzinfo", None) is not None:
        return value
    moment = value if isinstance(value, datetime) else datetime.combine(value, time())
    # When the clocks change, PostgreSQL gives a repeated or skipped time the smaller of its two offsets.
    candidates = (moment.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    return min(candidates, key=lambda each: each.utcoffset() or timedelta())


def _decimal(value: Any) -> Any:
    """Keeps a float's first 15 digits, as PostgreSQL does for psycopg.

    asyncpg would send the float's exact binary value. That is 2.67499... for 2.675, which a column rounds to 2.67.
    """
    return Decimal(f"{float(value):.15g}") if isinstance(value, float) else value


def may_send_infinity(rows: Sequence[Any]) -> bool:
    """Whether `rows` have a date in Python's first or last year, such as `date.max`."""
    return any(
        isinstance(value, date) and value.year in (MINYEAR, MAXYEAR)
        for row in rows
        if isinstance(row, list | tuple)
        for value in row
    )


def with_finite_dates(query: str, types: Mapping[int, str]) -> str:
    """Rewrites `query` so that the server turns an infinite parameter back into the value that the caller passed.

    Applications use `date.max` for "no end date". With infinity instead, a query would miss the rows that psycopg has
    written, and psycopg 3 could not read the new rows.
    """

    def finite(match: re.Match[str]) -> str:
        kind = types.get(int(match["number"] or 0))
        if kind is None or kind not in _FIRST_AND_LAST:
            return match[0]
        first, last = _FIRST_AND_LAST[kind]
        value = f"{match[0]}::{kind}"
        return f"(CASE {value} WHEN '-infinity' THEN '{first}' WHEN 'infinity' THEN '{last}' ELSE {value} END)"

    return _PARAMETER.sub(finite, query)


class PsycopgResults:
    """A prepared statement whose rows have the values that psycopg would return.

    Create it right after preparing the statement. asyncpg cannot describe the columns once it has dropped a type from
    its cache.

    zone: returns the session's current time zone, if Python knows it.
    """

    def __init__(self, prepared: Any, zone: Callable[[], tzinfo | None]) -> None:
        self._prepared, self._zone = prepared, zone
        self._kinds = [column.type.name.removesuffix("[]") for column in prepared.get_attributes()]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._prepared, name)

    def get_statusmsg(self) -> str | None:
        """Reports a `MERGE` as an `UPDATE`, because SQLAlchemy does not read a `rowcount` from the former."""
        tag: str | None = self._prepared.get_statusmsg()
        return tag and tag.replace("MERGE", "UPDATE")

    async def fetch(self, *arguments: Any) -> Any:
        """Returns all rows."""
        rows = await self._prepared.fetch(*arguments)
        by_kind: dict[str, Callable[[Any], Any]] = {
            "float4": _shortest_real,
            "numeric": _without_exponent,
            "timestamptz": partial(_in_zone, zone=self._zone()),  # asyncpg always returns UTC
        }
        readers = {index: by_kind[kind] for index, kind in enumerate(self._kinds) if kind in by_kind}
        return [_converted(row, readers) for row in rows] if readers else rows


def _converted(row: Any, readers: Mapping[int, Callable[[Any], Any]]) -> tuple[Any, ...]:
    values = list(row)
    for index, reader in readers.items():
        values[index] = _each(reader, values[index])
    return tuple(values)


def _shortest_real(value: Any) -> Any:
    """Returns 0.7 for the `real` 0.699999988, as PostgreSQL's text format does."""
    if isinstance(value, float):
        for digits in _REAL_DIGITS:
            shortened = float(f"{value:.{digits}g}")
            if array("f", [shortened])[0] == value:
                return shortened
    return value


def _without_exponent(value: Any) -> Any:
    """Returns `Decimal("100000")` for asyncpg's `Decimal("1.0E+5")`, which is equal, but prints differently."""
    return Decimal(f"{value:f}") if isinstance(value, Decimal) else value


def _each(convert: Callable[[Any], Any], value: Any) -> Any:
    """Converts a value, or the items of an array with any number of dimensions."""
    if isinstance(value, list | tuple):
        return [_each(convert, item) for item in value]
    return convert(value)
