"""Reconciliation after a restore: lost outcomes are recovered from the participants, and never guessed."""

import asyncio
from dataclasses import replace

import pytest
from msgspec import structs

from outlast import Refuse
from outlast.cluster.doctor import cluster as doctor
from outlast.cluster.doctor.findings import Report
from outlast.cluster.doctor.prepared import GidStatus
from outlast.cluster.http_client import Caller
from outlast.cluster.replication.memory_log import MemoryLog
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.lost_range import CLOCK_OFFSETS
from outlast.coordinator.ledger.verdicts import Participant
from outlast.coordinator.levels import NEWEST
from outlast.coordinator.protocol.entries import Enlisted, Reconciled
from outlast.coordinator.protocol.messages import Abort, Commit, Gid, Prepare, Stamp
from outlast.coordinator.protocol.transaction import Branch, Transaction
from outlast.coordinator.restore import inquiry, reused_name
from outlast.coordinator.restore.inquiry import Inquiry, looked_at
from outlast.coordinator.restore.questions import NoAnswer, ParticipantQueries
from outlast.coordinator.restore.reconcile import Found, Release, Wait, decide_active, decide_copied, decide_unknown
from outlast.coordinator.restore.reconcile import ParticipantRecords as Said
from outlast.coordinator.restore.saga_inquiry import SagaInquiry
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.null import NullManager
from outlast.participants.per_branch import PerBranchManager
from tests.support.nodes import configs, running
from tests.support.participants import hang, honest, http
from tests.support.silent_participant import Silent
from tests.support.waiting import eventually
from tests.unit.coordinator.restore.life import Life, Stopped

# ------------------------------------------------------------------------------------------------ the rules

NOBODY: frozenset[str] = frozenset()
PREPARED = Said(branches=(("b", "prepared"),))
COMMITTED = Said(branches=(("b", "committed"),))
ABORTED = Said(branches=(("b", "aborted"),))
READ_ONLY = Said(branches=(("b", "read_only"),))
NOTHING = Said()
ENDED = Said(ended=True)
MUTE = Said(can_tell=False)
SILENT = None


def of(*told):
    """By participants p0, p1, ..., each with a branch of its own."""
    found = {}
    for number, each in enumerate(told):
        own = each if each is None else replace(each, branches=tuple((f"b{number}", s) for _, s in each.branches))
        found[f"p{number}"] = own
    return found


def outcome(judgement):
    match judgement:
        case Reconciled(decision=None):
            return "forgotten"
        case Reconciled(decision=decision):
            return str(decision)
        case Release():
            return "release"
        case Wait(names=names):
            return "wait " + " ".join(names)


@pytest.mark.parametrize(
    ("told", "wanted"),
    [
        ((PREPARED, COMMITTED), "commit"),
        ((PREPARED, COMMITTED, SILENT), "commit"),
        ((PREPARED, ABORTED, SILENT), "abort"),
        ((PREPARED, PREPARED), "abort"),
        ((PREPARED, NOTHING), "abort"),
        ((PREPARED, READ_ONLY), "abort"),
        ((PREPARED, SILENT), "wait p1"),
        ((PREPARED, MUTE), "wait p1"),
        ((NOTHING, replace(PREPARED, can_tell=False)), "wait p1"),  # it may have committed a second branch
    ],
)
def test_rules_for_a_transaction_that_the_backup_lacks(told, wanted):
    judgement = decide_unknown("m-5-1", of(*told), NOBODY)
    assert outcome(judgement) == wanted
    if wanted.startswith("wait"):
        assert outcome(decide_unknown("m-5-1", of(*told), {"p1"})) == "abort"
        assert "participants were excluded" in decide_unknown("m-5-1", of(*told), {"p1"}).reason
        assert decide_unknown("m-5-1", of(*told), {"p1"}).hazard
    if wanted == "commit":
        assert {plan.name for plan in judgement.branches} == {"b0", "b1"}
    if wanted == "abort":
        assert {plan.name for plan in judgement.branches} >= {"b0"}


@pytest.mark.parametrize(
    ("told", "wanted"),
    [
        ((PREPARED, COMMITTED), "commit"),
        ((NOTHING, COMMITTED), "commit"),
        ((SILENT, COMMITTED), "commit"),
        ((ENDED, COMMITTED), "commit"),
        ((SILENT, ABORTED), "abort"),
        ((PREPARED, PREPARED), "commit"),
        ((PREPARED, READ_ONLY), "commit"),
        ((PREPARED, NOTHING), "abort"),
        ((NOTHING, NOTHING), "abort"),
        ((ENDED, ENDED), "forgotten"),
        ((ENDED, READ_ONLY), "forgotten"),
        ((ENDED, NOTHING), "abort"),
        ((PREPARED, SILENT), "wait p1"),
        ((ENDED, SILENT), "wait p1"),
        ((PREPARED, MUTE), "release"),
        ((replace(PREPARED, can_tell=False), MUTE), "release"),
        ((MUTE, MUTE), "forgotten"),  # after a commit whose records were dropped, both would refuse to prepare
        ((READ_ONLY, MUTE), "forgotten"),
        ((MUTE, replace(MUTE, may_omit_prepared=True)), "release"),
        ((NOTHING, MUTE), "abort"),
    ],
)
def test_rules_for_a_transaction_that_is_undecided_in_the_backup(told, wanted):
    branches = tuple(Branch(name=f"b{n}", participant=f"p{n}", payload=b"1") for n in range(len(told)))
    txn = Transaction(gid="m-5-1", protocol="2pc", epoch=5, branches=branches, timeout_ms=1, started_at=0)
    judgement = decide_copied(txn, of(*told), NOBODY)
    assert outcome(judgement) == wanted
    if wanted == "commit":
        assert {vote.branch for vote in judgement.votes} == {"b0", "b1"}
    if wanted.startswith("wait"):
        assert outcome(decide_copied(txn, of(*told), {"p1"})) in ("abort", "forgotten")


