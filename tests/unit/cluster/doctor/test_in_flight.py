"""The doctor reads one list of transactions per state, while the transactions keep changing their states."""

from outlast.cluster.doctor import cluster
from outlast.cluster.http_client import Caller
from tests.support.nodes import configs, running


async def test_a_transaction_that_advances_between_two_lists_is_counted_once(monkeypatch):
    lists = {"state=preparing": ["test-1-1", "test-1-2"], "state=committing": ["test-1-1"]}

    async def pages(_caller, _facts, query, **_options):
        return [{"gid": gid, "state": query.removeprefix("state=")} for gid in lists.get(query, ())], False

    monkeypatch.setattr(cluster, "_pages", pages)
    async with running(configs()[0]) as node, Caller([node.url]) as caller:
        facts = await cluster.look(caller)
    assert facts.unfinished == [{"gid": "test-1-2", "state": "preparing"}, {"gid": "test-1-1", "state": "committing"}]
