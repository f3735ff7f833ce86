"""Runs operations, each in a transaction on its own connection, and maps their failures to refusals.

The module `work` prepares such a transaction for two-phase commit. The module `local_transactions` commits it
immediately, for a saga step or a TCC reservation.

Any failed statement rolls back the whole transaction, because after most errors MariaDB would continue with the partial
work.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import asyncmy.errors

from outlast.coordinator.protocol.causes import CONNECTION_LOST, TOO_SLOW

from ..blockers import NoLock
from ..failed_operations import forget, remember
from ..lost_tables import table_missing
from ..manager import BranchId, Unavailable, unreachable
from ..operations import Refuse, refusal_of
from ..prepared.branch_rows import KeyTaken
from ..prepared.connection import Dialect
from ..prepared.connection_queue import Busy, Rank
from ..prepared.lock_watch import AtWork, LockWatch, Wait
from ..prepared.outbox import publications
from ..prepared.settings import time_to_work_s
from ..timeouts import report_slow_statement
from ..tracebacks import log_exception, name_of_work
from .branch import MariaDbBranch
from .checks import Fitness
from .connections import Connections
from .errors import (
    INTERRUPTED,
    LOST,
    NAMES_ITS_OBJECT,
    STATEMENT_TIMEOUT,
    code_of,
    is_loss,
    lacks_own_table,
    refusal,
    said,
    unavailable,
)
from .kept_connections import KeptConnection, KeptConnections
from .restarts import Restarts
from .session import Session
from .settings import MariaDbSettings

_log = logging.getLogger(__name__)


class Transaction(Protocol):
    """How to begin and roll back one kind of transaction. Both methods raise the driver's errors."""

    async def begin(self, session: Session) -> None:
        """Begins the transaction. May also raise `Refuse` or `KeyTaken`."""
        ...

    async def roll_back(self, session: Session) -> None:
        """Rolls back the transaction, which the server may already have done. The rollback is the last statement."""
        ...


