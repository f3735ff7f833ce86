"""Reports the real error when MariaDB or MySQL rolls back a whole branch, as they do after a deadlock.

The rollback removes all savepoints. SQLAlchemy would try to return to the session's savepoint, and that failure would
hide the deadlock from the application's retry loop. So the error is treated as the loss of that one connection.
"""

from typing import Final, NoReturn
from weakref import WeakSet

from sqlalchemy import Connection, ExceptionContext, event
from sqlalchemy.exc import PendingRollbackError

_ROLLS_BACK_ALL: Final = ((1213,), (1020,))
"""The codes of a deadlock, and of a write conflict under MariaDB's `innodb_snapshot_isolation`."""

_enlisted: Final[WeakSet[Connection]] = WeakSet()


def report_lost_savepoints(connection: Connection) -> None:
    """Applies to `connection` for the rest of its life. Does nothing on other databases."""
    if connection.dialect.name in ("mariadb", "mysql"):
        _enlisted.add(connection)
        # The listener stays, because removing it would disturb other threads that are calling the engine's listeners.
        if not event.contains(connection.dialect, "handle_error", _failed):
            event.listen(connection.dialect, "handle_error", _failed)


def _failed(context: ExceptionContext) -> None:
    if context.connection in _enlisted and context.original_exception.args[:1] in _ROLLS_BACK_ALL:
        context.is_disconnect, context.invalidate_pool_on_disconnect = True, False
        # SQLAlchemy would advise a rollback, which cannot help. There is no public way to replace that error.
        vars(context.connection)["_invalid_transaction"] = _raise_branch_lost


def _raise_branch_lost() -> NoReturn:
    raise PendingRollbackError(
        "the database has rolled back the whole branch after a deadlock or a write conflict, so this session cannot "
        "continue, even after session.rollback(). Move the retry loop outside the client.transaction() block"
    )
