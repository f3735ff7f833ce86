"""Application-managed transactions in the Python client, with real nodes and participants and a scripted source."""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

from outlast.coordinator.client import (
    Client,
    Conflict,
    HookFailed,
    InvalidRequest,
    OutcomeUnknown,
    SyncClient,
    TransactionAborted,
    TransactionResult,
    Unavailable,
)
from outlast.coordinator.client.transaction import ApplicationTransaction
from outlast.coordinator.config import Limits
from outlast.coordinator.protocol.transaction import State
from outlast.participants.server import Participant
from tests.support.nodes import RunningNode, configs, expire, running
from tests.support.participants import ScriptedParticipant, hang, on, refusing
from tests.support.stalls import despite_stalls
from tests.support.waiting import eventually


class DatabaseError(Exception):
    """What a driver raises."""


@dataclass(eq=False)
class Source:
    """A pool of sorts: it notes what is done to its branches. `refuses`, `hangs`: at the prepare."""

    refuses: bool = False
    hangs: bool = False
    unreachable: bool = False
    done: list[str] = field(default_factory=list)
    opened: list[tuple[str, str]] = field(default_factory=list)

    async def outlast_begin(self, gid: str, branch: str) -> Work:
        if self.unreachable:
            raise DatabaseError("no connection")
        self.opened.append((gid, branch))
        self.done.append("begin")
        return Work(self)


@dataclass(eq=False)
class Work:
    source: Source

    @property
    def connection(self) -> Work:
        return self

    def execute(self) -> None:
        self.source.done.append("execute")

    async def prepare(self) -> None:
        if self.source.hangs:
            self.source.done.append("preparing")
            await asyncio.Event().wait()
        if self.source.refuses:
            raise DatabaseError("deferred constraint")
        self.source.done.append("prepare")

    async def close(self) -> None:
        self.source.done.append("close")


@pytest.fixture
async def client(node: RunningNode, scripted: ScriptedParticipant, null: Participant) -> AsyncIterator[Client]:
    """A client of a node that knows two participants."""
    async with Client([node.url]) as client:
        await client.register("orders", scripted.url)
        await client.register("stock", null.url)
        yield client


async def ended(node: RunningNode) -> None:
    await eventually(lambda: not node.node.ledger.unfinished)


def expire_block(tx: ApplicationTransaction) -> None:
    """The deadline of a block comes in a moment, however long it took to get so far."""
    now_s = asyncio.get_running_loop().time()
    assert tx._deadline is not None
    assert tx._deadline.when() == tx._expires_s
    assert now_s < tx._expires_s <= now_s + tx._timeout_s
    tx._expires_s = now_s + 0.15
    tx._deadline.reschedule(tx._expires_s)


async def test_the_end_of_the_block_commits(client: Client, node: RunningNode, scripted: ScriptedParticipant) -> None:
    orders, stock = Source(), Source()
    async with client.transaction(timeout_s=30) as tx:
        assert tx.result.state is State.ACTIVE
        async with tx.enlist("orders", orders) as connection:
            connection.execute()
        async with tx.enlist("stock", stock, branch="more") as connection:
            connection.execute()
        assert orders.done == stock.done == ["begin", "execute"]
        assert orders.opened == [(tx.gid, "orders")]
        assert stock.opened == [(tx.gid, "more")]
        assert [branch.name for branch in (await client.get(tx.gid)).branches] == ["orders", "more"]
        assert scripted.calls() == []
    assert tx.result.committed
    assert orders.done == stock.done == ["begin", "execute", "prepare", "close"]
    await ended(node)
    assert scripted.calls() == ["prepare", "commit"]


async def test_enlist_without_async_with_aborts(client: Client) -> None:
    orders = Source()
    tx = client.transaction()

    async def work() -> None:
        async with tx:
            async with tx.enlist("orders", orders):
                pass
            tx.enlist("stock", Source())

    with pytest.raises(RuntimeError, match=r"branch stock but never entered.*`async with tx.enlist"):
        await work()
    assert (await client.get(tx.gid)).aborted
    assert orders.done == ["begin", "close"]


async def test_synchronous_enlist_without_with_aborts(client: Client, node: RunningNode) -> None:
    gids = []

    def work() -> None:
        with SyncClient([node.url]) as sync, sync.transaction() as tx:
            gids.append(tx.gid)
            tx.enlist("orders", Source())

    with pytest.raises(RuntimeError, match=r"branch orders but never entered.*`with tx.enlist"):
        await asyncio.to_thread(work)
    assert (await client.get(gids[0])).aborted


