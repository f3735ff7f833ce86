"""`outlast up`, `status`, `kill`, `start` and `down`: manage the processes of a local cluster."""

import argparse
import asyncio
import contextlib
import shlex
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

from outlast.coordinator.config import NodeConfig
from outlast.coordinator.reading.environment import variable
from outlast.coordinator.telemetry.printing import say
from outlast.participants.cli.argument_types import a_port

from ..http_client import Caller, Unreachable
from ..local.cluster import Leader, LocalCluster, NotRunning, ProcessTrouble, Service, register
from ..local.layout import MOST_NODES, Running, certify_services, read_layout, read_running
from ..local.leaders import STATUS_S
from ..local.moved_participant import tell_of_move
from ..local.ports import free_ports
from ..local.process import Identity, Process
from ..response_checks import NODE, Refusal, checked
from .members import remarks, role_name, summary, voters
from .nodes import add_nodes, names_nodes, with_nodes
from .options import (
    DEFAULT_DATA,
    a_count,
    add_data,
    add_json,
    add_rejoin,
    an_amount,
    show_examples,
)
from .terminal import FAILED, INTERRUPTED, OK, complain, print_json, table

_SHOP: Final = ("inventory", "payments", "orders")
_AWAITS_BACKUP: Final = "the nodes are empty, and accept no transactions until you run `outlast restore FILE`"
_DATA_MISSING: Final = (
    "warning: this cluster has been started before, but none of its nodes has any data. It may issue old transaction "
    'IDs again. Before you submit a transaction, read "Starting without the data" in `outlast help BACKUP`'
)
_LOOK_S: Final = 0.3
_ELECTED_S: Final = 10.0
"""How long `outlast kill leader` waits for a leader, since the previous one may just have been killed."""


def interruptible(work: Callable[[], Awaitable[int]]) -> int:
    """Run a command that starts processes. SIGINT, SIGTERM and SIGHUP cancel the command, so that it cleans up.

    A second signal cuts the cleanup short, and the remaining processes are killed.
    """

    async def run() -> int:
        task = asyncio.ensure_future(work())
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # as under `nohup`
                loop.add_signal_handler(number, task.cancel)
        try:
            return await task
        except asyncio.CancelledError:
            return complain("interrupted; everything that was started has been stopped", INTERRUPTED)

    return asyncio.run(run())


# ------------------------------------------------------------------------------------------------ up


