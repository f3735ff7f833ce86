"""The leader drives sagas: when it sends steps and compensations, and how started steps are completed or refused."""

import asyncio
import random
import re
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

from outlast.cluster.replication.log import Leadership
from outlast.coordinator.config import Limits, Timing
from outlast.coordinator.errors import (
    Conflict,
    NotBeforeUpgrade,
    NotFound,
    NotKnownYet,
    NotLeader,
    TooLarge,
    TooMany,
    Unprocessable,
)
from outlast.coordinator.leader.delivery.backoff import Backoff
from outlast.coordinator.ledger.compressed_results import result_of
from outlast.coordinator.levels import RETRIED_ERRORS, SAGAS, STARTED_PIVOTS
from outlast.coordinator.protocol.entries import (
    Begun,
    BranchPlan,
    BranchVote,
    Closing,
    Decided,
    Progressed,
    Raised,
    Registered,
    TookOver,
)
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.transaction import Decision, Transaction, VoteKind
from tests.support.clocks import FakeClock
from tests.support.logs import Replicas
from tests.support.nodes import configs, expire, running
from tests.support.participants import Heard, ScriptedParticipant, hang, honest, http
from tests.support.waiting import eventually
from tests.unit.coordinator.leader.led import NODES, Led, on_hand
from tests.unit.coordinator.leader.saga_plans import PIVOT, RETRY, STEP, WAIT, plan, saga

COMMIT, ABORT = Decision
DONE, UNDONE, REFUSED = VoteKind.DONE, VoteKind.UNDONE, VoteKind.REFUSED


CHAIN = (plan("a"), plan("b", after="a"), plan("p", PIVOT, "b"), plan("r", RETRY, "p"))


def stuck(led: Led) -> list[str]:
    """The sagas with a step that needs a person, oldest first."""
    gids = {gid for steps in led.driver.stuck() for gid, _branch in steps}
    return [gid for gid in (txn.gid for txn in led.ledger.unfinished.values()) if gid in gids]


@dataclass(slots=True, eq=False)
class Shop:
    """A leader, and a participant that answers each step as the test says."""

    led: Led
    server: ScriptedParticipant
    rules: dict[str, Any] = field(default_factory=dict)
    """By call and branch, such as `do a`: an answer, or a rule."""

    def __post_init__(self) -> None:
        self.server.rule = self._answer

    def _answer(self, heard: Heard) -> Any:
        rule = self.rules.get(f"{heard.call} {heard.body['branch']}", honest)
        return rule(heard) if callable(rule) else http(200, rule)

    @property
    def heard(self) -> list[str]:
        return [f"{heard.call} {heard.body['branch']}" for heard in self.server.heard]

    def txn(self, gid: str) -> Transaction:
        found = self.led.ledger.get(gid)
        assert found is not None
        return found

    async def begin(self, *plans: BranchPlan, **fields: Any) -> str:
        return str((await self.led.requests.submit(saga(*plans, **fields))).gid)

    async def ended(self, gid: str) -> Transaction:
        await eventually(lambda: self.txn(gid).ended_at is not None)
        assert self.led.driver.delivery.owed("shop", steps=True) == 0
        return self.txn(gid)

    async def until(self, *calls: str) -> None:
        await eventually(lambda: set(calls) <= set(self.heard))

    async def lead_anew(self) -> None:
        """The leader loses all that it has heard."""
        self.led.follow("n2")
        await eventually(lambda: not self.led.driver.leading)
        await self.led.led()


@asynccontextmanager
async def shop_with(scripted: ScriptedParticipant, **limits: int) -> AsyncIterator[Shop]:
    async with on_hand(configs(NODES, limits=Limits(**limits))[0]) as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        yield Shop(led, scripted)


@pytest.fixture
async def shop(scripted: ScriptedParticipant) -> AsyncIterator[Shop]:
    async with shop_with(scripted) as shop:
        yield shop


# ------------------------------------------------------------------------------------------------ the normal course


async def test_a_chain_from_start_to_end(shop: Shop) -> None:
    gid = await shop.begin(*CHAIN)
    txn = await shop.ended(gid)
    assert txn.decision is COMMIT
    assert shop.heard == ["do a", "do b", "do p", "do r"]
    assert [branch.vote for branch in txn.branches] == [DONE] * 4
    assert txn.branches[0].result == b'{"of":"a"}'
    of_it = [type(entry) for entry in shop.led.entries() if getattr(entry, "gid", None) == gid]
    assert of_it == [Begun, Progressed, Progressed, Decided, Progressed]
    body = shop.server.heard[1].body
    assert (body["kind"], body["after"], body["deciding"]) == ("step", ["a"], 3)
    assert 0 < body["deadline_ms"] <= 60_000


async def test_a_refusal_compensates_the_done_steps_in_reverse_order(shop: Shop) -> None:
    shop.rules["do p"] = {"state": "refused", "reason": "no van"}
    txn = await shop.ended(await shop.begin(*CHAIN))
    assert (txn.decision, txn.reason) == (ABORT, "p refused: no van")
    assert shop.heard == ["do a", "do b", "do p", "undo b", "undo a"]
    assert [branch.vote for branch in txn.branches] == [UNDONE, UNDONE, REFUSED, None]
    assert shop.server.heard[-1].body["result"] == {"of": "a"}


