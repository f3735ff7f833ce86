"""Who may import whom. The rules, read off the source; and a bad source for every rule.

- `coordinator/protocol/` is pure: a handful of standard modules and its own files, and what records are made of.
  Protocols never import each other, and only the registry imports any: the rest finds them there by name.
- `cluster/replication/` moves bytes: it imports nothing of ours outside itself, and has layers of its own
  (`REPLICATION_LAYERS`).
- The rest of `cluster/` operates processes: it may import everything, and nothing outside imports it.
- `participants` imports only the vocabulary: the messages, the codec and JSON text; how to read what people write; and
  what every HTTP server of ours does with its connections. Exceptions: the relay of events is a client of the nodes,
  and node discovery shares the client's rules.
- No database of a participant knows another one.
- `coordinator/` has layers. A file imports from its own layer and those below, never from above (`LAYERS`).
  The client imports only what is common to all.
- `coordinator` never imports `participants`, and only its `__main__` names concrete implementations of the log. Neither
  `tls_listener` is one, which lets connections in at the node's `own_address`, nor `dialing`, which makes them, nor
  `log_limiter`. An exception: `client.adapters`, a part of the SDK, names the modules that make an application's own
  connection a branch.
- `cluster/lab/` shows and checks Outlast. It may import everything, and only the three commands that run it import it.
- Only `cluster/replication/raft/replica.py` imports pysyncobj, and what gives that the time of a simulation. Nobody
  imports pickle, or what pickles.
- No files import each other in a circle, but for the types of their parameters.
- Nobody imports by a name that is computed, which would get past all of this; but commands load what their users name.
- Everything is imported as part of `outlast`, because under its bare name a module would be loaded a second time.
  Imports within a top-level package are relative. Imports between packages are absolute, so that none climbs out of
  the repository.

Below, a module is called as it is found: `coordinator.wire` is `outlast.coordinator.wire`.
"""

import ast
import re
from collections.abc import Iterator, Mapping
from itertools import combinations, permutations
from pathlib import Path

import pytest

from outlast.coordinator.protocol.registry import PROTOCOLS
from tests import ROOT
from tests.repository.syntax import imports_in

PACKAGES = ("coordinator", "participants", "cluster")
PURE = frozenset({"enum", "typing", "collections.abc", "functools"})
"""What is pure may be remembered: `functools` is here for its `lru_cache`."""
VOCABULARY = frozenset(
    {
        *("coordinator.protocol.messages", "coordinator.protocol.record", "coordinator.wire"),
        *("coordinator.reading.json_text", "coordinator.reading.annotations", "coordinator.reading.conversion"),
        *("coordinator.protocol.causes", "coordinator.serving.long_lived", "coordinator.reading.mismatch"),
        *("coordinator.reading.addresses", "coordinator.reading.files", "coordinator.reading.pem"),
        *("coordinator.reading.names", "coordinator.reading.references", "coordinator.reading.round_trip"),
        *("coordinator.reading.renamed_fields", "coordinator.telemetry.alarms"),
        *("coordinator.telemetry.log_filter", "coordinator.serving.browsers", "coordinator.serving.client_connections"),
        *("coordinator.serving.answers", "coordinator.serving.http_server", "coordinator.serving.request_heads"),
        *("coordinator.telemetry.printing", "coordinator.serving.tls", "coordinator.serving.large_work"),
        *("coordinator.telemetry.logs", "coordinator.telemetry.process_metrics", "coordinator.telemetry.tracing"),
        *("coordinator.serving.compression", "coordinator.client.interface", "coordinator.client.coroutines"),
        *("coordinator.client.discarded_calls", "coordinator.client.ignored_results"),
    }
)
DATABASES = ("participants.sqlite", "participants.postgres", "participants.mariadb")
LAYERS = (
    ("protocol", "reading", "telemetry"),
    ("serving",),
    ("levels",),
    ("config", "limits", "errors", "tls", "connections", "descriptors", "wire", "callers", "credentials"),
    ("pending_restart",),
    ("ledger",),
    ("leader",),
    ("restore",),
    ("http",),
    ("node",),
    ("__main__",),
)
"""The layers of `coordinator/`, from the lowest up."""
REPLICATION_LAYERS = ("storage", "network", "voters", "raft")
"""The layers of `cluster/replication/`, from the lowest up."""
COMMON = (
    *("coordinator.client", "coordinator.connections", "coordinator.protocol", "coordinator.reading"),
    "coordinator.telemetry.tracing",
)
"""What the client may import."""
ABSTRACT = frozenset(
    f"cluster.replication.{module}"
    for module in (
        *("log", "clock"),
        *("network.dialing", "network.tls_listener", "network.own_address", "network.log_limiter"),
    )
)
COMMANDS = frozenset(f"cluster.commands.{command}" for command in ("demo", "chaos", "compare"))
"""They run the laboratory."""
PICKLES = frozenset({"pickle", "_pickle", "cPickle", "dill", "cloudpickle", "shelve", "marshal"})
ADAPTERS = {
    "coordinator.client.adapters": frozenset(
        {
            "participants.calls.enlisted_statements",
            "participants.mariadb.application",
            "participants.mariadb.sync_application",
            "participants.postgres.application",
            "participants.sqlalchemy.application",
            "participants.sqlalchemy.joined",
            "participants.postgres.sync_application",
        }
    )
}
IMPLEMENTATIONS = frozenset(type(protocol).__module__.removeprefix("outlast.") for protocol in PROTOCOLS.values())


