"""Arguments and results arrive as the types that their annotations name."""

import copy
import json
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address, IPv6Network
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest

from outlast.coordinator.reading.json_text import json_of
from outlast.coordinator.reading.renamed_fields import renamed_fields
from outlast.participants.operations import After, Operations, Refuse, result_of

LONG = "12345678901234567.891"
Sku = NewType("Sku", str)


class Color(Enum):
    RED = "red"


class Rate(Enum):
    REDUCED = Decimal("0.07")
    FULL = Decimal("0.19")


class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl


@dataclass(frozen=True)
class Line:
    sku: str
    price: Decimal
    quantity: int = 1


@dataclass
class Discounted:
    sku: str
    price: Decimal
    percent: int


class Award(pydantic.BaseModel):
    owner: str = pydantic.Field(alias="ownerName")
    amount: Decimal = pydantic.Field(gt=0)
    proof: bytes = b""
    valid: timedelta = timedelta()


class Strict(pydantic.BaseModel, strict=True):
    day: date
    price: Decimal


class Parcel(msgspec.Struct, rename="camel"):
    sent_at: datetime
    takes: timedelta
    lines: tuple[Line, ...] = ()


class Row(TypedDict):
    id: UUID
    takes: NotRequired[timedelta]


class Pair(NamedTuple):
    day: date
    takes: timedelta


@dataclass
class Mixed:
    award: Award
    host: IPv4Address
    waits: dict[int, timedelta]
    weight: float = 0.0
    more: Any = None


class Opaque:
    pass


AWARD = Award(ownerName="ann", amount=Decimal(LONG), proof=b"\xff\x00", valid=timedelta(days=-3, microseconds=5))
LINE = Line("tea", Decimal(LONG))
NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
VALUES = [
    (UUID, UUID(int=1700)),
    (date, NOON.date()),
    (datetime, NOON),
    (time, time(12, 30, 1, 5)),
    (timedelta, timedelta(days=400, microseconds=50)),
    (timedelta | None, -timedelta(seconds=1.5)),
    (bytes, b"\xff\x00"),
    (Color, Color.RED),
    (list[Rate], [Rate.FULL]),
    (Link, Link(url="https://example.org/a")),
    (Literal["a", "b"], "b"),
    (Sku, "tea"),
    (IPv6Network, IPv6Network("2001:db8::/32")),
    (Line, LINE),
    (Award, AWARD),
    (Strict, Strict(day=NOON.date(), price=Decimal("1.50"))),
    (Parcel, Parcel(NOON, timedelta(hours=26), (LINE,))),
    (Row, {"id": UUID(int=1), "takes": timedelta(hours=26)}),
    (Pair, Pair(NOON.date(), timedelta(hours=1))),
    (Mixed, Mixed(AWARD, IPv4Address("192.0.2.1"), {7: timedelta(hours=26)})),
    (list[Award], [AWARD]),
    (list[Line | Discounted], [LINE, Discounted("tea", Decimal(2), 10)]),
    (dict[UUID, list[Decimal]], {UUID(int=1): [Decimal("19.90")]}),
    (dict[int, str], {7: "seven"}),
    (set[Color], {Color.RED}),
    (tuple[int, timedelta], (1, timedelta(hours=1))),
    (Sequence[Line], [LINE]),
    (Mapping[str, timedelta], {"a": timedelta(hours=1)}),
]


def echoing(hint, *, done=None, again=None):
    """Operations whose `echo` returns its argument, and whose compensation returns `done` and the argument."""

    def echo(_branch, value):
        return value

    def undo(_branch, done, value):
        return done, value

    echo.__annotations__ = {"value": hint}
    undo.__annotations__ = {"done": done or hint, "value": again or hint}
    operations = Operations()
    operations.operation("echo")(echo)
    operations.undo("echo")(undo)
    return operations


def payload(text):
    return f'{{"op":"echo","value":{text}}}'.encode()


def undone(operations, text):
    return operations.run_after(After.UNDO, None, payload(text), text.encode())


@pytest.mark.parametrize(("hint", "value"), VALUES, ids=lambda each: str(each)[:30])
def test_every_result_can_be_read_as_an_argument_and_as_done(hint, value, caplog):
    operations, text = echoing(hint), result_of(value).decode()
    caplog.clear()  # see test_new_conversions.py
    assert repr(operations.run(None, payload(text))) == repr(value)
    assert repr(undone(operations, text)) == repr((value, value))
    assert caplog.records == []