@pytest.mark.parametrize(
    ("told", "wanted"),
    [
        ((NOTHING, COMMITTED), "forgotten"),
        ((SILENT, COMMITTED), "forgotten"),
        ((PREPARED, ABORTED), "abort"),
        ((NOTHING, NOTHING), "abort"),
        ((NOTHING, MUTE), "wait p1"),
        ((NOTHING, SILENT), "wait p1"),
        # Below the floor: over, and its records are dropped. It may have been committed.
        ((NOTHING, ENDED), "forgotten"),
        ((ENDED, ENDED), "forgotten"),
        ((ENDED, READ_ONLY), "forgotten"),
        ((ENDED, ABORTED), "abort"),
        ((ENDED, SILENT), "wait p1"),
    ],
)
def test_rules_for_a_transaction_that_is_active_in_the_backup(told, wanted):
    txn = Transaction(gid="m-5-1", protocol="2pc", epoch=5, branches=(), timeout_ms=1, started_at=0, active=True)
    assert outcome(decide_active(txn, of(*told), NOBODY)) == wanted


@pytest.mark.parametrize(
    ("told", "wanted"),
    [
        ((PREPARED, NOTHING), "abort"),
        ((NOTHING, ENDED), "abort"),  # whoever has voted keeps a record of it, or has a floor above it
        ((PREPARED, ENDED), "abort"),  # what is prepared has not ended
        ((ENDED, NOTHING), "forgotten"),
    ],
)
def test_rules_for_a_branch_of_a_transaction_that_is_active_in_the_backup(told, wanted):
    branches = (Branch(name="b0", participant="p0", payload=b"1"),)
    txn = Transaction(gid="m-5-1", protocol="2pc", epoch=5, branches=branches, timeout_ms=1, started_at=0, active=True)
    assert outcome(decide_active(txn, of(*told), NOBODY)) == wanted


def test_a_branch_enlisted_after_the_backup_is_logged_before_the_abort():
    branches = (Branch(name="b0", participant="p0", payload=b"1"),)
    txn = Transaction(gid="m-5-1", protocol="2pc", epoch=5, branches=branches, timeout_ms=1, started_at=0, active=True)
    judgement = decide_active(txn, of(PREPARED, PREPARED), NOBODY)
    assert judgement == Found(branches=(Enlisted(gid="m-5-1", branch="b1", participant="p1"),))


# ------------------------------------------------------------------------------------------------ a node that asks


class World:
    """Participants a and b, as a lost cluster has left them, and the copy that there is of it."""

    def __init__(self, a, b):
        self.a, self.b = a, b
        self.copy = b""
        self.undecided: list[str] = []

    async def say(self, manager, message, epoch=7):
        await manager.handle([Envelope(message, Stamp(epoch=epoch))])

    async def prepare(self, manager, gid):
        await self.say(manager, Prepare(gid=gid, branch="a" if manager is self.a else "b", payload=b"1"))

    async def commit(self, manager, gid):
        await self.say(manager, Commit(gid=gid, branch="a" if manager is self.a else "b"))

    async def states(self, *gids):
        """What a and b have on record."""
        found = dict.fromkeys(gids, "")
        for manager in (self.a, self.b):
            known = await getattr(manager, "_manager", manager).known(list(gids))
            for gid in gids:
                states = [each.state for each in known.branches if each.gid == gid]
                found[gid] += states[0][0] if states else "-"
        return found


@pytest.fixture
def rounds_follow_at_once(monkeypatch):
    """For tests that a few rounds change nothing."""
    monkeypatch.setattr("outlast.coordinator.restore.inquiry._PAUSE_S", 0.01)
    monkeypatch.setattr("outlast.coordinator.restore.inquiry._PAUSE_MAX_S", 0.01)


async def rounds(life, count=5):
    """The inquiry asks so many times more, which is enough for it to end by far; or it has ended."""
    inquiry = life.node.node.inquiry
    begun = inquiry.rounds
    await eventually(lambda: inquiry.rounds > begun + count or life.node.node.ledger.lost is None)


@pytest.fixture
def records_stay(monkeypatch):
    """Participants drop what is below the floor; here it is looked at when all is over."""
    monkeypatch.setattr("outlast.participants.null.prunable", lambda *_: False)


@pytest.fixture
async def world():
    """Cluster `test` did 3 transactions, was copied, and went on by itself up to epoch 7."""
    world = World(NullManager(), NullManager())
    async with Life(world) as life:
        await life.register()
        world.told = [(await life.node.submit("a", "b", key=f"k{n}", wait="ended")).json for n in range(3)]
        await life.backup()
    return world


@pytest.mark.slow
async def test_reported_outcomes_survive_a_restore_and_new_work_is_accepted(world):
    async with Life(world) as life:
        answer = await life.restore()
        assert answer["restored"]["transactions"] == 3
        assert answer["epoch_base"] >= answer["restored"]["epoch"] + 100_000
        await life.register()
        for number, txn in enumerate(world.told):
            assert (await life.node.show(txn["gid"]))["decision"] == "commit"
            assert (await life.node.submit("a", "b", key=f"k{number}")).json["gid"] == txn["gid"]
        new = await life.node.submit("a", "b", wait="ended")
        assert (new.status, new.json.get("decision")) == (200, "commit"), new.raw
        assert int(new.json["gid"].split("-")[1]) > 100_000
        assert (await life.closed())["settled"] == {"committed": 0, "aborted": 0, "forgotten": 0}
        shown = (await life.node.call("GET", "/v1/cluster")).json
        assert (shown["ready"], shown["reconciling"]) == (True, False)
        again = await life.node.call("POST", "/v1/restore", raw=world.copy)
        assert (again.status, again.code) == (409, "not_empty")


