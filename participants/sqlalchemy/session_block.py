"""Maps the transactions of the session in one `branch.session()` block to savepoints of the branch.

SQLAlchemy begins a transaction in the database only with its first statement. That is too late here: the operation may
already have published an event, used the branch directly, or opened another session. So each savepoint is set at once:
when the block begins, in `begin()` and `begin_nested()`, and after each commit or rollback.

Version 0.2.0 set its only savepoint at the session's first statement, so `session.rollback()` kept the block's earlier
writes. Programs may rely on that, so the kind of session that 0.2.0 offered still keeps them (`spares_earlier_writes`).
"""

import re
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from sqlalchemy.util import await_only

from ..calls.rollbacks import RollbackGuard

_COMMENTS: Final = r"(?>\s+|/\*.*?\*/|--[^\n]*)*+"
NESTED: Final = re.compile(
    rf"{_COMMENTS}((?:RELEASE |ROLLBACK TO )?SAVEPOINT) (sa_savepoint_\d+){_COMMENTS}", re.DOTALL
)
"""The statements that SQLAlchemy sends for `begin_nested()`, to which a tracer may have added comments."""

LOST_BY_CLOSE: Final = (
    "closed a session, which discarded the block's uncommitted work: leave the closing to branch.session(), or"
    " call commit() or rollback() first"
)
_QUERY_UNDONE_BY_CLOSE: Final = (
    "closed a session after a query that locks rows or calls a function, which rolled back that query but kept the"
    " events: leave the closing to branch.session(), or call commit() or rollback() first"
)
_EVENT_OF_COMMIT_LOST: Final = (
    "published an event after session.commit() and then rolled back the session, which discarded the event: publish"
    " before the commit, or after the branch.session() block. If the event belongs to the next transaction, publish it"
    " after that transaction's changes"
)
_WRITE_AFTER_COMMIT_LOST: Final = (
    "wrote directly on the branch after session.commit() and then rolled back the session, which undid that write: to"
    " keep it, call session.commit() after it. To have it roll back with the session, run it with session.execute()"
)
_EVENT_OF_ROLLBACK_LOST: Final = (
    "published an event after session.rollback() and then rolled back the session again, which discarded the event: to"
    " keep it, call session.commit() after it. If the event belongs to the next transaction, publish it after that"
    " transaction's changes"
)
_EARLIER_WRITES_LOST: Final = (
    "rolled back a session, which also undid the writes that preceded the session's first statement: to keep them, call"
    " session.commit() right after those writes. To undo them without this alarm, pass an async_sessionmaker to"
    " branch.session()"
)
_LOST_AFTER_COMMIT: Final = (
    "rolled back a branch.session() block after a second session had committed on the block's connection, which also"
    " undid that commit: pass your sessionmaker to branch.session() instead of binding a second session"
)


class Savepoints(Protocol):
    """The savepoints of a branch. They cover its events as well as its rows."""

    async def create(self) -> Any:
        """Sets a savepoint, and returns it."""
        ...

    async def create_implicit(self, start: Any, /, *, has_writes: bool) -> Any:
        """Sets a savepoint that protects the statements since `start`, or returns None if none is needed.

        It ends with any earlier savepoint, and a rollback to it then raises an exception.
        has_writes: those statements are known to include writes, so their events are protected too.
        """
        ...

    async def release(self, savepoint: Any) -> None:
        """Keeps the work since `savepoint`. If this raises, the savepoint stays open."""
        ...

    async def roll_back(self, savepoint: Any) -> None:
        """Undoes the work since `savepoint`, and releases it."""
        ...

    async def undo_queries(self, savepoint: Any) -> None:
        """Undoes the side effects of the queries since `savepoint`, if possible. Keeps the events and the savepoint."""
        ...

    def forget(self, savepoint: Any) -> None:
        """Stops tracking a savepoint that nobody will use again."""
        ...


