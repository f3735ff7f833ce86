"""The log time: a replicated clock by which transactions time out and expire, independent of any wall clock.

Every command carries a timestamp. If that came from the leader's wall clock, a leader whose clock is an hour ahead
would immediately expire everything that ended in the last hour, including the idempotency keys, and a retried request
would run twice. So the log keeps its own time:

    a node takes over   -->  it continues from the timestamp of the last applied command
    while it leads      -->  the time advances with its monotonic clock, which cannot be set

**Why nothing expires early.** Take two commands. The node that proposed the second either proposed the first too, or
applied it before taking over and counted from there. The difference between their timestamps is therefore time that
really passed, measured by successive leaders, and never more. A transaction that ended at the first command and expires
at the second, `retention_s` later in log time, was retained for at least that long. The same argument covers the time
from a transaction's start to its deadline.

**How late expiry can be.** The time after a failed leader's last command, and time without a leader, are not counted. A
cluster that was down for a week continues as if only a moment had passed, so returning clients still find the outcomes
of their requests. An idle leader logs the time periodically, so little time is lost.

**Displayed timestamps** are wall-clock times. The leader logs how far its wall clock is ahead of the log time
(`Dated`), and each timestamp is displayed with the offset that was valid at the time.

**How it starts.** The log time starts with the first `Dated`, at that leader's wall-clock time. Earlier commands carry
wall-clock timestamps, as older versions write them (see `levels.py`), and those may be wrong. Older transactions are
therefore treated as if they began and ended at the start of the log time; their own timestamps count only when memory
runs short. The same applies to transactions from a restored backup.
"""

from bisect import bisect_right
from math import inf
from operator import itemgetter
from typing import Any, Final

from ..protocol.entries import Dated, Header
from ..protocol.record import replace
from ..protocol.transaction import LAST_MS, Transaction
from ..reading.json_text import Malformed

DIFFERENCES_MAX: Final = 100
"""How many wall-clock offsets are kept. The oldest one also applies to all earlier timestamps."""


class LogTime:
    """The log time of one ledger. This is replicated state and reads no clock; times are milliseconds since 1970.

    at: the timestamp of the last applied command.
    began: when the log time started, or None if it has not started yet.
    differences: pairs of a log time and the wall clock's offset from then on, in milliseconds.
    """

    __slots__ = ("at", "began", "differences")

    def __init__(
        self, at: int = 0, began: int | None = None, differences: tuple[tuple[int, int], ...] = ((0, 0),)
    ) -> None:
        self.at = at
        self.began = began
        self.differences = differences

    def heard(self, header: Header) -> Header:
        """Advance to a command's timestamp. Returns its header, adjusted so that time never runs backwards."""
        if self.at <= header.at <= LAST_MS:
            self.at = header.at
            return header
        return replace(header, at=self.at)

    def dated(self, entry: Dated, at: int) -> None:
        """Record the wall clock's offset from `at` on. The first such entry starts the log time."""
        if self.began is None:
            self.at = self.began = min(max(at, 0), LAST_MS)
        self._differ(entry.ahead)

    def _differ(self, ahead: int) -> None:
        if ahead != self.ahead and abs(ahead) <= LAST_MS:
            self.differences = (*self.differences, (self.at, ahead))[-DIFFERENCES_MAX:]

    def restored(self, copied: LogTime, at: int) -> LogTime:
        """The log time after a backup is restored at `at`. Restored transactions age from the time of the restore."""
        if self.began is None and copied.began is None:
            return self
        began = min(max(at, copied.at + 1), LAST_MS)
        made = LogTime(began, began, copied.differences)
        made._differ(at + self.ahead - began)
        return made

    @property
    def ahead(self) -> int:
        """How far the wall clock is ahead of the log time, according to the latest `Dated`."""
        return self.differences[-1][1]

    @property
    def lag_made_up(self) -> int:
        """How far a restore has moved the log time towards the wall clock, on top of the time that really passed."""
        return 0 if self.began is None else max(0, self._ahead_at(self.began - 1) - self._ahead_at(self.began))

    # -------------------------------------------------------------------------------------------- for the ledger

    def latest_end(self, before: int) -> float:
        """The current log time. A later end time came from a wrong wall clock, and counts as old enough to expire.

        before: transactions that ended by this time are to expire. If it precedes the start of the log time, the result
            is infinite.
        """
        return self.at if self.began is not None and self.began <= before else inf

    def shown(self, txn: Transaction) -> Transaction:
        """Return the transaction with wall-clock timestamps, for display."""
        if len(self.differences) == 1 and not self.ahead:
            return txn
        branches = txn.branches
        if any(branch.resolved_at is not None or branch.due_at is not None for branch in branches):
            branches = tuple(
                replace(branch, resolved_at=self._date(branch.resolved_at), due_at=self._date(branch.due_at))
                for branch in branches
            )
        ahead = self._ahead_at(txn.started_at)
        return replace(
            txn,
            branches=branches,
            started_at=txn.started_at + ahead,
            # Keep the displayed deadline correct: it is later if the cluster was without a leader for a while.
            timeout_ms=txn.timeout_ms + self._ahead_at(txn.expires_at) - ahead,
            decided_at=self._date(txn.decided_at),
            ended_at=self._date(txn.ended_at),
            acknowledged_at=self._date(txn.acknowledged_at),
        )

    def shown_date(self, at: int) -> int:
        """Convert a log time to wall-clock time."""
        return at + self._ahead_at(at)

    def _date(self, at: int | None) -> int | None:
        return None if at is None else self.shown_date(at)

    def _ahead_at(self, at: int) -> int:
        return self.differences[max(1, bisect_right(self.differences, at, key=itemgetter(0))) - 1][1]

    # -------------------------------------------------------------------------------------------- snapshots

    def copy(self) -> LogTime:
        """An independent copy."""
        return LogTime(self.at, self.began, self.differences)

    def to_plain(self) -> list[Any]:
        """The time as a snapshot holds it."""
        return [self.at, self.began, [list(difference) for difference in self.differences]]

    @classmethod
    def of(cls, plain: Any) -> LogTime:
        """The inverse of `to_plain`. Raises `Malformed`, or a built-in error for a value of the wrong shape."""
        at, began, differences = plain
        found = tuple((since, ahead) for since, ahead in differences)
        dates = (0, *(since for since, _ahead in found), at)
        if not all(type(number) is int for number in (*dates, began, *(ahead for _since, ahead in found))):
            raise Malformed("a timestamp of the log time is not an integer")
        if not 0 <= began <= at <= LAST_MS or list(dates) != sorted(dates):
            raise Malformed("timestamps of the log time are out of range or out of order")
        if not 0 < len(found) <= DIFFERENCES_MAX or any(abs(ahead) > LAST_MS for _since, ahead in found):
            raise Malformed("wall-clock offsets of the log time are out of range")
        return cls(at, began, found)
