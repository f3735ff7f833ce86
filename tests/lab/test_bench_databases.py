"""`make bench-databases` measures every workload and its baseline, and notices a lost update."""

import json
import subprocess
import sys

import asyncpg
import pytest

from outlast.cluster.lab.servers.postgres import PostgresServer
from outlast.cluster.lab.servers.server import server_folder
from tests import ROOT
from tests.bench import accounts
from tests.bench.databases import check_totals

pytestmark = pytest.mark.tools


@pytest.mark.long
@pytest.mark.timeout(400)
def test_every_workload_on_postgresql_is_measured_beside_its_baseline(tmp_path):
    report = tmp_path / "databases.json"
    options = ("--pairs=postgres", "--clients=2", "--seconds=0.2", "--rounds=1", f"--json={report}")
    subprocess.run([sys.executable, "-m", "tests.bench.databases", *options], cwd=ROOT, timeout=390, check=True)
    rows = json.loads(report.read_text())
    assert {row["what"]: list(row["turns"]) for row in rows} == {
        "postgres operations": ["Outlast", "plain commits"],
        "postgres sagas": ["Outlast", "plain commits"],
        "postgres asyncpg": ["Outlast", "plain commits"],
        "postgres sqlalchemy": ["Outlast", "plain commits"],
        "postgres django": ["Outlast", "plain commits"],
        "postgres events": ["Outlast", "poller"],
        "postgres backlog": ["Outlast", "poller", "without batches"],
    }
    for row in rows:
        for (turn,) in row["turns"].values():
            assert turn["p50_ms"] > 0, row


async def add_a_cent(dsn):
    connection = await asyncpg.connect(dsn)
    await connection.execute(accounts.ON_POSTGRES, 1, 0)
    await connection.close()


async def test_the_totals_reveal_a_lost_update():
    server = PostgresServer(server_folder("outlast-bench-"))
    try:
        await server.start()
        dsns = [await server.create_database(name) for name in ("first", "second")]
        for dsn in dsns:
            await accounts.fill(dsn)
        await add_a_cent(dsns[0])
        with pytest.raises(SystemExit, match=r"hold \[1, 0\] cents"):
            await check_totals(dsns, commits=1, within_s=0)
        await add_a_cent(dsns[1])
        await check_totals(dsns, commits=1, within_s=0)
        with pytest.raises(SystemExit, match="after 2 commits"):
            await check_totals(dsns, commits=2, within_s=0)
    finally:
        await server.stop()
        server.remove()
