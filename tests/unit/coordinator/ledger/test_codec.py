"""The encodings of records and of participant messages: round trips, and malformed input."""

import contextlib
import reprlib
from collections.abc import Callable
from enum import Enum
from types import UnionType
from typing import Any, get_args, get_origin

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from outlast.coordinator.ledger import commands
from outlast.coordinator.ledger.commands import COMMAND_VERSION, ENTRIES, decode_command, encode_command
from outlast.coordinator.ledger.record_codec import Newer, RecordCodec
from outlast.coordinator.ledger.snapshot_format import RECORDS
from outlast.coordinator.ledger.verdicts import Participant
from outlast.coordinator.protocol.entries import (
    Begun,
    BranchPlan,
    BranchVote,
    ContradictionSeen,
    Decided,
    Ended,
    Entry,
    Forgotten,
    Header,
    Registered,
    TookOver,
    Unregistered,
)
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Contradicted,
    Gid,
    Pending,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    StaleEpoch,
    Stamp,
)
from outlast.coordinator.protocol.record import Record, replace
from outlast.coordinator.protocol.transaction import Branch, Decision, Transaction, VoteKind
from outlast.coordinator.reading.json_text import Malformed, json_bytes, json_utf8, json_value
from outlast.coordinator.wire import (
    JSON_TYPE,
    MSGPACK_TYPE,
    NUMBER_LIMIT,
    answer_from_wire,
    answer_to_wire,
    batch_from_bytes,
    batch_to_bytes,
    call_of,
    item_from_bytes,
    open_sagas_from_wire,
    request_from_wire,
    request_to_wire,
    split_batch,
    to_msgpack,
)
from tests.support.json_values import JSON

ANY = settings(deadline=None, derandomize=True, database=None, max_examples=300)

GID = "m-1-1"
PREPARE = Prepare(gid=GID, branch="a", payload=b'{"n":1}')
COMMIT = Commit(gid=GID, branch="a")
ABORT = Abort(gid=GID, branch="a")
MESSAGES = (PREPARE, COMMIT, ABORT)

# ------------------------------------------------------------------------------------------------ records

RECORD_EXAMPLES = [
    TookOver(node="n1"),
    Begun(
        gid=GID,
        protocol="2pc",
        branches=(BranchPlan(name="a", participant="a", payload=b"1"),),
        timeout_ms=5,
        key="k",
        body_hash=b"\0\xff",
    ),
    Decided(gid=GID, decision=Decision.ABORT, reason="é", votes=(BranchVote(branch="a", vote=VoteKind.REFUSED),)),
    ContradictionSeen(gid=GID, branch="a", state="committed"),
    Ended(gid=GID),
    Registered(name="a", url="http://a", batch=True),
    Registered(name="a", url="http://a", topics=("b", "c")),
    Registered(name="a", url="http://a", operations=("b", "c")),
    Unregistered(name="a"),
    Forgotten(floor=5, before=7),
]


@pytest.mark.parametrize("record", RECORD_EXAMPLES, ids=lambda record: type(record).__name__)
def test_entries_round_trip(record):
    assert ENTRIES.from_plain(msgpack.unpackb(to_msgpack(ENTRIES.to_plain(record)))) == record


@pytest.mark.parametrize(
    "record",
    [
        Transaction(
            gid=GID,
            protocol="2pc",
            epoch=1,
            branches=(Branch(name="a", participant="b", payload=b"1"),),
            timeout_ms=1,
            started_at=2,
        ),
        Participant(name="a", url="http://a", batch=False),
        Participant(name="a", url="http://a", batch=False, topics=("b", "c"), operations=("d",)),
    ],
    ids=lambda record: type(record).__name__,
)
def test_states_round_trip(record):
    assert RECORDS.from_plain(msgpack.unpackb(to_msgpack(RECORDS.to_plain(record)))) == record


class Old(Record, frozen=True, tag=1):
    name: str


class New(Record, frozen=True, tag=1):
    name: str
    size: int = 3


def test_fields_added_at_the_end_take_their_default_in_older_bytes():
    assert RecordCodec(New).from_plain(RecordCodec(Old).to_plain(Old(name="x"))) == New(name="x", size=3)


def test_bytes_of_a_newer_version_are_refused_rather_than_cut():
    with pytest.raises(Malformed, match="at most 1"):
        RecordCodec(Old).from_plain(RecordCodec(New).to_plain(New(name="x", size=5)))