class _GuardedSavepoints:
    """Reports the savepoints of a block, and the rollbacks to them, to the block's guard."""

    def __init__(self, savepoints: Savepoints, guard: RollbackGuard) -> None:
        self._savepoints, self._guard = savepoints, guard

    async def create(self) -> tuple[Any, int]:
        await self._guard.wait_to_use_branch()
        return await self._savepoints.create(), self._guard.note_savepoint()

    async def create_implicit(self, guarded: tuple[Any, int], *, has_writes: bool) -> tuple[Any, int] | None:
        start, position = guarded
        await self._guard.wait_to_use_branch()
        if (savepoint := await self._savepoints.create_implicit(start, has_writes=has_writes)) is None:
            return None
        return savepoint, self._guard.note_savepoint() if has_writes else position

    async def release(self, guarded: tuple[Any, int]) -> None:
        savepoint, _ = guarded
        await self._guard.wait_to_use_branch()
        await self._savepoints.release(savepoint)

    async def roll_back(self, guarded: tuple[Any, int]) -> None:
        savepoint, position = guarded
        await self._guard.wait_to_use_branch()
        undo, keep = partial(self._savepoints.roll_back, savepoint), partial(self._savepoints.release, savepoint)
        # An ordinary session has a connection of its own, so code that was written for one expects its commit to last.
        undoes_commit = self._guard.would_undo_commit(position)
        await self._guard.roll_back(position, undo, keep)
        if undoes_commit:
            self._guard.note_undone_commit(position)

    async def undo_queries(self, guarded: tuple[Any, int]) -> None:
        savepoint, _ = guarded
        await self._savepoints.undo_queries(savepoint)

    def forget(self, guarded: tuple[Any, int]) -> None:
        savepoint, _ = guarded
        self._savepoints.forget(savepoint)


