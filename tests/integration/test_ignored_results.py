"""A compensation, confirm or cancel does not succeed silently if its return value shows that it has failed."""

from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
from pydantic import BaseModel

from outlast import Refuse
from tests.support.any_bench import alarms, bench, mariadb_bench, on, postgres_bench, sqlite_bench
from tests.support.roles import PAY, run_as

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bench", "mariadb_bench", "postgres_bench", "sqlite_bench"]

FOLLOWERS = ["compensation", "confirm", "cancel"]


@dataclass
class Envelope:
    data: object


@dataclass(slots=True)
class SlottedEnvelope:
    data: object

    def __getattr__(self, name):
        raise KeyError(name)


class ModelEnvelope(BaseModel):
    data: object


class StructEnvelope(msgspec.Struct):
    data: object


class Box:
    def __init__(self, data):
        self.data = data


class Err(Box):
    pass


async def pay(branch):
    await branch.execute(PAY)


@on("sqlite", "postgres", "mariadb")
@pytest.mark.parametrize("role", FOLLOWERS)
@pytest.mark.parametrize(
    "wrap",
    [
        lambda work: {"ok": True, "data": work},
        lambda work: [{"lines": (work,)}],
        Envelope,
        SlottedEnvelope,
        lambda work: ModelEnvelope(data=work),
        lambda work: SimpleNamespace(data=work),
        StructEnvelope,
        lambda work: Box({"inner": Box(work)}),
    ],
)
async def test_a_coroutine_inside_the_result_fails_the_function(bench, role, wrap):
    assert (await run_as(bench, role, lambda branch: wrap(pay(branch)))).startswith("not_awaited: ")
    assert await bench.balance("ann") == 100


@on("postgres")
async def test_an_async_compensation_with_a_coroutine_in_its_result_is_rolled_back(bench):
    async def work(branch):
        await pay(branch)
        return {"again": pay(branch)}

    assert (await run_as(bench, "compensation", work)).startswith("not_awaited: ")
    assert await bench.balance("ann") == 100


@on("sqlite", "postgres")
@pytest.mark.parametrize("role", FOLLOWERS)
@pytest.mark.parametrize(
    ("result", "alarm"),
    [
        (ValueError("the gateway is down"), "has the exception ValueError in its return value"),
        ((None, OSError()), "has the exception OSError"),
        (Refuse, "has the exception Refuse"),
        (StructEnvelope(OSError()), "has the exception OSError"),
        (Err(OSError()), "has the exception OSError"),
        ({"refund": Future()}, "returned a future without waiting for it"),
        ({"refunds": (each for each in [1])}, "has a generator, map or filter in its return value"),
        ({"refunds": map(str, [1])}, "has a generator, map or filter in its return value"),
        (partial(print), "returned a function without calling it"),
    ],
)
async def test_a_returned_failure_raises_an_alarm(bench, caplog, role, result, alarm):
    assert await run_as(bench, role, lambda _branch: result) is None
    assert [alarm in each for each in alarms(caplog)] == [True]


@on("postgres")
async def test_a_missing_await_on_the_connection_names_the_method_that_was_called(bench):
    async def work(branch):
        return {"paid": branch.connection.execute(PAY)}

    assert "called Connection.execute() without await" in await run_as(bench, "compensation", work)


@on("sqlite")
async def test_a_coroutine_that_does_not_hold_the_branch_raises_an_alarm(bench, caplog):
    with closing(pay(None)) as coroutine:
        assert await run_as(bench, "compensation", lambda _branch: {"sent": coroutine}) is None
    assert ["called pay() without await" in each for each in alarms(caplog)] == [True]


@on("sqlite")
async def test_ordinary_results_raise_no_alarm(bench, caplog):
    cycle = [Envelope({"error": None}), {1, 2}, {"retry_on": (OSError,)}, SlottedEnvelope(1), object()]
    finished = Future()
    finished.set_result(None)
    cycle += [cycle, Box(OSError("from an earlier call")), finished]
    assert await run_as(bench, "compensation", lambda _branch: cycle) is None
    assert alarms(caplog) == []


@on("sqlite")
@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (lambda _branch: ValueError(), "raise ValueError instead of returning it"),
        (lambda _branch: Refuse, "raise Refuse instead of returning it"),
        (lambda branch: {"data": pay(branch)}, "an async function was called without await"),
    ],
)
async def test_an_operation_with_such_a_result_is_told_the_cause(bench, function, advice):
    assert (await run_as(bench, "operation", function)).endswith(advice)
