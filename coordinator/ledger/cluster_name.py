"""Checks the configured cluster name against a log that has no snapshot yet. A snapshot stores the name itself.

Under a misspelled name, a ledger ignores all existing transactions, and its first snapshot would make that permanent.
"""

from collections.abc import Iterable, Iterator

from outlast.cluster.replication.log import CannotStart

from ..levels import NEWEST
from ..protocol.entries import Begun, CopyInstalled, CopyPiece, Opened
from ..protocol.messages import Gid
from ..reading.json_text import Malformed
from .commands import decode_command
from .snapshot_format import read_head, renamed


def check_cluster_name(configured: str, commands: Iterable[bytes]) -> None:
    """Raise `CannotStart` if the log has transactions or a restored backup, but only under other cluster names.

    Earlier releases started under any name, so a log may hold several. Each of those is accepted, because refusing one
    would lock out a cluster that was renamed long ago, and has run since.
    """
    stored = None
    for stored in _names(commands):
        if stored == configured:
            return
    if stored is not None:
        raise CannotStart(f"{renamed(stored, configured)}. Nothing was changed")


def _names(commands: Iterable[bytes]) -> Iterator[str]:
    """The cluster name of each transaction and each restored backup, in the order of the log."""
    heads: dict[str, bytes] = {}
    for command in commands:
        try:
            _header, entries = decode_command(command)
        except Malformed:
            continue  # the ledger reports this command when it applies it
        for entry in entries:
            match entry:
                case Begun() | Opened() if (gid := Gid.parse(entry.gid)) is not None:
                    yield gid.cluster
                case CopyPiece(index=0):
                    heads[entry.restore] = entry.data
                case CopyInstalled() if entry.pieces and entry.restore in heads:  # a rejected backup has no pieces
                    _level, (cluster, *_rest) = read_head(heads[entry.restore], NEWEST)
                    yield cluster
