"""Application-managed transactions: the application runs SQL on its connections, and Outlast commits it (XA).

    async with client.transaction(timeout_s=30) as tx:
        async with tx.enlist("orders", pool) as conn:
            await conn.execute("UPDATE orders SET state = 'paid' WHERE id = $1", 1700)
        async with tx.enlist("stock", other_pool) as conn:
            await conn.execute("UPDATE stock SET left_over = left_over - 1 WHERE sku = $1", "tea")

`enlist` first announces the branch to the cluster, so that an abort reaches that database even if the application dies.
For the participants in `transaction(participants=[...])`, the request that begins the transaction has done that.
`enlist` then yields a connection with an open database transaction. Leaving the outer block prepares all branches
concurrently and requests the commit. From then on, the participant servers of those databases finish the transaction,
even if this process dies. An exception that escapes the outer block or an `enlist` block aborts everything.

| how the block exits | local branches | the cluster | exception |
|---|---|---|---|
| normally | prepared | commits | none; see `tx.result` |
| normally | prepared | aborts, at the deadline or on request | `TransactionAborted` |
| at the deadline | rolled back | is asked to abort | `TransactionAborted`, caused by `TimeoutError` |
| normally | one fails to prepare | is asked to abort | `TransactionAborted`, caused by the database's error |
| normally | prepared | does not report a decision in time | `OutcomeUnknown`; call `client.get(gid)` |
| normally | prepared | commits, but commit hooks wait for a participant that is down | `HooksPending` |
| exception or cancellation | rolled back | is asked to abort | the same exception |
| cancelled during the commit | prepared | is asked to abort, but may commit | the cancellation; see `tx.result` |

The abort request does not have to arrive. Nothing commits unless the commit was requested, and the cluster aborts on
its own at the deadline. If the application has chosen the key, however, another process can request the commit, so an
unconfirmed abort raises `OutcomeUnknown` instead of `TransactionAborted`.

The deadline is `timeout_s` after the start, includes the votes, and is never extended. A block that is still running
then is cancelled, as by `asyncio.timeout`, because its locks would only block others. A frozen process cannot cancel
anything, so the databases enforce the deadline too.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, Self, cast, runtime_checkable

from ..protocol.transaction import State
from .adapters import source_of, watch_transaction
from .discarded_calls import DiscardedCalls
from .early_responses import ResponseWatch
from .errors import (
    ClientError,
    Conflict,
    Definite,
    OutcomeUnknown,
    Overloaded,
    TransactionAborted,
    Unavailable,
)
from .failed_views import ViewWatch
from .results import TransactionResult
from .unentered import UnenteredBlocks

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

CLOSE_WITHIN_S: Final = 10.0
"""How long to wait for a connection to close. After that, it is left to the driver."""

ABORT_PATIENCE_S: Final = 5.0
"""How long the client retries an abort request. It need not succeed, because the deadline aborts anyway."""

DATABASE_GRACE_S: Final = 1.0
"""How long after the deadline a database ends a branch. A live process cancels first, which saves its connection.
"""

_NOTABLE_WAIT: Final = 0.1
"""The share of the timeout that an `enlist` request must have used up to be named as the cause of a timeout."""

_CAUSE_LIMIT: Final = 500
"""How many characters of a database's error an abort reason quotes. The fix is usually at the end of the message."""

_OTHER_BRANCHES: Final = (
    "the transaction has branches that this block did not prepare (branches_differ). Another process has probably "
    "begun a transaction with the same idempotency key"
)

_NOT_ENLISTED: Final = (
    "The participant did not find the prepared branch in its database. Check that each enlist() names the participant "
    "that serves the connection's database. A database failover can also lose a prepared branch"
)

Until = Literal["decided", "ended"]
"""What a block waits for when it exits: the decision, or until the commit is visible in every database."""


class HooksPending(OutcomeUnknown):
    """The transaction is committed, but a participant has not applied the commit yet, so commit hooks have not run.

    Do not repeat the work. `tx.run_hooks()` waits again and runs the hooks. This is a subclass of `OutcomeUnknown` so
    that existing handlers look the transaction up instead of reporting a failure.
    """


class HookFailed(OutcomeUnknown):
    """The transaction is committed, but a commit hook's own call to the cluster has failed. See `__cause__`.

    Do not repeat the work. Like `HooksPending`, this is an `OutcomeUnknown`, so that existing handlers look the
    transaction up.
    """


