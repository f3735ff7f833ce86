"""`Rows` and `Keys` behave like dicts, in less memory."""

from sys import getsizeof

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.coordinator.ledger.rows import Keys, Rows, rows_of

KINDS = ["add", "put", "change", "drop", "fill", "thin", "freeze", "copy"]
STEPS = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 3000)))


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(STEPS)
def test_rows_are_a_map_and_frozen_chunks_never_change(steps: list[tuple[str, int]]) -> None:
    rows, model = Rows(), {}
    frozen = []
    newest = 0
    for what, value in steps:
        if what == "add":
            newest += value + 1
            rows[newest] = model[newest] = b"%d" % value
        elif what == "put":
            # Anywhere, which is rare: what a restored ledger learns of what was lost.
            newest = max(newest, value * 7)
            rows[value * 7] = b"put"
            model = dict(sorted({**model, value * 7: b"put"}.items()))
        elif what == "change" and model:
            number = list(model)[value % len(model)]
            rows[number] = model[number] = None
        elif what == "drop" and model:
            number = list(model)[value % len(model)]
            del rows[number], model[number]
        elif what == "thin" and model:
            for number in list(model)[: value // 10]:
                if number % 97:
                    del rows[number], model[number]
        elif what == "fill":
            for number in range(newest + 1, newest + 1 + value // 10):
                newest = number
                rows[number] = model[number] = b"f"
        elif what == "freeze":
            frozen.append((rows.freeze(), dict(model)))
        elif what == "copy":
            frozen.append((rows.copy().freeze(), dict(model)))
        assert list(rows.items()) == list(model.items())
    ended = [(number, row) for number, row in model.items() if row is not None]
    assert list(rows.ended()) == list(rows.copy().ended()) == ended
    assert list(rows) == list(model)
    assert list(reversed(rows)) == list(reversed(model))
    for below in (0, newest // 2, newest, newest + 1, newest + 5000):
        assert list(rows.descending(below)) == [number for number in reversed(model) if number < below]
    assert len(rows) == len(model)
    assert rows.size == rows.copy().size == sum(len(row) for row in model.values() if row is not None)
    for number in range(newest + 2):
        assert (number in rows) == (number in model)
        assert rows.get(number) == model.get(number)
    for chunks, then in frozen:
        assert dict(row for place, chunk in chunks for row in rows_of(place, chunk)) == then


def test_an_absent_row_is_not_found() -> None:
    rows = Rows()
    rows[5] = b"x"
    for number in (4, 6, 5000):
        with pytest.raises(KeyError):
            _ = rows[number]
        with pytest.raises(KeyError):
            del rows[number]
    assert next(reversed(Rows()), None) is None


def test_a_later_page_does_not_scan_newer_rows() -> None:
    rows = Rows()
    for number in range(5000):
        rows[number] = b"x"
    for place in (2, 3, 4):
        rows._chunks[place] = None  # type: ignore[assignment]
    assert list(rows.descending(2048)) == list(range(2047, -1, -1))
    with pytest.raises(TypeError):
        next(reversed(rows))


def test_a_few_rows_among_many_that_are_gone_take_little_memory() -> None:
    """Sagas may be open for days, one among thousands of transactions that have passed."""
    rows, apart = Rows(), 700
    for number in range(50 * apart):
        rows[number] = None
        if number >= apart and number % apart:
            del rows[number - apart]
    left = [number for number in rows if number % apart == 0]
    assert len(left) == 50
    for number in [number for number in rows if number % apart]:
        del rows[number]
    assert list(rows) == left
    assert sum(map(getsizeof, rows._chunks.values())) < 300 * len(left)
    rows[left[3]] = b"over"
    rows[left[3] + 1] = b"new"
    assert [rows.get(left[3]), rows.get(left[3] + 1), rows.size, rows.highest] == [b"over", b"new", 7, left[-1]]


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.text(max_size=3), st.integers(0, 2**104 - 1)), max_size=50))
def test_keys_are_a_map(steps: list[tuple[bool, str, int]]) -> None:
    keys, model = Keys(), {}
    for add, key, number in steps:
        if add:
            keys[key] = model[key] = number
        elif key in model:
            del keys[key], model[key]
        else:
            with pytest.raises(KeyError):
                del keys[key]
        assert len(keys) == len(model)
    copy = keys.copy()
    assert copy == keys
    for _add, key, _number in steps:
        assert keys.get(key) == model.get(key)
        assert (key in keys) == (key in model)
    keys["one more"] = 1
    assert copy != keys


def test_keys_in_one_bucket_are_told_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.coordinator.ledger.rows.digest_of", lambda key: (b"", key.encode().rjust(14, b"\0")))
    keys = Keys()
    for number in range(300):
        keys[str(number)] = number
    assert [keys.get(str(number)) for number in range(301)] == [*range(300), None]
    for number in range(0, 300, 2):
        del keys[str(number)]
    assert [number for number in range(300) if str(number) in keys] == list(range(1, 300, 2))


def test_scattered_open_sagas_from_a_snapshot_cost_little_memory_and_no_scan() -> None:
    rows = Rows()
    for number in range(0, 100_000, 500):
        rows[number] = None
    assert sum(map(getsizeof, rows._chunks.values())) < 300 * len(rows)
    rows[99_500] = b"over"
    rows._chunks |= dict.fromkeys(range(90))  # reading one of these would raise
    assert list(rows.ended()) == [(99_500, b"over")]
