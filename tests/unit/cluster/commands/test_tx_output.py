"""Tests how `outlast tx` prints transactions, including the table of a saga's steps."""

import time
from datetime import UTC, datetime, timedelta

import pytest

from outlast.cluster.commands.terminal import table
from outlast.cluster.commands.times import a_date
from outlast.cluster.commands.tx.output import in_a_line, print_transaction
from outlast.cluster.response_checks import TRANSACTION, awaited, fits
from outlast.coordinator.protocol.transaction import Heuristic

WAITING = {"trouble": None, "down_since": None, "until": None, "stuck": False}


def step(name, state, after=(), kind="step", participant=None, **fields):
    where = {"branch": name, "participant": name if participant is None else participant}
    return {**where, "state": state, "reason": None, "kind": kind, "after": list(after), **fields}


def saga(*steps, **fields):
    return {
        "gid": "c-1-1",
        "protocol": "saga",
        "state": "preparing",
        "decision": None,
        "reason": None,
        "epoch": 1,
        "branches": list(steps),
        "started_at": "2026-01-31T12:00:00.000Z",
        "decided_at": None,
        "ended_at": None,
        **fields,
    }


@pytest.fixture
def printed(capsys):
    def lines(txn):
        assert fits(txn, TRANSACTION)
        print_transaction(txn)
        return capsys.readouterr().out.splitlines()

    return lines


def test_a_running_saga_shows_what_each_step_did_returned_and_waits_for(printed):
    waits = [
        {"for": "completion", "branch": "money", "participant": "payments", **WAITING},
        {"for": "step", "branch": "label", "participant": "label", **WAITING, "trouble": "busy"},
    ]
    txn = saga(
        step("mail", "waiting", ["pause"], "retry"),
        step("pause", "waiting", ["parcel"], "wait", participant=""),
        step("parcel", "waiting", ["stock", "money", "label"], "pivot"),
        step("stock", "done", participant="inventory", result={"reservation": 7}),
        step("money", "started", participant="payments"),
        step("label", "running", ["stock"]),
        expires_at="2026-02-01T12:00:00.000Z",
        waiting_for=waits,
    )
    assert printed(txn) == [
        "c-1-1  preparing  started 2026-01-31T12:00:00.000Z, compensated if undecided by 2026-02-01T12:00:00.000Z",
        "  STEP               KIND   AFTER                STATE",
        '  stock (inventory)  step   -                    done     {"reservation": 7}',
        (
            "  money (payments)   step   -                    started  waiting for someone to complete money"
            " (outlast tx complete)"
        ),
        "  label              step   stock                running  waiting for label to run the step label: busy",
        "  parcel             pivot  stock, money, label  waiting  waiting for money, label",
        "  pause              wait   parcel               waiting  waiting for parcel",
        "  mail               retry  pause                waiting  waiting for pause",
    ]


def test_a_step_whose_participant_is_down_may_already_have_run(printed):
    waits = {"for": "step", "branch": "approval", "participant": "desk", **WAITING}
    txn = saga(
        step("approval", "running", kind="pivot", participant="desk"),
        expires_at="2026-02-01T12:00:00.000Z",
        waiting_for=[waits | {"down_since": "2026-01-31T13:00:00.000Z"}],
    )
    lines = printed(txn)
    assert lines[0].endswith(", compensated if its pivot has not run by 2026-02-01T12:00:00.000Z")
    assert lines[3:] == [
        "  the step approval may already have run, or be waiting for approval; the leader will know once desk responds"
    ]
    assert printed(txn | {"waiting_for": [waits]})[3:] == []


def test_an_aborted_saga_shows_what_is_stuck(printed):
    waits = {"for": "undo", "branch": "stock", "participant": "inventory", **WAITING}
    waits |= {"trouble": "disk full", "down_since": "2026-01-31T13:00:00.000Z", "stuck": True}
    txn = saga(
        step("stock", "undoing", participant="inventory"),
        step("money", "refused", ["stock"], reason="no_money"),
        step("parcel", "skipped", ["money"], "pivot"),
        state="aborting",
        decision="abort",
        reason="money refused: no_money",
        decided_at="2026-01-31T12:00:01.000Z",
        waiting_for=[waits],
    )
    assert printed(txn)[2:] == [
        "  STEP               KIND   AFTER  STATE",
        (
            "  stock (inventory)  step   -      undoing  waiting for inventory to compensate the step stock (stuck);"
            " the participant has not responded since 2026-01-31T13:00:00.000Z: disk full"
        ),
        "  money              step   stock  refused  no_money",
        "  parcel             pivot  money  skipped",
    ]


