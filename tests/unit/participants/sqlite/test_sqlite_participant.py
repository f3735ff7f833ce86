"""SQLite as a resource manager: the pitfalls of emulating prepared transactions."""

import asyncio
import itertools
import json
import logging
import os
import re
import shlex
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.coordinator.protocol.causes import Cause
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Contradicted,
    Do,
    Done,
    Pending,
    Prepared,
    ReadOnly,
    Refused,
    StaleEpoch,
    Stamp,
    Undo,
)
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.operations import Operations
from outlast.participants.server.intake import Intake
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import AlreadyOpen, SchemaUnfit, SqliteBranch, SqliteManager, SqliteSettings
from outlast.participants.sqlite.branch import _warn_of_skipped_row
from outlast.participants.sqlite.locks import _EXCLUDES, Mode
from outlast.participants.sqlite.schema import Key, quoted
from tests import ROOT
from tests.support.waiting import eventually
from tests.unit.participants.sqlite.bench import (
    SCHEMA,
    SPEND,
    WORKED,
    Bench,
    operations,
)


@pytest.fixture
async def bench(tmp_path):
    it = Bench(tmp_path)
    await it.start()
    yield it
    await it.stop()


def locked(answer, table="account"):
    """Whoever holds the row: see `test_sqlite_holders`."""
    return isinstance(answer, Refused) and answer.reason.startswith(f"locked: {table}: held by ") and answer.retryable


# ------------------------------------------------------------------------------------------------ the protocol


async def test_prepared_work_is_invisible_until_the_commit_and_gone_after_an_abort(bench):
    vote = await bench.prepare(SPEND, "SELECT balance FROM account WHERE name = 'ann'")
    assert isinstance(vote, Prepared)
    assert json.loads(vote.result) == [[90]]
    assert bench.balance("ann") == 100
    assert [each.gid for each in await bench.manager.in_doubt()] == [vote.gid]
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert bench.balance("ann") == 90
    assert await bench.manager.in_doubt() == []

    vote = await bench.prepare(SPEND)
    assert isinstance(await bench.abort(vote.gid), Acked)
    assert bench.balance("ann") == 90
    assert bench.rows("SELECT * FROM outlast_lock") == []


async def test_every_message_may_come_twice(bench):
    request = bench.prepare_of(SPEND)
    gid = request.message.gid
    first, *_ = await bench.handle(request)
    again, *_ = await bench.handle(request)
    assert first == again
    assert await bench.commit(gid) == await bench.commit(gid) == Acked(gid=gid, branch="b")
    assert bench.balance("ann") == 90
    assert await bench.abort(gid) == Contradicted(gid=gid, branch="b", state="committed")
    late, *_ = await bench.handle(request)
    assert late == first
    assert bench.balance("ann") == 90


@pytest.mark.slow
async def test_a_decision_does_not_wait_for_all_the_work_that_came_before_it(bench):
    """It frees locks, and slow operations would keep it waiting until coordinators have given them up."""
    intake = Intake(bench.manager, ServerSettings(), heard=lambda *_: None, lost=lambda: None)

    def toils(name):
        return intake.submit(bench.prepare_of(op="toil", name=name))

    vote = await toils("first")
    WORKED.clear()
    answers = [toils(f"n{number}") for number in range(200)]
    await eventually(lambda: len(WORKED) > 1, "they are at work")
    assert isinstance(await intake.submit(Envelope(Commit(gid=vote.gid, branch="b"), Stamp(epoch=1))), Acked)
    assert len(WORKED) < 150
    assert {type(answer) for answer in await asyncio.gather(*answers)} == {Prepared}
    await intake.stop()


async def test_an_abort_before_the_prepare_leaves_a_tombstone(bench):
    request = bench.prepare_of(SPEND)
    assert isinstance(await bench.abort(request.message.gid), Acked)
    assert (await bench.handle(request))[0].reason == "aborted"
    assert isinstance(await bench.commit(request.message.gid), Contradicted)


async def test_a_commit_of_an_unprepared_branch_is_not_acknowledged(bench):
    assert await bench.commit("shop-1-9") == Contradicted(gid="shop-1-9", branch="b", state="unknown")


async def test_work_without_changes_votes_read_only_and_does_not_run_again(bench):
    request = bench.prepare_of("UPDATE account SET balance = balance", "SELECT count(*) FROM account")
    first, *_ = await bench.handle(request)
    assert isinstance(first, ReadOnly)
    await bench.done("INSERT INTO account VALUES ('dee', 1, NULL)")
    again, *_ = await bench.handle(request)
    assert again == first, "it would count one more now"
    assert bench.rows("SELECT * FROM outlast_lock") == []


TAKES = "UPDATE account SET balance = balance - 10 WHERE name = 'ann' RETURNING balance"
GIVES = "UPDATE account SET balance = balance + 10 WHERE name = 'bob'"


@pytest.mark.parametrize("first", [TAKES, "SELECT balance FROM account"])
async def test_an_operation_that_leaves_statements_unexecuted_is_refused(bench, first):
    """SQLite runs what stands behind a statement with rows when these are read, which nobody has to do."""
    left_out = f"{first}; -- and then\n {'/* so */ ' * 40} {GIVES}"
    answers = [await bench.prepare(op="half", statements=left_out), await bench.do(op="half", statements=left_out)]
    for answer in answers:
        assert isinstance(answer, Refused)
        assert answer.reason.startswith("not_allowed: some statements did not run")
    assert (bench.balance("ann"), bench.balance("bob")) == (100, 100)
    assert isinstance(await bench.do(op="half", statements=left_out, read=True), Done)
    assert bench.balance("bob") == 110


async def test_a_compensation_that_leaves_statements_unexecuted_has_no_effect(bench):
    step = await bench.do(kind="step", op="wholly", statements=f"{GIVES}; {TAKES}")
    assert isinstance(step, Done)
    bench.other.execute("CREATE TABLE news(id INTEGER PRIMARY KEY)")
    step = await bench.do(kind="step", op="wholly", statements=f"{GIVES}; {TAKES}; DELETE FROM news", read=True)
    answer = await bench.decide(Undo, step.gid)
    assert isinstance(answer, Pending)
    assert answer.reason.startswith("not_allowed: some statements did not run")
    assert (bench.balance("ann"), bench.balance("bob")) == (80, 120)


@pytest.mark.parametrize("end", ["; ", "; -- and no more", ";; /* and; no more */ ;", "; /* and no end", ""])
async def test_comments_after_the_last_statement_are_not_statements(bench, end):
    assert isinstance(await bench.prepare(op="half", statements=f"SELECT ';' FROM account{end}"), ReadOnly)
    assert isinstance(await bench.prepare(op="half", statements=f"{TAKES}{end}"), Prepared)


async def test_a_write_with_unread_rows_does_not_prevent_a_savepoint(bench):
    everybody = "UPDATE account SET balance = balance - 1 RETURNING balance"
    assert isinstance(await bench.do(op="around_savepoint", statement=everybody), Done)
    assert bench.rows("SELECT balance FROM account") == [(98,)] * 3


async def test_a_coroutine_is_refused_as_an_operation(bench):
    for ask in (bench.prepare, bench.do):
        answer = await ask(op="later")
        assert type(answer) is Refused
        assert answer.reason.startswith("is_async: an async operation does nothing on SQLite; write it as a plain")


