"""Validates API requests and converts them for the leader. Every error names the field and what is expected."""

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from typing import Any, Final

from ...config import Limits
from ...errors import BadRequest, Unprocessable
from ...leader.requests import NewTransaction
from ...ledger.filters import Filter
from ...protocol.entries import BranchPlan
from ...protocol.record import Record, replace
from ...protocol.registry import DEFAULT_PROTOCOL, PROTOCOLS, SAGA
from ...protocol.transaction import Decision, State
from ...reading.addresses import Misspelt, base_url
from ...reading.json_text import GivenTwice, Malformed, json_request, json_sorted, json_value, text_to_hash
from ...reading.names import alike, fault_of, valid_participant
from .fields import json_text, milliseconds, names_of, only, payload, said, seconds
from .steps import STEP_FIELDS, check_plan, step

WAITS: Final = ("none", "decided", "ended")
COVERS_MAX: Final = 128
"""The maximum number of idempotency keys that one saga covers."""
NOTE_MAX: Final = 500
"""The maximum length of an operator's note, which is kept in the ledger and in every backup."""
_NO_WORDS: Final = re.compile("[\0-\x08\x0e-\x1f\x7f-\x9f\ud800-\udfff]")
"""Control characters, which some terminals interpret, and lone surrogates, which the log cannot store."""


def json_object(body: bytes) -> dict[str, Any]:
    """The fields of the JSON object in `body`; none if there is no body. Raises `BadRequest`."""
    try:
        value = json_request(body)
    except GivenTwice as error:
        raise BadRequest(str(error)) from error
    except Malformed as error:
        if body.strip():
            raise BadRequest(f"the body is not JSON: {error}") from error
        value = None
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise BadRequest("the body must be a JSON object")
    return said(value)


_MAX_OPENER: Final = 64


class TransactionRequest(Record, frozen=True):
    """A requested transaction, to which an idempotency key can be attached later.

    new: the transaction without a key.
    hashed: computes the hash of the request.
    older_hash: see `NewTransaction`.
    """

    new: NewTransaction
    hashed: Callable[[], bytes]
    older_hash: Callable[[], bytes] | None = None

    def with_key(self, key: str | None) -> NewTransaction:
        """The transaction with this key. Without one it needs no hash, because no request is compared with it."""
        return (
            self.new if key is None else replace(self.new, key=key, body_hash=self.hashed(), older_hash=self.older_hash)
        )


def new_transaction(body: Mapping[str, Any], limits: Limits) -> tuple[TransactionRequest, str]:
    """The transaction and `wait` of a `POST /v1/transactions`. Raises `Unprocessable`, `TooLarge`."""
    only(body, ("protocol", "branches", "timeout_s", "wait", "retry_errors", "covers"), "the body")
    if not body:
        raise Unprocessable(
            "the body is empty or has no fields; send a JSON object with the field branches", code="no_branches"
        )
    protocol = _protocol(body, _PROTOCOLS)
    is_saga = protocol == SAGA
    branches = _branches(body.get("branches"), limits, is_saga=is_saga)
    timeout_s = duration_s(body.get("timeout_s", limits.default_timeout_s), limits, is_saga=is_saga)
    timeout_ms = milliseconds(timeout_s)
    items: list[dict[str, Any]] = body["branches"]
    retry_errors = body.get("retry_errors", False)
    if not isinstance(retry_errors, bool):
        raise Unprocessable("retry_errors must be true or false")
    if is_saga:
        timeout_ms = check_plan(branches, items, timeout_ms, limits, is_given="timeout_s" in body)
    elif retry_errors:
        raise Unprocessable(f'retry_errors is only valid in a saga, with "protocol": "{SAGA}"', code="misplaced_field")
    covers = _covers(body["covers"], limits, is_saga=is_saga) if "covers" in body else ()

    def hashed() -> bytes:
        # The hash omits `wait`, because a client may retry with another value. It also omits the time that is added for
        # a saga's waits and step timeouts, because the retry may reach older software that adds none.
        named = [[plan.name, plan.participant, item.get("payload")] for plan, item in zip(branches, items, strict=True)]
        plain: list[Any] = ["in any order", protocol, named, timeout_s]
        if is_saga:
            plain.append([[plan.kind, plan.after, plan.for_ms] for plan in branches])
        if retry_errors:
            plain.append("retry_errors")
        if covers:
            plain.append(list(covers))
        return _digest(text_to_hash(plain))

    asked = TransactionRequest(
        new=NewTransaction(
            protocol=protocol, branches=branches, timeout_ms=timeout_ms, retry_errors=retry_errors, covers=covers
        ),
        hashed=hashed,
        # Software of older levels knows no sagas.
        older_hash=None if is_saga else lambda: _hash_in_order(protocol, branches, timeout_s),
    )
    return asked, wait(body.get("wait", "decided"))


