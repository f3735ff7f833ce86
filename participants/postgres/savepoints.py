"""The savepoints of a PostgreSQL branch. Rolling back to one also discards the events that were published after it.

Events wait in a list until the operation returns, so the database cannot roll them back. Each savepoint therefore
records how long that list was:

- The savepoints of `branch.transaction()` and of SQLAlchemy sessions are `Savepoint` objects, which hold the length.
- For savepoints that an operation writes as SQL, the server holds the length in a transaction-local setting, which
  ROLLBACK TO SAVEPOINT restores. We never parse the SQL, so quoting, reused names and multiple statements all work. The
  extra round trips only occur once an event is published, and only around SQL that mentions a savepoint or a rollback.
"""

import itertools
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from ..calls.rollbacks import RollbackGuard
from ..events.event import Published
from .overlaps import OverlapWatch

_EVENT_COUNT: Final = "outlast.event_count"
_KEYWORD: Final = re.compile(r"\b(?:savepoint|rollback|release)\b")


@dataclass(slots=True, eq=False)
class Savepoint:
    """A savepoint that `branch.transaction()` or a session has set.

    number: its position in the order in which the branch's savepoints were set.
    event_count: how many events were published before it.
    query_count: how many statements the connection had run when it was set.
    may_be_gone: SQL of the operation may have removed it, by ending an earlier savepoint.
    """

    number: int
    event_count: int
    query_count: int
    may_be_gone: bool = False

    @property
    def name(self) -> str:
        """Its name in SQL."""
        return f"outlast_{self.number}"