@pytest.mark.slow
async def test_a_participant_that_is_down_when_its_branch_is_found_gets_the_decision_later(
    world, scripted, monkeypatch
):
    """It holds the branch prepared, although this leader has never sent it anything."""
    gid = "test-7-1"
    held = {"gid": gid, "branch": "b", "state": "prepared", "prepared_at": 0}
    scripted.rule = lambda _: http(200, {"branches": [held], "total": 1, "known": True, "epoch": 7}, close=True)
    async with Life(world) as life:
        await life.restore()
        await life.node.register("b", scripted.url, batch=False)
        requests, stopped = life.node.node.requests, []
        log = requests.log

        async def when_it_is_away(entry, size):
            if not stopped:
                stopped.append(await scripted.stop())
            return await log(entry, size)

        monkeypatch.setattr(requests, "log", when_it_is_away)
        await life.node.register("a", life.servers[0].url, batch=True)
        driver = life.node.node.driver
        await eventually(lambda: (channel := driver.delivery.channels.status_of("b")) is not None and channel.down)
        scripted.rule = honest
        await scripted.start()
        await eventually(lambda: any(one.path == "/abort" and one.body["gid"] == gid for one in scripted.heard))
        await eventually(lambda: not life.node.node.ledger.unfinished)


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay")
async def test_lost_outcomes_are_recovered_from_the_participants(world):
    gids = ["test-5-1", "test-5-2", "test-6-1", "test-7-1"]
    both_committed, torn, both_prepared, one = gids
    for manager in (world.a, world.b):
        for gid in gids[:3]:
            await world.prepare(manager, gid)
    await world.prepare(world.b, one)
    for manager in (world.a, world.b):
        await world.commit(manager, both_committed)
    await world.commit(world.a, torn)
    async with Life(world) as life:
        await life.restore()
        assert await life.outcome(torn) == "not_known_yet"
        await life.register()
        settled = (await life.closed())["settled"]
        assert settled == {"committed": 1, "aborted": 2, "forgotten": 0}
        assert await world.states(*gids) == {both_committed: "cc", torn: "cc", both_prepared: "aa", one: "-a"}
        assert [await life.outcome(gid) for gid in gids] == ["forgotten", "committed", "aborted", "aborted"]
        assert (await life.node.show(torn))["reason"] == "a participant has committed it"


class FailsToPrepare(PerBranchManager):
    """Its `prepare` fails, and so does its cleanup while `is_down`."""

    is_down = True

    async def prepare(self, branch, payload):
        raise OSError("no response")

    async def commit(self, branch): ...

    async def abort(self, branch):
        if self.is_down:
            raise Refuse("down")


@pytest.mark.slow
@pytest.mark.usefixtures("rounds_follow_at_once")
async def test_a_failed_prepare_that_awaits_its_cleanup_is_no_yes_vote(tmp_path):
    world = World(NullManager(), FailsToPrepare(tmp_path / "records.db"))
    async with Life(world) as life:
        await life.register()
        copied = (await life.node.submit("a", "b", wait="none", timeout_s=300)).json["gid"]

        async def is_held_by_both():
            return await world.a.in_doubt() and await world.b.in_doubt()

        await eventually(is_held_by_both)
        await life.backup()
        await world.prepare(world.b, "test-7-1")
    world.b = FailsToPrepare(tmp_path / "records.db")
    world.b.is_down = False
    async with Life(world) as life:
        await life.restore()
        await life.register()
        assert (await life.closed())["settled"] == {"committed": 0, "aborted": 2, "forgotten": 0}
        assert await life.outcome(copied) == "aborted"
        assert not await world.b.in_doubt()


@pytest.mark.slow
async def test_participants_refuse_the_lost_range_after_it_is_closed(world):
    async with Life(world) as life:
        base = (await life.restore())["epoch_base"]
        await life.register()
        await life.closed()
        for manager in (world.a, world.b):
            known = await getattr(manager, "_manager", manager).known(["test-5-9"])
            assert Gid.of_number("test", known.floor) == Gid("test", base + 1, 0)


@pytest.mark.slow
@pytest.mark.usefixtures("rounds_follow_at_once")
async def test_closing_the_lost_range_raises_no_floor_above_an_unfinished_transaction(monkeypatch):
    """Only b is owed the commit, but a may share b's records."""
    world = World(NullManager(), NullManager())
    handle = world.b.handle

    async def cannot_commit(batch):
        if any(type(envelope.message) is Commit for envelope in batch):
            raise Unavailable("the commit is delayed")
        return await handle(batch)

    async def nothing_prepared():
        return []  # as after a manual rollback

    monkeypatch.setattr(world.b, "handle", cannot_commit)
    monkeypatch.setattr(world.b, "in_doubt", nothing_prepared)
    async with Life(world) as life:
        await life.register()
        gid = (await life.node.submit("b")).json["gid"]
        await life.backup()
    async with Life(world) as life:
        await life.restore()
        await life.register()
        await life.closed()
        assert (await world.a.known([gid])).floor == Gid.parse(gid).number


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay")
@pytest.mark.parametrize("left_out", [False, True])
async def test_reconciliation_waits_for_a_participant_that_does_not_answer(world, left_out, caplog):
    gid = "test-5-1"
    for manager in (world.a, world.b):
        await world.prepare(manager, gid)
    await world.commit(world.a, gid)
    async with Life(world) as life:
        await life.restore()
        await life.node.register("b", life.servers[1].url)  # and a is where it was, and nobody is there

        inquiry = life.node.node.inquiry
        await eventually(lambda: inquiry.status()["waiting_for"] == ["a"] and inquiry.status()["prepared"] == 1)
        assert await life.outcome(gid) == "not_known_yet"
        assert (await world.states(gid))[gid] == "cp"
        async with Caller([life.node.url]) as caller:
            known = await doctor.look_up(caller, await doctor.look(caller), [gid])
        assert known[gid].kind is GidStatus.RECONCILING
        if left_out:
            unknown = await life.node.call("PUT", "/v1/reconciliation", {"without": "z"})
            assert (unknown.status, unknown.code) == (404, "not_found")
            reply = await life.node.call("PUT", "/v1/reconciliation", {"without": "a"})
            assert reply.json["without"] == ["a"]
            await life.closed()
            assert (await world.states(gid))[gid] == "ca", "which is what leaving it out may cost"
            assert (await life.status())["heuristic"] == 1
            await assert_doctor_reports_hazard_until_acknowledged(life, gid)
            assert "heuristic" not in await life.status()
            assert "transactions whose data must be checked: 1." in caplog.text
            assert "the restore excluded a, so some transactions may be half done" in caplog.text
        else:
            await life.node.register("a", life.servers[0].url)
            await life.closed()
            assert (await world.states(gid))[gid] == "cc"
            assert life.node.node.ledger.heuristic() == []
            assert "half done" not in caplog.text


