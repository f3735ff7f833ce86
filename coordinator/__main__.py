"""The entry point of a node: `python -m outlast.coordinator --config FILE`.

This is the only module that chooses concrete implementations of the log, the transport and the clock.
"""

import argparse
import asyncio
import gc
import logging
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import uvloop

from outlast.cluster.replication.clock import Clock, SystemClock
from outlast.cluster.replication.log import CannotStart, OnFatal, ReplicatedLog
from outlast.cluster.replication.network.own_address import known
from outlast.cluster.replication.network.transport import SocketTransport
from outlast.cluster.replication.raft.raft_journal import file_journal
from outlast.cluster.replication.raft.raft_log import RaftLog
from outlast.cluster.replication.settings import RaftSettings, TransportSettings
from outlast.cluster.replication.solo import SoloLog
from outlast.cluster.replication.storage.disk import NO_ROOM, create_folder

from .config import ConfigError, NodeConfig, split_address
from .credentials import Credentials, exposure_warning
from .descriptors import make_room
from .http.audit import AUDIT_LOGGER
from .http.routes.kill_on_request import Trial
from .ledger.cluster_name import check_cluster_name
from .levels import SINGLE_NODE_SNAPSHOTS
from .node import Node
from .pending_restart import config_edits, needs_restart
from .reading.files import path_of
from .restore.generation import claim, identity
from .serving.long_lived import freeze_imported_modules
from .telemetry.log_filter import report_errors
from .telemetry.logs import in_log_format, set_up_log
from .telemetry.tracing import set_up_tracing
from .tls import Tls, identifier

_log = logging.getLogger("outlast.coordinator")

_GC_THRESHOLD: Final = 20_000
"""The garbage collector's first threshold. A few transactions in flight reach the default of 700 new objects, and
hardly any of those objects are in reference cycles.
"""

_COMMAND_BYTES_MAX: Final = 32 << 20
"""The upper bound on `max_command_bytes` in a multi-node cluster. The journal buffers only a few commands of this size,
and stops the node if it is given more.
"""

_MESSAGE_BYTES_MAX: Final = RaftSettings(max_command_bytes=2 * _COMMAND_BYTES_MAX).message_bytes_max
"""The largest message that a node accepts from a peer. It does not depend on the node's limits, because the log may
hold commands that were written under higher limits, and other nodes may have higher limits now.
"""


def run(config: NodeConfig, *, rejoin: bool = False, clock: Clock | None = None, trial: Trial | None = None) -> int:
    """Run the node until SIGTERM or SIGINT. Return 0 after a graceful stop, or 1 after a fatal error.

    rejoin: the node has lost its disk, and rejoins the cluster empty.
    clock: defaults to the system clock.
    trial: the local cluster of `outlast up`, if the node belongs to one.

    Raises `ConfigError` if a certificate, a key, a token or the callers file is unusable. SIGHUP reloads all of these.
    """
    set_up_log({"node": config.node}, force=True, cluster=config.cluster, names=[peer.id for peer in config.nodes])
    if config.callers_file is not None:
        logging.getLogger(AUDIT_LOGGER).setLevel(logging.INFO)  # whatever OUTLAST_LOG_LEVEL says
    if (warning := exposure_warning(config)) is not None:
        _log.warning("%s", warning)
    set_up_tracing({"service.name": "outlast", "service.instance.id": config.node})
    gc.set_threshold(_GC_THRESHOLD)
    freeze_imported_modules()
    limits = replace(config.limits, max_connections=make_room(config.limits.max_connections))
    config = replace(config, limits=limits)
    return uvloop.run(_serve(config, Tls.load(config), clock or SystemClock(), rejoin=rejoin, trial=trial))


async def _serve(config: NodeConfig, tls: Tls, clock: Clock, *, rejoin: bool, trial: Trial | None) -> int:
    credentials = Credentials(config)
    over = asyncio.Event()
    fatal: list[BaseException] = []

    def stop(error: BaseException | None = None) -> None:
        if error is not None:
            fatal.append(error)
        over.set()

    loop = asyncio.get_running_loop()
    report_errors(loop)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop)
    loop.add_signal_handler(signal.SIGHUP, _reload, tls, credentials)
    if rejoin and len(config.nodes) == 1:
        _log.critical("node %s cannot start: --rejoin requires other nodes, but this cluster has only one", config.node)
        return 1
    try:
        create_folder(config.data, mode=0o700)
    except OSError as error:
        _log.critical(
            "node %s cannot start: directory %s cannot be created: %s", config.node, config.data, error.strerror
        )
        return 1
    log = make_log(config, stop, tls, rejoin=rejoin, may_compact=lambda: not node.ledger.is_misnamed)
    node: Node = Node(config, log, clock, tls=tls, credentials=credentials, trial=trial)
    try:
        claim(config)
        for address in (config.me.api, config.me.raft):
            await known(config.bound_to(address)[0], over)
        if not over.is_set():
            await node.start()
    except (OSError, CannotStart) as error:
        await node.abandon()
        _log.critical("node %s cannot start: %s", config.node, _explained(error, config))
        return 1
    await over.wait()
    if fatal:
        # This node's memory cannot be trusted any more; the other nodes take over from what is on disk.
        _log.critical("node %s is exiting: %s", config.node, _explained(fatal[0], config))
        await node.disconnect()
        return 1
    _log.info("node %s is stopping", config.node)
    await node.stop()
    return 0


def _explained(error: BaseException, config: NodeConfig) -> str:
    """The error's message, with the data directory and the remedy if the disk is full. A failed write names no file."""
    if isinstance(error, OSError) and error.errno in NO_ROOM:
        return f"{error}; free some space on the disk that holds {config.data}, and then start the node again"
    return str(error)


