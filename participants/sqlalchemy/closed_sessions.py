"""Logs an alarm if a transaction commits without the work that closing an enlisted session has discarded.

`finally: session.close()` and `with session:` are common habits, and both roll back whatever the session has not
committed. The other branches still commit, so the result is half a transaction. It is not an error, because closing is
also a valid way to discard work.
"""

import logging
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction

from ..calls.session_watch import unsaved_class
from ..calls.write_recognition import is_write
from .connection_events import listen_on

_log = logging.getLogger(__name__)

CLOSING_METHODS: Final = ("close", "reset")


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

    def start(self, connection: Connection, gid: str) -> dict[str, Callable[[], None]]:
        """Returns the methods that the session must use in place of its `CLOSING_METHODS`."""
        listen_on(connection, "after_cursor_execute", self._executed)
        self._gid = gid
        names = [name for name in CLOSING_METHODS if hasattr(self._session, name)]  # `reset` needs SQLAlchemy 2.0.22
        return {name: partial(self._close, getattr(self._session, name)) for name in names}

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

    def _close(self, close: Callable[[], None]) -> None:
        current = self._session.get_transaction()
        has_written = current is not None and any(_is_within(writer, current) for writer in self._writers)
        # After a failure, nobody expects the changes to be saved, and a retry may repeat them.
        has_failed = not self._session.is_active or sys.exception() not in (None, self._outer_error)
        if not has_failed and (has_written or unsaved_class(self._session) is not None):
            self._has_lost_work = True
        close()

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
