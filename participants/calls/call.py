"""Runs a registered function to its end. Whatever it starts on its branch completes, or the call fails.

    the function                                                  the call
    is a plain function, on an async branch                       runs it in a thread (see `placement`)
    returns a coroutine or another awaitable                      awaits it (on SQLite: is_async)
    leaves a task that uses the branch                            waits for the task
    leaves a task that fails or is cancelled after a write        fails
    leaves a task that fails before it has written                fails, or raises an alarm (see `joining`)
    leaves a task that fails before it is seen to use the branch  may raise an alarm (see `early_failures`)
    leaves a task that only reads the branch's identifiers        does not wait
    leaves a shared worker that has run its statements            waits until the worker is free
    leaves a task that may or may not use the branch              waits briefly; a later use raises an alarm
    never awaits a statement, or a coroutine holding the branch   not_awaited
    does the same in a thread to which it has handed the branch   not_awaited
    keeps such a coroutine alive through a handled exception      may raise an alarm (see `uncollected`)
    never awaits any other coroutine                              raises an alarm, or logs a warning
    drops an async generator that holds a block                   waits until the event loop has closed it
    never enters or never leaves a block                          not_entered
    runs two statements at once                                   concurrent_statements, or an alarm (see `overlaps`)
    rolls back a block, and with it the writes of other code      work_discarded, or an alarm (see `rollbacks`)
    leaves unsaved changes in a session of its own                raises an alarm (see `other_sessions`)
    catches a lock timeout, and does not repeat the statement     raises an alarm (see `caught_errors`)
    is a generator function, also under `contextmanager`          is_generator
    creates a `Refuse` without `raise`                            not_raised, or an alarm (see `unraised_refusals`)
    returns False                                                 logs a warning, once for each function
    returns a `Refuse`, or a lazy `map` or `filter`               raises an alarm
    returns an unfinished future that the call does not await     raises an alarm (see `returned_futures`)
    returns an exception or a function that nobody reads          raises an alarm (see `returned_values`)

A function that returns `Started` has handed its step to background work, which may read the branch's names and must not
delay the answer. Only tasks that have already run a statement are waited for then.
"""

import asyncio
import inspect
import logging
import sys
from collections.abc import Callable
from contextlib import _GeneratorContextManagerBase
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final, NamedTuple

from ..manager import BranchId
from ..timeouts import CLOCK_RESOLUTION_S, WorkLimit
from .caught_errors import report_caught_errors
from .dropped import UNSENT_CALL
from .early_failures import report_early_failures, watch_for_failure
from .error_results import check_error_result
from .generator_exit import watch_dropped_generators
from .joining import wait_for_tasks
from .missing_await import never_awaited, settle_dropped, unfinished_elsewhere, warn_of_ignored_statement
from .new_tasks import is_unstarted, on_new_task
from .outcomes import Refuse, ungrouped
from .outside_writes import watch_libraries
from .overlaps import fail_for_overlap, is_caused_by_overlap, report_overlaps
from .placement import Placement
from .pool_jobs import watch_pool_jobs
from .references import close_cancelled, follow_task, holds, tasks_of, watch_dropped_coroutines
from .returned_futures import RETURNED_FUTURE, is_unconfirmed_future
from .returned_values import check_ignored_result
from .rollbacks import report_losses
from .running import OutsideWrites, RunningCall, calls_by_branch, current_call
from .started import Started, check_completion
from .threaded import NEEDS_THE_LOOP, ThreadedCall, awaited_after_thread, no_thread
from .tracking import not_entered, with_of
from .uncollected import watch_leftovers
from .unraised_refusals import NOT_RAISED, UnraisedRefusals
from .unwinding import with_causes

_log = logging.getLogger(__name__)

_UNUSABLE_CONNECTION: Final = frozenset(
    {"ConnectionDoesNotExistError", "IdleInTransactionSessionTimeoutError", "InterfaceError", "InternalClientError"}
)
"""The errors of asyncpg for a connection that is busy or closed."""

_CANCEL_WITHIN_S: Final = 1.0
"""How long a failed call waits for the statement that it cancels in another task."""


