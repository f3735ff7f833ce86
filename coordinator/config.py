"""Defines and checks the settings of one node. They are frozen, and every limit has a name.

A node reads them from a TOML file (`outlast node --config FILE`); `docs/CONFIGURATION.md` shows one. A wrong file is
refused as a whole, with the name of the setting that is wrong. All nodes may have the same file: then the environment
says which of them each is.

Certificates and keys are named here and not opened: `outlast down` must work although a certificate has expired.
`tls.py` opens them, when a node starts. Secrets and tokens may lie in files of their own, and those are read here.
"""

import os
import tomllib
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, TypeGuard
from urllib.parse import urlsplit

from .limits import Compatibility, ConfigError, Limits, Timing, require
from .protocol.messages import MAX_CLUSTER_NAME
from .reading import addresses
from .reading.addresses import Misspelt, is_loopback
from .reading.files import Unusable, path_of, secret_lines, straight, text_in
from .reading.names import valid_name

__all__ = [
    "Compatibility",
    "ConfigError",
    "Limits",
    "NodeConfig",
    "ParticipantFiles",
    "Peer",
    "Timing",
    "TlsFiles",
    "split_address",
    "valid_url",
]

NODE_VARIABLE: Final = "OUTLAST_NODE"
"""The environment variable that names this node where the file does not."""


