"""Creates and reads the directory of a local cluster.

```
DIR/cluster.json     the running processes; replaced atomically, and readable by any program
DIR/lock             locked while cluster.json is being changed
DIR/growing          locked while nodes are being added
DIR/tls/             with TLS: the CA, certificates, keys and tokens; see `cluster/certificates.py`
DIR/n1/node.toml     a node's configuration; mode 0600, because it includes the cluster's secret
DIR/n1/data/         the node's data
DIR/n1/log.txt       the node's log
```

The `node.toml` files define the cluster and are permanent. `cluster.json` only records what is running now.
"""

import asyncio
import fcntl
import json
import os
import reprlib
import secrets
import string
import time
import tomllib
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from outlast.coordinator.config import ConfigError, NodeConfig, Peer, split_address
from outlast.coordinator.reading.files import text_in
from outlast.coordinator.reading.names import valid_name

from ..certificates import Authority, CertificateKind, CertificateTrouble, Wanted, make_secret
from .ports import HOST, consecutive_ports, free_ports, further_ports
from .process import Identity, ProcessTrouble

Settings = Mapping[str, Mapping[str, float | int]]
"""Sections of a node's configuration: `{"limits": {...}, "timing": {...}}`."""

LOOPBACK: Final = (HOST, "localhost")
"""The hosts at which the nodes and services of a local cluster are reachable."""

_FORMER: Final = frozenset({"participants", "cluster"})
"""Package names that an old `cluster.json` may contain without the prefix `outlast.`."""

MOST_NODES: Final = 9
"""The maximum number of nodes in a local cluster."""

_LOCK_S: Final = 5.0
"""The timeout for the lock, which is held only while processes are spawned, not while they start up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A process in `cluster.json`. `pid` and `started` are None while the process is not running.

    module, arguments: how to restart a service. Nodes have neither, since each is started from its `node.toml`.
    """

    id: str
    url: str
    pid: int | None = None
    started: int | None = None
    module: str | None = None
    arguments: tuple[str, ...] = ()

    @property
    def identity(self) -> Identity | None:
        """The process that was running when the file was written."""
        return None if self.pid is None or self.started is None else Identity(self.pid, self.started)


@dataclass(frozen=True, slots=True, kw_only=True)
class Running:
    """The contents of `cluster.json`.

    owner: the process that the others must not outlive; None for a detached cluster.
    down: a command has stopped the cluster, so the owner can stop watching it.
    ca, token_file: the paths that clients need if the nodes use TLS and require a token.
    directory: where the file was written. Older versions did not record it.
    """

    cluster: str
    nodes: tuple[Row, ...] = ()
    services: tuple[Row, ...] = ()
    owner: Identity | None = None
    down: bool = field(default=False)
    ca: str | None = None
    token_file: str | None = None
    directory: str | None = None


def read_running(data: Path) -> Running | None:
    """Read `cluster.json`, or return None if it does not exist. Raises `ProcessTrouble` if it is invalid.

    If the directory has been moved or copied, the paths in the result point into its new location.
    """
    running = _read_running(data)
    if running is None or running.directory is None:
        return running
    origin = Path(running.directory)
    if os.path.exists(origin) and origin.samefile(data):
        return running
    return _relocated(running, origin, data.absolute())


def running_original(data: Path) -> Path | None:
    """The directory from which `data` was copied, if the processes that `data` lists are still running there."""
    copy = _read_running(data)
    if copy is None or copy.directory is None or not os.path.exists(copy.directory) or data.samefile(copy.directory):
        return None
    original = _read_running(Path(copy.directory))
    if original is None or original.cluster != copy.cluster:
        return None
    copied = {row.identity for row in (*copy.nodes, *copy.services)}
    shared = copied & {row.identity for row in (*original.nodes, *original.services)}
    return Path(copy.directory) if any(each is not None and each.alive for each in shared) else None


def _relocated(running: Running, old: Path, new: Path) -> Running:
    def moved(word: str) -> str:
        spellings = (Path(os.path.normpath(word)), Path(os.path.realpath(word))) if os.path.isabs(word) else ()
        return next((str(new / path.relative_to(old)) for path in spellings if path.is_relative_to(old)), word)

    return replace(
        running,
        services=tuple(replace(row, arguments=tuple(map(moved, row.arguments))) for row in running.services),
        ca=running.ca and moved(running.ca),
        token_file=running.token_file and moved(running.token_file),
    )


