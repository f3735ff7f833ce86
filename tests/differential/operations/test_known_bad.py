"""The generated programs catch each of these deliberately broken adapters."""

import importlib
import itertools

import pytest
from hypothesis import given

from outlast.participants.postgres import savepoints, sync_branch
from outlast.participants.sqlalchemy import json_values, sync_sessions
from outlast.participants.sqlalchemy import operations as sessions
from outlast.participants.sqlalchemy.branch_session import BranchSession
from outlast.participants.sqlite import SqliteBranch, dbapi
from tests.differential import HUNT, known_bad
from tests.differential.operations.databases import (
    MariaDbWithSessions,
    Postgres,
    PostgresWithSessions,
    Sqlite,
    SqliteWithSessions,
    SyncPostgres,
    SyncPostgresWithSessions,
)
from tests.differential.operations.oracle import Mismatch, roles
from tests.differential.operations.programs import BLOCKS_ONLY, branch_programs, session_programs

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

pytestmark = [known_bad, pytest.mark.slow, pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")]


def events_outlive_savepoints(patch):
    original = savepoints.Savepoints.__init__

    def without_events(self, connection, _events, overlaps):
        original(self, connection, [], overlaps)

    patch.setattr(savepoints.Savepoints, "__init__", without_events)


def sql_savepoints_go_unnoticed(patch):
    # If this module were first imported during the patch, it would keep the broken function for later tests.
    importlib.import_module("outlast.participants.postgres.proxies")
    patch.setattr(savepoints, "mentions_savepoints", lambda _query: False)


def sessions_share_one_savepoint_name(patch):
    async def keep_savepoint(self, savepoint, **_options):
        await self._connection().execute("SELECT 1")
        self.forget(savepoint)

    patch.setattr(savepoints, "itertools", type("Numbers", (), {"count": itertools.repeat}))
    patch.setattr(savepoints.Savepoints, "release", keep_savepoint)


def begin_nested_sets_its_savepoint_late(patch):
    begin = BranchSession.begin
    patch.setattr(
        BranchSession,
        "begin",
        lambda self, nested=False: super(BranchSession, self).begin(nested) if nested else begin(self),
    )


def json_comes_back_as_text(patch):
    patch.setattr(json_values, "_decoded", lambda value: value)


def inserted_objects_count_as_stored_after_a_failure(patch):
    def abandon(self):
        transaction = self.get_transaction()
        if transaction is not None:
            transaction._new.clear()
        self.rollback()

    patch.setattr(BranchSession, "abandon", abandon)


def mariadb_ignores_rollbacks(patch):
    patch.setattr(sessions._MariaDbSavepoints, "roll_back", sessions._MariaDbSavepoints.__dict__["release"])


def sqlite_drops_events_without_data(patch):
    publish = SqliteBranch.publish
    patch.setattr(
        SqliteBranch, "publish", lambda self, topic, key, data: data["data"] is None or publish(self, topic, key, data)
    )


def synchronous_blocks_never_roll_back(patch):
    leave = sync_branch._Savepoint.__exit__
    patch.setattr(sync_branch._Savepoint, "__exit__", lambda self, *_error: leave(self, None, None, None))


def synchronous_sessions_never_roll_back(patch):
    on_loop = sync_sessions._Bridged._on_loop

    def skip_rollbacks(self, name, *arguments):
        self._block.settled |= name == "rollback"
        return None if name == "rollback" else on_loop(self, name, *arguments)

    patch.setattr(sync_sessions._Bridged, "_on_loop", skip_rollbacks)


def sqlite_constraints_are_operational_errors(patch):
    patch.setattr(dbapi, "_ERRORS", {})


@pytest.mark.parametrize(
    ("check", "strategy", "break_adapter"),
    [
        pytest.param(database, strategy, variant, id=f"{database.__name__}-{variant.__name__}")
        for database, strategy, variant in [
            (Postgres, branch_programs(savepoints=True), events_outlive_savepoints),
            (Postgres, branch_programs(savepoints=True), sql_savepoints_go_unnoticed),
            (PostgresWithSessions, session_programs(savepoints=True), events_outlive_savepoints),
            (PostgresWithSessions, session_programs(savepoints=False), sessions_share_one_savepoint_name),
            (PostgresWithSessions, session_programs(savepoints=False), begin_nested_sets_its_savepoint_late),
            (PostgresWithSessions, session_programs(savepoints=False), json_comes_back_as_text),
            (
                PostgresWithSessions,
                session_programs(savepoints=False),
                inserted_objects_count_as_stored_after_a_failure,
            ),
            (MariaDbWithSessions, session_programs(savepoints=False), mariadb_ignores_rollbacks),
            (Sqlite, branch_programs(savepoints=False), sqlite_drops_events_without_data),
            (SqliteWithSessions, session_programs(savepoints=BLOCKS_ONLY), sqlite_constraints_are_operational_errors),
            (SyncPostgres, branch_programs(savepoints=True), synchronous_blocks_never_roll_back),
            (SyncPostgresWithSessions, session_programs(savepoints=False), synchronous_sessions_never_roll_back),
        ]
    ],
    indirect=["check"],
)
@pytest.mark.timeout(600)  # a rare fault takes hundreds of programs to find
def test_generated_programs_catch_a_broken_adapter(check, strategy, break_adapter, monkeypatch):
    break_adapter(monkeypatch)

    @HUNT
    @given(strategy, roles)
    def hunt(program, role):
        check(program, role)

    with pytest.raises(Mismatch):
        hunt()
