"""Warns if an enlisted async session updates a column that its `expire_on_commit` option should have expired.

Outlast does not expire such a session's objects, because reading an expired attribute raises an error in async code,
and applications read their objects after the transaction. But a query does not overwrite attributes that are loaded.
An application that queries the row again therefore still sees the old value, and can overwrite a newer one.
"""

import logging
from collections.abc import Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import event
from sqlalchemy.orm import InstanceState, Mapper, Session

_log = logging.getLogger(__name__)

_unexpired: Final[WeakKeyDictionary[InstanceState[Any], set[str]]] = WeakKeyDictionary()
"""The attributes of each object that have not been reloaded since a commit."""
_watched: Final[WeakSet[Mapper[Any]]] = WeakSet()
_reported: Final[WeakSet[Mapper[Any]]] = WeakSet()


def note_skipped_expiry(session: Session) -> None:
    """Call this where SQLAlchemy would expire the session's objects."""
    for state in session.identity_map.all_states():
        _unexpired[state] = state.dict.keys() & state.mapper.column_attrs.keys()
        if state.mapper not in _watched:
            _watched.add(state.mapper)
            event.listen(state.mapper, "expire", _forget, raw=True)
            event.listen(state.mapper, "refresh", _refreshed, raw=True)
            event.listen(state.mapper, "before_update", _before_update, raw=True)


def _forget(state: InstanceState[Any], names: Iterable[str] | None) -> None:
    if names is None:
        _unexpired.pop(state, None)
    elif state in _unexpired:
        _unexpired[state].difference_update(names)


def _refreshed(state: InstanceState[Any], _context: object, names: Iterable[str] | None) -> None:
    _forget(state, names)


def _before_update(mapper: Mapper[Any], _connection: object, state: InstanceState[Any]) -> None:
    if state not in _unexpired or mapper in _reported:
        return
    if assigned := _unexpired[state] - state.unmodified:
        _reported.add(mapper)
        _log.warning(
            "%s.%s was assigned, but has not been reloaded since the last commit, so an update may be lost. An "
            "enlisted async session ignores expire_on_commit, and querying an object again does not reload it. Call "
            "session.refresh() first, or set expire_on_commit=False to accept this. This warning is logged only once "
            "for each class",
            mapper.class_.__name__,
            min(assigned),
        )
