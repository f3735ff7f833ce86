"""A custom resource manager, written as three coroutines (prepare, commit, abort), or two for sagas (do, undo).

    class Uploads(PerBranchManager):
        # Moves a file into place when the transaction commits.

        def __init__(self, folder: Path) -> None:
            super().__init__(folder / "branches.db")
            self._folder = folder

        async def prepare(self, branch: BranchId, payload: Any) -> Held:
            if (self._folder / payload["name"]).exists():
                raise Refuse("exists")
            write_and_sync(self._folder / f"{branch.gid}.{branch.branch}.part", payload["text"])
            write_and_sync(self._folder / f"{branch.gid}.{branch.branch}.name", payload["name"])
            return Held()

        async def commit(self, branch: BranchId) -> None: ...    # rename the file, unless that is already done
        async def abort(self, branch: BranchId) -> None: ...     # unlink the files, if they exist

The base class keeps the protocol's records (votes, tombstones, done rows and horizons) in an SQLite file. Your methods
must follow three rules:

- `prepare` returns only when its work is durable and its commit can no longer fail. It may find leftovers of an earlier
  prepare of the same branch that a crash interrupted.
- `commit` and `abort` must be idempotent. They are called again if a crash comes before their success is recorded.
- `abort` may be called for a branch that left nothing behind.

Each method may also be a plain function, which runs in a thread and may block. A thread cannot be cancelled, so after
its time limit, the other calls for its branch are retried until it has returned.

An exception from `commit` or `abort` means that the outcome is unknown, and the call is retried. An exception from
`prepare` is a no vote, and `abort` is called to clean up. Until that has succeeded, the branch is listed as in doubt,
and `prepare` is not called again. Different branches run concurrently, but the calls for one branch never do. If
`commit` or `abort` declares two more parameters, it also receives the payload and the result of `prepare`; each is None
if unknown. If those parameters have defaults, name them `payload` and `done`.

For saga steps, write `do` and `undo`, instead of those three methods or in addition. Steps suit services without
transactions, because the work takes effect immediately. One record is written before `do` is called, to say that the
step may be done, and another one afterwards with its result:

- After a crash or an exception between the two records, it is unknown whether the step is done. `do` is called again
  with the same `branch.idempotency_key`: pass it on to a service that accepts such a key. Services expire keys, for
  example after a day, so write `find_done` too. Some services replay an error for as long as they retain the key. Until
  then a `retry` step waits, and a `step` may be compensated at its deadline.
- `do` raises `Refuse` only if it has done nothing. After a retryable refusal `do` is called again, and the possible
  effects of an earlier call stay on record. A final refusal does not rule out those effects either: it takes effect
  only when `find_done` has ruled them out or, without `find_done`, after `undo`. A pivot without `find_done` has
  neither safeguard, so its `do` must refuse only if no earlier call has done the work.
- A `Refuse` that stems from a timeout or a broken connection proves nothing. If it is retryable and there is a
  `find_done`, the call counts as interrupted. Otherwise the refusal stands, with an alarm. After any other refusal,
  `find_done` may be called, only to raise an alarm if the work was done after all.
- `undo` must be idempotent. It receives None as `done` if it is unknown whether `do` had any effect. It is never called
  for a step whose `do` was not called. If it raises any exception, it is retried later.
- Without `undo`, the participant can only run pivots and retry steps.

`find_done` looks up the work by a reference that was stored with it. It is called when it is unknown whether `do` or
`prepare` has done its work: before `do` is retried, and before `undo` or `abort`. Those two receive the value that it
found, and are skipped if it returns None. False and an empty list can mean either "not found" or a result, so they are
treated like None, except that `undo` and `abort` are not skipped. Other empty values, such as 0 and {}, count as
results. Whenever an empty value is used as a step's result, an alarm is logged.

`find_done` can return None too early, while the external service is still working on an interrupted call. Before `undo`
or `abort` is skipped, or a halted or refused step is reported as not done, `find_done` must therefore still return None
`settled_after_s` seconds after the interruption. There is no such wait before `do` is retried: the retry has the same
idempotency key, which must keep the service from doing the work twice.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

from outlast.coordinator.protocol.causes import OPERATION_FAILED
from outlast.coordinator.protocol.messages import (
    Abort,
    Answer,
    Do,
    Done,
    Gid,
    Halt,
    Pending,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    Request,
    Stamp,
    Started,
    StepRequest,
    Vote,
)
from outlast.coordinator.reading.json_text import json_value

from .calls.adapter_alarms import AdapterAlarms
from .calls.doubtful_outcomes import lost_response
from .calls.method_parameters import MethodParameters
from .calls.plain_methods import MethodCaller
from .calls.thread_pool import ThreadPool
from .failed_operations import remember
from .manager import BranchId, Envelope, InDoubt, Known, KnownSteps, Unavailable
from .operations import THREAD_LIMIT, Refuse, outcome_of, refusal_of, refused, result_of
from .records.branch_tables import Records, StoredBranch
from .records.file import RecordFile
from .records.step_tables import EndedSagas
from .rules.branch import BranchRecord, Horizon, State, Work, finish, observe, receive
from .rules.step import HALTED_REASON, Reaction, Sagas, StepRecord, StepState, StepWork, to_undo
from .rules.step import finish as finish_step
from .rules.step import receive as receive_step

_log = logging.getLogger(__name__)

_PRUNED_PER_MESSAGE: Final = 4
"""The maximum number of records pruned per stored record: a backlog shrinks, but no single message pays for it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """Returned by `prepare`: the work is durable and awaits the decision. `result` is sent with the vote."""

    result: Any = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Unchanged:
    """Returned by `prepare`: the branch is read-only, so no commit or abort will follow."""

    result: Any = None