def up_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast up`."""
    command.set_defaults(run=up)
    show_examples(
        command,
        "outlast up --shop                   three nodes and the example services",
        "outlast up --detach --port 7001     return once there is a leader; `outlast down` stops it",
    )
    add_data(command)
    command.add_argument(
        "--nodes",
        type=_odd,
        metavar="N",
        help="the number of nodes, which must be odd (default: 3); a single node has no replication",
    )
    command.add_argument(
        "--port", type=_port, metavar="BASE", help="use consecutive ports starting at BASE, instead of free ones"
    )
    command.add_argument(
        "--detach", action="store_true", help="return once there is a leader, and leave the cluster running"
    )
    command.add_argument(
        "--tls", action="store_true", help="enable TLS, with a CA, certificates and a token generated in DIR/tls"
    )
    command.add_argument("--shop", action="store_true", help="also start and register inventory, payments and orders")
    add_json(command)


def _port(text: str) -> int:
    port = a_port(text)
    if port < 1024:
        raise argparse.ArgumentTypeError(f"{text} is not a port from 1024 to 65535")
    return port


def _odd(text: str) -> int:
    number = a_count(text)
    if number % 2 == 0 or number > MOST_NODES:
        raise argparse.ArgumentTypeError(f"{text} is not an odd number from 1 to {MOST_NODES}")
    return number


def up(arguments: argparse.Namespace) -> int:
    """Start a cluster, and either run until Ctrl-C or leave it running in the background."""
    return interruptible(lambda: _up(arguments))


async def _up(arguments: argparse.Namespace) -> int:
    data: Path = arguments.data
    configs = read_layout(data)
    nodes = arguments.nodes or len(configs) or 3
    is_emptied = bool(configs) and read_running(data) is not None and not any(map(_has_log, configs))
    cluster = LocalCluster(data, nodes=nodes, port=arguments.port, tls=arguments.tls, detached=arguments.detach)
    if not arguments.json:
        say(f"starting {nodes} node{'s' * (nodes > 1)} in {data} ...")
    async with cluster:
        if is_emptied:
            complain(_AWAITS_BACKUP if configs[0].generation > 1 else _DATA_MISSING, OK)
        if arguments.shop:
            await _start_shop(cluster, arguments.port, detached=arguments.detach)
        if arguments.detach:
            await cluster.wait_for_leader()
            cluster.leave()
        await _announce(cluster, arguments, with_examples=not is_emptied)
        if arguments.detach:
            started = {*cluster.nodes, *(_SHOP if arguments.shop else ())}
            _report_exits(started - _alive(cluster), data)
            return OK
        try:
            await _keep(cluster, data)
        except asyncio.CancelledError:
            # Ctrl-C is the normal way to end this command, so it succeeds. Leaving the context stops everything.
            say("\nstopping", on_stderr=True)
    return OK


def _has_log(config: NodeConfig) -> bool:
    return any((config.data / "log").glob("*"))


async def _start_shop(cluster: LocalCluster, port: int | None, *, detached: bool) -> None:
    """Start the example's services, on the ports that follow the nodes' ports, or on those they had before."""
    from outlast.participants.shop import SERVICES, inventory, orders, payments

    data = cluster.data / "shop"
    inventory.seed(data, {"tea": 1000, "vase": 3})
    payments.seed(data, {"ann": 10_000_00, "bob": 50_00})
    orders.seed(data)
    first = None if port is None else port + 2 * len(cluster.nodes)
    ports = free_ports(len(_SHOP)) if first is None else list(range(first, first + len(_SHOP)))
    # With TLS, DIR/tls exists, and the services use the same certificate directory as the nodes.
    tls = cluster.data / "tls" if (cluster.data / "tls" / "participant-token").exists() else None
    if tls is not None:
        certify_services(cluster.data, _SHOP)
    for name, chosen in zip(_SHOP, ports, strict=True):
        known = cluster.services.get(name)
        service = Service.shop(
            name,
            data=data,
            folder=cluster.data / name,
            port=chosen if known is None else known.port,
            coordinators=cluster.urls,
            tls=tls,
            detached=detached,
        )
        await cluster.start_service(service)
        topics, names = SERVICES[name].operations.topics, SERVICES[name].operations.names
        former_url = await register(
            cluster.urls, name, service.url, token=cluster.token, ca=cluster.ca, topics=topics, operations=names
        )
        await tell_of_move(name, former_url, ca=cluster.ca)


async def _announce(cluster: LocalCluster, arguments: argparse.Namespace, *, with_examples: bool) -> None:
    leader = await cluster.wait_for_leader()
    if arguments.json:
        running = read_running(cluster.data)
        assert running is not None, "a started cluster has recorded its processes"
        print_json(_document(running, leader.node))
        return
    print(f"{leader.node} leads the cluster {cluster.name}:")
    processes = [(node, cluster.url(node), cluster.process(node).pid) for node in cluster.nodes]
    processes += [(name, service.url, service.pid) for name, service in cluster.services.items()]
    rows = [(name, f"{url}   {'not running' if pid is None else f'pid {pid}'}") for name, url, pid in processes]
    _print_table(rows, (10,))
    print(f"\nWeb UI: {leader.url}/")
    if cluster.token is not None:
        print(f"  the web UI asks for the token in {cluster.token_file or 'node.toml'}")
    if with_examples:
        _print_examples(cluster, leader, arguments)
    if not arguments.detach:
        print("\nPress Ctrl-C to stop the cluster; its data is kept.", flush=True)


def _print_examples(cluster: LocalCluster, leader: Leader, arguments: argparse.Namespace) -> None:
    where = _where(arguments.data)
    print("\nTry it" + ("" if arguments.detach else ", in another shell") + ":")
    if arguments.shop:
        print(f"  outlast tx submit{where} \\")
        for line in _example_branches():
            print(f"    {line}")
    else:
        print(f"  outlast participant null --name echo --register {leader.url}{_trust(cluster)} &")
        print("and, once it prints `registered as echo`:")  # registering takes a moment, so pasting both would fail
        print(f"""  outlast tx submit{where} --branch echo='{{"hello":"world"}}'""")
    print(f"  outlast kill leader{where} && outlast status{where}")
    if arguments.detach:
        print(f"  outlast down{where}")


def _where(data: Path) -> str:
    """The option that lets a command find the cluster in `data`, if it needs one."""
    is_found_by_default = str(data) == DEFAULT_DATA and not variable("OUTLAST_URL")
    return "" if is_found_by_default else f" --data {shlex.quote(str(data))}"


def _trust(cluster: LocalCluster) -> str:
    """The TLS options for a command that is given a node's URL instead of the cluster's directory."""
    if cluster.ca is None:
        return ""
    tls = cluster.data / "tls"
    words = ["--ca", cluster.ca, "--token-file", tls / "token", "--participant-token-file", tls / "participant-token"]
    return " " + shlex.join(map(str, words))


def _example_branches() -> list[str]:
    """Options of `outlast tx submit` for one checkout of the shop."""
    checkout = {
        "inventory": '{"op":"reserve","sku":"tea","quantity":1}',
        "payments": '{"op":"charge","account":"ann","amount_cents":450}',
        "orders": '{"op":"place","account":"ann","sku":"tea","quantity":1,"amount_cents":450}',
    }
    lines = [f"--branch {name}={shlex.quote(text)}" for name, text in checkout.items()]
    return [f"{line} \\" for line in lines[:-1]] + lines[-1:]


async def _keep(cluster: LocalCluster, data: Path) -> None:
    """Report processes that exit or restart, until `outlast down` stops the cluster in `data`."""
    # All of these were started, so one that has already exited is reported too.
    alive = {*cluster.nodes, *cluster.services}
    known, mine = set(alive), Identity.mine()
    while True:
        await asyncio.sleep(_LOOK_S)
        running = await cluster.note_deaths()
        if running is None:
            say(f"stopping, because {cluster.data} was moved or deleted", on_stderr=True)
            return
        if running.down or running.owner != mine:
            say("stopped by `outlast down`", on_stderr=True)
            return
        now = _alive(cluster)
        _report_exits(alive - now, data)
        for name in sorted(now - alive):
            say(f"{name} is running again" if name in known else f"{name} is running", on_stderr=True)
        alive, known = now, known | now


def _report_exits(names: set[str], data: Path) -> None:
    for name in sorted(names):
        say(f"{name} has exited; restart it with `outlast start {name}{_where(data)}`", on_stderr=True)


def _alive(cluster: LocalCluster) -> set[str]:
    return {*cluster.running, *(name for name, service in cluster.services.items() if service.alive)}


# ------------------------------------------------------------------------------------------------ status


_TRY_AGAIN: Final = "try again in a second. If the problem persists, run `outlast doctor`"


def status_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast status`."""
    command.set_defaults(run=status, only_shows=True)
    show_examples(
        command,
        "outlast status",
        "outlast status --json | jq .leader",
        "outlast status --url https://host1:7001 --ca ca.pem --token-file caller-admin.token",
    )
    command.add_argument(
        "--wait", type=an_amount, default=2.0, metavar="S", help="seconds to wait for a leader (default: %(default)g)"
    )
    add_nodes(command)


def status(arguments: argparse.Namespace) -> int:
    """Show the state of each node, and the leader."""
    if names_nodes(arguments):
        return with_nodes(arguments, _remote_status)
    return asyncio.run(_status(arguments))


async def _remote_status(arguments: argparse.Namespace, caller: Caller) -> int:
    """Show one node's view of the cluster, since the other nodes' addresses may not be reachable from here.

    Waits until a node is ready, which means that it knows the leader and is up to date.
    """
    until_s = time.monotonic() + arguments.wait
    while True:
        answer = await caller.anywhere("GET", "/v1/cluster", within_s=max(arguments.wait, _LOOK_S))
        says = checked(answer, NODE, "the description of a cluster")
        if not says["ready"]:
            says = await _ready_view(caller) or says
        if says["ready"] or time.monotonic() > until_s:
            break
        await asyncio.sleep(_LOOK_S)
    if says["leader"] not in (None, says["node"]):
        await _add_behind(says, caller)
    if arguments.json:
        print_json(says)
    else:
        print(f"cluster {says['cluster']}, {_leadership(says)}")
        lines = []
        for row in says["nodes"]:
            state = role_name(row.get("role")) if row.get("reachable", True) else f"unreachable from {says['node']}"
            if state == "follower" and _is_waiting_to_rejoin(says):
                state = "reachable"  # it may be the leader
            notes = "".join(f"; {note}" for note in (*remarks(row, says), row.get("trouble")) if note)
            lines.append((row["id"], row["url"], f"{state}{notes}"))
        _print_table(lines, (10, 32))
        _show_summary(says)
    return OK if says["ready"] else complain(_why_not_ready(says), FAILED)


def _is_waiting_to_rejoin(says: dict[str, Any]) -> bool:
    """Whether the node needs permission to rejoin. Until it has that, it does not learn who leads."""
    return says["role"] == "joining" and says["leader"] is None and bool(says.get("trouble"))


def _leadership(says: dict[str, Any]) -> str:
    if _is_waiting_to_rejoin(says):
        return f"leader unknown to {says['node']}"
    return "no leader" if says["leader"] is None else f"{says['leader']} leads"


def _why_not_ready(says: dict[str, Any]) -> str:
    unreachable = [row["id"] for row in says["nodes"] if not row.get("reachable", True)]
    if says["leader"] is None and unreachable:
        return (
            f"{says['node']} has no leader, and cannot reach {', '.join(unreachable)}. Start the nodes that are down, "
            "or run `outlast doctor`"
        )
    if _is_waiting_to_rejoin(says):
        return (
            f"{says['node']} is waiting for permission to rejoin, and cannot tell whether the cluster has a leader. A "
            "rejoin needs a leader, so check that with `outlast doctor`, which also shows the next step"
        )
    if says["leader"] is None and any(row.get("role") == "joining" and row.get("trouble") for row in says["nodes"]):
        return f"{says['node']} knows of no leader. A rejoin needs a leader, so run `outlast doctor` for the next step"
    if says["role"] != "joining" and says.get("trouble"):
        return f"{says['node']} is not ready: {says['trouble']}"
    return f"{says['node']} is not ready yet; {_TRY_AGAIN}"


async def _ready_view(caller: Caller) -> dict[str, Any] | None:
    """The view of any ready node among the given ones. A node that waits to rejoin knows of no leader."""
    for url in caller.urls:
        with contextlib.suppress(Unreachable, Refusal):
            answer = await caller.once("GET", f"{url}/v1/cluster", within_s=1.0)
            if (says := checked(answer, NODE, "the description of a cluster"))["ready"]:
                return says
    return None


async def _add_behind(says: dict[str, Any], caller: Caller) -> None:
    """Add each node's lag, which only the leader knows. The lag stays unknown if the leader is down or too old."""
    with contextlib.suppress(Unreachable, Refusal):
        answer = await caller.anywhere("GET", "/v1/members", within_s=STATUS_S)
        behind = {row["id"]: row.get("behind") for row in checked(answer, NODE, "a list of members")["nodes"]}
        for row in says["nodes"]:
            row["behind"] = behind.get(row["id"])


