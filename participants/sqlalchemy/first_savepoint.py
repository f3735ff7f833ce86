"""Saves the two round trips that an enlisted session would spend on its first savepoint in PostgreSQL.

The branch sets that savepoint together with its BEGIN, and releases it together with its PREPARE TRANSACTION. The
release ends a `SET TRANSACTION READ ONLY` of the session, which would reject the branch's marker. The session's later
savepoints nest inside the first one, and are set and released as usual.

SQLAlchemy has no public way to adopt a savepoint, so two private methods are overridden on the one `Connection` object.
If a future version stops calling them, the session simply sets and releases a savepoint of its own.
"""
# ruff: noqa: SLF001  # see above

from collections.abc import Callable
from typing import Final
from weakref import WeakSet

from sqlalchemy import Connection, ExceptionContext, event

_NAME: Final = "outlast_session"

SET_FIRST_SAVEPOINT: Final = f"SAVEPOINT {_NAME}"

_without_errors: Final[WeakSet[Connection]] = WeakSet()


def use_first_savepoint(connection: Connection, defer: Callable[[str], None]) -> None:
    """Makes the next `begin_nested()` adopt the savepoint that `SET_FIRST_SAVEPOINT` has just set on `connection`.

    defer: takes a statement that the branch runs when it is prepared.
    """

    def adopt(_name: str | None = None) -> str:
        del vars(connection)["_savepoint_impl"]
        return _NAME

    def release(name: str) -> None:
        if name == _NAME:
            del vars(connection)["_release_savepoint_impl"]
            # After an error, the RELEASE must be sent: if it fails, the application learns that its work is lost.
            if connection in _without_errors and not connection.invalidated:
                defer(f"RELEASE SAVEPOINT {_NAME}")
                return
        Connection._release_savepoint_impl(connection, name)

    _without_errors.add(connection)
    # The listener stays, because removing it would disturb other threads that are calling the engine's listeners.
    if not event.contains(connection.dialect, "handle_error", _failed):
        event.listen(connection.dialect, "handle_error", _failed)
    vars(connection).update(_savepoint_impl=adopt, _release_savepoint_impl=release)


def _failed(context: ExceptionContext) -> None:
    if context.connection is not None:
        _without_errors.discard(context.connection)
