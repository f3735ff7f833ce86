"""`outlast compare`: what it counts is what the papers say, and what it shows is what has happened."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from outlast.cluster.cli import main
from outlast.cluster.lab.compare import cascade
from outlast.cluster.lab.compare.bank import Bank
from outlast.cluster.lab.compare.faults import Fault
from outlast.cluster.lab.compare.jobs import Job, Results, RunFailed, measure, perform
from outlast.cluster.lab.compare.run import PROTOCOLS, TITLES, Cost, Outcome, run
from outlast.cluster.lab.compare.summary import summarize, text, verdict
from outlast.cluster.lab.compare.transfers import BANKS, MONEY, transfers

pytestmark = pytest.mark.tools

N = len(BANKS)
F = 1
"""Nodes that may fail: one of three."""

D_MS, S_MS = 0.5, 1.0
"""A message, one way, and a forced write, where all take the same time."""

COSTS = {
    "single": (3 * N - 1, N + 1, 4 * D_MS + 3 * S_MS),
    "outlast": (3 * N + 1 + 8 * F, N + 2 * (2 * F + 1), 8 * D_MS + 3 * S_MS),
    "paxos": ((N + 1) * (F + 3) - 4, N + F + 1, 5 * D_MS + 3 * S_MS),
    "3pc": (5 * N - 1, N + 1, 6 * D_MS + 3 * S_MS),
}
"""Messages, forced writes and the client's waiting time, by the formulas.

