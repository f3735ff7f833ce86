"""The lock with which the threads of an operation take turns on its branch.

APSW keeps the connection while `executemany` reads its iterator. If that iterator waits for a thread that needs the
branch, as `pool.map` can, neither would ever continue, and even the watchdog could not close the connection.
"""

import threading
from collections.abc import Iterable, Iterator
from typing import Final

from ..calls.running import calls_by_branch
from ..operations import Refuse

ITERATOR_WITHIN_S: Final = 1.0
"""How long a thread waits for its turn while `executemany` is reading an iterator."""

_BLOCKED: Final = (
    "used its branch from a thread while a cursor's executemany was waiting for its next row: pass executemany a list"
)


class BranchMutex:
    """A reentrant lock. branch_id: the `id` of the branch, since a reference would form a cycle."""

    __slots__ = ("_branch_id", "_is_in_iterator", "lock")

    def __init__(self, branch_id: int) -> None:
        self._branch_id = branch_id
        self._is_in_iterator = False
        self.lock = threading.RLock()

    def __enter__(self) -> None:
        if not self.lock.acquire(blocking=False):
            self.wait()

    def __exit__(self, *_error: object) -> None:
        self.lock.release()

    def wait(self) -> None:
        """Acquires `lock`. Raises `Refuse` if its holder may be waiting for the calling thread."""
        while not self.lock.acquire(timeout=ITERATOR_WITHIN_S):
            if self._is_in_iterator:
                call = calls_by_branch.get(self._branch_id)
                raise Refuse("concurrent_statements") if call is None else call.fail("concurrent_statements", _BLOCKED)

    def watched[T](self, rows: Iterable[T]) -> Iterator[T]:
        """Yields `rows`, which the holder of the lock is reading."""
        self._is_in_iterator = True
        try:
            for row in rows:
                self._is_in_iterator = False
                yield row
                self._is_in_iterator = True
        finally:
            self._is_in_iterator = False
