"""Raises an alarm if the cluster knows this service's name under another database.

A staging copy that has production's node URLs and token can submit events without registering. Each saga ends by
deleting its event in the registered service's database, so the copy's own row outlives the saga.

A database crash can bring a deleted row back too. The check therefore stops as soon as one delivery has been recorded
in this database.
"""

import logging
from typing import Final

from .outbox import Outbox

_log = logging.getLogger(__name__)

_WATCHED_LIMIT: Final = 1000
"""Bounds memory. One event is enough for the alarm, but any particular event may be stuck."""


class WrongDatabase:
    """Watches the first events that a relay submits."""

    def __init__(self, outbox: Outbox, name: str | None) -> None:
        self._outbox, self._name = outbox, name
        self._is_ruled_out = False
        self._watched: set[tuple[str, str]] = set()
        """The subscribers and event ids whose sagas were unfinished when this relay submitted them."""

    def rule_out(self) -> None:
        """Records that a saga's last step has reached this database."""
        self._is_ruled_out = True
        self._watched.clear()

    def note_deleted(self, listener: str, event: str) -> None:
        """Records that the row of an event is gone, normally because another instance has recorded its delivery."""
        if (listener, event) in self._watched:
            self.rule_out()

    async def check(self, listener: str, event: str, *, has_ended: bool) -> None:
        """Checks the result of submitting an event's saga. Raises `Unavailable`."""
        if not has_ended:
            if not self._is_ruled_out and len(self._watched) < _WATCHED_LIMIT:
                self._watched.add((listener, event))
            return
        if (listener, event) not in self._watched:
            return
        if not await self._outbox.left(listener, [event]):
            self.rule_out()
        elif self._watched:  # otherwise, a concurrent check has already concluded
            self._watched.clear()
            _log.error(
                "ALARM: event %s was delivered to %s, but the cluster did not record the delivery in this database. "
                "The service that is registered as %s probably uses another database. If this instance is a staging "
                "or test copy, stop it now, because the real subscribers are receiving its events",
                event,
                listener,
                self._name,
            )
