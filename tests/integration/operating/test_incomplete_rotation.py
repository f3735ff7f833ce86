"""`outlast doctor` reports a rotation of tokens, secrets or certificates that was left unfinished."""

import asyncio
import os
import re
import signal
from dataclasses import replace

import pytest

from outlast.cluster.doctor import cluster as doctor
from outlast.cluster.doctor import credentials
from outlast.cluster.doctor.findings import Report
from outlast.cluster.http_client import Caller
from outlast.cluster.local.cluster import LocalCluster
from outlast.coordinator.__main__ import _reload
from outlast.coordinator.config import NodeConfig, ParticipantFiles
from outlast.coordinator.pending_restart import ConfigEdits, config_edits
from outlast.coordinator.reading.file_changes import changed, digests
from tests.support.callers import make_callers, token_of
from tests.support.certificates import TOKEN, Pki
from tests.support.logs import Replicas
from tests.support.nodes import configs, free_ports, running
from tests.support.waiting import eventually
from tests.support.world import UNHURRIED

NEW = "another-token-of-sixteen"
SECRET = "0123456789abcdef"
CODES = {"tokens_differ", "participant_tokens_differ", "callers_differ", "reload_needed", "restart_needed"}
CODES |= {"config_invalid", "files_missing", "client_cas_differ", "node_cas_differ", "participant_cas_differ"}
CODES |= {"api_cas_differ", "certificate_unusable"}


def write(path, *lines):
    path.touch(mode=0o600)
    path.write_text("\n".join(lines))


async def examine(url, token, ca, codes=CODES | {"reload_failed"}):
    report = Report()
    async with Caller([url], token=token, ca=ca) as caller:
        doctor.judge(await doctor.look(caller), report, limit_s=60)
    return [each for each in report.findings if each.code in codes]


class Site:
    """The leader n1 and the follower n2, each with its own copy of every file, and the participant `stock`."""

    def __init__(self, folder):
        self.folder, self.pki, self.nodes = folder, Pki(folder), {}
        self.callers = make_callers(folder, "ann=reader", "web=client").read_text()

    def config(self, plain):
        own = self.folder / plain.node
        own.mkdir()
        files = {"token": TOKEN, "secret": SECRET, "shared": TOKEN[::-1], "callers.toml": self.callers}
        for name, text in {**files, "ca.pem": self.pki.ca.read_text()}.items():
            write(own / name, text)
        config = self.pki.configured(plain, self.pki.node(plain.node))
        return replace(
            config,
            tls=replace(config.tls, ca=own / "ca.pem"),
            token_file=own / "token",
            secret_file=own / "secret",
            callers_file=own / "callers.toml",
            participant_token=files["shared"],
            participant_token_file=own / "shared",
            participants=ParticipantFiles(token_folder=own),
        )

    def sighup(self, *names):
        for name in names:
            _reload(self.nodes[name]._tls, self.nodes[name].credentials)

    async def findings(self):
        return await examine(self.nodes["n1"].config.me.url, token_of(self.folder, "ann"), self.pki.ca)

    async def found(self):
        return [(each.where, each.code) for each in await self.findings()]


@pytest.fixture
async def site(tmp_path):
    site, replicas = Site(tmp_path), Replicas(nodes=("n1", "n2"))
    one, two = map(site.config, configs(("n1", "n2", "n3"))[:2])
    async with (
        running(one, replicas.logs["n1"], ready=False) as leader,
        running(two, replicas.logs["n2"], ready=False) as follower,
        Caller([one.me.url], token=TOKEN, ca=site.pki.ca) as caller,
    ):
        site.nodes = {"n1": leader.node, "n2": follower.node}
        replicas.lead("n1")
        await eventually(lambda: leader.node.driver.leading)
        registered = await caller.anywhere(
            "PUT", "/v1/participants/stock", body={"url": "http://127.0.0.1:1"}, within_s=30
        )
        assert registered.status == 200, registered
        assert await site.found() == []
        yield site


async def test_a_node_that_keeps_the_old_cluster_token(site):
    write(site.folder / "n1" / "token", NEW)
    write(site.folder / "n2" / "token", NEW, TOKEN)
    site.sighup("n1", "n2")
    (finding,) = await site.findings()
    assert finding.code == "tokens_differ"
    assert not any(secret in repr(finding) for secret in (NEW, TOKEN, SECRET))
    write(site.folder / "n1" / "token", TOKEN, NEW)
    site.sighup("n1")
    (finding,) = await site.findings()
    assert "in different orders" in finding.what
    write(site.folder / "n1" / "token", NEW, TOKEN)
    site.sighup("n1")
    assert await site.found() == []


async def test_a_node_that_lacks_the_new_token_is_not_said_to_need_a_restart(site):
    write(site.folder / "n1" / "token", NEW, TOKEN)
    site.sighup("n1")
    report = Report()
    async with Caller([site.nodes["n1"].config.me.url], token=NEW, ca=site.pki.ca) as caller:
        doctor.judge(await doctor.look(caller), report, limit_s=60)
    (finding,) = (each for each in report.findings if each.where.endswith(site.nodes["n2"].config.me.url))
    assert finding.todo.startswith("the node is running, but rejects a token")