@pytest.mark.parametrize("how", ["refuse", "refuse later", "raise"])
async def test_an_operation_that_takes_a_lock_for_a_duplicate_is_refused_as_locked(bench, how):
    """The row may never come: the other branch has only prepared it."""
    first = await bench.prepare(op="open", name="dee")
    assert locked(await bench.prepare(op="open", name="dee", how=how))
    step = await bench.do(op="open", name="dee", how=how)
    assert isinstance(step, Pending)
    assert step.reason.startswith("locked: account: held by")
    await bench.commit(first.gid)
    refused = await bench.prepare(op="open", name="dee", how=how)
    assert (refused.reason, refused.retryable) == (
        "operation_failed" if how == "raise" else "duplicate_account",
        False,
    )


async def test_an_operation_may_take_another_row_instead_of_a_locked_one(bench, caplog):
    _warn_of_skipped_row.cache_clear()
    await bench.prepare(op="open", name="dee")
    assert isinstance(await bench.prepare(op="open", name="dee", how="another"), Prepared)
    assert "write ON CONFLICT DO NOTHING" in caplog.text
    assert locked(await bench.prepare(op="open_if_missing", name="dee")), "the advice must not lose the row either"


@pytest.mark.parametrize(("names", "is_reported"), [(["dee"], True), (["dee", "ann"], False), (["ann"], False)])
async def test_a_caught_conflict_for_an_explicit_lock_causes_a_warning(bench, caplog, names, is_reported):
    await bench.prepare(op="open", name="dee")
    assert not isinstance(await bench.prepare(op="lock_any", names=names), Refused)
    assert ("caught the conflict for a lock on account" in caplog.text) is is_reported


async def test_an_operation_that_ignores_duplicates_does_not_succeed_on_a_locked_row(bench):
    """Otherwise it would report a row as stored that disappears when the other branch aborts."""
    first = await bench.prepare(op="open", name="dee")
    assert locked(await bench.prepare(op="open", name="dee", how="ignore"))
    step = await bench.do(op="open", name="dee", how="ignore")
    assert isinstance(step, Pending)
    assert step.reason.startswith(f"locked: account: held by transaction {first.gid}")
    await bench.abort(first.gid)
    for _ in ("new", "a real duplicate"):
        assert isinstance(await bench.do(op="open", name="dee", how="ignore"), Done)
        assert bench.balance("dee") == 0


@pytest.mark.parametrize(
    ("method", "bindings"), [("execute", ["dee"]), ("executemany", [["dee"]]), ("executemany", [["eve"], ["dee"]])]
)
@pytest.mark.parametrize("with_get", [False, True])
async def test_a_lock_error_that_is_caught_on_a_reused_cursor_is_noticed(bench, method, bindings, with_get):
    payload = {"op": "open_on_cursor", "method": method, "bindings": bindings, "with_get": with_get}
    first = await bench.prepare(op="open", name="dee")
    assert (await bench.do(**payload)).reason.startswith("locked: account")
    await bench.abort(first.gid)
    assert isinstance(await bench.do(**payload), Done)
    assert bench.balance("dee") == 0


async def test_a_repeated_prepare_gets_the_recorded_refusal(bench):
    refused = await bench.prepare(op="fail", how="refuse", gid="shop-1-50")
    assert refused == Refused(gid="shop-1-50", branch="b", reason="not today", retryable=True)
    assert await bench.prepare(SPEND, gid="shop-1-50") == refused


async def test_a_batch_holds_all_kinds_and_answers_in_order(bench):
    old = await bench.prepare(SPEND)
    answers = await bench.handle(
        bench.prepare_of("UPDATE account SET balance = 1 WHERE name = 'bob'"),
        bench.prepare_of(SPEND),
        Envelope(Commit(gid=old.gid, branch="b"), Stamp(epoch=1)),
        bench.prepare_of(SPEND),
        Envelope(Abort(gid="shop-1-99", branch="b"), Stamp(epoch=1)),
        Envelope(Commit(gid="shop-1-98", branch="b"), Stamp(epoch=1)),
    )
    # The commit goes first, so only the second of the two that touch the same row is refused.
    assert [type(answer) for answer in answers] == [Prepared, Prepared, Acked, Refused, Acked, Contradicted]
    assert locked(answers[3])
    assert bench.balance("ann") == 90


# ------------------------------------------------------------------------------------------------ restarts


async def test_prepared_branches_and_their_locks_survive_a_restart(bench):
    vote = await bench.prepare(SPEND)
    (found,) = await bench.restart()
    assert (found.gid, found.branch, found.prepared_at) == (vote.gid, "b", 1000.0)
    assert locked(await bench.prepare(SPEND))
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert bench.balance("ann") == 90


async def test_the_epoch_survives_a_restart(bench):
    await bench.prepare(SPEND, epoch=7)
    await bench.restart()
    assert isinstance(answer := await bench.prepare(SPEND, epoch=6), StaleEpoch)
    assert answer.epoch == 7


async def test_records_are_pruned_below_the_floor_only_and_the_floor_survives(bench):
    ended = [await bench.prepare(f"INSERT INTO account VALUES ('n{i}', 1, NULL)") for i in range(4)]
    await bench.commit(ended[0].gid)
    await bench.abort(ended[1].gid)
    await bench.commit(ended[3].gid)
    kept = "SELECT number & 255, state FROM outlast_branch ORDER BY number"
    assert bench.rows(kept) == [(1, "committed"), (2, "aborted"), (3, "prepared"), (4, "committed")]
    await bench.commit(ended[3].gid, floor=ended[3].gid)
    assert bench.rows(kept) == [(3, "prepared"), (4, "committed")]

    await bench.restart()
    for gone in ended[:2]:
        late = await bench.prepare("UPDATE account SET balance = 7", gid=gone.gid)
        assert late == Refused(gid=gone.gid, branch="b", reason="ended")
        assert isinstance(await bench.commit(gone.gid), Acked)
        assert isinstance(await bench.abort(gone.gid), Acked)
    assert isinstance(await bench.commit(ended[2].gid), Acked), "below the floor, and still prepared"
    assert bench.rows(kept)[-1] == (4, "committed")


async def test_pruning_goes_on_in_bounded_pieces(tmp_path):
    bench = Bench(tmp_path, pruned_per_batch=1)
    await bench.start()
    await bench.handle(*(Envelope(Abort(gid=bench.gid(), branch="b"), Stamp(epoch=1)) for _ in range(10)))
    left = []
    for _ in range(4):
        await bench.abort("shop-1-99", floor="shop-1-99")
        left.append(bench.other.execute("SELECT count(*) FROM outlast_branch WHERE number & 255 < 99").get)
    assert left == [7, 4, 1, 0]
    await bench.stop()


async def test_two_managers_never_share_a_database(bench):
    second = SqliteManager(bench.path, operations)
    with pytest.raises(AlreadyOpen, match=r"shop\.db is in use"):
        await second.open()
    await second.close()
    assert isinstance(await bench.prepare(SPEND), Prepared)


async def test_a_link_to_the_database_is_the_same_database(bench, tmp_path):
    (tmp_path / "alias.db").symlink_to(bench.path)
    second = SqliteManager(tmp_path / "alias.db", operations)
    with pytest.raises(AlreadyOpen):
        await second.open()
    await second.close()


