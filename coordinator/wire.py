"""Encodes and decodes the messages between the coordinator and participants, singly or in batches.

A message is a flat JSON object. Batches use msgpack where both sides support it. Participants import this module too,
so it depends only on the message types and the JSON helpers.
"""

import reprlib
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from .protocol.messages import (
    Abort,
    Acked,
    Answer,
    Commit,
    Contradicted,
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
    StaleEpoch,
    Stamp,
    Started,
    StepRequest,
    Undo,
)
from .reading.json_text import Malformed, json_utf8, json_value, whole
from .telemetry.tracing import TRACEPARENT, TRACESTATE, traceparent_in, tracestate_in

JSON_TYPE: Final = "application/json"
MSGPACK_TYPE: Final = "application/msgpack"

CLUSTER_HEADER: Final = "Outlast-Cluster"
"""Names the cluster of a node that does not know a requested gid, for participants that serve several clusters."""
IN_DOUBT_HEADER: Final = "Outlast-In-Doubt"
"""Is `true` in an outcome query if the participant holds a prepared branch of the transaction."""
BRANCH_HEADER: Final = "Outlast-Branch"
"""Names a branch in an outcome query. The response names the participant that still has to end it."""

NUMBER_LIMIT: Final = 2**62
"""An upper bound on Raft terms and gid numbers that fits in every supported database."""

_GID_EPOCH_LIMIT: Final = Gid.of_number("", NUMBER_LIMIT).epoch

_STEPS_LIMIT: Final = 2**31 - 1
"""An upper bound on the number of steps in a saga that fits in every supported database."""

to_msgpack: Final = msgspec.msgpack.Encoder().encode
"""Encode plain values and records as msgpack."""


def shown(value: object) -> str:
    """A representation of `value` for messages, limited in length and depth so that it cannot overflow the stack."""
    return reprlib.repr(value)[:80]


def _json_of_foreign(value: object) -> bytes:
    """Encode a received value as JSON. Raises `Malformed`, because msgpack can hold values that JSON cannot."""
    try:
        return json_utf8(value)
    except (TypeError, ValueError) as error:
        raise Malformed(f"not a JSON value: {error}") from error


def _count(value: object, name: str, limit: int = NUMBER_LIMIT) -> int:
    """Validate the field `name` as a non-negative integer up to `limit`. Raises `Malformed`."""
    number = value if type(value) is int else whole(value)
    if number is None or number < 0:
        raise Malformed(f"{name} must be a non-negative integer")
    if number > limit:
        raise Malformed(f"{name} is too large")
    return number


_CALLS: Final = {Prepare: "prepare", Commit: "commit", Abort: "abort", Do: "do", Undo: "undo", Halt: "halt"}


NO_SUCH_CALL: Final = (404, 405, 501)
"""The statuses with which HTTP servers reject a route that they do not implement."""

LISTED_EVENTS_LIMIT: Final = 100
"""How many events with one key `GET /events` lists from a participant's outbox, and how many from its queues."""


_ACKED: Final[dict[type[Request], str]] = {Commit: "committed", Abort: "aborted", Undo: "undone"}
"""The state with which a participant acknowledges each type of message."""


_CLAIMED: Final = ("working", "aborted", "committed", "unknown", "prepared")
"""The states that a participant can report in contradiction to a decision."""


RESERVATION_GONE: Final = "no_reservation: its row in outlast_reservations is gone"
"""The reason with which participants of all versions report a missing reservation row, which is a contradiction."""


def call_of(message: Request) -> str:
    """The path segment of a message, and the `call` of a batch item."""
    return _CALLS[type(message)]


def request_to_wire(message: Request, stamp: Stamp, value: Callable[[bytes], Any] = json_value) -> dict[str, Any]:
    """The JSON body of a message. `value` converts a payload's JSON text into the value to embed."""
    body: dict[str, Any] = {"gid": message.gid, "branch": message.branch, "epoch": stamp.epoch}
    if stamp.floor is not None:
        body["floor"] = stamp.floor
    if stamp.traceparent is not None:
        body[TRACEPARENT] = stamp.traceparent
        if stamp.tracestate is not None:
            body[TRACESTATE] = stamp.tracestate
    if type(message) is Prepare:
        body["payload"] = value(message.payload)
        body["deadline_ms"] = stamp.deadline_ms
        body["coordinators"] = list(stamp.coordinators)
    elif type(message) is Do:
        body["payload"] = value(message.payload)
        body["deadline_ms"] = stamp.deadline_ms
        body["kind"], body["after"], body["deciding"] = message.kind, list(message.after), message.deciding
        if message.retry_errors:
            body["retry_errors"] = True
    elif type(message) is Undo:
        body["payload"] = value(message.payload)
        body["result"] = None if message.result is None else value(message.result)
    if (type(message) is Undo or type(message) is Abort) and message.acknowledged:
        body["acknowledged"] = True
    return body


