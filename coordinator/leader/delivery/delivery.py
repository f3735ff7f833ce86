"""Sends messages to participants in batches, and retries until each is answered. A failing participant delays no other.

Every participant has one *channel* for two-phase commit and one for saga steps. A channel has three independent queues:
prepares, prepares that were answered *pending* (stragglers), and decisions. They must be independent because a prepare
may wait for a lock that only a decision releases, and that decision may wait for the vote on a later prepare. Each
queue has a few workers. A worker sends a whole batch per request if the participant accepts batches; otherwise more
workers send one message each. Messages that arrive during a request form the next batch, so nothing waits for a timer.

A message stays queued until it is answered. `coordinator.wire.answer_from_wire` defines what counts as an answer. Any
other response leaves the result *unknown*, and the message is retried after a pause (`backoff.py`):

- If the participant is unreachable, its channel is *down*. One worker probes it after each backoff, and at any sign of
  life (`wake`). Once the participant answers, everything is sent at once.
- If the answer to one message is invalid, only that message waits.
- If a request times out, its messages are retried one by one, alongside the others, and the batch size is halved.
- If the response to a whole batch is invalid, the batch size is halved and the retry follows soon, until the offending
  message is isolated. That message is then always sent alone.
- If a retry gets no valid HTTP response, but a health check does, a message is crashing the participant's handler. It
  is isolated in the same way. Without that check, a TCP proxy in front of a stopped participant would look the same.

A message replaces any older message for the same branch. Work that was never sent can be taken back (`take_back`): the
participant does not know the branch, and needs no abort. A saga step can also be taken back if no attempt ever got a
connection, because other compensations would wait for its compensation; `_end_unsent` handles an attempt that was still
in progress. (An abort delays nothing, so it stays owed, where operators can see and resolve it.) Work is not sent after
its deadline.

While a participant is down, decisions are tried first, because they release locks. Prepares wait until no decision is
left.

Queueing times and lock conflicts determine whether the participant can take more transactions; see `admission.py`.
"""

import asyncio
import logging
import random
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Final

from outlast.cluster.replication.clock import Clock

from ...config import Limits, Timing
from ...connections import Connections, NotAnswered, NotConnected, PostFailed
from ...ledger.verdicts import Participant
from ...protocol.causes import STILL_WORKING, cause_of
from ...protocol.messages import (
    USER_AGENT,
    Answer,
    Contradicted,
    Halt,
    Pending,
    Prepare,
    Request,
    StaleEpoch,
    Stamp,
    Started,
    Undo,
)
from ...serving.large_work import LARGE, LargeWork
from .backoff import Backoff
from .queues import (
    LAST,
    OF_STEPS,
    Channel,
    Channels,
    Phase,
    Postponer,
    Queue,
    QueuedMessage,
    answer_to_unsent,
    phase_of,
    size_of,
    workers_of,
)
from .requests import Garbled, ParticipantRequests, result_of
from .response_times import FEW
from .step_timings import StepTimings
from .stuck_log import StuckLog

_log = logging.getLogger(__name__)

STUCK_TRIES: Final = 30
"""After this many attempts (about 40 s), a failing message no longer counts towards the participant's load."""

MAX_ISOLATED: Final = 8
"""If this many messages in a row crash a participant's handler, any further failure counts as an outage."""

_SOON_S: Final = 0.005
"""The first pause before retrying a prepare that was still running when others in its batch were answered.

The pause doubles each time up to `backoff_min_s`, which is the pause for all other pending messages.
"""


