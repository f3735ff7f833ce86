"""Records which blocks each write of a call was made in, so that a rollback can tell whose work it undoes.

A *block* is one `branch.transaction()` or `branch.session()`. See `rollbacks` for the checks that use this record.
"""

import math
import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, NamedTuple
from weakref import WeakMethod, WeakSet

from .task_tree import AnyTask


@dataclass(slots=True, eq=False)
class Block:
    """The identity of a block.

    is_ending: the block's body has been left, but its session may still flush.
    workers: tasks that are older than the block, and to which it may hand its work.
    is_idle: for a session, tells whether it has committed or rolled back, and has changed nothing since.
    """

    is_left: bool = False
    is_ending: bool = False
    workers: WeakSet[AnyTask] = field(default_factory=WeakSet)
    is_idle: WeakMethod[Callable[[], bool]] | None = None

    def enter(self) -> None:
        """From now on, the writes of the running code and of the tasks that it creates belong to this block."""
        blocks = entered_blocks.get()
        if self not in blocks:
            entered_blocks.set((*(each for each in blocks if not each.is_left), self))

    def is_between_transactions(self) -> bool:
        """Whether the block has a session that has committed or rolled back, and has changed nothing since."""
        return self.is_idle is not None and (is_idle := self.is_idle()) is not None and is_idle()


type Blocks = tuple[Block, ...]

entered_blocks: Final[ContextVar[Blocks]] = ContextVar("outlast_entered_blocks", default=())
"""The blocks around the running code. A task inherits those in which it was created."""


def innermost_session(blocks: Blocks) -> Block | None:
    """The innermost of `blocks` that is open and has a session."""
    sessions = (each for each in reversed(blocks) if each.is_idle is not None)
    return next((each for each in sessions if each.is_ending or not each.is_left), None)


@dataclass(slots=True, eq=False)
class Job:
    """A job of a thread pool. parent: the job that submitted it.

    position, blocks: the history's position, and the blocks around the submitting code, at that time.
    """

    parent: Job | None = None
    position: int = 0
    blocks: Blocks = ()
    is_done: bool = False

    def submitted_by(self, ancestor: Job | None) -> int | None:
        """The position at which `ancestor` submitted this job or one that has led to it, or None if it did neither."""
        job = self
        while job.parent is not None:
            if job.parent is ancestor:
                return job.position
            job = job.parent
        return None


class Writes(NamedTuple):
    """Consecutive writes from the same blocks.

    position: that of the latest savepoint or mark before them.
    blocks: those around the code that made them, or None if that code may be acting for any block.
    is_certain: False if they may be no writes at all, or if their rollback may have been intended.
    loss: describes the rollback that has undone them, if the function may expect to keep them.
    is_event: they only publish events.
    is_committed: the function has called `session.commit()` to keep them.
    session: if they were made directly on the branch, the innermost session's block that was open around them.
    is_between_transactions: they were made between that session's commit or rollback and its next change.
    job: the job that has made them, if any (see `pool_jobs`).
    """

    position: int
    blocks: Blocks | None
    is_certain: bool
    loss: str | None = None
    is_event: bool = False
    is_committed: bool = False
    session: Block | None = None
    is_between_transactions: bool = False
    job: Job | None = None


class Update(NamedTuple):
    """A session's update of one attribute of an ORM object. position: as in `Writes`. new: the value it stored."""

    position: int
    session: object
    new: object
    thread: int


_updates_lock: Final = threading.Lock()
"""Sessions flush in their own threads, while a rollback may run on the event loop."""


class WriteHistory:
    """The writes that a rollback to a savepoint could still undo, and those that a rollback has lost."""

    __slots__ = ("_updates", "_writes", "delegating", "has_own_loop", "position", "root_job", "running", "spared_at")

    def __init__(self) -> None:
        self._writes: list[Writes] = []
        self._updates: dict[object, Update] = {}
        """The latest update under each key, oldest first."""
        self.position = 0
        """Grows with each savepoint and mark. Writes before the first savepoint need no record."""
        self.delegating: Blocks = ()
        """The blocks that have workers."""
        self.has_own_loop = False
        """Whether the call runs in a thread, and may start an event loop there, as a Django function does."""
        self.root_job: Job | None = None
        """Stands for the thread of a plain function."""
        self.running: Writes | None = None
        """A statement whose task has not seen the result yet. Another task may already be able to roll it back."""
        self.spared_at: int | None = None
        """The position of the earliest writes that may have survived a session's rollback by accident."""

    @property
    def losses(self) -> list[tuple[str, bool]]:
        """Describes each rollback that undid work which the function may expect to keep, and says if it is certain."""
        return [(each.loss, each.is_certain) for each in self._writes if each.loss is not None]

    def add_savepoint(self) -> int:
        """Returns the position of a savepoint that has just been set."""
        self.settle()
        return self.mark()

    def mark(self) -> int:
        """Returns a position that separates the writes so far from all later ones."""
        self.position += 1
        return self.position

    def add(self, writes: Writes) -> None:
        """Records writes, whose position must not be lower than that of earlier ones."""
        if not self._writes or self._writes[-1] != writes:
            self._writes.append(writes)

    def note_update(self, keys: tuple[object, ...], session: object, new: object) -> list[Update | None]:
        """Records an update under each key. Returns each key's previous update, unless that has been rolled back."""
        with _updates_lock:
            previous = [self._updates.pop(key, None) for key in keys]
            self._updates.update(dict.fromkeys(keys, Update(self.position, session, new, threading.get_ident())))
        return previous

    def settle(self) -> None:
        """Records the running statement, if any, as a write."""
        running, self.running = self.running, None
        if running is not None:
            self.add(running)

    def has_writes(self, since: int, before: float = math.inf) -> bool:
        """Whether there are writes between two positions."""
        return any(each.position < before for each in self.writes_since(since))

    def writes_since(self, position: int) -> list[Writes]:
        """The writes since a position that have not been undone."""
        self.settle()
        return [each for each in self._writes if each.position >= position and each.loss is None]

    def commit(self, position: int) -> None:
        """Records that the function expects to keep its writes since the savepoint at `position`."""
        self.settle()
        for index in reversed(range(len(self._writes))):
            writes = self._writes[index]
            if writes.position < position:
                break
            if writes.loss is None:
                self._writes[index] = writes._replace(is_committed=True)

    def has_committed_writes(self, position: int) -> bool:
        """Whether any writes since a position were committed, including those that a rollback has lost."""
        recent = takewhile(lambda each: each.position >= position, reversed(self._writes))
        return any(each.is_committed for each in recent)

    def has_changed_rows(self, position: int) -> bool:
        """Whether a statement since a position has certainly changed rows."""
        recent = takewhile(lambda each: each.position >= position, reversed(self._writes))
        return any(each.is_certain and not each.is_event for each in recent)

    def roll_back(self, position: int) -> list[Writes]:
        """Removes and returns the writes since the savepoint at `position`."""
        self.settle()
        if self.spared_at is not None and self.spared_at >= position:
            self.spared_at = None
        with _updates_lock:
            while self._updates and next(reversed(self._updates.values())).position >= position:
                self._updates.popitem()
        undone = []
        while self._writes and self._writes[-1].position >= position:
            undone.append(self._writes.pop())
        return undone[::-1]
