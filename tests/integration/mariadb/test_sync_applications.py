"""Synchronous applications on MariaDB and MySQL: whatever they do in an enlisted block works, or fails loudly.

tests/differential compares ordinary programs with local transactions. These tests cover mistakes and failures. The
application's user has only the privileges that the manual lists.
"""

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress

import django.db
import pytest
from django.db import connections
from django.db import transaction as django_transaction
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, text, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, sessionmaker

from outlast import Operations, SyncClient, TransactionAborted
from outlast.coordinator.client.loops import LoopBeside
from outlast.coordinator.protocol.messages import Gid
from outlast.participants.mariadb import MariaDbManager, enlisting, locking_reads
from outlast.participants.mariadb.names import xid_of
from outlast.participants.sqlalchemy import other_connections
from tests import ROOT
from tests.differential.enlisting import cluster
from tests.support.accounts import Account
from tests.support.flask_project import flask_project
from tests.support.mariadb import KINDS, WITHDRAW
from tests.support.mysql_drivers import DRIVERS, connect, django_database, django_settings, engine_of, module_of, rows

pytest_plugins = ["tests.support.mariadb_fixtures"]

DATABASE = "sync_applications"
USER = "sync_application"
ALIAS = "enlisted"
PATIENCE_S = 60.0
TAKE = "UPDATE account SET balance = balance - 10 WHERE name = '{}'"
UNTOUCHED = {"ann": 100, "bob": 100}


def wait_until(condition):
    until_s = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < until_s, "the condition did not come true"
        time.sleep(0.05)


class Bank:
    """A database with a participant, and a client of its cluster. root: a superuser's connection."""

    def __init__(self, server, root, url, client):
        self.server, self.root, self.url, self.client = server, root, url, client
        self.gid = None
        """The last transaction of `enlisted`."""

    def balances(self):
        return dict(rows(self.root, "SELECT name, balance FROM account"))

    def is_free(self):
        free = rows(self.root, "SELECT name FROM account FOR UPDATE SKIP LOCKED")
        return len(free) == len(UNTOUCHED) and not self.prepared()

    def prepared(self):
        return rows(self.root, "XA RECOVER")

    def kill(self, number):
        rows(self.root, f"KILL {number}")
        wait_until(lambda: not rows(self.root, f"SELECT 1 FROM information_schema.processlist WHERE id = {number}"))

    @contextmanager
    def enlisted(self, source, *, timeout_s=PATIENCE_S, **options):
        tx = None
        try:
            with self.client.transaction(timeout_s=timeout_s) as tx:
                self.gid = tx.gid
                with tx.enlist("bank", source, **options) as given:
                    yield given
        finally:
            if tx is not None:
                assert self.client.get(tx.gid, wait="ended", patience_s=PATIENCE_S).ended


@pytest.fixture(scope="module", params=KINDS)
def served(request):
    server, loop = request.getfixturevalue(request.param), LoopBeside()

    def run(work):
        return loop.begin(work)(PATIENCE_S)

    with ExitStack() as stack:
        stack.callback(loop.end)
        dsn = run(server.create_database(DATABASE))
        url = stack.enter_context(cluster(run, {"bank": MariaDbManager(dsn, Operations(), left_alone=["log"])}))
        root = stack.enter_context(connect("pymysql", server, DATABASE, autocommit=True))
        rows(root, "CREATE TABLE account(name varchar(20) PRIMARY KEY, balance int NOT NULL)")
        rows(root, "CREATE TABLE log(line int) ENGINE = MyISAM")
        rows(root, f"CREATE USER {USER}@localhost")
        stack.callback(rows, root, f"DROP USER {USER}@localhost")
        grants = {"account": "ALL", "log": "ALL", "outlast_branches": "SELECT, INSERT", "outlast_horizons": "SELECT"}
        for table, privileges in grants.items():
            rows(root, f"GRANT {privileges} ON {DATABASE}.{table} TO {USER}@localhost")
        rows(root, WITHDRAW)
        rows(root, f"GRANT EXECUTE ON PROCEDURE {DATABASE}.withdraw TO {USER}@localhost")
        if server.kind == "mysql":
            rows(root, f"GRANT XA_RECOVER_ADMIN ON *.* TO {USER}@localhost")
        yield Bank(server, root, url, stack.enter_context(SyncClient([url])))


