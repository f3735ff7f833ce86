"""References to results in payloads of sagas: found, refused, and filled."""

import pytest

from outlast.coordinator.reading.json_text import MAX_NESTING, json_plain, json_value
from outlast.coordinator.reading.references import Misread, Reference, filled, references

RESULTS = {
    "stock": b'{"reservation":{"id":7,"a/b":1,"c~d":2,"":3},"lines":[{"sku":"tea"},{"sku":"milk"}],"none":null}',
    "money": b"12345678901234567.89",
    "silent": None,
}


def fill(payload: object, most: int = 10_000) -> object:
    return json_value(filled(json_plain(payload), RESULTS.__getitem__, most))


def test_all_references_are_found_at_any_depth():
    payload = {"a": [{"$result": "stock", "at": "/x"}, {"b": {"$result": "money"}}], "$results": 1, "at": "/y"}
    assert list(references(payload)) == [Reference("stock", "/x"), Reference("money", "")]
    assert list(references([1, "$result", None])) == []


@pytest.mark.parametrize(
    ("at", "value"),
    [
        ("/reservation/id", 7),
        ("/reservation/a~1b", 1),
        ("/reservation/c~0d", 2),
        ("/reservation/", 3),
        ("/lines/1/sku", "milk"),
        ("/none", None),
        ("", json_value(RESULTS["stock"])),
    ],
)
def test_a_pointer_leads_into_the_result(at, value):
    assert fill({"x": [{"$result": "stock", "at": at}]}) == {"x": [value]}


def test_results_keep_every_digit():
    text = filled(b'{"cents":{"$result":"money"},"more":98765432109876543.21}', RESULTS.__getitem__, 1000)
    assert text == b'{"cents":12345678901234567.89,"more":98765432109876543.21}'


def test_a_step_without_a_result_returned_null():
    assert fill({"$result": "silent"}) is None


def test_a_payload_without_references_stays_as_it_is():
    payload = b'{"odd":  "spacing"}'
    assert filled(payload, {}.__getitem__, 1) is payload


def test_a_result_is_not_searched_for_references():
    """What a participant returns is data: it cannot refer to results of others."""
    sly = b'{"$result":"money"}'
    assert filled(b'{"$result":"sly"}', {"sly": sly, "money": b"1"}.__getitem__, 100) == sly


@pytest.mark.parametrize("at", ["/missing", "/lines/2", "/lines/01", "/lines/-", "/lines/x", "/reservation/id/x"])
def test_a_pointer_that_leads_nowhere_is_named(at):
    with pytest.raises(Misread, match=f"stock returned nothing at {at}"):
        fill({"$result": "stock", "at": at})


@pytest.mark.parametrize(
    ("odd", "why"),
    [
        ({"$result": 5}, "name of a branch"),
        ({"$result": "stock", "att": "/x"}, "not 'att'"),
        ({"$result": "stock", "at": "x"}, "JSON pointer"),
        ({"$result": "stock", "at": "/~2"}, "JSON pointer"),
        ({"$result": "stock", "at": None}, "JSON pointer"),
    ],
)
def test_invalid_references_are_refused(odd, why):
    for read in (fill, lambda payload: list(references(payload))):
        with pytest.raises(Misread, match=why):
            read({"x": odd})


def test_the_filled_payload_is_bounded():
    """A short payload may refer to a large result many times."""
    large = {"large": b'"' + b"x" * 1000 + b'"'}.__getitem__
    once, often = b'{"$result":"large"}', b"[" + b",".join([b'{"$result":"large"}'] * 1000) + b"]"
    assert len(filled(once, large, 1002)) == 1002
    for payload, most in ((once, 1001), (often, 500_000), (b'{"longer":{"$result":"large"}}', 1010)):
        with pytest.raises(Misread, match="bytes"):
            filled(payload, large, most)


def test_the_filled_payload_is_nested_no_deeper_than_others():
    deep = b"[" * 60 + b"]" * 60
    payload = b"[" * 60 + b'{"$result":"deep"}' + b"]" * 60
    with pytest.raises(Misread, match=f"more than {MAX_NESTING} levels deep"):
        filled(payload, {"deep": deep}.__getitem__, 1000)
