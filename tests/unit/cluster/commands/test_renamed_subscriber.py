"""A subscriber with two names at different URLs gets each event twice. The commands that can cause this warn of it."""

import asyncio
from argparse import Namespace

import pytest

from outlast.cluster.cli import main
from outlast.cluster.commands import serve
from outlast.coordinator.client import Client
from tests.support.names import closed
from tests.support.waiting import eventually

WARNING = "stock and depot both subscribe to placed"


@pytest.fixture
def urls():
    with closed("127.0.0.1") as old, closed("127.0.0.1") as new:
        yield f"http://127.0.0.1:{old}", f"http://127.0.0.1:{new}"


async def by_participant(node, name, url, topics):
    await serve._register(Namespace(name=name, register=[node.url], ca=None), url, topics, (), None, asyncio.Event())


async def by_participants_register(node, name, url, topics):
    words = ["participants", "register", name, url, "--url", node.url, *(f"--topic={topic}" for topic in topics)]
    assert await asyncio.to_thread(main, words) == 0


async def by_outlast_serve(node, name, url, topics, siblings=()):
    from outlast.cluster.django import serving

    configs = [Namespace(service=Namespace(name=each), options={}) for each in (name, *siblings)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(serving, "service_configs", lambda: configs)
        async with Client([node.url]) as client:
            participant = Namespace(url=url, topics=topics, operations=())
            await serving._register(client, Namespace(ca=None), configs[0], participant)


@pytest.fixture(
    params=[by_participant, by_participants_register, pytest.param(by_outlast_serve, marks=pytest.mark.slow)]
)
def register(request, node, capsys):
    """Registers a subscriber with each of the commands, and returns its stderr."""

    async def run(name, url, *topics):
        await request.param(node, name, url, topics or ("placed",))
        return capsys.readouterr().err

    return run


async def test_a_new_name_at_a_new_url_gets_one_warning(register, urls):
    old, new = urls
    assert await register("stock", old) == ""
    assert await register("mail", new, "paid") == ""
    assert WARNING in await register("depot", new)
    assert await register("depot", new) == ""


@pytest.mark.parametrize("register", [by_participant], indirect=True)
async def test_a_new_name_is_suspected_only_if_it_has_all_topics_of_the_old_one(register, urls):
    old, new = urls
    await register("stock", old, "placed", "returned")
    assert await register("mail", new, "placed") == ""
    assert WARNING in await register("depot", new, "paid", "placed", "returned")


@pytest.mark.slow
async def test_the_services_of_one_django_project_may_share_a_topic(node, urls, capsys):
    await by_outlast_serve(node, "stock", urls[0], ["placed"], siblings=["mail"])
    await by_outlast_serve(node, "mail", urls[1], ["placed"], siblings=["stock"])
    assert capsys.readouterr().err == ""


async def test_a_renamed_subscriber_is_warned_when_it_moves_without_its_old_name(register, urls):
    old, new = urls
    await register("stock", old)
    assert WARNING not in await register("depot", old)
    assert WARNING in await register("depot", new)


@pytest.mark.parametrize("register", [by_participant], indirect=True)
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
    assert WARNING in capsys.readouterr().err


async def test_a_service_that_takes_over_the_url_of_a_subscriber_gets_one_warning(register, urls):
    await register("stock", urls[0])
    await register("mail", urls[1])
    assert "stock is registered at the same URL, so mail will receive its events" in await register("mail", urls[0])
    assert await register("mail", urls[0]) == ""
