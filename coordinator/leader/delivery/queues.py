"""The queues that hold messages to participants until they are answered.

A participant has one channel for two-phase commit and another for saga steps. A step may take minutes and fail for
days, so it must neither delay a commit nor count in the participant's response times. A channel has an independent
queue for each phase. `delivery.py` sends the queued messages.
"""

import asyncio
import heapq
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import count, islice
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct

from outlast.cluster.replication.clock import Clock

from ...ledger.verdicts import Participant
from ...protocol.causes import Cause, cause_of, is_compensation_failure
from ...protocol.messages import (
    Acked,
    Answer,
    Commit,
    Do,
    Done,
    Halt,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    Request,
    Undo,
)
from ...protocol.transaction import StepKind, Tally, Transaction
from .admission import Admission
from .response_times import FEW

BATCH_WORKERS: Final = 2
"""Concurrent requests per queue, for a participant that accepts batches. More would only make the batches smaller."""

STRAGGLER_WORKERS: Final = 8
"""Concurrent requests for prepares that were answered *pending*, each of which may be waiting for a lock."""

SINGLE_WORKERS: Final = 32
"""Concurrent requests per queue, for a participant that accepts only one message per request."""

Key = tuple[str, str]
"""gid and branch."""

OF_STEPS: Final = frozenset({Do, Undo, Halt})
"""The messages of sagas."""

WORK: Final = frozenset({Prepare, Do})
"""The messages that ask for work."""

LAST: Final = frozenset({Prepared, ReadOnly, Refused, Acked, Done})
"""Answers after which a message is not sent again."""

_LOGGED_EVERY_S: Final = 10.0
"""The minimum interval between log lines about a participant's invalid answers, of which there may be thousands."""

BATCH_BYTES: Final = 256 << 10
"""A request ends with the payload that brings it to this size."""

SILENCE_LENGTH: Final = 200
"""The maximum length of the reason for each missing vote. These reasons are stored in the log."""


class Stuck(NamedTuple):
    """A saga step that needs an operator. for_s: how long it has been failing."""

    participant: str
    for_s: float


class Phase(IntEnum):  # its hash is faster than that of an Enum
    """The kind of messages in a queue.

    WORK: prepares, or saga steps.
    STRAGGLER: work that was answered *pending*, and any message that timed out.
    END: decisions, or a saga's `Undo` and `Halt` messages.
    """

    WORK = 0
    STRAGGLER = 1
    END = 2


class QueuedMessage(Struct, eq=False, kw_only=True):
    """A message that has not been answered yet. Times are on the monotonic clock.

    since_s: when the message was queued.
    expires_s: for work, when the answer is no longer needed.
    unsent: the participant cannot know the branch, because this is its first message and was never attempted. For a
        saga step this also holds if no attempt got a connection and none is in progress.
    alone: few other messages were queued when this prepare was, so its latency reflects only its own work.
    new: no earlier message or attempt can have told the participant about the branch.
    size: the size of the payload in bytes, plus that of the result in an `Undo`.
    breaks_batches: the message is sent alone, because a batch of only this message got an invalid response, or a batch
        that included it timed out.
    failures: the failed attempts. Unlike `tries`, this includes connection errors and excludes work in progress.
    backoffs: the backoffs so far. Polls do not count, or a slow step would wait a minute after its first failure.
    reported: the reason that the participant gave for the last failed attempt.
    """

    message: Request
    since_s: float
    expires_s: float | None
    key: Key
    unsent: bool
    alone: bool
    new: bool
    size: int
    breaks_batches: bool = False
    tries: int = 0
    failures: int = 0
    backoffs: int = 0
    trouble: str | None = None
    reported: str | None = None

    def is_stuck(self, now_s: float, after_s: float, *, is_down: bool) -> bool:
        """Whether the step has been failing for `after_s` and needs an operator.

        That applies to messages that are never given up, to steps that are retried until a bug is fixed, and to
        refused steps whose compensation is failing.

        is_down: the participant does not answer. Only one message is attempted then, and all others fail with it.
        """
        message = self.message
        is_given_up = type(message) is Do and message.kind != StepKind.RETRY and not message.retry_errors
        needs_operator = not is_given_up or is_compensation_failure(self.trouble)
        return (is_down or self.trouble is not None) and now_s - self.since_s >= after_s and needs_operator


