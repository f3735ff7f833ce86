"""The settings of one node, as frozen and validated dataclasses.

A node reads its settings from a TOML file (`outlast node --config FILE`); see `docs/CONFIGURATION.md`. An invalid file
is rejected as a whole, and the error names the setting. All nodes can share one file, in which case an environment
variable gives each node its id.

This module does not open certificates and keys, because `outlast down` must work even if a certificate has expired.
`tls.py` opens them when a node starts. Secrets and tokens that are kept in separate files are read here,
and `credentials.py` reads the callers and the participants' own tokens.
"""

import tomllib
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, TypeGuard
from urllib.parse import urlsplit

from .limits import Compatibility, ConfigError, Limits, Timing, require
from .protocol.messages import MAX_CLUSTER_NAME
from .reading import addresses, environment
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
    "check_token",
    "read_toml",
    "split_address",
    "valid_url",
]

NODE_VARIABLE: Final = "OUTLAST_NODE"
"""The environment variable that names this node where the file does not."""


def valid_url(url: str) -> bool:
    """Whether a stored string is usable as a participant's URL. New registrations use the stricter `base_url`."""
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
    """One node of the cluster. `api` and `raft` are host:port, and `https` says whether the API uses TLS."""

    id: str
    api: str
    raft: str
    https: bool = False

    def __post_init__(self) -> None:
        require(valid_name(self.id), f"{self.id!r} is not a valid node id")
        for name in ("api", "raft"):
            host, port = split_address(getattr(self, name), f"{name} of node {self.id}")
            object.__setattr__(self, name, addresses.joined(host, port))  # normalized for use in a URL

    @property
    def url(self) -> str:
        """The base URL of the node's API."""
        return f"{'https' if self.https else 'http'}://{self.api}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """`[tls]`: the PEM files with which a node uses TLS, and only TLS, with peers and clients.

    ca: the CA that issues the certificates of this cluster's nodes, and no others.
    certificate, key: this node's certificate and key. The certificate names the node; see `tls.node_ids`. In a TOML
        file they default to the names that `outlast certs` uses, such as `n1.pem` and `n1.key`.
    api_certificate, api_key: presented to clients instead of `certificate`. Set both or neither.
    api_ca: the CA of the other nodes' API certificates. Defaults to `ca`, or to the system's CAs if `api_certificate`
        is set.
    client_ca: a client with a certificate from this CA does not need to send the token.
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
            (self.api_certificate is None) == (self.api_key is None),
            "tls.api_certificate and tls.api_key must be set together",
        )

    @property
    def trusted(self) -> Path | None:
        """The CA of the nodes' API certificates, or None for the system's CAs."""
        return self.api_ca or (self.ca if self.api_certificate is None else None)


