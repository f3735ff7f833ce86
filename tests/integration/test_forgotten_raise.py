"""A function that means to refuse, but forgets `raise` or returns False, does not commit silently."""

import pickle
from contextlib import suppress

import pytest

import outlast
from outlast import Refuse
from outlast import Refuse as Decline
from tests.support.any_bench import alarms, bench, mariadb_bench, on, postgres_bench, sqlite_bench
from tests.support.roles import NOT_REFUSABLE, PAY, REFUSABLE, run_as

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bench", "mariadb_bench", "postgres_bench", "sqlite_bench"]


class NoFunds(Refuse):
    def __init__(self):
        super().__init__("no_funds")


class Checked:
    def __init__(self):
        self.refusal = Refuse("no_funds")


def forgets_raise(branch):
    Refuse("no_funds")
    branch.execute(PAY)


def forgets_to_raise_a_subclass(branch):
    NoFunds()
    branch.execute(PAY)


def forgets_to_raise_an_alias(branch):
    Decline("no_funds")
    branch.execute(PAY)


def forgets_to_raise_a_local_alias(branch):
    from outlast import Refuse as Reject

    Reject("no_funds")
    branch.execute(PAY)


def forgets_raise_and_catches_everything(branch):
    with suppress(Exception):
        outlast.Refuse(
            "no_funds",
            retryable=True,
        )
    branch.execute(PAY)


async def forgets_raise_in_a_coroutine(branch):
    await branch.execute(PAY)
    Refuse("no_funds")


@on("sqlite", "postgres", "mariadb")
@pytest.mark.parametrize("role", REFUSABLE)
async def test_a_forgotten_raise_refuses_the_branch(bench, role):
    for function in (
        forgets_raise,
        forgets_to_raise_a_subclass,
        forgets_to_raise_an_alias,
        forgets_to_raise_a_local_alias,
        forgets_raise_and_catches_everything,
    ):
        reason = await run_as(bench, role, function)
        assert reason.startswith("not_raised: ")
        assert reason.endswith("write `raise Refuse(...)`")
    assert await bench.balance("ann") == 100


@on("postgres")
async def test_a_forgotten_raise_in_a_coroutine_refuses_the_branch(bench):
    assert (await run_as(bench, "operation", forgets_raise_in_a_coroutine)).startswith("not_raised: ")
    assert await bench.balance("ann") == 100


@on("sqlite", "postgres")
@pytest.mark.parametrize(("role", "undo_refused"), [*((role, False) for role in NOT_REFUSABLE), ("step", True)])
async def test_a_forgotten_raise_is_an_alarm_where_a_refusal_could_do_harm(bench, caplog, role, undo_refused):
    assert await run_as(bench, role, forgets_raise, undo_refused=undo_refused) is None
    assert await bench.balance("ann") == 99
    assert ["without raising it" in alarm for alarm in alarms(caplog)] == [True]


def _optional_check():
    return NoFunds()


def _caught_refusal():
    try:
        raise NoFunds
    except Refuse as refusal:
        return refusal


@on("sqlite", "postgres")
async def test_a_refusal_that_is_unused_on_purpose_is_not_reported(bench, caplog):
    def work(branch):
        candidates = [NoFunds()]
        candidates.append(Refuse("closed"))
        candidates.extend(map(Refuse, ["frozen", "unknown"]))
        while candidates:
            candidates.pop()
        _optional_check()
        _caught_refusal()
        Checked()
        error = Refuse("closed")
        pickle.loads(pickle.dumps(error))
        branch.execute(PAY)

    assert await run_as(bench, "operation", work) is None
    assert (await bench.balance("ann"), alarms(caplog)) == (99, [])


@on("sqlite")
async def test_a_raised_subclass_keeps_its_reason(bench):
    def work(_branch):
        raise NoFunds

    assert await run_as(bench, "operation", work) == "no_funds"
