"""Code that was written for a synchronous session on psycopg gives the same result in `branch.session()`."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest
from sqlalchemy import ARRAY, REAL, Numeric, create_engine, delete, insert, select, text, update
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.orm.exc import StaleDataError

from outlast.coordinator.protocol.messages import Prepared, ReadOnly
from outlast.participants.operations import Operations
from tests.support.postgres_bench import bench

pytest_plugins = ["tests.support.postgres"]

__all__ = ["bench"]


class Base(DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "parity_seat"
    id: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[str | None]
    price = mapped_column(Numeric(10, 2))
    fees = mapped_column(ARRAY(Numeric(10, 2)))
    sold_at: Mapped[datetime | None]
    valid_until: Mapped[date | None]
    rate = mapped_column(REAL)


def seats(session, count=3):
    rows = [Seat(id=number) for number in range(count)]
    session.add_all(rows)
    session.flush()
    return rows


def prices(session):
    return [str(price) for price in session.scalars(select(Seat.price).order_by(Seat.id))]


def flush_of_several_rows(session):
    for seat in seats(session):
        seat.owner = "ann"
    return list(session.scalars(select(Seat.owner)))


def flush_after_one_row_has_vanished(session):
    rows = seats(session)
    session.execute(text("DELETE FROM parity_seat WHERE id = 1"))
    for seat in rows:
        seat.owner = "ann"
    session.flush()


def bulk_update_of_a_missing_row(session):
    seats(session)
    session.execute(update(Seat), [{"id": 1, "owner": "ann"}, {"id": 99, "owner": "ann"}])


def delete_of_several_rows(session):
    for seat in seats(session)[1:]:
        session.delete(seat)
    return list(session.scalars(select(Seat.id)))


def row_counts(session):
    seats(session)
    statement = text("/* a tracer's comment */ UPDATE parity_seat SET owner = 'ann' WHERE id >= :id")
    several = session.execute(statement, [{"id": 0}, {"id": 2}, {"id": 99}]).rowcount
    return [several, session.execute(delete(Seat)).rowcount]


def row_counts_of_one_cursor(session):
    seats(session)
    marker = "$1" if session.connection().dialect.driver == "asyncpg" else "%s"
    cursor = session.connection().connection.cursor()
    cursor.executemany(f"UPDATE parity_seat SET owner = 'ann' WHERE id = {marker}", [(0,), (1,)])
    several = cursor.rowcount
    cursor.execute("DELETE FROM parity_seat")
    return [several, cursor.rowcount]


def float_in_one_row(session):
    session.add(Seat(id=1, price=2.675))
    return prices(session)


def floats_in_several_rows(session):
    session.execute(insert(Seat), [{"id": 1, "price": 2.675}, {"id": 2, "price": 1.005}])
    inserted = prices(session)
    session.execute(update(Seat), [{"id": 1, "price": 1.005}, {"id": 2, "price": 2.675}])
    return inserted + prices(session)


def floats_in_an_array(session):
    session.add(Seat(id=1, fees=[2.675, 1.005]))
    return [str(fee) for fee in session.scalar(select(Seat.fees))]


def float_in_a_comparison(session):
    session.add(Seat(id=1, price=Decimal("19.99")))
    return session.scalar(text("SELECT count(*) FROM parity_seat WHERE price = :price"), {"price": 19.99})


def computed_float(session):
    session.add(Seat(id=1, price=4.35 * 0.7))
    return prices(session)


def factor_with_more_digits_than_the_column(session):
    session.add(Seat(id=1, price=1000))
    session.execute(update(Seat).values(price=Seat.price * Decimal("1.075")))
    return prices(session)


def comparison_with_more_digits_than_the_column(session):
    session.add(Seat(id=1, price=1000))
    return session.execute(delete(Seat).where(Seat.price == Decimal("1000.004"))).rowcount


def divisions(session):
    session.add(Seat(id=10))
    session.flush()
    by_integer = session.scalar(text("SELECT id / :n FROM parity_seat WHERE id = :id"), {"n": 4, "id": 10.0})
    by_float = session.scalar(text("SELECT id / CAST(:n AS numeric) FROM parity_seat"), {"n": 4.0})
    return [by_integer, float(by_float), float(session.scalar(select(Seat.id / 4.0)))]


def failed_batch(session):
    seats(session)
    with pytest.raises(DBAPIError):
        session.execute(text("UPDATE parity_seat SET id = :new WHERE id = 0"), [{"new": 7}, {"new": 2**40}])


def failed_batch_in_a_savepoint(session):
    savepoint = session.begin_nested()
    failed_batch(session)
    with pytest.raises(DBAPIError):
        session.scalar(select(Seat.id))
    savepoint.rollback()
    return list(session.scalars(select(Seat.id)))


def real_as_a_factor(session):
    session.add(Seat(id=1, rate=0.7))
    rates = session.scalar(text("SELECT ARRAY[[0.1, NULL], [3.4028235e38, 1234567.9]]::real[]"))
    return [int(100_000 * session.scalar(select(Seat.rate))), rates]


def round_numbers_as_text(session):
    row = session.execute(text("SELECT sum(100000::bigint), 'NaN'::numeric, NULL::numeric, 1.50, '{}'::json")).one()
    return [str(value) for value in row]


def moment_in_a_date_column(session):
    session.execute(text("SET LOCAL TimeZone TO 'UTC'"))
    session.add(Seat(id=1, valid_until=datetime.fromisoformat("2026-05-31T23:30-05:00")))
    return str(session.scalar(select(Seat.valid_until)))


def stored_dates(session):
    return list(session.scalars(text("SELECT concat(valid_until, '|', sold_at) FROM parity_seat ORDER BY id")))


def extreme_dates_in_one_statement_after_another(session):
    values = [(date(2026, 5, 5), None), (date.max, datetime.max), (None, datetime.min)]  # noqa: DTZ901
    for number, (day, moment) in enumerate(values):
        session.execute(insert(Seat).values(id=number, valid_until=day, sold_at=moment))
    return stored_dates(session)


def extreme_dates_in_several_rows(session):
    rows = [Seat(id=1, valid_until=date.max), Seat(id=2, valid_until=date.min)]
    session.add_all(rows)
    session.flush()
    inserted = stored_dates(session)
    rows[0].valid_until, rows[1].valid_until = date(2026, 5, 5), date.max
    session.flush()
    return inserted + stored_dates(session)


def extreme_date_in_a_comparison(session):
    session.execute(text("INSERT INTO parity_seat (id, owner, valid_until) VALUES (1, '$1', '9999-12-31')"))
    query = text("SELECT id FROM parity_seat WHERE owner = '$1' /* it's $1 */ AND valid_until = :day")
    return [
        session.scalar(query, {"day": date.max}),
        session.scalar(select(Seat.id).where(Seat.valid_until.in_([date.min, date.max]))),
    ]


def last_moment_with_a_time_zone(session):
    session.execute(text("SET LOCAL TimeZone TO 'America/Chicago'"))
    query = text("SELECT CAST(CAST(:at AS timestamptz) AS text)")
    return session.scalar(query, {"at": datetime.max.replace(tzinfo=UTC)})


def moment_in_the_session_zone(session):
    session.execute(text("SET LOCAL TIME ZONE 'America/New_York'"))
    return session.scalar(text("SELECT timestamptz '2026-05-05 00:00+00'")).isoformat()


def days_in_zones_with_a_numeric_offset(session):
    days = []
    for zone in ("-8", "'UTC+8'", "INTERVAL '+05:30'", "5"):
        session.execute(text(f"SET LOCAL TIME ZONE {zone}"))
        moments = (datetime(2026, 5, 5, 1, tzinfo=UTC), datetime(2026, 5, 5, 18, 45, tzinfo=UTC))
        days += [session.scalar(text("SELECT CAST(:at AS date)"), {"at": at}).day for at in moments]
    return days


def naive_moments_while_the_clocks_change(session):
    session.execute(text("SET LOCAL TimeZone TO 'Europe/Paris'"))
    query = text("SELECT CAST(CAST(:at AS timestamptz) AS text)")
    moments = map(datetime.fromisoformat, ["2026-10-25T02:30", "2026-03-29T02:30", "9999-12-31T23:59:59.999999"])
    return [session.scalar(query, {"at": at}) for at in (*moments, date(2026, 5, 5))]


def last_moment_in_a_date_column(session):
    session.execute(text("SET LOCAL TimeZone TO 'Europe/Paris'"))
    session.add(Seat(id=1, valid_until=datetime.max.replace(tzinfo=UTC)))
    return session.scalar(select(Seat.valid_until > date(9999, 1, 1)))


def merge(session):
    seats(session)
    statement = "MERGE INTO parity_seat USING (SELECT) AS source ON true WHEN MATCHED THEN UPDATE SET owner = 'ann'"
    return session.execute(text(statement)).rowcount


PROGRAMS = {
    moment_in_the_session_zone: "2026-05-04T20:00:00-04:00",
    days_in_zones_with_a_numeric_offset: [4, 5, 4, 5, 5, 6, 5, 5],
    naive_moments_while_the_clocks_change: [
        "2026-10-25 02:30:00+01",
        "2026-03-29 03:30:00+02",
        "9999-12-31 23:59:59.999999+01",
        "2026-05-05 00:00:00+02",
    ],
    last_moment_in_a_date_column: True,
    merge: 3,
    last_moment_with_a_time_zone: "9999-12-31 17:59:59.999999-06",
    real_as_a_factor: [70_000, [[0.1, None], [3.4028235e38, 1234567.9]]],
    round_numbers_as_text: ["100000", "NaN", "None", "1.50", "{}"],
    moment_in_a_date_column: "2026-06-01",
    extreme_dates_in_one_statement_after_another: [
        "2026-05-05|",
        "9999-12-31|9999-12-31 23:59:59.999999",
        "|0001-01-01 00:00:00",
    ],
    extreme_dates_in_several_rows: ["9999-12-31|", "0001-01-01|", "2026-05-05|", "9999-12-31|"],
    extreme_date_in_a_comparison: [1, 1],
    computed_float: ["3.05"],
    factor_with_more_digits_than_the_column: ["1075.00"],
    comparison_with_more_digits_than_the_column: 0,
    divisions: [2, 2.5, 2.5],
    failed_batch_in_a_savepoint: [],
    flush_of_several_rows: ["ann"] * 3,
    flush_after_one_row_has_vanished: "stale",
    bulk_update_of_a_missing_row: "stale",
    delete_of_several_rows: [0],
    row_counts: [4, 3],
    row_counts_of_one_cursor: [2, 3],
    float_in_one_row: ["2.68"],
    floats_in_several_rows: ["2.68", "1.01", "1.01", "2.68"],
    floats_in_an_array: ["2.68", "1.01"],
    float_in_a_comparison: 1,
}


@pytest.fixture
def engine(dsn):
    engine = create_engine(dsn.replace("postgresql:", "postgresql+psycopg:", 1))
    Base.metadata.create_all(engine)
    yield engine
    Base.metadata.drop_all(engine)
    engine.dispose()


def result_of(program, open_session):
    try:
        with open_session() as session:
            return program(session)
    except StaleDataError:
        return "stale"


async def answer_to(bench, program):
    operations = Operations()
    operations.operation("run")(lambda branch: result_of(program, branch.session))
    await bench.restart(operations)
    gid = bench.gid()
    answer = await bench.prepare(gid, op="run")
    await bench.abort(gid)
    return answer


@pytest.mark.parametrize("program", PROGRAMS)
async def test_the_result_is_the_same_as_with_psycopg(bench, engine, program, caplog):
    assert result_of(program, lambda: Session(engine)) == PROGRAMS[program]
    answer = await answer_to(bench, program)
    assert isinstance(answer, Prepared | ReadOnly)
    assert json.loads(answer.result) == PROGRAMS[program]
    assert "is a float" not in caplog.text


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("values", [{"sold_at": datetime(2026, 5, 5, tzinfo=UTC)}, {"owner": 5}])
async def test_values_that_only_psycopg_accepts_fail_the_operation(bench, values):
    answer = await answer_to(bench, lambda session: session.add(Seat(id=1, **values)))
    assert answer.reason == "operation_failed"


async def test_a_missing_value_is_explained_without_the_rest_of_its_row(bench, engine, caplog):
    caplog.set_level("INFO")
    statement = text("INSERT INTO parity_seat (owner, id) VALUES ('secret', NULL)")
    assert (await answer_to(bench, lambda session: session.execute(statement))).reason == "constraint: id"
    assert 'column "id" of relation "parity_seat" violates not-null constraint' in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.usefixtures("engine")
async def test_the_first_rows_of_a_failed_batch_never_commit(bench):
    assert (await answer_to(bench, failed_batch)).reason.startswith("failed_transaction")


@pytest.mark.parametrize("value", [4.0, Decimal(4)])
@pytest.mark.parametrize("expression", ["10 / :n", ":n / 10", "10 * :n / 3"])
async def test_a_float_never_causes_an_integer_division(bench, caplog, expression, value):
    answer = await answer_to(bench, lambda session: session.scalar(text(f"SELECT {expression}"), {"n": value}))
    assert answer.reason == "operation_failed"
    assert "could drop its remainder" in caplog.text


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("count", [1, 2])
async def test_a_float_is_rounded_correctly_after_a_migration_to_numeric(bench, count):
    operations = Operations()

    @operations.operation
    def set_price(branch, price: float) -> None:
        with branch.session() as session:
            session.execute(text("UPDATE parity_seat SET price = :price"), [{"price": price}] * count)

    await bench.sql("ALTER TABLE parity_seat ALTER price TYPE integer")
    await bench.sql("INSERT INTO parity_seat (id) VALUES (1)")
    await bench.restart(operations)
    for price, stored in ((3, 3), (2.675, Decimal("2.68"))):
        gid = bench.gid()
        assert isinstance(await bench.prepare(gid, op="set_price", price=price), Prepared)
        await bench.commit(gid)
        assert (await bench.sql("SELECT price FROM parity_seat"))[0][0] == stored
        await bench.sql("ALTER TABLE parity_seat ALTER price TYPE numeric(10, 2)")