def _show_summary(says: dict[str, Any]) -> None:
    """Print an unfinished restore, and the number of voters unless all of an odd number of nodes are voters."""
    if says.get("reconciling"):
        print("  the cluster has not been fully restored from its backup yet; see `outlast restore --status`")
    if len(voters(says)) < len(says["nodes"]) or len(says["nodes"]) % 2 == 0:
        print(f"  {summary(says)}")


async def _status(arguments: argparse.Namespace) -> int:
    cluster = LocalCluster.open(arguments.data)
    leader = await _leader(cluster, arguments.wait)
    answers = await asyncio.gather(*(_ask(cluster, node) for node in cluster.nodes))
    level = max((answer.get("level", 1) for answer in answers if answer is not None), default=None)
    # The leader knows best which nodes are voters. Without a leader, prefer a node that has its log.
    views = sorted(filter(None, answers), key=lambda says: (says["role"] != "leader", says["role"] == "joining"))
    view = views[0] if views else {"nodes": [{"id": node} for node in cluster.nodes]}
    seen = {row["id"]: row for row in view["nodes"]}
    rows: list[dict[str, Any]] = []
    for node, answer in zip(cluster.nodes, answers, strict=True):
        process = cluster.process(node)
        rows.append(
            {
                "id": node,
                "url": cluster.url(node),
                "pid": process.pid,
                "state": "stopped" if not process.alive else "paused" if process.paused else "running",
                "role": None if answer is None else answer.get("role"),
                "counts": node in voters(view),
                "behind": seen.get(node, {}).get("behind"),
                "epoch": None if answer is None else answer.get("epoch"),
                "in_flight": None if answer is None else answer.get("in_flight"),
                "understands": None if answer is None else _understands(answer),
                "trouble": None if answer is None else answer.get("trouble") or _own(answer).get("trouble"),
            }
        )
    services = [
        {"id": name, "url": service.url, "pid": service.pid, "state": "running" if service.alive else "stopped"}
        for name, service in cluster.services.items()
    ]
    if arguments.json:
        print_json(
            {
                "cluster": cluster.name,
                "leader": None if leader is None else leader.node,
                "level": level,
                "nodes": rows,
                "services": services,
            }
        )
    else:
        print(f"cluster {cluster.name}, " + ("no leader" if leader is None else f"{leader.node} leads"))
        lines = []
        for row in rows:
            role = role_name(row["role"]) or ("not responding" if row["state"] == "running" else "")
            detail = f"epoch {row['epoch']}, {row['in_flight']} in flight" if row["role"] else ""
            detail = "; ".join(filter(None, (detail, *remarks(seen.get(row["id"], row), view), row["trouble"])))
            lines.append((row["id"], row["url"], _state(row), role, detail))
        lines += [(row["id"], row["url"], _state(row), "", "") for row in services]
        _print_table(lines, (10, 22, 21, 8))
        if views:
            _show_summary(view)
        said = {row["id"]: row["understands"] for row in rows if row["understands"] is not None}
        if len({level, *said.values()}) > 1:
            each = ", ".join(f"{node} supports {understood}" for node, understood in said.items())
            print(f"  the cluster runs at log level {level}; {each}")
    empty = [row["id"] for row in rows if row["counts"] and row["role"] == "joining" and row["trouble"]]
    return _judge(cluster, voters(view), empty, leader, arguments.data)


