"""A typed value arrives unchanged, or fails before anything commits."""

import json
import sqlite3
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import InitVar, dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, Protocol, TypedDict, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

from outlast import Interface, Operations, Refuse, Saga, SyncClient, testing
from outlast.coordinator.reading.json_text import json_of, json_value
from outlast.participants.operations import After
from outlast.participants.sqlite import SqliteManager

T = TypeVar("T")
InCents = Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


class Price(BaseModel):
    cents: InCents


@dataclass
class Taxed:
    cents: int

    def __post_init__(self):
        self.cents += self.cents // 5


class Slot(msgspec.Struct, Generic[T]):
    length: T


class Amount(BaseModel, Generic[T]):
    value: T


@dataclass
class Statement(Generic[T]):
    lines: list[Amount[T]]
    total: Amount[T] | None = None


class Webhook(BaseModel):
    body: pydantic.Json[Any] = "{}"
    parts: list[pydantic.Json] | None = None


class ParsedDefault(BaseModel):
    body: pydantic.Json[Any] = Field('"12"', validate_default=True)


class Canonical(BaseModel):
    body: Annotated[pydantic.Json[dict], pydantic.PlainSerializer(lambda body: json.dumps(body, sort_keys=True))]


class Hidden(BaseModel):
    fee: int = Field(0, exclude=True)
    note: str | None = Field(None, exclude=True)


class Card(BaseModel, frozen=True):
    amount: int


class Voucher(BaseModel, frozen=True):
    amount: int


class GoldCard(Card):
    bonus: int


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Cheque(BaseModel):
    kind: Literal["cheque"] = "cheque"


class Patch(BaseModel):
    name: str | None = None
    seats: int | None = None
    active: bool = True
    tags: list[str] = Field(default_factory=list)


class RoomPatch(BaseModel):
    name: str | None = None
    floor: int | None = None


class Patches(pydantic.RootModel[list[Patch]]):
    pass