@pytest.mark.parametrize(
    ("hint", "text", "read"),
    [
        (list[Decimal], f"[{LONG}]", lambda value: value[0]),
        (list[float], f"[{LONG}]", lambda value: value[0]),
        (Line, f'{{"sku":"tea","price":{LONG}}}', lambda value: value.price),
        (Award, f'{{"ownerName":"ann","amount":{LONG}}}', lambda value: value.amount),
        (Annotated[Decimal, pydantic.Field(gt=0)], LONG, lambda value: value),
    ],
)
def test_a_number_keeps_every_digit(hint, text, read):
    assert str(read(echoing(hint).run(None, payload(text)))) == LONG


@pytest.mark.parametrize("key", [7, UUID(int=7), date(2026, 1, 7), Color.RED])
def test_a_converted_key_can_still_be_looked_up_by_its_json_string(key):
    """Programs written for 0.2.0 do so, because they received the keys unconverted."""
    text = result_of({key: 2}).decode()
    (name,) = json.loads(text)
    operations = echoing(dict[type(key), int])
    for stock in (operations.run(None, payload(text)), *undone(operations, text)):
        assert (stock[name], stock.get(name), stock.setdefault(name, 0), name in stock) == (2, 2, 2, True)
        assert (stock.get("8"), stock.get("8", 0), "8" in stock) == (None, 0, False)
        keys = stock.keys()
        assert (name in keys, key in keys, "8" in keys) == (True, True, False)
        assert (keys, keys & {key, 8}, list(reversed(keys))) == ({key}, {key}, [key])
        stock[name] += 1
        assert list(stock.items()) == [(key, 3)]
        assert stock.pop(name) == 3
        stock[key] = 4
        del stock[name]
        assert stock == {}


def test_a_dict_with_converted_keys_can_be_copied_and_serialized():
    stock = echoing(dict[int, int]).run(None, payload('{"7":2}'))
    for duplicate in (stock.copy(), copy.deepcopy(stock), pickle.loads(pickle.dumps(stock))):
        assert (duplicate, duplicate["7"]) == ({7: 2}, 2)
    assert asdict(Mixed(None, None, stock))["waits"] == {7: 2}
    assert pydantic.TypeAdapter(dict[int, int]).validate_python(stock, strict=True) == {7: 2}
    assert json.dumps(stock) == '{"7": 2}'
    assert result_of(stock) == msgspec.json.encode(stock) == b'{"7":2}'


@pytest.mark.parametrize(
    ("hint", "text", "reason"),
    [
        (list[int], '[1,"x"]', "value[1] of echo must be an integer"),
        (dict[str, list[str] | None], '{"a":7}', "value.a of echo must be a list or null"),
        (dict[int, str], '{"a":"b"}', "value of echo has the key 'a', which must be an integer"),
        (dict[int, str], '{"1":"a","1.0":"b"}', "value of echo has two keys that are different spellings"),
        (UUID, '"x"', "value of echo is invalid: Invalid UUID"),
        (Rate, '"0.2"', "value of echo must be Rate"),
        (Literal["a"], '"b"', "value of echo is invalid"),
        (list[Line], '[{"sku":7,"price":1}]', "value[0].sku of echo is invalid: Expected `str`"),
        (Line, '{"sku":"tea","price":"NaN"}', "value.price of echo is invalid: Expected `decimal`"),
        (Line, '{"sku":"tea"}', "value of echo is invalid: Object missing required field `price`"),
        (Award, '{"owner":"ann","amount":-5}', "value.amount of echo is invalid: Input should be greater than 0"),
        (Mixed, '{"award":{"owner":1},"host":"::","waits":{}}', "value.award of echo is invalid: owner is invalid"),
        (Annotated[int, pydantic.Field(gt=0)], "-5", "value of echo is invalid: Input should be greater than 0"),
        (list[pydantic.PositiveInt], "[-5]", "value[0] of echo is invalid: Input should be greater than 0"),
        (Annotated[int, msgspec.Meta(gt=0)], "-5", "value of echo is invalid: Expected `int` >= 1"),
    ],
)
def test_a_bad_value_is_refused_with_its_field(hint, text, reason):
    with pytest.raises(Refuse) as caught:
        echoing(hint).run(None, payload(text))
    assert caught.value.reason.startswith(f"bad_arguments: argument {reason}")


