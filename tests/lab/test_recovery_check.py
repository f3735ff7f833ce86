"""The recovery check allows for an overloaded machine, but still rejects a cluster that recovers late or never."""

from math import inf

import pytest

from outlast.cluster.lab.chaos.run import _until_back
from outlast.cluster.lab.checks.recovery import recovery
from outlast.cluster.lab.customers import Customers
from outlast.cluster.lab.history import History

pytestmark = pytest.mark.tools

HEALED_S = 20.0


class Recorded(History):
    """A history whose clock shows the time of its last event."""

    @property
    def now_s(self):
        return self.events[-1]["at"]


def history_of(*, recovered_s, overloaded=(0.0, 0.0), closed_s=200.0):
    """Nobody is served from the start of the fault until `recovered_s`. The load runs late while `overloaded`."""
    fault = {"fault": 1, "kind": "kill", "target": "n1", "parts": ["n1"], "links": []}
    events = [
        {"at": 0.0, "type": "run", "nodes": ["n1", "n2", "n3"], "participants": {}},
        {"at": 10.0, "type": "began", **fault},
        {"at": HEALED_S, "type": "ended", **fault},
        {"at": closed_s, "type": "closed"},
    ]
    for client in range(int(closed_s)):
        late_s = 2.0 if overloaded[0] <= client < overloaded[1] else 0.01
        events.append({"at": float(client), "type": "came", "client": client, "late_s": late_s})
        if not 10.0 <= client < recovered_s:
            events.append({"at": client + 0.1, "type": "served", "client": client})
    return Recorded(sorted(events, key=lambda event: event["at"]))


@pytest.mark.parametrize(
    ("recovered_s", "overloaded", "passes"),
    [
        pytest.param(30.0, (0.0, 0.0), True, id="idle machine, in time"),
        pytest.param(45.0, (0.0, 0.0), False, id="idle machine, too late"),
        pytest.param(70.0, (25.0, 60.0), True, id="soon after the overload"),
        pytest.param(85.0, (25.0, 60.0), False, id="long after the overload"),
        pytest.param(45.0, (0.0, HEALED_S), False, id="overloaded only during the fault"),
        pytest.param(70.0, (50.0, 60.0), False, id="overloaded only after the deadline"),
        pytest.param(170.0, (0.0, inf), False, id="always overloaded, too late"),
        pytest.param(inf, (0.0, inf), False, id="always overloaded, never"),
    ],
)
def test_overload_postpones_the_deadline(recovered_s, overloaded, passes):
    assert (recovery(history_of(recovered_s=recovered_s, overloaded=overloaded)) == []) is passes


def test_a_failure_mentions_overload_only_if_there_was_any():
    _, cause = recovery(history_of(recovered_s=inf, overloaded=(25.0, 30.0)))
    assert "the load generator fell up to 2.0 s behind its schedule" in cause
    assert len(recovery(history_of(recovered_s=inf))) == 1


@pytest.mark.parametrize(("overloaded", "ends_s"), [((0.0, 0.0), 40.0), ((25.0, 61.0), 80.0), ((0.0, inf), 160.0)])
async def test_the_load_continues_until_the_deadline(monkeypatch, overloaded, ends_s):
    whole = history_of(recovered_s=inf, overloaded=overloaded).events
    history = Recorded(event for event in whole if event["at"] <= HEALED_S)

    async def next_event(_seconds):
        history.events.append(whole[len(history.events)])

    monkeypatch.setattr("asyncio.sleep", next_event)
    await _until_back(history)
    assert history.now_s == ends_s


async def test_customers_record_how_late_they_arrive():
    class Stalling(History):
        now_s = 0.0

        def note(self, type_, **fields):
            super().note(type_, **fields)
            self.now_s += 3.0

    async def leave(_client):
        pass

    history = Stalling()
    customers = Customers(history, leave, seed=1, per_s=1_000_000.0)
    customers.last = 3
    await customers.run()
    assert [event["late_s"] for event in history.of("came")] == [0.0, 3.0, 6.0]