def valid_url(url: str) -> bool:
    """Whether a stored text can be a participant's URL; `addresses.base_url` is stricter with new registrations."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        return False
    return (
        parts.scheme in ("http", "https")
        and bool(parts.hostname)
        and port != 0
        and not parts.query
        and not parts.fragment
        and parts.username is None
        and len(url) <= 1000
        and url.isascii()
        and url.isprintable()
        and " " not in url
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Peer:
    """One node of the cluster. `api` and `raft` are host:port. `https`: its API is served over TLS."""

    id: str
    api: str
    raft: str
    https: bool = False

    def __post_init__(self) -> None:
        require(valid_name(self.id), f"a node cannot be called {self.id!r}")
        for name in ("api", "raft"):
            host, port = split_address(getattr(self, name), f"{name} of node {self.id}")
            object.__setattr__(self, name, addresses.joined(host, port))  # as it stands in a URL

    @property
    def url(self) -> str:
        """The URL of its API."""
        return f"{'https' if self.https else 'http'}://{self.api}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """`[tls]`: the files, PEM, that make a node speak TLS to nodes and clients, and nothing else.

    ca: the issuer of the certificates of this cluster's nodes, and of no others.
    certificate, key: this node's; the certificate names the node, see `tls.node_ids`. In a file the defaults are those
        of `outlast certs`: `n1.pem` and `n1.key`.
    api_certificate, api_key: shown to clients instead, both or none.
    api_ca: the issuer of what the other nodes show to clients; None: `ca`, or with `api_certificate` the system's.
    client_ca: a client with a certificate of this issuer need not show the token.
    """

    ca: Path
    certificate: Path
    key: Path
    api_certificate: Path | None = None
    api_key: Path | None = None
    api_ca: Path | None = None
    client_ca: Path | None = None

    def __post_init__(self) -> None:
        require(
            (self.api_certificate is None) == (self.api_key is None), "tls.api_certificate and tls.api_key go together"
        )

    @property
    def trusted(self) -> Path | None:
        """The issuer of what nodes show to clients; None: the issuers that the system trusts."""
        return self.api_ca or (self.ca if self.api_certificate is None else None)


@dataclass(frozen=True, slots=True, kw_only=True)
class ParticipantFiles:
    """`[participants]`: how the node speaks TLS to participants whose URL is https.

    ca: the issuer of their certificates; None: the issuers that the system trusts.
    certificate, key: what this node shows to those that ask; both or none.
    """

    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None

    def __post_init__(self) -> None:
        require(
            (self.certificate is None) == (self.key is None),
            "participants.certificate and participants.key go together",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """All settings of one node.

    cluster: part of every gid; never give two clusters that share a participant the same name.
    node: this node's id, one of `nodes`.
    data: its folder.
    listen: the host or address to listen on, with the ports of `nodes`; None: its own there.
    generation: how often the cluster was begun again from a copy, plus one; nodes of another one are refused.
    secret: shared by the nodes of the cluster; proves a peer before its first message is read.
    token: if set, every API request but the health checks must carry it as a bearer token.
    older_tokens: accepted too, and never sent, so that clients can change to a new token one after the other.
    token_file: where `token` was read from, if it was.
    participant_token: if set, sent to participants as a bearer token.
    tls: None is for loopback only.
    """

    cluster: str
    node: str
    data: Path
    nodes: tuple[Peer, ...]
    secret: str = field(repr=False)
    listen: str | None = None
    token: str | None = field(default=None, repr=False)
    older_tokens: tuple[str, ...] = field(default=(), repr=False)
    token_file: Path | None = None
    participant_token: str | None = field(default=None, repr=False)
    tls: TlsFiles | None = None
    participants: ParticipantFiles = field(default_factory=ParticipantFiles)
    generation: int = 1
    limits: Limits = field(default_factory=Limits)
    timing: Timing = field(default_factory=Timing)
    compatibility: Compatibility = field(default_factory=Compatibility)

    def __post_init__(self) -> None:
        require(
            valid_name(self.cluster) and len(self.cluster) <= MAX_CLUSTER_NAME,
            f"cluster must be at most {MAX_CLUSTER_NAME} lower-case letters, digits and inner hyphens",
        )
        ids = [peer.id for peer in self.nodes]
        require(len(set(ids)) == len(ids), "two nodes have one id")
        require(self.node in ids, f"node {self.node!r} is not among nodes: {', '.join(ids)}")
        require(len(ids) != 2, "2 nodes: an even number survives no more failures than one less; take 1 or 3")
        taken = [address for peer in self.nodes for address in (peer.api, peer.raft)]
        require(len(set(taken)) == len(taken), "two nodes, or two ports of one, share an address")
        require(1 <= self.generation < 1_000_000, "generation must be a positive number")
        require(len(self.secret) >= 16, "secret must have at least 16 characters")
        for name, value in (
            ("token", self.token),
            ("participant_token", self.participant_token),
            *(("token", older) for older in self.older_tokens),
        ):
            require(value is None or len(value) >= 16, f"{name} must have at least 16 characters")
            require(value is None or _is_token(value), f"{name} must be printable ASCII without spaces")
        require(self.token is not None or not self.older_tokens, "older tokens need a newer one")
        if self.listen is not None:
            try:
                object.__setattr__(self, "listen", addresses.host_of(self.listen))
            except Misspelt as error:
                raise ConfigError(f"listen must be a host or an address: {error}") from error
        https = self.tls is not None
        if any(peer.https != https for peer in self.nodes):
            object.__setattr__(self, "nodes", tuple(replace(peer, https=https) for peer in self.nodes))
        self._check_exposure()

    def _check_exposure(self) -> None:
        """A node that others can reach must use TLS and ask for a token."""
        for peer in self.nodes:
            for address in (peer.api, peer.raft):
                host, _ = split_address(address, "address")
                require(
                    self.tls is not None or is_loopback(host),
                    f"{address} is not on loopback: beyond it nodes speak TLS only. Make certificates with "
                    f"`outlast certs DIR --cluster {self.cluster} --node {peer.id}={host} ...` "
                    "and name them: [tls] ca, certificate, key",
                )
        require(
            self.tls is not None or self.listen is None or is_loopback(self.listen),
            f"listen: {self.listen} is not on loopback: beyond it nodes speak TLS only; see [tls]",
        )
        if self.token is None:
            hosts = (split_address(self.me.api, "api")[0], self.listen or "localhost")
            reached = next((host for host in hosts if not is_loopback(host)), None)
            require(
                reached is None,
                f"{reached} is not on loopback: beyond it the API needs a token. Put one into a file "
                "(`outlast certs` makes one) and name it: token_file",
            )
            require(
                self.tls is None or self.tls.client_ca is None,
                "tls.client_ca needs a token too, because nodes pass requests on with it: set token_file",
            )

    @property
    def me(self) -> Peer:
        """This node's own row."""
        return self.peer(self.node)

    def bound_to(self, address: str) -> tuple[str, int]:
        """Host and port to listen on for `address`, which is one of this node's."""
        host, port = split_address(address, "address")
        return self.listen or host, port

    def peer(self, node: str) -> Peer:
        """The row of node `node`. Raises KeyError."""
        for peer in self.nodes:
            if peer.id == node:
                return peer
        raise KeyError(node)

    @staticmethod
    def load(path: Path, node: str | None = None) -> "NodeConfig":
        """Read a TOML file, and the files of secrets and tokens that it names. Raises `ConfigError`.

        node: which one this is, if the file is for all of them. Relative paths count from the file's folder.
        """
        try:
            plain = tomllib.loads(text_in(path))
        except OSError as error:
            raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
        except (ValueError, RecursionError) as error:  # no TOML, no text, or a number of thousands of digits
            raise ConfigError(f"{path} is not TOML: {error}") from error
        try:
            return NodeConfig.of(plain, base=path.parent, node=node)
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from error

    @staticmethod
    def load_own(path: Path) -> "NodeConfig":
        """The same of the node that this process is, or works for: the environment may name it."""
        return NodeConfig.load(path, os.environ.get(NODE_VARIABLE) or None)

    @staticmethod
    def of(plain: Mapping[str, Any], *, base: Path, node: str | None = None) -> "NodeConfig":
        """Settings from a parsed TOML file. Raises `ConfigError`."""
        values = dict(plain)
        if node is not None and values.setdefault("node", node) != node:
            raise ConfigError(f"it is for node {values['node']}, and {NODE_VARIABLE} says {node}: leave one out")
        peers = values.pop("nodes", None)
        if not isinstance(peers, list) or not peers:
            raise ConfigError("nodes must be a list of tables: [[nodes]] id = ..., api = ..., raft = ...")
        values["nodes"] = tuple(_build(Peer, item, "nodes") for item in peers)
        values["limits"] = _build(Limits, values.get("limits", {}), "limits")
        values["timing"] = _build(Timing, values.get("timing", {}), "timing")
        values["compatibility"] = _build(Compatibility, values.get("compatibility", {}), "compatibility")
        data = values.get("data")
        if not _is_path(data):
            raise ConfigError("data must name a folder")
        values["data"] = _path(data, "data", base)
        if "tls" in values:
            own = {"certificate": f"{values.get('node')}.pem", "key": f"{values.get('node')}.key"}
            if isinstance(values["tls"], Mapping) and not own.keys() & values["tls"].keys():
                values["tls"] = {**own, **values["tls"]}
            values["tls"] = _build(TlsFiles, _paths(values["tls"], "tls", base), "tls")
        files = _paths(values.get("participants", {}), "participants", base)
        values["participants"] = _build(ParticipantFiles, files, "participants")
        older: list[str] = []
        if "token_file" in values:
            values["token"], *older = _read_beside(values, "token", base)
            values["token_file"] = _path(values["token_file"], "token_file", base)
        for name in _IN_FILES:
            if f"{name}_file" in values:
                lines = _read_beside(values, name, base)
                if len(lines) != 1:
                    raise ConfigError(f"{name}_file must hold one line, not {len(lines)}")
                values[name] = lines[0]
                del values[f"{name}_file"]
        if "node" not in values:
            raise ConfigError(f"the file lacks node: which one is this? Write node = ..., or set {NODE_VARIABLE}")
        config: NodeConfig = _build(NodeConfig, values, "the file")
        return replace(config, older_tokens=tuple(older))


