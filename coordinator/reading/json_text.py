"""Parses and encodes JSON without rounding any number.

Numbers become ordinary ints and floats. A number with more digits than a float can hold, such as 12345678901234567.89,
becomes an `ExactFloat`, which is a float that also keeps its original text. The encoders in this module write all those
digits back, whereas `json.dumps` would round them.
"""

import json
import re
import sys
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from enum import Enum
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from math import inf
from operator import itemgetter
from typing import Any, Final, NoReturn, Self
from uuid import UUID

import msgspec

from .table_models import load_expired
from .web_forms import warn_of_django_form, warn_of_repeated_fields


class Malformed(ValueError):
    """Bytes or a value are malformed. The message says what is wrong."""


class GivenTwice(Malformed):
    """An object has two fields of the same name."""


# ------------------------------------------------------------------------------------------------ numbers


class ExactFloat(float):
    """A float that keeps the original text of a JSON number with more digits than a float can hold.

    `str()` returns the number as it was sent, so `Decimal(str(number))` is exact. Arithmetic returns ordinary floats.
    """

    __slots__ = ("text",)
    text: str

    def __new__(cls, text: str) -> Self:
        """The number that `text` spells. Raises `ValueError`."""
        number = super().__new__(cls, text)
        number.text = text
        return number

    def __str__(self) -> str:
        return self.text

    def __getnewargs__(self) -> tuple[Any]:  # for copy and pickle
        return (self.text,)


_SURE_LENGTH: Final = 16
"""A number of this length has at most 15 digits besides its point or exponent, so a float holds it exactly."""
_SURE_LEAST: Final = 1e-300
"""Smaller numbers are an exception, because floats have fewer digits for them."""
_MOST_DIGITS: Final = 17
"""The most digits that Python writes of a float."""
_LONG: Final = 21
"""The digits of a text are counted only if it is longer than this."""


def _number(text: str) -> float:
    """The number in a text with a point or an exponent. There may be tens of thousands, so cheap checks come first."""
    number = float(text)
    if len(text) <= _SURE_LENGTH and (_SURE_LEAST < abs(number) < inf or text in ("0.0", "0.00")):
        return number
    if not (len(text) > _LONG and _has_more_digits(text)) and _is_held(number, text):
        return number
    exact = float.__new__(ExactFloat, number)
    exact.text = text
    return exact


def _has_more_digits(text: str) -> bool:
    """Whether the text certainly has more digits than a float."""
    return text[-1] != "0" and len(text.lstrip("-0.")) > _MOST_DIGITS + 1 and "e" not in text and "E" not in text


def _is_held(number: float, text: str) -> bool:
    """Whether `number`, as Python writes it, is the number that `text` spells."""
    shown = repr(number)
    if shown == text:
        return True
    try:
        return Decimal(shown) == Decimal(text)
    except InvalidOperation:  # the exponent is too large
        return False


def whole(value: object) -> int | None:
    """The exact integer value of a JSON number, whether written 2, 2.0 or 2e0, or None if it is not an integer."""
    if type(value) is int:
        return value
    if not isinstance(value, float) or not -inf < value < inf:
        return None
    exact = Decimal(str(value))
    number = int(exact)
    return number if number == exact else None


# ------------------------------------------------------------------------------------------------ reading

_DECODER: Final = msgspec.json.Decoder(float_hook=_number)
_DECODER_OF_SHORT_NUMBERS: Final = msgspec.json.Decoder()

_MANY: Final = 1_000
"""Texts above this size are scanned for long numbers first. If there are none, the faster decoder is used.
"""
_DIGITS_AS_ZEROS: Final = bytes.maketrans(b"123456789.E", b"0000000000e")
_LONG_ONES: Final = (b"0" * (_SURE_LENGTH + 1), b"0" * _SURE_LENGTH + b"e", b"0e-")
"""What a long number contains. Without a point it may have the 16 digits of an integer."""


