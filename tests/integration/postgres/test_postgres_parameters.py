"""A parameter that asyncpg would change is either stored unchanged or reported, also right after a migration."""

import os
import time
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import uuid4

import pytest
from sqlalchemy import text

from outlast.coordinator.protocol.messages import Prepared
from outlast.participants.operations import Operations
from tests.support.postgres_bench import bench
from tests.support.roles import run_as

pytest_plugins = ["tests.support.postgres"]

__all__ = ["bench"]

NOON = datetime(2026, 5, 5, 12)  # noqa: DTZ001  # the lack of a time zone is under test


async def in_session(branch, statement, value):
    async with branch.session() as session:
        await session.execute(text(statement.replace("$1", ":value")), {"value": value})


WAYS_TO_RUN = {
    "execute": lambda branch, statement, value: branch.execute(statement, value),
    "executemany": lambda branch, statement, value: branch.executemany(statement, [(None,), (value,)]),
    "session": in_session,
}


async def column_writer(bench, column_type, *, way="execute", expression="$1", first="SELECT 1"):
    """Returns a function that commits a value to a new column in an operation, and returns what is stored."""
    operations, values = Operations(), []
    statement = f"UPDATE sample SET value = {expression} -- {uuid4()}"  # each statement is reported only once

    @operations.operation
    async def store(branch) -> None:
        await branch.execute(first)
        await WAYS_TO_RUN[way](branch, statement, values.pop())

    await bench.other.execute(f"DROP TABLE IF EXISTS sample; CREATE TABLE sample AS SELECT NULL::{column_type} value")
    await bench.restart(operations)

    async def write(value):
        values.append(value)
        gid = bench.gid()
        assert isinstance(await bench.prepare(gid, op="store"), Prepared)
        await bench.commit(gid)
        return await (await bench.other.prepare("SELECT value FROM sample")).fetchval()

    return write


@pytest.fixture
def process_in_utc_plus_one():
    before = os.environ.get("TZ")
    os.environ["TZ"] = "CET-1"
    time.tzset()
    yield
    if before is None:
        del os.environ["TZ"]
    else:
        os.environ["TZ"] = before
    time.tzset()


@pytest.mark.parametrize("way", WAYS_TO_RUN)
@pytest.mark.parametrize(
    ("old_type", "new_type", "value"),
    [
        ("real", "numeric(12, 2)", Decimal("123456.78")),
        ("real", "bigint", 123_456_789),
        ("real", "double precision", 0.1),
        ("double precision", "numeric", Decimal("1234567890.123456789")),
        ("double precision", "bigint", 2**53 + 1),
        ("time", "timetz", datetime.fromisoformat("2026-05-05T12:00+05:00").timetz()),
        ("date", "timestamp", NOON),
        ("date", "timestamptz", NOON.replace(tzinfo=UTC)),
        ("date", "timestamptz", datetime.fromisoformat("2026-05-05T00:00+05:00")),
    ],
)
async def test_a_value_is_stored_whole_after_a_migration(bench, caplog, way, old_type, new_type, value):
    write = await column_writer(bench, old_type, way=way)
    await write(None)
    await bench.sql(f"ALTER TABLE sample ALTER value TYPE {new_type}")
    assert await write(value) == value
    assert "parameter $1" not in caplog.text


