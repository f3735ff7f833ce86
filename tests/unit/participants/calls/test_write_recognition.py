"""Which SQL counts as a write when it bypasses the branch."""

import pytest

from outlast.participants.calls.outside_writes import is_write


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
