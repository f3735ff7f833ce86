"""A synchronous application's MariaDB or MySQL connection as a branch of its transaction.

The drivers are mysqlclient and PyMySQL, used directly or through Django or SQLAlchemy. `enlisting` has the statements.

On MariaDB the connection is closed once its branch is prepared, because nobody else can finish the branch until then.
Django and SQLAlchemy open a new one when they need it. A driver's own connection is not reopened, because the new
session would silently lack whatever the application has set in the old one.
"""

import logging
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, NoReturn

from outlast.coordinator.client.coroutines import run_now

from ..sync_enlisted import OnDjango, OnSession, SyncEnlisted
from .enlisting import XaBranch

_log = logging.getLogger(__name__)

_NOT_ROLLED_BACK: Final = 1196
_SERVER_GONE: Final = 2006


class SyncMariaDb(SyncEnlisted):
    """A branch on a mysqlclient or PyMySQL connection. It belongs to the connection's current database."""

    def begin(self, gid: str, branch: str, left_s: float) -> Any:
        """Starts the XA transaction, and lowers the session's timeouts."""
        if self._schema != "public":
            raise ValueError("`schema` is only for PostgreSQL: connect to the database of the participant instead")
        self._driver = self._connect()
        self._xa = XaBranch(_SyncLink(self._driver), gid, branch, self._isolation)
        given = self._enter()
        self._run(self._xa.end_within(left_s))
        return given

    def _enter(self) -> Any:
        self._run(self._xa.begin())
        self._blocks.callback(self._end)
        if not hasattr(self._driver, "connect"):
            self._driver.ping()  # in mysqlclient, this turns off the automatic reconnects that `ping(True)` turns on
        return self._driver

    def _prepare(self) -> None:
        self._run(self._xa.prepare())

    def _end(self) -> None:
        is_reusable = False
        try:
            run_now(self._xa.end())
            is_reusable = self._driver.open and not self._xa.holds_connection
        except self._driver.Error as error:
            _log.info("closed an application's connection because its transaction could not be ended: %r", error)
        finally:
            if not is_reusable:
                self._disconnect()

    def _disconnect(self) -> None:
        """Closes the connection, which makes the server roll back a branch that is not prepared."""
        if self._driver.open:
            self._driver.close()
            _explain_closing(self._driver, is_prepared=self._xa.is_prepared)

    def _run(self, statements: Coroutine[Any, Any, None]) -> None:
        """Raises the library's errors."""
        run_now(statements)


class DjangoBranch(OnDjango, SyncMariaDb):
    """A branch on a Django connection."""

    def _enter(self) -> Any:
        connection = OnDjango._enter(self)  # noqa: SLF001  # `atomic` turns autocommit off, so it comes first
        with connection.wrap_database_errors:
            SyncMariaDb._enter(self)  # noqa: SLF001
        return connection

    def _disconnect(self) -> None:
        self._source.close()
        # A cursor from before the block, such as that of `QuerySet.iterator()`, still has its rows. When it is closed,
        # mysqlclient looks for further results, and would raise an error although the transaction has committed.
        self._driver.next_result = lambda: -1
        self._driver.query = partial(_reject_old_cursor, self._driver.OperationalError)

    def _run(self, statements: Coroutine[Any, Any, None]) -> None:
        with self._source.wrap_database_errors:
            run_now(statements)


class SessionBranch(OnSession, SyncMariaDb):
    """A branch in which a SQLAlchemy session works."""

    def _enter(self) -> Any:
        try:
            return super()._enter()
        except self._driver.Error:
            self._bind.invalidate()  # SQLAlchemy has not seen the error, and would keep a dead connection in its pool
            raise

    def _disconnect(self) -> None:
        self._bind.invalidate()
        self._bind.rollback()  # sends nothing, but SQLAlchemy refuses to commit on an invalidated connection


class _SyncLink:
    """The `Link` for mysqlclient and PyMySQL. Its coroutines block instead of suspending."""

    def __init__(self, connection: Any) -> None:
        self.connection = self.errors = connection

    @property
    def is_open(self) -> bool:
        return bool(self.connection.open)

    async def rows(self, statement: str) -> Sequence[Any]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else ()

    async def call(self, function: Callable[[], Any]) -> Any:
        return function()

    def as_driver_call(self, work: Coroutine[Any, Any, Any]) -> Any:
        return run_now(work)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  # there is no event loop

    def found_irreversible(self, message: str) -> NoReturn:
        raise self.errors.NotSupportedError(_NOT_ROLLED_BACK, message)


def _reject_old_cursor(error: Callable[[int, str], Exception], *_arguments: object) -> NoReturn:
    raise error(_SERVER_GONE, "Outlast closed this cursor's connection when a branch ended: create a new cursor")


def _explain_closing(connection: Any, *, is_prepared: bool) -> None:
    """Makes the next statement say why the connection is closed, and the application's usual cleanup succeed.

    Otherwise `close()`, or the end of a `with` block, would raise an error although the transaction has committed.
    """
    cause = (
        "MariaDB finishes a prepared branch only after its connection has closed"
        if is_prepared
        else "its branch could not be rolled back otherwise"
    )

    def cursor(*_arguments: object, **_options: object) -> NoReturn:
        raise connection.OperationalError(
            _SERVER_GONE,
            f"Outlast has closed this connection, because {cause}: open a new connection for each transaction, or "
            "enlist a SQLAlchemy engine",
        )

    def connect(*arguments: object, **options: object) -> None:
        for name in replacements:
            delattr(connection, name)
        connection.connect(*arguments, **options)

    replacements: dict[str, Any] = {"cursor": cursor} | dict.fromkeys(("close", "commit", "rollback"), lambda: None)
    if hasattr(connection, "connect"):  # only PyMySQL can reopen a connection
        replacements["connect"] = connect
    for name, method in replacements.items():
        setattr(connection, name, method)
