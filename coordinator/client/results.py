"""The data types that a client sends and receives, and the functions that parse them from JSON.

The `read_*` functions raise KeyError, TypeError, ValueError or AttributeError if the JSON is not a node's response.
"""

import logging
import sys
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Self, cast

from ..protocol.transaction import Decision, State
from ..reading.conversion import Converter
from ..reading.json_text import Encodable
from ..reading.mismatch import Mismatch
from .discarded_calls import watch_call
from .errors import TransactionAborted

if TYPE_CHECKING:
    from .saga import TypedStep

_log = logging.getLogger(__name__)


# ------------------------------------------------------------------------------------------------ requests


@dataclass(frozen=True, slots=True)
class Branch:
    """One participant's part of a transaction.

    participant: the participant's registered name.
    payload: the work to do, as any JSON value.
    name: distinguishes the branches of one transaction. Defaults to the participant's name.
    """

    participant: str
    payload: Any = None
    name: str | None = field(default=None, kw_only=True)

    def to_json(self) -> dict[str, Any]:
        """The branch as it is sent."""
        named = {} if self.name is None else {"branch": self.name}
        return {"participant": self.participant, **named, "payload": self.payload}


@dataclass(frozen=True)
class TypedBranch[R](Branch, Encodable):
    """A call of an operation that returns `R`: a branch for `submit`, a step for a `Saga`, or a payload.

    returns: converts the operation's result.
    """

    returns: Converter = field(kw_only=True, repr=False, compare=False)

    def at(self, participant: str) -> Self:
        """The same call at another participant that has the same operations."""
        return self._watched(replace(self, participant=participant))

    def named(self, name: str) -> Self:
        """The same call with a branch name, which is needed if a transaction has two branches at one participant."""
        return self._watched(replace(self, name=name))

    def _watched(self, changed: Self) -> Self:
        watch_call(changed, self.payload["op"], sys._getframe(2))  # noqa: SLF001  # the documented name
        return changed

    def to_json(self) -> dict[str, Any]:
        """The branch as it is sent. Raises `ValueError` if its participant is unknown."""
        if not self.participant:
            raise ValueError(
                f'the call of {self.payload["op"]} has no participant: use Operations("name"), or add .at("name")'
            )
        return super().to_json()

    def __json_value__(self) -> Any:
        return self.payload


# ------------------------------------------------------------------------------------------------ results


