"""Tells a former primary from the standby that has replaced it.

After a failover, the old primary may start again and accept writes, for example because its machine has rebooted. It
lacks everything that was committed since the promotion. Each promotion starts a timeline with a higher number, so among
servers with the same system identifier, only the one on the highest timeline is current.
"""

import logging
from typing import Any, NamedTuple

import asyncpg

_log = logging.getLogger(__name__)


class Timeline(NamedTuple):
    """The timeline that a primary writes to. `system` is shared by all physical copies of a server."""

    system: int
    number: int


async def timeline_of(connection: Any) -> Timeline | None:
    """Returns the timeline of a primary. Returns None for a standby, or if the provider does not reveal it."""
    # The control file shows a new timeline only after the next checkpoint, but the WAL file's name shows it at once.
    query = "SELECT system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system()"
    try:
        system, number = await connection.fetchrow(query)
    except asyncpg.PostgresError as error:
        _log.debug("the server's timeline cannot be read: %s", error)
        return None
    return Timeline(system, int(number, 16))


class Timelines:
    """The highest timeline that this process has seen for each system identifier."""

    def __init__(self) -> None:
        self._highest: dict[int, int] = {}

    def note(self, timeline: Timeline | None) -> None:
        """Records the timeline of a server that accepts writes."""
        if timeline is not None:
            self._highest[timeline.system] = max(timeline.number, self._highest.get(timeline.system, 0))

    def why_outdated(self, timeline: Timeline | None) -> str | None:
        """Returns why a server on this timeline must not be used, or None if it may be."""
        if timeline is None or timeline.number >= (highest := self._highest.get(timeline.system, 0)):
            return None
        return (
            f"it is a former primary that accepts writes on timeline {timeline.number}, although a standby has been "
            f"promoted to timeline {highest}"
        )
