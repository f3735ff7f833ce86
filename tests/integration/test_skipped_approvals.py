"""A step that was meant to return `Started()` never skips its approval silently."""

import pytest

from outlast import Operations, Started
from outlast.coordinator.protocol import messages
from outlast.coordinator.protocol.messages import Do, Done, Pending, Refused
from outlast.participants.calls import running
from outlast.participants.calls.started import mentions_started
from tests.support import adapters
from tests.support.adapters import Blind
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import PAY
from tests.support.sqlite_bench import bench as sqlite_bench
from tests.support.step_contract import do

pytest_plugins = ["tests.support.postgres"]

__all__ = ["postgres_bench", "sqlite_bench"]

clock, opened = adapters.clock, adapters.opened


@pytest.fixture(autouse=True)
def _forget_alarms(monkeypatch):
    monkeypatch.setattr(running, "_alarmed_s", {})


@pytest.fixture(params=["sqlite", "postgres"])
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


def forget_return():
    Started()


def unused_default():
    return {"ann": "approved"}.get("ann", Started())


def in_tuple():
    return Started(), 7


def in_dict():
    return {"state": Started()}


@pytest.mark.parametrize(
    ("annotation", "ending", "answer", "alarm"),
    [
        (Started, Started, messages.Started, False),
        (Started | None, lambda: None, Done, False),
        (Started | str, unused_default, Done, False),
        (Started, unused_default, Done, True),
        (Started, forget_return, Refused, False),
        (object, in_tuple, Refused, False),
        (object, in_dict, Refused, False),
        (Started | None, forget_return, Done, True),
        (object, forget_return, Done, True),
        (Started, lambda: {"state": "started"}, Done, True),
        (Started, lambda: None, Done, True),
    ],
)
async def test_an_operation_is_refused_for_a_clear_mistake_and_causes_an_alarm_for_a_likely_one(
    bench, caplog, annotation, ending, answer, alarm
):
    operations = Operations()

    @operations.operation
    def ask(branch) -> annotation:
        branch.execute(PAY)
        return ending()

    await bench.restart(operations)
    found = await do(bench, bench.gid(), kind="pivot", op="ask")
    assert (type(found), "ALARM" in caplog.text) == (answer, alarm)
    assert await bench.balance("ann") == (100 if answer is Refused else 99)
    if answer is Refused:
        assert found.reason.startswith("bad_result: ask ")


@pytest.mark.parametrize(
    ("ending", "answer", "alarm"),
    [
        (Started, messages.Started, False),
        (lambda: None, Done, False),
        (lambda: Started, messages.Started, True),
        (unused_default, Done, False),
        (lambda: (Started, 7), messages.Started, True),
        (in_tuple, messages.Started, True),
        (in_dict, messages.Started, True),
        (forget_return, Done, True),
    ],
)
async def test_an_adapters_pivot_waits_for_its_approval_or_causes_an_alarm(opened, caplog, ending, answer, alarm):
    class Tickets(Blind):
        def do(self, branch, payload):
            return ending()

    async with opened(Tickets) as adapter:
        assert type(await adapter.send(Do, kind="pivot")) is answer
    assert caplog.text.count("ALARM") == alarm


class Completing(Blind):
    """Its first call is interrupted after it has opened a ticket."""

    has_ticket = False

    async def do(self, branch, payload):
        if not self.has_ticket:
            self.has_ticket = True
            raise TimeoutError
        return Started()

    async def find_done(self, branch, payload):
        return self.has_ticket or None


class Waiting(Completing):
    async def find_done(self, branch, payload):
        return Started() if self.has_ticket else None


class Delegating(Waiting):
    async def find_done(self, branch, payload) -> Started | None:
        return await super().find_done(branch, payload)


@pytest.mark.parametrize(
    ("source", "mentions"),
    [
        ("import outlast\ndef do(): return outlast.Started()", True),
        ("from outlast import Started as Open\ndef do(): return Open()", True),
        ("lazy from outlast import Started\ndef do(): return Started()", True),
        ("from outlast import Started\ndef do(branch: Undefined) -> Started | None: ...", True),
        ("def do(): return State.Started", False),
    ],
)
def test_only_outlasts_own_class_counts_as_started(source, mentions):
    exec(source, names := {})
    assert mentions_started(names["do"]) is mentions


@pytest.mark.parametrize(
    ("kind", "answer"), [(Completing, Done), (Waiting, messages.Started), (Delegating, messages.Started)]
)
async def test_a_search_that_would_skip_an_approval_is_reported_from_the_start(opened, caplog, kind, answer):
    async with opened(kind) as adapter:
        assert ("it must return Started()" in caplog.text) == (answer is Done)
        assert type(await adapter.send(Do, kind="pivot")) is Pending
        assert type(await adapter.send(Do, kind="pivot")) is answer
    assert ("ALARM" in caplog.text) == (answer is Done)
