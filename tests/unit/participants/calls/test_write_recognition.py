"""Which SQL counts as a write when it bypasses the branch."""

import pytest

from outlast.participants.calls.write_recognition import Effect, effect_with_result, is_write, may_write


@pytest.mark.parametrize(
    "sql",
    [
        "insert into t values (1)",
        b"UPDATE t SET a = 1",
        "-- a comment\n/* another */ DELETE FROM t",
        "SELECT 1; DROP TABLE t",
        "WITH gone AS (DELETE FROM t RETURNING a) SELECT * FROM gone",
        "WITH x AS (SELECT 1) UPDATE t SET a = 1",
        "COPY t (a) FROM STDIN",
        "SET STATEMENT time_zone = '+00:00' FOR INSERT INTO t VALUES (now())",
    ],
)
def test_a_write_is_recognized(sql):
    assert is_write(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM t FOR UPDATE",
        "SELECT '; DELETE FROM t', $$; DROP TABLE t$$ -- ; UPDATE t",
        "WITH x AS (SELECT 1) SELECT (replace(a, 'b', 'c')) FROM t",
        "COPY (SELECT a FROM t) TO STDOUT",
        "SAVEPOINT s",
        "SET STATEMENT max_statement_time = 1 FOR SELECT * FROM t FOR UPDATE",
        "SET TIME ZONE 'UTC'",
    ],
)
def test_a_read_is_not_a_write(sql):
    assert not is_write(sql)


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("UPDATE t SET a = 1", True),
        ("SELECT a FROM t FOR NO KEY UPDATE", True),
        ("select bank.transfer($1, 'from')", True),
        ("SELECT * FROM transfer($1)", True),
        ("SELECT count(*)\nFROM t", False),
        ("SELECT * FROM t WHERE a IN (1, 2)", False),
        ("SELECT * FROM generate_series(1, 5)", False),
        ("SELECT now()", False),
        ("SELECT 'FOR UPDATE'", False),
    ],
)
def test_locks_and_stored_functions_may_write(sql, expected):
    assert may_write(sql) == expected


@pytest.mark.parametrize(
    ("sql", "result", "expected"),
    [
        ("UPDATE t SET a = 1", "UPDATE 0", Effect.NONE),
        ("UPDATE t SET a = 1", "UPDATE 1", None),
        ("UPDATE t SET a = 1 RETURNING a", [], Effect.NONE),
        ("UPDATE t SET a = 1 RETURNING a", None, Effect.POSSIBLE_WRITE),
        ("UPDATE t SET a = 1 RETURNING a", 0, None),
        ("UPDATE t SET a = 'RETURNING'", [], None),
        ("UPDATE t SET a = 1", None, None),
        ("DELETE FROM t; UPDATE t SET a = 1", "UPDATE 0", None),
    ],
)
def test_only_some_results_show_that_a_write_has_changed_nothing(sql, result, expected):
    assert effect_with_result(sql, result) is expected


def test_a_t_string_is_read_as_psycopg_reads_it():
    seat, insert, query = "; DELETE", t"INSERT INTO ticket VALUES (1)", t"SELECT 1"
    assert is_write(t"UPDATE ticket SET seat = {seat}")
    assert is_write(t"{insert:q} RETURNING id")
    assert not is_write(t"SELECT * FROM ticket WHERE seat = {seat}")
    assert not is_write(t"{query:q} LIMIT 1")
