"""The driver: a leader finishes every transaction, and a deposed leader stops acting."""

import asyncio
import tracemalloc
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, cast

import pytest

from outlast.cluster.replication.log import Leadership, NotProposed
from outlast.coordinator.config import Limits, Timing
from outlast.coordinator.errors import Gone, NotFound, NotKnownYet, NotLeader, OutcomeUnknown, Unprocessable
from outlast.coordinator.leader.delivery.backoff import Backoff
from outlast.coordinator.leader.floor import Floor
from outlast.coordinator.leader.group_commit import COMMANDS_UNDER_WAY, TURNS_FOR_COMPANY
from outlast.coordinator.leader.housekeeping import Housekeeper
from outlast.coordinator.leader.leader_time import LeaderTime
from outlast.coordinator.leader.metrics import Metrics
from outlast.coordinator.leader.requests import NewTransaction
from outlast.coordinator.ledger.commands import decode_command, encode_command
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.verdicts import Applied
from outlast.coordinator.levels import NEWEST
from outlast.coordinator.protocol.effects import Effect
from outlast.coordinator.protocol.entries import (
    Begun,
    BranchPlan,
    BranchVote,
    Decided,
    Ended,
    Enlisted,
    Entry,
    Forgotten,
    Header,
    Raised,
    Registered,
    Sealed,
    TookOver,
)
from outlast.coordinator.protocol.messages import Gid, Prepare
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.transaction import Decision, Transaction, VoteKind
from outlast.coordinator.protocol.two_phase import TwoPhaseCommit
from outlast.participants.server import Participant
from tests.support.clocks import FakeClock
from tests.support.logs import Replicas
from tests.support.nodes import RunningNode, configs, expire, running
from tests.support.participants import Heard, ScriptedParticipant, batch, hang, honest, http, on, refusing, saying
from tests.support.waiting import eventually, turns
from tests.unit.coordinator.leader.led import NODES, Led, on_hand


@pytest.fixture
async def led() -> AsyncIterator[Led]:
    """A node that leads."""
    async with on_hand() as led:
        await led.led()
        yield led


def new(*participants: str, key: str | None = None) -> NewTransaction:
    branches = tuple(BranchPlan(name=name, participant=name, payload=b"null") for name in participants)
    return NewTransaction(protocol="2pc", branches=branches, timeout_ms=10_000, key=key, body_hash=key and b"h")


# ------------------------------------------------------------------------------------------------ one transaction


async def test_a_commit_from_start_to_end(led: Led, scripted: ScriptedParticipant) -> None:
    await led.running.register("stock", scripted.url)
    gid = await led.begin("stock")
    await eventually(lambda: led.ledger.get(gid).ended_at is not None)
    assert scripted.calls(gid) == ["prepare", "commit"]
    of_it = [entry for entry in led.entries() if getattr(entry, "gid", None) == gid]
    assert [type(entry) for entry in of_it] == [Begun, Decided, Ended]
    assert led.driver.in_flight == 0


async def test_a_read_only_branch_is_left_out_of_phase_two(node: RunningNode, scripted: ScriptedParticipant) -> None:
    async with ScriptedParticipant(on("prepare", saying({"vote": "read_only", "result": 5}))) as reader:
        await node.register("reader", reader.url)
        await node.register("stock", scripted.url)
        txn = (await node.submit("reader", "stock", wait="ended")).json
        assert (txn["state"], txn["branches"][0]["state"], txn["branches"][0]["result"]) == (
            "committed",
            "read_only",
            5,
        )
        assert reader.calls() == ["prepare"]
        alone = (await node.submit("reader")).json
        assert (alone["state"], reader.calls()) == ("committed", ["prepare", "prepare"])
        scripted.rule = refusing()
        aborted = (await node.submit("reader", "stock", wait="ended")).json
        assert aborted["state"] == "aborted"
        assert set(reader.calls()) == {"prepare"}


