"""A running participant learns its cluster's nodes, and the doctor reports one that reaches none."""

from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial

import apsw
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from outlast import Client, Operations
from outlast.cluster.doctor import participants
from outlast.cluster.doctor.findings import Report
from outlast.coordinator.protocol.messages import Prepare, Prepared
from outlast.participants.events import relay
from outlast.participants.server.discovery import Discovery
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteManager
from tests.support.logs import Replicas
from tests.support.names import closed
from tests.support.nodes import configs, running
from tests.support.relay_world import Listener, serve
from tests.support.waiting import eventually
from tests.unit.participants.server.servers import serving

OFTEN = {"discover_every_s": 0.01}


async def seed_of(participant):
    (seed,) = (await participant.get("/healthz"))[1]["coordinators"]
    return seed


async def shows(participant, **fields):
    async def look():
        seed = await seed_of(participant)
        return all(seed[name] == value for name, value in fields.items())

    await eventually(look, str(fields))


def publish(path, number):
    with closing(apsw.Connection(str(path))) as application:
        application.set_busy_timeout(10_000)
        data = f'{{"about":"7","number":{number}}}'
        application.execute("INSERT INTO outlast_outbox(topic, key, data) VALUES ('placed', '7', ?)", (data,))


@pytest.mark.slow
async def test_branches_are_resolved_and_events_are_sent_after_the_only_configured_node_is_gone(tmp_path):
    replicas, listener = Replicas(("n1", "n2", "n3")), Listener(tmp_path / "stock.db")
    operations = Operations()

    @operations.operation("put")
    def put(branch) -> None:
        branch.execute("INSERT INTO item VALUES (1)")

    manager = SqliteManager(tmp_path / "orders.db", operations, first_schema="CREATE TABLE item(n INTEGER PRIMARY KEY)")
    first, *others = configs(("n1", "n2", "n3"))
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(running(each, replicas.logs[each.node], ready=False)) for each in others
        ]
        settings = {"name": "orders", "coordinators": (first.me.url,), "in_doubt_after_s": 0.01, **OFTEN}
        orders = await stack.enter_async_context(serving(manager, **settings))
        async with running(first, replicas.logs["n1"], ready=False):
            replicas.lead("n1")
            await shows(orders, discovered=[node.url for node in nodes], cluster="test")
        replicas.lead("n2", unheard_by=("n1",))
        await eventually(lambda: nodes[0].node.driver.leading)
        await nodes[0].register("orders", orders.url)
        stack.push_async_callback((await serve(nodes[0], "stock", listener.manager)).stop)
        # The cluster does not know of the branch at `orders`, so only a query can end that branch.
        begun = await nodes[0].call("POST", "/v1/transactions/begin", {"timeout_s": 300, "participants": ["stock"]})
        gid = begun.json["gid"]
        assert (await nodes[0].call("POST", f"/v1/transactions/{gid}/abort")).json["decision"] == "abort"
        vote = await orders.send(Prepare(gid=gid, branch="b", payload=b'{"op":"put"}'))
        assert isinstance(vote, Prepared)
        await orders.shows(prepared=0)
        publish(tmp_path / "orders.db", 0)
        await eventually(lambda: listener.told == [("7", 0)])
        assert (await seed_of(orders))["trouble"] is None


@pytest.mark.slow
async def test_the_relay_replaces_a_client_that_knows_only_former_nodes(tmp_path, monkeypatch):
    discovered = []
    monkeypatch.setattr(Discovery, "peers_of_first", lambda _: tuple(discovered))
    monkeypatch.setattr(relay, "Client", partial(Client, patience_s=0.5))
    former, current = configs()[0], configs()[0]
    listener, manager = Listener(tmp_path / "stock.db"), SqliteManager(tmp_path / "orders.db", Operations())
    async with serving(manager, name="orders", coordinators=(former.me.url,)) as orders:
        async with running(former):
            publish(tmp_path / "orders.db", 0)

            async def has_asked():
                return any(not each["heard"] for each in (await orders.get("/healthz"))[1]["unsent"])

            await eventually(has_asked)
        async with running(current) as node, AsyncExitStack() as stack:
            await node.register("orders", orders.url)
            stack.push_async_callback((await serve(node, "stock", listener.manager)).stop)
            discovered.append(node.url)
            await eventually(lambda: listener.told == [("7", 0)])


class FakeNode(RawTestServer):
    """Answers every request with a description of a cluster that consists of `urls`."""

    def __init__(self):
        super().__init__(self._answer)
        self.cluster, self.urls, self.asked = "shop", [], 0

    @property
    def address(self):
        return f"http://127.0.0.1:{self.port}"

    async def _answer(self, _request):
        self.asked += 1
        return web.json_response({"cluster": self.cluster, "ready": True, "nodes": [{"url": url} for url in self.urls]})


async def test_lists_are_trusted_as_by_clients_and_removed_nodes_drop_out():
    async with FakeNode() as first, FakeNode() as second, FakeNode() as third:
        first.urls = [second.address]  # as seen through a proxy
        async with serving(coordinators=(first.address,), **OFTEN) as participant:
            await shows(participant, cluster="shop", discovered=[])
            first.urls = [first.address, second.address]
            await shows(participant, discovered=[second.address])
            assert second.asked == 0
            second.urls = third.urls = [second.address, third.address]
            await first.close()
            await shows(participant, discovered=second.urls)
            second.cluster, third.urls = "another", [third.address]
            await shows(participant, discovered=[third.address], cluster="shop")


@asynccontextmanager
async def discovering(*urls):
    discovery = Discovery(ServerSettings(coordinators=urls, **OFTEN), lambda _: None)
    discovery.start()
    try:
        yield discovery
    finally:
        await discovery.stop()


async def test_a_first_node_that_is_down_from_the_start_learns_its_peers_from_another():
    with closed("127.0.0.1") as port:
        async with FakeNode() as second:
            second.urls = [f"http://127.0.0.1:{port}", second.address]
            async with discovering(*second.urls) as discovery:
                await eventually(lambda: discovery.peers_of_first() == (second.address,))


async def test_nodes_behind_a_proxy_are_peers_if_their_cluster_has_the_same_name():
    async with FakeNode() as first, FakeNode() as foreign, FakeNode() as second:
        foreign.cluster = "another"
        async with discovering(first.address, foreign.address, second.address) as discovery:
            await eventually(lambda: all(each["cluster"] for each in discovery.status()))
            assert discovery.peers_of_first() == (second.address,)


async def test_the_doctor_advises_a_restart_if_no_known_node_answers():
    async def findings(later_s):
        (facts,) = await participants.look([{"name": "stock", "url": participant.url}], token=None, ca=None)
        facts.now += later_s
        report = Report()
        participants.judge(facts, report, cluster="shop", known={}, limit_s=600)
        return report.findings

    async def is_cut_off():
        return (await seed_of(participant))["trouble"]

    async with FakeNode() as node, serving(coordinators=(address := node.address,), **OFTEN) as participant:
        await shows(participant, cluster="shop")
        assert await findings(later_s=601) == []
        await node.close()
        await eventually(is_cut_off)
        assert await findings(later_s=0) == [], "a short outage of the cluster is not the participant's problem"
        (found,) = await findings(later_s=601)
    assert found.code == "participant_cut_off"
    assert address in found.what
    assert found.todo.startswith("restart the participant with the URLs of the current nodes")
