"""Tells a step that keeps failing from one that is only delayed by its surroundings.

Both become stuck, but only the first may need to be given up. The second succeeds once the outage is over.
"""

import builtins
from collections.abc import Mapping
from typing import Any, Final

from outlast.coordinator.connections import NO_ANSWER
from outlast.coordinator.protocol.causes import CONNECTION_LOST, LOCKED, STILL_WORKING, TOO_SLOW, cause_of

_TEMPORARY: Final = frozenset(
    {
        LOCKED,
        TOO_SLOW,
        CONNECTION_LOST,
        "busy",
        "conflict",
        "cut_short",
        "deadlock",
        "no_tables",
        "not_prepared",
        "out_of_resources",
        "read_only_server",
        "schema_changed",
        "serialization_failure",
        "storage_full",
        "too_many_prepared",
        "too_many_transactions",
        "unsettled",
    }
)
"""The reasons with which Outlast's participants report contention, or a problem with a database or service."""


def is_outage(wait: Mapping[str, Any]) -> bool:
    """Whether this item of `waiting_for` is delayed by an outage, a lock or overload, so the step may be healthy.

    A step whose participant has just come back counts too, until its first attempt there has ended.
    """
    trouble = wait["trouble"] or ""
    # Steps may be slow, so the leader does not count a participant as down when their requests time out.
    is_silent = trouble.startswith((NO_ANSWER, STILL_WORKING))
    is_temporary = trouble.partition(":")[0] in _TEMPORARY or cause_of(trouble) is not None
    return bool(wait.get("down_since")) or is_silent or is_temporary or _is_os_error(wait.get("exception") or "")


def _is_os_error(name: str) -> bool:
    """Whether an exception is `OSError` or a built-in subclass. On SQLite, these have no reason of their own."""
    kind = getattr(builtins, name, None)
    return isinstance(kind, type) and issubclass(kind, OSError)
