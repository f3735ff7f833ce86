"""Invalid settings of a database participant are rejected with a message that shows the mistake."""

import pytest

from outlast.participants.mariadb import MariaDbManager
from outlast.participants.operations import Operations
from outlast.participants.postgres import PostgresManager
from outlast.participants.prepared.settings import PreparedSettings
from outlast.participants.server import serve, start
from outlast.participants.settings import ServerSettings, SettingsError
from outlast.participants.sqlite import SqliteManager, SqliteSettings


@pytest.mark.parametrize(
    ("kind", "limits", "message"),
    [
        (PreparedSettings, {"work_connections": 0}, "work_connections must be positive, not 0"),
        (PreparedSettings, {"lock_within_s": 4}, "lock_within_s (4) must be below statement_within_s (4.0)"),
        (PreparedSettings, {"statement_within_s": 9}, "work_within_s (5.0), and statement_within_s (9) must be below"),
        (SqliteSettings, {"work_within_s": float("nan")}, "work_within_s must be positive, not nan"),
        (SqliteSettings, {"prepared_limit": 10}, "batch_limit (256) must not exceed prepared_limit (10)"),
    ],
)
def test_an_invalid_limit_is_explained(kind, limits, message):
    with pytest.raises(SettingsError) as raised:
        kind(**limits)
    assert message in str(raised.value)
    assert isinstance(raised.value, AssertionError), "programs written for 0.2.0 catch this class"


@pytest.mark.parametrize(
    ("manager", "settings", "message"),
    [
        (MariaDbManager, PreparedSettings(), "settings must be a MariaDbSettings, not PreparedSettings"),
        (PostgresManager, {"work_within_s": 9}, "not dict: write PreparedSettings(**settings)"),
        (SqliteManager, ServerSettings(), "not ServerSettings: pass ServerSettings to the server"),
        (SqliteManager, SqliteSettings, "not the class itself: write SqliteSettings()"),
    ],
)
def test_a_manager_rejects_settings_of_another_class(manager, settings, message):
    with pytest.raises(TypeError) as raised:
        manager("unused", Operations(), settings=settings)
    assert message in str(raised.value)


@pytest.mark.parametrize("server", [start, serve])
async def test_a_server_rejects_the_settings_of_a_database(server, tmp_path):
    with pytest.raises(TypeError, match="not SqliteSettings: pass a database's settings to its manager"):
        await server(SqliteManager(tmp_path / "shop.db", Operations()), settings=SqliteSettings())