async def assert_doctor_reports_hazard_until_acknowledged(life, gid):
    async def hazards():
        report = Report()
        async with Caller([life.node.url]) as caller:
            doctor.judge(await doctor.look(caller), report, limit_s=60)
        return [(each.severity, each.about) for each in report.findings if each.code == "heuristic_hazard"]

    await eventually(lambda: life.node.node.ledger.get(gid).ended_at is not None)
    assert await hazards() == [("critical", (gid,))]
    reply = await life.node.call("POST", f"/v1/transactions/{gid}/acknowledge")
    assert (reply.status, reply.json["heuristic"]) == (200, "hazard")
    assert await hazards() == []


async def away(_batch):
    raise Unavailable("it is away")


def test_the_abort_of_an_active_transaction_mentions_an_exclusion():
    txn = Transaction(gid="m-5-1", protocol="2pc", epoch=5, branches=(), timeout_ms=1, started_at=0, active=True)
    assert "participants were excluded" in decide_active(txn, of(NOTHING, SILENT), {"p1"}).reason
    assert "excluded" not in decide_active(txn, of(NOTHING, NOTHING), NOBODY).reason
    assert decide_active(txn, of(NOTHING, SILENT), {"p1"}).hazard
    assert outcome(decide_active(txn, of(NOTHING, replace(PREPARED, can_tell=False)), NOBODY)) == "wait p1"
    assert decide_active(txn, of(NOTHING), {"unregistered"}).hazard
    assert not decide_active(txn, of(NOTHING, NOTHING), NOBODY).hazard


async def assert_key_is_taken(life, key, gid):
    for reply in (
        await life.node.submit("a", "b", timeout_s=60, key=key),
        await life.node.call("POST", "/v1/transactions/begin", {}, headers={"Idempotency-Key": key}),
        await life.node.call("GET", f"/v1/transactions?key={key}"),
    ):
        assert (reply.status, reply.code, gid in reply.json["detail"]) == (410, "forgotten", True)
    assert await life.outcome(gid) == "forgotten"


async def undecided_copy(world, fates):
    """Transactions that the copy holds undecided; then the lost cluster did with them what `fates` say."""
    gids = []
    async with Life(world) as life:
        await life.register()
        kept = [world.a.handle, world.b.handle]
        for manager in (world.a, world.b):
            manager.handle = away
        for _ in fates:
            reply = await life.node.submit("a", "b", wait="none", timeout_s=60, key=f"key-{len(gids)}")
            gids.append(reply.json["gid"])
        await life.backup()
    for manager, handle in zip((world.a, world.b), kept, strict=True):
        manager.handle = handle
    for gid, fate in zip(gids, fates, strict=True):
        for manager, what in zip((world.a, world.b), fate, strict=True):
            if what in "pc":
                await world.prepare(manager, gid)
            if what == "c":
                await world.commit(manager, gid)
            if what == "a":
                await world.say(manager, Abort(gid=gid, branch="a" if manager is world.a else "b"))
    return gids


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay", "rounds_follow_at_once")
async def test_participants_are_asked_before_an_undecided_transaction_continues():
    world = World(NullManager(), NullManager())
    fates = ["cp", "pp", "cc", "pa", "p-", "--"]
    gids = await undecided_copy(world, fates)
    async with Life(world) as life:
        await life.restore()
        # Nobody is reachable yet, and the deadline has passed long ago: nothing is decided by it.
        await rounds(life)
        assert {(await life.node.show(gid))["decision"] for gid in gids} == {None}
        for what in ("abort", "acknowledge"):
            refused = await life.node.call("POST", f"/v1/transactions/{gids[0]}/{what}")
            assert (refused.status, refused.code) == (503, "not_known_yet")
        await life.register()
        await life.closed()
        shown = [(await life.node.show(gid))["decision"] for gid in gids]
        assert shown == ["commit", "commit", "commit", "abort", "abort", "abort"]
        await eventually(lambda: not life.node.node.ledger.unfinished)
        states = await world.states(*gids)
        assert [states[gid] for gid in gids] == ["cc", "cc", "cc", "aa", "aa", "aa"]
        assert (await life.node.submit("a", "b", timeout_s=60, key="key-1")).json["gid"] == gids[1]


