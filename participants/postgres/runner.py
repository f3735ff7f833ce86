"""Runs operations in PostgreSQL, each in a transaction on its own connection, and maps their errors to refusals.

The module `work` prepares such a transaction for two-phase commit. The module `local_transactions` commits it
immediately, for a saga step or a TCC reservation.

The session's application_name is set to the branch's name for exactly as long as the transaction lasts. That identifies
the connection if the client dies. And because PostgreSQL reports every change of application_name to the client, it
also shows, at no cost, whether the operation has ended its transaction.

The settings that an operation changes end with its transaction, through a rollback or through RESET ALL as the last
statement. A later reset would be too late: the next transaction takes its isolation level from the settings when it
begins, and this one must wait for standbys whatever the operation has set. The operation's deferred triggers run before
the reset, and can read its settings.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import asyncpg

from outlast.coordinator.protocol.causes import CONNECTION_LOST, TOO_SLOW

from ..failed_operations import forget, remember
from ..lost_tables import table_missing
from ..manager import BranchId, Unavailable
from ..operations import Refuse, refusal_of
from ..prepared.branch_rows import KeyTaken
from ..prepared.connection import Dialect
from ..prepared.connection_queue import Busy, Rank
from ..prepared.local_transactions import ENDED_BY_OPERATION, WritesCommitted
from ..prepared.lock_watch import LockWatch
from ..prepared.outbox import publication
from ..prepared.settings import PreparedSettings, time_to_work_s
from ..rules.branch import FORGOTTEN_REASON
from ..timeouts import report_slow_statement
from ..tracebacks import log_exception
from .branch import PostgresBranch
from .connections import Connections, expect_open
from .errors import (
    NO_SUCH_STATEMENT,
    NOT_NULL_VIOLATION,
    ONLY_READS,
    STATEMENT_TIMEOUT,
    TABLE,
    UNIQUE_VIOLATION,
    explain_rejected_parameter,
    is_loss,
    lacks_own_table,
    refusal,
    said,
    unavailable,
)
from .names import session_name
from .pool import LOST

_log = logging.getLogger(__name__)


OWN_USER: Final = "RESET SESSION AUTHORIZATION; RESET ROLE"
"""Undoes an operation's change of user or role."""

END_OF_OPERATION: Final = f"SET CONSTRAINTS ALL IMMEDIATE; {OWN_USER}"
"""Runs the deferred triggers, and only then leaves the operation's role.

Before PostgreSQL 18, a deferred trigger runs as the role that is current when it fires. Under another role, row-level
security could hide the rows that the trigger has to check.
"""

_WRONG_ARGUMENT_COUNT: Final = "the server expects"
"""Begins the message for a mistake that asyncpg reports with the same class as a lost connection."""

_SAVE_ROLE: Final = (
    "SELECT set_config('outlast.session_user', session_user, true),"
    " set_config('outlast.role', current_setting('role'), true)"
)
_RESTORE_ROLE: Final = (
    "SELECT set_config('session_authorization', current_setting('outlast.session_user'), true),"
    " set_config('role', current_setting('outlast.role'), true)"
)


