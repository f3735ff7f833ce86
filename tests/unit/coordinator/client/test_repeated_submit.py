"""`submit` with a key and several tries runs the work at most once, and never reports committed work as aborted."""

import asyncio
import pickle
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest

from outlast.coordinator.client import (
    Branch,
    Client,
    HooksPending,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    Saga,
    TransactionAborted,
    Unavailable,
)
from outlast.coordinator.client.results import read_transaction
from tests.support.nodes import RunningNode, expire
from tests.support.participants import ScriptedParticipant, hang, honest, on, refusing
from tests.support.scripted_nodes import each, transaction
from tests.support.waiting import eventually

ORDER = [Branch("stock")]
LOCKED = refusing("locked", retryable=True)


@pytest.fixture
async def client(node: RunningNode, scripted: ScriptedParticipant) -> AsyncIterator[Client]:
    async with Client([node.url], patience_s=60) as client:
        await client.register("stock", scripted.url)
        yield client


def fail_calls(client: Client, monkeypatch: pytest.MonkeyPatch, error: Exception, *, lookups: bool = False) -> None:
    """Make every request for a second attempt fail with `error`, and with `lookups` also every search for one."""
    call = client._calls.call

    async def failing(method: str, path: str, *args: Any, **fields: Any) -> Any:
        if fields.get("key") == "order/try-2" or (lookups and "?key=" in path):
            raise error
        return await call(method, path, *args, **fields)

    monkeypatch.setattr(client._calls, "call", failing)


async def test_a_cancelled_transaction_is_not_retried(client: Client, scripted: ScriptedParticipant) -> None:
    scripted.rule = on("prepare", each(hang, honest))
    submitted = asyncio.create_task(client.submit(ORDER, key="order", tries=5, timeout_s=60))
    await eventually(scripted.calls)
    await client.abort(scripted.heard[0].body["gid"])
    scripted.cut()
    assert (await submitted).aborted
    assert (await client.submit(ORDER, key="order", tries=5, timeout_s=60)).aborted


