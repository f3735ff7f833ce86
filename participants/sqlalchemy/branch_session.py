"""The session class of `branch.session()`, which reports its commits, rollbacks and closing to its `SessionBlock`."""

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, event, inspect
from sqlalchemy.exc import ResourceClosedError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from ..calls.session_watch import merged_states
from .readded import ReaddedObjects
from .session_block import LOST_BY_CLOSE, SessionBlock
from .stale_updates import report_overwritten_updates


class BranchSession(Session):
    """A session whose transactions take effect even if it has sent no statement in them."""

    def __init__(self, *arguments: Any, block: SessionBlock, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.block = block
        self.readded = ReaddedObjects()
        self._detached: list[InstanceState[Any]] = []
        """The objects that the end of the block has detached. Their states outlive them."""
        self._inserted: WeakSet[InstanceState[Any]] = WeakSet()
        self._changed_attributes: WeakKeyDictionary[InstanceState[Any], set[str]] = WeakKeyDictionary()
        block.guard.watch_events(self._is_idle)

    def begin(self, nested: bool = False) -> SessionTransaction:
        """Sets the savepoint at once."""
        if not nested and not self.in_transaction():
            self.block.wait(self.block.begin_explicitly())
        transaction = super().begin(nested)
        if nested:
            try:
                self.connection()  # makes SQLAlchemy send its SAVEPOINT
            except BaseException:
                transaction.rollback()
                raise
        return transaction

    def rollback(self) -> None:
        """Also undoes events and direct statements when the session itself has done nothing yet."""
        if not self.in_transaction():
            self.block.wait(self.block.rollback())
        super().rollback()

    def close(self) -> None:
        """Closes the session, and reports the work that this discards."""
        self._close_with(super().close)

    def reset(self) -> None:
        """SQLAlchemy's other way to close a session."""
        self._close_with(super().reset)

    def _merge(self, state: InstanceState[Any], *arguments: Any, **options: Any) -> Any:
        """`merge` calls this for its object and for each related one."""
        merged_states.add(state)
        return super()._merge(state, *arguments, **options)

    def changed_after_block(self) -> str | None:
        """Names a column that was assigned after the block had ended, and that no other session has saved."""
        for state in self._detached:
            is_unsaved = state.modified and state not in merged_states and not state.was_deleted
            if is_unsaved and (names := set(state.mapper.column_attrs.keys()) - state.unmodified):
                return f"{state.class_.__name__}.{min(names)}"
        return None

    def _connection_for_bind(self, *arguments: Any, **options: Any) -> Connection:
        """Replaces SQLAlchemy's "This Connection is closed". Every statement and flush calls this method."""
        if isinstance(self.bind, Connection) and self.bind.closed:
            raise ResourceClosedError(
                "this session is closed, because its branch.session() block has ended: move this code into the block, "
                "or open another block"
            )
        return super()._connection_for_bind(*arguments, **options)

    def _close_with(self, close: Callable[[], None]) -> None:
        self.note_discarded_changes()
        block = self.block
        if block.ending:
            self._detached += self.identity_map.all_states()
        block.is_session_closing = not block.ending
        block.lost_by_close = LOST_BY_CLOSE if block.is_session_closing and self._has_unflushed_changes() else None
        try:
            close()
        finally:
            block.is_session_closing = False
        if block.lost_by_close is not None:
            block.wait(block.note_possible_loss(block.lost_by_close))

    def _has_unflushed_changes(self) -> bool:
        """Whether a flush would write anything."""
        return bool(self.new or self.deleted or any(map(self.is_modified, self.dirty)))

    def _is_idle(self) -> bool:
        """Whether nothing has changed since a commit or rollback. Any thread may ask, so this examines no object."""
        if not self.block.is_between_transactions():
            return False
        return not (self.identity_map.check_modified() or self.new or self.deleted)

    def note_discarded_changes(self) -> None:
        """Call this before pending changes are discarded."""
        if not self.block.is_closed and self._has_unflushed_changes():
            self.block.wait(self.block.note_discarded_changes())

    def abandon(self) -> None:
        """Rolls back after an exception, so that a retry with the same objects writes them again.

        Inserted objects become new again, and changed attributes expire. Unlike after a plain rollback, the other
        attributes stay loaded: the session is about to close, and the exception's handler may want to read them.
        """
        self.note_discarded_changes()
        self.note_changes()
        for state, names in list(self._changed_attributes.items()):
            if state.persistent and state.session is self and state not in self._inserted:
                self.expire(state.object, names)
        self.expunge_all()
        self.rollback()

    def note_changes(self) -> None:
        """Remembers what the next flush writes, until the transaction ends."""
        self._inserted.update(map(inspect, self.new))
        for state in map(inspect, self.dirty):
            if names := state.manager.keys() - state.unmodified:
                self._changed_attributes.setdefault(state, set()).update(names)

    def has_only_read(self) -> bool:
        """Whether the block has only read since the operation's own commit."""
        is_pending = self._has_unflushed_changes() or self.readded.need_check or self.in_nested_transaction()
        return self.is_active and not is_pending and self.block.is_unchanged_since_commit()

    def transaction_began(self) -> None:
        """Starts afresh for a new outermost transaction."""
        self.block.settled = False
        self._inserted.clear()
        self._changed_attributes.clear()


@event.listens_for(BranchSession, "after_begin", insert=True)
def _after_begin(session: BranchSession, transaction: SessionTransaction, _connection: Any) -> None:
    if transaction.parent is None:
        session.block.first_statement = session.block.guard.mark()


@event.listens_for(BranchSession, "after_flush")
def _after_flush(session: BranchSession, _context: Any) -> None:
    session.note_changes()
    report_overwritten_updates(session, session.block)


@event.listens_for(BranchSession, "transient_to_pending")
def _transient_to_pending(session: BranchSession, _instance: Any) -> None:
    session.block.guard.note_added_object()


@event.listens_for(BranchSession, "pending_to_persistent")
def _pending_to_persistent(session: BranchSession, instance: Any) -> None:
    session.readded.inserted(instance)


@event.listens_for(BranchSession, "detached_to_persistent")
def _detached_to_persistent(session: BranchSession, instance: Any) -> None:
    session.readded.attached(instance)


@event.listens_for(BranchSession, "before_commit")
def _before_commit(session: BranchSession) -> None:
    session.readded.require_rows(session)


@event.listens_for(BranchSession, "after_transaction_create")
def _after_transaction_create(session: BranchSession, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        session.transaction_began()


# The driver only hears of a commit or rollback if the session has sent a statement. These listeners cover the other
# case. They run before the application's own, which may publish events.


@event.listens_for(BranchSession, "after_commit", insert=True)
def _after_commit(session: BranchSession) -> None:
    if not session.block.settled and not session.in_nested_transaction():
        session.block.wait(session.block.commit())


@event.listens_for(BranchSession, "after_rollback", insert=True)
def _after_rollback(session: BranchSession) -> None:
    session.note_discarded_changes()
    if not session.block.settled and not session.in_nested_transaction():
        session.block.wait(session.block.rollback())
