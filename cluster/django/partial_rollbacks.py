"""Notices when an inner `transaction.atomic` block rolls back in only some of the databases that it has written to.

A savepoint belongs to one database, but inside Outlast's `atomic` an inner block looks as if it covered all of them.
Django keeps the other writes with or without Outlast, and a program may rely on that, so this causes an alarm instead
of an error.
"""

import logging
import re
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

from django.db import DEFAULT_DB_ALIAS, connections

from outlast.coordinator.client.sync_transaction import SyncTransaction
from outlast.participants.calls.write_recognition import is_write

_log = logging.getLogger(__name__)

_SAVEPOINT: Final = re.compile(
    r"\s*(?:(?P<verb>ROLLBACK\s+TO|RELEASE)\s+(?:SAVEPOINT\s+)?|SAVEPOINT\s+)(?P<name>[^\s;]+)[\s;]*", re.IGNORECASE
)

type _Write = tuple[int, str]
"""When a write was made, on a logical clock that advances with each savepoint, and the alias of its database."""


class PartialRollbacks:
    """An execute wrapper for the connections `aliases` of one `atomic` block, and for `default`."""

    def __init__(self, aliases: Collection[str]) -> None:
        self._aliases = aliases
        self._default = connections[DEFAULT_DB_ALIAS]
        self._is_default_separate = DEFAULT_DB_ALIAS not in aliases and not self._default.in_atomic_block
        """An inner block without `using` is then a transaction of its own, whose rollback this wrapper does not see."""
        self._time = 0
        self._savepoints: dict[tuple[str, str], int] = {}
        """When each open savepoint was created, by database and name."""
        self._writes: list[_Write] = []
        """The writes that have not been rolled back, oldest first."""
        self._survivors: dict[_Write, str] = {}
        """The writes that have survived the rollback of an enclosing block, with the database of that block."""
        self._unconfirmed: set[_Write] = set()
        """The writes inside a separate transaction on `default` that has not committed."""

    def __call__(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        """Runs one statement."""
        result = execute(sql, parameters, many, context)
        alias = context["connection"].alias
        if isinstance(sql, str) and (found := _SAVEPOINT.fullmatch(sql)):
            self._note_savepoint(alias, found["verb"], found["name"].lower())
        elif alias in self._aliases and context["cursor"].rowcount != 0 and is_write(sql):
            self._note_write(alias)
        return result

    def _note_savepoint(self, alias: str, verb: str | None, name: str) -> None:
        if verb is None:
            self._time += 1
            self._savepoints[alias, name] = self._time
        elif verb.upper() == "RELEASE":
            self._savepoints.pop((alias, name), None)
        elif (created := self._savepoints.get((alias, name))) is not None:
            self._roll_back(alias, created)

    def _note_write(self, alias: str) -> None:
        if self._is_default_separate and self._default.in_atomic_block:
            self._time += 1  # distinguishes this write from those in earlier blocks
            self._unconfirmed.add((self._time, alias))
            self._default.on_commit(partial(self._unconfirmed.discard, (self._time, alias)))
        if (self._time, alias) not in self._writes[-1:]:
            self._writes.append((self._time, alias))

    def _roll_back(self, alias: str, since: int) -> None:
        kept = []
        while self._writes and self._writes[-1][0] >= since:
            _, written = write = self._writes.pop()
            if written == alias:
                self._survivors.pop(write, None)
                self._unconfirmed.discard(write)
            else:
                self._survivors[write] = alias
                kept.append(write)
        self._writes += reversed(kept)

    def report(self, transaction: SyncTransaction) -> None:
        """Logs an alarm if the transaction has committed writes of a block that was rolled back."""
        if not transaction.result.committed:
            return
        survivors = self._survivors | dict.fromkeys(self._unconfirmed, DEFAULT_DB_ALIAS)
        for written, rolled_back in sorted({(alias, other) for (_, alias), other in survivors.items()}):
            _log.error(
                "ALARM: %s has committed writes to the database %r that were made inside a transaction.atomic() block "
                "that was rolled back only in %r. To roll back in both databases, write `with "
                "transaction.atomic(using=%r), transaction.atomic(using=%r):`. To keep those writes, move them out of "
                "the inner block",
                transaction.gid,
                written,
                rolled_back,
                rolled_back,
                written,
                stack_info=True,
            )