def _decoded(text: bytes | str) -> Any:
    if len(text) > _DEEPEST:
        _must_be_within_reach(text)
    if len(text) > _MANY and isinstance(text, bytes):
        zeros = text.translate(_DIGITS_AS_ZEROS)
        if not any(each in zeros for each in _LONG_ONES):
            return _DECODER_OF_SHORT_NUMBERS.decode(text)
    return _DECODER.decode(text)


def _must_be_within_reach(text: bytes | str) -> None:
    """Raise `RecursionError` at a fixed depth, because the parsers' own limits differ between Python versions."""
    if nested_too_deeply(text if isinstance(text, bytes) else text.encode("utf-8", "surrogatepass"), _DEEPEST):
        raise RecursionError


def json_value(text: bytes | str) -> Any:
    """The value of a JSON text in UTF-8, -16 or -32. Raises `Malformed`; NaN and Infinity are not JSON."""
    try:
        return _decoded(text)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return _read_slowly(text)


def json_request(text: bytes) -> Any:
    """Like `json_value`, but raises `GivenTwice` for a duplicate field, which most parsers would silently drop."""
    try:
        value = _decoded(text)
        # Every field has a colon, so a dropped duplicate lowers the count, unless an escaped colon makes up for it.
        if _PLAIN_ENCODER.encode(value).count(b":") == text.count(b":") and not _has_escaped_colon(text):
            return value
    except msgspec.MsgspecError, ValueError, RecursionError:
        pass
    return _read_slowly(text, _each_once)


_BACKSLASH: Final = ord("\\")


def _has_escaped_colon(text: bytes) -> bool:
    return _BACKSLASH in text and (b"\\u003a" in text or b"\\u003A" in text)


