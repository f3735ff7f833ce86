"""Contract tests for saga steps, inherited for every database.

A subclass is named `Test...` and provides the fixture `bench`, as for `prepared_contract`. `register` adds these
operations and compensations:

- `pay` has a compensation, which refuses as `frozen` while the account cy has no money. `look` has none.
- `begin` (account) debits 1, and returns `Started`.
- `call` (account, how) debits 1, and leaves a trace in `TRACES` that survives a rollback. Depending on `how`, it may
  `refuse`, `fail`, or `miss` the other service.
- `faulty` debits 1, and fails until it is `repaired`.
- `echo` (text) returns the text. Its compensation fails if it receives a different text.
- `sql` and `twice` (statements) are compensated by running the statements. `sql` also runs them as its step, whereas
  the step of `twice` does nothing.
"""

import asyncio
import contextlib
import json
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import pytest

import outlast
from outlast.coordinator.protocol.messages import (
    Answer,
    Contradicted,
    Do,
    Done,
    Gid,
    Halt,
    Pending,
    Prepared,
    Refused,
    StaleEpoch,
    Stamp,
    Started,
    Undo,
)
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.operations import Operations, Refuse
from outlast.participants.prepared import PreparedManager
from outlast.participants.rules.step import Sagas
from tests.support.books import Books
from tests.support.breaking import Breaking
from tests.support.prepared_contract import Bench, acked, observed_lock_wait
from tests.support.world import eventually

TRACES: set[str] = set()
"""What calls to another service have left there, by idempotency key."""


def register(operations: Operations, books_of: type[Books]) -> None:
    """Registers the operations above. `pay`, `look` and `sql` are there already."""

    async def take(branch: Any, account: str, amount: int) -> None:
        await books_of(branch).change("UPDATE account SET balance = balance - $1 WHERE name = $2", amount, account)

    @operations.undo("pay")
    async def refund(branch: Any, done: dict, account: str, amount: int) -> None:
        assert "left" in done
        (frozen,) = await books_of(branch).one("SELECT balance = 0 FROM account WHERE name = 'cy'")
        await take(branch, account, -amount)
        if frozen:
            raise Refuse("frozen")

    @operations.operation("begin")
    async def begin(branch: Any, account: str) -> outlast.Started:
        await take(branch, account, 1)
        return outlast.Started()

    @operations.undo("begin")
    async def give_back(branch: Any, done: dict, account: str) -> None:
        await take(branch, account, -1 - done["completed"])

    @operations.operation("call", undo_refused=True)
    async def call(branch: Any, account: str, how: str) -> int:
        await take(branch, account, 1)
        TRACES.add(branch.idempotency_key)
        if how == "refuse":
            raise Refuse("no")
        if how == "fail":
            raise Refuse("later", retryable=True)
        if how == "miss":
            raise ConnectionRefusedError("the bank is closed")
        return 1

    @operations.undo("call")
    async def call_off(branch: Any, done: int | None, account: str) -> None:
        TRACES.discard(branch.idempotency_key)
        await take(branch, account, -(done or 0))

    @operations.operation("ship", undo_refused=True)
    async def ship(branch: Any, account: str, then: str) -> Any:
        """The courier accepts the parcel, but its first response is lost."""
        is_first = branch.idempotency_key not in TRACES
        TRACES.add(branch.idempotency_key)
        if is_first or then == "fail":
            raise Refuse("no response", retryable=True)
        if then == "refuse":
            raise Refuse("no")
        if then == "crash":
            raise ZeroDivisionError
        if then == "time out":
            raise Refuse("gave up") from TimeoutError()
        await take(branch, account, 1)
        return object() if then == "return an object" else 1

    @operations.operation("faulty")
    async def faulty(branch: Any, account: str) -> None:
        await take(branch, account, 1)
        if "repaired" not in TRACES:
            raise ZeroDivisionError("a defect")

    @operations.undo("faulty")
    async def mend(branch: Any, done: None, account: str) -> None:
        await take(branch, account, -1)

    @operations.operation("echo")
    def echo(branch: Any, text: str) -> str:
        return text

    @operations.undo("echo")
    def unsay(branch: Any, done: str, text: str) -> None:
        assert done == text

    @operations.operation("twice")
    def twice(branch: Any, statements: list) -> None:
        """Its undo does it."""

    @operations.undo("sql")
    @operations.undo("twice")
    async def again(branch: Any, done: None, statements: list) -> None:
        for statement in statements:
            await branch.execute(statement)


