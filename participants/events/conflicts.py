"""Raises an alarm for an event whose idempotency key stays taken by a saga that this relay did not submit.

That is normal for a moment, if a batch or another participant of the same database is delivering the event. The relay
may lack the permission to look at the other saga, so only the duration tells that something is wrong.
"""

import logging
from typing import Final, NamedTuple

from .outbox import Waiting

_log = logging.getLogger(__name__)

BLOCKED_S: Final = 300.0
"""A conflict that has lasted this long raises an alarm. The relay retries about once a minute."""


class _Conflict(NamedTuple):
    first_s: float
    last_s: float


class Conflicts:
    """The events whose latest submission was rejected with `KeyReused`. Times are on the loop's clock."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str], _Conflict] = {}
        """By subscriber and event id, with the most recent conflict last."""
        self._quiet_until_s = 0.0

    def note(self, listener: str, event: Waiting, detail: str, now_s: float) -> None:
        """Records a rejection. detail: the cluster's explanation, which names the other saga."""
        while self._seen and now_s - self._seen[oldest := next(iter(self._seen))].last_s > BLOCKED_S:
            del self._seen[oldest]
        first_s = self._seen.pop((listener, event.id), _Conflict(now_s, now_s)).first_s
        self._seen[listener, event.id] = _Conflict(first_s, now_s)
        if now_s - first_s < BLOCKED_S or now_s < self._quiet_until_s:
            return
        self._quiet_until_s = now_s + BLOCKED_S
        _log.error(
            "ALARM: event %s (topic %s, key %s) is not being delivered to %s, and blocks its key: %s. If that saga is "
            "a stuck batch, start the subscriber that received the batch, or give the batch up. If the saga has ended, "
            "check whether the subscriber has handled this event: either the event reuses an id, or it was delivered "
            "under this service's former name and a restore has brought it back. If the saga is waiting for the former "
            "name, point that name at this service with `outlast participants move`. See `outlast help EVENTS`",
            event.id,
            event.topic,
            event.key,
            listener,
            detail,
        )
