"""Runs an event loop in a background thread, so that synchronous code can wait for coroutines.

In a program that gevent has monkey-patched, such as a gunicorn gevent worker, `threading` creates greenlets that all
share one thread. An event loop in a greenlet would conflict with every other use of asyncio in that thread. Under
gevent, the loop therefore gets a native thread and the unpatched functions, and greenlets wait for it as they would for
a socket.
"""

import _thread
import asyncio
import os
import select
import selectors
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from types import ModuleType
from typing import Any, Final

_END_WITHIN_S: Final = 5.0
"""How long to wait for the thread of a loop that was told to stop."""


def real_monotonic_s() -> float:
    """A monotonic clock that keeps running while a test has frozen `time.monotonic`, as freezegun does."""
    return time.monotonic() if sys.platform == "win32" else time.clock_gettime(time.CLOCK_MONOTONIC)


def start_native_thread(function: Callable[[], None]) -> None:
    """Run `function` in a real thread, even under gevent. The thread does not delay the program's exit."""
    _real(_thread, "start_new_thread")(function, ())


class _LoopWithoutThreads(asyncio.SelectorEventLoop):
    """An event loop that resolves host names without the default thread pool.

    Under gevent the pool's threads would be greenlets that never get scheduled. And a worker forked by uWSGI would wait
    at exit for its parent's threads.
    """

    def time(self) -> float:
        """The clock of the loop's timers, which would never fire in a test that freezes time."""
        return real_monotonic_s()

    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:
        """Resolve a host name in a native thread that does not delay the program's exit."""
        found: asyncio.Future[Any] = self.create_future()

        def tell(how: Callable[[Any], None], what: Any) -> None:
            if not found.done():
                how(what)

        def look() -> None:
            try:
                told = found.set_result, _real(socket, "getaddrinfo")(*args, **kwargs)
            except Exception as error:  # noqa: BLE001  # passed on to the caller
                told = found.set_exception, error
            with suppress(RuntimeError):  # the loop was closed meanwhile
                self.call_soon_threadsafe(tell, *told)

        start_native_thread(look)
        return await found


class _Call[T]:
    """A coroutine that runs in `loop` while another thread waits for it.

    A signal handler can interrupt the waiting thread at any point. If that thread held a lock that the loop needs, as
    it does with a `concurrent.futures.Future`, the loop would hang. So the loop never acquires a lock here.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> None:
        self._loop, self._work = loop, work
        self._task: asyncio.Task[T] | None = None
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()

    def begin(self) -> None:
        """Start the work. Runs in the loop."""
        self._task = self._loop.create_task(self._work)
        self._task.add_done_callback(self._finish)

    def _finish(self, task: asyncio.Task[T]) -> None:
        # Free the task in this thread. That runs a callback, in which Python would ignore a signal handler's exception.
        self._task = None
        if task.cancelled():
            self._error = CancelledError("the client was closed during this call, which may have taken effect")
        elif (error := task.exception()) is not None:
            self._error = error
        else:
            self._result = task.result()
        self._running.release()

    def _cancel(self) -> None:
        if self._task is not None:
            self._loop.call_soon(self._task.cancel)  # after the task's first step, so that it can clean up

    def wait(self, within_s: float | None) -> T:
        """Return the result, or raise TimeoutError. A timeout or an interruption cancels the work."""
        is_done = False
        try:
            is_done = self._running.acquire(timeout=-1 if within_s is None else within_s)
        finally:
            if not is_done:
                with suppress(RuntimeError):  # the loop was closed meanwhile
                    self._loop.call_soon_threadsafe(self._cancel)
        if not is_done:
            raise TimeoutError
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # a reference cycle would keep the caller's frames alive
        return self._result


class LoopBeside:
    """A running event loop, in a thread of its own."""

    def __init__(self) -> None:
        self._selector = _real(selectors, "DefaultSelector")()
        self.loop = _LoopWithoutThreads(self._selector)
        self._begin_thread()

    def _begin_thread(self) -> None:
        self._thread = threading.Thread(target=self.loop.run_forever, name="outlast-client", daemon=True)
        self._thread.start()
        if self._thread.native_id == threading.get_native_id():
            self.end()
            raise RuntimeError(
                "SyncClient needs a thread, and `threading` does not create real threads in this program: eventlet or "
                "a similar library has patched it. Use real threads, or gevent"
            )

    @property
    def is_here(self) -> bool:
        """Whether the caller runs in this loop."""
        return threading.current_thread() is self._thread

    def begin[T](self, work: Coroutine[Any, Any, T]) -> Callable[[float | None], T]:
        """Schedule `work` after everything scheduled earlier.

        Returns a function that waits for the result, given a timeout in seconds. Interrupting that wait cancels the
        work.
        """
        call = _Call(self.loop, work)
        self.loop.call_soon_threadsafe(call.begin)
        return call.wait

    def end(self) -> None:
        """Stop the loop. Call this once no work remains."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(_END_WITHIN_S)
        if not self._thread.is_alive():
            self.loop.close()

    def leave_alone(self) -> None:
        """After a fork, detach the child's copy so that nothing done with it can affect the parent."""
        if sys.platform == "linux":  # on other systems a child does not inherit the selector
            with _real(select, "epoll")() as own:
                os.dup2(own.fileno(), self._selector.fileno(), inheritable=False)


class _BesideGreenlets(LoopBeside):
    """A `LoopBeside` for a program that gevent has monkey-patched."""

    def _begin_thread(self) -> None:
        self._thread_id = 0
        start_native_thread(self._run)

    def _run(self) -> None:
        self._thread_id = threading.get_native_id()
        self.loop.run_forever()
        self.loop.close()

    @property
    def is_here(self) -> bool:
        return threading.get_native_id() == self._thread_id

    def begin[T](self, work: Coroutine[Any, Any, T]) -> Callable[[float | None], T]:
        import gevent
        from gevent.hub import Waiter

        hub = gevent.get_hub()
        waiter, answered = Waiter(hub), hub.loop.async_()
        answered.start(waiter.switch, None)
        tasks: list[asyncio.Task[T]] = []

        def begin() -> None:
            tasks.append(self.loop.create_task(work))
            tasks[0].add_done_callback(lambda _: answered.send())

        def cancel() -> None:
            tasks[0].cancel()

        def wait(within_s: float | None) -> T:
            try:
                with gevent.Timeout(within_s, TimeoutError):
                    waiter.get()
            except BaseException:
                self.loop.call_soon_threadsafe(cancel)  # runs after `begin`
                raise
            finally:
                answered.close()
            return tasks[0].result()

        self.loop.call_soon_threadsafe(begin)
        return wait

    def end(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)


def loop_beside() -> LoopBeside:
    """Start a background event loop of the kind that suits this program."""
    monkey = sys.modules.get("gevent.monkey")
    return _BesideGreenlets() if monkey is not None and monkey.is_module_patched("threading") else LoopBeside()


def _real(module: ModuleType, name: str) -> Any:
    """The original attribute `name` of a standard library module, even if gevent has patched it."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(module, name) if monkey is None else monkey.get_original(module.__name__, name)
