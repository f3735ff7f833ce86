"""An adapter for a payment service: after any failure, what it reports agrees with the charges at the service."""

import asyncio
import gc
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from outlast import Refuse
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Do,
    Done,
    Halt,
    Pending,
    Prepare,
    Prepared,
    Refused,
    Stamp,
    Undo,
)
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.records.branch_tables import Records
from tests.support import adapters
from tests.support.adapters import SETTLED_S, Blind, Searching

clock, opened = adapters.clock, adapters.opened


async def test_a_voided_authorization_is_not_prepared_again(opened):
    async with opened(Blind) as adapter:
        adapter.faults = [OSError("the authorization's response is lost"), OSError("so is the void's")]
        with pytest.raises(OSError, match="the void's"):
            await adapter.send(Prepare)
        assert adapter.charge == "reversed"
    async with opened(Blind) as adapter:
        assert await adapter.send(Prepare) == Refused(gid="shop-1-1", branch="b", reason="operation_failed")
        assert await adapter.in_doubt() == []


@pytest.mark.parametrize(("message", "answer"), [(Prepare, Refused), (Abort, Acked)])
async def test_a_failed_prepare_stays_in_doubt_until_its_authorization_is_voided(opened, message, answer):
    async with opened(Searching) as adapter:
        adapter.faults = [OSError("no response"), Refuse("key_in_use")]
        assert isinstance(await adapter.send(Prepare), Pending)
        assert isinstance(await adapter.send(message), Pending)
        assert [each.gid for each in await adapter.in_doubt()] == ["shop-1-1"]
        assert [each.state for each in (await adapter.known(["shop-1-1"])).branches] == ["aborted"]
        adapter.indexed, adapter.faults = True, []
        assert isinstance(await adapter.send(message), answer)
        assert (adapter.charge, await adapter.in_doubt()) == ("reversed", [])


async def restarted_during_prepare(opened, path):
    """Returns the successor of an adapter that died while the service was authorizing its charge."""
    async with opened(Searching) as adapter:
        adapter.faults = [asyncio.CancelledError()]
        with pytest.raises(asyncio.CancelledError):
            await adapter.send(Prepare)
    successor = Searching(path / "records.db")
    await successor.open()
    successor.charge = "open"
    return successor


@pytest.mark.parametrize(("indexed", "charge"), [(True, "reversed"), (False, "open")])
async def test_a_refused_retry_waits_for_the_authorization_from_before_a_crash(
    opened, tmp_path, clock, indexed, charge
):
    adapter = await restarted_during_prepare(opened, tmp_path)
    try:
        adapter.faults = [Refuse("key_in_use")]
        assert (await adapter.send(Prepare)).reason.startswith("unsettled: ")
        adapter.indexed = indexed
        clock.now_s += 1 if indexed else SETTLED_S
        assert await adapter.send(Prepare) == Refused(gid="shop-1-1", branch="b", reason="key_in_use")
        assert (adapter.charge, await adapter.in_doubt()) == (charge, [])
    finally:
        await adapter.close()


async def test_after_a_crash_a_retry_can_vote_yes_and_a_first_refusal_does_not_wait(opened, tmp_path):
    adapter = await restarted_during_prepare(opened, tmp_path)
    try:
        assert isinstance(await adapter.send(Prepare), Prepared)
        adapter.faults = [Refuse("declined")]
        other = Prepare(gid="shop-1-2", branch="b", payload=b"{}")
        assert await adapter.handle([Envelope(other, Stamp(epoch=1))]) == [
            Refused(gid="shop-1-2", branch="b", reason="declined")
        ]
    finally:
        await adapter.close()


async def test_attempts_are_pruned_below_the_floor(opened, tmp_path):
    async with opened(Searching) as adapter:
        for number, floor in ((1, 1), (2, 1), (3, 1), (4, 3)):
            message = Prepare(gid=f"shop-1-{number}", branch="b", payload=b"{}")
            adapter.faults = [asyncio.CancelledError()]  # only an interrupted call leaves its attempt behind
            with suppress(asyncio.CancelledError, Unavailable):
                await adapter.handle([Envelope(message, Stamp(epoch=1, floor=f"shop-1-{floor}"))])
    with closing(sqlite3.connect(tmp_path / "records.db")) as file:
        assert file.execute("SELECT number - (1 << 40) FROM outlast_attempt").fetchall() == [(3,), (4,)]