@dataclass(slots=True, eq=False)
class Queue:
    """Holds the messages of one phase: `waiting` in order of arrival, `postponed` until they are to be sent again."""

    phase: Phase
    waiting: dict[Key, QueuedMessage] = field(default_factory=dict)
    postponed: list[tuple[float, int, QueuedMessage]] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None
    timer_at_s: float = inf
    workers: int = 0
    starting: int = 0
    """Workers that have not read `waiting` yet."""

    @property
    def busy(self) -> bool:
        """Whether any message is being sent, or could be."""
        return bool(self.waiting or self.workers)

    def stop_timer(self) -> None:
        """Stop the timer of the postponed messages."""
        if self.timer is not None:
            self.timer.cancel()
        self.timer, self.timer_at_s = None, inf


@dataclass(slots=True, eq=False)
class Channel:
    """All messages of one kind for one participant.

    most: the current batch size, which grows with valid responses.
    for_steps: the messages belong to sagas.
    messages: the newest message for each branch, whichever queue it is in.
    answered: how many requests have been answered.
    isolated: how many messages were found to crash the participant's handler since the last answer.
    failures: consecutive failures. While there are any, one worker at a time probes the participant.
    last_logged: the last invalid answer that was written to the node's log, and when.
    holding: the branches that may hold locks: they were asked to prepare, and are not known to have finished.
    counted: the messages that count towards the participant's load, in order of arrival. This excludes branches that
        wait for an operator, because they contradict the decision or keep failing. There may be thousands of those, so
        they are not even scanned.
    """

    participant: Participant
    most: int
    for_steps: bool = False
    messages: dict[Key, QueuedMessage] = field(default_factory=dict)
    queues: Mapping[Phase, Queue] = field(default_factory=lambda: {phase: Queue(phase) for phase in Phase})
    answered: int = 0
    isolated: int = 0
    failures: int = 0
    down_since: int | None = None
    down_timer: asyncio.TimerHandle | None = None
    trouble: str | None = None
    last_logged: tuple[str, float] = ("", -inf)
    holding: set[Key] = field(default_factory=set)
    counted: dict[Key, QueuedMessage] = field(default_factory=dict)
    admission: Admission = field(default_factory=Admission)

    @property
    def resting(self) -> bool:
        """Whether nothing is sent before the end of a backoff."""
        return self.down_timer is not None

    def next_batch(self, queue: Queue, now_s: float) -> list[QueuedMessage]:
        """The messages of the next request. Expired work is not sent, but kept: its abort will take it back."""
        if self.resting:
            return []
        batch: list[QueuedMessage] = []
        size = 0
        while queue.waiting and len(batch) < self.most and size < BATCH_BYTES:
            key = next(iter(queue.waiting))
            if batch and queue.waiting[key].breaks_batches:
                break
            queued = queue.waiting.pop(key)
            if queued.expires_s is None or queued.expires_s > now_s:
                queued.unsent = False
                batch.append(queued)
                size += queued.size
                if queued.breaks_batches:
                    break
        return batch

    def unanswered(self, batch: list[QueuedMessage], trouble: str, *, sent: bool = True) -> dict[Key, QueuedMessage]:
        """The messages of `batch` that must be retried. The others were replaced or withdrawn during the request."""
        again = {queued.key: queued for queued in batch if self.messages.get(queued.key) is queued}
        for queued in again.values():
            queued.trouble, queued.new = trouble, queued.new and not sent
            queued.unsent = queued.new and self.for_steps
            queued.failures += 1
        return again

    def keeps_up(self, now_s: float, within_s: float) -> bool:
        """Whether no message has waited longer than `within_s`, and lock conflicts need no limit."""
        # Messages are in order of arrival, so the first one has waited longest.
        oldest = next(iter(self.counted.values()), None)
        is_prompt = oldest is None or now_s - oldest.since_s <= within_s
        return is_prompt and len(self.holding) < self.admission.contention.most

    def wait_s(self, key: str | None, now_s: float, within_s: float) -> float:
        """0 if another transaction can begin; else in how many seconds it should be able to.

        within_s: how long messages may wait.
        """
        if self.keeps_up(now_s, within_s):
            return 0.0
        holding, counted = len(self.holding), self.counted
        old = next(islice(counted.values(), FEW - 1, None), None)
        return self.admission.wait_s(
            key,
            now_s,
            holding=holding,
            owed=len(counted),
            waited_s=0.0 if old is None else now_s - old.since_s,
            within_s=within_s,
        )

    def measure(self, answered: list[tuple[QueuedMessage, Answer]], now_s: float) -> None:
        """Update the participant's load statistics with the final answers to two-phase commit messages."""
        times, contention = self.admission.response_times, self.admission.contention
        times.answered(now_s, len(answered))
        commits = 0
        for queued, answer in answered:
            took_s = now_s - queued.since_s
            if queued.alone:
                times.took_alone(took_s)
            if type(answer) is not Prepared:
                self.holding.discard(queued.key)
                if type(answer) is Acked:
                    contention.carried_out(took_s)
                    commits += type(queued.message) is Commit
        if commits:
            self.admission.finished(now_s, commits)

    def is_news(self, trouble: str, now_s: float) -> bool:
        """Whether to log an invalid answer: it must differ from the last one logged, and not follow it too soon."""
        text, logged_s = self.last_logged
        if trouble == text or now_s - logged_s < _LOGGED_EVERY_S:
            return False
        self.last_logged = trouble, now_s
        return True

    def drop(self, key: Key) -> None:
        """Forget the message. If a worker is sending it, its answer will not count."""
        self.holding.discard(key)
        self.counted.pop(key, None)
        if self.messages.pop(key, None) is not None:
            for queue in self.queues.values():
                queue.waiting.pop(key, None)

    def end_rest(self) -> None:
        """Let messages be sent again, whether or not the backoff is over."""
        if self.down_timer is not None:
            self.down_timer.cancel()
            self.down_timer = None

    def reset_failures(self) -> None:
        """Reset the failures: the participant answers again, or no message is left with which to probe it."""
        self.end_rest()
        self.failures, self.down_since, self.trouble = 0, None, None

    def resume(self) -> None:
        """Let all postponed messages be sent now."""
        for queue in self.queues.values():
            for _, _, queued in queue.postponed:
                if self.messages.get(queued.key) is queued:
                    queue.waiting[queued.key] = queued
            queue.postponed.clear()
            queue.stop_timer()

    def stop_timers(self) -> None:
        """Cancel the timers that would trigger retries."""
        self.end_rest()
        for queue in self.queues.values():
            queue.stop_timer()

    def transferred(self) -> Channel:
        """Move all messages to a new channel, to be sent again. Answers to this channel's requests are then ignored."""
        self.stop_timers()
        fresh = Channel(
            self.participant,
            self.most,
            self.for_steps,
            messages=self.messages,
            holding=self.holding,
            counted=self.counted,
            admission=self.admission,
        )
        waiting = {key for queue in self.queues.values() for key in queue.waiting}
        for queued in self.messages.values():
            queued.new = queued.new and queued.key in waiting  # a message in flight may have arrived
            fresh.queues[phase_of(queued.message)].waiting[queued.key] = queued
        self.messages, self.counted = {}, {}
        for queue in self.queues.values():
            queue.waiting.clear()
            queue.postponed.clear()
        return fresh


