"""The state of a transaction: replicated hard state (`Transaction`) and the leader's soft state (`Tally`)."""

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final

from .messages import (
    ENLISTED_PAYLOAD,
    Acked,
    Answer,
    Contradicted,
    Done,
    Prepared,
    ReadOnly,
    Refused,
    Started,
    Vote,
)
from .record import Record, replace

LAST_MS: Final = 253_402_300_799_999
"""The last millisecond of the year 9999. A later timestamp comes from a wrong clock, and is displayed as this one."""


_AGES_MS: Final = 1000 * 365 * 86_400_000
"""A thousand years: no client can ask for a timeout that is nearly as long."""


class Decision(StrEnum):
    """The outcome of a transaction."""

    COMMIT = "commit"
    ABORT = "abort"


class State(StrEnum):
    """The progress of a transaction; derived from decision and end, never stored."""

    ACTIVE = "active"
    PREPARING = "preparing"
    COMMITTING = "committing"
    ABORTING = "aborting"
    COMMITTED = "committed"
    ABORTED = "aborted"


# Enum members are looked up once, because each lookup costs as much as creating a small record.
_COMMIT: Final = Decision.COMMIT
_ACTIVE, _PREPARING = State.ACTIVE, State.PREPARING
_COMMITTING, _COMMITTED, _ABORTING, _ABORTED = State.COMMITTING, State.COMMITTED, State.ABORTING, State.ABORTED


class VoteKind(StrEnum):
    """A branch's vote as the log stores it. For a saga step, the step's outcome."""

    PREPARED = "prepared"
    READ_ONLY = "read_only"
    REFUSED = "refused"
    DONE = "done"
    UNDONE = "undone"


class StepKind(StrEnum):
    """The kind of a saga's branch.

    STEP: can be refused and compensated.
    PIVOT: can be refused but not compensated. Once the pivot is done, the saga commits.
    RETRY: runs after the decision to commit, and is retried until it succeeds.
    WAIT: has no participant, and is done after a set time.
    """

    STEP = "step"
    PIVOT = "pivot"
    RETRY = "retry"
    WAIT = "wait"


class Heuristic(StrEnum):
    """A heuristic outcome (XA's term): how a transaction deviated from its normal course. The worst comes first.

    CONTRADICTED: a participant reports a state that contradicts the decision; an operator must investigate.
    MIXED: a branch was resolved by hand against the decision.
    HAZARD: a restore aborted or resumed it without the records of a participant, whose data may disagree, or
        aborted a saga that a lost approval may have committed.
    INCOMPLETE: a restore found a committed saga that the backup lacked; steps after the decision may never be done.
    RESOLVED: a branch was resolved by hand in line with the decision.
    """

    CONTRADICTED = "contradicted"
    MIXED = "mixed"
    HAZARD = "hazard"
    INCOMPLETE = "incomplete"
    RESOLVED = "resolved"


class Branch(Record, frozen=True, tag=2, gc=False):
    """One participant's part of a transaction. This is hard state.

    payload: the work, as JSON text; dropped once it can never be sent again.
    vote, reason, retryable, result: as recorded with the decision; unset if no vote had arrived by then.
    contradiction: a state that the participant reported against the decision. This heuristic outcome stays visible.
    resolved: the outcome that an operator chose, whatever the decision. No messages are sent after `resolved_at`.
    note: free text from the operator.
    compressed: the result, if it is large (`coordinator.ledger.compressed_results`); `result` is then None.
    kind, after, for_ms: for saga steps only; see `BranchPlan`.
    due_at: when a wait ends, or when an unfinished step times out.
    reserved: as in `BranchVote`; dropped when the transaction has ended.
    """

    name: str
    participant: str
    payload: bytes | None = None
    vote: VoteKind | None = None
    reason: str | None = None
    retryable: bool = False
    result: bytes | None = None
    contradiction: str | None = None
    resolved: Decision | None = None
    resolved_at: int | None = None
    note: str | None = None
    compressed: bytes | None = None
    kind: StepKind | None = None
    after: tuple[str, ...] = ()
    for_ms: int | None = None
    due_at: int | None = None
    reserved: bool = False


