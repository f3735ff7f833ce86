"""Raises an alarm if a participant starts to use another database, for example because it has the wrong DSN.

The change may be intended, as after a major upgrade, so nothing is refused. This is soft state: a change that coincides
with a change of leader goes unnoticed.
"""

import logging
import time
from typing import Final, NamedTuple

_log = logging.getLogger(__name__)

_DESCRIPTION_LIMIT: Final = 500


class _Seen(NamedTuple):
    epoch: int
    database: str
    changed_at_ms: int | None = None


class DatabaseChanges:
    """The database that each participant has last reported to this node."""

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._seen

    def note(self, name: str, epoch: int, reported: object) -> None:
        """Record the optional field `database` of a participant's response."""
        if not isinstance(reported, str):
            return
        database, before = reported[:_DESCRIPTION_LIMIT], self._seen.get(name)
        if before is None or before.epoch != epoch:  # another leader may have reported the change long ago
            self._seen[name] = _Seen(epoch, database)
        elif database != before.database:
            self._seen[name] = _Seen(epoch, database, time.time_ns() // 1_000_000)
            _log.error(
                "ALARM: participant %s now uses the database %r instead of %r. Unless you have moved its data, check "
                "whether it has the wrong DSN, has lost its disk, or shares its name with another instance",
                name,
                database,
                before.database,
            )

    def forget(self, name: str) -> None:
        """Let the name of an unregistered participant be reused with any database."""
        self._seen.pop(name, None)

    def changed_at_ms(self, name: str) -> int | None:
        """When the last change was noticed, in Unix milliseconds."""
        seen = self._seen.get(name)
        return None if seen is None else seen.changed_at_ms