@pytest.fixture
def bank(served):
    rows(served.root, "REPLACE INTO account VALUES ('ann', 100), ('bob', 100)")
    yield served
    wait_until(served.is_free)


@pytest.fixture(params=DRIVERS)
def driver(request):
    return request.param


@pytest.fixture
def dial(bank, driver):
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(connect(driver, bank.server, DATABASE, **{"user": USER, **options}))


@pytest.fixture
def engine(bank, driver, caplog):
    """With one connection, so that each test shows that it comes back."""
    engine = engine_of(driver, bank.server, DATABASE, user=USER, pool_size=1, max_overflow=0, pool_timeout=5)
    yield engine
    checked_out = engine.pool.checkedout()
    engine.dispose()
    assert checked_out == 0
    assert [record for record in caplog.get_records("call") if record.name.startswith("sqlalchemy")] == []


@pytest.fixture
def django_connection(bank, driver):
    settings = django_settings(driver, bank.server, DATABASE, USER=USER, CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=True)
    with django_database(ALIAS, settings):
        yield connections[ALIAS]
        connections[ALIAS].close()
        del connections[ALIAS]


@pytest.fixture(params=["driver", "sqlalchemy", "django"])
def source(request, bank, driver):
    """Returns what an application enlists. A driver's connection is a new one each time."""
    if request.param == "driver":
        return request.getfixturevalue("dial")
    same = request.getfixturevalue("engine" if request.param == "sqlalchemy" else "django_connection")
    return lambda: same


@pytest.fixture
def errors(driver):
    """What a failed statement raises in any of the libraries."""
    return (module_of(driver).Error, SQLAlchemyError, django.db.Error)


def run(given, statement):
    """Runs a statement on whatever `enlist` has yielded."""
    if not isinstance(given, Session):
        return rows(given, statement)
    result = given.execute(text(statement))
    return result.all() if result.returns_rows else []


def driver_of(given):
    if isinstance(given, Session):
        return given.connection().connection.driver_connection
    return given.connection if hasattr(given, "vendor") else given


def assert_only_the_next_transaction_commits(bank, source):
    assert bank.balances() == UNTOUCHED
    committed = "SELECT 1 FROM outlast_branches WHERE state = 'committed' AND number = %s"
    assert not rows(bank.root, committed, (Gid.parse(bank.gid).number,))
    with bank.enlisted(source()) as given:
        run(given, TAKE.format("ann"))
    assert bank.balances() == {"ann": 90, "bob": 100}


def deadlock(bank, given):
    """Makes the branch the victim of a deadlock: the server chooses the transaction that has changed fewer rows."""
    run(given, TAKE.format("ann"))
    with connect("pymysql", bank.server, DATABASE) as other, ThreadPoolExecutor(1) as thread:
        rows(other, TAKE.format("bob"))
        rows(other, f"INSERT INTO account VALUES {', '.join(f'({number}, 0)' for number in range(20))}")
        waiting = thread.submit(rows, other, TAKE.format("ann"))
        try:
            run(given, TAKE.format("bob"))
        finally:
            waiting.result()
            other.rollback()


# ------------------------------------------------------------------------------------------------ every library


def test_statements_that_would_commit_are_rejected(bank, source, errors):
    for statement in ("ALTER TABLE account COMMENT 'new'", "TRUNCATE account", "COMMIT", "BEGIN"):
        with pytest.raises(errors, match="XAER_RMFAIL"), bank.enlisted(source()) as given:
            run(given, TAKE.format("ann"))
            run(given, statement)
    assert_only_the_next_transaction_commits(bank, source)


