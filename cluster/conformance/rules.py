"""The numbered rules of the participant API, and the exceptions that end a case. A test compares them with the page."""

from enum import Enum
from typing import Final

PAGE: Final = "PARTICIPANT_API"

_ALL, _TWO_PHASE, _SAGAS = "Rules for all participants", "Rules for two-phase commit", "Rules for sagas"


class Rule(Enum):
    """A rule, with its number, its first sentence and the section of the manual that states it."""

    RESPONSES = 1, "Respond in the documented form", _ALL
    KEYS = 2, "Keep one record for each gid and branch", _ALL
    LOCKING = 3, "Handle the messages of one branch one at a time", _ALL
    IDEMPOTENCE = 4, "Make every call idempotent", _ALL
    REFUSALS = 5, "Record your refusals", _ALL
    DURABILITY = 6, "Make the work and its record durable before you respond", _ALL
    STALE_WORK = 7, "Reject work from a former leader", _ALL
    STALE_DECISIONS = 8, "Accept decisions from any leader", _ALL
    CLUSTERS = 9, "Keep the epoch, the floor and the open sagas for each cluster", _ALL
    LOST_RECORDS = 10, "Report a lost record", _ALL
    TOKEN = 11, "Require the token", _ALL
    DECISIONS = 12, "Apply the decision", _TWO_PHASE
    TOMBSTONES = 13, "Record the abort of an unknown branch", _TWO_PHASE
    CONTRADICTIONS = 14, "Reject a decision that you cannot follow", _TWO_PHASE
    LISTING = 15, "List the prepared branches", _TWO_PHASE
    PATIENCE = 16, "Never decide on your own", _TWO_PHASE
    INQUIRY = 17, "Ask for the outcome of an in-doubt branch", _TWO_PHASE
    FLOOR = 18, "Use the floor to refuse late work and to delete old records", _TWO_PHASE
    BELOW_FLOOR = 19, "Acknowledge decisions below the floor", _TWO_PHASE
    COMPENSATION = 20, "Compensate a step that is done", _SAGAS
    EMPTY_COMPENSATION = 21, "Record the compensation of an unknown step, and change nothing else", _SAGAS
    HALT = 22, "Report the recorded state on a halt", _SAGAS
    RETRY_STEPS = 23, "Do not record a failed attempt that will be retried", _SAGAS
    OPEN_SAGAS = 24, "Keep the steps of open sagas", _SAGAS
    ENDED_SAGAS = 25, "Refuse the steps of ended sagas", _SAGAS

    def __init__(self, number: int, title: str, section: str) -> None:
        self.number, self.title, self.section = number, title, section


class Broken(Exception):
    """The participant has broken `rule`. `expected` says what it should have done instead."""

    def __init__(self, rule: Rule, expected: str) -> None:
        super().__init__(expected)
        self.rule, self.expected = rule, expected


class Skipped(Exception):
    """The case cannot be played. The message says why."""


class Unsupported(Skipped):
    """The participant does not implement the endpoint."""


class CannotCheck(Exception):
    """The check cannot continue, for a reason that is not a broken rule. The message says what to do."""
