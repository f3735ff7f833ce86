"""The threads of a function take turns on its SQLite branch, although APSW would reject an overlap."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import apsw
import pytest
from sqlalchemy import text

from tests.support.any_bench import alarms
from tests.support.roles import PAY, run_as
from tests.support.sqlite_bench import bench

__all__ = ["bench"]

WITHIN_S = 10
LONGER_THAN_APSW_WAITS_S = 0.5
HOLD = "SELECT 1 UNION ALL SELECT hold()"


async def outcome(bench, function, role="operation"):
    """The refusal's code, or None, and how many payments were committed."""
    reason = await run_as(bench, role, function)
    return reason and reason.partition(":")[0], 100 - await bench.balance("ann")


def define_hold(branch, running):
    """Defines an SQL function that keeps the connection busy until APSW would have rejected another thread."""

    def hold():
        running.set()
        threading.Event().wait(LONGER_THAN_APSW_WAITS_S)

    branch.live_connection().create_scalar_function("hold", hold)


def pay_in_a_session(branch):
    with branch.session() as session:
        session.execute(text(PAY))


def pay_in_a_savepoint(branch):
    with branch.transaction():
        branch.execute(PAY)


WAYS_TO_PAY = {
    "execute": lambda branch: branch.execute(PAY),
    "one": lambda branch: branch.one(PAY),
    "session": pay_in_a_session,
    "savepoint": pay_in_a_savepoint,
}


@pytest.mark.parametrize("way", WAYS_TO_PAY)
async def test_a_thread_waits_while_the_function_reads_rows(bench, caplog, way):
    running = threading.Event()

    def pay(branch):
        assert running.wait(WITHIN_S)
        WAYS_TO_PAY[way](branch)

    def function(branch):
        define_hold(branch, running)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(pay, branch)  # an error in the job would go unnoticed
            list(branch.execute(HOLD))

    assert await outcome(bench, function) == (None, 1)
    assert not alarms(caplog)


USES_OF_A_CURSOR = {
    "next": next,
    "fetchone": lambda cursor: cursor.fetchone(),
    "fetchall": lambda cursor: cursor.fetchall(),
    "get": lambda cursor: cursor.get,
    "description": lambda cursor: cursor.description,
    "get_description": lambda cursor: cursor.get_description(),
    "close": lambda cursor: cursor.close(),
    "execute": lambda cursor: cursor.execute("SELECT 2").get,
}


@pytest.mark.parametrize("use", USES_OF_A_CURSOR)
async def test_an_earlier_cursor_waits_for_the_statement_of_a_thread(bench, use):
    running, results = threading.Event(), []

    def function(branch):
        define_hold(branch, running)
        results.append(USES_OF_A_CURSOR[use](branch.execute("SELECT 1")))
        cursor = branch.execute("SELECT 1")
        with ThreadPoolExecutor(1) as pool:
            job = pool.submit(lambda: branch.execute(HOLD).fetchall())
            assert running.wait(WITHIN_S)
            results.append(USES_OF_A_CURSOR[use](cursor))
            job.result()

    assert await outcome(bench, function) == (None, 0)
    alone, beside_a_thread = results
    assert beside_a_thread == alone


async def test_the_function_ends_only_after_the_running_statement_of_a_thread(bench):
    running, jobs = threading.Event(), []

    def function(branch):
        define_hold(branch, running)
        jobs.append(pool.submit(branch.execute, f"{PAY} AND hold() IS NULL"))
        assert running.wait(WITHIN_S)

    with ThreadPoolExecutor(1) as pool:
        assert await outcome(bench, function) == (None, 1)
        assert jobs[0].exception() is None


LATE_WRITES = {
    "execute": ("SELECT 1", lambda cursor: cursor.execute(PAY)),
    "executemany": ("SELECT 1", lambda cursor: cursor.executemany(PAY, [()])),
    "rest of a script": (f"SELECT 1; {PAY}", list),
    "connection": ("SELECT 1", lambda cursor: cursor.connection.execute(PAY)),
}


@pytest.mark.parametrize("way", LATE_WRITES)
async def test_a_cursor_cannot_write_after_the_transaction_is_lost(bench, way):
    sql, write = LATE_WRITES[way]

    def function(branch):
        cursor = branch.execute(sql)
        with suppress(apsw.ConstraintError):
            branch.execute("INSERT OR ROLLBACK INTO account (name, balance) VALUES ('ann', 1)")
        write(cursor)

    reason, payments = await outcome(bench, function)
    assert (reason is not None, payments) == (True, 0)


async def test_each_thread_gets_the_row_count_of_its_own_statement(bench):
    counts = {}

    def add(branch, name):
        with branch.session() as session:
            update = text("UPDATE account SET balance = balance + 1 WHERE name = :name")
            return {session.execute(update, {"name": name}).rowcount for _ in range(100)}

    def function(branch):
        with ThreadPoolExecutor(2) as pool:
            counts.update(zip(["ann", "nobody"], pool.map(add, [branch] * 2, ["ann", "nobody"]), strict=True))

    assert await outcome(bench, function) == (None, -100)
    assert counts == {"ann": {1}, "nobody": {0}}


ADD = "INSERT INTO account (name, balance) VALUES (?, 1)"


