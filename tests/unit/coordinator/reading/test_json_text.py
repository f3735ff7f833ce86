"""JSON parsing and encoding: valid values, invalid input, and numbers that keep every digit."""

import copy
import json
import math
import pickle
import re
import reprlib
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import ip_address

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import create_model

from outlast.coordinator.reading import web_forms
from outlast.coordinator.reading.json_text import (
    GivenTwice,
    Malformed,
    in_ascii,
    json_answer,
    json_bytes,
    json_of,
    json_plain,
    json_request,
    json_shown,
    json_sorted,
    json_utf8,
    json_value,
    text_to_hash,
    whole,
)
from tests.support.json_values import JSON

ANY = settings(deadline=None, derandomize=True, database=None, max_examples=300)

# ------------------------------------------------------------------------------------------------ numbers

LONG = ["1.234567890123456789", "12345678901234567.89", "1234567890123.123456789", "0.1000000000000000055", "-4.9e-324"]


@pytest.mark.parametrize("text", LONG)
def test_a_number_that_no_float_holds_keeps_its_digits(text):
    number = json_value(text)
    assert isinstance(number, float)
    assert number == float(text)
    assert (str(number), f"{number}", Decimal(str(number))) == (text, text, Decimal(text))
    for write in (json_bytes, json_utf8, json_plain, json_of, json_shown):
        written = write({"a": [number]})
        assert text in (written if isinstance(written, str) else written.decode())
    for each in (copy.copy(number), copy.deepcopy(number), pickle.loads(pickle.dumps(number))):
        assert str(each) == text
    assert type(number * 1) is float


@pytest.mark.parametrize("text", [*LONG, "1e-400", "4.9E-324", "9007199254740993e1", "9007199254740993E+1"])
def test_a_long_number_is_found_among_many_short_ones(text):
    many = f"[{'0.5,' * 500}{text}{',1' * 500}]"
    assert str(json_value(many)[500]) == str(json_value(many.encode())[500]) == text


@pytest.mark.parametrize("text", ["0.1", "19.90", "1e2", "1.0", "0.0", "-0.0", "1E-7", "0.30000000000000004", "1e308"])
def test_a_number_that_a_float_holds_is_a_float(text):
    assert type(json_value(text)) is float
    assert json_value(text) == float(text)


@pytest.mark.slow
@ANY
@given(
    st.from_regex(
        r"-?(0|[1-9][0-9]{0,25})(\.[0-9]{1,25})?([eE][+-]?[0-9]{1,2})?", fullmatch=True, alphabet="0123456789.eE+-"
    )
)
def test_numbers_survive_repeated_round_trips(text):
    number = json_value(text)
    for _ in range(3):
        number = json_value(json_utf8(number))
    assert Decimal(str(number)) == Decimal(text)


@pytest.mark.parametrize("text", ["1e-400", "0.0e-99999999999999999999"])
def test_a_tiny_number_does_not_become_zero(text):
    assert json_value(text) == 0.0
    assert json_utf8([json_value(text)]).decode() == f"[{text}]"


@pytest.mark.parametrize("text", ["1e999", "-1e999", "1e99999999999999999999"])
def test_a_number_that_overflows_a_float_is_refused(text):
    assert math.isinf(json_value(text))
    for write in (json_bytes, json_utf8, json_plain, json_of, json_sorted):
        with pytest.raises(Malformed, match=f"the number {text} is too large for a float"):
            write([json_value(text)])


# ------------------------------------------------------------------------------------------------ reading and writing


@pytest.mark.slow
@ANY
@given(JSON)
def test_json_text_round_trips(value):
    assert json_value(json_bytes(value)) == value


@pytest.mark.slow
@ANY
@given(JSON)
def test_json_text_is_what_the_standard_library_reads(value):
    text = json_bytes(value)
    assert text.isascii()
    for each in (text, json_utf8(value), json_plain(value)):
        assert repr(json.loads(each)) == repr(value)