class SessionBlock:
    """The savepoints of one block. Before `begin` and after its end, commits and rollbacks do nothing."""

    def __init__(self, branch: object, savepoints: Savepoints) -> None:
        self.guard = RollbackGuard(branch, "branch.session")
        self._savepoints = _GuardedSavepoints(savepoints, self.guard)
        self._start: Any = None
        """At the beginning of the block, or at the session's last commit or rollback."""
        self._explicit: Any = None
        """At `session.begin()`: its rollback keeps what the block did earlier."""
        self._implicit: Any = None
        """At the session's first statement, if there are earlier statements that its rollback must keep."""
        self._has_earlier_writes = False
        """Those statements are known to include writes."""
        self._has_sent_sql = False
        """The session has sent a statement in its current transaction."""
        self.spares_earlier_writes = False
        """Set for an async session without a factory. An exception that leaves the block still undoes everything."""
        self._nested: dict[str, Any] = {}
        """Those of `session.begin_nested()`, by SQLAlchemy's names, which are not unique across sessions."""
        self.ending = False
        """The next commit or rollback is the last one, and needs no new savepoint."""
        self.settled = False
        """The session's current transaction has been committed or rolled back here."""
        self.commits = 0
        self._rolled_back_at = 0
        """The position of the session's latest rollback since its last commit, or 0."""
        self.commit_skipped = False
        """The operation has called `session.commit()` without `await` since the last commit."""
        self.commit_lost = False
        """A rollback has undone work that such a commit was meant to keep."""
        self.second_session_committed = False
        """Since the last commit, another session on the block's connection has called `commit()`, to no effect."""
        self.is_session_closing = False
        """The operation's own `session.close()` is running."""
        self.first_statement = 0
        """The position of the first statement in the session's transaction."""
        self.lost_by_close: str | None = None
        """Describes what the running `session.close()` discards."""
        self.wait: Callable[[Coroutine[Any, Any, Any]], Any] = await_only
        """Runs one of these coroutines for the session, whose code is synchronous."""
        self.is_closed = False

    def is_between_transactions(self) -> bool:
        """Whether the session has ended a transaction, and has neither called `begin()` nor changed a row since."""
        call, has_ended_one = self.guard.call, self.commits or self._rolled_back_at
        if call is None or not has_ended_one or self._start is None or self._explicit is not None or self._nested:
            return False
        return not call.history.has_changed_rows(max(self._start[1], self._rolled_back_at))

    def is_unchanged_since_commit(self) -> bool:
        """Whether the session has committed, and neither a write nor `session.begin()` has followed."""
        if not self.commits or self._start is None or self._explicit is not None:
            return False
        return not self.guard.may_have_changed_rows(self._start[1])

    def leave(self) -> None:
        """Call this when the block's body has ended, before the last commit or rollback."""
        self.ending = True
        self.guard.leave()

    def close(self) -> None:
        """Ends the block without a statement. Its savepoints, if any are left, end with the branch."""
        self.ending = self.is_closed = True
        self._start = self._explicit = self._implicit = None

    async def begin(self) -> None:
        """Sets the savepoint to which a rollback returns."""
        self._start, self._has_sent_sql = None, False
        if self.ending:
            self.guard.end()
        else:
            self._start = await self._savepoints.create()

    async def begin_explicitly(self) -> None:
        """For `session.begin()`."""
        if self._start is not None:
            self._forget_inner()
            self._explicit = await self._savepoints.create()

    async def begin_implicitly(self) -> None:
        """Call this before the first statement of the session's transaction. Later calls do nothing."""
        is_first, self._has_sent_sql = not self._has_sent_sql, True
        if not (is_first and self.spares_earlier_writes) or self.ending or self._explicit or self._start is None:
            return
        # Events alone are not spared: they usually announce the objects that the session is about to flush.
        self._has_earlier_writes = not all(each.is_event for each in self.guard.undoable_writes(self._start[1]))
        # If a statement has failed, the next one reports that, and only a rollback to `_start` can recover.
        with suppress(Exception):
            self._implicit = await self._savepoints.create_implicit(self._start, has_writes=self._has_earlier_writes)

    async def commit(self) -> None:
        """Keeps the work so far, even if the block fails later. The branch as a whole can still abort."""
        if self._start is not None:
            self._forget_inner()
            await self._savepoints.release(self._start)
            if not self.ending:
                self.guard.note_commit(self._start[1])
            self.settled, self.commit_skipped, self.second_session_committed = True, False, False
            self.commits += 1
            self._rolled_back_at = 0
            self.lost_by_close = None  # a subclass may commit in its close()
            await self.begin()

    async def rollback(self) -> None:
        """Undoes the session's transaction."""
        await self.begin_implicitly()
        if self._explicit is not None or self.ending:
            await self._end_transaction(self._explicit or self._start)
            return
        has_earlier_writes = self._has_earlier_writes
        if self._implicit is not None:  # the rollback of an enclosing block may have undone them on purpose
            earlier = (each for each in self.guard.undoable_writes(self._start[1]) if each.position < self._implicit[1])
            has_earlier_writes = not all(each.is_event for each in earlier)
        if await self._spare_earlier_writes():
            return
        await self._end_transaction(self._start)
        if has_earlier_writes:
            self.guard.note_possible_loss(_EARLIER_WRITES_LOST)

    async def _spare_earlier_writes(self) -> bool:
        """Undoes the work since the session's first statement. Returns False if no savepoint is set there."""
        if self._implicit is None:
            return False
        try:
            await self._end_transaction(self._implicit)
        except Exception:  # noqa: BLE001  # an enclosing savepoint has ended; any other fault fails the next attempt too
            return False
        if not self.is_session_closing:
            self.guard.note_spared_writes(self._start[1])
        return True

    async def _end_transaction(self, savepoint: tuple[Any, int] | None) -> None:
        """Rolls back the session's transaction, which began at `savepoint`."""
        if savepoint is None:
            return
        if self.is_session_closing:
            if await self._end_read_only(savepoint):
                return
            if self.guard.would_lose_writes(savepoint[1]):
                self.lost_by_close = LOST_BY_CLOSE
        if savepoint is self._start:
            await self.undo()
            return
        if savepoint is self._explicit:
            self._explicit = None  # the rollback releases it
        await self._return_to(savepoint)

    async def _end_read_only(self, savepoint: tuple[Any, int]) -> bool:
        """Ends the transaction of a closing session that has only read. Returns False if it needs a full rollback.

        Even reading an expired attribute begins a transaction. That must not decide whether an event survives.
        """
        writes = self.guard.undoable_writes(savepoint[1])
        earlier = [each for each in writes if not each.is_event and each.position < self.first_statement]
        later = [each for each in writes if not each.is_event and each.position >= self.first_statement]
        has_work_to_keep = len(later) < len(writes)
        must_undo_all = any(each.is_certain for each in later) or bool(earlier and later)
        if not has_work_to_keep or must_undo_all or self.lost_by_close is not None:
            return False
        try:
            await self._savepoints.release(await self._savepoints.create())
        except Exception:  # noqa: BLE001  # a statement has failed, and it may have been a write
            return False
        if not earlier:  # no savepoint separates the queries from the direct writes before them
            await self._savepoints.undo_queries(savepoint)
        self._forget_inner()
        self.settled = True
        if later:
            self.lost_by_close = _QUERY_UNDONE_BY_CLOSE
        return True

    async def undo(self) -> None:
        """Undoes all work since the block began, or since its last commit."""
        start, self._start = self._start, None
        if start is not None:
            await self._return_to(start)
            await self.begin()

    async def _return_to(self, savepoint: tuple[Any, int]) -> None:
        _, position = savepoint
        self._forget_inner()
        self.settled = True
        self.commit_lost |= self.commit_skipped
        undoes_commit = self.second_session_committed and self.guard.would_lose_writes(position)
        self.second_session_committed = False
        loss = self._loss_between_transactions(position)
        await self._savepoints.roll_back(savepoint)
        self._rolled_back_at = self.guard.mark()
        if loss is not None:
            self.guard.note_possible_loss(loss, before=position)
        if undoes_commit:
            self.guard.note_possible_loss(_LOST_AFTER_COMMIT, before=position)

    def _loss_between_transactions(self, position: int) -> str | None:
        """Describes work that a rollback to `position` would undo, although it may belong to the last transaction."""
        undone = [
            each for each in self.guard.undoable_writes(position) if each.is_between_transactions and each.is_certain
        ]
        if undone and self.commits:
            lost_event = _EVENT_OF_ROLLBACK_LOST if self._rolled_back_at else _EVENT_OF_COMMIT_LOST
            return lost_event if undone[0].is_event else _WRITE_AFTER_COMMIT_LOST
        # A direct write after a rollback is most likely the start of a retry, whereas an event may report the failure.
        is_event_lost = self._rolled_back_at and any(each.is_event for each in undone)
        return _EVENT_OF_ROLLBACK_LOST if is_event_lost else None

    async def note_loss(self, loss: str) -> None:
        """A coroutine, so that it does not run at the same time as another thread's rollback."""
        self.guard.note_loss(loss)

    async def note_possible_loss(self, loss: str) -> None:
        """A coroutine for the same reason as `note_discarded_changes`."""
        self.guard.note_possible_loss(loss)

    async def note_discarded_changes(self) -> None:
        """A coroutine, because the guard must see the caller's exception, and a greenlet does not."""
        self.guard.note_discarded_changes()

    async def run_nested(self, command: str, name: str) -> None:
        """Carries out one of the statements that SQLAlchemy sends for `begin_nested()`."""
        if command == "SAVEPOINT":
            self._nested[name] = await self._savepoints.create()
        elif command == "RELEASE SAVEPOINT":
            await self._savepoints.release(self._nested[name])
            del self._nested[name]
        else:
            savepoint = self._nested.pop(name)
            if self.is_session_closing and self.guard.would_lose_writes(savepoint[1]):
                self.lost_by_close = LOST_BY_CLOSE
            await self._savepoints.roll_back(savepoint)

    def _forget_inner(self) -> None:
        """The savepoint that is about to end takes these with it."""
        for savepoint in (self._explicit, self._implicit, *self._nested.values()):
            if savepoint is not None:
                self._savepoints.forget(savepoint)
        self._explicit = self._implicit = None
        self._has_sent_sql = self._has_earlier_writes = False
        self._nested.clear()
