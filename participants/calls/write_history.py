"""Records which blocks each write of a call was made in, so that a rollback can tell whose work it undoes.

A *block* is one `branch.transaction()` or `branch.session()`. See `rollbacks` for the checks that use this record.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias


@dataclass(slots=True, eq=False)
class Block:
    """The identity of a block."""

    is_left: bool = False


Blocks: TypeAlias = tuple[Block, ...]

entered_blocks: Final[ContextVar[Blocks]] = ContextVar("outlast_entered_blocks", default=())
"""The blocks around the running code. A task inherits those in which it was created."""


class _Writes(NamedTuple):
    """Consecutive writes from the same blocks. position: that of the latest savepoint before them."""

    position: int
    blocks: Blocks | None


class WriteHistory:
    """The writes that a rollback to a savepoint could still undo."""

    __slots__ = ("_writes", "discarded", "position")

    def __init__(self) -> None:
        self._writes: list[_Writes] = []
        self.position = 0
        """The number of savepoints that have been set. Writes before the first one need no record."""
        self.discarded: str | None = None
        """Describes the first rollback that undid work which the function expects to keep."""

    def add_savepoint(self) -> int:
        """Returns the position of a savepoint that has just been set."""
        self.position += 1
        return self.position

    def add_write(self, blocks: Blocks | None) -> None:
        """Records a write. blocks: those around the code that makes it, or None if they are unknown."""
        writes = _Writes(self.position, blocks)
        if not self._writes or self._writes[-1] != writes:
            self._writes.append(writes)

    def roll_back(self, position: int) -> list[Blocks | None]:
        """Removes the writes since the savepoint at `position`, and returns the blocks in which they were made."""
        undone = []
        while self._writes and self._writes[-1].position >= position:
            undone.append(self._writes.pop().blocks)
        return undone