@pytest.mark.slow
@ANY
@given(JSON)
def test_ascii_encoding_preserves_the_value(value):
    text = json_answer({"a": value})
    assert json.loads(text) == {"a": value}
    assert text.isascii()


def test_a_response_with_a_lone_surrogate_is_still_encoded():
    assert json_answer({"reason": "\ud800", "big": 1 << 70}) == b'{"reason":"\\ud800","big":1180591620717411303424}'


def read_by_the_library(text):
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return Malformed


ODD = st.sampled_from(
    ["-", "0", "-0", "01", "1.", ".5", "1e999", "1e-400", "1e5", "E", "9" * 19, "9" * 40, "4.9e-324", "nan", "NaN",
     "Infinity", "true", "nul", '"', "\\", "\\u", "d800", "dc00", "\x00", "\x1f", "\x7f", "\ud800", "\ufeff", "\u2028",
     "é", "[", "]", "{", "}", ",", ":", " ", "\n", "\x0b", '"a"', '"a":', '"\\u00e9"', '"\\/"', "//"]
)  # fmt: skip


@pytest.mark.slow
@settings(ANY, max_examples=1500)
@given(
    st.one_of(JSON.map(json.dumps), st.just("")), st.lists(ODD, max_size=4).map("".join), st.integers(0, 40), st.data()
)
def test_json_is_what_the_standard_library_reads_but_for_constants(text, odd, at, data):
    text = text[:at] + odd + text[at + data.draw(st.integers(0, 2)) :]
    if any(constant in text for constant in ("NaN", "Infinity")):
        return
    raw = text.encode(data.draw(st.sampled_from(["utf-8", "utf-8", "utf-16", "utf-32"])), "surrogatepass")
    for each in (text, raw):
        try:
            found = json_value(each)
        except Malformed:
            found = Malformed
        # `repr`, for 1 is equal to True and 1.0, and -0.0 to 0.0.
        assert repr(found) == repr(read_by_the_library(each))


ENDLESS: list[object] = []
ENDLESS.append(ENDLESS)


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (b"bytes", TypeError),
        ({b"bytes": 1}, TypeError),
        ([{"set": set()}], TypeError),
        (math.nan, ValueError),
        ([-math.inf], ValueError),
        (ENDLESS, ValueError),
    ],
    ids=reprlib.repr,
)
def test_values_that_json_lacks_are_always_refused(value, error):
    for _ in range(2):
        with pytest.raises(error):
            json_bytes(value)
    assert json_bytes([1]) == b"[1]"


def test_a_lone_surrogate_survives():
    assert json_value(json_bytes("\ud800")) == "\ud800"


@pytest.mark.parametrize(
    "text", [b"1", b" 1", b"1 ", b" \t\n\r1\r\n\t ", " 1 ", " 1 ".encode("utf-16"), b"\xef\xbb\xbf1"]
)
def test_surrounding_whitespace_is_ignored(text):
    assert json_value(text) == 1


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"{",
        b"NaN",
        b"[Infinity]",
        b"-Infinity",
        b"\xff",
        b"\xff\xfe",
        "[" * 100_000,
        "1" * 5000,
        b"1 2",
        b" ",
        b"\x0b1",
        b"1\x0c",
        b"\xc2\xa01",
        b"1\xc2\xa0",
    ],
    ids=lambda text: repr(text[:12]),
)
def test_invalid_json_is_malformed(text):
    with pytest.raises(Malformed):
        json_value(text)


# ------------------------------------------------------------------------------------------------ requests


def test_the_error_names_the_duplicate_field():
    with pytest.raises(GivenTwice, match="the field 'branches' is given twice"):
        json_request(b'{"branches":[{"a":1}],"branches":[]}')


# ------------------------------------------------------------------------------------------------ one form