def _covers(keys: object, limits: Limits, *, is_saga: bool) -> tuple[str, ...]:
    if not is_saga:
        raise Unprocessable(f'covers is only valid in a saga, with "protocol": "{SAGA}"', code="misplaced_field")
    if not isinstance(keys, list) or len(keys) > COVERS_MAX or not all(_is_key(key, limits) for key in keys):
        raise Unprocessable(
            f"covers must be a list of at most {COVERS_MAX} idempotency keys, each of 1 to {limits.max_key_length} "
            "printable ASCII characters (max_key_length)"
        )
    return tuple(keys)


def _is_key(text: object, limits: Limits) -> bool:
    return isinstance(text, str) and 0 < len(text) <= limits.max_key_length and text.isascii() and text.isprintable()


def application_transaction(body: Mapping[str, Any], limits: Limits) -> TransactionRequest:
    """The transaction of a `POST /v1/transactions/begin`. Raises `Unprocessable`."""
    only(body, ("protocol", "timeout_s", "participants", "opener"), "the body")
    protocol = _protocol(body, (DEFAULT_PROTOCOL,))
    timeout_s = duration_s(body.get("timeout_s", limits.default_timeout_s), limits)
    opener = body.get("opener")
    if opener is not None and not (isinstance(opener, str) and 0 < len(opener) <= _MAX_OPENER and opener.isascii()):
        raise Unprocessable(f"opener must be a string of 1 to {_MAX_OPENER} ASCII characters")
    return TransactionRequest(
        new=NewTransaction(
            protocol=protocol,
            branches=(),
            timeout_ms=milliseconds(timeout_s),
            active=True,
            named=_named(body.get("participants", []), limits),
            opener=opener,
        ),
        # This never equals the hash of a submitted transaction, so one key cannot be used for both kinds.
        hashed=lambda: _hash_of(["begin", protocol, timeout_s]),
    )


def _named(names: object, limits: Limits) -> tuple[str, ...]:
    """The participants that an application names when it begins. Raises `Unprocessable`."""
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise Unprocessable("participants must be a list of the names of registered participants")
    if len(names) > limits.max_branches:
        raise _too_many_branches(len(names), limits)
    for name in names:
        if not valid_participant(name):
            raise Unprocessable(f"a name in participants cannot be {fault_of(name)}")
    return tuple(dict.fromkeys(names))


def _hash_in_order(protocol: str, branches: tuple[BranchPlan, ...], timeout_s: float) -> bytes:
    """The hash that software of levels below `ANY_ORDER` makes: it depends on the order of fields in payloads."""
    named = [[plan.name, plan.participant, _released_text(json_value(plan.payload))] for plan in branches]
    return _hash_of([protocol, named, timeout_s])


def _hash_of(plain: object) -> bytes:
    return _digest(_released_text(plain).encode())


_released_text: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode
"""Encodes JSON for stored hashes. The encoding must never change between releases, so numbers stay floats."""


def _digest(text: bytes) -> bytes:
    return hashlib.sha256(text).digest()[:16]


def enlistment(body: Mapping[str, Any]) -> tuple[str, str]:
    """Branch and participant of a `POST /v1/transactions/{gid}/branches`. Raises `Unprocessable`."""
    only(body, ("participant", "branch"), "the body")
    return names_of(body, "the body")


