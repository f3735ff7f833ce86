"""Validates the deployment files and their node commands, as far as possible without the tools that run them."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from outlast.cluster.cli import parser
from outlast.coordinator.config import NodeConfig
from outlast.coordinator.credentials import Credentials
from outlast.coordinator.tls import Tls, covers_host, read_certificates
from tests import ROOT
from tests.support.programs import required

DOCS = ROOT / "docs"
FILES = DOCS / "deploy"
HERE = Path(sys.executable).parent
CHECKERS = {
    "compose.yaml": [HERE / "check-jsonschema", "--quiet", "--builtin-schema", "vendor.compose-spec"],
    "kubernetes.yaml": [HERE / "kubernetes-validate", "--strict", "--quiet"],
    # Its exit status is 0 also when it ignores a line.
    "outlast.service": ["systemd-analyze", "verify"],
}


def complaints(folder: Path, name: str, old: str = "", new: str = "") -> str:
    """What is said against a file, with this text changed; nothing: it is valid."""
    text = (FILES / name).read_text()
    assert old in text
    # The command must be there.
    text = text.replace(old, new, 1).replace("/opt/outlast/bin", str(HERE))
    (folder / name).write_text(text)
    if name.endswith(".service"):
        required("systemd-analyze", package="systemd")
    done = subprocess.run([*CHECKERS[name], folder / name], capture_output=True, text=True, timeout=60, check=False)
    return done.stdout + done.stderr + (f"status {done.returncode}" if done.returncode else "")


@pytest.mark.parametrize("name", CHECKERS)
def test_the_files_are_valid(name: str, tmp_path: Path) -> None:
    assert complaints(tmp_path, name) == ""


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("compose.yaml", "env_file:", "env_files:"),
        ("compose.yaml", "restart: unless-stopped", "restart: [always]"),
        ("kubernetes.yaml", "podManagementPolicy", "managementPolicy"),
        ("kubernetes.yaml", "runAsNonRoot: true", 'runAsNonRoot: "true"'),
        ("kubernetes.yaml", "replicas: 3", "replicas: three"),
        ("outlast.service", "StateDirectory=", "StateFolder="),
        ("outlast.service", "Restart=always", "Restart=ever"),
    ],
)
def test_a_wrong_file_is_noticed(name: str, old: str, new: str, tmp_path: Path) -> None:
    assert complaints(tmp_path, name, old, new)


def started(words: list[str]) -> tuple[str, bool]:
    """The configuration that a container reads, and whether it rejoins."""
    arguments = parser().parse_args(words)
    return str(arguments.config), arguments.rejoin


def test_containers_start_a_node() -> None:
    compose = yaml.safe_load((FILES / "compose.yaml").read_text())
    assert started(shlex.split(compose["services"]["outlast"]["command"])) == ("/etc/outlast/node.toml", False)

    *_, pods = yaml.safe_load_all((FILES / "kubernetes.yaml").read_text())
    (container,) = pods["spec"]["template"]["spec"]["containers"]
    assert started(container["args"]) == ("/etc/outlast/node.toml", False)


KUBECTL = """#!/bin/sh
echo "kubectl $@"
test "$1" != apply || cat
"""


def test_the_kubernetes_commands_create_what_the_manifest_needs(tmp_path: Path) -> None:
    page = (DOCS / "DEPLOY.md").read_text()
    (typed,) = re.findall(r"^## Kubernetes\n.*?^```\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    (tmp_path / "docs").symlink_to(DOCS)
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{HERE}:/usr/bin:/bin"}
    words = ["bash", "-ec", typed]
    said = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True).stdout

    (tmp_path / "secret").mkdir()
    for name in re.findall(r"--from-file=tls/(\S+)", said):
        (tmp_path / "tls" / name).rename(tmp_path / "secret" / name)
    kept = sorted(path.name for path in (tmp_path / "tls").iterdir())
    assert kept == ["ca.key", "caller-admin.token", "caller-prometheus.token"]
    service, _, pods = yaml.safe_load_all(said[said.index("apiVersion") : said.rindex("kubectl wait")])
    wait, status = said.splitlines()[-2:]
    assert f"statefulset/{pods['metadata']['name']} " in wait
    assert f"availableReplicas}}={pods['spec']['replicas']} " in wait
    assert status.startswith("kubectl exec"), "the pod must be running first"
    (container,) = pods["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "registry.example.com/outlast:0.3.0"
    (url,) = [each["value"] for each in container["env"] if each["name"] == "OUTLAST_URL"]
    for number in range(pods["spec"]["replicas"]):
        pod = f"{pods['metadata']['name']}-{number}"
        config = NodeConfig.load(tmp_path / "secret" / "node.toml", pod)
        Tls.load(config)
        assert Credentials(config).callers.by_name.keys() == {"admin", "prometheus"}
        name = service["metadata"]["name"]
        assert url.replace("$(OUTLAST_NODE)", pod) == f"https://{pod}.{name}:7001"
        assert config.me.url == f"https://{pod}.{name}.default.svc:7001", "it must resolve in other namespaces"
        certificate, *_ = read_certificates(tmp_path / "secret" / f"{pod}.pem", pod)
        for suffix in ("", ".default", ".default.svc", ".default.svc.cluster.local"):
            assert covers_host(certificate, f"{name}{suffix}")
            assert covers_host(certificate, f"{pod}.{name}{suffix}")
            assert not covers_host(certificate, f"outlast-9.{name}{suffix}")


def test_the_manifest_overrides_the_defaults_that_would_stop_the_cluster() -> None:
    *_, pods = yaml.safe_load_all((FILES / "kubernetes.yaml").read_text())
    assert pods["spec"]["updateStrategy"] == {"type": "OnDelete", "rollingUpdate": None}
    (spread,) = pods["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert spread["nodeTaintsPolicy"] == "Honor"


def test_the_manual_does_not_signal_containers_with_docker_kill() -> None:
    """Docker suspends the restart policy after `kill`, whatever the signal."""
    assert not [page.name for page in DOCS.glob("*.md") if re.search(r"docker [^`'\n]*\bkill\b", page.read_text())]


KUBECTL_WITH_PODS = """#!/bin/sh
test "$1 $2" = "--namespace shop" || exit 9
case "$3 $4" in
"get statefulset") printf 3 ;;
"get pods") cat pods ;;
"delete pod") echo "$5" >> deleted; sed -i "s/^$5 .*/$5 $READY_AFTER_RESTART/" pods ;;
*) exit 9 ;;
esac
"""


@pytest.mark.parametrize(
    ("last_pod", "ready_after_restart", "deleted", "unready"),
    [
        ("outlast-2 True", "True", ["outlast-0", "outlast-1", "outlast-2"], None),
        ("outlast-2 True", "False", ["outlast-0"], "outlast-0"),
        ("outlast-2 False", "True", [], "outlast-2"),
        ("outlast-2 True2026-01-01T00:00:00Z", "True", [], "outlast-2"),
        ("", "True", [], "outlast-2"),
    ],
    ids=["healthy", "broken image", "unready pod", "terminating pod", "missing pod"],
)
def test_the_restart_script_deletes_a_pod_only_while_all_are_ready(
    last_pod: str, ready_after_restart: str, deleted: list[str], unready: str | None, tmp_path: Path
) -> None:
    (tmp_path / "kubectl").write_text(KUBECTL_WITH_PODS)
    (tmp_path / "kubectl").chmod(0o755)
    (tmp_path / "pods").write_text(f"outlast-0 True\noutlast-1 True\n{last_pod}\n")
    (tmp_path / "deleted").touch()
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin", "WAIT_SECONDS": "0", "READY_AFTER_RESTART": ready_after_restart}
    words = ["sh", FILES / "restart-pods.sh", "--namespace", "shop"]
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (tmp_path / "deleted").read_text().split() == deleted
    assert done.returncode == (0 if unready is None else 1)
    assert done.stderr.partition(".")[0] == ("" if unready is None else f"not ready: {unready}")
