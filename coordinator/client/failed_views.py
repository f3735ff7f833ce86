"""Logs an alarm if a transaction commits although a view has failed inside its block.

Django and Flask turn a view's exception into a response. A block that middleware has opened around the view therefore
ends normally, and commits the view's partial work. That is not an error, because the block may hold only the
middleware's own work, such as an audit record. Starlette and aiohttp pass an unhandled exception on to middleware.
"""

import logging
import sys
from collections.abc import Callable
from contextvars import ContextVar
from http import HTTPStatus
from typing import Any, Final

_log = logging.getLogger(__name__)

_watches: ContextVar[tuple[ViewWatch, ...]] = ContextVar("outlast_view_watches", default=())


class ViewWatch:
    """Watches the views that run in the current context, from its creation until `stop`.

    has_branches: whether the block has enlisted a database. A view that fails before then has left no work in the
        transaction.
    """

    def __init__(self, gid: str, has_branches: Callable[[], bool]) -> None:
        self._gid = gid
        self._has_branches: Callable[[], bool] | None = has_branches
        self._failure: str | None = None
        _connect()
        # A block can end in another context than it began in, so `stop` cannot reset the variable.
        _watches.set((*(watch for watch in _watches.get() if watch.is_active), self))

    @property
    def is_active(self) -> bool:
        """Whether the block is still open."""
        return self._has_branches is not None

    def note(self, failure: str) -> None:
        """Records how a view has failed."""
        if self._failure is None and self._has_branches is not None and self._has_branches():
            self._failure = failure

    def stop(self, *, is_committed: bool) -> None:
        """Call this when the block has ended."""
        failure, self._failure, self._has_branches = self._failure, None, None
        if failure is not None and is_committed:
            _log.error(
                "ALARM: %s has committed although a view %s inside its block, so it may contain partial work. The web "
                "framework hides a view's exceptions from middleware: open the block in the view instead",
                self._gid,
                failure,
            )


def _view_raised(exception: BaseException | None = None, **_details: object) -> None:
    # Django does not pass the exception, but sends the signal while handling it.
    for watch in _watches.get():
        watch.note(f"raised {type(exception or sys.exception()).__name__}")


def _flask_view_raised(_application: object, exception: BaseException, **_details: object) -> None:
    _view_raised(exception)


def _flask_view_responded(_application: object, response: Any, **_details: object) -> None:
    # Flask does not announce an exception that a catch-all error handler has dealt with.
    if response.status_code == HTTPStatus.INTERNAL_SERVER_ERROR:
        for watch in _watches.get():
            watch.note("responded with status 500")


_RECEIVERS: Final[dict[tuple[str, str], Callable[..., None]]] = {
    ("django.core.signals", "got_request_exception"): _view_raised,
    ("flask.signals", "got_request_exception"): _flask_view_raised,
    ("flask.signals", "request_finished"): _flask_view_responded,
}

_connected: set[tuple[str, str]] = set()


def _connect() -> None:
    """Subscribes to the signals of the frameworks that the application has imported."""
    for module, name in _RECEIVERS.keys() - _connected:
        signal: Any = getattr(sys.modules.get(module), name, None)
        # Without the package blinker, Flask before 2.3 has placeholder signals, whose `connect` raises an exception.
        if hasattr(signal, "receivers"):
            signal.connect(_RECEIVERS[module, name])
            _connected.add((module, name))