def seal(body: Mapping[str, Any], limits: Limits) -> tuple[tuple[str, ...], str]:
    """Names of the branches, and `wait`, of a `POST /v1/transactions/{gid}/commit`. Raises `Unprocessable`."""
    only(body, ("branches", "wait"), "the body")
    names = body.get("branches")
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise Unprocessable("branches must be the list of the branches' names", code="no_branches")
    if len(names) > limits.max_branches:
        raise _too_many_branches(len(names), limits)
    for name in names:
        if (fault := fault_of(name)) is not None:
            raise Unprocessable(f"a branch name cannot be {fault}", code="no_branches")
    for name in names:
        if names.count(name) > 1:
            raise Unprocessable(f"branch {name} is listed twice", code="duplicate_branch")
    return tuple(names), wait(body.get("wait", "decided"))


def resolution(body: Mapping[str, Any]) -> tuple[str, Decision, str | None, bool]:
    """Branch, outcome, note and `whole_batch` of a `POST /v1/transactions/{gid}/resolve`. Raises `Unprocessable`."""
    only(body, ("branch", "outcome", "note", "whole_batch"), "the body")
    branch, outcome, note = body.get("branch"), body.get("outcome"), body.get("note")
    if not isinstance(branch, str):
        raise Unprocessable("branch must be the name of a branch of this transaction")
    if (fault := fault_of(branch)) is not None:
        raise Unprocessable(f"branch cannot be {fault}")
    if outcome not in tuple(Decision):
        raise Unprocessable("outcome must be commit or abort", code="invalid_outcome")
    if not isinstance(whole_batch := body.get("whole_batch", False), bool):
        raise Unprocessable("whole_batch must be true or false")
    return branch, Decision(outcome), None if note is None else _words(note, "note") or None, whole_batch


def completion(body: Mapping[str, Any]) -> tuple[bytes | None, str | None]:
    """Parse a `POST .../branches/{branch}/complete` into the step's result as JSON, or the reason for refusing it.

    Raises `Unprocessable`, `BadRequest`.
    """
    only(body, ("result", "refused"), "the body")
    reason = body.get("refused")
    if reason is None:
        # A retry is recognized by its result, so the order of the fields must not matter.
        value = body.get("result")
        return None if value is None else json_text(value, json_sorted, "result"), None
    if "result" in body:
        raise Unprocessable("send either result or refused, not both")
    if reason == "":
        raise Unprocessable("refused must give a reason", code="invalid_note")
    return None, _words(reason, "refused")


def _words(value: object, field: str) -> str:
    """Validate free text, and return it unchanged. Raises `Unprocessable`."""
    if not isinstance(value, str) or len(value) > NOTE_MAX:
        raise Unprocessable(f"{field} must be a string of at most {NOTE_MAX} characters", code="invalid_note")
    if (strange := _NO_WORDS.search(value)) is not None:
        raise Unprocessable(f"{field} cannot contain {strange[0]!r}", code="invalid_note")
    return value


_PROTOCOLS: Final = tuple(PROTOCOLS)

_NOT_OFFERED: Final = {
    "3pc": "three-phase commit can leave data inconsistent during a network partition (`outlast help CLI`)",
    "paxos": "Paxos Commit would block no less often than Outlast's 2pc, and each participant would have to send its "
    "vote to several nodes (`outlast help CLI`)",
    "tcc": "for TCC, use 2pc with operations that reserve (`outlast help PROTOCOLS`)",
}
"""Protocols that users may ask for, each with the reason why it is not offered or what to use instead."""


def _protocol(body: Mapping[str, Any], known: tuple[str, ...]) -> str:
    protocol = body.get("protocol", DEFAULT_PROTOCOL)
    if protocol not in known:
        why = _NOT_OFFERED.get(protocol) if isinstance(protocol, str) else None
        because = "" if why is None else f": {why}"
        raise Unprocessable(f"protocol must be {' or '.join(known)}{because}", code="unknown_protocol")
    return str(protocol)


def _too_many_branches(count: int, limits: Limits) -> Unprocessable:
    return Unprocessable(
        f"the request has {count} branches, but the limit is {limits.max_branches} (max_branches)",
        code="too_many_branches",
    )


