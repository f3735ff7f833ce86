"""Runs the OpenSSL commands of the security page, and loads the result as a node does."""

import re
import subprocess

import pytest

from outlast.cluster.cli import main
from outlast.coordinator.config import NodeConfig
from outlast.coordinator.tls import Tls, covers_host, read_certificates
from tests import ROOT
from tests.support.programs import required

pytestmark = pytest.mark.tools

COMPANY_CA = (
    "openssl req -x509 -newkey rsa:2048 -noenc -days 3650 -subj /CN=nodes -addext keyUsage=critical,keyCertSign "
    "-keyout nodes-ca.key -out nodes-ca.pem\n"
)


def documented_commands():
    page = (ROOT / "docs" / "SECURITY.md").read_text()
    (section,) = re.findall(r"^### Issue a certificate with OpenSSL\n(.*?)^#", page, re.MULTILINE | re.DOTALL)
    return "".join(re.findall(r"^```\n(.*?)^```$", section, re.MULTILINE | re.DOTALL))


def node_with_own_ca(folder, commands):
    required("openssl", package="openssl")
    nodes = [word for number in (1, 2, 3) for word in ("--node", f"n{number}=host{number}")]
    assert main(["certs", str(folder), "--cluster", "shop", *nodes]) == 0
    script = f"rm ca.key n1.key n1.pem\n{COMPANY_CA}cp nodes-ca.pem ca.pem\n{commands}"
    subprocess.run(["bash", "-ec", script], cwd=folder, check=True, timeout=60)
    return NodeConfig.load(folder / "node.toml", "n1")


def test_a_node_accepts_the_certificate(tmp_path, caplog):
    config = node_with_own_ca(tmp_path, documented_commands())
    assert Tls.load(config).rejection() is None
    assert not caplog.text
    certificate, *_ = read_certificates(tmp_path / "n1.pem", "n1")
    assert covers_host(certificate, "host1")


def test_a_certificate_without_client_authentication_is_noticed(tmp_path, caplog):
    Tls.load(node_with_own_ca(tmp_path, documented_commands().replace(",clientAuth", "")))
    assert "certificate purpose" in caplog.text
