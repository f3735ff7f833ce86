"""The base class of the branches that plain functions receive on PostgreSQL and MariaDB."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Concatenate, cast

from ..events.event import Data, Delay, Key, Publishes
from ..manager import BranchId
from .bridge import Bridge
from .intended_writes import outside_blocks, outside_branch
from .tracking import TrackedSyncBlock


class SyncBranch[B: Publishes]:
    """Wraps an async branch in methods that block. Any thread may use it until the function returns or times out.

    A function may also hand the branch to a coroutine and return that. The coroutine then runs on the event loop, where
    the methods behave like those of the async branch.

    gid, branch: the transaction's id and the branch's name.
    """

    def __init__(self, async_branch: B, key: BranchId, bridge: Bridge) -> None:
        self.async_branch, self._bridge = async_branch, bridge
        self.gid, self.branch = key
        self.before_sql: Callable[[], None] = lambda: None
        """For adapters: is called in the application's thread before it uses the connection through this object."""

    @property
    def idempotency_key(self) -> str:
        """An idempotency key for external services, which is the same for every retry of the branch's work."""
        return BranchId(self.gid, self.branch).idempotency_key

    def publish(self, topic: str, key: Key, data: Data, *, after_s: Delay = 0.0) -> None:
        """Publishes an event, which exists if and only if this transaction commits. See `Publishes.publish`."""
        publish = partial(self.async_branch.publish, topic, key, data, after_s=after_s)
        if self._bridge.on_loop:
            publish()
            return

        async def on_loop() -> None:
            publish()

        self._bridge.run(on_loop, sends_sql=False)

    def run[**P, T](
        self, function: Callable[Concatenate[B, P], Awaitable[T]], /, *arguments: P.args, **options: P.kwargs
    ) -> T:
        """Awaits `function(async_branch, ...)` on the event loop, and returns its result. For reusing async helpers."""
        if not self._bridge.on_loop:
            self.before_sql()
        return self.run_directly(function, *arguments, **options)

    def run_directly[**P, T](
        self, function: Callable[Concatenate[B, P], Awaitable[T]], /, *arguments: P.args, **options: P.kwargs
    ) -> T:
        """For adapters: like `run`, but does not call `before_sql`."""
        work = partial(function, self.async_branch, *arguments, **options)

        async def intended() -> T:
            with outside_branch():  # the task that runs the helper does not have this thread's context
                return await work()

        return self._bridge.run(intended if outside_blocks.get() else work)

    def _statement[T](self, method: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        if self._bridge.on_loop:
            return cast("T", method(*arguments))
        self.before_sql()
        return self._bridge.run(partial(method, *arguments))

    def _block[T](self, name: str, create: Callable[[], AbstractContextManager[T]]) -> AbstractContextManager[T]:
        if self._bridge.on_loop:
            return cast("AbstractContextManager[T]", getattr(self.async_branch, name)())
        self.before_sql()
        return TrackedSyncBlock(self._bridge.call, f"branch.{name}", create())
