"""Collects messages from callers into batches for the resource manager.

Messages about different branches queue together, and go to the manager as one batch as soon as it has capacity. While
one batch runs, the next one fills. There is no timer: under light load, a batch is a single message.

Messages about the same branch are handled sequentially, in order of arrival. So an abort is never handled or
acknowledged while a prepare of its branch is running, and a prepare that is retried meanwhile joins the first one
instead of running again.

Two rules let a participant recover after its manager has stalled, however long the backlog is:

- Messages that release locks go before those that take them. A batch is filled with commits, then aborts, then
  prepares. Prepares never use all of the manager's capacity, nor all of the server's: a decision that finds the queue
  full displaces the newest queued prepare. This starves no prepare, because a transaction has many prepares and one
  decision. Decisions that are retried endlessly starve no other message either: see `_PASSED_OVER_LIMIT`.
- A prepare that is no longer needed does not run. If its deadline has passed, it is answered `Pending`, which is not a
  vote and needs no record. If an abort of its branch arrives before it has started, it is refused as soon as the abort
  is recorded, like any prepare that comes after its abort.

Among the messages of sagas, a `Do` is treated like a prepare, and an `Undo` or a `Halt` drops it as an abort drops a
prepare. These two take locks themselves, so they go after the decisions and before all new work.

If a manager answers a decision with `Pending` and a reason, a TCC confirm or cancel has failed. The coordinators and
the participant itself retry it every two seconds. Each attempt costs work and fills the log, so after `_PATIENT_TRIES`
attempts the decision is passed to the manager with exponential backoff, and the retries in between get the last answer.
A decision that waits for a lock does not count as such a failure.

Several callers may wait for the same answer. The answer is None if the outcome is unknown.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from math import inf
from typing import Final, NamedTuple

from outlast.coordinator.protocol.causes import LOCKED
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Answer,
    Commit,
    Contradicted,
    Do,
    Done,
    Halt,
    Pending,
    Prepare,
    Refused,
    Request,
    Started,
    StepRequest,
    Undo,
)
from outlast.coordinator.protocol.record import replace

from ..failed_operations import summarize
from ..manager import BranchId, CallsOff, Envelope, LimitsWork, ResourceManager, Unavailable
from ..rules.branch import ABORTED_REASON
from ..rules.step import UNDONE_REASON
from ..settings import ServerSettings
from .late_failures import LateFailures
from .outcomes import Outcome
from .retry_log import ExceptionLog, RetryLog

_log = logging.getLogger(__name__)

_DECISIONS: Final = frozenset({Commit, Abort})

_CALLS_OFF: Final[Mapping[type[Request], type[Request]]] = {Abort: Prepare, Undo: Do, Halt: Do}
"""For each message that cancels queued work, the type of that work."""

_PER_BRANCH_LIMIT: Final = 16
"""The maximum number of queued messages about one branch. Only a caller that retries blindly causes more than a few."""

_PASSED_OVER_LIMIT: Final = 16
"""After this many consecutive batches without room for a queue, one place is kept for its oldest message."""

_KEPT_FOR_DECISIONS: Final = 4
"""If a manager runs several batches at once, one in this many of its slots is kept free of prepares."""

_TIDY_EVERY_S: Final = 0.05
"""The minimum interval between two searches for expired prepares while the queue is full."""

_PATIENT_TRIES: Final = 10
"""After this many attempts, a failing decision backs off: for about a second at first, then twice as long each time."""

_SELDOM_S: Final = 60.0
"""The longest backoff of a failing decision."""

_FAILING_LIMIT: Final = 10_000
"""The maximum number of failing decisions tracked. Beyond it, the oldest one loses its backoff."""

_SAY_AGAIN_S: Final = 1.0
"""The minimum interval between two log lines about batches that failed because the manager is unavailable."""


class _Failing(NamedTuple):
    """A failing decision: its last answer, the number of attempts, and the end of its backoff on the loop's clock."""

    answer: Pending
    tries: int
    until: float


class _Queue(OrderedDict[BranchId, Outcome]):
    """Messages that may go to the manager, oldest first. A branch has at most one of them."""

    passed_over: int = 0
    """Consecutive batches that had no room for any of these messages."""


