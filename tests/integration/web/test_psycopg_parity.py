"""Code that was written for a synchronous session on psycopg gives the same result in `branch.session()`."""

import json
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from sqlalchemy import ARRAY, Numeric, create_engine, delete, insert, select, text, update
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


PROGRAMS = {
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
