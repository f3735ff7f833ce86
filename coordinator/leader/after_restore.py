"""Holds transactions back after a restore, until their fate since the backup is known.

A recovered cluster first waits for its backup. A transaction that is undecided in the backup may have been decided
later, so its participants are asked for their records (`coordinator.restore`) before any of them is asked to prepare.
Likewise, the participants of an unfinished saga are asked before any of its steps is executed or compensated.
"""

from ..config import NodeConfig
from ..errors import AwaitingCopy
from ..ledger.ledger import Ledger
from ..protocol.messages import Gid
from ..protocol.registry import SAGA
from ..protocol.transaction import Transaction


class AfterRestore:
    """Tracks which transactions this node holds back after a restore."""

    def __init__(self, config: NodeConfig, ledger: Ledger) -> None:
        self._config = config
        self._ledger = ledger
        self._released: set[str] = set()
        """Transactions from the backup that are no longer held back."""

    # -------------------------------------------------------------------------------------------- before the restore

    @property
    def awaits_copy(self) -> bool:
        """Whether this cluster was recreated and is still waiting for its backup to be restored.

        Without the backup it would report unknown gids as aborted, although they may have committed.
        """
        return self._config.generation > 1 and not self._ledger.epoch_base

    @property
    def is_unfinished(self) -> bool:
        """Whether the cluster is waiting for its backup, or is still reconciling it with the participants."""
        return self.awaits_copy or self._ledger.lost is not None

    def require_copy(self) -> None:
        """Raise `AwaitingCopy` while the cluster waits for its backup and so cannot answer for any transaction."""
        if self.awaits_copy:
            raise AwaitingCopy(
                f"generation {self._config.generation} of the cluster {self._config.cluster} is waiting for its "
                "backup: run `outlast restore FILE` (`outlast help BACKUP`); nothing was done"
            )

    # -------------------------------------------------------------------------------------------- transactions

    def is_open(self, gid: str) -> bool:
        """Whether the gid is in the lost range of a restore that is still being reconciled."""
        lost = self._ledger.lost
        parsed = None if lost is None else self._ledger.own_gid(gid)
        return parsed is not None and lost is not None and parsed.number in lost

    def is_unsure(self, txn: Transaction) -> bool:
        """Whether the transaction must not be decided now, because it may have been decided after the backup."""
        return self.holds(txn) if txn.protocol == SAGA else txn.decision is None and self.is_open(txn.gid)

    def never_expires(self, txn: Transaction) -> bool:
        """Whether the transaction's deadline is ignored. Sagas are exempt: reconciliation gives them new due times."""
        return txn.protocol != SAGA and self.is_open(txn.gid)

    def holds(self, txn: Transaction) -> bool:
        """Whether the transaction is held back, because it may have progressed after the restored backup was taken."""
        lost = self._ledger.lost
        if lost is None or txn.gid in self._released:
            return False
        if txn.protocol != SAGA:
            return txn.decision is None and self.is_open(txn.gid)
        number = Gid.number_in(self._ledger.cluster, txn.gid)
        return txn.ended_at is None and number is not None and number <= lost.high

    def is_released(self, gid: str) -> bool:
        """Whether the transaction has been reconciled and released."""
        return gid in self._released

    def release(self, gid: str) -> None:
        """Let this transaction take its normal course from here on."""
        self._released.add(gid)

    def drop(self, gid: str) -> None:
        """Forget a transaction that has left the ledger."""
        self._released.discard(gid)

    def clear(self) -> None:
        """Forget all releases. The next leader reconciles again."""
        self._released.clear()
