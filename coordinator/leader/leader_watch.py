"""Warns in the node's log while the node knows of no leader.

Without this warning, a lost majority would leave only INFO lines about closed connections, as a routine restart does.
"""

import logging
from typing import Final

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.log import ReplicatedLog

_log = logging.getLogger(__name__)

WARN_AFTER_S: Final = 10.0
"""Longer than an election takes. The alert `OutlastNoLeader` waits equally long."""
WARN_AGAIN_AFTER_S: Final = 60.0


class LeaderWatch:
    """Measures for how long this node has been without a leader."""

    def __init__(self, log: ReplicatedLog, clock: Clock) -> None:
        self._log = log
        self._clock = clock
        self._since_s: float | None = None
        self._warned_s: float | None = None

    def check(self) -> None:
        """Called periodically. Logs a long absence of a leader, and its end."""
        now_s = self._clock.monotonic_s()
        if (leader := self._log.leadership().leader) is not None:
            if self._warned_s is not None:
                _log.warning("the cluster has a leader now: %s", leader)
            self._since_s = self._warned_s = None
            return
        if self._since_s is None:
            self._since_s = now_s
        due_s = self._since_s + WARN_AFTER_S if self._warned_s is None else self._warned_s + WARN_AGAIN_AFTER_S
        if now_s >= due_s:
            self._warned_s = now_s
            _log.warning(
                "%s has had no leader for at least %d s, so it cannot serve transactions. %s",
                self._log.node,
                now_s - self._since_s,
                self._advice(),
            )

    def _advice(self) -> str:
        missing = sorted(self._log.members().keys() - self._log.reachable() - {self._log.node})
        if not missing:
            return "Run `outlast doctor` to find the cause"
        return f"It is not connected to {', '.join(missing)}. Start the nodes that are down, or run `outlast doctor`"