async def test_steps_under_way_are_not_sent_again(shop: Shop) -> None:
    """A parallel step goes on while others make progress: each entry sends only what it newly owes."""
    go = asyncio.Event()

    async def slow(_: Heard) -> bytes:
        await go.wait()
        return http(200, {"state": "done"})

    shop.rules["do s"] = slow
    gid = await shop.begin(plan("s"), plan("a"), plan("b", after="a"), plan("c", after="b"), plan("z", after="sc"))
    await shop.until("do c")
    await eventually(lambda: shop.txn(gid).branches[3].vote is DONE)
    go.set()
    await shop.ended(gid)
    assert sorted(shop.heard) == ["do a", "do b", "do c", "do s", "do z"]


async def test_parallel_steps_that_run_at_an_abort_are_undone(shop: Shop) -> None:
    shop.rules |= {"do b": hang, "do c": {"state": "refused", "reason": "no"}}
    gid = await shop.begin(plan("a"), plan("b", after="a"), plan("c", after="a"), plan("d", after="bc"))
    txn = await shop.ended(gid)
    assert txn.decision is ABORT
    assert shop.heard[-2:] == ["undo b", "undo a"], "and nobody heard of d"


async def test_results_are_filled_into_later_payloads(shop: Shop) -> None:
    shop.rules["do a"] = {"state": "done", "result": {"id": 7, "long": "x" * 9000}}
    payload = {"first": {"$result": "a", "at": "/id"}, "all": {"$result": "a", "at": "/long"}}
    gid = await shop.begin(plan("a"), plan("b", after="a", payload=payload))
    await shop.ended(gid)
    assert shop.server.heard[1].body["payload"] == {"first": 7, "all": "x" * 9000}


async def test_a_missing_result_refuses_the_step_which_is_never_sent(shop: Shop) -> None:
    gid = await shop.begin(plan("a"), plan("b", after="a", payload={"$result": "a", "at": "/no"}))
    txn = await shop.ended(gid)
    assert txn.reason == "b refused: no_result: a returned nothing at /no"
    assert shop.heard == ["do a", "undo a"]


async def test_a_saga_whose_last_steps_could_never_be_sent_is_undone_before_it_is_too_late(shop: Shop) -> None:
    wants = [{"$result": "a", "at": "/no"}, {"$result": "p", "at": "/yes"}]
    gid = await shop.begin(plan("a"), plan("p", PIVOT, "a"), plan("r", RETRY, "p", payload=wants))
    txn = await shop.ended(gid)
    assert txn.reason == "a: no_result: r cannot be sent with this result: a returned nothing at /no"
    assert shop.heard == ["do a", "undo a"]


async def test_a_missing_result_is_named_in_whole_characters(shop: Shop) -> None:
    """The log takes no others, and without its decision the saga would stay open for ever."""
    gid = await shop.begin(plan("a"), plan("b", after="a", payload={"$result": "a", "at": "/\ud800"}))
    txn = await shop.ended(gid)
    assert txn.reason == r"b refused: no_result: a returned nothing at /\ud800"
    assert shop.heard == ["do a", "undo a"]


async def test_an_undo_carries_payload_and_result_also_large_ones(shop: Shop) -> None:
    shop.rules |= {"do a": {"state": "done", "result": "x" * 9000}, "do b": {"state": "refused", "reason": "no"}}
    await shop.ended(await shop.begin(plan("a", payload={"n": 1}), plan("b", after="a")))
    body = shop.server.heard[-1].body
    assert (body["payload"], body["result"]) == ({"n": 1}, "x" * 9000)


async def test_results_that_are_too_large(shop: Shop) -> None:
    large = {"state": "done", "result": "x" * (65 << 10)}
    shop.rules["do a"] = large
    txn = await shop.ended(await shop.begin(plan("a"), plan("b", after="a")))
    assert txn.decision is ABORT
    assert txn.reason is not None
    assert txn.reason.startswith("a: result_too_large: ")
    assert shop.heard == ["do a", "undo a"]
    shop.rules = {"do p": large}
    txn = await shop.ended(await shop.begin(plan("a"), plan("p", PIVOT, "a")))
    assert (txn.decision, txn.branches[1].result) == (COMMIT, None)
    assert "max_step_result_bytes" in str(txn.branches[1].reason)


async def test_all_results_of_a_saga_are_bounded_together(shop: Shop) -> None:
    noise = random.Random(1)
    for name in "abcdefgh":
        shop.rules[f"do {name}"] = {"state": "done", "result": b64encode(noise.randbytes(40 << 10)).decode()}
    txn = await shop.ended(await shop.begin(*[plan(name) for name in "abcdefgh"]))
    assert txn.decision is ABORT
    assert "max_saga_bytes" in str(txn.reason)


