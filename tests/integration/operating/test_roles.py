"""Roles on a leader and a follower with TLS: every route, limits to participants, revocation and the audit log."""

import asyncio
import json
import logging
import os
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import aiohttp
import apsw
import pytest
from multidict import CIMultiDict

from outlast.cluster.certificates import make_secret
from outlast.cluster.doctor import cluster as doctor
from outlast.cluster.doctor.findings import Report
from outlast.cluster.http_client import Caller
from outlast.cluster.local.cluster import LocalCluster, register
from outlast.coordinator.__main__ import _reload
from outlast.coordinator.callers import Role, token_hash
from outlast.coordinator.client import Branch, Client, ClientError
from outlast.coordinator.config import ConfigError, NodeConfig, ParticipantFiles
from outlast.coordinator.http import permissions
from outlast.coordinator.serving.fast_path import Connection
from outlast.coordinator.serving.request_heads import Heads
from outlast.coordinator.tls import Tls
from outlast.participants.null import NullManager
from outlast.participants.operations import Operations
from outlast.participants.server import Participant, start
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteManager
from tests.support.callers import bearer, make_callers, switch_on_roles, token_of
from tests.support.certificates import TOKEN, Pki
from tests.support.logs import Replicas
from tests.support.nodes import Reply, RunningNode, configs, running
from tests.support.participants import ScriptedParticipant, hang, on
from tests.support.relay_world import Listener
from tests.support.waiting import eventually
from tests.unit.coordinator.http.specification import NODE

CALLERS = (
    "prometheus=monitor",
    "ann=reader",
    "web=client",
    "stock=participant",
    "eve=operator",
    "shop=client:stock",
)
OF_ROLE = {"m": "prometheus", "r": "ann", "c": "web", "p": "stock", "o": "eve"}
T = "/v1/transactions/{gid}"

MAY = {
    "GET /": "mrcpo",
    "GET /page/{file}": "mrcpo",
    "GET /healthz": "mrcpo",
    "GET /readyz": "mrcpo",
    "GET /v1/cluster": "mrcpo",
    "GET /v1/participants": "mrcpo",
    "GET /v1/participants/{name}": "mrcpo",
    "GET /metrics": "mro",
    "GET /v1/credentials": "mro",
    "GET /v1/members": "mro",
    "GET /v1/probes": "mro",
    "GET /v1/reconciliation": "mro",
    "GET /v1/overview": "ro",
    "GET /v1/flows/{key}": "ro",
    "GET /v1/transactions": "rco",
    f"GET {T}": "rco",
    f"GET {T}/timings": "rco",
    f"GET {T}/branches/{{branch}}/address": "rco",
    "GET /v1/outcomes/{gid}": "rcpo",
    "POST /v1/transactions": "cpo",
    "POST /v1/transactions/begin": "co",
    f"POST {T}/branches": "co",
    f"POST {T}/commit": "co",
    f"POST {T}/abort": "co",
    f"POST {T}/branches/{{branch}}/complete": "co",
    f"POST {T}/branches/{{branch}}/address": "co",
    "PUT /v1/participants/{name}": "po",
    "DELETE /v1/participants/{name}": "o",
    f"POST {T}/resolve": "o",
    f"POST {T}/acknowledge": "o",
    "PUT /v1/members/{node}": "o",
    "DELETE /v1/members/{node}": "o",
    "POST /v1/members/{node}/rejoin": "o",
    "PUT /v1/reconciliation": "o",
    "POST /v1/nodes/{node}/kill": "o",
    "GET /v1/backup": "o",
    "POST /v1/restore": "o",
}
"""The initials of the roles that may call each route. The last two stream, and therefore always use aiohttp."""


def event(*, op: str = "placed", publisher: str = "stock", receipt: str = "outlast.delivered") -> dict[str, Any]:
    """The saga with which a relay delivers an event to the subscriber `mail`."""
    steps = [
        {"branch": "placed", "participant": "mail", "kind": "retry", "payload": {"op": op, "key": "1", "data": {}}},
        {"branch": "outlast.delivered", "participant": publisher, "kind": "retry", "payload": {"op": receipt}},
    ]
    return {"protocol": "saga", "branches": steps, "wait": "none"}


