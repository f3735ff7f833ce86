"""Which messages reach a resource manager, and in what order, when the manager stalls and then recovers."""

import asyncio
from collections import defaultdict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Pending, Prepare, Prepared, Refused, Undo
from outlast.participants.null import NullManager
from tests.support.clocks import time_by_turns
from tests.unit.participants.server.intakes import DEADLINE_S, Still, new_intake, say, standing_still, told, until

# ------------------------------------------------------------------------------------------------ what goes first


@pytest.mark.parametrize(
    ("limit", "batches"),
    [
        (100, [["commit 1", "commit 3", "abort 2", "abort 4", "prepare 5", "prepare 6"]]),
        (3, [["commit 1", "commit 3", "abort 2"], ["abort 4", "prepare 5", "prepare 6"]]),
        (1, [["commit 1"], ["commit 3"], ["abort 2"], ["abort 4"], ["prepare 5"], ["prepare 6"]]),
    ],
)
async def test_messages_that_release_locks_go_before_those_that_take_them(limit, batches):
    manager = Still(batch_limit=limit)
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    calls = ((Prepare, 5), (Commit, 1), (Abort, 2), (Prepare, 6), (Commit, 3), (Abort, 4))
    outcomes = [say(intake, call, number) for call, number in calls]
    manager.resume()
    assert await told(first, *outcomes) == [Prepared, Prepared, Acked, Acked, Prepared, Acked, Acked]
    assert manager.batches == batches


async def test_stalled_prepares_leave_room_for_decisions():
    manager = Still(batches_at_once=8, batch_limit=1)
    intake = new_intake(manager)
    await told(say(intake, Prepare, 1), say(intake, Prepare, 2))
    manager.stop()
    prepares = [say(intake, Prepare, number) for number in range(3, 40)]
    assert await told(say(intake, Commit, 1), say(intake, Abort, 2)) == [Acked, Acked]
    assert not any(outcome.told for outcome in prepares)
    manager.resume()
    assert set(await told(*prepares)) == {Prepared}


async def test_a_server_full_of_waiting_prepares_still_takes_decisions():
    manager = Still()
    intake = new_intake(manager, working_limit=6, waiting_limit=6, batch_items_limit=6)
    first = await standing_still(manager, intake)
    prepares = [say(intake, Prepare, number) for number in range(5, 11)]
    assert [outcome.told for outcome in prepares] == [False] * 5 + [True], "the last one found no room"
    decisions = [say(intake, Commit, 1), say(intake, Abort, 2)]
    assert [outcome.told for outcome in prepares] == [False] * 3 + [True] * 3, "the newest ones made room"
    assert intake.waiting == 6
    manager.resume()
    assert await told(first, *decisions, *prepares) == [Prepared, Acked, Acked, *[Prepared] * 3, *[Pending] * 3]
    assert (intake.waiting, intake.working) == (0, 0)


async def test_a_stream_of_decisions_does_not_starve_a_prepare():
    manager = Still(batch_limit=2)
    intake = new_intake(manager)
    numbers = iter(range(100, 10**9))
    flood = [say(intake, Abort, next(numbers)) for _ in range(8)]
    prepares = [say(intake, Prepare, 1), say(intake, Prepare, 2)]
    async with asyncio.timeout(DEADLINE_S):
        while not all(outcome.told for outcome in prepares):
            flood = [outcome for outcome in flood if not outcome.told]
            flood += [say(intake, Abort, next(numbers)) for _ in range(8 - len(flood))]
            await asyncio.sleep(0)
    assert await told(*prepares) == [Prepared, Prepared]
    await told(*flood)
    at = next(at for at, batch in enumerate(manager.batches) if "prepare 1" in batch)
    assert at >= 8, "decisions went first for a long time"
    assert len(manager.batches[at]) == 2, "and one of them went along"


@pytest.mark.parametrize("call", [Abort, Undo])
async def test_the_queue_drains_after_an_expired_prepare_was_given_the_only_place(call):
    intake = new_intake(Still(batch_limit=1))
    others = [say(intake, call, number) for number in range(1, 21)]
    assert await told(say(intake, Prepare, 99, deadline_ms=0)) == [Pending]
    assert set(await told(*others)) == {Acked}