def test_a_wait_shows_its_end_and_a_retry_step_waits_for_the_decision(printed):
    until = {"for": "date", "branch": "w", "participant": None, **WAITING, "until": "2026-02-01T12:00:00.000Z"}
    txn = saga(step("r", "waiting", [], "retry"), step("w", "running", [], "wait", ""), waiting_for=[until])
    assert printed(txn)[2:] == [
        "  r     retry  -      waiting  waiting for the decision",
        "  w     wait   -      running  waiting for step w to end at 2026-02-01T12:00:00.000Z",
    ]


def test_a_wait_shows_its_end_when_the_node_omits_waiting_for(printed):
    """As in the answer to a completion."""
    running = step("w", "running", [], "wait", "", waits_until="2026-02-01T12:00:00.000Z")
    assert printed(saga(running))[-1].endswith("running  until 2026-02-01T12:00:00.000Z")


def test_a_manual_resolution_is_shown_with_its_time_and_note(printed):
    by_hand = {"outcome": "abort", "at": "2026-01-31T14:00:00.000Z", "note": "refunded by phone"}
    lines = printed(saga(step("a", "undone", resolved=by_hand), heuristic="resolved", acknowledged_at=None))
    assert lines[2].endswith("undone  abort recorded by an operator, 2026-01-31T14:00:00.000Z: refunded by phone")
    assert lines[3] == "  heuristic: resolved, not acknowledged"


def test_every_heuristic_outcome_has_its_own_explanation(printed):
    explanations = {printed(saga(step("a", "done"), heuristic=kind.value))[4] for kind in Heuristic}
    assert len(explanations) == len(Heuristic)
    assert printed(saga(step("a", "done"), heuristic="newer"))[3:] == ["  heuristic: newer, not acknowledged"]


def test_a_list_shows_which_states_an_operator_has_set():
    given_up = step("placed", "done", resolved={"outcome": "commit", "at": "2026-01-31T14:00:00.000Z", "note": None})
    assert in_a_line(saga(given_up, step("b", "done")))[-1] == "placed done (set by an operator), b done"


def test_an_expired_saga_has_no_table_of_steps(printed):
    ended = "2026-01-31T12:00:01.000Z"
    assert printed(saga(state="committed", decision="commit", reason="only the outcome", ended_at=ended)) == [
        f"c-1-1  committed  started 2026-01-31T12:00:00.000Z, ended {ended}",
        "  reason: only the outcome",
    ]


def test_steps_with_invalid_dependencies_are_still_printed(printed):
    """A node never shows one, but what answers may be something else."""
    assert len(printed(saga(step("a", "waiting", ["b"]), step("b", "waiting", ["a"])))) == 4


def test_a_saga_shows_its_key_and_the_payloads_of_open_steps(printed):
    text = "x" * 200
    asked = [
        step("stock", "done", payload={"sku": "tea"}),
        step("desk", "started", ["stock"], payload={"text": text}),
    ]
    _, key, _, stock, desk = printed(saga(*asked, key="ann/order-1700"))
    assert key == "  key: ann/order-1700"
    assert stock.endswith("done")
    assert desk.endswith(f'payload {{"text": "{text[:107]}... (truncated; --json shows all of it)')


@pytest.fixture
def new_york(monkeypatch):
    """The zone of this machine."""
    monkeypatch.setenv("TZ", "America/New_York")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.usefixtures("new_york")
