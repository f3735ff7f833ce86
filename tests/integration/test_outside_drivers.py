"""A write on a driver's own connection works as it does without Outlast, and raises an alarm unless it is declared."""

import asyncio
import inspect
import io
import sqlite3
import subprocess
import sys
from contextlib import closing, nullcontext
from unittest.mock import Mock, patch

import asyncmy
import asyncpg
import psycopg
import pymysql
import pytest
from sqlalchemy import NullPool, create_engine, text

from outlast import Operations, outside_branch
from outlast.coordinator.protocol.messages import ReadOnly
from outlast.participants.calls import drivers, running
from outlast.participants.calls.outside_writes import watch_libraries
from outlast.participants.postgres import SyncPostgresBranch
from outlast.testing import rehearse
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import PAY, ROLES, run_as

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench"]

GIFT = "UPDATE account SET balance = balance + 1 WHERE name = 'bob'"
READ = "SELECT balance FROM account WHERE name = 'bob'"


@pytest.fixture(autouse=True)
def watched():
    """A method that a test binds before the first call of its process would bypass the wrapper."""
    watch_libraries()


@pytest.fixture
def alarms(caplog, monkeypatch):
    """Returns the alarms that were logged since its last call."""
    monkeypatch.setattr(running, "ALARM_EVERY_S", 0.0)

    def taken():
        found = [message for message in caplog.messages if message.startswith("ALARM")]
        caplog.clear()
        return found

    return taken


def paying_and(run, sql, block=nullcontext):
    async def work(branch):
        await branch.execute(PAY)
        with block():
            await (run(sql) if inspect.iscoroutinefunction(run) else asyncio.to_thread(run, sql))

    return work


async def check(bench, alarms, library, run):
    """run: executes a statement on another connection, and commits it."""
    before = await bench.balance("ann")
    assert await run_as(bench, "operation", paying_and(run, GIFT)) is None
    (alarm,) = alarms()
    assert f"wrote through a separate {library}" in alarm
    assert await run_as(bench, "operation", paying_and(run, READ)) is None
    assert await run_as(bench, "operation", paying_and(run, GIFT, outside_branch)) is None
    assert await run_as(bench, "operation", paying_and(run, GIFT), undo_refused=True) is None
    assert (alarms(), await bench.balance("ann")) == ([], before - 4)


@pytest.mark.parametrize("method", ["execute", "fetch", "fetchval", "fetchrow"])
async def test_an_asyncpg_pool(postgres_bench, alarms, method):
    async with asyncpg.create_pool(postgres_bench.dsn, min_size=1) as pool:
        await check(postgres_bench, alarms, "asyncpg", getattr(pool, method))
    assert await postgres_bench.balance("bob") == 103


async def test_other_ways_to_write_with_asyncpg(postgres_bench, alarms):
    other = postgres_bench.other

    async def copy(_sql):
        await other.copy_records_to_table("account", records=[("dee", 5)])

    async def many(sql):
        await other.executemany(command=sql, args=[(), ()])

    statement = await other.prepare(GIFT)

    async def prepared(_sql):
        await statement.fetch()

    async def cursor(sql):
        async with other.transaction():
            assert [row async for row in other.cursor(f"{sql} RETURNING name")] == [("bob",)]

    for run in (copy, many, prepared, cursor):
        assert await run_as(postgres_bench, "operation", paying_and(run, GIFT)) is None
        assert len(alarms()) == 1
    assert (await postgres_bench.balance("dee"), await postgres_bench.balance("bob")) == (5, 104)
    assert inspect.iscoroutinefunction(other.execute)


async def test_psycopg(postgres_bench, alarms):
    async with await psycopg.AsyncConnection.connect(postgres_bench.dsn, autocommit=True) as connection:
        await check(postgres_bench, alarms, "psycopg", connection.execute)
    with psycopg.connect(postgres_bench.dsn, autocommit=True) as connection:
        await check(postgres_bench, alarms, "psycopg", connection.execute)
    assert await postgres_bench.balance("bob") == 106


async def test_a_write_through_sqlalchemy_is_reported_once(postgres_bench, alarms):
    engine = create_engine(
        "postgresql+psycopg://", creator=lambda: psycopg.connect(postgres_bench.dsn), poolclass=NullPool
    )

    def run(sql):
        with engine.begin() as connection:
            connection.execute(text(sql))

    await check(postgres_bench, alarms, "SQLAlchemy engine", run)


