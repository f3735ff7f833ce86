"""The demo keeps its promise, its verdict can fail, and it leaves nothing behind."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import apsw
import asyncpg
import pytest

from outlast.cluster.cli import main
from outlast.cluster.lab.demo.databases import PARTICIPANTS, Databases
from outlast.cluster.lab.demo.moments import RUNNING, UNDOING
from outlast.cluster.lab.demo.show import Options, replicated, run
from outlast.cluster.lab.demo.verdict import Evidence, judge_demo
from outlast.cluster.lab.demo.view import View
from outlast.cluster.lab.history import Event, History
from outlast.cluster.lab.servers.postgres import PostgresServer
from outlast.cluster.lab.servers.server import server_folder
from outlast.participants.shop.audit import marks
from outlast.participants.shop.places import dsn_of
from tests.support.mariadb import new_server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.tools, pytest.mark.processes]
LONG: Final = bool(os.environ.get("OUTLAST_LONG"))

OUTLAST = [sys.executable, "-P", "-m", "outlast.cluster.cli"]


def execute(database: Path, sql: str) -> None:
    connection = apsw.Connection(str(database))
    connection.execute(sql)
    connection.close()


def failing(evidence: Evidence, shop: Path) -> list[str]:
    return [check.name for check in judge_demo(evidence, shop).checks if not check.ok]


def with_events(evidence: Evidence, *events: Event) -> Evidence:
    return replace(evidence, history=History([*evidence.history.events, *events]))


def answer_with(evidence: Evidence, outcome: str) -> Event:
    return next(event for event in evidence.history.of("answered") if event["outcome"] == outcome)


def told(evidence: Evidence, answer: Event, **change: str) -> Evidence:
    """As if a customer had been told something else."""
    events = [event | change if event is answer else event for event in evidence.history.events]
    return replace(evidence, history=History(events))


async def test_a_short_demo_and_a_verdict_that_can_fail(tmp_path: Path) -> None:
    evidence = await replicated(tmp_path, Options(seconds=4, seed=1), View(), seed=1)
    shop = tmp_path / "shop"
    verdict = judge_demo(evidence, shop)
    assert verdict.ok, list(verdict.failures())
    assert len(evidence.crashes) == 2
    for crash in evidence.crashes:
        assert len(crash.blocked) >= 3
        assert crash.decided
        assert crash.back_after_s is not None
        assert crash.finished_after_s is not None
    assert verdict.report.orders == evidence.count("committed") > 0
    assert evidence.count("aborted") > 0
    assert verdict.report.in_doubt == 0

    # What customers were told is taken at their word.
    placed = answer_with(evidence, "committed")
    refused = answer_with(evidence, "aborted")
    kept, added, gave_up = (
        "every committed order exists exactly once",
        "no other order left anything behind",
        {"outcome": "unknown"},
    )
    assert added in failing(told(evidence, placed, outcome="aborted"), shop)
    assert kept in failing(told(evidence, refused, outcome="committed"), shop)
    assert failing(told(evidence, placed, **gave_up), shop) == ["every customer got an answer"]
    asked = {"at": 9.0, "type": "asked", "op": 0, "client": 0, "key": "order-x", "body": "order"}
    assert failing(with_events(evidence, asked), shop) == ["every customer got an answer"]
    crash = evidence.crashes[0]
    lost = {"at": 9.0, "type": "read", "node": crash.who, "gid": "local-1-999999", "outcome": "committed"}
    undone = replace(crash, blocked=(*crash.blocked, lost["gid"]))
    wrong = failing(with_events(replace(evidence, crashes=(undone,)), lost), shop)
    assert f"the decisions of {crash.who} were carried out" in wrong

    # Each way in which a database could be wrong.
    order = next(event["key"] for event in evidence.history.of("asked") if event["op"] == placed["op"])
    execute(shop / "inventory.db", "UPDATE stock SET available = available + 1 WHERE sku = 'sku-0'")
    assert failing(evidence, shop) == ["money and stock add up"]
    execute(shop / "inventory.db", "UPDATE stock SET available = available - 1 WHERE sku = 'sku-0'")
    assert failing(evidence, shop) == []
    execute(shop / "payments.db", f"DELETE FROM charge WHERE order_id = '{order}'")
    assert {"money and stock add up", kept, added} <= set(failing(evidence, shop))
    execute(shop / "orders.db", f"DELETE FROM purchase WHERE order_id = '{order}'")
    assert "every committed order exists exactly once" in failing(evidence, shop)


@pytest.mark.long
async def test_the_contrast_stays_blocked_until_its_restart(tmp_path: Path) -> None:
    verdict, contrast = await run(
        tmp_path, Databases(tmp_path, "sqlite"), Options(seconds=3, outage_s=1.0, seed=2), View()
    )
    assert verdict.ok, list(verdict.failures())
    assert contrast is not None
    assert contrast.ok, list(contrast.failures())
    (crash,) = contrast.evidence.crashes
    assert crash.finished_after_s is not None
    # Nobody else could finish them: this is no timing, but the order of events.
    assert contrast.evidence.longest_prepared_s >= crash.finished_after_s >= 1.0


async def test_sagas_are_whole_or_gone_after_two_crashes(tmp_path: Path) -> None:
    evidence = await replicated(tmp_path, Options(protocol="saga", seconds=3), View(), seed=4)
    shop = tmp_path / "shop"
    verdict = judge_demo(evidence, shop)
    assert verdict.ok, list(verdict.failures())
    running, undoing = evidence.crashes
    assert (running.moment, undoing.moment) == (RUNNING, UNDOING)
    for crash in evidence.crashes:
        assert len(crash.blocked) >= 3
        assert crash.back_after_s is not None
        assert crash.finished_after_s is not None
    assert evidence.spans.prepared_s == (), "nothing is ever locked"
    assert evidence.spans.in_part_s[-1] > 0

    # Each way in which a saga could be left as no saga may be.
    whole = next(gid for gid in running.blocked if gid in marks(shop)["orders"].values())
    assert evidence.count("aborted") > 0
    execute(shop / "orders.db", f"DELETE FROM letter WHERE gid = '{whole}'")
    assert failing(evidence, shop) == ["no saga is partly done"]
    execute(shop / "orders.db", f"INSERT INTO letter SELECT gid, order_id, account FROM purchase WHERE gid = '{whole}'")
    assert failing(evidence, shop) == []
    back = f"INSERT INTO reservation SELECT 'again', '{undoing.blocked[0]}', sku, 0 FROM stock LIMIT 1"
    execute(shop / "inventory.db", back)
    undone = f"the rollbacks in progress when {undoing.who} died are complete"
    assert undone in failing(evidence, shop)
    execute(shop / "inventory.db", "DELETE FROM reservation WHERE order_id = 'again'")
    execute(shop / "payments.db", f"DELETE FROM charge WHERE gid = '{whole}'")
    ended = f"the work in progress when {running.who} died has ended"
    assert {"money and stock add up", "no other order left anything behind", ended} <= set(failing(evidence, shop))


@pytest.mark.timeout(240)
@pytest.mark.long
async def test_reservations_beside_two_phase_commit(tmp_path: Path) -> None:
    options = Options(protocol="tcc", seconds=2, per_s=15, seed=5)
    verdict, by_2pc = await run(tmp_path, Databases(tmp_path, "sqlite"), options, View())
    assert by_2pc is not None
    for one, protocol in ((verdict, "tcc"), (by_2pc, "2pc")):
        assert one.ok, list(one.failures())
        assert (one.evidence.protocol, one.evidence.nodes, len(one.evidence.crashes)) == (protocol, 3, 2)
        assert one.evidence.count("committed") > 0
        assert one.evidence.spans.prepared_s[-1] > 0
    assert by_2pc.evidence.begun >= verdict.evidence.begun, "the same customers, at least"
    shop = tmp_path / "three" / "shop"
    execute(shop / "inventory.db", "INSERT INTO held_reservation SELECT gid FROM reservation LIMIT 1")
    assert failing(verdict.evidence, shop) == ["no reservation is still held", "money and stock add up"]


@pytest.mark.timeout(240)
@pytest.mark.long
async def test_orders_by_events_are_sent_or_gone_after_all_kills(tmp_path: Path) -> None:
    options = Options(protocol="events", services=("payments", "orders"), seconds=3, per_s=15)
    evidence = await replicated(tmp_path, options, View(), seed=6)
    shop = tmp_path / "shop"
    verdict = judge_demo(evidence, shop)
    assert verdict.ok, list(verdict.failures())
    assert [outage.who for outage in evidence.outages] == ["payments", "orders"]
    for crash in (*evidence.crashes, *evidence.outages):
        assert len(crash.blocked) >= 3
        assert crash.finished_after_s is not None
    assert verdict.report.orders == evidence.count("committed") > 0
    assert len(evidence.placed_s) == evidence.begun
    assert evidence.placed_s[-1] < evidence.waits_s()[-1]
    assert {"stock.refused", "money.refused"} & verdict.to_plain()["refused_because"].keys()

    refused = answer_with(evidence, "aborted")
    assert "no other order left anything behind" in failing(
        told(evidence, answer_with(evidence, "committed"), outcome="aborted"), shop
    )
    assert "every committed order exists exactly once" in failing(told(evidence, refused, outcome="committed"), shop)
    execute(shop / "orders.db", "INSERT INTO held_purchase SELECT gid FROM purchase LIMIT 1")
    assert failing(evidence, shop) == ["no order is still in progress", "money and stock add up"]


def test_the_demo_command_passes_and_leaves_no_files(tmp_path: Path) -> None:
    done = subprocess.run(
        [*OUTLAST, "demo", "--seconds", "4", "--no-contrast", "--json"],
        check=False,
        capture_output=True,
        text=True,
        timeout=90,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    assert done.returncode == 0, done.stderr
    verdict = json.loads(done.stdout)
    assert verdict["ok"]
    assert (verdict["alone"], verdict["two_phase"]) == (None, None)
    assert verdict["replicated"]["in_doubt"] == 0
    assert verdict["replicated"]["client_errors"] == 0
    assert list(tmp_path.iterdir()) == []


def demo_that_says(words: str, folder: Path, *options: str) -> subprocess.Popen[str]:
    """A demo that has come as far as a line with these words; its files are in `folder`."""
    process = subprocess.Popen(
        [*OUTLAST, "demo", *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
        env={**os.environ, "TMPDIR": str(folder)},
    )
    assert process.stdout is not None
    while words not in (line := process.stdout.readline()):
        assert line, process.communicate()[1]
    return process


def test_an_interrupted_demo_cleans_up(tmp_path: Path) -> None:
    process = demo_that_says("kill -9", tmp_path)
    pids = pids_of(tmp_path)
    assert len(pids) >= 5
    process.send_signal(signal.SIGINT)
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == 130, stderr
    assert "interrupted" in stderr
    assert list(tmp_path.iterdir()) == []
    wait_until(lambda: not set(pids) & set(pids_of(tmp_path)), "all have ended")


# ------------------------------------------------------------------------------------------------ on database servers


@pytest.fixture
def open_folder() -> Iterator[Path]:
    """A folder that the unprivileged user of a database server can reach, unlike those of pytest."""
    folder = server_folder("outlast-test-")
    folder.chmod(0o711)
    yield folder
    shutil.rmtree(folder)


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "participants",
    ["mixed", *(["postgres", "mariadb"] if LONG else [])],
)
async def test_the_demo_survives_outages_of_database_servers(open_folder: Path, participants: str) -> None:
    needs_mariadb(participants)
    options = Options(seconds=4, per_s=15, seed=3)
    async with Databases(open_folder, participants) as databases:
        evidence = await replicated(open_folder / "three", options, View(), seed=3, databases=databases)
        shop = open_folder / "three" / "shop"
        verdict = judge_demo(evidence, shop)
        assert verdict.ok, list(verdict.failures())
        assert len(evidence.crashes) == 2
        assert [outage.who for outage in evidence.outages] == databases.names
        for outage in evidence.outages:
            assert len(outage.blocked) >= 3
            assert outage.decided
            assert outage.back_after_s is not None
            assert outage.finished_after_s is not None
        assert verdict.report.orders == evidence.count("committed") > 0
        # The verdict can fail.
        outage = evidence.outages[0]
        unfinished = replace(outage, finished_after_s=None)
        name = f"the decisions made while {outage.who} was down were carried out"
        assert failing(replace(evidence, outages=(unfinished,)), shop) == [name]
        server = databases.servers[PARTICIPANTS[participants]["payments"]]
        if isinstance(server, PostgresServer):
            connection = await asyncpg.connect(dsn_of(shop, "payments"))
            await connection.execute("DELETE FROM charge")
            await connection.close()
        else:
            await server.single("DELETE FROM charge", database="three_payments")
        assert "money and stock add up" in failing(evidence, shop)
    pids = [server.pid for server in databases.servers.values()]
    assert pids == [None] * len(pids)


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.parametrize("protocol", ["saga", "tcc", "events"])
async def test_the_demo_runs_sagas_tcc_and_events_on_mixed_databases(open_folder: Path, protocol: str) -> None:
    needs_mariadb("mixed")
    options = Options(protocol=protocol, seconds=4, per_s=15)
    async with Databases(open_folder, "mixed") as databases:
        evidence = await replicated(open_folder / "three", options, View(), seed=3, databases=databases)
        verdict = judge_demo(evidence, open_folder / "three" / "shop")
        # On a busy machine some customers give up. Whatever they were told, the databases must be right.
        wrong = [check for check in verdict.checks if not check.ok and check.name != "every customer got an answer"]
        assert wrong == []
        assert (len(evidence.crashes), len(evidence.outages)) == (2, 2)
        assert verdict.report.orders >= evidence.count("committed") > 0


def test_an_interrupted_demo_leaves_no_server(open_folder: Path) -> None:
    process = demo_that_says("starting 3 nodes", open_folder, "--participants", "postgres")
    pids = pids_of(open_folder)
    assert any("postgres" in read(Path(f"/proc/{pid}/cmdline")) for pid in pids), "the server runs already"
    process.send_signal(signal.SIGINT)
    _, stderr = process.communicate(timeout=90)
    assert process.returncode == 130, stderr
    assert list(open_folder.iterdir()) == []
    wait_until(lambda: not set(pids) & set(pids_of(open_folder)), "all servers have ended")


def test_a_server_that_is_not_installed_is_named(
    open_folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def absent(*_: object) -> list[Path]:
        return []

    monkeypatch.setattr("outlast.cluster.lab.servers.mariadb.usual_folders", absent)
    monkeypatch.setattr(tempfile, "tempdir", str(open_folder))
    assert main(["demo", "--participants", "mixed"]) == 1
    said = capsys.readouterr().err
    assert "MariaDB is not installed here: apt-get install mariadb-server" in said
    assert "data and logs" not in said
    assert list(open_folder.iterdir()) == []


def needs_mariadb(participants: str) -> None:
    """Skips where it is not installed."""
    if "mariadb" in PARTICIPANTS[participants].values():
        new_server().remove()


def pids_of(folder: Path) -> list[int]:
    """The processes that have this folder on their command line."""
    return [int(path.parent.name) for path in Path("/proc").glob("[0-9]*/cmdline") if str(folder) in read(path)]


def read(path: Path) -> str:
    """The command line of a process; empty when it has ended meanwhile."""
    try:
        return path.read_text(errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return ""
