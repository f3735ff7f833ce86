"""SQLModel's table classes arrive with the types of their fields, or are rejected."""

from datetime import date
from decimal import Decimal

import pytest
from pydantic import BaseModel, field_validator
from sqlalchemy.orm.exc import DetachedInstanceError
from sqlmodel import Field, Relationship, Session, SQLModel, create_engine

from outlast.coordinator.reading.conversion import Converter
from outlast.coordinator.reading.json_text import json_of, json_value
from outlast.coordinator.reading.mismatch import Mismatch
from outlast.coordinator.reading.round_trip import written_argument


class Line(SQLModel, table=True):
    id: int | None = Field(None, primary_key=True)
    cart_id: int | None = Field(None, foreign_key="cart.id")


class Cart(SQLModel, table=True):
    id: int | None = Field(None, primary_key=True)
    price: Decimal
    day: date | None = None
    lines: list[Line] = Relationship()


class Customer(SQLModel, table=True):
    id: int = Field(primary_key=True)
    email: str = Field(alias="mail")
    items: Decimal = Field(gt=0)

    @field_validator("email")
    @classmethod
    def in_lower_case(cls, email):
        return email.lower()


class Order(BaseModel):
    carts: list[Cart | None]


class Either(BaseModel):
    item: Cart | Line


def cart(**fields):
    return Cart(price=Decimal("5.10"), day=date(2026, 1, 7), **fields)


def arrived(hint, value):
    converter = Converter(hint)
    return converter.convert(written_argument(converter, value))


def test_fields_arrive_with_their_types():
    for each in (arrived(Cart, cart()), *arrived(list[Cart], [cart()]), *arrived(Order, Order(carts=[cart()])).carts):
        assert (each.id, each.price * 3, each.day) == (None, Decimal("15.30"), date(2026, 1, 7))


@pytest.mark.parametrize(
    ("hint", "value", "path"),
    [
        (Cart, cart(lines=[Line()]), ".lines"),
        (Either, Either(item=cart()), ".item.price"),
    ],
)
def test_a_value_that_would_arrive_changed_is_rejected(hint, value, path):
    with pytest.raises(Mismatch) as caught:
        arrived(hint, value)
    assert caught.value.path == path


def test_a_table_model_is_as_lenient_as_its_constructor():
    sent = Customer(email="Ann@example.com", items=Decimal(-1))
    received = arrived(Customer, sent)
    assert (received.id, received.email, received.items) == (None, "Ann@example.com", Decimal(-1))


def test_an_invalid_result_is_still_restored_as_a_usable_object():
    restored = Converter(Cart).restore({"id": 1, "price": "five", "day": "2026-01-07"}, None)
    assert (restored.id, restored.price, restored.day) == (1, "five", date(2026, 1, 7))


def test_an_expired_object_is_never_written_as_an_empty_one():
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(line := Line())
        session.commit()
        assert json_value(json_of(line)) == {"id": 1, "cart_id": None}
        session.commit()
    engine.dispose()
    with pytest.raises(DetachedInstanceError):
        json_of(line)