def _branches(value: object, limits: Limits, *, is_saga: bool) -> tuple[BranchPlan, ...]:
    if not isinstance(value, list):
        raise Unprocessable("branches must be a list", code="no_branches")
    if not value:
        raise Unprocessable("branches is empty: a transaction needs at least one", code="no_branches")
    if len(value) > limits.max_branches:
        raise _too_many_branches(len(value), limits)
    plans: list[BranchPlan] = []
    for index, item in enumerate(value):
        where = f"branches[{index}]"
        if not isinstance(item, dict):
            raise Unprocessable(f"{where} must be an object")
        fields = said(item)
        if is_saga:
            plans.append(step(fields, plans[-1].name if plans else None, where, limits))
        else:
            plans.append(_branch(fields, where, limits))
    if len({plan.name.lower() for plan in plans}) < len(plans):
        raise _called_alike([plan.name for plan in plans])
    return tuple(plans)


def _called_alike(names: list[str]) -> Unprocessable:
    at = next(at for at, name in enumerate(names) if alike(name, names[:at]) is not None)
    name, other = names[at], alike(names[at], names[:at])
    called = repr(name) if name == other else f"{other!r} and {name!r}, which differ only in case"
    remedy = "give each its own name, in the field `branch` or with `.named(...)` on a typed call"
    return Unprocessable(f"two branches are called {called}; {remedy}", code="duplicate_branch")


_BRANCH_FIELDS: Final = ("participant", "branch", "payload")
_KNOWN: Final = frozenset(_BRANCH_FIELDS)


def _branch(value: Mapping[str, Any], where: str, limits: Limits) -> BranchPlan:
    if not _KNOWN.issuperset(value):
        misplaced = next((name for name in value if name not in _KNOWN and name in STEP_FIELDS), None)
        if misplaced is not None:
            raise Unprocessable(
                f'{where}.{misplaced} is only valid in a saga, with "protocol": "{SAGA}"', code="misplaced_field"
            )
        only(value, _BRANCH_FIELDS, where)
    name, participant = names_of(value, where)
    return BranchPlan(name=name, participant=participant, payload=payload(value, where, limits))


def duration_s(value: object, limits: Limits, *, is_saga: bool = False) -> float:
    """A timeout, in seconds. Raises `Unprocessable`."""
    if is_saga:
        return seconds(value, "timeout_s", limits.max_saga_timeout_s, "max_saga_timeout_s")
    return seconds(value, "timeout_s", limits.max_timeout_s, "max_timeout_s")


def wait(value: object) -> str:
    """One of `WAITS`. Raises `Unprocessable`."""
    if value not in WAITS:
        raise Unprocessable(f"wait must be one of {', '.join(WAITS)}", code="invalid_wait")
    return str(value)


def wait_ms(text: str) -> float:
    """The milliseconds in the header `Outlast-Wait-Ms`. Raises `BadRequest`."""
    try:
        left_ms = float(text)
    except ValueError:
        left_ms = -1.0
    if not 0 <= left_ms < inf:
        raise BadRequest("Outlast-Wait-Ms must be a number of milliseconds")
    return left_ms


def idempotency_key(value: str | None, limits: Limits) -> str | None:
    """The key of the request's header, if any. Raises `BadRequest`."""
    if value is None:
        return None
    if not _is_key(value, limits):
        if strange := next((each for each in value if not " " <= each <= "~"), None):
            raise BadRequest(f"Idempotency-Key must consist of printable ASCII characters, but contains {strange!a}")
        raise BadRequest(
            f"Idempotency-Key must be 1 to {limits.max_key_length} printable ASCII characters (max_key_length)"
        )
    return value


