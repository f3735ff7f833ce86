"""An application-managed transaction ends at its deadline while the synchronous standby is down."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from outlast import Operations
from outlast.cluster.lab.servers.postgres import PostgresServer
from outlast.cluster.lab.servers.server import server_folder
from outlast.participants.postgres import PostgresManager
from outlast.participants.postgres.cancellation import Cancellation
from outlast.testing import local_cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

PROGRAM = [sys.executable, "-m", "tests.support.overdue_prepare_process"]
ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def dsn():
    server = PostgresServer(server_folder("outlast-pg-"))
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


async def test_a_late_cancel_request_spares_the_next_statement(dsn, admin):
    cancellation = Cancellation(admin, "admin")
    with cancellation.allowed():
        admin.execute("SELECT 1")
    with psycopg.connect(dsn, autocommit=True) as holder:
        holder.execute("SELECT pg_advisory_lock(1)")
        later = asyncio.get_running_loop().run_in_executor(None, admin.execute, "SELECT pg_advisory_lock(1)")
        wait_until(lambda: holder.execute("SELECT FROM pg_locks WHERE NOT granted").fetchall(), "the statement waits")
        cancellation.request()
    assert (await later).statusmessage == "SELECT 1"