def request_from_wire(call: object, body: object) -> tuple[Request, Stamp]:
    """The inverse of `request_to_wire`. Raises `Malformed`, naming the field, if a value is invalid or unstorable."""
    if not isinstance(body, dict):
        raise Malformed("the body must be a JSON object")
    gid_in(gid := body.get("gid", ""), "gid")
    if (floor := body.get("floor")) is not None:
        gid_in(floor, "floor")
    branch = body.get("branch")
    # The name is used as a database key and in logs, so it must not contain control characters or lone surrogates.
    if not isinstance(branch, str) or not 0 < len(branch) <= 128 or not branch.isprintable():
        raise Malformed("branch must be a string of 1 to 128 printable characters")
    epoch, trace = _epoch_in(body), body.get(TRACEPARENT)
    state = None
    if trace is not None:
        trace, state = traceparent_in(trace), tracestate_in(body.get(TRACESTATE))
    if call == "commit":
        return Commit(gid=gid, branch=branch), Stamp(epoch=epoch, floor=floor, traceparent=trace, tracestate=state)
    if call == "abort":
        abort = Abort(gid=gid, branch=branch, acknowledged=body.get("acknowledged") is True)
        return abort, Stamp(epoch=epoch, floor=floor, traceparent=trace, tracestate=state)
    if call == "halt":
        return Halt(gid=gid, branch=branch), Stamp(epoch=epoch, floor=floor, traceparent=trace, tracestate=state)
    payload = _json_of_foreign(body.get("payload"))
    if call == "undo":
        result, acknowledged = _result_from_wire(body), body.get("acknowledged") is True
        undo = Undo(gid=gid, branch=branch, payload=payload, result=result, acknowledged=acknowledged)
        return undo, Stamp(epoch=epoch, floor=floor, traceparent=trace, tracestate=state)
    if call not in ("prepare", "do"):
        raise Malformed(f"call must be one of {', '.join(_CALLS.values())}")
    deadline_ms, coordinators = body.get("deadline_ms"), body.get("coordinators") or []
    if deadline_ms is not None:
        deadline_ms = _count(deadline_ms, "deadline_ms")
    if not isinstance(coordinators, list) or not all(isinstance(url, str) for url in coordinators):
        raise Malformed("coordinators must be a list of URLs")
    stamp = Stamp(
        epoch=epoch,
        floor=floor,
        deadline_ms=deadline_ms,
        coordinators=tuple(coordinators),
        traceparent=trace,
        tracestate=state,
    )
    if call == "do":
        return _do_from_wire(gid, branch, payload, body), stamp
    return Prepare(gid=gid, branch=branch, payload=payload), stamp


def _epoch_in(body: dict[str, Any]) -> int:
    """Validate the leader's epoch. Raises `Malformed`.

    The limit is the same as for gids. A participant that stored a higher epoch would reject every usable one for good.
    """
    return _count(body.get("epoch"), "epoch", _GID_EPOCH_LIMIT - 1)


def gid_in(text: object, name: str) -> Gid:
    """Parse the field `name` as a gid. Raises `Malformed`."""
    gid = Gid.parse(text) if isinstance(text, str) else None
    if gid is None:
        raise Malformed(f"{name} must be a gid: <cluster>-<epoch>-<sequence>")
    if gid.epoch >= _GID_EPOCH_LIMIT:
        raise Malformed(f"the epoch in {name} is too large")
    return gid


def _do_from_wire(gid: str, branch: str, payload: bytes, body: dict[str, Any]) -> Do:
    kind, after, deciding = body.get("kind"), body.get("after") or [], body.get("deciding")
    if kind not in (None, "step", "pivot", "retry"):
        raise Malformed("kind must be step, pivot or retry")
    if not isinstance(after, list) or not all(isinstance(name, str) for name in after):
        raise Malformed("after must be a list of branches")
    deciding = 1 if deciding is None else _count(deciding, "deciding", _STEPS_LIMIT)
    return Do(
        gid=gid,
        branch=branch,
        payload=payload,
        kind=kind or "step",
        after=tuple(after),
        deciding=deciding,
        retry_errors=body.get("retry_errors") is True,
    )


def open_sagas_to_wire(cluster: str, epoch: int, floor: int, numbers: Iterable[int]) -> dict[str, Any]:
    """The JSON body that tells a participant which sagas are open: of those below `floor`, only these numbers.

    After a restore the numbers exceed 2^53, where JavaScript rounds them. So each is also sent as a gid.
    """
    ascending = sorted(numbers)
    return {
        "cluster": cluster,
        "epoch": epoch,
        "floor": floor,
        "open": ascending,
        "floor_gid": str(Gid.of_number(cluster, floor)),
        "open_gids": [str(Gid.of_number(cluster, number)) for number in ascending],
    }


