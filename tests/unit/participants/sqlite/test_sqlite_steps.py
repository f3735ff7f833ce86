"""Steps of sagas on SQLite, in batches with branches of 2PC on the same rows."""

import json
import random

import apsw
import pytest

from outlast import Operations, Refuse
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Do,
    Done,
    Gid,
    Pending,
    Prepare,
    Prepared,
    Refused,
    Stamp,
    Undo,
)
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.rules.step import Sagas
from outlast.participants.sqlite import SqliteBranch, SqliteManager, SqliteSettings

SCHEMA = """
CREATE TABLE IF NOT EXISTS account(name TEXT PRIMARY KEY NOT NULL, balance INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS seen(key TEXT PRIMARY KEY NOT NULL ON CONFLICT ROLLBACK) WITHOUT ROWID;
INSERT INTO account VALUES ('ann', 100), ('bob', 100) ON CONFLICT DO NOTHING;
"""


def new_operations(elsewhere):
    """elsewhere: what operations have done outside the database, by idempotency key."""
    known = Operations()

    @known.operation("charge")
    def charge(branch: SqliteBranch, name: str, amount: int) -> dict:
        left = branch.one("SELECT balance FROM account WHERE name = ?", (name,))[0] - amount
        if left < 0:
            raise Refuse("insufficient_funds")
        branch.execute("UPDATE account SET balance = ? WHERE name = ?", (left, name))
        return {"left": left, "key": branch.idempotency_key}

    @known.undo("charge")
    def refund(branch: SqliteBranch, done: dict, name: str, amount: int) -> None:
        assert done["key"] == branch.idempotency_key
        branch.execute("UPDATE account SET balance = balance + ? WHERE name = ?", (amount, name))

    @known.operation("break")
    def break_(branch: SqliteBranch, how: str) -> None:
        branch.execute("UPDATE account SET balance = balance - 1 WHERE name = 'ann'")

    @known.undo("break")
    def cannot(branch: SqliteBranch, done: None, how: str) -> None:
        branch.execute("UPDATE account SET balance = 1000000 WHERE name = 'ann'")
        match elsewhere.get("breaks", how):
            case "raise":
                raise KeyError("a defect")
            case "refuse":
                raise Refuse("not today")
            case "wait":
                raise apsw.BusyError("another database is locked")
            case "slow":
                branch.execute("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n")
            case "end":
                branch.execute("INSERT INTO seen VALUES ('twice'), ('twice')")
        branch.execute("UPDATE account SET balance = 100 WHERE name = 'ann'")

    @known.operation("call", undo_refused=True)
    def call(branch: SqliteBranch, how: str = "") -> str:
        branch.execute("UPDATE account SET balance = balance - 1 WHERE name = 'ann'")
        elsewhere[branch.idempotency_key] = "called"
        if how == "crash":
            raise apsw.IOError("the disk is gone")
        if how:
            raise Refuse(how, retryable=how == "later")
        return "called"

    @known.undo("call")
    def hang_up(branch: SqliteBranch, done: str | None) -> None:
        if elsewhere.get("line") == "busy":
            raise Refuse("busy")
        if done is not None:
            branch.execute("UPDATE account SET balance = balance + 1 WHERE name = 'ann'")
        elsewhere[branch.idempotency_key] = f"undone {done}"
        if elsewhere.get("line") == "dead":
            raise apsw.IOError("the disk is gone")

    return known


class Bench:
    """A manager on one file, and messages in short."""

    def __init__(self, folder):
        self.path, self.elsewhere = folder / "shop.db", {}
        self.manager = None

    async def start(self, **settings):
        if self.manager is not None:
            await self.manager.close()
            self.other.close()
        self.manager = SqliteManager(
            self.path,
            new_operations(self.elsewhere),
            schema=SCHEMA,
            settings=SqliteSettings(operation_within_s=0.05, **settings),
        )
        await self.manager.open()
        self.other = apsw.Connection(str(self.path))

    async def handle(self, *sent, epoch=1):
        return await self.manager.handle([Envelope(message, Stamp(epoch=epoch)) for message in sent])

    async def send(self, message, *, epoch=1):
        return (await self.handle(message, epoch=epoch))[0]

    def balance(self, name="ann"):
        return self.other.execute("SELECT balance FROM account WHERE name = ?", (name,)).get

    def steps(self):
        return dict(self.other.execute("SELECT number & 255, state FROM outlast_step ORDER BY number").fetchall())


