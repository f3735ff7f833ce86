"""Cancels a synchronous application's `PREPARE TRANSACTION`.

PostgreSQL stops the statement's and the transaction's timers before it waits for a synchronous standby, and does not
notice a disconnect, so only a cancel request ends that wait. The statement then reports success, although no standby
has the branch. Cancelling is therefore safe only when the transaction is certain to abort.
"""

import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

_log = logging.getLogger(__name__)

_WITHIN_S: Final = 3
"""How long an attempt to cancel may take."""

_REQUESTS_MAX: Final = 3
"""How many requests a backend may ignore, as it does while its disk hangs, before the connection is closed."""

_RUNNING: Final = 1
"""libpq's transaction status while a statement is in progress."""

_CANCEL_BY_NAME: Final = (
    "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND application_name = %s"
    " AND pid <> pg_backend_pid()"  # the second connection copies the parameters of the first
)


class Cancellation:
    """Cancels the statement of a psycopg or psycopg2 connection whose `application_name` is `name`."""

    def __init__(self, connection: Any, name: str) -> None:
        self._connection, self._name = connection, name
        self._requests_left = _REQUESTS_MAX
        self._lock = threading.Lock()
        """Unlocked only inside `allowed`, so that a late request cannot hit the connection's next user."""
        self._lock.acquire()

    @contextmanager
    def allowed(self) -> Iterator[None]:
        """Lets `request` cancel the statement in this block. Also cancels the statement if the block is interrupted."""
        self._lock.release()
        try:
            yield
        finally:
            if not self._lock.acquire(timeout=_WITHIN_S):
                self._connection.close()  # a request is still on its way
            elif not self._connection.closed and self._connection.info.transaction_status == _RUNNING:
                self._cancel()  # after an exception from a signal handler, or from `gevent.Timeout`
                self._connection.close()

    def request(self) -> None:
        """Cancels from another thread. Does nothing outside `allowed`, or during another request."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            # A duplicate stays valid even if the driver closes its own descriptor meanwhile.
            with socket.socket(fileno=os.dup(self._connection.fileno())) as duplicate:
                self._requests_left -= 1
                if self._requests_left < 0 or not self._cancel():
                    # This wakes the blocked thread, and a request that arrives later finds no statement to cancel.
                    duplicate.shutdown(socket.SHUT_RDWR)
        finally:
            self._lock.release()

    def _cancel(self) -> bool:
        """Returns whether the server has received the request."""
        try:
            self._send()
        except self._connection.Error as error:
            _log.warning("could not cancel the prepare of %s, so its connection is closed: %r", self._name, error)
            return False
        return True

    def _send(self) -> None:
        info = self._connection.info
        if hasattr(info, "dsn_parameters"):
            import psycopg2

            self._send_by_query(psycopg2.connect, info.dsn_parameters)
            return
        import psycopg

        if hasattr(psycopg, "capabilities") and psycopg.capabilities.has_cancel_safe():
            self._connection.cancel_safe(timeout=_WITHIN_S)
        else:
            self._send_by_query(psycopg.connect, info.get_parameters())

    def _send_by_query(self, connect: Callable[..., Any], parameters: dict[str, Any]) -> None:
        """Avoids the driver's `cancel`, which can hold the GIL for as long as the server does not respond."""
        info = self._connection.info
        parameters |= {"password": info.password, "connect_timeout": _WITHIN_S}
        if "," not in parameters.get("hostaddr", ""):
            parameters |= {"host": info.host, "port": info.port}  # the DSN may list the unresponsive standby first
        with closing(connect(**parameters)) as other, other.cursor() as cursor:
            cursor.execute("SET LOCAL ROLE NONE")  # the user's default role may not signal the user's sessions
            cursor.execute(_CANCEL_BY_NAME, (self._name,))
