"""The doctor does not mistake a participant's cached list of branches for the state of its database."""

import asyncio

import pytest

from outlast.cluster.doctor import participants
from outlast.cluster.doctor.findings import Report, Status
from outlast.coordinator.protocol.messages import Prepare
from outlast.participants.manager import InDoubt
from tests.unit.participants.server.servers import Gated, serving


class Stalling(Gated):
    """Lists nothing until `recovered` is set, and then finds a branch that its server has not heard of."""

    def __init__(self):
        super().__init__()
        self.recovered = asyncio.Event()

    async def in_doubt(self):
        await self.recovered.wait()
        return [InDoubt(gid="shop-1-7", branch="b", prepared_at=1.0)]


async def examine(participant):
    (facts,) = await participants.look([{"name": "stock", "url": participant.url}], token=None, ca=None)
    report = Report()
    participants.judge(facts, report, cluster="shop", known={}, limit_s=600)
    return [row["gid"] for row in facts.branches], report


@pytest.mark.slow
async def test_a_stalled_database_is_reported_and_the_cached_branches_are_examined():
    async with serving(Stalling(), list_within_s=0.01) as participant:
        await participant.send(Prepare(gid="shop-1-1", branch="b", payload=b"{}"))
        gids, report = await examine(participant)
    assert gids == ["shop-1-1"]
    assert report.status is Status.NOT_SEEN
    assert [each.where for each in report.unseen] == ["the database of participant stock"]


@pytest.mark.slow
async def test_the_doctor_asks_again_after_a_short_stall(monkeypatch):
    manager, once = Stalling(), participants.Caller.once

    async def recover_after_the_response(*args, **kwargs):
        response = await once(*args, **kwargs)
        manager.recovered.set()
        return response

    monkeypatch.setattr(participants.Caller, "once", recover_after_the_response)
    async with serving(manager, list_within_s=0.5) as participant:
        gids, report = await examine(participant)
    assert (gids, report.unseen) == (["shop-1-7"], [])
