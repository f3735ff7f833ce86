"""The file operations of `outlast recover`: builds a backup from a cluster's surviving data, and resets its nodes.

This is for a cluster that has lost a majority of its disks, and all nodes must be stopped. Data directories are read
and renamed, but never deleted. The result has the format of `outlast backup`, and is restored into the new cluster in
the same way.
"""

import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, is_dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from outlast.coordinator.config import NodeConfig
from outlast.coordinator.ledger.backup_file import CopyHeader, cut, written
from outlast.coordinator.ledger.cluster_name import check_cluster_name
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.record_codec import Newer
from outlast.coordinator.reading.files import text_in
from outlast.coordinator.restore.generation import mark, of_folder

from ..local.process import ProcessTrouble
from ..replication.log import CannotStart, NeedsNewer
from ..replication.offline import Offline, has_log, read_committed
from ..replication.storage.disk import FolderLocked
from ..replication.voters.voter_status import listed
from .backup import timestamp

_GENERATION: Final = re.compile(r"^generation *=.*\n", re.MULTILINE)
_CLUSTER: Final = re.compile(r"^cluster *=.*\n", re.MULTILINE)

_MOUNTS: Final = Path("/proc/self/mountinfo")
_NODE_DATA: Final = ("log", "generation")
"""The node's entries in its data directory. The log moves first, so that it is never left without its generation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Remains:
    """The surviving contents of a node's data directory.

    ledger, log: None if nothing could be read; `trouble` then gives the reason.
    generation: the generation of the data in the directory, which may differ from the configured one.
    """

    config: NodeConfig
    ledger: Ledger | None = None
    log: Offline | None = None
    trouble: str | None = None
    generation: int = 1

    @property
    def undecided(self) -> int:
        """The number of transactions without a decision."""
        return 0 if self.ledger is None else sum(txn.decision is None for txn in self.ledger.unfinished.values())

    def describe(self) -> str:
        """A one-line description of the node's data."""
        if self.ledger is None or self.log is None:
            return f"{self.config.node}: {self.trouble}"
        joining = "" if self.log.voter else ", was rejoining after losing its disk"
        if self.log.damaged:
            joining += "; its directory is damaged, so later entries may be unreadable"
        if self.generation != self.config.generation:
            joining += f"; data of generation {self.generation}"
        if self.log.members and self.log.members != {peer.id for peer in self.config.nodes}:
            joining += f"; its log lists the members {listed(self.log.members)}, unlike its configuration"
        if (time := self.ledger.time).at:
            joining += f"; its data ends at {timestamp(time.at + time.ahead)}"
        return (
            f"{self.config.node}: committed up to entry {self.log.committed} of {self.log.last}, epoch "
            f"{self.ledger.epoch}, {len(self.ledger)} transactions, {self.undecided} undecided{joining}"
        )


