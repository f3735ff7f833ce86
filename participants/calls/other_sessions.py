"""Notices changes that a function makes in a SQLAlchemy session of its own, and never commits.

The author expects the branch to save them, for example after loading an object with Flask's `Model.query`. No SQL is
ever sent, so `outside_writes` sees nothing. This is not an error, because a program may change objects that it does
not want to save.
"""

from typing import Any
from weakref import WeakSet

from .session_watch import unsaved_class


class OtherSessions:
    """The sessions that one call has used, apart from those of its branch."""

    def __init__(self) -> None:
        # Weak, because a session that is dropped without being closed must still return its connection to the pool.
        self._used: WeakSet[Any] = WeakSet()
        self._own: WeakSet[Any] = WeakSet()
        self._discarded: str | None = None

    def note_use(self, session: Any, *, in_background: bool) -> None:
        """Remembers the session. in_background: another thread or task is using it, and may commit after the call."""
        self._used.add(session)
        if not in_background:
            self._own.add(session)

    def note_closing(self, session: Any) -> None:
        """Remembers whether closing the session discards changes."""
        if session in self._used:
            self._discarded = self._discarded or unsaved_class(session)

    def loss(self) -> str | None:
        """Describes the unsaved changes for an alarm. Call this when the function has returned."""
        name = self._discarded or next(filter(None, map(unsaved_class, list(self._own))), None)
        return name and (
            f"left unsaved changes to {name} in a session that is not the branch's. Use the session of "
            "branch.session(). With Flask-SQLAlchemy, write `with app.app_context(), branch.session(db.session):`, and "
            "open no other application context inside. For a model with __bind_key__, write "
            "`with branch.session() as session:` instead, and query through that session. To discard changes on "
            "purpose, call rollback()"
        )
