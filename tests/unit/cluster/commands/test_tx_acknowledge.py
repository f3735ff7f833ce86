"""`outlast tx acknowledge --events` must never select a user's saga, which may still need manual work."""

import pytest

from outlast.cluster.commands.tx.acknowledge import is_marked_delivery
from outlast.coordinator.client.saga import Saga

SUBSCRIPTIONS = {("billing", "order.placed"), ("billing", "billing"), ("billing", "billing-2")}


def marked(*steps, **fields):
    branches = [{"participant": participant, "branch": name} for participant, name in steps]
    return {"heuristic": "incomplete", "state": "committed", "branches": branches, **fields}


def test_only_a_finished_delivery_is_selected():
    delivery = ("billing", "order.placed")
    assert is_marked_delivery(marked(delivery), SUBSCRIPTIONS)
    assert not is_marked_delivery(marked(delivery, state="committing"), SUBSCRIPTIONS)
    assert not is_marked_delivery(marked(delivery, heuristic="resolved"), SUBSCRIPTIONS)
    assert not is_marked_delivery(marked(delivery, ("mail", "mail")), SUBSCRIPTIONS)
    assert not is_marked_delivery(marked(("mail", "order.placed")), SUBSCRIPTIONS)


@pytest.mark.parametrize("position", [0, 1])
def test_an_unnamed_step_is_not_selected_even_if_a_topic_has_its_default_name(position):
    saga = Saga()
    name = [saga.retry("billing", {}).name for _ in range(2)][position]
    assert ("billing", name) in SUBSCRIPTIONS
    assert not is_marked_delivery(marked(("billing", name)), SUBSCRIPTIONS)
