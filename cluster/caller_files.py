"""Creates callers for `outlast certs`: their entries in `callers.toml`, and the files with their tokens.

People edit `callers.toml` too, so it is changed as text, which preserves their comments and layout.
"""

import json
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from outlast.coordinator.callers import Caller, Callers, Role, parse_callers, read_callers, token_hash
from outlast.coordinator.config import ConfigError
from outlast.coordinator.reading.files import text_in

from .certificates import CertificateTrouble, replace_file

CALLERS_FILE: Final = "callers.toml"

_HEADING: Final = """# The callers of the API: `outlast help SECURITY`. This file holds no secrets.
# To revoke a caller or a token, delete it here, copy this file to every node, and send each of them SIGHUP.
"""


@dataclass(frozen=True, slots=True)
class WantedCaller:
    """A request for a caller. `has_token` is false for one that authenticates with a certificate."""

    name: str
    role: Role
    participants: tuple[str, ...] = ()
    has_token: bool = True

    @staticmethod
    def parse(text: str) -> WantedCaller:
        """Parse `NAME=ROLE` or `NAME=ROLE:PARTICIPANT,...`. Raises `CertificateTrouble`."""
        name, _, rest = text.partition("=")
        role, colon, names = rest.partition(":")
        participants = tuple(each.strip() for each in names.split(",") if each.strip())
        if role not in list(Role) or (colon and not participants):
            raise CertificateTrouble(
                f"--caller {text}: write NAME=ROLE or NAME=client:PARTICIPANT,... The roles are {', '.join(Role)}"
            )
        return WantedCaller(name, Role(role), participants)

    def entry(self, hashed: str | None) -> str:
        """The caller's table in the file."""
        key = self.name if self.name.replace("-", "_").isidentifier() and self.name.isascii() else json.dumps(self.name)
        lines = [f"[{key}]", f'role = "{self.role}"']
        if self.participants:
            lines.append(f"participants = {json.dumps(self.participants)}")
        if hashed is not None:
            lines.append(f'tokens = ["{hashed}"]')
        return "\n" + "\n".join(lines) + "\n"


@dataclass(frozen=True, slots=True)
class MadeCaller:
    """A new or renewed caller. `older` holds the hashes of its earlier tokens, which are still valid."""

    name: str
    role: Role
    token_file: Path | None
    older: tuple[str, ...] = ()


class CallersEdit:
    """Changes to the callers of a directory. Nothing is written before `save`. Raises `CertificateTrouble`."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / CALLERS_FILE
        self.made: list[MadeCaller] = []
        self._tokens: dict[Path, str] = {}
        self._text, self._callers = _HEADING, Callers({}, {})
        if self.file.exists():
            try:
                self._callers = read_callers(self.file)
            except ConfigError as error:
                raise CertificateTrouble(str(error)) from error
            self._text = text_in(self.file).rstrip("\n") + "\n"

    def get(self, name: str) -> Caller | None:
        """The caller of this name, if there is one."""
        return self._callers.by_name.get(name)

    def token_file(self, name: str) -> Path:
        """The path of the caller's token file, which may not exist."""
        return self.file.with_name(f"caller-{name}.token")

    def add(self, wanted: WantedCaller, *, renew: bool = False) -> None:
        """Add a caller. With `renew`, an existing caller gets a new token in addition to its old ones."""
        if wanted.name.lower() in [each.name.lower() for each in self.made]:
            raise CertificateTrouble(f"the caller {wanted.name} is given twice; nothing was created")
        token = secrets.token_urlsafe(32)
        hashed = token_hash(token) if wanted.has_token else None
        (asked,) = _parsed(wanted.entry(hashed)).by_name.values()
        path, older = self.token_file(wanted.name), self.hashes(wanted.name)
        if (existing := self.get(wanted.name)) is None:
            if wanted.has_token and path.exists() and not renew:
                raise CertificateTrouble(f"{path} would be overwritten; nothing was created. Use --renew to replace it")
            text = self._text + wanted.entry(hashed)
        elif existing != asked:
            raise CertificateTrouble(
                f"{self.file} lists {wanted.name} with another role or other participants; nothing was created. To "
                "change them, edit that file"
            )
        elif not renew:
            raise CertificateTrouble(
                f"{self.file} already lists {wanted.name}; nothing was created. Use --renew to give it a new token"
            )
        elif hashed is None:
            return
        else:
            text = self._with_hash(wanted.name, older, hashed)
        self._text, self._callers = text, _parsed(text)
        if wanted.has_token:
            self._tokens[path] = token
        self.made.append(MadeCaller(wanted.name, wanted.role, path if wanted.has_token else None, older))

    def hashes(self, name: str) -> tuple[str, ...]:
        """The hashes of the caller's valid tokens."""
        return tuple(hashed for hashed, caller in self._callers.by_hash.items() if caller.name == name)

    def _with_hash(self, name: str, older: Sequence[str], hashed: str) -> str:
        """The text with `hashed` after the caller's last hash."""
        last = f'"{older[-1]}"' if older else None
        if last is None or self._text.count(last) != 1:
            raise CertificateTrouble(
                f"found no list of tokens to extend for {name} in {self.file}; nothing was created. Delete its entry, "
                "and create the caller again"
            )
        return self._text.replace(last, f'{last}, "{hashed}"')

    def save(self) -> None:
        """Write the file, and then the tokens: an interruption must not replace a valid token with an unlisted one."""
        if self.made or not self.file.exists():
            replace_file(self.file, self._text, 0o644)
        for path, token in self._tokens.items():
            replace_file(path, f"{token}\n", 0o600)


def _parsed(text: str) -> Callers:
    try:
        return parse_callers(text)
    except ConfigError as error:
        raise CertificateTrouble(f"{error}; nothing was created") from error