def test_a_swallowed_rollback_aborts(bank, source, errors):
    with pytest.raises(TransactionAborted, match=r"rollback\(\) was called"), bank.enlisted(source()) as given:
        run(given, TAKE.format("ann"))
        for method in ("commit", "rollback"):
            with pytest.raises(errors, match=rf"{method}\(\) is not allowed on an enlisted connection"):
                getattr(driver_of(given), method)()
    assert_only_the_next_transaction_commits(bank, source)


def test_losing_a_named_lock_raises_an_alarm(bank, source, caplog):
    with bank.enlisted(source()) as given:
        run(given, "DO GET_LOCK(CONCAT('import_', CONNECTION_ID()), 0)")
        run(given, TAKE.format("ann"))
    assert ("has released the named locks" in caplog.text) is (bank.server.kind == "mariadb")


@pytest.mark.parametrize("calls_commit", [False, True])
def test_a_swallowed_commit_raises_an_alarm(bank, source, errors, caplog, calls_commit):
    with bank.enlisted(source()) as given:
        run(given, TAKE.format("ann"))
        if calls_commit:
            with pytest.raises(errors):
                driver_of(given).commit()
    assert ("called commit() on the enlisted connection" in caplog.text) is calls_commit


@pytest.mark.parametrize("statement", ["CALL withdraw(60)", "ROLLBACK"])
def test_a_rollback_statement_aborts_even_if_its_error_is_ignored(bank, source, errors, statement):
    with pytest.raises(TransactionAborted, match="tried to run ROLLBACK"), bank.enlisted(source()) as given:
        run(given, TAKE.format("bob"))
        with suppress(*errors):
            run(given, statement)
    assert_only_the_next_transaction_commits(bank, source)


@pytest.mark.parametrize("is_enlisted", [False, True])
def test_a_session_can_roll_back_a_failed_procedure_and_continue(bank, engine, is_enlisted):
    with bank.enlisted(engine) if is_enlisted else Session(engine) as session:
        run(session, "CALL withdraw(60)")
        session.rollback()
        run(session, "CALL withdraw(10)")
        session.commit()
    assert bank.balances() == {"ann": 90, "bob": 100}


def test_an_undone_call_does_not_hide_a_later_rollback(bank, source):
    with pytest.raises(TransactionAborted, match="tried to run ROLLBACK"), bank.enlisted(source()) as given:
        for statement in ("SAVEPOINT `a-1`", "CALL withdraw(1)", "ROLLBACK TO `a-1`", "CALL withdraw(60)"):
            run(given, statement)
    assert bank.balances() == UNTOUCHED


def test_a_failed_rollback_to_a_savepoint_undoes_nothing(bank, dial, errors):
    with pytest.raises(TransactionAborted, match="tried to run ROLLBACK"), bank.enlisted(dial()) as given:
        for statement in ("SAVEPOINT a", "CALL withdraw(60)", "RELEASE SAVEPOINT a"):
            run(given, statement)
        with pytest.raises(errors, match="does not exist"):
            run(given, "ROLLBACK TO a")
    assert bank.balances() == UNTOUCHED


def test_a_later_savepoint_does_not_hide_an_ignored_rollback(bank, engine):
    with pytest.raises(TransactionAborted, match="tried to run ROLLBACK"), bank.enlisted(engine) as session:
        run(session, "CALL withdraw(60)")
        session.commit()
        run(session, TAKE.format("bob"))
        session.rollback()
    assert bank.balances() == UNTOUCHED


def test_a_shared_lock_gets_a_warning_on_mariadb(bank, source, caplog):
    locking_reads._warn.cache_clear()
    with bank.enlisted(source()) as given:
        run(given, "SELECT 'LOCK IN SHARE MODE' FROM account FOR UPDATE")
        assert "shared lock" not in caplog.text
        run(given, "SELECT * FROM account LOCK IN SHARE MODE")
    assert ("releases shared locks" in caplog.text) == (bank.server.kind == "mariadb")


