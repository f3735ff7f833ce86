"""Message delivery: every message arrives eventually, and a failing participant delays no other."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from outlast.cluster.replication.clock import Clock, SystemClock
from outlast.coordinator.config import Limits, Timing
from outlast.coordinator.connections import Connections, NotConnected, PostFailed
from outlast.coordinator.leader.delivery.backoff import PATIENT_TRIES, SELDOM_S, Backoff
from outlast.coordinator.leader.delivery.delivery import Delivery
from outlast.coordinator.leader.delivery.queues import (
    BATCH_BYTES,
    BATCH_WORKERS,
    SINGLE_WORKERS,
    STRAGGLER_WORKERS,
    ParticipantStatus,
    Postponer,
)
from outlast.coordinator.leader.delivery.response_times import FEW
from outlast.coordinator.ledger.verdicts import Participant
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Answer,
    Commit,
    Contradicted,
    Do,
    Halt,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    Request,
    StaleEpoch,
    Stamp,
    Undo,
)
from outlast.coordinator.reading.json_text import json_bytes
from outlast.coordinator.wire import MSGPACK_TYPE
from tests.support.clocks import FakeClock
from tests.support.nodes import QUICK
from tests.support.participants import (
    Heard,
    Rule,
    ScriptedParticipant,
    batch,
    hang,
    honest,
    http,
    on,
    refusing,
    saying,
    vote,
)
from tests.support.waiting import eventually, turns


def prepare(number: int, payload: bytes = b"null", branch: str = "b") -> Prepare:
    return Prepare(gid=f"test-1-{number}", branch=branch, payload=payload)


STEP = Do(gid="test-1-1", branch="b", payload=b"null")


def commit(number: int) -> Commit:
    return Commit(gid=f"test-1-{number}", branch="b")


def abort(number: int) -> Abort:
    return Abort(gid=f"test-1-{number}", branch="b")


@dataclass(slots=True, eq=False)
class Sender:
    """A delivery, and what came back through it."""

    delivery: Delivery
    answers: list[Answer] = field(default_factory=list)
    floor: str | None = None

    def send(self, server: ScriptedParticipant, *messages: Request, batch: bool = False, name: str = "stock") -> None:
        for message in messages:
            self.delivery.send(Participant(name=name, url=server.url, batch=batch), message)

    def answered(self, *messages: Request) -> Callable[[], bool]:
        wanted = {(message.gid, message.branch) for message in messages}
        return lambda: {(answer.gid, answer.branch) for answer in self.answers} >= wanted


def make(
    limits: Limits | None = None,
    timing: Timing | None = None,
    clock: Clock | None = None,
    stamp: Callable[[], Stamp] | None = None,
) -> Sender:
    answers: list[Answer] = []
    sender: Sender
    delivery = Delivery(
        clock=clock or SystemClock(),
        limits=limits or Limits(),
        timing=timing or QUICK,
        stamp=stamp or (lambda: Stamp(epoch=7, floor=sender.floor, coordinators=("http://c",))),
        on_answers=answers.extend,
        token_for=lambda _name: "a-token-for-participants",
        rng=random.Random(1),
    )
    sender = Sender(delivery, answers)
    return sender


def workers() -> list[str]:
    """What deliveries are doing."""
    return [text for text in map(repr, asyncio.all_tasks()) if f"coro=<{Delivery.__name__}." in text]


@pytest.fixture
async def sender() -> AsyncIterator[Sender]:
    made = make()
    yield made
    await made.delivery.close()
    assert not workers()
    assert not made.delivery.channels


# ------------------------------------------------------------------------------------------------ what is said


async def test_messages_and_answers(sender: Sender, scripted: ScriptedParticipant) -> None:
    sender.floor = "test-1-1"
    sender.delivery.send(
        Participant(name="stock", url=scripted.url, batch=False),
        prepare(1, b'{"a":1}'),
        expires_s=SystemClock().monotonic_s() + 100,
    )
    await eventually(sender.answered(prepare(1)))
    sender.send(scripted, commit(1), abort(2))
    await eventually(sender.answered(commit(1), abort(2)))
    first, *rest = scripted.heard
    assert first.path == "/prepare"
    left_ms = first.body["deadline_ms"]
    assert 90_000 < left_ms <= 100_000
    assert first.body == {
        "gid": "test-1-1",
        "branch": "b",
        "epoch": 7,
        "floor": "test-1-1",
        "payload": {"a": 1},
        "deadline_ms": left_ms,
        "coordinators": ["http://c"],
    }
    assert first.headers["authorization"] == "Bearer a-token-for-participants"
    assert {heard.path for heard in rest} == {"/commit", "/abort"}
    assert rest[0].body == {"gid": rest[0].body["gid"], "branch": "b", "epoch": 7, "floor": "test-1-1"}
    assert set(map(type, sender.answers)) == {Prepared, Acked}
    assert sender.delivery.owed("stock") == 0
    assert sender.delivery.owed("nobody") == 0


async def test_batches_are_msgpack_and_contain_the_queued_messages(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    messages: list[Request] = [prepare(n) for n in range(300)]
    sender.send(scripted, *messages, batch=True)
    await eventually(sender.answered(*messages))
    assert {heard.path for heard in scripted.heard} == {"/batch"}
    assert {heard.content_type for heard in scripted.heard} == {MSGPACK_TYPE}
    assert sorted((len(heard.items) for heard in scripted.heard), reverse=True) == [256, 44]
    assert len(sender.answers) == 300


async def test_large_payloads_make_short_batches(sender: Sender, scripted: ScriptedParticipant) -> None:
    payload = b'"%s"' % (b"x" * 60_000)
    messages: list[Request] = [prepare(n, payload) for n in range(40)]
    sender.send(scripted, *messages, batch=True)
    await eventually(sender.answered(*messages))
    assert max(len(heard.items) for heard in scripted.heard) == BATCH_BYTES // len(payload) + 1


async def test_messages_that_arrive_during_a_request_form_the_next_batch(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    released = asyncio.Event()

    async def when_released(heard: Heard) -> bytes:
        await released.wait()
        return honest(heard)

    scripted.rule = when_released
    sender.send(scripted, prepare(1), batch=True)
    await eventually(lambda: len(scripted.heard) == 1)
    sender.send(scripted, prepare(2), batch=True)
    await eventually(lambda: len(scripted.heard) == BATCH_WORKERS)
    more: list[Request] = [prepare(n) for n in range(3, 103)]
    for message in more:
        sender.send(scripted, message, batch=True)
        await turns(1)
    assert len(scripted.heard) == BATCH_WORKERS
    released.set()
    await eventually(sender.answered(*more))
    assert len(scripted.heard) == BATCH_WORKERS + 1
    assert len(scripted.heard[-1].items) == 100


async def test_a_payload_that_msgpack_cannot_hold_makes_the_batch_json(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    values = [2**70, "\ud800", [[["deep"]]]]
    messages: list[Request] = [prepare(n, json_bytes(value)) for n, value in enumerate(values)]
    sender.send(scripted, *messages, batch=True)
    await eventually(sender.answered(*messages))
    assert scripted.heard[0].content_type == "application/json"
    assert [item["payload"] for item in scripted.heard[0].items] == values


async def test_single_messages_go_side_by_side_up_to_a_limit(sender: Sender, scripted: ScriptedParticipant) -> None:
    released = asyncio.Event()

    async def when_released(heard: Heard) -> bytes:
        await released.wait()
        return honest(heard)

    scripted.rule = when_released
    messages: list[Request] = [prepare(n) for n in range(100)]
    sender.send(scripted, *messages)
    await eventually(lambda: len(scripted.heard) == SINGLE_WORKERS)
    await turns(20)
    assert len(scripted.heard) == SINGLE_WORKERS
    sender.send(scripted, commit(999))
    await eventually(lambda: len(scripted.heard) == SINGLE_WORKERS + 1)
    assert scripted.heard[-1].call == "commit", "decisions do not wait for prepares: they may be what those wait for"
    released.set()
    await eventually(sender.answered(*messages, commit(999)))
    assert scripted.connections == SINGLE_WORKERS + 1


# ------------------------------------------------------------------------------------------------ replaced


async def test_an_abort_takes_the_place_of_a_prepare_that_never_left(sender: Sender) -> None:
    gone = ScriptedParticipant()
    sender.send(gone, prepare(1))
    await eventually(lambda: sender.delivery.channels.status()["stock"].down)
    sender.send(gone, abort(1))
    assert sender.delivery.owed("stock") == 1
    async with gone:
        await eventually(sender.answered(abort(1)))
        assert gone.calls() == ["abort"]


async def test_a_first_prepare_can_be_taken_back_until_it_leaves(sender: Sender, scripted: ScriptedParticipant) -> None:
    """Who has heard of nothing has nothing to undo: no abort is owed."""
    stock = Participant(name="stock", url=scripted.url, batch=False)
    sender.delivery.send(stock, prepare(1), first=True)
    assert sender.delivery.take_back("stock", "test-1-1", "b")
    assert not sender.delivery.take_back("stock", "test-1-1", "b")
    assert sender.delivery.owed("stock") == 0
    scripted.rule = hang
    sender.delivery.send(stock, prepare(2), first=True)
    sender.delivery.send(stock, prepare(3), first=False)  # such as one that another leader may have sent before
    assert not sender.delivery.take_back("stock", "test-1-3", "b")
    await eventually(lambda: len(scripted.heard) == 2)
    assert not sender.delivery.take_back("stock", "test-1-2", "b")
    assert [heard.body["gid"] for heard in scripted.heard] == ["test-1-2", "test-1-3"]


async def test_a_message_that_may_have_arrived_cannot_be_taken_back(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    async def break_off(_: Heard) -> None:
        pass

    scripted.rule = break_off
    sender.delivery.send(Participant(name="stock", url=scripted.url, batch=True), prepare(1), first=True)
    await eventually(lambda: sender.delivery.channels["stock"].failures > 2)
    assert not sender.delivery.take_back("stock", "test-1-1", "b")


@pytest.mark.parametrize("failure", [NotConnected("refused"), PostFailed("it broke")])
@pytest.mark.parametrize(
    ("ending", "answer"),
    [
        (Undo(gid="test-1-1", branch="b"), Acked(gid="test-1-1", branch="b")),
        (Halt(gid="test-1-1", branch="b"), Refused(gid="test-1-1", branch="b", reason="it was never sent")),
    ],
)
async def test_a_step_counts_as_unsent_only_if_no_connection_was_made(
    sender: Sender, monkeypatch: pytest.MonkeyPatch, ending: Request, answer: Answer, failure: PostFailed
) -> None:
    """A connection that broke may have carried it."""
    gone, fails, is_unheard = (
        Participant(name="gone", url="http://x", batch=False),
        asyncio.Event(),
        type(failure) is NotConnected,
    )

    async def tried(*_: object, **__: object) -> None:
        await fails.wait()
        raise failure

    monkeypatch.setattr(Connections, "post", tried)
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: 60.0)
    for is_ended_meanwhile in (True, False):
        sender.delivery.send(gone, STEP, first=True)
        await turns(3)
        assert not sender.delivery.take_back("gone", "test-1-1", "b")
        if is_ended_meanwhile:
            sender.delivery.send(gone, ending)
        fails.set()
        await eventually(lambda: not workers())
        if is_ended_meanwhile:
            assert sender.answers == [answer] * is_unheard
        else:
            assert sender.delivery.take_back("gone", "test-1-1", "b") is is_unheard
        fails.clear()
        sender.delivery.withdraw("gone", "test-1-1", "b")


async def test_an_expired_prepare_is_not_sent(sender: Sender, scripted: ScriptedParticipant) -> None:
    stock, now_s = Participant(name="stock", url=scripted.url, batch=False), SystemClock().monotonic_s()
    for number in range(100):
        sender.delivery.send(stock, prepare(number), expires_s=now_s, first=True)
    sender.delivery.send(stock, prepare(100), expires_s=now_s + 100, first=True)
    await eventually(sender.answered(prepare(100)))
    assert len(scripted.heard) == 1
    assert all(sender.delivery.take_back("stock", f"test-1-{number}", "b") for number in range(100))


async def test_decisions_go_first_while_a_participant_is_down(sender: Sender) -> None:
    late = ScriptedParticipant()
    messages: list[Request] = [*(prepare(n) for n in range(40)), *(commit(n) for n in range(100, 140))]
    sender.send(late, *messages)
    await eventually(lambda: sender.delivery.channels["stock"].failures > 1)
    async with late:
        await eventually(sender.answered(*messages))
    assert late.calls()[0] == "commit"


async def test_a_deposed_leader_sends_nothing_even_while_probing_a_participant(sender: Sender) -> None:
    late = ScriptedParticipant(hang)
    sender.send(late, *(prepare(number) for number in range(5)))
    await eventually(lambda: sender.delivery.channels["stock"].failures > 1)
    async with late:
        await eventually(lambda: late.heard)
        assert workers()
        sender.delivery.clear()
        await eventually(lambda: not late.open)
        await turns(20)
        assert len(late.heard) == 1
        assert not workers()


async def test_a_down_participant_is_probed_with_prepares_when_no_decision_is_left(sender: Sender) -> None:
    late = ScriptedParticipant()
    sender.send(late, prepare(1), commit(2))
    await eventually(lambda: sender.delivery.channels["stock"].failures > 1)
    sender.delivery.withdraw("stock", "test-1-2", "b")
    async with late:
        await eventually(sender.answered(prepare(1)))


async def test_a_stalled_participant_gets_few_new_transactions(scripted: ScriptedParticipant) -> None:
    clock = FakeClock()
    sender, released = make(clock=clock), asyncio.Event()

    async def when_released(heard: Heard) -> bytes:
        await released.wait()
        return honest(heard)

    scripted.rule = when_released
    messages: list[Request] = [prepare(number) for number in range(FEW)]
    sender.send(scripted, *messages[:-1], batch=True)
    clock.pass_s(10)
    assert sender.delivery.wait_s("stock", None) == 0, "a few are always let in"
    sender.send(scripted, messages[-1], batch=True)
    assert sender.delivery.wait_s("stock", None) == 0
    clock.pass_s(QUICK.participant_queue_s)
    assert sender.delivery.wait_s("stock", None) > 0
    sender.send(scripted, *(abort(number) for number in range(FEW)), batch=True)
    assert sender.delivery.wait_s("stock", None) > 0, "an abort in the place of a prepare has waited as long"
    released.set()
    await eventually(lambda: sender.delivery.owed("stock") == 0)
    assert sender.delivery.wait_s("stock", None) == sender.delivery.wait_s("nobody", None) == 0
    await sender.delivery.close()


async def test_contradicted_branches_do_not_block_admission(scripted: ScriptedParticipant) -> None:
    """It stays until an operator has seen to it, and says nothing of how busy the participant is."""
    clock = FakeClock()
    sender = make(clock=clock)
    scripted.rule = on("commit", saying({"state": "aborted"}, status=409))
    commits: list[Request] = [commit(number) for number in range(2 * FEW)]
    prepares: list[Request] = [prepare(number) for number in range(2 * FEW)]
    sender.send(scripted, *prepares)
    await eventually(sender.answered(*prepares))
    sender.answers.clear()
    sender.send(scripted, *commits)
    await eventually(sender.answered(*commits))
    clock.pass_s(3600)
    assert sender.delivery.owed("stock") == 2 * FEW
    assert sender.delivery.wait_s("stock", None) == 0
    assert not sender.delivery.channels["stock"].counted, "with each new transaction all of these are looked at"
    assert not sender.delivery.channels["stock"].holding
    scripted.rule = honest
    sender.delivery.moved(Participant(name="stock", url=scripted.url, batch=False))
    await eventually(lambda: sender.delivery.owed("stock") == 0)
    assert not sender.delivery.channels["stock"].counted
    await sender.delivery.close()


@pytest.mark.parametrize(
    "answer", [saying({"code": "defect"}, status=500), saying({"code": "pending", "reason": "frozen"}, status=503)]
)
async def test_messages_that_always_fail_do_not_block_admission_forever(
    scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch, answer: Rule
) -> None:
    """Else a few branches that it cannot deal with would be the last that it was ever given."""
    monkeypatch.setattr("outlast.coordinator.leader.delivery.delivery.STUCK_TRIES", 3)
    clock = FakeClock()
    sender = make(clock=clock)
    scripted.rule = on("commit", answer)
    commits: list[Request] = [commit(number) for number in range(2 * FEW)]
    sender.send(scripted, *commits)
    clock.pass_s(3600)
    assert sender.delivery.wait_s("stock", None) > 0
    await eventually(lambda: sender.delivery.wait_s("stock", None) == 0)
    assert sender.delivery.owed("stock") == 2 * FEW
    await sender.delivery.close()


async def test_the_answer_to_a_replaced_message_does_not_count(sender: Sender, scripted: ScriptedParticipant) -> None:
    released = asyncio.Event()

    async def when_released(heard: Heard) -> bytes:
        await released.wait()
        return honest(heard)

    scripted.rule = on("prepare", when_released)
    sender.send(scripted, prepare(1))
    await eventually(lambda: scripted.heard)
    sender.send(scripted, abort(1))
    await eventually(lambda: sender.answers)
    released.set()
    sender.send(scripted, prepare(2))
    await eventually(sender.answered(prepare(2)))
    assert [type(answer) for answer in sender.answers] == [Acked, Prepared]
    assert sender.delivery.owed("stock") == 0


async def test_a_message_that_is_replaced_before_its_worker_starts(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    sender.send(scripted, prepare(1))
    sender.send(scripted, abort(1))
    sender.send(scripted, prepare(2))
    await eventually(sender.answered(abort(1), prepare(2)))
    assert sorted(scripted.calls()) == ["abort", "prepare"]


# ------------------------------------------------------------------------------------------------ down and up


async def test_a_participant_that_is_down_is_tried_until_it_is_back(sender: Sender) -> None:
    late = ScriptedParticipant()
    messages: list[Request] = [prepare(n) for n in range(200)]
    sender.send(late, *messages)
    await eventually(lambda: sender.delivery.channels["stock"].failures > 3)
    status = sender.delivery.channels.status()["stock"]
    assert (status.owed, status.down) == (200, True)
    assert "no connection" in str(status.trouble)
    async with late:
        await eventually(sender.answered(*messages))
        status = sender.delivery.channels.status()["stock"]
        assert (status.owed, status.down, status.trouble) == (0, False, None)
        assert late.connections == SINGLE_WORKERS, "once it is back, everything goes at once"


async def test_one_worker_at_a_time_probes_a_participant_that_is_down(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    tried: list[int] = []

    async def break_off(heard: Heard) -> None:
        tried.append(scripted.open)

    scripted.rule = break_off
    messages: list[Request] = [prepare(n) for n in range(100)]
    sender.send(scripted, *messages)
    await eventually(lambda: sender.delivery.channels["stock"].failures > 2)
    del tried[:]
    more: list[Request] = [prepare(n) for n in range(100, 120)]
    sender.send(scripted, *more)
    await eventually(lambda: len(tried) > 10)
    assert max(tried) <= 1
    scripted.rule = honest
    await eventually(sender.answered(*messages, *more))


def test_the_backoff_doubles_up_to_its_cap_with_jitter() -> None:
    backoff = Backoff(Timing(backoff_min_s=0.05, backoff_max_s=2.0), random.Random(42))
    for failures in range(200):
        ceiling = min(2.0, 0.05 * 2**failures) if failures < 10 else 2.0
        delays = [backoff.rest_s(failures) for _ in range(20)]
        assert all(ceiling / 2 <= delay <= ceiling for delay in delays), failures
        assert len(set(delays)) == 20


async def test_a_sign_of_life_is_answered_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sender = make()
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: 60.0)
    late = ScriptedParticipant()
    sender.send(late, prepare(1), commit(2))
    await eventually(
        lambda: sender.delivery.channels.status()["stock"].down and sender.delivery.channels["stock"].down_timer
    )
    timer = sender.delivery.channels["stock"].down_timer
    assert timer is not None
    async with late:
        sender.delivery.wake("stock")
        assert timer.cancelled()
        await eventually(sender.answered(prepare(1), commit(2)))
        assert sender.delivery.channels["stock"].failures == 0
        sender.delivery.wake("stock")
        sender.delivery.wake("nobody")
        await sender.delivery.close()


async def test_a_false_sign_of_life_does_not_reset_the_backoff(
    sender: Sender, caplog: pytest.LogCaptureFixture
) -> None:
    gone = ScriptedParticipant()
    sender.send(gone, prepare(1))
    for count in range(1, 8):
        await eventually(lambda count=count: sender.delivery.channels["stock"].failures >= count)  # type: ignore[misc]
        sender.delivery.wake("stock")
    assert "is back" not in caplog.text
    assert caplog.text.count("participant stock") == 1


@pytest.mark.parametrize("when", ["it rests", "it is asked"])
async def test_a_participant_without_messages_is_not_reported_as_down(
    sender: Sender, scripted: ScriptedParticipant, when: str
) -> None:
    """Nobody would find out that it is back: the alarm would go on until its next transaction."""
    asked, go_on = asyncio.Event(), asyncio.Event()

    async def break_off(_: Heard) -> None:
        if sender.delivery.channels.status()["stock"].down and when == "it is asked":
            asked.set()
            await go_on.wait()

    scripted.rule = break_off
    sender.send(scripted, commit(1), commit(2))
    channel = sender.delivery.channels["stock"]
    await (asked.wait() if when == "it is asked" else eventually(lambda: channel.down_timer))
    sender.delivery.withdraw("stock", commit(1).gid, "b")
    assert sender.delivery.channels.status()["stock"].down
    sender.delivery.withdraw("stock", commit(2).gid, "b")
    go_on.set()
    await eventually(lambda: not any(queue.workers for queue in channel.queues.values()))
    assert sender.delivery.channels.status()["stock"] == ParticipantStatus(owed=0, down=False, trouble=None)
    scripted.rule = honest
    sender.send(scripted, commit(3))
    await eventually(sender.answered(commit(3)))


async def test_a_moved_participant_is_reached_at_its_new_url(scripted: ScriptedParticipant) -> None:
    sender = make(timing=Timing(backoff_min_s=2.0, backoff_max_s=2.0))
    gone = ScriptedParticipant()
    scripted.rule = lambda heard: http(503, {}) if not sender.answers else honest(heard)
    sender.send(gone, prepare(1), commit(2))
    await eventually(lambda: sender.delivery.channels["stock"].down_timer)
    sender.delivery.moved(Participant(name="stock", url=scripted.url, batch=True))
    await eventually(lambda: scripted.heard)
    scripted.rule = honest
    sender.delivery.moved(Participant(name="stock", url=scripted.url, batch=True))
    await eventually(sender.answered(prepare(1), commit(2)))
    assert {heard.call for heard in scripted.heard} == {"batch"}
    sender.delivery.moved(Participant(name="nobody", url=scripted.url, batch=True))
    await sender.delivery.close()


async def test_messages_hanging_at_the_old_url_are_resent_to_the_new_one_at_once(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    async with ScriptedParticipant(hang) as old:
        messages: list[Request] = [prepare(1), *(commit(number) for number in range(2, 2 + 2 * SINGLE_WORKERS))]
        sender.send(old, *messages)
        await eventually(lambda: len(old.heard) == SINGLE_WORKERS + 1)
        sender.delivery.moved(Participant(name="stock", url=scripted.url, batch=False))
        await eventually(sender.answered(*messages), within_s=QUICK.participant_timeout_s / 2)
        old.rule = honest
        old.cut()
        await eventually(lambda: not workers())
        assert len(sender.answers) == len(messages), "what the old place says does not count"
        assert sender.delivery.channels.status()["stock"] == ParticipantStatus(owed=0, down=False, trouble=None)


async def test_badly_answered_messages_are_resent_when_a_participant_moves(scripted: ScriptedParticipant) -> None:
    sender = make(timing=Timing(backoff_min_s=2.0, backoff_max_s=2.0))
    scripted.rule = saying({"vote": "perhaps"})
    sender.send(scripted, prepare(1), prepare(2))
    await eventually(lambda: len(sender.delivery.channels["stock"].queues) and _postponed(sender) == 2)
    scripted.rule = honest
    sender.delivery.moved(Participant(name="stock", url=scripted.url, batch=False))
    await eventually(sender.answered(prepare(1), prepare(2)))
    assert _postponed(sender) == 0
    assert scripted.connections == 4, "its name is looked up again"
    await sender.delivery.close()


def _postponed(sender: Sender) -> int:
    return sum(len(queue.postponed) for queue in sender.delivery.channels["stock"].queues.values())


async def test_a_dead_participant_never_delays_a_healthy_one(sender: Sender, scripted: ScriptedParticipant) -> None:
    async with ScriptedParticipant(hang) as hanging:
        gone = ScriptedParticipant()
        sender.send(gone, *[prepare(n, branch="gone") for n in range(50)], name="gone")
        sender.send(hanging, *[prepare(n, branch="hanging") for n in range(50)], name="hanging")
        for number in range(50):
            sender.send(scripted, prepare(number))
            await eventually(sender.answered(prepare(number)))
        assert {answer.branch for answer in sender.answers} == {"b"}
        assert (sender.delivery.owed("gone"), sender.delivery.owed("hanging")) == (50, 50)
        sender.delivery.clear()


async def test_a_participant_that_hangs_is_given_up_and_tried_again(scripted: ScriptedParticipant) -> None:
    sender = make(timing=Timing(backoff_min_s=0.005, backoff_max_s=0.05, participant_timeout_s=0.05))
    scripted.rule = hang
    sender.send(scripted, prepare(1))
    await eventually(lambda: len(scripted.heard) > 1)
    scripted.rule = honest
    await eventually(sender.answered(prepare(1)))
    await sender.delivery.close()


@pytest.mark.parametrize("batch", [False, True], ids=["single", "batch"])
@pytest.mark.parametrize("company", [0, 4])
@pytest.mark.parametrize("hanging", [1, STRAGGLER_WORKERS + 1])
async def test_decisions_without_an_answer_keep_no_other_message_waiting(
    scripted: ScriptedParticipant, batch: bool, company: int, hanging: int
) -> None:
    sender = make(timing=replace(QUICK, participant_timeout_s=0.1))
    lost: list[Request] = [commit(number) for number in range(100, 100 + hanging)]
    gids = {message.gid for message in lost}
    scripted.rule = lambda heard: honest(heard) if gids.isdisjoint(item["gid"] for item in heard.items) else hang(heard)
    others: list[Request] = [commit(number) for number in range(1, 1 + company)]
    sender.send(scripted, *lost, *others, batch=batch)
    await eventually(lambda: scripted.calls(lost[0].gid).count("commit") > 2)
    for number in range(10, 14):
        # They are alone with those, so that nothing else shows that the participant is up.
        sender.send(scripted, prepare(number), batch=batch)
        await eventually(sender.answered(*others, prepare(number)))
    scripted.rule = honest
    await eventually(sender.answered(*lost))
    assert sender.delivery.owed("stock") == 0
    await sender.delivery.close()


@pytest.mark.slow
async def test_a_participant_that_was_silent_gets_batches_again(scripted: ScriptedParticipant) -> None:
    """Only the first requests without an answer may have been delayed by one of their messages."""
    sender = make(limits=Limits(max_batch=20), timing=replace(QUICK, participant_timeout_s=0.1))
    scripted.rule = hang
    messages: list[Request] = [commit(number) for number in range(400)]
    sender.send(scripted, *messages, batch=True)
    await eventually(lambda: len(scripted.heard) > 12)
    silent = len(scripted.heard)
    scripted.rule = honest
    await eventually(sender.answered(*messages))
    alone = sum(len(heard.items) == 1 for heard in scripted.heard[silent:])
    assert alone < BATCH_WORKERS * 20 + silent + FEW
    await sender.delivery.close()


# ------------------------------------------------------------------------------------------------ bad answers

HOSTILE: list[tuple[str, bytes | None]] = [
    ("garbage", b"\x00\xff\x00\xff"),
    ("hanging up", None),
    ("500", http(500, {"vote": "prepared"})),
    ("redirect", http(307, b"", headers={"Location": "http://127.0.0.1:9/"})),
    ("404", http(404, {"vote": "prepared"})),
    ("204", b"HTTP/1.1 204 No Content\r\n\r\n"),
    ("huge", http(200, b'{"vote":"prepared","x":"' + b"x" * (1 << 20) + b'"}')),
    ("bomb", http(200, b"\x1f\x8b\x08\x00", headers={"Content-Encoding": "gzip"})),
    ("empty", http(200, b"")),
    ("not JSON", http(200, b"{")),
    ("not UTF-8", http(200, b'{"vote":"\xff"}')),
    ("NaN", http(200, b'{"vote":"prepared","result":NaN}')),
    ("infinity", http(200, b'{"vote":"prepared","result":1e999}')),
    ("deep", http(200, b'{"vote":"prepared","result":' + b"[" * 5000 + b"]" * 5000 + b"}")),
    ("quite deep", http(200, b'{"vote":"prepared","result":' + b"[" * 300 + b"]" * 300 + b"}")),
    ("large result", http(200, {"vote": "prepared", "result": "\u6f22" * 20_000})),
    ("a list", http(200, [])),
    ("null", http(200, None)),
    ("no vote", http(200, {})),
    ("an unknown vote", http(200, {"vote": "maybe"})),
    ("a vote that is none", http(200, {"vote": ["prepared"]})),
    ("an ack to a prepare", http(200, {"state": "committed"})),
    ("committed to a prepare", http(409, {"state": "committed"})),
    ("a refusal without sense", http(200, {"vote": "refused", "reason": 7})),
    ("a refusal that may be tried", http(200, {"vote": "refused", "reason": "x", "retryable": "yes"})),
    ("a stale epoch without one", http(409, {"code": "stale_epoch"})),
    ("pending", http(503, {"code": "pending"})),
]


@pytest.mark.parametrize("raw", [case[1] for case in HOSTILE], ids=[case[0] for case in HOSTILE])
@pytest.mark.parametrize("batched", [False, True], ids=["single", "batch"])
async def test_an_invalid_answer_is_no_vote_and_is_retried(
    sender: Sender, scripted: ScriptedParticipant, raw: bytes | None, batched: bool
) -> None:
    scripted.rule = lambda _: raw
    sender.send(scripted, prepare(1), batch=batched)
    await eventually(lambda: len(scripted.heard) > 2)
    assert sender.answers == []
    assert sender.delivery.owed("stock") == 1
    scripted.rule = honest
    await eventually(sender.answered(prepare(1)))


@pytest.mark.parametrize(
    "item",
    [
        None,
        [],
        "prepared",
        {},
        {"vote": "prepared"},
        {"vote": "prepared", "status": "200"},
        {"vote": "prepared", "status": True},
        {"vote": "prepared", "status": 500},
        {"vote": "prepared", "status": 200, "result": "x" * (70 << 10)},
        {"vote": "prepared", "status": 200, "result": b"bytes"},
    ],
    ids=lambda item: repr(item)[:40],
)
async def test_a_bad_item_does_not_delay_the_rest_of_its_batch(
    sender: Sender, scripted: ScriptedParticipant, item: Any
) -> None:
    def spoil(heard: Heard) -> bytes:
        return batch([item if one["gid"] == "test-1-2" else {**vote(heard, one), "status": 200} for one in heard.items])

    scripted.rule = spoil
    sender.send(scripted, prepare(1), prepare(2), prepare(3), batch=True)
    await eventually(sender.answered(prepare(1), prepare(3)))
    await eventually(lambda: scripted.calls("test-1-2").count("prepare") > 2)
    assert scripted.calls("test-1-1") == ["prepare"]
    scripted.rule = honest
    await eventually(sender.answered(prepare(2)))


@pytest.mark.parametrize("raw", [batch([]), batch([{}] * 9), http(200, {}), http(400, {}), http(413, b""), b"\x00"])
async def test_a_message_that_fails_its_whole_batch_does_not_block_the_others(
    sender: Sender, scripted: ScriptedParticipant, raw: bytes
) -> None:
    def spoiled(heard: Heard) -> bytes:
        return raw if any(item["gid"] == "test-1-7" for item in heard.items) else honest(heard)

    scripted.rule = spoiled
    others: list[Request] = [prepare(n) for n in range(20) if n != 7]
    sender.send(scripted, *[prepare(n) for n in range(20)], batch=True)
    if raw == b"\x00":
        # No HTTP at all is the connection's trouble, and says nothing about the batch.
        await eventually(lambda: len(scripted.heard) > 3)
        assert {len(heard.items) for heard in scripted.heard} == {20}
        scripted.rule = honest
        others.append(prepare(7))
    await eventually(sender.answered(*others))
    scripted.rule = honest
    await eventually(sender.answered(prepare(7)))
    channel = sender.delivery.channels["stock"]
    more = 100
    while channel.most < 256:
        sender.send(scripted, prepare(more), batch=True)
        await eventually(sender.answered(prepare(more)))
        more += 1


async def test_varying_error_texts_do_not_flood_the_log(
    scripted: ScriptedParticipant, caplog: pytest.LogCaptureFixture
) -> None:
    clock = FakeClock()
    sender = make(clock=clock)
    scripted.rule = lambda heard: http(500, {"detail": f"no order {heard.body['gid']} at {len(scripted.heard)}"})
    sender.send(scripted, *(commit(number) for number in range(20)))
    await eventually(lambda: len(scripted.heard) > 60)
    assert caplog.text.count("no order") == 1
    clock.pass_s(60)
    await eventually(lambda: caplog.text.count("no order") == 2)
    await sender.delivery.close()


async def test_the_reason_why_batches_are_rejected_is_reported(sender: Sender, scripted: ScriptedParticipant) -> None:
    scripted.rule = saying({"code": "forbidden", "detail": "the token does not match the configured token"}, status=403)
    sender.send(scripted, prepare(1), batch=True)
    await eventually(lambda: sender.delivery.channels.status()["stock"].trouble)
    said = "POST /batch returned status 403: 'the token does not match the configured token'"
    assert sender.delivery.channels.status()["stock"].trouble == said


async def test_the_message_that_spoils_its_batch_is_found_once_and_soon(
    sender: Sender, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Votes of others must not wait until their transactions are over."""
    pauses: list[int] = []
    rest_s = Backoff.rest_s
    monkeypatch.setattr(Backoff, "rest_s", lambda self, failures: pauses.append(failures) or rest_s(self, failures))
    scripted.rule = lambda heard: http(500) if "test-1-0" in {item["gid"] for item in heard.items} else honest(heard)
    messages = [prepare(n) for n in range(256)]
    sender.send(scripted, *messages, batch=True)
    await eventually(sender.answered(*messages[1:]))
    assert max(pauses) <= 1, "they double with each failure that counts"
    found = len(scripted.heard)
    for number in range(300, 400):
        sender.send(scripted, prepare(number), batch=True)
        await eventually(sender.answered(prepare(number)))
    again = [heard for heard in scripted.heard[found:] if "test-1-0" in {item["gid"] for item in heard.items}]
    assert {len(heard.items) for heard in again} <= {1}


