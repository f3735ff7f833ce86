"""Sagas with faults at the most difficult moments, checked against the final content of the databases.

All tests share one cluster and one shop. Each test leaves all processes running, and no transaction in flight.
"""

import itertools

import pytest

from outlast import Saga
from outlast.cluster.lab.false_answers import error, silence
from outlast.cluster.lab.proxy import is_any
from outlast.coordinator.leader.delivery.backoff import PATIENT_TRIES
from tests.support.saga_world import BACKOFF_MAX_S, BACKOFF_MIN_S, Answered, SagaWorld, call_for, world
from tests.support.shop_world import BALANCE_CENTS, SOLD_OUT
from tests.support.world import PATIENCE_S, eventually

__all__ = ["world"]  # fixtures

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240), pytest.mark.asyncio(loop_scope="module")]


DEADLINE_S = 5.0
"""Sagas whose deadline shall pass have so long. The steps before the one in question take a fraction of it."""


def shortest_pause_s(tries: int) -> float:
    """Before a step is sent again that has failed so often, and once more: see `backoff.py`."""
    return 0.5 * min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2**tries) * 2 ** max(0, tries + 1 - PATIENT_TRIES)


async def test_a_charge_that_comes_late_leaves_nothing(world: SagaWorld) -> None:
    """One was sent to a service that is stopped before it answers; the other arrives after its own undo."""
    proxy, service = world.proxies["payments"], world.services["payments"]
    order, branches = world.order()
    into_the_stopped = proxy.hold(call_for(order, "do", "money"))
    stopped = await world.begin(order, branches, timeout_s=DEADLINE_S)
    order, branches = world.order()
    on_the_way = proxy.hold(call_for(order, "do", "money"))
    overtaken = await world.begin(order, branches, timeout_s=DEADLINE_S)
    await into_the_stopped.wait(within_s=PATIENCE_S)
    await on_the_way.wait(within_s=PATIENCE_S)
    assert service.pause()
    into_the_stopped.release()
    for told in (stopped, overtaken):
        await world.when(told, lambda txn: txn.aborted, "the deadline has passed")
        assert world.left(told) == {"inventory"}, "nothing is undone before what came after it"
    assert service.resume()
    for told in (stopped, overtaken):
        assert "timeout" in ((await world.ended(told)).reason or "")
    on_the_way.release()
    for told in (stopped, overtaken):
        await eventually(lambda told=told: world.answers(told, "money", "do"), "the late charge was answered")
        assert world.left(told) == set()
        assert world.balance(told) == BALANCE_CENTS
    assert {each.says for each in world.answers(overtaken, "money", "do")} == {"refused"}
    assert (await world.ended(await world.begin(*world.order()))).committed, "the service charges again"
    await world.verify()


async def test_a_deposed_leaders_messages_after_the_abort_have_no_effect(world: SagaWorld) -> None:
    """One message is on its way when its leader is stopped; another one is to be repeated when it goes on."""
    proxy = world.proxies["payments"]
    order, branches = world.order()
    on_the_way = proxy.hold(call_for(order, "do", "money"))
    sent = await world.begin(order, branches)
    order, branches = world.order()
    proxy.misbehave(error(503), call_for(order, "do", "money"))
    repeated = await world.begin(order, branches)
    await world.when(repeated, lambda txn: txn.branch("stock").state == "done", "the charge is tried")
    leader = await world.cluster.wait_for_leader()
    message = await eventually(
        lambda: next((each for each in on_the_way.held if each.body["epoch"] == leader.epoch), None),
        "this leader has sent the other charge",
    )
    assert world.cluster.pause(leader.node)
    await world.new_leader(leader)
    for told in (sent, repeated):
        await world.client.abort(told.gid)
        assert (await world.ended(told)).aborted
    proxy.behave()
    on_the_way.release()
    await eventually(
        lambda: any(each.message is message for each in world.answers(sent, "money", "do")), "the old charge has come"
    )
    assert world.cluster.resume(leader.node)
    await world.ready(leader.node)
    for told in (sent, repeated):
        assert {each.says for each in world.answers(told, "money", "do")} <= {"refused", "stale_epoch"}
        assert world.left(told) == set()
        assert world.balance(told) == BALANCE_CENTS
    await world.verify()


