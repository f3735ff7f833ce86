"""Notices a missing `await` on a connection or session that an application has enlisted.

As in an operation, only a dropped coroutine that holds the connection counts, or one that could have enlisted a branch.
Other coroutines are ignored.
"""

import asyncio
import gc
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from inspect import getattr_static, getcoroutinelocals
from types import CodeType
from typing import Any, Final
from weakref import ref

from .dropped import is_collected, is_off_loop, of_unknown_origin, on_dropped_coroutine, on_returned_coroutine
from .new_tasks import FollowedTasks, is_unstarted, on_new_task
from .references import holds, holds_apart_from, leads_to
from .variable_loads import loads_in

_log = logging.getLogger(__name__)

_watches: Final[ContextVar[tuple[StatementWatch, ...]]] = ContextVar("outlast_statement_watches", default=())

_running: Final[set[ref[StatementWatch]]] = set()
"""All running watches, for threads that lack the context. Several threads change it, so iterate over a copy."""

_MISSING: Final = object()


class StatementWatch:
    """Watches one branch, in the task that has enlisted it, in the tasks that this one creates, and in threads."""

    def __init__(self) -> None:
        self._connections: tuple[object, ...] = ()
        self._transaction: object = None
        self._pooled: object = None
        self._tasks = FollowedTasks()
        self._is_harmless: Callable[[str], bool] | None = None
        self._mistake: str | None = None
        self._results: list[Coroutine[Any, Any, Any]] = []

    def start(
        self,
        transaction: object,
        *connections: object,
        pooled: object = None,
        is_harmless: Callable[[str], bool] | None = None,
    ) -> None:
        """Starts to watch.

        transaction: leads to all connections, but a coroutine that holds it may only want its gid.
        connections: the objects through which the application can run a statement in the branch.
        pooled: the one among them that other requests may have used before.
        is_harmless: takes the qualified name of a dropped coroutine, and says whether the branch does its work anyway.
        """
        self._transaction, self._connections, self._is_harmless = transaction, connections, is_harmless
        self._pooled = pooled
        on_new_task(_follow)
        on_dropped_coroutine(_notice)
        on_returned_coroutine(_watches, _record_result)
        # Branches are closed by another task, which cannot reset the variable. So stopped watches are removed here.
        _watches.set((*(watch for watch in _watches.get() if watch.is_running), self))
        _running.add(ref(self, _running.discard))

    @property
    def is_running(self) -> bool:
        """Whether the watch has been started and not stopped."""
        return bool(self._connections)

    def stop(self) -> None:
        """Stops watching, and releases all references to the branch."""
        self._check_results()
        self._tasks.close_cancelled(lambda coroutine: holds(coroutine, self._connections))
        self._transaction, self._connections, self._pooled, self._is_harmless = None, (), None, None
        self._tasks.forget()
        _running.discard(ref(self))

    def notice(self, coroutine: Coroutine[Any, Any, Any]) -> bool:
        """Records a mistake and returns True if the dropped `coroutine` would have worked in the branch."""
        variables = [each for each in gc.get_referents(coroutine) if each is not self._transaction]
        if not self.is_running or not leads_to(variables, self._connections):
            return False
        name = getattr(coroutine, "__qualname__", repr(coroutine))
        if self._is_harmless is not None and self._is_harmless(name):
            return False
        if is_collected() and not holds_apart_from(coroutine, self._connections, self._pooled):
            _log.error("ALARM: an application-managed transaction may have made %s", of_unknown_origin(coroutine))
            return False
        self.fail(f"{name}() was called without await, so it did not run")
        return True

    def follow(self, task: asyncio.Task[Any]) -> None:
        """Follows a task that the application has just created."""
        if self.is_running:
            self._tasks.follow(task, self.record_result)

    def record_result(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Remembers a coroutine that a thread or task has returned, and that the application may still await."""
        if holds(coroutine, self._connections):
            self._results.append(coroutine)

    def _check_results(self) -> None:
        while self._results:
            if is_unstarted(coroutine := self._results.pop()) and self.notice(coroutine):
                coroutine.close()

    def fail(self, mistake: str) -> None:
        """Records a mistake. Only the first one is reported."""
        self._mistake = self._mistake or mistake

    def require_awaited(self) -> None:
        """Raises RuntimeError if work in the branch was lost."""
        self._check_results()
        if self._mistake is not None:
            raise _not_awaited(self._mistake)


class TransactionWatch(StatementWatch):
    """Watches for dropped coroutines that hold the transaction itself, as after `save_order(tx)` without `await`.

    Such a coroutine may only want the gid. So it counts if its code calls `enlist` or passes the transaction on, or if
    nothing was enlisted.
    """

    def __init__(self) -> None:
        super().__init__()
        self._suspicion: str | None = None

    def notice(self, coroutine: Coroutine[Any, Any, Any]) -> bool:
        """Records a mistake and returns True if the dropped `coroutine` could have enlisted a branch."""
        if not self.is_running or not holds(coroutine, self._connections):
            return False
        code: CodeType = coroutine.cr_code  # type: ignore[attr-defined]  # only native coroutines are reported
        mistake = f"{code.co_qualname}() was called without await, so it did not run"
        if _calls_enlist(code) or any(
            _passes_on(value, attributes, self._connections)
            for name, value in getcoroutinelocals(coroutine).items()
            if leads_to([value], self._connections)
            for attributes in _uses(code, name)
        ):
            self.fail(mistake)
            return True
        self._suspicion = self._suspicion or mistake
        return False

    def mistake(self, *, has_branches: bool) -> RuntimeError | None:
        """The error to raise instead of committing, if any."""
        mistake = self._mistake or (None if has_branches else self._suspicion)
        return None if mistake is None else _not_awaited(mistake)


def _calls_enlist(code: CodeType) -> bool:
    return "enlist" in code.co_names or any(_calls_enlist(each) for each in code.co_consts if type(each) is CodeType)


def _uses(code: CodeType, variable: str) -> Iterator[tuple[str, ...]]:
    """For each use of `variable` in `code` and its nested functions, the attributes that are read from it."""
    yield from (load.attributes for load in loads_in(code) if load.variable == variable and not load.is_capture)
    if "super" in code.co_names and variable in code.co_varnames[:1]:
        yield ()  # `super()` takes `self` without loading it
    for nested in code.co_consts:
        if type(nested) is CodeType and variable in nested.co_freevars:
            yield from _uses(nested, variable)


def _passes_on(value: object, attributes: tuple[str, ...], wanted: tuple[object, ...]) -> bool:
    """Whether an expression hands one of `wanted` to other code, as `self.tx` does and `self.tx.gid` does not."""
    for name in attributes:
        if any(value is each for each in wanted):
            return False
        found = getattr_static(value, name, _MISSING)  # `getattr` could run the application's code
        if found is _MISSING or hasattr(type(found), "__get__"):
            break  # a method, a property or `__getattr__` receives `value`
        value = found
    return leads_to([value], wanted)


def _not_awaited(mistake: str) -> RuntimeError:
    return RuntimeError(f"{mistake}, and the transaction is aborted: await it")


def _notice(coroutine: Coroutine[Any, Any, Any]) -> bool:
    watches = [each() for each in _running.copy()] if is_off_loop() else _watches.get()
    return any(watch is not None and watch.notice(coroutine) for watch in watches)


def _follow(task: asyncio.Task[Any]) -> None:
    for watch in _watches.get():
        watch.follow(task)


def _record_result(watches: tuple[StatementWatch, ...], coroutine: Coroutine[Any, Any, Any]) -> None:
    for watch in watches:
        watch.record_result(coroutine)
