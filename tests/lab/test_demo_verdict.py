"""The demo reports the shared checks under its own names, and distinguishes late results from wrong ones."""

import io
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from outlast.cluster.cli import main
from outlast.cluster.commands.terminal import FAILED, UNKNOWN
from outlast.cluster.lab.demo.moments import RUNNING, UNDOING, Crash, Moment
from outlast.cluster.lab.demo.verdict import Evidence, Verdict, verdict_on
from outlast.cluster.lab.demo.view import Picture, PlainView
from outlast.cluster.lab.history import History
from outlast.cluster.lab.proxy import BranchTimes
from outlast.cluster.lab.timings import Spans, ended_s, in_part_s
from outlast.cluster.local.cluster import Leader
from outlast.cluster.local.process import ProcessTrouble, TooLate
from outlast.coordinator.client import Retries
from outlast.participants.shop.audit import Report

pytestmark = pytest.mark.tools

GIDS = ("local-1-1", "local-1-2", "local-1-3")
CRASH = Crash(
    who="n1",
    blocked=GIDS,
    decided=GIDS[:1],
    killed_s=0.0,
    leader=Leader(node="n2", url="http://127.0.0.1:2", epoch=2),
    back_after_s=1.0,
    finished_after_s=2.0,
)
OUTAGE = Crash(who="PostgreSQL", blocked=GIDS, decided=GIDS[:1], killed_s=0.0, back_after_s=1.0, finished_after_s=2.0)
UNFINISHED = "some of the 3 transactions that were prepared at the kill have not finished"
REPORT = Report(
    orders=3,
    reservations=3,
    charges=3,
    stock_initial=9,
    stock_available=6,
    sold=3,
    balance_initial_cents=900,
    balance_cents=600,
    charged_cents=300,
    in_doubt=0,
    discrepancies=(),
)


def history_of(*outcomes: str, wait_s: float = 0.1) -> History:
    """Customers who got these answers, the first of them after `wait_s`."""
    events: list[dict[str, Any]] = []
    for op, outcome in enumerate(outcomes):
        events.append({"at": 0.0, "type": "asked", "op": op, "key": f"o{op}", "body": "order"})
        at_s = 0.1 if op else wait_s
        events.append({"at": at_s, "type": "answered", "op": op, "outcome": outcome, "gid": GIDS[op], "detail": None})
    return History(events)


def evidence_of(crash: Crash = CRASH, outage: Crash = OUTAGE) -> Evidence:
    return Evidence(
        nodes=3,
        seconds=1.0,
        begun=3,
        turned_away=0,
        retries=Retries(),
        history=history_of("committed", "committed", "committed"),
        crashes=(crash,),
        spans=Spans(prepared_s=(0.1, 1.0), in_part_s=(0.002, 0.02), messages=24),
        outages=(outage,),
    )


def wrong_in(evidence: Evidence, **found: list[str]) -> dict[str, str]:
    """By name what the demo complains of, when the common checks have found this."""
    return {check.name: check.detail for check in verdict_on(evidence, REPORT, found).checks if not check.ok}


def test_a_correct_run_passes_every_check() -> None:
    assert wrong_in(evidence_of()) == {}


@pytest.mark.parametrize(
    ("check", "protocol", "name"),
    [
        ("answered", "2pc", "every customer got an answer"),
        ("acknowledged", "2pc", "every committed order exists exactly once"),
        ("keys", "2pc", "every committed order exists exactly once"),
        ("atomicity", "2pc", "no other order left anything behind"),
        ("outcomes", "2pc", "no other order left anything behind"),
        ("doubt", "2pc", "no branch is in doubt"),
        ("ended", "saga", "no saga is partly done"),
        ("ended", "tcc", "no reservation is still held"),
        ("ended", "events", "no order is still in progress"),
        ("sums", "2pc", "money and stock add up"),
    ],
)
def test_each_shared_check_is_reported_under_the_demo_s_name(check: str, protocol: str, name: str) -> None:
    evidence = replace(evidence_of(), protocol=protocol)
    assert wrong_in(evidence, **{check: ["c-9-9 is wrong"]}) == {name: "c-9-9 is wrong"}