def sources() -> Iterator[tuple[str, Path]]:
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            yield ".".join(parts[:-1] if parts[-1] == "__init__" else parts), path


MODULES = dict(sources())


def imported(module: str, source: str, *, package: bool = False, with_types: bool = True) -> Iterator[str]:
    """Every module that `source` imports, at the top or anywhere inside; "?" for a name that is computed."""
    for node, for_types_only in imports_in(source):
        if for_types_only and not with_types:
            continue
        if isinstance(node, ast.Import):
            yield from (_found(alias.name) for alias in node.names)
        else:
            depth = len(module.split(".")) + 1 - node.level + package
            outer = f"outlast.{module}".split(".")[:depth] if node.level else []
            origin = ".".join([*outer, *([node.module] if node.module else [])])
            yield from (_target(origin, alias.name) for alias in node.names)
    if re.search(r"\b(__import__|import_module)\b", source):
        yield "?"


def _target(origin: str, name: str) -> str:
    # `from package import module` imports the module; `from module import thing` the module as well.
    inner = _found(f"{origin}.{name}")
    return inner if inner in MODULES else _found(origin)


def _found(name: str) -> str:
    """What is imported as `name`; "!" for a bare name of ours."""
    if name.partition(".")[0] in PACKAGES:
        return "!"
    return name.removeprefix("outlast.")


def within(module: str, package: str) -> bool:
    return module == package or module.startswith(f"{package}.")


def complaints(module: str, source: str, *, package: bool = False) -> list[str]:
    """What is wrong with the imports of `module`, in words."""
    return [
        f"{module} imports {target}: {why}"
        for target in imported(module, source, package=package)
        if (why := objection(module, target)) is not None
    ]


def is_below(module: str, target: str) -> bool:
    """Whether `target`, in `coordinator/` as `module` is, is in a layer that it may import from."""
    if within(module, "coordinator.client"):
        return any(within(target, common) for common in COMMON)
    heights = {name: height for height, layer in enumerate(LAYERS) for name in layer}
    here, there = ((*name.split("."), "")[1] for name in (module, target))
    return here == "" or (there in heights and heights[there] <= heights[here])


