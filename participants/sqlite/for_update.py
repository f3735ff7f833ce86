"""Gives ORMs the effect of `SELECT ... FOR UPDATE`, which SQLite lacks.

ORMs drop that clause on SQLite, because its write transactions never overlap. Prepared branches do overlap, so two of
them could pass the same check and both commit.

An ORM's adapter appends the primary keys of the tables to lock to the query's columns, with names from `key_label`. The
cursor then locks the rows with those keys, and removes the extra columns. A second query for the keys would be simpler,
but could find other rows, for example with `ORDER BY random()`.
"""

import logging
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from .locks import Mode
from .schema import Value

if TYPE_CHECKING:
    from .branch import SqliteBranch

_log = logging.getLogger(__name__)

KEY_PREFIX: Final = "outlast_lock:"


def key_label(source: int, table: str, column: str, *, is_shared: bool = False) -> str:
    """The name of an appended column. source: distinguishes the occurrences of a table in one query."""
    mode = Mode.SHARE if is_shared else Mode.UPDATE
    return f"{KEY_PREFIX}{mode.name}:{source}:{table}:{column}"


def lock_rows(branch: "SqliteBranch", labels: Sequence[str], rows: Collection[Sequence[Value]]) -> int:
    """Locks the rows that a query has read, and returns the number of its own columns. Raises `Blocked`."""
    width = sum(not label.startswith(KEY_PREFIX) for label in labels)
    sources: dict[str, dict[str, int]] = {}
    for position in range(width, len(labels)):
        source, _, column = labels[position].removeprefix(KEY_PREFIX).rpartition(":")
        sources.setdefault(source, {})[column.lower()] = position
    for source, positions in sources.items():
        mode, _, table = source.split(":", 2)
        columns = [name.lower() for name in branch.key_columns(table)]
        if columns and set(columns) <= positions.keys():
            branch.lock_read_rows(table, [[row[positions[name]] for name in columns] for row in rows], Mode[mode])
        else:
            warn_of_unlocked_rows(table)
    return width


@lru_cache(maxsize=256)  # once for each table
def warn_of_unlocked_rows(table: str) -> None:
    """Reports a query whose rows cannot be traced back to primary keys."""
    _log.warning(
        "a query with FOR UPDATE may not lock its rows of %s. On SQLite, Outlast cannot lock rows through a subquery, "
        "DISTINCT, GROUP BY, an aggregate or a view, or without their table's primary key. Select the rows directly, "
        "or call branch.lock_for_update()",
        table,
    )
