"""Carries statements from the thread in which Django runs to the event loop that owns the branch's connection."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from ..calls.running import used_too_late
from ..calls.tracking import statement


class Bridge(Protocol):
    """A plain function's branch has a bridge of its own, which is its method `run_directly`."""

    def __call__(self, function: Callable[..., Coroutine[Any, Any, Any]], sql: str, /, *arguments: Any) -> Any:
        """Runs `function(async_branch, sql, *arguments)` on the event loop, waits, and returns its result."""


class AsyncBridge:
    """The bridge of an async function. Create and close it on the event loop.

    on_statement: is called on the event loop with the SQL of each statement.
    """

    def __init__(self, branch: object, on_statement: Callable[[str], None]) -> None:
        self._branch, self._loop, self._on_statement = branch, asyncio.get_running_loop(), on_statement
        self._closed = False

    def __call__(self, function: Callable[..., Coroutine[Any, Any, Any]], sql: str, /, *arguments: Any) -> Any:
        """Runs `function(branch, sql, *arguments)` in a task of its own, and blocks until it ends."""
        return asyncio.run_coroutine_threadsafe(self._run(function, sql, arguments), self._loop).result()

    def close(self) -> None:
        """Rejects all further statements. The call itself cancels one that is running."""
        self._closed = True

    async def _run(
        self, function: Callable[..., Coroutine[Any, Any, Any]], sql: str, arguments: tuple[Any, ...]
    ) -> Any:
        if self._closed:
            raise used_too_late(self._branch)
        self._on_statement(sql)
        tracked: Any = _orm_statement
        return await tracked.__get__(self._branch)(sql, function, arguments)


@statement
async def _orm_statement(branch: object, sql: str, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """As one of the branch's statements, it cannot overlap with a statement that the function awaits itself."""
    return await function(branch, sql, *arguments)