@pytest.mark.slow
async def test_a_transaction_that_ended_with_an_unknown_outcome_is_dropped():
    world = World(NullManager(), NullManager())
    (gid,) = await undecided_copy(world, ["cc"])
    for manager in (world.a, world.b):
        await manager.handle([Envelope(Abort(gid="test-7-9", branch="x"), Stamp(epoch=7, floor="test-7-8"))])
    async with Life(world) as life:
        await life.restore()
        await life.register()
        assert (await life.closed())["settled"]["forgotten"] == 1
        reply = await life.node.call("GET", f"/v1/transactions/{gid}")
        assert (reply.status, reply.code) == (410, "forgotten")
        assert "was lost when the cluster was restored" in reply.json["detail"]
        await assert_key_is_taken(life, "key-0", gid)
        await life.backup()
    again = Life(world)
    again.generation += 1
    async with again as life:
        await life.restore()
        await life.register()
        await life.closed()
        await assert_key_is_taken(life, "key-0", gid)
        outlines = life.node.node.ledger.outlines
        outlines.forget(max(number for number, _ in outlines.ascending()))
        assert (await life.node.submit("a", "b", key="key-0")).json["decision"] == "commit", "the key has expired"


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay")
async def test_a_participant_that_cannot_list_its_records_is_asked_to_prepare_again():
    world = World(NullManager(), NullManager())
    committed, torn = await undecided_copy(world, ["cc", "pc"])
    world.b = Silent(world.b)
    async with Life(world) as life:
        await life.restore()
        await life.register()
        await life.closed()
        states = await world.states(committed, torn)
        assert states == {committed: "cc", torn: "cc"}


async def test_a_dropped_transaction_owes_no_more_messages():
    world = World(NullManager(), NullManager())
    (gid,) = await undecided_copy(world, ["p-"])
    world.b = Silent(world.b)
    world.b.handle = away
    async with Life(world) as life:
        await life.restore()
        await life.register()
        driver = life.node.node.driver
        await eventually(lambda: driver.delivery.owed("b"))  # it cannot tell, so it is asked to prepare again
        await life.node.node.requests.log(Reconciled(gid=gid, reason="it ended in what was lost"), 100)
        assert life.node.node.ledger.get(gid) is None
        assert [driver.delivery.owed(name) for name in "ab"] == [0, 0]
        assert not driver.after_restore.is_released(gid)


async def test_participants_get_no_floor_during_reconciliation(world, scripted):
    gid = "test-5-1"
    for manager in (world.a, world.b):
        await world.prepare(manager, gid)
    await world.commit(world.a, gid)
    floor = (await world.a.known([gid])).floor
    async with Life(world) as life:
        await life.restore()
        await life.node.register("a", life.servers[0].url, batch=True)  # b is not there
        await life.node.register("silent", scripted.url)
        for _ in range(5):
            assert (await life.node.submit("a", wait="ended")).json["decision"] == "commit"
        assert (await world.a.known([gid])).floor == floor
        assert (await world.states(gid))[gid] == "cp"


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay", "rounds_follow_at_once")
async def test_reconciliation_waits_for_branches_that_are_still_working(world):
    """A prepare of the lost cluster that takes long: it would be prepared after all was said to be over."""
    gid, gate, begun = "test-6-5", asyncio.Event(), []
    handle = world.a.handle

    async def slow(batch):
        if any(isinstance(each.message, Prepare) and each.message.gid == gid for each in batch):
            begun.append(gid)
            await gate.wait()
        return await handle(batch)

    world.a.handle = slow
    async with Life(world) as life:
        body = {"gid": gid, "branch": "a", "epoch": 7, "payload": 1, "deadline_ms": None}
        sending = asyncio.ensure_future(life.node.session.post(f"{life.servers[0].url}/prepare", json=body))
        await eventually(lambda: begun)
        await life.restore()
        await life.register()

        def all_have_answered():
            status = life.node.node.inquiry.status()
            return not status["open"] or all(status["participants"].get(name, {}).get("answered") for name in "ab")

        await eventually(all_have_answered)
        await rounds(life)
        waited = (await life.status())["open"]
        gate.set()
        (await sending).close()
        assert waited, "something is at work"
        await life.closed()
        assert await life.outcome(gid) == "aborted"
        assert (await world.states(gid))[gid] == "a-"


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay", "rounds_follow_at_once")
async def test_a_second_restore_of_a_backup_reconciles_the_first_and_issues_new_gids(world, monkeypatch):
    monkeypatch.setattr(reused_name, "RESTORE_WAIT_S", 30.0)
    async with Life(world) as life:
        await life.register()
        answer = await life.restore()
        assert answer["epoch_base"] == answer["restored"]["epoch"] + 100_000
        first = Gid.parse((await life.node.submit("a", "b", wait="ended")).json["gid"])
    torn = str(Gid("test", first.epoch, 9))
    for manager, branch in ((world.a, "a"), (world.b, "b")):
        await world.say(manager, Prepare(gid=torn, branch=branch, payload=b"1"), epoch=first.epoch)
    await world.commit(world.a, torn)
    async with Life(world) as life:
        await life.register()
        await life.restore()
        second = (await life.node.submit("a", "b", wait="ended")).json
        assert Gid.parse(second["gid"]).epoch > first.epoch
        assert second["decision"] == "commit"
        await life.closed()
        assert await world.states(torn) == {torn: "cc"}


WRAPS_AT_S = 50_000 * len(CLOCK_OFFSETS)
"""A time in 2047 at which the clock's offset returns to its lowest value."""


