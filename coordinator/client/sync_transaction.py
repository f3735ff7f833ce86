"""Application-managed transactions for synchronous code, such as a Django view: `SyncClient.transaction`.

    with client.transaction() as tx:
        with tx.enlist("orders", django.db.connection):
            Order.objects.create(number=1700)

An `ApplicationTransaction` in the client's event loop talks to the cluster, so the block can end in the same ways as
described in `transaction.py`. The database work runs in the caller's thread, and the branches are already prepared when
the event loop learns that the block has exited. A thread cannot be cancelled, so the databases end a branch that
stalls beyond the deadline. A thread that keeps running short statements may notice the deadline only when it prepares.
The databases' timeouts do not cover the whole prepare, so `PrepareWatchdog` cancels an overdue one.
"""

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager
from typing import Any, Final, Self

from .adapters import sync_work_on
from .coroutines import run_now
from .errors import Unavailable
from .failed_views import ViewWatch
from .prepare_watchdog import PrepareWatchdog
from .results import TransactionResult
from .transaction import ApplicationTransaction
from .unentered import UnenteredBlocks

_log = logging.getLogger(__name__)

_ENLIST_GRACE_S: Final = 1.0
"""How long after the deadline `enlist` still waits for the cluster, which normally responds with the abort."""

Wait = Callable[[Coroutine[Any, Any, Any]], Any]
"""Runs a coroutine in the client's event loop, and returns its result."""


class _Branches:
    """Stands in for all branches in the event loop. `failure` is the error of a branch that failed to prepare."""

    connection = None
    has_hooks = False
    failure: Exception | None = None

    async def outlast_begin(self, gid: str, branch: str) -> Self:  # noqa: ARG002  # the caller's thread begins
        return self

    async def prepare(self) -> None:
        if self.failure is not None:
            raise self.failure

    async def close(self) -> None:
        """Do nothing, because the caller's thread releases the connections."""


