"""Follows the manual to deploy three nodes, grow to five and shrink to three, while an application keeps running."""

import json
import re
import shutil
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from textwrap import dedent

import pytest

from tests.manual.participant_pages import SCHEMA, STOCK
from tests.support.machines import Machine
from tests.support.networks import HERE, Network, NoNetworks
from tests.support.reader import ROOT
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(600)]

PAGE = (ROOT / "docs" / "DEPLOY.md").read_text()
OPERATIONS = (ROOT / "docs" / "OPERATIONS.md").read_text()
NODES = {f"n{number}": f"host{number}" for number in range(1, 6)}
FIRST = ("n1", "n2", "n3")
SHOP = """
from pathlib import Path
from outlast import Branch, SyncClient

urls = [f"https://host{number}:7001" for number in (1, 2, 3)]
token = Path("tls/caller-web.token").read_text().strip()
with SyncClient(urls, token=token, ca="tls/ca.pem", patience_s=30.0) as client:
    while not Path("closed").exists():
        purchase = [Branch("stock", {"op": "reserve", "sku": "tea", "quantity": 1})]
        txn = client.submit(purchase, wait="ended")
        print("bought" if txn.committed else txn.reason, flush=True)
"""


def blocks(heading: str, node: str = "n1", page: str = PAGE) -> list[str]:
    """What to type below a heading; for the machine of this node."""
    (section,) = re.findall(rf"^## {heading}\n(.*?)(?=^## |\Z)", page, re.MULTILINE | re.DOTALL)
    section = section.replace("n1", node).replace("host1", NODES[node]) if node != "n1" else section
    return [dedent(block) for block in re.findall(r"^ *```\n(.*?)^ *```$", section, re.MULTILINE | re.DOTALL)]


def on_image(text: str, node: str) -> str:
    """What is left to type when only the first machine installs packages, and the others are copies of it."""
    return text if node == "n1" else re.sub(r"^sudo (python3|/opt\S*|ln) .*\n", "", text, flags=re.MULTILINE)


def clone(folder: Path) -> None:
    """What is in the repository, without its tests."""
    ignored = shutil.ignore_patterns(".git", ".venv", ".*_cache", ".hypothesis", "__pycache__", "tests")
    shutil.copytree(ROOT, folder, symlinks=True, ignore=ignored)


def copy(desk: Machine, machine: Machine, where: str, *names: str) -> None:
    """Copy files of the folder `tls` to another machine, as root."""
    (machine.home / "copied").mkdir()
    for name in names:
        shutil.copy(desk.home / "tls" / name, machine.home / "copied")
    machine.type(f"mkdir -p {where}; cp copied/* {where}; rm -r copied")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def networked(stack: ExitStack, *hosts: str) -> Network:
    try:
        return stack.enter_context(Network(*hosts))
    except NoNetworks as error:
        pytest.skip(str(error))


