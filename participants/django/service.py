"""`Service`: operations and event handlers that use Django's ORM in the transaction of their branch.

    seats = Service("seats", using="default")

    @seats.operation
    def book(branch, order: str) -> int:
        return Ticket.objects.create(order=order).pk

A function behaves like the body of `with transaction.atomic(using=...)`, except that the participant commits it, along
with the record that makes it take effect exactly once. See docs/DJANGO.md.
"""

import inspect
from collections.abc import Callable
from contextvars import copy_context
from functools import wraps
from types import CodeType
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, async_to_sync, iscoroutinefunction, sync_to_async
from django.db import DEFAULT_DB_ALIAS, connections

from ..calls.dropped import on_dropped_coroutine
from ..calls.outcomes import ungrouped
from ..calls.placement import in_thread
from ..calls.sync_branch import SyncBranch
from ..events.event import Publishes
from ..manager import ResourceManager
from ..operations import Operations
from .async_bridge import AsyncBridge
from .atomic_decorator import decorated_body, without_atomic
from .databases import dsn_of, manager_of, vendor_of
from .left_work import QueryThread, completed_on_own_loop, in_service, notice_dropped, query_tasks
from .lending import Loan, recovery_hooks, require_driver


class Service(Operations):
    """The operations of the participant `name`, whose data is in the database `using` of Django's settings.

    options: passed to `Operations`.
    """

    def __init__(self, name: str, using: str = DEFAULT_DB_ALIAS, **options: Any) -> None:
        super().__init__(name, **options)
        self.name, self.using = name, using
        on_dropped_coroutine(notice_dropped)

    def dsn(self) -> str:
        """Returns the database's DSN or file, for `rehearse` and `trial`. In a test, that is the test database."""
        return dsn_of(self.using)

    def manager(self, **options: Any) -> ResourceManager:
        """Returns a new resource manager that serves the operations. `options` are passed to its constructor.

        Raises `ImproperlyConfigured` if the database cannot be used.
        """
        require_driver(vendor_of(self.using))
        return manager_of(self.using, self, **options)

    @property
    def complete_names(self) -> tuple[str, ...]:
        """`names`, or nothing for a subclass, whose methods may accept payloads with other names too."""
        return self.names if type(self) is Service else ()

    def recovery_hooks(self) -> list[Callable[[], None]]:
        """Invalidates Django's query caches, because the list of a recovered branch's changes is lost."""
        return recovery_hooks(self.using)

    def _adapted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        function = without_atomic(function, self.using)
        body = decorated_body(function)

        @wraps(function)
        def run(branch: object, /, *arguments: Any, **options: Any) -> Any:
            def call() -> Any:
                return function(branch, *arguments, **options)

            if isinstance(branch, SyncBranch):
                return _run(Loan(self.using, branch, branch.async_branch, branch.run_directly, body), call)
            if isinstance(branch, Publishes):
                return _run_async(self.using, branch, body, call)
            # SQLite's calls share a thread, and must not inherit each other's time zone, language or tenant.
            return copy_context().run(_run, Loan(self.using, branch, None, None, body), call)

        return run if iscoroutinefunction(function) or iscoroutinefunction(inspect.unwrap(function)) else in_thread(run)


def _run(loan: Loan, call: Callable[[], Any]) -> Any:
    """Runs a function in this thread. A coroutine gets its own event loop, and sends its queries back here."""
    try:
        loan.begin()
        with in_service():
            value = call()
            if inspect.isawaitable(value):
                value = async_to_sync(completed_on_own_loop)(value)
        loan.finish()
    except Exception as error:  # noqa: BLE001  # it is raised again
        raise loan.native(ungrouped(error))  # noqa: B904  # it has a cause of its own
    finally:
        loan.end()
    return value


async def _run_async(alias: str, branch: object, body: CodeType | None, call: Callable[[], Any]) -> Any:
    """Runs an async function on the participant's event loop, with a thread of its own for `sync_to_async`."""
    thread: Any = QueryThread(alias)
    bridge = AsyncBridge(branch, thread.note_statement)
    loan = Loan(alias, branch, branch, bridge, body)
    # `async with ThreadSensitiveContext()` would reuse an inherited context, and wait for its thread past the deadline.
    context = ThreadSensitiveContext()
    SyncToAsync.context_to_thread_executor[context] = thread
    token = SyncToAsync.thread_sensitive_context.set(context)
    try:
        await sync_to_async(loan.begin)()
        with in_service():
            value = await thread.completed(call())
        await sync_to_async(loan.finish)()
    except BaseException as error:  # noqa: BLE001  # it is raised again
        for task in query_tasks():
            task.cancel()
        raise loan.native(ungrouped(error))  # noqa: B904  # it has a cause of its own
    finally:
        bridge.close()
        SyncToAsync.thread_sensitive_context.reset(token)
        del SyncToAsync.context_to_thread_executor[context]  # a task that is left behind gets an ordinary thread
        thread.submit(loan.end)
        thread.submit(connections.close_all)
        thread.shutdown(wait=False)
    return value
