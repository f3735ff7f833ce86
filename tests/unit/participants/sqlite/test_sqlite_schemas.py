"""Less common schemas behave in a participant as they do in plain SQLite, or the branch is refused."""

from contextlib import asynccontextmanager, closing

import apsw
import pytest

from outlast import Operations
from outlast.coordinator.protocol.messages import Contradicted, Prepared
from outlast.participants.sqlite import generated_ids, work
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


NUMBERS = "CREATE TABLE IF NOT EXISTS Numbers(note, id INTEGER PRIMARY KEY AUTOINCREMENT)"
NEXT_NUMBER = "INSERT INTO numbers DEFAULT VALUES"
LAST_ROWID = "SELECT last_insert_rowid()"


async def test_a_sequence_table_never_issues_a_number_twice(tmp_path, plain):
    plain.execute(NUMBERS)
    statements = (NEXT_NUMBER, 'DELETE /* all */ FROM "main"."numbers"', LAST_ROWID)
    async with started(tmp_path, NUMBERS) as bench:
        for _ in range(3):
            assert (await bench.prepare(*statements)).result == b"[[%d]]" % plain.execute(";".join(statements)).get
            await bench.restart()


async def test_a_deleted_number_is_not_reused_if_the_branch_keeps_a_later_one(tmp_path):
    async with started(tmp_path, NUMBERS) as bench:
        assert isinstance(await bench.prepare(NEXT_NUMBER, "DELETE FROM numbers", NEXT_NUMBER), Prepared)
        assert (await bench.prepare(NEXT_NUMBER, LAST_ROWID)).result == b"[[3]]"


@pytest.mark.parametrize(
    "sql", [f"DELETE FROM numbers; {NEXT_NUMBER}", "DELETE FROM tag; INSERT INTO numbers(id) VALUES (900)"]
)
async def test_an_abort_leaves_no_gap_if_the_branch_kept_its_numbered_row(tmp_path, sql):
    async with started(tmp_path, CLAUSES + NUMBERS) as bench:
        await bench.abort((await bench.prepare(sql)).gid)
        await bench.done(NEXT_NUMBER)
        assert bench.rows("SELECT id FROM numbers") == [(1,)]


@pytest.mark.parametrize(
    ("statements", "has_alarm"),
    [
        (["INSERT INTO login VALUES ('a')", LAST_ROWID], True),
        (["INSERT INTO main.[Login] VALUES ('a;'); INSERT INTO tag VALUES (7, last_insert_rowid())"], True),
        (["INSERT INTO login VALUES ('a') RETURNING name, rowid"], True),
        (["INSERT INTO login VALUES ('a')", "INSERT INTO seat VALUES (7, 7) RETURNING rowid", LAST_ROWID], False),
        (["INSERT INTO seat VALUES (7, 7)", "INSERT INTO login VALUES (last_insert_rowid())"], False),
        (["INSERT INTO login VALUES ('a')", "SELECT 'last_insert_rowid()'"], False),
    ],
)
async def test_reading_a_rowid_that_the_commit_can_change_raises_an_alarm(tmp_path, caplog, statements, has_alarm):
    generated_ids._raise_rowid_alarm.cache_clear()
    async with started(tmp_path, CLAUSES) as bench:
        assert isinstance(await bench.prepare(*statements), Prepared)
    assert ("rowid of a new row in table login" in caplog.text) == has_alarm


@pytest.mark.parametrize(
    ("condition", "warnings"), [("(SELECT count(*) FROM seat) > 2", 1), ("NEW.v IS DISTINCT FROM NEW.id", 0)]
)
async def test_a_trigger_that_checks_other_rows_is_reported_once(tmp_path, caplog, condition, warnings):
    trigger = f"CREATE TRIGGER capacity BEFORE INSERT ON SEAT BEGIN SELECT RAISE(ABORT, 'full') WHERE {condition}; END"
    async with started(tmp_path, CLAUSES + trigger) as bench:
        await bench.done("DELETE FROM tag")
        assert "capacity" not in caplog.text
        for seat in (3, 4):
            assert isinstance(await bench.prepare(f"INSERT INTO seat VALUES ({seat}, {seat})"), Prepared)
    assert caplog.text.count("trigger capacity on table seat appears to check other rows") == warnings


async def test_a_trigger_that_misses_a_prepared_branch_is_reported(tmp_path, caplog):
    async with started(tmp_path, CLAUSES) as bench:
        vote = await bench.prepare("INSERT INTO seat VALUES (3, 3)")
        for table in ("seat", "tag"):
            bench.rows(f"CREATE TRIGGER copy_{table} AFTER INSERT ON {table} BEGIN DELETE FROM latest; END")
        await bench.commit(vote.gid)
    assert "trigger copy_seat was created while prepared branches" in caplog.text
    assert "copy_tag" not in caplog.text


async def test_a_refusal_names_the_trigger_that_writes_to_a_virtual_table(tmp_path):
    schema = """
        CREATE VIRTUAL TABLE search USING fts5(body);
        CREATE TRIGGER sync AFTER INSERT ON seat BEGIN INSERT INTO search VALUES (NEW.v); END
    """
    async with started(tmp_path, CLAUSES + schema, left_alone=frozenset({"search"})) as bench:
        assert "(trigger sync writes to it)" in (await bench.prepare("INSERT INTO seat VALUES (3, 3)")).reason


PRICES = "CREATE TABLE t(v); CREATE INDEX by_v ON t(v); CREATE VIEW price AS SELECT 10; INSERT INTO t VALUES (1);"


@pytest.mark.parametrize(
    ("script", "difference"),
    [
        (PRICES + "DROP VIEW price; CREATE VIEW price AS SELECT 20", "view price has a different definition"),
        (PRICES.replace("INDEX", "UNIQUE INDEX"), "index by_v has a different definition"),
        (PRICES + "ALTER TABLE t ADD w", "table t has no column w"),
        (PRICES + 'CREATE TABLE total(v); INSERT OR IGNORE INTO "Total" VALUES (0)', "table total was created without"),
    ],
)
def test_a_change_to_the_script_that_is_not_applied_is_reported(plain, caplog, script, difference):
    run_first(plain, PRICES)
    run_first(plain, script)
    (warning,) = caplog.messages
    assert difference in warning


def test_a_reformatted_script_and_a_migrated_table_are_not_reported(plain, caplog):
    run_first(plain, PRICES + "ALTER TABLE t ADD w")
    run_first(plain, PRICES.lower().replace("by_v on t(v)", 'IF NOT EXISTS "by_v"\nON t (v) /* why */'))
    assert not caplog.messages


def test_a_restart_does_not_compute_the_rows_of_an_existing_table(plain, caplog):
    run_first(plain, "CREATE TABLE t(v)")
    run_first(plain, "CREATE TABLE t AS WITH n(v) AS (SELECT 1 UNION ALL SELECT v FROM n) SELECT max(v) v FROM n")
    assert not caplog.messages
