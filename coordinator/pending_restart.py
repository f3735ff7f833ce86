"""Finds out what a restart would change: edits that SIGHUP cannot apply, and files that would stop the node."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

from .config import ConfigError, NodeConfig, read_toml
from .credentials import Credentials
from .reading.files import Unusable, path_of, tokens_in
from .tls import Tls

_MAY_BE_PIPES: Final = ("secret_file", "token_file", "participant_token_file", "callers_file")


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigEdits:
    """How the configuration file differs from the one that the node started with.

    settings: the names of the settings that were added, changed or removed.
    error: why the node would reject the file.
    """

    settings: tuple[str, ...] = ()
    error: str | None = None


def config_edits(config: NodeConfig) -> ConfigEdits:
    """Read the configuration file again, unless it is missing, unreadable or a pipe."""
    source = config.source
    if source is None or not _is_readable_file(source.path):
        return ConfigEdits()
    try:
        plain = read_toml(source.path)
        loaded, current = _flattened(source.values), _flattened(plain)
        edited = sorted(name for name in loaded.keys() | current.keys() if loaded.get(name) != current.get(name))
        if edited and not _names_special_file(plain, source.path.parent):
            current_config = NodeConfig.of(plain, base=source.path.parent, node=source.node)
            Tls.load(current_config)
            Credentials(current_config)
    except (ConfigError, Unusable) as error:
        return ConfigEdits(error=str(error))
    return ConfigEdits(settings=tuple(edited))


def _flattened(values: Mapping[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in values.items():
        found |= {f"{name}.{key}": each for key, each in value.items()} if isinstance(value, dict) else {name: value}
    return found


def _names_special_file(plain: Mapping[str, Any], base: Path) -> bool:
    """Whether loading the settings would read a pipe or a terminal, which could block forever."""
    paths = [path_of(text, base) for name in _MAY_BE_PIPES if isinstance(text := plain.get(name), str)]
    return any(os.path.exists(path) and not os.path.isfile(path) and not os.path.isdir(path) for path in paths)


def _is_readable_file(path: Path) -> bool:
    return os.path.isfile(path) and os.access(path, os.R_OK)


def needs_restart(config: NodeConfig, tls: Tls) -> list[str]:
    """The settings whose files have changed in a way that SIGHUP cannot apply."""
    return ["secret_file"] * _secret_has_changed(config) + tls.removed_authorities()


def _secret_has_changed(config: NodeConfig) -> bool:
    try:
        path = config.secret_file
        return path is not None and path.is_file() and tokens_in(path) != [config.secret]
    except OSError:
        return False  # some deployments make the file unreadable once the node has started
    except Unusable:
        return True


def missing_files(config: NodeConfig) -> list[str]:
    """The files that the node has loaded, but cannot read now."""
    paths = [config.secret_file, config.token_file, config.participant_token_file, config.callers_file]
    paths += [] if config.source is None else [config.source.path]
    for table in (config.tls, config.participants):
        paths += [] if table is None else [getattr(table, field.name) for field in fields(table)]
    return sorted({str(path) for path in paths if path is not None and not os.access(path, os.R_OK)})
