"""All log entries. An entry about one transaction carries its gid; the other entries concern the cluster.

With group commit, one log command carries many entries under a shared `Header`. Each kind of entry has a tag that
identifies it in the log permanently (see `coordinator.ledger.commands`). A new kind takes the next unused tag.
"""

from .record import Record
from .transaction import Decision, StepKind, VoteKind


class Header(Record, frozen=True):
    """The epoch and timestamp that all entries of one log command share.

    epoch: the proposer's epoch. The ledger rejects entries from an epoch older than the latest one it has applied.
    at: the log time (`coordinator.ledger.log_time`), in milliseconds since 1970. Replicas take the time from here,
        never from a clock.
    """

    epoch: int
    at: int


# ------------------------------------------------------------------------------------------------ transaction entries


class BranchPlan(Record, frozen=True, tag=3):
    """A branch as the client requested it; `payload` is JSON text.

    The remaining fields apply only to saga steps:
    kind: the kind of step. A wait has no participant, so its `participant` is the empty string.
    after: the branches that must be done before this one begins.
    for_ms: the duration of a wait, or the optional timeout of any other step.
    """

    name: str
    participant: str
    payload: bytes
    kind: StepKind | None = None
    after: tuple[str, ...] = ()
    for_ms: int | None = None


class Begun(Record, frozen=True, tag=2):
    """A client has submitted this transaction. `key` and `body_hash` identify it when the client retries.

    retry_errors: for sagas only; see `Do`.
    covers: for sagas only; see `Transaction`.
    """

    gid: str
    protocol: str
    branches: tuple[BranchPlan, ...]
    timeout_ms: int
    key: str | None = None
    body_hash: bytes | None = None
    retry_errors: bool = False
    covers: tuple[str, ...] = ()


class Opened(Record, frozen=True, tag=16):
    """An application begins a transaction whose work it will do on its own database connections.

    timeout_ms: the time within which the application must request the commit and all votes must arrive.
    key, body_hash: as in `Begun`.
    named, opener: see `Transaction`.
    """

    gid: str
    protocol: str
    timeout_ms: int
    key: str | None = None
    body_hash: bytes | None = None
    named: tuple[str, ...] = ()
    opener: str | None = None


class Enlisted(Record, frozen=True, tag=17):
    """The application is about to work at `participant` as `branch`. Logged first, so that an abort can reach it."""

    gid: str
    branch: str
    participant: str


class Sealed(Record, frozen=True, tag=18):
    """The application has prepared these `branches` and requests the commit.

    The entry takes effect only if it lists every enlisted branch, because the work of a missing one would be lost.
    Beyond those, it can list only participants that the transaction named when it began.
    """

    gid: str
    branches: tuple[str, ...]


class BranchVote(Record, frozen=True, tag=5):
    """One branch's vote, as the log records it.

    compressed: the result, if it is large (`coordinator.ledger.compressed_results`).
    started: the branch is a pivot that was refused after it had started, so its partial work must be compensated.
    reserved: as in `Prepared`; recorded only with an abort.
    """

    branch: str
    vote: VoteKind
    reason: str | None = None
    retryable: bool = False
    result: bytes | None = None
    compressed: bytes | None = None
    started: bool = False
    reserved: bool = False


class Decided(Record, frozen=True, tag=4):
    """A leader proposes this decision. The first one to be applied is final; later ones change nothing."""

    gid: str
    decision: Decision
    reason: str | None = None
    retryable: bool = False
    votes: tuple[BranchVote, ...] = ()


class ContradictionSeen(Record, frozen=True, tag=6):
    """A participant reports that a branch is in `state`, which contradicts the decision. Recorded for operators.

    of_step: the branch is a saga step. Older versions ignore this entry for sagas, so the flag requires a log level.
    """

    gid: str
    branch: str
    state: str
    of_step: bool = False


class Ended(Record, frozen=True, tag=7):
    """Every branch that needed the decision has carried it out, so no more messages are owed."""

    gid: str


class Resolved(Record, frozen=True, tag=19):
    """An operator has ended, or will end, a branch of a decided transaction by hand. The branch gets no more messages.

    outcome: commit or abort, which may differ from the decision. The first resolution to be applied is final.
    note: free text from the operator.
    """

    gid: str
    branch: str
    outcome: Decision
    note: str | None = None


class Acknowledged(Record, frozen=True, tag=20):
    """An operator has dealt with a transaction's manual resolutions, so it may now expire like any other."""

    gid: str


