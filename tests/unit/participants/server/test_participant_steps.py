"""Saga steps at a participant's server: dropping queued steps, the calls of `do` and `undo`, and pruning."""

import asyncio
import json
import logging

import pytest

from outlast import Operations, Refuse, Started
from outlast.coordinator.protocol import messages
from outlast.coordinator.protocol.messages import (
    Acked,
    Commit,
    Do,
    Done,
    Gid,
    Halt,
    Pending,
    Prepare,
    Prepared,
    Refused,
    StaleEpoch,
    Stamp,
    Undo,
)
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.null import NullManager
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.records.file import RecordFile
from outlast.participants.rules.step import Sagas
from outlast.participants.sqlite import SqliteManager
from tests.unit.participants.server.intakes import Still, new_intake, say, standing_still, told, until
from tests.unit.participants.server.servers import GOOD, Gated, serving


def do(number=1, *, kind="step", **payload):
    return Do(gid=f"shop-1-{number}", branch="b", payload=json.dumps(payload).encode(), kind=kind)


def undo(number=1, result=None):
    return Undo(gid=f"shop-1-{number}", branch="b", result=result)


def halt(number=1):
    return Halt(gid=f"shop-1-{number}", branch="b")


# ----------------------------------------------------------------------------------------------- what reaches a manager


@pytest.mark.parametrize(("end", "answer"), [(Undo, Acked), (Halt, Refused)])
async def test_an_undo_or_halt_drops_a_step_that_has_not_begun(end, answer):
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    doing = say(intake, Do, 5)
    ending = say(intake, end, 5)
    manager.resume()
    assert await told(first, ending, doing) == [Prepared, answer, Refused]
    assert manager.batches == [[f"{end.__name__.lower()} 5"]]


async def test_a_halt_waits_for_the_step_and_reports_its_outcome():
    manager = Still()
    intake = new_intake(manager)
    assert await told(say(intake, Do, 5)) == [Done]
    first = await standing_still(manager, intake)
    again, halted = say(intake, Do, 5), say(intake, Halt, 5)
    manager.resume()
    assert await told(first, again, halted) == [Prepared, Done, Done]


async def test_decisions_go_before_undos_and_these_before_new_work():
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    said = [(Do, 10), (Undo, 11), (Prepare, 12), (Halt, 13), (Commit, 1)]
    outcomes = [say(intake, call, number) for call, number in said]
    assert intake.steps == 3
    manager.resume()
    await told(first, *outcomes)
    assert manager.batches == [["commit 1", "undo 11", "halt 13", "do 10", "prepare 12"]]
    await until(lambda: intake.steps == 0)


async def test_a_step_whose_deadline_has_passed_is_not_done():
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    late = say(intake, Do, 5, deadline_ms=1)
    await asyncio.sleep(0.01)
    manager.resume()
    assert await told(first, late) == [Prepared, Pending]
    assert manager.batches == []


async def test_a_step_that_has_waited_has_less_time_left():
    manager = Still()
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    waiting = say(intake, Do, 5, deadline_ms=60_000)
    await asyncio.sleep(0.03)
    manager.resume()
    assert await told(first, waiting) == [Prepared, Done]
    assert 0 < manager.left_ms[-1] <= 59_980


async def test_undos_never_keep_new_work_out_for_good():
    manager = Still(batch_limit=1)
    intake = new_intake(manager)
    first = await standing_still(manager, intake)
    new = say(intake, Do, 5)
    undos = [say(intake, Undo, number) for number in range(100, 200)]
    manager.resume()
    await told(first, new)
    assert sum(outcome.told for outcome in undos) < 30
    await told(*undos)


# ------------------------------------------------------------------------------------------------ routes


async def test_steps_are_answered_one_by_one_and_in_batches():
    async with serving() as caller:
        assert await caller.send(do(1)) == Done(gid="shop-1-1", branch="b")
        assert await caller.send(halt(1)) == Done(gid="shop-1-1", branch="b")
        assert await caller.send(undo(2)) == Acked(gid="shop-1-2", branch="b")
        answers = await caller.send_all(undo(1), do(2), do(3), Prepare(gid="shop-1-4", branch="b", payload=b"1"))
        assert [type(answer) for answer in answers] == [Acked, Refused, Done, Prepared]
        async with caller.session.get(caller.url + "/metrics") as response:
            text = await response.text()
        for answer, count in {"done": 3, "undone": 2, "refused": 1, "started": 0, "pending": 0}.items():
            assert f'outlast_participant_steps_total{{answer="{answer}"}} {count}.0' in text
        status, health = await caller.get("/healthz")
        assert (status, health["steps"]) == (200, 0)


