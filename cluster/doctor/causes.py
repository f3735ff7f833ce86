"""Reports a participant that is running but cannot use its database, as seen by the leader or by the doctor."""

from collections.abc import Mapping
from typing import Final

from outlast.coordinator.protocol.causes import Cause

from .findings import Finding, Severity, finding

_REMEDIES: Final[Mapping[Cause, str]] = {
    Cause.DATABASE_UNREACHABLE: (
        "look up the exact error in the participant's log: the database may be down, unreachable, read-only or "
        "waiting for a synchronous standby, it may have two primaries, or the DSN may have an outdated host or "
        "password. A participant of a database server reconnects automatically, but must be "
        "restarted to use a new DSN. Saga steps and events are then retried within a minute, and this finding may "
        "remain until they are"
    ),
    Cause.DATABASE_LOCKED: "end the transaction of the other program that is writing to the participant's database",
    Cause.STORAGE_FAILED: "check the database's disk, and free some space; the participant's log has the exact error",
    Cause.TABLES_MISSING: (
        "find out what dropped or renamed the tables, and restore them (`outlast help TROUBLESHOOTING`); restarting "
        "the participant recreates them empty, without the records of unfinished transactions"
    ),
}


def database_finding(participant: str, cause: Cause) -> Finding:
    """The finding about a participant that reports `cause`."""
    return finding(f"participant {participant}", Severity.CRITICAL, cause.value, cause.text, _REMEDIES[cause])
