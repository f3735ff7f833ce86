"""Runs operations in a database transaction that is never committed, for tests and trial runs."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from outlast.coordinator.protocol.causes import TOO_SLOW
from outlast.coordinator.protocol.messages import Done

from .manager import BranchId
from .operations import After, Operations, Refuse
from .prepared.local_transactions import ENDED_BY_OPERATION
from .prepared.settings import PreparedSettings

LIMITS: Final = PreparedSettings()

Row = tuple[tuple[str, Any], ...]
"""A row as (column, value) pairs."""

Changes = dict[str, Counter[Row]]
"""For each table: 1 for an inserted row and -1 for a deleted one. An update appears as one of each."""


class Sandbox(ABC):
    """A sandbox on one database. `run` is for database servers, and validates events without publishing them."""

    noting = False
    """Whether to track changes from the next `begin` on, so that `changes` can report them."""
    keeps_settings = False
    """Whether operations inherit the session's settings and variables. In a participant, they never do."""
    _branch: Callable[[BranchId], Any]
    """Creates the branch object that an operation receives."""
    _script: Callable[[str], Awaitable[Any]]
    """Runs an SQL script."""
    _last = "RELEASE SAVEPOINT outlast_step"
    """The SQL that ends a successful operation."""
    _refusal: Callable[[Any], Refuse | None]
    """Maps a driver's error to a refusal, or to None."""

    def __init__(self, operations: Operations) -> None:
        self.operations = operations
        self.foreign_tables: set[str] = set()
        """The tables in `changes` that are outside the participant's database."""

    @abstractmethod
    async def begin(self) -> None:
        """Begins the transaction, or rolls back all work since it began."""

    @abstractmethod
    async def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Returns the rows of a query. Placeholders are written as in operations."""

    @abstractmethod
    async def changes(self) -> Changes:
        """Returns the changes since `begin`, except those in Outlast's own tables."""

    @abstractmethod
    async def aclose(self) -> None:
        """Rolls back, and waits until that is complete, because other sessions may need the locked rows."""

    async def run(
        self, key: BranchId, payload: bytes, after: After | None = None, result: bytes | None = None
    ) -> bytes | None:
        """Runs an operation, or the function `after` it with the operation's `result`. Returns the result as JSON text.

        If the function raises an exception, its work is rolled back and the exception is propagated.
        """
        within_s, most = LIMITS.work_within_s, LIMITS.result_limit_bytes
        branch = self._branch(key)
        await self._script("SAVEPOINT outlast_step")
        try:
            done = None
            if after is None:
                done = await self.operations.step(branch, payload, key, undoable=None, within_s=within_s, most=most)
            else:
                await self.operations.followed(after, branch, payload, result, within_s=within_s)
            if (failure := getattr(branch, "failure", None)) is not None:
                raise failure
            await self._finish(branch)
            return done.result if isinstance(done, Done) else None
        except Exception as error:  # it is raised again
            # A statement's own error is more informative than the exception that the operation turned it into.
            refusal = self._refusal(getattr(branch, "failure", None) or error)
            if isinstance(error, TimeoutError):
                refusal = Refuse(TOO_SLOW, retryable=True)
            try:
                await self._script("ROLLBACK TO SAVEPOINT outlast_step")
            except Exception:  # noqa: BLE001  # there is none
                if refusal is None or not refusal.retryable:  # else the server has ended it
                    refusal = Refuse(ENDED_BY_OPERATION)
            if refusal is None:
                raise
            raise refusal from error
        finally:
            branch.end()

    async def _finish(self, _branch: Any, /) -> None:
        """Runs the final statements for a function that has succeeded."""
        await self._script(self._last)