def options_of(bench):
    return {"unix_socket": str(bench.socket), "user": "root", "autocommit": True}


@pytest.mark.parametrize("library", ["pymysql", "MySQLdb"])
async def test_synchronous_mysql_drivers(mariadb_bench, alarms, library):
    driver = pymysql if library == "pymysql" else pytest.importorskip(library)
    with driver.connect(**options_of(mariadb_bench), database=mariadb_bench.database) as connection:
        await check(mariadb_bench, alarms, library, connection.cursor().execute)

        def insert_many(sql):
            connection.cursor().executemany(sql, [("dee", 5), ("eve", 6)])

        work = paying_and(insert_many, "INSERT INTO account(name, balance) VALUES (%s, %s)")
        assert await run_as(mariadb_bench, "operation", work) is None
    assert len(alarms()) == 1
    assert (await mariadb_bench.balance("bob"), await mariadb_bench.balance("eve")) == (103, 6)


@pytest.mark.parametrize("library", ["asyncmy", "aiomysql"])
async def test_async_mysql_drivers(mariadb_bench, alarms, library):
    driver = asyncmy if library == "asyncmy" else pytest.importorskip(library)
    async with driver.connect(**options_of(mariadb_bench), db=mariadb_bench.database) as connection:

        async def run(sql):
            async with connection.cursor() as cursor:
                await cursor.execute(sql)

        await check(mariadb_bench, alarms, library, run)
    assert await mariadb_bench.balance("bob") == 103


@pytest.fixture
def gifts(tmp_path):
    """The path of a second database, and a function that reads Bob's balance from it."""
    with closing(sqlite3.connect(tmp_path / "gifts.db")) as database:
        database.executescript("CREATE TABLE account(name, balance); INSERT INTO account VALUES ('bob', 100)")
        yield tmp_path / "gifts.db", lambda: database.execute(READ).fetchall()[0][0]


async def test_aiosqlite(postgres_bench, alarms, gifts):
    path, balance = gifts
    async with pytest.importorskip("aiosqlite").connect(path, isolation_level=None) as connection:

        async def run(sql):
            async with connection.execute(sql):
                pass

        await check(postgres_bench, alarms, "aiosqlite", run)
    assert balance() == 103


async def test_peewee(postgres_bench, alarms, gifts):
    path, balance = gifts
    database = pytest.importorskip("peewee").SqliteDatabase(path)

    def run(sql):
        with database:
            database.execute_sql(sql)

    await check(postgres_bench, alarms, "peewee", run)
    assert balance() == 103


async def test_sqlite3(postgres_bench, alarms, gifts):
    path, balance = gifts

    def on_the_connection(sql):
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute(sql)

    def on_a_cursor(sql):
        with closing(sqlite3.connect(database=path, isolation_level=None)) as connection:
            connection.cursor().executescript(sql)

    await check(postgres_bench, alarms, "sqlite3", on_the_connection)
    await check(postgres_bench, alarms, "sqlite3", on_a_cursor)
    assert balance() == 106


async def test_sqlite3_gives_the_same_results_in_an_operation(postgres_bench, alarms, tmp_path):
    class Own(sqlite3.Connection):
        pass

    def program(name):
        with closing(sqlite3.connect(tmp_path / name, timeout=1.0)) as connection:
            connection.row_factory = sqlite3.Row
            connection.execute("CREATE TABLE t(n UNIQUE)")
            count = connection.executemany("INSERT INTO t VALUES (?)", ((n,) for n in range(3))).rowcount
            with pytest.raises(sqlite3.IntegrityError), connection:
                connection.cursor().execute("INSERT INTO t VALUES (:n)", {"n": 1})
            rows = [dict(row) for row in connection.cursor().execute("SELECT count(*) AS n FROM t")]
            chosen = type(connection.cursor(factory=sqlite3.Cursor))
        with closing(sqlite3.connect(tmp_path / name, factory=Own)) as own:
            return count, rows, chosen, type(own), type(connection)

    results = []
    work = paying_and(lambda name: results.append(program(name)), "inside.db")
    assert await run_as(postgres_bench, "operation", work) is None
    assert results == [program("outside.db")] == [(3, [{"n": 0}], sqlite3.Cursor, Own, sqlite3.Connection)]
    assert len(alarms()) == 1