class Transaction(Record, frozen=True, tag=1, gc=False):
    """The replicated (hard) state of one transaction. Timestamps are milliseconds since 1970.

    epoch: the epoch of the leader that began the transaction; also part of the gid.
    timeout_ms: counted from `started_at`. A transaction that is still undecided by then is aborted.
    key, body_hash: the client's idempotency key, and the hash of the request that used it.
    active: an application is still working. It can enlist branches; no votes are requested, and no commit is possible.
    acknowledged_at: when an operator confirmed that the heuristic outcome has been dealt with.
    closing: why the saga should abort, while the participant of its pivot is asked whether the pivot is done.
    incomplete: a restore found this saga, which the backup lacked. It has only the steps that participants recorded.
    retry_errors: for sagas only; see `Do`.
    named: while active, the participants at which the application may work without enlisting, each in a branch with
        the participant's name. Those that the seal lists become branches, and the rest are dropped. An abort makes all
        of them branches, because it must reach any work that was done.
    opener: while active, identifies the request that named them, among all requests with the same key.
    covers: the idempotency keys of other transactions whose work this saga does, such as the events of a batch. It
        begins only if all of them are free, and holds them like its own key unless it ends aborted.
    hazard: see `Heuristic.HAZARD`.
    """

    gid: str
    protocol: str
    epoch: int
    branches: tuple[Branch, ...]
    timeout_ms: int
    started_at: int
    key: str | None = None
    body_hash: bytes | None = None
    decision: Decision | None = None
    reason: str | None = None
    retryable: bool = False
    decided_at: int | None = None
    ended_at: int | None = None
    active: bool = False
    acknowledged_at: int | None = None
    closing: str | None = None
    incomplete: bool = False
    retry_errors: bool = False
    named: tuple[str, ...] = ()
    opener: str | None = None
    covers: tuple[str, ...] = ()
    hazard: bool = False

    @property
    def state(self) -> State:
        """The state, derived from `decision` and `ended_at`."""
        if self.decision is None:
            return _ACTIVE if self.active else _PREPARING
        if self.decision is _COMMIT:
            return _COMMITTED if self.ended_at is not None else _COMMITTING
        return _ABORTED if self.ended_at is not None else _ABORTING

    @property
    def is_outline(self) -> bool:
        """Whether only the outcome is retained, without branches or reason (`coordinator.ledger.outcomes_by_key`)."""
        return self.decided_at is None and self.ended_at is not None

    @property
    def held_covers(self) -> tuple[str, ...]:
        """The covered keys that no other transaction may use."""
        return () if self.ended_at is not None and self.decision is not _COMMIT else self.covers

    @property
    def expires_at(self) -> int:
        """When the transaction is aborted if still undecided, in milliseconds since 1970."""
        return self.started_at + self.timeout_ms

    @property
    def has_deadline(self) -> bool:
        """False for a saga that continues after a restore, whose original deadline may have passed long ago."""
        return self.timeout_ms < _AGES_MS

    @property
    def kept(self) -> bool:
        """Whether the transaction outlives its retention period because an operator has yet to acknowledge it.

        This applies after a manual resolution, and to transactions that a restore may have left half done.
        """
        if self.acknowledged_at is None:
            if self.hazard or (self.incomplete and self.decision is _COMMIT):
                return True
            for branch in self.branches:
                if branch.resolved is not None:
                    return True
        return False

    @property
    def heuristic(self) -> Heuristic | None:
        """The heuristic outcome, whether acknowledged or not; None if the transaction is on its normal course."""
        found = Heuristic.INCOMPLETE if self.incomplete and self.decision is _COMMIT else None
        if self.hazard:
            found = Heuristic.HAZARD
        for branch in self.branches:
            if branch.resolved is None:
                if branch.contradiction is not None and self.ended_at is None:
                    return Heuristic.CONTRADICTED
            elif branch.resolved is not self.decision:
                found = Heuristic.MIXED
            elif found is None:
                found = Heuristic.RESOLVED
        return found

    @property
    def bulk(self) -> int:
        """Bytes of payloads, results and covered keys, which are what makes a transaction large."""
        size = sum(map(len, self.covers)) if self.covers else 0
        for branch in self.branches:
            if branch.payload is not None:
                size += len(branch.payload)
            if branch.result is not None:
                size += len(branch.result)
            if branch.compressed is not None:
                size += len(branch.compressed)
        return size

    def with_branch(self, name: str, **changes: Any) -> Transaction:
        """Return a copy with these changes to one branch, or the same object if nothing changes."""
        branches = tuple([replace(each, **changes) if each.name == name else each for each in self.branches])
        return self if branches == self.branches else replace(self, branches=branches)

    def has_branches(self, names: Collection[str]) -> bool:
        """Whether `names` are exactly the names of the transaction's branches."""
        return len(names) == len(self.branches) and {branch.name for branch in self.branches} == set(names)

    def can_seal(self, names: Collection[str]) -> bool:
        """Whether the application can request the commit of exactly these branches."""
        if not self.named:
            return self.active and self.has_branches(names)
        enlisted = {branch.name for branch in self.branches}
        return enlisted <= set(names) <= enlisted.union(self.named)

    def sealed(self, names: Collection[str]) -> Transaction:
        """This active transaction once it is sealed with these branches; see `can_seal`."""
        used = [Branch(name=name, participant=name, payload=ENLISTED_PAYLOAD) for name in self.named if name in names]
        return replace(self, branches=(*self.branches, *used), active=False, named=(), opener=None)


