"""Log compaction: decides when to take a snapshot, and how much of the log to keep afterwards.

A snapshot is due after `snapshot_log_entries` entries, or once the applied bytes reach the size of the last snapshot
(at least `snapshot_log_bytes`). The state is frozen on the event loop, then encoded and written on a thread. Once the
snapshot is durable, the log is trimmed to begin at the *previous* snapshot (`snapshot.py` explains why).

A failure to encode the state does not stop the node. The state is the same on all nodes, so all of them would stop, and
would do so again after every restart. Instead the error is logged, the log keeps growing, and the snapshot is retried.

A leader keeps more of its log while a follower is catching up. Otherwise a slow follower would receive one snapshot
after another, each outdated on arrival. That would happen under load, when snapshots cost most.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from ..clock import Clock
from ..log import StateMachine
from ..settings import RaftSettings
from ..storage.disk import NO_ROOM
from ..storage.segments import SyncFailed
from ..voters.voter_status import Incarnation
from .replica import Replica
from .snapshot import Snapshot, Snapshots

_log = logging.getLogger(__name__)

KEPT_FOR_OTHERS: Final = 4
"""For how many consecutive snapshots the log keeps entries for a slow follower.

The limit bounds memory and disk use.
"""


class Compaction:
    """Takes snapshots of one node's state, and trims its log. Use only on the event loop's thread."""

    def __init__(
        self,
        *,
        node: str,
        replica: Replica,
        machine: StateMachine,
        snapshots: Snapshots,
        joined: Mapping[str, Incarnation],
        newest: Snapshot | None,
        failed: Callable[[BaseException], None],
        settings: RaftSettings,
        clock: Clock,
    ) -> None:
        self._node = node
        self._replica = replica
        self._machine = machine
        self._snapshots = snapshots
        self._joined = joined
        """The latest incarnation of each node, as of the applied entries."""
        self._newest = newest
        """The newest snapshot, whether taken here or received."""
        self._failed = failed
        self._settings = settings
        self._clock = clock
        self._next_s = 0.0
        self._kept = 0
        """For how many consecutive snapshots the log has kept more than this node needs."""
        self._over = False
        self.task: asyncio.Task[None] | None = None
        """The task that is writing a snapshot, if any."""

    def take_if_due(self, now_s: float) -> None:
        """Start a snapshot if one is due."""
        replica, settings, last = self._replica, self._settings, self._newest
        if self.task is not None or now_s < self._next_s:
            return
        index, since = (0, settings.snapshot_log_bytes) if last is None else (last.index, last.size)
        if (
            replica.applied_bytes < max(settings.snapshot_log_bytes, since)
            and replica.applied_index - index < settings.snapshot_log_entries
        ) or replica.applied_index <= index:
            return
        replica.applied_bytes = 0
        self.task = asyncio.get_running_loop().create_task(self._take())
        self.task.add_done_callback(self._took)

    def installed(self, snapshot: Snapshot) -> None:
        """Note that the state was replaced by this snapshot, received from a leader."""
        self._newest = snapshot

    def lost(self) -> None:
        """Replace the newest snapshot, which is unusable. The log stays, because the previous snapshot needs it."""
        self._newest = None
        if self.task is None:
            self._replica.applied_bytes += self._settings.snapshot_log_bytes

    def end(self) -> None:
        """Change nothing from now on; a snapshot that is being written has no effect."""
        self._over = True

    async def _take(self) -> None:
        replica, snapshots = self._replica, self._snapshots
        index = replica.applied_index
        term = replica.term_at(index)
        assert term is not None
        frozen: list[Callable[[], Iterator[bytes]]] = []
        joined = dict(self._joined)

        def written() -> Snapshot:
            # Free the frozen state on this thread: freeing a million rows takes too long for the event loop.
            return snapshots.write(index, term, frozen.pop()(), joined)

        try:
            frozen.append(self._machine.snapshot())
            snapshot = await asyncio.get_running_loop().run_in_executor(None, written)
        except SyncFailed:
            raise
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            _log.error("%s: no disk space for a snapshot: %s", self._node, error)
            self._try_again()
            return
        except Exception as error:  # noqa: BLE001 - not a disk failure, so the node keeps running
            _log.critical("%s: cannot write a snapshot of the state at entry %d", self._node, index, exc_info=error)
            self._try_again()
            return
        if self._over or (self._newest is not None and self._newest.index > snapshot.index):
            return
        _log.info("%s: wrote a snapshot at entry %d (%d bytes)", self._node, snapshot.index, snapshot.size)
        previous, self._newest = self._newest, snapshot
        if previous is not None:
            replica.compact(self._beginning(previous.index))

    def _try_again(self) -> None:
        self._next_s = self._clock.monotonic_s() + self._settings.snapshot_retry_s
        self._replica.applied_bytes += self._settings.snapshot_log_bytes

    def _beginning(self, own: int) -> int:
        """The index at which the log may begin, given that this node itself needs the entries from `own` on."""
        needed = min([own, *self._replica.followers.needed()])
        if needed < own and self._kept < KEPT_FOR_OTHERS:
            self._kept += 1
            return needed
        self._kept = 0
        return own

    def _took(self, task: asyncio.Task[None]) -> None:
        self.task = None
        error = task.exception()
        if error is not None:
            self._failed(error)
