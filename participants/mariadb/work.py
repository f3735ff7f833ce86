"""Runs the operations of two-phase commit branches, and prepares the branches.

Besides the operation's own statements, a successful branch sends:

    XA START <xid>                                            one round trip
    INSERT <marker>; XA END <xid>; XA PREPARE <xid>           one round trip, one sync
    XA COMMIT <xid> (`decisions`)                             one round trip, one sync

All of these use one connection, which holds the branch and is kept aside until the decision (`kept_connections`).
The first round trip also sets the `idle_timeout`, and the second clears it.

If a branch runs only plain SELECTs and the session's write counters are unchanged, the branch is rolled back and
recorded as read-only. MySQL also counts writes to a query's internal temporary tables; such a branch is prepared.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

import asyncmy.errors

from outlast.coordinator.protocol.messages import Gid, Prepare, Prepared, ReadOnly, Vote

from ..manager import BranchId, Unavailable
from ..operations import Operations, Refuse, refused
from ..prepared.branch_rows import KeyTaken
from ..rules.branch import FORGOTTEN_REASON
from .branch import MariaDbBranch, Parameters
from .dialect import marker_statements
from .errors import (
    ALREADY_ENDED,
    CHANGED,
    CHECK_FAILED,
    DUPLICATE_KEY,
    LOCK_TIMEOUT,
    LOST,
    NO_SUCH_XID,
    NOT_NULL,
    STATEMENT_TIMEOUT,
    code_of,
    is_loss,
    said,
    unavailable,
)
from .idle_timeout import idle_timeout, no_idle_timeout
from .ignored_rollbacks import RollbackCounter
from .names import Xid, text, xid_of
from .runner import Runner, operation_failed
from .session import Session
from .settings import MariaDbSettings

_WROTE: Final = (
    "SELECT SUM(variable_value) FROM {}.session_status"
    " WHERE variable_name IN ('HANDLER_WRITE', 'HANDLER_UPDATE', 'HANDLER_DELETE')"
)


class Work:
    """Prepares branches in `database`, running their operations through `runner`."""

    def __init__(self, database: str, operations: Operations, settings: MariaDbSettings, runner: Runner) -> None:
        self._database, self._operations, self._settings, self._runner = database, operations, settings, runner

    async def run(self, message: Prepare, gid: Gid, expires_s: float) -> Vote | None:
        """Runs the operation. See `PreparedDatabase.work`."""
        key = BranchId(message.gid, message.branch)
        transaction = Xa(key, self._database, self._settings)
        try:
            return await self._runner.run(key, expires_s, transaction, partial(self._work, key, message.payload, gid))
        except Refuse as error:
            return refused(key, error)
        except KeyTaken:
            return None

    async def _work(self, key: BranchId, payload: bytes, gid: Gid, session: Session, within_s: float) -> Vote:
        xid, most = session.holds, self._settings.result_limit_bytes
        assert xid is not None, "the transaction has begun"
        runs = _Counted(session)
        branch = MariaDbBranch(key.gid, key.branch, runs, RollbackCounter(session.last_rows))

        async def operation() -> tuple[bytes | None, bool]:
            result = await self._operations.result(branch, payload, within_s=within_s, most=most)
            return result, not branch.only_reads or bool(branch.events) or await runs.wrote()

        result, wrote = await self._runner.operate(session, branch, operation)
        shown = None if result is None else result.decode()
        if not wrote:
            await self._keep_read_only(session, xid, gid, key.branch, shown)
            return ReadOnly(gid=key.gid, branch=key.branch, result=result)
        marker = marker_statements(session.flavor, xid, gid, shown)
        try:
            await session.script(*marker, no_idle_timeout(session), f"XA END {xid.sql}", f"XA PREPARE {xid.sql}")
        except (asyncmy.errors.MySQLError, *LOST) as error:
            if is_loss(error):
                # The prepare may have happened, or may still happen. Only a later query can tell.
                raise Unavailable(
                    f"the connection was lost while the branch was being prepared: {said(error)}"
                ) from error
            raise why_not_prepared(error, session.failed_at, key) from error
        return Prepared(gid=key.gid, branch=key.branch, result=result)

    async def _keep_read_only(self, session: Session, xid: Xid, gid: Gid, branch: str, result: str | None) -> None:
        """Rolls back the branch and records it as read-only. Raises `KeyTaken` or `Unavailable`."""
        values = ", ".join((text(gid.cluster), str(gid.number), text(branch), text(result)))
        keep = f"INSERT INTO outlast_branches(cluster, number, branch, result, state) VALUES ({values}, 'read_only')"  # noqa: S608
        try:
            await session.script(no_idle_timeout(session), f"XA END {xid.sql}", f"XA ROLLBACK {xid.sql}", keep)
            session.holds = None
        except (asyncmy.errors.MySQLError, *LOST) as error:
            code = code_of(error)
            if code in (DUPLICATE_KEY, LOCK_TIMEOUT, STATEMENT_TIMEOUT):
                raise KeyTaken from error
            session.close()
            raise unavailable("could not record a read-only branch", error) from error


class Xa:
    """An XA transaction under the branch's name.

    settings: determine the idle timeout. A sandbox has none, because a test may pause in a debugger.
    """

    def __init__(self, key: BranchId, database: str, settings: MariaDbSettings | None = None) -> None:
        self._key, self._database, self._settings = key, database, settings

    def xid_on(self, session: Session) -> Xid:
        """Returns the transaction's XA name on this connection."""
        return xid_of(*self._key, database=self._database, connection=session.id)

    async def begin(self, session: Session) -> None:
        """Begins the transaction, and records that the connection holds it."""
        xid = session.holds = self.xid_on(session)
        limits = [] if self._settings is None else [idle_timeout(session, self._settings)]
        await session.begin(*limits, f"XA START {xid.sql}")

    async def roll_back(self, session: Session) -> None:
        """Rolls back the transaction, whatever its state."""
        xid = self.xid_on(session)
        try:
            await session.script(f"XA END {xid.sql}")
        except asyncmy.errors.MySQLError as error:
            if code_of(error) not in ALREADY_ENDED:
                raise
            # A deadlock already rolled back the transaction, or XA END ran before a failed prepare.
        try:
            await session.script(no_idle_timeout(session), f"XA ROLLBACK {xid.sql}")
        except asyncmy.errors.MySQLError as error:
            if code_of(error) != NO_SUCH_XID:
                raise
            # A failed prepare discards the transaction.
        session.holds = None


