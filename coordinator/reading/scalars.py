"""Reads numbers, durations, bytes and enum members as `json_of` writes them, where msgspec or Pydantic would differ."""

import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final

from .json_text import ExactFloat, json_of, json_plain, json_value, whole

_DECIMAL: Final = re.compile(r"-?[0-9]{1,1000}(\.[0-9]{1,1000})?([eE][+-]?[0-9]{1,3})?")
"""The digits and the exponent are bounded, so that the number can be written out in full."""

_WRITTEN_DECIMAL: Final = re.compile(r"-?(0|[1-9][0-9]{0,99})(\.[0-9]{1,100})?")
"""How `json_of` writes a Decimal. A code such as "007" is not one."""

_DURATION: Final = re.compile(r"(-?)([0-9]{2,11}):([0-5][0-9]):([0-5][0-9])(?:\.([0-9]{1,6}))?")


class NotADecimal:
    """Replaces a string such as "NaN", which msgspec would accept, so that msgspec reports the field."""


def _decimal(value: object) -> Any:
    if type(value) in (int, float, ExactFloat, str) and _DECIMAL.fullmatch(text := str(value)):
        return Decimal(text)
    return NotImplemented


def is_not_finite_decimal(value: object) -> bool:
    """Whether `value` is how `json_of` writes a Decimal that is NaN or infinite."""
    return type(value) is str and value.removeprefix("-") in ("NaN", "sNaN", "Infinity")


def _integer(value: object) -> Any:
    number = whole(value)
    return NotImplemented if number is None else number


NUMBERS: Final[Mapping[Any, Callable[[Any], Any]]] = {Decimal: _decimal, int: _integer}
"""Each conversion returns `NotImplemented` for a value that is not such a number."""


def enum_member(members: Iterable[Any], value: Any) -> Any:
    """The member that is written as `value`, or `NotImplemented`."""
    text = json_plain(value)
    return next((member for member in members if json_of(member) == text), NotImplemented)


def translated_scalar(members: tuple[Any, ...], value: Any, *, for_pydantic: bool) -> Any:
    """`value` in the form that the library needs to validate it as one of the types in `members`."""
    if type(value) in (float, ExactFloat):
        if float in members:
            return float(value)
        for kind in (Decimal, int):
            if kind in members and (number := NUMBERS[kind](value)) is not NotImplemented:
                return number
    elif type(value) is str and str not in members:
        if timedelta in members and (found := _DURATION.fullmatch(value)):
            sign, hours, minutes, seconds, fraction = found.groups("")
            duration = timedelta(hours=int(hours), minutes=int(minutes), seconds=int(seconds))
            return (duration + timedelta(microseconds=int(fraction.ljust(6, "0")))) * (-1 if sign else 1)
        if for_pydantic and bytes in members:
            return b64decode(value, validate=True)
        if not for_pydantic and Decimal in members and not _DECIMAL.fullmatch(value):
            return NotADecimal()
    return value


def restored_scalar(members: tuple[Any, ...], value: Any) -> Any:
    """The best available reading of a value that is not valid for any of the types in `members`."""
    if type(value) is str and _WRITTEN_DECIMAL.fullmatch(value):
        # The sender had a Decimal where it declared another number, as drivers return for the SUM of integers.
        number = Decimal(value)
        if int in members and number == int(number):
            return int(number)
        if float in members:
            return json_value(value)
        if int in members:
            return number
    return value
