"""The base class for a branch that runs on an application's own connection, independent of the database.

It ends the branch and releases the connection, so that no failure leaves a pooled connection inside a transaction.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from typing import Any, ClassVar, Final

from .calls.enlisted_statements import StatementWatch

_log = logging.getLogger(__name__)

ROLL_BACK_WITHIN_S: Final = 5.0
"""If the rollback takes longer, the connection is closed, which makes the server roll back."""

ALREADY_RECORDED: Final = (
    "Outlast already has a record of this branch: either the transaction was aborted while this block was running, or "
    "another process with the same idempotency key has prepared the branch. The duplicate key is not in your own tables"
)
"""Explains the database's error for a duplicate key in `outlast_branches`."""


class Enlisted(ABC):
    """A branch on an application's connection. `coordinator.client.OpenBranch` specifies each method.

    pool: the pool to which the connection is returned; None if a single connection was enlisted.
    """

    _ERRORS: ClassVar[tuple[type[Exception], ...]]
    """The driver's errors when a transaction cannot be ended."""
    _TOLD: ClassVar[int] = logging.WARNING
    """The level at which those errors are logged."""

    def __init__(self, connection: Any, pool: Any) -> None:
        self.connection = connection
        self._pool = pool
        self._closed = False
        self._watch = StatementWatch()

    @abstractmethod
    async def end_within(self, within_s: float) -> None:
        """Makes the server end the transaction if it lasts longer, even if this process is frozen by then."""

    @abstractmethod
    def watch_statements(self, transaction: object) -> None:
        """From now on, a statement that is not awaited makes `keep` and `prepare` raise RuntimeError."""

    async def keep(self) -> None:
        """Raises RuntimeError if a statement was not awaited."""
        self._watch.require_awaited()

    @abstractmethod
    async def prepare(self) -> None:
        """Inserts the branch's marker row and prepares the transaction. Raises the driver's errors."""

    def interrupt(self) -> None:
        """Closes the connection, so that the server rolls back, and no later statement can commit by itself."""
        self._break_off()

    async def close(self) -> None:
        """Rolls back the transaction unless it is prepared, and releases the connection."""
        if self._closed:
            return
        self._closed = True
        self._watch.stop()
        errors: tuple[type[Exception], ...] = (*self._ERRORS, OSError, TimeoutError)
        try:
            async with asyncio.timeout(ROLL_BACK_WITHIN_S):
                await self._end()
        except errors as error:
            told = "closed an application's connection because its transaction could not be ended: %r"
            _log.log(self._TOLD, told, error)
            self._break_off()
        except BaseException:
            self._break_off()
            raise
        finally:
            if self._pool is not None:
                await self._release()

    @abstractmethod
    async def _end(self) -> None:
        """Rolls back the transaction unless it is prepared."""

    @abstractmethod
    def _break_off(self) -> None:
        """Closes the connection immediately, even during a statement."""

    @abstractmethod
    async def _release(self) -> None:
        """Returns the connection to the pool."""
