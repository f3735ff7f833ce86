"""Computes each participant's floor: the gid below which the participant may drop its records.

The floor is the lowest gid number that is either unfinished at the participant, or undecided anywhere. It only rises,
because transactions begin in the order of their numbers, and neither a decision nor an end is ever taken back.

An undecided transaction holds every floor, for two reasons. If it is active, it may still enlist any participant. And
participants may share their records, when one server has two names or two servers use one database. A floor that is
sent to one of them then applies to the other, which would refuse a pending prepare below it. This delay is limited by
the transaction's timeout. A decided transaction can wait indefinitely for a participant that is down, so it holds only
the floors of its own participants.

Transactions end in any order, so the numbers are kept in heaps. An ended number is dropped when it reaches the top.
"""

import heapq
from collections.abc import Iterable
from typing import Final

from ..ledger.ledger import Ledger
from ..protocol.transaction import Branch

_ROOM: Final = 1000
"""Heaps up to this size are never swept."""


class Floors:
    """The floors of one leader, as long as it leads."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._naming: dict[str, list[int]] = {}
        """The numbers that name each participant, as a heap."""
        self._active: set[int] = set()
        self._undecided: list[int] = []
        """A heap of the undecided numbers, and of some that have been decided since."""

    @property
    def active(self) -> int:
        """How many transactions are active."""
        return len(self._active)

    def began(self, number: int, branches: Iterable[Branch]) -> None:
        """Add an unfinished transaction that this leader has begun or taken over."""
        self._drop_decided()
        self._push(self._undecided, number)
        self.name(number, branches)

    def name(self, number: int, branches: Iterable[Branch]) -> None:
        """Add the participants of these branches, which this unfinished transaction names."""
        for branch in branches:
            self._push(self._naming.setdefault(branch.participant, []), number)

    def opened(self, number: int) -> None:
        """Count an active transaction."""
        self._active.add(number)

    def closed(self, number: int) -> None:
        """Remove a transaction that is not active any more."""
        self._active.discard(number)

    def forget(self, participant: str) -> None:
        """Remove a participant that is not registered any more."""
        self._naming.pop(participant, None)

    def clear(self) -> None:
        """Forget all floors, because this node is no longer the leader."""
        self._naming.clear()
        self._active.clear()
        self._undecided.clear()

    def floor(self, participant: str) -> int | None:
        """The number below which the participant may drop its records; None if it has no unfinished transaction."""
        numbers = self._naming.get(participant, [])
        while numbers and numbers[0] not in self._ledger.unfinished:
            heapq.heappop(numbers)
        if not numbers:
            return None
        self._drop_decided()
        return min([numbers[0], *self._undecided[:1]])

    def _push(self, numbers: list[int], number: int) -> None:
        if len(numbers) > _ROOM and len(numbers) > 2 * len(self._ledger.unfinished):
            # A stuck transaction keeps all later numbers in the heap, and popping them all at once stalls the leader.
            numbers[:] = [old for old in numbers if old in self._ledger.unfinished]
            heapq.heapify(numbers)
        heapq.heappush(numbers, number)

    def _drop_decided(self) -> None:
        while self._undecided:
            txn = self._ledger.unfinished.get(self._undecided[0])
            if txn is not None and txn.decision is None:
                return
            heapq.heappop(self._undecided)
