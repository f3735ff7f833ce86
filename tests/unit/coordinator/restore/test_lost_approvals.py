"""A restore infers an approval from later steps. Only the lost cluster knew the approval's result."""

from itertools import product

import pytest

from outlast.coordinator.ledger.found_sagas import found_saga
from outlast.coordinator.protocol.invariants import check
from outlast.coordinator.protocol.registry import owed_branches
from outlast.coordinator.protocol.transaction import Decision, StepKind, VoteKind
from outlast.coordinator.reading.json_text import text_to_hash
from outlast.coordinator.restore.reconcile import ParticipantRecords, RecordedStep
from outlast.coordinator.restore.reconcile_sagas import decide_unseen_saga
from tests.support.waiting import eventually
from tests.unit.coordinator.restore.life import Life
from tests.unit.coordinator.restore.office import Office, ended, step

WHOLE, FIELD = {"$result": "approval"}, {"$result": "approval", "at": "/cents"}


async def until_started(life, gid, name):
    async def is_started():
        branches = (await life.node.show(gid))["branches"]
        return any((each["branch"], each["state"]) == (name, "started") for each in branches)

    await eventually(is_started)


async def answer(life, gid, name, body):
    await until_started(life, gid, name)
    assert (await life.node.call("POST", f"/v1/transactions/{gid}/branches/{name}/complete", body)).status == 200


async def lose_after_approval(folder, *later):
    """Take a backup, give the approval, and lose the cluster while the step `review` is waiting."""
    office = Office(folder)
    async with Life(office) as life:
        await life.register()
        steps = [step("approval", waits=True), *later]
        saga = {"protocol": "saga", "wait": "none", "timeout_s": 3600, "branches": steps}
        gid = (await life.node.call("POST", "/v1/transactions", saga)).json["gid"]
        await life.backup()
        await answer(life, gid, "approval", {"result": {"cents": 100}})
        await until_started(life, gid, "review")
    return gid, Office(folder, office.copy)


@pytest.mark.slow
@pytest.mark.parametrize("value", [WHOLE, FIELD], ids=["whole", "field"])
class TestLostResult:
    async def test_a_step_that_used_it_is_still_compensated(self, tmp_path, value):
        gid, office = await lose_after_approval(tmp_path, step("pay", value=value), step("review", waits=True))
        async with Life(office) as life:
            await life.restore()
            await life.register()
            await answer(life, gid, "review", {"refused": "no"})
            assert (await ended(life, gid))["state"] == "aborted"
        assert office.work() == set()

    @pytest.mark.parametrize("kind", ["step", "pivot", "retry"])
    async def test_a_waiting_step_that_used_it_can_be_approved(self, tmp_path, value, kind):
        gid, office = await lose_after_approval(tmp_path, step("review", kind=kind, waits=True, value=value))
        async with Life(office) as life:
            await life.restore()
            await life.register()
            await answer(life, gid, "review", {})
            assert (await ended(life, gid))["state"] == "committed"
        assert office.work() == {"approval", "review"}

    @pytest.mark.parametrize("kind", ["step", "pivot"])
    async def test_a_waiting_step_that_used_it_can_be_refused(self, tmp_path, value, kind):
        gid, office = await lose_after_approval(tmp_path, step("review", kind=kind, waits=True, value=value))
        async with Life(office) as life:
            await life.restore()
            await life.register()
            await answer(life, gid, "review", {"refused": "no"})
            assert (await ended(life, gid))["reason"] == "review refused: no"
        assert office.work() == set()

    @pytest.mark.parametrize("kind", ["step", "pivot"])
    async def test_a_step_that_needs_it_aborts_the_saga(self, tmp_path, value, kind):
        later = step("review", waits=True), step("pay", kind=kind, value=value)
        gid, office = await lose_after_approval(tmp_path, *later)
        async with Life(office) as life:
            await life.restore()
            await life.register()
            await answer(life, gid, "review", {})
            assert "result_lost" in (await ended(life, gid))["reason"]
        assert office.work() == set()

    async def test_a_retry_step_that_needs_it_waits_for_an_operator(self, tmp_path, value):
        later = step("review", waits=True), step("pay", kind="retry", value=value)
        gid, office = await lose_after_approval(tmp_path, *later)
        async with Life(office) as life:
            await life.restore()
            await life.register()
            await answer(life, gid, "review", {})

            async def is_stuck():
                waiting = (await life.node.show(gid)).get("waiting_for", ())
                return any(each["stuck"] and "result_lost" in each["trouble"] for each in waiting)

            await eventually(is_stuck)
        assert office.work() == {"approval", "review"}