@dataclass(frozen=True, slots=True, kw_only=True)
class BranchResult:
    """The state of a branch.

    state: active, preparing, prepared, read_only, refused, committing, committed, aborting or aborted. For a saga step:
        waiting, running, started, done, refused, undoing, undone or skipped.
    reason, retryable: why the branch was refused, and whether a new transaction may succeed.
    payload: the requested work. `Client.get` includes it while it is retained, and a listing of "started" sagas
        includes it for started steps.
    result: the value that the participant returned with its vote.
    heuristic: the state that the participant reports in contradiction to the decision. Needs an operator.
    resolved: the outcome with which an operator resolved the branch manually, regardless of the decision.
    kind: the kind of a saga step: step, pivot, retry or wait.
    after: the branches that a saga step depends on.
    waits_until: when a wait step ends.
    exception: the unhandled exception behind `operation_failed`, while the leader remembers it.
    """

    name: str
    participant: str
    state: str
    reason: str | None = None
    retryable: bool = False
    payload: Any = None
    result: Any = None
    heuristic: str | None = None
    resolved: Decision | None = None
    kind: str | None = None
    after: tuple[str, ...] = ()
    waits_until: datetime | None = None
    exception: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TransactionResult:
    """A transaction as reported by a node.

    decision: None while the transaction is undecided. Once set, it never changes.
    reason, retryable: why the transaction was aborted, and whether a new one may succeed.
    heuristic: contradicted, mixed, hazard, incomplete or resolved, if the transaction did not complete normally.
    key: the idempotency key that it was submitted with.
    expires_at: when the transaction is aborted if it is still undecided.
    closing: why a saga is being cancelled, while the coordinator asks whether its pivot has already completed.
    named: in the result of `begin`, the participants at which the application may work without calling `enlist`.
    tries_left: after an abort, the attempts that `submit` had no time or capacity to make. Unless it is 0, the abort
        is not final: another call with the same key makes those attempts, and may commit.
    """

    gid: str
    reason: str | None  # this early, because pytest shows only the beginning and the end of a long object
    protocol: str
    state: State
    decision: Decision | None
    retryable: bool
    epoch: int
    branches: tuple[BranchResult, ...]
    started_at: datetime
    decided_at: datetime | None
    ended_at: datetime | None
    key: str | None = None
    heuristic: str | None = None
    expires_at: datetime | None = None
    closing: str | None = None
    named: tuple[str, ...] = ()
    tries_left: int = 0

    def __bool__(self) -> bool:
        """Always true, because `if txn` may be a test for None. Warns in case it was meant to test for a commit."""
        if self.aborted:
            caller = sys._getframe(1)  # noqa: SLF001  # the documented way to find the caller
            _warn_of_truth_test(caller.f_code.co_filename, caller.f_lineno)
        return True

    @property
    def committed(self) -> bool:
        """Whether the decision is to commit. Participants that have not received it yet will."""
        return self.decision is Decision.COMMIT

    @property
    def aborted(self) -> bool:
        """Whether the decision is to abort."""
        return self.decision is Decision.ABORT

    @property
    def ended(self) -> bool:
        """Whether every participant has carried out the decision."""
        return self.ended_at is not None

    def branch(self, name: str) -> BranchResult:
        """The branch of that name. Raises KeyError."""
        for branch in self.branches:
            if branch.name == name:
                return branch
        raise KeyError(name)

    def result[R](self, call: "TypedBranch[R] | TypedStep[R]") -> R:
        """The result of a typed branch or step, as the type that its operation declares.

        Raises `TransactionAborted`, or `LookupError` if the transaction is undecided, the step has not finished, or
        the result is no longer retained.
        """
        if isinstance(cast("object", call), str):
            raise TypeError(f"result() takes a typed call or step; to use a name, write .branch({call!r}).result")
        name = (call.name or call.participant) if isinstance(call, TypedBranch) else call.name
        branch = self.raise_for_abort().branch(name)
        is_unnamed_step = self.protocol == "saga" and isinstance(call, TypedBranch) and call.name is None
        if is_unnamed_step and sum(each.participant == name for each in self.branches) > 1:
            raise LookupError(f"{self.gid} has several steps at {name}: pass the step that the Saga returned")
        if not self.committed:
            raise LookupError(f"{self.gid} is undecided, so {name} has no result yet")
        if branch.state in ("waiting", "running", "started"):
            raise LookupError(f"{name} of {self.gid} has no result yet: wait until the saga has ended")
        try:
            if branch.result is None:
                return cast("R", call.returns.convert(None))
            return cast("R", call.returns.restore(branch.result, f"{name} of {self.gid}: result"))
        except Mismatch as error:
            raise LookupError(f"{name} of {self.gid} returned None, or its result is no longer retained") from error

    def raise_for_abort(self) -> Self:
        """Return this result, or raise `TransactionAborted` if its decision is to abort."""
        if self.aborted:
            raise TransactionAborted(self)
        return self


