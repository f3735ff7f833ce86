"""Maps PostgreSQL's errors to their meaning for a branch: a permanent or retryable refusal, or an unknown outcome.

The codes are SQLSTATEs (PostgreSQL's manual, appendix A).
"""

from collections.abc import Mapping
from typing import Any, Final

from outlast.coordinator.protocol.causes import TOO_SLOW, Cause

from ..blockers import NoLock
from ..calls.unwinding import with_causes
from ..enlisted import ALREADY_RECORDED
from ..lost_tables import names_own_table, table_missing
from ..manager import Unavailable, unreachable
from ..operations import Refuse

DUPLICATE_NAME: Final = "42710"
NO_SUCH_NAME: Final = "42704"
NO_PRIVILEGE: Final = "42501"
BUSY_OR_OFF: Final = "55000"
UNIQUE_VIOLATION: Final = "23505"
NOT_NULL_VIOLATION: Final = "23502"
SERIALIZATION_FAILURE: Final = "40001"
DEADLOCK: Final = "40P01"
LOCK_TIMEOUT: Final = "55P03"
STATEMENT_TIMEOUT: Final = "57014"
IDLE_TIMEOUT: Final = "25P03"

NO_SUCH_STATEMENT: Final = "26000"
DUPLICATE_STATEMENT: Final = "42P05"
NO_SUCH_TABLE: Final = "42P01"
DISK_FULL: Final = "53100"
ONLY_READS: Final = "25006"
WARNING: Final = "01000"

HELD: Final = frozenset({LOCK_TIMEOUT, STATEMENT_TIMEOUT, DEADLOCK, SERIALIZATION_FAILURE})
"""The errors that occur when another transaction holds a row's key."""

TABLE: Final = "outlast_branches"

ENDED_IN_BLOCK: Final = (
    "the branch's transaction was ended within its block, so its work cannot be prepared. Use savepoints instead of "
    "COMMIT and ROLLBACK, also in libraries that use the connection; work that a COMMIT has committed stays committed"
)
"""The message for an application that has ended an enlisted connection's transaction."""

READ_ONLY_BRANCH: Final = (
    "the branch's transaction is read-only, but Outlast must insert a row into outlast_branches to prepare it. Remove "
    "READ ONLY, or read on a connection that is not enlisted"
)

_REASONS: Final[Mapping[str, tuple[str, bool]]] = {
    SERIALIZATION_FAILURE: ("serialization_failure", True),
    DEADLOCK: ("deadlock", True),
    STATEMENT_TIMEOUT: (TOO_SLOW, True),
    IDLE_TIMEOUT: (TOO_SLOW, True),
    "25P02": ("failed_transaction: the operation continued after an error in its transaction", False),
}

_PREPARE_REASONS: Final[Mapping[str, tuple[str, bool]]] = {
    "53200": ("too_many_prepared", True),
    DUPLICATE_NAME: ("name_in_use", False),
    BUSY_OR_OFF: ("prepared_transactions_are_off: set max_prepared_transactions", False),
}
"""Errors of PREPARE TRANSACTION. Other statements use the same codes, as for an UPDATE of a view that is read-only."""

_VALUES: Final[Mapping[str, str]] = {
    "22001": "a value is too long",
    **dict.fromkeys(("22003", "22008"), "a value is out of range"),
    # Text that is not a valid number, date, uuid or JSON; invalid bytes, such as NUL; a bit string that is too short.
    **dict.fromkeys(
        ("22007", "22P02", "22P03", "22021", "22P05", "22026", "22030", "22032"), "a value does not fit its column"
    ),
}
"""Errors of class 22 that a payload's values cause. The others, such as a division by zero, are the operation's own."""

_BY_THE_DRIVER: Final = "22000"
"""The driver's errors for a value that it cannot send; their cause says why."""
_UNKNOWN_PARAMETER_TYPE: Final = ("42P08", "42P18")

_CONVERT_THE_VALUE: Final = (
    "Outlast runs this SQL with asyncpg. Unlike psycopg, asyncpg needs a value of the type that PostgreSQL expects for "
    "the parameter: a date for a date, a string for text, and a datetime without a time zone for a timestamp. Convert "
    "the value, or see Differences from psycopg in `outlast help POSTGRESQL`"
)
_CAST_THE_PARAMETER: Final = (
    "Outlast runs this SQL with asyncpg. Unlike psycopg, asyncpg does not tell PostgreSQL the type of a value. Add a "
    "cast to the parameter, as in CAST(... AS date)"
)