class Delivery:
    """Delivers messages to participants.

    stamp: returns the current stamp, each time messages are sent.
    on_answers: receives the answers.
    room: waits until the log has capacity for the entries that result from many step answers. Thousands may arrive when
        a participant comes back.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        limits: Limits,
        timing: Timing,
        stamp: Callable[[], Stamp],
        on_answers: Callable[[list[Answer]], None],
        room: Callable[[], Awaitable[None]] | None = None,
        token_for: Callable[[str], str | None] = lambda _name: None,
        tls: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self._clock = clock
        self._limits = limits
        self._timing = timing
        self._stamp = stamp
        self._on_answers = on_answers
        self._room = room
        self._connections = Connections(
            timeout_s=timing.participant_timeout_s,
            connect_timeout_s=timing.connect_timeout_s,
            headers={"User-Agent": USER_AGENT},
            tls=tls,
        )
        self._backoff = Backoff(timing, rng)
        self._large_work = LargeWork()
        self._requests = ParticipantRequests(
            clock=clock,
            limits=limits,
            connections=self._connections,
            large_work=self._large_work,
            stamp=stamp,
            token_for=token_for,
        )
        self.traces = self._requests.traces
        self.exceptions = self._requests.exceptions
        self._postponer = Postponer(clock, self._start_workers)
        self.channels = Channels()
        self.step_timings = StepTimings(clock, self.channels)
        self.stuck_log = StuckLog(clock, timing.stuck_after_s)
        self._tasks: set[asyncio.Task[None]] = set()

    # -------------------------------------------------------------------------------------------- for the driver

    def send(
        self,
        participant: Participant,
        message: Request,
        *,
        expires_s: float | None = None,
        first: bool = False,
        owed_s: float = 0.0,
    ) -> None:
        """Deliver `message` until it is answered; it replaces an older one to the same branch.

        first: no other node, and no application, can have told the participant about the branch.
        owed_s: for how long an earlier leader has tried this already.
        """
        for_steps = type(message) in OF_STEPS
        is_prepare = type(message) is Prepare
        channel = (self.channels.steps if for_steps else self.channels).get(participant.name)
        if channel is None:
            channel = Channel(participant, self._most(participant), for_steps)
            self.channels.kept(channel)[participant.name] = channel
        key = (message.gid, message.branch)
        before = channel.messages.get(key)
        queued = QueuedMessage(
            message=message,
            # The branch has waited since the first of its messages, and keeps its place among them.
            since_s=self._clock.monotonic_s() - owed_s if before is None or for_steps else before.since_s,
            expires_s=expires_s,
            key=key,
            unsent=first,
            alone=is_prepare and len(channel.messages) < FEW,
            new=first,
            size=size_of(message),
        )
        if before is not None:
            if for_steps:
                self.step_timings.replaced(before)
            for queue in channel.queues.values():
                queue.waiting.pop(key, None)
        channel.messages[key] = queued
        if before is None or key in channel.counted:
            channel.counted[key] = queued
        if is_prepare:
            channel.holding.add(key)
        queue = channel.queues[phase_of(message)]
        queue.waiting[key] = queued
        if len(queue.waiting) > queue.starting * channel.most:
            self._start_workers(channel, queue)

    def take_back(self, name: str, gid: str, branch: str) -> bool:
        """Withdraw work that was never sent, and so needs no rollback. Returns False if it may have been sent."""
        channel = self.channels.holder(name, (gid, branch))
        if channel is None or not channel.messages[gid, branch].unsent:
            return False
        self.withdraw(name, gid, branch)
        return True

    def withdraw(self, name: str, gid: str, branch: str) -> None:
        """Drop the message for a branch that no longer needs one. The answer to a request in flight is ignored."""
        for channel in self.channels.of(name):
            channel.drop((gid, branch))
            if not channel.messages:
                if channel.failures:
                    _log.info("there is nothing left to send to participant %s, which may still be down", name)
                channel.reset_failures()

    def wake(self, name: str) -> None:
        """Try the participant now if it is down, because there was a sign of life."""
        for channel in self.channels.of(name):
            if channel.isolated:
                channel.resume()
            if channel.resting or channel.isolated:
                self._probe(channel)

    def moved(self, participant: Participant) -> None:
        """Use the new registration of a participant, perhaps at another URL, and send now all that waits for it.

        Its name is looked up again, and requests to the former URL are not waited for.
        """
        for channel in self.channels.of(participant.name):
            before, channel.participant = channel.participant, participant
            channel.most = self._most(participant)
            self._connections.leave(before.url)
            if before.url != participant.url:
                channel = self.channels.kept(channel)[participant.name] = channel.transferred()  # noqa: PLW2901  # replaced on purpose
            channel.resume()
            self._probe(channel)

    def forget(self, name: str) -> None:
        """Drop everything for a participant that is not registered any more."""
        channels = self.channels.of(name)
        for channel in channels:
            del self.channels.kept(channel)[name]
            channel.stop_timers()
            channel.messages.clear()
            channel.counted.clear()
        for url in {channel.participant.url for channel in channels}:
            if all(other.participant.url != url for other in self.channels.all()):
                self._connections.leave(url)

    def owed(self, name: str, *, steps: bool = False) -> int:
        """The number of messages that `name` has not answered: those of sagas if `steps`, or else all others."""
        channel = (self.channels.steps if steps else self.channels).get(name)
        return 0 if channel is None else len(channel.messages)

    def decided(self, names: Iterable[str], *, lost: bool) -> None:
        """Count a decided transaction for these participants. lost: it was aborted and will be retried."""
        now_s = self._clock.monotonic_s()
        for name in names:
            channel = self.channels.get(name)
            if channel is not None:
                channel.admission.contention.decided(now_s, len(channel.holding), lost=lost)

    def keeps_up(self, name: str) -> bool:
        """Whether `name` can certainly take another transaction. Unlike `wait_s`, this reserves nothing."""
        channel = self.channels.get(name)
        return channel is None or channel.keeps_up(self._clock.monotonic_s(), self._timing.participant_queue_s)

    def wait_s(self, name: str, key: str | None) -> float:
        """Return 0 if `name` can take another transaction now, or else the seconds until it should be able to.

        key: the transaction's idempotency key, which identifies it when the client retries.
        """
        channel = self.channels.get(name)
        if channel is None:
            return 0.0
        return channel.wait_s(key, self._clock.monotonic_s(), self._timing.participant_queue_s)

    def tell(self, participant: Participant, path: str, body: bytes, lost: Callable[[], None]) -> None:
        """Send a notification once, without retries. `lost` is called if it was not received."""
        self._start(self._requests.tell(participant, path, body, lost))

    def clear(self) -> None:
        """Drop all messages and cancel the requests in flight, because leadership is lost."""
        for task in self._tasks:
            task.cancel()
        for channel in self.channels.all():
            channel.stop_timers()
        self.channels.clear()
        self.traces.clear()

    async def close(self) -> None:
        """Call `clear`, and close the connections."""
        self.clear()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._connections.close()

    # -------------------------------------------------------------------------------------------- channels

    def _most(self, participant: Participant) -> int:
        return self._limits.max_batch if participant.batch else 1

    def _start_workers(self, channel: Channel, queue: Queue) -> None:
        """Start as many workers as there is work for; only one, until it is known whether the participant is back."""
        if channel.failures and queue.phase is not Phase.END and channel.queues[Phase.END].busy:
            return  # the decisions, which release locks, find out whether the participant is back
        most = 1 if channel.failures else workers_of(channel, queue.phase)
        while len(queue.waiting) > queue.starting * channel.most and not channel.resting and queue.workers < most:
            queue.workers += 1
            queue.starting += 1
            self._start(self._work(channel, queue))

    def _start_all_workers(self, channel: Channel) -> None:
        for queue in channel.queues.values():
            self._start_workers(channel, queue)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._worked)

    def _worked(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.critical("unhandled exception in a delivery worker", exc_info=error)

    async def _work(self, channel: Channel, queue: Queue) -> None:
        queue.starting -= 1
        try:
            while batch := channel.next_batch(queue, self._clock.monotonic_s()):
                answered, is_retry = channel.answered, channel.failures > 0 or batch[0].breaks_batches
                try:
                    answers = await self._requests.ask(channel.participant, batch)
                except PostFailed as error:
                    if isinstance(error, NotAnswered):
                        self._late(channel, batch, str(error), is_down=channel.answered == answered)
                        continue
                    is_garbled, sent = isinstance(error, Garbled), not isinstance(error, NotConnected)
                    crashed = is_retry and sent and not is_garbled and await self._crashes_handler(channel, batch)
                    if (is_garbled and batch[0].breaks_batches) or (crashed and len(batch) == 1):
                        self._broke_batch(channel, queue, batch[0], str(error))  # the others may be fine
                        continue
                    is_halved = (is_garbled or crashed) and self._halve(channel, queue, batch, str(error))
                    self._failed(channel, queue, batch, str(error), sent=sent, is_halved=is_halved)
                    if not sent:
                        self._end_unsent(channel, batch)
                    return
                except Exception as error:
                    # A bug here must not lose messages, or the participant would silently never get them.
                    self._failed(channel, queue, batch, f"unhandled exception on the coordinator: {error!r:.200}")
                    raise
                self._up(channel, answers)
                if channel.for_steps and self._room is not None and len(batch) > FEW:
                    await self._room()
                await self._answered(channel, queue, batch, answers)
        finally:
            queue.workers -= 1
            if channel.failures and not channel.resting and self.channels.has(channel):
                self._start_all_workers(channel)  # the others had to wait for the result of this worker

    async def _answered(
        self, channel: Channel, queue: Queue, batch: list[QueuedMessage], answers: list[Answer | str]
    ) -> None:
        heard: list[Answer] = []
        over: list[tuple[QueuedMessage, Answer]] = []
        now_s = self._clock.monotonic_s()
        # If all are pending, the participant had no capacity for any of them, or has already waited long enough.
        has_stragglers = {*map(type, answers)} != {Pending}
        for queued, answer in zip(batch, answers, strict=True):
            result = result_of(answer)
            if result is not None and len(result) >= LARGE:
                # The receiver compresses this result, which takes a while.
                self._on_answers(heard)
                heard = []
                await self._large_work.wait(len(result))
            if channel.messages.get(queued.key) is not queued:
                continue  # replaced during the request
            if isinstance(answer, str):
                if channel.is_news(answer, now_s):
                    _log.warning("participant %s: %s", channel.participant.name, answer)
                channel.trouble = queued.trouble = answer
                # A database outage is tracked for the whole channel, which notices when it ends.
                queued.reported = answer if cause_of(answer) is None else None
                self._tried_in_vain(channel, queue, queued)
            elif type(answer) is Pending:
                self._wait(channel, queue, queued, answer, has_stragglers=has_stragglers)
            else:
                heard.append(answer)
                if type(answer) in LAST or self._is_over(channel, queue, queued, answer):
                    del channel.messages[queued.key]
                    channel.counted.pop(queued.key, None)
                    over.append((queued, answer))
        if over and not channel.for_steps:
            channel.measure(over, now_s)
        elif over:
            self.step_timings.answered(over, now_s)
        if heard:
            self._on_answers(heard)

    def _is_over(self, channel: Channel, queue: Queue, queued: QueuedMessage, answer: Answer) -> bool:
        """Handle an answer that is not always final, and return whether the message is finished."""
        if isinstance(answer, Started):
            if type(queued.message) is not Halt:
                return True
            # Someone may still complete the step. Until then, keep asking the participant.
            queued.trouble = "the step has started, and nobody has completed it"
            self._postpone(channel, queue, queued)
        elif isinstance(answer, Contradicted):
            if channel.for_steps:
                queued.trouble = (
                    f"the participant reports that the step is {answer.state}, although it had acknowledged the step"
                )
            channel.holding.discard(queued.key)
            channel.counted.pop(queued.key, None)
            self._postpone(channel, queue, queued)
        elif isinstance(answer, StaleEpoch):
            self._outdated(channel, queued, answer.epoch)
        return False

    def _wait(
        self, channel: Channel, queue: Queue, queued: QueuedMessage, answer: Pending, *, has_stragglers: bool
    ) -> None:
        """Retry a pending message later: the work is still running, or failed for a reason that may be temporary."""
        if answer.reason is not None:
            queued.trouble = queued.reported = answer.reason
            self._tried_in_vain(channel, queue, queued)
            return
        if queued.reported is not None and not isinstance(queued.message, Prepare):
            queued.trouble = queued.reported  # work that fails slowly spends most of its time in the next attempt
        elif cause_of(queued.trouble) is None or channel.trouble is None:
            queued.trouble = STILL_WORKING
        is_straggler = channel.for_steps or isinstance(queued.message, Prepare)
        rest_s = self._timing.backoff_min_s
        if is_straggler and has_stragglers:
            rest_s = min(rest_s, _SOON_S * 2.0 ** min(queued.tries, 16))
        self._postpone(channel, channel.queues[Phase.STRAGGLER] if is_straggler else queue, queued, rest_s)

    def _outdated(self, channel: Channel, queued: QueuedMessage, epoch: int) -> None:
        """Stop sending a message that was fenced off: a retry from the same epoch would get no vote either.

        The message is kept until its transaction is decided, to explain the missing vote. The warning matters to the
        operator if this node has not in fact been deposed.
        """
        name, own = channel.participant.name, self._stamp().epoch
        channel.holding.discard(queued.key)
        channel.counted.pop(queued.key, None)
        queued.trouble = f"it has seen epoch {epoch} of a cluster with this name, but this node is at epoch {own}"
        if channel.is_news(queued.trouble, self._clock.monotonic_s()):
            _log.warning(
                "participant %s: %s; either this node was deposed, or another cluster uses the same name",
                name,
                queued.trouble,
            )

    # -------------------------------------------------------------------------------------------- failures

    def _late(self, channel: Channel, batch: list[QueuedMessage], trouble: str, *, is_down: bool) -> None:
        """Move timed-out messages out of the way of all others, because one of them may have delayed the rest.

        is_down: no other request was answered in the meantime either.
        """
        if len(batch) > 1:
            channel.most = len(batch) // 2
        late, stragglers = channel.unanswered(batch, trouble), channel.queues[Phase.STRAGGLER]
        if channel.for_steps:
            for queued in late.values():
                self._postpone(channel, stragglers, queued)  # it may take long
            return
        for queued in late.values():
            queued.breaks_batches = True
        stragglers.waiting |= late
        if is_down:
            self._failed(channel, stragglers, [], trouble)
        else:
            self._start_workers(channel, stragglers)

    async def _crashes_handler(self, channel: Channel, batch: list[QueuedMessage]) -> bool:
        """Whether to blame a failed request on its messages, and not on an outage. Counts each message blamed."""
        is_new = not batch[0].breaks_batches
        if (is_new and channel.isolated >= MAX_ISOLATED) or not await self._requests.is_up(channel.participant):
            return False
        if is_new and len(batch) == 1:
            channel.isolated += 1
        return True

    def _halve(self, channel: Channel, queue: Queue, batch: list[QueuedMessage], trouble: str) -> bool:
        """Halve the batch size to isolate the message that causes the failure. Returns False if it was alone already.

        The isolated message is sent alone from then on. Otherwise every retry would have to find it again, while all
        other messages wait.
        """
        channel.most = max(1, len(batch) // 2)
        if len(batch) > 1:
            return True
        self._broke_batch(channel, queue, batch.pop(), trouble)
        return False

    def _broke_batch(self, channel: Channel, queue: Queue, queued: QueuedMessage, trouble: str) -> None:
        """Handle an invalid or missing response to a request that contained only this message."""
        if channel.messages.get(queued.key) is queued:
            queued.breaks_batches, queued.trouble = True, trouble
            self._tried_in_vain(channel, queue, queued)

    def _failed(
        self,
        channel: Channel,
        queue: Queue,
        batch: list[QueuedMessage],
        trouble: str,
        *,
        sent: bool = True,
        is_halved: bool = False,
    ) -> None:
        """Retry the messages after a backoff, which is short if the batch size was just halved (`is_halved`)."""
        if not self.channels.has(channel):
            return  # forgotten meanwhile
        queue.waiting = {**channel.unanswered(batch, trouble, sent=sent), **queue.waiting}
        if not channel.messages:
            return  # withdrawn during the request
        if channel.failures == 0:
            _log.warning("participant %s: %s", channel.participant.name, trouble)
            channel.down_since = self._clock.wall_ms()
        channel.trouble = trouble
        if channel.resting:
            return
        channel.failures = max(channel.failures, 1) if is_halved else channel.failures + 1
        delay_s = self._backoff.rest_s(0 if is_halved else channel.failures - 1)
        channel.down_timer = asyncio.get_running_loop().call_later(delay_s, self._probe, channel)
        if channel.for_steps:
            self.stuck_log.check(channel, channel.messages.values())  # the probe may not include the stuck steps

    def _end_unsent(self, channel: Channel, batch: list[QueuedMessage]) -> None:
        """Answer any `Undo` or `Halt` that replaced one of these steps during an attempt that got no connection."""
        answers: list[Answer] = []
        for queued in batch:
            after = channel.messages.get(queued.key)
            if queued.new and after is not None and isinstance(after.message, Undo | Halt):
                self.withdraw(channel.participant.name, *queued.key)
                answers.append(answer_to_unsent(after.message))
        if answers:
            self._on_answers(answers)

    def _probe(self, channel: Channel) -> None:
        """Let the queues be tried again: the backoff is over, or there was a sign of life."""
        channel.end_rest()
        self._start_all_workers(channel)

    def _up(self, channel: Channel, answers: list[Answer | str]) -> None:
        """Note that the participant has answered."""
        # An attempt to reach a database may outlast several requests, whose answers say nothing new.
        if channel.trouble is not None and (cause_of(channel.trouble) is None or any(map(_is_result, answers))):
            channel.trouble = None
        channel.answered += 1
        channel.isolated = 0
        if channel.failures:
            channel.reset_failures()
            _log.info("participant %s is back", channel.participant.name)
            for each in self.channels.of(channel.participant.name):
                if each.for_steps:
                    each.resume()  # including steps in a long backoff
                self._probe(each)
        if channel.most < self._limits.max_batch and channel.participant.batch:
            channel.most = min(2 * channel.most, self._limits.max_batch)

    def _tried_in_vain(self, channel: Channel, queue: Queue, queued: QueuedMessage) -> None:
        """Retry the message after a backoff. After `STUCK_TRIES` it no longer counts towards the participant's load."""
        queued.failures += 1
        if queued.tries >= STUCK_TRIES:
            channel.counted.pop(queued.key, None)
        self._postpone(channel, queue, queued)

    def _postpone(self, channel: Channel, queue: Queue, queued: QueuedMessage, rest_s: float | None = None) -> None:
        """Retry the message after `rest_s`, or after a backoff if that is None."""
        if rest_s is None:
            backoff_s = self._backoff.of_step_s if channel.for_steps else self._backoff.rest_s
            rest_s = backoff_s(queued.backoffs)
            queued.backoffs += 1
        queued.tries += 1
        queued.new = False
        self._postponer.postpone(channel, queue, queued, rest_s)
        if channel.for_steps:
            self.stuck_log.check(channel, (queued,))


def _is_result(answer: Answer | str) -> bool:
    """Whether the answer shows that the participant could work on the message."""
    return not isinstance(answer, str) and not (type(answer) is Pending and answer.reason is None)
