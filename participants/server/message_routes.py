"""The HTTP routes that coordinators call.

`POST /prepare`, `/commit` and `/abort` carry one message each, as do `/do`, `/undo` and `/halt` for saga steps. `POST
/batch` carries many messages. `POST /open_sagas` reports which sagas have ended.
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final

from outlast.coordinator.protocol.causes import is_compensation_failure, may_have_exception
from outlast.coordinator.protocol.messages import Do, Halt, Pending, Undo
from outlast.coordinator.reading.json_text import Malformed, json_utf8, json_value
from outlast.coordinator.serving.answers import in_json
from outlast.coordinator.serving.compression import (
    DamagedBody,
    ExpandsTooFar,
    UnsupportedEncoding,
    content_encoding,
    decompressed,
)
from outlast.coordinator.serving.large_work import aside
from outlast.coordinator.wire import (
    JSON_TYPE,
    MSGPACK_TYPE,
    answer_to_wire,
    batch_from_bytes,
    batch_to_bytes,
    open_sagas_from_wire,
    request_from_wire,
)

from ..events.relay import Relay
from ..failed_operations import described
from ..manager import DoesSteps, Envelope, ResourceManager, Unavailable
from ..rules.step import Sagas
from ..settings import ServerSettings
from .access import check_caller
from .exchange import HttpRequest, HttpResponse
from .intake import Intake
from .outcomes import Outcome, wait_for
from .problems import Problem, too_large, unavailable

_log = logging.getLogger(__name__)

_OF_STEPS: Final = frozenset({Do, Undo, Halt})


class Messages:
    """The routes for messages. `intake` passes them to `manager`, except that `relay` handles delivered events."""

    def __init__(
        self, manager: ResourceManager, intake: Intake, settings: ServerSettings, relay: Relay | None = None
    ) -> None:
        self._intake, self._settings, self._relay = intake, settings, relay
        self._does_steps = manager if isinstance(manager, DoesSteps) else None
        self._loop = asyncio.get_running_loop()

    async def _body(self, request: HttpRequest, *content_types: str) -> bytes:
        if request.content_type not in content_types:
            # This also rejects cross-site form submissions from a browser.
            raise Problem(415, "unsupported_media_type", f"send {' or '.join(content_types)}")
        return await body_of(request, self._settings)

    async def single(self, request: HttpRequest) -> HttpResponse:
        """Handles one message, whose type is given by the path."""
        try:
            body = await self._body(request, JSON_TYPE)
            envelope = await aside(len(body), lambda: Envelope(*request_from_wire(request.path[1:], json_value(body))))
        except Malformed as error:
            raise Problem(400, "malformed", str(error)) from error
        outcome = self._submit(envelope)
        await self._wait_for([outcome])
        check_caller(request)
        if outcome.told and outcome.answer is None:
            return unavailable(outcome.cause, outcome.exception_class).reply()
        status, said = self._said(outcome)
        return in_json(json_utf8(said), status=status)

    async def batch(self, request: HttpRequest) -> HttpResponse:
        """Handles a list of messages, each with its own answer."""
        content_type = request.content_type
        body = await self._body(request, JSON_TYPE, MSGPACK_TYPE)
        asked: list[Outcome | Problem] = []
        for envelope in await aside(len(body), lambda: self._envelopes(content_type, body)):
            try:
                asked.append(envelope if isinstance(envelope, Problem) else self._submit(envelope))
            except Problem as problem:
                asked.append(problem)
        outcomes = [each for each in asked if isinstance(each, Outcome)]
        await self._wait_for(outcomes)
        check_caller(request)
        size = sum([len(getattr(outcome.answer, "result", None) or b"") for outcome in outcomes])

        def answers() -> tuple[str, bytes]:
            items = []
            for each in asked:
                status, said = self._said(each)
                said["status"] = status
                items.append(said)
            # If msgpack cannot represent a number, the response falls back to JSON, with that content type.
            return (JSON_TYPE, json_utf8(items)) if content_type == JSON_TYPE else batch_to_bytes(items)

        answered_in, raw = await aside(size, answers)
        return HttpResponse(200, {"Content-Type": answered_in}, raw)

    def _envelopes(self, content_type: str, body: bytes) -> list[Envelope | Problem]:
        """Parses a batch into messages, with a `Problem` for each invalid one. Raises `Problem` for a bad batch."""
        try:
            items = batch_from_bytes(content_type, body)
        except Malformed as error:
            raise Problem(400, "malformed", str(error)) from error
        if len(items) > self._settings.batch_items_limit:
            raise Problem(413, "too_large", f"a batch may have at most {self._settings.batch_items_limit} items")
        found: list[Envelope | Problem] = []
        for item in items:
            try:
                found.append(Envelope(*request_from_wire(item.get("call") if isinstance(item, dict) else None, item)))
            except Malformed as error:
                found.append(Problem(400, "malformed", str(error)))
        return found

    def _submit(self, envelope: Envelope) -> Outcome:
        if self._does_steps is None and type(envelope.message) in _OF_STEPS:
            raise _no_steps()
        if self._relay is not None and (taken := self._relay.take(envelope.message)) is not None:
            outcome = Outcome(envelope.id, envelope)
            taken.add_done_callback(lambda done: outcome.tell(None if done.cancelled() else done.result()))
            return outcome
        # No leader has epoch 0. The sender is an operator, who may have fixed the cause of the failure: skip the
        # backoff.
        return self._intake.submit(envelope, at_once=envelope.stamp.epoch == 0)

    async def open_sagas(self, request: HttpRequest) -> HttpResponse:
        """Receives the list of a cluster's open sagas, so that the manager can prune the steps of all others."""
        try:
            body = await self._body(request, JSON_TYPE)
            cluster, epoch, floor, numbers = await aside(len(body), lambda: open_sagas_from_wire(json_value(body)))
        except Malformed as error:
            raise Problem(400, "malformed", str(error)) from error
        if self._does_steps is None:
            raise _no_steps()
        try:
            await self._does_steps.open_sagas(cluster, epoch, Sagas(floor=floor, open=numbers))
        except Unavailable as error:
            _log.warning("cannot store which sagas have ended: %s", error)
            return unavailable(error.cause).reply()
        return in_json(json_utf8({"state": "known"}))

    def _said(self, asked: Outcome | Problem) -> tuple[int, dict[str, Any]]:
        """Returns the status and the body for the answer as it stands now."""
        if isinstance(asked, Problem):
            return asked.status, asked.body()
        key, answer = asked.key, asked.answer
        if answer is None:
            if asked.told:
                return self._said(unavailable(asked.cause, asked.exception_class))
            answer = Pending(gid=key.gid, branch=key.branch)
        status, body = answer_to_wire(asked.envelope.message, answer)
        if may_have_exception(reason := body.get("reason")):
            of_compensation = type(asked.envelope.message) is Undo or is_compensation_failure(reason)
            exception = described(
                key, with_message=self._settings.exception_messages, of_compensation=of_compensation, reason=reason
            )
            if exception is not None:
                body["exception"] = exception
        return status, body

    async def _wait_for(self, outcomes: Sequence[Outcome]) -> None:
        """Waits until all answers are known, or for at most `answer_within_s`. The work continues in either case.

        Once the first answer is known, the others get as much time again as it took. The reason is that one message may
        wait for a lock held by another branch of the batch, which is released only after that branch's vote has been
        sent in this very response. An immediate `Pending`, caused by a full queue or an expired deadline, does not
        count as known.
        """
        open_ones = [outcome for outcome in outcomes if not outcome.told]
        began_s, limit_s = self._loop.time(), self._settings.answer_within_s
        known = len(open_ones) < len(outcomes) and any(map(_tells, outcomes))
        took_s = 0.0
        while open_ones and not known and took_s < limit_s:
            await wait_for(open_ones, limit_s - took_s)
            known = any(map(_tells, open_ones))
            open_ones = [outcome for outcome in open_ones if not outcome.told]
            took_s = self._loop.time() - began_s
        if open_ones and took_s < limit_s:
            again_s = max(took_s, self._settings.stragglers_within_s)
            await wait_for(open_ones, min(again_s, limit_s - took_s), every=True)


