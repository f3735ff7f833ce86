"""The base class for a branch on a synchronous application's connection, and what Django and SQLAlchemy add to it.

A database's adapter extends `SyncEnlisted`, and puts `OnDjango` or `OnSession` in front of itself to support that
library. The library's own block is left as soon as the branch is prepared. Commit hooks are set aside until the outcome
is known, and then run with no connection in a transaction.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Final

_ISOLATION_LEVELS: Final = ("read_committed", "repeatable_read", "serializable")


class _RollBack(Exception):
    """Makes a library's block roll back. The application's exception will not do: psycopg swallows its `Rollback`."""


class SyncEnlisted(ABC):
    """A branch on an application's connection. All methods but `cancel_prepare` run in the branch's own thread.

    schema: the schema that holds the participant's tables.
    isolation: the transaction's isolation level. None means the connection's own.
    """

    def __init__(self, source: Any, schema: str, isolation: str | None = None) -> None:
        if isolation not in (None, *_ISOLATION_LEVELS):
            raise ValueError(f"isolation must be one of {', '.join(_ISOLATION_LEVELS)}, not {isolation!r:.100}")
        self._source, self._schema, self._isolation = source, schema, isolation
        self._blocks = ExitStack()
        self._driver: Any = None

    @property
    def has_hooks(self) -> bool:
        """Whether `complete` will run hooks of the application."""
        return False

    @abstractmethod
    def begin(self, gid: str, branch: str, left_s: float) -> Any:
        """Opens the branch's transaction, which must be prepared within `left_s`. Returns what the application uses.

        Raises ValueError for a name or a connection that cannot be used.
        """

    def keep(self) -> None:  # noqa: B027  # only an ORM has pending changes
        """Flushes an ORM's pending changes."""

    def prepare(self) -> None:
        """Inserts the marker, prepares, and releases the connection. Raises the library's errors."""
        self._prepare()
        self._blocks.close()

    def cancel_prepare(self) -> None:  # noqa: B027  # optional: only PostgreSQL implements this method
        """Makes an overdue `prepare` return or raise. The client calls this method repeatedly, from other threads."""

    def roll_back(self) -> None:
        """Rolls back unless the branch is prepared, and releases the connection."""
        self._blocks.__exit__(_RollBack, _RollBack(), None)

    def complete(self) -> None:  # noqa: B027  # only an ORM has hooks
        """Runs the commit hooks, after the transaction has committed. Raises what a hook raises."""

    def undo(self) -> None:  # noqa: B027  # only an ORM has objects
        """Restores an ORM's objects, after the transaction has failed to commit."""

    def _connect(self) -> Any:
        """Returns the driver's connection."""
        return self._source

    def _enter(self) -> Any:
        """Enters the library's block, and returns what the application uses."""
        return self._driver

    @abstractmethod
    def _prepare(self) -> None:
        """Inserts the marker and prepares."""


class OnDjango(SyncEnlisted):
    """A branch on a Django connection, inside `atomic`."""

    _hooks: Sequence[Any] = ()

    @property
    def has_hooks(self) -> bool:
        """Whether any `on_commit` hook is waiting."""
        return bool(self._hooks)

    def prepare(self) -> None:
        """Sets the hooks aside, which leaving `atomic` would run, and prepares."""
        self._require_no_rollback_mark()
        self._hooks, self._source.run_on_commit = self._source.run_on_commit, []
        super().prepare()
        # In Django's format: the open savepoints, the function, and whether it is robust.
        self._hooks = [*((set(), each, False) for each in self._caches.invalidations), *self._hooks]

    def _require_no_rollback_mark(self) -> None:
        from django.db.transaction import TransactionManagementError

        if self._source.needs_rollback:
            raise TransactionManagementError(
                f"Django has marked the transaction of {self._source.alias!r} for rollback, because the block called "
                "set_rollback(True), closed the connection, or caught an error outside an inner `atomic` block. To "
                "roll back on purpose, raise an exception, and catch it outside the block"
            ) from self._source.rollback_exc

    def complete(self) -> None:
        """Lets Django run the hooks. As usual, one that fails and is not robust cancels this database's later ones."""
        if self._hooks:
            self._source.validate_no_atomic_block()
            self._source.run_on_commit, self._hooks = self._hooks, ()
            self._source.run_and_clear_commit_hooks()

    def _connect(self) -> Any:
        connection = self._source
        if connection.in_atomic_block or not connection.get_autocommit():
            raise ValueError(
                f"Django's connection {connection.alias!r} is already in a transaction. Leave `atomic` before you "
                "enlist it; if ATOMIC_REQUESTS is set, decorate the view with @transaction.non_atomic_requests"
                f"(using={connection.alias!r}); in tests, use TransactionTestCase"
            )
        connection.close_if_health_check_failed()
        connection.ensure_connection()
        return connection.connection

    def _enter(self) -> Any:
        from django.db.transaction import atomic

        from .django.query_caches import CacheScope

        connection = self._source
        self._caches = CacheScope(connection.alias)
        self._blocks.callback(self._caches.close)
        self._blocks.enter_context(atomic(using=connection.alias))
        if not connection.in_atomic_block:
            raise ValueError(
                f"this is not the connection that Django's models use in this thread: enlist "
                f"django.db.connections[{connection.alias!r}]"
            )
        return connection


class OnSession(SyncEnlisted):
    """A branch in which a SQLAlchemy session works. The source is a `JoinedSession`."""

    @property
    def has_hooks(self) -> bool:
        """Whether any `after_commit` listener is waiting."""
        return bool(self._source.has_hooks)

    def begin(self, gid: str, branch: str, left_s: float) -> Any:
        """Opens the branch's transaction, and returns the session."""
        self._gid = gid
        return super().begin(gid, branch, left_s)  # type: ignore[safe-super]  # the database's adapter comes next

    def keep(self) -> None:
        """Flushes the session."""
        self._source.keep()

    def complete(self) -> None:
        """Runs the `after_commit` listeners."""
        self._source.complete(may_expire=True)

    def undo(self) -> None:
        """Restores the session's objects."""
        self._source.undo()

    def _connect(self) -> Any:
        self._bind = self._blocks.enter_context(self._source.engine.connect())
        self._blocks.enter_context(self._bind.begin())
        return self._bind.connection.driver_connection

    def _enter(self) -> Any:
        from .sqlalchemy.other_connections import watch_other_connections

        super()._enter()
        self._blocks.callback(self._source.leave)
        self._source.join(self._bind, self._gid)
        watch_other_connections(self._bind)
        return self._source.session
