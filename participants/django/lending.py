"""Makes a branch Django's connection for one database alias, in one thread, for the duration of one call.

The call gets a new `DatabaseWrapper` of the alias's own class, whose driver is a stand-in that runs SQL on the branch.
The wrapper is in an `atomic` block from the start. Inner blocks therefore become savepoints, `select_for_update` is
allowed, and `commit()` is forbidden.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from functools import partial
from types import CodeType
from typing import Any, Final, NamedTuple

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, IntegrityError, connections, transaction

from ..calls.commit_hooks import after_commit
from ..calls.outcomes import Refuse
from ..calls.sync_branch import SyncBranch
from .async_bridge import Bridge
from .atomic_blocks import note_commit_hook, watch_atomic_blocks
from .connection_setup import ConnectionSetup
from .contexts import in_current_context
from .default_atomic import DefaultAtomicWatch
from .driver import Driver
from .query_caches import CacheScope, full_invalidations, is_cache_hook
from .silent_rollbacks import SilentRollbackWatch
from .tenants import UsedTenants, as_tenants, current_tenants, select_tenants, tenant_of

_log = logging.getLogger(__name__)

_CLOSED: Final = (
    "failed_transaction: the function closed Django's connection, which rolls back its transaction; do not call "
    "connection.close(), connections.close_all() or close_old_connections() in an operation"
)


class _Hook(NamedTuple):
    """A function given to `on_commit`. It waits among the branch's events, because every savepoint covers those."""

    function: Callable[[], object]
    robust: bool


def branch_of(alias: str) -> Any:
    """Returns the branch that is this thread's connection for `alias`, or None outside an operation."""
    return getattr(connections[alias], "outlast_branch", None)


class Loan:
    """One use of a branch by Django. Call `begin`, `finish` and `end` in the same thread.

    branch: what the function receives.
    async_branch, bridge: the branch of a database server, and the way to reach it. None on SQLite.
    body: the code of the function without its decorators, or None if it has none.
    """

    def __init__(
        self, alias: str, branch: object, async_branch: object, bridge: Bridge | None, body: CodeType | None
    ) -> None:
        self._alias, self._branch, self._body = alias, branch, body
        own = connections.settings[alias]
        self._settings = {**own, "OPTIONS": {name: value for name, value in own["OPTIONS"].items() if name != "pool"}}
        self._async_branch, self._bridge = async_branch, bridge
        self._driver: Driver | None = None
        self._own: Any = None
        self._caches: CacheScope | None = None
        self._default_atomic: DefaultAtomicWatch | None = None
        self._rollbacks: SilentRollbackWatch | None = None
        self._tenants = UsedTenants()
        self._previous_tenants: dict[str, Any] = {}

    def begin(self) -> None:
        """Replaces the thread's connection."""
        own = connections[self._alias]
        if branch_of(self._alias) is not None:
            raise RuntimeError("two operations share a thread: do not start a participant inside async_to_sync()")
        self._previous_tenants = current_tenants()
        wrapper = type(own)(self._settings, self._alias)
        self._driver = driver = _driver_for(wrapper, self._async_branch or self._branch, self._bridge)
        wrapper.connection, wrapper.outlast_branch = driver, self._branch
        wrapper.in_atomic_block = True
        wrapper.atomic_blocks.append(transaction.atomic(self._alias))  # so that a durable block is refused
        wrapper.force_debug_cursor = own.force_debug_cursor
        wrapper.on_commit = self._on_commit
        watch_atomic_blocks(wrapper)
        self._rollbacks = SilentRollbackWatch(driver, self._body)  # last, so that Django is its caller
        self._own, connections[self._alias] = own, wrapper
        if self._alias != DEFAULT_DB_ALIAS:
            connections[DEFAULT_DB_ALIAS].on_commit = self._on_default_commit
            self._default_atomic = DefaultAtomicWatch(self._alias, driver.pending)
            wrapper.execute_wrappers.append(self._default_atomic)
        self._caches = CacheScope(self._alias, reads_shared_cache=False)
        if tenant_of(wrapper) is not None:
            wrapper.execute_wrappers.append(self._tenants)
        driver.set_up()
        setup = ConnectionSetup(driver)
        if isinstance(self._branch, SyncBranch):
            self._branch.before_sql = setup.before_branch_sql
        else:
            setup.send_early()

    def finish(self) -> None:
        """Called when the function has returned. Raises an exception if its work must not be committed."""
        assert self._driver is not None, "begin comes first"
        assert self._caches is not None, "begin comes first"
        assert self._rollbacks is not None, "begin comes first"
        wrapper, pending = self._driver.wrapper, self._driver.pending
        if wrapper.closed_in_transaction:
            raise Refuse(_CLOSED)
        if wrapper.needs_rollback or self._rollbacks.has_discarded_function:
            # Django would roll back silently, and the coordinator would believe that the work is done.
            error = wrapper.rollback_exc if wrapper.needs_rollback else self._rollbacks.error
            cause = error and self.native(error)
            if isinstance(cause, self._driver.native_error):
                raise cause
            raise Refuse(
                "failed_transaction: the function returned, but Django's transaction is marked for rollback; raise"
                " Refuse instead of calling set_rollback(). To continue after an error, put the failing query in its"
                " own atomic() block, with `try` around that block"
            ) from error
        if wrapper.savepoint_ids:
            raise Refuse("not_entered: the function entered an atomic() block and did not leave it")
        self._rollbacks.finish()
        if self._default_atomic is not None:
            self._default_atomic.finish()
        self._caches.close()
        # The invalidations come first, so that the application's hooks read the new rows.
        hooks = [
            _Hook(as_tenants({} if tenant is None else {self._alias: tenant}, each), robust=True)
            for tenant in self._tenants.by_schema.values() or [None]
            for each in self._caches.invalidations
        ]
        hooks += [each for each in pending if isinstance(each, _Hook)]
        pending[:] = [each for each in pending if not isinstance(each, _Hook)]
        self._driver.finish(has_hooks=bool(hooks))
        if hooks:
            after_commit([partial(_run_hooks, hooks)])

    def end(self) -> None:
        """Gives the thread its own connection back, and closes obsolete ones, as Django does after a request."""
        if self._caches is not None:
            self._caches.close()
        if self._own is not None:
            connections[self._alias], self._own = self._own, None
            vars(connections[DEFAULT_DB_ALIAS]).pop("on_commit", None)
            select_tenants(self._previous_tenants)
        for each in connections.all(initialized_only=True):
            if not each.in_atomic_block:
                each.close_if_unusable_or_obsolete()

    def native(self, error: BaseException) -> BaseException:
        """Returns the error of the branch that caused Django's `error`, or else `error` itself.

        The resource manager knows what its own driver's errors mean, for example that a lock timeout is retryable.
        """
        if self._driver is None:
            return error
        cause: BaseException | None = error
        while isinstance(cause, (Error, self._driver.wrapper.Database.Error)):
            # Django's MySQL backend raises some integrity errors without a cause.
            cause = cause.__cause__ or (cause.__context__ if isinstance(cause, IntegrityError) else None)
        if not isinstance(cause, self._driver.native_error):
            is_closed = self._driver.wrapper.closed_in_transaction
            return Refuse(_CLOSED) if is_closed and isinstance(error, transaction.TransactionManagementError) else error
        return cause.with_traceback(error.__traceback__)

    def _on_commit(self, func: Callable[[], object], robust: bool = False) -> None:  # as Django's
        assert self._driver is not None, "begin comes first"
        _require_callable(func)
        self._driver.pending.append(_Hook(in_current_context(as_tenants(current_tenants(), func)), robust))
        note_commit_hook(self._branch)

    def _on_default_commit(self, func: Callable[[], object], robust: bool = False) -> None:
        """Makes `on_commit` without `using` wait for the branch too. Django would run the hook at once."""
        default = connections[DEFAULT_DB_ALIAS]
        if is_cache_hook(func):
            type(default).on_commit(default, func)
        elif default.in_atomic_block:
            # The hook is queued on both databases at once, so that a rollback on either one discards it.
            _require_callable(func)
            committed = threading.Event()
            type(default).on_commit(default, committed.set)
            self._on_commit(lambda: func() if committed.is_set() else None, robust)
        else:
            self._on_commit(func, robust)