async def test_a_result_that_the_log_has_no_room_for_names_that_limit(scripted: ScriptedParticipant) -> None:
    small = {"max_body_bytes": 4096, "max_payload_bytes": 1024, "max_answer_bytes": 1024, "max_branches": 4}
    async with shop_with(scripted, max_command_bytes=4096, **small) as shop:
        shop.rules["do a"] = {"state": "done", "result": b64encode(random.Random(1).randbytes(3000)).decode()}
        txn = await shop.ended(await shop.begin(plan("a"), plan("b", after="a")))
    assert txn.decision is ABORT
    assert "may have 2048 (half of max_command_bytes)" in str(txn.reason)


# ------------------------------------------------------------------------------------------------ dates


async def test_a_wait_lasts_and_then_the_next_step_follows(shop: Shop) -> None:
    gid = await shop.begin(
        plan("a"), plan("w", WAIT, "a", for_ms=50), plan("v", WAIT, "w", for_ms=50), plan("b", after="v")
    )
    txn = await shop.ended(gid)
    assert txn.decision is COMMIT
    first, last = txn.started_at, txn.ended_at
    assert last is not None
    assert last - first >= 100


async def test_a_step_that_takes_too_long_is_undone(shop: Shop) -> None:
    shop.rules["do b"] = hang
    txn = await shop.ended(await shop.begin(plan("a"), plan("b", after="a", for_ms=50)))
    assert txn.reason is not None
    assert txn.reason.startswith("timeout: took too long: b")
    assert shop.heard == ["do a", "do b", "undo b", "undo a"]


async def test_a_wait_after_the_decision(shop: Shop) -> None:
    """The deadline of the saga is over then, and another date counts."""
    gid = await shop.begin(plan("p", PIVOT), plan("w", WAIT, "p", for_ms=80), plan("r", RETRY, "w"), timeout_s=5)
    txn = await shop.ended(gid)
    assert txn.decision is COMMIT
    assert txn.decided_at is not None
    assert txn.ended_at is not None
    assert txn.ended_at - txn.decided_at >= 80


async def test_a_timeout_has_no_effect_on_a_retry_step(shop: Shop) -> None:
    """It is never given up, and must not hide a later date."""
    answers = iter([{"state": "refused", "reason": "not yet"}] * 5)
    shop.rules["do r"] = lambda _: http(200, next(answers, {"state": "done"}))
    gid = await shop.begin(plan("p", PIVOT), plan("r", RETRY, "p", for_ms=1), plan("w", WAIT, "p", for_ms=60))
    txn = await shop.ended(gid)
    assert txn.decision is COMMIT
    assert shop.heard.count("do r") == 6


# ------------------------------------------------------------------------------------------------ pivots


async def test_an_unknown_pivot_is_asked_before_anything_is_undone(shop: Shop) -> None:
    shop.rules |= {"do p": hang, "halt p": {"state": "done", "result": 5}}
    gid = await shop.begin(*CHAIN)
    await shop.until("do p")
    txn = await shop.led.requests.abort(gid, "changed my mind", 5)
    assert txn.decision is COMMIT, "the parcel is on its way"
    await shop.ended(gid)
    assert shop.heard == ["do a", "do b", "do p", "halt p", "do r"]
    assert [type(entry) for entry in shop.led.entries() if getattr(entry, "gid", None) == gid].count(Closing) == 1


async def test_a_hanging_pivot_is_halted_before_the_saga_is_compensated(shop: Shop) -> None:
    shop.rules["do p"] = hang
    gid = await shop.begin(*CHAIN)
    await shop.until("do p")
    expire(shop.led.running, gid)
    txn = await shop.ended(gid)
    assert txn.decision is ABORT
    assert shop.heard[3:] == ["halt p", "undo b", "undo a"]


async def test_an_operator_resolves_a_pivot_whose_participant_is_gone(shop: Shop) -> None:
    shop.rules |= {"do p": hang, "halt p": lambda _: http(500)}
    gid = await shop.begin(*CHAIN)
    with pytest.raises(Conflict, match="abort the transaction first"):
        await shop.led.requests.resolve(gid, "p", ABORT, None)
    await shop.until("do p")
    txn = await shop.led.requests.abort(gid, "it hangs", 0.1)
    assert (txn.decision, txn.closing) == (None, "it hangs")
    await eventually(lambda: all(each.trouble for each in shop.led.driver.waiting_for(shop.txn(gid))))
    (waiting,) = shop.led.driver.waiting_for(shop.txn(gid))
    assert (waiting.awaited, waiting.branch, waiting.trouble) == ("step", "p", "the halt call returned status 500")
    await shop.led.requests.resolve(gid, "p", ABORT, "it never left")
    txn = await shop.ended(gid)
    assert (txn.decision, txn.heuristic) == (ABORT, "resolved")
    assert shop.heard[-2:] == ["undo b", "undo a"]


# ------------------------------------------------------------------------------------------------ participants


