"""Starts and stops a participant through the ASGI lifespan protocol, together with the application that it wraps.

Not every application supports the protocol: Django raises an exception. Like ASGI servers, this module takes that to
mean "not supported". Not every server sends lifespan events either: under Daphne, the first request starts the
participant.
"""

import asyncio
import atexit
import logging
import os
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from contextvars import Context
from typing import Final

from .on_asgi import Application, Message, Receive, Scope, Send

_log = logging.getLogger(__name__)

_AGAIN_S: Final = 2.0
"""After a failed start, requests do not trigger another attempt for this long."""

_END_WITHIN_S: Final = 10.0
"""How long process exit waits for a participant whose event loop runs in another thread."""


async def live(
    work: Callable[[], AbstractAsyncContextManager[None]],
    application: Application | None,
    scope: Scope,
    receive: Receive,
    send: Send,
) -> None:
    """Handles a lifespan scope. The context `work` is entered before `application` starts, and left after it stops."""
    first = await receive()
    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(work())
        except Exception as error:  # noqa: BLE001  # the server is told, and ends
            _log.exception("the participant was not started")
            await send({"type": "lifespan.startup.failed", "message": f"{type(error).__name__}: {error}"})
            return
        if application is not None and await _passed_on(application, stack, first, scope, receive, send):
            return
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await stack.aclose()
        await send({"type": "lifespan.shutdown.complete"})


async def _passed_on(
    application: Application, stack: AsyncExitStack, first: Message, scope: Scope, receive: Receive, send: Send
) -> bool:
    """Forwards the lifespan events to the application, and returns whether it has responded to them."""
    unread = [first]
    answered = False

    async def receive_all() -> Message:
        return unread.pop() if unread else await receive()

    async def send_on(message: Message) -> None:
        nonlocal answered
        answered = True
        if message["type"] != "lifespan.startup.complete":
            await stack.aclose()  # the server may exit as soon as it receives this message
        await send(message)

    try:
        await application(scope, receive_all, send_on)
    except Exception as error:
        if answered:
            raise
        _log.info("the application does not support the ASGI lifespan protocol: %s", error)
    return answered


class LazyStart:
    """Runs a participant whose server sends no lifespan events: inside `work`, from the first request until exit."""

    def __init__(self, work: Callable[[], AbstractAsyncContextManager[None]]) -> None:
        self._work = work
        self._life: asyncio.Task[None] | None = None
        self._tried = asyncio.Event()
        self._ends_with_program = False

    async def begin(self) -> None:
        """Returns when the participant is running, or has failed to start. A failure is logged."""
        if self._life is None or self._life.done():
            self._tried = asyncio.Event()
            # An empty context, so that the task does not inherit the request's state, such as its user.
            self._life = asyncio.get_running_loop().create_task(self._live(self._tried), context=Context())
            if not self._ends_with_program:
                self._ends_with_program = True
                # Handlers of `atexit` run too late: thread pools have been shut down by then.
                register = getattr(threading, "_register_atexit", atexit.register)
                register(self._end, os.getpid())
        await self._tried.wait()

    async def _live(self, tried: asyncio.Event) -> None:
        try:
            async with self._work():
                _log.warning("the server sent no lifespan startup event, so the participant was started by a request")
                tried.set()
                await asyncio.get_running_loop().create_future()  # until this task is cancelled
        except Exception:  # noqa: BLE001  # a later request tries again
            _log.exception("the participant is not running; the first request after %g s will start it again", _AGAIN_S)
            tried.set()
            await asyncio.sleep(_AGAIN_S)
        finally:
            tried.set()

    def _end(self, process: int) -> None:
        """Stops the participant at exit. Most servers cancel the remaining tasks themselves, but Daphne does not."""
        life = self._life
        if life is None or life.done() or process != os.getpid():
            return
        loop = life.get_loop()
        if loop.is_running():
            asyncio.run_coroutine_threadsafe(_cancelled(life), loop).result(_END_WITHIN_S)
        elif not loop.is_closed():
            loop.run_until_complete(_cancelled(life))


async def _cancelled(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