@pytest.mark.parametrize(
    ("isolation", "first_lock", "balance"), [(None, "", 100), (None, "FOR UPDATE", 90), ("read_committed", "", 90)]
)
def test_an_outdated_read_after_a_commit_and_a_lock_gets_a_warning(
    bank, engine, caplog, isolation, first_lock, balance
):
    locking_reads._warn.cache_clear()
    with bank.enlisted(engine, isolation=isolation) as session:
        run(session, f"SELECT * FROM account WHERE name = 'ann' {first_lock}")
        session.commit()
        rows(bank.root, TAKE.format("bob"))
        run(session, "SELECT * FROM account WHERE name = 'ann' FOR UPDATE")
        assert run(session, "SELECT balance FROM account WHERE name = 'bob'") == [(balance,)]
    assert ("may return outdated rows" in caplog.text) == (balance == 100)


def test_a_deadlock_is_raised_as_itself(bank, source, errors):
    with pytest.raises(errors, match="Deadlock found"), bank.enlisted(source()) as given:
        deadlock(bank, given)
    assert_only_the_next_transaction_commits(bank, source)


def test_a_swallowed_deadlock_aborts(bank, source, errors):
    with pytest.raises(TransactionAborted, match="deadlock"), bank.enlisted(source()) as given:
        with pytest.raises(errors, match="Deadlock found"):
            deadlock(bank, given)
        if isinstance(given, Session):
            given.rollback()
        with pytest.raises(errors, match="Move the retry loop outside" if isinstance(given, Session) else None):
            run(given, TAKE.format("bob"))
        if isinstance(given, Session):
            given.rollback()
    assert_only_the_next_transaction_commits(bank, source)


def test_a_lost_connection_is_not_reopened_within_the_block(bank, source, errors):
    with pytest.raises((TransactionAborted, *errors)), bank.enlisted(source()) as given:
        connection = driver_of(given)
        bank.kill(connection.thread_id())
        for _ in range(2):
            with pytest.raises(errors):
                connection.ping(True)
        with pytest.raises(errors):
            run(given, TAKE.format("bob"))
    assert_only_the_next_transaction_commits(bank, source)


def test_a_change_to_a_myisam_table_aborts(bank, source):
    with (
        pytest.raises(TransactionAborted, match=r"cannot be rolled back.*ENGINE = InnoDB"),
        bank.enlisted(source()) as given,
    ):
        run(given, "INSERT INTO log VALUES (1)")
        run(given, TAKE.format("ann"))
    assert_only_the_next_transaction_commits(bank, source)


def test_a_source_cannot_serve_two_branches_at_once(bank, dial, django_connection):
    for same in (dial(), django_connection):
        with pytest.raises(ValueError, match="in a transaction"), bank.client.transaction() as tx:
            with tx.enlist("bank", same):
                run(same, TAKE.format("ann"))
            with tx.enlist("bank", same, branch="second"):
                pytest.fail("it was enlisted")
        assert rows(same, "SELECT balance FROM account") == [(100,), (100,)]


def test_the_server_frees_the_locks_of_a_stalled_view(bank, django_connection):
    with pytest.raises(TransactionAborted, match="timeout"), bank.enlisted(django_connection, timeout_s=1):
        run(django_connection, TAKE.format("ann"))
        wait_until(bank.is_free)
        run(django_connection, TAKE.format("bob"))
    assert_only_the_next_transaction_commits(bank, lambda: django_connection)


def test_timeouts_and_the_isolation_level_end_with_the_branch(bank, source):
    def read_twice(**options):
        with suppress(KeyError), bank.enlisted(same, **options) as given:
            before = run(given, "SELECT balance FROM account")
            rows(bank.root, TAKE.format("bob"))
            is_repeatable = run(given, "SELECT balance FROM account") == before
            assert run(given, "SELECT @@net_write_timeout")[0][0] <= PATIENCE_S / 2
            raise KeyError
        return is_repeatable

    same = source()
    by_default = read_twice(timeout_s=PATIENCE_S / 2)
    other = "read_committed" if by_default else "repeatable_read"
    assert read_twice(timeout_s=PATIENCE_S / 2, isolation=other) != by_default
    assert read_twice(timeout_s=PATIENCE_S / 2) == by_default
    with bank.enlisted(same, timeout_s=300) as given:
        assert run(given, "SELECT @@net_write_timeout = @@GLOBAL.net_write_timeout") == [(1,)]


