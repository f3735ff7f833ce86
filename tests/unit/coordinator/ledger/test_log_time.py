"""The log time: ended transactions are retained for `retention_s`, under any leader and any wall clock."""

import asyncio
import random
from dataclasses import dataclass, field
from typing import Any

import msgpack
import pytest

from outlast.coordinator.config import Limits
from outlast.coordinator.leader.housekeeping import Housekeeper
from outlast.coordinator.leader.leader_time import LeaderTime
from outlast.coordinator.leader.metrics import Metrics
from outlast.coordinator.ledger.backup_file import NO_DIGEST, chained
from outlast.coordinator.ledger.commands import encode_command
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.log_time import DIFFERENCES_MAX, LogTime
from outlast.coordinator.ledger.verdicts import Applied, Verdict
from outlast.coordinator.levels import ENTRY_LEVELS, LASTING_KEYS
from outlast.coordinator.protocol.entries import (
    Begun,
    BranchPlan,
    BranchVote,
    CopyInstalled,
    CopyPiece,
    Dated,
    Decided,
    Ended,
    Entry,
    Header,
    Raised,
    Registered,
    TookOver,
)
from outlast.coordinator.protocol.transaction import LAST_MS, Decision, VoteKind
from outlast.coordinator.reading.json_text import Malformed
from tests.support.nodes import configs

RETENTION_S = 1_000.0
HOUR_S = 3_600.0
START_MS = 1_700_000_000_000
LEVEL = ENTRY_LEVELS[Dated]


class World:
    """True time, and one ledger: what is proposed is committed."""

    def __init__(self, *, level: int = LEVEL) -> None:
        self.now_s = 0.0
        self.level = level
        self.ledger = Ledger("m")
        self.epoch = 0
        self.say(0, TookOver(node="n0"), Registered(name="a", url="http://a"))

    def say(self, at: int, *entries: Entry) -> list[Applied]:
        return self.ledger.apply(encode_command(Header(epoch=self.epoch, at=at), list(entries)))


@dataclass
class Clock:
    """One node's: `off_s` is what its calendar is set wrong by."""

    world: World
    off_s: float = 0.0
    since_s: float = field(default_factory=lambda: random.Random(1).uniform(0, 1e6))

    def monotonic_s(self) -> float:
        return self.since_s + self.world.now_s

    def wall_ms(self) -> int:
        return START_MS + int((self.world.now_s + self.off_s) * 1000)


class ByCalendar(LeaderTime):
    """Known bad: a command's date is that of the leader's calendar."""

    def now_ms(self) -> int:
        return self._clock.wall_ms()


class Leader:
    """A node that leads, with what a driver does about time, and nothing else."""

    def __init__(self, world: World, off_s: float = 0.0, time: type[LeaderTime] = LeaderTime, **limits: Any) -> None:
        self.world, self.clock = world, Clock(world, off_s)
        self.time = time(self.clock)
        self.house = Housekeeper(
            config=configs(limits=Limits(retention_s=RETENTION_S, **limits))[0],
            ledger=world.ledger,
            log=self,  # type: ignore[arg-type]
            clock=self.clock,
            time=self.time,
            metrics=Metrics("m"),
            propose=self.propose,
            propose_some_time=lambda entry, _size: self.log(entry) and None,
            leads=lambda: True,
            may_forget=lambda: True,
        )
        world.epoch += 1
        world.now_s += 0.001  # an election takes time
        entries: list[Entry] = [TookOver(node=f"n{world.epoch}")]
        if world.level > world.ledger.level:
            entries.append(Raised(level=world.level))
        world.say(0, *entries)
        self.time.take_over(world.ledger.time)
        self.house.note_restore()
        self.house.tell_time()
        self.sequence = 0

    node = "n1"

    def understands(self) -> dict[str, int | None]:
        return {}

    def ahead_s(self) -> dict[str, float]:
        return {}

    def log(self, *entries: Entry) -> list[Applied]:
        return self.world.say(self.time.now_ms(), *entries)

    def propose(self, entry: Entry, _size: int) -> asyncio.Future[Applied]:
        future: asyncio.Future[Applied] = asyncio.get_running_loop().create_future()
        future.set_result(self.log(entry)[0])
        return future

    def begin(self, timeout_ms: int = 30_000) -> str:
        """Under its gid as its key."""
        verdict, gid = self.ask(f"m-{self.world.epoch}-{self.sequence}", timeout_ms=timeout_ms)
        assert verdict is Verdict.APPLIED
        return gid

    def ask(self, key: str, body_hash: bytes = b"h", timeout_ms: int = 30_000) -> tuple[Verdict, str]:
        """What came of it, and the gid that the key names."""
        gid = f"m-{self.world.epoch}-{self.sequence}"
        self.sequence += 1
        plans = (BranchPlan(name="a", participant="a", payload=b"1"),)
        (begun,) = self.log(
            Begun(gid=gid, protocol="2pc", branches=plans, timeout_ms=timeout_ms, key=key, body_hash=body_hash)
        )
        assert begun.txn is not None
        return begun.verdict, begun.txn.gid

    def end(self, gid: str) -> str:
        votes = (BranchVote(branch="a", vote=VoteKind.PREPARED),)
        self.log(Decided(gid=gid, decision=Decision.COMMIT, votes=votes))
        self.log(Ended(gid=gid))
        return gid

    def left_s(self, gid: str) -> float:
        txn = self.world.ledger.get(gid)
        assert txn is not None
        return self.time.left_ms(self.world.ledger.time, txn) / 1000

    async def keep_house(self, for_s: float, every_s: float = 10.0) -> None:
        """So much time passes, with a look now and then."""
        until_s = self.world.now_s + for_s
        while self.world.now_s < until_s:
            self.world.now_s = min(until_s, self.world.now_s + every_s)
            for _ in range(20):
                pause_s = self.house.round()
                await asyncio.sleep(0)
                if pause_s > 1:
                    break


