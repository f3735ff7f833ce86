"""Operations that use SQLAlchemy sessions have the same guarantees as other operations, on both databases."""

import asyncio
import json
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import JSON, Engine, event, select, text, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column, sessionmaker

from outlast.coordinator.protocol.messages import Acked, Prepared, ReadOnly
from outlast.participants.operations import Operations, Refuse
from outlast.participants.sqlalchemy import operations as engines
from outlast.testing import rehearse
from tests.support import step_contract
from tests.support.accounts import Account, Base
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.mariadb_bench import mysql_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.prepared_contract import Bench, acked, prepared

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "mysql_bench", "postgres_bench"]

operations = Operations()

NAMES = ("ann", "bob", "cy")
BADLY = 13
"""What an undo gives back wrongly: it forgets what others have done meanwhile."""


class Note(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)
    data: Mapped[dict[str, Any]] = mapped_column(JSON)


@operations.operation("pay")
async def pay(branch: Any, account: str, amount: int) -> dict[str, int]:
    async with branch.session() as session:
        paying = await session.get_one(Account, account)
        if paying.balance < amount:
            raise Refuse("poor")
        paying.balance -= amount
    return {"left": paying.balance}


@operations.undo("pay")
async def refund(branch: Any, done: dict[str, int], account: str, amount: int) -> None:
    async with branch.session() as session:
        paid = await session.get_one(Account, account)
        paid.balance = done["left"] + amount if amount == BADLY else paid.balance + amount


@operations.operation("look")
async def look(branch: Any, account: str) -> int | None:
    async with branch.session() as session:
        return await session.scalar(select(Account.balance).where(Account.name == account))


@operations.operation("open")
async def open_account(branch: Any, account: str, calmly: bool = False) -> None:
    """Takes 1 from ann, then opens an account. calmly: whether or not it is there."""
    async with branch.session() as session:
        (await session.get_one(Account, "ann")).balance -= 1
    try:
        async with branch.session() as session:
            session.add(Account(name=account, balance=0))
    except IntegrityError:
        if not calmly:
            raise


@operations.operation("think twice")
async def think_twice(branch: Any) -> None:
    async with branch.session() as session:
        (await session.get_one(Account, "ann")).balance -= 1
        await session.flush()
        await session.rollback()


@operations.operation("roll back")
async def roll_back(branch: Any, sql: str) -> None:
    async with branch.session() as session:
        await session.execute(text(sql))
        await session.rollback()


@operations.operation("publish twice")
async def publish_twice(branch: Any, writes: bool) -> None:
    """Rolls back an event, and perhaps a statement, before the session itself has done anything."""
    async with branch.session(AsyncSession) as session:
        branch.publish("account.changed", "ann", {"attempt": 1})
        if writes:
            await branch.execute("UPDATE account SET balance = 0")
        await session.rollback()
        async with session.begin_nested():
            branch.publish("account.changed", "ann", {"attempt": 2})
            (await session.get_one(Account, "ann")).balance -= 1


@operations.operation("note")
async def note(branch: Any) -> list[Any]:
    """Keys from the database, JSON, percent signs, many rows at once, and one that has its new value already."""
    async with branch.session() as session:
        session.add_all(notes := [Note(data={"n": None}), Note(data={"%s": "ü"})])
        await session.flush()
        assert await session.scalar(select(Note.id).where(Note.id == notes[1].id, text("'5%' LIKE '5%'")))
        await session.execute(update(Note), [{"id": each.id, "data": {"n": [each.id]}} for each in notes])
        (await session.get_one(Account, "ann")).balance -= 1
        await branch.execute("UPDATE account SET balance = balance - 1 WHERE name = 'ann'")
        await session.flush()
        found = await session.scalars(select(Note).order_by(Note.id).execution_options(populate_existing=True))
        return [each.data for each in found]


@operations.operation("mistake")
async def mistake(branch: Any, amount: int = 0) -> None:
    async with branch.session() as session:
        if amount:
            await session.execute(update(Account).values(balance=amount))
        await session.execute(text("SELECT no_such_column"))


@operations.operation("lock")
async def lock(branch: Any) -> None:
    """Leaves a lock in the session of the database, which the next operation must not meet."""
    async with branch.session() as session:
        mariadb = session.get_bind().dialect.name != "postgresql"
        await session.execute(text("SELECT GET_LOCK('it', 0)" if mariadb else "SELECT pg_advisory_lock(1)"))