# ------------------------------------------------------------------------------------------- the drivers alone


def test_only_mariadb_closes_the_connection_and_the_next_statement_says_why(bank, dial, errors):
    connection = dial()
    with bank.enlisted(connection):
        run(connection, TAKE.format("ann"))
    connection.commit()
    if bank.server.kind == "mariadb":
        with pytest.raises(errors, match="open a new connection for each transaction"):
            connection.cursor()
        with pytest.raises(ValueError, match="needs a new connection"), bank.enlisted(connection):
            pytest.fail("it was enlisted")
        if not hasattr(connection, "connect"):
            return
        connection.connect()
    assert rows(connection, "SELECT @@wait_timeout = @@GLOBAL.wait_timeout") == [(1,)]
    run(connection, TAKE.format("bob"))
    connection.commit()
    assert bank.balances() == {"ann": 90, "bob": 90}


def test_a_connection_in_a_transaction_is_refused_and_keeps_its_work(bank, dial, monkeypatch):
    monkeypatch.setattr(enlisting, "_settled", set())
    connection = dial()
    run(connection, TAKE.format("ann"))
    with pytest.raises(ValueError, match="commit before you enlist it"), bank.enlisted(connection):
        pytest.fail("it was enlisted")
    connection.commit()
    assert bank.balances() == {"ann": 90, "bob": 100}


@pytest.mark.filterwarnings("ignore:The .?reconnect.* is deprecated")
def test_an_earlier_ping_does_not_leave_automatic_reconnects_on(bank, dial, errors):
    connection = dial(autocommit=True)
    connection.ping(True)
    with pytest.raises(TransactionAborted), bank.enlisted(connection):
        bank.kill(connection.thread_id())
        for _ in range(3):
            with pytest.raises(errors):
                run(connection, TAKE.format("ann"))
    assert_only_the_next_transaction_commits(bank, dial)


@pytest.mark.parametrize("driver", ["pymysql"])
def test_a_reconnect_that_the_guard_misses_leaves_no_marker(bank, dial):
    connection = dial(autocommit=True)
    reconnect = connection.connect
    with pytest.raises(TransactionAborted, match="replaced by a new one"), bank.enlisted(connection):
        run(connection, TAKE.format("ann"))
        connection.close()
        reconnect()
    assert_only_the_next_transaction_commits(bank, dial)


def test_an_unread_result_is_discarded_or_aborts(bank, dial, driver, errors):
    connection = dial()
    cursor = connection.cursor(module_of(driver).cursors.SSCursor)
    is_discarded = driver == "pymysql"
    expected = (
        pytest.warns(UserWarning, match="left incomplete")
        if is_discarded
        else pytest.raises(TransactionAborted, match="out of sync")
    )
    with expected, bank.enlisted(connection):
        run(connection, TAKE.format("ann"))
        cursor.execute("SELECT * FROM account")
        cursor.fetchone()
    with suppress(*errors):
        cursor.close()
    assert bank.balances()["ann"] == (90 if is_discarded else 100)


def test_any_cursor_class_and_binary_results_work(bank, dial, driver, monkeypatch):
    monkeypatch.setattr(enlisting, "_settled", set())
    with bank.enlisted(dial(cursorclass=module_of(driver).cursors.SSDictCursor, use_unicode=False)) as connection:
        run(connection, TAKE.format("ann"))
    assert bank.balances()["ann"] == 90


def test_changing_the_database_aborts(bank, dial):
    with pytest.raises(TransactionAborted, match="current database changed"), bank.enlisted(dial()) as connection:
        run(connection, TAKE.format("ann"))
        connection.select_db("information_schema")
    assert_only_the_next_transaction_commits(bank, dial)


def test_temporary_tables_work_on_mariadb_and_are_rejected_by_mysql(bank, dial, errors):
    is_allowed = bank.server.kind == "mariadb"
    expected = nullcontext() if is_allowed else pytest.raises(errors, match="Temporary tables cannot be accessed")
    with expected, bank.enlisted(dial(user="root")) as connection:
        run(connection, TAKE.format("ann"))
        run(connection, "CREATE TEMPORARY TABLE scratch(line int)")
    assert bank.balances()["ann"] == (90 if is_allowed else 100)


