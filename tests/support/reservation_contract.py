"""Contract tests for TCC reservations, inherited for every database.

A subclass is named `Test...` and provides the fixture `bench`, as for `prepared_contract`. `register` adds these
operations:

- `book` (account, amount, how) debits an account that has enough money, and holds the amount in the table `held` under
  the branch's `idempotency_key`. Its confirm moves the amount to the table `sold`, and its cancel refunds it. Both
  first record their call in `FOLLOWED`, and check that `done` is the result of `book`. After doing their work, both
  refuse as `frozen` while the account cy has no money.
- `authorize` (how) debits ann by 1, and leaves a trace in `TRACES` that only its cancel removes. It refuses if `how`
  gives a reason.
- `later` (first, statements) runs the statements in `first`. Its confirm and cancel run `statements`.
"""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from outlast.coordinator.protocol.messages import (
    Abort,
    Answer,
    Commit,
    Contradicted,
    Done,
    Gid,
    Pending,
    Prepare,
    Prepared,
    Refused,
    StaleEpoch,
)
from outlast.coordinator.protocol.record import replace
from outlast.participants.manager import Unavailable
from outlast.participants.operations import Operations, Refuse
from outlast.participants.prepared import PreparedManager
from tests.support.books import Books
from tests.support.breaking import Breaking
from tests.support.prepared_contract import Bench, acked, observed_lock_wait
from tests.support.step_contract import TRACES, another, do, insist, send, unavailable_then, undo
from tests.support.world import eventually

TABLES = (
    "CREATE TABLE held(id varchar(64) PRIMARY KEY NOT NULL, account varchar(20) NOT NULL, amount int NOT NULL)",
    "CREATE TABLE sold(id varchar(64) PRIMARY KEY NOT NULL, account varchar(20) NOT NULL, amount int NOT NULL)",
)

FOLLOWED: list[str] = []
"""The confirms and cancels that were called, by idempotency key."""


def register(operations: Operations, books_of: type[Books]) -> None:
    """Registers the operations above."""
    take = "UPDATE account SET balance = balance - $1 WHERE name = $2"

    @operations.operation("book")
    async def reserve(branch: Any, account: str, amount: int, how: str = "") -> object:
        its = books_of(branch)
        (balance,) = await its.one("SELECT balance FROM account WHERE name = $1 FOR UPDATE", account)
        if balance < amount:
            raise Refuse("poor")
        await its.change(take, amount, account)
        await its.change("INSERT INTO held VALUES ($1, $2, $3)", branch.idempotency_key, account, amount)
        what, _, text = how.partition(" ")
        if what == "refuse":
            raise Refuse(text)
        return {"": {"left": balance - amount}, "say": None, "echo": text}[what]

    async def taken(branch: Any, done: object, how: str) -> int:
        """What was held."""
        FOLLOWED.append(branch.idempotency_key)
        what, _, text = how.partition(" ")
        assert done is None if what == "say" else done == text if what == "echo" else "left" in done
        (amount,) = await books_of(branch).one("SELECT amount FROM held WHERE id = $1", branch.idempotency_key)
        await books_of(branch).change("DELETE FROM held WHERE id = $1", branch.idempotency_key)
        return amount

    async def unless_frozen(branch: Any) -> None:
        if (await books_of(branch).one("SELECT balance = 0 FROM account WHERE name = 'cy'"))[0]:
            raise Refuse("frozen")

    @operations.confirm("book")
    async def sell(branch: Any, done: object, account: str, how: str) -> None:
        amount = await taken(branch, done, how)
        await books_of(branch).change("INSERT INTO sold VALUES ($1, $2, $3)", branch.idempotency_key, account, amount)
        await unless_frozen(branch)

    @operations.cancel("book")
    async def give_back(branch: Any, done: object, account: str, how: str) -> None:
        await books_of(branch).change(take, -await taken(branch, done, how), account)
        await unless_frozen(branch)

    @operations.operation("authorize", undo_refused=True)
    async def authorize(branch: Any, how: str = "") -> int:
        await books_of(branch).change(take, 1, "ann")
        TRACES.add(branch.idempotency_key)
        await asyncio.sleep(0)
        if how:
            raise Refuse(how)
        return 1

    @operations.confirm("authorize")
    async def capture(branch: Any, done: int) -> None: ...

    @operations.cancel("authorize")
    async def void(branch: Any, done: int | None) -> None:
        await books_of(branch).change(take, -(done or 0), "ann")
        await unless_frozen(branch)
        TRACES.discard(branch.idempotency_key)

    @operations.operation("later")
    async def later(branch: Any, first: list, statements: list) -> None:
        for statement in first:
            await branch.execute(statement)

    @operations.confirm("later")
    @operations.cancel("later")
    async def at_last(branch: Any, done: None, statements: list) -> None:
        for statement in statements:
            await branch.execute(statement)


