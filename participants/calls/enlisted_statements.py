"""Notices a missing `await` on a connection or session that an application has enlisted.

As in an operation, only a dropped coroutine that holds the connection counts, or one that would have enlisted a branch.
Other coroutines are ignored.
"""

import gc
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from types import CodeType
from typing import Any, Final

from .dropped import on_dropped_coroutine
from .references import holds, leads_to

_watches: Final[ContextVar[tuple["StatementWatch", ...]]] = ContextVar("outlast_statement_watches", default=())


class StatementWatch:
    """Watches one branch, in the task that has enlisted it and in the tasks that this one creates."""

    def __init__(self) -> None:
        self._connections: tuple[object, ...] = ()
        self._transaction: object = None
        self._is_harmless: Callable[[str], bool] | None = None
        self._mistake: str | None = None

    def start(
        self, transaction: object, *connections: object, is_harmless: Callable[[str], bool] | None = None
    ) -> None:
        """Starts to watch.

        transaction: leads to all connections, but a coroutine that holds it may only want its gid.
        connections: the objects through which the application can run a statement in the branch.
        is_harmless: takes the qualified name of a dropped coroutine, and says whether the branch does its work anyway.
        """
        self._transaction, self._connections, self._is_harmless = transaction, connections, is_harmless
        on_dropped_coroutine(_notice)
        # Branches are closed by another task, which cannot reset the variable. So stopped watches are removed here.
        _watches.set((*(watch for watch in _watches.get() if watch.is_running), self))

    @property
    def is_running(self) -> bool:
        """Whether the watch has been started and not stopped."""
        return bool(self._connections)

    def stop(self) -> None:
        """Stops watching, and releases all references to the branch."""
        self._transaction, self._connections, self._is_harmless = None, (), None

    def notice(self, coroutine: Coroutine[Any, Any, Any]) -> bool:
        """Records a mistake and returns True if the dropped `coroutine` would have worked in the branch."""
        variables = [each for each in gc.get_referents(coroutine) if each is not self._transaction]
        if not self.is_running or not leads_to(variables, self._connections):
            return False
        name = getattr(coroutine, "__qualname__", repr(coroutine))
        if self._is_harmless is not None and self._is_harmless(name):
            return False
        self.fail(f"{name}() was called without await, so it did not run")
        return True

    def fail(self, mistake: str) -> None:
        """Records a mistake. Only the first one is reported."""
        self._mistake = self._mistake or mistake

    def require_awaited(self) -> None:
        """Raises RuntimeError if work in the branch was lost."""
        if self._mistake is not None:
            raise _not_awaited(self._mistake)


class TransactionWatch(StatementWatch):
    """Watches for dropped coroutines that hold the transaction itself, as after `save_order(tx)` without `await`.

    Such a coroutine may only want the gid. So it counts if its own code calls `enlist`, or if nothing was enlisted.
    """

    def __init__(self) -> None:
        super().__init__()
        self._suspicion: str | None = None

    def notice(self, coroutine: Coroutine[Any, Any, Any]) -> bool:
        """Records a mistake and returns True if the dropped `coroutine` would have enlisted a branch."""
        if not self.is_running or not holds(coroutine, self._connections):
            return False
        code: CodeType = coroutine.cr_code  # type: ignore[attr-defined]  # only native coroutines are reported
        mistake = f"{code.co_qualname}() was called without await, so it did not run"
        if _calls_enlist(code):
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


def _not_awaited(mistake: str) -> RuntimeError:
    return RuntimeError(f"{mistake}, and the transaction is aborted: await it")


def _notice(coroutine: Coroutine[Any, Any, Any]) -> bool:
    return any(watch.notice(coroutine) for watch in _watches.get())