def test_a_branch_waits_for_those_prepared_before_a_restart(bank, dial, errors, monkeypatch):
    monkeypatch.setattr(enlisting, "_settled", set())
    monkeypatch.setattr(enlisting, "_OLDER_WITHIN_S", 0.1)
    rows(bank.root, "DELETE FROM outlast_horizons WHERE cluster = ''")  # this server process is new to the database
    older = dial()
    xid = xid_of("older-1-7", "bank", database=DATABASE, connection=older.thread_id()).sql
    for statement in (f"XA START {xid}", TAKE.format("bob"), f"XA END {xid}", f"XA PREPARE {xid}"):
        rows(older, statement)
    try:
        with pytest.raises(errors, match="locked by transaction older-1-7"), bank.enlisted(dial()):
            pytest.fail("it was enlisted")
    finally:
        rows(older, f"XA ROLLBACK {xid}")
    assert_only_the_next_transaction_commits(bank, dial)


@pytest.mark.parametrize(("privilege", "table"), [("INSERT", "outlast_branches"), ("SELECT", "outlast_horizons")])
def test_a_missing_privilege_on_outlasts_tables_is_explained(bank, dial, privilege, table):
    rows(bank.root, f"REVOKE {privilege} ON {DATABASE}.{table} FROM {USER}@localhost")
    try:
        refused = pytest.raises(TransactionAborted, match=f"command denied.*as a user with .*{privilege} on {table}")
        with refused, bank.enlisted(dial()) as given:
            run(given, TAKE.format("ann"))
    finally:
        rows(bank.root, f"GRANT {privilege} ON {DATABASE}.{table} TO {USER}@localhost")
    assert bank.balances() == UNTOUCHED


def test_an_engine_with_an_unsupported_driver_is_refused_by_the_drivers_name(bank):
    refused = pytest.raises(TypeError, match="Engine with the driver pysqlite cannot be enlisted by SyncClient")
    with refused, bank.enlisted(create_engine("sqlite://")):
        pytest.fail("it was enlisted")


@pytest.mark.parametrize("driver", ["pymysql"])
def test_unusable_options_are_refused(bank, dial):
    refusals = {"SERIALIZABLE": {"isolation": "serializable"}, "only for PostgreSQL": {"schema": "app"}}
    for message, options in refusals.items():
        with pytest.raises(ValueError, match=message), bank.enlisted(dial(), **options):
            pytest.fail("it was enlisted")


# ------------------------------------------------------------------------------------------ SQLAlchemy and Django


def test_a_pool_loses_a_connection_per_branch_only_on_mariadb(bank, engine):
    numbers = set()
    for _ in range(3):
        with bank.enlisted(engine) as session:
            run(session, TAKE.format("ann"))
            numbers.add(driver_of(session).thread_id())
    assert len(numbers) == (3 if bank.server.kind == "mariadb" else 1)
    assert bank.balances()["ann"] == 70


def test_a_pooled_connection_that_has_died_fails_only_once(bank, engine, errors):
    with engine.connect() as connection:
        number = connection.scalar(text("SELECT CONNECTION_ID()"))
    bank.kill(number)
    with pytest.raises(errors), bank.enlisted(engine):
        pytest.fail("it was enlisted")
    assert_only_the_next_transaction_commits(bank, lambda: engine)


def test_a_write_conflict_is_raised_as_itself(bank, engine, errors):
    """With `innodb_snapshot_isolation`, MariaDB rolls the whole branch back. MySQL has no such conflicts."""
    is_conflict = bank.server.kind == "mariadb"
    expected = pytest.raises(errors, match="Record has changed since last read") if is_conflict else nullcontext()
    with expected, bank.enlisted(engine) as session:
        run(session, "SET time_zone = DEFAULT /*M! , innodb_snapshot_isolation = ON */")
        run(session, "SELECT * FROM account")
        rows(bank.root, TAKE.format("ann"))
        run(session, TAKE.format("ann"))
    assert bank.balances()["ann"] == (90 if is_conflict else 80)