@pytest.mark.parametrize("kind", ["step", "pivot"])
async def test_a_refused_retry_does_not_hide_the_first_calls_charge(opened, kind):
    async with opened(Searching) as adapter:
        adapter.faults = [OSError("no response"), Refuse("key_in_use")]
        assert isinstance(await adapter.send(Do, kind=kind), Pending)
        assert (await adapter.send(Do, kind=kind)).reason.startswith("unsettled: ")
        adapter.indexed = True
        assert isinstance(await adapter.send(Do, kind=kind), Done)


async def test_a_refused_retry_is_final_once_the_first_call_has_settled(opened, clock):
    async with opened(Searching) as adapter:
        adapter.faults = [OSError("no response"), Refuse("declined")]
        assert isinstance(await adapter.send(Do), Pending)
        clock.now_s += SETTLED_S
        assert await adapter.send(Do) == Refused(gid="shop-1-1", branch="b", reason="declined")


async def test_a_refused_retry_is_compensated_if_there_is_no_search(opened):
    async with opened(Blind) as adapter:
        adapter.faults = [OSError("no response"), Refuse("key_in_use")]
        assert isinstance(await adapter.send(Do), Pending)
        assert await adapter.send(Do) == Refused(gid="shop-1-1", branch="b", reason="key_in_use")
        assert adapter.charge == "reversed"


@pytest.mark.parametrize("nothing", [False, []])
async def test_an_empty_search_result_is_not_a_charge(opened, clock, nothing):
    async with opened(Searching) as adapter:
        adapter.nothing, adapter.faults = nothing, [OSError("no response")]
        assert isinstance(await adapter.send(Do, kind="pivot"), Pending)
        adapter.charge = None  # the request never arrived
        clock.now_s += SETTLED_S
        assert await adapter.send(Halt) == Refused(gid="shop-1-1", branch="b", reason="halted")


@pytest.mark.parametrize(("work", "revert"), [(Do, Undo), (Prepare, Abort)])
async def test_work_whose_result_is_false_is_reversed(opened, clock, work, revert):
    async with opened(Searching) as adapter:
        adapter.nothing, adapter.faults = False, [OSError("no response")]
        assert isinstance(await adapter.send(work), Pending)
        assert isinstance(await adapter.send(revert), Pending)
        clock.now_s += SETTLED_S
        assert isinstance(await adapter.send(revert), Acked)
        assert adapter.charge == "reversed"


@pytest.mark.parametrize(("work", "revert"), [(Do, Undo), (Prepare, Abort)])
async def test_work_whose_record_cannot_be_stored_counts_as_interrupted(opened, monkeypatch, work, revert):
    def full(*_):
        raise OSError("the disk is full")

    async with opened(Searching) as adapter:
        with monkeypatch.context() as patch:
            patch.setattr(Records, "save_horizon", full)
            with pytest.raises(Unavailable):
                await adapter.send(work)
        assert isinstance(await adapter.send(revert), Pending)
        adapter.indexed = True
        assert isinstance(await adapter.send(revert), Acked)
        assert adapter.charge == "reversed"


async def test_optional_parameters_receive_the_payload_and_the_result(opened):
    class Defaults(Blind):
        async def commit(self, branch, payload=None, retries=3):
            self.charge = payload, retries

        async def abort(self, branch, payload=None, done=None):
            self.charge = payload, done

    async with opened(Defaults) as adapter:
        assert isinstance(await adapter.send(Prepare), Prepared)
        assert isinstance(await adapter.send(Abort), Acked)
        assert adapter.charge == ({"cents": 450}, "ch1")
        for kind, fields in ((Prepare, {"payload": b"1"}), (Commit, {})):
            await adapter.handle([Envelope(kind(gid="shop-1-2", branch="b", **fields), Stamp(epoch=1))])
        assert adapter.charge == (None, 3)