async def do(
    bench: Bench, gid: str, *, kind: str = "step", epoch: int = 1, on: PreparedManager | None = None, **payload: Any
) -> Answer:
    body = payload or {"op": "pay", "account": "ann", "amount": 10}
    message = Do(gid=gid, branch="b", payload=json.dumps(body).encode(), kind=kind, after=("a",), deciding=2)
    return await send(bench, message, epoch=epoch, on=on)


async def undo(bench: Bench, gid: str, *, on: PreparedManager | None = None, result: bytes | None = None) -> Answer:
    return await send(bench, Undo(gid=gid, branch="b", result=result), on=on)


async def send(bench: Bench, message: Any, *, epoch: int = 1, on: PreparedManager | None = None) -> Answer:
    (answer,) = await (on or bench.manager).handle([Envelope(message, Stamp(epoch=epoch))])
    return answer


@contextlib.asynccontextmanager
async def another(bench: Bench) -> AsyncIterator[PreparedManager]:
    """Another participant of the same database."""
    manager = bench.new_manager()
    await manager.open()
    try:
        yield manager
    finally:
        await manager.close()


def done(gid: str, result: bytes | None = b'{"left":90}') -> Done:
    return Done(gid=gid, branch="b", result=result)


def refused(gid: str, reason: str) -> Refused:
    return Refused(gid=gid, branch="b", reason=reason)


def pending(gid: str, reason: str | None) -> Pending:
    return Pending(gid=gid, branch="b", reason=reason)


