"""A participant on a real PostgreSQL server, with accounts and operations for tests."""

import asyncio
import contextlib
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import quote

import asyncpg
import pytest
from sqlalchemy import text

from outlast.participants.operations import Operations, Refuse
from outlast.participants.postgres import PostgresBranch, PostgresManager, PreparedSettings, SyncPostgresBranch
from outlast.participants.postgres.names import marker_statement, transaction_name
from tests.support import reservation_contract, step_contract
from tests.support.books import PostgresBooks
from tests.support.breaking import Breaking
from tests.support.prepared_contract import Bench
from tests.support.world import eventually

operations = Operations()


@operations.operation("pay")
async def pay(branch: PostgresBranch, account: str, amount: int) -> dict:
    left = await branch.fetchval(
        "UPDATE account SET balance = balance - $2 WHERE name = $1 AND balance >= $2 RETURNING balance", account, amount
    )
    if left is None:
        raise Refuse("poor")
    return {"left": left}


@operations.operation("look")
async def look(branch: PostgresBranch, account: str) -> dict:
    return {"balance": await branch.fetchval("SELECT balance FROM account WHERE name = $1", account)}


@operations.operation("values")
async def values(branch: PostgresBranch, amount: Decimal) -> object:
    return await branch.fetchrow(
        "SELECT $1::numeric AS amount, '00000000-0000-0000-0000-000000000000'::uuid AS id, 'Grüße' AS text,"
        " '\\x00ff'::bytea AS bytes, date '2026-02-28' AS day, time '12:30' AS time, interval '26:00:01' AS took,"
        " inet '::1' AS host, timestamptz '2026-02-28 12:30+00' AS at, ARRAY[1.50, 2] AS list, NULL AS nothing",
        amount,
    )


@operations.operation("sql")
async def sql(branch: PostgresBranch, statements: list) -> None:
    """Tests may send SQL; nobody else should offer this."""
    for statement in statements:
        await branch.execute(statement)


@operations.operation("session_sql")
async def session_sql(branch: PostgresBranch, statements: list) -> None:
    async with branch.session() as session:
        for statement in statements:
            await session.execute(text(statement))


@operations.operation("sync_session_sql")
def sync_session_sql(branch: SyncPostgresBranch, statements: list) -> None:
    with branch.session() as session:
        for statement in statements:
            if statement == "raise":
                raise ValueError("the operation has failed")
            session.execute(text(statement))


step_contract.register(operations, PostgresBooks)
reservation_contract.register(operations, PostgresBooks)


