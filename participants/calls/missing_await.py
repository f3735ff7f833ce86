"""Reports a coroutine that a call has not awaited, with its line and with advice that fits the kind of function."""

import logging
from collections.abc import Coroutine
from functools import lru_cache
from typing import Any

from .call_site import CallSite
from .dropped import dropping_frame, is_collected, site_of_ignored_result, site_of_tested_result
from .running import RunningCall
from .unwinding import Drop

_log = logging.getLogger(__name__)


def note_dropped(call: RunningCall, coroutine: Coroutine[Any, Any, Any]) -> None:
    """Fails `call` because of `coroutine`, which is being dropped, unless an exception may be the cause.

    In that case, `settle_dropped` decides when the function has ended.
    """
    if is_collected():
        never_awaited(call, coroutine)
        return
    site = site_of_ignored_result() or site_of_tested_result()
    frame = dropping_frame()
    if site is not None or frame is None or not CallSite(frame).can_await:
        never_awaited(call, coroutine, site)
    elif call.dropped is None:
        call.dropped = Drop(getattr(coroutine, "__qualname__", "a coroutine"), frame)


def settle_dropped(call: RunningCall, error: Exception | None = None) -> None:
    """Fails `call` because of its dropped coroutine, if any, unless `error`, which ended the function, explains it."""
    if call.dropped is not None and (error is None or not call.dropped.is_caused_by(error)):
        _fail(call, call.dropped.name, None)


def never_awaited(call: RunningCall, coroutine: Coroutine[Any, Any, Any], site: CallSite | None = None) -> None:
    """Fails `call` because of `coroutine`. site: where it was created, which `call` already knows for a statement."""
    site = site or next((key for key, each in call.unstarted.copy().items() if each is coroutine), None)
    _fail(call, getattr(coroutine, "__qualname__", "a coroutine"), site)


def _fail(call: RunningCall, name: str, site: CallSite | None) -> None:
    call.fail("not_awaited", f"called {name}() without await, so it did not run: {_advice(call, site)}", site)


def _advice(call: RunningCall, site: CallSite | None) -> str:
    """How to run a coroutine, which depends on the kind of function that has created it."""
    if call.on_sqlite:
        return "on SQLite, write helpers as plain `def`s"
    if call.is_async if site is None else site.can_await:
        return "add the missing await"
    if call.in_thread:
        return "use branch.run(helper, ...), which passes the branch for you, or await it in an `async def`"
    if call.is_async:
        return (
            "the call is in a plain function that has an async branch. Make that function an `async def`, and await"
            " both the function and the call. If the operation should be synchronous, remove its async decorator"
        )
    return (
        "await it in an `async def`. A plain `def` gets an async branch if it refers to any async code. To keep it"
        " synchronous, annotate its branch as SyncPostgresBranch or SyncMariaDbBranch, use no async decorator, and call"
        " async helpers with branch.run(helper, ...)"
    )


def warn_of_ignored_statement(call: RunningCall, site: CallSite, coroutine: Coroutine[Any, Any, Any]) -> None:
    """Warns that `call` has refused without running a statement, as after `if branch.fetchval(...): raise Refuse`.

    The refusal keeps its reason, because a correct function may also create a statement that it then does not need.
    """
    _warn_of_refusal(call.name, getattr(coroutine, "__qualname__", "a statement"), str(site))


@lru_cache(maxsize=256)  # once for each line
def _warn_of_refusal(function: str, statement: str, site: str) -> None:
    _log.warning(
        "%s raised Refuse, but never awaited its call of %s() (at %s). If the refusal depends on the result of that "
        "call, add the missing await",
        function,
        statement,
        site,
    )


def unfinished_elsewhere(call: RunningCall, coroutine: Coroutine[Any, Any, Any]) -> None:
    """Fails `call` because of `coroutine`, which comes from another thread or from a task that is not the call's."""
    call.fail(
        "not_awaited",
        f"called {getattr(coroutine, '__qualname__', coroutine)}() in another thread or task, and nothing awaited it:"
        " await it in the function itself, or make the function and its helpers plain `def`s, which run in a thread"
        " with a synchronous branch",
    )


def note_other_coroutine(call: RunningCall, name: str) -> None:
    """Reports a dropped coroutine that does not hold the branch, which does not fail the call."""
    if (site := site_of_ignored_result()) is None:
        _warn_of_dropped(call.name, name)
    elif call.unawaited is None:
        call.unawaited, call.unawaited_site = name, site


@lru_cache(maxsize=256)  # once for each pair
def _warn_of_dropped(function: str, coroutine: str) -> None:
    _log.warning(
        "a call of %s() was never awaited while %s was running, so that call did not run. Unless it was cancelled or "
        "is not needed, add the missing await",
        coroutine,
        function,
    )