def _read_running(data: Path) -> Running | None:
    path = data / "cluster.json"
    try:
        plain = json.loads(path.read_text())
        owner, ca, token_file = plain.get("owner"), plain.get("ca"), plain.get("token_file")
        return Running(
            cluster=_text(plain["cluster"]),
            nodes=tuple(_row(row) for row in plain["nodes"]),
            services=tuple(_row(row) for row in plain.get("services", ())),
            owner=None if owner is None else Identity(_number(owner["pid"]), _number(owner["started"])),
            down=plain.get("down", False) is True,
            ca=None if ca is None else _text(ca),
            token_file=None if token_file is None else _text(token_file),
            directory=None if plain.get("directory") is None else _text(plain["directory"]),
        )
    except FileNotFoundError:
        return None
    except NotADirectoryError as error:
        raise ProcessTrouble(f"{data} is not a directory; specify another with --data") from error
    except OSError as error:
        raise ProcessTrouble(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ProcessTrouble(
            f"{path} is damaged ({type(error).__name__}: {error!s:.200}); stop any remaining processes, "
            "and remove that file; the nodes' data is not affected"
        ) from error


def _row(plain: Mapping[str, Any]) -> Row:
    row = Row(**{**plain, "arguments": tuple(plain.get("arguments", ()))})
    for text in (row.id, row.url, *row.arguments, *(() if row.module is None else (row.module,))):
        _text(text)
    for number in (row.pid, row.started):
        if number is not None:
            _number(number)
    urlsplit(row.url)
    if row.module is not None and row.module.partition(".")[0] in _FORMER:
        return replace(row, module=f"outlast.{row.module}")
    return row


def _text(value: object) -> str:
    """Raise TypeError or ValueError unless the value is a string that can be a path or a command-line argument."""
    if type(value) is not str or "\0" in value:
        raise TypeError(f"expected a string, got {reprlib.repr(value)}")
    value.encode()
    return value


def _number(value: object) -> int:
    if type(value) is not int:
        raise TypeError(f"expected a number, got {reprlib.repr(value)}")
    return value


def write_running(data: Path, running: Running) -> None:
    """Replace `cluster.json`. Raises OSError."""
    plain = asdict(running)
    plain["owner"] = None if running.owner is None else running.owner._asdict()
    for row in plain["nodes"]:
        del row["module"], row["arguments"]
    _write_whole(data / "cluster.json", json.dumps(plain, indent=1) + "\n", 0o644)


def _write_whole(path: Path, text: str, mode: int) -> None:
    """Replace a file atomically, even on a full disk. Raises an OSError that names the file."""
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        handle = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
        with os.fdopen(handle, "w") as file:
            file.write(text)
        draft.replace(path)
    except OSError as error:
        with suppress(OSError):  # report the original error
            draft.unlink(missing_ok=True)
        raise OSError(error.errno, error.strerror, str(path)) from error


@asynccontextmanager
async def locked(data: Path, name: str = "lock") -> AsyncIterator[None]:
    """Hold the directory's lock. Raises `ProcessTrouble` if another process holds it for too long.

    This is a kernel lock, which is released however its holder exits. The file itself has no meaning.
    """
    handle = os.open(data / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        deadline_s = time.monotonic() + _LOCK_S
        while True:
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError as error:
                if time.monotonic() > deadline_s:
                    raise ProcessTrouble(f"another `outlast` command is using {data}; try again") from error
                await asyncio.sleep(0.02)
        yield
    finally:
        os.close(handle)


# ------------------------------------------------------------------------------------------------ node.toml


def lay_out(
    data: Path,
    *,
    nodes: int,
    port: int | None,
    name: str | None,
    settings: Settings | None,
    tls: bool = False,
) -> tuple[NodeConfig, ...]:
    """Return every node's configuration, creating a new cluster if there is none. `tls` applies to a new cluster.

    Raises `ProcessTrouble` if the directory holds a cluster that differs from the requested one.
    """
    found = read_layout(data)
    if not found:
        return _make_layout(data, nodes=nodes, port=port, name=name, settings=settings or {}, tls=tls)
    first = found[0]
    if tls and first.tls is None:
        raise ProcessTrouble(f"{data} holds a cluster without TLS; omit --tls, or use another --data")
    if len(found) != nodes:
        raise ProcessTrouble(
            f"{data} holds a cluster of {len(found)} node{'s' * (len(found) > 1)}, not {nodes}; use another --data"
        )
    if name is not None and name != first.cluster:
        raise ProcessTrouble(f"{data} holds the cluster {first.cluster}, not {name}; use another --data")
    ports = [int(peer.api.rpartition(":")[2]) for peer in first.nodes]
    if port is not None and ports[0] != port:
        raise ProcessTrouble(
            f"{data} holds a cluster on ports {', '.join(map(str, ports))}, which cannot be changed; "
            "omit --port, or use another --data"
        )
    return found


def read_layout(data: Path) -> tuple[NodeConfig, ...]:
    """Read every node's configuration. The result is empty if there is no cluster. Raises `ProcessTrouble`."""
    files = sorted(data.glob("*/node.toml"))
    try:
        configs = {config.node: config for config in map(NodeConfig.load, files)}
    except ConfigError as error:
        raise ProcessTrouble(f"{error}; repair it, or use another --data") from error
    if not configs:
        return ()
    peers = max((config.nodes for config in configs.values()), key=len)  # `add_rows` may have been interrupted
    missing = [peer.id for peer in peers if peer.id not in configs]
    if missing and not any((file.parent / "data").exists() for file in files):
        return ()  # its creation was interrupted, and no node has ever run on it
    if missing or len(configs) != len(peers):
        expected = ", ".join(f"{peer.id}/node.toml" for peer in peers)
        raise ProcessTrouble(f"{data} has missing or extra node configuration files; expected {expected}")
    return tuple(configs[peer.id] for peer in peers)


def _make_layout(
    data: Path, *, nodes: int, port: int | None, name: str | None, settings: Settings, tls: bool
) -> tuple[NodeConfig, ...]:
    if tls:
        name = _make_certificates(data / "tls", nodes, name)
    # A gid begins with the cluster's name, and participants may outlive a cluster: two clusters need two names.
    cluster = name or _new_name()
    ports = free_ports(2 * nodes) if port is None else consecutive_ports(port, 2 * nodes)
    peers = [
        Peer(id=f"n{index + 1}", api=f"{HOST}:{ports[index]}", raft=f"{HOST}:{ports[nodes + index]}")
        for index in range(nodes)
    ]
    secret = secrets.token_urlsafe(32)
    try:
        data.mkdir(parents=True, exist_ok=True, mode=0o700)
        for peer in peers:
            path = data / peer.id / "node.toml"
            path.parent.mkdir(exist_ok=True, mode=0o700)
            _write_whole(path, _toml(cluster, peer, peers, secret, settings, tls=tls), 0o600)
    except (FileExistsError, NotADirectoryError) as error:
        raise ProcessTrouble(f"{error.filename} is not a directory; specify another with --data") from error
    except OSError as error:
        raise ProcessTrouble(f"{error.filename} cannot be written: {error.strerror}") from error
    found = read_layout(data)
    assert found, "the layout that was just written is complete"
    return found


def require_room(configs: Sequence[NodeConfig], nodes: Sequence[str]) -> None:
    """Raise `ProcessTrouble` unless `nodes` can be added to the existing nodes."""
    known = {config.node for config in configs}
    if len(known) == 1 and set(nodes) - known:
        raise ProcessTrouble(
            "a cluster of one node can grow only through a backup and a restore (`outlast help OPERATIONS`)"
        )
    if len(known.union(nodes)) > MOST_NODES:
        raise ProcessTrouble(f"a local cluster has at most {MOST_NODES} nodes; nothing was changed")
    for node in set(nodes) - known:
        # Other names could clash with services, whose directories are next to those of the nodes.
        if not (valid_name(node) and node[0] == "n" and node[1:].isdigit()):
            raise ProcessTrouble(f"{node!r} is not a valid name for a local node: use n and a number, such as n9")


def add_rows(data: Path, nodes: Sequence[str]) -> None:
    """Create a directory for each new node, and list all nodes in every `node.toml`. Raises `ProcessTrouble`.

    A node's own file is written before any other file lists the node, so an interruption leaves a readable layout.
    """
    for node in nodes:
        configs = read_layout(data)
        first, peers = configs[0], [config.me for config in configs]
        if node not in {peer.id for peer in peers}:
            used = {split_address(address, "address")[1] for peer in peers for address in (peer.api, peer.raft)}
            api, raft = further_ports(used, 2)
            peers.append(Peer(id=node, api=f"{HOST}:{api}", raft=f"{HOST}:{raft}"))
            if first.tls is not None:
                _certify(data / "tls", CertificateKind.NODE, [node])
            settings = tomllib.loads(text_in(data / first.node / "node.toml"))
            sections = {name: rows for name, rows in settings.items() if name in ("limits", "timing", "compatibility")}
            text = _toml(first.cluster, peers[-1], peers, first.secret, sections, tls=first.tls is not None)
            (data / node).mkdir(exist_ok=True, mode=0o700)
            _write_whole(data / node / "node.toml", f"generation = {first.generation}\n{text}", 0o600)
        for config in configs:
            path = data / config.node / "node.toml"
            if lacking := [peer for peer in peers if peer.id not in {row.id for row in config.nodes}]:
                _write_whole(path, text_in(path) + _rows(lacking), 0o600)


def _new_name() -> str:
    return "local-" + "".join(secrets.choice(string.ascii_lowercase) for _ in range(4))


def _make_certificates(folder: Path, nodes: int, name: str | None) -> str:
    """Create the CA, node certificates and tokens, and return the cluster's name. Raises `ProcessTrouble`."""
    try:
        # An interrupted start may have left a CA without nodes.
        there = Authority.there(folder)
        authority = Authority.open(folder) if there else Authority.make(folder, name or _new_name())
        if name not in (None, authority.cluster):
            raise ProcessTrouble(f"{folder} holds the CA of {authority.cluster}, not {name}; use another --data")
        wanted = [Wanted(kind=CertificateKind.NODE, name=f"n{index + 1}", hosts=LOOPBACK) for index in range(nodes)]
        authority.issue(wanted, renew=there)
        for file in ("token", "participant-token"):
            make_secret(folder / file)
    except CertificateTrouble as error:
        raise ProcessTrouble(str(error)) from error
    return authority.cluster


def certify_services(data: Path, names: Sequence[str]) -> None:
    """Create loopback certificates for the participants that have none yet. Raises `ProcessTrouble`."""
    _certify(data / "tls", CertificateKind.PARTICIPANT, names)


def _certify(folder: Path, kind: CertificateKind, names: Sequence[str]) -> None:
    wanted = [Wanted(kind=kind, name=name, hosts=LOOPBACK) for name in names]
    wanted = [each for each in wanted if not (folder / f"{kind.file(each.name)}.pem").exists()]
    try:
        Authority.open(folder).issue(wanted)
    except CertificateTrouble as error:
        raise ProcessTrouble(str(error)) from error


def _toml(cluster: str, node: Peer, peers: list[Peer], secret: str, settings: Settings, *, tls: bool) -> str:
    lines = [
        f'cluster = "{cluster}"',
        f'node = "{node.id}"',
        'data = "data"',
        f'secret = "{secret}"',
    ]
    if tls:
        lines += [
            'token_file = "../tls/token"',
            'participant_token_file = "../tls/participant-token"',
            "",
            "[tls]",
            'ca = "../tls/ca.pem"',
            f'certificate = "../tls/{node.id}.pem"',
            f'key = "../tls/{node.id}.key"',
            "",
            "[participants]",
            'ca = "../tls/ca.pem"',
        ]
    for section, values in settings.items():
        lines += ["", f"[{section}]", *(f"{key} = {value}" for key, value in values.items())]
    return "\n".join(lines) + "\n" + _rows(peers)


def _rows(peers: Sequence[Peer]) -> str:
    return "".join(f'\n[[nodes]]\nid = "{peer.id}"\napi = "{peer.api}"\nraft = "{peer.raft}"\n' for peer in peers)
