"""Application-managed transactions in synchronous views, with Django and psycopg on PostgreSQL."""

import asyncio
import gc
import os
import re
import signal
import subprocess
import sys
import threading
import unittest
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import Any

import asyncpg
import django.test
import psycopg
import pytest
import sqlalchemy.exc
from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.core.handlers.exception import convert_exception_to_response
from django.db import OperationalError, connection, connections, models, transaction
from django.http import HttpResponse
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import dict_row
from psycopg_pool import ConnectionPool
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from outlast.coordinator.client import (
    Client,
    HookFailed,
    HooksPending,
    InvalidRequest,
    OutcomeUnknown,
    SyncClient,
    TransactionAborted,
)
from outlast.participants.operations import Operations
from outlast.participants.postgres import PostgresManager
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlalchemy import other_connections
from tests.support.application_contract import Gate
from tests.support.nodes import RunningNode
from tests.support.waiting import wait_until

pytest_plugins = ["tests.support.postgres"]

if not settings.configured:
    engines = {"default": "postgresql", "file": "sqlite3"}
    settings.configure(DATABASES={name: {"ENGINE": f"django.db.backends.{kind}"} for name, kind in engines.items()})
    django.setup()


class Order(models.Model):
    number = models.IntegerField(primary_key=True)
    parent = models.ForeignKey("self", models.CASCADE, null=True)

    class Meta:
        app_label = "shop"


class Base(DeclarativeBase):
    pass


class Stock(Base):
    __tablename__ = "stock"
    sku: Mapped[str] = mapped_column(primary_key=True)
    available: Mapped[int]


class Shop:
    """One database, in which Django has `Order`, and psycopg a table of stock; a participant, and a client."""

    def __init__(self, dsn: str, client: SyncClient, node: RunningNode, gate: Gate) -> None:
        self.dsn, self.client, self.node, self.gate = dsn, client, node, gate

    @contextmanager
    def engine(self) -> Iterator[Engine]:
        engine = create_engine(self.dsn.replace("postgresql:", "postgresql+psycopg:"))
        yield engine
        assert engine.pool.checkedout() == 0
        engine.dispose()

    @contextmanager
    def psycopg(self, **settings: Any) -> Iterator[Any]:
        with psycopg.connect(self.dsn, **settings) as connection:
            yield connection

    def one(self, query: str) -> Any:
        with self.psycopg(autocommit=True) as connection:
            return connection.execute(query).fetchone()[0]

    @property
    def orders(self) -> list[int]:
        """As others see them."""
        return self.one("SELECT coalesce(array_agg(number ORDER BY number), '{}') FROM shop_order")

    @property
    def tea(self) -> int:
        return self.one("SELECT available FROM stock")

    def over(self) -> None:
        """Return once nothing is prepared or locked."""

        def is_over() -> bool:
            with self.psycopg() as connection:
                free = connection.execute("SELECT FROM stock FOR UPDATE SKIP LOCKED").fetchall()
                return bool(free) and not connection.execute("SELECT FROM pg_prepared_xacts").fetchall()

        wait_until(is_over, "nothing is prepared or locked")


@pytest.fixture
async def shop(dsn: str, node: RunningNode) -> AsyncIterator[Shop]:
    with psycopg.connect(dsn) as setting_up:
        setting_up.execute("CREATE TABLE stock(sku text PRIMARY KEY, available int CHECK (available >= 0))")
        setting_up.execute("INSERT INTO stock VALUES ('tea', 10)")
    at = conninfo_to_dict(dsn)
    connections.settings["default"].update(NAME=at["dbname"], USER=at["user"], HOST=at["host"], PORT=at["port"])
    settings_of_server = ServerSettings(coordinators=(node.url,), in_doubt_after_s=0.2)
    gate = Gate(PostgresManager(dsn, Operations()))
    participant = await start(gate, settings=settings_of_server)
    await node.register("shop", participant.url)
    with SyncClient([node.url]) as client:
        shop = Shop(dsn, client, node, gate)
        await in_thread(create_tables)
        yield shop
        await asyncio.to_thread(shop.over)
        await asyncio.to_thread(client.close)
    await participant.stop()


def create_tables() -> None:
    with connection.schema_editor() as editor:
        editor.create_model(Order)


async def in_thread(work: Callable[..., Any], *arguments: Any) -> Any:
    """What a view does, which has its thread; and Django closes its connections in the end."""

    def view() -> Any:
        try:
            return work(*arguments)
        finally:
            connections.close_all()

    return await asyncio.to_thread(view)


