"""A participant logs failed work that will be retried, with a rate limit."""

import pytest

from outlast.coordinator.protocol.messages import Abort, Commit, Do, Pending, Undo
from outlast.participants.null import NullManager
from outlast.participants.server.retry_log import RetryLog
from tests.unit.participants.server.intakes import new_intake, say, told


class Failing(NullManager):
    def __init__(self, reason):
        super().__init__()
        self.reason = reason

    async def handle(self, batch):
        return [Pending(gid=each.message.gid, branch=each.message.branch, reason=self.reason) for each in batch]


@pytest.mark.parametrize(
    ("call", "work"), [(Commit, "confirm"), (Abort, "cancel"), (Do, "event handler"), (Undo, "compensation")]
)
async def test_a_repeated_failure_is_logged_once_with_its_gid(call, work, caplog):
    intake = new_intake(Failing("constraint: ticket_pkey"))
    for _ in range(3):
        await told(say(intake, call, 7))
    (line,) = caplog.messages
    assert work in line
    assert line.endswith("'b' of shop-1-7 failed and will be retried: 'constraint: ticket_pkey'")


async def test_no_retry_is_promised_for_a_function_that_ended_its_transaction(caplog):
    await told(say(new_intake(Failing("transaction_ended: it will not run again")), Do, 7))
    (line,) = caplog.messages
    assert line.endswith("failed: 'transaction_ended: it will not run again'")


@pytest.mark.parametrize("reason", [None, "locked", "locked: by shop-1-1", "operation_failed"])
async def test_waits_and_logged_exceptions_add_no_line(reason, caplog):
    await told(say(new_intake(Failing(reason)), Commit, 7))
    assert not caplog.messages


def test_at_most_twenty_failures_are_logged_per_minute(caplog):
    log = RetryLog()
    for now_s, lines in [(0, 20), (59, 20), (60, 40)]:
        for number in range(100):
            gid = f"shop-1-{number}"
            log.report(Commit(gid=gid, branch="b"), Pending(gid=gid, branch="b", reason="closed"), now_s)
        assert len(caplog.messages) == lines
        assert "further failures are not logged" in caplog.messages[-1]


async def test_a_schema_change_is_explained(caplog):
    await told(say(new_intake(Failing("schema_changed")), Do, 7))
    assert "invalidated a cached statement" in caplog.text
