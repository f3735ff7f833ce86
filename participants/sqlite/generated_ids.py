"""Handles two kinds of generated ID that a changeset does not record, and that a two-phase commit would therefore lose.

- If a table's primary key is not its rowid, a new row gets another rowid when the changeset is applied.
- A row that is inserted and deleted again is not in the changeset, so its AUTOINCREMENT number would be issued again.
"""

import logging
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Final

import apsw

from .schema import Table
from .sql_text import DELETE_FROM, INSERT_INTO, code_of, unquoted

_log = logging.getLogger(__name__)

_DELETE: Final = re.compile(DELETE_FROM, re.IGNORECASE)
_ROWID_USE: Final = re.compile(
    rf"{INSERT_INTO}|(?P<previous>\blast_insert_rowid\s*\()|\bRETURNING\b[^;]{{,500}}?\b(?P<returned>rowid|_rowid_)\b",
    re.IGNORECASE,
)


def report_unstable_rowids(statements: Sequence[str], tables: Mapping[str, Table]) -> None:
    """Logs an alarm if `statements` read the hidden rowid of a row that they have inserted.

    The branch is not refused, because the operation may never use the value.
    """
    if not any("rowid" in sql.lower() for sql in statements):
        return
    previous: Table | None = None
    for statement in ";".join(map(code_of, statements)).split(";"):
        current: Table | None = None
        for found in _ROWID_USE.finditer(statement):
            if found["table"]:
                current = tables.get(unquoted(found["table"]).lower())
            elif (table := previous if found["previous"] else current) and table.has_hidden_rowid:
                is_own_column = (found["returned"] or "").lower() in map(str.lower, table.columns)
                if not is_own_column:
                    _raise_rowid_alarm(table.name)
        previous = current or previous


@cache
def _raise_rowid_alarm(table: str) -> None:
    _log.error(
        "ALARM: an operation in a two-phase commit has read the rowid of a new row in table %s. The row may get a "
        "different rowid when it commits, because the table has no INTEGER PRIMARY KEY. Refer to the row by its "
        "primary key instead. This alarm is logged only once",
        table,
    )


def counters_after(db: apsw.Connection, statements: Sequence[str]) -> dict[str, int]:
    """The AUTOINCREMENT counters of the tables from which `statements` delete. Call this before the rollback."""
    deletes = ";".join(code_of(sql) for sql in statements if "delete" in sql.lower())
    tables = {unquoted(name).lower() for name in _DELETE.findall(deletes)}
    return {table: number for table, number in _counters(db).items() if table.lower() in tables} if tables else {}


def reserve_numbers(db: apsw.Connection, counters: Mapping[str, int], changes: bytes) -> None:
    """Advances each counter that has issued a number without a row in `changes`. Call this after the rollback.

    As with a PostgreSQL sequence, the numbers are not reused, even if the transaction aborts.
    """
    if not counters:
        return
    before = _counters(db)
    issued = {table: range(before.get(table, 0) + 1, number + 1) for table, number in counters.items()}
    kept: Counter[str] = Counter()
    for change in apsw.Changeset.iter(changes) if any(issued.values()) else ():
        if issued.get(change.name) and change.old is None and change.new is not None:
            (key_column,) = change.pk_columns
            kept[change.name] += change.new[key_column] in issued[change.name]
    for table, numbers in issued.items():
        if kept[table] < len(numbers):
            db.execute("DELETE FROM sqlite_sequence WHERE name = ?", (table,))
            db.execute("INSERT INTO sqlite_sequence VALUES (?, ?)", (table, counters[table]))


def _counters(db: apsw.Connection) -> dict[str, int]:
    return dict(db.execute("SELECT name, CAST(ifnull(seq, 0) AS INTEGER) FROM sqlite_sequence"))