class Stamped(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    at: datetime = Field(default_factory=lambda: datetime.now(UTC).replace(microsecond=0))


class Customer(BaseModel, extra="allow"):
    email: Annotated[str, pydantic.AfterValidator(str.lower)]
    score: Decimal = Field(Decimal(0), allow_inf_nan=True)
    anything: Any = None
    _session: object = pydantic.PrivateAttr(default_factory=object)


class Page(BaseModel, Generic[T]):
    items: list[T]


@dataclass
class Loose:
    weight: float = 0.0
    sizes: list[int] | None = None
    at: datetime | None = None
    price: Decimal | None = None
    patch: Patch | None = None


class Tree(TypedDict):
    children: list["Tree"]


Paid = Enum("Paid", "PENDING SETTLED")
Failed = Enum("Failed", "DECLINED FRAUD")


@dataclass
class Charge:
    order: int


@dataclass
class Refund:
    order: int


@dataclass
class ByCard:
    kind: Literal[Paid.SETTLED] = Paid.SETTLED


@dataclass
class ByInvoice:
    kind: Literal[Paid.PENDING] = Paid.PENDING


@dataclass(frozen=True)
class Receipt:
    total: Decimal
    method: ByCard | ByInvoice
    when: date | datetime = date(2026, 1, 1)
    replaces: "Receipt | None" = None
    note: str = ""

    def __post_init__(self):
        if self.total < 0:
            raise ValueError("negative")


class Text(BaseModel):
    kind: Literal["text"] = "text"
    body: str


class Binary(BaseModel):
    kind: Literal["binary"] = "binary"
    body: bytes


class CamelCase(BaseModel, serialize_by_alias=True):
    unit_count: int = Field(0, serialization_alias="unitCount")


Payment = Enum("Payment", {"FAILED": "failed"})
Shipment = Enum("Shipment", {"FAILED": "failed"})
Vat = Enum("Vat", {"STANDARD": Decimal("0.19")})
RECEIPT = Receipt(Decimal("4.50"), ByInvoice())


class Invoice(BaseModel):
    vat: Decimal | Vat


@dataclass
class Box(Generic[T]):
    content: T
    inner: "Box[T] | None" = None


@dataclass
class Timed(Box[timedelta], Generic[T]):
    label: T | None = None


class Basket(TypedDict):
    receipt: Receipt
    tip: NotRequired[Decimal]


class Entry(NamedTuple):
    method: ByCard | ByInvoice
    amount: Decimal = Decimal(0)


class Approved(msgspec.Struct, tag=True):
    value: Decimal


class Declined(msgspec.Struct, tag=True):
    value: str


class HasValue(Protocol[T]):
    value: T


@dataclass
class Count(HasValue[int]):
    value: int


@dataclass
class Quoted(Box["int"]):
    pass


class Keyed(TypedDict, Generic[T]):
    key: T


class Shift(Keyed[str], Generic[T]):
    length: T


def service(hint, result=None, *, participant="shop", returns=Any, done=Any):
    """An operation that takes a `hint`, and returns `result` or else its argument."""

    def echo(_branch, value):
        return value if result is None else result

    def undo(_branch, done, value):
        return done, value

    echo.__annotations__ = {"value": hint, "return": returns}
    undo.__annotations__ = {"done": done, "value": hint}
    operations = Operations(participant)
    operations.operation("echo")(echo).undo(undo)
    return operations, echo.call


def arrived(hint, value):
    operations, call = service(hint)
    return operations.run(None, json_of(call(value)))


def returned(result, **types):
    operations, call = service(int, result, **types)
    return operations.call(json_of(call(1))).run(None)


CHANGING = [
    (Payment | Shipment, Shipment.FAILED, " of echo is a Shipment, but would arrive as a Payment"),
    (list[time | timedelta], [timedelta(hours=2)], r"\[0\] of echo is a timedelta, but would arrive as a time"),
    (Box[timedelta | time], Box(time(9)), r"\.content of echo is a time, but would arrive as a timedelta"),
    (Paid | Failed, Failed.FRAUD, " of echo is a Failed, but would arrive as a Paid"),
    (Price, Price(cents=5), r"\.cents of echo would arrive with a different value.*idempotent"),
    (list[Price], [Price(cents=5)], r"\[0\]\.cents of echo would arrive with a different value"),
    (dict[UUID, Taxed], {UUID(int=1): Taxed(500)}, r"\.0000.*\.cents of echo would arrive with a different value"),
    (Webhook, Webhook(body='"12"'), r"\.body of echo would be parsed again"),
    (Webhook, Webhook(parts=['"[1]"']), r"\.parts of echo would be parsed again"),
    (ParsedDefault, ParsedDefault(), r"\.body of echo would be parsed again"),
    (Hidden, Hidden(fee=5), r"\.fee of echo would be lost, because it has exclude=True"),
    (Hidden, Hidden(note="a"), r"\.note of echo would be lost"),
    (Card | Voucher, Voucher(amount=1), " of echo is a Voucher, but would arrive as a Card.*tag"),
    (Card, GoldCard(amount=1, bonus=2), " of echo is a GoldCard, but would arrive as a Card"),
    (Page[Card | Voucher], Page(items=[Voucher(amount=1)]), r"\.items\[0\] of echo is a Voucher"),
]


@pytest.mark.parametrize(("hint", "value", "problem"), CHANGING)
def test_a_value_that_would_change_fails_where_it_leaves(hint, value, problem):
    with pytest.raises(ValueError, match=f"^argument value{problem}"):
        service(hint)[1](value)
    for types in ({"returns": hint}, {"done": hint, "participant": ""}):
        with pytest.raises(Refuse, match=f"bad_result: result{problem}"):
            returned(value, **types)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Customer, Customer(email="Ann@Example.org", score=Decimal("NaN"), anything=(UUID(int=1), Cash()), json=1)),
        (Loose, Loose(weight=2, sizes=(1, 2), price=0.1)),
        (Loose, Loose(at=datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")))),
        (Loose, Loose(at="2026-01-31 12:00:00")),
        (list[Card], (Card(amount=1),)),
        (frozenset[Card], {Card(amount=1), Card(amount=2)}),
        (Cash | Cheque, Cheque()),
        (Card | GoldCard, GoldCard(amount=1, bonus=2)),
        (Page[Card], Page(items=[Card(amount=1)])),
        (Hidden, Hidden()),
        (Canonical, Canonical(body='{"b":1,"a":2}')),
        (Price, {"cents": 5}),
        (Tree, {"children": [{"children": []}]}),
        (Any, Price(cents=5)),
        (date, "2026-01-31"),
        (time, timedelta(hours=2)),
        (Payment, Shipment.FAILED),
        (StrEnum("Old", "PAID") | (New := StrEnum("New", "PAID")), New.PAID),
    ],
)
def test_legitimate_values_are_accepted(hint, value):
    operations, call = service(hint)
    as_payload = operations.run(None, json_of({"op": "echo", "value": value}))
    assert json_of(operations.run(None, json_of(call(value)))) == json_of(as_payload)
    assert returned(value, returns=hint, done=hint) is value