@pytest.mark.parametrize(
    ("hint", "text", "wanted"),
    [
        (dict[str, float], '{"a":5}', {"a": 5}),
        (list[int], "[2.0]", [2]),
        (list[Opaque], '[{"a":1}]', [{"a": 1}]),
        (dict[str, object], '{"a":[null]}', {"a": [None]}),
        (Row, f'{{"id":"{UUID(int=1)}","more":1}}', {"id": UUID(int=1), "more": 1}),
        (Decimal | str, '"1.5"', "1.5"),
        (int | Decimal, "2.0", Decimal("2.0")),
        (Annotated[str, "a comment"], '"a"', "a"),
    ],
)
def test_values_that_fit_a_plain_annotation_are_accepted(hint, text, wanted):
    assert repr(echoing(hint).run(None, payload(text))) == repr(wanted)


def test_a_class_that_cannot_be_built_is_rejected_at_registration():
    with pytest.raises(TypeError, match=r"annotation value: .*Opaque.*use a dataclass"):
        echoing(Opaque)


def test_a_compensation_receives_the_types_of_its_own_annotations():
    text = json_of([LINE]).decode()
    plain = [{"sku": "tea", "price": LONG, "quantity": 1}]
    assert undone(echoing(list, done=list[Line], again=list[Line]), text) == ([LINE], [LINE])
    assert undone(echoing(list[Line], done=Any, again=list[dict]), text) == (plain, plain)
    assert undone(echoing(list, done=Opaque), text) == (plain, plain)
    assert echoing(list[Line]).run_after(After.UNDO, None, payload(text), None) == (None, [LINE])
    with pytest.raises(TypeError, match="'value' may be Line in the operation"):
        echoing(Line, again=Award)


def test_a_compensation_reads_a_class_that_has_gained_and_lost_fields():
    old = '{"sku":"tea","price":"2","removed":true}'
    assert undone(echoing(Line), old) == (Line("tea", Decimal(2), quantity=1),) * 2


@dataclass(frozen=True, slots=True)
class Booking:
    day: date
    paid: bool
    notes: list[str] = field(default_factory=list)

    def __post_init__(self):
        if self.day.year < 2026:
            raise ValueError("the day has passed")


def test_a_compensation_is_not_stuck_on_a_value_that_fails_validation(caplog):
    for done in undone(echoing(list[Booking]), '[{"day":"2026-01-31","paid":1}]'):  # SQLite has no booleans
        assert done == [Booking(date(2026, 1, 31), 1)]
    assert "the compensation of echo: done[0].paid is invalid" in caplog.text
    for done in undone(echoing(Booking | None), '{"day":"2020-01-31","paid":true}'):
        assert (type(done), done.day, done.notes) == (Booking, date(2020, 1, 31), [])
    for done in undone(echoing(Award), '{"owner":"ann","amount":"-5"}'):
        assert (done.owner, done.amount, done.proof) == ("ann", Decimal(-5), b"")
    assert undone(echoing(Annotated[Decimal, pydantic.Field(gt=0)]), '"-5"') == (Decimal(-5),) * 2
    assert undone(echoing(int, done=Line), "7") == (7, 7)


def test_an_event_handler_receives_converted_fields():
    operations = Operations()

    @operations.on("order.placed")
    def note(_branch, order: UUID, lines: list[Line]):
        return order, lines

    event = {"op": "order.placed", "key": "k", "data": {"order": UUID(int=1), "lines": [LINE], "other": 1}}
    assert operations.run(None, json_of(event)) == (UUID(int=1), [LINE])


class Seats(pydantic.BaseModel, extra="forbid"):
    count: int

    @pydantic.computed_field
    @property
    def cents(self) -> int:
        return self.count * 450


def test_a_model_that_forbids_extra_fields_accepts_its_own_computed_fields():
    operations = Operations()

    @operations.operation
    def book(_branch, seats: Seats, more: list[Seats]):
        return seats, more

    seats = Seats(count=2)
    assert operations.run(None, json_of({"op": "book", "seats": seats, "more": [seats]})) == (seats, [seats])
    with pytest.raises(Refuse, match=r"seats\.cent of book is invalid"):
        operations.run(None, json_of({"op": "book", "seats": {"count": 2, "cent": 900}, "more": []}))