def objection(module: str, target: str) -> str | None:
    """Why `module` may not import `target`; None when it may."""
    ours = any(within(target, package) for package in PACKAGES)
    top = target.partition(".")[0]
    bounded = within(module, "coordinator") or within(module, "cluster.replication")
    if target == "!":
        return "ours are imported from outlast"
    if target == "?":
        command = module == "participants.cli.managers" or not (within(module, "participants") or bounded)
        return None if command else "imports are written out"
    if top in PICKLES:
        return "nobody pickles"
    if top == "pysyncobj" and module not in ("cluster.replication.raft.replica", "cluster.lab.virtual.libraries"):
        return "only cluster.replication.raft.replica knows pysyncobj"
    if within(module, "coordinator.protocol"):
        if target == "re" and module == "coordinator.protocol.messages":  # how a gid is spelled
            return None
        if top == "msgspec" and module == "coordinator.protocol.record":
            return None  # what records are made of
        if target not in PURE and not within(target, "coordinator.protocol"):
            return "the core is pure"
    if target in IMPLEMENTATIONS and module != "coordinator.protocol.registry":
        return "protocols stand alone, and only the registry names them"
    if within(module, "cluster.replication") and ours and not within(target, "cluster.replication"):
        return "replication moves bytes"
    if any(
        within(module, f"cluster.replication.{lower}") and within(target, f"cluster.replication.{higher}")
        for lower, higher in combinations(REPLICATION_LAYERS, 2)
    ):
        return "nobody imports from above"
    if within(target, "cluster.lab") and not within(module, "cluster.lab") and module not in COMMANDS:
        return "only its three commands import the laboratory"
    if within(target, "cluster") and not within(target, "cluster.replication") and not within(module, "cluster"):
        return "nothing imports what operates processes"
    if within(module, "participants") and ours and not within(target, "participants") and target not in VOCABULARY:
        is_client = (module, target) in (
            ("participants.events.relay", "coordinator.client"),
            ("participants.events.subscribers", "coordinator.client"),
            ("participants.server.discovery", "coordinator.client.nodes"),
        )
        return None if is_client else "participants know the vocabulary only"
    if any(within(module, one) and within(target, other) for one, other in permutations(DATABASES, 2)):
        return "databases do not know each other"
    if within(module, "coordinator"):
        if within(target, "coordinator") and not is_below(module, target):
            return "nobody imports from above"
        if within(target, "participants") and target not in ADAPTERS.get(module, ()):
            return "the coordinator knows no participant"
        concrete = within(target, "cluster.replication") and target not in ABSTRACT
        if concrete and module != "coordinator.__main__":
            return "only __main__ names concrete classes"
    return None


@pytest.mark.parametrize("module", MODULES)
def test_every_module_keeps_the_rules(module):
    path = MODULES[module]
    assert complaints(module, path.read_text(), package=path.name == "__init__.py") == []


def misspelled_imports(module: str, source: str, *, package: bool = False) -> list[str]:
    """Return the imports that are absolute within a top-level package, or relative between two of them."""
    own = module.partition(".")[0]
    found = []
    for node, _ in imports_in(source):
        if isinstance(node, ast.ImportFrom) and node.level:
            is_wrong = node.level >= len(module.split(".")) + package
        else:
            names = [node.module] if isinstance(node, ast.ImportFrom) else [alias.name for alias in node.names]
            is_wrong = any(within(name, f"outlast.{own}") for name in names)
        if is_wrong:
            found.append(ast.unparse(node))
    return found


def test_imports_are_relative_within_a_package_and_absolute_between_packages():
    for module, path in MODULES.items():
        assert misspelled_imports(module, path.read_text(), package=path.name == "__init__.py") == [], module


@pytest.mark.parametrize(
    ("source", "is_wrong"),
    [
        ("from ..manager import ResourceManager", False),
        ("from outlast.coordinator.wire import call_of", False),
        ("from outlast.participants.manager import ResourceManager", True),
        ("from ...coordinator.wire import call_of", True),
    ],
)
def test_checker_catches_an_import_of_the_wrong_form(source, is_wrong):
    assert misspelled_imports("participants.server.routes", source) == [source] * is_wrong


