"""On SQLite, work that did not run fails its function in every role."""

import pytest

from outlast.participants.calls import running
from tests.support.roles import PAY, ROLES, run_as
from tests.support.sqlite_bench import bench

__all__ = ["bench"]  # a fixture


async def pay(branch):
    branch.execute(PAY)


def calls_an_async_helper(branch):
    branch.execute(PAY)
    pay(branch)


def generator(branch):
    yield branch.execute(PAY)


def leaves_rows_unread(branch):
    branch.execute("SELECT 1").executemany(f"{PAY} AND ? RETURNING balance", [(1,), (1,)])


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize(
    ("function", "code"),
    [
        (pay, "is_async"),
        (calls_an_async_helper, "not_awaited"),
        (generator, "is_generator"),
        (leaves_rows_unread, "not_allowed"),
    ],
)
async def test_work_that_did_not_run_is_never_committed(bench, role, function, code):
    assert str(await run_as(bench, role, function)).partition(":")[0] == code
    assert await bench.balance("ann") == 100


@pytest.mark.parametrize("use", [lambda branch: branch.execute(PAY), lambda branch: branch.publish("paid", "ann", {})])
async def test_a_branch_is_unusable_after_its_operation(bench, use, caplog, monkeypatch):
    monkeypatch.setattr(running, "_alarmed_s", {})
    kept = []
    assert await run_as(bench, "step", kept.append) is None
    for _ in range(2):
        with pytest.raises(RuntimeError, match="the operation is over"):
            use(kept[0])
    assert caplog.text.count("ALARM") == 1, "a repeated alarm is logged once"
    assert (await run_as(bench, "step", lambda _branch: use(kept[0]))).startswith("branch_ended: ")
    assert (await bench.balance("ann"), await bench.sql("SELECT * FROM outlast_outbox")) == (100, [])


async def test_the_refusal_of_a_generator_expression_does_not_mention_yield(bench):
    reason = await run_as(bench, "operation", lambda branch: (branch.execute(PAY) for _ in range(2)))
    assert reason.startswith("is_generator: ")
    assert reason.endswith("return a list instead")


async def test_the_advice_for_an_async_helper_does_not_suggest_await(bench):
    reason = await run_as(bench, "operation", calls_an_async_helper)
    assert reason.endswith("so it did not run: on SQLite, write helpers as plain `def`s")


async def test_the_advice_for_other_async_calls_does_not_suggest_await(bench, caplog, monkeypatch):
    monkeypatch.setattr(running, "_alarmed_s", {})

    async def notify(): ...

    def work(branch):
        branch.execute(PAY)
        notify()

    with pytest.warns(RuntimeWarning, match="never awaited"):
        assert await run_as(bench, "operation", work) is None
    assert "On SQLite, use a synchronous client instead" in caplog.text
