"""Fuzzes JSON requests. They parse to the same value as with the standard library, and no field is dropped."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.coordinator.reading import json_text
from outlast.coordinator.reading.json_text import (
    GivenTwice,
    Malformed,
    json_request,
    json_sorted,
    json_utf8,
    json_value,
)
from tests.fuzz import HUNT, examples
from tests.fuzz.mutations import altered, as_json, damaged

pytestmark = pytest.mark.tools

REQUESTS: list[Any] = [
    {"branches": [{"participant": "a", "payload": {"op": "pay", "amount": 12.5, "to": "\xfc:"}}], "timeout_s": 5},
    {"branches": [{"participant": "a", "branch": "b", "payload": [1, None, True, "\ud800", 1e300, 2**70]}]},
]
TEXTS = altered(st.sampled_from(REQUESTS)).map(as_json) | damaged(st.sampled_from(REQUESTS).map(as_json))


def read_by_the_library(text: bytes) -> Any:
    """The value, or what says that there is none."""
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return Malformed


@examples(500)
@given(TEXTS)
def test_a_request_parses_like_the_standard_library_or_is_malformed(text: bytes) -> None:
    expected = read_by_the_library(text)
    try:
        value = json_request(text)
    except GivenTwice:
        return
    except Malformed:
        assert expected is Malformed or b"NaN" in text or b"Infinity" in text
        return
    assert repr(value) == repr(expected)
    try:
        written = json_utf8(value)
    except Malformed as error:
        assert "too large for a float" in str(error)
        return
    assert repr(json_value(written)) == repr(value)
    assert json_sorted(json_value(written)) == json_sorted(value)


# ------------------------------------------------------------------------------------------------ given twice

NAMES = st.sampled_from(["a", "b", "a:", ":", "\xfc", "\ud800"])


@st.composite
def spelled(draw: st.DrawFn) -> tuple[bytes, bool]:
    """JSON text whose objects may have a field twice, and whether one has."""
    twice = False

    def word(text: str) -> str:
        escaped = [f"\\u{ord(char):04{draw(st.sampled_from('xX'))}}" if draw(st.booleans()) else char for char in text]
        return f'"{"".join(escaped)}"'

    def value(depth: int) -> str:
        nonlocal twice
        kind = draw(st.integers(0, 3 if depth else 1))
        if kind < 2:
            return ("1.5", word(draw(NAMES)))[kind]
        if kind == 2:
            return f"[{','.join(value(depth - 1) for _ in range(draw(st.integers(0, 2))))}]"
        names = draw(st.lists(NAMES, max_size=3))
        twice = twice or len(set(names)) < len(names)
        return f"{{{','.join(f'{word(name)} : {value(depth - 1)}' for name in names)}}}"

    text = value(3)
    return text.encode(draw(st.sampled_from(["utf-8", "utf-16"])), "surrogatepass"), twice


def tells_whether_a_field_is_given_twice(example: tuple[bytes, bool]) -> None:
    text, twice = example
    try:
        value = json_request(text)
    except GivenTwice:
        assert twice
    else:
        assert not twice
        assert value == json_value(text)


@examples(300)
@given(spelled())
def test_no_field_is_dropped(example: tuple[bytes, bool]) -> None:
    tells_whether_a_field_is_given_twice(example)


def test_checker_catches_a_careless_request_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    """It counts colons, and forgets those that are written as escapes."""
    monkeypatch.setattr(json_text, "_has_escaped_colon", lambda _text: False)
    with pytest.raises(AssertionError):
        HUNT(given(spelled())(tells_whether_a_field_is_given_twice))()
