"""A message that breaks its connection every time does not block the participant's other transactions."""

import pytest

from outlast.coordinator.leader.delivery.backoff import Backoff
from outlast.coordinator.leader.delivery.delivery import MAX_ISOLATED
from tests.support.participants import honest
from tests.support.waiting import eventually

SAGA = {"protocol": "saga", "branches": [{"participant": "shop"}], "wait": "none", "timeout_s": 300}


@pytest.mark.parametrize("batch", [False, True])
@pytest.mark.parametrize(("protocol", "call"), [("2pc", "prepare"), ("2pc", "commit"), ("saga", "do")])
async def test_other_transactions_overtake_messages_that_crash_the_handler(node, scripted, protocol, call, batch):
    def crashes(heard):
        return any((item.get("call", heard.call), item.get("branch")) == (call, "bad") for item in heard.items)

    async def submit(name):
        branches = [{"participant": "shop", "branch": name}]
        body = {"protocol": protocol, "branches": branches, "wait": "none", "timeout_s": 300}
        return (await node.call("POST", "/v1/transactions", body)).json["gid"]

    def is_committed(gid):
        return node.node.ledger.get(gid).state == "committed"

    scripted.rule = lambda heard: None if crashes(heard) else honest(heard)
    scripted.passes_health_check = True
    await node.register("shop", scripted.url, batch=batch)
    stuck = [await submit("bad") for _ in range(3)]
    await eventually(lambda: any(map(crashes, scripted.heard)))
    other = await submit("good")
    await eventually(lambda: is_committed(other))
    assert not any(map(is_committed, stuck))
    scripted.rule = honest
    await eventually(lambda: all(map(is_committed, stuck)))


async def test_an_outage_behind_a_tcp_proxy_is_probed_with_one_step_only(node, scripted):
    """A step that was never sent needs no compensation, so its saga's other compensations need not wait."""
    scripted.rule = lambda _: None
    await node.register("shop", scripted.url)
    await node.call("POST", "/v1/transactions", SAGA)
    await eventually(lambda: scripted.calls().count("do") >= 2)
    later = (await node.call("POST", "/v1/transactions", SAGA)).json["gid"]
    scripted.heard.clear()
    await eventually(lambda: scripted.calls().count("do") >= 3)
    assert later not in {heard.body.get("gid") for heard in scripted.heard}


@pytest.mark.parametrize("count", [1, 2 * MAX_ISOLATED])
async def test_a_handler_that_crashes_on_every_message_counts_as_down_and_recovers(node, scripted, monkeypatch, count):
    monkeypatch.setattr(Backoff, "of_step_s", lambda *_: 3600)
    scripted.rule, scripted.passes_health_check = lambda _: None, True
    await node.register("shop", scripted.url)
    for _ in range(count):
        await node.call("POST", "/v1/transactions", SAGA)
    delivery = node.node.driver.delivery
    await eventually(scripted.calls)
    channel = delivery.channels.steps["shop"]
    await eventually(lambda: channel.isolated == count or (channel.isolated >= MAX_ISOLATED and channel.resting))
    assert channel.isolated == min(count, MAX_ISOLATED)
    scripted.rule = honest
    delivery.wake("shop")
    await eventually(lambda: not node.node.ledger.unfinished)
