"""A write that bypasses the branch is refused before it runs, or raises an alarm where a refusal is impossible."""

import asyncio
import concurrent.futures
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import cache

import django
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections, models
from sqlalchemy import NullPool, create_engine, text

from outlast import Refuse, outside_branch
from outlast.participants.calls import running
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import NOT_REFUSABLE, PAY, REFUSABLE, ROLES, run_as
from tests.support.sqlite_bench import SqliteBench
from tests.support.sqlite_bench import bench as sqlite_bench

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench", "sqlite_bench"]

ALIAS = "tickets"


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def bench(request, monkeypatch):
    monkeypatch.setattr(running, "ALARM_EVERY_S", 0.0)
    return request.getfixturevalue(f"{request.param}_bench")


@pytest.fixture
def tickets(tmp_path):
    """The application's other database, which has ticket 1."""
    path = tmp_path / "tickets.db"
    with closing(sqlite3.connect(path)) as database:
        database.executescript(
            "CREATE TABLE ticket(id integer PRIMARY KEY, seat text); INSERT INTO ticket VALUES (1, 'a')"
        )
    return path


def seats(tickets):
    with closing(sqlite3.connect(tickets)) as database:
        return [seat for (seat,) in database.execute("SELECT seat FROM ticket ORDER BY id")]


@cache
def ticket_model():
    # Not on import: other test modules configure Django when they are collected, and need their own settings.
    if not settings.configured:
        settings.configure()
    django.setup()

    class Ticket(models.Model):
        seat = models.TextField()

        class Meta:
            app_label, db_table = "outside_writes", "ticket"

    return Ticket


@pytest.fixture
def with_django(tickets, monkeypatch):
    """Turns a function of a query set into one without arguments that leaves no connection open in its thread."""
    model = ticket_model()
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": tickets}
    monkeypatch.setitem(connections.settings, ALIAS, connections.configure_settings({"default": database})["default"])

    def bind(function):
        def run():
            try:
                return function(model.objects.using(ALIAS))
            finally:
                connections[ALIAS].close()
                del connections[ALIAS]

        return run

    return bind


def paying_and(bench, function):
    """A function for the database of `bench` that pays through its branch, and then calls the blocking `function`."""

    def plain(branch):
        branch.execute(PAY)
        function()

    async def coroutine(branch):
        await branch.execute(PAY)
        await sync_to_async(function)()  # as the ORM's async methods do

    return plain if isinstance(bench, SqliteBench) else coroutine


def alarms(caplog):
    found = [message for message in caplog.messages if message.startswith("ALARM")]
    caplog.clear()
    return found


def create(objects):
    objects.create(seat="b")


def raw_sql(_objects):
    with connections[ALIAS].cursor() as cursor:
        cursor.execute("/* by hand */ DELETE FROM ticket")


def swallowed(objects):
    with suppress(Refuse):
        create(objects)


WRITES = [
    create,
    lambda objects: objects.bulk_create([objects.model(seat="b")]),
    lambda objects: objects.update(seat="b"),
    lambda objects: objects.get().delete(),
    raw_sql,
    swallowed,
]


@pytest.mark.parametrize("role", REFUSABLE)
async def test_a_django_write_is_refused_before_it_runs(bench, role, with_django, tickets):
    for write in WRITES:
        reason = await run_as(bench, role, paying_and(bench, with_django(write)))
        assert reason.startswith("outside_write: work tried to write through Django's connection")
        assert (seats(tickets), await bench.balance("ann")) == (["a"], 100)


async def test_a_django_write_raises_an_alarm_where_it_cannot_be_refused(bench, with_django, tickets, caplog):
    for count, role in enumerate(NOT_REFUSABLE, 1):
        assert await run_as(bench, role, paying_and(bench, with_django(create))) is None, role
        assert (seats(tickets), await bench.balance("ann")) == (["a"] + ["b"] * count, 100 - count)
        (alarm,) = alarms(caplog)
        assert "wrote through Django's connection" in alarm


async def test_a_django_write_in_a_thread_pool_raises_an_alarm(bench, with_django, caplog):
    with ThreadPoolExecutor(1) as pool:
        work = paying_and(bench, lambda: pool.submit(with_django(create)).result())
        assert await run_as(bench, "operation", work) is None
        (alarm,) = alarms(caplog)
        assert "wrote through Django's connection" in alarm
        pool.submit(with_django(create)).result()  # the application's own job, in the same thread
    assert alarms(caplog) == []


THREAD_POOLS = [name for name in ("ThreadPoolExecutor", "InterpreterPoolExecutor") if hasattr(concurrent.futures, name)]