class Deployment:
    """Machines for nodes, one for a participant, and the desk at which somebody types."""

    def __init__(self, folder: Path, network: Network, stack: ExitStack) -> None:
        self.folder, self.network, self.stack = folder, network, stack
        self.hosts = {host: network.address(node) for node, host in NODES.items()}
        self.hosts["stock.example.com"] = network.address("stock")
        self.desk, self.stock = self.machine(HERE), self.machine("stock")
        for machine in (self.desk, self.stock):
            machine.path = f"{Path(sys.executable).parent}:{machine.path}"
        self.nodes: dict[str, Machine] = {}
        self.sold = self.desk.home / "sold.txt"

    def machine(self, name: str, image: Machine | None = None) -> Machine:
        made = Machine(self.folder / name, self.network, name, self.hosts, image=image)
        self.stack.callback(made.end)
        return made

    def install(self, node: str) -> None:
        """Follow the page up to a node that runs."""
        first = self.nodes.get("n1")
        machine = self.nodes[node] = self.machine(node, image=first)
        clone(machine.home / "outlast")
        (table,) = re.findall(r"^Copy these files to `/etc/outlast`.*\n\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
        listed = [name for row in table.splitlines() for name in re.findall(r"`(.+?)`", row.split("|")[1])]
        names = [name.replace("n1", node) for name in listed if name != "participant-NAME.token"]
        tokens = [path.name for path in self.desk.home.glob("tls/participant-*.token")]
        copy(self.desk, machine, "/etc/outlast", *names, *tokens)
        files, start, _ = blocks("Start the nodes", node)
        machine.type(files)
        machine.type(on_image(start, node))

    def copy(self, node: str, *names: str) -> None:
        """Copy further files to a node's machine."""
        copy(self.desk, self.nodes[node], "/etc/outlast", *names)
        self.nodes[node].type(blocks("Start the nodes")[0].splitlines()[-1])

    def goes_on(self) -> None:
        """Return once the application has bought more."""
        before = len(self.lines())
        wait_until(lambda: len(self.lines()) >= before + 20, "the application goes on", within_s=60)

    def lines(self) -> list[str]:
        return self.sold.read_text().splitlines()


def test_the_manual_deploys_and_operates_a_cluster(tmp_path: Path, stack: ExitStack) -> None:
    deployment = Deployment(tmp_path, networked(stack, *NODES, "stock"), stack)
    desk, stock, nodes = deployment.desk, deployment.stock, deployment.nodes
    desk.type(*blocks("Generate the configuration"))
    for node in FIRST:
        deployment.install(node)
    *_, look = blocks("Start the nodes")
    assert re.search(r"n\d leads", desk.type(look.replace("outlast status", "outlast status --wait 60")))

    certify, serve = blocks("Serve a participant")
    said = desk.type(certify)
    desk.type(*blocks("Add an application or a person"))
    for node, machine in nodes.items():
        deployment.copy(node, "callers.toml", "participant-stock.token")
        machine.type("sudo systemctl reload outlast")
        wait_until(lambda log=machine.log: "callers (digest" in log.read_text(), "the callers are reloaded")
    copy(desk, stock, ".", "ca.pem", *re.findall(r"(?:participant|caller)-stock\.\w+", said))
    (stock.home / "mypackage").mkdir()
    (stock.home / "mypackage/stock.py").write_text(STOCK)
    with closing(sqlite3.connect(stock.home / "stock.db")) as database:
        database.executescript(SCHEMA.replace("1000", "1000000"))
    with stock.log.open("wb") as log:
        stock.begin("exec " + serve, log=log)
    wait_until(lambda: "stock" in desk.type("outlast participants list"), "it takes part")

    (desk.home / "shop.py").write_text(SHOP)
    with deployment.sold.open("wb") as sold:
        shop = desk.begin("exec python shop.py", log=sold)
    deployment.goes_on()

    for node, machine in nodes.items():
        upgrade, look = blocks("Upgrade", node)
        machine.type(on_image(upgrade, "n2"))  # the version that is there need not be installed again
        desk.type(look)
        deployment.goes_on()

    desk.type(*blocks("Back up"))
    desk.type("outlast backup --verify monday.outlast")

    lost = nodes["n2"]
    lost.lose_disk()
    deployment.goes_on()
    lost.type("sudo systemctl start outlast")
    (rejoin,) = blocks("Replace a lost disk", page=OPERATIONS)
    wait_until(lambda: rejoin.strip() in lost.log.read_text(), "it says what to do")
    assert rejoin.strip() in desk.type("outlast status")
    assert "n2 is up to date, and is a voter" in desk.type(rejoin)
    deployment.goes_on()

    shown = "openssl s_client -connect host1:7001 </dev/null 2>/dev/null | openssl x509 -noout -serial"
    before = desk.type(shown)
    desk.type(*blocks("Renew certificates"))
    deployment.copy("n1", "n1.pem", "n1.key")
    nodes["n1"].type("sudo systemctl reload outlast")
    wait_until(lambda: desk.type(shown) != before, "the new certificate is shown")
    deployment.goes_on()

    certify, _, add = blocks("Add nodes", page=OPERATIONS)
    desk.type(certify)
    for node in FIRST:
        deployment.copy(node, "node.toml")
        restart, look = blocks("Add nodes", node, OPERATIONS)[1].splitlines()
        nodes[node].type(restart)
        desk.type(look)
    for node in ("n4", "n5"):
        deployment.install(node)
    assert "all 5 nodes are voters; 2 may fail" in desk.type(add)
    deployment.goes_on()
    assert "3 of 5 nodes are voters" in desk.type(*blocks("Remove nodes", page=OPERATIONS))
    deployment.goes_on()

    # The application goes on without any node that it was started with.
    desk.type(add + "outlast members remove n1 n2")
    for node in FIRST:
        nodes[node].type("sudo systemctl stop outlast")
        deployment.goes_on()

    (desk.home / "closed").touch()
    assert shop.wait(60) == 0, deployment.lines()[-5:]
    bought = deployment.lines()
    assert set(bought) == {"bought"}
    with closing(sqlite3.connect(stock.home / "stock.db")) as database:
        assert database.execute("SELECT available FROM stock").fetchone() == (1_000_000 - len(bought),)


@pytest.mark.long
def test_the_lines_of_the_container_file_install_outlast(tmp_path: Path, stack: ExitStack) -> None:
    """On a machine that has Python, as the image has that they begin with."""
    machine = Machine(tmp_path / "image", networked(stack), HERE, {})
    stack.callback(machine.end)
    clone(machine.home / "context")
    user = ""
    for line in (ROOT / "docs/deploy/Containerfile").read_text().splitlines():
        match line.split(maxsplit=1):
            case "#", _:
                pass
            case "FROM", base:
                assert re.fullmatch(r"python:3\.\d+-slim", base)
            case "COPY", names:
                source, target = names.split()
                machine.type(f"cp -r context/{source} {target}")
            case "RUN", command:
                machine.type(command)
            case "USER", user:
                assert user.isdigit(), "Kubernetes must see that it is not root"
            case "ENTRYPOINT", words:
                (program,) = json.loads(words)
                folder = machine.type(
                    f"stat --format=%u:%a /var/lib/outlast; setpriv --reuid {user} {program} --version"
                )
                assert folder.startswith(f"{user}:700\noutlast ")
            case _:
                pytest.fail(f"not understood: {line}")
