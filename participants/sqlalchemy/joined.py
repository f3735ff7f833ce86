"""Joins a SQLAlchemy session to a branch, and keeps its objects and hooks consistent with the transaction's outcome.

The session works on the branch's connection as SQLAlchemy's manual describes ("Joining a Session into an External
Transaction"), so its commits only release savepoints. SQLAlchemy nevertheless treats each of them as final: it runs the
`after_commit` hooks, and discards its record of the objects that a rollback would have to restore.

So this module keeps those records. After an abort it hands them back to SQLAlchemy's own rollback code, for which there
is no public interface; tests/differential compares the result with a plain rollback. It also holds back `after_commit`
for the commits that Outlast makes, until the transaction is really committed.

Everything here is synchronous. An `AsyncSession` calls it through `run_sync`.
"""
# ruff: noqa: SLF001  # see above

from collections.abc import Callable, Mapping
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import InvalidRequestError, UnboundExecutionError
from sqlalchemy.orm import (
    InstanceState,
    Session,
    SessionTransaction,
    make_transient,
    make_transient_to_detached,
    scoped_session,
    sessionmaker,
)
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.orm.collections import collection_adapter

from .closed_sessions import CloseWatch
from .connection_events import listen_on
from .engine_setup import report_unrepeated_listeners
from .local_settings import watch_local_settings
from .lost_savepoints import report_lost_savepoints
from .schema_maps import watch_schema_map
from .unexpired import note_skipped_expiry


class JoinedSession:
    """A session during one branch: `join`, any number of `keep`, `leave`, and then `complete` or `undo`.

    is_borrowed: the application made the session and goes on using it. Otherwise it is closed at the end.
    maker: the name of the session factory that error messages recommend.
    expires: a commit that the application makes within the branch expires the session's objects.

    Raises ValueError for a session that cannot participate.
    """

    def __init__(self, session: Session, *, is_borrowed: bool, maker: str, expires: bool = False) -> None:
        if session.in_transaction():
            raise ValueError(
                "the session is already in a transaction, as it is after any query: commit it before you enlist it. "
                "If it has expire_on_commit=False, refresh its objects in the branch before you update them"
            )
        engine = _bind_of(session)
        if not isinstance(engine, Engine):
            raise ValueError(  # noqa: TRY004
                "the session cannot be enlisted: either it is already enlisted in another branch, or it is not bound "
                f"directly to an engine. Each database needs its own session: pass {maker}(engine)"
            )
        self.session = session
        self.engine = engine
        self._expires = expires
        self._is_borrowed = is_borrowed
        self._settings: dict[str, Any] = {}
        """The session's own values of the settings that `join` replaces."""
        self._listeners: list[tuple[str, Callable[..., None]]] = []
        self._changes = _Changes(session)
        self._closing = CloseWatch(session)
        self._commits = 0
        self._owes_commit_hooks = False
        self._owes_rollback_hooks = True
        self._is_settled = False
        self._is_connection_rolled_back = False

    @property
    def has_hooks(self) -> bool:
        """Whether `complete` will call any `after_commit` listener."""
        return self._owes_commit_hooks and bool(self.session.dispatch.after_commit)

    def has_discarded(self, transaction: SessionTransaction) -> bool:
        """Whether this outermost transaction of the session has ended without a commit."""
        return transaction is not self.session.get_transaction() and transaction not in self._changes.committed

    def join(self, connection: Connection, gid: str) -> None:
        """Binds the session to the connection of a branch of `gid`. The connection is in a transaction."""
        rejected: set[Engine] = set()

        def check(_session: Session, _transaction: SessionTransaction, used: Connection) -> None:
            if used is not connection:
                rejected.add(used.engine)
                raise _outside(used.engine)
            if self._commits:
                report_unrepeated_listeners(self.engine)

        def rolled_back(_connection: Connection) -> None:
            self._is_connection_rolled_back = True

        def get_bind(*arguments: Any, **options: Any) -> Any:
            bind = type(self.session).get_bind(self.session, *arguments, **options)
            if bind is not self.engine and bind in rejected:  # `check` runs only once for each engine
                raise _outside(bind)
            return connection if bind is self.engine else bind

        # With asyncpg this rollback never reaches the database, so the work would be committed after all.
        listen_on(connection, "rollback", rolled_back)
        listen_on(connection, "set_connection_execution_options", _reject_isolation_level)
        report_lost_savepoints(connection)
        watch_local_settings(connection, lambda: self._commits)
        watch_schema_map(connection, lambda: self._commits)
        joined = {
            "bind": connection,
            "join_transaction_mode": "create_savepoint",
            "twophase": False,
            # Expired attributes could not be reloaded between the prepare and the moment the commit becomes visible.
            "expire_on_commit": False,
        }
        self._settings = {name: getattr(self.session, name) for name in joined}
        # Some sessions, such as Flask-SQLAlchemy's, ignore `bind`.
        vars(self.session).update(joined, get_bind=get_bind)
        self._closing.start(connection, gid)
        self._listeners = [
            ("after_begin", check),
            ("after_commit", self._committed_by_application),
            ("before_flush", lambda *_: self._changes.note_assignments()),
            ("after_rollback", lambda _session: self._changes.save_values()),
            ("after_soft_rollback", self._closing.rolled_back),
        ]
        for name, listener in self._listeners:
            event.listen(self.session, name, listener)

    def _committed_by_application(self, session: Session) -> None:
        self._changes.record()
        if session.in_nested_transaction():
            return
        self._commits += 1
        if self._expires:
            self._changes.expire()  # SQLAlchemy's own expiry would drop the values that an abort has to restore
        elif self._settings["expire_on_commit"]:
            note_skipped_expiry(session)

    def keep(self) -> None:
        """Flushes and releases the session's savepoint, so that closing the session loses nothing."""
        if self._is_connection_rolled_back:
            raise RuntimeError(
                "the connection of an enlisted session was rolled back, so the transaction is aborted. "
                "To undo the session's work and continue, call session.rollback() instead"
            )
        if not self.session.in_transaction():
            return
        dispatch: Any = self.session.dispatch
        hooks = dispatch.after_commit
        dispatch.after_commit = _HeldBack(hooks, self._changes.record)
        try:
            self.session.commit()
        finally:
            dispatch.after_commit = hooks
        self._owes_commit_hooks = True

    def leave(self) -> None:
        """Rolls back what the session has not committed, and binds it to its own engine again."""
        try:
            if self.session.in_transaction():
                self._owes_rollback_hooks = False
                self.session.rollback()
        finally:
            while self._listeners:
                event.remove(self.session, *self._listeners.pop())
            vars(self.session).update(self._settings)
            vars(self.session).pop("get_bind", None)
            self._closing.stop()

    def complete(self, *, may_expire: bool) -> None:
        """Finishes the session's commit, now that the transaction is committed. Raises what a hook raises.

        may_expire: honor `expire_on_commit` of a borrowed session.
        """
        if self._is_settled:
            return
        self._is_settled = True
        self._closing.report(self.engine)
        try:
            if self._owes_commit_hooks:
                self.session.dispatch.after_commit(self.session)
        finally:
            if self.session.expire_on_commit:
                self._changes.detach_deleted()
                if may_expire and self._is_borrowed:
                    self.session.expire_all()
                elif self._is_borrowed:
                    note_skipped_expiry(self.session)
            self._close()

    def undo(self) -> None:
        """Does what a rollback does: added objects are transient again, deleted ones persistent, others expired."""
        if self._is_settled:
            return
        self._is_settled = True
        try:
            self._changes.revert()
            if self._owes_rollback_hooks and self._changes.last is not None:
                self.session.dispatch.after_rollback(self.session)
                self.session.dispatch.after_soft_rollback(self.session, self._changes.last)
        finally:
            self._close()

    def _close(self) -> None:
        if not self._is_borrowed:
            self.session.close()


