"""Runs the OpenSSL commands of the security page, and loads the result as a node does."""

import re
import ssl
import subprocess
from dataclasses import replace

import pytest

from outlast.cluster.cli import main
from outlast.cluster.doctor import cluster
from outlast.cluster.doctor.findings import Report
from outlast.cluster.http_client import BadCertificate, Caller
from outlast.coordinator.config import NodeConfig, ParticipantFiles
from outlast.coordinator.serving.tls import handshake_error
from outlast.coordinator.tls import Tls, covers_host, read_certificates
from tests import ROOT
from tests.support.certificates import TOKEN
from tests.support.nodes import configs, running
from tests.support.programs import required
from tests.unit.participants.server.servers import serving

pytestmark = pytest.mark.tools


def documented_commands():
    page = (ROOT / "docs" / "SECURITY.md").read_text()
    (section,) = re.findall(r"^### Issue a certificate with OpenSSL\n(.*?)^#", page, re.MULTILINE | re.DOTALL)
    return "".join(re.findall(r"^```\n(.*?)^```$", section, re.MULTILINE | re.DOTALL))


def node_with_own_ca(folder, commands):
    required("openssl", package="openssl")
    nodes = [word for number in (1, 2, 3) for word in ("--node", f"n{number}=host{number}")]
    assert main(["certs", str(folder), "--cluster", "shop", *nodes]) == 0
    script = f"rm ca.key n1.key n1.pem\n{commands}cp nodes-ca.pem ca.pem"
    subprocess.run(["bash", "-ec", script], cwd=folder, check=True, timeout=60)
    return NodeConfig.load(folder / "node.toml", "n1")


def strict_error(tls):
    """Why Python 3.13 or later would reject the node's certificate, or None."""
    tls.api_client.verify_flags |= ssl.VERIFY_X509_STRICT
    return handshake_error(tls.api_server, tls.api_client, "host1")


def test_a_node_accepts_the_certificate(tmp_path, caplog):
    config = node_with_own_ca(tmp_path, documented_commands())
    assert strict_error(Tls.load(config)) is None
    assert not caplog.text
    certificate, *_ = read_certificates(tmp_path / "n1.pem", "n1")
    assert covers_host(certificate, "host1")


def test_a_certificate_without_client_authentication_is_noticed(tmp_path, caplog):
    Tls.load(node_with_own_ca(tmp_path, documented_commands().replace(",clientAuth", "")))
    assert "certificate purpose" in caplog.text


def test_a_node_warns_of_a_ca_that_newer_pythons_reject(tmp_path, caplog):
    commands = documented_commands().replace("-addext keyUsage=critical,keyCertSign", "")
    assert "key usage" in strict_error(Tls.load(node_with_own_ca(tmp_path, commands)))
    assert f"tls.ca: the CA in {tmp_path / 'ca.pem'} has no keyUsage extension" in caplog.text


async def test_the_doctor_and_the_commands_explain_a_rejection_by_a_newer_python(tmp_path, monkeypatch):
    def strict_context(*arguments, **options):
        context = default_context(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    node_with_own_ca(tmp_path, documented_commands().replace("-addext keyUsage=critical,keyCertSign", ""))
    default_context, ca, report = ssl.create_default_context, tmp_path / "ca.pem", Report()
    monkeypatch.setattr(ssl, "create_default_context", strict_context)
    async with (
        serving(certificate=tmp_path / "n1.pem", key=tmp_path / "n1.key", caller_token=TOKEN) as stock,
        running(replace(configs(participant_token=TOKEN)[0], participants=ParticipantFiles(ca=ca))) as node,
        Caller([node.url], ca=ca) as caller,
    ):
        await node.register("stock", stock.url)
        cluster.judge(await cluster.look(caller), report, limit_s=600)
        with pytest.raises(BadCertificate, match=r"Python 3\.13 .*Requirements for certificates"):
            await caller.once("GET", f"{stock.url}/healthz", within_s=20)
    (found,) = [each for each in report.findings if each.code == "participant_down"]
    assert "key usage extension; Python 3.13 and later" in found.what
    assert "Requirements for certificates" in found.todo