@lru_cache(maxsize=16_384)
def shared(text: str) -> str:
    """Intern a name, so that equal names share one object.

    There may be 100,000 open sagas with the same plan, and their names would take a quarter of their memory.
    """
    return text


@lru_cache(maxsize=16_384)
def all_shared(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Intern a tuple of names; see `shared`."""
    return tuple([shared(text) for text in texts])


def sparing(txn: Transaction) -> Transaction:
    """Return an equal transaction whose names are interned, to save memory."""
    branches = [
        replace(
            branch, name=shared(branch.name), participant=shared(branch.participant), after=all_shared(branch.after)
        )
        for branch in txn.branches
    ]
    return replace(txn, protocol=shared(txn.protocol), branches=tuple(branches))


def all_before(after: Mapping[str, Collection[str]], names: Iterable[str]) -> set[str]:
    """All direct and indirect predecessors of the branches `names`. `after` maps a name to its direct predecessors."""
    found: set[str] = set()
    ahead = [name for each in names for name in after.get(each, ())]
    while ahead:
        name = ahead.pop()
        if name not in found:
            found.add(name)
            ahead += after.get(name, ())
    return found


class Tally(Record, frozen=True):
    """The answers that this leader has received, by branch name. This is soft state; a duplicate answer counts once.

    votes: the first vote of each branch. A participant may repeat its vote, but never changes it.
    acked: the branches that have carried out the decision.
    steps: the answers to saga steps, other than refusals.
    contradictions: the state of each branch that cannot carry out the decision.
    silences: why each missing vote is missing, as far as is known at the deadline.
    abort_reason: the reason given with an authorized request to abort.
    """

    votes: Mapping[str, Vote]
    acked: frozenset[str]
    contradictions: Mapping[str, str]
    abort_reason: str | None = None
    silences: Mapping[str, str] | None = None
    steps: Mapping[str, Done | Started] = {}

    def heard(self, answer: Answer) -> Tally:
        """Return this tally with `answer` added, or the same object if the answer is nothing new."""
        branch = answer.branch
        match answer:
            case Acked() if branch not in self.acked:
                return replace(self, acked=self.acked | {branch})
            case Prepared() | ReadOnly() | Refused() if branch not in self.votes:
                return replace(self, votes={**self.votes, branch: answer})
            case Done() | Started() if type(self.steps.get(branch)) not in (Done, type(answer)):
                return replace(self, steps={**self.steps, branch: answer})
            case Contradicted() if self.contradictions.get(branch) != answer.state:
                return replace(self, contradictions={**self.contradictions, branch: answer.state})
        return self

    def asked_to_abort(self, reason: str) -> Tally:
        """Return this tally with a request to abort recorded. The first reason wins."""
        return self if self.abort_reason is not None else replace(self, abort_reason=reason)


NOTHING_HEARD = Tally(votes={}, acked=frozenset(), contradictions={})
"""The empty tally. Sharing it is safe, because tallies are replaced and never modified."""