@pytest.mark.parametrize(
    ("module", "source", "why"),
    [
        ("coordinator.leader.driver", "from coordinator.ledger.ledger import Ledger", "imported from outlast"),
        ("participants.server", "import participants.server.intake", "imported from outlast"),
        ("coordinator.protocol.two_phase", "import time", "the core is pure"),
        ("coordinator.protocol.two_phase", "import random as enum", "the core is pure"),
        ("coordinator.protocol.two_phase", "def f():\n    from asyncio import sleep", "the core is pure"),
        ("coordinator.protocol.two_phase", "import re", "the core is pure"),
        ("coordinator.protocol.two_phase", "import collections", "the core is pure"),
        (
            "coordinator.protocol.invariants",
            "from outlast.coordinator.ledger.record_codec import Malformed",
            "the core is pure",
        ),
        ("coordinator.protocol.invariants", "from .. import ledger", "the core is pure"),
        (
            "coordinator.protocol.saga",
            "from outlast.coordinator.protocol.two_phase import TwoPhaseCommit",
            "stand alone",
        ),
        ("coordinator.protocol.saga", "from outlast.coordinator.protocol import two_phase", "stand alone"),
        ("coordinator.protocol.saga", "from . import two_phase", "stand alone"),
        ("coordinator.protocol.saga", "from .two_phase import TwoPhaseCommit", "stand alone"),
        (
            "coordinator.leader.waiting",
            "from outlast.coordinator.protocol.two_phase import TwoPhaseCommit",
            "only the registry",
        ),
        ("coordinator.ledger.rows", "from outlast.coordinator.leader.driver import Driver", "from above"),
        ("coordinator.leader.driver", "from outlast.coordinator.client import Client", "from above"),
        ("coordinator.client.client", "from outlast.coordinator.config import Limits", "from above"),
        (
            "cluster.replication.raft.replica",
            "from outlast.coordinator.ledger.ledger import Ledger",
            "replication moves bytes",
        ),
        ("cluster.replication.raft.replica", "import outlast.cluster.local.cluster", "replication moves bytes"),
        ("cluster.replication.memory_log", "if 1:\n    import outlast.participants", "replication moves bytes"),
        ("coordinator.leader.driver", "from outlast.cluster.local.cluster import LocalCluster", "operates processes"),
        ("coordinator.__main__", "import outlast.cluster", "operates processes"),
        ("coordinator.__main__", "from outlast.cluster import local", "operates processes"),
        ("participants.server", "import outlast.cluster.cli", "operates processes"),
        ("participants.server", "from outlast.cluster.replication.clock import Clock", "the vocabulary only"),
        ("participants.server", "from outlast.coordinator.ledger.ledger import Ledger", "the vocabulary only"),
        ("participants.server", "from outlast.coordinator.protocol import transaction", "the vocabulary only"),
        ("participants.shop.orders", "import outlast.coordinator", "the vocabulary only"),
        ("participants.mariadb.runner", "from outlast.participants.postgres import runner", "do not know each other"),
        ("coordinator.http.api", "from outlast.participants.rules.branch import Branch", "knows no participant"),
        (
            "coordinator.__main__",
            "try:\n    import outlast.participants.null\nexcept ImportError: ...",
            "knows no participant",
        ),
        (
            "coordinator.client",
            "from outlast.participants.postgres.application import Postgres",
            "knows no participant",
        ),
        ("coordinator.client.adapters", "import outlast.participants.postgres", "knows no participant"),
        ("coordinator.client.adapters", "from outlast.participants import postgres_database", "knows no participant"),
        ("coordinator.leader.driver", "from outlast.cluster.replication.raft.raft_log import RaftLog", "only __main__"),
        ("coordinator.leader.driver", "from outlast.cluster.replication import memory_log", "only __main__"),
        ("cluster.replication.network.transport", "from pysyncobj.transport import Transport", "knows pysyncobj"),
        ("cluster.replication.raft.raft_log", "from pysyncobj.config import FAIL_REASON", "knows pysyncobj"),
        ("cluster.replication.network.link", "from ..raft.guard import Guard", "from above"),
        ("cluster.replication.storage.journal", "from ..voters import voter_set", "from above"),
        ("coordinator.telemetry.logs", "from ..serving import http_server", "from above"),
        ("coordinator.__main__", "import pysyncobj", "knows pysyncobj"),
        ("cluster.lab.virtual.internet", "import pysyncobj", "knows pysyncobj"),
        ("cluster.local.cluster", "from outlast.cluster.lab.virtual.machines import SimLoop", "import the laboratory"),
        ("cluster.commands.local", "from outlast.cluster import lab", "import the laboratory"),
        ("cluster.replication.raft.replica", "import pickle", "nobody pickles"),
        ("coordinator.ledger.record_codec", "from pickle import loads", "nobody pickles"),
        ("participants.sqlite", "import shelve", "nobody pickles"),
        ("coordinator.http.api", "x = __import__('pickle')", "written out"),
        ("coordinator.http.api", "import importlib\nimportlib.import_module('participants')", "written out"),
        ("participants.server", "from importlib import import_module", "written out"),
        ("cluster.replication.log", "from importlib import import_module as load", "written out"),
    ],
)
def test_every_rule_catches_a_violation(module, source, why):
    found = complaints(module, source)
    assert found
    assert all(why in complaint for complaint in found)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("coordinator.protocol.messages", "import re"),
        ("coordinator.protocol.registry", "from outlast.coordinator.protocol.two_phase import TwoPhaseCommit"),
        ("coordinator.protocol.two_phase", "from .messages import Abort"),
        ("coordinator.leader.driver", "from outlast.cluster.replication.log import ReplicatedLog"),
        ("coordinator.__main__", "from outlast.cluster.replication.raft.raft_log import RaftLog"),
        ("cluster.cli", "import outlast.coordinator.client, outlast.participants.shop, outlast.cluster.local.cluster"),
        ("cluster.replication.raft.replica", "from pysyncobj import SyncObj"),
        ("cluster.lab.virtual.libraries", "from pysyncobj import syncobj"),
        ("coordinator.client.adapters", "from outlast.participants.postgres.application import Postgres"),
        ("participants.cli.managers", "import importlib\nimportlib.import_module(chosen)"),
        (
            "participants.server",
            "from outlast.coordinator.protocol import messages\nfrom outlast.coordinator.wire import call_of",
        ),
    ],
)
def test_allowed_imports_pass(module, source):
    assert complaints(module, source) == []


def in_circles(imports: Mapping[str, set[str]]) -> set[str]:
    """The files that import each other in a circle, and those that import them."""
    left = dict(imports)
    while ends := {module for module, targets in left.items() if left.keys().isdisjoint(targets)}:
        left = {module: targets for module, targets in left.items() if module not in ends}
    return set(left)


def test_no_files_import_each_other_in_a_circle():
    imports = {}
    for module, path in MODULES.items():
        targets = imported(module, path.read_text(), package=path.name == "__init__.py", with_types=False)
        imports[module] = set(targets) - {module}
    assert in_circles(imports) == set()


def test_a_circle_is_noticed():
    assert in_circles({"a": {"b", "json"}, "b": {"c"}, "c": {"b"}, "d": {"json"}}) == {"a", "b", "c"}


def test_the_source_files_are_found():
    assert {"coordinator.protocol.two_phase", "cluster.replication.log", "participants.rules.branch"} <= set(MODULES)
    assert "coordinator.protocol.two_phase" in IMPLEMENTATIONS