@operations.operation("isolate")
async def isolate(branch: Any, level: str, first: str = "") -> None:
    if first:
        await branch.execute(first)
    async with branch.session() as session:
        await session.connection(execution_options={"isolation_level": level})
        (await session.get_one(Account, "ann")).balance -= 1


@operations.undo("isolate")
async def undo_isolate(branch: Any, done: None, level: str, first: str = "") -> None:
    await branch.execute("UPDATE account SET balance = balance + 1 WHERE name = 'ann'")


@pytest.fixture(params=["postgres", "mariadb", "mysql"])
def database(request: pytest.FixtureRequest) -> Bench:
    return request.getfixturevalue(f"{request.param}_bench")


@pytest.fixture
async def bench(database: Bench) -> Bench:
    await database.restart(operations)
    return database


async def test_concurrent_branches_work_from_the_first_request(bench: Bench) -> None:
    engines._engine.cache_clear()
    gids = [bench.gid() for _ in range(3)]
    paid = (bench.prepare(gid, op="pay", account=name, amount=10) for gid, name in zip(gids, NAMES, strict=True))
    assert await asyncio.gather(*paid) == [prepared(gid) for gid in gids]
    assert await bench.balance("ann") == 100
    assert type(await bench.commit(gids[0])) is type(await bench.commit(gids[1])) is Acked
    await bench.abort(gids[2])
    assert [await bench.balance(name) for name in NAMES] == [90, 90, 100]


async def test_a_read_only_operation_votes_read_only(bench: Bench) -> None:
    await bench.prepare(bench.gid(), op="look", account="ann")  # the first one may not know
    vote = await bench.prepare(gid := bench.gid(), op="look", account="ann")
    assert vote == ReadOnly(gid=gid, branch="b", result=b"100")


async def test_refusals_are_those_of_the_database(bench: Bench) -> None:
    vote = await bench.prepare(bench.gid(), op="pay", account="ann", amount=1000)
    assert (vote.reason, vote.retryable) == ("poor", False)
    vote = await bench.prepare(bench.gid(), op="open", account="bob")
    assert vote.reason.startswith("constraint: ")
    async with bench.stranger_pays("ann"):
        vote = await bench.prepare(bench.gid(), op="pay", account="ann", amount=10)
        assert vote.reason.startswith("locked")
        assert vote.retryable
    assert await bench.balance("ann") == 100


@pytest.mark.parametrize("body", [{"op": "open", "account": "bob", "calmly": True}, {"op": "think twice"}])
async def test_after_a_rollback_the_operation_continues_or_is_refused(bench: Bench, body: dict[str, Any]) -> None:
    vote = await bench.prepare(gid := bench.gid(), **body)
    if bench.keeps_connections:  # MariaDB and MySQL
        assert vote.reason.startswith("constraint: " if "account" in body else "not_allowed: a session was rolled back")
        return
    assert isinstance(vote, Prepared)
    await bench.commit(gid)
    assert await bench.balance("ann") == 100 - ("account" in body)


async def test_a_rollback_covers_writes_that_begin_with_a_common_table_expression(bench: Bench) -> None:
    chosen = "WITH chosen AS (SELECT 'ann' AS name)"
    query = f"{chosen} SELECT name FROM chosen WHERE name <> 'update'"
    vote = await bench.prepare(gid := bench.gid(), op="roll back", sql=query)
    assert isinstance(vote, Prepared | ReadOnly)
    await bench.abort(gid)
    for write in ("UPDATE account SET balance = 0", "DELETE FROM account"):
        sql = f"{chosen} {write} WHERE name IN (SELECT name FROM chosen)"
        # MariaDB rejects this syntax, MySQL refuses the rollback, and PostgreSQL undoes the write.
        if isinstance(await bench.prepare(gid := bench.gid(), op="roll back", sql=sql), Prepared):
            await bench.commit(gid)
        assert await bench.balance("ann") == 100


