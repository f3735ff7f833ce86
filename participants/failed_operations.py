"""Remembers the latest unhandled exception of each branch, so that the server can report it with the answer.

A refusal's stored reason is only `operation_failed`, and a repeated message is answered from that record. The exception
is kept here instead of in the database, because its message may hold secrets. Like the log, this memory belongs to the
whole process: a gid names its cluster, so branches of different servers do not collide.
"""

import threading
from typing import Final, NamedTuple

from outlast.coordinator.protocol.causes import EXCEPTION_LENGTH, one_line

from .manager import BranchId

REMEMBERED_LIMIT: Final = 10_000
"""The number of branches whose exception is remembered. Beyond it, the oldest is dropped."""


class ExceptionSummary(NamedTuple):
    """Text only, because an exception would keep its frames and their variables alive."""

    kind: str
    message: str

    def text(self, *, with_message: bool) -> str:
        """The class, and optionally the message, on one line."""
        return one_line(f"{self.kind}: {self.message}" if with_message and self.message else self.kind)


_exceptions: Final[dict[BranchId, ExceptionSummary]] = {}
_lock: Final = threading.Lock()
"""SQLite's operations run in other threads than the server."""


def summarize(error: BaseException) -> ExceptionSummary:
    """Returns the exception's class name and message."""
    kind = type(error)
    name = kind.__qualname__.rpartition("<locals>.")[2]
    if kind.__module__ not in ("builtins", "__main__"):
        name = f"{kind.__module__}.{name}"  # many libraries have a class named Error
    try:
        message = str(error)[:EXCEPTION_LENGTH]
    except Exception as failure:  # noqa: BLE001  # the application's own __str__ must not fail the whole batch
        message = f"(its __str__ raised {type(failure).__name__})"
    return ExceptionSummary(name, message)


def remember(key: BranchId, error: BaseException) -> None:
    """Records `error` as the branch's latest exception."""
    summary = summarize(error)
    with _lock:
        _exceptions.pop(key, None)
        _exceptions[key] = summary
        if len(_exceptions) > REMEMBERED_LIMIT:
            del _exceptions[next(iter(_exceptions))]


def described(key: BranchId, *, with_message: bool) -> str | None:
    """Returns the class of the branch's latest exception, and optionally its message. None if there is none."""
    with _lock:
        found = _exceptions.get(key)
    return None if found is None else found.text(with_message=with_message)