def nested(depth):
    value = [1]
    for _ in range(depth):
        value = [1, value]
    return value


@pytest.mark.parametrize(
    "plain",
    [
        None,
        5,
        "x",
        [],
        [None],
        ["7"],
        [True, GID],
        [99],
        [7],
        [7, None],
        [7, 5],
        [7, GID, 1],
        [4, GID, 5],
        [4, GID, "perhaps"],
        [4, GID, ["commit"]],
        [4, GID, "commit", None, 1],
        [4, GID, "commit", None, False, None],
        [4, GID, "commit", None, False, [[7, GID]]],
        [4, GID, "commit", None, False, [5]],
        [4, GID, "commit", None, False, [5, "a", "prepared"]],
        [8, "a", "http://a", 1],
        [10, 1.5, 0],
        [10, True, 0],
        nested(900),
        [7, nested(900)],
        [4, GID, nested(900)],
    ],
    ids=lambda plain: reprlib.repr(plain)[:40],
)
def test_an_invalid_entry_is_malformed(plain):
    with pytest.raises(Malformed):
        ENTRIES.from_plain(plain)


@pytest.mark.parametrize(
    ("plain", "is_newer"),
    [
        ([99], True),
        ([7, GID, 1], True),
        ([4, GID, "perhaps"], True),
        ([4, GID, "perhaps", None, 5], True),
        ([2, GID, "2pc", [[3, "a", "a", b"", "new"]]], True),
        ([2, GID, "2pc", [[99]], 5, 7], True),
        ([4, GID], False),
        ([4, GID, 5, None, False, [[99]]], False),
        ([2, GID, "2pc", [[7, GID]], 5], False),
        ([2, GID, "2pc", [[7, GID, 1]], 5], False),
    ],
)
def test_the_first_fault_decides_between_newer_and_malformed(plain, is_newer):
    with pytest.raises(Malformed) as caught:
        ENTRIES.from_plain(plain)
    assert isinstance(caught.value, Newer) is is_newer


def test_the_input_cannot_control_the_depth_of_decoding():
    plain = [2, GID, "2pc", [], 5]
    for _ in range(5000):
        plain = [2, GID, "2pc", [plain], 5]
    with pytest.raises(Malformed, match="Begun where BranchPlan should be"):
        ENTRIES.from_plain(plain)


def nested(*texts_and_numbers: object) -> st.SearchStrategy[object]:
    return st.recursive(
        st.none()
        | st.booleans()
        | st.integers(-1, 11)
        | st.sampled_from([GID, "commit", "prepared", *texts_and_numbers])
        | st.binary(max_size=2),
        lambda inner: st.lists(inner, max_size=7),
        max_leaves=15,
    )


PLAIN = nested(5.0)


@pytest.mark.slow
@ANY
@given(nested(5.0, "\ud800", 2**70))
def test_plain_values_are_a_record_or_malformed_and_nothing_else(plain):
    try:
        record = ENTRIES.from_plain(plain)
    except Malformed:
        return
    again = ENTRIES.to_plain(record)
    assert again[: len(plain)] == plain, "nothing is changed on the way"
    assert ENTRIES.from_plain(again) == record


@pytest.mark.slow
@ANY
@given(st.binary(max_size=80) | PLAIN.map(msgpack.packb))
def test_bytes_are_a_command_or_malformed_and_nothing_else(command):
    with contextlib.suppress(Malformed):
        decode_command(command)


# ------------------------------------------------------------------------------------------------ commands


def values_of(hint: Any) -> st.SearchStrategy[Any]:
    """What a field of this annotation may hold."""
    if isinstance(hint, UnionType):
        return st.one_of([values_of(option) for option in get_args(hint)])
    if get_origin(hint) is tuple:
        return st.lists(values_of(get_args(hint)[0]), max_size=3).map(tuple)
    if issubclass(hint, Record):
        return st.builds(hint, **{field.name: values_of(field.type) for field in structs.fields(hint)})
    if issubclass(hint, Enum):
        return st.sampled_from(list(hint))
    return {
        str: st.text(st.characters(exclude_categories=["Cs"]), max_size=40),
        bytes: st.binary(max_size=300),
        int: st.integers(-(1 << 63), (1 << 64) - 1),
        bool: st.booleans(),
        type(None): st.none(),
    }[hint]


