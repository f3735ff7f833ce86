"""Values and errors of pandas and NumPy either keep their meaning, or are reported."""

import sqlite3
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import pytest
from sqlalchemy import text

from outlast import Operations
from outlast.coordinator.protocol.messages import Refused
from outlast.coordinator.reading.json_text import json_of
from outlast.participants.calls.running import recorded_alarms
from outlast.participants.events.event import published
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import run_as
from tests.support.sqlite_bench import bench as sqlite_bench

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench", "sqlite_bench"]

np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")

SET = "UPDATE account SET balance = :balance WHERE name = 'ann'"
SCALE = "UPDATE account SET balance = balance * $1 WHERE name = 'ann'"


@pytest.fixture(params=["postgres", "mariadb", "sqlite"])
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


async def prepare(bench, work):
    """Runs a plain function as a branch of a two-phase commit, and returns the gid and the vote."""
    operations = Operations()
    operations.operation("work")(work)
    await bench.restart(operations)
    gid = bench.gid()
    return gid, await bench.prepare(gid, op="work")


def inserting(name, **options):
    def work(branch):
        with branch.session() as session:
            frame = pd.DataFrame({"name": [name], "balance": [7]})
            frame.to_sql("account", session.connection(), if_exists="append", index=False, **options)

    return work


async def test_to_sql_is_part_of_the_branch(bench):
    aborted, _ = await prepare(bench, inserting("zoe"))
    await bench.abort(aborted)
    committed, _ = await prepare(bench, inserting("zoe"))
    await bench.commit(committed)
    assert await bench.balance("zoe") == 7


async def test_a_duplicate_key_in_to_sql_is_not_retried(bench):
    _, vote = await prepare(bench, inserting("ann"))
    assert (vote.reason.partition(":")[0], vote.retryable) == ("constraint", False)


async def test_the_psycopg_recipe_for_copy_names_the_alternative(postgres_bench, caplog):
    def copy(_table, connection, _columns, _rows):
        with connection.connection.cursor() as cursor:
            cursor.copy_expert("COPY account FROM STDIN", None)

    _, vote = await prepare(postgres_bench, inserting("zoe", method=copy))
    assert vote.reason == "operation_failed"
    assert "use branch.connection.copy_records_to_table()" in caplog.text


@pytest.mark.parametrize(
    "rows",
    [[(np.float32(0.5),)], np.array([[0.5]]), pd.DataFrame({"rate": [0.5]}).to_records(index=False)],
    ids=["float32", "array", "records"],
)
async def test_a_numpy_factor_is_not_truncated(postgres_bench, caplog, rows):
    _, vote = await prepare(postgres_bench, lambda branch: branch.executemany(SCALE, rows))
    assert isinstance(vote, Refused)
    assert "parameter $1 is a fraction" in caplog.text


async def test_whole_numpy_numbers_are_accepted_as_factors(postgres_bench):
    before = await postgres_bench.balance("ann")
    gid, _ = await prepare(postgres_bench, lambda branch: branch.executemany(SCALE, np.array([[2.0], [3.0]])))
    await postgres_bench.commit(gid)
    assert await postgres_bench.balance("ann") == before * 6


def set_in_a_session(branch):
    with branch.session() as session:
        session.execute(text(SET), {"balance": np.int64(19)})


@pytest.mark.parametrize(
    "work",
    [
        lambda branch: branch.execute(SET, (np.int64(19),)).close(),
        lambda branch: branch.execute(SET, {"balance": np.int64(19)}).close(),
        lambda branch: branch.execute(SET, np.array([19])).close(),
        set_in_a_session,
    ],
    ids=["tuple", "dict", "array", "session"],
)
async def test_a_numpy_integer_on_sqlite_needs_an_adapter(sqlite_bench, monkeypatch, work):
    with recorded_alarms() as alarms:
        assert await run_as(sqlite_bench, "operation", work) is None
    assert ["passed a numpy.int64 as a parameter" in alarm for alarm in alarms] == [True]

    monkeypatch.setitem(sqlite3.adapters, (np.int64, sqlite3.PrepareProtocol), int)
    with recorded_alarms() as alarms:
        assert await run_as(sqlite_bench, "operation", work) is None
    assert (alarms, await sqlite_bench.balance("ann")) == ([], 19)


async def test_floats_and_arrays_raise_no_alarm_on_sqlite(sqlite_bench):
    def work(branch):
        assert branch.one("SELECT ?, length(?)", (np.float64(0.5), np.zeros(2))) == (0.5, 16)

    with recorded_alarms() as alarms:
        assert await run_as(sqlite_bench, "operation", work) is None
    assert alarms == []


@pytest.mark.parametrize(
    "value",
    [
        pd.Series([10, 20, 30], index=["ann", "bob", "ann"]),
        pd.concat([pd.DataFrame({"id": [1]}), pd.DataFrame({"id": [2]})]),
        pd.DataFrame([[1, 2]], columns=["amount", "amount"]),
    ],
    ids=["series", "concat", "columns"],
)
def test_duplicate_labels_are_rejected(value):
    with pytest.raises(ValueError, match=r"has duplicate index or column labels.*, at rows"):
        json_of({"rows": value})


def test_unique_labels_become_keys():
    assert json_of(pd.DataFrame({"id": [1, 2]})) == b'{"id":{"0":1,"1":2}}'


def test_a_numpy_integer_is_a_key_but_not_data():
    assert published("paid", np.int64(7), {}, 0).key == "7"
    with pytest.raises(
        TypeError, match=r"numpy.int64 is not JSON serializable \(convert it with .tolist\(\)\), at cents"
    ):
        published("paid", 7, {"cents": np.int64(7)}, 0)


def test_a_typed_call_names_what_is_wrong_with_a_value():
    @dataclass
    class Sale:
        at: datetime
        amount: Decimal

    @Operations("ledger").operation
    def record(branch, sale: Sale):
        raise AssertionError("the call is never sent")

    with pytest.raises(ValueError, match="would lose its nanoseconds"):
        record.call(sale=Sale(pd.Timestamp("2026-01-31 12:00:00.000000001"), Decimal(1)))
    with pytest.raises(ValueError, match="not a finite number"):
        record.call(sale=Sale(pd.Timestamp("2026-01-31 12:00:00"), Decimal("NaN")))