def open_sagas_from_wire(body: object) -> tuple[str, int, int, frozenset[int]]:
    """The inverse of `open_sagas_to_wire`. Raises `Malformed`, which names the field."""
    if not isinstance(body, dict):
        raise Malformed("the body must be a JSON object")
    cluster, numbers = body.get("cluster"), body.get("open")
    if not isinstance(cluster, str) or Gid.parse(f"{cluster}-0-0") is None:
        raise Malformed("cluster must be the name of a cluster")
    if not isinstance(numbers, list):
        raise Malformed("open must be a list of integers")
    still = frozenset([_count(number, "each item of open") for number in numbers])
    return cluster, _epoch_in(body), _count(body.get("floor"), "floor"), still


def answer_to_wire(message: Request, answer: Answer) -> tuple[int, dict[str, Any]]:
    """HTTP status and JSON body of a participant's answer to `message`."""
    if type(answer) is Acked:
        return 200, {"state": _ACKED[type(message)]}
    if type(answer) is Prepared or type(answer) is ReadOnly:
        body: dict[str, Any] = {"vote": "prepared" if type(answer) is Prepared else "read_only"}
        if answer.result is not None:
            body["result"] = json_value(answer.result)
        if type(answer) is Prepared and answer.reserved:
            body["reserved"] = True
        return 200, body
    match answer:
        case Done() if answer.fault is not None:
            return 200, {"state": "done", "result": None, "result_lost": answer.fault}
        case Done():
            return 200, {"state": "done", "result": None if answer.result is None else json_value(answer.result)}
        case Refused():
            word = "state" if isinstance(message, StepRequest) else "vote"
            return 200, {word: "refused", "reason": answer.reason, "retryable": answer.retryable}
        case Contradicted():
            return 409, {"state": answer.state}
        case StaleEpoch():
            return 409, {"code": "stale_epoch", "epoch": answer.epoch}
        case Pending():
            return 503, {"code": "pending"} if answer.reason is None else {"code": "pending", "reason": answer.reason}
    return 200, {"state": "started"}


_REASON_LIMIT: Final = 1000

_DETAIL_LIMIT: Final = 150
"""The most characters to quote from a participant's error, which is reported repeatedly and on a single line."""


def answer_from_wire(message: Request, status: int, body: object) -> Answer:
    """Parse a participant's answer to `message`. Raises `Malformed` if it is invalid, leaving the result unknown."""
    if not isinstance(body, dict):
        # This may be a proxy's error page, whose status is more informative than its body.
        raise Malformed("a body that is not a JSON object" if status == 200 else failure(status, body))
    if status != 200:
        return _no_success_from_wire(message, status, body)
    if type(message) is Prepare:
        return _vote_from_wire(message, body)
    if type(message) is Do or type(message) is Halt:
        return _step_from_wire(message, body)
    wanted = _ACKED[type(message)]
    if body.get("state") != wanted:
        raise Malformed(f"state {shown(body.get('state'))} where {wanted} was expected")
    return Acked(gid=message.gid, branch=message.branch)


def _no_success_from_wire(message: Request, status: int, body: dict[str, Any]) -> Answer:
    gid, branch = message.gid, message.branch
    if status == 503 and body.get("code") == "pending":
        reason = body.get("reason")
        if isinstance(message, Commit | Abort) and isinstance(reason, str) and reason.startswith(RESERVATION_GONE):
            return Contradicted(gid=gid, branch=branch, state="unknown")
        return Pending(gid=gid, branch=branch, reason=_text(reason) if isinstance(reason, str) else None)
    if status != 409:
        raise Malformed(failure(status, body))
    if body.get("code") == "stale_epoch" and isinstance(message, Prepare | Do):
        epoch = whole(body.get("epoch"))
        if epoch is None:
            raise Malformed("stale_epoch, but the field epoch is missing or is not a number")
        return StaleEpoch(gid=gid, branch=branch, epoch=epoch)
    state = body.get("state")
    is_missing_step = type(message) is Undo and message.acknowledged and state == "unknown"
    if not is_missing_step and (not isinstance(message, Commit | Abort) or state not in _CLAIMED):
        raise Malformed(f"409 with state {shown(state)}")
    return Contradicted(gid=gid, branch=branch, state=str(state))


def _vote_from_wire(message: Prepare, body: dict[str, Any]) -> Answer:
    vote = body.get("vote")
    if vote == "refused":
        return _refusal_from_wire(message, body)
    if vote not in ("prepared", "read_only"):
        raise Malformed("no vote" if vote is None else f"vote {shown(vote)}")
    result = _result_from_wire(body)
    if vote == "read_only":
        return ReadOnly(gid=message.gid, branch=message.branch, result=result)
    return Prepared(gid=message.gid, branch=message.branch, result=result, reserved=body.get("reserved") is True)