@pytest.mark.parametrize("obstacle", ["no time", "overload"])
async def test_a_repeated_call_finds_a_later_attempt_that_it_could_not_start(
    client: Client, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    async def never(*_: Any) -> bool:
        return False

    scripted.rule = on("prepare", each(LOCKED, LOCKED, honest))
    first = await client.submit(ORDER, key="order", tries=5)
    if obstacle == "no time":
        monkeypatch.setattr(client._calls, "may_begin_again", never)
    else:
        fail_calls(client, monkeypatch, Overloaded("busy", code="too_many", status=429, retry_after_s=60))
    again = await client.submit(ORDER, key="order", tries=5)
    assert (again.committed, again.gid, again.key) == (True, first.gid, "order/try-3")


async def test_a_repeated_call_does_not_repeat_the_long_backoffs_of_earlier_attempts(client, scripted, monkeypatch):
    backoffs = []

    async def record(failures, _):
        backoffs.append(failures)
        return True

    monkeypatch.setattr(client._calls, "may_begin_again", record)
    scripted.rule = LOCKED
    assert (await client.submit(ORDER, key="order", tries=9)).key == "order/try-9"
    assert backoffs == [1, 2, 3, 4, 5, 6, 7, 8]

    backoffs.clear()
    scripted.rule = on("prepare", each(LOCKED, honest))
    again = await client.submit(ORDER, key="order", tries=20)
    assert (again.committed, again.key, backoffs) == (True, "order/try-11", [1, 2, 3, 1, 10])


async def test_an_abort_is_final_only_without_tries_left(
    client: Client, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    scripted.rule = on("prepare", each(LOCKED, honest, LOCKED, LOCKED))
    with monkeypatch.context() as patch:
        fail_calls(client, patch, Unavailable("no leader"))
        with pytest.raises(TransactionAborted) as caught:
            await client.submit(ORDER, key="order", tries=5, or_raise=True)
    assert caught.value.tries_left == 4
    assert (await client.submit(ORDER, key="order", tries=5)).committed

    used_up = await client.submit(ORDER, key="other", tries=2)
    assert (used_up.aborted, used_up.retryable, used_up.tries_left) == (True, True, 0)


async def test_an_abort_is_reported_only_if_no_later_attempt_exists(
    client: Client, scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    scripted.rule = LOCKED
    fail_calls(client, monkeypatch, Unavailable("no leader"))
    assert (await client.submit(ORDER, key="order", tries=5)).aborted
    fail_calls(client, monkeypatch, Unavailable("no leader"), lookups=True)
    with pytest.raises(OutcomeUnknown) as caught:
        await client.submit(ORDER, key="order", tries=5)
    assert caught.value.key == "order/try-2"


@pytest.mark.slow
async def test_the_key_of_an_unknown_attempt_continues_the_same_series(
    client: Client, scripted: ScriptedParticipant
) -> None:
    scripted.rule = on("prepare", each(LOCKED, LOCKED, honest))
    assert (await client.submit(ORDER, key="order", tries=2)).key == "order/try-2"
    resumed = await client.submit(ORDER, key="order/try-2", tries=5)
    duplicate = await client.submit(ORDER, key="order", tries=5)
    assert (resumed.committed, resumed.gid) == (True, duplicate.gid)
    scripted.rule = LOCKED
    await client.submit(ORDER, key="other")
    assert (await client.submit(ORDER, key="other/try-2", tries=3)).key == "other/try-3"


async def test_a_key_that_only_looks_derived_has_its_own_attempts(
    client: Client, scripted: ScriptedParticipant
) -> None:
    scripted.rule = on("prepare", each(LOCKED, honest))
    txn = await client.submit(ORDER, key="job/try-2", tries=2)
    assert (txn.committed, txn.key) == (True, "job/try-2/try-2")


async def test_a_series_that_an_older_client_derived_from_a_later_attempt_is_found(
    client: Client, scripted: ScriptedParticipant
) -> None:
    scripted.rule = on("prepare", each(LOCKED, LOCKED, honest, honest))
    *_, committed = [await client.submit(ORDER, key=key) for key in ("order", "order/try-2", "order/try-2/try-2")]
    again = await client.submit(ORDER, key="order/try-2", tries=5)
    assert (again.committed, again.gid) == (True, committed.gid)


@pytest.mark.parametrize("key", ["order ", " order"])
async def test_a_key_with_spaces_around_it_continues_the_same_series(client, scripted, key):
    scripted.rule = on("prepare", each(LOCKED, LOCKED, honest, honest))
    first = await client.submit(ORDER, key=key, tries=5)
    assert (await client.submit(ORDER, key=f"{key}/try-2", tries=5)).gid == first.gid


@pytest.mark.parametrize("key", ["order", "order/try-2"])
@pytest.mark.parametrize("retained", [None, "order", "order/try-2"])
async def test_a_long_saga_is_found_after_the_keys_of_earlier_attempts_have_expired(
    client, node, scripted, key, retained
):
    submit = partial(client.submit, ORDER, protocol="saga", timeout_s=3 * 86_400)
    if retained:
        scripted.rule = on("do", LOCKED)
        gid = (await submit(key=retained, wait="none")).gid
        expire(node, gid)
        assert (await client.get(gid, wait="ended")).retryable
        scripted.rule = honest
    third = await submit(key="order/try-3")
    assert (await submit(key=key, tries=5)).gid == third.gid


async def test_a_saga_with_a_pivot_counts_as_long_because_an_approval_has_no_time_limit(client):
    plan = Saga()
    plan.pivot("stock", {})
    second = await client.submit(plan, key="order/try-2")
    assert (await client.submit(plan, key="order", tries=3)).gid == second.gid


async def test_a_long_saga_runs_with_a_warning_if_the_nodes_reject_the_search(client, monkeypatch, caplog):
    fail_calls(client, monkeypatch, InvalidRequest("unknown parameter: key"), lookups=True)
    txn = await client.submit(ORDER, protocol="saga", timeout_s=3 * 86_400, key="order", tries=5)
    assert txn.committed
    assert "may run again if that key has expired: unknown parameter: key" in caplog.text


@pytest.mark.parametrize(
    ("key", "aborted", "warns"),
    [("order", 19, False), ("order", 20, True), ("order/try-15", 20, False), ("order/try-21", 40, True)],
)
async def test_a_long_saga_warns_before_an_attempt_that_the_search_would_miss(
    client, node, scripted, monkeypatch, caplog, key, aborted, warns
):
    async def at_once(*_):
        return True

    monkeypatch.setattr(client._calls, "may_begin_again", at_once)
    submit = partial(client.submit, ORDER, protocol="saga", timeout_s=3 * 86_400)
    scripted.rule = on("do", LOCKED)
    gid = (await submit(key=f"order/try-{aborted}", wait="none")).gid
    expire(node, gid)
    assert (await client.get(gid, wait="ended")).retryable
    scripted.rule = honest
    txn = await submit(key=key, tries=50)
    assert (txn.committed, txn.key) == (True, f"order/try-{aborted + 1}")
    assert (f"retry the call with key={txn.key!r}" in caplog.text) is warns
    assert (await submit(key=txn.key if warns else key, tries=50)).gid == txn.gid


async def test_all_attempts_send_the_original_payload(client, scripted):
    def change_and_refuse(heard):
        payload["cents"] = 2
        return LOCKED(heard)

    payload = {"cents": 1}
    scripted.rule = on("prepare", each(change_and_refuse, honest))
    await client.submit([Branch("stock", payload)], tries=2)
    assert [heard.body["payload"] for heard in scripted.heard if heard.call == "prepare"] == [{"cents": 1}] * 2


async def test_tries_that_is_not_an_integer_sends_nothing(client):
    with pytest.raises(TypeError, match="tries must be an integer"):
        await client.submit(ORDER, tries=float("inf"))
    assert [txn async for txn in client.list()] == []


async def test_a_misspelled_wait_is_reported(client, caplog):
    await client.get((await client.submit(ORDER)).gid, wait="end")
    assert "`wait` must be 'decided' or 'ended', not 'end'" in caplog.text


async def test_closing_the_client_during_a_call_does_not_claim_that_nothing_happened(
    client: Client, scripted: ScriptedParticipant
) -> None:
    scripted.rule = on("prepare", hang)
    call = asyncio.create_task(client.submit(ORDER))
    await eventually(scripted.calls)
    await client.close()
    with pytest.raises(RuntimeError, match="may have taken effect"):
        await call
    scripted.cut()


async def test_a_call_from_another_event_loop_sends_nothing(client: Client) -> None:
    with pytest.raises(RuntimeError, match="another event loop, so nothing was sent"):
        await asyncio.to_thread(asyncio.run, client.submit(ORDER))
    assert [txn async for txn in client.list()] == []


@pytest.mark.parametrize(
    "error",
    [
        TransactionAborted(read_transaction(transaction("abort", reason="locked", retryable=True))),
        Overloaded("busy", code="too_many", status=429, retry_after_s=1.5),
        HooksPending("wait", key="order", gid="test-1-0"),
    ],
)
def test_exceptions_can_be_passed_between_processes(error: Exception) -> None:
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