FORKS = """
import os, sys
from pathlib import Path
from outlast.participants.records.file import AlreadyOpen, lock_exclusively, unlock

path = Path(sys.argv[1])
lock = lock_exclusively(path)
(begun, begin), (over, end) = os.pipe(), os.pipe()
if os.fork() == 0:
    os.close(end)
    os.write(begin, b"!")
    os.read(over, 1)  # until its parent has ended
    os._exit(0)
os.read(begun, 1)
try:
    lock_exclusively(path)
except AlreadyOpen:
    unlock(lock)
    unlock(lock_exclusively(path))
    print("all is well")
"""


@pytest.mark.slow
def test_a_child_neither_keeps_nor_opens_its_parents_lock(tmp_path):
    """As of a pool of processes in a worker that is killed: another worker must take over."""
    words = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKS, str(tmp_path / "shop.db")]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "all is well\n", "")


# ------------------------------------------------------------------------------------------------ keys and locks


@pytest.mark.parametrize(
    ("table", "why"),
    [
        ("CREATE TABLE log(line)", "table log has no explicit primary key"),
        ("CREATE TABLE log(line TEXT PRIMARY KEY)", "table log allows NULL in its primary key"),
        ("CREATE TABLE log(id INTEGER PRIMARY KEY DESC, x)", "table log allows NULL in its primary key"),
        ("CREATE TABLE log(id INTEGER PRIMARY KEY, x, y AS (x + 1))", "table log has a generated column"),
        (
            "CREATE TABLE log(id INTEGER PRIMARY KEY, x); CREATE UNIQUE INDEX up ON log(upper(x))",
            "has the unique index up on an expression",
        ),
        ("CREATE TABLE log(id INTEGER PRIMARY KEY, x REFERENCES gone)", "references gone, which is missing"),
        ("CREATE TABLE log(id INTEGER PRIMARY KEY, x REFERENCES account)", "references account.name from x, which has"),
        ("CREATE VIRTUAL TABLE log USING fts5(line)", "table log is a virtual table"),
    ],
)
async def test_tables_that_cannot_be_changed_safely_are_refused_at_the_start(tmp_path, table, why):
    bench = Bench(tmp_path, schema=SCHEMA + table)
    with pytest.raises(SchemaUnfit, match=why):
        await bench.start()
    await bench.manager.close()


def still_open(path):
    """What this process can read of a deleted database."""
    contents = {}
    for each in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # the list itself
            name = os.readlink(f"/proc/self/fd/{each}").removesuffix(" (deleted)")
            if name in (str(path), f"{path}-wal"):
                contents[name] = Path(f"/proc/self/fd/{each}").read_bytes()
    return contents


def put_back(contents):
    for path, content in contents.items():
        Path(path).write_bytes(content)


async def test_a_database_that_is_deleted_under_its_participant_is_noticed_and_can_be_saved(tmp_path):
    bench = Bench(tmp_path)
    await bench.start()
    gid = bench.gid()
    assert isinstance(await bench.prepare(SPEND, gid=gid), Prepared)
    bench.other.close()
    for each in tmp_path.glob("shop.db*"):
        each.unlink()
    for _ in range(2):  # a new file in its place is none of its own either
        with pytest.raises(Unavailable, match=f"ALARM: .*shop.db was deleted .* /proc/{os.getpid()}/fd"):
            await bench.commit(gid)
        bench.path.touch()
    contents = still_open(bench.path)
    await bench.manager.close()
    put_back(contents)
    assert [each.gid for each in await bench.start()] == [gid]
    assert isinstance(await bench.commit(gid), Acked)
    await bench.stop()


async def test_the_options_suggested_for_unsupported_tables_can_be_pasted(tmp_path):
    more = "CREATE TABLE IF NOT EXISTS 'A b'(x); CREATE VIRTUAL TABLE IF NOT EXISTS found USING fts5(line)"
    bench = Bench(tmp_path, schema=SCHEMA + more)
    with pytest.raises(SchemaUnfit) as error:
        await bench.start()
    await bench.manager.close()
    words = shlex.split(str(error.value).partition("exclude it with ")[2].partition(" (")[0])
    assert words == ["--leave-alone", "a b", "--leave-alone", "found"]
    bench.settings = SqliteSettings(left_alone=frozenset(words[1::2]))
    await bench.start()
    await bench.stop()


async def test_unfit_tables_may_be_left_alone_but_not_changed(tmp_path):
    bench = Bench(tmp_path, schema=SCHEMA + "CREATE TABLE IF NOT EXISTS Log(line)", left_alone=frozenset(["log"]))
    await bench.start()
    refused = await bench.prepare(SPEND, "INSERT INTO log VALUES ('spent')")
    assert refused.reason.startswith("not_allowed: table Log has no explicit primary key")
    await bench.stop()


async def test_a_first_schema_runs_once_and_then_creates_what_is_missing(tmp_path):
    def manager(script):
        return SqliteManager(tmp_path / "x.db", operations, first_schema=script)

    first = """\ufeff-- what we sell; and how many
        CREATE TABLE items(sku TEXT PRIMARY KEY NOT NULL, stock INTEGER NOT NULL, note TEXT DEFAULT 'a;b');
        /* to begin with */ INSERT INTO items(sku, stock) VALUES ('tea', 10);
        CREATE TRIGGER less AFTER UPDATE ON items BEGIN SELECT 1; SELECT 2; END;
        UPDATE items SET stock = stock + 1"""
    more = (
        first
        + "; /* later */ CREATE UNIQUE INDEX notes ON items(note); CREATE TABLE price(sku TEXT PRIMARY KEY NOT NULL)"
    )
    for script in (first, first, more, more):
        served = manager(script)
        await served.open()
        await served.close()
    db = apsw.Connection(str(tmp_path / "x.db"))
    assert db.execute("SELECT sku, stock FROM items").fetchall() == [("tea", 11)]
    names = {name for (name,) in db.execute("SELECT name FROM sqlite_schema WHERE name NOT LIKE 'outlast%'")}
    assert {"items", "less", "notes", "price"} <= names
    with pytest.raises(apsw.SQLError, match="no such table"):
        await manager("CREATE INDEX i ON absent(a)").open()


DUMP = """PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE line(id INTEGER PRIMARY KEY AUTOINCREMENT, sku TEXT REFERENCES items(sku), note TEXT);
INSERT INTO line VALUES(1,'tea','a;b''; -- it is
strong');
CREATE TABLE items(sku TEXT PRIMARY KEY NOT NULL);
INSERT INTO items VALUES('tea');
CREATE TABLE sqlite_sequence(name,seq);
DELETE FROM sqlite_sequence;
INSERT INTO sqlite_sequence VALUES('line',7);
CREATE TRIGGER less AFTER UPDATE ON items BEGIN SELECT 1; SELECT 2; END;
COMMIT;
"""


@pytest.mark.parametrize("dump", [DUMP, DUMP.partition("\n")[2]], ids=["of sqlite3", "of Python"])
async def test_a_dump_is_a_schema(dump, tmp_path):
    for _ in range(2):
        served = SqliteManager(tmp_path / "x.db", operations, first_schema=dump)
        await served.open()
        await served.close()
    db = apsw.Connection(str(tmp_path / "x.db"))
    assert db.execute("SELECT note, seq FROM line, sqlite_sequence").fetchall() == [("a;b'; -- it is\nstrong", 7)]