class Runner:
    """Runs the operations of branches. `watch` finds the holders of the locks that they wait for."""

    def __init__(
        self, settings: PreparedSettings, connections: Connections, watch: LockWatch, dialect: Dialect
    ) -> None:
        self._settings, self._connections, self._watch, self._dialect = settings, connections, watch, dialect
        self._used_up: set[Any] = set()
        """Connections in which an operation may have left session state. They are not reused."""

    async def run[T](
        self,
        key: BranchId,
        expires_s: float,
        work: Callable[[Any, float], Awaitable[T]],
        *,
        rank: Rank = Rank.LOOK,
    ) -> T:
        """Calls `work` with a connection and the operation's time limit in seconds, and returns its result.

        Raises the exceptions of `work`, after a rollback. A `Refuse` caused by a lock then names the lock's holder.

        expires_s: the coordinator's deadline on the loop's clock. Raises `Expired` if it passes before the work starts.
        rank: work that ends a branch needs priority over new work, which would otherwise keep taking resources while
            none are released.
        """
        wait_s = min(time_to_work_s(self._settings, expires_s), self._settings.acquire_within_s)
        try:
            hold_s = self._settings.work_within_s + 3 * self._connections.timeout_s
            connection = await self._connections.workers.acquire(wait_s, hold_s, rank, branch=key)
        except Busy:
            time_to_work_s(self._settings, expires_s)  # raises Expired instead if the deadline has passed
            raise Refuse("busy", retryable=True) from None
        pid = connection.get_server_pid()
        at_work = self._watch.begin(pid, key)
        try:
            return await work(connection, time_to_work_s(self._settings, expires_s))
        except Refuse as error:
            refuse = error
            await self._roll_back(connection)
        except KeyTaken:
            await self._roll_back(connection)
            raise
        finally:
            self._watch.end(at_work)
            if connection in self._used_up:
                self._used_up.remove(connection)
                connection.terminate()
            cut_off = connection.is_closed() or connection.is_in_transaction()
            self._connections.workers.release(connection)
            if cut_off:
                await self._connections.end(pid)
        raise await self._watch.explain(refuse, at_work)

    def begin(self, key: BranchId, within_s: float, first: str = "") -> str:
        """Returns the SQL that begins the branch's transaction. `first` is a statement that must come first in it."""
        # `first` is the operation's own, and may end with a comment.
        begin = f"BEGIN; {first}\n; {named(key)}" if first else f"BEGIN; {named(key)}"
        if within_s < self._settings.lock_within_s:
            begin += f"; SET LOCAL lock_timeout TO {max(1, int(within_s * 1000))}"
        return begin

    async def operate[T](
        self, connection: Any, branch: PostgresBranch, begin: str, operation: Callable[[], Awaitable[T]]
    ) -> T:
        """Runs `operation` in the transaction that the SQL `begin` starts, and returns its result.

        Raises `Refuse` for any failure of the operation, and `KeyTaken` if the last statement of `begin` finds no row.
        """
        key, about = BranchId(branch.gid, branch.branch), f"branch {branch.branch} of {branch.gid}"
        session = session_name(branch.gid, branch.branch)
        forget(key)
        try:
            try:
                tag = await connection.execute(begin)
            except asyncpg.InvalidSQLStatementNameError as error:
                connection.terminate()  # an earlier operation has deallocated our statements
                raise Refuse(CONNECTION_LOST, retryable=True) from error
            if tag.endswith(" 0"):
                raise KeyTaken
            try:
                result = await operation()
            except (Exception, SystemExit) as error:
                explain_rejected_parameter(error)
                if not connection.is_closed() and not connection.is_in_transaction():
                    # Statements after the transaction's end were autocommitted, whatever failed later.
                    branch.end()
                    wrote_outside = branch.wrote_outside and branch.needed_transaction
                    await self._require_own(connection, session, about, wrote_outside=wrote_outside)
                raise
            branch.end()
            await self._require_own(connection, session, about, wrote_outside=branch.wrote_outside)
            if branch.events:
                # Inserted last, when the branch holds its locks, so that event numbers follow the commit order.
                # The operation's role may lack the privilege, but its deferred triggers have yet to run.
                insert = publication(self._dialect, branch.events)
                await connection.execute(f"{_SAVE_ROLE}; {OWN_USER}; {insert}; {_RESTORE_ROLE}")
            branch.is_still_in_use = False  # an override of `Operations.run` may have handled a failed call
            return result
        except asyncpg.PostgresError as error:
            if _is_lost(connection, error):
                _log.warning("%s lost its database connection: %s", about, said(error))
                connection.terminate()
                raise Refuse(CONNECTION_LOST, retryable=True) from error
            if isinstance(error, asyncpg.InvalidCachedStatementError):
                connection.terminate()  # its other cached statements may be invalid too
                raise Refuse("schema_changed", retryable=True) from error
            raise _operation_failed(error, key) from error
        except TimeoutError as error:
            connection.terminate()
            raise Refuse(TOO_SLOW, retryable=True) from error
        except LOST as error:
            if str(error).startswith(_WRONG_ARGUMENT_COUNT) and not connection.is_closed():
                await self._require_own(connection, session, about)
                raise refusal_of(error, key) from error
            if not connection.is_closed():  # the operation has lost another connection, or has misused this one
                remember(key, error, CONNECTION_LOST)
                log_exception(_log, "%s failed with an error that can be retried", key, error)
            else:
                _log.warning("%s lost its database connection: %s", about, said(error.__cause__ or error))
            connection.terminate()
            raise Refuse(CONNECTION_LOST, retryable=True) from error
        except KeyTaken:
            raise
        except Refuse:
            if not connection.is_closed():
                await self._require_own(connection, session, about)
            raise
        except (Exception, SystemExit) as error:  # whatever an operation does, it only fails itself
            await self._require_own(connection, session, about)
            raise refusal_of(error, key) from error
        finally:
            branch.end()
            if branch.is_still_in_use:
                connection.terminate()  # after a rollback, those tasks would autocommit, or write in the next branch
            if branch.leaves:
                self._used_up.add(connection)

    async def end(self, connection: Any, key: BranchId, statements: str, wanted: str, *, what: str) -> None:
        """Ends the transaction with `statements`, whose last command tag must be `wanted`. `what` is for errors.

        Raises `Unavailable` if the outcome is unknown, and `Refuse` or `KeyTaken` if the transaction was rolled back.
        """
        try:
            tag = await connection.execute(statements)
        except LOST as error:
            # The statements may have run, or may still run. Only a lookup in the database can tell.
            connection.terminate()
            raise unavailable(f"the connection was lost while the branch was being {what}", error) from error
        except asyncpg.PostgresError as error:
            if error.sqlstate == NO_SUCH_STATEMENT:
                connection.terminate()  # the connection has lost Outlast's prepared statements
                raise Refuse("not_allowed: the operation deallocated statements that are not its own") from error
            raise _why_not_ended(connection, error, key, what) from error
        expect_open(connection)
        if tag != wanted:
            # In a failed transaction, PREPARE TRANSACTION and COMMIT succeed with the tag ROLLBACK.
            raise Refuse("failed_transaction: the operation continued after an error in its transaction")

    async def _require_own(self, connection: Any, session: str, about: str, *, wrote_outside: bool = False) -> None:
        """Raises `Refuse` if the operation has ended its branch's transaction, and so may have committed some work.

        Also raises `Refuse` if the operation has silently lost the connection, in which case its work is rolled back.
        """
        if connection.is_closed():
            raise Refuse(CONNECTION_LOST, retryable=True)
        if connection.is_in_transaction():
            if connection.get_settings().application_name == session:
                return
            try:
                await connection.execute("SELECT 1")
            except asyncpg.InFailedSQLTransactionError:
                return  # an error also resets the name, and a failed transaction cannot commit
            except (*LOST, asyncpg.PostgresError) as error:
                _log.info("a connection was lost during the operation of %s: %s", about, said(error))
                connection.terminate()
                raise Refuse(CONNECTION_LOST, retryable=True) from error
        connection.terminate()
        _log.error(
            "ALARM: the operation of %s ended the transaction in its database. Its changes from both before and "
            "after that statement may be committed, whatever the decision. Check the data, and remove COMMIT, ROLLBACK "
            "and PREPARE TRANSACTION from the operation. RESET ALL or a change of application_name also causes this "
            "alarm, although neither commits anything",
            about,
        )
        raise WritesCommitted if wrote_outside else Refuse(ENDED_BY_OPERATION)

    async def _roll_back(self, connection: Any) -> None:
        if connection.is_closed() or not connection.is_in_transaction():
            return
        try:
            await connection.execute("ROLLBACK")
        except (*LOST, asyncpg.PostgresError) as error:
            _log.info("a connection was lost while a refused branch was being rolled back: %s", said(error))
            connection.terminate()


