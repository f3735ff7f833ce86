"""Which of a publisher's configured URLs deliver its events."""

import pytest

from outlast.participants.events.first_cluster import Listing, nodes_of_first_cluster
from outlast.participants.manager import Unavailable
from tests.support.names import leading

URLS = [f"http://127.0.0.{number}:7001" for number in (1, 2, 3)]
ALIASES = [f"http://n{number}.test:7001" for number in (1, 2, 3)]
SHOP = Listing("shop", URLS)
FOREIGN = "http://127.0.0.9:7001"


async def found(configured, running):
    async def ask(url):
        return Listing("another", [FOREIGN]) if url == FOREIGN else SHOP if url in running else None

    return await nodes_of_first_cluster(configured, (), ask)


async def test_the_first_node_may_be_down_at_startup():
    assert await found([URLS[0], FOREIGN, *URLS[1:]], running=URLS[1:]) == URLS


async def test_the_first_node_may_be_down_and_configured_under_another_host_name(monkeypatch):
    leading({"n1.test": ["127.0.0.1"]}, monkeypatch)
    assert await found(ALIASES, running=ALIASES[1:]) == ALIASES


async def test_nodes_under_other_host_names_are_kept_for_failover_but_other_clusters_are_not():
    assert await found([*ALIASES, FOREIGN], running=ALIASES) == ALIASES


@pytest.mark.parametrize("first", ["http://127.0.0.1:7002", "http://127.0.0.4:7001", "http://gone.test:7001"])
async def test_a_cluster_that_does_not_list_the_first_url_is_not_used(first, monkeypatch):
    leading({"gone.test": []}, monkeypatch)
    with pytest.raises(Unavailable, match="that URL is not among the nodes of shop"):
        await found([first, *URLS], running=URLS)