@pytest.mark.parametrize(
    ("more", "cells"),
    [
        (
            {"key": "ann/order-1700"},
            ["preparing", "2026-01-31 07:00:00", "ann/order-1700", "stock done, money running"],
        ),
        (
            {"key": "cli-0f5c1d3e-1b2c-4d5e-8f90-123456789abc"},
            ["preparing", "2026-01-31 07:00:00", "", "stock done, money running"],
        ),
        (
            {"state": "aborted", "reason": "money refused:\n declined", "ended_at": "2026-02-01T02:00:00.000Z"},
            ["aborted", "2026-01-31 21:00:00", "", "money refused: declined"],
        ),
        (
            {
                "waiting_for": [
                    {"for": "step", "branch": "money", "participant": "money", **WAITING, "trouble": "no answer"}
                ]
            },
            ["preparing", "2026-01-31 07:00:00", "", "money: no answer"],
        ),
        (
            {"started_at": "9999-12-31T23:59:59.999Z"},
            ["preparing", "9999-12-31 18:59:59", "", "stock done, money running"],
        ),
        ({"started_at": "long ago"}, ["preparing", "long ago", "", "stock done, money running"]),
    ],
)
def test_a_list_shows_the_key_and_outcome_of_each_transaction(more, cells):
    txn = saga(step("stock", "done"), step("money", "running"), **more)
    assert [*in_a_line(txn)] == ["c-1-1", "saga", *cells]
    txn = saga(step("desk", "started", payload={"text": "Discount?"}))
    assert in_a_line(txn)[-1] == 'desk started {"text": "Discount?"}'


@pytest.mark.usefixtures("new_york")
def test_relative_and_local_times_are_parsed_and_todays_are_shown_without_a_date():
    now = datetime.now(UTC)
    for text, ago in (("90s", 90), ("30m", 1800), ("24h", 86_400), ("2d", 172_800)):
        assert (
            timedelta(seconds=-5)
            < datetime.fromisoformat(a_date(text)) - now + timedelta(seconds=ago)
            < timedelta(seconds=60)
        )
    assert a_date("2026-01-31") == "2026-01-31T05:00:00.000Z"
    assert a_date("2026-01-31 14:00") == a_date("2026-01-31T19:00:00.000Z") == "2026-01-31T19:00:00.000Z"
    for hour in range(24):
        at = datetime.fromisoformat(a_date(f"{hour}:30"))
        assert at.astimezone().strftime("%H:%M:%S") == f"{hour:02}:30:00"
        assert timedelta(0) <= datetime.now(UTC) - at <= timedelta(hours=25)
    assert len(in_a_line(saga(started_at=a_date("0s")))[3]) == len("14:00:00"), "of today the time is enough"


@pytest.mark.parametrize("protocol", ["saga", "2pc"])
def test_line_breaks_in_users_text_stay_within_their_line(printed, protocol):
    text = "no such street\nc-1-9  committed\r\u2028"
    by_hand = {"outcome": "abort", "at": "2026-01-31T12:00:01.000Z", "note": text}
    waits = [{"for": "undo", "branch": "a", "participant": "a", **WAITING, "trouble": text}]
    branch = step("a", "refused", reason=text, resolved=by_hand)
    lines = printed(saga(branch, protocol=protocol, reason=text, closing=text, waiting_for=waits))
    assert all(line.startswith("  ") for line in lines[1:])
    assert "".join(lines).count(r"no such street\nc-1-9  committed\r\u2028") == 5


def test_columns_grow_beyond_their_minimum_width():
    rows = [("n1", "http://a"), ("shop-outlast-0", "http://b")]
    assert [*table(rows[:1], at_least=(10,))] == ["n1          http://a"]
    assert [*table(rows, at_least=(10,))] == ["n1              http://a", "shop-outlast-0  http://b"]


@pytest.mark.parametrize(("tries", "attempts"), [(1, "1 attempt"), (3, "3 attempts")])
def test_the_attempts_of_a_stuck_step_are_attributed_to_the_current_leader(tries: int, attempts: str) -> None:
    """After a failover, `tries` restarts from zero, but `since` may be much earlier."""
    step = {"for": "step", "participant": "mail", "branch": "send", "down_since": None, "trouble": None}
    text = awaited({**step, "stuck": True, "since": "2026-01-01T10:00:00Z", "tries": tries})
    assert text.endswith(f"(stuck, waiting since 2026-01-01T10:00:00Z; {attempts} by the current leader)")