@pytest.mark.parametrize(
    ("script", "says"),
    [
        ("-- PostgreSQL\n\nSET lock_timeout = 0;", 'line 3 of the schema: near "SET"'),
        ("\n\\restrict x\n", "line 2 of the schema: unrecognized token"),
        ("CREATE TABLE `a` (\n `b` int\n) ENGINE=InnoDB;", 'line 3 of the schema: near "="'),
        ("/* one;\ntwo */ CREATE TABLE a(b);\nCREATE TABLE c(", "line 3 of the schema: incomplete input"),
        (DUMP.replace("COMMIT;", "ROLLBACK; -- due to errors"), "line 12 of the schema is a ROLLBACK"),
    ],
)
async def test_an_invalid_schema_is_refused_with_its_line_number(tmp_path, script, says):
    with pytest.raises(apsw.SQLError, match=re.escape(says)):
        await SqliteManager(tmp_path / "x.db", operations, first_schema=script).open()


async def test_tables_that_appear_later_are_guarded_or_refused(bench):
    bench.other.execute("CREATE TABLE log(line); CREATE TABLE later(id INTEGER PRIMARY KEY, x)")
    refused = await bench.prepare("INSERT INTO log VALUES ('spent')")
    assert refused.reason.startswith("not_allowed: table log has no explicit primary key")
    vote = await bench.prepare("INSERT INTO later VALUES (1, 2)")
    with pytest.raises(apsw.ConstraintError, match="locked by a prepared transaction: later"):
        bench.other.execute("INSERT INTO later VALUES (1, 3)")
    await bench.commit(vote.gid)
    assert bench.rows("SELECT * FROM later") == [(1, 2)]


async def test_a_locked_row_refuses_at_once_and_is_free_after_the_decision(bench):
    first = await bench.prepare(SPEND)
    assert locked(await bench.prepare(SPEND))
    assert locked(await bench.prepare("DELETE FROM account WHERE name = 'ann'"))
    assert isinstance(await bench.prepare("UPDATE account SET balance = 5 WHERE name = 'bob'"), Prepared)
    await bench.abort(first.gid)
    assert isinstance(await bench.prepare(SPEND), Prepared)


async def test_two_branches_cannot_insert_the_same_key(bench):
    insert = "INSERT INTO account VALUES ('dee', 1, NULL)"
    first = await bench.prepare(insert)
    assert locked(await bench.prepare(insert))
    await bench.commit(first.gid)
    refused = await bench.prepare(insert)
    assert refused.reason == "constraint: UNIQUE constraint failed: account.name"
    assert not refused.retryable


async def test_old_and_new_values_of_unique_columns_are_locked(bench):
    await bench.prepare("UPDATE account SET email = 'new@shop' WHERE name = 'ann'")
    for email in ("ann@shop", "new@shop"):
        # Only the value collides: the rows are different ones.
        answer = await bench.prepare(f"UPDATE account SET email = '{email}' WHERE name = 'bob'")
        assert isinstance(answer, Refused), "the old value may come back, the new one may come"
    assert isinstance(await bench.prepare("UPDATE account SET email = 'x@shop' WHERE name = 'bob'"), Prepared)


async def test_a_unique_value_changed_by_a_prepared_branch_cannot_be_referenced(tmp_path):
    more = "CREATE TABLE IF NOT EXISTS letter(id INTEGER PRIMARY KEY, email TEXT NOT NULL REFERENCES account(email));"
    bench = Bench(tmp_path, schema=SCHEMA + more)
    await bench.start()
    await bench.prepare("UPDATE account SET email = 'new@shop' WHERE name = 'ann'")
    assert locked(await bench.prepare("INSERT INTO letter VALUES (1, 'ann@shop')"))
    await bench.stop()


def test_the_modes_exclude_each_other_as_the_table_in_the_manual_says():
    excludes = {(held, wanted) for held in Mode for wanted in _EXCLUDES[held]}
    assert excludes == {(wanted, held) for held, wanted in excludes}
    compatible = {frozenset(pair) for pair in itertools.product(Mode, Mode) if pair not in excludes}
    assert compatible == {
        frozenset({Mode.KEY_SHARE}),
        frozenset({Mode.SHARE}),
        frozenset({Mode.KEY_SHARE, Mode.SHARE}),
        frozenset({Mode.KEY_SHARE, Mode.UPDATE}),
    }
    for weaker, stronger in itertools.pairwise(Mode):
        assert _EXCLUDES[weaker] <= _EXCLUDES[stronger], "the strongest wish of a branch stands for all"


async def test_nulls_do_not_collide(bench):
    assert isinstance(await bench.prepare("INSERT INTO account VALUES ('dee', 1, NULL)"), Prepared)
    assert isinstance(await bench.prepare("INSERT INTO account VALUES ('eve', 1, NULL)"), Prepared)


@pytest.mark.parametrize(
    ("column", "first", "second"),
    [
        ("TEXT COLLATE NOCASE", "'Ann'", "'aNN'"),
        ("TEXT COLLATE RTRIM", "'ann'", "'ann  '"),
        ("", "1", "1.0"),
        ("REAL", "1", "1.0"),
        ("", "x'00ff'", "X'00FF'"),
        ("TEXT", "'it''s'", "'it''s'"),
    ],
)
async def test_values_that_an_index_takes_for_equal_collide(tmp_path, column, first, second):
    bench = Bench(tmp_path, schema=f"CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, u {column} UNIQUE)")
    await bench.start()
    assert isinstance(await bench.prepare(f"INSERT INTO t VALUES (1, {first})"), Prepared)
    assert locked(await bench.prepare(f"INSERT INTO t VALUES (2, {second})"), "t")
    with pytest.raises(apsw.ConstraintError, match="locked by"):
        bench.other.execute(f"INSERT INTO t VALUES (3, {second})")
    await bench.stop()


async def test_a_key_of_several_columns_is_locked_whole_when_one_of_them_changes(tmp_path):
    schema = "CREATE TABLE IF NOT EXISTS seat(id INTEGER PRIMARY KEY, row TEXT, place INTEGER, UNIQUE(row, place))"
    bench = Bench(tmp_path, schema=f"{schema}; INSERT INTO seat VALUES (1, 'A', 1), (2, 'A', 2) ON CONFLICT DO NOTHING")
    await bench.start()
    vote = await bench.prepare("UPDATE seat SET place = 9 WHERE id = 1")
    assert locked(await bench.prepare("INSERT INTO seat VALUES (3, 'A', 9)"), "seat")
    assert isinstance(await bench.prepare("INSERT INTO seat VALUES (3, 'B', 9)"), Prepared)
    await bench.commit(vote.gid)
    assert bench.rows("SELECT place FROM seat WHERE id = 1") == [(9,)]
    await bench.stop()


async def test_a_row_that_changes_its_primary_key_is_locked_under_both(bench):
    vote = await bench.prepare("UPDATE account SET name = 'anna' WHERE name = 'ann'")
    assert locked(await bench.prepare("INSERT INTO account VALUES ('anna', 1, NULL)"))
    assert locked(await bench.prepare(SPEND))
    await bench.commit(vote.gid)
    assert bench.balance("anna") == 100


async def test_keys_that_sqlite_assigns_collide_instead_of_overwriting(tmp_path):
    bench = Bench(tmp_path, schema="CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY AUTOINCREMENT, x)")
    await bench.start()
    first = await bench.prepare("INSERT INTO t(x) VALUES ('a')")
    assert locked(await bench.prepare("INSERT INTO t(x) VALUES ('b')"), "t")
    await bench.commit(first.gid)
    await bench.done("INSERT INTO t(x) VALUES ('b')")
    assert bench.rows("SELECT * FROM t") == [(1, "a"), (2, "b")]
    await bench.stop()


