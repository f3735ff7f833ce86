"""Tests that a real cluster with TLS on every connection works, fails over, and rejects unauthenticated clients."""

import asyncio
import contextlib
import json
import ssl
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from outlast.cluster.certificates import Authority, CertificateKind, Wanted
from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.layout import read_layout, read_running
from outlast.coordinator.client import Client, NotAllowed, NotFound, Saga, Unavailable
from outlast.coordinator.config import split_address
from tests.support.certificates import Pair, Pki, gullible
from tests.support.participants import ScriptedParticipant, on, saying
from tests.support.waiting import eventually
from tests.support.world import UNHURRIED

pytestmark = pytest.mark.processes

OUTLAST = [sys.executable, "-P", "-m", "outlast.cluster.cli"]
CHECKOUT = [
    {"participant": "inventory", "payload": {"op": "reserve", "sku": "tea", "quantity": 1}},
    {"participant": "payments", "payload": {"op": "charge", "account": "ann", "amount_cents": 450}},
]

# An election caused by a stall of the machine would abort a transaction, or turn an expected response into a 503.
without_spurious_elections = pytest.mark.parametrize("up", [UNHURRIED], ids=["unhurried"], indirect=True)


def outlast(*words: object, status: int = 0) -> subprocess.CompletedProcess[str]:
    done = subprocess.run([*OUTLAST, *map(str, words)], check=False, capture_output=True, text=True, timeout=90)
    assert done.returncode == status, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done


@pytest.fixture
def up(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """`outlast up --tls --shop`, in the background. The command creates the cluster, unless the test gives settings."""
    data = tmp_path / "c"
    if hasattr(request, "param"):
        LocalCluster(data, tls=True, settings=request.param).lay_out()
    outlast("up", "--tls", "--shop", "--detach", "--data", data)
    try:
        yield data
    finally:
        outlast("down", "--data", data)
        running = read_running(data)
        assert running is not None
        assert not any(row.identity is not None and row.identity.alive for row in (*running.nodes, *running.services))


def client(data: Path, **changed: object) -> Client:
    cluster = LocalCluster.open(data)
    named = {"token": cluster.token, "ca": cluster.ca, "patience_s": 30.0} | changed
    return Client(cluster.urls, **named)  # type: ignore[arg-type]


@without_spurious_elections
async def test_a_tls_cluster_survives_a_leader_kill(up: Path) -> None:
    running = read_running(up)
    assert running is not None
    assert all(row.url.startswith("https://") for row in (*running.nodes, *running.services))
    branches = ["--branch", f"inventory={json.dumps(CHECKOUT[0]['payload'])}"]
    txn = json.loads(outlast("tx", "submit", *branches, "--wait", "ended", "--json", "--data", up).stdout)
    assert txn["state"] == "committed"
    async with client(up) as shop:
        assert (await shop.submit(CHECKOUT, wait="ended")).committed
        leader = json.loads(outlast("kill", "leader", "--json", "--data", up).stdout)["id"]
        survivors = [url for url in shop._calls._nodes.urls if url != LocalCluster.open(up).url(leader)]
        for url in survivors:
            # One of them passes it on to the other.
            async with Client([url], token=LocalCluster.open(up).token, ca=LocalCluster.open(up).ca) as one:
                assert (await one.submit(CHECKOUT, wait="ended")).committed
        outlast("start", leader, "--data", up)
        assert (await shop.submit(CHECKOUT, wait="ended")).committed
        assert all(not each.trouble for each in await shop.participants())
    status = json.loads(outlast("status", "--wait", 30, "--json", "--data", up).stdout)
    assert [row["state"] for row in status["nodes"]] == ["running"] * 3
    outlast("kill", "inventory", "--data", up)
    outlast("start", "inventory", "--data", up)
    async with client(up) as shop:
        assert (await shop.submit(CHECKOUT, wait="ended")).committed


async def test_a_tls_cluster_rejects_unauthenticated_clients(up: Path, tmp_path: Path) -> None:
    stranger = Pki(tmp_path / "stranger")
    configs = read_layout(up)
    for token in (None, "another-token-of-sixteen"):
        async with client(up, token=token) as shop:
            with pytest.raises(NotAllowed):
                await shop.submit(CHECKOUT)
    async with client(up, ca=stranger.ca, patience_s=0.5) as shop:

        async def distrusted() -> bool:
            with pytest.raises(Unavailable) as caught:
                await shop.cluster()
            return "certificate" in str(caught.value)

        await eventually(distrusted, "it says that it is the certificate")
    for config in configs:
        async with aiohttp.ClientSession() as session:
            with pytest.raises((aiohttp.ClientError, OSError)):
                await session.get(f"http://{config.me.api}/healthz")
        await knock(*split_address(config.me.raft, "raft"), stranger.node("n3"))
    # Nobody whom the system trusts issued this.
    assert "--ca" in outlast("tx", "list", "--url", configs[0].me.url, "--json", status=1).stderr
    words = ["--url", configs[0].me.url, "--ca", up / "tls" / "ca.pem"]
    assert "token" in outlast("tx", "list", *words, status=1).stderr
    outlast("tx", "list", *words, "--token-file", up / "tls" / "token")
    outlast("tx", "list", "--data", up)
    token = LocalCluster.open(up).token
    assert token is not None
    for config in configs:
        assert token not in (up / config.node / "log.txt").read_text()


@without_spurious_elections
async def test_a_signed_link_authorizes_one_step_on_every_node(up: Path, scripted: ScriptedParticipant) -> None:
    scripted.rule = on("do", saying({"state": "started"}))
    cluster = LocalCluster.open(up)
    plan = Saga()
    for name in ("approval", "approval-2"):
        plan.step("desk", name=name, after=())
    async with client(up) as shop:
        await shop.register("desk", scripted.url)
        gid, other = [(await shop.submit(plan, wait="none", timeout_s=3600)).gid for _ in range(2)]
        link, soon = await shop.address(gid, "approval"), await shop.address(gid, "approval-2", valid_s=1)
        with pytest.raises(NotFound):
            await shop.address(gid, "nobody")
    assert link.until is not None
    until = int(link.until.timestamp())
    changed = [
        link.path.replace(gid, other),
        link.path.replace("/approval/", "/approval-2/"),
        link.path.replace(f"{until}", f"{until + 1}"),
        link.path[:-1],
    ]
    trusts = ssl.create_default_context(cafile=cluster.ca)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=trusts)) as stranger:

        async def told(url: str, body: object = None) -> tuple[int, str | None, bytes]:
            async with stranger.post(url, json=body) as response:
                return response.status, response.headers.get("Outlast-Code"), await response.read()

        async def completed(url: str) -> bool:
            return (await told(url, {"result": {"by": "eve"}}))[::2] == (200, b"{}")

        for url in cluster.urls:
            for path in changed:
                assert (await told(url + path))[:2] == (403, "wrong_address")
            async with stranger.get(url + link.path) as response:
                assert response.status == 401, "a program that looks at links has changed nothing"
        await eventually(lambda: soon.until is not None and datetime.now(UTC) > soon.until)
        for url in cluster.urls * 2:
            await eventually(partial(completed, url + link.path))
            assert (await told(url + soon.path))[:2] == (403, "expired_address")
            status, code, body = await told(url + link.path, {"refused": "no"})
            assert (status, code, gid.encode() in body) == (409, "not_open", False)
    async with client(up) as shop:
        txn = await shop.get(gid)
        assert [txn.branch(name).state for name in ("approval", "approval-2")] == ["done", "started"]
        assert {branch.state for branch in (await shop.get(other)).branches} == {"started"}
        printed = outlast("tx", "address", other, "approval", "--valid", "3d", "--data", up).stdout.split()
        assert printed[0].startswith(cluster.urls)
        assert printed[1].startswith(tuple(f"{url}/#/complete/{other}/approval/" for url in cluster.urls))
        await shop.abort(gid)
        await shop.abort(other)
    for config in read_layout(up):
        assert link.path.rpartition("=")[2] not in (up / config.node / "log.txt").read_text()


