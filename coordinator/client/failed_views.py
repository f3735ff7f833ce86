"""Notices a view that fails inside a transaction's block, although its exception never reaches the block.

Django and Flask turn a view's unhandled exception into a 500 response. A block that middleware has opened around the
view therefore ends normally, and would commit the view's partial work. Both frameworks announce such an exception with
the signal `got_request_exception`. Starlette and aiohttp need no help, because they pass the exception to middleware.
"""

import sys
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

_SIGNAL_MODULES: Final = ("django.core.signals", "flask.signals")

_connected: set[str] = set()

_watches: ContextVar[tuple["ViewWatch", ...]] = ContextVar("outlast_view_watches", default=())


class ViewWatch:
    """Watches the views that run in the current context, from its creation until `stop`.

    has_branches: whether the block has enlisted a database. A view that fails before then has left no work in the
        transaction, and the middleware may go on to record the failure.
    """

    def __init__(self, gid: str, has_branches: Callable[[], bool]) -> None:
        self._gid = gid
        self._has_branches: Callable[[], bool] | None = has_branches
        self._failure: BaseException | None = None
        _connect()
        # A block can end in another context than it began in, so `stop` cannot reset the variable.
        _watches.set((*(watch for watch in _watches.get() if watch.is_active), self))

    @property
    def is_active(self) -> bool:
        """Whether the block is still open."""
        return self._has_branches is not None

    def note(self, error: BaseException | None) -> None:
        """Records a view's unhandled exception."""
        if self._failure is None and self._has_branches is not None and self._has_branches():
            self._failure = error

    def stop(self) -> None:
        """Ignores any later views."""
        self._has_branches = None

    def mistake(self) -> RuntimeError | None:
        """The error for the block to raise, if a view has failed."""
        # The context keeps this watch until its next block, and must not keep the view's frames that long.
        failure, self._failure = self._failure, None
        if failure is None:
            return None
        error = RuntimeError(
            f"{self._gid} is aborted because a view raised {type(failure).__name__} inside its block, and the web "
            "framework turned that exception into a response. Open the block in the view instead of in middleware"
        )
        error.__cause__ = failure
        return error


def _connect() -> None:
    """Subscribes to the signal of each framework that the application has imported."""
    for name in _SIGNAL_MODULES:
        if name not in _connected and (signal := getattr(sys.modules.get(name), "got_request_exception", None)):
            signal.connect(_view_failed)
            _connected.add(name)


def _view_failed(sender: object, exception: BaseException | None = None, **_details: object) -> None:  # noqa: ARG001
    # Django passes `sender` by name. It does not pass the exception, but sends the signal while handling it.
    for watch in _watches.get():
        watch.note(exception or sys.exception())
