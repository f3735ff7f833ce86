"""Notices when an `atomic` block on the `default` database rolls back around writes to a service's own database.

The author has probably forgotten `using`, and expects those writes to be undone. Django keeps them, with or without
Outlast, so this causes an alarm instead of an error.
"""

from collections.abc import Callable
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from ..calls.running import current_call
from ..calls.write_recognition import is_write


class _EnclosedWrite:
    """A write to the service's database inside a block on `default`."""

    is_block_committed = False

    def block_committed(self) -> None:
        self.is_block_committed = True


class DefaultAtomicWatch:
    """An execute wrapper for the service's connection.

    pending: the branch's events. Writes are recorded among them, so that a real rollback removes the record.
    """

    def __init__(self, alias: str, pending: list[Any]) -> None:
        self._alias, self._pending = alias, pending

    def __call__(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        """Runs one statement."""
        result = execute(sql, parameters, many, context)
        default = connections[DEFAULT_DB_ALIAS]
        if default.in_atomic_block and has_written(sql, context["cursor"]):
            write = _EnclosedWrite()
            self._pending.append(write)
            type(default).on_commit(default, write.block_committed)  # the instance's method would wait for the branch
        return result

    def finish(self) -> None:
        """Call this when the function has returned. Removes the records, and reports writes that outlived a block."""
        writes = [each for each in self._pending if isinstance(each, _EnclosedWrite)]
        self._pending[:] = [each for each in self._pending if not isinstance(each, _EnclosedWrite)]
        if all(each.is_block_committed for each in writes) or connections[DEFAULT_DB_ALIAS].in_atomic_block:
            return
        if (call := current_call.get()) is not None:
            call.alarm(
                "rolled back an atomic() block on the default database, which did not undo the block's writes to "
                f"{self._alias!r}: pass using={self._alias!r} to atomic() and set_rollback(). To keep those writes, "
                "move them out of the block",
                is_loss=True,
            )


def has_written(sql: Any, cursor: Any) -> bool:
    """Whether the statement that has just run on `cursor` may have changed rows."""
    # With RETURNING, the count may not be known until the rows have been fetched.
    return is_write(sql) and (cursor.rowcount != 0 or bool(cursor.description))
