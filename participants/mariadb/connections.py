"""The two connection pools of a database: one for operations, and one for decisions and bookkeeping."""

import logging
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

import asyncmy.errors

from ..manager import Unavailable, unreachable
from ..prepared.attempts import Attempts
from ..prepared.connection import Changed, Locked
from ..prepared.connection_queue import Busy, Rank
from ..prepared.database import Misconfigured
from .checks import check, has_table, why_not_ready
from .dial import connect
from .dsn import Address
from .errors import CHANGED, HELD, LOST, NO_SUCH_THREAD, code_of, is_loss, said, unavailable
from .flavor import Flavor
from .names import Xid
from .pool import Pool
from .session import Session
from .settings import MariaDbSettings

_log = logging.getLogger(__name__)


class Connections:
    """The pool `workers` runs operations. The pool `finishers` runs statements that must never wait for an operation.

    spare: returns how many more connections prepared branches may keep. That many extra may stay open while idle.
    on_timeout: called whenever a statement is abandoned because the server has not answered in time.
    """

    def __init__(
        self,
        address: Address,
        settings: MariaDbSettings,
        *,
        left_alone: frozenset[str],
        accept_unsafe: bool,
        spare: Callable[[], int],
        on_timeout: Callable[[], None],
    ) -> None:
        self._address, self._settings, self._on_timeout = address, settings, on_timeout
        self._left_alone, self._accept_unsafe = left_alone, accept_unsafe
        self._sessions: weakref.WeakSet[Session] = weakref.WeakSet()
        self._server: str | None = None
        self.generation = 0
        """Increases when a new connection has a different value of `flavor.SERVER`, as after a restart or failover."""
        attempts = Attempts(self._connect)
        self.connect = attempts.connect
        """Opens a connection outside the pools. Raises `Unavailable`."""
        self.workers = Pool(settings.work_connections, attempts.connect, spare=spare)
        self.finishers = Pool(settings.finish_connections, attempts.connect)

    @property
    def flavor(self) -> Flavor:
        """The kind of server that has answered last, or the one that the DSN names until then."""
        return self._address.flavor

    async def _dial(self, *, first: bool = False) -> Session:
        session = await connect(self._address, self._settings, first=first)
        self._address = replace(self._address, flavor=session.flavor)
        session.on_timeout = self._on_timeout
        return session

    async def open(self) -> None:
        """Connects, checks the server, and creates missing tables. Raises `Misconfigured` or `Unavailable`."""
        session = await self._dial(first=True)
        try:
            await check(
                session,
                connections=self._settings.connections,
                left_alone=self._left_alone,
                accept_unsafe=self._accept_unsafe,
            )
        finally:
            await session.quit()

    async def close(self) -> None:
        """Closes both pools."""
        await self.workers.close()
        await self.finishers.close()

    async def _connect(self) -> Session:
        session = await self._dial()
        try:
            await session.require_direct()
        except Misconfigured as error:
            raise unreachable(str(error)) from error  # the server passed this check at startup
        except (asyncmy.errors.MySQLError, *LOST) as error:
            session.close()
            raise unavailable("could not set up a connection", error) from error
        if session.server != self._server:
            self._server, self.generation = session.server, self.generation + 1
        self._leave_other_servers(session)
        self._sessions.add(session)
        return session

    def _leave_other_servers(self, newest: Session) -> None:
        """Closes the connections that still lead to the old primary, once the address leads to a new one."""
        if stale := [each for each in self._sessions if each.host != newest.host and not each.closed]:
            _log.warning("the DSN now points to another server; closing %d connections to the previous one", len(stale))
            for each in stale:
                each.close()

    @asynccontextmanager
    async def borrow(self, what: str, rank: Rank, within_s: float | None = None) -> AsyncIterator[Session]:
        """Lends a connection for a few short statements.

        what: the start of the error message if a statement fails.
        within_s: the longest wait, for a caller that already holds a connection. Other callers wait indefinitely:
            giving up would waste completed work, and statement timeouts ensure that connections come back soon.
        """
        try:
            session = await self.finishers.acquire(within_s, rank)
        except Busy:
            raise Unavailable(f"{what}: no connection was free within {within_s:g} s") from None
        try:
            yield session
        except (asyncmy.errors.MySQLError, *LOST) as error:
            if is_loss(error):
                session.close()
                raise unavailable(f"{what}: the connection was lost", error) from error
            if code_of(error) in HELD or code_of(error) == CHANGED:
                kind = Changed if code_of(error) == CHANGED else Locked
                raise kind(f"{what}: {said(error)}") from error
            raise unavailable(what, error) from error
        except BaseException:
            session.close()
            raise
        finally:
            self.finishers.release(session)

    async def why_not_ready(self, *tables: str) -> str | None:
        """Creates any missing `tables`. Returns None if they are usable, or else the problem and its remedy."""
        async with self.borrow(f"could not check for {' and '.join(tables)}", Rank.LISTING) as session:
            return await why_not_ready(session, *tables)

    async def has_table(self, name: str) -> bool:
        """Returns whether a table exists. A table on which this user has no privileges appears to be missing."""
        async with self.borrow(f"could not check for {name}", Rank.LISTING) as session:
            return await has_table(session, name)

    async def end(self, session: Session) -> None:
        """Kills an abandoned connection, so that it does not hold locks until the server notices that it is gone."""
        try:
            await self.kill(session.id, on=session.server)
        except Unavailable as error:
            _log.info("could not kill connection %d: %s", session.id, error)

    async def kill(self, number: int, within_s: float | None = None, *, on: str | None = None) -> None:
        """Kills a connection, possibly another user's. Raises `Unavailable`. For `within_s`, see `borrow`.

        on: the connection's server, for an ID that is not fresh from a query. After a restart or a failover, the same
            ID belongs to somebody else.
        """
        what = (
            f"could not kill connection {number} (the participant's user needs {self.flavor.kill_privilege} to kill "
            "other users' connections)"
        )
        async with self.borrow(what, Rank.ROLL_BACK, within_s) as session:
            try:
                if on in (None, session.server):
                    await session.run(f"KILL {number}")
            except asyncmy.errors.MySQLError as error:
                if code_of(error) != NO_SUCH_THREAD:
                    raise

    def is_another(self, number: int, xid: Xid) -> bool:
        """Returns whether connection `number` is one of ours that does not hold the branch `xid`.

        A restarted server reuses connection ids, so the id in a branch's name may now belong to another connection.
        """
        return any(session.id == number and session.holds != xid and not session.closed for session in self._sessions)
