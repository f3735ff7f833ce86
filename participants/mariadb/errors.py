"""Classifies the server's errors: which mean a lost connection, and which become a no vote, with what reason."""

import re
from typing import Any, Final

import asyncmy.errors

from outlast.coordinator.protocol.causes import LOCKED, TOO_SLOW, Cause

from ..blockers import NoLock
from ..lost_tables import names_own_table, table_missing
from ..manager import Unavailable, unreachable
from ..operations import Refuse
from .flavor import MARIADB_CODES

LOST: Final = (OSError, EOFError, TimeoutError, asyncmy.errors.InterfaceError)
"""Exceptions that make a connection unusable. Some of the driver's error codes do too: see `is_loss`."""

DUPLICATE_KEY: Final = 1062
CHANGED: Final = 1020
"""A row has changed since the snapshot. Raised only with innodb_snapshot_isolation; otherwise the statement waits."""
NOT_NULL: Final = 1048
CHECK_FAILED: Final = 4025
LOCK_TIMEOUT: Final = 1205
DEADLOCK: Final = 1213
STATEMENT_TIMEOUT: Final = 1969
INTERRUPTED: Final = 1317
NO_SUCH_THREAD: Final = 1094
NO_SUCH_TABLE: Final = 1146
NOT_ROLLED_BACK: Final = 1196
"""A warning: the transaction has changed a table that cannot be rolled back."""
TEMPORARY_TABLE_CREATED: Final = 1751
"""A warning of MySQL: the creation of a temporary table could not be rolled back."""
NO_SAVEPOINT: Final = 1305
NO_SUCH_XID: Final = 1397
WRONG_STATE: Final = 1399
XA_FAILED: Final = 1401
ROLLED_BACK: Final = 1402
ALREADY_ENDED: Final = frozenset({WRONG_STATE, ROLLED_BACK, 1613, 1614})
"""The errors of XA END for a branch that is no longer active, for example after a deadlock."""
HELD: Final = frozenset({LOCK_TIMEOUT, STATEMENT_TIMEOUT, DEADLOCK})
"""The errors of a statement that conflicted with another transaction."""
PLUGIN_NOT_LOADED: Final = 1524
"""A login needs a missing plugin. MySQL picks a random plugin for an unknown user, so such a user can get this too."""

ACCESS_DENIED: Final = frozenset({1044, 1045, 1049, 1142, 1227, 1698})

_OPTION_PREVENTS: Final = 1290
_ONLY_READS: Final = 1836
_TEMPORARY_IN_XA: Final = 4091
"""In MySQL. MariaDB has this code for an unknown sequence."""

_LOSSES: Final = frozenset({1040, 1053, 1152, 1158, 1159, 1160, 1161, 1184, 1927, 2002, 2003, 2006, 2013, 2014, 2055})

_RETRYABLE: Final = {
    LOCK_TIMEOUT: LOCKED,
    DEADLOCK: "deadlock",
    1614: "deadlock",
    1613: LOCKED,
    CHANGED: "conflict",
    ROLLED_BACK: "not_prepared",
    XA_FAILED: "not_prepared",
    INTERRUPTED: TOO_SLOW,
    STATEMENT_TIMEOUT: TOO_SLOW,
    1021: "storage_full",
    1114: "storage_full",
    _OPTION_PREVENTS: "read_only_server",
    _ONLY_READS: "read_only_server",
    1637: "too_many_transactions",
}
_CONSTRAINTS: Final = {
    DUPLICATE_KEY: "duplicate key",
    1586: "duplicate key",
    NOT_NULL: "a column cannot be null",
    1364: "a column needs a value",
    1216: "a foreign key has no parent",
    1452: "a foreign key has no parent",
    1217: "the row is still referenced by a foreign key",
    1451: "the row is still referenced by a foreign key",
    CHECK_FAILED: "a check failed",
    1264: "a value is out of range",
    1406: "a value is too long",
    1366: "a value does not fit its column",
}
_CONSTRAINT_NAME: Final = re.compile(r"(?:for key '(?:[^'.]*\.)?|CONSTRAINT `|Check constraint ')([^'`]*)")
"""MySQL puts the table's name before that of a key."""
_NOT_ALLOWED: Final = {
    WRONG_STATE: "an operation cannot end its transaction or change the schema",
    1400: "an operation cannot begin another transaction",
    1142: "the participant's user lacks a privilege",
    1143: "the participant's user lacks a privilege",
}
NAMES_ITS_OBJECT: Final = frozenset({NOT_NULL, 1142, 1143, 1264, 1364, 1406})
"""Errors worth logging: their message names a column or table that the refusal does not, and contains no values."""


def code_of(error: BaseException) -> int:
    """Returns the server's or driver's error code, or 0 if there is none. MySQL's are translated to MariaDB's."""
    first = error.args[0] if isinstance(error, asyncmy.errors.MySQLError) and error.args else 0
    return MARIADB_CODES.get(first, first) if isinstance(first, int) else 0


def kind_of_contention(error: BaseException) -> str | None:
    """Classifies a statement's error for `WatchedStatement`."""
    code = code_of(error)
    if code not in HELD:
        return None
    return {LOCK_TIMEOUT: "lock", STATEMENT_TIMEOUT: "statement"}.get(code, "conflict")


def is_loss(error: BaseException) -> bool:
    """Returns whether the error means a lost connection, in which case the last statement's outcome is unknown."""
    return isinstance(error, LOST) or code_of(error) in _LOSSES


def lacks_own_table(error: BaseException) -> bool:
    """Returns whether a statement did not find one of Outlast's tables."""
    return code_of(error) == NO_SUCH_TABLE and names_own_table(said(error))


def unavailable(what: str, error: BaseException) -> Unavailable:
    """Returns the exception for a driver's error in one of Outlast's own statements. `what` begins its message."""
    text = f"{what}: {said(error)}"
    if lacks_own_table(error):
        return table_missing(text)
    if _RETRYABLE.get(code_of(error)) == "storage_full":
        return Unavailable(text, cause=Cause.STORAGE_FAILED)
    return unreachable(text) if is_loss(error) or says_read_only(error) else Unavailable(text)


def says_read_only(error: BaseException) -> bool:
    """Returns whether the error means that the server is read-only, as it is during and after a failover."""
    return code_of(error) == _ONLY_READS or (code_of(error) == _OPTION_PREVENTS and "read-only" in said(error))


def refusal(error: BaseException) -> Refuse | None:
    """Returns the refusal for an error in a branch's work, or None if the error is an unhandled exception.

    Every error must end the branch, because after most errors MariaDB would continue and prepare the partial work.
    """
    code = code_of(error)
    if code in _RETRYABLE:
        return NoLock() if _RETRYABLE[code] == LOCKED else Refuse(_RETRYABLE[code], retryable=True)
    if code in _CONSTRAINTS:
        key = _CONSTRAINT_NAME.search(said(error))
        return Refuse(f"constraint: {_CONSTRAINTS[code]}{f' ({key[1]})' if key else ''}")
    if code in _NOT_ALLOWED:
        return Refuse(f"not_allowed: {_NOT_ALLOWED[code]}")
    if code == _TEMPORARY_IN_XA and "temporary" in said(error).lower():
        return Refuse("not_allowed: MySQL does not allow temporary tables in a branch of a two-phase commit")
    return None


def said(error: Any) -> str:
    """Formats an error as one line."""
    if isinstance(error, asyncmy.errors.MySQLError) and len(error.args) > 1:
        return f"{error.args[1]} ({error.args[0]})"
    return str(error) or type(error).__name__