def joined_session_of(source: Any) -> JoinedSession | None:
    """The session for a synchronous engine, session or session factory; None for anything else."""
    if isinstance(source, Engine):
        source = sessionmaker(source, expire_on_commit=False)
    if not isinstance(source, Session | sessionmaker | scoped_session):
        return None
    session = source if isinstance(source, Session) else source()
    is_borrowed = not isinstance(source, sessionmaker)
    return JoinedSession(session, is_borrowed=is_borrowed, maker="sessionmaker", expires=session.expire_on_commit)


def _outside(engine: Any) -> ValueError:
    return ValueError(
        f"the session would run this statement outside of the transaction, on {engine.url!r}: "
        "enlist that engine with a session of its own"
    )


def _reject_isolation_level(connection: Connection, options: Mapping[str, Any]) -> None:
    """Replaces SQLAlchemy's own error, which advises a commit or a rollback. Neither helps in a branch."""
    if "isolation_level" in options and connection.in_transaction():
        raise InvalidRequestError(
            f"an enlisted session cannot set isolation_level={options['isolation_level']!r}, because the branch's "
            "transaction has already begun. Remove the option from the session. To choose the branch's isolation "
            "level, pass it to enlist() as the argument `isolation`"
        )


def _bind_of(session: Session) -> Any:
    """Returns the session's default engine or connection, or None if it has none."""
    try:
        return session.bind or session.get_bind()
    except UnboundExecutionError, TypeError, AssertionError:  # a session that routes queries may need a model
        return None


class _HeldBack:
    """Replaces a session's `after_commit` listeners for one commit. Flush hooks may still add listeners meanwhile."""

    def __init__(self, listeners: Any, instead: Callable[[], None]) -> None:
        self._listeners = listeners
        self._instead = instead

    def __call__(self, _session: Session) -> None:
        self._instead()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._listeners, name)


