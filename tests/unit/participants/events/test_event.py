"""What `publish` accepts as a key and a delay, and how handlers are registered and receive the key."""

from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pytest

from outlast import EventKey, Operations, Refuse
from outlast.coordinator.reading.json_text import json_plain
from outlast.participants.events.event import published
from outlast.participants.events.payload import payload_of

Shelf = Enum("Shelf", {"TOP": "top", "LOW": 2})


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ('"a"', '"a"'),
        (1700, "1700"),
        (Decimal(1700), "1700"),
        (UUID(int=17), "00000000-0000-0000-0000-000000000011"),
        (date(2026, 1, 31), "2026-01-31"),
        (Shelf.TOP, "top"),
        (Shelf.LOW, "2"),
    ],
)
def test_a_key_is_published_as_text(key, text):
    assert published("placed", key, {}, 0).key == text


@pytest.mark.parametrize("key", [None, True, 1.5, b"17", (17,), "", "é", 10**128])
def test_a_key_without_a_valid_text_is_rejected(key):
    with pytest.raises(ValueError, match="an event's key must"):
        published("placed", key, {}, 0)


@pytest.mark.parametrize(
    ("delay", "seconds"), [(9, 9), (-5.5, 0), (Decimal("1.5"), 1.5), (timedelta(hours=1), 3600), (timedelta(-1), 0)]
)
def test_a_delay_may_be_computed_from_dates(delay, seconds):
    assert published("placed", "7", {}, delay).after_s == seconds


@pytest.mark.parametrize("delay", [float("nan"), timedelta(days=367), "900", date(2026, 1, 31)])
def test_an_invalid_delay_is_rejected(delay):
    with pytest.raises((TypeError, ValueError), match="after_s must be"):
        published("placed", "7", {}, delay)


def pack(branch, order: EventKey, key: str):
    return order, key


def count(branch):
    return "counted"


def test_a_handler_receives_the_key_whatever_fields_the_data_has():
    operations = Operations()
    operations.on("placed")(pack)
    payload = payload_of("placed", "1700", '{"order": 5, "key": "brass"}')
    assert operations.run(None, json_plain(payload)) == ("1700", "brass")
    with pytest.raises(Refuse, match=r"bad_arguments.*order"):
        operations.run(None, b'{"op": "placed", "data": {"order": "5", "key": "brass"}}')


def test_a_handler_that_expects_the_key_by_name_is_told_how_to_get_it():
    operations = Operations()
    operations.on("placed")(pack)
    with pytest.raises(Refuse, match="placed needs key; to get the event's key, annotate it as EventKey"):
        operations.run(None, json_plain(payload_of("placed", "1700", "{}")))


def test_an_optional_event_key_is_passed_if_the_event_has_one():
    def ship(branch, order: EventKey | None = None):
        return order

    operations = Operations()
    operations.on("placed")(ship)
    assert operations.run(None, json_plain(payload_of("placed", "1700", "{}"))) == "1700"
    assert operations.run(None, b'{"op": "placed", "data": {}}') is None


def test_a_handler_that_expects_all_data_in_one_argument_is_told_how_fields_are_passed():
    def whole(branch, data: dict): ...
    def spread(branch, **data: object): ...

    operations = Operations()
    operations.on("placed")(whole)
    with pytest.raises(Refuse, match="needs data; a handler receives each field of the data as its own argument"):
        operations.run(None, json_plain(payload_of("placed", "1700", '{"sku": "tea"}')))
    with pytest.raises(TypeError, match=r"\*\*data is not supported"):
        operations.on("paid")(spread)


def test_a_topic_can_be_a_member_of_a_string_enum():
    topics = Enum("topics", {"PLACED": "order.placed"}, type=str)
    assert f"{published(topics.PLACED, '7', {}, 0).topic}" == "order.placed"


def test_an_operation_cannot_ask_for_an_events_key():
    with pytest.raises(TypeError, match="only an event handler"):
        Operations().operation("pack")(pack)


def test_a_second_use_of_a_topic_is_explained():
    operations = Operations()
    operations.on("placed")(pack)
    operations.operation("count")(count)
    with pytest.raises(ValueError, match=r"'placed' already has a handler in this service, pack\. Register one"):
        operations.on("placed")(count)
    for register in (operations.on("count"), operations.operation("placed")):
        with pytest.raises(ValueError, match="both an operation and a topic"):
            register(count)


def test_the_data_may_be_a_frozendict():
    assert published("placed", "7", frozendict(cents=5), 0).data == '{"cents":5}'