class Intake:
    """Feeds one resource manager with batches. Used from one event loop.

    heard: called with every answer of the manager, before the callers receive it.
    lost: called when the outcome of a batch is unknown.
    """

    def __init__(
        self,
        manager: ResourceManager,
        settings: ServerSettings,
        *,
        heard: Callable[[Envelope, Answer], None],
        lost: Callable[[], None],
    ) -> None:
        self._manager = manager
        self._limits_work = manager if isinstance(manager, LimitsWork) else None
        self._settings = settings
        self._heard, self._lost = heard, lost
        self._loop = asyncio.get_running_loop()
        self._branches: dict[BranchId, list[Outcome]] = {}
        """The messages in progress for each branch, oldest first. Only the first one may be with the manager."""
        self._commits, self._aborts, self._undos, self._new = _Queue(), _Queue(), _Queue(), _Queue()
        self._queues: dict[type[Request], _Queue] = {
            Commit: self._commits,
            Abort: self._aborts,
            Undo: self._undos,
            Halt: self._undos,
            Prepare: self._new,
            Do: self._new,
        }
        """The queue for each message type. Work in `_new` is dropped after its deadline, or when it is cancelled."""
        self._failing: dict[BranchId, _Failing] = {}
        self._late = LateFailures()
        self._retry_log = RetryLog()
        self._exception_log = ExceptionLog()
        self._workers: set[asyncio.Task[None]] = set()
        self._batches = self._at_work = 0
        """The number of running batches, and of those that contain more than decisions."""
        self._tidy_at = 0.0
        self._waiting = self._working = 0
        self._worker_is_due = False
        self._stopped = False
        self._say_again_at = 0.0
        self._unsaid = 0
        """Failed batches that have not been logged yet."""
        self._said_unavailable = False
        """A failed batch has been logged, and no batch has succeeded since."""

    @property
    def working(self) -> int:
        """The number of prepares and `Do` messages that are running or queued."""
        return self._working

    @property
    def steps(self) -> int:
        """The number of messages about saga steps that are running or queued."""
        under_way = chain.from_iterable(self._branches.values())
        return sum([type(outcome.envelope.message) in (Do, Undo, Halt) for outcome in under_way])

    @property
    def waiting(self) -> int:
        """The number of messages of any kind that are running or queued."""
        return self._waiting

    @property
    def under_way(self) -> Iterable[BranchId]:
        """The branches with a running or queued message."""
        return self._branches.keys()

    def submit(self, envelope: Envelope, *, at_once: bool = False) -> Outcome:
        """Queues a message, and returns its future answer, which other callers may share.

        at_once: ignore the backoff of a failing decision.
        """
        key, kind = envelope.id, type(envelope.message)
        others = self._branches.get(key, ())
        for outcome in others:
            if _same(outcome.envelope, envelope):
                return outcome
        outcome = Outcome(key, envelope)
        failing = self._failing.get(key) if self._failing and not at_once and kind in _DECISIONS else None
        if failing is not None and self._loop.time() < failing.until:
            outcome.tell(failing.answer)
            return outcome
        if key in self._late.by_branch and (failure := self._late.take(envelope, self._loop.time())) is not None:
            outcome.tell(failure)
            return outcome
        if others and (called_off := _CALLS_OFF.get(kind)) is not None:
            self._call_off(key, called_off, outcome)
        queue = self._queues[kind]
        is_new = queue is self._new
        if self._stopped or not (self._has_room(key, is_new) or self._makes_room(key, is_new)):
            # Not a vote: a refusal must be recorded first (see `rules.branch`), and there is no capacity for that.
            outcome.tell(None if self._stopped else _pending(key))
            return outcome
        if is_new and (deadline_ms := envelope.stamp.deadline_ms) is not None:
            outcome.expires = self._loop.time() + deadline_ms / 1000
        self._waiting += 1
        self._working += is_new
        if key in self._branches:
            self._branches[key].append(outcome)
        else:
            self._branches[key] = [outcome]
            queue[key] = outcome
            self._work_soon()
        return outcome

    def _call_off(self, key: BranchId, work: type[Request], ended: Outcome) -> None:
        """Drops the branch's work that has not started, because a message that cancels the work has arrived.

        The work is answered as if it had arrived later: it is refused once the cancellation is recorded.
        """
        reason = ABORTED_REASON if work is Prepare else UNDONE_REASON
        first, *_ = under_way = list(self._branches[key])
        for outcome in under_way:
            if type(outcome.envelope.message) is not work:
                continue
            if outcome is not first or key in self._new:
                ended.then.append(partial(_answer_late, reason, outcome, ended))
                self._drop(outcome, answered=False)
            elif isinstance(self._manager, CallsOff):
                self._manager.call_off(key)

    def _has_room(self, key: BranchId, is_new: bool) -> bool:
        """Whether one more message can be queued."""
        return (
            self._waiting < self._settings.waiting_limit
            and not (is_new and self._working >= self._settings.working_limit)
            and len(self._branches.get(key, ())) < _PER_BRANCH_LIMIT
        )

    def _makes_room(self, key: BranchId, is_new: bool) -> bool:
        """Drops expired or displaceable work, as the module's rules allow, and returns whether there is room now."""
        self._drop_expired()
        if not is_new and self._new and not self._has_room(key, is_new):
            self._drop(next(reversed(self._new.values())))
        return self._has_room(key, is_new)

    def _drop_expired(self) -> None:
        now = self._loop.time()
        if now >= self._tidy_at:
            self._tidy_at = now + _TIDY_EVERY_S
            for outcome in [each for each in self._new.values() if each.expires <= now]:
                self._drop(outcome)

    def _drop(self, outcome: Outcome, *, answered: bool = True) -> None:
        """Removes a message that has not started, and answers `Pending`, unless `answered` is false."""
        if answered:
            outcome.tell(_pending(outcome.key))
        self._queues[type(outcome.envelope.message)].pop(outcome.key, None)
        self._release(outcome)

    def _work_soon(self) -> None:
        # Not immediately: the other messages of the same request arrive within this iteration of the event loop.
        if not self._worker_is_due:
            self._worker_is_due = True
            self._start(self._begin())

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(work)
        self._workers.add(task)
        task.add_done_callback(self._workers.discard)

    async def _begin(self) -> None:
        self._worker_is_due = False
        await self._work(self._next_batch())

    async def _work(self, batch: Sequence[Outcome]) -> None:
        """Runs one batch after another, and starts concurrent ones while the manager has capacity."""
        while batch:
            while other := self._next_batch():
                self._start(self._work(other))
            await self._answer(batch)
            batch = self._next_batch()

    def _next_batch(self) -> list[Outcome]:
        """Takes the next batch from the queues, in order of priority. It is empty if the manager has no capacity."""
        if self._stopped or not (self._commits or self._aborts or self._undos or self._new):
            return []
        at_once, most = self._manager.batches_at_once, self._manager.batch_limit
        if self._batches >= at_once:
            return []
        for_work = at_once - max(1, at_once // _KEPT_FOR_DECISIONS) if at_once > 1 else 1
        queues = [self._commits, self._aborts]
        if self._at_work < for_work:
            queues += (self._undos, self._new)
        starved = None
        for queue in queues:
            if queue and queue.passed_over >= _PASSED_OVER_LIMIT:
                starved = queue
                break
        kept = int(starved is not None)
        batch: list[Outcome] = []
        for queue in queues:
            if queue is starved:
                kept = 0
            if queue is self._undos and self._limits_work is not None:  # the remaining queues run operations
                most = min(most, len(batch) + self._limits_work.work_limit)
            if queue:
                self._fill(batch, queue, most - kept)
        if not batch and starved is self._new and not self._new:
            return self._next_batch()  # the only place was kept for work that had expired
        self._batches += bool(batch)
        self._at_work += _has_work(batch)
        return batch

    def _fill(self, batch: list[Outcome], queue: _Queue, size: int) -> None:
        """Moves messages from `queue` until `batch` has that size, and drops those that have expired."""
        queue.passed_over = 0 if len(batch) < size else queue.passed_over + 1
        now = self._loop.time()
        while queue and len(batch) < size:
            outcome = queue.popitem(last=False)[1]
            if outcome.expires <= now:
                self._drop(outcome)
            else:
                batch.append(outcome)

    async def _answer(self, batch: Sequence[Outcome]) -> None:
        """Passes a batch to the manager, and delivers the answers to the waiting callers."""
        try:
            now = self._loop.time()
            envelopes = [each.envelope if each.expires == inf else _as_of(now, each) for each in batch]
            handled: Awaitable[Sequence[Answer]] = self._manager.handle(envelopes)
            if envelopes[0].stamp.traceparent is not None and self._manager.batch_limit == 1:
                handled = _traced(envelopes[0], handled)
            answers = await handled
            for outcome, answer in zip(batch, answers, strict=True):
                self._heard(outcome.envelope, answer)
                if (self._failing or type(answer) is Pending) and type(outcome.envelope.message) in _DECISIONS:
                    self._decided(outcome.key, answer)
                elif type(answer) is Pending and _is_late_failure(outcome, answer):
                    self._late.keep(outcome.envelope, answer, self._loop.time())
                if type(answer) is Pending:
                    self._retry_log.report(outcome.envelope.message, answer, self._loop.time())
                elif type(answer) is Contradicted:
                    _log_missing_record(outcome.envelope.message, answer)
                outcome.tell(answer)
            if self._said_unavailable and any(type(answer) is not Pending for answer in answers):
                self._said_unavailable = False
                _log.info("the database or service is available, and requests are succeeding again")
        except Unavailable as error:
            self._say_unavailable(len(batch), error)
            for outcome in batch:
                outcome.cause = error.cause
            self._lost()
        except Exception as error:  # noqa: BLE001  # whatever a manager raises, all are answered
            self._exception_log.report([each.envelope.message for each in batch], error, self._loop.time())
            for outcome in batch:
                outcome.exception_class = summarize(error).text(with_message=False)
            self._lost()
        except asyncio.CancelledError:
            self._work_soon()  # by another worker
            raise
        finally:
            self._batches -= 1
            self._at_work -= _has_work(batch)
            for outcome in batch:
                if not outcome.told:
                    outcome.tell(None)
                self._release(outcome)

    def _decided(self, key: BranchId, answer: Answer) -> None:
        """Updates the backoff of a decision after the manager has answered it."""
        before = self._failing.pop(key, None)
        # No backoff for a lock: it will be released, and goods or money should not stay reserved longer than that.
        if isinstance(answer, Pending) and answer.reason is not None and not answer.reason.startswith(LOCKED):
            tries = 1 if before is None else before.tries + 1
            rest_s = min(_SELDOM_S, 2.0 ** min(tries - _PATIENT_TRIES, 16)) if tries > _PATIENT_TRIES else 0.0
            self._failing[key] = _Failing(answer, tries, self._loop.time() + rest_s)
            if len(self._failing) > _FAILING_LIMIT:
                del self._failing[next(iter(self._failing))]

    def _say_unavailable(self, messages: int, error: Unavailable) -> None:
        """Logs a failed batch, rate-limited, because every message is retried while the manager is unavailable."""
        now = self._loop.time()
        if now < self._say_again_at:
            self._unsaid += 1
            return
        more = f"; further failed batches since this was last logged: {self._unsaid}" if self._unsaid else ""
        _log.error("a batch of requests has an unknown outcome (batch size: %d): %s%s", messages, error, more)
        self._say_again_at, self._unsaid = now + _SAY_AGAIN_S, 0
        self._said_unavailable = True

    def _release(self, outcome: Outcome) -> None:
        key = outcome.key
        self._waiting -= 1
        self._working -= self._queues[type(outcome.envelope.message)] is self._new
        under_way = self._branches[key]
        if len(under_way) == 1:
            del self._branches[key]
            return
        was_first = under_way[0] is outcome
        under_way.remove(outcome)
        if was_first:
            self._queues[type(under_way[0].envelope.message)][key] = under_way[0]
            self._work_soon()

    async def stop(self) -> None:
        """Lets the running batches finish, and answers all other messages with an unknown outcome."""
        self._stopped = True
        while self._workers:
            await asyncio.wait(self._workers)
        for outcome in list(chain.from_iterable(self._branches.values())):
            outcome.tell(None)
        self._branches.clear()
        for queue in self._queues.values():
            queue.clear()
        self._waiting = self._working = 0


def _same(under_way: Envelope, arriving: Envelope) -> bool:
    """Whether `arriving` is a duplicate of `under_way`, and can share its answer.

    The epochs must be equal: the manager must record a newer epoch, and must reject a prepare from an older one.
    """
    return type(under_way.message) is type(arriving.message) and under_way.stamp.epoch == arriving.stamp.epoch


def _is_late_failure(outcome: Outcome, answer: Pending) -> bool:
    """Whether a message about a saga step has failed after all its callers stopped waiting."""
    return answer.reason is not None and not outcome.then and isinstance(outcome.envelope.message, StepRequest)


def _log_missing_record(message: Request, answer: Contradicted) -> None:
    if isinstance(message, Undo | Abort) and answer.state == "unknown":
        _log.error(
            "ALARM: branch %s of %s cannot be %s: this participant acknowledged it and has no record of it. Check"
            " that the participant still uses the same database or record file. Otherwise, Outlast's tables may have"
            " been dropped, emptied or restored from a backup, or the database may have failed over. See"
            " `outlast help TROUBLESHOOTING`",
            message.branch,
            message.gid,
            "compensated" if isinstance(message, Undo) else "cancelled",
        )


def _has_work(batch: Sequence[Outcome]) -> bool:
    return bool(batch) and type(batch[-1].envelope.message) not in _DECISIONS  # decisions come first


def _answer_late(reason: str, work: Outcome, ended: Outcome) -> None:
    """Answers work that was dropped before it started, once the message that cancelled it has been answered."""
    key = work.key
    match ended.answer:
        case Acked():
            work.tell(Refused(gid=key.gid, branch=key.branch, reason=reason))
        case (Refused() | Done() | Started()) as told:  # the answer to a halt also applies to a `Do`
            work.tell(told)
        case _:
            work.tell(_pending(key))


def _pending(key: BranchId) -> Pending:
    return Pending(gid=key.gid, branch=key.branch)


async def _traced(envelope: Envelope, handled: Awaitable[Sequence[Answer]]) -> Sequence[Answer]:
    with envelope.traced():
        return await handled


def _as_of(now: float, outcome: Outcome) -> Envelope:
    """Returns the message with its deadline reduced by the time that it has spent in the queue."""
    message, stamp = outcome.envelope
    left_ms = int((outcome.expires - now) * 1000) + 1
    if stamp.deadline_ms is None or left_ms >= stamp.deadline_ms:
        return outcome.envelope
    return Envelope(message, replace(stamp, deadline_ms=left_ms))
