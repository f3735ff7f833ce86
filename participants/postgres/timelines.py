"""Notices a former primary that accepts writes beside the standby that has replaced it.

After a failover, the old primary may start again, for example because its machine has rebooted. It lacks everything
that was committed since the promotion. Each promotion starts a timeline with a higher number, so two writable servers
with the same system identifier and different timelines have diverged. The higher timeline is not always the right one:
it may belong to a standby that was promoted for a drill. Only an operator can choose between the two.

Two writable servers may also be on the same timeline, or be unrelated: two standbys were promoted, or one host has a
restored dump. Their start times tell them from one server that the DSN names twice.
"""

import logging
from collections.abc import Mapping
from datetime import datetime
from typing import Any, NamedTuple

import asyncpg

from ..prepared.dsn import Host

_log = logging.getLogger(__name__)


class Timeline(NamedTuple):
    """The timeline that a primary writes to.

    system: is shared by all physical copies of a server.
    started_at: when the server's process was started, if the server reveals that.
    """

    system: int
    number: int
    started_at: datetime | None


async def timeline_of(connection: Any) -> Timeline | None:
    """Returns the timeline of a primary. Returns None for a standby, or if the server does not reveal it."""
    # The control file shows a new timeline only after the next checkpoint, but the WAL file's name shows it at once.
    query = "SELECT system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8), {} FROM pg_control_system()"
    # Asking first keeps "permission denied" errors out of the server's log.
    may_ask = (
        "SELECT NOT pg_is_in_recovery() AND bool_and(has_function_privilege(name, 'EXECUTE')),"
        " has_function_privilege('pg_postmaster_start_time()', 'EXECUTE')"
        " FROM unnest(ARRAY['pg_control_system()', 'pg_current_wal_lsn()', 'pg_walfile_name(pg_lsn)']) AS name"
    )
    try:
        shows_timeline, shows_start = await connection.fetchrow(may_ask)
        if not shows_timeline:
            return None
        start = "pg_postmaster_start_time()" if shows_start else "NULL"
        system, number, started_at = await connection.fetchrow(query.format(start))
    except asyncpg.PostgresError as error:
        _log.debug("the server's timeline cannot be read: %s", error)
        return None
    return Timeline(system, int(number, 16), started_at)


class Survey(NamedTuple):
    """What the hosts of a DSN have answered.

    primaries: the hosts that accept writes, with their timelines as far as they are known.
    unreachable: the hosts that gave no answer, and may accept writes too.
    """

    primaries: Mapping[Host, Timeline | None]
    unreachable: tuple[Host, ...] = ()

    @property
    def divergence(self) -> str | None:
        """Describes the writable copies of one server that are on different timelines, if there are any."""
        known = {host: its for host, its in self.primaries.items() if its is not None}
        diverged = [
            f"{host} (timeline {its.number})"
            for host, its in known.items()
            if any(other.system == its.system and other.number != its.number for other in known.values())
        ]
        if not diverged:
            return None
        return f"{' and '.join(diverged)} are copies of one server that have diverged, and each accepts writes"

    @property
    def separate_primaries(self) -> str | None:
        """Describes the writable hosts if they are different servers, whatever their timelines."""
        known = {host: its for host, its in self.primaries.items() if its is not None}
        if len(set(known.values())) < 2:
            return None
        return f"{' and '.join(sorted(map(str, known)))} are different servers, and each accepts writes"


class UsedTimelines:
    """The highest timeline that this process has used for each system identifier."""

    def __init__(self) -> None:
        self._highest: dict[int, int] = {}

    def note(self, timeline: Timeline | None) -> None:
        """Records the timeline of a connection that is going to be used."""
        if timeline is not None:
            self._highest[timeline.system] = max(timeline.number, self._highest.get(timeline.system, 0))

    def is_current(self, timeline: Timeline | None) -> bool:
        """Whether this is the highest timeline that has been used."""
        return timeline is not None and timeline.number == self._highest.get(timeline.system)

    def is_newer(self, timeline: Timeline) -> bool:
        """Whether this timeline belongs to a promoted standby of the server in use."""
        return timeline.number > self._highest.get(timeline.system, timeline.number)

    def why_outdated(self, timeline: Timeline | None) -> str | None:
        """Returns why a server on this timeline must not be used, or None if it may be."""
        if timeline is None or timeline.number >= (highest := self._highest.get(timeline.system, 0)):
            return None
        return (
            f"it is a former primary or an older backup: it is on timeline {timeline.number}, but this process has "
            f"already used timeline {highest}"
        )