async def book(
    bench: Bench, gid: str, *, epoch: int = 1, on: PreparedManager | None = None, branch: str = "b", **payload: Any
) -> Answer:
    body = {"op": "book", "account": "ann", "amount": 10, **payload}
    return await send(bench, Prepare(gid=gid, branch=branch, payload=json.dumps(body).encode()), epoch=epoch, on=on)


async def authorize(bench: Bench, gid: str, *, on: PreparedManager | None = None) -> Answer:
    return await send(bench, Prepare(gid=gid, branch="b", payload=b'{"op":"authorize"}'), on=on)


async def commit(bench: Bench, gid: str, *, on: PreparedManager | None = None) -> Answer:
    return await send(bench, Commit(gid=gid, branch="b"), on=on)


async def abort(bench: Bench, gid: str, *, on: PreparedManager | None = None) -> Answer:
    return await send(bench, Abort(gid=gid, branch="b"), on=on)


def booked(gid: str, left: int = 90) -> Prepared:
    return Prepared(
        gid=gid, branch="b", result=json.dumps({"left": left}, separators=(",", ":")).encode(), reserved=True
    )


async def books(bench: Bench) -> tuple[int, int, int]:
    """Ann's balance, and what is held and sold."""
    rows = await bench.sql(
        "SELECT balance, (SELECT coalesce(sum(amount), 0) FROM held), (SELECT coalesce(sum(amount), 0) FROM sold)"
        " FROM account WHERE name = 'ann'"
    )
    balance, held, sold = rows[0]
    return int(balance), int(held), int(sold)


async def reserved(bench: Bench) -> set[str]:
    """The gids in outlast_reservations."""
    rows = await bench.sql("SELECT cluster, number FROM outlast_reservations")
    return {str(Gid.of_number(cluster, number)) for cluster, number in rows}


