"""A SQLAlchemy async session as a branch of an application-managed transaction.

    async with client.transaction() as tx:
        async with tx.enlist("orders", async_sessionmaker(engine)) as session: ...

The branch itself runs on the driver's connection (see `postgres.application` and `mariadb.application`). The `joined`
module describes how the session works inside it.
"""

import logging
from collections.abc import Callable
from functools import cache
from typing import Any, Final, Self

from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import SessionTransaction
from sqlalchemy.util import greenlet_spawn

from ..calls.enlisted_statements import StatementWatch
from .first_savepoint import SET_FIRST_SAVEPOINT, use_first_savepoint
from .joined import JoinedSession
from .other_connections import watch_other_connections

_log = logging.getLogger(__name__)

_SESSION_CLASSES: Final = frozenset({"AsyncSession", "async_scoped_session"})
_DONE_BY_BRANCH: Final = frozenset({"commit", "flush", "close", "remove"})
"""The branch flushes and commits the session anyway, and needs no closing, so a missing `await` loses no work."""


class SqlAlchemy:
    """Wraps an async engine, session or session factory. After `outlast_begin`, it is the session's open branch.

    source_of: wraps a driver's connection as a branch. It receives `options`, which override the engine's own.

    Raises ValueError for a session that cannot participate.
    """

    goes_on = True
    """The application's next query, through this session or another, must see the commit."""

    def __init__(self, source: Any, source_of: Callable[..., Any], **options: Any) -> None:
        self._source_of = source_of
        self._options = options
        is_borrowed = isinstance(source, AsyncSession | async_scoped_session)
        if isinstance(source, AsyncEngine):
            source = async_sessionmaker(source, expire_on_commit=False)
        self.connection: AsyncSession = source if isinstance(source, AsyncSession) else source()
        self._joined = JoinedSession(self.connection.sync_session, is_borrowed=is_borrowed, maker="async_sessionmaker")
        self._engine = self._joined.engine
        self._async_binds: dict[Any, Any] = getattr(self.connection, "_translate_binds", {})
        """From SQLAlchemy 2.1 on, `AsyncSession.bind` raises unless it finds the session's connection here."""
        self._watch = StatementWatch()
        self._skipped_commit: SessionTransaction | None = None
        """The session's transaction in which the application has called `commit()` without `await`."""

    async def outlast_begin(self, gid: str, branch: str) -> Self:
        """Opens the branch's transaction, and binds the session to it."""
        return await self._begin(gid, branch, None)

    async def begin_within(self, gid: str, branch: str, left_s: Callable[[], float]) -> Self:
        """Like `outlast_begin`. On PostgreSQL, the same round trip also sets the time limit and the first savepoint."""
        return await self._begin(gid, branch, left_s)

    async def _begin(self, gid: str, branch: str, left_s: Callable[[], float] | None) -> Self:
        self._bind = bind = await AsyncEngine(self._engine).connect()
        assert bind.sync_connection is not None, "it is connected"
        try:
            adapted: Any = (await bind.get_raw_connection()).dbapi_connection
            options, adopts = dict(self._options), False
            if bind.dialect.driver == "asyncpg":
                if adapted.isolation_level != "autocommit" and options.get("isolation") is None:
                    options["isolation"] = adapted.isolation_level
                adopts = await _take_open_transaction(adapted, options.get("isolation"))
                if adapted.readonly and not adopts:
                    _warn_of_read_only_engine()
                await bind.execution_options(isolation_level="AUTOCOMMIT")  # the driver begins and ends the transaction
            source = self._source_of(adapted.driver_connection, **options)
            if adopts:
                source.adopt_open_transaction()
            # The SQL of a `begin` listener must precede the first savepoint, or `session.rollback()` would undo it.
            has_listeners = adopts or bool(bind.sync_connection.dispatch.begin)
            if bind.dialect.driver == "asyncpg" and left_s is not None and not has_listeners:
                self._work = await source.begin_within(gid, branch, left_s, SET_FIRST_SAVEPOINT)
                use_first_savepoint(bind.sync_connection, self._work.defer)
            else:
                self._work = await source.outlast_begin(gid, branch)
            await bind.begin()
            if adopts:
                await self._work.mark_adopted()
        except BaseException:
            await bind.invalidate()
            await bind.close()
            raise
        self._joined.join(bind.sync_connection, gid)
        self._async_binds[bind.sync_connection] = bind
        return self

    @property
    def has_hooks(self) -> bool:
        """Whether any `after_commit` listener is waiting for the outcome."""
        return self._joined.has_hooks

    async def end_within(self, within_s: float) -> None:
        """Makes the database end the transaction if it lasts longer."""
        await self._work.end_within(within_s)

    def watch_statements(self, transaction: object) -> None:
        """From now on, a statement that is not awaited makes `keep` and `prepare` raise RuntimeError."""
        self._watch.start(transaction, self.connection, self._bind.sync_connection, is_harmless=self._is_harmless)
        assert self._bind.sync_connection is not None, "it is connected"
        watch_other_connections(self._bind.sync_connection)

    def _is_harmless(self, name: str) -> bool:
        class_name, _, method = name.rpartition(".")
        if class_name not in _SESSION_CLASSES or method not in _DONE_BY_BRANCH:
            return False
        if method == "commit":
            self._check_skipped_commit()
            self._skipped_commit = self.connection.sync_session.get_transaction()
        return True

    def _check_skipped_commit(self) -> None:
        skipped, self._skipped_commit = self._skipped_commit, None
        if skipped is not None and self._joined.has_discarded(skipped):
            self._watch.fail("session.commit() was called without await, so a rollback or close() undid that work")

    async def keep(self) -> None:
        """Flushes the session, so that errors are raised in the application's code. Raises the same as `prepare`."""
        self._check_skipped_commit()
        self._watch.require_awaited()
        await self.connection.run_sync(lambda _: self._joined.keep())

    async def prepare(self) -> None:
        """Flushes and prepares. Raises the errors of SQLAlchemy or the driver."""
        await self.keep()
        await self._work.prepare()

    def interrupt(self) -> None:
        """Closes the driver's connection. The session stays bound to it until `close`, so it cannot commit."""
        self._work.interrupt()

    async def close(self) -> None:
        """Releases the connection, and binds the session to its own engine again."""
        self._watch.stop()
        self._async_binds.pop(self._bind.sync_connection, None)
        is_usable = False
        try:
            try:
                if self._bind.dialect.driver != "asyncpg" and not self._work.is_detached:
                    await self._bind.invalidate()
            finally:
                await self.connection.run_sync(lambda _: self._joined.leave())
            await self._work.close()
            is_usable = not self._bind.invalidated and self._work.is_connected
        finally:
            if not is_usable:
                await self._bind.invalidate()
            await self._bind.close()

    async def settle(self, *, committed: bool) -> None:
        """Applies the transaction's outcome to the session. Propagates exceptions from the session's hooks."""
        if committed:
            # Reading an expired attribute would raise in asynchronous code.
            await self.connection.run_sync(lambda _: self._joined.complete(may_expire=False))
        else:
            await self.connection.run_sync(lambda _: self._joined.undo())


