"""Logs an alarm if a transaction commits without the work that closing an enlisted session has discarded.

`finally: session.close()` and `with session:` are common habits, and both roll back whatever the session has not
committed. The other branches still commit, so the result is half a transaction. It is not an error, because closing is
also a valid way to discard work.
"""

import logging
import sys
from functools import cache, wraps
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction

from ..calls.patching import Method, wrap_method
from ..calls.session_watch import unsaved_class
from ..calls.write_recognition import is_write
from .connection_events import listen_on

_log = logging.getLogger(__name__)

_watches: Final[WeakKeyDictionary[Session, ref[CloseWatch]]] = WeakKeyDictionary()
"""The values are weak too, because a watch refers to its session."""


class CloseWatch:
    """Watches one session while it works on the branch's connection."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._writers: set[SessionTransaction] = set()
        """The transactions and savepoints that have written rows, and have not been rolled back."""
        self._has_lost_work = False
        self._gid = ""
        self._outer_error = sys.exception()
        """The exception, if any, whose handler contains the whole branch."""

    def start(self, connection: Connection, gid: str) -> None:
        """Watches the session until `stop`."""
        _watch_closing()
        listen_on(connection, "after_cursor_execute", self._executed)
        self._gid = gid
        _watches[self._session] = ref(self)

    def stop(self) -> None:
        """Call this when the session leaves the branch."""
        _watches.pop(self._session, None)

    def _executed(self, _connection: Connection, cursor: Any, statement: str, *_details: object) -> None:
        writer = self._session.get_nested_transaction() or self._session.get_transaction()
        # The ORM's queries are long, and are not worth parsing.
        if writer is None or writer in self._writers or statement.startswith("SELECT"):
            return
        if cursor.rowcount != 0 and is_write(statement):
            self._writers.add(writer)

    def rolled_back(self, _session: Session, transaction: SessionTransaction) -> None:
        """A listener for `after_soft_rollback`."""
        self._writers = {writer for writer in self._writers if not _is_within(writer, transaction)}

    def note_closing(self) -> None:
        """Call this before the session discards its work."""
        current = self._session.get_transaction()
        has_written = current is not None and any(_is_within(writer, current) for writer in self._writers)
        # After a failure, nobody expects the changes to be saved, and a retry may repeat them.
        has_failed = not self._session.is_active or sys.exception() not in (None, self._outer_error)
        if not has_failed and (has_written or unsaved_class(self._session) is not None):
            self._has_lost_work = True

    def report(self, engine: Engine) -> None:
        """Call this once the transaction has committed."""
        if self._has_lost_work:
            _log.error(
                "ALARM: %s has committed without some of its work: the session for %r was closed with uncommitted "
                "changes, which discarded them. Call session.commit() before the session is closed. To discard the "
                "changes on purpose, call session.rollback() first",
                self._gid,
                engine,
            )


def _is_within(inner: SessionTransaction | None, outer: SessionTransaction) -> bool:
    while inner is not None and inner is not outer:
        inner = inner.parent
    return inner is not None


@cache
def _watch_closing() -> None:
    """Wraps the base class's method, so that a subclass's `close` can still commit before it calls that method."""

    def reporting(close: Method) -> Method:
        @wraps(close)
        def run(session: Session, *arguments: Any, **options: Any) -> Any:
            if (reference := _watches.get(session)) is not None and (watch := reference()) is not None:
                watch.note_closing()
            return close(session, *arguments, **options)

        return run

    wrap_method(Session, "close", reporting)