class ReservationContract:
    """What every database must do."""

    record_tables = ("outlast_branches", "outlast_reservations")

    @pytest.mark.parametrize("restarts", [False, True])
    async def test_ending_a_reservation_whose_record_is_lost_is_a_contradiction(self, bench, restarts):
        confirmed, cancelled = bench.gid(), bench.gid()
        assert await book(bench, confirmed) == booked(confirmed)
        assert await book(bench, cancelled) == booked(cancelled, 80)
        for table in self.record_tables:
            await bench.sql(f"DROP TABLE {table}" if restarts else f"DELETE FROM {table}")
        if restarts:
            await bench.restart()
        for message in [Commit(gid=confirmed, branch="b"), Abort(gid=cancelled, branch="b", acknowledged=True)] * 2:
            assert await send(bench, message) == Contradicted(gid=message.gid, branch="b", state="unknown")
        assert await books(bench) == (80, 20, 0)

    async def test_repeated_and_late_cancels_are_no_contradictions(self, bench):
        gid, floor = bench.gid(), bench.gid()
        cancel = Abort(gid=gid, branch="b", acknowledged=True)
        assert await book(bench, gid) == booked(gid)
        for _ in range(2):
            await bench.restart()
            assert await send(bench, cancel) == acked(gid)
        assert await bench.send(cancel, floor=floor) == acked(gid)
        await bench.sql(f"DELETE FROM {self.record_tables[0]}")  # as pruning below the floor does
        await bench.restart()
        assert await send(bench, cancel) == acked(gid)
        assert await books(bench) == (100, 0, 0)

    @pytest.mark.parametrize("ends", [commit, abort])
    async def test_a_reservation_is_made_and_ended_once_however_often_it_is_said(self, bench, ends):
        gid = bench.gid()
        for _ in range(2):
            assert await book(bench, gid) == booked(gid)
            assert await book(bench, gid) == booked(gid)
            assert await books(bench) == (90, 10, 0), "everybody can see it"
            assert [(each.gid, each.branch, each.reserved) for each in await bench.restart()] == [(gid, "b", True)]
        for _ in range(2):
            assert await ends(bench, gid) == acked(gid)
            assert await ends(bench, gid) == acked(gid)
            assert await books(bench) == ((90, 0, 10) if ends is commit else (100, 0, 0))

            assert await bench.restart() == []
        if ends is commit:
            assert await book(bench, gid) == replace(booked(gid), reserved=False), "it did vote so"
            assert await abort(bench, gid) == Contradicted(gid=gid, branch="b", state="committed")
        else:
            assert await book(bench, gid) == Refused(gid=gid, branch="b", reason="aborted")
            assert await commit(bench, gid) == Contradicted(gid=gid, branch="b", state="aborted")
        assert await books(bench) == ((90, 0, 10) if ends is commit else (100, 0, 0))

    async def test_an_empty_cancel_keeps_the_late_try_from_reserving(self, bench):
        gid, never = bench.gid(), bench.gid()
        FOLLOWED.clear()
        assert await asyncio.gather(abort(bench, gid), abort(bench, gid)) == [acked(gid)] * 2
        await bench.restart()
        assert await book(bench, gid) == Refused(gid=gid, branch="b", reason="aborted")
        assert await commit(bench, never) == Contradicted(gid=never, branch="b", state="unknown")
        assert await books(bench) == (100, 0, 0)
        assert FOLLOWED == []

    async def test_a_refused_try_leaves_nothing_and_calls_nothing(self, bench):
        gid = bench.gid()
        FOLLOWED.clear()
        refused = Refused(gid=gid, branch="b", reason="poor")
        assert await book(bench, gid, amount=101) == refused
        await bench.restart()
        assert await book(bench, gid) == refused
        assert await abort(bench, gid) == acked(gid)
        assert await books(bench) == (100, 0, 0)
        assert FOLLOWED == []

    async def test_outside_effects_of_a_refused_try_are_cancelled(self, bench):
        TRACES.clear()
        gid, made, frozen = bench.gid(), bench.gid(), bench.gid()
        for _ in range(2):
            answer = await bench.prepare(gid, op="authorize", how="declined \0'")
            assert answer.reason.startswith("declined ")
            assert (await books(bench), TRACES) == ((100, 0, 0), set())
            await bench.restart()
        assert await bench.prepare(made, op="authorize") == Prepared(gid=made, branch="b", result=b"1", reserved=True)
        assert (await books(bench), TRACES) == ((99, 0, 0), {f"{made}/b"})
        assert await abort(bench, made) == acked(made)
        # The cancel fails at first.
        await bench.sql("UPDATE account SET balance = 0 WHERE name = 'cy'")
        for _ in range(2):
            answer = await bench.prepare(frozen, op="authorize", how="lost")
            assert answer == Pending(gid=frozen, branch="b", reason="frozen")
            assert [(each.gid, each.reserved) for each in await bench.restart()] == [(frozen, True)]
        assert await commit(bench, frozen) == Contradicted(gid=frozen, branch="b", state="prepared")
        await bench.sql("UPDATE account SET balance = 1 WHERE name = 'cy'")
        for _ in range(2):
            answer = await bench.prepare(frozen, op="authorize")
            assert isinstance(answer, Refused)
            assert answer.reason in ("cut_short", "lost")
            assert (await books(bench), TRACES, await bench.restart()) == ((100, 0, 0), set(), [])

    async def test_a_refusal_with_the_reserved_reason_is_not_mistaken_for_a_reservation(self, bench):
        gid = bench.gid()
        for _ in range(2):
            refused = await book(bench, gid, how="refuse outlast.reserved")
            assert refused == Refused(gid=gid, branch="b", reason="outlast.reserved")
            await bench.restart()
        assert await bench.manager.in_doubt() == []
        assert await commit(bench, gid) == Contradicted(gid=gid, branch="b", state="aborted")

    async def test_a_try_without_a_result_is_still_a_reservation(self, bench):
        for ends in (commit, abort):
            gid = bench.gid()
            for _ in range(2):
                assert await book(bench, gid, how="say nothing") == Prepared(gid=gid, branch="b", reserved=True)
                await bench.restart()
            assert await ends(bench, gid) == acked(gid)
        await bench.restart()
        assert await book(bench, "shop-1-1", how="say nothing") == Prepared(gid="shop-1-1", branch="b")
        assert await books(bench) == (90, 0, 10)

    @pytest.mark.parametrize("ends", [commit, abort])
    async def test_an_end_that_fails_leaves_nothing_and_is_tried_again(self, bench, ends):
        gid, taken = bench.gid(), bench.gid()
        assert await book(bench, gid) == booked(gid)
        assert await book(bench, taken, account="cy", amount=100) == booked(taken, 0)
        for _ in range(2):
            assert await ends(bench, gid) == Pending(gid=gid, branch="b", reason="frozen")
            assert await books(bench) == (90, 110, 0)
            assert {each.gid for each in await bench.manager.in_doubt()} == {gid, taken}
            await bench.restart()
        await bench.sql("UPDATE account SET balance = 1 WHERE name = 'cy'")
        assert await ends(bench, gid) == acked(gid)
        assert await ends(bench, taken) == acked(taken)
        assert await books(bench) == ((90, 0, 110) if ends is commit else (100, 0, 0))

    async def test_an_end_waits_for_a_row_that_a_prepared_branch_holds(self, bench):
        holder, gid = bench.gid(), bench.gid()
        assert await book(bench, gid) == booked(gid)
        assert isinstance(await bench.prepare(holder), Prepared)
        answer = await observed_lock_wait(lambda: abort(bench, gid))
        assert isinstance(answer, Pending)
        assert answer.reason.startswith(f"locked: account: held by transaction {holder} (branch b), prepared")
        assert await bench.commit(holder) == acked(holder)
        assert await abort(bench, gid) == acked(gid)
        assert await books(bench) == (90, 0, 0)

    async def test_software_that_lacks_the_operation_ends_no_reservation(self, bench):
        gid = bench.gid()
        assert await book(bench, gid) == booked(gid)
        await bench.restart(Operations())
        for ends in (commit, abort):
            assert await ends(bench, gid) == Pending(gid=gid, branch="b", reason="unknown_operation: book")
        await bench.restart()
        assert await commit(bench, gid) == acked(gid)
        assert await books(bench) == (90, 0, 10)

    async def test_the_outcomes_of_reservations_are_reported(self, bench):
        sold, dropped, held = (bench.gid() for _ in range(3))
        for gid in (sold, dropped, held):
            assert isinstance(await book(bench, gid, amount=1), Prepared)
        await commit(bench, sold)
        await abort(bench, dropped)
        for _ in range(2):
            known = await bench.manager.known([sold, dropped, held])
            told = {each.gid: each.state for each in known.branches}
            assert told == {sold: "committed", dropped: "aborted", held: "prepared"}
            await bench.restart()

    async def test_a_deposed_leader_reserves_nothing(self, bench):
        gid, late = bench.gid(), bench.gid()
        assert await book(bench, gid, epoch=5) == booked(gid)
        assert await book(bench, late, epoch=4) == StaleEpoch(gid=late, branch="b", epoch=5)
        assert await commit(bench, gid) == acked(gid)

    async def test_a_reservation_is_refused_as_a_saga_step(self, bench):
        for kind in ("step", "pivot"):
            answer = await do(bench, bench.gid(), kind=kind, op="book", account="ann", amount=1)
            assert isinstance(answer, Refused)
            assert answer.reason.startswith("only_reserves")
        assert await books(bench) == (100, 0, 0)

    async def test_texts_arrive_as_they_were(self, bench):
        for text in ("'; DROP TABLE account; --", "$outlast$ \\ %s $1", "Grüße \u2028 \U0001f642", "a\0b", "\\'\""):
            for ends in (commit, abort):
                gid = bench.gid()
                assert isinstance(await book(bench, gid, amount=0, how=f"echo {text}"), Prepared)
                assert await ends(bench, gid) == acked(gid)


