"""Watches the methods of an enlisted psycopg connection that would end its branch.

psycopg itself rejects them inside a `transaction` block. But cleanup code often suppresses an error from `rollback`, as
psycopg's own `with connection:` does, and the work that it meant to undo would then commit.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

_ADVICE: Final = (
    "This connection is enlisted in a transaction: leave the transaction's block to commit, raise an exception to "
    "abort, or use connection.transaction() to undo a part of the work. Put any `with connection:` outside that block"
)


class ConnectionGuard:
    """is_rollback_requested: the application has called `rollback()`, so its work must not commit."""

    is_rollback_requested = False

    @contextmanager
    def watching(self, connection: Any) -> Iterator[None]:
        """Guards `connection` within the block."""
        commit, rollback = connection.commit, connection.rollback

        def guarded_rollback() -> None:
            self.is_rollback_requested = True
            _explained(rollback)

        replacements = {"commit": lambda: _explained(commit), "rollback": guarded_rollback}
        own = {name: method for name, method in vars(connection).items() if name in replacements}
        vars(connection).update(replacements)
        try:
            yield
        finally:
            for name in replacements:
                del vars(connection)[name]
            vars(connection).update(own)


def _explained(method: Callable[[], None]) -> None:
    try:
        method()
    except Exception as error:
        error.add_note(_ADVICE)
        raise
