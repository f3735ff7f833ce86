"""Parameters and results in an operation are those that PyMySQL gives, in either of the server's escaping modes."""

from datetime import date, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from sqlalchemy import inspect, text

from outlast import Operations
from outlast.testing import trial
from tests.support.mysql_drivers import connect, rows

pytest_plugins = ["tests.support.mariadb_fixtures"]

AWKWARD = "O'Brien\\' OR 1 -- \0\n\"%s"
QUERIES = [
    ("SELECT HEX(%s), %s", (AWKWARD.encode() + b"\xff", AWKWARD)),
    ("SELECT %s IN %s, %s IN %s", (AWKWARD, ("a", AWKWARD), "b", (AWKWARD,))),
    ("SELECT %(one)s IN %(list)s, 100 %% 7", {"one": AWKWARD, "list": [AWKWARD, "a"]}),
    ("SELECT %s, %s, %s, %s, %s", (None, Decimal("1.50"), UUID(int=7), date(2026, 1, 7), timedelta(hours=30))),
]


@pytest.fixture
def root(each_server, each_database):
    with connect("pymysql", each_server, each_database, autocommit=True) as root:
        yield root
        rows(root, "SET GLOBAL sql_mode = DEFAULT")


@pytest.fixture
def dsn(each_server, each_database):
    return each_server.dsn(each_database)


def observed(dsn, function):
    operations, seen = Operations("shop"), []

    @operations.operation
    def observe(branch) -> None:
        seen.append(function(branch))

    with trial(dsn, operations) as tried:
        tried.run(observe.call())
    return seen[0]


@pytest.mark.parametrize("mode", ["", "NO_BACKSLASH_ESCAPES"])
def test_parameters_arrive_unchanged(dsn, root, mode):
    expected = [list(rows(root, *query)) for query in QUERIES]
    assert expected[1] == [(1, 0)]
    rows(root, "SET GLOBAL sql_mode = %s", [mode])
    assert observed(dsn, lambda branch: [branch.fetch(*query) for query in QUERIES]) == expected


def test_a_session_reads_the_rows_of_a_procedure_and_counts_an_unchanged_upsert(dsn, root):
    rows(root, "CREATE TABLE stock(sku int PRIMARY KEY, count int)")
    rows(root, "INSERT INTO stock VALUES (1, 5)")
    rows(root, "CREATE PROCEDURE levels() SELECT sku, count FROM stock")

    def observe(branch):
        with branch.session() as session:
            upsert = session.execute(text("INSERT INTO stock VALUES (1, 5) ON DUPLICATE KEY UPDATE count = 5"))
            assert inspect(session.connection()).has_table("stock")
            return upsert.rowcount, session.execute(text("CALL levels()")).mappings().all()

    assert observed(dsn, observe) == (1, [{"sku": 1, "count": 5}])