async def body_of(request: HttpRequest, settings: ServerSettings) -> bytes:
    """Reads the body within its time limit, and decompresses it if necessary. Raises `Problem`."""
    try:
        encoding = content_encoding(request.headers)
        body = await _received(request, settings)
        return body if encoding is None else await decompressed(body, encoding, settings.body_limit_bytes)
    except UnsupportedEncoding as error:
        raise Problem(415, "malformed", str(error)) from error
    except DamagedBody as error:
        raise Problem(400, "malformed", str(error)) from error
    except ExpandsTooFar as error:
        raise too_large(settings.body_limit_bytes) from error


async def _received(request: HttpRequest, settings: ServerSettings) -> bytes:
    if isinstance(request.body, bytes):
        if len(request.body) > settings.body_limit_bytes:
            raise too_large(settings.body_limit_bytes)
        return request.body
    try:
        async with asyncio.timeout(settings.body_within_s):
            return await request.body()
    except TimeoutError as error:
        raise Problem(408, "slow_body", f"the body must arrive within {settings.body_within_s} s") from error


def _no_steps() -> Problem:
    return Problem(501, "no_steps", "this participant does not support sagas")


def _tells(outcome: Outcome) -> bool:
    """Whether the outcome of the message is known."""
    answer = outcome.answer
    return answer is not None and not (type(answer) is Pending and answer.reason is None)