@pytest.mark.parametrize(("batch_limit", "work_limit"), [(1, 1), (3, 1), (3, 3)])
async def test_a_backlog_of_commits_starves_no_other_kind_of_message(batch_limit, work_limit):
    manager = Still(batch_limit=batch_limit)
    manager.work_limit = work_limit
    intake = new_intake(manager)
    commits = [say(intake, Commit, number) for number in range(100, 200)]
    await told(*commits, say(intake, Abort, 1), say(intake, Undo, 2), say(intake, Prepare, 3))
    assert [batch[-1] for batch in manager.batches[16:19]] == ["abort 1", "undo 2", "prepare 3"]
    assert {len(batch) for batch in manager.batches[:-1]} == {batch_limit}


# ------------------------------------------------------------------------------------------------ what does not run


async def test_a_prepare_that_expires_during_a_stall_does_not_run():
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    late = say(intake, Prepare, 5, deadline_ms=20)
    in_time = say(intake, Prepare, 6, deadline_ms=60_000)
    await asyncio.sleep(0.03)
    manager.resume()
    assert await told(first, late, in_time) == [Prepared, Pending, Prepared]
    assert manager.batches == [["prepare 6"]]
    assert 0 < manager.left_ms[-1] <= 59_980, "the manager is told how much time is left"
    assert await told(say(intake, Abort, 5), say(intake, Prepare, 5)) == [Acked, Refused]


async def test_expired_prepares_make_room_for_others():
    manager = Still()
    intake = new_intake(manager, working_limit=3, waiting_limit=8, batch_items_limit=8)
    first = await standing_still(manager, intake)
    async with time_by_turns():
        old = [say(intake, Prepare, number, deadline_ms=20) for number in (5, 6)]
        assert await told(say(intake, Prepare, 7)) == [Pending]
    await asyncio.sleep(0.06)
    new = [say(intake, Prepare, number) for number in (8, 9)]
    assert await told(*old) == [Pending, Pending], "while the manager still stands still"
    manager.resume()
    assert await told(first, *new) == [Prepared] * 3


async def test_an_abort_drops_a_prepare_that_has_not_begun():
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    prepares = [say(intake, Prepare, 5), say(intake, Prepare, 5), say(intake, Prepare, 5, epoch=2)]
    abort = say(intake, Abort, 5, epoch=2)
    assert intake.working == 1
    copy = say(intake, Prepare, 5, epoch=2)
    manager.resume()
    assert await told(first, abort, copy) == [Prepared, Acked, Refused], "a late copy meets the record of the abort"
    assert await told(*prepares) == [Refused] * 3, "as if they had come later"
    assert manager.batches == [["abort 5"], ["prepare 5"]]
    assert {each.gid for each in await manager.in_doubt()} == {f"shop-1-{number}" for number in range(5)}


async def test_an_abort_waits_for_a_prepare_that_has_begun():
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    repeated = say(intake, Prepare, 0, epoch=2)
    abort = say(intake, Abort, 0)
    assert not first.told
    manager.resume()
    assert await told(first, repeated, abort) == [Prepared, Refused, Acked]
    assert manager.batches == [["abort 0"]]


async def test_pairs_of_prepare_and_abort_do_not_pile_up_during_a_stall():
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    for number in range(10, 2010):
        say(intake, Prepare, number)
        say(intake, Abort, number)
    assert (intake.working, intake.waiting) == (1, 2001)
    assert not intake._new
    manager.resume()
    await first
    await until(lambda: intake.waiting == 0)
    assert len(manager.batches) == 2


# ------------------------------------------------------------------------------------------------ whatever comes


class Watched(Still):
    """Notices two messages about one branch at the same time."""

    def __init__(self, **limits):
        super().__init__(**limits)
        self.at_work, self.order, self.twice = set(), defaultdict(list), False

    async def handle(self, batch):
        keys = [each.id for each in batch]
        self.twice |= len(set(keys)) < len(keys) or not self.at_work.isdisjoint(keys)
        self.at_work.update(keys)
        for each in batch:
            self.order[each.id].append(each.stamp.epoch)
        try:
            return await super().handle(batch)
        finally:
            self.at_work.difference_update(keys)