@pytest.fixture
async def bench(tmp_path):
    bench = Bench(tmp_path)
    await bench.start()
    yield bench
    await bench.manager.close()
    bench.other.close()


def do(number, op="charge", *, kind="step", **arguments):
    payload = json.dumps({"op": op, **arguments}).encode()
    return Do(gid=f"shop-1-{number}", branch="b", payload=payload, kind=kind)


def charge(number, amount=10, name="ann"):
    return do(number, name=name, amount=amount)


def undo(number):
    return Undo(gid=f"shop-1-{number}", branch="b")


async def test_a_step_respects_the_locks_of_prepared_branches(bench):
    prepare = Prepare(gid="shop-1-1", branch="b", payload=b'{"op":"charge","name":"ann","amount":5}')
    vote, met, other = await bench.handle(prepare, charge(2), charge(3, name="bob"))
    assert isinstance(vote, Prepared)
    assert isinstance(met, Pending)
    assert met.reason.startswith("locked: account: held by transaction shop-1-1 (branch b), prepared ")
    assert isinstance(other, Done)
    assert bench.steps() == {3: "done"}
    assert isinstance(await bench.send(undo(3)), Acked)
    _, done = await bench.handle(Commit(gid="shop-1-1", branch="b"), charge(2))
    assert json.loads(done.result)["left"] == 85


async def test_a_branch_is_prepared_over_what_a_step_of_the_same_batch_has_done(bench):
    prepare = Prepare(gid="shop-1-2", branch="b", payload=b'{"op":"charge","name":"ann","amount":5}')
    _, vote = await bench.handle(charge(1), prepare)
    assert json.loads(vote.result)["left"] == 85
    assert isinstance(await bench.send(Commit(gid="shop-1-2", branch="b")), Acked)
    assert bench.balance() == 85


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("raise", "operation_failed"),
        ("refuse", "not today"),
        ("wait", "busy"),
        ("slow", "too_slow"),
        ("end", "constraint: UNIQUE"),
    ],
)
async def test_a_failed_compensation_has_no_effect_and_is_retried(bench, how, reason):
    await bench.send(do(1, "break", how=how))
    charged, failed, undone = await bench.handle(charge(2, name="bob"), undo(1), undo(3))
    assert isinstance(charged, Done)
    assert isinstance(undone, Acked)
    assert isinstance(failed, Pending)
    assert failed.reason.startswith(reason)
    assert (bench.balance(), bench.balance("bob")) == (99, 90)
    bench.elsewhere["breaks"] = "no more"
    assert isinstance(await bench.send(undo(1)), Acked)
    assert bench.balance() == 100


async def test_external_effects_of_a_refused_operation_are_compensated(bench):
    refused = Refused(gid="shop-1-1", branch="b", reason="no")
    first = await bench.send(do(1, "call", how="no"))
    assert first == Pending(gid="shop-1-1", branch="b"), "a reason would be logged as a failure that will be retried"
    assert (bench.elsewhere, bench.steps()) == ({"shop-1-1/b": "called"}, {1: "refusing"})
    bench.elsewhere["line"] = "busy"
    reason = "compensation_failed: the step was refused (no), but was not compensated (busy)"
    assert await bench.send(do(1, "call")) == Pending(gid="shop-1-1", branch="b", reason=reason)
    bench.elsewhere["line"] = "dead"
    with pytest.raises(Unavailable):
        await bench.send(do(1, "call"))
    assert bench.elsewhere["shop-1-1/b"] == "undone None"
    del bench.elsewhere["line"]
    assert await bench.send(do(1, "call")) == refused, "it is not called again"
    assert bench.elsewhere == {"shop-1-1/b": "undone None"}
    assert isinstance(await bench.send(do(3, "call")), Done)
    assert isinstance(await bench.send(undo(3)), Acked)
    assert bench.elsewhere["shop-1-3/b"] == "undone called"
    assert bench.balance() == 100


