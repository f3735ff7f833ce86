"""A synchronous application's PostgreSQL connection (psycopg, Django or SQLAlchemy) as a branch of its transaction.

The statements on the connection are the same as in `application`. The library's own block (Django's `atomic`, or
psycopg's `transaction`) keeps the application from ending the transaction.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from ..rejected_commits import report_rejected_commit
from ..sync_enlisted import OnDjango, OnSession, SyncEnlisted
from .cancellation import Cancellation
from .connection_guard import ConnectionGuard
from .deadline import TIMEOUTS_QUERY, limit_statements
from .errors import ENDED_IN_BLOCK, explain_failed_prepare
from .names import literal, marker_statement, session_name, transaction_name

_log = logging.getLogger(__name__)

_USABLE: Final = (0, 2)
"""libpq's transaction statuses "idle" and "in a transaction"."""


class SyncPostgres(SyncEnlisted):
    """A branch on a psycopg connection or pool."""

    _WHY_IN_TRANSACTION = "as it is after any statement: commit before you enlist it"
    _is_open = False
    _autocommit: bool | None = None
    """The connection's own setting, until it has been restored."""

    def begin(self, gid: str, branch: str, left_s: float) -> Any:
        """Opens the branch's transaction, and names the session after the branch."""
        self._key, self._name = (gid, branch), session_name(gid, branch)
        marker = marker_statement(gid, branch, schema=self._schema)
        self._last = f"{marker}; PREPARE TRANSACTION '{transaction_name(gid, branch)}'"
        self._driver = self._connect()
        self._cancellation = Cancellation(self._driver, self._name)
        self._guard = ConnectionGuard()
        timeouts_ms = self._timeouts_ms()
        given = self._enter()
        statements = [f"SET LOCAL application_name TO {literal(self._name)}", *limit_statements(timeouts_ms, left_s)]
        if self._isolation is not None:
            statements.append(f"SET TRANSACTION ISOLATION LEVEL {self._isolation.replace('_', ' ')}")
        self._execute("; ".join(statements))
        self._is_open = True
        return given

    def _prepare(self) -> None:
        was_ended, self._is_open = self._was_ended(), False
        if was_ended:
            raise RuntimeError(
                f"{ENDED_IN_BLOCK}. Changing application_name causes this error too, because Outlast uses that setting "
                "to recognize the branch"
            )
        if self._guard.is_rollback_requested:
            raise RuntimeError(
                "rollback() was called on the branch's connection, but cannot undo work in a branch. To undo a part of "
                "the work and continue, use a savepoint"
            )
        if self._driver.info.parameter_status("application_name") != self._name:
            raise RuntimeError(
                "the branch's transaction was ended within its block, or a statement in it failed: to continue after "
                "an error, use a savepoint (`atomic` in Django)"
            )
        if self._guard.is_commit_requested:
            report_rejected_commit(*self._key)
        try:
            with self._cancellation.allowed():
                self._execute(f"{self._last}; BEGIN" if self._always_commits else self._last)
        except Exception as error:
            explain_failed_prepare(error)
            if self._driver.closed:
                self._disconnect()  # Django would reconnect while it rolls back, and hang if the server is frozen
            raise

    def cancel_prepare(self) -> None:
        """Asks the server to cancel the statement."""
        self._cancellation.request()

    def roll_back(self) -> None:
        """Also reports a COMMIT in the block, which the application's own exception would hide."""
        was_ended, self._is_open = self._was_ended(), False
        if was_ended:
            _log.warning("%s", ENDED_IN_BLOCK)
        super().roll_back()

    def _was_ended(self) -> bool:
        """Whether the application has certainly ended the transaction. A failed statement also resets the name."""
        if not self._is_open or self._driver.closed or self._driver.info.transaction_status not in _USABLE:
            return False
        return bool(self._driver.info.parameter_status("application_name") != self._name)

    @property
    def _always_commits(self) -> bool:
        """Whether the library's block sends COMMIT even outside a transaction, and so needs an empty one to commit."""
        return True

    def _connect(self) -> Any:
        """Returns the driver's connection."""
        is_pool = hasattr(self._source, "getconn")
        return self._blocks.enter_context(self._source.connection()) if is_pool else self._source

    def _timeouts_ms(self) -> Any:
        if self._driver.info.transaction_status and not self._driver.closed:
            raise ValueError(f"the connection is already in a transaction, {self._WHY_IN_TRANSACTION}")
        # A signal handler's exception can also interrupt the `finally` block. The rollback then repeats that block,
        # because a connection that went back to its pool in autocommit mode would ignore all later rollbacks.
        self._blocks.callback(self._restore_autocommit)
        self._autocommit = self._driver.autocommit
        try:
            self._driver.autocommit = True
            return self._execute(TIMEOUTS_QUERY)
        finally:
            self._restore_autocommit()

    def _restore_autocommit(self) -> None:
        if self._autocommit is None:
            return
        if self._driver.info.transaction_status:
            # A signal handler's exception has interrupted the query, so the connection accepts no other command.
            self._disconnect()
        if not self._driver.closed:
            self._driver.autocommit = self._autocommit
        self._autocommit = None

    def _disconnect(self) -> None:
        self._driver.close()

    def _enter(self) -> Any:
        """Enters the library's block, and returns what the application uses."""
        self._blocks.enter_context(self._driver.transaction())
        self._blocks.enter_context(self._guard.watching(self._driver))
        return self._driver

    def _execute(self, statements: str) -> Any:
        """Returns the first row of a query."""
        with self._cursor() as cursor:
            cursor.execute(statements)
            return cursor.fetchone() if cursor.description else None

    def _cursor(self) -> Any:
        """A cursor that ignores the connection's `prepare_threshold`, `cursor_factory` and `row_factory`."""
        from psycopg import ClientCursor
        from psycopg.rows import tuple_row

        return ClientCursor(self._driver, row_factory=tuple_row)


class DjangoBranch(OnDjango, SyncPostgres):
    """A branch on a Django connection."""

    @property
    def _is_psycopg2(self) -> bool:
        return bool(self._source.Database.__name__ == "psycopg2")

    @property
    def _always_commits(self) -> bool:
        return self._is_psycopg2  # psycopg 3 knows from the server that the transaction has ended

    def _disconnect(self) -> None:
        super()._disconnect()
        self._source.close()  # Django would otherwise go on using a persistent connection

    @contextmanager
    def _cursor(self) -> Iterator[Any]:
        is_psycopg2 = self._is_psycopg2
        with self._source.wrap_database_errors, self._driver.cursor() if is_psycopg2 else super()._cursor() as cursor:
            yield cursor


class SessionBranch(OnSession, SyncPostgres):
    """A branch in which a SQLAlchemy session works."""

    _WHY_IN_TRANSACTION = (
        "probably because an event listener of the engine has run SQL. Move that SQL to the session's `after_begin`"
        " event, or commit at the end of a `connect` listener. Replace a listener that tests the connection with"
        " pool_pre_ping=True"
    )
