"""The replicated state machine: applies log commands to the transactions, participants and idempotency keys.

The same `apply(bytes)` serves the leader, the followers and replay after a restart. It is deterministic, reads no clock
(see `log_time.py`), and never raises on a command that this version can have written.

Fencing
-------
Every command carries the epoch of the leader that proposed it. `TookOver` starts an epoch, and from then on all entries
of older epochs are rejected, however they got into the log. So once `TookOver(e)` is applied, a gid of an earlier epoch
that is not in the table never will be: its transaction is presumed aborted, permanently.

Within an epoch, transactions begin in the order of their numbers, and one that arrives after a higher number is
rejected. A leader's log keeps that order anyway, but the participants' floors depend on it, so the ledger enforces it.

The floor
---------
Ended transactions eventually expire, and an expired transaction must not be mistaken for one that never began. That is
the purpose of the floor, which `Forgotten` raises: a gid at or below the floor that is not in the table *may* once have
been there. No transaction at or below the floor can begin any more.

    gid in the table, decided            its outcome, from any node: decisions never change
    gid in the table, undecided          not known yet
    not in the table, at or below floor  expired
    not in the table, older epoch        presumed aborted, from any node
    not in the table, a newer gid is     presumed aborted, from any node: it would begin out of order
    not in the table, current epoch      only the leader can tell, once it is past its barrier
    not in the table, in a lost range    not known yet (`lost_range.py`); overrides the four cases above

A presumed abort is not reported to a caller that holds a prepared branch, because that branch proves that the
transaction did begin somewhere (see `Requests.outcome`).

What is not understood
----------------------
Commands are encoded by some node's `encode_command` (`commands.py`), and that node may run a newer version. A command
that this version does not understand therefore falls into one of two classes:

- *A newer version may have written it*: a newer command version, an unknown tag, extra fields, an unknown enum value or
  protocol name, or `Raised` beyond the supported level. Other nodes may understand the command, so ignoring it would
  make this replica diverge silently. The node stops instead (`NeedsNewer`) before changing anything, and stops again at
  each start until it is upgraded. Before it applies such a command, the node may store and acknowledge it, and may
  vote. It cannot lead past the command, because a leader first applies everything that is committed.
- *No version can have written it*, by the rules of `levels.py` and `RecordCodec`: it is not msgpack, has the wrong
  shape, or has a field of the wrong type. Every replica of every version reaches the same conclusion. The command
  changes nothing and is logged as critical. Stopping would not help: it would stop all nodes, at every start.

Every replica also rejects an entry that it understands but whose level (`levels.py`) is above the cluster's. The driver
never proposes such an entry; the check guards against any other source.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgpack

from outlast.cluster.replication.log import CannotStart, NeedsNewer

from ..levels import ENTRY_LEVELS, HISTORY, LASTING_KEYS, NEWEST, OLDEST, level_of
from ..protocol.entries import (
    Acknowledged,
    Beginning,
    Begun,
    Closing,
    ContradictionSeen,
    CopyInstalled,
    CopyPiece,
    Dated,
    Decided,
    Ended,
    Enlisted,
    Entry,
    Forgotten,
    Header,
    LostRangeNoted,
    Opened,
    Progressed,
    Raised,
    Reconciled,
    Registered,
    Resolved,
    Sealed,
    TookOver,
    TransactionEntry,
    Unregistered,
)
from ..protocol.messages import Gid
from ..protocol.record import replace
from ..protocol.registry import PROTOCOLS, decided_unseen
from ..protocol.transaction import Decision, StepKind
from ..reading.json_text import Malformed
from ..reading.names import alike
from ..wire import to_msgpack
from .commands import decode_command
from .ledger_state import LedgerState
from .log_time import LogTime
from .lost_range import EPOCH_MAX, first_of, last_of
from .outcomes_by_key import is_request, pieces_of
from .record_codec import Newer
from .snapshot_format import (
    Bounds,
    OtherCluster,
    head_piece,
    needs_newer,
    participants_of,
    read_head,
    refuse_strange_participants,
    renamed,
    restore_rows,
    row_pieces,
    works_at,
)
from .verdicts import Applied, Participant, Verdict, all_operations, all_topics

_log = logging.getLogger(__name__)

_APPLIED: Final = Verdict.APPLIED
"""Looked up once, because every entry needs it and each lookup costs as much as creating a small record."""


class Ledger(LedgerState):
    """The ledger's state, and `apply`, which changes it. `on_applied` gets each command's results, on every node."""

    def __init__(
        self, cluster: str, on_applied: Callable[[list[Applied]], None] | None = None, *, understands: int = NEWEST
    ) -> None:
        """`understands` is the highest supported log level; only tests pass less than `NEWEST`."""
        super().__init__(cluster)
        self.on_applied = on_applied
        self.on_restored: Callable[[], None] | None = None
        """Called after a snapshot has replaced the state, on a node that had fallen far behind."""
        self.understands = understands
        self._expected: int | None = None
        """While decoding a snapshot, the number of transactions that it announced; None before its first piece."""
        self._reported_other_cluster = False
        self.is_misnamed = False
        """Whether the log began under another cluster name. A snapshot would then lack that cluster's transactions."""

    # -------------------------------------------------------------------------------------------- applying

    def apply(self, command: bytes) -> list[Applied]:
        """Apply one committed command. The only exception raised is `NeedsNewer`, which leaves the state unchanged."""
        try:
            header, entries = decode_command(command)
        except Newer as error:
            raise NeedsNewer(needs_newer(f"the log holds {error}", self.understands)) from error
        except Malformed as error:
            # Every replica reaches the same conclusion, so they stay identical, but an operator should know.
            _log.critical("ignoring a committed log command that is malformed: %s", error)
            return []
        if header.epoch >= self.epoch:
            self._refuse_what_is_newer(entries)
            if self.time.began is not None:
                header = self.time.heard(header)
        applied = [self._apply_entry(header, entry) for entry in entries]
        self.put_in_order()
        if self.on_applied is not None:
            self.on_applied(applied)
        return applied

    def _refuse_what_is_newer(self, entries: list[Entry]) -> None:
        """Check all entries before the first is applied: a command is applied as a whole, or not at all."""
        for entry in entries:
            if type(entry) is Raised and entry.level > self.understands:
                raise NeedsNewer(works_at(entry.level, self.understands))
            if (type(entry) is Begun or type(entry) is Opened) and entry.protocol not in PROTOCOLS:
                what = f"the log holds a transaction of the unknown protocol {entry.protocol!r:.40}"
                raise NeedsNewer(needs_newer(what, self.understands))

    def _apply_entry(self, header: Header, entry: Entry) -> Applied:
        if header.epoch < self.epoch:
            return Applied(entry=entry, verdict=Verdict.FENCED)
        # At the newest level every known entry is allowed, so the check can be skipped.
        if self.level < NEWEST and level_of(entry) > self.level and not isinstance(entry, Raised):
            return Applied(entry=entry, verdict=Verdict.TOO_EARLY)
        match entry:  # the most frequent entries come first
            case Begun():
                return self._begin(header, entry)
            case Decided() | Ended():
                return self._advance(header, entry)
            case TookOver():
                return self._take_over(header, entry)
            case Opened():
                return self._begin(header, entry)
            case Enlisted() if entry.participant not in self.participants:
                return Applied(entry=entry, verdict=Verdict.UNKNOWN_PARTICIPANT, detail=entry.participant)
            case Progressed() | Closing():
                return self._advance(header, entry)
            case Enlisted() | Sealed() | ContradictionSeen() | Resolved() | Acknowledged():
                return self._advance(header, entry)
            case Registered():
                return self._register(entry)
            case Unregistered():
                return self._unregister(entry)
            case Forgotten():
                return self._forget(entry)
            case Raised():
                return self._raise(entry)
            case Dated():
                self.time.dated(entry, header.at)
                return Applied(entry=entry, verdict=Verdict.APPLIED)
            case CopyPiece() | CopyInstalled() | Reconciled() | LostRangeNoted():
                return self.restored.apply(self, header, entry)

    def _take_over(self, header: Header, entry: TookOver) -> Applied:
        if header.epoch == self.epoch and self.leader != entry.node:
            # Raft elects one leader per term, so a second claim to an epoch would be a bug in Raft. Reject it.
            _log.critical("node %s claims epoch %d, which already belongs to %s", entry.node, header.epoch, self.leader)
            return Applied(entry=entry, verdict=Verdict.FENCED)
        if header.epoch > self.epoch:
            self.restored.give_up()  # a restore ends with the leader that received it, and must start over
        self.epoch, self.leader = header.epoch, entry.node
        return Applied(entry=entry, verdict=Verdict.APPLIED)

    def _begin(self, header: Header, entry: Beginning) -> Applied:
        gid = self.own_gid(entry.gid)
        protocol = PROTOCOLS.get(entry.protocol)
        if gid is None or protocol is None:
            self._report_other_cluster(entry.gid)
            return Applied(entry=entry, verdict=Verdict.MALFORMED)
        if header.epoch != self.epoch or gid.epoch != header.epoch:
            return Applied(entry=entry, verdict=Verdict.FENCED)
        number = gid.number
        if number <= self._newest() or number <= self.floor:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, txn=self._at(number))
        holder = None if entry.key is None else self.holder(entry.key)
        if holder is not None:
            same = is_request(holder, entry.body_hash)
            return Applied(entry=entry, verdict=Verdict.KEY_TAKEN if same else Verdict.KEY_REUSED, txn=holder)
        for key in entry.covers if isinstance(entry, Begun) else ():
            if (holder := self.holder(key)) is not None:
                return Applied(entry=entry, verdict=Verdict.KEY_REUSED, txn=holder, detail=key)
        for plan in entry.branches if isinstance(entry, Begun) else ():
            if plan.participant not in self.participants and plan.kind is not StepKind.WAIT:
                return Applied(entry=entry, verdict=Verdict.UNKNOWN_PARTICIPANT, detail=plan.participant)
        for name in entry.named if isinstance(entry, Opened) else ():
            if name not in self.participants:
                return Applied(entry=entry, verdict=Verdict.UNKNOWN_PARTICIPANT, detail=name)
        txn = protocol.evolve(None, entry, header)
        if txn is None or entry.key in txn.covers:
            return Applied(entry=entry, verdict=Verdict.MALFORMED)
        if entry.key is not None:
            self.keys[entry.key] = number
        for key in txn.covers:
            self.keys[key] = number
        self.store(number, txn)
        return Applied(entry=entry, verdict=_APPLIED, txn=txn)

    def _report_other_cluster(self, text: str) -> None:
        """Log once that a transaction began under another cluster name.

        A node starts with such a log only if the log also holds the configured name (`cluster_name.py`).
        """
        gid = Gid.parse(text)
        if gid is not None and gid.cluster != self.cluster and not self._reported_other_cluster:
            self._reported_other_cluster = True
            # A foreign transaction after the cluster's own stems from a misspelling that has been corrected since.
            self.is_misnamed = self._newest() < 0
            _log.error(
                "ignoring %s and all other transactions of its cluster, even unfinished ones: %s",
                gid,
                renamed(gid.cluster, self.cluster),
            )

    def _advance(self, header: Header, entry: TransactionEntry) -> Applied:
        number = Gid.number_in(self.cluster, entry.gid)
        if number is None:
            return Applied(entry=entry, verdict=Verdict.MALFORMED)
        before = self.unfinished.get(number)
        if before is None:
            if number not in self._table:
                return self._presume(header, entry, number)
            if not isinstance(entry, Acknowledged):
                return Applied(entry=entry, verdict=Verdict.UNCHANGED, txn=self._at(number))
            before = self._at(number)
            assert before is not None, "it is in the table"
        after = PROTOCOLS[before.protocol].evolve(before, entry, header)
        if after is None or after is before:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED, txn=before)
        self.store(number, after)
        return Applied(entry=entry, verdict=_APPLIED, txn=after)

    def _presume(self, header: Header, entry: TransactionEntry, number: int) -> Applied:
        """Store an abort for a gid of this epoch that never began, so that it never can. Its outcome was queried."""
        if (
            not isinstance(entry, Decided)
            or entry.decision is not Decision.ABORT
            or header.epoch != self.epoch
            or not first_of(self.epoch) <= number <= last_of(self.epoch)
            or number <= self.floor
            or number < self._newest()
        ):
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        txn = decided_unseen(Decided(gid=entry.gid, decision=Decision.ABORT, reason=entry.reason), (), header)
        self.store(number, txn)
        return Applied(entry=entry, verdict=Verdict.APPLIED, txn=txn)

    def _register(self, entry: Registered) -> Applied:
        before = self.participants.get(entry.name)
        if before is None and (other := alike(entry.name, self.participants)) is not None:
            return Applied(entry=entry, verdict=Verdict.TOO_ALIKE, detail=other)
        self.participants[entry.name] = Participant(
            name=entry.name,
            url=entry.url,
            batch=entry.batch,
            topics=all_topics(before, entry.topics),
            operations=all_operations(before, entry.operations),
        )
        former_url = None if before is None or before.url == entry.url else before.url
        return Applied(entry=entry, verdict=Verdict.APPLIED, detail=former_url)

    def _unregister(self, entry: Unregistered) -> Applied:
        if entry.name not in self.participants:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        for txn in self.unfinished.values():
            if entry.name in txn.named or any(branch.participant == entry.name for branch in txn.branches):
                return Applied(entry=entry, verdict=Verdict.IN_USE, detail=txn.gid)
        del self.participants[entry.name]
        return Applied(entry=entry, verdict=Verdict.APPLIED)

    def _forget(self, entry: Forgotten) -> Applied:
        if entry.floor < self.floor and self.level == OLDEST:
            # Level 1 software ignores such an entry. From level 2 on, a restore may raise the floor above all restored
            # transactions, which then expire piece by piece below the floor.
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        doomed = [number for number, _ in self.forgettable(entry.before, entry.floor)]
        for number in doomed:
            row = self.drop(number, outlined=entry.keys is not None and number > entry.keys)
            if entry.history:
                self.past.add(number, row, entry.before)
        self.past.trim(entry.history, entry.since)
        if entry.keys is not None:
            self.outlines.forget(entry.keys)
        self.floor = max(self.floor, entry.floor)
        return Applied(entry=entry, verdict=Verdict.APPLIED)

    def _raise(self, entry: Raised) -> Applied:
        if entry.level <= self.level:
            return Applied(entry=entry, verdict=Verdict.UNCHANGED)
        self.level = entry.level
        return Applied(entry=entry, verdict=Verdict.APPLIED)

    # -------------------------------------------------------------------------------------------- restoring

    def beside(self) -> Ledger:
        """Return an empty ledger to decode a backup into. It is limited to the cluster's level, so replicas agree."""
        return Ledger(self.cluster, understands=self.level)

    def become(self, copy: Ledger, *, epoch: int, at: int) -> None:
        """Replace the state with the restored backup `copy`, starting at this epoch and timestamp."""
        # A participant that has already registered here keeps its new URL, and also gets its topics from the backup.
        here = [
            replace(each, topics=all_topics(copy.participants.get(each.name), each.topics))
            for each in self.participants.values()
        ]
        self.participants = {**copy.participants, **{each.name: each for each in here}}
        self.floor, self.keys, self.unfinished, self.kept = copy.floor, copy.keys, copy.unfinished, copy.kept
        self._table = copy._table  # both objects are ledgers
        self.outlines = copy.outlines
        self.level = max(self.level, copy.level)
        self.epoch = epoch
        self.time = self.time.restored(copy.time, at)

    # -------------------------------------------------------------------------------------------- snapshots

    def snapshot(self, *, history: bool = True) -> Callable[[], Iterator[bytes]]:
        """Capture the state now, and return a function that encodes it later, on any thread.

        The stored values are immutable, so shallow copies suffice. `snapshot_format.py` describes the format.
        history: whether to include the history.
        """
        count = len(self._table) if self._expected is None else self._expected
        rest = [self.cluster, self.epoch, self.leader, self.floor]
        head = head_piece(self.level, rest, self.participants, count)
        chunks, unfinished, outlines = self._table.freeze(), dict(self.unfinished), self.outlines.freeze()
        more = self.restored.to_plain()
        if self.time.began is not None:
            more["time"] = self.time.to_plain()
        past = self.past.freeze() if history else ()
        staged, copied = self.restored.freeze()
        more |= staged

        def encode() -> Iterator[bytes]:
            yield to_msgpack(head)
            if more:
                yield to_msgpack(more)
            for piece in copied():
                yield to_msgpack({"piece": piece})
            yield from pieces_of(outlines)
            yield from past
            yield from row_pieces(chunks, unfinished)

        return encode

    def restore(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        """Decode a snapshot, and return a function that installs it.

        Raises `Malformed`, `NeedsNewer` if a newer version wrote the snapshot, or `CannotStart` if the cluster had
        another name. The state is then unchanged.
        """
        made = Ledger(self.cluster, understands=self.understands)
        try:
            for piece in pieces:
                made.feed(piece)
        except Newer as error:
            raise NeedsNewer(needs_newer(f"the snapshot holds {error}", self.understands)) from error
        except OtherCluster as error:
            raise CannotStart(f"{renamed(error.cluster, self.cluster)}. Nothing was changed") from error
        if not made.is_whole:
            raise Malformed("invalid snapshot: transactions are missing, or there are too many")

        def put() -> object:
            replaced = (
                self.participants,
                self.keys,
                self._table,
                self.unfinished,
                self.restored,
                self.outlines,
                self.past,
            )
            self.level, self.epoch, self.leader, self.floor = made.level, made.epoch, made.leader, made.floor
            self.participants, self.keys, self._table = made.participants, made.keys, made._table
            self.unfinished, self.kept = made.unfinished, made.kept
            self.restored, self.time, self.outlines, self.past = made.restored, made.time, made.outlines, made.past
            self._may_have_had_branches = not made.is_fresh
            if self.on_restored is not None:
                self.on_restored()
            return replaced

        return put

    @property
    def is_whole(self) -> bool:
        """Whether all the transactions that the first piece announced have arrived."""
        return len(self._table) == self._expected

    def feed(self, piece: bytes, *, foreign: bool = False) -> None:
        """Decode the next piece of a snapshot into this newly created ledger. Raises `Malformed`, `NeedsNewer`.

        foreign: the piece comes from a backup file, which is untrusted. Anything that a ledger would not have written
            is rejected now, because it must not cause failures after it is installed.
        """
        try:
            if self._expected is None:
                self.level, (cluster, epoch, leader, floor, participants, count) = read_head(piece, self.understands)
                if not isinstance(cluster, str):
                    raise Malformed("the cluster's name is not a string")
                if cluster != self.cluster:
                    raise OtherCluster(cluster)
                if not all(type(number) is int for number in (epoch, floor, count)):
                    raise Malformed("the epoch, floor or transaction count is not an integer")
                if foreign and not (0 <= epoch <= EPOCH_MAX and -1 <= floor <= last_of(epoch) and count >= 0):
                    raise Malformed("the epoch, floor or transaction count is out of range")
                if foreign and not isinstance(leader, str | None):
                    raise Malformed("the leader's name is not a string")
                self.epoch, self.leader, self.floor = epoch, leader, floor
                self.participants, self._expected = participants_of(participants), count
                if foreign:
                    refuse_strange_participants(self.participants.values(), self.level)
                return
            plain = msgpack.unpackb(piece)
            if isinstance(plain, dict):
                if foreign:
                    # Skip a restore that was in progress when the backup was taken, and the history, whose rows are not
                    # validated.
                    plain = {name: value for name, value in plain.items() if name not in ("staged", "piece", "past")}
                self._feed_more(plain)
                return
            bounds = None
            if foreign:
                last = last_of(self.epoch)
                bounds = Bounds(cluster=self.cluster, level=self.level, last=last, participants=self.participants)
            restore_rows(plain, self._table, self.unfinished, self.keys, self.kept, bounds)
        except Malformed:
            raise
        except (
            ValueError,
            TypeError,
            AttributeError,
            LookupError,
            RecursionError,
            msgpack.exceptions.UnpackException,
        ) as error:
            raise Malformed(f"invalid snapshot: {error!r:.200}") from error

    def _feed_more(self, more: dict[str, Any]) -> None:
        """Decode the optional sections: restore state, log time, outcomes by key, and history."""
        for name, value in more.items():
            if name == "time" and self.level >= ENTRY_LEVELS[Dated]:
                self.time = LogTime.of(value)
            elif name == "outlines" and self.level >= LASTING_KEYS:
                self.outlines.feed(value, last_of(self.epoch))
            elif name == "past" and self.level >= HISTORY:
                self.past.feed(value)
            elif not self.restored.feed(name, value, self.beside):
                raise Newer(f"the unknown section {name[:40]!r}")

    def fork(self) -> Ledger:
        """Return an independent copy without callbacks, for model checkers that explore many futures of one state."""
        copy = Ledger(self.cluster, understands=self.understands)
        copy.level = self.level
        copy.epoch, copy.leader, copy.floor = self.epoch, self.leader, self.floor
        copy.participants, copy.keys = dict(self.participants), self.keys.copy()
        copy.unfinished, copy._table, copy.kept = dict(self.unfinished), self._table.copy(), set(self.kept)
        copy.restored, copy.time, copy._expected = self.restored.fork(), self.time.copy(), self._expected
        copy.outlines, copy.past = self.outlines.copy(), self.past.copy()
        copy._may_have_had_branches = self._may_have_had_branches
        return copy