def test_work_that_is_lost_or_unfinished_after_a_kill_fails_the_verdict() -> None:
    decided = "the decisions of n1 were carried out"
    dead = "the decisions made while PostgreSQL was down were carried out"
    lost = f"{GIDS[0]} was reported as committed, but is in no database"
    assert wrong_in(evidence_of(), atomicity=[lost]) == {
        "no other order left anything behind": lost,
        decided: lost,
        dead: lost,
    }
    assert wrong_in(evidence_of(crash=replace(CRASH, finished_after_s=None))) == {decided: UNFINISHED}
    assert wrong_in(evidence_of(outage=replace(OUTAGE, finished_after_s=None))) == {dead: UNFINISHED}
    both = evidence_of(crash=replace(CRASH, finished_after_s=None))
    assert wrong_in(both, outcomes=[lost])[decided] == f"{lost}; {UNFINISHED}"


@pytest.mark.parametrize("put_off", [0, 7])
def test_throttled_requests_are_shown_only_if_there_were_any(put_off: int) -> None:
    """That is no error: they had their answer later."""
    evidence = replace(evidence_of(), retries=Retries(put_off=put_off))
    out = io.StringIO()
    with PlainView(out, clock=lambda: 10.0 + time.monotonic()) as view:
        view.show(Picture(waiting=3, put_off=put_off))
        view.verdict(Verdict(evidence=evidence, report=REPORT, checks=()), None)
    assert ("waiting 3, throttled 7, " in out.getvalue()) == bool(put_off)
    assert bool(re.search(r"requests throttled: a database was overloaded .* 7\n", out.getvalue())) == bool(put_off)
    assert re.search(r"errors seen by customers .* 0\n", out.getvalue())


GAVE_UP = history_of("unknown", "committed", "committed", wait_s=60.0)
NO_ANSWER = {"answered": ["o0 (order) never got a definite answer"]}
WRONG = {"sums": ["one charge too few"]}
LATE = (replace(evidence_of(replace(CRASH, finished_after_s=None)), history=GAVE_UP), NO_ANSWER)
IN_DOUBT = (evidence_of(), {"doubt": [f"{GIDS[0]} is still prepared at orders at the end"], **WRONG})
FAULTS = (
    (evidence_of(), WRONG),
    (replace(evidence_of(), history=history_of("unknown", "committed", "committed")), NO_ANSWER),
    (LATE[0], {**NO_ANSWER, "atomicity": [f"{GIDS[0]} was reported as committed, but is in no database"]}),
)