async def knock(host: str, port: int, pair: Pair) -> None:
    """On a raft port: plain text, nothing at all, and a certificate of another authority. Nobody is answered."""
    for context, said in ((None, b"GET / HTTP/1.1\r\n\r\n"), (gullible(), b"hello"), (gullible(pair), b"hello")):
        reader, writer = await asyncio.open_connection(host, port, ssl=context)
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            writer.write(said)
            async with asyncio.timeout(30):
                assert len(await reader.read()) < 64
        writer.close()
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            await writer.wait_closed()


def test_a_node_with_invalid_tls_files_refuses_to_start(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c", tls=True)
    cluster.lay_out()
    toml, tls = cluster.data / "n1" / "node.toml", cluster.data / "tls"
    (tls / "n1.key").chmod(0o644)
    assert f"chmod o= {cluster.data}/tls/n1.key" in outlast("node", "--config", toml, status=2).stderr
    (tls / "n1.key").chmod(0o600)
    (tls / "n1.pem").write_bytes((tls / "n2.pem").read_bytes())
    assert "tls.key: " in outlast("node", "--config", toml, status=2).stderr
    Authority.open(tls).issue([Wanted(kind=CertificateKind.NODE, name="n1", hosts=("10.0.0.1",))], renew=True)
    assert "is not for 127.0.0.1" in outlast("node", "--config", toml, status=2).stderr
    text = toml.read_text()
    toml.write_text(text[: text.index("[tls]")] + text[text.index("[[nodes]]") :].replace("127.0.0.1", "10.0.0.1"))
    assert "outlast certs" in outlast("node", "--config", toml, status=2).stderr
    done = outlast("participant", "null", "--host", "10.0.0.1", status=2)
    assert "not a loopback address" in done.stderr


def test_tls_cannot_be_added_to_an_existing_local_cluster(tmp_path: Path) -> None:
    LocalCluster(tmp_path / "c").lay_out()
    assert "without TLS" in outlast("up", "--tls", "--data", tmp_path / "c", status=1).stderr
    LocalCluster(tmp_path / "d", tls=True).lay_out()
    # Interrupted before anything ran: the authority is kept, and the nodes are certified anew.
    (tmp_path / "d" / "n2" / "node.toml").unlink()
    again = LocalCluster(tmp_path / "d", tls=True)
    again.lay_out()
    assert again.name == Authority.open(tmp_path / "d" / "tls").cluster
