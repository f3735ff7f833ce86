"""The check leaves nothing prepared, and stops when continuing would do harm or give wrong results."""

import asyncio
from dataclasses import replace
from decimal import Decimal

import pytest

from outlast.cluster.conformance.rules import Rule
from outlast.cluster.conformance.run import check

from .faulty import Faulty


@pytest.mark.parametrize("prepares", [1, 2, 9, 60])
async def test_an_interruption_during_a_prepare_leaves_nothing_prepared(prepares):
    stop, aborted = asyncio.Event(), asyncio.Event()
    participant = Faulty(without=("branches",))  # so the check must remember what it has sent

    async def interrupt(call, message):
        sent = sum(call == "prepare" for call, _ in participant.messages)
        if not stop.is_set() and call == "prepare" and participant.prepared and sent >= prepares:
            stop.set()
            await aborted.wait()  # the check never sees this vote
        elif stop.is_set() and call == "abort":
            aborted.set()

    participant.on_message = interrupt
    async with participant.serving():
        report = await check(participant.target(), stop=stop)
    assert (report.interrupted, report.left_prepared, participant.prepared) == (True, [], {})


async def test_an_interruption_during_the_restart_waits_for_the_participant():
    stop, events = asyncio.Event(), []

    async def restart():
        stop.set()
        await asyncio.sleep(0.01)
        events.append(("restarted", len(participant.prepared)))

    async with Faulty().serving() as participant:
        report = await check(participant.target(restart=restart), stop=stop)
    assert (report.interrupted, events, participant.prepared) == (True, [("restarted", 2)], {})
    assert {Rule.DURABILITY, Rule.COMPENSATION} <= report.unchecked["the check did not finish"]


async def test_branches_of_a_killed_check_are_aborted_and_those_of_real_clusters_are_not():
    async with Faulty("aborts after a 404").serving() as participant:
        for gid in ("check-0123abcd-4-7", "checkout-1-1"):
            message = {"gid": gid, "branch": "outlast-check", "epoch": 4, "payload": {"quantity": 1}, "deadline_ms": 1}
            await participant._handle("prepare", message)
        report = await check(participant.target())
    assert list(report.broken) == [Rule.PATIENCE]
    assert [message["gid"] for message, _ in participant.prepared.values()] == ["checkout-1-1"]


async def test_a_branch_that_cannot_be_aborted_is_reported():
    async with Faulty("never aborts").serving() as participant:
        report = await check(participant.target())
    assert list(report.broken) == [Rule.DECISIONS]
    assert report.left_prepared == sorted(message["gid"] for message, _ in participant.prepared.values())
    assert "does not abort" in report.error


async def test_the_check_stops_at_a_participant_that_mixes_up_clusters_unless_told_to_keep_going():
    async with Faulty("splits gids from the left").serving() as participant:
        stopped = await check(participant.target())
        assert max(message["epoch"] for _, message in participant.messages) <= 3
        assert not any("floor" in message for _, message in participant.messages)
        assert [why for why in stopped.unchecked if "--keep-going" in why]
        continued = await check(participant.target(keep_going=True))
    assert list(stopped.broken) == list(continued.broken) == [Rule.CLUSTERS]
    assert continued.passed == set(Rule) - {Rule.CLUSTERS}
    advice = stopped.as_json()["broken"][0]["cleanup"]
    assert "reset those stored values" in advice
    assert f"  cleanup:  {advice}" in stopped.lines()


async def constant():
    return Decimal(7)


@pytest.mark.parametrize(
    ("stock", "changes", "error"),
    [
        (0, {}, "Skipped: two-phase commit, because the participant refused the `prepare` request"),
        (5, {}, "the participant has begun to refuse the payload"),
        (1000, {"look": constant}, "--look prints the same number before and after prepare and commit"),
        (1000, {"refused": '{"quantity": 1}'}, "responds to the payload of --refused with prepared"),
        (1000, {"token": None}, "give its token with --participant-token-file"),
    ],
)
async def test_unusable_options_are_not_blamed_on_the_participant(stock, changes, error):
    async with Faulty(stock=stock).serving() as participant:
        report = await check(participant.target(**changes))
    assert error in report.error
    assert (report.findings, report.left_prepared, participant.prepared) == ([], [], {})


async def test_a_port_that_is_in_use_is_reported_before_any_work():
    async with Faulty().serving() as participant:
        report = await check(replace(participant.target(), node_port=participant.port))
    assert "--as-node cannot listen" in report.error
    assert participant.messages == []


async def test_large_requests_carry_only_the_given_payload_and_do_no_work():
    participant, stocks = Faulty(), []

    async def note_stock(call, message):
        stocks.append(participant.stock)

    participant.on_message = note_stock
    async with participant.serving():
        await check(participant.target())
    large = {at: each for at, each in enumerate(participant.messages) if "padding" in each[1]}
    assert [call for call, _ in large.values()] == ["prepare", "undo", "do", "open_sagas"]
    for at, (_, message) in large.items():
        assert (message.get("payload", {"quantity": 1}), message.get("result")) == ({"quantity": 1}, None)
        assert stocks[at] == stocks[at - 1]


async def test_an_interruption_during_a_lock_conflict_leaves_nothing_prepared():
    stop, participant = asyncio.Event(), Faulty(on_conflict="fails", without=("branches",))

    async def interrupt(call, message):
        if call == "do" and participant.prepared:
            stop.set()

    participant.on_message = interrupt
    async with participant.serving():
        report = await check(participant.target(), stop=stop)
    assert (report.interrupted, report.left_prepared, participant.prepared) == (True, [], {})


async def test_each_branch_gets_its_own_number_in_the_payload():
    async with Faulty(without=("prepare",)).serving() as participant:
        await check(participant.target(payload='{"quantity": 1, "id": {n}}', refused=None))
    ids = {
        (each["gid"], each["branch"], each["payload"]["id"]) for _, each in participant.messages if each.get("payload")
    }
    assert len(ids) == len({each[:2] for each in ids}) == len({each[2] for each in ids}) > 50
