"""Runs a cluster of real processes on this machine: starts, stops, kills and pauses its nodes.

    async with LocalCluster(folder) as cluster:     # three processes; one is the leader
        killed = await cluster.kill_leader()        # kill -9
        await cluster.wait_for_leader(besides=killed)
        await cluster.start_node(killed)            # restart it with its data
                                                    # leaving the block stops every process

The directory is shared: an `outlast` command in another shell may kill or start a node while a program uses the
cluster. Each method therefore reads `cluster.json` first, and changes it only under the directory's lock (`layout.py`).

Leaving the context calls `stop`, which stops all processes. If this process dies first, its nodes and services notice
and exit, unless the cluster is `detached`.

The file is long because it is one public class, whose methods all keep `cluster.json` up to date.
"""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote
from types import TracebackType
from typing import Any, Final

from outlast.coordinator.config import NodeConfig, split_address

from ..http_client import Caller
from ..replication.voters.status_file import counts
from .layout import (
    Row,
    Running,
    Settings,
    lay_out,
    locked,
    read_layout,
    read_running,
    running_original,
    write_running,
)
from .leaders import STATUS_S, Leader, find_leader, status
from .ports import consecutive_ports, require_free
from .process import (
    TERM_GRACE_S,
    Identity,
    Process,
    ProcessTrouble,
    Program,
    TooLate,
    arguments,
    stop_all,
)
from .service import Service, register
from .starting import joined, listening, require_accepted, require_alive

__all__ = [
    "AlreadyRunning",
    "Leader",
    "LocalCluster",
    "NotRunning",
    "ProcessTrouble",
    "Service",
    "register",
]

LEADER_S: Final = 30.0
"""How long to wait for a leader. An election takes about a second."""

_LOOK_S: Final = 0.02


class AlreadyRunning(ProcessTrouble):
    """The cluster is already running. Nothing was changed."""


class NotRunning(ProcessTrouble):
    """There is no such cluster, or it is not running."""


def _require_own_processes(data: Path) -> None:
    """Keep a command in a copied directory from stopping the processes of the original."""
    if (original := running_original(data)) is not None:
        raise AlreadyRunning(
            f"{data} is a copy of {original}, whose cluster is still running on the same ports. Stop that cluster with "
            f"`outlast down --data {quote(str(original))}`, or delete the copy to create a separate cluster"
        )