def test_a_validator_converts_raw_input_once():
    assert arrived(InCents, 5) == arrived(Price, {"cents": 5}).cents == 500
    with pytest.raises(Refuse, match="bad_result: result of echo would arrive with a different value"):
        returned(500, done=InCents)


def test_a_json_field_parses_raw_input_and_explains_why_it_rejects_parsed_data():
    assert arrived(Webhook, {"body": "[1]"}) == Webhook(body="[1]")
    assert arrived(Webhook, Webhook()) == Webhook()
    with pytest.raises(ValueError, match="remove Json from its annotation"):
        arrived(Webhook, Webhook(body="[1]"))


def test_unset_fields_arrive_unset():
    patch = Patch(seats=2, name=None)
    for found in (
        arrived(Patch, patch),
        arrived(dict[int, list[Patch]], {7: [patch]})[7][0],
        arrived(Loose, Loose(patch=patch)).patch,
        arrived(Patches, Patches([patch])).root[0],
    ):
        assert found.model_dump(exclude_unset=True) == {"seats": 2, "name": None}
    assert arrived(list[Any], [patch]) == [patch.model_dump()]
    with pytest.raises(ValueError, match=r"is a RoomPatch, but would arrive as a Patch.*set floor"):
        arrived(Patch | RoomPatch, RoomPatch(name="a"))


def test_generated_and_modified_defaults_reach_the_operation_and_its_compensation():
    stamped, patch = Stamped(), Patch()
    patch.tags.append("new")
    assert arrived(Patch, patch).tags == ["new"]
    operations, call = service(Stamped)
    assert call(stamped).payload["value"].keys() == {"id", "at"}
    assert operations.run_after(After.UNDO, None, json_of(call(stamped)), None) == (None, stamped)


def test_an_invalid_argument_never_becomes_a_retry_step():
    plan = Saga()
    earlier = plan.step("shop", {"op": "first"})
    for hint, value, problem in [
        (UUID, "nope", "value of echo is invalid"),
        (int, "1", "value of echo must be an integer"),
        (list[UUID], [earlier["id"], "nope"], r"value\[1\] of echo is invalid"),
        (Loose, Loose(weight=earlier["weight"], at="nope"), r"value\.at of echo is invalid"),
    ]:
        with pytest.raises(ValueError, match=problem):
            plan.retry(service(hint)[1](value))
    assert len(plan.to_json()) == 1
    for hint, value in [(UUID, earlier), (list[UUID], [earlier["id"], UUID(int=1)]), (Card, {"amount": earlier})]:
        assert json_of(service(hint)[1](value)) == json_of({"op": "echo", "value": value})


def test_a_result_that_nobody_reads_as_a_class_is_not_checked():
    price = Price(cents=5)
    assert returned(price, participant="", returns=Price, done=dict[str, int]) is price


def test_a_result_that_is_invalid_but_restored_unchanged_is_accepted(caplog):
    assert returned(Loose(weight="heavy"), done=Loose) == Loose(weight="heavy")
    assert caplog.records == []


def test_a_compensation_is_not_stuck_on_a_stored_result_that_changes():
    operations, call = service(int, done=Card | Voucher)
    assert operations.run_after(After.UNDO, None, json_of(call(1)), b'{"amount":1}') == (Card(amount=1), 1)


async def test_the_result_of_an_async_operation_is_checked():
    operations = Operations("shop")

    @operations.operation
    async def charge(_branch) -> Price:
        return Price(cents=5)

    with pytest.raises(Refuse, match=r"bad_result: result\.cents of charge"):
        await operations.result(object(), json_of(charge.call()), within_s=60, most=1000)