class Runner:
    """Runs the work of branches. `watch` identifies the holders of the locks that the branches wait for."""

    def __init__(
        self,
        settings: MariaDbSettings,
        connections: Connections,
        watch: LockWatch,
        *,
        kept: KeptConnections,
        fitness: Fitness,
        restarts: Restarts,
        dialect: Dialect,
    ) -> None:
        self._settings, self._connections, self._watch, self._dialect = settings, connections, watch, dialect
        self._kept, self._fitness, self._restarts = kept, fitness, restarts

    async def run[T](
        self,
        key: BranchId,
        expires_s: float,
        transaction: Transaction,
        work: Callable[[Session, float], Awaitable[T]],
        *,
        rank: Rank = Rank.LOOK,
    ) -> T:
        """Calls `work` with a connection and the operation's time limit in seconds, and returns its result.

        If the connection holds a prepared branch afterwards, it is kept. If `work` raises, the transaction is rolled
        back and the exception propagates. A `Refuse` for a lock timeout then names the lock's holder.

        expires_s: when the coordinator gives up, by the event loop's clock. Raises `Expired` if the work has not begun
            by then.
        rank: the priority for a connection. Work that ends a branch must go first, or new work would keep taking
            resources that are never released.
        """
        wait_s = min(time_to_work_s(self._settings, expires_s), self._settings.acquire_within_s)
        try:
            session = await self._connections.workers.acquire(wait_s, rank, branch=key)
        except Busy:
            time_to_work_s(self._settings, expires_s)  # raises `Expired` instead if the coordinator has given up
            raise Refuse("busy", retryable=True) from None
        try:
            within_s = time_to_work_s(self._settings, expires_s)
        except BaseException:
            self._connections.workers.release(session)
            raise
        run_on = partial(self._run_on, key=key, within_s=within_s, transaction=transaction, work=work, rank=rank)
        try:
            return await run_on(session)
        except _Stale:
            # The connection was closed while idle, for example by a server restart.
            try:
                session = await self._connections.connect()
            except BaseException:
                self._connections.workers.leave()
                raise
        try:
            return await run_on(session)
        except _Stale as error:
            self._connections.workers.leave()
            raise unreachable(f"{session.flavor.name} closes new connections immediately: {error}") from error

    async def _run_on[T](
        self,
        session: Session,
        *,
        key: BranchId,
        within_s: float,
        transaction: Transaction,
        work: Callable[[Session, float], Awaitable[T]],
        rank: Rank,
    ) -> T:
        """Runs the work on `session`, and then releases or keeps the connection, unless `_Stale` is raised."""
        at_work = self._watch.begin(session.id, key)
        stale = False
        try:
            await self._begin(session, transaction, None if rank is Rank.COMMIT else at_work)
            self._fitness.require()
            return await work(session, within_s)
        except _Stale:
            stale = True
            raise
        except Refuse as error:
            refuse = error
            await self._roll_back(session, transaction, key)
        except KeyTaken:
            await self._roll_back(session, transaction, key)
            raise
        except BaseException:
            session.close()
            raise
        finally:
            self._watch.end(at_work)
            if not stale:
                await self._give_back(session, key)
        raise await self._watch.explain(refuse, at_work)

    async def _begin(self, session: Session, transaction: Transaction, new: AtWork | None) -> None:
        """Begins the transaction. Raises `_Stale` if the connection was lost, which leaves nothing behind.

        new: the branch, if this is new work. None for work that finishes an earlier branch, which need not wait for
            branches from before a restart.
        """
        try:
            holder = None if new is None else await self._restarts.holder(session)
            await self._fitness.look(session)
            await transaction.begin(session)  # before the refusal below, because work that is already done has a row
            if new is not None and holder is not None:
                new.wait, new.seen_s = Wait(None, holder), asyncio.get_running_loop().time()
                raise NoLock
        except (asyncmy.errors.MySQLError, *LOST) as error:
            session.close()
            if is_loss(error):
                raise _Stale(said(error)) from error
            raise unavailable("could not begin a branch", error) from error

    async def _give_back(self, session: Session, key: BranchId) -> None:
        if session.holds is not None and not session.closed:
            self._connections.workers.leave()
            await self._kept.keep(key, KeptConnection(session, session.holds))
            return
        try:
            await session.tidy()
        finally:
            self._connections.workers.release(session)
        if session.closed:
            await self._connections.end(session)

    async def _roll_back(self, session: Session, transaction: Transaction, key: BranchId) -> None:
        """Rolls back the transaction, and closes the connection if the rollback is uncertain."""
        if session.closed:
            return
        try:
            await transaction.roll_back(session)
            await self._fitness.check_rollback(session, key)
        except (asyncmy.errors.MySQLError, *LOST) as error:
            _log.info("closed a connection because a refused branch could not be rolled back: %s", said(error))
            session.close()

    async def operate[T](self, session: Session, branch: MariaDbBranch, operation: Callable[[], Awaitable[T]]) -> T:
        """Runs an operation and returns its result. Any failure of the operation is raised as `Refuse`."""
        key = BranchId(branch.gid, branch.branch)
        forget(key)
        try:
            result = await operation()
            branch.end()
            if branch.failure is not None:
                _log.info(
                    "the operation of branch %s of %s continued after an error or a rollback, but a %s participant "
                    "cannot roll back only part of a branch, so the whole branch is refused",
                    key.branch,
                    key.gid,
                    branch.flavor.name,
                )
                raise _reported(branch.failure, key, is_disconnected=session.closed)
            if session.closed:
                raise Refuse(CONNECTION_LOST, retryable=True)
            await branch.require_no_rollback()
            if branch.calls:
                await session.select_own_database()
            if branch.events:
                # Events are inserted last, while the branch holds its locks, so that they are numbered in commit order.
                for insert in publications(self._dialect, branch.events):
                    await session.script(insert)
            return result
        except Refuse:
            raise
        except TimeoutError as error:
            session.close()
            raise Refuse(TOO_SLOW, retryable=True) from error
        except (Exception, SystemExit) as error:  # an operation may only fail its own branch
            failure = branch.failure
            # A task group cancels its other tasks because of the error, so a cancellation explains nothing.
            if failure is None or isinstance(failure, asyncio.CancelledError):
                raise _reported(error, key, is_disconnected=False) from error
            if isinstance(failure, Refuse) and not _follows_from(error, failure):
                # The refusal may be for a rollback that this error has caused.
                log_exception(_log, "unhandled exception in %s", key, error)
            # The statement's original error is more informative than the exception that the operation turned it into.
            raise _reported(failure, key, is_disconnected=session.closed) from error
        finally:
            branch.end()
            session.changed = session.changed or branch.leaves


class _Stale(Exception):
    """The connection was lost before anything was begun on it."""


def _reported(error: BaseException, key: BranchId, *, is_disconnected: bool) -> Refuse | Unavailable:
    """Like `operation_failed`, but also logs the cause of a `connection_lost`.

    is_disconnected: `error` has closed the branch's connection. Otherwise the operation's own code has raised it, for
        example because another server is down.
    """
    if is_loss(error):
        if is_disconnected:
            _log.warning("%s lost its database connection: %s", name_of_work(key), said(error))
        else:
            remember(key, error, CONNECTION_LOST)
            log_exception(_log, "%s failed with an error that can be retried", key, error)
    return operation_failed(error, key)


def _follows_from(error: BaseException | None, earlier: BaseException) -> bool:
    """Whether `earlier` is in the chain of exceptions that ends with `error`."""
    seen: set[int] = set()  # a chain of causes can have a cycle
    while error is not None and error is not earlier and id(error) not in seen:
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return error is earlier


def operation_failed(error: BaseException, key: BranchId) -> Refuse | Unavailable:
    """Returns the refusal for an exception that an operation raised, unless the operation is not at fault."""
    if isinstance(error, Refuse):
        return error
    if is_loss(error):
        return Refuse(CONNECTION_LOST, retryable=True)
    if lacks_own_table(error):
        return table_missing(said(error))
    if code_of(error) in NAMES_ITS_OBJECT:
        _log.info("a statement in branch %s of %s failed: %s", key.branch, key.gid, said(error))
    elif code_of(error) in (STATEMENT_TIMEOUT, INTERRUPTED):
        report_slow_statement(key, said(error))
    return refusal(error) or refusal_of(error, key)