@pytest.mark.usefixtures("process_in_utc_plus_one")
@pytest.mark.parametrize(
    ("column_type", "expression", "zone", "value", "stored", "warning"),
    [
        ("date", "$1", "UTC", NOON, NOON.date(), "drops the time of day"),
        ("date", "$1::date", "UTC", NOON, NOON.date(), None),
        ("date", "($1)::date", "UTC", NOON, NOON.date(), None),
        ("numeric", "$1::numeric", "UTC", 19.99, Decimal(f"{19.99:.50f}"), "Pass a Decimal"),
        ("date", "$1", "UTC", NOON.replace(hour=0), NOON.date(), None),
        ("date", "$1", "UTC", NOON.date(), NOON.date(), None),
        ("numeric", "$1", "UTC", 19.99, Decimal(f"{19.99:.50f}"), "Pass a Decimal"),
        ("numeric", "CAST($1 AS numeric(6, 2))", "UTC", 19.99, Decimal("19.99"), None),
        ("numeric", "$1", "UTC", 19.5, Decimal("19.5"), None),
        ("numeric", "$1", "UTC", float("inf"), Decimal("inf"), None),
        ("real", "$1", "UTC", Decimal("0.5"), 0.5, None),
        ("timestamptz", "$1", "UTC", NOON, NOON.replace(hour=11, tzinfo=UTC), "has no time zone"),
        ("timestamptz", "$1::timestamptz", "UTC", NOON, NOON.replace(hour=11, tzinfo=UTC), "has no time zone"),
        ("timestamptz", "$1", "UTC", date(2026, 5, 6), NOON.replace(hour=23, tzinfo=UTC), "has no time zone"),
        ("timestamptz", "$1", "Africa/Lagos", NOON, NOON.replace(hour=11, tzinfo=UTC), None),
        ("timestamptz", "$1", "<+01>-01", NOON, NOON.replace(hour=11, tzinfo=UTC), None),
        ("timestamptz", "$1", "UTC", NOON.replace(tzinfo=UTC), NOON.replace(tzinfo=UTC), None),
        ("timestamptz", "$1", "UTC", datetime.max, datetime.max, None),  # noqa: DTZ901  # asyncpg's infinity
    ],
)
async def test_a_changed_value_is_reported_once(bench, caplog, column_type, expression, zone, value, stored, warning):
    write = await column_writer(bench, column_type, expression=expression, first=f"SET LOCAL TimeZone = '{zone}'")
    assert [await write(value), await write(value)] == [stored, stored]
    reports = [message for message in caplog.messages if "parameter $1" in message]
    assert [warning in report for report in reports] == ([True] if warning else [])


async def commit_operation(bench, function):
    operations = Operations()
    operations.operation("work")(function)
    await bench.restart(operations)

    async def run():
        gid = bench.gid()
        assert isinstance(await bench.prepare(gid, op="work"), Prepared)
        await bench.commit(gid)

    await run()
    return run


async def test_a_session_replaces_its_own_outdated_statement(bench):
    """The second table's statement empties the connection's cache, but the session still holds the first table's."""

    async def work(branch) -> None:
        async with branch.session() as session:
            for table, amount in (("sample", 0), ("other", Decimal("123456.78")), ("sample", Decimal("123456.78"))):
                await session.execute(text(f"UPDATE {table} SET value = :amount"), {"amount": amount})

    for table in ("sample", "other"):
        await bench.other.execute(f"DROP TABLE IF EXISTS {table}; CREATE TABLE {table} AS SELECT 0::real value")
    run_again = await commit_operation(bench, work)
    await bench.other.execute("ALTER TABLE sample ALTER value TYPE numeric; ALTER TABLE other ALTER value TYPE numeric")
    await run_again()
    assert await (await bench.other.prepare("SELECT value FROM sample")).fetchval() == Decimal("123456.78")


async def test_checking_a_statement_does_not_accumulate_prepared_statements(bench):
    counts = []

    async def work(branch) -> None:
        await branch.execute("UPDATE account SET balance = $1::real WHERE name = 'ann'", 1.0)
        counts.append(await branch.fetchval("SELECT count(*) FROM pg_prepared_statements WHERE statement ~ '::real W'"))

    run_again = await commit_operation(bench, work)
    for _ in range(5):
        await run_again()
    # asyncpg closes a discarded statement when it prepares the next one, which happens sooner in the first run.
    assert len(set(counts[1:])) == 1


async def test_a_statement_with_many_parameters_causes_one_warning(bench, caplog):
    rows = ", ".join(f"(${number})" for number in range(1, 2001))

    async def work(branch) -> None:
        await branch.execute(f"INSERT INTO sample VALUES {rows}", *[19.99] * 2000)

    await bench.other.execute("DROP TABLE IF EXISTS sample; CREATE TABLE sample(value numeric(6, 2))")
    await commit_operation(bench, work)
    assert caplog.text.count("Pass a Decimal") == 1


