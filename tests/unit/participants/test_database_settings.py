"""Invalid limits of a database participant are rejected with a message that shows the conflicting values."""

import pytest

from outlast.participants.prepared.settings import PreparedSettings
from outlast.participants.settings import SettingsError
from outlast.participants.sqlite import SqliteSettings


@pytest.mark.parametrize(
    ("kind", "limits", "message"),
    [
        (PreparedSettings, {"work_connections": 0}, "work_connections must be positive, not 0"),
        (PreparedSettings, {"lock_within_s": 4}, "lock_within_s (4) must be below statement_within_s (4.0)"),
        (PreparedSettings, {"statement_within_s": 9}, "work_within_s (5.0), and statement_within_s (9) must be below"),
        (SqliteSettings, {"work_within_s": float("nan")}, "work_within_s must be positive, not nan"),
        (SqliteSettings, {"prepared_limit": 10}, "batch_limit (256) must not be above prepared_limit (10)"),
    ],
)
def test_an_invalid_limit_is_explained(kind, limits, message):
    with pytest.raises(SettingsError) as raised:
        kind(**limits)
    assert message in str(raised.value)
    assert isinstance(raised.value, AssertionError), "programs written for 0.2.0 catch this class"