@dataclass
class Transfer:
    cents: pydantic.PositiveInt
    fee: Annotated[Decimal, pydantic.Field(ge=0)] | None = None


@dataclass
class Withdrawal:
    cents: int = pydantic.Field(gt=0)


class Deposit(TypedDict):
    cents: NotRequired[pydantic.PositiveInt]


def echo(hint: Any, *default: Any) -> Operations:
    """An operation `echo` that returns its argument `value`."""

    def function(branch: object, value: Any) -> Any:
        return value

    function.__annotations__["value"], function.__defaults__ = hint, default
    operations = Operations()
    operations.operation("echo")(function)
    return operations


@pytest.mark.parametrize(
    ("declared", "valid", "invalid", "path"),
    [
        ([Transfer], Transfer(1, Decimal(LONG)), {"cents": -1}, ".cents"),
        ([list[Transfer]], [Transfer(1)], [{"cents": 1, "fee": "-0.01"}], "[0].fee"),
        ([Withdrawal], Withdrawal(1), {"cents": -1}, ".cents"),
        ([Deposit], {"cents": 1}, {"cents": -1}, ".cents"),
        ([tuple[pydantic.PositiveInt, ...]], (1, 2), [1, -1], "[1]"),
        ([Mapping[str, pydantic.PositiveInt]], {"tea": 1}, {"tea": -1}, ".tea"),
        ([int, pydantic.Field(gt=0)], 1, -1, ""),
    ],
)
def test_pydantic_constraints_also_apply_outside_models(declared, valid, invalid, path):
    operations = echo(*declared)
    assert operations.run(None, json_of({"op": "echo", "value": valid})) == valid
    with pytest.raises(Refuse) as refusal:
        operations.run(None, json_of({"op": "echo", "value": invalid}))
    assert refusal.value.reason.startswith(
        f"bad_arguments: argument value{path} of echo is invalid: Input should be greater"
    )


def test_a_compensation_receives_the_arguments_as_the_validators_of_its_operation_left_them():
    operations = Operations()
    lower = Annotated[str, pydantic.StringConstraints(to_lower=True)]
    rounded = Annotated[Decimal, pydantic.AfterValidator(lambda amount: round(amount, 2))]

    @operations.operation
    def pay(branch: object, account: lower, amount: rounded, tags: list[lower]) -> Any:
        return account, amount, tags

    @pay.undo
    def refund(branch: object, done: None, account: str, amount: Decimal, tags: list[str]) -> Any:
        return account, amount, tags

    payload = json_of({"op": "pay", "account": "Bob", "amount": "1.239", "tags": ["Gift"]})
    assert operations.run(None, payload) == ("bob", Decimal("1.24"), ["gift"])
    assert operations.run_after(After.UNDO, None, payload, None) == ("bob", Decimal("1.24"), ["gift"])


@dataclass
class Totals:
    cents: int
    rate: float


@pytest.mark.parametrize(
    ("hint", "returned", "received"),
    [
        (int, Decimal("100.00"), 100),
        (int, Decimal("0.5"), Decimal("0.5")),
        (int, "007", "007"),
        (int | str, Decimal(100), "100"),
        (dict[str, int], {"cents": Decimal(100)}, {"cents": 100}),
        (Totals, Totals(Decimal(100), Decimal("1.5")), Totals(100, 1.5)),
        (Totals, Totals("100", 1.5), Totals(100, 1.5)),
    ],
)
def test_a_decimal_result_that_is_annotated_as_another_number_arrives_as_a_number(hint, returned, received):
    """Database drivers return a Decimal for the SUM of integers."""
    operations = Operations()

    @operations.operation
    def total(branch: object) -> Any:
        return returned

    @total.undo
    def undo(branch: object, done: hint) -> Any:
        return done

    payload = json_of({"op": "total"})
    result = result_of(operations.call(payload).run(object()))
    assert repr(operations.run_after(After.UNDO, None, payload, result)) == repr(received)


class Stamp(msgspec.Struct):
    cents: int


@dataclass
class Deposits:
    items: Annotated[list[Deposit] | None, pydantic.Field(min_length=1)]


