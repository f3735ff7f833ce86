"""Connects to the primary of a PostgreSQL database.

A DSN may name several hosts: a primary and its standbys, any of which may be promoted. A standby would accept the
connection too, and would report that a branch prepared a moment ago does not exist. So only a server that accepts
writes is used. The most recent primary is tried first. The next host is tried as soon as that one has refused, or has
been silent for `STAGGER_S`, because a machine that is down must not delay the connection to its successor.

A former primary that accepts writes again is skipped too (see `timelines`), if this process has used its successor.
A promoted standby is skipped while the most recent primary is still up (see `split_brain`).
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

import asyncpg

from ..calls.drivers import mark_as_own
from ..manager import Unavailable, unreachable
from ..prepared.database import Misconfigured
from ..prepared.dsn import Host
from .dsn import Address
from .errors import said
from .timelines import Survey, Timeline, UsedTimelines, timeline_of

_log = logging.getLogger(__name__)

STAGGER_S: Final = 0.25
"""How long a host may be silent before the next one is tried as well."""

SURVEY_S: Final = 2.0
"""How long `survey` waits for the other hosts once it has found a primary."""

ONLY_READS: Final = "this PostgreSQL server is read-only: it is a standby, or default_transaction_read_only is on"

POOLER: Final = "the DSN points to a connection pooler or proxy, such as PgBouncer: connect to PostgreSQL directly"

_NO_SUCH_SETTING: Final = "42704"
_BAD_VALUE: Final = "22023"

Server = tuple[Host, Timeline | None]
"""The timeline tells apart the servers that one host name leads to before and after a failover."""

_Opened = tuple[Any, Timeline | None, Host]
"""A connection, with the timeline and the host of its server."""


class _OnlyReads(Exception):
    """The server is not the primary, at least not at this moment."""


class Dialer:
    """Makes connections to one database. Used from one event loop."""

    def __init__(self, address: Address, within_s: float) -> None:
        self._address = address
        self._within_s = address.connect_within_s or within_s
        self._hosts = list(address.hosts)
        """The hosts, in the order in which they are tried."""
        self._current = self._hosts[0]
        """The host of the last connection that `dial` has returned."""
        self.server: Server = self._current, None
        """The server of that connection."""
        self.timelines = UsedTimelines()
        self._reported: set[Host] = set()
        self._connections: WeakKeyDictionary[Any, Timeline] = WeakKeyDictionary()
        self.paused_because: str | None = None
        """While this is set, `dial` fails."""

    @property
    def has_several_hosts(self) -> bool:
        """Whether the DSN provides for a failover."""
        return len(self._hosts) > 1

    async def survey(self) -> Survey:
        """Finds out which hosts accept writes. `dial` reports the errors of the others, if it cannot use any host."""
        primaries: dict[Host, Timeline | None] = {}
        silent = list(self._hosts)

        async def ask(host: Host) -> None:
            try:
                connection, primaries[host] = await self._open(host, {}, "read-write")
            except Unavailable, Misconfigured:
                return
            except _OnlyReads:
                silent.remove(host)
                return
            connection.terminate()
            silent.remove(host)
            if deadline.when() is None:
                deadline.reschedule(asyncio.get_running_loop().time() + SURVEY_S)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                await asyncio.gather(*map(ask, self._hosts))
        return Survey(primaries, tuple(silent))

    async def dial(self, session: Mapping[str, str], *, any_will_do: bool = False) -> Any:
        """Connects with the settings `session`. Raises `Unavailable`, or `Misconfigured` if a retry cannot help.

        any_will_do: also accept a read-only server, if it is the only host.
        """
        if (why := self.paused_because) is not None:
            raise unreachable(why)
        try:
            connection, timeline, host = await (
                self._first(session)
                if self.has_several_hosts
                else self._try(self._hosts[0], session, "any" if any_will_do else "read-write")
            )
        except _OnlyReads:
            raise Misconfigured(ONLY_READS) from None
        if (why := self.paused_because or self.timelines.why_outdated(timeline)) is not None:  # it changed meanwhile
            connection.terminate()
            raise unreachable(why)
        self._current, self.server = host, (host, timeline)
        if timeline is not None:
            if self.timelines.is_newer(timeline):
                _log.warning(
                    "switched to the promoted server %s (timeline %d). If this was a point-in-time restore, or the "
                    "standby was behind, commits are missing: compare this database with the others",
                    host,
                    timeline.number,
                )
                self.disconnect_older_than(timeline)
            self._connections[connection] = timeline
        self.timelines.note(timeline)
        return connection

    def disconnect_older_than(self, promoted: Timeline) -> None:
        """Closes the connections to the servers that the promoted one has replaced, even if they are in use."""
        for connection, timeline in list(self._connections.items()):
            if timeline.system == promoted.system and timeline.number < promoted.number:
                connection.terminate()

    async def _first(self, session: Mapping[str, str]) -> _Opened:
        """Returns a connection to the first host that accepts writes."""
        waiting = list(self._hosts)
        trying: dict[asyncio.Task[_Opened], Host] = {}
        failed: dict[Host, Exception] = {}
        try:
            while waiting or trying:
                if waiting:
                    host = waiting.pop(0)
                    trying[asyncio.create_task(self._try(host, session, "read-write"))] = host
                wait_s = STAGGER_S if waiting else None
                done, _ = await asyncio.wait(trying, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    error = task.exception()
                    if error is None:
                        host = trying.pop(task)
                        self._hosts.sort(key=lambda each: each != host)
                        return task.result()
                    if not isinstance(error, (Unavailable, Misconfigured, _OnlyReads)):
                        raise error
                    failed[trying.pop(task)] = error
        finally:
            await _give_up(trying)
        told = "; ".join(f"{host}: {error}" for host, error in failed.items())
        # A read-only server is a transient failure, because it may be promoted.
        if all(isinstance(error, Misconfigured) for error in failed.values()):
            raise Misconfigured(f"no host of the DSN accepts writes: {told}")
        raise unreachable(f"no host of the DSN accepts writes: {told}")

    async def _try(self, host: Host, session: Mapping[str, str], wanted: str) -> _Opened:
        connection, timeline = await self._open(host, session, wanted)
        if (why := self.timelines.why_outdated(timeline)) is not None:
            connection.terminate()
            if host not in self._reported:
                self._reported.add(host)
                _log.error(
                    "ALARM: the PostgreSQL server at %s is not used, because %s. If you mean to return to that "
                    "server, and to lose the commits that it lacks, restart this participant",
                    host,
                    why,
                )
            raise unreachable(f"the server is not used, because {why}")
        try:
            if (why := await self.why_not_switch(host, timeline)) is not None:
                raise unreachable(why)
        except BaseException:
            connection.terminate()
            raise
        return connection, timeline, host

    async def why_not_switch(self, host: Host, timeline: Timeline | None) -> str | None:
        """Describes the conflict if `host` has been promoted although the most recent primary is still up."""
        current = self._current
        if host == current or timeline is None or not self.timelines.is_newer(timeline):
            return None
        try:
            async with asyncio.timeout(SURVEY_S):
                connection, its_timeline = await self._open(current, {}, "read-write")
            connection.terminate()
            is_up = self.timelines.is_current(its_timeline)
        except (Unavailable, Misconfigured, _OnlyReads, TimeoutError) as error:
            is_up = isinstance(error.__cause__, asyncpg.TooManyConnectionsError)
        if not is_up or not self.timelines.is_newer(timeline):  # another attempt may have switched meanwhile
            return None
        return f"the standby {host} has been promoted, but the old primary {current} is still running"

    async def _open(self, host: Host, session: Mapping[str, str], wanted: str) -> tuple[Any, Timeline | None]:
        connection = await self._connect(host, session, wanted)
        mark_as_own(connection)
        try:
            async with asyncio.timeout(self._within_s):
                timeline = await timeline_of(connection)
        except (asyncpg.InterfaceError, asyncpg.InternalClientError, OSError) as error:  # includes the timeout
            connection.terminate()
            raise unreachable(f"PostgreSQL stopped answering: {said(error)}") from error
        except BaseException:
            connection.terminate()
            raise
        return connection, timeline

    async def _connect(self, host: Host, session: Mapping[str, str], wanted: str) -> Any:
        try:
            return await asyncpg.connect(
                self._address.driver,
                host=host.name,
                port=host.port,
                timeout=self._within_s,
                server_settings={**self._address.settings, **session},
                target_session_attrs=wanted,
                ssl=ssl.create_default_context() if self._address.system_roots else None,
            )
        except asyncpg.TargetServerAttributeNotMatched:
            raise _OnlyReads("it is read-only") from None
        except (asyncpg.InvalidAuthorizationSpecificationError, asyncpg.InvalidCatalogNameError) as error:
            raise Misconfigured(f"PostgreSQL rejected the connection: {error}") from None
        except asyncpg.ProtocolViolationError as error:
            raise Misconfigured(f"{POOLER}; the error was: {error}") from None
        except TimeoutError as error:
            raise unreachable(f"PostgreSQL did not respond within {self._within_s:g} s") from error
        except (asyncpg.PostgresError, OSError) as error:
            if getattr(error, "sqlstate", None) in (_NO_SUCH_SETTING, _BAD_VALUE):
                raise Misconfigured(f"PostgreSQL rejected a parameter of the DSN: {error}") from None
            where = "" if self.has_several_hosts else f" at {host}"  # `_first` names each host itself
            raise unreachable(f"PostgreSQL cannot be reached{where}: {said(error)}") from error
        except (ValueError, asyncpg.InterfaceError) as error:
            # The DSN is well-formed, so the driver's message quotes no password.
            raise Misconfigured(f"the DSN cannot be used: {error}") from None


async def _give_up(trying: Mapping[asyncio.Task[_Opened], Host]) -> None:
    """Ends the attempts that are no longer needed, and the connections that they have made."""
    for task in trying:
        task.cancel()
    for found in await asyncio.gather(*trying, return_exceptions=True):
        if isinstance(found, tuple):
            found[0].terminate()
