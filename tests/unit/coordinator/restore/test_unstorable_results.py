"""A result that its participant could not store is still missing after a restore, rather than null."""

import asyncio
from types import SimpleNamespace

import pytest

from outlast.participants.per_branch import PerBranchManager
from tests.support.waiting import eventually
from tests.unit.coordinator.restore.life import Life


class Provider(PerBranchManager):
    def __init__(self, path):
        super().__init__(path)
        self.may_answer = asyncio.Event()
        self.payloads = []

    async def do(self, branch, payload):
        await self.may_answer.wait()
        self.payloads.append(payload)
        return object()  # like an SDK's response, which is not JSON


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pivot", "retry"])
async def test_a_step_that_needs_the_result_stays_stuck(tmp_path, kind):
    def providers(backup):
        return SimpleNamespace(a=Provider(tmp_path / "a.db"), b=Provider(tmp_path / "b.db"), copy=backup)

    async def has_stopped():
        txn = await life.node.show(gid)
        return txn["ended_at"] or any(each.get("stuck") for each in txn.get("waiting_for", ()))

    steps = [
        {"branch": "charge", "participant": "a", "kind": kind},
        {"branch": "book", "participant": "b", "kind": "retry", "payload": {"charge": {"$result": "charge"}}},
    ]
    before = providers(b"")
    async with Life(before) as life:
        await life.register()
        saga = {"protocol": "saga", "wait": "none", "timeout_s": 3600, "branches": steps}
        gid = (await life.node.call("POST", "/v1/transactions", saga)).json["gid"]
        await life.backup()
        before.a.may_answer.set()
        await eventually(has_stopped)
        (stuck,) = (await life.node.show(gid))["waiting_for"]

    after = providers(before.copy)
    after.b.may_answer.set()
    async with Life(after) as life:
        await life.restore()
        await life.register()
        await eventually(has_stopped)
        assert after.b.payloads == []
        assert [each["trouble"] for each in (await life.node.show(gid))["waiting_for"]] == [stuck["trouble"]]
