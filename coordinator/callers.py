"""The callers of the API and their roles, and the file that lists them (`callers_file`).

```toml
[web]
role = "client"
participants = ["stock", "payments"]
tokens = ["sha256:9f2c..."]
```

The file holds only hashes. Tokens are long and random, so a fast hash without a salt is enough.
"""

import hashlib
import json
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from shlex import quote
from typing import Final

from .limits import ConfigError, require
from .reading.files import text_in
from .reading.names import MAX_NAME, fault_of

CLUSTER_CALLER: Final = "token"
"""The name of the caller that sends a token from `token_file`."""

_NAME: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._@ -]*[A-Za-z0-9])?")
"""Wider than other names, so that it fits the common names in certificates from other CAs."""

_HASH: Final = re.compile(r"sha256:[0-9a-f]{64}")
_SETTINGS: Final = ("role", "participants", "tokens")


class Role(StrEnum):
    """What a caller may do. `http/permissions.py` lists the routes of each role."""

    MONITOR = "monitor"
    READER = "reader"
    CLIENT = "client"
    PARTICIPANT = "participant"
    OPERATOR = "operator"


@dataclass(frozen=True, slots=True)
class Caller:
    """The sender of a request.

    participants: the participants that a client may use, or the names that a participant may register. None means all.
    credentials: the headers that identify the caller to the leader when a request is forwarded.
    """

    name: str
    role: Role
    participants: frozenset[str] | None = None
    credentials: tuple[tuple[str, str], ...] = field(default=(), repr=False)


@dataclass(frozen=True)
class Callers:
    """The contents of a callers file. `by_hash` is keyed by `token_hash`, in the order of the file."""

    by_name: Mapping[str, Caller]
    by_hash: Mapping[str, Caller]

    @cached_property
    def digest(self) -> str:
        """A fingerprint for comparing the files of two nodes. Comments and order do not affect it."""
        rows = sorted((each.name, each.role, sorted(each.participants or ())) for each in self.by_name.values())
        hashes = sorted((hashed, each.name) for hashed, each in self.by_hash.items())
        return hashlib.sha256(json.dumps([rows, hashes]).encode()).hexdigest()[:16]


def token_hash(token: str) -> str:
    """The form in which the callers file lists a token."""
    return f"sha256:{hashlib.sha256(token.encode('utf-8', 'replace')).hexdigest()}"


def read_callers(path: Path) -> Callers:
    """Read a callers file. Raises `ConfigError`, which names the file."""
    try:
        text, mode = text_in(path), path.stat().st_mode
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} must be text in UTF-8") from error
    require(not mode & 0o002, f"any user of this machine can change {path}; run `chmod o-w {quote(str(path))}`")
    try:
        return parse_callers(text)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


def parse_callers(text: str) -> Callers:
    """The callers in the text of a file. Raises `ConfigError`."""
    # An empty file is far more likely to be a failed copy than the wish to lock everyone out.
    require(bool(text.strip()), "the file is empty; if there are no callers, put a comment in it")
    try:
        tables = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"the file is not TOML: {error}") from error
    by_name: dict[str, Caller] = {}
    by_hash: dict[str, Caller] = {}
    for name, table in tables.items():
        if not isinstance(table, dict):
            raise ConfigError('each caller must be a table, such as [web] followed by role = "client"')
        caller = by_name[name] = _caller(name, table)
        for hashed in _strings(name, "tokens", table.get("tokens", [])):
            # The value is not quoted in the message, because it may be a token.
            require(
                _HASH.fullmatch(hashed) is not None,
                f"tokens of [{name}] must be hashes: sha256: and 64 lower-case hex digits, as written by "
                "`outlast certs --caller`",
            )
            other = by_hash.setdefault(hashed, caller)
            require(other is caller, f"[{other.name}] and [{name}] have the same token")
    return Callers(by_name, by_hash)


def _caller(name: str, table: Mapping[str, object]) -> Caller:
    require(
        len(name) <= MAX_NAME and _NAME.fullmatch(name) is not None,
        f"{name[:MAX_NAME]!r} is not a valid caller name: use at most {MAX_NAME} letters, digits, spaces and the "
        "characters . _ @ -, and begin and end with a letter or digit",
    )
    require(name != CLUSTER_CALLER, f"the name {CLUSTER_CALLER} is reserved for the tokens in token_file")
    for setting, value in table.items():
        if isinstance(value, dict):
            raise ConfigError(f'put a name with a dot in quotes, as in ["{_dotted(f"{name}.{setting}", value)}"]')
        require(setting in _SETTINGS, f"[{name}] has no setting {setting!r}; valid settings are {', '.join(_SETTINGS)}")
    require(table.get("role") in list(Role), f"the role of [{name}] must be one of {', '.join(Role)}")
    role = Role(str(table["role"]))
    if "participants" not in table:
        return Caller(name, role, frozenset([name]) if role is Role.PARTICIPANT else None)
    require(
        role in (Role.CLIENT, Role.PARTICIPANT),
        f"[{name}] has the role {role}, but only clients and participants can be limited to participants",
    )
    participants = _strings(name, "participants", table["participants"])
    require(bool(participants), f"participants of [{name}] is empty; name at least one, or remove the setting")
    for participant in participants:
        if (fault := fault_of(participant)) is not None:
            raise ConfigError(f"a participant of [{name}] cannot be called {fault}")
    return Caller(name, role, frozenset(participants))


def _dotted(name: str, table: Mapping[str, object]) -> str:
    """Reassembles an unquoted name such as `web.example.com`, which TOML reads as nested tables."""
    for part, value in table.items():
        if isinstance(value, dict):
            return _dotted(f"{name}.{part}", value)
    return name


def _strings(name: str, setting: str, value: object) -> list[str]:
    if not isinstance(value, list) or not all(isinstance(each, str) for each in value):
        raise ConfigError(f'{setting} of [{name}] must be a list of strings: {setting} = ["..."]')
    return value
