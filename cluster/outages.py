"""Tells a step that keeps failing from one that is only delayed by its surroundings.

Both become stuck, but only the first may need to be given up. The second succeeds once the outage is over.
"""

from collections.abc import Mapping
from typing import Any

from outlast.coordinator.connections import NO_ANSWER
from outlast.coordinator.protocol.causes import CONNECTION_LOST, LOCKED, STILL_WORKING, cause_of


def is_outage(wait: Mapping[str, Any]) -> bool:
    """Whether this item of `waiting_for` is delayed by an outage or a lock, so the step itself may be healthy.

    A step whose participant has just come back counts too, until its first attempt there has ended.
    """
    trouble = wait["trouble"] or ""
    # Steps may be slow, so the leader does not count a participant as down when their requests time out.
    is_silent = trouble.startswith((NO_ANSWER, STILL_WORKING))
    # An operation that raises an `OSError` is reported as a lost connection too, but along with its exception.
    has_lost_database = cause_of(trouble) is not None or (trouble == CONNECTION_LOST and not wait.get("exception"))
    is_locked = trouble.partition(":")[0] == LOCKED
    return bool(wait.get("down_since")) or is_silent or has_lost_database or is_locked