@dataclass(frozen=True, slots=True, kw_only=True)
class ParticipantFiles:
    """`[participants]`: the files for connections to participants. The certificates apply to https URLs.

    ca: the CA of the participants' certificates. Defaults to the system's CAs.
    certificate, key: the client certificate for participants that require one. Set both or neither.
    token_folder: a participant with a file `participant-NAME.token` in this directory is sent that token instead of
        `participant_token`.
    """

    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    token_folder: Path | None = None

    def __post_init__(self) -> None:
        require(
            (self.certificate is None) == (self.key is None),
            "participants.certificate and participants.key must be set together",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigSource:
    """The file that a node's settings were read from, its contents at that time, and the id that was given with it."""

    path: Path
    values: Mapping[str, Any] = field(repr=False)
    node: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """All settings of one node.

    cluster: the cluster's name, which is part of every gid. Clusters that share a participant need different names.
    node: this node's id, which must be in `nodes`.
    data: the data directory.
    listen: the host or address to listen on, with the ports from `nodes`. Defaults to this node's host in `nodes`.
    public_url: the URL under which people reach the cluster through a reverse proxy. Signed links begin with it.
    generation: one more than the number of restores from a backup. Nodes of another generation are rejected.
    secret: shared by the nodes of the cluster, and used to authenticate a peer before its first message is read.
    secret_file: the file that `secret` was read from, if any.
    token: if set, every API request except the health checks must send it as a bearer token.
    older_tokens: also accepted, but never sent, so that clients can switch to a new token one at a time.
    token_file: the file that `token` was read from, if any.
    callers_file: lists named callers with their roles; see `callers.py`. Without it, every caller is an operator.
    participant_token: if set, sent to participants as a bearer token.
    participant_token_file: the file that `participant_token` was read from, if any.
    tls: can be None only if all addresses are on loopback.
    source: None unless the settings come from a file.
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
    public_url: str | None = None
    callers_file: Path | None = None
    participant_token_file: Path | None = field(default=None, compare=False)
    secret_file: Path | None = field(default=None, compare=False)
    source: ConfigSource | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        require(
            valid_name(self.cluster) and len(self.cluster) <= MAX_CLUSTER_NAME,
            f"cluster must be at most {MAX_CLUSTER_NAME} lower-case letters, digits and inner hyphens",
        )
        ids = [peer.id for peer in self.nodes]
        require(len(set(ids)) == len(ids), "two nodes have the same id")
        require(self.node in ids, f"node {self.node!r} is not among the configured nodes: {', '.join(ids)}")
        require(len(ids) != 2, "2 nodes tolerate no more failures than 1 node: use 1 or 3")
        taken = [address for peer in self.nodes for address in (peer.api, peer.raft)]
        require(len(set(taken)) == len(taken), "two nodes, or two ports of one node, share an address")
        require(1 <= self.generation < 1_000_000, "generation must be a positive number")
        require(len(self.secret) >= 16, "secret must have at least 16 characters")
        for name, value in (
            ("token", self.token),
            ("participant_token", self.participant_token),
            *(("token", older) for older in self.older_tokens),
        ):
            if value is not None:
                check_token(value, name)
        require(
            self.token is not None or self.callers_file is None,
            "callers_file needs a token too, because nodes use it to forward requests: set token_file",
        )
        require(self.token is not None or not self.older_tokens, "older tokens require a current token")
        if self.listen is not None:
            try:
                object.__setattr__(self, "listen", addresses.host_of(self.listen))
            except Misspelt as error:
                raise ConfigError(f"listen must be a host or an address: {error}") from error
        if self.public_url is not None:
            try:
                object.__setattr__(self, "public_url", addresses.base_url(self.public_url))
            except Misspelt as error:
                raise ConfigError(f"public_url must be a URL such as https://example.com/approve: {error}") from error
            require(
                self.token is not None, "public_url needs a token, or anyone could forge signed links: set token_file"
            )
        https = self.tls is not None
        if any(peer.https != https for peer in self.nodes):
            object.__setattr__(self, "nodes", tuple(replace(peer, https=https) for peer in self.nodes))
        self._check_exposure()

    def _check_exposure(self) -> None:
        """Require TLS and a token on a node that is reachable from other machines."""
        for peer in self.nodes:
            for address in (peer.api, peer.raft):
                host, _ = split_address(address, "address")
                require(
                    self.tls is not None or is_loopback(host),
                    f"{address} is not on loopback, so TLS is required. Create certificates with "
                    f"`outlast certs DIR --cluster {self.cluster} --node {peer.id}={host} ...` "
                    "and set ca, certificate and key under [tls]",
                )
        require(
            self.tls is not None or self.listen is None or is_loopback(self.listen),
            f"listen: {self.listen} is not on loopback, so TLS is required: configure [tls]",
        )
        if self.token is None:
            hosts = (split_address(self.me.api, "api")[0], self.listen or "localhost")
            reached = next((host for host in hosts if not is_loopback(host)), None)
            require(
                reached is None,
                f"{reached} is not on loopback, so the API needs a token. Put a token in a file "
                "(`outlast certs` generates one) and set token_file",
            )
            require(
                self.tls is None or self.tls.client_ca is None,
                "tls.client_ca needs a token too, because nodes use it to forward requests: set token_file",
            )

    @property
    def me(self) -> Peer:
        """This node's own `[[nodes]]` entry."""
        return self.peer(self.node)

    def bound_to(self, address: str) -> tuple[str, int]:
        """Host and port to listen on for `address`, which is one of this node's."""
        host, port = split_address(address, "address")
        return self.listen or host, port

    def peer(self, node: str) -> Peer:
        """The `[[nodes]]` entry of `node`. Raises KeyError."""
        for peer in self.nodes:
            if peer.id == node:
                return peer
        raise KeyError(node)

    @staticmethod
    def load(path: Path, node: str | None = None) -> NodeConfig:
        """Read a TOML file, and the secret and token files that it refers to. Raises `ConfigError`.

        node: this node's id, if all nodes share the file.

        Relative paths are resolved against the file's directory.
        """
        plain = read_toml(path)
        try:
            config = NodeConfig.of(plain, base=path.parent, node=node)
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from error
        return replace(config, source=ConfigSource(path=path, values=plain, node=node))

    @staticmethod
    def load_own(path: Path) -> NodeConfig:
        """Like `load`, but take the node id from `OUTLAST_NODE` if that variable is set."""
        return NodeConfig.load(path, environment.variable(NODE_VARIABLE) or None)

    @staticmethod
    def of(plain: Mapping[str, Any], *, base: Path, node: str | None = None) -> NodeConfig:
        """Settings from a parsed TOML file. Raises `ConfigError`."""
        values = dict(plain)
        if node is not None and values.setdefault("node", node) != node:
            raise ConfigError(
                f"the file is for node {values['node']}, but {NODE_VARIABLE} is {node}: remove one of the two"
            )
        peers = values.pop("nodes", None)
        if not isinstance(peers, list) or not peers:
            raise ConfigError("nodes must be a list of tables: [[nodes]] id = ..., api = ..., raft = ...")
        values["nodes"] = tuple(_build(Peer, item, "nodes") for item in peers)
        values["limits"] = _build(Limits, values.get("limits", {}), "limits")
        values["timing"] = _build(Timing, values.get("timing", {}), "timing")
        values["compatibility"] = _build(Compatibility, values.get("compatibility", {}), "compatibility")
        data = values.get("data")
        if not _is_path(data):
            raise ConfigError("data must name a directory")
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
        if "callers_file" in values:
            if not _is_path(values["callers_file"]):
                raise ConfigError("callers_file must name a file")
            values["callers_file"] = _path(values["callers_file"], "callers_file", base)
        read_from: dict[str, Path] = {}
        for name in _IN_FILES:
            if f"{name}_file" in values:
                lines = _read_beside(values, name, base)
                if len(lines) != 1:
                    raise ConfigError(f"{name}_file must hold one line, not {len(lines)}")
                values[name] = lines[0]
                read_from[name] = _path(values.pop(f"{name}_file"), f"{name}_file", base)
        if "node" not in values:
            raise ConfigError(f"the file does not specify this node's ID: add node = ..., or set {NODE_VARIABLE}")
        config: NodeConfig = _build(NodeConfig, values, "the file")
        return replace(
            config,
            older_tokens=tuple(older),
            participant_token_file=read_from.get("participant_token"),
            secret_file=read_from.get("secret"),
        )


def read_toml(path: Path) -> dict[str, Any]:
    """The contents of a configuration file. Raises `ConfigError`."""
    try:
        return tomllib.loads(text_in(path))
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:  # invalid TOML or encoding, or a number with thousands of digits
        raise ConfigError(f"{path} is not TOML: {error}") from error


def split_address(address: str, what: str) -> tuple[str, int]:
    """Host and port of `host:port`. Raises `ConfigError`."""
    try:
        return addresses.split_address(address)
    except Misspelt as error:
        raise ConfigError(f"{what} must be host:port, not {address!r}: {error}") from error


def check_token(token: str, what: str) -> None:
    """Raise `ConfigError` if the token is too short, or cannot be sent in a header."""
    require(len(token) >= 16, f"{what} must have at least 16 characters")
    require(
        token.isascii() and token.isprintable() and " " not in token, f"{what} must be printable ASCII without spaces"
    )


def _is_path(value: object) -> TypeGuard[str]:
    if not isinstance(value, str) or not value or "\0" in value:
        return False
    return value.encode(errors="ignore").decode() == value  # rejects lone surrogates


def _read_beside(values: Mapping[str, Any], name: str, base: Path) -> list[str]:
    """Read the file named by the setting `NAME_file`, which cannot be combined with `NAME`."""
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
        raise ConfigError(f"{name}_file: {error}") from None  # the cause may contain the secret


def _paths(table: object, where: str, base: Path) -> dict[str, Path]:
    if not isinstance(table, Mapping):
        raise ConfigError(f"{where} must be a table")
    for name, value in table.items():
        if not _is_path(value):
            raise ConfigError(f"{name} in {where} must name a file")
    return {name: _path(value, f"{where}.{name}", base) for name, value in table.items()}


def _path(text: str, what: str, base: Path) -> Path:
    """Resolve the path in the setting `what` against `base`. Raises `ConfigError`."""
    try:
        return straight(path_of(text, base))
    except Unusable as error:
        raise ConfigError(f"{what}: {error}") from error


_SCALARS: Final = (str, int, float)

_TYPE_NAMES: Final = {str: "a string in quotes", int: "an integer", float: "a number, without quotes or a unit"}

_SECTION_OF: Final = {
    item.name: section
    for section, kind in (("limits", Limits), ("timing", Timing), ("compatibility", Compatibility))
    for item in fields(kind)
}


_IN_FILES: Final = ("secret", "participant_token")
"""Settings that can be read from a separate file, named by `NAME_file`."""

_NO_SETTINGS: Final = ("https", "older_tokens", "participant_token_file", "secret_file", "source")
"""Fields that follow from other settings."""


def _build(kind: type, values: object, where: str) -> Any:
    if not isinstance(values, Mapping):
        raise ConfigError(f"{where} must be a table")
    known = {item.name: item for item in fields(kind) if item.name not in _NO_SETTINGS}
    for name, value in values.items():
        if name not in known:
            if section := _SECTION_OF.get(name):
                raise ConfigError(f"{where} has no setting {name!r}; it belongs in the section [{section}]")
            if any(name == item.name and name not in _NO_SETTINGS for item in fields(NodeConfig)):
                raise ConfigError(f"{where} has no setting {name!r}; move it above the first section of the file")
            files = [f"{each}_file" for each in _IN_FILES if each in known]
            raise ConfigError(f"{where} has no setting {name!r}; valid settings are {', '.join([*known, *files])}")
        wanted = known[name].type
        if wanted in _SCALARS or wanted == str | None:
            accepted = (int, float) if wanted is float else (wanted,) if wanted in _SCALARS else (str,)
            if type(value) not in accepted:
                raise ConfigError(f"{name} in {where} must be {_TYPE_NAMES[accepted[-1]]}")
    missing = [
        item.name
        for item in known.values()
        if item.default is MISSING and item.default_factory is MISSING and item.name not in values
    ]
    if missing:
        raise ConfigError(f"{where} lacks {', '.join(missing)}")
    return kind(**values)