@pytest.mark.parametrize("kind", THREAD_POOLS)
async def test_an_operation_may_use_every_kind_of_thread_pool(sqlite_bench, kind):
    with getattr(concurrent.futures, kind)(1) as pool:
        assert pool.submit(abs, -1).result() == 1  # starts the worker outside the operation's time limit
        work = paying_and(sqlite_bench, lambda: pool.submit(abs, -1).result())
        assert await run_as(sqlite_bench, "operation", work) is None


SHARED_POOL = """
from concurrent.futures import ThreadPoolExecutor
from sqlalchemy import create_engine, text
from outlast.participants.calls.call import Call
from outlast.participants.calls.running import OutsideWrites, recorded_alarms

def write():
    with create_engine("sqlite://").begin() as connection:
        connection.execute(text("CREATE TABLE visit(id integer)"))

with ThreadPoolExecutor(1) as pool, recorded_alarms() as alarms:
    Call("first", lambda branch: pool.submit(abs, -1).result(), OutsideWrites.REFUSED).run(object())
    pool.submit(write).result()
    Call("second", lambda branch: pool.submit(write).result(), OutsideWrites.REFUSED).run(object())
print(*(alarm.split()[0] for alarm in alarms))
"""


def test_a_pool_thread_does_not_inherit_the_call_that_started_it():
    command = [sys.executable, "-X", "thread_inherit_context=1", "-c", SHARED_POOL]
    assert subprocess.check_output(command, text=True) == "second\n"


async def test_django_reads_are_allowed(bench, with_django, caplog):
    read = []
    work = paying_and(bench, with_django(lambda objects: read.append(objects.exclude(seat="; DELETE").get().seat)))
    for role in ROLES:
        assert await run_as(bench, role, work) is None, role
    assert (read, alarms(caplog)) == (["a"] * len(ROLES), [])


async def test_declared_outside_effects_may_write(bench, with_django, tickets, caplog):
    roles = [role for role in ROLES if role != "event handler"]
    for role in roles:
        assert await run_as(bench, role, paying_and(bench, with_django(create)), undo_refused=True) is None, role
    assert (seats(tickets), alarms(caplog)) == (["a"] + ["b"] * len(roles), [])


@pytest.mark.parametrize("bench", ["sqlite"], indirect=True)
async def test_a_django_write_in_a_declared_block_runs(bench, with_django, tickets, caplog):
    def declared():
        with outside_branch(), ThreadPoolExecutor() as pool:
            with_django(create)()
            pool.submit(with_django(create)).result()

    assert await run_as(bench, "operation", paying_and(bench, declared)) is None
    assert (seats(tickets), alarms(caplog)) == (["a", "b", "b"], [])


async def test_a_view_may_write_while_an_operation_runs_and_afterwards(bench, with_django, tickets, caplog):
    began, written = threading.Event(), threading.Event()

    def wait_for_the_view():
        began.set()
        assert written.wait(60)

    operation = asyncio.create_task(run_as(bench, "operation", paying_and(bench, wait_for_the_view)))
    assert await asyncio.to_thread(began.wait, 60)
    await asyncio.to_thread(with_django(create))
    written.set()
    assert await operation is None
    await sync_to_async(with_django(create))()  # in the thread that an async operation has just used
    assert (seats(tickets), alarms(caplog)) == (["a", "b", "b"], [])


@pytest.mark.parametrize(
    ("sql", "declared", "alarmed"),
    [
        ("UPDATE ticket SET seat = 'b'", False, True),
        ("UPDATE ticket SET seat = 'b'", True, False),
        ("SELECT * FROM ticket", False, False),
    ],
)
async def test_an_undeclared_write_through_another_engine_raises_an_alarm(
    bench, tickets, caplog, *, sql, declared, alarmed
):
    engine = create_engine(f"sqlite:///{tickets}", poolclass=NullPool)

    def run_sql():
        with engine.begin() as connection:
            connection.execute(text(sql))

    for role in ("operation", "compensation"):
        assert await run_as(bench, role, paying_and(bench, run_sql), undo_refused=declared) is None
        assert ["separate SQLAlchemy engine" in alarm for alarm in alarms(caplog)] == ([True] if alarmed else [])
    assert seats(tickets) == (["b"] if sql.startswith("UPDATE") else ["a"])


@pytest.mark.parametrize("bench", ["postgres", "mariadb"], indirect=True)
async def test_the_session_of_a_branch_raises_no_alarm(bench, caplog):
    async def work(branch):
        async with branch.session() as session:
            await session.execute(text(PAY))

    assert await run_as(bench, "operation", work) is None
    assert (await bench.balance("ann"), alarms(caplog)) == (99, [])