async def _take_open_transaction(adapted: Any, isolation: str | None) -> bool:
    """Takes over the transaction in which a pool's listener has run SQL. Returns whether the branch must continue it.

    SQLAlchemy's asyncpg adapter would roll that transaction back when it switches to autocommit. If the listener has
    selected a tenant, the branch would then run as the connection's previous tenant.
    """
    # The adapter has no public way to give up its transaction.
    connection = adapted.driver_connection
    if getattr(adapted, "_transaction", None) is None or not connection.is_in_transaction():
        return False
    from ..postgres.application import show  # needs asyncpg, which the other drivers do not

    if isolation is not None and isolation.replace("_", " ") != await show(connection, "transaction_isolation"):
        _warn_of_separate_transaction()
        await greenlet_spawn(adapted.commit)  # after a query, the isolation level can no longer change
        return False
    adapted._transaction = None  # noqa: SLF001
    if hasattr(adapted, "_started"):  # SQLAlchemy 2.0
        adapted._started = False  # noqa: SLF001
    return True


@cache
def _warn_of_separate_transaction() -> None:
    _log.warning(
        "a listener of the engine's pool has run SQL at a different isolation level than the branch uses. That SQL "
        "was committed separately, so any SET LOCAL in it does not apply to the branch. Pass isolation_level to "
        "create_async_engine() instead of passing isolation to enlist(). This warning is logged only once"
    )


@cache
def _warn_of_read_only_engine() -> None:
    _log.warning(
        "an enlisted engine has the option postgresql_readonly, but a branch cannot be read-only, so any writes in it "
        "will be committed. Run read-only work without enlist(). This warning is logged only once"
    )