def test_a_bad_result_rolls_the_operation_back(tmp_path):
    operations = Operations("shop")

    @operations.operation
    def charge(branch) -> Price:
        branch.execute("INSERT INTO charge VALUES ('ann')")
        return Price(cents=5)

    charge.undo(lambda _branch, done: done)
    plan = Saga()
    plan.step(charge.call())
    schema = "CREATE TABLE charge(account TEXT PRIMARY KEY NOT NULL);"
    manager = SqliteManager(tmp_path / "shop.db", operations, first_schema=schema)
    with testing.local_cluster(shop=manager) as url, SyncClient([url]) as client:
        for work in (plan, [charge.call()]):
            txn = client.submit(work, wait="ended")
            assert txn.aborted
            assert "bad_result: result.cents of charge" in txn.reason
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert connection.execute("SELECT * FROM charge").fetchall() == []


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Receipt, Receipt(Decimal("4.50"), ByInvoice(), datetime(2026, 1, 2, 3, tzinfo=UTC))),
        (list[Receipt], [Receipt(Decimal(1), ByCard(), replaces=Receipt(Decimal(2), ByInvoice()))]),
        (Annotated[Text | Binary, Field(discriminator="kind")], Text(body="YWJj")),
        (Annotated[Text | Binary, Field(discriminator="kind")], Binary(body=b"abc")),
        (pydantic.RootModel[bytes], pydantic.RootModel[bytes](b"abc")),
        (CamelCase, CamelCase(unit_count=3)),
        (Invoice, Invoice(vat=Decimal("0.19"))),
        (Iterable[Charge] | Charge, Charge(1)),
        (Box[Approved | Declined], Box(Declined("no funds"))),
        (list[Count], [Count(1)]),
        (Quoted, Quoted(1)),
        (Shift[timedelta], {"key": "09:00:00", "length": timedelta(hours=9)}),
        (Box[Shift[Decimal]], Box({"key": "1", "length": Decimal(1)})),
        (tuple[Shift[Decimal]], ({"key": "1", "length": Decimal(1)},)),
        (Slot[timedelta], Slot(timedelta(days=1))),
        (Statement[Decimal], Statement([Amount[Decimal](value=1)], Amount[Decimal](value=1))),
        (Box[timedelta], Box(timedelta(days=1), Box(timedelta(days=2)))),
        (Timed[str], Timed(timedelta(days=1), label="24:00:00")),
        (Box[Receipt], Box(RECEIPT, Box(RECEIPT))),
        (tuple[Receipt, Decimal], (RECEIPT, Decimal(1))),
        (tuple[Receipt, ...], (RECEIPT,)),
        (Sequence[ByCard | ByInvoice], [ByInvoice(), ByCard()]),
        (frozenset[date | datetime], frozenset({date(2026, 1, 1)})),
        (Mapping[int, Receipt], {1: RECEIPT}),
        (Basket, {"receipt": RECEIPT}),
        (Basket, {"receipt": RECEIPT, "tip": Decimal(1)}),
        (Entry, Entry(ByInvoice(), Decimal(1))),
        (Iterable[Decimal], [Decimal(1)]),
        (Box[Iterable[Charge]], Box([Charge(1)])),
    ],
)
def test_an_object_arrives_equal_as_an_argument_and_as_a_result(hint, value):
    operations, call = service(hint, returns=hint)
    assert arrived(hint, value) == value
    assert operations.run(None, json_of({"op": "echo", "value": value})) == value
    assert call(value).returns.convert(json_value(json_of(value))) == value


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ({"method": {}}, "value.total of echo is missing"),
        ({"total": "x", "method": {}}, "value.total of echo must be a decimal"),
        ({"total": -1, "method": {}}, "ValueError: negative"),
    ],
)
def test_a_dataclass_with_a_union_is_validated(value, problem):
    with pytest.raises(Refuse, match=problem):
        service(Receipt)[0].run(None, json_of({"op": "echo", "value": value}))


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [
        (Basket, {"tip": 1}, "value.receipt of echo is missing"),
        (tuple[Receipt, int], [RECEIPT], "must have length 2, not 1"),
        (Entry, [], "must have length 1, not 0"),
        (Entry, [{}, 1, 2], "must have length 2, not 3"),
        (set[ByCard | ByInvoice], [{}], "unhashable"),
        (Iterable[Decimal], ["x"], r"value\[0\] of echo must be a decimal"),
        (Box[pydantic.PositiveInt], {"content": -1}, "greater than 0"),
    ],
)
def test_the_parts_of_a_container_are_validated(hint, value, problem):
    with pytest.raises(Refuse, match=problem):
        service(hint)[0].run(None, json_of({"op": "echo", "value": value}))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (defaultdict[str, Decimal], defaultdict(Decimal, tea=Decimal("4.50"))),
        (OrderedDict[int, date], OrderedDict({7: date(2026, 1, 1)})),
        (Counter[int], Counter([7, 7])),
    ],
)
def test_the_keys_and_values_of_a_dict_subclass_are_converted_in_a_result(hint, value):
    for annotation, result in ((hint, value), (Box[hint], Box(value))):
        _, call = service(int, returns=annotation)
        assert call(1).returns.restore(json_value(json_of(result)), None) == result
    with pytest.raises(TypeError, match="annotate it as a dict"):
        service(hint)