class _ValidatingLedger:
    """Wraps a ledger to validate every row of a snapshot, which a starting node has no time to do.

    The surviving disks of a lost cluster may be damaged, and a restore would validate the rows anyway.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.whole_log: list[bytes] | None = []
        """The applied commands, or None if a snapshot precedes them."""

    def apply(self, command: bytes) -> object:
        if self.whole_log is not None:
            self.whole_log.append(command)
        return self._ledger.apply(command)

    def restore(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        """Raises `Malformed`, `NeedsNewer`."""
        held = list(pieces)
        put = self._ledger.restore(held)
        looked = Ledger(self._ledger.cluster)
        try:
            for piece in held:
                looked.feed(piece, foreign=True)
        except Newer as error:
            raise NeedsNewer(f"the snapshot holds {error}") from error
        self.whole_log = None
        return put


def examine(config: NodeConfig) -> Remains:
    """Read the surviving data of one node. Blocks. Raises `ProcessTrouble` if the node is running."""
    folder = config.data / "log"
    ledger = Ledger(config.cluster)
    try:
        if not has_log(folder):
            return Remains(config=config, trouble=f"there is no log in {folder}")
        generation = of_folder(config.data)
        reader = _ValidatingLedger(ledger)
        log = read_committed(folder, reader)
        if reader.whole_log is not None:
            check_cluster_name(config.cluster, reader.whole_log)
        if not log.voter and log.committed <= 1:
            return Remains(
                config=config, trouble="it started with an empty disk and has received no data from the other nodes"
            )
        if generation > 1 and not ledger.epoch_base:
            # Treating this empty log as the full history would abort transactions that the backup has as committed.
            return Remains(
                config=config, trouble="it was waiting for a backup to be restored, and holds no transactions"
            )
        return Remains(config=config, log=log, ledger=ledger, generation=generation)
    except FolderLocked as error:
        raise ProcessTrouble(
            f"{config.node} is running ({error}). Recovery is only for a cluster that has permanently lost half or "
            "more of its disks. In that case, stop the node first"
        ) from error
    except (CannotStart, OSError) as error:
        return Remains(config=config, trouble=f"cannot be read: {error}")


def choose(remains: Sequence[Remains], nodes: int) -> Remains:
    """Choose the node with the most entries known to be committed.

    Raises `ProcessTrouble` if no node is usable, or if no recovery is needed. `nodes` is the configured number of
    nodes, but the membership in the logs takes precedence. Older versions allowed the logs to name different founding
    members. There may then be two histories, and a majority of one list is not a majority of the other.
    """
    readable = [each for each in remains if each.log is not None]
    # An older generation may have the longer log, but lacks all that was decided since.
    newest = max((each.generation for each in readable), default=1)
    usable = [each for each in readable if each.generation == newest]
    logs = {each.config.node: each.log for each in usable if each.log is not None}
    voters = {node: log for node, log in logs.items() if log.voter and not log.damaged}
    latest = max(voters.values(), key=lambda log: log.committed, default=None)
    lists = {latest.members} if latest and latest.named else {log.members for log in voters.values() if log.members}
    if len(lists) == 1:
        (members,) = lists
        nodes, voters = len(members), {node: log for node, log in voters.items() if node in members}
    if nodes == 1 and voters:
        raise ProcessTrouble(
            "the log is intact, and a cluster of one node has no other node to recover from; start it, or restore a "
            "backup"
        )
    if len(lists) < 2 and len(voters) > nodes // 2:
        raise ProcessTrouble(
            f"{len(voters)} of {nodes} nodes have their logs, which is a majority, so no recovery is needed. Start "
            "those nodes. If another node has lost its disk, use `outlast members rejoin` (`outlast help OPERATIONS`)"
        )
    if not usable:
        said = "; ".join(each.describe() for each in remains)
        raise ProcessTrouble(
            f"there is nothing to recover from: {said}. A backup may help: `outlast restore` (`outlast help BACKUP`)"
        )
    return max(usable, key=lambda each: each.log.committed if each.log is not None else 0)


def backup_of(remains: Remains, *, now_ms: int) -> tuple[CopyHeader, Iterator[bytes]]:
    """Convert a node's surviving data to a backup: its header, and its contents in chunks."""
    ledger = remains.ledger
    assert ledger is not None, "chosen because it could be read"
    newest = ledger.newest()
    header = CopyHeader(
        cluster=ledger.cluster,
        level=ledger.level,
        epoch=ledger.epoch,
        generation=remains.generation,
        made_at=now_ms,
        transactions=len(ledger),
        undecided=remains.undecided,
        newest=None if newest is None else str(newest),
        certain=False,
    )
    return header, written(header, cut(ledger.snapshot()()))


def save_backup(remains: Remains, file: Path, *, now_ms: int) -> CopyHeader:
    """Write a node's surviving data to a synced backup that only its owner can read. Raises `ProcessTrouble`."""
    header, parts = backup_of(remains, now_ms=now_ms)
    try:
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with open(handle, "wb") as out:
            out.writelines(parts)
            out.flush()
            os.fsync(out.fileno())
        _sync_folder(file.absolute().parent)
    except OSError as error:
        raise ProcessTrouble(f"{file} cannot be written: {error.strerror}; nothing else was changed") from error
    return header