async def test_a_participant_that_never_got_the_prepare_gets_no_abort(
    node: RunningNode, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else an outage leaves a pile of aborts, and the participant's first work would be to undo what it never did.

    What was tried once is owed, however certain it is that nobody listened: then an operator can resolve it by hand.
    """
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: 60.0)
    gone = ScriptedParticipant()
    await node.register("gone", gone.url)
    scripted.rule = refusing()
    await node.register("stock", scripted.url)
    tried = (await node.submit("gone", timeout_s=0.1)).json["gid"]
    for _ in range(20):
        assert (await node.submit("gone", "stock", wait="ended")).json["state"] == "aborted"
    assert node.node.driver.participant_statuses()["gone"].owed == 1
    resolved = await node.call("POST", f"/v1/transactions/{tried}/resolve", {"branch": "gone", "outcome": "commit"})
    assert resolved.status == 200
    async with gone:
        scripted.rule = honest
        assert (await node.submit("gone", "stock")).json["decision"] == "commit"
        assert gone.calls()[0] == "prepare"


async def test_a_new_leader_sends_every_abort(led: Led, scripted: ScriptedParticipant) -> None:
    """The one before it may have sent the prepare, and it may still be on its way."""
    scripted.rule = on("prepare", hang)
    await led.running.register("stock", scripted.url)
    gid = await led.begin("stock")
    await eventually(lambda: scripted.calls(gid) == ["prepare"])
    led.follow("n2")
    await eventually(lambda: not led.driver.leading)
    await led.led()
    aborting = asyncio.create_task(led.requests.abort(gid, "for a test", 5))
    await eventually(lambda: "abort" in scripted.calls(gid))
    await aborting


async def test_a_rejected_client_gets_the_longest_retry_delay_of_its_participants(
    led: Led, null: Participant, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To be told of one after the other could go on for ever."""
    waits_s = {"a": 1.0, "b": 3.0, "c": 0.0}
    for name in waits_s:
        await led.running.register(name, null.url)
    monkeypatch.setattr(led.driver.delivery, "wait_s", lambda name, _key: waits_s[name])
    reply = await led.running.submit("a", "b", "c")
    assert (reply.status, reply.code, reply.json["retry_after_s"]) == (429, "participant_backlog", 3.0)
    assert "participant b " in reply.json["detail"]
    assert (await led.running.submit("c")).json["decision"] == "commit"


async def test_a_refusal_aborts_the_prepared_ones_and_not_the_refused(node: RunningNode) -> None:
    rules = {"yes": honest, "no": refusing("no_money"), "again": refusing("busy", retryable=True)}
    servers = {name: ScriptedParticipant(rule) for name, rule in rules.items()}
    for name, server in servers.items():
        await server.start()
        await node.register(name, server.url)
    txn = (await node.submit("yes", "no", wait="ended")).json
    assert (txn["reason"], txn["retryable"]) == ("no refused: no_money", False)
    assert servers["no"].calls() == ["prepare"]
    assert "abort" in servers["yes"].calls()
    txn = (await node.submit("again", wait="ended")).json
    assert (txn["reason"], txn["retryable"]) == ("again refused: busy", True)
    for server in servers.values():
        await server.stop()


async def bad_answer_noted(node: RunningNode, name: str, gid: str) -> None:
    await eventually(lambda: node.node.driver.delivery.channels.trouble_of(name, gid, name))


async def expires_after_a_bad_answer(node: RunningNode, name: str) -> str:
    """Submits a transaction, and lets its deadline pass once the participant has answered badly. Returns its gid."""
    gid = str((await node.submit(name, timeout_s=60, wait="none")).json["gid"])
    await bad_answer_noted(node, name, gid)
    expire(node, gid)
    return gid


async def times_out(node: RunningNode, odd: ScriptedParticipant, *, answers: bool = False) -> str:
    """A transaction that "stock" votes for, and "odd" is asked for, until its deadline is over; its gid."""
    asked = len(odd.heard)
    gid = str((await node.submit("stock", "odd", timeout_s=60, wait="none")).json["gid"])
    await eventually(lambda: "stock" in node.node.driver.tally(gid).votes)
    await eventually(lambda: len(odd.heard) > asked)
    if answers:
        await bad_answer_noted(node, "odd", gid)
    expire(node, gid)
    return gid


async def test_the_deadline_aborts_and_the_silent_participant_gets_the_abort(
    node: RunningNode, null: Participant, scripted: ScriptedParticipant
) -> None:
    await node.register("stock", null.url)
    await node.register("odd", scripted.url)
    scripted.rule = on("prepare", hang)
    gid = await times_out(node, scripted)
    await eventually(lambda: not node.node.ledger.unfinished)
    txn = await node.show(gid)
    assert (txn["state"], txn["reason"]) == ("aborted", "timeout: no vote from odd")
    assert scripted.calls() == ["prepare", "abort"]


async def test_a_vote_after_the_abort_changes_nothing(led: Led, scripted: ScriptedParticipant) -> None:
    released = asyncio.Event()

    async def late(heard: Heard) -> bytes:
        await released.wait()
        return honest(heard)

    scripted.rule = on("prepare", late)
    await led.running.register("slow", scripted.url)
    gid = await led.begin("slow")
    await eventually(lambda: scripted.heard)
    await led.requests.abort(gid, "enough", 5.0)
    released.set()
    await eventually(lambda: led.ledger.get(gid).ended_at is not None)
    assert led.ledger.get(gid).decision is Decision.ABORT
    assert scripted.calls(gid) == ["prepare", "abort"]


async def test_the_first_vote_counts(led: Led, scripted: ScriptedParticipant) -> None:
    votes = iter([{"vote": "prepared", "result": 1}, {"vote": "refused", "reason": "changed my mind"}])
    scripted.rule = on("prepare", lambda _: http(200, next(votes)))
    async with ScriptedParticipant(on("prepare", hang)) as slow:
        await led.running.register("fickle", scripted.url)
        await led.running.register("slow", slow.url)
        gid = await led.begin("fickle", "slow")
        await eventually(lambda: "fickle" in led.driver.tally(gid).votes)
        # A new leader would ask again; here the same message is sent once more.
        participant = led.ledger.participants["fickle"]
        led.driver.delivery.send(participant, Prepare(gid=gid, branch="fickle", payload=b"null"))
        await eventually(lambda: len(scripted.calls(gid)) == 2 and led.driver.delivery.owed("fickle") == 0)
        slow.rule = honest
        slow.cut()
        await eventually(lambda: led.ledger.get(gid).ended_at is not None)
        assert led.ledger.get(gid).decision is Decision.COMMIT
        assert led.ledger.get(gid).branches[0].result == b"1"


async def test_a_contradiction_is_kept_shown_and_never_an_ack(node: RunningNode, scripted: ScriptedParticipant) -> None:
    scripted.rule = on("commit", saying({"state": "aborted"}, status=409))
    await node.register("mad", scripted.url)
    gid = (await node.submit("mad")).json["gid"]
    await eventually(lambda: node.node.ledger.get(gid).branches[0].contradiction == "aborted")  # type: ignore[union-attr]
    await eventually(lambda: len(scripted.calls(gid)) > 4)
    shown = await node.show(gid)
    assert (shown["state"], shown["branches"][0]["heuristic"]) == ("committing", "aborted")
    assert "contradicts the decision" in shown["branches"][0]["reason"]
    scripted.rule = honest
    await eventually(lambda: not node.node.ledger.unfinished)
    shown = await node.show(gid)
    assert (shown["state"], shown["branches"][0]["heuristic"]) == ("committed", "aborted")


async def test_a_stale_epoch_is_no_vote(node: RunningNode, scripted: ScriptedParticipant) -> None:
    scripted.rule = on("prepare", saying({"code": "stale_epoch", "epoch": 99}, status=409))
    await node.register("ahead", scripted.url)
    gid = await expires_after_a_bad_answer(node, "ahead")
    await eventually(lambda: not node.node.ledger.unfinished)
    txn = await node.show(gid)
    why = "it has seen epoch 99 of a cluster with this name, but this node is at epoch 1"
    assert txn["reason"] == f"timeout: no vote from ahead ({why})"
    assert scripted.calls() == ["prepare", "abort"]


@pytest.mark.parametrize(
    ("rule", "why"),
    [
        (lambda _: b"\x00\xff\x00", "the response is not HTTP"),
        (lambda _: None, "the connection broke: closed by the participant"),
        (lambda _: http(500, {"vote": "prepared"}), "status 500"),
        (lambda _: http(401, b"<html>"), "status 401: the participant requires its token"),
        (lambda _: http(404, b"<html>"), "no participant is at this URL"),
        (lambda _: http(307, b"", headers={"Location": "/elsewhere"}), "status 307: it redirects to '/elsewhere'"),
        (
            lambda _: http(200, b'{"vote":"prepared","x":"' + b"x" * (1 << 20) + b'"}'),
            "the response exceeds 65536 bytes",
        ),
        (
            lambda _: http(200, b"\x1f\x8b\x08\x00", headers={"Content-Encoding": "gzip"}),
            "status 200, with the unsupported Content-Encoding 'gzip'",
        ),
        (saying({"vote": "Prepared"}), "vote 'Prepared'"),
        (saying({"state": "committed"}), "no vote"),
        (hang, ""),
    ],
    ids=[
        *("garbage", "hanging up", "500", "401", "404", "redirect", "huge", "packed", "an unknown vote", "no vote"),
        "nothing at all",
    ],
)
@pytest.mark.parametrize("batch", [False, True], ids=["single", "batch"])
async def test_an_invalid_answer_to_a_prepare_aborts_only_its_transaction_at_the_deadline(
    node: RunningNode, null: Participant, scripted: ScriptedParticipant, rule: Any, why: str, batch: bool
) -> None:
    """And whoever wrote it is told what it has said instead of a vote."""
    scripted.rule = lambda heard: (
        rule(heard) if any(item.get("call", heard.call) == "prepare" for item in heard.items) else honest(heard)
    )
    await node.register("odd", scripted.url, batch=batch)
    await node.register("stock", null.url)
    gid = await times_out(node, scripted, answers=bool(why))
    await node.call("GET", f"/v1/transactions/{gid}?wait=decided")
    txn = await node.show(gid)
    assert txn["decision"] == "abort"
    assert txn["reason"].startswith("timeout: no vote from odd (" if why else "timeout: no vote from odd")
    assert why in txn["reason"] or batch, "a batch is answered with a list, or with nothing that can be taken apart"
    assert (await node.submit("stock", wait="ended")).json["state"] == "committed"
    scripted.rule = honest
    scripted.cut()
    await eventually(lambda: not node.node.ledger.unfinished)
    assert (await node.submit("odd", "stock", wait="ended")).json["state"] == "committed"


async def test_a_committed_answer_to_a_prepare_is_no_vote(node: RunningNode, scripted: ScriptedParticipant) -> None:
    scripted.rule = on("prepare", saying({"state": "committed"}))
    await node.register("eager", scripted.url)
    gid = await expires_after_a_bad_answer(node, "eager")
    await eventually(lambda: not node.node.ledger.unfinished)
    txn = await node.show(gid)
    assert (txn["state"], txn["reason"]) == (
        "aborted",
        "timeout: no vote from eager (the prepare call returned no vote)",
    )


# ------------------------------------------------------------------------------------------------ down and back


async def test_a_participant_that_is_down_gets_its_decision_when_it_is_back(node: RunningNode) -> None:
    server = ScriptedParticipant(on("commit", hang))
    await server.start()
    await node.register("stock", server.url)
    gid = (await node.submit("stock")).json["gid"]
    await server.stop()
    await eventually(lambda: node.node.driver.participant_statuses()["stock"].down)
    server.rule = honest
    await server.start()
    await node.register("stock", server.url)
    await eventually(lambda: not node.node.ledger.unfinished)
    assert (await node.show(gid))["state"] == "committed"
    await server.stop()


async def test_a_dead_participant_never_delays_a_healthy_one(null: Participant, scripted: ScriptedParticipant) -> None:
    scripted.rule = hang
    gone = ScriptedParticipant()
    # None of them is refused because this machine stood still.
    async with running() as node:
        await node.register("hanging", scripted.url)
        await node.register("gone", gone.url)
        await node.register("quick", null.url)
        stuck = [
            (await node.submit(name, "quick", wait="none", timeout_s=300)).json["gid"]
            for name in ("hanging", "gone")
            for _ in range(40)
        ]
        for _ in range(20):
            assert (await node.submit("quick", wait="ended")).json["state"] == "committed"
        assert all(node.node.ledger.get(gid).decision is None for gid in stuck)  # type: ignore[union-attr]


async def test_a_participant_that_asks_for_an_outcome_is_retried_at_once(
    led: Led, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ScriptedParticipant(on("commit", hang))
    await server.start()
    await led.running.register("stock", server.url)
    gid = await led.begin("stock")
    await eventually(lambda: led.ledger.get(gid).decision is not None)
    await server.stop()
    await eventually(lambda: led.driver.participant_statuses()["stock"].down)
    channel = led.driver.delivery.channels["stock"]
    # A rest that no test could outlast; only the question can end it.
    monkeypatch.setattr(Backoff, "rest_s", lambda *_: 1000.0)
    led.driver.delivery.wake("stock")
    await eventually(lambda: channel.down_timer is not None and channel.down_timer.when() > _now() + 500)
    server.rule = honest
    await server.start()
    assert (await led.running.call("GET", f"/v1/outcomes/{gid}")).json == {"outcome": "committed"}
    await eventually(lambda: led.ledger.get(gid).ended_at is not None)
    await server.stop()


def _now() -> float:
    return asyncio.get_running_loop().time()


# ------------------------------------------------------------------------------------------------ leadership


async def test_nothing_is_done_before_the_barrier(scripted: ScriptedParticipant) -> None:
    async with on_hand() as led:
        gid = "test-1-0"
        led.say(1, TookOver(node="n2"))
        led.say(1, *[_registered("stock", scripted.url)])
        led.say(1, Begun(gid=gid, protocol="2pc", branches=new("stock").branches, timeout_ms=10_000))
        led.replicas.term = 1
        led.replicas.hold = True
        led.lead()
        await eventually(lambda: led.replicas.waiting)
        await turns(20)
        assert not led.driver.leading
        assert scripted.heard == []
        with pytest.raises(NotLeader):
            await led.requests.submit(new("stock"))
        led.replicas.hold = False
        led.replicas.commit()
        assert led.driver.leading
        await eventually(lambda: led.ledger.get(gid).ended_at is not None)
        assert scripted.heard[0].body["epoch"] == 2


def _registered(name: str, url: str) -> Entry:
    return Registered(name=name, url=url, batch=False)


async def test_a_new_leader_finishes_unfinished_transactions(scripted: ScriptedParticipant) -> None:
    async with on_hand() as led:
        led.say(1, TookOver(node="n2"), _registered("stock", scripted.url))
        gids = [f"test-1-{number}" for number in range(4)]
        for gid in gids:
            led.say(1, Begun(gid=gid, protocol="2pc", branches=new("stock").branches, timeout_ms=10**9))
        votes = _votes("stock")
        led.say(1, Decided(gid=gids[1], decision=Decision.COMMIT, votes=votes))
        led.say(1, Decided(gid=gids[2], decision=Decision.ABORT, reason="x"))
        led.say(1, Decided(gid=gids[3], decision=Decision.COMMIT, votes=votes), Ended(gid=gids[3]))
        led.replicas.term = 1
        await led.led()
        await eventually(lambda: not led.ledger.unfinished)
        assert scripted.calls(gids[0]) == ["prepare", "commit"]
        assert scripted.calls(gids[1]) == ["commit"]
        assert scripted.calls(gids[2]) == ["abort"]
        assert scripted.calls(gids[3]) == []


def _votes(*names: str) -> tuple[BranchVote, ...]:
    return tuple(BranchVote(branch=name, vote=VoteKind.PREPARED) for name in names)


async def test_a_deposed_leader_sends_nothing_more(led: Led, scripted: ScriptedParticipant) -> None:
    released = asyncio.Event()

    async def when_released(heard: Heard) -> bytes:
        await released.wait()
        return honest(heard)

    scripted.rule = when_released
    await led.running.register("stock", scripted.url)
    gone = ScriptedParticipant()
    await led.running.register("gone", gone.url)
    for _ in range(5):
        await led.begin("stock", "gone")
    await eventually(lambda: len(scripted.heard) == 5)
    led.follow("n2")
    assert not led.driver.leading
    assert led.driver.undecided == 0
    assert led.driver.participant_statuses() == {}
    assert led.driver.in_flight == 5, "as far as it has applied"
    released.set()
    before = led.replicas.proposed
    async with gone:
        await turns(50)
        assert gone.heard == []
    assert led.replicas.proposed == before


async def test_without_a_leader_nobody_waits_for_long(
    led: Led, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.leader.waiters.LEADERLESS_S", 0.1)
    scripted.rule = on("prepare", hang)
    await led.running.register("stock", scripted.url)
    gid = await led.begin("stock")
    waiting = [
        asyncio.create_task(led.running.submit("stock", wait="decided", timeout_s=300)),
        asyncio.create_task(led.running.call("GET", f"/v1/transactions/{gid}?wait=ended&timeout_s=300")),
    ]
    await eventually(lambda: len(led.ledger) == 2 and led.driver.waiters.is_end_awaited(gid))
    led.follow(None)
    led.follow("n2")
    # Another leads, and its decisions come here too: whoever waits goes on waiting.
    assert not (await asyncio.wait(waiting, timeout=0.3))[0]
    led.follow(None)
    for task in waiting:
        reply = await task
        assert (reply.status, reply.json["decision"]) == (202, None)


async def test_entries_that_wait_when_leadership_goes_fail_definitely(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    tasks = []
    for number in range(COMMANDS_UNDER_WAY + 3):
        tasks.append(asyncio.create_task(led.requests.submit(new("stock", key=str(number)))))
        await turns(TURNS_FOR_COMPANY)
    assert len(led.replicas.waiting) == COMMANDS_UNDER_WAY
    led.follow("n2")
    waiting = tasks[COMMANDS_UNDER_WAY:]
    await asyncio.wait(waiting)
    assert all(isinstance(task.exception(), NotLeader) for task in waiting)
    under_way = tasks[:COMMANDS_UNDER_WAY]
    assert not any(task.done() for task in under_way), "those are in the log, or may be"
    led.replicas.lose()
    await asyncio.wait(under_way)
    assert all(isinstance(task.exception(), OutcomeUnknown) for task in under_way)


async def test_commands_from_an_earlier_leadership_do_not_slow_the_next_one(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    lost = []
    for number in range(COMMANDS_UNDER_WAY):
        lost.append(asyncio.create_task(led.requests.submit(new("stock", key=str(number)))))
        await turns(3)
    stuck, led.replicas.waiting = led.replicas.waiting, []
    led.replicas.hold = False
    led.follow(None)
    await led.led()
    txn = await asyncio.wait_for(led.requests.submit(new("stock", key="new")), 10)
    await eventually(lambda: led.ledger.get(txn.gid).ended_at is not None)
    led.replicas.waiting = stuck
    led.replicas.lose()
    await asyncio.wait(lost)
    assert all(isinstance(task.exception(), OutcomeUnknown) for task in lost)
    await no_more_than_allowed_are_under_way(led)


async def test_a_seal_is_not_proposed_if_leadership_is_lost_during_its_barrier(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    gid = (await led.requests.submit(replace(new(), active=True))).gid
    led.replicas.hold = True
    seal = asyncio.create_task(led.requests.seal(gid, ("b",)))
    await eventually(lambda: led.replicas.waiting)
    led.say(led.driver.leadership.epoch, Enlisted(gid=gid, branch="b", participant="stock"))
    led.replicas.commit()
    led.follow("n2")  # before the seal hears that its barrier has held
    with pytest.raises(NotLeader):
        await asyncio.wait_for(seal, 15)
    led.replicas.hold = False
    await led.led()
    assert Sealed not in {type(entry) for entry in [*led.entries(), *led.proposed()]}


async def test_a_node_that_stops_keeps_nobody_waiting(led: Led) -> None:
    led.replicas.hold = True
    futures = []
    for _ in range(COMMANDS_UNDER_WAY + 1):
        futures.append(led.driver.group_commit.propose(TookOver(node="n1"), 1))
        await turns(TURNS_FOR_COMPANY)
    await led.driver.stop()
    futures.append(led.driver.group_commit.propose(TookOver(node="n1"), 1))
    assert all(isinstance(future.exception(), NotLeader) for future in futures[COMMANDS_UNDER_WAY:])


async def test_a_node_that_stops_takes_nothing_over(monkeypatch: pytest.MonkeyPatch) -> None:
    async with on_hand() as led:
        led.replicas.hold = True
        led.lead()
        await eventually(lambda: led.replicas.waiting)
        log = led.replicas.logs["n1"]
        stop = log.stop

        async def late() -> None:
            led.replicas.commit()
            assert led.ledger.leader == "n1", "its claim has come true meanwhile"
            assert not led.driver.leading
            await stop()

        monkeypatch.setattr(log, "stop", late)
        await led.driver.stop()


async def test_a_barrier_with_an_unknown_result_reports_that_nothing_was_done(led: Led) -> None:
    led.replicas.hold = True
    barrier = asyncio.create_task(led.driver.leadership.barrier())
    await eventually(lambda: led.replicas.waiting)
    led.replicas.lose()
    with pytest.raises(NotLeader, match="nothing was done"):
        await barrier


async def test_an_entry_of_a_deposed_leader_is_fenced(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    task = asyncio.create_task(led.requests.submit(new("stock", key="k")))
    await eventually(lambda: led.replicas.waiting)
    led.say(led.replicas.term + 1, TookOver(node="n2"))
    assert not led.driver.leading, "the log says so, before the node hears of the election"
    led.replicas.commit()
    with pytest.raises(NotLeader):
        await task
    assert len(led.ledger) == 0


async def test_a_barrier_that_is_applied_twice_starts_the_epoch_once(led: Led, scripted: ScriptedParticipant) -> None:
    scripted.rule = hang
    await led.running.register("stock", scripted.url)
    gid = await led.begin("stock")
    await eventually(lambda: scripted.heard)
    led.say(led.replicas.term, TookOver(node="n1"))
    await turns(20)
    assert led.driver.leading
    assert scripted.calls(gid) == ["prepare"]
    again = await led.begin("stock")
    assert again != gid


async def test_an_epoch_that_is_lost_and_regained_gives_no_gid_twice(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    gids = [await led.begin("stock")]
    for _ in range(3):
        led.replicas.lead(None, term=led.replicas.term)
        assert not led.driver.leading
        led.replicas.lead("n1", term=led.replicas.term)
        await eventually(lambda: led.driver.leading)
        gids.append((await led.requests.submit(new("stock"))).gid)
    assert len(set(gids)) == 4
    assert gids == sorted(gids)


async def test_leadership_that_flips_fast(led: Led, scripted: ScriptedParticipant) -> None:
    await led.running.register("stock", scripted.url)
    gids = [await led.begin("stock")]
    for round_ in range(20):
        led.follow("n2" if round_ % 2 else None)
        await turns(round_ % 4)
        led.lead()
        await turns(round_ % 5)
    await eventually(lambda: led.driver.leading)
    gids.append(await led.begin("stock"))
    await eventually(lambda: not led.ledger.unfinished)
    for gid in gids:
        assert led.ledger.get(gid).decision is Decision.COMMIT
    epochs = [entry for entry in led.entries() if isinstance(entry, TookOver)]
    assert len(epochs) <= 22


async def test_the_barrier_is_proposed_until_it_is_taken(null: Participant) -> None:
    async with on_hand() as led:
        led.replicas.hold = True
        led.lead()
        for fate in (led.replicas.refuse, led.replicas.lose, led.replicas.refuse):
            await eventually(lambda: led.replicas.waiting)
            fate()
        await eventually(lambda: led.replicas.waiting)
        assert [type(entry) for entry in led.proposed()] == [TookOver, Raised]
        led.replicas.hold = False
        led.replicas.commit_unheard()
        assert led.driver.leading, "it is applied, whatever its proposer was told"
        await turns(5)
        await led.running.register("stock", null.url)
        gid = await led.begin("stock")
        await eventually(lambda: led.ledger.get(gid).ended_at is not None)
        assert sum(isinstance(entry, TookOver) for entry in led.entries()) == 1


async def test_a_claim_is_not_repeated_for_a_term_that_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.coordinator.leader.leadership.CLAIM_AGAIN_S", 0.0)
    async with on_hand() as led:
        led.replicas.hold = True
        led.lead()
        led.replicas.refuse()
        await turns(3)
        led.follow("n2")
        led.replicas.waiting.clear()
        led.replicas.hold = False
        await led.led()
        assert [type(entry) for entry in led.entries()] == [TookOver, Raised]
        await turns(20)
        assert sum(isinstance(entry, TookOver) for entry in led.entries()) == 1


async def test_a_prepare_has_its_deadline_in_whatever_order_a_protocol_names_what_is_owed(
    led: Led, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    owed = TwoPhaseCommit.owed
    monkeypatch.setattr(TwoPhaseCommit, "owed", lambda protocol, txn: owed(protocol, txn)[::-1])
    await led.running.register("stock", scripted.url)
    gid = await led.begin("stock", timeout_s=7)
    await eventually(lambda: led.ledger.get(gid).ended_at is not None)
    assert scripted.calls(gid) == ["prepare", "commit"]
    assert 0 < scripted.heard[0].body["deadline_ms"] <= 7000
    assert "deadline_ms" not in scripted.heard[1].body


async def test_a_leader_that_was_deposed_unawares_begins_no_transaction(scripted: ScriptedParticipant) -> None:
    """The deposed one can repeat true decisions, and nothing else."""
    replicas = Replicas(NODES)
    first, second, _ = configs(NODES)
    async with (
        running(first, replicas.logs["n1"], ready=False) as old,
        running(second, replicas.logs["n2"], ready=False) as new_,
    ):
        replicas.lead("n1")
        await eventually(lambda: old.node.driver.leading)
        await old.register("stock", scripted.url)
        await eventually(lambda: "stock" in new_.node.ledger.participants)
        scripted.rule = hang
        gid = (await old.submit("stock", wait="none")).json["gid"]
        await eventually(lambda: scripted.heard)
        replicas.logs["n1"].deaf = True
        replicas.lead("n2", unheard_by=("n1",))
        await eventually(lambda: new_.node.driver.leading)
        assert old.node.driver.leading
        scripted.rule = honest
        scripted.cut()
        await eventually(lambda: new_.node.ledger.get(gid).ended_at is not None)  # type: ignore[union-attr]
        task = asyncio.create_task(old.node.requests.submit(new("stock", key="late")))
        await eventually(lambda: not replicas.waiting)
        replicas.logs["n1"].deaf = False
        replicas.logs["n1"].catch_up()
        assert not old.node.driver.leading
        with pytest.raises(NotLeader):
            await task
        assert len(new_.node.ledger.keys) == len(old.node.ledger.keys) == 0


# ------------------------------------------------------------------------------------------------ proposals that fail


async def test_a_refused_lost_or_unanswered_proposal_still_leads_to_the_commit(
    led: Led, scripted: ScriptedParticipant
) -> None:
    await led.running.register("stock", scripted.url)
    gid = await led.begin("stock")
    await eventually(lambda: led.ledger.get(gid).ended_at is not None)
    for fate in (led.replicas.refuse, led.replicas.lose, led.replicas.commit_unheard):
        gid = (await led.requests.submit(new("stock"))).gid
        led.replicas.hold = True
        for kind in (Decided, Ended):
            await eventually(lambda kind=kind: any(isinstance(one, kind) for one in led.proposed()))  # type: ignore[misc]
            fate()
            if fate != led.replicas.commit_unheard:
                await eventually(lambda kind=kind: any(isinstance(one, kind) for one in led.proposed()))  # type: ignore[misc]
                led.replicas.commit()
        led.replicas.hold = False
        led.replicas.commit()
        await eventually(lambda gid=gid: led.ledger.get(gid).ended_at is not None)  # type: ignore[misc]
        assert led.ledger.get(gid).decision is Decision.COMMIT


def may_begin(led: Led, sequence: int) -> bool:
    """Whether this leader cannot tell yet if a number that it has given will begin."""
    return bool(led.driver.sequences.may_begin(Gid("test", led.replicas.term, sequence)))


async def test_a_proposal_that_is_refused_was_not_done(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    task = asyncio.create_task(led.requests.submit(new("stock", key="k")))
    await eventually(lambda: led.replicas.waiting)
    led.replicas.refuse()
    with pytest.raises(NotLeader):
        await task
    assert len(led.driver.sequences) == 0
    assert not may_begin(led, 0)


async def test_an_unexpected_exception_from_the_log_is_reported(
    led: Led, null: Participant, caplog: pytest.LogCaptureFixture
) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    task = asyncio.create_task(led.requests.submit(new("stock", key="k")))
    await eventually(lambda: led.replicas.waiting)
    led.replicas.fail(RuntimeError("planted"))
    with pytest.raises(OutcomeUnknown):
        await task
    assert "a log proposal failed with an unexpected exception" in caplog.text


async def test_submissions_with_an_unknown_result_do_not_use_up_capacity_forever(null: Participant) -> None:
    async with on_hand(configs(NODES, limits=Limits(max_in_flight=3))[0]) as led:
        await led.led()
        await led.running.register("stock", null.url)
        led.replicas.hold = True
        tasks = [asyncio.create_task(led.requests.submit(new("stock", key=str(n)))) for n in range(3)]
        await eventually(lambda: led.replicas.waiting)
        led.replicas.lose()
        await asyncio.wait(tasks)
        assert len(led.driver.sequences) == 0
        assert all(may_begin(led, sequence) for sequence in range(3))
        led.replicas.hold = False
        txn = await led.requests.submit(new("stock", key="3"))
        await eventually(lambda: not any(may_begin(led, sequence) for sequence in range(3)))
        assert Gid.parse(txn.gid).sequence == 3  # type: ignore[union-attr]
        assert await led.requests.outcome(f"test-{led.replicas.term}-1") is Decision.ABORT


async def test_a_client_that_disconnects_frees_its_slot(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    given_up = [asyncio.create_task(led.requests.submit(new("stock", key="same"))) for _ in range(3)]
    await eventually(lambda: led.replicas.waiting)
    for task in given_up:
        task.cancel()
    await asyncio.wait(given_up)
    led.replicas.hold = False
    led.replicas.commit()
    await eventually(lambda: len(led.ledger) == 1 and not led.ledger.unfinished)
    assert len(led.driver.sequences) == 0


async def test_a_transaction_that_may_have_begun_is_not_reported_as_missing(led: Led, null: Participant) -> None:
    """This leader may have been deposed unawares, and its successor have told the client."""
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    task = asyncio.create_task(led.requests.submit(new("stock", key="k")))
    await eventually(lambda: led.replicas.waiting)
    gid = f"test-{led.replicas.term}-0"
    with pytest.raises(NotKnownYet):
        led.requests.read(gid)
    with pytest.raises(NotKnownYet):
        await led.requests.abort(gid, "a client's wish", 1.0)
    led.replicas.hold = False
    led.replicas.commit()
    assert (await task).gid == gid


# ------------------------------------------------------------------------------------------------ outcomes


async def outcome_of(led: Led, gid: str) -> object:
    try:
        return await led.requests.outcome(gid)
    except (NotKnownYet, NotFound, Gone, NotLeader) as error:
        return type(error)


async def test_outcomes_on_a_leader(led: Led, scripted: ScriptedParticipant) -> None:
    await led.running.register("stock", scripted.url)
    term = led.replicas.term
    committed = await led.begin("stock")
    await eventually(lambda: led.ledger.get(committed).ended_at is not None)
    scripted.rule = hang
    undecided = await led.begin("stock")
    led.replicas.hold = True
    task = asyncio.create_task(led.requests.submit(new("stock", key="k")))
    await eventually(lambda: led.replicas.waiting)
    beginning = f"test-{term}-2"
    assert await outcome_of(led, committed) is Decision.COMMIT
    assert await outcome_of(led, undecided) is NotKnownYet
    assert await outcome_of(led, beginning) is NotKnownYet
    assert await outcome_of(led, f"test-{term}-3") is NotFound, "never given to anybody"
    assert await outcome_of(led, f"test-{term + 1}-0") is NotKnownYet, "of a leader that this node has not heard of"
    assert await outcome_of(led, f"test-{term - 1}-77") is Decision.ABORT, "its epoch is over"
    assert await outcome_of(led, "other-1-1") is NotFound
    assert await outcome_of(led, "nonsense") is NotFound
    led.replicas.lose()
    await asyncio.wait([task])
    assert isinstance(task.exception(), OutcomeUnknown)
    assert await outcome_of(led, beginning) is NotKnownYet, "it may still come to be"


async def test_an_outcome_query_settles_a_gid_that_never_began(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    task = asyncio.create_task(led.requests.submit(new("stock", key="k")))
    await eventually(lambda: led.replicas.waiting)
    led.replicas.refuse()
    await asyncio.wait([task])
    assert isinstance(task.exception(), NotLeader)
    led.replicas.hold = False
    gid = f"test-{led.replicas.term}-0"
    assert await outcome_of(led, gid) is Decision.ABORT
    assert led.ledger.get(gid).decision is Decision.ABORT, "logged, so that it never can begin"
    assert await outcome_of(led, gid) is Decision.ABORT
    assert (await led.running.show(gid))["branches"] == []


async def test_an_outcome_query_that_cannot_be_settled_gets_no_outcome(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    task = asyncio.create_task(led.requests.submit(new("stock", key="k")))
    await eventually(lambda: led.replicas.waiting)
    led.replicas.refuse()
    await asyncio.wait([task])
    assert task.exception()
    question = asyncio.create_task(led.requests.outcome(f"test-{led.replicas.term}-0"))
    await eventually(lambda: led.replicas.waiting)
    led.replicas.lose()
    with pytest.raises(OutcomeUnknown):
        await question


async def test_outcomes_on_a_follower(scripted: ScriptedParticipant) -> None:
    async with on_hand() as led:
        led.say(3, TookOver(node="n2"), _registered("stock", scripted.url))
        for number in range(3):
            led.say(3, Begun(gid=f"test-3-{number}", protocol="2pc", branches=new("stock").branches, timeout_ms=10**9))
        led.say(3, Decided(gid="test-3-0", decision=Decision.COMMIT, votes=_votes("stock")))
        led.say(3, Decided(gid="test-3-1", decision=Decision.ABORT, reason="x"))
        assert await outcome_of(led, "test-3-0") is Decision.COMMIT
        assert await outcome_of(led, "test-3-1") is Decision.ABORT
        assert await outcome_of(led, "test-3-2") is NotKnownYet
        assert await outcome_of(led, "test-2-5") is Decision.ABORT, "decisions and ended epochs need no leader"
        assert await outcome_of(led, "test-3-9") is NotLeader
        assert await outcome_of(led, "test-4-0") is NotLeader
        assert await outcome_of(led, "other-1-1") is NotFound
        assert scripted.heard == []


# ------------------------------------------------------------------------------------------------ floors


@pytest.mark.slow
async def test_floors_only_rise_and_never_pass_an_unfinished_transaction(
    led: Led, scripted: ScriptedParticipant
) -> None:
    unfinished: dict[str, set[int]] = {"a": set(), "b": set()}
    floors: dict[str, int] = {}
    wrong: list[str] = []

    def watch(name: str) -> Callable[[Heard], bytes]:
        def rule(heard: Heard) -> bytes:
            for item in heard.items:
                floor = item.get("floor")
                if floor is None:
                    wrong.append(f"{item} without a floor, although it is about an unfinished transaction")
                    continue
                number = Gid.parse(floor).number  # type: ignore[union-attr]
                if number < floors.get(name, -1):
                    wrong.append(f"the floor of {name} fell to {floor}")
                floors[name] = number
                if unfinished[name] and number > min(unfinished[name]):
                    wrong.append(f"the floor of {name} is {floor}, above an unfinished one")
            return honest(heard)

        return rule

    async with ScriptedParticipant(watch("b")) as other:
        scripted.rule = watch("a")
        await led.running.register("a", scripted.url)
        await led.running.register("b", other.url, batch=True)
        stuck: list[str] = []
        for round_ in range(12):
            gid = await led.begin("a", "b")
            number = Gid.parse(gid).number  # type: ignore[union-attr]
            if round_ % 4 == 2:
                # Decided, and held up by one participant alone.
                await led.requests.abort(gid, "test", 5.0)
            unfinished["a"].add(number)
            unfinished["b"].add(number)
            await eventually(lambda gid=gid: led.ledger.get(gid).ended_at is not None)  # type: ignore[misc]
            unfinished["a"].discard(number)
            unfinished["b"].discard(number)
            stuck.append(gid)
        assert wrong == []
        assert floors["a"] > Gid.parse(stuck[9]).number  # type: ignore[union-attr]


@pytest.mark.parametrize("call", ["prepare", "commit", "abort"])
async def test_an_unfinished_transaction_holds_the_floor_of_every_participant(
    led: Led, scripted: ScriptedParticipant, call: str
) -> None:
    """If the two participants shared a database, `slow` would take a higher floor as the end of its transaction."""
    async with ScriptedParticipant(on("commit", saying({})) if call == "commit" else saying({})) as slow:
        await led.running.register("stock", scripted.url)
        await led.running.register("slow", slow.url)
        oldest = await led.begin("slow", timeout_s=300)
        if call == "abort":
            await eventually(lambda: slow.calls(oldest))
            expire(led.running, oldest)
        await eventually(lambda: call in slow.calls(oldest))
        for _ in range(3):
            assert (await led.running.submit("stock", wait="ended")).json["state"] == "committed"
        assert {heard.body["floor"] for heard in scripted.heard} == {oldest}
        slow.rule = honest
        await eventually(lambda: led.ledger.get(oldest).ended_at is not None)
        gid = (await led.running.submit("stock", wait="ended")).json["gid"]
        assert scripted.heard[-1].body["floor"] == gid


def test_a_stuck_transaction_keeps_no_later_numbers_in_memory() -> None:
    ledger = Ledger("test")
    floor = Floor(ledger)
    ledger.unfinished[0] = cast("Transaction", None)
    tracemalloc.start()
    try:
        for number in range(20_000):
            floor.began(number)
        assert tracemalloc.get_traced_memory()[0] < 100_000
    finally:
        tracemalloc.stop()
    assert floor.number() == 0


# ------------------------------------------------------------------------------------------------ forgetting


async def test_transactions_expire_in_batches_after_the_retention_time(
    null: Participant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.leader.housekeeping.FORGET_AT_ONCE", 10)
    clock = FakeClock()
    async with on_hand(configs(NODES, limits=Limits(retention_s=1000))[0], clock) as led:
        await led.led()
        await led.running.register("stock", null.url, batch=True)
        gids = [(await led.requests.submit(new("stock"))).gid for _ in range(35)]
        await eventually(lambda: not led.ledger.unfinished)
        clock.pass_s(900)
        await led.requests.submit(new("stock", key="young"))
        await eventually(lambda: not led.ledger.unfinished)
        assert len(led.ledger) == 36
        clock.pass_s(101)
        await eventually(lambda: len(led.ledger) == 1)
        assert len(led.ledger.keys) == 1
        assert "young" in led.ledger.keys
        pieces = [entry for entry in led.entries() if isinstance(entry, Forgotten)]
        assert len(pieces) == 4, "ten at a time, and nothing asked for twice"
        assert [piece.floor for piece in pieces] == sorted({piece.floor for piece in pieces})
        assert await outcome_of(led, gids[0]) is Gone
        assert await outcome_of(led, gids[-1]) is Gone


async def test_a_slow_batch_of_expiries_does_not_delay_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.coordinator.leader.housekeeping.NEXT_PIECE_S", 0.001)
    async with on_hand(configs(NODES)[0], FakeClock()) as led:
        await led.led()
        housekeeper = led.driver._housekeeper
        assert housekeeper.round() > 0.001
        housekeeper._forgetting = True
        assert housekeeper.round() == 0.001


async def test_transactions_below_a_floor_raised_by_a_restore_expire_in_batches_too(
    null: Participant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.leader.housekeeping.FORGET_AT_ONCE", 10)
    clock = FakeClock()
    async with on_hand(configs(NODES, limits=Limits(retention_s=1000))[0], clock) as led:
        await led.led()
        await led.running.register("stock", null.url, batch=True)
        await eventually(lambda: led.ledger.level == NEWEST)
        for _ in range(35):
            await led.requests.submit(new("stock"))
        await eventually(lambda: not led.ledger.unfinished)
        led.ledger.floor = floor = 2**60  # as once all is found out that was lost
        clock.pass_s(1001)
        await eventually(lambda: not len(led.ledger))
        pieces = [entry for entry in led.entries() if isinstance(entry, Forgotten)]
        assert len(pieces) == 4
        assert led.ledger.floor == floor


@pytest.mark.parametrize("passed_s", [0, 999, 1001])
async def test_a_node_that_learns_of_a_restore_late_still_retains_the_restored_transactions(passed_s: int) -> None:
    """From a snapshot, in which the range that was lost is closed already."""
    clock, ledger, forgotten = FakeClock(), Ledger("test"), list[Entry]()
    header = Header(epoch=1, at=clock.wall_ms() - 5_000_000)
    ledger.apply(encode_command(header, [TookOver(node="n1"), _registered("a", "http://a"), _begun_of("test", 1, 1)]))
    decided = Decided(gid="test-1-1", decision=Decision.ABORT)
    ledger.apply(encode_command(header, [decided, Ended(gid="test-1-1")]))

    def propose(entry: Entry, _size: int) -> asyncio.Future[Applied]:
        forgotten.append(entry)
        return asyncio.get_running_loop().create_future()

    house = Housekeeper(
        config=configs(NODES, limits=Limits(retention_s=1000))[0],
        ledger=ledger,
        log=Replicas(NODES).logs["n1"],
        clock=clock,
        time=LeaderTime(clock),
        metrics=Metrics("test"),
        propose=propose,
        propose_some_time=lambda *_: None,
        leads=lambda: True,
        may_forget=lambda: True,
    )
    ledger.restored.epoch_base = 200_000
    house.note_restore()
    clock.pass_s(passed_s)
    house.note_restore()
    house.round()
    assert bool(forgotten) == (passed_s > 1000), "for as long as anything is kept, and no longer"


async def test_unfinished_transactions_never_expire(scripted: ScriptedParticipant) -> None:
    clock = FakeClock()
    async with on_hand(configs(NODES)[0], clock) as led:
        await led.led()
        await led.running.register("stock", scripted.url)
        scripted.rule = on("commit", saying({}))
        stuck = await led.begin("stock")
        await eventually(lambda: led.ledger.get(stuck).decision is not None)
        scripted.rule = lambda heard: honest(heard) if heard.body["gid"] != stuck else http(200, {})
        for _ in range(3):
            await led.begin("stock")
        await eventually(lambda: len(led.ledger.unfinished) == 1)
        clock.pass_s(10_000)
        await eventually(lambda: len(led.ledger) == 1)
        assert (await led.running.show(stuck))["state"] == "committing"
        scripted.rule = honest
        await eventually(lambda: led.ledger.get(stuck).ended_at is not None)


async def test_expiry_is_proposed_only_once_while_the_log_is_slow(
    null: Participant, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, rounds, round_ = FakeClock(), list[float](), Housekeeper.round
    monkeypatch.setattr(Housekeeper, "round", lambda house: rounds.append(round_(house)) or rounds[-1])
    async with on_hand(configs(NODES)[0], clock) as led:
        await led.led()
        await led.running.register("stock", null.url)
        await led.begin("stock")
        await eventually(lambda: not led.ledger.unfinished)
        led.replicas.hold = True
        clock.pass_s(10_000)

        def pieces() -> list[Entry]:
            return [entry for entry in led.proposed() if isinstance(entry, Forgotten)]

        await eventually(pieces)
        begun = len(rounds)
        await eventually(lambda: len(rounds) > begun + 2)
        assert len(pieces()) == 1
        led.replicas.refuse()
        await eventually(pieces)
        led.replicas.commit()
        assert len(led.ledger) == 0


# ------------------------------------------------------------------------------------------------ group commit


async def test_queued_entries_are_batched_into_few_commands(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url, batch=True)
    led.replicas.hold = True
    before = led.replicas.proposed
    tasks = [asyncio.create_task(led.requests.submit(new("stock"))) for _ in range(500)]
    await eventually(lambda: led.replicas.waiting)
    await turns(10)
    assert led.replicas.proposed == before + 1, "all that waited in one turn is one command"
    assert len(led.proposed()) == 500
    led.replicas.hold = False
    led.replicas.commit()
    await asyncio.gather(*tasks)
    await eventually(lambda: not led.ledger.unfinished)
    assert led.replicas.proposed - before < 60, "1500 entries"


async def test_a_branch_that_has_just_been_enlisted_counts_once(null: Participant) -> None:
    async with on_hand(configs(NODES, limits=Limits(max_branches=2))[0]) as led:
        await led.led()
        await led.running.register("stock", null.url)
        gid = (await led.requests.submit(replace(new(), active=True))).gid
        led.replicas.hold = True
        first = asyncio.create_task(led.requests.enlist(gid, "a", "stock"))
        await eventually(lambda: led.replicas.waiting)
        led.replicas.hold = False
        led.replicas.commit()
        assert len(led.ledger.get(gid).branches) == 1
        assert not first.done(), "it is applied, and whoever asked for it has had no turn yet"
        second = asyncio.create_task(led.requests.enlist(gid, "b", "stock"))
        assert len((await second).branches) == 2
        await first
        with pytest.raises(Unprocessable, match="max_branches"):
            await led.requests.enlist(gid, "c", "stock")


async def test_a_command_waits_a_bounded_number_of_loop_iterations_for_more_entries(
    led: Led, null: Participant
) -> None:
    await led.running.register("stock", null.url)
    led.replicas.hold = True
    before = led.replicas.proposed
    tasks = []
    for _ in range(3 * TURNS_FOR_COMPANY):
        tasks.append(asyncio.create_task(led.requests.submit(new("stock"))))
        await turns(1)
    assert led.replicas.proposed == before + 1, "it left although there was more each time"
    count = len(led.proposed())
    assert TURNS_FOR_COMPANY <= count <= TURNS_FOR_COMPANY + 2
    led.replicas.hold = False
    led.replicas.commit()
    await asyncio.gather(*tasks)


async def no_more_than_allowed_are_under_way(led: Led) -> None:
    led.replicas.hold = True
    tasks = []
    for _ in range(20):
        tasks.append(asyncio.create_task(led.requests.submit(new("stock"))))
        await turns(TURNS_FOR_COMPANY)
    assert len(led.replicas.waiting) == COMMANDS_UNDER_WAY
    led.replicas.commit(1)
    await eventually(lambda: len(led.replicas.waiting) == COMMANDS_UNDER_WAY)
    assert len(decode_command(led.replicas.waiting[-1].command)[1]) >= 20 - COMMANDS_UNDER_WAY
    led.replicas.hold = False
    led.replicas.commit()
    await asyncio.gather(*tasks)
    await eventually(lambda: not led.ledger.unfinished)


async def test_no_more_commands_are_under_way_than_allowed(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    await no_more_than_allowed_are_under_way(led)


async def test_commands_are_bounded_in_size_and_one_large_entry_still_goes(null: Participant) -> None:
    limits = Limits(
        max_command_bytes=20_000, max_body_bytes=20_000, max_payload_bytes=600, max_answer_bytes=600, max_branches=32
    )
    async with on_hand(configs(NODES, limits=limits)[0]) as led:
        await led.led()
        await led.running.register("stock", null.url)
        large = NewTransaction(
            protocol="2pc",
            branches=tuple(BranchPlan(name=f"b{n}", participant="stock", payload=b"7" * 700) for n in range(32)),
            timeout_ms=10_000,
            key=None,
            body_hash=None,
        )
        led.replicas.hold = True
        tasks = [asyncio.create_task(led.requests.submit(large)) for _ in range(3)]
        for _ in range(3):
            await eventually(lambda: led.replicas.waiting)
            assert [len(decode_command(one.command)[1]) for one in led.replicas.waiting] == [1] * len(
                led.replicas.waiting
            )
            led.replicas.commit(1)
        led.replicas.hold = False
        led.replicas.commit()
        await asyncio.gather(*tasks)
        await eventually(lambda: not led.ledger.unfinished)


async def test_refusal_reasons_count_towards_the_command_size(scripted: ScriptedParticipant) -> None:
    """A command that is too large for the log would be made again, just as large, and none in it ever be decided."""
    gate = asyncio.Event()

    async def refusing_all(heard: Heard) -> bytes:
        await gate.wait()
        return batch([{"status": 200, "vote": "refused", "reason": "\N{SNOWMAN}" * 1000} for _ in heard.items])

    scripted.rule = refusing_all
    limits = Limits(
        max_command_bytes=40_000, max_body_bytes=40_000, max_payload_bytes=600, max_answer_bytes=4_000, max_branches=10
    )
    async with on_hand(configs(NODES, limits=limits)[0]) as led:
        await led.led()
        await led.running.register("stock", scripted.url, batch=True)
        for _ in range(40):
            await led.begin("stock")
        gate.set()
        await eventually(lambda: not led.ledger.unfinished)
        assert sum(isinstance(entry, Decided) for entry in led.entries()) == 40
        assert max(len(one.command) for one in led.replicas.committed) <= limits.max_command_bytes


async def test_an_ended_entry_is_logged_although_no_other_command_follows(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    await led.begin("stock")
    await eventually(lambda: not led.ledger.unfinished)
    assert len(led.driver.group_commit) == 0


async def test_an_awaited_ended_entry_is_sent_without_delay(
    led: Led, null: Participant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.coordinator.leader.group_commit.ENDED_WAITS_S", 1000.0)
    await led.running.register("stock", null.url)
    assert (await led.running.submit("stock", wait="ended")).json["state"] == "committed"
    gid = await led.begin("stock")
    # An unrelated command, such as housekeeping, may take the entry along before it is seen waiting.
    await eventually(lambda: led.driver.is_ending(gid) or led.driver.in_flight == 0)
    reply = await led.running.call("GET", f"/v1/transactions/{gid}?wait=ended")
    assert (reply.status, reply.json["state"]) == (200, "committed")


# ------------------------------------------------------------------------------------------------ nothing is left


async def test_the_driver_keeps_no_state_for_ended_transactions(led: Led, null: Participant) -> None:
    await led.running.register("stock", null.url)
    await led.running.register("money", null.url, batch=True)
    for _ in range(3):
        await asyncio.gather(*(led.running.submit("stock", "money", wait="ended") for _ in range(40)))
    driver = led.driver
    assert [driver.in_flight, driver.undecided, len(driver.sequences), len(driver.group_commit)] == [0] * 4
    assert [status.owed for status in driver.participant_statuses().values()] == [0, 0]
    assert (await led.running.call("DELETE", "/v1/participants/stock")).status == 204
    assert "stock" not in driver.participant_statuses()


async def test_stopping_in_the_middle_of_everything(scripted: ScriptedParticipant) -> None:
    scripted.rule = hang
    async with on_hand() as led:
        await led.led()
        await led.running.register("stock", scripted.url)
        gone = ScriptedParticipant()
        await led.running.register("gone", gone.url)
        for _ in range(3):
            await led.begin("stock", "gone")
        await eventually(lambda: led.driver.participant_statuses()["gone"].down)
        led.replicas.hold = True
        task = asyncio.create_task(led.requests.submit(new("stock")))
        await eventually(lambda: led.replicas.waiting)
        await led.driver.stop()
        led.replicas.lose()
        await asyncio.wait([task])
        assert isinstance(task.exception(), OutcomeUnknown)
        proposed = led.replicas.proposed
        await turns(50)
        assert led.replicas.proposed == proposed


async def test_a_stopped_node_claims_nothing() -> None:
    async with on_hand() as led:
        led.replicas.hold = True
        led.lead()
        await led.driver.stop()
        led.replicas.refuse()
        await turns(5)
        led.driver.leadership.changed(Leadership(term=9, leader="n1", is_leader=True))
        assert led.replicas.waiting == []


async def test_leadership_is_transferred_on_shutdown(null: Participant) -> None:
    async with on_hand() as led:
        await led.led()
        led.replicas.successor = "n2"
        await led.driver.leadership.drain()
        assert not led.driver.leading
        assert led.replicas.logs["n1"].leadership().leader == "n2"


async def test_requests_that_wait_for_a_leader_change_are_woken(led: Led) -> None:
    waiting = [asyncio.create_task(led.driver.waiters.leadership_changed(100)) for _ in range(5)]
    given_up = asyncio.create_task(led.driver.waiters.leadership_changed(100))
    await turns()
    given_up.cancel()
    await asyncio.wait([given_up])
    led.follow("n2")
    await asyncio.gather(*waiting)
    await led.driver.waiters.leadership_changed(0.001)


async def test_a_refused_proposal_is_an_error_of_the_log_alone() -> None:
    """What the fake log promises is what the driver relies on."""
    replicas = Replicas(("n1",))
    future = replicas.logs["n1"].propose(b"")
    with pytest.raises(NotProposed):
        await future


async def test_waiters_are_woken_when_a_snapshot_contains_the_decision() -> None:
    """A follower that was far behind jumps over the entries that would have answered."""
    async with running() as far:
        ahead = far.node.ledger
        header = Header(epoch=5, at=1)
        behind = Ledger(ahead.cluster)
        for entries in (
            [TookOver(node="n2"), Registered(name="a", url="http://a", batch=False)],
            [_begun_of(ahead.cluster, 5, number) for number in (1, 2, 3)],
        ):
            ahead.apply(encode_command(header, entries))
            behind.apply(encode_command(header, entries))
        gids = [str(Gid(ahead.cluster, 5, number)) for number in (1, 2, 3)]
        decided = Decided(
            gid=gids[0], decision=Decision.COMMIT, votes=(BranchVote(branch="a", vote=VoteKind.PREPARED),)
        )
        behind.apply(encode_command(header, [decided, Decided(gid=gids[1], decision=Decision.ABORT)]))
        driver = far.node.driver
        waiting = [asyncio.create_task(driver.waiters.decided(gid, 60.0)) for gid in gids]
        ending = asyncio.create_task(far.node.requests.wait_ended(gids[1], 60.0))
        await turns(3)
        assert not any(task.done() for task in (*waiting, ending))
        ahead.restore(behind.snapshot()())()
        await turns(3)
        assert [task.done() for task in waiting] == [True, True, False]
        assert not driver.leading
        for task in (*waiting, ending):
            task.cancel()


def _begun_of(cluster: str, epoch: int, sequence: int) -> Begun:
    plan = BranchPlan(name="a", participant="a", payload=b"{}")
    return Begun(
        gid=str(Gid(cluster, epoch, sequence)),
        protocol="2pc",
        branches=(plan,),
        timeout_ms=60_000,
        key=None,
        body_hash=b"x",
    )


async def test_an_exception_after_one_entry_does_not_crash_the_leader(
    led: Led, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await led.running.register("stock", scripted.url)
    owed, spoilt = TwoPhaseCommit.owed, list[str]()

    def fails_once(protocol: TwoPhaseCommit, txn: Transaction) -> Sequence[Effect]:
        if not spoilt:
            spoilt.append(txn.gid)
            raise RuntimeError("a defect")
        return owed(protocol, txn)

    monkeypatch.setattr(TwoPhaseCommit, "owed", fails_once)
    begun = await asyncio.gather(*(led.begin("stock") for _ in range(5)))
    others = [gid for gid in begun if gid not in spoilt]
    assert len(others) == 4
    await eventually(lambda: all(led.ledger.get(gid).ended_at is not None for gid in others))
    assert led.driver.leading
    assert "unhandled exception while processing an applied entry" in caplog.text


async def test_a_transaction_that_cannot_be_adopted_blocks_no_other(
    led: Led, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    scripted.rule = hang
    await led.running.register("stock", scripted.url)
    first, *others = [await led.begin("stock") for _ in range(3)]
    owed = TwoPhaseCommit.owed

    def fails_on_the_first(protocol: TwoPhaseCommit, txn: Transaction) -> Sequence[Effect]:
        if txn.gid == first:
            raise RuntimeError("a defect")
        return owed(protocol, txn)

    monkeypatch.setattr(TwoPhaseCommit, "owed", fails_on_the_first)
    scripted.rule = honest
    led.follow("n2")
    led.lead()
    await eventually(lambda: all(led.ledger.get(gid).ended_at is not None for gid in others))
    assert f"unhandled exception while adopting {first}" in caplog.text


async def test_an_exception_in_one_transaction_does_not_affect_others_that_expire_with_it(
    led: Led, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    scripted.rule = on("prepare", hang)
    await led.running.register("stock", scripted.url)
    first, *others = [await led.begin("stock", timeout_s=300) for _ in range(3)]
    silences = led.driver.delivery.channels.silences

    def fails_on_the_first(txn: Any, tally: Any) -> Any:
        if txn.gid == first:
            raise RuntimeError("a defect")
        return silences(txn, tally)

    monkeypatch.setattr(led.driver.delivery.channels, "silences", fails_on_the_first)
    expire(led.running, first, *others)  # one timer reports them all
    await eventually(lambda: all(led.ledger.get(gid).decision is Decision.ABORT for gid in others))
    assert f"unhandled exception while driving {first}" in caplog.text

    # The stalled transaction holds the floor. The metrics show its age, and an operator can abort it.
    await eventually(lambda: led.driver.in_flight == 1)
    assert led.driver.stamps.current().floor == first
    counts = await led.driver.counts()
    assert counts is not None
    assert counts.oldest_started == led.ledger.get(first).started_at
    await led.requests.abort(first, "stalled", 30.0)
    await eventually(lambda: led.driver.stamps.current().floor is None)


async def test_an_exception_does_not_stop_housekeeping(
    null: Participant, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Without it nothing would be forgotten any more, and in the end nothing could begin."""
    rounds = []

    def fails(_: Housekeeper) -> float:
        rounds.append(1)
        raise RuntimeError("a defect")

    monkeypatch.setattr(Housekeeper, "round", fails)
    async with on_hand(configs(NODES, timing=Timing(housekeeping_s=0.01))[0]):
        await eventually(lambda: len(rounds) > 2)
    assert "unhandled exception in housekeeping" in caplog.text
