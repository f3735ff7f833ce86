"""Log lines about unauthenticated callers appear once a minute per kind, however often and however varied they are."""

import logging

import pytest

from outlast.cluster.replication.network.log_limiter import LogLimiter


def test_warnings_are_limited_to_one_per_minute_for_each_host_and_kind(caplog: pytest.LogCaptureFixture) -> None:
    now_s = 5.0
    complaints = LogLimiter(logging.getLogger("test"), lambda: now_s)
    for _ in range(480):
        complaints.warn("a", "unknown", "n1: somebody is unknown")
    complaints.warn("b", "unknown", "n1: another is unknown")
    complaints.warn("a", "silent", "n1: somebody is silent")
    assert caplog.messages == ["n1: somebody is unknown", "n1: another is unknown", "n1: somebody is silent"]
    now_s += 60.0
    complaints.warn("a", "unknown", "n1: somebody is unknown")
    assert caplog.messages[3:] == ["n1: somebody is unknown (479 similar messages were suppressed)"]


def test_unknown_callers_cannot_fill_the_log_or_memory(caplog: pytest.LogCaptureFixture) -> None:
    now_s = 5.0
    complaints = LogLimiter(logging.getLogger("test"), lambda: now_s)
    for number in range(5_000):
        complaints.warn("a", f"{number}", f"{number}")
    assert len(caplog.messages) == 101
    now_s += 60.0
    complaints.warn("a", "news", "news")
    assert caplog.messages[101:] == ["news"]