async def test_using_a_block_as_the_connection_is_explained(client: Client, node: RunningNode) -> None:
    with pytest.raises(AttributeError, match=r"use `async with tx.enlist\(...\) as connection:`"):
        async with client.transaction() as tx:
            connection = tx.enlist("orders", Source())
            connection.execute()

    def work() -> None:
        with SyncClient([node.url]) as sync, sync.transaction() as tx:
            tx.enlist("orders", Source()).execute()

    with pytest.raises(AttributeError, match=r"use `with tx.enlist\(...\) as connection:`"):
        await asyncio.to_thread(work)


async def test_awaiting_a_block_is_explained(client: Client) -> None:
    orders = Source()
    with pytest.raises(TypeError, match=r"Branch stock was never entered.*`async with tx.enlist\(...\) as connection"):
        async with client.transaction() as tx, tx.enlist("orders", orders):
            await tx.enlist("stock", Source())
    assert tx.result.aborted
    assert orders.done == ["begin", "close"]


async def test_an_unrelated_type_error_gets_no_advice_about_enlist(client: Client) -> None:
    with pytest.raises(TypeError) as caught:
        async with client.transaction() as tx:
            blocks = {name: tx.enlist(name, Source()) for name in ("orders", "stock")}
            async with blocks["orders"]:
                raise TypeError("mine")
    assert not hasattr(caught.value, "__notes__")


async def test_a_block_that_the_application_holds_may_stay_unused(client: Client) -> None:
    async with client.transaction() as tx:
        blocks = {name: tx.enlist(name, Source()) for name in ("orders", "stock")}
        async with blocks["orders"]:
            pass
    assert tx.result.committed


@pytest.mark.slow
async def test_the_block_can_wait_until_the_commit_is_visible(client: Client, scripted: ScriptedParticipant) -> None:
    async with client.transaction(wait="ended") as tx, tx.enlist("orders", Source()):
        pass
    assert tx.result.ended
    scripted.rule = on("commit", hang)
    async with client.transaction(wait="ended", timeout_s=3, patience_s=0.2) as tx, tx.enlist("orders", Source()):
        pass
    assert tx.result.committed
    assert not tx.result.ended


@pytest.mark.slow
async def test_an_abort_does_not_wait_for_a_down_participant(client: Client, scripted: ScriptedParticipant) -> None:
    scripted.rule = hang
    with pytest.raises(TransactionAborted, match="no vote from orders"):
        async with (
            asyncio.timeout(30),
            client.transaction(wait="ended", timeout_s=1, patience_s=60) as tx,
            tx.enlist("orders", Source()),
        ):
            pass


async def test_an_empty_block_commits(client: Client) -> None:
    async with client.transaction() as tx:
        pass
    assert tx.result.committed


async def test_an_exception_aborts_all_and_propagates(
    client: Client, node: RunningNode, scripted: ScriptedParticipant
) -> None:
    orders, stock = Source(), Source()
    with pytest.raises(KeyError):
        async with client.transaction() as tx:
            async with tx.enlist("orders", orders):
                pass
            async with tx.enlist("stock", stock):
                raise KeyError("mine")
    assert tx.result.aborted
    assert orders.done == stock.done == ["begin", "close"]
    await ended(node)
    assert scripted.calls() == ["abort"]


async def test_catching_a_branchs_exception_still_aborts(client: Client) -> None:
    orders, stock = Source(), Source()
    with pytest.raises(TransactionAborted) as caught:
        async with client.transaction() as tx:
            async with tx.enlist("orders", orders):
                pass
            try:
                async with tx.enlist("stock", stock):
                    raise KeyError("mine")
            except KeyError:
                pass
    assert isinstance(caught.value.__cause__, KeyError)
    assert orders.done == stock.done == ["begin", "close"]


async def test_the_reason_names_the_branch_that_failed_first(client: Client) -> None:
    with pytest.raises(TransactionAborted) as caught:
        async with client.transaction() as tx:
            with suppress(KeyError):
                async with tx.enlist("orders", Source()), tx.enlist("stock", Source(), branch="tea"):
                    raise KeyError("mine")
    assert caught.value.reason == "a branch failed: KeyError('mine') in branch tea"