async def test_parents_of_new_rows_stay_but_may_change_otherwise(bench):
    child = await bench.prepare("INSERT INTO entry VALUES ('e1', 'ann')")
    assert locked(await bench.prepare("DELETE FROM account WHERE name = 'ann'"))
    assert locked(await bench.prepare("UPDATE account SET name = 'anna' WHERE name = 'ann'"))
    parent = await bench.prepare(SPEND)
    assert isinstance(parent, Prepared), "the balance has nothing to do with who refers to the account"
    assert isinstance(await bench.commit(child.gid), Acked)
    assert isinstance(await bench.commit(parent.gid), Acked)
    assert bench.balance("ann") == 90
    assert bench.rows("PRAGMA foreign_key_check") == []


async def test_a_row_deleted_by_a_prepared_branch_cannot_be_referenced(bench):
    gone = await bench.prepare("DELETE FROM account WHERE name = 'ann'")
    assert locked(await bench.prepare("INSERT INTO entry VALUES ('e1', 'ann')"))
    await bench.commit(gone.gid)
    refused = await bench.prepare("INSERT INTO entry VALUES ('e1', 'ann')")
    assert refused.reason == "constraint: a foreign key has no parent"


async def test_deferred_foreign_keys_are_checked_before_the_vote(bench):
    refused = await bench.prepare("INSERT INTO entry VALUES ('e1', 'nobody')")
    assert refused == Refused(gid=refused.gid, branch="b", reason="constraint: a foreign key has no parent")
    both = ("INSERT INTO entry VALUES ('e1', 'dee')", "INSERT INTO account VALUES ('dee', 1, NULL)")
    assert isinstance(await bench.prepare(*both), Prepared), "the parent may come later in the same branch"


async def test_cascades_are_part_of_the_branch_and_happen_once(bench):
    await bench.done("INSERT INTO entry VALUES ('e1', 'ann'), ('e2', 'ann'), ('e3', 'bob')")
    gone = await bench.prepare("DELETE FROM account WHERE name = 'ann'")
    assert locked(await bench.prepare("DELETE FROM entry WHERE id = 'e2'"), "entry")
    assert isinstance(await bench.commit(gone.gid), Acked)
    assert bench.rows("SELECT id FROM entry") == [("e3",)]


async def test_triggers_run_once_while_the_branch_works(tmp_path):
    bench = Bench(
        tmp_path,
        schema="""
        CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, x INTEGER);
        CREATE TABLE IF NOT EXISTS total(id INTEGER PRIMARY KEY, x INTEGER);
        INSERT INTO total VALUES (1, 0) ON CONFLICT DO NOTHING;
        CREATE TRIGGER IF NOT EXISTS adds AFTER INSERT ON t BEGIN UPDATE total SET x = x + NEW.x; END;
        """,
    )
    await bench.start()
    first = await bench.prepare("INSERT INTO t VALUES (1, 5)")
    assert locked(await bench.prepare("INSERT INTO t VALUES (2, 5)"), "total")
    await bench.commit(first.gid)
    assert bench.rows("SELECT x FROM total") == [(5,)]
    await bench.stop()


async def test_a_shared_lock_keeps_what_a_branch_decided_by(bench):
    # Without it each of the two would see the other's row as it was, and both would go ahead (write skew).
    first = await bench.prepare(
        op="share", account="ann", statements=["UPDATE account SET balance = 0 WHERE name = 'bob'"]
    )
    assert isinstance(first, Prepared)
    second = await bench.prepare(op="share", account="bob", statements=[SPEND])
    assert locked(second)
    assert locked(await bench.prepare(SPEND)), "nobody changes what is shared"
    third = await bench.prepare(op="share", account="ann", statements=[])
    assert isinstance(third, Prepared), "two may share; and to hold a lock is something to decide about"
    await bench.commit(first.gid)
    await bench.abort(third.gid)
    assert isinstance(await bench.prepare(SPEND), Prepared)


async def test_a_shared_lock_on_an_absent_row_blocks_its_insertion(bench):
    vote = await bench.prepare(op="share", account="dee", statements=[])
    assert locked(await bench.prepare("INSERT INTO account VALUES ('dee', 1, NULL)"))
    await bench.commit(vote.gid)
    assert isinstance(await bench.prepare("INSERT INTO account VALUES ('dee', 1, NULL)"), Prepared)


_VALUES = st.one_of(
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    st.text(st.characters(codec="utf-8"), max_size=8),
    st.sampled_from(["it's", "a\0b", "Ä a ", "A ", "ß", "İ"]),
    st.binary(max_size=4),
)
_MEMORY = apsw.Connection(":memory:")


@given(value=_VALUES, collation=st.sampled_from(["BINARY", "NOCASE", "RTRIM"]))
def test_the_guards_and_the_locks_write_a_key_alike(value, collation):
    key = Key(table="t", name="", columns=(0,), column_names=("c",), collations=(collation,))
    query = f"SELECT {key.expression('NEW')} FROM (SELECT ? AS {quoted('c')}) AS NEW"
    assert key.text([value]) == _MEMORY.execute(query, (value,)).get


@given(one=_VALUES, other=_VALUES, collation=st.sampled_from(["BINARY", "NOCASE", "RTRIM"]))
def test_values_that_sqlite_takes_for_equal_have_the_same_key(one, other, collation):
    key = Key(table="t", name="", columns=(0,), column_names=("c",), collations=(collation,))
    if _MEMORY.execute(f"SELECT ? = ? COLLATE {collation}", (one, other)).get:
        assert key.text([one]) == key.text([other])


# ------------------------------------------------------------------------------------------------ other connections


async def test_other_connections_cannot_change_locked_rows(bench):
    await bench.prepare(
        SPEND, "INSERT INTO account VALUES ('dee', 1, 'dee@shop')", "DELETE FROM account WHERE name = 'cy'"
    )
    for statement in (
        "UPDATE account SET balance = 0 WHERE name = 'ann'",
        "DELETE FROM account WHERE name = 'ann'",
        "INSERT INTO account VALUES ('dee', 2, NULL)",
        "UPDATE account SET email = 'dee@shop' WHERE name = 'bob'",
        "UPDATE account SET name = 'dee' WHERE name = 'bob'",
        "INSERT OR REPLACE INTO account VALUES ('ann', 0, NULL)",
        "INSERT OR IGNORE INTO account VALUES ('eve', 0, 'dee@shop')",
        "UPDATE account SET balance = 0 WHERE name = 'cy'",
    ):
        with pytest.raises(apsw.ConstraintError, match="locked by a prepared transaction: account"):
            bench.other.execute(statement)
    bench.other.execute("UPDATE account SET balance = 55 WHERE name = 'bob'")
    assert bench.balance("bob") == 55


async def test_other_connections_may_change_parents_of_prepared_rows_but_not_remove_them(bench):
    await bench.prepare("INSERT INTO entry VALUES ('e1', 'ann')")
    bench.other.execute("UPDATE account SET balance = 55 WHERE name = 'ann'")
    with pytest.raises(apsw.ConstraintError, match="locked by"):
        bench.other.execute("DELETE FROM account WHERE name = 'ann'")
    with pytest.raises(apsw.ConstraintError, match="locked by"):
        bench.other.execute("UPDATE account SET name = 'anna' WHERE name = 'ann'")


