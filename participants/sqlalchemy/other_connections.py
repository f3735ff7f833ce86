"""Warns if an application enlists an engine, and then writes through another of that engine's connections.

This usually means that it ignores the session that `enlist` returns, and uses a global one such as Flask's
`db.session`. It is not an error, because a program may want an audit row to survive an abort.

There is also a warning if such a session is closed with unsaved changes, which the application probably expects the
transaction to commit, and one if a second session is bound to the enlisted connection itself.
"""

import logging
import sys
import time
from collections.abc import MutableMapping
from contextvars import ContextVar
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, CursorResult, Engine, event
from sqlalchemy.orm import Session, SessionTransaction

from ..calls.session_watch import unsaved_class, watch_sessions
from ..calls.write_recognition import is_write

_log = logging.getLogger(__name__)

_REPEAT_AFTER_S: Final = 60.0
"""A warning about lost or stray changes is repeated, because each occurrence can leave the databases inconsistent."""

_FLASK_ADVICE: Final = (
    "With Flask-SQLAlchemy, db.session is part of the transaction only if you enlist db.session itself, and a nested "
    "application context or db.session.remove() replaces it with a session that is not enlisted"
)

_enlisted: Final[ContextVar[tuple[Connection, ...]]] = ContextVar("outlast_enlisted_connections", default=())
"""The connections that this task or thread has enlisted. Each is closed when its branch is prepared or rolled back."""

_all_enlisted: Final[WeakSet[Connection]] = WeakSet()
_watched: Final[WeakSet[Engine]] = WeakSet()
_engines_reported_s: Final[WeakKeyDictionary[Engine, float]] = WeakKeyDictionary()
_classes_reported_s: Final[dict[str, float]] = {}
_outside: Final[WeakSet[SessionTransaction]] = WeakSet()
"""The transactions of other sessions that were used while a connection was enlisted."""


def watch_other_connections(enlisted: Connection) -> None:
    """Watches the current task or thread for as long as `enlisted` is open."""
    _watch_sessions()
    _all_enlisted.add(enlisted)
    _enlisted.set((*(each for each in _enlisted.get() if not each.closed), enlisted))
    if enlisted.engine not in _watched:
        _watched.add(enlisted.engine)
        # Adding a listener fails any thread that is running the same event's listeners, and tracing libraries use the
        # cursor events.
        event.listen(enlisted.engine, "after_execute", _check)


def _check(connection: Connection, _sql: object, _rows: object, _row: object, _options: object, result: Any) -> None:
    engine = connection.engine
    if (
        connection not in _all_enlisted
        and any(each.engine is engine and not each.closed for each in _enlisted.get())
        and isinstance(result, CursorResult)  # a sequence or a column default gives a plain value
        and is_write(result.context.statement)
        and _is_due(_engines_reported_s, engine)
    ):
        _log.warning(
            "%r is enlisted in a transaction, but this write used another of its connections, so an abort will "
            "not undo the write, and the transaction's commit will not save it. Use the session that `enlist` returns, "
            "or enlist your own session instead of the engine. %s. If the write is meant to be independent, use a "
            "separate engine for it. This warning is logged at most once a minute for each engine",
            engine,
            _FLASK_ADVICE,
            stack_info=True,
        )


def _is_due[Subject](reported_s: MutableMapping[Subject, float], subject: Subject) -> bool:
    """Whether to warn about `subject` now. If so, records the time."""
    now_s, last_s = time.monotonic(), reported_s.get(subject)
    if last_s is not None and now_s - last_s < _REPEAT_AFTER_S:
        return False
    reported_s[subject] = now_s
    return True


@cache
def _watch_sessions() -> None:
    watch_sessions(used=_note_use, closing=_check_unsaved)


def _note_use(session: Session) -> None:
    if session.bind in _all_enlisted and "get_bind" not in vars(session):  # only `JoinedSession` replaces that method
        _warn_of_second_session()
    is_outside = any(not each.closed for each in _enlisted.get()) and session.bind not in _all_enlisted
    if is_outside and (transaction := session.get_transaction()) is not None:
        _outside.add(transaction)


def _check_unsaved(session: Session) -> None:
    # After an exception, nobody expects the changes to be saved.
    if session.get_transaction() in _outside and sys.exception() is None and (name := unsaved_class(session)):
        _warn_of_discarded_changes(name)


@cache
def _warn_of_second_session() -> None:
    _log.warning(
        "a second session is using the connection of an enlisted session, which get_bind() returns in place of the "
        "engine. Its commit() does not protect its work from a rollback of the enlisted session, and its flushed "
        "changes may be saved without a commit(). Use the enlisted session instead. This warning is logged only once",
        stack_info=True,
    )


def _warn_of_discarded_changes(class_name: str) -> None:
    if not _is_due(_classes_reported_s, class_name):
        return
    _log.warning(
        "changes to %s are being discarded: their session was used during a transaction, but was neither enlisted nor "
        "committed. Use the session that `enlist` returns. %s. This warning is logged at most once a minute for each "
        "class",
        class_name,
        _FLASK_ADVICE,
        stack_info=True,
    )