async def test_two_frameworks_commit_together_and_the_next_request_sees_it(shop: Shop) -> None:
    def view() -> None:
        with shop.psycopg() as other:
            for number in (1, 2):  # the connections are good for more than one
                with shop.client.transaction() as tx:
                    with tx.enlist("shop", connection):
                        Order.objects.create(number=number)
                    with tx.enlist("shop", other, branch="stock") as same:
                        assert same is other
                        same.execute("UPDATE stock SET available = available - 1")
                    assert (shop.orders, shop.tea) == ([*range(1, number)], 11 - number)
                assert tx.result.committed
                assert (shop.orders, shop.tea) == ([*range(1, number + 1)], 10 - number)
                assert Order.objects.count() == number

    await in_thread(view)


@pytest.mark.parametrize("kind", [KeyError, StopIteration, SystemExit])
async def test_an_exception_leaves_nothing_and_is_raised(shop: Shop, kind: type[BaseException]) -> None:
    def view() -> None:
        with pytest.raises(kind), shop.client.transaction() as tx:
            with tx.enlist("shop", connection):
                Order.objects.create(number=1)
                transaction.on_commit(lambda: pytest.fail("nothing was committed"))
            raise kind("mine")
        assert tx.result.aborted
        Order.objects.create(number=2)  # the connection is good for more
        assert shop.orders == [2]

    await in_thread(view)


async def test_hooks_run_when_others_see_the_changes_and_never_after_an_abort(shop: Shop) -> None:
    ran: list[Any] = []

    def view(number: int, abort: bool) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", connection):
            Order.objects.create(number=number)
            transaction.on_commit(lambda: ran.append(shop.orders))
            if abort:
                shop.client.abort(tx.gid)

    await in_thread(view, 1, False)
    assert ran == [[1]]
    with pytest.raises(TransactionAborted):
        await in_thread(view, 2, True)
    assert ran == [[1]]
    await in_thread(view, 2, False)
    assert ran == [[1], [1, 2]]


async def test_a_hook_that_fails_changes_no_outcome(shop: Shop) -> None:
    def view() -> None:
        with pytest.raises(ZeroDivisionError), shop.client.transaction() as tx, tx.enlist("shop", connection):
            Order.objects.create(number=1)
            transaction.on_commit(lambda: 1 / 0)
        assert tx.result.committed
        assert Order.objects.count() == 1

    await in_thread(view)


async def test_a_participant_that_cannot_prepare_aborts_all(shop: Shop) -> None:
    """Django checks foreign keys at the end of a transaction, so only the prepare finds out."""

    def view() -> None:
        failed = pytest.raises(TransactionAborted, match=r"a branch could not be prepared: .* in branch shop")
        with failed as caught, shop.psycopg() as other, shop.client.transaction() as tx:
            with tx.enlist("shop", other, branch="stock"):
                other.execute("UPDATE stock SET available = 0")
            with tx.enlist("shop", connection):
                Order.objects.create(number=1, parent_id=99)
        assert isinstance(caught.value.__cause__, django.db.IntegrityError)
        assert tx.result.aborted

    await in_thread(view)
    await asyncio.to_thread(shop.over)
    assert (shop.orders, shop.tea) == ([], 10)


async def test_the_application_can_use_savepoints(shop: Shop) -> None:
    def view() -> None:
        with shop.psycopg(autocommit=True) as other, shop.client.transaction() as tx:
            with tx.enlist("shop", connection):
                Order.objects.create(number=1)
                with pytest.raises(django.db.IntegrityError), transaction.atomic():
                    Order.objects.create(number=1)
                Order.objects.create(number=2)
            with tx.enlist("shop", other, branch="stock"):
                other.execute("UPDATE stock SET available = 5")
                with pytest.raises(psycopg.errors.CheckViolation), other.transaction():
                    other.execute("UPDATE stock SET available = -5")

    await in_thread(view)
    assert (shop.orders, shop.tea) == ([1, 2], 5)


async def test_catching_a_branchs_error_still_aborts(shop: Shop) -> None:
    def view() -> None:
        failed = pytest.raises(TransactionAborted, match=r"a branch failed: .* in branch shop")
        passed_over = suppress(django.db.IntegrityError)
        with failed as caught, shop.client.transaction() as tx, passed_over, tx.enlist("shop", connection):
            Order.objects.create(number=1)
            Order.objects.create(number=1)
        assert isinstance(caught.value.__cause__, django.db.IntegrityError)

    await in_thread(view)
    assert shop.orders == []


