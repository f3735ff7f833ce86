"""Decorators for an async branch's methods, which detect statements and blocks that an operation never runs.

Calling `branch.execute(...)` only creates a coroutine, and calling `branch.transaction()` only creates a context
manager. Neither can notice that it is never used, so each is recorded when it is created.
"""

import asyncio
import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial, wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, cast

from .call_site import CallSite
from .outcomes import Refuse
from .overlaps import Attempt, entry_from
from .running import RunningCall, call_of, current_call, used_too_late
from .write_recognition import may_write
from .write_recording import run_noted

_QUERY_METHODS: Final = frozenset({"branch.fetch", "branch.fetchrow", "branch.fetchval", "branch.one"})


def statement[Statement: Callable[..., Coroutine[Any, Any, Any]]](method: Statement) -> Statement:
    """Marks a method that runs SQL: its coroutine must be awaited, and only one may run at a time."""
    name = f"branch.{method.__name__}"

    async def run(call: RunningCall, key: CallSite, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        del call.unstarted[key]
        if call.generators.closing and call.busy is not asyncio.current_task():
            await call.generators.wait_to_use_branch()
        if call.over:
            raise used_too_late(call.branch)
        task = asyncio.current_task()
        if task is None or call.busy is task:  # one method of the branch calls another
            return await method(call.branch, *arguments, **options)
        if call.busy is not None:
            raise call.fail(
                "concurrent_statements",
                f"started {name}() while another statement was running: a branch has one connection, so await its"
                " statements one after the other, without gather or create_task",
            )
        call.busy = task
        call.tasks.add(task)
        if task is not call.task:
            call.tree.record_use(task, writes=not _is_query(name, arguments))
        try:
            if call.history.position:
                return await run_noted(call, method, arguments, options)
            return await method(call.branch, *arguments, **options)
        finally:
            call.busy = None

    async def run_elsewhere(call: RunningCall, key: object, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Unlike `run`, does not record the task, which may be a shared worker that must not be joined or cancelled."""
        try:
            if call.over:
                raise used_too_late(call.branch, call)
            return await run_noted(call, method, arguments, options)
        finally:
            del call.elsewhere[key]

    run.__qualname__ = run_elsewhere.__qualname__ = name

    class Bound(partial[Any]):
        """A partial of the method, so that `inspect` and `mock` still see a coroutine function."""

        def __call__(self, /, *arguments: Any, **options: Any) -> Any:
            branch = self.args[0]
            if branch.ended:  # raised here, because the caller may be a thread that never awaits the statement
                raise used_too_late(branch)
            if (call := call_of(branch)) is None:
                return method(branch, *arguments, **options)
            key = CallSite(sys._getframe(1))  # noqa: SLF001  # the documented name
            if call is current_call.get():
                coroutine = call.unstarted[key] = run(call, key, arguments, options)
            else:
                coroutine = call.elsewhere[key] = run_elsewhere(call, key, arguments, options)
            return coroutine

    class Descriptor:
        def __get__(self, branch: object, owner: type | None = None) -> Any:
            if branch is None:
                return method
            bound = Bound(method, branch)
            # A partial of a partial without attributes calls the innermost function directly.
            vars(bound)["__name__"] = method.__name__
            return bound

    return cast("Statement", Descriptor())


def _is_query(method_name: str, arguments: tuple[Any, ...]) -> bool:
    return method_name in _QUERY_METHODS and bool(arguments) and not may_write(arguments[0])


def block[Block: Callable[..., AbstractAsyncContextManager[Any]]](method: Block) -> Block:
    """Marks a method that returns an async context manager: it must be entered and left."""

    @wraps(method)
    def create(branch: object, /, *arguments: Any, **options: Any) -> AbstractAsyncContextManager[Any]:
        manager = method(branch, *arguments, **options)
        call = call_of(branch)
        if call is None or call.over:
            return manager
        return _TrackedBlock(call, f"branch.{method.__name__}", manager)

    return cast("Block", create)


def lend(branch: object, connection: object, *, is_pooled: bool = False) -> None:
    """Tells the call of `branch` that its function has direct access to the driver's connection, or to a proxy."""
    call = call_of(branch)
    if call is not None and not any(each is connection for each in call.lent):
        call.lent.append(connection)
        if is_pooled:
            call.pooled = connection


def not_entered(call: RunningCall, name: str) -> Refuse:
    """Fails `call` because of a block that the method `name` has made."""
    advice = f"write `{with_of(call)} {name}():`"
    if name == "branch.session":
        # Without its argument, the block would run, but a global session such as Flask's would not use the branch.
        advice = f"write `{with_of(call)} {name}(...) as session:`, with the same arguments"
    return call.fail("not_entered", f"called {name}() without entering and leaving it: {advice}")


def with_of(call: RunningCall) -> str:
    """The statement with which the function of `call` enters a block."""
    return "with" if call.in_thread else "async with"


def tracked[T](branch: object, name: str, manager: AbstractContextManager[T]) -> AbstractContextManager[T]:
    """Like `block`, for a context manager that the method `name` of a synchronous branch has made."""
    call = call_of(branch)
    return manager if call is None else TrackedSyncBlock(call, name, manager)


def _entry(call: RunningCall) -> Attempt:
    """For `__enter__` and `__aenter__`: recognizes a retry of the `with` statement that has called them."""
    return Attempt(call, partial(entry_from, sys._getframe(2)))  # noqa: SLF001


class TrackedSyncBlock[T]:
    """A block of a synchronous branch, which the method `name` has made: it must be entered and left."""

    def __init__(self, call: RunningCall, name: str, manager: AbstractContextManager[T]) -> None:
        self._call, self._name, self._manager = call, name, manager
        self.is_entered = False
        call.blocks[self] = name

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """The function has taken the block for the session, as in `branch.session().add(...)`."""
            if name.startswith("_"):
                raise AttributeError(name)
            raise not_entered(self._call, self._name)

    def __enter__(self) -> T:
        try:
            with _entry(self._call):
                lent = self._manager.__enter__()
        except BaseException:
            self._call.blocks.pop(self, None)  # the function sees the error
            raise
        self.is_entered = True
        if lent is not None:
            self._call.lent.append(lent)
        return lent

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        try:
            return self._manager.__exit__(kind, error, traceback)
        finally:
            self._call.blocks.pop(self, None)


class _TrackedBlock:
    def __init__(self, call: RunningCall, name: str, manager: AbstractAsyncContextManager[Any]) -> None:
        self._call, self._name, self._manager = call, name, manager
        self.is_entered = False
        call.blocks[self] = name

    def __getattr__(self, name: str) -> Any:
        """The function has taken the block for the session, as in `branch.session().add(...)`."""
        if name.startswith("_"):
            raise AttributeError(name)
        raise not_entered(self._call, self._name)

    def __enter__(self) -> None:
        raise not_entered(self._call, self._name)

    def __exit__(self, *_error: object) -> None:
        """Python looks for this method before it calls `__enter__`."""

    async def __aenter__(self) -> Any:
        try:
            await self._call.generators.wait_to_use_branch()
            with _entry(self._call):
                lent = await self._manager.__aenter__()
        except BaseException:
            self._call.blocks.pop(self, None)  # the function sees the error
            raise
        self.is_entered = True
        if lent is not None:
            self._call.lent.append(lent)
        return lent

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        await self._call.generators.wait_to_use_branch()
        try:
            return await self._manager.__aexit__(kind, error, traceback)
        finally:
            self._call.blocks.pop(self, None)
