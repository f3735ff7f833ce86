"""Runs saga steps and TCC reservations in ordinary transactions, which keep no connection afterwards.

Besides the operation's own statements, a transaction sends:

    START TRANSACTION; SAVEPOINT outlast; <inserts or claims the branch's row>      one round trip
    RELEASE SAVEPOINT outlast; <changes to Outlast's tables>; COMMIT                one round trip, one sync

The savepoint detects a procedure that commits: XA would have rejected the commit, but here it ends the transaction and
removes the savepoint.

If the client vanishes, the server closes its connection soon after `work_within_s`. Until then, the branch's row and
all rows that the operation has changed stay locked.
"""

import logging
from collections.abc import Sequence
from functools import partial
from time import monotonic

import asyncmy.errors

from outlast.coordinator.protocol.causes import TOO_SLOW

from ..manager import BranchId, Unavailable
from ..operations import Refuse
from ..prepared.branch_rows import KeyTaken
from ..prepared.connection import Dialect
from ..prepared.connection_queue import Rank
from ..prepared.local_transactions import ENDED_BY_OPERATION, Transactions, Work, WritesCommitted
from .branch import MariaDbBranch
from .connections import Connections
from .errors import CHANGED, HELD, LOST, NO_SAVEPOINT, code_of, is_loss, refusal, said
from .idle_timeout import idle_timeout, no_idle_timeout
from .runner import Runner
from .session import Session
from .settings import MariaDbSettings
from .work import why_not_prepared

_log = logging.getLogger(__name__)


class MariaDbTransactions(Transactions):
    """Runs operations through `runner`, within the time limits of `settings`."""

    def __init__(self, connections: Connections, dialect: Dialect, runner: Runner, settings: MariaDbSettings) -> None:
        super().__init__(connections, dialect)
        self._runner, self._settings = runner, settings

    async def _run[T](self, key: BranchId, expires_s: float, take: str, work: Work[T], rank: Rank) -> T:
        transaction = _Plain(self._settings, take)
        return await self._runner.run(key, expires_s, transaction, partial(self._work, key, work), rank=rank)

    async def _work[T](self, key: BranchId, work: Work[T], session: Session, within_s: float) -> T:
        result, changes = await self._operate(key, work, session, within_s)
        try:
            await self._commit(key, changes, session)
        except Refuse as error:
            if error.reason == ENDED_BY_OPERATION and session.wrote_outside:
                raise WritesCommitted from error
            raise
        return result

    async def store(self, key: BranchId, expires_s: float, *changes: str) -> None:
        """Changes Outlast's tables in a transaction that runs no operation."""

        async def store(session: Session, _within_s: float) -> None:
            await self._commit(key, changes, session)

        await self._runner.run(key, expires_s, _Plain(self._settings, ""), store)

    async def _operate[T](
        self, key: BranchId, work: Work[T], session: Session, within_s: float
    ) -> tuple[T, Sequence[str]]:
        """Like `Runner.operate`, but also detects a failed operation that had already ended the transaction."""
        branch = MariaDbBranch(*key, session)
        try:
            return await self._runner.operate(session, branch, partial(work, branch, session, within_s))
        except Refuse as error:
            failed = None if branch.failure is None else refusal(branch.failure)
            # Only a procedure can end the transaction. So does a deadlock, but then everything was rolled back.
            if not branch.calls or session.closed or (failed is not None and failed.retryable):
                raise
            try:
                await session.script("RELEASE SAVEPOINT outlast")
            except asyncmy.errors.MySQLError as missing:
                if code_of(missing) == NO_SAVEPOINT:
                    raise _has_ended(key) from error
            raise

    async def _commit(self, key: BranchId, changes: Sequence[str], session: Session) -> None:
        """Applies `changes` to Outlast's tables, and commits the branch's transaction.

        Raises `Unavailable` if the outcome is unknown, and `Refuse` if the operation had already ended the transaction.
        """
        try:
            await session.script("RELEASE SAVEPOINT outlast", *changes, no_idle_timeout(session), "COMMIT")
        except (asyncmy.errors.MySQLError, *LOST) as error:
            if is_loss(error) or session.failed_at == len(changes) + 2:
                # The commit may have happened, or may still happen. Only a later query can tell.
                raise Unavailable(
                    f"the connection was lost while the branch was being updated: {said(error)}"
                ) from error
            if code_of(error) == NO_SAVEPOINT:
                raise _has_ended(key) from error
            raise why_not_prepared(error, session.failed_at - 1, key) from error


class _Plain:
    """An ordinary transaction that begins by claiming the branch's row with the statement `take`."""

    def __init__(self, settings: MariaDbSettings, take: str) -> None:
        self._settings, self._take = settings, take

    async def begin(self, session: Session) -> None:
        """Begins the transaction. Raises `KeyTaken` if the row is not in the expected state."""
        limit = idle_timeout(session, self._settings)
        began_s = monotonic()
        try:
            changed = await session.begin(limit, "START TRANSACTION", "SAVEPOINT outlast", *filter(None, [self._take]))
        except asyncmy.errors.MySQLError as error:
            if code_of(error) == CHANGED:
                raise KeyTaken from error
            if code_of(error) in HELD and (locked := refusal(error)) is not None:
                raise locked from error
            raise
        if self._take and not changed:
            raise KeyTaken
        if not session.flavor.limits_writes and monotonic() - began_s > self._settings.statement_within_s:
            # `take` may have found the saga open, and then stalled until the saga had ended and its rows were pruned.
            raise Refuse(TOO_SLOW, retryable=True)

    async def roll_back(self, session: Session) -> None:
        """Rolls back the transaction."""
        await session.script(no_idle_timeout(session), "ROLLBACK")


def _has_ended(key: BranchId) -> Refuse:
    _log.error(
        "ALARM: the operation of branch %s of %s ended the transaction in its database, so part of its work may be "
        "committed: remove START TRANSACTION, COMMIT, ROLLBACK and schema changes from the procedures that it calls",
        key.branch,
        key.gid,
    )
    return Refuse(ENDED_BY_OPERATION)