class OpenBranch(Protocol):
    """A branch in which the application works: an open transaction of a database, on a connection.

    These members are optional:

    - `async end_within(seconds)` is called first, to make the database enforce the deadline.
    - `watch_statements(transaction)` is called in the application's task, to notice a missing `await` from then on.
    - `async keep()` is called when the block of `enlist` ends without an exception.
    - `interrupt()` is called if the transaction aborts while another task is still in the block of `enlist`. It rolls
      back, and makes that task's next statements fail. `close` and `settle` then wait until that block exits.
    - `undone()` is called if the transaction is aborted while it tries to commit.
    - `async settle(committed=...)` is called last. An unknown outcome counts as not committed, as it does when a
      local COMMIT fails.
    - `has_hooks` is true if `settle` runs hooks, which must wait until the commit is visible in all databases.
    - `goes_on` is true if the connection is used after the transaction, and must then see what is committed.
    """

    @property
    def connection(self) -> Any:
        """The connection on which the application works."""
        ...

    async def prepare(self) -> None:
        """Makes the work durable, under the name that the participant's server will look for.

        Raises what the database raises; whether the branch is prepared is then unknown, and the transaction aborts.
        """
        ...

    async def close(self) -> None:
        """Releases the connection in any state. Unprepared work is rolled back, and prepared work is kept."""
        ...


@runtime_checkable
class Enlistable(Protocol):
    """A custom source of branches, for databases and drivers that `enlist` does not support itself."""

    async def outlast_begin(self, gid: str, branch: str) -> OpenBranch:
        """Opens a database transaction for this branch. If it raises an exception, nothing may be left open."""
        ...


