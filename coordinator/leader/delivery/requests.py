"""Sends messages to a participant over HTTP, singly or as a batch, and decodes and checks the answers.

`coordinator.wire` defines the encoding, and what counts as an answer.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import Raw

from outlast.cluster.replication.clock import Clock

from ...config import Limits
from ...connections import Connections, PostFailed
from ...ledger.verdicts import Participant
from ...protocol.causes import cause_in
from ...protocol.messages import (
    Acked,
    Answer,
    Do,
    Done,
    Prepared,
    ReadOnly,
    Refused,
    Request,
    Stamp,
    Undo,
)
from ...protocol.record import replace
from ...reading.json_text import (
    MAX_NESTING,
    Malformed,
    json_answer,
    json_value,
    nested_too_deeply,
    whole,
)
from ...serving.large_work import BYTES_AT_ONCE, LargeWork, aside
from ...wire import (
    JSON_TYPE,
    MSGPACK_TYPE,
    NO_SUCH_CALL,
    answer_from_wire,
    batch_from_bytes,
    batch_to_bytes,
    call_of,
    failure,
    item_from_bytes,
    request_to_wire,
    split_batch,
)
from .exceptions import ReportedExceptions
from .queues import OF_STEPS, QueuedMessage
from .traces import Traces

_UP_WITHIN_S: Final = 1.0
"""The timeout of the health check that follows a broken connection."""

_STEP_ANSWER_BYTES: Final = 1 << 20
"""The minimum read limit for answers to steps, so that an oversized result is reported instead of being retried."""


class Garbled(PostFailed):
    """The answer to a batch cannot be split: perhaps one of its messages is the reason."""


@dataclass(slots=True, eq=False, kw_only=True)
class ParticipantRequests:
    """Sends requests for one `Delivery`."""

    clock: Clock
    limits: Limits
    connections: Connections
    large_work: LargeWork
    stamp: Callable[[], Stamp]
    token_for: Callable[[str], str | None]
    traces: Traces = field(default_factory=Traces)
    exceptions: ReportedExceptions = field(default_factory=ReportedExceptions)

    async def ask(self, participant: Participant, batch: list[QueuedMessage]) -> list[Answer | str]:
        """Send a batch. Returns for each message its answer, or a text that says what is wrong with it.

        Raises `PostFailed`.
        """
        size = sum([queued.size for queued in batch])
        await self.large_work.wait(size)
        stamp = self.stamp()
        most = self.limits.max_answer_bytes * len(batch)
        if type(batch[0].message) in OF_STEPS:
            stamp = Stamp(epoch=stamp.epoch)  # the floor applies only to two-phase commit
            most = max(most, _STEP_ANSWER_BYTES)
        messages = self._stamped(stamp, batch)
        if not participant.batch:
            ((message, stamp),) = messages
            body = json_answer(request_to_wire(message, stamp, Raw))
            status, content_type, raw = await self.connections.post(
                participant.url,
                f"/{call_of(message)}",
                JSON_TYPE,
                body,
                most=most,
                token=self.token_for(participant.name),
                traceparent=stamp.traceparent,
                tracestate=stamp.tracestate,
            )
            await self.large_work.wait(len(raw))
            return [self._read(batch[0], status, _json_or_none(content_type, raw))]
        content_type, body = await aside(size, lambda: _as_batch(messages))
        status, content_type, raw = await self.connections.post(
            participant.url, "/batch", content_type, body, most=most, token=self.token_for(participant.name)
        )
        if status != 200:
            said = _json_or_none(content_type, raw) if len(raw) < BYTES_AT_ONCE else None
            nobody = "no participant is at this URL, or it does not accept batches"
            raise Garbled(f"POST /batch returned {failure(status, said, nobody)}")
        try:
            if len(raw) > BYTES_AT_ONCE:
                return await self._read_apart(batch, content_type, raw)
            await self.large_work.wait(len(raw))
            items = _as_many(batch, batch_from_bytes(content_type, raw))
        except Malformed as error:
            raise Garbled(f"the response to a batch is invalid: {error}") from error
        return list(map(self._read_item, batch, items, strict=True))

    async def is_up(self, participant: Participant) -> bool:
        """Whether the participant responds to a request that has no effect. An error status counts too."""
        try:
            await self.connections.request(
                participant.url, "GET", "/healthz", {}, b"", most=self.limits.max_answer_bytes, timeout_s=_UP_WITHIN_S
            )
        except PostFailed:
            return False
        return True

    async def tell(self, participant: Participant, path: str, body: bytes, lost: Callable[[], None]) -> None:
        """Send something that needs no answer; `lost` is called if it was not received."""
        try:
            status, _, _ = await self.connections.post(
                participant.url,
                path,
                JSON_TYPE,
                body,
                most=self.limits.max_answer_bytes,
                token=self.token_for(participant.name),
            )
        except PostFailed:
            status = 0  # the retries of regular messages report an unreachable participant
        if status == 0 or status >= 500:
            lost()

    def _stamped(self, stamp: Stamp, batch: list[QueuedMessage]) -> list[tuple[Request, Stamp]]:
        """The messages, each with its stamp: they differ in the time that is left."""
        now_s = self.clock.monotonic_s()
        messages = []
        for queued in batch:
            own = stamp
            if queued.expires_s is not None:
                left_ms = max(0, int((queued.expires_s - now_s) * 1000))
                own = Stamp(epoch=stamp.epoch, floor=stamp.floor, deadline_ms=left_ms, coordinators=stamp.coordinators)
            if self.traces and (trace := self.traces.get(queued.message.gid)) is not None:
                parent, state = trace
                own = replace(own, traceparent=parent, tracestate=state)
            messages.append((queued.message, own))
        return messages

    # -------------------------------------------------------------------------------------------- answers

    async def _read_apart(self, batch: list[QueuedMessage], content_type: str, raw: bytes) -> list[Answer | str]:
        """Decode a large batch response item by item, yielding to other work. Raises `Malformed`, `Garbled`."""
        items = _as_many(batch, split_batch(content_type, raw))
        answers = []
        for queued, item in zip(batch, items, strict=True):
            await self.large_work.wait(len(raw) // len(items))
            answers.append(self._read_item(queued, item_from_bytes(content_type, item)))
        return answers

    def _read_item(self, queued: QueuedMessage, item: Any) -> Answer | str:
        status = item.get("status") if isinstance(item, dict) else None
        return self._read(queued, status if type(status) is int else whole(status) or 0, item)

    def _read(self, queued: QueuedMessage, status: int, body: object) -> Answer | str:
        message = queued.message
        if type(message) in OF_STEPS:
            if status != 200 and (refusal := _knows_no_steps(queued, status, body)) is not None:
                return refusal
            if _has_no_undo(queued, status, body):
                return Acked(gid=message.gid, branch=message.branch)
        try:
            answer = answer_from_wire(message, status, body)
        except Malformed as error:
            cause = cause_in(body) if status == 503 else None
            return f"the {call_of(message)} call returned {error}" if cause is None else cause.text
        self.exceptions.heard(message, answer, body)
        result = result_of(answer)
        # The log must be able to store the result, and clients to read it.
        if result is None:
            return answer
        if type(answer) is Done:
            return self._kept(answer, result)
        if len(result) > self.limits.max_answer_bytes:
            return (
                f"a result of {len(result)} bytes, but the limit is {self.limits.max_answer_bytes} (max_answer_bytes)"
            )
        if nested_too_deeply(result):
            return f"a result that is nested more than {MAX_NESTING} levels deep"
        return answer

    def _kept(self, done: Done, result: bytes) -> Done:
        """Replace a result that cannot be stored with a fault. The step is done, so a retry would not help."""
        most = self.limits.max_step_result_bytes
        if len(result) > most:
            fault = f"result_too_large: {len(result)} bytes, but the limit is {most} (max_step_result_bytes)"
        elif nested_too_deeply(result):
            fault = f"result_too_large: it is nested more than {MAX_NESTING} levels deep"
        else:
            return done
        return replace(done, result=None, fault=fault)


def result_of(answer: Answer | str) -> bytes | None:
    """The result that came with an answer."""
    # For records, `isinstance` takes five times as long.
    if type(answer) is Prepared or type(answer) is ReadOnly or type(answer) is Done:
        return answer.result
    return None


def _knows_no_steps(queued: QueuedMessage, status: int, body: object) -> Refused | None:
    """A refusal, if the participant does not support sagas at all, so that the step cannot have run."""
    message = queued.message
    if type(message) is not Do or not queued.new or message.kind == "retry":
        return None
    # In a batch, older participants find the call malformed.
    code = body.get("code") if isinstance(body, dict) else None
    if status not in NO_SUCH_CALL and (status, code) != (400, "malformed"):
        return None
    reason = (
        f"no_steps: the participant returned {status} for a step, so it does not support sagas, or its URL is wrong"
    )
    if isinstance(body, dict) and body.get("state") == "refused":
        reason = f"no_steps: the participant returned {status} for a step, but a refusal must have status 200"
    return Refused(gid=message.gid, branch=message.branch, reason=reason)


def _has_no_undo(queued: QueuedMessage, status: int, body: object) -> bool:
    """Whether the participant answers that it cannot compensate a pivot, which needs no compensation."""
    message = queued.message
    if type(message) is not Undo or message.kind != "pivot":
        return False
    said = body if isinstance(body, dict) else {}
    return (
        status in NO_SUCH_CALL or said.get("state") == "started" or str(said.get("reason")).startswith("not_undoable")
    )


def _as_batch(messages: Sequence[tuple[Request, Stamp]]) -> tuple[str, bytes]:
    """Content type and body."""
    items = []
    for message, stamp in messages:
        item = request_to_wire(message, stamp)
        item["call"] = call_of(message)
        items.append(item)
    return batch_to_bytes(items)


def _as_many(batch: Sequence[QueuedMessage], items: list[Any]) -> list[Any]:
    """The items of an answer, which must be one for each message. Raises `Garbled`."""
    if len(items) != len(batch):
        raise Garbled(f"{len(items)} answers to {len(batch)} messages")
    return items


def _json_or_none(content_type: str, raw: bytes) -> object:
    try:
        return json_value(raw) if content_type != MSGPACK_TYPE else None
    except Malformed:
        return None
