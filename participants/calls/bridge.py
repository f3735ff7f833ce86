"""Lets a function in a thread use a connection that belongs to the event loop.

The thread never touches the connection. It sends each statement to the task of its call, which runs the statements one
after the other. When that task stops serving, for example at the deadline, nothing that the thread does can reach the
database any more.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from .generator_exit import Cleanup, cleanup_in_thread, running_cleanup
from .pool_jobs import current_job, served_job
from .running import RunningCall, current_call, is_function_thread, used_too_late
from .write_history import Blocks, Job, entered_blocks

served_thread: Final[ContextVar[int | None]] = ContextVar("outlast_served_thread", default=None)
"""In the task of a bridge: the `calling_thread` of the request that is running."""


class Bridge:
    """Connects the threads of `call` to its task. Create it on the event loop."""

    def __init__(self, call: RunningCall) -> None:
        self.call = call
        self.is_used = False
        """Whether a thread has sent work that may have reached the database."""
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()
        self._requests: deque[tuple[Future[Any], Callable[[], Awaitable[Any]]]] = deque()
        self._arrived = asyncio.Event()
        self._lock = threading.Lock()
        self._is_closed = False
        self._blocks: dict[int | None, Blocks] = {}
        """The blocks that each thread has entered. The key None stands for the function's own thread."""
        self._outer_blocks: Blocks = ()
        """The blocks around the function's latest request that were entered outside the bridge, such as Django's."""

    @property
    def on_loop(self) -> bool:
        """Whether the caller is on the event loop's thread."""
        return threading.get_ident() == self._loop_thread

    @property
    def calling_thread(self) -> int | None:
        """The ID of the caller's thread, or None if it is the function's own."""
        return None if is_function_thread(self.call) else threading.get_ident()

    def run[T](self, work: Callable[[], Awaitable[T]], *, sends_sql: bool = True) -> T:
        """Awaits `work()` in the call's task, and blocks until it ends. Raises `RuntimeError` if the call is over."""
        if self.on_loop:
            raise RuntimeError("a synchronous branch cannot be used on the event loop, which it would block forever")
        reply: Future[T] = Future()
        thread = self.calling_thread
        with self._lock:
            if self._is_closed:
                reply.cancel()
            else:
                self.is_used |= sends_sql
                if current_call.get() is self.call:
                    self._outer_blocks = entered_blocks.get()
                job = current_job(self.call)
                request = partial(self._on_behalf_of, thread, job, self._outer_blocks, running_cleanup(), work)
                self._requests.append((reply, request))
                self._wake()
        if reply.cancelled() or isinstance(reply.exception(), _Closed):
            raise used_too_late(self.call.branch, self.call)
        return reply.result()

    async def serve(self, job: Future[Any]) -> None:
        """Does the work that threads send until `job` ends. Afterwards, or if cancelled, it rejects all work."""
        task = asyncio.current_task()
        assert task is not None, "a call runs in a task"
        cancelling = task.cancelling()
        job.add_done_callback(self._wake)
        try:
            while self._requests or not job.done():
                if self._requests:
                    await self._answer(*self._requests[0])
                    self._requests.popleft()
                    if task.cancelling() > cancelling:  # the work has turned a cancellation into something else
                        raise asyncio.CancelledError
                else:
                    await self._arrived.wait()
                    self._arrived.clear()
        except BaseException:
            self.call.failed = True
            raise
        finally:
            with self._lock:
                self._is_closed = True
            for reply, _ in self._requests:
                reply.set_exception(_Closed())
            self._requests.clear()

    async def _on_behalf_of[T](
        self, thread: int | None, job: Job | None, outer: Blocks, cleanup: Cleanup, work: Callable[[], Awaitable[T]]
    ) -> T:
        """Awaits `work()` in the state of the thread that has sent it, because one task serves all threads."""
        # Other threads are assumed to work for the blocks that the function's own thread has entered.
        entered_blocks.set(tuple(dict.fromkeys(outer + self._blocks.get(None, ()) + self._blocks.get(thread, ()))))
        cleanup_in_thread.set(cleanup)
        served_job.set(job)
        served_thread.set(thread)
        try:
            return await work()
        finally:
            cleanup_in_thread.set(Cleanup.NONE)
            served_job.set(None)
            served_thread.set(None)
            inherited = set(outer)
            self._blocks[thread] = tuple(each for each in entered_blocks.get() if each not in inherited)

    @staticmethod
    async def _answer[T](reply: Future[T], work: Callable[[], Awaitable[T]]) -> None:
        try:
            reply.set_result(await work())
        except Exception as error:  # noqa: BLE001  # it is raised in the thread
            reply.set_exception(error)

    def _wake(self, _job: object = None) -> None:
        with suppress(RuntimeError):  # a stuck thread may end after the loop has been closed
            self._loop.call_soon_threadsafe(self._arrived.set)


class _Closed(Exception):
    """The call ended before the work did."""
