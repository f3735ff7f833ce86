"""Reports a transaction's block that is still open when FastAPI sends the response.

By default, FastAPI resumes a dependency after its `yield` only once the response has been sent. A block around that
`yield` therefore commits after the caller has been told of success. Most such transactions do commit, so rejecting the
block would break programs that work.

FastAPI has no public way to ask which dependency is running, so this module reads its stack frames. If a release of
FastAPI renames what is read here, the reports stop, and nothing else changes. A synchronous dependency is not reported,
because it runs in a worker thread, whose stack has none of these frames.
"""

import logging
import sys
from http import HTTPStatus
from inspect import currentframe
from types import FrameType
from typing import Final

_log = logging.getLogger(__name__)

_DEPENDENCY_STARTER: Final = "_solve_generator"
_REQUEST_HANDLER: Final = "request_response.<locals>.app.<locals>.app"

_ADVICE: Final = 'Open the block in the endpoint, or declare the dependency with Depends(..., scope="function")'

_warned_routes: set[str] = set()


class ResponseWatch:
    """Create it when a block begins, in the block's own task."""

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
    starter = _caller_named(_DEPENDENCY_STARTER)
    if starter is None or (stack := starter.f_locals.get("stack")) is None:
        return None
    handler = _caller_named(_REQUEST_HANDLER)
    return handler if handler is not None and stack is handler.f_locals.get("request_stack") else None


def _caller_named(name: str) -> FrameType | None:
    frame = currentframe()
    while frame is not None and frame.f_code.co_qualname != name:
        frame = frame.f_back
    return frame