def shuffled(value, rng):
    if isinstance(value, dict):
        names = list(value)
        rng.shuffle(names)
        return {name: shuffled(value[name], rng) for name in names}
    return [shuffled(each, rng) for each in value] if isinstance(value, list) else value


@pytest.mark.slow
@ANY
@given(JSON, st.randoms(use_true_random=False))
def test_sorted_json_ignores_field_order(value, rng):
    assert json_sorted(shuffled(value, rng)) == json_sorted(value)
    assert json.loads(json_sorted(value)) == value


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ('{"a":1,"b":{"c":2,"d":"\\ud800"}}', '{"b":{"d":"\\ud800","c":2},"a":1}', True),
        ("19.90", "19.9", True),
        ("1.2345678901234567890", "1.234567890123456789", True),
        ("1.234567890123456789", "1.234567890123456788", False),
        ("[1,2]", "[2,1]", False),
        ('{"a":1}', '{"a":"1"}', False),
        ("null", '"null"', False),
    ],
)
def test_sorted_json_is_equal_only_for_equal_values(one, other, same):
    assert (json_sorted(json_value(one)) == json_sorted(json_value(other))) is same


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("2", 2),
        ("2.0", 2),
        ("-2e0", -2),
        ("1e23", 10**23),
        ("12345678901234567.0", 12345678901234567),
        ("12345678901234567.89", None),
        ("2.5", None),
        ("1e999999999", None),
        ("true", None),
        ('"2"', None),
        ("null", None),
    ],
)
def test_an_integer_is_recognized_in_any_notation(text, number):
    found = whole(json_value(text))
    assert (found, type(found)) == (number, type(number))


# ------------------------------------------------------------------------------------------------ values of programs


class Size(Enum):
    LARGE = "large"


@dataclass
class Line:
    sku: str
    price: Decimal
    marks: frozenset[str] = frozenset()


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (Decimal("19.90"), '"19.90"'),
        (Decimal("12345678901234567890.123456789"), '"12345678901234567890.123456789"'),
        (Decimal("1E-8"), '"0.00000001"'),
        (Decimal("1E+3"), '"1000"'),
        (Decimal("1E-999999999"), '"1E-999999999"'),
        (Decimal("NaN"), '"NaN"'),
        (uuid.UUID(int=7), '"00000000-0000-0000-0000-000000000007"'),
        (datetime(2026, 2, 28, 12, 30, 0, 5, tzinfo=UTC), '"2026-02-28T12:30:00.000005+00:00"'),
        (date(2026, 2, 28), '"2026-02-28"'),
        (time(12, 30), '"12:30:00"'),
        (timedelta(hours=26, seconds=1), '"26:00:01"'),
        (timedelta(hours=-1, minutes=-30, microseconds=-5), '"-01:30:00.000005"'),
        (timedelta(), '"00:00:00"'),
        (b"\0\xff", '"AP8="'),
        (bytearray(b"\0\xff"), '"AP8="'),
        pytest.param(memoryview(b"\0\xff"), '"AP8="', id="a memoryview"),
        (ip_address("::1"), '"::1"'),
        ({uuid.UUID(int=7): (1, Decimal("2.0"))}, '{"00000000-0000-0000-0000-000000000007":[1,"2.0"]}'),
        ({2: None, None: 1.5, True: "\xfc"}, '{"2":null,"null":1.5,"true":"\xfc"}'),
        ({Size.LARGE: Size.LARGE}, '{"large":"large"}'),
        pytest.param(
            Line("tea", Decimal("4.50"), frozenset("ba")),
            '{"sku":"tea","price":"4.50","marks":["a","b"]}',
            id="a dataclass with a set",
        ),
        (
            create_model("Order", lines=list[Line], on=date)(lines=[Line("tea", Decimal(1))], on=date(2026, 2, 1)),
            '{"lines":[{"sku":"tea","price":"1","marks":[]}],"on":"2026-02-01"}',
        ),
    ],
    ids=reprlib.repr,
)
def test_python_types_are_converted_to_json(value, text):
    assert json_of(value) == text.encode()
    assert json.loads(in_ascii(json_of(value))) == json.loads(text)


