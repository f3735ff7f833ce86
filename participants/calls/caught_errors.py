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
from .write_recognition import code_of

_NOWAIT: Final = re.compile(r"\bNOWAIT\b|\bWAIT\s+\d", re.IGNORECASE)
_OWN_TIMEOUT: Final = re.compile(
    r"(?:\bSET\s+(?:LOCAL\s+|SESSION\s+)?|\bset_config\s*\(\s*')(lock|statement)_timeout\b", re.IGNORECASE
)


class WatchedStatement:
    """A context manager around one statement of `branch`.

    arguments: the statement's parameters, or None while the statement is only being prepared.
    classify: returns "lock" or "statement" for those timeouts, "conflict" for an error such as a deadlock, and None for
        an error that a retry would not cure.
    """

    __slots__ = ("_arguments", "_branch", "_classify", "_sql")

    def __init__(
        self, branch: object, sql: str, arguments: object, classify: Callable[[BaseException], str | None]
    ) -> None:
        self._branch, self._sql, self._arguments, self._classify = branch, sql, arguments, classify

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, _kind: type[BaseException] | None, error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        call, sql = call_of(self._branch), self._sql
        if call is None:
            return
        if "_timeout" in sql or "_TIMEOUT" in sql:
            call.own_timeouts.update(map(str.lower, _OWN_TIMEOUT.findall(sql)))
        if error is not None:
            kind = self._classify(error)
            if kind is not None and kind not in call.own_timeouts and not _NOWAIT.search(code_of(sql)):
                call.caught_errors[sql, repr(self._arguments)] = str(error).partition("\n")[0]
        # After a failure to prepare the statement, nothing shows whether a later run is a retry or is for another row.
        elif call.caught_errors and self._arguments is not None:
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
