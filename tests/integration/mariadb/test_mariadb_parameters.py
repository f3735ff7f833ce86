"""Parameters and results in an operation are those that PyMySQL gives, in either of the server's escaping modes."""

from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from sqlalchemy import column, inspect, table, text, update

from outlast import Operations, Refuse
from outlast.participants.mariadb import insert_ids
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
        rows(root, "SET GLOBAL sql_mode = DEFAULT, GLOBAL completion_type = DEFAULT")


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


def test_lastrowid_is_0_after_an_ignored_insert_and_a_stale_last_id_is_reported(dsn, root, caplog):
    insert_ids._report.cache_clear()
    rows(root, "CREATE TABLE customer(id int AUTO_INCREMENT PRIMARY KEY, email varchar(20) UNIQUE)")
    rows(root, "CREATE TABLE tag(customer int, name varchar(20), PRIMARY KEY(customer, name))")
    rows(root, "INSERT INTO customer VALUES (1, 'old')")

    def observe(branch):
        seen = []
        for statement in (
            "INSERT INTO `customer` VALUES (7, 'new')",
            "INSERT INTO tag VALUES (7, 'gold')",
            "INSERT IGNORE INTO tag VALUES (7, 'gold')",
            "INSERT IGNORE customer(email) VALUES ('old')",
        ):
            branch.execute(statement)
            seen.append((branch.lastrowid, branch.last_id, caplog.text.count("had skipped a duplicate")))
        return seen

    assert observed(dsn, observe) == [(7, 7, 0), (0, 7, 0), (0, 7, 1), (0, 7, 2)]
    assert caplog.text.count("ALARM") == 1


def test_each_thread_gets_the_ids_of_its_own_inserts(dsn, root):
    rows(root, "CREATE TABLE line(id int AUTO_INCREMENT PRIMARY KEY)")

    def observe(branch):
        def ids():
            return branch.lastrowid, branch.last_id

        with ThreadPoolExecutor(1) as pool:
            pool.submit(branch.execute, "INSERT INTO line VALUES ()").result()
            before_its_own_insert = ids()
            branch.execute("INSERT INTO line VALUES ()")
            return before_its_own_insert, ids(), pool.submit(ids).result()

    assert observed(dsn, observe) == ((1, 1), (2, 2), (1, 1))


def test_an_id_that_may_be_the_functions_or_its_jobs_is_refused(dsn, root):
    rows(root, "CREATE TABLE line(id int AUTO_INCREMENT PRIMARY KEY)")

    def observe(branch):
        branch.execute("INSERT INTO line VALUES ()")
        with ThreadPoolExecutor(1) as pool:
            pool.submit(branch.execute, "INSERT INTO line VALUES ()").result()
        return branch.lastrowid

    with pytest.raises(Refuse, match="concurrent_statements"):
        observed(dsn, observe)


@pytest.mark.parametrize("scheme", ["mysql+pymysql", "mysql", "mariadb"])
def test_a_session_has_the_dialect_of_a_sqlalchemy_url_and_never_ignores_a_limit(each_server, dsn, root, scheme):
    rows(root, "CREATE TABLE voucher(id int PRIMARY KEY, used int)")
    rows(root, "INSERT INTO voucher VALUES (1, 0), (2, 0), (3, 0)")
    voucher = table("voucher", column("id"), column("used"))
    claim = update(voucher).where(voucher.c.used == 0).values(used=1)

    def observe(branch):
        with branch.session() as session:
            limited = [claim.with_dialect_options(**{option: 1}) for option in ("mysql_limit", "mariadb_limit")]
            return session.connection().dialect.name, [session.execute(each).rowcount for each in limited]

    dialect = "mysql" if "+" in scheme else each_server.kind
    assert observed(f"{scheme}://{dsn.partition('://')[2]}", observe) == (dialect, [1, 1])


def test_a_participant_does_not_inherit_chained_transactions(dsn, root):
    rows(root, "SET GLOBAL completion_type = 'CHAIN'")
    assert observed(dsn, lambda branch: branch.fetch("SELECT @@completion_type")) == [("NO_CHAIN",)]
