"""An operation's exception is described in one bounded line, and reaches callers through any node."""

import decimal
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest

from outlast import Client, Refuse, Saga
from outlast.coordinator.http.forwarder import Forwarder
from outlast.participants import failed_operations, tracebacks
from outlast.participants.failed_operations import described, remember
from outlast.participants.manager import BranchId
from outlast.participants.operations import refusal_of
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.settings import ServerSettings, SettingsError
from tests.support.logs import Replicas
from tests.support.nodes import configs, running
from tests.support.waiting import eventually
from tests.unit.participants.server.servers import serving

KEY = BranchId("failing-1-1", "b")


class Unprintable(Exception):
    __module__ = "__main__"

    def __str__(self):
        raise AttributeError


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (KeyError("sku"), "KeyError: 'sku'"),
        (ValueError(), "ValueError"),
        (decimal.InvalidOperation("a\nb"), "decimal.InvalidOperation: a b"),
        (Unprintable(), "Unprintable: (its __str__ raised AttributeError)"),
        (OSError("x" * 999), "OSError: " + "x" * 291),
    ],
    ids=["builtin", "no message", "library", "broken __str__", "long"],
)
def test_the_message_is_added_only_on_request(error, text):
    remember(KEY, error)
    assert described(KEY, with_message=True) == text
    assert described(KEY, with_message=False) == text.partition(":")[0]


def test_the_oldest_exception_is_dropped(monkeypatch):
    monkeypatch.setattr(failed_operations, "_exceptions", {})
    monkeypatch.setattr(failed_operations, "REMEMBERED_LIMIT", 1)
    remember(KEY, KeyError())
    remember(KEY._replace(branch="c"), KeyError())
    assert described(KEY, with_message=False) is None


def test_a_string_such_as_false_does_not_opt_in():
    with pytest.raises(SettingsError, match="exception_messages must be True or False"):
        ServerSettings(exception_messages="false")


class Failing(PerBranchManager):
    error = KeyError

    async def prepare(self, branch, payload):
        raise self.error

    async def do(self, branch, payload):
        raise self.error

    async def undo(self, branch, payload, done): ...

    async def commit(self, branch): ...

    async def abort(self, branch): ...


@pytest.fixture
async def failing_cluster(tmp_path):
    """A leader, a follower, and the manager of their participant `stock`."""
    replicas = Replicas(("n1", "n2", "n3"))
    async with AsyncExitStack() as stack:
        leader, follower, _ = [
            await stack.enter_async_context(running(config, replicas.logs[config.node], ready=False))
            for config in configs(("n1", "n2", "n3"))
        ]
        replicas.lead("n1")
        await eventually(lambda: leader.node.driver.leading)
        manager = Failing(tmp_path / "b.db")
        await leader.register("stock", (await stack.enter_async_context(serving(manager))).url)
        yield leader, follower, manager


async def exception_after_end(node, gid):
    await eventually(lambda: (txn := node.node.ledger.get(gid)) and txn.ended_at)
    return (await node.show(gid))["branches"][0].get("exception")


@pytest.mark.slow
@pytest.mark.parametrize(("error", "reason"), [(KeyError, "operation_failed"), (TimeoutError, "too_slow")])
async def test_a_follower_shows_the_exception_of_an_ended_transaction(failing_cluster, error, reason):
    leader, follower, manager = failing_cluster
    manager.error = error
    txn = (await leader.submit("stock", wait="ended")).json
    assert txn["reason"] == f"stock refused: {reason}"
    assert await exception_after_end(follower, txn["gid"]) == error.__name__


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["aborted", "committed"])
async def test_a_follower_shows_an_exception_that_the_reason_does_not_mention(failing_cluster, outcome):
    leader, follower, _ = failing_cluster
    plan = Saga(retry_errors=True)
    (plan.step if outcome == "aborted" else plan.retry)("stock", {})

    async def has_failed():
        return "exception" in (await leader.show(gid))["branches"][0]

    async with Client([leader.url]) as client:
        gid = (await client.submit(plan, wait="none", timeout_s=600)).gid
        await eventually(has_failed, "the step's exception", pause_s=0.02)
        if outcome == "aborted":
            await client.abort(gid)
        else:
            resolution = {"branch": "stock", "outcome": "commit", "note": "done manually"}
            reply = await leader.call("POST", f"/v1/transactions/{gid}/resolve", resolution)
            assert reply.status == 200, reply.json
        assert (await client.get(gid, wait="ended")).state == outcome
    assert [await exception_after_end(node, gid) for node in (leader, follower)] == ["KeyError", "KeyError"]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["2pc", "saga"])
async def test_a_follower_shows_an_ordinary_refusal_without_asking_the_leader(failing_cluster, monkeypatch, protocol):
    leader, follower, manager = failing_cluster
    manager.error = Refuse("sold_out")
    async with Client([leader.url]) as client:
        gid = (await client.submit([{"participant": "stock", "payload": {}}], protocol=protocol, wait="ended")).gid
    await eventually(lambda: (txn := follower.node.ledger.get(gid)) and txn.ended_at)
    forwarded, exchange = [], Forwarder.exchange

    async def counted(self, request, *arguments):
        forwarded.append(request.path)
        return await exchange(self, request, *arguments)

    monkeypatch.setattr(Forwarder, "exchange", counted)
    assert "sold_out" in (await follower.show(gid))["reason"]
    assert not forwarded


@dataclass(frozen=True)
class FrozenError(Exception):
    pass


@pytest.mark.parametrize("kind", [RuntimeError, FrozenError])
def test_an_exception_that_wraps_a_refusal_is_logged_with_the_remedy(caplog, kind):
    error, key = kind(), BranchId("failing-1-3", kind.__name__)
    try:
        raise error from Refuse("insufficient_funds")
    except kind:
        assert [refusal_of(error, key).reason for _ in range(2)] == ["operation_failed"] * 2
    assert "Refuse: insufficient_funds" in caplog.text
    assert "let the Refuse itself propagate" in caplog.text
    assert len(error.__notes__) == 1


def test_an_exception_with_another_cause_gets_no_note():
    error = RuntimeError()
    error.__cause__, error.__context__ = KeyError(), Refuse("insufficient_funds")
    refusal_of(error, KEY)
    assert not hasattr(error, "__notes__")


def test_a_retry_that_fails_in_the_same_way_is_logged_in_one_line(caplog, monkeypatch):
    def logs_traceback(key, text):
        try:
            int(text)
        except ValueError as error:
            refusal_of(error, key)
        return caplog.records[-1].exc_info is not None

    assert [logs_traceback(KEY, text) for text in ("one", "two", "one")] == [True, True, False]
    assert caplog.messages[-1].endswith("ValueError: invalid literal for int() with base 10: 'one'")
    assert logs_traceback(BranchId("failing-1-2", "b"), "one")
    monkeypatch.setattr(tracebacks, "REPEAT_S", 0.0)
    assert logs_traceback(KEY, "one")


def test_an_exception_explains_only_the_reason_that_it_has_caused():
    remember(KEY, KeyError())
    assert described(KEY, with_message=False, reason="operation_failed") == "KeyError"
    assert described(KEY, with_message=False, reason="too_slow") is None