def at(*participants: str, **more: object) -> dict[str, Any]:
    return {"branches": [{"participant": name} for name in participants], **more}


@dataclass
class Who:
    """A caller with one connection to one node."""

    node: RunningNode
    headers: CIMultiDict[str]

    async def call(self, method: str, path: str, body: object = None, *, key: str | None = None) -> Reply:
        headers = self.headers.copy()
        if key is not None:
            headers["Idempotency-Key"] = key
        async with self.node.session.request(method, self.node.url + path, json=body, headers=headers) as response:
            return Reply(response.status, response.headers, await response.read())


class Site:
    """The leader n1 and the follower n2, with the participants `stock` and `mail`."""

    def __init__(self, folder: Path, stack: AsyncExitStack, null: Participant) -> None:
        self.folder, self.stack, self.null = folder, stack, null
        self.pki = Pki(folder)
        self.file = make_callers(folder, *CALLERS)
        self.replicas = Replicas(nodes=("n1", "n2"))
        self.nodes: dict[str, RunningNode] = {}

    async def start(self, *, without_callers: str = "") -> None:
        for plain in configs(("n1", "n2", "n3"))[:2]:
            config = self.pki.configured(plain, self.pki.node(plain.node), client_ca=self.pki.ca)
            if config.node != without_callers:
                config = replace(config, callers_file=self.file)
            self.nodes[config.node] = await self.stack.enter_async_context(
                running(config, self.replicas.logs[config.node], ready=False)
            )
        self.replicas.lead("n1")
        await eventually(lambda: self.nodes["n1"].node.driver.leading)
        self.root = await self.who(None)
        for name, topics in (("stock", []), ("mail", ["placed"])):
            body = {"url": self.null.url, "topics": topics}
            assert (await self.root.call("PUT", f"/v1/participants/{name}", body)).status == 200

    async def who(self, name: str | None, node: str = "n1", server: str = "fast path", proof: str = "token") -> Who:
        """The caller `name`, or the holder of the cluster's token for None."""
        pair = self.pki.client(str(name)) if proof == "certificate" else None
        connector = aiohttp.TCPConnector(ssl=self.pki.dialer(pair), limit=1)
        session = await self.stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        headers = CIMultiDict({} if pair else bearer(TOKEN if name is None else token_of(self.folder, name)))
        if server == "aiohttp":
            headers.extend([("X-Twice", "1"), ("X-Twice", "2")])  # the fast path declines repeated headers
        return Who(replace(self.nodes[node], session=session), headers)

    async def committed(self, *participants: str, key: str | None = None) -> str:
        reply = await self.root.call("POST", "/v1/transactions", at(*participants, wait="ended"), key=key)
        return str(reply.json["gid"])

    def reload(self) -> None:
        for each in self.nodes.values():
            each.node.credentials.reload()


@pytest.fixture
async def unstarted(tmp_path: Path, null: Participant) -> AsyncIterator[Site]:
    async with AsyncExitStack() as stack:
        yield Site(tmp_path, stack, null)


@pytest.fixture
async def site(unstarted: Site) -> Site:
    await unstarted.start()
    return unstarted


at_both_nodes = pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
on_both_servers = pytest.mark.parametrize("server", ["fast path", "aiohttp"])
with_both_proofs = pytest.mark.parametrize("proof", ["token", "certificate"])


def is_denied(reply: Reply) -> bool:
    assert reply.status not in (401, 500), reply.raw
    return reply.headers.get("Outlast-Code") == "not_permitted"


# ------------------------------------------------------------------------------------------------ routes