Where the client works at the first participant, that one prepares first, so there is one more write in a row.
"""


async def test_costs_are_those_of_the_formulas():
    wanted = [Job("cost", protocol, "none", seed) for protocol in COSTS for seed in (1, 2, 3)]
    told = (await perform(wanted)).values()
    for protocol, (messages, forced, latency_ms) in COSTS.items():
        mine = [each for each in told if each.protocol == protocol]
        assert min(each.messages for each in mine) == messages
        assert min(each.forced for each in mine) == forced
        assert min(each.latency_s for each in mine) * 1000 == pytest.approx(latency_ms, abs=0.01)
        # Many at once share forced writes. Outlast's nodes and participants share messages, too.
        assert all(each.busy_forced <= forced for each in mine)
        assert all((each.busy_messages < messages / 2) == (protocol == "outlast") for each in mine)


async def test_each_protocol_blocks_or_splits_as_theory_predicts():
    protocols = ["single", "outlast", "paxos", "3pc", "saga"]
    faults = [Fault.COORDINATOR, Fault.PARTITION, Fault.PARTICIPANT, Fault.SLOW]
    results = await measure(protocols, faults, [1], lambda _done, _all: None)
    rows = {row.protocol: row for row in summarize(protocols, results)}
    for name, row in rows.items():
        split = {fault for fault, cell in row.cells.items() if cell.splits}
        assert split == ({Fault.PARTITION, Fault.SLOW} if name == "3pc" else set())
        assert all(cell.runs == 1 for cell in row.cells.values())
    for outcome in results.outcomes:
        assert (outcome.missing != 0) == (outcome.split is not None)
        assert outcome.unfinished == 0
    for name in ("single", "outlast", "paxos", "3pc"):
        # The moment is the same: every bank is prepared, and none has been told. Then one has been told.
        assert rows[name].cells[Fault.COORDINATOR].blocked_banks == BANKS
        assert len(rows[name].cells[Fault.PARTITION].blocked_banks) == (3 if name == "3pc" else 2)
    assert rows["single"].cells[Fault.COORDINATOR].blocked_s[0] > 10
    assert rows["outlast"].cells[Fault.COORDINATOR].blocked_s[1] < 1
    assert rows["outlast"].cells[Fault.COORDINATOR].others_served > 0
    assert rows["paxos"].cells[Fault.COORDINATOR].blocked_s[1] < 1
    assert rows["3pc"].cells[Fault.COORDINATOR].blocked_s[1] < 1
    # It ends what the dead coordinator has begun, and begins nothing new.
    assert rows["3pc"].cells[Fault.COORDINATOR].others > rows["3pc"].cells[Fault.COORDINATOR].others_served == 0
    assert rows["paxos"].cells[Fault.COORDINATOR].waited_s < 1 < 9 < rows["single"].cells[Fault.COORDINATOR].waited_s
    assert rows["single"].cells[Fault.PARTICIPANT].blocked_banks == ()
    assert rows["saga"].cells[Fault.PARTICIPANT].half_s > 5
    said = verdict(list(rows.values()))
    assert said[0].startswith("3PC violated atomicity, because of a network partition or a slow link; the others never")
    assert "rows stay locked for 10" in said[1]


def test_the_summary_fits_a_terminal():
    outcomes = [
        Outcome(
            protocol=protocol,
            fault=fault.value,
            seed=seed,
            latencies_s=[0.0123, 0.0124],
            locked_s=[0.0123],
            blocked_s={"a": 12.3 / seed, "b": 0.0},
            half_s=12.3,
            waited_s=4.0,
            others=27,
            others_served=22,
            split="a has committed, b has aborted, c has committed" if protocol == "3pc" else None,
        )
        for protocol in PROTOCOLS
        for fault in Fault
        for seed in (1, 30)
    ]
    told = text(summarize(PROTOCOLS, Results([], outcomes)))
    assert max(map(len, told.splitlines())) <= 80
    assert "2PC, Outlast          locked     0.4-12 s" in told
    assert "2PC, Outlast          4.0 s       54                44" in told


def test_a_verdict_follows_from_the_figures():
    calm, _ = run("single", Fault.NONE, 1)
    assert verdict(summarize(["single"], Results([], [calm]))) == ["No protocol violated atomicity in 1 run."]


def test_transactions_that_never_end_are_told():
    outcomes = [Outcome(protocol="3pc", fault=fault, seed=1, unfinished=2) for fault in ("coordinator", "slow")]
    said = verdict(summarize(["3pc"], Results([], outcomes)))
    assert "hold their rows forever: 3PC: 2 (coordinator dies) and 3PC: 2 (slow link)." in said[1]


def test_times_of_real_processes_do_not_judge_protocols():
    calm = [
        Outcome(protocol=protocol, fault="none", seed=1, latencies_s=[0.01, 0.02]) for protocol in ("single", "outlast")
    ]
    rows = summarize(["single", "outlast"], Results([], calm))
    assert verdict(rows) == ["No protocol violated atomicity in 2 runs."]
    assert "do not show what a protocol costs" in " ".join(text(rows, real=True).split())
    needed = {"messages": 8, "forced": 4, "latency_s": 0.01, "busy_messages": 7.1, "busy_forced": 3.25}
    costs = [Cost(protocol=one.protocol, **needed) for one in calm]
    assert "2PC, Outlast     8         4       7.1        3.2" in text(summarize(["outlast"], Results(costs, calm)))
    assert "15.0 ms with one coordinator" in verdict(summarize(["single", "outlast"], Results(costs, calm)))[-1]


def test_real_processes_are_shown_beside_one_database():
    runs = [
        Outcome(
            protocol=protocol, fault="none", seed=seed, latencies_s=[0.01, 0.02], rates={1: 100.0 * seed, 64: 900.0}
        )
        for protocol in TITLES
        for seed in (1, 2, 4)
    ]
    rows = summarize(TITLES, Results([], [*runs, Outcome(protocol="3pc", fault="slow", seed=1)]))
    told = text(rows, real=True).splitlines()
    assert max(map(len, told)) <= 80
    assert "one database, no coordinator  200     900" in told
    assert [line.split()[0] for line in told if "no wait" in line] == ["3PC"]
    assert not any("messages" in line for line in told)


def test_money_that_is_lost_is_noticed(monkeypatch):
    move = Bank._move
    monkeypatch.setattr(Bank, "_move", lambda bank, account, amount: move(bank, account, min(amount, 40)))
    bad, _ = run("single", Fault.NONE, 1)
    assert bad.split is None
    assert bad.missing > 0
    rows = summarize(["single"], Results([], [bad]))
    assert "the books do not add up" in text(rows)
    assert verdict(rows)[0].startswith("2PC, one coordinator violated atomicity")


def test_the_same_seed_gives_the_same_run():
    first, sim = run("3pc", Fault.PARTITION, 7)
    again, same = run("3pc", Fault.PARTITION, 7)
    other, _ = run("3pc", Fault.PARTITION, 8)
    assert first == again != other
    assert sim.lines == same.lines
    assert any("the network partitions" in text for _, _, text in sim.lines)


def test_all_protocols_get_the_same_workload():
    wanted = transfers(3, 50, 10.0)
    assert wanted == transfers(3, 50, 10.0)
    assert all(sum(part.amount for part in transfer.parts) == 0 for transfer in wanted)


def test_the_output_for_a_saga_mentions_steps_and_no_votes(capsys):
    assert main(["compare", "--protocol", "saga", "--fault", "coordinator", "--seed", "1"]) == 0
    told = capsys.readouterr().out
    assert "the coordinator dies when two of three steps are done\n" in told
    assert "vote" not in told


async def test_a_run_that_fails_is_told():
    with pytest.raises(RunFailed, match="nonsense"):
        await perform([Job("run", "nonsense", "none", 1)])


def test_the_help_explains_the_names(capsys):
    with pytest.raises(SystemExit):
        main(["compare", "--help"])
    told = " ".join(capsys.readouterr().out.split())
    assert "single (2PC, one coordinator), outlast (2PC, Outlast)" in told
    assert "partition (network partition)" in told


def test_the_command_reports_a_3pc_split_as_text_and_json(capsys):
    assert main(["compare", "--protocol", "single,3pc", "--fault", "partition", "--seeds", "1"]) == 0
    told = capsys.readouterr().out
    assert "3PC split in 1 of 1 run (network partition): " in told
    assert "outlast compare --protocol 3pc --fault partition --seed 1" in told
    assert main(["compare", "--protocol", "single,3pc", "--fault", "partition", "--seeds", "1", "--json"]) == 0
    single, three = json.loads(capsys.readouterr().out)["protocols"]
    assert single["faults"]["partition"]["splits"] == []
    assert three["faults"]["partition"]["splits"][0]["seed"] == 1


def test_a_protocol_that_is_named_twice_runs_once(capsys):
    words = ["--protocol", "single,single", "--fault", "participant,participant", "--seeds", "1", "--json"]
    assert main(["compare", *words]) == 0
    [row] = json.loads(capsys.readouterr().out)["protocols"]
    assert row["faults"]["participant"]["runs"] == 1


def test_the_command_shows_a_run_as_a_conversation(capsys):
    assert main(["compare", "--protocol", "3pc", "--fault", "partition", "--seed", "1"]) == 0
    told = capsys.readouterr().out
    assert "the network partitions" in told
    assert "a times out, aborts, tells the client: aborted, and sends abort to " in told
    assert f"sum of all accounts: {MONEY} before, " in told
    assert "Atomicity is violated" in told
    assert main(["compare", "--protocol", "outlast", "--fault", "coordinator", "--seed", "1", "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert Outcome(**told["outcome"]).split is None
    assert any("loses power" in text for _, text in told["lines"])


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["--protocol", "4pc"], "choose from single"),
        (["--protocol", ","], "choose from single"),
        (["--fault", "flood"], "choose from none"),
        (["--seed", "1"], "name one --protocol and one --fault"),
        (["--seeds", "100000"], "the limit is"),
        (["--seeds", "2", "--cascade"], "which show a single run"),
        (["--seeds", "2", "--seed", "1", "--protocol", "3pc", "--fault", "slow"], "which show a single run"),
        (["--cascade", "--fault", "slow"], "injects its own fault"),
        (["--cascade", "--real"], "virtual time"),
        (["--protocol", "database"], "choose from single,outlast,paxos,3pc,tcc,saga"),
        (["--real", "--protocol", "database", "--fault", "slow"], "omit --fault"),
    ],
)
def test_the_command_says_what_is_wrong(capsys, words, says):
    assert main(["compare", *words]) == 2
    assert says in capsys.readouterr().err


def test_ctrl_c_ends_the_command_and_its_workers():
    words = ["compare", "--protocol", "single", "--fault", "none", "--seeds", "1000"]
    command = subprocess.Popen(
        [sys.executable, "-m", "outlast.cluster.cli", *words], stderr=subprocess.PIPE, start_new_session=True
    )
    with command:
        workers = Path(f"/proc/{command.pid}/task/{command.pid}/children")
        deadline_s = time.monotonic() + 60
        while not (started := workers.read_text().split()) and time.monotonic() < deadline_s:
            time.sleep(0.01)
        os.killpg(command.pid, signal.SIGINT)  # as a terminal does
        _, said = command.communicate(timeout=60)
    assert started
    assert command.returncode == 130
    assert said == b"outlast: interrupted; everything that was started has been stopped\n"
    assert not [worker for worker in started if Path(f"/proc/{worker}").exists()]


@pytest.mark.long
def test_a_dead_coordinator_takes_everything_down_unless_another_node_goes_on(capsys):
    assert main(["compare", "--cascade", "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert [each["asked"] for each in told["single"]] == [each["asked"] for each in told["outlast"]]
    assert sum(each["failed"] for each in told["outlast"]) == 0
    one = told["single"]
    assert [each["failed"] for each in one[:3]] == [0, 0, 0]
    # Only a fifth of the requests wants a locked row.
    assert all(each["failed"] > 0.9 * each["asked"] for each in one[5:30])
    assert all(each["connections"] == 150 for each in one[5:30])
    assert one[-1]["failed"] == 0


@pytest.mark.long
async def test_every_transfer_is_prepared_when_the_coordinator_dies():
    # With uneven times this seed prepares one of them at the first bank.
    [seconds] = (await perform([Job("cascade", "outlast", "coordinator", 5)])).values()
    assert sum(second.failed for second in seconds) == 0


def test_a_cascade_with_too_few_locked_rows_is_noticed(monkeypatch):
    for name, value in {"DEAD_S": 1.0, "AFTER_S": 1.0, "REQUESTS_PER_S": 1.0}.items():
        monkeypatch.setattr(cascade, name, value)
    few = cascade._prepared()[:4]
    monkeypatch.setattr(cascade, "_prepared", lambda: few)
    with pytest.raises(RuntimeError, match="4 of 10 transfers were prepared at a"):
        cascade.cascade("single", 1)


def test_the_command_shows_a_cascade(capsys):
    assert main(["compare", "--cascade", "--protocol", "paxos"]) == 0
    told = capsys.readouterr().out
    assert "20% need rows that 10 transfers are changing when the coordinator dies.\n" in told
    assert "\n0 of 5" in told
