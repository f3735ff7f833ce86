"""Runs and compensates saga steps with an adapter's `do` and `undo`."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from outlast.coordinator.protocol.causes import OPERATION_FAILED, TOO_SLOW
from outlast.coordinator.protocol.messages import (
    Answer,
    Do,
    Done,
    Gid,
    Halt,
    Pending,
    Refused,
    Stamp,
    Started,
    StepRequest,
)

from ..calls import started
from ..calls.returned_values import unstarted_coroutines_in
from ..failed_operations import compensating, remember
from ..manager import BranchId
from ..operations import Refuse, outcome_of, refused
from ..records.branch_tables import Records
from ..rules.branch import Horizon
from ..rules.step import (
    HALTED_REASON,
    Reaction,
    StepRecord,
    StepState,
    StepWork,
    not_undone,
    to_undo,
)
from ..rules.step import finish as finish_step
from ..rules.step import receive as receive_step
from ..timeouts import WorkLimit
from .doubtful_outcomes import lost_response
from .file import PRUNED_PER_MESSAGE, AdapterFile, stored_value
from .methods import AdapterMethods, proves_work, unsettled

_log = logging.getLogger(__name__)


class _Attempt(NamedTuple):
    """How one attempt to run a step has ended.

    needs_undo: the step is refused, but may have had effects. unsent: its result, if that is not JSON.
    may_have_run: a pivot is refused, but an interrupted call may have done its work.
    """

    outcome: Done | Started | Refused | Pending
    needs_undo: bool = False
    unsent: Any = None
    may_have_run: bool = False


class StepRunner:
    """Does the work that the state machine in `rules.step` asks for, and stores its records."""

    def __init__(self, methods: AdapterMethods, file: AdapterFile, now: Callable[[], float]) -> None:
        self._methods = methods
        self._file = file
        self._now = now

    async def answer(self, gid: Gid, message: StepRequest, stamp: Stamp, horizon: Horizon) -> Answer:
        """Handles one message about a step."""
        key = BranchId(message.gid, message.branch)
        refusal = self._unsupported(message)

        def look(records: Records) -> tuple[StepRecord, StepRecord, Reaction]:
            before = stored = records.steps.load(gid, key.branch)
            reaction = receive_step(before, horizon, self._file.ended_sagas.of(gid.cluster), message, stamp)
            if reaction.work is StepWork.RUN and refusal is None and before.state is StepState.UNKNOWN:
                stored = reaction.record
                records.steps.save(gid, key.branch, stored, self._now())
            return before, stored, reaction

        unsent = None
        while True:
            before, stored, reaction = await self._file.transact(look)
            if reaction.work is StepWork.RUN:
                again = before.state is StepState.BEGUN
                attempt = _Attempt(refusal) if refusal else await self._run(key, reaction.record, message, again)
                outcome, unsent = attempt.outcome, attempt.unsent
                if again and isinstance(outcome, Refused) and (refusal or outcome.retryable):
                    # An earlier call may have done the step, and this call could not find out.
                    outcome = Pending(gid=key.gid, branch=key.branch, reason=outcome.reason)
                # A refused first call leaves nothing behind, not even the `BEGUN` record.
                known = before if isinstance(outcome, Refused) else stored
                reaction = finish_step(
                    known, message, outcome, undo_refused=attempt.needs_undo, may_have_run=attempt.may_have_run
                )
            elif reaction.work is StepWork.UNDO and (why := await self._compensate(key, stored, message, unsent)):
                return not_undone(stored, message, why)
            if reaction.record != stored or not self._file.has_saved(gid.cluster, horizon):
                store = partial(self._store, gid, key, stored, reaction.record)
                await self._methods.watch(key, self._file.save(gid.cluster, horizon, store))
            if reaction.answer is not None:
                return reaction.answer

    def _store(self, gid: Gid, key: BranchId, stored: StepRecord, after: StepRecord, records: Records) -> None:
        """Stores a step's record, and prunes old ones. Runs in the record file's thread."""
        if after != stored:
            if after.state is StepState.UNKNOWN:
                records.steps.forget(gid, key.branch)
            else:
                records.steps.save(gid, key.branch, after, self._now())
        self._file.ended_sagas.prune(records.steps, PRUNED_PER_MESSAGE)

    def _unsupported(self, message: StepRequest) -> Refused | None:
        """Returns a refusal if the subclass lacks a method that the step needs."""
        if not self._methods.has("do"):
            reason = "no_steps: this participant has no `do`"
        elif isinstance(message, Do) and message.kind == "step" and not self._methods.has("undo"):
            reason = "not_undoable: this participant has no `undo` method"
        else:
            return None
        return Refused(gid=message.gid, branch=message.branch, reason=reason)

    async def _run(self, key: BranchId, record: StepRecord, message: StepRequest, again: bool) -> _Attempt:
        """Runs `do`, unless `find_done` finds the work of an earlier call."""
        left_s, method = self._methods.interruptions.left_s(key), "find_done"
        limit = WorkLimit(self._methods.work_within_s)
        try:
            async with asyncio.timeout_at(limit.deadline_s):
                payload, value = stored_value(record.payload), None
                if again and self._methods.has("find_done"):
                    halt = isinstance(message, Halt)
                    value = await (self._methods.find_settled if halt else self._methods.find)(key, payload)
                    if not proves_work(value) and halt:
                        return _Attempt(refused(key, Refuse(HALTED_REASON)))
                if proves_work(value):
                    self._methods.alarms.check_found(key, value)
                else:
                    method = "do"
                    with started.watching() as created:
                        value = await self._methods.watch(key, self._methods.call("do", key, payload))
                    if created and value is None:
                        self._methods.alarms.started_not_returned(key)
                    # `return` instead of `raise` must not commit a declined payment. An ordinary step is compensated.
                    if isinstance(value, Refuse) and record.kind != "step":
                        raise value
                    if record.kind != "step":  # an unusable result would count as done
                        _require_awaited(value)
        except Refuse as refuse:
            return await self._refused(method, key, record, refuse, left_s if again else None)
        except Exception as error:  # noqa: BLE001  # whatever it raises, the step may be done
            reason = _failure_reason(error, key, limit, "saga step")
            return _Attempt(Pending(gid=key.gid, branch=key.branch, reason=reason))
        return self._returned(method, key, record, value)

    async def _refused(
        self, method: str, key: BranchId, record: StepRecord, refuse: Refuse, left_s: float | None
    ) -> _Attempt:
        """Interprets a refusal from `do` or `find_done`.

        left_s: how much longer an interrupted call could take effect when this attempt began; None if there was none.
        """
        can_search, is_final = self._methods.has("find_done"), not refuse.retryable and record.kind != "retry"
        cause = lost_response(refuse)
        # Without `find_done`, a harmless timeout would lead to a needless `undo`, or to a `do` of a cancelled pivot.
        if cause is not None and method == "do" and can_search and not is_final:
            self._methods.interruptions.note(key)
            return _Attempt(Pending(gid=key.gid, branch=key.branch, reason=refuse.reason))
        if left_s is not None:
            # A service may reject a retry, for example while it is still working on the call that was interrupted.
            if not is_final:
                return _Attempt(refused(key, refuse))  # the step stays on record as begun
            if can_search and left_s > 0:
                return _Attempt(refused(key, unsettled(left_s)))
            if not can_search and record.kind == "step":
                return _Attempt(refused(key, refuse), needs_undo=True)
        if record.kind != "retry":  # from here on, Outlast relies on the step having had no effect
            if method == "find_done":
                self._methods.alarms.search_refused(key)
            elif cause is not None:
                self._methods.alarms.refused_after(method, key, cause)
            elif can_search:
                await self._methods.alarms.verify_refusal(
                    key, partial(self._methods.find, key, stored_value(record.payload))
                )
            elif left_s is not None:
                self._methods.alarms.refused_after_interruption(key)
        return _Attempt(refused(key, refuse), may_have_run=left_s is not None and not can_search)

    def _returned(self, method: str, key: BranchId, record: StepRecord, value: Any) -> _Attempt:
        """Interprets a step's result from `do` or `find_done`."""
        # The work cannot be rolled back, and counting the step as done would skip its approval.
        if started.contains_started(value) or (value is started.Started and record.kind != "step"):
            self._methods.alarms.assumed_started(method, key)
            return _Attempt(Started(gid=key.gid, branch=key.branch))
        if method == "find_done" and self._methods.search_skips_approval and not isinstance(value, started.Started):
            self._methods.alarms.completed_by_search(key)
        try:
            outcome = outcome_of(key, value)
        except Refuse as refuse:
            if record.kind == "step":
                _log.error("step %s of %s will be compensated: %s", key.branch, key.gid, refuse.reason)
                self._methods.interruptions.note(key)
                unsent = None if isinstance(value, Exception) else value
                return _Attempt(refused(key, refuse), needs_undo=True, unsent=unsent)
            _log.error("step %s of %s is done, but its result is lost: %s", key.branch, key.gid, refuse.reason)
            self._methods.alarms.check_unstorable(method, key, value)
            return _Attempt(Done(gid=key.gid, branch=key.branch, fault=refuse.reason))
        self._methods.alarms.check_result(method, key, value)
        if record.kind == "step" and self._methods.parameters["undo"].reads_done:
            self._methods.alarms.check_stored(method, key, value)
        return _Attempt(outcome)

    async def _compensate(self, key: BranchId, stored: StepRecord, message: StepRequest, unsent: Any) -> str | None:
        """Runs `undo`. Returns None on success, or else the reason for the failure."""
        payload, done = map(stored_value, to_undo(stored, message))
        limit = WorkLimit(self._methods.work_within_s)
        try:
            async with asyncio.timeout_at(limit.deadline_s):
                if stored.state in (StepState.BEGUN, StepState.REFUSING):
                    await self._methods.reverse("undo", key, payload, unsent)
                else:
                    await self._methods.end("undo", key, payload, done)
        except Exception as error:  # noqa: BLE001  # whatever it raises, it is called again
            with compensating(key):
                return _failure_reason(error, key, limit, "the compensation of step")
        return None


def _require_awaited(result: Any) -> None:
    if coroutines := unstarted_coroutines_in(result):
        name = getattr(coroutines[0], "__qualname__", "a function")
        for coroutine in coroutines:
            coroutine.close()
        raise RuntimeError(f"`do` called {name}() without await, and returned its coroutine, so that call did not run")


def _failure_reason(error: Exception, key: BranchId, limit: WorkLimit, what: str) -> str:
    """Returns the reason to report to the coordinator, and logs the traceback of an unexpected exception."""
    if isinstance(error, Refuse):
        return error.reason
    if isinstance(error, TimeoutError):
        limit.report(key, error)
        return TOO_SLOW
    _log.error("%s %s of %s failed and will be retried", what, key.branch, key.gid, exc_info=error)
    remember(key, error)
    return OPERATION_FAILED
