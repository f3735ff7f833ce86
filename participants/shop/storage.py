"""Helpers that the three services share: creating SQLite databases, checking arguments, and marking rows as held."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from outlast.coordinator.protocol.causes import LOCKED

from ..operations import Refuse
from ..records.vfs import connect
from ..sqlite.manager import SqliteBranch

_BUSY_MS: Final = 5000


def database(data_dir: str | os.PathLike[str], name: str) -> Path:
    """Returns the path of a service's database, and creates its directory."""
    folder = Path(data_dir)
    folder.mkdir(parents=True, exist_ok=True)
    return folder / name


def fill(path: Path, schema: str, table: str, rows: Sequence[Sequence[str | int]]) -> None:
    """Creates the tables and inserts the missing `rows` into `table`, in one transaction. Raises `apsw.Error`."""
    connection = connect(path)
    try:
        connection.set_busy_timeout(_BUSY_MS)
        connection.pragma("journal_mode", "wal")
        connection.pragma("synchronous", "full")
        with connection:
            connection.execute(schema)
            if rows:
                places = ", ".join("?" * len(rows[0]))
                insert = f"INSERT INTO {table} VALUES ({places}) ON CONFLICT DO NOTHING"  # noqa: S608  # a constant name
                connection.executemany(insert, rows)
    finally:
        connection.close()


def refuse_unless_positive(**amounts: int) -> None:
    """Raises `Refuse` for an amount that is zero, negative, or large enough to risk an overflow."""
    for name, amount in amounts.items():
        if not 0 < amount < 2**53:
            raise Refuse(f"bad_arguments: {name} must be positive and below 2**53")


def refuse_unless_an_id(order: str) -> None:
    """Raises `Refuse` for an order id that is empty, is too long, or contains a NUL character."""
    if not 0 < len(order) <= 128 or "\0" in order:
        raise Refuse("bad_arguments: order_id must have 1 to 128 characters")


def order_of(branch: SqliteBranch, table: str, order_id: str | None) -> str:
    """Returns the order's id, which defaults to the gid. Raises `Refuse` if `table` already has that id.

    Semantic lock: a held row means that its order is in progress and may yet be rolled back. So another attempt to
    place the same order is refused as retryable, not as a duplicate.
    """
    order = order_id if order_id is not None else branch.gid
    refuse_unless_an_id(order)
    found = branch.one(who_has_order(table, "?"), (order,))
    if found is not None:
        raise taken(branch.gid, *found)
    return order


def who_has_order(table: str, place: str) -> str:
    """Returns the query for the gid that used an order id, and whether its row is held. `place` is the placeholder."""
    held = f"held_{table}"
    return (
        f"SELECT {table}.gid, {held}.gid IS NOT NULL FROM {table} LEFT JOIN {held} ON {held}.gid = {table}.gid"  # noqa: S608
        f" WHERE order_id = {place}"
    )


def taken(gid: str, by: str, held: object) -> Refuse:
    """Returns the refusal for an order id that transaction `by` has used. `held` means that `by` is undecided."""
    if held and by != gid:
        return Refuse(f"{LOCKED}: the order is held by transaction {by}", retryable=True)
    return Refuse("duplicate_order")


def hold_back(branch: SqliteBranch, table: str) -> None:
    """Marks this transaction's row in `table` as held, that is, provisional."""
    branch.execute(f"INSERT INTO held_{table} VALUES (?)", (branch.gid,))  # noqa: S608  # a constant name


def free(branch: SqliteBranch, table: str) -> bool:
    """Removes the mark that `hold_back` set, and returns whether there was one."""
    found = branch.one(f"SELECT 1 FROM held_{table} WHERE gid = ?", (branch.gid,))  # noqa: S608  # a constant name
    branch.execute(f"DELETE FROM held_{table} WHERE gid = ?", (branch.gid,))  # noqa: S608  # a constant name
    return found is not None