@pytest.mark.parametrize("name", [":memory:", "", "file::memory:?cache=shared", "file:scratch?mode=memory"])
async def test_a_temporary_sqlite3_database_raises_no_alarm(postgres_bench, alarms, name):
    def run(sql):
        with closing(sqlite3.connect(name, uri=True)) as connection:
            connection.execute(sql)

    assert await run_as(postgres_bench, "operation", paying_and(run, "CREATE TABLE scratch(n)")) is None
    assert alarms() == []


@pytest.fixture
def psycopg2():
    pytest.importorskip("psycopg2.extras")
    return pytest.importorskip("psycopg2")


@pytest.mark.parametrize("cursor", [None, "DictCursor", "NamedTupleCursor", "RealDictCursor"])
async def test_psycopg2(postgres_bench, alarms, psycopg2, cursor):
    factory = cursor and getattr(psycopg2.extras, cursor)

    def run(sql):
        with closing(psycopg2.connect(postgres_bench.dsn, cursor_factory=factory)) as connection, connection:
            connection.cursor().execute(sql)

    await check(postgres_bench, alarms, "psycopg2", run)
    assert await postgres_bench.balance("bob") == 103


async def test_other_ways_to_write_with_psycopg2(postgres_bench, alarms, psycopg2):
    insert = "INSERT INTO account VALUES "
    writes = [
        lambda cursor: cursor.executemany(insert + "(%s, %s)", [("dee", 5)]),
        lambda cursor: psycopg2.extras.execute_values(cursor, insert + "%s", [("eve", 5)]),
        lambda cursor: cursor.copy_from(io.StringIO("fay\t5\n"), "account"),
        lambda cursor: cursor.copy_expert("COPY account FROM STDIN", io.StringIO("gus\t5\n")),
    ]

    def run(write):
        with closing(psycopg2.connect(postgres_bench.dsn)) as connection, connection:
            write(connection.cursor())

    for write in writes:
        assert await run_as(postgres_bench, "operation", paying_and(run, write)) is None
        assert len(alarms()) == 1
    assert [await postgres_bench.balance(name) for name in ("dee", "eve", "fay", "gus")] == [5] * 4


async def test_psycopg2_lets_an_operation_choose_its_row_type(postgres_bench, psycopg2):
    rows = []

    def run(sql):
        for options in ({}, {"connection_factory": psycopg2.extras.RealDictConnection}):
            with closing(psycopg2.connect(postgres_bench.dsn, **options)) as connection:
                if connection.cursor_factory is None:
                    connection.cursor_factory = psycopg2.extras.RealDictCursor
                for cursor in (connection.cursor(), connection.cursor("named", withhold=True)):
                    cursor.execute(sql)
                    rows.extend(cursor.fetchall())

    assert await run_as(postgres_bench, "operation", paying_and(run, READ)) is None
    assert rows == [{"balance": 100}] * 4


WITH_TEST_DOUBLES = """
import functools, pickle, sqlite3, sys, types
from unittest.mock import patch
from outlast import Operations

sys.modules["psycopg2"] = types.SimpleNamespace(connect=print)
operations = Operations()

@operations.operation
def note(branch):
    class Store:
        connect = sqlite3.connect

    return (fake if Store.connect is fake else Store().connect)("audit.db")

@functools.wraps(sqlite3.connect)
def fake(path):
    return "a fake"

with patch("sqlite3.connect", fake):
    assert operations.call(b'{"op": "note"}').run(object()) == "a fake"
operations.call(b'{"op": "note"}').run(object()).close()
assert pickle.loads(pickle.dumps(sqlite3.connect)) is sqlite3.connect is not sqlite3.dbapi2.connect
"""


def test_a_test_double_of_a_connect_function_is_left_alone(tmp_path):
    """A driver is set up once per process, so this test needs a process of its own."""
    command = [sys.executable, "-c", WITH_TEST_DOUBLES]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