class Call(NamedTuple):
    """A registered function with its arguments. name: for messages. function: takes the branch.

    check_result: raises `Refuse` if the function's result must not be committed.
    placement: where a plain function runs if the branch is async. None means on the event loop.
    in_batch: other events are handled on the same branch.
    is_step: the function runs a saga step, so any result other than `Started` completes that step.
    declares_started: the function's return annotation is exactly `Started`.
    ignores_result: the function is a compensation, confirm or cancel, whose result is not encoded.
    is_handler: the function handles an event.
    """

    name: str
    function: Callable[[object], Any]
    writes: OutsideWrites
    check_result: Callable[[object], None] | None = None
    placement: Placement | None = None
    in_batch: bool = False
    is_step: bool = False
    declares_started: bool = False
    ignores_result: bool = False
    is_handler: bool = False

    def run(self, branch: object, kind: str = "operation") -> Any:
        """Runs the function on a synchronous branch. Raises what the function raises, and `Refuse` for a mistake."""
        call = self._begin(branch)
        call.in_thread = call.on_sqlite = True
        call.begin_in_thread()
        watch_pool_jobs()
        token = current_call.set(call)
        calls_by_branch[id(call.branch)] = call
        try:
            with self._watch_refusals(call):
                value = self.function(branch)
            if inspect.iscoroutine(value):
                value.close()
            if inspect.isawaitable(value):
                raise Refuse(
                    f"is_async: an async {kind} does nothing on SQLite; write it as a plain `def`, and do not return"
                    " the result of an async call"
                )
            _require_complete(call, value)
        except Exception as error:  # noqa: BLE001
            call.failed = True
            _raise_mistake(call, error)
            raise _driver_error(error)  # noqa: B904  # it may have a cause of its own
        finally:
            call.over = True
            call.tree.forget()
            calls_by_branch.pop(id(call.branch), None)
            current_call.reset(token)
        return _returned(self, call, value)

    async def run_async(self, branch: object, within_s: float) -> Any:
        """Like `run`, on an async branch. Also raises `TimeoutError` after `within_s`."""
        on_new_task(_follow)
        watch_dropped_generators()
        call = self._begin(branch)
        call.task, call.is_async = asyncio.current_task(), self.placement is None
        limit = WorkLimit(within_s)
        timeout = asyncio.timeout_at(limit.deadline_s)
        try:
            async with timeout:
                with self._watch_refusals(call):
                    value = await self._completed(call, limit.deadline_s)
        except Exception as error:
            limit.report_overrun(_key_of(branch), self.name)
            if isinstance(cause := _driver_error(error), TimeoutError):
                limit.report(_key_of(branch), cause)
            await _cancel_statement(call)
            if call.mistake is None and timeout.expired() and any(map(_is_connection_unusable, with_causes(error))):
                # The blocks could not roll back after the deadline: several tasks tried at once, or the server's idle
                # timeout, which is just as long, had ended the session.
                raise TimeoutError from error
            _raise_mistake(call, error)
            raise _driver_error(error)  # noqa: B904  # it may have a cause of its own
        limit.report_overrun(_key_of(branch), self.name)
        return _returned(self, call, value)

    def _begin(self, branch: object) -> RunningCall:
        watch_dropped_coroutines()
        watch_libraries()
        call = RunningCall(self.name, branch, self.writes)
        call.in_batch = self.in_batch
        return call

    def _watch_refusals(self, call: RunningCall) -> UnraisedRefusals:
        if self.writes is OutsideWrites.REFUSED:
            return UnraisedRefusals(lambda: call.fail("not_raised", NOT_RAISED))
        # A failure would be retried forever, or would not undo what the function goes on to do outside its branch.
        return UnraisedRefusals(lambda: call.alarm(NOT_RAISED, is_loss=True))

    async def _completed(self, call: RunningCall, deadline_s: float) -> Any:
        references = sys.getrefcount(call.branch)
        token = current_call.set(call)
        calls_by_branch[id(call.branch)] = call
        try:
            if self.placement is None or self.placement.on_loop or not hasattr(call.branch, "synchronous"):
                value = self.function(call.branch)
            else:
                value = await self._in_thread(call, self.placement, deadline_s)
                if call.in_thread and not inspect.isawaitable(value):
                    await call.generators.wait()
                    if call.tree.has_tasks:  # a helper that was called with `branch.run` has created them
                        call.tasks.discard(call.task)
                        await wait_for_tasks(call, value, deadline_s)
                    _require_complete(call, value)
                    return value
                if call.in_thread and not self.placement.is_declared:
                    value = awaited_after_thread(value, call.name, self.placement)
                call.in_thread = False
            if inspect.isawaitable(value):
                value = await value
            while type(value) is CoroutineType:  # `return branch.execute(...)` in an `async def`
                value = await value
            if call.generators.closing:
                await call.generators.wait()
            call.tasks.discard(call.task)
            # Searching all tasks is slow, and needless unless something new refers to the branch.
            if call.tasks or call.unstarted or call.lent or sys.getrefcount(call.branch) != references:
                call.may_have_garbage = True
                await wait_for_tasks(call, value, deadline_s)
            _require_complete(call, value)
        except BaseException as error:
            call.failed = True
            call.failed_tasks.clear()
            _discard_unstarted(call, error)
            _give_up_connection(call)
            raise
        finally:
            call.over = True
            if call.blocks:
                call.generators.abandon()
            call.task = None  # a task that outlives the call keeps `call` alive
            call.followed.forget()
            call.tree.forget()
            calls_by_branch.pop(id(call.branch), None)
            current_call.reset(token)
        return value

    async def _in_thread(self, call: RunningCall, placement: Placement, deadline_s: float) -> Any:
        branch: Any = call.branch
        published = len(branch.events)
        watch_pool_jobs()
        threaded = ThreadedCall(call, placement)
        sync_branch = branch.synchronous(threaded.bridge)
        call.lent.append(sync_branch)
        try:
            value = await threaded.run(lambda: self.function(sync_branch))
        except asyncio.CancelledError:
            if threaded.never_began and asyncio.get_running_loop().time() >= deadline_s - CLOCK_RESOLUTION_S:
                call.mistake = no_thread(placement.threads)
            raise
        if value is not NEEDS_THE_LOOP:
            return value
        del branch.events[published:]
        return self.function(branch)