@pytest.mark.parametrize("sql_function", ["last_insert_rowid", "changes"])
@pytest.mark.parametrize(("writers", "is_reported"), [("function job", True), ("job function", False), ("job", False)])
async def test_the_function_may_ask_about_the_write_of_its_job(bench, caplog, sql_function, writers, is_reported):
    def function(branch):
        with ThreadPoolExecutor(1) as pool:
            for writer in writers.split():
                if writer == "job":
                    pool.submit(branch.execute, ADD, [writer]).result()
                else:
                    branch.execute(ADD, [writer])
        expected = branch.one("SELECT max(rowid) FROM account") if sql_function == "last_insert_rowid" else (1,)
        assert branch.one(f"SELECT {sql_function}()") == expected

    assert await outcome(bench, function) == (None, 0)
    assert ("after another thread had written" in caplog.text) is is_reported


@pytest.mark.parametrize("sql_function", ["last_insert_rowid", "changes"])
@pytest.mark.parametrize(("has_written", "reason"), [(True, "concurrent_statements"), (False, None)])
async def test_a_job_that_asks_about_its_write_is_refused_if_another_job_has_written_since(
    bench, sql_function, has_written, reason
):
    def function(branch):
        def ask():
            if has_written:
                branch.execute(ADD, ["yan"])
            others.submit(branch.execute, ADD, ["zoe"]).result()
            branch.one(f"SELECT {sql_function}()")

        with ThreadPoolExecutor(1) as pool, ThreadPoolExecutor(1) as others:
            pool.submit(branch.execute, ADD, ["xia"]).result()  # an earlier job of the same thread
            pool.submit(ask).result()

    assert await outcome(bench, function) == (reason, 0)


@pytest.mark.parametrize("use", ["next", "fetchone", "fetchall", "get", "execute"])
async def test_a_block_in_another_thread_keeps_the_rows_of_a_returning_clause(bench, use):
    results = []

    def function(branch):
        sql = "UPDATE account SET balance = balance RETURNING name"
        results.append(USES_OF_A_CURSOR[use](branch.execute(sql)))
        cursor = branch.execute(sql)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(pay_in_a_savepoint, branch).result()
        results.append(USES_OF_A_CURSOR[use](cursor))

    assert await outcome(bench, function) == (None, 1)
    alone, beside_a_thread = results
    assert beside_a_thread == alone


@pytest.mark.parametrize("clause", ["", " RETURNING name"])
async def test_executemany_that_waits_for_a_thread_which_needs_the_branch_is_refused(bench, clause):
    def function(branch):
        def rows():
            yield (1,)
            pool.submit(branch.one, "SELECT 1").exception(WITHIN_S)  # the function ignores the error
            yield (1,)

        with ThreadPoolExecutor(1) as pool:
            branch.execute("SELECT 1").executemany(f"{PAY} AND ?{clause}", rows()).fetchall()

    assert await outcome(bench, function) == ("concurrent_statements", 0)


@pytest.mark.parametrize("clause", ["", " RETURNING name"])
async def test_executemany_runs_each_row_before_it_reads_the_next(bench, clause):
    def function(branch):
        def new_names():
            row = []
            for name in ("yan", "zoe", "yan"):
                if branch.one("SELECT 1 FROM account WHERE name = ?", [name]) is None:
                    row[:] = [name]
                    yield row

        branch.execute("SELECT 1").executemany(ADD + clause, new_names()).fetchall()

    assert await outcome(bench, function) == (None, 0)
    assert await bench.sql("SELECT name FROM account WHERE balance = 1 ORDER BY name") == [("yan",), ("zoe",)]


async def test_executemany_cannot_read_its_rows_from_its_own_cursor(bench):
    def function(branch):
        cursor = branch.execute("SELECT name || '2' FROM account")
        cursor.executemany(ADD, cursor)

    reason, _ = await outcome(bench, function)
    assert (reason is None, await bench.sql("SELECT count(*) FROM account")) == (False, [(3,)])


@pytest.mark.parametrize(
    ("other", "then"),
    [
        ("UPDATE account SET balance = 2 WHERE name = 'bob'", "SELECT last_insert_rowid()"),
        ("INSERT INTO account VALUES ('zoe', 1)", "INSERT INTO account VALUES ('xia', 1); SELECT last_insert_rowid()"),
    ],
)
async def test_a_job_may_ask_for_a_rowid_that_is_still_its_own(bench, other, then):
    def function(branch):
        def ask():
            branch.execute(ADD, ["yan"])
            pool.submit(branch.execute, other).result()
            assert branch.execute(then).get == branch.execute("SELECT max(rowid) FROM account").get

        with ThreadPoolExecutor(2) as pool:
            pool.submit(ask).result()

    assert await outcome(bench, function) == (None, 0)


async def test_the_log_explains_a_caught_error_that_has_rolled_back_the_transaction(bench, caplog):
    def function(branch):
        with suppress(apsw.ConstraintError):
            branch.execute("INSERT OR ROLLBACK INTO account (name, balance) VALUES ('ann', 1)")

    assert await outcome(bench, function) == ("operation_failed", 0)
    assert "caught an error that had rolled back the whole transaction" in caplog.text
