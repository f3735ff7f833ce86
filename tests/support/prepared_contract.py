"""Contract tests for resource managers with prepared transactions, inherited and run on a real server.

A subclass is named `Test...` and provides the fixture `bench`, a `Bench` of its database.
"""

import asyncio
import contextlib
import itertools
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Answer,
    Commit,
    Contradicted,
    Gid,
    Pending,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    StaleEpoch,
    Stamp,
)
from outlast.participants.manager import Envelope, InDoubt, Unavailable
from outlast.participants.operations import Operations
from outlast.participants.prepared import NOT_ENLISTED, PreparedManager, PreparedSettings, lock_watch
from outlast.participants.prepared.connection_queue import ConnectionQueue, Rank
from outlast.participants.server import start
from outlast.participants.server.intake import Intake
from outlast.participants.settings import ServerSettings
from tests.support.nodes import running
from tests.support.world import eventually


class Bench:
    """A manager on one database with accounts ann, bob and cy of 100 each, and messages in short.

    A subclass says how to make the manager, how to look at the balances from outside, and how to enlist. Operations:
    `pay` (account, amount) takes from an account that has enough, and is refused as `poor` otherwise;
    `look` (account) reads a balance; `values` (amount) returns an `amount` and what else its database has, as `values`
    says; `fail` (how) is for each database to fill.
    """

    manager: PreparedManager
    settings: PreparedSettings
    values: Mapping[str, object]
    """What clients see of what the operation of this name returns."""
    late_enlisting_fails: type[Exception]
    """What the application's marker raises when a tombstone is there."""
    missed = "connection_lost"
    """Why an operation is not done that does not reach another service."""
    missed_step = missed
    """The reason in the `Pending` answer to such a step. None if the step is refused, and will not run again."""
    keeps_connections = False
    """Whether a prepared branch keeps a connection of its own for its decision."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)

    async def start(self, others: Operations | None = None) -> Sequence[InDoubt]:
        """Open a manager, perhaps with other operations than those above; what it found."""
        self.manager = self.new_manager(others)
        return await self.manager.open()

    async def stop(self) -> None:
        await self.manager.close()

    async def restart(self, others: Operations | None = None) -> Sequence[InDoubt]:
        await self.stop()
        return await self.start(others)

    async def change(self, **settings: Any) -> None:
        """Restarts with other limits."""
        self.settings = replace(self.settings, **settings)
        await self.restart()

    def new_manager(self, others: Operations | None = None) -> PreparedManager:
        raise NotImplementedError

    async def balance(self, account: str) -> int:
        """As others see it."""
        raise NotImplementedError

    async def rows(self) -> Mapping[tuple[str, str], str]:
        """The states in outlast_branches, by gid and branch."""
        raise NotImplementedError

    async def enlist(self, gid: str, branch: str, account: str, amount: int, *, marker: bool = True) -> None:
        """What an application does: pay, leave the marker, prepare under the branch's name."""
        raise NotImplementedError

    def stranger_pays(self, account: str) -> contextlib.AbstractAsyncContextManager[str]:
        """Somebody else's transaction has changed an account, and goes on. Yields whose it is not, as a pattern."""
        raise NotImplementedError

    def stranger_prepares(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Somebody else has prepared a transaction under a name that is not ours. It must still be there at the end."""
        raise NotImplementedError

    @contextlib.contextmanager
    def borrowed(self, kind: str = "finish") -> Iterator[list[Rank]]:
        """For what connections are asked for meanwhile: those for decisions and records, or those for `work`."""
        queue, ranks = self.queue(kind), []
        enter = queue.enter

        async def counted(rank: Rank, *arguments: Any) -> None:
            ranks.append(rank)
            await enter(rank, *arguments)

        queue.enter = counted
        try:
            yield ranks
        finally:
            queue.enter = enter

    def queue(self, kind: str) -> ConnectionQueue:
        """Who waits for connections of one kind, `work` or `finish`."""
        return getattr(self.manager.database.connections, f"{kind}ers").queue

    @contextlib.asynccontextmanager
    async def taken(self, kind: str) -> AsyncIterator[Callable[[], None]]:
        """Somebody has all the connections of one kind, `work` or `finish`; what it yields gives one of them back."""
        queue = self.queue(kind)
        places = [None] * getattr(self.settings, f"{kind}_connections")
        for _ in places:
            await queue.enter(Rank.COMMIT, 1.0)

        def give_one_back() -> None:
            places.pop()
            queue.leave()

        try:
            yield give_one_back
        finally:
            while places:
                give_one_back()

    def gid(self, *, epoch: int = 1) -> str:
        return f"shop-{epoch}-{next(self._numbers)}"

    async def send(self, message: Any, *, epoch: int = 1, floor: str | None = None) -> Answer:
        (answer,) = await self.manager.handle([Envelope(message, Stamp(epoch=epoch, floor=floor))])
        return answer

    async def prepare(self, gid: str, *, epoch: int = 1, floor: str | None = None, **payload: Any) -> Answer:
        body = payload or {"op": "pay", "account": "ann", "amount": 10}
        message = Prepare(gid=gid, branch="b", payload=json.dumps(body).encode())
        return await self.send(message, epoch=epoch, floor=floor)

    async def commit(self, gid: str, **stamp: Any) -> Answer:
        return await self.send(Commit(gid=gid, branch="b"), **stamp)

    async def abort(self, gid: str, **stamp: Any) -> Answer:
        return await self.send(Abort(gid=gid, branch="b"), **stamp)


def missed_lock_wait(answer) -> bool:
    """Whether the answer has at most a guess at the holder, because the participant has not seen the lock wait."""
    reason = getattr(answer, "reason", "")
    return reason == "locked" or reason.startswith("locked: may be held by")


async def observed_lock_wait(attempt):
    """Repeats an attempt that waits for a lock until the participant has seen the wait, and returns that answer.

    The participant can see a lock's holder only during the wait. A busy machine can make it miss that window, and the
    answer then has at most a guess. An answer that names a wrong holder with certainty is not retried.
    """

    async def observed():
        answer = await attempt()
        return None if missed_lock_wait(answer) else answer

    return await eventually(observed, "the participant has seen who holds the lock")


def acked(gid: str) -> Acked:
    return Acked(gid=gid, branch="b")


def prepared(gid: str, result: bytes | None = b'{"left":90}') -> Prepared:
    return Prepared(gid=gid, branch="b", result=result)


async def only_one_decides(bench: Bench, server_restarts: Callable[[], Awaitable[None]], read: str) -> None:
    """Two branches decide by what neither of them changes, and the server is killed after the vote of the first."""
    first, second = bench.gid(), bench.gid()
    statements = [read, "INSERT INTO account VALUES ('dan', 0)"]
    assert isinstance(await bench.prepare(first, op="sql", statements=statements), Prepared)
    await server_restarts()
    statements = [read, "INSERT INTO account VALUES ('eve', 0)"]
    refused = await bench.prepare(second, op="sql", statements=statements)
    assert isinstance(refused, Refused)
    assert refused.retryable
    assert re.match(f"locked: .*held by transaction {first}", refused.reason)
    assert await bench.commit(first) == acked(first)
    assert isinstance(await bench.prepare(again := bench.gid(), op="sql", statements=statements), Prepared)
    assert await bench.commit(again) == acked(again)


class PreparedContract:
    """What every database must do with prepared branches."""

    @pytest.fixture(autouse=True)
    def patience(self, monkeypatch):
        """Who holds a lock is found out also on a machine that stands still."""
        monkeypatch.setattr(lock_watch, "_GUESS_WITHIN_S", 10.0)

    async def test_prepared_work_is_invisible_until_the_commit_and_gone_after_an_abort(self, bench):
        kept, dropped = bench.gid(), bench.gid()
        assert await bench.prepare(kept) == prepared(kept)
        assert await bench.balance("ann") == 100
        assert [(each.gid, each.branch) for each in await bench.manager.in_doubt()] == [(kept, "b")]
        assert await bench.commit(kept) == acked(kept)
        assert await bench.balance("ann") == 90
        assert isinstance(await bench.prepare(dropped, op="pay", account="bob", amount=1), Prepared)
        assert await bench.abort(dropped) == acked(dropped)
        assert await bench.balance("bob") == 100
        assert await bench.rows() == {(kept, "b"): "committed", (dropped, "b"): "aborted"}
        assert await bench.manager.in_doubt() == []

    @pytest.mark.parametrize("shared", ["database", "server"])
    async def test_a_manual_rollback_raises_an_alarm_although_another_participant_shares_the_records(
        self, bench, shared, monkeypatch, caplog
    ):
        """If the other participant's floor passed the branch, its missing record would look like a pruned one."""
        late = bench.new_manager()
        other = late if shared == "server" else bench.new_manager()
        handle, delayed = late.handle, True

        async def delay_commits(batch):
            if delayed and any(type(message) is Commit and message.branch == "late" for message, _ in batch):
                raise Unavailable("the commit is delayed")
            return await handle(batch)

        async def pay(participant, account, wait):
            branch = {"participant": participant, "payload": {"op": "pay", "account": account, "amount": 10}}
            txn = (await node.submit(branches=[branch], wait=wait, timeout_s=120)).json
            assert txn["decision"] == "commit"
            return txn["gid"]

        monkeypatch.setattr(late, "handle", delay_commits)
        async with contextlib.AsyncExitStack() as stack:
            urls = {}
            for manager in {late, other}:
                server = await start(manager)
                stack.push_async_callback(server.stop)
                urls[manager] = server.url
            node = await stack.enter_async_context(running())
            await node.register("late", urls[late])
            await node.register("other", urls[other])

            gid = await pay("late", "ann", "decided")
            await bench.roll_back_manually(gid, "late")
            await pay("other", "bob", "ended")
            await other.tidy()  # saves the floor
            delayed = False

            async def answered():
                txn = await node.show(gid)
                return txn if txn["state"] == "committed" or "heuristic" in txn else None

            txn = await eventually(answered, "the commit is answered")
            assert await bench.balance("ann") == 100
            assert (txn["state"], txn.get("heuristic")) == ("committing", "contradicted")
            assert f"ALARM: branch late of {gid}" in caplog.text

    async def test_another_participant_of_the_database_may_get_any_message(self, bench):
        """What one remembers is no longer true once the other has ended it."""
        undone, kept = bench.gid(), bench.gid()
        one, other = bench.manager, bench.new_manager()
        await other.open()
        try:
            for gid in (undone, kept):
                assert await bench.prepare(gid, op="pay", account="bob" if gid == kept else "ann", amount=10)
            bench.manager = other
            assert await bench.abort(undone) == acked(undone)
            assert await bench.commit(kept) == acked(kept)
            # It has ended, and this participant is told of that, prunes its row, and has saved why.
            floor = bench.gid()
            assert isinstance(await bench.prepare(floor, floor=floor, account="cy", op="pay", amount=1), Prepared)
            assert await bench.abort(floor) == acked(floor)
            bench.manager = one
            assert await bench.prepare(undone) == Refused(gid=undone, branch="b", reason="aborted")
            for _ in range(2):
                await other.tidy()
            assert (kept, "b") not in await bench.rows()
            assert await bench.commit(kept) == acked(kept)
            assert await bench.balance("bob") == 90
        finally:
            bench.manager = one
            await other.close()

    async def test_names_are_told_apart_letter_by_letter(self, bench):
        """Whoever coordinates: a decision about one branch must never reach another."""
        gid, names = bench.gid(), ("teaPot", "teapot", "tea_pot", "tea.pot")
        for name, account in zip(names, ("ann", "bob", "cy", "ann"), strict=True):
            payload = json.dumps({"op": "look" if name == "tea.pot" else "pay", "account": account, "amount": 10})
            vote = await bench.send(Prepare(gid=gid, branch=name, payload=payload.encode()))
            assert type(vote) is (Refused if name == "tea.pot" else Prepared), "look takes no amount"
        assert {each.branch for each in await bench.restart()} == set(names[:3])
        assert await bench.send(Commit(gid=gid, branch="teaPot")) == Acked(gid=gid, branch="teaPot")
        for name in names[1:]:
            assert await bench.send(Abort(gid=gid, branch=name)) == Acked(gid=gid, branch=name)
        assert await bench.rows() == {(gid, name): "committed" if name == "teaPot" else "aborted" for name in names}
        assert [await bench.balance(name) for name in ("ann", "bob", "cy")] == [90, 100, 100]

    async def test_every_message_may_come_twice_and_after_a_restart(self, bench):
        one, other = bench.gid(), bench.gid()
        assert await bench.prepare(one) == prepared(one)
        assert await bench.prepare(one) == prepared(one)
        assert [each.gid for each in await bench.restart()] == [one]
        assert isinstance(await bench.prepare(one), Prepared)
        assert await bench.commit(one) == acked(one)
        assert await bench.commit(one) == acked(one)
        assert isinstance(await bench.prepare(other), Prepared)
        assert await bench.abort(other) == acked(other)
        await bench.restart()
        assert await bench.commit(one) == acked(one)
        assert await bench.prepare(one) == prepared(one)
        assert await bench.abort(other) == acked(other)
        assert await bench.prepare(other) == Refused(gid=other, branch="b", reason="aborted")
        assert await bench.balance("ann") == 90

    async def test_an_abort_before_the_prepare_leaves_a_tombstone(self, bench):
        gid = bench.gid()
        assert await bench.abort(gid) == acked(gid)
        await bench.restart()
        assert await bench.prepare(gid) == Refused(gid=gid, branch="b", reason="aborted")

    async def test_a_contradicting_decision_is_not_acknowledged(self, bench, caplog):
        never, done, gone = bench.gid(), bench.gid(), bench.gid()
        assert await bench.commit(never) == Contradicted(gid=never, branch="b", state="unknown")
        await bench.prepare(done)
        await bench.commit(done)
        assert await bench.abort(done) == Contradicted(gid=done, branch="b", state="committed")
        await bench.abort(gone)
        assert await bench.commit(gone) == Contradicted(gid=gone, branch="b", state="aborted")
        assert "ALARM" in caplog.text

    async def test_a_contradiction_that_is_repeated_for_ever_costs_the_same_however_much_is_on_record(self, bench):
        """It keeps the floor down, and so all records since."""
        gid = bench.gid()
        assert isinstance(await bench.commit(gid), Contradicted)
        with bench.borrowed() as ranks:
            assert isinstance(await bench.commit(gid), Contradicted)
            assert ranks == [Rank.COMMIT] * 2, "a look at the branch, and the floor"

    async def test_work_without_changes_votes_read_only_and_does_not_run_again(self, bench):
        gid = bench.gid()
        wanted = ReadOnly(gid=gid, branch="b", result=b'{"balance":100}')
        assert await bench.prepare(gid, op="look", account="ann") == wanted
        assert await bench.manager.in_doubt() == []
        other = bench.gid()
        await bench.prepare(other)
        await bench.commit(other)
        await bench.restart()
        assert await bench.prepare(gid, op="look", account="ann") == wanted
        assert await bench.commit(gid) == acked(gid)
        assert await bench.abort(gid) == acked(gid)
        assert await bench.rows() == {(gid, "b"): "aborted", (other, "b"): "committed"}
        assert isinstance(await bench.prepare(gid, op="look", account="ann"), Refused)

    async def test_values_of_the_database_are_results(self, bench):
        """With every digit; also when the vote is repeated, from what the database has kept."""
        payload = '{"op":"values","amount":12345678901234567.89}'
        message = Prepare(gid=bench.gid(), branch="b", payload=payload.encode())
        answer = await bench.send(message)
        assert isinstance(answer, ReadOnly)
        assert json.loads(answer.result) == {"amount": "12345678901234567.89", **bench.values}
        await bench.restart()
        assert await bench.send(message) == answer

    async def test_a_repeated_prepare_gets_the_recorded_refusal(self, bench):
        gid = bench.gid()
        refused = Refused(gid=gid, branch="b", reason="poor", retryable=False)
        assert await bench.prepare(gid, op="pay", account="ann", amount=101) == refused
        await bench.restart()
        assert await bench.prepare(gid, op="pay", account="ann", amount=1) == refused
        assert await bench.balance("ann") == 100

    async def test_an_invalid_payload_is_refused(self, bench):
        for payload in ({"op": "rm"}, {"op": "pay"}, {"op": "pay", "account": 7, "amount": 1}):
            answer = await bench.prepare(bench.gid(), **payload)
            assert isinstance(answer, Refused)
            assert not answer.retryable

    async def test_the_epoch_survives_a_restart(self, bench):
        gid = bench.gid()
        await bench.prepare(gid, epoch=5)
        await bench.restart()
        late = bench.gid()
        assert await bench.prepare(late, epoch=4) == StaleEpoch(gid=late, branch="b", epoch=5)
        assert await bench.commit(gid, epoch=4) == acked(gid)

    async def test_below_the_floor_records_are_forgotten_and_nothing_new_begins(self, bench):
        old = [bench.gid() for _ in range(3)]
        for gid in old:
            await bench.prepare(gid)
            await bench.commit(gid)
        floor = bench.gid()
        await bench.prepare(floor, floor=floor)
        # A floor prunes nothing before it was saved a whole round ago.
        await bench.manager.tidy()
        assert len(await bench.rows()) == 3
        await bench.manager.tidy()
        assert await bench.rows() == {}
        await bench.restart()
        assert await bench.prepare(old[0]) == Refused(gid=old[0], branch="b", reason="ended")
        assert await bench.commit(old[0]) == acked(old[0])
        assert await bench.commit(floor) == acked(floor)
        assert await bench.rows() == {(floor, "b"): "committed"}
        assert await bench.balance("ann") == 60

    async def test_a_branch_evicted_from_memory_is_looked_up(self, bench):
        await bench.change(remembered_limit=2)
        gids = [bench.gid() for _ in range(6)]
        for gid in gids:
            await bench.prepare(gid, op="pay", account="ann", amount=1)
            await bench.commit(gid)
        for gid in gids:
            assert isinstance(await bench.prepare(gid, op="pay", account="ann", amount=1), Prepared)
            assert await bench.commit(gid) == acked(gid)
        assert await bench.balance("ann") == 94

    async def test_the_outcomes_of_branches_are_reported(self, bench):
        kept, dropped, held, never = (bench.gid() for _ in range(4))
        for gid, account in ((kept, "ann"), (dropped, "bob"), (held, "cy")):
            await bench.prepare(gid, epoch=3, op="pay", account=account, amount=1)
        await bench.commit(kept)
        await bench.abort(dropped)
        for _ in range(2):
            known = await bench.manager.known([kept, dropped, held, never])
            told = {(each.gid, each.branch): each.state for each in known.branches}
            assert told == {(kept, "b"): "committed", (dropped, "b"): "aborted", (held, "b"): "prepared"}
            assert (known.epoch, known.floor) == (3, 0)
            await bench.restart()

    async def test_a_branch_with_an_unusable_name_is_refused_permanently(self, bench):
        gid, branch = bench.gid(), "é" * 200
        payload = b'{"op": "pay", "account": "ann", "amount": 1}'
        answer = await bench.send(Prepare(gid=gid, branch=branch, payload=payload))
        assert isinstance(answer, Refused)
        assert answer.reason.startswith("unfit_branch")
        assert not answer.retryable
        assert await bench.send(Abort(gid=gid, branch=branch)) == Acked(gid=gid, branch=branch)

    async def test_a_branch_that_its_application_prepared(self, bench):
        kept, dropped, never = bench.gid(), bench.gid(), bench.gid()
        await bench.enlist(kept, "b", "ann", 10)
        assert await bench.prepare(kept, op="outlast.enlisted") == prepared(kept, None)
        await bench.enlist(dropped, "b", "bob", 10)
        assert await bench.prepare(dropped, op="outlast.enlisted") == prepared(dropped, None)
        assert await bench.commit(kept) == acked(kept)
        assert await bench.abort(dropped) == acked(dropped)
        assert (await bench.balance("ann"), await bench.balance("bob")) == (90, 100)
        assert await bench.prepare(never, op="outlast.enlisted") == Refused(gid=never, branch="b", reason=NOT_ENLISTED)
        assert await bench.rows() == {(kept, "b"): "committed", (dropped, "b"): "aborted", (never, "b"): "aborted"}

    async def test_an_application_that_comes_too_late_cannot_prepare(self, bench):
        gid = bench.gid()
        assert isinstance(await bench.prepare(gid, op="outlast.enlisted"), Refused)
        with pytest.raises(bench.late_enlisting_fails):
            await bench.enlist(gid, "b", "ann", 10)
        assert await bench.manager.in_doubt() == []

    # ------------------------------------------------------------------------------------------- locks

    async def test_a_refusal_names_the_branch_that_holds_the_row_and_since_when(self, bench, monkeypatch):
        """Also to who waits behind somebody who waits."""
        look, looks_s = lock_watch.LockWatch._look, []

        async def timed_look(watch, works):
            began_s = time.monotonic()
            await look(watch, works)
            looks_s.append(time.monotonic() - began_s)

        async def all_observed():
            before, holder = time.time(), bench.gid()
            await bench.prepare(holder)
            after = time.time()
            answers = await asyncio.gather(*(bench.prepare(bench.gid()) for _ in range(3)))
            if not any(map(missed_lock_wait, answers)):
                return before, holder, after, answers
            await bench.abort(holder)
            await bench.restart()  # resets the counts of refusals
            return None

        monkeypatch.setattr(lock_watch.LockWatch, "_look", timed_look)
        before, holder, after, answers = await eventually(all_observed, "the participant has seen all three waits")
        # PostgreSQL reports the holder's age, which is out of date by the time the participant reads the result.
        late_s = 0.1 + max(looks_s)
        for answer in answers:
            named = rf"locked: account: held by transaction {holder} \(branch b\), prepared ([0-9.]+) s ago"
            found = re.fullmatch(named, answer.reason)
            assert found, answer
            assert answer.retryable
            assert bench.settings.lock_within_s - late_s < float(found[1]) < time.time() - before + 0.1
        (blocker,) = bench.manager.blockers()
        assert (blocker.holder.branch, blocker.refused, blocker.waiting) == ((holder, "b"), 3, 0)
        assert before - 0.1 < blocker.holder.since < after + late_s
        await bench.commit(holder)
        assert bench.manager.blockers() == []

    async def test_a_branch_that_an_application_has_prepared_is_named_too(self, bench):
        holder = bench.gid()
        await bench.enlist(holder, "b", "ann", 10)
        refused = await observed_lock_wait(lambda: bench.prepare(bench.gid()))
        assert re.match(rf"locked: account: held by transaction {holder} \(branch b\), prepared", refused.reason), (
            refused
        )
        await bench.abort(holder)

    async def test_a_refusal_names_a_connection_of_somebody_else(self, bench):
        """Who is gone later leaves nothing behind that says so for ever."""

        async def first_refusal():
            if bench.manager.blockers():
                await bench.restart()  # resets the counts of refusals
            return await bench.prepare(bench.gid())

        async with bench.stranger_pays("ann") as who:
            refused = await observed_lock_wait(first_refusal)
            assert re.match(f"locked: account: held by a connection that is not {who}", refused.reason), refused
            (blocker,) = bench.manager.blockers()
            assert (blocker.holder.branch, blocker.refused) == (None, 1)
        assert isinstance(await bench.prepare(bench.gid()), Prepared)

    async def test_health_names_the_lock_holder_while_branches_wait(self, bench):
        await bench.stop()
        manager = bench.new_manager()
        participant = await start(manager, settings=ServerSettings(answer_within_s=20.0))
        try:
            async with aiohttp.ClientSession() as session:

                async def call(what, number):
                    payload = {"op": "pay", "account": "ann", "amount": 1}
                    body = {"gid": f"shop-1-{number}", "branch": "b", "epoch": 1, "payload": payload}
                    async with session.post(f"{participant.url}/{what}", json=body) as response:
                        return await response.json()

                async def health():
                    async with session.get(f"{participant.url}/healthz") as response:
                        return await response.json()

                numbers, late = itertools.count(2), []

                async def both_wait():
                    """Two more ask if the last two were refused before anybody looked."""
                    if all(each.done() for each in late):
                        late.extend(asyncio.create_task(call("prepare", next(numbers))) for _ in range(2))
                    told = await health()
                    return told if [lock["waiting"] for lock in told["locks"]] == [2] else None

                assert await health() == {
                    "status": "ok", "prepared": 0, "working": 0, "waiting": 0, "steps": 0, "oldest": None, "locks": [],
                    "unsent": [], "reserving_operations": list(manager.reserving_operations),
                }  # fmt: skip
                assert (await call("prepare", 1))["vote"] == "prepared"
                told = await eventually(both_wait, "both are seen to wait")
                assert (told["prepared"], told["oldest"]["gid"]) == (1, "shop-1-1")
                (lock,) = told["locks"]
                assert (lock["gid"], lock["branch"], lock["certain"]) == ("shop-1-1", "b", True)
                assert (lock["waiting"], lock["refused"]) == (2, len(late) - 2)
                assert lock["held_by"].startswith("transaction shop-1-1 (branch b), prepared ")
                assert abs(lock["since"] - told["oldest"]["prepared_at"]) < 5.0
                assert {(await each)["vote"] for each in late} == {"refused"}
                (lock,) = (await health())["locks"]
                assert (lock["gid"], lock["waiting"], lock["refused"]) == ("shop-1-1", 0, len(late))
                await call("commit", 1)
                told = await health()
                assert (told["prepared"], told["oldest"], told["locks"]) == (0, None, [])
        finally:
            await participant.stop()
        await bench.start()

    async def test_a_branch_that_waits_for_no_lock_causes_no_lock_query(self, bench):
        await bench.prepare(bench.gid(), op="pay", account="bob", amount=1)
        with bench.borrowed() as ranks:
            for _ in range(20):
                await bench.prepare(bench.gid(), op="look", account="ann")
            assert isinstance(await bench.prepare(bench.gid(), op="pay", account="ann", amount=1), Prepared)
        assert Rank.LISTING not in ranks

    # ------------------------------------------------------------------------------------------- under load

    async def test_an_abort_of_a_branch_that_nobody_has_heard_of_costs_one_statement(self, bench):
        await bench.prepare(bench.gid(), op="pay", account="bob", amount=1)  # the leader is known
        gid, refused = bench.gid(), bench.gid()
        with bench.borrowed() as ranks:
            assert await bench.abort(gid) == acked(gid)
            assert ranks == [Rank.TOMBSTONE]
            assert isinstance(await bench.prepare(refused, op="pay", account="ann", amount=101), Refused)
            assert ranks == [Rank.TOMBSTONE] * 2
            assert await bench.abort(refused) == acked(refused)
            assert await bench.abort(gid) == acked(gid)
            assert ranks == [Rank.TOMBSTONE] * 2, "what is remembered costs nothing"

    async def test_a_pile_of_aborts_goes_together_whatever_is_prepared_among_them(self, bench):
        await bench.prepare(bench.gid(), op="pay", account="cy", amount=1)
        unheard = [bench.gid() for _ in range(300)]
        paid, poor = bench.gid(), bench.gid()
        await bench.enlist(paid, "b", "ann", 10)
        await bench.enlist(poor, "b", "bob", 10)
        with bench.borrowed() as ranks:
            await asyncio.gather(*map(bench.abort, unheard))
            assert len(ranks) <= 3
        pile = [bench.gid() for _ in range(100)]
        pile[20], pile[70] = paid, poor
        assert await asyncio.gather(*map(bench.abort, pile)) == [acked(gid) for gid in pile]
        assert (await bench.balance("ann"), await bench.balance("bob")) == (100, 100)
        assert len(await bench.manager.in_doubt()) == 1
        assert set((await bench.rows()).values()) == {"aborted"}

    async def test_a_commit_does_not_wait_for_aborts_that_came_first(self, bench):
        gid, done = bench.gid(), []
        await bench.prepare(gid)

        async def decided(decide, gid):
            await decide(gid)
            done.append(gid)

        async with bench.taken("finish") as give_one_back:
            aborts = [asyncio.create_task(decided(bench.abort, bench.gid())) for _ in range(1000)]
            await asyncio.sleep(0)
            commit = asyncio.create_task(decided(bench.commit, gid))
            await asyncio.sleep(0)
            if not bench.keeps_connections:
                give_one_back()
            await commit
            assert done == [gid]
        await asyncio.gather(*aborts)

    async def test_a_decision_that_waits_for_a_connection_eventually_gets_one(self, bench):
        """To give up would throw away what was done before."""
        gid = bench.gid()
        await bench.change(acquire_within_s=0.001)
        await bench.prepare(gid)
        async with bench.taken("finish"):
            abort = asyncio.create_task(bench.abort(gid))
            await asyncio.wait([abort], timeout=0.05)
            assert not abort.done()
        assert await abort == acked(gid)

    async def test_a_prepare_whose_time_is_over_while_it_waits_does_not_begin(self, bench):
        await bench.prepare(bench.gid(), op="pay", account="bob", amount=1)
        gid, stamp = bench.gid(), Stamp(epoch=1, deadline_ms=20)
        payload = b'{"op": "pay", "account": "ann", "amount": 1}'
        rows = await bench.rows()
        with bench.borrowed() as ranks:
            async with bench.taken("work"):
                late = Envelope(Prepare(gid=gid, branch="b", payload=payload), stamp)
                assert await bench.manager.handle([late]) == [Pending(gid=gid, branch="b")]
            assert ranks == []
        assert await bench.rows() == rows
        # Nothing was begun, so it can begin when somebody asks for it again.
        assert isinstance(await bench.prepare(gid), Prepared)

    async def test_a_prepare_that_waits_for_a_connection_is_called_off_by_its_abort(self, bench):
        await bench.prepare(bench.gid(), op="pay", account="bob", amount=1)
        intake = Intake(bench.manager, ServerSettings(), heard=lambda *_: None, lost=lambda: None)
        gid, other = bench.gid(), bench.gid()
        payload = b'{"op": "pay", "account": "ann", "amount": 1}'
        async with bench.taken("work"):
            with bench.borrowed("work") as ranks:
                prepares = [
                    intake.submit(Envelope(Prepare(gid=each, branch="b", payload=payload), Stamp(epoch=1)))
                    for each in (gid, other)
                ]
                await eventually(lambda: len(ranks) == 2, "both wait")
            assert await intake.submit(Envelope(Abort(gid=gid, branch="b"), Stamp(epoch=1))) == acked(gid)
            assert prepares[0].answer == Pending(gid=gid, branch="b")
            assert not prepares[1].told
        assert isinstance(await prepares[1], Prepared)
        assert await bench.rows() == {(gid, "b"): "aborted"}
        await intake.stop()

    async def test_concurrent_lookups_share_one_query(self, bench):
        gids = [bench.gid() for _ in range(40)]
        for gid in gids:
            await bench.abort(gid)
        await bench.restart()
        with bench.borrowed() as ranks:
            answers = await asyncio.gather(*map(bench.commit, gids), *(bench.manager.in_doubt() for _ in range(40)))
            assert sorted(ranks) == [Rank.COMMIT, Rank.LISTING, Rank.LISTING], "reservations are listed by themselves"
        assert answers[:40] == [Contradicted(gid=gid, branch="b", state="aborted") for gid in gids]

    async def test_a_branch_committed_during_a_listing_needs_no_later_lookup(self, bench, monkeypatch):
        gid, database = bench.gid(), bench.manager.database
        await bench.prepare(gid)
        prepared = database.prepared

        async def late():
            found = await prepared()
            assert await bench.commit(gid) == acked(gid)
            return found

        monkeypatch.setattr(database, "prepared", late)
        assert [each.gid for each in await bench.manager.in_doubt()] == [gid]
        with bench.borrowed() as ranks:
            assert await bench.commit(gid) == acked(gid)
        assert ranks == []

    async def test_an_abort_below_the_floor_rolls_back_what_is_prepared(self, bench):
        """No tombstone is written there, so only a look can find it."""
        old, new = bench.gid(), bench.gid()
        await bench.enlist(old, "b", "ann", 10)
        await bench.prepare(new, floor=new, op="pay", account="bob", amount=1)
        assert await bench.abort(old) == acked(old)
        assert [each.gid for each in await bench.manager.in_doubt()] == [new]

    async def test_an_orphan_under_our_prefix_is_swept_up_and_a_foreign_one_is_not(self, bench, caplog):
        async def outcome(request: web.Request) -> web.Response:
            if request.match_info["gid"].endswith("-77"):
                return web.json_response({"code": "forgotten"}, status=410)
            return web.json_response({"outcome": "aborted"})

        app = web.Application()
        app.router.add_get("/v1/outcomes/{gid}", outcome)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        node = f"http://127.0.0.1:{runner.addresses[0][1]}"
        settings = ServerSettings(coordinators=(node,), sweep_every_s=0.05, in_doubt_after_s=0.01)

        async def kept() -> set[str]:
            return {each.gid for each in await bench.manager.in_doubt()}

        async def swept() -> bool:
            return await kept() == {"shop-1-77"} and await bench.rows() == {("shop-1-50", "b"): "aborted"}

        async with bench.stranger_prepares():
            served = await start(bench.new_manager(), settings=settings)
            try:
                await bench.enlist("shop-1-50", "b", "ann", 1)
                await bench.enlist("shop-1-77", "b", "bob", 1)
                await eventually(swept, "the orphan is rolled back")
                await eventually(lambda: "no longer retains the" in caplog.text, "410 is an alarm, not a decision")
                assert await kept() == {"shop-1-77"}
            finally:
                await served.stop()
                await runner.cleanup()

    async def test_a_branch_prepared_without_a_marker_is_rolled_back_once_it_is_listed(self, bench):
        gid = bench.gid()
        await bench.enlist(gid, "b", "ann", 10, marker=False)
        assert await bench.abort(gid) == acked(gid)
        assert [each.gid for each in await bench.manager.in_doubt()] == [gid]
        assert await bench.abort(gid) == acked(gid)
        assert await bench.manager.in_doubt() == []
        assert await bench.balance("ann") == 100

    async def test_the_highest_number_of_every_cluster_is_found(self, bench):
        for gid in ("a-1-9", "a-1-10", "z-1-3", "m-2-1", "m-1-7"):
            assert await bench.abort(gid) == acked(gid)
        highest = {gid[0]: Gid.parse(gid).number for gid in ("a-1-10", "m-2-1", "z-1-3")}
        assert await bench.manager.database.highest() == highest