@pytest.mark.parametrize(
    "value",
    [
        pytest.param(object(), id="an object"),
        Line,
        pytest.param({1, math.nan}, id="a set"),
        [math.nan],
        {"a": math.inf},
        {(1, 2): 3},
        ENDLESS,
    ],
    ids=reprlib.repr,
)
def test_unconvertible_types_are_refused(value):
    with pytest.raises((TypeError, ValueError), match=r"is not JSON|cannot be a key|nested too deeply"):
        json_of(value)


@pytest.mark.parametrize(
    ("lines", "where"), [({"a": [1, object()]}, "lines.a[1]"), ([Line("tea", object())], "lines[0].price")]
)
def test_an_encoding_error_names_the_path(lines, where):
    with pytest.raises(TypeError, match=re.escape(f"object is not JSON serializable, at {where}")):
        json_of({"sku": "tea", "lines": lines})


def test_a_web_form_is_written_as_the_standard_library_writes_it():
    from django.utils.datastructures import MultiValueDict
    from werkzeug.datastructures import MultiDict

    for form in (MultiValueDict({"name": ["Ann"]}), MultiDict([("name", "Ann")])):
        assert json.loads(json_of(form)) == json.loads(json.dumps(form)) == {"name": "Ann"}


def test_a_django_form_is_reported_once_because_version_0_2_sent_lists(caplog):
    from django.utils.datastructures import MultiValueDict

    web_forms._warn_of_last_values.cache_clear()
    form = MultiValueDict({"name": ["Ann"]})
    assert json.loads(json_of([form.dict(), dict(form.lists())])) == [{"name": "Ann"}, {"name": ["Ann"]}]
    assert not caplog.messages
    json_of([form, form])
    (warning,) = caplog.messages
    assert "version 0.2.0 sent a list for each field" in warning


def test_a_web_form_that_loses_values_is_reported_once(caplog):
    from django.utils.datastructures import MultiValueDict
    from multidict import MultiDict as AiohttpMultiDict
    from starlette.datastructures import FormData
    from werkzeug.datastructures import MultiDict

    def django_form(pairs):
        form = MultiValueDict()
        for name, value in pairs:
            form.appendlist(name, value)
        return form

    json_of(MultiValueDict())  # the first Django form causes a warning of its own
    for number, kind in enumerate((django_form, MultiDict, FormData, AiohttpMultiDict)):
        caplog.clear()
        field = f"seats_{number}"
        assert json.loads(json_of(kind([("name", "Ann"), (field, "1A")]))) == {"name": "Ann", field: "1A"}
        assert not caplog.messages
        form = kind([("name", "Ann"), (field, "1A"), (field, "1B")])
        for _ in range(2):
            assert json.loads(json_of({"form": form})) == {"form": dict(form.items())}
        (warning,) = caplog.messages
        assert f"the form field '{field}' (in {type(form).__name__}) has several values" in warning
        advised = re.search(r"form\.(\w+)\(", warning)[1]
        assert getattr(form, advised)(field) == ["1A", "1B"]


def test_a_missing_timestamp_is_not_written_as_a_date():
    class NotATime(datetime):
        """Like pandas' NaT, it differs from itself."""

        def __ne__(self, other):
            return True

    with pytest.raises(Malformed, match="is not a date"):
        json_of(NotATime(2026, 1, 7, tzinfo=UTC))


def test_keys_that_are_the_same_in_json_are_rejected():
    with pytest.raises(ValueError, match=r"two keys of a dictionary are the same in JSON.*, at amounts"):
        json_of({"amounts": {1: 10, "1": 20}})


def test_the_hashed_form_of_a_long_whole_decimal_matches_stored_hashes():
    assert text_to_hash(json_value(b"[12345678901234567.00]")) == b"[12345678901234567.]"
