"""Warns if an enlisted async session updates a column that its `expire_on_commit` option should have expired.

Outlast does not expire such a session's objects, because reading an expired attribute raises an error in async code,
and applications read their objects after the transaction. But a query does not overwrite attributes that are loaded.
An application that queries the row again therefore still sees the old value, and can overwrite a newer one.
"""

import logging
from functools import cache
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import SQLColumnExpression, event, inspect
from sqlalchemy.orm import InstanceState, Mapper, Session

from ..calls.patching import Method, wrap_method

_log = logging.getLogger(__name__)


class _Unexpired(NamedTuple):
    """An object that has outlived a commit.

    query: SQLAlchemy's ID of the query that loaded it. expired: the attributes that have been expired after all.
    """

    query: int | None
    expired: frozenset[str] = frozenset()


_unexpired: Final[WeakKeyDictionary[InstanceState[Any], _Unexpired]] = WeakKeyDictionary()
_watched: Final[WeakSet[Session]] = WeakSet()
_reported: Final[WeakSet[Mapper[Any]]] = WeakSet()


def note_skipped_expiry(session: Session) -> None:
    """Call this where SQLAlchemy would expire the session's objects."""
    _watch_expiry()
    if session not in _watched:
        _watched.add(session)
        event.listen(session, "before_flush", _before_flush)
    for state in session.identity_map.all_states():
        _unexpired[state] = _Unexpired(state.runid, frozenset(state.expired_attributes))


@cache
def _watch_expiry() -> None:
    """Wraps methods, because adding a listener to a shared mapper fails any task that is running its listeners."""

    def noting_all(expire: Method) -> Method:
        def run(state: InstanceState[Any], *arguments: Any, **options: Any) -> None:
            _unexpired.pop(state, None)
            expire(state, *arguments, **options)

        return run

    def noting_some(expire: Method) -> Method:
        def run(state: InstanceState[Any], *arguments: Any, **options: Any) -> None:
            expire(state, *arguments, **options)
            if (before := _unexpired.get(state)) is not None:
                _unexpired[state] = before._replace(expired=before.expired | state.expired_attributes)

        return run

    wrap_method(InstanceState, "_expire", noting_all)
    wrap_method(InstanceState, "_expire_attributes", noting_some)


def _before_flush(session: Session, _context: object, _instances: object) -> None:
    for state in map(inspect, session.dirty):
        if state.mapper not in _reported and (name := _stale_assignment(state)) is not None:
            _reported.add(state.mapper)
            _log.warning(
                "%s.%s was assigned, but has not been reloaded since the last commit, so an update may be lost. An "
                "enlisted async session ignores expire_on_commit, and querying an object again does not reload it. "
                "Call session.refresh() first, or set expire_on_commit=False to accept this. This warning is logged "
                "only once for each class",
                state.class_.__name__,
                name,
            )


def _stale_assignment(state: InstanceState[Any]) -> str | None:
    """A column whose new value may have been computed from a stale one."""
    unexpired = _unexpired.get(state)
    if unexpired is None or unexpired.query != state.runid:
        return None
    assigned = set(state.mapper.column_attrs.keys()) - state.unmodified - unexpired.expired
    return min((name for name in assigned if not isinstance(state.dict.get(name), SQLColumnExpression)), default=None)