def test_a_persistent_django_connection_serves_many_requests(bank, django_connection):
    seen = []
    for is_killed in (False, True, False):
        with bank.enlisted(django_connection):
            run(django_connection, TAKE.format("ann"))
            django_transaction.on_commit(lambda: seen.extend(run(django_connection, "SELECT * FROM account")), ALIAS)
        number = django_connection.connection.thread_id()
        django_connection.close_if_unusable_or_obsolete()  # as at the end of a request
        assert django_connection.connection.thread_id() == number
        if is_killed:
            bank.kill(number)
    assert [balance for name, balance in seen if name == "ann"] == [90, 80, 70]


def test_a_view_under_atomic_requests_is_told_what_to_do(bank, django_connection):
    with django_transaction.atomic(ALIAS):
        run(django_connection, TAKE.format("ann"))
        with pytest.raises(ValueError, match="non_atomic_requests"), bank.enlisted(django_connection):
            pytest.fail("it was enlisted")
    assert bank.balances()["ann"] == 90


def test_closing_djangos_connection_aborts(bank, django_connection):
    with pytest.raises(TransactionAborted), bank.enlisted(django_connection):
        run(django_connection, TAKE.format("ann"))
        django_connection.close()
        with pytest.raises(django.db.Error):
            run(django_connection, TAKE.format("bob"))
    assert_only_the_next_transaction_commits(bank, lambda: django_connection)


# ------------------------------------------------------------------------------------------------ other processes

GREENLETS = """
from gevent import monkey; monkey.patch_all()
import os, signal, sys
sys.modules["asyncmy"] = None  # a synchronous application need not install it
import gevent, pymysql
from outlast import SyncClient
from outlast.participants.mariadb.sync_application import SyncMariaDb

url, socket, database, user = sys.argv[1:]
client = SyncClient([url])

def take(name, timeout_s):
    with pymysql.connect(unix_socket=socket, database=database, user=user) as connection:
        with client.transaction(timeout_s=timeout_s) as tx, tx.enlist("bank", connection):
            print(tx.gid, flush=True)
            connection.cursor().execute("UPDATE account SET balance = balance - 10 WHERE name = %s", (name,))
            gevent.sleep(0.01)  # the other greenlets wait for this lock

gevent.joinall([gevent.spawn(take, "ann", 60) for _ in range(5)], raise_error=True)
SyncMariaDb._end = lambda _: os.kill(os.getpid(), signal.SIGKILL)  # right after XA PREPARE
take("bob", 300)
"""


@pytest.mark.processes
def test_greenlets_commit_and_a_process_that_dies_after_preparing_leaves_nothing(bank):
    command = [sys.executable, "-c", GREENLETS, bank.url, str(bank.server.socket), DATABASE, USER]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=120, check=False)
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert len(bank.prepared()) == 1
    bank.client.abort(done.stdout.split()[-1])  # as the cluster does at the deadline
    wait_until(bank.is_free)
    assert bank.balances() == {"ann": 50, "bob": 100}


@pytest.mark.parametrize("commits", [True, False])
def test_the_session_of_flask_sqlalchemy_can_be_enlisted(bank, engine, commits):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db = SQLAlchemy(app)

    class Account(db.Model):
        name = db.Column(db.String(20), primary_key=True)
        balance = db.Column(db.Integer)

    with app.app_context(), ExitStack() as stack:
        stack.callback(db.engine.dispose)
        stack.callback(db.session.remove)
        with suppress(KeyError), bank.enlisted(db.session):
            Account.query.filter_by(name="ann").one().balance -= 10
            db.session.commit()
            assert bank.balances() == UNTOUCHED
            if not commits:
                raise KeyError
        assert db.session.get(Account, "ann").balance == bank.balances()["ann"] == (90 if commits else 100)


