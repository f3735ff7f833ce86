"""Metrics and `outlast doctor` announce certificates that expire. The doctor also works with roles."""

import asyncio
import json
import re
import time
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from outlast.cluster.certificates import make_secret
from outlast.cluster.cli import main
from outlast.cluster.doctor import cluster, expiry
from outlast.cluster.doctor.findings import Report
from outlast.cluster.http_client import Caller, Unreachable
from outlast.cluster.local.ports import free_ports
from outlast.coordinator.config import ParticipantFiles
from outlast.participants.null import NullManager
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from tests.support.callers import bearer, make_callers
from tests.support.certificates import TOKEN, Pki, acceptor, long_ago
from tests.support.logs import Replicas
from tests.support.nodes import configs, running


async def days_left(session: aiohttp.ClientSession, url: str, token: str) -> dict[str, int]:
    async with session.get(f"{url}/metrics", headers=bearer(token)) as response:
        found = re.findall(r'expiry_timestamp_seconds\{setting="(.+)"\} (\S+)', await response.text())
    return {setting: round((float(at) - time.time()) / 86_400) for setting, at in found}


async def test_the_loaded_certificates_are_announced(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pki, own = Pki(tmp_path), tmp_path / "participant-stock.token"
    for file in (own, tmp_path / "participant-token"):
        make_secret(file)
    token, pair = own.read_text().strip(), pki.participant("stock", days=5)
    config = replace(
        pki.configured(configs()[0], pki.node("n1", days=20)),
        callers_file=make_callers(tmp_path, "ann=reader"),
        participants=ParticipantFiles(ca=pki.ca, token_folder=tmp_path),
    )

    async def doctor() -> dict[str, str]:
        words = ["--url", config.me.url, "--ca", str(pki.ca), "--token-file", str(tmp_path / "caller-ann.token")]
        await asyncio.to_thread(main, ["doctor", "--json", *words])
        report = json.loads(capsys.readouterr().out)
        assert "participant stock" in report["seen"], report
        return {
            each["where"]: each["severity"] for each in report["findings"] if each["code"] == "certificate_expiring"
        }

    settings = ServerSettings(certificate=pair.certificate, key=pair.key, caller_token=token)
    stock = await start(NullManager(), settings=settings)
    try:
        async with (
            running(config) as node,
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=pki.dialer())) as session,
        ):
            await replace(node, session=session).register("stock", stock.url)
            pki.node("n1", days=100)  # on disk, but not loaded yet
            pki.participant("stock", days=100)
            assert await days_left(session, node.url, TOKEN) == {
                "tls.certificate": 20,
                "tls.ca": 3650,
                "participants.ca": 3650,
            }
            assert await days_left(session, stock.url, token) == {"certificate": 5}
            assert await doctor() == {"node n1": "warning", "participant stock": "critical"}

            node.node._tls.reload()
            stock.reload()
            assert (await days_left(session, node.url, TOKEN))["tls.certificate"] == 100
            assert await days_left(session, stock.url, token) == {"certificate": 100}
            assert await doctor() == {}
    finally:
        await stock.stop()


async def test_the_doctor_names_an_expired_certificate_as_the_reason_for_silence(tmp_path: Path) -> None:
    pki = Pki(tmp_path)
    context = acceptor(pki.node("n1", now=long_ago(), days=10))
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context)
    async with server, Caller([f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"], ca=pki.ca) as caller:
        facts = await cluster.look(caller)
    report = Report()
    cluster.judge(facts, report, limit_s=60)
    ((severity, what),) = [(each.severity, each.what) for each in report.findings]
    assert (severity, what.startswith("its certificate expired at")) == ("critical", True)


async def test_a_skipped_certificate_is_reported_if_no_other_node_answers(tmp_path: Path) -> None:
    pki = Pki(tmp_path)
    context = acceptor(pki.node("n1", now=long_ago(), days=10))
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context)
    urls = [f"https://127.0.0.1:{port}" for port in (server.sockets[0].getsockname()[1], *free_ports(1))]
    async with server, Caller(urls, ca=pki.ca) as caller:
        with pytest.raises(Unreachable, match=r"cannot be reached.*replace the expired certificate"):
            await caller.anywhere("GET", "/v1/cluster", within_s=3)


async def test_a_follower_says_that_it_cannot_verify_the_leader(tmp_path: Path) -> None:
    pki, replicas = Pki(tmp_path), Replicas(nodes=("n1", "n2"))
    one, two, _ = pki.cluster("n1", "n2", "n3")
    async with (
        running(one, replicas.logs["n1"], ready=False) as leader,
        running(two, replicas.logs["n2"], ready=False) as follower,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=pki.dialer())) as session,
    ):
        # A node refuses to load an expired certificate, so put one directly into its TLS context.
        expired = pki.node("n1", now=long_ago(), days=10)
        leader.node._tls.api_server.load_cert_chain(expired.certificate, expired.key)
        replicas.lead("n1")
        reply = await replace(follower, session=session).submit("stock")
    assert (reply.status, reply.json["code"]) == (503, "no_leader")
    assert re.search("the certificate of n1 could not be verified .*expired.*had no effect", reply.json["detail"])


@pytest.mark.parametrize(
    ("days", "severities"), [(30.1, []), (29.9, ["warning"]), (7.1, ["warning"]), (6.9, ["critical"])]
)
def test_the_doctor_uses_the_thresholds_of_the_alerts(days: float, severities: list[str]) -> None:
    found = expiry.judge([expiry.Expiry("node n1", "its certificate", days * 86_400)], 0.0)
    assert [each.severity for each in found] == severities


async def test_the_doctor_notices_different_callers_files(tmp_path: Path) -> None:
    file, replicas = make_callers(tmp_path, "ann=reader"), Replicas(nodes=("n1", "n2"))
    one, two, _ = (replace(each, callers_file=file) for each in configs(("n1", "n2", "n3"), token=TOKEN))

    async def differ() -> bool:
        async with Caller([one.me.url], token=TOKEN) as caller:
            facts, report = await cluster.look(caller), Report()
        cluster.judge(facts, report, limit_s=60)
        return "callers_differ" in [each.code for each in report.findings]

    async with running(one, replicas.logs["n1"], ready=False) as first, running(two, replicas.logs["n2"], ready=False):
        replicas.lead("n1")
        assert not await differ()
        make_callers(tmp_path, "eve=operator")
        first.node.credentials.reload()
        assert await differ()
