"""Notices when an inner `transaction.atomic` block rolls back in only some of the databases that it has written to.

A savepoint belongs to one database, but inside Outlast's `atomic` an inner block looks as if it covered all of them.
Django keeps the other writes with or without Outlast, and a program may rely on that, so this causes an alarm instead
of an error.
"""

import logging
import re
from collections.abc import Callable
from typing import Any, Final

from outlast.participants.django.default_atomic import has_written

_log = logging.getLogger(__name__)

_SAVEPOINT: Final = re.compile(r"(ROLLBACK TO |RELEASE |)SAVEPOINT (\S+)")
"""Django's statements for an inner block."""


class PartialRollbacks:
    """An execute wrapper for all connections of one `atomic` block. Time is measured in savepoints created so far."""

    def __init__(self) -> None:
        self._time = 0
        self._savepoints: dict[tuple[str, str], int] = {}
        """When each open savepoint was created, by database and name."""
        self._writes: list[tuple[int, str]] = []
        """The time and database of the writes that have not been rolled back, oldest first."""
        self._survivors: dict[tuple[int, str], str] = {}
        """The writes that have survived the rollback of an enclosing block, with the database of that block."""

    def __call__(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        """Runs one statement."""
        result = execute(sql, parameters, many, context)
        alias = context["connection"].alias
        match _SAVEPOINT.fullmatch(sql) if isinstance(sql, str) else None:
            case None:
                if (self._time, alias) not in self._writes[-1:] and has_written(sql, context["cursor"]):
                    self._writes.append((self._time, alias))
            case found if not found[1]:
                self._time += 1
                self._savepoints[alias, found[2]] = self._time
            case found if found[1] == "RELEASE ":
                self._savepoints.pop((alias, found[2]), None)
            case found if (created := self._savepoints.get((alias, found[2]))) is not None:
                self._roll_back(alias, created)
        return result

    def _roll_back(self, alias: str, since: int) -> None:
        kept = []
        while self._writes and self._writes[-1][0] >= since:
            _, written = write = self._writes.pop()
            if written == alias:
                self._survivors.pop(write, None)
            else:
                self._survivors[write] = alias
                kept.append(write)
        self._writes += reversed(kept)

    def report(self, gid: str) -> None:
        """Logs an alarm if the transaction, which has committed, includes writes of a block that was rolled back."""
        for written, rolled_back in sorted({(alias, other) for (_, alias), other in self._survivors.items()}):
            _log.error(
                "ALARM: %s has committed writes to the database %r that were made inside a transaction.atomic() block "
                "that was rolled back only in %r. To roll back in both databases, write `with "
                "transaction.atomic(using=%r), transaction.atomic(using=%r):`. To keep those writes, move them out of "
                "the inner block",
                gid,
                written,
                rolled_back,
                rolled_back,
                written,
                stack_info=True,
            )