class ServedReservationContract(ReservationContract):
    """What one on a server must do, too: it may have several participants."""

    async def test_no_lock_is_held_between_the_phases(self, bench):
        gid, other = bench.gid(), bench.gid()
        assert await book(bench, gid) == booked(gid)
        async with asyncio.timeout(30):
            async with bench.stranger_pays("ann"):
                pass  # and it is rolled back
            assert await book(bench, other, amount=5) == booked(other, 85)
            assert isinstance(await bench.prepare(third := bench.gid()), Prepared)
            assert await bench.commit(third) == acked(third)
        assert await books(bench) == (75, 15, 0)
        assert await abort(bench, gid) == acked(gid)
        assert await commit(bench, other) == acked(other)
        assert await books(bench) == (85, 0, 5)

    async def test_two_participants_of_one_database_make_and_end_it_once(self, bench):
        async with another(bench) as other:
            sold = 0
            for number in range(1, 11):
                gid = bench.gid()
                tries = [book(bench, gid, on=on, amount=1) for on in (None, other, other)]
                assert await asyncio.gather(*tries) == [booked(gid, 99 - sold)] * 3
                assert await books(bench) == (99 - sold, 1, sold)
                ends = commit if number % 2 else abort
                answers = [insist(partial(ends, bench, gid, on=on)) for on in (other, None, other)]
                assert await asyncio.gather(*answers) == [acked(gid)] * 3
                sold += number % 2
                assert await books(bench) == (100 - sold, 0, sold)

    @pytest.mark.parametrize("book", [book, authorize])
    async def test_an_abort_that_meets_the_try_at_work_elsewhere_leaves_nothing_of_it(self, bench, book):
        """Whoever comes first: afterwards nothing is reserved, for good."""
        TRACES.clear()
        async with another(bench) as other:
            outcomes = set()
            for number in range(0, 30, 2):
                gid = bench.gid()
                trying = asyncio.create_task(book(bench, gid))
                for _ in range(number):
                    await asyncio.sleep(0)
                if number % 3 == 0:
                    await asyncio.sleep(number / 3000)
                assert await insist(partial(abort, bench, gid, on=other)) == acked(gid)
                with suppress(Unavailable):  # the abort has cut it short
                    outcomes.add(type(await trying))
                assert await books(bench) == (100, 0, 0)
                assert isinstance(await insist(partial(book, bench, gid, on=other)), Refused)
            assert await insist(partial(abort, bench, gid)) == acked(gid)
            assert (await books(bench), TRACES) == ((100, 0, 0), set())
            assert outcomes <= {Prepared, Refused}

    async def test_a_reservation_is_never_forgotten_and_its_rows_are_once_it_has_ended(self, bench):
        old = [bench.gid() for _ in range(3)]
        for gid in old:
            assert isinstance(await book(bench, gid, amount=1), Prepared)
        await commit(bench, old[0])
        await abort(bench, old[1])
        floor = bench.gid()
        assert await bench.abort(floor, floor=floor) == acked(floor)
        for _ in range(2):
            await bench.manager.tidy()
        assert (await bench.rows()).keys() == {(old[2], "b"), (floor, "b")}
        await bench.restart()
        assert await book(bench, old[0]) == Refused(gid=old[0], branch="b", reason="ended")
        assert await commit(bench, old[0]) == acked(old[0])
        assert await commit(bench, old[2]) == acked(old[2])
        assert await books(bench) == (98, 0, 2)

    async def test_reservations_survive_pruning_by_an_older_participant(self, bench):
        """It takes the row for a tombstone, acknowledges aborts, and prunes it below the floor."""
        gid, other = bench.gid(), bench.gid()
        for each in (gid, other):
            assert isinstance(await book(bench, each), Prepared)
        assert set((await bench.rows()).values()) == {"aborted"}, "so it acknowledges no commit"
        await bench.sql("DELETE FROM outlast_branches")
        assert {each.gid for each in await bench.restart()} == {gid, other}
        assert await abort(bench, gid) == acked(gid)
        assert await commit(bench, other) == acked(other)
        assert await books(bench) == (90, 0, 10)

    async def test_a_deleted_reservation_row_is_reported(self, bench):
        gid = bench.gid()
        assert await book(bench, gid) == booked(gid)
        await bench.sql("DELETE FROM outlast_reservations")
        for ends in (commit, abort):
            answer = await ends(bench, gid)
            assert isinstance(answer, Pending)
            assert answer.reason.startswith("no_reservation: ")
        assert await books(bench) == (90, 10, 0)