async def test_a_manager_without_saga_support_is_never_given_steps():
    manager = Gated()

    class Older:
        """As programs were written before there were sagas."""

        batches_at_once, batch_limit = 1, 16
        open, in_doubt, handle, close = manager.open, manager.in_doubt, manager.handle, manager.close

    async with serving(Older()) as caller:
        for path in ("/do", "/undo", "/halt"):
            status, problem, _ = await caller.post(path, GOOD)
            assert (status, problem["code"]) == (501, "no_steps")
        status, problem, _ = await caller.post("/open_sagas", {"cluster": "shop", "epoch": 1, "floor": 0, "open": []})
        assert (status, problem["code"]) == (501, "no_steps")
        status, answers, _ = await caller.post("/batch", [{"call": "do", **GOOD}, {"call": "prepare", **GOOD}])
        assert [answer["status"] for answer in answers] == [501, 200]
    assert manager.batches == [[("prepare", "shop-1-1")]]


OPEN = {"cluster": "shop", "epoch": 1, "floor": Gid("shop", 1, 5).number, "open": [Gid("shop", 1, 2).number]}


async def test_steps_of_ended_sagas_are_forgotten():
    manager = NullManager()
    async with serving(manager) as caller:
        for number in range(1, 7):
            await caller.send(do(number))
        status, body, _ = await caller.post("/open_sagas", OPEN)
        assert (status, body) == (200, {"state": "known"})
        assert (await caller.send(do(3))) == Done(gid="shop-1-3", branch="b"), "it was still on record"
        assert (await caller.send(do(6))) == Done(gid="shop-1-6", branch="b")
        assert {key.gid for key in manager._steps} == {"shop-1-2", "shop-1-5", "shop-1-6"}
        assert (await caller.send(do(3))).reason == "ended"


@pytest.mark.parametrize("kind", ["null", "coroutines", "sqlite"])
async def test_a_list_of_open_sagas_from_a_new_epoch_fences_the_old_leader(tmp_path, kind):
    managers = {
        "null": NullManager,
        "coroutines": lambda: Till(tmp_path / "records.db"),
        "sqlite": lambda: SqliteManager(tmp_path / "shop.db", Operations()),
    }
    async with serving(managers[kind]()) as caller:
        await caller.post("/open_sagas", OPEN | {"epoch": 7})
        assert await caller.send(do(9, cents=1), Stamp(epoch=6)) == StaleEpoch(gid="shop-1-9", branch="b", epoch=7)


@pytest.mark.parametrize(
    "wrong",
    [
        {"cluster": "No"},
        {"cluster": None},
        {"epoch": -1},
        {"epoch": 2**80},
        {"floor": "shop-1-1"},
        {"floor": True},
        {"open": None},
        {"open": ["1"]},
    ],
)
async def test_an_invalid_list_of_sagas_is_rejected(wrong):
    async with serving() as caller:
        status, problem, _ = await caller.post("/open_sagas", OPEN | wrong)
        assert (status, problem["code"]) == (400, "malformed")
        assert next(iter(wrong)) in problem["detail"]


# ------------------------------------------------------------------------------------------------ two coroutines


class Till(PerBranchManager):
    """Charges at a shop that knows nothing of sagas, and that may fail before or after it has done its part."""

    def __init__(self, records, **more):
        super().__init__(records, **more)
        self.sales, self.calls, self.failing, self.result = {}, [], None, {"paid": True}

    async def do(self, branch, payload):
        self.calls.append("do")
        if isinstance(self.failing, Refuse):
            raise self.failing
        self.sales[branch.idempotency_key] = payload["cents"]
        if self.failing is not None:
            raise self.failing
        return self.result

    async def undo(self, branch, payload, done):
        self.calls.append(("undo", payload["cents"], done))
        if self.failing is not None:
            raise self.failing
        self.sales.pop(branch.idempotency_key, None)


async def test_two_coroutines_make_a_participant_of_sagas(tmp_path):
    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        for _ in range(2):
            assert await caller.send(do(cents=5)) == Done(gid="shop-1-1", branch="b", result=b'{"paid":true}')
        assert till.sales == {"shop-1-1/b": 5}
        for _ in range(2):
            assert isinstance(await caller.send(undo()), Acked)
        assert till.calls == ["do", ("undo", 5, {"paid": True})]
        assert (await caller.send(do(cents=5))).reason == "undone"
        assert isinstance(await caller.send(undo(2)), Acked)
        assert len(till.calls) == 2, "what was never done is not undone"
        refused = await caller.send(Prepare(gid="shop-1-9", branch="b", payload=b"1"))
        assert refused.reason.startswith("only_sagas: ")
    again = Till(tmp_path / "records.db")
    async with serving(again) as caller:
        assert (await caller.send(do(cents=5))).reason == "undone"