async def test_a_write_that_bypasses_the_guard_is_detected_at_the_commit(bench, caplog):
    victim = await bench.prepare(SPEND)
    bystander = await bench.prepare("UPDATE account SET balance = 1 WHERE name = 'bob'")
    bench.other.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    bench.other.execute("UPDATE account SET balance = 3 WHERE name = 'ann'")
    with caplog.at_level(logging.ERROR):
        answers = await bench.handle(
            *(Envelope(Commit(gid=each.gid, branch="b"), Stamp(epoch=1)) for each in (victim, bystander))
        )
    assert answers == [
        Contradicted(gid=victim.gid, branch="b", state="prepared"),
        Acked(gid=bystander.gid, branch="b"),
    ]
    assert "ALARM" in caplog.text
    assert (bench.balance("ann"), bench.balance("bob")) == (3, 1)
    assert [each.gid for each in await bench.manager.in_doubt()] == [victim.gid]
    bench.other.execute("UPDATE account SET balance = 100 WHERE name = 'ann'")
    assert isinstance(await bench.commit(victim.gid), Acked), "once a person has put it right"
    assert bench.balance("ann") == 90


async def test_a_table_that_is_gone_is_not_acked(bench, caplog):
    vote = await bench.prepare("INSERT INTO entry VALUES ('e1', 'ann')")
    bench.other.execute("DROP TABLE entry")
    with caplog.at_level(logging.ERROR):
        assert isinstance(await bench.commit(vote.gid), Contradicted)
    assert "ALARM" in caplog.text


async def prepare_payment(bench):
    bench.other.execute("CREATE TABLE payment(id INTEGER PRIMARY KEY NOT NULL, fee, cents)")
    return await bench.prepare(SPEND, "INSERT INTO payment VALUES (17, 3, 500)")


def rebuild_payments(bench, columns):
    bench.other.execute(f"DROP TABLE payment; CREATE TABLE payment(id INTEGER PRIMARY KEY NOT NULL, {columns})")


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_commit_waits_while_a_migration_has_moved_its_columns(bench, caplog, restarts):
    vote = await prepare_payment(bench)
    rebuild_payments(bench, "cents, tip")
    if restarts:
        await bench.stop()
        await bench.start()
    assert isinstance(await bench.commit(vote.gid), Contradicted)
    assert "restore its columns in this order: id, fee, cents" in caplog.text
    assert (bench.rows("SELECT * FROM payment"), bench.balance("ann")) == ([], 100)
    rebuild_payments(bench, "fee, cents, tip")
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert bench.rows("SELECT fee, cents, tip FROM payment") == [(3, 500, None)]


async def test_a_commit_raises_an_alarm_if_a_column_may_have_been_replaced(bench, caplog):
    vote = await prepare_payment(bench)
    rebuild_payments(bench, "fee_cents, cents")
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert "ALARM: table payment has lost the columns fee since" in caplog.text
    assert bench.rows("SELECT fee_cents, cents FROM payment") == [(3, 500)]


@pytest.mark.parametrize("restarts", [False, True])
async def test_rebuilding_a_table_with_locked_rows_raises_an_alarm(bench, caplog, restarts):
    vote = await prepare_payment(bench)
    bench.other.execute("CREATE TABLE unrelated(id INTEGER PRIMARY KEY NOT NULL)")
    await bench.prepare("SELECT 1")
    assert "ALARM" not in caplog.text
    rebuild_payments(bench, "fee, cents")
    if restarts:
        await bench.restart()
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert caplog.text.count("ALARM: table payment was rebuilt while prepared branches had locked") == 1


async def test_a_rebuild_that_keeps_the_old_table_raises_an_alarm(bench, caplog):
    vote = await prepare_payment(bench)
    bench.other.execute("ALTER TABLE payment RENAME TO payment_old")
    bench.other.execute("CREATE TABLE payment(id INTEGER PRIMARY KEY NOT NULL, fee, cents)")
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert caplog.text.count("ALARM: table payment was rebuilt") == 1


async def test_the_manuals_repair_shows_the_changes_of_a_stuck_branch_and_releases_its_locks(bench, capsys):
    vote = await prepare_payment(bench)
    rebuild_payments(bench, "cents, tip")
    assert isinstance(await bench.commit(vote.gid), Contradicted)
    section = (ROOT / "docs/TROUBLESHOOTING.md").read_text().partition("### A SQLite branch cannot commit")[2]
    script = section.partition("```python")[2].partition("```")[0]
    exec(script.replace("shop.db", bench.other.filename), {})
    assert f"{vote.gid} {vote.branch} INSERT payment None -> (17, 3, 500)" in capsys.readouterr().out
    assert isinstance(await bench.abort(vote.gid), Acked)
    bench.other.execute(SPEND)
    assert bench.balance("ann") < 100


async def test_a_commit_warns_that_a_backfill_has_missed_its_rows(bench, caplog):
    vote = await prepare_payment(bench)
    bench.other.execute("ALTER TABLE account ADD COLUMN nickname")
    bench.other.execute("ALTER TABLE payment ADD COLUMN euros; UPDATE payment SET euros = cents / 100")
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert "table payment has gained the columns euros since" in caplog.text
    assert "table account has gained" not in caplog.text, "the branch only updates that table"
    assert "ALARM" not in caplog.text


async def test_two_phase_commit_refuses_a_change_to_a_sequence_instead_of_dropping_it(bench):
    bench.other.execute("CREATE TABLE invoice(id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO invoice VALUES (1)")
    jump = "UPDATE sqlite_sequence SET seq = 1000"
    for statement in (jump, 'UPDATE OR REPLACE "main"."sqlite_sequence" SET seq = 9', "DELETE FROM sqlite_sequence"):
        assert (await bench.prepare(statement)).reason.startswith("not_allowed: a two-phase commit cannot record")
    insert = "INSERT INTO invoice SELECT seq + 1 FROM sqlite_sequence -- no need to update sqlite_sequence"
    vote = await bench.prepare(insert, f"{jump} WHERE name = 'no'")
    assert isinstance(await bench.commit(vote.gid), Acked)
    assert isinstance(await bench.do(op="sql", statements=[jump]), Done)
    assert bench.rows("SELECT seq FROM sqlite_sequence WHERE name = 'invoice'") == [(1000,)]


async def test_a_writer_that_does_not_let_go_makes_the_batch_unknown(tmp_path):
    bench = Bench(tmp_path, busy_within_s=0.05)
    await bench.start()
    bench.other.execute("BEGIN IMMEDIATE")
    with pytest.raises(Unavailable, match="another connection has held the write lock") as raised:
        await bench.prepare(SPEND)
    assert raised.value.cause is Cause.DATABASE_LOCKED
    bench.other.execute("ROLLBACK")
    assert isinstance(await bench.prepare(SPEND), Prepared)
    await bench.stop()


