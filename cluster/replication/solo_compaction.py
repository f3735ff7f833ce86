"""Compacts a single node's log, with the thresholds and the snapshot files of a Raft node (`raft/compaction.py`).

Once a snapshot is durable, the log is trimmed to begin at the *previous* snapshot. A single node has no peer to copy
from, so that snapshot and the log after it are the only replacement for a newest snapshot that is damaged.

A failed compaction leaves the log complete, so the node keeps running and retries. Only `SyncFailed` stops the node.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass

from .log import OnFatal, StateMachine
from .raft.snapshot import Snapshot, Snapshots
from .settings import RaftSettings
from .solo_writer import Position, SoloWriter, check_room
from .storage.disk import Disk
from .storage.segments import SyncFailed

_log = logging.getLogger(__name__)

Frozen = Callable[[], Iterator[bytes]]
"""The result of `StateMachine.snapshot`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """The position up to which a durable snapshot holds the state, and the snapshot's size in bytes."""

    position: Position
    size: int


class SoloCompaction:
    """Takes snapshots of `machine`, and trims the log. Use only on the event loop's thread.

    `appender` is the thread that appends to `writer`. `newest` is the snapshot from which the node started, if any.
    """

    def __init__(
        self,
        *,
        node: str,
        term: int,
        machine: StateMachine,
        disk: Disk,
        snapshots: Snapshots,
        writer: SoloWriter,
        appender: Executor,
        newest: Checkpoint | None,
        settings: RaftSettings,
        failed: OnFatal,
    ) -> None:
        self._node = node
        self._term = term
        self._machine = machine
        self._disk = disk
        self._snapshots = snapshots
        self._writer = writer
        self._appender = appender
        self._newest = newest
        self._settings = settings
        self._failed = failed
        self._next_s = 0.0
        self.task: asyncio.Task[None] | None = None
        """The task that is compacting the log, if any."""

    def start_if_due(self) -> None:
        """Start a compaction if one is due. Call this only while the state reflects exactly the commands on disk."""
        end, settings = self._writer.end, self._settings
        last = self._newest or Checkpoint(position=Position(index=0, offset=0), size=0)
        if self.task is not None or (
            end.offset - last.position.offset < max(settings.snapshot_log_bytes, last.size)
            and end.index - last.position.index < settings.snapshot_log_entries
        ):
            return
        loop = asyncio.get_running_loop()
        if loop.time() < self._next_s:
            return
        try:
            frozen = [self._machine.snapshot()]
        except Exception as error:  # noqa: BLE001 - the log is complete, so the node keeps running
            self._retry_later(error)
            return
        self.task = loop.create_task(self._compact(frozen, end))

    async def _compact(self, frozen: list[Frozen], position: Position) -> None:
        loop = asyncio.get_running_loop()

        def written() -> Snapshot:
            # Free the frozen state on this thread: freeing a million rows takes too long for the event loop.
            return self._snapshots.write(position.index, self._term, self._while_there_is_room(frozen.pop()), {})

        try:
            snapshot = await loop.run_in_executor(None, written)
            _log.info("%s: wrote a snapshot at entry %d (%d bytes)", self._node, snapshot.index, snapshot.size)
            previous, self._newest = self._newest, Checkpoint(position=position, size=snapshot.size)
            if previous is not None:
                draft = await loop.run_in_executor(None, self._writer.begin_trim, previous.position)
                await loop.run_in_executor(self._appender, self._writer.finish_trim, draft)
        except SyncFailed as error:
            _log.critical("%s: compacting the log failed; this node must stop", self._node, exc_info=error)
            self._failed(error)
        except Exception as error:  # noqa: BLE001 - the log is complete, so the node keeps running
            self._retry_later(error)
        finally:
            self.task = None

    def _while_there_is_room(self, frozen: Frozen) -> Iterator[bytes]:
        for piece in frozen():
            check_room(self._disk, len(piece))
            yield piece

    def _retry_later(self, error: Exception) -> None:
        self._next_s = asyncio.get_running_loop().time() + self._settings.snapshot_retry_s
        trace = None if isinstance(error, OSError) else error
        _log.error("%s: cannot compact the log, which keeps growing: %s", self._node, error, exc_info=trace)
