"""Raises the cluster's log level (see `coordinator.levels`), which makes rolling upgrades safe.

The leader raises the level once every node supports a higher one. Until then it rejects requests that need that level.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from outlast.cluster.replication.log import ReplicatedLog

from ..config import NodeConfig
from ..errors import NotBeforeUpgrade
from ..ledger.ledger import Ledger
from ..ledger.verdicts import Applied
from ..levels import MEMBERS, OLDEST, WIDE_NAMES, level_of_name
from ..protocol.entries import Entry, Raised
from .timers import Timers

_log = logging.getLogger(__name__)

LOOK_AGAIN_S: Final = 0.1
"""How often the leader checks which levels the nodes support, while the level can still rise."""


class ClusterLevel:
    """The cluster's level as one node knows it. The node raises it while it leads."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        ledger: Ledger,
        log: ReplicatedLog,
        timers: Timers,
        propose: Callable[[Entry, int], asyncio.Future[Applied]],
    ) -> None:
        self._announced = config.compatibility.announced
        self._ledger = ledger
        self._log = log
        self._timers = timers
        self._propose = propose
        self._raising = False

    def require(self, level: int, what: str) -> None:
        """Raise `NotBeforeUpgrade` if the cluster is below `level`. Call this before proposing entries of that level.

        what: the feature's name for the error message, in the plural, such as "application-managed transactions".
        """
        if self._ledger.level >= level:
            return
        behind = [
            f"{node} {self._unknown(node)}" if known is None else f"{node} announces level {known}"
            for node, known in sorted(self._log.understands().items())
            if known is None or known < level
        ]
        raise NotBeforeUpgrade(
            f"{what} need level {level}, and this cluster is at level {self._ledger.level}: "
            + (", ".join(behind) or "the cluster is about to raise its level")
            + "; nothing was done. Retry when every node runs the newer version, and none is held back by "
            "compatibility.highest_level"
        )

    def require_of_leader(self, level: int, what: str) -> None:
        """Like `require`, on a node that forwards the request: an older leader would only reject it as invalid."""
        if self._ledger.level >= level:
            return
        leader = self._log.leadership().leader
        understood = None if leader is None else self._log.understands().get(leader)
        if understood is not None and understood < level:
            self.require(level, what)

    def require_names(self, *names: str) -> None:
        """Raises `NotBeforeUpgrade` for a participant's or branch's name that lower levels do not allow."""
        if self._ledger.level >= WIDE_NAMES:
            return
        for name in names:
            self.require(level_of_name(name), f"names like {name!r}")

    def _unknown(self, node: str) -> str:
        return "has not announced its level yet" if node in self._log.reachable() else "is not connected"

    # -------------------------------------------------------------------------------------------- on the leader

    def understood(self) -> int:
        """The highest level that every node is known to support, capped by this node's configuration."""
        return min(self._announced, *(known or OLDEST for known in self._log.understands().values()))

    def watch(self) -> None:
        """Keep checking the nodes' levels, and raise the cluster's level once all of them support a higher one."""
        if self._ledger.level >= MEMBERS:
            self._log.name_members()
        if self._ledger.level >= self._announced:
            return
        level = self.understood()
        if level > self._ledger.level and not self._raising:
            self._raising = True
            self._propose(Raised(level=level), 20).add_done_callback(self._raised)
        self._timers.later(LOOK_AGAIN_S, self.watch)

    def _raised(self, done: asyncio.Future[Applied]) -> None:
        self._raising = False
        if not done.cancelled() and (error := done.exception()) is not None:
            _log.info("cannot raise the cluster's level yet: %s", error)