async def test_a_step_with_an_unknown_outcome_is_retried_or_compensated(tmp_path, caplog):
    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        till.failing = OSError("the line is dead")
        assert (await caller.send(do(cents=5))).reason == "operation_failed"
        assert "the line is dead" in caplog.text
        till.failing = None
        assert isinstance(await caller.send(do(cents=5)), Done)
        assert till.calls == ["do", "do"]
        till.failing = OSError("dead again")
        await caller.send(do(2, cents=7))
        assert (await caller.send(undo(2))).reason == "operation_failed"
        till.failing = None
        assert isinstance(await caller.send(undo(2)), Acked)
        assert till.calls[-1] == ("undo", 7, None)
        assert till.sales == {"shop-1-1/b": 5}


async def test_only_the_work_itself_can_tell_whether_a_pivot_is_done(tmp_path):
    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        till.failing = OSError("no answer")
        await caller.send(do(cents=5, kind="pivot"))
        # That it cannot be asked at this moment says nothing of what it has done before.
        till.failing = Refuse("away", retryable=True)
        for message in (halt(), do(cents=5, kind="pivot"), halt()):
            assert await caller.send(message) == Pending(gid="shop-1-1", branch="b", reason="away")
        till.failing = None
        assert isinstance(await caller.send(halt()), Done)
        assert till.sales == {"shop-1-1/b": 5}


async def test_a_retryable_refusal_leaves_no_record(tmp_path):
    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        till.failing = Refuse("away", retryable=True)
        for number in (1, 2):
            answer = await caller.send(do(number, cents=5, kind="pivot"))
            assert answer == Pending(gid=f"shop-1-{number}", branch="b", reason="away")
        assert (await caller.send(halt(1))).reason == "halted"
        assert isinstance(await caller.send(undo(2)), Acked)
        assert till.calls == ["do", "do"]
        till.failing = None
        assert (await caller.send(do(1, cents=5, kind="pivot"))).reason == "halted", "it will never be done"


async def test_a_step_that_may_be_done_is_not_refused_by_a_manager_without_do(tmp_path):
    class Former(PerBranchManager):
        async def prepare(self, branch, payload): ...
        async def commit(self, branch): ...
        async def abort(self, branch): ...

    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        till.failing = OSError("no answer")
        await caller.send(do(cents=5, kind="pivot"))
    async with serving(Former(tmp_path / "records.db")) as caller:
        for message in (halt(), do(cents=5, kind="pivot")):
            assert isinstance(await caller.send(message), Pending)
    again = Till(tmp_path / "records.db")
    async with serving(again) as caller:
        assert isinstance(await caller.send(halt()), Done)


async def test_an_unencodable_result_does_not_hide_an_effect(tmp_path, caplog):
    till = Till(tmp_path / "records.db")
    till.result = object()
    async with serving(till) as caller:
        assert (await caller.send(do(cents=5))).reason.startswith("result_not_json")
        assert till.sales == {}, "it is undone before it is refused"
        with caplog.at_level(logging.ERROR):
            fault = (
                "result_not_json: object is not JSON serializable; "
                "return plain data, such as a dict of the fields you need"
            )
            lost = Done(gid="shop-1-2", branch="b", fault=fault)
            for _ in range(2):
                assert await caller.send(do(2, cents=5, kind="pivot")) == lost
        assert "its result is lost" in caplog.text
        till.result = Started()
        assert await caller.send(do(3, cents=5)) == messages.Started(gid="shop-1-3", branch="b")
        assert isinstance(await caller.send(undo(3, b'"told"')), Acked)
        assert till.calls[-1] == ("undo", 5, "told")


async def test_coroutines_that_time_out_are_called_again(tmp_path):
    class Slow(Till):
        async def do(self, branch, payload):
            await asyncio.Event().wait()

    async with serving(Slow(tmp_path / "records.db", work_within_s=0.01)) as caller:
        assert (await caller.send(do(cents=1))).reason == "too_slow"


