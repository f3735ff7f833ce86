"""The transactions that this leader drives, with their soft state and running totals."""

from collections.abc import Mapping
from dataclasses import dataclass

from ..protocol.effects import Send
from ..protocol.entries import Entry
from ..protocol.messages import Done, Refused
from ..protocol.record import replace
from ..protocol.registry import SAGA
from ..protocol.transaction import NOTHING_HEARD, Tally, Transaction, VoteKind


@dataclass(slots=True, eq=False)
class Running:
    """A transaction that this leader drives, and its soft state.

    bulk: the size of its payloads and results, as counted in `RunningTransactions.bulk`.
    expired: the last due time that was set for it has passed.
    proposed: the entry that has been proposed but not yet applied.
    owed: by branch, the messages from the last call of the protocol's `owed`; None before the first call.
    date: the next due time, from the same call.
    completing: the number of requests to complete a step whose entries have been proposed but not yet applied.
    sealed: the transaction as its seal will leave it, if the votes were requested before `Sealed` was logged.
    """

    txn: Transaction
    tally: Tally = NOTHING_HEARD
    bulk: int = 0
    expired: bool = False
    proposed: Entry | None = None
    owed: Mapping[str, Send] | None = None
    date: int | None = None
    sealed: Transaction | None = None
    completing: int = 0


class RunningTransactions(dict[str, Running]):
    """All running transactions, by gid.

    undecided: the number of undecided transactions, excluding sagas.
    sagas: the number of sagas.
    bulk: the total size of all payloads and results, in bytes.
    """

    def __init__(self) -> None:
        super().__init__()
        self.undecided = self.sagas = self.bulk = 0

    def enter(self, txn: Transaction) -> Running:
        """Add a transaction."""
        running = self[txn.gid] = Running(txn)
        if txn.protocol == SAGA:
            self.sagas += 1
        elif txn.decision is None:
            self.undecided += 1
        self.weigh(running)
        return running

    def leave(self, running: Running) -> None:
        """Remove a transaction, which has ended or left the ledger."""
        txn = running.txn
        del self[txn.gid]
        self.bulk -= running.bulk
        if txn.protocol == SAGA:
            self.sagas -= 1
        elif txn.decision is None:
            self.undecided -= 1

    def weigh(self, running: Running, heard: int = 0) -> None:
        """Recompute a transaction's size. heard: the size of the results that are only in its tally."""
        bulk = running.txn.bulk + heard
        self.bulk += bulk - running.bulk
        running.bulk = bulk

    def clear(self) -> None:
        """Forget all."""
        super().clear()
        self.undecided = self.sagas = self.bulk = 0


def unknown(tally: Tally, saga: Transaction) -> Tally:
    """Reduce the tally to the answers that the saga's state does not record yet, to save memory."""
    if tally is NOTHING_HEARD:
        return tally
    over = {branch.name for branch in saga.branches if branch.vote is not None or branch.resolved is not None}
    if over.issuperset(tally.steps) and replace(tally, steps={}) == NOTHING_HEARD:
        return NOTHING_HEARD
    # A step that is done may have been undone since.
    done = {branch.name for branch in saga.branches if branch.vote is VoteKind.DONE and branch.resolved is None}
    left = replace(
        tally,
        votes={name: vote for name, vote in tally.votes.items() if name not in over},
        acked=tally.acked - (over - done),
        steps={name: step for name, step in tally.steps.items() if name not in over},
        silences={name: why for name, why in (tally.silences or {}).items() if name not in over} or None,
    )
    return NOTHING_HEARD if left == NOTHING_HEARD else left


def before_halt(tally: Tally) -> Tally:
    """Drop a refusal of the pivot's `Do` that arrived while `Closing` was being logged.

    The participant repeats it in its answer to `Halt`, and only that answer says whether the pivot may have run. Two
    refusals would not be repeated, and are kept: that of a started step, and that of a participant without sagas.
    """
    votes = {
        name: vote
        for name, vote in tally.votes.items()
        if name in tally.steps or (type(vote) is Refused and vote.reason.startswith("no_steps:"))
    }
    return replace(tally, votes=votes)


def heard_bytes(tally: Tally) -> int:
    """The total size of the step results in the tally."""
    return sum([len(step.result or b"") for step in tally.steps.values() if type(step) is Done])
