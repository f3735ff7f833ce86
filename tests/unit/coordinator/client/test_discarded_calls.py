"""A typed call that stands alone as a statement runs nothing, so the client reports it."""

import asyncio

import pytest

from outlast import Client, Interface, Operations, Saga, SyncClient

operations = Operations("wallet")


@operations.operation
def top_up(_branch, cents: int) -> None:
    raise AssertionError("no test runs this operation")


@Interface("wallet").declare
def debit(cents: int) -> None: ...


either = pytest.mark.parametrize("call", [top_up.call, debit], ids=["operation", "interface"])


@either
def test_a_discarded_call_raises_an_alarm(call, caplog):
    call(450)
    (message,) = caplog.messages
    assert message.startswith(f"ALARM: the typed call at {__file__}:")
    assert f"so {call.name} did not run" in message


def build(cents):
    return top_up.call(cents).at("wallet-eu")


def test_a_call_is_followed_through_its_modifiers_and_helpers(caplog):
    top_up.call(1).at("wallet-eu")
    debit(2).at("wallet-eu").named("fee")
    build(3)
    assert ["did not run" in each for each in caplog.messages] == [True] * 3


def test_a_misspelled_argument_is_named():
    with pytest.raises(TypeError, match="debit: got an unexpected keyword argument 'cent'"):
        debit(cent=1)


@either
def test_calls_that_are_used_raise_no_alarm(call, caplog):
    calls, saga = [], Saga()
    calls.append(call(1))
    calls.extend(map(call, [2, 3]))
    saga.step(call(4))
    saga.step(build(5).named("second"))
    _ = call(6)
    assert [each.payload["cents"] for each in calls] == [1, 2, 3]
    calls.clear()
    assert not caplog.records


@either
async def test_a_discarded_call_aborts_the_transaction(call, node):
    async def helper():
        call(450)

    async with Client([node.url]) as client:
        with pytest.raises(RuntimeError, match=f"so {call.name} did not run. The transaction is aborted"):
            async with client.transaction() as tx:
                await asyncio.create_task(helper())
        assert (await client.get(tx.gid)).aborted


async def test_a_discarded_call_aborts_a_synchronous_transaction(node, caplog):
    def work():
        with SyncClient([node.url]) as client:
            with pytest.raises(RuntimeError, match="so top_up did not run"), client.transaction() as tx:
                top_up.call(450)
            assert client.get(tx.gid).aborted
            top_up.call(450)
            with client.transaction() as tx:
                pass
            assert tx.result.committed

    await asyncio.to_thread(work)
    assert sum("ALARM: the typed call" in each for each in caplog.messages) == 1, "for the call between the blocks"


async def test_a_call_after_an_inner_block_aborts_only_the_outer_transaction(node):
    async def work(outer, inner):
        async with outer:
            async with inner:
                pass
            top_up.call(450)

    async with Client([node.url]) as client:
        outer, inner = client.transaction(), client.transaction()
        with pytest.raises(RuntimeError, match="so top_up did not run"):
            await work(outer, inner)
    assert (outer.result.aborted, inner.result.committed) == (True, True)
