"""`outlast recover`: builds a new cluster from the surviving data after a majority of the disks is lost."""

import argparse
import asyncio
import time
from pathlib import Path
from shlex import quote
from typing import Any, Final

from outlast.coordinator.config import ConfigError, NodeConfig
from outlast.coordinator.ledger.backup_file import CopyHeader
from outlast.participants.cli.argument_types import a_path

from ..http_client import Caller, Unreachable
from ..local.cluster import LocalCluster, NotRunning
from ..local.process import ProcessTrouble
from ..response_checks import NODE, fits
from .backup import add_wait, await_reconciliation, read_backup, status_lines, upload_backup, warn_of_doubtful_data
from .lost_majority import (
    Remains,
    backup_name,
    choose,
    examine,
    is_mount_point,
    must_stay,
    note_generation,
    require_next_generation,
    save_backup,
    set_aside,
)
from .options import add_data, add_json, show_examples
from .terminal import FAILED, OK, UNKNOWN, complain, print_json

_PROBE_S: Final = 2.0

_MAY_BE_LOST = (
    "This node may lack the newest log entries, so the new cluster will ask the participants about missing "
    "transactions. If no participant has applied a missing commit, it may become an abort, even if a client was told "
    "that it committed. Missing transactions that have already ended may be unrecoverable, and their idempotency keys "
    "are lost. Open sagas may lose their deadlines (`outlast help BACKUP`)"
)


