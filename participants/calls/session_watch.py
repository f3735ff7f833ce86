"""Reports when a SQLAlchemy session is used or closed, so that changes that never become SQL can be noticed.

SQLAlchemy has no suitable events: a session that is already in a transaction is used without one, and a closing session
has dropped its objects before it announces the end of its transaction.
"""

import logging
from collections.abc import Callable
from functools import wraps
from itertools import chain
from typing import Any, Final
from weakref import WeakSet

from .patching import Method, wrap_method

_log = logging.getLogger(__name__)

merged_states: Final[WeakSet[Any]] = WeakSet()
"""The objects whose changes `merge` has copied into the session of a branch."""


def watch_sessions(*, used: Callable[[Any], None], closing: Callable[[Any], None]) -> None:
    """From now on, calls `used` when any session adds, deletes or queries, and `closing` before it is closed."""
    from sqlalchemy.orm import Session

    def reporting_use(autobegin: Method) -> Method:
        @wraps(autobegin)
        def run(session: Any, *arguments: Any, **options: Any) -> Any:
            transaction = autobegin(session, *arguments, **options)
            used(session)
            return transaction

        return run

    def reporting_close(close: Method) -> Method:
        @wraps(close)
        def run(session: Any, *arguments: Any, **options: Any) -> Any:
            closing(session)
            return close(session, *arguments, **options)

        return run

    if hasattr(Session, "_autobegin_t"):  # since SQLAlchemy 2.0
        wrap_method(Session, "_autobegin_t", reporting_use)
        wrap_method(Session, "close", reporting_close)


def unsaved_class(session: Any) -> str | None:
    """The class name of an object whose changes only this session could save, or None if there is no such object."""
    from sqlalchemy import inspect

    try:
        changed = chain(session.new, session.deleted, filter(session.is_modified, session.dirty))
        return next((type(each).__name__ for each in changed if inspect(each) not in merged_states), None)
    except Exception:  # noqa: BLE001  # another thread may be using the session, and a check must not fail its caller
        _log.debug("a session could not be checked for unsaved changes", exc_info=True)
        return None
