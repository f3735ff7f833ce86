"""Evaluates a prepared branch against the state of its transaction in the cluster. These functions do no I/O."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from outlast.coordinator.protocol.messages import Gid

from .findings import Finding, Severity, lasting, since_now

_SHOWN: Final = 5

_PROGRAMS: Final = {"131077": "Narayana", "1096044365": "Atomikos", "1114926712": "Bitronix", "_sa_": "SQLAlchemy"}
"""Other transaction managers, by the format ID of their XA transactions or by the prefix of their names."""
_MARK: Final = re.compile(r"(\d+)_[\w+/=]+_[\w+/=]*|.*',(\d+)|'?(_sa_)[0-9a-f]{32}.*", re.ASCII)
"""Extracts that ID or prefix from a name. In PostgreSQL, drivers start an XA transaction's name with the format ID."""


class GidStatus(Enum):
    """What the cluster knows about a gid."""

    DECIDED = "decided"
    IN_FLIGHT = "in flight"
    UNKNOWN = "unknown"
    FORGOTTEN = "forgotten"
    FOREIGN = "foreign"
    RECONCILING = "reconciling"
    NOT_SEEN = "not seen"


@dataclass(frozen=True, slots=True, kw_only=True)
class TransactionStatus:
    """The cluster's view of the transaction that a prepared branch belongs to.

    cluster: for a foreign branch, the other Outlast cluster that owns it, if any.
    decision: commit or abort.
    resolved: the outcome of each branch that an operator has resolved.
    """

    kind: GidStatus
    cluster: str | None = None
    decision: str | None = None
    resolved: Mapping[str, str] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PreparedBranch:
    """A prepared branch, as reported by a database or a participant.

    ending: for each outcome, the SQL statement that applies it manually; empty if there is no such statement.
    """

    where: str
    name: str
    gid: str
    branch: str
    age_s: float | None
    ending: Mapping[str, str]
    holds: str = ""
    waiters: tuple[str, ...] = ()
    reserved: bool = False
    """Whether the branch is a TCC reservation, which holds the reserved resources but no locks."""


def status_of(gid: str, cluster: str | None, known: Mapping[str, TransactionStatus]) -> TransactionStatus:
    """The state of a gid. `known` has the cluster's responses."""
    parsed = Gid.parse(gid)
    if cluster is None:
        return TransactionStatus(kind=GidStatus.NOT_SEEN)
    if parsed is None or parsed.cluster != cluster:
        return TransactionStatus(kind=GidStatus.FOREIGN, cluster=None if parsed is None else parsed.cluster)
    return known.get(gid, TransactionStatus(kind=GidStatus.NOT_SEEN))


def judge(branch: PreparedBranch, status: TransactionStatus, *, limit_s: float) -> Finding | None:
    """The finding about a prepared branch, or None if it is within the limit and neither foreign nor expired."""
    old = branch.age_s is not None and branch.age_s > limit_s
    if status.kind is GidStatus.FOREIGN:
        return _foreign(branch, status.cluster)
    forgotten = status.kind is GidStatus.FORGOTTEN
    if not (old or forgotten):
        return None
    holds = _held(branch)
    state = _prepared(branch)
    if branch.reserved:
        state = "holds a reservation" if branch.age_s is None else f"has held a reservation for {lasting(branch.age_s)}"
        holds = "; the reserved resources are unavailable to others, but no row is locked"
    too_long = "reserved_too_long" if branch.reserved else "prepared_too_long"
    needs_operator = forgotten or status.kind is GidStatus.UNKNOWN
    return Finding(
        severity=Severity.CRITICAL if branch.waiters or needs_operator else Severity.WARNING,
        code="prepared_forgotten" if forgotten else too_long,
        where=branch.where,
        what=f"{branch.name} {state}: {_says(branch, status)}{holds}{behind_it(branch.waiters)}",
        todo=_todo(branch, status),
        since=None if branch.age_s is None else since_now(branch.age_s),
        about=(branch.gid, branch.branch, *branch.waiters),
    )


def _prepared(branch: PreparedBranch) -> str:
    return "is prepared" if branch.age_s is None else f"has been prepared for {lasting(branch.age_s)}"


def _held(branch: PreparedBranch) -> str:
    return f"; it holds {branch.holds}" if branch.holds else ""