async def test_a_parcel_that_is_on_its_way_is_paid_whatever_ends_the_saga(world: SagaWorld) -> None:
    """Shipping dies before it says what it did. Only one of the three sagas can be undone: its parcel never left."""
    proxy = world.proxies["orders"]
    shipped = []
    for timeout_s in (DEADLINE_S, 300.0):
        order, branches = world.order()
        proxy.misbehave(silence(delivered=True), call_for(order, "do", "parcel"))
        shipped.append(await world.begin(order, branches, timeout_s=timeout_s))
    late, cancelled = shipped
    for told in shipped:
        await world.done(told, "parcel")
    await world.kill("orders")
    proxy.behave()
    never = await world.begin(*world.order())
    await world.when(never, lambda txn: txn.branch("money").state == "done", "the parcel is next")
    for told in (cancelled, never):
        await world.client.abort(told.gid)
    for told in (late, cancelled, never):
        await world.when(told, lambda txn: bool(txn.closing or txn.decision), "it is to be undone, if it can be")
        assert (await world.client.get(told.gid)).decision is None, "nobody guesses"
        assert world.balance(told) == BALANCE_CENTS - 100
    await world.start("orders")
    for told in shipped:
        assert (await world.ended(told)).committed
        assert world.left(told) == {"inventory", "payments", "orders"}
        assert world.balance(told) == BALANCE_CENTS - 100
    assert (await world.ended(never)).aborted
    assert world.left(never) == set()
    assert world.balance(never) == BALANCE_CENTS
    await world.verify()


async def test_a_refusal_beside_a_running_step_undoes_the_graph_in_reverse(world: SagaWorld) -> None:
    """stock -> (money, more) -> parcel: more is refused while money is under way, and the parcel's service is dead."""
    order, (stock, money, parcel, _) = world.order()
    more = {"branch": "more", "participant": "inventory", "after": ["stock"]}
    more["payload"] = {"op": "reserve", "sku": SOLD_OUT, "quantity": 1, "order_id": f"{order}-more"}
    branches = [stock, {**money, "after": ["stock"]}, more, {**parcel, "after": ["money", "more"]}]
    await world.kill("orders")
    to_the_dead = world.proxies["orders"].hold(is_any)
    refusal = world.proxies["inventory"].hold(call_for(f"{order}-more", "do", "more"))
    undo = world.proxies["payments"].hold(call_for(order, "undo", "money"))
    world.proxies["payments"].misbehave(silence(delivered=True), call_for(order, "do", "money"))
    told = await world.begin(order, branches)
    await world.done(told, "money")
    await refusal.wait(within_s=PATIENCE_S)
    refusal.release()
    await undo.wait(within_s=PATIENCE_S)
    # Another saga passes through the same leader and the same service: the undo of the stock would have come by then.
    order, (stock, *_) = world.order()
    other = await world.begin(order, [stock, {**more, "after": ["stock"]}])
    assert (await world.ended(other)).aborted
    txn = await world.client.get(told.gid)
    assert [branch.state for branch in txn.branches] == ["done", "undoing", "refused", "skipped"]
    assert world.left(told) == {"inventory", "payments"}
    undo.release()
    assert (await world.ended(told)).reason == "more refused: out_of_stock"
    assert world.left(told) == set()
    undone = next(each for each in world.answers(told, "money", "undo") if each.says == "undone")
    assert all(undone.at_s <= each.message.at_s for each in world.answers(told, "stock", "undo"))
    assert not to_the_dead.held
    to_the_dead.release()
    world.proxies["payments"].behave()
    await world.start("orders")
    await world.verify()