class Savepoints:
    """The open savepoints of one branch. connection: returns asyncpg's connection, or raises if the branch has ended.

    Blocks need not nest properly: a session may commit or roll back while a block that began later is still open.
    """

    def __init__(self, connection: Callable[[], Any], events: list[Published], overlaps: OverlapWatch) -> None:
        self._connection, self._events, self._overlaps = connection, events, overlaps
        self._open: list[Savepoint] = []
        self._numbers = itertools.count(1)
        self.needed_transaction = False
        """A savepoint was to be set or released after the operation had ended its transaction."""

    async def create(self) -> Savepoint:
        """Sets a savepoint whose name is unique in the branch."""
        self._note_savepoint_statement()
        savepoint = Savepoint(next(self._numbers), len(self._events), self._query_count() + 1)
        await self._connection().execute(f"SAVEPOINT {savepoint.name}")
        self._open.append(savepoint)
        return savepoint

    async def create_implicit(self, start: Savepoint, *, has_writes: bool) -> Savepoint | None:
        """Sets a savepoint that protects the statements since `start`. Returns None if there are none.

        It is not tracked, so it ends with any earlier savepoint, and a rollback to it then fails.
        has_writes: those statements are known to include writes, so their events are protected too.
        """
        # The count includes what Outlast does not recognize, such as SET LOCAL or the run of a prepared statement.
        if not has_writes and self._query_count() == start.query_count:
            return None
        savepoint = await self.create()
        self.forget(savepoint)
        if not has_writes:
            savepoint.event_count = start.event_count
        return savepoint

    async def release(self, savepoint: Savepoint, *, strict: bool = False) -> None:
        """Keeps the work since `savepoint`. Raises if the transaction has failed; the savepoint then stays open.

        strict: also raise if SQL of the operation has removed the savepoint.
        """
        self._note_savepoint_statement()
        if savepoint is self._open[-1] and (strict or not savepoint.may_be_gone):
            await self._connection().execute(f"RELEASE SAVEPOINT {savepoint.name}")
        else:
            # A release would remove later savepoints too, or fail. An unused one ends with the transaction.
            await self._connection().execute("SAVEPOINT outlast_probe; RELEASE SAVEPOINT outlast_probe")
        self.forget(savepoint)

    async def roll_back(self, savepoint: Savepoint) -> None:
        """Undoes the work and the events since `savepoint`, and releases it. Later savepoints move to this point."""
        later = self._set_after(savepoint)
        self.forget(savepoint)
        del self._events[savepoint.event_count :]
        for each in later:
            each.event_count = savepoint.event_count
        undo = f"ROLLBACK TO SAVEPOINT {savepoint.name}; RELEASE SAVEPOINT {savepoint.name}"
        await self._connection().execute("; ".join([undo, *(f"SAVEPOINT {each.name}" for each in later)]))

    async def undo_queries(self, savepoint: Savepoint) -> None:
        """Undoes the statements since `savepoint`, but keeps the events and all savepoints."""
        later = self._set_after(savepoint)
        undo = f"ROLLBACK TO SAVEPOINT {savepoint.name}"
        await self._connection().execute("; ".join([undo, *(f"SAVEPOINT {each.name}" for each in later)]))

    def forget(self, savepoint: Savepoint) -> None:
        """Stops tracking a savepoint that nobody will use again."""
        if savepoint in self._open:
            self._open.remove(savepoint)

    @asynccontextmanager
    async def lifted(self) -> AsyncIterator[None]:
        """Removes the savepoints for SET TRANSACTION, which PostgreSQL rejects inside one. They must still be empty."""
        if self._open:
            await self._connection().execute(f"RELEASE SAVEPOINT {self._open[0].name}")
        yield
        if self._open:
            await self._connection().execute("; ".join(f"SAVEPOINT {each.name}" for each in self._open))

    async def run[T](self, query: str, method: Callable[..., Awaitable[T]], /, *arguments: Any, **options: Any) -> T:
        """Calls a method of asyncpg that runs `query`, and discards the events that the query rolls back."""
        if not mentions_savepoints(query):
            with self._overlaps.attempt(query):
                return await method(*arguments, **options)
        if query.startswith(("SAVEPOINT", "RELEASE SAVEPOINT")):  # as Django sends them for an `atomic` block
            self._note_savepoint_statement()
        for savepoint in self._open:
            savepoint.may_be_gone = True
        count = len(self._events)
        if not count:
            return await method(*arguments, **options)

        import asyncpg  # this module can be imported without the driver

        # In a failed transaction, the query either restores an earlier count or fails as well.
        with suppress(asyncpg.InFailedSQLTransactionError):
            await self._connection().execute(f"SET LOCAL {_EVENT_COUNT} TO {count}")
        # If the query fails, the operation can only go on after another rollback, which discards at least as much.
        result = await method(*arguments, **options)
        kept = await self._connection().fetchval(f"SELECT current_setting('{_EVENT_COUNT}', true)")
        del self._events[int(kept or 0) : count]
        return result

    def _set_after(self, savepoint: Savepoint) -> list[Savepoint]:
        return [each for each in self._open if each.number > savepoint.number]

    def _query_count(self) -> int:
        return int(self._connection()._protocol.queries_count)  # noqa: SLF001  # asyncpg's own pool reads it too

    def _note_savepoint_statement(self) -> None:
        connection = self._connection()
        if not connection.is_closed() and not connection.is_in_transaction():
            self.needed_transaction = True


class SavepointBlock(AbstractAsyncContextManager[None]):
    """`branch.transaction()`. Not a generator, which would run its rollback when an abandoned thread drops it."""

    def __init__(self, savepoints: Savepoints, guard: RollbackGuard) -> None:
        self._savepoints, self._guard = savepoints, guard

    async def __aenter__(self) -> None:
        self._savepoint = await self._savepoints.create()
        self._position = self._guard.note_savepoint()

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        self._guard.leave()
        if kind is not None:
            undo = partial(self._savepoints.roll_back, self._savepoint)
            await self._guard.roll_back(self._position, undo, partial(self._savepoints.release, self._savepoint))
            return
        try:
            await self._savepoints.release(self._savepoint, strict=True)
        except BaseException:
            self._savepoints.forget(self._savepoint)
            raise


def mentions_savepoints(query: str) -> bool:
    """Whether `query` may create, release or roll back to a savepoint. A false positive only costs time."""
    text = query.lower()
    # The substring tests are much faster than the pattern, and nearly every query fails them.
    return ("savepoint" in text or "rollback" in text or "release" in text) and _KEYWORD.search(text) is not None
