"""A program that discards the result of `submit` is warned if the transaction has aborted."""

import asyncio

import pytest

from outlast import Client, Operations, Refuse, SyncClient
from outlast.participants.sqlite import SqliteManager
from outlast.testing import local_cluster

operations = Operations("shop")


@operations.operation
def buy(branch, is_in_stock: bool) -> None:
    if not is_in_stock:
        raise Refuse("sold_out")


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with local_cluster(shop=SqliteManager(tmp_path_factory.mktemp("shop") / "shop.db", operations)) as url:
        yield url


def warnings(caplog):
    return [message for message in caplog.messages if "ignores the result of submit()" in message]


def test_the_sync_client_warns_once_for_each_line_that_discards_an_abort(url, caplog):
    def submit(is_in_stock):
        return client.submit([buy.call(is_in_stock=is_in_stock)])

    with SyncClient([url]) as client:
        submit(True)
        assert submit(False).aborted
        assert not warnings(caplog)
        for _ in range(2):
            client.submit([buy.call(is_in_stock=False)])
        submit(False)
    direct, through_a_helper = warnings(caplog)
    assert direct.startswith(__file__)
    assert "sold_out" in through_a_helper


def test_results_that_are_collected_with_map_are_not_discarded(url, caplog):
    results = []
    with SyncClient([url]) as client:
        results.extend(map(client.submit, [[buy.call(is_in_stock=False)]]))
        results.extend(
            map(client.submit, [[buy.call(is_in_stock=False)]]),
        )
        assert ([txn.aborted for txn in results], warnings(caplog)) == ([True, True], [])
        client.submit([buy.call(is_in_stock=False)])
    assert len(warnings(caplog)) == 1


async def test_the_async_client_looks_through_a_helper_that_returns_the_result(url, caplog):
    async def submit():
        return await client.submit([buy.call(is_in_stock=False)])

    async with Client([url]) as client:
        assert (await submit()).aborted
        assert (await asyncio.create_task(submit())).aborted
        assert not warnings(caplog)
        await submit()
    assert len(warnings(caplog)) == 1


async def test_the_async_client_warns_once_for_each_line_that_discards_an_abort(url, caplog):
    async with Client([url]) as client:
        await client.submit([buy.call(is_in_stock=True)])
        assert (await client.submit([buy.call(is_in_stock=False)])).aborted
        assert (await asyncio.create_task(client.submit([buy.call(is_in_stock=False)]))).aborted
        assert not warnings(caplog)
        for _ in range(2):
            await client.submit([buy.call(is_in_stock=False)])
    (warning,) = warnings(caplog)
    assert warning.startswith(__file__)