def _reload(tls: Tls, credentials: Credentials) -> None:
    """Reload certificates, and tokens and callers. An invalid file of one kind does not hold up the other kind."""
    has_certificates = tls.config.tls is not None or tls.participants is not None
    if has_certificates:
        credentials.certificates_rejected = not _reload_certificates(tls)
    if credentials.has_files:
        _reload_credentials(credentials)
    elif not has_certificates:
        _log.info("SIGHUP was ignored: there are no certificates to reload, and no files with tokens or callers")
    for setting in needs_restart(tls.config, tls):
        what = "a new secret" if setting == "secret_file" else "the removal of a CA"
        _log.warning("%s has changed, but %s takes effect only when the node restarts", setting, what)
    edits = config_edits(tls.config)
    if edits.error is not None:
        _log.error("the configuration file was edited, and this node would now fail to restart: %s", edits.error)
    elif edits.settings:
        _log.warning(
            "SIGHUP does not reload the configuration file; restart the node to apply the changes to %s",
            ", ".join(edits.settings),
        )


def _reload_credentials(credentials: Credentials) -> None:
    try:
        credentials.reload()
    except ConfigError as error:
        _log.error("reload failed, keeping the current tokens and callers: %s", error)
    else:
        callers = credentials.callers
        what = "tokens" if callers is None else f"tokens and {len(callers.by_name)} callers (digest {callers.digest})"
        logging.getLogger(AUDIT_LOGGER).info("%s were reloaded", what)


def _reload_certificates(tls: Tls) -> bool:
    try:
        tls.reload()
    except ConfigError as error:
        _log.error("reload failed, keeping the current certificates: %s", error)  # the error names the file
        return False
    _log.info("certificates and keys were reloaded")
    return True


def make_log(
    config: NodeConfig, on_fatal: OnFatal, tls: Tls, *, rejoin: bool, may_compact: Callable[[], bool] = lambda: True
) -> ReplicatedLog:
    """Create the log: a Raft log for several nodes, or a durable, unreplicated log for a single node.

    A single node takes snapshots only while `may_compact` returns true.

    Raises `ConfigError` for settings that several nodes cannot work with.
    """
    folder = config.data / "log"
    check_log = partial(check_cluster_name, config.cluster)
    if len(config.nodes) == 1:
        compacts = config.compatibility.announced >= SINGLE_NODE_SNAPSHOTS
        return SoloLog(
            folder,
            config.node,
            max_command_bytes=2 * config.limits.max_command_bytes,
            on_fatal=on_fatal,
            understands=config.compatibility.announced,
            compaction=RaftSettings(snapshot_log_bytes=config.limits.compact_log_bytes) if compacts else None,
            may_compact=may_compact,
            check_log=check_log,
        )
    settings = _raft_settings(config)
    transport = SocketTransport(
        node=config.node,
        addresses={peer.id: split_address(peer.raft, "raft") for peer in config.nodes}
        | {config.node: config.bound_to(config.me.raft)},
        cluster=identity(config),
        secret=config.secret.encode(),
        settings=TransportSettings(frame_bytes_max=_MESSAGE_BYTES_MAX),
        ssl_server=tls.raft_server,
        ssl_client=tls.raft_client,
        identify=None if tls.raft_server is None else identifier(config.cluster),
    )
    return RaftLog(
        node=config.node,
        peers=[peer.id for peer in config.nodes if peer.id != config.node],
        transport=transport,
        journal=file_journal(folder),
        settings=settings,
        on_fatal=on_fatal,
        understands=config.compatibility.announced,
        rejoin=rejoin,
        check_log=check_log,
    )


def _raft_settings(config: NodeConfig) -> RaftSettings:
    """Derive the Raft settings. Raises `ConfigError` for values that only work with a single node."""
    usual = RaftSettings()
    slower = config.timing.election_s / usual.election_min_s
    least_s = max(usual.leader_fallback_s, config.timing.election_s + 0.5)
    if config.timing.proposal_timeout_s <= least_s:
        raise ConfigError(
            f"timing.proposal_timeout_s must be above {least_s:g}: "
            "a leader can take that long to notice that it was deposed"
        )
    if config.limits.max_command_bytes > _COMMAND_BYTES_MAX:
        raise ConfigError(
            f"limits.max_command_bytes must be at most {_COMMAND_BYTES_MAX}: nodes send a command as one message"
        )
    return RaftSettings(
        election_min_s=config.timing.election_s,
        election_spread_s=usual.election_spread_s * slower,
        election_step_s=usual.election_step_s * slower,
        leader_fallback_s=least_s,
        proposal_timeout_s=config.timing.proposal_timeout_s,
        # A command is filled up to about max_command_bytes, and a single entry may reach that size.
        max_command_bytes=2 * config.limits.max_command_bytes,
        snapshot_log_bytes=config.limits.compact_log_bytes,
    )


def main(arguments: list[str] | None = None) -> int:
    """Run the command line of `python -m outlast.coordinator`."""
    parser = argparse.ArgumentParser(
        prog="python -m outlast.coordinator", description="Run one node of an Outlast cluster."
    )
    parser.add_argument("--config", type=path_of, required=True, help="the node's TOML file")
    parser.add_argument("--rejoin", action="store_true", help="rejoin the cluster with no data, after losing the disk")
    parsed = parser.parse_args(arguments)
    set_up_log({})  # for errors in the configuration
    try:
        return run(NodeConfig.load_own(parsed.config), rejoin=parsed.rejoin)
    except ConfigError as error:
        print(in_log_format(f"outlast: {error}", logging.ERROR), file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