async def test_a_missing_method_causes_a_refusal(tmp_path):
    class NoUndo(PerBranchManager):
        async def do(self, branch, payload):
            return None

    async with serving(NoUndo(tmp_path / "1.db")) as caller:
        assert (await caller.send(do(1))).reason.startswith("not_undoable: ")
        assert isinstance(await caller.send(do(2, kind="pivot")), Done)

    class TwoPhases(PerBranchManager):
        async def prepare(self, branch, payload): ...
        async def commit(self, branch): ...
        async def abort(self, branch): ...

    async with serving(TwoPhases(tmp_path / "2.db")) as caller:
        assert (await caller.send(do(1, kind="pivot"))).reason.startswith("no_steps: ")

    class Half(PerBranchManager):
        async def prepare(self, branch, payload): ...

    with pytest.raises(TypeError, match="Half needs commit, abort"):
        Half(tmp_path / "3.db")
    with pytest.raises(TypeError, match="needs prepare, commit, abort"):
        PerBranchManager(tmp_path / "4.db")


async def test_a_step_that_may_be_done_is_not_refused_by_software_that_cannot_undo_it(tmp_path):
    class Former(PerBranchManager):
        async def do(self, branch, payload):
            return None

    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        till.failing = OSError("no answer")
        assert isinstance(await caller.send(do(cents=5)), Pending)
    async with serving(Former(tmp_path / "records.db")) as caller:
        assert isinstance(await caller.send(do(cents=5)), Pending)
    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        assert isinstance(await caller.send(undo()), Acked)
    assert till.calls == [("undo", 5, None)]


async def test_records_survive_an_invalid_reason_and_an_exception_and_notice_their_deletion(tmp_path):
    till = Till(tmp_path / "records.db")
    async with serving(till) as caller:
        till.failing = Refuse("no \ud800")
        assert (await caller.send(do(cents=5))).reason == "no ?"
    records = RecordFile(tmp_path / "records.db")
    await records.open()
    with pytest.raises(Unavailable, match="ZeroDivisionError"):
        await records.transact(lambda _: 1 / 0)
    assert (await records.transact(lambda each: each.steps.load(Gid("shop", 1, 1), "b"))).reason == "no ?"
    (tmp_path / "records.db").unlink()
    for _ in range(2):
        with pytest.raises(Unavailable, match="was deleted or replaced"):
            await records.transact(lambda each: each.steps.load(Gid("shop", 1, 1), "b"))
    await records.close()


async def test_a_per_branch_manager_prunes_steps_of_ended_sagas_in_batches(tmp_path):
    till = Till(tmp_path / "records.db")
    await till.open()

    async def send(message):
        (answer,) = await till.handle([Envelope(message, Stamp(epoch=1))])
        return answer

    for number in range(1, 13):
        await send(do(number, cents=1))
    await till.open_sagas(
        "shop", 1, Sagas(floor=Gid("shop", 1, 12).number, open=frozenset((Gid("shop", 1, 3).number,)))
    )
    for number in range(20, 24):
        await send(undo(number))
    await till.close()
    again = Till(tmp_path / "records.db")
    await again.open()
    till = again
    assert (await send(do(1, cents=1))).reason == "ended"
    assert isinstance(await send(do(3, cents=1)), Done)
    assert again.calls == [], "it was on record"
    await till.close()


# ----------------------------------------------------------------------------------------------- late failures


class FailingSteps(Gated):
    """Fails every message, with the number of the attempt as the reason."""

    async def handle(self, batch):
        answers = await super().handle(batch)
        return [Pending(gid=each.gid, branch="b", reason=f"attempt {len(self.batches)}") for each in answers]


@pytest.mark.parametrize("message", [do(), undo(), halt()])
async def test_a_failure_after_the_response_is_reported_to_the_next_retry_only(message):
    manager = FailingSteps()
    gate = manager.hold()
    async with serving(manager, answer_within_s=0.02) as caller:
        for attempt in (1, 2):
            gate.clear()
            assert (await caller.send(message)).reason is None
            gate.set()
            await caller.shows(waiting=0)
            assert (await caller.send(message)).reason == f"attempt {attempt}"


async def test_a_failure_that_its_caller_received_is_not_reported_again():
    async with serving(FailingSteps()) as caller:
        assert [(await caller.send(undo())).reason for _ in range(2)] == ["attempt 1", "attempt 2"]


@pytest.mark.parametrize(("call", "epoch", "later_s"), [(Undo, 1, 0), (Do, 2, 0), (Do, 1, 60)])
async def test_a_late_failure_answers_only_a_prompt_retry_of_the_same_message(monkeypatch, call, epoch, later_s):
    intake, loop = new_intake(FailingSteps()), asyncio.get_running_loop()
    say(intake, Do, 1)
    await until(lambda: intake.waiting == 0)
    real = loop.time
    monkeypatch.setattr(loop, "time", lambda: real() + later_s)
    assert (await say(intake, call, 1, epoch=epoch)).reason == "attempt 2"
