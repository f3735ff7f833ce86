"""Counts the leader's transactions for the metrics: branches in doubt, heuristic outcomes and stuck saga steps.

The counts are computed for each scrape instead of being maintained continuously, because scrapes are much rarer than
transactions.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from ..ledger.ledger import Ledger
from ..protocol.registry import SAGA
from ..protocol.transaction import Heuristic, Tally, Transaction
from .delivery.queues import ParticipantStatus, Stuck
from .running import Running
from .waiting import in_doubt

COUNTED_AT_ONCE: Final = 500
"""Transactions that are counted before other work gets a turn."""


@dataclass(slots=True, kw_only=True)
class Counts:
    """The counts for one scrape. Timestamps are milliseconds since 1970.

    looked_at: how many transactions were counted.
    active: the application-managed transactions that have not requested their commit yet.
    in_doubt: by participant, the branches that are or may be prepared and have not acknowledged the decision.
    in_doubt_since: by participant, the start of the oldest transaction with such a branch.
    oldest_started: the start of the oldest transaction in flight.
    heuristics: the heuristic outcomes that an operator has yet to resolve or acknowledge.
    stuck: by participant, the saga steps that need an operator.
    stuck_s: by participant, how long the oldest stuck step has been failing.
    """

    participants: Mapping[str, ParticipantStatus]
    looked_at: int = 0
    active: int = 0
    in_doubt: Counter[str] = field(default_factory=Counter)
    in_doubt_since: dict[str, int] = field(default_factory=dict)
    oldest_started: int | None = None
    heuristics: Counter[Heuristic] = field(default_factory=Counter)
    stuck: Counter[str] = field(default_factory=Counter)
    stuck_s: dict[str, float] = field(default_factory=dict)

    async def count(self, running: Iterable[Running], ledger: Ledger) -> None:
        """Count the running transactions and those kept for an operator, yielding to the event loop regularly."""
        for number, each in enumerate(list(running), 1):
            self.add(each.txn, each.tally)
            if number % COUNTED_AT_ONCE == 0:
                await asyncio.sleep(0)
        for number, kept in enumerate(list(ledger.kept), 1):
            txn = ledger.at(kept)
            self.looked_at += 1
            if txn is not None and txn.ended_at is not None and txn.heuristic is not None:  # else `add` has counted it
                self.heuristics[txn.heuristic] += 1
            if number % COUNTED_AT_ONCE == 0:
                await asyncio.sleep(0)

    def add(self, txn: Transaction, tally: Tally) -> None:
        """Count one more transaction, unless it has ended."""
        self.looked_at += 1
        if txn.ended_at is not None:
            return
        heuristic = txn.heuristic
        if heuristic is not None and (heuristic is Heuristic.CONTRADICTED or txn.kept):
            self.heuristics[heuristic] += 1
        if txn.protocol == SAGA:
            return  # a saga is never prepared, and may be days old
        if txn.active:
            self.active += 1
        if self.oldest_started is None or txn.started_at < self.oldest_started:
            self.oldest_started = txn.started_at
        for participant in in_doubt(txn, tally):
            self.in_doubt[participant] += 1
            since = self.in_doubt_since.get(participant)
            if since is None or txn.started_at < since:
                self.in_doubt_since[participant] = txn.started_at

    def add_stuck(self, steps: Iterable[Stuck]) -> None:
        """Count steps of sagas that are stuck."""
        for participant, for_s in steps:
            self.stuck[participant] += 1
            self.stuck_s[participant] = max(for_s, self.stuck_s.get(participant, 0.0))