COMMANDS = st.tuples(values_of(Header), st.lists(values_of(Entry), max_size=3))


def as_written(record: Any) -> list[Any]:
    """By the rule in words: the tag, and all fields; those at the end that have their defaults are left out."""
    kept = list(structs.fields(record))
    while kept and kept[-1].default == getattr(record, kept[-1].name):
        kept.pop()
    plain = [record.__struct_config__.tag]
    for field in kept:
        value = getattr(record, field.name)
        if isinstance(value, tuple):
            value = [part if isinstance(part, str) else as_written(part) for part in value]
        plain.append(value)
    return plain


@pytest.mark.slow
@ANY
@given(COMMANDS)
def test_commands_are_written_by_the_rule_and_read_back(command):
    header, entries = command
    encoded = encode_command(header, entries)
    assert encoded == msgpack.packb([COMMAND_VERSION, header.epoch, header.at, [as_written(each) for each in entries]])
    assert decode_command(encoded) == (header, entries)
    assert commands._decode_stepwise(encoded) == (header, entries)


def disturb(draw: Any, plain: Any) -> Any:
    """One place of a command: something else there, nothing, or something more."""
    if not isinstance(plain, list) or (plain and draw(st.integers(0, 5)) == 0):
        return draw(nested(5.0, "abort", -(1 << 63), (1 << 64) - 1))
    match draw(st.integers(0, 4)):
        case 0:
            return plain[:-1]
        case 1:
            return [*plain, draw(PLAIN)]
        case _ if not plain:
            return [draw(PLAIN)]
    at = draw(st.integers(0, len(plain) - 1))
    return [*plain[:at], disturb(draw, plain[at]), *plain[at + 1 :]]


@st.composite
def disturbed_commands(draw: Any) -> bytes:
    header, entries = draw(COMMANDS.filter(lambda command: command[1]))
    plain = msgpack.unpackb(encode_command(header, entries))
    where = draw(st.sampled_from([None, 3, 3, 3, 3]))
    if where is None:
        plain = disturb(draw, plain)
    else:
        plain[where] = disturb(draw, plain[where])
    packed: bytes = msgpack.packb(plain)
    if draw(st.integers(0, 2)):
        return packed
    at = draw(st.integers(0, len(packed) - 1))
    return packed[:at] + draw(st.binary(min_size=1, max_size=2)) + packed[at + draw(st.integers(0, 2)) :]


def outcome(read: Callable[[bytes], object], command: bytes) -> object:
    try:
        return read(command)
    except Malformed as error:
        return type(error)


@pytest.mark.slow
@settings(ANY, max_examples=1500)
@given(disturbed_commands())
def test_the_fast_and_the_stepwise_decoder_agree(command):
    """Or replicas of older software, which always look into it, would come to have another state."""
    assert outcome(decode_command, command) == outcome(commands._decode_stepwise, command)


# ------------------------------------------------------------------------------------------------ gids


@pytest.mark.parametrize("text", ["m-1-1", "my-shop-0-0", "a-1-2-3", f"{'c' * 24}-9999999-999999999999"])
def test_gids_round_trip(text):
    gid = Gid.parse(text)
    assert gid is not None
    assert str(gid) == text
    assert len(text) <= 64, "MariaDB's gtrid"
    assert Gid.of_number(gid.cluster, gid.number) == gid


@pytest.mark.parametrize(
    "text",
    ["", "m", "m-1", "M-1-1", "m-01-1", "m-1-01", "m--1-1-", "m-1-1\n", "-1-1", "m-1-1234567890123", "m-12345678-1",
     "m-¹-1", f"{'c' * 25}-1-1", "1m-1-1", "m-1-1 "],
)  # fmt: skip
def test_only_the_canonical_spelling_is_a_gid(text):
    assert Gid.parse(text) is None


def test_gids_are_numbered_in_the_order_in_which_they_are_given_out():
    texts = ["m-0-5", "m-1-0", "m-1-2", "m-1-10", "m-1-999999999999", "m-2-0", "m-10-0", "m-9999999-999999999999"]
    numbers = [gid.number for text in texts if (gid := Gid.parse(text)) is not None]
    assert numbers == sorted(numbers)
    assert len(numbers) == len(texts)
    assert max(numbers) < 1 << 64, "msgpack holds no larger integer"