async def half_committed(world, epoch):
    """The gid of a transaction that is committed at `a`, and still prepared at `b`."""
    gid = str(Gid("test", epoch, 9))
    for manager, branch in ((world.a, "a"), (world.b, "b")):
        await world.say(manager, Prepare(gid=gid, branch=branch, payload=b"1"), epoch=epoch)
    await world.commit(world.a, gid)
    return gid


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay", "rounds_follow_at_once")
@pytest.mark.parametrize(
    ("generations", "later_s"),
    [((2, 3), -60), ((2, 2), 20), ((2026, 2027), 20)],
    ids=["next generation, clock set back", "same generation", "large jump"],
)
async def test_a_second_restore_reconciles_the_first_even_if_no_participant_reports_its_epoch(
    world, caplog, generations, later_s
):
    first, second = Life(world, Stopped(WRAPS_AT_S + 30)), Life(world, Stopped(WRAPS_AT_S + 30 + later_s))
    first.generation, second.generation = generations
    async with first:
        torn = await half_committed(world, await first.restore_without_participants() + 1)
    async with second:
        await second.restore_without_participants()
        assert await second.outcome(torn) == "not_known_yet"
        assert "a, b did not report an epoch" in caplog.text
        await second.register()
        await second.closed()
        assert await world.states(torn) == {torn: "cc"}


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay", "rounds_follow_at_once")
async def test_a_restore_below_the_epochs_of_an_earlier_one_stays_open_and_asks_for_another(world, monkeypatch, caplog):
    monkeypatch.setattr(reused_name, "RESTORE_WAIT_S", 30.0)
    async with Life(world, Stopped(WRAPS_AT_S - 10)) as life:
        epoch = await life.restore_without_participants() + 1
    torn = await half_committed(world, epoch)
    async with Life(world, Stopped(WRAPS_AT_S + 10)) as life:
        assert await life.restore_without_participants() < epoch - 1
        await life.register()
        remedy, node = f"restore again with --above-epoch {epoch}", life.node.node
        await eventually(lambda: remedy in caplog.text or node.ledger.lost is None)
        enough = node.inquiry.rounds + 2 * inquiry._QUIET_ROUNDS
        await eventually(lambda: node.inquiry.rounds > enough or node.ledger.lost is None)
        status = await life.status()
        assert status["open"]
        assert "a" in status["waiting_for"]
        assert remedy in status["participants"]["a"]["trouble"]
        assert f"ALARM: a has seen epoch {epoch}" in caplog.text
        assert await life.outcome(torn) != "aborted"
        assert await world.states(torn) == {torn: "cp"}
    async with Life(world, Stopped(WRAPS_AT_S + 30)) as life:
        await life.register()
        await life.restore()
        await life.closed()
        assert await world.states(torn) == {torn: "cc"}


@pytest.mark.slow
async def test_a_restore_above_the_epochs_that_participants_accept_is_an_alarm(world, caplog):
    async with Life(world) as life:
        reply = await life.node.call("POST", "/v1/restore?above_epoch=5000000", raw=world.copy)
        assert reply.json["epoch_base"] == 5_100_000
        assert "ALARM: the restored cluster starts above epoch 5100000" in caplog.text


@pytest.mark.slow
async def test_a_second_restore_refuses_a_participant_of_the_first_that_it_could_not_ask(world, monkeypatch):
    monkeypatch.setattr(reused_name, "WAIT_S", 30.0)
    async with Life(world, Stopped(WRAPS_AT_S)) as life:
        await life.restore_without_participants()
        await life.register()
        first = Gid.parse((await life.node.submit("a", "b", wait="ended")).json["gid"])
    async with Life(world, Stopped(WRAPS_AT_S)) as life:
        await life.restore_without_participants()
        await life.register()
        reply = await life.node.submit("a", "b")
        assert (reply.status, reply.code) == (409, "cluster_name_reused")
        assert f"restore again with --above-epoch {first.epoch}" in reply.json["detail"]


@pytest.mark.slow
async def test_a_hanging_or_faulty_participant_does_not_prevent_a_restore(world, scripted, monkeypatch):
    monkeypatch.setattr(reused_name, "RESTORE_WAIT_S", 0.2)
    scripted.rule = hang
    await world.say(world.a, Abort(gid="test-5-9", branch="a"), epoch=9_999_999)
    async with Life(world) as life:
        await life.node.register("a", life.servers[0].url)
        await life.node.register("b", scripted.url)
        answer = await life.restore()
        assert answer["epoch_base"] - answer["restored"]["epoch"] - 100_000 in CLOCK_OFFSETS


@pytest.mark.slow
@pytest.mark.usefixtures("rounds_follow_at_once")
async def test_the_floor_that_closes_the_lost_range_is_not_taken_for_another_cluster(world):
    async with Life(world) as life:
        await life.restore()
        await life.register()
        await life.closed()
        assert (await life.node.submit("a", "b")).json.get("decision") == "commit"


@pytest.mark.slow
async def test_a_higher_epoch_than_ours_is_an_alarm(world, caplog):
    await world.prepare(world.a, "test-5-1")
    await world.say(world.a, Abort(gid="test-5-9", branch="a"), epoch=900_000)
    async with Life(world) as life:
        await life.restore_without_participants()
        await life.register()
        await eventually(lambda: "restore again with --above-epoch 900000" in caplog.text)


_PREPARED = b'{"gid":"test-5-1","branch":"b","state":"prepared","prepared_at":0}'


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        b"[]",
        b"{}",
        b'{"branches":[1]}',
        b"x",
        b'{"branches":[{"gid":1,"branch":"b","state":"s"}]}',
        b'{"known":true,"branches":[%b,%b]}' % (_PREPARED, _PREPARED),
    ],
)
async def test_an_invalid_listing_counts_as_no_answer(world, scripted, body):
    scripted.rule = lambda _: http(200, body)
    async with Life(world) as life:
        await life.restore()
        await life.node.register("a", life.servers[0].url)
        await life.node.register("b", scripted.url)

        async def troubled():
            status = await life.status()
            return status["waiting_for"] == ["b"] and status["participants"]["b"]["trouble"]

        await eventually(troubled)


# ------------------------------------------------------------------------------------------------ copies


@pytest.mark.slow
async def test_an_invalid_url_counts_as_no_answer(world):
    async with Life(world) as life:
        await life.restore()
        participants, views = life.node.node.ledger.participants, life.node.node.inquiry.status
        participants["a"] = structs.replace(participants["a"], url="http://[::1")
        await eventually(lambda: "Invalid IPv6" in str(views()["participants"].get("a")))
        await life.register()
        await life.closed()