def test_a_generic_class_that_msgspec_may_misread_is_reported(caplog):
    @dataclass
    class Job:
        shift: Shift[str]
        path: Path | None = None

    shift = {"key": "a", "length": "b"}
    for hint, value in ((Job, Job(shift)), (Slot[Shift[str]], Slot(shift))):
        assert arrived(hint, value) == value
        assert f"inside {hint} may arrive with the wrong types" in caplog.text


def test_a_class_that_cannot_be_built_is_reported(caplog):
    @dataclass
    class Scaled:
        factor: InitVar[int]

    service(int, done=Scaled)
    assert "Scaled arrive as plain JSON" in caplog.text
    nested = [{"content": {"content": {}}}]
    assert arrived(list[Box[Box[Scaled]]], nested) == nested


@pytest.mark.parametrize(
    ("hint", "value", "remedy"),
    [
        (str | None, b"tea", "decode"),
        (bytes, "deadbeef", "encode"),
        (list[str], ["a", b"b"], "decode"),
        (set[str], {b"b"}, "decode"),
        (Receipt, Receipt(Decimal(1), ByCard(), note=b"x"), "decode"),
    ],
)
def test_bytes_and_strings_are_not_mistaken_for_each_other(hint, value, remedy):
    with pytest.raises(ValueError, match=rf"Call \.{remedy}"):
        arrived(hint, value)
    with pytest.raises(Refuse, match=rf"bad_result.*Call \.{remedy}"):
        returned(value, returns=hint)


def test_an_operation_without_typed_calls_may_return_bytes_as_base64():
    assert returned(b"tea", returns=str, done=str, participant="") == b"tea"


@pytest.mark.parametrize("hint", [Charge | Refund, Charge, Charge | None])
def test_an_object_with_a_placeholder_keeps_its_class(hint):
    order = Saga().step(service(int, returns=int)[1](1)).result
    call = service(hint)[1]
    assert call(Charge(order)).payload["value"].keys() == {"order"}
    with pytest.raises(ValueError, match="is a Refund, but would arrive as a Charge"):
        call(Refund(order))


def test_an_implementation_keeps_the_declared_defaults_and_constraints():
    @Interface("bank").declare
    def debit(cents: Annotated[int, Field(gt=0)], currency: str = "EUR", fee: int = ...): ...

    def in_dollars(_branch, cents: int, currency: str = "USD", fee: int = 1): ...

    def in_euros(_branch, cents: int, currency: str = "EUR", fee: int = 1):
        return cents + fee, currency

    operations = Operations()
    with pytest.raises(TypeError, match="the declared default of 'currency' is 'EUR', not 'USD'"):
        operations.implement(debit)(in_dollars)
    operations.implement(debit)(in_euros)
    assert operations.run(None, json_of(debit(5))) == (6, "EUR")
    with pytest.raises(Refuse, match="greater than 0"):
        operations.run(None, b'{"op": "debit", "cents": -5}')
    with pytest.raises(Refuse, match="must be an integer"):
        operations.run(None, b'{"op": "debit", "cents": true}')


class Hex(pydantic.RootModel[bytes], val_json_bytes="hex"):
    pass


class CrossedAliases(BaseModel, serialize_by_alias=True):
    vendor_id: int = Field(0, validation_alias=pydantic.AliasChoices("id", "vendor"))
    own_id: int = Field(0, serialization_alias="id")


@pytest.mark.parametrize(
    ("model", "value"),
    [(Hex, "deadbeef"), (CrossedAliases, {"id": 7}), (pydantic.RootModel[pydantic.Base64Bytes], "dGVzdDEyMzQ=")],
)
def test_a_plain_payload_means_what_it_means_to_pydantic(model, value):
    assert service(model)[0].run(None, json_of({"op": "echo", "value": value})) == model.model_validate(value)


def test_a_model_may_have_an_excluded_reference_to_itself():
    class Folder(BaseModel):
        parent: Any = Field(None, exclude=True)

    root = Folder()
    root.parent = root
    assert arrived(dict[str, Any], {"root": root}) == {"root": {}}
