"""Makes sure that the async work of a service's function either completes in its branch, or fails the call.

`participants.calls` recognizes such work because it holds the branch. Code that uses the ORM does not hold the branch,
so any coroutine or task of the function may be about to write.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from asgiref.sync import SyncToAsync

from ..calls.joining import ended_tasks, raise_failures, require_not_cancelled, settle, tasks_to_finish
from ..calls.references import tasks_of
from ..calls.running import current_call
from ..calls.started import Started
from ..calls.task_tree import AnyTask, has_unretrieved_error
from ..calls.thread_pool import ThreadPool
from ..calls.write_recognition import may_write

_in_service: Final = ContextVar("outlast_in_service", default=False)


class QueryThread(ThreadPool):
    """The thread in which `sync_to_async` runs the queries of one async function on a database server."""

    def __init__(self, alias: str) -> None:
        super().__init__(f"outlast-django-{alias}", 1, idle_within_s=None)
        self._call = current_call.get()
        self._users: set[AnyTask] = set()
        self._served: AnyTask | None = None
        """The task whose job is running."""

    def submit[T](self, function: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        """Queues a job, and notes the task that it comes from."""
        task = None
        with suppress(RuntimeError):  # there is no running loop when an abandoned call is garbage-collected
            task = asyncio.current_task()
        if task is not None and self._call is not None and task is not self._call.task:
            self._users.add(task)
        else:
            task = None
        return super().submit(self._serve, task, partial(function, *arguments, **options))

    def note_statement(self, sql: str) -> None:
        """Attributes a statement to the task whose job is running. Call it on the event loop, while the job waits."""
        if self._call is not None and self._served is not None:
            self._call.tree.record_use(self._served, writes=may_write(sql))

    async def completed(self, value: object) -> Any:
        """Awaits what a function has returned, and its tasks that have used this thread. Raises their exceptions."""
        value = await _with_queries(value)
        # After `Started`, the remaining tasks are the step's background work.
        if isinstance(value, Started) or (call := self._call) is None:
            return value
        ended_earlier = ended_tasks(call) | {task for task in self._users if task.done()}
        to_finish = tasks_to_finish(call)
        await asyncio.sleep(0)  # lets a new task reach its first query
        joined: set[AnyTask] = set()
        while tasks := self._users - joined:
            await asyncio.wait(tasks)
            joined |= tasks
            await settle()
        raise_failures(call, ended_earlier)
        for task in filter(has_unretrieved_error, joined):
            task.result()
        require_not_cancelled(call, joined & to_finish)
        return value

    def _serve[T](self, task: AnyTask | None, job: Callable[[], T]) -> T:
        self._served = task
        try:
            return job()
        finally:
            self._served = None


async def completed_on_own_loop(value: Awaitable[Any]) -> Any:
    """Awaits what a function has returned, on an event loop that cancels all remaining tasks afterwards."""
    result = await _with_queries(value)
    if (call := current_call.get()) is None:
        return result
    for task in tasks_of(call):
        # The task that closes an abandoned async generator runs no coroutine, and is not the function's work.
        if inspect.iscoroutine(coroutine := task.get_coro()) and not task.cancelling():
            raise call.fail(
                "not_awaited",
                f"left the task {_name_of(coroutine)}() running, which would be cancelled together with the function's"
                " event loop: await the task or cancel it",
            )
    return result


async def _with_queries(value: object) -> Any:
    while inspect.isawaitable(value):
        value = await value
    await asyncio.gather(*query_tasks())
    return value


def query_tasks() -> list[asyncio.Task[Any]]:
    """The unfinished queries that the running function has started as tasks."""
    call = current_call.get()
    return [] if call is None else [task for task in tasks_of(call) if _is_query(task.get_coro())]


def _is_query(coroutine: object) -> bool:
    """Whether a coroutine is one of the ORM's async methods."""
    frame = getattr(coroutine, "cr_frame", None)
    return frame is not None and str(frame.f_globals.get("__name__")).startswith("django.db.")


@contextmanager
def in_service() -> Iterator[None]:
    """Within the block, `notice_dropped` reports every coroutine, and not just the ORM's own."""
    token = _in_service.set(True)
    try:
        yield
    finally:
        _in_service.reset(token)


def notice_dropped(coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Fails the running call if it drops, without awaiting it, a coroutine that may use the ORM."""
    call = current_call.get()
    if call is None or call.over or not (_in_service.get() or _is_query(coroutine)):
        return False
    name = _name_of(coroutine)
    call.fail("not_awaited", f"called {name}() without await, so it did not run: await it in an `async def` function")
    return True


def _name_of(coroutine: object) -> str:
    frame = getattr(coroutine, "cr_frame", None)
    if frame is not None and frame.f_code is SyncToAsync.__call__.__code__:
        return f"sync_to_async({getattr(frame.f_locals['self'].func, '__qualname__', '...')})"
    return str(getattr(coroutine, "__qualname__", "a coroutine"))