# ------------------------------------------------------------------------------------------------ forgetting


async def forgotten_early(seed: int, time: type[LeaderTime] = LeaderTime) -> list[str]:
    """Leaders whose calendars are anywhere, and are set while they lead: what was forgotten before its time."""
    rng = random.Random(seed)
    world, early = World(), []
    ended_s: dict[str, float] = {}
    for _ in range(12):
        leader = Leader(world, rng.choice((0.0, 0.0, 1.0, -1.0)) * rng.choice((2.0, HOUR_S, 1e8)), time)
        for _ in range(rng.randrange(1, 8)):
            gid = leader.end(leader.begin())
            ended_s[gid] = world.now_s
            if rng.random() < 0.2:
                leader.clock.off_s += rng.choice((-1, 1)) * rng.choice((1.0, 2 * RETENTION_S))
            await leader.keep_house(rng.choice((0.1, 5.0, 100.0, 0.6 * RETENTION_S)))
            gone = [gid for gid in ended_s if gid not in world.ledger.keys]
            early += [gid for gid in gone if world.now_s - ended_s.pop(gid) < RETENTION_S]
        world.now_s += rng.choice((0.5, 0.5, 7 * 24 * HOUR_S))
    await Leader(world, rng.choice((-HOUR_S, HOUR_S)), time).keep_house(RETENTION_S + 60)
    assert time is not LeaderTime or not len(world.ledger), "and nothing is remembered for ever"
    return early


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
async def test_ended_transactions_are_retained_for_their_full_time_under_any_leader(seed):
    assert await forgotten_early(seed) == []


@pytest.mark.tools
async def test_the_test_catches_a_leader_that_uses_its_wall_clock():
    found = [await forgotten_early(seed, ByCalendar) for seed in range(4)]
    assert sum(map(bool, found)) > 2


@pytest.mark.slow
async def test_time_passes_for_the_log_however_often_leaders_change():
    world = World()
    gid = Leader(world).end(Leader(world).begin())
    for _ in range(30):
        await Leader(world, off_s=-HOUR_S).keep_house(RETENTION_S / 10)
    assert world.ledger.get(gid) is None


# ------------------------------------------------------------------------------------------------ keys


@pytest.mark.slow
async def test_a_key_stays_valid_for_most_of_a_day_despite_faults():
    world = World(level=LASTING_KEYS - 1)
    old = Leader(world)
    forgotten = old.end(old.begin())
    await old.keep_house(RETENTION_S + 10, 100)
    gid, refused = old.end(old.begin()), old.begin()
    old.log(Decided(gid=refused, decision=Decision.ABORT, retryable=True), Ended(gid=refused))
    world.level = LASTING_KEYS
    leader = Leader(world)
    assert leader.ask(forgotten)[0] is Verdict.APPLIED, "an older level forgets it with its transaction"
    for _ in range(19):
        await leader.keep_house(HOUR_S - 60, 300)
        world.ledger.restore(world.ledger.snapshot()())()
        leader = Leader(world, off_s=-HOUR_S)
    assert not [number for number in world.ledger._table if number not in world.ledger.unfinished]
    assert leader.ask(gid) == (Verdict.KEY_TAKEN, gid)
    assert leader.ask(gid, b"another")[0] is Verdict.KEY_REUSED
    told = [(txn.decision, txn.retryable) for each in (gid, refused) if (txn := world.ledger.get(each))]
    assert told == [(Decision.COMMIT, False), (Decision.ABORT, True)]
    await leader.keep_house(2 * HOUR_S, 300)
    assert world.ledger.get(gid) is None
    assert leader.ask(gid)[0] is Verdict.APPLIED