def why_not_prepared(error: BaseException, failed_at: int, key: BranchId) -> Exception:
    """Returns the exception for a failure in a branch's final statements.

    failed_at: 0 for the marker, and 1 for the `floor_check` that may follow it.
    """
    code = code_of(error)
    if failed_at == 0 and code in (DUPLICATE_KEY, CHANGED, LOCK_TIMEOUT, STATEMENT_TIMEOUT):
        return KeyTaken()
    if failed_at in (0, 1) and code in (NOT_NULL, CHECK_FAILED):
        return Refuse(FORGOTTEN_REASON)
    return operation_failed(error, key)


class _Counted:
    """Runs an operation's statements, and tracks the session's write counters if the branch may be read-only."""

    def __init__(self, session: Session) -> None:
        self._session, self.address, self.flavor = session, session.address, session.flavor
        self._before: float | None = None
        self._first = True

    async def run(self, sql: str, parameters: Parameters = ()) -> tuple[int, int, Sequence[tuple[object, ...]] | None]:
        """Runs one statement, and remembers whether it was the first."""
        if self._first and sql.lstrip()[:6].upper() == "SELECT":
            # Perhaps there will be nothing but queries; a function in one of them may write.
            self._before = await self._written()
        self._first = False
        ran = await self._session.run(sql, parameters)
        self.outcome = self._session.outcome
        return ran

    async def wrote(self) -> bool:
        """Returns whether anything was written since the first statement began, or True if that is unknown."""
        if self._first:
            return False
        return self._before is None or await self._written() != self._before

    async def _written(self) -> float:
        return float((await self._session.rows(_WROTE.format(self.flavor.system)))[0][0])
