"""Watches the methods of an enlisted psycopg connection that would end its branch.

psycopg itself rejects them inside a `transaction` block. But cleanup code often suppresses an error from `rollback`, as
psycopg's own `with connection:` does, and the work that it meant to undo would then commit.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

_ADVICE: Final = (
    "This connection is enlisted in a transaction: leave the transaction's block to commit, raise an exception to "
    "abort, or use connection.transaction() to undo a part of the work. Put any `with connection:` outside that block"
)

_IN_TRANSACTION: Final = 2
"""libpq's status of a transaction that has not failed."""


class ConnectionGuard:
    """Guards the connection of one branch."""

    is_rollback_requested = False
    """A `rollback()` was rejected, so the branch has work that must not commit."""
    is_commit_requested = False

    @contextmanager
    def watching(self, connection: Any) -> Iterator[None]:
        """Guards `connection` within the block."""
        replacements = {
            "commit": partial(self._commit, connection.commit),
            "rollback": partial(self._roll_back, connection, connection.rollback),
        }
        own = {name: method for name, method in vars(connection).items() if name in replacements}
        vars(connection).update(replacements)
        try:
            yield
        finally:
            for name in replacements:
                vars(connection).pop(name, None)
            vars(connection).update(own)

    def _commit(self, commit: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        self.is_commit_requested = True
        return _explained(commit, *arguments, **options)

    def _roll_back(self, connection: Any, rollback: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        try:
            return _explained(rollback, *arguments, **options)
        except Exception:
            # Inside a savepoint, the error normally rolls that savepoint back. After a failed statement, the branch
            # cannot be prepared unless the application returns to a savepoint. pandas relies on both.
            is_in_savepoint = getattr(connection, "_num_transactions", 1) > 1
            if connection.info.transaction_status == _IN_TRANSACTION and not is_in_savepoint:
                self.is_rollback_requested = True
            raise


def _explained(method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    try:
        return method(*arguments, **options)
    except Exception as error:
        error.add_note(_ADVICE)
        raise