async def test_a_participant_that_knows_no_steps_refuses_them(shop: Shop) -> None:
    for status in (404, 405, 501):
        shop.rules["do b"] = lambda _, status=status: http(status, {"detail": "what?"})
        txn = await shop.ended(await shop.begin(plan("a"), plan("b", after="a")))
        assert txn.reason is not None
        assert txn.reason.startswith(f"b refused: no_steps: the participant returned {status}")


async def test_a_participant_without_steps_refuses_them_even_if_it_was_down_at_first(shop: Shop) -> None:
    gone = ScriptedParticipant(lambda _: http(404))
    await shop.led.running.register("old", gone.url)
    gid = await shop.begin(BranchPlan(name="x", participant="old", payload=b"1", kind=STEP))
    await eventually(lambda: shop.led.driver.delivery.channels.status()["old"].down)
    async with gone:
        await eventually(lambda: shop.txn(gid).ended_at is not None)
    assert (shop.txn(gid).reason or "").startswith("x refused: no_steps: the participant returned 404")
    assert {heard.call for heard in gone.heard} == {"do"}


async def test_a_step_hanging_at_the_old_url_of_a_participant_may_be_done(shop: Shop) -> None:
    """Nothing answers to steps at the new one, which may be a mistake: what the old one has done must be undone."""
    shop.rules |= {"do b": hang}
    gid = await shop.begin(plan("a"), plan("b", after="a"))
    await shop.until("do b")
    async with ScriptedParticipant(lambda _: http(404)) as wrong:
        await shop.led.running.register("shop", wrong.url)
        await eventually(lambda: wrong.heard)
        await shop.led.requests.abort(gid, "enough", 5)
        await shop.led.running.register("shop", shop.server.url)
        txn = await shop.ended(gid)
    assert [branch.vote for branch in txn.branches] == [UNDONE, UNDONE]
    assert shop.heard[-2:] == ["undo b", "undo a"]


async def test_a_retryable_refusal_is_retried(shop: Shop) -> None:
    answers = iter([{"state": "refused", "reason": "locked: tea", "retryable": True}] * 3)
    shop.rules["do a"] = lambda _: http(200, next(answers, {"state": "done"}))
    assert (await shop.ended(await shop.begin(plan("a")))).decision is COMMIT
    assert shop.heard == ["do a"] * 4


