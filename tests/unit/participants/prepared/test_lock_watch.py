"""Lock holders: how refusals describe them, how long they are retained, and when the database is queried."""

import asyncio
import re

import pytest

from outlast.participants.blockers import Blockers, NoLock, branch_that_holds, refusal
from outlast.participants.manager import BranchId, Holder, InDoubt, Unavailable
from outlast.participants.prepared.lock_watch import LockWatch, Wait
from tests.support.waiting import eventually

STOCK, PAY = BranchId("shop-3-17", "inventory"), BranchId("shop-3-18", "payments")


@pytest.mark.parametrize(
    ("table", "holder", "expected"),
    [
        (None, None, "locked"),
        ("stock", None, "locked: stock"),
        (
            "stock",
            branch_that_holds(STOCK, 987.6),
            "locked: stock: held by transaction shop-3-17 (branch inventory), prepared 12.4 s ago",
        ),
        (
            None,
            branch_that_holds(STOCK, -6200.0, sure=False),
            "locked: may be held by transaction shop-3-17 (branch inventory), prepared 2.0 h ago",
        ),
        ("t", Holder(who="somebody", did="started", since=400.0), "locked: t: held by somebody, started 10 min ago"),
        (
            "t",
            Holder(who="a clock that is ahead", since=1001.0),
            "locked: t: held by a clock that is ahead, prepared 0.0 s ago",
        ),
    ],
)
def test_a_refusal_begins_with_the_word_that_programs_look_for(table, holder, expected):
    refuse = refusal(table, holder, 1000.0)
    assert (refuse.reason, refuse.retryable) == (expected, True)


def test_holders_are_retained_in_limited_number_and_for_a_limited_time():
    now = [1000.0]
    blockers = Blockers(lambda: now[0])
    blockers.refused(None)
    for number in range(40):
        blockers.refused(branch_that_holds(BranchId(f"shop-1-{number}", "b"), 1.0))
        blockers.refused(branch_that_holds(STOCK, 1.0))
    shown = blockers.shown([branch_that_holds(PAY, 2.0), branch_that_holds(PAY, 2.0)])
    assert [(each.holder.branch, each.waiting, each.refused) for each in shown[:2]] == [(PAY, 2, 0), (STOCK, 0, 40)]
    assert len(shown) == 17
    blockers.released(STOCK)
    assert STOCK not in {each.holder.branch for each in blockers.shown()}
    now[0] += 61.0
    assert blockers.shown() == []
    blockers.refused(branch_that_holds(PAY, 1.0))
    assert [each.refused for each in blockers.shown()] == [1]


class Database:
    """Shows what `waits` says, by connection; and what is prepared."""

    def __init__(self):
        self.waits, self.prepared, self.asked, self.away = {}, [], [], False

    async def find(self, connections):
        self.asked.append(list(connections))
        if self.away:
            raise Unavailable("it is away")
        return {number: self.waits[number] for number in connections if number in self.waits}

    async def list(self):
        if self.away:
            raise Unavailable("it is away")
        return self.prepared


@pytest.fixture
async def database():
    return Database()


@pytest.fixture
async def watch(database):
    watch = LockWatch(database.find, database.list, 0.06)
    yield watch
    await watch.close()


async def test_short_branches_cause_no_lock_query(database, watch):
    loop = asyncio.get_running_loop()
    until_s = loop.time() + 0.1
    while loop.time() < until_s:
        works = [watch.begin(number, STOCK) for number in range(8)]
        await asyncio.sleep(0)
        for work in works:
            watch.end(work)
    assert database.asked == []


async def test_one_query_serves_all_branches_and_checks_stop_when_they_end(database, watch):
    works = [watch.begin(number, STOCK) for number in range(8)]
    database.waits[3] = Wait("stock", branch_that_holds(PAY, 1.0))
    await eventually(watch.blockers, "it is seen")
    assert database.asked[0] == list(range(8))
    assert [(each.holder.branch, each.waiting) for each in watch.blockers()] == [(PAY, 1)]
    for work in works:
        watch.end(work)
    assert watch.blockers() == []
    watch._lock_within_s = 60.0  # the observation stays valid however long the machine stalls
    assert (await watch.explain(NoLock(), works[3])).reason.startswith("locked: stock: held by transaction shop-3-18")
    await eventually(lambda: watch._timer is None, "nothing is left to look at")


async def test_the_holder_of_an_earlier_wait_is_not_blamed_for_a_later_one(database, watch):
    work = watch.begin(1, STOCK)
    database.waits[1] = Wait("stock", branch_that_holds(PAY, 1.0))
    await eventually(watch.blockers, "it is seen")
    database.waits.clear()
    await eventually(lambda: not watch.blockers(), "it waits no more")
    assert (await watch.explain(NoLock(waited=False), work)).reason == "locked"
    asked = len(database.asked)
    await eventually(lambda: len(database.asked) > asked + 1, "it was asked again, from beginning to end")
    assert (await watch.explain(NoLock(), work)).reason == "locked"


async def test_the_guessed_holder_predates_the_branch_and_an_outage_causes_no_failure(database, watch):
    work = watch.begin(1, STOCK)
    database.prepared = [InDoubt(gid=PAY.gid, branch=PAY.branch, prepared_at=work.began_at - 5.0)]
    likely = r"locked: may be held by transaction shop-3-18 \(branch payments\), prepared 5\.\d s ago"
    assert re.fullmatch(likely, (await watch.explain(NoLock(), work)).reason)
    database.prepared = [InDoubt(gid=PAY.gid, branch=PAY.branch, prepared_at=work.began_at + 5.0)]
    assert (await watch.explain(NoLock(), work)).reason == "locked"
    database.away = True
    await eventually(lambda: len(database.asked) > 2, "it was asked again")
    assert (await watch.explain(NoLock(), work)).reason == "locked"
    watch.end(work)


async def test_connection_ids_may_be_reused_after_a_server_restart(watch):
    before, after = watch.begin(7, STOCK), watch.begin(7, PAY)
    watch.end(before)
    assert watch.on(7) is after
    watch.end(after)
    assert watch.on(7) is None