class PostgresBench(Bench):
    late_enlisting_fails = asyncpg.UniqueViolationError
    values = {
        "id": "00000000-0000-0000-0000-000000000000",
        "text": "Grüße",
        "bytes": "AP8=",
        "day": "2026-02-28",
        "time": "12:30:00",
        "took": "26:00:01",
        "host": "::1",
        "at": "2026-02-28T12:30:00+00:00",
        "list": ["1.50", "2"],
        "nothing": None,
    }

    def __init__(self, dsn, *, through=None, accept_unsafe=False, **settings):
        super().__init__()
        self.dsn, self.through, self.accept_unsafe = dsn, through or dsn, accept_unsafe
        self.settings = PreparedSettings(**settings)

    def new_manager(self, others=None):
        return PostgresManager(
            self.through, others or operations, settings=self.settings, accept_unsafe=self.accept_unsafe
        )

    async def held(self):
        """What is prepared in this database, whoever did it."""
        rows = await self.sql("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
        return {row["gid"] for row in rows}

    async def _until(self, query, *arguments):
        async def holds():
            return await self.other.fetchval(query, *arguments)

        await eventually(holds, query)

    async def until_waiting_for_locks(self, count):
        await self._until(
            "SELECT count(*) >= $1 FROM pg_stat_activity"
            " WHERE datname = current_database() AND wait_event_type = 'Lock'",
            count,
        )

    async def until_active(self, text):
        await self._until(
            "SELECT count(*) > 0 FROM pg_stat_activity WHERE datname = current_database() AND state = 'active'"
            " AND pid <> pg_backend_pid() AND query LIKE '%' || $1 || '%'",
            text,
        )

    async def sql(self, statement, *arguments):
        return await self.other.fetch(statement, *arguments)

    async def balance(self, account):
        return await self.other.fetchval("SELECT balance FROM account WHERE name = $1", account)

    async def rows(self):
        rows = await self.sql("SELECT cluster, number, branch, state FROM outlast_branches ORDER BY number")
        return {
            (f"{row['cluster']}-{row['number'] >> 40}-{row['number'] & (1 << 40) - 1}", row["branch"]): row["state"]
            for row in rows
        }

    @contextlib.asynccontextmanager
    async def stranger_pays(self, account):
        connection = await asyncpg.connect(self.dsn)
        try:
            await connection.execute("BEGIN")
            await connection.execute("UPDATE account SET balance = 0 WHERE name = $1", account)
            pid, user = await connection.fetchrow("SELECT pg_backend_pid(), current_user")
            yield rf"Outlast's \(pid {pid}, user {user}\), whose transaction began [0-9.]+ s ago"
        finally:
            await connection.close()

    @contextlib.asynccontextmanager
    async def stranger_prepares(self):
        await self.other.execute(
            "BEGIN; UPDATE account SET balance = 7 WHERE name = 'cy'; PREPARE TRANSACTION 'theirs'"
        )
        yield
        await self.other.execute("ROLLBACK PREPARED 'theirs'")

    async def roll_back_manually(self, gid, branch):
        await self.other.execute(f"ROLLBACK PREPARED '{transaction_name(gid, branch)}'")

    async def enlist(self, gid, branch, account, amount, *, marker=True):
        connection = await asyncpg.connect(self.dsn)
        try:
            await connection.execute("BEGIN")
            await connection.execute("UPDATE account SET balance = balance - $2 WHERE name = $1", account, amount)
            if marker:
                await connection.execute(marker_statement(gid, branch))
            assert await connection.execute(f"PREPARE TRANSACTION '{transaction_name(gid, branch)}'") != "ROLLBACK"
        finally:
            await connection.close()


@contextlib.asynccontextmanager
async def bench_on(dsn, **settings):
    """A bench whose tables are there, and that leaves nothing prepared."""
    bench = PostgresBench(dsn, **settings)
    bench.other = await asyncpg.connect(dsn)
    await bench.other.execute(
        "CREATE TABLE IF NOT EXISTS account(name text PRIMARY KEY, balance int NOT NULL);"
        "CREATE TABLE IF NOT EXISTS entry(id int PRIMARY KEY,"
        " account text NOT NULL CONSTRAINT entry_account REFERENCES account DEFERRABLE INITIALLY DEFERRED);"
        "INSERT INTO account VALUES ('ann', 100), ('bob', 100), ('cy', 100) ON CONFLICT DO NOTHING"
    )
    await bench.start()
    try:
        yield bench
    finally:
        await bench.stop()
        for name in await bench.held():
            await bench.other.execute(f"ROLLBACK PREPARED '{name}'")
        await bench.other.close()


@pytest.fixture
async def bench(dsn):
    # Who waits behind somebody who waits has two waits in one statement.
    async with bench_on(dsn, lock_within_s=1.0) as bench:
        yield bench


@contextlib.asynccontextmanager
async def breaking_before(dsn):
    """A socket before the server's own that can break connections, and the DSN of whoever is to go through it."""
    folder = dsn.partition("host=")[2].partition("&")[0]
    async with Breaking(Path(folder) / ".s.PGSQL.5432") as breaking:
        yield breaking, dsn.replace(folder, quote(str(breaking.path.parent), safe="/"))


@operations.operation("add")
async def add(branch: PostgresBranch, name: str, balance: Any) -> None:
    await branch.execute("INSERT INTO account VALUES ($1, $2)", name, balance)


@operations.operation("swallow")
async def swallow(branch: PostgresBranch) -> None:
    await branch.execute("UPDATE account SET balance = 0 WHERE name = 'ann'")
    with contextlib.suppress(asyncpg.PostgresError):
        await branch.execute("SELECT 1 / 0")


@operations.operation("give up")
async def give_up(branch: PostgresBranch) -> None:
    try:
        await branch.execute("INSERT INTO account VALUES ('ann', 1)")
    except asyncpg.UniqueViolationError:
        raise Refuse("taken") from None


@operations.operation("savepoint")
async def savepoint(branch: PostgresBranch) -> int:
    await branch.execute("UPDATE account SET balance = balance - 1 WHERE name = 'ann'")
    with contextlib.suppress(asyncpg.PostgresError):
        async with branch.transaction():
            await branch.execute("UPDATE account SET balance = 0")
            await branch.execute("SELECT 1 / 0")
    async with branch.transaction():
        await branch.executemany("UPDATE account SET balance = balance - $2 WHERE name = $1", [("ann", 1), ("bob", 1)])
    return len(await branch.fetch("SELECT * FROM account"))


@operations.operation("stall")
async def stall(branch: PostgresBranch) -> None:
    await branch.execute("UPDATE account SET balance = 0 WHERE name = 'ann'")
    await asyncio.Event().wait()


@operations.operation("defect")
def defect(branch: PostgresBranch, how: str) -> object:
    if how == "exit":
        raise SystemExit(3)
    if how == "large":
        return "x" * 40_000
    return {}[how]


UPDATE = "UPDATE account SET balance = 0 WHERE name = 'ann'"
SETTINGS = {
    "default_transaction_isolation": "serializable",
    "default_transaction_read_only": "on",
    "statement_timeout": "1000",
    "synchronous_commit": "off",
    "search_path": "nowhere",
    "shop.tenant": "7",
}


@operations.operation("settings")
async def settings(branch: PostgresBranch) -> list:
    return [await branch.fetchval("SELECT current_setting($1, true)", name) for name in SETTINGS] + [
        await branch.fetchval("SHOW transaction_isolation")
    ]


@operations.operation("setting")
async def setting(branch: PostgresBranch) -> None:
    raise Refuse(f"synchronous_commit is {await branch.fetchval('SHOW synchronous_commit')}")