def refusal(error: Any) -> Refuse | None:
    """Returns the refusal for an error in the branch's own work, or None if the error has no specific reason."""
    if not hasattr(error, "sqlstate"):
        return None
    code = str(error.sqlstate or "")
    if code == LOCK_TIMEOUT:
        # The error of NOWAIT has the same code, but comes from another function of the server.
        return NoLock(waited=error.server_source_function == "ProcessInterrupts")
    if code in _REASONS:
        reason, retryable = _REASONS[code]
        return Refuse(reason, retryable=retryable)
    if code in _PREPARE_REASONS and error.server_source_filename in (None, "twophase.c"):
        reason, retryable = _PREPARE_REASONS[code]
        return Refuse(reason, retryable=retryable)
    if code in _VALUES:
        return Refuse(f"constraint: {_VALUES[code]}")
    if code == _BY_THE_DRIVER and isinstance(error.__cause__, OverflowError):
        return Refuse(f"constraint: {_VALUES['22003']}")
    if code == _BY_THE_DRIVER and isinstance(error.__cause__, (ValueError, ArithmeticError)):
        return Refuse(f"constraint: {_VALUES['22P02']}")  # any other cause is an argument of the wrong type
    if code.startswith("23"):
        return Refuse(f"constraint: {error.constraint_name or error.column_name or error.table_name or code}")
    if code == "0A000":
        # What a prepared transaction cannot hold: temporary tables, LISTEN, cursors WITH HOLD.
        return Refuse(f"not_supported: {error}")
    if code.startswith("53"):
        return Refuse("out_of_resources", retryable=True)
    return None


def kind_of_contention(error: BaseException) -> str | None:
    """Classifies a statement's error for `WatchedStatement`."""
    state = getattr(error, "sqlstate", None)
    if state not in HELD:
        return None
    return {LOCK_TIMEOUT: "lock", STATEMENT_TIMEOUT: "statement"}.get(state, "conflict")


def is_loss(error: Any) -> bool:
    """Whether the server has closed the connection or failed as a whole, so that the outcome is unknown.

    A read-only server counts too, because another server is the primary, or soon will be.
    """
    code = str(error.sqlstate or "")
    return code == ONLY_READS or code.startswith(("08", "57P", "58", "XX"))


def is_shared_session(error: BaseException) -> bool:
    """Whether an error on a new connection shows that a pooler shares its server session with other clients."""
    return getattr(error, "sqlstate", None) in (DUPLICATE_STATEMENT, NO_SUCH_STATEMENT)


def lacks_own_table(error: Any) -> bool:
    """Whether a statement did not find one of Outlast's tables. The message is localized, but the name is not."""
    return getattr(error, "sqlstate", None) == NO_SUCH_TABLE and names_own_table(str(error))


def explain_failed_prepare(error: BaseException) -> None:
    """Adds advice to the driver's error if an application's branch could not write to Outlast's tables."""
    sqlstate = getattr(error, "sqlstate", None)
    if sqlstate == ONLY_READS:
        error.add_note(READ_ONLY_BRANCH)
    elif sqlstate == UNIQUE_VIOLATION and f"{TABLE}_pkey" in str(error):
        error.add_note(ALREADY_RECORDED)
    elif sqlstate == NO_PRIVILEGE and names_own_table(str(error)):
        error.add_note(
            "The branch's current role needs SELECT and INSERT on outlast_branches, and SELECT on outlast_horizons"
        )
    elif lacks_own_table(error):
        error.add_note(
            "The participant creates Outlast's tables when it first starts. Check that it uses this database. If it "
            "runs with --db-schema, pass the same schema to `enlist`, as in schema='app'"
        )


def explain_rejected_parameter(error: BaseException) -> None:
    """Adds advice to an operation's exception if asyncpg has rejected a parameter that psycopg might accept.

    A user of SQLAlchemy may not know that the branch has another driver than the application's engine.
    """
    for each in with_causes(error):
        if not type(each).__module__.startswith("asyncpg."):
            continue
        sqlstate = getattr(each, "sqlstate", None)
        if sqlstate == _BY_THE_DRIVER and isinstance(each.__cause__, (TypeError, AttributeError)):
            error.add_note(_CONVERT_THE_VALUE)
            return
        if sqlstate in _UNKNOWN_PARAMETER_TYPE:
            error.add_note(_CAST_THE_PARAMETER)
            return


def unavailable(what: str, error: BaseException) -> Unavailable:
    """Returns the exception for a driver's error in one of Outlast's own statements. `what` begins its message."""
    text = f"{what}: {said(error)}"
    sqlstate = getattr(error, "sqlstate", None)
    if lacks_own_table(error):
        return table_missing(text)
    if sqlstate is not None and (sqlstate == DISK_FULL or sqlstate.startswith("58")):
        return Unavailable(text, cause=Cause.STORAGE_FAILED)
    if getattr(error.__cause__, "sqlstate", None) == IDLE_TIMEOUT:
        return Unavailable(text)  # the participant has stalled, not the database
    return unreachable(text) if sqlstate is None or is_loss(error) else Unavailable(text)


def was_cut_short(message: Any) -> bool:
    """Whether a warning says that a commit stopped waiting for a standby. Its text is localized, and cannot be used."""
    return message.sqlstate == WARNING and message.server_source_function in (None, "SyncRepWaitForLSN")


def said(error: BaseException) -> str:
    """Formats an error as one line, with its SQLSTATE."""
    sqlstate = getattr(error, "sqlstate", None)
    message = str(error) or type(error).__name__
    return f"{message} ({sqlstate})" if sqlstate else message