@pytest.mark.parametrize("file", ["shared", "participant-stock.token"])
async def test_a_follower_that_keeps_the_old_participant_token(site, file):
    write(site.folder / "n1" / file, NEW)
    site.sighup("n1")
    assert await site.found() == [("participant stock", "participant_tokens_differ")]
    write(site.folder / "n2" / file, NEW)
    site.sighup("n2")
    assert await site.found() == []


async def test_the_token_of_an_unregistered_participant_may_differ(site):
    write(site.folder / "n1" / "participant-retired.token", NEW)
    site.sighup("n1")
    assert await site.found() == []


@pytest.mark.parametrize(
    ("setting", "change"),
    [
        ("token_file", lambda site: write(site.folder / "n2" / "token", TOKEN, NEW)),
        ("participant_token_file", lambda site: write(site.folder / "n2" / "shared", NEW)),
        ("participants.token_folder", lambda site: write(site.folder / "n2" / "participant-stock.token", NEW)),
        ("callers_file", lambda site: write(site.folder / "n2" / "callers.toml", site.callers.split("\n[web]")[0])),
        ("tls.certificate, tls.key", lambda site: site.pki.node("n2", days=100)),
    ],
)
async def test_a_forgotten_sighup(site, setting, change):
    change(site)
    (finding,) = await site.findings()
    assert (finding.where, finding.code, f"contents of {setting}," in finding.what) == (
        "node n2",
        "reload_needed",
        True,
    )
    site.sighup("n2")
    assert ("node n2", "reload_needed") not in await site.found()


async def test_a_rejected_file_is_reported_once(site):
    write(site.folder / "n2" / "token", "")
    site.sighup("n2")
    assert await site.found() == [("node n2", "reload_failed")]


async def test_an_added_ca_must_reach_every_node_and_a_removed_ca_needs_a_restart(site, caplog):
    file, old, other = site.folder / "n2" / "ca.pem", site.pki.ca.read_text(), Pki(site.folder / "other").ca.read_text()
    write(file, old, other)
    site.sighup("n2")
    assert await site.found() == [("cluster", "node_cas_differ")]
    write(site.folder / "n1" / "ca.pem", old, other)
    site.sighup("n1")
    assert await site.found() == []
    write(file, old)
    assert await site.found() == [("node n2", "restart_needed")]
    site.sighup("n2")
    assert await site.found() == [("node n2", "restart_needed")]
    assert "tls.ca has changed, but the removal of a CA takes effect only when the node restarts" in caplog.text


async def test_a_node_that_still_uses_the_old_ca_is_listed(site):
    async def issuers():
        found = await examine(site.nodes["n1"].config.me.url, TOKEN, site.folder / "n1" / "ca.pem", {"several_cas"})
        return sorted(group for each in found for group in re.findall("is used by ([^;]+)", each.what))

    assert await issuers() == []
    new = Pki(site.folder / "new")
    for node in site.nodes:
        write(site.folder / node / "ca.pem", site.pki.ca.read_text(), new.ca.read_text())
        site.sighup(node)
    assert await issuers() == ["node n1, node n2"]
    config = site.nodes["n1"].config
    renewed = new.configured(config, new.node("n1")).tls
    write(config.tls.certificate, renewed.certificate.read_text())
    write(config.tls.key, renewed.key.read_text())
    site.sighup("n1")
    assert await issuers() == ["node n1", "node n2"]


async def test_a_follower_without_the_ca_of_the_participants(tmp_path):
    site, replicas = Site(tmp_path), Replicas(nodes=("n1", "n2"))
    one, two = map(site.config, configs(("n1", "n2", "n3"))[:2])
    one = replace(one, participants=replace(one.participants, ca=site.pki.ca))
    async with running(one, replicas.logs["n1"], ready=False), running(two, replicas.logs["n2"], ready=False):
        (finding,) = await examine(one.me.url, TOKEN, site.pki.ca)
    assert finding.code == "participant_cas_differ"
    assert re.search("n1 has [0-9a-f]{8}; n2 has none", finding.what)


async def test_files_may_be_deleted_after_startup(site):
    for name in ("token", "secret", "shared", "callers.toml", "ca.pem"):
        (site.folder / "n2" / name).unlink()
    (finding,) = await site.findings()
    assert (finding.where, finding.code, finding.severity) == ("node n2", "files_missing", "info")
    assert finding.what.count(str(site.folder / "n2")) == 5


async def test_a_node_without_client_ca(tmp_path):
    site, replicas = Site(tmp_path), Replicas(nodes=("n1", "n2"))
    one, two = map(site.config, configs(("n1", "n2", "n3"))[:2])
    one = replace(one, tls=replace(one.tls, client_ca=site.pki.ca))
    async with running(one, replicas.logs["n1"], ready=False), running(two, replicas.logs["n2"], ready=False):
        (finding,) = await examine(one.me.url, TOKEN, site.pki.ca)
    assert finding.code == "client_cas_differ"
    assert re.search("n1 has [0-9a-f]{8}; n2 has none", finding.what)


