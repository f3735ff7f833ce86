"""Resumes the previous leader's unfinished transactions on a new leader, in small batches.

Adopting all at once could take longer than the followers wait for a heartbeat. They would elect another leader, which
would have just as much to do.

Two-phase commit transactions come first, because they hold locks. There may be far more sagas, many of which wait for
days. Sagas are adopted in smaller batches, with pauses that leave most of the time to other work.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from outlast.cluster.replication.clock import Clock

from ..ledger.ledger import Ledger
from ..protocol.registry import SAGA
from ..protocol.transaction import Transaction
from .floor import Floor
from .open_sagas import OpenSagas
from .running import RunningTransactions
from .timers import Timers

_log = logging.getLogger(__name__)

ADOPTED_AT_ONCE: Final = 500
"""Transactions that are adopted before other work gets a turn."""

SAGAS_AT_ONCE: Final = 50
"""Sagas that are adopted before other work gets a turn."""

_PAUSE: Final = 3.0
"""The pause after a batch of sagas, as a multiple of the time that the batch took."""


@dataclass(slots=True, eq=False, kw_only=True)
class Adoption:
    """The adoption of unfinished transactions by a new leader. The callback `adopt` starts driving one of them."""

    ledger: Ledger
    clock: Clock
    timers: Timers
    floor: Floor
    open_sagas: OpenSagas
    running: RunningTransactions
    adopt: Callable[[Transaction], None]

    def begin(self) -> int:
        """Start adopting all unfinished transactions, and return how many there are."""
        plain, sagas = [], []
        for number, txn in self.ledger.unfinished.items():
            if txn.protocol == SAGA:
                sagas.append(number)
            else:
                plain.append(number)
                # The floor covers all transactions before any message is sent, because it must never fall.
                self.floor.began(number)
        # The newest sagas come first: they are in progress, while the oldest are probably in long waits.
        self._some(iter(plain), reversed(sagas))
        return len(plain) + len(sagas)

    def _some(self, plain: Iterator[int], sagas: Iterator[int]) -> None:
        began_s = self.clock.monotonic_s()
        some = list(islice(plain, ADOPTED_AT_ONCE))
        if some:
            self._take(some)
            self.timers.later(0.0, self._some, plain, sagas)
            return
        some = list(islice(sagas, SAGAS_AT_ONCE))
        if some:
            self._take(some)
            for number in some:
                txn = self.ledger.unfinished.get(number)
                if txn is not None:
                    self.open_sagas.opened(number, txn.branches)
            self.timers.later(_PAUSE * (self.clock.monotonic_s() - began_s), self._some, plain, sagas)
        else:
            self.open_sagas.complete = True

    def _take(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            txn = self.ledger.unfinished.get(number)
            if txn is not None and txn.gid not in self.running:
                try:
                    self.adopt(txn)
                except Exception as error:  # noqa: BLE001 - one failure must not block the other transactions
                    _log.critical(
                        "unhandled exception while adopting %s; the transaction is not being driven",
                        txn.gid,
                        exc_info=error,
                    )
