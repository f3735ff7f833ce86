"""The messages between the coordinator and its participants. A participant needs to know no others.

The terms come from Gray & Lamport ("Consensus on Transaction Commit", 2006) and from XA: a transaction has a gid and
branches; a participant votes on its branch (prepared, refused or read-only) and then receives the decision.

A message holds only the request. Its `Stamp` holds what the sender knows at the time of sending: the epoch, the floor
and the remaining time. The stamp is added at each attempt, so a retry an hour later carries the current floor.
"""

import re
from functools import lru_cache
from typing import Final, NamedTuple

from .record import Record

USER_AGENT: Final = "outlast"
"""The `User-Agent` header of requests from nodes and from the Python client."""

MAX_CLUSTER_NAME: Final = 24
"""The maximum length of a cluster name. A whole gid must fit into the 64 bytes that MariaDB allows for a gtrid."""

_GID_LENGTH: Final = MAX_CLUSTER_NAME + 1 + 7 + 1 + 12
_SEQUENCE_BITS: Final = 40
_GID = re.compile(r"([a-z][a-z0-9-]{0,23})-(0|[1-9][0-9]{0,6})-(0|[1-9][0-9]{0,11})", re.ASCII)


class Gid(NamedTuple):
    """The parts of a global transaction identifier: `<cluster>-<epoch>-<sequence>`.

    The epoch belongs to the leader that began the transaction, so a restarted node never reuses a gid.
    """

    cluster: str
    epoch: int
    sequence: int

    @property
    def number(self) -> int:
        """The gid as one integer. Within a cluster, later gids have higher numbers."""
        return self.epoch << _SEQUENCE_BITS | self.sequence

    def __str__(self) -> str:
        return f"{self.cluster}-{self.epoch}-{self.sequence}"

    @staticmethod
    def parse(text: str) -> Gid | None:
        """Parse a gid in its canonical spelling; return None for any other text."""
        # Longer texts bypass the cache, because any client can send them.
        return _parsed(text) if len(text) <= _GID_LENGTH else None

    @staticmethod
    def number_in(cluster: str, text: str) -> int | None:
        """The number of the gid `text`, or None unless it belongs to this cluster. Faster than `parse`."""
        return _number_in(cluster, text) if len(text) <= _GID_LENGTH else None

    @staticmethod
    def of_number(cluster: str, number: int) -> Gid:
        """The inverse of `number`."""
        return Gid(cluster, number >> _SEQUENCE_BITS, number & ((1 << _SEQUENCE_BITS) - 1))


@lru_cache(maxsize=16_384)
def _parsed(text: str) -> Gid | None:
    """Cached, because a gid is parsed a dozen times in a transaction's life, on every node."""
    match = _GID.fullmatch(text)
    return Gid(match[1], int(match[2]), int(match[3])) if match else None


@lru_cache(maxsize=16_384)
def _number_in(cluster: str, text: str) -> int | None:
    gid = _parsed(text)
    return gid.number if gid is not None and gid.cluster == cluster else None


# ------------------------------------------------------------------------------------- coordinator to participant


class Stamp(Record, frozen=True):
    """The sender's current state, which accompanies each message.

    epoch: the sending leader's epoch. A participant fences off prepares from an epoch older than the newest it has
        seen.
    floor: the gid of the oldest unfinished two-phase commit. The coordinator never asks about older gids again, so the
        participant refuses their prepares and may drop their records.
    deadline_ms: the time left until the coordinator aborts; prepares only.
    coordinators: URLs at which to ask for the outcome; prepares only. A hint that never overrides configuration.
    traceparent, tracestate: the W3C Trace Context of the client's request.
    """

    epoch: int
    floor: str | None = None
    deadline_ms: int | None = None
    coordinators: tuple[str, ...] = ()
    traceparent: str | None = None
    tracestate: str | None = None


class Prepare(Record, frozen=True):
    """Do the branch's work, make it durable without making it visible, and vote. `payload` is JSON text."""

    gid: str
    branch: str
    payload: bytes


ENLISTED_OP: Final = "outlast.enlisted"
"""The operation of a branch that its application has prepared by itself."""

ENLISTED_PAYLOAD: Final = f'{{"op":"{ENLISTED_OP}"}}'.encode()
"""The payload of a prepare whose work an application has already done on its own connection.

The participant only checks its database. It votes prepared if the branch is prepared there; otherwise it refuses, and
ensures that the branch can never be prepared. A participant that does not know this payload refuses it as an unknown
operation.
"""