class StepContract:
    """What every database must do."""

    @pytest.mark.parametrize("restarts", [False, True])
    async def test_compensation_of_a_step_whose_record_is_lost_is_a_contradiction(self, bench, restarts):
        gid = bench.gid()
        compensation = Undo(gid=gid, branch="b", acknowledged=True)
        assert await do(bench, gid) == done(gid)
        await bench.sql("CREATE TABLE outlast_saved AS SELECT * FROM outlast_step")
        await bench.sql("DROP TABLE outlast_step" if restarts else "DELETE FROM outlast_step")
        if restarts:
            await bench.restart()
        for _ in range(2):
            assert await send(bench, compensation) == Contradicted(gid=gid, branch="b", state="unknown")
        assert await bench.balance("ann") == 90
        await bench.sql("INSERT INTO outlast_step SELECT * FROM outlast_saved")
        assert await send(bench, compensation) == acked(gid), "the record is back"
        assert await bench.balance("ann") == 100

    async def test_repeated_and_late_compensations_are_no_contradictions(self, bench):
        gid = bench.gid()
        compensation = Undo(gid=gid, branch="b", acknowledged=True)
        assert await do(bench, gid) == done(gid)
        for _ in range(2):
            assert await send(bench, compensation) == acked(gid)
            await bench.restart()
        await bench.manager.open_sagas("shop", 1, Sagas(floor=Gid.parse(gid).number + 1))
        await bench.sql("DELETE FROM outlast_step")  # as the sweep of ended sagas does
        await bench.restart()
        assert await send(bench, compensation) == acked(gid)
        assert await bench.balance("ann") == 100

    async def test_a_step_is_done_once_and_undone_once_however_often_it_is_said(self, bench):
        gid = bench.gid()
        for _ in range(2):
            assert await do(bench, gid) == done(gid)
            assert await do(bench, gid) == done(gid)
            assert await bench.balance("ann") == 90, "everybody can see it"
            await bench.restart()
        assert await bench.manager.in_doubt() == []
        for _ in range(2):
            assert await undo(bench, gid) == acked(gid)
            assert await undo(bench, gid) == acked(gid)
            assert await bench.balance("ann") == 100
            assert await do(bench, gid) == refused(gid, "undone")
            await bench.restart()
        assert await bench.balance("ann") == 100

    async def test_an_undo_that_comes_first_keeps_the_step_from_being_done(self, bench):
        gid = bench.gid()
        assert await undo(bench, gid) == acked(gid)
        await bench.restart()
        assert await do(bench, gid) == refused(gid, "undone")
        assert await bench.balance("ann") == 100

    async def test_a_refusal_is_recorded_except_for_a_retry_step(self, bench):
        poor, late = bench.gid(), bench.gid()
        too_much = {"op": "pay", "account": "ann", "amount": 101}
        assert await do(bench, poor, **too_much) == refused(poor, "poor")
        await bench.restart()
        assert await do(bench, poor) == refused(poor, "poor")
        assert await undo(bench, poor) == acked(poor)
        assert await bench.balance("ann") == 100
        # A retry step comes after the decision, so it cannot be refused.
        assert await do(bench, late, kind="retry", **too_much) == pending(late, "poor")
        assert await do(bench, gid := bench.gid(), op="pay", account="ann", amount=-1) == done(gid, b'{"left":101}')
        assert await do(bench, late, kind="retry", **too_much) == done(late, b'{"left":0}')

    async def test_an_unhandled_exception_is_retried_if_the_message_says_so(self, bench):
        TRACES.clear()
        plain, patient = bench.gid(), bench.gid()
        payload = b'{"op":"faulty","account":"ann"}'
        message = Do(gid=patient, branch="b", payload=payload, retry_errors=True)
        assert await do(bench, plain, op="faulty", account="ann") == refused(plain, "operation_failed")
        for _ in range(2):
            assert await send(bench, message) == pending(patient, "operation_failed")
            assert await bench.balance("ann") == 100
            await bench.restart()
        TRACES.add("repaired")
        assert await do(bench, plain, op="faulty", account="ann") == refused(plain, "operation_failed")
        assert await send(bench, message) == done(patient, None)
        assert await bench.balance("ann") == 99
        TRACES.clear()

    async def test_a_row_that_a_prepared_branch_holds_is_waited_for(self, bench):
        holder, gid = bench.gid(), bench.gid()
        assert isinstance(await bench.prepare(holder), Prepared)
        answer = await observed_lock_wait(lambda: do(bench, gid))
        assert isinstance(answer, Pending)
        assert answer.reason.startswith(f"locked: account: held by transaction {holder} (branch b), prepared")
        assert await bench.commit(holder) == acked(holder)
        assert await do(bench, gid) == done(gid, b'{"left":80}')
        # The undo waits in the same way, and so does a branch for a step that is at work.
        other = bench.gid()
        assert isinstance(await bench.prepare(other), Prepared)
        answer = await observed_lock_wait(lambda: undo(bench, gid))
        assert isinstance(answer, Pending)
        assert answer.reason.startswith(f"locked: account: held by transaction {other} (branch b), prepared")
        assert await bench.abort(other) == acked(other)
        assert await undo(bench, gid) == acked(gid)
        assert await bench.balance("ann") == 90

    async def test_an_undo_that_fails_leaves_nothing_and_is_tried_again(self, bench):
        gid = bench.gid()
        assert await do(bench, gid) == done(gid)
        assert isinstance(await do(bench, taken := bench.gid(), op="pay", account="cy", amount=100), Done)
        for _ in range(2):
            assert await undo(bench, gid) == pending(gid, "frozen")
            assert await bench.balance("ann") == 90
        assert await undo(bench, taken) == pending(taken, "frozen")
        assert isinstance(await do(bench, bench.gid(), op="pay", account="cy", amount=-1), Done)
        assert await undo(bench, gid) == acked(gid)
        assert await bench.balance("ann") == 100

    async def test_an_operation_without_an_undo_may_only_be_a_pivot_or_retry_step(self, bench):
        gid = bench.gid()
        answer = await do(bench, gid, op="look", account="ann")
        assert isinstance(answer, Refused)
        assert answer.reason.startswith("not_undoable")
        for kind in ("pivot", "retry"):
            gid = bench.gid()
            assert await do(bench, gid, kind=kind, op="look", account="ann") == done(gid, b'{"balance":100}')

    async def test_a_pivot_that_is_halted_is_done_or_never_will_be(self, bench):
        before, after = bench.gid(), bench.gid()
        assert await send(bench, Halt(gid=before, branch="b")) == refused(before, "halted")
        assert await do(bench, after, kind="pivot") == done(after)
        for _ in range(2):
            assert await do(bench, before, kind="pivot") == refused(before, "halted")
            assert await send(bench, Halt(gid=before, branch="b")) == refused(before, "halted")
            assert await send(bench, Halt(gid=after, branch="b")) == done(after)
            await bench.restart()
        assert await bench.balance("ann") == 90

    async def test_a_step_of_a_deposed_leader_is_not_done(self, bench):
        gid = bench.gid()
        assert await do(bench, gid, epoch=5) == done(gid)
        await bench.restart()
        late = bench.gid()
        assert await do(bench, late, epoch=4) == StaleEpoch(gid=late, branch="b", epoch=5)
        assert await undo(bench, gid) == acked(gid)

    async def test_a_started_step_is_undone_with_the_result_that_the_coordinator_has(self, bench):
        gid = bench.gid()
        for _ in range(2):
            assert await do(bench, gid, op="begin", account="ann") == Started(gid=gid, branch="b")
            assert await bench.balance("ann") == 99
            await bench.restart()
        assert await undo(bench, gid, result=b'{"completed":3}') == acked(gid)
        assert await bench.balance("ann") == 103

    @pytest.mark.parametrize("how", ["refuse", "pass", "fail", "miss"])
    async def test_outside_effects_are_compensated_even_if_the_step_is_refused(self, bench, how, caplog):
        TRACES.clear()
        gid = bench.gid()
        answer = await do(bench, gid, op="call", account="ann", how=how)
        if how == "pass":
            assert answer == done(gid, b"1")
            assert {f"{gid}/b"} == TRACES
            await bench.restart()
            assert await undo(bench, gid) == acked(gid)
        elif how == "refuse":
            assert await insist(partial(do, bench, gid, op="call", account="ann", how=how)) == refused(gid, "no")
        else:
            # It may pass, and whatever it has left there stays until it does, or is undone.
            assert answer == pending(gid, "later" if how == "fail" else bench.missed_step)
            assert ("ConnectionRefusedError: the bank is closed" in caplog.text) is (how == "miss")
            assert {f"{gid}/b"} == TRACES
            await bench.restart()
            assert await undo(bench, gid) == acked(gid)
        assert set() == TRACES
        assert await bench.balance("ann") == 100
        assert isinstance(await do(bench, gid, op="call", account="ann", how="pass"), Refused)
        assert set() == TRACES

    async def test_a_halted_pivot_that_keeps_asking_for_a_retry_is_compensated(self, bench):
        TRACES.clear()
        gid = bench.gid()
        assert await do(bench, gid, kind="pivot", op="call", account="ann", how="fail") == pending(gid, "later")
        assert isinstance(await insist(partial(send, bench, Halt(gid=gid, branch="b"))), Refused)
        assert (set(), 100) == (TRACES, await bench.balance("ann"))

    @pytest.mark.parametrize("then", ["pass", "fail"])
    async def test_a_halted_pivot_with_outside_effects_runs_again_even_without_a_compensation(
        self, bench, then, caplog
    ):
        TRACES.clear()
        gid = bench.gid()
        assert await do(bench, gid, kind="pivot", op="ship", account="ann", then=then) == pending(gid, "no response")
        await bench.restart()
        for _ in range(2):
            answer = await send(bench, Halt(gid=gid, branch="b"))
            assert answer == (done(gid, b"1") if then == "pass" else refused(gid, "may_have_run: no response"))
        assert await bench.balance("ann") == (99 if then == "pass" else 100)
        assert caplog.text.count(f"ALARM: saga {gid} is aborting") == (then == "fail")

    @pytest.mark.parametrize(
        ("then", "is_retry", "reason", "is_reported"),
        [
            ("refuse", False, "no", False),
            ("refuse", True, "no", True),
            ("crash", False, "operation_failed", True),
            ("time out", False, "gave up", True),
            ("return an object", False, "result_not_json", True),
        ],
    )
    async def test_a_refused_pivot_without_a_compensation_causes_an_alarm_if_it_may_have_had_an_effect(
        self, bench, caplog, then, is_retry, reason, is_reported
    ):
        TRACES.clear()
        gid = bench.gid()
        attempt = partial(do, bench, gid, kind="pivot", op="ship", account="ann", then=then)
        if is_retry:
            assert await attempt() == pending(gid, "no response")
        else:
            TRACES.add(f"{gid}/b")  # so that the first response is not lost
        answer = await attempt()
        assert (type(answer), answer.reason.partition(":")[0]) == (Refused, reason)
        assert (f"ALARM: saga {gid} is aborting" in caplog.text) is is_reported
        # The saga may time out before that answer arrives.
        await bench.restart()
        halted = await send(bench, Halt(gid=gid, branch="b"))
        assert halted.reason == (f"may_have_run: {answer.reason}" if is_reported else answer.reason)

    async def test_outside_effects_stay_on_record_while_the_operation_is_unknown(self, bench):
        TRACES.clear()
        gid = bench.gid()
        assert await do(bench, gid, op="call", account="ann", how="fail") == pending(gid, "later")
        await bench.restart(Operations())
        assert isinstance(await do(bench, gid, op="call", account="ann", how="fail"), Pending)
        for _ in range(2):
            answer = await do(bench, gid, op="call", account="ann", how="fail")
            assert answer == pending(
                gid,
                "compensation_failed: the step was refused (unknown_operation: call), "
                "but was not compensated (unknown_operation: call)",
            )
        await bench.restart()
        assert await undo(bench, gid) == acked(gid)
        assert set() == TRACES

    async def test_texts_arrive_at_the_undo_as_they_were(self, bench):
        for text in ("'; DROP TABLE account; --", "$outlast$ \\ %s $1", "Grüße \u2028 \U0001f642", "a\0b", "\\'\""):
            gid = bench.gid()
            assert await do(bench, gid, op="echo", text=text) == done(gid, json.dumps(text).encode())
            assert await undo(bench, gid) == acked(gid)

    async def test_recorded_steps_are_reported_after_a_restore(self, bench):
        kept, undone, refused_one, unknown = gids = [bench.gid() for _ in range(4)]
        first, last = Gid.parse(kept), Gid.parse(unknown)
        assert tuple(await bench.manager.known_steps(gids)) == ([], [])
        assert list(await bench.manager.sagas_left(first, last, 9)) == []
        for gid in (kept, undone):
            assert isinstance(await do(bench, gid), Done)
        assert await undo(bench, undone) == acked(undone)
        assert await do(bench, refused_one, op="pay", account="ann", amount=1000) == refused(refused_one, "poor")
        await bench.manager.open_sagas("shop", 1, Sagas(floor=last.number, open=frozenset([first.number])))
        for _ in range(2):
            steps, ended = await bench.manager.known_steps(gids)
            assert [(step.gid, step.branch, step.record.state.value) for step in steps] == [
                (kept, "b", "done"),
                (undone, "b", "undone"),
                (refused_one, "b", "refused"),
            ]
            record = steps[0].record
            assert (record.kind, record.after, record.deciding, record.result) == ("step", ("a",), 2, b'{"left":90}')
            assert set(ended) == {undone, refused_one}
            assert list(await bench.manager.sagas_left(first, last, 9)) == [first]
            assert list(await bench.manager.sagas_left(first, first, 9)) == []
            await bench.restart()


