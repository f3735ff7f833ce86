"""The causes that a participant reports when it cannot answer a message. Nodes, participants and commands share them.

A cause is a fixed word. The database's own error stays in the participant's log, because it may name hosts and users.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

OPERATION_FAILED: Final = "operation_failed"
"""The reason of a refusal or a retry after an unhandled exception in an operation. Programs compare it."""

LOCKED: Final = "locked"
"""The prefix of the reason of every refusal caused by a lock. Programs match on it."""

CONNECTION_LOST: Final = "connection_lost"
"""The reason for a lost database connection, and for an `OSError` that an operation has raised itself."""

TOO_SLOW: Final = "too_slow"
"""The reason for an exceeded time limit, and for a `TimeoutError` that an operation has raised itself."""

COMPENSATION_FAILED: Final = "compensation_failed"
"""Begins the reason for retrying a step that has refused, but cannot report that until it has been compensated."""

MAY_HAVE_RUN: Final = "may_have_run"
"""Begins the reason of a halted pivot that has failed, but may have left effects that nothing can compensate."""

STILL_WORKING: Final = "the participant was still working on it"
"""What the leader shows for a message whose work is running, and has not reported a failure."""

EXCEPTION_LENGTH: Final = 300
"""The most characters of such an exception, its class and its message together, that are passed on."""


class Cause(StrEnum):
    """Why a participant's server is running but cannot use its database."""

    DATABASE_UNREACHABLE = "database_unreachable"
    DATABASE_LOCKED = "database_locked"
    STORAGE_FAILED = "storage_failed"
    TABLES_MISSING = "tables_missing"

    @property
    def text(self) -> str:
        """The cause as a statement about the participant."""
        return _TEXTS[self]


_TEXTS: Final[Mapping[Cause, str]] = {
    Cause.DATABASE_UNREACHABLE: "its database cannot be reached or does not accept writes",
    Cause.DATABASE_LOCKED: "its database is locked by another connection",
    Cause.STORAGE_FAILED: "its database cannot be read or written: the disk may be full or damaged",
    Cause.TABLES_MISSING: "Outlast's tables are missing from its database",
}
_BY_TEXT: Final[Mapping[str | None, Cause]] = {text: cause for cause, text in _TEXTS.items()}


def cause_in(body: object) -> Cause | None:
    """Return the cause in a JSON object. A cause that this version does not know counts as none."""
    word = body.get("cause") if isinstance(body, dict) else None
    return next((cause for cause in Cause if cause == word), None)


def cause_of(text: str | None) -> Cause | None:
    """The inverse of `Cause.text`; None for any other text."""
    return _BY_TEXT.get(text)


def compensation_failed(refusal: str, failure: str) -> str:
    """The reason for retrying a step that was refused with `refusal`, and whose compensation failed with `failure`."""
    return f"{COMPENSATION_FAILED}: the step was refused ({refusal:.300}), but was not compensated ({failure:.300})"


def is_compensation_failure(reason: str | None) -> bool:
    """Whether `reason` comes from `compensation_failed`."""
    return reason is not None and reason.startswith(f"{COMPENSATION_FAILED}: ")


def has_ended_transaction(reason: str | None) -> bool:
    """Whether `reason` says that a function ended its own database transaction, and so may never be run again."""
    return reason is not None and reason.startswith("transaction_ended: ")


def is_unhandled_exception(reason: str | None) -> bool:
    """Whether `reason` reports an unhandled exception, either in an operation or in the compensation of a refusal."""
    return reports(reason, OPERATION_FAILED)


def may_have_exception(reason: str | None) -> bool:
    """Whether a participant can name an exception along with `reason`."""
    return is_unhandled_exception(reason) or reports(reason, CONNECTION_LOST) or reports(reason, TOO_SLOW)


def reports(reason: str | None, failure: str) -> bool:
    """Whether `reason` is `failure`, or says that the compensation of a refused step has failed with `failure`."""
    if reason is not None and is_compensation_failure(reason):
        return reason.endswith(f"({failure})")
    return reason == failure


def one_line(text: str) -> str:
    """Shorten an exception's description to `EXCEPTION_LENGTH` printable characters."""
    return "".join([each if each.isprintable() else " " for each in text[:EXCEPTION_LENGTH]]).strip()