def workers_of(channel: Channel, phase: Phase) -> int:
    """How many requests of this phase may be under way at once."""
    if not channel.participant.batch:
        return SINGLE_WORKERS
    # Quick steps must not wait for slow ones.
    return STRAGGLER_WORKERS if channel.for_steps or phase is Phase.STRAGGLER else BATCH_WORKERS


def answer_to_unsent(message: Request) -> Acked | Refused:
    """The answer that an `Undo` or `Halt` would get for a step that the participant never received."""
    if type(message) is Halt:
        return Refused(gid=message.gid, branch=message.branch, reason="it was never sent")
    return Acked(gid=message.gid, branch=message.branch)


def size_of(message: Request) -> int:
    """The size of the message's payload in bytes, plus that of the result in an `Undo`."""
    if type(message) is Prepare or type(message) is Do:
        return len(message.payload)
    if type(message) is Undo:
        return len(message.payload) + len(message.result or b"")
    return 0


def phase_of(message: Request) -> Phase:
    """The queue in which a message waits at first."""
    return Phase.WORK if type(message) in WORK else Phase.END


@dataclass(frozen=True, slots=True, kw_only=True)
class ParticipantStatus:
    """A participant's status, as shown to operators.

    trouble: why the last request failed; None if it succeeded.
    down_since: the time of the first consecutive failure, in milliseconds since 1970. None while the participant
        answers, or has no unanswered messages.
    """

    owed: int
    down: bool
    trouble: str | None
    down_since: int | None = None

    @property
    def cause(self) -> Cause | None:
        """Why the participant cannot use its database, if that is what `trouble` describes."""
        return cause_of(self.trouble)

    @staticmethod
    def of(channels: list[Channel]) -> ParticipantStatus:
        """The condition of a participant with these channels, of which there is at least one."""
        worst = min(channels, key=lambda channel: inf if channel.down_since is None else channel.down_since)
        return ParticipantStatus(
            owed=sum(len(channel.messages) for channel in channels),
            down=any(channel.failures > 0 for channel in channels),
            trouble=next((channel.trouble for channel in (worst, *channels) if channel.trouble is not None), None),
            down_since=worst.down_since,
        )