# ------------------------------------------------------------------------------------------------ requests

GIDS = st.builds(
    Gid, st.sampled_from(["m", "a-b"]), st.integers(0, (NUMBER_LIMIT >> 40) - 1), st.integers(0, 10**12 - 1)
).map(str)
BRANCHES = st.text(min_size=1, max_size=128).filter(str.isprintable)
EPOCHS = st.integers(0, (NUMBER_LIMIT >> 40) - 1)
STAMPS = st.builds(Stamp, epoch=EPOCHS, floor=st.none() | GIDS)
PREPARES = st.builds(Prepare, gid=GIDS, branch=BRANCHES, payload=JSON.map(json_utf8))
PREPARE_STAMPS = st.builds(
    Stamp,
    epoch=EPOCHS,
    floor=st.none() | GIDS,
    deadline_ms=st.none() | st.integers(0, 1 << 40),
    coordinators=st.lists(st.text(max_size=5), max_size=3).map(tuple),
)
PHASE_TWO = st.builds(Commit, gid=GIDS, branch=BRANCHES) | st.builds(Abort, gid=GIDS, branch=BRANCHES)


@pytest.mark.slow
@ANY
@given(st.tuples(PREPARES, PREPARE_STAMPS) | st.tuples(PHASE_TWO, STAMPS))
def test_requests_round_trip(request_and_stamp):
    message, stamp = request_and_stamp
    body = json_value(json_bytes(request_to_wire(message, stamp)))
    assert request_from_wire(call_of(message), body) == (message, stamp)


def test_calls_have_names():
    assert [call_of(message) for message in MESSAGES] == ["prepare", "commit", "abort"]


GOOD = {"gid": GID, "branch": "a", "epoch": 1, "payload": {}, "deadline_ms": 5, "coordinators": ["http://n"]}


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"gid": None}, "gid"),
        ({"gid": "m-1"}, "gid"),
        ({"gid": ["m-1-1"]}, "gid"),
        ({"branch": ""}, "branch"),
        ({"branch": "x" * 129}, "branch"),
        ({"branch": 5}, "branch"),
        ({"branch": "a\n"}, "branch"),
        ({"gid": f"m-{NUMBER_LIMIT >> 40}-1"}, "gid"),
        ({"epoch": NUMBER_LIMIT >> 40}, "epoch"),
        ({"epoch": -1}, "epoch"),
        ({"epoch": True}, "epoch"),
        ({"epoch": 1.5}, "epoch"),
        ({"floor": 5}, "floor"),
        ({"floor": "m"}, "floor"),
        ({"deadline_ms": -1}, "deadline_ms"),
        ({"deadline_ms": True}, "deadline_ms"),
        ({"deadline_ms": "5"}, "deadline_ms"),
        ({"coordinators": "http://n"}, "coordinators"),
        ({"coordinators": [5]}, "coordinators"),
        ({"payload": {"x": b"bytes"}}, "JSON"),
        ({"payload": {b"x": 1}}, "JSON"),
        ({"payload": float("inf")}, "JSON"),
        ({"payload": msgpack.Timestamp(1)}, "JSON"),
        ({"payload": nested(100_000)}, "JSON"),
    ],
    ids=lambda item: reprlib.repr(item)[:40],
)
def test_a_malformed_request_names_its_field(changes, field):
    with pytest.raises(Malformed, match=field):
        request_from_wire("prepare", {**GOOD, **changes})


def test_an_integer_may_be_written_in_other_notations():
    said = {**GOOD, "epoch": 3.0, "deadline_ms": 5e2, "deciding": 2.0}
    message, stamp = request_from_wire("do", said)
    assert repr((message, stamp)) == repr(
        request_from_wire("do", said | {"epoch": 3, "deadline_ms": 500, "deciding": 2})
    )
    sagas = {"cluster": "shop", "epoch": 3.0, "floor": 7.0, "open": [5.0]}
    assert repr(open_sagas_from_wire(sagas)) == "('shop', 3, 7, frozenset({5}))"


def test_other_calls_and_bodies_are_malformed():
    with pytest.raises(Malformed, match="call"):
        request_from_wire("rollback", GOOD)
    for body in (None, [], "x", 5):
        with pytest.raises(Malformed, match="object"):
            request_from_wire("commit", body)