@pytest.mark.parametrize("has_api_ca", [(False, False), (True, False), (True, True)])
async def test_an_api_certificate_from_a_private_ca_needs_api_ca_on_every_node(tmp_path, caplog, has_api_ca):
    site, replicas = Site(tmp_path), Replicas(nodes=("n1", "n2"))
    private = Pki(tmp_path / "private")
    pair = private.participant("api")
    shown = {"api_certificate": pair.certificate, "api_key": pair.key}
    one, two = (
        replace(config, tls=replace(config.tls, **shown, api_ca=private.ca if is_set else None))
        for config, is_set in zip(map(site.config, configs(("n1", "n2", "n3"))[:2]), has_api_ca, strict=True)
    )
    async with running(one, replicas.logs["n1"], ready=False), running(two, replicas.logs["n2"], ready=False):
        findings = await examine(one.me.url, TOKEN, private.ca)
    unusable = [each for each in findings if each.code == "certificate_unusable"]
    assert len(unusable) == has_api_ca.count(False)
    assert all("set tls.api_ca" in each.what for each in unusable)
    assert ("set tls.api_ca" in caplog.text) == bool(unusable)
    assert any(each.code == "api_cas_differ" for each in findings) == (has_api_ca == (True, False))


def test_a_bundle_of_cas_is_abridged_to_the_ones_that_differ():
    bundle = [f"{number:08x}" for number in range(140)]
    loaded = {"n1": {"api_cas": [*bundle, "ffffffff"]}, "n2": {"api_cas": bundle}}
    (finding,) = credentials.judge([], loaded, [])
    assert re.search("n1 has ffffffff(, [0-9]{8}){4} and 136 more; n2 has [0-9, ]+ and 135 more$", finding.what)


@pytest.fixture
def node_toml(tmp_path):
    api, raft = free_ports(2)
    write(tmp_path / "secret", SECRET)
    rows = f'[[nodes]]\nid = "n1"\napi = "127.0.0.1:{api}"\nraft = "127.0.0.1:{raft}"\n'
    write(tmp_path / "node.toml", 'cluster = "test"', 'data = "data"', 'secret_file = "secret"', rows)
    return tmp_path / "node.toml"


@pytest.mark.parametrize(
    ("added", "code", "said"),
    [
        ("[limits]\nmax_branches = 4", "restart_needed", "limits.max_branches"),
        ("[limits]\nmax_brnches = 4", "config_invalid", "has no setting 'max_brnches'"),
        ('[participants]\nca = "absent.pem"', "config_invalid", "absent.pem cannot be read"),
        ("[limits", "config_invalid", "is not TOML"),
    ],
)
async def test_an_edited_configuration(node_toml, caplog, added, code, said):
    config, original = NodeConfig.load(node_toml, "n1"), node_toml.read_text()
    async with running(config) as node:
        write(node_toml, original, added)
        (finding,) = await examine(node.url, None, None)
        assert (finding.code, said in finding.what) == (code, True)
        _reload(node.node._tls, node.node.credentials)
        assert said in caplog.text
        write(node_toml, "# A comment changes nothing.", original)
        assert await examine(node.url, None, None) == []


async def test_checking_an_edit_does_not_read_a_pipe(node_toml):
    config = NodeConfig.load(node_toml, "n1")
    os.mkfifo(node_toml.parent / "pipe", 0o600)
    write(node_toml, 'token_file = "pipe"', node_toml.read_text())
    async with asyncio.timeout(30):
        assert await asyncio.to_thread(config_edits, config) == ConfigEdits(settings=("token_file",))


async def test_a_pipe_is_not_read_again(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    async with asyncio.timeout(30):
        current = await asyncio.to_thread(digests, {"token_file": [tmp_path / "pipe"]})
    assert changed({"token_file": b"loaded"}, current) == []


@pytest.mark.processes
@pytest.mark.timeout(240)
async def test_a_new_secret_needs_a_restart(tmp_path):
    cluster = LocalCluster(tmp_path / "c", tls=True, settings=UNHURRIED)
    cluster.lay_out()
    write(cluster.data / "secret", SECRET)
    for node in cluster.nodes:
        file = cluster.data / node / "node.toml"
        file.write_text(re.sub("(?m)^secret = .*", 'secret_file = "../secret"', file.read_text()))
    async with cluster:
        leader = (await cluster.wait_for_leader()).node
        follower = next(node for node in cluster.nodes if node != leader)

        async def found():
            return {(each.where, each.code) for each in await examine(cluster.url(leader), cluster.token, cluster.ca)}

        assert await found() == set()
        write(cluster.data / "secret", NEW)
        process = cluster.process(leader)
        os.kill(process.pid, signal.SIGHUP)
        await eventually(lambda: "a new secret takes effect only when" in process.program.log.read_text(), "a warning")
        assert await found() == {(f"node {node}", "restart_needed") for node in cluster.nodes}

        # The restarted node's fingerprints change with the secret, which must not look like different tokens.
        await cluster.kill(follower)
        await cluster.start_node(follower)
        assert await found() == {(f"node {node}", "restart_needed") for node in cluster.nodes if node != follower}
