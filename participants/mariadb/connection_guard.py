"""Replaces the methods of an enlisted connection that would end its branch or reconnect. Works with any driver.

After a reconnect, as by `ping(reconnect=True)`, the application's next statements would commit outside the branch. The
server itself rejects COMMIT and ROLLBACK, but its message names neither the cause nor the fix.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NoReturn

_WRONG_STATE: Final = 1399
_SERVER_GONE: Final = 2006


class ConnectionGuard:
    """Guards `connection` until `remove` is called.

    error: the driver's `OperationalError`. intercept: takes each statement, and the function that sends it.
    """

    def __init__(
        self,
        connection: Any,
        error: Callable[[int, str], Exception],
        intercept: Callable[[str, Callable[[], Any]], Any],
    ) -> None:
        self._connection, self._error = connection, error
        self.is_rollback_requested = False
        """The application has called `rollback()`. Its work must not commit, even if it has caught the error."""
        self.is_commit_requested = False
        # mysqlclient, which has no `connect`, does not reconnect by default and has deprecated the argument.
        ping = partial(connection.ping, reconnect=False) if hasattr(connection, "connect") else connection.ping
        send = connection.query

        def query(sql: Any, *arguments: Any, **options: Any) -> Any:
            text = sql if isinstance(sql, str) else str(sql, "latin-1")
            return intercept(text, partial(send, sql, *arguments, **options))

        replacements: dict[str, Callable[..., Any]] = {
            "begin": lambda: self._refuse("begin"),
            "commit": self._commit,
            "rollback": self._rollback,
            "query": query,
            "connect": self._connect,
            "ping": lambda reconnect=False: ping(),  # noqa: ARG005
        }
        self._replaced = [name for name in replacements if hasattr(connection, name)]
        for name in self._replaced:
            setattr(connection, name, replacements[name])

    def remove(self) -> None:
        """Restores the driver's methods."""
        while self._replaced:
            del vars(self._connection)[self._replaced.pop()]  # mysqlclient rejects `delattr`

    def _refuse(self, method: str) -> NoReturn:
        raise self._error(
            _WRONG_STATE,
            f"{method}() is not allowed on an enlisted connection: leave the transaction's block to commit, raise an "
            "exception to abort, or use a savepoint to undo a part of the work",
        )

    def _commit(self) -> NoReturn:
        self.is_commit_requested = True
        self._refuse("commit")

    def _rollback(self) -> NoReturn:
        self.is_rollback_requested = True
        self._refuse("rollback")

    def _connect(self, *_arguments: object, **_options: object) -> NoReturn:
        raise self._error(
            _SERVER_GONE,
            "an enlisted connection cannot reconnect, because its work would be lost: retry the transaction",
        )