async def test_every_route_has_an_entry(site: Site) -> None:
    """A new route needs a decision, in `permissions.ROLES_OF`, in `MAY` above and in docs/SECURITY.md."""
    api = site.nodes["n1"].node.api
    served = {permissions.name_of(route) for route in (*api.routes(), *api.streams())}
    assert served == permissions.ROLES_OF.keys() == MAY.keys()


async def permitted(site: Site, node: str, server: str, proof: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Call every route with every role, and return the result in the form of `MAY`."""
    parts = {"gid": await site.committed("stock"), "branch": "stock", "node": "n9", "key": "1", "file": "main.js"}
    bodies = {
        "POST /v1/transactions": event(),
        "PUT /v1/participants/{name}": {"url": site.null.url},
        f"POST {T}/branches": {"participant": "stock"},
    }
    handed_over: list[object] = []
    hand_over = Connection._hand_over
    monkeypatch.setattr(Connection, "_hand_over", lambda self: (handed_over.append(self), hand_over(self)))
    found = dict.fromkeys(MAY, "")
    for initial, name in OF_ROLE.items():
        who = await site.who(name, node, server, proof)
        handed_over.clear()
        for route in MAY:
            method, path = route.split()
            if path == "/v1/backup":
                assert bool(handed_over) == (server == "aiohttp"), "the other server has answered"
            path = path.format(**parts, name="nobody" if method == "DELETE" else "stock")
            body = bodies.get(route, {}) if method in ("POST", "PUT") else None
            key = "event/1/1/mail" if route == "POST /v1/transactions" else None
            is_permitted = not is_denied(await who.call(method, path, body, key=key))
            if method == "GET":
                assert is_permitted != is_denied(await who.call("HEAD", path)), route
            found[route] += initial * is_permitted
    return found


@at_both_nodes
@on_both_servers
@with_both_proofs
async def test_every_route_with_every_role(site: Site, node: str, server: str, proof: str, monkeypatch) -> None:
    assert await permitted(site, node, server, proof, monkeypatch) == MAY


async def test_checker_catches_a_wrong_entry_and_a_missing_one_means_operators(site: Site, monkeypatch) -> None:
    monkeypatch.setitem(permissions.ROLES_OF, "GET /v1/backup", (Role.READER,))
    monkeypatch.delitem(permissions.ROLES_OF, "GET /metrics")
    found = await permitted(site, "n1", "fast path", "token", monkeypatch)
    assert found == {**MAY, "GET /v1/backup": "ro", "GET /metrics": "o"}


# ------------------------------------------------------------------------------------------------ limits


@at_both_nodes
@with_both_proofs
async def test_a_limited_client_deals_only_with_its_participants(site: Site, node: str, proof: str) -> None:
    own, mixed = await site.committed("stock", key="own"), await site.committed("stock", "mail", key="mixed")
    active = (await site.root.call("POST", "/v1/transactions/begin", {"timeout_s": 60}, key="open")).json["gid"]
    assert (await site.root.call("POST", f"/v1/transactions/{active}/branches", {"participant": "mail"})).status == 200
    shop = await site.who("shop", node, proof=proof)

    assert [txn["gid"] for txn in (await shop.call("GET", "/v1/transactions")).json["transactions"]] == [own]
    for key, count in (("own", 1), ("mixed", 0)):
        assert len((await shop.call("GET", f"/v1/transactions?key={key}")).json["transactions"]) == count
    for route in (route for route in MAY if "{gid}" in route and "c" in MAY[route]):
        method, path = route.split()
        body = None if method == "GET" else {"participant": "stock"} if path.endswith("/branches") else {}
        body = {"branches": ["stock"]} if path.endswith("/commit") else body
        for gid in (own, mixed) if "outcomes" in path else (own, mixed, active):
            reply = await shop.call(method, path.format(gid=gid, branch="stock"), body)
            assert is_denied(reply) == (gid != own), (route, gid, reply.raw)
    assert (await site.root.call("GET", f"/v1/transactions/{active}")).json["state"] == "active"

    assert is_denied(await shop.call("POST", "/v1/transactions", at("stock", "mail")))
    assert is_denied(await shop.call("POST", "/v1/transactions/begin", {"timeout_s": 60}, key="open"))
    assert (await shop.call("POST", "/v1/transactions", at("stock"))).json["decision"] == "commit"
    assert is_denied(await shop.call("POST", "/v1/transactions/begin", {"participants": ["stock", "mail"]}))
    named = (await site.root.call("POST", "/v1/transactions/begin", {"participants": ["mail"]})).json["gid"]
    assert is_denied(await shop.call("POST", f"/v1/transactions/{named}/abort"))
    assert named not in [txn["gid"] for txn in (await shop.call("GET", "/v1/transactions")).json["transactions"]]
    begun = (await shop.call("POST", "/v1/transactions/begin", {})).json["gid"]
    assert is_denied(await shop.call("POST", f"/v1/transactions/{begun}/branches", {"participant": "mail"}))
    assert (await shop.call("POST", f"/v1/transactions/{begun}/abort")).json["reason"] == "requested by a client (shop)"


@at_both_nodes
async def test_a_limited_client_neither_covers_keys_nor_sees_a_foreign_saga_through_one(site: Site, node: str) -> None:
    shop = await site.who("shop", node)
    assert is_denied(await shop.call("POST", "/v1/transactions", at("stock", protocol="saga", covers=["order-17"])))
    foreign = at("mail", protocol="saga", covers=["order-17"], wait="ended")
    assert (await site.root.call("POST", "/v1/transactions", foreign)).json["decision"] == "commit"
    assert is_denied(await shop.call("POST", "/v1/transactions", at("stock"), key="order-17"))


@at_both_nodes
@with_both_proofs
async def test_a_participant_registers_and_publishes_only_as_itself(site: Site, node: str, proof: str) -> None:
    stock = await site.who("stock", node, proof=proof)
    assert is_denied(await stock.call("PUT", "/v1/participants/mail", {"url": site.null.url}))
    for body in (at("stock"), event(op="refund"), event(publisher="mail"), event(receipt="refund")):
        assert is_denied(await stock.call("POST", "/v1/transactions", body, key="event/1/1/mail")), body
    assert is_denied(await stock.call("POST", "/v1/transactions", event(), key="order-17"))
    assert (await site.root.call("GET", "/v1/transactions")).json["transactions"] == []
    assert (await stock.call("POST", "/v1/transactions", event(), key="event/1/1/mail")).status == 200
    for op, covered, statuses in (
        ("refund", "event/2/2/mail", [403]),
        ("outlast.batch:placed", "order-17", [403]),
        ("outlast.batch:placed", "event/2/2/mail", [200, 202]),
    ):
        batch = event(op=op) | {"covers": [covered]}
        batch["branches"][0]["kind"] = "pivot"
        reply = await stock.call("POST", "/v1/transactions", batch, key="events/1/digest/mail")
        assert reply.status in statuses, reply.raw


async def test_a_real_participant_publishes_with_its_own_token(site: Site) -> None:
    follower, listener = site.nodes["n2"].url, Listener(site.folder / "mail.db")
    token = token_of(site.folder, "stock")
    settings = ServerSettings(
        name="stock", coordinators=(follower,), coordinator_token=token, coordinator_ca=site.pki.ca
    )
    mail = await start(listener.manager)
    site.stack.push_async_callback(mail.stop)
    stock = await start(SqliteManager(site.folder / "stock.db", Operations()), settings=settings)
    site.stack.push_async_callback(stock.stop)
    await site.root.call("PUT", "/v1/participants/mail", {"url": mail.url})
    await register([follower], "stock", stock.url, token=token, ca=site.pki.ca)
    with closing(apsw.Connection(str(site.folder / "stock.db"))) as database:
        database.set_busy_timeout(30_000)
        insert = "INSERT INTO outlast_outbox(topic, key, data) VALUES ('placed', '17', ?)"
        for number in (1, 2):  # the second is sent only after the first has been reported as delivered
            database.execute(insert, (json.dumps({"about": "17", "number": number}),))
    await eventually(lambda: listener.told == [("17", 1), ("17", 2)], within_s=60)


# ------------------------------------------------------------------------------------------------ identity


async def test_callers_cannot_borrow_another_identity(site: Site) -> None:
    ann, eve = [await site.who(name, proof="certificate") for name in ("ann", "eve")]
    web = await site.who("web", "n2")
    for each, name in ((eve, "eve"), (ann, "ann")):  # the same bytes, so a shared cache would confuse them
        assert (await each.call("GET", "/v1/cluster")).json["caller"]["name"] == name
    schema = NODE.schema_of("GET", "/v1/cluster", 200, "application/json")
    assert NODE.complaints((await web.call("GET", "/v1/cluster")).json, schema) == []
    for each in (ann, web):
        each.headers["Outlast-For"] = "eve"
        assert is_denied(await each.call("GET", "/v1/backup"))
    web.headers["Authorization"] = f"Outlast-Node {token_of(site.folder, 'web')}"
    assert (await web.call("GET", "/v1/backup")).status == 401
    for stranger in ("bob", "token"):
        reply = await (await site.who(stranger, proof="certificate")).call("GET", "/v1/cluster")
        assert (reply.status, stranger in reply.json["detail"]) == (401, True)
        assert (reply.json["code"], reply.json["title"]) == ("forbidden", "Unlisted client certificate")
    eve.headers.update(bearer(token_of(site.folder, "ann")))
    assert (await eve.call("GET", "/v1/cluster")).json["caller"]["name"] == "ann", "a token wins over a certificate"


async def test_a_leader_without_callers_is_not_lent_the_followers_rights(unstarted: Site) -> None:
    site = unstarted
    await site.start(without_callers="n1")
    for proof in ("token", "certificate"):
        assert (await (await site.who("shop", "n2", proof=proof)).call("GET", "/v1/transactions")).status == 401
    ann = await site.who("ann", "n2", proof="certificate")
    assert (await ann.call("GET", "/v1/transactions")).status == 200
    assert is_denied(await ann.call("GET", "/v1/backup"))
    assert (await (await site.who(None, "n2")).call("GET", "/v1/backup")).status == 200
    assert "caller" not in (await site.root.call("GET", "/v1/cluster")).json


async def test_a_follower_without_callers_cannot_lend_its_rights(unstarted: Site) -> None:
    await unstarted.start(without_callers="n2")
    reply = await (await unstarted.who("ann", "n2", proof="certificate")).call("GET", "/v1/backup")
    assert (reply.status, "has no callers_file yet" in reply.json["detail"]) == (503, True)


@pytest.mark.parametrize("configured", [("n2", "n1"), ("n2",)])
async def test_a_client_moves_on_from_a_follower_without_callers(unstarted: Site, configured: tuple[str, ...]) -> None:
    await unstarted.start(without_callers="n2")
    urls = [unstarted.nodes[node].url for node in configured]
    async with Client(urls, token=TOKEN, ca=unstarted.pki.ca) as client:
        assert (await client.submit([Branch("stock", {})])).committed
        assert client.retries.repeated == 1


async def test_a_client_explains_a_certificate_that_is_only_for_servers(site: Site) -> None:
    pair = site.pki.participant("web")
    async with Client([site.nodes["n1"].url], ca=site.pki.ca, certificate=pair.certificate, key=pair.key) as client:
        with pytest.raises(ClientError, match="extendedKeyUsage lacks clientAuth"):
            await client.submit([Branch("stock", {})], timeout_s=1, patience_s=3)


# ------------------------------------------------------------------------------------------------ reloading


async def statuses_after_revoking(site: Site, node: str, server: str, proof: str) -> list[int]:
    """The statuses of one request on one connection, before and after its caller is removed."""
    ann = await site.who("ann", node, server, proof)
    before = (await ann.call("GET", "/v1/cluster")).status
    site.file.write_text("# nobody\n")
    site.reload()
    return [before, (await ann.call("GET", "/v1/cluster")).status]


@on_both_servers
@with_both_proofs
async def test_revocation_reaches_open_connections(site: Site, server: str, proof: str) -> None:
    assert await statuses_after_revoking(site, "n2", server, proof) == [200, 401]


async def test_checker_catches_a_server_that_keeps_its_cached_handlers(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(Heads, "forget", lambda _self: None)
    assert await statuses_after_revoking(site, "n2", "fast path", "token") == [200, 200]


async def test_a_broken_file_changes_nothing(site: Site) -> None:
    prometheus, good = await site.who("prometheus"), site.file.read_text()
    for text in (
        "",
        "[ann",
        good.replace("monitor", "admin"),
        f'[x]\nrole = "client"\ntokens = ["{token_hash(TOKEN)}"]',
    ):
        site.file.write_text(text)
        with pytest.raises(ConfigError, match=r"callers\.toml"):
            site.reload()
        assert b"outlast_credentials_reload_failed 1.0" in (await prometheus.call("GET", "/metrics")).raw
    site.file.write_text(good)
    site.reload()
    assert b"outlast_credentials_reload_failed 0.0" in (await prometheus.call("GET", "/metrics")).raw


async def examined(site: Site, name: str) -> Report:
    """What the doctor reports about the cluster with this caller's token."""
    report = Report()
    async with Caller([site.nodes["n1"].url], token=token_of(site.folder, name), ca=site.pki.ca) as caller:
        doctor.judge(await doctor.look(caller), report, limit_s=60)
    return report


async def test_the_doctor_reports_a_rejected_certificate_until_it_is_corrected(site: Site) -> None:
    async def reported_after_a_reload():
        _reload(tls, node.credentials)
        return [each.where for each in (await examined(site, "ann")).findings if each.code == "reload_failed"]

    node = site.nodes["n2"].node
    tls, certificate = Tls.load(node.config), node.config.tls.certificate
    good = certificate.read_text()
    certificate.write_text("nonsense")
    assert await reported_after_a_reload() == ["node n2"]
    certificate.write_text(good)
    assert await reported_after_a_reload() == []


async def test_the_doctor_reports_a_failed_reload(site: Site) -> None:
    good, credentials = site.file.read_text(), site.nodes["n2"].node.credentials
    site.file.write_text("[ann")
    with pytest.raises(ConfigError):
        credentials.reload()
    assert [each.where for each in (await examined(site, "ann")).findings if each.code == "reload_failed"] == [
        "node n2"
    ]
    shown = (await (await site.who("ann", "n2")).call("GET", "/v1/cluster")).json
    assert NODE.complaints(shown, NODE.schema_of("GET", "/v1/cluster", 200, "application/json")) == []
    site.file.write_text(good)
    credentials.reload()
    assert "reload_failed" not in [each.code for each in (await examined(site, "ann")).findings]


async def test_the_doctor_says_when_its_role_hides_transactions(site: Site) -> None:
    assert (await examined(site, "ann")).unseen == []
    role = "has the role monitor, but GET /v1/transactions needs the role reader, client or operator"
    for name, why in (("shop", "shop is limited to specific participants"), ("prometheus", role)):
        report = await examined(site, name)
        assert [why in each.why for each in report.unseen] == [True]
        assert report.restart is not None
        assert "nothing is in flight" not in report.restart.why


async def test_the_doctor_recognizes_a_participant_that_rejects_the_nodes_token(site: Site) -> None:
    server = await start(NullManager(), settings=ServerSettings(caller_token="a-token-that-the-nodes-lack"))
    site.stack.push_async_callback(server.stop)
    await site.root.call("PUT", "/v1/participants/stock", {"url": server.url, "batch": True})
    await site.root.call("POST", "/v1/transactions", at("stock", wait="none", timeout_s=60))
    channels = site.nodes["n1"].node.driver.delivery.channels
    await eventually(lambda: (status := channels.status_of("stock")) is not None and status.down, within_s=60)
    (found,) = [each for each in (await examined(site, "ann")).findings if each.code == "participant_down"]
    assert "participant-stock.token" in found.todo


@pytest.mark.processes
async def test_tokens_are_rotated_under_load_without_a_failed_request(tmp_path: Path, null: Participant) -> None:
    """Rotates a caller's token, and then the cluster's, with SIGHUP. The clients use all nodes."""
    cluster = LocalCluster(tmp_path / "c", settings={"timing": {"election_s": 1.5, "proposal_timeout_s": 2.9}})
    switch_on_roles(cluster, ["web=client:stock"])
    folder = cluster.data
    old = {"web": token_of(folder, "web"), "cluster": str(cluster.token)}
    tokens, results, is_over = dict(old), dict[tuple[str, str], list[object]](), False

    async def load(session: aiohttp.ClientSession, url: str, name: str) -> None:
        while not is_over:
            headers = {**bearer(tokens[name]), "Idempotency-Key": f"{url} {name} {len(results[url, name])}"}
            body = at("stock", timeout_s=60)
            async with session.post(f"{url}/v1/transactions", json=body, headers=headers) as response:
                told = await response.json()
            # These two mean that the machine stalled for seconds. Nothing else is retried.
            if told.get("code") not in ("no_leader", "unknown"):
                results[url, name].append(told.get("decision") or told)

    async def progress() -> None:
        """Wait until every client has finished a request that began after this call."""
        before = {client: len(each) for client, each in results.items()}
        await eventually(lambda: all(len(results[each]) >= before[each] + 3 for each in before), within_s=60)

    async def reload(text: str = "were reloaded") -> None:
        for process in map(cluster.process, cluster.nodes):
            log = process.program.log  # an old line could leave the tail just as the new one arrives
            count = log.read_text().count(text)
            os.kill(process.pid, signal.SIGHUP)
            await eventually(lambda log=log, count=count: log.read_text().count(text) > count, within_s=60)
            await progress()

    async with cluster, aiohttp.ClientSession() as session, asyncio.TaskGroup() as group:
        await register(cluster.urls, "stock", null.url, token=cluster.token)
        for url in cluster.urls:
            for name in tokens:
                results[url, name] = []
                group.create_task(load(session, url, name))
        await progress()

        file = make_callers(folder, "web=client:stock", renew=True)
        await reload()
        tokens["web"] = token_of(folder, "web")
        await progress()
        without_old = file.read_text().replace(f'"{token_hash(old["web"])}", ', "")
        file.write_text("[half")
        await reload("reload failed, keeping the current tokens and callers")
        file.write_text(without_old)
        await reload()

        new = "the-new-token-of-the-cluster"
        for lines in ([old["cluster"], new], [new, old["cluster"]], [new]):
            (folder / "token").write_text("\n".join(lines))
            await reload()
            tokens["cluster"] = new
            await progress()

        is_over = True
        for url in cluster.urls:
            for token in old.values():
                async with session.get(f"{url}/v1/cluster", headers=bearer(token)) as response:
                    assert response.status == 401
    assert [each for found in results.values() for each in found if each != "commit"] == []


# ------------------------------------------------------------------------------------------------ participants' tokens


async def test_each_participant_is_sent_only_its_own_token(tmp_path: Path, scripted: ScriptedParticipant) -> None:
    file = tmp_path / "participant-stock.token"
    make_secret(file)
    config: NodeConfig = replace(
        configs(participant_token=TOKEN)[0], participants=ParticipantFiles(token_folder=tmp_path)
    )

    async def sent(node: RunningNode, name: str) -> set[str]:
        scripted.heard.clear()
        assert (await node.submit(name, wait="ended")).json["decision"] == "commit"
        return {each.headers["authorization"].removeprefix("Bearer ") for each in scripted.heard}

    async with running(config) as node:
        for name in ("stock", "mail"):
            await node.register(name, scripted.url)  # one URL, and therefore the same connections
        assert await sent(node, "stock") == {file.read_text().strip()}
        assert await sent(node, "mail") == {TOKEN}
        file.write_text("the-new-token-of-stock")
        node.node.credentials.reload()
        assert await sent(node, "stock") == {"the-new-token-of-stock"}

        server = await start(NullManager(), settings=ServerSettings(caller_token="the-new-token-of-stock"))
        try:
            await node.register("stock", server.url)
            listed = await node.node.inquiry.questions.get(node.node.ledger.participants["stock"], "/branches")
            assert listed["branches"] == [], "the queries after a restore use the same token"
        finally:
            await server.stop()


# ------------------------------------------------------------------------------------------------ audit log


async def test_without_callers_nothing_is_audited(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "outlast.audit")
    async with running(configs(token=TOKEN)[0]) as node:
        assert (await node.call("GET", "/v1/backup")).status == 200
        assert (await node.call("GET", "/v1/backup", headers=bearer("wrong"))).status == 401
        assert b'outlast_access_denied_total{code="forbidden"} 1.0' in (await node.call("GET", "/metrics")).raw
    assert not [record for record in caplog.records if record.name == "outlast.audit"]


@on_both_servers
async def test_the_audit_log_names_callers_and_holds_no_secrets(
    site: Site, server: str, scripted: ScriptedParticipant, caplog: pytest.LogCaptureFixture
) -> None:
    scripted.rule = on("do", hang)
    await site.root.call("PUT", "/v1/participants/slow", {"url": scripted.url})
    eve, web, stranger = [await site.who(name, "n2", server) for name in ("eve", "web", "ann")]
    stranger.headers.popall("Authorization")
    caplog.set_level(logging.INFO, "outlast.audit")
    caplog.clear()

    gid = (await web.call("POST", "/v1/transactions", at("slow", protocol="saga", wait="none"))).json["gid"]
    await web.call("GET", f"/v1/transactions/{gid}")
    assert not caplog.messages, "routine requests are not logged"
    step = f"/v1/transactions/{gid}/branches/slow"
    link = (await web.call("POST", f"{step}/address", {})).json
    await eve.call("GET", "/v1/backup")
    await eve.call("POST", f"/v1/transactions/{gid}/resolve", {"branch": "slow", "outcome": "abort", "note": "private"})
    await eventually(lambda: caplog.messages.count("eve gets 200 for GET /v1/backup") == 2)
    assert caplog.messages[2:4] == [
        "eve requests GET /v1/backup, from 127.0.0.1",
        "eve requests GET /v1/backup, from 127.0.0.1, forwarded by n2",
    ]
    await eve.call("POST", f"/v1/transactions/{gid}/abort")
    await stranger.call("POST", link["path"], {"result": "private"})
    await stranger.call("POST", link["page"].replace("#", "%23"))
    await eve.call("DELETE", "/v1/participants/a%0Dforged")
    for _ in range(20):
        await web.call("GET", "/v1/backup")

    text = "\n".join(caplog.messages)
    for line in (
        f"web requests POST {step}/address, from",
        f"eve requests POST /v1/transactions/{gid}/resolve, from",
        f"eve requests POST /v1/transactions/{gid}/abort, from",
        f"(signed link) requests POST {step}/complete, from 127.0.0.1, forwarded by n2",
        "(anonymous) was denied a request for an unknown route, from 127.0.0.1: unauthorized",
        "eve gets 404 for DELETE /v1/participants/a%0Dforged",
    ):
        assert line in text
    assert text.count("web was denied GET /v1/backup, from 127.0.0.1: not_permitted") == 1
    secrets = [
        TOKEN,
        "private",
        link["path"].rpartition("=")[2],
        *(token_of(site.folder, name) for name in ("eve", "web")),
    ]
    assert [secret for secret in secrets if secret in text] == []
    assert b'outlast_access_denied_total{code="not_permitted"} 20.0' in (await eve.call("GET", "/metrics")).raw