class LocalCluster:
    """A local cluster: the nodes in one directory, and the services that were started with them.

    data: the directory. An existing cluster in it is reused with its data; otherwise a new one is created.
    nodes: the number of nodes, which must be odd. A single node has a durable log but no replication.
    port: the first API port; the replication ports follow the API ports. None picks free ports.
    name: the cluster's name. None generates one.
    settings: sections of `node.toml`, such as `{"timing": {"backoff_max_s": 0.5}}`. Used only for a new cluster.
    tls: whether a new cluster gets certificates and tokens; see `layout.py`.
    detached: whether the processes keep running after this process exits.
    """

    def __init__(
        self,
        data: Path | str,
        *,
        nodes: int = 3,
        port: int | None = None,
        name: str | None = None,
        settings: Settings | None = None,
        tls: bool = False,
        detached: bool = False,
    ) -> None:
        self.data = Path(data).absolute()
        self.services: dict[str, Service] = {}
        self._wanted = nodes
        self._port = port
        self._name = name
        self._settings = settings
        self._tls = tls
        self._owner = None if detached else Identity.mine()
        self._configs: dict[str, NodeConfig] = {}
        self._nodes: dict[str, Process] = {}
        self._left = False

    @classmethod
    def open(cls, data: Path | str) -> LocalCluster:
        """Open the cluster in `data`, running or not. Processes started through it exit with its `outlast up`.

        Raises `NotRunning` if there is no cluster, and `ProcessTrouble` if the directory is damaged.
        """
        folder = Path(data).absolute()
        running, configs = read_running(folder), read_layout(folder)
        if running is None or not configs:
            raise NotRunning(
                f"there is no cluster in {data}; specify its directory with --data, or start one with "
                f"`outlast up --data {quote(str(data))}`"
            )
        _require_own_processes(folder)
        cluster = cls(folder, nodes=len(configs), detached=True)
        owner = running.owner
        cluster._owner = owner if owner is not None and owner.alive else None
        cluster._take(configs)
        cluster.refresh()
        return cluster

    # -------------------------------------------------------------------------------------------- properties

    @property
    def name(self) -> str:
        """The cluster's name, with which every gid begins."""
        return next(iter(self._laid_out().values())).cluster

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes' ids: n1, n2, ..."""
        return tuple(self._laid_out())

    @property
    def configs(self) -> tuple[NodeConfig, ...]:
        """The configuration of every node, in the order of `nodes`."""
        return tuple(self._laid_out().values())

    @property
    def urls(self) -> tuple[str, ...]:
        """Every node's URL, running or not, in the order of `nodes`."""
        return tuple(config.me.url for config in self._laid_out().values())

    @property
    def token(self) -> str | None:
        """The token that the nodes require."""
        return next(iter(self._laid_out().values())).token

    @property
    def token_file(self) -> Path | None:
        """The file that holds the token, unless the configuration contains the token itself."""
        return next(iter(self._laid_out().values())).token_file

    @property
    def ca(self) -> Path | None:
        """The nodes' CA file, or None if they use plain HTTP or certificates from a public CA."""
        tls = next(iter(self._laid_out().values())).tls
        return None if tls is None else tls.trusted

    def caller(self) -> Caller:
        """An HTTP client for the nodes, with the token and the CA that they need."""
        return Caller(self.urls, token=self.token, ca=self.ca)

    @property
    def running(self) -> tuple[str, ...]:
        """Ids of the nodes whose process exists, paused or not."""
        return tuple(node for node in self.nodes if self.process(node).alive)

    def url(self, node: str) -> str:
        """The URL of `node`. Raises `KeyError`."""
        return self._laid_out()[node].me.url

    def process(self, node: str) -> Process:
        """The process of `node`, with its pid and its log. Raises `KeyError`."""
        self._laid_out()
        return self._nodes[node]

    def _laid_out(self) -> dict[str, NodeConfig]:
        if not self._configs:
            self.lay_out()
        return self._configs

    def lay_out(self) -> None:
        """Prepare the directory, so that IDs and URLs are known before anything runs. Raises `ProcessTrouble`."""
        configs = lay_out(
            self.data, nodes=self._wanted, port=self._port, name=self._name, settings=self._settings, tls=self._tls
        )
        self._take(configs)

    def _take(self, configs: Sequence[NodeConfig]) -> None:
        self._configs = {config.node: config for config in configs}
        for node in (node for node in self._configs if node not in self._nodes):
            folder = self.data / node
            program = Program(
                module="outlast.cluster.cli",
                arguments=arguments("node", "--config", folder / "node.toml"),
                log=folder / "log.txt",
            )
            self._nodes[node] = Process(node, program, owner=self._owner)

    def refresh(self) -> Running | None:
        """Pick up the processes that other commands have started or stopped. Returns `cluster.json`, or None.

        If another owner has restarted the cluster, its processes are not adopted.
        """
        running = read_running(self.data)
        if running is not None and self._is_ours(running):
            self._adopt(running)
        return running

    def _is_ours(self, running: Running) -> bool:
        return self._owner == (running.owner if running.owner is not None and running.owner.alive else None)

    def read_nodes(self) -> None:
        """Reload the nodes' configuration files after nodes were added. Raises `ProcessTrouble`."""
        self._take(read_layout(self.data) or self.configs)

    def _adopt(self, running: Running) -> None:
        if self._nodes and any(row.id not in self._nodes for row in running.nodes):
            self.read_nodes()
        for row in running.nodes:
            if row.id in self._nodes:
                self._nodes[row.id].adopt(row.identity)
        for row in running.services:
            if row.id not in self.services and row.module is not None:
                self.services[row.id] = Service(
                    row.id,
                    module=row.module,
                    arguments=row.arguments,
                    url=row.url,
                    folder=self.data / row.id,
                    ca=self.ca,
                    owner=self._owner,
                    detached=self._owner is None,
                )
            if row.id in self.services:
                self.services[row.id].adopt(row.identity)

    def _save(self, *, down: bool = False) -> None:
        def row(name: str, url: str, process: Process) -> Row:
            identity = process.identity
            if identity is None:
                return Row(id=name, url=url)
            return Row(id=name, url=url, pid=identity.pid, started=identity.started)

        token_file = self.token_file
        write_running(
            self.data,
            Running(
                cluster=self.name,
                nodes=tuple(row(node, self.url(node), process) for node, process in self._nodes.items()),
                services=tuple(
                    replace(
                        row(name, service.url, service),
                        module=service.program.module,
                        arguments=service.program.arguments,
                    )
                    for name, service in self.services.items()
                ),
                owner=self._owner,
                down=down,
                ca=None if self.ca is None else str(self.ca.resolve()),
                token_file=None if token_file is None else str(token_file.resolve()),
                directory=str(self.data.resolve()),
            ),
        )

    # -------------------------------------------------------------------------------------------- up and down

    async def __aenter__(self) -> LocalCluster:
        try:
            await self.start()
        except AlreadyRunning:
            raise
        except BaseException:
            # Even after a cancellation, leave no process running.
            await self.stop()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._left:
            await self.stop()

    def leave(self) -> None:
        """Leave the processes running when the context ends. This works only if they are `detached`."""
        self._left = True

    async def start(self, *, within_s: float = LEADER_S) -> Leader:
        """Start every node, and wait until there is a leader.

        Raises `AlreadyRunning`, or `ProcessTrouble` if a port is in use, a node exits, or no leader is elected in time.
        Processes that were already started keep running: call `stop`, or use the context manager.
        """
        try:
            self.data.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise ProcessTrouble(f"{self.data} cannot be created: {error.strerror}; use another --data") from error
        async with locked(self.data):
            if self._port is not None and not read_layout(self.data):
                # The ports cannot be changed once the directory records them.
                for port in consecutive_ports(self._port, 2 * self._wanted):
                    offset = port - self._port
                    use = "API" if offset < self._wanted else "replication"
                    require_free(port, f"n{offset % self._wanted + 1}'s {use}")
            self._laid_out()
            await self._require_down()
            for node in self._configs:
                self._require_ports(node)
            try:
                for process in self._nodes.values():
                    process.spawn()
            finally:
                self._save()
        return await self._all_there(within_s)

    async def start_rest(self, *, within_s: float = LEADER_S) -> Leader:
        """Start every node that is not running, and wait until there is a leader. Running services are unaffected.

        Raises `ProcessTrouble`.
        """
        async with locked(self.data):
            self.refresh()
            try:
                for node, process in self._nodes.items():
                    if not process.alive:
                        self._require_ports(node)
                        process.spawn()
            finally:
                self._save()
        return await self._all_there(within_s)

    async def _all_there(self, within_s: float) -> Leader:
        """Return the leader once all nodes have joined.

        A majority is enough to form a cluster, but none of that majority may fail before the other nodes have joined.
        """
        await self._ready(*self._nodes)
        leader = await self.wait_for_leader(within_s=within_s, of_all=True)
        async with self.caller() as caller:
            await joined({self.process(node): self.url(node) for node in self.nodes if self._is_empty(node)}, caller)
        return leader

    def _require_ports(self, node: str) -> None:
        """Raise `ProcessTrouble` if another program uses a port of this node."""
        me = self._configs[node].me
        for address, what in ((me.api, "API"), (me.raft, "replication")):
            require_free(split_address(address, what)[1], f"{node}'s {what}")

    async def _require_down(self) -> None:
        running = read_running(self.data)
        if running is None:
            return
        _require_own_processes(self.data)
        alive = [row for row in running.nodes if row.identity is not None and row.identity.alive]
        owner = running.owner
        kept = owner is not None and owner.alive and owner != Identity.mine() and not running.down
        orphaned = owner is not None and not owner.alive
        if kept or (alive and not orphaned):
            where = f"--data {quote(str(self.data))}"
            raise AlreadyRunning(
                f"the cluster in {self.data} is already running "
                f"({', '.join(f'{row.id} pid {row.pid}' for row in alive) or 'no node at the moment'}); "
                f"check it with `outlast status {where}`, or stop it with `outlast down {where}`"
            )
        self._adopt(running)
        # Their owner was killed, and they are about to exit. Stop them now, so that no data is opened twice.
        await stop_all([*self._nodes.values(), *self.services.values()])

    async def stop(self, *, grace_s: float = TERM_GRACE_S) -> None:
        """Stop all nodes and services, including those that other processes started. Their data is kept.

        A cluster that another owner has restarted in the meantime is left alone.
        """
        try:
            self.refresh()
        finally:
            # Stop the known processes even if cluster.json is damaged. Stop the services last, because a stopping node
            # needs them to finish the transactions that clients are waiting for.
            await stop_all(list(self._nodes.values()), grace_s=grace_s)
            await stop_all(list(self.services.values()), grace_s=grace_s)
        if (self.data / "cluster.json").exists():
            await self._note(down=True)

    # -------------------------------------------------------------------------------------------- one node

    async def start_node(self, node: str, *, rejoin: bool = False, accepted: bool = True) -> None:
        """Start a stopped node with its data, and wait until its API listens, even if there is no majority.

        rejoin: the node has lost its data, and rejoins empty.
        accepted: if the node starts empty, also wait to learn whether the other running nodes accept it. Without
        `rejoin`, an empty node that the others already know keeps running, but waits to be rejoined.

        Raises `KeyError`, or `ProcessTrouble` if the node is already running, a port is in use, or the node exits or
        waits to be rejoined.
        """
        process = self.process(node)
        is_empty = self._is_empty(node)
        if rejoin and is_empty and (await self.status(node) or {}).get("trouble"):
            await self.stop_node(node)  # it is waiting to be restarted with --rejoin
        async with locked(self.data):
            self.refresh()
            if not process.alive:
                self._require_ports(node)
            process.spawn(*(["--rejoin"] if rejoin else []))
            self._save()
        await self._ready(node)
        if accepted and (rejoin or is_empty):
            async with self.caller() as caller:
                await require_accepted(process, self.url(node), caller, rejoin=rejoin)

    def _is_empty(self, node: str) -> bool:
        return len(self.nodes) > 1 and not counts(self._configs[node].data / "log")

    async def _ready(self, *nodes: str) -> None:
        await listening({self.process(node): f"{self.url(node)}/healthz" for node in nodes}, ca=self.ca)

    async def stop_node(self, node: str, *, grace_s: float = TERM_GRACE_S) -> bool:
        """Send SIGTERM, and then SIGKILL if needed. Returns whether the node exited in time. Raises `KeyError`."""
        process = self.process(node)
        self.refresh()
        in_time = await process.stop(grace_s=grace_s)
        await self._note()
        return in_time

    async def kill(self, node: str) -> bool:
        """Send SIGKILL immediately. Returns whether the node was running. Raises `KeyError`."""
        process = self.process(node)
        self.refresh()
        ran = await process.kill()
        await self._note()
        return ran

    async def kill_leader(self, *, within_s: float = LEADER_S) -> str:
        """Send SIGKILL to the leader, and return its ID. Raises `ProcessTrouble` if there is no leader."""
        leader = await self.wait_for_leader(within_s=within_s)
        await self.kill(leader.node)
        return leader.node

    def pause(self, node: str) -> bool:
        """Send SIGSTOP. Returns False if the node is not running. Raises `KeyError`."""
        process = self.process(node)
        self.refresh()
        return process.pause()

    def resume(self, node: str) -> bool:
        """Send SIGCONT. Returns False if the node is not running. Raises `KeyError`."""
        process = self.process(node)
        self.refresh()
        return process.resume()

    async def _note(self, *, down: bool = False) -> None:
        async with locked(self.data):
            running = self.refresh()
            if running is None or self._is_ours(running):
                # Another process may have stopped the cluster in the meantime. Keep that flag, so that the owner
                # notices.
                self._save(down=down or (running is not None and running.down))

    async def note_deaths(self) -> Running | None:
        """Update `cluster.json` if a process has exited on its own, and return the contents that were read."""
        running = self.refresh()
        if running is not None:
            rows = {row.id: row.pid for row in (*running.nodes, *running.services)}
            processes = [*self._nodes.values(), *self.services.values()]
            if (
                self._is_ours(running)
                and not running.down
                and any(rows.get(process.name) != process.pid for process in processes)
            ):
                await self._note()
        return running

    # -------------------------------------------------------------------------------------------- services

    async def start_service(self, service: Service | str) -> None:
        """Start a service that is stopped together with the nodes, and wait until it listens.

        A string names one of `services`. Raises `KeyError` for an unknown name, or `ProcessTrouble`.
        """
        async with locked(self.data):
            self.refresh()
            if isinstance(service, str):
                service = self.services[service]
            self.services[service.name] = service
            service.spawn()
            self._save()
        await service.ready()

    async def kill_service(self, name: str) -> bool:
        """Send SIGKILL to a service. Returns whether it was running. Raises `KeyError`."""
        self.refresh()
        ran = await self.services[name].kill()
        await self._note()
        return ran

    # -------------------------------------------------------------------------------------------- leadership

    async def status(self, node: str, *, within_s: float = STATUS_S) -> dict[str, Any] | None:
        """The response of `node` to `GET /v1/cluster`, or None if it does not respond. Raises `KeyError`."""
        async with self.caller() as caller:
            return await status(caller, self.url(node), within_s=within_s)

    async def leader(self, *, besides: str | None = None) -> Leader | None:
        """The running node that claims to be the leader, or None. If several do, the newest epoch wins."""
        async with self.caller() as caller:
            return await find_leader(caller, self._awake(besides))

    def _awake(self, besides: str | None) -> dict[str, str]:
        """The URLs of all running nodes that are not paused, except `besides`."""
        return {node: self.url(node) for node in self.running if node != besides and not self.process(node).paused}

    async def wait_for_leader(
        self, *, within_s: float = LEADER_S, besides: str | None = None, newer_than: int = -1, of_all: bool = False
    ) -> Leader:
        """Wait for a leader and return it. Raises `ProcessTrouble` if there is none in time.

        besides: a node to ignore, such as a paused leader that does not know that it was deposed.
        newer_than: ignore the leaders of this epoch and older ones.
        of_all: all nodes were started, so also raise if one of them exits while waiting.
        """
        deadline_s = time.monotonic() + within_s
        self.refresh()
        async with self.caller() as caller:
            while True:
                if of_all:
                    for process in self._nodes.values():
                        require_alive(process)
                found = await find_leader(caller, self._awake(besides))
                if found is not None and found.epoch > newer_than:
                    return found
                if time.monotonic() > deadline_s:
                    up = ", ".join(self.running) or "none"
                    raise TooLate(
                        f"no leader within {within_s:g} s (running: {up}); a majority of {len(self.nodes)} must be "
                        f"running: see {self.data}/n*/log.txt"
                    )
                await asyncio.sleep(_LOOK_S)
