"""Floors: every transaction that a participant is allowed to forget has ended, and will never be asked about again.

No two-phase commit below any participant's floor is unfinished. Sagas are not covered by floors.
"""

from typing import TYPE_CHECKING

from outlast.coordinator.ledger.lost_range import EPOCH_MARGIN, first_of
from outlast.coordinator.ledger.verdicts import Verdict
from outlast.coordinator.protocol.entries import Reconciled
from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.protocol.registry import SAGA
from tests.simulation.checkers.base import Checker

if TYPE_CHECKING:
    from outlast.coordinator.ledger.ledger import Ledger
    from outlast.coordinator.ledger.verdicts import Applied
    from tests.simulation.bank import Bank
    from tests.simulation.world import World


class FloorsHold(Checker):
    name = "floors"

    def __init__(self) -> None:
        super().__init__()
        self._open: set[int] = set()
        """The numbers of the unfinished transactions."""
        self._closed: set[int] = set()
        self._heard: dict[str, int] = {}
        self._told_from = 0
        """The least floor that can come from the cluster that is there now: one that is lost knew nothing better."""

    def anew(self, world: World, copy: Ledger) -> None:
        # Whatever became of it later: what the copy holds unfinished is so again, as it was.
        self._open = {number for number, txn in copy.unfinished.items() if txn.protocol != SAGA}
        self._closed -= self._open
        self._told_from = first_of(copy.epoch + EPOCH_MARGIN)

    def applied(self, node: str, result: Applied) -> None:
        txn, entry = result.txn, result.entry
        if isinstance(entry, Reconciled) and entry.decision is None and result.verdict is Verdict.APPLIED:
            gone = Gid.parse(entry.gid)
            assert gone is not None
            self._closed.add(gone.number)
            self._open.discard(gone.number)
        parsed = None if txn is None else Gid.parse(txn.gid)
        if txn is None or txn.protocol == SAGA or parsed is None or parsed.number in self._closed:
            return
        if txn.ended_at is not None:
            self._closed.add(parsed.number)
            self._open.discard(parsed.number)
        else:
            self._open.add(parsed.number)

    def bank_changed(self, bank: Bank) -> None:
        for horizon in bank.tables["horizons"].values():
            if horizon.floor == self._heard.get(bank.name):
                continue
            self._heard[bank.name] = horizon.floor
            if horizon.floor < self._told_from:
                continue
            for number in sorted(self._open):
                if number < horizon.floor:
                    self.complain(f"{Gid.of_number('sim', number)} is below the floor of {bank.name}")
