"""An application-managed transaction ends at its deadline while the synchronous standby is down."""

import asyncio
import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from outlast import Client, Operations, SyncClient, TransactionAborted
from outlast.participants.postgres import PostgresManager
from outlast.participants.postgres.cancellation import Cancellation
from outlast.testing import local_cluster
from tests.support.database_folders import new_postgres
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

PROGRAM = [sys.executable, "-m", "tests.support.overdue_prepare_process"]
BLOCKED = "SELECT pg_advisory_lock(1)"
ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def dsn():
    server = new_postgres()
    asyncio.run(server.start())
    asyncio.run(server.single("CREATE TABLE note(n int)"))
    yield server.dsn()
    asyncio.run(server.kill())
    server.remove()


@pytest.fixture(scope="module")
def url(dsn):
    with local_cluster(notes=PostgresManager(dsn, Operations())) as url:
        yield url


@pytest.fixture
def admin(dsn):
    with psycopg.connect(dsn, autocommit=True, application_name="admin") as connection:
        yield connection


def require_standby(admin, name):
    admin.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
    admin.execute("SELECT pg_reload_conf()")
    wait_until(lambda: admin.execute("SHOW synchronous_standby_names").fetchone() == (name,), "the setting is reloaded")
    admin.execute("CHECKPOINT")  # the checkpointer is the process that applies this setting


@pytest.mark.parametrize("source", ["asyncpg", "psycopg", "old_libpq", "gevent", "sqlalchemy", "psycopg2"])
def test_an_overdue_prepare_aborts_and_leaves_no_waiting_backend(dsn, url, admin, source):
    if source == "psycopg2":
        pytest.importorskip("psycopg2")
    waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name LIKE 'outlast:%'"
    require_standby(admin, "absent")
    try:
        ran = subprocess.run([*PROGRAM, source, url, dsn], cwd=ROOT, capture_output=True, timeout=100, check=False)
        assert ran.returncode == 0, ran.stderr.decode()
        wait_until(lambda: not admin.execute(waiting).fetchall(), "the application's backend stops waiting")
    finally:
        require_standby(admin, "")
    report = json.loads(ran.stdout)
    assert "timeout: not done within" in report["reason"]
    assert "branch notes was still preparing at the deadline" in report["log"]
    assert "could not cancel" not in report["log"]
    wait_until(lambda: not admin.execute("SELECT FROM pg_prepared_xacts").fetchall(), "the branch is rolled back")
    assert admin.execute("SELECT FROM note").fetchall() == []


@pytest.fixture
def holder(dsn):
    """A connection that makes `BLOCKED` wait."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute(BLOCKED)
        yield connection


def waiters(holder):
    return holder.execute("SELECT FROM pg_locks WHERE NOT granted").fetchall()


def run_blocked(connection, holder, cancellation, meanwhile):
    """Runs `BLOCKED` in place of a prepare, and calls `meanwhile` in another thread once the statement waits."""

    def interfere():
        wait_until(lambda: waiters(holder), "the statement waits")
        meanwhile()

    with ThreadPoolExecutor() as threads:
        interfering = threads.submit(interfere)
        try:
            with cancellation.allowed():
                return connection.execute(BLOCKED)
        finally:
            interfering.result()


def test_a_late_cancel_request_spares_the_next_statement(admin, holder):
    earlier = Cancellation(admin, "admin")
    with earlier.allowed():
        admin.execute("SELECT 1")

    def cancel_and_unlock():
        earlier.request()
        holder.close()

    assert run_blocked(admin, holder, Cancellation(admin, "admin"), cancel_and_unlock).statusmessage == "SELECT 1"


def test_a_statement_that_a_signal_handler_interrupts_is_cancelled(admin, holder):
    def interrupt(*_):
        raise LookupError

    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(LookupError):
            run_blocked(admin, holder, Cancellation(admin, "admin"), lambda: signal.raise_signal(signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    wait_until(lambda: not waiters(holder), "the server stops waiting")


@pytest.mark.parametrize(
    ("user", "option", "is_cancelled"),
    [("delegate", "SET role TO pg_read_all_data", True), ("limited", "CONNECTION LIMIT 1", False)],
)
def test_a_second_connection_cancels_or_else_the_first_is_closed(
    dsn, holder, monkeypatch, caplog, user, option, is_cancelled
):
    monkeypatch.setattr(psycopg.capabilities, "has_cancel_safe", lambda: False)
    holder.execute(f"CREATE USER {user} IN ROLE pg_read_all_data; ALTER USER {user} {option}")
    with closing(psycopg.connect(dsn, user=user, application_name=user)) as connection:
        cancellation = Cancellation(connection, user)
        with pytest.raises(psycopg.OperationalError) as raised:
            run_blocked(connection, holder, cancellation, cancellation.request)
        assert isinstance(raised.value, psycopg.errors.QueryCanceled) == is_cancelled
        assert connection.closed != is_cancelled
    assert ("could not cancel" in caplog.text) != is_cancelled


def test_sync_enlist_stops_waiting_for_the_cluster_after_the_deadline(url, admin, monkeypatch):
    monkeypatch.setattr(Client, "enlist", lambda *_, **__: asyncio.Event().wait())
    with (
        SyncClient([url]) as client,
        pytest.raises(TransactionAborted, match="timeout"),
        client.transaction(timeout_s=1) as tx,
        tx.enlist("notes", admin),
    ):
        pytest.fail("the branch was never announced")