async def ended_by_hand(bench: Bench, gid: str) -> None:
    """The confirm of this reservation takes 1, and commits that by itself: only a person can end it."""
    left = (await books(bench))[0] - 1
    for _ in range(2):
        for _ in range(2):
            answer = await commit(bench, gid)
            assert isinstance(answer, Pending)
            assert answer.reason.startswith("transaction_ended: ")
            assert (await books(bench))[0] == left, "it is not called again"
        assert [each.gid for each in await bench.restart()] == [gid]
    number = Gid.parse(gid).number
    # As docs/TROUBLESHOOTING.md says.
    row = f"WHERE cluster = 'shop' AND number = {number} AND branch = 'b'"
    ended = "state = 'committed', reason = NULL, result = NULL, retryable = false"
    await bench.sql(f"UPDATE outlast_branches SET {ended} {row}")
    await bench.sql(f"DELETE FROM outlast_reservations {row}")
    assert await commit(bench, gid) == acked(gid)
    assert await bench.restart() == []


async def known_after_a_broken_commit(bench: Bench, breaking: Breaking, *, reaches: bool) -> None:
    """breaking: what the bench's connections go through. reaches: the server still gets the COMMIT."""
    for ends in (commit, abort):
        gid = bench.gid()
        for ask, wanted in ((book, booked(gid, 90 if ends is commit else 80)), (ends, acked(gid))):
            breaking.at(b"; COMMIT", reaches=reaches)
            await unavailable_then(partial(ask, bench, gid), wanted)
            assert breaking.broke
        assert await books(bench) == (90, 0, 10)