def _each_once(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise GivenTwice(f"the field {name[:100]!r} is given twice")
        fields[name] = value
    return fields


def _read_slowly(
    text: bytes | str,
    fields: Callable[[list[tuple[str, Any]]], dict[str, Any]] | None = None,
) -> Any:
    """The slow path, which also accepts lone surrogates and other encodings, and gives better error messages."""
    try:
        _must_be_within_reach(text)
        return json.loads(text, parse_constant=_refuse_constant, parse_float=_number, object_pairs_hook=fields)
    except RecursionError as error:
        raise Malformed("nested too deeply") from error
    except Malformed:
        raise
    except ValueError as error:
        raise Malformed(str(error)) from error


def _refuse_constant(name: str) -> None:
    raise Malformed(f"{name} is not JSON")


# ------------------------------------------------------------------------------------------------ writing


def _as_sent(value: object) -> msgspec.Raw:
    if type(value) is not ExactFloat:
        raise TypeError(f"{type(value).__name__} is not JSON serializable")
    if not -inf < value < inf:
        # Most readers would read it as Infinity, which JSON cannot express.
        raise Malformed(f"the number {value!s:.60} is too large for a float")
    return msgspec.Raw(value.text.encode())


def _in_one_form(value: object) -> msgspec.Raw:
    """Encode the number without the trailing zeros that some encoders add."""
    text = bytes(_as_sent(value))
    return msgspec.Raw(text.rstrip(b"0") if b"e" not in text and b"E" not in text else text)


def _in_one_valid_form(value: object) -> msgspec.Raw:
    text = bytes(_in_one_form(value))
    return msgspec.Raw(text + b"0" if text.endswith(b".") else text)


_PLAIN_ENCODER: Final = msgspec.json.Encoder(enc_hook=_as_sent)
_SORTING_ENCODER: Final = msgspec.json.Encoder(enc_hook=_in_one_valid_form, order="deterministic")
_HASHING_ENCODER: Final = msgspec.json.Encoder(enc_hook=_in_one_form, order="deterministic")
_BEYOND_ASCII: Final = re.compile("[^\x00-\x7f](?:[^\x00-\x1f]*[^\x00-\x7f])?")
"""Matches from the first to the last non-ASCII character of a line, because a text may contain a million of them."""


def json_plain(value: object) -> bytes:
    """Compact JSON text in UTF-8, for values that `json_value` can return.

    For other values the result is undefined: NaN would become null, and bytes a text. Raises `Malformed` for a number
    that is infinite as a float.
    """
    return _encoded(value, _PLAIN_ENCODER)


def json_sorted(value: object) -> bytes:
    """Canonical JSON: equal values give equal text, with sorted fields and normalized numbers."""
    return _encoded(value, _SORTING_ENCODER)


def text_to_hash(value: object) -> bytes:
    """Like `json_sorted`, but a long number may end in a point. That is not JSON, but stored hashes depend on it."""
    return _encoded(value, _HASHING_ENCODER)


def _encoded(value: object, encoder: msgspec.json.Encoder) -> bytes:
    try:
        return encoder.encode(value)
    except UnicodeEncodeError:
        # A lone surrogate cannot be encoded in UTF-8, but its escape can.
        return _written_slowly(value, encoder).encode(errors="backslashreplace")


def _written_slowly(value: object, encoder: msgspec.json.Encoder) -> str:
    if isinstance(value, str):
        return _quoted(value)
    if isinstance(value, list):
        return f"[{','.join([_written_slowly(each, encoder) for each in value])}]"
    if isinstance(value, dict):
        fields = sorted(value.items(), key=_first) if encoder is not _PLAIN_ENCODER else value.items()
        return f"{{{','.join([f'{_quoted(name)}:{_written_slowly(each, encoder)}' for name, each in fields])}}}"
    return encoder.encode(value).decode()


_first: Final = itemgetter(0)


_quoted: Final = json.JSONEncoder(ensure_ascii=False).encode


def json_answer(value: Mapping[str, Any]) -> bytes:
    """`json_plain` in ASCII, because some other characters control terminals and some clients assume Latin-1."""
    return in_ascii(json_plain(value))


def in_ascii(text: bytes) -> bytes:
    """Escape the non-ASCII characters in JSON text."""
    return text if text.isascii() else _BEYOND_ASCII.sub(_escaped, text.decode()).encode()


def _escaped(found: re.Match[str]) -> str:
    # `dumps` also escapes the quotes and backslashes that belong to the JSON text, so undo that.
    return json.dumps(found[0])[1:-1].replace('\\"', '"').replace("\\\\", "\\")


def json_bytes(value: object) -> bytes:
    """Compact JSON text in ASCII, for any value. Raises `TypeError` or `ValueError` for what JSON lacks."""
    return in_ascii(json_plain(_checked(value, _refuse)))


def json_utf8(value: object) -> bytes:
    """Like `json_bytes`, but in UTF-8."""
    return json_plain(_checked(value, _refuse))


def json_of(value: object) -> bytes:
    """Like `json_utf8`, but converts common Python types that JSON lacks.

    Decimals become strings with all their digits. UUIDs and network addresses become strings, dates and times ISO 8601,
    durations hours:minutes:seconds, and bytes base64. Rows with named columns, dataclasses, Pydantic models and msgspec
    structs become objects, an `Enum` member becomes its value, and a set becomes a sorted list. Anything else raises
    `TypeError` or `ValueError`, which names the field.
    """
    return json_plain(plain_copy(value))


def plain_copy(value: object) -> Any:
    """A deep copy of `value` in JSON's own types, converted as by `json_of`."""
    return _checked(value, _text_of)


def json_shown(value: object) -> str:
    """Format a value as readable JSON on a single line."""
    return msgspec.json.format(json_utf8(value), indent=0).decode()


_AS_THEY_ARE: Final = frozenset({str, int, bool, type(None), ExactFloat})


def _checked(value: Any, convert: Callable[[Any], Any]) -> Any:
    """The value in plain types, as `json_plain` needs it; `convert` is called for all others."""
    try:
        return _plain(value, convert)
    except RecursionError as error:
        raise Malformed("nested too deeply") from error
    except (TypeError, ValueError) as error:
        where = _place_of_fault(value, convert).removeprefix(".")
        if not where:
            raise
        kind = TypeError if isinstance(error, TypeError) else Malformed
        raise kind(f"{error}, at {where}") from error


def _place_of_fault(value: Any, convert: Callable[[Any], Any]) -> str:
    """The path to the first part of `value` that `_plain` rejects, such as `.lines[0].price`."""
    try:
        while not isinstance(value, dict | list | tuple):
            value = convert(value)
    except TypeError, ValueError:
        return ""
    for name, part in value.items() if isinstance(value, dict) else enumerate(value):
        try:
            _plain(part, convert)
        except TypeError, ValueError:
            return (f".{name}" if isinstance(value, dict) else f"[{name}]") + _place_of_fault(part, convert)
    return ""


def _plain(value: Any, convert: Callable[[Any], Any]) -> Any:
    kind = type(value)
    if kind in _AS_THEY_ARE or (kind is float and -inf < value < inf):
        return value
    if kind is dict:
        plain = {
            name if type(name) is str else _name(name, convert): each
            if type(each) in _AS_THEY_ARE
            else _plain(each, convert)
            for name, each in value.items()
        }
        if len(plain) != len(value):
            raise Malformed('two keys of a dictionary are the same in JSON, for example 1 and "1"')
        return plain
    if kind is list:
        return [each if type(each) in _AS_THEY_ARE else _plain(each, convert) for each in value]
    return _plain_of_odd(value, convert)


def _plain_of_odd(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert rarer types: an enumeration, a tuple, or what `convert` accepts."""
    match value:
        case str():
            return str.__str__(value)
        case int():
            return int(value)
        case float():
            if not -inf < value < inf:
                raise Malformed(f"{value} is not JSON serializable")
            return float(value)
        case list() | tuple():
            return [_plain(each, convert) for each in value]
        case dict():
            # As in `json.dumps`. `dict(value)` would expose the lists in which Django's `QueryDict` stores its values.
            return _plain(_fields_of(value), convert)
        case _:
            return _plain(convert(value), convert)


def _name(name: object, convert: Callable[[Any], Any]) -> str:
    """The name of a field, for the key of a dictionary."""
    plain = _plain(name, convert)
    if isinstance(plain, dict | list):
        raise TypeError(f"{type(name).__name__} cannot be a key in a JSON object")
    return plain if isinstance(plain, str) else json_plain(plain).decode()


def _refuse(value: object) -> NoReturn:
    kind = type(value)
    if kind.__module__ == "numpy":
        # `tolist` would turn a time with nanoseconds into an integer.
        is_time = getattr(getattr(value, "dtype", None), "kind", None) in ("M", "m")
        remedy = ".astype(str).tolist()" if is_time else ".tolist()"
        raise TypeError(f"numpy.{kind.__name__} is not JSON serializable (convert it with {remedy})")
    raise TypeError(f"{kind.__name__} is not JSON serializable")


class Encodable:
    """The base class of Outlast's own objects that can appear in a payload."""

    __slots__ = ()

    def __json_value__(self) -> Any:
        """The value that `json_of` writes in place of this object."""
        raise NotImplementedError


ADDRESS_TYPES: Final = (IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network)
_CONVERTED_HERE: Final = (Decimal, datetime, date, time, timedelta, ExactFloat)
"""The types that msgspec would write differently from `json_of`."""


def _text_of(value: Any) -> Any:
    match value:
        case Decimal():
            return _decimal_text(value)
        case datetime() if value != value:  # pandas' NaT
            raise Malformed(f"{value} is not a date")
        case datetime() | date() | time():
            return value.isoformat()
        case timedelta():
            return _duration_text(value)
        case bytes() | bytearray() | memoryview():
            return b64encode(value).decode()
        case UUID():
            return str(value)
        case _ if isinstance(value, ADDRESS_TYPES):
            return str(value)
        case Enum():
            return value.value
        case set() | frozenset():
            # Sorted, so that a retried request has the same body.
            return sorted((_plain(each, _text_of) for each in value), key=json_sorted)
        case type():
            pass
        case Encodable():
            return value.__json_value__()
        case msgspec.Struct():
            return msgspec.to_builtins(value, builtin_types=_CONVERTED_HERE, enc_hook=_text_of, order="deterministic")
        case _ if callable(getattr(value, "items", None)):
            return _fields_of(value)
        case _ if isinstance(getattr(value, "_mapping", None), Mapping):  # a row of SQLAlchemy
            return dict(value._mapping)  # noqa: SLF001  # public, despite its name
        case _ if is_dataclass(value):
            return {field.name: getattr(value, field.name) for field in fields(value)}
        case _ if callable(getattr(value, "model_dump", None)):  # of Pydantic
            load_expired(value)
            return value.model_dump()
        case _ if callable(getattr(value, "unicode_string", None)):  # a URL of Pydantic
            return str(value)
    _refuse(value)


def _fields_of(mapping: Any) -> dict[Any, Any]:
    """The items of any mapping as a plain dictionary. Reports values that are lost because a key is repeated."""
    _require_unique_labels(mapping)
    items = dict(mapping.items())
    warn_of_repeated_fields(mapping, items)
    warn_of_django_form(mapping)
    return items


def _require_unique_labels(value: object) -> None:
    """A pandas Series or DataFrame may repeat a label, of which a JSON object would keep only the last."""
    pandas = sys.modules.get("pandas")
    if isinstance(value, (getattr(pandas, "Series", ()), getattr(pandas, "DataFrame", ()))):
        table: Any = value
        if not all(labels.is_unique for labels in table.axes):
            raise Malformed(
                f"the {type(value).__name__} has duplicate index or column labels, so JSON would lose some of its "
                "values (call reset_index(), or rename the columns)"
            )


def _decimal_text(value: Decimal) -> str:
    """The decimal as databases write it: without an exponent, unless the text would be endless."""
    return f"{value:f}" if value.is_finite() and abs(value.adjusted()) < _LONGEST_DECIMAL else str(value)


_LONGEST_DECIMAL: Final = 1_000


def _duration_text(value: timedelta) -> str:
    """The duration as MariaDB writes a TIME, which may have more than 24 hours, and as both databases read it."""
    microseconds = abs(value) // timedelta(microseconds=1)
    seconds, fraction = divmod(microseconds, 1_000_000)
    minutes, hours = seconds // 60 % 60, seconds // 3600
    sign, rest = "-" if value < timedelta() else "", f".{fraction:06d}" if fraction else ""
    return f"{sign}{hours:02d}:{minutes:02d}:{seconds % 60:02d}{rest}"


# ------------------------------------------------------------------------------------------------ nesting

MAX_NESTING: Final = 100
"""The maximum nesting depth of a payload or result. Parsers in every language must accept it; some stop at 128."""

_DEEPEST: Final = 920
"""The maximum nesting depth of any JSON text that is parsed."""

_NEITHER_QUOTES_NOR_BRACKETS: Final = bytes(set(range(256)) - set(b'"[]{}'))


def nested_too_deeply(text: bytes, most: int = MAX_NESTING) -> bool:
    """Whether JSON text is nested deeper than `most`."""
    if len(text) <= most or text.count(b"[") + text.count(b"{") <= most:
        return False  # the common case, and cheap to check
    if b"\\" in text:
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    depth = 0
    # Brackets between quotes are text, and do not count.
    for bracket in b"".join(text.translate(None, _NEITHER_QUOTES_NOR_BRACKETS).split(b'"')[::2]):
        depth += 1 if bracket in b"[{" else -1
        if depth > most:
            return True
    return False
