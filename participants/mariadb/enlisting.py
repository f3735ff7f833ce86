"""The statements and checks of a branch on an application's own connection, for any driver and both servers.

    XA START <xid>; <timeouts>; <the application's work>; <the marker>; XA END <xid>; XA PREPARE <xid>

The marker (the branch's row in `outlast_branches`) is written last, so that aborting the branch does not wait for the
application's locks. After an abort the marker's INSERT fails, and the work is rolled back with it.

Between XA START and XA END the server rejects every statement that would commit, such as DDL. After a deadlock it
rejects all further work. Any other failed statement leaves the earlier ones in the branch.

The methods are coroutines that wait only through their `Link`, so a synchronous driver runs them without an event loop.
"""

import logging
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, Protocol

from outlast.coordinator.protocol.messages import Gid

from ..enlisted import ALREADY_RECORDED
from ..rejected_commits import report_rejected_commit
from . import deadline
from .connection_guard import ConnectionGuard
from .flavor import NOT_DETACHING, SERVER, flavor_of, require_supported
from .ignored_rollbacks import IGNORED_ROLLBACK, RollbackCounter, may_affect_rollbacks
from .locking_reads import LockingReadWatch
from .names import marker_insert, text, xid_of
from .restarts import Older

_log = logging.getLogger(__name__)

_NAMED_LOCKS_RELEASED: Final = (
    "ALARM: branch %s of %s has released the named locks (GET_LOCK) of its connection, because MariaDB needs the"
    " connection closed. Other sessions can take those locks now, before the transaction commits. Hold a named lock on"
    " a separate connection, or lock a row with FOR UPDATE instead"
)

IN_TRANSACTION: Final = (
    "the connection is already in a transaction, as it is after any query unless autocommit is on: commit before you "
    "enlist it. If a listener of the pool runs a query, commit at the end of that listener"
)

SNAPSHOT_LIMIT_S: Final = 600
"""On MySQL, the longest that a branch may last under REPEATABLE READ, where it reads the floor from its snapshot.

It is shorter than a coordinator retains ended transactions, so the tombstone of a younger branch cannot be pruned yet.
"""

_LEVELS: Final = {"read_committed": "READ-COMMITTED", "repeatable_read": "REPEATABLE-READ"}

_NEWEST: Final = "SET STATEMENT innodb_snapshot_isolation = OFF FOR "
"""Lets the marker see the latest floor, whatever the branch has read before.

Without this prefix, MariaDB 11.6.2 and later abort a branch that accesses a row changed since its snapshot, and the
floor changes constantly.
"""

_has_snapshots: Final[dict[str, bool]] = {}
"""Whether each server version has `innodb_snapshot_isolation`, which was also backported to older series."""

_settled: Final[set[tuple[str, str]]] = set()
"""Pairs of database and server process with no undecided branch from before the restart (see `restarts`)."""
_OLDER_WITHIN_S: Final = 2.0
_OLDER_EVERY_S: Final = 0.1

_NOT_NULL: Final = 1048
_DUPLICATE_KEY: Final = 1062
_CANNOT_COMMIT: Final = 1180
_NOT_ROLLED_BACK: Final = 1196
_LOCK_TIMEOUT: Final = 1205
_ROLLED_BACK: Final = 1402
_BUSY: Final = frozenset({1399, 1400, 1568})
"""The errors of starting a branch on a connection that is in a transaction."""
_ROLLBACK_ONLY: Final = frozenset({1399, 1402, 1613, 1614})
"""The errors of a statement in a branch that the server has rolled back."""
_MAY_NOT_LIST: Final = frozenset({1227, 1401})
_NO_ACCESS: Final = frozenset({1142, 1143, 1146})
"""The errors for a table that is missing or forbidden. A user without privileges on it cannot tell which."""


