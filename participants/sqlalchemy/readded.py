"""Notices an object that an operation adds to a session again although its INSERT was undone.

When a `branch.session()` block ends, SQLAlchemy regards the inserted objects as stored. The transaction can still
abort, and adding such an object again would then insert nothing. The session is gone by then, so the database is asked
whether the row exists. A missing row is not inserted again, because it may also have been committed and then deleted.
"""

from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import inspect, select
from sqlalchemy.orm import InstanceState, Session

from ..calls.outcomes import Refuse

_inserted_in_branches: Final[WeakSet[InstanceState[Any]]] = WeakSet()


class ReaddedObjects:
    """The objects in one session that an earlier session of a branch has inserted."""

    def __init__(self) -> None:
        self._unchecked: list[Any] = []

    @property
    def need_check(self) -> bool:
        """Whether `require_rows` has any objects to check."""
        return bool(self._unchecked)

    def inserted(self, instance: Any) -> None:
        """Records that the session has inserted `instance`."""
        _inserted_in_branches.add(inspect(instance))

    def attached(self, instance: Any) -> None:
        """Records that the detached `instance` was added to the session, directly or by a cascade."""
        if inspect(instance) in _inserted_in_branches:
            self._unchecked.append(instance)

    def require_rows(self, session: Session) -> None:
        """Raises `Refuse` if the row of such an object does not exist."""
        for instance in self._unchecked:
            if instance in session and instance not in session.deleted and not _has_row(session, inspect(instance)):
                raise Refuse(
                    f"not_stored: an earlier operation inserted this {type(instance).__name__} object, but its row does"
                    " not exist, usually because that transaction was aborted. Adding the object again would insert"
                    " nothing: create a new object in each call, or use session.merge()"
                )
        self._unchecked.clear()


def _has_row(session: Session, state: InstanceState[Any]) -> bool:
    if state.identity is None:  # the application has made it transient, so it is inserted
        return True
    columns = state.mapper.primary_key
    query = select(*columns).where(*(column == value for column, value in zip(columns, state.identity, strict=True)))
    return session.connection().execute(query).first() is not None