async def test_the_reason_names_the_branch_that_could_not_be_prepared(client: Client) -> None:
    with pytest.raises(TransactionAborted) as caught:
        async with client.transaction() as tx, tx.enlist("orders", Source()), tx.enlist("stock", Source(refuses=True)):
            pass
    assert tx.result.reason == caught.value.reason
    assert tx.result.reason == "a branch could not be prepared: DatabaseError('deferred constraint') in branch stock"


async def test_a_branch_that_cannot_be_prepared_aborts_all(
    client: Client, node: RunningNode, scripted: ScriptedParticipant
) -> None:
    orders, stock = Source(), Source(refuses=True)
    with pytest.raises(TransactionAborted) as caught:
        async with client.transaction() as tx, tx.enlist("orders", orders), tx.enlist("stock", stock):
            pass
    assert isinstance(caught.value.__cause__, DatabaseError)
    assert "deferred constraint" in str(caught.value)
    assert (orders.done, stock.done) == (["begin", "prepare", "close"], ["begin", "close"])
    assert (await client.get(tx.gid)).aborted
    await ended(node)
    assert scripted.calls() == ["abort"]


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
async def test_several_prepare_failures_raise_one_error_and_leave_none_unretrieved(client: Client, hangs: bool) -> None:
    overlooked: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: overlooked.append(context))
    with pytest.raises(TransactionAborted, match="deferred constraint") as caught:
        async with (
            client.transaction(timeout_s=30) as tx,
            tx.enlist("orders", Source(hangs=hangs, refuses=True)),
            tx.enlist("stock", Source(refuses=True)),
        ):
            if hangs:
                expire_block(tx)
    assert isinstance(caught.value.__cause__, DatabaseError)
    del caught
    gc.collect()
    assert not overlooked


async def test_a_participant_that_does_not_find_the_branch_aborts_all(
    client: Client, scripted: ScriptedParticipant
) -> None:
    scripted.rule = refusing("not_enlisted")
    with pytest.raises(TransactionAborted, match=r"orders refused: not_enlisted\n.*Check that each enlist"):
        async with client.transaction() as tx, tx.enlist("orders", Source()):
            pass
    assert tx.result.aborted


async def test_a_database_that_cannot_be_reached_aborts_all(client: Client, node: RunningNode) -> None:
    orders = Source()
    with pytest.raises(DatabaseError):
        async with client.transaction() as tx:
            async with tx.enlist("orders", orders):
                pass
            async with tx.enlist("stock", Source(unreachable=True)):
                pass
    assert tx.result.aborted
    assert orders.done == ["begin", "close"]


async def test_an_unknown_participant_aborts_all(client: Client) -> None:
    with pytest.raises(InvalidRequest) as caught:
        async with client.transaction() as tx, tx.enlist("nobody", Source()):
            pass
    assert caught.value.code == "unknown_participant"
    assert tx.result.aborted


async def test_a_source_of_an_unknown_kind_aborts_all(client: Client) -> None:
    with pytest.raises(TypeError, match="cannot be enlisted"):
        async with client.transaction() as tx, tx.enlist("orders", object()):
            pass
    assert tx.result.aborted


async def test_work_that_outlasts_the_deadline_is_cut_off(client: Client, node: RunningNode) -> None:
    orders = Source()
    with pytest.raises(TransactionAborted, match="timeout: not done within") as caught:
        async with client.transaction() as tx, tx.enlist("orders", orders):
            expire_block(tx)
            await asyncio.Event().wait()
    assert isinstance(caught.value.__cause__, TimeoutError)
    assert "accepted" not in str(caught.value)
    assert caught.value.retryable
    assert orders.done == ["begin", "close"]
    await ended(node)
    assert asyncio.current_task().cancelling() == 0  # type: ignore[union-attr]


async def test_work_that_does_not_heed_the_deadline_is_not_prepared(client: Client) -> None:
    orders = Source()
    with pytest.raises(TransactionAborted, match="timeout: not done within"):
        async with client.transaction() as tx:
            async with tx.enlist("orders", orders):
                pass
            expire_block(tx)
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
    assert orders.done == ["begin", "close"]


