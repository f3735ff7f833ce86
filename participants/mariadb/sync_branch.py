"""`SyncMariaDbBranch`, the branch that a plain function receives in its thread."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, overload

from ..calls.pool_jobs import current_job
from ..calls.sync_branch import SyncBranch
from .insert_ids import ThreadIds

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from .branch import MariaDbBranch, Parameters  # noqa: F401  # the base class names it


class SyncMariaDbBranch(SyncBranch["MariaDbBranch"]):
    """The methods of `MariaDbBranch`, without `await`. If any statement fails, the branch votes no."""

    @property
    def last_id(self) -> int:
        """The most recently generated AUTO_INCREMENT value, which may come from an earlier INSERT than the latest."""
        latest = self.async_branch.last_id  # read first, because another thread may be inserting a row
        return latest if (own := self._own_ids()) is None else own.last_id

    @property
    def lastrowid(self) -> int:
        """The AUTO_INCREMENT value of the latest INSERT or REPLACE, or 0 if it had none, as in the drivers."""
        latest = self.async_branch.lastrowid
        return latest if (own := self._own_ids()) is None else own.lastrowid

    def _own_ids(self) -> ThreadIds | None:
        """The caller's own IDs, if another thread has inserted since. Raises `Refuse` if either could be meant."""
        call, thread = self._bridge.call, self._bridge.calling_thread
        inserts = self.async_branch.insert_ids.since_own_insert(thread)
        if len(inserts) < 2:
            return None
        own, *later = inserts
        job = current_job(call)
        if thread is None or any(each.job and each.job.submitted_by(job) is not None for each in later):
            raise call.fail(
                "concurrent_statements",
                "read a generated ID after both it and one of its threads had inserted a row: read the ID in the"
                " thread that runs the INSERT, before you start other work",
            )
        return own

    def execute(self, sql: str, parameters: "Parameters" = ()) -> int:
        """Runs one statement and returns the number of rows that it changed. Raises the driver's errors."""
        return self._statement(self.async_branch.execute, sql, parameters)

    def fetch(self, sql: str, parameters: "Parameters" = ()) -> list[tuple[Any, ...]]:
        """Runs a query and returns all its rows."""
        return self._statement(self.async_branch.fetch, sql, parameters)

    def one(self, sql: str, parameters: "Parameters" = ()) -> tuple[Any, ...] | None:
        """Runs a query and returns its first row, or None if there are no rows."""
        return self._statement(self.async_branch.one, sql, parameters)

    @overload
    def session(self) -> "AbstractContextManager[Session]": ...
    @overload
    def session[S: Session](self, factory: Callable[..., S]) -> AbstractContextManager[S]: ...
    def session(self, factory: Any = None) -> AbstractContextManager[Any]:
        """Opens a SQLAlchemy session in this transaction. The block ends with a flush.

        factory: your `sessionmaker`. The session gets its class, options and event listeners, but not its engine.
            A `scoped_session`, such as Flask's `db.session`, also refers to this session inside the block.
        """
        from ..sqlalchemy.sync_sessions import session_through

        return self._block(
            "session", lambda: session_through(self._bridge, self.async_branch.session_connection(), factory)
        )