@pytest.mark.slow
async def test_an_exception_ends_one_round_but_not_the_inquiry(world, monkeypatch, caplog):
    monkeypatch.setattr(inquiry, "_PAUSE_MAX_S", 0.0)
    async with Life(world) as life:
        monkeypatch.setattr(ParticipantQueries, "rows", broken)
        await life.restore()
        await life.register()
        await eventually(lambda: "unhandled exception during reconciliation" in caplog.text)
        assert life.node.node.ledger.lost is not None
        monkeypatch.undo()
        await life.closed()


def broken(*_):
    raise RuntimeError("a defect")


async def test_an_invalid_response_to_the_fence_is_reported(world, scripted):
    scripted.rule = lambda _heard: http(200, b"[]")
    async with Life(world) as life:
        questions = ParticipantQueries(life.node.node.config, life.node.node.ledger, None)
        with pytest.raises(NoAnswer, match="POST /abort returned"):
            await questions.tell(Participant(name="a", url=scripted.url, batch=False), "/abort", {})
        with pytest.raises(NoAnswer, match="GET /branches returned"):
            await questions.get(Participant(name="a", url=scripted.url, batch=False), "/branches?before=test-1-1")
        await questions.close()


@pytest.mark.slow
async def test_refused_backups_leave_no_state_behind(world):
    whole = world.copy
    async with Life(world) as life:
        for raw, status, code in (
            (whole[:-5], 422, "broken_copy"),
            (whole[:40] + b"x" + whole[41:], 422, "broken_copy"),
            (b"", 422, "broken_copy"),
            (b"PK" * 100, 422, "broken_copy"),
        ):
            reply = await life.node.call("POST", "/v1/restore", raw=raw)
            assert (reply.status, reply.code) == (status, code), reply.raw
        assert life.node.node.ledger.is_fresh
        await life.restore()
        await life.register()
        await life.closed()


@pytest.mark.slow
async def test_a_recreated_cluster_gives_no_answers_before_its_backup_is_restored(world):
    """In an epoch of its own it would presume of every older gid that it is aborted."""
    gid = "test-0-7"
    async with Life(world) as life:
        await life.register()
        assert await life.outcome(gid) == "awaiting_copy"
        assert (await life.node.submit("a")).code == "awaiting_copy"
        assert (await life.node.call("GET", f"/v1/transactions/{gid}")).code == "awaiting_copy"
        for method, path in (
            ("POST", f"/v1/transactions/{gid}/abort"),
            ("POST", f"/v1/transactions/{gid}/acknowledge"),
            ("GET", "/v1/transactions"),
            ("GET", "/v1/backup"),
        ):
            assert (await life.node.call(method, path)).code == "awaiting_copy", path
        assert (await life.node.call("GET", "/v1/cluster")).json["reconciling"]
        assert (await life.status())["awaits_copy"]
        assert b"outlast_restore_unfinished 1.0" in (await life.node.call("GET", "/metrics")).raw
        await life.restore()
        assert not (await life.status())["awaits_copy"]
        await life.closed()
        assert b"outlast_restore_unfinished 0.0" in (await life.node.call("GET", "/metrics")).raw


@pytest.mark.slow
async def test_a_participant_that_reconciliation_waits_for_stays_registered(world):
    """Unregistered, it would not be asked any more, and what only it has committed would be taken for aborted."""
    async with Life(world) as life:
        await life.register()
        await life.servers[1].stop()
        await life.restore()
        assert b"outlast_restore_unfinished 1.0" in (await life.node.call("GET", "/metrics")).raw
        reply = await life.node.call("DELETE", "/v1/participants/b")
        assert (reply.status, reply.code) == (409, "being_found_out")
        assert life.node.node.ledger.lost is not None
        assert (await life.node.call("PUT", "/v1/reconciliation", {"without": "b"})).status == 200
        assert (await life.node.call("DELETE", "/v1/participants/b")).status == 204
        await life.closed()


async def test_the_same_generation_is_refused(world):
    life = Life(world)
    life.generation = 1
    async with life:
        assert await life.outcome("test-0-7") == "not_found"
        reply = await life.node.call("POST", "/v1/restore", raw=world.copy)
        assert (reply.status, reply.code) == (409, "same_generation")
        assert life.node.node.ledger.is_fresh


async def test_a_backup_of_another_cluster_is_refused(world):
    config = replace(configs()[0], cluster="other", generation=2)
    async with running(config, MemoryLog("n1", understands=NEWEST)) as node:
        await eventually(lambda: node.node.ledger.level == NEWEST)
        reply = await node.call("POST", "/v1/restore", raw=world.copy)
        assert (reply.status, reply.code) == (422, "other_cluster")
        assert node.node.ledger.restored.staged is None


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay")
async def test_transactions_waiting_for_a_down_participant_do_not_starve_the_rest(monkeypatch):
    monkeypatch.setattr("outlast.coordinator.restore.inquiry._PER_ROUND", 1)
    world = World(NullManager(), NullManager())
    gids = await undecided_copy(world, ["pp", "pp", "pc"])
    async with Life(world) as life:
        await life.restore()
        await life.node.register("b", life.servers[1].url)  # and a is away
        await eventually(lambda: str(life.node.node.ledger.get(gids[2]).decision) == "commit")
        inquiry = life.node.node.inquiry
        await eventually(lambda: inquiry.status()["undecided"] == 2)
        assert inquiry.status()["waiting_for"] == ["a"]
        await life.node.register("a", life.servers[0].url)
        await life.closed()
        assert await world.states(*gids) == dict.fromkeys(gids, "cc")