def is_mount_point(path: Path) -> bool:
    """Unlike `Path.is_mount`, this also recognizes a bind mount from the same file system."""
    if path.is_mount():
        return True
    if not _MOUNTS.exists():
        return False
    name = os.fsencode(path.parent.resolve() / path.name)
    escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % ord(found[0]), name)
    return any(line.split(b" ")[4] == escaped for line in _MOUNTS.read_bytes().splitlines())


def must_stay(config: NodeConfig) -> bool:
    """Whether renaming the data directory would take away the node's disk, its TOML file, or a configured file."""
    if config.data.is_symlink() or is_mount_point(config.data):
        return True
    data = config.data.resolve()
    needed = [path.absolute() for path in _paths_in(config) if path is not config.data]
    # A path can be a link in the directory, or a link to a file in the directory.
    return any(each.resolve().is_relative_to(data) for path in needed for each in (path, path.parent))


def _paths_in(setting: object) -> Iterator[Path]:
    if isinstance(setting, Path):
        yield setting
    elif is_dataclass(setting):
        for each in fields(setting):
            yield from _paths_in(getattr(setting, each.name))


def require_next_generation(config: NodeConfig, aside: Path) -> None:
    """Keep the node from starting until its `generation` is raised. Raises `ProcessTrouble`.

    A supervisor restarts a node that has exited. Without its data, a single node would form a new, empty cluster.
    """
    try:
        if not config.data.exists():
            old = aside.stat()
            config.data.mkdir(mode=stat.S_IMODE(old.st_mode))
            if os.geteuid() == 0:
                os.chown(config.data, old.st_uid, old.st_gid)
        mark(config.data, config.generation + 1)
    except OSError as error:
        raise ProcessTrouble(
            f"the old data is now in {aside}, but {config.data} cannot be prepared for the new cluster: "
            f"{error.strerror}. Set `generation = {config.generation + 1}` before the node starts, and then restore "
            "the new backup"
        ) from error


def set_aside(config: NodeConfig, *, in_place: bool = False) -> Path | None:
    """Rename the data directory, so that the node starts empty, and return the new path. Raises `ProcessTrouble`.

    in_place: keep the directory, and move the node's data into a new subdirectory.
    """
    if not config.data.exists():
        return None
    stem = config.data / "data" if in_place else config.data
    for number in range(1, 1000):
        aside = stem.with_name(f"{stem.name}.generation-{config.generation}" + (f".{number}" if number > 1 else ""))
        if not aside.exists():
            break
    try:
        if in_place:
            aside.mkdir(mode=0o700)
            for name in _NODE_DATA:
                if (config.data / name).exists():
                    (config.data / name).rename(aside / name)
                    _sync_folder(aside)
        else:
            config.data.rename(aside)
        _sync_folder(aside.parent)
    except OSError as error:
        raise ProcessTrouble(f"the data in {config.data} cannot be moved to {aside}: {error.strerror}") from error
    return aside


def note_generation(file: Path, generation: int) -> None:
    """Set the generation in a node's TOML file, replacing the file atomically. Raises `ProcessTrouble`."""
    line = f"generation = {generation}\n"
    try:
        text = text_in(file)
        if _GENERATION.search(text):
            changed = _GENERATION.sub(line, text, count=1)
        else:
            changed = _CLUSTER.sub(lambda found: found[0] + line, text, count=1)
        draft = file.with_suffix(".partial")
        handle = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, file.stat().st_mode & 0o777)
        with open(handle, "w", encoding="utf-8") as out:
            out.write(changed)
            out.flush()
            os.fsync(out.fileno())
        draft.replace(file)
        _sync_folder(file.parent)
    except OSError as error:
        raise ProcessTrouble(f"{file} cannot be changed: {error.strerror}") from error


def backup_name(folder: Path, now_ms: int) -> Path:
    """The path of the backup that a recovery writes."""
    stamp = datetime.fromtimestamp(now_ms / 1000, UTC).strftime("%Y%m%d-%H%M%S")
    return folder / f"recovered-{stamp}.outlast"


def _sync_folder(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