CHAIN = {"hold": "step", "approval": "step", "book": "step", "pay": "pivot", "mail": "retry", "close": "retry"}


def rebuilt(states):
    """Rebuild the chain from records in these states. A record is missing after an exclusion or a manual resolution."""
    names = list(CHAIN)
    steps = tuple(
        RecordedStep(name=name, state=state, kind=StepKind(CHAIN[name]), after=tuple(names[:at][-1:]), deciding=4)
        for at, (name, state) in enumerate(zip(names, states, strict=False))
        if state is not None
    )
    txn = found_saga(decide_unseen_saga("m-1-1", {"a": ParticipantRecords(steps=steps)}, set()), 1, 100)
    assert not check(txn)
    return txn


@pytest.mark.parametrize("last", ["pay", "mail", "close"])
def test_a_rebuilt_saga_past_its_pivot_commits_whichever_records_are_missing(last):
    for earlier in product(("done", "started", None), repeat=list(CHAIN).index(last)):
        txn = rebuilt((*earlier, "done"))
        assert (txn.decision, txn.heuristic) == (Decision.COMMIT, "incomplete"), earlier


def test_a_rebuilt_saga_whose_pivot_has_started_waits_only_for_the_pivot():
    for earlier in product(("done", "started", None), repeat=3):
        txn = rebuilt((*earlier, "started"))
        assert (txn.decision, txn.closing is not None) == (None, True), earlier
        assert [branch.name for branch in txn.branches if branch.vote is not VoteKind.DONE] == ["pay"], earlier


@pytest.mark.parametrize(
    ("state", "deciding", "hazard"),
    [("started", 2, True), ("started", 3, False), ("undone", 2, False), ("begun", 2, False)],
)
def test_the_abort_of_a_rebuilt_saga_is_a_hazard_if_a_lost_approval_may_have_committed_it(state, deciding, hazard):
    steps = (
        RecordedStep(name="fee", state="done", deciding=deciding),
        RecordedStep(name="approval", state=state, after=("fee",), deciding=deciding),
    )
    entry = decide_unseen_saga("m-1-1", {"a": ParticipantRecords(steps=steps)}, set())
    assert (entry.decision, entry.hazard) == (Decision.ABORT, hazard)


def test_a_refused_step_that_follows_an_approval_is_still_cleaned_up():
    assert owed_branches(rebuilt(("done", "started", "refusing"))) == {"book"}


@pytest.mark.slow
async def test_a_result_that_an_older_version_stored_as_invalid_json_is_repaired(tmp_path, monkeypatch):
    monkeypatch.setattr("outlast.coordinator.http.parsing.requests.json_sorted", text_to_hash)  # as in 0.2.0
    office = Office(tmp_path)
    async with Life(office) as life:
        await life.register()
        steps = [step("approval", waits=True), step("review", waits=True)]
        saga = {"protocol": "saga", "wait": "none", "timeout_s": 3600, "branches": steps}
        gid = (await life.node.call("POST", "/v1/transactions", saga)).json["gid"]
        await until_started(life, gid, "approval")
        body = b'{"result": ["1.]", 12345678901234567.00]}'
        await life.node.call("POST", f"/v1/transactions/{gid}/branches/approval/complete", raw=body)
        assert life.node.node.ledger.get(gid).branches[0].result == b'["1.]",12345678901234567.]'
        await life.backup()
    async with Life(Office(tmp_path, office.copy)) as life:
        await life.restore()
        await life.register()
        assert b'["1.]",12345678901234567.0]' in (await life.node.call("GET", "/v1/transactions")).raw
        await answer(life, gid, "review", {"refused": "no"})
        await ended(life, gid)
    assert office.work() == set()
