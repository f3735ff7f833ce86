"""Recognizes results and refusals of a custom resource manager that may not mean what Outlast takes them to mean.

A correct program can produce each of them, so none of them fails the call.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from inspect import getattr_static
from json import JSONDecodeError
from numbers import Number
from typing import Final

import msgspec

from ..calls.outcomes import Refuse

# Client libraries share no base class for these errors, but they name them alike.
_NOT_SENT: Final = re.compile(
    "(Connect|Connection|Pool|Selection|Lock)Timeout|ConnectorError|NewConnectionError|ConnectionRefused|gaierror"
)
_NO_RESPONSE: Final = re.compile(
    "Timeout|Disconnect|RemoteProtocolError|ReadError|IncompleteRead|ClientPayloadError|ChunkedEncoding"
)
_CONNECTION_FAILED: Final = re.compile("ConnectionError|ConnectionFailure")
"""Only the cause of such an error can show that the request was never sent."""

_UNKNOWN_OUTCOME: Final = (500, 502, 504)
_BAD_REQUEST: Final = (400, 404, 422)
_BAD_VALUE: Final = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)


def lost_response(refusal: Refuse) -> BaseException | None:
    """The error behind a refusal, if the request may have taken effect: a timeout, a lost connection or a 5xx."""
    suspect = None
    for error in _causes(refusal):
        if _is(error, _NOT_SENT):
            return None
        if _is(error, _NO_RESPONSE) or _status_of(error) in _UNKNOWN_OUTCOME:
            return error
        if suspect is None and _is(error, _CONNECTION_FAILED):
            suspect = error
    return suspect


def suggests_bad_payload(error: Exception) -> bool:
    """Whether an exception and all its causes are typical of invalid input, rather than of a service in trouble."""
    return all(map(_is_about_input, (error, *_causes(error))))


def _is_about_input(error: BaseException) -> bool:
    if isinstance(error, Refuse):
        return not error.retryable
    if (status := _status_of(error)) is not None:
        return status in _BAD_REQUEST
    # These two can be a ValueError as well: a proxy's error page that is not JSON, and an expired certificate.
    return isinstance(error, _BAD_VALUE) and not isinstance(error, JSONDecodeError | OSError)


def _status_of(error: BaseException) -> int | None:
    return http_status(error) or http_status(getattr_static(error, "response", None))


def http_status(value: object) -> int | None:
    """The status of an HTTP client's response or exception. Properties are not read, because they can run a query."""
    found = (getattr_static(value, name, None) for name in ("status_code", "status", "http_status", "code"))
    return next((each for each in found if isinstance(each, int) and 100 <= each < 600), None)


def _causes(error: BaseException) -> Iterator[BaseException]:
    """The exceptions that the traceback of `error` would show."""
    seen = set()
    while id(error) not in seen:
        seen.add(id(error))
        cause = error.__cause__ if error.__suppress_context__ else error.__context__
        if cause is None:
            return
        yield (error := cause)


def _is(error: BaseException, names: re.Pattern[str]) -> bool:
    return any(names.search(kind.__name__) for kind in type(error).__mro__)


def looks_like_no_match(found: object) -> bool:
    """Whether a value other than None is what a lookup commonly returns if it finds nothing, such as 0 or {}."""
    if isinstance(found, list | tuple):
        return all(each is None for each in found)
    # The truth of other objects is not tested, because that can run a query.
    return isinstance(found, Number | str | bytes | dict | frozendict | set | frozenset) and not found


def contains_bytes(result: object) -> bool:
    """Whether a result has bytes, which are stored as base64. It must be known to be convertible to JSON."""
    if is_dataclass(result):
        return any(contains_bytes(getattr(result, field.name, None)) for field in fields(result))
    if isinstance(result, msgspec.Struct):
        return contains_bytes(msgspec.structs.astuple(result))
    if callable(model_dump := getattr(type(result), "model_dump", None)):  # a Pydantic model
        return contains_bytes(model_dump(result))
    if isinstance(result, Mapping):
        return any(map(contains_bytes, result.items()))
    if isinstance(result, list | tuple | set | frozenset):
        return any(map(contains_bytes, result))
    return isinstance(result, bytes | bytearray | memoryview)