def _print_table(rows: Sequence[Sequence[str]], widths: Sequence[int]) -> None:
    for line in table(rows, at_least=widths):
        print(f"  {line}")


def _understands(answer: dict[str, Any]) -> int:
    """The highest log level that a node supports. Older versions do not report one, which means level 1."""
    return int(_own(answer).get("understands") or 1)


def _own(answer: dict[str, Any]) -> dict[str, Any]:
    """The responding node's own entry in its list of nodes."""
    return next((row for row in answer["nodes"] if row["id"] == answer["node"]), {})


def _judge(cluster: LocalCluster, members: list[str], empty: list[str], leader: Leader | None, data: Path) -> int:
    """The exit status: success if the cluster can decide transactions. `empty` lists the voters without data."""
    running, needed = [node for node in cluster.running if node in members], len(members) // 2 + 1
    if not cluster.running:
        raise NotRunning(f"no node is running; start the cluster with `outlast up --data {shlex.quote(str(data))}`")
    if leader is None and len(members) - len(empty) < needed:
        return complain(
            f"no leader can be elected, because {', '.join(empty)} started without data. A rejoin needs a leader, so "
            f"it will not work. For the next step, run `outlast doctor --data {shlex.quote(str(data))}`",
            FAILED,
        )
    if len(running) < needed:
        # The former leader may not have noticed yet.
        down = next(node for node in members if node not in running)
        hint = f"start one with `outlast start {down} --data {shlex.quote(str(data))}`"
        verb = "is" if len(running) == 1 else "are"
        return complain(
            f"{needed} of {len(members)} nodes are needed, but only {len(running)} {verb} running; {hint}", FAILED
        )
    return OK if leader is not None else complain(f"there is no leader yet; {_TRY_AGAIN}", FAILED)


