"""The tokens and callers that a node knows at the moment. Unlike the other settings, SIGHUP reloads them."""

import hmac
import os
import shlex
import stat
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from .callers import Callers, read_callers, token_hash
from .config import ConfigError, NodeConfig, check_token
from .limits import require
from .reading.file_changes import changed, digests
from .reading.files import Unusable, secret_lines

_PREFIX: Final = "participant-"
_SUFFIX: Final = ".token"


def participant_token_path(folder: Path, participant: str) -> Path:
    """The file in `participants.token_folder` with the token that nodes send to this participant."""
    return folder / f"{_PREFIX}{participant}{_SUFFIX}"


def exposure_warning(config: NodeConfig) -> str | None:
    """Return a warning if the configuration file contains credentials, and every user of the machine can read it.

    A token file with such a mode is refused. This file is not, because earlier releases accept it.
    """
    if config.source is None:
        return None
    path = config.source.path
    inline = [name for name in ("secret", "token", "participant_token") if name in config.source.values]
    if not inline or not os.path.isfile(path) or not path.stat().st_mode & stat.S_IROTH:
        return None
    return (
        f"every user of this machine can read {path}, which contains credentials ({', '.join(inline)}). Run `chmod o= "
        f"{shlex.quote(str(path))}`, or use {', '.join(f'{name}_file' for name in inline)} instead"
    )


class Credentials:
    """One node's credentials. The constructor raises `ConfigError`.

    tokens: the cluster's own tokens. All are accepted, and the first one is sent and signs links.
    callers: the contents of `callers_file`, or None without that setting.
    accepts_certificates: whether callers can authenticate with a client certificate.
    certificates_rejected: whether the latest reload of the node's TLS files failed. The SIGHUP handler sets it.
    """

    tokens: Sequence[str]
    callers: Callers | None

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._watchers: list[Callable[[], None]] = []
        self.accepts_certificates = config.tls is not None and config.tls.client_ca is not None
        self.certificates_rejected = self._files_rejected = False
        self._digests = self._current_digests()
        self._load(() if config.token is None else (config.token, *config.older_tokens), config.participant_token)

    @property
    def has_files(self) -> bool:
        """Whether there is anything to reload."""
        config = self._config
        files = (config.token_file, config.participant_token_file, config.callers_file)
        return any(files) or config.participants.token_folder is not None

    @property
    def reload_failed(self) -> bool:
        """Whether the latest reload was rejected, so that the files differ from what is in effect."""
        return self._files_rejected or self.certificates_rejected

    def participant_token(self, participant: str) -> str | None:
        """The token to send to a participant: its own if it has one, and otherwise the common one."""
        return self._own_tokens.get(participant, self._common_token)

    def fingerprints(self) -> dict[str, object]:
        """Values that are equal on nodes with the same tokens and the same secret, and that reveal neither."""
        common = self._common_token
        return {
            "tokens": [self._fingerprint(token) for token in self.tokens],
            "participant_token": None if common is None else self._fingerprint(common),
            "participant_tokens": {name: self._fingerprint(token) for name, token in self._own_tokens.items()},
        }

    def _fingerprint(self, token: str) -> str:
        # A plain hash would let a monitor test guesses of a weak token offline.
        return hmac.digest(self._config.secret.encode(), f"token fingerprint: {token}".encode(), "sha256")[:4].hex()

    def changed_files(self) -> list[str]:
        """The settings whose files have changed since they were last loaded."""
        return changed(self._digests, self._current_digests())

    def _current_digests(self) -> dict[str, bytes]:
        config = self._config
        files: dict[str, Sequence[Path | None]] = {
            "token_file": [config.token_file],
            "participant_token_file": [config.participant_token_file],
            "callers_file": [config.callers_file],
        }
        if (folder := config.participants.token_folder) is not None and os.access(folder, os.R_OK):
            files["participants.token_folder"] = list(folder.glob(f"{_PREFIX}*{_SUFFIX}"))
        return digests(files)

    def watch(self, reloaded: Callable[[], None]) -> None:
        """Call `reloaded` after each successful reload."""
        self._watchers.append(reloaded)

    def reload(self) -> None:
        """Read all files again. On `ConfigError`, nothing is changed."""
        self._files_rejected = True
        current = self._current_digests()
        tokens, common = self.tokens, self._common_token
        if (path := _rereadable(self._config.token_file)) is not None:
            tokens = _tokens(path, "token_file")
        if (path := _rereadable(self._config.participant_token_file)) is not None:
            common, *more = _tokens(path, "participant_token_file")
            require(not more, f"participant_token_file must hold one line, not {1 + len(more)}")
        self._load(tokens, common)
        self._digests, self._files_rejected = current, False
        for reloaded in self._watchers:
            reloaded()

    def _load(self, tokens: Sequence[str], common: str | None) -> None:
        path, folder = self._config.callers_file, self._config.participants.token_folder
        callers = None if path is None else _callers(path, tokens)
        own = {} if folder is None else own_tokens(folder)
        self.tokens, self.callers, self._common_token, self._own_tokens = tokens, callers, common, own


def _rereadable(path: Path | None) -> Path | None:
    """`path`, unless it is a pipe, which can be read only once and would block the node."""
    try:
        return None if path is None or path.is_fifo() else path
    except OSError:
        return path  # reading it reports the error


def _tokens(path: Path, setting: str) -> list[str]:
    try:
        tokens = secret_lines(path)
    except OSError as error:
        raise ConfigError(f"{setting}: {path} cannot be read: {error.strerror}") from error
    except Unusable as error:
        raise ConfigError(f"{setting}: {error}") from None  # the cause may contain the secret
    for token in tokens:
        check_token(token, f"{setting}: the token in {path}")
    return tokens


def _callers(path: Path, tokens: Sequence[str]) -> Callers:
    try:
        callers = read_callers(path)
    except ConfigError as error:
        raise ConfigError(f"callers_file: {error}") from error
    for token in tokens:
        if (caller := callers.by_hash.get(token_hash(token))) is not None:
            raise ConfigError(
                f"callers_file: {path}: a token of [{caller.name}] is also in token_file, where it grants full access; "
                "remove it from one of the two"
            )
    return callers


def own_tokens(folder: Path, setting: str = "participants.token_folder") -> dict[str, str]:
    """The first token in each participant's file in `folder`, by participant. Raises `ConfigError`."""
    try:
        files = [path for path in folder.iterdir() if path.name.startswith(_PREFIX) and path.name.endswith(_SUFFIX)]
    except OSError as error:
        raise ConfigError(f"{setting}: {folder} cannot be read: {error.strerror}") from error
    return {path.name.removeprefix(_PREFIX).removesuffix(_SUFFIX): _tokens(path, setting)[0] for path in files}
