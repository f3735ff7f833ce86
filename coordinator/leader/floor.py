"""Computes the floor: the gid below which participants may drop their records of two-phase commits.

The floor is the lowest number of an unfinished two-phase commit. It only rises, because transactions begin in the order
of their numbers, and an ended transaction never becomes unfinished again.

All participants get the same floor, so an unfinished transaction also holds the records of participants that it does
not involve. A floor for each participant would be unsafe. Participants share their records if one server has two names
or two servers use one database, and the coordinator cannot tell. The highest floor then applies to all of them. Below
that floor, a participant refuses a pending prepare. Worse, it acknowledges the commit of a branch that an operator has
rolled back, because the missing record looks as if it had been pruned.

Transactions end in any order, so the numbers are kept in a heap. An ended number is dropped when it reaches the top.
"""

import heapq
from typing import Final

from ..ledger.ledger import Ledger

_ROOM: Final = 1000
"""A heap up to this size is never swept."""


class Floor:
    """The floor of one leader, as long as it leads."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._numbers: list[int] = []
        """A heap of the unfinished numbers, and of some that have ended since."""

    def began(self, number: int) -> None:
        """Add an unfinished two-phase commit that this leader has begun or taken over."""
        unfinished = self._ledger.unfinished
        if len(self._numbers) > _ROOM + 2 * len(unfinished):
            # A stuck transaction stays at the top, and would keep all later numbers in the heap.
            self._numbers = sorted(each for each in self._numbers if each in unfinished)
        heapq.heappush(self._numbers, number)

    def clear(self) -> None:
        """Forget all numbers, because this node is no longer the leader."""
        self._numbers.clear()

    def number(self) -> int | None:
        """The number below which participants may drop their records; None if no two-phase commit is unfinished."""
        numbers = self._numbers
        while numbers and numbers[0] not in self._ledger.unfinished:
            heapq.heappop(numbers)
        return numbers[0] if numbers else None