class Link(Protocol):
    """An application's connection, as one driver offers it."""

    @property
    def connection(self) -> Any:
        """The driver's connection."""
        ...

    @property
    def errors(self) -> Any:
        """Has the driver's exception classes as attributes, under their DB-API names."""
        ...

    @property
    def is_open(self) -> bool:
        """Whether the driver considers the connection open."""
        ...

    async def rows(self, statement: str) -> Sequence[Any]:
        """Runs a statement, and returns its rows in the format that the application has configured."""
        ...

    async def call(self, function: Callable[[], Any]) -> Any:
        """Calls a function of the driver, and returns its result."""
        ...

    def as_driver_call(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Returns `work` itself for an asynchronous driver, and its result for a synchronous one."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Waits."""
        ...

    def found_irreversible(self, message: str) -> None:
        """Reports a change that no abort can undo. If this raises, the branch is not prepared."""
        ...


class XaBranch:
    """One branch: `begin`, `end_within`, the application's work, perhaps `prepare`, and `end`.

    The methods raise the driver's errors. isolation: the branch's level. None means the session's own.
    """

    def __init__(self, link: Link, gid: str, branch: str, isolation: str | None) -> None:
        if isolation not in (None, "serializable", *_LEVELS):
            raise ValueError(f"isolation must be one of {', '.join(_LEVELS)}, not {isolation!r:.100}")
        self._link, self._gid, self._branch = link, gid, branch
        self._chosen_level = None if isolation is None else _LEVELS.get(isolation, "SERIALIZABLE")
        self._replaced: dict[str, float] = {}
        """The session's own values of the timeouts that `end_within` has lowered."""
        self._rollbacks = RollbackCounter(self._rows)
        self._is_preparing = self.is_prepared = False

    @property
    def holds_connection(self) -> bool:
        """Whether the connection must be closed, because nobody else can finish the prepared branch until it is."""
        return self.is_prepared and not self._flavor.detaches

    async def begin(self) -> None:
        """Starts the branch. Raises ValueError for a name or a connection that cannot be used."""
        if not self._link.is_open:
            raise ValueError("the connection is closed. On MariaDB, each transaction needs a new connection")
        self._version = str(self._link.connection.get_server_info())
        require_supported(self._version)
        self._flavor = flavor = flavor_of(self._version)
        self._timeouts = deadline.TIMEOUTS[flavor.name]
        variables = deadline.variables(self._timeouts)
        ((database, number, level, server, detaches, began_s, *values),) = await self._rows(
            f"SELECT DATABASE(), CONNECTION_ID(), @@SESSION.{flavor.isolation}, {SERVER}, {flavor.detaching}, "
            f"UNIX_TIMESTAMP(), {', '.join(f'@@SESSION.{name}' for name in variables)}"
        )
        self._own_timeouts = dict(zip(variables, map(float, values), strict=True))
        self._session, self._level, self._began_s = (database, int(number)), self._chosen_level or level, int(began_s)
        if database is None:
            raise ValueError("the connection has no database selected")
        if self._level == "SERIALIZABLE":
            # The branch reads the floor and would lock it until the commit, which may first have to raise the floor.
            raise ValueError(f"a branch cannot be SERIALIZABLE in {flavor.name}; use another isolation level")
        if flavor.detaches and not int(detaches):
            raise ValueError(NOT_DETACHING)
        self._xid = xid_of(self._gid, self._branch, database=database, connection=int(number))
        if (database, server) not in _settled:
            await self._require_decided(database)
            _settled.add((database, server))
        await self._rollbacks.start()
        await self._start()
        self._reads = LockingReadWatch(flavor, keeps_snapshot=self._level == "REPEATABLE-READ")
        self._guard = ConnectionGuard(self._link.connection, self._link.errors.OperationalError, self._intercept)

    async def end_within(self, within_s: float) -> None:
        """Makes the server end a branch that stalls for longer."""
        if limits := deadline.lowered(self._timeouts, self._own_timeouts, within_s):
            self._replaced = {name: self._own_timeouts[name] for name in limits}
            await self._rows(deadline.set_statement(limits))

    async def prepare(self) -> None:
        """Inserts the marker and prepares the branch."""
        self._is_preparing = True
        await self._require_intact()
        try:
            await self._insert_marker()
        except self._link.errors.Error as error:
            if _code_of(error) in _ROLLBACK_ONLY:
                raise self._lost("the server has rolled the branch back, as it does after a deadlock") from error
            if _code_of(error) in _NO_ACCESS:
                raise type(error)(
                    error.args[0],
                    f"{error.args[1]}: connect to the database that the participant serves, as a user with SELECT and "
                    "INSERT on outlast_branches, and SELECT on outlast_horizons",
                ) from error
            if _code_of(error) == _DUPLICATE_KEY:
                error.add_note(ALREADY_RECORDED)
            raise
        if await self._rollbacks.has_ignored_rollback():
            raise self._link.errors.ProgrammingError(_CANNOT_COMMIT, IGNORED_ROLLBACK)
        if await self._has_irreversible_changes():
            self._link.found_irreversible(
                f"branch {self._branch} of {self._gid} has changed a table that cannot be rolled back, such as a "
                "MyISAM table, so that change stays whatever the outcome: run ALTER TABLE ... ENGINE = InnoDB, or "
                "change the table outside the transaction"
            )
        if self._guard.is_commit_requested:
            report_rejected_commit(self._gid, self._branch)
        await self._rows(f"XA END {self._xid.sql}")
        await self._rows(f"XA PREPARE {self._xid.sql}")
        self.is_prepared = True

    async def end(self) -> None:
        """Rolls back unless the branch is prepared, and restores the session. If this raises, close the connection."""
        self._guard.remove()
        if not self._link.is_open or self.holds_connection:
            return
        if not self.is_prepared:
            await self._roll_back()
        if self._replaced:
            await self._rows(deadline.set_statement(self._replaced))

    def _intercept(self, sql: str, send: Callable[[], Any]) -> Any:
        if self._is_preparing:  # the remaining statements are Outlast's own
            return send()
        self._reads.note(sql)
        if not may_affect_rollbacks(sql):
            return send()
        return self._link.as_driver_call(self._rollbacks.run(sql, lambda: self._link.call(send)))

    async def _start(self) -> None:
        try:
            if self._chosen_level is not None:
                await self._rows(f"SET TRANSACTION ISOLATION LEVEL {self._chosen_level.replace('-', ' ')}")
            await self._rows(f"XA START {self._xid.sql}")
        except self._link.errors.Error as error:
            if _code_of(error) in _BUSY:
                raise ValueError(IN_TRANSACTION) from error
            raise

    async def _roll_back(self) -> None:
        try:
            await self._rows(f"XA END {self._xid.sql}")
        except self._link.errors.Error as error:
            if _code_of(error) not in _ROLLBACK_ONLY:
                raise
        await self._rows(f"XA ROLLBACK {self._xid.sql}")

    async def _require_decided(self, database: str) -> None:
        """Waits until branches from before the server's restart are decided, or raises a lock timeout error."""
        # This proves that the ROLLBACK below cannot undo work of the application.
        await self._start()
        await self._roll_back()
        await self._require_listing()
        older, until_s = Older(database, self._flavor), time.monotonic() + _OLDER_WITHIN_S
        while True:
            await older.look(self._rows)
            await self._rows("ROLLBACK")  # without autocommit, the query has begun a transaction
            if not older.left:
                return
            if time.monotonic() > until_s:
                message = f"the whole database is locked by {older.holder.who}"
                raise self._link.errors.OperationalError(_LOCK_TIMEOUT, message)
            await self._link.sleep(_OLDER_EVERY_S)

    async def _require_listing(self) -> None:
        """Checks a privilege that would otherwise be missed only after the server's next restart."""
        try:
            await self._rows(self._flavor.recover)
        except self._link.errors.Error as error:
            if _code_of(error) not in _MAY_NOT_LIST:
                raise
            raise ValueError(
                "the application's database user must be able to list prepared branches: run "
                "GRANT XA_RECOVER_ADMIN ON *.* TO <user>"
            ) from error

    async def _require_intact(self) -> None:
        """Outside its branch, the marker would commit by itself, and so claim that the branch has committed."""
        if self._guard.is_rollback_requested:
            raise self._lost("rollback() was called on the branch's connection")
        if not self._link.is_open:
            raise self._lost(
                "the branch's connection was closed before the transaction's block ended, or was lost after an error "
                "such as a deadlock"
            )
        # Where the connection is about to be closed, its named locks are lost anyway. Only this function counts them.
        release = "0" if self._flavor.detaches else "RELEASE_ALL_LOCKS()"
        ((database, number, released),) = await self._rows(f"SELECT DATABASE(), CONNECTION_ID(), {release}")
        if int(released):
            _log.error(_NAMED_LOCKS_RELEASED, self._branch, self._gid)
        if int(number) != self._session[1]:
            raise self._lost("the branch's connection was replaced by a new one")
        if database != self._session[0]:
            raise self._link.errors.ProgrammingError(
                _CANNOT_COMMIT,
                f"the current database changed from {self._session[0]} to {database} during the branch: select the "
                "database in the connection's URL or settings, or in a checkout listener of the pool",
            )

    def _lost(self, cause: str) -> Exception:
        error: Exception = self._link.errors.OperationalError(_ROLLED_BACK, f"{cause}: retry the whole transaction")
        return error

    async def _insert_marker(self) -> None:
        """Fails if the branch has a tombstone, or is below the floor."""
        gid = Gid.parse(self._gid)
        assert gid is not None, "xid_of has checked it"
        is_snapshot = self._level == "REPEATABLE-READ"
        if not self._flavor.detaches:
            prefix = _NEWEST if is_snapshot and await self._knows_snapshots() else ""
            await self._rows(prefix + marker_insert(self._xid, gid, self._branch, None))
            return
        # Under REPEATABLE READ, which is MySQL's default, an INSERT that reads the floor keeps that row locked after
        # XA PREPARE, and a new leader's epoch cannot be saved in it. The application chooses the level of this branch,
        # so the floor is read separately, without a lock. Under READ COMMITTED, `marker_insert` takes no such lock.
        cluster = text(gid.cluster)
        await self._rows(
            f"INSERT /* {self._xid.sql} */ INTO outlast_branches(cluster, number, branch, state)"  # noqa: S608
            f" VALUES ({cluster}, {gid.number}, {text(self._branch)}, 'committed')"
        )
        ((has_ended, now_s),) = await self._rows(
            "SELECT COUNT(*), UNIX_TIMESTAMP() FROM outlast_horizons"  # noqa: S608
            f" WHERE cluster = {cluster} AND floor > {gid.number}"
        )
        if int(has_ended):
            raise self._link.errors.IntegrityError(_NOT_NULL, f"{self._gid} has already ended")
        if is_snapshot and int(now_s) - self._began_s > SNAPSHOT_LIMIT_S:
            raise self._link.errors.OperationalError(
                _CANNOT_COMMIT,
                f"under REPEATABLE READ, a branch must be prepared within {SNAPSHOT_LIMIT_S} s: use READ COMMITTED",
            )

    async def _has_irreversible_changes(self) -> bool:
        """The server reveals such changes only by a warning about a rollback, even one that undoes nothing."""
        await self._rows("SAVEPOINT outlast_probe")
        await self._rows("ROLLBACK TO SAVEPOINT outlast_probe")
        if all(int(code) != _NOT_ROLLED_BACK for _, code, _ in await self._rows("SHOW WARNINGS")):
            return False
        # MariaDB gives the same warning for a temporary table, which is harmless. MySQL allows none in a branch.
        counters = await self._rows("SHOW SESSION STATUS LIKE 'Com_create_temporary_table'")
        return not any(int(count) for _, count in counters)

    async def _knows_snapshots(self) -> bool:
        if self._version not in _has_snapshots:
            _has_snapshots[self._version] = bool(await self._rows("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"))
        return _has_snapshots[self._version]

    async def _rows(self, statement: str) -> Sequence[tuple[Any, ...]]:
        """The application may have configured dict cursors, or bytes instead of text."""
        rows = await self._link.rows(statement)
        return [tuple(map(_decoded, row.values() if isinstance(row, dict) else row)) for row in rows]


def _decoded(value: Any) -> Any:
    try:
        return value.decode() if isinstance(value, bytes) else value
    except UnicodeDecodeError:
        return value  # the binary name of another program's branch


def _code_of(error: BaseException) -> object:
    return error.args[0] if error.args else None
