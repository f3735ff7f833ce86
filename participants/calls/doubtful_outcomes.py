"""Recognizes results and refusals of a custom resource manager that may not mean what Outlast takes them to mean.

A correct program can produce each of them, so none of them fails the call.
"""

import re
import socket
from collections.abc import Iterator
from typing import Final

from .outcomes import Refuse

# Client libraries share no base class for these errors, but they name them alike.
_NO_RESPONSE: Final = re.compile("Timeout|Disconnect|ConnectionError|ConnectionFailure|RemoteProtocolError|ReadError")
_NOT_SENT: Final = re.compile("(Connect|Connection|Pool|Selection|Lock)Timeout|ConnectorError|NewConnectionError")


def lost_response(refusal: Refuse) -> BaseException | None:
    """The timeout or broken connection that led to a refusal, unless the request is known not to have been sent."""
    causes = list(_causes(refusal))
    if any(isinstance(each, ConnectionRefusedError | socket.gaierror) or _is(each, _NOT_SENT) for each in causes):
        return None
    return next((each for each in causes if _is(each, _NO_RESPONSE)), None)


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
    return isinstance(found, int | str | bytes | dict | set | frozenset) and not found


def contains_bytes(result: object) -> bool:
    """Whether a result has bytes, which are stored as base64. It must be known to be convertible to JSON."""
    if isinstance(result, dict):
        return any(map(contains_bytes, result.items()))
    if isinstance(result, list | tuple | set | frozenset):
        return any(map(contains_bytes, result))
    return isinstance(result, bytes | bytearray | memoryview)
