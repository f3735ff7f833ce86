"""Tells participants which sagas are open, so that they can drop their records of all other sagas.

The floor of two-phase commit ignores sagas, which may stay open for days. Instead, participants periodically receive a
list with a floor of its own: every saga below that floor has ended, unless it is in the list. A saga that one list
omits has ended for good, so lists may safely be delayed or lost.

A list contains all open sagas, even those that do not involve the participant. A participant may be registered under
two names, or share its database with another one, and then the records are in the same table. Also, after a restore
every participant is asked whether a saga that the backup lacks has ended.

A participant receives a list when about as many of its sagas have ended as there are open sagas, so the cost per saga
is constant. If fewer have ended, it receives a list after a few minutes.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from outlast.cluster.replication.clock import Clock

from ..ledger.ledger import Ledger
from ..protocol.transaction import Branch, StepKind
from ..reading.json_text import json_bytes
from ..wire import open_sagas_to_wire
from .delivery.delivery import Delivery

LEAST_ENDED: Final = 1_000
"""The minimum number of ended sagas that triggers a list before `LATEST_S` has passed."""

LATEST_S: Final = 180.0
"""After this time, a single ended saga triggers a list."""

BYTES_AT_ONCE: Final = 8 << 20
"""The total size of the lists sent in one round. The remaining participants get theirs in the next round."""


@dataclass(slots=True, eq=False)
class _ListSent:
    """The last list that was sent to one participant.

    sent_s: when it was sent, on the monotonic clock.
    ended: how many of the participant's sagas have ended since then, or since this node became leader.
    """

    sent_s: float
    ended: int = 0

    def lost(self, ended: int) -> None:
        """Note that a list did not arrive, so that its `ended` sagas count towards the next one."""
        self.ended += ended


class OpenSagas:
    """Tracks the open sagas on the leader, and the lists that were sent to participants."""

    def __init__(self, *, ledger: Ledger, clock: Clock, delivery: Delivery, epoch: Callable[[], int | None]) -> None:
        self._ledger = ledger
        self._clock = clock
        self._delivery = delivery
        self._epoch = epoch
        self._open: set[int] = set()
        self._participants: dict[str, _ListSent] = {}
        self.complete = False
        """Whether all open sagas are known; before that no list is sent."""

    def opened(self, number: int, branches: Iterable[Branch]) -> None:
        """Add an open saga."""
        self._open.add(number)
        for branch in branches:
            if branch.kind is not StepKind.WAIT and branch.participant not in self._participants:
                self._participants[branch.participant] = _ListSent(self._clock.monotonic_s())

    def ended(self, number: int, branches: Iterable[Branch]) -> None:
        """Remove a saga that has ended."""
        if number not in self._open:
            return
        self._open.remove(number)
        for name in {branch.participant for branch in branches}:
            if name in self._participants:
                self._participants[name].ended += 1

    def forget(self, participant: str) -> None:
        """Remove a participant that is not registered any more."""
        self._participants.pop(participant, None)

    def clear(self) -> None:
        """Forget everything, because this node is no longer the leader."""
        self._open.clear()
        self._participants.clear()
        self.complete = False

    def tell(self) -> None:
        """Send the lists that are due."""
        epoch, newest = self._epoch(), self._ledger.newest()
        if epoch is None or newest is None or not self.complete or self._ledger.lost is not None:
            return  # after a restore, participants' records may be the only trace of sagas that the backup lacks
        now_s, body, size = self._clock.monotonic_s(), b"", 0
        for name, last in self._participants.items():
            participant = self._ledger.participants.get(name)
            wanted = max(LEAST_ENDED, len(self._open)) if now_s - last.sent_s < LATEST_S else 1
            if participant is not None and last.ended >= wanted and size < BYTES_AT_ONCE:
                if not body:
                    # No saga up to the newest number can begin any more.
                    body = json_bytes(open_sagas_to_wire(self._ledger.cluster, epoch, newest.number + 1, self._open))
                self._delivery.tell(participant, "/open_sagas", body, partial(last.lost, last.ended))
                last.ended, last.sent_s, size = 0, now_s, size + len(body)