@lru_cache(maxsize=256)  # once for each line of the application
def _warn_of_truth_test(file: str, line: int) -> None:
    _log.warning(
        "%s:%s uses an aborted transaction as a condition, which is always true. Test `txn.committed` for success, or "
        "`txn is not None` for existence",
        file,
        line,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """A signed link for completing a saga step.

    Programs POST to `path`, and people open `page` in a browser. Prefix either with a node's URL.

    url: the complete URL of `page`, if the nodes have a `public_url`.
    """

    path: str
    page: str
    until: datetime
    url: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Participant:
    """A registered participant.

    owed: the number of messages that the participant has not answered.
    trouble: why the last request to the participant failed, or None if it succeeded.
    former_url: the previous URL, if `register` changed it.
    topics: the topics that the participant subscribes to.
    batched_topics: those of them whose events it accepts in batches.
    """

    name: str
    url: str
    batch: bool
    owed: int = 0
    reachable: bool = True
    trouble: str | None = None
    former_url: str | None = None
    topics: tuple[str, ...] = ()
    batched_topics: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """One node, as another one sees it."""

    id: str
    url: str
    role: str
    reachable: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """The cluster as seen by `node`, which answered. `ready` means that this node has a leader and has caught up."""

    cluster: str
    node: str
    role: str
    leader: str | None
    epoch: int
    ready: bool
    in_flight: int
    nodes: tuple[Node, ...]


# ------------------------------------------------------------------------------------------------ reading answers


def read_transaction(body: Any) -> TransactionResult:
    """Read a transaction."""
    decision = body["decision"]
    return TransactionResult(
        gid=_text(body["gid"]),
        protocol=_text(body["protocol"]),
        state=State(body["state"]),
        decision=None if decision is None else Decision(decision),
        reason=_text_or_none(body.get("reason")),
        retryable=bool(body.get("retryable", False)),
        epoch=int(body["epoch"]),
        branches=tuple(_branch(item) for item in body["branches"]),
        started_at=datetime.fromisoformat(body["started_at"]),
        decided_at=_date(body.get("decided_at")),
        ended_at=_date(body.get("ended_at")),
        key=_text_or_none(body.get("key")),
        heuristic=_text_or_none(body.get("heuristic")),
        expires_at=_date(body.get("expires_at")),
        closing=_text_or_none(body.get("closing")),
        named=tuple(_text(name) for name in body.get("named", ())),
    )


def _branch(body: Any) -> BranchResult:
    resolved = body.get("resolved")
    return BranchResult(
        name=_text(body["branch"]),
        participant=_text(body["participant"]),
        state=_text(body["state"]),
        reason=_text_or_none(body.get("reason")),
        retryable=bool(body.get("retryable", False)),
        payload=body.get("payload"),
        result=body.get("result"),
        heuristic=_text_or_none(body.get("heuristic")),
        resolved=None if resolved is None else Decision(resolved["outcome"]),
        kind=_text_or_none(body.get("kind")),
        after=tuple(_text(name) for name in body.get("after", ())),
        waits_until=_date(body.get("waits_until")),
        exception=_text_or_none(body.get("exception")),
    )


def read_page(body: Any) -> tuple[list[TransactionResult], str | None]:
    """Read a page of a listing: its transactions, and the cursor for the next page."""
    return [read_transaction(item) for item in body["transactions"]], _text_or_none(body["next"])


def read_address(body: Any) -> Address:
    """Read a signed link."""
    url = None if body.get("url") is None else _text(body["url"])
    until = datetime.fromisoformat(body["until"])
    return Address(path=_text(body["path"]), page=_text(body["page"]), until=until, url=url)


def read_outcome(body: Any) -> Decision:
    """Read a transaction's outcome."""
    return {"committed": Decision.COMMIT, "aborted": Decision.ABORT}[body["outcome"]]


def read_participant(body: Any) -> Participant:
    """Read a registration."""
    return Participant(
        name=_text(body["name"]),
        url=_text(body["url"]),
        batch=bool(body["batch"]),
        owed=int(body.get("owed", 0)),
        reachable=bool(body.get("reachable", True)),
        trouble=_text_or_none(body.get("trouble")),
        former_url=_text_or_none(body.get("former_url")),
        topics=tuple(_text(topic) for topic in body.get("topics", ())),
        batched_topics=tuple(_text(topic) for topic in body.get("batched_topics", ())),
    )


def read_participants(body: Any) -> tuple[Participant, ...]:
    """Read all registrations."""
    return tuple(read_participant(item) for item in body["participants"])


def read_cluster(body: Any) -> Cluster:
    """Read the cluster, as one node sees it."""
    return Cluster(
        cluster=_text(body["cluster"]),
        node=_text(body["node"]),
        role=_text(body["role"]),
        leader=_text_or_none(body["leader"]),
        epoch=int(body["epoch"]),
        ready=bool(body.get("ready", body["leader"] is not None)),
        in_flight=int(body["in_flight"]),
        nodes=tuple(
            Node(id=_text(item["id"]), url=_text(item["url"]), role=_text(item["role"]), reachable=item["reachable"])
            for item in body["nodes"]
        ),
    )


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"{value!r:.40} is not a string")
    return value


def _text_or_none(value: Any) -> str | None:
    return None if value is None else _text(value)


def _date(value: Any) -> datetime | None:
    return None if value is None else datetime.fromisoformat(value)