# ------------------------------------------------------------------------------------------------ answers

RESULTS = st.none() | JSON.filter(lambda value: value is not None).map(json_utf8)
ABOUT = {"gid": st.just(GID), "branch": st.just("a")}
VOTES = st.one_of(
    st.builds(Prepared, **ABOUT, result=RESULTS),
    st.builds(ReadOnly, **ABOUT, result=RESULTS),
    st.builds(
        Refused,
        **ABOUT,
        reason=st.text(st.characters(blacklist_categories=("Cs",)), max_size=1000),
        retryable=st.booleans(),
    ),
    st.builds(StaleEpoch, **ABOUT, epoch=EPOCHS),
    st.builds(Pending, **ABOUT),
)
PHASE_TWO_ANSWERS = st.one_of(
    st.builds(Acked, **ABOUT),
    st.builds(Contradicted, **ABOUT, state=st.sampled_from(["working", "aborted", "committed", "unknown", "prepared"])),
    st.builds(Pending, **ABOUT),
)


@pytest.mark.slow
@ANY
@given(st.tuples(st.just(PREPARE), VOTES) | st.tuples(st.sampled_from([COMMIT, ABORT]), PHASE_TWO_ANSWERS))
def test_answers_round_trip(message_and_answer):
    message, answer = message_and_answer
    status, body = answer_to_wire(message, answer)
    assert answer_from_wire(message, status, json_value(json_bytes(body))) == answer


@pytest.mark.parametrize(
    ("message", "status", "body"),
    [
        (PREPARE, 200, None),
        (PREPARE, 200, []),
        (PREPARE, 200, {}),
        (PREPARE, 200, {"vote": "yes"}),
        (PREPARE, 200, {"vote": ["prepared"]}),
        (PREPARE, 200, {"vote": nested(900)}),
        (PREPARE, 200, {"state": "committed"}),
        (PREPARE, 200, {"vote": "prepared", "result": b"bytes"}),
        (PREPARE, 200, {"vote": "prepared", "result": float("nan")}),
        (PREPARE, 200, {"vote": "read_only", "result": {1: {b"k": 1}}}),
        (PREPARE, 200, {"vote": "prepared", "result": nested(100_000)}),
        (PREPARE, 200, {"vote": "refused", "reason": 5}),
        (PREPARE, 200, {"vote": "refused", "retryable": "no"}),
        (PREPARE, 201, {"vote": "prepared"}),
        (PREPARE, 404, {"vote": "prepared"}),
        (PREPARE, 500, {"vote": "refused"}),
        (PREPARE, 503, {"code": "overloaded"}),
        (PREPARE, 409, {"state": "aborted"}),
        (PREPARE, 409, {"code": "stale_epoch"}),
        (PREPARE, 409, {"code": "stale_epoch", "epoch": True}),
        (COMMIT, 200, {}),
        (COMMIT, 200, {"state": "aborted"}),
        (COMMIT, 200, {"state": nested(900)}),
        (COMMIT, 200, {"vote": "prepared"}),
        (ABORT, 200, {"state": "committed"}),
        (COMMIT, 409, {}),
        (COMMIT, 409, {"state": "broken"}),
        (COMMIT, 409, {"state": ["aborted"]}),
        (COMMIT, 409, {"state": nested(900)}),
        (COMMIT, 502, {"state": "committed"}),
    ],
    ids=lambda item: reprlib.repr(item)[:40],
)
def test_any_other_answer_is_malformed_and_so_unknown(message, status, body):
    with pytest.raises(Malformed):
        answer_from_wire(message, status, body)


def test_the_failure_reason_of_a_participant_is_reported():
    said = "the database says: relation accounts does not exist, at character 15"
    with pytest.raises(Malformed, match=said):
        answer_from_wire(PREPARE, 500, {"detail": said})


def test_a_refusal_is_cut_and_cleaned():
    answer = answer_from_wire(PREPARE, 200, {"vote": "refused", "reason": "\ud800" + "x" * 2000})
    assert isinstance(answer, Refused)
    assert answer.reason == "?" + "x" * 999


