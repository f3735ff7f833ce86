"""Spaces out a recurring query, so that it takes only a small share of the database's time."""

from collections import deque
from typing import Final

_RUNS: Final = 3


class Pacing:
    """When a query may run next.

    factor: the pause, as a multiple of the query's cost.
    longest_s: limits the delay of events if every run is slow.

    The cost is the shortest of the last few durations. A single slow run says little about the query, because it may
    have waited for a connection, for a lock or, on SQLite, for an operation.
    """

    def __init__(self, factor: float, *, shortest_s: float = 0.0, longest_s: float) -> None:
        self._factor, self._shortest_s, self._longest_s = factor, shortest_s, longest_s
        self._durations_s = deque([0.0] * _RUNS, maxlen=_RUNS)
        self.due_s = 0.0

    def ran(self, duration_s: float, now_s: float) -> None:
        """Schedules the next run after one that has just ended."""
        self._durations_s.append(duration_s)
        pause_s = min(self._factor * min(self._durations_s), self._longest_s)
        self.due_s = now_s + max(pause_s, self._shortest_s)