async def all_kinds_add_up(bench: Bench, server_restarts: Callable[[], Awaitable[None]]) -> None:
    """Branches, steps of sagas and reservations pay from the same accounts, at two participants; half of them in vain.

    The server is killed meanwhile.
    """
    rng = random.Random(23)
    paid: Counter[str] = Counter()
    over = 0

    async def pays(kind: int) -> None:
        nonlocal over
        account, stays, on = rng.choice(("ann", "bob", "cy")), rng.random() < 0.5, rng.choice((bench.manager, other))
        gid = bench.gid()
        if kind == 0:
            pay = {"op": "pay", "account": account, "amount": 1}
            assert isinstance(await insist(partial(do, bench, gid, on=on, **pay)), Done)
            if not stays:
                assert await insist(partial(undo, bench, gid, on=on)) == acked(gid)
        else:
            body = {"op": "pay" if kind == 1 else "book", "account": account, "amount": 1}
            work = partial(book, bench, on=on, **body)
            while isinstance(vote := await insist(partial(work, gid)), Refused):
                assert vote.retryable, vote
                gid = bench.gid()
            # The decision may reach another participant of the database, as after a restart elsewhere.
            on = bench.manager if kind == 1 else rng.choice((bench.manager, other))
            assert await insist(partial(commit if stays else abort, bench, gid, on=on)) == acked(gid)
        paid[account] += stays
        over += 1

    async with another(bench) as other:
        paying = [asyncio.create_task(pays(number % 3)) for number in range(45)]
        await eventually(lambda: over > 10, "some have paid")
        assert over < len(paying)
        await server_restarts()
        async with asyncio.timeout(60):
            await asyncio.gather(*paying)
        assert await bench.manager.in_doubt() == []
    assert {name: await bench.balance(name) for name in paid} == {name: 100 - paid[name] for name in paid}
    assert await bench.sql("SELECT * FROM held") in ([], ())


async def ends_go_before_new_work(bench: Bench, sleep: str) -> None:
    """On the only connection: else those who come would hold more and more, and nobody would give anything back."""
    told, ended, undone = [], bench.gid(), bench.gid()
    assert isinstance(await book(bench, ended), Prepared)
    assert isinstance(await do(bench, undone), Done)

    async def tell(what: str, ask: Awaitable[Answer]) -> None:
        await ask
        told.append(what)

    work = [bench.prepare(bench.gid(), op="sql", statements=[sleep]) for _ in range(4)]
    with bench.borrowed("work") as ranks:
        asked = [asyncio.create_task(tell("new", each)) for each in work]
        await eventually(lambda: len(ranks) == 4, "one is at work, and three wait for it")
    await asyncio.gather(tell("end", commit(bench, ended)), tell("end", undo(bench, undone)), *asked)
    assert told == ["new", "end", "end", "new", "new", "new"]