async def test_a_step_with_external_effects_is_recorded_before_it_runs(bench):
    assert isinstance(await bench.send(do(1, "call", how="later")), Pending)
    assert bench.steps() == {1: "begun"}
    await bench.start()
    assert isinstance(await bench.send(undo(1)), Acked)
    assert bench.elsewhere["shop-1-1/b"] == "undone None"
    assert isinstance(await bench.send(undo(2)), Acked), "of a step that never began nothing is undone"
    assert "shop-1-2/b" not in bench.elsewhere
    assert (await bench.send(do(3, "call", nonsense=1))).reason == "bad_arguments: call takes no nonsense"
    assert "shop-1-3/b" not in bench.elsewhere


async def test_a_reason_that_is_no_text_does_not_spoil_its_batch(bench):
    odd = Prepare(gid="shop-1-3", branch="b", payload=rb'{"op":"\ud800"}')
    done, refused, vote = await bench.handle(charge(1), do(2, "\ud800"), odd)
    assert isinstance(done, Done)
    assert refused.reason == vote.reason == "unknown_operation: ?"


async def test_records_of_ended_sagas_are_pruned_and_none_is_done_again(tmp_path):
    bench = Bench(tmp_path)
    await bench.start(pruned_per_batch=1)
    for number in range(1, 9):
        await bench.send(charge(number, 1))
    sagas = Sagas(floor=Gid("shop", 1, 7).number, open=frozenset((Gid("shop", 1, 3).number,)))
    await bench.manager.open_sagas("shop", 1, sagas)
    for number in range(20, 24):
        await bench.send(undo(number))
    assert bench.steps() == {3: "done", 7: "done", 8: "done", 20: "undone", 21: "undone", 22: "undone", 23: "undone"}
    await bench.start()
    assert (await bench.send(charge(1, 1))).reason == "ended"
    assert isinstance(await bench.send(undo(1)), Acked)
    assert bench.balance() == 92
    assert isinstance(await bench.send(undo(3)), Acked)
    assert bench.balance() == 93
    await bench.manager.open_sagas("shop", 1, Sagas(floor=Gid("shop", 1, 30).number))
    for number in range(30, 36):
        await bench.send(undo(number))
    assert set(bench.steps()) == set(range(30, 36))
    await bench.manager.close()
    bench.other.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
async def test_repeated_late_or_lost_messages_have_one_effect(bench, seed):
    """Every step is charged once if it is done and not undone, and not at all otherwise."""
    rng = random.Random(seed)
    undone, done = set(), set()
    for _ in range(60):
        batch = {}
        for _ in range(rng.randrange(1, 8)):
            number = rng.randrange(12)
            batch[number] = rng.choice([charge(number, 1), charge(number, 1), undo(number)])
        for message, answer in zip(batch.values(), await bench.handle(*batch.values()), strict=True):
            if isinstance(message, Undo):
                assert isinstance(answer, Acked)
                undone.add(answer.gid)
            else:
                assert isinstance(answer, Refused if answer.gid in undone else Done)
                done.add(answer.gid)
        assert bench.balance() == 100 - len(done - undone)
        if rng.random() < 0.1:
            await bench.start()


@pytest.mark.slow
async def test_sagas_that_stay_open_do_not_keep_the_records_of_others(tmp_path):
    """100 sagas are open all the time, while 2,000 others pass, and as many branches of 2PC."""
    bench = Bench(tmp_path)
    await bench.start()
    await bench.handle(*(charge(number, 0) for number in range(1, 101)))
    still, most = frozenset(Gid("shop", 1, number).number for number in range(1, 101)), 0
    for first in range(101, 4101, 200):
        steps = [charge(number, 0) for number in range(first, first + 100)]
        aborted = [Abort(gid=f"shop-1-{number}", branch="b") for number in range(first + 100, first + 200)]
        await bench.manager.handle(
            [Envelope(message, Stamp(epoch=1, floor=f"shop-1-{first}")) for message in (*aborted, *steps)]
        )
        await bench.manager.open_sagas("shop", 1, Sagas(floor=Gid("shop", 1, first).number, open=still))
        rows = "SELECT (SELECT count(*) FROM outlast_step) + (SELECT count(*) FROM outlast_branch)"
        most = max(most, bench.other.execute(rows).get)
    assert most <= 100 + 3 * 200, "all that is open, and what has passed since the last list but one"
    assert len(bench.steps()) >= 100
    assert isinstance(await bench.send(undo(7)), Acked)
    await bench.manager.close()
    bench.other.close()
