"""Reports the statements that asyncpg rejects because its connection is busy. See `calls.overlaps`.

Sessions, savepoints, prepared statements and cursors reach the connection without a method of the branch. They all pass
through two private attributes of the connection, which this module wraps.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from ..calls.dropped_generators import current_drop
from ..calls.overlaps import Attempt, note_rejection
from ..calls.running import RunningCall, calls_by_branch

_RUN_PREPARED: Final = ("bind_execute", "bind_execute_many")
_OTHER_REQUESTS: Final = ("bind", "close_portal", "close_statement", "copy_in", "copy_out", "execute")
_PLAIN_METHODS: Final = ("get_settings", "is_connected", "is_in_transaction")
_ENDS_BLOCK: Final = ("SAVEPOINT outlast_", "RELEASE SAVEPOINT outlast_", "ROLLBACK TO SAVEPOINT outlast_")


class OverlapWatch:
    """Tells the call of the connection's current branch about rejections. It stays with the connection for good."""

    def __init__(self) -> None:
        self.branch_id = 0
        """The `id` of that branch. With a reference, whatever holds the connection would seem to hold the branch."""

    @property
    def call(self) -> RunningCall | None:
        """The call in progress, if any."""
        return calls_by_branch.get(self.branch_id)

    def attempt(self, query: str) -> Attempt:
        """Returns a context manager to put around a statement, which recognizes a retry.

        The arguments are ignored, because a retry may compute them again, as with a timestamp.
        """
        return Attempt(self.call, lambda: query, query)


def watch_overlaps(connection: Any, branch: object) -> OverlapWatch:
    """Attributes the rejections on `connection` to `branch` from now on."""
    protocol = connection._protocol  # noqa: SLF001
    if isinstance(protocol, _Protocol):
        watch = protocol.watch
    else:
        watch = OverlapWatch()
        if protocol is not None:  # otherwise, the connection is closed
            connection._protocol = _Protocol(protocol, watch)  # noqa: SLF001
            connection._stmt_exclusive_section = _Section(connection._stmt_exclusive_section, watch)  # noqa: SLF001
    watch.branch_id = id(branch)
    return watch


class _Protocol:
    """Behaves like asyncpg's protocol object, which rejects a request until the previous one is answered."""

    def __init__(self, target: Any, watch: OverlapWatch) -> None:
        self._target, self.watch = target, watch
        vars(self).update({name: getattr(target, name) for name in _PLAIN_METHODS})  # faster than `__getattr__`

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if name in _RUN_PREPARED:
            return partial(self._run_prepared, found)
        return partial(self._request, found) if name in _OTHER_REQUESTS else found

    def query(self, query: str, timeout: float | None) -> Any:
        # The function cannot know when the event loop ends the block of a dropped generator. `rollbacks` judges that.
        if current_drop.get() is not None and query.startswith(_ENDS_BLOCK):
            return self._target.query(query, timeout)
        return self._request(self._target.query, query, timeout)

    async def prepare(self, name: str, query: str, *arguments: Any, **options: Any) -> Any:
        with Attempt(self.watch.call, lambda: query):
            return await self._target.prepare(name, query, *arguments, **options)

    async def _run_prepared(
        self, method: Callable[..., Awaitable[Any]], /, state: Any, args: Any, *arguments: Any, **options: Any
    ) -> Any:
        with self.watch.attempt(state.query):
            return await method(state, args, *arguments, **options)

    async def _request(self, method: Callable[..., Awaitable[Any]], /, *arguments: Any, **options: Any) -> Any:
        try:
            return await method(*arguments, **options)
        except Exception as error:
            note_rejection(self.watch.call, error)
            raise


class _Section:
    """Behaves like asyncpg's guard around the several requests of a statement with parameters."""

    def __init__(self, target: Any, watch: OverlapWatch) -> None:
        self._target, self._watch = target, watch

    def __enter__(self) -> None:
        try:
            self._target.__enter__()
        except Exception as error:
            note_rejection(self._watch.call, error)
            raise

    def __exit__(self, *error: object) -> None:
        self._target.__exit__(*error)
