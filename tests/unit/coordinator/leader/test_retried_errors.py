"""Sagas that retry a step until its bug is fixed (`Saga(retry_errors=True)`), on a real node and a real database."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace

import apsw
import pytest

from outlast import Client, Operations, Refuse, Saga
from outlast.cluster.doctor.sagas import judge as judge_saga
from outlast.cluster.response_checks import awaited
from outlast.coordinator.config import Limits
from outlast.participants.rules import step as step_rules
from outlast.participants.server import start
from outlast.participants.sqlite import SqliteManager
from tests.support.nodes import QUICK, configs, expire, running
from tests.support.waiting import eventually

SCHEMA = "CREATE TABLE sale (id TEXT PRIMARY KEY NOT NULL, what TEXT NOT NULL)"
MANY = 200


class Till:
    """A participant whose operation `sell` has a defect until it is repaired, and its node."""

    def __init__(self, node, folder):
        self.node, self.folder, self.broken, self.calls = node, folder, True, Counter()
        self.operations = Operations()

        @self.operations.operation("sell")
        def sell(branch, what: str) -> None:
            self.calls[what] += 1
            branch.execute("INSERT INTO sale VALUES (?, ?)", (branch.idempotency_key, what))
            if what == "poison":
                raise Refuse("not_for_sale")
            if self.broken and what != "tea":
                raise KeyError("a defect")

        @self.operations.undo("sell")
        def take_back(branch, done: None) -> None:
            branch.execute("DELETE FROM sale WHERE id = ?", (branch.idempotency_key,))

    async def __aenter__(self):
        self.server = await start(SqliteManager(self.folder / "till.db", self.operations, first_schema=SCHEMA))
        await self.node.register("till", self.server.url, batch=True)
        return self

    async def __aexit__(self, *_):
        await self.server.stop()

    async def restart(self):
        await self.server.stop()
        await self.__aenter__()

    def sold(self):
        with closing(apsw.Connection(str(self.folder / "till.db"))) as database:
            return sorted(what for (what,) in database.execute("SELECT what FROM sale"))


@pytest.fixture
async def till(tmp_path):
    async with running(configs(timing=replace(QUICK, stuck_after_s=0.05))[0]) as node, Till(node, tmp_path) as till:
        yield till


def plan_of(*names, **fields):
    plan = Saga(**fields)
    for name in names:
        plan.step("till", {"op": "sell", "what": name})
    return plan


async def check_repair(till):
    async with Client([till.node.url]) as client:
        begun = await client.submit(plan_of("tea", "cup", retry_errors=True), key="order-1", wait="none", timeout_s=60)
        await eventually(lambda: till.calls["cup"] > 3 or (till.calls["cup"] and not till.sold()))
        assert till.sold() == ["tea"], "nothing is undone"
        till.broken = False
        await till.restart()
        txn = await client.submit(plan_of("tea", "cup", retry_errors=True), key="order-1", wait="ended", timeout_s=60)
    assert (txn.gid, txn.committed, till.sold(), till.calls["tea"]) == (begun.gid, True, ["cup", "tea"], 1)


async def test_a_repaired_service_goes_on_from_the_step_that_failed(till):
    await check_repair(till)


async def test_the_test_catches_a_participant_that_records_an_exception_as_a_refusal(till, monkeypatch):
    """So does one of older software, which does not know the word."""
    monkeypatch.setattr(step_rules, "_may_pass", lambda message, refusal: refusal.retryable or message.kind == "retry")
    with pytest.raises(AssertionError, match="nothing is undone"):
        await check_repair(till)


async def test_a_saga_whose_pivot_may_have_had_an_effect_is_not_resubmitted(till):
    keys = set()

    @till.operations.operation("ship", undo_refused=True)
    def ship(branch) -> None:
        keys.add(branch.idempotency_key)
        raise Refuse("no_response", retryable=True)

    await till.restart()
    plan = Saga()
    plan.pivot("till", {"op": "ship"})
    async with Client([till.node.url], patience_s=60) as client:
        submitted = asyncio.create_task(client.submit(plan, key="order", tries=2, timeout_s=3600))
        (key,) = await eventually(lambda: keys)
        expire(till.node, key.partition("/")[0])
        txn = await submitted
    assert (txn.reason, txn.retryable, keys) == ("till refused: may_have_run: no_response", False, {key})


@pytest.mark.parametrize("is_logged", [True, False], ids=["after_the_timeout", "while_the_timeout_is_logged"])
async def test_a_pivot_that_fails_as_its_saga_times_out_is_not_resubmitted(till, monkeypatch, is_logged):
    keys, may_fail, held = set(), threading.Event(), []

    @till.operations.operation("ship", undo_refused=True)
    def ship(branch) -> None:
        keys.add(branch.idempotency_key)
        may_fail.wait(60)
        raise ValueError("the courier's response is cut off")

    await till.restart()
    plan, driver = Saga(), till.node.node.driver
    plan.pivot("till", {"op": "ship"})
    async with Client([till.node.url], patience_s=60) as client:
        submitted = asyncio.create_task(client.submit(plan, key="order", tries=2, timeout_s=3600))
        (key,) = await eventually(lambda: keys)
        gid = key.partition("/")[0]
        with monkeypatch.context() as patched:
            if not is_logged:
                patched.setattr(driver.group_commit, "propose_unawaited", lambda *arguments: held.append(arguments))
            expire(till.node, gid)
            await eventually(lambda: held or driver._running.get(gid).txn.closing)
            may_fail.set()
            await eventually(lambda: is_logged or driver.tally(gid).votes)
        for arguments in held:
            driver.group_commit.propose_unawaited(*arguments)
        txn = await submitted
    assert (txn.reason, txn.retryable, keys) == ("till refused: may_have_run: operation_failed", False, {key})


async def test_the_failing_compensation_of_a_refused_step_is_stuck_before_the_deadline(till):
    @till.operations.operation("ship", undo_refused=True)
    def ship(branch) -> None:
        raise Refuse("bad_address")

    @till.operations.undo("ship")
    def recall(branch, done: None) -> None:
        raise Refuse("courier_down")

    async def stuck():
        return (await till.node.call("GET", "/v1/transactions?state=stuck")).json["transactions"]

    await till.restart()
    plan = Saga()
    plan.pivot("till", {"op": "ship"})
    async with Client([till.node.url]) as client:
        gid = (await client.submit(plan, wait="none", timeout_s=3600)).gid
        (txn,) = await eventually(stuck)
        (finding,) = judge_saga(txn, time.time(), limit_s=60)
        assert "keeps failing to compensate the step till: compensation_failed" in finding.what
        assert "till to compensate the step till" in awaited(txn["waiting_for"][0])

        await till.node.call("POST", f"/v1/transactions/{gid}/abort", {"wait": "none"})

        async def advice():
            return [each.todo for txn in await stuck() if "closing" in txn for each in judge_saga(txn, 0, limit_s=60)]

        (todo,) = await eventually(advice)
    assert "Check the services that the step calls too" in todo
    assert "--commit" not in todo


async def test_explicit_refusals_and_sagas_without_retry_errors_are_compensated_at_once(till):
    async with Client([till.node.url]) as client:
        for plan, reason in (
            (plan_of("tea", "cup"), "operation_failed"),
            (plan_of("tea", "poison", retry_errors=True), "not_for_sale"),
        ):
            txn = await client.submit(plan, wait="ended", timeout_s=60)
            assert (txn.reason, txn.retryable) == (f"till-2 refused: {reason}", False)
    assert till.sold() == []


@pytest.mark.slow
async def test_a_step_that_raises_is_listed_as_stuck_with_its_reason_until_it_times_out(till):
    async with Client([till.node.url]) as client:
        cup = (await client.submit(plan_of("tea", "cup", retry_errors=True), wait="none", timeout_s=60)).gid
        await client.submit(plan_of("tea", "tea", retry_errors=True), wait="ended")

        async def is_stuck():
            return [txn.gid async for txn in client.list(state="stuck")] == [cup]

        await eventually(is_stuck)
        (waits,) = (await till.node.show(cup))["waiting_for"]
        assert (waits["for"], waits["trouble"], waits["stuck"]) == ("step", "operation_failed", True)
        assert (await client.abort(cup)).aborted
        txn = await client.submit(plan_of("cup", retry_errors=True), timeout_s=3, tries=5)
        assert txn.reason == "timeout: not done within 3 s: till (operation_failed)"
        assert client.retries.begun_anew == 0, "the next one would fail alike"


@pytest.mark.slow
async def test_many_failing_sagas_do_not_starve_other_work_at_their_participant(till):
    async with Client([till.node.url]) as client:
        gids = []
        for number in range(MANY):
            plan = plan_of(f"cup-{number}", retry_errors=True)
            gids.append((await client.submit(plan, wait="none", timeout_s=600)).gid)
        await eventually(lambda: len(till.calls) == MANY and min(till.calls.values()) > 1)
        for _ in range(10):
            assert (await client.submit(plan_of("tea"), timeout_s=5)).committed
        till.broken = False
        await till.restart()
        for gid in gids:
            assert (await client.get(gid, wait="ended", patience_s=60)).committed
    assert len(till.sold()) == MANY + 10


async def test_the_node_reports_a_timeout_that_includes_the_waits_of_the_plan(node, scripted):
    await node.register("shop", scripted.url)
    plan = Saga()
    plan.wait(3600)
    plan.step("shop")
    async with Client([node.url]) as client:
        txn = await client.submit(plan, wait="none")
    assert (txn.expires_at - txn.started_at).total_seconds() == pytest.approx(3600 + Limits().default_timeout_s, abs=5)