def _follow(task: asyncio.Task[Any]) -> None:
    """Called for every new task of the event loop."""
    call = current_call.get()
    if call is not None and not call.over:
        watch_for_failure(call, task, has_branch=follow_task(call, task))


def _key_of(branch: object) -> BranchId:
    # An application's own manager may pass any object as the branch.
    return BranchId(getattr(branch, "gid", "?"), getattr(branch, "branch", "?"))


def _is_connection_unusable(error: BaseException) -> bool:
    return type(error).__module__.startswith("asyncpg.") and type(error).__name__ in _UNUSABLE_CONNECTION


def _driver_error(error: BaseException) -> BaseException:
    """Unwraps a driver's error that a library has wrapped, because the managers map only the drivers' errors."""
    error = ungrouped(error)
    # This error of pandas is an `OSError`, so it would count as a lost connection, and be retried.
    if (type(error).__module__, type(error).__name__) == ("pandas.errors", "DatabaseError"):
        error = error.__cause__ or error
    while type(error).__module__.startswith(("sqlalchemy.", "sqlite3")) and error.__cause__ is not None:
        error = error.__cause__
    return error


def _discard_unstarted(call: RunningCall, error: BaseException) -> None:
    """Disposes of the statements that a failed call has not run."""
    for coroutine in filter(is_unstarted, call.elsewhere.copy().values()):
        if isinstance(error, TypeError | AttributeError):
            unfinished_elsewhere(call, coroutine)
        coroutine.close()
    if not call.unstarted:
        return
    tasks: dict[object, asyncio.Task[Any]] = {task.get_coro(): task for task in tasks_of(call)}
    for site, coroutine in call.unstarted.items():
        if not is_unstarted(coroutine):
            continue
        if coroutine in tasks:
            tasks[coroutine].cancel()
            continue
        if isinstance(error, TypeError | AttributeError):  # the function took the coroutine for its result
            never_awaited(call, coroutine)
        elif isinstance(error, Refuse) and call.mistake is None:
            warn_of_ignored_statement(call, site, coroutine)
        coroutine.close()


def _give_up_connection(call: RunningCall) -> None:
    """Tells the branch if tasks of a failed call may go on using the driver's connection, as after a `gather`."""
    if not call.tree.has_tasks or (call.pooled is None and not call.rejected):
        return
    # Reconnecting is slow, so a task that only calls another service does not count.
    if any(task in call.tasks or holds(task.get_coro(), (call.branch, *call.lent)) for task in tasks_of(call)):
        branch: Any = call.branch
        branch.is_still_in_use = True


async def _cancel_statement(call: RunningCall) -> None:
    """Frees the connection for the rollback, for example after a `gather` that failed early."""
    if (task := call.busy) is not None:
        task.cancel()
        await asyncio.wait([task], timeout=_CANCEL_WITHIN_S)


