"""Less common schemas behave in a participant as they do in plain SQLite, or the branch is refused."""

from contextlib import asynccontextmanager, closing

import apsw
import pytest

from outlast import Operations
from outlast.coordinator.protocol.messages import Contradicted, Prepared
from outlast.participants.sqlite import work
from outlast.participants.sqlite.schema import as_stored, read_tables
from outlast.participants.sqlite.scripts import run_first
from outlast.testing import trial
from tests.unit.participants.sqlite.bench import SCHEMA, SPEND, Bench

CLAUSES = """
CREATE TABLE seat(id INTEGER PRIMARY KEY, v UNIQUE);
CREATE TABLE tag(id INTEGER PRIMARY KEY, v UNIQUE ON CONFLICT IGNORE);
CREATE TABLE latest(id INTEGER PRIMARY KEY, v UNIQUE ON CONFLICT REPLACE);
CREATE TABLE login(name TEXT COLLATE NOCASE PRIMARY KEY NOT NULL);
INSERT INTO seat VALUES (1, 1), (2, 2);
INSERT INTO tag VALUES (5, 'x');
INSERT INTO latest VALUES (5, 'x');
"""
# A swap takes extra changes, which make up for an ignored insert in the count of changes.
SWAP_AND_MOVE = "UPDATE seat SET v = -v; UPDATE seat SET v = 3 + v; DELETE FROM tag; INSERT INTO tag VALUES (2, 'x')"


@asynccontextmanager
async def started(folder, schema=SCHEMA, **settings):
    bench = Bench(folder, schema=schema, **settings)
    await bench.start()
    try:
        yield bench
    finally:
        await bench.stop()


@pytest.fixture
def plain():
    with closing(apsw.Connection(":memory:")) as db:
        yield db


@pytest.mark.parametrize(
    "sql",
    [
        SWAP_AND_MOVE,
        "INSERT INTO latest VALUES (2, 'x')",
        "INSERT INTO login VALUES ('Ann'); UPDATE login SET name = lower(name)",
    ],
)
async def test_a_commit_leaves_the_same_rows_as_plain_sqlite(tmp_path, plain, sql):
    plain.execute(CLAUSES + sql)
    async with started(tmp_path, CLAUSES) as bench:
        await bench.done(sql)
        for table in ("seat", "tag", "latest", "login"):
            assert bench.rows(f"SELECT * FROM {table}") == plain.execute(f"SELECT * FROM {table}").fetchall()


async def test_the_trial_catches_a_row_that_a_conflict_clause_discards(tmp_path, monkeypatch):
    monkeypatch.setattr(work, "with_deletes_first", lambda _db, _tables, redo: redo)
    async with started(tmp_path, CLAUSES) as bench:
        assert "would discard a row" in (await bench.prepare(SWAP_AND_MOVE)).reason


@pytest.mark.parametrize("kind", ["INT", "TEXT", "REAL", "NUMERIC", "BLOB"])
def test_a_key_is_converted_as_its_column_converts_it(plain, kind):
    plain.execute(f"CREATE TABLE t(k {kind} PRIMARY KEY NOT NULL)")
    (key,) = read_tables(plain)[0]["t"].keys
    for value in (7, 7.5, "7", " 7 ", "07", "7.5", "1e2", "7a", "", b"7"):
        stored = plain.execute("DELETE FROM t; INSERT INTO t VALUES (?); SELECT k FROM t", (value,)).get
        assert as_stored(plain, key, [value]) == [stored], value


async def test_a_guard_compares_with_the_collation_of_its_index(tmp_path):
    schema = "CREATE TABLE t(id INTEGER PRIMARY KEY, k TEXT COLLATE NOCASE, UNIQUE(k COLLATE BINARY))"
    async with started(tmp_path, schema) as bench:
        await bench.done("INSERT INTO t VALUES (1, 'A')")
        assert isinstance(await bench.prepare("INSERT INTO t VALUES (2, 'a')"), Prepared)
        with pytest.raises(apsw.ConstraintError, match="locked"):
            bench.rows("UPDATE t SET k = 'a'")


async def test_an_operation_can_search_a_full_text_index(tmp_path):
    schema = "CREATE VIRTUAL TABLE notes USING fts5(body); INSERT INTO notes VALUES ('green tea')"
    async with started(tmp_path, schema, left_alone=frozenset({"notes"})) as bench:
        assert (await bench.prepare("SELECT body FROM notes WHERE notes MATCH 'tea'")).result == b'[["green tea"]]'


async def test_a_new_unsupported_table_does_not_keep_a_running_participant_from_reconnecting(tmp_path):
    async with started(tmp_path) as bench:
        bench.rows("CREATE TABLE backup AS SELECT * FROM account")
        bench.manager._store.close()
        bench.manager._store = None  # as after a storage error
        await bench.done(SPEND)
        assert bench.balance("ann") == 90


def test_a_restart_creates_only_the_objects_that_survive_the_script(plain):
    migrations = """
        CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, v);
        CREATE UNIQUE INDEX one_each ON t(v);
        CREATE TRIGGER bonus AFTER INSERT ON t BEGIN UPDATE t SET v = v + 5; END;
        DROP INDEX one_each;
        CREATE TABLE rebuilt(id INTEGER PRIMARY KEY, v, w);
        DROP TABLE t;
        ALTER TABLE rebuilt RENAME TO t;
    """
    run_first(plain, migrations)
    run_first(plain, migrations + "CREATE INDEX added ON t(w);")
    names = plain.execute("SELECT name FROM sqlite_schema WHERE name NOT LIKE 'sqlite%'").get
    assert names == ["t", "added"]


def test_a_script_with_a_drop_still_creates_temporary_objects_and_copies(plain):
    script = "DROP TABLE IF EXISTS t; CREATE TABLE t(v); INSERT INTO t VALUES (7);"
    run_first(plain, script)
    run_first(plain, script + "CREATE TABLE copy AS SELECT v FROM t; CREATE TEMP VIEW shown AS SELECT v FROM copy;")
    assert plain.execute("SELECT v FROM shown").get == 7


def test_a_rename_that_has_not_run_creates_no_empty_table(plain):
    run_first(plain, "CREATE TABLE t(v)")
    run_first(plain, "CREATE TABLE t(v); ALTER TABLE t RENAME TO u")
    assert plain.execute("SELECT name FROM sqlite_schema").fetchall() == [("t",)]


async def test_a_delete_from_a_rebuilt_table_fails_only_its_own_commit(tmp_path):
    async with started(tmp_path, CLAUSES) as bench:
        vote = await bench.prepare("DELETE FROM seat")
        bench.rows("DROP TABLE seat; CREATE TABLE seat(id INT, v INTEGER PRIMARY KEY)")
        assert isinstance(await bench.commit(vote.gid), Contradicted)


@pytest.mark.parametrize(
    ("attribute", "function", "expected"), [("rowcount", "changes", 2), ("lastrowid", "last_insert_rowid", 8)]
)
def test_a_cursor_attribute_of_sqlite3_names_a_query_that_works(tmp_path, attribute, function, expected):
    operations = Operations()

    @operations.operation
    def add_seats(branch):
        cursor = branch.execute("INSERT INTO seat VALUES (7, 7), (8, 8)")
        with pytest.raises(AttributeError, match=f"SELECT {function}"):
            getattr(cursor, attribute)
        return branch.one(f"SELECT {function}()")[0]

    with trial(tmp_path / "seats.db", operations, first_schema=CLAUSES) as tried:
        assert tried.run({"op": "add_seats"}) == expected
