"""Applies a branch's recorded changes (its redo): at commit, and as a trial before the vote if that could fail.

A changeset has one change per row, and SQLite applies the changes in its own order. A change can fail only if another
row holds one of its unique keys at that moment. Locks keep other branches' rows away from these keys, so the
conflicting row must be one that the same changeset deletes or moves to another key. In that case two changes of one
branch claim the same key, which `WantedLocks` detects. The only other cause of failure is a key whose spelling alone
changed, which SQLite's session extension records incorrectly. Only these two kinds of changesets get a trial. At commit
they are applied separately, so that their changes run in the same order as in the trial.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import apsw

from .schema import NO_CHANGE, Key, Table, Value, quoted

STORAGE_ERRORS: Final = (
    apsw.BusyError,
    apsw.CantOpenError,
    apsw.CorruptError,
    apsw.FullError,
    apsw.IOError,
    apsw.LockedError,
    apsw.NoMemError,
    apsw.NotADBError,
    apsw.ProtocolError,
    apsw.ReadOnlyError,
)
"""Errors that no single branch has caused. They leave the outcome of the whole batch unknown."""

_CONFLICTS: Final[Mapping[int, str]] = {
    apsw.SQLITE_CHANGESET_DATA: "a row has different values than expected",
    apsw.SQLITE_CHANGESET_NOTFOUND: "a row is missing",
    apsw.SQLITE_CHANGESET_CONFLICT: "a row already exists",
    apsw.SQLITE_CHANGESET_CONSTRAINT: "a row violates a constraint",
}


@contextmanager
def replaying(db: apsw.Connection) -> Iterator[None]:
    """The context for `replay`, in which no trigger fires and nothing can be committed.

    The effects of triggers are already part of a changeset, and the guard triggers would also block the lock's holder.
    """
    db.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    # A table with ON CONFLICT ROLLBACK may end the transaction; SQLite would go on, and commit what comes next.
    db.set_commit_hook(_refuse)
    try:
        yield
    finally:
        db.set_commit_hook(None)
        db.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 1)


def _refuse() -> bool:
    return True


def replay(db: apsw.Connection, redos: Sequence[bytes]) -> str | None:
    """Applies all of the changes or none. Returns None on success, and otherwise the reason for the failure.

    A table with ON CONFLICT ROLLBACK may roll back the whole transaction, so the caller must check for that.
    """
    met = ""

    def conflict(reason: int, change: apsw.TableChange) -> int:
        nonlocal met
        what = _CONFLICTS.get(reason)
        met = "a foreign key has no parent" if what is None else f"table {change.name}: {what}"
        return apsw.SQLITE_CHANGESET_ABORT

    db.execute("SAVEPOINT outlast_apply")
    before = db.total_changes()
    why: str | None = None
    try:
        changes = redos[0] if len(redos) == 1 else _joined(redos)
        # Actions of foreign keys are part of the redo, like triggers.
        apsw.Changeset.apply(changes, db, flags=apsw.SQLITE_CHANGESETAPPLY_FKNOACTION, conflict=conflict)
        # Changes to a table that is gone or altered are skipped without an error.
        if db.total_changes() - before < sum(1 for _ in apsw.Changeset.iter(changes)):
            why = "a table is gone or was altered"
    except STORAGE_ERRORS:
        raise
    except apsw.Error as error:
        why = met or str(error)
    try:
        db.execute("RELEASE outlast_apply" if why is None else "ROLLBACK TO outlast_apply; RELEASE outlast_apply")
    except apsw.SQLError:
        # The savepoint has gone with its transaction. SQLite may have begun another one since.
        why = why or "the transaction was rolled back"
        if db.in_transaction:
            db.execute("ROLLBACK")
    return why


def lost_change(db: apsw.Connection, tables: Mapping[str, Table], redo: bytes) -> str | None:
    """Describes a row that `replay` has not written. An `ON CONFLICT` clause can drop a row without any error."""
    for change in apsw.Changeset.iter(redo):
        table, new = tables.get(change.name.lower()), change.new
        if table is None or new is None:
            continue
        expected = {at: (change.old or new)[at] for at in table.keys[0].columns}
        expected |= {at: value for at, value in enumerate(new) if value is not NO_CHANGE}
        columns, marks = ", ".join(quoted(table.columns[at]) for at in expected), ", ".join("?" * len(expected))
        find = f"SELECT 1 FROM main.{quoted(table.name)} WHERE ({columns}) IS ({marks}) LIMIT 1"  # noqa: S608  # quoted
        if db.execute(find, [_value(each) for each in expected.values()]).get is None:
            return f"table {table.name}: an ON CONFLICT clause would discard a row"
    return None


def inserts_into(redo: bytes, table: str) -> bool:
    """Whether the changes add a row to `table`."""
    return any(change.old is None and change.name.lower() == table.lower() for change in apsw.Changeset.iter(redo))


def _joined(redos: Sequence[bytes]) -> bytes:
    with _builder() as builder:
        for redo in redos:
            builder.add(redo)
        return builder.output()


def with_deletes_first(db: apsw.Connection, tables: Mapping[str, Table], redo: bytes) -> bytes:
    """Moves a redo's deletes to the front, so that they free their keys before an `ON CONFLICT` clause can apply.

    It also corrects a change in the spelling of a primary key, as from 'Ann' to 'ann' under NOCASE. A session looks up
    the old row by its key, finds the new row, and records an update of the key in addition to the insert of the new
    row. SQLite can apply neither. The corrected redo deletes the old row instead of updating it.
    """
    with _builder() as gone, _builder() as respelled, _builder() as others:
        respelled.schema(db, "main")  # only this builder, because it rejects changes to a table that was altered
        for change in apsw.Changeset.iter(redo):
            table, old, new = tables.get(change.name.lower()), change.old, change.new
            if table is None or old is None or new is None:
                (gone if new is None else others).add_change(change)
                continue
            key = table.keys[0]
            if all(new[at] is NO_CHANGE for at in key.columns):
                others.add_change(change)
                continue
            row = row_of(db, table, key, [_value(old[at]) for at in key.columns])
            if row is None or any(_differs(told, there) for told, there in zip(old, row, strict=True)):
                return redo  # the row is not as it was recorded, so the redo cannot be corrected
            respelled.add_delete(table.name, False, row)  # not by a trigger
        return gone.output() + respelled.output() + others.output()


@contextmanager
def _builder() -> Iterator[apsw.ChangesetBuilder]:
    builder = apsw.ChangesetBuilder()  # type: ignore[no-untyped-call]  # apsw's stub lacks the annotation
    try:
        yield builder
    finally:
        builder.close()


def row_of(db: apsw.Connection, table: Table, key: Key, values: Sequence[Value]) -> tuple[Value, ...] | None:
    """The row with this key, None if there is none."""
    columns = ", ".join(map(quoted, table.columns))
    where = " AND ".join(f"{quoted(name)} = ?" for name in key.column_names)
    rows = db.execute(f"SELECT {columns} FROM main.{quoted(table.name)} WHERE {where}", values)  # noqa: S608  # quoted
    return next(iter(rows), None)


def _value(told: object) -> Value:
    assert told is None or isinstance(told, (int, float, str, bytes)), "a changeset always contains the primary key"
    return told


def _differs(told: object, there: Value) -> bool:
    return told is not NO_CHANGE and (type(told), told) != (type(there), there)
