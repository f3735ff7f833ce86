"""A sandbox for testing operations: a private copy of an SQLite database, on which they run as in a participant."""

import asyncio
import errno
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final, cast

import apsw

from outlast.coordinator.protocol.messages import Done

from ..manager import BranchId
from ..operations import After, Operations, Refuse
from ..records.vfs import connect
from ..sandbox import Changes, Row, Sandbox
from .locks import Locks
from .outbox import SCHEMA
from .replay import row_of
from .schema import NO_CHANGE, OWN_PREFIX, Table, Value, read_tables
from .scripts import run_first
from .work import SqliteSettings, TransactionLost, Worker

_GIVEN: Final = "<generated>"
"""Replaces the generated key of a new row in comparisons, because its value depends only on the order of inserts."""


class SqliteSandbox(Sandbox):
    """A private copy of the database at `path`. Use it from one thread.

    A participant may serve the file at the same time. If the file does not exist, `first_schema` fills the copy. As in
    a participant, an operation is refused if it changes an unsupported table.
    """

    def __init__(self, path: Path, operations: Operations, first_schema: str) -> None:
        super().__init__(operations)
        self._db = apsw.Connection("")  # in memory, or in a temporary file if it is large
        if path.exists():
            # Closing an ordinary connection would release the locks that the application holds on the file.
            with closing(connect(path)) as source:
                source.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)  # the original must stay unchanged
                source.pragma("schema_version")  # fails if the file is not a database; the backup would not
                with self._db.backup("main", source, "main") as copy:
                    copy.step()
        elif not first_schema:
            raise FileNotFoundError(errno.ENOENT, "the database does not exist, and no schema was given", str(path))
        locks = Locks(self._db)
        self._worker = Worker(self._db, operations, locks, SqliteSettings())
        self._db.pragma("recursive_triggers", True)
        with self._db:
            locks.create()
            self._db.execute(f"DELETE FROM outlast_lock; {SCHEMA}")  # noqa: S608  # our own words
            run_first(self._db, first_schema)
        self._db.pragma("foreign_keys", True)
        self._worker.tables, self._worker.unfit = read_tables(self._db)
        self._session = apsw.Session(self._db, "main")

    async def begin(self) -> None:
        """Starts a new transaction, and records all changes from now on, including those of triggers."""
        self._session.close()
        if self._db.in_transaction:
            self._db.execute("ROLLBACK")
        self._db.execute("BEGIN")
        self._session = apsw.Session(self._db, "main")
        self._session.attach()

    async def run(
        self, key: BranchId, payload: bytes, after: After | None = None, result: bytes | None = None
    ) -> bytes | None:
        """Runs an operation, or its follow-up `after`, under the same rules as in a participant.

        As there, the function runs in a thread without an event loop, which Django's ORM requires.
        """
        try:
            if after is not None:
                await asyncio.to_thread(self._worker.follow, after, key, payload, result)
                return None
            done = await asyncio.to_thread(self._worker.do, key, payload, undoable=None)
            return done.result if isinstance(done, Done) else None
        except (TransactionLost, Refuse) as error:
            refusal = error.refusal if isinstance(error, TransactionLost) else error
        # Clients only learn that an operation failed, but a test should see the original exception.
        raise (refusal.__cause__ if refusal.reason == "operation_failed" else None) or refusal

    async def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Runs any SQL on the copy, and returns the rows."""
        return [tuple(row) for row in self._db.execute(sql, parameters)]

    async def changes(self) -> Changes:
        """The rows that were touched."""
        changed = []
        for change in apsw.Changeset.iter(self._session.changeset()):
            if not change.name.startswith(OWN_PREFIX):
                table, old, new = self._worker.tables[change.name.lower()], change.old, change.new
                if old is not None and new is not None:  # an update holds only the key and the changed columns
                    key = table.keys[0]
                    new = row_of(self._db, table, key, [cast("Value", old[at]) for at in key.columns]) or ()
                    old = tuple(now if was is NO_CHANGE else was for was, now in zip(old, new, strict=True))
                changed.append((table, old, new))
        came = {(table.name, new[table.keys[0].columns[0]]) for table, old, new in changed if old is None and new}
        found: Changes = defaultdict(Counter)
        for table, old, new in changed:
            for row, count in ((old, -1), (new, 1)):
                if row is not None:
                    found[table.name][_named(table, row, came)] += count
        return found

    async def aclose(self) -> None:
        """Discards the copy."""
        self._session.close()
        self._db.close(True)


def _named(table: Table, row: Sequence[Any], came: Collection[tuple[str, Any]]) -> Row:
    """Pairs a row's values with their column names. `came` holds the table and key of each inserted row."""
    numbers = [(table.name, table.keys[0].columns), *((each.parent.table, each.columns) for each in table.references)]
    given = {at for name, (at, *more) in numbers if not more and type(row[at]) is int and (name, row[at]) in came}
    return tuple((name, _GIVEN if at in given else row[at]) for at, name in enumerate(table.columns))
