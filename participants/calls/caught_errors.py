"""Notices a function that catches a lock timeout or a similar error, and then returns without that statement's work.

Such an error occurs only under contention, so tests do not reveal that an `except Exception` around a refund catches
it. The function then reports success, and is never retried. This causes only an alarm, because the work may have been
optional.
"""

import re
from collections.abc import Callable
from types import TracebackType
from typing import Final

from .running import RunningCall, call_of

_NOWAIT: Final = re.compile(r"\bNOWAIT\b|\bWAIT\s+\d", re.IGNORECASE)
_SETS_A_TIMEOUT: Final = re.compile(
    r"(?:lock|lock_wait|statement)_timeout|max_(?:statement|execution)_time", re.IGNORECASE
)


class WatchedStatement:
    """A context manager around one statement of `branch`.

    arguments: the statement's parameters, or None while the statement is only being prepared.
    is_contention: whether an error of the driver means that the statement may succeed later.
    """

    __slots__ = ("_arguments", "_branch", "_is_contention", "_sql")

    def __init__(
        self, branch: object, sql: str, arguments: object, is_contention: Callable[[BaseException], bool]
    ) -> None:
        self._branch, self._sql, self._arguments, self._is_contention = branch, sql, arguments, is_contention

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, _kind: type[BaseException] | None, error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        call, sql = call_of(self._branch), self._sql
        if call is None:
            return
        if error is not None:
            if not call.sets_timeouts and self._is_contention(error) and not _NOWAIT.search(sql):
                call.caught_errors[sql, repr(self._arguments)] = str(error).partition("\n")[0]
        elif ("_time" in sql or "_TIME" in sql) and _SETS_A_TIMEOUT.search(sql):
            call.sets_timeouts = True
        elif call.caught_errors:  # the function may have retried the statement
            call.caught_errors.pop((sql, repr(None)), None)
            call.caught_errors.pop((sql, repr(self._arguments)), None)


def report_caught_errors(call: RunningCall) -> None:
    """Raises an alarm if the function, which has returned, never completed a statement that met contention."""
    if call.caught_errors:
        error = next(iter(call.caught_errors.values()))
        what = (
            f"caught a temporary database error ({error:.200}) and returned normally, so the failed statement's work "
            "is missing and will not be retried. Let the exception propagate. If the work is optional, lock its rows "
            "with NOWAIT or SKIP LOCKED"
        )
        call.alarm(what, is_loss=True, fails_rehearsal=False)