@pytest.mark.slow
async def test_a_hanging_participant_does_not_time_out_the_others(world, scripted, monkeypatch):
    monkeypatch.setattr("outlast.coordinator.restore.questions._ASKS_AT_ONCE", 1)
    scripted.rule = hang
    async with Life(world) as life:
        await life.restore()
        await life.node.register("a", scripted.url)  # asked first
        await life.node.register("b", life.servers[1].url)

        async def heard():
            shown = (await life.status())["participants"]
            return shown and shown["b"]["answered"] and not shown["a"]["answered"]

        await eventually(heard)
        scripted.cut()


def test_a_round_has_a_bounded_number_of_queries():
    for participants, most in ((1, 1000), (50, 1000), (1000, 50), (5000, 50)):
        assert len(looked_at(list(range(3000)), 0, participants)) == most


# ------------------------------------------------------------------------------------------------ known-bad variants


async def test_the_test_catches_presuming_abort_in_the_lost_range(world, monkeypatch):
    """A ledger without the range: b asks, is told "aborted", and a has committed."""
    become = Ledger.become

    def without_range(self, copy, **how):
        become(self, copy, **how)
        self.restored.lost = None

    monkeypatch.setattr(Ledger, "become", without_range)
    with pytest.raises((AssertionError, TimeoutError)):
        await test_lost_outcomes_are_recovered_from_the_participants(world)


@pytest.mark.slow
async def test_the_test_catches_a_missing_epoch_base(world, monkeypatch):
    """Epochs that begin anew: gids are given out twice, and participants refuse old epochs."""
    become = Ledger.become

    def without_base(self, copy, **how):
        epoch = self.epoch
        become(self, copy, **how)
        self.epoch, self.restored.epoch_base = epoch, 0

    monkeypatch.setattr(Ledger, "become", without_base)
    monkeypatch.setattr("outlast.coordinator.leader.after_restore.AfterRestore.awaits_copy", False)
    monkeypatch.setattr("tests.unit.coordinator.restore.test_inquiry.Life.closed", Life.status)
    with pytest.raises((AssertionError, TimeoutError)):
        async with asyncio.timeout(5):
            await test_reported_outcomes_survive_a_restore_and_new_work_is_accepted(world)


@pytest.mark.slow
@pytest.mark.usefixtures("records_stay", "rounds_follow_at_once")
async def test_the_test_catches_closing_the_range_while_a_branch_is_working(world, monkeypatch):
    """The fence alone would do here, too: the participant does not hear it before its work is done."""
    look = Inquiry._look

    async def blind(self, participant, lost):
        view = await look(self, participant, lost)
        view.exhaustive = view.answered
        return view

    async def unsent(*_):
        return True

    monkeypatch.setattr(Inquiry, "_look", blind)
    monkeypatch.setattr(Inquiry, "_fence", unsent)
    monkeypatch.setattr(SagaInquiry, "_tell_epoch", unsent)
    monkeypatch.setattr(SagaInquiry, "over", lambda *_: True)
    with pytest.raises(AssertionError, match="at work"):
        await test_reconciliation_waits_for_branches_that_are_still_working(world)


@pytest.mark.slow
@pytest.mark.usefixtures("rounds_follow_at_once")
async def test_the_test_catches_deciding_by_the_deadline(monkeypatch):
    monkeypatch.setattr("outlast.coordinator.leader.after_restore.AfterRestore.is_open", lambda _self, _gid: False)
    with pytest.raises(AssertionError):
        await test_participants_are_asked_before_an_undecided_transaction_continues()


async def test_the_test_catches_sending_the_floor_during_reconciliation(world, scripted, monkeypatch):
    """Records of what was committed would be dropped before anybody has asked for them."""
    from outlast.coordinator.leader.stamps import Stamps

    stamp = Stamps.current

    def telling(self):
        restored = self._ledger.restored
        lost, restored.lost = restored.lost, None
        try:
            return stamp(self)
        finally:
            restored.lost = lost

    monkeypatch.setattr(Stamps, "current", telling)
    with pytest.raises(AssertionError):
        await test_participants_get_no_floor_during_reconciliation(world, scripted)


@pytest.mark.slow
async def test_the_test_catches_deciding_before_all_participants_have_answered(world, monkeypatch, caplog):
    testimonies = Inquiry._collect_records

    async def hasty(self, asked, held, unknown):
        told = await testimonies(self, asked, held, unknown)
        return {(name, gid): told.get((name, gid), Said()) for name in asked for gid in unknown}

    monkeypatch.setattr(Inquiry, "_collect_records", hasty)
    with pytest.raises((AssertionError, TimeoutError)):
        async with asyncio.timeout(5):
            await test_reconciliation_waits_for_a_participant_that_does_not_answer(world, False, caplog)


@pytest.mark.parametrize("is_active", [False, True])
@pytest.mark.parametrize("is_below_floor", [False, True])
def test_an_abort_is_a_hazard_if_a_participant_may_have_dropped_its_commit(is_active, is_below_floor):
    """Nodes that ran without their data before the restore have raised the floor of the second participant."""
    told = of(PREPARED, Said(ended=is_below_floor))
    branches = (Branch(name="b0", participant="p0", payload=b""),)
    txn = Transaction(gid="m-5-1", protocol="2pc", epoch=5, branches=branches, timeout_ms=1, started_at=0, active=True)
    judgement = decide_active(txn, told, NOBODY) if is_active else decide_unknown("m-5-1", told, NOBODY)
    assert (outcome(judgement), judgement.hazard) == ("abort", is_below_floor)


def test_the_dropped_commit_may_be_at_the_participant_that_holds_the_prepared_branch():
    assert decide_unknown("m-5-1", of(replace(PREPARED, ended=True)), NOBODY).hazard


def test_a_floor_that_the_restore_has_raised_is_no_hazard():
    assert not decide_unknown("m-5-1", of(PREPARED, ENDED), NOBODY, is_fenced=True).hazard
