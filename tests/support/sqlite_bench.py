"""Runs the database servers' contract tests on SQLite, with the same operations and message helpers."""

import inspect
import re
from collections.abc import Callable, Sequence
from functools import wraps
from pathlib import Path
from typing import Any

import apsw
import pytest

from outlast.participants.manager import InDoubt
from outlast.participants.operations import Operations, Refuse
from outlast.participants.sqlite import SqliteBranch, SqliteManager
from tests.support import reservation_contract, step_contract
from tests.support.prepared_contract import Bench

TABLES = ("CREATE TABLE account(name text PRIMARY KEY NOT NULL, balance int NOT NULL)", *reservation_contract.TABLES)
FIRST_SCHEMA = f"{';'.join(TABLES)}; INSERT INTO account VALUES ('ann', 100), ('bob', 100), ('cy', 100)"


class SqliteBooks:
    """What `tests.support.books` has for the other databases. Nothing here waits."""

    def __init__(self, branch: SqliteBranch) -> None:
        self._branch = branch

    async def one(self, sql: str, *arguments: Any) -> Sequence[Any] | None:
        return self._branch.one(_plain(sql), arguments)

    async def change(self, sql: str, *arguments: Any) -> None:
        self._branch.execute(_plain(sql), arguments)


def _plain(sql: str) -> str:
    return re.sub(r"\$(\d+)", r"?\1", sql).removesuffix(" FOR UPDATE")


class AtOnce:
    """Registers coroutines as functions, which run them to their end."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations

    def __getattr__(self, kind: str) -> Callable[..., Any]:
        register = getattr(self._operations, kind)
        return lambda name, **how: lambda function: register(name, **how)(_at_once(function))


def _at_once(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def run(*arguments: Any, **named: Any) -> Any:
        found = function(*arguments, **named)
        while inspect.iscoroutine(found):
            try:
                found.send(None)
            except StopIteration as end:
                return end.value
        return found

    return run


operations = Operations()


@operations.operation("pay")
def pay(branch: SqliteBranch, account: str, amount: int) -> dict:
    row = branch.one(
        "UPDATE account SET balance = balance - ?2 WHERE name = ?1 AND balance >= ?2 RETURNING balance",
        (account, amount),
    )
    if row is None:
        raise Refuse("poor")
    return {"left": row[0]}


@operations.operation("look")
def look(branch: SqliteBranch, account: str) -> dict:
    return {"balance": branch.one("SELECT balance FROM account WHERE name = ?", (account,))[0]}


@operations.operation("sql")
def sql(branch: SqliteBranch, statements: list) -> None:
    for statement in statements:
        branch.execute(statement)


step_contract.register(AtOnce(operations), SqliteBooks)
reservation_contract.register(AtOnce(operations), SqliteBooks)


class SqliteBench(Bench):
    missed = "operation_failed"
    missed_step = None

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.path = folder / "shop.db"

    def new_manager(self, others: Operations | None = None) -> SqliteManager:
        return SqliteManager(self.path, others or operations, first_schema=FIRST_SCHEMA)

    async def start(self, others: Operations | None = None) -> Sequence[InDoubt]:
        found = await super().start(others)
        self.other = apsw.Connection(str(self.path))
        return found

    async def stop(self) -> None:
        self.other.close()
        await super().stop()

    async def sql(self, statement: str) -> list[Any]:
        return self.other.execute(statement).fetchall()

    async def balance(self, account: str) -> int:
        return self.other.execute("SELECT balance FROM account WHERE name = ?", (account,)).get


@pytest.fixture
async def bench(tmp_path):
    bench = SqliteBench(tmp_path)
    await bench.start()
    yield bench
    await bench.stop()