@pytest.mark.parametrize("more", ["", "SELECT 1"])
async def test_a_branch_whose_transaction_was_ended_early_is_not_prepared(shop: Shop, more: str) -> None:
    def view(source: Any) -> None:
        refused = pytest.raises(TransactionAborted, match="was ended within its block")
        with refused, shop.client.transaction() as tx, tx.enlist("shop", source), source.cursor() as cursor:
            cursor.execute("ROLLBACK")
            cursor.execute(more)

    await in_thread(view, connection)
    with shop.psycopg() as other:
        await in_thread(view, other)


async def test_lost_connections_abort(shop: Shop) -> None:
    def view(end: str) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", connection):
            Order.objects.create(number=1)
            sessions = "pg_stat_activity WHERE application_name LIKE 'outlast:%'"
            assert shop.one(f"SELECT pg_terminate_backend(pid, 5000) FROM {sessions}")
            if end == "later":
                Order.objects.count()

    with pytest.raises(OperationalError):
        await in_thread(view, "later")
    with pytest.raises(TransactionAborted, match="could not be prepared"):
        await in_thread(view, "at the end")
    assert shop.orders == []


@pytest.mark.parametrize("where", ["waits for a lock", "is elsewhere"])
async def test_the_deadline_frees_the_locks_of_a_thread_that_goes_on(shop: Shop, where: str) -> None:
    created, others_are_done = threading.Event(), threading.Event()

    def view() -> None:
        with shop.client.transaction(timeout_s=3) as tx, tx.enlist("shop", connection):
            Order.objects.create(number=1)
            created.set()
            if where == "waits for a lock":
                connection.cursor().execute("UPDATE stock SET available = 0")
            assert others_are_done.wait(30)
            Order.objects.count()

    def others() -> None:
        assert created.wait(30)
        with shop.psycopg(autocommit=True) as other:
            other.execute("INSERT INTO shop_order(number) VALUES (1)")
        others_are_done.set()

    with shop.psycopg() as holder:
        holder.execute("SELECT FROM stock FOR UPDATE")
        working = asyncio.create_task(asyncio.to_thread(others))
        with pytest.raises(TransactionAborted, match="timeout: not done within 3 s") as caught:
            await in_thread(view)
        await working
    causes = [error := caught.value, *(error := error.__cause__ for _ in range(3))]
    assert isinstance(causes[1], TimeoutError)
    assert isinstance(causes[3], django.db.Error)  # what the thread was doing
    assert shop.orders == [1]


