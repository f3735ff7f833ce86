"""Tests what the nodes and the commands tell an operator when a certificate expires or disks are lost."""

import json
import os
import shutil
import signal
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from outlast.cluster import certificates
from outlast.cluster.certificates import Authority, CertificateKind, Wanted
from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.process import ProcessTrouble
from tests.integration.operating.commands import outlast
from tests.support.certificates import HERE
from tests.support.world import UNHURRIED, eventually

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


async def load_short_lived_certificate(cluster, node):
    """A node rejects a certificate that has already expired, so a slow machine needs a longer life."""
    process = cluster.process(node)
    log = process.program.log
    for attempt, life_s in enumerate((2, 6, 20, 60), 1):
        issued = datetime.now(UTC) + certificates._EARLIER - timedelta(days=1, seconds=-life_s)
        wanted = Wanted(kind=CertificateKind.NODE, name=node, hosts=HERE)
        Authority.open(cluster.ca.parent).issue([wanted], days=1, now=issued, renew=True)
        os.kill(process.pid, signal.SIGHUP)

        def has_reacted(attempt=attempt):
            return "keys were reloaded" in log.read_text() or log.read_text().count("reload failed") == attempt

        await eventually(has_reacted, "the node has read the certificate")
        if "keys were reloaded" in log.read_text():
            return
    pytest.fail(log.read_text())


async def test_a_leader_whose_certificate_expires_gives_way(tmp_path):
    async with LocalCluster(tmp_path / "c", tls=True, settings=UNHURRIED) as cluster:
        expiring = (await cluster.wait_for_leader()).node
        await load_short_lived_certificate(cluster, expiring)
        log = cluster.process(expiring).program.log
        await eventually(lambda: "leadership was transferred" in log.read_text(), "another node leads", within_s=120)
        assert "tls.certificate expired on" in log.read_text()

        (tmp_path / "token").write_text(cluster.token)
        (tmp_path / "token").chmod(0o600)
        credentials = ["--ca", cluster.ca, "--token-file", tmp_path / "token"]
        first = ["--url", cluster.url(expiring), *credentials]
        others = [word for node in cluster.nodes if node != expiring for word in ("--url", cluster.url(node))]
        for command in (["status", "--wait", 30], ["tx", "list"], ["backup", tmp_path / "backup.outlast"]):
            alone = await outlast(*command, *first)
            assert (alone.returncode, "replace the expired certificate" in alone.stderr) == (1, True), alone
            done = await outlast(*command, *first, *others)
            assert (done.returncode, "a node was skipped" in done.stderr) == (0, True), done
        restored = await outlast("restore", tmp_path / "backup.outlast", *first, *others)
        assert "a node was skipped" in restored.stderr

        report = json.loads((await outlast("doctor", "--json", *first, *others)).stdout)
        (silent,) = (each for each in report["findings"] if each["code"] == "node_down")
        assert "replace its certificate" in json.dumps(silent)


async def test_leadership_passes_over_another_node_with_an_expired_certificate(tmp_path):
    async with LocalCluster(tmp_path / "c", tls=True, settings=UNHURRIED) as cluster:
        leader = (await cluster.wait_for_leader()).node
        # Without a restriction, the leader would choose the first of the other nodes.
        follower, healthy = sorted(node for node in cluster.nodes if node != leader)
        for node in (follower, leader):
            await load_short_lived_certificate(cluster, node)
            log = cluster.process(node).program.log
            await eventually(lambda log=log: "tls.certificate expired on" in log.read_text(), "expiry", within_s=90)

        async def healthy_node_leads():
            return (await cluster.status(healthy) or {}).get("role") == "leader"

        await eventually(healthy_node_leads, f"{healthy} leads")
        assert "leadership was transferred" not in cluster.process(follower).program.log.read_text()


async def lose_disk(cluster, node):
    """Restarts the node with an empty data directory, after which it waits for permission to rejoin."""
    await cluster.kill(node)
    shutil.rmtree(cluster.data / node / "data")
    with pytest.raises(ProcessTrouble, match="outlast members rejoin"):
        await cluster.start_node(node)


async def test_each_loss_of_disks_leads_to_the_right_command(tmp_path):
    async with LocalCluster(tmp_path / "c", settings=UNHURRIED) as cluster:
        here = ("--data", cluster.data)
        survivor = (await cluster.wait_for_leader()).node
        first, second = (node for node in cluster.nodes if node != survivor)

        await cluster.kill(first)
        recovery = await outlast("recover", "--config", cluster.data / first / "node.toml")
        assert "the cluster needs no recovery" in recovery.stderr

        await lose_disk(cluster, first)

        async def add_is_refused():
            added = await outlast("members", "add", first, *here)
            return added.returncode == 1 and added.stderr

        assert f"outlast members rejoin {first}" in await eventually(add_is_refused, "the leader knows of the loss")
        assert "outlast recover" not in (await outlast("doctor", *here)).stdout
        assert "A rejoin needs a leader" not in (await outlast("status", *here)).stderr
        own_view = await outlast("status", "--url", cluster.url(first), "--wait", "0.1")
        assert f"leader unknown to {first}" in own_view.stdout
        assert "follower" not in own_view.stdout, "one of the others is the leader"

        async def wrong_rejoin_warns():
            return f"warning: {first} cannot vote yet" in (await outlast("members", "rejoin", second, *here)).stderr

        await eventually(wrong_rejoin_warns, f"{second} knows of the loss")

        await cluster.kill(second)
        recovery = await outlast("recover", "--config", cluster.data / second / "node.toml")
        assert "the cluster needs no recovery" in recovery.stderr, "two disks remain, although there is no leader"

        await lose_disk(cluster, second)

        async def advises_recovery():
            report = (await outlast("doctor", "--json", *here)).stdout
            return "outlast recover" in report and report

        report = await eventually(advises_recovery, "the leader has stepped down")
        assert "cannot reach each other" not in report
        assert "members rejoin" not in json.dumps(json.loads(report)["findings"])
        status = await outlast("status", *here)
        assert (status.returncode, "A rejoin needs a leader" in status.stderr) == (1, True), status

        async def remote_status_explains(node):
            remote = await outlast("status", "--url", cluster.url(node), "--wait", "0.1")
            return "A rejoin needs a leader" in remote.stderr

        for node in (survivor, second):
            await eventually(partial(remote_status_explains, node), f"{node} knows of the loss")
        await cluster.kill(survivor)
        recovery = await outlast("recover", "--config", cluster.data / survivor / "node.toml")
        assert "use --force" in recovery.stderr
        assert "needs no recovery" not in recovery.stderr
