"""Transactions over PostgreSQL, MySQL and SQLite survive kill -9 of the leader and of the MySQL server."""

import asyncio
import contextlib
import itertools
import sqlite3

import asyncpg
import pytest

from tests import ROOT
from tests.support.mariadb import connect
from tests.support.transfers import TABLES
from tests.support.waiting import eventually
from tests.support.world import PATIENCE_S, World

pytest_plugins = ["tests.support.mariadb_fixtures", "tests.support.postgres"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

ACCOUNTS = 400
CENTS = 1_000_000
SHARES = {"postgres": 1, "mysql": -2, "sqlite": 1}
"""Each transaction takes money from MySQL, and gives half of it to each of the others."""

SCHEMA = (*TABLES, "INSERT INTO account VALUES " + ", ".join(f"({i}, {CENTS})" for i in range(ACCOUNTS)))


class ThreeDatabases(World):
    def __init__(self, folder, postgres_dsn, mysql_dsn, file):
        super().__init__(folder, seed=50, timeout_s=20.0)
        self.patience_s = 3 * PATIENCE_S
        self.numbers = itertools.count(1)
        self.expected_lines += [
            "a batch of requests has an unknown outcome",
            r"cannot be listed",
        ]  # while a database is down
        for kind, where, operations in (
            ("postgres", ("--dsn", postgres_dsn), "on_postgres"),
            ("mysql", ("--dsn", mysql_dsn), "on_mariadb"),
            ("sqlite", (str(file),), "on_sqlite"),
        ):
            served = "--operations", f"tests.support.transfers:{operations}"
            self.programs[kind] = ("outlast.participants", kind, *where, *served)

    def next_request(self, rng):
        number, cents = next(self.numbers), rng.randint(1, 500)
        return f"transfer-{number}", [
            {"participant": name, "payload": {"op": "move", "account": number % ACCOUNTS, "cents": share * cents}}
            for name, share in SHARES.items()
        ]

    def committed(self):
        return {told.gid for told in self.requests if told.decision == "commit"}

    async def goes_on(self):
        enough = len(self.committed()) + 10
        await eventually(lambda: len(self.committed()) >= enough, "transactions commit", within_s=3 * PATIENCE_S)


async def on_all(dsn, mysql, database, file, statement):
    """Runs a statement on each database, and returns the rows by participant."""
    there, here = await asyncpg.connect(dsn), await connect(mysql, database)
    try:
        with contextlib.closing(sqlite3.connect(file, isolation_level=None)) as local:
            return {
                "postgres": [tuple(row) for row in await there.fetch(statement)],
                "mysql": await here.run(statement),
                "sqlite": local.execute(statement).fetchall(),
            }
    finally:
        await there.close()
        await here.close()


async def test_the_sums_are_intact_after_the_leader_and_mysql_are_killed(
    tmp_path, postgres, dsn, mysql, mysql_database, monkeypatch
):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    file = tmp_path / "accounts.db"
    for statement in SCHEMA:
        await on_all(dsn, mysql, mysql_database, file, statement)
    async with ThreeDatabases(tmp_path, dsn, mysql.dsn(mysql_database), file) as world:

        async def kill_both():
            await mysql.kill()
            node = await world.cluster.kill_leader()
            await asyncio.gather(mysql.start(), world.cluster.start_node(node))

        async with world.load(clients=4):
            await world.goes_on()
            # At a random moment, and then while MySQL is sure to hold branches that are still undecided.
            await kill_both()
            await world.goes_on()
            postgres.pause()
            try:
                seen = set()

                async def is_in_doubt():
                    nonlocal seen
                    before, seen = seen, set((await mysql.single("XA RECOVER")).splitlines())
                    return before & seen

                await eventually(is_in_doubt, "a branch waits for PostgreSQL's vote", within_s=PATIENCE_S, pause_s=0.3)
                await kill_both()
            finally:
                postgres.resume()
            await world.goes_on()
        await world.verify()
        committed = world.committed()
    moved = await on_all(dsn, mysql, mysql_database, file, "SELECT gid, cents FROM moved")
    sums = await on_all(dsn, mysql, mysql_database, file, "SELECT sum(cents) FROM account")
    halves = dict(moved["postgres"])
    assert halves.keys() == committed
    for name, share in SHARES.items():
        assert dict(moved[name]) == {gid: share * cents for gid, cents in halves.items()}, name
        assert sums[name] == [(ACCOUNTS * CENTS + share * sum(halves.values()),)], name
    assert await mysql.single("XA RECOVER") == ""