def _result_from_wire(body: dict[str, Any]) -> bytes | None:
    result = body.get("result")
    return None if result is None else _json_of_foreign(result)


def failure(status: int, body: object, nobody: str = "no participant is at this URL, or it lacks this endpoint") -> str:
    """Describe an unexpected HTTP status, including any explanation in the body.

    nobody: the explanation to use for a 404 whose body has none.
    """
    why = (body.get("detail") or body.get("reason")) if isinstance(body, dict) else None
    if isinstance(why, str):
        return f"status {status}: {why[:_DETAIL_LIMIT]!r}"
    if status == 401:
        return "status 401: the participant requires its token; check `participant_token` in the node's configuration"
    return f"status {status}: {nobody}" if status == 404 else f"status {status}"


def _refusal_from_wire(message: Request, body: dict[str, Any]) -> Refused:
    # Many libraries write null for a field that is left out.
    reason, retryable = body.get("reason"), body.get("retryable")
    if not isinstance(reason, str | None):
        raise Malformed("a refusal whose `reason` is not a string")
    if not isinstance(retryable, bool | None):
        raise Malformed("a refusal whose `retryable` is not a boolean")
    reason = "no reason given" if reason is None else _text(reason)
    return Refused(gid=message.gid, branch=message.branch, reason=reason, retryable=bool(retryable))


def why_result_lost(step: dict[str, Any]) -> str | None:
    """A participant's reason for reporting a step as done without its result, or None if no result was lost."""
    lost = step.get("result_lost")
    # Some languages send every field of a struct, so an empty string means that nothing was lost.
    return _text(lost) if step.get("state") == "done" and isinstance(lost, str) and lost.strip() else None


def _step_from_wire(message: Do | Halt, body: dict[str, Any]) -> Answer:
    gid, branch, state = message.gid, message.branch, body.get("state")
    if (lost := why_result_lost(body)) is not None:
        return Done(gid=gid, branch=branch, fault=lost)
    if state == "done":
        return Done(gid=gid, branch=branch, result=_result_from_wire(body))
    if state == "refused":
        refusal = _refusal_from_wire(message, body)
        # This refusal may be temporary, so the participant has not recorded it, and the step is retried.
        may_pass = isinstance(message, Do) and (refusal.retryable or message.kind == "retry")
        return Pending(gid=gid, branch=branch, reason=refusal.reason) if may_pass else refusal
    if state == "started":
        return Started(gid=gid, branch=branch)
    raise Malformed(f"state {shown(state)} in the response to a step")


def _text(reason: str) -> str:
    return reason.encode(errors="replace").decode()[:_REASON_LIMIT]


# ------------------------------------------------------------------------------------------------ batches


def batch_to_bytes(items: list[dict[str, Any]]) -> tuple[str, bytes]:
    """Encode a batch, and return its content type and body. Uses msgpack unless a value only fits in JSON."""
    try:
        return MSGPACK_TYPE, to_msgpack(items)
    except OverflowError, TypeError, UnicodeEncodeError:
        return JSON_TYPE, json_utf8(items)


def _from_msgpack(body: bytes) -> Any:
    try:
        return _MSGPACK.decode(body)
    except (ValueError, RecursionError) as error:
        raise Malformed(f"not msgpack: {error}") from error


def batch_from_bytes(content_type: str, body: bytes) -> list[Any]:
    """The items of a batch, each still to be checked. Raises `Malformed`."""
    if content_type == MSGPACK_TYPE:
        items = _from_msgpack(body)
    else:
        items = json_value(body)
    if not isinstance(items, list):
        raise Malformed("a batch must be a list")
    return items


_MSGPACK: Final = msgspec.msgpack.Decoder()
_SPLIT_MSGPACK: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_SPLIT_JSON: Final = msgspec.json.Decoder(list[msgspec.Raw])


def split_batch(content_type: str, body: bytes) -> list[Any]:
    """Split a batch into items for `item_from_bytes`, because decoding many large items at once takes seconds.

    Raises `Malformed`.
    """
    try:
        return (_SPLIT_MSGPACK if content_type == MSGPACK_TYPE else _SPLIT_JSON).decode(body)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return batch_from_bytes(content_type, body)  # the JSON may not be UTF-8, or may contain a lone surrogate


def item_from_bytes(content_type: str, item: Any) -> Any:
    """Decode an item returned by `split_batch`. Raises `Malformed`."""
    if type(item) is not msgspec.Raw:
        return item
    return _from_msgpack(item) if content_type == MSGPACK_TYPE else json_value(bytes(item))
