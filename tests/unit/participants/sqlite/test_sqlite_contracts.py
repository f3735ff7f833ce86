"""Steps, reservations and events on SQLite, as on every other database. Files beside this one test the rest."""

import pytest

from tests.support.migration_contract import MigrationContract
from tests.support.outbox_contract import OutboxContract
from tests.support.reservation_contract import ReservationContract
from tests.support.sqlite_bench import bench
from tests.support.step_contract import StepContract

__all__ = ["bench"]  # a fixture


class TestSqliteSteps(StepContract):
    pass


class TestSqliteReservations(ReservationContract):
    record_tables = ("outlast_branch",)


class TestSqliteOutbox(OutboxContract):
    pass


class TestSqliteMigrations(MigrationContract):
    @pytest.fixture
    def url(self, bench):
        return f"sqlite:///{bench.path}"
