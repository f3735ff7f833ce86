"""Finds the holders of the locks that branches wait for. This must happen during the wait, as no database knows later.

A branch that meets no lock pays nothing. One timer watches all running branches. Only if one of them has been running
for a while is the database queried, on another connection and once for all of them.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from ..blockers import Blockers, NoLock, branch_that_holds, refusal
from ..manager import Blocker, BranchId, Holder, InDoubt, Unavailable
from ..operations import Refuse

_log = logging.getLogger(__name__)

_LOOKS: Final = 3
"""The number of checks within one lock timeout. One check may come too early, and another too late."""
_EVERY_S: Final = 0.7
"""The longest interval between two checks, so that operators see current data."""
_REST: Final = 9
"""The pause after a check, as a multiple of its duration, so that checks do not burden a busy database."""
_REST_LIMIT_S: Final = 1.0
_GUESS_WITHIN_S: Final = 0.1
"""The time limit for guessing a holder. While a refusal is delayed, its transaction holds locks in other databases."""


class Wait(NamedTuple):
    """The lock that a connection waits for. `table` is None if unknown."""

    table: str | None
    holder: Holder


@dataclass(slots=True)
class AtWork:
    """A branch that is running on a connection. `wait` is its last observed lock wait, seen at `seen_s`.

    Times are on the loop's clock.
    """

    connection: int
    branch: BranchId
    began_s: float
    wait: Wait | None = None
    seen_s: float = 0.0

    @property
    def began_at(self) -> float:
        """The branch's start as a Unix timestamp."""
        return time.time() - (asyncio.get_running_loop().time() - self.began_s)


class LockWatch:
    """Watches the connections of one database on which branches are running.

    find: returns the lock wait of each of these connections that is waiting. Raises `Unavailable`.
    prepared: lists the prepared branches, oldest first. Raises `Unavailable`.
    lock_within_s: the lock timeout of a branch.
    """

    def __init__(
        self,
        find: Callable[[Sequence[int]], Awaitable[Mapping[int, Wait]]],
        prepared: Callable[[], Awaitable[Sequence[InDoubt]]],
        lock_within_s: float,
    ) -> None:
        self._find, self._prepared, self._lock_within_s = find, prepared, lock_within_s
        self._every_s = min(_EVERY_S, lock_within_s / _LOOKS)
        self._at_work: dict[int, AtWork] = {}
        self._blockers = Blockers()
        self._looked_s = 0.0
        """The start of the last successful check."""
        self._rests_until_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._looking: asyncio.Task[None] | None = None

    def begin(self, connection: int, branch: BranchId) -> AtWork:
        """Watches the branch on this connection until `end` is called."""
        loop = asyncio.get_running_loop()
        work = self._at_work[connection] = AtWork(connection, branch, loop.time())
        if self._timer is None:
            self._timer = loop.call_later(self._every_s, self._tick)
        return work

    def end(self, work: AtWork) -> None:
        """Stops watching a branch."""
        # A restarted server may have reused the connection's id.
        if self._at_work.get(work.connection) is work:
            del self._at_work[work.connection]

    def on(self, connection: int) -> AtWork | None:
        """The branch that works on this connection."""
        return self._at_work.get(connection)

    async def explain(self, refuse: Refuse, work: AtWork) -> Refuse:
        """Adds the lock holder to the refusal of a branch that could not get a lock. Other refusals are unchanged.

        If no check has seen the holder, the best guess is a branch that was prepared before this one started.
        """
        if not isinstance(refuse, NoLock):
            return refuse
        # The branch waited for the whole timeout, so a wait observed in that period is this one and not an earlier one.
        since_s = asyncio.get_running_loop().time() - self._lock_within_s
        wait = work.wait if refuse.waited and work.seen_s > since_s else None
        holder = await self._guess(work.began_at) if wait is None else wait.holder
        self._blockers.refused(holder)
        return refusal(None if wait is None else wait.table, holder, time.time(), work.branch)

    async def _guess(self, before: float) -> Holder | None:
        try:
            async with asyncio.timeout(_GUESS_WITHIN_S):
                listed = await self._prepared()
        except (TimeoutError, Unavailable) as error:
            _log.debug("cannot find out who held a lock: %s", error)
            return None
        if not listed or listed[0].prepared_at > before:
            return None
        oldest = listed[0]
        return branch_that_holds(BranchId(oldest.gid, oldest.branch), oldest.prepared_at, sure=False)

    def blockers(self) -> Sequence[Blocker]:
        """Returns the current and recent holders of contended locks."""
        waits = [work.wait for work in self._at_work.values() if work.seen_s == self._looked_s]
        return self._blockers.shown(wait.holder for wait in waits if wait is not None)

    async def close(self) -> None:
        """Stops the checks."""
        if self._timer is not None:
            self._timer.cancel()
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.wait([self._looking])

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        now_s, works = loop.time(), list(self._at_work.values())
        is_due = self._looking is None and now_s >= self._rests_until_s
        if is_due and any(work.began_s <= now_s - self._every_s for work in works):
            self._looking = loop.create_task(self._look(works))
        self._timer = loop.call_later(self._every_s, self._tick) if self._at_work else None

    async def _look(self, works: Sequence[AtWork]) -> None:
        loop = asyncio.get_running_loop()
        asked_s = loop.time()
        try:
            found = await self._find([work.connection for work in works])
            for work in works:
                if work.connection in found:
                    work.wait, work.seen_s = found[work.connection], asked_s
            self._looked_s = asked_s
        except Unavailable as error:
            _log.debug("cannot find out who holds locks: %s", error)
        finally:
            self._looking = None
            self._rests_until_s = loop.time() + min(_REST * (loop.time() - asked_s), _REST_LIMIT_S)