@pytest.mark.parametrize("writes", [False, True])
async def test_a_rollback_covers_events_and_direct_statements(bench: Bench, writes: bool) -> None:
    vote = await bench.prepare(gid := bench.gid(), op="publish twice", writes=writes)
    if writes and bench.keeps_connections:  # MariaDB and MySQL
        assert vote.reason.startswith("not_allowed: a session was rolled back")
        return
    await bench.commit(gid)
    assert [json.loads(data) for (data,) in await bench.sql("SELECT data FROM outlast_outbox")] == [{"attempt": 2}]
    assert [await bench.balance(name) for name in NAMES] == [99, 100, 100]


@pytest.mark.parametrize(
    ("level", "message"),
    [("SERIALIZABLE", "from READ COMMITTED to SERIALIZABLE"), ("AUTOCOMMIT", "cannot use AUTOCOMMIT")],
)
async def test_an_isolation_level_that_the_branch_lacks_fails_the_operation(bench, caplog, level, message):
    vote = await bench.prepare(bench.gid(), op="isolate", level=level)
    assert vote.reason == "operation_failed"
    assert message in caplog.text
    assert await bench.balance("ann") == 100


async def test_an_isolation_level_that_the_branch_provides_is_accepted(bench):
    bodies = [{"level": "read_committed"}]
    if not bench.keeps_connections:  # PostgreSQL
        first = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"
        bodies += [{"level": level, "first": first} for level in ("SERIALIZABLE", "REPEATABLE READ")]
    for body in bodies:
        vote = await bench.prepare(gid := bench.gid(), op="isolate", **body)
        assert isinstance(vote, Prepared)
        await bench.commit(gid)
        await asyncio.to_thread(rehearse, bench.dsn, operations, {"op": "isolate", **body})
    assert await bench.balance("ann") == 100 - len(bodies)


async def test_a_session_handles_generated_keys_json_bulk_updates_and_rows_changed_outside_it(bench: Bench) -> None:
    number = "int AUTO_INCREMENT" if bench.keeps_connections else "int GENERATED ALWAYS AS IDENTITY"
    await bench.sql(f"CREATE TABLE note(id {number} PRIMARY KEY, data json)")
    vote = await bench.prepare(gid := bench.gid(), op="note")
    assert vote == prepared(gid, b'[{"n":[1]},{"n":[2]}]')
    await bench.commit(gid)