async def test_a_prepare_that_returns_the_services_response_is_not_read_only(opened, caplog):
    class Forgetful(Blind):
        async def prepare(self, branch, payload):
            return SimpleNamespace(status=201, result=await self.do(branch, payload))

    async with opened(Forgetful) as adapter:
        assert await adapter.send(Prepare) == Refused(gid="shop-1-1", branch="b", reason="operation_failed")
        assert adapter.charge == "reversed"
    assert "Forgetful.prepare must return Held() or Unchanged(), not SimpleNamespace" in caplog.text


class Stream:
    """An async client of a broker."""

    def __init__(self):
        self.sent = []

    async def add(self, value):
        await asyncio.sleep(0)
        self.sent.append(value)
        return "m1"


class Forwarding(PerBranchManager):
    def __init__(self, records):
        super().__init__(records)
        self.stream = Stream()

    send = Blind.send


class WithoutAwait(Forwarding):
    async def do(self, branch, payload):
        self.stream.add("message")


class StoredWithoutAwait(Forwarding):
    async def do(self, branch, payload):
        sending = self.stream.add("message")
        assert sending is not None


class PlainWithoutAwait(Forwarding):
    def do(self, branch, payload):
        self.stream.add("message")


class NewWithoutAwait(Forwarding):
    async def do(self, branch, payload):
        Stream().add(payload)


STREAM = Stream()


class GlobalWithoutAwait(Forwarding):
    async def do(self, branch, payload):
        STREAM.add("message")


class SharedWithoutAwait(Forwarding):
    shared = Stream()

    async def do(self, branch, payload):
        self.shared.add("message")


@pytest.mark.parametrize(
    "kind",
    [WithoutAwait, StoredWithoutAwait, PlainWithoutAwait, NewWithoutAwait, GlobalWithoutAwait, SharedWithoutAwait],
)
async def test_a_step_with_a_missing_await_is_not_done(opened, caplog, kind):
    async with opened(kind) as adapter:
        assert await adapter.send(Do, kind="retry") == Pending(gid="shop-1-1", branch="b", reason="operation_failed")
    assert f"{kind.__name__}.do called Stream.add() without await" in caplog.text


async def test_a_compensation_with_a_missing_await_is_not_acknowledged(opened):
    class Careless(Forwarding):
        async def do(self, branch, payload): ...

        async def undo(self, branch, payload, done):
            self.stream.add("refund")

    async with opened(Careless) as adapter:
        assert isinstance(await adapter.send(Do), Done)
        assert isinstance(await adapter.send(Undo), Pending)


async def test_a_decorator_that_hides_the_parameters_of_commit_is_reported(opened, caplog):
    class Decorated(Blind):
        async def commit(self, *arguments): ...

    async with opened(Blind):
        assert not caplog.records
    async with opened(Decorated):
        assert "Decorated.commit takes only *args" in caplog.text


async def test_a_returned_coroutine_is_awaited(opened):
    class Returning(Forwarding):
        async def do(self, branch, payload):
            return self.stream.add("message")

    async with opened(Returning) as adapter:
        assert await adapter.send(Do, kind="retry") == Done(gid="shop-1-1", branch="b", result=b'"m1"')
        assert adapter.stream.sent == ["message"]


async def test_an_unrelated_missing_await_only_raises_an_alarm(opened, caplog):
    class Pausing(Forwarding):
        async def do(self, branch, payload):
            asyncio.sleep(1)

    async with opened(Pausing) as adapter:
        with pytest.warns(RuntimeWarning, match="never awaited"):
            assert isinstance(await adapter.send(Do, kind="retry"), Done)
    assert "ALARM: in branch b of shop-1-1, Pausing.do called sleep() without await" in caplog.text


async def test_a_missing_await_that_only_the_garbage_collector_finds_raises_an_alarm(opened, caplog):
    class InCycle(Forwarding):
        async def do(self, branch, payload):
            cycle = [self.stream.add("message")]
            cycle.append(cycle)
            del cycle
            gc.collect()

    async with opened(InCycle) as adapter:
        with pytest.warns(RuntimeWarning, match="never awaited"):
            assert isinstance(await adapter.send(Do, kind="retry"), Done)
    assert "InCycle.do may have made a call of Stream.add() without await" in caplog.text
