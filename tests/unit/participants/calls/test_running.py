"""How a running call reports a mistake of its function."""

from outlast.participants.calls.running import OutsideWrites, RunningCall


def test_the_log_keeps_the_advice_that_is_cut_from_a_long_reason(caplog):
    call = RunningCall("book", None, OutsideWrites.REFUSED)

    refusal = call.fail("outside_write", f"wrote {'x' * 500}. Use the branch")

    assert refusal.reason.startswith("outside_write: book wrote")
    assert "Use the branch" not in refusal.reason
    assert caplog.messages[-1].endswith(". Use the branch")