async def test_an_undo_that_fails_for_long_is_tried_with_pauses_and_at_once_when_its_service_is_back(
    world: SagaWorld,
) -> None:
    """All nodes are restarted meanwhile, one after the other."""
    order, (stock, money, parcel, _) = world.order()
    parcel["payload"]["quantity"] = 0  # it is refused
    branches = [stock, {**money, "after": []}, {**parcel, "after": ["stock", "money"]}]
    world.of_payments(
        "CREATE TRIGGER closed BEFORE DELETE ON charge BEGIN SELECT RAISE(ABORT, 'the till is closed'); END"
    )
    world.expected_lines.append("the till is closed")
    told = await world.begin(order, branches)

    def failures() -> dict[int, list[Answered]]:
        """By the epochs of the leaders that asked."""
        found: dict[int, list[Answered]] = {}
        for each in world.answers(told, "money", "undo"):
            if each.says == "pending" and each.answer.get("reason"):  # without a reason, it is still running
                found.setdefault(each.message.body["epoch"], []).append(each)
        return found

    async def often(times: int) -> bool:
        """Whether who leads by now has failed so many times."""
        leader = await world.cluster.leader()
        return leader is not None and len(failures().get(leader.epoch, ())) >= times

    for node in world.cluster.nodes:
        await eventually(lambda: often(5), "this leader tries it too")
        assert world.left(told) == {"payments"}, "the other branch does not wait for it"
        await world.cluster.stop_node(node)
        await world.cluster.start_node(node)
        await world.ready(node)
    await eventually(lambda: often(PATIENT_TRIES + 5), "the pauses are long")
    assert [txn.gid async for txn in world.client.list(state="stuck")] == [told.gid]
    await world.kill("payments")
    world.of_payments("DROP TRIGGER closed")
    await world.start("payments")
    await world.register("payments", world.proxies["payments"].url)
    assert (await world.ended(told)).aborted
    assert len(failures()) > 1, "more than one leader has tried it"
    for tries in failures().values():
        pauses = [after.message.at_s - before.at_s for before, after in itertools.pairwise(tries)]
        hasty = [number for number, pause_s in enumerate(pauses) if pause_s < 0.9 * shortest_pause_s(number)]
        assert len(hasty) <= 1, f"any sign of life may cut one pause short, and not these: {hasty} of {pauses}"
    assert world.left(told) == set()
    assert world.balance(told) == BALANCE_CENTS
    await world.verify()


async def test_a_saga_goes_on_when_a_service_with_a_defect_is_repaired_and_restarted(world: SagaWorld) -> None:
    order, (stock, money, parcel, letter) = world.order()
    plan = Saga(retry_errors=True)
    plan.step("inventory", stock["payload"], name="stock")
    plan.step("payments", money["payload"], name="money")
    plan.pivot("orders", parcel["payload"], name="parcel")
    plan.retry("orders", letter["payload"], name="letter")
    world.of_payments("CREATE TRIGGER defect BEFORE INSERT ON charge BEGIN SELECT * FROM forgotten; END")
    world.expected_lines += ["unhandled exception in branch money", "no such table: main.forgotten"]
    told = await world.begin(order, plan)

    async def is_stuck() -> bool:
        return [txn.gid async for txn in world.client.list(state="stuck")] == [told.gid]

    await eventually(is_stuck, "it is listed before the decision")
    await eventually(lambda: len(world.answers(told, "money", "do")) > PATIENT_TRIES, "the pauses are long")
    assert {each.answer.get("reason") for each in world.answers(told, "money", "do")} == {"operation_failed"}
    assert world.left(told) == {"inventory"}
    await world.kill("payments")
    world.of_payments("DROP TRIGGER defect")
    await world.start("payments")
    await world.register("payments", world.proxies["payments"].url)
    assert (await world.ended(told)).committed
    assert [each.says for each in world.answers(told, "stock", "do", "undo")] == ["done"]
    assert world.balance(told) == BALANCE_CENTS - 100
    await world.verify()
