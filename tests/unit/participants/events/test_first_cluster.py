"""Which of a publisher's configured URLs deliver its events."""

import pytest

from outlast.coordinator.client import Client
from outlast.participants.events import first_cluster
from outlast.participants.events.first_cluster import nodes_of_first_cluster
from outlast.participants.manager import Unavailable
from outlast.participants.settings import ServerSettings
from tests.support.logs import Replicas
from tests.support.names import closed
from tests.support.nodes import configs, running


def alias(url):
    return url.replace("127.0.0.1", "localhost")


@pytest.fixture
def down(monkeypatch):
    """The URLs that refuse connections. Clients give up on those quickly, and wait long for all others."""
    urls = set()

    def client(given, *, patience_s, **more):
        return Client(given, patience_s=0.01 if given[0] in urls else patience_s, **more)

    monkeypatch.setattr(first_cluster, "Client", client)
    monkeypatch.setattr(first_cluster, "_PATIENCE_S", 30.0)
    return urls


@pytest.fixture
async def urls(down):
    """The nodes of a cluster, of which the first is down."""
    names = ("n1", "n2", "n3")
    replicas, (first, second, third) = Replicas(names), configs(names)
    with closed("127.0.0.1", int(first.me.url.rpartition(":")[2])):
        down.update((first.me.url, alias(first.me.url)))
        async with running(second, replicas.logs["n2"], ready=False), running(third, replicas.logs["n3"], ready=False):
            yield [each.me.url for each in (first, second, third)]


async def found(*coordinators):
    return await nodes_of_first_cluster(ServerSettings(coordinators=coordinators), ())


async def test_the_first_node_may_be_down_at_startup(urls):
    assert await found(*urls) == urls


async def test_the_first_node_may_be_down_and_configured_under_another_host_name(urls):
    aliases = [alias(url) for url in urls]
    assert await found(*aliases) == aliases


async def test_nodes_under_other_host_names_are_kept_for_failover(urls):
    aliases = [alias(url) for url in urls[1:]]
    assert await found(*aliases) == aliases


async def test_a_cluster_that_does_not_list_the_first_url_is_not_used(urls, down):
    with closed("127.0.0.1") as port:
        down.add(first := f"http://127.0.0.1:{port}")
        with pytest.raises(Unavailable, match="that URL is not among the nodes of test"):
            await found(first, urls[1])