steps = st.lists(
    st.tuples(st.sampled_from([Prepare, Prepare, Commit, Abort]), st.integers(1, 5), st.sampled_from([None, 0, 60_000]))
    | st.sampled_from(["stop", "resume", "let go"]),
    max_size=60,
)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(script=steps, at_once=st.integers(1, 5), most=st.integers(1, 4), room=st.integers(2, 9))
def test_messages_of_a_branch_stay_in_order_and_every_caller_gets_an_answer(script, at_once, most, room):
    async def scenario():
        manager = Watched(batches_at_once=at_once, batch_limit=most)
        intake = new_intake(manager, working_limit=room, waiting_limit=room, batch_items_limit=room)
        outcomes = []
        for epoch, step in enumerate(script, start=1):
            if step == "let go":
                await asyncio.sleep(0)
            elif isinstance(step, str):
                getattr(manager, step)()
            else:
                call, number, deadline_ms = step
                outcomes.append(say(intake, call, number, epoch=epoch, deadline_ms=deadline_ms))
                assert 0 <= intake.working <= intake.waiting <= room
        manager.resume()
        async with asyncio.timeout(DEADLINE_S):
            answers = await asyncio.gather(*outcomes)
            await until(lambda: not intake.waiting)
        assert None not in answers
        assert not manager.twice
        assert all(epochs == sorted(epochs) for epochs in manager.order.values()), "in the order of their arrival"
        assert intake.working == 0
        assert not list(intake.under_way)
        assert await told(say(intake, Abort, 99, epoch=10**6)) == [Acked], "it goes on"

    asyncio.run(scenario())


class Fails(NullManager):
    """Its commits fail, and say why, until `broken` is over."""

    def __init__(self, why="broken"):
        super().__init__()
        self.why, self.broken, self.tries = why, True, 0

    async def handle(self, batch):
        answers = []
        for each in batch:
            if self.broken and isinstance(each.message, Commit):
                self.tries += 1
                answers.append(Pending(gid=each.message.gid, branch="b", reason=f"{self.why} {self.tries}"))
            else:
                answers += await super().handle([each])
        return answers


async def test_a_failing_confirm_is_retried_with_backoff(monkeypatch):
    """Coordinators repeat each decision every two seconds, and so does the participant itself."""
    manager, loop = Fails(), asyncio.get_running_loop()
    real, passed_s = loop.time, 0.0
    monkeypatch.setattr(loop, "time", lambda: real() + passed_s)
    intake = new_intake(manager)
    assert await told(say(intake, Prepare, 1), say(intake, Prepare, 2)) == [Prepared, Prepared]

    async def commit():
        await until(lambda: intake.waiting == 0)
        assert (await say(intake, Commit, 1)).reason == f"broken {manager.tries}"

    for _ in range(10):
        await commit()
    assert manager.tries == 10
    for _ in range(3600):
        passed_s += 1.0
        await commit()
    assert 60 <= manager.tries <= 80, "once a minute"
    manager.broken = False
    assert await told(say(intake, Commit, 2)) == [Acked], "others do not wait for it"
    assert await told(say(intake, Commit, 1)) == [Pending]
    passed_s += 60.0
    assert await told(say(intake, Commit, 1), say(intake, Commit, 1)) == [Acked, Acked]
    await intake.stop()


async def test_the_backoff_does_not_overflow_after_1024_failures(monkeypatch):
    manager, now_s = Fails(), 0.0
    intake = new_intake(manager)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
        for tries in range(1, 1101):
            now_s += 60.0
            assert await say(intake, Commit, 1) == Pending(gid="shop-1-1", branch="b", reason=f"broken {tries}")
        now_s += 59.0
        await say(intake, Commit, 1)
    assert manager.tries == 1100


async def test_a_confirm_that_waits_for_a_lock_gets_no_backoff():
    manager = Fails("locked: account: held by transaction")
    intake = new_intake(manager)
    assert await told(say(intake, Prepare, 1)) == [Prepared]
    for _ in range(30):
        await until(lambda: intake.waiting == 0)
        assert await told(say(intake, Commit, 1)) == [Pending]
    manager.broken = False
    await until(lambda: intake.waiting == 0)
    assert await told(say(intake, Commit, 1)) == [Acked]
    await intake.stop()