# ------------------------------------------------------------------------------------------------ bad operations


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        ({"op": "fail", "how": "refuse"}, "not today"),
        ({"op": "fail", "how": "raise"}, "operation_failed"),
        ({"op": "fail", "how": "exit"}, "operation_failed"),
        (
            {"op": "fail", "how": "unserializable"},
            (
                "result_not_json: object is not JSON serializable; "
                "return plain data, such as a dict of the fields you need"
            ),
        ),
        ({"op": "fail", "how": "large"}, "result_too_large"),
        ({"op": "nothing"}, "unknown_operation: nothing"),
        ({"op": 3}, "bad_payload"),
        ({"how": "refuse"}, "bad_payload"),
        ({"op": "fail"}, "bad_arguments: fail needs how"),
        ({"op": "fail", "how": 3}, "bad_arguments: argument how of fail must be a string"),
        ({"op": "fail", "how": "refuse", "more": 1}, "bad_arguments: fail takes no more"),
        ({"op": "sql", "statements": ["CREATE TABLE t(x)"]}, "not_allowed: an operation cannot change the schema"),
        ({"op": "sql", "statements": [SPEND, "COMMIT"]}, "not_allowed: transaction"),
        ({"op": "sql", "statements": [SPEND, "RELEASE outlast_work"]}, "not_allowed: savepoint"),
        ({"op": "sql", "statements": [SPEND, "SELECT 1; COMMIT"]}, "not_allowed: transaction"),
        ({"op": "sql", "statements": ["PRAGMA synchronous = OFF"]}, "not_allowed: pragma"),
        ({"op": "sql", "statements": ["ATTACH ':memory:' AS x"]}, "not_allowed: attach"),
        ({"op": "sql", "statements": ["CREATE TEMP TABLE t(x)"]}, "not_allowed"),
        ({"op": "sql", "statements": ["DELETE FROM outlast_lock"]}, "not_allowed: table outlast_lock"),
        ({"op": "sql", "statements": ["DELETE FROM sqlite_schema"]}, ""),
        ({"op": "sql", "statements": ["SELECT nonsense"]}, "operation_failed"),
        ({"op": "sql", "statements": ["INSERT INTO account VALUES ('dee', NULL, NULL)"]}, "constraint: NOT NULL"),
        (
            {"op": "sql", "statements": ["INSERT OR ROLLBACK INTO account VALUES ('ann', 1, NULL)"]},
            "constraint: UNIQUE",
        ),
    ],
)
async def test_a_failing_operation_fails_only_its_own_branch(bench, caplog, payload, reason):
    await bench.done("UPDATE account SET balance = 4 WHERE name = 'bob'")
    before, bad, after = await bench.handle(
        bench.prepare_of("UPDATE account SET balance = 1 WHERE name = 'bob'"),
        bench.prepare_of(**payload),
        bench.prepare_of("UPDATE account SET balance = 2 WHERE name = 'cy'"),
    )
    assert isinstance(bad, Refused)
    assert bad.reason.startswith(reason)
    assert "secret" not in bad.reason
    assert isinstance(before, Prepared)
    assert isinstance(after, Prepared)
    assert isinstance(await bench.commit(before.gid), Acked)
    assert (bench.balance("ann"), bench.balance("bob"), bench.balance("cy")) == (100, 1, 100)
    if reason == "operation_failed":
        assert "Traceback" in caplog.text


@pytest.mark.parametrize("writes", [False, True])
async def test_sql_that_takes_too_long_is_refused(tmp_path, writes):
    bench = Bench(tmp_path, operation_within_s=0.05)
    await bench.start()
    endless = "WITH RECURSIVE c(x) AS (VALUES(0) UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c"
    if writes:
        endless = f"UPDATE account SET balance = ({endless})"
    # An interrupted write takes the whole transaction with it, so the others' work is done again.
    good, slow = await bench.handle(bench.prepare_of(SPEND), bench.prepare_of(endless))
    assert isinstance(good, Prepared)
    assert slow == Refused(gid=slow.gid, branch="b", reason="too_slow", retryable=True)
    await bench.commit(good.gid)
    assert bench.balance("ann") == 90
    await bench.stop()


async def test_a_branch_cannot_be_used_after_its_operation(tmp_path):
    escaped = []
    ops = Operations()

    @ops.operation("escape")
    def escape(branch: SqliteBranch) -> None:
        escaped.append(branch)
        escaped.append(branch.execute("SELECT * FROM account"))

    bench = Bench(tmp_path, ops=ops)
    await bench.start()
    assert isinstance(await bench.prepare(op="escape"), ReadOnly)
    with pytest.raises(RuntimeError):
        escaped[0].execute("SELECT 1")
    with pytest.raises(apsw.CursorClosedError):
        next(escaped[1])
    await bench.stop()


async def test_the_number_and_size_of_prepared_branches_are_limited(tmp_path):
    bench = Bench(tmp_path, batch_limit=2, prepared_limit=2, redo_limit_bytes=1000)
    await bench.start()
    large = await bench.prepare("INSERT INTO account VALUES ('dee', 1, hex(zeroblob(2000)))")
    assert large.reason.startswith("changes_too_large")
    votes = [await bench.prepare(f"INSERT INTO account VALUES ('n{i}', 1, NULL)") for i in range(3)]
    assert [type(vote) for vote in votes] == [Prepared, Prepared, Refused]
    assert (votes[2].reason, votes[2].retryable) == ("too_many_prepared", True)
    await bench.abort(votes[0].gid)
    again = await bench.prepare("INSERT INTO account VALUES ('n9', 1, NULL)")
    assert isinstance(again, Prepared)
    await bench.commit(again.gid)
    await bench.restart()
    assert isinstance(await bench.prepare(SPEND), Prepared)
    assert isinstance(await bench.prepare("DELETE FROM account WHERE name = 'cy'"), Refused)
    await bench.stop()


def test_operations_are_checked_when_they_are_registered():
    def fit(branch: SqliteBranch) -> None: ...

    def bare(branch: SqliteBranch, x) -> None: ...

    def odd(branch: SqliteBranch, x: complex) -> None: ...

    ops = Operations()
    ops.operation("one")(fit)
    with pytest.raises(ValueError, match="twice"):
        ops.operation("one")(fit)
    with pytest.raises(TypeError, match="annotation"):
        ops.operation("two")(bare)
    with pytest.raises(TypeError, match="complex"):
        ops.operation("three")(odd)
    assert ops.names == ("one",)


# ------------------------------------------------------------------------------------------------ the disk


async def test_a_full_disk_makes_the_batch_unknown_and_the_next_one_works(bench):
    kept = await bench.prepare(SPEND)
    assert isinstance(kept, Prepared)
    # The limit belongs to the connection, so it is gone with it.
    await bench.manager._call(lambda: bench.manager._store._db.pragma("max_page_count", 1))
    grow = bench.prepare_of("INSERT INTO account VALUES ('dee', 1, hex(zeroblob(100000)))")
    with pytest.raises(Unavailable, match="Full") as raised:
        await bench.handle(bench.prepare_of("UPDATE account SET balance = 1 WHERE name = 'bob'"), grow)
    assert raised.value.cause is Cause.STORAGE_FAILED
    assert [each.gid for each in await bench.manager.in_doubt()] == [kept.gid]
    assert isinstance((await bench.handle(grow))[0], Prepared)
    assert isinstance(await bench.commit(kept.gid), Acked)


class FaultyFile(apsw.VFSFile):
    def __init__(self, vfs, name, flags):
        self._vfs = vfs
        super().__init__("", name, flags)

    def xSync(self, flags):  # noqa: N802  # SQLite's name
        self._vfs.syncs += 1
        if self._vfs.failing:
            self._vfs.failed += 1
            raise apsw.IOError("the device says no")
        super().xSync(flags)


