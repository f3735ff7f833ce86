"""The Node.js example passes the check, and keeps its data correct in a real cluster whose leader is killed."""

import asyncio
import json
import os
import shutil
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager
from decimal import Decimal

import asyncpg
import pytest

from outlast.cluster.cli import main
from outlast.cluster.conformance.rules import Rule
from outlast.cluster.conformance.run import check
from outlast.cluster.conformance.target import Target
from outlast.cluster.http_client import Caller
from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.ports import HOST, free_ports
from tests import ROOT
from tests.support.programs import required
from tests.support.system_cas import restored
from tests.support.waiting import eventually

from .serving import QUICK

pytest_plugins = ["tests.support.postgres"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

EXAMPLE = ROOT / "docs/examples/nodejs"


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    """A copy of the example, with its dependencies."""
    required("node", package="nodejs")
    command = [required("npm", package="npm"), "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund"]
    copy = shutil.copytree(EXAMPLE, tmp_path_factory.mktemp("nodejs") / "example")
    done = subprocess.run(command, cwd=copy, env=restored(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return copy


@pytest.fixture
async def database(dsn):
    connection = await asyncpg.connect(dsn)
    yield connection
    await connection.close()


@asynccontextmanager
async def running(example, *arguments, **variables):
    process = await asyncio.create_subprocess_exec(
        "node", *arguments, cwd=example, env=os.environ | variables, stdout=asyncio.subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@asynccontextmanager
async def participant(example, dsn, **variables):
    """Yields the participant's URL, and a function that kills and restarts it."""
    (port,) = free_ports(1)
    url, started = f"http://{HOST}:{port}", AsyncExitStack()

    async def restart():
        await started.aclose()
        process = await started.enter_async_context(
            running(example, "participant.mjs", DATABASE_URL=dsn, PORT=str(port), **variables)
        )
        assert await process.stdout.readline() == f"listening on {url}\n".encode()

    async with started:
        await restart()
        yield url, restart


def take(sku, quantity):
    return {"op": "take", "sku": sku, "quantity": quantity}


def test_the_lock_file_names_no_registry():
    assert "://" not in (EXAMPLE / "package-lock.json").read_text()


async def test_the_example_passes_every_rule(example, dsn, database):
    async def look():
        return Decimal(await database.fetchval("SELECT sum(available) FROM stock"))

    (node_port,) = free_ports(1)
    variables = {"NODES": f"http://{HOST}:{node_port}", "NODE_TOKEN": "for-nodes", "PARTICIPANT_TOKEN": "for-stock"}
    async with participant(example, dsn, **variables) as (url, restart):
        target = Target(
            url=url,
            payload=json.dumps(take("tea", 1)),
            refused=json.dumps(take("tea", 5000)),
            look=look,
            restart=restart,
            token="for-stock",
            node_token="for-nodes",
            node_port=node_port,
            **QUICK,
        )
        report = await check(target)
    assert (report.findings, report.unchecked, report.error) == ([], {}, None), "\n".join(report.lines())
    assert report.passed == set(Rule)
    assert await database.fetch("SELECT FROM pg_prepared_xacts WHERE database = current_database()") == []


TAKE = "db.query('UPDATE stock SET available = available - 10')"


async def run_work(example, dsn, work):
    """The statuses of a step and of a prepare, with `work` as the body of the example's function."""
    logic = example / "stock.mjs"
    original = logic.read_text()
    logic.write_text(original.replace("function work(", f"function work(db) {{ {work} }}\nasync function unused("))
    statuses = []
    try:
        async with participant(example, dsn) as (url, _), Caller() as caller:
            for call in ("do", "prepare", "abort"):
                body = {"gid": "shop-1-1", "branch": "step" if call == "do" else "branch", "epoch": 1, "payload": None}
                statuses.append((await caller.once("POST", f"{url}/{call}", body=body, within_s=60)).status)
    finally:
        logic.write_text(original)
    assert statuses.pop() == 200, "the participant is still running, and leaves nothing prepared"
    return statuses


@pytest.mark.parametrize(
    "work",
    [
        f"await db.query('BEGIN'); await {TAKE}; await db.query('COMMIT');",
        f"await {TAKE}; await db.query('-- save\\nCOMMIT');",
        f"await {TAKE}; await db.query({{ text: '/* app */ COMMIT' }});",
        f"await {TAKE}; await db.query('ROLLBACK').catch(() => {{}});",
        f"{TAKE};",
        f"[1, 2].forEach(async () => {{ await {TAKE}; await {TAKE}; }});",
        "await new Promise((done) => db.query('SELECT 1', [], done));",
        f"await {TAKE}; await new Promise((done) => db.query('SELECT 1', [], done)).catch(() => {{}});",
    ],
    ids=[
        "own transaction",
        "line comment",
        "block comment",
        "caught rollback",
        "no await",
        "forEach",
        "callback",
        "caught callback",
    ],
)
async def test_work_that_leaves_its_transaction_fails(example, dsn, database, work):
    assert await run_work(example, dsn, work) == [503, 503]
    assert await database.fetchval("SELECT min(available) FROM stock") == 1000


async def test_sql_that_only_resembles_transaction_control_is_accepted(example, dsn, database):
    statements = [
        "DO $$ BEGIN IF true THEN UPDATE stock SET available = available - 10; END IF; END $$",
        "DO $body$ BEGIN NULL; END $body$",
        r"SELECT 'paid; start shipping', E'it\'s; end' AS " + '"; commit"',
        "-- lock the row; commit releases it\nSELECT 1",
        "SAVEPOINT a; ROLLBACK TO a; ROLLBACK WORK TO SAVEPOINT a",
    ]
    assert await run_work(example, dsn, f"for (const sql of {json.dumps(statements)}) await db.query(sql);") == [
        200,
        200,
    ]
    assert await database.fetchval("SELECT min(available) FROM stock") == 990


async def test_a_compensation_that_changes_nothing_is_retried(example, dsn, database):
    body = {"gid": "shop-1-1", "branch": "tea", "epoch": 1, "kind": "step", "payload": take("tea", 1)}
    async with participant(example, dsn) as (url, _), Caller() as caller:
        assert (await caller.once("POST", f"{url}/do", body=body, within_s=60)).body["state"] == "done"
        await database.execute("DELETE FROM stock WHERE sku = 'tea'")
        assert (await caller.once("POST", f"{url}/undo", body=body, within_s=60)).status == 503


async def test_sagas_and_a_two_phase_commit_finish_after_the_leader_is_killed(example, dsn, database, tmp_path):
    async def stock():
        return dict(map(tuple, await database.fetch("SELECT sku, available FROM stock")))

    async def is_halfway():
        prepared = await database.fetch("SELECT FROM pg_prepared_xacts WHERE database = current_database()")
        return prepared and (await stock())["tea"] == 1000 - 2 - 30

    async def has_ended():
        return (await caller.anywhere("GET", f"/v1/transactions/{gid}", within_s=60)).body["state"] == "committed"

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(LocalCluster(tmp_path / "cluster"))
        nodes = ",".join(cluster.urls)
        url, _ = await stack.enter_async_context(participant(example, dsn, NODES=nodes))
        caller = await stack.enter_async_context(cluster.caller())
        assert (await caller.anywhere("PUT", "/v1/participants/stock", body={"url": url}, within_s=60)).status < 300
        await database.execute("INSERT INTO stock VALUES ('sugar', 1000)")

        def order(*arguments):
            return stack.enter_async_context(running(example, "client.mjs", *arguments, NODES=nodes))

        async with database.transaction():  # every transaction waits for the cups until the leader is dead
            await database.execute("UPDATE stock SET available = 500 WHERE sku = 'cups'")  # too few for order-2
            orders = [await order("order-1", "2", "4"), await order("order-2", "30", "800")]
            branches = [{"participant": "stock", "branch": sku, "payload": take(sku, 100)} for sku in ("sugar", "cups")]
            body, key = {"branches": branches, "timeout_s": 300, "wait": "none"}, {"Idempotency-Key": "bulk"}
            gid = (await caller.anywhere("POST", "/v1/transactions", body=body, headers=key, within_s=60)).body["gid"]
            await eventually(is_halfway, "the first steps are done", within_s=60, pause_s=0.05)
            await cluster.kill_leader()

        committed, aborted = [(await each.communicate())[0].decode() for each in orders]
        assert committed.endswith(" committed\n")
        assert " aborted: " in aborted
        assert "out_of_stock" in aborted
        await eventually(has_ended, "the two-phase commit ends", within_s=60, pause_s=0.05)
        assert (await (await order("order-1", "2", "4")).communicate())[0].decode() == committed
        assert await stock() == {"tea": 998, "cups": 396, "sugar": 900}


@pytest.mark.slow
async def test_a_restore_settles_what_happened_after_the_backup(example, dsn, database, tmp_path, capsys):
    async def stock():
        return dict(map(tuple, await database.fetch("SELECT sku, available FROM stock")))

    async def has(**wanted):
        return wanted.items() <= (await stock()).items()

    async def submit(*steps):
        body = {"protocol": "saga", "branches": steps, "timeout_s": 7200, "wait": "none"}
        return (await caller.anywhere("POST", "/v1/transactions", body=body, within_s=60)).body["gid"]

    def step(sku, quantity):
        return {"participant": "stock", "branch": sku, "payload": take(sku, quantity)}

    async def outlast(*words):
        return await asyncio.to_thread(main, [*map(str, words)])

    file, delay = tmp_path / "backup.outlast", {"kind": "wait", "for_s": 3600}
    async with participant(example, dsn) as (url, _):
        async with LocalCluster(tmp_path / "old", nodes=1) as old, old.caller() as caller:
            await caller.anywhere("PUT", "/v1/participants/stock", body={"url": url}, within_s=60)
            cancelled = await submit(step("tea", 1), delay, step("cups", 1))
            await eventually(lambda: has(tea=999), "the first step is done", within_s=60, pause_s=0.05)
            assert await outlast("backup", file, "--data", old.data) == 0
            assert await outlast("tx", "abort", cancelled, "--data", old.data) == 0
            half_done = await submit(step("tea", 20), delay, step("cups", 20))
            finished = await submit(step("cups", 300))
            await eventually(lambda: has(tea=980, cups=700), "the steps are done", within_s=60, pause_s=0.05)
            # Nobody has decided this branch, and it locks the row that the compensation needs.
            in_doubt = f"{finished}0"
            prepare = {"gid": in_doubt, "branch": "tea", "epoch": 100, "payload": take("tea", 7)}
            assert (await caller.once("POST", f"{url}/prepare", body=prepare, within_s=60)).body["vote"] == "prepared"

        (tmp_path / "new/n1").mkdir(parents=True)
        settings = (old.data / "n1/node.toml").read_text()
        (tmp_path / "new/n1/node.toml").write_text(f"generation = 2\n{settings}")
        async with LocalCluster(tmp_path / "new", nodes=1) as new, new.caller() as caller:
            assert await outlast("restore", file, "--data", new.data) == 0
            assert "cannot list its sagas" not in capsys.readouterr().err
            for gid, decision in {
                cancelled: "abort",
                half_done: "abort",
                in_doubt: "abort",
                finished: "commit",
            }.items():
                path = f"/v1/transactions/{gid}?wait=ended&timeout_s=50"
                response = await caller.anywhere("GET", path, within_s=60, try_s=60)
                assert (response.status, response.body["decision"]) == (200, decision), response.body
    assert await stock() == {"tea": 1000, "cups": 700}
