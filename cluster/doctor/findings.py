"""The doctor's report: findings, their severities, and the targets that could not be inspected.

The exit status is derived from the report alone.
"""

import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from enum import IntEnum, StrEnum
from typing import Any, Final

_STANDBY_AWAY_S: Final = 2.0
"""How long a commit may wait for a standby before that is reported."""


class Severity(StrEnum):
    """Info needs no action. A warning needs attention. Critical means that work is blocked or data may be wrong."""

    INFO = "info"
    WARNING = "warning"
    CRITICAL = "critical"


_ORDER = (Severity.CRITICAL, Severity.WARNING, Severity.INFO)


class Status(IntEnum):
    """Exit statuses, for monitoring."""

    WELL = 0
    WARNING = 1
    CRITICAL = 2
    NOT_SEEN = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A problem that may need an operator's action.

    code: a stable identifier, listed in docs/TROUBLESHOOTING.md.
    where: the affected node, participant, transaction or database.
    what: a description of the problem.
    todo: the recommended action.
    since: when the problem began, as a Unix timestamp, if known.
    """

    severity: Severity
    code: str
    where: str
    what: str
    todo: str
    since: float | None = None
    about: tuple[str, ...] = ()
    """The related gids, pids and other identifiers, for scripts."""


def finding(where: str, severity: Severity, code: str, what: str, todo: str) -> Finding:
    """A finding about the target itself, such as a server setting, without a start time or related identifiers."""
    return Finding(severity=severity, code=code, where=where, what=what, todo=todo)


def only_reads(where: str) -> Finding:
    """The warning for a read-only database server that has prepared branches."""
    what = "this server is read-only, so its prepared branches cannot be committed or rolled back here"
    todo = (
        "if another server is now the primary, keep this one read-only, and inspect that server; if this server is "
        "still the primary, make it writable again"
    )
    return finding(where, Severity.WARNING, "read_only", what, todo)


def standby_away(
    where: str, waiting: tuple[int, float], todo: str, *, effect: str = "every branch is blocked"
) -> Iterable[Finding]:
    """Report commits that have been waiting too long for a standby.

    waiting: the number of waiting commits, and the longest wait in seconds.
    """
    commits, age_s = waiting
    if age_s > _STANDBY_AWAY_S:
        subject = "1 commit has" if commits == 1 else f"{commits} commits have"
        what = f"{subject} waited up to {age_s:.0f} s for a standby, so {effect}; the problem may have begun earlier"
        yield finding(where, Severity.CRITICAL, "standby_away", what, todo)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unseen:
    """A target that could not be inspected. Its state is unknown, and must not be taken for healthy."""

    where: str
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class InFlight:
    """An unfinished transaction. `why` describes each thing that the transaction is waiting for."""

    gid: str
    state: str
    started_at: str
    age_s: float
    why: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Restart:
    """Whether restarting a coordinator would help, and why."""

    helps: bool
    why: str


@dataclass(slots=True, kw_only=True)
class Report:
    """The result of a run of the doctor. `more_in_flight` is set if the list `in_flight` is truncated.

    `notes` describe optional checks that were not requested. They affect neither the exit status nor the JSON output.
    """

    findings: list[Finding] = field(default_factory=list)
    seen: list[str] = field(default_factory=list)
    unseen: list[Unseen] = field(default_factory=list)
    in_flight: list[InFlight] = field(default_factory=list)
    more_in_flight: bool = False
    restart: Restart | None = None
    notes: list[str] = field(default_factory=list)

    def note(self, where: str, trouble: str | None) -> bool:
        """Record and return whether a target could be inspected. `trouble` is the reason if it could not."""
        if trouble is not None:
            self.unseen.append(Unseen(where=where, why=trouble))
            return False
        self.seen.append(where)
        return True

    @property
    def status(self) -> Status:
        """The exit status. A critical finding outranks an uninspected target, which outranks a warning."""
        severities = {each.severity for each in self.findings}
        if Severity.CRITICAL in severities:
            return Status.CRITICAL
        if self.unseen or not self.seen:
            return Status.NOT_SEEN
        return Status.WARNING if Severity.WARNING in severities else Status.WELL

    def sorted(self) -> Sequence[Finding]:
        """The findings, ordered by severity and then by age.

        Stuck steps come last within their severity, because one outage can cause hundreds, which would hide it.
        """
        return sorted(
            self.findings,
            key=lambda f: (_ORDER.index(f.severity), f.code == "step_stuck", f.since or float("inf"), f.where, f.code),
        )

    def to_json(self) -> dict[str, Any]:
        """The report as a JSON value."""
        return {
            "status": self.status.name.lower(),
            "findings": [{**asdict(each), "since": date(each.since)} for each in self.sorted()],
            "seen": self.seen,
            "unseen": [asdict(each) for each in self.unseen],
            "in_flight": [asdict(each) for each in self.in_flight],
            "more_in_flight": self.more_in_flight,
            "restart": None if self.restart is None else asdict(self.restart),
        }


def date(at_s: float | None) -> str | None:
    """Format a Unix timestamp according to RFC 3339."""
    if at_s is None:
        return None
    return datetime.fromtimestamp(at_s, UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def seconds_of(text: object) -> float | None:
    """Parse a timestamp from a node into Unix time. Returns None for any other value."""
    if not isinstance(text, str):
        return None
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        return None


def lasting(age_s: float) -> str:
    """Format a duration in seconds, minutes or hours."""
    if age_s < 120:
        return f"{max(0.0, age_s):.0f} s"
    return f"{age_s / 60:.0f} min" if age_s < 7200 else f"{age_s / 3600:.1f} h"


def since_now(age_s: float) -> float:
    """The Unix timestamp of `age_s` seconds ago."""
    return time.time() - age_s
