"""`outlast members`: promotes nodes to voters, demotes them to learners, and rejoins nodes that lost their disks."""

import argparse
import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

from outlast.coordinator.levels import MEMBERS
from outlast.participants.cli.argument_types import a_text

from ..http_client import ApiResponse, Caller
from ..local.cluster import LocalCluster
from ..local.growth import grow
from ..replication.raft.reconfiguration import LEAST
from ..response_checks import NODE, Refusal, checked
from .nodes import add_nodes, names_nodes, with_nodes
from .options import add_command, add_commands, an_amount, show_examples
from .terminal import FAILED, OK, UNKNOWN, complain, print_json

_PATIENCE_S: Final = 10.0
"""Long enough for an election, and for a newly started node to connect."""

_LOOK_S: Final = 0.1
_LOOK_SLOWLY_S: Final = 1.0

_TELL_S: Final = 1.0
"""After this long, the command prints what it is waiting for."""

_Cluster = Mapping[str, Any]
"""A node's description of the cluster."""


def members_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast members`."""
    actions = add_commands(command, "add|remove|rejoin")
    for name, work, summary, example in (
        (
            "add",
            _add,
            "promote nodes to voters once they have caught up; in a local cluster, also create them",
            "n4 n5",
        ),
        ("remove", _remove, "demote nodes to learners, so that they can be stopped permanently", "n4 n5"),
        ("rejoin", _rejoin, "rejoin nodes that lost their disks and are waiting with empty data directories", "n2"),
    ):
        action = add_command(actions, name, summary)
        action.set_defaults(run=with_nodes, work=work)
        show_examples(action, f"outlast members {name} {example}")
        action.add_argument("nodes", type=a_text, nargs="+", metavar="NODE")
        action.add_argument(
            "--wait",
            type=an_amount,
            default=600.0,
            metavar="S",
            help="seconds to wait for a node to catch up (default: %(default)g)",
        )
        add_nodes(action)


async def _add(arguments: argparse.Namespace, caller: Caller) -> int:
    cluster, nodes = await _of_leader(caller), _named(arguments)
    if not names_nodes(arguments) and cluster["level"] >= MEMBERS:
        await grow(LocalCluster.open(arguments.data), nodes, voters(cluster), lambda line: _say(arguments, line))
        cluster = await _of_leader(caller)
    return await _change(arguments, caller, cluster, "PUT", nodes, "is a voter")


async def _remove(arguments: argparse.Namespace, caller: Caller) -> int:
    cluster, nodes = await _of_leader(caller), _named(arguments)
    left = set(voters(cluster)).difference(nodes)
    if len(left) < min(LEAST, len(voters(cluster))):
        why = (
            f"at least {LEAST} voters are required, but this removal would leave {len(left)}. Add other nodes first. "
            "Nothing was changed"
        )
        return complain(why, FAILED)
    # Remove unreachable nodes first, since no majority depends on them, and then those that lag, as a node with a full
    # disk does. Remove the leader last, so that leadership changes at most once.
    there = {row["id"] for row in cluster["nodes"] if row.get("reachable")}
    behind = {row["id"]: row.get("behind") or 0 for row in cluster["nodes"]}
    nodes.sort(key=lambda node: (node in there, node == cluster["leader"], -behind.get(node, 0)))
    return await _change(arguments, caller, cluster, "DELETE", nodes, "is a learner, and can be stopped")


async def _change(
    arguments: argparse.Namespace, caller: Caller, cluster: _Cluster, method: str, nodes: Sequence[str], done: str
) -> int:
    # Send unknown names first, so that they are rejected before anything has changed.
    known = {row["id"] for row in cluster["nodes"]}
    before = voters(cluster)
    for node in sorted(nodes, key=known.__contains__):
        answer = await _repeat(arguments, caller, method, _path(node), lambda _: None)
        if _code(answer) == "not_before_upgrade":
            return complain(answer.trouble, FAILED)
        if answer.status != 200 and voters(cluster) != before:
            raise Refusal(
                answer, f"; the voters are now {', '.join(voters(cluster))}; run the same command again to continue"
            )
        cluster = _checked(answer)
        if method == "PUT" and (why := _awaited_rejoin(cluster, node)):
            return complain(f"{node} is listed as a voter, but cannot vote: {why}", FAILED)
        _say(arguments, f"{node} {done}")
    _say(arguments, summary(cluster))
    if arguments.json:
        print_json(cluster)
    return OK


def _awaited_rejoin(cluster: _Cluster, node: str) -> str | None:
    """The explanation of the leader if `node` has lost its disk, and is waiting for permission to rejoin."""
    rows = (row for row in cluster["nodes"] if row["id"] == node and row.get("role") == "joining")
    return next((row.get("trouble") for row in rows), None)


async def _rejoin(arguments: argparse.Namespace, caller: Caller) -> int:
    def joining(says: _Cluster) -> str | None:
        if says["role"] != "joining":
            return None
        if says.get("trouble") or says["leader"]:
            return says.get("trouble") or f"{says['node']} is catching up"
        return (
            f"{says['node']} needs a leader: a majority of the voters must be running, and its configuration "
            "must list them all. If half or more have lost their disks, use `outlast recover` instead"
        )

    for node in _named(arguments):
        answer = await _repeat(arguments, caller, "POST", f"{_path(node)}/rejoin", joining)
        says = _checked(answer, ", or start the node once with --rejoin")
        if says.get("trouble"):
            return complain(says["trouble"], FAILED)
        if joining(says):
            return complain(f"{joining(says)}; the rejoin continues in the background, see `outlast status`", UNKNOWN)
        if len(says["nodes"]) == 1:
            complain(
                f"warning: {node} is the only node, so it has no peer to copy data from. If it has lost its disk, "
                "restore a backup (`outlast help BACKUP`)",
                OK,
            )
        _say(arguments, f"{node} is up to date, and is a {'voter' if node in voters(says) else 'learner'}")
    # A rejoin of a healthy node succeeds too, so a mistyped name would otherwise go unnoticed.
    for other in (row["id"] for row in says["nodes"] if row["id"] not in _named(arguments)):
        if why := _awaited_rejoin(says, other):
            complain(f"warning: {other} cannot vote yet: {why}", OK)
    if arguments.json:
        print_json(says)
    return OK


async def _repeat(
    arguments: argparse.Namespace, caller: Caller, method: str, path: str, pending: Callable[[_Cluster], str | None]
) -> ApiResponse:
    """Retry a request until it succeeds, fails permanently, or `--wait` expires. Returns the last response.

    pending: given a successful response, returns what remains to be waited for, or None.
    """
    began_s = fine_s = time.monotonic()
    said = set[str]()
    while True:
        answer = await caller.anywhere(method, path, within_s=_PATIENCE_S)
        now_s, code = time.monotonic(), _code(answer)
        if answer.status == 200:
            why, needs_a_person = pending(_checked(answer)), bool(answer.body.get("trouble"))
        else:
            needs_a_person = code == "not_connected"
            why = answer.trouble.rpartition(". ")[0] if needs_a_person or code == "not_caught_up" else None
        fine_s = fine_s if needs_a_person else now_s
        if why is None or now_s > min(began_s + arguments.wait, fine_s + _PATIENCE_S):
            return answer
        if why not in said and now_s > began_s + _TELL_S:
            said.add(why)
            _say(arguments, f"waiting: {why}")
        # Each request adds a line to the audit log, so a long wait must not poll quickly.
        await asyncio.sleep(_LOOK_S if now_s < began_s + _TELL_S else _LOOK_SLOWLY_S)


async def _of_leader(caller: Caller) -> _Cluster:
    """The leader's description of the cluster. Raises `Refusal` or `Unreachable`."""
    return _checked(await caller.anywhere("GET", "/v1/members", within_s=_PATIENCE_S))


def _checked(answer: ApiResponse, otherwise: str = "") -> _Cluster:
    """Validate a response. Raises `Refusal` or `NotANode`. `otherwise` is an alternative to upgrading old nodes."""
    if answer.status == 404 and "/v1/members" in answer.trouble:
        raise Refusal(
            answer, f": a node runs an older version. Upgrade all nodes (`outlast help OPERATIONS`){otherwise}"
        )
    return checked(answer, NODE, "the description of a cluster")


def voters(cluster: _Cluster) -> list[str]:
    """The IDs of the voters. In older versions, every node is a voter."""
    return [row["id"] for row in cluster["nodes"] if row.get("counts", True)]


def summary(cluster: _Cluster) -> str:
    """Describe how many nodes are voters, and how many failures the cluster tolerates."""
    count, listed = len(voters(cluster)), len(cluster["nodes"])
    who = f"{count} of {listed} nodes are voters" if count < listed else f"all {count} nodes are voters"
    members = [row for row in cluster["nodes"] if row.get("counts", True)]
    away = [row["id"] for row in members if not row.get("reachable", True) or row.get("role") == "joining"]
    spare = (count - 1) // 2 - len(away)
    if away:
        unavailable = f"{who}; {', '.join(away)} {'is' if len(away) == 1 else 'are'} unavailable"
        if spare < 0:
            return f"{unavailable}, so there is no majority"
        return f"{unavailable}, so {spare or 'no'} other voter{'s' if spare > 1 else ''} may fail"
    even = "" if count % 2 else f". {count} voters tolerate no more failures than {count - 1}, so add or remove a node"
    return f"{who}; {spare} may fail{even}" if count > 1 else "the only node is a voter"


def role_name(role: str | None) -> str | None:
    """A node's role as it is shown to people. The API calls a learner a `reader`."""
    return "learner" if role == "reader" else role


def remarks(row: Mapping[str, Any], cluster: _Cluster) -> list[str]:
    """Notes on a node other than its role and its trouble: learner status, lag and missing connections."""
    behind = row.get("behind")
    unit = "entry" if behind == 1 else "entries"
    there = {each["id"] for each in cluster["nodes"] if each.get("reachable")}
    unreached = [node for node in row.get("unreached", ()) if node in there]
    return [
        *([] if row.get("counts", True) else [f"does not vote until you run `outlast members add {row['id']}`"]),
        *([] if behind is None or (not behind and row.get("counts")) else [f"{behind} {unit} behind"]),
        *([f"has no connection to {', '.join(unreached)}"] if unreached else []),
    ]


def _named(arguments: argparse.Namespace) -> list[str]:
    """The node names from the command line, separated by spaces or commas, without duplicates."""
    return list(dict.fromkeys(" ".join(arguments.nodes).replace(",", " ").split() or arguments.nodes))


def _path(node: str) -> str:
    return f"/v1/members/{quote(node, safe='')}"


def _code(answer: ApiResponse) -> object:
    return answer.body.get("code") if isinstance(answer.body, dict) else None


def _say(arguments: argparse.Namespace, line: str) -> None:
    if not arguments.json:
        print(line, flush=True)