class Progressed(Record, frozen=True, tag=22):
    """Saga steps were done or compensated. `votes` holds the answers received since the saga's previous entry."""

    gid: str
    votes: tuple[BranchVote, ...]


class Closing(Record, frozen=True, tag=23):
    """A saga should abort, but its pivot may be done. The pivot's participant is asked, and no other step begins."""

    gid: str
    reason: str


Beginning = Begun | Opened
ApplicationEntry = Opened | Enlisted | Sealed
"""Entries of transactions whose work an application does on its own connections."""
SagaEntry = Progressed | Closing
TransactionEntry = Begun | ApplicationEntry | Decided | ContradictionSeen | Ended | Resolved | Acknowledged | SagaEntry

# ------------------------------------------------------------------------------------------------ cluster entries


class TookOver(Record, frozen=True, tag=1):
    """A new leader's first entry: its epoch (the header's) begins, and all older epochs are over."""

    node: str


class Registered(Record, frozen=True, tag=8):
    """A participant is registered with a name and a URL. `batch`: whether it accepts batches.

    topics: the topics that the participant subscribes to, in addition to its existing ones.
    operations: the names of its operations, in addition to its existing ones. If empty, they become unknown.
    """

    name: str
    url: str
    batch: bool = False
    topics: tuple[str, ...] = ()
    operations: tuple[str, ...] = ()


class Unregistered(Record, frozen=True, tag=9):
    """A participant's name is no longer registered."""

    name: str


class Forgotten(Record, frozen=True, tag=10):
    """Remove transactions numbered at most `floor` that ended at or before `before` (milliseconds since 1970).

    keys: idempotency keys of transactions numbered above this are retained. If None, each key expires with its
        transaction.
    history: how many bytes of removed rows to keep in the history (`coordinator.ledger.history`).
    since: rows that left the table before this time are dropped from the history.
    """

    floor: int
    before: int
    keys: int | None = None
    history: int = 0
    since: int = 0


class Raised(Record, frozen=True, tag=11):
    """Every node supports log level `level`, so its entries may be written from now on. The level never falls."""

    level: int


class Dated(Record, frozen=True, tag=21):
    """The leader logs the time: its wall clock is `ahead` milliseconds ahead of this command's timestamp.

    The first such entry starts the log time, which is independent of wall clocks; see `coordinator.ledger.log_time`.
    """

    ahead: int


# ------------------------------------------------------------------------------------------------ restore entries


class CopyPiece(Record, frozen=True, tag=12):
    """One piece of a backup that is being restored. The first piece (`index` 0) discards any earlier pieces.

    restore: identifies this attempt to restore.
    """

    restore: str
    index: int
    data: bytes


class CopyInstalled(Record, frozen=True, tag=13):
    """All pieces have arrived. The backup becomes the state, unless the cluster has ever had a transaction.

    digest: the digest of all pieces; see `coordinator.ledger.backup_file`.
    epoch_base: from now on, an epoch is the Raft term plus this number.
    """

    restore: str
    pieces: int
    digest: bytes
    epoch_base: int


class Reconciled(Record, frozen=True, tag=14):
    """The participants' findings about a transaction that is missing or undecided in a restored backup.

    decision: None if the transaction has ended with an unknown outcome. It then leaves the ledger as if it had expired.
    branches, votes: the branches that must receive the decision, if the ledger does not know them; payloads are empty.
        For a saga, `votes` holds all findings about its steps (see `coordinator.ledger.found_sagas`). If the ledger
        knows the saga, `branches` holds the steps whose payloads are replaced.
    goes_on: the transaction is a saga that stays in the ledger and continues without a new decision.
    hazard: an excluded participant, a deleted record or a lost approval might have contradicted these findings.
    """

    gid: str
    decision: Decision | None = None
    reason: str | None = None
    branches: tuple[BranchPlan, ...] = ()
    votes: tuple[BranchVote, ...] = ()
    goes_on: bool = False
    hazard: bool = False


class LostRangeNoted(Record, frozen=True, tag=15):
    """An operator stops the wait for a participant (`without`), or the leader declares the lost range `closed`."""

    without: str | None = None
    closed: bool = False


RestoreEntry = CopyPiece | CopyInstalled | Reconciled | LostRangeNoted
HouseEntry = TookOver | Registered | Unregistered | Forgotten | Raised | Dated | RestoreEntry
Entry = TransactionEntry | HouseEntry
