"""A node that has no leader for a long time says so in its log."""

import pytest

from outlast.cluster.replication.log import Leadership
from outlast.coordinator.leader.leader_watch import WARN_AFTER_S, WARN_AGAIN_AFTER_S, LeaderWatch
from tests.support.logs import Replicas


class StoppedClock:
    now_s = 0.0

    def monotonic_s(self):
        return self.now_s


@pytest.fixture
def replicas():
    return Replicas(("n1", "n2", "n3"))


@pytest.fixture
def check(replicas, caplog):
    """Lets time pass, sets the leader that n1 knows, and returns what n1 logs at its next check."""
    clock, log = StoppedClock(), replicas.logs["n1"]
    watch = LeaderWatch(log, clock)

    def check(after_s, leader=None):
        clock.now_s += after_s
        log.tell(Leadership(term=1, leader=leader, is_leader=False))
        caplog.clear()
        watch.check()
        return caplog.text

    return check


def test_short_elections_are_not_reported(check):
    for _ in range(3):
        assert not check(WARN_AFTER_S)
        assert not check(WARN_AFTER_S - 1)
        assert not check(1, leader="n2")


def test_a_lost_majority_is_reported_once_a_minute_until_it_is_back(check):
    assert not check(0)
    warning = check(WARN_AFTER_S)
    assert "n1 has had no leader for at least 10 s" in warning
    assert "not connected to n2, n3" in warning
    assert not check(WARN_AGAIN_AFTER_S - 1)
    assert "for at least 70 s" in check(1)
    assert "the cluster has a leader now: n3" in check(1, leader="n3")
    assert not check(WARN_AGAIN_AFTER_S, leader="n3")


def test_connected_nodes_are_not_blamed(replicas, check):
    for log in replicas.logs.values():
        log.machine = object()
    check(0)
    assert "transactions. Run `outlast doctor`" in check(WARN_AFTER_S)
