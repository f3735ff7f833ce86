"""Applies the log entries of a restore: the backup, which arrives in pieces, and the reconciliation after it.

    CopyPiece         is decoded into a separate ledger; the current state does not change
    CopyInstalled     replaces the state with that ledger, unless the cluster has ever had a transaction
    Reconciled        holds participants' findings about a transaction that is missing or undecided in the backup
    LostRangeNoted    names a participant not to wait for, or closes the lost range

`lost_range.py` explains why outcomes are unknown after a restore. `coordinator.restore` queries the participants.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from outlast.cluster.replication.log import NeedsNewer

from ..levels import DROPPED_SAGAS, KEYS_WITHOUT_OUTCOME, LOST_RESULTS, REBASED_WAITS
from ..protocol.entries import (
    BranchVote,
    CopyInstalled,
    CopyPiece,
    Decided,
    Header,
    LostRangeNoted,
    Reconciled,
    RestoreEntry,
)
from ..protocol.messages import Gid
from ..protocol.record import replace as with_changes
from ..protocol.registry import PROTOCOLS, SAGA, decided_unseen
from ..protocol.transaction import Transaction, VoteKind
from ..reading.json_text import Malformed
from ..reading.names import DELIVERED
from .backup_file import NO_DIGEST, chained
from .found_sagas import caught_up, found_saga, is_saga, with_new_payloads, with_rebased_waits
from .generated_keys import given
from .lost_range import EPOCH_MARGIN, EPOCH_MAX, LostRange, first_of, last_of
from .verdicts import Applied, Verdict

if TYPE_CHECKING:
    from .ledger import Ledger


@dataclass(slots=True, eq=False)
class Staged:
    """A backup that is still arriving: the count and digest of its pieces so far, and the ledger decoded from them."""

    restore: str
    ledger: "Ledger"
    count: int = 0
    digest: bytes = NO_DIGEST


class Restored:
    """The part of a ledger's state that concerns restores. The methods take the ledger that an entry applies to.

    epoch_base: a ledger's epoch is the Raft term plus this; only a restore changes it.
    lost: the range of gids whose outcome is unknown since the restore.
    dropped: the gid numbers of sagas below that range that left the ledger without a known outcome.
    staged: the backup of a restore that is in progress.
    """

    __slots__ = ("dropped", "epoch_base", "lost", "staged")

    def __init__(self) -> None:
        self.epoch_base = 0
        self.lost: LostRange | None = None
        self.dropped: set[int] = set()
        self.staged: Staged | None = None

    def apply(self, ledger: "Ledger", header: Header, entry: RestoreEntry) -> Applied:
        """Apply an entry that is committed, and not fenced."""
        match entry:
            case CopyPiece():
                return self._stage(ledger, entry)
            case CopyInstalled():
                return self._install(ledger, header, entry)
            case Reconciled():
                return self._reconcile(ledger, header, entry)
            case LostRangeNoted():
                return self._note_lost(ledger, entry)

    def give_up(self) -> None:
        """Drop the pieces of a backup that has not been installed."""
        self.staged = None

    # -------------------------------------------------------------------------------------------- the backup

    def _stage(self, ledger: "Ledger", entry: CopyPiece) -> Applied:
        """Decode each piece as it arrives, so that installing the backup is instant."""
        if entry.index == 0:
            self.staged = Staged(entry.restore, ledger.beside())
        staged = self.staged
        if staged is None or staged.restore != entry.restore or staged.count != entry.index:
            self.staged = None
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, detail="an earlier piece is missing")
        try:
            staged.ledger.feed(entry.data, foreign=True)
        except (Malformed, NeedsNewer) as error:
            self.staged = None
            return Applied(entry=entry, verdict=Verdict.MALFORMED, detail=str(error))
        staged.count += 1
        staged.digest = chained(staged.digest, entry.data)
        return Applied(entry=entry, verdict=Verdict.APPLIED)

    def _install(self, ledger: "Ledger", header: Header, entry: CopyInstalled) -> Applied:
        staged = self.staged
        if staged is not None and staged.restore != entry.restore:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, detail="another restore has begun")
        self.staged = None
        if staged is None or (staged.restore, staged.count, staged.digest) != (
            entry.restore,
            entry.pieces,
            entry.digest,
        ):
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, detail="pieces of the backup are missing")
        copy = staged.ledger
        if not ledger.is_fresh:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, detail="this cluster has had transactions")
        if not copy.is_whole:
            return Applied(entry=entry, verdict=Verdict.MALFORMED, detail="the backup is missing transactions")
        if not max(ledger.epoch, copy.epoch) < entry.epoch_base <= EPOCH_MAX - EPOCH_MARGIN:
            return Applied(
                entry=entry, verdict=Verdict.MALFORMED, detail="the epoch base is not above the backup's epoch"
            )
        self.lost = LostRange(low=_first_lost(copy), high=last_of(entry.epoch_base), since=header.at)
        self.epoch_base, self.dropped = entry.epoch_base, copy.restored.dropped
        ledger.become(copy, epoch=entry.epoch_base, at=header.at)
        return Applied(entry=entry, verdict=Verdict.APPLIED)

    # -------------------------------------------------------------------------------------------- reconciliation

    def _reconcile(self, ledger: "Ledger", header: Header, entry: Reconciled) -> Applied:
        gid = ledger.own_gid(entry.gid)
        if gid is None or self.lost is None or gid.number > self.lost.high:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        before = ledger.at(gid.number)
        if before is not None and before.protocol == SAGA:
            return _catch_up(ledger, header, entry, gid.number, before)
        if gid.number not in self.lost:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        if before is None:
            return (_find_saga if is_saga(entry) else _find)(ledger, header, entry, gid)
        if before.decision is not None:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, txn=before)
        if entry.decision is None:
            _drop_without_outcome(ledger, header, gid.number, before)
            return Applied(entry=entry, verdict=Verdict.APPLIED)
        decided = Decided(gid=entry.gid, decision=entry.decision, reason=entry.reason, votes=entry.votes)
        after = PROTOCOLS[before.protocol].evolve(before, decided, header)
        if after is None or after is before:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, txn=before)
        return _store(ledger, entry, gid.number, after)

    def _note_lost(self, ledger: "Ledger", entry: LostRangeNoted) -> Applied:
        lost = self.lost
        if lost is None:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        if entry.without is not None:
            if entry.without not in lost.without:
                self.lost = replace(lost, without=tuple(sorted({*lost.without, entry.without})))
            return Applied(entry=entry, verdict=Verdict.APPLIED)
        # Sagas may continue for days. The leader asks about them before it proposes to close the range.
        is_open = any(lost.holds_undecided(number, txn) for number, txn in ledger.unfinished.items())
        if not entry.closed or is_open:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        self.lost, ledger.floor = None, max(ledger.floor, lost.high)
        self.dropped = set()  # they are below the floor now
        return Applied(entry=entry, verdict=Verdict.APPLIED)

    # -------------------------------------------------------------------------------------------- snapshots

    def to_plain(self) -> dict[str, Any]:
        """The snapshot section for a finished restore; empty if there was none."""
        if not self.epoch_base and self.lost is None:
            return {}
        dropped = {"dropped": sorted(self.dropped)} if self.dropped else {}
        return {"restored": [self.epoch_base, None if self.lost is None else self.lost.to_plain()], **dropped}

    def freeze(self) -> tuple[dict[str, Any], Callable[[], Iterator[bytes]]]:
        """The snapshot section for a restore in progress, and a function that encodes the staged pieces later."""
        staged = self.staged
        if staged is None:
            return {}, _no_pieces
        pieces = staged.ledger.snapshot() if staged.count else _no_pieces
        return {"staged": [staged.restore, staged.count, staged.digest]}, pieces

    def feed(self, name: object, value: Any, beside: "Callable[[], Ledger]") -> bool:
        """Decode the snapshot section `name` if it belongs to a restore, and return whether it does.

        `beside` creates the ledger for a staged backup. Raises `Malformed`, `NeedsNewer`, or a built-in error for a
        value of the wrong shape.
        """
        if name == "restored":
            self.epoch_base, lost = value
            self.lost = None if lost is None else LostRange.of(lost)
        elif name == "dropped":
            if not all(type(number) is int for number in value):
                raise Malformed("the number of a dropped saga is not an integer")
            self.dropped = set(value)
        elif name == "staged":
            restore, count, digest = value
            self.staged = Staged(restore, beside(), count, digest)
        elif name == "piece" and self.staged is not None:
            self.staged.ledger.feed(value)
        else:
            return False
        return True

    def fork(self) -> Restored:
        """An independent copy."""
        copy = Restored()
        copy.epoch_base, copy.lost, copy.dropped = self.epoch_base, self.lost, set(self.dropped)
        if self.staged is not None:
            copy.staged = replace(self.staged, ledger=self.staged.ledger.fork())
        return copy


def _no_pieces() -> Iterator[bytes]:
    return iter(())


def _first_lost(copy: "Ledger") -> int:
    """The lowest number that is missing or undecided in the backup. Sagas are reconciled regardless of the range."""
    newest = copy.newest()
    after = max(0 if newest is None else newest.number + 1, copy.floor + 1, first_of(copy.epoch))
    undecided = [number for number, txn in copy.unfinished.items() if txn.decision is None and txn.protocol != SAGA]
    return min([after, *undecided, *([] if copy.lost is None else [copy.lost.low])])


def _drop_without_outcome(ledger: "Ledger", header: Header, number: int, txn: Transaction) -> None:
    """Remove a transaction that ended after the backup. Its key stays taken, because it may have committed."""
    ledger.drop(number)
    if ledger.level >= DROPPED_SAGAS and ledger.lost is not None and number not in ledger.lost:
        ledger.restored.dropped.add(number)  # otherwise it would be presumed aborted until the range closes
    # An event that is still in its outbox must be delivered, even at the risk of a duplicate.
    is_delivery = any(branch.name == DELIVERED for branch in txn.branches)
    if ledger.level >= KEYS_WITHOUT_OUTCOME and not is_delivery and (key := given(txn.key)) is not None:
        ledger.outlines.add_lost(number, key, header.at)


def _catch_up(ledger: "Ledger", header: Header, entry: Reconciled, number: int, before: Transaction) -> Applied:
    """Bring a saga from the backup up to date, or drop it if it has ended with an unknown outcome."""
    if before.ended_at is not None:
        return Applied(entry=entry, verdict=Verdict.UNCHANGED, txn=before)
    if entry.decision is None and not entry.goes_on:
        if before.decision is not None:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, txn=before)
        _drop_without_outcome(ledger, header, number, before)
        return Applied(entry=entry, verdict=Verdict.APPLIED)
    if ledger.level >= LOST_RESULTS:
        before = with_new_payloads(before, entry.branches)
    rebased = with_rebased_waits(before, ledger.time) if ledger.level >= REBASED_WAITS else before
    return _store(ledger, entry, number, caught_up(rebased, entry, header))


def _find_saga(ledger: "Ledger", header: Header, entry: Reconciled, gid: Gid) -> Applied:
    """Store a saga that the backup lacks, with the steps that its participants have on record."""
    names = {plan.name for plan in entry.branches}
    if entry.decision is None or len(names) != len(entry.branches):
        return Applied(entry=entry, verdict=Verdict.MALFORMED)
    for plan in entry.branches:
        if plan.participant not in ledger.participants:
            return Applied(entry=entry, verdict=Verdict.UNKNOWN_PARTICIPANT, detail=plan.participant)
    txn = found_saga(entry, gid.epoch, header.at)
    if txn is None:
        return Applied(entry=entry, verdict=Verdict.MALFORMED)
    return _store(ledger, entry, gid.number, txn)


def _find(ledger: "Ledger", header: Header, entry: Reconciled, gid: Gid) -> Applied:
    """Store a transaction that the backup lacks. Its participants' records are all that will ever be known of it."""
    votes = {vote.branch: vote.vote for vote in entry.votes}
    names = [plan.name for plan in entry.branches]
    known = len(set(names)) == len(names) and all(votes.get(name) is VoteKind.PREPARED for name in names)
    if entry.decision is None or not names or not known:
        return Applied(entry=entry, verdict=Verdict.MALFORMED)
    for plan in entry.branches:
        if plan.participant not in ledger.participants:
            return Applied(entry=entry, verdict=Verdict.UNKNOWN_PARTICIPANT, detail=plan.participant)
    decided = Decided(
        gid=entry.gid,
        decision=entry.decision,
        reason=entry.reason,
        votes=tuple(BranchVote(branch=name, vote=VoteKind.PREPARED) for name in names),
    )
    txn = decided_unseen(decided, entry.branches, Header(epoch=gid.epoch, at=header.at))
    return _store(ledger, entry, gid.number, txn)


def _store(ledger: "Ledger", entry: Reconciled, number: int, txn: Transaction) -> Applied:
    if entry.hazard:
        txn = with_changes(txn, hazard=True)
    ledger.store(number, txn)
    return Applied(entry=entry, verdict=Verdict.APPLIED, txn=txn)