async def test_work_stays_prepared_while_the_outcome_is_unknown(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lost(self: Client, gid: str, branches: Any, **settings: Any) -> Any:
        raise OutcomeUnknown("no answer", gid=gid)

    def view() -> None:
        with pytest.raises(OutcomeUnknown), shop.client.transaction() as tx, tx.enlist("shop", connection):
            Order.objects.create(number=1)
            transaction.on_commit(lambda: pytest.fail("nobody knows that"))
        assert shop.one("SELECT count(*) FROM pg_prepared_xacts") == 1
        monkeypatch.undo()
        assert shop.client.commit(tx.gid, ["shop"], wait="ended").committed
        assert shop.orders == [1]

    monkeypatch.setattr(Client, "commit", lost)
    await in_thread(view)


async def test_an_unsupported_source_is_explained_with_a_remedy(shop: Shop) -> None:
    def refusal(source: Any) -> str:
        refused = pytest.raises((TypeError, ValueError))
        with refused as caught, shop.client.transaction() as tx, tx.enlist("shop", source):
            pytest.fail("it took part")
        assert tx.result.aborted
        return str(caught.value)

    class Inside(django.test.TestCase):
        def test_it(self) -> None:
            assert "in tests, use TransactionTestCase" in refusal(connection)

    def view(request: Any) -> None:
        assert "ATOMIC_REQUESTS is set, decorate the view with @transaction.non_atomic_requests" in refusal(connection)

    def work() -> None:
        assert unittest.TestSuite([Inside("test_it")]).run(unittest.TestResult()).wasSuccessful()
        connections.settings["default"]["ATOMIC_REQUESTS"] = True
        BaseHandler().make_view_atomic(view)(None)
        connections.settings["default"]["ATOMIC_REQUESTS"] = False
        with shop.psycopg() as other:
            other.execute("SELECT 1")
            assert "already in a transaction, as it is after any statement" in refusal(other)
        assert "pass sessionmaker(engine)" in refusal(Session())
        engines = create_engine("sqlite://"), create_async_engine(address)
        for unknown in (
            "default",
            Session(engines[0]),
            pool,
            psycopg.AsyncConnection(other.pgconn),
            connections["file"],
            *engines,
        ):
            assert re.search(r"pass a Django connection.*Use `Client` for async.*operations", refusal(unknown))

    pool = asyncpg.create_pool(shop.dsn)  # which nobody opens
    address = shop.dsn.replace("postgresql:", "postgresql+psycopg:")
    await in_thread(work)


async def test_a_pool_gets_its_connection_back(shop: Shop) -> None:
    def view(pool: ConnectionPool, left: int) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", pool) as connection:
            connection.execute("UPDATE stock SET available = %s", (left,))

    with ConnectionPool(shop.dsn, min_size=1, max_size=1, timeout=5) as pool:
        await in_thread(view, pool, 7)
        with pytest.raises(psycopg.errors.CheckViolation):
            await in_thread(view, pool, -1)
        await in_thread(view, pool, 6)
    assert shop.tea == 6


async def test_a_session_of_sqlalchemy(shop: Shop) -> None:
    engine = create_engine(shop.dsn.replace("postgresql:", "postgresql+psycopg:"), pool_size=1, max_overflow=0)

    def view(engine: Engine, left: int) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", engine) as session:
            tea = session.get_one(Stock, "tea")
            tea.available = left + 1
            session.commit()
            tea.available = 0
            session.flush()
            session.rollback()
            assert shop.tea == 10
            tea.available -= 1
        assert (tea.available, shop.tea) == (left, left)

    await in_thread(view, engine, 10)
    with pytest.raises(sqlalchemy.exc.IntegrityError):
        await in_thread(view, engine, -2)
    await in_thread(view, engine.execution_options(isolation_level="AUTOCOMMIT"), 3)
    engine.dispose()


async def test_only_the_cluster_commits(shop: Shop) -> None:
    def view() -> None:
        with shop.psycopg() as other, shop.client.transaction() as tx:
            with (
                tx.enlist("shop", other) as same,
                pytest.raises(psycopg.ProgrammingError, match=r"commit\(\) forbidden"),
            ):
                same.commit()
            with tx.enlist("shop", connection, branch="orders"), pytest.raises(transaction.TransactionManagementError):
                transaction.commit()

    await in_thread(view)


async def test_misuse_raises_clear_errors(shop: Shop) -> None:
    def view() -> None:
        with pytest.raises(InvalidRequest), shop.client.transaction() as tx, tx.enlist("nobody", connection):
            pytest.fail("nobody takes part")
        elsewhere = pytest.raises(RuntimeError, match="only be used in the thread that began it")
        aborted = pytest.raises(RuntimeError, match="aborted because another thread")
        with aborted, shop.client.transaction() as tx, elsewhere, ThreadPoolExecutor(1) as other:
            other.submit(tx.enlist("shop", connection).__enter__).result()
        assert tx.result.aborted
        with pytest.raises(RuntimeError, match="inside the transaction's block"), tx.enlist("shop", connection):
            pytest.fail("it is over")

    await in_thread(view)
    with pytest.raises(RuntimeError, match="use `Client`"):
        shop.client.transaction()


@pytest.mark.parametrize(("fallback", "orders"), [(None, []), ("b", [1]), ("c", [1])])
async def test_a_rejected_source_aborts_unless_it_is_replaced(shop, caplog, fallback, orders):
    def view():
        with shop.engine() as engine, Session(engine) as busy, suppress(TransactionAborted):
            busy.get_one(Stock, "tea")
            with shop.client.transaction() as tx:
                with tx.enlist("shop", connection):
                    Order.objects.create(number=1)
                with pytest.raises(ValueError, match="already in a transaction"), tx.enlist("shop", busy, branch="b"):
                    pass
                if fallback:
                    busy.rollback()
                    with tx.enlist("shop", busy, branch=fallback):
                        pass
        assert (tx.result.committed, shop.orders) == (fallback is not None, orders)
        assert fallback or tx.result.reason.endswith(" in branch b")

    await in_thread(view)
    assert ("continues without the branch 'b'" in caplog.text) is (fallback == "c")


async def test_hooks_run_outside_of_all_transactions_and_survive_another_branchs_hook(shop: Shop) -> None:
    ran: list[Any] = []

    def view() -> None:
        with shop.engine() as engine, pytest.raises(ZeroDivisionError), shop.client.transaction() as tx:
            with tx.enlist("shop", engine, branch="stock") as session:
                session.get_one(Stock, "tea").available = 9
                event.listen(session, "after_commit", lambda _: ran.append((connection.in_atomic_block, shop.tea)))
                event.listen(session, "after_commit", lambda _: Order.objects.create(number=2))
                event.listen(session, "after_commit", lambda _: 1 / 0)
            with tx.enlist("shop", connection):
                Order.objects.create(number=1)
                transaction.on_commit(lambda: ran.append(shop.orders))

    await in_thread(view)
    assert ran == [(False, 9), [1, 2]]


async def test_the_aborted_transaction_of_a_hook_is_not_mistaken_for_the_outcome(shop: Shop) -> None:
    def hook() -> None:
        shop.client.abort(shop.client.begin().gid).raise_for_abort()

    def view() -> None:
        with pytest.raises(HookFailed) as caught, shop.client.transaction() as tx, tx.enlist("shop", connection):
            Order.objects.create(number=1)
            transaction.on_commit(hook)
        assert isinstance(caught.value.__cause__, TransactionAborted)
        assert (caught.value.gid, shop.orders) == (tx.gid, [1])

    await in_thread(view)


@pytest.mark.parametrize("wait", ["decided", "ended"])
async def test_hooks_wait_for_a_participant_that_has_not_applied_the_commit(shop: Shop, wait: str) -> None:
    ran: list[Any] = []
    loop = asyncio.get_running_loop()

    def view() -> None:
        pending = pytest.raises(HooksPending, match="is committed, but")
        with pending, shop.client.transaction(timeout_s=3, patience_s=0.1, wait=wait) as tx:
            with tx.enlist("shop", connection):
                Order.objects.create(number=1)
                transaction.on_commit(lambda: ran.append(shop.orders))
            assert ran == []
        with pytest.raises(HooksPending):
            tx.run_hooks(patience_s=2)  # the first response must arrive in this time
        assert (tx.result.committed, ran) == (True, [])
        loop.call_soon_threadsafe(shop.gate.let_commit.set)
        for _ in range(2):
            tx.run_hooks(patience_s=30)

    shop.gate.let_commit.clear()
    await in_thread(view)
    assert ran == [[1]]


@pytest.mark.parametrize("kind", ["engine", "sessionmaker", "scoped_session", "session"])
async def test_a_retry_with_the_same_objects_stores_them(shop: Shop, kind: str) -> None:
    def view(engine: Engine) -> None:
        with Session(engine) as own:
            tea, coffee = own.get_one(Stock, "tea"), Stock(sku="coffee", available=1)
        maker = sessionmaker(engine)
        sources = {"engine": engine, "sessionmaker": maker, "scoped_session": scoped_session(maker), "session": maker()}
        for fails in (True, False):
            with suppress(KeyError), shop.client.transaction() as tx:
                with tx.enlist("shop", sources[kind]) as session:
                    session.add_all([tea, coffee])
                    tea.available = 5
                if fails:
                    raise KeyError("mine")
        assert tx.result.committed

    with shop.engine() as engine:
        await in_thread(view, engine)
    assert shop.one("SELECT array_agg(available ORDER BY sku) FROM stock") == [1, 5]


async def test_a_sessionmaker_keeps_its_options(shop: Shop) -> None:
    def view(maker: Any) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", maker) as session:
            session.get_one(Stock, "tea").available = session.info["available"]

    with shop.engine() as engine:
        await in_thread(view, sessionmaker(engine, info={"available": 3}))
    assert shop.tea == 3


async def test_psycopgs_rollback_exception_commits_no_other_branch(shop: Shop) -> None:
    def view() -> None:
        with shop.psycopg() as other, pytest.raises(psycopg.Rollback), shop.client.transaction() as tx:
            with tx.enlist("shop", connection):
                Order.objects.create(number=1)
            with tx.enlist("shop", other, branch="stock"):
                other.execute("UPDATE stock SET available = 0")
                raise psycopg.Rollback
        assert tx.result.aborted

    await in_thread(view)
    assert (shop.orders, shop.tea) == ([], 10)


async def test_a_branch_can_choose_its_isolation_level(shop: Shop) -> None:
    def view(engine: Engine) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", connection), connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            assert cursor.execute("SHOW transaction_isolation").fetchone() == ("serializable",)
        with shop.client.transaction() as tx, tx.enlist("shop", engine, isolation="repeatable_read") as session:
            assert session.scalar(text("SHOW transaction_isolation")) == "repeatable read"
        refused = pytest.raises(ValueError, match="isolation must be one of read_committed")
        with refused, shop.client.transaction() as tx, tx.enlist("shop", connection, isolation="snapshot"):
            pytest.fail("there is no such level")
        too_late = pytest.raises(sqlalchemy.exc.InvalidRequestError, match="pass it to enlist")
        with too_late, shop.client.transaction() as tx, tx.enlist("shop", engine) as session:
            session.connection(execution_options={"isolation_level": "SERIALIZABLE"})

    with shop.engine() as engine:
        await in_thread(view, engine)


@pytest.mark.parametrize(
    "options",
    [{"prepare_threshold": 0}, {"row_factory": dict_row}, {"cursor_factory": psycopg.RawCursor}],
    ids=",".join,
)
async def test_a_connection_may_have_its_own_options(shop: Shop, options: dict[str, Any]) -> None:
    def view() -> None:
        with shop.psycopg(**options) as other:
            with shop.client.transaction() as tx, tx.enlist("shop", other):
                other.execute("UPDATE stock SET available = 3")
            assert not other.autocommit

    await in_thread(view)
    assert shop.tea == 3


class TimeLimitExceeded(Exception):
    """Stands for an exception from a signal handler, such as Celery's."""


def interrupt_queries(driver: Any) -> None:
    wait = driver.wait

    def interrupted(steps: Any, *arguments: Any, **options: Any) -> Any:
        if steps.__name__ != "_execute_gen":
            return wait(steps, *arguments, **options)
        driver.pgconn.send_query(b"SELECT 1")
        raise TimeLimitExceeded

    driver.wait = interrupted


async def test_an_exception_that_interrupts_enlist_is_not_replaced(shop: Shop) -> None:
    def view() -> None:
        with shop.psycopg() as other:
            interrupt_queries(other)
            with pytest.raises(TimeLimitExceeded), shop.client.transaction() as tx, tx.enlist("shop", other):
                pass
            assert other.closed
        assert tx.result.aborted

    await in_thread(view)


async def test_an_exception_cannot_leave_an_enlisted_connection_in_autocommit_mode(shop: Shop) -> None:
    class Interrupted(psycopg.Connection):
        """Its first attempt to leave autocommit mode is interrupted."""

        was_interrupted = False

        def _set_autocommit(self, value: bool) -> None:
            if self.autocommit and not value and not self.was_interrupted:
                self.was_interrupted = True
                raise TimeLimitExceeded
            super()._set_autocommit(value)

    def view() -> None:
        with Interrupted.connect(shop.dsn) as other:
            with pytest.raises(TimeLimitExceeded), shop.client.transaction() as tx, tx.enlist("shop", other):
                pass
            assert (other.closed, other.autocommit) == (False, False)

    await in_thread(view)


def test_enlisting_a_psycopg_connection_does_not_need_asyncpg() -> None:
    program = "import sys; sys.modules['asyncpg'] = None; import outlast.participants.postgres.sync_application"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


async def test_django_reconnects_after_an_exception_has_interrupted_enlist(shop: Shop) -> None:
    def view() -> None:
        connection.ensure_connection()
        interrupt_queries(connection.connection)
        with pytest.raises(TimeLimitExceeded), shop.client.transaction() as tx, tx.enlist("shop", connection):
            pass
        with shop.client.transaction() as tx, tx.enlist("shop", connection):
            Order.objects.create(number=1)

    await in_thread(view)
    assert shop.orders == [1]


@pytest.mark.parametrize("commits", [False, True])
async def test_a_commit_in_the_block_is_reported_even_if_the_block_raises(shop: Shop, caplog, commits) -> None:
    def view() -> None:
        with shop.psycopg(autocommit=True) as other, suppress(KeyError), shop.client.transaction() as tx:
            with tx.enlist("shop", other):
                other.execute("UPDATE stock SET available = 3" + ("; COMMIT" if commits else ""))
            raise KeyError

    await in_thread(view)
    assert ("stays committed" in caplog.text) is (shop.tea == 3) is commits


async def test_a_block_keeps_its_client_alive(shop: Shop) -> None:
    def view() -> None:
        with SyncClient([shop.node.url]).transaction() as tx, tx.enlist("shop", connection):
            gc.collect()
            Order.objects.create(number=1)

    await in_thread(view)
    assert shop.orders == [1]


GREENLETS = """
from gevent import monkey, pool; monkey.patch_all()
import sys, psycopg
from outlast import SyncClient

dsn, node = sys.argv[1:]
client = SyncClient([node])

def view(number):
    with psycopg.connect(dsn) as connection, client.transaction() as tx:
        with tx.enlist("shop", connection):
            connection.execute("INSERT INTO shop_order VALUES (%s)", (number,))
            met.wait()  # all of them work at once
    return tx.result.committed

from threading import Barrier
met = Barrier(5)
assert all(pool.Pool(5).map(view, range(5)))
"""


async def test_transactions_work_under_gevent(shop: Shop) -> None:
    words = (sys.executable, "-c", GREENLETS, shop.dsn, shop.node.url)
    ran = await asyncio.to_thread(subprocess.run, words, capture_output=True, text=True, timeout=60)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert shop.orders == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("frozen", ["backend", "server"])
async def test_django_gives_up_a_prepare_on_a_frozen_server(shop: Shop, frozen: str) -> None:
    postmaster = int(shop.one("SELECT pg_read_file('postmaster.pid')").split()[0])
    stopped: list[int] = []

    def order_and_freeze(timeout_s: float) -> None:
        with shop.client.transaction(timeout_s=timeout_s) as tx, tx.enlist("shop", connection):
            Order.objects.create(number=1)
            if frozen == "server":
                stopped.append(postmaster)
            stopped.append(connection.connection.info.backend_pid)
            for pid in stopped:
                os.kill(pid, signal.SIGSTOP)

    def view() -> None:
        for timeout_s in (2, 20):  # on a slow machine, the first deadline may pass before the freeze
            if not stopped:
                with pytest.raises(TransactionAborted, match="timeout"):
                    order_and_freeze(timeout_s)

    try:
        await asyncio.wait_for(in_thread(view), 45)
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
    assert stopped
    await asyncio.to_thread(shop.over)
    assert shop.orders == []


def alarms(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if message.startswith("ALARM:")]


async def test_middleware_that_commits_the_work_of_a_failed_view_logs_an_alarm(shop: Shop, caplog) -> None:
    def view(request: Any) -> HttpResponse:
        order = Order.objects.create(number=request.GET["number"])
        return HttpResponse(1 / (int(order.number) - 13))

    def middleware(number: int) -> int:
        request = django.test.RequestFactory().get("/", {"number": number})
        with shop.client.transaction() as tx, tx.enlist("shop", connection):
            return convert_exception_to_response(view)(request).status_code

    with django.test.override_settings(ROOT_URLCONF=ModuleType("urls")):
        assert [await in_thread(middleware, number) for number in (1, 13, 2)] == [200, 500, 200]
    assert shop.orders == [1, 2, 13]
    [alarm] = alarms(caplog)
    assert "has committed although a view raised ZeroDivisionError" in alarm


@pytest.mark.parametrize("aborts", [False, True])
async def test_async_middleware_logs_that_alarm_unless_it_aborts(shop: Shop, aborts: bool, caplog) -> None:
    async def view(request: Any) -> None:
        await request.database.execute("UPDATE stock SET available = 0")
        raise KeyError("the second half of the work")

    request = django.test.RequestFactory().get("/")
    with django.test.override_settings(ROOT_URLCONF=ModuleType("urls")), suppress(InterruptedError):
        async with (
            Client([shop.node.url]) as client,
            asyncpg.create_pool(shop.dsn, min_size=1) as pool,
            client.transaction(wait="ended") as tx,
            tx.enlist("shop", pool) as request.database,
        ):
            assert (await convert_exception_to_response(view)(request)).status_code == 500
            if aborts:
                raise InterruptedError
    assert (shop.tea, len(alarms(caplog))) == ((10, 0) if aborts else (0, 1))


async def test_closing_a_session_with_uncommitted_work_logs_an_alarm(shop: Shop, caplog) -> None:
    def view(engine: Engine) -> str:
        scoped = scoped_session(sessionmaker(engine))
        with shop.client.transaction() as tx, tx.enlist("shop", scoped) as session:
            session.execute(text("UPDATE stock SET available = 0"))
            scoped.remove()  # as Flask-SQLAlchemy does at the end of a request
        return tx.gid

    with shop.engine() as engine:
        gid = await in_thread(view, engine)
    [alarm] = alarms(caplog)
    assert f"{gid} has committed without some of its work" in alarm
    assert shop.tea == 10


async def test_a_retry_after_a_session_was_closed_by_an_exception_logs_no_alarm(shop: Shop, caplog) -> None:
    def view(engine: Engine) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", engine) as session:
            for fails in (True, False):
                with suppress(KeyError), session:
                    session.execute(text("UPDATE stock SET available = available - 1"))
                    if fails:
                        raise KeyError("mine")
                    session.commit()

    with shop.engine() as engine:
        await in_thread(view, engine)
    assert (shop.tea, alarms(caplog)) == (9, [])


async def test_a_second_session_on_the_enlisted_connection_is_reported(shop: Shop, caplog) -> None:
    def view(engine: Engine) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", engine) as session:
            session.get(Stock, "tea")
            assert "a second session" not in caplog.text
            with Session(session.get_bind()) as second:
                second.get(Stock, "tea")

    other_connections._warn_of_second_session.cache_clear()
    with shop.engine() as engine:
        await in_thread(view, engine)
    assert "a second session is using the connection of an enlisted session" in caplog.text


@pytest.mark.parametrize("calls_commit", [False, True])
async def test_work_that_commits_after_psycopg_has_rejected_its_commit_raises_an_alarm(shop, caplog, calls_commit):
    def view():
        with psycopg.connect(shop.dsn) as own, shop.client.transaction() as tx, tx.enlist("shop", own) as enlisted:
            enlisted.execute("UPDATE stock SET available = 9")
            if calls_commit:
                with pytest.raises(psycopg.ProgrammingError):
                    enlisted.commit()
        assert shop.tea == 9

    await in_thread(view)
    assert ("called commit() on the enlisted connection" in caplog.text) is calls_commit


async def test_work_does_not_commit_after_psycopg_has_rejected_its_rollback(shop: Shop) -> None:
    def view(pool: ConnectionPool) -> None:
        aborted = pytest.raises(TransactionAborted, match=r"rollback\(\) was called")
        with aborted, shop.client.transaction() as tx, tx.enlist("shop", pool) as enlisted:
            with pytest.raises(psycopg.ProgrammingError) as caught:
                enlisted.commit()
            assert "outside that block" in caught.value.__notes__[0]
            with suppress(KeyError), enlisted:  # psycopg only logs the error from its rollback
                enlisted.execute("UPDATE stock SET available = 0")
                raise KeyError("mine")
        assert shop.tea == 10
        with shop.client.transaction() as tx, tx.enlist("shop", pool) as same:
            assert same is enlisted
            same.execute("UPDATE stock SET available = 9")
        assert vars(same).keys().isdisjoint({"commit", "rollback"})

    with ConnectionPool(shop.dsn, min_size=1, max_size=1, open=True) as pool:
        await in_thread(view, pool)
    assert shop.tea == 9


async def test_a_rejected_rollback_is_harmless_if_a_savepoint_undoes_the_work(shop: Shop) -> None:
    def view() -> None:
        with shop.psycopg() as source, shop.client.transaction() as tx, tx.enlist("shop", source):
            source.execute("UPDATE stock SET available = 9")
            with pytest.raises(psycopg.ProgrammingError), source.transaction():
                source.execute("UPDATE stock SET available = 0")
                source.rollback()
            source.execute("SAVEPOINT optional")
            with pytest.raises(psycopg.errors.UndefinedTable):
                source.execute("SELECT FROM discounts")
            with pytest.raises(psycopg.ProgrammingError):
                source.rollback()  # as pandas does after a failed query
            source.execute("ROLLBACK TO SAVEPOINT optional")

    await in_thread(view)
    assert shop.tea == 9


async def test_a_session_whose_close_commits_first_logs_no_alarm(shop: Shop, caplog) -> None:
    class Saving(Session):
        def close(self, *, commit: bool = False) -> None:
            if commit:
                self.commit()
            super().close()

    def view(engine: Engine) -> None:
        with shop.client.transaction() as tx, tx.enlist("shop", Saving(engine)) as session:
            session.execute(text("UPDATE stock SET available = 9"))
            session.close(commit=True)

    with shop.engine() as engine:
        await in_thread(view, engine)
    assert (shop.tea, alarms(caplog)) == (9, [])
