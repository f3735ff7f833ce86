"""Realistic participant and branch names work on every kind of database, even when all processes are killed."""

import asyncio
import json
import sqlite3
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import asyncmy
import asyncpg
import pytest

from outlast.cluster.cli import main
from outlast.cluster.lab.proxy import is_decision
from outlast.cluster.lab.servers.mariadb import MariaDbServer
from outlast.cluster.lab.servers.postgres import PostgresServer
from outlast.coordinator.client import Client
from outlast.coordinator.reading.names import MAX_NAME
from tests import ROOT
from tests.support.mariadb import connect
from tests.support.transfers import TABLES
from tests.support.world import PATIENCE_S, World

pytest_plugins = ["tests.support.mariadb_fixtures", "tests.support.postgres"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

FILE, POSTGRES, MARIADB = "orderService", "order_service", "billing.eu"
LONGEST = "b" + "Y" * (MAX_NAME - 2) + "9"
"""As long as the part of an XA name that MariaDB has for it."""
ACCOUNTS = "INSERT INTO account VALUES (1, 1000), (2, 1000)"


class Named(World):
    """Three participants, whose names older software does not know. options: of each, by name."""

    def __init__(self, folder: Path, options: Mapping[str, tuple[object, ...]]) -> None:
        super().__init__(folder, seed=1, timeout_s=60.0)
        self.programs = {name: ("outlast.participants", *words) for name, words in options.items()}

    async def doubts(self, name: str) -> dict[str, str]:
        """The branches that `name` holds prepared, by gid."""
        answer = await self.get(f"{self.services[name].url}/branches")
        return {row["gid"]: row["branch"] for row in answer.body["branches"]}


def move(participant: str, cents: int, **branch: str) -> dict[str, Any]:
    return {"participant": participant, **branch, "payload": {"op": "move", "account": 1, "cents": cents}}


async def test_branches_with_any_name_are_committed_after_all_processes_were_killed(
    tmp_path: Path,
    postgres: PostgresServer,
    dsn: str,
    mariadb: MariaDbServer,
    mariadb_database: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    file, schema = tmp_path / "books.db", tmp_path / "books.sql"
    schema.write_text(
        "".join(f"{statement};\n" for statement in (*TABLES, ACCOUNTS.replace("INSERT", "INSERT OR IGNORE")))
    )
    there, here = await asyncpg.connect(dsn), await connect(mariadb, mariadb_database)
    for statement in (*TABLES, ACCOUNTS):
        await there.execute(statement)
        await here.run(statement)
    await there.close()
    await here.close()

    operations = "tests.support.transfers:on_"
    options = {
        FILE: ("sqlite", file, "--schema", schema, "--operations", f"{operations}sqlite"),
        POSTGRES: ("postgres", "--dsn", dsn, "--operations", f"{operations}postgres"),
        MARIADB: ("mariadb", "--dsn", mariadb.dsn(mariadb_database), "--operations", f"{operations}mariadb"),
    }
    async with Named(tmp_path, options) as world:
        world.expected_lines += ["a batch of requests has an unknown outcome", r"cannot be listed"]
        holds = [proxy.hold(is_decision) for proxy in world.proxies.values()]
        branches = [move(FILE, -3), move(POSTGRES, 1, branch="teaPot.v2"), move(MARIADB, 2, branch=LONGEST)]
        told = await world.ask("three", branches)
        assert told.decision == "commit"
        assert told.gid is not None
        own = await own_work(world, dsn, mariadb, mariadb_database)
        assert await world.doubts(FILE) == {told.gid: FILE}
        assert await world.doubts(POSTGRES) == {told.gid: "teaPot.v2", own: POSTGRES}
        assert await world.doubts(MARIADB) == {told.gid: LONGEST, own: "own_Work"}

        leader = await world.cluster.kill_leader()
        await asyncio.gather(*map(world.kill, options), postgres.kill(), mariadb.kill())
        for hold in holds:
            hold.drop()
        await asyncio.gather(postgres.start(), mariadb.start())
        await asyncio.gather(*map(world.start, options), world.cluster.start_node(leader))
        await world.verify()
        third = await from_the_command_line(world, capsys)

    assert await moved(file, dsn, mariadb, mariadb_database) == {
        FILE: {told.gid: -3, third: 7},
        POSTGRES: {told.gid: 1, own: 5},
        MARIADB: {told.gid: 2, own: -5, third: -7},
    }


async def own_work(world: World, dsn: str, mariadb: MariaDbServer, database: str) -> str:
    """An application-managed transaction, in two of the databases; its gid."""
    take, give = ("UPDATE account SET cents = cents + {} WHERE id = 2", "INSERT INTO moved VALUES ('{}', 2, {})")
    socket = str(mariadb.socket)
    async with (
        asyncpg.create_pool(dsn, min_size=0, max_size=1) as pool,
        asyncmy.create_pool(minsize=0, maxsize=1, unix_socket=socket, user="root", database=database) as other,
        Client(world.cluster.urls, patience_s=PATIENCE_S) as client,
        client.transaction(timeout_s=60.0) as tx,
    ):
        async with tx.enlist(POSTGRES, pool) as connection:
            await connection.execute(f"{take.format(5)}; {give.format(tx.gid, 5)}")
        async with tx.enlist(MARIADB, other, branch="own_Work") as connection, connection.cursor() as cursor:
            await cursor.execute(take.format(-5))
            await cursor.execute(give.format(tx.gid, -5))
    assert tx.result.committed
    return tx.gid


async def from_the_command_line(world: World, capsys: pytest.CaptureFixture[str]) -> str:
    """A transaction, whose gid it returns, and what the command says of names."""

    async def outlast(*words: object) -> tuple[int, str]:
        capsys.readouterr()
        status = await asyncio.to_thread(main, [*map(str, words), "--data", str(world.cluster.data)])
        return status, "".join(capsys.readouterr())

    branches = [f"{name}={json.dumps(move(name, cents)['payload'])}" for name, cents in ((FILE, 7), (MARIADB, -7))]
    words = [word for branch in branches for word in ("--branch", branch)]
    status, txn = await outlast("tx", "submit", *words, "--wait", "ended", "--json")
    assert status == 0, txn
    status, said = await outlast("tx", "submit", "--branch", "OrderService=null")
    assert (status, "cannot be 'OrderService': it begins with a capital letter" in said) == (1, True), said
    status, said = await outlast("doctor", "--json")
    assert (status, all(f"participant {name}" in said for name in (FILE, POSTGRES, MARIADB))) == (0, True), said
    return str(json.loads(txn)["gid"])


async def moved(file: Path, dsn: str, mariadb: MariaDbServer, database: str) -> dict[str, dict[str, int]]:
    """What each of the databases says, by gid."""
    find = "SELECT gid, cents FROM moved"
    there, here = await asyncpg.connect(dsn), await connect(mariadb, database)
    with closing(sqlite3.connect(file)) as books:
        found = {FILE: books.execute(find).fetchall(), POSTGRES: await there.fetch(find), MARIADB: await here.run(find)}
    await there.close()
    await here.close()
    return {name: {str(gid): int(cents) for gid, cents in rows} for name, rows in found.items()}
