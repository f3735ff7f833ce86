"""Spaces out a recurring query, so that it takes only a small share of the database's time."""

from collections import deque
from typing import Final

LONGEST_PAUSE_S: Final = 30.0
"""Limits the delay of events if every run of the query is slow."""

_RUNS: Final = 3


class Pacing:
    """When a query may run next. factor: the pause, as a multiple of the query's cost.

    The cost is the shortest of the last few durations. A single slow run says little about the query, because it may
    have waited for a connection, for a lock or, on SQLite, for an operation.
    """

    def __init__(self, factor: float, shortest_pause_s: float = 0.0) -> None:
        self._factor, self._shortest_pause_s = factor, shortest_pause_s
        self._durations_s = deque([0.0] * _RUNS, maxlen=_RUNS)
        self.due_s = 0.0

    def ran(self, duration_s: float, now_s: float) -> None:
        """Schedules the next run after one that has just ended."""
        self._durations_s.append(duration_s)
        pause_s = min(self._factor * min(self._durations_s), LONGEST_PAUSE_S)
        self.due_s = now_s + max(pause_s, self._shortest_pause_s)
