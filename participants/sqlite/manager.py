"""`SqliteManager`, the resource manager for SQLite. It emulates prepared transactions with changesets.

SQLite has a single writer and no prepared transactions, so a branch cannot simply stay open until the decision.
Instead:

    prepare   run the operation in a savepoint, record its changes (a changeset of SQLite's session extension) and
              roll back; store the changeset as the branch's redo, and a lock row for each key that it touched
    commit    apply the redo with triggers disabled (their effects are part of the changeset), and delete the locks
    abort     delete the locks

Saga steps are simpler: the same operations run, and their changes are kept. Steps respect the locks of branches.

A whole batch of messages is one SQLite transaction, and therefore one sync, which is what gives high throughput. If
that transaction fails (the disk is full, or reports an error), the outcome of the whole batch is unknown. The manager
raises `Unavailable`, and reopens the database for the next batch.

Rules for operations:

- An operation sees only committed data, never another branch's prepared changes. A branch that writes a row which
  another prepared branch has written is refused (`locked: <table>: held by <holder>`, retryable). It is therefore safe
  to check a row and then change it.
- An operation that bases a decision on a row which it does *not* change must call `branch.lock_shared`. Otherwise
  another branch may change that row between the prepare and the commit (write skew). Conditions over many rows, such as
  sums, are not protected; store the sum in a row.
- An operation may run more than once, and be rolled back each time, so it should touch nothing but the database.
- Keys that SQLite assigns (an omitted INTEGER PRIMARY KEY) are the same in all concurrently prepared branches, so all
  but the first are refused as locked. Take keys from the payload instead. The same applies to triggers that insert such
  rows.
- An operation cannot change the schema, or begin or end transactions, because changesets do not record that.
- Changes that may conflict with each other, such as two rows that swap a unique value, are replayed as a trial before
  the vote. If SQLite cannot replay them, which happens only in a table with an ON CONFLICT clause, the branch is
  refused as `not_allowed`.

Other connections may read at any time, and may write to all rows except locked ones, which guard triggers protect. A
connection bypasses the guards if it disables triggers, uses `REPLACE` without `PRAGMA recursive_triggers`, or adds
constraints to a table. A commit may then find that its changes no longer apply, which raises an alarm and needs an
operator. The guards cost about a tenth of the throughput.

The other connections may also be in this process (see `records/vfs/`). Use one manager per database; a second one fails
with `AlreadyOpen`.
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import apsw

from outlast.coordinator.protocol.causes import TOO_SLOW
from outlast.coordinator.protocol.messages import Answer, Gid

from ..blockers import Blockers
from ..calls.commit_hooks import Collector, CommitHooks
from ..calls.thread_pool import ThreadPool
from ..manager import Blocker, BranchId, Envelope, InDoubt, Known, KnownSteps, Unavailable
from ..operations import Operations, Refuse
from ..records.branch_tables import Records
from ..records.errors import unavailable
from ..records.file import AlreadyOpen, DatabaseLocation, lock_exclusively, unlock
from ..rules.step import Sagas
from ..settings import settings_or_default
from .branch import SqliteBranch
from .outbox import SqliteOutbox
from .schema import SchemaUnfit
from .store import Store
from .work import SqliteSettings, TransactionLost

_log = logging.getLogger(__name__)

__all__ = ["AlreadyOpen", "SchemaUnfit", "SqliteBranch", "SqliteManager", "SqliteSettings"]


_LOOKS_PER_LIMIT: Final = 10
"""How often the watchdog looks within `work_within_s`."""


class SqliteManager:
    """A resource manager for the SQLite database at `path`. The module docstring has the rules for `operations`.

    schema: SQL that runs at every start, such as `CREATE TABLE IF NOT EXISTS ...`.
    first_schema: SQL that runs when the database is new. Later starts only create any of its tables, indexes, triggers
        and views that are missing.
    vfs: the name of an SQLite VFS, for fault injection. If it is set, nothing else in this process may open the file.

    `open` raises `AlreadyOpen`, `SchemaUnfit`, or `apsw.Error` if the file is not a database.
    """

    batches_at_once: int = 1

    def __init__(
        self,
        path: str | os.PathLike[str],
        operations: Operations,
        *,
        schema: str = "",
        first_schema: str = "",
        settings: SqliteSettings | None = None,
        now: Callable[[], float] = time.time,
        vfs: str | None = None,
    ) -> None:
        self._path = Path(path).resolve()
        self._operations = operations
        self._schema, self._first_schema = schema, first_schema
        self._settings = settings_or_default(settings, SqliteSettings)
        self._now = now
        self._vfs = vfs
        self._blockers = Blockers(now)
        self._thread = ThreadPool(f"sqlite-{self._path.name}", 1, idle_within_s=None)
        self._refused: dict[BranchId, Refuse] = {}
        """The branches of the running batch that must not run again if the batch is repeated."""
        self._lock_file: int | None = None
        self._place = DatabaseLocation(self._path)
        self._identity = str(self._path)
        self._store: Store | None = None
        self._hooks = CommitHooks()
        self._outbox = SqliteOutbox(lambda use: self._call(self._change, lambda store: store.use(use)))

    @property
    def database_identity(self) -> str:
        """The file's path and the random ID in it, which reveals a new file at the same path."""
        return self._identity

    @property
    def batch_limit(self) -> int:
        """The largest number of messages in one transaction."""
        return self._settings.batch_limit

    @property
    def work_limit(self) -> int:
        """How many messages of the next batch may run operations, so that decisions are not delayed for long."""
        most, store = self._settings.batch_limit, self._store
        if store is None or store.work_s * most <= self._settings.batch_within_s:
            return most
        return max(1, int(self._settings.batch_within_s / store.work_s))

    async def open(self) -> Sequence[InDoubt]:
        """Opens the database, creates missing tables, and returns the prepared branches."""
        found = await self._call(self._open)
        # An async compensation would otherwise be discovered only when a saga cannot finish aborting.
        if names := self._operations.async_functions:
            _log.warning(
                "SQLite cannot run async functions, so these will fail with is_async: %s. Write each as a plain `def`",
                ", ".join(names),
            )
        self._hooks.recovered(found, self._operations.recovery_hooks())
        return found

    async def handle(self, batch: Sequence[Envelope]) -> Sequence[Answer]:
        """Handles a batch in one transaction, and returns the answers once it is durable. Raises `Unavailable`."""
        answers, hooks = await self._call(self._handle, batch, {})
        await self._hooks.answered(hooks, batch, answers)
        return answers

    async def in_doubt(self) -> Sequence[InDoubt]:
        """The prepared branches, oldest first. Raises `Unavailable`."""
        return await self._call(self._in_doubt)

    async def known(self, gids: Sequence[str]) -> Known:
        """The stored branches of these transactions. Raises `Unavailable`."""
        return await self._call(self._read, lambda records: records.known(gids))

    async def known_steps(self, gids: Sequence[str]) -> KnownSteps:
        """The stored steps of these sagas. Raises `Unavailable`."""
        return await self._call(self._read, lambda records: records.steps.known(gids))

    async def sagas_left(self, since: Gid, before: Gid, at_most: int) -> Sequence[Gid]:
        """The lowest gids in this range with a step that is neither compensated nor refused. Raises `Unavailable`."""
        return await self._call(self._read, lambda records: records.steps.left(since, before, at_most))

    async def open_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Records which sagas of a cluster have ended. Raises `Unavailable`."""
        await self._call(self._change, lambda store: store.open_sagas(cluster, epoch, sagas))

    @property
    def outbox(self) -> SqliteOutbox:
        """The database's transactional outbox."""
        return self._outbox

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics to which the operations subscribe."""
        return self._operations.topics

    @property
    def operation_names(self) -> tuple[str, ...]:
        """The names of all operations, or nothing if they are unknown."""
        return self._operations.complete_names

    def blockers(self) -> Sequence[Blocker]:
        """The lock holders that have recently blocked branches."""
        return self._blockers.shown()

    async def close(self) -> None:
        """Waits for the running batch, and closes the database."""
        await self._hooks.close()
        await self._call(self._close)
        self._thread.shutdown()

    async def _call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Runs `function` on the database's thread. While it waits, the watchdog looks at that thread's operation."""
        loop, every_s = asyncio.get_running_loop(), self._settings.work_within_s / _LOOKS_PER_LIMIT

        timer: asyncio.TimerHandle

        def look() -> None:
            nonlocal timer
            timer = loop.call_later(every_s, look)
            if (store := self._store) is not None and self._thread.stuck < self._operations.thread_limit:
                store.watchdog.look(partial(self._take_over, store))

        timer = loop.call_later(every_s, look)
        try:
            return await loop.run_in_executor(self._thread, function, *arguments)
        finally:
            timer.cancel()

    def _take_over(self, store: Store, key: BranchId) -> None:
        self._refused[key] = Refuse(TOO_SLOW, retryable=True)
        self._store = None
        self._thread.restart(store.take_away)

    # --------------------------------------------------------------------------------------------- in the thread

    def _open(self) -> Sequence[InDoubt]:
        self._lock_file = lock_exclusively(self._path)
        self._store = self._new_store()
        self._place.note()
        self._identity = f"{self._path} (ID {self._store.identity})"
        return self._store.records.in_doubt()

    def _new_store(self, *, is_reopening: bool = False) -> Store:
        return Store(
            self._path,
            self._operations,
            self._schema,
            self._settings,
            first_schema=self._first_schema,
            blockers=self._blockers,
            now=self._now,
            vfs=self._vfs,
            is_reopening=is_reopening,
        )

    def _close(self) -> None:
        if self._store is not None:
            self._store.close()
            self._store = None
        if self._lock_file is not None:
            unlock(self._lock_file)
            self._lock_file = None

    def _usable(self) -> Store:
        """Returns the open database, and reopens it after a failure."""
        self._place.require()
        if self._store is None:
            assert self._lock_file is not None, "open() comes first, close() last"
            self._store = self._new_store(is_reopening=True)
        return self._store

    def _in_doubt(self) -> Sequence[InDoubt]:
        try:
            return self._usable().records.in_doubt()
        except apsw.Error as error:
            raise unavailable(f"{self._path}: {error}", error) from error

    def _read[T](self, read: Callable[[Records], T]) -> T:
        try:
            return read(self._usable().records)
        except apsw.Error as error:
            raise unavailable(f"{self._path}: {error}", error) from error

    def _change[T](self, change: Callable[[Store], T]) -> T:
        try:
            result = change(self._usable())
            self._place.require()
            return result
        except apsw.Error as error:
            raise self._failed(error) from error

    def _handle(self, batch: Sequence[Envelope], refused: dict[BranchId, Refuse]) -> tuple[Sequence[Answer], Collector]:
        self._refused = refused
        while True:
            try:
                with Collector() as hooks:
                    answers = self._usable().run(batch, refused)
                self._place.require()
                return answers, hooks
            except TransactionLost as lost:
                if lost.key in refused:
                    raise  # the branch did no work this time, so another attempt would not help
                refused[lost.key] = lost.refusal
            except apsw.Error as error:
                if self._thread.has_left_behind():
                    raise  # its connection has been closed, and the store belongs to another thread
                raise self._failed(error) from error

    def _failed(self, error: apsw.Error) -> Unavailable:
        if isinstance(error, apsw.BusyError):
            return unavailable(f"{self._path}: another connection has held the write lock for too long: {error}", error)
        # The connection's cache cannot be trusted: it may contain pages that were never written to disk.
        store, self._store = self._store, None
        if store is not None:
            store.close()
        return unavailable(f"{self._path}: {type(error).__name__}: {error}", error)