_TWO_PHASES: Final = ("prepare", "commit", "abort")


class _Attempt(NamedTuple):
    """How one attempt to run a step has ended.

    needs_undo: the step is refused, but may have had effects. unsent: its result, if that is not JSON.
    """

    outcome: Done | Started | Refused | Pending
    needs_undo: bool = False
    unsent: Any = None


class _Interruptions:
    """The times at which calls were interrupted. An external service may go on working for `for_s` after that."""

    def __init__(self, for_s: float) -> None:
        self._for_s = for_s
        self._at: dict[BranchId, float] = {}
        self.opened = time.monotonic()
        """A previous process may have made calls until this time."""

    def note(self, key: BranchId) -> None:
        """Records that a call was interrupted now, and drops the entries that have expired."""
        now = time.monotonic()
        self._at.pop(key, None)
        self._at[key] = now
        while now - self._at[oldest := next(iter(self._at))] > self._for_s:
            del self._at[oldest]

    def left_s(self, key: BranchId) -> float:
        """Returns how much longer an external service may still be working on the branch."""
        return max(self.opened, self._at.get(key, 0.0)) + self._for_s - time.monotonic()


class PerBranchManager:
    """Base class for a resource manager whose work is done by the coroutines of a subclass. See the module's docstring.

    records: the path of the SQLite file that stores the state of branches and steps.
    work_within_s: the time limit of one call. After it, a `prepare` is cancelled and refused, and a `do` or `undo` is
        cancelled and retried.
    settled_after_s: how long an interrupted call may still take effect. Until then, a None from `find_done` does not
        prove that there is nothing to undo or abort. A retry of `do` does not wait for this time.
    thread_limit: how many plain methods may run at once. See `Operations`.

    The private names of this class begin with two underscores, so that a subclass is free to use `_file` or `_store`.
    """

    batches_at_once: int = 32
    batch_limit: int = 1
    __is_initialized = False

    def __init__(
        self,
        records: str | os.PathLike[str],
        *,
        work_within_s: float = 30.0,
        settled_after_s: float = 60.0,
        thread_limit: int = THREAD_LIMIT,
        now: Callable[[], float] = time.time,
    ) -> None:
        missing = [name for name in _TWO_PHASES if not self.__has(name)]
        if missing and (len(missing) < len(_TWO_PHASES) or not self.__has("do")):
            raise TypeError(f"{type(self).__name__} needs {', '.join(missing)}")
        self.__file = RecordFile(records)
        self.__work_within_s = work_within_s
        self.__cut_short = _Interruptions(settled_after_s)
        threads = ThreadPool(f"outlast-{type(self).__name__}", thread_limit)
        self.__call = partial(MethodCaller(threads, work_within_s, self.__cut_short.note).call, self)
        self.__parameters = {
            name: MethodParameters(getattr(self, name), takes_both=name == "undo")
            for name in ("commit", "abort", "undo")
        }
        self.__told = [name for name in ("commit", "abort") if self.__parameters[name].names]
        self.__alarms = AdapterAlarms(type(self).__name__)
        self.__now = now
        self.__horizons: dict[str, Horizon] = {}
        self.__saved: dict[str, Horizon] = {}
        self.__ended = EndedSagas({})
        self.__learning = asyncio.Lock()
        self.__identity: str | None = None
        self.__is_initialized = True

    async def prepare(self, branch: BranchId, payload: Any) -> Held | Unchanged:  # noqa: ARG002  # see the class
        """Does the work of a branch and makes it durable but not visible. Raises `Refuse` to vote no."""
        raise Refuse("only_sagas: this participant has no `prepare`, and only runs saga steps")

    async def commit(self, branch: BranchId, *more: Any, **named: Any) -> None:
        """Makes the prepared work visible. A subclass takes `branch`, or `branch, payload, done`."""

    async def abort(self, branch: BranchId, *more: Any, **named: Any) -> None:
        """Discards the branch's work, if there is any. Takes the same parameters as `commit`."""

    async def do(self, branch: BranchId, payload: Any) -> Any:  # noqa: ARG002
        """Runs a saga step, and returns its result (any JSON value) or `Started()`. Raises `Refuse` to refuse."""
        raise Refuse("no_steps: this participant does not support sagas")

    async def undo(self, branch: BranchId, payload: Any, done: Any) -> None:  # noqa: ARG002
        """Compensates a step. `done` is the result of `do`, or None if the result is unknown."""
        raise Refuse("not_undoable: this participant cannot undo steps")

    async def find_done(self, branch: BranchId, payload: Any) -> Any:
        """Looks up the work of an interrupted `do` or `prepare`, or returns None. A prepare's payload may be None."""

    def __has(self, name: str) -> bool:
        return getattr(type(self), name) is not getattr(PerBranchManager, name)

    # --------------------------------------------------------------------------------------------- ResourceManager

    async def open(self) -> Sequence[InDoubt]:
        """Opens the record file, and returns the prepared branches."""
        if not self.__is_initialized:
            raise TypeError(f"{type(self).__name__}.__init__ must call super().__init__() with a record file's path")
        for name, parameters in self.__parameters.items():
            if self.__has(name):
                parameters.report_mistakes(f"{type(self).__name__}.{name}")
        await self.__file.open()
        self.__cut_short.opened = time.monotonic()
        await self.__file.transact(lambda records: records.attempts.create())
        self.__identity = f"record file {await self.__file.transact(Records.identity)}"
        self.__saved = await self.__file.transact(Records.horizons)
        self.__horizons = dict(self.__saved)
        self.__ended = EndedSagas(await self.__file.transact(lambda records: records.steps.sagas()))
        return await self.in_doubt()

    @property
    def database_identity(self) -> str | None:
        """Lets the cluster notice a lost record file, or replicas that each have their own."""
        return self.__identity

    async def in_doubt(self) -> Sequence[InDoubt]:
        """The prepared branches, oldest first."""
        return await self.__file.transact(Records.in_doubt)

    async def known(self, gids: Sequence[str]) -> Known:
        """Returns the records of these transactions."""
        return await self.__file.transact(lambda records: records.known(gids))

    async def known_steps(self, gids: Sequence[str]) -> KnownSteps:
        """Returns every recorded step of these sagas. Raises `Unavailable`."""
        return await self.__file.transact(lambda records: records.steps.known(gids))

    async def sagas_left(self, since: Gid, before: Gid, at_most: int) -> Sequence[Gid]:
        """Returns the lowest sagas in the range with a step neither compensated nor refused. Raises `Unavailable`."""
        return await self.__file.transact(lambda records: records.steps.left(since, before, at_most))

    async def open_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Records which sagas of a cluster have ended. Raises `Unavailable`."""
        horizon = self.__horizons.get(cluster, Horizon())
        horizon = self.__horizons[cluster] = replace(horizon, epoch=max(horizon.epoch, epoch))
        async with self.__learning:
            merged = self.__ended.of(cluster).merged(sagas)

            def save(records: Records) -> None:
                records.steps.save_sagas(cluster, merged)
                records.save_horizon(cluster, horizon)

            await self.__file.transact(save)
            self.__ended.learned(cluster, merged)

    async def close(self) -> None:
        """Closes the record file."""
        if self.__is_initialized:
            await self.__file.close()

    async def handle(self, batch: Sequence[Envelope]) -> Sequence[Answer]:
        """Answers the messages sequentially."""
        return [await self.__answer(envelope) for envelope in batch]

    async def __answer(self, envelope: Envelope) -> Answer:
        message, stamp = envelope
        key, gid = envelope.id, Gid.parse(message.gid)
        assert gid is not None, "the server has validated the gid"
        horizon = observe(self.__horizons.get(gid.cluster, Horizon()), message.gid, stamp)
        self.__horizons[gid.cluster] = horizon
        if isinstance(message, StepRequest):
            return await self.__step(gid, message, stamp, horizon)
        record = await self.__file.transact(lambda records: records.load(gid, key.branch))
        before = record.branch if record is not None else BranchRecord()
        step = receive(before, horizon, message, stamp)
        payload = _value(record.redo) if record is not None else None
        try:
            match step.work:
                case Work.RUN:
                    assert isinstance(message, Prepare)
                    again = await self.__attempt(gid, key, horizon)
                    vote, cut_short, unsent = await self.__vote(message, stamp.deadline_ms)
                    if isinstance(vote, Refused):
                        # Stored before the cleanup, so that a retry cannot run `prepare` again: a service would replay
                        # its success for work that `abort` has reversed. See `FAILED` in `rules.branch`.
                        failed = BranchRecord(state=State.PREPARED, reason=vote.reason, retryable=vote.retryable)
                        record = await self.__file.transact(partial(self.__store_failed, gid, message, failed, horizon))
                        await self.__clean_up(key, message, cut_short or again, unsent)
                    step = finish(step.branch, vote)
                case Work.APPLY:
                    await self.__end("commit", key, payload, _value(before.result))
                case Work.UNDO if before.reason is not None:  # the cleanup of a failed prepare is not finished
                    await self.__clean_up(key, message)
                case Work.UNDO:
                    await self.__end("abort", key, payload, _value(before.result))
                case _ if isinstance(message, Abort) and step.branch != before:
                    # No record, but a crash may have come between the work and its record.
                    await self.__clean_up(key, message)
        except Refuse as refuse:
            return Pending(gid=key.gid, branch=key.branch, reason=refuse.reason)
        if step.branch != before or self.__saved.get(gid.cluster) != horizon:
            await self.__record(key, lambda records: self.__store(records, gid, message, record, step.branch, horizon))
            self.__saved[gid.cluster] = horizon
        if step.answer is None:
            raise Unavailable(
                f"{key} is still running, although messages about one branch are never handled concurrently"
            )
        if type(step.answer) is Prepared and ("abort" in self.__told or self.__has("find_done")):
            # Without the record, `abort` would lack its arguments or not be called at all.
            return Prepared(gid=key.gid, branch=key.branch, result=step.answer.result, reserved=True)
        return step.answer

    async def __attempt(self, gid: Gid, key: BranchId, horizon: Horizon) -> bool:
        """Records a call of `prepare` before it is made. Returns whether an earlier call may have been interrupted."""
        if not self.__has("find_done"):  # `abort` follows every refusal at once, so the answer would change nothing
            return False

        def begin(records: Records) -> bool:
            records.attempts.prune(gid.cluster, horizon.floor, _PRUNED_PER_MESSAGE)
            return records.attempts.begin(gid, key.branch)

        return await self.__file.transact(begin)

    async def __vote(self, message: Prepare, deadline_ms: int | None) -> tuple[Vote, bool, Any]:
        """Runs `prepare`.

        Returns the vote, whether the work of a refused branch may still appear, and a result that cannot be sent.
        """
        key = BranchId(message.gid, message.branch)
        within_s = self.__work_within_s if deadline_ms is None else min(self.__work_within_s, deadline_ms / 1000)
        done = None
        try:
            async with asyncio.timeout(within_s):
                done = await self.__noted(key, self.__prepare(key, json_value(message.payload)))
            result = result_of(done.result)
        except Exception as error:  # noqa: BLE001  # whatever the work raises, it only loses its vote
            if isinstance(error, TimeoutError):
                refuse = Refuse("too_slow", retryable=True)
            else:
                refuse = refusal_of(error, key)
            if done is not None:  # the work succeeded, but its result cannot be sent
                self.__cut_short.note(key)
            nothing_left = done is None and isinstance(error, Refuse)
            if nothing_left and self.__has("find_done") and (cause := lost_response(refuse)) is not None:
                self.__alarms.refused_after("prepare", key, cause)  # the cleanup will not wait for late work
            return refused(key, refuse), not nothing_left, None if done is None else done.result
        if isinstance(done, Held) and any(self.__parameters[name].reads_done for name in self.__told):
            self.__alarms.check_stored("prepare", key, done.result)
        vote = Prepared if isinstance(done, Held) else ReadOnly
        return vote(gid=key.gid, branch=key.branch, result=result), False, None

    async def __prepare(self, key: BranchId, payload: Any) -> Held | Unchanged:
        """Calls `prepare`, and checks its return value: another object with a `result` would pass as read-only."""
        done = await self.__call("prepare", key, payload)
        if not isinstance(done, Held | Unchanged):
            raise TypeError(
                f"{type(self).__name__}.prepare must return Held() or Unchanged(), not {type(done).__name__}"
            )
        return done

    async def __clean_up(self, key: BranchId, message: Request, cut_short: bool = True, unsent: Any = None) -> None:
        """Aborts the possible effects of a `prepare` that has not voted yes."""
        payload = _value(message.payload) if isinstance(message, Prepare) else None
        await self.__tidy("abort", key, payload, unsent, cut_short)

    async def __record(self, key: BranchId, store: Callable[[Records], None]) -> None:
        """Stores the outcome of a call. If that fails, its result is lost, as if the call had been interrupted."""
        await self.__noted(key, self.__file.transact(store))

    async def __end(self, name: str, key: BranchId, payload: Any, done: Any) -> None:
        """Calls `commit`, `abort` or `undo` with the arguments that the subclass declares."""
        returned = await self.__call(name, key, *self.__parameters[name].arguments(payload, done))
        self.__alarms.check_ignored(name, key, returned)

    async def __noted(self, key: BranchId, work: Awaitable[Any]) -> Any:
        """Awaits `work`, and records the time if it is interrupted or fails with anything but `Refuse`."""
        try:
            return await work
        except BaseException as error:
            if not isinstance(error, Refuse):
                self.__cut_short.note(key)
            raise

    async def __find(self, key: BranchId, payload: Any) -> Any:
        return await self.__call("find_done", key, payload)

    async def __found(self, key: BranchId, payload: Any) -> Any:
        """Looks up the work of an interrupted call. Raises `Refuse` if there is none yet, but it may still appear."""
        left_s = self.__cut_short.left_s(key)  # first, because a slow search reports an earlier state
        done = await self.__find(key, payload)
        if not _proves_work(done) and left_s > 0:
            raise _unsettled(left_s)
        return done

    async def __tidy(self, name: str, key: BranchId, payload: Any, unsent: Any, cut_short: bool = True) -> None:
        """Calls `undo` or `abort` for the possible effects of a call that has no stored result.

        unsent: a result that is not JSON, if the call has only just returned it.
        """
        if not self.__has("find_done"):
            if unsent is None and name == "undo" and self.__parameters[name].reads_done:
                _log.warning(
                    "the result of step %s of %s is unknown, so `undo` receives done=None and must search for the "
                    "work itself. To avoid this, implement `find_done`",
                    key.branch,
                    key.gid,
                )
            await self.__end(name, key, payload, unsent)
        elif (done := await (self.__found if cut_short else self.__find)(key, payload)) is not None:
            if name == "undo":  # `abort` must expect to be called when there is no work
                self.__alarms.check_found(key, done)
            await self.__end(name, key, payload, done)

    def __store(
        self,
        records: Records,
        gid: Gid,
        message: Request,
        record: StoredBranch | None,
        after: BranchRecord,
        horizon: Horizon,
    ) -> None:
        """Stores a branch's record and the horizon. Runs in the record file's thread."""
        if record is not None:
            records.update(record.id, after)
        elif after.state is not State.UNKNOWN:
            at = redo = None
            if after.state is State.PREPARED and isinstance(message, Prepare):
                at = self.__now()
                # The leading space marks this as not being a reservation, whose payload begins with a brace.
                redo = b" " + message.payload if self.__told else None
            records.insert(gid, message.branch, after, epoch=horizon.epoch, at=at, redo=redo)
        records.save_horizon(gid.cluster, horizon)
        records.prune(gid.cluster, horizon.floor, _PRUNED_PER_MESSAGE)

    def __store_failed(
        self, gid: Gid, message: Prepare, failed: BranchRecord, horizon: Horizon, records: Records
    ) -> StoredBranch:
        """Stores the record of a failed prepare that awaits its cleanup. Runs in the record file's thread."""
        row_id = records.insert(gid, message.branch, failed, epoch=horizon.epoch, at=self.__now())
        return StoredBranch(id=row_id, branch=failed)

    # --------------------------------------------------------------------------------------------- steps of sagas

    async def __step(self, gid: Gid, message: StepRequest, stamp: Stamp, horizon: Horizon) -> Answer:
        key = BranchId(message.gid, message.branch)
        refusal = self.__cannot(message)

        def look(records: Records) -> tuple[StepRecord, StepRecord, Reaction]:
            before = stored = records.steps.load(gid, key.branch)
            reaction = receive_step(before, horizon, self.__ended.of(gid.cluster), message, stamp)
            if reaction.work is StepWork.RUN and refusal is None and before.state is StepState.UNKNOWN:
                stored = reaction.record
                records.steps.save(gid, key.branch, stored, self.__now())
            return before, stored, reaction

        unsent = None
        while True:
            before, stored, reaction = await self.__file.transact(look)
            if reaction.work is StepWork.RUN:
                again = before.state is StepState.BEGUN
                attempt = _Attempt(refusal) if refusal else await self.__done(key, reaction.record, message, again)
                outcome, unsent = attempt.outcome, attempt.unsent
                if again and isinstance(outcome, Refused) and (refusal or outcome.retryable):
                    # An earlier call may have done the step, and this call could not find out.
                    outcome = Pending(gid=key.gid, branch=key.branch, reason=outcome.reason)
                # A refused first call leaves nothing behind, not even the `BEGUN` record.
                known = before if isinstance(outcome, Refused) else stored
                reaction = finish_step(known, message, outcome, undo_refused=attempt.needs_undo)
            elif reaction.work is StepWork.UNDO and (why := await self.__undone(key, stored, message, unsent)):
                return Pending(gid=key.gid, branch=key.branch, reason=why)
            if reaction.record != stored or self.__saved.get(gid.cluster) != horizon:
                await self.__record(key, partial(self.__keep, gid, key, stored, reaction.record, horizon))
                self.__saved[gid.cluster] = horizon
            if reaction.answer is not None:
                return reaction.answer

    def __keep(
        self, gid: Gid, key: BranchId, stored: StepRecord, after: StepRecord, horizon: Horizon, records: Records
    ) -> None:
        """Stores a step's record and the horizon. Runs in the record file's thread."""
        if after != stored:
            if after.state is StepState.UNKNOWN:
                records.steps.forget(gid, key.branch)
            else:
                records.steps.save(gid, key.branch, after, self.__now())
        records.save_horizon(gid.cluster, horizon)
        self.__ended.prune(records.steps, _PRUNED_PER_MESSAGE)

    def __cannot(self, message: StepRequest) -> Refused | None:
        """Returns a refusal if the subclass lacks a method that the step needs."""
        if not self.__has("do"):
            reason = "no_steps: this participant has no `do`"
        elif isinstance(message, Do) and message.kind == "step" and not self.__has("undo"):
            reason = "not_undoable: this participant has no undo"
        else:
            return None
        return Refused(gid=message.gid, branch=message.branch, reason=reason)

    async def __done(self, key: BranchId, record: StepRecord, message: StepRequest, again: bool) -> _Attempt:
        """Runs `do`, unless `find_done` finds the work of an earlier call."""
        left_s, method = self.__cut_short.left_s(key), "find_done"
        try:
            async with asyncio.timeout(self.__work_within_s):
                payload, value = _value(record.payload), None
                if again and self.__has("find_done"):
                    halt = isinstance(message, Halt)
                    value = await (self.__found if halt else self.__find)(key, payload)
                    if not _proves_work(value) and halt:
                        raise Refuse(HALTED_REASON)
                if _proves_work(value):
                    self.__alarms.check_found(key, value)
                else:
                    method = "do"
                    value = await self.__noted(key, self.__call("do", key, payload))
                    # `return` instead of `raise` must not commit a declined payment. An ordinary step is compensated.
                    if isinstance(value, Refuse) and record.kind != "step":
                        raise value
        except Refuse as refuse:
            return await self.__refused(method, key, record, refuse, left_s if again else None)
        except Exception as error:  # noqa: BLE001  # whatever it raises, the step may be done
            return _Attempt(Pending(gid=key.gid, branch=key.branch, reason=_why(error, key, "saga step")))
        return self.__returned(method, key, record, value)

    async def __refused(
        self, method: str, key: BranchId, record: StepRecord, refuse: Refuse, left_s: float | None
    ) -> _Attempt:
        """Interprets a refusal from `do` or `find_done`.

        left_s: how much longer an interrupted call could take effect when this attempt began; None if there was none.
        """
        looks, is_final = self.__has("find_done"), not refuse.retryable and record.kind != "retry"
        cause = lost_response(refuse)
        # Without `find_done`, a harmless timeout would lead to a needless `undo`, or to a `do` of a cancelled pivot.
        if cause is not None and method == "do" and looks and not is_final:
            self.__cut_short.note(key)
            return _Attempt(Pending(gid=key.gid, branch=key.branch, reason=refuse.reason))
        if left_s is not None:
            # A service may reject a retry, for example while it is still working on the call that was interrupted.
            if not is_final:
                return _Attempt(refused(key, refuse))  # the step stays on record as begun
            if looks and left_s > 0:
                return _Attempt(refused(key, _unsettled(left_s)))
            if not looks and record.kind == "step":
                return _Attempt(refused(key, refuse), needs_undo=True)
        if record.kind != "retry":  # from here on, Outlast relies on the step having had no effect
            if cause is not None:
                self.__alarms.refused_after(method, key, cause)
            elif looks and method == "do":
                await self.__alarms.verify_refusal(key, partial(self.__find, key, _value(record.payload)))
        return _Attempt(refused(key, refuse))

    def __returned(self, method: str, key: BranchId, record: StepRecord, value: Any) -> _Attempt:
        """Interprets a step's result from `do` or `find_done`."""
        try:
            outcome = outcome_of(key, value)
        except Refuse as refuse:
            if record.kind == "step":
                _log.error("step %s of %s will be compensated: %s", key.branch, key.gid, refuse.reason)
                self.__cut_short.note(key)
                unsent = None if isinstance(value, Exception) else value
                return _Attempt(refused(key, refuse), needs_undo=True, unsent=unsent)
            _log.error("step %s of %s is done, but its result is lost: %s", key.branch, key.gid, refuse.reason)
            self.__alarms.check_unstorable(method, key, value)
            return _Attempt(Done(gid=key.gid, branch=key.branch, fault=refuse.reason))
        if record.kind == "step" and self.__parameters["undo"].reads_done:
            self.__alarms.check_stored(method, key, value)
        return _Attempt(outcome)

    async def __undone(self, key: BranchId, stored: StepRecord, message: StepRequest, unsent: Any) -> str | None:
        """Runs `undo`. Returns None on success, or else the reason for the failure."""
        payload, done = map(_value, to_undo(stored, message))
        try:
            async with asyncio.timeout(self.__work_within_s):
                if stored.state in (StepState.BEGUN, StepState.REFUSING):
                    await self.__tidy("undo", key, payload, unsent)
                else:
                    await self.__end("undo", key, payload, done)
        except Exception as error:  # noqa: BLE001  # whatever it raises, it is called again
            return _why(error, key, "the compensation of step")
        return None


def _proves_work(found: Any) -> bool:
    """Whether a result of `find_done` shows that the work is done. A search may return False or [] if it is not."""
    return not (found is None or found is False or (isinstance(found, list | tuple) and not found))


def _unsettled(left_s: float) -> Refuse:
    return Refuse(
        f"unsettled: find_done found nothing, but the interrupted call may still take effect for {left_s:.0f} s",
        retryable=True,
    )


def _value(text: bytes | None) -> Any:
    return None if text is None else json_value(text)


def _why(error: Exception, key: BranchId, what: str) -> str:
    """Returns the reason to report to the coordinator, and logs the traceback of an unexpected exception."""
    if isinstance(error, Refuse):
        return error.reason
    if isinstance(error, TimeoutError):
        return "too_slow"
    _log.error("%s %s of %s failed and will be retried", what, key.branch, key.gid, exc_info=error)
    remember(key, error)
    return OPERATION_FAILED
