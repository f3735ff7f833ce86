"""The lost range: the gids whose outcome is unknown after a restore, because the backup predates it.

A backup shows the ledger at one moment. Everything the cluster did later is lost: new transactions, their decisions,
and decisions on transactions that are undecided in the backup. The following rules keep the restored cluster from
giving false answers.

**Epochs.** Epochs are Raft terms, and a new cluster starts at term 1. The ledger therefore has a base: epoch = base +
term. A restore sets the base far above the backup's epoch and the epochs that participants report, and thus above every
epoch that a lost cluster can have reached. No gid is issued twice, and participants do not mistake the new leader for
an old one. If the cluster's generation shows that other restores followed the backup, the base also lies above the
epochs that those can have used, in case no participant responds.

The generation does not reveal every earlier restore, because an operator may reuse it. If a participant does not report
its epoch, the base therefore also includes an offset from the wall clock (`offset_by_clock`). Two such restores are
then unlikely to share an epoch, in which the second would report wrong outcomes for the transactions of the first.

**The range.** Between the oldest undecided transaction in the backup and the base, a gid that is not in the table may
have existed and committed. Nothing is presumed about it. Queries get "not known yet" until the participants reveal the
outcome (`coordinator.restore.reconcile`), or all have shown that they hold no prepared branch of it. The range is then
closed: its gids that are not in the table count as expired, as below the floor, and never as aborted.

While the range is open, participants are sent no floor, because the records that they would drop may be the only trace
of a commit.

**Sagas.** Every unfinished saga in the backup, however old, is held until its participants have been asked for their
records (`coordinator.leader.after_restore`). The range does not extend down to it, because a saga may run for days.
"""

from dataclasses import dataclass
from typing import Any, Final

from ..protocol.messages import Gid
from ..protocol.registry import SAGA
from ..protocol.transaction import Transaction
from ..reading.json_text import Malformed

EPOCH_MARGIN: Final = 100_000
"""How many epochs the lost cluster may have begun after the backup was taken; each election takes one."""

EPOCH_MAX: Final = 9_999_999
"""The highest epoch: a gid has room for seven digits."""

EPOCH_USABLE_MAX: Final = 2**22 - 1
"""The highest epoch whose gids Outlast's own participants accept (`wire.NUMBER_LIMIT`)."""

CLOCK_OFFSETS: Final = range(1_000, 50_000)
"""The offsets that the wall clock selects from. The lowest leaves room for the elections of a restore without one."""

_RESTORE_STEP_MAX: Final = EPOCH_MARGIN + CLOCK_OFFSETS.stop
"""The most that one restore adds to the highest epoch that it knows."""

_RESTORES_ASSUMED_MAX: Final = 10
"""Limits the epochs that a restore skips, because an operator may raise the generation by far more than one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LostRange:
    """The gid numbers from `low` to `high`, inclusive.

    since: the time of the restore, in milliseconds since 1970.
    without: the participants that an operator has chosen not to wait for.
    """

    low: int
    high: int
    since: int
    without: tuple[str, ...] = ()

    def __contains__(self, number: int) -> bool:
        return self.low <= number <= self.high

    def holds_undecided(self, number: int, txn: Transaction) -> bool:
        """Whether the range cannot close until this transaction's outcome is known.

        Sagas are exempt, because they may continue for days after their participants have been asked.
        """
        return txn.decision is None and txn.protocol != SAGA and number in self

    def to_plain(self) -> list[Any]:
        """The range as a snapshot holds it."""
        return [self.low, self.high, self.since, list(self.without)]

    @classmethod
    def of(cls, plain: Any) -> LostRange:
        """The inverse of `to_plain`. Raises `Malformed`."""
        low, high, since, without = plain
        if not all(type(number) is int for number in (low, high, since)) or not 0 <= low <= high:
            raise Malformed("the bounds of the lost range are invalid")
        if not all(type(name) is str for name in without):
            raise Malformed("a participant name in the lost range is not a string")
        return cls(low=low, high=high, since=since, without=tuple(without))


def base_above(*epochs: int) -> int | None:
    """The epoch base for a restore, above all these epochs; None if it would no longer fit into a gid."""
    base = max(epochs) + EPOCH_MARGIN
    return base if base + EPOCH_MARGIN <= EPOCH_MAX else None


def offset_by_clock(base: int, wall_ms: int) -> int:
    """Raise an epoch base by an offset that grows by one per second, unless the usable epochs are about to run out.

    A gid has too few epochs for the whole timestamp, so the offset wraps around every 13.6 hours. That also limits the
    effect of a wrong clock. A later restore can thus get a lower base than an earlier one. Participants then reject its
    prepares, and it presumes nothing about the higher epochs. Its reconciliation tells the operator to restore again.
    """
    if base + _RESTORE_STEP_MAX > EPOCH_USABLE_MAX:
        return base
    return base + CLOCK_OFFSETS[wall_ms // 1000 % len(CLOCK_OFFSETS)]


def epoch_after_restores(epoch: int, restores: int) -> int:
    """The highest epoch base of a cluster that had reached `epoch`, and was then restored this many times.

    The result is limited so that it leaves usable epochs for one more restore. It can then be too low.
    """
    assumed = epoch + min(restores, _RESTORES_ASSUMED_MAX) * _RESTORE_STEP_MAX
    return min(assumed, EPOCH_USABLE_MAX - _RESTORE_STEP_MAX - EPOCH_MARGIN)


def last_of(epoch: int) -> int:
    """The highest number of an epoch."""
    return first_of(epoch + 1) - 1


def first_of(epoch: int) -> int:
    """The lowest number of an epoch."""
    return Gid("", epoch, 0).number