def _require_callable(func: object) -> None:
    if not callable(func):
        raise TypeError(f"on_commit() needs a function, not {func!r}")


def recovery_hooks(alias: str) -> list[Callable[[], None]]:
    """Returns the commit hooks of a branch that an earlier process prepared on the database `alias`."""
    hooks = [_Hook(each, robust=True) for each in full_invalidations(alias)]
    return [partial(_run_hooks, hooks)] if hooks else []


def require_driver(vendor: str) -> None:
    """Raises `ImproperlyConfigured` if Django uses a driver whose conversions a branch cannot borrow."""
    if vendor == "postgresql":
        from django.db.backends.postgresql.psycopg_any import is_psycopg3

        if not is_psycopg3:
            raise ImproperlyConfigured(
                "Django's ORM needs psycopg 3 in operations, but only psycopg2 is installed: pip install"
                " 'psycopg[binary]'. Django then uses it without a change to the settings"
            )


def _driver_for(wrapper: Any, branch: Any, bridge: Bridge | None) -> Driver:
    require_driver(wrapper.vendor)
    found = type(branch).__name__
    if wrapper.vendor == "sqlite" and bridge is None:
        from .on_sqlite import SqliteDriver

        return SqliteDriver(wrapper, branch)
    if wrapper.vendor == "postgresql" and bridge is not None and found == "PostgresBranch":
        from .on_postgres import PostgresDriver

        return PostgresDriver(wrapper, branch, bridge)
    if wrapper.vendor == "mysql" and bridge is not None and found != "PostgresBranch":
        from .on_mysql import MySqlDriver

        return MySqlDriver(wrapper, branch, bridge)
    raise ImproperlyConfigured(
        f"DATABASES[{wrapper.alias!r}] is a {wrapper.vendor} database, but the operation was given a {found}: serve it"
        " with service.manager(), and test it on service.dsn()"
    )


def _run_hooks(hooks: Sequence[_Hook]) -> None:
    """Runs the hooks of one transaction in order. As in Django, one that is not robust stops the rest if it fails."""
    try:
        for function, robust in hooks:
            try:
                function()
            except Exception:
                if not robust:
                    raise
                _log.exception("an on_commit hook failed; it is not retried")
    finally:
        connections.close_all()