@pytest.mark.slow
async def test_a_message_that_spoils_its_batch_says_why_and_does_not_count_for_ever(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    def rule(heard: Heard) -> bytes:
        return http(500, {"detail": "no"}) if "test-1-0" in {item["gid"] for item in heard.items} else honest(heard)

    scripted.rule = rule
    sender.send(scripted, commit(0), batch=True)
    channel = sender.delivery.channels["stock"]
    await eventually(lambda: channel.failures)
    sender.send(scripted, commit(1), batch=True)
    await eventually(sender.answered(commit(1)))
    assert sender.delivery.channels.trouble_of("stock", "test-1-0", "b") == "POST /batch returned status 500: 'no'"
    await eventually(lambda: not channel.counted)
    assert sender.delivery.owed("stock") == 1
    scripted.rule = honest
    await eventually(sender.answered(commit(0)))


@pytest.mark.slow
async def test_messages_that_are_known_to_spoil_batches_do_not_hold_up_the_others(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    bad = {f"test-1-{number}" for number in range(40)}
    scripted.rule = lambda heard: http(500) if bad & {item["gid"] for item in heard.items} else honest(heard)
    sender.send(scripted, *(commit(number) for number in range(40)), batch=True)
    channel = sender.delivery.channels["stock"]
    await eventually(lambda: all(queued.breaks_batches for queued in channel.messages.values()))
    for number in range(100, 150):
        sender.send(scripted, commit(number), batch=True)
        await eventually(sender.answered(commit(number)))
    found = len(scripted.heard)
    await eventually(lambda: len(scripted.heard) > found + 100)
    assert {len(heard.items) for heard in scripted.heard[found:]} == {1}
    assert (channel.most, channel.failures, channel.resting) == (256, 0, False)


async def test_a_participant_that_answers_every_batch_badly_is_tried_once_in_a_while(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    scripted.rule = saying({}, status=500)
    messages: list[Request] = [prepare(n) for n in range(64)]
    sender.send(scripted, *messages, batch=True)
    await eventually(lambda: sender.delivery.channels["stock"].failures > 12)
    assert len(scripted.heard) < 30, "not one request for each message"
    assert sender.delivery.owed("stock") == 64
    scripted.rule = honest
    await eventually(sender.answered(*messages))


async def test_refusals_and_read_only_votes_are_answers(sender: Sender, scripted: ScriptedParticipant) -> None:
    scripted.rule = refusing("x" * 5000)
    sender.send(scripted, prepare(1))
    await eventually(lambda: sender.answers)
    (refused,) = sender.answers
    assert isinstance(refused, Refused)
    assert len(refused.reason) == 1000
    scripted.rule = saying({"vote": "read_only", "result": {"rows": 3}})
    sender.send(scripted, prepare(2))
    await eventually(sender.answered(prepare(2)))
    assert sender.answers[-1] == ReadOnly(gid="test-1-2", branch="b", result=b'{"rows":3}')
    assert sender.delivery.owed("stock") == 0


async def test_a_contradiction_is_reported_and_retried_forever(sender: Sender, scripted: ScriptedParticipant) -> None:
    scripted.rule = saying({"state": "aborted"}, status=409)
    sender.send(scripted, commit(1))
    await eventually(lambda: len(sender.answers) > 2)
    assert set(sender.answers) == {Contradicted(gid="test-1-1", branch="b", state="aborted")}
    assert sender.delivery.owed("stock") == 1
    scripted.rule = honest
    await eventually(lambda: sender.delivery.owed("stock") == 0)
    assert sender.answers[-1] == Acked(gid="test-1-1", branch="b")


@pytest.mark.parametrize(
    "failure", [saying({"detail": "no money"}, status=500), saying({"code": "pending", "reason": "no money"}, 503)]
)
async def test_the_last_failure_of_a_commit_is_shown_during_the_next_attempt(sender, scripted, failure):
    scripted.rule = failure
    sender.send(scripted, commit(1))
    await eventually(lambda: scripted.heard)
    scripted.rule = saying({"code": "pending"}, status=503)
    calls = len(scripted.heard)
    await eventually(lambda: len(scripted.heard) > calls + 2)
    assert "no money" in sender.delivery.channels.trouble_of("stock", "test-1-1", "b")


async def test_a_stale_epoch_is_no_vote_and_is_not_asked_again(sender: Sender, scripted: ScriptedParticipant) -> None:
    scripted.rule = saying({"code": "stale_epoch", "epoch": 9}, status=409)
    sender.send(scripted, prepare(1))
    await eventually(lambda: sender.answers)
    assert sender.answers == [StaleEpoch(gid="test-1-1", branch="b", epoch=9)]
    assert sender.delivery.wait_s("stock", None) == 0
    scripted.rule = honest
    sender.send(scripted, abort(1))
    await eventually(lambda: sender.delivery.owed("stock") == 0)
    assert scripted.calls() == ["prepare", "abort"]


async def test_a_decision_is_resent_after_a_stale_epoch_answer(sender: Sender, scripted: ScriptedParticipant) -> None:
    scripted.rule = saying({"code": "stale_epoch", "epoch": 9}, status=409)
    sender.send(scripted, commit(1))
    await eventually(lambda: len(scripted.heard) > 1)
    scripted.rule = honest
    await eventually(sender.answered(commit(1)))


async def test_a_message_with_a_short_backoff_does_not_wait_for_one_with_a_long_backoff(
    sender: Sender, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    rests_s = iter((60.0, 0.01))
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: next(rests_s))
    scripted.rule = lambda heard: honest(heard) if len(scripted.calls("test-1-2")) > 1 else http(200, {})
    sender.send(scripted, prepare(1))
    await eventually(lambda: _postponed(sender) == 1)
    sender.send(scripted, prepare(2))
    await eventually(sender.answered(prepare(2)))
    assert not sender.answered(prepare(1))()


async def test_a_pending_prepare_does_not_block_the_prepare_queue(
    sender: Sender, scripted: ScriptedParticipant
) -> None:
    """More branches wait for a lock than requests may be under way, and their locks' holder has not voted yet."""
    released = asyncio.Event()
    waiting = {f"test-1-{n}" for n in range(1, 2 * BATCH_WORKERS + 2)}

    async def locked(heard: Heard) -> bytes:
        if waiting.isdisjoint(item["gid"] for item in heard.items):
            return honest(heard)
        if not any(scripted.calls(item["gid"])[1:] for item in heard.items):
            return batch([{"code": "pending", "status": 503} for _ in heard.items])
        await released.wait()
        return honest(heard)

    scripted.rule = locked
    for number in range(1, 2 * BATCH_WORKERS + 2):
        sender.send(scripted, prepare(number), batch=True)
        await eventually(lambda number=number: len(scripted.calls(f"test-1-{number}")) > 1)
    sender.send(scripted, prepare(100), batch=True)
    await eventually(sender.answered(prepare(100)))
    assert len(sender.answers) == 1
    released.set()
    await eventually(lambda: len(sender.answers) == len(waiting) + 1)


@pytest.mark.parametrize(
    ("messages", "in_batches", "rests_s"),
    [
        ([prepare(1), prepare(2)], True, 0.005),
        ([prepare(1)], True, 0.5),  # there was no room, or it has been waited for already
        ([prepare(1)], False, 0.5),
        ([commit(1), commit(2)], True, 0.5),
        ([abort(1), commit(2)], True, 0.5),
    ],
)
async def test_only_stragglers_are_asked_for_again_at_once(
    scripted: ScriptedParticipant,
    monkeypatch: pytest.MonkeyPatch,
    messages: list[Request],
    in_batches: bool,
    rests_s: float,
) -> None:
    def first_is_pending(heard: Heard) -> bytes:
        if heard.call != "batch":
            return http(503, {"code": "pending"})
        said = [{**vote(heard, item), "status": 200} for item in heard.items[1:]]
        return batch([{"code": "pending", "status": 503}, *said])

    scripted.rule = first_is_pending
    sender = make(timing=Timing(backoff_min_s=0.5))
    rests: list[float] = []
    monkeypatch.setattr(Postponer, "postpone", lambda *asked: rests.append(asked[-1]))
    sender.send(scripted, *messages, batch=in_batches)
    await eventually(lambda: rests)
    assert rests == [rests_s]
    await sender.delivery.close()


async def test_a_commit_answered_with_an_abort_is_no_ack(sender: Sender, scripted: ScriptedParticipant) -> None:
    scripted.rule = saying({"state": "aborted"})
    sender.send(scripted, commit(1))
    await eventually(lambda: len(scripted.heard) > 2)
    assert sender.answers == []


async def test_an_unhandled_exception_loses_no_messages(
    scripted: ScriptedParticipant, caplog: pytest.LogCaptureFixture
) -> None:
    failures = iter([RuntimeError("planted")] * 2)

    def planted() -> Stamp:
        if (error := next(failures, None)) is not None:
            raise error
        return Stamp(epoch=7)

    sender = make(stamp=planted)
    messages: list[Request] = [prepare(n) for n in range(10)]
    sender.send(scripted, *messages, batch=True)
    await eventually(sender.answered(*messages))
    assert "unhandled exception in a delivery worker" in caplog.text
    assert next(failures, None) is None, "the planted failures were reached"
    await sender.delivery.close()


# ------------------------------------------------------------------------------------------------ the end


async def test_clear_cancels_requests_and_ignores_late_answers(sender: Sender, scripted: ScriptedParticipant) -> None:
    gone = ScriptedParticipant()
    scripted.rule = on("prepare", hang, otherwise=saying({}))
    sender.send(scripted, prepare(1), commit(2))
    sender.send(gone, prepare(3), name="gone")
    await eventually(lambda: len(scripted.heard) >= 2 and sender.delivery.channels.status()["gone"].down)
    channels = list(sender.delivery.channels.values())
    sender.delivery.clear()
    assert sender.delivery.channels.status() == {}
    await eventually(lambda: not workers())
    for channel in channels:
        assert channel.down_timer is None
        assert all(queue.timer is None for queue in channel.queues.values())
    assert sender.answers == []
    sender.send(scripted, commit(5))
    scripted.rule = honest
    await eventually(sender.answered(commit(5)))


async def test_no_answer_is_reported_after_clear(sender: Sender, scripted: ScriptedParticipant) -> None:
    for number in range(20):
        sender.send(scripted, prepare(number))
        await turns(number % 7)
        sender.delivery.clear()
        before = len(sender.answers)
        await turns(3)
        assert len(sender.answers) == before
    await eventually(lambda: not workers())


async def test_a_forgotten_participant_leaves_nothing_behind(sender: Sender, scripted: ScriptedParticipant) -> None:
    for number in range(30):
        name = f"p{number}"
        sender.send(scripted, prepare(number), name=name)
        await eventually(sender.answered(prepare(number)))
        sender.delivery.forget(name)
    assert sender.delivery.channels == {}
    await eventually(lambda: not scripted.open)
    gone = ScriptedParticipant()
    sender.send(gone, prepare(1), name="gone")
    await eventually(lambda: sender.delivery.channels["gone"].down_timer)
    channel = sender.delivery.channels["gone"]
    sender.delivery.forget("gone")
    sender.delivery.forget("gone")
    assert channel.down_timer is None
    assert sender.delivery.channels.status() == {}


async def test_no_memory_per_message_remains(sender: Sender, scripted: ScriptedParticipant) -> None:
    for number in range(300):
        sender.send(scripted, prepare(number), batch=number % 2 == 0)
    for number in range(300):
        sender.send(scripted, commit(number), batch=number % 2 == 0)
    await eventually(lambda: sender.delivery.owed("stock") == 0)
    (channel,) = sender.delivery.channels.values()
    assert not channel.messages
    for queue in channel.queues.values():
        assert not queue.waiting
        assert not queue.postponed
    await eventually(lambda: not workers())
    assert all(queue.workers == 0 and queue.starting == 0 for queue in channel.queues.values())


# ------------------------------------------------------------------------------------------------ steps of sagas


def do(number: int, kind: str = "step") -> Do:
    return Do(gid=f"test-1-{number}", branch="b", payload=b"null", kind=kind)


@pytest.mark.parametrize("batch", [False, True])
async def test_slow_steps_delay_no_commit_and_cause_no_rejections(
    sender: Sender, scripted: ScriptedParticipant, batch: bool
) -> None:
    def answer(heard: Heard) -> Any:
        calls = {item.get("call", heard.call) for item in heard.items}
        return honest(heard) if calls <= {"prepare", "commit"} else hang(heard)

    scripted.rule = answer
    count = 2 * SINGLE_WORKERS
    sender.send(scripted, *[do(number) for number in range(count)], batch=batch)
    undos = [Undo(gid=f"test-1-{number}", branch="b") for number in range(count, 2 * count)]
    sender.send(scripted, *undos, batch=batch)
    await eventually(lambda: {"do", "undo"} <= set(scripted.calls()))
    commits: list[Request] = [commit(number) for number in range(1000, 1000 + count)]
    sender.send(scripted, *commits, batch=batch)
    await eventually(sender.answered(*commits))
    assert sender.delivery.wait_s("stock", None) == 0.0
    assert (sender.delivery.owed("stock"), sender.delivery.owed("stock", steps=True)) == (0, 2 * count)


async def test_a_step_without_an_answer_keeps_no_other_one_waiting(scripted: ScriptedParticipant) -> None:
    """It may take minutes: the participant is not down because of it."""
    sender = make(timing=replace(QUICK, participant_timeout_s=0.05))
    scripted.rule = lambda heard: hang(heard) if heard.body["gid"] == "test-1-0" else honest(heard)
    sender.send(scripted, do(0))
    await eventually(lambda: len(scripted.heard) > 2)
    sender.send(scripted, do(1))
    await eventually(sender.answered(do(1)))
    assert not sender.delivery.channels.status()["stock"].down
    assert sender.delivery.channels.trouble_of("stock", "test-1-0", "b") == "no answer within 0.05 s"
    await sender.delivery.close()


async def test_a_step_that_keeps_back_the_answers_of_a_batch_ends_up_alone(scripted: ScriptedParticipant) -> None:
    sender = make(timing=replace(QUICK, participant_timeout_s=0.05))
    scripted.rule = lambda heard: hang(heard) if "test-1-5" in [item["gid"] for item in heard.items] else honest(heard)
    messages: list[Request] = [do(number) for number in range(20)]
    sender.send(scripted, *messages, batch=True)
    await eventually(sender.answered(*messages[:5], *messages[6:]))
    assert sender.delivery.owed("stock", steps=True) == 1
    await sender.delivery.close()


def test_a_step_that_keeps_failing_is_tried_seldom() -> None:
    rests = [Backoff(Timing()).of_step_s(tries) for tries in range(30)]
    assert max(rests[:PATIENT_TRIES]) <= 2.0
    assert 30.0 <= min(rests[PATIENT_TRIES + 6 :]) <= max(rests) <= SELDOM_S


async def test_waiting_for_a_slow_step_does_not_lengthen_its_backoff(sender, scripted, monkeypatch):
    working, failing = saying({"code": "pending"}, status=503), saying({"code": "pending", "reason": "x"}, status=503)
    rules, backoffs = [working] * 20 + [failing] * 2 + [honest], []
    scripted.rule = lambda heard: rules[len(scripted.calls(heard.body["gid"])) - 1](heard)
    monkeypatch.setattr(Backoff, "of_step_s", lambda _, tries: backoffs.append(tries) or 0.001)
    sender.send(scripted, do(0))
    await eventually(sender.answered(do(0)))
    assert backoffs == [0, 1]


async def test_a_step_in_backoff_is_retried_when_its_participant_comes_back(
    sender: Sender, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    scripted.rule = saying({"code": "pending", "reason": "no money"}, status=503)
    rested: list[int] = []
    monkeypatch.setattr(Backoff, "of_step_s", lambda _, tries: rested.append(tries) or 60.0)
    sender.send(scripted, do(0), commit(1))
    await eventually(lambda: rested and len(scripted.calls("test-1-1")) > 1)
    assert sender.delivery.channels.trouble_of("stock", "test-1-0", "b") == "no money"
    await scripted.stop()
    await eventually(lambda: sender.delivery.channels["stock"].failures)
    scripted.rule = honest
    await scripted.start()
    await eventually(sender.answered(do(0), commit(1)))
    assert rested == [0], "only steps rest for so long"