@pytest.mark.parametrize(
    ("found", "ratio", "status"),
    [
        (LATE, 10.0, UNKNOWN),
        (IN_DOUBT, 10.0, UNKNOWN),
        (LATE, 1.0, FAILED),
        (IN_DOUBT, 1.0, FAILED),
        *((fault, 10.0, FAILED) for fault in FAULTS),
        (TooLate("no leader within 60 s"), 10.0, UNKNOWN),
        (TooLate("no leader within 60 s"), 1.0, FAILED),
        (ProcessTrouble("n1 ended before it listened"), 10.0, FAILED),
    ],
)
def test_a_busy_machine_excuses_what_is_late_and_nothing_that_is_wrong(
    found: Any, ratio: float, status: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def run(*_: object) -> tuple[Verdict, None]:
        if isinstance(found, Exception):
            raise found
        return verdict_on(found[0], REPORT, found[1]), None

    monkeypatch.setattr("outlast.cluster.commands.demo.run", run)
    monkeypatch.setattr("outlast.cluster.commands.demo.Starved", lambda: SimpleNamespace(ratio=ratio))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert main(["demo"]) == status


def test_cpu_starvation_is_detected() -> None:
    processor = min(os.sched_getaffinity(0))
    spin = f"import os; os.sched_setaffinity(0, [{processor}])\nwhile True: pass"
    measure = f"""if True:
        import os, time
        from outlast.cluster.lab.demo.starved import TOO_OFTEN, Starved
        os.sched_setaffinity(0, [{processor}])
        starved = Starved()
        while starved.ratio <= TOO_OFTEN:
            time.sleep(0)"""
    others = [subprocess.Popen([sys.executable, "-c", spin]) for _ in range(8)]
    try:
        subprocess.run([sys.executable, "-c", measure], check=True, timeout=60)
    finally:
        for other in others:
            other.kill()
            other.wait()


# ------------------------------------------------------------------------------------------------ sagas


@pytest.mark.parametrize(
    ("moment", "name"),
    [
        (RUNNING, "the work in progress when n1 died has ended"),
        (UNDOING, "the rollbacks in progress when n1 died are complete"),
    ],
)
def test_a_saga_that_was_under_way_and_is_left_in_part(moment: Moment, name: str) -> None:
    evidence = replace(evidence_of(replace(CRASH, moment=moment)), protocol="saga", outages=())
    part = f"{GIDS[2]} exists only at inventory, orders"
    assert wrong_in(evidence, atomicity=[part, "local-7-7 exists only at orders"])[name] == part
    assert name not in wrong_in(evidence, atomicity=["local-7-7 exists only at orders"])


def course(**branches: tuple[float | None, str | None, float | None]) -> dict[str, BranchTimes]:
    return {
        name: BranchTimes(finished_s=finished_s, outcome=outcome, undone_s=undone_s)
        for name, (finished_s, outcome, undone_s) in branches.items()
    }


DONE = {"stock": (1.0, "done", None), "money": (2.0, "done", None)}


@pytest.mark.parametrize(
    ("branches", "ended", "seen"),
    [
        ({}, None, None),
        ({"stock": (1.0, "refused", None)}, 1.0, None),
        (DONE, None, (1.0, None)),
        (DONE | {"parcel": (4.0, "done", None)}, 4.0, (1.0, 4.0)),
        (DONE | {"parcel": (3.0, "refused", None)}, None, (1.0, None)),
        (DONE | {"parcel": (3.0, "refused", None), "money": (2.0, "done", 5.0)}, None, (1.0, None)),
        ({"stock": (1.0, "done", 7.0), "money": (2.0, "done", 5.0), "parcel": (3.0, "refused", None)}, 7.0, (1.0, 7.0)),
        # The charge was lost on its way, and undone all the same.
        ({"stock": (1.0, "done", 7.0), "money": (None, None, 5.0)}, 7.0, (1.0, 7.0)),
    ],
)
def test_the_time_that_a_saga_is_partly_done_is_measured(
    branches: dict[str, tuple[float | None, str | None, float | None]],
    ended: float | None,
    seen: tuple[float, float | None] | None,
) -> None:
    assert ended_s(course(**branches), 3, saga=True) == ended
    assert in_part_s(course(**branches), 3) == seen


def test_the_time_that_a_two_phase_commit_is_partly_visible_is_measured() -> None:
    begun = course(stock=(1.0, "committed", None), money=(None, None, None), parcel=(None, None, None))
    assert ended_s(begun, 3, saga=False) is None
    assert in_part_s(begun, 3) == (1.0, None)
    refused = course(stock=(1.0, "refused", None), money=(None, None, None))
    assert ended_s(refused, 3, saga=False) is None
    assert in_part_s(refused, 3) is None
    whole = course(stock=(1.0, "committed", None), money=(1.5, "committed", None), parcel=(1.25, "committed", None))
    assert ended_s(whole, 3, saga=False) == 1.5
    assert in_part_s(whole, 3) == (1.0, 1.5)


def lines(protocol: str, **evidence: Any) -> dict[str, list[str]]:
    """The cells of the table that sets a protocol beside two-phase commit, by the name of the line."""
    out = io.StringIO()
    parts: Iterable[Evidence] = (replace(evidence_of(), protocol=protocol, outages=(), **evidence), evidence_of())
    first, second = (Verdict(evidence=evidence, report=REPORT, checks=()) for evidence in parts)
    PlainView(out).verdict(first, second)
    cells = [[cell.strip() for cell in re.split("[│┃]", line)] for line in out.getvalue().splitlines()]
    return {name: rest for name, *rest in cells}


def test_two_protocols_are_shown_side_by_side() -> None:
    table = lines("saga")
    assert table["measurements"] == ["sagas", "two-phase commit"]
    assert table["time that locks were held: median, longest"] == ["none", "1.00 s, 1.00 s"]
    assert table["partial checkout visible: median, longest"] == ["20 ms, 20 ms"] * 2
    assert table["customer wait: median, p99"] == ["100 ms, 100 ms"] * 2
    assert table["messages per checkout"] == ["8.0", "8.0"]
    assert "time that reservations were held: median, longest" not in table
    table = lines("tcc")
    assert table["measurements"] == ["reservations", "two-phase commit"]
    assert table["time that locks were held: median, longest"] == ["none", "1.00 s, 1.00 s"]
    assert table["time that reservations were held: median, longest"] == ["1.00 s, 1.00 s", "none"]
    assert "until shipped or refused: median, p99" not in table
    table = lines("events", placed_s=(0.02,))
    assert table["measurements"] == ["events", "two-phase commit"]
    assert table["customer wait: median, p99"] == ["20 ms, 20 ms", "100 ms, 100 ms"]
    assert table["until shipped or refused: median, p99"] == ["100 ms, 100 ms"] * 2