async def test_an_error_is_logged_with_its_location(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    vote = await bench.prepare(bench.gid(), op="mistake")
    assert vote.reason == "operation_failed"
    assert "in mistake" in caplog.text
    assert "[SQL: SELECT no_such_column]" in caplog.text
    vote = await bench.prepare(bench.gid(), op="mistake", amount=1 << 40)
    assert vote.reason.startswith("constraint: ")


async def test_a_compensation_can_use_a_session_and_be_rehearsed(bench: Bench) -> None:
    await step_contract.do(bench, gid := bench.gid(), op="pay", account="ann", amount=10)
    assert await bench.balance("ann") == 90
    assert await step_contract.undo(bench, gid) == acked(gid)
    assert await bench.balance("ann") == 100
    await asyncio.to_thread(rehearse, bench.dsn, operations, {"op": "pay", "account": "ann", "amount": 10})
    with pytest.raises(AssertionError, match="account: balance"):
        await asyncio.to_thread(rehearse, bench.dsn, operations, {"op": "pay", "account": "ann", "amount": BADLY})


async def test_advisory_locks_do_not_outlive_their_operation(bench: Bench) -> None:
    await bench.change(work_connections=1)
    await bench.restart(operations)
    await bench.prepare(bench.gid(), op="lock")
    if bench.keeps_connections:
        assert (await bench.sql("SELECT IS_FREE_LOCK('it')"))[0][0] == 1
    else:
        assert (await bench.sql("SELECT pg_try_advisory_lock(1)"))[0][0] is True


async def test_sqlalchemy_looks_at_the_server_once(bench: Bench) -> None:
    await bench.prepare(bench.gid(), op="look", account="ann")
    seen = []

    def note(*call):
        seen.append(call[2])

    misses = engines._engine.cache_info().misses
    event.listen(Engine, "before_cursor_execute", note)
    try:
        await bench.prepare(bench.gid(), op="look", account="ann")
    finally:
        event.remove(Engine, "before_cursor_execute", note)
    assert (len(seen), engines._engine.cache_info().misses) == (1, misses)


async def test_an_object_added_again_is_refused_only_if_its_row_is_missing(database: Bench) -> None:
    cached = Account(name="cached", balance=7)
    adding = Operations()

    @adding.operation("add")
    async def add(branch: Any, merge: bool = False) -> None:
        async with branch.session() as session:
            if merge:
                await session.merge(cached)
            else:
                session.add(cached)

    await database.restart(adding)
    gid = database.gid()
    assert isinstance(await database.prepare(gid, op="add"), Prepared)
    await database.abort(gid)
    assert (await database.prepare(database.gid(), op="add")).reason.startswith("not_stored: ")

    gid = database.gid()
    assert isinstance(await database.prepare(gid, op="add", merge=True), Prepared)
    await database.commit(gid)
    assert await database.balance("cached") == 7
    assert isinstance(await database.prepare(database.gid(), op="add"), ReadOnly)


async def test_a_commit_in_a_plain_function_expires_objects_as_usual(database: Bench) -> None:
    charging = Operations()

    @charging.operation("charge")
    def charge(branch: Any) -> int:
        with branch.session() as session:
            ann = session.get(Account, "ann")
            session.execute(text("UPDATE account SET balance = balance - 10 WHERE name = 'ann'"))
            session.commit()
            ann.balance -= 1
        return ann.balance

    await database.restart(charging)
    gid = database.gid()
    assert (await database.prepare(gid, op="charge")).result == b"89"
    await database.commit(gid)
    assert await database.balance("ann") == 89


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(("rate", "balance"), [(":rate", 100), ("CAST(:rate AS numeric)", 50)])
async def test_a_plain_function_never_truncates_a_fraction(postgres_bench, caplog, count, rate, balance):
    discounting = Operations()

    @discounting.operation("discount")
    def discount(branch: Any) -> None:
        with branch.session() as session:
            statement = text(f"UPDATE account SET balance = balance * {rate} WHERE name = :name")
            session.execute(statement, [{"rate": 0.5, "name": name} for name in NAMES[:count]])

    await postgres_bench.restart(discounting)
    gid = postgres_bench.gid()
    if isinstance(await postgres_bench.prepare(gid, op="discount"), Prepared):
        await postgres_bench.commit(gid)
    assert await postgres_bench.balance("ann") == balance
    assert ("would truncate it" in caplog.text) is (balance == 100)


async def in_session(branch, statement, value):
    async with branch.session() as session:
        await session.execute(text(statement.replace("$1", ":value")), {"value": value})


WAYS_TO_RUN = {
    "execute": lambda branch, statement, value: branch.execute(statement, value),
    "executemany": lambda branch, statement, value: branch.executemany(statement, iter([(1,), (value,)])),
    "fetch": lambda branch, statement, value: branch.fetch(statement, value),
    "fetchval": lambda branch, statement, value: branch.fetchval(statement, value),
    "session": in_session,
}


@pytest.mark.parametrize("way", WAYS_TO_RUN)
async def test_a_truncated_factor_is_an_error_and_another_truncation_is_a_warning(postgres_bench, caplog, way):
    setting = Operations()

    @setting.operation("set")
    async def set_balance(branch: Any, to: str, value: float) -> None:
        await WAYS_TO_RUN[way](branch, f"UPDATE account SET balance = {to} WHERE name = 'ann' -- {way}", value)

    await postgres_bench.restart(setting)
    for to, value, balance, logged in [
        ("balance * $1", 0.5, 100, ["would truncate it"]),
        ("$1*balance", 1.5, 100, ["would truncate it"]),
        ("balance / (1 + $1)", 0.25, 100, ["would truncate it"]),
        ("balance * (1 - coalesce($1, 0))", 0.25, 100, ["would truncate it"]),
        ("balance * $1", 2.0, 200, []),
        ("balance * CAST($1 AS numeric)", 0.5, 100, []),
        ("/* rounded down */ $1 /* on purpose */", 7.5, 7, ["the driver truncates"]),
        ("/* rounded down */ $1 /* on purpose */", 8.5, 8, []),
        ("$1 / 2", 9.5, 4, ["the driver truncates"]),
        ("2 * length(repeat('a', $1))", 3.5, 6, ["the driver truncates"]),
        ("2 * (SELECT count(*) FROM account WHERE name = 'ann' AND balance > $1)", 0.5, 2, ["the driver truncates"]),
    ]:
        caplog.clear()
        gid = postgres_bench.gid()
        if isinstance(await postgres_bench.prepare(gid, op="set", to=to, value=value), Prepared):
            await postgres_bench.commit(gid)
        assert await postgres_bench.balance("ann") == balance, to
        assert [each for each in ("would truncate it", "the driver truncates") if each in caplog.text] == logged, to


@pytest.mark.parametrize("way", WAYS_TO_RUN)
async def test_a_fraction_is_stored_after_a_migration_to_numeric(postgres_bench, caplog, way):
    pricing = Operations()

    @pricing.operation("price")
    async def set_price(branch: Any, value: float) -> None:
        await WAYS_TO_RUN[way](branch, "UPDATE price SET amount = $1", value)

    await postgres_bench.other.execute("DROP TABLE IF EXISTS price; CREATE TABLE price AS SELECT 0 AS amount")
    await postgres_bench.restart(pricing)
    for value in (19, 19.5, 5.75):
        gid = postgres_bench.gid()
        assert isinstance(await postgres_bench.prepare(gid, op="price", value=value), Prepared)
        await postgres_bench.commit(gid)
        assert await postgres_bench.other.fetchval("SELECT amount FROM price") == value
        await postgres_bench.sql("ALTER TABLE price ALTER amount TYPE numeric(10, 2)")
    assert "truncate" not in caplog.text


async def test_habits_of_asyncpg_code_work_or_fail_clearly(postgres_bench):
    habits = Operations()

    @habits.operation("codec")
    async def with_codec(branch: Any) -> Any:
        await branch.connection.set_type_codec("jsonb", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")
        return await branch.fetchval("SELECT jsonb_typeof($1::jsonb)", {})

    @habits.operation("text")
    async def without_codec(branch: Any) -> Any:
        return await branch.fetchval("SELECT jsonb_typeof($1::jsonb)", "{}")

    @habits.operation("nested")
    async def nested(branch: Any) -> Any:
        with suppress(KeyError):
            async with branch.connection.transaction():
                await branch.connection.execute("UPDATE account SET balance = 0")
                raise KeyError
        return await branch.fetchval("SELECT balance FROM account WHERE name = 'ann'")

    @habits.operation("rows")
    async def reused_row(branch: Any) -> Any:
        def rows(row):
            for row[0] in (1, 2, 4):
                yield row

        await branch.executemany("UPDATE account SET balance = balance + $1 WHERE name = 'ann'", rows([0]))
        return await branch.fetchval("SELECT balance FROM account WHERE name = 'ann'")

    @habits.operation("miscount")
    async def miscount(branch: Any) -> None:
        await branch.execute("SELECT $1::int", 1, 2)

    await postgres_bench.restart(habits)
    for op, result in [("codec", b'"object"'), ("text", b'"object"'), ("nested", b"100"), ("rows", b"107")]:
        gid = postgres_bench.gid()
        assert (await postgres_bench.prepare(gid, op=op)).result == result
        await postgres_bench.abort(gid)
    refusal = await postgres_bench.prepare(postgres_bench.gid(), op="miscount")
    assert (refusal.reason, refusal.retryable) == ("operation_failed", False)


async def test_a_failed_flush_is_reported_with_its_own_error(database, caplog):
    failing = Operations()

    @failing.operation("fail")
    def fail(branch: Any) -> None:
        with branch.session() as session:
            ann = session.get(Account, "ann")
            session.execute(text("DELETE FROM account WHERE name = 'ann'"))
            ann.balance = 3

    await database.restart(failing)
    assert (await database.prepare(database.gid(), op="fail")).reason == "operation_failed"
    assert "StaleDataError" in caplog.text


async def test_the_applications_own_session_class_can_work_in_a_block(database):
    own, flushed = Operations(), []
    maker = sessionmaker()
    event.listen(maker, "after_flush", lambda *_: flushed.append(True))

    @own.operation("pay")
    def pay(branch: Any) -> Any:
        with branch.session() as outer, maker(bind=outer.connection()) as session:
            session.get(Account, "ann").balance -= 10
            session.commit()
            return session.execute(text("SELECT balance FROM account WHERE name = 'ann'")).one()

    await database.restart(own)
    for end, balance in ((database.abort, 100), (database.commit, 90)):
        gid = database.gid()
        assert json.loads((await database.prepare(gid, op="pay")).result) == {"balance": 90}
        await end(gid)
        assert await database.balance("ann") == balance
    assert flushed == [True, True]
