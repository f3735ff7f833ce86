"""Reads the committed log entries from the directory of a stopped node, so that its state can be recovered.

The last entries of a log may be uncommitted. Another leader may have replaced them, and clients and participants may
have seen the replacements. This module therefore reads only what is known to be committed: the snapshot, and the
entries up to the commit index that the journal records periodically. That omits at most the entries from the node's
last moments, and a restore has to ask the participants for later decisions anyway.
"""

import shutil
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Protocol

from .raft.raft_journal import RaftJournal, file_journal
from .raft.snapshot import Snapshots, recover
from .solo import TERM_FILE, SoloLogBroken, check_intact, read_stored
from .storage.disk import RealDisk
from .storage.journal import JournalSettings
from .storage.segments import JournalCorrupt, SegmentSettings
from .storage.term import TermFile, TermFileBroken
from .voters.status_file import LOG_OF_ONE, is_of_several, load
from .voters.voter_status import members_of

_REGULAR: Final = 0
"""The first byte of proposed commands (see `raft/replica.py`). Other entries are internal to the log."""


class Readable(Protocol):
    """The part of a state machine that reading needs."""

    def apply(self, command: bytes) -> object:
        """Apply one committed command."""
        ...

    def restore(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        """Decode a snapshot, and return a function that installs the decoded state."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Offline:
    """The result of reading a stopped node's log.

    committed: the index of the last entry that was applied.
    last: the index of the last entry in the log.
    term: the node's term.
    voter: False if the node was still joining after it started with an empty disk.
    members: the ids of the voters; empty if the directory does not record them.
    named: whether a log entry lists the voters, in which case they may have changed since the cluster was founded.
    damaged: whether the node would refuse to start from this directory. `last` then counts only readable entries.
    """

    committed: int
    last: int
    term: int
    voter: bool
    members: frozenset[str] = frozenset()
    named: bool = False
    damaged: bool = False


def has_log(folder: Path) -> bool:
    """Whether a node has ever stored a log in this directory."""
    return any(folder.glob("*.segment")) or _is_of_single(folder)


def _is_of_single(folder: Path) -> bool:
    """Whether the directory holds a single node's log, or the snapshots of one whose log is lost."""
    return (folder / LOG_OF_ONE).exists() or (not is_of_several(folder) and any(folder.glob("*.snapshot")))


def read_committed(folder: Path, machine: Readable) -> Offline:
    """Apply all entries that are known to be committed to `machine`, which must be empty. Blocks.

    A torn write at the end of the log is repaired, as it would be at startup; nothing else changes. Raises
    `CannotStart` (for example if the node is running or the journal is damaged), OSError, and any exception of the
    state machine.
    """
    if _is_of_single(folder):
        return _read_single(folder, machine)
    try:
        journal = file_journal(folder)()
    except JournalCorrupt as damage:
        return _read_without_end(folder, machine, damage)
    return committed_of(journal, machine)


def _read_without_end(folder: Path, machine: Readable, damage: JournalCorrupt) -> Offline:
    """Read a journal whose end is lost, or raise `damage` if the journal is damaged in another way.

    Opening a journal repairs it. This reads a copy, so that the node still refuses to start from the original.
    """
    settings = JournalSettings(segments=SegmentSettings(accepts_lost_end=True))
    with tempfile.TemporaryDirectory(prefix="outlast-recover-") as scratch:
        copy = shutil.copytree(folder, Path(scratch) / "log")
        try:
            journal = file_journal(copy, settings)()
        except JournalCorrupt:
            raise damage from None  # it names the original file
        return replace(committed_of(journal, machine), damaged=True)


def _read_single(folder: Path, machine: Readable) -> Offline:
    """Load a single node's snapshot, and apply the commands up to the first damaged one. There is no other disk."""
    path, directory = folder / LOG_OF_ONE, RealDisk(folder)
    directory.lock()
    try:
        content = path.read_bytes() if path.exists() else b""
        search, parsed = read_stored(path, content, Snapshots(directory), machine.restore)
        term, damage = 0, None
        try:
            term = TermFile(folder / TERM_FILE).load()[0]
            check_intact(path, content, parsed, last_term=term, covered=search.index)
        except (SoloLogBroken, TermFileBroken) as error:
            damage = error
    finally:
        directory.unlock()
    last = max(search.index, parsed.last)
    if damage is not None and last == 0:
        raise damage
    if search.found is not None:
        _snapshot, put = search.found
        put()
    for command in parsed.after(search.index):
        machine.apply(command)
    return Offline(committed=last, last=last, term=term, voter=True, damaged=damage is not None)


def committed_of(journal: RaftJournal, machine: Readable) -> Offline:
    """Like `read_committed`, for a journal that is already open. Closes the journal."""
    try:
        marker = load(journal.disk)
        found = recover(Snapshots(journal.disk), journal, machine.restore)
        index, rows = 0, None
        if found is not None:
            snapshot, put = found
            put()
            index, rows = snapshot.index, snapshot.joined
        first = journal.first_index
        committed = max(index, min(journal.getRaftCommitIndex(), journal.last_index))
        for position in range(max(index + 1, first), committed + 1):
            command: bytes = journal[position - first][0]
            if command[:1] == bytes([_REGULAR]):
                machine.apply(command[1:])
        voter_set = journal.load_voter_set(frozenset() if marker is None else members_of(marker), rows)
        return Offline(
            committed=committed,
            last=journal.last_index,
            term=journal.getCurrentTerm(),
            voter=marker is None or marker.voter,
            members=voter_set.nodes,
            named=voter_set.since > 0,
            damaged=marker is None,
        )
    finally:
        journal.close()