def _require_complete(call: RunningCall, value: object) -> None:
    """Raises `Refuse` if the function, which has returned `value`, left work undone."""
    if isinstance(value, GeneratorType | AsyncGeneratorType):
        advice = "return a list instead" if value.__name__ == "<genexpr>" else "use return instead of yield"
        call.fail("is_generator", f"returned a generator, whose code does not run: {advice}")
    if isinstance(value, _GeneratorContextManagerBase):
        call.fail("is_generator", "returned a context manager, whose code does not run: enter it in a `with` block")
    close_cancelled(call)
    settle_dropped(call)
    report_overlaps(call)
    for coroutine in call.elsewhere.copy().values():
        if inspect.getcoroutinestate(coroutine) != inspect.CORO_CLOSED:
            unfinished_elsewhere(call, coroutine)
    for coroutine in call.unstarted.values():
        if is_unstarted(coroutine):
            never_awaited(call, coroutine)
    if isinstance(value, list | tuple):  # `return [debit(branch, each) for each in ...]`
        for coroutine in value:
            if type(coroutine) is CoroutineType and is_unstarted(coroutine):
                never_awaited(call, coroutine)
                coroutine.close()
    for block, name in call.blocks.items():
        if block.is_entered:
            call.fail(
                "not_entered",
                f"returned while a {name}() block was still open. If the block is in a generator, iterate to the end,"
                " or decorate the generator with contextmanager or asynccontextmanager",
            )
        not_entered(call, name)
    for session in _sessions_of(call):
        if session.new or session.dirty or session.deleted:
            call.fail(
                "not_entered", f"added or deleted an object after its session's block: do that inside `{with_of(call)}`"
            )
        if session.block.commit_lost:
            call.fail("not_awaited", "called session.commit() without await, so a rollback undid that work: await it")
    report_losses(call)
    if call.mistake is not None:
        raise call.mistake


def _sessions_of(call: RunningCall) -> list[Any]:
    """The call's objects of the class `BranchSession`, which is not imported because its module needs SQLAlchemy."""
    return [session for each in call.lent if hasattr(session := getattr(each, "sync_session", each), "readded")]


def _report_unsaved_changes(call: RunningCall) -> None:
    """These are only alarms, because a program may change objects that it does not want to save."""
    if call.other_sessions is not None and (loss := call.other_sessions.loss()):
        call.alarm(loss, is_loss=True, fails_rehearsal=False)
    for session in _sessions_of(call):
        if (column := session.changed_after_block()) is not None:
            what = (
                f"changed {column} after the object's branch.session() block had ended, so the change was not saved. "
                "Make the change inside that block, or add the object to the session of a new block"
            )
            call.alarm(what, is_loss=True, fails_rehearsal=False)


def _report_outside_work(call: RunningCall, value: object) -> None:
    """These are only alarms, because the work may be optional, and the branch's own work is complete."""
    if call.unawaited is not None:
        where = "" if call.unawaited_site is None else f" (at {call.unawaited_site})"
        advice = "Await it, or use a synchronous client in a plain function"
        if call.on_sqlite:
            advice = "On SQLite, use a synchronous client instead"
        what = f"called {call.unawaited}() without await, so that call did not run{where}. {advice}"
        call.alarm(what, is_loss=True, fails_rehearsal=False)
    if value is not None and is_unconfirmed_future(value):
        call.alarm(RETURNED_FUTURE, is_loss=True, fails_rehearsal=False)


def _raise_mistake(call: RunningCall, error: Exception) -> None:
    """Raises the recorded mistake, if any: it says more than the exception that followed from it."""
    settle_dropped(call, error)
    if is_caused_by_overlap(call, error):
        fail_for_overlap(call)
    if call.mistake is not None and call.mistake is not error:
        raise call.mistake from error


def _returned(planned: Call, call: RunningCall, value: object) -> Any:
    report_caught_errors(call)
    if isinstance(value, Started):
        call.writes = OutsideWrites.DECLARED  # the rest of the step is outside the branch by design
        call.failed_tasks.clear()
        _report_outside_work(call, value)
        return value
    if value is not None:
        name = f"the handler of {call.name}" if planned.is_handler else call.name
        check_error_result(name, call.branch, value, is_ignored=planned.ignores_result or planned.is_handler)
    # An operation is refused for such a result, but the result of a compensation, confirm or cancel is ignored.
    if isinstance(value, Refuse):
        call.alarm("returned a Refuse instead of raising it", is_loss=True, fails_rehearsal=False)
    elif value is not None and call.latest_request is not None and value is call.latest_request():
        call.alarm(f"returned the result of {UNSENT_CALL}", is_loss=True, fails_rehearsal=False)
    elif type(value) in (map, filter):
        what = f"returned a {type(value).__name__} object, which runs nothing until it is iterated: use a for loop"
        call.alarm(what, is_loss=True, fails_rehearsal=False)
    elif planned.ignores_result and value is not None:
        check_ignored_result(call, value)
    elif planned.is_step:
        check_completion(call, value, declares_started=planned.declares_started)
    if planned.check_result is not None and value is not None:
        planned.check_result(value)
    _report_outside_work(call, value)
    _report_unsaved_changes(call)
    report_early_failures(call)
    if call.may_have_garbage:
        watch_leftovers(call)
    return value