def split_address(address: str, what: str) -> tuple[str, int]:
    """Host and port of `host:port`. Raises `ConfigError`."""
    try:
        return addresses.split_address(address)
    except Misspelt as error:
        raise ConfigError(f"{what} must be host:port, not {address!r}: {error}") from error


def _is_token(text: str) -> bool:
    return text.isascii() and text.isprintable() and " " not in text


def _is_path(value: object) -> TypeGuard[str]:
    if not isinstance(value, str) or not value or "\0" in value:
        return False
    return value.encode(errors="ignore").decode() == value  # and no half characters


def _read_beside(values: Mapping[str, Any], name: str, base: Path) -> list[str]:
    """Read the file named by `NAME_file`, which excludes `NAME` itself."""
    file = values[f"{name}_file"]
    if not _is_path(file):
        raise ConfigError(f"{name}_file must name a file")
    if name in values:
        raise ConfigError(f"give {name} or {name}_file, not both")
    path = _path(file, f"{name}_file", base)
    try:
        return secret_lines(path)
    except OSError as error:
        raise ConfigError(f"{name}_file: {path} cannot be read: {error.strerror}") from error
    except Unusable as error:
        raise ConfigError(f"{name}_file: {error}") from None  # the cause may hold the text


def _paths(table: object, where: str, base: Path) -> dict[str, Path]:
    if not isinstance(table, Mapping):
        raise ConfigError(f"{where} must be a table")
    for name, value in table.items():
        if not _is_path(value):
            raise ConfigError(f"{name} in {where} must name a file")
    return {name: _path(value, f"{where}.{name}", base) for name, value in table.items()}


def _path(text: str, what: str, base: Path) -> Path:
    """Raises `ConfigError`."""
    try:
        return straight(path_of(text, base))
    except Unusable as error:
        raise ConfigError(f"{what}: {error}") from error


_SCALARS: Final = (str, int, float)


_IN_FILES: Final = ("secret", "participant_token")
"""Settings that can stand in files of their own, named by `NAME_file`."""

_NO_SETTINGS: Final = ("https", "older_tokens")
"""Fields that follow from other settings."""


def _build(kind: type, values: object, where: str) -> Any:
    if not isinstance(values, Mapping):
        raise ConfigError(f"{where} must be a table")
    known = {item.name: item for item in fields(kind) if item.name not in _NO_SETTINGS}
    for name, value in values.items():
        if name not in known:
            files = [f"{each}_file" for each in _IN_FILES if each in known]
            raise ConfigError(f"{where} has no setting {name!r}; there are {', '.join([*known, *files])}")
        wanted = known[name].type
        if wanted in _SCALARS or wanted == str | None:
            accepted = (int, float) if wanted is float else (wanted,) if wanted in _SCALARS else (str,)
            if type(value) not in accepted:
                raise ConfigError(f"{name} in {where} must be of type {accepted[-1].__name__}")
    missing = [
        item.name
        for item in known.values()
        if item.default is MISSING and item.default_factory is MISSING and item.name not in values
    ]
    if missing:
        raise ConfigError(f"{where} lacks {', '.join(missing)}")
    return kind(**values)