def registration(name: str, body: Mapping[str, Any]) -> tuple[str, bool, tuple[str, ...], tuple[str, ...]]:
    """URL, batch flag, topics and operations of a `PUT /v1/participants/{name}`. Raises `Unprocessable`."""
    if (fault := fault_of(name)) is not None:
        raise Unprocessable(f"a participant cannot be called {fault}", code="invalid_name")
    only(body, ("url", "batch", "topics", "operations"), "the body")
    url, batch, topics = body.get("url"), body.get("batch", False), body.get("topics", [])
    if not isinstance(url, str):
        raise Unprocessable("url must be the participant's URL, such as http://127.0.0.1:7201", code="invalid_url")
    try:
        url = base_url(url)
    except Misspelt as error:
        raise Unprocessable(f"url is not a valid participant URL: {error}", code="invalid_url") from error
    if not isinstance(batch, bool):
        raise Unprocessable("batch must be true or false")
    if not isinstance(topics, list) or not all(isinstance(topic, str) for topic in topics):
        raise Unprocessable("topics must be a list of names")
    for topic in topics:
        if (fault := fault_of(topic)) is not None:
            raise Unprocessable(f"a topic cannot be called {fault}", code="invalid_name")
    operations = body.get("operations", [])
    if not isinstance(operations, list) or not all(isinstance(operation, str) for operation in operations):
        raise Unprocessable("operations must be a list of names")
    return url, batch, tuple(sorted(set(topics))), tuple(sorted(set(operations)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """The parameters for one page of a transaction listing.

    sagas: `STUCK` selects sagas with a stuck step, and `STARTED` those with a step that awaits completion.
    results: include the results that participants returned.
    key: select only the transaction with this idempotency key.
    """

    wanted: Filter
    after: str | None
    limit: int
    heuristic: bool
    sagas: str | None
    results: bool
    key: str | None


STUCK: Final = "stuck"
STARTED: Final = "started"
_UNDECIDED: Final = "undecided"


def page(query: Mapping[str, str], limits: Limits) -> Page:
    """The page that a `GET /v1/transactions` asks for. Raises `Unprocessable`."""
    check_query(query, ("state", "after", "limit", "heuristic", "results", "key", *_FILTERS))
    heuristic, results = query.get("heuristic", "false"), query.get("results", "true")
    for name, flag in (("heuristic", heuristic), ("results", results)):
        if flag not in ("true", "false"):
            raise Unprocessable(f"{name} must be true or false")
    state, limit = query.get("state") or None, query.get("limit", "100")
    if state not in (None, *State, _UNDECIDED, STUCK, STARTED):
        raise Unprocessable(f"state must be one of {', '.join(State)}, {_UNDECIDED}, {STUCK}, {STARTED}")
    if not limit.isascii() or not limit.isdigit() or len(limit) > 10 or not 0 < int(limit) <= limits.max_page:
        raise Unprocessable(f"limit must be a number from 1 to {limits.max_page} (max_page)")
    return Page(
        wanted=_filter(query, state),
        after=query.get("after") or None,
        limit=int(limit),
        heuristic=heuristic == "true",
        sagas=state if state in (STUCK, STARTED) else None,
        results=results == "true",
        key=idempotency_key(query.get("key"), limits),
    )


_FILTERS: Final = ("text", "participant", "protocol", "since", "until")


def _filter(query: Mapping[str, str], state: str | None) -> Filter:
    given = {name: _words(query[name], name) for name in _FILTERS if name in query}
    if (empty := next((name for name, value in given.items() if not value), None)) is not None:
        raise Unprocessable(f"{empty} is empty: omit it to list everything")
    return Filter(
        states=(State.ACTIVE, State.PREPARING)
        if state == _UNDECIDED
        else [one for one in State if one == state] or None,
        text=given.get("text"),
        participant=given.get("participant"),
        protocol=_protocol(given, _PROTOCOLS) if "protocol" in given else None,
        since=_date_ms(given["since"], "since") if "since" in given else None,
        until=_date_ms(given["until"], "until") if "until" in given else None,
    )


_LOST_PLUS: Final = re.compile(r":\d\d(\.\d+)? \d\d:?\d\d$")
"""The end of a timestamp whose UTC offset began with a `+`, which a query string turns into a space."""


def _date_ms(text: str, field: str) -> int:
    """Parse an ISO 8601 date or timestamp into Unix milliseconds. Raises `Unprocessable`."""
    try:
        date = datetime.fromisoformat(text)
    except ValueError as error:
        hint = ". In a URL, write + as %2B" if _LOST_PLUS.search(text) else ""
        raise Unprocessable(
            f"{field} must be a timestamp such as 2026-01-31T12:00:00Z, not {text[:40]!r}{hint}"
        ) from error
    return round((date if date.tzinfo else date.replace(tzinfo=UTC)).timestamp() * 1000)


def check_query(query: Mapping[str, str], known: tuple[str, ...]) -> None:
    """Raises `Unprocessable` for an unknown parameter, and `BadRequest` for one that is given twice."""
    only(query, known, "the query")
    names = [name for name, _value in query.items()]  # `items` yields every occurrence of a parameter
    for name in names:
        if names.count(name) > 1:
            raise BadRequest(f"the query specifies {name} twice")