def _foreign(branch: PreparedBranch, cluster: str | None) -> Finding:
    mark = _MARK.fullmatch(branch.name)
    program = _PROGRAMS.get(mark[mark.lastindex or 0], "another program") if mark else "another program"
    owner = program if cluster is None else f"another cluster, {cluster}"
    return Finding(
        severity=Severity.INFO,
        code="foreign_prepared",
        where=branch.where,
        what=f"{branch.name} {_prepared(branch)} by {owner}{_held(branch)}{behind_it(branch.waiters)}",
        todo=(
            f"no action is needed in Outlast: {program} has to end the branch, and no participant touches it"
            if cluster is None
            else (
                f"do not end the branch manually: {cluster} knows its outcome; ask one of its nodes: outlast "
                'doctor --url URL. If that cluster is gone for good, see "Forgotten branches" in `outlast help '
                "TROUBLESHOOTING`"
            )
        ),
        since=None if branch.age_s is None else since_now(branch.age_s),
        about=(branch.name, *branch.waiters),
    )


def behind_it(waiters: Sequence[str]) -> str:
    """The clause that lists the transactions blocked by a branch, to append to a finding."""
    match len(waiters):
        case 0:
            return ""
        case 1:
            return f"; it blocks 1 session: {waiters[0]}"
        case count:
            return f"; it blocks {count} sessions: {'; '.join(waiters[:_SHOWN])}"


def _says(branch: PreparedBranch, status: TransactionStatus) -> str:
    match status.kind:
        case GidStatus.DECIDED if branch.reserved:
            ended = "confirmed" if status.decision == "commit" else "cancelled"
            return f"the cluster has decided to {status.decision}, but the reservation has not been {ended} yet"
        case GidStatus.DECIDED:
            return f"the cluster has decided to {status.decision}, but the branch has not applied that decision yet"
        case GidStatus.IN_FLIGHT:
            return "the cluster has not decided yet"
        case GidStatus.UNKNOWN:
            return "the cluster does not know the transaction, which may have committed in other databases"
        case GidStatus.FORGOTTEN:
            return "the transaction has expired from the cluster or was lost in a restore, so its outcome is unknown"
        case GidStatus.RECONCILING:
            return "the cluster does not know its outcome yet, because a restore is unfinished"
        case _:
            return "the cluster could not be queried"


def _todo(branch: PreparedBranch, status: TransactionStatus) -> str:
    match status.kind:
        case GidStatus.DECIDED:
            wanted = status.decision or "abort"
            resolved = (status.resolved or {}).get(branch.branch)
            if resolved is not None:
                ending = branch.ending.get(resolved)
                return (
                    f"an operator has resolved the branch manually ({resolved}), but it is still prepared. "
                    + ("" if resolved == wanted else f"The decision is to {wanted}, so check that this was intended. ")
                    + "Before you acknowledge the transaction, "
                    + (f"run {ending}" if ending else "end it in its database")
                )
            ending = branch.ending.get(wanted)
            if branch.reserved:
                function = "confirm" if wanted == "commit" else "cancel"
                return (
                    f"find out why its {function} fails: outlast tx show {branch.gid}. The {function} is retried "
                    "until it succeeds, as long as the participant is running"
                )
            return (
                "make sure that the participant is running and is connected to the nodes in both directions. "
                "The participant then ends the branch automatically. If it is already running, see why the "
                f"{wanted} fails (outlast tx show {branch.gid})"
            ) + (f". If you cannot start the participant, run: {ending}" if ending else "")
        case GidStatus.IN_FLIGHT:
            return (
                f"see what the transaction is waiting for: outlast tx show {branch.gid}; "
                f"if necessary: outlast tx abort {branch.gid}"
            )
        case GidStatus.UNKNOWN:
            return (
                "check whether the nodes have lost their data, or another cluster has the same name. If data was lost, "
                f"put it back or restore a backup (`outlast help BACKUP`). As a last resort, {_end_manually(branch)}"
            )
        case GidStatus.FORGOTTEN:
            return _end_manually(branch)
        case GidStatus.RECONCILING:
            return "see what the restore is waiting for: outlast restore --status; do not end the branch manually"
        case _:
            return "first make the cluster reachable; do not end the branch manually before you know its outcome"


def _end_manually(branch: PreparedBranch) -> str:
    """How to end a branch whose outcome the cluster does not know."""
    advice = "determine the outcome from the other databases, then end the"
    if branch.reserved:
        return f"{advice} reservation manually (`outlast help TROUBLESHOOTING`)"
    if branch.ending:
        return f"{advice} branch manually: {' or '.join(branch.ending.values())}"
    return f'{advice} branch manually, as described under "Forgotten branches" in `outlast help TROUBLESHOOTING`'
