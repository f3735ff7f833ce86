"""A transaction's block that is opened outside the view, in middleware or in a dependency, on PostgreSQL."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import aiohttp
import anyio.from_thread
import anyio.to_thread
import asyncpg
import flask
import psycopg
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Response

from outlast import Client, SyncClient
from outlast.coordinator.client import early_responses, failed_views
from outlast.participants.operations import Operations
from outlast.participants.postgres import PostgresManager
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from tests.support.nodes import RunningNode
from tests.support.web import on_uvicorn

pytest_plugins = ["tests.support.postgres"]


@dataclass
class Shop:
    dsn: str
    client: Client
    sync_client: SyncClient
    pool: asyncpg.Pool

    async def orders(self) -> list[int]:
        return [row[0] for row in await self.pool.fetch("SELECT number FROM orders ORDER BY number")]


@pytest.fixture
async def shop(dsn: str, node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(early_responses, "_warned_routes", set())
    async with asyncpg.create_pool(dsn, min_size=1) as pool, Client([node.url]) as client:
        await pool.execute("CREATE TABLE orders(number int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
        settings = ServerSettings(coordinators=(node.url,))
        participant = await start(PostgresManager(dsn, Operations()), settings=settings)
        await node.register("shop", participant.url)
        with SyncClient([node.url]) as sync_client:
            yield Shop(dsn, client, sync_client, pool)
            await asyncio.to_thread(sync_client.close)
        await participant.stop()


def reports(caplog: pytest.LogCaptureFixture) -> list[tuple[int, str]]:
    names = early_responses.__name__, failed_views.__name__
    return [(each.levelno, each.getMessage()) for each in caplog.records if each.name in names]


async def post(application: FastAPI, *numbers: int) -> list[int]:
    """The status of each order. The server has finished all its work when this returns."""
    statuses = []
    async with on_uvicorn(application) as url, aiohttp.ClientSession() as session:
        for number in numbers:
            async with session.post(f"{url}/orders/{number}") as response:
                statuses.append(response.status)
    return statuses


def with_dependency(shop: Shop, kind: str, **options: Any) -> FastAPI:
    """The endpoint rejects order 0. Order 13 fails at the prepare, and order 14 has a failing background task."""

    async def async_database():
        async with shop.client.transaction(wait="ended") as tx, tx.enlist("shop", shop.pool) as connection:
            yield connection.execute

    def sync_database():
        with psycopg.connect(shop.dsn) as source, shop.sync_client.transaction() as tx, tx.enlist("shop", source):
            yield lambda query: asyncio.to_thread(source.execute, query)

    application = FastAPI()
    database = Depends(async_database if kind == "async" else sync_database, **options)

    @application.middleware("http")
    async def unrelated(request: Any, call_next: Any) -> Any:
        return await call_next(request)

    @application.post("/orders/{number}")
    async def order(number: int, tasks: BackgroundTasks, execute: Any = database) -> None:
        for _ in range(2 if number == 13 else 1):
            await execute(f"INSERT INTO orders VALUES ({number})")
        if number == 0:
            raise HTTPException(409)
        if number == 14:
            tasks.add_task(lambda: 1 / 0)

    return application


async def test_a_dependency_that_commits_after_the_response_is_reported_once(shop, caplog) -> None:
    assert await post(with_dependency(shop, "async"), 0, 1, 2) == [409, 200, 200]
    assert await shop.orders() == [1, 2]
    [(level, message)] = reports(caplog)
    assert level == logging.WARNING
    assert "/orders/{number}" in message
    assert 'scope="function"' in message


@pytest.mark.parametrize("number", [13, 14])
async def test_an_abort_after_the_response_logs_an_alarm(shop, number, caplog) -> None:
    assert await post(with_dependency(shop, "async"), number) == [200]
    assert await shop.orders() == []
    [(level, message)] = reports(caplog)
    assert level == logging.ERROR
    assert message.startswith("ALARM:")


@pytest.mark.parametrize("kind", ["async", "sync"])
async def test_a_function_scoped_dependency_commits_before_the_response(shop, kind, caplog) -> None:
    assert await post(with_dependency(shop, kind, scope="function"), 0, 1, 13) == [409, 200, 500]
    assert await shop.orders() == [1]
    assert not reports(caplog)


async def test_an_error_response_or_an_empty_block_is_not_reported(shop, caplog) -> None:
    async def transaction():
        async with shop.client.transaction() as tx:
            yield tx

    application = FastAPI()
    dependency = Depends(transaction)

    @application.post("/orders/{number}")
    async def order(number: int, tx: Any = dependency) -> Response:
        if not number:
            return Response()
        async with tx.enlist("shop", shop.pool):
            await shop.client.abort(tx.gid)
        return Response(status_code=409)

    assert await post(application, 0, 1) == [200, 409]
    assert not reports(caplog)


async def test_blocks_that_do_not_span_the_response_are_not_reported(shop, caplog) -> None:
    async def insert(number: int) -> None:
        async with shop.client.transaction(wait="ended") as tx, tx.enlist("shop", shop.pool) as connection:
            await connection.execute("INSERT INTO orders VALUES ($1)", number)

    async def dependency():
        await insert(1)
        yield
        await insert(4)

    application = FastAPI(dependencies=[Depends(dependency)])

    @application.post("/orders/{number}")
    async def order(number: int, tasks: BackgroundTasks) -> None:
        await insert(number)
        tasks.add_task(insert, 3)

    assert await post(application, 2) == [200]
    assert await shop.orders() == [1, 2, 3, 4]
    assert not reports(caplog)


async def test_a_transaction_from_another_worker_thread_is_explained(shop) -> None:
    def enlist(tx: Any) -> None:
        with psycopg.connect(shop.dsn) as source, tx.enlist("shop", source):
            pytest.fail("the thread was not checked")

    def request() -> None:
        with pytest.raises(RuntimeError) as caught, shop.sync_client.transaction() as tx:
            anyio.from_thread.run(anyio.to_thread.run_sync, enlist, tx)
        assert "FastAPI can run each synchronous dependency" in caught.value.__notes__[0]

    await anyio.to_thread.run_sync(request)


def flask_application(shop: Shop, *, enlists_first: bool) -> flask.Flask:
    """WSGI middleware opens the block. The view fails for order 13, after any write."""
    application = flask.Flask(__name__)
    inner = application.wsgi_app

    def middleware(environ: dict[str, Any], start_response: Any) -> Any:
        with psycopg.connect(shop.dsn) as source, shop.sync_client.transaction() as tx, ExitStack() as branches:
            if enlists_first:
                environ["database"] = branches.enter_context(tx.enlist("shop", source))
                return inner(environ, start_response)
            response = inner(environ, start_response)
            branches.enter_context(tx.enlist("shop", source)).execute("INSERT INTO orders VALUES (-1)")
            return response

    @application.post("/orders/<int:number>")
    def order(number: int) -> str:
        if enlists_first:
            flask.request.environ["database"].execute("INSERT INTO orders VALUES (%s)", [number])
        return str(1 / (number - 13))

    application.wsgi_app = middleware
    return application


@pytest.mark.parametrize("has_handler", [False, True])
async def test_flask_middleware_that_commits_the_work_of_a_failed_view_logs_an_alarm(shop, has_handler, caplog) -> None:
    application = flask_application(shop, enlists_first=True)
    if has_handler:
        application.register_error_handler(Exception, lambda _error: ({}, 500))
    browser = application.test_client()
    statuses = await asyncio.to_thread(lambda: [browser.post(f"/orders/{n}").status_code for n in (1, 13, 2)])
    assert (statuses, await shop.orders()) == ([200, 500, 200], [1, 2, 13])
    [(level, message)] = reports(caplog)
    assert level == logging.ERROR
    assert ("responded with status 500" if has_handler else "raised ZeroDivisionError") in message


async def test_a_block_works_under_an_old_flask_without_signals(shop, monkeypatch) -> None:
    monkeypatch.setattr(failed_views, "_connected", set())
    monkeypatch.setattr(flask.signals, "request_finished", SimpleNamespace(connect=pytest.fail))
    async with shop.client.transaction() as tx:
        pass
    assert tx.result.committed


async def test_middleware_can_record_a_failure_that_left_no_work_in_its_transaction(shop, caplog) -> None:
    browser = flask_application(shop, enlists_first=False).test_client()
    assert (await asyncio.to_thread(browser.post, "/orders/13")).status_code == 500
    assert await shop.orders() == [-1]
    assert not reports(caplog)


async def test_a_failed_view_is_not_blamed_on_the_block_of_another_request(shop, caplog) -> None:
    failing = flask.Flask(__name__)
    failing.add_url_rule("/", view_func=lambda: 1 / 0)
    is_enlisted = asyncio.Event()

    async def other_request() -> int:
        await is_enlisted.wait()
        return failing.test_client().get("/").status_code

    other = asyncio.create_task(other_request())
    async with shop.client.transaction(wait="ended") as tx, tx.enlist("shop", shop.pool) as connection:
        await connection.execute("INSERT INTO orders VALUES (1)")
        is_enlisted.set()
        assert await other == 500
    assert not reports(caplog)
