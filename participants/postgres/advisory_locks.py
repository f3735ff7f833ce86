"""Warns about session-level advisory locks, which do not last until a branch commits."""

import logging
import re
from functools import cache
from typing import Final

_log = logging.getLogger(__name__)

_SESSION_LOCK: Final = re.compile(r"\bpg_(?:try_)?advisory_lock(?:_shared)?\s*\(")


def report_session_lock(lower_case_sql: str) -> None:
    """Logs a warning if the statement takes such a lock. The lock may be harmless, so the statement still runs."""
    if "advisory_lock" in lower_case_sql and _SESSION_LOCK.search(lower_case_sql):
        _warn()


@cache
def _warn() -> None:
    _log.warning(
        "a branch has taken a session-level advisory lock (pg_advisory_lock). The lock can be released before the "
        "branch commits, so its next holder may not see the branch's writes. Use pg_advisory_xact_lock instead. This "
        "warning is logged only once"
    )
