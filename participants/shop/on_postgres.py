"""Runs the shop's operations on PostgreSQL: the parts of `on_server` that depend on the database."""

from collections.abc import Mapping, Sequence
from typing import Any

import asyncpg

from ..manager import InDoubt, Unavailable
from ..postgres.manager import PostgresBranch, PostgresManager
from ..postgres.names import PREFIX, branch_of
from ..postgres.pool import LOST
from .by_events import with_events
from .on_server import NEWER, RESERVED, ServerKind, gids_of, operations_on, tables_of


class _Books:
    __slots__ = ("_branch", "gid", "publish")

    def __init__(self, branch: PostgresBranch) -> None:
        self._branch, self.gid, self.publish = branch, branch.gid, branch.publish

    async def one(self, sql: str, *arguments: Any) -> Sequence[Any] | None:
        row: Sequence[Any] | None = await self._branch.fetchrow(sql, *arguments)
        return row

    async def change(self, sql: str, *arguments: Any) -> int:
        return int((await self._branch.execute(sql, *arguments)).rpartition(" ")[2])

    async def add(self, table: str, *row: Any) -> bool:
        return await self.change(_insert(table, row), *row) > 0


def _insert(table: str, row: Sequence[Any]) -> str:
    """Returns a statement that inserts the row unless one of its keys already exists."""
    places = ", ".join(f"${number + 1}" for number in range(len(row)))
    return f"INSERT INTO {table} VALUES ({places}) ON CONFLICT DO NOTHING"  # noqa: S608  # a constant name


OPERATIONS = with_events(operations_on(_Books), _Books)


class _Manager(PostgresManager):
    def __init__(self, service: str, dsn: str) -> None:
        super().__init__(dsn, OPERATIONS[service])
        self._service, self._dsn = service, dsn

    async def open(self) -> Sequence[InDoubt]:
        # Open first, because `open` gives the best diagnosis of a misconfigured server.
        found = await super().open()
        try:
            await _fill(self._dsn, self._service, "", ())
        except (asyncpg.PostgresError, *LOST) as error:
            raise Unavailable(f"could not create the shop's tables: {error}") from error
        return found


async def _fill(dsn: str, service: str, table: str, rows: Sequence[Sequence[Any]]) -> None:
    connection = await asyncpg.connect(dsn)
    try:
        async with connection.transaction():
            # Serializes concurrent seeding.
            await connection.execute("SELECT pg_advisory_xact_lock(hashtext('outlast shop'))")
            for name, statement in tables_of(service):
                # An existing table may belong to another user, and this user may lack the CREATE privilege.
                if not await connection.fetchval("SELECT to_regclass($1) IS NOT NULL", name):
                    await connection.execute(statement)
            if rows:
                await connection.executemany(_insert(table, rows[0]), rows)
    finally:
        await connection.close()


async def _read(dsn: str, queries: Mapping[str, str]) -> tuple[list[str], dict[str, list[tuple[Any, ...]]]]:
    connection = await asyncpg.connect(dsn)
    try:
        async with connection.transaction(isolation="repeatable_read", readonly=True):
            listed = await connection.fetch(
                "SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, $1)", PREFIX
            )
            rows = {}
            for table, query in {**queries, **RESERVED}.items():
                there = table not in NEWER or await connection.fetchval("SELECT to_regclass($1) IS NOT NULL", table)
                rows[table] = [tuple(row) for row in await connection.fetch(query)] if there else []
            reserved = gids_of(rows)
        found = [branch_of(row["gid"]) for row in listed]
        return [*(key.gid for key in found if key is not None), *reserved], rows
    finally:
        await connection.close()


POSTGRES = ServerKind(manager=_Manager, fill=_fill, read=_read)