@pytest.mark.parametrize(
    "nothing", [{}, {"reason": None}, {"reason": None, "retryable": None, "result": None}], ids=repr
)
def test_null_is_a_field_that_was_left_out(nothing):
    assert answer_from_wire(PREPARE, 200, {"vote": "refused", **nothing}) == Refused(
        gid=GID, branch="a", reason="no reason given"
    )


ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | st.binary(max_size=2),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                ["vote", "state", "code", "epoch", "result", "reason", "retryable", "gid", "branch", "payload"]
            ),
            inner | st.sampled_from(["prepared", "refused", "committed", "aborted", "stale_epoch", "pending", GID]),
            max_size=5,
        )
    ),
    max_leaves=10,
)


@pytest.mark.slow
@ANY
@given(st.sampled_from(MESSAGES), st.sampled_from([200, 409, 503, 500, 204]), ANYTHING)
def test_an_answer_is_understood_or_malformed_and_nothing_else(message, status, body):
    try:
        answer = answer_from_wire(message, status, body)
    except Malformed:
        return
    assert (answer.gid, answer.branch) == (GID, "a"), "it is about what was asked, whatever it says"


@pytest.mark.slow
@ANY
@given(st.sampled_from(["prepare", "commit", "abort", "?"]), ANYTHING)
def test_a_request_is_understood_or_malformed_and_nothing_else(call, body):
    try:
        message, stamp = request_from_wire(call, body)
    except Malformed:
        return
    assert request_from_wire(call, request_to_wire(message, stamp)) == (message, stamp)


@pytest.mark.parametrize("text", [b'{"n":12345678901234567.89}', b'["0.1",0.12345678901234567]', '"Grüße 🍵"'.encode()])
def test_payloads_and_results_arrive_as_they_were_sent(text):
    """By every way: msgpack where it can hold them, else JSON."""
    prepare, prepared = replace(PREPARE, payload=text), Prepared(gid=GID, branch="a", result=text)
    (asked,) = batch_from_bytes(*batch_to_bytes([request_to_wire(prepare, Stamp(epoch=1))]))
    assert request_from_wire("prepare", asked)[0] == prepare
    status, answer = answer_to_wire(prepare, prepared)
    (answered,) = batch_from_bytes(*batch_to_bytes([answer]))
    assert answer_from_wire(prepare, status, answered) == prepared


# ------------------------------------------------------------------------------------------------ batches


def read_apart(kind, body):
    return [item_from_bytes(kind, item) for item in split_batch(kind, body)]


@pytest.mark.slow
@ANY
@given(st.lists(JSON, max_size=4))
def test_batches_round_trip(items):
    kind, body = batch_to_bytes(items)
    assert batch_from_bytes(kind, body) == read_apart(kind, body) == items


@pytest.mark.parametrize(
    "items", [[{"n": 1 << 70}], [{"s": "\ud800"}], [{"x": json_value("0.12345678901234567")}]], ids=repr
)
def test_values_that_msgpack_cannot_hold_are_sent_as_json(items):
    kind, body = batch_to_bytes(items)
    assert kind == JSON_TYPE
    assert json_bytes(batch_from_bytes(kind, body)) == json_bytes(read_apart(kind, body)) == json_bytes(items)
    assert batch_to_bytes([{}])[0] == MSGPACK_TYPE


@pytest.mark.slow
@pytest.mark.parametrize("kind", [JSON_TYPE, MSGPACK_TYPE, "text/plain"])
@ANY
@given(st.binary(max_size=60) | ANYTHING.map(lambda value: msgpack.packb(value) if _packs(value) else b""))
def test_bytes_are_a_batch_or_malformed_and_nothing_else(kind, body):
    try:
        items = batch_from_bytes(kind, body)
    except Malformed:
        with pytest.raises(Malformed):
            read_apart(kind, body)
        return
    assert isinstance(items, list)
    assert repr(read_apart(kind, body)) == repr(items)


def _packs(value):
    try:
        msgpack.packb(value)
    except OverflowError, UnicodeEncodeError:
        return False
    return True


@pytest.mark.parametrize(
    "body",
    [b"\x91" * 3000, b"\xc7\x00\xff", b"\x81\x91\x01\x01", b"\xdd\xff\xff\xff\xff", b"\xc1"],
    ids=lambda b: str(b[:6]),
)
def test_hostile_msgpack_is_malformed(body):
    with pytest.raises(Malformed):
        batch_from_bytes(MSGPACK_TYPE, body)
