"""Reports a transaction's block that is still open when FastAPI sends the response.

By default, FastAPI resumes a dependency after its `yield` only once the response has been sent. A block around that
`yield` therefore commits after the caller has been told of success. Most such transactions do commit, so rejecting the
block would break programs that work.

FastAPI has no public way to ask which dependency is running, so this module reads its stack frames. If a release of
FastAPI renames what is read here, the reports stop, and nothing else changes.
"""

import asyncio
import logging
import sys
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from inspect import CO_GENERATOR
from threading import current_thread
from types import CodeType, FrameType
from typing import Any, Final, cast

_log = logging.getLogger(__name__)

_DEPENDENCY_STARTER: Final = "_solve_generator"
_REQUEST_HANDLER: Final = "request_response.<locals>.app.<locals>.app"

_ADVICE: Final = 'Open the block in the endpoint, or declare the dependency with Depends(..., scope="function")'

_warned_routes: set[str] = set()

_harmless_generators: set[CodeType] = set()
"""The generators that were found to end before the response. A search of all tasks is too slow to repeat."""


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
    callers = list(_callers())
    if (handler := _handler_among(callers)) is not None:
        return handler
    # A synchronous dependency runs in one of AnyIO's threads, so its request's frames are in a suspended task.
    dependency = next((frame for frame in reversed(callers) if frame.f_code.co_flags & CO_GENERATOR), None)
    if dependency is None or dependency.f_code in _harmless_generators or not is_in_anyio_thread():
        return None
    handler = sys.modules["anyio.from_thread"].run_sync(_handler_waiting_for, dependency)
    if handler is None:
        _harmless_generators.add(dependency.f_code)
    return cast("FrameType | None", handler)


def is_in_anyio_thread() -> bool:
    """Whether this is one of the threads in which FastAPI runs synchronous endpoints and dependencies."""
    return "anyio.from_thread" in sys.modules and type(current_thread()).__module__ == "anyio._backends._asyncio"


def _handler_waiting_for(dependency: FrameType) -> FrameType | None:
    """Searches the tasks for the request that is starting this synchronous dependency. Runs in the event loop."""
    for task in asyncio.all_tasks():
        frames = list(_frames_of(task))
        for frame in frames:
            started = frame.f_locals.get("result") if frame.f_code.co_qualname == _DEPENDENCY_STARTER else None
            if getattr(started, "gi_frame", None) is dependency:
                return _handler_among(frames)
    return None


def _handler_among(frames: Iterable[FrameType]) -> FrameType | None:
    by_name = {frame.f_code.co_qualname: frame for frame in frames}
    starter, handler = by_name.get(_DEPENDENCY_STARTER), by_name.get(_REQUEST_HANDLER)
    if starter is None or handler is None or (stack := starter.f_locals.get("stack")) is None:
        return None
    return handler if stack is handler.f_locals.get("request_stack") else None


def _callers() -> Iterator[FrameType]:
    frame = sys._getframe(2)  # noqa: SLF001  # a list that contained its own frame would be a reference cycle
    yield frame
    while frame.f_back is not None:
        yield (frame := frame.f_back)


def _frames_of(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """The frames of a suspended task. `Task.get_stack` would return only the outermost one."""
    coroutine: object = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)