def recover_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast recover`."""
    command.set_defaults(run=recover)
    show_examples(
        command,
        "outlast recover --config node.toml            only show what has survived on this node",
        "outlast recover --config node.toml --force    recover from this node's data",
        "outlast recover --force                       recover a cluster that `outlast up` created",
    )
    command.add_argument(
        "--force", action="store_true", help="perform the recovery; old directories are renamed, not deleted"
    )
    command.add_argument(
        "--config",
        type=a_path,
        metavar="FILE",
        help="recover from the node with this TOML file, instead of a local cluster",
    )
    add_wait(command)
    add_data(command)
    add_json(command)


def recover(arguments: argparse.Namespace) -> int:
    """Show the surviving data or, with `--force`, build a new cluster from it."""
    if arguments.config is not None:
        return _recover_one(arguments)
    return asyncio.run(_recover_local(arguments))


def _say(arguments: argparse.Namespace, line: str) -> None:
    if not arguments.json:
        print(line, flush=True)


def _report(remains: list[Remains], chosen: Remains) -> dict[str, Any]:
    return {
        "cluster": chosen.config.cluster,
        "from": chosen.config.node,
        "nodes": {
            each.config.node: {
                "trouble": each.trouble,
                "committed": None if each.log is None else each.log.committed,
                "last": None if each.log is None else each.log.last,
                "epoch": None if each.ledger is None else each.ledger.epoch,
                "transactions": None if each.ledger is None else len(each.ledger),
                "undecided": each.undecided,
            }
            for each in remains
        },
    }


def _tell(arguments: argparse.Namespace, remains: list[Remains], chosen: Remains) -> None:
    for each in remains:
        _say(arguments, each.describe())
    source = "best node to recover from" if len(remains) > 1 else "node to recover from"
    _say(arguments, f"{source}: {chosen.config.node}. {_MAY_BE_LOST}")


def _moved(config: NodeConfig, aside: Path) -> str:
    if aside.parent == config.data:
        return f"the node's data was moved to {aside}"
    return f"{config.data} was renamed to {aside.name}"


def _check_separate_log(config: NodeConfig, advice: str) -> None:
    """Warn if the log is on a disk of its own. Raises `ProcessTrouble` if it could not be set aside."""
    log = config.data / "log"
    if is_mount_point(log) and not log.is_symlink() and must_stay(config):
        raise ProcessTrouble(
            f"{log} is a mount point, so it cannot be moved; nothing was changed. Mount that disk elsewhere, replace "
            f"{log} with a symbolic link to it, and run this command again"
        )
    if log.is_symlink() or is_mount_point(log):
        kind = f"a symbolic link to {log.resolve()}" if log.is_symlink() else "a mount point"
        complain(f"warning: {log} is {kind}, which recovery does not recreate. {advice}", OK)


def _only_said(arguments: argparse.Namespace, report: dict[str, Any]) -> int:
    if arguments.json:
        print_json(report)
    return complain("nothing was changed; use --force to build a new cluster from this data", FAILED)


# ------------------------------------------------------------------------------------------------ a local cluster


async def _recover_local(arguments: argparse.Namespace) -> int:
    try:
        cluster = LocalCluster.open(arguments.data)
    except NotRunning as error:
        raise NotRunning(
            f"there is no cluster in {arguments.data}; specify its directory with --data, or a node's TOML file with "
            "--config"
        ) from error
    if cluster.running:
        raise ProcessTrouble(
            f"cannot recover while nodes are still running: {', '.join(cluster.running)}. If half or more of the "
            "disks are lost, stop these nodes with `outlast kill`. Otherwise, use `outlast members rejoin` instead"
        )
    configs = cluster.configs
    remains = [examine(config) for config in configs]
    chosen = choose(remains, len(configs))
    _tell(arguments, remains, chosen)
    report = _report(remains, chosen)
    for config in configs:
        _check_separate_log(config, "The new log will be an ordinary directory at that path")
    if not arguments.force:
        return _only_said(arguments, report)
    now_ms = time.time_ns() // 1_000_000
    file = backup_name(arguments.data, now_ms)
    save_backup(chosen, file, now_ms=now_ms)
    header, size = read_backup(file)
    _say(arguments, f"saved to {file}: {header.transactions} transactions, {header.undecided} undecided")
    generation = max(config.generation for config in configs) + 1
    for config in configs:
        note_generation(arguments.data / config.node / "node.toml", generation)
    for config in configs:
        aside = set_aside(config, in_place=must_stay(config))
        if aside is not None:
            _say(arguments, f"{config.node}: {_moved(config, aside)}")
    leader = await cluster.start_rest()
    _say(arguments, f"generation {generation} of {cluster.name} is running; {leader.node} leads")
    report |= {"copy": str(file), "generation": generation}
    return await _restore(arguments, cluster, file, header, size, report)


async def _restore(
    arguments: argparse.Namespace,
    cluster: LocalCluster,
    file: Path,
    header: CopyHeader,
    size: int,
    report: dict[str, Any],
) -> int:
    restore = f"outlast restore {quote(str(file))} --data {quote(str(arguments.data))}"
    again = f"the cluster is running but empty; finish with `{restore}`"
    async with cluster.caller() as caller:
        try:
            answer = await upload_backup(caller, file, size)
        except Unreachable as error:
            return complain(f"the backup may not have been restored ({error}); {again}", UNKNOWN)
        if answer.status != 200:
            return complain(f"{answer.trouble}; {again}", FAILED)
        _say(arguments, f"restored {header.transactions} transactions; reconciling with the participants ...")
        found = await await_reconciliation(caller, arguments.wait)
    warn_of_doubtful_data(found)
    if arguments.json:
        print_json({**report, "reconciliation": found})
    for line in status_lines(found):
        _say(arguments, line)
    if found["open"]:
        names = ", ".join(found["waiting_for"]) or "its participants"
        return complain(
            f"the cluster is running, but the reconciliation is still waiting for {names}. It continues in the "
            f"background; check it with `outlast restore --status --data {quote(str(arguments.data))}`",
            UNKNOWN,
        )
    return OK


# ------------------------------------------------------------------------------------------------ one node


def _recover_one(arguments: argparse.Namespace) -> int:
    """Recover from the node of one TOML file, on its machine, and print the steps for the other machines."""
    config = NodeConfig.load_own(arguments.config)
    remains = examine(config)
    chosen = choose([remains], len(config.nodes))
    _tell(arguments, [remains], chosen)
    intact = asyncio.run(_intact_majority(remains))
    report = _report([remains], chosen)
    if intact:
        complain(
            f"warning: the cluster needs no recovery, because a majority ({', '.join(intact)}) still has its data. "
            "Start any stopped nodes, and rejoin any node that has lost its disk (`outlast help OPERATIONS`)",
            OK,
        )
    _check_separate_log(
        config, "To keep the new log on that disk, link or mount an empty directory there before the node starts"
    )
    if not arguments.force:
        return _only_said(arguments, report)
    now_ms = time.time_ns() // 1_000_000
    in_place, data = must_stay(config), config.data.absolute()
    # The parent of a mount point or of the node's own directory is often not writable.
    file = backup_name(data if in_place and not data.is_symlink() else data.parent, now_ms)
    save_backup(chosen, file, now_ms=now_ms)
    header, _size = read_backup(file)
    aside = set_aside(config, in_place=in_place)
    if aside is not None and len(config.nodes) == 1:
        require_next_generation(config, aside)
    generation = config.generation + 1
    nodes = ", ".join(peer.id for peer in config.nodes)
    clear = "move `log` and any `generation` file out of" if in_place else "rename"
    empty = "without its old data" if in_place else "with an empty data directory"
    other_machines = [
        (
            "If a machine is permanently gone, put the address of its replacement in its [[nodes]] entry, or remove "
            "the entry. Every listed node becomes a voter. Keep at least three: a single node cannot add others later"
        ),
        f"On every other machine, stop the node and {clear} its data directory, if it has one; delete nothing",
        f"Start every node {empty}; the new cluster forms once all of them are running",
    ]
    steps = [
        "Stop the applications that use `enlist`, and stop other clients from retrying their earlier requests",
        f"In the TOML files of all nodes ({nodes}), and in any master copy, set: generation = {generation}",
        *(other_machines if len(config.nodes) > 1 else ["Start the node"]),
        "Back up the database of any participant that was written without Outlast's library (`outlast help BACKUP`)",
        "Register every participant with the new cluster, for example by restarting those that use --register",
        f"outlast restore {quote(str(file))} --url {config.me.url}{_credential_options(config)}",
    ]
    if arguments.json:
        print_json({**report, "copy": str(file), "generation": generation, "aside": str(aside), "steps": steps})
        return OK
    print(f"saved to {file}: {header.transactions} transactions, {header.undecided} undecided")
    if aside is not None:
        print(_moved(config, aside))
    print("Remaining steps:")
    for number, step in enumerate(steps, start=1):
        print(f"  {number}. {step}")
    print("Run `outlast restore` as this user, because only this user can read the backup.")
    if intact and aside is not None:
        undo = "move the contents of" if in_place else "rename"
        complain(f"to cancel this recovery, skip the steps, {undo} {aside} back, and start the node", OK)
    return OK


def _credential_options(config: NodeConfig) -> str:
    """The options with which a command on this machine can connect to the node."""
    options = {"--ca": None if config.tls is None else config.tls.trusted, "--token-file": config.token_file}
    return "".join(f" {name} {quote(str(path.absolute()))}" for name, path in options.items() if path is not None)


async def _intact_majority(remains: Remains) -> list[str]:
    """The voters that are known to have their data, if they are a majority. Otherwise an empty list."""
    config, log = remains.config, remains.log

    async def has_data(caller: Caller, url: str) -> bool:
        try:
            answer = await caller.once("GET", f"{url}/v1/cluster", within_s=_PROBE_S)
        except Unreachable:
            return False  # the usual case in a recovery
        return fits(answer.body, NODE) and answer.body["role"] in ("leader", "follower")

    others = [peer for peer in config.nodes if peer.id != config.node]
    try:
        caller = Caller(token=config.token, ca=None if config.tls is None else config.tls.trusted)
    except ConfigError as error:
        complain(f"warning: cannot check whether the other nodes still have their data: {error}", OK)
        return []
    async with caller:
        answers = await asyncio.gather(*(has_data(caller, peer.url) for peer in others))
    intact = [peer.id for peer, answer in zip(others, answers, strict=True) if answer]
    if log is not None and log.voter and not log.damaged:
        intact.append(config.node)
    voters = log.members if log is not None and log.members else frozenset(peer.id for peer in config.nodes)
    intact = sorted(voters.intersection(intact))
    return intact if others and len(intact) > len(voters) // 2 else []
