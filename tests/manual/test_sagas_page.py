"""Runs the examples of the manual's page about sagas, exactly as written."""

import json
import re
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from outlast import SyncClient
from outlast.cluster.local.ports import free_ports
from outlast.participants.shop.audit import audit
from tests.support.reader import ROOT, STEP, Reader
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


def test_the_checkout_ends_as_the_page_says(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        _, _, rest = (ROOT / "docs" / "SAGAS.md").read_text().partition("## Try it")
        part, _, _ = rest.partition("\n## ")
        ran = []
        for name, block, _ in STEP.findall(part):
            if name:
                (reader.folder / name).write_text(block)
                continue
            for command in block.replace("\\\n", "").splitlines():
                if command == "outlast down":
                    reader.wait_until_all_have_ended()
                    listed = json.loads(reader.run("outlast tx list --json"))["transactions"]
                ran.append(reader.run(command, status=int("9000" in command)))
        assert "payments refused: insufficient_funds" in ran[1]
        assert [[branch["state"] for branch in txn["branches"]] for txn in listed] == [["undone", "refused", "skipped"]]
        report = audit(reader.folder / ".outlast" / "shop")
        assert (report.ok, report.unfinished, report.orders, report.sold, report.charged_cents) == (True, 0, 0, 0, 0)


def test_the_club_buys_as_the_page_says(tmp_path: Path) -> None:
    """Each purchase is booked for both members or for none, after its date, and with a person's consent."""
    example = ROOT / "docs" / "examples" / "tea_club"
    (port,) = free_ports(1)
    files = {path.name: path.read_text().replace("7201", str(port)) for path in example.glob("*.*")}
    told = []
    with Reader(tmp_path) as reader:

        def club(query: str) -> list[tuple[Any, ...]]:
            with closing(sqlite3.connect(reader.folder / "club.db")) as connection:
                return connection.execute(query).fetchall()

        for _, block, said in STEP.findall(files["README.md"]):
            if said:
                reader.wait_for(said)
            else:
                for line in block.replace("\\\n", "").splitlines():
                    command, _, says = line.partition("#")
                    assert says.strip() in reader.run(command)
                    if says:
                        told.append(club("SELECT owes FROM member"))
                    for file, text in files.items():  # now the nodes' ports are known
                        (reader.folder / file).write_text(reader.here(text))
        assert told == [[(450,), (450,)], [(450,), (450,)]]
        reader.run("python buy.py order-1 tea 2")
        assert club("SELECT owes FROM member") == [(450,), (450,)], "the same order is bought once"

        with SyncClient(reader.urls) as client:
            started = wait_until(lambda: [*client.list(state="started")], "a person is asked")
            reader.run(f"outlast tx complete {started[0].gid} approval")
            wait_until(lambda: reader.background[-1].poll() == 0, "it is bought")
            assert club("SELECT owes FROM member") == [(450 + 4500,)] * 2

            opens = datetime.now(UTC).replace(microsecond=0) + timedelta(days=10)
            later = re.sub(r"datetime\(2.*\)", f"datetime.fromisoformat('{opens.isoformat()}')", files["buy.py"])
            (reader.folder / "buy.py").write_text(reader.here(later))
            reader.run("python buy.py order-4 tea 2 &")

            def until() -> datetime | None:
                dates = [branch.waits_until for txn in client.list() for branch in txn.branches if branch.waits_until]
                return dates[0] if dates else None

            assert abs(wait_until(until, "it waits") - opens) < timedelta(minutes=1)
            assert "order-4 was already submitted" in reader.run("python buy.py order-4 tea 2", status=1)
        # The delay runs in parallel with the first step, which may not have committed yet.
        wait_until(lambda: len(club("SELECT state FROM purchase")) == 4, "the last purchase has begun")
        states = [state for (state,) in club("SELECT state FROM purchase ORDER BY rowid")]
        assert states == ["begun", "undone", "begun", "begun"]