class FaultyVfs(apsw.VFS):
    def __init__(self, name):
        self.syncs = self.failed = 0
        self.failing = False
        super().__init__(name, "")

    def xOpen(self, name, flags):  # noqa: N802  # SQLite's name
        return FaultyFile(self, name, flags)


@pytest.fixture
async def faulty(tmp_path):
    bench = Bench(tmp_path)
    disk = FaultyVfs("faulty")
    bench.vfs = "faulty"
    await bench.start()
    yield bench, disk
    await bench.stop()
    disk.unregister()


async def test_a_batch_needs_only_one_sync(faulty):
    bench, disk = faulty
    warm = await bench.prepare(SPEND)
    before = disk.syncs
    votes = await bench.handle(
        Envelope(Commit(gid=warm.gid, branch="b"), Stamp(epoch=1)),
        *(bench.prepare_of(f"INSERT INTO account VALUES ('n{i}', 1, NULL)") for i in range(50)),
    )
    assert all(isinstance(vote, (Acked, Prepared)) for vote in votes)
    assert disk.syncs - before == 1


def step_of(number):
    payload = f'{{"op":"sql","statements":["INSERT INTO account VALUES (\'s{number}\', 1, NULL)"]}}'.encode()
    return Envelope(Do(gid=f"shop-1-{number}", branch="b", payload=payload, kind="pivot"), Stamp(epoch=1))


async def test_all_steps_of_a_batch_need_only_one_sync(faulty):
    bench, disk = faulty
    before = disk.syncs
    done = await bench.handle(*(step_of(number) for number in range(1, 51)), bench.prepare_of(SPEND, gid="shop-1-99"))
    assert [type(answer) for answer in done] == [Done] * 50 + [Prepared]
    assert disk.syncs - before == 1
    assert len(bench.rows("SELECT 1 FROM account WHERE name GLOB 's*'")) == 50


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
async def test_a_step_is_not_done_when_its_sync_has_failed(faulty):
    bench, disk = faulty
    disk.failing = True
    with pytest.raises(Unavailable, match="IO") as raised:
        await bench.handle(step_of(1))
    assert raised.value.cause is Cause.STORAGE_FAILED
    assert disk.failed, "the fault must have been met"
    disk.failing = False
    assert isinstance((await bench.handle(step_of(1)))[0], Done), "it would break the primary key if it were done twice"


async def test_nothing_is_synced_when_nothing_changed(faulty):
    bench, disk = faulty
    vote = await bench.prepare(SPEND)
    before = disk.syncs
    assert await bench.prepare(SPEND, gid=vote.gid) == vote
    assert disk.syncs == before


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
async def test_a_failed_sync_is_no_vote(faulty):
    bench, disk = faulty
    await bench.done(SPEND)
    disk.failing = True
    request = bench.prepare_of("UPDATE account SET balance = 1 WHERE name = 'bob'")
    with pytest.raises(Unavailable, match="IO"):
        await bench.handle(request)
    assert disk.failed, "the fault must have been met"
    disk.failing = False
    assert isinstance((await bench.handle(request))[0], Prepared)
    assert isinstance(await bench.commit(request.message.gid), Acked)
    assert (bench.balance("ann"), bench.balance("bob")) == (90, 1)


async def test_a_file_that_is_not_a_database_is_refused_at_startup(tmp_path):
    (tmp_path / "shop.db").write_text("no database at all, but quite a long text " * 50)
    bench = Bench(tmp_path)
    with pytest.raises(apsw.NotADBError):
        await bench.start()
    await bench.manager.close()


# ------------------------------------------------------------------------------------------------ many at once


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_any_mixture_of_branches_ends_as_the_committed_ones_say(tmp_path, seed):
    import random

    rng = random.Random(seed)
    bench = Bench(tmp_path)
    await bench.start()
    expected = {"ann": 100, "bob": 100, "cy": 100}
    held: dict[str, dict[str, int]] = {}
    votes = 0
    for _ in range(60):
        batch, moves = [], {}
        for gid in rng.sample(sorted(held), rng.randint(0, len(held))):
            if rng.random() < 0.7:
                batch.append(Envelope(Commit(gid=gid, branch="b"), Stamp(epoch=1)))
                for name, amount in held.pop(gid).items():
                    expected[name] += amount
            else:
                batch.append(Envelope(Abort(gid=gid, branch="b"), Stamp(epoch=1)))
                del held[gid]
        for _ in range(rng.randint(0, 4)):
            names, amount = rng.sample(sorted(expected), 2), rng.randint(1, 9)
            move = {names[0]: -amount, names[1]: amount}
            request = bench.prepare_of(
                *(f"UPDATE account SET balance = balance + {n} WHERE name = '{name}'" for name, n in move.items())
            )
            batch.append(request)
            moves[request.message.gid] = move
        for answer in await bench.handle(*batch) if batch else ():
            assert isinstance(answer, (Acked, Prepared)) or locked(answer), answer
            if isinstance(answer, Prepared):
                votes += 1
                held[answer.gid] = moves[answer.gid]
        assert {name: bench.balance(name) for name in expected} == expected
        if rng.random() < 0.1:
            assert {each.gid for each in await bench.restart()} == set(held)
    assert votes > 20
    await bench.stop()


async def test_the_event_loop_is_free_while_a_batch_runs(tmp_path):
    ops = Operations()
    begun, seen = threading.Event(), threading.Event()

    @ops.operation("slow")
    def slow(branch: SqliteBranch) -> None:
        begun.set()
        if not seen.wait(10):
            raise TimeoutError("nobody was free to see it run")

    bench = Bench(tmp_path, ops=ops)
    await bench.start()
    task = asyncio.ensure_future(bench.prepare(op="slow"))
    await eventually(begun.is_set)
    seen.set()
    assert isinstance(await task, ReadOnly)
    await bench.stop()


# ------------------------------------------------------------------------------------------------ many prepared


@pytest.mark.slow
async def test_a_branch_costs_the_same_however_many_others_are_prepared(bench):
    """In steps of SQLite's virtual machine, which no busy machine changes."""
    steps, db = [], bench.manager._store._db

    async def cost(ending, *, floor=None):
        del steps[:]
        name = f"'{bench.last}'"
        vote = await bench.prepare(f"INSERT INTO account VALUES ({name}, 1, NULL)", floor=floor)
        assert isinstance(vote, Prepared)
        assert isinstance(await bench.decide(ending, vote.gid, floor=floor), Acked)
        return sum(steps)

    db.trace_v2(
        apsw.SQLITE_TRACE_PROFILE, lambda event: steps.append(event["stmt_status"]["SQLITE_STMTSTATUS_VM_STEP"])
    )
    await cost(Commit)  # which learns the schema
    alone = [await cost(Commit), await cost(Abort), await cost(Commit, floor="shop-1-1")]
    for _ in range(8):
        batch = [bench.prepare_of(f"INSERT INTO account VALUES ('x{bench.last}', 1, NULL)") for _ in range(250)]
        assert {type(answer) for answer in await bench.handle(*batch)} == {Prepared}
    among_many = [await cost(Commit), await cost(Abort), await cost(Commit, floor="shop-1-2")]
    assert min(alone) > 100, "the steps are counted"
    assert all(after <= 1.2 * before for before, after in zip(alone, among_many, strict=True)), (alone, among_many)
    await bench.manager.in_doubt()
    assert steps[-1] > 2000, "what does grow with them is seen"