async def _leader(cluster: LocalCluster, wait_s: float) -> Leader | None:
    """Return the leader, waiting up to `wait_s`, because an election follows right after a kill."""
    if len(cluster.running) < min(2, len(cluster.nodes)):  # even a large cluster may have only three voters
        return await cluster.leader()
    with contextlib.suppress(ProcessTrouble):  # None means that there is no leader
        return await cluster.wait_for_leader(within_s=wait_s)
    return None


async def _ask(cluster: LocalCluster, node: str) -> dict[str, Any] | None:
    process = cluster.process(node)
    return await cluster.status(node) if process.alive and not process.paused else None


def _state(row: dict[str, Any]) -> str:
    return str(row["state"]) if row["pid"] is None else f"{row['state']}, pid {row['pid']}"


def _document(running: Running, leader: str | None) -> dict[str, Any]:
    return {
        "cluster": running.cluster,
        "leader": leader,
        "nodes": [{"id": row.id, "url": row.url, "pid": row.pid} for row in running.nodes],
        "services": [{"id": row.id, "url": row.url, "pid": row.pid} for row in running.services],
    }


# ------------------------------------------------------------------------------------------------ kill, start, down


def kill_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast kill`."""
    command.set_defaults(run=kill)
    show_examples(
        command,
        "outlast kill leader",
        "outlast kill n2",
        "outlast kill inventory              a service that `outlast up --shop` started",
    )
    command.add_argument(
        "name", metavar="leader|NAME", help="`leader` for the current leader, or the name of a node or service"
    )
    add_data(command)
    add_json(command)


async def kill(arguments: argparse.Namespace) -> int:
    """SIGKILL one process."""
    cluster = LocalCluster.open(arguments.data)
    name: str = arguments.name
    if name == "leader":
        leader = await _leader(cluster, _ELECTED_S)
        if leader is None:
            raise ProcessTrouble(
                f"there is no leader to kill; `outlast status{_where(arguments.data)}` shows the running nodes"
            )
        name = leader.node
    service = cluster.services.get(name)
    pid = (_node(cluster, name) if service is None else service).pid
    ran = await (cluster.kill(name) if service is None else cluster.kill_service(name))
    if not ran:
        raise ProcessTrouble(f"{name} is not running; start it with `outlast start {name}{_where(arguments.data)}`")
    if arguments.json:
        print_json({"id": name, "pid": pid})
    else:
        print(f"killed {name} (pid {pid}); `outlast start {name}{_where(arguments.data)}` restarts it")
    return OK


def start_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast start`."""
    command.set_defaults(run=start)
    show_examples(command, "outlast start n2", "outlast start n2 --rejoin    after losing its data")
    command.add_argument("name", metavar="NAME", help="a node or service")
    add_rejoin(command)
    add_data(command)
    add_json(command)


async def start(arguments: argparse.Namespace) -> int:
    """Restart one process."""
    cluster = LocalCluster.open(arguments.data)
    name: str = arguments.name
    if name in cluster.services:
        if arguments.rejoin:
            raise ProcessTrouble(f"--rejoin is for nodes, and {name} is a service")
        await cluster.start_service(name)
        url, pid = cluster.services[name].url, cluster.services[name].pid
    else:
        process = _node(cluster, name)
        await cluster.start_node(name, rejoin=arguments.rejoin)
        url, pid = cluster.url(name), process.pid
    if arguments.json:
        print_json({"id": name, "url": url, "pid": pid})
    else:
        print(f"{name} is listening at {url} (pid {pid})")
        if arguments.rejoin:
            print(f"it becomes a voter again once it has caught up; see `outlast status{_where(arguments.data)}`")
    return OK


def down_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast down`."""
    command.set_defaults(run=down)
    show_examples(command, "outlast down")
    add_data(command)
    add_json(command)


async def down(arguments: argparse.Namespace) -> int:
    """Stop everything."""
    cluster = LocalCluster.open(arguments.data)
    alive = sorted(_alive(cluster))
    await cluster.stop()
    if arguments.json:
        print_json({"stopped": alive})
    else:
        print(f"stopped {', '.join(alive)}; the data is kept in {arguments.data}" if alive else "nothing was running")
    return OK


def _node(cluster: LocalCluster, name: str) -> Process:
    if name not in cluster.nodes:
        names = ", ".join([*cluster.nodes, *cluster.services])
        raise ProcessTrouble(f"the cluster has no node or service {name}; choose from {names}")
    return cluster.process(name)