class Channels(dict[str, Channel]):
    """The channels of all participants by name, for two-phase commit; those for sagas are in `steps`."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: dict[str, Channel] = {}

    def kept(self, channel: Channel) -> dict[str, Channel]:
        """Where channels of this kind are kept."""
        return self.steps if channel.for_steps else self

    def has(self, channel: Channel) -> bool:
        """Whether this channel is in use, and was not replaced."""
        return self.kept(channel).get(channel.participant.name) is channel

    def of(self, name: str) -> list[Channel]:
        """The channels of one participant."""
        found = self.get(name), self.steps.get(name)
        return [channel for channel in found if channel is not None]

    def all(self) -> list[Channel]:
        """Every channel."""
        return [*self.values(), *self.steps.values()]

    def holder(self, name: str, key: Key) -> Channel | None:
        """The channel that has a message to this branch."""
        return next((channel for channel in self.of(name) if key in channel.messages), None)

    def trouble_of(self, name: str, gid: str, branch: str) -> str | None:
        """Why the branch has not answered: its bad answer, or why its participant cannot be reached."""
        channel = self.holder(name, (gid, branch))
        if channel is None:
            return None
        return channel.messages[gid, branch].trouble or (channel.trouble if channel.failures else None)

    def silences(self, txn: Transaction, tally: Tally) -> dict[str, str]:
        """Why votes are missing, by branch: the participant's developers need to know what it answered instead."""
        found = {}
        for branch in txn.branches:
            if branch.name not in tally.votes:
                why = self.trouble_of(branch.participant, txn.gid, branch.name)
                if why is not None:
                    found[branch.name] = why[:SILENCE_LENGTH]
        return found

    def status(self) -> dict[str, ParticipantStatus]:
        """The condition of every participant."""
        return {name: ParticipantStatus.of(self.of(name)) for name in {**self, **self.steps}}

    def status_of(self, name: str) -> ParticipantStatus | None:
        """The condition of one participant; None if it was never owed a message."""
        channels = self.of(name)
        return ParticipantStatus.of(channels) if channels else None

    def count_failing(self, name: str) -> int:
        """The number of a participant's unanswered messages that have failed at least once."""
        return sum(1 for channel in self.of(name) for queued in channel.messages.values() if queued.failures)

    def stuck(self, now_s: float, after_s: float) -> Iterator[Mapping[Key, Stuck]]:
        """Yield, one participant at a time, the saga steps that have been failing for `after_s`.

        A participant may have thousands, so the caller can yield to other work in between.
        """
        for name, channel in list(self.steps.items()):
            yield {
                queued.key: Stuck(name, now_s - queued.since_s)
                for queued in channel.messages.values()
                if queued.is_stuck(now_s, after_s, is_down=channel.failures > 0)
            }

    def failing(self, now_s: float, after_s: float) -> Iterator[set[str]]:
        """Yield, one channel at a time, the gids with a message that has failed and is at least `after_s` old."""
        for channel in self.all():
            yield {
                gid
                for (gid, _), queued in channel.messages.items()
                if (channel.failures or queued.failures) and now_s - queued.since_s >= after_s
            }

    def clear(self) -> None:
        """Forget all."""
        super().clear()
        self.steps.clear()


class Postponer:
    """Schedules retries, with one timer per queue. `on_due` is called when postponed messages rejoin their queue."""

    def __init__(self, clock: Clock, on_due: Callable[[Channel, Queue], None]) -> None:
        self._clock, self._on_due = clock, on_due
        self._order = count()

    def postpone(self, channel: Channel, queue: Queue, queued: QueuedMessage, delay_s: float) -> None:
        """Let the message wait in this queue again after so many seconds."""
        due_s = self._clock.monotonic_s() + delay_s
        heapq.heappush(queue.postponed, (due_s, next(self._order), queued))
        if due_s < queue.timer_at_s:
            self._set_timer(channel, queue, due_s, delay_s)

    def _set_timer(self, channel: Channel, queue: Queue, due_s: float, delay_s: float) -> None:
        queue.stop_timer()
        queue.timer_at_s = due_s
        queue.timer = asyncio.get_running_loop().call_later(delay_s, self._resume, channel, queue)

    def _resume(self, channel: Channel, queue: Queue) -> None:
        queue.timer, queue.timer_at_s = None, inf
        now_s = self._clock.monotonic_s()
        while queue.postponed and queue.postponed[0][0] <= now_s:
            _, _, queued = heapq.heappop(queue.postponed)
            if channel.messages.get(queued.key) is queued:
                queue.waiting[queued.key] = queued
        if queue.postponed:
            self._set_timer(channel, queue, queue.postponed[0][0], max(0.0, queue.postponed[0][0] - now_s))
        self._on_due(channel, queue)
