"""Stores the locks of prepared branches as rows in a table, so that they outlive an SQLite transaction.

A branch is prepared by running its operation, recording the changes and rolling back. SQLite itself then holds no lock
for the branch, and these rows take its place. No branch ever waits for a lock. A conflict causes an immediate,
retryable refusal, so no deadlock can span two participants.

There are four modes, like PostgreSQL's row locks, so that an order can refer to a customer whose balance is changing:

    key_share   the row's key must not change; taken on the parents of new rows
    share       the row must not change; requested by a branch that bases a decision on the row
    update      columns outside the key change, or a branch has read the row for update
    exclusive   the row is inserted or deleted, or its key changes

A lock covers a key (see `schema.py`), even one that no row has. That prevents two branches from inserting the same row.

A branch also has one row for each table that it changes, with the table's column names as the key. A changeset
identifies columns only by position, so the commit needs these names to notice a migration that has moved columns.
"""

import json
from collections.abc import Mapping, Sequence
from enum import IntEnum
from functools import cache
from typing import Final, NamedTuple, cast

import apsw

from .replay import row_of
from .schema import NO_CHANGE, Key, Table, Value

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS outlast_lock(
  tbl TEXT NOT NULL, idx TEXT NOT NULL, key TEXT NOT NULL, holder INTEGER NOT NULL, mode TEXT NOT NULL,
  PRIMARY KEY(tbl, idx, key, holder)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS outlast_lock_holder ON outlast_lock(holder);
"""


_Row = Sequence[object]
"""Values, and `NO_CHANGE` where a changeset leaves one out."""


class Mode(IntEnum):
    """A lock mode. Each mode conflicts with at least the modes with which the weaker ones conflict."""

    KEY_SHARE = 1
    SHARE = 2
    UPDATE = 3
    EXCLUSIVE = 4


_EXCLUDES: Final[Mapping[Mode, frozenset[Mode]]] = {
    Mode.KEY_SHARE: frozenset((Mode.EXCLUSIVE,)),
    Mode.SHARE: frozenset((Mode.UPDATE, Mode.EXCLUSIVE)),
    Mode.UPDATE: frozenset((Mode.SHARE, Mode.UPDATE, Mode.EXCLUSIVE)),
    Mode.EXCLUSIVE: frozenset(Mode),
}
_MODES: Final = {mode.name.lower(): mode for mode in Mode}


_COLUMNS: Final = "outlast_columns"
"""The `tbl` of the rows with column names. No table has this name, so the rows lock nothing."""

_LOOKED_AT: Final = 1000
"""How many locks on one table `oldest_holder` examines."""


class RowLock(NamedTuple):
    """What is locked: the values of one unique key."""

    table: str
    key: str
    text: str


class LockConflict(Exception):
    """Another prepared branch holds a conflicting lock on a row of `table`. `holder` is the id of its record."""

    def __init__(self, table: str, holder: int) -> None:
        super().__init__(table)
        self.table, self.holder = table, holder


class WantedLocks:
    """The locks that one branch needs, each in the strongest mode requested.

    `meet` is true if two of the branch's changes claim the same key, so that their order matters (see `replay.py`).
    """

    __slots__ = ("meet", "modes")

    def __init__(self) -> None:
        self.modes: dict[RowLock, Mode] = {}
        self.meet = False

    def add(self, key: Key, values: Sequence[Value], mode: Mode) -> None:
        """Requests `mode` on the key with these values.

        A key that contains NULL conflicts with nothing, and is skipped.
        """
        text = key.text(values)
        if text is not None:
            lock = RowLock(key.table, key.name, text)
            self.modes[lock] = max(mode, self.modes.get(lock, mode))

    def _claim(self, key: Key, *rows: Sequence[Value]) -> None:
        """Requests exclusive locks on the key values that a row has before or after one change."""
        for text in {key.text(values) for values in rows} - {None}:
            lock = RowLock(key.table, key.name, cast("str", text))
            if self.modes.get(lock) is Mode.EXCLUSIVE:
                self.meet = True
            self.modes[lock] = Mode.EXCLUSIVE

    def add_changes(self, db: apsw.Connection, tables: Mapping[str, Table], changeset: bytes) -> None:
        """Requests the locks that a changeset needs. Its changes must already be rolled back in `db`."""
        for change in apsw.Changeset.iter(changeset):
            table = tables[change.name.lower()]
            old, new = change.old, change.new
            if old is not None and new is not None:
                self._add_update(db, table, old, new)
            elif new is not None:
                primary = table.keys[0]
                if primary.spellings and row_of(db, table, primary, _told(new, primary.columns)) is not None:
                    self.meet = True
                for key in table.keys:
                    self._claim(key, _told(new, key.columns))
                for reference in table.references:
                    self.add(reference.parent, _told(new, reference.columns), Mode.KEY_SHARE)
            elif old is not None:
                for key in table.keys:
                    self._claim(key, _told(old, key.columns))

    def _add_update(self, db: apsw.Connection, table: Table, old: _Row, new: _Row) -> None:
        primary = table.keys[0]
        own = _told(old, primary.columns)
        self.add(primary, own, Mode.UPDATE)
        moved = [key for key in table.keys if key.partial or _changed(new, key.columns)]
        referring = [reference for reference in table.references if _changed(new, reference.columns)]
        if not moved and not referring:
            return
        # A changeset leaves out what did not change, but a key of several columns needs all of them.
        before = row_of(db, table, primary, own)
        assert before is not None, "its changes are rolled back"
        after = [was if is_now is NO_CHANGE else is_now for was, is_now in zip(before, new, strict=True)]
        for key in moved:
            self._claim(key, _told(before, key.columns), _told(after, key.columns))
        for reference in referring:
            self.add(reference.parent, _told(after, reference.columns), Mode.KEY_SHARE)


def _changed(new: _Row, columns: Sequence[int]) -> bool:
    return any(new[at] is not NO_CHANGE for at in columns)


def _told(row: _Row, columns: Sequence[int]) -> list[Value]:
    values: list[Value] = []
    for at in columns:
        value = row[at]
        assert value is not NO_CHANGE, "a changeset always contains the primary key, and all of a whole row"
        values.append(cast("Value", value))
    return values


@cache
def _column_list(columns: tuple[str, ...]) -> str:
    return json.dumps(columns)


class Locks:
    """The lock table of one open database. Every method may raise `apsw.Error`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._db = connection

    def create(self) -> None:
        """Creates the table if it does not exist."""
        self._db.execute(_SCHEMA)

    def refuse_held(self, lock: RowLock, mode: Mode) -> None:
        """Raises `LockConflict` if a prepared branch holds `lock` in a mode that excludes `mode`."""
        find = "SELECT mode, holder FROM outlast_lock WHERE tbl = ? AND idx = ? AND key = ?"
        for held, holder in self._db.execute(find, lock):
            if mode in _EXCLUDES[_MODES[str(held)]]:
                raise LockConflict(lock.table, holder)

    def oldest_holder(self, table: str) -> tuple[int | None, bool]:
        """Returns the oldest lock holder in a sample of the locks on `table`, and whether it is the only holder."""
        find = "SELECT min(holder), max(holder), count(*) FROM (SELECT holder FROM outlast_lock WHERE tbl = ? LIMIT ?)"
        for oldest, newest, count in self._db.execute(find, (table, _LOOKED_AT)):
            return oldest, oldest == newest and count < _LOOKED_AT
        return None, False

    def take(self, wanted: WantedLocks, holder: int, tables: Mapping[str, Table]) -> None:
        """Stores a branch's locks, and the columns of the tables it changes. The caller has checked for conflicts."""
        rows = [(*lock, holder, mode.name.lower()) for lock, mode in wanted.modes.items()]
        changed = {lock.table for lock, mode in wanted.modes.items() if mode >= Mode.UPDATE}
        rows += [(_COLUMNS, name, _column_list(tables[name.lower()].columns), holder, "key_share") for name in changed]
        self._db.executemany("INSERT INTO outlast_lock VALUES (?, ?, ?, ?, ?)", rows)

    def prepared_columns(self, holder: int) -> dict[str, list[str]]:
        """Returns the columns that each changed table had when a branch was prepared. Older versions stored none."""
        rows = self._db.execute("SELECT idx, key FROM outlast_lock WHERE tbl = ? AND holder = ?", (_COLUMNS, holder))
        return {str(table): json.loads(columns) for table, columns in rows}

    def release(self, holder: int) -> None:
        """Drops all locks of a branch that ended."""
        self._db.execute("DELETE FROM outlast_lock WHERE holder = ?", (holder,))
