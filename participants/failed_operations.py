"""Remembers the latest unhandled exception of each branch, so that the server can report it with the answer.

A refusal's stored reason is only `operation_failed`, and a repeated message is answered from that record. The exception
is kept here instead of in the database, because its message may hold secrets. Like the log, this memory belongs to the
whole process: a gid names its cluster, so branches of different servers do not collide.

A compensation's exception is kept separately. A step that is compensated after its refusal reports the refusal last,
and the exception that caused the refusal must still be known then.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from outlast.coordinator.protocol.causes import EXCEPTION_LENGTH, OPERATION_FAILED, one_line, reports

from .manager import BranchId

REMEMBERED_LIMIT: Final = 10_000
"""The number of exceptions that are remembered. Beyond it, the oldest is dropped."""


class ExceptionSummary(NamedTuple):
    """Text only, because an exception would keep its frames and their variables alive."""

    kind: str
    message: str

    def text(self, *, with_message: bool) -> str:
        """The class, and optionally the message, on one line."""
        return one_line(f"{self.kind}: {self.message}" if with_message and self.message else self.kind)


_exceptions: Final[dict[tuple[BranchId, bool], tuple[ExceptionSummary, str]]] = {}
"""Each exception and the reason that it has caused, by branch and by whether the exception is from a compensation."""
_compensating: Final[set[BranchId]] = set()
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


@contextmanager
def compensating(key: BranchId) -> Iterator[None]:
    """Attributes the step's exceptions in this block to its compensation."""
    _compensating.add(key)
    try:
        yield
    finally:
        _compensating.discard(key)


def is_compensating(key: BranchId) -> bool:
    """Whether the step's compensation is running."""
    return key in _compensating


def remember(key: BranchId, error: BaseException, reason: str = OPERATION_FAILED) -> None:
    """Records `error` as the branch's latest exception. `reason` is what the participant reports for it."""
    entry, summary = (key, is_compensating(key)), summarize(error)
    with _lock:
        _exceptions.pop(entry, None)
        _exceptions[entry] = summary, reason
        if len(_exceptions) > REMEMBERED_LIMIT:
            del _exceptions[next(iter(_exceptions))]


def forget(key: BranchId) -> None:
    """Drops the exception of an earlier attempt, so that it is not reported with the failure of the next one."""
    with _lock:
        _exceptions.pop((key, is_compensating(key)), None)


def described(
    key: BranchId, *, with_message: bool, of_compensation: bool = False, reason: str | None = None
) -> str | None:
    """Returns the class of the branch's latest exception, and optionally its message. None if there is none.

    reason: if given, an exception that has caused a different reason does not count.
    """
    with _lock:
        found = _exceptions.get((key, of_compensation))
    if found is None:
        return None
    summary, caused = found
    return summary.text(with_message=with_message) if reason is None or reports(reason, caused) else None
