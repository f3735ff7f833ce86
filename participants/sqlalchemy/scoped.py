"""Makes a `scoped_session`, such as Flask's `db.session`, refer to the session of a `branch.session()` block."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.util import ThreadLocalRegistry

_installing: Final = threading.Lock()


class _PrivateScopes(threading.local):
    """A scope function that gives a thread its own scopes while it is in a block.

    Concurrent operations may share a scope, for example if Flask's application context was pushed at import. They must
    never get each other's sessions.
    """

    open_blocks = 0

    def __init__(self, scope: Callable[[], object]) -> None:
        self._scope = scope

    def __call__(self) -> object:
        return (self._scope(), threading.get_ident()) if self.open_blocks else self._scope()


@contextmanager
def as_current_session(factory: Any, session: Session) -> Iterator[None]:
    """If `factory` is a `scoped_session`, makes `session` its session in the current thread and scope."""
    if not isinstance(factory, scoped_session):
        yield
        return
    registry = factory.registry
    with _private_scopes(registry):
        previous = registry() if registry.has() else None
        registry.set(session)
        try:
            yield
        finally:
            if registry.has() and registry() is not session:
                registry().close()  # the block has called remove(), and then opened a session outside the branch
            if previous is None:
                registry.clear()
            else:
                registry.set(previous)


@contextmanager
def _private_scopes(registry: Any) -> Iterator[None]:
    if isinstance(registry, ThreadLocalRegistry):
        yield
        return
    with _installing:
        if not isinstance(registry.scopefunc, _PrivateScopes):
            registry.scopefunc = _PrivateScopes(registry.scopefunc)
    scopes = registry.scopefunc
    scopes.open_blocks += 1
    try:
        yield
    finally:
        scopes.open_blocks -= 1
