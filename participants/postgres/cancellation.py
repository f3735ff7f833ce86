"""Cancels a synchronous application's `PREPARE TRANSACTION` from another thread.

PostgreSQL stops the statement's and the transaction's timers before it waits for a synchronous standby, so only a
cancel request ends that wait. The statement then reports success, although no standby has the branch. It is therefore
cancelled only after the deadline, when the transaction is certain to abort.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

_WITHIN_S: Final = 5
"""How long an attempt to cancel may take."""

_CANCEL_BY_NAME: Final = (
    "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND application_name = %s"
)


class Cancellation:
    """Cancels the statement of a psycopg or psycopg2 connection whose `application_name` is `name`."""

    def __init__(self, connection: Any, name: str) -> None:
        self._connection, self._name = connection, name
        self._lock = threading.Lock()
        """Free only inside `allowed`, so that a late request cannot hit the connection's next user."""
        self._lock.acquire()

    @contextmanager
    def allowed(self) -> Iterator[None]:
        """Lets `request` cancel the statements of this block. Waits for a request that is still in progress."""
        self._lock.release()
        try:
            yield
        finally:
            self._lock.acquire(timeout=_WITHIN_S)

    def request(self) -> None:
        """Does nothing outside `allowed`, or during another request. Raises the driver's errors."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            self._send()
        finally:
            self._lock.release()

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
        parameters |= {"password": self._connection.info.password, "connect_timeout": _WITHIN_S}
        with closing(connect(**parameters)) as other, other.cursor() as cursor:
            cursor.execute(_CANCEL_BY_NAME, (self._name,))
