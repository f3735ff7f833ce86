"""Detects a typed call that stands alone as a statement, such as `credit.call(account="ann", cents=450)`.

The statement reads as if it ran the operation, but it only builds a branch. The rest of the transaction would commit
without that work.
"""

import logging
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from types import FrameType
from typing import Final

from .ignored_results import discarding_offset, receiving_frame, when_discarded

_log = logging.getLogger(__name__)

_TO_VALIDATE: Final = "If you only want to validate the arguments, assign the request to a variable"

_latest_watch: Final[ContextVar[object]] = ContextVar("outlast_latest_typed_call")
"""Keeps the watch on the latest call alive. A statement discards its result before the next call is built."""

_block: Final[ContextVar[DiscardedCalls | None]] = ContextVar("outlast_discarded_calls", default=None)


class DiscardedCalls:
    """Records the typed calls that the code in an application-managed transaction's block discards."""

    def __init__(self) -> None:
        self._first: str | None = None
        self._outer: DiscardedCalls | None = None
        self._is_over = False

    def start(self) -> None:
        """Watches the running thread or task, and the tasks that it creates."""
        self._outer = _open_block()
        _block.set(self)

    def stop(self) -> None:
        """Leaves the context variable as it is, because a block may exit in another context."""
        self._is_over = True

    def note(self, problem: str) -> None:
        """Records a discarded call."""
        self._first = self._first or problem

    def mistake(self) -> RuntimeError | None:
        """The error for the first discarded call, if any."""
        if self._first is None:
            return None
        return RuntimeError(
            f"{self._first}. The transaction is aborted. In a client.transaction() block, run the SQL on an enlisted "
            "connection instead. To run operations, pass all their calls to client.submit([...]). " + _TO_VALIDATE
        )

    def innermost_open(self) -> DiscardedCalls | None:
        """This block, or else the nearest enclosing block that has not exited."""
        return self if not self._is_over else self._outer and self._outer.innermost_open()


def _open_block() -> DiscardedCalls | None:
    block = _block.get()
    return None if block is None else block.innermost_open()


def watch_call(request: object, operation: str, caller: FrameType, report: Callable[[], object] | None = None) -> None:
    """Reports `request`, which `caller` is building, if it is discarded at once. report: replaces the usual report."""
    caller = receiving_frame(caller)
    if (offset := discarding_offset(caller)) is not None:
        report = report or partial(_report, operation, f"{caller.f_code.co_filename}:{caller.f_lineno}")
        _latest_watch.set(when_discarded(request, caller.f_code, offset, report))


def _report(operation: str, site: str) -> None:
    problem = f"the typed call at {site} only built a request, which was discarded, so {operation} did not run"
    if (block := _open_block()) is not None:
        block.note(problem)
    else:
        _log.error(
            "ALARM: %s. Pass the request to client.submit([...]), or add it to a Saga. %s", problem, _TO_VALIDATE
        )