@pytest.mark.parametrize("noticed_by", ["client", "cluster"])
async def test_a_timeout_names_the_branch_that_a_backlog_kept_out(scripted, noticed_by):
    scripted.rule = on("commit", hang)
    async with running(configs(limits=Limits(max_owed_per_participant=1))[0]) as node, Client([node.url]) as client:
        await node.register("orders", scripted.url)
        assert (await node.submit("orders")).json["decision"] == "commit"
        tx, orders = client.transaction(timeout_s=60), Source()

        async def work():
            async with tx, tx.enlist("orders", orders):
                pass

        working = asyncio.create_task(work())
        await eventually(lambda: client.retries.put_off)
        if noticed_by == "client":
            expire_block(tx)
        else:  # as with SyncClient, which cannot cancel the block
            tx._expires_s = asyncio.get_running_loop().time()
            expire(node, tx.gid)
        with pytest.raises(TransactionAborted, match="within 60 s: the cluster had not yet accepted branch orders"):
            await working
        assert tx.result.aborted
        assert tx.result.retryable
        assert orders.done == []


@pytest.mark.parametrize("culprit", ["slow work before enlist", "slow work after a cancelled enlist"])
async def test_a_timeout_does_not_blame_the_cluster_for_a_slow_application(client, monkeypatch, culprit):
    asked = asyncio.Event()

    async def unanswered(*_, **__):
        asked.set()
        await asyncio.Event().wait()

    async def enlist(tx):
        async with tx.enlist("orders", Source()):
            pass

    async def work():
        async with client.transaction(timeout_s=60) as tx:
            if culprit == "slow work before enlist":
                expire_block(tx)
                await enlist(tx)
            enlisting = asyncio.create_task(enlist(tx))
            await asked.wait()
            enlisting.cancel()
            await asyncio.wait([enlisting])
            expire_block(tx)
            await asyncio.Event().wait()

    monkeypatch.setattr(client, "enlist", unanswered)
    with pytest.raises(TransactionAborted, match="timeout: not done within 60 s") as caught:
        await work()
    assert "accepted" not in str(caught.value)


async def test_enlist_after_an_abort_raises(client: Client) -> None:
    stock = Source()
    with pytest.raises(TransactionAborted, match="requested by a client"):
        async with client.transaction() as tx:
            await client.abort(tx.gid)
            async with tx.enlist("stock", stock):
                pass
    assert stock.done == []
    with pytest.raises(TransactionAborted, match="requested by a client"):
        async with client.transaction() as tx:
            async with tx.enlist("stock", stock):
                pass
            await client.abort(tx.gid)
    assert stock.done == ["begin", "prepare", "close"]