@pytest.mark.parametrize("old_type", ["integer", "real"])
async def test_an_operation_can_change_the_type_between_two_runs_of_a_statement(bench, old_type):
    async def work(branch) -> None:
        await branch.execute("UPDATE sample SET value = $1", Decimal("123456.78"))
        await branch.execute("ALTER TABLE sample ALTER value TYPE numeric")
        await branch.execute("UPDATE sample SET value = $1", Decimal("123456.78"))

    await bench.other.execute(f"DROP TABLE IF EXISTS sample; CREATE TABLE sample AS SELECT 0::{old_type} value")
    await commit_operation(bench, work)
    assert await (await bench.other.prepare("SELECT value FROM sample")).fetchval() == Decimal("123456.78")


async def test_a_session_repeats_a_statement_after_the_driver_has_forgotten_its_types(bench):
    """A query that returns a record empties asyncpg's cache of types, which describes domains and arrays."""
    mark = text("UPDATE sample SET stage = :stage, value = :value")
    mark_and_return = text(f"{mark.text} RETURNING ROW(1, 2)")

    async def work(branch) -> None:
        async with branch.session() as session:
            for number, statement in enumerate([mark, mark_and_return, mark, mark_and_return]):
                await session.execute(statement, {"stage": "paid", "value": Decimal(number)})

    await bench.other.execute(
        "DROP TABLE IF EXISTS sample; DROP DOMAIN IF EXISTS stage; CREATE DOMAIN stage AS text;"
        "CREATE TABLE sample AS SELECT 'new'::stage stage, 0::numeric value"
    )
    await commit_operation(bench, work)
    assert await (await bench.other.prepare("SELECT value FROM sample WHERE stage = 'paid'")).fetchval() == 3


async def test_checking_a_statement_leaves_the_unnamed_statement_alone(bench):
    async def work(branch) -> None:
        set_a = await branch.connection.prepare("UPDATE sample SET a = $1", name="")
        await branch.execute("UPDATE sample SET b = $1", 0.5)
        await set_a.fetch(2.0)

    await bench.other.execute("DROP TABLE IF EXISTS sample; CREATE TABLE sample AS SELECT 0::real a, 0::real b")
    await commit_operation(bench, work)
    assert tuple(await (await bench.other.prepare("SELECT * FROM sample")).fetchrow()) == (2.0, 0.5)


@pytest.mark.parametrize("way", WAYS_TO_RUN)
@pytest.mark.parametrize(
    ("value", "stored", "is_alarm"),
    [
        (19.99 * 100, 1998, True),
        (-0.29 * 100, -28, True),
        (0.07 * 100, 7, False),
        (7.9, 7, False),
        (1_800_000_000.9999998, 1_800_000_000, False),
    ],
)
async def test_a_cent_that_is_lost_to_a_rounding_error_raises_an_alarm(bench, caplog, way, value, stored, is_alarm):
    write = await column_writer(bench, "bigint", way=way)
    assert await write(value) == stored
    assert ("off by one" in caplog.text) is is_alarm


async def test_a_cent_that_a_plain_function_loses_raises_an_alarm(bench, caplog):
    def work(branch):
        assert branch.fetchval(f"SELECT $1::bigint -- {uuid4()}", 19.99 * 100) == 1998

    assert await run_as(bench, "operation", work) is None
    assert "off by one" in caplog.text


@pytest.mark.parametrize("in_a_session", [False, True])
@pytest.mark.parametrize(
    ("statement", "value", "advice"),
    [
        ("SELECT current_date = $1", "2026-05-05", "Convert the value"),
        ("SELECT lower($1)", 5, "Convert the value"),
        ("SELECT localtimestamp = $1", NOON.replace(tzinfo=UTC), "Convert the value"),
        ("SELECT $1 IS NULL OR current_date = $1", NOON.date(), "Add a cast"),
        ("SELECT $1 IS NULL", NOON.date(), "Add a cast"),
        ("SELECT 1 / $1", 0, None),
    ],
)
async def test_the_log_explains_a_parameter_that_asyncpg_rejects(bench, caplog, in_a_session, statement, value, advice):
    operations = Operations()

    @operations.operation
    def work(branch) -> None:
        if in_a_session:
            with branch.session() as session:
                session.execute(text(statement.replace("$1", ":value")), {"value": value})
        else:
            branch.execute(statement, value)

    await bench.restart(operations)
    assert (await bench.prepare(bench.gid(), op="work")).reason == "operation_failed"
    if advice is None:
        assert "Unlike psycopg" not in caplog.text
    else:
        assert advice in caplog.text