async def test_an_abort_does_not_wait_for_a_participant_that_was_never_reached(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first saga was tried in vain; the messages of the others wait for the end of a backoff."""
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: 60.0)
    gone = ScriptedParticipant()
    await shop.led.running.register("gone", gone.url)
    first = await shop.begin(plan("a"), BranchPlan(name="x", participant="gone", payload=b"1", kind=STEP, after=("a",)))
    await eventually(lambda: (channel := shop.led.driver.delivery.channels.status_of("gone")) and channel.down)
    for kind in (STEP, PIVOT):
        gid = await shop.begin(
            plan("a"), BranchPlan(name="x", participant="gone", payload=b"1", kind=kind, after=("a",))
        )
        await eventually(lambda gid=gid: shop.txn(gid).branches[0].vote is DONE)
        await shop.led.requests.abort(gid, "enough", 5)
        assert (await shop.ended(gid) if kind is None else shop.txn(gid)).decision is ABORT
        await eventually(lambda gid=gid: shop.txn(gid).ended_at is not None)
    await shop.led.requests.abort(first, "enough", 5)
    await shop.ended(first)
    assert shop.heard == ["do a", "do a", "undo a", "do a", "undo a", "undo a"]


async def test_an_undo_is_tried_at_once_when_its_participant_registers_again(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: 60.0)
    shop.rules |= {"undo a": lambda _: http(500), "do b": {"state": "refused", "reason": "no"}}
    gid = await shop.begin(plan("a"), plan("b", after="a"))
    await shop.until("undo a")
    await eventually(lambda: shop.led.driver.waiting_for(shop.txn(gid))[0].trouble)
    (waiting,) = shop.led.driver.waiting_for(shop.txn(gid))
    assert (waiting.awaited, waiting.branch, waiting.delay.stuck) == ("undo", "a", False)
    shop.rules.clear()
    await shop.led.running.register("shop", shop.server.url)
    await shop.ended(gid)


async def test_an_undo_is_waited_for_although_the_step_was_heard_to_be_done(shop: Shop) -> None:
    """The saga is aborted because of what the step returned, so that answer says nothing about its undo."""
    shop.rules |= {"do a": {"state": "done", "result": "x" * (65 << 10)}, "undo a": lambda _: http(500)}
    gid = await shop.begin(plan("a"))
    await shop.until("undo a")
    (waiting,) = shop.led.driver.waiting_for(shop.txn(gid))
    assert (waiting.awaited, waiting.branch) == ("undo", "a")


async def test_a_compensation_that_keeps_failing_is_stuck_under_any_leader(scripted: ScriptedParticipant) -> None:
    clock = FakeClock()
    async with on_hand(clock=clock) as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        shop = Shop(led, scripted, {"undo a": lambda _: http(500), "do b": {"state": "refused", "reason": "no"}})
        gid = await shop.begin(plan("a"), plan("b", after="a"))
        await eventually(lambda: any(each.trouble for each in led.driver.waiting_for(shop.txn(gid)) or ()))
        assert stuck(led) == []
        clock.pass_s(Timing().stuck_after_s)
        assert stuck(led) == [gid]
        decided_at = shop.txn(gid).decided_at
        assert decided_at is not None
        await eventually(lambda: led.ledger.time.at >= decided_at + 1000 * Timing().stuck_after_s, "the time is logged")
        led.follow("n2")
        await eventually(lambda: not led.driver.leading)
        assert stuck(led) == []
        await led.led()
        await eventually(lambda: stuck(led) == [gid])
        assert led.driver.waiting_for(shop.txn(gid))[0].delay.stuck
        text = (await led.running.call("GET", "/metrics")).raw
        assert b'outlast_steps_stuck{participant="shop"} 1.0' in text
        (stuck_s,) = re.findall(rb'outlast_step_stuck_oldest_seconds{participant="shop"} (\S+)', text)
        assert float(stuck_s) == pytest.approx(Timing().stuck_after_s, abs=10)
        assert b"outlast_sagas_open 1.0" in text
        assert b"outlast_transactions_in_flight 0.0" in text
        assert b"outlast_transaction_oldest_seconds 0.0" in text
        await led.requests.resolve(gid, "a", ABORT, "refunded by hand")
        assert (await shop.ended(gid)).heuristic == "resolved"
        assert stuck(led) == []


async def test_all_compensations_are_stuck_while_their_participant_is_down(scripted: ScriptedParticipant) -> None:
    """Only one of them is tried now and then."""
    clock = FakeClock()
    async with on_hand(clock=clock) as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        shop = Shop(led, scripted, {"do b": hang})
        gids = [await shop.begin(plan("a"), plan("b", after="a")) for _ in range(3)]
        await eventually(lambda: shop.heard.count("do b") == 3)
        await scripted.stop()
        for gid in gids:
            await led.requests.abort(gid, "enough", 5)
        await eventually(lambda: led.driver.delivery.channels.status()["shop"].down)
        assert stuck(led) == []
        clock.pass_s(Timing().stuck_after_s)
        assert stuck(led) == gids
        assert all(led.driver.waiting_for(shop.txn(gid))[0].delay.stuck for gid in gids)


@pytest.mark.parametrize("is_down", [False, True], ids=["the step fails", "the participant is down"])
async def test_stuck_steps_are_logged_once_per_minute(
    scripted: ScriptedParticipant, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, is_down: bool
) -> None:
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: 0.0)
    clock = FakeClock()
    async with on_hand(clock=clock) as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        shop = Shop(led, scripted, {"do r": {"state": "refused", "reason": "out of\npaper"}})
        gids = [await shop.begin(plan("p", PIVOT), plan("r", RETRY, "p")) for _ in range(5)]
        await eventually(lambda: all(shop.txn(gid).decision is COMMIT for gid in gids))
        if is_down:
            await scripted.stop()
        messages = led.driver.delivery.channels.steps["shop"].messages.values()

        async def logged_after_more_failures() -> list[str]:
            before = sum(queued.failures for queued in messages)
            await eventually(lambda: sum(queued.failures for queued in messages) > before + 20)
            return [line for line in caplog.messages if "is stuck" in line]

        assert await logged_after_more_failures() == []
        clock.pass_s(Timing().stuck_after_s)
        (line,) = await logged_after_more_failures()
        assert line.startswith(tuple(f"participant shop: step r of {gid} is stuck: " for gid in gids))
        assert ("out of paper" in line) != is_down
        assert any(f"`outlast tx show {gid}`" in line for gid in gids)
        clock.pass_s(61)
        _, line = await logged_after_more_failures()
        assert "similar messages were suppressed" in line


async def test_steps_that_lack_a_result_do_not_flood_the_log(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    plans = plan("p", PIVOT), plan("r", RETRY, "p", payload={"$result": "p", "at": "/no"})
    gids = [await shop.begin(*plans) for _ in range(3)]
    await eventually(lambda: stuck(shop.led) == gids)
    (line,) = (line for line in caplog.messages if "no_result" in line)
    assert "is stuck" in line


async def test_other_work_gets_its_turn_while_stuck_steps_are_counted(shop: Shop) -> None:
    """Thousands may wait for each participant, and a leader must send heartbeats meanwhile."""
    shop.server.rule = hang
    for name in ("x", "y", "z"):
        await shop.led.running.register(name, shop.server.url)
        await shop.begin(BranchPlan(name="a", participant=name, payload=b"1", kind=STEP))
    turns, counts = 0, shop.led.driver.counts()
    with suppress(StopIteration):
        while True:
            counts.send(None)
            turns += 1
    assert turns >= 3


async def test_a_retry_step_that_lacks_a_result_is_stuck_at_once(shop: Shop) -> None:
    gid = await shop.begin(plan("p", PIVOT), plan("r", RETRY, "p", payload={"$result": "p", "at": "/no"}))
    await eventually(lambda: stuck(shop.led) == [gid])
    (waiting,) = shop.led.driver.waiting_for(shop.txn(gid))
    assert (waiting.branch, waiting.delay.stuck, waiting.trouble) == ("r", True, "no_result: p returned nothing at /no")
    await shop.led.requests.resolve(gid, "r", COMMIT, "written by hand")
    await shop.ended(gid)
    assert stuck(shop.led) == []
    assert shop.heard == ["do p"]


# ------------------------------------------------------------------------------------------------ completed by others


STARTED = {"state": "started"}


async def test_a_started_step_is_completed_by_a_request_that_can_be_repeated(shop: Shop) -> None:
    shop.rules["do b"] = STARTED
    gid = await shop.begin(plan("a"), plan("b", after="a"), plan("c", after="b", payload={"$result": "b"}))
    complete = shop.led.requests.complete
    await shop.until("do b")
    txn = await complete(gid, "b", result=b'"signed"')
    assert txn.branches[1].vote is DONE
    await shop.ended(gid)
    assert shop.server.heard[-1].body["payload"] == "signed"
    assert (await complete(gid, "b", result=b'"signed"')).gid == gid
    for name, result, why in (("b", b"1", "already been completed"), ("a", None, "already been completed")):
        with pytest.raises(Conflict, match=why):
            await complete(gid, name, result=result)
    with pytest.raises(NotFound, match="its branches are: a, b, c"):
        await complete(gid, "x")


async def test_a_result_that_later_steps_cannot_use_is_refused_and_a_better_one_counts(
    scripted: ScriptedParticipant,
) -> None:
    async with shop_with(scripted, max_payload_bytes=12) as shop:
        shop.rules["do p"] = STARTED
        wants = [{"$result": "a", "at": "/of"}, {"$result": "p", "at": "/number"}]
        gid = await shop.begin(plan("a"), plan("p", PIVOT, "a"), plan("r", RETRY, "p", payload=wants))
        await shop.until("do p")
        requests = shop.led.requests
        for result, why in ((None, "/number"), (b'{"nr":1}', "/number"), (b'{"number":12345678901}', "bytes")):
            with pytest.raises(
                Unprocessable, match=f"^r cannot be sent with this result: .*{why}.*; nothing was done$"
            ):
                await requests.complete(gid, "p", result=result)
        await requests.complete(gid, "p", result=b'{"number":1}')
        assert (await shop.ended(gid)).decision is COMMIT
        assert shop.server.heard[2].body["payload"] == ["a", 1]


async def test_a_completion_may_arrive_before_the_answer_of_the_participant(shop: Shop) -> None:
    async def late(heard: Heard) -> bytes:
        await eventually(lambda: completing)
        await asyncio.sleep(0)
        return http(200, STARTED)

    completing: list[asyncio.Task[Transaction]] = []
    shop.rules["do a"] = late
    gid = await shop.begin(plan("a"))
    completing.append(asyncio.create_task(shop.led.requests.complete(gid, "a", result=b"1")))
    assert result_of((await completing[0]).branches[0]) == b"1"
    assert (await shop.ended(gid)).decision is COMMIT


async def test_a_deadline_that_passes_while_a_completion_is_logged_does_not_abort_the_saga(shop: Shop) -> None:
    shop.rules["do a"] = STARTED
    gid = await shop.begin(plan("a", for_ms=30_000), plan("b", after="a"))
    await eventually(lambda: "a" in shop.led.driver.tally(gid).steps)
    completing = asyncio.create_task(shop.led.requests.complete(gid, "a", result=b"1"))
    await asyncio.sleep(0)
    assert shop.txn(gid).branches[0].vote is None
    shop.led.driver.expired([gid])
    await completing
    assert (await shop.ended(gid)).decision is COMMIT


async def test_refusing_a_started_step_compensates_it_and_the_earlier_steps(shop: Shop) -> None:
    shop.rules["do b"] = STARTED
    gid = await shop.begin(plan("a"), plan("b", after="a"), plan("c", after="b"))
    await shop.until("do b")
    for _ in range(2):
        txn = await shop.led.requests.complete(gid, "b", refused="nobody signs this")
        assert (txn.decision, txn.reason) == (ABORT, "b refused: nobody signs this")
    await shop.ended(gid)
    assert shop.heard == ["do a", "do b", "undo b", "undo a"], "b has left something when it started"
    with pytest.raises(Conflict, match="the saga has aborted"):
        await shop.led.requests.complete(gid, "b")


@pytest.mark.parametrize(
    "answer",
    [
        http(200, {"state": "undone"}),
        http(503, {"code": "pending", "reason": "not_undoable: ask has no undo"}),
        http(404),
        http(200, STARTED),
    ],
)
async def test_a_started_pivot_that_is_refused_is_compensated_if_possible(shop: Shop, answer: bytes) -> None:
    """Whoever leads. An undo that fails for another reason is repeated."""
    await eventually(lambda: shop.led.ledger.level >= STARTED_PIVOTS)
    shop.rules |= {"do p": STARTED, "undo p": lambda _: http(503, {"code": "pending", "reason": "locked: tea"})}
    gid = await shop.begin(plan("a"), plan("p", PIVOT, "a"), plan("r", RETRY, "p"))
    await shop.until("do p")
    await shop.led.requests.complete(gid, "p", refused="no courier goes there")
    await shop.until("undo p")
    await shop.lead_anew()
    assert "undo a" not in shop.heard
    shop.rules["undo p"] = lambda _: answer
    txn = await shop.ended(gid)
    assert [(branch.vote, branch.reason) for branch in txn.branches[:2]] == [
        (UNDONE, None),
        (REFUSED, "no courier goes there"),
    ]
    assert shop.heard[-2:] == ["undo p", "undo a"]


async def test_a_step_that_its_participant_has_finished_cannot_be_refused(shop: Shop) -> None:
    """Else it would never be undone. The log is slow, so the state does not show yet that the step is done."""
    go = asyncio.Event()

    async def late(_: Heard) -> bytes:
        await go.wait()
        return http(200, {"state": "done"})

    shop.rules["do b"] = late
    gid = await shop.begin(plan("a"), plan("b"), plan("c", after="ab"))
    shop.led.replicas.hold = True
    await eventually(lambda: "a" in shop.led.driver.tally(gid).steps)
    go.set()
    await eventually(lambda: "b" in shop.led.driver.tally(gid).steps)
    with pytest.raises(NotKnownYet, match=r"the participant has just reported that .* is done"):
        await shop.led.requests.complete(gid, "b", refused="no")
    shop.led.replicas.hold = False
    shop.led.replicas.commit()
    assert (await shop.ended(gid)).decision is COMMIT


async def test_a_completion_may_be_repeated_where_no_other_result_has_room(scripted: ScriptedParticipant) -> None:
    async with shop_with(scripted, max_saga_bytes=150, max_step_result_bytes=150, max_payload_bytes=150) as shop:
        shop.rules["do a"] = STARTED
        requests, result = shop.led.requests, b'"' + b"x" * 98 + b'"'
        gid = await shop.begin(plan("a"), plan("b", after="a"))
        for _ in range(2):
            assert (await requests.complete(gid, "a", result=result)).gid == gid
            await shop.ended(gid)


async def test_a_halted_pivot_can_still_be_completed_under_any_leader(shop: Shop) -> None:
    shop.rules |= {"do p": STARTED, "halt p": STARTED}
    gid = await shop.begin(plan("a"), plan("p", PIVOT, "a"), plan("r", RETRY, "p"))
    await shop.until("do p")
    assert (await shop.led.requests.abort(gid, "enough", 0.1)).closing == "enough"
    await shop.until("halt p")
    await shop.lead_anew()
    await shop.led.requests.complete(gid, "p", result=b"1")
    assert (await shop.ended(gid)).decision is COMMIT
    assert shop.heard[-1] == "do r"


async def test_invalid_completions_are_rejected(shop: Shop) -> None:
    shop.rules |= {"do b": hang, "do r": STARTED}
    requests = shop.led.requests
    gid = await shop.begin(plan("w", WAIT, for_ms=60_000), plan("b"), plan("c", after="b"))
    await shop.until("do b")
    for name, why in (("w", "ends automatically"), ("c", "has not begun")):
        with pytest.raises(Conflict, match=why):
            await requests.complete(gid, name)
    with pytest.raises(TooLarge, match="max_step_result_bytes"):
        await requests.complete(gid, "b", result=b"1" * (65 << 10))
    await requests.abort(gid, "enough", 5)
    with pytest.raises(Conflict, match="ends automatically"):
        await requests.complete(gid, "w", refused="no")
    gid = await shop.begin(plan("p", PIVOT), plan("r", RETRY, "p"))
    await shop.until("do r")
    with pytest.raises(Conflict, match="cannot be refused"):
        await requests.complete(gid, "r", refused="no")
    await requests.complete(gid, "r")
    await shop.ended(gid)


# ------------------------------------------------------------------------------------------------ leaders


async def test_a_new_leader_goes_on(shop: Shop) -> None:
    """It sends again what the state owes, and hears the same answer."""
    shop.rules["do b"] = STARTED
    gid = await shop.begin(*CHAIN)
    await shop.until("do b")
    await shop.lead_anew()
    await eventually(lambda: shop.heard.count("do b") == 2)
    await shop.led.requests.complete(gid, "b")
    assert (await shop.ended(gid)).decision is COMMIT
    assert shop.heard == ["do a", "do b", "do b", "do p", "do r"]


async def test_a_leader_with_lower_limits_compensates_steps_that_another_may_have_sent(
    scripted: ScriptedParticipant,
) -> None:
    """With its results the payload is too large for this leader, and was not for the one before it."""
    async with on_hand(configs(NODES, limits=Limits(max_payload_bytes=5))[0]) as led:
        shop, gid = Shop(led, scripted), "test-1-0"
        plans = (plan("a"), plan("b", after="a", payload=[{"$result": "a"}]))
        led.say(1, TookOver(node="n2"), Raised(level=SAGAS), Registered(name="shop", url=scripted.url, batch=False))
        led.say(1, Begun(gid=gid, protocol="saga", branches=plans, timeout_ms=60_000))
        led.say(1, Progressed(gid=gid, votes=(BranchVote(branch="a", vote=DONE, result=b'{"of":"a"}'),)))
        led.replicas.term = 1
        await led.led()
        txn = await shop.ended(gid)
        assert (txn.reason or "").startswith("no_result: ")
        assert [branch.vote for branch in txn.branches] == [UNDONE, UNDONE]
        assert shop.heard == ["undo b", "undo a"]


async def test_sagas_do_not_count_as_transactions_in_flight(scripted: ScriptedParticipant) -> None:
    limits = Limits(max_in_flight=1, max_sagas=2)
    async with on_hand(configs(("n1", "n2", "n3"), limits=limits)[0]) as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        for _ in range(2):
            await led.requests.submit(saga(plan("w", WAIT, for_ms=60_000)))
        with pytest.raises(TooMany, match="max_sagas"):
            await led.requests.submit(saga(plan("a")))
        assert (await led.running.submit("shop")).json["decision"] == "commit"
        assert (led.driver.sagas, led.driver.undecided) == (2, 0)


async def test_sagas_need_their_level() -> None:
    replicas = Replicas(("n1", "n2", "n3"), understand={"n2": SAGAS - 1})
    async with running(configs(("n1", "n2", "n3"))[0], replicas.logs["n1"], ready=False) as node:
        replicas.lead("n1")
        await eventually(lambda: node.node.driver.leading)
        with pytest.raises(NotBeforeUpgrade, match="saga transactions"):
            await node.node.requests.submit(saga(plan("a")))
        replicas.understand["n2"] = RETRIED_ERRORS - 1
        with pytest.raises(NotBeforeUpgrade, match="sagas with retry_errors"):
            await node.node.requests.submit(replace(saga(plan("a")), retry_errors=True))


async def test_a_saga_is_not_passed_on_to_an_older_leader() -> None:
    """That one would call the protocol unknown, and clients would believe that they had made a mistake."""
    replicas = Replicas(("n1", "n2", "n3"), understand={"n2": SAGAS - 1})
    async with running(configs(("n1", "n2", "n3"))[0], replicas.logs["n1"], ready=False) as node:
        replicas.logs["n1"].tell(Leadership(term=1, leader="n2", is_leader=False))
        with pytest.raises(NotBeforeUpgrade, match="n2 announces level 4"):
            await node.node.requests.submit(saga(plan("a")))
        replicas.understand["n2"] = SAGAS
        with pytest.raises(NotLeader):
            await node.node.requests.submit(saga(plan("a")))


async def test_cancelling_a_saga_that_has_timed_out_survives_a_leader_change(shop: Shop) -> None:
    shop.rules = dict.fromkeys(("do p", "halt p"), lambda _: http(503, {}))
    gid = await shop.begin(*CHAIN)
    await shop.until("do p")
    expire(shop.led.running, gid)
    await shop.until("halt p")
    assert (await shop.led.requests.abort(gid, "cancelled", 0.01)).decision is None
    await shop.lead_anew()
    shop.rules = {}
    txn = await shop.ended(gid)
    assert (txn.decision, txn.reason, txn.retryable) == (ABORT, "cancelled", False)


@pytest.mark.parametrize("after", ["a", ""], ids=["sequential", "parallel"])
@pytest.mark.parametrize(("size", "decision"), [(30_000, COMMIT), (40_000, ABORT)])
async def test_results_that_together_overfill_a_retry_step_prevent_the_commit(shop, after, size, decision):
    shop.rules = {f"do {name}": {"state": "done", "result": "x" * size} for name in "ab"}
    last = plan("r", RETRY, "ab", payload=[{"$result": "a"}, {"$result": "b"}])
    gid = await shop.begin(plan("a"), plan("b", after=after), last)
    assert (await shop.ended(gid)).decision is decision


async def test_a_completion_with_a_long_whole_decimal_stores_valid_json(shop: Shop) -> None:
    shop.rules = {"do a": {"state": "started"}}
    gid = await shop.begin(plan("a"))
    await eventually(lambda: "a" in shop.led.driver.tally(gid).steps)
    for number in (b"12345678901234567.00", b"12345678901234567.0"):
        path = f"/v1/transactions/{gid}/branches/a/complete"
        assert (await shop.led.running.call("POST", path, raw=b'{"result":%s}' % number)).status == 200
    assert result_of(shop.txn(gid).branches[0]) == b"12345678901234567.0"


async def test_the_last_error_of_a_step_stays_visible_during_its_next_attempt(shop: Shop) -> None:
    failures = [{"code": "pending", "reason": "too_slow"}]
    shop.rules["do r"] = lambda _: http(503, failures.pop() if failures else {"code": "pending"})
    gid = await shop.begin(*CHAIN)
    await eventually(lambda: shop.heard.count("do r") > 2)
    (waiting,) = shop.led.driver.waiting_for(shop.txn(gid))
    assert waiting.trouble == "too_slow"
