"""Stores a node's voter status in the file `standing`, which is replaced atomically.

The status records whether the node has joined its cluster, so that a node that lost its disk does not vote too early.
`voter_status.py` has the rules.
"""

import json
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ..log import REJOIN, CannotStart
from ..storage.disk import Disk, RealDisk
from ..storage.segments import SyncFailed

STATUS_FILE: Final = "standing"
_UNFINISHED: Final = "standing.new"
_FORMAT: Final = 1
LOG_OF_ONE: Final = "commands.log"
"""The file in which a single-node cluster keeps its log (`solo.py`)."""


class VoterStatusRefused(CannotStart):
    """The node must not participate with this directory and configuration. The message says what to do."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Marker:
    """The content of the status file."""

    node: str
    """The node that the directory belongs to."""
    voter: bool
    nonce: bytes = b""
    """Identifies an empty node, and later the incarnation that joined. Older versions discard it on joining."""
    since: int | None = 0
    """The index of the entry by which the node joined; 0 for a founder; None if an older version wrote the file."""
    rejoin: bool = False
    """Whether the operator has declared that this empty node's previous disk is lost."""
    known: frozenset[str] = frozenset()
    """The nodes that this node has seen as voters."""
    members: frozenset[str] = frozenset()
    """The voters until the log lists them. Empty if an older version wrote the file."""


def load(disk: Disk) -> Marker | None:
    """Read the status file; None if there is none. Raises `VoterStatusRefused` or OSError."""
    if STATUS_FILE not in disk.names():
        return None
    file = disk.open(STATUS_FILE)
    try:
        text = file.read(0, file.size())
    finally:
        file.close()
    try:
        stored = json.loads(text)
        kind, check, fields = stored["format"], stored["check"], stored["standing"]
        if check != _check(fields):
            raise ValueError("its checksum is wrong")
        if kind != _FORMAT:
            raise VoterStatusRefused(f"{disk.where(STATUS_FILE)} has format {kind}; this version reads {_FORMAT}")
        return Marker(
            node=fields["node"],
            voter=fields["voter"],
            nonce=bytes.fromhex(fields["nonce"]),
            rejoin=fields["rejoin"],
            since=fields.get("since"),
            known=frozenset(fields["known"]),
            members=frozenset(fields.get("members", ())),
        )
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise VoterStatusRefused(
            f"{disk.where(STATUS_FILE)} is damaged ({error}), so it is unknown whether this node may vote. Move "
            f"{disk.where()} away, {REJOIN}"
        ) from error


def store(disk: Disk, marker: Marker) -> None:
    """Write the status file durably. Raises OSError (for example on a full disk) or `SyncFailed`."""
    fields = {
        "node": marker.node,
        "voter": marker.voter,
        "nonce": marker.nonce.hex(),
        "rejoin": marker.rejoin,
        "since": marker.since,
        "known": sorted(marker.known),
        "members": sorted(marker.members),
    }
    text = json.dumps({"format": _FORMAT, "standing": fields, "check": _check(fields)})
    file = disk.create(_UNFINISHED)
    try:
        file.write(0, text.encode())
        try:
            file.sync()
        except OSError as error:
            raise SyncFailed(f"a sync failed in {disk.where()}: {error}") from error
    finally:
        file.close()
    try:
        disk.rename(_UNFINISHED, STATUS_FILE)
        disk.sync_names()
    except OSError as error:
        raise SyncFailed(f"a rename failed in {disk.where()}: {error}") from error


def counts(folder: Path) -> bool:
    """Whether a node with this directory would start as a voter, as far as can be seen from outside."""
    if not any(folder.glob("*.segment")):
        return False
    try:
        found = load(RealDisk(folder))
    except VoterStatusRefused:
        return True  # the node reports the error itself when it starts
    return found is None or found.voter


def is_of_several(folder: Path) -> bool:
    """Whether a node of a multi-node cluster has stored its log in this directory."""
    return (folder / STATUS_FILE).exists() or any(folder.glob("*.segment"))


def _check(fields: object) -> int:
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())