@pytest.mark.slow
async def test_the_oldest_keys_expire_to_free_memory_but_never_before_their_transactions(monkeypatch):
    world = World(level=LASTING_KEYS)
    leader = Leader(world)
    monkeypatch.setattr("outlast.coordinator.leader.housekeeping.OUTLINE_BYTES", (512 << 20) // 10)  # room for ten
    gids = []
    for _ in range(30):
        gids.append(leader.end(leader.begin()))
        await leader.keep_house(RETENTION_S / 15)
    known = [gid for gid in gids if world.ledger.holder(gid)]
    assert len(world.ledger) >= 14
    assert known == gids[-len(world.ledger) - len(world.ledger.outlines) :], "those that are left are the newest"
    assert 8 <= len(world.ledger.outlines) <= 10
    shown = leader.house.metrics.registry.get_sample_value("outlast_keys_ratio")
    assert shown == pytest.approx(1, abs=0.2), "an alert says so"
    await leader.keep_house(RETENTION_S + 10)
    assert [gid for gid in gids if world.ledger.holder(gid)][-9:] == gids[-9:]


# ------------------------------------------------------------------------------------------------ deadlines


@pytest.mark.parametrize("off_s", [HOUR_S, -HOUR_S, 0.0])
async def test_a_new_leader_keeps_the_deadlines_of_adopted_transactions(off_s):
    world = World()
    first = Leader(world)
    gid = first.begin(timeout_ms=60_000)
    await first.keep_house(40.0)
    assert Leader(world, off_s).left_s(gid) == pytest.approx(20.0, abs=0.01)


async def test_a_deadline_comes_although_every_leader_dies_before_it():
    world = World()
    gid = Leader(world).begin(timeout_ms=60_000)
    for _ in range(10):
        await Leader(world, off_s=-HOUR_S).keep_house(10.0)
    assert Leader(world, off_s=-HOUR_S).left_s(gid) == 0


# ------------------------------------------------------------------------------------------------ what people see


async def test_displayed_timestamps_follow_the_wall_clock_of_the_leader():
    world = World()
    first = Leader(world)
    one = first.end(first.begin())
    world.now_s += 7 * 24 * HOUR_S  # nobody leads
    second = Leader(world)
    two = second.end(second.begin())
    second.clock.off_s = 90.0
    await second.keep_house(10.0)
    three = second.begin()
    log_time = world.ledger.time
    shown = [log_time.shown(world.ledger.get(gid)) for gid in (one, two, three)]
    week = int(7 * 24 * HOUR_S * 1000)
    assert [txn.started_at - START_MS for txn in shown] == [1, week + 2, week + 100_002]
    assert [txn.ended_at and txn.ended_at - START_MS for txn in shown] == [1, week + 2, None]
    assert shown[2].expires_at == shown[2].started_at + 30_000


async def test_the_displayed_deadline_is_correct_after_a_period_without_a_leader():
    world = World()
    first = Leader(world)
    gid = first.begin(timeout_ms=60_000)
    await first.keep_house(10.0)
    world.now_s += HOUR_S
    second = Leader(world)
    await second.keep_house(10.0)
    shown = world.ledger.time.shown(world.ledger.get(gid))
    assert shown.expires_at == pytest.approx(second.clock.wall_ms() + 1000 * second.left_s(gid), abs=100)


async def test_a_busy_leader_with_an_unchanged_offset_does_not_log_the_time():
    world = World()
    leader = Leader(world)
    leader.end(leader.begin())
    state = list(world.ledger.snapshot()())
    await leader.keep_house(50.0)
    assert list(world.ledger.snapshot()()) == state
    await leader.keep_house(15.0)
    assert world.ledger.time.at == START_MS + 60_001
    assert world.ledger.time.differences == ((0, 0),)


# ------------------------------------------------------------------------------------------------ how it begins


@pytest.mark.parametrize("off_s", [0.0, HOUR_S, -HOUR_S, 1e8])
async def test_transactions_with_wall_clock_timestamps_are_retained_when_the_log_time_starts(off_s):
    world = World(level=LEVEL - 1)
    old = Leader(world, off_s)
    gid, open_ = old.end(old.begin()), old.begin()
    assert world.ledger.time.began is None
    world.level = LEVEL
    leader = Leader(world, off_s=HOUR_S / 2)
    assert leader.left_s(open_) == 30.0
    leader.end(open_)
    await leader.keep_house(RETENTION_S - 10)
    assert gid in world.ledger.keys
    await leader.keep_house(20)
    if off_s <= HOUR_S / 2 or off_s > RETENTION_S + HOUR_S / 2:
        assert not len(world.ledger), "nor does a date in the future keep anything"


async def test_transactions_with_wall_clock_timestamps_expire_when_memory_is_short():
    world = World(level=LEVEL - 1)
    old = Leader(world)
    for _ in range(20):
        old.end(old.begin())
    world.now_s += 2 * RETENTION_S
    world.level = LEVEL
    await Leader(world, max_retained=30, max_in_flight=1).keep_house(10)
    assert not len(world.ledger)


@pytest.mark.slow
async def test_restored_transactions_age_from_the_time_of_the_restore():
    lost = World()
    for off_s in (HOUR_S, 0.0):
        leader = Leader(lost, off_s)
        gid = leader.end(leader.begin())
    pieces = list(lost.ledger.snapshot()())
    for off_s in (0.0, -2 * HOUR_S, 2 * HOUR_S):
        world = World()
        world.now_s = lost.now_s + 100.0
        leader = Leader(world, off_s)
        digest = NO_DIGEST
        for piece in pieces:
            digest = chained(digest, piece)
        staged = [CopyPiece(restore="r", index=index, data=piece) for index, piece in enumerate(pieces)]
        installed = CopyInstalled(restore="r", pieces=len(pieces), digest=digest, epoch_base=200_000)
        assert {applied.verdict for applied in leader.log(*staged, installed)} == {Verdict.APPLIED}
        world.epoch = 200_000
        leader = Leader(world, off_s)
        log_time = world.ledger.time
        assert log_time.shown(world.ledger.get(gid)).ended_at == START_MS + 2, "people see when it was"
        assert log_time.at + log_time.ahead == pytest.approx(leader.clock.wall_ms(), abs=100)
        await leader.keep_house(RETENTION_S - 10)
        assert gid in world.ledger.keys
        await leader.keep_house(20)
        assert not len(world.ledger)


# ------------------------------------------------------------------------------------------------ as state


def test_snapshots_include_the_log_time():
    ledger = World().ledger
    ledger.apply(encode_command(Header(epoch=1, at=5), [Raised(level=LEVEL), Dated(ahead=7)]))
    ledger.apply(encode_command(Header(epoch=1, at=9), [Dated(ahead=-3)]))
    ledger.apply(encode_command(Header(epoch=1, at=8), []))
    copy = Ledger("m")
    copy.restore(ledger.snapshot()())()
    assert copy.time.to_plain() == ledger.time.to_plain() == [9, 5, [[0, 0], [5, 7], [9, -3]]]


@pytest.mark.slow
def test_no_command_produces_a_log_time_that_its_own_snapshot_rejects():
    rng = random.Random(3)
    strange = (0, -1, 2**63 - 1, -(2**63), LAST_MS, LAST_MS + 1, 5)
    for _ in range(200):
        ledger = World().ledger
        ledger.apply(encode_command(Header(epoch=1, at=1), [Raised(level=LEVEL)]))
        for _ in range(rng.randrange(1, 2 * DIFFERENCES_MAX)):
            ledger.apply(encode_command(Header(epoch=1, at=rng.choice(strange)), [Dated(ahead=rng.choice(strange))]))
        other = LogTime.of(ledger.time.to_plain())
        assert LogTime.of(other.restored(ledger.time, rng.choice(strange)).to_plain()).began is not None


@pytest.mark.parametrize(
    "plain",
    [
        [5, None, [[0, 0]]],
        [5, 6, [[0, 0]]],
        [5, 5, []],
        [5, 5, [[0, 0], [6, 1]]],
        [5, 5, [[0, 0], [4, 1], [3, 1]]],
        [5, 5, [[0, LAST_MS + 1]]],
        [LAST_MS + 1, 5, [[0, 0]]],
        [5, 5, [[0, 0]] * (DIFFERENCES_MAX + 1)],
        [5.0, 5, [[0, 0]]],
    ],
)
def test_an_invalid_log_time_is_refused(plain):
    with pytest.raises(Malformed):
        LogTime.of(plain)


def test_a_snapshot_of_a_lower_level_has_no_log_time():
    ledger = Ledger("m")
    head = [2, LEVEL - 1, "m", 0, None, -1, [], 0]
    ledger.feed(msgpack.packb(head))
    with pytest.raises(Malformed, match="the unknown section 'time'"):
        ledger.feed(msgpack.packb({"time": [5, 5, [[0, 0]]]}))