async def test_a_branch_that_was_enlisted_before_the_abort_is_not_worked_in(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer to the first try was lost; by the second one the transaction is aborted."""
    stock, enlist = Source(), client.enlist

    async def late(gid: str, participant: str, **fields: Any) -> TransactionResult:
        await enlist(gid, participant, **fields)
        await client.abort(gid)
        return await enlist(gid, participant, **fields)

    monkeypatch.setattr(client, "enlist", late)
    with pytest.raises(TransactionAborted):
        async with client.transaction() as tx, tx.enlist("stock", stock):
            pass
    assert stock.done == []


async def test_enlist_after_an_outside_commit_request_raises_a_conflict(client: Client) -> None:
    with pytest.raises(Conflict) as caught:
        async with client.transaction() as tx:
            await client.commit(tx.gid, [])
            async with tx.enlist("stock", Source()):
                pass
    assert caught.value.code == "not_active"


async def test_a_prepare_that_hangs_ends_with_the_deadline(client: Client) -> None:
    async def attempt() -> None:
        orders = Source(hangs=True)
        with pytest.raises(TransactionAborted) as caught:
            async with client.transaction() as tx, tx.enlist("orders", orders):
                expire_block(tx)
        assert isinstance(caught.value.__cause__, TimeoutError)
        assert orders.done == ["begin", "preparing", "close"]
        assert tx.result.aborted

    await despite_stalls(attempt)  # the prepare must begin before the deadline


@pytest.mark.parametrize("moment", ["working", "preparing", "voting"])
async def test_a_cancelled_block_cleans_up(
    client: Client, node: RunningNode, scripted: ScriptedParticipant, moment: str
) -> None:
    orders, entered = Source(hangs=moment == "preparing"), asyncio.Event()
    scripted.rule = on("prepare", hang)
    seen: list[Any] = []

    async def work() -> None:
        async with client.transaction() as tx:
            seen.append(tx)
            async with tx.enlist("orders", orders):
                entered.set()
                if moment == "working":
                    await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await entered.wait()
    if moment == "preparing":
        await eventually(lambda: "preparing" in orders.done)
    if moment == "voting":
        await eventually(scripted.calls)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert seen[0].result.aborted
    assert orders.done[-1] == "close"
    scripted.cut()
    await ended(node)


async def test_the_commit_may_be_unknown(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lost(gid: str, branches: Any, **_: Any) -> TransactionResult:
        raise OutcomeUnknown("no majority", gid=gid)

    monkeypatch.setattr(client, "commit", lost)
    orders = Source()
    with pytest.raises(OutcomeUnknown) as caught:
        async with client.transaction() as tx, tx.enlist("orders", orders):
            pass
    assert caught.value.gid == tx.gid
    assert caught.value.key is not None
    assert (await client.begin(key=caught.value.key)).gid == tx.gid
    # It may be committing: nobody has asked for an abort.
    assert (await client.get(tx.gid)).decision is None
    assert orders.done == ["begin", "prepare", "close"]


async def test_a_commit_that_was_certainly_not_asked_for_is_an_abort(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nobody(*_: Any, **__: Any) -> TransactionResult:
        raise Unavailable("no node could")

    monkeypatch.setattr(client, "commit", nobody)
    with pytest.raises(TransactionAborted) as caught:
        async with client.transaction() as tx, tx.enlist("orders", Source()):
            pass
    assert isinstance(caught.value.__cause__, Unavailable)
    assert (await client.get(tx.gid)).aborted


async def test_a_failed_abort_request_is_reported_and_the_deadline_aborts(
    client: Client, node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nobody(*_: Any, **__: Any) -> TransactionResult:
        raise Unavailable("no node could")

    monkeypatch.setattr(client, "abort", nobody)
    with pytest.raises(KeyError) as caught:
        async with client.transaction() as tx, tx.enlist("orders", Source()):
            raise KeyError("mine")
    assert any("will abort at the deadline" in note for note in caught.value.__notes__)
    expire(node, tx.gid)
    await ended(node)
    with pytest.raises(TransactionAborted) as aborted:
        async with client.transaction() as tx, tx.enlist("orders", Source(refuses=True)):
            pass
    assert isinstance(aborted.value.__cause__, DatabaseError)
    expire(node, tx.gid)
    await ended(node)


async def test_an_unconfirmed_abort_is_an_unknown_outcome_if_another_process_may_share_the_key(client, monkeypatch):
    async def overtaken(gid, **_):
        await client.commit(gid, ["orders"])  # as the other process does
        raise Unavailable("no node could")

    monkeypatch.setattr(client, "abort", overtaken)
    with pytest.raises(OutcomeUnknown, match="did not confirm the abort") as caught:
        async with client.transaction(key="both") as tx, tx.enlist("orders", Source(refuses=True)):
            pass
    assert isinstance(caught.value.__cause__, DatabaseError)
    assert (await client.get(caught.value.gid)).committed


async def test_a_block_with_a_key_outlasts_an_outage_and_can_be_cancelled_meanwhile(client, monkeypatch):
    abort, calls, is_back = client.abort, [], asyncio.Event()

    async def during_outage(gid, **options):
        calls.append(gid)
        if calls.count(gid) == 1:
            raise Unavailable("no node could")
        await is_back.wait()
        return await abort(gid, **options)

    async def attempt(key):
        async with client.transaction(key=key) as tx, tx.enlist("orders", Source(refuses=True)):
            pass

    monkeypatch.setattr(client, "abort", during_outage)
    patient, cancelled = asyncio.create_task(attempt("one")), asyncio.create_task(attempt("two"))
    await eventually(lambda: len(calls) == 4)
    cancelled.cancel()
    await eventually(cancelled.cancelled)
    is_back.set()
    with pytest.raises(TransactionAborted):
        await patient


@pytest.mark.parametrize(
    ("error", "raised"),
    [(Unavailable("no node"), HookFailed), (OutcomeUnknown("lost"), HookFailed), (KeyError(), None)],
)
async def test_the_failed_call_of_a_commit_hook_is_not_mistaken_for_the_outcome(client, error, raised):
    async def settle(*, committed):
        raise error

    with pytest.raises(raised or type(error)) as caught:
        async with client.transaction() as tx, tx.enlist("orders", Source()) as work:
            work.settle = settle
    assert tx.result.committed
    if raised:
        assert (caught.value.gid, caught.value.__cause__) == (tx.gid, error)


async def test_misuse_raises_clear_errors(client: Client) -> None:
    tx = client.transaction()
    with pytest.raises(RuntimeError, match="enter its block first"):
        tx.gid  # noqa: B018
    with pytest.raises(RuntimeError, match="inside the transaction's block"):
        async with tx.enlist("orders", Source()):
            pass
    async with tx, tx.enlist("orders", Source()):
        with pytest.raises(ValueError, match="already enlisted"):
            async with tx.enlist("orders", Source()):
                pass
    assert tx.result.committed
    with pytest.raises(RuntimeError, match="already been used"):
        async with tx:
            pass
    with pytest.raises(RuntimeError, match="inside the transaction's block"):
        async with tx.enlist("stock", Source()):
            pass


async def test_a_block_that_is_left_while_work_goes_on_is_aborted(client: Client) -> None:
    orders, entered = Source(), asyncio.Event()

    async def work(tx: Any) -> None:
        async with tx.enlist("orders", orders):
            entered.set()
            await asyncio.Event().wait()

    async def leave(tx: Any) -> None:
        async with tx:
            tasks.append(asyncio.create_task(work(tx)))
            await entered.wait()

    tasks: list[asyncio.Task[None]] = []
    tx = client.transaction()
    with pytest.raises(RuntimeError, match="while a branch was still in use"):
        await leave(tx)
    tasks[0].cancel()
    assert orders.done == ["begin", "close"]
    assert tx.result.aborted


@pytest.mark.parametrize("has_other_branch", [False, True])
async def test_a_task_that_enlists_but_is_not_awaited_aborts(client: Client, has_other_branch: bool) -> None:
    async def work() -> None:
        async with tx.enlist("stock", Source()):
            pass

    with pytest.raises(RuntimeError, match="await every task"):
        async with client.transaction() as tx:
            if has_other_branch:
                async with tx.enlist("orders", Source()):
                    pass
            task = asyncio.create_task(work())
    with pytest.raises(RuntimeError, match="inside the transaction's block"):
        await task
    assert tx.result.aborted


async def save_stock(tx: ApplicationTransaction) -> None:
    async with tx.enlist("stock", Source()):
        pass


async def test_a_missing_await_on_a_function_that_enlists_aborts(client: Client) -> None:
    orders = Source()
    with pytest.raises(RuntimeError, match=r"save_stock\(\) was called without await"):
        async with client.transaction() as tx, tx.enlist("orders", orders):
            save_stock(tx)
    assert tx.result.aborted
    assert orders.done == ["begin", "close"]


async def test_a_missing_await_in_another_thread_aborts(client: Client) -> None:
    def work() -> None:
        save_stock(tx)

    with pytest.raises(RuntimeError, match=r"save_stock\(\) was called without await"):
        async with client.transaction() as tx, tx.enlist("orders", Source()):
            await asyncio.get_running_loop().run_in_executor(None, work)
    assert tx.result.aborted


async def test_an_async_function_given_to_to_thread_aborts(client: Client) -> None:
    with pytest.raises(RuntimeError, match=r"save_stock\(\) was called without await"):
        async with client.transaction() as tx, tx.enlist("orders", Source()):
            await asyncio.to_thread(save_stock, tx)
    assert tx.result.aborted


async def test_a_coroutine_that_a_thread_returns_may_be_awaited(client: Client) -> None:
    async with client.transaction() as tx:
        await (await asyncio.to_thread(save_stock, tx))
    assert tx.result.committed


async def place_order(tx: ApplicationTransaction) -> None:
    await save_stock(tx)


async def place_orders(tx: ApplicationTransaction) -> None:
    await asyncio.gather(*(save_stock(tx) for _ in range(1)))


async def decorated(*arguments: Any, **options: Any) -> None:
    await save_stock(*arguments, **options)


async def notify(tx: ApplicationTransaction, outbox: list[str]) -> None:
    outbox.extend(f"{tx.gid}: {name}" for name in ("ann", "bob"))


@dataclass
class Shop:
    tx: ApplicationTransaction
    outbox: list[str] = field(default_factory=list)

    async def save(self) -> None:
        await save_stock(self.tx)

    async def order(self) -> None:
        await self.save()

    async def notify(self) -> None:
        self.outbox.append(self.tx.gid)


class Outlet(Shop):
    async def save(self) -> None:
        await super().save()


@pytest.mark.parametrize(
    "helper",
    [
        pytest.param(place_order, id="argument"),
        pytest.param(place_orders, id="closure"),
        pytest.param(decorated, id="decorator"),
        pytest.param(lambda tx: decorated(tx=tx), id="decorator with a keyword"),
        pytest.param(lambda tx: Shop(tx).save(), id="attribute"),
        pytest.param(lambda tx: Shop(tx).order(), id="method"),
        pytest.param(lambda tx: Outlet(tx).save(), id="super"),
    ],
)
async def test_a_missing_await_on_a_function_that_passes_the_transaction_on_aborts(client: Client, helper: Any) -> None:
    orders = Source()
    with pytest.raises(RuntimeError, match="was called without await"):
        async with client.transaction() as tx, tx.enlist("orders", orders):
            helper(tx)
    assert tx.result.aborted
    assert orders.done == ["begin", "close"]


@pytest.mark.parametrize("helper", [lambda tx: notify(tx, []), lambda tx: Shop(tx).notify()])
async def test_a_missing_await_on_a_function_that_only_reads_the_gid_warns(client: Client, helper: Any) -> None:
    async with client.transaction() as tx, tx.enlist("orders", Source()):
        with pytest.warns(RuntimeWarning, match="never awaited"):
            helper(tx)
    assert tx.result.committed


async def test_a_missing_await_that_leaves_the_transaction_empty_aborts(client: Client) -> None:
    with pytest.raises(RuntimeError, match=r"notify\(\) was called without await"):
        async with client.transaction() as tx:
            with pytest.warns(RuntimeWarning, match="never awaited"):
                notify(tx, [])
    assert tx.result.aborted


async def test_a_key_finds_the_transaction_again(client: Client) -> None:
    async with client.transaction(key="once", timeout_s=5) as tx:
        pass
    with pytest.raises(Conflict, match="already committed"):
        async with client.transaction(key="once", timeout_s=5):
            pass
    with pytest.raises(KeyError):
        async with client.transaction(key="twice", timeout_s=5):
            raise KeyError("mine")
    with pytest.raises(TransactionAborted, match=r"the block did not run: the key 'twice' .* use a new key"):
        async with client.transaction(key="twice", timeout_s=5):
            pass
    assert tx.result.committed


async def test_only_one_of_two_blocks_with_the_same_key_commits(client: Client) -> None:
    with pytest.raises(Conflict, match="this key belongs to"):
        async with client.transaction(key="both") as late, late.enlist("orders", Source(refuses=True)):
            async with client.transaction(key="both") as tx, tx.enlist("orders", Source()):
                pass
            assert tx.result.committed


async def test_a_block_is_told_that_another_has_committed_an_empty_transaction(client: Client) -> None:
    source = Source()
    with pytest.raises(Conflict) as caught:
        async with client.transaction(key="both") as late:
            async with client.transaction(key="both"):
                pass
            async with late.enlist("orders", source):
                pass
    assert caught.value.__notes__[0].endswith("it changes no database. None of this block's work is committed")
    assert source.done == []


async def test_a_block_that_lacks_a_branch_of_another_is_not_advised_to_enlist_it(client: Client) -> None:
    with pytest.raises(TransactionAborted):
        async with client.transaction(key="both") as late, late.enlist("stock", Source()):
            with pytest.raises(TransactionAborted, match=r"with the same idempotency key$") as caught:
                async with client.transaction(key="both") as tx, tx.enlist("orders", Source()):
                    pass
    assert caught.value.__cause__.code == "branches_differ"


async def test_begin_enlist_and_commit_work_directly(client: Client) -> None:
    txn = await client.begin(timeout_s=5, key="mine")
    assert (txn.state, txn.key) == (State.ACTIVE, "mine")
    assert (await client.enlist(txn.gid, "orders", branch="o")).branch("o").state == "active"
    with pytest.raises(Conflict) as caught:
        await client.commit(txn.gid, [])
    assert caught.value.code == "branches_differ"
    assert (await client.commit(txn.gid, ["o"], wait="ended")).ended
