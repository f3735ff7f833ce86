"""When a participant rejects a node's client certificate, its log says why, and the doctor points there."""

from dataclasses import replace

import pytest

from outlast.cluster.doctor import cluster
from outlast.cluster.doctor.findings import Report
from outlast.cluster.doctor.probes import may_reject_certificate
from outlast.cluster.http_client import Caller
from outlast.coordinator.config import ParticipantFiles
from outlast.coordinator.connections import Connections, PostFailed
from tests.support.certificates import TOKEN, Pki, long_ago
from tests.support.nodes import configs, running
from tests.support.waiting import eventually
from tests.unit.participants.server.servers import serving


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "ours", now=long_ago())


@pytest.fixture
def foreign(tmp_path):
    return Pki(tmp_path / "theirs", "other").node("n1")


@pytest.fixture
async def stock(pki):
    pair = pki.participant("stock")
    async with serving(certificate=pair.certificate, key=pair.key, client_ca=pki.ca, caller_token=TOKEN) as server:
        yield server


def node_with(pki, pair, token=None):
    files = ParticipantFiles(ca=pki.ca, certificate=pair and pair.certificate, key=pair and pair.key)
    return running(replace(configs(participant_token=token)[0], participants=files))


async def findings(node):
    report = Report()
    async with Caller([node.url]) as caller:
        cluster.judge(await cluster.look(caller), report, limit_s=600)
    return [each for each in report.findings if each.code == "participant_down"]


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "busy"])
async def test_a_certificate_from_another_ca_is_reported_despite_a_valid_token(pki, foreign, stock, caplog, is_idle):
    async with node_with(pki, foreign, TOKEN) as node:
        await node.register("stock", stock.url)
        if not is_idle:
            await node.submit("stock", timeout_s=0.2, wait="decided")
        (found,) = await eventually(lambda: findings(node))
    assert ("cannot call" if is_idle else "cannot reach") in found.what
    assert "participants.certificate" in found.todo
    assert "start the participant" not in found.todo
    assert caplog.text.count("TLS handshake with") == 1
    assert "unable to get local issuer certificate" in caplog.text


async def test_a_participants_new_ca_is_reported_while_old_connections_still_work(pki, tmp_path, monkeypatch):
    monkeypatch.setattr("outlast.coordinator.http.routes.probes.KEPT_S", 0)
    pair, renewed = pki.participant("stock"), Pki(tmp_path / "new").participant("stock")
    async with (
        serving(certificate=pair.certificate, key=pair.key, caller_token=TOKEN) as stock,
        node_with(pki, None, TOKEN) as node,
    ):
        await node.register("stock", stock.url)
        assert await findings(node) == []
        pair.certificate.write_bytes(renewed.certificate.read_bytes())
        pair.key.write_bytes(renewed.key.read_bytes())
        stock.participant.reload()
        (found,) = await findings(node)
    assert "its certificate was rejected" in found.what
    assert "participants.ca" in found.todo


async def test_an_expired_certificate_is_logged(pki, stock, caplog):
    tls = pki.dialer(pki.node("n1", now=long_ago(), days=10))
    connections = Connections(timeout_s=20, connect_timeout_s=20, headers={}, tls=tls)
    with pytest.raises(PostFailed) as failure:
        await connections.post(stock.url, "/abort", "application/json", b"{}", most=1000, token=TOKEN)
    assert may_reject_certificate(stock.url, str(failure.value))
    await eventually(lambda: "certificate has expired" in caplog.text)


@pytest.mark.parametrize("token", [None, "w" * 32], ids=["no token", "wrong token"])
@pytest.mark.parametrize("client", [None, "web"])
async def test_a_node_without_a_nodes_certificate_or_the_token_is_reported(pki, stock, caplog, client, token):
    async with node_with(pki, client and pki.client(client), token) as node:
        await node.register("stock", stock.url)
        (found,) = await findings(node)
        await node.submit("stock", timeout_s=0.2, wait="decided")
    assert "participants.certificate" in found.todo
    assert caplog.text.count("did not present a node's certificate") == 1


async def test_a_nodes_certificate_or_the_token_is_enough(pki, stock, caplog):
    for pair, token in ((pki.node("n1"), None), (None, TOKEN), (pki.client("web"), TOKEN)):
        async with node_with(pki, pair, token) as node:
            await node.register("stock", stock.url)
            assert await findings(node) == []
    assert "rejected a caller" not in caplog.text


def test_certificates_are_not_blamed_without_tls_or_without_a_connection():
    assert not may_reject_certificate("http://stock", "the connection broke: closed by the participant")
    assert not may_reject_certificate("https://stock", "no connection: connection refused")
