"""Checks that a node's data directory belongs to the current generation of its cluster.

A cluster that is recreated from a backup is a different cluster. Nodes of the old one may come back, when a disk is
found or a machine becomes reachable again. They hold state that the new cluster has lost or decided differently, so
they must not join it. A cluster therefore has a *generation*, which starts at 1 and rises with each `outlast recover`.
Nodes prove their generation when they connect, so different generations never exchange messages. The data directory
records it too, so that old data under a new configuration is rejected.
"""

import os
from pathlib import Path
from typing import Final

from outlast.cluster.replication.log import CannotStart

from ..config import NodeConfig

_FILE: Final = "generation"


def identity(config: NodeConfig) -> str:
    """The name that nodes of one generation of a cluster use among themselves."""
    return config.cluster if config.generation == 1 else f"{config.cluster}, generation {config.generation}"


def claim(config: NodeConfig) -> None:
    """Check that the data directory is empty or of this generation, and mark it. Raises `CannotStart`, OSError."""
    file = config.data / _FILE
    found = _found(file)
    if found is None and not any((config.data / "log").glob("*")):
        if config.generation > 1:
            mark(config.data, config.generation)
        return
    if (found or 1) != config.generation:
        advice = (
            f"The configuration is outdated: set `generation = {found}` in it, and keep the data directory"
            if (found or 1) > config.generation
            else "Move the old data directory aside, and start the node with an empty one"
        )
        raise CannotStart(
            f"{config.data} belongs to generation {found or 1} of the cluster {config.cluster}, but this node is "
            f"configured for generation {config.generation}. {advice} (`outlast help OPERATIONS`)"
        )


def of_folder(data: Path) -> int:
    """The generation of a node's data directory. Raises `CannotStart`, OSError."""
    return _found(data / _FILE) or 1


def _found(file: Path) -> int | None:
    try:
        text = file.read_text("ascii").strip()
    except FileNotFoundError:
        return None
    except UnicodeDecodeError:
        text = ""
    if not text.isdigit() or len(text) > 6:
        raise CannotStart(f"{file} is damaged: it should hold the generation of this data directory, as a number")
    return int(text)


def mark(data: Path, generation: int) -> None:
    """Record the generation of a data directory that has no log yet. Raises OSError."""
    file = data / _FILE
    draft = file.with_suffix(".partial")
    with draft.open("w") as out:
        out.write(f"{generation}\n")
        out.flush()
        os.fsync(out.fileno())
    draft.replace(file)
    folder = os.open(file.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