async def test_every_kind_of_function_is_watched(postgres_bench, alarms):
    for role in ROLES:
        assert await run_as(postgres_bench, role, paying_and(postgres_bench.other.execute, GIFT)) is None
        assert len(alarms()) == 1, role
    await postgres_bench.other.execute(GIFT)  # as a view in the same process would
    assert alarms() == []


async def test_a_write_after_the_declared_block_is_reported(postgres_bench, alarms):
    async def work(_branch):
        with outside_branch():
            await postgres_bench.other.execute(GIFT)
        assert alarms() == []
        await postgres_bench.other.execute(GIFT)

    assert await run_as(postgres_bench, "operation", work) is None
    assert len(alarms()) == 1


async def test_every_form_of_the_declaration_works(postgres_bench, alarms):
    async def give(_branch=None):
        await postgres_bench.other.execute(GIFT)

    async def with_async_block(_branch):
        async with outside_branch():
            await give()

    async def shared_by_tasks(_branch):
        block, both = outside_branch(), asyncio.Barrier(2)

        async def enter(then):
            async with block:
                await both.wait()
                await then()

        await asyncio.gather(enter(lambda: asyncio.sleep(0)), enter(give))

    async def nested(_branch):
        with outside_branch():
            with outside_branch():
                pass
            await give()

    def plain(branch: SyncPostgresBranch):
        with outside_branch():
            branch.run(give)

    for function in (with_async_block, shared_by_tasks, nested, plain):
        operations = Operations()
        operations.operation("work")(function)
        await postgres_bench.restart(operations)
        assert isinstance(await postgres_bench.prepare(postgres_bench.gid(), op="work"), ReadOnly)
    assert (await postgres_bench.balance("bob"), alarms()) == (104, [])


def test_the_declaration_is_not_a_decorator():
    with pytest.raises(TypeError, match="not a decorator"):
        outside_branch()(print)


async def test_a_worker_that_an_operation_has_started_is_named_as_the_cause(postgres_bench, alarms, caplog):
    jobs, workers = asyncio.Queue(), []

    async def serve():
        await postgres_bench.other.execute(await jobs.get())

    async def work(_branch):
        workers.append(asyncio.create_task(serve()))

    assert await run_as(postgres_bench, "operation", work) is None
    jobs.put_nowait(GIFT)
    await workers[0]
    assert "in serve" in caplog.records[-1].stack_info
    (alarm,) = alarms()
    assert "left a task or thread that wrote through a separate asyncpg connection later" in alarm


async def test_a_prepared_statement_of_the_branch_raises_no_alarm(postgres_bench, alarms):
    async def work(branch):
        await (await branch.connection.prepare(PAY)).fetch()

    assert await run_as(postgres_bench, "operation", work) is None
    assert (await postgres_bench.balance("ann"), alarms()) == (99, [])


def test_a_rehearsal_logs_the_write_and_passes(dsn, alarms, tmp_path):
    operations = Operations()

    @operations.operation
    def note(branch):
        branch.execute("INSERT INTO note VALUES (?)", (branch.idempotency_key,))
        with psycopg.connect(dsn) as connection:
            connection.execute("CREATE TEMPORARY TABLE audit()")

    @note.undo
    def erase(branch, done):
        branch.execute("DELETE FROM note WHERE id = ?", (branch.idempotency_key,))

    schema = "CREATE TABLE note(id TEXT PRIMARY KEY NOT NULL)"
    with running.recorded_alarms() as recorded:
        rehearse(tmp_path / "notes.db", operations, {"op": "note"}, first_schema=schema)
    assert ["separate psycopg connection" in alarm for alarm in recorded] == [True]
    assert alarms()


@pytest.mark.parametrize("autospec", [None, True])
def test_a_mocked_method_is_watched_once_the_patch_has_ended(monkeypatch, autospec):
    class Connection:
        def query(self, sql):
            return sql

    monkeypatch.setattr(drivers, "Connection", Connection, raising=False)
    monkeypatch.setattr(drivers, "_unwatched", {(drivers.__name__, "Connection"): ("query", "missing")})
    observe = Mock()
    with patch.object(Connection, "query", autospec=autospec):
        assert not drivers.watch_drivers(observe)
    assert drivers.watch_drivers(observe)
    assert Connection().query(GIFT) == GIFT
    observe.assert_called_once_with("outlast", GIFT)
