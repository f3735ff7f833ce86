"""Detects files that have changed since they were loaded."""

import hashlib
from collections.abc import Iterable, Mapping
from pathlib import Path


def digests(files: Mapping[str, Iterable[Path | None]]) -> dict[str, bytes]:
    """A hash of the files of each setting. Take it before loading them, so that no later change is missed.

    A setting is left out if one of its files is missing, unreadable or a pipe. Some deployments delete secrets once
    the process has started, and a pipe can be read only once.
    """
    found = {}
    for setting, paths in files.items():
        contents = [(path.name, _contents(path)) for path in sorted(filter(None, paths))]
        if all(data is not None for _, data in contents):
            found[setting] = hashlib.sha256(repr(contents).encode()).digest()
    return found


def changed(loaded: Mapping[str, bytes], current: Mapping[str, bytes]) -> list[str]:
    """The settings whose digests differ."""
    return sorted(setting for setting in loaded.keys() & current.keys() if loaded[setting] != current[setting])


def _contents(path: Path) -> bytes | None:
    try:
        return path.read_bytes() if path.is_file() else None
    except OSError:
        return None
