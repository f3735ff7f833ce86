"""Notices statements that asyncpg has rejected because another task or thread was using the branch's connection.

The database never sees such a statement, so its transaction stays valid, and could commit without that work. Only the
driver knows whether two uses really overlap: a session queues its own statements, and a statement waits for one that is
being cancelled.

A function may catch the error and retry, so the call fails only at its end, if a rejected statement or block was never
repeated. A repetition looks much like the next item of a loop that skips errors, so it causes an alarm. So does a
rejected query, which may have been an optional prefetch.
"""

import asyncio
import threading
from collections.abc import Callable, Hashable
from types import FrameType, TracebackType
from typing import Final
from weakref import WeakSet

from .running import Retry, RunningCall, current_call
from .unwinding import with_causes
from .write_recognition import may_write

_REJECTION: Final = "cannot perform operation: another operation is"
"""The beginning of the message of asyncpg's `InterfaceError`."""

_ADVICE: Final = (
    "a branch has one connection, so run its statements, sessions and savepoints one after the other, or under a lock"
)
_NOT_REPEATED: Final = f"used its branch while another statement was running: {_ADVICE}"
_REPEATED: Final = (
    "may have lost work, because it used its branch while another statement was running, and caught the error. Only a"
    f" retry of the same work makes up for that: {_ADVICE}"
)


class Attempt:
    """A context manager around a statement, or around the beginning of a block.

    identify: returns a value that is equal for a retry. It is only called once the driver has rejected something.
    query: the statement's SQL, if a rejection is to cause only an alarm when that SQL cannot write.
    """

    __slots__ = ("_call", "_earlier", "_identify", "_query")

    def __init__(self, call: RunningCall | None, identify: Callable[[], Hashable], query: str | None = None) -> None:
        self._call, self._identify, self._query = call, identify, query
        self._earlier: list[object] = []

    def __enter__(self) -> None:
        if self._call is not None and self._call.rejected:
            identity, worker = self._identify(), _worker(self._call)
            self._earlier = [
                token
                for token, retry in self._call.rejected.copy().items()
                if retry is not None and retry.identity == identity and worker not in retry.bystanders
            ]

    def __exit__(
        self, _kind: type[BaseException] | None, error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        if (call := self._call) is None:
            return
        if error is not None:
            if (token := _token_of(error)) is not None:
                is_optional = self._query is not None and not may_write(self._query)
                call.rejected[token] = Retry(self._identify(), _bystanders(call), is_optional)
            return
        for token in self._earlier:
            if call.rejected.pop(token, None) is not None:
                call.has_repeated = True


def entry_from(frame: FrameType) -> Hashable:
    """Identifies a block by its `with` statement and by its function's arguments, such as the key of a row.

    Only numbers and strings count, because a retry may build other objects again.
    """
    code, variables = frame.f_code, frame.f_locals
    arguments = map(variables.get, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    return code, frame.f_lineno, *(each for each in arguments if type(each) in (int, str))


def note_rejection(call: RunningCall | None, error: BaseException | None) -> None:
    """Records `error` if it is a driver's rejection. No retry makes up for it, unless an `Attempt` sees it too."""
    if call is not None and (token := _token_of(error)) is not None:
        call.rejected.setdefault(token, None)


def is_caused_by_overlap(call: RunningCall, error: BaseException) -> bool:
    """Whether a rejection on the branch's connection, and not on one of the application's own, is behind `error`."""
    return bool(call.rejected) and any(_token_of(each) in call.rejected for each in with_causes(error))


def fail_for_overlap(call: RunningCall) -> None:
    """Records the mistake."""
    call.fail("concurrent_statements", _NOT_REPEATED)


def report_overlaps(call: RunningCall) -> None:
    """Fails a call that has returned without the rejected work, or whose retries may have undone other work."""
    if not (call.rejected or call.has_repeated):
        return
    if call.history.losses or any(retry is None or not retry.is_optional for retry in call.rejected.values()):
        fail_for_overlap(call)
    else:
        call.log_alarm(_REPEATED, is_loss=True)  # not `alarm`, which would also fail the rehearsal of a correct program


def _worker(call: RunningCall) -> object:
    """The running task or thread, or None for the function's own, which may repeat the work of any other."""
    if (task := _current_task()) is not None:
        return None if task is call.task else task
    return None if current_call.get() is call else threading.current_thread()


def _bystanders(call: RunningCall) -> WeakSet[object]:
    others: WeakSet[object] = WeakSet(threading.enumerate() if _current_task() is None else asyncio.all_tasks())
    if (worker := _worker(call)) is not None:
        others.discard(worker)
    return others


def _current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # a thread without an event loop
        return None


def _token_of(error: BaseException | None) -> object | None:
    """Stands for the rejection that `error` is or wraps. The exception itself would keep its frames alive."""
    while error is not None:
        package = type(error).__module__.partition(".")[0]
        if (package, type(error).__name__) == ("asyncpg", "InterfaceError") and str(error).startswith(_REJECTION):
            token: object = vars(error).setdefault("_outlast_token", object())
            return token
        error = error.__cause__ if package == "sqlalchemy" else None
    return None
