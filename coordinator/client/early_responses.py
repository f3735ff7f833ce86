"""Reports a transaction's block that is still open when FastAPI sends the response.

By default, FastAPI resumes a dependency after its `yield` only once the response has been sent. A block around that
`yield` therefore commits after the caller has been told of success. Most such transactions do commit, so rejecting the
block would break programs that work.

FastAPI has no public way to ask which dependency is running, so this module reads its stack frames. If a release of
FastAPI renames what is read here, the reports stop, and nothing else changes.
"""

import logging
import sys
from collections.abc import Iterator
from http import HTTPStatus
from inspect import currentframe
from types import FrameType
from typing import Any, Final

_log = logging.getLogger(__name__)

_DEPENDENCY_STARTER: Final = "_solve_generator"
_REQUEST_HANDLER: Final = "request_response.<locals>.app.<locals>.app"
_ANYIO_WORKER: Final = "WorkerThread."
"""The class of AnyIO's threads. Which of its methods runs a job depends on the version."""

_ADVICE: Final = 'Open the block in the endpoint, or declare the dependency with Depends(..., scope="function")'

_warned_routes: set[str] = set()


class ResponseWatch:
    """Create it when a block begins, in the block's own task or thread."""

    def __init__(self, gid: str) -> None:
        self._gid = gid
        self._handler = _handler_that_responds_first() if "fastapi" in sys.modules else None

    def stop(self, *, is_committed: bool, has_branches: bool) -> None:
        """Call this when the block has ended. Logs a problem if a successful response came first."""
        handler, self._handler = self._handler, None
        if handler is None or not has_branches:
            return
        # There is no response if the endpoint has failed, or if the block has ended before the dependency's `yield`.
        status = getattr(handler.f_locals.get("response"), "status_code", None)
        if status is None or status >= HTTPStatus.BAD_REQUEST:
            return
        route = getattr(handler.f_locals.get("scope", {}).get("route"), "path", "a request")
        if not is_committed:
            _log.error(
                "ALARM: the block of %s ended without a confirmed commit, but the endpoint for %s had already returned "
                "its response. The caller may have been told of a success that did not happen. %s",
                self._gid,
                route,
                _ADVICE,
            )
        elif route not in _warned_routes:
            _warned_routes.add(route)
            _log.warning(
                "FastAPI responds to %s before the transaction commits, so a caller can get 200 for a transaction "
                "that later aborts. %s",
                route,
                _ADVICE,
            )


def _handler_that_responds_first() -> FrameType | None:
    """FastAPI's request handler, if it is starting a dependency that it will resume only after the response."""
    frames = {
        frame.f_code.co_qualname: frame
        for frame in _callers()
        if frame.f_code.co_qualname in (_DEPENDENCY_STARTER, _REQUEST_HANDLER)
    }
    starter, handler = frames.get(_DEPENDENCY_STARTER), frames.get(_REQUEST_HANDLER)
    if starter is None or handler is None or (stack := starter.f_locals.get("stack")) is None:
        return None
    return handler if stack is handler.f_locals.get("request_stack") else None


def _callers() -> Iterator[FrameType]:
    frame = currentframe()
    while frame is not None:
        yield frame
        if frame.f_code.co_qualname.startswith(_ANYIO_WORKER):
            # A synchronous dependency runs in one of AnyIO's threads, while the request's task awaits a future.
            for wake_up, _context in getattr(frame.f_locals.get("future"), "_callbacks", None) or ():
                yield from _frames_of(getattr(wake_up, "__self__", None))
        frame = frame.f_back


def _frames_of(task: Any) -> Iterator[FrameType]:
    """The frames of a suspended task. `Task.get_stack` would return only the outermost one."""
    coroutine = task.get_coro() if hasattr(task, "get_coro") else None
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)