class _Changes:
    """The objects that a session has written in the savepoints that it committed. It keeps none of them alive.

    last: the session's last committed transaction. committed: all of them.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.last: SessionTransaction | None = None
        self.committed: WeakSet[SessionTransaction] = WeakSet()
        self._added: WeakKeyDictionary[InstanceState[Any], dict[str, Any]] = WeakKeyDictionary()
        """With the attribute values that a rollback has expired."""
        self._before_expiry: WeakKeyDictionary[InstanceState[Any], dict[str, Any]] = WeakKeyDictionary()
        """The column values of added objects, which replace any that were reloaded from an aborted row."""
        self._updated: WeakSet[InstanceState[Any]] = WeakSet()
        self._deleted: WeakKeyDictionary[InstanceState[Any], object] = WeakKeyDictionary()
        """With the session's identity map at that time: closing a session replaces its map."""
        self._keys: WeakKeyDictionary[InstanceState[Any], Any] = WeakKeyDictionary()
        """The original identities of objects whose primary key was changed."""
        self._identity_map: object = session.identity_map

    def record(self) -> None:
        """Notes the changes of the transaction that the session is committing."""
        transaction = self._session.get_transaction()
        if transaction is None or self._session.in_nested_transaction():
            return
        self.last, self._identity_map = transaction, self._session.identity_map
        self.committed.add(transaction)
        for state in transaction._new:
            self._added.setdefault(state, {})
        self._updated.update(transaction._dirty)
        for state in transaction._deleted:
            self._deleted[state] = self._identity_map
        for state, (original, _) in transaction._key_switches.items():
            self._keys.setdefault(state, original)

    def save_values(self) -> None:
        """Saves the attributes of added objects before a rollback expires them: an abort leaves no row to reload."""
        if self._session.in_nested_transaction():
            return
        for state, values in self._added.items():
            for name, value in state.dict.items():
                if name in state.mapper.relationships and state.mapper.relationships[name].uselist:
                    values[name] = list(collection_adapter(value))
                elif name in state.mapper.attrs:
                    values[name] = value

    def expire(self) -> None:
        """Expires the session's objects. Added objects keep their relationships, which a retry has to store again."""
        for instance in list(self._session.identity_map.values()):
            state = instance_state(instance)
            if state not in self._added:
                self._session.expire(instance)
                continue
            columns = state.mapper.column_attrs.keys()
            loaded = {name: state.dict[name] for name in columns if name in state.dict}
            self._before_expiry[state] = loaded | self._before_expiry.get(state, {})
            self._session.expire(instance, columns)

    def note_assignments(self) -> None:
        """Lets the values that the application has assigned since an expiry survive an abort."""
        for state, values in self._before_expiry.items():
            for name in values.keys() & state.committed_state.keys():
                del values[name]

    def detach_deleted(self) -> None:
        """Detaches deleted objects, as a commit does."""
        for state in list(self._deleted):
            if state.deleted and state.session is self._session:
                self._session.expunge(state.object)

    def revert(self) -> None:
        """Restores the objects to their state before the branch."""
        self.note_assignments()
        session = self._session
        written = {state: state.object for state in (*self._added, *self._updated, *self._deleted)}
        attached = set()
        for state, instance in written.items():
            if session.identity_map.contains_state(state) or self._deleted.get(state) is session.identity_map:
                attached.add(state)
            elif instance is not None:
                self._revert_detached(state, instance)
        if attached or session.identity_map is self._identity_map:
            self._revert_attached(attached)
        for state, values in self._added.items():
            for name in values.keys() - state.dict.keys():
                set_committed_value(state.object, name, values[name])
        for state, values in self._before_expiry.items():
            for name, value in values.items():
                set_committed_value(state.object, name, value)

    def _revert_attached(self, states: set[InstanceState[Any]]) -> None:
        transaction = self._session.begin()
        try:
            transaction._new.update(dict.fromkeys(states.intersection(self._added), True))
            transaction._deleted.update(dict.fromkeys(states.intersection(self._deleted), True))
            for state in states.intersection(self._keys):
                transaction._key_switches[state] = (self._keys[state], state.key)
            transaction._restore_snapshot()
        finally:
            transaction.close()

    def _revert_detached(self, state: InstanceState[Any], instance: object) -> None:
        """For an object that has left the session, usually because the session was closed before the outcome."""
        if state in self._added:
            make_transient(instance)
            return
        if state.was_deleted:
            key = state.key
            make_transient(instance)
            make_transient_to_detached(instance)
            state.key = key
        if state.detached:
            state.key = self._keys.get(state, state.key)
            state._expire(state.dict, set())
        elif state.session is not None and state.persistent:
            state.session.expire(instance)