class SyncTransaction:
    """The transaction in a `SyncClient.transaction` block. `gid` is its id. Use it only in the block's thread."""

    def __init__(
        self, wait_for: Wait, transaction: ApplicationTransaction, watchdog: PrepareWatchdog | None = None
    ) -> None:
        self._wait_for = wait_for
        self._transaction = transaction
        self._watchdog = watchdog or PrepareWatchdog(transaction)
        self.gid = transaction.gid
        self._thread = _current_thread()
        self._was_used_elsewhere = False
        """Another thread has tried to enlist a branch. The block's thread may never see that thread's exception."""
        self._seen = _Branches()
        self._works: list[Any] = []
        """The branches that have not been told the outcome, in the order in which their blocks ended."""
        self._names: dict[Any, str] = {}
        self._participants: set[str] = set()
        self._rejected: dict[tuple[str, str], Exception] = {}
        """The errors of rejected sources, by participant and branch, until the block enlists a replacement."""
        self._unentered = UnenteredBlocks("with")
        transaction.discarded_calls.start()  # the transaction itself has started the watch only in the event loop
        self._unfinished = 0
        """The number of `enlist` blocks that are still open or exited with an exception."""
        # The transaction's own watch is in the event loop, where it cannot see the caller's request.
        self._views = ViewWatch(self.gid, lambda: bool(self._works))

    @property
    def result(self) -> TransactionResult:
        """The last state that the cluster reported; after the block it has the decision."""
        return self._transaction.result

    def has_enlisted(self, participant: str) -> bool:
        """Whether an `enlist` block for this participant has been entered."""
        return participant in self._participants

    def enlist(
        self,
        participant: str,
        source: Any,
        *,
        branch: str | None = None,
        schema: str = "public",
        isolation: str | None = None,
    ) -> AbstractContextManager[Any]:
        """Like `ApplicationTransaction.enlist`, for synchronous connections to PostgreSQL, MariaDB and MySQL.

        source: `django.db.connection`, which makes Django's models use this transaction; a psycopg connection or pool;
            a mysqlclient or PyMySQL connection; or a SQLAlchemy engine, session or `sessionmaker`, which yields a
            session. It must not be in a transaction.
        schema: on PostgreSQL, the schema of the participant's branch table.
        isolation: "read_committed", "repeatable_read" or, on PostgreSQL, "serializable". Defaults to the connection's
            setting.
        """
        name = participant if branch is None else branch
        enlisted = self._enlisted(name, participant, source, schema, isolation)
        self._unentered.created(name, enlisted)
        return enlisted

    @contextmanager
    def _enlisted(self, name: str, participant: str, source: Any, schema: str, isolation: str | None) -> Iterator[Any]:
        self._unentered.entered(name)
        self._check_thread()
        try:
            work = sync_work_on(source, schema, isolation)
        except Exception as error:
            self._rejected[participant, name] = error
            raise
        self._replace_rejected(participant, name)
        # Switching threads is expensive. Without a request, the event loop's part never suspends, and can run here.
        run = run_now if self._transaction.is_announced(participant, name) else self._wait_until_deadline
        with in_loop(run, self._transaction.enlist(participant, self._seen, branch=name)):
            self._unfinished += 1
            self._works.append(work)
            self._names[work] = name
            self._participants.add(participant)
            yield work.begin(self.gid, name, self._transaction.left_s)
            work.keep()
            self._works.sort(key=lambda each: each is work)
            self._unfinished -= 1

    def _wait_until_deadline(self, request: Coroutine[Any, Any, Any]) -> Any:
        """Keeps the retries of a request from going on for all of `patience_s` after the transaction has timed out."""

        async def limited() -> Any:
            try:
                async with asyncio.timeout(self._transaction.left_s + _ENLIST_GRACE_S):
                    return await request
            except TimeoutError:
                raise Unavailable(
                    f"{self.gid} timed out while enlisting a branch: the cluster is unavailable, or the participant is "
                    "overloaded"
                ) from None

        return self._wait_for(limited())

    def _replace_rejected(self, participant: str, name: str) -> None:
        """Treats a new source as the fallback for those that were rejected for its participant or its branch."""
        for key in [key for key in self._rejected if key[0] == participant or key[1] == name]:
            error = self._rejected.pop(key)
            if key[1] != name:
                _log.warning(
                    "%s continues without the branch %r, assuming that %r replaces it. Its source was rejected: %s",
                    self.gid,
                    key[1],
                    name,
                    error,
                )

    def run_hooks(self, *, patience_s: float | None = None) -> None:
        """Like `ApplicationTransaction.run_hooks`. The hooks run in the block's thread."""
        self._check_thread()
        self._wait_for(self._transaction.run_hooks(patience_s=patience_s))
        self.settle()

    def prepare(self) -> None:
        """Prepares the branches in turn. If one fails, all roll back, and the event loop raises the error."""
        if (mistake := self._unentered.mistake() or self._transaction.discarded_calls.mistake()) is not None:
            raise mistake
        if self._was_used_elsewhere:
            raise RuntimeError(
                f"{self.gid} is aborted because another thread tried to use it: call tx.enlist only in the thread that "
                "began the transaction"
            )
        if self._unfinished:
            self.roll_back()  # the event loop knows the cause, and aborts
            return
        if self._rejected:
            (_, name), rejection = next(iter(self._rejected.items()))
            self._fail(name, rejection)
            return
        try:
            # A flush hook of one branch may still write to another, so none is prepared before all are flushed.
            for work in self._works:
                work.keep()
            for work in self._works:
                self._watchdog.prepare(self._names[work], work)
        except Exception as error:
            if not self._transaction.left_s:
                raise  # `block` reports the timeout, with this error among its causes
            self._fail(self._names[work], error)
        self._seen.has_hooks = any(work.has_hooks for work in self._works)

    def _fail(self, name: str, error: Exception) -> None:
        # In the event loop, every branch raises this error, so the transaction cannot tell which one has failed.
        self._transaction.note_failed_branch(name)
        self._seen.failure = error
        self.roll_back()

    def explain(self, error: BaseException) -> None:
        """Adds advice to an exception that has left the block, if a misuse of `enlist` has caused it."""
        self._unentered.explain(error)

    def roll_back(self) -> None:
        """Rolls back the branches that are not prepared. A broken connection does not hide the error that led here."""
        for work in self._works:
            try:
                work.roll_back()
            except Exception as error:  # noqa: BLE001  # see above
                _log.warning("a branch of %s was not rolled back cleanly: %r", self.gid, error)

    def settle(self) -> None:
        """Tells the branches the outcome, unless their hooks must wait. An exception in one does not skip the rest."""
        is_committed = self._transaction.is_committed
        self._views.stop(is_committed=is_committed)
        if is_committed and not self._transaction.is_ready_for_hooks:
            return
        with self._transaction.running_hooks(), ExitStack() as calls:
            while self._works:
                work = self._works.pop()
                calls.callback(work.complete if is_committed else work.undo)

    def _check_thread(self) -> None:
        if _current_thread() != self._thread:
            self._was_used_elsewhere = True
            error = RuntimeError("a transaction can only be used in the thread that began it")
            if threading.current_thread().name.startswith("AnyIO"):
                error.add_note(
                    "FastAPI can run each synchronous dependency and the endpoint in a different thread: call "
                    "client.transaction() and tx.enlist() in the same function"
                )
            raise error


def _current_thread() -> tuple[int, int]:
    """Includes the process id, because a forked child inherits the id of its parent's thread."""
    return os.getpid(), threading.get_ident()


@contextmanager
def block(wait_for: Wait, transaction: ApplicationTransaction) -> Iterator[SyncTransaction]:
    """The context manager that `SyncClient.transaction` returns."""
    watchdog = PrepareWatchdog(transaction)
    # The stack exits last, when the outcome is known.
    with ExitStack() as ends, in_loop(wait_for, watchdog):
        tx = SyncTransaction(wait_for, transaction, watchdog)
        ends.callback(tx.settle)
        try:
            yield tx
            tx.prepare()
        except BaseException as error:
            tx.roll_back()  # release the locks right away
            tx.explain(error)
            if isinstance(error, Exception) and not transaction.left_s:
                # Act as if the deadline had cancelled the thread, so that `transaction` reports the timeout.
                raise asyncio.CancelledError from error
            raise


@contextmanager
def in_loop(wait_for: Wait, manager: AbstractAsyncContextManager[Any]) -> Iterator[Any]:
    """Enter and exit the async context manager `manager` in the event loop, around a block in this thread."""
    given = wait_for(manager.__aenter__())
    try:
        yield given
    except BaseException as error:
        wait_for(manager.__aexit__(type(error), error, error.__traceback__))
        raise
    wait_for(manager.__aexit__(None, None, None))