class Commit(Record, frozen=True):
    """The decision is commit: make the prepared branch visible."""

    gid: str
    branch: str


class Abort(Record, frozen=True):
    """The decision is abort: roll the branch back, or ensure that it can never be prepared.

    acknowledged: the participant has reported a reservation (`Prepared.reserved`), so it must have a record of it.
    """

    gid: str
    branch: str
    acknowledged: bool = False


class Do(Record, frozen=True):
    """Execute and commit a saga step. `payload` is JSON text.

    The participant stores the remaining fields, so that the coordinator can reconstruct the saga after a restore.

    kind: step, pivot or retry. Only a plain step can be compensated. A retry step cannot be refused: it is retried.
    after: the branches that were done before this one.
    deciding: how many steps must be done for the saga to commit.
    retry_errors: only an explicit refusal by the service counts as one; after any other error the step is retried.
    """

    gid: str
    branch: str
    payload: bytes
    kind: str = "step"
    after: tuple[str, ...] = ()
    deciding: int = 1
    retry_errors: bool = False


class Undo(Record, frozen=True):
    """Compensate a step, or ensure that it can never be done.

    payload: as in `Do`.
    result: what the step returned, if known. A participant that stores payload and result needs neither field.
    kind: as in `Do`, but not sent. The leader uses it because a pivot need not have a compensation.
    acknowledged: the participant has reported the step as done or started, so it must have a record of it.
    """

    gid: str
    branch: str
    payload: bytes = b"null"
    result: bytes | None = None
    kind: str = "step"
    acknowledged: bool = False


class Halt(Record, frozen=True):
    """Report whether a step is done. If it is not, ensure that it can never be done."""

    gid: str
    branch: str


StepRequest = Do | Undo | Halt
Request = Prepare | Commit | Abort | StepRequest

# ------------------------------------------------------------------------------------- participant to coordinator


class Prepared(Record, frozen=True):
    """A vote: the branch is durable, and its participant has given up the right to abort it. `result` is JSON text.

    reserved: the work has effects that only a cancel removes, and the cancel needs the participant's record. Without
        this flag, a branch that its database no longer holds is as good as rolled back.
    """

    gid: str
    branch: str
    result: bytes | None = None
    reserved: bool = False


class ReadOnly(Record, frozen=True):
    """A vote: the branch changed nothing, and needs no second phase. `result` is JSON text."""

    gid: str
    branch: str
    result: bytes | None = None


class Refused(Record, frozen=True):
    """A vote: the branch is rolled back and will never commit. `retryable`: a new transaction may succeed.

    started: the branch is a saga step that its participant had started and a third party then refused. The work done so
        far has not been compensated yet.
    """

    gid: str
    branch: str
    reason: str
    retryable: bool = False
    started: bool = False


class Acked(Record, frozen=True):
    """The branch is durably in the state that the decision asks for."""

    gid: str
    branch: str


class Contradicted(Record, frozen=True):
    """The branch cannot follow the decision because it is in `state` (working, aborted, committed or unknown).

    This needs an operator's attention. `unknown` means that the participant has no record of work that it acknowledged.
    """

    gid: str
    branch: str
    state: str


class StaleEpoch(Record, frozen=True):
    """Not a vote: the participant has heard from a leader of the newer `epoch`."""

    gid: str
    branch: str
    epoch: int


class Pending(Record, frozen=True):
    """No answer yet, because the work is still running. A retried message waits for the same work.

    reason: why this attempt at a saga step failed. The step will be retried.
    """

    gid: str
    branch: str
    reason: str | None = None


class Done(Record, frozen=True):
    """The saga step is done and durable. `result` is JSON text.

    fault: why the coordinator cannot use the result. If the result cannot even be stored, `result` is None.
    """

    gid: str
    branch: str
    result: bytes | None = None
    fault: str | None = None


class Started(Record, frozen=True):
    """The step has started. Its completion is reported to the coordinator later, perhaps by a person after hours."""

    gid: str
    branch: str


Vote = Prepared | ReadOnly | Refused
Answer = Prepared | ReadOnly | Refused | Acked | Contradicted | StaleEpoch | Pending | Done | Started
