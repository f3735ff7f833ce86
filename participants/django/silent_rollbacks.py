"""Notices when an `atomic` block rolls back although no exception leaves it.

Django does that after `set_rollback(True)`, and after an error that was caught inside the block. The code after the
block runs as if the work had been saved, so the branch could report success without that work.

- If a decorator has put the block around the whole function, the function fails, as it would without the block.
- If the block is inside the function, the branch continues, because that is what Django does. Losing writes to a caught
  error causes an alarm. Calling `set_rollback(True)` shows that the rollback is intended.
"""

import sys
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple

from ..calls.running import current_call
from .atomic_decorator import decorated_body
from .default_atomic import has_written
from .driver import Driver

_FRAMEWORK: Final = ("django", "contextlib")


class _OpenBlock(NamedTuple):
    """A block, and how much had happened when it was entered.

    actions: the statements and calls of `set_rollback` that came from the function's body.
    opener: identifies the application's frame that opened the block. Holding the frame would keep its variables alive.
    handled: identifies the exception that was being handled at that time, if any.
    is_decorator: the block is a `@transaction.atomic` among the function's decorators.
    """

    writes: int
    queued: int
    actions: int
    opener: int
    handled: int
    is_decorator: bool


class _Caught(NamedTuple):
    """Identifies an exception, and the frame that has caught it."""

    error: int
    frame: int


class _LostWork(NamedTuple):
    """A block that lost work to a caught error. site: the file and line of the block."""

    site: str


class SilentRollbackWatch:
    """Wraps the savepoint methods of a `DatabaseWrapper`, and is one of its execute wrappers.

    Losses are recorded in the driver's `pending` list, so that a rollback of an enclosing block removes them.

    body: the code of the function without its decorators, or None if it has none.
    """

    def __init__(self, driver: Driver, body: CodeType | None) -> None:
        wrapper = driver.wrapper
        self._driver, self._wrapper, self._pending, self._body = driver, wrapper, driver.pending, body
        self._create, wrapper.savepoint = wrapper.savepoint, self._create_savepoint
        self._release, wrapper.savepoint_commit = wrapper.savepoint_commit, self._release_savepoint
        self._roll_back, wrapper.savepoint_rollback = wrapper.savepoint_rollback, self._roll_back_savepoint
        self._set_rollback, wrapper.set_rollback = wrapper.set_rollback, self._request_rollback
        wrapper.execute_wrappers.append(self)
        self._open: dict[str, _OpenBlock] = {}
        self._writes = self._actions = 0
        self._is_requested = False
        self._caught: _Caught | None = None
        """The exception in whose `except` clause the rollback was requested."""
        self._innermost: tuple[object, int] = None, 0
        """The block of the latest statement, and the number of writes before its first statement."""
        self.has_discarded_function = False
        """A decorator's block has rolled back the function's latest run."""
        self.error: BaseException | None = None
        """The caught error that caused that rollback, if Django has recorded one."""

    def __call__(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        """Runs one statement."""
        self._note_action()
        if (block := self._wrapper.atomic_blocks[-1]) is not self._innermost[0]:
            self._innermost = block, self._writes
        try:
            result = execute(sql, parameters, many, context)
        except Exception:
            if self._wrapper.savepoint_ids[-1:] == [None]:
                # The ORM uses a block without a savepoint for a call with several statements, such as `bulk_create`.
                # The application knows that this call has failed, and does not expect any of its writes to remain.
                self._writes = self._innermost[1]
            raise
        if self._open and has_written(sql, context["cursor"]):
            self._writes += 1
        return result

    def finish(self) -> None:
        """Call this when the function has returned. Removes the records, and reports the losses."""
        losses = [each for each in self._pending if isinstance(each, _LostWork)]
        self._pending[:] = [each for each in self._pending if not isinstance(each, _LostWork)]
        if (call := current_call.get()) is None:
            return
        for loss in dict.fromkeys(losses):
            call.alarm(
                f"caught an error inside the atomic() block at {loss.site}, so Django rolled back the block's earlier "
                "work: to keep that work, put the failing query in an atomic() block of its own, with `try` around "
                "that block. To discard the work, call set_rollback(True) in the `except` clause",
                is_loss=True,
            )

    def _note_action(self) -> None:
        if self._is_body_running():
            self._actions += 1
            self.has_discarded_function = False  # the decorator is retrying

    def _is_body_running(self) -> bool:
        return self._body is not None and any(frame.f_code is self._body for frame in _frames(sys._getframe(1)))  # noqa: SLF001

    def _is_own_decorator(self, start: FrameType) -> bool:
        """Whether the block that is being entered comes from `@transaction.atomic` on the function itself."""
        if self._body is None:
            return False
        frame = next(each for each in _frames(start) if _package_of(each) != "django")
        decorated = frame.f_locals.get("func") if _package_of(frame) == "contextlib" else None
        return decorated is not None and decorated_body(decorated, is_decorated=True) is self._body

    def _request_rollback(self, rollback: bool) -> None:  # as Django's
        self._set_rollback(rollback)
        self._is_requested = rollback
        _, error, trace = sys.exc_info()
        self._caught = _Caught(id(error), id(trace.tb_frame)) if rollback and trace is not None else None
        self._note_action()

    def _create_savepoint(self) -> str:
        sid: str = self._create()
        caller = sys._getframe(1)  # noqa: SLF001
        self._open[sid] = _OpenBlock(
            self._writes,
            self._driver.count_queued(),
            self._actions,
            opener=id(_application_frame(caller)),
            handled=id(sys.exception()),
            is_decorator=self._is_own_decorator(caller),
        )
        return sid

    def _release_savepoint(self, sid: str) -> None:
        self._open.pop(sid, None)  # first, because Django raises the error if the release fails and it must roll back
        self._release(sid)

    def _roll_back_savepoint(self, sid: str) -> None:
        queued, caller = self._driver.count_queued(), sys._getframe(1)  # noqa: SLF001
        self._roll_back(sid)
        is_requested, caught = self._is_requested, self._caught
        self._is_requested, self._caught = False, None
        # Django never clears the error, which would then be blamed for a later, unrelated rollback.
        error, self._wrapper.rollback_exc = self._wrapper.rollback_exc, None
        if (entered := self._open.get(sid)) is None:
            return
        has_lost_work = self._writes > entered.writes or queued > entered.queued
        self._writes = entered.writes
        # Code that catches an error inside its own block and asks for the rollback might as well catch it outside.
        is_handled = caught is not None and caught.frame == entered.opener and caught.error != entered.handled
        if is_handled or not _is_normal_exit(caller):
            return
        if (entered.is_decorator or self._actions > entered.actions) and not self._is_body_running():
            self.has_discarded_function, self.error = True, error
        elif has_lost_work and not is_requested:
            frame = _application_frame(caller)
            self._pending.append(_LostWork(f"{frame.f_code.co_filename}:{frame.f_lineno}"))


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_normal_exit(frame: FrameType) -> bool:
    """Whether `frame` is `Atomic.__exit__` for a block that ends without an exception. Django offers no hook for it."""
    return frame.f_code.co_name == "__exit__" and frame.f_locals.get("exc_type", Exception) is None


def _application_frame(start: FrameType) -> FrameType:
    return next((each for each in _frames(start) if _package_of(each) not in _FRAMEWORK), start)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
