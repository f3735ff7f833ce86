"""Restores after the lost cluster had made a decision that it could not deliver to every participant."""

import pytest

from outlast.coordinator.protocol.messages import Abort, Commit, Do, Stamp, Undo
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.sqlite import SqliteManager
from tests.support.nodes import free_ports
from tests.support.waiting import eventually
from tests.unit.coordinator.restore.life import Life
from tests.unit.coordinator.restore.office import Office, ended, step

pytestmark = pytest.mark.slow


def reject(manager, *kinds):
    """Make the manager fail on messages of these kinds, and handle all others."""

    async def handle(batch):
        if any(isinstance(envelope.message, kinds) for envelope in batch):
            raise Unavailable("down")
        return await SqliteManager.handle(manager, batch)

    manager.handle = handle


async def test_a_saga_that_was_aborted_for_a_missing_result_stays_aborted(tmp_path):
    office = Office(tmp_path)
    reject(office.a, Do)
    async with Life(office) as life:
        await life.register()
        steps = [step("charge"), step("ship", kind="retry", value={"$result": "charge", "at": "/id"})]
        saga = {"protocol": "saga", "wait": "none", "timeout_s": 3600, "branches": steps}
        gid = (await life.node.call("POST", "/v1/transactions", saga)).json["gid"]
        await life.backup()
        reject(office.a, Undo)
        await eventually(lambda: life.node.node.ledger.get(gid).decision)
    assert office.work() == {"charge"}
    async with Life(Office(tmp_path, office.copy)) as life:
        await life.register()
        await life.restore()
        assert (await ended(life, gid))["reason"].startswith("charge: no_result")
    assert office.work() == set()


@pytest.mark.parametrize(("decision", "rows"), [(Commit, {"late"}), (Abort, set())])
async def test_a_participant_that_returns_late_is_sent_the_decision(tmp_path, decision, rows):
    office = Office(tmp_path)
    reject(office.a, Commit)
    reject(office.b, Commit)
    async with Life(office) as life:
        await life.register()
        await life.backup()
        branches = [
            {"branch": name, "participant": participant, "payload": step(name)["payload"]}
            for name, participant in (("late", "a"), ("told", "b"), ("untold", "b"))
        ]
        gid = (await life.node.call("POST", "/v1/transactions", {"branches": branches})).json["gid"]
        await SqliteManager.handle(office.b, [Envelope(decision(gid=gid, branch="told"), Stamp(epoch=1))])
    async with Life(Office(tmp_path, office.copy)) as life:
        await life.register()
        await life.node.register("a", f"http://127.0.0.1:{free_ports(1)[0]}")
        await life.restore()
        await eventually(lambda: life.node.node.ledger.get(gid))
        await life.register()
        await life.closed()
    assert office.work() == rows
