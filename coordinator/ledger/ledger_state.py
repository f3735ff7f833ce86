"""The data that a ledger holds (transactions, participants and idempotency keys), and the queries over it.

Ended transactions are kept packed (`packed.py`). The table is keyed and ordered by gid number, because transactions
begin in that order (`rows.py`). `ledger.py` applies log entries to this state.
"""

from collections.abc import Iterator
from heapq import merge
from math import inf
from operator import itemgetter
from typing import Final

from ..levels import OLDEST
from ..protocol.messages import Gid
from ..protocol.transaction import Decision, Heuristic, Transaction
from .filters import EVERYTHING, Filter
from .generated_keys import given
from .history import TURN, ExpiredHistory
from .log_time import LogTime
from .lost_range import LostRange
from .outcomes_by_key import OutcomesByKey
from .packed import (
    dates_of,
    ended_at_of,
    head_of,
    held_covers_of,
    key_and_kept,
    pack,
    started_at_of,
    unpack,
    without,
)
from .restored import Restored
from .rows import Keys, Row, Rows, rows_of
from .verdicts import Knowledge, Participant

_IN_VAIN: Final = 4
"""How many times as long unpacking a row takes as rejecting it with `Filter.may_match`."""


class LedgerState:
    """The data of a ledger. Only its subclass `Ledger` changes it."""

    def __init__(self, cluster: str) -> None:
        self.cluster = cluster
        self.level = OLDEST
        """The cluster's log level; see `levels.py`."""
        self.epoch = 0
        self.leader: str | None = None
        """The leader of the last epoch applied here. Another node may be the leader by now."""
        self.floor = -1
        self.participants: dict[str, Participant] = {}
        self.keys = Keys()
        self.unfinished: dict[int, Transaction] = {}
        """Unfinished transactions by number; sorted by number between commands."""
        self._is_ordered = True
        self.kept: set[int] = set()
        """The numbers of the transactions that are kept until an operator acknowledges them (`Transaction.kept`)."""
        self._table = Rows()
        """Every known gid number, in order, mapped to the packed transaction, or to None while it is unfinished."""
        self.outlines = OutcomesByKey(cluster)
        """The outcomes of transactions that have left the table, by idempotency key."""
        self.past = ExpiredHistory()
        """The history of transactions that have left the table. It is only for display."""
        self.restored = Restored()
        self.time = LogTime()
        self._may_have_had_branches = False

    # -------------------------------------------------------------------------------------------- storing

    def store(self, number: int, txn: Transaction) -> None:
        """Replace what is stored under this number."""
        if not self._may_have_had_branches:
            self._may_have_had_branches = bool(txn.branches or txn.named)
        if txn.kept:
            self.kept.add(number)
        elif self.kept:
            self.kept.discard(number)
        if txn.ended_at is not None:
            self.unfinished.pop(number, None)
            self._table[number] = pack(txn)
            if txn.covers and not txn.held_covers:
                for key in txn.covers:
                    self.keys.discard(key, number)
        elif number in self.unfinished:
            self.unfinished[number] = txn
        else:
            if number < next(reversed(self.unfinished), -1):
                self._is_ordered = False
            self.unfinished[number] = txn
            self._table[number] = None

    def put_in_order(self) -> None:
        """Sort `unfinished`, once per command: after a restore, one command may insert 1,000 among 100,000."""
        if not self._is_ordered:
            self.unfinished = dict(sorted(self.unfinished.items()))
            self._is_ordered = True

    def drop(self, number: int, *, outlined: bool = False) -> bytes:
        """Remove a transaction and its key from the table, and return its row for the history.

        The returned row omits the fields that only protocols need, which would double its compressed size.

        outlined: keep the outcome in `outlines`, if a client chose the key.
        """
        txn, packed = self.unfinished.pop(number, None), self._table.pop(number)
        row = None if packed is None else head_of(packed)
        key = txn.key if txn is not None else key_and_kept(row)[0]
        known = given(key, self.level)
        self.kept.discard(number)
        if key is not None and self.keys.discard(key, number) and outlined and known is not None:
            self.outlines.add(number, row)
        for covered in txn.covers if txn is not None else held_covers_of(packed or b""):
            if self.keys.discard(covered, number) and outlined:
                self.outlines.add(number, row, covered)
        if packed is None or row is None:
            return b""
        packed = without(packed, row[-1])
        return packed if known is not None else without(packed, key)

    # -------------------------------------------------------------------------------------------- restoring

    @property
    def epoch_base(self) -> int:
        """A ledger's epoch is the Raft term plus this; only a restore changes it."""
        return self.restored.epoch_base

    @property
    def lost(self) -> LostRange | None:
        """The range of gids whose outcome is unknown after a restore; None if there is no such range."""
        return self.restored.lost

    @property
    def is_fresh(self) -> bool:
        """Whether the cluster has never had a transaction. Only then can a backup be restored into it."""
        return not len(self._table) and self.floor < 0 and self.lost is None and not self.epoch_base

    @property
    def is_unused(self) -> bool:
        """Whether no participant can have worked for this cluster, because no transaction has had a branch.

        Snapshots do not record this, so nodes may disagree, and no log entry may depend on it.
        """
        return not self._may_have_had_branches and not self.epoch_base

    # -------------------------------------------------------------------------------------------- reading

    def own_gid(self, text: str) -> Gid | None:
        """The gid, if it is one of this cluster's."""
        gid = Gid.parse(text)
        return gid if gid is not None and gid.cluster == self.cluster else None

    def get(self, text: str) -> Transaction | None:
        """The transaction of this gid, or its outline."""
        number = Gid.number_in(self.cluster, text)
        return None if number is None else self._at(number)

    def _at(self, number: int) -> Transaction | None:
        unfinished = self.unfinished.get(number)
        if unfinished is not None:
            return unfinished
        packed = self._table.get(number)
        return self.outlines.get(number) if packed is None else unpack(self.cluster, number, packed)

    def at(self, number: int) -> Transaction | None:
        """The transaction of this number, or its outline."""
        return self._at(number)

    def from_past(self, text: str) -> Transaction | None:
        """Look up a gid in the history. The result is only for display."""
        number = Gid.number_in(self.cluster, text)
        packed = None if number is None or number in self._table else self.past.get(number)
        return None if number is None or packed is None else unpack(self.cluster, number, packed)

    def decision_at(self, number: int) -> tuple[int, int | None, bool] | None:
        """The transaction's start time, decision time, and whether it committed; None if it is not in the table."""
        unfinished = self.unfinished.get(number)
        if unfinished is not None:
            return unfinished.started_at, unfinished.decided_at, unfinished.decision is Decision.COMMIT
        packed = self._table.get(number)
        return None if packed is None else dates_of(packed)

    def descending(self, below: int | None = None) -> Iterator[int]:
        """The numbers of all transactions below `below`, the highest first. Nothing may be applied meanwhile."""
        return self._table.descending(below)

    def holder(self, key: str) -> Transaction | None:
        """The transaction that this idempotency key belongs to."""
        number = self.keys.get(key)
        return self.outlines.holder(key) if number is None else self._at(number)

    def covered_count(self, number: int) -> int:
        """How many covered keys the ended transaction with this number holds."""
        return len(held_covers_of(self._table.get(number) or b""))

    def begun_with(self, start: str) -> Iterator[Transaction | None]:
        """Yield the transactions that hold an idempotency key with the prefix `start`, newest first, and at times None.

        At a None the caller may yield to other work, and entries may be applied. Transactions that begin during the
        iteration are not found.
        """
        wanted = start.encode()
        for place, chunk in reversed(self._table.freeze()):
            yield None
            for number in [number for number, row in rows_of(place, chunk) if row is None or wanted in row][::-1]:
                txn = self._at(number)
                if txn is not None and any(key.startswith(start) for key in (txn.key or "", *txn.held_covers)):
                    yield txn

    def knowledge(self, text: str) -> Knowledge:
        """What is known of a gid's outcome from applied state alone."""
        gid = self.own_gid(text)
        if gid is None:
            return Knowledge.FOREIGN
        txn = self._at(gid.number)
        if txn is not None:
            if txn.decision is None:
                return Knowledge.UNDECIDED
            return Knowledge.COMMITTED if txn.decision is Decision.COMMIT else Knowledge.ABORTED
        if self.lost is not None and gid.number in self.lost:
            return Knowledge.LOST
        if gid.number <= self.floor or gid.number in self.restored.dropped:
            return Knowledge.FORGOTTEN
        if gid.epoch < self.epoch or gid.number < self._newest():
            return Knowledge.ABORTED
        return Knowledge.ASK_LEADER

    def newest(self) -> Gid | None:
        """The last gid in the table."""
        number = self._newest()
        return None if number < 0 else Gid.of_number(self.cluster, number)

    def _newest(self) -> int:
        """The last number in the table, which is the highest; nothing below it can begin any more."""
        return self._table.highest

    def __len__(self) -> int:
        """Transactions in the table, ended ones included."""
        return len(self._table)

    @property
    def size(self) -> int:
        """Bytes of all ended transactions."""
        return self._table.size

    def heuristic(self) -> list[int]:
        """Numbers of transactions that need an operator, newest first."""
        contradicted = {
            number
            for number, txn in self.unfinished.items()
            if txn.decision is not None and txn.heuristic is Heuristic.CONTRADICTED
        }
        return sorted(self.kept | contradicted, reverse=True)

    def needs_operator(self, gid: str) -> bool:
        """Whether `heuristic` lists this transaction."""
        parsed = self.own_gid(gid)
        return parsed is not None and parsed.number in self.heuristic()

    def newest_first(self, after: str | None = None, since: int | None = None) -> Iterator[tuple[int, Row]]:
        """Iterate over the numbers and rows of the table and the history as they are now, older than gid `after`.

        Entries may be applied during the iteration. See `ExpiredHistory.descending` for `TURN`.

        since: transactions that had ended by this wall-clock time may be skipped.
        """
        gid = Gid.parse(after) if after is not None else None
        below, table = inf if gid is None else gid.number, self._table.copy()
        here = ((number, table[number]) for number in table.descending(None if gid is None else gid.number))
        first = -inf if since is None else since - max(ahead for _at, ahead in self.time.differences)
        return merge(here, self.past.descending(below, first), key=itemgetter(0), reverse=True)

    def page(
        self,
        *,
        rows: Iterator[tuple[int, Row]] | None = None,
        wanted: Filter = EVERYTHING,
        after: str | None,
        limit: int,
        scan: int,
        heuristic: bool = False,
        unfinished: bool = False,
        bulk: float = inf,
    ) -> tuple[list[Transaction], str | None, int]:
        """Return one page of a listing, newest first, starting below gid `after`.

        The result is the transactions, the gid to continue after (None at the end), and the number of rows scanned.

        rows: an iterator from `newest_first` to continue with.
        heuristic: list only transactions that need an operator.
        unfinished: list only transactions that have not ended.
        bulk: end the page when its payloads and results reach this many bytes.
        scan: the most rows to scan, so a page may be short or empty although more follow. A row counts once more for
            each KiB searched, and several times if it was unpacked but did not match.
        """
        gid = Gid.parse(after) if after is not None else None
        below = None if gid is None else gid.number
        found: list[Transaction] = []
        looked_at = 0
        if heuristic:
            rows = ((number, self._table[number]) for number in self.heuristic())
        elif unfinished or wanted.is_of_unfinished:
            rows = ((number, None) for number in reversed(self.unfinished))
        for number, packed in self.newest_first(after, wanted.since) if rows is None else rows:
            if below is not None and number >= below:
                continue
            if packed == TURN:
                return found, str(Gid.of_number(self.cluster, number)), looked_at
            looked_at += 1
            if packed is None:
                txn = self._at(number)  # None if it was unfinished and has since expired
                size = 0 if txn is None else txn.bulk
            else:
                txn = unpack(self.cluster, number, packed) if wanted.may_match(number, packed, self.time) else None
                size = len(packed)
            if wanted.text is not None:
                looked_at += size >> 10
            if txn is not None and wanted.matches(self.time.shown(txn)):
                found.append(txn)
                bulk -= txn.bulk
            elif txn is not None and packed is not None:
                looked_at += _IN_VAIN
            if len(found) == limit or looked_at >= scan or bulk <= 0:
                return found, str(Gid.of_number(self.cluster, number)), looked_at
        return found, None, looked_at

    def forgettable(self, before: int, floor: int | None = None) -> Iterator[tuple[int, int]]:
        """Yield (number, ended_at) of transactions that ended by `before`, oldest first, up to number `floor`.

        Unfinished transactions, and those that await an operator's acknowledgement, are skipped. Without a floor, the
        scan stops at the first transaction that began after `before`, since all later ones did too. It cannot stop at a
        recent end, because an old saga may have ended only a moment ago.
        """
        latest = self.time.latest_end(before)
        for number, packed in self._table.ended():
            if floor is not None and number > floor:
                return
            if number in self.kept:
                continue
            ended_at = ended_at_of(packed)
            if ended_at <= before or ended_at > latest:
                yield number, ended_at
            elif floor is None and started_at_of(packed) > before:
                return

    def old_outlines(self, before: int, most: int) -> Iterator[int]:
        """Yield the numbers of outlines to expire, oldest first: those begun by `before`, and any beyond `most`."""
        excess, began = len(self.outlines) - most, self.time.began or 0
        for number, started_at in self.outlines.ascending():
            # A start outside the span of the log time comes from a wrong wall clock, or from before a restore.
            if excess <= 0 and (started_at if began <= started_at <= self.time.at else began) > before:
                return
            excess -= 1
            yield number
