"""Raises an alarm if a participant starts to use another database, for example because it has the wrong DSN.

The change may be intended, as after a major upgrade, so nothing is refused. This is soft state: a change goes unnoticed
if the current leader has not used the participant before it.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Final, NamedTuple

from ..ledger.verdicts import Participant
from .questions import NoAnswer

_log = logging.getLogger(__name__)

RECHECK_S: Final = 5.0
"""How often a participant that is in use is asked again which database it uses. Transactions do not wait for that."""

_DESCRIPTION_LIMIT: Final = 500


class _Seen(NamedTuple):
    epoch: int
    database: str
    changed_at_ms: int | None = None


class DatabaseChanges:
    """The database that each participant has last reported to this node. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}
        self._due_at: dict[str, float] = {}
        self._queries: dict[str, asyncio.Task[None]] = {}

    def watch(self, participant: Participant, epoch: int, query: Callable[[], Awaitable[dict[str, Any]]]) -> None:
        """Run `query` in the background, if the participant reports its database and has not been asked recently.

        query: gets a response to `GET /branches`, or raises `NoAnswer`.
        """
        name, loop = participant.name, asyncio.get_running_loop()
        if name not in self._seen or name in self._queries or loop.time() < self._due_at.get(name, -inf):
            return

        async def compare() -> None:
            with contextlib.suppress(NoAnswer):  # delivery reports a participant that does not respond
                self._compare(name, epoch, (await query()).get("database"))

        def ended(task: asyncio.Task[None]) -> None:
            del self._queries[name]
            if not task.cancelled() and (error := task.exception()) is not None:
                _log.critical("unhandled exception while checking the database of %s", name, exc_info=error)

        self._due_at[name] = loop.time() + RECHECK_S
        self._queries[name] = loop.create_task(compare())
        self._queries[name].add_done_callback(ended)

    def registered(self, name: str) -> None:
        """Ask the participant again at its next transaction, because it may have restarted on another database."""
        self._due_at.pop(name, None)

    async def stop(self) -> None:
        """Cancel the queries in progress."""
        for query in self._queries.values():
            query.cancel()
        await asyncio.gather(*self._queries.values(), return_exceptions=True)

    def note(self, name: str, epoch: int, reported: object) -> None:
        """Record the optional field `database` of a participant's response to somebody else's query."""
        self._due_at[name] = asyncio.get_running_loop().time() + RECHECK_S
        self._compare(name, epoch, reported)

    def _compare(self, name: str, epoch: int, reported: object) -> None:
        if not isinstance(reported, str):
            return
        database, before = reported[:_DESCRIPTION_LIMIT], self._seen.get(name)
        if before is None or before.epoch != epoch:  # another leader may have reported the change long ago
            self._seen[name] = _Seen(epoch, database)
        elif database != before.database:
            self._seen[name] = _Seen(epoch, database, time.time_ns() // 1_000_000)
            _log.error(
                "ALARM: participant %s now uses the database %r instead of %r. Unless you have moved its data, check "
                "whether it has the wrong DSN, has lost its disk or its outlast_* tables, or shares its name or "
                "its URL with another service",
                name,
                database,
                before.database,
            )

    def forget(self, name: str) -> None:
        """Let the name of an unregistered participant be reused with any database."""
        self._seen.pop(name, None)
        self._due_at.pop(name, None)

    def changed_at_ms(self, name: str) -> int | None:
        """When the last change was noticed, in Unix milliseconds."""
        seen = self._seen.get(name)
        return None if seen is None else seen.changed_at_ms