class ApplicationTransaction:
    """A single-use async context manager, returned by `Client.transaction`. See the module docstring for details.

    gid: the transaction's id, available once the block is entered.
    result: the latest state that the cluster reported. After the block, it holds the decision.
    """

    def __init__(
        self,
        client: "Client",
        *,
        timeout_s: float,
        key: str | None,
        protocol: str | None,
        patience_s: float,
        wait: Until,
        participants: Sequence[str] = (),
        may_be_shared: bool = False,
    ) -> None:
        self._may_be_shared = may_be_shared
        """The application has chosen the key, so another process may be working on the same transaction."""
        self._participants = participants
        self._client = client
        self._timeout_s = timeout_s
        self._key = key
        self._protocol = protocol
        self._patience_s = patience_s
        self._wait = wait
        self._known: TransactionResult | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._expires_s = 0.0
        self._branches: dict[str, OpenBranch | None] = {}
        """The branches by name. The value is None while a branch is being opened."""
        self._unentered = UnenteredBlocks("async with")
        self.discarded_calls = DiscardedCalls()
        self._watch: Any = None
        """Notices a missing `await` on a function that takes this transaction, once the block is entered."""
        self._in_use: set[str] = set()
        """The branches whose `enlist` blocks are currently open."""
        self._interrupted: dict[str, Any] = {}
        """The branches that were in use when the transaction aborted. Their own blocks release them."""
        self._has_late_branch = False
        """A task has tried to enlist a branch after the block exited."""
        self._unaccepted: str | None = None
        """A branch whose `enlist` request had been waiting for a notable time when the deadline passed."""
        self._failure: BaseException | None = None
        """The first exception that left a block of `enlist`."""
        self._failed_branch: str | None = None
        """The first branch that failed, in its block or when it was prepared."""
        self._unsettled: list[Any] = []
        """The branches that have not been told the outcome, in the order in which their blocks ended."""
        self._asked_to_commit = False
        self._left = False
        self._deadline: asyncio.Timeout | None = None

    @property
    def gid(self) -> str:
        """The transaction's id. Raises `RuntimeError` before the block is entered."""
        return self.result.gid

    @property
    def result(self) -> TransactionResult:
        """The last known state. Raises `RuntimeError` before the block has begun."""
        if self._known is None:
            raise RuntimeError(
                "the transaction has not begun; enter its block first: async with client.transaction() as tx"
            )
        return self._known

    @property
    def is_committed(self) -> bool:
        """Whether this block's work is known to be committed, and not that of another block with the same key."""
        return self._asked_to_commit and self.result.committed

    @property
    def is_ready_for_hooks(self) -> bool:
        """Whether the work is committed, and no commit hook would run before the commit is visible."""
        return self.is_committed and (self.result.ended or not self._has_hooks)

    @property
    def _has_hooks(self) -> bool:
        return any(getattr(branch, "has_hooks", False) for branch in self._unsettled)

    @property
    def left_s(self) -> float:
        """The seconds that remain until the deadline."""
        assert self._loop is not None, "the block was entered"
        return max(0.0, self._expires_s - self._loop.time())

    # -------------------------------------------------------------------------------------------- the block

    async def __aenter__(self) -> Self:
        if self._known is not None:
            raise RuntimeError(f"{self.gid} has already been used; create a new transaction with client.transaction()")
        # Counted from before the request, so that this deadline is never later than the cluster's.
        self._loop = asyncio.get_running_loop()
        self._expires_s = self._loop.time() + self._timeout_s
        self._known = await self._client.begin(
            timeout_s=self._timeout_s, key=self._key, protocol=self._protocol, participants=self._participants
        )
        if self._known.aborted:
            raise self._found_aborted
        if self._known.state is not State.ACTIVE:
            raise self._found
        self._deadline = asyncio.timeout_at(self._expires_s)
        await self._deadline.__aenter__()
        self._watch = watch_transaction(self)
        self.discarded_calls.start()
        self._views = ViewWatch(self.gid, lambda: bool(self._branches))
        self._response = ResponseWatch(self.gid)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._left = True
        self._watch.stop()
        self.discarded_calls.stop()
        try:
            await self._end(kind, error, trace)
        finally:
            self._views.stop(is_committed=self.is_committed)
            self._response.stop(is_committed=self.is_committed, has_branches=bool(self._branches))
            await self._settle()
        if self.is_committed and not self.is_ready_for_hooks:
            raise self._hooks_pending

    async def run_hooks(self, *, patience_s: float | None = None) -> None:
        """After `HooksPending`, waits until the commit is visible and runs the commit hooks. No hook runs twice.

        Raises `HooksPending` again if `patience_s` is over first, what `Client.get` raises, or what a hook raises.
        """
        if not self.is_committed:
            raise RuntimeError("commit hooks run only after the transaction's block has committed")
        if not self.is_ready_for_hooks:
            self._known = await self._client.get(self.gid, wait="ended", patience_s=patience_s)
        if not self.is_ready_for_hooks:
            raise self._hooks_pending
        await self._settle()

    async def _settle(self) -> None:
        """Tells the branches the outcome, unless their hooks must wait. An exception in one does not skip the rest."""
        if self.is_committed and not self.is_ready_for_hooks:
            return
        with self.running_hooks():
            async with AsyncExitStack() as calls:
                while self._unsettled:
                    branch = self._unsettled.pop()
                    if hasattr(branch, "settle"):
                        calls.push_async_callback(branch.settle, committed=self.is_committed)

    @contextmanager
    def running_hooks(self) -> Iterator[None]:
        """Keeps the failure of a commit hook's own transaction from being mistaken for the outcome of this one."""
        try:
            yield
        except (TransactionAborted, Overloaded, Unavailable, OutcomeUnknown) as error:
            if not self.is_committed:
                raise
            raise HookFailed(
                f"{self.gid} is committed, so do not repeat the work. One of its commit hooks raised "
                f"{type(error).__name__}: {error}",
                key=self._key,
                gid=self.gid,
            ) from error

    async def _end(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._loop is not None, "the block was entered"
        assert self._deadline is not None, "the block was entered"
        try:
            await self._deadline.__aexit__(kind, error, trace)
        except TimeoutError as late:
            raise await self._aborted(self._too_late) from late
        is_cut_off = self._loop.time() >= self._expires_s + DATABASE_GRACE_S
        if is_cut_off and isinstance(error, Exception) and not isinstance(error, TransactionAborted):
            # The process was frozen, and the database closed the connection before the block could be cancelled.
            raise await self._aborted(self._too_late) from error
        if error is not None:
            self._unentered.explain(error)
            told = await _finish(self._give_up())
            if not told:
                error.add_note(f"the abort request for {self.gid} failed; the cluster will abort at the deadline")
            return
        if self._in_use:
            await _finish(self._give_up())
            raise self._left_early
        mistake = (
            self._unentered.mistake()
            or self.discarded_calls.mistake()
            or self._watch.mistake(has_branches=bool(self._branches))
        )
        if mistake is not None:
            await _finish(self._give_up())
            raise mistake
        if self._failure is not None:
            raise await self._aborted(f"a branch failed: {self._described(self._failure)}") from self._failure
        branches = self._opened().values()
        try:
            await self._commit()
        except TransactionAborted:
            for branch in branches:
                if hasattr(branch, "undone"):
                    branch.undone()
            raise

    def enlist(
        self, participant: str, source: Any, *, branch: str | None = None, **options: Any
    ) -> AbstractAsyncContextManager[Any]:
        """Add a branch, and yield a connection from `source` with an open database transaction for it.

        participant: the registered name of the participant server for that database.
        source: an asyncpg or asyncmy pool or connection; a SQLAlchemy async engine, session or `async_sessionmaker` for
            one of these drivers; or an `Enlistable`. It must not be in a transaction. Do not begin, commit or roll back
            on a driver's connection. Savepoints are allowed.
        branch: distinguishes several branches at one participant. Defaults to the participant's name.
        options: for PostgreSQL, `isolation`, and the `schema` of the participant's branch table.

        The database transaction stays open until the outer block exits. Raises `TransactionAborted` if the transaction
        is already aborted, TypeError for an unsupported source, and the exceptions of `Client.enlist` and the driver.
        """
        name = participant if branch is None else branch
        block = self._enlisted(name, participant, source, options)
        self._unentered.created(name, block)
        return block

    @asynccontextmanager
    async def _enlisted(self, name: str, participant: str, source: Any, options: dict[str, Any]) -> AsyncIterator[Any]:
        self._unentered.entered(name)
        if self._known is None or self._left:
            self._has_late_branch = self._left
            raise RuntimeError("branches can only be enlisted inside the transaction's block")
        if name in self._branches:
            raise ValueError(f"branch {name} is already enlisted; choose another name with branch=...")
        self._branches[name] = None
        self._in_use.add(name)
        try:
            opened = await self._open(name, participant, source, options)
            self._branches[name] = opened
            self._unsettled.append(opened)
            if hasattr(opened, "end_within"):
                await opened.end_within(self._database_limit_s())
            if hasattr(opened, "watch_statements"):
                opened.watch_statements(self)
            yield opened.connection
            if name in self._interrupted:
                raise RuntimeError(f"{self.gid} was aborted while branch {name} was in use, so its work is rolled back")
            self._unsettled.sort(key=lambda branch: branch is opened)
            if hasattr(opened, "keep"):
                await opened.keep()
        except BaseException as error:
            self._failure = self._failure or error
            self.note_failed_branch(name)
            raise
        finally:
            self._in_use.remove(name)
            if name in self._interrupted:
                await _finish(self._release_interrupted(name))

    async def _release_interrupted(self, name: str) -> None:
        branch = self._interrupted.pop(name)
        await self._release({name: branch})
        if hasattr(branch, "settle"):
            await branch.settle(committed=False)

    def note_failed_branch(self, name: str) -> None:
        """Records the branch that the abort reason names. Only the first failure counts."""
        self._failed_branch = self._failed_branch or name

    def is_announced(self, participant: str, branch: str) -> bool:
        """Whether the request that began the transaction has announced this branch, so that `enlist` needs none."""
        return branch == participant and branch in self.result.named

    async def _announce(self, name: str, participant: str) -> None:
        """Asks the cluster to add the branch. The client retries for as long as the participant has a backlog."""
        is_early = self.left_s >= _NOTABLE_WAIT * self._timeout_s
        try:
            self._known = await self._client.enlist(self.gid, participant, branch=name)
        except asyncio.CancelledError:
            if is_early and self._has_expired:
                self._unaccepted = name
            raise
        except Conflict as error:
            if error.code != "not_active":
                raise
            self._known = await self._client.get(self.gid)
            if not self._known.aborted:
                error.add_note(self._overtaken)
                raise
            if is_early and self._has_expired and (self._known.reason or "").startswith("timeout"):
                # The cluster's own reason would blame the application for being slow.
                self._unaccepted = name
                self._known = replace(self._known, reason=self._too_late)
            raise TransactionAborted(self._known) from None

    async def _open(self, name: str, participant: str, source: Any, options: dict[str, Any]) -> OpenBranch:
        if not self.is_announced(participant, name):
            await self._announce(name, participant)
        # An earlier attempt whose response was lost may have enlisted the branch long ago.
        self.result.raise_for_abort()
        opened = await self._begin(name, source, options)
        if self._left:
            await opened.close()
            raise RuntimeError(f"the block of {self.gid} exited while branch {name} was being opened")
        if getattr(opened, "goes_on", False):
            self._wait = "ended"
        return opened

    async def _begin(self, name: str, source: Any, options: dict[str, Any]) -> OpenBranch:
        adapter = source if hasattr(source, "outlast_begin") else source_of(source, **options)
        # The application's own source may be a subclass of an adapter, whose `outlast_begin` must not be bypassed.
        if adapter is not source and hasattr(adapter, "begin_within"):
            opened = await adapter.begin_within(self.gid, name, self._database_limit_s)
        else:
            opened = await adapter.outlast_begin(self.gid, name)
        return cast("OpenBranch", opened)

    def _database_limit_s(self) -> float:
        return self.left_s + DATABASE_GRACE_S

    # -------------------------------------------------------------------------------------------- the end

    @property
    def _found(self) -> Conflict:
        return Conflict(f"this key belongs to {self.gid}, which is already {self.result.state}", code="not_active")

    @property
    def _overtaken(self) -> str:
        """Explains a `Conflict` inside the block, which could be mistaken for "my work is already done"."""
        names = ", ".join(branch.name for branch in self.result.branches)
        return (
            f"Another caller has requested the commit of {self.gid}, probably with the same idempotency key. "
            + (f"Its branches are: {names}. " if names else "It has no branches, so it changes no database. ")
            + "None of this block's work is committed"
        )

    @property
    def _found_aborted(self) -> TransactionAborted:
        error = TransactionAborted(self.result)
        if self._key is not None:
            error.add_note(
                f"the block did not run: the key {self._key!r} belongs to {self.gid}, so every retry with this key "
                "fails in the same way. To try again, use a new key"
            )
        return error

    @property
    def _hooks_pending(self) -> HooksPending:
        return HooksPending(
            f"{self.gid} is committed, but a participant has not applied the commit yet, so the commit hooks have not "
            "run. Do not repeat the work: call tx.run_hooks() to wait again",
            key=self._key,
            gid=self.gid,
        )

    @property
    def _left_early(self) -> RuntimeError:
        return RuntimeError(
            f"{self.gid} is aborted because its block exited while a branch was still in use: inside the block, await "
            "every task that calls tx.enlist"
        )

    @property
    def _has_expired(self) -> bool:
        # The event loop can fire the deadline's timer a moment before its clock reaches the deadline.
        return not self.left_s or (self._deadline is not None and self._deadline.expired())

    @property
    def _too_late(self) -> str:
        reason = f"timeout: not done within {self._timeout_s:g} s"
        if self._unaccepted is None:
            return reason
        return (
            f"{reason}: the cluster had not yet accepted branch {self._unaccepted}. The branch's participant may have "
            "a backlog, or the cluster may be unavailable; run `outlast doctor`"
        )

    def _described(self, error: BaseException) -> str:
        where = "" if self._failed_branch is None else f" in branch {self._failed_branch}"
        return f"{error!r:.{_CAUSE_LIMIT}}{where}"

    async def _commit(self) -> None:
        loop = asyncio.get_running_loop()
        if not self.left_s:
            raise await self._aborted(self._too_late)
        try:
            await self._prepare()
        except Exception as error:
            cause = ". ".join([self._described(error), *getattr(error, "__notes__", ())])
            raise await self._aborted(f"a branch could not be prepared: {cause}") from error
        except BaseException:
            await _finish(self._give_up())
            raise
        if self._has_late_branch:
            await _finish(self._give_up())
            raise self._left_early
        # A prepared branch no longer needs its connection, so close the connections while the commit is requested.
        closing = loop.create_task(self._close())
        wait = "ended" if self._has_hooks else self._wait
        self._asked_to_commit = True
        try:
            self._known = await self._client.commit(
                self.gid, list(self._branches), wait=wait, patience_s=self.left_s + self._patience_s
            )
        except Definite as error:
            # The cluster's advice for `branches_differ` is to enlist more branches, which is too late here.
            cause = _OTHER_BRANCHES if error.code == "branches_differ" else str(error)
            aborted = await self._aborted(f"the commit request failed: {cause}")
            if not self.result.committed:
                raise aborted from error
        except OutcomeUnknown as error:
            error.key = self._key
            raise
        except BaseException:
            await _finish(self._give_up())
            raise
        finally:
            await _finish(closing)
        if self.result.decision is None:
            raise OutcomeUnknown(
                f"{self.gid} is still {self.result.state}; query it again later", key=self._key, gid=self.gid
            )
        try:
            self.result.raise_for_abort()
        except TransactionAborted as aborted:
            if (self.result.reason or "").endswith(" refused: not_enlisted"):
                aborted.add_note(_NOT_ENLISTED)
            raise

    async def _prepare(self) -> None:
        """Prepares all branches at once, and waits for all. Raises the first error, or TimeoutError at the deadline."""
        loop = asyncio.get_running_loop()
        tasks = {name: loop.create_task(branch.prepare()) for name, branch in self._opened().items()}
        if not tasks:
            await asyncio.sleep(0)  # lets tasks that nobody awaited reach `enlist`, or the commit would be empty
            return
        try:
            await asyncio.wait(tasks.values(), timeout=self.left_s)
        finally:
            late = {task for task in tasks.values() if not task.done()}
            for task in late:
                task.cancel()
            if late:
                await _finish(asyncio.wait(late))
        # Retrieve every exception, or asyncio would log the others as unhandled.
        errors = {name: None if task.cancelled() else task.exception() for name, task in tasks.items()}
        for name, error in errors.items():
            if error is not None and tasks[name] not in late:
                self.note_failed_branch(name)
                raise error
        if late:
            for name, task in tasks.items():
                if task in late:
                    log_overdue_prepare(self.gid, name)
            raise TimeoutError(self._too_late)

    async def _aborted(self, reason: str) -> TransactionAborted | Conflict | OutcomeUnknown:
        """Aborts, and returns the exception to raise. A commit can only come from another block with the same key."""
        told = await _finish(self._give_up())
        if not told and self._may_be_shared:
            # A retry loop with keys cannot continue without the outcome, so wait as long as its next `begin` would.
            told = await self._request_abort(self._patience_s)
        if self.result.committed:
            found = self._found
            found.add_note(self._overtaken)
            return found
        if not told and self._may_be_shared:
            return OutcomeUnknown(
                f"this block tried to abort {self.gid} ({reason}), but the cluster did not confirm the abort. Another "
                "process with the same key may have committed, so query the transaction before you use a new key",
                key=self._key,
                gid=self.gid,
            )
        if not told:
            self._known = replace(self.result, reason=reason, retryable=True)
        elif self.result.aborted:
            self._known = replace(self.result, reason=reason)
        return TransactionAborted(self.result)

    async def _give_up(self) -> bool:
        """Rolls back the local branches and requests the abort. Returns whether the cluster reported a decision."""
        await self._close()
        return await self._request_abort(ABORT_PATIENCE_S)

    async def _request_abort(self, patience_s: float) -> bool:
        try:
            self._known = await self._client.abort(self.gid, patience_s=patience_s)
        except ClientError as error:
            _log.warning("the abort request for %s failed; the cluster will abort at the deadline: %s", self.gid, error)
            return False
        return self._known.decision is not None

    async def _close(self) -> None:
        idle = {}
        for name, branch in self._opened().items():
            self._branches[name] = None
            if name in self._in_use and hasattr(branch, "interrupt"):
                # `asyncio.gather` leaves the other tasks running when one fails. On a connection that was only rolled
                # back, their next statements would commit outside the transaction.
                self._interrupted[name] = branch
                self._unsettled.remove(branch)
                branch.interrupt()
            else:
                idle[name] = branch
        await self._release(idle)

    async def _release(self, opened: Mapping[str, OpenBranch]) -> None:
        done = await asyncio.gather(
            *(asyncio.wait_for(branch.close(), CLOSE_WITHIN_S) for branch in opened.values()), return_exceptions=True
        )
        for name, error in zip(opened, done, strict=True):
            if isinstance(error, BaseException):
                _log.warning("the connection of branch %s of %s was not released cleanly: %r", name, self.gid, error)

    def _opened(self) -> Mapping[str, OpenBranch]:
        return {name: branch for name, branch in self._branches.items() if branch is not None}


def log_overdue_prepare(gid: str, branch: str) -> None:
    """Names the branch that has caused a timeout, and the usual reasons."""
    _log.warning(
        "%s aborts because branch %s was still preparing at the deadline. Its database may be unresponsive, or waiting "
        "for a lock, a standby or a replica",
        gid,
        branch,
    )


async def _finish[T](work: Coroutine[Any, Any, T] | asyncio.Task[T]) -> T:
    """Returns the result of `work`. If the caller is cancelled meanwhile, the cancellation is raised afterwards."""
    task = work if isinstance(work, asyncio.Task) else asyncio.get_running_loop().create_task(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        failed = None if task.cancelled() else task.exception()
        raise cancelled from failed
    return task.result()