class ServedStepContract(StepContract):
    """What one on a server must do, too: it may have several participants."""

    async def test_a_repeated_connection_error_is_logged_with_one_traceback(self, bench, caplog):
        gid = bench.gid()
        for _ in range(3):
            assert await do(bench, gid, op="call", account="ann", how="miss") == pending(gid, bench.missed_step)
        assert caplog.text.count("Traceback (most recent call last)") == 1
        TRACES.clear()

    async def test_two_participants_of_one_database_do_and_undo_it_once(self, bench):
        async with another(bench) as other:
            for number in range(1, 21):
                gid = bench.gid()
                pay = {"op": "pay", "account": "ann", "amount": 1}
                answers = await asyncio.gather(
                    do(bench, gid, **pay), do(bench, gid, **pay, on=other), do(bench, gid, **pay, on=other)
                )
                left = json.dumps({"left": 100 - number}, separators=(",", ":")).encode()
                assert answers == [done(gid, left)] * 3
                assert await bench.balance("ann") == 100 - number
            for number in range(1, 21):
                gid = f"shop-1-{number}"
                answers = await asyncio.gather(undo(bench, gid), undo(bench, gid, on=other), undo(bench, gid, on=other))
                assert answers == [acked(gid)] * 3
                assert await bench.balance("ann") == 80 + number

    async def test_an_undo_that_meets_its_step_at_work_undoes_it(self, bench):
        """Whoever comes first: afterwards nothing is left of it, for good."""
        async with another(bench) as other:
            for number in range(30):
                gid = bench.gid()
                doing = asyncio.create_task(do(bench, gid))
                for _ in range(number):
                    await asyncio.sleep(0)
                if number % 3 == 0:
                    await asyncio.sleep(number / 3000)
                answer = await undo(bench, gid, on=other)
                assert answer == acked(gid)
                assert await doing in (done(gid), refused(gid, "undone"))
                assert await bench.balance("ann") == 100
                assert await do(bench, gid) == refused(gid, "undone")

    async def test_steps_of_ended_sagas_are_forgotten_and_never_done_again(self, bench):
        gids = [bench.gid() for _ in range(7)]
        for gid in gids:
            await do(bench, gid, op="pay", account="ann", amount=1)
        await undo(bench, gids[0])
        numbers = [int(gid.rpartition("-")[2]) + (1 << 40) for gid in gids]
        async with another(bench) as other:
            await bench.manager.open_sagas("shop", 1, Sagas(floor=numbers[5], open=frozenset(numbers[2:4])))
            # A list deletes nothing before it was known for a whole round.
            await bench.manager.tidy()
            assert len(await steps(bench)) == 7
            await bench.manager.tidy()
            left = [gids[2], gids[3], gids[5], gids[6]]
            assert sorted(await steps(bench)) == left
            # An older list takes nothing back, and one that is no newer ends what it leaves out.
            await bench.manager.open_sagas("shop", 1, Sagas(floor=numbers[4], open=frozenset(numbers[1:3])))
            await bench.manager.tidy()
            await bench.manager.tidy()
            assert sorted(await steps(bench)) == [gids[2], gids[5], gids[6]]
            for manager in (other, bench.manager):  # the other one was not told
                assert await do(bench, gids[1], on=manager) == refused(gids[1], "ended")
                assert await undo(bench, gids[1], on=manager) == acked(gids[1])
        await bench.restart()
        assert await do(bench, gids[0]) == refused(gids[0], "ended")
        assert sorted(await steps(bench)) == [gids[2], gids[5], gids[6]]
        assert await undo(bench, gids[2]) == acked(gids[2])
        assert await bench.balance("ann") == 95

    async def test_long_lists_are_searched_in_pieces(self, bench):
        await bench.change(pruned_at_once=2)
        gids = [bench.gid() for _ in range(40)]
        for gid in gids:
            await undo(bench, gid)
        numbers = [int(gid.rpartition("-")[2]) + (1 << 40) for gid in gids]
        await bench.manager.open_sagas("shop", 1, Sagas(floor=numbers[-1] + 1, open=frozenset(numbers[::4])))
        await bench.manager.tidy()
        await bench.manager.tidy()
        assert 10 < len(await steps(bench)) < 40, "one round does not hold the database up"
        await bench.manager.tidy()
        assert len(await steps(bench)) == 10