def named(key: BranchId) -> str:
    """Gives the session the branch's name until the transaction ends."""
    return f"SET LOCAL application_name TO '{session_name(*key)}'"


def _operation_failed(error: Any, key: BranchId) -> Refuse | Unavailable:
    if lacks_own_table(error):
        return table_missing(said(error))  # not the operation's fault
    if error.sqlstate == NOT_NULL_VIOLATION:
        # The reason names only the column. The error's detail is left out, because it shows the whole row.
        _log.info("a statement in branch %s of %s failed: %s", key.branch, key.gid, error.message)
    elif error.sqlstate == STATEMENT_TIMEOUT:
        report_slow_statement(key, error.message)
    return refusal(error) or refusal_of(error, key)


def _why_not_ended(connection: Any, error: Any, key: BranchId, what: str) -> Exception:
    """Maps an error in a transaction's final statements. Unless the connection was lost, the branch is rolled back."""
    if _is_lost(connection, error):
        connection.terminate()
        return unavailable(f"the connection was lost while the branch was being {what}", error)
    if error.table_name == TABLE and error.sqlstate == UNIQUE_VIOLATION:
        return KeyTaken()
    if error.table_name == TABLE and error.sqlstate == NOT_NULL_VIOLATION:
        return Refuse(FORGOTTEN_REASON)
    return _operation_failed(error, key)


def _is_lost(connection: Any, error: Any) -> bool:
    """Like `is_loss`, but an operation may have made its own transaction read-only: that is no loss."""
    if error.sqlstate != ONLY_READS:
        return is_loss(error)
    settings = connection.get_settings()
    return "on" in (getattr(settings, name, None) for name in ("in_hot_standby", "default_transaction_read_only"))
