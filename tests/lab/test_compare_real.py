"""`outlast compare --real`: one partition splits real databases under 3PC, and Outlast outlasts its leader."""

import asyncio

import pytest

from outlast.cluster.lab.compare.faults import LASTS_S, Fault
from outlast.cluster.lab.compare.real import automata, load, nodes
from outlast.cluster.lab.compare.transfers import ALONE

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(300)]


async def test_processes_end_as_the_simulation_says(tmp_path):
    folders = [tmp_path / name for name in ("3pc", "single", "outlast")]
    for folder in folders:
        folder.mkdir()
    three, one, ours = await asyncio.gather(
        automata.race("3pc", Fault.PARTITION, 1, folders[0]),
        automata.race("single", Fault.COORDINATOR, 1, folders[1]),
        nodes.race("outlast", Fault.COORDINATOR, 1, folders[2]),
    )
    assert three.split is not None
    assert three.missing != 0
    for outcome in (one, ours):
        assert outcome.split is None
        assert outcome.missing == 0
    assert min(one.blocked_s.values()) > 5
    assert max(ours.blocked_s.values()) < LASTS_S, "the locks were released while the coordinator was still down"


@pytest.mark.long
async def test_a_slow_link_splits_3pc_and_a_saga_outlasts_its_leader(tmp_path):
    folders = [tmp_path / name for name in ("3pc", "saga")]
    for folder in folders:
        folder.mkdir()
    three, saga = await asyncio.gather(
        automata.race("3pc", Fault.SLOW, 1, folders[0]), nodes.race("saga", Fault.COORDINATOR, 1, folders[1])
    )
    assert three.split is not None
    assert saga.split is None
    assert saga.missing == 0
    assert 0 < saga.half_s < LASTS_S


@pytest.mark.long
async def test_many_clients_at_once_lose_no_money(tmp_path, monkeypatch):
    monkeypatch.setattr(load, "CLIENTS", (1, 8))
    monkeypatch.setattr(load, "EACH_S", 0.5)
    for module in (automata, nodes):
        monkeypatch.setattr(module, "CALM", 3)
    for protocol, race in {ALONE: automata.race, "paxos": automata.race, "tcc": nodes.race}.items():
        folder = tmp_path / protocol
        folder.mkdir()
        outcome = await race(protocol, Fault.NONE, 1, folder)
        assert outcome.rates.keys() == {1, 8}
        assert min(outcome.rates.values()) > 0
        assert outcome.split is None
        assert outcome.missing == outcome.unfinished == 0
        assert outcome.latencies_s