async def steps(bench: Bench) -> list[str]:
    """The gids in outlast_step."""
    rows = await bench.sql("SELECT cluster, number FROM outlast_step")
    return [f"{cluster}-{number >> 40}-{number & (1 << 40) - 1}" for cluster, number in rows]


async def insist(ask: Callable[[], Awaitable[Answer]]) -> Answer:
    """The answer, as a coordinator gets it: it asks until there is one."""
    while True:
        with contextlib.suppress(Unavailable):
            answer = await ask()
            if not isinstance(answer, Pending):
                return answer
        await asyncio.sleep(0.01)


async def branches_and_steps_add_up(bench: Bench, server_restarts: Callable[[], Awaitable[None]]) -> None:
    """They pay from the same accounts, and half of them is undone or aborted. The server is killed meanwhile."""
    rng = random.Random(19)
    paid: Counter[str] = Counter()
    over = 0

    async def pays(as_step: bool) -> None:
        nonlocal over
        account, stays = rng.choice(("ann", "bob", "cy")), rng.random() < 0.5
        pay = {"op": "pay", "account": account, "amount": 1}
        gid = bench.gid()
        if as_step:
            assert isinstance(await insist(partial(do, bench, gid, **pay)), Done)
            if not stays:
                assert await insist(partial(undo, bench, gid)) == acked(gid)
        else:
            while isinstance(vote := await insist(partial(bench.prepare, gid, **pay)), Refused):
                assert vote.retryable, vote
                gid = bench.gid()
            assert await insist(partial(bench.commit if stays else bench.abort, gid)) == acked(gid)
        paid[account] += stays
        over += 1

    paying = [asyncio.create_task(pays(number % 2 == 0)) for number in range(80)]
    await eventually(lambda: over > 10, "some have paid")
    assert over < 80
    await server_restarts()
    async with asyncio.timeout(120):
        await asyncio.gather(*paying)
    assert await bench.manager.in_doubt() == []
    assert {name: await bench.balance(name) for name in paid} == {name: 100 - paid[name] for name in paid}


async def unavailable_then(ask: Callable[[], Awaitable[Answer]], wanted: Answer) -> None:
    """Nobody knows at first; repeated, it is the truth."""
    with pytest.raises(Unavailable):
        await ask()
    async with asyncio.timeout(30):
        assert await insist(ask) == wanted


async def known_after_a_broken_commit(bench: Bench, breaking: Breaking, *, reaches: bool) -> None:
    """breaking: what the bench's connections go through. reaches: the server still gets the COMMIT."""
    gid = bench.gid()
    pay = Do(gid=gid, branch="b", payload=b'{"op":"pay","account":"ann","amount":10}')
    for message, answer, left in ((pay, done(gid), 90), (Undo(gid=gid, branch="b"), acked(gid), 100)):
        breaking.at(b"; COMMIT", reaches=reaches)
        await unavailable_then(partial(send, bench, message), answer)
        assert breaking.broke
        assert await bench.balance("ann") == left
