"""Runs the branches of two-phase commits with an adapter's `prepare`, `commit` and `abort`."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from outlast.coordinator.protocol.causes import TOO_SLOW
from outlast.coordinator.protocol.messages import (
    Abort,
    Answer,
    Gid,
    Pending,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    Request,
    Stamp,
    Vote,
)
from outlast.coordinator.reading.json_text import json_value

from ..manager import BranchId, Unavailable
from ..operations import Refuse, refusal_of, refused, result_of
from ..records.branch_tables import Records, StoredBranch
from ..rules.branch import BranchRecord, Horizon, State, Work, finish, receive
from ..timeouts import WorkLimit, limit_of
from .doubtful_outcomes import lost_response
from .file import PRUNED_PER_MESSAGE, AdapterFile, stored_value
from .methods import AdapterMethods


@dataclass(frozen=True, slots=True)
class Held:
    """Returned by `prepare`: the work is durable and awaits the decision. `result` is sent with the vote."""

    result: Any = None


@dataclass(frozen=True, slots=True)
class Unchanged:
    """Returned by `prepare`: the branch is read-only, so `commit` is not called.

    `abort` may still be called to clean up, without the payload.
    """

    result: Any = None


class BranchRunner:
    """Does the work that the state machine in `rules.branch` asks for, and stores its records."""

    def __init__(self, methods: AdapterMethods, file: AdapterFile, now: Callable[[], float]) -> None:
        self._methods = methods
        self._file = file
        self._now = now
        self._with_arguments = [name for name in ("commit", "abort") if methods.parameters[name].names]

    @property
    def reserves(self) -> bool:
        """Whether branches count as reservations: without a record, `abort` would lack its arguments or not run."""
        return "abort" in self._with_arguments or self._methods.has("find_done")

    async def answer(self, gid: Gid, message: Request, stamp: Stamp, horizon: Horizon) -> Answer:
        """Handles one message about a branch."""
        key = BranchId(message.gid, message.branch)
        record = await self._file.transact(lambda records: records.load(gid, key.branch))
        before = record.branch if record is not None else BranchRecord()
        step = receive(before, horizon, message, stamp)
        payload = stored_value(record.redo) if record is not None else None
        try:
            match step.work:
                case Work.RUN:
                    assert isinstance(message, Prepare)
                    again = await self._record_attempt(gid, message, horizon)
                    vote, interrupted, unsent = await self._vote(message, stamp.deadline_ms)
                    if isinstance(vote, Refused):
                        # Stored before the cleanup, so that a retry cannot run `prepare` again: a service would replay
                        # its success for work that `abort` has reversed. See `FAILED` in `rules.branch`.
                        failed = BranchRecord(state=State.PREPARED, reason=vote.reason, retryable=vote.retryable)
                        record = await self._file.transact(partial(self._store_failed, gid, message, failed, horizon))
                        payload = stored_value(message.payload)
                        await self._methods.reverse("abort", key, payload, unsent, interrupted or again)
                    step = finish(step.branch, vote)
                case Work.APPLY:
                    await self._methods.end("commit", key, payload, stored_value(before.result))
                case Work.UNDO if before.reason is not None:  # the cleanup of a failed prepare is not finished
                    await self._clean_up(key, message, payload)
                case Work.UNDO:
                    await self._methods.end("abort", key, payload, stored_value(before.result))
                case _ if isinstance(message, Abort) and step.branch != before:
                    # No record, but a crash may have come between the work and its record.
                    attempted = await self._file.transact(lambda records: records.attempts.payload(gid, key.branch))
                    await self._clean_up(key, message, stored_value(attempted))
        except Refuse as refuse:
            return Pending(gid=key.gid, branch=key.branch, reason=_pending_reason(refuse, record))
        if step.branch != before or not self._file.has_saved(gid.cluster, horizon):
            store = partial(self._store, gid, message, record, step.branch, horizon)
            await self._methods.watch(key, self._file.save(gid.cluster, horizon, store))
        if step.answer is None:
            raise Unavailable(
                f"{key} is still running, although messages about one branch are never handled concurrently"
            )
        if type(step.answer) is Prepared and self.reserves:
            return Prepared(gid=key.gid, branch=key.branch, result=step.answer.result, reserved=True)
        return step.answer

    async def _record_attempt(self, gid: Gid, message: Prepare, horizon: Horizon) -> bool:
        """Records a call of `prepare` before it is made. Returns whether an earlier call may have been interrupted."""
        if not self._methods.has("find_done") and "payload" not in self._methods.parameters["abort"].names:
            return False  # `abort` follows every failure at once, and needs only the branch

        def begin(records: Records) -> bool:
            records.attempts.prune(gid.cluster, horizon.floor, PRUNED_PER_MESSAGE)
            return records.attempts.begin(gid, message.branch, message.payload)

        return await self._file.transact(begin)

    async def _vote(self, message: Prepare, deadline_ms: int | None) -> tuple[Vote, bool, Any]:
        """Runs `prepare`.

        Returns the vote, whether the work of a refused branch may still appear, and a result that cannot be sent.
        """
        key = BranchId(message.gid, message.branch)
        left_s = inf if deadline_ms is None else deadline_ms / 1000
        done, limit = None, WorkLimit(limit_of(self._methods.work_within_s, left_s))
        try:
            async with asyncio.timeout_at(limit.deadline_s):
                done = await self._methods.watch(key, self._prepare(key, json_value(message.payload)))
            result = result_of(done.result)
        except Exception as error:  # noqa: BLE001  # whatever the work raises, it only loses its vote
            if isinstance(error, TimeoutError):
                limit.report(key, error)
                refuse = Refuse(TOO_SLOW, retryable=True)
            else:
                refuse = refusal_of(error, key)
            if done is not None:  # the work succeeded, but its result cannot be sent
                self._methods.interruptions.note(key)
            nothing_left = done is None and isinstance(error, Refuse)
            if nothing_left and self._methods.has("find_done") and (cause := lost_response(refuse)) is not None:
                self._methods.alarms.refused_after("prepare", key, cause)  # the cleanup will not wait for late work
            return refused(key, refuse), not nothing_left, None if done is None else done.result
        self._methods.alarms.check_result("prepare", key, done.result)
        if isinstance(done, Held) and any(self._methods.parameters[name].reads_done for name in self._with_arguments):
            self._methods.alarms.check_stored("prepare", key, done.result)
        vote = Prepared if isinstance(done, Held) else ReadOnly
        return vote(gid=key.gid, branch=key.branch, result=result), False, None

    async def _prepare(self, key: BranchId, payload: Any) -> Held | Unchanged:
        """Calls `prepare`, and checks its return value: another object with a `result` would pass as read-only."""
        done = await self._methods.call("prepare", key, payload)
        if not isinstance(done, Held | Unchanged):
            raise TypeError(
                f"{self._methods.class_name}.prepare must return Held() or Unchanged(), not {type(done).__name__}"
            )
        return done

    async def _clean_up(self, key: BranchId, message: Request, payload: Any) -> None:
        """Aborts the possible effects of an earlier `prepare` that has not voted yes. payload: the stored one."""
        if isinstance(message, Prepare):
            await self._methods.reverse("abort", key, stored_value(message.payload), None)
        else:
            await self._methods.clean_up(key, payload)

    def _store(
        self,
        gid: Gid,
        message: Request,
        record: StoredBranch | None,
        after: BranchRecord,
        horizon: Horizon,
        records: Records,
    ) -> None:
        """Stores a branch's record, and prunes old ones. Runs in the record file's thread."""
        if record is not None:
            if after != record.branch:  # a repeated prepare changes only the horizon, and must keep the payload
                records.update(record.id, after)
        elif after.state is not State.UNKNOWN:
            at = redo = None
            if after.state is State.PREPARED and isinstance(message, Prepare):
                at = self._now()
                redo = _redo_of(message) if self._with_arguments else None
            records.insert(gid, message.branch, after, epoch=horizon.epoch, at=at, redo=redo)
            records.attempts.forget(gid, message.branch)
        records.prune(gid.cluster, horizon.floor, PRUNED_PER_MESSAGE)

    def _store_failed(
        self, gid: Gid, message: Prepare, failed: BranchRecord, horizon: Horizon, records: Records
    ) -> StoredBranch:
        """Stores the record of a failed prepare that awaits its cleanup. Runs in the record file's thread."""
        row_id = records.insert(
            gid, message.branch, failed, epoch=horizon.epoch, at=self._now(), redo=_redo_of(message)
        )
        records.attempts.forget(gid, message.branch)
        return StoredBranch(id=row_id, branch=failed)


def _redo_of(message: Prepare) -> bytes:
    """The payload as it is stored. The leading space tells it from a reservation's, which begins with a brace."""
    return b" " + message.payload


def _pending_reason(refuse: Refuse, record: StoredBranch | None) -> str:
    """Why a branch is delayed. Waiting for late work must not hide the failure of `prepare` that led to it."""
    if record is not None and record.branch.reason is not None and refuse.reason.startswith("unsettled: "):
        return Refuse(f"{refuse.reason}; prepare failed: {record.branch.reason}").reason
    return refuse.reason