@pytest.mark.parametrize(
    ("declared", "valid", "invalid"),
    [
        ([Annotated[list[Deposit], pydantic.Field(min_length=1)]], [{"cents": 1}], []),
        ([list[Deposit], pydantic.Field(min_length=1)], [{"cents": 1}], [{"cents": -1}]),
        ([Annotated[list[Stamp], pydantic.Field(max_length=1)]], [Stamp(1)], [Stamp(1), Stamp(2)]),
        ([Deposits], Deposits([{"cents": 1}]), Deposits([])),
        ([Deposits], Deposits(None), {"items": [1]}),
    ],
)
def test_pydantic_constraints_apply_to_types_that_pydantic_cannot_build(declared, valid, invalid):
    operations = echo(*declared)
    assert operations.run(None, json_of({"op": "echo", "value": valid})) == valid
    with pytest.raises(Refuse, match=r"bad_arguments: argument value\S* of echo is invalid"):
        operations.run(None, json_of({"op": "echo", "value": invalid}))


def test_an_omitted_argument_gets_the_default_of_its_pydantic_field():
    operations = Operations()

    @operations.operation
    def pay(branch: object, cents: int = pydantic.Field(gt=0), waive_fee: bool = pydantic.Field(default=False)) -> Any:
        return cents, waive_fee

    @pay.undo
    def refund(branch: object, done: None, cents: int, waive_fee: bool) -> Any:
        return cents, waive_fee

    payload = json_of({"op": "pay", "cents": 5})
    assert operations.run(None, payload) == operations.run_after(After.UNDO, None, payload, None) == (5, False)
    with pytest.raises(Refuse, match="bad_arguments: pay needs cents"):
        operations.run(None, json_of({"op": "pay"}))


def test_a_compensation_raises_an_alarm_if_a_default_may_stand_in_for_a_renamed_parameter(caplog):
    operations = echo(int, 1)

    @operations.undo("echo")
    def undo(branch: object, done: None, value: int) -> Any:
        return value

    for arguments in ({}, {"value": 7, "removed": 1}):
        operations.run_after(After.UNDO, None, json_of({"op": "echo", **arguments}), None)
    assert not caplog.records
    assert operations.run_after(After.UNDO, None, json_of({"op": "echo", "amount": 7}), None) == 1
    assert "ignores the stored value of amount, and uses the default of value" in caplog.text
    assert caplog.messages[0].startswith("ALARM")


@dataclass
class Flight:
    count: int = 1


@dataclass
class Trip:
    flights: list[Flight]
    note: str = ""


def test_a_compensation_raises_an_alarm_if_a_default_may_stand_in_for_a_renamed_field(caplog):
    operations = Operations()

    @operations.operation
    def book(branch: object) -> Trip: ...

    @operations.operation
    def book_untyped(branch: object) -> dict: ...

    def cancel(branch: object, done: Trip | None) -> Any:
        return done.flights[0].count

    book.undo(cancel)
    book_untyped.undo(cancel)

    def cancelled(op, **stored):
        return operations.run_after(After.UNDO, None, json_of({"op": op}), json_of(stored))

    assert cancelled("book", flights=[{"count": 3}]) == 3
    assert cancelled("book", flights=[{"count": 3, "removed": 1}], note="") == 3
    assert cancelled("book_untyped", flights=[{"count": 3}], unused=1) == 3
    assert not caplog.records
    assert cancelled("book", flights=[{"seats": 3}], note="") == 1
    assert "ignores the stored value of seats, and uses the default of count" in caplog.text


class Receipt(TypedDict, total=False):
    id: str
    failure: str


class Tagged(msgspec.Struct, tag=True, omit_defaults=True):
    count: int = 1


class Open(pydantic.BaseModel, extra="allow"):
    count: int = 1


@pytest.mark.parametrize(
    ("kind", "stored"), [(Receipt, {"id": "1", "more": 1}), (Tagged, {"type": "Tagged"}), (Open, {"more": 1})]
)
def test_a_class_that_may_omit_fields_is_not_taken_for_a_renamed_one(kind, stored):
    assert list(renamed_fields(kind, stored)) == []


def test_a_misspelled_argument_is_named() -> None:
    operations = Operations()

    @operations.operation
    def top_up(branch: object, user: int) -> None: ...

    with pytest.raises(Refuse, match="bad_arguments: top_up needs user, and has no parameter named usr"):
        operations.run(None, json_of({"op": "top_up", "usr": 5}))


def test_a_list_of_topics_is_explained() -> None:
    with pytest.raises(TypeError, match="takes one topic: to handle several, repeat the decorator"):
        Operations().on(["order.placed", "order.paid"])