@pytest.mark.parametrize("habit", ["same session", "nested context", "nested query", "remove", "engine"])
def test_changes_in_a_flask_session_that_is_not_enlisted_are_reported(bank, engine, caplog, habit):
    other_connections._classes_reported_s.clear()
    with flask_project(engine.url) as project, project.app.app_context():
        db = project.db
        with bank.enlisted(db.engine if habit == "engine" else db.session), ExitStack() as stack:
            if habit.startswith("nested"):
                stack.enter_context(project.app.app_context())
            elif habit == "remove":
                db.session.remove()
            project.account("ann").balance -= 0 if habit == "nested query" else 10
    assert bank.balances()["ann"] == (90 if habit == "same session" else 100)
    assert ("changes to Account are being discarded" in caplog.text) == (habit not in ("same session", "nested query"))


@pytest.mark.parametrize(
    ("flushes", "warning"), [(False, "are being discarded"), (True, "the transaction's commit will not save it")]
)
def test_a_warning_about_a_lost_change_is_repeated_after_a_while(bank, engine, caplog, monkeypatch, flushes, warning):
    other_connections._classes_reported_s.clear()
    engine = create_engine(engine.url)  # with room for a second connection
    counts = []
    for repeat_after_s in (3600, 3600, 0):
        monkeypatch.setattr(other_connections, "_REPEAT_AFTER_S", repeat_after_s)
        with Session(engine) as other, bank.enlisted(engine):
            other.get(Account, "bob").balance -= 10
            if flushes:
                other.flush()
        counts.append(sum(warning in message for message in caplog.messages))
    engine.dispose()
    assert counts == [1, 1, 2]
    assert bank.balances() == UNTOUCHED


def test_a_write_through_another_session_of_an_enlisted_engine_is_reported(bank, engine, caplog):
    engine = create_engine(engine.url)  # with room for a second connection
    with Session(engine) as other:
        with bank.enlisted(engine) as session:
            session.get(Account, "ann").balance -= 10
        assert "another of its connections" not in caplog.text
        with bank.enlisted(engine):
            other.get(Account, "bob").balance -= 10
            other.commit()
    engine.dispose()
    assert "another of its connections" in caplog.text
    assert bank.balances() == {"ann": 90, "bob": 90}


@pytest.mark.parametrize(("expires", "balance"), [(True, 89), (False, 99)])
def test_a_commit_in_the_block_honors_expire_on_commit(bank, engine, expires, balance):
    def charge(session):
        ann = session.get(Account, "ann")
        session.execute(text(TAKE.format("ann")))
        session.commit()
        ann.balance -= 1

    maker = sessionmaker(engine, expire_on_commit=expires)
    with maker() as session:
        charge(session)
        session.commit()
    assert bank.balances()["ann"] == balance
    rows(bank.root, "UPDATE account SET balance = 100")
    with bank.enlisted(maker) as session:
        charge(session)
    assert bank.balances()["ann"] == balance


@pytest.mark.parametrize(("assigned", "balance"), [(None, 6), (20, 25)])
def test_a_retry_does_not_reuse_values_that_were_loaded_from_an_aborted_row(bank, engine, assigned, balance):
    new = Account(name="new", balance=1)

    def open_account(session):
        session.add(new)
        session.commit()
        if assigned is not None:
            new.balance = assigned
            session.flush()
        session.execute(text("UPDATE account SET balance = balance + 5 WHERE name = 'new'"))
        session.commit()
        assert new.balance == balance

    with suppress(KeyError), bank.enlisted(sessionmaker(engine)) as session:
        open_account(session)
        raise KeyError
    assert new.balance == (assigned or 1)
    with bank.enlisted(sessionmaker(engine)) as session:
        open_account(session)
    assert bank.balances()["new"] == balance
    rows(bank.root, "DELETE FROM account WHERE name = 'new'")


def test_every_statement_for_another_engine_is_rejected(bank, engine):
    other = create_engine(engine.url)
    with bank.enlisted(sessionmaker(engine, binds={Account: other})) as session:
        for _ in range(2):
            with pytest.raises(ValueError, match="outside of the transaction"):
                session.execute(update(Account).values(balance=0))
    other.dispose()
    assert bank.balances() == UNTOUCHED
