"""Runs a test on the bench of each database that it names. A module that uses this must import the fixtures too."""

import pytest

from outlast.participants.calls import running
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.sqlite_bench import bench as sqlite_bench

__all__ = ["alarms", "bench", "mariadb_bench", "on", "postgres_bench", "sqlite_bench"]


@pytest.fixture
def bench(request, monkeypatch):
    monkeypatch.setattr(running, "_alarmed_s", {})
    return request.getfixturevalue(f"{request.param}_bench")


def on(*databases):
    return pytest.mark.parametrize("bench", databases, indirect=True)


def alarms(caplog):
    return [message for message in caplog.messages if message.startswith("ALARM")]
