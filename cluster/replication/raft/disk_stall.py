"""Notices that a node's disk has stopped completing writes without reporting an error, as a hung network volume does.

The followers can commit without the leader's disk, but only until its unsynced data reaches `unsynced_bytes_max`. The
leader would then refuse every proposal, while its heartbeats prevent an election. It must hand over instead.
"""

from ..storage.journal import DurableJournal


class DiskStall:
    """Measures how long the journal's writes have been waiting without any progress."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._durable_position = -1
        self._since_s = 0.0
        self.trouble: str | None = None
        """Describes the stall for operators, from the moment it reaches `limit_s` until a write completes."""

    def is_due(self, journal: DurableJournal, now_s: float) -> bool:
        """Returns True once for every `limit_s` of a stall. Call it at every tick."""
        durable = journal.durable_position
        is_stalled = self._durable_position == durable < journal.position
        if is_stalled and now_s - self._since_s < self._limit_s:
            return False
        self._durable_position, self._since_s = durable, now_s
        self.trouble = f"the disk has not completed a write for at least {self._limit_s:g} s" if is_stalled else None
        return is_stalled
