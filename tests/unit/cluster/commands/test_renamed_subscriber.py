"""A subscriber with two names at different URLs gets each event twice. The commands that can cause this warn of it."""

import asyncio
from argparse import Namespace

import pytest

from outlast.cluster.cli import main
from outlast.cluster.commands import serve
from tests.support.names import closed
from tests.support.waiting import eventually


@pytest.fixture
def urls():
    with closed("127.0.0.1") as old, closed("127.0.0.1") as new:
        yield f"http://127.0.0.1:{old}", f"http://127.0.0.1:{new}"


@pytest.fixture
def register(node, capsys):
    """Registers a subscriber as `outlast participant --register` does, and returns its stderr."""

    async def run(name, url, topic="placed"):
        arguments = Namespace(name=name, register=[node.url], ca=None)
        await serve._register(arguments, url, [topic], (), None, asyncio.Event())
        return capsys.readouterr().err

    return run


async def test_a_new_name_at_a_new_url_gets_one_warning(register, urls):
    old, new = urls
    assert await register("stock", old) == ""
    assert await register("mail", new, "paid") == ""
    assert "each event goes to both stock and depot" in await register("depot", new)
    assert await register("depot", new) == ""


async def test_a_renamed_subscriber_is_warned_when_it_moves_without_its_old_name(register, urls):
    old, new = urls
    await register("stock", old)
    assert await register("depot", old) == ""
    assert "each event goes to both stock and depot" in await register("depot", new)


async def test_moving_a_backlog_to_a_subscriber_of_the_same_topic_warns_of_duplicates(node, register, urls, capsys):
    old, new = urls
    await register("stock", old)
    await register("depot", new)
    saga = {"protocol": "saga", "wait": "none", "branches": [{"participant": "stock", "kind": "retry"}]}
    await node.call("POST", "/v1/transactions", saga)

    async def has_backlog():
        return (await node.call("GET", "/v1/participants/stock")).json["owed"]

    await eventually(has_backlog)
    assert await asyncio.to_thread(main, ["participants", "move", "stock", new, "--url", node.url]) == 0
    assert "depot has the same URL and shares topics with stock" in capsys.readouterr().err
