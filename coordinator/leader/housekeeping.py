"""Periodic work: the leader expires old transactions, logs the time, and warns about outdated nodes.

In addition, every node compares its wall clock with those of the others.

Transactions expire in bounded batches, one at a time, so that applying a batch never stalls a node for long.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from typing import Final

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.log import ReplicatedLog

from ..config import NodeConfig
from ..ledger.ledger import Ledger
from ..ledger.outcomes_by_key import OUTLINE_BYTES
from ..ledger.verdicts import Applied
from ..levels import ENTRY_LEVELS, HISTORY, LASTING_KEYS, OLDEST
from ..protocol.entries import Dated, Entry, Forgotten
from .clock_skew import wrong_clocks
from .leader_time import SILENT_AT_REST_MS, SILENT_MS, LeaderTime
from .metrics import Metrics

_log = logging.getLogger(__name__)

FORGET_AT_ONCE: Final = 5_000
"""The most transactions that one `Forgotten` removes. Each covered key counts as one more."""

HISTORY_MS: Final = 30 * 86_400_000
"""How long transactions can be looked at after they have left the table."""

WARN_AGAIN_AFTER_MS: Final = 3_600_000
"""The warning about keys that expire early is repeated only if none has done so for this long."""

NEXT_PIECE_S: Final = 0.05
"""The pause before the next batch, when more transactions have expired than one batch removes."""


@dataclass(slots=True, eq=False, kw_only=True)
class Housekeeper:
    """The periodic work of one node. It runs on every node, but expires transactions only on the leader."""

    config: NodeConfig
    ledger: Ledger
    log: ReplicatedLog
    clock: Clock
    time: LeaderTime
    metrics: Metrics
    propose: Callable[[Entry, int], asyncio.Future[Applied]]
    propose_some_time: Callable[[Entry, int], None]
    leads: Callable[[], bool]
    may_forget: Callable[[], bool]
    keys_dropped_at: int | None = None
    """When this node last expired keys early for lack of memory, in milliseconds since 1970."""
    _forgetting: bool = False
    _wrong_clocks: set[str] = field(default_factory=set)
    """Nodes whose clock differs from the others', as last reported in the node's log."""
    _behind: dict[str, int] = field(default_factory=dict)
    """Nodes that announce less than the cluster's level, as last reported in the node's log."""
    _restored_at: int = 0
    """The latest possible time of the restore, in milliseconds since 1970; 0 if there was none.

    Unused once the log time has started, because a restore restarts the log time.
    """

    def step_down(self) -> None:
        """Ignore earlier proposals when this node leads again."""
        self._forgetting = False

    def note_restore(self) -> None:
        """Check whether the state comes from a restore. Every node does this, because the next leader has to know."""
        if self.ledger.lost is not None:
            self._restored_at = self.ledger.lost.since
        elif self.ledger.epoch_base and not self._restored_at:
            # The lost range is closed, and nothing else shows when the restore was: it may have been a moment ago.
            self._restored_at = self.clock.wall_ms()

    def round(self) -> float:
        """Do what is due; return in how many seconds to call this again."""
        pause_s = self.config.timing.housekeeping_s
        if self._forgetting:
            pause_s = min(pause_s, NEXT_PIECE_S)  # a full pause after each batch would cap the rate of expiry
        elif self.may_forget() and not self._keeps_all():
            pause_s = self._forget()
        if self.leads():
            self.tell_time()
            self._warn_of_what_is_behind()
        self._compare_clocks()
        self.metrics.retained.set(len(self.ledger))
        self.metrics.keys_ratio.set(len(self.ledger.outlines) / max(1, self._room_for_keys()))
        return pause_s

    def tell_time(self) -> None:
        """Log the time, if it is due."""
        ledger = self.ledger
        holds_any = len(ledger) or len(ledger.outlines)
        silent_ms = SILENT_MS if ledger.unfinished else SILENT_AT_REST_MS if holds_any else inf
        entry = self.time.to_say(ledger.time, ledger.level, silent_ms)
        if entry is not None:
            self.propose_some_time(entry, 20)

    def _forget(self) -> float:
        before = self.time.now_ms() - int(self.config.limits.retention_s * 1000)
        # At level 1 the entry's floor must never fall. Higher levels also expire batches below the ledger's floor.
        least = self.ledger.floor if self.ledger.level == OLDEST else -1
        floor, found = least, 0
        for number, _ in self.ledger.forgettable(before):
            floor = max(least, number)
            found += 1 + self.ledger.covered_count(number)
            if found >= FORGET_AT_ONCE:
                break
        keys, old = self._old_keys()
        history, since = 0, 0
        if self.ledger.level >= HISTORY and self.config.limits.history_bytes:
            history, since = self.config.limits.history_bytes, self.time.now_ms() - HISTORY_MS
        if found or old or self.ledger.past.exceeds(history, since):
            # Only one at a time: while the log is slow, another one would find the same transactions again.
            self._forgetting = True
            entry = Forgotten(floor=floor, before=before, keys=keys, history=history, since=since)
            self.propose(entry, 60).add_done_callback(self._forgot)
        return NEXT_PIECE_S if max(found, old) >= FORGET_AT_ONCE else self.config.timing.housekeeping_s

    def _old_keys(self) -> tuple[int | None, int]:
        """The number up to which outlines (keys that have outlived their transactions) expire, and how many do."""
        if self.ledger.level < LASTING_KEYS:
            return None, 0
        before = self.time.now_ms() - int(self.config.limits.key_retention_s * 1000)
        old = list(islice(self.ledger.old_outlines(before, self._room_for_keys()), FORGET_AT_ONCE))
        overdue = islice(self.ledger.old_outlines(before, len(self.ledger.outlines)), len(old))
        if sum(1 for _ in overdue) < len(old):
            self._note_dropped_keys()
        return (old[-1] if old else -1), len(old)

    def _note_dropped_keys(self) -> None:
        now_ms = self.clock.wall_ms()
        if self.keys_dropped_at is None or now_ms - self.keys_dropped_at > WARN_AGAIN_AFTER_MS:
            _log.warning(
                "idempotency keys are expiring before key_retention_s, so a late retry would run its transaction "
                "twice: raise max_retained_bytes on all nodes"
            )
        self.keys_dropped_at = now_ms

    def _room_for_keys(self) -> int:
        """How many outlines fit. They use only memory that transactions leave free, so they never block a request."""
        return max(0, self.config.limits.max_retained_bytes - self.ledger.size) // OUTLINE_BYTES

    def _forgot(self, done: asyncio.Future[Applied]) -> None:
        self._forgetting = False
        if not done.cancelled() and (error := done.exception()) is not None:
            _log.info("cannot expire old transactions yet: %s", error)

    def _keeps_all(self) -> bool:
        """Whether to expire nothing while there is room, because timestamps may be from a wrong clock or a backup.

        After a restore, clients come back to ask for the outcomes of their requests.
        """
        began = self.ledger.time.began
        if began is None and self.ledger.level >= ENTRY_LEVELS[Dated]:
            return True  # the log time is about to start
        age_ms = self.time.now_ms() - (self._restored_at if began is None else began)
        limits, ledger = self.config.limits, self.ledger
        has_room = len(ledger) < limits.max_retained / 2 and ledger.size < limits.max_retained_bytes / 2
        return has_room and age_ms < limits.retention_s * 1000

    def _compare_clocks(self) -> None:
        """Compare the nodes' wall clocks. No decision depends on them, but displayed timestamps do."""
        ahead_s = {self.log.node: 0.0, **self.log.ahead_s()}
        self.metrics.clock_ahead_s.clear()
        for node, each_s in ahead_s.items():
            self.metrics.clock_ahead_s.labels(node).set(each_s)
        found = wrong_clocks(ahead_s)
        for node in found.keys() - self._wrong_clocks:
            _log.warning(
                "%s: %s; timestamps will be wrong while it is the leader (`outlast help TROUBLESHOOTING`)",
                node,
                found[node],
            )
        self._wrong_clocks = set(found)

    def _warn_of_what_is_behind(self) -> None:
        """Warn of a node that came back with older software, or whose level was limited too late."""
        level = self.ledger.level
        behind = {node: known for node, known in self.log.understands().items() if known is not None and known < level}
        if behind != self._behind:
            for node, known in behind.items():
                _log.warning(
                    "%s announces level %d, but this cluster is at level %d, which cannot be lowered: upgrade the "
                    "node, or raise its compatibility.highest_level (`outlast help OPERATIONS`)",
                    node,
                    known,
                    level,
                )
        self._behind = behind
